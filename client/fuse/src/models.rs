//! Reads models ahead, whole and in order, into the kernel's pages (docs/change/PROTOCOL.md, R135).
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

/// A smaller file has no stream.
const FILE_BYTES_MIN: u64 = 16 << 20;
const BLOCK_BYTES: u64 = 1 << 20;
/// Blocks that all streams together have in flight. Each may be a connection to S3.
const BLOCKS_MAX: usize = 48;
/// A mapped file of another format gets a stream after so many large reads out of order.
const LEAPS: u32 = 8;
/// The kernel reads at least so much around a touched page, unless the program says that its
/// accesses are random, as databases do.
const LEAP_BYTES_MIN: u32 = 64 << 10;
/// Limit of remembered names of shards.
const SHARDS_MAX: usize = 4_096;

/// A large file that is open for reading.
struct LargeFile {
    size: u64,
    handles: Vec<FileHandle>,
    /// The end of the last read, and the number of large reads out of order so far.
    next: u64,
    leaps: u32,
    /// A stream was tried. The file gets no second one until an open finds that it has changed.
    is_tried: bool,
    stream: Option<Arc<Stream>>,
}

/// The streams of a mount.
pub(crate) struct Models {
    files: Mutex<HashMap<InodeId, LargeFile>>,
    /// For each shard of a model: the directory and the name of the next shard.
    next_shards: Mutex<HashMap<InodeId, (InodeId, Vec<u8>)>>,
    window: Arc<Semaphore>,
    /// The sizes of the files whose streams run.
    streamed_bytes: AtomicU64,
    stores: Arc<Stores>,
}

/// The stores of bytes into the kernel that are in flight. Each file with such a store has a lock,
/// which the store holds for reading.
#[derive(Default)]
struct Stores(Mutex<HashMap<InodeId, Weak<RwLock<()>>>>);

impl Stores {
    /// Begins a store, which lasts as long as the guard. Check afterwards that it is still right.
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

    /// Waits for the stores that have begun.
    async fn wait(&self, inode: InodeId) {
        let Some(of_file) = lock(&self.0).get(&inode).and_then(Weak::upgrade) else { return };
        drop(of_file.write().await);
    }
}

struct Block {
    fetch: SharedFuture<BoxFuture<'static, Result<Bytes>>>,
    /// The kernel has asked for these ranges itself, and has their pages locked.
    asked: Vec<Range<u64>>,
}

#[derive(Default)]
struct Blocks {
    in_flight: BTreeMap<u64, Block>,
    /// All blocks below this number were begun, and so were those in `begun`.
    next: u64,
    begun: BTreeSet<u64>,
}

struct Stream {
    /// The kernel's node that gets the pages.
    node: u64,
    size: u64,
    reader: Reader,
    connection: Arc<Connection>,
    blocks: Mutex<Blocks>,
    is_stopped: AtomicBool,
    stores: Arc<Stores>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Default for Models {
    fn default() -> Self {
        let (files, next_shards, streamed_bytes, stores) = Default::default();
        let window = Arc::new(Semaphore::new(BLOCKS_MAX));
        Self { files, next_shards, streamed_bytes, window, stores }
    }
}

impl Models {
    /// Records the name under which the kernel has found a file, if it is a shard of a model.
    pub(crate) fn found(&self, a: &Attr, dir: InodeId, name: &[u8]) {
        if let Some(next) = (a.size >= FILE_BYTES_MIN).then(|| next_shard(name)).flatten() {
            let mut shards = lock(&self.next_shards);
            if shards.len() >= SHARDS_MAX {
                shards.clear();
            }
            shards.insert(a.inode, (dir, next));
        }
    }

    /// Must come before the reply to an open. `is_same`: the kernel keeps its pages.
    pub(crate) async fn opened(&self, a: &Attr, file: FileHandle, writes: bool, is_same: bool) {
        if writes || !is_same {
            self.stop(a.inode).await;
        }
        if !writes && a.size >= FILE_BYTES_MIN {
            let new = || LargeFile {
                size: 0,
                handles: Vec::new(),
                next: 0,
                leaps: 0,
                is_tried: false,
                stream: None,
            };
            let mut files = lock(&self.files);
            let large_file = files.entry(a.inode).or_insert_with(new);
            large_file.handles.push(file);
            large_file.size = a.size;
            large_file.is_tried &= is_same;
        }
    }

    /// Must come before a file is released.
    pub(crate) async fn closing(&self, inode: InodeId, file: FileHandle) {
        let is_last = lock(&self.files).get_mut(&inode).is_some_and(|large_file| {
            large_file.handles.retain(|other| *other != file);
            large_file.handles.is_empty()
        });
        if is_last {
            self.stop(inode).await;
            lock(&self.files).retain(|_, large_file| {
                !large_file.handles.is_empty() || large_file.stream.is_some()
            });
        }
    }

    /// Stops the file's stream. After this returns, no bytes that were fetched earlier reach the
    /// kernel.
    pub(crate) async fn stop(&self, inode: InodeId) {
        let Some(stream) = lock(&self.files).get(&inode).and_then(|w| w.stream.clone()) else {
            return self.stores.wait(inode).await;
        };
        stream.is_stopped.store(true, SeqCst);
        self.stores.wait(inode).await;
        if let Some(large_file) = lock(&self.files).get_mut(&inode) {
            large_file.stream.take_if(|now| Arc::ptr_eq(now, &stream));
        }
    }
}

impl Shared {
    /// Reads for the kernel, and begins a stream if the file is a model.
    pub(crate) async fn read(
        self: &Arc<Self>,
        node: u64,
        io: crate::kernel::Io,
        thread: u32,
    ) -> Result<Bytes> {
        let inode = InodeId::of_number(node);
        let range = io.offset..io.offset.saturating_add(io.size.into());
        // Direct reads bypass the kernel's pages, so a stream is of no use to them.
        let is_direct = io.flags & libc::O_DIRECT != 0;
        let (mut stream, mut is_candidate, mut leaps) = (None, false, false);
        if let Some(large_file) = lock(&self.models.files).get_mut(&inode).filter(|_| !is_direct) {
            let is_leap =
                io.size >= LEAP_BYTES_MIN && io.offset.abs_diff(large_file.next) > 4 * BLOCK_BYTES;
            (large_file.next, large_file.leaps) =
                (range.end, large_file.leaps.saturating_add(is_leap.into()));
            (stream, is_candidate) = (large_file.stream.clone(), !large_file.is_tried);
            leaps = is_candidate && is_leap && large_file.leaps == LEAPS;
        }
        if let Some(stream) = stream.filter(|stream| stream.node == node)
            && let Some(bytes) = stream.read(range).await
        {
            return Ok(bytes);
        }
        if leaps {
            let s = Arc::clone(self);
            // In a blocking thread: reading the process's maps may wait for the page fault that
            // caused this read.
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
        let inode = InodeId::of_number(node);
        let (Ok(reader), bytes_max) = (self.fs.reader(file), available_bytes() / 5 * 4) else {
            return;
        };
        let mut files = lock(&self.models.files);
        let Some(large_file) = files.get_mut(&inode).filter(|w| !w.is_tried && w.stream.is_none())
        else {
            return;
        };
        large_file.is_tried = true;
        // A larger file would push its own first pages out of the memory.
        let size = large_file.size;
        let fits = |streamed: u64| streamed.checked_add(size).filter(|all| *all <= bytes_max);
        // Under the lock: a later open for writing finds the stream, and stops it.
        if !reader.is_unchanged(size)
            || self.models.streamed_bytes.fetch_update(SeqCst, SeqCst, fits).is_err()
        {
            return;
        }
        let (blocks, is_stopped) = Default::default();
        let connection = Arc::clone(&self.kernel.connection);
        let stores = Arc::clone(&self.models.stores);
        let stream =
            Arc::new(Stream { node, size, reader, connection, blocks, is_stopped, stores });
        large_file.stream = Some(Arc::clone(&stream));
        let s = Arc::clone(self);
        self.runtime.spawn(async move {
            stream.run(&s.models.window).await;
            s.models.streamed_bytes.fetch_sub(size, SeqCst);
            let next = lock(&s.models.next_shards).get(&inode).cloned();
            if let Some((dir, name)) = next.filter(|_| !stream.is_stopped.load(SeqCst))
                && let Err(e) = s.prefetch(dir, &name).await
            {
                tracing::debug!(error = %e, "could not fetch a model's next shard");
            }
        });
    }

    /// Tells the kernel that a file has at least this size, by a store of its last byte: the kernel
    /// ignores a store of no bytes. A page fault asks for no attributes, so after a short read a
    /// mapping would get SIGBUS in bytes that were written since.
    ///
    /// Does nothing if the file is open for writing: a mapping may have changed that byte.
    pub(crate) async fn store_last_byte(&self, file: &Attr, last: u8) {
        let _storing = self.models.stores.begin(file.inode).await;
        if !self.fs.has_writer(file.inode) {
            let connection = Arc::clone(&self.kernel.connection);
            let (node, at) = (file_node(file), file.size - 1);
            // In a blocking thread: the kernel may wait for a read that this process serves.
            let store = move || connection.device.store(node, at, &[last]);
            let _ = tokio::task::spawn_blocking(store).await;
        }
    }

    /// Has the nodes fetch a file. The kernel can't take pages of a file that it doesn't know.
    async fn prefetch(&self, dir: InodeId, name: &[u8]) -> Result<()> {
        let inode = self.fs.lookup(dir, name).await?.inode;
        if lock(&self.models.files).get(&inode).is_some_and(|large_file| large_file.is_tried) {
            return Ok(());
        }
        let file = self.fs.open(inode, OpenFlags::default()).await?.handle;
        let fetched = async { self.fs.reader(file)?.prefetch().await }.await;
        self.fs.release(file).await.and(fetched)
    }
}

impl Stream {
    /// Returns when all blocks were begun.
    async fn run(self: &Arc<Self>, window: &Arc<Semaphore>) {
        for number in 0..self.size.div_ceil(BLOCK_BYTES) {
            let Ok(permit) = Arc::clone(window).acquire_owned().await else { return };
            if self.is_stopped.load(SeqCst) {
                return;
            }
            let mut blocks = lock(&self.blocks);
            if !blocks.begun.remove(&number) {
                self.begin(&mut blocks, number, Some(permit));
            }
            blocks.next = number + 1;
        }
    }

    fn range_of(&self, number: u64) -> Range<u64> {
        number * BLOCK_BYTES..self.size.min((number + 1) * BLOCK_BYTES)
    }

    /// Fetches a block, and stores the parts that the kernel has not asked for.
    fn begin(
        self: &Arc<Self>,
        blocks: &mut Blocks,
        number: u64,
        permit: Option<OwnedSemaphorePermit>,
    ) {
        let (reader, range, stream) =
            (self.reader.clone(), self.range_of(number), Arc::clone(self));
        let fetch = {
            let range = range.clone();
            async move { reader.read(range).await }.boxed().shared()
        };
        blocks.in_flight.insert(number, Block { fetch: fetch.clone(), asked: Vec::new() });
        tokio::spawn(async move {
            let bytes =
                fetch.await.ok().filter(|bytes| bytes.len() as u64 == range.end - range.start);
            let storing = stream.stores.begin(InodeId::of_number(stream.node)).await;
            // In a blocking thread: the kernel may wait for a read that this process serves.
            tokio::task::spawn_blocking(move || {
                let asked =
                    lock(&stream.blocks).in_flight.get(&number).map(|block| block.asked.clone());
                let store = |bytes: Bytes| {
                    without(range.clone(), asked.unwrap_or_default()).into_iter().all(|part| {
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

    /// The bytes of a read. `None`: the stream has passed them, or has failed.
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
                if number >= blocks.next && blocks.begun.insert(number) {
                    self.begin(&mut blocks, number, None);
                }
                let fetch = blocks.in_flight.get_mut(&number).map(|block| {
                    block.asked.push(part.clone());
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
        // A short read would tell the kernel that the file ends there.
        let is_whole = bytes.len() as u64 == range.end - range.start;
        (is_whole
            || range.start + bytes.len() as u64 == self.size && self.reader.is_unchanged(self.size))
        .then_some(bytes)
    }
}

/// The parts of a range that are in none of the others.
fn without(range: Range<u64>, mut others: Vec<Range<u64>>) -> Vec<Range<u64>> {
    others.sort_by_key(|other| other.start);
    let (mut parts, mut at) = (Vec::new(), range.start);
    for other in others.into_iter().chain(std::iter::once(range.end..range.end)) {
        parts.extend((at < other.start).then_some(at..other.start));
        at = at.max(other.end);
    }
    parts
}

/// Whether a file begins like one of safetensors, GGUF, or `torch.save`.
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

/// The name after one such as `model-00001-of-00004.safetensors`.
fn next_shard(name: &[u8]) -> Option<Vec<u8>> {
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

/// Memory for pages: what the machine has free, and at most the limit of this process's cgroup.
fn available_bytes() -> u64 {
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
        let next =
            |name: &str| next_shard(name.as_bytes()).map(|n| String::from_utf8(n).expect("text"));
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
        assert_eq!(without(10..90, vec![50..60, 20..30, 25..40]), [10..20, 40..50, 60..90]);
        assert!(without(10..90, vec![50..90, 10..50]).is_empty());
    }
}
