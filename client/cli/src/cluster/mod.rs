//! Commands that start, resize and stop a cluster.

pub(crate) mod bucket_options;
pub(crate) mod down;
pub(crate) mod dump;
pub(crate) mod launch;
pub(crate) mod local;
pub(crate) mod meta;
pub(crate) mod node;
pub(crate) mod ports;
pub(crate) mod scale;
pub(crate) mod up;
