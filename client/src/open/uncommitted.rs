//! The changes of an open file that await its next commit (`commit.rs`). This module does no I/O.

use crate::journal::saved::OpenInodeRecord;
use ebb_dataplane_protocol::Generation;
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, TimeChange, UnixNanos};
use ebb_metaplane_protocol::op::WriteCommitRequest;
use std::collections::BTreeMap;
use std::time::Instant;

/// The size, times and attributes of an open file that the metadata plane doesn't have yet.
#[derive(Default)]
pub(crate) struct UncommittedChanges {
    /// Whether this client has created the file, and has not yet reported its size and times to the
    /// metadata plane. Until that first report, attribute changes are held back, and are then sent
    /// with it.
    pub(crate) includes_create: bool,
    /// The end offsets of acknowledged writes that the client must still report to the metadata
    /// plane, which derives the file's size from them. Each flush to S3 begins a new write
    /// generation, and the map keeps the highest end offset of each generation.
    pub(crate) end_offsets: BTreeMap<Generation, u64>,
    /// Time of the last uncommitted write.
    pub(super) mtime: Option<UnixNanos>,
    /// Time of the last uncommitted change of any kind.
    pub(super) ctime: Option<UnixNanos>,
    /// Attribute changes (chmod, chown, utimes) that the client holds back, to send them to the
    /// metadata plane together with the file's new size.
    pub(crate) deferred_setattr: SetAttr,
    /// When the oldest uncommitted change was made.
    pub(super) oldest_change_at: Option<Instant>,
    /// Number of local changes to this open inode so far. Each write, each acknowledgement of a
    /// write, and each attribute change counts as one.
    pub(crate) local_change_count: u64,
    /// The value of `local_change_count` just after the program's last write.
    pub(super) change_count_at_last_write: u64,
    /// The value of `local_change_count` just after a data node last acknowledged a write.
    change_count_at_last_write_ack: u64,
    /// The value of `local_change_count` just after the last chmod, chown or utimes that was stored
    /// in `deferred_setattr`.
    pub(super) change_count_at_last_setattr: u64,
    /// How many of this inode's local changes (`local_change_count`) have been reported to the
    /// metadata plane. An fsync whose changes are all among them needs no request.
    pub(super) committed_change_count: u64,
}

fn time_of(change: TimeChange) -> UnixNanos {
    match change {
        TimeChange::At(time) => time,
        TimeChange::Now => crate::base::now(),
    }
}

fn clear_if_committed<T: PartialEq>(pending: &mut Option<T>, committed: Option<T>) {
    if *pending == committed {
        *pending = None;
    }
}

impl UncommittedChanges {
    /// Restores the changes that the mount's previous server process has left in the journal.
    pub(crate) fn from_journal(saved: &OpenInodeRecord) -> Self {
        let mut changes = Self {
            end_offsets: saved.uncommitted_end_offsets.iter().copied().collect(),
            mtime: saved.mtime,
            ctime: saved.ctime,
            deferred_setattr: saved.deferred_setattr,
            local_change_count: saved
                .change_count_at_last_write
                .max(saved.change_count_at_last_setattr),
            change_count_at_last_write: saved.change_count_at_last_write,
            change_count_at_last_setattr: saved.change_count_at_last_setattr,
            ..Self::default()
        };
        if changes.needs_commit() {
            changes.count_change();
        }
        changes
    }

    /// Returns whether the inode has a new size, mtime or other attribute that must still be
    /// reported to the metadata plane. A create alone needs no commit.
    pub(crate) fn needs_commit(&self) -> bool {
        !self.end_offsets.is_empty()
            || self.mtime.is_some()
            || self.deferred_setattr != SetAttr::default()
    }

    /// Counts one more local change, and returns the new count.
    fn count_change(&mut self) -> u64 {
        self.local_change_count += 1;
        self.oldest_change_at.get_or_insert_with(Instant::now);
        self.local_change_count
    }

    /// Records that the file was written at the time `at`, which becomes its uncommitted mtime and
    /// ctime.
    pub(crate) fn record_write_time(&mut self, at: UnixNanos) {
        (self.mtime, self.ctime) = (Some(at), Some(at));
        self.change_count_at_last_write = self.count_change();
    }

    /// Records a program's write or resize. That sets the mtime to now, and so discards the mtime
    /// from an earlier `utimes` that has not been sent to the metadata plane yet.
    pub(super) fn record_write(&mut self) {
        self.record_write_time(crate::base::now());
        self.deferred_setattr.mtime = None;
    }

    /// Records that a data node has stored a write up to the offset `end`, under `generation`.
    pub(super) fn record_write_ack(&mut self, generation: Generation, end: u64) {
        let known = self.end_offsets.entry(generation).or_default();
        *known = end.max(*known);
        self.change_count_at_last_write_ack = self.count_change();
    }

    /// Merges `set` with the attribute changes that are already held back, as if they were applied
    /// in order. So a chown clears the set-ID bits from an earlier chmod, but not from a later one.
    pub(super) fn defer_setattr(&mut self, set: SetAttr) {
        let deferred = &mut self.deferred_setattr;
        deferred.mode =
            deferred.mode.map(|mode| set.mode_after_change(mode, FileKind::File)).or(set.mode);
        deferred.uid = set.uid.or(deferred.uid);
        deferred.gid = set.gid.or(deferred.gid);
        deferred.atime = set.atime.map(time_of).map(TimeChange::At).or(deferred.atime);
        deferred.mtime = set.mtime.map(time_of).map(TimeChange::At).or(deferred.mtime);
        self.ctime = Some(crate::base::now());
        self.change_count_at_last_setattr = self.count_change();
    }

    /// Records a truncate, which is later than any of these changes. So its size, its times and the
    /// attributes in `set` replace the pending ones.
    pub(super) fn record_truncate(&mut self, set: &SetAttr) {
        self.end_offsets.clear();
        (self.mtime, self.ctime) = (None, None);
        let deferred = &mut self.deferred_setattr;
        deferred.mtime = None;
        deferred.atime.take_if(|_| set.atime.is_some());
        deferred.uid.take_if(|_| set.uid.is_some());
        deferred.gid.take_if(|_| set.gid.is_some());
        deferred.mode = deferred.mode.map(|mode| set.mode_after_change(mode, FileKind::File));
    }

    /// Applies the times and the attribute changes to `attr`, which came from the metadata plane.
    pub(super) fn apply_to(&self, attr: &mut Attr) {
        attr.mtime = self.mtime.unwrap_or(attr.mtime);
        if let Some(t) = self.ctime {
            // The ctime never goes backwards. The metadata plane uses the same rule when it
            // receives these changes, so the ctime that `stat` shows doesn't jump then.
            attr.ctime = if t < attr.ctime { UnixNanos(attr.ctime.0.saturating_add(1)) } else { t };
        }
        let SetAttr { mode: _, uid, gid, size: _, atime, mtime } = self.deferred_setattr;
        attr.mode = self.deferred_setattr.mode_after_change(attr.mode, attr.kind);
        attr.uid = uid.unwrap_or(attr.uid);
        attr.gid = gid.unwrap_or(attr.gid);
        attr.atime = atime.map_or(attr.atime, time_of);
        attr.mtime = mtime.map_or(attr.mtime, time_of);
    }

    /// Builds the request that reports these changes. `known` are the file's last known attributes.
    pub(super) fn build_commit(&self, known: &Attr) -> WriteCommitRequest {
        let mut set = self.deferred_setattr;
        if self.ctime != self.mtime {
            // The last local change was a chmod, chown or utimes, not a write. The program may
            // already have seen the file's mtime, so the mtime must stay. Set it explicitly,
            // because the metadata plane would otherwise change it when it applies this request.
            let written = self.mtime.or(self.includes_create.then_some(known.mtime));
            set.mtime = set.mtime.or(written.map(TimeChange::At));
        }
        WriteCommitRequest {
            inode: known.inode,
            end_offsets_by_generation: self.end_offsets.iter().map(|(g, e)| (*g, *e)).collect(),
            mtime: set.mtime.and(self.ctime).or(self.mtime),
            attr_changes: set,
        }
    }

    /// Clears the changes that the request `done` has reported to the metadata plane. A value stays
    /// pending if it has changed again since `done` was built. `change_count` is the count of local
    /// changes at that time.
    pub(super) fn clear_committed(&mut self, done: &WriteCommitRequest, change_count: u64) {
        // A data node may have acknowledged another write while the size update `done` was in
        // flight. Then keep the newest end offset for the next size update, even if the file has
        // not grown. Only an update with an end offset tells other clients that the file's bytes
        // have changed (R153).
        let newest = self.end_offsets.keys().next_back().copied();
        let still_pending = newest.filter(|_| self.change_count_at_last_write_ack > change_count);
        for (generation, end) in &done.end_offsets_by_generation {
            if Some(*generation) != still_pending
                && self.end_offsets.get(generation).is_some_and(|now| now <= end)
            {
                self.end_offsets.remove(generation);
            }
        }
        let deferred = &mut self.deferred_setattr;
        // After a later write, a pending mtime is later, too, even if it has the same value.
        if self.change_count_at_last_write <= change_count {
            self.mtime = None;
            clear_if_committed(&mut deferred.mtime, done.attr_changes.mtime);
        }
        clear_if_committed(&mut self.ctime, done.mtime);
        clear_if_committed(&mut deferred.mode, done.attr_changes.mode);
        clear_if_committed(&mut deferred.uid, done.attr_changes.uid);
        clear_if_committed(&mut deferred.gid, done.attr_changes.gid);
        clear_if_committed(&mut deferred.atime, done.attr_changes.atime);
        if !self.needs_commit() {
            self.ctime = None;
        }
        self.includes_create = false;
        self.oldest_change_at = self.needs_commit().then(Instant::now);
    }

    /// Clears the create, the times and the attribute changes, because a queued change has them.
    pub(super) fn clear_queued(&mut self) {
        self.includes_create = false;
        (self.mtime, self.ctime, self.deferred_setattr, self.oldest_change_at) = Default::default();
        self.committed_change_count = self.local_change_count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::InodeId;

    fn known() -> Attr {
        Attr { mtime: UnixNanos(5), ..Attr::blank(InodeId(7), FileKind::File) }
    }

    fn chmod(mode: u32) -> SetAttr {
        SetAttr { mode: Some(mode), ..SetAttr::default() }
    }

    #[test]
    fn the_first_commit_keeps_the_mtime_of_the_create_and_ends_it() {
        let mut changes = UncommittedChanges { includes_create: true, ..Default::default() };
        assert!(!changes.needs_commit());
        changes.defer_setattr(chmod(0o600));
        let commit = changes.build_commit(&known());
        assert_eq!(commit.attr_changes.mtime, Some(TimeChange::At(UnixNanos(5))));
        changes.clear_committed(&commit, changes.local_change_count);
        assert!(!changes.includes_create && !changes.needs_commit());
        assert_eq!((changes.ctime, changes.oldest_change_at), (None, None));
    }

    #[test]
    fn changes_during_a_commit_await_the_next_one() {
        let mut changes = UncommittedChanges::default();
        changes.record_write_time(UnixNanos(6));
        changes.record_write_ack(Generation(1), 100);
        changes.defer_setattr(chmod(0o600));
        let (commit, count) = (changes.build_commit(&known()), changes.local_change_count);
        changes.record_write_time(UnixNanos(6));
        changes.record_write_ack(Generation(1), 50);
        changes.defer_setattr(chmod(0o644));
        changes.clear_committed(&commit, count);
        let next = changes.build_commit(&known());
        assert_eq!(next.end_offsets_by_generation, [(Generation(1), 100)]);
        assert_eq!((changes.mtime, next.attr_changes.mode), (Some(UnixNanos(6)), Some(0o644)));
    }

    #[test]
    fn a_truncate_replaces_the_writes_but_keeps_a_chmod() {
        let mut changes = UncommittedChanges::default();
        changes.record_write();
        changes.record_write_ack(Generation(1), 100);
        changes.defer_setattr(chmod(0o600));
        changes.record_truncate(&SetAttr { size: Some(0), ..SetAttr::default() });
        let commit = changes.build_commit(&known());
        assert!(commit.end_offsets_by_generation.is_empty());
        assert_eq!((commit.mtime, commit.attr_changes), (None, chmod(0o600)));
    }
}
