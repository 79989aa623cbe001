//! Carries out the [`Action`]s of a node's pages, and reports their [`Outcome`]s.

use super::{IfMissing, KernelFiles};
use crate::kernel::Device;
use crate::kernel::processes::{ThreadActivity, ThreadWatch, finished_read_count};
use crate::kernel::threads::{PAGE_THREADS, POLLING_THREADS};
use crate::view::pages::events::{Action, Job, Outcome, Tail, ThreadState};
use ebb_client::{FileHandle, InodeId};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::SetOnce;

/// How long a growth waits for the file's last bytes. After that time the mount only drops the last
/// page, so that a `stat` doesn't wait for a silent data node.
const TAIL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the mount waits for a thread that is ready to run, but gets no processor.
pub(crate) const STARVED_THREAD_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the state of a thread is read, in a wait for that thread.
const THREAD_POLL_INTERVAL: Duration = Duration::from_micros(50);

/// The thread of a [`Job`].
#[derive(Default)]
pub(super) struct JobThread {
    /// Set when the job has a thread. `None`: /proc doesn't show it.
    watch: SetOnce<Option<ThreadWatch>>,
    is_done: AtomicBool,
}

/// Calls `look` until it has a result, or for `time_max`. Only a wait takes a thread.
async fn poll_for<T: Send + 'static>(
    time_max: Duration,
    look: impl Fn() -> Option<T> + Send + 'static,
) -> Option<T> {
    if let found @ Some(_) = look() {
        return found;
    }
    let deadline = Instant::now() + time_max;
    let poll = move || loop {
        let found = look();
        if found.is_some() || Instant::now() >= deadline {
            return found;
        }
        std::thread::sleep(THREAD_POLL_INTERVAL);
    };
    POLLING_THREADS.run(poll).await?
}

impl JobThread {
    /// Returns when the job waits for a page, or has ended.
    async fn wait_while_at_work(self: Arc<Self>) {
        self.watch.wait().await;
        let look = move || {
            let activity = self.watch.get().and_then(|watch| watch.as_ref()?.activity());
            let is_blocked = activity.is_none_or(|thread| thread.is_blocked_in_kernel);
            (is_blocked || self.is_done.load(Relaxed)).then_some(())
        };
        poll_for(2 * STARVED_THREAD_TIMEOUT, look).await;
    }
}

/// Blocks until the pages are dropped, which may wait for reads and writebacks.
pub(super) fn drop_pages(device: &Device, node: u64, range: Range<u64>) {
    let length = if range.end == u64::MAX { 0 } else { range.end - range.start };
    device.invalidate_page_range(node, range.start, length);
}

/// Waits while `thread` is ready to run, and nothing shows that it has got further: a finished
/// read, or processor time.
async fn wait_until_thread_has_run(thread: u32, earlier_read_count: Option<u64>) -> ThreadState {
    let has_finished =
        move || earlier_read_count.is_some_and(|count| finished_read_count(thread) != Some(count));
    let Some(watch) = ThreadWatch::of_thread(thread) else { return ThreadState::WentOn };
    let at_first = watch.activity();
    let look = move || match watch.activity() {
        _ if has_finished() => Some(ThreadState::WentOn),
        Some(ThreadActivity { is_blocked_in_kernel: true, .. }) => Some(ThreadState::Blocked),
        Some(ThreadActivity { is_runnable: false, .. }) => Some(ThreadState::Asleep),
        now => (now.is_none() || now != at_first).then_some(ThreadState::WentOn),
    };
    poll_for(STARVED_THREAD_TIMEOUT, look).await.unwrap_or(ThreadState::WentOn)
}

impl KernelFiles {
    /// `job` is the node's running job, if it has one.
    pub(super) fn start(&self, node: u64, action: Action, job: Option<Arc<JobThread>>) {
        let Some(files) = self.this.upgrade() else { return };
        self.runtime.spawn(async move {
            let Some(outcome) = files.carry_out(node, action, job.clone()).await else { return };
            files.update(InodeId::from_st_ino(node), IfMissing::Skip, |file, tasks, now| {
                match outcome {
                    Outcome::JobDone => drop(tasks.jobs.remove(&node)),
                    // The watched job may have ended, and the next one begun.
                    Outcome::JobWaits if job?.is_done.load(Relaxed) => return None,
                    _ => {}
                }
                file.pages(node).map(|pages| pages.handle(outcome, now))
            });
        });
    }

    async fn carry_out(
        &self,
        node: u64,
        action: Action,
        job: Option<Arc<JobThread>>,
    ) -> Option<Outcome> {
        Some(match action {
            Action::Wake(_) => return None,
            Action::SetTimer(at) => {
                tokio::time::sleep_until(at.into()).await;
                Outcome::Timer
            }
            Action::FetchTail { handle, range } => {
                Outcome::Tail(self.fetch_tail(handle, range).await)
            }
            Action::Start(work) => {
                let (connection, thread) = (Arc::clone(&self.connection), job?);
                let run = move || {
                    let _ = thread.watch.set(ThreadWatch::of_this_thread());
                    match work {
                        Job::DropPages(range) => drop_pages(&connection.device, node, range),
                        Job::Store { offset, bytes } => {
                            connection.device.try_store_in_page_cache(node, offset, &bytes);
                        }
                    }
                    thread.is_done.store(true, Relaxed);
                };
                PAGE_THREADS.run(run).await;
                Outcome::JobDone
            }
            Action::WatchJob => {
                job?.wait_while_at_work().await;
                Outcome::JobWaits
            }
            Action::DropAttrs => {
                self.connection.device.invalidate_attrs(node);
                Outcome::AttrsDropped
            }
            Action::WatchThread { id, thread, earlier_read_count } => Outcome::ThreadHasRun(
                id,
                wait_until_thread_has_run(thread, earlier_read_count).await,
            ),
        })
    }

    async fn fetch_tail(&self, handle: FileHandle, range: Range<u64>) -> Tail {
        let length = range.end - range.start;
        let read = async { self.fs.reader_without_readahead(handle)?.read(range).await };
        match tokio::time::timeout(TAIL_TIMEOUT, Box::pin(read)).await {
            Ok(Ok(bytes)) if bytes.len() as u64 == length => Tail::Bytes(bytes),
            Ok(Ok(_)) => Tail::Truncated,
            Ok(Err(_)) | Err(_) => Tail::Missing,
        }
    }
}
