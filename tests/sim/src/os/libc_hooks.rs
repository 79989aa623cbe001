//! Replaces five functions of the C library in each program that links this crate. So the product,
//! tokio, openraft and the S3 SDK get simulated time and seeded randomness without a change.
//!
//! The replacements act only on a thread that runs a simulation. On other threads they make the
//! real system call.

#![allow(unsafe_code, reason = "functions of the C library are defined here")]

use super::scheduler::rng;
use libc::{c_int, c_uint, c_void, clockid_t, epoll_event, size_t, ssize_t, timespec};
use rand::RngCore;
use std::cell::Cell;
use std::time::Duration;

/// The clocks of the running process.
#[derive(Clone, Copy, Default)]
pub(super) struct Clocks {
    pub(super) since_boot: Duration,
    pub(super) since_1970: Duration,
    pub(super) cpu_time: Duration,
}

thread_local! {
    /// `Some` while this thread runs a simulation.
    pub(super) static CLOCKS: Cell<Option<Clocks>> = const { Cell::new(None) };
    /// The descriptor that `eventfd` has returned last. A tokio runtime makes one, and a waker
    /// writes to it to wake that runtime from the outside.
    pub(super) static LAST_EVENTFD: Cell<Option<c_int>> = const { Cell::new(None) };
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, out: *mut timespec) -> c_int {
    let Some(clocks) = CLOCKS.get() else {
        // SAFETY: the arguments are the caller's, for the call of the same name.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, out) } as c_int;
    };
    let time = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => clocks.since_1970,
        libc::CLOCK_THREAD_CPUTIME_ID | libc::CLOCK_PROCESS_CPUTIME_ID => clocks.cpu_time,
        _ => clocks.since_boot,
    };
    let time = timespec { tv_sec: time.as_secs() as i64, tv_nsec: time.subsec_nanos().into() };
    // SAFETY: the caller passes room for one `timespec`.
    unsafe { out.write(time) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(out: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    if CLOCKS.get().is_none() {
        // SAFETY: the arguments are the caller's, for the call of the same name.
        return unsafe { libc::syscall(libc::SYS_getrandom, out, length, flags) } as ssize_t;
    }
    for at in 0..length {
        // SAFETY: the caller passes room for `length` bytes.
        unsafe { out.cast::<u8>().add(at).write(rng().next_u32() as u8) };
    }
    length as ssize_t
}

/// tokio calls this between two rounds of its tasks. Nothing waits, and no event is reported.
#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(
    epoll: c_int,
    events: *mut epoll_event,
    events_max: c_int,
    timeout_ms: c_int,
) -> c_int {
    if CLOCKS.get().is_none() {
        let (call, no_mask) = (libc::SYS_epoll_pwait, std::ptr::null::<c_void>());
        // SAFETY: the arguments are the caller's. Without a mask, this call is `epoll_wait`.
        return unsafe {
            libc::syscall(call, epoll, events, events_max, timeout_ms, no_mask, 0usize)
        } as c_int;
    }
    super::process::end_round(u64::try_from(timeout_ms).ok().map(Duration::from_millis));
    0
}

#[unsafe(no_mangle)]
extern "C" fn eventfd(initial: c_uint, flags: c_int) -> c_int {
    // SAFETY: this call takes two numbers, and touches no memory.
    let fd = unsafe { libc::syscall(libc::SYS_eventfd2, initial, flags) } as c_int;
    LAST_EVENTFD.set(Some(fd));
    fd
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, bytes: *const c_void, length: size_t) -> ssize_t {
    if CLOCKS.get().is_some() && super::process::wake_owner_of_eventfd(fd) {
        return length as ssize_t;
    }
    // SAFETY: the arguments are the caller's, for the call of the same name.
    unsafe { libc::syscall(libc::SYS_write, fd, bytes, length) as ssize_t }
}
