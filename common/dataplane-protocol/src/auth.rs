//! Authentication of connections: the cluster key, and the two hello messages that follow the TLS
//! handshake on every port. A server speaks only to peers that prove that they have the key or a
//! token (I12; R110, R112).
//!
//! The caller sends [`HelloRequest`], and the server replies with [`HelloReply`]. No other request
//! is served before that. TLS and the order of the steps are in ebb-rpc.

use crate::ids::{ClusterId, NodeId, SessionId, UserId};
use crate::map::CoreRef;
use crate::token::Claims;
use crate::version::VersionRange;
use hmac::{Hmac, KeyInit, Mac};
use rkyv::{Archive, Deserialize, Serialize};
use sha2::Sha256;
use std::net::SocketAddr;

/// Length of a message authentication code (HMAC-SHA256), in bytes.
pub const MAC_BYTES: usize = 32;

/// The secret that makes a process a member of the cluster. Made by `ebb up`, 32 random bytes.
#[derive(Clone)]
pub struct ClusterKey {
    bytes: [u8; 32],
    /// The HMAC state with the key already processed. Reusing it saves a third of the work for a
    /// short message.
    keyed_hmac: Hmac<Sha256>,
    /// The cluster's first key, if this one has replaced it.
    origin: Option<[u8; 32]>,
}

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKey(…)")
    }
}

/// A key file that has another form than [`ClusterKey::from_hex`] takes.
#[derive(Debug, thiserror::Error)]
#[error("a cluster key is 64 hexadecimal digits; only a line `origin` with 64 more may follow")]
pub struct InvalidClusterKeyHex;

impl ClusterKey {
    /// Builds a cluster key from its 32 bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        let keyed_hmac = Hmac::new_from_slice(&bytes).expect("HMAC takes any key length");
        Self { bytes, keyed_hmac, origin: None }
    }
    /// Parses the content of a key file: 64 hexadecimal digits, and after a change of the key a
    /// line with `origin` and the first key's digits. White space around them is ignored.
    pub fn from_hex(text: &str) -> Result<Self, InvalidClusterKeyHex> {
        let decode = |digits| hex::FromHex::from_hex(digits).map_err(|_| InvalidClusterKeyHex);
        match Vec::from_iter(text.split_whitespace())[..] {
            [key] => Ok(Self::new(decode(key)?)),
            [key, "origin", first] => {
                Ok(Self { origin: Some(decode(first)?), ..Self::new(decode(key)?) })
            }
            _ => Err(InvalidClusterKeyHex),
        }
    }
    /// Formats the key as 64 hexadecimal digits, without its origin. A client needs no more.
    pub fn to_hex(&self) -> String {
        hex::encode(self.bytes)
    }

    /// Returns the cluster's first key, which signs what must outlast a change of the key: the
    /// cluster id, policies and the marks of hard links (R244). It may have leaked, so it must
    /// never authenticate a caller, a token or the user table.
    #[must_use]
    pub fn origin(&self) -> Self {
        self.origin.map_or_else(|| self.clone(), Self::new)
    }

    /// Derives the cluster id from the first key. Used when no id is configured.
    pub fn derive_cluster_id(&self) -> ClusterId {
        let mac = self.origin().sign(&[b"ebb-cluster"]);
        ClusterId(mac.into_iter().take(16).fold(0, |id, byte| id << 8 | u128::from(byte)))
    }

    /// The private Ed25519 key with which all servers authenticate in TLS.
    pub fn tls_server_private_key(&self) -> [u8; 32] {
        self.sign(&[b"ebb-tls-server"])
    }

    /// Derives the secret with which one session of a user authenticates to data nodes. The user's
    /// client has only a token, not the cluster key (R117).
    pub fn derive_data_node_credential(&self, session: SessionId, user: UserId) -> [u8; MAC_BYTES] {
        self.sign(&[b"ebb-pass", &session.0.to_le_bytes(), &user.0.to_le_bytes()])
    }

    fn hmac(&self, parts: &[&[u8]]) -> Hmac<Sha256> {
        let mut mac = self.keyed_hmac.clone();
        for part in parts {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part);
        }
        mac
    }

    /// HMAC-SHA256 over length-prefixed parts.
    pub fn sign(&self, parts: &[&[u8]]) -> [u8; MAC_BYTES] {
        self.hmac(parts).finalize().into_bytes().into()
    }

    /// Checks in constant time that `mac` is this key's signature of `parts`.
    pub fn verify(&self, parts: &[&[u8]], mac: &[u8; MAC_BYTES]) -> bool {
        self.hmac(parts).verify_slice(mac).is_ok()
    }
}

/// The caller's kind of process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum CallerRole {
    /// A client (library, mount, command).
    Client,
    /// A metadata server. It may send control requests, such as those for a flush, to data nodes.
    Meta,
    /// A data node that calls a metadata server, for example with a heartbeat. Calls between data
    /// nodes use [`Self::Node`].
    Data,
    /// The controller, or an operator's tool. It may ask a data node for its statistics.
    Controller,
    /// A core of a data node that calls a core of another node. The caller identifies itself in
    /// [`CoreToCoreHello`].
    Node,
}

/// Identifies the calling core and the core that it wants to reach. The caller's map may be old,
/// and another node may listen on the port by now. That node's replies must not be mistaken for
/// those of the intended node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CoreToCoreHello {
    /// The data node, and the core (thread) on that node, that opens the connection.
    pub caller_core: CoreRef,
    /// The random id of the calling node's on-device store. A wiped disk gets a new id.
    pub caller_store_id: u128,
    /// Random identity of the caller's process.
    pub caller_boot_id: u128,
    /// The data node, and the core (thread) on that node, that the caller wants to reach.
    pub callee_core: CoreRef,
    /// The identity of the called node's store, according to the caller's cluster map.
    pub callee_store_id: u128,
}

/// A caller's proof that it may use the cluster: a MAC of the connection's *channel binding*, a
/// secret that TLS gives to both ends. So the proof can't be replayed on another connection.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum AuthProof {
    /// Proves that the caller has the cluster key. The MAC is computed with that key.
    Key([u8; MAC_BYTES]),
    /// Proves that the caller has a user's token. The string is the token's public part, its claims
    /// ([`Claims::to_text`]). The MAC is computed with the token's secret. Metadata servers accept
    /// this proof.
    Token(String, [u8; MAC_BYTES]),
    /// Proves to a data node that the caller owns the session [`HelloRequest::session`] of this
    /// user. The MAC is computed with a secret that the metadata server has issued for that session
    /// ([`ClusterKey::derive_data_node_credential`]).
    Pass(UserId, [u8; MAC_BYTES]),
}

impl AuthProof {
    /// Computes the MAC of a connection's TLS channel binding. `secret` is the cluster key, a
    /// token's secret, or a session's secret ([`ClusterKey::derive_data_node_credential`]).
    pub fn mac_of_tls_channel_binding(secret: &ClusterKey, binding: &[u8; 32]) -> [u8; MAC_BYTES] {
        secret.sign(&[b"ebb-hello", binding])
    }
}

/// The client sessions that were opened with a user's token and have not ended. Data nodes get this
/// list with their heartbeats, and stop serving the token sessions that have ended (R118).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LiveTokenSessions {
    /// The highest session number that had been assigned when this list was made. Session numbers
    /// count up. A session with a higher number is newer than the list, so it may be alive although
    /// `live_session_ids` lacks it.
    pub highest_issued_session_number: u64,
    /// The token-authenticated sessions that the metadata plane has not ended, sorted by id.
    pub live_session_ids: Vec<SessionId>,
}

impl LiveTokenSessions {
    /// Whether `session` was opened with a token and is known to have ended.
    pub fn has_ended(&self, session: SessionId) -> bool {
        session.is_token_authenticated()
            && session.number() <= self.highest_issued_session_number
            && self.live_session_ids.binary_search(&session).is_err()
    }

    /// Returns the list after `update`, or `None` if it stays the same. The update must be the
    /// reply to this list's version.
    pub fn updated(&self, update: SessionListUpdate) -> Option<Self> {
        let mut live_session_ids = Vec::new();
        if let Some(ended) = update.ended {
            if ended.is_empty() {
                return None;
            }
            let old = self.live_session_ids.iter().copied();
            live_session_ids.extend(old.filter(|id| ended.binary_search(id).is_err()));
        }
        live_session_ids.extend(update.added);
        let highest_issued_session_number = update.version.highest_session_number;
        Some(Self { highest_issued_session_number, live_session_ids })
    }
}

/// How much a data node or a metadata shard knows about the sessions of the first shard. It sends
/// this with its next call, and gets only the changes since (R172).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SessionListVersion {
    /// The cluster's incarnation. The other fields compare only within one incarnation.
    pub incarnation: u64,
    /// The version of the user table.
    pub user_table_version: u64,
    /// Number of sessions that had ended, with or without a token.
    pub ended_count: u64,
    /// The highest session number that the list covers.
    pub highest_session_number: u64,
}

/// Brings a data node's [`LiveTokenSessions`] up to date.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SessionListUpdate {
    /// The version of the list after this update.
    pub version: SessionListVersion,
    /// The token sessions that have ended since the node's version, sorted by id. `None`: `added`
    /// is the whole list.
    pub ended: Option<Vec<SessionId>>,
    /// The live token sessions that are newer than the node's list, sorted by id.
    pub added: Vec<SessionId>,
}

/// The addresses of a TCP connection, as one of its two sides sees them.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ConnectionAddresses {
    caller: SocketAddr,
    server: SocketAddr,
    /// Identifies the kernel and the network namespace of the process that has recorded these
    /// addresses, if known. If the caller and the server have the same value, their loopback
    /// connection is really local.
    network_namespace: Option<String>,
}

impl ConnectionAddresses {
    /// Converts IPv4-mapped addresses, which an IPv6 socket reports, to plain IPv4 addresses.
    pub fn new(caller: SocketAddr, server: SocketAddr, network_namespace: Option<String>) -> Self {
        let plain = |at: SocketAddr| SocketAddr::new(at.ip().to_canonical(), at.port());
        Self { caller: plain(caller), server: plain(server), network_namespace }
    }
}

/// First frame of every connection, inside TLS. Like [`HelloReply`], it is always encoded in
/// protocol version 1, so that any two releases can tell each other their versions (V4).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct HelloRequest {
    /// The protocol versions that the caller supports.
    pub versions: VersionRange,
    /// Authenticates the caller.
    pub auth_proof: AuthProof,
    /// The cluster that the caller expects; zero means any (at the first contact).
    pub cluster: ClusterId,
    /// The caller's role.
    pub caller_role: CallerRole,
    /// The caller's client session, or 0 if the caller has none.
    ///
    /// A data node's port keeps only one connection for each pair of session and
    /// `connection_index`. When a second connection authenticates, the node closes the first before
    /// accepting a write (PROTOCOL R18–R20).
    pub session: SessionId,
    /// The caller's node id if it is a data node.
    pub node: NodeId,
    /// The index of this connection among the session's parallel connections to this core.
    pub connection_index: u32,
    /// Identifies the data node core (thread) that calls. Set only for [`CallerRole::Node`], and by
    /// a metadata leader, which names only the core that it wants to reach (R231).
    ///
    /// The called core keeps only one connection for each pair of calling core and
    /// `connection_index`. When a second connection authenticates, the called core closes the first
    /// before accepting a request.
    pub core_to_core_hello: Option<CoreToCoreHello>,
    /// If set, the caller proposes to continue without TLS. The value has the connection's two
    /// addresses as the caller sees them. The server compares them with its own view, to detect a
    /// proxy in between.
    pub plaintext_proposal_addresses: Option<ConnectionAddresses>,
}

impl HelloRequest {
    /// Returns whether the MAC in `auth_proof` is valid for this cluster key and this TLS
    /// connection. Any role may authenticate with the cluster key. Only a `Client` may instead use
    /// a user's token, or the data node credential that was issued for its session.
    pub fn is_authenticated(&self, key: &ClusterKey, binding: &[u8; 32]) -> bool {
        let is_by = |secret: &ClusterKey, mac| secret.verify(&[b"ebb-hello", binding], mac);
        match &self.auth_proof {
            AuthProof::Key(mac) => is_by(key, mac),
            _ if self.caller_role != CallerRole::Client => false,
            AuthProof::Token(claims, mac) => Claims::parse(claims)
                .is_ok_and(|claims| is_by(&ClusterKey::new(claims.secret(key)), mac)),
            AuthProof::Pass(user, mac) => {
                is_by(&ClusterKey::new(key.derive_data_node_credential(self.session, *user)), mac)
            }
        }
    }

    /// Returns whether a data node agrees to continue this connection without TLS. `seen_by_node`
    /// has the connection's addresses as the node sees them.
    ///
    /// The node agrees only for file data, and only on loopback or if its setting `encrypt` is off
    /// (R112). It never agrees if the two sides see different addresses, because a proxy or a
    /// tunnel is then in between.
    pub fn can_skip_tls(&self, seen_by_node: &ConnectionAddresses, encrypt: bool) -> bool {
        let Some(seen_by_caller) = &self.plaintext_proposal_addresses else { return false };
        let is_for_data = matches!(self.caller_role, CallerRole::Client | CallerRole::Node);
        let is_direct = (seen_by_node.caller, seen_by_node.server)
            == (seen_by_caller.caller, seen_by_caller.server);
        // Loopback addresses alone don't prove that the peer is local: each network namespace has
        // its own, and a relay may connect two namespaces.
        let is_local = seen_by_node.server.ip().is_loopback()
            && seen_by_node.network_namespace.is_some()
            && seen_by_node.network_namespace == seen_by_caller.network_namespace;
        is_for_data
            && is_direct
            && (is_local || !encrypt && !seen_by_node.server.ip().is_loopback())
    }
}

/// The server's reply to [`HelloRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct HelloReply {
    /// The protocol versions that the server supports. If the caller supports none of them, the
    /// server closes the connection after this reply.
    pub versions: VersionRange,
    /// The cluster the server belongs to.
    pub cluster: ClusterId,
    /// Whether both sides stop using TLS on this connection after this reply.
    pub skips_tls: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_needs_its_secret_and_its_connection_and_only_the_key_makes_a_server() {
        let (key, session) = (ClusterKey::new([7; 32]), SessionId(4));
        let claims = Claims { user: "ada".into(), revocation_epoch: 1, caveats: Vec::new() };
        let mac =
            |secret| AuthProof::mac_of_tls_channel_binding(&ClusterKey::new(secret), &[1; 32]);
        for auth_proof in [
            AuthProof::Key(mac([7; 32])),
            AuthProof::Token(claims.to_text(), mac(claims.secret(&key))),
            AuthProof::Pass(UserId(1), mac(key.derive_data_node_credential(session, UserId(1)))),
        ] {
            let (cluster, caller_role, node) = (ClusterId(0), CallerRole::Client, NodeId(0));
            let (core_to_core_hello, plaintext_proposal_addresses) = (None, None);
            let hello = HelloRequest {
                versions: VersionRange::OWN,
                auth_proof,
                cluster,
                caller_role,
                session,
                node,
                connection_index: 0,
                core_to_core_hello,
                plaintext_proposal_addresses,
            };
            assert!(hello.is_authenticated(&key, &[1; 32]));
            assert!(!hello.is_authenticated(&ClusterKey::new([8; 32]), &[1; 32]));
            assert!(!hello.is_authenticated(&key, &[2; 32]));
            let server = HelloRequest { caller_role: CallerRole::Meta, ..hello.clone() };
            assert_eq!(
                server.is_authenticated(&key, &[1; 32]),
                matches!(hello.auth_proof, AuthProof::Key(_))
            );
            let next = HelloRequest { session: SessionId(5), ..hello.clone() };
            assert_eq!(
                next.is_authenticated(&key, &[1; 32]),
                !matches!(hello.auth_proof, AuthProof::Pass(..))
            );
        }
    }

    #[test]
    fn only_a_direct_data_connection_may_go_clear() {
        let ends = |caller: &str, server: &str, network_namespace: &str| {
            let network_namespace =
                (!network_namespace.is_empty()).then(|| network_namespace.to_owned());
            ConnectionAddresses::new(
                caller.parse().expect("valid"),
                server.parse().expect("valid"),
                network_namespace,
            )
        };
        // The answers of a node that encrypts, and of one with `encrypt = false`.
        let answers =
            |caller_role, there: Option<&ConnectionAddresses>, here: &ConnectionAddresses| {
                let (session, node, plaintext_proposal_addresses) =
                    (SessionId(1), NodeId(0), there.cloned());
                let (auth_proof, cluster) = (AuthProof::Key([0; 32]), ClusterId(0));
                let hello = HelloRequest {
                    versions: VersionRange::OWN,
                    auth_proof,
                    cluster,
                    caller_role,
                    session,
                    node,
                    connection_index: 0,
                    core_to_core_hello: None,
                    plaintext_proposal_addresses,
                };
                [true, false].map(|encrypt| hello.can_skip_tls(here, encrypt))
            };
        let local = ends("127.0.0.1:9", "127.0.0.1:1", "a");
        let mapped = ends("[::ffff:127.0.0.1]:9", "[::ffff:127.0.0.1]:1", "a");
        assert_eq!(answers(CallerRole::Client, Some(&local), &local), [true, true]);
        assert_eq!(answers(CallerRole::Node, Some(&local), &mapped), [true, true]);
        assert_eq!(answers(CallerRole::Client, None, &local), [false, false]);
        assert_eq!(answers(CallerRole::Meta, Some(&local), &local), [false, false]);
        let unknown = ends("127.0.0.1:9", "127.0.0.1:1", "");
        assert_eq!(answers(CallerRole::Client, Some(&unknown), &unknown), [false, false]);
        for relayed in [
            ends("127.0.0.1:8", "127.0.0.1:1", "a"),
            ends("127.0.0.1:9", "127.0.0.2:1", "a"),
            ends("127.0.0.1:9", "127.0.0.1:1", "b"),
        ] {
            assert_eq!(answers(CallerRole::Client, Some(&local), &relayed), [false, false]);
        }
        let far = ends("10.0.0.1:9", "10.0.0.2:1", "a");
        let here = |caller| ends(caller, "10.0.0.2:1", "b");
        assert_eq!(answers(CallerRole::Client, Some(&far), &here("10.0.0.1:9")), [false, true]);
        assert_eq!(answers(CallerRole::Client, Some(&far), &here("10.0.0.3:9")), [false, false]);
    }

    #[test]
    fn key_files_round_trip() {
        let key = ClusterKey::new([0xa5; 32]);
        let back = ClusterKey::from_hex(&format!(" {}\n", key.to_hex())).expect("valid");
        assert_eq!(back.to_hex(), key.to_hex());
        assert!(ClusterKey::from_hex("abc").is_err());
    }

    #[test]
    fn an_origin_gives_the_cluster_id_and_signs_nothing_else() {
        let [old, new] = [1, 2].map(|byte| ClusterKey::new([byte; 32]));
        let text = format!("{}\norigin {}\n", new.to_hex(), old.to_hex());
        let key = ClusterKey::from_hex(&text).expect("valid");
        assert_eq!(key.derive_cluster_id(), old.derive_cluster_id());
        assert_eq!(key.sign(&[b"a"]), new.sign(&[b"a"]));
        assert!(!key.verify(&[b"a"], &old.sign(&[b"a"])));
        for wrong in [text.replace("origin", "accept"), text.replace("origin", ""), text + "x"] {
            assert!(ClusterKey::from_hex(&wrong).is_err(), "{wrong}");
        }
    }
}
