//! Loads and renews the S3 credentials of one process (docs/run/BUCKETS.md).
//!
//! The SDK reads profile files only once, and keeps credentials until they expire, even if S3
//! refuses them. So the SDK's cache is off. [`RenewingCredentialsProvider`] reloads the
//! credentials:
//! - when a profile file has changed;
//! - when half of their lifetime is over, but no earlier than five minutes before they expire;
//! - after S3 has refused a request, at most once in [`CREDENTIALS_RELOAD_INTERVAL_MIN`]. After
//!   `AccessDenied`, that interval is [`RELOAD_INTERVAL_AFTER_DENIAL`].
//!
//! If a reload fails, the last credentials stay in use until they expire.

use std::error::Error;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use aws_config::{
    ecs::EcsCredentialsProvider, imds::credentials::ImdsCredentialsProvider,
    meta::credentials::CredentialsProviderChain, profile::ProfileFileCredentialsProvider,
    provider_config::ProviderConfig,
};
use aws_credential_types::provider::{self, ProvideCredentials, error::CredentialsError, future};
use aws_sdk_s3::{
    config::{ConfigBag, Credentials, Intercept, RuntimeComponents},
    error::{BoxError, DisplayErrorContext},
};
use aws_smithy_runtime_api::client::interceptors::context::{
    AfterDeserializationInterceptorContextRef, BeforeTransmitInterceptorContextMut,
};

use super::connect::AwsConnectionSettings;
use super::environment::{
    KEYS_OF_PROFILE, checked_keys, keys_of_variables, load_profiles, profile_files, profile_paths,
};
use super::web_identity::WebIdentity;
use crate::config::BucketConfig;

/// Minimum time between two loads of credentials, unless a profile file has changed.
const CREDENTIALS_RELOAD_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Minimum time between two loads of credentials after `AccessDenied`. That error may mean that the
/// credentials were revoked, but every forbidden object causes it too.
const RELOAD_INTERVAL_AFTER_DENIAL: Duration = Duration::from_secs(60);
/// Timeout for loading credentials from the providers.
const CREDENTIALS_LOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Credentials are renewed at most this long before they expire.
const RENEWAL_LEAD_TIME_MAX: Duration = Duration::from_secs(300);
/// A placeholder access key for a process without credentials. Requests with this key are sent
/// unsigned.
const ANONYMOUS_ACCESS_KEY: &str = "EBB-ANONYMOUS";

/// Provides credentials to the SDK, and renews them. The provider is also an SDK interceptor, so
/// that it sees when S3 refuses the credentials.
#[derive(Clone, Debug)]
pub(super) struct RenewingCredentialsProvider(Arc<CredentialsProviderState>);

#[derive(Debug)]
struct CredentialsProviderState {
    connection_settings: AwsConnectionSettings,
    /// Whether to send requests unsigned if no credentials are found, because the bucket may be
    /// public.
    allows_unsigned_requests: bool,
    /// If set, the only source of credentials is the profile `default` of this file.
    named_file: Option<PathBuf>,
    /// Whether the variables may give the keys. As in the AWS CLI, `--profile` goes before them.
    may_use_variables: bool,
    profile_files: Vec<PathBuf>,
    cached_credentials: Mutex<CachedCredentials>,
    /// Held while credentials are loaded, so that only one request loads them.
    load_lock: tokio::sync::Mutex<()>,
}

/// Inode, size and time of the last change of each profile file.
type ProfileFileFingerprints = Vec<Option<(u64, u64, i64, i64)>>;

#[derive(Debug, Default)]
struct CachedCredentials {
    credentials: Option<Credentials>,
    renew_at: Option<SystemTime>,
    /// The inode, size and ctime of each profile file just before credentials were last loaded.
    profile_file_fingerprints: ProfileFileFingerprints,
    last_loaded_at: Option<Instant>,
    /// Whether S3 has refused a request since credentials were last loaded.
    was_refused_since_load: bool,
    /// Why the last load of credentials failed, if no usable credentials remain.
    load_error: Option<String>,
}

impl CachedCredentials {
    /// The credentials, unless they have expired or a profile file has changed.
    fn usable_credentials(
        &self,
        file_fingerprints: &ProfileFileFingerprints,
    ) -> Option<Credentials> {
        let is_live = |c: &Credentials| c.expiry().is_none_or(|end| SystemTime::now() < end);
        self.credentials
            .clone()
            .filter(|c| is_live(c) && self.profile_file_fingerprints == *file_fingerprints)
    }

    /// Returns the result of the last load of credentials, if that load ended less than
    /// [`CREDENTIALS_RELOAD_INTERVAL_MIN`] ago, and no profile file has changed since.
    ///
    /// Requests that have waited for that load reuse its result, even an error or expired
    /// credentials. Without this, each of them would in turn ask the failing provider again.
    fn recent_reload_result(
        &self,
        file_fingerprints: &ProfileFileFingerprints,
    ) -> Option<provider::Result> {
        self.last_loaded_at.filter(|at| {
            at.elapsed() < CREDENTIALS_RELOAD_INTERVAL_MIN
                && self.profile_file_fingerprints == *file_fingerprints
        })?;
        match &self.load_error {
            Some(why) => Some(Err(CredentialsError::provider_error(why.clone()))),
            None => self.credentials.clone().map(Ok),
        }
    }

    fn is_reload_due(&self) -> bool {
        let is_old = self.renew_at.is_some_and(|at| at <= SystemTime::now());
        (is_old || self.was_refused_since_load)
            && self.last_loaded_at.is_none_or(|at| at.elapsed() >= CREDENTIALS_RELOAD_INTERVAL_MIN)
    }
}

impl RenewingCredentialsProvider {
    pub(super) fn new(connection_settings: AwsConnectionSettings, config: &BucketConfig) -> Self {
        let named_file = config.credentials_file();
        let profile_files =
            profile_paths(named_file.as_deref()).into_iter().map(|(_, path)| path).collect();
        let (cached_credentials, load_lock) = (Mutex::default(), Default::default());
        Self(Arc::new(CredentialsProviderState {
            connection_settings,
            allows_unsigned_requests: config.read_only && named_file.is_none(),
            may_use_variables: config.profile.is_none() && named_file.is_none(),
            named_file,
            profile_files,
            cached_credentials,
            load_lock,
        }))
    }

    fn lock_cached_credentials(&self) -> MutexGuard<'_, CachedCredentials> {
        self.0.cached_credentials.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stat_profile_files(&self) -> ProfileFileFingerprints {
        let version = |m: std::fs::Metadata| (m.ino(), m.size(), m.ctime(), m.ctime_nsec());
        self.0.profile_files.iter().map(|file| file.metadata().ok().map(version)).collect()
    }

    /// The usable credentials, and whether it is time to look for newer ones.
    fn cached_credentials(
        &self,
        file_fingerprints: &ProfileFileFingerprints,
    ) -> (Option<Credentials>, bool) {
        let state = self.lock_cached_credentials();
        (state.usable_credentials(file_fingerprints), state.is_reload_due())
    }

    async fn current_credentials(&self) -> provider::Result {
        let _loading = match self.cached_credentials(&self.stat_profile_files()) {
            (Some(credentials), false) => return Ok(credentials),
            // Only one request waits for new credentials. The other requests continue with the
            // previous credentials.
            (Some(credentials), true) => match self.0.load_lock.try_lock() {
                Ok(guard) => guard,
                Err(_) => return Ok(credentials),
            },
            (None, _) => self.0.load_lock.lock().await,
        };
        let file_fingerprints = self.stat_profile_files();
        if let (Some(credentials), false) = self.cached_credentials(&file_fingerprints) {
            return Ok(credentials);
        }
        if let Some(outcome) =
            self.lock_cached_credentials().recent_reload_result(&file_fingerprints)
        {
            return outcome;
        }
        let loaded = tokio::time::timeout(CREDENTIALS_LOAD_TIMEOUT, self.load()).await;
        let loaded =
            loaded.unwrap_or(Err(CredentialsError::provider_timed_out(CREDENTIALS_LOAD_TIMEOUT)));
        let loaded = loaded.and_then(|keys| {
            checked_keys(&keys, KEYS_OF_PROFILE).map_err(CredentialsError::invalid_configuration)
        });
        let mut state = self.lock_cached_credentials();
        (state.profile_file_fingerprints, state.last_loaded_at) =
            (file_fingerprints, Some(Instant::now()));
        (state.was_refused_since_load, state.load_error) = (false, None);
        let credentials = match (loaded, state.usable_credentials(&state.profile_file_fingerprints))
        {
            (Ok(credentials), _) => credentials,
            // Keeps the previous credentials: the load may have failed only because a tool is
            // writing the profile file right now.
            (Err(error), Some(last)) => {
                if last.access_key_id() != ANONYMOUS_ACCESS_KEY {
                    let error = DisplayErrorContext(&error);
                    tracing::warn!(%error, "no new credentials; the last ones stay in use");
                }
                return Ok(last);
            }
            (Err(error), None) if self.0.allows_unsigned_requests && is_unconfigured(&error) => {
                Credentials::new(
                    ANONYMOUS_ACCESS_KEY,
                    ANONYMOUS_ACCESS_KEY,
                    None,
                    None,
                    "anonymous",
                )
            }
            (Err(error), None) => {
                let causes = std::iter::successors(error.source(), |e| (*e).source());
                let causes: Vec<String> = causes.map(|cause| cause.to_string()).collect();
                state.load_error = Some(causes.join(": "));
                return Err(error);
            }
        };
        state.renew_at = credentials.expiry().map(|end| renewal_time(SystemTime::now(), end));
        state.credentials = Some(credentials.clone());
        Ok(credentials)
    }

    /// Loads credentials from the first provider that has any, in the SDK's order of providers.
    async fn load(&self) -> provider::Result {
        let settings = &self.0.connection_settings;
        let invalid = CredentialsError::invalid_configuration;
        if self.0.may_use_variables
            && let Some(keys) = keys_of_variables().map_err(invalid)?
        {
            return Ok(keys);
        }
        let files = profile_files(self.0.named_file.as_deref());
        let name = if self.0.named_file.is_some() { "default" } else { settings.profile.as_str() };
        // The provider's own error would name neither the file nor the line.
        let profiles = load_profiles(&files, name).await.map_err(invalid)?;
        let config = ProviderConfig::without_region()
            .with_http_client(settings.general_http_client.clone())
            .with_region(Some(settings.region.clone()));
        let profile = ProfileFileCredentialsProvider::builder().configure(&config);
        let profile = profile.profile_files(files).profile_name(name).build();
        if self.0.named_file.is_some() {
            return profile.provide_credentials().await;
        }
        if let Some(identity) = WebIdentity::find(&profiles) {
            return identity.credentials(settings).await;
        }
        let container = EcsCredentialsProvider::builder().configure(&config).build();
        let machine = ImdsCredentialsProvider::builder().configure(&config).build();
        let chain = CredentialsProviderChain::first_try("Profile", profile)
            .or_else("EcsContainer", container)
            .or_else("Ec2InstanceMetadata", machine);
        chain.provide_credentials().await
    }
}

/// Returns when to renew credentials that were loaded at `now` and expire at `expires_at`.
fn renewal_time(now: SystemTime, expires_at: SystemTime) -> SystemTime {
    expires_at - (expires_at.duration_since(now).unwrap_or_default() / 2).min(RENEWAL_LEAD_TIME_MAX)
}

impl ProvideCredentials for RenewingCredentialsProvider {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.current_credentials())
    }
}

impl Intercept for RenewingCredentialsProvider {
    fn name(&self) -> &'static str {
        "ebb-credentials"
    }

    fn modify_before_transmit(
        &self,
        context: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let headers = context.request_mut().headers_mut();
        if headers.get("authorization").is_some_and(|signed| signed.contains(ANONYMOUS_ACCESS_KEY))
        {
            headers.remove("authorization");
        }
        Ok(())
    }

    fn read_after_deserialization(
        &self,
        context: &AfterDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        // Any 400, 401 or 403 may mean expired credentials, because servers differ in their error
        // codes for that. A 403 without a body, as for a HEAD, counts as a plain `AccessDenied`.
        // That is safe, because the client repeats a refused HEAD as a GET, whose reply has the
        // real code.
        let reply = context.response();
        if matches!(reply.status().as_u16(), 400 | 401 | 403) {
            let said = String::from_utf8_lossy(reply.body().bytes().unwrap_or_default());
            let is_denial = said.contains(">AccessDenied<")
                || reply.status().as_u16() == 403
                    && said.is_empty()
                    && reply
                        .headers()
                        .get("x-minio-error-code")
                        .is_none_or(|c| c == "AccessDenied");
            let mut state = self.lock_cached_credentials();
            let is_young =
                state.last_loaded_at.is_some_and(|at| at.elapsed() < RELOAD_INTERVAL_AFTER_DENIAL);
            state.was_refused_since_load |= !(is_denial && is_young);
        }
        Ok(())
    }
}

/// Returns whether the error means that no source of credentials is configured. An error from the
/// EC2 instance metadata service counts too: in a sandbox, such a service may exist but refuse to
/// give credentials.
fn is_unconfigured(error: &CredentialsError) -> bool {
    let mut causes = std::iter::successors(error.source(), |e| (*e).source());
    matches!(error, CredentialsError::CredentialsNotLoaded(_))
        || causes.any(|cause| cause.is::<aws_config::imds::client::error::ImdsError>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_renewed_well_before_they_expire() {
        let at = |s| SystemTime::UNIX_EPOCH + Duration::from_secs(s);
        assert_eq!(renewal_time(at(1_000), at(4_600)), at(4_300));
        assert_eq!(renewal_time(at(1_000), at(1_060)), at(1_030));
        assert_eq!(renewal_time(at(1_000), at(900)), at(900));
    }
}
