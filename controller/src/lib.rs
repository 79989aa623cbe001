//! The controller: decides which nodes run, and starts and stops
//! processes.
//!
//! The controller has no state of its own. The wanted number of nodes (`ebb scale N`), the cluster
//! map and the list of dirty files are in the metadata plane; processes are found by their pid
//! files ([`local`]). So a controller can die at any time, and the next one continues.
//!
//! * [`plan`]: takes the status, returns actions (I8: a node goes only when nothing depends on it).
//! * [`size`]: how many data nodes there should be, from samples of their load.
//! * [`sizer`]: makes these samples.
//! * [`room`]: how many data nodes this machine's disk and memory hold.
//! * [`layout`]: the directory of a local cluster.
//! * [`tuning`]: the settings of `ebb up --config`.
//! * [`process`]: one supervised server process.
//! * [`program`]: the program file that these processes run.
//! * [`local`]: the provisioner, which runs a whole cluster on this machine.
//! * [`memory`]: the memory node of this machine.
//! * [`voters`]: the metadata servers of this machine.
//! * [`machines`]: data nodes on other machines, and what a program is to do for them.
//! * [`exec`]: calls that program.
//! * [`pods`]: data nodes that are the pods of a StatefulSet.
//! * [`run`]: the loop that uses all of these.

pub mod error;
pub mod exec;
pub mod layout;
pub mod local;
pub mod machines;
pub mod memory;
pub mod plan;
pub mod pods;
pub mod process;
pub mod program;
pub mod room;
pub mod run;
pub mod size;
pub mod sizer;
pub mod tuning;
pub mod voters;

pub use error::ControllerError;
pub use layout::{ClusterConfig, Layout};
pub use local::{Launch, LocalCluster, Role};
pub use run::run;
