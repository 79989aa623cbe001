//! Uploads a group of files that have flush plans, and commits the outcomes (PROTOCOL §3).
//!
//! An upload group is the part of a flush batch that is in one lane, or size class (`lanes.rs`).
//! The group's PUTs share calls to the data nodes' cores, and its outcomes share Raft log entries.
//! `store.rs` executes a single plan.

use super::Flusher;
use super::flusher::{ClaimedInodes, FlushResult};
use super::lanes::{CONCURRENT_MULTIPARTS_MAX, UploadLane};
use super::store::object_length_of;
use crate::base::count;
use crate::nodes::seal::SealResult;
use ebb_dataplane_protocol::control::{PutObject, StoreOutcome};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, InodeId};
use ebb_metaplane_protocol::flush::*;
use ebb_metaplane_protocol::{Command, FsResult};
use futures::StreamExt;
use futures::future::BoxFuture;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Maximum number of files, and of their bytes, in one `PutObjects` call to a data node.
const PUT_CALL_FILES_MAX: usize = 32;
const PUT_CALL_BYTES_MAX: u64 = 32 << 20;
/// Each byte of inline data counts this many times towards [`PUT_CALL_BYTES_MAX`]. Inline data
/// travels in the request itself, which has 256 KiB at most.
const PUT_CALL_BYTES_PER_INLINE_BYTE: u64 = 512;
/// Maximum number of uploads of one upload group in flight. A `PutObjects` call counts as one
/// upload.
pub(super) const UPLOADS_IN_FLIGHT_MAX: usize = 16;
/// The outcome of an upload waits this long for more outcomes of the same upload group, so that one
/// Raft log entry commits them all.
const OUTCOME_BATCHING_DELAY: Duration = Duration::from_millis(500);
/// The suffix of an error text which means that the next PUT must not have a short-lived signature.
pub(super) const SIGNATURE_EXPIRED_ERROR_SUFFIX: &str = "; the next attempt gets more time";
/// The upload speed in bytes per second from which the link to S3 counts as fast. A proxy may hold
/// a PUT until it has the whole body, and on a slow link a short-lived signature expires meanwhile.
/// So large PUTs get such a signature only on a fast link, or if no more than one stripe is sent in
/// all.
const FAST_LINK_BYTES_PER_S: f64 = 8e6;

/// One upload to make: the plan of the object, and the dirty byte ranges that the data nodes
/// reported when they sealed the file.
pub(super) struct PlannedUpload {
    pub(super) plan: StorePlan,
    pub(super) sealed: SealResult,
    /// The S3 object with the file's clean bytes is lost, so only the dirty ranges are uploaded, as
    /// separate objects (R36).
    pub(super) is_rescue: bool,
}

/// The uploads of one flush batch that are in the same lane (size class). Their inodes are released
/// together.
pub(super) struct UploadGroup<'a> {
    pub(super) claim: ClaimedInodes<'a>,
    pub(super) lane: UploadLane,
    pub(super) uploads: Vec<PlannedUpload>,
    /// The flush outcome of each inode of this upload group. An outcome is `Skipped` until the
    /// inode's flush has ended.
    pub(super) results: HashMap<InodeId, FlushResult>,
    /// No other flush batch runs, and this batch uploads at most one stripe of bytes. Its PUTs may
    /// then have short-lived signatures even on a slow link ([`FAST_LINK_BYTES_PER_S`]).
    pub(super) is_small_and_alone: bool,
}

impl UploadGroup<'_> {
    /// Marks the inodes that have no result yet as failed.
    pub(super) fn fail_unfinished(&mut self, why: &str) {
        for inode in &self.claim.1 {
            if let Some(result @ FlushResult::Skipped) = self.results.get_mut(inode) {
                *result = FlushResult::Failed(why.to_owned());
            }
        }
    }
}

impl Flusher {
    /// Runs the groups of large uploads of a flush batch. Calls `ended` with the results of each
    /// upload group as it finishes.
    pub(super) async fn upload_large_groups(
        &self,
        groups: Vec<UploadGroup<'_>>,
        ended: &(impl Fn(&[(InodeId, FlushResult)]) + Sync),
    ) -> Vec<(InodeId, FlushResult)> {
        let mut lanes: HashMap<UploadLane, Vec<BoxFuture<'_, _>>> = HashMap::new();
        for group in groups {
            lanes.entry(group.lane).or_default().push(Box::pin(self.upload_group(group)));
        }
        let mut running = futures::stream::SelectAll::new();
        for lane in lanes.into_values() {
            running.push(futures::stream::iter(lane).buffer_unordered(CONCURRENT_MULTIPARTS_MAX));
        }
        let mut all = Vec::new();
        while let Some(results) = running.next().await {
            ended(&results);
            all.extend(results);
            // The finished uploads have freed capacity, so the flush loop can start more large
            // files.
            self.wakes.flush_due.notify_one();
        }
        all
    }

    /// Uploads the files of an upload group, commits the outcomes, and releases the inodes for
    /// other flushes.
    pub(super) async fn upload_group(
        &self,
        mut group: UploadGroup<'_>,
    ) -> Vec<(InodeId, FlushResult)> {
        let stores = std::mem::take(&mut group.uploads);
        if let Err(e) =
            self.upload_and_commit(stores, group.is_small_and_alone, &mut group.results).await
        {
            group.fail_unfinished(&e.to_string());
        }
        for result in group.results.values() {
            match result {
                FlushResult::Done(bytes) => {
                    count(&self.counts.flushed_inodes);
                    self.counts.flushed_bytes.fetch_add(*bytes, Ordering::Relaxed);
                }
                FlushResult::Failed(_) | FlushResult::Refused(_) => {
                    count(&self.counts.flush_failures)
                }
                _ => {}
            }
        }
        group.results.into_iter().collect()
    }

    /// Uploads only the dirty ranges of a file, as separate objects, because the S3 object with the
    /// file's clean bytes is lost (R36).
    async fn rescue_and_commit(
        &self,
        plan: &StorePlan,
        sealed: &SealResult,
    ) -> FsResult<FlushResult> {
        let map = self.map()?;
        let rescue: BoxFuture<'_, _> = Box::pin(self.rescue_dirty_ranges(plan, sealed, &map));
        match rescue.await {
            Ok(ranges) => {
                let bytes = ranges.iter().map(|r| r.length).sum();
                let (inode, generation) = (plan.inode, plan.generation);
                let rescue = Rescue { inode, generation, ranges };
                self.submit_internal(Command::Rescued(rescue)).await?;
                Ok(FlushResult::Done(bytes))
            }
            Err(why) => {
                self.submit_internal(Command::FlushAbort(vec![plan.inode])).await?;
                Ok(FlushResult::Failed(why))
            }
        }
    }

    /// Uploads the objects of `stores`, and commits the outcomes to the Raft log as they arrive.
    async fn upload_and_commit(
        &self,
        stores: Vec<PlannedUpload>,
        is_small_and_alone: bool,
        results: &mut HashMap<InodeId, FlushResult>,
    ) -> FsResult<()> {
        let mut plans = Vec::with_capacity(stores.len());
        for PlannedUpload { plan, sealed, is_rescue } in stores {
            if is_rescue {
                results.insert(plan.inode, self.rescue_and_commit(&plan, &sealed).await?);
            } else {
                plans.push((plan, sealed));
            }
        }
        if plans.is_empty() {
            return Ok(());
        }
        let map = self.map()?;
        let map = &map;
        self.cache_inline_data(&plans, map).await;
        let mut work: Vec<BoxFuture<'_, Vec<(StorePlan, StoreOutcome)>>> = Vec::new();
        let mut puts = Vec::new();
        let may_be_short_lived =
            is_small_and_alone || self.flushes.is_link_fast.load(Ordering::Relaxed);
        for (mut plan, sealed) in plans {
            if !may_be_short_lived && object_length_of(&plan) > SHORT_LIVED_PUT_BYTES_MAX {
                plan.expires_s = None;
            }
            match plan.upload_method() {
                _ if self.is_marker_without_metadata(&plan) => work.push(Box::pin(async move {
                    let outcome = self.store_marker_without_metadata(&plan).await;
                    vec![(plan, outcome)]
                })),
                UploadMethod::LeaderPut => work.push(Box::pin(async move {
                    let outcome = self.store_from_leader(&plan).await;
                    vec![(plan, outcome)]
                })),
                UploadMethod::Copy => work.push(Box::pin(async move {
                    let outcome = self.store_copy(&plan).await;
                    vec![(plan, outcome)]
                })),
                UploadMethod::Multipart => work.push(Box::pin(async move {
                    let outcome = self.store_multipart(&plan, &sealed, map).await;
                    vec![(plan, outcome)]
                })),
                UploadMethod::Put => puts.push(plan),
            }
        }
        let mut by_core: BTreeMap<_, Vec<(StorePlan, PutObject)>> = BTreeMap::new();
        let mut settled = Vec::new();
        let mut items = futures::stream::iter(puts)
            .map(|plan| async move { (self.build_put_request(&plan, map).await, plan) })
            .buffered(UPLOADS_IN_FLIGHT_MAX);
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
        for (core, items) in by_core {
            for batch in split_into_put_calls(items) {
                work.push(Box::pin(self.put_through_core(map, core, batch)));
            }
        }
        let mut running =
            futures::stream::iter(work).buffer_unordered(UPLOADS_IN_FLIGHT_MAX).fuse();
        let mut failed = Ok(());
        while let Some(mut ended) = running.next().await {
            let more = running.by_ref().take_until(tokio::time::sleep(OUTCOME_BATCHING_DELAY));
            ended.extend(more.concat().await);
            if let Err(e) = self.commit_upload_outcomes(ended, results).await {
                // This leader can't commit any more. The next leader looks up the uploads' outcomes
                // in S3.
                failed = Err(e);
            }
        }
        failed
    }

    /// Asks a data node's core to send a batch of PUTs to S3, and records whether the link to S3
    /// was fast.
    async fn put_through_core(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        batch: Vec<(StorePlan, PutObject)>,
    ) -> Vec<(StorePlan, StoreOutcome)> {
        let (plans, items): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let begun = Instant::now();
        let Some(outcomes) = self.put_batch(map, core, items).await else {
            // The node may still be sending a PUT, so the signature's expiry doesn't limit when S3
            // applies it.
            let lost = |plan| (StorePlan { expires_s: None, ..plan }, StoreOutcome::Ambiguous);
            return plans.into_iter().map(lost).collect();
        };
        if plans.iter().any(|plan| object_length_of(plan) > SHORT_LIVED_PUT_BYTES_MAX)
            && outcomes.iter().all(|outcome| matches!(outcome, StoreOutcome::Stored { .. }))
        {
            let speed = plans.iter().map(object_length_of).sum::<u64>() as f64
                / begun.elapsed().as_secs_f64();
            self.flushes.is_link_fast.store(speed >= FAST_LINK_BYTES_PER_S, Ordering::Relaxed);
        }
        plans.into_iter().zip(outcomes).collect()
    }

    /// Whether a short-lived PUT has used a quarter of its signature's lifetime. If so, it may have
    /// failed for lack of time.
    fn is_signature_near_expiry(&self, plan: &StorePlan) -> bool {
        let times = plan.expires_s.zip(self.objects.bucket.server_time_s());
        times.is_some_and(|(expires_s, now_s)| now_s + SHORT_LIVED_PUT_S * 3 / 4 > expires_s)
    }

    async fn commit_upload_outcomes(
        &self,
        ended: Vec<(StorePlan, StoreOutcome)>,
        results: &mut HashMap<InodeId, FlushResult>,
    ) -> FsResult<()> {
        let mut resolved = futures::stream::iter(ended)
            .map(|(plan, mut outcome)| async move {
                let (result, may_land) = self.resolve_outcome(&plan, &mut outcome).await;
                (plan, outcome, result, may_land)
            })
            .buffer_unordered(UPLOADS_IN_FLIGHT_MAX);
        let (mut outcomes, mut doubts) = (Vec::new(), Vec::new());
        let (mut without_base, mut contested) = (Vec::new(), Vec::new());
        while let Some((plan, outcome, result, may_land)) = resolved.next().await {
            if may_land {
                doubts.push(self.unanswered_request_record(
                    plan.nonce,
                    plan.expires_s.map(|_| SHORT_LIVED_PUT_EFFECT_DELAY_MAX_MS),
                ));
            }
            let flushed = match &outcome {
                StoreOutcome::Refused(why) => FlushResult::Refused(why.clone()),
                StoreOutcome::Failed(why) if self.is_signature_near_expiry(&plan) => {
                    FlushResult::Failed(format!("{why}{SIGNATURE_EXPIRED_ERROR_SUFFIX}"))
                }
                _ => flush_result_of(&result, object_length_of(&plan)),
            };
            results.insert(plan.inode, flushed);
            if outcome == StoreOutcome::BaseGone || matches!(result, AttemptResult::Foreign(_)) {
                let base = plan.layout.backing.as_ref().map(|base| base.key.clone());
                let source =
                    base.filter(|key| outcome == StoreOutcome::BaseGone && *key != plan.key);
                contested.push((plan.inode, plan.key.clone(), source));
            }
            outcomes.push(FlushOutcome {
                inode: plan.inode,
                generation: plan.generation,
                nonce: plan.nonce,
                result,
            });
            if outcome == StoreOutcome::BaseGone {
                without_base.push(plan);
            }
        }
        drop(resolved);
        // The unanswered requests must be in the Raft log before the results, so that their keys
        // are never treated as settled while S3 may still apply a request (R33).
        self.commit_unanswered_requests(doubts).await?;
        self.submit_internal(Command::FlushCommit(outcomes)).await?;
        for plan in &without_base {
            if let Err(e) = self.check_base_object(plan).await {
                tracing::debug!(inode = %plan.inode, error = %e, "looking up a base object failed");
            }
        }
        contested
            .into_iter()
            .for_each(|(inode, key, source)| self.record_if_conflict(inode, &key, source));
        Ok(())
    }
}

fn flush_result_of(result: &AttemptResult, bytes: u64) -> FlushResult {
    match result {
        AttemptResult::Stored { .. } => FlushResult::Done(bytes),
        AttemptResult::Failed(why) => FlushResult::Failed(why.clone()),
        AttemptResult::Foreign(_) => {
            FlushResult::Failed("another program's object has its key; it gets another name".into())
        }
        AttemptResult::Missing | AttemptResult::Deleted => FlushResult::Failed(
            "another program deleted its object; the next flush stores it".into(),
        ),
        AttemptResult::LateObject(_) => FlushResult::Failed(
            "S3 applied an earlier, lost request; the next flush stores it again".into(),
        ),
        AttemptResult::Ambiguous => FlushResult::Failed("no reply from S3; a HEAD follows".into()),
    }
}

/// Splits PUTs into calls of at most [`PUT_CALL_FILES_MAX`] items and [`PUT_CALL_BYTES_MAX`] bytes.
fn split_into_put_calls(items: Vec<(StorePlan, PutObject)>) -> Vec<Vec<(StorePlan, PutObject)>> {
    let mut all = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for item in items {
        let size =
            item.1.size + u64::from(item.0.layout.inline_bytes) * PUT_CALL_BYTES_PER_INLINE_BYTE;
        if !batch.is_empty()
            && (batch.len() >= PUT_CALL_FILES_MAX || bytes + size > PUT_CALL_BYTES_MAX)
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
