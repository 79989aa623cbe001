//! Names, files and directories: the operations of a file system.
//!
//! A create is decided in `ops`. Before that, `access` refuses it if the cluster is read-only.
//! `directory` checks the name and the length of its S3 key, and adds the entry. `ops` also has
//! unlink, open, setattr and the commit of a write; a change of size goes on in `truncate`.
//!
//! `publish` gives a name to a file that has all its bytes; for a small file these are its
//! `inline_data`. `rename`, `link` (hard links) and `xattr` have the other operations, and `object`
//! their variants for the S3 gateway.
//!
//! A create in a delegated directory was decided by its client, and arrives in `clients/batch.rs`.

pub(crate) mod access;
pub(crate) mod directory;
pub(crate) mod inline_data;
pub(crate) mod link;
pub(crate) mod object;
pub(crate) mod ops;
pub(crate) mod publish;
pub(crate) mod rename;
pub(crate) mod truncate;
pub(crate) mod xattr;
