//! Commands that show the state of a cluster or a mount, and that check it.
//!
//! The path of `ebb status`: `status/` asks `watch/` for an overview. `watch/` collects the
//! leader's status and history, and decides the headline that answers "is my data safe?". `status/`
//! renders the overview as text; `ebb top` repeats that each second. The web page shows the same
//! overview.
//!
//! `doctor/` checks this machine, the bucket and the cluster, and reports the same headline.
//! `fsck/` checks the namespace or a device. `stats.rs` reads the counters of a mount, and needs no
//! cluster.

pub(crate) mod doctor;
pub(crate) mod fsck;
pub(crate) mod stats;
pub(crate) mod status;
pub(crate) mod watch;
