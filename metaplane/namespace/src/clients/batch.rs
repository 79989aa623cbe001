//! Applies change batches. A client to which a directory is delegated creates, changes, renames and
//! removes files there locally, and later sends these changes in a batch (PROTOCOL R143).
//!
//! The client has already told its programs that the changes succeeded. So a batch from a client
//! that follows the rules is never refused. Where a single request would fail, for example because
//! a quota is nearly full, the batch is applied, and the client's delegations are recalled. Changes
//! are dropped if they are in the directory of a job that has ended, or if the client breaks a
//! rule. A change can also lose to a conflicting change by another S3 writer or, once the session
//! has ended, by another client.

use crate::clients::late::EndedSessionChangeBatchState;
use crate::clients::staging::StagedContents;
use crate::limits::SYMLINK_BYTES_MAX;
use crate::state::client_records::DelegationState;
use crate::state::counters::StateCounter;
use crate::state::inode::{Inode, InodeUpdate, LoadedInode};
use crate::state::tables::CommandContext;
use crate::users::quota::limiting_quota_account_id;
use ebb_dataplane_protocol::{
    InlineData, InodeId, LayoutVersion, Lineage, ProtocolChange, SessionId,
};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, BATCH_BYTES_WITH_TOKEN_AUTH_MAX, BatchOutcome,
    CHANGE_BATCH_BYTES_MAX, CHANGES_PER_BATCH_MAX, ChangeBatch, DelegatedChange,
    DelegatedChangeKind, DelegatedInodeAttrs, DelegatedRename, device_pg_pool_and_shard_bits,
};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::staging::STAGED_FILES_PER_BATCH_MAX;
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, UnixNanos};

/// Minimum number of inode numbers to reserve for a client that has directory delegations, and so
/// creates files locally. A busy client gets more: three times the number of files that it reported
/// as created in its latest batch of changes. A client gets fewer if its quota has no room for that
/// many files.
const RESERVED_INODE_NUMBERS_MIN: u64 = 32;
/// How far a client's clock may be ahead of the metadata leader's clock, in nanoseconds. If a
/// client reports a ctime that is further in the future, the leader's time is used instead.
const CLIENT_CLOCK_AHEAD_NS_MAX: i64 = 10_000_000_000;
/// Limits the changes that a client may still send after its directory delegations were recalled.
/// The limit in bytes is this number times the maximum size of one batch of changes. Further
/// changes are dropped. A client's queue holds less than that, so a client that obeys the recall
/// loses nothing.
pub(crate) const BATCHES_ACCEPTED_AFTER_RECALL_MAX: usize = 4;

/// The working state while a batch's consecutive changes in one directory are applied. The
/// directory's inode is saved once, after all of them.
struct DirChangesInProgress<'t> {
    session: SessionId,
    delegation_state: &'t mut DelegationState,
    ended_session_state: Option<&'t EndedSessionChangeBatchState>,
    staged_contents: &'t StagedContents,
    dir: LoadedInode,
    s3_key_prefix: String,
    /// The client's time of the last change of the directory's entries, if there was one.
    last_entry_change_at: Option<UnixNanos>,
    subdir_count_delta: i32,
    longest_name_bytes: usize,
}

fn is_valid_content(kind: FileKind, inline_data: Option<&InlineData>) -> bool {
    match (kind, inline_data) {
        (FileKind::File | FileKind::Directory, None) => true,
        (FileKind::File, Some(inline_data)) => inline_data.0.len() <= InlineData::BYTES_MAX,
        (FileKind::Symlink, Some(to)) => {
            kind.is_valid_content_for_kind(&to.0) && to.0.len() <= SYMLINK_BYTES_MAX
        }
        _ => false,
    }
}

/// Whether a client may give this id to a new inode in `dir`, judging by the id's upper bits.
pub(crate) fn is_id_valid_in_dir(id: InodeId, kind: FileKind, dir: InodeId) -> bool {
    let bits = id.pg_pool_and_shard_bits();
    bits == dir.pg_pool_and_shard_bits()
        || kind == FileKind::File && bits == device_pg_pool_and_shard_bits(dir)
}

impl DelegationState {
    /// Whether the session has sent no more since a recall than an honest client's queue holds.
    pub(crate) fn is_within_recall_limit(&self, session: SessionId) -> bool {
        let batch_bytes_max = if session.is_token_authenticated() {
            BATCH_BYTES_WITH_TOKEN_AUTH_MAX
        } else {
            CHANGE_BATCH_BYTES_MAX
        };
        self.change_bytes_sent_since_recall
            <= Some((BATCHES_ACCEPTED_AFTER_RECALL_MAX * batch_bytes_max) as u64)
    }
}

impl DirChangesInProgress<'_> {
    /// Whether the changes are late, and another client has used the inode since (R166).
    fn was_used_by_others(&self, n: &Inode) -> bool {
        self.ended_session_state.is_some_and(|state| state.was_written_or_locked_since_end(n))
    }
}

impl CommandContext<'_> {
    pub(crate) fn apply_change_batch(
        &mut self,
        session: SessionId,
        batch: &ChangeBatch,
    ) -> FsResult<OpOutcome> {
        let bytes: usize = batch.changes.iter().map(DelegatedChange::encoded_bytes_max).sum();
        if batch.changes.len() > CHANGES_PER_BATCH_MAX
            || bytes > CHANGE_BATCH_BYTES_MAX
            || batch.staged_writes.len() > STAGED_FILES_PER_BATCH_MAX
        {
            return Err(FsError::Invalid("the batch is too large".into()));
        }
        if batch.is_from_ended_session(session) {
            return self.apply_batch_of_ended_session(session, batch).map(OpOutcome::Applied);
        }
        let mut delegation_state =
            self.reader().session(session)?.ok_or(FsError::SessionExpired)?.delegation_state;
        let mut applied = BatchOutcome::default();
        if batch.batch_number > delegation_state.last_applied_batch_number {
            let Some(staged_contents) =
                self.reader().staged_contents(session, &delegation_state, batch)?
            else {
                return Ok(OpOutcome::Applied(BatchOutcome { must_stage_again: true, ..applied }));
            };
            delegation_state.last_applied_batch_number = batch.batch_number;
            let reserved = delegation_state.quota_reservation(session);
            for changes in batch.split_by_directory() {
                let id = changes[0].dir;
                let dir = self
                    .reader()
                    .find_inode(id)?
                    .filter(|n| n.is_delegated_to(session, &delegation_state));
                if !changes[0].is_delegation_return() {
                    let are_all_applied = self.apply_batched_dir_changes(
                        session,
                        &mut delegation_state,
                        None,
                        &staged_contents,
                        dir,
                        changes,
                    )?;
                    applied.dirs_with_dropped_changes.extend((!are_all_applied).then_some(id));
                } else if let Some(mut dir) = dir {
                    dir.set_delegation_holder_and_epoch(None);
                    self.save_inode(dir)?;
                } else if id == ALL_DELEGATED_DIRS_WILDCARD {
                    (
                        delegation_state.delegation_epoch,
                        delegation_state.volumes_with_delegations,
                        delegation_state.change_bytes_sent_since_recall,
                    ) = (delegation_state.delegation_epoch + 1, Vec::new(), None);
                    delegation_state.original_and_replacement_inodes.clear();
                }
            }
            self.close_staged_files(session, &mut delegation_state)?;
            self.quota_editor().replace_session_reservation(
                &reserved,
                &delegation_state.quota_reservation(session),
            )?;
            if batch.must_recall_all_delegations {
                delegation_state.mark_recalled();
            } else if delegation_state.change_bytes_sent_since_recall.is_none() {
                applied.delegated_dirs = self.delegate_dirs_to_session(
                    session,
                    &mut delegation_state,
                    &batch.delegation_request,
                )?;
            }
        }
        let made = batch
            .changes
            .iter()
            .filter(|c| matches!(c.kind, DelegatedChangeKind::Make { .. }))
            .count();
        let wanted = RESERVED_INODE_NUMBERS_MIN.max(3 * made as u64);
        if !delegation_state.volumes_with_delegations.is_empty()
            && applied.dirs_with_dropped_changes.is_empty()
            && delegation_state.reserved_inodes.count() < wanted
        {
            let mut count = wanted;
            for account in delegation_state.quota_reservation(session).charged_volumes {
                count =
                    count.min(self.reader().entry_quota_left_to_reserve(account)?.unwrap_or(count));
            }
            let numbers = self.reserve_inode_number_range(count)?;
            self.change_delegation_state(session, &mut delegation_state, |delegation_state| {
                delegation_state.reserved_inodes.0.extend(numbers)
            })?;
        }
        (applied.reserved_inodes, applied.are_delegations_recalled) = (
            delegation_state.reserved_inodes.clone(),
            delegation_state.change_bytes_sent_since_recall.is_some(),
        );
        self.update_session(session, |s| s.delegation_state = delegation_state)?;
        Ok(OpOutcome::Applied(applied))
    }

    /// Applies the changes that a client's change batch makes in one directory. Returns `false` if
    /// any change was dropped.
    ///
    /// `dir` is the directory's inode. The caller passes `None` if the session has no right to
    /// change the directory, and all of the changes are then dropped.
    pub(crate) fn apply_batched_dir_changes(
        &mut self,
        session: SessionId,
        delegation_state: &mut DelegationState,
        ended_session_state: Option<&EndedSessionChangeBatchState>,
        staged_contents: &StagedContents,
        dir: Option<LoadedInode>,
        all: &[DelegatedChange],
    ) -> FsResult<bool> {
        let id = all[0].dir;
        if let Some(bytes) = &mut delegation_state.change_bytes_sent_since_recall {
            *bytes += all.iter().map(|change| change.encoded_bytes_max() as u64).sum::<u64>();
        }
        let r = self.reader();
        let is_within_recall_limit = delegation_state.is_within_recall_limit(session);
        let Some(dir) = dir
            .filter(|dir| is_within_recall_limit && r.check_job_dir_accepts_changes(dir).is_ok())
        else {
            return Ok(false);
        };
        debug_assert!(
            ended_session_state.is_some() || dir.is_delegated_to(session, delegation_state),
            "R49: a batch changes a directory that its session doesn't hold"
        );
        let (s3_key_prefix, last_entry_change_at) = (r.s3_prefix_of_dir(id)?, None);
        let mut pending = DirChangesInProgress {
            session,
            delegation_state,
            ended_session_state,
            staged_contents,
            dir,
            s3_key_prefix,
            last_entry_change_at,
            subdir_count_delta: 0,
            longest_name_bytes: 0,
        };
        let mut are_all_applied = true;
        for change in all {
            are_all_applied &= self.apply_batched_change(&mut pending, change)?;
            if !are_all_applied && pending.ended_session_state.is_some() {
                break;
            }
        }
        if let Some(at) =
            pending.last_entry_change_at.map(|at| self.clamp_ctime_if_far_in_future(at))
        {
            let now = self.now;
            self.update_inode(id, |dir| {
                dir.nlink = dir.nlink.saturating_add_signed(pending.subdir_count_delta);
                dir.record_delegated_change(at, now);
                dir.mtime = dir.ctime;
            })?;
            self.update_longest_s3_key_suffix(id, pending.longest_name_bytes)?;
        }
        // A client with a delegation creates files without asking, so the leader must be able to
        // accept them all. Recall the session's delegations if that is no longer certain for this
        // directory. For example, the directory may have become part of a volume in which no quota
        // is reserved for the session.
        let (r, volume) = (self.reader(), pending.dir.volume);
        let is_reserved = pending.delegation_state.has_quota_reserved_in_volume(volume)
            || r.entry_quota_left_to_reserve(limiting_quota_account_id(volume))?.is_none();
        if pending.delegation_state.change_bytes_sent_since_recall.is_none()
            && !(is_reserved && r.may_stay_delegated(&pending.dir)?)
        {
            pending.delegation_state.mark_recalled();
        }
        Ok(are_all_applied)
    }

    fn clamp_ctime_if_far_in_future(&self, at: UnixNanos) -> UnixNanos {
        if at.0 > self.now.0.saturating_add(CLIENT_CLOCK_AHEAD_NS_MAX) { self.now } else { at }
    }

    /// Applies one change of a batch. Returns `false` if the change was dropped: it is invalid, or
    /// it has file bytes for an inode that is no longer as the client saw it. Other changes that
    /// are skipped because of a conflict return `true`.
    fn apply_batched_change(
        &mut self,
        pending: &mut DirChangesInProgress<'_>,
        change: &DelegatedChange,
    ) -> FsResult<bool> {
        let (dir, id) = (change.dir, change.inode);
        let lineage = match &change.kind {
            DelegatedChangeKind::Make { name, at, kind, stat, inline_data } => {
                pending.last_entry_change_at = Some(*at);
                return self.apply_batched_create(
                    pending,
                    id,
                    name,
                    *kind,
                    stat,
                    inline_data.as_ref(),
                );
            }
            DelegatedChangeKind::Set { lineage, .. }
            | DelegatedChangeKind::Commit { lineage, .. }
            | DelegatedChangeKind::Remove { lineage, .. } => *lineage,
            DelegatedChangeKind::Rename(rename) => {
                return self.apply_batched_rename(pending, id, rename);
            }
            DelegatedChangeKind::Return { .. } => return Ok(false),
        };
        let place = NameInDir { dir, name: change.entry_name().unwrap_or_default() };
        let (id, lineage) = self.current_inode(pending, (id, lineage), place)?;
        let replacement = match change.kind {
            DelegatedChangeKind::Set { .. } => self.replacement_of_abandoned_file(id)?,
            _ => None,
        };
        let abandoned = replacement.map(|_| id);
        let (id, lineage) = replacement.unwrap_or((id, lineage));
        let is_same = |n: &LoadedInode| {
            let is_covered = match &n.dir {
                Some(_) => {
                    n.is_delegated_to(pending.session, pending.delegation_state)
                        && !n.is_moving_shards()
                }
                None => n.nlink > 0 && n.hard_link_target().is_none() && !n.is_moving_shards(),
            };
            is_covered && n.parent == dir && n.layout.object_lineage == lineage
        };
        let named = self.reader().find_inode(id)?.filter(|n| n.nlink > 0);
        let (is_gone, mut found) = (named.is_none(), named.filter(is_same));
        if let DelegatedChangeKind::Commit { stat, size, .. } = &change.kind {
            return match (found, pending.staged_contents.get(&change.inode).copied().flatten()) {
                (Some(n), Some(staged)) => self.commit_staged_file(pending, n, staged, stat, *size),
                _ => Ok(is_gone && pending.ended_session_state.is_some()),
            };
        }
        let mut inline_data = change.inline_data();
        if let Some(ended_session_state) = pending.ended_session_state {
            inline_data = inline_data.filter(|inline_data| !inline_data.0.is_empty());
            let is_removal = matches!(change.kind, DelegatedChangeKind::Remove { .. });
            match &found {
                // This change comes from a session that has ended, and another client has removed
                // the inode since then. That removal wins, so skip the change.
                None if is_gone => return Ok(true),
                // This removal was queued in a session that has ended. Skip it if another client
                // has used the file since that end, or has the file open. Any open handle belongs
                // to another session, because the ended session's handles are closed.
                Some(n)
                    if is_removal
                        && (ended_session_state.was_written_or_locked_since_end(n)
                            || self.reader().is_open(id)) =>
                {
                    return Ok(true);
                }
                Some(n)
                    if inline_data.is_none()
                        && ended_session_state.was_changed_since_session_end(n) =>
                {
                    return Ok(true);
                }
                Some(n)
                    if inline_data.is_some()
                        && (ended_session_state.was_written_or_locked_since_end(n)
                            || !n.awaits_client_inline_data()) =>
                {
                    found = self.create_replacement_for_inline_data(
                        ended_session_state,
                        pending.delegation_state,
                        n,
                    )?;
                }
                _ => {}
            }
        }
        let r = self.reader();
        match (&change.kind, found) {
            (DelegatedChangeKind::Set { stat, .. }, Some(mut n))
                if n.has_loaded_s3_attrs || replacement.is_some() =>
            {
                let stat = match abandoned {
                    Some(abandoned) => self.attrs_for_replacement(abandoned, &mut n, stat)?,
                    None => *stat,
                };
                return self.apply_batched_setattr(n, &stat, inline_data);
            }
            (DelegatedChangeKind::Remove { name, at, .. }, Some(n))
                if n.name == *name
                    && (!n.is_dir() || r.check_dir_is_empty(&n).is_ok())
                    && r.check_not_volume_root_or_ancestor(&pending.dir, name).is_ok() =>
            {
                let key = n
                    .has_s3_key()
                    .then(|| r.join_s3_key(&pending.s3_key_prefix, name, n.is_dir()))
                    .transpose()?;
                (pending.last_entry_change_at, pending.subdir_count_delta) =
                    (Some(*at), pending.subdir_count_delta - i32::from(n.is_dir()));
                self.delete_entry(dir, name);
                self.unlink_for_client(id, key.as_deref())?;
            }
            // The inode is no longer as the client saw it, because another S3 writer has changed
            // the bucket. That writer's change must not be overwritten (I13), so skip the client's
            // change. Recall the client's delegations, so that it drops its outdated view of the
            // directory.
            _ => pending.delegation_state.mark_recalled(),
        }
        Ok(inline_data.is_none())
    }

    /// Returns the id and lineage that now stand for a file which the client has `seen` at `place`.
    /// They differ if the file has got a replacement, or was given up with its data node.
    fn current_inode(
        &self,
        pending: &DirChangesInProgress<'_>,
        seen: (InodeId, Lineage),
        place: NameInDir<'_>,
    ) -> FsResult<(InodeId, Lineage)> {
        let (r, id) =
            (self.reader(), pending.delegation_state.replacement_or_original_inode(seen.0));
        if r.find_inode(id)?.is_none()
            && let Some(new) = r.entry(place.dir, place.name)?
            && let Some(new) = r.find_inode(new)?.filter(|n| n.replaces_abandoned_file())
        {
            return Ok((new.id, new.layout.object_lineage));
        }
        Ok((id, seen.1))
    }

    /// Like [`Self::current_inode`], for a change without a name. `None`: the file `id` wasn't
    /// given up, or another writer has replaced its object since.
    fn replacement_of_abandoned_file(&self, id: InodeId) -> FsResult<Option<(InodeId, Lineage)>> {
        let r = self.reader();
        // If `id` is the replacement, the other inode doesn't exist.
        let Some(other) = r.other_of_abandoned_pair(id)? else { return Ok(None) };
        let new = r.find_inode(other)?.filter(|n| n.replaces_abandoned_file());
        Ok(new.map(|n| (n.id, n.layout.object_lineage)))
    }

    fn apply_batched_create(
        &mut self,
        pending: &mut DirChangesInProgress<'_>,
        id: InodeId,
        name: &[u8],
        kind: FileKind,
        stat: &DelegatedInodeAttrs,
        inline_data: Option<&InlineData>,
    ) -> FsResult<bool> {
        let (dir, is_dir) = (pending.dir.id, kind == FileKind::Directory);
        let staged = match pending.staged_contents.get(&id) {
            Some(Some(staged)) if kind == FileKind::File && inline_data.is_none() => Some(*staged),
            None if !pending.delegation_state.is_number_staged(id) => None,
            _ => return Ok(false),
        };
        if !is_id_valid_in_dir(id, kind, dir)
            || !pending
                .delegation_state
                .reserved_inodes
                .try_consume_inode_number(id.with_pg_pool_and_shard_bits(0).0)
            || !is_valid_content(kind, inline_data)
            || self.reader().check_name(dir, name).is_err()
        {
            return Ok(false);
        }
        let mut name = name.to_vec();
        if self.reader().entry(dir, &name)?.is_some() {
            // The name is taken: either it was imported from S3 meanwhile, or the sender's session
            // has ended and another client created the name since. Keep both files, and name the
            // new one `name.conflict-<id>`.
            name = self.unused_conflict_name(dir, &name, id)?;
            pending.delegation_state.mark_recalled();
        }
        let length = name.len() + usize::from(is_dir);
        if !self.reader().fits_in_s3_key(&pending.s3_key_prefix, length)? {
            return Ok(false);
        }
        if let Some(staged) = staged {
            return self.name_staged_file_in_place_of(pending, id, staged, &name, stat);
        }
        let mut n = Inode::new(id, kind, dir, &name, Permissions::default(), self.now);
        n.copy_attrs_from(stat);
        (n.ctime, n.etag) = (
            self.clamp_ctime_if_far_in_future(stat.ctime),
            Etag::default().derive_after_write(id, stat.ctime),
        );
        n.mark_dirty(self.now);
        n.set_delegation_holder_and_epoch(Some((
            pending.session,
            pending.delegation_state.delegation_epoch,
        )));
        if kind == FileKind::File {
            self.set_inline_data(&mut n, inline_data.unwrap_or(&InlineData::default()));
            n.set_awaits_client_inline_data(inline_data.is_none());
        } else if let Some(InlineData(target)) = inline_data {
            (n.size, n.kind_specific_data) = (target.len() as u64, target.clone());
        }
        (pending.subdir_count_delta, pending.longest_name_bytes) = (
            pending.subdir_count_delta + i32::from(is_dir),
            pending.longest_name_bytes.max(length),
        );
        self.put_entry(dir, &name, id);
        self.save_inode(LoadedInode::from_new_inode(n)).map(|()| true)
    }

    /// Names the `staged` inode, which has the bytes of the client's file `original`.
    fn name_staged_file_in_place_of(
        &mut self,
        pending: &mut DirChangesInProgress<'_>,
        original: InodeId,
        staged: InodeId,
        name: &[u8],
        stat: &DelegatedInodeAttrs,
    ) -> FsResult<bool> {
        let is_replacement = staged != original;
        if is_replacement && !pending.delegation_state.has_room_for_replacement()
            || !self.name_staged_file(staged, &pending.dir, name, |n| n.copy_attrs_from(stat))?
        {
            return Ok(false);
        }
        if is_replacement {
            self.record_replacement(pending.delegation_state, pending.dir.id, original, staged)?;
        }
        Ok(true)
    }

    /// Makes the bytes of the `staged` inode the content of the file `n` (R253). Usually the two
    /// are the same inode.
    fn commit_staged_file(
        &mut self,
        pending: &mut DirChangesInProgress<'_>,
        mut n: LoadedInode,
        staged: InodeId,
        stat: &DelegatedInodeAttrs,
        size: u32,
    ) -> FsResult<bool> {
        if n.id != staged {
            let is_unused =
                n.is_file() && n.size == 0 && n.nlink == 1 && !pending.was_used_by_others(&n);
            let name = match is_unused {
                true => n.name.clone(),
                false => self.unused_conflict_name(n.parent, &n.name, n.id)?,
            };
            // In a live session, the file has got its replacement because its node is silent.
            let may_replace = pending.ended_session_state.is_some()
                || is_unused
                    && self.reader().has_change(ProtocolChange::LiveSessionReplacesStagedFile);
            if !may_replace
                || !self.name_staged_file_in_place_of(pending, n.id, staged, &name, stat)?
            {
                return Ok(false);
            }
            if is_unused {
                let key = self.reader().s3_key_of_inode(&n)?;
                self.unlink_inode(n.id, key.as_deref())?;
            }
            if n.layout.backing_object.is_some() {
                self.rank_again(staged, InodeUpdate::continued())?;
            }
            n = self.reader().inode(staged)?;
        }
        if !n.is_staged() {
            return Ok(false);
        }
        n.set_is_staged(false);
        (n.size, n.etag) = (size.into(), Etag::default().derive_after_write(n.id, stat.ctime));
        n.copy_attrs_from(stat);
        n.record_delegated_change(self.clamp_ctime_if_far_in_future(stat.ctime), self.now);
        self.save_inode(n).map(|()| true)
    }

    /// Returns the directory of a rename's new name, if the session may add that name there.
    fn rename_target_dir(
        &self,
        pending: &DirChangesInProgress<'_>,
        rename: &DelegatedRename,
    ) -> FsResult<Option<LoadedInode>> {
        let (r, session, state) = (self.reader(), pending.session, &*pending.delegation_state);
        let dir = match pending.ended_session_state {
            Some(ended) => {
                r.load_dir_if_ended_session_may_write(session, state, ended, rename.new_dir)?
            }
            None => r.find_inode(rename.new_dir)?.filter(|n| n.is_delegated_to(session, state)),
        };
        Ok(dir.filter(|dir| {
            r.check_job_dir_accepts_changes(dir).is_ok()
                && r.check_name(dir.id, &rename.new_name).is_ok()
                && r.check_s3_key_length(dir.id, rename.new_name.len()).is_ok()
        }))
    }

    /// Renames the inode `id`, which is no directory (R251).
    fn apply_batched_rename(
        &mut self,
        pending: &mut DirChangesInProgress<'_>,
        id: InodeId,
        rename: &DelegatedRename,
    ) -> FsResult<bool> {
        let Some(new_dir) = self.rename_target_dir(pending, rename)? else { return Ok(false) };
        let r = self.reader();
        let find_file = |id, dir| -> FsResult<_> {
            Ok(r.find_inode(id)?.filter(|n| {
                let is_covered = n.nlink == 1 && n.parent == dir && !n.is_moving_shards();
                let is_file = !n.is_dir() && n.hard_link_target().is_none();
                is_covered && is_file && !pending.was_used_by_others(n)
            }))
        };
        let from = NameInDir { dir: pending.dir.id, name: &rename.name };
        let (id, _) = self.current_inode(pending, (id, Lineage::default()), from)?;
        // The source may have got a conflict name meanwhile. It is the client's file all the same.
        let Some(source) = find_file(id, pending.dir.id)? else {
            pending.delegation_state.mark_recalled();
            return Ok(true);
        };
        // An operator may have made a volume since the client decided. The file then moves anyway,
        // if the quota has room for it.
        let may_change_volume = || {
            source.bucket == new_dir.bucket
                && !(source.is_in_job_dir() || new_dir.is_in_job_dir())
                && r.check_quota_for_adding_to_dir(&new_dir, 1, source.size).is_ok()
        };
        if r.check_same_volume(&source, &new_dir).is_err() && !may_change_volume() {
            return Ok(false);
        }
        let to = NameInDir { dir: new_dir.id, name: &rename.new_name };
        let replaced = rename.replaced.map(|seen| self.current_inode(pending, seen, to));
        let target = match replaced.transpose()? {
            Some((id, lineage)) => find_file(id, new_dir.id)?.filter(|n| {
                n.name == rename.new_name && n.layout.object_lineage == lineage && n.id != source.id
            }),
            None => None,
        };
        let mut name = rename.new_name.clone();
        if target.is_none() && r.entry(new_dir.id, &name)?.is_some() {
            // Another tool or, after the session's end, another client has a file there. Keep both.
            name = self.unused_conflict_name(new_dir.id, &name, source.id)?;
            pending.delegation_state.mark_recalled();
        }
        let (at, now) = (self.clamp_ctime_if_far_in_future(rename.at), self.now);
        let to = NameInDir { dir: new_dir.id, name: &name };
        debug_assert_eq!(source.bucket, new_dir.bucket, "R239: a rename leaves its bucket");
        self.move_entry(&source, to, target.as_deref(), at)?;
        pending.last_entry_change_at = Some(rename.at);
        if new_dir.id != pending.dir.id {
            self.update_inode(new_dir.id, |dir| {
                dir.record_delegated_change(at, now);
                dir.mtime = dir.ctime;
            })?;
            if pending.ended_session_state.is_some() {
                self.keep_files_for_late_batches(new_dir.id)?;
            }
        }
        Ok(true)
    }

    fn apply_batched_setattr(
        &mut self,
        mut n: LoadedInode,
        stat: &DelegatedInodeAttrs,
        inline_data: Option<&InlineData>,
    ) -> FsResult<bool> {
        if let Some(inline_data) = inline_data {
            if !n.awaits_client_inline_data() || !is_valid_content(n.kind, Some(inline_data)) {
                return Ok(false);
            }
            self.set_inline_data(&mut n, inline_data);
            n.set_awaits_client_inline_data(false);
            n.etag = Etag::default().derive_after_write(n.id, stat.ctime);
            n.layout.version = LayoutVersion(n.layout.version.0 + 1);
        }
        if *stat != DelegatedInodeAttrs::from(&n.attr()) {
            n.copy_attrs_from(stat);
            n.record_delegated_change(self.clamp_ctime_if_far_in_future(stat.ctime), self.now);
        }
        self.save_inode(n).map(|()| true)
    }

    /// Reserves a range of `count` inode numbers. `None`: `count` is 0, or the numbers are used up.
    fn reserve_inode_number_range(&mut self, count: u64) -> FsResult<Option<(u64, u64)>> {
        let incarnation = self.reader().own_incarnation()?;
        let first = self.reader().counter(StateCounter::NextInode)? + 1;
        if count == 0 || first + count >= InodeId::counter_limit_to_fit_st_ino(incarnation) {
            return Ok(None);
        }
        self.kv.add_to_counter(StateCounter::NextInode, count as i64)?;
        let start = InodeId::new(0, incarnation, first).0;
        Ok(Some((start, start + count)))
    }
}

impl Inode {
    /// Sets all attributes of `stat` except the ctime.
    fn copy_attrs_from(&mut self, stat: &DelegatedInodeAttrs) {
        self.set_mode(stat.mode);
        (self.uid, self.gid, self.atime, self.mtime) = (stat.uid, stat.gid, stat.atime, stat.mtime);
    }

    /// Records an attribute change that a client made locally in a delegated directory, and makes
    /// the inode dirty. Uses the client's `ctime`, because programs on that client have already
    /// seen this time.
    fn record_delegated_change(&mut self, ctime: UnixNanos, now: UnixNanos) {
        self.attr_version += 1;
        self.advance_ctime(ctime);
        self.mark_dirty(now);
    }
}
