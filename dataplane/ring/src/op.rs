//! The reactor's unfinished operations, and the entries for the ring that are built from them.
//!
//! An [`Op`] owns all memory that its entry points to. The `Op` stays in the reactor's table of
//! operations from its start to its last completion. Its heap allocations don't move while the
//! kernel uses them.

use std::ops::Range;

use crate::arena::{Arena, Buf};
use crate::connect::{ConnectOp, ConnectTimeoutOp};
use crate::event::CompletionToken;
use crate::ring::{DeviceCall, Entry, SocketCall};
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
    /// A wait for connections. The reactor accepts them when it has ended.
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
    /// Cancels all operations of the reactor.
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

/// Says where listeners and connections start in the fixed-file table. Device files come first.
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

pub(crate) fn build_read_entry(op: &mut DiskReadOp, arena: &Arena, t: FixedFileTable) -> Entry {
    let registered_buffer = op.buf.registered_buffer_index(arena);
    let offset = op.offset + op.transferred_bytes as u64;
    let into = &raw mut op.buf[op.buf_range.start + op.transferred_bytes..op.buf_range.end];
    let call = DeviceCall::Read { into, offset, registered_buffer };
    Entry::Device { file: t.device_file_index(op.file), call }
}

pub(crate) fn build_write_entry(op: &mut DiskWriteOp, arena: &Arena, t: FixedFileTable) -> Entry {
    let offset = op.offset + op.transferred_bytes as u64;
    let segments = op.segments.as_slice();
    op.iov.clear();
    let covered =
        gather_iovecs(segments, op.transferred_bytes, WRITE_IOV_MAX, usize::MAX, &mut op.iov);
    debug_assert_eq!(covered, op.total_bytes - op.transferred_bytes);
    // A fixed-buffer write can name only one registered buffer, so use it only if that buffer
    // contains every segment.
    let mut indexes = segments.iter().map(|s| s.registered_buffer_index(arena));
    let first = indexes.next().flatten();
    let registered_buffer = first.filter(|_| indexes.all(|index| index == first));
    let from = std::ptr::from_ref(op.iov.as_slice());
    let call = DeviceCall::Write { from, offset, is_dsync: op.is_dsync, registered_buffer };
    Entry::Device { file: t.device_file_index(op.file), call }
}

pub(crate) fn build_sync_entry(file: SlabKey, t: FixedFileTable) -> Entry {
    Entry::Device { file: t.device_file_index(file), call: DeviceCall::Sync }
}

pub(crate) fn build_recv_entry(op: &mut RecvOp, t: FixedFileTable) -> Entry {
    let into = &raw mut op.buf[op.buf_range.start + op.transferred_bytes..op.buf_range.end];
    let call = SocketCall::Recv { into, should_fill: op.must_fill_buf_range };
    Entry::Socket { socket: t.conn_index(op.conn), call }
}

pub(crate) fn build_accept_entry(listener: SlabKey, t: FixedFileTable) -> Entry {
    Entry::Socket { socket: t.listener_index(listener), call: SocketCall::Poll }
}

pub(crate) fn build_cancel_entry(target: CancelTarget, t: FixedFileTable) -> Entry {
    match target {
        CancelTarget::Conn(key) => Entry::CancelSocket { socket: t.conn_index(key) },
        CancelTarget::Listener(key) => Entry::CancelSocket { socket: t.listener_index(key) },
        CancelTarget::All => Entry::CancelAll,
    }
}
