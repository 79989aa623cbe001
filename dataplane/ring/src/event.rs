//! The events that the reactor returns to its caller from each turn of the event loop.

use std::net::SocketAddr;
use std::ops::Range;

use nix::errno::Errno;

use crate::accept::ListenerId;
use crate::arena::Buf;
use crate::conn::ConnId;
use crate::disk::FileId;
use crate::error::{DiskError, NetError};
use crate::op::OpId;
use crate::segment::IoSegments;

/// The caller's own number for an operation. The reactor returns it unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct CompletionToken(pub u64);

/// Why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The caller closed the connection with `close`, or shut the reactor down.
    Asked,
    /// `close_when_sent` was called and the send queue is empty: each message was sent, unless a
    /// send had failed before that call.
    Finished,
    /// The connection ended with this error. Either the connect failed, or a send failed while
    /// `close_when_sent` was waiting for the send queue to empty.
    Broken(Errno),
}

/// An event that the reactor reports to its caller, usually the end of an operation. Each read,
/// write, sync, connect, receive or send ends with exactly one event. That event hands the
/// operation's buffers back to the caller.
#[derive(Debug)]
pub enum Event {
    /// A device read ended. If it read fewer bytes than requested, it reached the end of the file,
    /// or the reactor is shutting down.
    Read {
        /// The id of the operation that has ended.
        op: OpId,
        /// The device file that the operation was on.
        file: FileId,
        /// The token that the caller passed when it started the operation.
        token: CompletionToken,
        /// The buffer that the caller passed in, handed back.
        buf: Buf,
        /// The part of `buf` that the caller asked the read to fill.
        range: Range<usize>,
        /// The number of bytes that were read into `buf`, starting at `range.start`.
        result: Result<usize, DiskError>,
    },
    /// A device write ended: all of it, or an error. With `Durability::Dsync` it is durable.
    Written {
        /// The id of the operation that has ended.
        op: OpId,
        /// The device file that the operation was on.
        file: FileId,
        /// The token that the caller passed when it started the operation.
        token: CompletionToken,
        /// The data that the caller passed in, handed back.
        segments: IoSegments,
        /// `Ok` if all bytes were written. After an error, it is unknown which bytes were.
        result: Result<(), DiskError>,
    },
    /// An fdatasync ended.
    Synced {
        /// The id of the operation that has ended.
        op: OpId,
        /// The device file that the operation was on.
        file: FileId,
        /// The token that the caller passed when it started the operation.
        token: CompletionToken,
        /// `Ok` if the fdatasync succeeded. Then each write that completed before the sync was
        /// submitted is durable.
        result: Result<(), DiskError>,
    },
    /// A connection was accepted; TCP_NODELAY is set.
    Accepted {
        /// The listening socket that accepted the connection.
        listener: ListenerId,
        /// The new connection.
        conn: ConnId,
        /// The address of the connection's other end.
        peer: SocketAddr,
    },
    /// A connect ended. After a failure, `Closed` follows.
    Connected {
        /// The connection that the event is about.
        conn: ConnId,
        /// The token that the caller passed when it started the operation.
        token: CompletionToken,
        /// `Ok` if the connection is established and can be used. Otherwise, the reason why the
        /// connect failed.
        result: Result<(), NetError>,
    },
    /// Accepting failed; the reactor retries after a pause.
    AcceptFailed {
        /// The listening socket on which accepting failed.
        listener: ListenerId,
        /// The error of the accept, for example EMFILE.
        errno: Errno,
    },
    /// A receive ended.
    Received {
        /// The connection that the event is about.
        conn: ConnId,
        /// The token that the caller passed when it started the operation.
        token: CompletionToken,
        /// The buffer that the caller passed in, handed back.
        buf: Buf,
        /// The part of `buf` that the caller asked the receive to fill.
        range: Range<usize>,
        /// The number of bytes that were received into `buf`, starting at `range.start`. A
        /// successful `recv_exact` always fills the whole range.
        result: Result<usize, NetError>,
    },
    /// A message was completely handed to the network, or the connection is broken or closed.
    Sent {
        /// The connection that the event is about.
        conn: ConnId,
        /// The token that the caller passed when it started the operation.
        token: CompletionToken,
        /// The data that the caller passed in, handed back.
        segments: IoSegments,
        /// `Ok` if the kernel took the whole message. After an error, it is unknown how much was
        /// sent.
        result: Result<(), NetError>,
    },
    /// A connection is closed. This is the last event with its id.
    Closed {
        /// The connection that the event is about.
        conn: ConnId,
        /// Why the connection was closed.
        reason: CloseReason,
    },
    /// A thread used a [`crate::Waker`] or sent to a [`crate::Mailbox`]: empty the mailboxes.
    Woken,
}
