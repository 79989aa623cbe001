//! Late batches: those that a client sends in a new session, because the session of their changes
//! has ended (PROTOCOL R143).
//!
//! The state machine keeps the delegation state of an ended session. So a late batch, too, is
//! applied only once, and its inodes get the numbers that programs have seen. Other clients may
//! have used the directories since. A late batch leaves alone what they have changed or have open.
//!
//! The log's order decides what "since" means, and no clock does. A delegation lasts until its
//! session ends. So a late change counts as made by the command that ended the session, and each
//! use by another client has a higher sequence ([`LastUse`]).

use crate::Reader;
use crate::state::client_records::{DelegationState, Session};
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::inline_data_weight;
use crate::state::tables::*;
use ebb_dataplane_protocol::{InlineData, InodeId, SessionId, UserId, VolumeId, codec};
use ebb_metaplane_protocol::batch::{
    Batch, BatchOutcome, CHANGES_PER_BATCH_MAX, Change, ChangeKind,
};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::op::{Publish, Replace, Source};
use ebb_metaplane_protocol::rights::Holder;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Time};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of ended sessions per user whose delegation state is kept, so that their queued
/// batches can still be applied.
const ENDED_SESSIONS_PER_USER_MAX: u64 = 16_384;
/// Maximum number of files of one ended session that are replaced by new inodes
/// ([`LateBatchState::replaced`]).
const REPLACED_FILES_MAX: usize = 64;

/// State of an ended session that is needed to apply its *late* batches: those that its client
/// sends afterwards, in a new session.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
pub(crate) struct LateBatchState {
    holder: Option<Holder>,
    /// The sequence number of the command that ended the session.
    ended: u64,
    /// One of the session's late changes was dropped. All later ones are dropped too, because they
    /// may depend on it.
    is_aborted: bool,
    /// The first directory in which changes of the last batch were dropped. A retry of that batch
    /// gets it in its reply.
    dropped_in: Option<InodeId>,
    /// Files that could no longer accept their inline data, each with the new file that got the
    /// data.
    replaced: Vec<(InodeId, InodeId)>,
}

#[derive(Archive, Serialize, Deserialize)]
struct EndedSession {
    delegation_state: DelegationState,
    late: LateBatchState,
}

impl LateBatchState {
    /// Maps an inode id in a late batch to the file that has replaced that inode. Returns the id
    /// unchanged if there is no replacement.
    pub(crate) fn inode(&self, known_as: InodeId) -> InodeId {
        self.replaced.iter().find(|(old, _)| *old == known_as).map_or(known_as, |(_, new)| *new)
    }

    /// Whether another client has changed an inode since the session ended.
    pub(crate) fn was_changed_since_end(&self, n: &Inode) -> bool {
        n.last.changed > self.ended
    }

    /// Whether another client has changed an inode, opened it for writing, or locked it, since the
    /// session ended.
    pub(crate) fn was_used_since_end(&self, n: &Inode) -> bool {
        n.last.used > self.ended
    }
}

fn changes_of(batch: &Batch) -> impl Iterator<Item = &[Change]> {
    batch.by_directory().filter(|changes| !changes[0].is_return())
}

fn count_creates(changes: &[Change]) -> u64 {
    changes.iter().filter(|c| matches!(c.act, ChangeKind::Make { .. })).count() as u64
}

fn total_inline_weight(changes: &[Change]) -> u64 {
    changes
        .iter()
        .filter_map(Change::inline_data)
        .map(|inline_data| inline_data_weight(inline_data.0.len()))
        .sum()
}

impl Reader<'_> {
    /// Whether the changes of a late batch fit the directory's quota, and exceed the owner's share
    /// of inline data only a little. Without this check, a token's user could collect ended
    /// sessions, and use their batches to bypass both limits.
    fn has_capacity_for(&self, of: SessionId, dir: &Inode, changes: &[Change]) -> bool {
        let bytes = changes
            .iter()
            .filter_map(Change::inline_data)
            .map(|inline_data| inline_data.0.len() as u64)
            .sum();
        self.check_quota(dir, count_creates(changes), bytes) != Err(FsError::QuotaExceeded)
            && (!of.is_of_token()
                || self.has_space_for_late_inline_data(total_inline_weight(changes), dir)
                    == Ok(true))
    }

    /// Returns the record of the ended session in which a late batch's changes were made, if
    /// `sender` has the same token. Returns `Again` while that session still exists in this
    /// metadata shard.
    fn ended_session_of(&self, sender: SessionId, batch: &Batch) -> FsResult<Option<EndedSession>> {
        let own = self.holder_of(sender)?.map(|h| h.principal);
        let is_own = |holder: Option<Holder>| holder.map(|h| h.principal) == own;
        if self.session(batch.session)?.is_some_and(|s| is_own(s.holder)) {
            return Err(crate::again("the session of the batch is about to end"));
        }
        let record = self.0.get(&key(ENDED_SESSION_TABLE, &[&be(batch.session.0)]));
        let decode = |bytes: Vec<u8>| {
            codec::decode::<EndedSession>(&bytes).map_err(|_| corrupt("ended session"))
        };
        Ok(record
            .map(decode)
            .transpose()?
            .filter(|ended| is_own(ended.late.holder) && !ended.late.is_aborted))
    }

    /// Returns the inode of directory `id` if a late batch may change it: the ended session may
    /// have had its delegation, and the directory still accepts batches.
    fn dir_for_late_batch(
        &self,
        of: SessionId,
        ended: &EndedSession,
        id: InodeId,
    ) -> FsResult<Option<LoadedInode>> {
        let (Ok(n), volumes @ [_, ..]) = (self.dir_inode(id), &ended.delegation_state.volumes[..])
        else {
            return Ok(None);
        };
        // The leader has checked the token's rights only in directories that existed when the batch
        // arrived. So a directory that wasn't delegated to the session must be in one of the
        // session's volumes.
        let may_write =
            match ended.late.holder.filter(|_| !n.is_delegated_to(of, &ended.delegation_state)) {
                Some(holder) => {
                    let volume = self.volume_of(&n)?;
                    let is_same = volume != VolumeId::NONE && volumes.contains(&volume);
                    is_same && !self.user_table()?.has_lost_right_since(&holder)
                }
                None => true,
            };
        Ok((may_write && !n.is_moving() && self.takes_batches(&n)?).then_some(n))
    }

    /// Returns the directories whose delegations must be recalled before a late batch (one from an
    /// ended session) is applied. `None`: the batch would change nothing. Returns `Again` or
    /// `ShuttingDown` if the batch must wait for another reason.
    pub fn delegations_blocking_late_batch(
        &self,
        sender: SessionId,
        batch: &Batch,
    ) -> FsResult<Option<Vec<InodeId>>> {
        let is_new = |ended: &EndedSession| batch.number > ended.delegation_state.batch;
        let Some(ended) = self.ended_session_of(sender, batch)?.filter(is_new) else {
            return Ok(None);
        };
        self.refuse_in_shutdown()?;
        let (mut dirs, mut made) = (Vec::new(), 0);
        for changes in changes_of(batch) {
            made += count_creates(changes);
            if let Some(dir) = self.dir_for_late_batch(batch.session, &ended, changes[0].dir)? {
                self.check_unreserved(dir.volume, made)?;
            }
            for id in changes.iter().map(|change| change.inode).chain([changes[0].dir]) {
                if let Some(dir) = self.dir_for_late_batch(batch.session, &ended, id)? {
                    dirs.extend(self.delegate_of(&dir)?.map(|_| id));
                }
            }
        }
        Ok(Some(dirs))
    }

    /// Returns the inode ids of the regular files that a batch removes.
    pub fn files_removed_by_batch(&self, batch: &Batch) -> Vec<InodeId> {
        // Count a file only if it really is in the named directory: the leader has checked the
        // token's rights for the directory, not for the inode.
        let is_there = |change: &&Change| {
            matches!(change.act, ChangeKind::Remove { .. })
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

impl Ctx<'_> {
    /// Saves the delegation state of a session that is ending, so that its queued batches can still
    /// be applied. If the user has the maximum number of saved states, replaces the oldest.
    pub(crate) fn keep_delegation_state(&mut self, id: SessionId, s: Session) -> FsResult<()> {
        if s.delegation_state.batch == 0 {
            return Ok(());
        }
        let user = be(s.holder.map_or(UserId::OPERATOR, |holder| holder.user).0.into());
        let counter = key(ENDED_SESSION_RING_TABLE, &[&user]);
        let count = self.kv.get(&counter).map_or(Ok(0), |bytes| u64_at(&bytes, 0))?;
        self.kv.put(&counter, &be(count + 1));
        let slot =
            key(ENDED_SESSION_RING_TABLE, &[&user, &be(count % ENDED_SESSIONS_PER_USER_MAX)]);
        if let Some(oldest) = self.kv.get(&slot) {
            self.kv.delete(&key(ENDED_SESSION_TABLE, &[&oldest]));
        }
        self.kv.put(&slot, &be(id.0));
        let late = LateBatchState {
            holder: s.holder,
            ended: self.sequence,
            is_aborted: false,
            dropped_in: None,
            replaced: Vec::new(),
        };
        let mut ended = EndedSession { delegation_state: s.delegation_state, late };
        ended.delegation_state.recall();
        self.kv.put(&key(ENDED_SESSION_TABLE, &[&be(id.0)]), &codec::encode(&ended));
        Ok(())
    }

    pub(crate) fn late_batch(
        &mut self,
        sender: SessionId,
        batch: &Batch,
    ) -> FsResult<BatchOutcome> {
        let (of, mut applied) = (batch.session, BatchOutcome::default());
        let Some(mut ended) = self.read().ended_session_of(sender, batch)? else {
            applied
                .dirs_with_dropped_changes
                .extend(changes_of(batch).map(|changes| changes[0].dir));
            return Ok(BatchOutcome { has_lost_changes: true, ..applied });
        };
        match self.read().delegations_blocking_late_batch(sender, batch)? {
            None => {
                return Ok(BatchOutcome {
                    dirs_with_dropped_changes: Vec::from_iter(ended.late.dropped_in),
                    ..applied
                });
            }
            Some(dirs) if dirs.is_empty() => ended.delegation_state.batch = batch.number,
            Some(_) => return Err(crate::again(crate::why::DELEGATED_REASON)),
        }
        self.made_at = ended.late.ended;
        for changes in changes_of(batch) {
            let dir = self.read().dir_for_late_batch(of, &ended, changes[0].dir)?;
            let dir = dir.filter(|dir| {
                !ended.late.is_aborted && self.read().has_capacity_for(of, dir, changes)
            });
            if !self.apply_in_directory(
                of,
                &mut ended.delegation_state,
                Some(&mut ended.late),
                dir,
                changes,
            )? {
                applied.dirs_with_dropped_changes.push(changes[0].dir);
                // Dropping a change normally drops all later ones. The exception is a directory
                // that was removed, or whose job has ended: its changes would be gone anyway.
                ended.late.is_aborted |= match self.read().dir_inode(changes[0].dir) {
                    Ok(dir) => self.read().check_job_is_open(&dir).is_ok(),
                    Err(e) => e != FsError::Stale,
                };
            }
        }
        (ended.late.dropped_in, applied.has_lost_changes) =
            (applied.dirs_with_dropped_changes.first().copied(), ended.late.is_aborted);
        self.kv.put(&key(ENDED_SESSION_TABLE, &[&be(of.0)]), &codec::encode(&ended));
        Ok(applied)
    }

    /// Creates a new file for the inline data of a late batch, because the original file was
    /// flushed or opened since the session ended. The new file replaces the original. If another
    /// client has used the original, the new file gets a conflict name instead.
    pub(crate) fn new_file_for_inline_data(
        &mut self,
        late: &mut LateBatchState,
        old: &Inode,
    ) -> FsResult<Option<LoadedInode>> {
        if old.kind != FileKind::File || late.replaced.len() >= REPLACED_FILES_MAX {
            return Ok(None);
        }
        let is_unchanged = old.is_never_written() && !late.was_used_since_end(old);
        let name = match is_unchanged {
            true => old.name.clone(),
            false => self.conflict_name(old.parent, &old.name, old.id)?,
        };
        let (parent, source) = (old.parent, Source::InlineData(InlineData::default()));
        let file = Publish { replace: Replace::Any, parent, name, mode: 0, uid: 0, gid: 0, source };
        let before = self.read().inode(parent)?;
        let Ok(OpOutcome::Attr(made)) = self.publish(SessionId(0), &file) else { return Ok(None) };
        // Restore the directory's times: for the client's programs no name was added.
        self.update(parent, |dir| (dir.mtime, dir.ctime) = (before.mtime, before.ctime))?;
        late.replaced.push((old.id, made.inode));
        let mut new = self.read().inode(made.inode)?;
        // Reset the ctime, so that the caller can set the one that the client's programs have seen.
        new.ctime = Time(0);
        new.set_awaits_inline_data(true);
        Ok(Some(new))
    }
}
