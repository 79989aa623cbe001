//! The handshake of every port (I12): a mutual HMAC-SHA256 challenge on the cluster key.
//!
//! ```text
//! client → server  Hello{nonce_c, role, session, node, peer}
//! server → client  Challenge{nonce_s, proof = HMAC(key, "ebb-server" ‖ hello ‖ nonce_s)}
//! client → server  Prove{proof = HMAC(key, "ebb-client" ‖ hello ‖ nonce_s)}
//! server → client  Ok
//! ```
//! No other request is served on a connection before the last step. Both nonces are 16 random
//! bytes, so that no proof can be replayed. The MAC covers the hello, so that an attacker can't
//! alter it. Later frames are neither encrypted nor authenticated: their checksums have no key.

use crate::codec;
use crate::ids::{ClusterId, NodeId, SessionId};
use crate::map::CoreRef;
use hmac::{Hmac, KeyInit, Mac};
use rkyv::{Archive, Deserialize, Serialize};
use sha2::Sha256;

/// Bytes of a MAC.
pub const MAC_BYTES: usize = 32;

/// The secret that makes a process a member of the cluster. Made by `ebb up`, 32 random bytes.
#[derive(Clone)]
pub struct ClusterKey {
    bytes: [u8; 32],
    /// HMAC state after the key: saves a third of the work for a short message.
    begun: Hmac<Sha256>,
}

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKey(…)")
    }
}

/// A key file that is not 64 hexadecimal digits.
#[derive(Debug, thiserror::Error)]
#[error("a cluster key is 64 hexadecimal digits")]
pub struct BadKey;

impl ClusterKey {
    /// The key of 32 bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        let begun = Hmac::new_from_slice(&bytes).expect("HMAC takes any key length");
        Self { bytes, begun }
    }
    /// Parses the content of a key file (64 hexadecimal digits, surrounding white space ignored).
    pub fn from_hex(text: &str) -> Result<Self, BadKey> {
        let mut key = [0u8; 32];
        hex::decode_to_slice(text.trim(), &mut key).map_err(|_| BadKey)?;
        Ok(Self::new(key))
    }
    /// The content of a key file.
    pub fn to_hex(&self) -> String {
        hex::encode(self.bytes)
    }

    /// The id of a cluster without a configured one. It is derived from the key.
    pub fn cluster(&self) -> ClusterId {
        let mac = self.sign(&[b"ebb-cluster"]);
        ClusterId(mac.into_iter().take(16).fold(0, |id, byte| id << 8 | u128::from(byte)))
    }

    fn hmac(&self, parts: &[&[u8]]) -> Hmac<Sha256> {
        let mut mac = self.begun.clone();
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

    /// Whether `mac` signs the parts, in constant time.
    pub fn verify(&self, parts: &[&[u8]], mac: &[u8; MAC_BYTES]) -> bool {
        self.hmac(parts).verify_slice(mac).is_ok()
    }
}

/// The caller's kind of process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Role {
    /// A client (library, mount, command).
    Client,
    /// The metadata plane; may send `Control`.
    Meta,
    /// A data node.
    Data,
    /// The controller, and operators' tools; may ask a core for its counters.
    Controller,
    /// A core of a data node that calls a core of another node; identifies itself in [`PeerHello`].
    Node,
}

/// Identifies the calling core and the core that it wants to reach. Another node may use the port
/// since the caller's map was made, and its replies must not count as the right node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PeerHello {
    /// The caller.
    pub from: CoreRef,
    /// Identity of the caller's store.
    pub store: u128,
    /// Random identity of the caller's process.
    pub boot: u128,
    /// The core that it calls.
    pub to: CoreRef,
    /// The store of the called node, from the caller's map.
    pub to_store: u128,
}

/// First frame of every connection.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Hello {
    /// Caller's random nonce.
    pub nonce: [u8; 16],
    /// The cluster that the caller expects; zero means any (at the first contact).
    pub cluster: ClusterId,
    /// The caller's role.
    pub role: Role,
    /// The caller's session (0 if none). One live connection per (session, lane, core): after its
    /// proof, a newer one closes the older before it takes a write (PROTOCOL §5).
    pub session: SessionId,
    /// The caller's node id if it is a data node.
    pub node: NodeId,
    /// Number of the connection among those that the session has to this core.
    pub lane: u32,
    /// Only for [`Role::Node`]. One live connection per (calling core, lane, core): after its
    /// proof, a newer one closes the older before its first request is taken.
    pub peer: Option<PeerHello>,
}

/// The server's reply to [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Challenge {
    /// The server's random nonce.
    pub nonce: [u8; 16],
    /// Proof that the server holds the key.
    pub proof: [u8; MAC_BYTES],
    /// The cluster the server belongs to.
    pub cluster: ClusterId,
}

/// The client's proof.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Proof {
    /// Proof that the client holds the key.
    pub proof: [u8; MAC_BYTES],
}

/// The server's proof; it covers the hello's encoded bytes.
pub fn server_proof(key: &ClusterKey, hello: &[u8], nonce_s: &[u8; 16]) -> [u8; MAC_BYTES] {
    key.sign(&[b"ebb-server", hello, nonce_s])
}
/// Whether the server's proof is valid.
pub fn check_server(key: &ClusterKey, hello: &[u8], c: &Challenge) -> bool {
    key.verify(&[b"ebb-server", hello, &c.nonce], &c.proof)
}
/// The client's proof; it covers the hello's encoded bytes.
pub fn client_proof(key: &ClusterKey, hello: &[u8], nonce_s: &[u8; 16]) -> [u8; MAC_BYTES] {
    key.sign(&[b"ebb-client", hello, nonce_s])
}
/// Whether the client's proof is valid.
pub fn check_client(
    key: &ClusterKey,
    hello: &[u8],
    nonce_s: &[u8; 16],
    proof: &[u8; MAC_BYTES],
) -> bool {
    key.verify(&[b"ebb-client", hello, nonce_s], proof)
}

/// Encodes a hello; both proofs cover these bytes.
pub fn encode_hello(hello: &Hello) -> Vec<u8> {
    codec::encode(hello)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proofs_need_the_key_the_nonce_and_the_side() {
        let key = ClusterKey::new([7; 32]);
        let other = ClusterKey::new([8; 32]);
        let n = [1; 16];
        let p = client_proof(&key, b"hello", &n);
        assert!(check_client(&key, b"hello", &n, &p));
        assert!(!check_client(&other, b"hello", &n, &p));
        assert!(!check_client(&key, b"hellO", &n, &p));
        assert!(!check_client(&key, b"hello", &[2; 16], &p));
        let c = Challenge { nonce: n, proof: p, cluster: ClusterId(0) };
        assert!(!check_server(&key, b"hello", &c), "a client's proof isn't a server's");
    }

    #[test]
    fn key_files_round_trip() {
        let key = ClusterKey::new([0xa5; 32]);
        let back = ClusterKey::from_hex(&format!(" {}\n", key.to_hex())).expect("valid");
        assert_eq!(back.to_hex(), key.to_hex());
        assert!(ClusterKey::from_hex("abc").is_err());
    }
}
