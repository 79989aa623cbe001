//! Commands that show or check the state of a cluster or a mount.
//!
//! - `watch/` builds an overview of the cluster from the metadata leader's status and history. The
//!   overview has a headline that answers "is my data safe?". The web page shows this overview,
//!   too.
//! - `status/` renders the overview as text: once for `ebb status`, and each second for `ebb top`.
//! - `doctor/` checks this machine, the bucket and the cluster, and reports the same headline.
//! - `fsck/` checks the namespace or a device.
//! - `stats.rs` reads the counters of a mount, and needs no cluster.

pub(crate) mod doctor;
pub(crate) mod fsck;
pub(crate) mod stats;
pub(crate) mod status;
pub(crate) mod watch;
