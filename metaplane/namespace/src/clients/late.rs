//! Late batches: those that a client sends in a new session, because the session of their changes
//! has ended (PROTOCOL R143).
//!
//! The state machine keeps the delegation state of an ended session. So a late batch, too, is
//! applied only once, and its inodes get the numbers that programs have seen. Other clients may
//! have used the directories since. A late batch leaves alone what they have changed or have open.
//!
//! The log's order decides what "since" means, and no clock does. A delegation lasts until its
//! session ends. So a late change counts as made by the command that ended the session, and each
//! use by another client has a higher sequence ([`LastCommandSequences`]).

use crate::StateReader;
use crate::state::client_records::{DelegationState, Session};
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::charged_inline_data_bytes;
use crate::state::tables::*;
use ebb_dataplane_protocol::{InlineData, InodeId, SessionId, UserId, VolumeId, codec};
use ebb_metaplane_protocol::batch::{
    BatchOutcome, CHANGES_PER_BATCH_MAX, ChangeBatch, DelegatedChange, DelegatedChangeKind,
};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::op::{NewFileContentSource, PublishFileRequest, ReplaceCondition};
use ebb_metaplane_protocol::rights::SessionTokenInfo;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of ended sessions per user whose delegation state is kept, so that their queued
/// batches can still be applied.
const ENDED_SESSIONS_PER_USER_MAX: u64 = 16_384;
/// Maximum number of files of one ended session that are replaced by new inodes
/// ([`EndedSessionBatchState::replaced_inode_id_pairs`]).
const REPLACED_FILES_PER_SESSION_MAX: usize = 64;

/// State of an ended session that is needed to apply its *late* batches: those that its client
/// sends afterwards, in a new session.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
pub(crate) struct EndedSessionBatchState {
    token_info: Option<SessionTokenInfo>,
    /// The sequence number of the command that ended the session.
    ended_at_command_sequence: u64,
    /// One of the session's late changes was dropped. All later ones are dropped too, because they
    /// may depend on it.
    has_dropped_a_change: bool,
    /// The first directory in which changes of the last batch were dropped. A retry of that batch
    /// gets it in its reply.
    first_dir_with_dropped_changes: Option<InodeId>,
    /// Files that could no longer accept their inline data, each with the new file that got the
    /// data.
    replaced_inode_id_pairs: Vec<(InodeId, InodeId)>,
}

#[derive(Archive, Serialize, Deserialize)]
struct EndedSession {
    delegation_state: DelegationState,
    batch_state: EndedSessionBatchState,
}

impl EndedSessionBatchState {
    /// Maps an inode id in a late batch to the file that has replaced that inode. Returns the id
    /// unchanged if there is no replacement.
    pub(crate) fn remap_replaced_inode(&self, original_id: InodeId) -> InodeId {
        self.replaced_inode_id_pairs
            .iter()
            .find(|(old, _)| *old == original_id)
            .map_or(original_id, |(_, new)| *new)
    }

    /// Whether another client has changed an inode since the session ended.
    pub(crate) fn was_changed_since_session_end(&self, n: &Inode) -> bool {
        n.last_command_sequences.modified_sequence > self.ended_at_command_sequence
    }

    /// Whether another client has changed an inode, opened it for writing, or locked it, since the
    /// session ended.
    pub(crate) fn was_used_since_session_end(&self, n: &Inode) -> bool {
        n.last_command_sequences.written_or_locked_sequence > self.ended_at_command_sequence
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
    /// Whether the changes of a late batch fit the directory's quota, and exceed the owner's share
    /// of inline data only a little. Without this check, a token's user could collect ended
    /// sessions, and use their batches to bypass both limits.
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
        self.check_quota_for_adding(dir, count_creates(changes), bytes)
            != Err(FsError::QuotaExceeded)
            && (!ended_session_id.is_token_authenticated()
                || self
                    .has_inline_space_for_ended_session(total_charged_inline_bytes(changes), dir)
                    == Ok(true))
    }

    /// Returns the record of the ended session in which a late batch's changes were made, if
    /// `sender` has the same token. Returns `Again` while that session still exists in this
    /// metadata shard.
    fn ended_session_of_batch(
        &self,
        sender: SessionId,
        batch: &ChangeBatch,
    ) -> FsResult<Option<EndedSession>> {
        let own = self.session_token_info(sender)?.map(|h| h.token_identity_hash);
        let is_own =
            |holder: Option<SessionTokenInfo>| holder.map(|h| h.token_identity_hash) == own;
        if self.session(batch.session)?.is_some_and(|s| is_own(s.token_info)) {
            return Err(crate::retry_later_error("the session of the batch is about to end"));
        }
        let record = self.0.get(&key(ENDED_SESSION_TABLE, &[&be_bytes(batch.session.0)]));
        let decode = |bytes: Vec<u8>| {
            codec::decode::<EndedSession>(&bytes).map_err(|_| corrupt("ended session"))
        };
        Ok(record.map(decode).transpose()?.filter(|ended| {
            is_own(ended.batch_state.token_info) && !ended.batch_state.has_dropped_a_change
        }))
    }

    /// Returns the inode of directory `id` if a late batch may change it: the ended session may
    /// have had its delegation, and the directory still accepts batches.
    fn dir_for_ended_session_batch(
        &self,
        ended_session_id: SessionId,
        ended: &EndedSession,
        id: InodeId,
    ) -> FsResult<Option<LoadedInode>> {
        let (Ok(n), volumes @ [_, ..]) =
            (self.dir_inode(id), &ended.delegation_state.volumes_with_delegations[..])
        else {
            return Ok(None);
        };
        // The leader has checked the token's rights only in directories that existed when the batch
        // arrived. So a directory that wasn't delegated to the session must be in one of the
        // session's volumes.
        let may_write = match ended
            .batch_state
            .token_info
            .filter(|_| !n.is_delegated_to(ended_session_id, &ended.delegation_state))
        {
            Some(holder) => {
                let volume = self.volume_of(&n)?;
                let is_same = volume != VolumeId::NONE && volumes.contains(&volume);
                is_same && !self.user_table()?.has_user_lost_rights_since(&holder)
            }
            None => true,
        };
        Ok((may_write && !n.is_moving_shards() && self.can_accept_change_batches(&n)?).then_some(n))
    }

    /// Returns the directories whose delegations must be recalled before a late batch (one from an
    /// ended session) is applied. `None`: the batch would change nothing. Returns `Again` or
    /// `ShuttingDown` if the batch must wait for another reason.
    pub fn dirs_to_recall_for_ended_session(
        &self,
        sender: SessionId,
        batch: &ChangeBatch,
    ) -> FsResult<Option<Vec<InodeId>>> {
        let is_new = |ended: &EndedSession| {
            batch.batch_number > ended.delegation_state.last_applied_batch_number
        };
        let Some(ended) = self.ended_session_of_batch(sender, batch)?.filter(is_new) else {
            return Ok(None);
        };
        self.refuse_in_shutdown()?;
        let (mut dirs, mut made) = (Vec::new(), 0);
        for changes in changes_grouped_by_dir(batch) {
            made += count_creates(changes);
            if let Some(dir) =
                self.dir_for_ended_session_batch(batch.session, &ended, changes[0].dir)?
            {
                self.check_quota_after_reservations(dir.volume, made)?;
            }
            for id in changes.iter().map(|change| change.inode).chain([changes[0].dir]) {
                if let Some(dir) = self.dir_for_ended_session_batch(batch.session, &ended, id)? {
                    dirs.extend(self.delegation_holder(&dir)?.map(|_| id));
                }
            }
        }
        Ok(Some(dirs))
    }

    /// Returns the inode ids of the regular files that a batch removes.
    pub fn files_removed_by_batch(&self, batch: &ChangeBatch) -> Vec<InodeId> {
        // Count a file only if it really is in the named directory: the leader has checked the
        // token's rights for the directory, not for the inode.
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
    /// Saves the delegation state of a session that is ending, so that its queued batches can still
    /// be applied. If the user has the maximum number of saved states, replaces the oldest.
    pub(crate) fn save_ended_session_state(&mut self, id: SessionId, s: Session) -> FsResult<()> {
        if s.delegation_state.last_applied_batch_number == 0 {
            return Ok(());
        }
        let user = be_bytes(s.token_info.map_or(UserId::OPERATOR, |holder| holder.user).0.into());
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
        let batch_state = EndedSessionBatchState {
            token_info: s.token_info,
            ended_at_command_sequence: self.command_sequence,
            has_dropped_a_change: false,
            first_dir_with_dropped_changes: None,
            replaced_inode_id_pairs: Vec::new(),
        };
        let mut ended = EndedSession { delegation_state: s.delegation_state, batch_state };
        ended.delegation_state.recall();
        self.kv.put(&key(ENDED_SESSION_TABLE, &[&be_bytes(id.0)]), &codec::encode(&ended));
        Ok(())
    }

    pub(crate) fn apply_batch_of_ended_session(
        &mut self,
        sender: SessionId,
        batch: &ChangeBatch,
    ) -> FsResult<BatchOutcome> {
        let (ended_session_id, mut applied) = (batch.session, BatchOutcome::default());
        let Some(mut ended) = self.reader().ended_session_of_batch(sender, batch)? else {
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
                return Err(crate::retry_later_error(crate::why::RETRY_REASON_DIR_DELEGATED));
            }
        }
        self.effective_command_sequence = ended.batch_state.ended_at_command_sequence;
        for changes in changes_grouped_by_dir(batch) {
            let dir = self.reader().dir_for_ended_session_batch(
                ended_session_id,
                &ended,
                changes[0].dir,
            )?;
            let dir = dir.filter(|dir| {
                !ended.batch_state.has_dropped_a_change
                    && self.reader().has_quota_for_batched_changes(ended_session_id, dir, changes)
            });
            if !self.apply_batched_dir_changes(
                ended_session_id,
                &mut ended.delegation_state,
                Some(&mut ended.batch_state),
                dir,
                changes,
            )? {
                applied.dirs_with_dropped_changes.push(changes[0].dir);
                // Dropping a change normally drops all later ones. The exception is a directory
                // that was removed, or whose job has ended: its changes would be gone anyway.
                ended.batch_state.has_dropped_a_change |=
                    match self.reader().dir_inode(changes[0].dir) {
                        Ok(dir) => self.reader().check_job_dir_accepts_changes(&dir).is_ok(),
                        Err(e) => e != FsError::Stale,
                    };
            }
        }
        (ended.batch_state.first_dir_with_dropped_changes, applied.has_lost_changes) = (
            applied.dirs_with_dropped_changes.first().copied(),
            ended.batch_state.has_dropped_a_change,
        );
        self.kv.put(
            &key(ENDED_SESSION_TABLE, &[&be_bytes(ended_session_id.0)]),
            &codec::encode(&ended),
        );
        Ok(applied)
    }

    /// Creates a new file for the inline data of a late batch, because the original file was
    /// flushed or opened since the session ended. The new file replaces the original. If another
    /// client has used the original, the new file gets a conflict name instead.
    pub(crate) fn create_file_for_inline_data(
        &mut self,
        ended_session_state: &mut EndedSessionBatchState,
        old: &Inode,
    ) -> FsResult<Option<LoadedInode>> {
        if old.kind != FileKind::File
            || ended_session_state.replaced_inode_id_pairs.len() >= REPLACED_FILES_PER_SESSION_MAX
        {
            return Ok(None);
        }
        let is_unchanged =
            old.is_never_written() && !ended_session_state.was_used_since_session_end(old);
        let name = match is_unchanged {
            true => old.name.clone(),
            false => self.unused_conflict_name(old.parent, &old.name, old.id)?,
        };
        let (parent_dir, content_source) =
            (old.parent, NewFileContentSource::InlineData(InlineData::default()));
        let file = PublishFileRequest {
            replace_condition: ReplaceCondition::Any,
            parent_dir,
            name,
            mode: 0,
            uid: 0,
            gid: 0,
            content_source,
        };
        let before = self.reader().inode(parent_dir)?;
        let Ok(OpOutcome::Attr(made)) = self.publish_file_atomically(SessionId(0), &file) else {
            return Ok(None);
        };
        // Restore the directory's times: for the client's programs no name was added.
        self.update_inode(parent_dir, |dir| (dir.mtime, dir.ctime) = (before.mtime, before.ctime))?;
        ended_session_state.replaced_inode_id_pairs.push((old.id, made.inode));
        let mut new = self.reader().inode(made.inode)?;
        // Reset the ctime, so that the caller can set the one that the client's programs have seen.
        new.ctime = UnixNanos(0);
        new.set_awaits_inline_data(true);
        Ok(Some(new))
    }
}
