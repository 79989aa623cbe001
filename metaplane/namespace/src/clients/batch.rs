//! Batches: the changes that a client has made in its delegated directories (PROTOCOL R143).
//!
//! Programs have already been told that the changes succeeded. So the batch of a client that
//! follows the rules is never refused: a condition that would refuse a request recalls the
//! delegations instead. Changes are dropped only if their job has ended, or if the client breaks a
//! rule.

use crate::clients::late::LateBatchState;
use crate::limits::{KEY_BYTES_MAX, SYMLINK_BYTES_MAX};
use crate::state::client_records::DelegationState;
use crate::state::counters::Counter;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::Ctx;
use crate::tree::directory::check_name;
use crate::users::quota::quota_account;
use ebb_dataplane_protocol::{Incarnation, InlineData, InodeId, LayoutVersion, SessionId};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATIONS, BATCH_BYTES_MAX, Batch, BatchOutcome, CHANGES_PER_BATCH_MAX, Change,
    ChangeKind, DelegatedAttrs, TOKEN_BATCH_BYTES_MAX, origin_on_devices,
};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Time};

/// Minimum number of inode numbers that are reserved for a session with delegations. A session gets
/// more if three batches like its last one would need more.
const RESERVED_INODE_NUMBERS_MIN: u64 = 32;
/// Maximum lead of a client's clock over the leader's, in nanoseconds. A ctime that is further
/// ahead is replaced by the leader's time.
const CLIENT_CLOCK_LEAD_NS_MAX: i64 = 10_000_000_000;
/// Maximum number of full batches that a session may still send after its delegations were
/// recalled. A client's queue holds fewer, so an honest client loses nothing.
pub(crate) const RECALLED_BATCHES_MAX: usize = 4;

/// The working state while a batch's consecutive changes in one directory are applied. The
/// directory's inode is saved once, after all of them.
struct DirectoryBatch<'t> {
    session: SessionId,
    delegation_state: &'t mut DelegationState,
    late: Option<&'t mut LateBatchState>,
    dir: LoadedInode,
    prefix: String,
    /// The client's time of the last create or removal in the directory; `None` if there was none.
    names_changed_at: Option<Time>,
    subdir_count_delta: i32,
    longest_name_bytes: usize,
}

fn is_valid_content(kind: FileKind, inline_data: Option<&InlineData>) -> bool {
    match (kind, inline_data) {
        (FileKind::File | FileKind::Directory, None) => true,
        (FileKind::File, Some(inline_data)) => inline_data.0.len() <= InlineData::BYTES_MAX,
        (FileKind::Symlink, Some(to)) => {
            kind.is_valid_inline_content(&to.0) && to.0.len() <= SYMLINK_BYTES_MAX
        }
        _ => false,
    }
}

impl Ctx<'_> {
    pub(crate) fn batch(&mut self, session: SessionId, batch: &Batch) -> FsResult<OpOutcome> {
        let bytes: usize = batch.changes.iter().map(Change::bytes).sum();
        if batch.changes.len() > CHANGES_PER_BATCH_MAX || bytes > BATCH_BYTES_MAX {
            return Err(FsError::Invalid("the batch is too large".into()));
        }
        if batch.is_from_earlier_session(session) {
            return self.late_batch(session, batch).map(OpOutcome::Applied);
        }
        let mut delegation_state =
            self.read().session(session)?.ok_or(FsError::SessionExpired)?.delegation_state;
        let mut applied = BatchOutcome::default();
        if batch.number > delegation_state.batch {
            delegation_state.batch = batch.number;
            let reserved = delegation_state.reservation(session);
            for changes in batch.by_directory() {
                let id = changes[0].dir;
                let dir = self
                    .read()
                    .find_inode(id)?
                    .filter(|n| n.is_delegated_to(session, &delegation_state));
                if !changes[0].is_return() {
                    let is_whole = self.apply_in_directory(
                        session,
                        &mut delegation_state,
                        None,
                        dir,
                        changes,
                    )?;
                    applied.dirs_with_dropped_changes.extend((!is_whole).then_some(id));
                } else if let Some(mut dir) = dir {
                    dir.set_delegation(None);
                    self.save(dir)?;
                } else if id == ALL_DELEGATIONS {
                    (
                        delegation_state.stamp,
                        delegation_state.volumes,
                        delegation_state.recalled_bytes,
                    ) = (delegation_state.stamp + 1, Vec::new(), None);
                }
            }
            self.accounts().reserve(&reserved, &delegation_state.reservation(session))?;
            if batch.must_recall_delegations {
                delegation_state.recall();
            } else if delegation_state.recalled_bytes.is_none() {
                applied.delegated_dirs =
                    self.delegate(session, &mut delegation_state, &batch.wanted_delegations)?;
            }
        }
        let made =
            batch.changes.iter().filter(|c| matches!(c.act, ChangeKind::Make { .. })).count();
        let wanted = RESERVED_INODE_NUMBERS_MIN.max(3 * made as u64);
        if !delegation_state.volumes.is_empty()
            && applied.dirs_with_dropped_changes.is_empty()
            && delegation_state.numbers.count() < wanted
        {
            let mut count = wanted;
            for account in delegation_state.reservation(session).accounts {
                count = count.min(self.read().reservable_names(account)?.unwrap_or(count));
            }
            let numbers = self.reserve_inode_numbers(count)?;
            self.change_delegation_state(session, &mut delegation_state, |delegation_state| {
                delegation_state.numbers.0.extend(numbers)
            })?;
        }
        (applied.numbers, applied.is_recalled) =
            (delegation_state.numbers.clone(), delegation_state.recalled_bytes.is_some());
        self.update_session(session, |s| s.delegation_state = delegation_state)?;
        Ok(OpOutcome::Applied(applied))
    }

    /// Applies a batch's changes in one directory. If `dir` is `None`, the session may not change
    /// that directory, and the changes are dropped. Returns `false` if any change was dropped.
    pub(crate) fn apply_in_directory(
        &mut self,
        session: SessionId,
        delegation_state: &mut DelegationState,
        late: Option<&mut LateBatchState>,
        dir: Option<LoadedInode>,
        all: &[Change],
    ) -> FsResult<bool> {
        let id = all[0].dir;
        if let Some(bytes) = &mut delegation_state.recalled_bytes {
            *bytes += all.iter().map(|change| change.bytes() as u64).sum::<u64>();
        }
        let r = self.read();
        let full = if session.is_of_token() { TOKEN_BATCH_BYTES_MAX } else { BATCH_BYTES_MAX };
        let is_taken =
            delegation_state.recalled_bytes <= Some((RECALLED_BATCHES_MAX * full) as u64);
        let Some(dir) = dir.filter(|dir| is_taken && r.check_job_is_open(dir).is_ok()) else {
            return Ok(false);
        };
        let (prefix, names_changed_at) = (r.prefix_of(id)?, None);
        let mut pending = DirectoryBatch {
            session,
            delegation_state,
            late,
            dir,
            prefix,
            names_changed_at,
            subdir_count_delta: 0,
            longest_name_bytes: 0,
        };
        let mut is_whole = true;
        for change in all {
            is_whole &= self.apply_change(&mut pending, change)?;
            if !is_whole && pending.late.is_some() {
                break;
            }
        }
        if let Some(at) = pending.names_changed_at.map(|at| self.plausible_ctime(at)) {
            let now = self.now;
            self.update(id, |dir| {
                dir.nlink = dir.nlink.saturating_add_signed(pending.subdir_count_delta);
                dir.record_delegated_change(at, now);
                dir.mtime = dir.ctime;
            })?;
            self.raise_max_key_length(id, pending.longest_name_bytes)?;
        }
        // The directory may have become part of a volume since it was delegated. Recall the
        // delegations if the session has no reservation in that volume's quota.
        let (r, volume) = (self.read(), pending.dir.volume);
        let is_reserved = pending.delegation_state.reserves_in(volume)
            || r.reservable_names(quota_account(volume))?.is_none();
        if pending.delegation_state.recalled_bytes.is_none()
            && !(is_reserved && r.may_stay_delegated(&pending.dir)?)
        {
            pending.delegation_state.recall();
        }
        Ok(is_whole)
    }

    fn plausible_ctime(&self, at: Time) -> Time {
        if at.0 > self.now.0.saturating_add(CLIENT_CLOCK_LEAD_NS_MAX) { self.now } else { at }
    }

    /// Applies one change of a batch: a create, a change of attributes, or a removal. Returns
    /// `false` if the change is invalid and was dropped.
    fn apply_change(
        &mut self,
        pending: &mut DirectoryBatch<'_>,
        change: &Change,
    ) -> FsResult<bool> {
        let (dir, id) = (change.dir, change.inode);
        let lineage = match &change.act {
            ChangeKind::Make { name, at, kind, stat, inline_data } => {
                pending.names_changed_at = Some(*at);
                return self.apply_batched_create(
                    pending,
                    id,
                    name,
                    *kind,
                    stat,
                    inline_data.as_ref(),
                );
            }
            ChangeKind::Set { lineage, .. } | ChangeKind::Remove { lineage, .. } => *lineage,
            ChangeKind::Return { .. } => return Ok(false),
        };
        let id = pending.late.as_ref().map_or(id, |late| late.inode(id));
        let is_same = |n: &LoadedInode| {
            let is_covered = match &n.dir {
                Some(_) => {
                    n.is_delegated_to(pending.session, pending.delegation_state) && !n.is_moving()
                }
                None => n.nlink > 0 && n.link_of().is_none() && !n.is_moving(),
            };
            is_covered && n.parent == dir && n.layout.lineage == lineage
        };
        let named = self.read().find_inode(id)?.filter(|n| n.nlink > 0);
        let (is_gone, mut found) = (named.is_none(), named.filter(is_same));
        let mut inline_data = change.inline_data();
        if let Some(late) = pending.late.as_deref_mut() {
            inline_data = inline_data.filter(|inline_data| !inline_data.0.is_empty());
            let is_removal = matches!(change.act, ChangeKind::Remove { .. });
            match &found {
                // Another client has removed the inode since the session ended. That removal wins,
                // so skip the change.
                None if is_gone => return Ok(true),
                // Don't remove a file that another client has used or has open. Any open handle is
                // another session's, because the batch's own session has ended.
                Some(n)
                    if is_removal && (late.was_used_since_end(n) || self.read().is_open(id)) =>
                {
                    return Ok(true);
                }
                Some(n) if inline_data.is_none() && late.was_changed_since_end(n) => {
                    return Ok(true);
                }
                Some(n)
                    if inline_data.is_some()
                        && (late.was_used_since_end(n) || !n.awaits_inline_data()) =>
                {
                    found = self.new_file_for_inline_data(late, n)?;
                }
                _ => {}
            }
        }
        let r = self.read();
        match (&change.act, found) {
            (ChangeKind::Set { stat, .. }, Some(n)) if n.attrs_complete => {
                return self.apply_batched_setattr(n, stat, inline_data);
            }
            (ChangeKind::Remove { name, at, .. }, Some(n))
                if n.name == *name
                    && (!n.is_dir() || r.check_empty(&n).is_ok())
                    && r.check_not_on_volume_path(&pending.dir, name).is_ok() =>
            {
                let key =
                    n.has_key().then(|| r.key_in(&pending.prefix, name, n.is_dir())).transpose()?;
                (pending.names_changed_at, pending.subdir_count_delta) =
                    (Some(*at), pending.subdir_count_delta - i32::from(n.is_dir()));
                self.delete_entry(dir, name);
                self.drop_name(id, key.as_deref())?;
            }
            // The inode isn't as the client saw it, because another program has changed the bucket.
            // That change wins (I13); the recall makes the client drop its outdated view.
            _ => pending.delegation_state.recall(),
        }
        Ok(inline_data.is_none())
    }

    fn apply_batched_create(
        &mut self,
        pending: &mut DirectoryBatch<'_>,
        id: InodeId,
        name: &[u8],
        kind: FileKind,
        stat: &DelegatedAttrs,
        inline_data: Option<&InlineData>,
    ) -> FsResult<bool> {
        let (dir, is_dir) = (pending.dir.id, kind == FileKind::Directory);
        let is_on_devices = kind == FileKind::File && id.origin() == origin_on_devices(dir);
        if id.origin() != dir.origin() && !is_on_devices
            || !pending.delegation_state.numbers.take(id.with_origin(0).0)
            || !is_valid_content(kind, inline_data)
            || check_name(dir, name).is_err()
        {
            return Ok(false);
        }
        let mut name = name.to_vec();
        if self.read().entry(dir, &name)?.is_some() {
            // The name was imported from the bucket meanwhile, or another client created it after
            // this batch's session ended. Keep both files: the new one gets a conflict name.
            name = self.conflict_name(dir, &name, id)?;
            pending.delegation_state.recall();
        }
        let length = name.len() + usize::from(is_dir);
        if pending.prefix.len() + length > KEY_BYTES_MAX {
            return Ok(false);
        }
        let mut n = Inode::new(id, kind, dir, &name, Permissions::default(), self.now);
        n.copy_attrs_from(stat);
        (n.ctime, n.etag) =
            (self.plausible_ctime(stat.ctime), Etag::default().next(id, stat.ctime));
        n.mark_dirty(self.now);
        n.set_delegation(Some((pending.session, pending.delegation_state.stamp)));
        if kind == FileKind::File {
            self.set_inline_data(&mut n, inline_data.unwrap_or(&InlineData::default()));
            n.set_awaits_inline_data(inline_data.is_none());
        } else if let Some(InlineData(target)) = inline_data {
            (n.size, n.target) = (target.len() as u64, target.clone());
        }
        (pending.subdir_count_delta, pending.longest_name_bytes) = (
            pending.subdir_count_delta + i32::from(is_dir),
            pending.longest_name_bytes.max(length),
        );
        self.put_entry(dir, &name, id);
        self.save(LoadedInode::created(n)).map(|()| true)
    }

    fn apply_batched_setattr(
        &mut self,
        mut n: LoadedInode,
        stat: &DelegatedAttrs,
        inline_data: Option<&InlineData>,
    ) -> FsResult<bool> {
        if let Some(inline_data) = inline_data {
            if !n.awaits_inline_data() || !is_valid_content(n.kind, Some(inline_data)) {
                return Ok(false);
            }
            self.set_inline_data(&mut n, inline_data);
            n.set_awaits_inline_data(false);
            n.etag = Etag::default().next(n.id, stat.ctime);
            n.layout.version = LayoutVersion(n.layout.version.0 + 1);
        }
        if *stat != DelegatedAttrs::from(&n.attr()) {
            n.copy_attrs_from(stat);
            n.record_delegated_change(self.plausible_ctime(stat.ctime), self.now);
        }
        self.save(n).map(|()| true)
    }

    /// Reserves a range of `count` inode numbers. `None`: `count` is 0, or the numbers are used up.
    fn reserve_inode_numbers(&mut self, count: u64) -> FsResult<Option<(u64, u64)>> {
        let incarnation = Incarnation(self.read().counter(Counter::Incarnation)? as u16);
        let first = self.read().counter(Counter::NextInode)? + 1;
        if count == 0 || first + count >= InodeId::counter_limit(incarnation) {
            return Ok(None);
        }
        self.kv.add(Counter::NextInode, count as i64)?;
        let start = InodeId::new(0, incarnation, first).0;
        Ok(Some((start, start + count)))
    }
}

impl Inode {
    /// Sets all attributes of `stat` except the ctime.
    fn copy_attrs_from(&mut self, stat: &DelegatedAttrs) {
        self.set_mode(stat.mode);
        (self.uid, self.gid, self.atime, self.mtime) = (stat.uid, stat.gid, stat.atime, stat.mtime);
    }

    /// Records a change of attributes that the holder of a delegation has made, with the `ctime`
    /// that its programs have already seen. Makes the inode dirty.
    fn record_delegated_change(&mut self, ctime: Time, now: Time) {
        self.meta_version += 1;
        self.advance_ctime(ctime);
        self.mark_dirty(now);
    }
}
