//! Runs a whole cluster in one thread, on simulated time, network, disks and S3. One seed decides
//! everything, and replays its run exactly. docs/change/SIMULATION.md says how to use it.
//!
//! A run goes through these modules:
//!
//! 1. [`search`] starts a process for each seed. There [`os`] supplies machines, time and TCP.
//! 2. [`scenario`] draws the plans, and starts a [`cluster`] with its [`s3`] and its data nodes
//!    ([`node`]).
//! 3. Clients work, while [`faults`] hit the machines.
//! 4. The faults end, the oracles check the result, and [`report`] has the outcome.
//!
//! [`scale`] measures a large cluster, and [`test()`] runs a test with a script.

pub mod cluster;
pub mod faults;
pub mod node;
pub mod oracles;
pub mod os;
pub mod report;
pub mod s3;
pub mod scale;
pub mod scenario;
pub mod search;
pub mod workload;

pub use report::test;
