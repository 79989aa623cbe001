//! Flushes: dirty inodes to S3 (PROTOCOL §3, §9).
//!
//! Begin → seal → plan → store → commit, for batches of some hundred inodes, several batches at
//! once. A flush is triggered by age, an explicit request, a group that moves, or a shutdown. An
//! inode is in one batch at a time. After a failure it waits before the next attempt.

use super::Flusher;
use super::failures::{Cause, Failures};
use super::pace::Pace;
use super::round::{Due, Round, Urgency};
use super::store::length_of;
use super::uploads::Running;
use crate::base::{Stop, count};
use crate::nodes::seal::{Sealed, ToSeal};
use ebb_dataplane_protocol::control::{PutObject, StoreOutcome};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, InodeId, RUN_BYTES};
use ebb_metaplane_protocol::admin::Conflict;
use ebb_metaplane_protocol::flush::*;
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult, Time};
use ebb_namespace::{Change, DirtyInode, FlushStage};
use ebb_voter::raft::clock::now;
use ebb_voter::random;
use futures::StreamExt;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Inodes of one batch. Its commands take some milliseconds each, and other requests wait.
pub(crate) const BATCH_INODES: usize = 200;
/// Batches in flight at once.
const BATCHES_MAX: usize = 4;
/// Most files of one PutObjects call, and their bytes.
const PUT_ITEMS_MAX: usize = 32;
const PUT_BYTES_MAX: u64 = 32 << 20;
/// A body counts as so many times its bytes there. It is in the request, which has 256 KiB at most.
const BODY_WEIGHT: u64 = 512;
/// Most stores of one batch in flight (a PutObjects call counts as one).
pub(super) const STORES_MAX: usize = 16;
/// The outcome of a store waits so long for the others of its batch, to share their log entry.
const GATHER: Duration = Duration::from_millis(500);
/// While a node fills up, dirty data is flushed at this age in ms, if it isn't due before. Younger
/// data would probably be overwritten and stored again.
const PRESSED_AGE_MS: i64 = 1_000;
/// How often the failures are compared with the inodes.
const REVIEW_EVERY: Duration = Duration::from_secs(1);
/// The PUTs of an inode that has been failing for this long aren't brief any more.
const BRIEF_FOR: Duration = Duration::from_secs(60);
/// Ends the reason of a failure after which the next PUT isn't brief.
const BRIEF_FAILED: &str = "; the next attempt gets more time";
/// A proxy may hold a PUT until it has the whole body, and on a slow link a brief one expires
/// meanwhile. So large PUTs are brief only on a link that has shown this many bytes a second, or if
/// no more than [`RUN_BYTES`] are sent in all.
const FAST_LINK: f64 = 8e6;
/// Longest chain of names that wait for each other.
const CHAIN_MAX: usize = 16;

/// The inodes that this process is flushing, and those that failed.
#[derive(Debug)]
pub(crate) struct Flushes {
    /// With the time at which the flush of each began.
    active: Mutex<HashMap<InodeId, Instant>>,
    /// The count of stored files and upload steps, and when it was last seen to change.
    pub(super) progress: Mutex<(u64, Instant)>,
    pace: Mutex<Pace>,
    pub(crate) failures: Failures<InodeId>,
    /// The change of each inode when it failed.
    pub(super) failed_changes: Mutex<HashMap<InodeId, Change>>,
    /// Deletes that failed, and requests that are in doubt.
    pub(crate) key_failures: Failures<String>,
    /// A caller waits for the next round of work on keys.
    pub(super) keys_are_awaited: AtomicBool,
    pub(super) uploads: Running,
    /// The last conflicts, with their files, and when each was found.
    pub(super) conflicts: Mutex<VecDeque<(Conflict, InodeId, Instant)>>,
    batches: Arc<Semaphore>,
    /// Whether the last batch with a large PUT had the speed of [`FAST_LINK`].
    is_link_fast: AtomicBool,
    /// Everything dirty is flushed, whatever its age.
    pub(crate) all: AtomicBool,
}

impl Flushes {
    pub(crate) fn new() -> Self {
        Self {
            active: Mutex::default(),
            progress: Mutex::new((0, Instant::now())),
            pace: Mutex::default(),
            failures: Failures::default(),
            failed_changes: Mutex::default(),
            key_failures: Failures::default(),
            keys_are_awaited: AtomicBool::new(false),
            uploads: Running::default(),
            conflicts: Mutex::default(),
            batches: Arc::new(Semaphore::new(BATCHES_MAX)),
            is_link_fast: AtomicBool::new(false),
            all: AtomicBool::new(false),
        }
    }

    /// Forgets an earlier lead's failures and flush request. Its running flushes end by themselves.
    pub(crate) fn begin_lead(&self) {
        self.failures.retain(|_| false);
        self.key_failures.retain(|_| false);
        self.all.store(false, Ordering::Release);
    }

    /// Whether a flush runs, or isn't counted yet.
    pub(crate) fn is_busy(&self) -> bool {
        !self.active().is_empty()
    }

    pub(super) fn active(&self) -> MutexGuard<'_, HashMap<InodeId, Instant>> {
        self.active.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Claims those inodes that are not being flushed, and returns them.
    fn claim(&self, inodes: impl IntoIterator<Item = InodeId>) -> Vec<InodeId> {
        let mut active = self.active();
        let now = Instant::now();
        let mut claims =
            |id: &InodeId| !active.contains_key(id) && active.insert(*id, now).is_none();
        inodes.into_iter().filter(&mut claims).collect()
    }
    fn release(&self, inodes: &[InodeId]) {
        let mut active = self.active();
        for id in inodes {
            active.remove(id);
        }
    }
    pub(crate) fn is_active(&self, inode: InodeId) -> bool {
        self.active().contains_key(&inode)
    }
    pub(super) fn is_waiting(&self, inode: InodeId) -> bool {
        self.failures.is_waiting(&inode, std::time::Instant::now())
    }

    /// Whether an inode's next PUT may be brief: that is not what has made it fail.
    fn may_be_brief(&self, inode: InodeId) -> bool {
        let failure = self.failures.get(&inode);
        failure.is_none_or(|f| f.since.elapsed() < BRIEF_FOR && !f.why.ends_with(BRIEF_FAILED))
    }

    /// Makes all work that has failed due again, because a user asks for it.
    pub(crate) fn try_again(&self) {
        self.failures.try_again(|_| true);
        self.key_failures.try_again(|_| true);
    }
}

/// Releases the claimed inodes, however the flush ends.
struct Claim<'a>(&'a Flushes, Vec<InodeId>);
impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.release(&self.1);
    }
}

/// The outcome of a flush for one inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Flushed {
    /// S3 has what was dirty when the flush began. With the bytes uploaded.
    Done(u64),
    /// The flush failed, for this reason.
    Failed(String),
    /// S3 refuses the store until a person changes something, for this reason.
    Refused(String),
    /// Another inode's object is in the way.
    Blocked(Option<InodeId>),
    /// The inode was not dirty, or another flush has it.
    Skipped,
}

impl Flusher {
    /// The leader's flush loop.
    pub(crate) async fn run_flusher(self: &Arc<Self>, stop: Stop) {
        let tick = self.config.timings.tick();
        let mut reviewed = Instant::now();
        while !stop.wait(&self.wakes.flush, tick).await {
            if !self.objects.may_store() {
                continue;
            }
            if reviewed.elapsed() >= REVIEW_EVERY && self.review_failures().await.is_ok() {
                reviewed = Instant::now();
            }
            if let Err(e) = self.flush_due(&stop).await {
                tracing::debug!(error = %e, "looking for inodes to flush failed; retrying");
            }
        }
    }

    async fn flush_due(self: &Arc<Self>, stop: &Stop) -> FsResult<()> {
        let age = i64::try_from(self.config.timings.flush_after_ms).unwrap_or(i64::MAX);
        let mut round = Round::default();
        loop {
            let before =
                |age_ms: i64| Time(now().0.saturating_sub(age_ms.saturating_mul(1_000_000)));
            let urgency = if self.flushes.all.load(Ordering::Acquire) {
                Urgency::All
            } else if self.nodes.liveness.pressed() {
                Urgency::Pressed(before(age.min(PRESSED_AGE_MS)))
            } else {
                Urgency::Usual(before(age))
            };
            let Ok(slot) = Arc::clone(&self.flushes.batches).acquire_owned().await else {
                return Ok(());
            };
            if stop.is_set() {
                return Ok(());
            }
            let Due { inodes: due, stored_again: again } =
                self.next_due(&mut round, urgency).await?;
            if due.is_empty() {
                return Ok(());
            }
            let ready: Vec<InodeId> = due.iter().filter(|d| is_ready(d)).map(|d| d.inode).collect();
            let attrs: Vec<InodeId> =
                due.iter().filter(|d| d.needs_attrs).map(|d| d.inode).collect();
            let (flusher, is_full) = (Arc::clone(self), due.len() == BATCH_INODES);
            tokio::spawn(async move {
                let _slot = slot;
                flusher.load_attributes(attrs).await;
                let ready = ready.into_iter().filter(|id| !flusher.flushes.is_waiting(*id));
                for (inode, result) in flusher.flush_with_blockers(ready.collect()).await {
                    if is_full && matches!(result, Flushed::Done(_)) {
                        // The round may have left inodes for the next one.
                        flusher.wakes.flush.notify_one();
                    }
                    if matches!(result, Flushed::Done(1..)) && again.contains(&inode) {
                        flusher.flushes.pace().stored_again(inode, now(), &flusher.config.timings);
                    }
                }
            });
        }
    }

    /// Completes the attributes of inodes before their flush. Returns those for which that failed.
    pub(crate) async fn load_attributes(&self, inodes: Vec<InodeId>) -> Vec<(InodeId, Flushed)> {
        let Err(error) = self.objects.hydrate(inodes.clone()).await else { return Vec::new() };
        if !matches!(error, FsError::S3Refused(_)) {
            let failed = inodes.into_iter().map(|id| (id, Flushed::Failed(error.to_string())));
            let failed: Vec<_> = failed.collect();
            self.note(&failed);
            return failed;
        }
        // The refusal may concern only one object.
        let alone = |inode| async move {
            match self.objects.hydrate(vec![inode]).await.err()? {
                FsError::S3Refused(why) => Some((inode, Flushed::Refused(why))),
                e => Some((inode, Flushed::Failed(e.to_string()))),
            }
        };
        let results = futures::stream::iter(inodes).map(alone).buffer_unordered(STORES_MAX);
        let failed: Vec<_> = results.filter_map(std::future::ready).collect().await;
        self.note(&failed);
        failed
    }

    /// Flushes inodes. If another inode's object is in the way, that inode is flushed first.
    pub(crate) async fn flush_with_blockers(
        &self,
        inodes: Vec<InodeId>,
    ) -> Vec<(InodeId, Flushed)> {
        let mut results = self.flush_batch(inodes, false).await;
        for (inode, result) in &mut results {
            let Flushed::Blocked(blocker) = result else { continue };
            *result = self.unblock(*inode, *blocker).await;
        }
        self.note(&results);
        results
    }

    /// Flushes a chain of inodes that block each other, the last one first. In a cycle, or for an
    /// inode without a name, the blocking object moves to a temporary key.
    async fn unblock(&self, inode: InodeId, blocker: Option<InodeId>) -> Flushed {
        let mut chain = vec![inode];
        let mut next = blocker;
        // Other renames may keep blocking the key. After so many steps the inode waits.
        for _ in 0..CHAIN_MAX * 4 {
            let Some(at) = next else { break };
            let through_temporary = chain.contains(&at) || chain.len() >= CHAIN_MAX;
            let refused = self.flushes.failures.get(&at).filter(|f| f.cause != Cause::Passing);
            if let Some(failure) = refused.filter(|_| self.flushes.is_waiting(at)) {
                let (path, why) = (self.path_text(at), failure.why);
                return Flushed::Refused(format!("the object of {path} has its key: {why}"));
            }
            let result = self.flush_one(at, through_temporary).await;
            match result {
                Flushed::Refused(_) => {
                    self.note(&[(at, result)]);
                    continue;
                }
                Flushed::Blocked(Some(other)) if !through_temporary => {
                    chain.push(at);
                    next = Some(other);
                    continue;
                }
                // The blocker has no name to move to: it is an unlinked file that is still open.
                Flushed::Skipped if !through_temporary => {
                    self.flush_one(at, true).await;
                }
                _ => {}
            }
            // Retries the inode before it in the chain. If its key is taken, it is blocked again.
            match chain.pop() {
                Some(first) if chain.is_empty() => return self.flush_one(first, false).await,
                Some(waiting) => next = Some(waiting),
                None => break,
            }
        }
        Flushed::Blocked(None)
    }

    async fn flush_one(&self, inode: InodeId, via_temporary: bool) -> Flushed {
        if let Some(shard) = self.shard_of(inode) {
            // The blocker moved to another metadata shard, but its object is still at this shard's
            // key.
            return self.ask_for_way(shard, inode, via_temporary).await;
        }
        let mut result = self.flush_batch(vec![inode], via_temporary).await;
        result.pop().map_or(Flushed::Skipped, |(_, r)| r)
    }

    /// Flushes one batch, from begin to commit. Returns a result for each inode, in no order.
    pub(crate) async fn flush_batch(
        &self,
        inodes: Vec<InodeId>,
        via_temporary: bool,
    ) -> Vec<(InodeId, Flushed)> {
        if inodes.is_empty() {
            return Vec::new();
        }
        if !self.objects.may_store() {
            let not_owner = || Flushed::Failed("the cluster doesn't own the bucket now".into());
            return inodes.into_iter().map(|id| (id, not_owner())).collect();
        }
        let mut results: HashMap<InodeId, Flushed> =
            inodes.iter().map(|id| (*id, Flushed::Skipped)).collect();
        let claim = Claim(&self.flushes, self.flushes.claim(inodes));
        if let Err(e) = self.flush_claimed(&claim.1, via_temporary, &mut results).await {
            for id in &claim.1 {
                if results.get(id) == Some(&Flushed::Skipped) {
                    results.insert(*id, Flushed::Failed(e.to_string()));
                }
            }
        }
        for result in results.values() {
            match result {
                Flushed::Done(bytes) => {
                    count(&self.counts.flushed);
                    self.counts.flushed_bytes.fetch_add(*bytes, Ordering::Relaxed);
                }
                Flushed::Failed(_) | Flushed::Refused(_) => count(&self.counts.flush_failures),
                _ => {}
            }
        }
        results.into_iter().collect()
    }

    async fn flush_claimed(
        &self,
        inodes: &[InodeId],
        via_temporary: bool,
        results: &mut HashMap<InodeId, Flushed>,
    ) -> FsResult<()> {
        let begin = Command::FlushBegin { inodes: inodes.to_vec(), via_temporary };
        let reply = self.submit_internal(begin).await?;
        let CommandReply::Tickets(tickets) = reply else { return Err(misfit(&reply)) };
        let to_seal: Vec<ToSeal> = tickets
            .iter()
            .filter(|t| t.needs_seal)
            .map(|t| ToSeal {
                inode: t.inode,
                generation: t.generation,
                alloc_limit: t.alloc_limit,
            })
            .collect();
        let mut sealed =
            if to_seal.is_empty() { HashMap::new() } else { self.nodes.seal(&to_seal).await? };
        let mut seals = Vec::with_capacity(tickets.len());
        let mut extents: HashMap<InodeId, Sealed> = HashMap::new();
        let mut aborted = Vec::new();
        // Taken before the attempts are logged, so before any leader can give one of them up.
        let now_s = self.objects.bucket.server_time_s();
        let expires_s = now_s.filter(|_| self.objects.conditions().brief_requests);
        let expires_s = expires_s.map(|now_s| now_s + BRIEF_PUT_S);
        for t in &tickets {
            let found = match sealed.remove(&t.inode) {
                Some(Err(why)) => {
                    results.insert(t.inode, Flushed::Failed(why));
                    aborted.push(t.inode);
                    continue;
                }
                Some(Ok(found)) => found,
                None => Sealed::default(),
            };
            seals.push(SealedInode {
                inode: t.inode,
                generation: t.generation,
                has_data: !found.extents.is_empty(),
                high_water: found.high_water,
                nonce: random(),
                expires_s: expires_s.filter(|_| self.flushes.may_be_brief(t.inode)),
            });
            extents.insert(t.inode, found);
        }
        if !aborted.is_empty() {
            self.counts.flush_aborts.fetch_add(aborted.len() as u64, Ordering::Relaxed);
            self.submit_internal(Command::FlushAbort(aborted)).await?;
        }
        if seals.is_empty() {
            return Ok(());
        }
        let order: Vec<InodeId> = seals.iter().map(|s| s.inode).collect();
        let reply = self.submit_internal(Command::FlushSealed(seals)).await?;
        let CommandReply::Plans(plans) = reply else { return Err(misfit(&reply)) };
        let mut stores = Vec::new();
        for (inode, plan) in order.into_iter().zip(plans) {
            match plan {
                FlushPlan::Clean => drop(results.insert(inode, Flushed::Done(0))),
                FlushPlan::Gone => drop(results.insert(inode, Flushed::Done(0))),
                FlushPlan::Blocked { blocker } => {
                    results.insert(inode, Flushed::Blocked(blocker));
                }
                FlushPlan::Rescue(plan) => {
                    let sealed = extents.remove(&inode).unwrap_or_default();
                    let outcome = self.flush_ranges(&plan, &sealed).await?;
                    results.insert(inode, outcome);
                }
                FlushPlan::Store(plan) => {
                    stores.push((*plan, extents.remove(&inode).unwrap_or_default()));
                }
            }
        }
        self.store_all(stores, results).await
    }

    /// Stores the dirty ranges of a file whose clean bytes are lost (R36).
    async fn flush_ranges(&self, plan: &StorePlan, sealed: &Sealed) -> FsResult<Flushed> {
        let map = self.map()?;
        let rescue: futures::future::BoxFuture<'_, _> = Box::pin(self.rescue(plan, sealed, &map));
        match rescue.await {
            Ok(ranges) => {
                let bytes = ranges.iter().map(|r| r.length).sum();
                let (inode, generation) = (plan.inode, plan.generation);
                let rescue = Rescue { inode, generation, ranges };
                self.submit_internal(Command::Rescued(rescue)).await?;
                Ok(Flushed::Done(bytes))
            }
            Err(why) => {
                self.submit_internal(Command::FlushAbort(vec![plan.inode])).await?;
                Ok(Flushed::Failed(why))
            }
        }
    }

    /// Executes the plans, and commits the outcomes as they arrive.
    async fn store_all(
        &self,
        plans: Vec<(StorePlan, Sealed)>,
        results: &mut HashMap<InodeId, Flushed>,
    ) -> FsResult<()> {
        if plans.is_empty() {
            return Ok(());
        }
        let map = self.map()?;
        let map = &map;
        self.cache_bodies(&plans, map).await;
        let mut work: Vec<futures::future::BoxFuture<'_, Vec<(StorePlan, StoreOutcome)>>> =
            Vec::new();
        let mut puts = Vec::new();
        // No other batch runs, and this one is small: see `FAST_LINK`.
        let is_little = self.flushes.active().len() <= results.len()
            && plans.iter().map(|(plan, _)| length_of(plan)).sum::<u64>() <= RUN_BYTES;
        let is_quick = is_little || self.flushes.is_link_fast.load(Ordering::Relaxed);
        for (mut plan, sealed) in plans {
            if !is_quick && length_of(&plan) > BRIEF_PUT_BYTES_MAX {
                plan.expires_s = None;
            }
            match plan.way() {
                _ if self.is_bare_marker(&plan) => work.push(Box::pin(async move {
                    let outcome = self.store_bare_marker(&plan).await;
                    vec![(plan, outcome)]
                })),
                Way::Own => work.push(Box::pin(async move {
                    let outcome = self.store_own(&plan).await;
                    vec![(plan, outcome)]
                })),
                Way::Copy => work.push(Box::pin(async move {
                    let outcome = self.store_copy(&plan).await;
                    vec![(plan, outcome)]
                })),
                Way::Multipart => work.push(Box::pin(async move {
                    let outcome = self.store_multipart(&plan, &sealed, map).await;
                    vec![(plan, outcome)]
                })),
                Way::Put => puts.push(plan),
            }
        }
        let mut by_core: BTreeMap<_, Vec<(StorePlan, PutObject)>> = BTreeMap::new();
        let mut settled = Vec::new();
        let mut items = futures::stream::iter(puts)
            .map(|plan| async move { (self.put_item(&plan, map).await, plan) })
            .buffered(STORES_MAX);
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
            for batch in batches(items) {
                work.push(Box::pin(self.put_all(map, core, batch)));
            }
        }
        let mut running = futures::stream::iter(work).buffer_unordered(STORES_MAX).fuse();
        let mut failed = Ok(());
        while let Some(mut ended) = running.next().await {
            let more = running.by_ref().take_until(tokio::time::sleep(GATHER));
            ended.extend(more.concat().await);
            if let Err(e) = self.commit(ended, results).await {
                // This leader can't commit any more. The next one looks up in S3 what happened.
                failed = Err(e);
            }
        }
        failed
    }

    /// Lets a core send a batch of PUTs, and notes their speed.
    async fn put_all(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        batch: Vec<(StorePlan, PutObject)>,
    ) -> Vec<(StorePlan, StoreOutcome)> {
        let (plans, items): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let begun = Instant::now();
        let Some(outcomes) = self.put_batch(map, core, items).await else {
            // The node may still send a body, so its signature bounds nothing.
            let lost = |plan| (StorePlan { expires_s: None, ..plan }, StoreOutcome::Ambiguous);
            return plans.into_iter().map(lost).collect();
        };
        if plans.iter().any(|plan| length_of(plan) > BRIEF_PUT_BYTES_MAX)
            && outcomes.iter().all(|outcome| matches!(outcome, StoreOutcome::Stored { .. }))
        {
            let speed =
                plans.iter().map(length_of).sum::<u64>() as f64 / begun.elapsed().as_secs_f64();
            self.flushes.is_link_fast.store(speed >= FAST_LINK, Ordering::Relaxed);
        }
        plans.into_iter().zip(outcomes).collect()
    }

    /// Whether a brief PUT has used a quarter of its time. Then it may have failed for lack of it.
    fn has_waited(&self, plan: &StorePlan) -> bool {
        let times = plan.expires_s.zip(self.objects.bucket.server_time_s());
        times.is_some_and(|(expires_s, now_s)| now_s + BRIEF_PUT_S * 3 / 4 > expires_s)
    }

    async fn commit(
        &self,
        ended: Vec<(StorePlan, StoreOutcome)>,
        results: &mut HashMap<InodeId, Flushed>,
    ) -> FsResult<()> {
        let mut looked = futures::stream::iter(ended)
            .map(|(plan, mut outcome)| async move {
                let (result, may_land) = self.certain(&plan, &mut outcome).await;
                (plan, outcome, result, may_land)
            })
            .buffer_unordered(STORES_MAX);
        let mut outcomes = Vec::new();
        let (mut without_base, mut contested) = (Vec::new(), Vec::new());
        while let Some((plan, outcome, result, may_land)) = looked.next().await {
            if may_land {
                // Recorded before the result: from now on the key waits for the late request (R33).
                self.doubt(plan.nonce, plan.expires_s.map(|_| BRIEF_PUT_LANDS_MS)).await?;
            }
            let flushed = match &outcome {
                StoreOutcome::Refused(why) => Flushed::Refused(why.clone()),
                StoreOutcome::Failed(why) if self.has_waited(&plan) => {
                    Flushed::Failed(format!("{why}{BRIEF_FAILED}"))
                }
                _ => flushed(&result, length_of(&plan)),
            };
            results.insert(plan.inode, flushed);
            if outcome == StoreOutcome::BaseGone || matches!(result, AttemptResult::Foreign(_)) {
                let base = plan.view.backing.as_ref().map(|base| base.key.clone());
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
        drop(looked);
        self.submit_internal(Command::FlushCommit(outcomes)).await?;
        for plan in &without_base {
            if let Err(e) = self.look_at_base(plan).await {
                tracing::debug!(inode = %plan.inode, error = %e, "looking up a base object failed");
            }
        }
        contested
            .into_iter()
            .for_each(|(inode, key, source)| self.note_if_conflict(inode, &key, source));
        Ok(())
    }
}

fn flushed(result: &AttemptResult, bytes: u64) -> Flushed {
    match result {
        AttemptResult::Stored { .. } => Flushed::Done(bytes),
        AttemptResult::Failed(why) => Flushed::Failed(why.clone()),
        AttemptResult::Foreign(_) => {
            Flushed::Failed("another program's object has its key; it gets another name".into())
        }
        AttemptResult::Missing | AttemptResult::Deleted => {
            Flushed::Failed("another program deleted its object; the next flush stores it".into())
        }
        AttemptResult::LeftOver(_) => Flushed::Failed(
            "S3 applied an earlier, lost request; the next flush stores it again".into(),
        ),
        AttemptResult::Ambiguous => Flushed::Failed("no reply from S3; a HEAD follows".into()),
    }
}

fn misfit(reply: &CommandReply) -> FsError {
    FsError::Io(format!("the state machine answered {reply:?}"))
}

/// Splits a list by count and bytes.
fn batches(items: Vec<(StorePlan, PutObject)>) -> Vec<Vec<(StorePlan, PutObject)>> {
    let mut all = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for item in items {
        let size = item.1.size + u64::from(item.0.view.body_bytes) * BODY_WEIGHT;
        if !batch.is_empty() && (batch.len() >= PUT_ITEMS_MAX || bytes + size > PUT_BYTES_MAX) {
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

/// Whether a flush may begin.
pub(crate) fn is_ready(d: &DirtyInode) -> bool {
    d.stage == FlushStage::Dirty && !d.cuts_pending
}
