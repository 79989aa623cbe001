//! Replaces five functions of the C library in each program that links this crate. So the product,
//! tokio, openraft and the S3 SDK get simulated time and seeded randomness without a change.
//!
//! The replacements act only on a thread that runs a simulation. On other threads they make the
//! real system call.
//!
//! The program's allocator is here, too. It tells `heap.rs` of each block.

#![allow(unsafe_code, reason = "functions of the C library, and an allocator, are defined here")]

use super::heap::{self, HeapOwner};
use super::scheduler::rng;
use libc::{c_int, c_uint, c_void, clockid_t, epoll_event, size_t, ssize_t, timespec};
use mimalloc::MiMalloc;
use rand::Rng;
use std::alloc::{GlobalAlloc, Layout};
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

/// The product's allocator. Behind each block it notes the block's owner, because another process
/// may free it.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const OWNER_BYTES: usize = size_of::<HeapOwner>();

impl CountingAllocator {
    #[inline]
    fn with_owner(layout: Layout) -> Layout {
        let longer = Layout::from_size_align(layout.size() + OWNER_BYTES, layout.align());
        longer.unwrap_or_else(|_| std::process::abort())
    }

    /// # Safety
    ///
    /// `block` is null, or has `bytes` and room for an owner.
    #[inline]
    unsafe fn charge(block: *mut u8, bytes: usize) -> *mut u8 {
        if !block.is_null() {
            // SAFETY: the caller promises the room.
            unsafe { block.add(bytes).cast::<HeapOwner>().write_unaligned(heap::charge(bytes)) };
        }
        block
    }

    /// # Safety
    ///
    /// [`Self::charge`] has returned `block` for these `bytes`.
    #[inline]
    unsafe fn owner(block: *mut u8, bytes: usize) -> HeapOwner {
        // SAFETY: `charge` has written an owner there.
        unsafe { block.add(bytes).cast::<HeapOwner>().read_unaligned() }
    }
}

// SAFETY: each call goes to mimalloc, with a layout that is longer by the same bytes. The caller
// gets the start of the block, so it never touches the owner.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the longer layout isn't empty, and has room for the owner.
        unsafe { Self::charge(MiMalloc.alloc(Self::with_owner(layout)), layout.size()) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe { Self::charge(MiMalloc.alloc_zeroed(Self::with_owner(layout)), layout.size()) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller has got `block` from this allocator, for `layout`.
        unsafe {
            heap::refund(Self::owner(block, layout.size()), layout.size());
            MiMalloc.dealloc(block, Self::with_owner(layout));
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_bytes: usize) -> *mut u8 {
        // SAFETY: as in `dealloc`. If the call fails, the old block keeps its owner.
        unsafe {
            let owner = Self::owner(block, layout.size());
            let moved = MiMalloc.realloc(block, Self::with_owner(layout), new_bytes + OWNER_BYTES);
            if !moved.is_null() {
                heap::refund(owner, layout.size());
            }
            Self::charge(moved, new_bytes)
        }
    }
}
