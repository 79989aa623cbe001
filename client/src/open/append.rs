//! Writes at the current end of a file (O_APPEND, docs/change/PROTOCOL.md, R71).
//!
//! The client claims the end of the file. While it has the claim, no other client appends,
//! truncates, or opens the file for writing, so it knows where the file ends. It keeps the claim
//! while it appends, so only the first write needs a request. If other clients write the file, too,
//! it returns the claim after each write.

use crate::Result;
use crate::base::deadline::lock_until;
use crate::base::error::ClientError;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::shared::Shared;
use crate::open::writer::{Unsent, check_end};
use ebb_metaplane_protocol::lock::{LockMode, NO_FILE, end};
use ebb_metaplane_protocol::{FsError, Op};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A claim to the end of a file.
pub(crate) struct Claim {
    /// Epoch of the session that has the claim.
    epoch: u64,
    since: Instant,
    used: Instant,
    /// Other clients have the file open for writing.
    is_shared: bool,
    /// Other clients may have moved the end since the metadata plane reported it. The next append
    /// asks for the end again.
    is_old: bool,
}

impl Claim {
    pub(crate) fn new(epoch: u64, is_shared: bool) -> Self {
        let now = Instant::now();
        Self { epoch, since: now, used: now, is_shared, is_old: false }
    }

    /// A claim that comes with an open. If other clients write the file, they may move its end
    /// before the first append, so that append asks again (R71).
    pub(crate) fn of_open(epoch: u64, is_shared: bool) -> Self {
        Self { is_old: is_shared, ..Self::new(epoch, is_shared) }
    }
}

/// A write that went to the end of its file.
#[derive(Debug)]
pub struct Appended {
    /// The offset of its first byte.
    pub offset: u64,
    /// Segments that must be sent now.
    pub unsent: Unsent,
}

impl InodeState {
    /// Whether this client knows the file's end, and no other client can change it.
    fn has_end(&self, epoch: u64) -> bool {
        self.end_claim.as_ref().is_some_and(|c| c.epoch == epoch && !c.is_old)
    }

    /// Whether to return the claim: it is older than `age`, or was not used for `idle`.
    pub(crate) fn is_end_due(&self, age: Duration, idle: Duration) -> bool {
        self.end_claim
            .as_ref()
            .is_some_and(|c| c.since.elapsed() >= age || c.used.elapsed() >= idle)
    }
}

impl OpenInode {
    /// Copies a write to the file's end into the buffer, if that needs no waiting. Never blocks.
    pub(crate) fn try_append(self: &Arc<Self>, data: &[u8]) -> Result<Option<Appended>> {
        if let Some(offset) = crate::journal::call::replayed_write_offset() {
            return Ok(Some(Appended { offset, unsent: Unsent::new(self, Vec::new()) }));
        }
        let (_, epoch) = self.shared.cluster.session.current();
        let mut state = self.state();
        if state.stale {
            return Err(ClientError::Stale);
        }
        let offset = state.size();
        check_end(offset, data.len())?;
        if state.is_truncating || !state.has_end(epoch) || !self.try_reserve_buffer(data.len()) {
            return Ok(None);
        }
        let ready = self.buffer_write(&mut state, offset, data)?;
        let mut is_shared = false;
        if let Some(claim) = &mut state.end_claim {
            claim.used = Instant::now();
            is_shared = claim.is_shared;
            claim.is_old = is_shared;
        }
        drop(state);
        if is_shared {
            self.return_end_soon();
        }
        Ok(Some(Appended { offset, unsent: Unsent::new(self, ready) }))
    }

    /// Claims the end of the file, unless this client already has the claim.
    pub(crate) async fn claim_end(self: &Arc<Self>) -> Result<()> {
        let deadline = self.shared.cluster.deadline();
        let ending = self.shared.end_claim_lock(self.id);
        let _guard = lock_until(&ending, deadline).await?;
        let (_, epoch) = self.shared.cluster.session.current();
        if self.state().has_end(epoch) {
            return Ok(());
        }
        // The metadata plane knows the true end only after this client's writes are committed.
        self.drain().await;
        self.commit().await?;
        let (opened, epoch) = self
            .ask_for_handle(true, deadline, |handle| Op::Append {
                inode: self.id,
                handle: Some(handle),
            })
            .await?;
        self.install(&opened, epoch)?;
        self.state().end_claim = Some(Claim::new(epoch, opened.has_other_writers));
        Ok(())
    }

    /// Returns the claim, after all writes are committed.
    pub(crate) async fn return_end(self: &Arc<Self>) -> Result<()> {
        let deadline = self.shared.cluster.deadline();
        let ending = self.shared.end_claim_lock(self.id);
        let _guard = lock_until(&ending, deadline).await?;
        let Some(claim) = self.state().end_claim.take() else { return Ok(()) };
        self.drain().await;
        let committed = self.commit().await;
        let current = self.shared.inode(self.id);
        if current.is_some_and(|i| !Arc::ptr_eq(&i, self) && i.state().end_claim.is_some()) {
            // This inode's object was replaced. The claim now belongs to the new inode.
            return committed;
        }
        let op =
            Op::Lock { inode: self.id, file: NO_FILE, lock: end(LockMode::Unlock), wait: false };
        match self.shared.cluster.mutate_by(op, Some(claim.epoch), deadline).await {
            // The claim ended with the session, or with the last handle.
            Ok(_) | Err(ClientError::Fs(FsError::SessionExpired | FsError::Stale)) => committed,
            Err(e) => committed.and(Err(e)),
        }
    }

    /// Runs [`Self::return_end`] in the background.
    pub(crate) fn return_end_soon(self: &Arc<Self>) {
        let inode = Arc::clone(self);
        self.shared.runtime.spawn(async move {
            if let Err(e) = inode.return_end().await {
                tracing::debug!(inode = inode.id.0, error = %e, "could not return the claim to the file's end");
            }
        });
    }
}

impl Shared {
    /// Returns the inode's claim if it is old, or was not used for one `tick`, because other
    /// clients may wait for it.
    pub(crate) fn return_end_if_due(&self, inode: &Arc<OpenInode>, tick: Duration) {
        if inode.state().is_end_due(self.cluster.config.write_age_max, tick) {
            inode.return_end_soon();
        }
    }
}
