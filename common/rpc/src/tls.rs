//! TLS 1.3 with rustls: derives the servers' key, and encrypts and decrypts a connection's bytes
//! (R110). No I/O.
//!
//! All servers of a cluster have one Ed25519 key, which is derived from the cluster key. They send
//! the raw public key (RFC 7250), and a client accepts no other key. So there are no certificates,
//! names or dates. Clients have no TLS key: the module `handshake` says how they authenticate.

use bytes::BufMut;
use ebb_dataplane_protocol::auth::ClusterKey;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, Error,
    ServerConfig, ServerConnection, SignatureScheme,
};
use std::io::{BufRead, ErrorKind, IoSlice, Write};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// Maximum number of bytes that a sender encrypts before it writes them to the socket. This many
/// bytes fit into the CPU's cache. The limit also bounds the memory that a peer can tie up by not
/// reading.
pub const ENCRYPT_BATCH_BYTES: usize = 128 << 10;

/// What precedes the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, section 7).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// What precedes the 32 bytes of a public Ed25519 key (RFC 8410, section 4).
const SPKI_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// The TLS server name that every caller except a client sends. It travels unencrypted in the first
/// message, so a port can tell servers from clients before it does any cryptography (R183).
pub(crate) const NAME_SENT_BY_SERVERS: &str = "from-server.ebb.invalid";

/// Returns the cryptographic algorithms for TLS. Both ends are ebb, so one cipher suite and one key
/// exchange are enough.
#[expect(deprecated, reason = "the AWS SDK and the signatures use ring, too")]
fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![ring::kx_group::X25519],
        ..ring::default_provider()
    })
}

/// Derives the servers' private and public TLS key from the cluster key.
pub(crate) fn server_key(key: &ClusterKey) -> (Arc<dyn SigningKey>, CertificateDer<'static>) {
    let pkcs8 = [PKCS8_PREFIX, &key.tls_server_private_key()].concat();
    let private = ring::sign::any_eddsa_type(&pkcs8.into()).expect("any 32 bytes are a key");
    let public = private.public_key().expect("Ed25519 keys have one").to_vec();
    (private, public.into())
}

/// Derives the servers' public TLS key from the cluster key. Each token contains this public key.
pub fn public_key(key: &ClusterKey) -> [u8; 32] {
    *server_key(key).1.last_chunk().expect("it ends with the key")
}

/// Returns the TLS configuration for a server. The server's TLS key is derived from the cluster
/// key.
pub fn server_config(key: &ClusterKey) -> Arc<ServerConfig> {
    let (private, public) = server_key(key);
    let raw = Arc::new(CertifiedKey::new(vec![public], private));
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the cipher suite is one of TLS 1.3")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(raw)));
    // Connections are long-lived, so resumption gains little. Without it a server stores nothing
    // for an unauthenticated peer.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// A TLS verifier that accepts only a server with one given public key.
#[derive(Debug)]
struct PinnedKeyVerifier {
    server_public_key: CertificateDer<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PinnedKeyVerifier {
    fn verify_server_cert(
        &self,
        public: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if **public != *self.server_public_key {
            // With this error, rustls sends the alert `access_denied` to the server.
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        _: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let public = SubjectPublicKeyInfoDer::from(&*self.server_public_key);
        let algorithms = &self.algorithms;
        rustls::crypto::verify_tls13_signature_with_raw_key(message, &public, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// Returns the TLS configuration for a client that accepts only servers with this public key.
pub fn client_config_for_server_key(
    server_public_key: [u8; 32],
) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = crypto_provider();
    let algorithms = provider.signature_verification_algorithms;
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(PinnedKeyVerifier {
            server_public_key: [SPKI_PREFIX, &server_public_key].concat().into(),
            algorithms,
        }))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// TLS failed. The connection can't be used any more.
#[derive(Debug, thiserror::Error)]
#[error("TLS: {0}")]
pub struct TlsError(#[from] pub(crate) Error);

impl From<std::io::Error> for TlsError {
    fn from(e: std::io::Error) -> Self {
        Self(Error::General(e.to_string()))
    }
}

impl From<TlsError> for std::io::Error {
    fn from(e: TlsError) -> Self {
        Self::new(ErrorKind::InvalidData, e)
    }
}

/// One end of a TLS connection. Neither end sends `close_notify`: each frame has its length, so a
/// stream that is cut short is noticed.
#[derive(Debug)]
pub struct Tls(Box<Connection>);

impl Tls {
    fn new(mut connection: Connection) -> Self {
        // No buffer limit is needed, because `encrypt` takes all records out at once.
        connection.set_buffer_limit(None);
        Self(Box::new(connection))
    }

    /// Creates the client end of a TLS connection, which accepts only a server with this public
    /// key. `is_server` says whether the caller is itself one of the cluster's servers.
    pub(crate) fn new_client(
        server_public_key: [u8; 32],
        is_server: bool,
    ) -> Result<Self, TlsError> {
        // rustls needs a server name. If that is an IP address, it is not sent to the server.
        let name = match is_server {
            true => ServerName::try_from(NAME_SENT_BY_SERVERS).expect("it is a valid host name"),
            false => ServerName::from(Ipv4Addr::UNSPECIFIED),
        };
        Ok(Self::new(
            ClientConnection::new(client_config_for_server_key(server_public_key)?, name)?.into(),
        ))
    }

    /// Creates the server end of a TLS connection.
    pub(crate) fn new_server(config: &Arc<ServerConfig>) -> Result<Self, TlsError> {
        Ok(Self::new(ServerConnection::new(Arc::clone(config))?.into()))
    }

    pub(crate) fn is_handshaking(&self) -> bool {
        self.0.is_handshaking()
    }

    /// Returns the TLS channel binding: a secret that only the two ends of this connection have
    /// (RFC 9266).
    pub(crate) fn channel_binding(&self) -> Result<[u8; 32], TlsError> {
        Ok(self.0.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", None)?)
    }

    /// Moves the TLS records that wait to be sent to the end of `records`.
    pub(crate) fn take_outgoing_records(&mut self, records: &mut Vec<u8>) {
        while self.0.wants_write() && self.0.write_tls(records).is_ok() {}
    }

    /// Encrypts all of `plain`, and appends the records.
    pub fn encrypt(
        &mut self,
        plain: &[IoSlice<'_>],
        records: &mut Vec<u8>,
    ) -> Result<(), TlsError> {
        let bytes: usize = plain.iter().map(|slice| slice.len()).sum();
        if self.0.writer().write_vectored(plain)? != bytes {
            return Err(Error::EncryptError.into());
        }
        // Reserves space for TLS's overhead, which is 22 bytes per record of 16 KiB.
        records.reserve(bytes + bytes / 512 + 64);
        self.take_outgoing_records(records);
        Ok(())
    }

    /// Decrypts from the front of `records` into `plain`, until `records` is empty or `plain` is
    /// full. Buffers at most about one full-size TLS record for the next call.
    pub fn decrypt(
        &mut self,
        records: &mut &[u8],
        plain: &mut impl BufMut,
    ) -> Result<(), TlsError> {
        while plain.has_remaining_mut() {
            let mut reader = self.0.reader();
            match reader.fill_buf() {
                Ok([]) => return Err(Error::General("the peer has ended it".into()).into()),
                Ok(ready) => {
                    let n = ready.len().min(plain.remaining_mut());
                    plain.put_slice(&ready[..n]);
                    reader.consume(n);
                }
                Err(e) if e.kind() != ErrorKind::WouldBlock => return Err(e.into()),
                Err(_) if records.is_empty() => break,
                Err(_) => {
                    self.0.read_tls(records)?;
                    self.0.process_new_packets()?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends `plain`, and returns what the other end has then, read in small steps.
    fn pass(from: &mut Tls, to: &mut Tls, plain: &[u8]) -> Vec<u8> {
        let (mut records, mut all) = (Vec::new(), Vec::new());
        from.encrypt(&[IoSlice::new(plain)], &mut records).expect("encrypted");
        let mut records = &records[..];
        loop {
            let before = all.len();
            to.decrypt(&mut records, &mut (&mut all).limit(1000)).expect("decrypted");
            if all.len() == before {
                return all;
            }
        }
    }

    /// rustls changes the keys by itself after 2^24 records, which a busy connection has soon.
    #[test]
    fn a_connection_outlives_changes_of_its_keys() {
        let key = ClusterKey::new([1; 32]);
        let mut a = Tls::new_client(public_key(&key), false).expect("begun");
        let mut b = Tls::new_server(&server_config(&key)).expect("begun");
        while a.is_handshaking() || b.is_handshaking() {
            pass(&mut a, &mut b, b"");
            std::mem::swap(&mut a, &mut b);
        }
        let plain: Vec<u8> = (0..40_000u32).map(|i| (i % 251) as u8).collect();
        for round in 0..200 {
            if round % 3 == 0 {
                a.0.refresh_traffic_keys().expect("changed");
            }
            assert!(pass(&mut a, &mut b, &plain) == plain, "round {round}");
            std::mem::swap(&mut a, &mut b);
        }
    }
}
