//! Kept paths (`ebb warm --keep`), whose data the cluster holds in its cache (R287): their entries
//! in the user table, and their status.

use crate::job::RESERVED_DIR_NAME;
use crate::user_table::{UserTable, is_path_within};
use crate::warm::WarmProgress;
use crate::{FsError, FsResult};
use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::token::is_volume_path;
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of kept paths.
pub const KEPT_PATHS_MAX: usize = 1_000;

/// A kept path in the user table.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct KeptPath {
    /// The path from the root directory, without a slash at either end. It needn't exist.
    pub path: String,
    /// The user table's version when an operator last asked for this path. A new one begins a run.
    pub requested_at: u64,
}

/// How much of a kept path is in the cache.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct KeptStatus {
    /// As in [`KeptPath`].
    pub path: String,
    /// As in [`KeptPath`].
    #[serde(skip)]
    pub requested_at: u64,
    /// The latest run for that request. It isn't done while groups have moved since it began, or
    /// have no node.
    #[serde(flatten)]
    pub progress: WarmProgress,
    /// How long ago that run has begun, in ms. Files that have changed since are not counted.
    #[rkyv(with = Since<3>)]
    pub age_ms: u64,
}

impl UserTable {
    pub(crate) fn add_kept_path(&mut self, path: &str, version: u64) -> FsResult<()> {
        let is_reserved = path.split('/').next().map(str::as_bytes) == Some(RESERVED_DIR_NAME);
        if is_reserved || !(path.is_empty() || is_volume_path(path)) {
            return Err(FsError::Invalid(format!(
                "{path:?} can't be kept: give a path outside of /.ebb, without `.` and `..`"
            )));
        }
        self.kept_paths.retain(|kept| kept.path != path);
        let nests = |other: &str| is_path_within(path, other) || is_path_within(other, path);
        if let Some(KeptPath { path: other, .. }) = self.kept_paths.iter().find(|k| nests(&k.path))
        {
            return Err(FsError::Invalid(format!(
                "/{other} is kept already, and kept paths don't nest: to keep /{path} in its \
                 place, first run `ebb warm --no-keep /{other}`"
            )));
        }
        if self.kept_paths.len() >= KEPT_PATHS_MAX {
            return Err(FsError::Invalid(format!(
                "{KEPT_PATHS_MAX} paths are kept already: keep a directory in place of its parts"
            )));
        }
        self.kept_paths.push(KeptPath { path: path.into(), requested_at: version });
        Ok(())
    }

    pub(crate) fn remove_kept_path(&mut self, path: &str, version: u64) -> FsResult<()> {
        let at = self.kept_paths.iter().position(|kept| kept.path == path).ok_or_else(|| {
            FsError::Invalid(format!("/{path} is not a kept path: `ebb status` lists them"))
        })?;
        self.kept_paths.remove(at);
        self.last_kept_path_removal = version;
        Ok(())
    }
}
