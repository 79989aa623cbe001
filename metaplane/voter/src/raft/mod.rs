//! The replicated log and state machine, built on openraft.
//!
//! An operation gets its reply only after a quorum has stored its log entry durably, and the entry
//! is applied. After a restart, the state is rebuilt by replaying the log. So an acknowledged
//! change survives crashes (invariant I1), and a retried one takes effect once (I7).
//!
//! The path of a command:
//!
//! 1. `propose.rs` joins waiting commands into one entry, with the time of `clock.rs`. On a slow
//!    disk it waits in `write_gate.rs` for the previous entry.
//! 2. `log/` writes the entry through `disk.rs`. `network.rs` sends it to the followers, encoded by
//!    `wire.rs` and split by `pieces.rs`.
//! 3. When a majority has the entry, `state.rs` applies it. The file system logic is in the crate
//!    `ebb-namespace`, which accesses its records through `kv.rs`.
//! 4. The changes stay in memory (`layers.rs`, `changes.rs`) until `state.rs` writes many of them
//!    to redb (`state_file.rs`). `rows.rs` and `skips.rs` speed up reads.
//! 5. Later `compaction.rs` has `snapshot.rs` write the whole state, and purges the log. It
//!    keeps more log while `catch_up.rs` says that a follower is catching up from a snapshot.

pub(crate) mod catch_up;
mod changes;
pub mod clock;
pub(crate) mod compaction;
pub mod dial;
pub mod disk;
pub(crate) mod early;
pub mod environment;
pub mod identity;
pub mod kv;
mod layers;
pub mod log;
pub mod network;
pub(crate) mod pieces;
pub mod propose;
mod rows;
pub(crate) mod setup;
mod skips;
pub mod snapshot;
pub mod state;
mod state_file;
mod unreadable;
pub mod wire;
pub mod write_gate;

pub use state::Raft;

use bytes::Bytes;
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_dataplane_protocol::codec::{self, DecodeError};
use ebb_metaplane_protocol::{Command, CommandReply, LogEntry};
use openraft::raft::responder::Responder;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use std::sync::Arc;

/// The commands of one Raft log entry, in decoded and in encoded form. The log, its cache and the
/// state machine share both, so an entry is converted only once.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    entry: Arc<LogEntry>,
    encoded: Bytes,
    /// Whether the entry has the early form of version 2 ([`early`]).
    is_early: bool,
}

impl Proposal {
    /// Encodes an entry in the cluster version, or in the version to which the entry raises it.
    ///
    /// # Panics
    /// A command needs a later version.
    pub fn new(entry: LogEntry, cluster_version: ProtocolVersion) -> Self {
        let raised = entry.commands.iter().filter_map(|command| match command {
            Command::RaiseClusterVersion(version) => Some(*version),
            _ => None,
        });
        let version = raised.fold(cluster_version, Ord::max);
        let encoded = Bytes::from(codec::encode(&entry, version));
        if version < ProtocolVersion::NEWEST {
            // The encoding lacks the fields of later versions. The leader must apply the same
            // commands as its followers, which have only these bytes.
            return Self::decode(encoded).expect("an encoded entry decodes");
        }
        Self { entry: Arc::new(entry), encoded, is_early: false }
    }
    /// The protocol version in which the entry is encoded.
    pub fn version(&self) -> ProtocolVersion {
        codec::version_of(&self.encoded)
    }
    /// Checks and decodes bytes from a disk or a peer.
    pub fn decode(encoded: Bytes) -> Result<Self, DecodeError> {
        let entry = Arc::new(codec::decode(&encoded)?);
        Ok(Self { entry, encoded, is_early: false })
    }
    /// Returns the decoded form of this proposal: the commands, and the leader's timestamp.
    pub fn entry(&self) -> &LogEntry {
        &self.entry
    }
    /// Returns the entry's encoded commands, as they are stored in the Raft log.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }
}

impl std::fmt::Display for Proposal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} commands", self.entry.commands.len())
    }
}

// openraft requires serde for its messages. Ebbtide's messages use the log's own encoding (`wire`);
// these impls only satisfy the bounds, with the same bytes.
impl Serialize for Proposal {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_bytes(&self.encoded)
    }
}
impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let bytes = Vec::<u8>::deserialize(d)?;
        Self::decode(Bytes::from(bytes)).map_err(de::Error::custom)
    }
}

/// The result of applying an entry: one reply per command, in order. Empty for entries that
/// openraft itself makes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AppliedEntry {
    /// The state machine's reply to each command of the entry, in order.
    pub replies: Vec<CommandReply>,
    /// For each item of `replies`, the invalidations of clients' caches that must complete before
    /// that reply is sent. May be empty if no reply has to wait. This field is local to the leader
    /// and isn't serialized.
    pub invalidation_ids_per_command: Vec<crate::leases::PendingInvalidationIds>,
}

impl Serialize for AppliedEntry {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        if self.replies.len() > u32::MAX as usize {
            return Err(ser::Error::custom("too many replies"));
        }
        s.serialize_bytes(&codec::encode(&self.replies, ProtocolVersion::NEWEST))
    }
}
impl<'de> Deserialize<'de> for AppliedEntry {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let bytes = Vec::<u8>::deserialize(d)?;
        let replies = codec::decode(&bytes).map_err(de::Error::custom)?;
        Ok(Self { replies, invalidation_ids_per_command: Vec::new() })
    }
}

/// The network address and data directory name of a voter, as recorded in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterNode {
    /// The host:port at which the voter is reached.
    pub addr: String,
    /// The random name that identifies the voter's data directory (see [`identity`]). A voter that
    /// loses its directory gets a new name. It has then lost its votes and acknowledged entries, so
    /// it must not count as the same voter.
    ///
    /// Empty if an earlier version of Ebbtide wrote the membership, and the name isn't known yet.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub store: String,
}

impl std::fmt::Display for VoterNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.addr)
    }
}

/// The types of the metadata plane's Raft group.
#[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
pub struct TypeConfig {}

// All types are listed by hand, because openraft's macro for the defaults allows no custom
// responder.
impl openraft::RaftTypeConfig for TypeConfig {
    type D = Proposal;
    type R = AppliedEntry;
    type NodeId = u64;
    type Node = VoterNode;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Payload = openraft::EntryPayload<Self::D, Self::NodeId, Self::Node>;
    type Entry =
        openraft::Entry<<Self::LeaderId as openraft::vote::RaftLeaderId>::Committed, Self::Payload>;
    type Responder<T>
        = OutcomeCallback<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    #[cfg(not(test))]
    type AsyncRuntime = openraft::impls::TokioRuntime;
    // Tests use Tokio with seeded randomness, so that a simulated run can be replayed.
    #[cfg(test)]
    type AsyncRuntime = crate::sim::runtime::Seeded;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// A closure that Raft calls with an entry's outcome, on the task that applied the entry. This is
/// cheaper than sending the outcome through a channel.
pub struct OutcomeCallback<T>(Box<dyn FnOnce(T) + Send>);

impl<T: Send + 'static> Responder<TypeConfig, T> for OutcomeCallback<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

/// A position in the log.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
/// An entry of the log.
pub type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
/// A Raft vote: a term, the candidate, and whether a majority has granted the vote.
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
/// The term and voter id that identify a leader in a log id.
pub type LeaderId = openraft::type_config::alias::CommittedLeaderIdOf<TypeConfig>;
/// The voters, and the log position of that membership.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
/// The voters and learners of a Raft group, with their addresses.
pub type Membership = openraft::Membership<u64, VoterNode>;
/// The log position and membership of a snapshot.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
