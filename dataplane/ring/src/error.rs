//! The errors of this crate, one type per kind of operation. Messages say what to do.

use std::io;
use std::path::PathBuf;

use nix::errno::Errno;

/// The process's limit on locked memory (RLIMIT_MEMLOCK).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemlockLimit {
    /// No limit.
    Unlimited,
    /// The process may lock at most this many bytes of memory.
    Bytes(u64),
}

impl std::fmt::Display for MemlockLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MemlockLimit::Unlimited => f.write_str("unlimited"),
            MemlockLimit::Bytes(b) => write!(f, "{} KiB", b >> 10),
        }
    }
}

/// Why a reactor could not be built, and how to make it work.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A setting of the reactor's configuration is out of range; the text says which.
    #[error("the reactor's configuration is not usable: {0}")]
    Config(&'static str),
    /// The buffer arena (the memory for all I/O buffers) is too small to give each buffer pool one
    /// buffer of each size class.
    #[error(
        "the buffer arena of {have} bytes is too small: one buffer per class and pool needs {need}"
    )]
    ArenaTooSmall {
        /// The configured size of the arena, in bytes.
        have: usize,
        /// The minimum size in bytes of the arena, the memory for all I/O buffers.
        need: usize,
    },
    /// ENOMEM from ring setup or registration.
    #[error(
        "{what}: not enough lockable memory. The memlock limit is {limit}, about {need} KiB are \
         needed. Raise it with `ulimit -l unlimited`, LimitMEMLOCK=infinity in the systemd unit, \
         or `docker run --ulimit memlock=-1`. The limit is per user and is given back with a \
         delay, so a quick restart can fail once and then succeed"
    )]
    Memlock {
        /// The step that failed.
        what: &'static str,
        /// The process's limit on locked memory (RLIMIT_MEMLOCK).
        limit: MemlockLimit,
        /// An estimate of the lockable memory that the reactor needs, in KiB.
        need: u64,
    },
    /// EPERM or EACCES: a policy forbids io_uring.
    #[error(
        "{what}: io_uring is forbidden here (EPERM). {sysctl}. In a container the default seccomp \
         profile blocks io_uring: allow io_uring_setup, io_uring_enter and io_uring_register in \
         the profile. In Kubernetes use the `Localhost` profile that the Helm chart installs \
         (docs/run/KUBERNETES.md), with Docker `--security-opt seccomp=unconfined`"
    )]
    Forbidden {
        /// The step that failed.
        what: &'static str,
        /// The state of `kernel.io_uring_disabled`.
        sysctl: IoUringSysctl,
    },
    /// The kernel lacks io_uring or a required feature: it returned ENOSYS or EINVAL even with the
    /// fewest setup flags.
    #[error(
        "{what}: this kernel ({kernel}) is too old ({errno}). io_uring needs Linux 5.19, and \
         6.1 or newer is recommended; a sandbox such as gVisor, or a seccomp profile, may also \
         hide io_uring"
    )]
    KernelTooOld {
        /// The step that failed.
        what: &'static str,
        /// Release string of the running kernel.
        kernel: String,
        /// The kernel's error.
        errno: Errno,
    },
    /// EMFILE: the fixed-file table is bounded by RLIMIT_NOFILE.
    #[error(
        "a table of {wanted} files exceeds the open-files limit of {limit}. Raise it with \
         `ulimit -n` or LimitNOFILE=, or lower the number of connections"
    )]
    OpenFiles {
        /// The number of entries that the fixed-file table needs.
        wanted: u32,
        /// RLIMIT_NOFILE after raising it as far as allowed.
        limit: u64,
    },
    /// A step of the setup failed, and no more specific variant of `SetupError` describes the
    /// error.
    #[error("{what}: {source}")]
    Os {
        /// The step that failed.
        what: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
}

impl SetupError {
    /// Whether this machine forbids or lacks io_uring, so that only [`crate::Backend::Threads`]
    /// can run. A limit that is too low doesn't count: it may hold only for a moment.
    pub fn is_io_uring_unavailable(&self) -> bool {
        matches!(self, SetupError::Forbidden { .. } | SetupError::KernelTooOld { .. })
    }
}

/// The value of the sysctl `kernel.io_uring_disabled`. `Display` prints it as a sentence for an
/// error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoUringSysctl {
    /// The sysctl `kernel.io_uring_disabled` is 0, so something else forbids io_uring.
    Allowed,
    /// The sysctl `kernel.io_uring_disabled` is 1: io_uring is allowed only for members of
    /// `kernel.io_uring_group`.
    GroupOnly,
    /// The sysctl `kernel.io_uring_disabled` is 2: io_uring is forbidden for all processes.
    Disabled,
    /// The file of the sysctl `kernel.io_uring_disabled` in /proc is missing or not readable.
    Unknown,
}

impl std::fmt::Display for IoUringSysctl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            IoUringSysctl::Allowed => {
                "The sysctl kernel.io_uring_disabled is 0: it isn't the cause"
            }
            IoUringSysctl::GroupOnly => {
                "The sysctl kernel.io_uring_disabled is 1: run `sysctl kernel.io_uring_disabled=0` \
                 or join the group in kernel.io_uring_group"
            }
            IoUringSysctl::Disabled => {
                "The sysctl kernel.io_uring_disabled is 2: run `sysctl kernel.io_uring_disabled=0`"
            }
            IoUringSysctl::Unknown => "The sysctl kernel.io_uring_disabled cannot be read",
        })
    }
}

/// A feature that is missing on this machine. The reactor works, but less efficiently.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetupWarning {
    /// The memory of the I/O buffers (the arena) could not be registered with io_uring. So the
    /// kernel pins and unpins the pages for each direct I/O.
    #[error(
        "the buffer arena of {bytes} bytes could not be registered ({errno}); direct I/O costs more \
         CPU. The memlock limit is {limit}: raise it with `ulimit -l unlimited` or \
         LimitMEMLOCK=infinity; a pod has the limit of its container runtime's unit"
    )]
    ArenaUnregistered {
        /// The size in bytes of the buffer memory that could not be registered with io_uring.
        bytes: usize,
        /// The process's limit on locked memory (RLIMIT_MEMLOCK).
        limit: MemlockLimit,
        /// The kernel's error.
        errno: Errno,
    },
    /// The kernel is too old for some io_uring setup flags, such as `DEFER_TASKRUN`. The reactor
    /// runs without these flags, and completions cost more CPU time.
    #[error("this kernel lacks {lost}; completions cost more CPU")]
    FewerFlags {
        /// The names of the io_uring setup flags that the kernel lacks.
        lost: &'static str,
    },
    /// The buffer arena got neither reserved nor transparent huge pages.
    #[error("no huge pages for the arena; address translation costs more CPU")]
    NoHugePages,
    /// An optional `io_uring_register` call failed: the one that registers the ring's own
    /// descriptor, or the one that limits the kernel's worker threads. The reactor runs without
    /// that feature.
    #[error("{what} failed ({errno}); continuing without")]
    Optional {
        /// The setup step that failed.
        what: &'static str,
        /// The kernel's error.
        errno: Errno,
    },
}

/// Why [`crate::Reactor::run_event_loop_turn`] failed. The reactor can't be used afterwards; drop
/// it.
#[derive(Debug, thiserror::Error)]
pub enum EventLoopError {
    /// `io_uring_enter` or `epoll_wait` failed in a way that cannot be retried.
    #[error("waiting for I/O: {0}")]
    Enter(Errno),
}

/// Why an operation was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpRejectReason {
    /// Too many device operations are in flight, or the table of all operations is full: handle
    /// some events first.
    #[error("too many device operations in flight")]
    TooManyOps,
    /// The connection's send queue is full: wait for `Sent`.
    #[error("the connection's send queue is full")]
    QueueFull,
    /// The connection is closing, broken, or closed.
    #[error("the connection is closed")]
    ConnClosed,
    /// The connection isn't connected yet: wait for `Connected`.
    #[error("the connection is not connected yet")]
    NotConnected,
    /// A receive is already in flight on the connection.
    #[error("a receive is already in flight on this connection")]
    RecvBusy,
    /// The file id is not open.
    #[error("no such file")]
    NoFile,
    /// Address, offset or length break the device's direct-I/O alignment.
    #[error("address, offset or length not aligned for direct I/O")]
    Misaligned,
    /// The range is empty, outside its buffer or too long, or there are too many segments.
    #[error("empty, too long, or outside the buffer")]
    BadRange,
    /// The table of files, listeners or connections is full.
    #[error("no room for another file, listener or connection")]
    NoCapacity,
    /// An operation is in flight on the file.
    #[error("an operation is in flight on the file")]
    FileBusy,
    /// A system call failed.
    #[error("{0}")]
    Os(Errno),
    /// The reactor is shutting down.
    #[error("the reactor is shutting down")]
    ShuttingDown,
}

/// A refused operation, with the buffers that were passed in.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct RejectedOp<T> {
    /// Why the operation was refused.
    pub reason: OpRejectReason,
    /// The buffers or other values that the caller passed to the refused operation. The caller owns
    /// them again.
    pub returned_input: T,
}

/// The kind of device operation that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOpKind {
    /// A read.
    Read,
    /// A write, durable or not.
    Write,
    /// An fdatasync.
    Sync,
}

impl std::fmt::Display for DiskOpKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            DiskOpKind::Read => "read",
            DiskOpKind::Write => "write",
            DiskOpKind::Sync => "fdatasync",
        })
    }
}

/// A device operation failed. A failed write or sync is fatal for its device: the kernel may have
/// dropped the dirty pages, so a successful retry proves nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    /// The device returned an error.
    #[error("device {op} of {len} bytes at {offset}: {errno}")]
    Os {
        /// The kind of operation that failed.
        op: DiskOpKind,
        /// The byte offset on the device at which the operation started.
        offset: u64,
        /// The length of the operation in bytes.
        len: usize,
        /// The device's error.
        errno: Errno,
    },
    /// A short write can't be continued, for example because it stopped at an offset that isn't
    /// aligned for direct I/O.
    #[error("device write at {offset} stopped after {got} of {len} bytes")]
    Stuck {
        /// The byte offset on the device at which the operation started.
        offset: u64,
        /// The length of the whole write in bytes.
        len: usize,
        /// Number of bytes that were written before the write stopped.
        got: usize,
    },
    /// Cancelled by the shutdown; it is unknown whether the operation was done.
    #[error("device {0} cancelled by shutdown")]
    Cancelled(DiskOpKind),
}

/// Why a send or receive did not complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetError {
    /// The peer closed its side of the connection after this receive had read `got` bytes.
    #[error("the peer closed the connection ({got} bytes into this receive)")]
    Eof {
        /// The number of bytes that this receive read before the peer closed the connection.
        got: usize,
    },
    /// This side closed the connection.
    #[error("the connection was closed on this side")]
    Closed,
    /// The network returned an error.
    #[error("connection: {0}")]
    Os(Errno),
}

/// A blocking operation on a device file failed.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// Another process has locked the file.
    #[error("{path}: already in use by another process (locked); stop that one first")]
    Locked {
        /// The path of the device file.
        path: PathBuf,
    },
    /// The block device is in use: it is mounted, or belongs to a RAID array, a logical volume or
    /// another process.
    #[error(
        "{path}: this device is in use: mounted, part of an array or a volume, or opened by another \
         process; unmount or stop that first (`lsblk {path}` shows who has it)"
    )]
    Busy {
        /// The path of the block device.
        path: PathBuf,
    },
    /// The path is neither a regular file nor a block device, but for example a directory or a
    /// pipe.
    #[error("{path}: this is {kind}; a device file is a regular file or a block device")]
    NotADevice {
        /// The path of the device file.
        path: PathBuf,
        /// The kind of file.
        kind: &'static str,
    },
    /// The device needs an alignment of more than a block.
    #[error("{path}: the device needs {align}-byte alignment, more than the 4096 supported")]
    Alignment {
        /// The path of the device file.
        path: PathBuf,
        /// The alignment that the device needs for direct I/O, in bytes.
        align: u32,
    },
    /// A system call on the device file failed, and no more specific variant of `FileError`
    /// describes the error.
    #[error("{path}: {what}: {source}")]
    Os {
        /// The path of the device file.
        path: PathBuf,
        /// The operation that failed.
        what: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
}
