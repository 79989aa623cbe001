//! What a voter is started with, and why it may refuse to start or to go on.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

/// A voter's configuration at its start.
#[derive(Clone, Debug)]
pub struct VoterConfig {
    /// The directory of the log, the state and the snapshots.
    pub dir: PathBuf,
    /// This voter's id.
    pub node_id: u64,
    /// The initial voters of the Raft group, as a map from id to host:port. Empty means only this
    /// voter.
    pub initial_voter_addresses_by_id: BTreeMap<String, String>,
    /// If set, the Raft group exists already, and this voter joins it instead of creating one.
    pub joins_existing_raft_group: bool,
    /// The cluster's id, which appears in Raft's log messages.
    pub cluster_id: String,
    /// The zone that this voter names to other voters, or empty.
    pub zone: String,
    /// Bytes of the state store's cache.
    pub state_db_cache_bytes: usize,
    /// Minimum number of bytes appended to the Raft log between two snapshots.
    pub log_bytes_between_snapshots_min: u64,
}

/// Why a voter didn't start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum VoterError {
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(String),
    /// An I/O error on a directory or file of this voter.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory that couldn't be accessed.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The data directory belongs to a voter with another id.
    #[error("{} is the directory of voter {found}, not of voter {wanted}", dir.display())]
    OtherVoter {
        /// The data directory with which the voter was started.
        dir: PathBuf,
        /// The voter id that is stored in the directory.
        found: u64,
        /// The voter id in the configuration.
        wanted: u64,
    },
    /// The voter has voted or acknowledged entries before, but the data directory that recorded
    /// this is lost. It must not rejoin under the same id.
    #[error(
        "voter {id} has taken part with another directory than {}: what it voted and acknowledged is \
         lost with that one, so it must not come back under its number. Bring the old directory back, \
         or replace the voter: with `ebb meta replace {id}` on one machine, else as docs/run/OPERATIONS.md \
         says. With `servers` in its configuration it does that itself, if a majority runs", dir.display()
    )]
    LostDirectory {
        /// The id of the voter that lost its data directory.
        id: u64,
        /// The configured data directory. It isn't the one in which the voter recorded its earlier
        /// votes.
        dir: PathBuf,
    },
    /// Another server has named a cluster version that this program doesn't support.
    #[error("the cluster {0}")]
    ClusterVersion(ebb_dataplane_protocol::version::UnsupportedVersion),
    /// The Raft library reported an error, with this text.
    #[error("Raft: {0}")]
    Raft(String),
}

impl VoterError {
    /// Wraps an I/O error with the path of the file or directory that it concerns.
    pub fn io(path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { path: path.into(), source }
    }
}
