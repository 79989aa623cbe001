//! The threads that read, write and sync device files where there is no io_uring.
//!
//! Each thread makes one blocking call at a time, so the number of threads is the device's queue
//! depth. Threads start when they are needed, and end with the reactor. Their completions come back
//! through one queue, and wake the reactor only if it sleeps (`wake/flags.rs`).
//!
//! The queues need no limit of their own: the reactor limits its device operations (I9).

use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use nix::errno::Errno;
use nix::sched::{sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use super::entry::{Cqe, DeviceCall};
use crate::wake::Waker;

/// Maximum number of threads of one reactor. A fast device needs 16 calls at a time.
const DEVICE_THREADS_MAX: usize = 32;
const DEVICE_THREAD_STACK_BYTES: usize = 128 << 10;

/// A call that waits for a thread.
struct Job {
    user_data: u64,
    fd: RawFd,
    call: DeviceCall,
}

// SAFETY: by the contract of `DevicePool::push`, the memory behind the pointers of `call` is valid
// until the job's completion, and only the thread that has the job writes to it.
unsafe impl Send for Job {}

#[derive(Default)]
struct Queues {
    jobs: VecDeque<Job>,
    completions: Vec<Cqe>,
    idle_thread_count: usize,
    is_closed: bool,
}

struct Shared {
    queues: Mutex<Queues>,
    has_job: Condvar,
    /// Not the reactor's own waker, because a completion must not cause an `Event::Woken`.
    completion_waker: Waker,
}

pub(super) struct DevicePool {
    shared: Arc<Shared>,
    /// The jobs since the last `submit`.
    unsubmitted: Vec<Job>,
    /// Number of submitted jobs whose completion was not reaped yet.
    in_flight_count: usize,
    threads: Vec<JoinHandle<()>>,
    /// [`DEVICE_THREADS_MAX`], or fewer if the system has refused a thread.
    threads_max: usize,
}

impl DevicePool {
    /// Starts the first thread at once, so that each job is sure to run.
    pub(super) fn new() -> io::Result<DevicePool> {
        let completion_waker = Waker::new()?;
        let shared = Shared { queues: Mutex::default(), has_job: Condvar::new(), completion_waker };
        let mut pool = DevicePool {
            shared: Arc::new(shared),
            unsubmitted: Vec::new(),
            in_flight_count: 0,
            threads: Vec::new(),
            threads_max: DEVICE_THREADS_MAX,
        };
        pool.start_thread()?;
        Ok(pool)
    }

    /// The waker that the threads use after each completion.
    pub(super) fn completion_waker(&self) -> &Waker {
        &self.shared.completion_waker
    }

    /// Queues a call for the next [`Self::submit`].
    ///
    /// # Safety
    /// As for [`super::Ring::push`].
    pub(super) unsafe fn push(&mut self, user_data: u64, fd: RawFd, call: DeviceCall) {
        self.unsubmitted.push(Job { user_data, fd, call });
    }

    /// Hands the queued calls to the threads.
    pub(super) fn submit(&mut self) {
        let job_count = self.unsubmitted.len();
        if job_count == 0 {
            return;
        }
        self.in_flight_count += job_count;
        let idle_thread_count = {
            let mut queues = self.shared.lock();
            queues.jobs.extend(self.unsubmitted.drain(..));
            queues.idle_thread_count
        };
        for _ in 0..job_count.min(idle_thread_count) {
            self.shared.has_job.notify_one();
        }
        while self.threads.len() < self.in_flight_count.min(self.threads_max) {
            if let Err(error) = self.start_thread() {
                self.threads_max = self.threads.len();
                let threads = self.threads_max;
                tracing::warn!(%error, threads, "no more threads for the device; it may be slower");
            }
        }
    }

    /// Moves all completions into `out`.
    pub(super) fn reap_completions(&mut self, out: &mut Vec<Cqe>) {
        if self.shared.completion_waker.take_pending_wake() {
            let mut queues = self.shared.lock();
            self.in_flight_count -= queues.completions.len();
            out.append(&mut queues.completions);
        }
    }

    /// Ends each call that no thread has begun with ECANCELED, in `out`.
    pub(super) fn cancel_waiting_jobs(&mut self, out: &mut Vec<Cqe>) {
        let mut queues = self.shared.lock();
        self.in_flight_count -= queues.jobs.len();
        let waiting = queues.jobs.drain(..).chain(self.unsubmitted.drain(..));
        out.extend(waiting.map(|job| Cqe::new(job.user_data, -libc::ECANCELED)));
    }

    fn start_thread(&mut self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let builder = std::thread::Builder::new().name("ebb-device".to_owned());
        let thread = builder.stack_size(DEVICE_THREAD_STACK_BYTES).spawn(move || {
            use_cpus_of_process();
            shared.run_jobs();
        })?;
        self.threads.push(thread);
        Ok(())
    }
}

impl Drop for DevicePool {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.has_job.notify_all();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queues> {
        // Nothing that holds the lock can panic half way through a change.
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_jobs(&self) {
        while let Some(job) = self.wait_for_job() {
            let completion = Cqe::new(job.user_data, job.run().unwrap_or_else(|e| -(e as i32)));
            self.lock().completions.push(completion);
            self.completion_waker.wake();
        }
    }

    /// Returns the oldest job, or `None` once the pool is closed.
    fn wait_for_job(&self) -> Option<Job> {
        let mut queues = self.lock();
        while !queues.is_closed {
            if let Some(job) = queues.jobs.pop_front() {
                return Some(job);
            }
            queues.idle_thread_count += 1;
            queues = self.has_job.wait(queues).unwrap_or_else(PoisonError::into_inner);
            queues.idle_thread_count -= 1;
        }
        None
    }
}

impl Job {
    /// Makes the call, and returns the number of bytes that it has transferred.
    fn run(&self) -> Result<i32, Errno> {
        match self.call {
            DeviceCall::Read { into, offset, .. } => {
                // SAFETY: `into` is writable, and nothing else accesses it (`DevicePool::push`).
                let read = unsafe { libc::pread(self.fd, into.cast(), into.len(), offset as i64) };
                Errno::result(read).map(|bytes| bytes as i32)
            }
            DeviceCall::Write { from, offset, is_dsync, .. } => {
                let write = |flags| {
                    let (iovecs, count) = (from.cast(), from.len() as i32);
                    // SAFETY: the iovecs and their bytes are readable (`DevicePool::push`).
                    let written =
                        unsafe { libc::pwritev2(self.fd, iovecs, count, offset as i64, flags) };
                    Errno::result(written).map(|bytes| bytes as i32)
                };
                match write(if is_dsync { libc::RWF_DSYNC } else { 0 }) {
                    // A sandbox that lacks io_uring may lack this flag, too.
                    Err(Errno::EOPNOTSUPP) if is_dsync => {
                        write(0).and_then(|bytes| self.sync().map(|_| bytes))
                    }
                    result => result,
                }
            }
            DeviceCall::Sync => self.sync(),
        }
    }

    fn sync(&self) -> Result<i32, Errno> {
        // SAFETY: the call takes no memory, and the descriptor is open (`DevicePool::push`).
        Errno::result(unsafe { libc::fdatasync(self.fd) })
    }
}

/// Lets the calling thread run wherever the process's main thread may. A new thread inherits the
/// pinning of the reactor's thread, and would compete with it for one CPU.
fn use_cpus_of_process() {
    // A failure only costs speed.
    let _ =
        sched_getaffinity(Pid::this()).and_then(|cpus| sched_setaffinity(Pid::from_raw(0), &cpus));
}
