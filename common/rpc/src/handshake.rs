//! The client's and the server's side of the handshake with which every connection begins. Both
//! sides authenticate in it (I12; R110, R112), and agree on a protocol version (V4).
//!
//! This module does no I/O, so it serves tokio sockets, blocking sockets and the data node's
//! io_uring reactor alike. They pass in received bytes, and send what `take_outgoing_bytes`
//! returns.
//!
//! ```text
//! caller ⇄ server   TLS 1.3; the server proves that it has the cluster's TLS key
//! caller → server   HelloRequest{versions, auth_proof, caller_role, session, …}
//! server → caller   HelloReply{versions, cluster, skips_tls}, or a refusal with its reason
//! ```
//! If the reply sets `skips_tls`, the connection continues unencrypted. The caller sends nothing
//! while it waits for the reply, so both ends leave TLS at the same byte.

use crate::credential::Credential;
use crate::tls::{self, Tls, TlsError};
use ebb_dataplane_protocol::auth::{
    AuthProof, CallerRole, ClusterKey, ConnectionAddresses, CoreToCoreHello, HelloReply,
    HelloRequest,
};
use ebb_dataplane_protocol::header::{BadHeader, HEADER_BYTES};
use ebb_dataplane_protocol::{
    ClusterId, Header, NodeId, Opcode, ProtocolVersion, ReplyStatus, SessionId, VersionRange,
    codec, crc32c,
};
use rustls::{AlertDescription, CertificateError, ServerConfig};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;

/// Maximum number of bytes that one side may send during a handshake, including TLS.
pub const HANDSHAKE_BYTES_MAX: usize = 8192;
/// Maximum length in bytes of the body of `Hello`, and of the reply's body.
const HELLO_BODY_BYTES_MAX: u32 = 4096;
/// The reason that a server gives for refusing a token whose secret doesn't match its claims.
/// Released clients know the refusal by this text, so it never changes.
const INVALID_TOKEN_MESSAGE: &str =
    "the token is damaged or forged: copy it again, or get a new one";
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE_RECORD_TYPE: u8 = 22;

/// How a caller identifies and authenticates itself in the handshake.
#[derive(Clone, Debug)]
pub struct CallerIdentity {
    /// The secret with which the caller authenticates.
    pub credential: Credential,
    /// The cluster that the caller expects. Zero means any cluster with this key.
    pub cluster: ClusterId,
    /// The caller's role.
    pub role: CallerRole,
    /// The caller's session, 0 if none.
    pub session: SessionId,
    /// The caller's node id if the caller is a data node, and otherwise 0.
    pub node: NodeId,
    /// For a data node: the index of this connection among the caller's parallel connections. The
    /// node closes the connection when a newer connection has the same index.
    ///
    /// For a metadata server: the number of the metadata shard that the connection is for.
    pub connection_index: u32,
    /// Identifies the calling and the called core. Set only when a core calls a core of another
    /// node, or when the metadata leader calls a core.
    pub peer_core_hello: Option<CoreToCoreHello>,
    /// The connection is for file data, and continues without TLS if the node agrees (R112).
    pub should_offer_to_skip_tls: bool,
}

impl CallerIdentity {
    /// Builds a minimal identity: no session, no node id, and connection index 0. The caller
    /// expects no particular cluster id, and doesn't offer to drop TLS after the handshake.
    ///
    /// `role` applies only with the cluster key. Any other credential gets the role `Client`.
    pub fn new(credential: impl Into<Credential>, role: CallerRole) -> Self {
        let credential = credential.into();
        let role = if matches!(credential, Credential::Key(_)) { role } else { CallerRole::Client };
        Self {
            credential,
            cluster: ClusterId::default(),
            role,
            session: SessionId(0),
            node: NodeId(0),
            connection_index: 0,
            peer_core_hello: None,
            should_offer_to_skip_tls: false,
        }
    }
}

/// Collects the facts by which a data node decides whether a connection may drop TLS. These are the
/// connection's two addresses, and the ids of this thread's kernel boot and network namespace. If
/// both ends have the same ids, a loopback connection is really local.
pub fn describe_connection_addresses(
    caller: SocketAddr,
    server: SocketAddr,
) -> ConnectionAddresses {
    ConnectionAddresses::new(caller, server, crate::host::current().network_namespace())
}

/// Why a handshake failed. In the error texts, "it" means the other side.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The other side has another cluster key.
    #[error("it has another cluster key: give both sides the same key file")]
    WrongKey,
    /// The other side supports only these protocol versions, and this program none of them.
    #[error("it {}", .0.explain_mismatch())]
    Version(VersionRange),
    /// The server closed the connection without sending a byte.
    #[error("it closed the connection without an answer to TLS. If that lasts, check the address")]
    NoAnswer,
    /// The other side closed the connection in the middle of the handshake.
    #[error("it closed the connection")]
    Closed,
    /// The first bytes are not TLS.
    #[error("it does not speak TLS: check the address and the port")]
    NotTls,
    /// TLS failed.
    #[error("{0}; check the address and the port, and that no proxy between the two ends TLS")]
    Tls(TlsError),
    /// The other side sent something that no version of ebb sends.
    #[error("it sent {0}")]
    Invalid(&'static str),
    /// The server has no room for this caller. The text says which setting to raise.
    #[error("{0}")]
    Full(String),
    /// The server doesn't accept the caller's token.
    #[error("{}", INVALID_TOKEN_MESSAGE)]
    InvalidToken,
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
    outgoing_bytes: Vec<u8>,
}

impl HandshakeTransport {
    fn new(tls: Tls) -> Self {
        Self { tls, received_bytes: 0, frame: Vec::new(), outgoing_bytes: Vec::new() }
    }

    /// Returns the other side's frame when it is complete.
    fn receive(&mut self, mut bytes: &[u8]) -> Result<Option<(Header, &[u8])>, HandshakeError> {
        self.received_bytes += bytes.len();
        if self.received_bytes > HANDSHAKE_BYTES_MAX {
            return Err(HandshakeError::Invalid("too many bytes for a handshake"));
        }
        self.tls.decrypt(&mut bytes, &mut self.frame)?;
        self.tls.take_outgoing_records(&mut self.outgoing_bytes);
        let Some((head, body)) = self.frame.split_first_chunk() else { return Ok(None) };
        let header = Header::decode(head, HELLO_BODY_BYTES_MAX).map_err(|e| match e {
            BadHeader::Version(_) => HandshakeError::Invalid("the hello of a build before 0.1.0"),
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
        self.tls.encrypt(&[IoSlice::new(head), IoSlice::new(body)], &mut self.outgoing_bytes)
    }
}

/// The caller's side of the handshake.
#[derive(Debug)]
pub struct ClientHandshake {
    transport: HandshakeTransport,
    identity: CallerIdentity,
    addresses_for_skipping_tls: Option<ConnectionAddresses>,
    has_sent_hello: bool,
    versions: VersionRange,
}

impl ClientHandshake {
    /// Begins a handshake on a socket with these addresses.
    pub fn new(
        identity: &CallerIdentity,
        local: SocketAddr,
        server: SocketAddr,
    ) -> Result<Self, HandshakeError> {
        let is_server = identity.role != CallerRole::Client;
        let tls = Tls::new_client(identity.credential.server_public_key(), is_server)?;
        let mut transport = HandshakeTransport::new(tls);
        transport.tls.take_outgoing_records(&mut transport.outgoing_bytes);
        let ends =
            identity.should_offer_to_skip_tls.then(|| describe_connection_addresses(local, server));
        Ok(Self {
            transport,
            identity: identity.clone(),
            addresses_for_skipping_tls: ends,
            has_sent_hello: false,
            versions: VersionRange::OWN,
        })
    }

    /// Takes the bytes that must be sent to the server next. After an error, these bytes tell the
    /// server why the handshake failed.
    pub fn take_outgoing_bytes(&mut self) -> Vec<u8> {
        self.transport.tls.take_outgoing_records(&mut self.transport.outgoing_bytes);
        std::mem::take(&mut self.transport.outgoing_bytes)
    }

    /// Takes received bytes; an empty slice means that the connection has ended. Returns the
    /// server's reply at the end of the handshake, which has a protocol version in common with this
    /// program.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Option<HelloReply>, HandshakeError> {
        match (self.transport.received_bytes, bytes.first()) {
            (0, None) => return Err(HandshakeError::NoAnswer),
            (_, None) => return Err(HandshakeError::Closed),
            // The first byte must begin a TLS handshake record or an alert record (21). `decrypt`
            // reports an alert.
            (0, Some(first)) if ![21, TLS_HANDSHAKE_RECORD_TYPE].contains(first) => {
                return Err(HandshakeError::NotTls);
            }
            _ => {}
        }
        let Some((header, body)) = self.transport.receive(bytes)? else {
            if !self.has_sent_hello && !self.transport.tls.is_handshaking() {
                self.send_hello()?;
            }
            return Ok(None);
        };
        if header.status != ReplyStatus::Ok {
            let why = String::from_utf8_lossy(body).into_owned();
            return Err(match header.status {
                ReplyStatus::Busy => HandshakeError::Full(why),
                _ if why == INVALID_TOKEN_MESSAGE => HandshakeError::InvalidToken,
                _ => HandshakeError::Refused(why),
            });
        }
        let is_due = self.has_sent_hello && header.is_reply();
        match codec::decode::<HelloReply>(body) {
            Ok(HelloReply { versions, .. }) if self.versions.highest_common(versions).is_none() => {
                Err(HandshakeError::Version(versions))
            }
            Ok(hello_reply)
                if is_due
                    && (self.addresses_for_skipping_tls.is_some() || !hello_reply.skips_tls) =>
            {
                Ok(Some(hello_reply))
            }
            _ => Err(HandshakeError::Invalid("a reply that doesn't fit the hello")),
        }
    }

    fn send_hello(&mut self) -> Result<(), TlsError> {
        let CallerIdentity {
            ref credential,
            cluster,
            role: caller_role,
            session,
            node,
            connection_index,
            peer_core_hello,
            ..
        } = self.identity;
        let auth_proof =
            credential.auth_proof_for_tls_channel(&self.transport.tls.channel_binding()?);
        let plaintext_proposal_addresses = self.addresses_for_skipping_tls.clone();
        let hello = HelloRequest {
            versions: self.versions,
            auth_proof,
            cluster,
            caller_role,
            session,
            node,
            connection_index,
            core_to_core_hello: peer_core_hello,
            plaintext_proposal_addresses,
        };
        let body = codec::encode(&hello, ProtocolVersion::FIRST);
        self.has_sent_hello = true;
        self.transport.send(&Header::request(Opcode::Hello, 0).with_body(&body).encode(), &body)
    }

    /// Returns the TLS state for the rest of the connection, or `None` if it continues without TLS.
    pub fn finish(self, hello_reply: &HelloReply) -> Option<Tls> {
        (!hello_reply.skips_tls).then_some(self.transport.tls)
    }
}

/// The key and settings with which a server authenticates the callers of one port.
#[derive(Clone, Debug)]
pub struct ListenerAuth {
    cluster_key: ClusterKey,
    cluster: ClusterId,
    tls_config: Arc<ServerConfig>,
    accepts_user_tokens: bool,
    accepts_data_node_credentials: bool,
    versions: VersionRange,
}

impl ListenerAuth {
    /// Builds the settings of a port that accepts only callers with the cluster key.
    pub fn new(cluster_key: ClusterKey, cluster: ClusterId) -> Self {
        Self {
            tls_config: tls::server_config(&cluster_key),
            cluster_key,
            cluster,
            accepts_user_tokens: false,
            accepts_data_node_credentials: false,
            versions: VersionRange::OWN,
        }
    }

    /// Makes the listener also accept callers that authenticate with a user's token, not only with
    /// the cluster key. The server must then authorize each request of those callers (R116).
    #[must_use]
    pub fn with_user_tokens(self) -> Self {
        Self { accepts_user_tokens: true, ..self }
    }

    /// Makes a data node's listener also accept users who authenticate with the secret that the
    /// metadata server issued for their session. The node must then disconnect sessions that have
    /// ended (R118).
    #[must_use]
    pub fn with_data_node_credentials(self) -> Self {
        Self { accepts_data_node_credentials: true, ..self }
    }

    /// Makes the listener claim the protocol versions of another release, for tests.
    #[must_use]
    pub fn with_versions(self, versions: VersionRange) -> Self {
        Self { versions, ..self }
    }

    /// Begins the handshake of an accepted connection.
    pub fn begin_handshake(&self) -> Result<ServerHandshake, HandshakeError> {
        let transport = HandshakeTransport::new(Tls::new_server(&self.tls_config)?);
        let caller_hello_header = Header::request(Opcode::Hello, 0);
        Ok(ServerHandshake {
            transport,
            listener_auth: self.clone(),
            caller_hello_header,
            claims_to_be_server: false,
        })
    }
}

/// The server's side of the handshake.
#[derive(Debug)]
pub struct ServerHandshake {
    transport: HandshakeTransport,
    listener_auth: ListenerAuth,
    /// The header of the caller's handshake request (`HelloRequest`). Kept to build the header of
    /// the reply.
    caller_hello_header: Header,
    claims_to_be_server: bool,
}

impl ServerHandshake {
    /// Returns the bytes that must be sent to the connecting peer next, and removes them from the
    /// buffer. After an error, the bytes explain the refusal if the peer is an ebb program with a
    /// wrong secret, cluster or protocol version. A program that doesn't speak TLS gets no bytes.
    pub fn take_outgoing_bytes(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.transport.outgoing_bytes)
    }

    /// Whether `bytes`, which are received and not processed yet, begin TLS's first message. The
    /// reply to it needs a signature, and is the only expensive step.
    pub(crate) fn needs_signature(&self, bytes: &[u8]) -> bool {
        self.transport.received_bytes == 0 && bytes.first() == Some(&TLS_HANDSHAKE_RECORD_TYPE)
    }

    /// Whether the caller says that it is a server or an operator's tool, and no client. `bytes`
    /// are received and not processed yet. Anybody can say so: use it only to order handshakes.
    pub fn claims_to_be_server(&mut self, bytes: &[u8]) -> bool {
        if self.transport.received_bytes == 0 {
            let name = tls::NAME_SENT_BY_SERVERS.as_bytes();
            self.claims_to_be_server = bytes.windows(name.len()).any(|window| window == name);
        }
        self.claims_to_be_server
    }

    /// Processes bytes received from the caller; an empty slice means that the connection has
    /// ended. Once the caller is authenticated, returns its handshake request, with its role and
    /// session. The server must then call [`Self::accept_hello`] or [`Self::refuse_hello`].
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Option<HelloRequest>, HandshakeError> {
        let Some(&first) = bytes.first() else { return Err(HandshakeError::Closed) };
        if self.transport.received_bytes == 0 && first != TLS_HANDSHAKE_RECORD_TYPE {
            return Err(HandshakeError::NotTls);
        }
        let Some((header, body)) = self.transport.receive(bytes)? else { return Ok(None) };
        let hello = codec::decode::<HelloRequest>(body);
        let (Ok(hello), false) = (hello, header.is_reply()) else {
            return Err(HandshakeError::Invalid("an unreadable hello"));
        };
        self.caller_hello_header = header;
        if self.listener_auth.versions.highest_common(hello.versions).is_none() {
            // The caller isn't authenticated, so it learns only the versions.
            self.send_hello_reply(ClusterId::default(), false)?;
            return Err(HandshakeError::Version(hello.versions));
        }
        let (is_proof_kind_accepted, why) = match hello.auth_proof {
            AuthProof::Key(_) => (true, "wrong cluster key"),
            AuthProof::Token(..) => (self.listener_auth.accepts_user_tokens, INVALID_TOKEN_MESSAGE),
            AuthProof::Pass(..) => (self.listener_auth.accepts_data_node_credentials, "wrong pass"),
        };
        if !is_proof_kind_accepted
            || !hello.is_authenticated(
                &self.listener_auth.cluster_key,
                &self.transport.tls.channel_binding()?,
            )
        {
            self.refuse_hello(why);
            return Err(match hello.auth_proof {
                AuthProof::Key(_) => HandshakeError::WrongKey,
                AuthProof::Token(..) => HandshakeError::InvalidToken,
                AuthProof::Pass(..) => HandshakeError::Refused(why.into()),
            });
        }
        if ![ClusterId::default(), self.listener_auth.cluster].contains(&hello.cluster) {
            let why =
                format!("this is cluster {}, not {}", self.listener_auth.cluster, hello.cluster);
            self.refuse_hello(&why);
            return Err(HandshakeError::Refused(why));
        }
        Ok(Some(hello))
    }

    /// Queues a refusal of the caller's handshake request. The server must send the bytes from
    /// [`Self::take_outgoing_bytes`], and then close the connection.
    pub fn refuse_hello(&mut self, why: &str) {
        self.send_refusal(ReplyStatus::Forbidden, why);
    }

    /// Like [`Self::refuse_hello`], for a caller for which the server has no room. `why` must say
    /// what is full, and which setting to raise (R181).
    pub fn refuse_hello_as_full(&mut self, why: &str) {
        self.send_refusal(ReplyStatus::Busy, why);
    }

    fn send_refusal(&mut self, status: ReplyStatus, why: &str) {
        let header = self.caller_hello_header.reply(status).with_body(why.as_bytes());
        // If the refusal can't be encrypted, the caller only sees the connection close.
        let _ = self.transport.send(&header.encode(), why.as_bytes());
    }

    /// Accepts the caller, and ends the handshake. Returns the last bytes to send, and the TLS
    /// state for the rest of the connection. If `skips_tls` is set, the connection continues
    /// unencrypted, and the TLS state is `None`.
    pub fn accept_hello(
        mut self,
        skips_tls: bool,
    ) -> Result<(Vec<u8>, Option<Tls>), HandshakeError> {
        self.send_hello_reply(self.listener_auth.cluster, skips_tls)?;
        Ok((self.take_outgoing_bytes(), (!skips_tls).then_some(self.transport.tls)))
    }

    fn send_hello_reply(&mut self, cluster: ClusterId, skips_tls: bool) -> Result<(), TlsError> {
        let reply = HelloReply { versions: self.listener_auth.versions, cluster, skips_tls };
        let body = codec::encode(&reply, ProtocolVersion::FIRST);
        let header = self.caller_hello_header.reply(ReplyStatus::Ok).with_body(&body);
        self.transport.send(&header.encode(), &body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> ClusterKey {
        ClusterKey::new([byte; 32])
    }

    fn pair(callers_key: u8) -> (ClientHandshake, ServerHandshake) {
        let at = SocketAddr::from(([127, 0, 0, 1], 1));
        let caller = ClientHandshake::new(
            &CallerIdentity::new(key(callers_key), CallerRole::Client),
            at,
            at,
        );
        let server = ListenerAuth::new(key(1), ClusterId(7)).begin_handshake();
        (caller.expect("begun"), server.expect("begun"))
    }

    /// Both ends after TLS, and the caller's hello, which the server hasn't got.
    fn before_hello() -> (ClientHandshake, ServerHandshake, Vec<u8>) {
        let (mut caller, mut server) = pair(1);
        assert_eq!(server.receive(&caller.take_outgoing_bytes()).expect("TLS"), None);
        caller.has_sent_hello = true;
        assert_eq!(caller.receive(&server.take_outgoing_bytes()).expect("TLS"), None);
        assert_eq!(server.receive(&caller.take_outgoing_bytes()).expect("TLS"), None);
        let hello = HelloRequest {
            versions: VersionRange::OWN,
            auth_proof: AuthProof::Key(AuthProof::mac_of_tls_channel_binding(
                &key(1),
                &caller.transport.tls.channel_binding().expect("after TLS"),
            )),
            cluster: ClusterId(7),
            caller_role: CallerRole::Meta,
            session: SessionId(0),
            node: NodeId(0),
            connection_index: 0,
            core_to_core_hello: None,
            plaintext_proposal_addresses: None,
        };
        (caller, server, codec::encode(&hello, ProtocolVersion::FIRST))
    }

    fn header_of(hello: &[u8]) -> Header {
        Header::request(Opcode::Hello, 0).with_body(hello)
    }

    #[test]
    fn a_handshake_does_not_depend_on_how_its_bytes_arrive() {
        let (mut caller, mut server) = pair(1);
        let mut hello = None;
        for _ in 0..2 {
            for byte in caller.take_outgoing_bytes() {
                hello = server.receive(&[byte]).expect("valid");
            }
            for byte in server.take_outgoing_bytes() {
                assert_eq!(caller.receive(&[byte]).expect("valid"), None);
            }
        }
        assert_eq!(hello.expect("proved").caller_role, CallerRole::Client);
        let (reply, _) = server.accept_hello(false).expect("encrypted");
        let welcome = reply.iter().map(|byte| caller.receive(&[*byte]).expect("valid")).last();
        assert_eq!(
            welcome,
            Some(Some(HelloReply {
                versions: VersionRange::OWN,
                cluster: ClusterId(7),
                skips_tls: false
            }))
        );
    }

    #[test]
    fn the_first_message_tells_a_server_from_a_client() {
        let at = SocketAddr::from(([127, 0, 0, 1], 1));
        for (role, is_server) in [(CallerRole::Client, false), (CallerRole::Data, true)] {
            let identity = CallerIdentity::new(key(1), role);
            let mut caller = ClientHandshake::new(&identity, at, at).expect("begun");
            let (mut server, first) = (pair(1).1, caller.take_outgoing_bytes());
            assert_eq!(server.claims_to_be_server(&first), is_server);
            server.receive(&first).expect("TLS");
            assert_eq!(server.claims_to_be_server(b"later bytes"), is_server);
        }
    }

    #[test]
    fn both_ends_learn_of_a_wrong_key_before_any_hello() {
        let (mut caller, mut server) = pair(2);
        server.receive(&caller.take_outgoing_bytes()).expect("TLS");
        assert!(matches!(
            caller.receive(&server.take_outgoing_bytes()),
            Err(HandshakeError::WrongKey)
        ));
        assert!(!caller.has_sent_hello);
        assert!(matches!(
            server.receive(&caller.take_outgoing_bytes()),
            Err(HandshakeError::WrongKey)
        ));
    }

    #[test]
    fn a_server_that_only_shows_the_public_key_gets_no_hello() {
        use rustls::server::AlwaysResolvesServerRawPublicKeys;
        let (private, public) = (tls::server_key(&key(2)).0, tls::server_key(&key(1)).1);
        let forged = Arc::new(rustls::sign::CertifiedKey::new(vec![public], private));
        let mut port = ListenerAuth::new(key(2), ClusterId(7));
        Arc::make_mut(&mut port.tls_config).cert_resolver =
            Arc::new(AlwaysResolvesServerRawPublicKeys::new(forged));
        let (mut caller, mut server) = (pair(1).0, port.begin_handshake().expect("begun"));
        server.receive(&caller.take_outgoing_bytes()).expect("TLS");
        assert!(matches!(
            caller.receive(&server.take_outgoing_bytes()),
            Err(HandshakeError::Tls(_))
        ));
        assert!(!caller.has_sent_hello);
    }

    #[test]
    fn a_proof_is_worth_nothing_on_another_connection() {
        let (mut caller, mut server, hello) = before_hello();
        let (mut other_caller, mut other_server, _) = before_hello();
        for caller in [&mut caller, &mut other_caller] {
            caller.transport.send(&header_of(&hello).encode(), &hello).expect("encrypted");
        }
        assert!(server.receive(&caller.take_outgoing_bytes()).expect("its own").is_some());
        let replayed = other_server.receive(&other_caller.take_outgoing_bytes());
        assert!(matches!(replayed, Err(HandshakeError::WrongKey)), "{replayed:?}");
    }

    #[test]
    fn a_caller_stays_encrypted_unless_it_has_offered_otherwise() {
        let (mut caller, server, _) = before_hello();
        let (reply, _) = server.accept_hello(true).expect("encrypted");
        assert!(matches!(caller.receive(&reply), Err(HandshakeError::Invalid(_))));
    }

    #[test]
    fn a_neighbouring_release_is_accepted_and_both_ends_refuse_a_further_one() {
        for (distance, is_caller_newer) in [(1, false), (1, true), (2, false), (2, true)] {
            let newest = ProtocolVersion(ProtocolVersion::NEWEST.0 + distance);
            let newer = VersionRange { oldest: ProtocolVersion(newest.0 - 1), newest };
            let (mut caller, mut server) = pair(1);
            match is_caller_newer {
                true => caller.versions = newer,
                false => server.listener_auth.versions = newer,
            }
            let (callers, servers) = (caller.versions, server.listener_auth.versions);
            server.receive(&caller.take_outgoing_bytes()).expect("TLS");
            caller.receive(&server.take_outgoing_bytes()).expect("TLS");
            match server.receive(&caller.take_outgoing_bytes()) {
                Ok(Some(_)) if distance == 1 => {
                    let (reply, _) = server.accept_hello(false).expect("encrypted");
                    assert!(caller.receive(&reply).expect("accepted").is_some());
                }
                Err(HandshakeError::Version(theirs)) if distance == 2 && theirs == callers => {
                    let told = caller.receive(&server.take_outgoing_bytes());
                    assert!(matches!(told, Err(HandshakeError::Version(v)) if v == servers));
                }
                other => panic!("{distance} apart: {other:?}"),
            }
        }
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
