//! Closes a small file that the client has created by itself, in a directory that is delegated to
//! it. The file's bytes join [the queue](crate::queue), as inline data (R142) or as a staged
//! file (R252). The rules are in docs/change/PROTOCOL.md.
//!
//! The metadata leader doesn't know that such a file is open. If the file needs a data node or a
//! lock, the client opens it at the leader, and then treats it like any other file.

use crate::Result;
use crate::base::error::ClientError;
use crate::journal::call::run_cancel_safe_interruptible;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::phase::OpenFileStateAtLeader;
use crate::queue::ChangeTarget;
use crate::queue::delegations::{QueueChangeOutcome, QueuedContentKind};
use ebb_metaplane_protocol::batch::DelegatedInodeAttrs;
use ebb_metaplane_protocol::staging::STAGED_FILE_BYTES_MAX;

/// The call at which a new file's content may be queued. An empty file stays unsent, so that a
/// later call can still queue its content: a shell closes one descriptor before it writes through
/// another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ContentQueuedAt {
    /// A close that returns before the file is durable.
    QueuedClose,
    /// An fsync, or a close that waits. It stages nothing, because it must learn of a full node,
    /// and a silent node must not hold up the queue.
    WaitingCall,
}

impl InodeState {
    /// Returns whether only this client knows that the file is open. All of these must hold:
    ///
    /// - no further open of the file is under way;
    /// - the file is not open at the leader, and has no signed access grant;
    /// - no truncate is running, and the inode isn't stale.
    pub(crate) fn is_open_only_locally(&self) -> bool {
        let is_unknown = self
            .registrations_by_file_handle
            .values()
            .all(OpenFileStateAtLeader::is_unknown_to_leader);
        is_unknown
            && self.open_file_count <= self.registrations_by_file_handle.len().max(1)
            && self.access_grant.is_none()
            && !self.is_truncating
            && !self.is_stale
    }

    /// Returns whether the leader knows of no open of the file, and the queue has all its changes.
    ///
    /// In general, no change of an open file is queued. But a new file may only seem open: the
    /// kernel reports the last close after close(2) has returned. So such a file counts as closed.
    pub(crate) fn is_all_queued(&self) -> bool {
        self.is_open_only_locally() && !self.can_defer_setattr_to_commit()
    }

    /// Returns whether the file was opened under a delegation, its bytes have left the buffer, and
    /// no request has brought a grant.
    pub(crate) fn is_new_and_has_no_grant(&self) -> bool {
        self.delegated_dir_of_local_create.is_some()
            && self.access_grant.is_none()
            && !self.place.is_unsent()
    }

    /// Returns whether the file's bytes can join the queue. The file must be small, and none of its
    /// bytes may have been sent yet. Also, the client must have created it in a delegated
    /// directory, without asking the leader.
    pub(crate) fn can_queue_content(&self) -> bool {
        // If the session has expired, another client may have written the file.
        self.place.is_unsent()
            && self.last_known_attr().size == 0
            && self.is_open_only_locally()
            && self.write_failure_count == 0
            && self.buffer.has_nothing_in_flight()
            && self.size() <= STAGED_FILE_BYTES_MAX as u64
    }
}

impl OpenInode {
    /// Waits until all of the client's queued metadata changes are durable. A small new file's
    /// bytes travel with those changes. If the change batch with this file's bytes could not be
    /// made durable, records a write failure, which each handle reports once.
    pub(crate) async fn sync_queued_content(&self) -> Result<()> {
        let cluster = &self.fs_state.cluster;
        let synced =
            run_cancel_safe_interruptible(cluster.queue().sync(cluster.new_call_deadline())).await;
        let (queue, mut state) = (cluster.queue().lock(), self.state());
        let is_lost = |batch: &mut u64| queue.losses.is_batch_lost(*batch);
        if state.batch_number_carrying_content.take_if(is_lost).is_some() {
            state.record_write_failure(ClientError::UnsyncedLost);
        }
        synced
    }

    /// Waits until the file's queued create and content are durable (R289).
    pub(crate) async fn wait_for_own_queued_changes(&self) -> Result<()> {
        let Some(batch) = self.state().last_queued_batch else { return Ok(()) };
        self.fs_state.cluster.queue().wait_until_durable(batch).await?;
        self.state().last_queued_batch.take_if(|last| *last == batch);
        Ok(())
    }

    /// Adds a small new file's attributes and bytes to the queue of changes for the metadata plane.
    /// Returns `false` if that is not possible. The caller must then write the bytes to the data
    /// nodes, and commit the size.
    pub(crate) async fn try_queue_content(&self, call: ContentQueuedAt) -> Result<bool> {
        {
            let mut state = self.state();
            if !state.can_queue_content() {
                return Ok(false);
            } else if !state.uncommitted.needs_commit() {
                state.uncommitted.includes_create = false;
                return Ok(state.buffer.is_empty());
            }
        }
        let size = self.state().size();
        let queue = self.fs_state.cluster.queue();
        let kind = match queue.choose_content_kind(self.id, size) {
            Some(QueuedContentKind::Staged) if call == ContentQueuedAt::WaitingCall => {
                return Ok(false);
            }
            Some(kind) => kind,
            None => return Ok(false),
        };
        let queued = queue.try_enqueue(ChangeTarget::Inode(self.id), true, |core, now| {
            let mut state = self.state();
            if !state.can_queue_content() || state.size() > kind.bytes_max() as u64 {
                return QueueChangeOutcome::SendToLeader;
            }
            let has_data = !state.buffer.is_empty();
            let data = || has_data.then(|| (kind, state.buffer.unsent_data_from_offset_zero()));
            let decided = core.try_queue_content(
                self.id,
                DelegatedInodeAttrs::from(&state.effective_attr()),
                data,
                now,
            );
            if let QueueChangeOutcome::Queued(attr) = &decided {
                // The file's bytes are now journaled as part of a queued change batch. So the write
                // buffer can drop its own copies, in memory and in the journal.
                self.release_buffer(state.buffer.discard_dirty_segments());
                // If only the attributes were queued, a later close may queue the content.
                match has_data {
                    true => state.place.mark_sent(),
                    false => state.place.mark_unsent(false),
                }
                state.batch_number_carrying_content = Some(core.newest_batch().number);
                state.last_queued_batch = Some(core.newest_batch());
                state.set_attr_and_clear_pending_changes(attr);
            }
            decided
        });
        Ok(queued.await?.is_queued())
    }
}
