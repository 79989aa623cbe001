//! Delegated directories (PROTOCOL R49). Their holder makes changes without a request, and reports
//! them in batches ([`crate::clients::batch`]).
//!
//! A delegation is in the log, and depends on no clock. It ends when its session returns it, or
//! when the session ends. It *covers* the directory, and each other inode whose only name is there.
//! No operation of another session may use a covered inode.

use crate::Reader;
use crate::clients::batch::RECALLED_BATCHES_MAX;
use crate::limits::PREFIX_BYTES_MAX;
use crate::state::client_records::DelegationState;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::Ctx;
use crate::users::quota::{Reservation, Reserved, quota_account};
use ebb_dataplane_protocol::{InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATIONS, DELEGATED_ENTRIES_MAX, Listing, TOKEN_BATCH_BYTES_MAX, WANTED_DIRS_MAX,
    WantedDelegations,
};
use ebb_metaplane_protocol::query::PAGE_ENTRIES_MAX;
use ebb_metaplane_protocol::shards::shard_of_inode;

/// Maximum number of volumes that a session's delegation state lists as having its delegated
/// directories.
const VOLUMES_MAX: usize = 16;

impl Reader<'_> {
    /// Returns the session to which a directory is currently delegated, if any.
    pub(crate) fn delegate_of(&self, dir: &Inode) -> FsResult<Option<SessionId>> {
        let Some((holder, stamp)) = dir.dir.as_ref().and_then(|d| d.delegation) else {
            return Ok(None);
        };
        Ok(self.session(holder)?.filter(|s| s.delegation_state.stamp == stamp).map(|_| holder))
    }

    pub(crate) fn holder_besides(
        &self,
        dir: &Inode,
        session: SessionId,
    ) -> FsResult<Option<SessionId>> {
        Ok(self.delegate_of(dir)?.filter(|holder| *holder != session))
    }

    /// Returns the session to which a directory is delegated, unless that is `session` itself.
    pub fn delegated_to_another(
        &self,
        dir: InodeId,
        session: SessionId,
    ) -> FsResult<Option<SessionId>> {
        self.find_inode(dir)?.map_or(Ok(None), |n| self.holder_besides(&n, session))
    }

    /// Returns the directory whose delegation keeps `session` from using an inode: the inode itself
    /// or its parent, if delegated to another session.
    pub fn covering_delegated_dir(
        &self,
        inode: InodeId,
        session: SessionId,
    ) -> FsResult<Option<InodeId>> {
        self.find_inode(inode)?.map_or(Ok(None), |n| self.covering_of(&n, session))
    }

    pub(crate) fn covering_of(&self, n: &Inode, session: SessionId) -> FsResult<Option<InodeId>> {
        Ok(match n.nlink {
            _ if n.is_dir() => self.holder_besides(n, session)?.map(|_| n.id),
            1 if n.parent != InodeId::ROOT => {
                // If `session` has the file open, the file was renamed into the delegated
                // directory. The delegation's holder doesn't change such a file locally, so
                // `session` may go on using it.
                let holder = self.delegated_to_another(n.parent, session)?;
                holder.filter(|_| !self.session_has_open(session, n.id)).map(|_| n.parent)
            }
            _ => None,
        })
    }

    /// Those of these inodes that a session's delegations cover, or that its next batch can make.
    pub fn delegated_among(&self, session: SessionId, all: &[InodeId]) -> FsResult<Vec<InodeId>> {
        let Some(record) = self.session(session)? else { return Ok(Vec::new()) };
        let mut own = Vec::new();
        for id in all {
            let is_own = match self.find_inode(*id)? {
                Some(n) if n.is_dir() => self.delegate_of(&n)? == Some(session),
                Some(n) => self.delegated_to_another(n.parent, SessionId(0))? == Some(session),
                None => record.delegation_state.numbers.contains(id.with_origin(0).0),
            };
            own.extend(is_own.then_some(*id));
        }
        Ok(own)
    }

    /// Whether a directory and its parent are delegated to the same session. Only then may that
    /// client change the directory's mode and owner locally.
    pub fn is_delegated_with_parent(&self, dir: InodeId) -> FsResult<bool> {
        let n = self.inode(dir)?;
        Ok(self.delegate_of(&n)? == self.delegated_to_another(n.parent, SessionId(0))?)
    }

    /// Returns the session's delegation stamp (the version of its set of delegations), if the
    /// session has the delegation of `dir`. For [`ALL_DELEGATIONS`], any delegation counts.
    pub fn stamp_of(&self, session: SessionId, dir: InodeId) -> FsResult<Option<u64>> {
        let holds = dir == ALL_DELEGATIONS
            || self.delegated_to_another(dir, SessionId(0))? == Some(session);
        let delegation_state = self.session(session)?.map(|s| s.delegation_state);
        Ok(delegation_state.filter(|t| holds && !t.volumes.is_empty()).map(|t| t.stamp))
    }

    /// Returns the sessions that may have delegations in a volume, each with its delegation stamp.
    /// [`VolumeId::NONE`] means all volumes, and the account of a user's jobs means all these jobs.
    pub fn delegates(&self, volume: VolumeId) -> FsResult<Vec<(SessionId, u64)>> {
        let meets = |own: VolumeId| {
            [own, quota_account(own)].contains(&volume) || [own, volume].contains(&VolumeId::NONE)
        };
        let all = self
            .all_sessions()?
            .into_iter()
            .filter(|s| s.1.delegation_state.volumes.iter().copied().any(meets));
        Ok(all.map(|(id, s)| (id, s.delegation_state.stamp)).collect())
    }

    /// Returns `Again` if the directory is delegated to any session.
    pub(crate) fn check_undelegated(&self, dir: &Inode) -> FsResult<()> {
        self.check_names(dir, SessionId(0))
    }

    /// Checks that a session may remove a directory: it must be empty and not delegated. Emptiness
    /// is checked before the session's own delegation, so that the holder gets ENOTEMPTY without
    /// returning it. That answer is right, because the holder's request follows its queued batches.
    pub(crate) fn check_removable(&self, dir: &Inode, session: SessionId) -> FsResult<()> {
        self.check_names(dir, session)?;
        self.check_empty(dir)?;
        self.check_undelegated(dir)
    }

    /// Returns `Again` if the directory is delegated to another session.
    pub(crate) fn check_names(&self, dir: &Inode, session: SessionId) -> FsResult<()> {
        match self.holder_besides(dir, session)? {
            Some(_) => Err(crate::again(crate::why::DELEGATED_REASON)),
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
    fn may_reserve(&self, delegation_state: &DelegationState, volume: VolumeId) -> FsResult<bool> {
        let Some(names_left) = self.reservable_names(quota_account(volume))? else {
            return Ok(true);
        };
        let has_place = delegation_state.volumes.contains(&volume)
            || delegation_state.volumes.len() < VOLUMES_MAX;
        Ok(has_place
            && (delegation_state.reserves_in(volume)
                || delegation_state.numbers.count() <= names_left))
    }

    /// Whether a directory is eligible for delegation: a batch can create inodes in it with the
    /// same result as single requests.
    pub(crate) fn takes_batches(&self, dir: &Inode) -> FsResult<bool> {
        let shard = self.shard()?;
        Ok(dir.id != InodeId::ROOT
            && dir.nlink > 0
            // Inodes from a batch take their metadata shard and pool from the directory's id. So
            // that id must name this shard, and no replication policy may choose another pool.
            && shard_of_inode(dir.id, shard.count) == shard.own
            && self.replication_policy(dir)?.is_none()
            && dir.attrs_complete
            && dir.dir.as_ref().is_some_and(|d| d.is_complete())
            && (dir.is_in_job() || !self.is_read_only()?))
    }

    /// Returns a directory's inode and the inodes of its entries, if the directory can be delegated
    /// to `session` and has at most `names_max` entries.
    fn delegable(
        &self,
        session: SessionId,
        dir: InodeId,
        names_max: u32,
    ) -> FsResult<Option<(LoadedInode, Vec<LoadedInode>)>> {
        let Ok(n) = self.dir_inode(dir) else { return Ok(None) };
        let may_be = self.takes_batches(&n)?
            && self.holder_besides(&n, session)?.is_none()
            && self.check_job_is_open(&n).is_ok()
            && self.may_stay_delegated(&n)?
            && self.prefix_of(dir)?.len() <= PREFIX_BYTES_MAX
            // The holder of a delegation answers rmdir locally, for this directory and its
            // subdirectories. So delegate only if the leader could not refuse such an rmdir.
            && self.check_all_mappable(dir).is_ok()
            && (self.volume_of(&n)? != VolumeId::NONE
                || self.check_not_on_volume_path(&*self.inode(n.parent)?, &n.name).is_ok());
        let names = if may_be { self.entries(dir, b"", names_max as usize + 1)? } else { vec![] };
        if !may_be || names.len() > names_max as usize {
            return Ok(None);
        }
        let mut inodes = Vec::with_capacity(names.len());
        for (_, inode) in names {
            match self.inode(inode) {
                Ok(below) if !self.is_open_besides(inode, session) => inodes.push(below),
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
        wanted: &WantedDelegations,
        is_free: impl Fn(InodeId) -> bool,
    ) -> FsResult<Vec<InodeId>> {
        let mut next: Vec<InodeId> =
            wanted.dirs.iter().take(WANTED_DIRS_MAX).rev().copied().collect();
        let (mut chosen, mut names_left) =
            (Vec::new(), wanted.names_max.min(DELEGATED_ENTRIES_MAX));
        while let Some(dir) =
            next.pop().filter(|dir| chosen.len() < WANTED_DIRS_MAX && is_free(*dir))
            && let Some((_, inodes)) = self.delegable(session, dir, names_left)?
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
    pub fn listing(&self, session: SessionId, dir: InodeId) -> FsResult<Option<Listing>> {
        if self.delegated_to_another(dir, SessionId(0))? != Some(session) {
            return Ok(None);
        }
        let mut listing = Listing { attr: self.inode(dir)?.attr(), entries: Vec::new() };
        while listing.entries.len() <= DELEGATED_ENTRIES_MAX as usize {
            let after = listing.entries.last().map_or(&[][..], |entry| &entry.name);
            let page = self.page(dir, after, PAGE_ENTRIES_MAX)?;
            if page.entries.iter().any(|entry| self.is_open_besides(entry.attr.inode, session)) {
                break;
            }
            listing.entries.extend(page.entries);
            if page.end {
                return Ok(Some(listing));
            }
        }
        Ok(None)
    }
}

impl Ctx<'_> {
    /// Delegates the `wanted` directories to a session, in order, and stops at the first that can't
    /// be delegated. Returns the delegated directories.
    pub(crate) fn delegate(
        &mut self,
        session: SessionId,
        delegation_state: &mut DelegationState,
        wanted: &WantedDelegations,
    ) -> FsResult<Vec<InodeId>> {
        let (mut given, mut names_left) = (Vec::new(), wanted.names_max.min(DELEGATED_ENTRIES_MAX));
        for dir in wanted.dirs.iter().take(WANTED_DIRS_MAX) {
            let Some((mut n, inodes)) = self.read().delegable(session, *dir, names_left)? else {
                break;
            };
            if !self.read().may_reserve(delegation_state, n.volume)? {
                break;
            }
            names_left -= inodes.len() as u32;
            // Recall the directory and its files from other clients' caches. The reply waits for
            // that, because the holder may change them at once (R53).
            inodes.iter().filter(|n| !n.is_dir()).for_each(|file| self.kv.recall(file.id));
            self.kv.recall(*dir);
            // A file can get its inline data only under the delegation in which it was created. So
            // a new delegation ends the files' wait for inline data.
            let is_new = !n.is_delegated_to(session, delegation_state);
            for mut file in inodes.into_iter().filter(|file| is_new && file.awaits_inline_data()) {
                file.set_awaits_inline_data(false);
                self.save(file)?;
            }
            let volume = if delegation_state.volumes.len() < VOLUMES_MAX {
                n.volume
            } else {
                VolumeId::NONE
            };
            if !delegation_state.volumes.contains(&n.volume)
                && !delegation_state.volumes.contains(&volume)
            {
                self.change_delegation_state(session, delegation_state, |delegation_state| {
                    delegation_state.volumes.push(volume)
                })?;
            }
            n.set_delegation(Some((session, delegation_state.stamp)));
            self.save(n)?;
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
        let before = delegation_state.reservation(session);
        change(delegation_state);
        self.accounts().reserve(&before, &delegation_state.reservation(session))
    }

    /// Recalls the delegations of a directory's holder, because the directory got a name that no
    /// client has added, such as an object found in S3. The holder learns of the recall from the
    /// reply to its next batch.
    pub(crate) fn note_outside_name(&mut self, dir: InodeId) -> FsResult<()> {
        match self.read().delegated_to_another(dir, SessionId(0))? {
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
    pub(crate) fn reservation(&self, session: SessionId) -> Reservation {
        let volumes = self.volumes.iter().filter(|volume| **volume != VolumeId::NONE);
        let batches = if session.is_of_token() { RECALLED_BATCHES_MAX + 1 } else { 0 };
        let inline_bytes = (batches * TOKEN_BATCH_BYTES_MAX) as u64;
        Reservation {
            accounts: volumes.copied().map(quota_account).collect(),
            each: Reserved { names: self.numbers.count(), inline_bytes },
        }
    }

    pub(crate) fn reserves_in(&self, volume: VolumeId) -> bool {
        self.volumes.iter().any(|own| quota_account(*own) == quota_account(volume))
    }

    pub(crate) fn recall(&mut self) {
        self.recalled_bytes = self.recalled_bytes.or(self.volumes.first().map(|_| 0));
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
        self.dir
            .as_ref()
            .is_some_and(|dir| dir.delegation == Some((session, delegation_state.stamp)))
    }

    pub(crate) fn set_delegation(&mut self, delegation: Option<(SessionId, u64)>) {
        self.dir.iter_mut().for_each(|dir| dir.delegation = delegation);
    }
}
