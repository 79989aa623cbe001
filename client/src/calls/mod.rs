//! The calls of [`crate::FileSystem`], by inode and by handle.
//!
//! A create begins in `files.rs`, and is normally sent to the metadata leader. If the leader has
//! delegated the directory to this client for exclusive use, `queued.rs` hands the change to
//! [the queue](crate::queue) instead. Either way `files.rs` registers the open file, and passes its
//! writes and its close on to [`crate::open`].
//!
//! - `fs.rs`: look-ups, attributes and directories. `xattr.rs`: extended attributes.
//! - `leased_open.rs`: opens for reading that need no Raft log entry. `advise.rs`: hints about
//!   reads. `whole_file.rs`: whole files in the local cache.
//! - `append.rs` and `locks.rs`: O_APPEND and file locks. `queued_appends.rs`: a file that is
//!   opened and closed for each append.
//! - `tmpfile.rs`, `put.rs` and `object.rs`: files that get their name atomically, with all their
//!   content.
//! - `takeover.rs`: restores the open files after a crash of a mount's server process.

pub(crate) mod advise;
pub(crate) mod append;
pub(crate) mod files;
pub(crate) mod fs;
pub(crate) mod leased_open;
pub(crate) mod locks;
pub(crate) mod object;
pub(crate) mod put;
pub(crate) mod queued;
pub(crate) mod queued_appends;
pub(crate) mod takeover;
pub(crate) mod tmpfile;
pub(crate) mod whole_file;
pub(crate) mod xattr;
