//! What a mount's next server needs if this process dies (docs/change/PROTOCOL.md, R131 to R133).
//!
//! Take a `mkdir`. It runs as a system call (`call.rs`), which tracks whether its effect has begun.
//! Before its request is sent, `sequence.rs` gives it a number, and writes a record (`saved.rs`)
//! into the journal (`file.rs`). In a delegated directory there is no request, and `batches.rs`
//! appends the change to the queue's copy instead. Either record stays until the kernel has the
//! reply. If the process dies before that, the kernel repeats the call, and the record tells the
//! next server whether the directory was made.

pub(crate) mod batches;
pub(crate) mod call;
pub(crate) mod file;
pub(crate) mod saved;
pub(crate) mod sequence;
