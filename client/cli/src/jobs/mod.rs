//! Jobs: directories that are removed when no session and no time limit holds them
//! (docs/use/JOBS.md).
//!
//! The path of `ebb job run -- COMMAND`: `commands.rs` has the subcommands of `ebb job`, and passes
//! this one to `run.rs`. That file opens a session, and begins a job that the session holds.
//! `paths.rs` finds the job's directory below a mount of this cluster, and the command gets it as
//! `$EBB_JOB`. If the command passes such a path to `ebb`, `paths.rs` translates it back into a
//! path in the cluster. When the command has ended, `commands.rs` ends the job, and prints its
//! usage.

pub(crate) mod commands;
pub(crate) mod paths;
pub(crate) mod run;
