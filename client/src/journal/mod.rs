//! The mount's in-memory journal. If the mount's server process dies, the supervisor starts another
//! one, which continues from this journal (docs/change/PROTOCOL.md, R131 to R133).
//!
//! Take a `mkdir` as an example:
//!
//! 1. `call.rs` tracks the system call, and whether the call has begun to take effect.
//! 2. Before the request is sent, `sequence.rs` gives it a sequence number, and writes a record
//!    (`saved.rs`) into the journal (`file.rs`, `slots.rs`). In a delegated directory there is no
//!    request: `queue/journal.rs` journals the queued change instead.
//! 3. The record stays until the kernel has the reply. If the process dies earlier, the kernel
//!    repeats the call, and the record tells the new process whether the directory was made.

pub(crate) mod call;
pub(crate) mod file;
pub(crate) mod saved;
pub(crate) mod sequence;
mod slots;
