//! What the kernel knows of the mount's files, and how the mount keeps that right.
//!
//! Each file has one [`file::KernelFile`]. It takes requests, replies, recalls and the time, and
//! returns actions. Its parts have no clock, lock or /proc, so `model/` can attack them from seeds:
//!
//! - `versions.rs` decides whether an open keeps the kernel's pages.
//! - `pages/` drops and stores pages while the file is open, and holds replies back meanwhile.
//! - `file_nodes.rs` decides which node serves which open.
//!
//! `table/` has all files under one lock, and carries their actions out.
//! Some handlers in `requests/` drop pages, too. docs/change/rules/10-kernel-caches.md lists each
//! case.
//!
//! `timeouts.rs` decides how long the kernel may cache names and attributes. `nodes.rs` has the
//! node ids, `backing.rs` the backing ids, and `notes.rs` the journal's records of these.

pub(crate) mod backing;
pub(crate) mod file;
pub(crate) mod file_nodes;
#[cfg(test)]
mod file_nodes_tests;
#[cfg(test)]
mod model;
pub(crate) mod nodes;
pub(crate) mod notes;
pub(crate) mod pages;
pub(crate) mod table;
pub(crate) mod timeouts;
pub(crate) mod versions;
