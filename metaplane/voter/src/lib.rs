//! A Raft voter of the metadata plane: the replicated log, the state machine, and the membership.
//! This crate doesn't know S3, data nodes or clients' requests.
//!
//! It ensures that an acknowledged metadata change survives crashes (invariant I1), and that a
//! retried change takes effect once (I7).
//!
//! The metadata server (`ebb-metaplane`) works with two calls of [`Voter`] (`voter.rs`):
//!
//! 1. [`Voter::submit`] hands a command to `raft/`, which replicates the command to a majority and
//!    then applies it. Meanwhile [`leases`] recalls the changed inodes from the clients that cache
//!    them. `submit` returns when these clients have answered, or their leases have ended.
//! 2. [`Voter::read`] confirms the leadership with a majority, and then reads the state
//!    linearizably. It also waits for pending recalls of the inodes that it has read.
//!
//! `membership.rs` creates the Raft group, and adds and removes voters. `environment.rs` supplies
//! disk, network and clock, which `sim/` replaces by simulated ones.

pub mod leases;
pub mod membership;
pub mod raft;
#[cfg(test)]
mod sim;
#[cfg(any(test, feature = "testing"))]
pub mod sim_disk;
mod voter;

pub use raft::setup::{VoterConfig, VoterError};
pub use voter::{InProgressRequestGuard, Voter};

/// 128 random bits from the kernel.
pub fn random_u128() -> u128 {
    let mut bytes = [0u8; 16];
    // Only a kernel in early boot has no randomness. A nonce must never repeat, so this waits.
    while getrandom::fill(&mut bytes).is_err() {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    u128::from_le_bytes(bytes)
}
