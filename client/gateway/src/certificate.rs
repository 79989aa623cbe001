//! Loads the gateway's TLS certificate and private key, and reloads them when their files change.

use crate::lock;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Minimum time between two reads of the certificate and key files. The first new connection after
/// this time causes the next read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Certificate {
    chain_and_key_paths: [PathBuf; 2],
    state: Mutex<LoadedCertificate>,
}

struct LoadedCertificate {
    read_at: Instant,
    /// The contents of the certificate chain file and the private key file as last read, even if
    /// they are not valid.
    pem_contents: Result<[Vec<u8>; 2], String>,
    config: Arc<ServerConfig>,
}

fn read_pem_files(files: &[PathBuf; 2]) -> Result<[Vec<u8>; 2], String> {
    let one = |file: &PathBuf| {
        ebb_values::read_small_file_bytes(file).map_err(|e| format!("{}: {e}", file.display()))
    };
    Ok([one(&files[0])?, one(&files[1])?])
}

fn parse_tls_config(
    pem_contents: &Result<[Vec<u8>; 2], String>,
) -> Result<Arc<ServerConfig>, String> {
    let [chain, key] = pem_contents.as_ref()?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain).collect();
    let chain = chain.map_err(|e| format!("certificate_file: {e}"))?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|e| format!("private_key_file: {e}"))?;
    #[expect(deprecated, reason = "the AWS SDK and the signatures use ring, too")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map(Arc::new)
        .map_err(|e| format!("certificate_file and private_key_file: {e}"))
}

impl Certificate {
    pub(crate) fn load(certificate: PathBuf, private_key: PathBuf) -> Result<Self, String> {
        let chain_and_key_paths = [certificate, private_key];
        let pem_contents = read_pem_files(&chain_and_key_paths);
        let state = LoadedCertificate {
            read_at: Instant::now(),
            config: parse_tls_config(&pem_contents)?,
            pem_contents,
        };
        Ok(Self { chain_and_key_paths, state: Mutex::new(state) })
    }

    /// The TLS configuration from the last valid pair of certificate and key. A renewal replaces
    /// one file after the other, so for a moment they may not match.
    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        let mut state = lock(&self.state);
        if state.read_at.elapsed() >= RELOAD_INTERVAL {
            let pem_contents = read_pem_files(&self.chain_and_key_paths);
            if pem_contents != state.pem_contents {
                match parse_tls_config(&pem_contents) {
                    Ok(config) => state.config = config,
                    Err(error) => tracing::warn!(error, "the former certificate stays in use"),
                }
            }
            (state.read_at, state.pem_contents) = (Instant::now(), pem_contents);
        }
        Arc::clone(&state.config)
    }
}
