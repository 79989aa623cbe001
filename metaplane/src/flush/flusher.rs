//! Flushes dirty inodes to S3 (PROTOCOL §3, §9).
//!
//! The steps are begin → seal → plan → upload → commit, for batches of some hundred inodes, several
//! batches at once. A flush is triggered by age, an explicit request, a placement group that moves,
//! or a shutdown. An inode is in one batch at a time. After a failure the inode waits before the
//! next attempt (`failures.rs`). Large uploads run beside the batches (`lanes.rs`).

use super::Flusher;
use super::failures::{Cause, Failures};
use super::group::{Group, SHORT_LIVED_FAILED, STORES_MAX, Store};
use super::lanes::{Lane, Slot};
use super::pace::Pace;
use super::round::{Due, Round, Tree, Urgency};
use super::store::length_of;
use super::uploads::RunningUploads;
use crate::base::Stop;
use crate::nodes::seal::{Sealed, ToSeal};
use ebb_dataplane_protocol::share::has_room;
use ebb_dataplane_protocol::{InodeId, STRIPE_BYTES};
use ebb_metaplane_protocol::admin::Conflict;
use ebb_metaplane_protocol::flush::*;
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult, Time};
use ebb_namespace::{Change, DirtyInode, FlushStage, Reader};
use ebb_voter::raft::clock::now;
use ebb_voter::random;
use futures::StreamExt;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Maximum number of inodes in one flush batch. Applying each Raft command of a batch takes some
/// milliseconds, during which other requests wait.
pub(crate) const BATCH_INODES: usize = 200;
/// Maximum number of batches of the flush loop whose small uploads are in flight at once.
const BATCHES_MAX: usize = 4;
/// While a data node is filling up, dirty data is flushed at this age in ms at the latest. Younger
/// data would probably be overwritten, and have to be uploaded again.
const PRESSURE_FLUSH_AGE_MS: i64 = 1_000;
/// After each pass over the queue of dirty inodes, the flush loop pauses for this multiple of the
/// time that it spent reading the queue. So a long queue takes at most a third of a processor.
const ROUND_PAUSE_FACTOR: u32 = 2;
/// How often the recorded flush failures are checked against the inodes' present state, to forget
/// those that no longer apply.
const REVIEW_EVERY: Duration = Duration::from_secs(1);
/// After an inode has been failing for this long, its PUTs get a signature of normal lifetime, not
/// a short-lived one.
const SHORT_LIVED_RETRIES_FOR: Duration = Duration::from_secs(60);
/// Maximum length of a chain of inodes in which each inode needs the S3 key that the next inode's
/// object occupies.
const CHAIN_MAX: usize = 16;

/// The record of one inode whose flush is running.
#[derive(Debug)]
pub(super) struct ActiveFlush {
    pub(super) begun: Instant,
    lane: Lane,
    /// The volume or top-level directory whose share of the upload lane (size class) this flush
    /// uses. `None` if the inode was expected in [`Lane::Small`], which isn't divided into shares.
    tree: Option<Tree>,
}

/// The flush state of this process: the inodes that are being flushed, and the flushes and deletes
/// that have failed.
#[derive(Debug)]
pub(crate) struct Flushes {
    active: Mutex<HashMap<InodeId, ActiveFlush>>,
    /// The sum of the counters of flushed files and upload steps, and when that sum was last seen
    /// to change. The status uses this to warn of stalled flushes.
    pub(super) progress: Mutex<(u64, Instant)>,
    pace: Mutex<Pace>,
    pub(crate) failures: Failures<InodeId>,
    /// For each failed inode, the change that its flush tried to make.
    pub(super) failed_changes: Mutex<HashMap<InodeId, Change>>,
    /// The failed deletes, and the S3 requests whose outcome is unknown, by S3 key.
    pub(crate) key_failures: Failures<String>,
    /// Set when a caller waits for the deletes of S3 objects, so that the loop in `keys.rs` doesn't
    /// delay them.
    pub(super) keys_are_awaited: AtomicBool,
    pub(super) uploads: RunningUploads,
    /// Limits the memory, one permit per byte, for the upload parts that the leader downloads and
    /// uploads itself because the S3 server can't copy parts.
    pub(super) relayed_bytes: Semaphore,
    /// The most recent conflicts with other writers of the bucket, each with its inode and the time
    /// when it was found.
    pub(super) conflicts: Mutex<VecDeque<(Conflict, InodeId, Instant)>>,
    batches: Arc<Semaphore>,
    /// Whether the last batch with a large PUT reached the speed `FAST_LINK_BYTES_PER_S`.
    pub(super) is_link_fast: AtomicBool,
    /// While this is set, every dirty inode is flushed, whatever its age.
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
            uploads: RunningUploads::default(),
            relayed_bytes: Semaphore::new(super::parts::RELAYED_BYTES_MAX),
            conflicts: Mutex::default(),
            batches: Arc::new(Semaphore::new(BATCHES_MAX)),
            is_link_fast: AtomicBool::new(false),
            all: AtomicBool::new(false),
        }
    }

    /// Resets the flush state when this process becomes the leader: forgets the failures of its
    /// earlier leadership, and any request to flush everything. Flushes that still run end by
    /// themselves.
    pub(crate) fn begin_lead(&self) {
        self.failures.retain(|_| false);
        self.key_failures.retain(|_| false);
        self.all.store(false, Ordering::Release);
    }

    /// Whether a flush is running, or has ended but isn't in the counters yet.
    pub(crate) fn is_busy(&self) -> bool {
        !self.active().is_empty()
    }

    pub(super) fn active(&self) -> MutexGuard<'_, HashMap<InodeId, ActiveFlush>> {
        self.active.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks inodes as being flushed, and skips those that another flush has. With `is_limited`,
    /// also skips an inode whose upload lane (size class) is full, or whose volume or top-level
    /// directory already uses three quarters of that lane (R122).
    fn claim(&self, inodes: Vec<(InodeId, ActiveFlush)>, is_limited: bool) -> Claim<'_> {
        let mut active = self.active();
        let mut in_lane: HashMap<Lane, usize> = HashMap::new();
        let mut of_tree: HashMap<(Lane, Option<Tree>), usize> = HashMap::new();
        for flush in active.values().filter(|flush| flush.lane != Lane::Small) {
            *in_lane.entry(flush.lane).or_default() += 1;
            *of_tree.entry((flush.lane, flush.tree)).or_default() += 1;
        }
        let mut claimed = Vec::new();
        for (inode, flush) in inodes {
            let (size, all) = (flush.lane.files_max(), in_lane.entry(flush.lane).or_default());
            let own = of_tree.entry((flush.lane, flush.tree)).or_default();
            let fits = *all < size && has_room(size, *all, *own);
            if !active.contains_key(&inode) && (fits || !is_limited) {
                (*all, *own) = (*all + 1, *own + 1);
                active.insert(inode, flush);
                claimed.push(inode);
            }
        }
        Claim(self, claimed)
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

    /// Whether an inode's next PUT may have a signature that expires within seconds. Returns
    /// `false` if such an expiry could be the cause of the inode's failures.
    fn may_be_short_lived(&self, inode: InodeId) -> bool {
        let failure = self.failures.get(&inode);
        failure.is_none_or(|f| {
            f.since.elapsed() < SHORT_LIVED_RETRIES_FOR && !f.why.ends_with(SHORT_LIVED_FAILED)
        })
    }

    /// Makes all failed uploads and deletes due for a retry at once, because a user asks for that.
    pub(crate) fn try_again(&self) {
        self.failures.try_again(|_| true);
        self.key_failures.try_again(|_| true);
    }
}

/// A guard for inodes that are marked as being flushed. Dropping the guard removes the marks,
/// however the flush ends.
pub(super) struct Claim<'a>(&'a Flushes, pub(super) Vec<InodeId>);
impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.release(&self.1);
    }
}

/// A batch of inodes that are sealed and have their upload plans, divided by upload size.
struct PlannedBatch<'a> {
    /// The small uploads, and the inodes that need no upload.
    small: Group<'a>,
    /// The large uploads: one group with all large PUTs, and one group for each multipart upload.
    large: Vec<Group<'a>>,
}

impl PlannedBatch<'_> {
    /// Adds an upload to the upload group of its lane (size class). For a large upload, also moves
    /// the inode's claim and result out of the group of small uploads.
    fn add(&mut self, store: Store) {
        let (inode, small) = (store.plan.inode, &mut self.small);
        let lane = if store.is_rescue { Lane::PartUpload } else { Lane::of_plan(&store.plan) };
        let flushes = small.claim.0;
        flushes.active().entry(inode).and_modify(|flush| flush.lane = lane);
        if lane == Lane::Small {
            return small.stores.push(store);
        }
        small.claim.1.retain(|other| *other != inode);
        small.results.remove(&inode);
        let shared = self.large.iter().position(|g| g.lane == lane && lane == Lane::LargePut);
        let at = shared.unwrap_or_else(|| {
            let (claim, is_small_and_alone) =
                (Claim(flushes, Vec::new()), small.is_small_and_alone);
            let (stores, results) = Default::default();
            self.large.push(Group { claim, lane, stores, results, is_small_and_alone });
            self.large.len() - 1
        });
        let group = &mut self.large[at];
        group.claim.1.push(inode);
        group.results.insert(inode, Flushed::Skipped);
        group.stores.push(store);
    }
}

/// The outcome of a flush for one inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Flushed {
    /// S3 has all that was dirty when the flush began. The number is the bytes uploaded.
    Done(u64),
    /// The flush failed, for this reason.
    Failed(String),
    /// S3 refuses the upload for this reason. A retry won't help until an operator fixes the cause.
    Refused(String),
    /// The object of another inode still occupies this inode's key.
    Blocked(Option<InodeId>),
    /// The inode was not dirty, or another flush has it.
    Skipped,
}

impl Flusher {
    /// The leader's loop that periodically flushes the dirty inodes that are due, until `stop`.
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
            let mut round = Round::default();
            if let Err(e) = self.flush_due(&mut round, &stop).await {
                tracing::debug!(error = %e, "looking for inodes to flush failed; retrying");
            }
            if stop.sleep(round.read_time * ROUND_PAUSE_FACTOR).await {
                return;
            }
        }
    }

    async fn flush_due(self: &Arc<Self>, round: &mut Round, stop: &Stop) -> FsResult<()> {
        let age = i64::try_from(self.config.timings.flush_after_ms).unwrap_or(i64::MAX);
        loop {
            let before =
                |age_ms: i64| Time(now().0.saturating_sub(age_ms.saturating_mul(1_000_000)));
            let urgency = if self.flushes.all.load(Ordering::Acquire) {
                Urgency::All
            } else if self.nodes.liveness.is_under_pressure() {
                Urgency::UnderPressure(before(age.min(PRESSURE_FLUSH_AGE_MS)))
            } else {
                Urgency::Usual(before(age))
            };
            let Ok(slot) = Arc::clone(&self.flushes.batches).acquire_owned().await else {
                return Ok(());
            };
            if stop.is_set() {
                return Ok(());
            }
            let Due { inodes: due, stored_again: again } = self.next_due(round, urgency).await?;
            if due.is_empty() {
                return Ok(());
            }
            let ready: Vec<InodeId> = due.iter().filter(|d| is_ready(d)).map(|d| d.inode).collect();
            let attrs: Vec<InodeId> =
                due.iter().filter(|d| d.needs_attrs).map(|d| d.inode).collect();
            let (flusher, is_full) = (Arc::clone(self), due.len() == BATCH_INODES);
            tokio::spawn(async move {
                flusher.load_attributes(attrs).await;
                let ready = ready.into_iter().filter(|id| !flusher.flushes.is_waiting(*id));
                let ended = |inode, result: &Flushed| {
                    if is_full && matches!(result, Flushed::Done(_)) {
                        // The batch was full, so more inodes may be due.
                        flusher.wakes.flush.notify_one();
                    }
                    if matches!(result, Flushed::Done(1..)) && again.contains(&inode) {
                        flusher.flushes.pace().stored_again(inode, now(), &flusher.config.timings);
                    }
                };
                flusher.flush_in_lanes(ready.collect(), Some(&Slot::new(slot)), ended).await;
            });
        }
    }

    /// Fetches the missing attributes of inodes before their flush. Returns the inodes for which
    /// that failed.
    pub(crate) async fn load_attributes(&self, inodes: Vec<InodeId>) -> Vec<(InodeId, Flushed)> {
        let Err(error) = self.objects.hydrate(inodes.clone()).await else { return Vec::new() };
        if !matches!(error, FsError::S3Refused(_)) {
            let failed = inodes.into_iter().map(|id| (id, Flushed::Failed(error.to_string())));
            let failed: Vec<_> = failed.collect();
            self.note(&failed);
            return failed;
        }
        // S3 may have refused only one of the objects, so each is tried alone.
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

    /// Flushes inodes. If another inode's object occupies a key that is needed, that inode is
    /// flushed first.
    pub(crate) async fn flush_with_blockers(
        &self,
        inodes: Vec<InodeId>,
    ) -> Vec<(InodeId, Flushed)> {
        self.flush_in_lanes(inodes, None, |_, _| {}).await
    }

    /// Like [`Self::flush_with_blockers`], and calls `ended` for each inode as soon as the inode's
    /// upload group has ended. `slot` is the batch's concurrency permit, which only the flush loop
    /// passes.
    async fn flush_in_lanes(
        &self,
        inodes: Vec<InodeId>,
        slot: Option<&Slot>,
        ended: impl Fn(InodeId, &Flushed) + Sync,
    ) -> Vec<(InodeId, Flushed)> {
        let PlannedBatch { small, large } = self.plan_batch(inodes, false, slot).await;
        let note = |results: &[(InodeId, Flushed)]| {
            self.note(results);
            results.iter().for_each(|(inode, result)| ended(*inode, result));
        };
        let small = async {
            let stored = self.store_group(small).await;
            let (mut blocked, mut results): (Vec<_>, Vec<_>) =
                stored.into_iter().partition(|(_, result)| matches!(result, Flushed::Blocked(_)));
            note(&results);
            for (inode, result) in &mut blocked {
                let Flushed::Blocked(blocker) = result else { continue };
                *result = self.unblock(*inode, *blocker, slot).await;
            }
            note(&blocked);
            slot.into_iter().for_each(Slot::release);
            results.append(&mut blocked);
            results
        };
        let (small, large) = futures::join!(small, self.store_large(large, &note));
        [small, large].concat()
    }

    /// Flushes `inode`, whose S3 key the object of `blocker` occupies. The blocker may be blocked
    /// in turn, so the last inode of that chain is flushed first. In a cycle, or for an unlinked
    /// inode, the blocking object moves to a temporary key.
    async fn unblock(
        &self,
        inode: InodeId,
        blocker: Option<InodeId>,
        slot: Option<&Slot>,
    ) -> Flushed {
        let mut chain = vec![inode];
        let mut next = blocker;
        // The number of steps is bounded, because concurrent renames may keep blocking the key. If
        // the steps run out, the inode is reported as blocked and retried later.
        for _ in 0..CHAIN_MAX * 4 {
            let Some(at) = next else { break };
            let via_temporary = chain.contains(&at) || chain.len() >= CHAIN_MAX;
            let refused = self.flushes.failures.get(&at).filter(|f| f.cause != Cause::Transient);
            if let Some(failure) = refused.filter(|_| self.flushes.is_waiting(at)) {
                let (path, why) = (self.path_text(at), failure.why);
                return Flushed::Refused(format!("the object of {path} has its key: {why}"));
            }
            let result = self.flush_one(at, via_temporary, slot).await;
            match result {
                Flushed::Refused(_) => {
                    self.note(&[(at, result)]);
                    continue;
                }
                Flushed::Blocked(Some(other)) if !via_temporary => {
                    chain.push(at);
                    next = Some(other);
                    continue;
                }
                // The blocking inode is an unlinked file that is still open, so it has no key of
                // its own. Its object moves to a temporary key.
                Flushed::Skipped if !via_temporary => {
                    self.flush_one(at, true, slot).await;
                }
                _ => {}
            }
            // Goes back to the inode that waited for the key just freed. If that key is still
            // occupied, the inode is blocked again.
            match chain.pop() {
                Some(first) if chain.is_empty() => return self.flush_one(first, false, slot).await,
                Some(waiting) => next = Some(waiting),
                None => break,
            }
        }
        Flushed::Blocked(None)
    }

    async fn flush_one(&self, inode: InodeId, via_temporary: bool, slot: Option<&Slot>) -> Flushed {
        if let Some(shard) = self.shard_of(inode) {
            // The blocking inode has moved to another metadata shard, but its object still occupies
            // a key of this shard. Only the other shard can move the object.
            return self.ask_to_free_key(shard, inode, via_temporary).await;
        }
        let PlannedBatch { small, large } = self.plan_batch(vec![inode], via_temporary, slot).await;
        if let Some(slot) = slot.filter(|_| !large.is_empty()) {
            slot.release();
        }
        let mut result = self.store_groups(PlannedBatch { small, large }).await;
        result.pop().map_or(Flushed::Skipped, |(_, r)| r)
    }

    /// Flushes one batch, from begin to commit. Returns a result for each inode, in no order.
    pub(crate) async fn flush_batch(
        &self,
        inodes: Vec<InodeId>,
        via_temporary: bool,
    ) -> Vec<(InodeId, Flushed)> {
        self.store_groups(self.plan_batch(inodes, via_temporary, None).await).await
    }

    /// Marks a batch of inodes as being flushed, seals them, and gets their upload plans. With
    /// `slot`, which only the flush loop passes, skips the files whose upload lanes (size classes)
    /// are full.
    async fn plan_batch(
        &self,
        inodes: Vec<InodeId>,
        via_temporary: bool,
        slot: Option<&Slot>,
    ) -> PlannedBatch<'_> {
        // An error here means a damaged record. It is ignored, because the flush itself reports it.
        let expect = |r: Reader<'_>, inode| -> FsResult<_> {
            let lane = Lane::expected(r, inode)?;
            let dirty = if lane == Lane::Small { None } else { r.dirty_walk(inode)?.1 };
            Ok((lane, dirty.map(|dirty| Tree::of(r, &dirty))))
        };
        let flush_of = |inode| {
            let expected = self.voter.peek(|_, r| expect(r, inode)).ok().and_then(Result::ok);
            let (lane, tree) = expected.unwrap_or((Lane::Small, None));
            ActiveFlush { begun: Instant::now(), lane, tree }
        };
        let expected = inodes.iter().map(|inode| (*inode, flush_of(*inode))).collect();
        let mut small = Group {
            claim: self.flushes.claim(expected, slot.is_some()),
            lane: Lane::Small,
            stores: Vec::new(),
            results: inodes.into_iter().map(|inode| (inode, Flushed::Skipped)).collect(),
            is_small_and_alone: false,
        };
        let mut stores = Vec::new();
        if !self.objects.may_store() {
            small.fail("the cluster doesn't own the bucket now");
        } else if !small.claim.1.is_empty() {
            match self.seal_and_plan(&small.claim.1, via_temporary, &mut small.results).await {
                Ok(planned) => stores = planned,
                Err(e) => small.fail(&e.to_string()),
            }
        }
        small.is_small_and_alone = self.flushes.active().len() <= small.claim.1.len()
            && stores.iter().map(|store| length_of(&store.plan)).sum::<u64>() <= STRIPE_BYTES;
        let mut planned = PlannedBatch { small, large: Vec::new() };
        stores.into_iter().for_each(|store| planned.add(store));
        planned
    }

    async fn store_groups(&self, planned: PlannedBatch<'_>) -> Vec<(InodeId, Flushed)> {
        let large = self.store_large(planned.large, &|_| {});
        let (small, large) = futures::join!(self.store_group(planned.small), large);
        [small, large].concat()
    }

    /// Seals inodes that the caller has marked as being flushed, gets their plans from the state
    /// machine, and returns the uploads to make. An inode that needs no upload gets its outcome in
    /// `results`.
    async fn seal_and_plan(
        &self,
        inodes: &[InodeId],
        via_temporary: bool,
        results: &mut HashMap<InodeId, Flushed>,
    ) -> FsResult<Vec<Store>> {
        let begin = Command::FlushBegin { inodes: inodes.to_vec(), via_temporary };
        let reply = self.submit_internal(begin).await?;
        let CommandReply::Tickets(tickets) = reply else { return Err(unexpected_reply(&reply)) };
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
        // S3's time is read before the upload attempts are committed to the Raft log. So the
        // lifetime of their signatures begins before any leader can give an attempt up, and a
        // leader that waits for that lifetime has outwaited the request.
        let now_s = self.objects.bucket.server_time_s();
        let expires_s = now_s.filter(|_| self.objects.conditions().short_lived_requests);
        let expires_s = expires_s.map(|now_s| now_s + SHORT_LIVED_PUT_S);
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
                expires_s: expires_s.filter(|_| self.flushes.may_be_short_lived(t.inode)),
            });
            extents.insert(t.inode, found);
        }
        if !aborted.is_empty() {
            self.counts.flush_aborts.fetch_add(aborted.len() as u64, Ordering::Relaxed);
            self.submit_internal(Command::FlushAbort(aborted)).await?;
        }
        if seals.is_empty() {
            return Ok(Vec::new());
        }
        let order: Vec<InodeId> = seals.iter().map(|s| s.inode).collect();
        let reply = self.submit_internal(Command::FlushSealed(seals)).await?;
        let CommandReply::Plans(plans) = reply else { return Err(unexpected_reply(&reply)) };
        let mut stores = Vec::new();
        for (inode, plan) in order.into_iter().zip(plans) {
            let sealed = extents.remove(&inode).unwrap_or_default();
            match plan {
                FlushPlan::Clean => drop(results.insert(inode, Flushed::Done(0))),
                FlushPlan::Gone => drop(results.insert(inode, Flushed::Done(0))),
                FlushPlan::Blocked { blocker } => {
                    results.insert(inode, Flushed::Blocked(blocker));
                }
                FlushPlan::Rescue(plan) => {
                    stores.push(Store { plan: *plan, sealed, is_rescue: true });
                }
                FlushPlan::Store(plan) => {
                    stores.push(Store { plan: *plan, sealed, is_rescue: false });
                }
            }
        }
        Ok(stores)
    }
}

fn unexpected_reply(reply: &CommandReply) -> FsError {
    FsError::Io(format!("the state machine answered {reply:?}"))
}

/// Whether a dirty inode's flush may begin: no flush is in progress, and the data nodes have
/// applied all its truncates.
pub(crate) fn is_ready(d: &DirtyInode) -> bool {
    d.stage == FlushStage::Dirty && !d.has_pending_truncates
}
