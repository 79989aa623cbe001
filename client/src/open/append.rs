//! Writes at the current end of a file (O_APPEND, docs/change/PROTOCOL.md, R71).
//!
//! To append, the client first *claims the end* of the file at the leader. While the client has
//! this claim, no other client appends, truncates, or opens the file for writing, so the client
//! knows the file's end offset. The client keeps the claim while it appends, so only the first
//! write needs a request. If other clients have the file open for writing, too, the claim is
//! returned after each write.

use crate::Result;
use crate::base::deadline::lock_until;
use crate::base::error::ClientError;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::shared::Shared;
use crate::open::writer::{UnsentSegments, check_end_offset};
use ebb_metaplane_protocol::lock::{APPEND_LOCK_FILE, LockMode, end};
use ebb_metaplane_protocol::{FsError, Op};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The exclusive right to append to a file, which the leader has given to this client.
pub(crate) struct AppendClaim {
    /// Epoch of the session that has the claim.
    epoch: u64,
    claimed_at: Instant,
    last_used_at: Instant,
    /// Other clients have the file open for writing.
    is_shared: bool,
    /// Whether other clients may have changed the file's size since the metadata plane reported it.
    /// If so, the next append asks for the size again.
    is_end_offset_outdated: bool,
}

impl AppendClaim {
    pub(crate) fn new(epoch: u64, is_shared: bool) -> Self {
        let now = Instant::now();
        Self { epoch, claimed_at: now, last_used_at: now, is_shared, is_end_offset_outdated: false }
    }

    /// Creates the append claim that comes with the reply to an open. If other clients write the
    /// file, they may change its size before the first append, so that append asks for the size
    /// again (R71).
    pub(crate) fn of_open(epoch: u64, is_shared: bool) -> Self {
        Self { is_end_offset_outdated: is_shared, ..Self::new(epoch, is_shared) }
    }
}

/// The result of an append that was copied into the write buffer.
#[derive(Debug)]
pub struct Appended {
    /// The file offset at which the appended data begins.
    pub offset: u64,
    /// The buffered segments that this append has made ready. Dropping the value sends them.
    pub unsent: UnsentSegments,
}

impl InodeState {
    /// Whether this client has a current claim to append in the session of `epoch`: it knows the
    /// file's end offset, and no other client can change that.
    fn has_current_append_claim(&self, epoch: u64) -> bool {
        self.append_claim.as_ref().is_some_and(|c| c.epoch == epoch && !c.is_end_offset_outdated)
    }

    /// Whether the claim to append should be returned to the leader: the claim is older than `age`,
    /// or was not used for `idle`.
    pub(crate) fn is_append_claim_due_for_return(&self, age: Duration, idle: Duration) -> bool {
        self.append_claim
            .as_ref()
            .is_some_and(|c| c.claimed_at.elapsed() >= age || c.last_used_at.elapsed() >= idle)
    }
}

impl OpenInode {
    /// Copies `data` into the write buffer at the file's end offset, if that needs no waiting.
    /// Never blocks. `Ok(None)`: nothing was copied.
    pub(crate) fn try_append(self: &Arc<Self>, data: &[u8]) -> Result<Option<Appended>> {
        if let Some(offset) = crate::journal::call::replayed_write_offset() {
            return Ok(Some(Appended { offset, unsent: UnsentSegments::new(self, Vec::new()) }));
        }
        let (_, epoch) = self.shared.cluster.session.current();
        let mut state = self.state();
        if state.stale {
            return Err(ClientError::Stale);
        }
        let offset = state.size();
        check_end_offset(offset, data.len())?;
        if state.is_truncating
            || !state.has_current_append_claim(epoch)
            || !self.try_reserve_buffer(data.len())
        {
            return Ok(None);
        }
        let ready = self.buffer_write(&mut state, offset, data)?;
        let mut is_shared = false;
        if let Some(claim) = &mut state.append_claim {
            claim.last_used_at = Instant::now();
            is_shared = claim.is_shared;
            claim.is_end_offset_outdated = is_shared;
        }
        drop(state);
        if is_shared {
            self.spawn_append_claim_return();
        }
        Ok(Some(Appended { offset, unsent: UnsentSegments::new(self, ready) }))
    }

    /// Asks the leader for the exclusive right to append to the file, unless this client already
    /// has that claim.
    pub(crate) async fn acquire_append_claim(self: &Arc<Self>) -> Result<()> {
        let deadline = self.shared.cluster.deadline();
        let ending = self.shared.append_claim_lock(self.id);
        let _guard = lock_until(&ending, deadline).await?;
        let (_, epoch) = self.shared.cluster.session.current();
        if self.state().has_current_append_claim(epoch) {
            return Ok(());
        }
        // The leader's reply has the file's true size only if this client's earlier writes are
        // committed.
        self.drain().await;
        self.commit().await?;
        let (opened, epoch) = self
            .ask_for_handle(true, deadline, |handle| Op::Append {
                inode: self.id,
                handle: Some(handle),
            })
            .await?;
        self.install_opened(&opened, epoch)?;
        self.state().append_claim = Some(AppendClaim::new(epoch, opened.has_other_writers));
        Ok(())
    }

    /// Commits all writes, and then gives the exclusive right to append back to the leader.
    pub(crate) async fn return_append_claim(self: &Arc<Self>) -> Result<()> {
        let deadline = self.shared.cluster.deadline();
        let ending = self.shared.append_claim_lock(self.id);
        let _guard = lock_until(&ending, deadline).await?;
        let Some(claim) = self.state().append_claim.take() else { return Ok(()) };
        self.drain().await;
        let committed = self.commit().await;
        let current = self.shared.inode(self.id);
        if current.is_some_and(|i| !Arc::ptr_eq(&i, self) && i.state().append_claim.is_some()) {
            // The file's S3 object was replaced, and the file was opened again. The claim to append
            // now belongs to that newer open inode, so it is not returned.
            return committed;
        }
        let op = Op::Lock {
            inode: self.id,
            file: APPEND_LOCK_FILE,
            lock: end(LockMode::Unlock),
            wait: false,
        };
        match self.shared.cluster.mutate_with_deadline(op, Some(claim.epoch), deadline).await {
            // These errors count as success: the claim to append has already ended, with the
            // session or with the file's last handle.
            Ok(_) | Err(ClientError::Fs(FsError::SessionExpired | FsError::Stale)) => committed,
            Err(e) => committed.and(Err(e)),
        }
    }

    /// Runs [`Self::return_append_claim`] in the background.
    pub(crate) fn spawn_append_claim_return(self: &Arc<Self>) {
        let inode = Arc::clone(self);
        self.shared.runtime.spawn(async move {
            if let Err(e) = inode.return_append_claim().await {
                tracing::debug!(inode = inode.id.0, error = %e, "could not return the claim to the file's end");
            }
        });
    }
}

impl Shared {
    /// Returns the inode's claim to append if the claim is old, or was not used for one `tick`.
    /// Other clients may be waiting for it.
    pub(crate) fn return_append_claim_if_due(&self, inode: &Arc<OpenInode>, tick: Duration) {
        if inode.state().is_append_claim_due_for_return(self.cluster.config.write_age_max, tick) {
            inode.spawn_append_claim_return();
        }
    }
}
