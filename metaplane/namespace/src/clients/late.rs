//! Applies the changes that a client still had queued when its session ended (PROTOCOL R143). A
//! client changes delegated directories locally, and sends the changes in batches. If the session
//! ends first, the client sends the remaining batches in its next session.
//!
//! The state machine keeps an ended session's last batch number and reserved inode numbers. So a
//! late batch is also applied only once. Its new files get the inode numbers that the client has
//! already shown to programs.
//!
//! Other clients may have used the directories since the session ended. A late batch leaves alone
//! what they have changed or have open. No clock is needed to recognise their work, because
//! commands in the Raft log are numbered (`InodeCommandSequences`). The queued changes all get
//! the number of the command that ended the session and its delegations. Any use by another client
//! has a higher number.

use crate::StateReader;
use crate::state::client_records::{DelegationState, Session};
use crate::state::inode::{Inode, InodeUpdate, LoadedInode};
use crate::state::inode_parts::charged_inline_data_bytes;
use crate::state::tables::*;
use ebb_dataplane_protocol::{FileAccessGrant, InlineData, InodeId, SessionId, UserId, VolumeId};
use ebb_metaplane_protocol::batch::{
    BatchOutcome, CHANGES_PER_BATCH_MAX, ChangeBatch, DelegatedChange, DelegatedChangeKind,
};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::op::{
    AtomicFilePublishRequest, FileReplaceCondition, NewFileContentSource,
};
use ebb_metaplane_protocol::rights::SessionTokenInfo;
use ebb_metaplane_protocol::staging::StageRequest;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, RetryReason, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum number of ended sessions that are remembered per user. A client may still have unsent
/// changes from a session that has ended. These can be applied only while that session is
/// remembered.
const ENDED_SESSIONS_PER_USER_MAX: u64 = 16_384;

/// What the state machine remembers about a session that has ended. The session's client may still
/// have queued changes to delegated directories, and send them in its next session. This state is
/// needed to apply those changes safely.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
pub(crate) struct EndedSessionChangeBatchState {
    auth_token_info: Option<SessionTokenInfo>,
    /// The sequence number of the command that ended the session.
    session_end_command_sequence: u64,
    /// The highest inode serial number at the session's end. Its changes name no newer inode,
    /// except through `original_and_replacement_inodes`.
    highest_inode_serial_number: u64,
    /// Whether one of the changes that arrived after the session's end could not be applied. All
    /// further changes of that session are then dropped too, because they may depend on the dropped
    /// change.
    has_dropped_a_change: bool,
    /// The first directory in which the session's latest change batch could not be applied
    /// completely. It is kept so that a retry of that batch gets the same directory in its reply.
    first_dir_with_dropped_changes: Option<InodeId>,
}

#[derive(Archive, Serialize, Deserialize)]
struct EndedSession {
    delegation_state: DelegationState,
    batch_state: EndedSessionChangeBatchState,
}

impl EndedSession {
    fn writable_dir(
        &self,
        r: &StateReader<'_>,
        id: SessionId,
        dir: InodeId,
    ) -> FsResult<Option<LoadedInode>> {
        r.load_dir_if_ended_session_may_write(id, &self.delegation_state, &self.batch_state, dir)
    }
}

impl EndedSessionChangeBatchState {
    /// Whether another client has changed the inode since this session ended. The ended session's
    /// unsent changes, which arrive late, must not undo the other client's change.
    pub(crate) fn was_changed_since_session_end(&self, n: &Inode) -> bool {
        n.command_sequences.last_modification_sequence > self.session_end_command_sequence
    }

    /// Whether another client has changed the inode, opened it for writing, or locked it, since
    /// this session ended. If so, the ended session's unsent changes, which arrive late, must not
    /// remove or overwrite the inode.
    pub(crate) fn was_written_or_locked_since_end(&self, n: &Inode) -> bool {
        n.command_sequences.last_write_or_lock_sequence > self.session_end_command_sequence
    }
}

fn changes_grouped_by_dir(batch: &ChangeBatch) -> impl Iterator<Item = &[DelegatedChange]> {
    batch.split_by_directory().filter(|changes| !changes[0].is_delegation_return())
}

fn count_creates(changes: &[DelegatedChange]) -> u64 {
    changes.iter().filter(|c| matches!(c.kind, DelegatedChangeKind::Make { .. })).count() as u64
}

fn total_charged_inline_bytes(changes: &[DelegatedChange]) -> u64 {
    changes
        .iter()
        .filter_map(DelegatedChange::inline_data)
        .map(|inline_data| charged_inline_data_bytes(inline_data.0.len()))
        .sum()
}

impl StateReader<'_> {
    /// Whether changes that arrive after their session's end stay within two limits:
    ///
    /// - The directory's quota.
    /// - If the session used a token: the limit on inline data (small files' bytes in the metadata
    ///   plane). This limit is looser here than usual.
    ///
    /// No quota is reserved for an ended session. Without this check, a user could let many
    /// sessions end, and then send their queued changes to bypass these limits.
    fn has_quota_for_batched_changes(
        &self,
        ended_session_id: SessionId,
        dir: &Inode,
        changes: &[DelegatedChange],
    ) -> bool {
        let bytes = changes
            .iter()
            .filter_map(DelegatedChange::inline_data)
            .map(|inline_data| inline_data.0.len() as u64)
            .sum();
        self.check_quota_for_adding_to_dir(dir, count_creates(changes), bytes)
            != Err(FsError::QuotaExceeded)
            && (!ended_session_id.is_token_authenticated()
                || self
                    .can_store_ended_session_inline_data(total_charged_inline_bytes(changes), dir)
                    == Ok(true))
    }

    /// Returns the saved state of the ended session `id`, in which a batch was queued.
    /// `sender` is the client's new session, and must have authenticated with the same token as the
    /// ended session.
    ///
    /// Returns `None` if the tokens differ, if no state is saved, or if an earlier change of the
    /// ended session was dropped. Fails with `Again` if this metadata shard has not ended the old
    /// session yet.
    fn load_ended_session_for_batch(
        &self,
        sender: SessionId,
        id: SessionId,
    ) -> FsResult<Option<EndedSession>> {
        let own = self.session_token_info(sender)?;
        let is_own = |token_info: &Option<SessionTokenInfo>| {
            SessionTokenInfo::is_same_holder(token_info.as_ref(), own.as_ref())
        };
        if self.session(id)?.is_some_and(|s| is_own(&s.token_info)) {
            return Err(crate::deferred(RetryReason::SessionEnding));
        }
        Ok(self.ended_session(id)?.filter(|ended| {
            is_own(&ended.batch_state.auth_token_info) && !ended.batch_state.has_dropped_a_change
        }))
    }

    fn ended_session(&self, id: SessionId) -> FsResult<Option<EndedSession>> {
        self.get_record(&key(ENDED_SESSION_TABLE, &[&be_bytes(id.0)]), "ended session")
    }

    /// Returns the highest serial number of the files in `dir` that a late batch may name, or 0 if
    /// no session has ended while it held the directory's delegation. These files must not be
    /// evicted, because a late batch would take them for removed (R205).
    pub(crate) fn highest_serial_number_in_late_batches(&self, dir: &Inode) -> FsResult<u64> {
        let Some(state) = &dir.dir else { return Ok(0) };
        let mut highest = state.late_batch_serial_number_max;
        if let Some((holder, _)) = state.delegation_holder_and_epoch
            && let Some(ended) = self.ended_session(holder)?
            && dir.is_delegated_to(holder, &ended.delegation_state)
        {
            highest = highest.max(ended.batch_state.highest_inode_serial_number);
        }
        Ok(highest)
    }

    /// Returns the directories that must be completely listed again before the late `batch` is
    /// applied. The batch makes names there, which evicted files may have by now (R205).
    pub fn dirs_to_list_for_ended_session(
        &self,
        sender: SessionId,
        batch: &ChangeBatch,
    ) -> FsResult<Vec<InodeId>> {
        let mut dirs = Vec::new();
        let Some(ended) = self.load_ended_session_for_batch(sender, batch.session)? else {
            return Ok(dirs);
        };
        let ids = batch.changes.iter().filter_map(DelegatedChange::dir_of_added_name);
        for id in BTreeSet::from_iter(ids) {
            let dir = ended.writable_dir(self, batch.session, id)?;
            dirs.extend(dir.filter(|dir| dir.has_evicted_files()).map(|dir| dir.id));
        }
        Ok(dirs)
    }

    /// Returns the inode of directory `id`, if changes that were queued in an ended session may be
    /// applied there. The session must have held at least one delegation, and its user must still
    /// be allowed to write the directory. The directory must also still be eligible for delegation.
    pub(crate) fn load_dir_if_ended_session_may_write(
        &self,
        ended_session_id: SessionId,
        delegation_state: &DelegationState,
        batch_state: &EndedSessionChangeBatchState,
        id: InodeId,
    ) -> FsResult<Option<LoadedInode>> {
        let (Ok(n), volumes @ [_, ..]) =
            (self.dir_inode(id), &delegation_state.volumes_with_delegations[..])
        else {
            return Ok(None);
        };
        // Check that a token's user may write this directory. The leader has checked only the
        // directories that existed when the changes arrived. Either of these is enough:
        //
        // - The directory is still marked as delegated to the session that queued the changes.
        // - That session had delegations in the directory's volume, and the user has lost no rights
        //   since.
        let may_write = match batch_state
            .auth_token_info
            .as_ref()
            .filter(|_| !n.is_delegated_to(ended_session_id, delegation_state))
        {
            Some(token_info) => {
                let volume = self.volume_of(&n)?;
                let is_same = volume != VolumeId::NONE && volumes.contains(&volume);
                is_same && !self.user_table()?.has_session_user_lost_rights(token_info)
            }
            None => true,
        };
        Ok((may_write && !n.is_moving_shards() && self.is_dir_eligible_for_delegation(&n)?)
            .then_some(n))
    }

    /// Returns the directories whose delegations the leader must recall before it applies `batch`.
    /// The batch has the changes that a client still had queued when its session ended. An empty
    /// list means that the batch can be applied now.
    ///
    /// Returns `None` if the batch would change nothing, for example because it is a retry. Fails
    /// with `Again` or `ShuttingDown` if the batch must wait for something other than a recall.
    pub fn dirs_to_recall_for_ended_session(
        &self,
        sender: SessionId,
        batch: &ChangeBatch,
    ) -> FsResult<Option<Vec<InodeId>>> {
        let is_new = |ended: &EndedSession| {
            batch.batch_number > ended.delegation_state.last_applied_batch_number
        };
        let Some(ended) = self.load_ended_session_for_batch(sender, batch.session)?.filter(is_new)
        else {
            return Ok(None);
        };
        self.check_not_shutting_down()?;
        let (mut dirs, mut made) = (Vec::new(), 0);
        for changes in changes_grouped_by_dir(batch) {
            made += count_creates(changes);
            if let Some(dir) = ended.writable_dir(self, batch.session, changes[0].dir)? {
                self.check_unreserved_entry_quota(dir.volume, made)?;
            }
            let ids = changes.iter().flat_map(|change| change.dirs().chain([change.inode]));
            for id in BTreeSet::from_iter(ids) {
                if let Some(dir) = ended.writable_dir(self, batch.session, id)? {
                    dirs.extend(self.delegation_holder(&dir)?.map(|_| id));
                }
            }
        }
        Ok(Some(dirs))
    }

    /// Returns the inode ids of the regular files that a batch removes.
    pub fn files_removed_by_batch(&self, batch: &ChangeBatch) -> Vec<InodeId> {
        // Accept a `Remove` change only if the file really is in `change.dir`. The client could
        // name any inode, but the leader has checked the user's rights only for that directory.
        let is_there = |change: &&DelegatedChange| {
            matches!(change.kind, DelegatedChangeKind::Remove { .. })
                && change.dir != InodeId::ROOT
                && self.file_inode(change.inode).is_ok_and(|n| n.parent == change.dir)
        };
        batch
            .changes
            .iter()
            .take(CHANGES_PER_BATCH_MAX)
            .filter(is_there)
            .map(|change| change.inode)
            .collect()
    }
}

impl CommandContext<'_> {
    /// Saves the last batch number and the reserved inode numbers of a session that is ending. The
    /// client may still have queued changes, and this state lets it send them in its next session.
    /// If the user already has the maximum number of saved sessions, the oldest is forgotten. Saves
    /// nothing if no batch of the session was ever applied.
    pub(crate) fn save_ended_session_state(&mut self, id: SessionId, s: Session) -> FsResult<()> {
        if s.delegation_state.last_applied_batch_number == 0 {
            return Ok(());
        }
        let user = be_bytes(s.token_info.as_ref().map_or(UserId::OPERATOR, |t| t.user).0.into());
        let counter = key(ENDED_SESSIONS_BY_USER_TABLE, &[&user]);
        let count = self.kv.get(&counter).map_or(Ok(0), |bytes| u64_at(&bytes, 0))?;
        self.kv.put(&counter, &be_bytes(count + 1));
        let slot = key(
            ENDED_SESSIONS_BY_USER_TABLE,
            &[&user, &be_bytes(count % ENDED_SESSIONS_PER_USER_MAX)],
        );
        if let Some(oldest) = self.kv.get(&slot) {
            self.kv.delete(&key(ENDED_SESSION_TABLE, &[&oldest]));
        }
        self.kv.put(&slot, &be_bytes(id.0));
        let batch_state = EndedSessionChangeBatchState {
            auth_token_info: s.token_info,
            session_end_command_sequence: self.command_sequence,
            highest_inode_serial_number: self.reader().highest_inode_serial_number()?,
            has_dropped_a_change: false,
            first_dir_with_dropped_changes: None,
        };
        let mut ended = EndedSession { delegation_state: s.delegation_state, batch_state };
        ended.delegation_state.mark_recalled();
        self.put_ended_session(id, &ended);
        Ok(())
    }

    fn put_ended_session(&mut self, id: SessionId, ended: &EndedSession) {
        self.kv.put_record(&key(ENDED_SESSION_TABLE, &[&be_bytes(id.0)]), ended);
    }

    /// Stages the files of a late batch. Their handles and grants belong to `sender`.
    pub(crate) fn stage_files_of_ended_session(
        &mut self,
        sender: SessionId,
        request: &StageRequest,
    ) -> FsResult<Vec<Option<FileAccessGrant>>> {
        let r = self.reader();
        let Some(mut ended) = r.load_ended_session_for_batch(sender, request.session)? else {
            return Ok(vec![None; request.files.len()]);
        };
        r.check_not_shutting_down()?;
        let (mut are_allowed, mut bytes) = (Vec::new(), 0);
        for file in &request.files {
            bytes += u64::from(file.size);
            let has_quota = |dir: LoadedInode| {
                r.check_quota_for_adding_to_dir(&dir, 0, bytes) != Err(FsError::QuotaExceeded)
                    && !r.would_be_far_over_quota(dir.volume, bytes)
            };
            let dir = ended.writable_dir(&r, request.session, file.dir)?;
            are_allowed.push(dir.is_some_and(has_quota));
        }
        self.change_order_sequence = ended.batch_state.session_end_command_sequence;
        let grants =
            self.stage_allowed_files(sender, &mut ended.delegation_state, request, &are_allowed)?;
        self.put_ended_session(request.session, &ended);
        Ok(grants)
    }

    pub(crate) fn apply_batch_of_ended_session(
        &mut self,
        sender: SessionId,
        batch: &ChangeBatch,
    ) -> FsResult<BatchOutcome> {
        let (ended_session_id, mut applied) = (batch.session, BatchOutcome::default());
        let Some(mut ended) = self.reader().load_ended_session_for_batch(sender, batch.session)?
        else {
            applied
                .dirs_with_dropped_changes
                .extend(changes_grouped_by_dir(batch).map(|changes| changes[0].dir));
            return Ok(BatchOutcome { has_lost_changes: true, ..applied });
        };
        match self.reader().dirs_to_recall_for_ended_session(sender, batch)? {
            None => {
                return Ok(BatchOutcome {
                    dirs_with_dropped_changes: Vec::from_iter(
                        ended.batch_state.first_dir_with_dropped_changes,
                    ),
                    ..applied
                });
            }
            Some(dirs) if dirs.is_empty() => {
                ended.delegation_state.last_applied_batch_number = batch.batch_number
            }
            Some(_) => {
                return Err(crate::deferred(RetryReason::DirDelegated));
            }
        }
        if !self.reader().dirs_to_list_for_ended_session(sender, batch)?.is_empty() {
            return Err(crate::deferred(RetryReason::NeedsS3Listing));
        }
        let Some(staged_contents) =
            self.reader().staged_contents(sender, &ended.delegation_state, batch)?
        else {
            return Ok(BatchOutcome { must_stage_again: true, ..applied });
        };
        self.change_order_sequence = ended.batch_state.session_end_command_sequence;
        for changes in changes_grouped_by_dir(batch) {
            let dir = ended.writable_dir(&self.reader(), ended_session_id, changes[0].dir)?;
            let dir = dir.filter(|dir| {
                !ended.batch_state.has_dropped_a_change
                    && self.reader().has_quota_for_batched_changes(ended_session_id, dir, changes)
            });
            if !self.apply_batched_dir_changes(
                ended_session_id,
                &mut ended.delegation_state,
                Some(&ended.batch_state),
                &staged_contents,
                dir,
                changes,
            )? {
                applied.dirs_with_dropped_changes.push(changes[0].dir);
                // Changes in this directory were dropped. So drop all of the session's later
                // changes too, because they may depend on the dropped ones. But carry on if the
                // directory was removed, or its job has ended: the dropped changes would have
                // vanished with the directory, unless one of them renames a file out of it.
                let still_exists = |id| match self.reader().dir_inode(id) {
                    Ok(dir) => self.reader().check_job_dir_accepts_changes(&dir).is_ok(),
                    Err(e) => e != FsError::Stale,
                };
                ended.batch_state.has_dropped_a_change |=
                    changes.iter().flat_map(DelegatedChange::dirs).any(still_exists);
            }
        }
        (ended.batch_state.first_dir_with_dropped_changes, applied.has_lost_changes) = (
            applied.dirs_with_dropped_changes.first().copied(),
            ended.batch_state.has_dropped_a_change,
        );
        self.close_staged_files(sender, &mut ended.delegation_state)?;
        self.put_ended_session(ended_session_id, &ended);
        Ok(applied)
    }

    /// Creates a new file to take the bytes that were meant for the small, still empty file `old`.
    /// This is needed if the bytes arrive after their session has ended, and `old` was flushed or
    /// opened meanwhile.
    ///
    /// The new file replaces `old`. But if another client has changed `old`, opened it for writing
    /// or locked it, both files are kept. The new file is then named `name.conflict-<id>`.
    ///
    /// Returns `None` if the file can't be created, for example because the session has too many
    /// replacements.
    pub(crate) fn create_replacement_for_inline_data(
        &mut self,
        ended_session_state: &EndedSessionChangeBatchState,
        delegation_state: &mut DelegationState,
        old: &Inode,
    ) -> FsResult<Option<LoadedInode>> {
        if old.kind != FileKind::File || !delegation_state.has_room_for_replacement() {
            return Ok(None);
        }
        let is_unchanged =
            old.is_never_written() && !ended_session_state.was_written_or_locked_since_end(old);
        let name = match is_unchanged {
            true => old.name.clone(),
            false => self.unused_conflict_name(old.parent, &old.name, old.id)?,
        };
        let (parent_dir, content_source) =
            (old.parent, NewFileContentSource::InlineData(InlineData::default()));
        let file = AtomicFilePublishRequest {
            replace_condition: FileReplaceCondition::Any,
            parent_dir,
            name,
            mode: 0,
            uid: 0,
            gid: 0,
            content_source,
        };
        let before = self.reader().inode(parent_dir)?;
        let Ok(OpOutcome::Attr(made)) = self.publish_complete_file(SessionId(0), &file) else {
            return Ok(None);
        };
        self.update_inode(parent_dir, |dir| {
            // Creating the new file in place of `old` has updated the directory's mtime and ctime.
            // Undo that: to programs on the client it is the file that they created earlier, so the
            // directory must not change again.
            (dir.mtime, dir.ctime) = (before.mtime, before.ctime);
        })?;
        self.record_replacement(delegation_state, parent_dir, old.id, made.inode)?;
        if old.layout.backing_object.is_some() {
            self.rank_again(made.inode, InodeUpdate::continued())?;
        }
        let mut new = self.reader().inode(made.inode)?;
        // A ctime can only advance. Reset it to 0, so that `apply_batched_setattr` can then set the
        // earlier ctime that programs on the client have already seen.
        new.ctime = UnixNanos(0);
        new.set_awaits_client_inline_data(true);
        Ok(Some(new))
    }

    /// Lets the session's further changes of the file `original` apply to `new`, which is in `dir`.
    /// The recall makes the client forget the original.
    pub(crate) fn record_replacement(
        &mut self,
        delegation_state: &mut DelegationState,
        dir: InodeId,
        original: InodeId,
        new: InodeId,
    ) -> FsResult<()> {
        delegation_state.original_and_replacement_inodes.push((original, new));
        delegation_state.mark_recalled();
        self.keep_files_for_late_batches(dir)
    }

    /// Keeps the files in `dir` from being evicted, because the session's next batch may change
    /// them (R205).
    pub(crate) fn keep_files_for_late_batches(&mut self, dir: InodeId) -> FsResult<()> {
        let serial_number = self.reader().highest_inode_serial_number()?;
        self.update_inode(dir, |dir| {
            if let Some(state) = &mut dir.dir {
                state.late_batch_serial_number_max = serial_number;
            }
        })
    }
}
