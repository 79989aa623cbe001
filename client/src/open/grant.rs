//! Caches and renews a file's signed access grant: the metadata plane's permission to read or write
//! the file on the data nodes.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::change::MutationSendOptions;
use crate::connection::cluster::ClusterClientState;
use crate::connection::grant::{CachedAccessGrant, TransferredFile};
use crate::open::append::AppendLock;
use crate::open::inode::{OpenInode, ServerSideFileHandle};
use crate::open::phase::OpenFileStateAtLeader;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{HandleId, InodeId};
use ebb_metaplane_protocol::op::{OpenFileReply, OpenMode};
use ebb_metaplane_protocol::{FsError, Op};
use ebb_rpc::awake::Instant;
use std::sync::Arc;
use tokio::sync::MutexGuard;

impl TransferredFile for OpenInode {
    fn cluster(&self) -> &ClusterClientState {
        &self.fs_state.cluster
    }

    fn inode_id(&self) -> InodeId {
        self.id
    }

    fn is_in_job_dir(&self) -> bool {
        self.state().last_known_attr().is_in_job_dir
    }

    fn last_no_space_at(&self) -> Option<std::time::Instant> {
        self.state().last_no_space_at
    }

    fn grant(
        &self,
        write_end: Option<u64>,
        refused: Option<&Arc<CachedAccessGrant>>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Arc<CachedAccessGrant>>> + Send {
        self.get_or_request_grant(write_end, refused, deadline)
    }

    async fn current_read_grant(&self, deadline: Instant) -> Result<Arc<CachedAccessGrant>> {
        let _guard = self.lock_grant_renewal(deadline).await?;
        let regrant = |handle| Op::Regrant { handle, write: false, write_end: 0 };
        let (opened, epoch) = self.send_op_on_open_file_to_leader(false, deadline, regrant).await?;
        self.apply_open_reply(&opened, epoch)
    }
}

impl OpenInode {
    /// Returns a signed access grant: the metadata leader's permission to read or write this file
    /// on the data nodes. Uses the cached grant if that is sufficient, and otherwise asks the
    /// leader.
    ///
    /// `write_end` is a write's end offset, or `None` for a read. `refused` is a grant that a data
    /// node has rejected, and that must not be used again.
    pub(crate) async fn get_or_request_grant(
        &self,
        write_end: Option<u64>,
        refused: Option<&Arc<CachedAccessGrant>>,
        deadline: Instant,
    ) -> Result<Arc<CachedAccessGrant>> {
        let grant = match self.usable_cached_grant(write_end, refused)? {
            Some(grant) => grant,
            None => self.renew_grant(write_end, refused, deadline).await?,
        };
        if write_end.is_some() && self.state().place.has_late_appends(grant.session_epoch) {
            Box::pin(self.check_late_appends(deadline)).await?;
        }
        Ok(grant)
    }

    pub(super) async fn lock_grant_renewal(&self, deadline: Instant) -> Result<MutexGuard<'_, ()>> {
        self.fs_state.cluster.lock_in_call(&self.access_grant_renewal_lock, deadline).await
    }

    #[boxed]
    async fn renew_grant(
        &self,
        write_end: Option<u64>,
        refused: Option<&Arc<CachedAccessGrant>>,
        deadline: Instant,
    ) -> Result<Arc<CachedAccessGrant>> {
        let _guard = self.lock_grant_renewal(deadline).await?;
        if let Some(grant) = self.usable_cached_grant(write_end, refused)? {
            return Ok(grant);
        }
        let write = write_end.is_some();
        // The metadata leader issues a signed access grant only for a file that is open there. So
        // open the file at the leader if necessary. The reply to that open includes a grant, which
        // may save the request below.
        self.get_or_open_server_side_handle(write, deadline).await?;
        if let Some(grant) = self.usable_cached_grant(write_end, refused)? {
            return Ok(grant);
        }
        let regrant =
            |handle| Op::Regrant { handle, write, write_end: write_end.unwrap_or_default() };
        let (opened, epoch) = self.send_op_on_open_file_to_leader(write, deadline, regrant).await?;
        let grant = self.apply_open_reply(&opened, epoch)?;
        if !grant.allows_read_or_write_up_to(write_end) {
            return Err(ClientError::Metadata(
                "the metadata plane returned a grant with fewer rights than requested".into(),
            ));
        }
        Ok(grant)
    }

    /// Sends a metadata operation that needs an open handle of this file, and whose reply has a
    /// signed access grant. `op` builds the operation for the given handle. Retries in a new
    /// session if the session expires. Returns the reply, and the epoch number that identifies the
    /// session that was used.
    pub(crate) async fn send_op_on_open_file_to_leader(
        &self,
        write: bool,
        deadline: Instant,
        op: impl Fn(HandleId) -> Op,
    ) -> Result<(Box<OpenFileReply>, u64)> {
        // If the session expires during an attempt, the next attempt opens a handle in the new
        // session. Three attempts are enough for that.
        for _ in 0..3 {
            let remote = self.get_or_open_server_side_handle(write, deadline).await?;
            let how = MutationSendOptions::new(Some(remote.session_epoch), deadline);
            match self.fs_state.cluster.mutate_metadata_with(op(remote.handle), how).await {
                Ok((reply, epoch)) => return Ok((reply.into_opened()?, epoch)),
                Err(ClientError::Fs(FsError::SessionExpired)) => continue,
                Err(ClientError::Fs(FsError::Stale | FsError::NotFound)) => {
                    if self.is_handle_released(&remote) {
                        continue;
                    }
                    self.mark_stale();
                    return Err(ClientError::Stale);
                }
                Err(e) => return Err(e),
            }
        }
        Err(FsError::SessionExpired.into())
    }

    /// Returns whether this client no longer has the handle `remote`, because it was released while
    /// a request that used it was in flight. An error from that request then doesn't mean that the
    /// file is gone.
    fn is_handle_released(&self, remote: &ServerSideFileHandle) -> bool {
        let is_same = |r: ServerSideFileHandle| {
            r.handle == remote.handle && r.session_epoch == remote.session_epoch
        };
        !self.state().server_side_handles().any(is_same)
    }

    /// Returns the cached signed access grant, the permission to use this file on the data nodes.
    /// Returns `None` if no grant is cached, or if the grant is from an earlier session, doesn't
    /// allow the request, or is `refused`, the grant that a data node has rejected. Fails with
    /// ESTALE if the inode is stale or has lost its file locks.
    fn usable_cached_grant(
        &self,
        write_end: Option<u64>,
        refused: Option<&Arc<CachedAccessGrant>>,
    ) -> Result<Option<Arc<CachedAccessGrant>>> {
        let (_, epoch) = self.fs_state.cluster.session.id_and_epoch();
        self.fail_if_file_locks_lost(epoch)?;
        let state = self.state();
        if state.is_stale {
            return Err(ClientError::Stale);
        }
        Ok(state
            .access_grant
            .as_ref()
            .filter(|g| {
                g.session_epoch == epoch
                    && g.allows_read_or_write_up_to(write_end)
                    && !refused.is_some_and(|b| Arc::ptr_eq(b, g))
            })
            .cloned())
    }

    /// Returns a handle under which the metadata leader knows this file as open in the current
    /// session. Opens a new handle if there is none, for example after the session has expired.
    /// Fails with ESTALE if the file's S3 object was replaced since the file was opened (PROTOCOL
    /// R18–R20).
    pub(crate) async fn get_or_open_server_side_handle(
        &self,
        write: bool,
        deadline: Instant,
    ) -> Result<ServerSideFileHandle> {
        let (_, epoch) = self.fs_state.cluster.session.id_and_epoch();
        self.fail_if_file_locks_lost(epoch)?;
        let old = {
            let state = self.state();
            let handles = state.server_side_handles().filter(|r| r.session_epoch == epoch);
            // Prefer a handle that is open for writing. The leader delays a file's flush to S3
            // while a handle that got permission to write is open (R107). A reader's handle may
            // stay open long after the writer has closed the file.
            if let Some(r) = handles.min_by_key(|r| !r.is_open_for_write) {
                return Ok(r);
            }
            // The lease of a replaced object's open has ended without a handle.
            if state.is_stale && state.registrations_by_file_handle.is_empty() {
                return Err(ClientError::Stale);
            }
            state.registrations_by_file_handle.keys().next_back().copied()
        };
        let Some(file_handle) = old else { return Err(ClientError::BadHandle) };
        let remote =
            self.open_new_server_side_handle(write, deadline).await?.ok_or(ClientError::Stale)?;
        let old = {
            let opens = &mut self.state().registrations_by_file_handle;
            // `remote` is the leader's new handle for this file. Assign it to one of the local
            // opens, whose close will release it. Prefer the local open `file_handle`. If that was
            // closed during the request, use another local open.
            let own = opens.contains_key(&file_handle).then_some(file_handle);
            let owner = own.or_else(|| opens.keys().next_back().copied());
            owner.and_then(|owner| opens.insert(owner, OpenFileStateAtLeader::Handle(remote)))
        };
        let Some(old) = old else {
            self.fs_state.release_handle_or_lease(self.id, OpenFileStateAtLeader::Handle(remote));
            return Err(ClientError::BadHandle);
        };
        self.fs_state.release_handle_or_lease(self.id, old);
        Ok(remote)
    }

    /// Opens another handle of this file. `None`: the file no longer exists or its S3 object was
    /// replaced, and the inode is marked as stale.
    #[boxed]
    pub(crate) async fn open_new_server_side_handle(
        &self,
        is_open_for_write: bool,
        deadline: Instant,
    ) -> Result<Option<ServerSideFileHandle>> {
        let (was_unsent, takes_append_lock) = {
            let mut state = self.state();
            let has_buffered_bytes = !state.buffer.is_empty();
            (state.place.is_unsent(), state.place.begin_open_at_leader(has_buffered_bytes))
        };
        let is_open_for_write = is_open_for_write || takes_append_lock;
        let open = OpenMode { write: is_open_for_write, is_reclaim: true, ..OpenMode::default() };
        let op = match takes_append_lock {
            true => Op::Append { inode: self.id, handle: None },
            false => Op::Open { inode: self.id, open },
        };
        let how = MutationSendOptions::new(None, deadline);
        let (opened, epoch) = match self.fs_state.cluster.mutate_metadata_with(op, how).await {
            Ok((reply, epoch)) => (reply.into_opened()?, epoch),
            Err(ClientError::Fs(FsError::Stale | FsError::NotFound)) => {
                self.mark_stale();
                return Ok(None);
            }
            Err(e) => return Err(e),
        };
        let remote =
            ServerSideFileHandle { handle: opened.handle, session_epoch: epoch, is_open_for_write };
        match self.apply_open_reply(&opened, epoch) {
            Ok(_) => {
                if takes_append_lock {
                    // This open doesn't wait for a release of the lock that may be under way. So
                    // the lock covers only the buffered bytes, and the next append asks again.
                    let mut state = self.state();
                    state.place.end_wait_for_append_lock(AppendLock::from_open_reply(epoch, true));
                    // Another client has written since the delegation ended with its session. The
                    // buffer is no longer the whole file, and would overwrite those bytes (R271).
                    state.is_stale |= was_unsent && opened.attr.size > 0;
                }
                Ok(Some(remote))
            }
            Err(ClientError::Stale) => {
                self.fs_state.queue_handle_release(remote);
                Ok(None)
            }
            Err(e) => Err(e),
        }
    }

    /// Stores the attributes and the signed access grant from the leader's reply to an open. If
    /// another writer has replaced the file's S3 object, marks the inode as stale and fails
    /// instead. So data of two objects is never mixed (PROTOCOL R34–R37).
    pub(crate) fn apply_open_reply(
        &self,
        opened: &OpenFileReply,
        epoch: u64,
    ) -> Result<Arc<CachedAccessGrant>> {
        let grant = Arc::new(CachedAccessGrant::new(opened.grant.clone(), epoch)?);
        // Drop the cached bytes of a small file, for two reasons. The program may be taking a file
        // lock, and must then see the latest data. Also, the reply may bring a newer signed access
        // grant than the one with which the bytes were read.
        self.fs_state.cluster.metadata_cache.evict_open_lease_and_content(&opened.attr);
        let mut state = self.state();
        state.cached_content = None;
        // Late writes must not land in a file that another client has written anew (R290).
        let is_late = state.stuck.is_some()
            || state.access_grant.as_ref().is_some_and(|old| old.session_epoch < epoch);
        let is_rewritten = self.fs_state.cluster.config.keeps_writes_in_outage
            && is_late
            && !state.buffer.is_empty()
            && opened.last_truncated_generation >= Some(state.generation_at_last_write);
        if opened.object_lineage != state.object_lineage || is_rewritten {
            state.is_stale = true;
            return Err(ClientError::Stale);
        }
        state.update_attr(&opened.attr);
        state.is_write_through |= opened.is_write_through;
        if state.access_grant.as_ref().is_none_or(|old| grant.is_at_least_as_new_as(old)) {
            state.access_grant = Some(Arc::clone(&grant));
        }
        Ok(grant)
    }
}
