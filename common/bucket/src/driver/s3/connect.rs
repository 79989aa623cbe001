//! Builds the SDK's client from a [`BucketConfig`] and the environment.
//!
//! SDK retries are off. Checksums are sent only where S3 requires them, because some servers do not
//! know trailing checksums. TLS is rustls on ring. A plain-http endpoint needs no root certificates
//! on the machine.

use aws_config::{
    BehaviorVersion, Region,
    environment::EnvironmentVariableRegionProvider,
    meta::region::RegionProviderChain,
    profile::{ProfileFileRegionProvider, ProfileSet},
};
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
    http::http_client_fn, interceptors::context::BeforeSerializationInterceptorContextRef,
    orchestrator::Metadata,
};
use aws_smithy_types::{
    retry::{ReconnectMode, RetryConfig},
    timeout::TimeoutConfig,
};
use rustls::pki_types::{CertificateDer, pem::PemObject};

use super::{
    blank::UnescapeKeyInterceptor, credentials::RenewingCredentialsProvider,
    http::build_s3_http_client, tls::tls_config,
};
use crate::{HttpClient, config::BucketConfig, driver::env_variable};

const REGION_DEFAULT: &str = "us-east-1";

/// How this process reaches S3 and the services that give credentials.
#[derive(Clone, Debug)]
pub(super) struct AwsConnectionSettings {
    pub(super) region: Region,
    pub(super) general_http_client: SharedHttpClient,
    /// The URL of the S3 server. `None`: AWS's default endpoint.
    pub(super) endpoint: Option<String>,
    /// The connector for the S3 server.
    pub(super) s3_http_client: SharedHttpClient,
}

/// Reads the current AWS profile files. Files that can't be parsed give an empty result here, and
/// the SDK reports the error.
pub(super) async fn load_aws_profiles() -> ProfileSet {
    let (files, variables, paths) = Default::default();
    aws_config::profile::load(&files, &variables, &paths, None).await.unwrap_or_default()
}

pub(super) async fn build_sdk_client(config: &BucketConfig) -> Client {
    let ((tls, bundle), tls_config_error) = match load_trusted_certificates().await {
        Ok(trusted) => (trusted, None),
        Err(why) => (Default::default(), Some(why)),
    };
    let http = general_http_client(tls);
    let region = RegionProviderChain::first_try(config.region.clone().map(Region::new))
        .or_else(EnvironmentVariableRegionProvider::new())
        .or_else(ProfileFileRegionProvider::new())
        .region()
        .await
        .unwrap_or(Region::from_static(REGION_DEFAULT));
    let mut loader = aws_config::defaults(BehaviorVersion::latest())
        .http_client(http.clone())
        .region(region.clone())
        .no_credentials();
    if let Some(endpoint) = &config.endpoint {
        loader = loader.endpoint_url(endpoint.clone());
    }
    let shared = loader.load().await;

    let endpoint = config.endpoint.clone().or_else(|| env_variable("AWS_ENDPOINT_URL_S3"));
    let endpoint = endpoint.or_else(|| shared.endpoint_url().map(str::to_owned));
    let plain = endpoint.as_ref().is_some_and(|url| url.starts_with("http://"));
    let s3_http =
        build_s3_http_client(tls_config(bundle, plain), config.timeouts.connect_timeout());
    let sdk = aws_sdk_s3::config::Builder::from(&shared)
        .http_client(s3_http.clone())
        .force_path_style(endpoint.is_some());
    let mut sdk = apply_bucket_config(sdk, config, tls_config_error.filter(|_| !plain));
    // Our HTTP client closes bad connections by itself. The SDK would try to, and log an error.
    let reconnect_mode = ReconnectMode::ReuseAllConnections;
    sdk = sdk.retry_config(RetryConfig::disabled().with_reconnect_mode(reconnect_mode));
    if config.credentials.is_none() {
        let settings = AwsConnectionSettings {
            region,
            general_http_client: http,
            endpoint,
            s3_http_client: s3_http,
        };
        let renewed = RenewingCredentialsProvider::new(settings, config);
        sdk = sdk.credentials_provider(renewed.clone()).interceptor(renewed);
    }
    Client::from_conf(sdk.build())
}

/// Builds the SDK's client from `config` alone. `http_client` carries its requests.
pub(super) fn build_sdk_client_through(config: &BucketConfig, http_client: HttpClient) -> Client {
    let sdk = aws_sdk_s3::config::Builder::new()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(config.region.as_deref().unwrap_or(REGION_DEFAULT).to_owned()))
        .http_client(http_client_fn(move |_, _| http_client.clone()))
        .force_path_style(true);
    Client::from_conf(apply_bucket_config(sdk, config, None).build())
}

/// Adds the settings that don't depend on the environment. Those of `config` take precedence over
/// the environment's, such as AWS_ENDPOINT_URL_S3.
fn apply_bucket_config(
    sdk: aws_sdk_s3::config::Builder,
    config: &BucketConfig,
    tls_config_error: Option<String>,
) -> aws_sdk_s3::config::Builder {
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
        .interceptor(RequestRejectionInterceptor {
            is_read_only: config.read_only || config.at_unix_ms.is_some(),
            tls_config_error,
        })
        .interceptor(super::reply_limit::ReplyLimitInterceptor)
        .interceptor(UnescapeKeyInterceptor);
    if let Some(path_style) = config.path_style {
        sdk = sdk.force_path_style(path_style);
    }
    if let Some(endpoint) = &config.endpoint {
        sdk = sdk.endpoint_url(endpoint.clone());
    }
    if let Some(keys) = &config.credentials {
        sdk = sdk.credentials_provider(Credentials::new(
            keys.access_key.clone(),
            keys.secret_key.clone(),
            keys.session_token.clone(),
            None,
            "ebb-configuration",
        ));
    }
    sdk
}

/// An SDK interceptor that fails S3 requests before they are sent: all requests if the TLS settings
/// are unusable, and all mutations if the cluster is read-only.
#[derive(Debug)]
struct RequestRejectionInterceptor {
    /// If set, every request that would change the bucket is refused (R105).
    is_read_only: bool,
    /// If set, the client's TLS settings are unusable, and all requests are refused with this text.
    tls_config_error: Option<String>,
}

impl Intercept for RequestRejectionInterceptor {
    fn name(&self) -> &'static str {
        "ebb-gate"
    }

    fn read_before_serialization(
        &self,
        _: &BeforeSerializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        bag: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if let Some(why) = &self.tls_config_error {
            return Err(why.as_str().into());
        }
        let operation = bag.load::<Metadata>().map_or("", Metadata::name);
        let reads = ["Get", "Head", "List"].iter().any(|verb| operation.starts_with(verb));
        if self.is_read_only && !reads { Err("the cluster is read-only".into()) } else { Ok(()) }
    }
}

/// Loads the certificates of `AWS_CA_BUNDLE` or the profile's `ca_bundle`, or else those of the
/// machine. Also returns the bundle's certificates as a list.
async fn load_trusted_certificates() -> Result<(TlsContext, Vec<CertificateDer<'static>>), String> {
    let (setting, path) =
        match (env_variable("AWS_CA_BUNDLE"), load_aws_profiles().await.get("ca_bundle")) {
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
