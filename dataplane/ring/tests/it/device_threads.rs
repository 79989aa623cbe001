//! What only the backend without io_uring has: its threads, and the system calls that it needs.

use super::common::*;
use crate::seccomp::deny;
use ebb_ring::{
    Buf, CompletionToken, DiskError, Durability, Errno, Event, FileId, IoSegment, Reactor,
};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

/// The threads of this process that serve a device.
fn device_threads() -> Vec<Pid> {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap());
    let serves = |task: &std::fs::DirEntry| {
        std::fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name == "ebb-device\n")
    };
    let id = |task: std::fs::DirEntry| task.file_name().to_str().unwrap().parse().unwrap();
    tasks.filter(serves).map(id).map(Pid::from_raw).collect()
}

fn thread_count() -> usize {
    std::fs::read_dir("/proc/self/task").unwrap().count()
}

fn read_at_once(reactor: &mut Reactor, file: FileId, count: u64) {
    for n in 0..count {
        reactor.read(file, CompletionToken(n), Buf::unpooled(4096), 0..4096, n * 4096).unwrap();
    }
    until(reactor, |reactor, _| reactor.disk_ops_in_flight() == 0);
}

#[test]
fn threads_start_on_demand_up_to_32_and_are_not_pinned_with_the_core() {
    if std::env::var_os("EBB_RING_CHILD").is_none() {
        let name = "threads_start_on_demand_up_to_32_and_are_not_pinned_with_the_core";
        child(module_path!(), name, "alone");
        return;
    }
    let core = || {
        let all = sched_getaffinity(Pid::this()).unwrap();
        let mut one = CpuSet::new();
        one.set((0..CpuSet::count()).find(|cpu| all.is_set(*cpu).unwrap()).unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &one).unwrap();
        let before = thread_count();
        let mut reactor = reactor();
        let (_dir, file) = device(&mut reactor, 1 << 20);
        for (reads, threads) in [(1, 1), (1, 1), (5, 5), (200, 32)] {
            read_at_once(&mut reactor, file, reads);
            assert_eq!(thread_count() - before, threads, "after {reads} reads at once");
        }
        // A thread sets its name and its CPUs when it first runs.
        let is_unpinned = |thread: &Pid| sched_getaffinity(*thread).unwrap() == all;
        let started = std::time::Instant::now();
        while device_threads().into_iter().filter(is_unpinned).count() < 32 {
            assert!(started.elapsed() < DEADLINE, "the threads stay pinned");
            std::thread::yield_now();
        }
    };
    std::thread::spawn(core).join().unwrap();
}

/// Makes one durable write on a thread on which these calls fail, and returns its result.
fn write_durably_without(denied: &'static [(libc::c_long, i32)]) -> Result<(), DiskError> {
    let write = move || {
        denied.iter().for_each(|&(call, errno)| deny(call, None, errno));
        let mut reactor = reactor();
        let (_dir, file) = device(&mut reactor, 0);
        let segment = IoSegment::Buf(heap(&[7; 4096]), 0..4096);
        reactor.write(file, CompletionToken(0), segment, 0, Durability::Dsync).unwrap();
        let Event::Written { result, .. } = next(&mut reactor) else { panic!() };
        result
    };
    std::thread::spawn(write).join().unwrap()
}

#[test]
fn a_durable_write_is_a_write_and_a_sync_where_its_flag_is_unknown() {
    // The C library then makes a write without flags by an older call.
    const NO_FLAGS: (libc::c_long, i32) = (libc::SYS_pwritev2, libc::ENOSYS);
    const NO_RING: (libc::c_long, i32) = (libc::SYS_io_uring_setup, libc::ENOSYS);
    const FAILING_SYNC: (libc::c_long, i32) = (libc::SYS_fdatasync, libc::EIO);
    assert_eq!(write_durably_without(&[NO_RING, FAILING_SYNC]), Ok(()));
    assert_eq!(write_durably_without(&[NO_RING, NO_FLAGS]), Ok(()));
    let failed = write_durably_without(&[NO_RING, NO_FLAGS, FAILING_SYNC]);
    assert!(matches!(failed, Err(DiskError::Os { errno: Errno::EIO, .. })), "{failed:?}");
}
