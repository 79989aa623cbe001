//! The close of a file that was made without a request: its buffer becomes its body, and joins the
//! queue (docs/PROTOCOL.md, R142). Such a file has no handle in the log. If anything else is done
//! with it, it gets one, and goes on like any other file.

use crate::Result;
use crate::base::error::ClientError;
use crate::delegated::Decided;
use crate::journal::call::unless_given_up;
use crate::open::inode::{OpenInode, State};
use ebb_dataplane_protocol::Body;
use ebb_metaplane_protocol::batch::Stat;

impl State {
    /// Whether the file's only descriptors have neither a handle in the log nor a grant.
    pub(crate) fn is_only_here(&self) -> bool {
        let is_unknown = self.holds.values().all(|hold| hold.is_missing());
        is_unknown && self.opens <= 1 && self.grant.is_none() && !self.barrier && !self.stale
    }

    /// Whether all that was written can still become the file's body.
    pub(crate) fn may_get_body(&self) -> bool {
        self.awaits_body
            && self.is_only_here()
            && self.failures == 0
            && self.buffer.is_unsent()
            && self.size() <= Body::BYTES_MAX as u64
    }
}

impl OpenInode {
    /// Waits for the queue. If the file's body was lost, each handle reports that once.
    pub(crate) async fn sync_body(&self) -> Result<()> {
        let cluster = &self.shared.cluster;
        let synced = unless_given_up(cluster.sync_queue(cluster.deadline())).await;
        let (queue, mut state) = (cluster.queue(), self.state());
        let is_lost = |batch: &mut u64| queue.lost.as_ref().is_some_and(|l| l.contains(batch));
        if state.body_batch.take_if(is_lost).is_some() {
            state.fail(ClientError::UnsyncedLost);
        }
        synced
    }

    /// Queues the file's bytes and attributes. `false`: they have to be sent and committed. A file
    /// that is still empty can get a body later, unless this is its last close: a shell closes one
    /// descriptor before it writes to another.
    pub(crate) async fn queue_body(&self, is_last: bool) -> Result<bool> {
        {
            let mut state = self.state();
            if !state.may_get_body() {
                return Ok(false);
            } else if !is_last && !state.uncommitted() {
                state.fresh = false;
                return Ok(state.buffer.is_empty());
            }
        }
        let queued = self.shared.cluster.decide(self.id, |core, now| {
            let mut state = self.state();
            if !state.may_get_body() {
                return Decided::Ask;
            }
            let has_body = is_last || !state.buffer.is_empty();
            let body = || has_body.then(|| Body(state.buffer.whole()));
            let decided = core.fill(self.id, Stat::from(&state.effective()), body, now);
            if let Decided::Made(attr) = &decided {
                // The journal has the body before it loses the segments.
                self.give_room(state.buffer.clear());
                (state.awaits_body, state.body_batch) = (!has_body, Some(core.queue.begun()));
                state.queued(attr);
            }
            decided
        });
        Ok(queued.await?.is_some())
    }
}
