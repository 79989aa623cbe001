//! Answers the kernel's requests. A look-up takes these steps:
//!
//! 1. A thread of `session.rs` reads the request.
//! 2. `dispatch.rs` picks the library's call, and `state.rs` starts it. If the result isn't ready
//!    at once, a tokio task goes on. So a read that waits for S3 blocks no other request.
//! 3. `answer.rs` asks the file's [view](crate::view) whether the kernel may get its size now.
//!    Then it builds the reply, and records what the kernel caches from it.
//!
//! `create.rs`, `read.rs`, `write.rs`, `directory.rs`, `xattr.rs` and `locks.rs` have the longer
//! answers. A close is in `locks.rs`, because it ends the process' locks.
//!
//! - `preloads.rs` and `small_files.rs` fill the page cache before the kernel asks.
//! - `stale.rs` handles files that others have changed or removed, and `passthrough.rs` those that
//!   the kernel reads by itself. `root.rs` lets a mount show a subdirectory.
//! - `sticky.rs` and `privileges.rs` do what the kernel leaves to a file system.
//! - `stats.rs`, `activity.rs` and `commands.rs` answer the commands of `ebb`.

pub(crate) mod activity;
pub(crate) mod answer;
pub(crate) mod commands;
pub(crate) mod create;
pub(crate) mod directory;
pub(crate) mod dispatch;
pub(crate) mod locks;
pub(crate) mod passthrough;
pub(crate) mod preloads;
pub(crate) mod privileges;
pub(crate) mod read;
pub(crate) mod root;
pub(crate) mod session;
pub(crate) mod small_files;
pub(crate) mod stale;
pub(crate) mod state;
pub(crate) mod stats;
pub(crate) mod sticky;
pub(crate) mod write;
pub(crate) mod xattr;
