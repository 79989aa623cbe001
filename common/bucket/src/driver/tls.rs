//! The TLS settings for all stores. They accept a self-signed certificate that is in the
//! configured CA bundle.
//!
//! `openssl req -x509` and MinIO's `certgen` mark a self-signed certificate as that of an
//! authority. Other S3 tools accept such a certificate from a server. rustls doesn't.

use std::sync::{Arc, LazyLock};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    client::{WebPkiServerVerifier, verify_server_name},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};

static MACHINE_CERTIFICATES: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| rustls_native_certs::load_native_certs().certs);

/// Trusts the certificates of `bundle`. If it is empty, trusts those of the machine, which a plain
/// HTTP endpoint doesn't need.
pub(super) fn tls_config(bundle: Vec<CertificateDer<'static>>, is_plain: bool) -> ClientConfig {
    #[expect(deprecated, reason = "the AWS SDK and the signatures use ring, too")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("ring has the default versions of TLS");
    let trusted = if bundle.is_empty() && !is_plain { &*MACHINE_CERTIFICATES } else { &bundle };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    match WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build() {
        Ok(standard_verifier) => {
            let verifier = SelfSignedVerifier { standard_verifier, trusted_certificates: bundle };
            builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
        }
        // There is no certificate, so each handshake fails.
        Err(_) => builder.with_root_certificates(RootCertStore::empty()),
    }
    .with_no_client_auth()
}

#[derive(Debug)]
struct SelfSignedVerifier {
    standard_verifier: Arc<WebPkiServerVerifier>,
    trusted_certificates: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for SelfSignedVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.standard_verifier.verify_server_cert(certificate, chain, name, ocsp, now) {
            // Accepts a server certificate that is itself in the CA bundle. An expired certificate
            // doesn't reach this branch: rustls checks the dates first, and reports them with other
            // errors.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if self
                    .trusted_certificates
                    .iter()
                    .any(|trusted| trusted[..] == certificate[..]) =>
            {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard_verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard_verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard_verifier.supported_verify_schemes()
    }
}
