//! The metadata server: a Raft voter, the RPC port, and the leader's work against S3 and the data
//! nodes.
//!
//! The server is built on a Raft voter (`ebb-voter`). `server` takes requests and replies; it signs
//! the grants that the state machine decides. `leader` runs the loops that flush, deliver notices,
//! delete keys, expire sessions, move groups and keep the bucket's ownership. Any new leader can
//! resume them, because their lasting state is in the state machine (`ebb-namespace`). Both use
//! `flush`, `bucket` and `nodes`; `service` shows which part may call which.
//!
//! Upholds I1 (metadata), I3 (a file is clean only when S3 confirmed it), I7 (by Raft and the state
//! machine), I9 (every queue is bounded) and I12 on its port. No file data passes through it.

pub mod config;
pub mod error;

mod background;
mod base;
mod bucket;
mod flush;
mod leader;
mod nodes;
mod numbering;
mod peers;
mod room;
mod s3_health;
mod seats;
mod server;
mod service;
mod shards;
mod start;
mod watched;

pub use bucket::lacks_of_bucket;
pub use config::{MetaConfig, Planner, Timings};
pub use error::MetaError;
pub use start::run;
