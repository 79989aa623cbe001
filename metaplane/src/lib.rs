//! The metadata server: a Raft voter, the RPC port, and the leader's work against S3 and the data
//! nodes. `start.rs` starts it from `config.rs`, and `service/` shows which part may call which.
//!
//! A file, from its create to its object:
//!
//! 1. `server/` receives the create, and checks the caller's token.
//! 2. `bucket/` asks S3 whether the name exists, if the directory isn't listed yet.
//! 3. `base.rs` submits the command to the voter (`ebb-voter`). The state machine (`ebb-namespace`)
//!    decides it, and `server/` signs the grant for the reply.
//! 4. Seconds later a loop that `leader/` has started finds the dirty file. `flush/` has it sealed
//!    and uploaded, with the calls of `nodes/`. Any new leader can resume that.
//! 5. With several metadata shards, `peers.rs` calls another shard's leader, and `shards/` answers.
//!
//! Upholds I1 (metadata), I3 (a file is clean only when S3 confirmed it), I7 (by Raft and the state
//! machine), I9 (every queue is bounded) and I12 on its port. File data goes from the nodes to S3
//! directly, except for inline data and for parts that S3 can't copy.

pub mod config;
pub mod error;

mod background;
mod base;
mod bucket;
mod disk_space;
mod flush;
mod leader;
mod metrics;
mod nodes;
mod numbering;
mod peers;
mod s3_health;
mod seats;
mod server;
mod service;
mod shards;
mod start;

pub use bucket::probe_bucket_for_warnings;
pub use config::{MetaConfig, MetaServerTimings, NodeScalingPlanner};
pub use error::MetaError;
pub use start::run_metadata_server;
