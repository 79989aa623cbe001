//! Advisory locks on ranges of open files, shared by all clients (docs/PROTOCOL.md, R57).
//!
//! Locks also order data: what was written under a lock is committed before the lock is released,
//! and a new owner reads the file's attributes and data again. Locks end with the session. If a
//! client loses locks like that, all later calls on the file fail with ESTALE, until the file is
//! closed and opened again.

use crate::Result;
use crate::base::deadline::turn;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::journal::call::{SystemCall, unless_interrupted};
use crate::journal::saved::Record;
use crate::open::file::{FileHandle, OpenFile};
use crate::open::owners::{Locker, Range};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::lock::{LOCKED, Lock, LockMode, Locked};
use ebb_metaplane_protocol::{FsError, Op, Query, QueryReply};
use std::sync::Arc;
use std::time::Duration;

/// Pause between the requests of a caller that can't wait at the leader.
const PAUSE: Duration = Duration::from_millis(50);

/// Open files, each with the range that its release spared before a lock request.
type Spared = Vec<(Arc<OpenFile>, Option<Range>)>;

/// Unlocks a whole file.
fn nothing(owner: u64) -> Lock {
    Lock { owner, start: 0, end: u64::MAX, mode: LockMode::Unlock, pid: 0 }
}

impl FileSystem {
    /// Locks or unlocks a range of an open file. Without `wait`, returns [`FsError::Locked`] if
    /// another owner has a conflicting lock. With `wait`, an interrupt of the [`crate::SystemCall`]
    /// ends the wait with [`ClientError::Interrupted`]. Returns [`FsError::Deadlock`] if
    /// the owner of a conflicting lock waits for a lock of this owner, directly or through others.
    /// After a lock, returns the file's current attributes; after an unlock, `None`.
    pub async fn lock(&self, handle: FileHandle, lock: Lock, wait: bool) -> Result<Option<Attr>> {
        let file = self.file(handle)?;
        let inode = &file.inode;
        let has_some = self.shared.locks.asked((inode.id, lock.owner)) > 0;
        if lock.mode == LockMode::Unlock && !has_some {
            return Ok(None);
        }
        let mut committed = Ok(());
        if has_some {
            // The next owner of a lock must see what was written under this one.
            inode.drain().await;
            committed = inode.commit().await;
        }
        if lock.mode != LockMode::Unlock {
            committed.clone()?;
        }
        // An earlier process may have got the lock for this call. Then no interrupt may end it.
        let mut is_held = false;
        if let Some(call) = SystemCall::current().filter(|call| call.is_repeated) {
            let once = Box::pin(self.try_lock(&file, lock, false));
            is_held = SystemCall::new(call.id(), false).run(once).await.is_ok();
        }
        while !is_held {
            match self.try_lock(&file, lock, wait).await {
                Err(ClientError::Fs(FsError::Again { why, .. })) if why == LOCKED => {}
                Err(ClientError::Fs(FsError::Locked)) if wait => tokio::time::sleep(PAUSE).await,
                Err(e) => return Err(e),
                Ok(()) => is_held = true,
            }
        }
        if lock.mode == LockMode::Unlock {
            file.peek_failure()?;
            return committed.map(|()| None);
        }
        inode.forget_blocks();
        self.shared.getattr(inode.id).await.map(Some)
    }

    async fn try_lock(&self, file: &OpenFile, lock: Lock, wait: bool) -> Result<()> {
        let inode = &file.inode;
        let locks = &self.shared.locks;
        let place = (inode.id, lock.owner);
        let permit = if wait { locks.waits.try_acquire().ok() } else { None };
        let deadline = self.shared.cluster.deadline();
        // A session's locks on a file end with its last handle in the log.
        inode.take_handles(deadline).await?;
        let remote = inode.live_remote(false, deadline).await?;
        let op = Op::Lock { inode: inode.id, lock, wait: permit.is_some() };
        let cluster = &self.shared.cluster;
        let send = || cluster.mutate_until(op, Some(remote.epoch), deadline, Some(LOCKED));
        if lock.mode == LockMode::Unlock {
            let asked = locks.asked(place);
            match send().await {
                Ok(_) if (lock.start, lock.end) == (0, u64::MAX) => {
                    locks.has_none(inode, lock.owner, asked);
                }
                // The locks ended with the session.
                Ok(_) | Err(ClientError::Fs(FsError::SessionExpired)) => {}
                Err(e) => return Err(e),
            }
            return Ok(());
        }
        let releasing = unless_interrupted(turn(&inode.releasing, deadline)).await?;
        // From here on the lock may exist, whatever the reply is.
        let had_none = locks.asked(place) == 0;
        let (asked, spared) = self.note_lock(file, lock);
        drop(releasing);
        let answer = send().await;
        let _releasing = inode.releasing.lock().await;
        match &answer {
            // The lock was refused for certain.
            Err(ClientError::Fs(
                FsError::Locked | FsError::NoLocks | FsError::Deadlock | FsError::Invalid(_),
            )) => {
                for (other, before) in spared.into_iter().filter(|_| locks.asked(place) == asked) {
                    other.lockers().entry(lock.owner).and_modify(|l| l.spared = before);
                }
                if had_none {
                    locks.has_none(inode, lock.owner, asked);
                }
            }
            Err(ClientError::Fs(FsError::SessionExpired)) => {
                // All locks are lost. If there were any, the next attempt reports it.
                return Err(FsError::Again { retry_after_ms: 0, why: LOCKED.to_owned() }.into());
            }
            // Another thread of the owner may have unlocked everything while this one waited.
            _ => drop(self.note_lock(file, lock)),
        }
        answer.map(|_| inode.state().locked = Some(remote.epoch))
    }

    /// Notes a lock that may exist, so that the late release of another file spares it (R74).
    /// Returns the request's number. The caller holds the inode's `releasing`.
    fn note_lock(&self, file: &OpenFile, Lock { owner, start, end, .. }: Lock) -> (u64, Spared) {
        {
            let mut lockers = file.lockers();
            let journal = self.shared.cluster.journal.as_ref();
            let entry = lockers.remove(&owner).and_then(|known| known.entry);
            let entry =
                entry.or_else(|| Some(journal?.add(&Record::Locker { file: file.id, owner })));
            lockers.insert(owner, Locker { entry, ..Locker::default() });
        }
        let spare = |other: u64| {
            let other = self.file(FileHandle(other)).ok()?;
            let before = other.lockers().get_mut(&owner).map(|locker| {
                let (first, last) = locker.spared.unwrap_or((start, end));
                locker.entry = None;
                locker.spared.replace((first.min(start), last.max(end)))
            })?;
            Some((other, before))
        };
        let files = Vec::from_iter(file.inode.state().holds.keys().copied());
        let spared = files.into_iter().filter(|other| *other != file.id).filter_map(spare);
        (self.shared.locks.asks((file.inode.id, owner)), spared.collect())
    }

    /// A lock of another owner that conflicts with this one.
    pub async fn locked(&self, handle: FileHandle, lock: Lock) -> Result<Option<Locked>> {
        let file = self.file(handle)?;
        match self.shared.cluster.query(Query::Locked(file.inode.id, lock)).await? {
            QueryReply::Locked(locked) => Ok(locked),
            _ => Err(ClientError::Metadata("no lock in the reply".into())),
        }
    }

    /// Releases all locks of an owner that closes an open file. Sends nothing if there are none.
    pub async fn unlock_all(&self, handle: FileHandle, owner: u64) -> Result<()> {
        self.lock(handle, nothing(owner), false).await?;
        self.file(handle)?.lockers().entry(owner).and_modify(|locker| locker.has_closed = true);
        Ok(())
    }

    /// Reports that a descriptor was closed that may have been the last one of an open file. Its
    /// last close ends the locks that don't belong to a process (flock, F_OFD_SETLK). Until
    /// [`Self::release`], other clients that try to lock the file wait for a moment.
    pub async fn closing(&self, handle: FileHandle) -> Result<()> {
        let file = self.file(handle)?;
        let inode = file.inode.id;
        let has_some = |owner: &u64| self.shared.locks.asked((inode, *owner)) > 0;
        if file.lockers().keys().any(has_some) {
            self.shared.cluster.query(Query::Closing(inode)).await?;
        }
        Ok(())
    }

    /// Releases the locks that end with an open file.
    pub(crate) async fn unlock_everybody(&self, file: &OpenFile) {
        let left = Vec::from_iter(file.lockers().iter().map(|(owner, of)| (*owner, of.left())));
        for (owner, ranges) in left {
            let asked = self.shared.locks.asked((file.inode.id, owner));
            for &(start, end) in ranges.iter().filter(|_| asked > 0) {
                let unlock = Lock { start, end, ..nothing(owner) };
                if let Err(e) = self.try_lock(file, unlock, false).await {
                    tracing::debug!(inode = file.inode.id.0, error = %e, "could not release a lock, which ends with the handle");
                }
            }
            if ranges == [(0, u64::MAX)] {
                self.shared.locks.has_none(&file.inode, owner, asked);
            }
        }
    }
}
