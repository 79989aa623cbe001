//! The configuration of a gateway. docs/use/GATEWAY.md explains each key.

use ebb_values::setting;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// The configuration of `ebb serve gateway`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayConfig {
    /// The address for S3 clients; with port 0 the system chooses one.
    pub listen: SocketAddr,
    /// The addresses of the metadata servers, each as `host:port`.
    pub meta: Vec<String>,
    /// The file with the cluster's key.
    #[serde(deserialize_with = "setting::path")]
    pub key_file: PathBuf,
    /// The cluster's bucket, `s3://BUCKET[/PREFIX]`. S3 clients that use this bucket name at the
    /// gateway see the whole file system. Any other bucket name means a top-level directory.
    pub bucket: String,
    /// PEM file with the certificate and its chain. Without it, the gateway speaks plain HTTP.
    #[serde(default, deserialize_with = "setting::path")]
    pub certificate_file: Option<PathBuf>,
    /// PEM file with the certificate's private key.
    #[serde(default, deserialize_with = "setting::path")]
    pub private_key_file: Option<PathBuf>,
    /// The domain for virtual-hosted-style requests: a request to the host `BUCKET.DOMAIN` is for
    /// the bucket BUCKET.
    #[serde(default = "localhost")]
    pub domain: String,
    /// The IP address at which other gateways reach this gateway. The default is the address of
    /// `listen`. If `listen` is a wildcard, the default is the local address of the route to the
    /// metadata servers.
    #[serde(default)]
    pub advertise: Option<IpAddr>,
    /// The port on which this gateway listens for other gateways. With 0 the system chooses a port.
    #[serde(default)]
    pub peer_port: u16,
    /// Seconds for which a gateway that is told to stop goes on with its multipart uploads, at
    /// most. Their requests must then come through another gateway. Default: 0.
    #[serde(default, deserialize_with = "setting::seconds")]
    pub hand_over_s: u64,
    /// The address for `/metrics`, `/livez` and `/readyz`. Default: none.
    #[serde(default)]
    pub metrics: Option<SocketAddr>,
    /// The address at which `ebb serve gateway` also serves the cluster's status web page. With
    /// `None`, the page is not served.
    #[serde(default)]
    pub page: Option<SocketAddr>,
    /// The host names by which browsers may reach the cluster's web page (see `page`). IP addresses
    /// and `localhost` are always accepted.
    #[serde(default)]
    pub page_hosts: Vec<String>,
    /// The gateway writes this file when it serves: `{"address": "host:port"}`.
    #[serde(default, deserialize_with = "setting::path")]
    pub ready_file: Option<PathBuf>,
    /// The directory of a cache of clean file data on this machine. Default: none.
    #[serde(default, deserialize_with = "setting::path")]
    pub cache_dir: Option<PathBuf>,
    /// The size of that cache in bytes. Default: 10 GiB.
    #[serde(default, deserialize_with = "setting::bytes")]
    pub cache_size: Option<u64>,
    /// The OIDC providers whose JWTs are exchanged for tokens.
    #[serde(default)]
    pub issuers: Vec<OidcIssuerConfig>,
}

/// An OIDC provider.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcIssuerConfig {
    /// The `iss` claim of the provider's JWTs.
    pub issuer: String,
    /// The gateway accepts a JWT from this OIDC provider only if the JWT's `aud` claim contains
    /// this value.
    pub audience: String,
    /// File with the provider's public keys, as a JSON Web Key Set. It is read again when it
    /// changes.
    #[serde(deserialize_with = "setting::path")]
    pub keys_file: PathBuf,
}

fn localhost() -> String {
    "localhost".into()
}

impl GatewayConfig {
    /// Returns a configuration with plain HTTP, and with defaults for all optional settings.
    pub fn new(listen: SocketAddr, meta: Vec<String>, key_file: PathBuf, bucket: String) -> Self {
        Self {
            listen,
            meta,
            key_file,
            bucket,
            certificate_file: None,
            private_key_file: None,
            domain: localhost(),
            advertise: None,
            peer_port: 0,
            hand_over_s: 0,
            metrics: None,
            page: None,
            page_hosts: Vec::new(),
            ready_file: None,
            cache_dir: None,
            cache_size: None,
            issuers: Vec::new(),
        }
    }
}
