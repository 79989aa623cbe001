//! Commands on files.

pub(crate) mod commands;
pub(crate) mod copy;
pub(crate) mod flush;
pub(crate) mod local_tree;
pub(crate) mod session;
