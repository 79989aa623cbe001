//! The metadata cache: what the client knows under leases, and may answer without a request.
//!
//! `lease/` has the entries, and decides which of them are valid. It has no I/O and no clock.
//! `shared.rs` puts it behind a mutex, passes it the time, and connects it to the kernel's cache.
//!
//! A `stat` asks `shared.rs` first. After a miss, the leader's reply is stored there with its
//! lease. An open for reading stores its lease there, too, so that the next open needs no request.
//! `contents.rs` keeps the bytes if the file is small.
//!
//! When another client changes the file, the leader recalls the lease. `shared.rs` then drops the
//! entry, and tells the kernel's cache. Only then does the next watch call (the long poll that
//! renews the cache lease) confirm the recall. `activity.rs` knows whether the cache is in use, and
//! so whether the lease is worth renewing. `many.rs` stores the leases of many files at once.
//!
//! This client's own changes need no recall: `own_changes.rs` drops their entries beforehand.
//! `unleased.rs` helps it to find a directory whose name is not cached.

mod activity;
pub(crate) mod contents;
pub mod lease;
mod many;
pub(crate) mod own_changes;
pub(crate) mod shared;
mod unleased;
