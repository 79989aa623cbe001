//! Both sides of the handshake of every port (I12; R110, R112). No I/O: tokio's sockets, blocking
//! ones and the ring pass in the bytes that they receive, and send the `output`.
//!
//! ```text
//! caller ⇄ server  TLS 1.3; the server shows the key of `tls`
//! caller → server  Hello{proof, role, session, …}
//! server → caller  Welcome{cluster, clear}, or a refusal with its reason
//! ```
//! The caller sends nothing between `Hello` and its reply. So both ends leave TLS at the same byte
//! if the reply says `clear`.

use crate::credential::Credential;
use crate::tls::{self, Tls, TlsError};
use ebb_dataplane_protocol::auth::{
    ClusterKey, ConnectionAddresses, Hello, PeerHello, Proof, Role, Welcome,
};
use ebb_dataplane_protocol::header::{BadHeader, HEADER_BYTES, MAGIC, WIRE_VERSION};
use ebb_dataplane_protocol::{ClusterId, Header, NodeId, Opcode, SessionId, Status, codec, crc32c};
use rustls::{AlertDescription, CertificateError, ServerConfig};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;

/// Maximum number of bytes that one side may send during a handshake, including TLS.
pub const HANDSHAKE_BYTES_MAX: usize = 8192;
/// Maximum length in bytes of the body of `Hello`, and of the reply's body.
const HELLO_BODY_BYTES_MAX: u32 = 4096;
/// The reason that a server gives for refusing a token whose secret doesn't match its claims.
pub(crate) const INVALID_TOKEN: &str =
    "the token is damaged or forged: copy it again, or get a new one";
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE_RECORD_TYPE: u8 = 22;

/// How a caller identifies and authenticates itself in the handshake.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The secret with which the caller authenticates.
    pub credential: Credential,
    /// The cluster that the caller expects. Zero means any cluster with this key.
    pub cluster: ClusterId,
    /// The caller's role.
    pub role: Role,
    /// The caller's session, 0 if none.
    pub session: SessionId,
    /// The caller's node id, if it is a data node.
    pub node: NodeId,
    /// The index of this connection among the session's parallel connections. The server closes the
    /// connection when a newer connection has the same index.
    pub lane: u32,
    /// Identifies the calling and the called core. Set only when a core calls a core of another
    /// node.
    pub peer: Option<PeerHello>,
    /// The connection is for file data, and continues without TLS if the node agrees (R112).
    pub offers_plaintext: bool,
}

impl Identity {
    /// Builds an identity without session, node or lane, for any cluster with this key. Connections
    /// with this identity stay encrypted. A credential other than the cluster key always gets the
    /// role `Client`.
    pub fn new(credential: impl Into<Credential>, role: Role) -> Self {
        let credential = credential.into();
        let role = if matches!(credential, Credential::Key(_)) { role } else { Role::Client };
        Self {
            credential,
            cluster: ClusterId::default(),
            role,
            session: SessionId(0),
            node: NodeId(0),
            lane: 0,
            peer: None,
            offers_plaintext: false,
        }
    }
}

/// Describes a connection by its two addresses, and by the kernel and network namespace of the
/// calling thread.
pub fn ends(caller: SocketAddr, server: SocketAddr) -> ConnectionAddresses {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
    let namespace = std::fs::read_link("/proc/thread-self/ns/net").ok();
    let network = boot.zip(namespace).map(|(boot, net)| format!("{boot}{}", net.display()));
    ConnectionAddresses::new(caller, server, network)
}

/// Why a handshake failed. In the error texts, "it" means the other side.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The other side has another cluster key.
    #[error("it has another cluster key: give both sides the same key file")]
    WrongKey,
    /// The other side speaks another version of the wire protocol.
    #[error(
        "it speaks wire version {0}, this program {WIRE_VERSION}: install the same version of ebb \
         on both sides"
    )]
    Version(u8),
    /// The server closed the connection without sending a byte, as versions without TLS do.
    #[error(
        "it closed the connection without an answer to TLS. If that lasts, check the address, and \
         that `ebb --version` says wire {WIRE_VERSION} there, too"
    )]
    NoAnswer,
    /// The other side closed the connection in the middle of the handshake.
    #[error("it closed the connection")]
    Closed,
    /// The first bytes are not TLS.
    #[error("it speaks neither TLS nor an older version of ebb: check the address and the port")]
    NotTls,
    /// TLS failed.
    #[error("{0}; check the address and the port, and that no proxy between the two ends TLS")]
    Tls(TlsError),
    /// The other side sent something that no version of ebb sends.
    #[error("it sent {0}")]
    Invalid(&'static str),
    /// The server refused the hello, for this reason.
    #[error("{0}")]
    Refused(String),
}

impl From<TlsError> for HandshakeError {
    fn from(e: TlsError) -> Self {
        match e.0 {
            rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
            | rustls::Error::AlertReceived(AlertDescription::AccessDenied) => Self::WrongKey,
            _ => Self::Tls(e),
        }
    }
}

/// The part of the handshake that both sides share: TLS, and inside it one frame each way.
#[derive(Debug)]
struct HandshakeTransport {
    tls: Tls,
    /// Number of bytes received in this handshake so far.
    received_bytes: usize,
    /// The decrypted bytes of the other side's handshake frame that have arrived so far.
    frame: Vec<u8>,
    output: Vec<u8>,
}

impl HandshakeTransport {
    fn new(tls: Tls) -> Self {
        Self { tls, received_bytes: 0, frame: Vec::new(), output: Vec::new() }
    }

    /// Returns the other side's frame when it is complete.
    fn receive(&mut self, mut bytes: &[u8]) -> Result<Option<(Header, &[u8])>, HandshakeError> {
        self.received_bytes += bytes.len();
        if self.received_bytes > HANDSHAKE_BYTES_MAX {
            return Err(HandshakeError::Invalid("too many bytes for a handshake"));
        }
        self.tls.decrypt(&mut bytes, &mut self.frame)?;
        self.tls.take_outgoing_records(&mut self.output);
        let Some((head, body)) = self.frame.split_first_chunk() else { return Ok(None) };
        let header = Header::decode(head, HELLO_BODY_BYTES_MAX).map_err(|e| match e {
            BadHeader::Version(theirs) => HandshakeError::Version(theirs),
            _ => HandshakeError::Invalid("a bad header"),
        })?;
        if header.opcode != Opcode::Hello || header.payload_bytes > 0 {
            return Err(HandshakeError::Invalid("a first frame that is no hello"));
        }
        if body.len() < header.body_bytes as usize {
            return Ok(None);
        }
        if body.len() > header.body_bytes as usize || crc32c(body) != header.body_crc {
            return Err(HandshakeError::Invalid("a hello with a wrong length or checksum"));
        }
        Ok(Some((header, body)))
    }

    fn send(&mut self, head: &[u8; HEADER_BYTES], body: &[u8]) -> Result<(), TlsError> {
        self.tls.encrypt(&[IoSlice::new(head), IoSlice::new(body)], &mut self.output)
    }
}

/// The caller's side of the handshake.
#[derive(Debug)]
pub struct ClientHandshake {
    exchange: HandshakeTransport,
    identity: Identity,
    ends: Option<ConnectionAddresses>,
    has_sent_hello: bool,
}

impl ClientHandshake {
    /// Begins a handshake on a socket with these addresses.
    pub fn new(
        identity: &Identity,
        local: SocketAddr,
        server: SocketAddr,
    ) -> Result<Self, HandshakeError> {
        let mut exchange = HandshakeTransport::new(Tls::caller(identity.credential.server())?);
        exchange.tls.take_outgoing_records(&mut exchange.output);
        let ends = identity.offers_plaintext.then(|| ends(local, server));
        Ok(Self { exchange, identity: identity.clone(), ends, has_sent_hello: false })
    }

    /// Takes the bytes that must be sent to the server next. After an error, these bytes tell the
    /// server why the handshake failed.
    pub fn output(&mut self) -> Vec<u8> {
        self.exchange.tls.take_outgoing_records(&mut self.exchange.output);
        std::mem::take(&mut self.exchange.output)
    }

    /// Takes received bytes; an empty slice means that the connection has ended. Returns the
    /// server's reply at the end of the handshake.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Option<Welcome>, HandshakeError> {
        match (self.exchange.received_bytes, bytes.first()) {
            (0, None) => return Err(HandshakeError::NoAnswer),
            (_, None) => return Err(HandshakeError::Closed),
            // The first byte must begin a TLS handshake record or an alert record (21). `decrypt`
            // reports an alert.
            (0, Some(first)) if ![21, TLS_HANDSHAKE_RECORD_TYPE].contains(first) => {
                return Err(HandshakeError::NotTls);
            }
            _ => {}
        }
        let Some((header, body)) = self.exchange.receive(bytes)? else {
            if !self.has_sent_hello && !self.exchange.tls.is_handshaking() {
                self.send_hello()?;
            }
            return Ok(None);
        };
        if header.status != Status::Ok {
            let why = String::from_utf8_lossy(body).into_owned();
            return Err(wire_version_in_refusal(&why)
                .map_or(HandshakeError::Refused(why), HandshakeError::Version));
        }
        let is_due = self.has_sent_hello && header.is_reply();
        match codec::decode::<Welcome>(body) {
            Ok(welcome) if is_due && (self.ends.is_some() || !welcome.skips_tls) => {
                Ok(Some(welcome))
            }
            _ => Err(HandshakeError::Invalid("a reply that doesn't fit the hello")),
        }
    }

    fn send_hello(&mut self) -> Result<(), TlsError> {
        let Identity { ref credential, cluster, role, session, node, lane, peer, .. } =
            self.identity;
        let proof = credential.proof(&self.exchange.tls.channel_binding()?);
        let ends = self.ends.clone();
        let body = codec::encode(&Hello { proof, cluster, role, session, node, lane, peer, ends });
        self.has_sent_hello = true;
        self.exchange.send(&Header::request(Opcode::Hello, 0).with_body(&body).encode(), &body)
    }

    /// Returns the TLS state for the rest of the connection, or `None` if it continues without TLS.
    pub fn finish(self, welcome: &Welcome) -> Option<Tls> {
        (!welcome.skips_tls).then_some(self.exchange.tls)
    }
}

/// The key and settings with which a server authenticates the callers of one port.
#[derive(Clone, Debug)]
pub struct Port {
    key: ClusterKey,
    cluster: ClusterId,
    config: Arc<ServerConfig>,
    accepts_tokens: bool,
    accepts_session_secrets: bool,
}

impl Port {
    /// Builds the settings of a port that accepts only callers with the cluster key.
    pub fn new(key: ClusterKey, cluster: ClusterId) -> Self {
        Self {
            config: tls::server_config(&key),
            key,
            cluster,
            accepts_tokens: false,
            accepts_session_secrets: false,
        }
    }

    /// Makes the port also accept callers with a token. The server must then authorize each request
    /// of those callers (R116).
    #[must_use]
    pub fn with_tokens(self) -> Self {
        Self { accepts_tokens: true, ..self }
    }

    /// Makes the port also accept callers with the secret of a user's session. The server must then
    /// disconnect sessions that have ended (R118).
    #[must_use]
    pub fn with_session_secrets(self) -> Self {
        Self { accepts_session_secrets: true, ..self }
    }

    /// Begins the handshake of an accepted connection.
    pub fn answer(&self) -> Result<ServerHandshake, HandshakeError> {
        let exchange = HandshakeTransport::new(Tls::server(&self.config)?);
        let hello = Header::request(Opcode::Hello, 0);
        Ok(ServerHandshake { exchange, port: self.clone(), hello, non_tls_bytes: Vec::new() })
    }
}

/// The server's side of the handshake.
#[derive(Debug)]
pub struct ServerHandshake {
    exchange: HandshakeTransport,
    port: Port,
    /// The header of the caller's hello.
    hello: Header,
    /// The first bytes of a caller that doesn't speak TLS.
    non_tls_bytes: Vec<u8>,
}

impl ServerHandshake {
    /// Takes the bytes that must be sent to the caller next. After an error, these bytes tell an
    /// ebb program why it was refused. Other programs get no bytes.
    pub fn output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.exchange.output)
    }

    /// Takes received bytes; an empty slice means that the connection has ended. Returns the hello
    /// once the caller is authenticated. [`Self::welcome`] or [`Self::refuse`] must follow.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Option<Hello>, HandshakeError> {
        let Some(&first) = bytes.first() else {
            let is_junk = !self.non_tls_bytes.is_empty();
            return Err(if is_junk { HandshakeError::NotTls } else { HandshakeError::Closed });
        };
        if self.exchange.received_bytes == 0 && first != TLS_HANDSHAKE_RECORD_TYPE
            || !self.non_tls_bytes.is_empty()
        {
            return self.receive_without_tls(bytes).map(|()| None);
        }
        let (header, hello) = match self.exchange.receive(bytes) {
            Ok(Some((header, body))) => (header, codec::decode::<Hello>(body)),
            Ok(None) => return Ok(None),
            Err(HandshakeError::Version(theirs)) => {
                let (head, text) = version_refusal(theirs, 0);
                self.exchange.send(&head, text.as_bytes())?;
                return Err(HandshakeError::Version(theirs));
            }
            Err(e) => return Err(e),
        };
        let (Ok(hello), false) = (hello, header.is_reply()) else {
            return Err(HandshakeError::Invalid("an unreadable hello"));
        };
        self.hello = header;
        let (is_taken, why) = match hello.proof {
            Proof::Key(_) => (true, "wrong cluster key"),
            Proof::Token(..) => (self.port.accepts_tokens, INVALID_TOKEN),
            Proof::Pass(..) => (self.port.accepts_session_secrets, "wrong pass"),
        };
        if !is_taken
            || !hello.is_authenticated(&self.port.key, &self.exchange.tls.channel_binding()?)
        {
            self.refuse(why);
            return Err(match hello.proof {
                Proof::Key(_) => HandshakeError::WrongKey,
                _ => HandshakeError::Refused(why.into()),
            });
        }
        if ![ClusterId::default(), self.port.cluster].contains(&hello.cluster) {
            let why = format!("this is cluster {}, not {}", self.port.cluster, hello.cluster);
            self.refuse(&why);
            return Err(HandshakeError::Refused(why));
        }
        Ok(Some(hello))
    }

    /// Handles a caller that doesn't begin with TLS. Versions of ebb before wire version 27 begin
    /// with a plain frame, and get a refusal that they can read.
    fn receive_without_tls(&mut self, bytes: &[u8]) -> Result<(), HandshakeError> {
        let seen = &mut self.non_tls_bytes;
        seen.extend(bytes.iter().take(HEADER_BYTES - seen.len()));
        if seen.iter().zip(MAGIC.to_le_bytes()).any(|(byte, magic)| *byte != magic) {
            return Err(HandshakeError::NotTls);
        }
        let Some(head) = seen.first_chunk() else { return Ok(()) };
        let Err(BadHeader::Version(theirs)) = Header::decode(head, 0) else {
            return Err(HandshakeError::NotTls);
        };
        let request_id = head[8..].first_chunk().map_or(0, |id| u64::from_le_bytes(*id));
        let (head, text) = version_refusal(theirs, request_id);
        self.exchange.output = [&head, text.as_bytes()].concat();
        Err(HandshakeError::Version(theirs))
    }

    /// Queues a refusal of the caller's hello. The server must send [`Self::output`], and then
    /// close the connection.
    pub fn refuse(&mut self, why: &str) {
        let header = self.hello.reply(Status::Forbidden).with_body(why.as_bytes());
        // If the refusal can't be encrypted, the caller only sees the connection close.
        let _ = self.exchange.send(&header.encode(), why.as_bytes());
    }

    /// Accepts the hello. Returns the last bytes to send, and the TLS state for the rest of the
    /// connection. With `clear` the connection continues without TLS, and there is no such state.
    pub fn welcome(mut self, skips_tls: bool) -> Result<(Vec<u8>, Option<Tls>), HandshakeError> {
        let body = codec::encode(&Welcome { cluster: self.port.cluster, skips_tls });
        self.exchange.send(&self.hello.reply(Status::Ok).with_body(&body).encode(), &body)?;
        Ok((self.output(), (!skips_tls).then_some(self.exchange.tls)))
    }
}

/// The header and the text of a refusal, in the wire version of the caller.
fn version_refusal(theirs: u8, request_id: u64) -> ([u8; HEADER_BYTES], String) {
    let text = format!(
        "it speaks wire version {WIRE_VERSION}, this program {theirs}: install the same version of \
         ebb on both sides"
    );
    let header = Header::request(Opcode::Hello, request_id).reply(Status::Forbidden);
    (header.with_body(text.as_bytes()).encode_as(theirs), text)
}

/// Extracts the server's wire version from the text that [`version_refusal`] makes. The header of
/// such a refusal has the caller's version, so only the text names the server's version. Later
/// versions must keep the text's first words.
fn wire_version_in_refusal(refusal: &str) -> Option<u8> {
    refusal.strip_prefix("it speaks wire version ")?.split_once(',')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> ClusterKey {
        ClusterKey::new([byte; 32])
    }

    fn pair(callers_key: u8) -> (ClientHandshake, ServerHandshake) {
        let at = SocketAddr::from(([127, 0, 0, 1], 1));
        let caller = ClientHandshake::new(&Identity::new(key(callers_key), Role::Client), at, at);
        let server = Port::new(key(1), ClusterId(7)).answer();
        (caller.expect("begun"), server.expect("begun"))
    }

    /// Both ends after TLS, and the caller's hello, which the server hasn't got.
    fn before_hello() -> (ClientHandshake, ServerHandshake, Vec<u8>) {
        let (mut caller, mut server) = pair(1);
        assert_eq!(server.receive(&caller.output()).expect("TLS"), None);
        caller.has_sent_hello = true;
        assert_eq!(caller.receive(&server.output()).expect("TLS"), None);
        assert_eq!(server.receive(&caller.output()).expect("TLS"), None);
        let hello = Hello {
            proof: Proof::Key(Proof::mac(
                &key(1),
                &caller.exchange.tls.channel_binding().expect("after TLS"),
            )),
            cluster: ClusterId(7),
            role: Role::Meta,
            session: SessionId(0),
            node: NodeId(0),
            lane: 0,
            peer: None,
            ends: None,
        };
        (caller, server, codec::encode(&hello))
    }

    fn header_of(hello: &[u8]) -> Header {
        Header::request(Opcode::Hello, 0).with_body(hello)
    }

    #[test]
    fn a_handshake_does_not_depend_on_how_its_bytes_arrive() {
        let (mut caller, mut server) = pair(1);
        let mut hello = None;
        for _ in 0..2 {
            for byte in caller.output() {
                hello = server.receive(&[byte]).expect("valid");
            }
            for byte in server.output() {
                assert_eq!(caller.receive(&[byte]).expect("valid"), None);
            }
        }
        assert_eq!(hello.expect("proved").role, Role::Client);
        let (reply, _) = server.welcome(false).expect("encrypted");
        let welcome = reply.iter().map(|byte| caller.receive(&[*byte]).expect("valid")).last();
        assert_eq!(welcome, Some(Some(Welcome { cluster: ClusterId(7), skips_tls: false })));
    }

    #[test]
    fn both_ends_learn_of_a_wrong_key_before_any_hello() {
        let (mut caller, mut server) = pair(2);
        server.receive(&caller.output()).expect("TLS");
        assert!(matches!(caller.receive(&server.output()), Err(HandshakeError::WrongKey)));
        assert!(!caller.has_sent_hello);
        assert!(matches!(server.receive(&caller.output()), Err(HandshakeError::WrongKey)));
    }

    #[test]
    fn a_server_that_only_shows_the_public_key_gets_no_hello() {
        use rustls::server::AlwaysResolvesServerRawPublicKeys;
        let (private, public) = (tls::server_key(&key(2)).0, tls::server_key(&key(1)).1);
        let forged = Arc::new(rustls::sign::CertifiedKey::new(vec![public], private));
        let mut port = Port::new(key(2), ClusterId(7));
        Arc::make_mut(&mut port.config).cert_resolver =
            Arc::new(AlwaysResolvesServerRawPublicKeys::new(forged));
        let (mut caller, mut server) = (pair(1).0, port.answer().expect("begun"));
        server.receive(&caller.output()).expect("TLS");
        assert!(matches!(caller.receive(&server.output()), Err(HandshakeError::Tls(_))));
        assert!(!caller.has_sent_hello);
    }

    #[test]
    fn a_proof_is_worth_nothing_on_another_connection() {
        let (mut caller, mut server, hello) = before_hello();
        let (mut other_caller, mut other_server, _) = before_hello();
        for caller in [&mut caller, &mut other_caller] {
            caller.exchange.send(&header_of(&hello).encode(), &hello).expect("encrypted");
        }
        assert!(server.receive(&caller.output()).expect("its own").is_some());
        let replayed = other_server.receive(&other_caller.output());
        assert!(matches!(replayed, Err(HandshakeError::WrongKey)), "{replayed:?}");
    }

    #[test]
    fn a_caller_stays_encrypted_unless_it_has_offered_otherwise() {
        let (mut caller, server, _) = before_hello();
        let (reply, _) = server.welcome(true).expect("encrypted");
        assert!(matches!(caller.receive(&reply), Err(HandshakeError::Invalid(_))));
    }

    #[test]
    fn a_later_version_is_told_in_its_own_frames() {
        let (mut caller, mut server, hello) = before_hello();
        let later = WIRE_VERSION + 1;
        caller.exchange.send(&header_of(&hello).encode_as(later), &hello).expect("encrypted");
        let refused = server.receive(&caller.output());
        assert!(matches!(refused, Err(HandshakeError::Version(v)) if v == later), "{refused:?}");
        let told = caller.receive(&server.output());
        assert!(matches!(told, Err(HandshakeError::Version(v)) if v == later), "{told:?}");
    }

    #[test]
    fn a_caller_learns_the_version_of_a_server_that_refuses_its_own() {
        let (mut caller, mut server, _) = before_hello();
        let later = WIRE_VERSION + 1;
        let (_, text) = version_refusal(WIRE_VERSION, 0);
        server.refuse(&text.replacen(&WIRE_VERSION.to_string(), &later.to_string(), 1));
        let told = caller.receive(&server.output());
        assert!(matches!(told, Err(HandshakeError::Version(v)) if v == later), "{told:?}");
    }

    #[test]
    fn an_unauthenticated_peer_may_send_only_a_few_kibibytes() {
        // rustls would wait for the 60,000 bytes that this ClientHello announces.
        let mut endless = vec![22, 3, 1, 0x40, 0, 1, 0, 0xea, 0x60];
        endless.resize(HANDSHAKE_BYTES_MAX, 0);
        let (_, mut server) = pair(1);
        assert_eq!(server.receive(&endless).expect("it waits"), None);
        assert!(matches!(server.receive(&[0]), Err(HandshakeError::Invalid(_))));
    }
}
