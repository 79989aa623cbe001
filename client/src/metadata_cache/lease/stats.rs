//! The counters of the metadata cache.

/// Statistics of a cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetadataCacheStats {
    /// Queries for a name, attributes or a listing that the cache answered.
    pub hit_count: u64,
    /// Queries for a name, attributes or a listing that the cache couldn't answer.
    pub miss_count: u64,
    /// Number of inodes whose leases the metadata leader has recalled from this client.
    pub recall_count: u64,
    /// Number of times that the cache was cleared.
    pub reset_count: u64,
}
