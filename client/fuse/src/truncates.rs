//! Keeps zeros out of reads beside a truncate (docs/change/PROTOCOL-CLIENTS.md, R262).
//!
//! The kernel fills the rest of a short read with zeros, and programs get them up to the size that
//! the kernel knows. It takes the new size only when the truncating thread runs again, after the
//! reply. So a short read waits for that. The thread has the size before it waits for any page.
//!
//! After another client's truncate, the kernel takes the new size from the short read. But it
//! doesn't if the mount has dropped pages meanwhile. So the mount fails such a readahead. No
//! program gets that error: the kernel asks again for one page, and has the answer at once.

use crate::coherence::{STARVED_THREAD_TIMEOUT, wait_until_thread_has_run};
use crate::kernel::ReadWriteArgs;
use crate::kernel_cache::REPLY_DELIVERY_DELAY_MAX;
use crate::open_files::UNKNOWN_THREAD;
use crate::threads::POLLING_THREADS;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, SetOnce};

/// How long a read waits for the reply to a truncate. That reply may wait for a model's preload,
/// which may wait for the read's page.
const TRUNCATE_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether `io` is a readahead with a whole page beyond the `read_bytes` that the file has there.
/// Then the kernel's size is from before a truncate.
pub(crate) fn is_readahead_beyond_end(io: &ReadWriteArgs, read_bytes: usize) -> bool {
    let (page, wanted) = (rustix::param::page_size(), io.size_bytes as usize);
    let is_direct = io.bypasses_page_cache || io.open_flags & libc::O_DIRECT != 0;
    !is_direct && wanted > page && read_bytes.next_multiple_of(page) < wanted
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
        let reply = tokio::time::timeout(TRUNCATE_REPLY_TIMEOUT, self.replied_at.wait());
        let Ok(&replied_at) = reply.await else { return };
        let thread = self.thread;
        let wait = || async move {
            if thread == UNKNOWN_THREAD {
                return tokio::time::sleep_until((replied_at + REPLY_DELIVERY_DELAY_MAX).into())
                    .await;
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
    last: HashMap<u64, Arc<Truncate>>,
    pruned_at: Option<Instant>,
}

/// The last truncate of each FUSE node, while it runs and for a moment afterwards.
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
            all.last.retain(|_, truncate| !truncate.is_over());
            all.pruned_at = Some(Instant::now());
        }
        all.last.insert(node, Arc::clone(&truncate));
        UnansweredTruncate(truncate)
    }

    /// Waits until the kernel has the size from the last truncate of the file `node`.
    pub(crate) async fn wait_for_new_size(&self, node: u64) {
        let truncate = self.lock().last.get(&node).filter(|last| !last.is_over()).cloned();
        if let Some(truncate) = truncate {
            Box::pin(truncate.wait_for_kernel()).await;
        }
    }
}
