//! Closes a file that was created without a request. Its buffered bytes become its inline data, and
//! join the queue (docs/change/PROTOCOL.md, R142).
//!
//! A file that was created without a request has no handle in the metadata plane's log. If the file
//! needs a data node or a lock, it gets a handle, and is then treated like any other file.

use crate::Result;
use crate::base::error::ClientError;
use crate::delegated::Decided;
use crate::journal::call::unless_interrupted_before_effect;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::phase::Phase;
use ebb_dataplane_protocol::InlineData;
use ebb_metaplane_protocol::batch::DelegatedAttrs;

impl InodeState {
    /// Whether the metadata plane doesn't know that the file is open: it is open at most once,
    /// without a handle and without a grant. Also `false` during a truncate, and for a stale inode.
    pub(crate) fn is_only_local(&self) -> bool {
        let is_unknown = self.phases.values().all(Phase::is_local);
        is_unknown && self.opens <= 1 && self.grant.is_none() && !self.is_truncating && !self.stale
    }

    /// Whether all written bytes can still become the file's inline data.
    pub(crate) fn can_inline(&self) -> bool {
        self.phases.values().any(Phase::awaits_inline_data)
            && self.is_only_local()
            && self.failures == 0
            && self.buffer.has_nothing_in_flight()
            && self.size() <= InlineData::BYTES_MAX as u64
    }
}

impl OpenInode {
    /// Waits until all queued changes are durable. If the batch with this file's inline data was
    /// lost, records a failed write, which each handle reports once.
    pub(crate) async fn sync_inline_data(&self) -> Result<()> {
        let cluster = &self.shared.cluster;
        let synced = unless_interrupted_before_effect(cluster.sync_queue(cluster.deadline())).await;
        let (queue, mut state) = (cluster.queue(), self.state());
        let is_lost = |batch: &mut u64| queue.lost.as_ref().is_some_and(|l| l.contains(batch));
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
    pub(crate) async fn queue_inline_data(&self, is_last: bool) -> Result<bool> {
        {
            let mut state = self.state();
            if !state.can_inline() {
                return Ok(false);
            } else if !is_last && !state.has_uncommitted_changes() {
                state.is_new = false;
                return Ok(state.buffer.is_empty());
            }
        }
        let queued = self.shared.cluster.decide(self.id, |core, now| {
            let mut state = self.state();
            if !state.can_inline() {
                return Decided::Ask;
            }
            let has_data = is_last || !state.buffer.is_empty();
            let data = || has_data.then(|| InlineData(state.buffer.contiguous_bytes()));
            let decided =
                core.fill(self.id, DelegatedAttrs::from(&state.effective_attr()), data, now);
            if let Decided::Made(attr) = &decided {
                // The journal now has the bytes as part of the queued batch, so the buffer's
                // segments and their journal copies can be dropped.
                self.release_buffer(state.buffer.clear());
                // Records whether inline data can still follow. The loop changes one entry:
                // `can_inline` has shown that the inode has only one open file.
                for phase in state.phases.values_mut() {
                    if let Phase::Queued { awaits_inline_data } = phase {
                        *awaits_inline_data = !has_data;
                    }
                }
                state.inline_data_batch_number = Some(core.queue.begun());
                state.queued(attr);
            }
            decided
        });
        Ok(queued.await?.is_some())
    }
}
