//! Files that are open for reading under a lease (docs/change/PROTOCOL.md, R59 and R167).
//!
//! An ordinary open is recorded in the metadata plane's Raft log, as a *handle*. An open under a
//! lease is recorded only in the leader's memory, as an *open lease*. While the file is open, the
//! client must exchange the lease for a handle in two cases:
//!
//! - the leader recalls the lease, because it wants to delete the unlinked file;
//! - a new leader was elected, which doesn't know the lease.

use crate::Result;
use crate::base::deadline::lock_with_deadline;
use crate::known::leased::{OpenFileLease, PLACEHOLDER_OPEN_LEASE};
use crate::open::file::OpenFile;
use crate::open::inode::OpenInode;
use crate::open::phase::RegistrationAtLeader;
use crate::open::shared::FileSystemState;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::lease::issuing_shard_of;
use std::collections::HashSet;
use std::sync::Arc;

impl FileSystemState {
    /// Ends the registration of `file` at the metadata leader, by releasing the handle or the lease
    /// under which the file was open.
    pub(crate) fn unregister_open_file(self: &Arc<Self>, file: &OpenFile) {
        let registration = file.inode.state().registrations_by_open_file.remove(&file.id);
        if let Some(registration) = registration {
            self.release_handle_or_lease(file.inode.id, registration);
        }
    }

    /// Releases `registration`, the handle or lease by which the metadata leader knows that `inode`
    /// is open. The caller must make sure that no open file still uses the registration.
    pub(crate) fn release_handle_or_lease(
        self: &Arc<Self>,
        inode: InodeId,
        registration: RegistrationAtLeader,
    ) {
        match registration {
            RegistrationAtLeader::Queued { .. } | RegistrationAtLeader::Restored => {}
            RegistrationAtLeader::Handle(remote) => self.queue_handle_release(remote),
            RegistrationAtLeader::Leased(_) => self.cluster.metadata_cache.end_open_lease(inode),
        }
    }

    /// Returns the files that are open under a lease, filtered by `matches`, which gets each file's
    /// inode and lease.
    fn files_under_lease(
        &self,
        matches: impl Fn(InodeId, &OpenFileLease) -> bool,
    ) -> Vec<Arc<OpenFile>> {
        let has = |file: &&Arc<OpenFile>| match file
            .inode
            .state()
            .registrations_by_open_file
            .get(&file.id)
        {
            Some(RegistrationAtLeader::Leased(open_lease)) => matches(file.inode.id, open_lease),
            _ => false,
        };
        self.open_files_by_handle().values().filter(has).cloned().collect()
    }

    /// Opens files at the metadata leader that so far are open only under a lease, so that the
    /// leases can be given back. This affects:
    ///
    /// - leases on the `recalled` inodes;
    /// - leases that one metadata shard granted before its leader changed or the client's cache was
    ///   reset. `epoch` identifies that shard and the current cache;
    /// - leases of the mount's previous server process.
    pub(crate) async fn return_open_leases(
        self: &Arc<Self>,
        recalled: &HashSet<InodeId>,
        epoch: u64,
    ) -> Result<()> {
        let is_old = |of: u64| {
            of != epoch && issuing_shard_of(of) == issuing_shard_of(epoch)
                || of == PLACEHOLDER_OPEN_LEASE.cache_epoch
        };
        let matches = |inode: InodeId, open_lease: &OpenFileLease| {
            is_old(open_lease.lease.cache_epoch) || recalled.contains(&inode)
        };
        let deadline = self.cluster.new_call_deadline();
        for file in self.files_under_lease(matches) {
            file.inode.acquire_remote_handle(file.id, deadline).await?;
        }
        Ok(())
    }
}

impl OpenInode {
    /// Registers each open of this inode in the metadata leader's Raft log, unless that open
    /// already has a handle there.
    pub(crate) async fn acquire_remote_handles(
        &self,
        deadline: ebb_rpc::awake::Instant,
    ) -> Result<()> {
        let without_handle: Vec<u64> = {
            let state = self.state();
            state
                .registrations_by_open_file
                .iter()
                .filter(|h| h.1.lacks_remote_handle())
                .map(|h| *h.0)
                .collect()
        };
        for file_handle in without_handle {
            self.acquire_remote_handle(file_handle, deadline).await?;
        }
        Ok(())
    }

    /// Registers the local open `file_handle` in the metadata leader's Raft log. Does nothing if
    /// that open is already registered there. If the file no longer exists, later calls on the
    /// inode fail with ESTALE.
    async fn acquire_remote_handle(
        &self,
        file_handle: u64,
        deadline: ebb_rpc::awake::Instant,
    ) -> Result<()> {
        // If the leader doesn't know of this open yet, don't wait for `grant_request_lock`, which a
        // write may hold for a long time. The directory's delegation can't be given back until the
        // leader knows of the open, and other clients may be waiting for that.
        let is_local = self
            .state()
            .registrations_by_open_file
            .get(&file_handle)
            .is_some_and(RegistrationAtLeader::is_unknown_to_leader);
        let _guard = if is_local {
            None
        } else {
            Some(lock_with_deadline(&self.grant_request_lock, deadline).await?)
        };
        let needs_handle = || {
            self.state()
                .registrations_by_open_file
                .get(&file_handle)
                .is_some_and(RegistrationAtLeader::lacks_remote_handle)
        };
        if !needs_handle() {
            return Ok(());
        }
        let opened = if self.state().is_stale {
            None
        } else {
            self.open_new_handle(false, deadline).await?
        };
        let ended = {
            let mut state = self.state();
            match (state.registrations_by_open_file.get(&file_handle), &opened) {
                (Some(registration), Some(remote)) if registration.lacks_remote_handle() => state
                    .registrations_by_open_file
                    .insert(file_handle, RegistrationAtLeader::Handle(*remote)),
                (Some(RegistrationAtLeader::Leased(_)), None) => {
                    state.registrations_by_open_file.remove(&file_handle)
                }
                // While the request to the leader was in flight, the file was closed or got another
                // handle. So release the handle that the request has just opened.
                (_, Some(remote)) => Some(RegistrationAtLeader::Handle(*remote)),
                (_, None) => None,
            }
        };
        if let Some(registration) = ended {
            self.fs_state.release_handle_or_lease(self.id, registration);
        }
        Ok(())
    }
}
