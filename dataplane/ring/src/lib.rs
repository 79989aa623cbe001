//! The I/O loop (reactor) of one data node thread: one `io_uring`, one arena of registered buffers,
//! and no async runtime. Where io_uring is forbidden, epoll and a pool of threads take its place
//! ([`Backend`]).
//!
//! The caller decides what to do, and the reactor does the I/O. Each turn of the event loop submits
//! all operations that were started since the previous turn, waits for completions in the same
//! system call, and returns [`Event`]s:
//!
//! ```no_run
//! # use ebb_ring::{Event, Reactor, ReactorConfig};
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut reactor = Reactor::new(ReactorConfig::default())?;
//! let (_listener, addr) = reactor.listen("127.0.0.1:0".parse()?)?;
//! println!("serving on {addr}");
//! let mut events = Vec::new();
//! loop {
//!     reactor.run_event_loop_turn(None, &mut events)?; // sleeps without using CPU
//!     for event in events.drain(..) {
//!         match event {
//!             Event::Accepted { conn, .. } => { /* reactor.recv_some(conn, ...) */ let _ = conn; }
//!             _ => {}
//!         }
//!     }
//! }
//! # }
//! ```
//!
//! # The path of a device write
//!
//! 1. `setup.rs` has created the ring, and `file.rs` has opened the device file.
//! 2. The caller fills a buffer from `arena.rs`, and passes it to `disk.rs` as a segment
//!    (`segment.rs`).
//! 3. The write becomes an operation (`op.rs`) in the table of operations (`slab.rs`). The
//!    operation owns the buffer from now on.
//! 4. The event loop (`reactor.rs`) submits the write in its next turn, and later takes the
//!    completion, both through `ring.rs`. Only the code below `ring.rs` differs between backends.
//! 5. `disk.rs` continues a short write. Then an event (`event.rs`) returns the buffer to the
//!    caller.
//!
//! Sockets work the same way, in `accept.rs`, `connect.rs`, `conn.rs` and `send.rs`. Other threads
//! wake the reactor through `wake.rs`.
//!
//! # Rules that hold for every operation
//!
//! - **Ownership.** An operation takes its buffers by value, and its completion event returns them.
//!   Code outside this crate can't reach memory that the kernel may still read or write.
//! - **The last completion.** Memory, a connection's slot in the fixed-file table and the
//!   connection's id are released only at the final completion of the last operation that uses
//!   them. A slot is never reused while an operation on it is in flight.
//! - **Whole transfers.** The reactor continues short reads, writes, sends and exact receives, and
//!   retries after EAGAIN or EINTR. The caller sees none of this.
//! - **Bounded** (I9). Operations, connections, send queues, mailboxes and buffers all have fixed
//!   limits. Past a limit, the call fails. If it took buffers, its [`RejectedOp`] hands them back.
//! - **Shutdown waits for the kernel.** [`Reactor::shutdown`] (and drop) cancels everything and
//!   waits for the last completion. If that takes more than five seconds, the process aborts,
//!   because the kernel could still write to memory that was freed.
//!
//! # What the reactor does not do
//!
//! The reactor knows nothing of protocol frames or file chunks, and leaves the authentication of
//! peers to the server (I12). The reactor doesn't retry failed device operations and has no timers:
//! the caller passes the time until its next deadline to [`Reactor::run_event_loop_turn`].
//!
//! This is the only crate of the program `ebb` that contains `unsafe`; everything public is safe.
#![allow(unsafe_code)]
#![warn(missing_docs)]

mod accept;
mod arena;
mod config;
mod conn;
mod connect;
mod disk;
mod error;
mod event;
mod file;
mod fuse;
mod layout;
mod op;
mod reactor;
mod ring;
mod segment;
mod send;
mod setup;
#[cfg(test)]
mod short_tests;
mod slab;
mod sys;
mod wake;

pub use accept::ListenerId;
pub use arena::{Arena, Buf, HeapBudget};
pub use config::{Backend, ReactorConfig};
pub use conn::ConnId;
pub use disk::{Durability, FileId};
pub use error::{
    DiskError, DiskOpKind, EventLoopError, FileError, MemlockLimit, NetError, OpRejectReason,
    RejectedOp, SetupError, SetupWarning,
};
pub use event::{CloseReason, CompletionToken, Event};
pub use file::{DeviceFile, DirectIoAlignment, OpenMode, ZeroFiller};
pub use fuse::{close_fuse_backing_id, register_fuse_backing_file};
pub use layout::{BufferPool, BufferSizeClass, IO_BLOCK_BYTES, UNALIGNED_PAYLOAD_EXTRA_BYTES};
pub use nix::errno::Errno;
pub use op::OpId;
pub use reactor::{Reactor, ReactorStats};
pub use segment::{IoSegment, IoSegments};
pub use setup::{check_setup, create_arena};
pub use wake::{Mailbox, MailboxSendError, MailboxSender, Waker, mailbox};
