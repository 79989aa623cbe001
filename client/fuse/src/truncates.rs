//! Keeps zeros out of reads beside a truncate (docs/change/PROTOCOL.md, R262).
//!
//! The kernel fills the rest of a short read with zeros, and programs get them up to the size that
//! the kernel knows. It takes the new size only when the truncating thread runs again, after the
//! reply. So a short read waits for that. The thread has the size before it waits for any page.
//!
//! After another client's truncate, the kernel takes the new size from the short read. But it
//! doesn't if its attributes of the file were changed or dropped since it began the read. The reply
//! to a write or a stat does that, and so does each drop of pages. So for a read that ends below
//! the kernel's size, the mount holds such changes back. If one may have come already, it fails the
//! read. No program gets the error of a readahead: the kernel asks again, and takes the size.
//!
//! A program does get the error if the kernel reads a page that is in its cache without bytes. A
//! failed readahead leaves such pages, and so does a growth. So the mount drops them at once.
//! A busy reader can find a growth's page before that drop. So the first growth after a truncate
//! waits for earlier changes, and drops its page later. A read of that page then needn't fail.

use crate::coherence::{
    STARVED_THREAD_TIMEOUT, UNKNOWN_READER_DELAY, wait_at_read_barrier, wait_until_thread_has_run,
};
use crate::connection::Reply;
use crate::kernel::ReadWriteArgs;
use crate::kernel_cache::REPLY_DELIVERY_DELAY_MAX;
use crate::models::is_mmapped_by_thread;
use crate::open_files::{KERNEL_DELAY_MAX, KernelOpenFiles, ShortRead};
use crate::processes::is_thread_visible;
use crate::shim::MountState;
use crate::threads::{PAGE_THREADS, POLLING_THREADS};
use bytes::Bytes;
use ebb_client::InodeId;
use futures::future::join_all;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, SetOnce};
use tokio::time::{sleep, sleep_until, timeout};

/// How long a read waits for the reply to a truncate. That reply may wait for a model's preload,
/// which may wait for the read's page.
const TRUNCATE_REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a change of the kernel's attributes waits for short reads.
const SHORT_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a growth or an empty read waits for other short reads and changes.
const SETTLE_TIMEOUT: Duration = KERNEL_DELAY_MAX.saturating_mul(4);
/// Interval at which such a change, or a refused read, checks whether it must still wait.
const SHORT_READ_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A read of the kernel, as it has arrived.
#[derive(Clone, Copy)]
pub(crate) struct KernelRead {
    pub(crate) node: u64,
    pub(crate) io: ReadWriteArgs,
    pub(crate) thread: u32,
    pub(crate) arrived_at: Instant,
    /// The largest size in bytes that the kernel may have had when the client began the read.
    pub(crate) size_max: u64,
}

/// Blocks while the file has a [`ShortRead`], and then calls
/// [`KernelOpenFiles::record_attr_change`].
pub(crate) fn begin_attr_change(files: &KernelOpenFiles, node: u64, size: u64) -> u64 {
    let deadline = Instant::now() + SHORT_READ_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(former_size_max) = files.try_record_attr_change(node, size) {
            return former_size_max;
        }
        std::thread::sleep(SHORT_READ_POLL_INTERVAL);
    }
    files.record_attr_change(node, size)
}

/// Like [`begin_attr_change`], without a thread.
pub(crate) async fn wait_for_attr_change(files: &KernelOpenFiles, node: u64, size: u64) {
    let deadline = Instant::now() + SHORT_READ_TIMEOUT;
    while files.try_record_attr_change(node, size).is_none() && Instant::now() < deadline {
        sleep(SHORT_READ_POLL_INTERVAL).await;
    }
}

/// Waits until `is_settled` returns `true`, or for [`SETTLE_TIMEOUT`].
pub(crate) async fn wait_until_settled(is_settled: impl Fn() -> bool) {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    while !is_settled() && Instant::now() < deadline {
        sleep(SHORT_READ_POLL_INTERVAL).await;
    }
}

/// Blocks for a while, unless a short read brings the kernel's size down to `size` bytes.
pub(crate) fn wait_for_short_read(files: &KernelOpenFiles, node: u64, size: u64) {
    let deadline = Instant::now() + KERNEL_DELAY_MAX;
    while size < files.size_max(node) && Instant::now() < deadline {
        std::thread::sleep(SHORT_READ_POLL_INTERVAL);
    }
}

impl MountState {
    /// Records this mount's truncate to `size` bytes, before its reply. A growth may be about to
    /// store its byte, which would raise the kernel's size again, so the reply waits for that.
    pub(crate) async fn finish_truncate(&self, node: u64, size: u64) {
        let files = &self.kernel_cache.open_files;
        files.record_resize(node, size);
        if let Some(growth) = files.read_barrier(node, 0..u64::MAX) {
            wait_at_read_barrier(growth).await;
        }
        files.record_attr_change(node, size);
        files.lower_size_max(node, size);
    }

    /// Answers a read for which the file has fewer `bytes` than the kernel wants.
    pub(crate) async fn reply_to_short_read(
        self: Arc<Self>,
        read: KernelRead,
        bytes: Bytes,
        reply: Reply,
    ) {
        let KernelRead { node, io, .. } = read;
        self.truncates.wait_for_new_size(node).await;
        let (files, end) = (&self.kernel_cache.open_files, io.offset + bytes.len() as u64);
        let range = || io.offset..io.end_offset();
        let is_direct = io.bypasses_page_cache || io.open_flags & libc::O_DIRECT != 0;
        // The kernel asks for no page beyond its size.
        let last_page = io.end_offset().saturating_sub(rustix::param::page_size() as u64);
        let is_short = !is_direct
            && (end < read.size_max
                || end <= last_page && files.try_raise_inherited_size_max(node, last_page + 1));
        if is_short && bytes.is_empty() {
            // This read's size would make the kernel ignore the right one, from an earlier page.
            wait_until_settled(|| !files.expects_short_read_before(node, end)).await;
        }
        let begin = || files.begin_short_read(node, range(), end, read.arrived_at);
        let Some(short) = is_short.then(begin).flatten() else {
            return reply.send_result("read", Ok(bytes));
        };
        if !short.is_trusted && self.may_refuse(read, &bytes, &short).await {
            if short.is_alone {
                // The drop waits for this read's pages, and removes them right after the reply.
                self.spawn_background_task(async move |s| {
                    let drop_pages = move || {
                        s.kernel_cache.open_files.record_attr_change(node, 0);
                        s.device().invalidate_page_range(node, io.offset, 0);
                    };
                    PAGE_THREADS.run(drop_pages).await;
                });
            }
            // Each change of the attributes must reach the kernel before it asks again.
            sleep(KERNEL_DELAY_MAX).await;
            files.record_refusal(node, range());
            reply.send_errno(libc::EINTR);
            return self.spawn_background_task(async move |s| {
                let (_short, until) = (short, Instant::now() + KERNEL_DELAY_MAX);
                while end < s.kernel_cache.open_files.size_max(node) && Instant::now() < until {
                    sleep(SHORT_READ_POLL_INTERVAL).await;
                }
            });
        }
        reply.send_result("read", Ok(bytes));
        self.spawn_background_task(async move |s| {
            // The reader takes the page first, and the size next. No growth may come in between.
            let wait = move || {
                wait_until_thread_has_run(read.thread, Instant::now() + STARVED_THREAD_TIMEOUT);
                std::thread::sleep(UNKNOWN_READER_DELAY);
            };
            POLLING_THREADS.run(wait).await;
            let files = &s.kernel_cache.open_files;
            if short.is_trusted && files.attrs_changed_at(node) == short.attrs_changed_at {
                return files.lower_size_max(node, end);
            }
            // The kernel may have kept its size. The next read of these pages tries again.
            drop(short);
            PAGE_THREADS.run(move || s.device().invalidate_page_range(node, end, 0)).await;
        });
    }

    /// Whether the read may fail. A page fault that fails gives SIGBUS, which is right only beyond
    /// the file's end. A request for several pages is a readahead.
    async fn may_refuse(&self, read: KernelRead, bytes: &Bytes, short: &ShortRead) -> bool {
        if bytes.is_empty() || read.io.size_bytes as usize > rustix::param::page_size() {
            return true;
        }
        // A look at the mappings may wait for the page fault that has caused this read.
        let inode = InodeId::from_st_ino(read.node);
        let is_mapped = POLLING_THREADS.run(move || is_mmapped_by_thread(read.thread, inode));
        match timeout(STARVED_THREAD_TIMEOUT, is_mapped).await {
            Ok(Some(Some(is_mapped))) => !is_mapped,
            // The mount can't see the thread, as in a pod.
            Ok(Some(None)) => short.was_read_at_end,
            Ok(None) | Err(_) => false,
        }
    }
}

/// A truncate, or an open with O_TRUNC.
struct Truncate {
    thread: u32,
    replied_at: SetOnce<Instant>,
    /// Set when the kernel has the new size, or can't be waited for any longer.
    applied: OnceCell<()>,
}

impl Truncate {
    fn is_over(&self) -> bool {
        self.replied_at.get().is_some_and(|at| at.elapsed() >= STARVED_THREAD_TIMEOUT)
    }

    async fn wait_for_kernel(&self) {
        let (thread, replied_at) = (self.thread, *self.replied_at.wait().await);
        let wait = || async move {
            if !is_thread_visible(thread) {
                return sleep_until((replied_at + REPLY_DELIVERY_DELAY_MAX).into()).await;
            }
            let deadline = replied_at + STARVED_THREAD_TIMEOUT;
            POLLING_THREADS.run(move || wait_until_thread_has_run(thread, deadline)).await;
        };
        self.applied.get_or_init(wait).await;
    }
}

/// Drop this guard after the reply to the truncate.
#[must_use]
pub(crate) struct UnansweredTruncate(Arc<Truncate>);

impl Drop for UnansweredTruncate {
    fn drop(&mut self) {
        let _ = self.0.replied_at.set(Instant::now());
    }
}

#[derive(Default)]
struct TruncatesByNode {
    recent: HashMap<u64, Vec<Arc<Truncate>>>,
    pruned_at: Option<Instant>,
}

/// The truncates of each FUSE node, while they run and for a moment afterwards. The kernel doesn't
/// lock a file for an open with O_TRUNC, so several may run at once.
#[derive(Default)]
pub(crate) struct RecentTruncates(Mutex<TruncatesByNode>);

impl RecentTruncates {
    fn lock(&self) -> MutexGuard<'_, TruncatesByNode> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that `thread` truncates the file `node`. Must be called before the client does that.
    pub(crate) fn begin(&self, node: u64, thread: u32) -> UnansweredTruncate {
        let truncate =
            Arc::new(Truncate { thread, replied_at: SetOnce::new(), applied: OnceCell::new() });
        let mut all = self.lock();
        if all.pruned_at.is_none_or(|at| at.elapsed() >= STARVED_THREAD_TIMEOUT) {
            all.recent.retain(|_, truncates| {
                truncates.retain(|truncate| !truncate.is_over());
                !truncates.is_empty()
            });
            all.pruned_at = Some(Instant::now());
        }
        // The wait for this truncate covers the answered ones of the same thread.
        let truncates = all.recent.entry(node).or_default();
        truncates.retain(|earlier| earlier.thread != thread || !earlier.replied_at.initialized());
        truncates.push(Arc::clone(&truncate));
        UnansweredTruncate(truncate)
    }

    fn of_node(&self, node: u64) -> Vec<Arc<Truncate>> {
        let all = self.lock();
        let truncates = all.recent.get(&node).into_iter().flatten();
        truncates.filter(|truncate| !truncate.is_over()).cloned().collect()
    }

    /// Waits until the kernel has the size from each truncate of the file `node` so far.
    pub(crate) async fn wait_for_new_size(&self, node: u64) {
        let wait = |truncate: Arc<Truncate>| async move {
            if timeout(TRUNCATE_REPLY_TIMEOUT, truncate.replied_at.wait()).await.is_ok() {
                truncate.wait_for_kernel().await;
            }
        };
        join_all(self.of_node(node).into_iter().map(wait)).await;
    }

    /// Like [`Self::wait_for_new_size`], however long the truncate takes. A read must not call
    /// this: see [`TRUNCATE_REPLY_TIMEOUT`].
    pub(crate) async fn wait_until_ended(&self, node: u64) {
        let truncates = self.of_node(node);
        join_all(truncates.iter().map(|truncate| truncate.wait_for_kernel())).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open_files::UNKNOWN_THREAD;
    use std::pin::pin;

    const NODE: u64 = 7;

    #[tokio::test]
    async fn a_truncate_is_waited_for_although_a_later_one_has_ended() {
        let truncates = RecentTruncates::default();
        let first = truncates.begin(NODE, UNKNOWN_THREAD);
        (0..100).for_each(|_| drop(truncates.begin(NODE, UNKNOWN_THREAD)));
        let mut wait = pin!(truncates.wait_until_ended(NODE));
        let early = timeout(REPLY_DELIVERY_DELAY_MAX * 4, &mut wait).await;
        assert!(early.is_err(), "the first truncate has no reply yet");
        assert_eq!(truncates.of_node(NODE).len(), 2);
        drop(first);
        wait.await;
    }
}
