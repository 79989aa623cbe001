//! Commands on files.

pub(crate) mod commands;
pub(crate) mod copy;
pub(crate) mod local_tree;
