//! The client's cache of metadata, which it may use while it has a lease (docs/change/PROTOCOL.md,
//! R52 to R55 and R59). No I/O and no clock. The messages are in [`ebb_metaplane_protocol::lease`].
//!
//! A lookup first asks the [`LeasedMetadataCache`] (`cache`). On a miss the caller takes a [`RequestStart`], sends the
//! request, and stores the reply with the ticket; the cache refuses a reply that a recall may have
//! overtaken. Replies to the client's watch calls extend the lease, and name the inodes to drop.
//!
//! An open for reading asks `open_leases` for a cached open lease, with which it needs no request.
//! If there is none, `ahead` decides which other files the request fetches, too. `recent` is the
//! table in which unused open leases expire.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod ahead;
#[cfg(test)]
mod ahead_tests;
mod cache;
#[cfg(test)]
mod grace_tests;
#[cfg(test)]
mod open_lease_tests;
mod open_leases;
mod recent;
#[cfg(test)]
pub(crate) mod tests;

pub use cache::{LeasedMetadataCache, MetadataCacheStats, RequestStart};
pub use open_leases::FileOpenedUnderLease;
pub use recent::TwoGenerationCache;
