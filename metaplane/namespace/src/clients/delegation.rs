//! Directory delegations (PROTOCOL R49). The client that holds a directory's delegation changes the
//! directory locally, without asking the leader. It reports the changes later, in change batches
//! ([`crate::clients::batch`]).
//!
//! A delegation is recorded in the Raft log, and has no timeout. It ends when the holder returns
//! it, or when the holder's session ends. A delegation *covers* the directory, and each
//! non-directory inode whose only name is in that directory. No operation of another session may
//! use a covered inode, unless that session already has the file open.

use crate::StateReader;
use crate::clients::batch::BATCHES_ACCEPTED_AFTER_RECALL_MAX;
use crate::limits::DELEGATED_DIR_SPARE_KEY_BYTES;
use crate::state::client_records::DelegationState;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::CommandContext;
use crate::users::quota::{ReservedQuota, SessionQuotaReservation, limiting_quota_account_id};
use ebb_dataplane_protocol::{InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, BATCH_BYTES_WITH_TOKEN_AUTH_MAX, DELEGATED_ENTRIES_PER_BATCH_MAX,
    DELEGATION_REQUEST_DIRS_MAX, DelegatedDirListing, DelegationRequest,
};
use ebb_metaplane_protocol::query::DIR_PAGE_ENTRIES_MAX;
use ebb_metaplane_protocol::shards::shard_of_inode;
use ebb_metaplane_protocol::{FsResult, RetryReason};

/// A session's record lists the volumes that contain its delegated directories. This is the maximum
/// length of that list. Any further volumes are recorded as one entry `VolumeId::NONE`, which
/// stands for any volume.
const DELEGATED_VOLUMES_PER_SESSION_MAX: usize = 16;

impl StateReader<'_> {
    /// Returns the session to which a directory is currently delegated, if any.
    pub(crate) fn delegation_holder(&self, dir: &Inode) -> FsResult<Option<SessionId>> {
        let Some((holder, delegation_epoch)) =
            dir.dir.as_ref().and_then(|d| d.delegation_holder_and_epoch)
        else {
            return Ok(None);
        };
        Ok(self
            .session(holder)?
            .filter(|s| s.delegation_state.delegation_epoch == delegation_epoch)
            .map(|_| holder))
    }

    pub(crate) fn delegation_holder_except(
        &self,
        dir: &Inode,
        session: SessionId,
    ) -> FsResult<Option<SessionId>> {
        Ok(self.delegation_holder(dir)?.filter(|holder| *holder != session))
    }

    /// Returns the session to which a directory is delegated, unless that is `session` itself.
    pub fn delegation_holder_by_id_except(
        &self,
        dir: InodeId,
        session: SessionId,
    ) -> FsResult<Option<SessionId>> {
        self.find_inode(dir)?.map_or(Ok(None), |n| self.delegation_holder_except(&n, session))
    }

    /// Returns the directory whose delegation to another session keeps `session` from using
    /// `inode`, if there is one. If `inode` is a directory, that can only be `inode` itself. If
    /// `inode` is a file with a single name, it can only be the file's parent.
    pub fn delegated_dir_blocking_inode_id(
        &self,
        inode: InodeId,
        session: SessionId,
    ) -> FsResult<Option<InodeId>> {
        self.find_inode(inode)?.map_or(Ok(None), |n| self.delegated_dir_blocking_inode(&n, session))
    }

    pub(crate) fn delegated_dir_blocking_inode(
        &self,
        n: &Inode,
        session: SessionId,
    ) -> FsResult<Option<InodeId>> {
        Ok(match n.nlink {
            _ if n.is_dir() => self.delegation_holder_except(n, session)?.map(|_| n.id),
            1 if n.parent != InodeId::ROOT => {
                // If `session` has the file open, it may use the file although the parent is
                // delegated to another session. That is safe, because the delegation's holder
                // doesn't change this file locally. The file must have been renamed into the
                // directory after the delegation began: a directory is never delegated while
                // another session has one of its files open.
                let holder = self.delegation_holder_by_id_except(n.parent, session)?;
                holder.filter(|_| !self.is_open_by_session(session, n.id)).map(|_| n.parent)
            }
            _ => None,
        })
    }

    /// Whether a directory and its parent have the same delegation holder; also `true` if neither
    /// is delegated. A client needs both delegations to change the directory's mode and owner
    /// locally. Without the parent's delegation, other clients could list the parent and see
    /// outdated attributes.
    pub fn shares_delegation_holder_with_parent(&self, dir: InodeId) -> FsResult<bool> {
        let n = self.inode(dir)?;
        Ok(self.delegation_holder(&n)?
            == self.delegation_holder_by_id_except(n.parent, SessionId(0))?)
    }

    /// Returns the session's delegation epoch if `dir` is delegated to the session, and else
    /// `None`. The epoch rises whenever the session returns all of its delegations at once.
    ///
    /// If `dir` is [`ALL_DELEGATED_DIRS_WILDCARD`], returns the epoch if the session may hold any
    /// delegation.
    pub fn delegation_epoch_if_held(
        &self,
        session: SessionId,
        dir: InodeId,
    ) -> FsResult<Option<u64>> {
        let holds = dir == ALL_DELEGATED_DIRS_WILDCARD
            || self.delegation_holder_by_id_except(dir, SessionId(0))? == Some(session);
        let delegation_state = self.session(session)?.map(|s| s.delegation_state);
        Ok(delegation_state
            .filter(|t| holds && !t.volumes_with_delegations.is_empty())
            .map(|t| t.delegation_epoch))
    }

    /// Returns the sessions that may hold directory delegations in `volume`. Each comes with its
    /// delegation epoch, a counter that rises when the session returns all of its delegations at
    /// once.
    ///
    /// Two values of `volume` are special:
    /// - [`VolumeId::NONE`] selects all volumes.
    /// - A user's `VolumeId::all_jobs_pseudo_volume` selects the volumes of all jobs of that user,
    ///   which share one quota.
    pub fn delegation_holders_and_epochs(
        &self,
        volume: VolumeId,
    ) -> FsResult<Vec<(SessionId, u64)>> {
        let meets = |own: VolumeId| {
            [own, limiting_quota_account_id(own)].contains(&volume)
                || [own, volume].contains(&VolumeId::NONE)
        };
        let all = self
            .all_sessions()?
            .into_iter()
            .filter(|s| s.1.delegation_state.volumes_with_delegations.iter().copied().any(meets));
        Ok(all.map(|(id, s)| (id, s.delegation_state.delegation_epoch)).collect())
    }

    /// Fails with the retryable error `Again` if the directory is delegated to any session. The
    /// operation can be retried once the delegation has been returned.
    pub(crate) fn check_undelegated(&self, dir: &Inode) -> FsResult<()> {
        self.check_not_delegated_to_other(dir, SessionId(0))
    }

    /// Checks that `session` may remove a directory: the directory must be empty, and not delegated
    /// to any session.
    ///
    /// If the session itself holds the delegation, emptiness is checked first. So an rmdir of a
    /// non-empty directory fails with ENOTEMPTY, and the session keeps its delegation. That answer
    /// is up to date, because a client sends all of its queued changes before any request.
    pub(crate) fn check_rmdir_allowed(&self, dir: &Inode, session: SessionId) -> FsResult<()> {
        self.check_not_delegated_to_other(dir, session)?;
        self.check_dir_is_empty(dir)?;
        self.check_undelegated(dir)
    }

    /// Returns `Again` if the directory is delegated to another session.
    pub(crate) fn check_not_delegated_to_other(
        &self,
        dir: &Inode,
        session: SessionId,
    ) -> FsResult<()> {
        match self.delegation_holder_except(dir, session)? {
            Some(_) => Err(crate::deferred(RetryReason::DirDelegated)),
            None => Ok(()),
        }
    }

    /// Whether a client may go on creating files in this directory locally, under a delegation. It
    /// may not if the leader would refuse a create there, because of a shutdown, a bucket's
    /// removal or a lack of space. Nor may it if the directory is write-through, where each change
    /// must wait for S3.
    pub(crate) fn may_stay_delegated(&self, dir: &Inode) -> FsResult<bool> {
        Ok(self.check_not_shutting_down().is_ok()
            && (dir.is_in_job_dir() || self.check_bucket_takes_changes(dir.bucket).is_ok())
            && self.check_space_for_inline_data(1, dir).is_ok()
            && !self.is_volume_nearly_full(dir.volume)
            && !self.is_write_through(dir.id)?)
    }

    /// Whether the quota of `volume` allows a delegation to this session. Each of the session's
    /// reserved inode numbers can become a new file without the leader's consent. So the quota
    /// needs one directory entry for each of these numbers, either already reserved for the session
    /// or still available.
    fn can_reserve_delegation_quota(
        &self,
        delegation_state: &DelegationState,
        volume: VolumeId,
    ) -> FsResult<bool> {
        let Some(names_left) =
            self.entry_quota_left_to_reserve(limiting_quota_account_id(volume))?
        else {
            return Ok(true);
        };
        let has_place = delegation_state.volumes_with_delegations.contains(&volume)
            || delegation_state.volumes_with_delegations.len() < DELEGATED_VOLUMES_PER_SESSION_MAX;
        Ok(has_place
            && (delegation_state.has_quota_reserved_in_volume(volume)
                || delegation_state.reserved_inodes.count() <= names_left))
    }

    /// Whether a directory is eligible for delegation. Under a delegation, a client creates files
    /// locally and reports them later, in batches. So a directory is eligible only if the client's
    /// creates give the same result as the leader's would. A directory with evicted files is
    /// eligible, but must first be listed again.
    pub(crate) fn is_dir_eligible_for_delegation(&self, dir: &Inode) -> FsResult<bool> {
        let shard = self.shard()?;
        Ok(dir.id != InodeId::ROOT
            && !dir.is_bucket_dir()
            && dir.nlink > 0
            // An inode id encodes the inode's metadata shard and its pool of placement groups. A
            // client that creates an inode locally copies both from the directory's id. That is
            // right only if the directory's id names this shard, and no replication policy asks for
            // another pool.
            && shard_of_inode(dir.id, shard.shard_count) == shard.index
            && self.replication_policy(dir)?.is_none()
            && dir.has_loaded_s3_attrs
            && dir.dir.as_ref().is_some_and(|d| d.is_counted())
            && (dir.is_in_job_dir() || !self.is_bucket_read_only(dir.bucket)?)
            && !self.is_bucket_being_forgotten(dir.bucket)?)
    }

    /// Returns a directory's inode and the inodes of its entries, if the directory can be delegated
    /// to `session` and has at most `names_max` entries.
    fn load_dir_if_delegable(
        &self,
        session: SessionId,
        dir: InodeId,
        names_max: u32,
    ) -> FsResult<Option<(LoadedInode, Vec<LoadedInode>)>> {
        let Ok(n) = self.dir_inode(dir) else { return Ok(None) };
        let is_delegable = self.is_dir_eligible_for_delegation(&n)?
            && !n.has_evicted_files()
            && self.delegation_holder_except(&n, session)?.is_none()
            && self.check_job_dir_accepts_changes(&n).is_ok()
            && self.may_stay_delegated(&n)?
            && self.check_s3_key_length(dir, DELEGATED_DIR_SPARE_KEY_BYTES).is_ok()
            // The client that gets the delegation will decide locally about an rmdir of this
            // directory or its subdirectories. But only the leader knows two obstacles to an rmdir,
            // so delegate only if neither exists:
            // - S3 has objects below the directory that the file system can't show, such as
            //   `dir//x`.
            // - The directory is or contains the root of a volume.
            && self.check_no_unmappable_s3_keys_below(dir).is_ok()
            && (self.volume_of(&n)? != VolumeId::NONE
                || self.check_not_volume_root_or_ancestor(&*self.inode(n.parent)?, &n.name).is_ok());
        let names =
            if is_delegable { self.entries(dir, b"", names_max as usize + 1)? } else { vec![] };
        if !is_delegable || names.len() > names_max as usize {
            return Ok(None);
        }
        let mut inodes = Vec::with_capacity(names.len());
        for (_, inode) in names {
            match self.inode(inode) {
                Ok(below) if !self.is_open_by_other_session(inode, session) => inodes.push(below),
                _ => return Ok(None),
            }
        }
        Ok(Some((n, inodes)))
    }

    /// Chooses which of the `wanted` directories to delegate to a session, but doesn't delegate
    /// them yet. The caller can veto a directory by returning `false` from `is_free`. The choice
    /// stops at the first directory that is vetoed or can't be delegated.
    pub fn choose_delegations(
        &self,
        session: SessionId,
        wanted: &DelegationRequest,
        is_free: impl Fn(InodeId) -> bool,
    ) -> FsResult<Vec<InodeId>> {
        let mut next: Vec<InodeId> =
            wanted.dirs.iter().take(DELEGATION_REQUEST_DIRS_MAX).rev().copied().collect();
        let (mut chosen, mut names_left) =
            (Vec::new(), wanted.total_dir_entries_max.min(DELEGATED_ENTRIES_PER_BATCH_MAX));
        while let Some(dir) =
            next.pop().filter(|dir| chosen.len() < DELEGATION_REQUEST_DIRS_MAX && is_free(*dir))
            && let Some((_, inodes)) = self.load_dir_if_delegable(session, dir, names_left)?
        {
            chosen.push(dir);
            names_left -= inodes.len() as u32;
            next.extend(
                inodes.iter().rev().filter(|n| wanted.includes_subdirs && n.is_dir()).map(|n| n.id),
            );
        }
        Ok(chosen)
    }

    /// Returns the attributes and all entries of a directory that was just delegated to `session`.
    /// Returns `None` if the session no longer holds the delegation, if the directory has too many
    /// entries by now, or if another session has opened one of its files.
    pub fn list_delegated_dir(
        &self,
        session: SessionId,
        dir: InodeId,
    ) -> FsResult<Option<DelegatedDirListing>> {
        if self.delegation_holder_by_id_except(dir, SessionId(0))? != Some(session) {
            return Ok(None);
        }
        let n = self.inode(dir)?;
        let mut listing =
            DelegatedDirListing { dir_attr: n.attr(), bucket: n.bucket, entries: Vec::new() };
        while listing.entries.len() <= DELEGATED_ENTRIES_PER_BATCH_MAX as usize {
            let after = listing.entries.last().map_or(&[][..], |entry| &entry.name);
            let page = self.read_dir_page(dir, after, DIR_PAGE_ENTRIES_MAX)?;
            if page
                .entries
                .iter()
                .any(|entry| self.is_open_by_other_session(entry.attr.inode, session))
            {
                break;
            }
            listing.entries.extend(page.entries);
            if page.is_last_page {
                return Ok(Some(listing));
            }
        }
        Ok(None)
    }
}

impl CommandContext<'_> {
    /// Delegates the `wanted` directories to a session, in order, and stops at the first that can't
    /// be delegated. Returns the delegated directories.
    pub(crate) fn delegate_dirs_to_session(
        &mut self,
        session: SessionId,
        delegation_state: &mut DelegationState,
        wanted: &DelegationRequest,
    ) -> FsResult<Vec<InodeId>> {
        let (mut given, mut names_left) =
            (Vec::new(), wanted.total_dir_entries_max.min(DELEGATED_ENTRIES_PER_BATCH_MAX));
        for dir in wanted.dirs.iter().take(DELEGATION_REQUEST_DIRS_MAX) {
            let Some((mut n, inodes)) =
                self.reader().load_dir_if_delegable(session, *dir, names_left)?
            else {
                break;
            };
            if !self.reader().can_reserve_delegation_quota(delegation_state, n.volume)? {
                break;
            }
            names_left -= inodes.len() as u32;
            // Tell other clients to drop the directory and its files from their caches, because the
            // session that gets the delegation may change them at once. The reply that gives the
            // session the delegation is held back until the other clients have done so (R53).
            inodes
                .iter()
                .filter(|n| !n.is_dir())
                .for_each(|file| self.kv.recall_from_client_caches(file.id));
            self.kv.recall_from_client_caches(*dir);
            // A client may create a small file in one change batch, and send the file's bytes
            // (inline data) in a later batch. That is allowed only while the same delegation lasts.
            // If this delegation is new, stop waiting for the bytes of files that an earlier holder
            // created.
            let is_new = !n.is_delegated_to(session, delegation_state);
            for mut file in
                inodes.into_iter().filter(|file| is_new && file.awaits_client_inline_data())
            {
                file.set_awaits_client_inline_data(false);
                self.save_inode(file)?;
            }
            let volume = if delegation_state.volumes_with_delegations.len()
                < DELEGATED_VOLUMES_PER_SESSION_MAX
            {
                n.volume
            } else {
                VolumeId::NONE
            };
            if !delegation_state.volumes_with_delegations.contains(&n.volume)
                && !delegation_state.volumes_with_delegations.contains(&volume)
            {
                self.change_delegation_state(session, delegation_state, |delegation_state| {
                    delegation_state.volumes_with_delegations.push(volume)
                })?;
            }
            // The new holder replaces the mark of an ended one, whose batches may still come.
            let kept = self.reader().highest_serial_number_in_late_batches(&n)?;
            n.dir.iter_mut().for_each(|dir| dir.late_batch_serial_number_max = kept);
            n.set_delegation_holder_and_epoch(Some((session, delegation_state.delegation_epoch)));
            self.save_inode(n)?;
            given.push(*dir);
        }
        Ok(given)
    }

    /// Calls `change` to modify a live session's record of its delegations and reserved inode
    /// numbers. The quota that is reserved for the session depends on that record, so this also
    /// updates the reservation.
    pub(crate) fn change_delegation_state(
        &mut self,
        session: SessionId,
        delegation_state: &mut DelegationState,
        change: impl FnOnce(&mut DelegationState),
    ) -> FsResult<()> {
        let before = delegation_state.quota_reservation(session);
        change(delegation_state);
        self.quota_editor()
            .replace_session_reservation(&before, &delegation_state.quota_reservation(session))
    }

    /// If `dir` is delegated to a session, recalls all delegations of that session. Call this after
    /// adding a name that the session doesn't know of, such as for an object found in S3. The
    /// session learns of the recall from the reply to its next change batch.
    pub(crate) fn recall_delegations_of_dir_holder(&mut self, dir: InodeId) -> FsResult<()> {
        match self.reader().delegation_holder_by_id_except(dir, SessionId(0))? {
            Some(holder) => self.update_session(holder, |s| s.delegation_state.mark_recalled()),
            None => Ok(()),
        }
    }
}

impl DelegationState {
    /// Computes how much quota to reserve for a session with directory delegations. Such a session
    /// creates files without asking the leader. In each volume where it has delegations, it needs:
    ///
    /// - One directory entry for each inode number that is reserved for the session.
    /// - Space for the contents of small files (inline data). This is the most that the session can
    ///   still send once the leader has decided to recall its delegations. This space is reserved
    ///   only for a session that authenticated with a user's token.
    pub(crate) fn quota_reservation(&self, session: SessionId) -> SessionQuotaReservation {
        let volumes =
            self.volumes_with_delegations.iter().filter(|volume| **volume != VolumeId::NONE);
        let batches = if session.is_token_authenticated() {
            BATCHES_ACCEPTED_AFTER_RECALL_MAX + 1
        } else {
            0
        };
        let inline_data_bytes = (batches * BATCH_BYTES_WITH_TOKEN_AUTH_MAX) as u64;
        SessionQuotaReservation {
            charged_volumes: volumes.copied().map(limiting_quota_account_id).collect(),
            reserved_per_volume: ReservedQuota {
                dir_entry_count: self.reserved_inodes.count(),
                inline_data_bytes,
            },
        }
    }

    pub(crate) fn has_quota_reserved_in_volume(&self, volume: VolumeId) -> bool {
        self.volumes_with_delegations
            .iter()
            .any(|own| limiting_quota_account_id(*own) == limiting_quota_account_id(volume))
    }

    pub(crate) fn mark_recalled(&mut self) {
        self.change_bytes_sent_since_recall = self
            .change_bytes_sent_since_recall
            .or(self.volumes_with_delegations.first().map(|_| 0));
    }
}

impl Inode {
    /// Whether this inode is a directory that is currently delegated to `session`. The directory
    /// records its holder, and the holder's delegation epoch at the time of the delegation. That
    /// counter rises when the session returns all of its delegations at once, so an older value
    /// means that the delegation has ended.
    pub(crate) fn is_delegated_to(
        &self,
        session: SessionId,
        delegation_state: &DelegationState,
    ) -> bool {
        self.dir.as_ref().is_some_and(|dir| {
            dir.delegation_holder_and_epoch == Some((session, delegation_state.delegation_epoch))
        })
    }

    pub(crate) fn set_delegation_holder_and_epoch(&mut self, delegation: Option<(SessionId, u64)>) {
        self.dir.iter_mut().for_each(|dir| dir.delegation_holder_and_epoch = delegation);
    }
}
