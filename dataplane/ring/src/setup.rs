//! Creates a reactor's backend. An io_uring gets the best setup flags that the kernel supports, and
//! the fixed-file table and the I/O buffers are registered with it. Turns the kernel's errors into
//! messages that say what to do.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use io_uring::{IoUring, Probe, opcode};
use nix::errno::Errno;

use crate::arena::Arena;
use crate::config::{Backend, ReactorConfig};
use crate::error::{SetupError, SetupWarning};
use crate::layout;
use crate::ring::{EpollRing, Ring, UringRing};
use crate::sys;
use crate::wake::Waker;

/// One combination of io_uring setup flags to try. `missing_flag_names` names what it lacks
/// compared with the best combination.
struct RingSetupFlags {
    missing_flag_names: &'static str,
    no_sqarray: bool,
    defer_taskrun: bool,
}

const RING_SETUP_FLAG_CANDIDATES: [RingSetupFlags; 3] = [
    RingSetupFlags { missing_flag_names: "", no_sqarray: true, defer_taskrun: true },
    // NO_SQARRAY came with Linux 6.6.
    RingSetupFlags {
        missing_flag_names: "NO_SQARRAY (Linux 6.6)",
        no_sqarray: false,
        defer_taskrun: true,
    },
    // The fallback for kernels before Linux 6.1. It omits the flags `SINGLE_ISSUER` (Linux 6.0) and
    // `DEFER_TASKRUN` (Linux 6.1).
    RingSetupFlags {
        missing_flag_names: "DEFER_TASKRUN (Linux 6.1)",
        no_sqarray: false,
        defer_taskrun: false,
    },
];

pub(crate) struct RingSetup {
    pub(crate) ring: Ring,
    pub(crate) arena: Arena,
    pub(crate) warnings: Vec<SetupWarning>,
}

/// Creates the backend and the buffer arena of the reactor that `waker` wakes.
pub(crate) fn create_ring_and_arena(
    cfg: &ReactorConfig,
    waker: &Waker,
    first_candidate_index: usize,
) -> Result<RingSetup, SetupError> {
    let arena = create_arena(cfg)?;
    let mut warnings = Vec::new();
    let ring = match cfg.backend {
        Backend::IoUring => {
            Ring::IoUring(create_uring(cfg, &arena, first_candidate_index, &mut warnings)?)
        }
        Backend::Threads => {
            check_open_files_limit(cfg)?;
            let what = "setting up epoll and a thread for the device";
            let ring = EpollRing::new(cfg.device_files_max, waker);
            Ring::Threads(ring.map_err(|source| SetupError::Os { what, source })?)
        }
    };
    if !arena.has_huge_pages() {
        warnings.push(SetupWarning::NoHugePages);
    }
    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    Ok(RingSetup { ring, arena, warnings })
}

/// Creates an io_uring, and registers the arena with it. Tries the flag combinations in
/// `RING_SETUP_FLAG_CANDIDATES`, starting at `first_candidate_index`. That index is 0 except in
/// tests.
fn create_uring(
    cfg: &ReactorConfig,
    arena: &Arena,
    first_candidate_index: usize,
    warnings: &mut Vec<SetupWarning>,
) -> Result<UringRing, SetupError> {
    let (uring, lost) = open_ring(cfg, &RING_SETUP_FLAG_CANDIDATES[first_candidate_index..])?;
    if !lost.is_empty() {
        warnings.push(SetupWarning::FewerFlags { lost });
    }
    register_files(&uring, cfg)?;

    let fixed_buffers = cfg.should_register_arena && register_arena(&uring, arena, warnings);

    // Limit io_uring's kernel worker threads: four for regular files and fdatasync (bounded work),
    // and one for sockets (unbounded work).
    warn_if_failed(
        "bounding the io-wq workers",
        uring.submitter().register_iowq_max_workers(&mut [4, 1]),
        warnings,
    );
    let probe = probe_supported_opcodes(&uring);
    let supports = |code: u8| probe.as_ref().is_some_and(|p| p.is_supported(code));
    // SAFETY: the descriptor belongs to `uring`, which outlives this borrow.
    let fd = unsafe { BorrowedFd::borrow_raw(uring.as_raw_fd()) };
    let registered_fd = match sys::register_ring_fd(fd) {
        Ok(index) => Some(index),
        Err(errno) => {
            warnings.push(SetupWarning::Optional { what: "registering the ring's file", errno });
            None
        }
    };
    Ok(UringRing {
        registered_fd,
        supports_no_iowait_flag: uring.params().is_feature_no_iowait(),
        has_writev_fixed: supports(opcode::WritevFixed::CODE),
        has_registered_arena: fixed_buffers,
        uring,
    })
}

/// Checks the configuration, and creates the buffer arena that it describes, without an io_uring.
pub fn create_arena(cfg: &ReactorConfig) -> Result<Arena, SetupError> {
    cfg.validate().map_err(SetupError::Config)?;
    let plan = layout::compute_arena_layout(cfg)
        .map_err(|need| SetupError::ArenaTooSmall { have: cfg.arena_bytes, need })?;
    Arena::new(plan)
        .map_err(|errno| SetupError::Os { what: "mapping the buffer arena", source: errno.into() })
}

/// Checks that the backend for this configuration can be created, without allocating the buffer
/// arena.
pub fn check_setup(cfg: &ReactorConfig) -> Result<(), SetupError> {
    cfg.validate().map_err(SetupError::Config)?;
    layout::compute_arena_layout(cfg)
        .map_err(|need| SetupError::ArenaTooSmall { have: cfg.arena_bytes, need })?;
    match cfg.backend {
        Backend::IoUring => register_files(&open_ring(cfg, &RING_SETUP_FLAG_CANDIDATES)?.0, cfg),
        // Each system on which the program starts has epoll and threads.
        Backend::Threads => check_open_files_limit(cfg),
    }
}

fn open_ring(
    cfg: &ReactorConfig,
    flag_sets: &[RingSetupFlags],
) -> Result<(IoUring, &'static str), SetupError> {
    let mut last = Errno::EINVAL;
    for flag_set in flag_sets {
        let mut builder = common_uring_builder(cfg);
        builder.setup_taskrun_flag();
        if flag_set.defer_taskrun {
            builder.setup_single_issuer().setup_defer_taskrun();
        } else {
            builder.setup_coop_taskrun();
        }
        if flag_set.no_sqarray {
            builder.setup_no_sqarray();
        }
        match build_ring(&builder, cfg) {
            Ok(ring) => return Ok((ring, flag_set.missing_flag_names)),
            Err(Errno::EINVAL) => last = Errno::EINVAL,
            Err(errno) => return Err(explain_setup_error("setting up the ring", errno, cfg)),
        }
    }
    Err(explain_setup_error("setting up the ring", last, cfg))
}

/// Returns an io_uring builder with the settings that all flag combinations share.
fn common_uring_builder(cfg: &ReactorConfig) -> io_uring::Builder {
    let mut builder = IoUring::builder();
    builder
        .dontfork()
        .setup_clamp()
        .setup_submit_all()
        .setup_cqsize(cfg.submission_queue_entries * 4);
    builder
}

fn build_ring(builder: &io_uring::Builder, cfg: &ReactorConfig) -> Result<IoUring, Errno> {
    match builder.build(cfg.submission_queue_entries) {
        // Require two io_uring features. Without NODROP (Linux 5.5), completions could be lost.
        // Without EXT_ARG (Linux 5.11), a wait for completions could have no timeout.
        Ok(ring) if ring.params().is_feature_nodrop() && ring.params().is_feature_ext_arg() => {
            Ok(ring)
        }
        Ok(_) => Err(Errno::EINVAL),
        Err(e) => Err(errno_of(&e)),
    }
}

/// Raises the limit of open files, because each entry of the fixed-file table also has an ordinary
/// descriptor in this process. Returns the new limit.
fn raise_open_files_limit(cfg: &ReactorConfig) -> u64 {
    sys::raise_open_files_limit(u64::from(cfg.fixed_file_slot_count()) + 128)
}

/// Refuses the limits that io_uring refuses, so that threads don't run out of descriptors later.
fn check_open_files_limit(cfg: &ReactorConfig) -> Result<(), SetupError> {
    let (wanted, limit) = (cfg.fixed_file_slot_count(), raise_open_files_limit(cfg));
    if u64::from(wanted) > limit { Err(SetupError::OpenFiles { wanted, limit }) } else { Ok(()) }
}

fn register_files(uring: &IoUring, cfg: &ReactorConfig) -> Result<(), SetupError> {
    let wanted = cfg.fixed_file_slot_count();
    // The kernel refuses a fixed-file table that is larger than the limit.
    let limit = raise_open_files_limit(cfg);
    match uring.submitter().register_files_sparse(wanted) {
        Ok(()) => Ok(()),
        Err(e) => Err(match errno_of(&e) {
            Errno::EMFILE => SetupError::OpenFiles { wanted, limit },
            errno => explain_setup_error("registering the file table", errno, cfg),
        }),
    }
}

/// Registers the memory of all I/O buffers (the arena) with io_uring as fixed buffers. If the
/// memlock limit or the kernel forbids that, adds a warning to `warnings` and returns `false`.
fn register_arena(uring: &IoUring, arena: &Arena, warnings: &mut Vec<SetupWarning>) -> bool {
    // SAFETY: the iovecs cover exactly the arena's memory mapping. The kernel keeps those pages
    // pinned until the ring is dropped. The reactor owns both the ring and the arena, and drops the
    // ring first.
    let result = unsafe { uring.submitter().register_buffers(&arena.registration_iovecs()) };
    match result {
        Ok(()) => true,
        Err(e) => {
            warnings.push(SetupWarning::ArenaUnregistered {
                bytes: arena.size_bytes(),
                limit: sys::memlock_limit(),
                errno: errno_of(&e),
            });
            false
        }
    }
}

fn warn_if_failed(what: &'static str, result: io::Result<()>, warnings: &mut Vec<SetupWarning>) {
    if let Err(e) = result {
        warnings.push(SetupWarning::Optional { what, errno: errno_of(&e) });
    }
}

fn probe_supported_opcodes(uring: &IoUring) -> Option<Probe> {
    let mut probe = Probe::new();
    uring.submitter().register_probe(&mut probe).ok()?;
    Some(probe)
}

pub(crate) fn errno_of(e: &io::Error) -> Errno {
    Errno::from_raw(e.raw_os_error().unwrap_or(libc::EIO))
}

/// Turns the kernel's error into a message that says what to do.
pub(crate) fn explain_setup_error(
    what: &'static str,
    errno: Errno,
    cfg: &ReactorConfig,
) -> SetupError {
    match errno {
        Errno::ENOMEM => {
            // Estimate the locked memory needed: 64 bytes per submission entry, 16 per completion
            // entry (four times as many), and the buffer arena.
            let ring = u64::from(cfg.submission_queue_entries) * (64 + 4 * 16) + 8192;
            let arena = if cfg.should_register_arena { cfg.arena_bytes as u64 } else { 0 };
            let need = (ring + arena).div_ceil(1024);
            SetupError::Memlock { what, limit: sys::memlock_limit(), need }
        }
        Errno::EPERM | Errno::EACCES => {
            SetupError::Forbidden { what, sysctl: sys::io_uring_sysctl() }
        }
        Errno::ENOSYS | Errno::EINVAL | Errno::EOPNOTSUPP => {
            SetupError::KernelTooOld { what, kernel: sys::kernel_release(), errno }
        }
        errno => SetupError::Os { what, source: errno.into() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_names_a_remedy() {
        let cfg = ReactorConfig::default();
        let text = |errno| explain_setup_error("setting up the ring", errno, &cfg).to_string();
        for word in ["memlock limit is", "KiB are needed", "ulimit -l", "LimitMEMLOCK=infinity"] {
            assert!(text(Errno::ENOMEM).contains(word), "{}", text(Errno::ENOMEM));
        }
        for word in ["seccomp", "kernel.io_uring_disabled", "io_uring_setup"] {
            assert!(text(Errno::EPERM).contains(word), "{}", text(Errno::EPERM));
        }
        for errno in [Errno::ENOSYS, Errno::EINVAL] {
            assert!(text(errno).contains("too old") && text(errno).contains("5.19"));
            assert!(text(errno).contains(&sys::kernel_release()));
        }
        assert!(text(Errno::ENFILE).contains("setting up the ring"));
    }
}
