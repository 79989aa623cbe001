//! Commands on files. They use the client library, so they need no mount.
//!
//! `ebb cp -r ebb:/data out` takes these steps:
//!
//! 1. `cp_command` in `commands.rs` opens a session with the cluster (`session.rs`), and decides
//!    the exact target of each source.
//! 2. The `Copier` of `copy.rs` walks the source tree, and copies many files at a time.
//! 3. `local_tree.rs` creates each local file under a temporary name, and renames the file when it
//!    is complete.
//! 4. `session.rs` closes the session, also after an error.
//!
//! `commands.rs` also has `ls`, `cat`, `stat`, `mkdir`, `mv` and `rm`. `flush.rs` has the commands
//! that the metadata leader carries out: `flush` and `evict` for a subtree. `warm.rs` has `warm`,
//! `du.rs` has `du`, and `revert.rs` has `revert`. Before any of them runs, `paths.rs` turns local
//! paths into those of the cluster.

pub(crate) mod commands;
pub(crate) mod copy;
pub(crate) mod du;
pub(crate) mod flush;
pub(crate) mod local_tree;
pub(crate) mod paths;
pub(crate) mod revert;
pub(crate) mod session;
pub(crate) mod warm;
