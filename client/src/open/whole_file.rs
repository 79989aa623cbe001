//! Fetches all of a file into the local cache, so that it is whole there (R273).
//!
//! [`OpenInode::fetch_into_local_cache`] is the only way to a whole file. A warm calls it, and so
//! does a program that has read all of a file. Unlike a read, it skips nothing.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::grant::TransferredFile;
use crate::connection::transfer;
use crate::local_cache::{
    CacheKey, ClaimOutcome, LocalCache, PART_BYTES, PARTS_IN_FLIGHT_MAX, WholeFile,
};
use crate::open::inode::OpenInode;
use crate::open::readahead::HINT_DISTANCE_BYTES_MIN;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::header::{FLAG_SEQUENTIAL_READ, SEQUENTIAL_GET_BYTES};
use futures::{StreamExt, stream};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of passes over a file. Another one follows if blocks were damaged or removed.
const FETCH_PASSES_MAX: u32 = 4;
/// The pause after a reply that is not clean. A node may not know yet that a flush has ended.
const PAUSE_AFTER_DIRTY_REPLY: Duration = Duration::from_millis(500);

/// Notices that programs have read all of a file, in any order.
#[derive(Default)]
pub(crate) struct ReadCoverage {
    bytes: u64,
    has_reached_end: bool,
}

impl OpenInode {
    /// The whole file that has this file's current bytes (R248). Sends no request.
    pub(crate) async fn whole_file(&self) -> Option<WholeFile> {
        let (key, grant) = self.cache_key_and_grant()?;
        let file = self.fs_state.cluster.local_cache.as_ref()?.whole_file(key).await?;
        (self.has_leased_content_of(&grant) && self.is_of_current_session(&grant)).then_some(file)
    }

    /// Fetches the file's current bytes into `cache`. Returns their key, or `None` if the file is
    /// dirty or has changed meanwhile.
    pub(crate) async fn fetch_current_content(
        self: &Arc<Self>,
        cache: &Arc<LocalCache>,
    ) -> Result<Option<CacheKey>> {
        let deadline = self.fs_state.cluster.new_call_deadline();
        self.get_or_request_grant(None, None, deadline).await?;
        if self.cache_key_and_grant().is_none() {
            // A flush recalls no lease, so the open may have seen a file that is clean by now.
            self.current_read_grant(deadline).await?;
        }
        let Some((key, grant)) = self.cache_key_and_grant() else { return Ok(None) };
        let is_fetched = Arc::clone(self).fetch_into_local_cache(cache, key).await?;
        let is_current = is_fetched && self.has_content_of(&grant).await;
        Ok(is_current.then_some(key))
    }

    /// Counts a read. When the reads have reached the end, and add up to the file's size, makes the
    /// file whole in the background. So that fetches no more than programs have read.
    pub(super) fn complete_if_read_through(
        self: &Arc<Self>,
        cache: &Arc<LocalCache>,
        range: &Range<u64>,
    ) {
        let key = self.cache_key_and_grant().map(|(key, _)| key);
        let Some(key) = key.filter(|key| key.can_be_whole()) else { return };
        let mut coverage = self.read_coverage.lock();
        coverage.bytes += range.end - range.start;
        coverage.has_reached_end |= range.end >= key.size;
        if !coverage.has_reached_end || coverage.bytes < key.size {
            return;
        }
        *coverage = ReadCoverage::default();
        let Some(permit) = cache.begin_completion(key) else { return };
        let (inode, cache) = (Arc::clone(self), Arc::clone(cache));
        self.fs_state.runtime.spawn(async move {
            cache.drain_fills().await;
            if let Err(e) = inode.fetch_into_local_cache(&cache, key).await {
                tracing::debug!(error = %e, "could not make a file whole in the local cache");
            }
            drop(permit);
        });
    }

    /// Fetches all blocks of `key` that the cache lacks, and makes the file whole if it is large
    /// enough. Returns `false` if the data nodes have other bytes by now.
    #[boxed]
    async fn fetch_into_local_cache(
        self: Arc<Self>,
        cache: &Arc<LocalCache>,
        key: CacheKey,
    ) -> Result<bool> {
        if cache.whole_file(key).await.is_some() {
            return Ok(true);
        }
        cache.check_room_for(key).map_err(|e| cache.error(&e))?;
        // Permits are given in order, so large files become whole one after the other.
        let in_flight = key.size.div_ceil(PART_BYTES).clamp(1, PARTS_IN_FLIGHT_MAX as u64);
        let _permits = cache.part_permits.acquire_many(in_flight as u32).await;
        let mut is_clean = true;
        for _ in 0..FETCH_PASSES_MAX {
            if !is_clean {
                tokio::time::sleep(PAUSE_AFTER_DIRTY_REPLY).await;
            }
            // An open file may have been removed, and still show its blocks.
            cache.close_file(key);
            is_clean = self.fetch_missing_parts(cache, key, in_flight as usize).await?;
            if is_clean && !key.can_be_whole() {
                return Ok(true);
            } else if is_clean {
                cache.verify_and_mark(key).await.map_err(|e| cache.error(&e))?;
                if cache.whole_file(key).await.is_some() {
                    return Ok(true);
                }
            } else if self.cache_key_and_grant().is_none_or(|(now, _)| now != key) {
                break;
            }
        }
        let why = "blocks are damaged or removed again and again: check its disk";
        if is_clean { Err(cache.error(&io::Error::other(why))) } else { Ok(false) }
    }

    /// Stops, and returns `false`, at the first reply that doesn't have the bytes of `key`.
    async fn fetch_missing_parts(
        self: &Arc<Self>,
        cache: &Arc<LocalCache>,
        key: CacheKey,
        in_flight: usize,
    ) -> Result<bool> {
        let (inode, cache) = (Arc::clone(self), Arc::clone(cache));
        let fetch = move |part| Arc::clone(&inode).fetch_part(Arc::clone(&cache), key, part);
        let mut results = stream::iter(key.parts()).map(fetch).buffer_unordered(in_flight).boxed();
        while let Some(is_stored) = results.next().await {
            if !is_stored? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn fetch_part(
        self: Arc<Self>,
        cache: Arc<LocalCache>,
        key: CacheKey,
        part: Range<u64>,
    ) -> Result<bool> {
        let length = (part.end - part.start) as usize;
        let _memory = self.fs_state.cluster.buffer_memory.reserve(length).await;
        let outcome = cache.claim_range(key, part.clone(), part.clone()).await;
        let ClaimOutcome::ToDo(claim) = outcome else { return Ok(true) };
        let ahead = part.start + HINT_DISTANCE_BYTES_MIN;
        if ahead < key.size && ahead.is_multiple_of(SEQUENTIAL_GET_BYTES) {
            self.spawn_readahead_hint(ahead);
        }
        let read = transfer::read_chunk_range(&*self, part.start, part.end, FLAG_SEQUENTIAL_READ);
        let reply = read.await?;
        if self.cache_key_of(&reply) != Some(key) {
            return Ok(false);
        }
        let stored = cache.store_now(key, part.start, reply.bytes, claim).await;
        stored.map(|()| true).map_err(|e| cache.error(&e))
    }
}

impl LocalCache {
    fn error(&self, error: &io::Error) -> ClientError {
        let why = format!("local cache in {}: {error}", self.config.dir.display());
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => ClientError::LocalCacheFull(why),
            _ => ClientError::LocalCache(why),
        }
    }
}
