//! Calls by path, built on the calls by inode.
//!
//! For `ebb cat`, `path.rs` splits the path into names and looks each one up, from the cache if it
//! can. It opens the last name, reads the file, and releases it. `copy.rs` resolves two paths in
//! the same way, writes the copy, and gives it its name last.

pub(crate) mod copy;
pub mod path;
