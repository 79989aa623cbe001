//! What goes into [`Pages`](super::Pages), and what comes out.

use bytes::Bytes;
use ebb_client::FileHandle;
use std::ops::Range;
use std::time::Instant;

/// The flag of the open with which execve(2) reads a program (`__FMODE_EXEC` in `linux/fs.h`).
const FMODE_EXEC: i32 = 0x20;
/// All bytes of a file.
pub(crate) const ALL_PAGES: Range<u64> = 0..u64::MAX;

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
    pub(crate) fn inherited(may_write: bool, mode: u32) -> Self {
        let is_exec = !may_write && mode & 0o111 != 0;
        Self { may_read: true, may_write, is_direct: false, is_exec }
    }

    /// Whether a program can change pages through this open, by write(2) or by a mapping.
    pub(super) fn may_change_pages(&self) -> bool {
        self.may_write && (self.may_read || !self.is_direct)
    }
}

/// Names a call, from its beginning until its reply is sent.
pub(crate) type CallId = u64;

/// Who waits for a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Caller {
    /// The thread, if /proc shows it. It doesn't show those of other PID namespaces.
    pub(crate) thread: Option<u32>,
    /// The open through which the thread calls, if any.
    pub(crate) handle: Option<FileHandle>,
}

/// A kind of call, as far as it matters before the client library has carried it out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A read into the page cache.
    Read(Range<u64>),
    /// A write through the page cache, or an fallocate, up to this offset. The kernel keeps its
    /// pages right by itself.
    CachedWrite(u64),
    /// A write that bypasses the page cache.
    DirectWrite,
    /// A truncate, or an open with O_TRUNC.
    Truncate,
    /// The mount makes the kernel drop the file's attributes.
    Invalidation,
    /// Any other call.
    Other,
}

/// How the kernel treats the size in a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SizeReply {
    /// It ignores the size if its attributes have changed since it began the request: LOOKUP, and
    /// GETATTR for stat(2).
    Stat,
    /// Likewise, for a read(2) that goes beyond the kernel's size. The value is the number of reads
    /// that the thread has finished before, if that is known.
    StatForRead(Option<u64>),
    /// It always takes the size: SETATTR, LINK and CREATE.
    Change,
}

/// What a call wants to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// To answer a read with the bytes up to `end`. A page fault must not fail.
    Read { end: u64, may_fail: bool },
    /// To answer a write. The kernel raises its size to `kernel_end`. An append may have `landed`
    /// elsewhere than the kernel assumes.
    Write { kernel_end: u64, landed: Range<u64> },
    /// To answer a truncate, which has left this size, or the `open` with O_TRUNC. The kernel
    /// doesn't lock the file for the latter.
    Truncate { size: u64, open: Option<FileHandle> },
    /// To send a size that was fetched after the given time. `None`: the call won't fetch it again.
    SendSize { size: u64, reply: SizeReply, fetched_after: Option<Instant> },
    /// To bring the kernel up to this size, which another client has given the file.
    FollowSize(u64),
    /// To go on when these pages are dropped.
    DropPages(Range<u64>),
    /// To answer an open.
    Open,
    /// To answer the open of execve(2).
    Exec,
}

/// The answer to an [`Ask`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Go,
    /// Fail the read with EINTR.
    Refuse,
    /// A change has overtaken the size or the bytes. Fetch them again, and ask again.
    FetchAgain,
}

/// A notification to the kernel that waits for locked pages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    /// Drops the attributes, and then these pages.
    DropPages(Range<u64>),
    /// Raises the size to cover these bytes, and then stores them in their page.
    Store { offset: u64, bytes: Bytes },
}

/// What the mount must do. Each action but the first ends with an [`Outcome`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// This call has its verdict.
    Wake(CallId),
    /// Wait until this time.
    SetTimer(Instant),
    /// Read the file's last bytes.
    FetchTail { handle: FileHandle, range: Range<u64> },
    /// Run this job. A node has one at a time.
    Start(Job),
    /// Report when the running job waits for a page. Report nothing if it ends first.
    WatchJob,
    /// Make the kernel drop the attributes.
    DropAttrs,
    /// Report when this thread sleeps, or has got past the step that it may be at.
    WatchThread { id: CallId, thread: u32, earlier_read_count: Option<u64> },
}

/// The result of [`Action::FetchTail`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Tail {
    Bytes(Bytes),
    /// The file is shorter by now.
    Truncated,
    /// No data node has answered in time.
    Missing,
}

/// The result of [`Action::WatchThread`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ThreadState {
    WentOn,
    /// The thread may still be in its system call.
    Asleep,
    /// Likewise, and it may wait for a page's lock.
    Blocked,
}

/// The end of an [`Action`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Timer,
    Tail(Tail),
    JobWaits,
    JobDone,
    AttrsDropped,
    ThreadHasRun(CallId, ThreadState),
}
