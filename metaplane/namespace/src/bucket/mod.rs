//! What the state machine knows about the keys of the S3 bucket.
//!
//! Reading from the bucket:
//!
//! - `ingest` applies a listing or a HEAD, and creates inodes for new objects.
//! - `evict` drops the inodes of clean files, which `ingest` can create again.
//! - `prefetch` finds the entries that the leader may fetch in advance.
//! - `unmappable` records S3 keys that are no valid path, such as `a//b`.
//! - `conflict` renames a dirty file if another program has put an object at the file's key.
//! - `lost_base` saves the modified ranges of a file whose unmodified bytes are lost, because
//!   another program has replaced the file's object.
//!
//! Writing to the bucket:
//!
//! - `key_state` logs each request before it is sent, and allows only one at a time for each key.
//! - `dangling` tracks requests that were given up without a reply, while S3 may still execute
//!   them.
//! - `old_keys` finds the objects that renames into or out of a subtree have left behind.
//! - `uploads` lists the unfinished multipart uploads.
//!
//! Other buckets than the first one:
//!
//! - `added` gives a top-level directory its own bucket, and `forget` takes it away again.

pub(crate) mod added;
pub(crate) mod conflict;
pub(crate) mod dangling;
pub(crate) mod evict;
pub(crate) mod forget;
pub(crate) mod ingest;
pub(crate) mod key_state;
pub(crate) mod lost_base;
pub(crate) mod old_keys;
pub(crate) mod prefetch;
pub(crate) mod unmappable;
pub(crate) mod uploads;
