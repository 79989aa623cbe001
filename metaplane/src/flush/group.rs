//! Runs a batch of planned uploads to S3, and commits their outcomes to the Raft log (PROTOCOL
//! R3–R10).
//!
//! An [`UploadBatch`] has those uploads of one flush that are in the same size class (`lanes.rs`).
//! Its PUTs are combined into few calls to the data nodes, and its outcomes into few Raft log
//! entries. `store.rs` performs each single upload.

use super::Flusher;
use super::failures::FailureCause;
use super::flusher::CONCURRENT_FLUSH_BATCHES_MAX;
use super::lanes::UploadSizeClass;
use super::result::FlushResult;
use super::store::{object_length_of, outcome_of};
use super::tracker::FlushingInodesGuard;
use crate::base::increment_counter;
use crate::nodes::seal::SealedGenerationRanges;
use ebb_bucket::{SMALL_PUT_BYTES_MAX, SOCKET_BUFFER_BYTES_MIN};
use ebb_dataplane_protocol::control::{PutObject, S3UploadOutcome};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, InodeId, NodeState};
use ebb_metaplane_protocol::flush::*;
use ebb_metaplane_protocol::{Command, FsResult};
use futures::StreamExt;
use futures::channel::mpsc::UnboundedReceiver;
use futures::future::BoxFuture;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Maximum number of files that the leader asks a data node to upload in one `PutObjects` call.
const FILES_PER_UPLOAD_RPC_MAX: usize = 32;
const BYTES_PER_UPLOAD_RPC_MAX: u64 = 32 << 20;
/// Each byte of inline data counts as this many bytes toward [`BYTES_PER_UPLOAD_RPC_MAX`]. Inline
/// data is file content that the metadata server holds, so it must be sent to the data node in the
/// `PutObjects` message itself. That message has 256 KiB at most. Other file data is already on the
/// data node.
const INLINE_DATA_RPC_SIZE_MULTIPLIER: u64 = 512;
/// Maximum number of concurrent `PutObjects` calls of one [`UploadBatch`] to one core.
const UPLOAD_RPCS_PER_CORE_MAX: usize = 16;
/// How long a finished upload waits for other uploads of its batch, so that one Raft log entry can
/// commit all their outcomes.
const UPLOAD_RESULT_BATCHING_DELAY: Duration = Duration::from_millis(500);
/// The upload speed, in bytes per second, from which the link to S3 counts as fast.
const FAST_S3_LINK_BYTES_PER_S: f64 = 8e6;
/// Below that speed, the link counts as slow once an upload has taken this long. Large PUTs then
/// get no short-lived signature, because it could expire during the upload.
const SLOW_UPLOAD_DURATION: Duration = Duration::from_secs(SHORT_LIVED_PUT_SIGNATURE_TTL_S / 4);
/// Small PUTs get no short-lived signature either, if a call with them has taken this long.
const SLOW_SMALL_PUTS_DURATION: Duration = Duration::from_secs(SHORT_LIVED_PUT_SIGNATURE_TTL_S / 2);

/// One pending upload of a file: how to write its S3 object, and which byte ranges the primaries
/// reported as dirty for this flush.
pub(super) struct PlannedUpload {
    pub(super) plan: ObjectUploadPlan,
    pub(super) sealed_ranges: SealedGenerationRanges,
    /// True if the S3 object with the file's unchanged bytes is lost, so that a complete object
    /// can't be written. To save what is left, each dirty range is then uploaded as a separate
    /// object below `name.conflict-<id>/` (R36).
    pub(super) is_dirty_range_rescue: bool,
}

/// Uploads of one flush that are in the same size class, and run together. Their inodes stay marked
/// as being flushed until all of these uploads have ended.
pub(super) struct UploadBatch<'a> {
    pub(super) flushing_inodes: FlushingInodesGuard<'a>,
    pub(super) size_class: UploadSizeClass,
    pub(super) uploads: Vec<PlannedUpload>,
    /// The flush result of each inode in this batch. A result is `Skipped` until the inode's flush
    /// has ended.
    pub(super) results: HashMap<InodeId, FlushResult>,
}

impl UploadBatch<'_> {
    /// Marks the inodes that have no result yet as failed.
    pub(super) fn fail_unfinished(&mut self, why: &str) {
        for inode in &self.flushing_inodes.1 {
            if let Some(result @ FlushResult::Skipped) = self.results.get_mut(inode) {
                *result = FlushResult::failed(why);
            }
        }
    }
}

impl Flusher {
    pub(super) fn active_node_count(&self) -> usize {
        let count =
            |map: &ClusterMap| map.nodes.iter().filter(|n| n.state == NodeState::Active).count();
        self.cluster_map().map_or(0, |map| count(&map))
    }

    /// Returns how many S3 requests the leader itself sends at once for one flush batch. All
    /// batches together may use the setting `concurrency`.
    pub(super) fn leader_requests_per_batch(&self) -> usize {
        self.config.bucket.concurrency.div_ceil(CONCURRENT_FLUSH_BATCHES_MAX).max(1)
    }

    /// Runs several batches of large uploads concurrently, with a separate concurrency limit for
    /// each size class. Calls `ended` with each batch's results as soon as that batch finishes.
    /// Returns all results.
    pub(super) async fn run_large_upload_batches(
        &self,
        batches: Vec<UploadBatch<'_>>,
        ended: &(impl Fn(&[(InodeId, FlushResult)]) + Sync),
    ) -> Vec<(InodeId, FlushResult)> {
        let mut lanes: HashMap<UploadSizeClass, Vec<BoxFuture<'_, _>>> = HashMap::new();
        for batch in batches {
            lanes.entry(batch.size_class).or_default().push(Box::pin(self.run_upload_batch(batch)));
        }
        let mut running = futures::stream::SelectAll::new();
        for (size_class, lane) in lanes {
            let limit = size_class.concurrent_uploads_max(self.active_node_count());
            running.push(futures::stream::iter(lane).buffer_unordered(limit));
        }
        let mut all = Vec::new();
        while let Some(results) = running.next().await {
            ended(&results);
            all.extend(results);
            // The finished uploads have freed capacity, so the flush loop can start more large
            // files.
            self.loop_wakeups.flush_due.notify_one();
        }
        all
    }

    /// Uploads a batch of files to S3, commits the outcomes to the Raft log, and returns each
    /// inode's result. Afterwards the inodes are no longer marked as being flushed.
    pub(super) async fn run_upload_batch(
        &self,
        mut batch: UploadBatch<'_>,
    ) -> Vec<(InodeId, FlushResult)> {
        let uploads = std::mem::take(&mut batch.uploads);
        if let Err(e) = self.upload_objects_and_commit(uploads, &mut batch.results).await {
            batch.fail_unfinished(&e.to_string());
        }
        for result in batch.results.values() {
            match result {
                FlushResult::Done(bytes) => {
                    increment_counter(&self.event_counters.flushed_inodes);
                    self.event_counters.flushed_bytes.fetch_add(*bytes, Ordering::Relaxed);
                }
                FlushResult::Failed(..) | FlushResult::Refused(_) => {
                    increment_counter(&self.event_counters.flush_failures)
                }
                _ => {}
            }
        }
        batch.results.into_iter().collect()
    }

    /// Saves the unflushed writes of a file whose previous S3 object is lost. A complete object
    /// can't be written without the old one. So each dirty range is uploaded as its own object,
    /// `name.conflict-<id>/<offset>-<length>`. Commits the result to the Raft log (R36).
    async fn rescue_dirty_ranges_and_log_result(
        &self,
        plan: &ObjectUploadPlan,
        sealed: &SealedGenerationRanges,
    ) -> FsResult<FlushResult> {
        let map = self.cluster_map()?;
        let rescue: BoxFuture<'_, _> = Box::pin(self.rescue_dirty_ranges_to_s3(plan, sealed, &map));
        match rescue.await {
            Ok(uploaded_ranges) => {
                let bytes = uploaded_ranges.iter().map(|r| r.length).sum();
                let (inode, sealed_generation) = (plan.inode, plan.write_generation);
                let rescue = DirtyRangeRescueReport { inode, sealed_generation, uploaded_ranges };
                self.submit_server_command(Command::Rescued(rescue)).await?;
                Ok(FlushResult::Done(bytes))
            }
            Err(why) => {
                self.submit_server_command(Command::FlushAbort(vec![plan.inode])).await?;
                Ok(match self.lacks_data_node(plan.inode) {
                    true => FlushResult::Failed(FailureCause::NoDataNode, why),
                    false => FlushResult::failed(why),
                })
            }
        }
    }

    /// Performs `uploads`, and commits their outcomes to the Raft log as they arrive.
    async fn upload_objects_and_commit(
        &self,
        uploads: Vec<PlannedUpload>,
        results: &mut HashMap<InodeId, FlushResult>,
    ) -> FsResult<()> {
        let mut plans = Vec::with_capacity(uploads.len());
        for PlannedUpload { plan, sealed_ranges, is_dirty_range_rescue } in uploads {
            if is_dirty_range_rescue {
                results.insert(
                    plan.inode,
                    self.rescue_dirty_ranges_and_log_result(&plan, &sealed_ranges).await?,
                );
            } else {
                plans.push((plan, sealed_ranges));
            }
        }
        if plans.is_empty() {
            return Ok(());
        }
        let map = self.cluster_map()?;
        let map = &map;
        self.warm_nodes_with_inline_data(&plans, map).await;
        let mut work: Vec<BoxFuture<'_, Vec<(ObjectUploadPlan, S3UploadOutcome)>>> = Vec::new();
        let (mut puts, mut settled) = (Vec::new(), Vec::new());
        let plans = futures::stream::iter(plans)
            .map(|(plan, sealed)| async move {
                (Box::pin(self.settle_upload_if_protected(&plan)).await, plan, sealed)
            })
            .buffered(self.leader_requests_per_batch());
        for (outcome, plan, sealed) in plans.collect::<Vec<_>>().await {
            if let Some(outcome) = outcome {
                settled.push((plan, outcome));
                continue;
            }
            match plan.upload_method() {
                _ if self.is_dir_marker_without_metadata(&plan) => {
                    work.push(Box::pin(async move {
                        let outcome = self.put_dir_marker_without_metadata(&plan).await;
                        vec![(plan, outcome)]
                    }))
                }
                UploadMethod::LeaderPut => work.push(Box::pin(async move {
                    let outcome = outcome_of(self.put_object_from_leader(&plan).await);
                    vec![(plan, outcome)]
                })),
                UploadMethod::Copy => work.push(Box::pin(async move {
                    let outcome = outcome_of(self.copy_backing_object_in_s3(&plan).await);
                    vec![(plan, outcome)]
                })),
                UploadMethod::Multipart => work.push(Box::pin(async move {
                    let outcome = self.upload_object_in_parts(&plan, &sealed, map).await;
                    vec![(plan, outcome)]
                })),
                UploadMethod::Put => puts.push(plan),
            }
        }
        let mut by_core: BTreeMap<_, Vec<(ObjectUploadPlan, PutObject)>> = BTreeMap::new();
        let mut items = futures::stream::iter(puts)
            .map(|plan| async move { (self.build_put_request(&plan, map).await, plan) })
            .buffered(self.leader_requests_per_batch());
        while let Some((item, plan)) = items.next().await {
            match item {
                Ok((core, item)) => by_core.entry(core).or_default().push((plan, item)),
                Err(outcome) => settled.push((plan, outcome)),
            }
        }
        drop(items);
        if !settled.is_empty() {
            work.push(Box::pin(async move { settled }));
        }
        // The leader and each core have a queue of their own, so all of them work at once (R216).
        let mut running = futures::stream::SelectAll::new();
        running
            .push(futures::stream::iter(work).buffer_unordered(self.leader_requests_per_batch()));
        for (core, items) in by_core {
            let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
            for batch in split_into_upload_rpcs(items) {
                calls.push(Box::pin(self.put_on_node_and_measure_bandwidth(map, core, batch)));
            }
            running.push(futures::stream::iter(calls).buffer_unordered(UPLOAD_RPCS_PER_CORE_MAX));
        }
        // The uploads must be polled during a commit. An upload may hold a permit for S3, and the
        // commit may need that permit for a HEAD.
        let (sender, outcomes) = futures::channel::mpsc::unbounded();
        let uploads = running.map(Ok).forward(sender);
        futures::join!(uploads, self.commit_outcomes_in_batches(outcomes, results)).1
    }

    /// Commits the outcomes of uploads to the Raft log as they arrive, several in one command.
    async fn commit_outcomes_in_batches(
        &self,
        mut outcomes: UnboundedReceiver<Vec<(ObjectUploadPlan, S3UploadOutcome)>>,
        results: &mut HashMap<InodeId, FlushResult>,
    ) -> FsResult<()> {
        let mut commit_result = Ok(());
        while let Some(mut ended) = outcomes.next().await {
            let more =
                outcomes.by_ref().take_until(tokio::time::sleep(UPLOAD_RESULT_BATCHING_DELAY));
            ended.extend(more.concat().await);
            if let Err(e) = self.commit_upload_outcomes(ended, results).await {
                // This leader can't commit any more. The next leader looks up the uploads' outcomes
                // in S3.
                commit_result = Err(e);
            }
        }
        commit_result
    }

    /// Asks a data node to upload a batch of files to S3, and returns their outcomes.
    async fn put_on_node_and_measure_bandwidth(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        batch: Vec<(ObjectUploadPlan, PutObject)>,
    ) -> Vec<(ObjectUploadPlan, S3UploadOutcome)> {
        let (plans, items): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let begun = Instant::now();
        let Some(outcomes) = self.send_put_objects_rpc(map, core, items).await else {
            return plans.into_iter().map(|plan| (plan, S3UploadOutcome::Ambiguous)).collect();
        };
        if plans.iter().any(|plan| object_length_of(plan) > SMALL_PUT_BYTES_MAX) {
            let stored = plans.iter().zip(&outcomes).map(|(plan, outcome)| match outcome {
                S3UploadOutcome::Stored { .. } => object_length_of(plan),
                _ => 0,
            });
            self.record_upload_speed(stored.sum(), begun.elapsed());
        } else if plans.iter().any(|plan| object_length_of(plan) > SOCKET_BUFFER_BYTES_MIN) {
            let bytes_max = &self.flush_tracker.short_lived_put_bytes_max;
            if begun.elapsed() >= SLOW_SMALL_PUTS_DURATION {
                bytes_max.store(SOCKET_BUFFER_BYTES_MIN, Ordering::Relaxed);
            } else if begun.elapsed() < SLOW_UPLOAD_DURATION
                && outcomes.iter().all(|outcome| matches!(outcome, S3UploadOutcome::Stored { .. }))
            {
                bytes_max.fetch_max(SMALL_PUT_BYTES_MAX, Ordering::Relaxed);
            }
        }
        plans.into_iter().zip(outcomes).collect()
    }

    /// Updates `short_lived_put_bytes_max` after a data node has stored `bytes` of large uploads.
    pub(super) fn record_upload_speed(&self, bytes: u64, took: Duration) {
        let is_fast = bytes as f64 >= FAST_S3_LINK_BYTES_PER_S * took.as_secs_f64();
        let bytes_max = &self.flush_tracker.short_lived_put_bytes_max;
        if is_fast {
            bytes_max.store(u64::MAX, Ordering::Relaxed);
        } else if took >= SLOW_UPLOAD_DURATION {
            bytes_max.fetch_min(SMALL_PUT_BYTES_MAX, Ordering::Relaxed);
        }
    }

    /// Whether a failed PUT may have been refused because its signature had expired. Only a
    /// signature that is valid for a few seconds is considered. To be safe, returns `true` as soon
    /// as a quarter of that time has passed.
    fn is_put_signature_near_expiry(&self, plan: &ObjectUploadPlan) -> bool {
        let times =
            plan.put_signature_expires_at_unix_s.zip(self.bucket_of(&plan.key).server_time_s());
        times.is_some_and(|(expires_s, now_s)| {
            now_s + SHORT_LIVED_PUT_SIGNATURE_TTL_S * 3 / 4 > expires_s
        })
    }

    async fn commit_upload_outcomes(
        &self,
        ended: Vec<(ObjectUploadPlan, S3UploadOutcome)>,
        results: &mut HashMap<InodeId, FlushResult>,
    ) -> FsResult<()> {
        let mut resolved = futures::stream::iter(ended)
            .map(|(plan, mut outcome)| async move {
                let (mut result, may_land) = self.resolve_upload_outcome(&plan, &mut outcome).await;
                let is_refused = matches!(outcome, S3UploadOutcome::Refused(_));
                if is_refused && self.may_wait_for_folder_blob(&plan) {
                    self.trigger_s3_deletes_now();
                    let why = "it waits until the old directory of its name has left the bucket";
                    outcome = S3UploadOutcome::Failed(why.to_owned());
                    result = S3MutationResult::Failed(why.to_owned());
                }
                let stopped = match outcome {
                    S3UploadOutcome::Refused(_) => {
                        Box::pin(self.explain_refused_upload(&plan, &mut result)).await
                    }
                    _ => None,
                };
                (plan, outcome, result, may_land, stopped)
            })
            .buffer_unordered(self.leader_requests_per_batch());
        let (mut outcomes, mut lost_replies) = (Vec::new(), Vec::new());
        let (mut without_base, mut contested) = (Vec::new(), Vec::new());
        let mut stopped_uploads = Vec::new();
        while let Some((plan, outcome, result, may_land, stopped)) = resolved.next().await {
            let is_stopped = stopped.is_some();
            stopped_uploads.extend(stopped);
            if may_land {
                lost_replies.push(self.make_lost_s3_reply_record(
                    &plan.key,
                    plan.request_nonce,
                    plan.put_signature_expires_at_unix_s.map(|_| LATE_PUT_EFFECT_DELAY_MAX_MS),
                ));
            }
            let flushed = match &outcome {
                // No operator is needed.
                S3UploadOutcome::Refused(why) if is_stopped => FlushResult::failed(why.clone()),
                S3UploadOutcome::Refused(why) => FlushResult::Refused(why.clone()),
                S3UploadOutcome::BaseGone if self.has_own_flush_replaced_base(&plan) => {
                    FlushResult::Skipped
                }
                S3UploadOutcome::Failed(_) if self.departures.contains(plan.inode) => {
                    FlushResult::Skipped
                }
                S3UploadOutcome::Failed(why) if self.lacks_data_node(plan.inode) => {
                    FlushResult::Failed(FailureCause::NoDataNode, why.clone())
                }
                S3UploadOutcome::Failed(why) if self.is_put_signature_near_expiry(&plan) => {
                    let why = format!("{why}; the next attempt gets more time");
                    FlushResult::Failed(FailureCause::SignatureExpired, why)
                }
                _ => FlushResult::of_upload(&result, object_length_of(&plan)),
            };
            results.insert(plan.inode, flushed);
            if outcome == S3UploadOutcome::BaseGone
                || matches!(result, S3MutationResult::Foreign(_)) && !is_stopped
            {
                let base =
                    plan.layout_before_flush.backing_object.as_ref().map(|base| base.key.clone());
                let source =
                    base.filter(|key| outcome == S3UploadOutcome::BaseGone && *key != plan.key);
                contested.push((plan.inode, plan.key.clone(), source));
            }
            outcomes.push(FlushOutcome {
                inode: plan.inode,
                write_generation: plan.write_generation,
                request_nonce: plan.request_nonce,
                result,
            });
            if outcome == S3UploadOutcome::BaseGone {
                without_base.push(plan);
            }
        }
        drop(resolved);
        // First commit to the Raft log which S3 requests got no reply, and only then the flush
        // results. Otherwise the state machine could treat a key's content as final while S3 may
        // still apply such a request (R33).
        self.persist_lost_s3_replies(lost_replies).await?;
        self.submit_server_command(Command::FlushCommit(outcomes)).await?;
        for plan in &without_base {
            if let Err(e) = self.reconcile_missing_backing_object(plan).await {
                tracing::debug!(inode = %plan.inode, error = %e, "looking up a base object failed");
            }
        }
        contested.into_iter().for_each(|(inode, key, source)| {
            self.record_s3_write_conflict_if_any(inode, &key, source)
        });
        self.finish_stopped_uploads(stopped_uploads).await
    }
}

/// Splits PUTs into calls of at most [`FILES_PER_UPLOAD_RPC_MAX`] items and
/// [`BYTES_PER_UPLOAD_RPC_MAX`] bytes. An item that counts as more bytes than that gets a call of
/// its own.
fn split_into_upload_rpcs(
    items: Vec<(ObjectUploadPlan, PutObject)>,
) -> Vec<Vec<(ObjectUploadPlan, PutObject)>> {
    let mut all = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for item in items {
        let size = item.1.size
            + u64::from(item.0.layout_before_flush.inline_data_bytes)
                * INLINE_DATA_RPC_SIZE_MULTIPLIER;
        if !batch.is_empty()
            && (batch.len() >= FILES_PER_UPLOAD_RPC_MAX || bytes + size > BYTES_PER_UPLOAD_RPC_MAX)
        {
            all.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        bytes += size;
        batch.push(item);
    }
    if !batch.is_empty() {
        all.push(batch);
    }
    all
}
