//! Errors of a local cluster, each with advice for the operator.

use std::path::PathBuf;

/// A failed step of the controller.
#[derive(Debug, thiserror::Error)]
pub enum ControllerError {
    /// A file or directory could not be used.
    #[error("cannot {action} {}: {source}", path.display())]
    File {
        /// The step, as in "cannot read".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The directory has other files in it.
    #[error("{} is not empty and holds no Ebbtide cluster: choose another --dir, or empty it", .0.display())]
    NotACluster(PathBuf),
    /// The configuration does not parse.
    #[error("{} is damaged ({reason}): restore it, or remove the directory after saving its s3/ folder", path.display())]
    BadConfig {
        /// The file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The file that `ebb up --config` names.
    #[error("{}: {reason}", path.display())]
    Tuning {
        /// The file.
        path: PathBuf,
        /// The mistake.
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

impl ControllerError {
    /// Wraps an I/O error with what was tried on what.
    pub fn file(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }
}
