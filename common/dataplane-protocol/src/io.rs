//! How a data node does its I/O: what its settings ask for, and what it reports (ADR 0026).

use rkyv::{Archive, Deserialize, Serialize};

/// The setting `io` of a data node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IoSetting {
    /// io_uring, or threads if the machine forbids or lacks it.
    #[default]
    Auto,
    /// io_uring. Without it, the node doesn't start.
    IoUring,
    /// epoll and threads. The node makes no call of io_uring, so it also runs under a seccomp
    /// filter that kills the caller.
    Threads,
}

/// The slower ways of I/O that a core uses. They keep the same promises as the usual ones.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct IoFallbacks {
    /// The core uses epoll and threads, and not io_uring.
    pub uses_threads: bool,
    /// The core's device file is on a file system without O_DIRECT.
    pub uses_page_cache: bool,
}
