//! The code that all commands use. It imports no other folder.
//!
//! The path of any command: `target.rs` has the global options, which name a cluster. `log.rs`
//! takes the log lines. `runtime.rs` runs the command, and `signals.rs` closes its sessions at
//! Ctrl-C. The command turns the options into addresses and a credential (`find.rs`), sends its
//! calls (`admin.rs`, for those of an operator), and prints text or JSON (`output.rs`). `exit.rs`
//! turns an error into a message and an exit code.
//!
//! `child.rs` is for commands that run another program, and `clock.rs` has the wall clock.

pub mod admin;
pub mod child;
pub mod clock;
pub mod exit;
pub mod find;
pub mod log;
pub mod output;
pub mod runtime;
pub mod signals;
pub mod target;
