//! The commands of a flush, which takes a dirty inode to S3.
//!
//! The leader (`metaplane/src/flush`) does the I/O, and proposes a command for each step. `plan`
//! has those before the S3 request: it marks the file as being sealed, then chooses the key and the
//! request, or aborts the flush. `commit` applies the result. The file becomes clean if S3 has
//! exactly its generation (I3); otherwise it stays dirty, and the leader flushes it again.
//!
//! After a directory was renamed, `walks` finds the inodes below it whose objects must move.
//! `revert` takes back a change without data that S3 refuses.

pub(crate) mod commit;
pub(crate) mod plan;
pub(crate) mod revert;
pub(crate) mod walks;
