//! The file system's operations on names, files and directories.
//!
//! - `ops`: dispatches each operation, and implements create, unlink, open, setattr and the commit
//!   of a write.
//! - `access`: refuses changes if the cluster is read-only.
//! - `directory`: checks names and the length of their S3 keys, and stores directory entries.
//! - `truncate`: changes of a file's size.
//! - `publish`: gives a complete file its name atomically.
//! - `inline_data`: the content of small files, which the state machine keeps until the flush.
//! - `rename`, `link` (hard links) and `xattr`: the remaining operations.
//! - `object`: mkdir and delete with S3's semantics, for the S3 gateway.
//!
//! A client that holds a directory's delegation creates files there locally. These creates arrive
//! later, in `clients/batch.rs`.

pub(crate) mod access;
pub(crate) mod directory;
pub(crate) mod inline_data;
pub(crate) mod link;
pub(crate) mod object;
pub(crate) mod ops;
pub(crate) mod publish;
pub(crate) mod rename;
pub(crate) mod totals;
pub(crate) mod truncate;
pub(crate) mod xattr;
