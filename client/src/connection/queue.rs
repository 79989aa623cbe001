//! The queue of changes in delegated directories (docs/change/PROTOCOL.md, R49 and R143).
//! [`Delegated`] makes the decisions, without I/O. This module adds the lock, the clocks, and the
//! calls that wait for the queue. [`crate::connection::sender`] has the background tasks.
//!
//! Lock order: the queue's lock is taken before the locks of open inodes and of the cache.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::Shared;
use crate::delegated::{Decided, Delegated, KERNEL_CACHE_TTL, Now, Observer, Queue};
use crate::journal::batches::BatchCopy;
use crate::journal::call::{SystemCall, unless_interrupted};
use crate::journal::file::{Entry, Journal};
use crate::journal::saved::Record;
use crate::journal::sequence::first_number;
use crate::known::leased::{Forgotten, MetadataCache, NamedInodes};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::{ALL, BYTES_MAX, Batch, Change, TOKEN_BYTES_MAX};
use ebb_metaplane_protocol::job::RESERVED;
use ebb_metaplane_protocol::query::{KnownPart, PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::shards::{of_name, of_op};
use ebb_metaplane_protocol::touches::Place;
use ebb_metaplane_protocol::xattr::REPLICAS;
use ebb_metaplane_protocol::{Attr, FsError, Op, Query, QueryReply};
use ebb_rpc::awake;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// If a batch has no reply for this time, new changes wait instead of joining the queue.
const UNANSWERED_MAX: Duration = Duration::from_millis(100);
/// If a batch has no reply for this time, requests that don't depend on it stop waiting for it.
const BYPASS_AFTER: Duration = Duration::from_secs(1);
/// A mount reports lost changes for this time, from the first report on.
const LOSS_REPORT_TIME: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// Set in the task that sends the batches. Its own requests must not wait behind them.
    pub(crate) static IS_SENDER: ();
}

pub(crate) type Core = Delegated<Recorder>;

/// The client's own data about a batch that has not ended.
pub(crate) struct Pending {
    /// The times of the batch's first and last change.
    pub(crate) made: (Instant, Instant),
    /// The leases that the batch's changes have ended.
    pub(crate) dropped: Vec<(InodeId, u64)>,
    /// The changed directories that are in jobs. Their changes are dropped if the job ends (R87).
    pub(crate) in_jobs: BTreeSet<InodeId>,
    shard: u8,
    /// Whether the batch does more than return delegations.
    has_changes: bool,
    last_dir: InodeId,
    copy: Option<BatchCopy>,
}

/// Tells the cache and the journal of each queued change.
pub(crate) struct Recorder {
    leased: Arc<MetadataCache>,
    journal: Option<Arc<Journal>>,
    /// By the number of the batch.
    pub(crate) pending: BTreeMap<u64, Pending>,
}

impl Observer for Recorder {
    fn queued(&mut self, batch: &Batch, change: &Change) {
        let now = Instant::now();
        let pending = self.pending.entry(batch.number).or_insert_with(|| Pending {
            made: (now, now),
            dropped: Vec::new(),
            in_jobs: BTreeSet::new(),
            shard: batch.shard,
            has_changes: false,
            last_dir: change.dir,
            copy: self.journal.as_ref().map(|journal| BatchCopy::new(journal, batch)),
        });
        (pending.made.1, pending.last_dir) = (now, change.dir);
        pending.has_changes |= !change.is_return();
        self.leased.invalidate_for_queued(change, &mut pending.dropped);
        pending.copy.iter_mut().for_each(|copy| copy.append(change));
    }
}

/// A loss of queued changes whose calls had returned.
struct Failure {
    error: ClientError,
    /// When a call first got the error.
    reported: Option<Instant>,
    _copy: Option<Entry>,
}

pub(crate) struct QueueState {
    pub(crate) core: Core,
    /// Whether the task that sends batches runs.
    pub(crate) has_sender: bool,
    /// Whether the task that returns delegations runs.
    pub(crate) has_returner: bool,
    /// The batches up to this number are sent at once, because a call waits for them.
    pub(crate) awaited: u64,
    /// When the batch in flight was sent.
    pub(crate) sent: Option<Instant>,
    /// Until when the metadata plane is assumed to have no space for inline data. Index 0 is for
    /// files outside of jobs, index 1 for files in jobs.
    pub(crate) inline_full_until: [Option<Instant>; 2],
    /// Another client may wait for the delegations that are being returned.
    pub(crate) has_recall: bool,
    failure: Option<Failure>,
    /// Directories with lost changes, in which no call has failed yet.
    pub(crate) lost_in: BTreeSet<InodeId>,
    /// Why the leader refuses the batch in flight. The batch is sent again until the token is
    /// valid.
    pub(crate) denied: Option<ClientError>,
    /// The numbers of the batches from the first lost one to the last.
    pub(crate) lost: Option<RangeInclusive<u64>>,
    /// A request has not waited for the queue, so the cache may have a reply that lacks a change.
    pub(crate) is_bypassed: bool,
    /// The client is about to end, and queues no more changes.
    pub(crate) is_stopping: bool,
}

impl QueueState {
    /// Records a [`Failure`]. Call this before the lost batches leave the journal.
    pub(crate) fn note_loss(&mut self, error: &ClientError) {
        tracing::error!(%error, "the last changes of this client may be lost");
        let record = Record::ChangesLost(self.core.queue.ended());
        self.failure = Some(Failure {
            error: ClientError::ChangesLost(error.to_string()),
            reported: None,
            _copy: self.core.observer.journal.as_ref().map(|j| j.add(&record)),
        });
    }

    /// Makes the first change or sync in a directory with lost changes fail. The error is raised
    /// again for each directory, because another program may have received the first one.
    pub(crate) fn report_loss_in(&mut self, dir: InodeId) {
        if self.lost_in.remove(&dir) {
            self.note_loss(&ClientError::UnsyncedLost);
        }
    }

    /// The number of batches with changes, and whether calls fail because changes were lost.
    pub(crate) fn batch_stats(&self) -> (u64, bool) {
        let batches = self.core.observer.pending.values().filter(|pending| pending.has_changes);
        (batches.count() as u64, self.failure.is_some())
    }

    /// Whether the batch in flight has had no reply for `time`.
    fn is_stuck(&self, time: Duration) -> bool {
        self.sent.is_some_and(|sent| sent.elapsed() > time)
    }
}

/// The queue's state, and the signals between callers and its tasks.
pub(crate) struct Batches {
    state: Mutex<QueueState>,
    /// Wakes the task that sends batches.
    pub(crate) is_due: Notify,
    /// Wakes the task that returns delegations.
    pub(crate) is_recalled: Notify,
    /// Notified when a batch has ended.
    pub(crate) ended: Notify,
}

impl Batches {
    pub(crate) fn new(
        is_token: bool,
        leased: Arc<MetadataCache>,
        journal: Option<Arc<Journal>>,
    ) -> Self {
        let queue = Queue::new(first_number(), if is_token { TOKEN_BYTES_MAX } else { BYTES_MAX });
        let core = Core::new(queue, Recorder { leased, journal, pending: BTreeMap::new() });
        let (has_sender, has_returner, awaited, sent, inline_full_until, failure) =
            Default::default();
        let (has_recall, lost_in, denied, lost, is_bypassed, is_stopping) = Default::default();
        let state = QueueState {
            core,
            has_sender,
            has_returner,
            awaited,
            sent,
            inline_full_until,
            has_recall,
            failure,
            lost_in,
            denied,
            lost,
            is_bypassed,
            is_stopping,
        };
        let (is_due, is_recalled, ended) = Default::default();
        Self { state: Mutex::new(state), is_due, is_recalled, ended }
    }
}

/// A change that is being sent as a request.
pub(crate) struct PendingRequest<'a> {
    shared: &'a Shared,
    number: u64,
    pub(crate) forgotten: Forgotten,
    /// The leader has answered each attempt, or has made the change.
    pub(crate) is_decided: bool,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.shared.queue().core.end_request(self.number);
        if !self.forgotten.recall_exempt.is_empty() {
            if !self.is_decided {
                // The change may still be made, and the leader would not recall its inodes in this
                // epoch (R84). A reset begins a new epoch.
                self.shared.leased.reset();
            }
            self.shared.leased.end_change(&mut self.forgotten, |_| {});
        }
    }
}

impl Shared {
    pub(crate) fn queue(&self) -> MutexGuard<'_, QueueState> {
        let mut state = self.batches.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.core.in_session(self.session.current().0, self.meta.shards());
        state
    }

    /// How long the delegations may still be used, which is as long as the lease lasts. The session
    /// lasts at least as long. Also updates the delegation's attributes of `inode` from the cache.
    fn usable(&self, state: &mut QueueState, inode: InodeId) -> Option<Duration> {
        let shard = state.core.shard()?;
        state.core.learn(inode, || self.leased.attr(inode));
        self.leased.lease_remaining(shard)
    }

    /// The reply to a query, if a delegation or the cache has it.
    pub(crate) fn cached_reply(&self, query: &Query) -> Option<Result<QueryReply>> {
        self.reply_from_delegation(query).or_else(|| self.leased.cached_reply(query))
    }

    fn reply_from_delegation(&self, query: &Query) -> Option<Result<QueryReply>> {
        let (mut state, now) = (self.queue(), Instant::now());
        let inode = match query {
            _ if state.core.count() == 0 => return None,
            Query::GetAttr(inode) => *inode,
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                self.usable(&mut state, *parent)?;
                match state.core.entry(*parent, name, now) {
                    Some(None) => return Some(Err(FsError::NotFound.into())),
                    Some(inode) => inode?,
                    None => self.leased.inode_at(*parent, std::slice::from_ref(name))?,
                }
            }
            Query::ReadDir { inode, after, limit } | Query::ReadNames { inode, after, limit } => {
                self.usable(&mut state, *inode)?;
                let limit = (*limit).clamp(1, PAGE_ENTRIES_MAX) as usize;
                let (entries, end) = state.core.page(*inode, after, limit, now)?;
                let is_enough = matches!(query, Query::ReadNames { .. })
                    || entries.iter().all(|entry| entry.known == KnownPart::Attrs);
                return is_enough.then_some(Ok(QueryReply::Page { entries, end }));
            }
            _ => return None,
        };
        self.usable(&mut state, inode)?;
        state.core.attr(inode, now).cloned().map(QueryReply::Attr).map(Ok)
    }

    /// How long the kernel may cache an inode's attributes or names that come from a delegation.
    /// `is_known` says whether the delegation has them.
    pub(crate) fn kernel_ttl(
        &self,
        inode: InodeId,
        is_known: impl FnOnce(&Core, Instant) -> bool,
    ) -> Option<Duration> {
        let (mut state, now) = (self.queue(), Instant::now());
        let left = self.usable(&mut state, inode)?;
        (is_known(&state.core, now) && state.core.allow_kernel_cache(inode, now))
            .then_some(left.min(KERNEL_CACHE_TTL))
    }

    /// Lets `request` ask for delegations, and waits for the batch whose number it returns.
    pub(crate) async fn request_delegation(
        &self,
        request: impl FnOnce(&mut Core, Instant) -> Option<u64>,
    ) -> Result<()> {
        let batch = {
            let mut state = self.queue();
            if state.is_stuck(BYPASS_AFTER) {
                return Ok(());
            }
            let batch = request(&mut state.core, Instant::now());
            self.start_tasks(&mut state);
            batch
        };
        let Some(batch) = batch else { return Ok(()) };
        Box::pin(unless_interrupted(self.wait_for(batch, |_| true, self.deadline()))).await
    }

    /// Lets `decide` queue a change of an inode, or of a name in it. `None`: the change needs a
    /// request.
    pub(crate) async fn decide(
        &self,
        inode: InodeId,
        mut decide: impl FnMut(&mut Core, Now) -> Decided,
    ) -> Result<Option<Attr>> {
        // An earlier process may have sent the request.
        if SystemCall::current().is_some_and(|call| call.is_repeated) {
            return Ok(None);
        }
        loop {
            match self.decide_now(inode, &mut decide) {
                Decided::Made(attr) => return Ok(Some(attr)),
                Decided::Ask => return Ok(None),
                Decided::After(batch) => {
                    let must_wait = |state: &mut QueueState| state.core.covers(inode);
                    let ended = self.wait_for(batch, must_wait, self.deadline());
                    Box::pin(unless_interrupted(ended)).await?;
                }
            }
        }
    }

    fn decide_now(
        &self,
        inode: InodeId,
        decide: impl FnOnce(&mut Core, Now) -> Decided,
    ) -> Decided {
        let (mut state, instant) = (self.queue(), Instant::now());
        state.report_loss_in(inode);
        let is_open = state.failure.is_none() && !state.is_stopping && state.core.covers(inode);
        if !is_open || self.usable(&mut state, inode).is_none() {
            return Decided::Ask;
        }
        if state.is_stuck(UNANSWERED_MAX) {
            return Decided::After(state.core.queue.ended() + 1);
        }
        let decided = decide(&mut state.core, Now { instant, day: crate::base::now() });
        if let Decided::Made(Attr { in_job: true, .. }) = decided
            && let Some(pending) = state.core.observer.pending.values_mut().next_back()
        {
            pending.in_jobs.insert(pending.last_dir);
        }
        self.start_tasks(&mut state);
        decided
    }

    /// Must come before a change is sent as a request. Gives up the leases and the delegations that
    /// the leader would otherwise have to recall from this client (R84).
    pub(crate) async fn prepare_request(
        &self,
        op: &Op,
        deadline: awake::Instant,
    ) -> Result<PendingRequest<'_>> {
        let touches = op.touches();
        let sets_copies = matches!(op, Op::SetXattr { name, .. } if name == REPLICAS);
        let (number, open, named) = loop {
            let batch = {
                let mut state = self.queue();
                let may_return = touches.ends().is_some() || sets_copies;
                match state.core.wanting().filter(|_| may_return && !state.is_stuck(BYPASS_AFTER)) {
                    Some(batch) => batch,
                    None => {
                        touches.names().for_each(|place| state.report_loss_in(place.dir));
                        let named = NamedInodes::of(&touches, |place| {
                            state.core.remembers(place).or_else(|| self.leased.cached_inode(place))
                        });
                        if matches!(op, Op::EndJob { .. }) && state.core.count() > 0 {
                            state.core.recall(of_name(RESERVED, self.meta.shards()), ALL);
                        }
                        let ends = if sets_copies { touches.inode } else { named.ends };
                        let (number, open) = state.core.begin_request(&touches, ends);
                        self.start_tasks(&mut state);
                        break (number, open, named);
                    }
                }
            };
            Box::pin(self.wait_for(batch, |_| false, deadline)).await?;
        };
        let mut pending = PendingRequest {
            shared: self,
            number,
            forgotten: Forgotten::default(),
            is_decided: false,
        };
        for file in open {
            self.leased.take_handles(file).await?;
            let mut state = self.queue();
            touches.names().for_each(|place| state.core.needs_no_handle(place.dir, file));
        }
        pending.forgotten =
            self.leased.begin_change(&touches, named, of_op(op, self.meta.shards()));
        Ok(pending)
    }

    /// Takes the leader's reply to a query, if it is a look-up in a delegated directory.
    pub(crate) fn note_reply(&self, query: &Query, reply: &Result<QueryReply>, sent: Instant) {
        if let Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } = query
            && let Ok(_) | Err(ClientError::Fs(FsError::NotFound)) = reply
        {
            self.queue().core.looked_up(Place { dir: *parent, name }, reply.is_ok(), sent);
        }
    }

    /// Waits until the batches of all changes so far have ended. If the queue is stuck, waits only
    /// if it has changes for `shard`, or, for `None`, any changes.
    pub(crate) async fn wait_for_queue(
        &self,
        shard: Option<u8>,
        deadline: awake::Instant,
    ) -> Result<()> {
        let last = {
            let queue = &self.queue().core.queue;
            Some(queue.begun()).filter(|last| *last > queue.ended())
        };
        let Some(last) = last.filter(|_| IS_SENDER.try_get().is_err()) else { return Ok(()) };
        let must_wait = |state: &mut QueueState| {
            let is_own = |p: &Pending| p.has_changes && shard.is_none_or(|shard| shard == p.shard);
            let must_wait = state.core.observer.pending.values().any(is_own);
            state.is_bypassed |= !must_wait && shard.is_some() && self.meta.shards() > 1;
            must_wait
        };
        Box::pin(self.wait_for(last, must_wait, deadline)).await
    }

    /// Waits for all queued changes. Fails if changes were lost, because no later change may exist
    /// without them.
    pub(crate) async fn sync_queue(&self, deadline: awake::Instant) -> Result<()> {
        self.wait_for_queue(None, deadline).await?;
        let failure = &mut self.queue().failure;
        // A library's failure lasts for ever. A mount's ends, because the mount serves other
        // programs, too, and can't connect again.
        failure.take_if(|failure| {
            SystemCall::current().is_some()
                && failure.reported.get_or_insert(Instant::now()).elapsed() > LOSS_REPORT_TIME
        });
        failure.as_ref().map_or(Ok(()), |failure| Err(failure.error.clone()))
    }

    /// Waits until `batch` has ended. If the queue is stuck, the wait goes on only while
    /// `must_wait` is true.
    async fn wait_for(
        &self,
        batch: u64,
        must_wait: impl Fn(&mut QueueState) -> bool,
        deadline: awake::Instant,
    ) -> Result<()> {
        let mut has_waited = false;
        loop {
            let ended = self.batches.ended.notified();
            {
                let mut state = self.queue();
                if state.core.queue.ended() >= batch
                    || state.is_stuck(BYPASS_AFTER) && !must_wait(&mut state)
                {
                    return Ok(());
                }
                state.awaited = state.awaited.max(batch);
                if let Some(denied) = state.denied.clone().filter(|_| has_waited) {
                    return Err(denied);
                }
            }
            if awake::Instant::now() >= deadline {
                return Err(ClientError::Metadata("no reply for earlier changes".into()));
            }
            self.batches.is_due.notify_one();
            let _ = tokio::time::timeout(deadline.left().min(BYPASS_AFTER), ended).await;
            has_waited = true;
        }
    }
}
