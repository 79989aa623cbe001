//! Keeps the kernel's page cache right when bytes reach a file without passing through it: by a
//! direct write of this mount, or from another client (docs/change/PROTOCOL.md, R256).
//!
//! A file's last page has zeros beyond the file's size. The kernel raises the size before it drops
//! that page, so a reader would get the zeros, and a mapping would write them back. To prevent
//! that, the mount raises the size itself, before any reply with the new size:
//!
//! 1. It drops the last page. From now on, the kernel gets that page with the new bytes.
//! 2. It waits for readers that may still have the old page. A reader takes the page first, and
//!    the size next, and can lose its processor in between.
//! 3. It stores the file's last byte in the page cache. That raises the kernel's size. Then it
//!    drops that page, too.
//!
//! The kernel gets the last page only after step 3 has raised the size. Otherwise a writeback would
//! clear the new bytes in that page, and a mapping that has seen them could get SIGBUS in the next.

use crate::kernel::{Device, ReadWriteArgs};
use crate::kernel_cache::REPLY_DELIVERY_DELAY_MAX;
use crate::open_files::{DirectOverwrite, ReadAtEnd, UNKNOWN_THREAD};
use crate::processes::{ThreadActivity, ThreadWatch, finished_read_count, is_thread_visible};
use crate::shim::MountState;
use crate::threads::{PAGE_THREADS, POLLING_THREADS};
use crate::truncates::{
    begin_attr_change, wait_for_attr_change, wait_for_short_read, wait_until_settled,
};
use bytes::Bytes;
use ebb_client::{Attr, FileHandle, InodeId, Result};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How long a growth waits for the file's last byte. After that time the mount only drops the last
/// page, so that a `stat` doesn't wait for a silent data node.
const LAST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of growths before one reply, if truncates overtake them.
const GROWTHS_PER_REPLY_MAX: usize = 4;
/// How long the mount waits for a thread that is ready to run, but gets no processor.
pub(crate) const STARVED_THREAD_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the state of a thread is read, in a wait for that thread.
const THREAD_POLL_INTERVAL: Duration = Duration::from_micros(50);
/// How long a growth waits for a reader in another PID namespace, whose state the mount can't see.
/// Each append to a file that such a thread follows may wait this long.
pub(crate) const UNKNOWN_READER_DELAY: Duration = Duration::from_millis(1);

/// Delays a read of a file's last page, until the thread `growth` has raised the kernel's size.
///
/// The kernel has locked the page for this read, so the thread may block on it. If it does so in
/// step 1, it drops the page afterwards. If it does so in step 3, the size is raised already.
pub(crate) async fn wait_at_read_barrier(growth: Weak<ThreadWatch>) {
    let is_at_work = move || {
        let activity = growth.upgrade().and_then(|thread| thread.activity());
        activity.is_some_and(|thread| !thread.is_blocked_in_kernel)
    };
    let deadline = Instant::now() + 2 * STARVED_THREAD_TIMEOUT;
    let wait = move || {
        while is_at_work() && Instant::now() < deadline {
            std::thread::sleep(THREAD_POLL_INTERVAL);
        }
    };
    POLLING_THREADS.run(wait).await;
}

#[derive(PartialEq, Eq)]
enum ReaderState {
    /// The thread sleeps, perhaps still in its read.
    Sleeps,
    /// The thread has ended its read, or can't be waited for any longer.
    Done,
}

/// Blocks while `thread` is ready to run, and nothing shows that it has got further in its `read`.
fn wait_for_reader(thread: u32, earlier_read_count: Option<u64>, deadline: Instant) -> ReaderState {
    let has_finished =
        || earlier_read_count.is_some_and(|count| finished_read_count(thread) != Some(count));
    let watch = (!has_finished()).then(|| ThreadWatch::of_thread(thread)).flatten();
    let activity = || watch.as_ref().and_then(ThreadWatch::activity);
    let at_first = activity();
    let mut now = at_first;
    while let Some(ThreadActivity { is_runnable, .. }) = now {
        if !is_runnable {
            return ReaderState::Sleeps;
        } else if now != at_first || has_finished() || Instant::now() >= deadline {
            break;
        }
        std::thread::sleep(THREAD_POLL_INTERVAL);
        now = activity();
    }
    ReaderState::Done
}

/// Blocks until `thread` sleeps, or has used processor time.
pub(crate) fn wait_until_thread_has_run(thread: u32, deadline: Instant) {
    wait_for_reader(thread, None, deadline);
}

impl MountState {
    /// Must be called before a reply with the attributes `a`. If the file is open and has grown,
    /// gives the kernel the new size, and drops the file's pages as the kernel would. Replaces `a`
    /// if a truncate overtakes that, because the old size would uncover zeros.
    pub(crate) async fn prepare_kernel_for_size(self: &Arc<Self>, a: &mut Attr) {
        let node = self.file_nodes.current_node(a);
        for _ in 0..GROWTHS_PER_REPLY_MAX {
            if self.grow_in_kernel(node, a.size).await {
                self.kernel_cache.invalidate_pages(node).await;
            }
            if self.kernel_cache.open_files.growth_lock(node, a.size).is_none() {
                return;
            }
            match Box::pin(self.fs.getattr(a.inode)).await {
                Ok(newer) if self.file_nodes.current_node(&newer) == node => *a = newer,
                _ => return,
            }
        }
    }

    /// Returns `found` after [`Self::prepare_kernel_for_size`].
    pub(crate) async fn after_growth_in_kernel(
        self: &Arc<Self>,
        mut found: Result<Attr>,
    ) -> Result<Attr> {
        if let Ok(a) = &mut found {
            self.prepare_kernel_for_size(a).await;
        }
        found
    }

    /// Brings the page cache up to date after a direct write of `data` at `offset`, before the
    /// reply. `old_size` is the kernel's size before the write.
    pub(crate) async fn update_pages_after_direct_write(
        self: &Arc<Self>,
        node: u64,
        io: &ReadWriteArgs,
        (offset, data): (u64, Bytes),
        old_size: u64,
    ) -> Result<()> {
        let end = offset + data.len() as u64;
        if offset < old_size && io.is_append() {
            // Another client has truncated the file.
            self.kernel_cache.open_files.lower_size(node, offset);
        } else if offset < old_size {
            // The kernel has dropped these pages before it sent the write, but another open may
            // have read them again. A mapping's writeback of such a page must not undo the write.
            // So later writebacks get the new bytes, and earlier ones end before a second write.
            // That write has all bytes, because an open with O_TRUNC may come before it.
            let write =
                self.kernel_cache.open_files.add_overwrite(node, DirectOverwrite { offset, data });
            let drop_pages = || {
                let (s, length) = (Arc::clone(self), write.data.len() as u64);
                PAGE_THREADS.run(move || s.drop_pages(node, offset, length))
            };
            drop_pages().await;
            self.fs.write(io.file_handle, offset, &write.data).await?;
            drop_pages().await;
        }
        self.grow_in_kernel(node, end).await;
        Ok(())
    }

    /// Raises the kernel's size of an open file to `size` bytes. Returns `false` if that isn't
    /// needed.
    pub(crate) async fn grow_in_kernel(self: &Arc<Self>, node: u64, size: u64) -> bool {
        let files = &self.kernel_cache.open_files;
        let Some(lock) = files.growth_lock(node, size) else { return false };
        let _one_at_a_time = lock.lock().await;
        let Some(mut growth) = files.begin_growth(node, size) else { return false };
        // After another client's truncate, the kernel may still have a larger size (R262).
        let must_settle = growth.follows_shrink && size < files.size_max(node);
        if must_settle {
            wait_until_settled(|| files.are_attrs_settled(node)).await;
        }
        let read =
            async { self.fs.reader_without_readahead(growth.handle)?.read(size - 1..size).await };
        let last_byte = match tokio::time::timeout(LAST_BYTE_TIMEOUT, Box::pin(read)).await {
            // The file was truncated meanwhile.
            Ok(Ok(byte)) if byte.is_empty() => return false,
            Ok(Ok(byte)) => Some(byte),
            Ok(Err(_)) | Err(_) => None,
        };
        let s = Arc::clone(self);
        // Each step may wait for a read or a writeback that this process must answer.
        let steps = move || {
            let (files, this_thread) =
                (&s.kernel_cache.open_files, ThreadWatch::of_this_thread().map(Arc::new));
            let is_settled = must_settle && files.try_settle_growth(node, &mut growth);
            if !is_settled {
                begin_attr_change(files, node, 0);
            }
            if let Some(thread) = &this_thread {
                files.set_read_barrier(node, growth.old_size, thread);
            }
            s.device().invalidate_page_range(node, growth.old_size, 0);
            // A full last page has no zeros that the new size could uncover. But a reader may
            // still have a page from beyond the end, if the file was longer.
            let has_full_last_page =
                growth.old_size.is_multiple_of(rustix::param::page_size() as u64);
            if growth.follows_shrink || !has_full_last_page {
                s.wait_for_readers_of_dropped_page(node, growth.is_first);
            }
            if files.try_finish_growth(node, &growth)
                && let Some(byte) = last_byte
            {
                s.device().try_store_in_page_cache(node, size - 1, &byte);
                drop(this_thread);
                if is_settled {
                    wait_for_short_read(files, node, size);
                }
                // The store may have waited for its page until after a truncate. It may also have
                // left a page without bytes, which the kernel wouldn't read by a readahead (R262).
                s.drop_pages(node, size - 1, 1);
            }
        };
        PAGE_THREADS.run(steps).await.is_some()
    }

    /// Must be called before the reply to a program's write, which raises the kernel's size to the
    /// write's end. After another client's truncate, an append's bytes are before that offset, and
    /// no growth has led there. `real_end` is the offset at which they end.
    pub(crate) async fn prepare_kernel_for_write(
        self: &Arc<Self>,
        node: u64,
        io: &ReadWriteArgs,
        real_end: u64,
    ) {
        let (files, end) = (&self.kernel_cache.open_files, io.end_offset());
        if !io.is_direct() || !files.may_use_pages(node) {
            // The write may have a locked page, so it must not wait for one of the page threads.
            return wait_for_attr_change(files, node, end).await;
        }
        if end <= files.size_max(node) && files.try_record_attr_change(node, end).is_some() {
            return;
        }
        let s = Arc::clone(self);
        let prepare = move || {
            let files = &s.kernel_cache.open_files;
            for _ in 0..GROWTHS_PER_REPLY_MAX {
                let size_max = begin_attr_change(files, node, end);
                if end <= size_max {
                    return;
                }
                s.device().invalidate_page_range(node, size_max.min(real_end), 0);
                s.wait_for_readers_of_dropped_page(node, false);
            }
        };
        PAGE_THREADS.run(prepare).await;
    }

    /// Drops the pages of a byte range, and blocks meanwhile.
    fn drop_pages(&self, node: u64, offset: u64, length: u64) {
        begin_attr_change(&self.kernel_cache.open_files, node, 0);
        self.device().invalidate_page_range(node, offset, length);
    }

    /// Records that `thread` is about to get a file's size, for a read through `handle`.
    pub(crate) fn record_read_at_end(&self, node: u64, handle: FileHandle, thread: u32) {
        let files = &self.kernel_cache.open_files;
        let thread = if is_thread_visible(thread) { thread } else { UNKNOWN_THREAD };
        // Most files never grow, and their reads shouldn't pay for a look into /proc.
        let earlier_read_count =
            files.has_grown(node).then(|| finished_read_count(thread)).flatten();
        let read = ReadAtEnd { got_size_at: Instant::now(), earlier_read_count };
        files.record_reading_thread(node, handle, thread, read);
    }

    /// Blocks until no read(2) that began before the drop of the file's last page can still take
    /// the file's size.
    ///
    /// Such a read goes beyond the kernel's size, so it has asked the mount for the attributes,
    /// unless the kernel had them. A read doesn't sleep between the page and the size. So a thread
    /// is past that point if it has finished a read, sleeps now, or has used processor time.
    fn wait_for_readers_of_dropped_page(&self, node: u64, is_first_growth: bool) {
        let files = &self.kernel_cache.open_files;
        let Some(mut threads) = files.take_reading_threads(node) else { return };
        if is_first_growth && self.kernel_cache.may_have_cached_attrs(InodeId::from_st_ino(node)) {
            std::thread::sleep(REPLY_DELIVERY_DELAY_MAX);
        } else if threads.remove(&UNKNOWN_THREAD).is_some() {
            std::thread::sleep(UNKNOWN_READER_DELAY);
        }
        let deadline = Instant::now() + STARVED_THREAD_TIMEOUT;
        threads.retain(|thread, read| {
            // A thread that sleeps may wait for the new page, which the next growth drops.
            wait_for_reader(*thread, read.earlier_read_count, deadline) == ReaderState::Sleeps
                && read.got_size_at.elapsed() < STARVED_THREAD_TIMEOUT
        });
        files.keep_reading_threads(node, threads);
    }

    pub(crate) fn device(&self) -> &Device {
        &self.kernel_cache.connection.device
    }
}
