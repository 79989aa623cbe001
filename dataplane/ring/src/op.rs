//! The operations alive on a core, and the submission entries that are built from them.
//!
//! An [`Op`] owns everything that its entry points to. It stays in the slab from its start to its
//! last completion, and its heap parts don't move while the kernel uses them.

use std::ops::Range;

use io_uring::types::{CancelBuilder, Fd, Fixed, FsyncFlags};
use io_uring::{opcode, squeue};

use crate::arena::{Arena, Buf};
use crate::connect::{Connect, ConnectLimit};
use crate::event::Token;
use crate::ring::Ring;
use crate::segment::{Segments, gather_iovecs};
use crate::slab::Key;

/// Identifies an operation until its completion event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub(crate) Key);

impl OpId {
    /// The id as one number, for logs.
    pub fn to_bits(self) -> u64 {
        self.0.to_bits()
    }
}

/// Maximum number of iovecs in one vectored device write.
pub(crate) const WRITE_IOV_MAX: usize = 512;

pub(crate) struct Read {
    pub(crate) file: Key,
    pub(crate) token: Token,
    pub(crate) buf: Buf,
    pub(crate) range: Range<usize>,
    pub(crate) offset: u64,
    pub(crate) transferred_bytes: usize,
}

pub(crate) struct Write {
    pub(crate) file: Key,
    pub(crate) token: Token,
    pub(crate) segments: Segments,
    /// The iovecs that point into `segments`. The kernel reads them while a vectored write is in
    /// flight.
    pub(crate) iov: Vec<libc::iovec>,
    pub(crate) offset: u64,
    pub(crate) total_bytes: usize,
    pub(crate) transferred_bytes: usize,
    pub(crate) is_dsync: bool,
}

pub(crate) struct Recv {
    pub(crate) conn: Key,
    pub(crate) token: Token,
    pub(crate) buf: Buf,
    pub(crate) range: Range<usize>,
    pub(crate) transferred_bytes: usize,
    pub(crate) must_fill_range: bool,
}

pub(crate) enum Op {
    Read(Read),
    Write(Write),
    Sync {
        file: Key,
        token: Token,
    },
    Recv(Recv),
    Send {
        conn: Key,
    },
    Accept {
        listener: Key,
    },
    Connect(Connect),
    ConnectLimit(ConnectLimit),
    /// The read of the eventfd that is always pending, so that other threads can wake the reactor.
    Wake {
        word: Box<[u8; 8]>,
    },
    Cancel(Cancel),
}

#[derive(Clone, Copy)]
pub(crate) enum Cancel {
    /// Cancels all operations on this connection.
    Conn(Key),
    /// Cancels the accept operation of this listener.
    Listener(Key),
    /// Cancels all operations of the io_uring.
    All,
}

/// An unfinished operation in the reactor's table of operations.
pub(crate) struct LiveOp {
    /// The operation with the buffers that it owns. `None` only while its completion is being
    /// handled.
    pub(crate) op: Option<Op>,
    /// Number of retries after EAGAIN or EINTR.
    pub(crate) retries: u16,
}

/// Says where listeners and connections start in io_uring's fixed-file table. Device files come
/// first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FixedFileTable {
    pub(crate) first_listener_index: u32,
    pub(crate) first_conn_index: u32,
}

impl FixedFileTable {
    pub(crate) fn file(self, key: Key) -> u32 {
        key.index
    }
    pub(crate) fn listener(self, key: Key) -> u32 {
        self.first_listener_index + key.index
    }
    pub(crate) fn conn(self, key: Key) -> u32 {
        self.first_conn_index + key.index
    }
}

pub(crate) fn read_entry(
    op: &mut Read,
    ring: &Ring,
    arena: &Arena,
    t: FixedFileTable,
) -> squeue::Entry {
    let fd = Fixed(t.file(op.file));
    let entry = op.buf.fixed_entry(arena).filter(|_| ring.has_registered_arena);
    let offset = op.offset + op.transferred_bytes as u64;
    let part = &mut op.buf[op.range.start + op.transferred_bytes..op.range.end];
    let (ptr, len) = (part.as_mut_ptr(), part.len() as u32);
    match entry {
        Some(index) => opcode::ReadFixed::new(fd, ptr, len, index).offset(offset).build(),
        None => opcode::Read::new(fd, ptr, len).offset(offset).build(),
    }
}

pub(crate) fn write_entry(
    op: &mut Write,
    ring: &Ring,
    arena: &Arena,
    t: FixedFileTable,
) -> squeue::Entry {
    let fd = Fixed(t.file(op.file));
    let offset = op.offset + op.transferred_bytes as u64;
    let flags = if op.is_dsync { libc::RWF_DSYNC } else { 0 };
    let segments = op.segments.as_slice();
    op.iov.clear();
    let covered =
        gather_iovecs(segments, op.transferred_bytes, WRITE_IOV_MAX, usize::MAX, &mut op.iov);
    debug_assert_eq!(covered, op.total_bytes - op.transferred_bytes);
    // A fixed-buffer write can name only one registered buffer, so use it only if that buffer
    // contains every segment.
    let mut entries = segments.iter().map(|s| s.fixed_entry(arena));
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

pub(crate) fn sync_entry(file: Key, t: FixedFileTable) -> squeue::Entry {
    opcode::Fsync::new(Fixed(t.file(file))).flags(FsyncFlags::DATASYNC).build()
}

pub(crate) fn recv_entry(op: &mut Recv, t: FixedFileTable) -> squeue::Entry {
    let flags = if op.must_fill_range { libc::MSG_WAITALL } else { 0 };
    let part = &mut op.buf[op.range.start + op.transferred_bytes..op.range.end];
    opcode::Recv::new(Fixed(t.conn(op.conn)), part.as_mut_ptr(), part.len() as u32)
        .flags(flags)
        .build()
}

pub(crate) fn accept_entry(listener: Key, t: FixedFileTable) -> squeue::Entry {
    opcode::AcceptMulti::new(Fixed(t.listener(listener))).flags(libc::SOCK_CLOEXEC).build()
}

pub(crate) fn wake_entry(word: &mut [u8; 8], eventfd: i32) -> squeue::Entry {
    opcode::Read::new(Fd(eventfd), word.as_mut_ptr(), 8).build()
}

pub(crate) fn cancel_entry(target: Cancel, t: FixedFileTable) -> squeue::Entry {
    let builder = match target {
        Cancel::Conn(key) => CancelBuilder::fd(Fixed(t.conn(key))).all(),
        Cancel::Listener(key) => CancelBuilder::fd(Fixed(t.listener(key))).all(),
        Cancel::All => CancelBuilder::any(),
    };
    opcode::AsyncCancel2::new(builder).build()
}
