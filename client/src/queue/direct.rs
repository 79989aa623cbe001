//! Prepares for a mutation that goes to the leader directly, instead of being queued. The client
//! first forgets what the mutation changes, in its delegated directories and in its metadata cache
//! (docs/change/PROTOCOL.md, R84 and R162).

use crate::Result;
use crate::metadata_cache::own_changes::{InodesOfChangedDirEntries, MutationCacheInvalidations};
use crate::queue::delegations::BegunMutation;
use crate::queue::state::{ChangeQueue, QueueState};
use ebb_metaplane_protocol::Op;
use ebb_metaplane_protocol::batch::ALL_DELEGATED_DIRS_WILDCARD;
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use ebb_metaplane_protocol::shards::{shard_of_op, shard_of_root_dir_entry};
use ebb_metaplane_protocol::xattr::REPLICAS_XATTR;
use ebb_rpc::awake;

/// A guard for a metadata mutation that is being sent directly to the leader, instead of being
/// queued. While the guard exists, the client doesn't cache the affected inodes, because they may
/// change at any moment.
pub(crate) struct PendingMutationGuard<'a> {
    queue: ChangeQueue<'a>,
    local_mutation_id: u64,
    pub(crate) cache_invalidations: MutationCacheInvalidations,
    /// Whether the client knows if the mutation was applied. `false` if the mutation has not
    /// succeeded and one of its attempts got no reply, because the leader may still apply that
    /// attempt.
    pub(crate) is_outcome_known: bool,
}

impl Drop for PendingMutationGuard<'_> {
    fn drop(&mut self) {
        self.queue.lock().delegations.end_mutation(self.local_mutation_id);
        if !self.cache_invalidations.recall_exemptions.is_empty() {
            if !self.is_outcome_known {
                // The metadata leader may still apply the mutation later. The request told the
                // leader not to recall this client's leases on the affected inodes (R84), so the
                // cache would silently become stale. Reset the cache to prevent that. The request's
                // exemption from recalls doesn't cover leases that the client gets after the reset.
                self.queue.shared.metadata_cache.reset();
            }
            self.queue
                .shared
                .metadata_cache
                .end_local_mutation(&mut self.cache_invalidations, |_| {});
        }
    }
}

impl<'a> ChangeQueue<'a> {
    /// Must be called before the mutation `op` is sent directly to the metadata leader, instead of
    /// being queued. Gives up the cache leases and directory delegations that conflict with `op`,
    /// so that the leader needn't recall them from this client (R84).
    pub(crate) async fn begin_mutation(
        self,
        op: &Op,
        deadline: awake::Instant,
    ) -> Result<PendingMutationGuard<'a>> {
        let touches = op.effects();
        let may_return = touches.unlinked_name().is_some() || sets_replica_count(op);
        let (begun, named) = loop {
            let batch = {
                let mut state = self.lock();
                // No delegation is returned while a request for more of them is unanswered.
                match state.delegations.batch_requesting_delegations() {
                    Some(batch) if may_return && !state.is_stalled() => batch,
                    _ => break self.begin_mutation_in_delegated_dirs(&mut state, op),
                }
            };
            Box::pin(self.wait_for_batch_reply(batch, |_| false, deadline)).await?;
        };
        let mut pending = PendingMutationGuard {
            queue: self,
            local_mutation_id: begun.id,
            cache_invalidations: MutationCacheInvalidations::default(),
            is_outcome_known: false,
        };
        for file in begun.files_to_open {
            self.shared.metadata_cache.acquire_leader_handles(file).await?;
            let mut state = self.lock();
            touches.affected_names().for_each(|place| {
                state.delegations.untrack_open_unknown_to_leader(place.dir, file)
            });
        }
        pending.cache_invalidations = self.shared.metadata_cache.begin_local_mutation(
            &touches,
            named,
            shard_of_op(op, self.connection.shard_count()),
        );
        Ok(pending)
    }

    /// Forgets what `op` changes in the delegated directories, and begins to return the delegations
    /// that it ends. Also returns the inodes that its names had before.
    fn begin_mutation_in_delegated_dirs(
        self,
        state: &mut QueueState,
        op: &Op,
    ) -> (BegunMutation, InodesOfChangedDirEntries) {
        let touches = op.effects();
        touches.affected_names().for_each(|place| state.report_loss_in_dir(place.dir));
        if let Op::Commit(commit) = op {
            state.report_loss_in_dir(commit.inode);
        }
        let named = InodesOfChangedDirEntries::lookup_changed_entries(&touches, |place| {
            let delegated = state.delegations.last_known_inode(place);
            delegated.or_else(|| self.shared.metadata_cache.last_known_inode(place))
        });
        if matches!(op, Op::EndJob { .. }) && state.delegations.delegated_dir_count() > 0 {
            let shard = shard_of_root_dir_entry(RESERVED_DIR_NAME, self.connection.shard_count());
            state.delegations.handle_recall(shard, ALL_DELEGATED_DIRS_WILDCARD);
        }
        let ends = if sets_replica_count(op) { touches.target_inode } else { named.unlinked_inode };
        let sets_only_times =
            matches!(op, Op::SetAttr { set, .. } if [set.mode, set.uid, set.gid] == [None; 3]);
        let begun = state.delegations.begin_mutation(&touches, ends, sets_only_times);
        self.start_tasks(state);
        (begun, named)
    }
}

fn sets_replica_count(op: &Op) -> bool {
    matches!(op, Op::SetXattr { name, .. } if name == REPLICAS_XATTR)
}
