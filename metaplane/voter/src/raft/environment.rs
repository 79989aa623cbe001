//! The environment of a voter: disk, network, clock, and the timing of Raft. A server uses the
//! host's real disk, network and clock. The simulator (`crate::sim`) runs whole Raft groups in an
//! environment with faults.

use crate::raft::clock;
use crate::raft::dial::Dialer;
use crate::raft::disk::{Disk, HostDisk};
use crate::raft::propose::Clock;
use ebb_rpc::CallerIdentity;
use std::sync::Arc;

/// A connection between voters is replaced if a small message gets no reply in this time.
const VOTER_REPLY_TIMEOUT_MS: u64 = 1_000;

/// Timing of Raft, and sizes of its log.
#[derive(Clone, Debug)]
pub struct RaftTuning {
    /// The interval of a leader's heartbeats.
    pub heartbeat_interval_ms: u64,
    /// A follower without a heartbeat for a random time in this range stands for election.
    pub election_timeout_range_ms: (u64, u64),
    /// How long after an entry is applied, in ms, a background task writes the state machine's
    /// in-memory changes to its database file. Many changes cause an earlier write.
    pub state_db_persist_interval_ms: u64,
    /// How much the log grows before the next snapshot, in percent of the last snapshot's size.
    pub snapshot_at_log_growth_percent: u64,
    /// Limits the Raft log that a leader keeps for a lagging follower. The unit is one snapshot
    /// interval: the amount by which the log grows between two snapshots. A follower that lags
    /// further gets a snapshot.
    pub follower_log_retention_intervals: u64,
    /// Limits the Raft log that a leader keeps for a follower that is catching up from a snapshot,
    /// as a multiple of the snapshot's size.
    pub catch_up_log_factor: u64,
    /// How long a voter waits for another voter's reply to a small message, such as a heartbeat, in
    /// ms. After this timeout the connection is replaced.
    pub reply_timeout_ms: u64,
    /// Minimum size in bytes of the pieces into which large messages between voters are split.
    pub message_fragment_bytes_min: usize,
    /// The size in bytes of one segment file of the Raft log.
    pub log_segment_bytes: u64,
    /// The bytes of memory for the newest entries of the Raft log.
    pub log_cache_bytes: usize,
}

impl Default for RaftTuning {
    fn default() -> Self {
        Self {
            heartbeat_interval_ms: 100,
            election_timeout_range_ms: (400, 800),
            state_db_persist_interval_ms: 5_000,
            snapshot_at_log_growth_percent: 100,
            follower_log_retention_intervals:
                crate::raft::compaction::FOLLOWER_LOG_RETENTION_INTERVALS,
            catch_up_log_factor: crate::raft::compaction::CATCH_UP_LOG_FACTOR,
            reply_timeout_ms: VOTER_REPLY_TIMEOUT_MS,
            message_fragment_bytes_min: crate::raft::pieces::MESSAGE_FRAGMENT_BYTES_MIN,
            log_segment_bytes: crate::raft::log::LogOptions::default().segment_bytes,
            log_cache_bytes: crate::raft::log::LogOptions::default().cache_bytes_max,
        }
    }
}

/// The disk, network, clock and timing that a voter runs with. Tests replace them by simulated
/// ones.
#[derive(Clone)]
pub struct VoterEnvironment {
    pub disk: Arc<dyn Disk>,
    pub dialer: Arc<dyn Dialer>,
    pub clock: Clock,
    pub raft_tuning: RaftTuning,
    /// Whether the log of this server's first shard has the early form of version 2.
    pub is_cluster_early: bool,
}

impl VoterEnvironment {
    /// Returns the production environment: the host's file system, TCP connections and clock.
    /// Connections authenticate with `identity`.
    pub fn production(identity: CallerIdentity) -> Self {
        Self {
            disk: Arc::new(HostDisk),
            dialer: Arc::new(identity),
            clock: Arc::new(clock::now),
            raft_tuning: RaftTuning::default(),
            is_cluster_early: false,
        }
    }
}
