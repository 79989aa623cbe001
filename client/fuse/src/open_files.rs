//! Records which files the kernel has open, how it has opened them, and which size it knows.
//!
//! `coherence.rs` needs that to keep the page cache right when bytes reach a file by another way
//! (docs/change/PROTOCOL.md, R256). The table is keyed by FUSE node id, because the kernel
//! has one page cache and one size for each node. It does no I/O.

use crate::nodes::possible_fuse_node_ids;
use crate::processes::ThreadWatch;
use bytes::Bytes;
use ebb_client::{FileHandle, InodeId};
use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Maximum number of threads that are remembered as readers of one file's end. A further thread
/// counts as [`UNKNOWN_THREAD`].
const READING_THREADS_PER_FILE_MAX: usize = 256;
/// Maximum number of a file's refused reads that are remembered.
const REFUSED_READS_PER_FILE_MAX: usize = 64;
/// Assumed upper bound on the time in which a reply takes effect in the kernel, or a read reaches
/// the mount.
pub(crate) const KERNEL_DELAY_MAX: Duration = Duration::from_millis(100);
/// The thread id that the kernel sends for a caller in another PID namespace.
pub(crate) const UNKNOWN_THREAD: u32 = 0;
/// The flag of the open with which execve(2) reads a program (`__FMODE_EXEC` in `linux/fs.h`).
const FMODE_EXEC: i32 = 0x20;

/// A read that has asked for a file's size, and may not have ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadAtEnd {
    pub(crate) got_size_at: Instant,
    /// How many reads its thread had finished before, if that is known.
    pub(crate) earlier_read_count: Option<u64>,
}

/// The last [`ReadAtEnd`] of each thread, by the thread's id.
pub(crate) type ReadingThreads = BTreeMap<u32, ReadAtEnd>;

/// How the kernel has opened a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KernelOpen {
    /// Only such an open can read pages or map them.
    pub(crate) may_read: bool,
    pub(crate) may_write: bool,
    /// Whether read(2) and write(2) bypass the page cache. A mapping never does.
    pub(crate) is_direct: bool,
    /// Whether execve(2) may have made this open. It then lasts as long as the program runs.
    pub(crate) is_exec: bool,
}

impl KernelOpen {
    /// An open with the open(2) `flags`.
    pub(crate) fn new(flags: i32, is_direct: bool) -> Self {
        let mode = flags & libc::O_ACCMODE;
        Self {
            may_read: mode != libc::O_WRONLY,
            may_write: mode != libc::O_RDONLY,
            is_direct,
            is_exec: flags & FMODE_EXEC != 0,
        }
    }

    /// What must be assumed of an open that an earlier server process has answered, until a direct
    /// write shows more. `mode` has the file's permission bits.
    pub(crate) fn inherited(handle: FileHandle, mode: u32) -> Self {
        let may_write = handle.is_for_writing();
        let is_exec = !may_write && mode & 0o111 != 0;
        Self { may_read: true, may_write, is_direct: false, is_exec }
    }
}

/// A write that replaces bytes of a file, and has bypassed the page cache. Its bytes are laid over
/// each writeback of its pages, as long as this value exists.
pub(crate) struct DirectOverwrite {
    pub(crate) offset: u64,
    pub(crate) data: Bytes,
}

impl DirectOverwrite {
    fn apply_to(&self, offset: u64, pages: &mut Cow<'_, [u8]>) {
        let start = offset.max(self.offset);
        let end = (offset + pages.len() as u64).min(self.offset + self.data.len() as u64);
        let overlap = |base| (start - base) as usize..(end - base) as usize;
        if start < end {
            pages.to_mut()[overlap(offset)].copy_from_slice(&self.data[overlap(self.offset)]);
        }
    }
}

#[derive(Default)]
struct KernelOpenFile {
    opens: BTreeMap<FileHandle, KernelOpen>,
    /// The size in bytes that the kernel has, or will have when its running calls have ended.
    size: u64,
    /// How often `size` was set by a truncate or the like. That ends a [`Growth`].
    resize_count: u64,
    /// Whether the file has had a [`Growth`] since it was opened.
    has_grown: bool,
    /// Whether the file has become shorter since its last [`Growth`].
    has_shrunk: bool,
    /// The largest size in bytes that the kernel may have. No page has false zeros below it.
    size_max: u64,
    /// Whether an earlier server process may have given the kernel a larger size.
    is_size_inherited: bool,
    /// Whether an earlier server process has answered an open, which may have had another node.
    has_inherited_open: bool,
    /// When the mount last made the kernel change or drop the file's attributes.
    attrs_changed_at: Option<Instant>,
    /// The ranges of the reads that were refused since then. The kernel had locked their pages, so
    /// a further read of these has begun after the refusal.
    refused_ranges: Vec<Range<u64>>,
    /// The new size of a settled [`Growth`], if that was the last change. The kernel takes the size
    /// from each read that gets this far, or has no larger one.
    settled_growth_size: Option<u64>,
    /// Each [`ShortRead`] has a clone.
    short_reads: Arc<()>,
    /// The lowest offset at which a short read has ended, since the file last had none.
    short_read_end_min: u64,
    /// Whether a read(2) has asked for the file's size.
    was_read_at_end: bool,
    reading_threads: ReadingThreads,
    overwrites: Vec<Weak<DirectOverwrite>>,
    /// While reads of the file's last page wait for a [`Growth`]: the old size, and the thread that
    /// carries the growth out.
    read_barrier: Option<(u64, Weak<ThreadWatch>)>,
    growth_lock: Arc<tokio::sync::Mutex<()>>,
    page_drop_lock: Arc<tokio::sync::Mutex<()>>,
    /// Whether a drop of all pages is due for an append, and hasn't begun.
    is_page_drop_queued: bool,
}

impl KernelOpenFile {
    fn set_size(&mut self, size: u64) {
        self.has_shrunk |= size < self.size;
        self.size = size;
    }

    fn has_short_reads(&self) -> bool {
        Arc::strong_count(&self.short_reads) > 1
    }

    fn was_refused(&self, range: &Range<u64>) -> bool {
        self.refused_ranges.iter().any(|other| other.start < range.end && range.start < other.end)
    }

    /// Returns the former [`Self::size_max`].
    fn record_attr_change(&mut self, size: u64) -> u64 {
        let former = self.size_max;
        (self.size_max, self.attrs_changed_at) = (former.max(size), Some(Instant::now()));
        self.refused_ranges.clear();
        self.settled_growth_size = None;
        former
    }

    /// Whether each change of the attributes had reached the kernel when it began a request that
    /// has arrived at `time`.
    fn was_settled_at(&self, time: Instant) -> bool {
        self.attrs_changed_at.is_none_or(|at| at + KERNEL_DELAY_MAX <= time)
    }

    fn is_settled(&self) -> bool {
        !self.has_short_reads() && self.was_settled_at(Instant::now())
    }

    fn may_use_pages(&self) -> bool {
        self.opens.values().any(|open| open.may_read)
    }
}

/// A rise of a file's size that the kernel must learn while programs may use the file's pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Growth {
    pub(crate) old_size: u64,
    pub(crate) new_size: u64,
    /// An open through which the mount can read the new bytes.
    pub(crate) handle: FileHandle,
    /// Whether this is the first growth since the file was opened.
    pub(crate) is_first: bool,
    /// Whether the file has become shorter since its last growth.
    pub(crate) follows_shrink: bool,
    /// The time of the growth's first change, if all earlier changes had reached the kernel.
    settled_at: Option<Instant>,
    resize_count: u64,
}

/// A read that has ended below the kernel's size. While this value exists, changes of the kernel's
/// attributes wait ([`crate::truncates`]).
pub(crate) struct ShortRead {
    /// When these attributes were last changed before that.
    pub(crate) attrs_changed_at: Option<Instant>,
    /// Whether they are unchanged since the kernel began the read, so that it will take the size.
    pub(crate) is_trusted: bool,
    /// Whether the file had no other short read, which a drop of pages would disturb.
    pub(crate) is_alone: bool,
    pub(crate) was_read_at_end: bool,
    _counted: Arc<()>,
}

/// The files that the kernel has open, by FUSE node id.
#[derive(Default)]
pub(crate) struct KernelOpenFiles(Mutex<HashMap<u64, KernelOpenFile>>);

impl KernelOpenFiles {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, KernelOpenFile>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with_file<T>(&self, node: u64, f: impl FnOnce(&mut KernelOpenFile) -> T) -> Option<T> {
        self.lock().get_mut(&node).map(f)
    }

    /// Records an open, before its reply. `size` is the kernel's size of the file, and counts only
    /// for the file's first open. Returns whether this is that one.
    pub(crate) fn record_open(
        &self,
        node: u64,
        handle: FileHandle,
        open: KernelOpen,
        size: u64,
    ) -> bool {
        let new = || KernelOpenFile { size, size_max: size, ..KernelOpenFile::default() };
        let mut files = self.lock();
        let opens = &mut files.entry(node).or_insert_with(new).opens;
        opens.insert(handle, open);
        opens.len() == 1
    }

    /// Corrects what is recorded of an open ([`KernelOpen::inherited`]).
    pub(crate) fn update_open(&self, node: u64, handle: FileHandle, open: KernelOpen) {
        self.with_file(node, |file| file.opens.get_mut(&handle).map(|known| *known = open));
    }

    /// Records the end of an open. After the file's last open, returns the kernel's size.
    pub(crate) fn record_close(&self, node: u64, handle: FileHandle) -> Option<u64> {
        let mut files = self.lock();
        let opens = &mut files.get_mut(&node)?.opens;
        opens.remove(&handle);
        if opens.is_empty() { files.remove(&node).map(|file| file.size) } else { None }
    }

    /// Whether the file may be a program that runs on this machine.
    pub(crate) fn is_running(&self, node: u64) -> bool {
        self.with_file(node, |file| file.opens.values().any(|open| open.is_exec)).unwrap_or(false)
    }

    /// Whether a program may read or map pages of the file now.
    pub(crate) fn may_use_pages(&self, node: u64) -> bool {
        self.with_file(node, |file| file.may_use_pages()).unwrap_or(false)
    }

    /// Whether the file has grown past its pages since it was opened. The kernel must then not
    /// cache its attributes, so that each thread that reads at the file's end becomes known.
    pub(crate) fn has_grown(&self, node: u64) -> bool {
        self.with_file(node, |file| file.has_grown).unwrap_or(false)
    }

    /// Records a call with which the kernel extends the file to `size` bytes, and keeps its pages
    /// right by itself. Must be called before the client has the new size. Returns the former size,
    /// for [`Self::lower_size`] if the call fails.
    pub(crate) fn record_extension(&self, node: u64, size: u64) -> u64 {
        let extend = |file: &mut KernelOpenFile| {
            let former = file.size;
            file.size = former.max(size);
            former
        };
        self.with_file(node, extend).unwrap_or(u64::MAX)
    }

    /// Records that the kernel takes `size` as the file's size, whatever it had before.
    pub(crate) fn record_resize(&self, node: u64, size: u64) {
        self.with_file(node, |file| {
            file.set_size(size);
            file.resize_count += 1;
        });
    }

    /// Records that the file has at most `size` bytes, as after another client's truncate.
    pub(crate) fn lower_size(&self, node: u64, size: u64) {
        self.with_file(node, |file| file.set_size(file.size.min(size)));
    }

    /// The largest size in bytes that the kernel may have.
    pub(crate) fn size_max(&self, node: u64) -> u64 {
        self.with_file(node, |file| file.size_max).unwrap_or(0)
    }

    /// Records that the kernel's size is at most `size` bytes.
    pub(crate) fn lower_size_max(&self, node: u64, size: u64) {
        self.with_file(node, |file| {
            (file.size_max, file.is_size_inherited) = (file.size_max.min(size), false);
            file.refused_ranges.clear();
        });
    }

    /// Records that an earlier server process has given the kernel its size.
    pub(crate) fn mark_size_as_inherited(&self, node: u64) {
        self.with_file(node, |file| {
            (file.is_size_inherited, file.has_inherited_open) = (true, true)
        });
    }

    /// Returns `node`, and the other nodes of its file whose pages a program may be using. Pages of
    /// the remaining nodes are dropped at their next open.
    pub(crate) fn nodes_in_use(&self, node: u64) -> Vec<u64> {
        let mut nodes = Vec::from_iter(possible_fuse_node_ids(InodeId::from_st_ino(node)));
        let files = self.lock();
        if !nodes.iter().any(|node| files.get(node).is_some_and(|file| file.has_inherited_open)) {
            nodes.retain(|other| *other == node || files.contains_key(other));
        }
        nodes
    }

    /// Records that such a size is at least `size` bytes. `false`: the size isn't inherited.
    pub(crate) fn try_raise_inherited_size_max(&self, node: u64, size: u64) -> bool {
        let raise = |file: &mut KernelOpenFile| {
            file.is_size_inherited.then(|| file.size_max = file.size_max.max(size))
        };
        self.with_file(node, raise).flatten().is_some()
    }

    /// When the mount last made the kernel change or drop the file's attributes.
    pub(crate) fn attrs_changed_at(&self, node: u64) -> Option<Instant> {
        self.with_file(node, |file| file.attrs_changed_at)?
    }

    /// Records a reply or notification that changes or drops the kernel's attributes, and may raise
    /// its size to `size` bytes. Returns the former [`Self::size_max`].
    pub(crate) fn record_attr_change(&self, node: u64, size: u64) -> u64 {
        self.with_file(node, |file| file.record_attr_change(size)).unwrap_or(size)
    }

    /// Like [`Self::record_attr_change`]. `None`: the change must wait for a [`ShortRead`].
    pub(crate) fn try_record_attr_change(&self, node: u64, size: u64) -> Option<u64> {
        let record = |file: &mut KernelOpenFile| {
            (!file.has_short_reads()).then(|| file.record_attr_change(size))
        };
        self.with_file(node, record).unwrap_or(Some(size))
    }

    /// Whether the file has no [`ShortRead`], and all changes have reached the kernel.
    pub(crate) fn are_attrs_settled(&self, node: u64) -> bool {
        self.with_file(node, |file| file.is_settled()).unwrap_or(true)
    }

    /// Records the first change of `growth`, which makes it *settled*. Returns `false`, and records
    /// nothing, unless [`Self::are_attrs_settled`].
    pub(crate) fn try_settle_growth(&self, node: u64, growth: &mut Growth) -> bool {
        let settle = |file: &mut KernelOpenFile| {
            if file.is_settled() {
                file.record_attr_change(0);
                (growth.settled_at, file.short_read_end_min) = (file.attrs_changed_at, u64::MAX);
            }
        };
        self.with_file(node, settle);
        growth.settled_at.is_some()
    }

    /// Records that the read of `range` is refused.
    pub(crate) fn record_refusal(&self, node: u64, range: Range<u64>) {
        self.with_file(node, |file| {
            file.refused_ranges.truncate(REFUSED_READS_PER_FILE_MAX - 1);
            file.refused_ranges.insert(0, range);
        });
    }

    /// If a read of `range` repeats a refused one, returns a value that counts as a [`ShortRead`].
    /// So a slow answer needn't be refused again. A read of a settled growth's page counts, too.
    pub(crate) fn begin_repeated_read(&self, node: u64, range: Range<u64>) -> Option<Arc<()>> {
        self.with_file(node, |file| {
            let is_repeated = file.has_short_reads() && file.was_refused(&range)
                || file.settled_growth_size.is_some_and(|size| range.contains(&(size - 1)));
            is_repeated.then(|| Arc::clone(&file.short_reads))
        })?
    }

    /// Whether another read may be about to bring the kernel's size below the offset `end`.
    pub(crate) fn expects_short_read_before(&self, node: u64, end: u64) -> bool {
        let expects = |file: &mut KernelOpenFile| {
            end < file.size_max
                && (file.has_short_reads() && file.short_read_end_min < end
                    || file.settled_growth_size.is_some_and(|size| size < end))
        };
        self.with_file(node, expects).unwrap_or(false)
    }

    /// Records that a read of `range` has found the file's end at the offset `end`. That ends a
    /// [`Growth`]. `None`: the kernel's size isn't larger.
    pub(crate) fn begin_short_read(
        &self,
        node: u64,
        range: Range<u64>,
        end: u64,
        arrived_at: Instant,
    ) -> Option<ShortRead> {
        self.with_file(node, |file| {
            let is_trusted = file.was_refused(&range)
                || file.settled_growth_size.is_some_and(|size| size <= end)
                || file.was_settled_at(arrived_at);
            (end < file.size_max).then(|| {
                file.set_size(file.size.min(end));
                file.resize_count += 1;
                let is_alone = !file.has_short_reads();
                file.short_read_end_min =
                    if is_alone { end } else { file.short_read_end_min.min(end) };
                if is_trusted && end == range.start && end > 0 {
                    // The file may end earlier. The kernel takes this size, and then ignores the
                    // right one from a read that is under way.
                    file.record_attr_change(0);
                }
                ShortRead {
                    attrs_changed_at: file.attrs_changed_at,
                    is_trusted,
                    is_alone,
                    was_read_at_end: file.was_read_at_end,
                    _counted: Arc::clone(&file.short_reads),
                }
            })
        })?
    }

    /// Records the size in a reply. The kernel ignores a reply that a write has overtaken, so a
    /// smaller size counts only if the file has no writer.
    pub(crate) fn record_sent_size(&self, node: u64, size: u64) {
        self.with_file(node, |file| {
            // A reply with the short read's size does that read's work. It must not make the mount
            // forget a refusal, because a program would get the error of a second one.
            let has_trusted_reads = file.has_short_reads()
                || !file.refused_ranges.is_empty()
                || file.settled_growth_size.is_some();
            if size > file.size || !has_trusted_reads {
                file.record_attr_change(size);
            }
            if size > file.size && !file.may_use_pages()
                || size < file.size && !file.opens.values().any(|open| open.may_write)
            {
                file.set_size(size);
            }
        });
    }

    /// Records a write up to the offset `end` that has bypassed the page cache. Returns the
    /// kernel's size before the write if a program may use the file's pages, and else `None`.
    pub(crate) fn record_direct_write(&self, node: u64, end: u64) -> Option<u64> {
        self.with_file(node, |file| {
            if !file.may_use_pages() {
                file.size = file.size.max(end);
                return None;
            }
            Some(file.size)
        })?
    }

    /// Records that `thread` gets the file's size for a read through `handle`.
    pub(crate) fn record_reading_thread(
        &self,
        node: u64,
        handle: FileHandle,
        thread: u32,
        read: ReadAtEnd,
    ) {
        self.with_file(node, |file| {
            if file.opens.get(&handle).is_none_or(|open| !open.is_direct) {
                file.was_read_at_end = true;
                let is_full = file.reading_threads.len() >= READING_THREADS_PER_FILE_MAX;
                let thread = if is_full { UNKNOWN_THREAD } else { thread };
                file.reading_threads.insert(thread, read);
            }
        });
    }

    /// Returns the threads that [`Self::record_reading_thread`] has recorded, and forgets them.
    /// `None`: no open of the file reads through the page cache.
    pub(crate) fn take_reading_threads(&self, node: u64) -> Option<ReadingThreads> {
        self.with_file(node, |file| {
            let has_readers = file.opens.values().any(|open| open.may_read && !open.is_direct);
            has_readers.then_some(std::mem::take(&mut file.reading_threads))
        })?
    }

    /// Records again `threads` from [`Self::take_reading_threads`] that may still be reading.
    pub(crate) fn keep_reading_threads(&self, node: u64, threads: ReadingThreads) {
        self.with_file(node, |file| {
            let newer = std::mem::replace(&mut file.reading_threads, threads);
            file.reading_threads.extend(newer);
        });
    }

    /// Returns the lock that lets one drop of all of a file's pages run at a time.
    pub(crate) fn page_drop_lock(&self, node: u64) -> Arc<tokio::sync::Mutex<()>> {
        self.with_file(node, |file| Arc::clone(&file.page_drop_lock)).unwrap_or_default()
    }

    /// Records whether a drop of all pages is due and hasn't begun. Returns the former value.
    pub(crate) fn swap_page_drop_queued(&self, node: u64, is_queued: bool) -> bool {
        self.with_file(node, |file| std::mem::replace(&mut file.is_page_drop_queued, is_queued))
            .unwrap_or(false)
    }

    /// Returns the lock that lets one [`Growth`] of the file run at a time. `None`: the kernel may
    /// learn `size` from any reply.
    pub(crate) fn growth_lock(&self, node: u64, size: u64) -> Option<Arc<tokio::sync::Mutex<()>>> {
        self.with_file(node, |file| {
            (size > file.size && file.may_use_pages()).then(|| Arc::clone(&file.growth_lock))
        })?
    }

    /// Begins the file's growth to `new_size` bytes, unless the kernel has that size already. The
    /// caller must hold [`Self::growth_lock`].
    pub(crate) fn begin_growth(&self, node: u64, new_size: u64) -> Option<Growth> {
        self.with_file(node, |file| {
            let handle = *file.opens.keys().next().filter(|_| new_size > file.size)?;
            let is_first = !std::mem::replace(&mut file.has_grown, true);
            Some(Growth {
                old_size: file.size,
                new_size,
                handle,
                is_first,
                follows_shrink: file.has_shrunk,
                settled_at: None,
                resize_count: file.resize_count,
            })
        })?
    }

    /// Records the growth's new size. Returns `false`, and records nothing, if a truncate or a
    /// write has overtaken the growth.
    pub(crate) fn try_finish_growth(&self, node: u64, growth: &Growth) -> bool {
        let finish = |file: &mut KernelOpenFile| {
            let is_current =
                file.resize_count == growth.resize_count && file.size < growth.new_size;
            if is_current {
                (file.size, file.has_shrunk) = (growth.new_size, false);
                let is_settled =
                    growth.settled_at.is_some_and(|at| Some(at) == file.attrs_changed_at);
                file.record_attr_change(growth.new_size);
                file.settled_growth_size = is_settled.then_some(growth.new_size);
            }
            is_current
        };
        self.with_file(node, finish).unwrap_or(false)
    }

    /// Makes reads of the page at the file's `old_size` wait for `thread`, until that value is
    /// dropped.
    pub(crate) fn set_read_barrier(&self, node: u64, old_size: u64, thread: &Arc<ThreadWatch>) {
        self.with_file(node, |file| file.read_barrier = Some((old_size, Arc::downgrade(thread))));
    }

    /// Returns the thread for which a read of `range` must wait ([`Self::set_read_barrier`]).
    pub(crate) fn read_barrier(&self, node: u64, range: Range<u64>) -> Option<Weak<ThreadWatch>> {
        let (old_size, thread) = self.with_file(node, |file| file.read_barrier.clone())??;
        (range.contains(&old_size) && thread.strong_count() > 0).then_some(thread)
    }

    /// Lays `write` over the file's writebacks, until the returned value is dropped.
    #[must_use]
    pub(crate) fn add_overwrite(&self, node: u64, write: DirectOverwrite) -> Arc<DirectOverwrite> {
        let write = Arc::new(write);
        self.with_file(node, |file| {
            file.overwrites.retain(|write| write.strong_count() > 0);
            file.overwrites.push(Arc::downgrade(&write));
        });
        write
    }

    /// Returns the `pages` that the kernel writes back at `offset`, with the file's overwrites.
    pub(crate) fn apply_overwrites<'a>(
        &self,
        node: u64,
        offset: u64,
        pages: &'a [u8],
    ) -> Cow<'a, [u8]> {
        let mut pages = Cow::Borrowed(pages);
        for write in self.with_file(node, |file| file.overwrites.clone()).unwrap_or_default() {
            write.upgrade().inspect(|write| write.apply_to(offset, &mut pages));
        }
        pages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: u64 = 7;
    const READER: KernelOpen =
        KernelOpen { may_read: true, may_write: false, is_direct: false, is_exec: false };
    const APPENDER: KernelOpen =
        KernelOpen { may_read: false, may_write: true, is_direct: true, is_exec: false };

    #[test]
    fn a_file_needs_a_growth_only_while_a_program_may_use_its_pages() {
        let files = KernelOpenFiles::default();
        files.record_open(NODE, FileHandle(1), APPENDER, 10);
        assert_eq!(files.record_direct_write(NODE, 20), None);
        assert!(files.growth_lock(NODE, 30).is_none());
        files.record_open(NODE, FileHandle(2), READER, 0);
        assert!(files.growth_lock(NODE, 20).is_none(), "the kernel has that size");
        assert_eq!(files.record_direct_write(NODE, 30), Some(20));
        files.record_sent_size(NODE, 30);
        assert!(files.growth_lock(NODE, 30).is_some(), "a reply is no growth");
        assert_eq!(files.record_close(NODE, FileHandle(2)), None);
        assert!(files.growth_lock(NODE, 30).is_none());
        assert_eq!(files.record_close(NODE, FileHandle(1)), Some(20));
        assert!(files.lock().is_empty());
    }

    #[test]
    fn a_truncate_or_a_write_ends_a_growth() {
        let overtakers: [fn(&KernelOpenFiles); 2] =
            [|files| files.record_resize(NODE, 10), |files| _ = files.record_extension(NODE, 20)];
        for overtake in overtakers {
            let files = KernelOpenFiles::default();
            files.record_open(NODE, FileHandle(1), READER, 10);
            let growth = files.begin_growth(NODE, 20).expect("a growth");
            overtake(&files);
            assert!(!files.try_finish_growth(NODE, &growth));
        }
    }

    #[test]
    fn a_read_of_a_settled_growths_page_is_trusted_until_another_change() {
        let is_trusted = |before: fn(&KernelOpenFiles), after: fn(&KernelOpenFiles), end| {
            let files = KernelOpenFiles::default();
            files.record_open(NODE, FileHandle(1), READER, 4_000);
            files.lower_size(NODE, 0);
            let mut growth = files.begin_growth(NODE, 1_000).expect("a growth");
            assert!(files.try_settle_growth(NODE, &mut growth));
            before(&files);
            let arrived_at = Instant::now();
            assert!(files.try_finish_growth(NODE, &growth));
            files.record_sent_size(NODE, 1_000);
            after(&files);
            files.begin_short_read(NODE, 0..4_096, end, arrived_at).expect("short").is_trusted
        };
        let (nothing, change) = (
            |_: &_| (),
            |files: &KernelOpenFiles| {
                files.record_attr_change(NODE, 0);
            },
        );
        assert!(is_trusted(nothing, nothing, 1_000));
        assert!(!is_trusted(nothing, nothing, 500), "the store may have raised the size");
        assert!(!is_trusted(change, nothing, 1_000));
        assert!(!is_trusted(nothing, change, 1_000));
    }

    #[test]
    fn a_writeback_gets_the_bytes_of_a_running_overwrite() {
        let files = KernelOpenFiles::default();
        files.record_open(NODE, FileHandle(1), READER, 0);
        let write = files.add_overwrite(NODE, DirectOverwrite { offset: 102, data: "abc".into() });
        assert_eq!(*files.apply_overwrites(NODE, 100, b"mmmm"), *b"mmab");
        assert_eq!(*files.apply_overwrites(NODE, 104, b"mmmm"), *b"cmmm");
        drop(write);
        assert_eq!(*files.apply_overwrites(NODE, 100, b"mmmm"), *b"mmmm");
    }
}
