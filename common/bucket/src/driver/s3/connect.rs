//! Builds the SDK's client from a [`BucketConfig`] and the environment.
//!
//! SDK retries are off. Checksums are sent only where S3 requires them, because some servers do not
//! know trailing checksums. TLS is rustls on ring. A plain-http endpoint needs no root certificates
//! on the machine.

use aws_config::{BehaviorVersion, Region, profile::ProfileSet};
use aws_sdk_s3::{
    Client,
    config::{
        ConfigBag, Credentials, IdentityCache, Intercept, RequestChecksumCalculation,
        ResponseChecksumValidation, RuntimeComponents, SharedHttpClient,
        StalledStreamProtectionConfig,
    },
    error::BoxError,
};
use aws_smithy_http_client::{
    Builder, Connector,
    proxy::ProxyConfig,
    tls::{Provider, TlsContext, TrustStore, rustls_provider::CryptoMode},
};
use aws_smithy_runtime_api::client::{
    http::http_client_fn,
    interceptors::context::{
        BeforeSerializationInterceptorContextRef, BeforeTransmitInterceptorContextMut,
    },
    orchestrator::Metadata,
};
use aws_smithy_types::{
    retry::{ReconnectMode, RetryConfig},
    timeout::TimeoutConfig,
};
use rustls::pki_types::{CertificateDer, pem::PemObject};

use super::{
    blank::UnescapeKeyInterceptor, credentials::RenewingCredentialsProvider, environment,
    locator::Locator,
};
use crate::{
    HttpClient,
    config::BucketConfig,
    driver::{env_variable, http::build_s3_http_client, tls::tls_config},
    error::ErrorKind,
    transport::SharedLocation,
};

const REGION_DEFAULT: &str = "us-east-1";

/// How this process reaches S3 and the services that give credentials.
#[derive(Clone, Debug)]
pub(super) struct AwsConnectionSettings {
    pub(super) region: Region,
    /// The name of the AWS profile.
    pub(super) profile: String,
    pub(super) general_http_client: SharedHttpClient,
    /// The URL of the S3 server. `None`: AWS's default endpoint.
    pub(super) endpoint: Option<String>,
    /// The connector for the S3 server.
    pub(super) s3_http_client: SharedHttpClient,
}

/// Reads the profile files. They may be broken if the keys and the endpoint come from elsewhere.
async fn load_profiles_for(config: &BucketConfig, name: &str) -> Result<ProfileSet, String> {
    let has_other_keys = config.credentials.is_some()
        || config.credentials_name.is_some()
        || config.profile.is_none() && environment::keys_of_variables()?.is_some();
    match environment::load_profiles(&environment::profile_files(None), name).await {
        Ok(profiles) if config.profile.is_some() && profiles.get_profile(name).is_none() => {
            Err(format!(
                "~/.aws/config and ~/.aws/credentials have no profile '{name}'; for none, give --profile none"
            ))
        }
        Err(why)
            if has_other_keys
                && environment::endpoint(config, &ProfileSet::default())?.is_some() =>
        {
            tracing::warn!("the profile's settings are left out: {why}");
            Ok(ProfileSet::default())
        }
        loaded => loaded,
    }
}

/// Builds the SDK's client, and gives `location` its first values. The error names a bad setting.
pub(super) async fn build_sdk_client(
    config: &BucketConfig,
    location: &SharedLocation,
) -> Result<Client, (ErrorKind, String)> {
    let invalid = |why| (ErrorKind::Invalid, why);
    let profile = environment::profile_name(config).map_err(invalid)?;
    let profiles = load_profiles_for(config, &profile).await;
    let profiles = profiles.map_err(|why| (ErrorKind::Credentials, why))?;
    let region = environment::region(config, &profiles).map_err(invalid)?;
    let region = Region::new(region.unwrap_or_else(|| REGION_DEFAULT.to_owned()));
    let endpoint = environment::endpoint(config, &profiles).map_err(invalid)?;
    environment::check_user_agent().map_err(invalid)?;
    let plain = endpoint.as_ref().is_some_and(|url| url.starts_with("http://"));
    let (tls, bundle) = match load_trusted_certificates(&profiles).await {
        Err(_) if plain => Default::default(),
        trusted => trusted.map_err(invalid)?,
    };
    let http = general_http_client(tls);
    let s3_http =
        build_s3_http_client(tls_config(bundle, plain), config.timeouts.connect_timeout());
    let path_style = config.path_style.or(environment::path_style_of_profile(&profiles));
    let is_style_a_guess =
        config.path_style.is_none() && path_style == Some(false) && endpoint.is_some();
    let settings = AwsConnectionSettings {
        region,
        profile,
        general_http_client: http,
        endpoint,
        s3_http_client: s3_http.clone(),
    };
    let locator = Locator::new(location.clone(), is_style_a_guess);
    location.begin_at(settings.region.as_ref(), path_style);
    let sdk = aws_sdk_s3::config::Builder::from(&settings.sdk_config().await).http_client(s3_http);
    let mut sdk = apply_bucket_config(sdk, config, locator)?;
    // Our HTTP client closes bad connections by itself. The SDK would try to, and log an error.
    let reconnect_mode = ReconnectMode::ReuseAllConnections;
    sdk = sdk.retry_config(RetryConfig::disabled().with_reconnect_mode(reconnect_mode));
    if config.credentials.is_none() {
        let renewed = RenewingCredentialsProvider::new(settings, config);
        sdk = sdk.credentials_provider(renewed.clone()).interceptor(renewed);
    }
    Ok(Client::from_conf(sdk.build()))
}

impl AwsConnectionSettings {
    /// Returns the settings that the SDK reads for any service, without credentials.
    pub(super) async fn sdk_config(&self) -> aws_config::SdkConfig {
        aws_config::defaults(BehaviorVersion::latest())
            .http_client(self.general_http_client.clone())
            .region(self.region.clone())
            .profile_files(environment::profile_files(None))
            .profile_name(&self.profile)
            // Without this, the SDK panics at a bad AWS_MAX_ATTEMPTS or AWS_RETRY_MODE.
            .retry_config(RetryConfig::standard())
            .no_credentials()
            .load()
            .await
    }
}

/// Builds the SDK's client from `config` alone. `http_client` carries its requests.
pub(super) fn build_sdk_client_through(
    config: &BucketConfig,
    location: &SharedLocation,
    http_client: HttpClient,
) -> Result<Client, (ErrorKind, String)> {
    let region = config.region.as_deref().unwrap_or(REGION_DEFAULT);
    location.begin_at(region, config.path_style.or(Some(true)));
    let sdk = aws_sdk_s3::config::Builder::new()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(region.to_owned()))
        .http_client(http_client_fn(move |_, _| http_client.clone()));
    let locator = Locator::new(location.clone(), false);
    Ok(Client::from_conf(apply_bucket_config(sdk, config, locator)?.build()))
}

/// Adds the settings that don't depend on the environment. Those of `config` take precedence over
/// the environment's, such as AWS_ENDPOINT_URL_S3.
fn apply_bucket_config(
    sdk: aws_sdk_s3::config::Builder,
    config: &BucketConfig,
    locator: Locator,
) -> Result<aws_sdk_s3::config::Builder, (ErrorKind, String)> {
    // The SDK gets only a connect timeout, because `Bucket::send` limits the time of each request.
    let timeouts =
        TimeoutConfig::builder().connect_timeout(config.timeouts.connect_timeout()).build();
    let mut sdk = sdk
        .retry_config(RetryConfig::disabled())
        .timeout_config(timeouts)
        .stalled_stream_protection(StalledStreamProtectionConfig::disabled())
        .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
        .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
        .identity_cache(IdentityCache::no_cache())
        .endpoint_resolver(locator.clone())
        .interceptor(locator)
        .interceptor(AccessInterceptor {
            is_read_only: config.read_only || config.at_unix_ms.is_some(),
            requester_pays: config.requester_pays,
        })
        .interceptor(super::reply_limit::ReplyLimitInterceptor)
        .interceptor(UnescapeKeyInterceptor);
    if let Some(endpoint) = &config.endpoint {
        sdk = sdk.endpoint_url(endpoint.clone());
    }
    if let Some(keys) = &config.credentials {
        let keys = Credentials::new(
            keys.access_key.clone(),
            keys.secret_key.clone(),
            keys.session_token.clone(),
            None,
            "ebb-configuration",
        );
        let keys = environment::checked_keys(&keys, environment::KEYS_OF_CONFIG);
        sdk = sdk.credentials_provider(keys.map_err(|why| (ErrorKind::Invalid, why))?);
    }
    Ok(sdk)
}

/// An SDK interceptor for the terms on which the cluster uses its bucket.
#[derive(Debug)]
struct AccessInterceptor {
    /// If set, every request that would change the bucket is refused before it is sent (R105).
    is_read_only: bool,
    /// If set, every request says that its sender pays for it.
    requester_pays: bool,
}

impl Intercept for AccessInterceptor {
    fn name(&self) -> &'static str {
        "ebb-gate"
    }

    fn read_before_serialization(
        &self,
        _: &BeforeSerializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        bag: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let operation = bag.load::<Metadata>().map_or("", Metadata::name);
        let reads = ["Get", "Head", "List"].iter().any(|verb| operation.starts_with(verb));
        if self.is_read_only && !reads { Err("the cluster is read-only".into()) } else { Ok(()) }
    }

    fn modify_before_signing(
        &self,
        context: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if self.requester_pays {
            context.request_mut().headers_mut().insert("x-amz-request-payer", "requester");
        }
        Ok(())
    }
}

/// Loads the certificates of `AWS_CA_BUNDLE` or the profile's `ca_bundle`, or else those of the
/// machine. Also returns the bundle's certificates as a list.
async fn load_trusted_certificates(
    profiles: &ProfileSet,
) -> Result<(TlsContext, Vec<CertificateDer<'static>>), String> {
    let (setting, path) = match (env_variable("AWS_CA_BUNDLE"), profiles.get("ca_bundle")) {
        (Some(path), _) => ("AWS_CA_BUNDLE", path),
        (None, Some(path)) => ("the profile's ca_bundle", path.to_owned()),
        (None, None) => return Ok(Default::default()),
    };
    let bad = |why: &dyn std::fmt::Display| format!("TLS: {setting} names {path}: {why}");
    let pem = tokio::fs::read(&path).await.map_err(|e| bad(&e))?;
    // Parses and checks the certificates here, because the SDK's connector panics on a certificate
    // that it can't parse.
    let bundle: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let bundle = bundle.map_err(|e| bad(&e))?;
    for certificate in &bundle {
        rustls::RootCertStore::empty().add(certificate.clone()).map_err(|e| bad(&e))?;
    }
    if bundle.is_empty() {
        return Err(bad(&"the file has no certificate in PEM format"));
    }
    let store = TrustStore::empty().with_pem_certificate(pem);
    Ok((TlsContext::builder().with_trust_store(store).build().map_err(|e| bad(&e))?, bundle))
}

/// Builds the HTTP client for the services that give credentials.
fn general_http_client(tls: TlsContext) -> SharedHttpClient {
    Builder::new().build_with_connector_fn(move |settings, components| {
        let mut builder = Connector::builder();
        builder.set_connector_settings(settings.cloned());
        builder.set_sleep_impl(components.and_then(|c| c.sleep_impl()));
        builder
            .proxy_config(ProxyConfig::from_env())
            .tls_provider(Provider::Rustls(CryptoMode::Ring))
            .tls_context(tls.clone())
            .build()
    })
}
