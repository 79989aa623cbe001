//! The `ebb job` commands. A job is a directory of temporary files. A client's session or a time
//! limit keeps the job alive; when neither does, the directory is removed (docs/use/JOBS.md).
//!
//! `ebb job run -- COMMAND` takes these steps:
//!
//! 1. `commands.rs`, which has the subcommands of `ebb job`, calls `run.rs`.
//! 2. `run.rs` opens a session, and begins a job that this session keeps alive.
//! 3. `paths.rs` finds the job's directory below a mount of this cluster. COMMAND gets that local
//!    path as `$EBB_JOB`.
//! 4. If COMMAND passes such a local path to `ebb`, `paths.rs` translates the path back into a path
//!    in the cluster.
//! 5. When COMMAND has exited, `commands.rs` ends the job, and prints how much storage the job has
//!    used.

pub(crate) mod commands;
pub(crate) mod paths;
pub(crate) mod run;
