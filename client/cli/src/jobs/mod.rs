//! Jobs.

pub(crate) mod commands;
pub(crate) mod paths;
pub(crate) mod run;
