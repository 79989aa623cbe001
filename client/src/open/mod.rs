//! Open files and their bytes: buffers, signed access grants and commits.
//!
//! A write comes through an open file (`file.rs`) to its inode (`inode.rs`). `shared.rs` has the
//! tables of all open files and open inodes. `phase.rs` says what keeps a file open at the metadata
//! plane, and `place.rs` where its bytes are. Then:
//!
//! 1. `writer.rs` copies the bytes into the inode's write buffer (`buffer.rs`). For O_APPEND,
//!    `append.rs` first takes the file's append lock.
//! 2. `grant.rs` gets the leader's signed permission for the write.
//! 3. `connection/transfer.rs` sends each buffered range to its primary.
//! 4. At close or fsync, `commit.rs` reports the new size and times to the metadata plane. Until
//!    then they are in `uncommitted.rs`.
//!
//! `stuck.rs` keeps writes through an outage. `gaps.rs` hides the zeros that a refused write
//! leaves.
//!
//! A small new file skips steps 2 to 4: `queued_content.rs` queues its bytes with its metadata.
//! Until then, `unsent.rs` answers each call on the file from its buffer.
//!
//! A read goes through `reader.rs`, which asks `readahead.rs` how much more to fetch.
//! `cached_read.rs` takes each range from the local cache, or else from a data node.
//! `whole_file.rs` fetches all of a file into that cache.
//! `open_lease.rs` and `prefetch.rs` save requests for files that are only read. `refresh.rs` drops
//! cached bytes that another client has changed. `owners.rs` tracks who may have locks.

pub(crate) mod append;
pub(crate) mod buffer;
pub(crate) mod cached_read;
pub(crate) mod commit;
pub(crate) mod file;
pub(crate) mod gaps;
pub(crate) mod grant;
pub(crate) mod inode;
pub(crate) mod open_lease;
pub(crate) mod owners;
pub(crate) mod phase;
pub(crate) mod place;
pub(crate) mod prefetch;
pub(crate) mod queued_content;
pub(crate) mod readahead;
pub(crate) mod reader;
pub(crate) mod refresh;
pub(crate) mod shared;
pub(crate) mod stuck;
pub(crate) mod uncommitted;
pub(crate) mod unsent;
pub(crate) mod whole_file;
pub(crate) mod writer;
