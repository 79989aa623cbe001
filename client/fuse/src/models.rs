//! Preloads machine-learning model files, whole and in order, into the kernel's page cache
//! (docs/change/PROTOCOL.md, R135).
//!
//! A model's loader maps its file and touches it out of order. The kernel then asks for one piece
//! at a time, and each piece waits for a node or for S3. So a *stream* fetches all blocks of such a
//! file over many connections, and stores them in the kernel. A read that is ahead of the stream
//! gets its bytes from the stream, so each block is fetched once. Afterwards the nodes prefetch the
//! model's next shard.

use crate::connection::Connection;
use crate::nodes::file_node;
use crate::shim::Shared;
use bytes::Bytes;
use ebb_client::{Attr, FileHandle, InodeId, OpenFlags, Reader, Result};
use futures::future::{BoxFuture, FutureExt, Shared as SharedFuture, try_join_all};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit, RwLock, Semaphore};

/// Minimum size of a file that is preloaded into the page cache as a model.
const STREAMED_FILE_BYTES_MIN: u64 = 16 << 20;
const BLOCK_BYTES: u64 = 1 << 20;
/// Maximum number of blocks that all model preloads together have in flight. Each block may take a
/// connection to S3.
const STREAM_BLOCKS_IN_FLIGHT_MAX: usize = 48;
/// A mapped file of another format gets a stream after so many large reads out of order.
const OUT_OF_ORDER_READS_MIN: u32 = 8;
/// The kernel reads at least so much around a touched page, unless the program says that its
/// accesses are random, as databases do.
const OUT_OF_ORDER_READ_BYTES_MIN: u32 = 64 << 10;
/// Maximum number of model files for which the name of the model's next file (its next "shard") is
/// remembered.
const MODEL_SHARD_NAMES_MAX: usize = 4_096;

/// A large file that is open for reading.
struct LargeFile {
    size: u64,
    handles: Vec<FileHandle>,
    /// The end of the last read, and the number of large reads out of order so far.
    next: u64,
    out_of_order_reads: u32,
    /// Whether a preload of this file was already tried. There is no second try until an open finds
    /// that the file has changed.
    was_stream_tried: bool,
    stream: Option<Arc<ModelStream>>,
}

/// The state of a mount's preloads ("streams") of model files into the kernel's page cache.
pub(crate) struct ModelStreams {
    files: Mutex<HashMap<InodeId, LargeFile>>,
    /// For each file of a model that is split into several files: the directory and the name of the
    /// next file.
    next_model_shards: Mutex<HashMap<InodeId, (InodeId, Vec<u8>)>>,
    block_permits: Arc<Semaphore>,
    /// The total size of the files that are being preloaded now, in bytes.
    streamed_bytes: AtomicU64,
    page_cache_stores: Arc<PageCacheStores>,
}

/// Tracks the writes into the kernel's page cache (FUSE_NOTIFY_STORE) that are in flight. Each file
/// with such a write has a lock, which the write holds for reading.
#[derive(Default)]
struct PageCacheStores(Mutex<HashMap<InodeId, Weak<RwLock<()>>>>);

impl PageCacheStores {
    /// Marks a write into the file's page cache as in flight, until the guard is dropped. The
    /// caller must check afterwards that its bytes are still current.
    async fn begin(&self, inode: InodeId) -> OwnedRwLockReadGuard<()> {
        let of_file = {
            let mut all = lock(&self.0);
            all.retain(|_, of_file| of_file.strong_count() > 0);
            let of_file = all.get(&inode).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(inode, Arc::downgrade(&of_file));
            of_file
        };
        of_file.read_owned().await
    }

    /// Waits until the writes into the file's page cache that are in flight have ended.
    async fn wait(&self, inode: InodeId) {
        let Some(of_file) = lock(&self.0).get(&inode).and_then(Weak::upgrade) else { return };
        drop(of_file.write().await);
    }
}

struct StreamBlock {
    fetch: SharedFuture<BoxFuture<'static, Result<Bytes>>>,
    /// The ranges of this block that the kernel is reading itself. The kernel has their pages
    /// locked, so the preload must not write them.
    kernel_read_ranges: Vec<Range<u64>>,
}

#[derive(Default)]
struct StreamBlocks {
    in_flight: BTreeMap<u64, StreamBlock>,
    /// The next block that the preload fetches in order. All lower blocks were already requested,
    /// and so were the higher blocks in `begun_out_of_order`.
    next: u64,
    begun_out_of_order: BTreeSet<u64>,
}

struct ModelStream {
    /// The FUSE node id whose page cache is filled.
    node: u64,
    size: u64,
    reader: Reader,
    connection: Arc<Connection>,
    blocks: Mutex<StreamBlocks>,
    is_stopped: AtomicBool,
    page_cache_stores: Arc<PageCacheStores>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Default for ModelStreams {
    fn default() -> Self {
        let (files, next_model_shards, streamed_bytes, page_cache_stores) = Default::default();
        let block_permits = Arc::new(Semaphore::new(STREAM_BLOCKS_IN_FLIGHT_MAX));
        Self { files, next_model_shards, streamed_bytes, block_permits, page_cache_stores }
    }
}

impl ModelStreams {
    /// If `name` looks like one file of a split model (`model-00001-of-00004…`), remembers the name
    /// of the next file, for prefetching it later.
    pub(crate) fn record_shard_name(&self, a: &Attr, dir: InodeId, name: &[u8]) {
        if let Some(next) =
            (a.size >= STREAMED_FILE_BYTES_MIN).then(|| next_model_shard_name(name)).flatten()
        {
            let mut shards = lock(&self.next_model_shards);
            if shards.len() >= MODEL_SHARD_NAMES_MAX {
                shards.clear();
            }
            shards.insert(a.inode, (dir, next));
        }
    }

    /// Records an open of a file; must be called before the reply to the open. Stops a running
    /// preload if the open is for writing, or if the kernel drops the file's pages (`!is_same`).
    pub(crate) async fn opened(&self, a: &Attr, file: FileHandle, writes: bool, is_same: bool) {
        if writes || !is_same {
            self.stop_stream(a.inode).await;
        }
        if !writes && a.size >= STREAMED_FILE_BYTES_MIN {
            let new = || LargeFile {
                size: 0,
                handles: Vec::new(),
                next: 0,
                out_of_order_reads: 0,
                was_stream_tried: false,
                stream: None,
            };
            let mut files = lock(&self.files);
            let large_file = files.entry(a.inode).or_insert_with(new);
            large_file.handles.push(file);
            large_file.size = a.size;
            large_file.was_stream_tried &= is_same;
        }
    }

    /// Records the close of a handle, and stops the file's preload if it was the last one. Must be
    /// called before the handle is released.
    pub(crate) async fn record_close(&self, inode: InodeId, file: FileHandle) {
        let is_last = lock(&self.files).get_mut(&inode).is_some_and(|large_file| {
            large_file.handles.retain(|other| *other != file);
            large_file.handles.is_empty()
        });
        if is_last {
            self.stop_stream(inode).await;
            lock(&self.files).retain(|_, large_file| {
                !large_file.handles.is_empty() || large_file.stream.is_some()
            });
        }
    }

    /// Stops preloading the file. After this returns, no bytes that were fetched earlier reach the
    /// kernel's page cache.
    pub(crate) async fn stop_stream(&self, inode: InodeId) {
        let Some(stream) = lock(&self.files).get(&inode).and_then(|w| w.stream.clone()) else {
            return self.page_cache_stores.wait(inode).await;
        };
        stream.is_stopped.store(true, SeqCst);
        self.page_cache_stores.wait(inode).await;
        if let Some(large_file) = lock(&self.files).get_mut(&inode) {
            large_file.stream.take_if(|now| Arc::ptr_eq(now, &stream));
        }
    }
}

impl Shared {
    /// Answers a read request of the kernel. Starts to preload the whole file into the page cache
    /// if the file looks like a model.
    pub(crate) async fn read(
        self: &Arc<Self>,
        node: u64,
        io: crate::kernel::Io,
        thread: u32,
    ) -> Result<Bytes> {
        let inode = InodeId::from_st_ino(node);
        let range = io.offset..io.offset.saturating_add(io.size.into());
        // O_DIRECT reads bypass the page cache, so they neither start a preload nor read from one.
        let is_direct = io.flags & libc::O_DIRECT != 0;
        let (mut stream, mut is_candidate, mut may_be_mapped) = (None, false, false);
        if let Some(large_file) = lock(&self.models.files).get_mut(&inode).filter(|_| !is_direct) {
            let is_out_of_order = io.size >= OUT_OF_ORDER_READ_BYTES_MIN
                && io.offset.abs_diff(large_file.next) > 4 * BLOCK_BYTES;
            (large_file.next, large_file.out_of_order_reads) =
                (range.end, large_file.out_of_order_reads.saturating_add(is_out_of_order.into()));
            (stream, is_candidate) = (large_file.stream.clone(), !large_file.was_stream_tried);
            may_be_mapped = is_candidate
                && is_out_of_order
                && large_file.out_of_order_reads == OUT_OF_ORDER_READS_MIN;
        }
        if let Some(stream) = stream.filter(|stream| stream.node == node)
            && let Some(bytes) = stream.read(range).await
        {
            return Ok(bytes);
        }
        if may_be_mapped {
            let s = Arc::clone(self);
            // This runs in a blocking thread, because reading the process's memory maps may wait
            // for the page fault that caused this read.
            tokio::task::spawn_blocking(move || {
                is_mapped(thread, inode).then(|| s.begin_stream(node, io.file))
            });
        }
        let bytes = self.fs.read(io.file, io.offset, io.size.into()).await?;
        if is_candidate && io.offset == 0 && is_model(&bytes) {
            self.begin_stream(node, io.file);
        }
        Ok(bytes)
    }

    fn begin_stream(self: &Arc<Self>, node: u64, file: FileHandle) {
        let inode = InodeId::from_st_ino(node);
        let (Ok(reader), bytes_max) = (self.fs.reader(file), available_memory_bytes() / 5 * 4)
        else {
            return;
        };
        let mut files = lock(&self.models.files);
        let Some(large_file) =
            files.get_mut(&inode).filter(|w| !w.was_stream_tried && w.stream.is_none())
        else {
            return;
        };
        large_file.was_stream_tried = true;
        // All running preloads together must fit into 80 % of the available memory. Otherwise a
        // preload would evict its own first pages.
        let size = large_file.size;
        let fits = |streamed: u64| streamed.checked_add(size).filter(|all| *all <= bytes_max);
        // This check runs under the lock of the file table, so a later open for writing is sure to
        // find the preload, and stops it.
        if !reader.is_unchanged(size)
            || self.models.streamed_bytes.fetch_update(SeqCst, SeqCst, fits).is_err()
        {
            return;
        }
        let (blocks, is_stopped) = Default::default();
        let connection = Arc::clone(&self.kernel.connection);
        let page_cache_stores = Arc::clone(&self.models.page_cache_stores);
        let stream = Arc::new(ModelStream {
            node,
            size,
            reader,
            connection,
            blocks,
            is_stopped,
            page_cache_stores,
        });
        large_file.stream = Some(Arc::clone(&stream));
        let s = Arc::clone(self);
        self.runtime.spawn(async move {
            stream.run(&s.models.block_permits).await;
            s.models.streamed_bytes.fetch_sub(size, SeqCst);
            let next = lock(&s.models.next_model_shards).get(&inode).cloned();
            if let Some((dir, name)) = next.filter(|_| !stream.is_stopped.load(SeqCst))
                && let Err(e) = s.prefetch(dir, &name).await
            {
                tracing::debug!(error = %e, "could not fetch a model's next shard");
            }
        });
    }

    /// Makes the kernel raise its size of a file that another client has made longer, by writing
    /// the file's last byte into the page cache (the kernel ignores an empty write). A page fault
    /// doesn't refresh the attributes, so a mapping would otherwise get SIGBUS in the new bytes.
    ///
    /// Does nothing if the file is open for writing: a mapping may have changed that byte.
    pub(crate) async fn store_last_byte(&self, file: &Attr, last: u8) {
        let _storing = self.models.page_cache_stores.begin(file.inode).await;
        if !self.fs.has_writer(file.inode) {
            let connection = Arc::clone(&self.kernel.connection);
            let (node, at) = (file_node(file), file.size - 1);
            // This runs in a blocking thread, because the kernel may wait for a read that this
            // process must serve first.
            let store = move || connection.device.store(node, at, &[last]);
            let _ = tokio::task::spawn_blocking(store).await;
        }
    }

    /// Makes the data nodes fetch the file `name` from S3 into their caches. The page cache can't
    /// be filled yet, because the kernel doesn't know the file.
    async fn prefetch(&self, dir: InodeId, name: &[u8]) -> Result<()> {
        let inode = self.fs.lookup(dir, name).await?.inode;
        if lock(&self.models.files)
            .get(&inode)
            .is_some_and(|large_file| large_file.was_stream_tried)
        {
            return Ok(());
        }
        let file = self.fs.open(inode, OpenFlags::default()).await?.handle;
        let fetched = async { self.fs.reader(file)?.prefetch().await }.await;
        self.fs.release(file).await.and(fetched)
    }
}

impl ModelStream {
    /// Starts to fetch each block of the file in order, as `block_permits` allows. Returns when the
    /// last fetch has started, or the preload was stopped.
    async fn run(self: &Arc<Self>, block_permits: &Arc<Semaphore>) {
        for number in 0..self.size.div_ceil(BLOCK_BYTES) {
            let Ok(permit) = Arc::clone(block_permits).acquire_owned().await else { return };
            if self.is_stopped.load(SeqCst) {
                return;
            }
            let mut blocks = lock(&self.blocks);
            if !blocks.begun_out_of_order.remove(&number) {
                self.begin(&mut blocks, number, Some(permit));
            }
            blocks.next = number + 1;
        }
    }

    fn range_of(&self, number: u64) -> Range<u64> {
        number * BLOCK_BYTES..self.size.min((number + 1) * BLOCK_BYTES)
    }

    /// Starts to fetch one block, and then writes into the page cache those parts that the kernel
    /// isn't reading itself.
    fn begin(
        self: &Arc<Self>,
        blocks: &mut StreamBlocks,
        number: u64,
        permit: Option<OwnedSemaphorePermit>,
    ) {
        let (reader, range, stream) =
            (self.reader.clone(), self.range_of(number), Arc::clone(self));
        let fetch = {
            let range = range.clone();
            async move { reader.read(range).await }.boxed().shared()
        };
        blocks
            .in_flight
            .insert(number, StreamBlock { fetch: fetch.clone(), kernel_read_ranges: Vec::new() });
        tokio::spawn(async move {
            let bytes =
                fetch.await.ok().filter(|bytes| bytes.len() as u64 == range.end - range.start);
            let storing = stream.page_cache_stores.begin(InodeId::from_st_ino(stream.node)).await;
            // This runs in a blocking thread, because the kernel may wait for a read that this
            // process must serve first.
            tokio::task::spawn_blocking(move || {
                let kernel_read_ranges = lock(&stream.blocks)
                    .in_flight
                    .get(&number)
                    .map(|block| block.kernel_read_ranges.clone());
                let store = |bytes: Bytes| {
                    subtract_ranges(range.clone(), kernel_read_ranges.unwrap_or_default())
                        .into_iter()
                        .all(|part| {
                            let bytes = &bytes[(part.start - range.start) as usize
                                ..(part.end - range.start) as usize];
                            stream.connection.device.store(stream.node, part.start, bytes)
                        })
                };
                if stream.is_stopped.load(SeqCst) || !bytes.is_some_and(store) {
                    stream.is_stopped.store(true, SeqCst);
                }
                lock(&stream.blocks).in_flight.remove(&number);
                drop((storing, permit));
            });
        });
    }

    /// Answers a read of the kernel from the preload's blocks, so that no block is fetched twice.
    /// `None`: the preload has stopped or failed, or doesn't cover the range.
    async fn read(self: &Arc<Self>, range: Range<u64>) -> Option<Bytes> {
        if self.is_stopped.load(SeqCst)
            || range.end > self.size.next_multiple_of(BLOCK_BYTES)
            || range.start >= self.size
        {
            return None;
        }
        let mut parts = Vec::new();
        {
            let mut blocks = lock(&self.blocks);
            for number in range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES) {
                let whole = self.range_of(number);
                let part = range.start.max(whole.start)..range.end.min(whole.end);
                if number >= blocks.next && blocks.begun_out_of_order.insert(number) {
                    self.begin(&mut blocks, number, None);
                }
                let fetch = blocks.in_flight.get_mut(&number).map(|block| {
                    block.kernel_read_ranges.push(part.clone());
                    block.fetch.clone()
                });
                parts.push(async move {
                    let Some(fetch) = fetch else { return self.reader.read(part).await };
                    let bytes = fetch.await?;
                    let at = |offset: u64| bytes.len().min((offset - whole.start) as usize);
                    Ok(bytes.slice(at(part.start)..at(part.end)))
                });
            }
        }
        let mut parts = try_join_all(parts).await.ok()?;
        let bytes = if parts.len() == 1 { parts.pop()? } else { parts.concat().into() };
        // A short result is returned only at the true end of the file, because the kernel takes a
        // short read for the file's end.
        let is_whole = bytes.len() as u64 == range.end - range.start;
        (is_whole
            || range.start + bytes.len() as u64 == self.size && self.reader.is_unchanged(self.size))
        .then_some(bytes)
    }
}

/// The parts of a range that are in none of the others.
fn subtract_ranges(range: Range<u64>, mut others: Vec<Range<u64>>) -> Vec<Range<u64>> {
    others.sort_by_key(|other| other.start);
    let (mut parts, mut at) = (Vec::new(), range.start);
    for other in others.into_iter().chain(std::iter::once(range.end..range.end)) {
        parts.extend((at < other.start).then_some(at..other.start));
        at = at.max(other.end);
    }
    parts
}

/// Whether a file's first bytes are those of a model file in the format of safetensors, GGUF or
/// `torch.save`.
fn is_model(head: &[u8]) -> bool {
    let has_json = head.get(4..10) == Some(b"\0\0\0\0{\"");
    let has_pickle = || head[..head.len().min(256)].windows(9).any(|name| name == b"/data.pkl");
    has_json || head.starts_with(b"GGUF") || head.starts_with(b"PK\x03\x04") && has_pickle()
}

/// Whether a thread's process has mapped a file with this inode number (proc_pid_maps(5)).
fn is_mapped(thread: u32, inode: InodeId) -> bool {
    let (maps, number) =
        (std::fs::read(format!("/proc/{thread}/maps")), inode.number().to_string());
    let names_it = |line: &[u8]| line.split(|b| *b == b' ').nth(4) == Some(number.as_bytes());
    maps.is_ok_and(|maps| maps.split(|b| *b == b'\n').any(names_it))
}

/// The name of a split model's next file, given a name such as `model-00001-of-00004.safetensors`.
/// `None` for the last file, and for other names.
fn next_model_shard_name(name: &[u8]) -> Option<Vec<u8>> {
    let (before, after) = str::from_utf8(name).ok()?.rsplit_once("-of-")?;
    let stem = before.trim_end_matches(|c: char| c.is_ascii_digit());
    let (digits, all) = (&before[stem.len()..], after.split(|c: char| !c.is_ascii_digit()).next()?);
    let next = digits
        .parse::<u64>()
        .ok()?
        .checked_add(1)
        .filter(|next| all.parse().is_ok_and(|all| *next <= all))?;
    Some(format!("{stem}{next:0width$}-of-{after}", width = digits.len()).into())
}

/// The memory that is available for the page cache, in bytes: the machine's `MemAvailable`, but at
/// most the limit of this process's cgroup.
fn available_memory_bytes() -> u64 {
    let read = |path: &std::path::Path| std::fs::read_to_string(path).unwrap_or_default();
    let machine = read("/proc/meminfo".as_ref()).lines().find_map(|line| {
        line.strip_prefix("MemAvailable:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    });
    ebb_http::metrics::memory_limit().unwrap_or(u64::MAX).min(machine.unwrap_or(0) << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_followed_by_the_next_number() {
        let next = |name: &str| {
            next_model_shard_name(name.as_bytes()).map(|n| String::from_utf8(n).expect("text"))
        };
        assert_eq!(
            next("model-00009-of-00012.safetensors").as_deref(),
            Some("model-00010-of-00012.safetensors")
        );
        assert_eq!(next("a-of-b-1-of-2.gguf").as_deref(), Some("a-of-b-2-of-2.gguf"));
        for name in
            ["model-00004-of-00004.bin", "model.safetensors", "-of-", "18446744073709551615-of-1"]
        {
            assert_eq!(next(name), None, "{name}");
        }
    }

    #[test]
    fn a_block_is_stored_without_the_ranges_that_the_kernel_reads() {
        assert_eq!(subtract_ranges(10..90, vec![50..60, 20..30, 25..40]), [10..20, 40..50, 60..90]);
        assert!(subtract_ranges(10..90, vec![50..90, 10..50]).is_empty());
    }
}
