//! The calls of [`crate::FileSystem`], by inode and by handle.

pub(crate) mod advise;
pub(crate) mod append;
pub(crate) mod borrow;
pub(crate) mod files;
pub(crate) mod fs;
pub(crate) mod locks;
pub(crate) mod nameless;
pub(crate) mod object;
pub(crate) mod put;
pub(crate) mod queued;
pub(crate) mod takeover;
pub(crate) mod xattr;
