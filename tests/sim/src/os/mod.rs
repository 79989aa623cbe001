//! A simulated operating system: machines, their processes, time, randomness and TCP. It knows
//! nothing of Ebbtide but [`ebb_rpc::host`]. Why it is built this way: ADR 0024.
//!
//! Each process is a tokio runtime of its own, and one thread runs them in turn:
//!
//! 1. `scheduler.rs` takes the earliest event, and sets the time to it. Time passes only there.
//! 2. If the event is a process's turn, `process.rs` runs the process until it would sleep.
//! 3. Meanwhile `libc_hooks.rs` answers the process's calls for the time and for random bytes. It
//!    also notices when the process would sleep, and which other processes it wakes.
//! 4. What the process sends becomes events in `tcp.rs`, at the times that the links of
//!    `machine.rs` allow.
//! 5. `trace.rs` keeps what the process logs, and `heap.rs` counts what it allocates.
//!
//! Any tokio channel works between two processes. Threads and real sockets don't: a simulated
//! process must use neither.

mod heap;
mod libc_hooks;
mod machine;
mod process;
mod scheduler;
mod tcp;
mod trace;

pub use heap::{begin_uncharged, end_uncharged, uncharged};
pub use machine::{Link, Machine, ROUND_TIME_DEFAULT, Traffic};
pub use process::Process;
pub use scheduler::{
    Outcome, RunOptions, SeededRng, fail, now, pick, rng, run, sleep, with_separate_rng,
};
pub use tcp::transfer;
pub use trace::{count, etag_of_content, note};
