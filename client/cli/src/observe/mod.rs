//! Commands that show and check a cluster.

pub(crate) mod doctor;
pub(crate) mod fsck;
pub(crate) mod stats;
pub(crate) mod status;
pub(crate) mod watch;
