//! The read path: reads bytes from the data nodes, with readahead, and overlays them with this
//! client's buffered writes.
//!
//! A read collects buffered writes and readahead blocks under the inode's lock. When a write leaves
//! the buffer, older readahead blocks of its range are dropped under the same lock. So a read
//! always sees this client's own writes: in the buffer, in a newer readahead block, or at the data
//! node.
//!
//! A data node doesn't know a file's size, and sends zeros for bytes beyond the end. So a read that
//! a truncate has overtaken begins again (R262).

use crate::Result;
use crate::base::config::READAHEAD_DATA_AGE_MAX;
use crate::base::error::ClientError;
use crate::connection::transfer;
use crate::metadata_cache::contents::CachedFileContent;
use crate::open::inode::{InodeState, OpenInode, ReadaheadFuture};
use crate::open::readahead::{ReadPatternDetector, apply_buffered_writes};
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use ebb_dataplane_protocol::header::SEQUENTIAL_GET_BYTES;
use ebb_dataplane_protocol::{CHUNK_BYTES, ChunkIndex};
use ebb_rpc::Mutex;
use futures::FutureExt;
use futures::future::try_join_all;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use tokio::task::JoinHandle;

/// A read that requests at most this many bytes joins its pieces without a reservation of memory.
const UNCOUNTED_READ_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of times that a read begins again because of a truncate. Then it fails,
/// because its bytes may be zeros (I4).
const READ_REPEATS_MAX: usize = 8;

/// A part of a read: a slice of a readahead block, or a range to request.
enum ReadSegmentSource {
    Block {
        fetch: ReadaheadFuture,
        skip: usize,
        len: usize,
    },
    /// A byte range that no readahead block has. `hint_flags` are the header flags that
    /// announce the access pattern.
    Request {
        start: u64,
        end: u64,
        hint_flags: u16,
    },
}

impl ReadSegmentSource {
    /// The bytes that this part needs beside the readahead blocks.
    fn requested_bytes(&self) -> u64 {
        match self {
            Self::Block { .. } => 0,
            Self::Request { start, end, .. } => end - start,
        }
    }

    fn last_byte(&self) -> Self {
        match *self {
            Self::Block { ref fetch, skip, len } => {
                Self::Block { fetch: fetch.clone(), skip: skip + len - 1, len: 1 }
            }
            Self::Request { end, hint_flags, .. } => {
                Self::Request { start: end - 1, end, hint_flags }
            }
        }
    }
}

/// Stops a fetch when its result is no longer needed.
struct AbortOnDrop(JoinHandle<Result<Bytes>>);
impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl OpenInode {
    /// Reads up to `len` bytes at `offset`; fewer only at the end of the file.
    pub(crate) async fn read(
        self: &Arc<Self>,
        detector: &Mutex<ReadPatternDetector>,
        offset: u64,
        len: u64,
    ) -> Result<Bytes> {
        self.fs_state.open_count_since_last_read.store(0, Relaxed);
        self.check_for_gap(offset..offset.saturating_add(len)).await?;
        let mut repeats = 0;
        loop {
            let (truncate_before, committed_size, oldest_generation) = {
                let state = self.state();
                let attr = state.last_known_attr();
                let oldest = state.uncommitted.end_offsets.keys().next().copied();
                (state.last_truncate_seen_at, attr.size, oldest.unwrap_or(attr.write_generation))
            };
            let bytes = self.read_up_to_known_size(detector, offset, len).await?;
            if self.state().is_truncating {
                Box::pin(self.wait_for_end_of_truncate()).await;
            }
            // Another client's truncate may have cut this client's uncommitted writes. That shows
            // only in a new generation, and the leader tells the size in its reply to a commit.
            let may_be_cut = offset + bytes.len() as u64 > committed_size
                && self.state().last_known_attr().write_generation > oldest_generation;
            if may_be_cut && bytes.contains(&0) {
                Box::pin(self.commit_size_and_attrs()).await?;
                self.drop_readahead_blocks();
            } else if self.state().last_truncate_seen_at == truncate_before {
                return Ok(bytes);
            }
            if !bytes.contains(&0) {
                // These are the old bytes. A kernel might fill a shorter answer with zeros.
                return Ok(bytes);
            } else if repeats == READ_REPEATS_MAX {
                let (inode, end) = (self.id.0, offset.saturating_add(len));
                let why = "the file is truncated again and again: repeat the read".to_owned();
                return Err(ClientError::Data { what: "read", inode, start: offset, end, why });
            }
            repeats += 1;
        }
    }

    async fn read_up_to_known_size(
        self: &Arc<Self>,
        detector: &Mutex<ReadPatternDetector>,
        offset: u64,
        len: u64,
    ) -> Result<Bytes> {
        if let Some(content) = self.current_cached_content() {
            let size = content.file_attr.size;
            let (start, end) = (offset.min(size), offset.saturating_add(len).min(size));
            if start >= end {
                return Ok(Bytes::new());
            }
            let bytes = Arc::clone(self).get_or_fetch_content(&content).await?;
            return Ok(bytes.slice(start as usize..end as usize));
        }
        let (overlay, mut parts) = {
            let mut state = self.state();
            if state.is_stale {
                return Err(ClientError::Stale);
            }
            let end = offset.saturating_add(len).min(state.size());
            if offset >= end {
                return Ok(Bytes::new());
            }
            let overlay = state.buffer.buffered_data_in_range(offset, end);
            if let [(s, bytes)] = &overlay[..]
                && *s == offset
                && bytes.len() as u64 == end - offset
            {
                return Ok(bytes.clone());
            }
            if state.can_queue_content() {
                let zeros = vec![0; (end - offset) as usize];
                return Ok(apply_buffered_writes(zeros.into(), offset, &overlay));
            }
            let config = &self.fs_state.cluster.config;
            let (block, window) = (config.readahead_request_bytes, config.readahead_window_bytes);
            let mut detector = detector.lock();
            // Beyond its configured size, the window is at most what the reader has just taken. A
            // larger one would expire before it is read (R279).
            let recent_bytes = detector.recent_reads.record(offset..end, Instant::now());
            let scale_max = self.fs_state.cluster.buffer_scale.get() as u64;
            let scale = (recent_bytes / window.max(1)).clamp(1, scale_max);
            let ahead =
                detector.update_readahead_window(offset, end - offset, block, window * scale);
            let hint_flags = detector.read_hint_flags();
            let hint_offsets = detector.next_hint_offsets(offset..end, state.size(), recent_bytes);
            drop(detector);
            hint_offsets.for_each(|at| self.spawn_readahead_hint(at));
            let parts = match ahead {
                0 => split_read_at_chunk_boundaries(offset, end, hint_flags),
                ahead => self.plan_read_with_readahead(&mut state, offset, end, ahead, hint_flags),
            };
            (overlay, parts)
        };
        let base = match parts.pop() {
            Some(only) if parts.is_empty() => self.fetch_read_segment(only).await?,
            last => {
                parts.extend(last);
                self.fetch_and_join_segments(parts).await?
            }
        };
        Ok(apply_buffered_writes(base, offset, &overlay))
    }

    /// Fetches the parts of a read, and joins them. The first pieces stay in memory until the last
    /// one arrives, so they need a reservation (R265).
    async fn fetch_and_join_segments(
        self: &Arc<Self>,
        parts: Vec<ReadSegmentSource>,
    ) -> Result<Bytes> {
        let requested_bytes: u64 = parts.iter().map(ReadSegmentSource::requested_bytes).sum();
        let reservation = self.fs_state.cluster.buffer_memory.try_reserve(requested_bytes as usize);
        let mut _permit = None;
        if reservation.is_none() && requested_bytes > UNCOUNTED_READ_BYTES_MAX {
            // The wait for the bucket comes before the permit, and takes no memory. So the reads of
            // a silent bucket hold up no others (R243).
            let probes = Vec::from_iter(parts.iter().map(ReadSegmentSource::last_byte));
            try_join_all(probes.into_iter().map(|probe| self.fetch_read_segment(probe))).await?;
            _permit = Some(self.fs_state.joined_read_permits.acquire().await);
        }
        let pieces = try_join_all(parts.into_iter().map(|part| self.fetch_read_segment(part)));
        Ok(pieces.await?.concat().into())
    }

    /// Tells a data node, in the background, that the bytes from `offset` on will be read soon. The
    /// hint is left out if too many are under way.
    pub(super) fn spawn_readahead_hint(self: &Arc<Self>, offset: u64) {
        let Some(permit) = self.fs_state.prefetch_permits.try_acquire() else {
            return;
        };
        let weak = Arc::downgrade(self);
        self.fs_state.runtime.spawn(async move {
            if let Some(inode) = weak.upgrade()
                && !inode.skips_prefetch_on_nodes(offset..offset + SEQUENTIAL_GET_BYTES).await
                && let Err(e) = transfer::send_readahead_hint(&*inode, offset).await
            {
                tracing::debug!(error = %e, "a readahead hint failed");
            }
            drop(permit);
        });
    }

    /// The cached bytes of a small file, if they are current, and this client has neither changed
    /// nor locked the file.
    pub(crate) fn current_cached_content(&self) -> Option<CachedFileContent> {
        let content = {
            let state = self.state();
            let is_plain =
                state.may_use_cached_content() && state.session_epoch_of_file_locks.is_none();
            state
                .cached_content
                .as_ref()
                .filter(|c| is_plain && c.matches_version(state.last_known_attr()))?
                .clone()
        };
        self.fs_state.cluster.metadata_cache.is_content_current(&content).then_some(content)
    }

    /// The bytes of a cached small file. Fetches them if no other task has.
    #[boxed]
    async fn get_or_fetch_content(self: Arc<Self>, content: &CachedFileContent) -> Result<Bytes> {
        let Some(mut bytes) = content.lock_bytes().await else {
            return self.read_chunk_range(0, content.file_attr.size, 0).await;
        };
        if let Some(bytes) = &*bytes {
            return Ok(bytes.clone());
        }
        let read = self.read_chunk_range(0, content.file_attr.size, 0).await?;
        // The bytes are copied, so that the cache doesn't pin the reply's larger buffer: the reply
        // has whole blocks, and may share its buffer with other replies.
        Ok(bytes.insert(Bytes::copy_from_slice(&read)).clone())
    }

    async fn fetch_read_segment(self: &Arc<Self>, part: ReadSegmentSource) -> Result<Bytes> {
        match part {
            ReadSegmentSource::Request { start, end, hint_flags } => {
                self.read_chunk_range(start, end, hint_flags).await
            }
            ReadSegmentSource::Block { fetch, skip, len } => {
                Ok(fetch.await?.slice(skip..skip + len))
            }
        }
    }

    /// Plans a read of `offset..end` with readahead. Splits the range at the boundaries of
    /// readahead blocks, and returns where each piece will come from. Starts to fetch the missing
    /// blocks, and the blocks for the `ahead` bytes after `end`.
    fn plan_read_with_readahead(
        self: &Arc<Self>,
        state: &mut InodeState,
        offset: u64,
        end: u64,
        ahead: u64,
        hint_flags: u16,
    ) -> Vec<ReadSegmentSource> {
        let config = &self.fs_state.cluster.config;
        let block = config.readahead_request_bytes;
        let size = state.size();
        let oldest =
            Instant::now().checked_sub(READAHEAD_DATA_AGE_MAX).max(state.last_truncate_seen_at);
        let mut parts = Vec::new();
        let mut at = offset;
        while at < end {
            let first = at / block * block;
            let upto = end.min(first + block);
            let (mut found, freed) =
                state.readahead_blocks.consume_block_bytes(first, upto, upto - at, oldest);
            self.fs_state.read_budget.release(freed as usize);
            if found.is_none() && self.start_block_fetch(state, first, size, true, hint_flags) {
                let (begun, freed) =
                    state.readahead_blocks.consume_block_bytes(first, upto, upto - at, None);
                self.fs_state.read_budget.release(freed as usize);
                found = begun;
            }
            match (found, parts.last_mut()) {
                (Some(fetch), _) => {
                    let (skip, len) = ((at - first) as usize, (upto - at) as usize);
                    parts.push(ReadSegmentSource::Block { fetch, skip, len });
                }
                // One request serves all that no block has, up to the end of a chunk.
                (None, Some(ReadSegmentSource::Request { end, .. }))
                    if !at.is_multiple_of(CHUNK_BYTES.into()) =>
                {
                    *end = upto;
                }
                (None, _) => {
                    parts.push(ReadSegmentSource::Request { start: at, end: upto, hint_flags });
                }
            }
            at = upto;
        }
        let mut next = end.div_ceil(block) * block;
        while next < size && next < end + ahead {
            if !state.readahead_blocks.contains(next)
                && !self.start_block_fetch(state, next, size, false, hint_flags)
            {
                break;
            }
            next += block;
        }
        parts
    }

    /// Starts to fetch the readahead block at the offset `first`. Returns `false` if the readahead
    /// memory is used up, or if the file has no byte at that offset. If a reader waits for the
    /// block (`demanded`), this file's least recently used blocks are evicted to make space.
    fn start_block_fetch(
        self: &Arc<Self>,
        state: &mut InodeState,
        first: u64,
        size: u64,
        demanded: bool,
        hint_flags: u16,
    ) -> bool {
        let end = size.min(first + self.fs_state.cluster.config.readahead_request_bytes);
        if end <= first {
            return false;
        }
        let len = (end - first) as usize;
        let Some(memory) = self.fs_state.cluster.buffer_memory.try_reserve(len) else {
            return false;
        };
        while !self.fs_state.read_budget.try_reserve(len) {
            let freed =
                if demanded { state.readahead_blocks.evict_least_recently_used() } else { 0 };
            if freed == 0 {
                return false;
            }
            self.fs_state.read_budget.release(freed as usize);
        }
        // The task must not keep the inode alive, because the inode owns the task.
        let weak = Arc::downgrade(self);
        let task = self.fs_state.runtime.spawn(async move {
            let inode = weak.upgrade().ok_or(ClientError::BadHandle)?;
            Ok(memory.attach_to(inode.read_chunk_range(first, end, hint_flags).await?))
        });
        let mut task = AbortOnDrop(task);
        let fetch: ReadaheadFuture = async move {
            match (&mut task.0).await {
                Ok(result) => result,
                Err(e) => Err(ClientError::Metadata(format!("a readahead task failed: {e}"))),
            }
        }
        .boxed()
        .shared();
        state.readahead_blocks.insert(first..end, fetch, Instant::now());
        true
    }
}

/// Splits the byte range `offset..end` into one read request for each chunk that it touches.
fn split_read_at_chunk_boundaries(
    offset: u64,
    end: u64,
    hint_flags: u16,
) -> Vec<ReadSegmentSource> {
    let request = |Range { start, end }| ReadSegmentSource::Request { start, end, hint_flags };
    split_at_chunks(offset, end).map(request).collect()
}

/// Splits the byte range `start..end` into one range for each chunk that it touches.
pub(crate) fn split_at_chunks(start: u64, end: u64) -> impl Iterator<Item = Range<u64>> {
    let mut at = start;
    std::iter::from_fn(move || {
        let part = at..end.min(ChunkIndex::of_offset(at).start_offset() + u64::from(CHUNK_BYTES));
        at = part.end;
        (part.start < part.end).then_some(part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_a_range_and_never_cross_a_chunk() {
        let chunk = u64::from(CHUNK_BYTES);
        for (a, b) in [(0, 1), (0, chunk), (chunk - 1, chunk + 1), (5, 3 * chunk + 7)] {
            let mut at = a;
            for part in split_read_at_chunk_boundaries(a, b, 0) {
                let ReadSegmentSource::Request { start, end, .. } = part else { panic!("asked") };
                assert_eq!(start, at);
                assert_eq!(start / chunk, (end - 1) / chunk);
                at = end;
            }
            assert_eq!(at, b);
        }
    }
}
