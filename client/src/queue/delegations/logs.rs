//! Decides which files may have queued appends (docs/change/PROTOCOL.md, R272), and keeps their
//! directories delegated. A *log* is a file that a program opens, appends to and closes for each
//! record.

use super::policy::DELEGATE_AFTER_CHANGE_COUNT;
use super::{CachedInode, DelegationTable, QueuedChangeObserver};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::touches::NameInDir;
use std::time::{Duration, Instant};

/// A directory stays delegated for this long after a log in it was used. The log would never
/// qualify again after a return, and a training step lies between two bursts of records.
pub(super) const LOG_DELEGATION_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of entries in [`DelegationTable::possible_logs`]. The appends to further files
/// are not queued.
const POSSIBLE_LOGS_MAX: usize = 1_024;

/// The closed appends to one file, which the leader doesn't have yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueuedAppends {
    pub(crate) dir: InodeId,
    pub(crate) file: InodeId,
    /// The number of the open that keeps the file's buffer, handle and append lock.
    pub(crate) kept_open: u64,
    /// Whether they are being sent, or are about to be. No further close joins them then.
    pub(crate) is_due: bool,
    /// Whether each close has waited for its appends. Then only the open is kept, and no call has
    /// to wait for its release.
    pub(crate) is_durable: bool,
}

impl<O: QueuedChangeObserver> DelegationTable<O> {
    /// Makes the next create in `dir` ask for the delegation, unless that was just refused.
    pub(crate) fn expect_log_in(&mut self, dir: InodeId, now: Instant) {
        let count = self.recent_dir_change_count(dir).max(DELEGATE_AFTER_CHANGE_COUNT - 1);
        if !self.is_dir_delegated(dir) {
            self.set_recent_dir_change_count(dir, count, now);
        }
    }

    /// Keeps `dir` delegated for [`LOG_DELEGATION_IDLE_TIMEOUT`], unless it is recalled.
    pub(crate) fn record_use_of_log_in(&mut self, dir: InodeId, now: Instant) {
        if let Some(held) = self.delegated_dirs.get_mut(&dir) {
            held.log_used_at = Some(now);
        }
    }

    /// Remembers the place of a file that leaves the cache, if this client has made it.
    pub(super) fn remember_possible_log(&mut self, cached: CachedInode) {
        if let Some(name) = cached.name_if_new
            && self.possible_logs.len() < POSSIBLE_LOGS_MAX
        {
            self.possible_logs.insert(cached.attr.inode, (cached.parent_dir, name));
        }
    }

    /// From now on, no append to `file` is queued.
    pub(crate) fn forget_possible_log(&mut self, file: InodeId) {
        self.possible_logs.remove(&file);
    }

    /// Returns the directory of `file`, if this client has made the file under the present
    /// delegation, and other clients can reach it only through a recall.
    pub(crate) fn dir_of_possible_log(&self, file: InodeId) -> Option<InodeId> {
        let (dir, name) = self.possible_logs.get(&file)?;
        (self.inode_while_delegated(NameInDir { dir: *dir, name }) == Some(file)).then_some(*dir)
    }

    /// Returns the queued appends to `file`, if more may join them.
    pub(crate) fn appends_to_join(&self, file: InodeId) -> Option<QueuedAppends> {
        self.queued_appends.filter(|appends| appends.file == file && !appends.is_due)
    }
}
