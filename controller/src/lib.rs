//! The controller: decides which nodes run, and starts and stops processes.
//!
//! The controller keeps no lasting state in memory. The desired number of nodes (`ebb scale N`),
//! the cluster map and the list of dirty files are in the metadata plane; processes are found by
//! their pid files, and remote machines in `machines.json`. So a controller can die at any time,
//! and the next one continues.
//!
//! The path of a resize, in one iteration of the loop in [`mod@run`]:
//!
//! 1. [`local`] restarts the servers that have died. Each server is a [`process`], which runs the
//!    cluster's [`program`] file. [`voters`] lists the metadata servers.
//! 2. The loop reads the cluster's status from the metadata leader.
//! 3. With autoscaling, [`sizer`] takes a sample of the load, and [`size`] recommends a number of
//!    nodes. [`capacity`] limits that number to what this machine's disk and memory hold.
//! 4. [`plan`] compares the desired number with the status, and returns actions. A node is stopped
//!    only when no data depends on it (I8).
//! 5. [`local`] starts and stops nodes on this machine, including the RAM-backed [`memory`] node.
//!    For nodes on other machines, [`machines`] decides and [`exec`] runs the operator's
//!    provisioning program. In Kubernetes, [`pods`] decides.
//!
//! [`roll`] decides in which order the servers restart in an upgrade, and [`node_size`] replaces
//! nodes after a change of their size. [`layout`] has the directory of a local cluster, and
//! [`tuning`] the settings of `ebb up --config`.

pub mod capacity;
pub mod error;
pub mod exec;
pub mod layout;
pub mod local;
pub mod machines;
pub mod memory;
pub mod node_size;
pub mod plan;
pub mod pods;
pub mod process;
pub mod program;
pub mod roll;
pub mod run;
pub mod size;
pub mod sizer;
pub mod tuning;
pub mod voters;

pub use error::ControllerError;
pub use layout::{ClusterConfig, ClusterDir};
pub use local::{LocalCluster, ServerLauncher, ServerRole};
pub use run::run;
