//! Delegated directories (PROTOCOL R49). Their holder makes changes without a request, and reports
//! them in batches ([`crate::clients::batch`]).
//!
//! A delegation is in the log, and depends on no clock. It ends when its session returns it, or
//! when the session ends. It *covers* the directory, and each other inode whose only name is there.
//! No operation of another session may use a covered inode.

use crate::StateReader;
use crate::clients::batch::CHANGE_BATCHES_AFTER_RECALL_MAX;
use crate::limits::DELEGATED_DIR_PREFIX_BYTES_MAX;
use crate::state::client_records::DelegationState;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::CommandContext;
use crate::users::quota::{ReservedQuota, SessionQuotaReservation, volume_with_quota_limits};
use ebb_dataplane_protocol::{InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, DELEGATED_ENTRIES_PER_BATCH_MAX, DELEGATION_REQUEST_DIRS_MAX,
    DelegatedDirListing, DelegationRequest, TOKEN_USER_BATCH_BYTES_MAX,
};
use ebb_metaplane_protocol::query::DIR_PAGE_ENTRIES_MAX;
use ebb_metaplane_protocol::shards::shard_of_inode;

/// Maximum number of volumes that a session's delegation state lists as having its delegated
/// directories.
const DELEGATED_VOLUMES_PER_SESSION_MAX: usize = 16;

impl StateReader<'_> {
    /// Returns the session to which a directory is currently delegated, if any.
    pub(crate) fn delegation_holder(&self, dir: &Inode) -> FsResult<Option<SessionId>> {
        let Some((holder, stamp)) = dir.dir.as_ref().and_then(|d| d.delegation_holder_and_epoch)
        else {
            return Ok(None);
        };
        Ok(self
            .session(holder)?
            .filter(|s| s.delegation_state.delegation_epoch == stamp)
            .map(|_| holder))
    }

    pub(crate) fn other_delegation_holder(
        &self,
        dir: &Inode,
        session: SessionId,
    ) -> FsResult<Option<SessionId>> {
        Ok(self.delegation_holder(dir)?.filter(|holder| *holder != session))
    }

    /// Returns the session to which a directory is delegated, unless that is `session` itself.
    pub fn other_holder_of_dir_delegation(
        &self,
        dir: InodeId,
        session: SessionId,
    ) -> FsResult<Option<SessionId>> {
        self.find_inode(dir)?.map_or(Ok(None), |n| self.other_delegation_holder(&n, session))
    }

    /// Returns the directory whose delegation keeps `session` from using an inode: the inode itself
    /// or its parent, if delegated to another session.
    pub fn conflicting_delegated_dir_by_id(
        &self,
        inode: InodeId,
        session: SessionId,
    ) -> FsResult<Option<InodeId>> {
        self.find_inode(inode)?.map_or(Ok(None), |n| self.conflicting_delegated_dir(&n, session))
    }

    pub(crate) fn conflicting_delegated_dir(
        &self,
        n: &Inode,
        session: SessionId,
    ) -> FsResult<Option<InodeId>> {
        Ok(match n.nlink {
            _ if n.is_dir() => self.other_delegation_holder(n, session)?.map(|_| n.id),
            1 if n.parent != InodeId::ROOT => {
                // If `session` has the file open, the file was renamed into the delegated
                // directory. The delegation's holder doesn't change such a file locally, so
                // `session` may go on using it.
                let holder = self.other_holder_of_dir_delegation(n.parent, session)?;
                holder.filter(|_| !self.is_open_by_session(session, n.id)).map(|_| n.parent)
            }
            _ => None,
        })
    }

    /// Those of these inodes that a session's delegations cover, or that its next batch can make.
    pub fn filter_inodes_delegated_to(
        &self,
        session: SessionId,
        all: &[InodeId],
    ) -> FsResult<Vec<InodeId>> {
        let Some(record) = self.session(session)? else { return Ok(Vec::new()) };
        let mut own = Vec::new();
        for id in all {
            let is_own = match self.find_inode(*id)? {
                Some(n) if n.is_dir() => self.delegation_holder(&n)? == Some(session),
                Some(n) => {
                    self.other_holder_of_dir_delegation(n.parent, SessionId(0))? == Some(session)
                }
                None => {
                    record.delegation_state.reserved_inodes.contains(id.with_pool_and_shard(0).0)
                }
            };
            own.extend(is_own.then_some(*id));
        }
        Ok(own)
    }

    /// Whether a directory and its parent are delegated to the same session. Only then may that
    /// client change the directory's mode and owner locally.
    pub fn shares_delegation_holder_with_parent(&self, dir: InodeId) -> FsResult<bool> {
        let n = self.inode(dir)?;
        Ok(self.delegation_holder(&n)?
            == self.other_holder_of_dir_delegation(n.parent, SessionId(0))?)
    }

    /// Returns the session's delegation stamp (the version of its set of delegations), if the
    /// session has the delegation of `dir`. For [`ALL_DELEGATED_DIRS_WILDCARD`], any delegation counts.
    pub fn delegation_epoch_if_held(
        &self,
        session: SessionId,
        dir: InodeId,
    ) -> FsResult<Option<u64>> {
        let holds = dir == ALL_DELEGATED_DIRS_WILDCARD
            || self.other_holder_of_dir_delegation(dir, SessionId(0))? == Some(session);
        let delegation_state = self.session(session)?.map(|s| s.delegation_state);
        Ok(delegation_state
            .filter(|t| holds && !t.volumes_with_delegations.is_empty())
            .map(|t| t.delegation_epoch))
    }

    /// Returns the sessions that may have delegations in a volume, each with its delegation stamp.
    /// [`VolumeId::NONE`] means all volumes, and the account of a user's jobs means all these jobs.
    pub fn delegation_holders_and_epochs(
        &self,
        volume: VolumeId,
    ) -> FsResult<Vec<(SessionId, u64)>> {
        let meets = |own: VolumeId| {
            [own, volume_with_quota_limits(own)].contains(&volume)
                || [own, volume].contains(&VolumeId::NONE)
        };
        let all = self
            .all_sessions()?
            .into_iter()
            .filter(|s| s.1.delegation_state.volumes_with_delegations.iter().copied().any(meets));
        Ok(all.map(|(id, s)| (id, s.delegation_state.delegation_epoch)).collect())
    }

    /// Returns `Again` if the directory is delegated to any session.
    pub(crate) fn check_undelegated(&self, dir: &Inode) -> FsResult<()> {
        self.check_not_delegated_to_other(dir, SessionId(0))
    }

    /// Checks that a session may remove a directory: it must be empty and not delegated. Emptiness
    /// is checked before the session's own delegation, so that the holder gets ENOTEMPTY without
    /// returning it. That answer is right, because the holder's request follows its queued batches.
    pub(crate) fn check_removable(&self, dir: &Inode, session: SessionId) -> FsResult<()> {
        self.check_not_delegated_to_other(dir, session)?;
        self.check_empty(dir)?;
        self.check_undelegated(dir)
    }

    /// Returns `Again` if the directory is delegated to another session.
    pub(crate) fn check_not_delegated_to_other(
        &self,
        dir: &Inode,
        session: SessionId,
    ) -> FsResult<()> {
        match self.other_delegation_holder(dir, session)? {
            Some(_) => Err(crate::retry_later_error(crate::why::RETRY_REASON_DIR_DELEGATED)),
            None => Ok(()),
        }
    }

    /// Whether a directory may stay delegated: the leader would neither refuse a create there
    /// (shutdown, no space) nor make it wait for S3 (write-through).
    pub(crate) fn may_stay_delegated(&self, dir: &Inode) -> FsResult<bool> {
        Ok(self.refuse_in_shutdown().is_ok()
            && self.check_space_for_inline_data(1, dir).is_ok()
            && !self.is_nearly_full(dir.volume)
            && !self.is_write_through(dir.id)?)
    }

    /// Whether a session may get delegations in a volume: the names that it could create there are
    /// reserved in the quota, or can be.
    fn can_reserve_delegation_quota(
        &self,
        delegation_state: &DelegationState,
        volume: VolumeId,
    ) -> FsResult<bool> {
        let Some(names_left) = self.reservable_dir_entry_count(volume_with_quota_limits(volume))?
        else {
            return Ok(true);
        };
        let has_place = delegation_state.volumes_with_delegations.contains(&volume)
            || delegation_state.volumes_with_delegations.len() < DELEGATED_VOLUMES_PER_SESSION_MAX;
        Ok(has_place
            && (delegation_state.has_quota_reserved_in_volume(volume)
                || delegation_state.reserved_inodes.count() <= names_left))
    }

    /// Whether a directory is eligible for delegation: a batch can create inodes in it with the
    /// same result as single requests.
    pub(crate) fn can_accept_change_batches(&self, dir: &Inode) -> FsResult<bool> {
        let shard = self.shard()?;
        Ok(dir.id != InodeId::ROOT
            && dir.nlink > 0
            // Inodes from a batch take their metadata shard and pool from the directory's id. So
            // that id must name this shard, and no replication policy may choose another pool.
            && shard_of_inode(dir.id, shard.shard_count) == shard.index
            && self.replication_policy(dir)?.is_none()
            && dir.has_loaded_s3_attrs
            && dir.dir.as_ref().is_some_and(|d| d.is_fully_listed_from_s3())
            && (dir.is_in_job_dir() || !self.is_cluster_read_only()?))
    }

    /// Returns a directory's inode and the inodes of its entries, if the directory can be delegated
    /// to `session` and has at most `total_dir_entries_max` entries.
    fn load_dir_if_delegable(
        &self,
        session: SessionId,
        dir: InodeId,
        names_max: u32,
    ) -> FsResult<Option<(LoadedInode, Vec<LoadedInode>)>> {
        let Ok(n) = self.dir_inode(dir) else { return Ok(None) };
        let may_be = self.can_accept_change_batches(&n)?
            && self.other_delegation_holder(&n, session)?.is_none()
            && self.check_job_dir_accepts_changes(&n).is_ok()
            && self.may_stay_delegated(&n)?
            && self.s3_prefix_of_dir(dir)?.len() <= DELEGATED_DIR_PREFIX_BYTES_MAX
            // The holder of a delegation answers rmdir locally, for this directory and its
            // subdirectories. So delegate only if the leader could not refuse such an rmdir.
            && self.check_no_unmappable_s3_keys_below(dir).is_ok()
            && (self.volume_of(&n)? != VolumeId::NONE
                || self.check_not_volume_root_or_ancestor(&*self.inode(n.parent)?, &n.name).is_ok());
        let names = if may_be { self.entries(dir, b"", names_max as usize + 1)? } else { vec![] };
        if !may_be || names.len() > names_max as usize {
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

    /// Chooses which of the `wanted` directories to delegate to a session, without changing the
    /// state. Stops at the first directory that can't be delegated, or for which `is_free` is
    /// false.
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

    /// The listing of a directory that was just delegated to a session. `None`: the session doesn't
    /// have it any more, it has grown too much, or another session has opened a file in it.
    pub fn list_delegated_dir(
        &self,
        session: SessionId,
        dir: InodeId,
    ) -> FsResult<Option<DelegatedDirListing>> {
        if self.other_holder_of_dir_delegation(dir, SessionId(0))? != Some(session) {
            return Ok(None);
        }
        let mut listing =
            DelegatedDirListing { dir_attr: self.inode(dir)?.attr(), entries: Vec::new() };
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
            // Recall the directory and its files from other clients' caches. The reply waits for
            // that, because the holder may change them at once (R53).
            inodes
                .iter()
                .filter(|n| !n.is_dir())
                .for_each(|file| self.kv.recall_from_client_caches(file.id));
            self.kv.recall_from_client_caches(*dir);
            // A file can get its inline data only under the delegation in which it was created. So
            // a new delegation ends the files' wait for inline data.
            let is_new = !n.is_delegated_to(session, delegation_state);
            for mut file in inodes.into_iter().filter(|file| is_new && file.awaits_inline_data()) {
                file.set_awaits_inline_data(false);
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
            n.set_delegation_holder_and_epoch(Some((session, delegation_state.delegation_epoch)));
            self.save_inode(n)?;
            given.push(*dir);
        }
        Ok(given)
    }

    /// Changes the delegation state of a live session, and updates the quota that is reserved for
    /// the session to match.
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

    /// Recalls the delegations of a directory's holder, because the directory got a name that no
    /// client has added, such as an object found in S3. The holder learns of the recall from the
    /// reply to its next batch.
    pub(crate) fn recall_delegations_of_dir_holder(&mut self, dir: InodeId) -> FsResult<()> {
        match self.reader().other_holder_of_dir_delegation(dir, SessionId(0))? {
            Some(holder) => self.update_session(holder, |s| s.delegation_state.recall()),
            None => Ok(()),
        }
    }
}

impl DelegationState {
    /// Computes the quota to reserve for a session in each volume where it has delegations: one
    /// name per reserved inode number, and inline data for the batches that it may send before a
    /// recall takes effect. Inline data is reserved only for sessions that authenticate with a
    /// token.
    pub(crate) fn quota_reservation(&self, session: SessionId) -> SessionQuotaReservation {
        let volumes =
            self.volumes_with_delegations.iter().filter(|volume| **volume != VolumeId::NONE);
        let batches =
            if session.is_token_authenticated() { CHANGE_BATCHES_AFTER_RECALL_MAX + 1 } else { 0 };
        let inline_data_bytes = (batches * TOKEN_USER_BATCH_BYTES_MAX) as u64;
        SessionQuotaReservation {
            charged_volumes: volumes.copied().map(volume_with_quota_limits).collect(),
            amount_per_account: ReservedQuota {
                dir_entry_count: self.reserved_inodes.count(),
                inline_data_bytes,
            },
        }
    }

    pub(crate) fn has_quota_reserved_in_volume(&self, volume: VolumeId) -> bool {
        self.volumes_with_delegations
            .iter()
            .any(|own| volume_with_quota_limits(*own) == volume_with_quota_limits(volume))
    }

    pub(crate) fn recall(&mut self) {
        self.batch_bytes_since_recall =
            self.batch_bytes_since_recall.or(self.volumes_with_delegations.first().map(|_| 0));
    }
}

impl Inode {
    /// Whether this is a directory that is delegated to `session`, and whose delegation is still
    /// valid: it carries the session's current stamp.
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
