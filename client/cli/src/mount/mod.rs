//! Mounts.

pub(crate) mod commands;
pub(crate) mod helper;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod server;
