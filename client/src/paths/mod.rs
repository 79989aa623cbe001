//! Calls by path, built on the calls by inode.
//!
//! For `ebb cat`, `path.rs` splits the path into names and looks each one up, from the cache if it
//! can. It opens the last name, reads the file, and releases it. `copy.rs` resolves the source and
//! target paths in the same way. It writes the whole copy first, and only then gives the copy the
//! target's name. `many.rs` reads many files with few requests. `warm.rs` fetches subtrees into the
//! local cache. `subtree.rs` has the calls that the leader carries out for a whole subtree.

pub(crate) mod copy;
mod many;
pub mod path;
pub(crate) mod subtree;
mod warm;
