//! The metadata server: a Raft voter, the RPC server, and the leader's work against S3 and the data
//! nodes. `start.rs` starts it from `config.rs`, and `service/` shows which part may call which.
//!
//! A file, from its create to its S3 object:
//!
//! 1. `server/` receives the create, and has `users/` check the caller's token.
//! 2. `clients/` looks the name up. `bucket/` asks S3 for it, if the directory isn't listed yet.
//! 3. `base.rs` submits the command to the voter (`ebb-voter`). The state machine (`ebb-namespace`)
//!    decides it. `server/` replies with a signed permission to write the file on the data nodes.
//!    If the create must wait, for example for a recall, `retry/` removes the obstacle.
//! 4. Seconds later a loop that `leader/` has started finds the dirty file. `flush/` makes the data
//!    nodes hold the file's present content unchanged and upload it, with the calls of `nodes/`.
//!    Any new leader can resume the flush.
//! 5. With several metadata shards, `peers.rs` calls another shard's leader, and `shards/` answers.
//!
//! `admin/` carries out operators' long commands, and `cluster/` looks after the servers.
//!
//! File data goes from the nodes to S3 directly. The exceptions are small files kept in the
//! metadata (inline data), and parts that S3 can't copy.
//!
//! Upholds these invariants of ARCHITECTURE.md:
//! - Acknowledged metadata changes survive crashes (I1).
//! - A file is clean only when S3 has confirmed its object (I3).
//! - A retried request takes effect once (I7).
//! - Every queue is bounded (I9).
//! - Only authenticated peers are served (I12).

pub mod config;
pub mod error;

mod admin;
mod background;
mod base;
mod bucket;
mod clients;
mod cluster;
mod data_dir;
mod disk_space;
mod flush;
mod leader;
mod metrics;
mod nodes;
mod numbering;
mod peers;
mod prefetch;
mod retry;
mod seats;
mod server;
mod service;
mod shards;
mod start;
mod users;

pub use bucket::attributes::attrs_from_head_reply;
pub use bucket::own_objects::read_last_bucket_owner;
pub use bucket::policy_signature::drop_unsigned_policies;
pub use bucket::probe_bucket_for_warnings;
pub use config::{MetaConfig, MetaServerTimings, NodeScalingPlanner};
pub use data_dir::check_data_dir_version;
pub use error::MetaError;
pub use start::{MetaEnvironment, run_metadata_server, run_metadata_server_in};
