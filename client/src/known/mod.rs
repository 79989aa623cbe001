//! The client's caches: what it knows under leases, and may answer without a request.
//!
//! A `stat` asks `leased.rs` first. After a miss, the leader's reply is stored there with its
//! lease. An open for reading stores its open lease in the same way, and `contents.rs` keeps the
//! bytes if the file is small. When another client changes the file, the leader recalls the lease.
//! `leased.rs` then drops the entry and tells the kernel's cache, before the next watch call
//! confirms the recall.

pub(crate) mod contents;
pub(crate) mod leased;
