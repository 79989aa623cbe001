//! Closes a file that was created without a request. Its buffered bytes become its inline data, and
//! join the queue (docs/change/PROTOCOL.md, R142).
//!
//! A file that was created without a request has no handle in the metadata plane's log. If the file
//! needs a data node or a lock, it gets a handle, and is then treated like any other file.

use crate::Result;
use crate::base::error::ClientError;
use crate::delegated::QueueChangeOutcome;
use crate::journal::call::run_interruptible_until_side_effect;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::phase::RegistrationAtLeader;
use ebb_dataplane_protocol::InlineData;
use ebb_metaplane_protocol::batch::DelegatedInodeAttrs;

impl InodeState {
    /// Whether the metadata plane doesn't know that the file is open: it is open at most once,
    /// without a handle and without a grant. Also `false` during a truncate, and for a stale inode.
    pub(crate) fn has_only_local_opens(&self) -> bool {
        let is_unknown = self
            .registrations_by_open_file
            .values()
            .all(RegistrationAtLeader::is_unknown_to_leader);
        is_unknown
            && self.open_file_count <= 1
            && self.access_grant.is_none()
            && !self.is_truncating
            && !self.is_stale
    }

    /// Whether all written bytes can still become the file's inline data.
    pub(crate) fn can_inline(&self) -> bool {
        self.registrations_by_open_file.values().any(RegistrationAtLeader::awaits_inline_data)
            && self.has_only_local_opens()
            && self.write_failure_count == 0
            && self.buffer.has_nothing_in_flight()
            && self.size() <= InlineData::BYTES_MAX as u64
    }
}

impl OpenInode {
    /// Waits until all queued changes are durable. If the batch with this file's inline data was
    /// lost, records a failed write, which each handle reports once.
    pub(crate) async fn sync_inline_data(&self) -> Result<()> {
        let cluster = &self.fs_state.cluster;
        let synced =
            run_interruptible_until_side_effect(cluster.sync_queue(cluster.new_call_deadline()))
                .await;
        let (queue, mut state) = (cluster.lock_change_queue(), self.state());
        let is_lost =
            |batch: &mut u64| queue.lost_batch_numbers.as_ref().is_some_and(|l| l.contains(batch));
        if state.inline_data_batch_number.take_if(is_lost).is_some() {
            state.record_write_failure(ClientError::UnsyncedLost);
        }
        synced
    }

    /// Queues the file's attributes, and its bytes as inline data. `false`: that is not possible,
    /// so the caller must send the bytes to the nodes and commit.
    ///
    /// `is_last` is set for the file's last close. After an earlier close, an empty file can still
    /// get inline data, because a shell closes one descriptor before it writes through another.
    pub(crate) async fn try_queue_inline_data(&self, is_last_close: bool) -> Result<bool> {
        {
            let mut state = self.state();
            if !state.can_inline() {
                return Ok(false);
            } else if !is_last_close && !state.has_uncommitted_changes() {
                state.is_create_uncommitted = false;
                return Ok(state.buffer.is_empty());
            }
        }
        let queued = self.fs_state.cluster.try_queue_change(self.id, |core, now| {
            let mut state = self.state();
            if !state.can_inline() {
                return QueueChangeOutcome::Ask;
            }
            let has_data = is_last_close || !state.buffer.is_empty();
            let data = || has_data.then(|| InlineData(state.buffer.contiguous_bytes()));
            let decided = core.try_queue_inline_data(
                self.id,
                DelegatedInodeAttrs::from(&state.effective_attr()),
                data,
                now,
            );
            if let QueueChangeOutcome::Made(attr) = &decided {
                // The journal now has the bytes as part of the queued batch, so the buffer's
                // segments and their journal copies can be dropped.
                self.release_buffer(state.buffer.discard_dirty_segments());
                // Records whether inline data can still follow. The loop changes one entry:
                // `can_inline` has shown that the inode has only one open file.
                for registration in state.registrations_by_open_file.values_mut() {
                    if let RegistrationAtLeader::Queued { awaits_inline_data } = registration {
                        *awaits_inline_data = !has_data;
                    }
                }
                state.inline_data_batch_number = Some(core.batch_queue.last_created_batch_number());
                state.set_attr_after_queued_change(attr);
            }
            decided
        });
        Ok(queued.await?.is_some())
    }
}
