//! The setup of io_uring at the limits of the machine.

use std::time::Duration;

use super::common::*;
use crate::seccomp::deny;
use ebb_ring::{MemlockLimit, Reactor, ReactorConfig, SetupError, SetupWarning};
use nix::sys::resource::{Resource, setrlimit};

fn lower_memlock(bytes: u64) {
    setrlimit(Resource::RLIMIT_MEMLOCK, bytes, bytes).unwrap();
    if nix::unistd::geteuid().is_root() {
        // The limit doesn't apply to root, but to the user "nobody".
        nix::unistd::setuid(nix::unistd::Uid::from_raw(65534)).unwrap();
    }
}

#[test]
fn under_a_memlock_limit_it_runs_unregistered_or_explains() {
    match std::env::var("EBB_RING_CHILD").as_deref() {
        Ok("runs") => {
            lower_memlock(2 << 20);
            let mut reactor = reactor();
            let warned = reactor.setup_warnings().iter().any(|w| {
                matches!(w, SetupWarning::ArenaUnregistered { limit, .. }
                    if *limit == MemlockLimit::Bytes(2 << 20))
            });
            assert!(warned, "{:?}", reactor.setup_warnings());
            println!("warning: {}", reactor.setup_warnings()[0]);
            assert!(!reactor.is_arena_registered());
            reactor.run_event_loop_turn(Some(Duration::ZERO), &mut Vec::new()).unwrap();
        }
        Ok("explains") => {
            lower_memlock(4096);
            let Err(err) =
                Reactor::new(ReactorConfig { submission_queue_entries: 4096, ..small() })
            else {
                // Newer kernels may count the ring's memory elsewhere: no error to explain.
                println!("explained: not limited on this kernel");
                return;
            };
            assert!(matches!(err, SetupError::Memlock { .. }), "{err}");
            println!("explained: {err}");
        }
        _ => {
            let name = "under_a_memlock_limit_it_runs_unregistered_or_explains";
            let text = child(module_path!(), name, "runs");
            assert!(text.contains("LimitMEMLOCK=infinity"), "{text}");
            let text = child(module_path!(), name, "explains");
            assert!(text.contains("explained"), "{text}");
            println!("{text}");
        }
    }
}

/// Real errors of the kernel, caused by a seccomp filter, each on its own thread.
#[test]
fn a_jailed_or_old_kernel_is_explained_or_survived() {
    let with = |nr, second, errno| {
        std::thread::spawn(move || {
            deny(nr, second, errno);
            let should_register_arena = second == Some(0);
            Reactor::new(ReactorConfig { should_register_arena, ..small() }).map(|mut r| {
                r.run_event_loop_turn(Some(Duration::ZERO), &mut Vec::new()).unwrap();
                let mut warnings = r.setup_warnings().to_vec();
                warnings.retain(|w| *w != SetupWarning::NoHugePages);
                warnings
            })
        })
        .join()
        .unwrap()
    };
    let setup = libc::SYS_io_uring_setup;
    let register = libc::SYS_io_uring_register;
    assert!(matches!(with(setup, None, libc::EPERM), Err(SetupError::Forbidden { .. })));
    assert!(matches!(with(setup, None, libc::ENOSYS), Err(SetupError::KernelTooOld { .. })));
    assert!(matches!(with(setup, None, libc::EINVAL), Err(SetupError::KernelTooOld { .. })));
    assert!(matches!(with(setup, None, libc::ENOMEM), Err(SetupError::Memlock { .. })));
    // The file table is required (IORING_REGISTER_FILES2); the open-files limit applies to it.
    assert!(matches!(with(register, Some(13), libc::EMFILE), Err(SetupError::OpenFiles { .. })));
    assert!(matches!(with(register, Some(13), libc::EINVAL), Err(SetupError::KernelTooOld { .. })));
    // The reactor works without registered buffers (0), bounded workers (19), the ring's registered
    // descriptor (20) and the probe (8).
    for (op, errno) in [(0, libc::ENOMEM), (19, libc::EINVAL), (20, libc::EINVAL)] {
        let warnings = with(register, Some(op), errno).unwrap();
        assert_eq!(warnings.len(), 1, "register opcode {op}: {warnings:?}");
    }
    assert_eq!(with(register, Some(8), libc::EINVAL).unwrap(), []);
}
