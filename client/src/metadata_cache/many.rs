//! The cache's part in a request that opens many paths (docs/change/PROTOCOL.md, R222).

use crate::metadata_cache::lease::CacheStateAtRequestStart;
use crate::metadata_cache::shared::MetadataCache;
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::query::FetchPathsReply;
use std::time::{Duration, Instant};

impl MetadataCache {
    /// Prepares the cache for the leases of many files from the metadata shard `shard`. Must be
    /// called just before the request is sent.
    ///
    /// A new or cleared cache can keep no lease until a watch call has registered it. This function
    /// waits about a second at most for that, because otherwise each file would need a log entry.
    pub(crate) async fn begin_fetch_paths(&self, shard: u8) -> CacheStateAtRequestStart {
        if self.cache_for_use().is_full() {
            self.reset();
        }
        let mut pause = Duration::from_millis(1);
        while self.cache_for_use().cache_epoch(shard) == 0 && pause < CACHE_LEASE_DURATION {
            tokio::time::sleep(pause).await;
            pause *= 2;
        }
        self.mark_request_start()
    }

    /// Caches the open leases in the leader's reply. Removes the files whose leases are invalid
    /// already from `reply`.
    pub(crate) fn store_fetch_paths_reply(
        &self,
        request_start: CacheStateAtRequestStart,
        reply: &mut FetchPathsReply,
    ) {
        let (mut cache, lease, now) = (self.cache_for_use(), reply.cache_lease, Instant::now());
        for file in &mut reply.files {
            file.take_if(|file| !cache.try_store_open_lease(request_start, lease, file));
        }
        reply.files.iter().flatten().for_each(|file| cache.mark_opened(file.attr.inode, now));
    }
}
