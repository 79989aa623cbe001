//! The I/O loop of a core: one `io_uring`, one registered buffer arena, no async runtime.
//!
//! The caller decides what to do, and the reactor does the I/O. One turn submits all operations
//! started since the last one, waits for completions in the same call, and returns [`Event`]s:
//!
//! ```no_run
//! # use ebb_ring::{Config, Event, Reactor};
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut reactor = Reactor::new(Config::default())?;
//! let (_listener, addr) = reactor.listen("127.0.0.1:0".parse()?)?;
//! println!("serving on {addr}");
//! let mut events = Vec::new();
//! loop {
//!     reactor.turn(None, &mut events)?; // sleeps without using CPU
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
//! 3. The write becomes an operation (`op.rs`) in a slab (`slab.rs`), which owns the buffer from
//!    now on.
//! 4. The next turn of `reactor.rs` submits it and takes its completion, both through `ring.rs`.
//! 5. `disk.rs` continues a short write. Then an event (`event.rs`) returns the buffer to the
//!    caller.
//!
//! Sockets work the same way, in `accept.rs`, `connect.rs`, `conn.rs` and `send.rs`. Other threads
//! wake the reactor through `wake.rs`.
//!
//! # Rules that hold for every operation
//!
//! * **Ownership.** An operation takes its buffers by value and its completion event returns
//!   them. Code outside this crate can't reach memory that the kernel may still read or write.
//! * **The last completion.** Memory, a connection's slot in the fixed-file table and its id are
//!   released only at the final completion of the last operation that uses them. A slot is never
//!   reused while something is in flight on it.
//! * **Whole transfers.** Short reads, writes, sends and exact receives are continued here, and
//!   EAGAIN/EINTR are retried here; the caller never sees them.
//! * **Bounded** (I9). Operations, connections, send queues, mailboxes and buffers all have fixed
//!   limits; past a limit the call is [`RejectedOp`] and returns its buffers.
//! * **Shutdown drains.** [`Reactor::shutdown`] (and drop) cancels everything and waits for the
//!   last completion. If that takes more than five seconds the process aborts, because the kernel
//!   could still write to memory that was freed.
//!
//! # What the reactor does not do
//!
//! The reactor knows nothing of frames, chunks or the identity of peers (I12 is the server's task).
//! The reactor doesn't retry failed device operations and has no timers: the caller passes its next
//! deadline to [`Reactor::run_event_loop_turn`].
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
pub use arena::{Arena, Buf};
pub use config::ReactorConfig;
pub use conn::ConnId;
pub use disk::{Durability, FileId};
pub use error::{
    DiskError, DiskOp, EventLoopError, FileError, MemlockLimit, NetError, OpRejectReason,
    RejectedOp, SetupError, SetupWarning,
};
pub use event::{CloseReason, CompletionToken, Event};
pub use file::{DeviceFile, DirectIoAlignment, OpenMode, ZeroFiller};
pub use layout::{BufferPool, BufferSizeClass, IO_BLOCK_BYTES, UNALIGNED_PAYLOAD_EXTRA_BYTES};
pub use nix::errno::Errno;
pub use op::OpId;
pub use reactor::{Reactor, ReactorStats};
pub use segment::{IoSegment, IoSegments};
pub use setup::check_setup;
pub use wake::{Mailbox, MailboxSendError, MailboxSender, Waker, mailbox};
