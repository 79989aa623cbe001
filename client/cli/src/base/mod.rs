//! The code that all `ebb` commands share. It depends on no other module of this crate.
//!
//! A command uses these modules in this order:
//!
//! 1. `target.rs` defines the global options, which select a cluster.
//! 2. `log.rs` writes the log lines.
//! 3. `runtime.rs` runs the command, and `signals.rs` closes the command's sessions at Ctrl-C.
//! 4. `find.rs` turns the options into server addresses and a credential.
//! 5. `admin.rs` sends an operator's calls to the metadata leader.
//! 6. `output.rs` prints the result as text or JSON.
//! 7. `exit.rs` turns an error into a message and an exit code.
//!
//! `child.rs` helps commands that run another program, and `clock.rs` reads and parses times.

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
