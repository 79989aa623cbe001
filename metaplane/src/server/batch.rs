//! Prepares a client's batch of queued changes for the Raft log, and builds its reply. That
//! includes the choice of the directories that are delegated to the client (PROTOCOL R49).

use crate::bucket::evict::EvictionPin;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::{BucketId, InodeId, SessionId};
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, BatchOutcome, BatchReply, ChangeBatch, DelegatedChange,
    DelegatedChangeKind,
};
use ebb_metaplane_protocol::{FileKind, FsResult};
use ebb_namespace::StateReader;
use std::collections::BTreeSet;
use std::sync::Arc;

impl MetadataShardService {
    /// Prepares a client's change batch for the Raft log. If delegations conflict with the batch,
    /// recalls them. If the batch asks for new delegations, chooses which of the requested
    /// directories the client gets.
    pub(super) async fn prepare_change_batch_for_log(
        self: &Arc<Self>,
        session: SessionId,
        batch: &mut ChangeBatch,
    ) -> FsResult<()> {
        // A client must not fill the Raft log through this unused field.
        for change in &mut batch.changes {
            if let DelegatedChangeKind::Return { kernel_cached_inodes } = &mut change.kind {
                kernel_cached_inodes.clear();
            }
        }
        // A batch is never refused. So a directory that takes no new changes has no delegation, and
        // the leader gets each create there (R240, R243, R258).
        let refusals = self.current_refusals();
        let is_refused = |r: StateReader<'_>, dir: InodeId| refusals.applies_to_dir(r, dir);
        let has_refused_change = |r: StateReader<'_>| {
            batch.changes.iter().any(|c| !c.is_delegation_return() && is_refused(r, c.dir))
        };
        let must_recall = self.check_disk_has_space().is_err()
            || self.bucket_manager.ownership.is_lost()
            || !refusals.is_empty() && self.voter.read_local_state(has_refused_change)?;
        batch.must_recall_all_delegations = must_recall;
        let may_change = match batch.is_from_ended_session(session) {
            true => self.clients.delegations.recall_dirs_for_ended_session(session, batch)?,
            false => !matches!(
                self.voter.read_local_state(
                    |r| r.delegation_epoch_if_held(session, ALL_DELEGATED_DIRS_WILDCARD)
                ),
                Ok(Ok(None))
            ),
        };
        if may_change && batch.is_from_ended_session(session) {
            self.clients.delegations.recall_open_leases_of_removed_files(batch).await?;
        }
        if !may_change {
            // The session isn't entitled to make these changes, for example because it holds no
            // delegation. The state machine would drop them all, so their content needn't go into
            // the Raft log.
            batch.changes.dedup_by_key(|change| change.dir);
            for change in batch.changes.iter_mut().filter(|change| !change.is_delegation_return()) {
                // Replace the client's change by a tiny invalid placeholder: a symbolic link
                // without a target. This keeps the Raft log entry small. The state machine rejects
                // the placeholder, so the client still learns that its changes in this directory
                // were dropped.
                let (name, at, stat, inline_data) = Default::default();
                change.kind = DelegatedChangeKind::Make {
                    name,
                    at,
                    kind: FileKind::Symlink,
                    stat,
                    inline_data,
                };
            }
        }
        // Revalidates against S3 each directory in which the batch creates names. The holder of a
        // delegation sends no lookups there, so nothing else would find the objects that other S3
        // writers add to these directories.
        let dirs = batch.changes.iter().filter_map(DelegatedChange::dir_of_added_name);
        for dir in BTreeSet::from_iter(dirs) {
            if matches!(
                self.voter.read_local_state(|r| r.delegation_epoch_if_held(session, dir)),
                Ok(Ok(Some(_)))
            ) {
                self.bucket_manager.use_without_waiting(dir, true);
            }
        }
        let Some(&first) = batch.delegation_request.dirs.first() else { return Ok(()) };
        let is_free = |dir| !self.clients.delegations.backoff.is_dir_backed_off(dir);
        if is_free(first) {
            // Revalidates the directory against S3 before it is delegated. If S3 fails, the client
            // gets the entries that the namespace already has, as it would from `readdir`.
            let _ = self.bucket_manager.revalidate_dir_if_due(first, None).await;
        }
        let buckets = self.bucket_manager.open_buckets();
        let takes_names = |r: StateReader<'_>, dir| {
            let Ok(prefix) = r.s3_prefix_of_dir(dir) else { return true };
            let bucket = buckets.iter().find(|bucket| bucket.id() == BucketId::of_key(&prefix));
            bucket.is_none_or(|bucket| bucket.check_new_key(&prefix).is_ok())
        };
        let chosen = self.voter.read_local_state(|r| {
            let is_allowed = |dir| is_free(dir) && !is_refused(r, dir) && takes_names(r, dir);
            r.choose_delegations(session, &batch.delegation_request, is_allowed)
        });
        let is_fresh = |dir: &InodeId| match *dir == first {
            true => self.bucket_manager.is_default_revalidation_enough(first),
            false => self.bucket_manager.is_metadata_fresh_for_prefetch(*dir, true),
        };
        batch.delegation_request.dirs =
            chosen.into_iter().flatten().flatten().take_while(is_fresh).collect();
        Ok(())
    }

    /// Completes the listing of the directories with evicted files in which an ended session's
    /// batch makes names (R205). The caller must keep `pins` until the batch is applied.
    ///
    /// A batch is never refused (R164). So if S3 fails, the client is told to retry.
    pub(crate) async fn list_dirs_for_ended_session<'a>(
        &'a self,
        session: SessionId,
        batch: &ChangeBatch,
        pins: &mut Vec<EvictionPin<'a>>,
    ) -> FsResult<()> {
        let dirs = self.read_state(|r| r.dirs_to_list_for_ended_session(session, batch))?;
        pins.extend(dirs.iter().map(|dir| self.bucket_manager.pin_subtree(*dir)));
        for dir in dirs {
            let listed = self.bucket_manager.list_whole_directory(dir, None).await;
            listed.map_err(|e| crate::base::retry_later_error(&e.to_string()))?;
        }
        Ok(())
    }

    /// Builds the reply to a change batch, and adds the listings of the newly delegated
    /// directories. The listings aren't part of `outcome`, which the state machine stores for
    /// retries, so they are read here.
    pub(super) fn build_batch_reply(
        &self,
        session: SessionId,
        outcome: BatchOutcome,
    ) -> BatchReply {
        let listing = |dir: &InodeId| {
            self.voter.read_local_state(|r| r.list_delegated_dir(session, *dir)).ok()?.ok()?
        };
        // The client has one such flag. With it, the leader decides each removal by its bucket.
        let is_s3_delete_denied = self.flusher.do_removals_wait()
            || (self.bucket_manager.open_buckets().iter())
                .any(|bucket| bucket.probed_capabilities().delete_denied);
        BatchReply {
            listings: outcome.delegated_dirs.iter().filter_map(listing).collect(),
            outcome,
            leader_time: ebb_voter::raft::clock::now(),
            is_s3_delete_denied,
            is_memory_node_space_low: self.flusher.is_memory_node_space_low(),
            may_writes_wait: self.flusher.may_writes_wait(),
        }
    }
}
