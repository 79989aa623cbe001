//! A connection to the kernel: an open /dev/fuse.

use super::IO_BYTES_MAX;
use super::reply::ReplyBody;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

const NOTIFY_INVAL_INODE: i32 = 2;
const NOTIFY_STORE: i32 = 4;
const NOTIFY_RESEND: i32 = 7;

/// An open /dev/fuse. Threads may share it.
#[derive(Debug)]
pub(crate) struct Device(File);

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Device {
    pub(crate) fn new(device: OwnedFd) -> Self {
        Self(device.into())
    }

    /// Allocates a buffer that is large enough for any kernel request.
    ///
    /// The buffer is filled with ones, so that all its pages are resident and the kernel takes no
    /// page fault when it copies a request into it. If this process were killed during such a
    /// fault, the kernel would fail the request. The request could then not be resent to the
    /// mount's next server process.
    pub(crate) fn alloc_request_buffer() -> Vec<u8> {
        vec![1; IO_BYTES_MAX as usize + 4096]
    }

    /// Makes [`Self::read_request`] fail with `WouldBlock` if there is no request.
    pub(crate) fn set_nonblocking(&self) -> io::Result<()> {
        Ok(fcntl(&self.0, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).map(drop)?)
    }

    /// Reads a request, and returns its length. `None`: the file system is not mounted any more.
    pub(crate) fn read_request(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        loop {
            match (&self.0).read(buffer) {
                Ok(0) => return Ok(None),
                Ok(len) => return Ok(Some(len)),
                Err(e) => match e.raw_os_error() {
                    // ENOENT: the request was interrupted before it was read.
                    Some(libc::EINTR | libc::ENOENT) => {}
                    Some(libc::ENODEV | libc::ECONNABORTED) => return Ok(None),
                    _ => return Err(e),
                },
            }
        }
    }

    /// Writes one reply or notification to /dev/fuse. The kernel takes the message whole, or not at
    /// all.
    fn write_message(&self, unique: u64, code: i32, body: &[u8], data: &[u8]) -> io::Result<()> {
        let mut header = [0; 16];
        header[..4].copy_from_slice(&((16 + body.len() + data.len()) as u32).to_ne_bytes());
        header[4..8].copy_from_slice(&code.to_ne_bytes());
        header[8..].copy_from_slice(&unique.to_ne_bytes());
        (&self.0).write_vectored(&[&header, body, data].map(IoSlice::new)).map(drop)
    }

    /// Sends the reply to the FUSE request with the id `unique`. Returns `false` if the kernel
    /// refuses the reply, because the request was already answered or the mount has ended.
    pub(crate) fn try_reply(&self, unique: u64, result: Result<&[u8], i32>) -> bool {
        let written = match result {
            Ok(body) => self.write_message(unique, 0, body, &[]),
            Err(errno) => self.write_message(unique, -errno, &[], &[]),
        };
        if let Err(e) = &written
            && e.raw_os_error() != Some(libc::ENOENT)
        {
            tracing::warn!(unique, error = %e, "the kernel refuses a reply");
        }
        written.is_ok()
    }

    /// Makes the kernel resend all requests that were read and have no reply. `false`: the kernel
    /// is older than Linux 6.9.
    pub(crate) fn try_resend_unanswered_requests(&self) -> bool {
        self.write_message(0, NOTIFY_RESEND, &[], &[]).is_ok()
    }

    /// Writes bytes of a file into the kernel's page cache (FUSE_NOTIFY_STORE). The kernel waits
    /// for running reads and writes of these pages, and grows the file's size to cover the bytes.
    /// `false`: the kernel doesn't know this node id.
    pub(crate) fn try_store_in_page_cache(&self, node: u64, offset: u64, data: &[u8]) -> bool {
        let body = ReplyBody::default()
            .put_u64(node)
            .put_u64(offset)
            .put_u32(data.len() as u32)
            .put_u32(0);
        self.write_message(0, NOTIFY_STORE, &body, data).is_ok()
    }

    /// Makes the kernel drop the cached attributes of a node id. Returns whether the kernel has
    /// this node.
    pub(crate) fn invalidate_attrs(&self, node: u64) -> bool {
        // With a negative offset, the kernel keeps all pages.
        self.invalidate_page_range(node, -1_i64 as u64, 0)
    }

    /// Like [`Self::invalidate_attrs`], but also drops the pages of a byte range, and waits for
    /// their running reads and writes. A `length` of 0 means up to the end of the file.
    pub(crate) fn invalidate_page_range(&self, node: u64, offset: u64, length: u64) -> bool {
        let body = ReplyBody::default().put_u64(node).put_u64(offset).put_u64(length);
        self.write_message(0, NOTIFY_INVAL_INODE, &body, &[])
            .inspect_err(|e| tracing::debug!(node, error = %e, "the kernel has no such node"))
            .is_ok()
    }
}
