//! Errors of a local cluster, each with advice for the operator.

use ebb_dataplane_protocol::WrongReply;
use std::path::PathBuf;

/// An error of the controller while it sets up, runs or resizes a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ControllerError {
    /// A file or directory could not be used.
    #[error("cannot {action} {}: {source}", path.display())]
    File {
        /// The verb for the failed operation, such as "read" in "cannot read".
        action: &'static str,
        /// The file or directory that could not be used.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The directory given for a new cluster already contains unrelated files.
    #[error("{} is not empty and holds no Ebbtide cluster: choose another --dir", .0.display())]
    NotACluster(PathBuf),
    /// One of the cluster's own files, such as `cluster.toml`, can't be parsed.
    #[error(
        "cannot read {} ({reason}): correct or restore it, or run the release that wrote it. Keep \
         the cluster's directory, which may have the only copy of some files",
        path.display()
    )]
    BadConfig {
        /// The file.
        path: PathBuf,
        /// The parser's error message.
        reason: String,
    },
    /// The settings file given with `ebb up --config` is invalid.
    #[error("{}: {reason}", path.display())]
    Tuning {
        /// The settings file.
        path: PathBuf,
        /// What is wrong with the settings.
        reason: String,
    },
    /// Another controller runs this cluster.
    #[error("a controller already runs in {} (pid {pid}): see `ebb status`, or stop it with `ebb down`", dir.display())]
    AlreadyRunning {
        /// The cluster's directory.
        dir: PathBuf,
        /// Process id of the other controller.
        pid: i32,
    },
    /// A call to the metadata plane got no reply.
    #[error("the metadata plane does not answer: {0}")]
    Meta(#[from] ebb_rpc::RpcError),
    /// The metadata plane refused a call.
    #[error("the metadata plane refused: {0}")]
    Refused(#[from] ebb_metaplane_protocol::FsError),
}

impl From<WrongReply> for ControllerError {
    fn from(e: WrongReply) -> Self {
        Self::Refused(e.into())
    }
}

impl ControllerError {
    /// Returns a closure for `map_err` that adds the failed `action` and its `path` to an I/O
    /// error.
    pub fn wrap_io_error(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }
}
