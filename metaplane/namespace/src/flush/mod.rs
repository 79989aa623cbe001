//! The state machine's commands for a flush, which uploads a dirty inode to S3. The leader
//! (`metaplane/src/flush`) does the I/O, and proposes a command for each step.
//!
//! - `plan` has the steps before the S3 request. It first stops new write grants while the data
//!   nodes take a snapshot of the file's dirty data. Then it chooses the S3 key and the request, or
//!   aborts the flush.
//! - `commit` applies the upload's result. The file becomes clean only if it has not changed since
//!   the flush began (I3). Otherwise it stays dirty, and the leader flushes it again.
//! - `walks` finds the inodes below a renamed directory, whose objects must move to new keys.
//! - `order` and `order_queries` record which changes must reach the bucket before which.
//! - `removals` keeps a removed file until the leader has decided whether its upload is finished.
//! - `revert` takes back a rename, delete or attribute change that S3 keeps refusing.

pub(crate) mod commit;
pub(crate) mod order;
pub(crate) mod order_queries;
pub(crate) mod plan;
mod removals;
pub(crate) mod revert;
pub(crate) mod walks;
