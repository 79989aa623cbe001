//! Files that are open for reading under a lease (docs/change/PROTOCOL.md, R59 and R167).
//!
//! An ordinary open is recorded in the metadata plane's Raft log, as a *handle*. An open under a
//! lease is recorded only in the leader's memory, as an *open lease*. While the file is open, the
//! client must exchange the lease for a handle in these cases:
//!
//! - the leader recalls the lease, for example because it wants to delete the unlinked file;
//! - the lease is outdated: a new leader was elected, which doesn't know the lease, or the client's
//!   cache was reset, or the mount's server process has died.

use crate::Result;
use crate::metadata_cache::shared::PLACEHOLDER_LEASE_AFTER_CRASH;
use crate::open::file::OpenFile;
use crate::open::inode::OpenInode;
use crate::open::phase::OpenFileStateAtLeader;
use crate::open::shared::{FileSystemState, MAINTENANCE_INTERVAL};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::lease::shard_of_lease_or_cache_epoch;
use std::collections::HashSet;
use std::sync::Arc;

impl FileSystemState {
    /// Ends the registration of `file` at the metadata leader, by releasing the handle or the lease
    /// under which the file was open.
    pub(crate) fn unregister_open_file(self: &Arc<Self>, file: &OpenFile) {
        let registration = file.inode.state().remove_registration(file.id);
        if let Some(registration) = registration {
            self.release_handle_or_lease(file.inode.id, registration);
            // While the leader has an old handle of a writer, others bypass their caches (R256).
            if file.is_open_for_write && file.opened_at.elapsed() > 2 * MAINTENANCE_INTERVAL {
                self.send_handle_releases();
            }
        }
    }

    /// Releases `registration`, the handle or lease by which the metadata leader knows that `inode`
    /// is open. The caller must make sure that no open file still uses the registration.
    pub(crate) fn release_handle_or_lease(
        self: &Arc<Self>,
        inode: InodeId,
        registration: OpenFileStateAtLeader,
    ) {
        match registration {
            OpenFileStateAtLeader::Queued | OpenFileStateAtLeader::Restored => {}
            OpenFileStateAtLeader::Handle(remote) => self.queue_handle_release(remote),
            OpenFileStateAtLeader::Leased(_) => {
                self.cluster.metadata_cache.release_open_lease(inode)
            }
        }
    }

    /// Opens files at the metadata leader that so far are open only under a lease, so that the
    /// leases can be given back. This affects:
    ///
    /// - leases on the `recalled` inodes;
    /// - leases that one metadata shard granted before its leader changed or the client's cache was
    ///   reset. `cache_epoch` identifies that shard and the current cache;
    /// - leases of the mount's previous server process.
    pub(crate) async fn replace_leases_with_server_handles(
        self: &Arc<Self>,
        recalled: &HashSet<InodeId>,
        cache_epoch: u64,
    ) -> Result<()> {
        let is_old = |of: u64| {
            of != cache_epoch
                && shard_of_lease_or_cache_epoch(of) == shard_of_lease_or_cache_epoch(cache_epoch)
                || of == PLACEHOLDER_LEASE_AFTER_CRASH.cache_epoch
        };
        let is_affected = |file: &&Arc<OpenFile>| match file.inode.registration(file.id) {
            Some(OpenFileStateAtLeader::Leased(open)) => {
                is_old(open.lease.cache_epoch) || recalled.contains(&file.inode.id)
            }
            _ => false,
        };
        let deadline = self.cluster.new_call_deadline();
        let files =
            Vec::from_iter(self.open_files_by_handle.lock().values().filter(is_affected).cloned());
        for file in files {
            file.inode.ensure_open_has_server_handle(file.id, deadline).await?;
        }
        Ok(())
    }
}

impl OpenInode {
    /// Registers each open of this inode in the metadata leader's Raft log, unless that open
    /// already has a handle there.
    pub(crate) async fn acquire_leader_handles(
        &self,
        deadline: ebb_rpc::awake::Instant,
    ) -> Result<()> {
        let without_handle: Vec<u64> = {
            let state = self.state();
            state
                .registrations_by_file_handle
                .iter()
                .filter(|h| h.1.lacks_server_side_handle())
                .map(|h| *h.0)
                .collect()
        };
        for file_handle in without_handle {
            self.ensure_open_has_server_handle(file_handle, deadline).await?;
        }
        Ok(())
    }

    /// Registers the local open `file_handle` in the metadata leader's Raft log. Does nothing if
    /// that open is already registered there. If the file no longer exists, later calls on the
    /// inode fail with ESTALE.
    async fn ensure_open_has_server_handle(
        &self,
        file_handle: u64,
        deadline: ebb_rpc::awake::Instant,
    ) -> Result<()> {
        // If the leader doesn't know of this open yet, don't wait for `access_grant_renewal_lock`,
        // which a write may hold for a long time. The directory's delegation can't be given back
        // until the leader knows of the open, and other clients may be waiting for that.
        let is_local =
            self.registration(file_handle).is_some_and(|open| open.is_unknown_to_leader());
        let _guard = if is_local { None } else { Some(self.lock_grant_renewal(deadline).await?) };
        if !self.registration(file_handle).is_some_and(|open| open.lacks_server_side_handle()) {
            return Ok(());
        }
        let opened = if self.state().is_stale {
            None
        } else {
            self.open_new_server_side_handle(false, deadline).await?
        };
        let ended = {
            let opens = &mut self.state().registrations_by_file_handle;
            match (opens.get(&file_handle), &opened) {
                (Some(registration), Some(remote)) if registration.lacks_server_side_handle() => {
                    opens.insert(file_handle, OpenFileStateAtLeader::Handle(*remote))
                }
                (Some(OpenFileStateAtLeader::Leased(_)), None) => opens.remove(&file_handle),
                // While the request to the leader was in flight, the file was closed or got another
                // handle. So release the handle that the request has just opened.
                (_, Some(remote)) => Some(OpenFileStateAtLeader::Handle(*remote)),
                (_, None) => None,
            }
        };
        if let Some(registration) = ended {
            self.fs_state.release_handle_or_lease(self.id, registration);
        }
        Ok(())
    }
}
