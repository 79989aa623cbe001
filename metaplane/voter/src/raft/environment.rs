//! The environment of a voter: disk, network, clock, and the timing of Raft. A server uses the
//! host's real disk, network and clock. The simulator (`crate::sim`) runs whole Raft groups in an
//! environment with faults.

use crate::raft::clock;
use crate::raft::dial::Dial;
use crate::raft::disk::{Disk, Machine};
use crate::raft::propose::Clock;
use ebb_rpc::Identity;
use std::sync::Arc;

/// A connection between voters is replaced if a small message gets no reply in this time.
const REPLY_MS: u64 = 1_000;

/// Timing of Raft, and sizes of its log.
#[derive(Clone, Debug)]
pub struct Pace {
    /// The interval of a leader's heartbeats.
    pub heartbeat_ms: u64,
    /// A follower without a heartbeat for a random time in this range stands for election.
    pub election_ms: (u64, u64),
    /// Longest time until changes of the state are durable.
    pub persist_ms: u64,
    /// How much the log grows before the next snapshot, in percent of the last snapshot's size.
    pub log_growth: u64,
    /// Maximum amount of Raft log that a leader keeps for a lagging follower, as a multiple of the
    /// log between two snapshots.
    pub lag_intervals: u64,
    /// The timeout of a reply to a small message, after which its connection is replaced.
    pub reply_ms: u64,
    /// Minimum size in bytes of the pieces into which large messages between voters are split.
    pub piece_bytes: usize,
    /// The size in bytes of one segment file of the Raft log.
    pub segment_bytes: u64,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            heartbeat_ms: 100,
            election_ms: (400, 800),
            persist_ms: 5_000,
            log_growth: 100,
            lag_intervals: crate::raft::compaction::LAG_INTERVALS_MAX,
            reply_ms: REPLY_MS,
            piece_bytes: crate::raft::pieces::PIECE_BYTES_MIN,
            segment_bytes: crate::raft::log::LogOptions::default().segment_bytes,
        }
    }
}

/// The disk, network, clock and timing that a voter runs with. Tests replace them by simulated
/// ones.
#[derive(Clone)]
pub struct Environment {
    pub disk: Arc<dyn Disk>,
    pub dial: Arc<dyn Dial>,
    pub clock: Clock,
    pub pace: Pace,
}

impl Environment {
    /// Returns the production environment: the host's file system, TCP connections and clock.
    /// Connections authenticate with `identity`.
    pub fn machine(identity: Identity) -> Self {
        Self {
            disk: Arc::new(Machine),
            dial: Arc::new(identity),
            clock: Arc::new(clock::now),
            pace: Pace::default(),
        }
    }
}
