//! Closes a small file that the client has created by itself, in a directory that is delegated to
//! it. The file's bytes go to no data node. They join the client's queue of changes as *inline
//! data*, which the metadata plane keeps until the flush to S3 (docs/change/PROTOCOL.md, R142).
//!
//! The metadata leader doesn't know that such a file is open. If the file needs a data node or a
//! lock, the client opens it at the leader, and then treats it like any other file.

use crate::Result;
use crate::base::error::ClientError;
use crate::delegated::QueueChangeOutcome;
use crate::journal::call::run_cancel_safe_interruptible;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::phase::OpenFileStateAtLeader;
use ebb_dataplane_protocol::InlineData;
use ebb_metaplane_protocol::batch::DelegatedInodeAttrs;

impl InodeState {
    /// Returns whether only this client knows that the file is open. All of these must hold:
    ///
    /// - this client has no more than one `FileHandle` for the file;
    /// - the file is not open at the leader, and has no signed access grant;
    /// - no truncate is running, and the inode isn't stale.
    pub(crate) fn is_open_only_locally(&self) -> bool {
        let is_unknown = self
            .registrations_by_file_handle
            .values()
            .all(OpenFileStateAtLeader::is_unknown_to_leader);
        is_unknown
            && self.open_file_count <= 1
            && self.access_grant.is_none()
            && !self.is_truncating
            && !self.is_stale
    }

    /// Returns whether the file's bytes can be stored in the metadata plane (inline), instead of on
    /// a data node. The file must be small, and none of its bytes may have been sent yet. Also, the
    /// client must have created it in a delegated directory, without asking the leader.
    pub(crate) fn can_inline(&self) -> bool {
        self.registrations_by_file_handle.values().any(OpenFileStateAtLeader::awaits_inline_data)
            && self.is_open_only_locally()
            && self.write_failure_count == 0
            && self.buffer.has_nothing_in_flight()
            && self.size() <= InlineData::BYTES_MAX as u64
    }
}

impl OpenInode {
    /// Waits until all of the client's queued metadata changes are durable. A small new file's
    /// bytes travel with those changes. If the change batch with this file's bytes could not be
    /// made durable, records a write failure, which each handle reports once.
    pub(crate) async fn sync_inline_data(&self) -> Result<()> {
        let cluster = &self.fs_state.cluster;
        let synced =
            run_cancel_safe_interruptible(cluster.sync_queued_changes(cluster.new_call_deadline()))
                .await;
        let (queue, mut state) = (cluster.lock_change_queue(), self.state());
        let is_lost = |batch: &mut u64| {
            queue.failed_change_batch_numbers.as_ref().is_some_and(|l| l.contains(batch))
        };
        if state.batch_number_carrying_content.take_if(is_lost).is_some() {
            state.record_write_failure(ClientError::UnsyncedLost);
        }
        synced
    }

    /// Adds a small new file's attributes and bytes to the queue of changes for the metadata plane.
    /// Returns `false` if that is not possible. The caller must then write the bytes to the data
    /// nodes, and commit the size.
    ///
    /// `is_last_close` says that the file has no other descriptor. Before the last close, an empty
    /// file's content is not queued, so that a later close can still queue it. A shell, for
    /// example, closes one descriptor before it writes through another.
    pub(crate) async fn try_queue_small_file_for_leader(
        &self,
        is_last_close: bool,
    ) -> Result<bool> {
        {
            let mut state = self.state();
            if !state.can_inline() {
                return Ok(false);
            } else if !is_last_close && !state.has_uncommitted_changes() {
                state.is_create_uncommitted = false;
                return Ok(state.buffer.is_empty());
            }
        }
        let size = self.state().size();
        if self.fs_state.cluster.should_bypass_congested_log(size) {
            return Ok(false);
        }
        let queued = self.fs_state.cluster.try_queue_change(self.id, |core, now| {
            let mut state = self.state();
            if !state.can_inline() {
                return QueueChangeOutcome::SendToLeader;
            }
            let has_data = is_last_close || !state.buffer.is_empty();
            let data = || has_data.then(|| InlineData(state.buffer.unsent_data_from_offset_zero()));
            let decided = core.try_queue_inline_data(
                self.id,
                DelegatedInodeAttrs::from(&state.effective_attr()),
                data,
                now,
            );
            if let QueueChangeOutcome::Queued(attr) = &decided {
                // The file's bytes are now journaled as part of a queued change batch. So the write
                // buffer can drop its own copies, in memory and in the journal.
                self.release_buffer(state.buffer.discard_dirty_segments());
                // Record whether the file's content is still to come. If only the attributes were
                // queued, a later close may queue the content. The loop changes at most one entry,
                // because `can_inline` requires that the file has a single open.
                for registration in state.registrations_by_file_handle.values_mut() {
                    if let OpenFileStateAtLeader::Queued { awaits_inline_data } = registration {
                        *awaits_inline_data = !has_data;
                    }
                }
                state.batch_number_carrying_content =
                    Some(core.batch_queue.last_created_batch_number());
                state.set_attr_and_clear_pending_changes(attr);
            }
            decided
        });
        Ok(queued.await?.is_some())
    }
}
