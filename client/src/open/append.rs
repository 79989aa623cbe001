//! Writes at the current end of a file (O_APPEND, docs/change/PROTOCOL.md, R71).
//!
//! To append, the client first takes the file's *append lock* at the leader. While the client has
//! this lock, no other client appends, truncates, or opens the file for writing, so the client
//! knows the file's end offset. The client keeps the lock while it appends, for up to about
//! `write_back_delay`, so only the first write in that time needs a request. If other clients have
//! the file open for writing, too, the lock is released after each write. An unsent file needs no
//! lock ([`crate::open::unsent`]).

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::change::MutationSendOptions;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::place::BytesPlace;
use crate::open::shared::FileSystemState;
use crate::open::writer::{UnsentWriteSegments, check_end_offset};
use ebb_metaplane_protocol::lock::{APPEND_LOCK_OPEN_FILE_ID, LockMode, new_append_lock_request};
use ebb_metaplane_protocol::op::OpenFileReply;
use ebb_metaplane_protocol::{FsError, Op};
use ebb_rpc::awake;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of bytes in a file's queued appends. A close with more waits for the data nodes.
const QUEUED_APPEND_BYTES_MAX: u64 = 1 << 20;

/// The exclusive right to append to a file, which the leader has given to this client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppendLock {
    /// Identifies the client session that holds the append lock. The epoch changes when an expired
    /// session is replaced.
    session_epoch: u64,
    acquired_at: Instant,
    last_used_at: Instant,
    /// Other clients have the file open for writing.
    has_other_writers: bool,
    /// Whether other clients may have changed the file's size since the metadata plane reported it.
    /// If so, the next append asks for the size again.
    is_end_offset_outdated: bool,
}

impl AppendLock {
    pub(crate) fn new(session_epoch: u64, has_other_writers: bool) -> Self {
        let now = Instant::now();
        Self {
            session_epoch,
            acquired_at: now,
            last_used_at: now,
            has_other_writers,
            is_end_offset_outdated: false,
        }
    }

    /// Records the exclusive right to append to a file, which the leader has granted with its reply
    /// to an open. `is_shared` means that other clients write the file, too, and may change its
    /// size. The first append then asks the leader for the size again (R71).
    pub(crate) fn from_open_reply(epoch: u64, is_shared: bool) -> Self {
        Self { is_end_offset_outdated: is_shared, ..Self::new(epoch, is_shared) }
    }

    /// This lock after an append. Other writers may move the file's end from then on.
    fn after_append(self) -> Self {
        Self {
            last_used_at: Instant::now(),
            is_end_offset_outdated: self.has_other_writers,
            ..self
        }
    }
}

/// The result of an append that was copied into the write buffer.
#[derive(Debug)]
pub struct AppendResult {
    /// The file offset at which the appended data begins.
    pub offset: u64,
    /// The buffered byte ranges that are ready to be sent to the data nodes after this append.
    /// Dropping this field sends them.
    pub unsent_segments: UnsentWriteSegments,
}

impl InodeState {
    /// Returns whether this client has the exclusive right to append to the file, and knows the
    /// file's end offset. No other client can then move the end of the file. `session_epoch`
    /// identifies the client's current session; a right from an earlier session doesn't count.
    fn has_current_append_lock(&self, session_epoch: u64) -> bool {
        self.place
            .append_lock()
            .is_some_and(|c| c.session_epoch == session_epoch && !c.is_end_offset_outdated)
    }

    /// Whether a close may leave the file's unsent changes to the queue (R272). They must be a few
    /// appends that the cached grant allows, and nothing else may depend on the close.
    pub(crate) fn may_queue_appends(&self, session_epoch: u64) -> bool {
        self.uncommitted.needs_commit() && self.may_share_kept_open(session_epoch)
    }

    /// Whether an open for appending needs no request, also after a sync or a durable close.
    pub(crate) fn may_share_kept_open(&self, session_epoch: u64) -> bool {
        let (known, end) = (self.last_known_attr(), self.size());
        let is_granted = self.access_grant.as_ref().is_some_and(|grant| {
            grant.session_epoch == session_epoch && grant.allows_read_or_write_up_to(Some(end))
        });
        self.has_current_append_lock(session_epoch)
            && is_granted
            && self.buffer.start_offset().is_none_or(|start| start >= known.size)
            && end - known.size <= QUEUED_APPEND_BYTES_MAX
            && self.session_epoch_of_file_locks.is_none()
            && self.write_failure_count == 0
            && !(self.is_stale || self.is_write_through || known.is_in_job_dir)
    }

    /// Returns whether the append lock should be released: the lock has been held for `age_max`, or
    /// has been unused for `idle_max`.
    pub(crate) fn is_append_lock_due_for_release(
        &self,
        age_max: Duration,
        idle_max: Duration,
    ) -> bool {
        self.place.append_lock().is_some_and(|c| {
            c.acquired_at.elapsed() >= age_max || c.last_used_at.elapsed() >= idle_max
        })
    }
}

impl OpenInode {
    /// Copies `data` into the write buffer at the file's end offset, if that needs no waiting.
    /// Never blocks. `Ok(None)`: nothing was copied.
    pub(crate) fn try_append(self: &Arc<Self>, data: &[u8]) -> Result<Option<AppendResult>> {
        if let Some(offset) = crate::journal::call::resent_syscall_write_offset() {
            return Ok(Some(AppendResult {
                offset,
                unsent_segments: UnsentWriteSegments::new(self, Vec::new()),
            }));
        }
        let (_, epoch) = self.fs_state.cluster.session.id_and_epoch();
        let is_delegated = self.is_unsent_and_delegated();
        let mut state = self.state();
        if state.is_stale {
            return Err(ClientError::Stale);
        }
        let is_unsent = is_delegated && state.can_queue_content();
        let offset = state.size();
        check_end_offset(offset, data.len())?;
        if state.is_truncating
            || !(is_unsent || state.has_current_append_lock(epoch))
            || !self.try_admit_write(&state, offset, data.len())
        {
            return Ok(None);
        }
        if is_unsent && !data.is_empty() {
            state.place.mark_unsent(true);
        }
        let ready = self.buffer_write(&mut state, offset, data)?;
        let lock = state.place.append_lock().map(AppendLock::after_append);
        state.place.replace_append_lock(lock);
        drop(state);
        if lock.is_some_and(|lock| lock.has_other_writers) {
            self.spawn_append_lock_release();
        }
        Ok(Some(AppendResult { offset, unsent_segments: UnsentWriteSegments::new(self, ready) }))
    }

    /// Asks the leader for the append lock, the exclusive right to append to the file. Does nothing
    /// if this client has the lock and knows the file's end offset.
    pub(crate) async fn acquire_append_lock(self: &Arc<Self>) -> Result<()> {
        let deadline = self.fs_state.cluster.new_call_deadline();
        let append_mutex = self.fs_state.append_mutex(self.id);
        let _guard = self.fs_state.cluster.lock_in_call(&append_mutex, deadline).await?;
        let (_, epoch) = self.fs_state.cluster.session.id_and_epoch();
        if self.state().has_current_append_lock(epoch) {
            return Ok(());
        }
        // The leader will grant the append lock together with the file's size, and that size must
        // be up to date. So first finish this client's earlier writes, and report the resulting
        // size to the leader.
        self.store_writes_and_commit().await?;
        let (opened, epoch) = self.request_append_lock(deadline).await?;
        self.apply_open_reply(&opened, epoch)?;
        let lock = AppendLock::new(epoch, opened.has_other_writers);
        self.state().place.replace_append_lock(Some(lock));
        Ok(())
    }

    /// Sends the request for the append lock. Returns the reply, and the epoch of its session.
    pub(super) async fn request_append_lock(
        &self,
        deadline: awake::Instant,
    ) -> Result<(Box<OpenFileReply>, u64)> {
        let take_lock = |handle| Op::Append { inode: self.id, handle: Some(handle) };
        self.send_op_on_open_file_to_leader(true, deadline, take_lock).await
    }

    /// Takes the append lock again, before queued appends are written in a new session. Other
    /// clients may have used the file since the old one ended. Unless the file still ends where
    /// the buffered bytes begin, the inode becomes stale, so that they are never written (R272). So
    /// it does if earlier bytes have no commit, because others may have written over those.
    pub(crate) async fn check_late_appends(&self, deadline: awake::Instant) -> Result<()> {
        let _guard = self.lock_grant_renewal(deadline).await?;
        if !self.state().place.has_late_appends(self.fs_state.cluster.session.id_and_epoch().1) {
            return Ok(());
        }
        let (opened, epoch) = self.request_append_lock(deadline).await?;
        let mut state = self.state();
        state.place.replace_append_lock(Some(AppendLock::from_open_reply(epoch, true)));
        state.is_stale |= state.buffer.start_offset() != Some(opened.attr.size)
            || !state.uncommitted.end_offsets.is_empty();
        if state.is_stale {
            return Err(ClientError::Stale);
        }
        if let BytesPlace::KeptForAppends { session_epoch, .. } = &mut state.place {
            *session_epoch = epoch;
        }
        Ok(())
    }

    /// Finishes all buffered writes, and reports the file's size to the metadata leader. Then
    /// releases the append lock there.
    pub(crate) async fn release_append_lock(self: &Arc<Self>) -> Result<()> {
        let deadline = self.fs_state.cluster.new_call_deadline();
        let append_mutex = self.fs_state.append_mutex(self.id);
        let _guard = self.fs_state.cluster.lock_in_call(&append_mutex, deadline).await?;
        let Some(append_lock) = self.state().place.replace_append_lock(None) else { return Ok(()) };
        self.drain_write_buffer().await;
        let committed = self.commit_size_and_attrs().await;
        let current = self.fs_state.find_open_inode(self.id);
        if current
            .is_some_and(|i| !Arc::ptr_eq(&i, self) && i.state().place.append_lock().is_some())
        {
            // The file's S3 object was replaced, and this client has opened the file again, with a
            // new `OpenInode`. That newer open now uses the file's append lock at the leader, so
            // don't release the lock.
            return committed;
        }
        let op = Op::Lock {
            inode: self.id,
            file: APPEND_LOCK_OPEN_FILE_ID,
            lock: new_append_lock_request(LockMode::Unlock),
            wait: false,
        };
        let how = MutationSendOptions::new(Some(append_lock.session_epoch), deadline);
        match self.fs_state.cluster.mutate_metadata_with(op, how).await {
            // These errors count as success: the append lock has already ended, with the session or
            // with the file's last handle.
            Ok(_) | Err(ClientError::Fs(FsError::SessionExpired | FsError::Stale)) => committed,
            Err(e) => committed.and(Err(e)),
        }
    }

    /// Spawns a task that finishes the buffered writes, and then releases the file's append lock at
    /// the leader.
    pub(crate) fn spawn_append_lock_release(self: &Arc<Self>) {
        let inode = Arc::clone(self);
        self.fs_state.runtime.spawn(async move {
            if let Err(e) = inode.release_append_lock().await {
                tracing::debug!(inode = inode.id.0, error = %e, "could not return the claim to the file's end");
            }
        });
    }
}

impl FileSystemState {
    /// Releases the inode's append lock in the background, if the lock is older than
    /// `write_back_delay` or has been unused for `idle_max`. Other clients may be waiting for the
    /// lock.
    pub(crate) fn release_append_lock_if_due(&self, inode: &Arc<OpenInode>, idle_max: Duration) {
        if inode
            .state()
            .is_append_lock_due_for_release(self.cluster.config.write_back_delay, idle_max)
        {
            inode.spawn_append_lock_release();
        }
    }
}
