//! Files that are open for reading under a lease (docs/change/PROTOCOL.md, R59 and R167).
//!
//! A file that is open under a lease has no handle in the metadata plane's log. Only the leader's
//! memory has a record of the open: the *open lease*. If the file is still open, it gets a handle
//! when the leader recalls the lease to remove the unlinked file, and when a new leader is elected.

use crate::Result;
use crate::base::deadline::lock_until;
use crate::known::leased::{INHERITED, OpenLease};
use crate::open::file::OpenFile;
use crate::open::inode::OpenInode;
use crate::open::phase::Phase;
use crate::open::shared::Shared;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::lease::shard_of;
use std::collections::HashSet;
use std::sync::Arc;

impl Shared {
    /// Releases whatever keeps an open file open at the metadata plane: its handle or its open
    /// lease.
    pub(crate) fn end_phase(self: &Arc<Self>, file: &OpenFile) {
        let phase = file.inode.state().phases.remove(&file.id);
        if let Some(phase) = phase {
            self.release_phase(file.inode.id, phase);
        }
    }

    /// Releases the handle or the open lease in `phase`, which no open file uses any more.
    pub(crate) fn release_phase(self: &Arc<Self>, inode: InodeId, phase: Phase) {
        match phase {
            Phase::Queued { .. } | Phase::Restored => {}
            Phase::Handle(remote) => self.queue_release(remote),
            Phase::Leased(_) => self.cluster.leased.end_open_lease(inode),
        }
    }

    /// The files that are open under a lease for which `matches` is true.
    fn files_under_lease(
        &self,
        matches: impl Fn(InodeId, &OpenLease) -> bool,
    ) -> Vec<Arc<OpenFile>> {
        let has = |file: &&Arc<OpenFile>| match file.inode.state().phases.get(&file.id) {
            Some(Phase::Leased(open_lease)) => matches(file.inode.id, open_lease),
            _ => false,
        };
        self.files().values().filter(has).cloned().collect()
    }

    /// Gives back the open leases on the `wanted` inodes. Also gives back all open leases that the
    /// metadata shard of `epoch` granted in other epochs, and those of the mount's previous server
    /// process. Files that are still open get a handle first.
    pub(crate) async fn return_open_leases(
        self: &Arc<Self>,
        wanted: &HashSet<InodeId>,
        epoch: u64,
    ) -> Result<()> {
        let is_old =
            |of: u64| of != epoch && shard_of(of) == shard_of(epoch) || of == INHERITED.epoch;
        let matches = |inode: InodeId, open_lease: &OpenLease| {
            is_old(open_lease.lease.epoch) || wanted.contains(&inode)
        };
        let deadline = self.cluster.deadline();
        for file in self.files_under_lease(matches) {
            file.inode.take_handle(file.id, deadline).await?;
        }
        Ok(())
    }
}

impl OpenInode {
    /// Gets a handle for each open file of this inode that has none.
    pub(crate) async fn take_handles(&self, deadline: ebb_rpc::awake::Instant) -> Result<()> {
        let without_handle: Vec<u64> = {
            let state = self.state();
            state.phases.iter().filter(|h| h.1.lacks_handle()).map(|h| *h.0).collect()
        };
        for local in without_handle {
            self.take_handle(local, deadline).await?;
        }
        Ok(())
    }

    /// Gets a handle for one open file that has none. If the file no longer exists, the inode
    /// becomes stale.
    async fn take_handle(&self, local: u64, deadline: ebb_rpc::awake::Instant) -> Result<()> {
        // A file that was created without a request doesn't wait for the grant lock. A write may
        // hold that lock for long, and other clients are blocked until this file has its handle.
        let is_local = self.state().phases.get(&local).is_some_and(Phase::is_local);
        let _guard =
            if is_local { None } else { Some(lock_until(&self.grant_lock, deadline).await?) };
        let needs_handle = || self.state().phases.get(&local).is_some_and(Phase::lacks_handle);
        if !needs_handle() {
            return Ok(());
        }
        let opened =
            if self.state().stale { None } else { self.open_new_handle(false, deadline).await? };
        let ended = {
            let mut state = self.state();
            match (state.phases.get(&local), &opened) {
                (Some(phase), Some(remote)) if phase.lacks_handle() => {
                    state.phases.insert(local, Phase::Handle(*remote))
                }
                (Some(Phase::Leased(_)), None) => state.phases.remove(&local),
                // The file was closed meanwhile, or got another handle. So the new handle isn't
                // needed, and is released.
                (_, Some(remote)) => Some(Phase::Handle(*remote)),
                (_, None) => None,
            }
        };
        if let Some(phase) = ended {
            self.shared.release_phase(self.id, phase);
        }
        Ok(())
    }
}
