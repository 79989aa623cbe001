//! Advisory locks on ranges of open files, shared by all clients (docs/change/PROTOCOL.md,
//! R57).
//!
//! Locks also order data. What was written under a lock is made visible to all clients before the
//! lock is released, and a new owner reads the file's attributes and data again. The local cache
//! answers these reads only if the leader has said since that the file is clean (R248).
//!
//! Locks end with the session. If a client loses locks like that, all later calls on the file fail
//! with ESTALE, until the file is closed and opened again.

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::connection::change::MutationSendOptions;
use crate::journal::call::Syscall;
use crate::journal::saved::ClientJournalRecord;
use crate::open::file::{FileHandle, OpenFile};
use crate::open::owners::{LockHolder, RecordedLockRequest};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::lock::{ConflictingLock, LockMode, RangeLockRequest};
use ebb_metaplane_protocol::{FsError, Op, Query, RetryAfter, RetryReason};
use std::time::Duration;

/// Pause before a request for a file lock is repeated. A blocking lock request normally waits at
/// the metadata leader, but polls at this interval if this client has too many waiting there.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Builds the lock request that releases all of `owner`'s locks on a file.
fn whole_file_unlock(owner: u64) -> RangeLockRequest {
    RangeLockRequest { owner, first_byte: 0, last_byte: u64::MAX, mode: LockMode::Unlock, pid: 0 }
}

impl FileSystem {
    /// Whether `owner` may have locks on the file.
    pub fn may_hold_locks(&self, inode: InodeId, owner: u64) -> bool {
        self.state.locks.owner_may_hold_locks(inode, owner)
    }

    /// Asks the leader for a file's attributes, whatever is cached. Leased attributes may not show
    /// that the file is dirty, because a write grant recalls no lease (R248).
    pub async fn attr_from_leader(&self, inode: InodeId) -> Result<Attr> {
        Ok(self.state.cluster.query(Query::Version(inode)).await?.into_attr()?)
    }

    /// Locks or unlocks a range of an open file. Without `wait`, returns [`FsError::Locked`] if
    /// another owner has a conflicting lock. With `wait`, an interrupt of the [`crate::Syscall`]
    /// ends the wait with [`ClientError::Interrupted`]. Returns [`FsError::Deadlock`] if
    /// the owner of a conflicting lock waits for a lock of this owner, directly or through others.
    /// After a lock, returns the file's current attributes; after an unlock, `None`.
    pub async fn lock(
        &self,
        handle: FileHandle,
        lock: RangeLockRequest,
        wait: bool,
    ) -> Result<Option<Attr>> {
        let file = self.file(handle)?;
        let inode = &file.inode;
        let has_some = self.state.locks.owner_may_hold_locks(inode.id, lock.owner);
        if lock.mode == LockMode::Unlock && !has_some {
            return Ok(None);
        }
        let mut committed = Ok(());
        if has_some {
            // First send the buffered writes, and the file's new size and times. The next owner of
            // the lock must see what was written while this owner held it.
            inode.store_writes().await?;
            committed = inode.commit_size_and_attrs().await;
        }
        if lock.mode != LockMode::Unlock {
            committed.clone()?;
        }
        // If the kernel has resent this system call after a crash of the mount's server process,
        // the dead process may already have acquired the lock. Returning EINTR would then leave the
        // lock held without the program's knowledge. So first make one non-blocking attempt that
        // can't be interrupted.
        let mut is_held = false;
        if let Some(call) = Syscall::current().filter(|call| call.is_resent_by_kernel) {
            let once = Box::pin(self.send_lock_request_once(&file, lock, false));
            is_held = Syscall::new(call.id(), false).run_as_current_syscall(once).await.is_ok();
        }
        while !is_held {
            match self.send_lock_request_once(&file, lock, wait).await {
                Err(ClientError::Fs(e)) if e.retry_reason() == Some(RetryReason::Locked) => {}
                Err(ClientError::Fs(FsError::Locked)) if wait => {
                    tokio::time::sleep(LOCK_RETRY_DELAY).await
                }
                Err(e) => return Err(e),
                Ok(()) => is_held = true,
            }
        }
        if lock.mode == LockMode::Unlock {
            file.peek_write_failure()?;
            return committed.map(|()| None);
        }
        inode.drop_readahead_blocks();
        match inode.check_version_after_lock().await {
            Some(attr) => Ok(Some(self.state.merge_attr_with_open_inode(attr))),
            None => self.state.getattr(inode.id).await.map(Some),
        }
    }

    async fn send_lock_request_once(
        &self,
        file: &OpenFile,
        lock: RangeLockRequest,
        wait: bool,
    ) -> Result<()> {
        let inode = &file.inode;
        let locks = &self.state.locks;
        let locker = LockHolder { owner: lock.owner, file_handle: file.id };
        let permit = if wait { locks.blocking_request_permits.try_acquire().ok() } else { None };
        let deadline = self.state.cluster.new_call_deadline();
        // The metadata leader drops a session's locks on a file once the session has no handle of
        // that file left at the leader. Some local opens have no handle at the leader yet, for
        // example a read-only open under a lease. So first get one for each local open of the file.
        inode.acquire_leader_handles(deadline).await?;
        let remote = inode.get_or_open_server_side_handle(false, deadline).await?;
        let op = Op::Lock { inode: inode.id, file: file.id, lock, wait: permit.is_some() };
        let mut how = MutationSendOptions::new(Some(remote.session_epoch), deadline);
        how.no_retry_reason = Some(&RetryReason::Locked);
        let send = || self.state.cluster.mutate_metadata_with(op, how);
        if lock.mode == LockMode::Unlock {
            let sent = locks.allocate_lock_request_number();
            match send().await {
                Ok(_) if (lock.first_byte, lock.last_byte) == (0, u64::MAX) => {
                    locks.remove_holders_without_locks(inode, |other, noted| {
                        other.owner == lock.owner && noted < sent
                    });
                }
                // `SessionExpired` counts as success, because the locks have ended with the
                // session.
                Ok(_) | Err(ClientError::Fs(FsError::SessionExpired)) => {}
                Err(e) => return Err(e),
            }
            return Ok(());
        }
        // The lock is recorded before the request is sent: if the reply is lost, the lock may
        // exist, and the close must release it.
        let note = self.record_possible_lock_holder(file, locker);
        let answer = send().await;
        match &answer {
            // These errors prove that the lock was not granted. If this request added the owner to
            // the client's table of possible lock holders, remove the owner again.
            Err(ClientError::Fs(
                FsError::Locked | FsError::NoLocks | FsError::Deadlock | FsError::Invalid(_),
            )) => {
                if note.is_new_holder {
                    locks.remove_holders_without_locks(inode, |_, noted| {
                        noted == note.lock_request_number
                    });
                }
            }
            Err(ClientError::Fs(FsError::SessionExpired)) => {
                // The session has expired, and all its locks are lost. `Again` makes the loop in
                // `FileSystem::lock` retry. If this client had locks on the file, the retry fails
                // with ESTALE.
                return Err(FsError::again(RetryReason::Locked, RetryAfter::Millis(1)).into());
            }
            // The lock may have been granted, so add the owner to the table of possible lock
            // holders a second time. While this request waited, another thread of the same owner
            // may have unlocked the whole file, which removes the owner from the table.
            _ => _ = self.record_possible_lock_holder(file, locker),
        }
        if answer.is_ok() {
            inode.state().record_granted_lock(remote.session_epoch);
        }
        // The file may have been closed while this request was in flight, for example because the
        // program was killed. No later close would release the new lock then, so release it here.
        if self.file(FileHandle(file.id)).is_err() {
            self.release_locks(file).await;
            return Err(ClientError::BadHandle);
        }
        answer.map(drop)
    }

    /// Records, in memory and in the mount's journal, that `locker` may hold a lock on the file.
    /// The record is made before the lock request is sent, so that a close releases the lock even
    /// if the reply is lost. The result says whether the record is new, so that the caller can
    /// remove it after a refusal.
    fn record_possible_lock_holder(
        &self,
        file: &OpenFile,
        locker: LockHolder,
    ) -> RecordedLockRequest {
        let record =
            ClientJournalRecord::LockHolder { file: locker.file_handle, owner: locker.owner };
        let entry = || Some(self.state.cluster.journal.as_ref()?.add_record(&record));
        self.state.locks.record_possible_lock_holder(file.inode.id, locker, entry)
    }

    /// Returns a lock of another owner that conflicts with `lock`, if there is one (F_GETLK).
    pub async fn find_conflicting_lock(
        &self,
        handle: FileHandle,
        lock: RangeLockRequest,
    ) -> Result<Option<ConflictingLock>> {
        let file = self.file(handle)?;
        Ok(self.state.cluster.query(Query::Locked(file.inode.id, lock)).await?.into_locked()?)
    }

    /// Releases all locks of an owner that closes an open file. Sends nothing if there are none.
    pub async fn unlock_all(&self, handle: FileHandle, owner: u64) -> Result<()> {
        self.lock(handle, whole_file_unlock(owner), false).await.map(drop)
    }

    /// Tells the metadata leader that a descriptor of a file with locks was closed, and may have
    /// been the last descriptor.
    ///
    /// The last close releases the open file's flock and F_OFD_SETLK locks. But the kernel reports
    /// that close ([`Self::release`]) only after close(2) has returned, when another program may
    /// already try to lock the file. After this notification, the leader lets such an attempt wait
    /// briefly for the release, instead of refusing it (R74).
    pub async fn notify_leader_of_close(&self, handle: FileHandle) -> Result<()> {
        let file = self.file(handle)?;
        let inode = file.inode.id;
        if self.state.locks.handle_may_hold_locks(inode, file.id) {
            self.state.cluster.query(Query::AnnounceClose(inode)).await?;
        }
        Ok(())
    }

    /// Releases all locks that were taken through this open file, after its last descriptor was
    /// closed. Locks that the same owner took through another open file stay (R74).
    pub(crate) async fn release_locks(&self, file: &OpenFile) {
        let inode = file.inode.id;
        let op = Op::ReleaseLocks { inode, file: file.id };
        let (_, epoch) = self.state.cluster.session.id_and_epoch();
        self.state.cluster.release_at_leader(op, epoch).await;
        self.state
            .locks
            .remove_holders_without_locks(&file.inode, |locker, _| locker.file_handle == file.id);
    }
}
