//! Renames a file within or between delegated directories, without asking the metadata leader
//! (docs/change/PROTOCOL.md, R251). Directories are renamed by the leader, so no circle can
//! arise here.

use super::decide::{LOCAL_ONLY_OPEN_FILES_PER_DIR_MAX, is_valid_entry_name, next_ctime};
use super::{
    DelegatedDir, DelegationTable, MonotonicAndWallTime, QueueChangeOutcome, QueuedChangeObserver,
};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, FileKind};
use ebb_metaplane_protocol::batch::{DelegatedChange, DelegatedChangeKind, DelegatedRename};
use ebb_metaplane_protocol::touches::NameInDir;
use std::time::Instant;

impl<O: QueuedChangeObserver> DelegationTable<O> {
    /// Tries to rename `from` to `to` locally, and to queue the change. If `to` exists,
    /// `may_replace` is called with its inode, and must refuse a file that this client has open.
    ///
    /// If the source is open without the leader's knowledge, that open belongs to `to.dir` from now
    /// on ([`Self::untrack_open_unknown_to_leader`]).
    pub fn try_queue_rename(
        &mut self,
        from: NameInDir<'_>,
        to: NameInDir<'_>,
        may_replace: impl FnOnce(InodeId) -> bool,
        now: MonotonicAndWallTime,
    ) -> QueueChangeOutcome {
        let fallback = |dir| self.fallback_if_cannot_queue_change(dir);
        if let Some(outcome) = fallback(to.dir).or(fallback(from.dir)) {
            return outcome;
        }
        let Some((mut attr, rename)) = self.check_rename(from, to, may_replace, now) else {
            return QueueChangeOutcome::SendToLeader;
        };
        let (inode, mut is_open) = (attr.inode, false);
        if let Some(old) = self.delegated_dirs.get_mut(&from.dir) {
            old.entries.remove(from.name);
            is_open = old.local_only_open_files.remove(&inode).is_some();
            old.update_times_and_nlink(rename.at, 0);
        }
        if let Some(new) = self.delegated_dirs.get_mut(&to.dir) {
            new.entries.insert(to.name.to_vec(), Some(inode));
            new.local_only_open_files.extend(is_open.then(|| (inode, to.name.to_vec())));
            if to.dir != from.dir {
                new.update_times_and_nlink(rename.at, 0);
                // The kernel may have the file's attributes, which this delegation covers now.
                new.record_kernel_copy(now.monotonic);
            }
        }
        if let Some((replaced, _)) = rename.replaced {
            self.cached_inodes.remove(&replaced);
            self.total_dir_entry_count -= 1;
        }
        (attr.ctime, attr.is_dirty) = (rename.at, true);
        if let Some(cached) = self.cached_inodes.get_mut(&inode) {
            (cached.parent_dir, cached.attr) = (to.dir, attr.clone());
            cached.name_if_new.iter_mut().for_each(|name| *name = to.name.to_vec());
        }
        let kind = DelegatedChangeKind::Rename(rename);
        self.queue_change(DelegatedChange { dir: from.dir, inode, kind }, None, now.monotonic);
        QueueChangeOutcome::Queued(attr)
    }

    /// Returns the source's attributes and the change, if the rename is certain to succeed.
    fn check_rename(
        &self,
        from: NameInDir<'_>,
        to: NameInDir<'_>,
        may_replace: impl FnOnce(InodeId) -> bool,
        now: MonotonicAndWallTime,
    ) -> Option<(Attr, DelegatedRename)> {
        let (old, new) = (self.delegated_dirs.get(&from.dir)?, self.delegated_dirs.get(&to.dir)?);
        let source = self.known_file(from, now.monotonic)?;
        let target = match new.entries.contains_key(to.name) {
            true => Some(self.known_file(to, now.monotonic)?),
            false => None,
        };
        let device = |dir: &DelegatedDir| (dir.bucket, dir.attr.volume, dir.attr.is_in_job_dir);
        let is_valid = device(old) == device(new)
            && (!self.is_s3_delete_denied || source.is_in_job_dir)
            && is_valid_entry_name(to.name)
            && to.name.len() < new.remaining_s3_key_bytes
            && new.local_only_open_files.len() < LOCAL_ONLY_OPEN_FILES_PER_DIR_MAX
            && target.is_none_or(|file| file.inode != source.inode && may_replace(file.inode));
        let latest = source.ctime.max(old.attr.ctime).max(new.attr.ctime);
        let rename = DelegatedRename {
            name: from.name.to_vec(),
            new_dir: to.dir,
            new_name: to.name.to_vec(),
            at: next_ctime(latest, self.timestamp_for_change(now)),
            replaced: target.map(|file| (file.inode, file.object_lineage)),
        };
        is_valid.then(|| (source.clone(), rename))
    }

    /// Whether `place` names a file that this client could rename by itself.
    pub fn holds_file(&self, place: NameInDir<'_>, now: Instant) -> bool {
        self.known_file(place, now).is_some()
    }

    /// The current attributes of the inode at `place`, unless it is a directory.
    fn known_file(&self, place: NameInDir<'_>, now: Instant) -> Option<&Attr> {
        let inode = self.lookup_if_known(place.dir, place.name, now)??;
        self.attr(inode, now).filter(|attr| attr.kind != FileKind::Directory)
    }
}
