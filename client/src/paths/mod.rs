//! Calls by path.

pub(crate) mod copy;
pub mod path;
