//! Retries the changes that the state machine defers, after removing what they wait for.
//!
//! A create in a directory that is delegated to another client:
//!
//! 1. `server/mutate.rs` proposes the create. The state machine changes nothing, and replies with
//!    a [`RetryReason`]: here `DirDelegated`.
//! 2. `timer.rs` says whether the leader has time for another attempt. If not, the client gets
//!    `Again`, and sends the create again.
//! 3. [`Retries::resolve`] says for each reason what the leader does. Here it recalls the
//!    delegation, and pauses.
//! 4. `server/mutate.rs` proposes the create again.
//!
//! `shards/transfer.rs` takes the same steps to prepare a rename into another shard.

mod timer;

use crate::bucket::evict::EvictionPin;
use crate::flush::flusher::FLUSH_BATCH_INODES_MAX;
use crate::flush::order::Order;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::command::PrepareCrossShardRename;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{FsError, FsResult, Op, RetryReason};
use std::sync::Arc;
use std::time::Duration;
use timer::RetryTimer;

/// Maximum time for which the leader itself retries a change. After that, the client has to retry.
const RETRY_TIME_MAX: Duration = Duration::from_secs(2);
/// The pause between two attempts doubles from the first of these to the second.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(50);

/// A change that the state machine may defer.
#[derive(Clone, Copy)]
pub(crate) enum Change<'a> {
    /// A client's operation.
    Mutation { session: SessionId, op: &'a Op },
    /// The prepare step of a rename from this shard into another. `inode` is at the old name.
    OutgoingRename { rename: &'a PrepareCrossShardRename, inode: Option<InodeId> },
}

/// What the caller of [`Retries::resolve`] does next.
pub(crate) enum NextStep {
    /// Propose the change again.
    Propose,
    /// Look the change's names up again, and then propose it.
    LookUpNames,
    /// Refuse the change, because S3 has not given what it needs.
    Refuse(FsError),
}

impl NextStep {
    fn after_s3_request(result: FsResult<()>) -> Self {
        result.map_or_else(Self::Refuse, |()| Self::Propose)
    }
}

/// The leader's attempts at one change. Keep it until the change is decided.
pub(crate) struct Retries<'a> {
    service: &'a Arc<MetadataShardService>,
    change: Change<'a>,
    timer: RetryTimer,
    delay: Duration,
    /// Keep what was loaded from S3 for the change from being evicted again (R206).
    pins: Vec<EvictionPin<'a>>,
    /// The dirty inodes whose flushes give way to an outgoing rename.
    departing: Vec<InodeId>,
}

impl<'a> Retries<'a> {
    pub(crate) fn start(service: &'a Arc<MetadataShardService>, change: Change<'a>) -> Self {
        Self {
            service,
            change,
            timer: RetryTimer::start(RETRY_TIME_MAX),
            delay: RETRY_DELAY_MIN,
            pins: Vec::new(),
            departing: Vec::new(),
        }
    }

    /// Whether the leader makes another attempt after one that was deferred for `reason`. Call this
    /// once for each such attempt.
    pub(crate) fn may_retry(&mut self, reason: &RetryReason) -> bool {
        self.timer.may_retry(reason)
    }

    /// Removes what the change waits for, or sets that going and pauses. An error goes to the
    /// client at once, and is not the change's final result.
    pub(crate) async fn resolve(&mut self, reason: &RetryReason) -> FsResult<NextStep> {
        use Change::{Mutation, OutgoingRename};
        use RetryReason::*;

        let service = self.service;
        let buckets = &service.bucket_manager;
        let delegations = &service.clients.delegations;
        match (reason, self.change) {
            // The metadata lacks something that S3 has. The next attempt follows without a pause.
            (NeedsS3Lookup, Mutation { op, .. }) => {
                // An eviction has overtaken the lookup. If S3 is slow, the next would, too (R206).
                let touches = op.effects();
                let names = touches.removed_name.into_iter().chain(touches.added_name);
                self.pins.extend(names.map(|name| buckets.pin_subtree(name.dir)));
                return Ok(NextStep::LookUpNames);
            }
            (NeedsS3Listing, Mutation { session, op: Op::Batch(batch) }) => {
                service.list_dirs_for_ended_session(session, batch, &mut self.pins).await?;
                return Ok(NextStep::Propose);
            }
            (NeedsS3Listing, Mutation { op, .. }) => {
                return Ok(NextStep::after_s3_request(self.list_dirs_of(op).await));
            }
            (NeedsS3Listing, OutgoingRename { inode: Some(inode), .. }) => {
                let listed = buckets.list_subtree_for_rename(inode).await;
                return Ok(NextStep::after_s3_request(listed));
            }
            (NeedsS3Attrs, Mutation { op, .. }) => {
                return Ok(NextStep::after_s3_request(self.fetch_attrs_of(op).await));
            }
            (NeedsS3Attrs, OutgoingRename { inode: Some(inode), .. }) => {
                let inodes = buckets.read_state(|r| r.subtree_inodes_needing_s3_attrs(inode))?;
                return Ok(NextStep::after_s3_request(buckets.fetch_missing_attrs(inodes).await));
            }
            (UnmappableS3Key(key), Mutation { .. }) => {
                let checked = buckets.check_unmappable_s3_key_is_gone(key).await;
                return Ok(NextStep::after_s3_request(checked));
            }

            // Other clients must return their delegations.
            (DirDelegated, Mutation { session, op }) => {
                delegations.recall_delegations_blocking_op(session, op)?;
            }
            (DirDelegated, OutgoingRename { rename, .. }) => {
                delegations.backoff.back_off_all_dirs();
                let (parent, name) = (rename.source_dir, &rename.source_name);
                let dirs = buckets.read_state(|r| r.directories_in_subtree(parent, name))?;
                for dir in dirs.into_iter().chain([parent]) {
                    delegations.recall_dir_delegation(dir, SessionId(0), SessionId(0))?;
                }
            }
            (SubtreeDelegated, Mutation { op, .. }) => {
                if let Some(place) = op.effects().added_name {
                    delegations.backoff.back_off_all_dirs();
                    delegations.recall_delegations_of_subtree(place.dir)?;
                }
            }
            (QuotaHeldByDelegations(account), Mutation { .. }) => {
                delegations.recall_delegations_in_volume(*account)?;
            }

            // The first shard maintains the cluster map.
            (NeedsPgPool(pool), Mutation { .. }) => {
                service.call_shard_leader(0, ShardCall::OpenPool(*pool)).await?;
            }

            // Files leave the shard only between flushes, and with little inline data.
            (FlushSealing, OutgoingRename { inode: Some(inode), .. }) => {
                self.departing = buckets.read_state(|r| r.subtree_dirty_inodes(inode))?;
                service.flusher.departures.record_attempt(&self.departing);
            }
            (ExcessInlineData, OutgoingRename { inode: Some(inode), .. }) => {
                let files = buckets.read_state(|r| r.subtree_files_with_inline_data(inode))?;
                service.flusher.departures.forget(&files);
                for some in files.chunks(FLUSH_BATCH_INODES_MAX) {
                    let some = some.to_vec();
                    service.flusher.flush_inodes_and_key_occupants(some, Order::Pull).await;
                }
                // A file that waits for others (R280) needs no inline data at a temporary key.
                for some in files.chunks(FLUSH_BATCH_INODES_MAX) {
                    service.flusher.spill_in_shard_counting_failures(some.to_vec()).await?;
                }
            }

            // These end without the leader's help.
            (Locked | QuotaHeldByUnlinked | PendingTruncates | ReplyCacheFull, _)
            | (SessionEnding | InodeMoving | InodeMoved | Other(_), _)
            | (FlushSealing, Mutation { .. }) => {}

            // The leader has no remedy for these in this kind of change.
            (ExcessInlineData, Mutation { .. })
            | (NeedsS3Lookup | UnmappableS3Key(_) | NeedsPgPool(_), OutgoingRename { .. })
            | (SubtreeDelegated | QuotaHeldByDelegations(_), OutgoingRename { .. })
            | (NeedsS3Listing | NeedsS3Attrs, OutgoingRename { inode: None, .. })
            | (FlushSealing | ExcessInlineData, OutgoingRename { inode: None, .. }) => {}
        }
        self.pause(reason).await;
        Ok(NextStep::Propose)
    }

    /// Pauses before the next attempt. Most reasons end in a moment, and waiting here is cheaper
    /// than a retry by the client.
    pub(crate) async fn pause(&mut self, reason: &RetryReason) {
        let wakeups = &self.service.loop_wakeups;
        if let Change::Mutation { .. } = self.change {
            // The mutation may wait until the data nodes acknowledge a notification.
            wakeups.notifications_to_nodes_pending.notify_one();
        }
        if *reason == RetryReason::Locked {
            let _ = tokio::time::timeout(self.delay, wakeups.file_lock_released.notified()).await;
        } else {
            tokio::time::sleep(self.delay).await;
        }
        self.delay = (self.delay * 2).min(RETRY_DELAY_MAX);
    }

    /// Lets the flushes go on that gave way to an outgoing rename, once that is prepared.
    pub(crate) fn end_departures(&self) {
        self.service.flusher.departures.forget(&self.departing);
    }

    /// Finds and pins the inodes of an operation: its target, and those at the names that it
    /// removes and adds, in this order. Also returns whether the removed name has an inode.
    async fn pin_inodes_of(&mut self, op: &Op) -> FsResult<(Vec<InodeId>, bool)> {
        let service = self.service;
        let touches = op.effects();
        let (removed, added) = tokio::try_join!(
            service.look_up_inode_or_import(touches.removed_name),
            service.look_up_inode_or_import(touches.added_name)
        )?;
        let inodes = [touches.target_inode, removed.inode, added.inode];
        let inodes = Vec::from_iter(inodes.into_iter().flatten());
        self.pins.extend(inodes.iter().map(|inode| service.bucket_manager.pin_subtree(*inode)));
        Ok((inodes, removed.inode.is_some()))
    }

    async fn fetch_attrs_of(&mut self, op: &Op) -> FsResult<()> {
        let (inodes, _) = self.pin_inodes_of(op).await?;
        self.service.bucket_manager.fetch_missing_attrs(inodes).await
    }

    async fn list_dirs_of(&mut self, op: &Op) -> FsResult<()> {
        let (inodes, has_source) = self.pin_inodes_of(op).await?;
        let touches = op.effects();
        // Of a directory that is removed or replaced, the operation needs to know only whether it
        // is empty. So one page of the listing is enough.
        let (moved, emptied) = match (touches.is_rename(), touches.exchanges_names) {
            (false, _) => (&[][..], &inodes[..]),
            (true, true) => (&inodes[..], &[][..]),
            (true, false) => inodes.split_at(usize::from(has_source)),
        };
        for dir in emptied {
            self.service.bucket_manager.advance_dir_listing(*dir).await?;
        }
        for dir in moved {
            self.service.bucket_manager.list_subtree_for_rename(*dir).await?;
        }
        Ok(())
    }
}
