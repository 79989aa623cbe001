//! The client's cache of metadata, which the client may use while it has a lease
//! (docs/change/PROTOCOL.md, R52 to R55 and R59). No I/O and no clock. The messages are in
//! [`ebb_metaplane_protocol::lease`].
//!
//! The client keeps a long poll, the *watch call*, open at the leader. Each reply extends the
//! lease, and names the inodes that the leader recalls.
//!
//! A lookup first asks the [`LeasedMetadataCache`] (`cache`). On a miss the caller takes a
//! [`CacheStateAtRequestStart`], sends the request, and then passes the reply and the
//! `CacheStateAtRequestStart` to the cache. If the inode was recalled in between, the reply may be
//! stale, and the cache refuses it.
//!
//! An open for reading needs no request if `open_leases` has a cached lease on the file. Otherwise
//! `ahead` decides which other files the request prefetches. `recent` has the map that stores these
//! cached leases, and evicts the old ones. `own_changes` has what the client sends with a change,
//! in place of recalls.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod ahead;
#[cfg(test)]
mod ahead_tests;
mod cache;
#[cfg(test)]
mod kernel_tests;
#[cfg(test)]
mod open_lease_tests;
mod open_leases;
mod own_changes;
mod recent;
mod stats;
#[cfg(test)]
pub(crate) mod tests;

pub use ahead::NeighbourFiles;
pub use cache::{CacheStateAtRequestStart, LeasedMetadataCache};
pub use open_leases::FileOpenedUnderLease;
pub use own_changes::{DroppedLease, InvalidatedLease, RecallExemption};
pub use recent::TwoGenerationCache;
pub use stats::MetadataCacheStats;
