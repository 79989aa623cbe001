//! The reactor's unfinished operations, and the io_uring submission queue entries (SQEs) that are
//! built from them.
//!
//! An [`Op`] owns all memory that its SQE points to. The `Op` stays in the reactor's table of
//! operations from its start to its last completion. Its heap allocations don't move while the
//! kernel uses them.

use std::ops::Range;

use io_uring::types::{CancelBuilder, Fd, Fixed, FsyncFlags};
use io_uring::{opcode, squeue};

use crate::arena::{Arena, Buf};
use crate::connect::{ConnectOp, ConnectTimeoutOp};
use crate::event::CompletionToken;
use crate::ring::Ring;
use crate::segment::{IoSegments, gather_iovecs};
use crate::slab::SlabKey;

/// Identifies an operation until its completion event. The default names no operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub(crate) SlabKey);

impl OpId {
    /// The id as one number, for logs.
    pub fn to_bits(self) -> u64 {
        self.0.to_bits()
    }
}

/// Maximum number of iovecs in one vectored device write.
pub(crate) const WRITE_IOV_MAX: usize = 512;

pub(crate) struct DiskReadOp {
    pub(crate) file: SlabKey,
    pub(crate) token: CompletionToken,
    pub(crate) buf: Buf,
    pub(crate) buf_range: Range<usize>,
    pub(crate) offset: u64,
    pub(crate) transferred_bytes: usize,
}

pub(crate) struct DiskWriteOp {
    pub(crate) file: SlabKey,
    pub(crate) token: CompletionToken,
    pub(crate) segments: IoSegments,
    /// The iovecs that point into `segments`. The kernel reads them while a vectored write is in
    /// flight.
    pub(crate) iov: Vec<libc::iovec>,
    pub(crate) offset: u64,
    pub(crate) total_bytes: usize,
    pub(crate) transferred_bytes: usize,
    pub(crate) is_dsync: bool,
}

pub(crate) struct RecvOp {
    pub(crate) conn: SlabKey,
    pub(crate) token: CompletionToken,
    pub(crate) buf: Buf,
    pub(crate) buf_range: Range<usize>,
    pub(crate) transferred_bytes: usize,
    pub(crate) must_fill_buf_range: bool,
}

pub(crate) enum Op {
    Read(DiskReadOp),
    Write(DiskWriteOp),
    Sync {
        file: SlabKey,
        token: CompletionToken,
    },
    Recv(RecvOp),
    Send {
        conn: SlabKey,
    },
    Accept {
        listener: SlabKey,
    },
    Connect(ConnectOp),
    ConnectTimeout(ConnectTimeoutOp),
    /// A read of the reactor's eventfd. One such read is always in flight, so other threads can
    /// wake the reactor by writing to the eventfd.
    Wake {
        word: Box<[u8; 8]>,
    },
    Cancel(CancelTarget),
}

#[derive(Clone, Copy)]
pub(crate) enum CancelTarget {
    /// Cancels all operations on this connection.
    Conn(SlabKey),
    /// Cancels the accept operation of this listener.
    Listener(SlabKey),
    /// Cancels all operations of the io_uring.
    All,
}

/// An unfinished operation in the reactor's table of operations.
pub(crate) struct PendingOp {
    /// The operation with the buffers that it owns. `None` only while its completion is being
    /// handled.
    pub(crate) op: Option<Op>,
    /// Number of retries after EAGAIN or EINTR.
    pub(crate) retry_count: u16,
}

/// Says where listeners and connections start in io_uring's fixed-file table. Device files come
/// first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FixedFileTable {
    pub(crate) first_listener_index: u32,
    pub(crate) first_conn_index: u32,
}

impl FixedFileTable {
    pub(crate) fn device_file_index(self, key: SlabKey) -> u32 {
        key.index
    }
    pub(crate) fn listener_index(self, key: SlabKey) -> u32 {
        self.first_listener_index + key.index
    }
    pub(crate) fn conn_index(self, key: SlabKey) -> u32 {
        self.first_conn_index + key.index
    }
}

pub(crate) fn build_read_sqe(
    op: &mut DiskReadOp,
    ring: &Ring,
    arena: &Arena,
    t: FixedFileTable,
) -> squeue::Entry {
    let fd = Fixed(t.device_file_index(op.file));
    let entry = op.buf.registered_buffer_index(arena).filter(|_| ring.has_registered_arena);
    let offset = op.offset + op.transferred_bytes as u64;
    let part = &mut op.buf[op.buf_range.start + op.transferred_bytes..op.buf_range.end];
    let (ptr, len) = (part.as_mut_ptr(), part.len() as u32);
    match entry {
        Some(index) => opcode::ReadFixed::new(fd, ptr, len, index).offset(offset).build(),
        None => opcode::Read::new(fd, ptr, len).offset(offset).build(),
    }
}

pub(crate) fn build_write_sqe(
    op: &mut DiskWriteOp,
    ring: &Ring,
    arena: &Arena,
    t: FixedFileTable,
) -> squeue::Entry {
    let fd = Fixed(t.device_file_index(op.file));
    let offset = op.offset + op.transferred_bytes as u64;
    let flags = if op.is_dsync { libc::RWF_DSYNC } else { 0 };
    let segments = op.segments.as_slice();
    op.iov.clear();
    let covered =
        gather_iovecs(segments, op.transferred_bytes, WRITE_IOV_MAX, usize::MAX, &mut op.iov);
    debug_assert_eq!(covered, op.total_bytes - op.transferred_bytes);
    // A fixed-buffer write can name only one registered buffer, so use it only if that buffer
    // contains every segment.
    let mut entries = segments.iter().map(|s| s.registered_buffer_index(arena));
    let first = entries.next().flatten();
    let fixed = first.filter(|_| ring.has_registered_arena && entries.all(|e| e == first));
    match (op.iov.as_slice(), fixed) {
        ([one], Some(index)) => {
            opcode::WriteFixed::new(fd, one.iov_base.cast(), one.iov_len as u32, index)
                .offset(offset)
                .rw_flags(flags)
                .build()
        }
        ([one], None) => opcode::Write::new(fd, one.iov_base.cast(), one.iov_len as u32)
            .offset(offset)
            .rw_flags(flags)
            .build(),
        (many, Some(index)) if ring.has_writev_fixed => {
            opcode::WritevFixed::new(fd, many.as_ptr(), many.len() as u32, index)
                .offset(offset)
                .rw_flags(flags)
                .build()
        }
        (many, _) => opcode::Writev::new(fd, many.as_ptr(), many.len() as u32)
            .offset(offset)
            .rw_flags(flags)
            .build(),
    }
}

pub(crate) fn build_sync_sqe(file: SlabKey, t: FixedFileTable) -> squeue::Entry {
    opcode::Fsync::new(Fixed(t.device_file_index(file))).flags(FsyncFlags::DATASYNC).build()
}

pub(crate) fn build_recv_sqe(op: &mut RecvOp, t: FixedFileTable) -> squeue::Entry {
    let flags = if op.must_fill_buf_range { libc::MSG_WAITALL } else { 0 };
    let part = &mut op.buf[op.buf_range.start + op.transferred_bytes..op.buf_range.end];
    opcode::Recv::new(Fixed(t.conn_index(op.conn)), part.as_mut_ptr(), part.len() as u32)
        .flags(flags)
        .build()
}

pub(crate) fn build_accept_sqe(listener: SlabKey, t: FixedFileTable) -> squeue::Entry {
    opcode::AcceptMulti::new(Fixed(t.listener_index(listener))).flags(libc::SOCK_CLOEXEC).build()
}

pub(crate) fn build_eventfd_read_sqe(word: &mut [u8; 8], eventfd: i32) -> squeue::Entry {
    opcode::Read::new(Fd(eventfd), word.as_mut_ptr(), 8).build()
}

pub(crate) fn build_cancel_sqe(target: CancelTarget, t: FixedFileTable) -> squeue::Entry {
    let builder = match target {
        CancelTarget::Conn(key) => CancelBuilder::fd(Fixed(t.conn_index(key))).all(),
        CancelTarget::Listener(key) => CancelBuilder::fd(Fixed(t.listener_index(key))).all(),
        CancelTarget::All => CancelBuilder::any(),
    };
    opcode::AsyncCancel2::new(builder).build()
}
