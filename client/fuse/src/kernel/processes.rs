//! Looks at processes and threads through /proc.

use nix::unistd::Pid;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::OnceLock;

/// Whether a process has exited, or will never run code again. The second case is a killed process
/// with a thread that is still blocked in the kernel, on a FUSE request that only the mount's next
/// server can answer. The file descriptors of such a process stay open.
pub(crate) fn has_process_died(pid: Pid) -> bool {
    let state = |dir: &Path| {
        let stat = std::fs::read_to_string(dir.join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next()).unwrap_or('X')
    };
    let dir = Path::new("/proc").join(pid.to_string());
    let threads = || std::fs::read_dir(dir.join("task")).into_iter().flatten().flatten();
    "ZX".contains(state(&dir)) && threads().all(|thread| "ZXD".contains(state(&thread.path())))
}

/// The thread id that the kernel sends for a caller in another PID namespace.
const UNKNOWN_THREAD: u32 = 0;
/// `PF_IO_WORKER` and `PF_KTHREAD` (`linux/sched.h`).
const KERNEL_WORKER_FLAGS: u32 = 0x10 | 0x20_0000;

/// Whether /proc shows the thread of a request under the id that the request has. It doesn't if the
/// thread is in another PID namespace than the mount, or if /proc is, as after `unshare --pid`.
pub(crate) fn is_thread_visible(thread: u32) -> bool {
    static IS_OWN_PROC: OnceLock<bool> = OnceLock::new();
    if IS_OWN_PROC.get().is_none()
        && let Some(status) = read_text("/proc/self/status")
    {
        // An outer namespace's /proc has several ids for this process.
        let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
        let _ = IS_OWN_PROC.set(ids.is_none_or(|ids| ids.split_whitespace().count() == 1));
    }
    thread != UNKNOWN_THREAD && IS_OWN_PROC.get() == Some(&true)
}

/// The path of a thread's file `name` in /proc. `None`: the thread isn't visible.
fn thread_file(thread: u32, name: &str) -> Option<String> {
    is_thread_visible(thread).then(|| format!("/proc/{thread}/task/{thread}/{name}"))
}

/// The text of a thread's file `name` in /proc.
pub(crate) fn read_thread_file(thread: u32, name: &str) -> Option<String> {
    read_text(&thread_file(thread, name)?)
}

/// Reads a file of /proc. The names of threads and files in it needn't be UTF-8.
pub(crate) fn read_text(path: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&std::fs::read(path).ok()?).into_owned())
}

/// Whether a thread works for others in the kernel, as io_uring's do (field 9 of proc_pid_stat(5)).
pub(crate) fn is_kernel_worker(thread: u32) -> Option<bool> {
    let stat = read_thread_file(thread, "stat")?;
    let flags: u32 = stat.rsplit_once(") ")?.1.split(' ').nth(6)?.parse().ok()?;
    Some(flags & KERNEL_WORKER_FLAGS != 0)
}

/// What the scheduler knows of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ThreadActivity {
    /// Whether the thread runs, or waits for a processor.
    pub(crate) is_runnable: bool,
    /// Whether the thread sleeps and no signal can wake it, as in a wait for a page's lock.
    pub(crate) is_blocked_in_kernel: bool,
    /// The thread's processor time so far, in ticks of 10 ms.
    pub(crate) processor_ticks: u64,
}

/// A thread's open `stat` file in /proc.
pub(crate) struct ThreadWatch(File);

impl ThreadWatch {
    /// `None`: /proc doesn't show the thread with this id.
    pub(crate) fn of_thread(thread: u32) -> Option<Self> {
        File::open(thread_file(thread, "stat")?).ok().map(Self)
    }

    pub(crate) fn of_this_thread() -> Option<Self> {
        File::open("/proc/thread-self/stat").ok().map(Self)
    }

    /// Reads the fields 3, 14 and 15 of proc_pid_stat(5). `None`: the thread has ended.
    pub(crate) fn activity(&self) -> Option<ThreadActivity> {
        let mut stat = [0; 512];
        let length = self.0.read_at(&mut stat, 0).ok()?;
        let stat = String::from_utf8_lossy(&stat[..length]);
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        let state = fields.next()?;
        let ticks = fields.skip(10).take(2).map(|ticks| ticks.parse::<u64>().ok());
        Some(ThreadActivity {
            is_runnable: state == "R",
            is_blocked_in_kernel: state == "D",
            processor_ticks: ticks.sum::<Option<u64>>()?,
        })
    }
}

/// The number of read system calls that a thread has finished (`syscr` in proc_pid_io(5)). `None`:
/// /proc doesn't show that.
pub(crate) fn finished_read_count(thread: u32) -> Option<u64> {
    let counters = read_thread_file(thread, "io")?;
    counters.lines().find_map(|line| line.strip_prefix("syscr: "))?.parse().ok()
}
