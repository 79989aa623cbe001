//! Flushes dirty inodes to S3 (PROTOCOL R3–R10, R34–R37).
//!
//! A flush is triggered by an inode's age, an explicit request, the migration of a placement group,
//! or a shutdown. Inodes are flushed in batches of up to 200, several batches at once. An inode is
//! in one batch at a time. Each batch takes these steps:
//!
//! 1. Begin: record the start of the flush in the Raft log.
//! 2. Seal: the primaries refuse further writes of the current write generation.
//! 3. Plan: the state machine decides each object's key, and how to write the object.
//! 4. Upload the objects to S3.
//! 5. Commit: record the results in the Raft log.
//!
//! Large uploads continue on their own, so that they don't hold up the next batch (`lanes.rs`).
//! After a failure, an inode waits before its next attempt (`failures.rs`).

use super::Flusher;
use super::group::{PlannedUpload, UploadBatch};
use super::lanes::{FlushBatchPermit, UploadSizeClass};
use super::order::{Order, Turn};
use super::result::FlushResult;
use super::round::{DirtyQueueScan, FlushUrgency, InodesDueForFlush, VolumeOrTopLevelDir};
use super::tracker::{ActiveInodeFlush, FlushingInodesGuard};
use crate::base::StopSignal;
use crate::bucket::open::OpenBucket;
use crate::nodes::seal::{GenerationToSeal, SealedGenerationRanges};
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::flush::*;
use ebb_metaplane_protocol::{Command, FsResult, UnixNanos};
use ebb_namespace::{DirtyInode, FlushStage, StateReader};
use ebb_voter::raft::clock::now;
use ebb_voter::random_u128;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Maximum number of inodes in one flush batch. Applying each Raft command of a batch takes some
/// milliseconds, during which other requests wait.
pub(crate) const FLUSH_BATCH_INODES_MAX: usize = 200;
/// Maximum number of flush batches that one bucket's flush loop runs at once. A batch stops
/// counting when its small uploads have ended, even if large uploads still run.
pub(super) const CONCURRENT_FLUSH_BATCHES_MAX: usize = 4;
/// While a data node is running out of space, dirty data is flushed once it is this many ms old, if
/// the normal delay is longer. The delay isn't zero, because very new data is likely to be
/// overwritten and uploaded again.
const SPACE_PRESSURE_FLUSH_DELAY_MS: i64 = 1_000;
/// The same while no node is much more than half full. It is the default of the normal delay, so a
/// short burst that fits ends before its uploads compete with it.
const MILD_PRESSURE_FLUSH_DELAY_MS: i64 = 5_000;
/// How long one request for uploads without a delay holds. The controller repeats it.
const FLUSH_DELAY_SUSPENSION: Duration = Duration::from_secs(5);
/// The flush loop measures how long it spends reading the queue of dirty inodes, and then pauses
/// this many times as long. So a long queue takes at most a third of a processor.
const PAUSE_TO_QUEUE_READ_TIME_RATIO: u32 = 2;
/// Maximum length of a chain of inodes in which each inode needs the S3 key that the next inode's
/// object occupies.
const S3_KEY_DEPENDENCY_CHAIN_MAX: usize = 16;

/// A batch of inodes that are ready for upload to S3, grouped by upload size. Their content is
/// fixed for this flush, and the state machine has planned each upload.
struct PlannedFlushBatch<'a> {
    /// The flush's small uploads. `small_uploads.results` also has the results of the inodes that
    /// need no upload at all.
    small_uploads: UploadBatch<'a>,
    /// The flush's large uploads. All large PUTs share one `UploadBatch`, and each multipart upload
    /// has its own.
    large_upload_batches: Vec<UploadBatch<'a>>,
}

impl PlannedFlushBatch<'_> {
    /// Adds an upload to the `UploadBatch` for its size class. At first, `small_uploads` tracks all
    /// inodes of the flush. So for a large upload, the inode also moves from there to the other
    /// batch's `flushing_inodes` and `results`.
    fn add(&mut self, upload: PlannedUpload) {
        let (inode, small) = (upload.plan.inode, &mut self.small_uploads);
        let size_class = if upload.is_dirty_range_rescue {
            UploadSizeClass::PartUpload
        } else {
            UploadSizeClass::from_upload_plan(&upload.plan)
        };
        let flushes = small.flushing_inodes.0;
        flushes
            .lock_active_flushes()
            .entry(inode)
            .and_modify(|flush| flush.size_class = size_class);
        if size_class == UploadSizeClass::Small {
            return small.uploads.push(upload);
        }
        small.flushing_inodes.1.retain(|other| *other != inode);
        small.results.remove(&inode);
        let shared = self
            .large_upload_batches
            .iter()
            .position(|g| g.size_class == size_class && size_class == UploadSizeClass::LargePut);
        let at = shared.unwrap_or_else(|| {
            let flushing_inodes = FlushingInodesGuard(flushes, Vec::new());
            let (stores, results) = Default::default();
            self.large_upload_batches.push(UploadBatch {
                flushing_inodes,
                size_class,
                uploads: stores,
                results,
            });
            self.large_upload_batches.len() - 1
        });
        let batch = &mut self.large_upload_batches[at];
        batch.flushing_inodes.1.push(inode);
        batch.results.insert(inode, FlushResult::Skipped);
        batch.uploads.push(upload);
    }
}

impl Flusher {
    /// Makes closed files and deletes due at once, for [`FLUSH_DELAY_SUSPENSION`].
    pub(crate) fn suspend_flush_delay(&self) {
        *self.flush_tracker.delay_suspended_at.lock() = Some(Instant::now());
        self.loop_wakeups.flush_due.notify_one();
        self.trigger_s3_deletes_now();
    }

    pub(super) fn is_flush_delay_suspended(&self) -> bool {
        let suspended_at = *self.flush_tracker.delay_suspended_at.lock();
        suspended_at.is_some_and(|at| at.elapsed() < FLUSH_DELAY_SUSPENSION)
    }

    /// How long after its change a file is due for its upload, in ms.
    pub(super) fn flush_delay_ms(&self) -> u64 {
        if self.is_flush_delay_suspended() { 0 } else { self.config.timings.flush_after_ms }
    }

    /// The leader's loop that periodically flushes a bucket's due inodes, until `stop`.
    pub(crate) async fn run_flusher(self: &Arc<Self>, bucket: &Arc<OpenBucket>, stop: StopSignal) {
        let batch_permits = Arc::new(Semaphore::new(CONCURRENT_FLUSH_BATCHES_MAX));
        let tick = self.config.timings.idle_loop_interval();
        let mut scan = DirtyQueueScan::default();
        while !stop.is_stopped_after_wakeup(&bucket.flush_due, tick).await {
            // If the bucket is silent or lost, its flushes fail at once, which shows in the status.
            if !self.bucket_manager.can_upload_to(bucket)
                && !self.bucket_manager.must_give_way(bucket)
                && !bucket.is_lost()
            {
                continue;
            }
            scan = scan.into_next_pass(self.order_tracker().take_pulled_files(bucket.id()));
            if let Err(e) =
                self.spawn_flushes_of_due_inodes(bucket, &batch_permits, &mut scan, &stop).await
            {
                tracing::debug!(error = %e, "looking for inodes to flush failed; retrying");
            }
            if stop
                .is_stopped_after_sleep(
                    scan.time_spent_reading_queue * PAUSE_TO_QUEUE_READ_TIME_RATIO,
                )
                .await
            {
                return;
            }
        }
    }

    async fn spawn_flushes_of_due_inodes(
        self: &Arc<Self>,
        bucket: &Arc<OpenBucket>,
        batch_permits: &Arc<Semaphore>,
        scan: &mut DirtyQueueScan,
        stop: &StopSignal,
    ) -> FsResult<()> {
        let age = i64::try_from(self.flush_delay_ms()).unwrap_or(i64::MAX);
        loop {
            let before =
                |age_ms: i64| UnixNanos(now().0.saturating_sub(age_ms.saturating_mul(1_000_000)));
            let urgency = if self.flush_tracker.is_flushing_everything.load(Ordering::Acquire)
                || bucket.is_draining.load(Ordering::Relaxed)
            {
                FlushUrgency::All
            } else if self.node_manager.liveness.has_space_pressure() {
                let delay_ms = match self.node_manager.liveness.is_space_pressure_mild() {
                    true => MILD_PRESSURE_FLUSH_DELAY_MS,
                    false => SPACE_PRESSURE_FLUSH_DELAY_MS,
                };
                FlushUrgency::UnderPressure(before(age.min(delay_ms)))
            } else {
                FlushUrgency::Usual(before(age))
            };
            let Ok(batch_permit) = Arc::clone(batch_permits).acquire_owned().await else {
                return Ok(());
            };
            if stop.is_set() {
                return Ok(());
            }
            let InodesDueForFlush { dirty_inodes: due, inodes_to_reupload: again } =
                self.next_inodes_due_for_flush(bucket, scan, urgency).await?;
            if due.is_empty() {
                return Ok(());
            }
            let (flusher, is_full) = (Arc::clone(self), due.len() == FLUSH_BATCH_INODES_MAX);
            let (lacking, ready): (Vec<_>, Vec<_>) =
                due.iter().partition(|d| d.needs_attrs_from_s3);
            if !lacking.is_empty() {
                self.spawn_attr_fetch(
                    Arc::clone(bucket),
                    lacking.iter().map(|d| d.inode).collect(),
                );
            }
            if ready.is_empty() {
                continue;
            }
            let ready = Vec::from_iter(ready.iter().map(|d| d.inode));
            let [has_left_inodes, has_chain] =
                [&scan.has_left_inodes, &scan.has_chain].map(Arc::clone);
            tokio::spawn(async move {
                let ended = |inode, result: &FlushResult| {
                    // Without a backlog, a pass before the next tick would only find the few
                    // files that have waited for this batch, and give them a batch of their own.
                    let has_backlog =
                        has_left_inodes.load(Ordering::Relaxed) || urgency == FlushUrgency::All;
                    let has_more = is_full && has_backlog || has_chain.load(Ordering::Relaxed);
                    if has_more && matches!(result, FlushResult::Done(_)) {
                        flusher.loop_wakeups.flush_due.notify_one();
                    }
                    if matches!(result, FlushResult::Done(1..)) && again.contains(&inode) {
                        flusher.flush_tracker.upload_throttle.lock().start_cooldown_after_reupload(
                            inode,
                            now(),
                            &flusher.config.timings,
                        );
                    }
                };
                let permit = FlushBatchPermit::new(batch_permit);
                let results =
                    flusher.flush_by_size_class(ready, Order::Keep, Some(&permit), ended).await;
                let waiting =
                    results.into_iter().filter(|(_, r)| matches!(r, FlushResult::Waits(_)));
                let waiting = Vec::from_iter(waiting.map(|(inode, _)| inode));
                if matches!(urgency, FlushUrgency::UnderPressure(_)) && !waiting.is_empty() {
                    // A failure stays in the table of failures.
                    let _ = Box::pin(flusher.spill_in_shard_counting_failures(waiting)).await;
                }
            });
        }
    }

    /// Flushes inodes to S3. If an inode's key is still occupied by the object of another inode, as
    /// after a rename, flushes the occupant first.
    pub(crate) async fn flush_inodes_and_key_occupants(
        &self,
        inodes: Vec<InodeId>,
        order: Order,
    ) -> Vec<(InodeId, FlushResult)> {
        // A batch ends with its slowest upload, so it has only one bucket (R243).
        let mut batches = Vec::new();
        for (_, inodes) in self.group_by_bucket(&inodes) {
            batches.push(self.flush_by_size_class(inodes, order, None, |_, _| {}));
        }
        futures::future::join_all(batches).await.concat()
    }

    /// Flushes inodes to S3, with small and large uploads running side by side. If an inode's S3
    /// key still has the object of another, renamed inode, flushes that other inode first.
    ///
    /// Calls `ended` with each inode's result, as soon as the inode's `UploadBatch` has finished.
    ///
    /// `batch_permit` is the permit that limits how many batches the background flush loop runs at
    /// once. Other callers pass `None`.
    async fn flush_by_size_class(
        &self,
        inodes: Vec<InodeId>,
        order: Order,
        batch_permit: Option<&FlushBatchPermit>,
        ended: impl Fn(InodeId, &FlushResult) + Sync,
    ) -> Vec<(InodeId, FlushResult)> {
        let PlannedFlushBatch { small_uploads: small, large_upload_batches: large } =
            self.plan_flush_batch(inodes, order, batch_permit).await;
        let note = |results: &[(InodeId, FlushResult)]| {
            self.record_flush_results(results);
            results.iter().for_each(|(inode, result)| ended(*inode, result));
        };
        let small = async {
            let stored = self.run_upload_batch(small).await;
            let (mut blocked, mut results): (Vec<_>, Vec<_>) = stored
                .into_iter()
                .partition(|(_, result)| matches!(result, FlushResult::Blocked(_)));
            note(&results);
            for (inode, result) in &mut blocked {
                let FlushResult::Blocked(blocker) = result else { continue };
                *result = self
                    .flush_key_occupants_then_inode(*inode, *blocker, order, batch_permit)
                    .await;
            }
            note(&blocked);
            batch_permit.into_iter().for_each(FlushBatchPermit::release);
            results.append(&mut blocked);
            results
        };
        let (small, large) = futures::join!(small, self.run_large_upload_batches(large, &note));
        [small, large].concat()
    }

    /// Frees the S3 key of `inode`, and then flushes `inode`. The key still has the object of
    /// `blocker`, so `blocker` is flushed first, which moves that object away.
    ///
    /// The blocker's own key may be occupied too, so the last inode of such a chain is flushed
    /// first. If the chain is a cycle, or a blocker is unlinked or must wait (R280), the blocking
    /// object moves to a temporary key.
    async fn flush_key_occupants_then_inode(
        &self,
        inode: InodeId,
        blocker: Option<InodeId>,
        order: Order,
        batch_permit: Option<&FlushBatchPermit>,
    ) -> FlushResult {
        let refused_for = |occupant, why: &str| {
            let path = self.path_text(occupant);
            FlushResult::Refused(format!("the object of {path} has its key: {why}"))
        };
        let mut chain = vec![inode];
        let mut next = blocker;
        // Limit the number of flush attempts, because concurrent renames could keep occupying the
        // S3 keys that these inodes need. At the limit, `inode` is reported as blocked, and is
        // retried later.
        for _ in 0..S3_KEY_DEPENDENCY_CHAIN_MAX * 4 {
            let Some(at) = next else { break };
            let via_temporary = chain.contains(&at) || chain.len() >= S3_KEY_DEPENDENCY_CHAIN_MAX;
            let refused =
                self.flush_tracker.flush_failures.get(&at).filter(|f| f.cause.is_refusal());
            if let Some(failure) = refused.filter(|_| self.flush_tracker.is_inode_in_backoff(at)) {
                return refused_for(at, &failure.error_message);
            }
            let own_order = if via_temporary { Order::Spill } else { order };
            let result = self.flush_single_inode(at, own_order, batch_permit).await;
            match result {
                FlushResult::Refused(_) => {
                    self.record_flush_results(&[(at, result)]);
                    continue;
                }
                FlushResult::Blocked(Some(other)) if !via_temporary => {
                    chain.push(at);
                    next = Some(other);
                    continue;
                }
                // The blocking inode was skipped, as happens for an unlinked file that is still
                // open. Its object occupies an S3 key that another file needs, but has no new path
                // to move to. So move the object to a temporary key.
                FlushResult::Skipped | FlushResult::Waits(_) if !via_temporary => {
                    let moved = self.flush_single_inode(at, Order::Spill, batch_permit);
                    if let FlushResult::Refused(why) = moved.await {
                        return refused_for(at, &why);
                    }
                }
                _ => {}
            }
            // The inode that was just flushed should have freed its old S3 key. So next flush the
            // inode that was waiting for that key, which is the last one in `chain`. If the key is
            // still occupied, that flush returns `Blocked` again.
            match chain.pop() {
                Some(first) if chain.is_empty() => {
                    return self.flush_single_inode(first, order, batch_permit).await;
                }
                Some(waiting) => next = Some(waiting),
                None => break,
            }
        }
        FlushResult::Blocked(None)
    }

    async fn flush_single_inode(
        &self,
        inode: InodeId,
        order: Order,
        batch_permit: Option<&FlushBatchPermit>,
    ) -> FlushResult {
        if let Some(shard) = self.remote_shard_of_inode(inode) {
            // This inode's S3 object is in the way of another file's upload, but the inode was
            // renamed to another metadata shard. Only that shard can flush the inode, and so move
            // the object off its old key.
            let via_temporary = order == Order::Spill;
            return self.ask_shard_to_flush_renamed_inode(shard, inode, via_temporary).await;
        }
        let planned = self.plan_flush_batch(vec![inode], order, batch_permit).await;
        if let Some(batch_permit) =
            batch_permit.filter(|_| !planned.large_upload_batches.is_empty())
        {
            batch_permit.release();
        }
        let mut result = self.upload_planned_batch(planned).await;
        result.pop().map_or(FlushResult::Skipped, |(_, r)| r)
    }

    /// Flushes the given inodes to S3 as one batch for each bucket, and commits the results to the
    /// Raft log. Returns a result for each inode, in any order.
    pub(crate) async fn flush_batch(
        &self,
        inodes: Vec<InodeId>,
        order: Order,
    ) -> Vec<(InodeId, FlushResult)> {
        let mut batches = Vec::new();
        for (_, inodes) in self.group_by_bucket(&inodes) {
            batches.push(async move {
                let planned = self.plan_flush_batch(inodes, order, None).await;
                self.upload_planned_batch(planned).await
            });
        }
        futures::future::join_all(batches).await.concat()
    }

    /// Runs the steps of a flush before the upload:
    ///
    /// 1. Leaves out the inodes that must wait, and marks the others as being flushed.
    /// 2. Tells the primaries to keep the files' present content unchanged for the upload.
    /// 3. Gets each upload's plan from the state machine.
    ///
    /// `batch_permit` is the background flush loop's permit to run a batch; other callers pass
    /// `None`. With a permit, a file is skipped if too many uploads of its size class are running.
    async fn plan_flush_batch(
        &self,
        inodes: Vec<InodeId>,
        order: Order,
        batch_permit: Option<&FlushBatchPermit>,
    ) -> PlannedFlushBatch<'_> {
        // An error here means a damaged record. It is ignored, because the flush itself reports it.
        let expect = |r: StateReader<'_>, inode| -> FsResult<_> {
            let size_class = UploadSizeClass::estimate_from_inode_attrs(r, inode)?;
            let dirty = if size_class == UploadSizeClass::Small {
                None
            } else {
                r.begin_dirty_subtree_walk(inode)?.1
            };
            let tree = dirty.map(|dirty| VolumeOrTopLevelDir::containing_inode(r, &dirty));
            Ok((size_class, r.bucket_of_own_object(inode)?, tree))
        };
        let flush_of = |inode| {
            let expected =
                self.voter.read_local_state(|r| expect(r, inode)).ok().and_then(Result::ok);
            let (size_class, bucket, tree) =
                expected.unwrap_or((UploadSizeClass::Small, BucketId::FIRST, None));
            ActiveInodeFlush {
                started_at: Instant::now(),
                size_class,
                bucket,
                volume_or_top_level_dir: tree,
                lacks_data_node: false,
            }
        };
        let turns = self.check_turns(&inodes, order);
        let result_of = |inode| match turns.get(&inode) {
            Some(Turn::After(blocker)) => FlushResult::Waits(*blocker),
            _ => FlushResult::Skipped,
        };
        let may_go = |inode: &InodeId| {
            !matches!(turns.get(inode), Some(Turn::After(_))) && !self.departures.contains(*inode)
        };
        let expected = inodes.iter().copied().filter(may_go).map(|id| (id, flush_of(id))).collect();
        let mut small = UploadBatch {
            flushing_inodes: self
                .flush_tracker
                .mark_inodes_flushing(expected, batch_permit.map(|_| self.active_node_count())),
            size_class: UploadSizeClass::Small,
            uploads: Vec::new(),
            results: inodes.into_iter().map(|inode| (inode, result_of(inode))).collect(),
        };
        let mut uploads = Vec::new();
        let mut ready = Vec::new();
        for (bucket, inodes) in self.group_by_bucket(&small.flushing_inodes.1) {
            match self.bucket_manager.why_no_uploads_to(&bucket) {
                None => ready.extend(inodes),
                Some(why) => {
                    small
                        .results
                        .extend(inodes.iter().map(|id| (*id, FlushResult::failed(why.clone()))));
                }
            }
        }
        if !ready.is_empty() {
            match self.seal_inodes_and_plan_uploads(&ready, order, &turns, &mut small.results).await
            {
                Ok(planned) => uploads = planned,
                Err(e) => small.fail_unfinished(&e.to_string()),
            }
        }
        let mut planned =
            PlannedFlushBatch { small_uploads: small, large_upload_batches: Vec::new() };
        uploads.into_iter().for_each(|upload| planned.add(upload));
        planned
    }

    /// Sorts inodes by the buckets of their objects, and keeps their order otherwise.
    pub(crate) fn group_by_bucket(
        &self,
        inodes: &[InodeId],
    ) -> Vec<(Arc<OpenBucket>, Vec<InodeId>)> {
        let mut groups = BTreeMap::<BucketId, Vec<InodeId>>::new();
        let _ = self.voter.read_local_state(|r| {
            for inode in inodes {
                // The flush itself reports a damaged record.
                groups
                    .entry(r.bucket_of_own_object(*inode).unwrap_or_default())
                    .or_default()
                    .push(*inode);
            }
        });
        groups
            .into_iter()
            .map(|(id, inodes)| (self.bucket_manager.bucket_by_id(id), inodes))
            .collect()
    }

    async fn upload_planned_batch(
        &self,
        planned: PlannedFlushBatch<'_>,
    ) -> Vec<(InodeId, FlushResult)> {
        let large = self.run_large_upload_batches(planned.large_upload_batches, &|_| {});
        let (small, large) = futures::join!(self.run_upload_batch(planned.small_uploads), large);
        [small, large].concat()
    }

    /// Whether a file's PUT would probably outlast a short-lived signature. `written_end_offset` is
    /// the end of the writes that the data nodes have for this flush.
    fn is_large_on_slow_link(&self, inode: InodeId, written_end_offset: u64) -> bool {
        let size = || {
            let found = self.voter.read_local_state(|r| r.attr_and_is_incomplete(inode));
            found.ok().and_then(Result::ok).map_or(0, |(attr, _)| attr.size)
        };
        let bytes_max = self.flush_tracker.short_lived_put_bytes_max.load(Ordering::Relaxed);
        bytes_max < u64::MAX && size().max(written_end_offset) > bytes_max
    }

    /// Tells the primaries to accept no more writes for this flush of the inodes. Then asks the
    /// state machine how to write each S3 object.
    ///
    /// Returns the uploads to make. An inode that needs no upload gets its outcome in `results`.
    /// The caller has marked the inodes as being flushed.
    async fn seal_inodes_and_plan_uploads(
        &self,
        inodes: &[InodeId],
        order: Order,
        turns: &HashMap<InodeId, Turn>,
        results: &mut HashMap<InodeId, FlushResult>,
    ) -> FsResult<Vec<PlannedUpload>> {
        let via_temporary_key = order == Order::Spill;
        let begin = Command::FlushBegin { inodes: inodes.to_vec(), via_temporary_key };
        let tickets = self.submit_server_command(begin).await?.into_tickets()?;
        let to_seal: Vec<GenerationToSeal> = tickets
            .iter()
            .filter(|t| t.may_have_dirty_data)
            .map(|t| GenerationToSeal {
                inode: t.inode,
                write_generation: t.write_generation,
                write_offset_limit: t.write_offset_limit,
            })
            .collect();
        let mut sealed = if to_seal.is_empty() {
            HashMap::new()
        } else {
            self.node_manager.seal_file_generations(&to_seal).await?
        };
        let mut seals = Vec::with_capacity(tickets.len());
        let mut seal_results: HashMap<InodeId, SealedGenerationRanges> = HashMap::new();
        let mut aborted = Vec::new();
        // Choose when the uploads' signatures expire, by S3's clock. This must happen before the
        // requests are recorded in the Raft log.
        //
        // If a request gets no reply, a leader waits for one signature lifetime, starting at some
        // time after that record. With this order, the signature has certainly expired by then, and
        // S3 refuses the request.
        let mut expires_s = HashMap::new();
        for (bucket, inodes) in self.group_by_bucket(inodes) {
            let is_supported = bucket.probed_capabilities().short_lived_requests;
            if let Some(now_s) = bucket.server_time_s().filter(|_| is_supported) {
                let end_s = now_s + SHORT_LIVED_PUT_SIGNATURE_TTL_S;
                expires_s.extend(inodes.into_iter().map(|inode| (inode, end_s)));
            }
        }
        for t in &tickets {
            let found = match sealed.remove(&t.inode) {
                Some(Err(why)) => {
                    results.insert(t.inode, FlushResult::failed(why));
                    aborted.push(t.inode);
                    continue;
                }
                Some(Ok(found)) => found,
                None => SealedGenerationRanges::default(),
            };
            seals.push(WriteGenerationSealResult {
                inode: t.inode,
                sealed_generation: t.write_generation,
                has_dirty_data: !found.dirty_byte_ranges.is_empty(),
                written_end_offset: found.written_end_offset,
                request_nonce: random_u128(),
                put_signature_expires_at_unix_s: expires_s
                    .get(&t.inode)
                    .copied()
                    .filter(|_| self.flush_tracker.can_use_short_lived_signature(t.inode))
                    .filter(|_| !self.is_large_on_slow_link(t.inode, found.written_end_offset)),
                order_checked_at: match turns.get(&t.inode) {
                    Some(Turn::Now { checked_at }) => Some(*checked_at),
                    _ => None,
                },
            });
            seal_results.insert(t.inode, found);
        }
        if !aborted.is_empty() {
            self.event_counters.flush_aborts.fetch_add(aborted.len() as u64, Ordering::Relaxed);
            self.submit_server_command(Command::FlushAbort(aborted)).await?;
        }
        if seals.is_empty() {
            return Ok(Vec::new());
        }
        let order: Vec<InodeId> = seals.iter().map(|s| s.inode).collect();
        let plans = self.submit_server_command(Command::FlushSealed(seals)).await?.into_plans()?;
        let mut uploads = Vec::new();
        for (inode, plan) in order.into_iter().zip(plans) {
            let sealed_ranges = seal_results.remove(&inode).unwrap_or_default();
            match plan {
                FlushPlan::Clean => drop(results.insert(inode, FlushResult::Done(0))),
                FlushPlan::Gone => drop(results.insert(inode, FlushResult::Done(0))),
                FlushPlan::OutOfTurn(_) => {
                    results.insert(inode, FlushResult::Waits(None));
                }
                FlushPlan::Blocked { blocker } => {
                    results.insert(inode, FlushResult::Blocked(blocker));
                }
                FlushPlan::Rescue(plan) => {
                    uploads.push(PlannedUpload {
                        plan: *plan,
                        sealed_ranges,
                        is_dirty_range_rescue: true,
                    });
                }
                FlushPlan::Store(plan) => {
                    if plan.hard_link_version.is_some() {
                        self.bucket_of(&plan.key).link_lists.mark_outdated();
                    }
                    uploads.push(PlannedUpload {
                        plan: *plan,
                        sealed_ranges,
                        is_dirty_range_rescue: false,
                    });
                }
            }
        }
        Ok(uploads)
    }
}

/// Whether a dirty inode's flush may begin: no flush is in progress, and the data nodes have
/// applied all its truncates.
pub(crate) fn is_ready_to_flush(d: &DirtyInode) -> bool {
    d.stage == FlushStage::Dirty && !d.has_pending_truncates
}
