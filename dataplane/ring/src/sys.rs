//! Maps the memory for the reactor's I/O buffers. Also has safe wrappers for system calls that std,
//! nix and io-uring don't offer in the form that this crate needs.

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;

use io_uring::types::SubmitArgs;
use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::error::{IoUringSysctl, MemlockLimit};

/// Opcode of `io_uring_register` that registers the ring's own descriptor for this thread.
const IORING_REGISTER_RING_FDS: libc::c_uint = 20;

/// Mirrors `struct io_uring_rsrc_update` of the kernel's ABI.
#[repr(C)]
struct IoUringRsrcUpdate {
    offset: u32,
    resv: u32,
    data: u64,
}

/// Registers the io_uring's own descriptor with this thread, and returns the registered index.
/// Using the index saves a descriptor look-up in each `io_uring_enter`. The index is valid only on
/// this thread.
pub(crate) fn register_ring_fd(ring: BorrowedFd<'_>) -> Result<i32, Errno> {
    let fd = ring.as_raw_fd();
    let mut update = IoUringRsrcUpdate { offset: u32::MAX, resv: 0, data: fd as u64 };
    // SAFETY: `update` is a live io_uring_rsrc_update for the duration of the call, and 1 is the
    // number of them; the kernel writes only its `offset`.
    let rc = unsafe {
        libc::syscall(
            libc::SYS_io_uring_register,
            fd,
            IORING_REGISTER_RING_FDS,
            &raw mut update,
            1 as libc::c_uint,
        )
    };
    Errno::result(rc)?;
    Ok(update.offset as i32)
}

/// Calls `io_uring_enter` with extended arguments. `fd` is the ring's descriptor, or the index from
/// [`register_ring_fd`] if `flags` says so. The io-uring crate's own wrapper isn't used, because it
/// doesn't remember that index from one `submitter()` call to the next.
pub(crate) fn enter(
    fd: i32,
    to_submit: u32,
    want: u32,
    flags: u32,
    args: &SubmitArgs<'_, '_>,
) -> Result<usize, Errno> {
    // SAFETY: `args` is a transparent io_uring_getevents_arg, alive with everything it points at
    // for the call, and its size is passed. Submitting the queued entries is sound because each
    // was pushed under the contract of `Ring::push`.
    let rc = unsafe {
        libc::syscall(
            libc::SYS_io_uring_enter,
            fd,
            to_submit,
            want,
            flags,
            std::ptr::from_ref(args),
            size_of::<SubmitArgs<'_, '_>>(),
        )
    };
    Errno::result(rc).map(|n| n as usize)
}

/// The soft memlock limit of this process.
pub(crate) fn memlock_limit() -> MemlockLimit {
    match getrlimit(Resource::RLIMIT_MEMLOCK) {
        Ok((soft, _)) if soft != libc::RLIM_INFINITY => MemlockLimit::Bytes(soft),
        _ => MemlockLimit::Unlimited,
    }
}

/// Raises the soft open-files limit to `want`, or to the hard limit if that is lower, and returns
/// the new soft limit. Never lowers it.
pub(crate) fn raise_open_files_limit(want: u64) -> u64 {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return 0 };
    if soft >= want {
        return soft;
    }
    let target = want.min(hard);
    if target > soft && setrlimit(Resource::RLIMIT_NOFILE, target, hard).is_ok() {
        return target;
    }
    soft
}

pub(crate) fn kernel_release() -> String {
    let text = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let text = text.trim();
    if text.is_empty() { "release unknown".to_owned() } else { text.to_owned() }
}

pub(crate) fn io_uring_sysctl() -> IoUringSysctl {
    match std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").as_deref().map(str::trim) {
        Ok("0") => IoUringSysctl::Allowed,
        Ok("1") => IoUringSysctl::GroupOnly,
        Ok("2") => IoUringSysctl::Disabled,
        _ => IoUringSysctl::Unknown,
    }
}

/// Memory and offset alignment of direct I/O on `fd`, from `statx`. `None`: the kernel (before 6.1)
/// or the file system doesn't report it. (0, 0): no direct I/O.
pub(crate) fn direct_io_alignment(fd: BorrowedFd<'_>) -> Result<Option<(u32, u32)>, Errno> {
    // SAFETY: an all-zero statx is a valid value of that plain C struct.
    let mut stx: libc::statx = unsafe { std::mem::zeroed() };
    // SAFETY: `stx` is writable for the call, the path is a NUL-terminated empty string, and with
    // AT_EMPTY_PATH the call is about `fd`, which is open.
    let rc = unsafe {
        libc::statx(
            fd.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            libc::STATX_DIOALIGN,
            &raw mut stx,
        )
    };
    Errno::result(rc)?;
    let known = stx.stx_mask & libc::STATX_DIOALIGN != 0;
    Ok(known.then_some((stx.stx_dio_mem_align, stx.stx_dio_offset_align)))
}

/// A blocking TCP socket of the address's family, closed on exec.
pub(crate) fn tcp_socket(addr: &std::net::SocketAddr) -> Result<OwnedFd, Errno> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
    let family = if addr.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)
}

/// Two MiB, the size and alignment of the huge pages that we ask for.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Private anonymous zeroed memory, aligned to [`HUGE_PAGE_BYTES`], unmapped on drop.
pub(crate) struct AnonymousMmap {
    base: NonNull<u8>,
    len: usize,
    mmap_address: *mut libc::c_void,
    mmap_len: usize,
    has_huge_pages: bool,
}

// SAFETY: a mapping is plain memory owned by this value. `Arena` controls the access to its parts:
// it hands each slot to one `Buf` at a time.
unsafe impl Send for AnonymousMmap {}
// SAFETY: a shared reference to an `AnonymousMmap` gives out only addresses, and never accesses the
// memory.
unsafe impl Sync for AnonymousMmap {}

#[cfg(not(miri))]
impl AnonymousMmap {
    /// Maps `len` bytes, rounded up to whole huge pages. Uses reserved huge pages of that size if
    /// there are enough, else transparent ones if the kernel allows them.
    pub(crate) fn new(len: usize) -> Result<AnonymousMmap, Errno> {
        let len = len.max(1).next_multiple_of(HUGE_PAGE_BYTES);
        let map = |bytes: usize, extra: libc::c_int| {
            // SAFETY: a fresh anonymous mapping at an address of the kernel's choice aliases
            // nothing.
            let p = unsafe {
                libc::mmap(
                    std::ptr::null_mut(),
                    bytes,
                    libc::PROT_READ | libc::PROT_WRITE,
                    libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | extra,
                    -1,
                    0,
                )
            };
            if p == libc::MAP_FAILED { Err(Errno::last()) } else { Ok(p) }
        };
        // Name the size. The default huge page has 512 MiB on arm64 with pages of 64 KiB: the
        // kernel would round `len` up to that, and refuse to unmap only `len` bytes.
        let (raw, raw_len, reserved) = match map(len, libc::MAP_HUGETLB | libc::MAP_HUGE_2MB) {
            Ok(p) => (p, len, true),
            Err(_) => (map(len + HUGE_PAGE_BYTES, 0)?, len + HUGE_PAGE_BYTES, false),
        };
        let pad = (raw as usize).wrapping_neg() % HUGE_PAGE_BYTES;
        let Some(base) = NonNull::new(raw.cast::<u8>().wrapping_add(pad)) else {
            return Err(Errno::ENOMEM);
        };
        let advise = |advice| {
            // SAFETY: the range [base, base + len) lies inside the mapping made above, and
            // neither advice used here changes its content or validity in this process.
            unsafe { libc::madvise(base.as_ptr().cast(), len, advice) == 0 }
        };
        // A child process must not share pages that a device may write to: copy-on-write after a
        // fork would give the parent another page than the one in flight.
        advise(libc::MADV_DONTFORK);
        let huge = reserved || advise(libc::MADV_HUGEPAGE);
        Ok(AnonymousMmap { base, len, mmap_address: raw, mmap_len: raw_len, has_huge_pages: huge })
    }
}

#[cfg(not(miri))]
impl Drop for AnonymousMmap {
    fn drop(&mut self) {
        // SAFETY: the address and length are exactly what mmap gave, unmapped once. Every `Buf`
        // keeps the arena alive, and an operation in flight owns its `Buf`, so the memory isn't in
        // use now.
        unsafe {
            libc::munmap(self.mmap_address, self.mmap_len);
        }
    }
}

/// Miri doesn't support huge pages. Use equally aligned, zeroed memory from the heap, where Miri
/// checks every access and finds leaks.
#[cfg(miri)]
impl AnonymousMmap {
    pub(crate) fn new(len: usize) -> Result<AnonymousMmap, Errno> {
        let len = len.max(1).next_multiple_of(HUGE_PAGE_BYTES);
        // SAFETY: the layout has a size of at least one huge page.
        let raw = unsafe { std::alloc::alloc_zeroed(AnonymousMmap::layout(len)) };
        let base = NonNull::new(raw).ok_or(Errno::ENOMEM)?;
        Ok(AnonymousMmap {
            base,
            len,
            mmap_address: raw.cast(),
            mmap_len: len,
            has_huge_pages: false,
        })
    }

    fn layout(len: usize) -> std::alloc::Layout {
        std::alloc::Layout::from_size_align(len, HUGE_PAGE_BYTES).expect("whole huge pages")
    }
}

#[cfg(miri)]
impl Drop for AnonymousMmap {
    fn drop(&mut self) {
        // SAFETY: allocated in `new` with this very layout, freed once.
        unsafe {
            std::alloc::dealloc(self.mmap_address.cast(), AnonymousMmap::layout(self.mmap_len))
        }
    }
}

impl AnonymousMmap {
    pub(crate) fn base(&self) -> NonNull<u8> {
        self.base
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn has_huge_pages(&self) -> bool {
        self.has_huge_pages
    }
}
