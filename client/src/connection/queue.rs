//! The edge of [`Delegated`]: its lock, its clocks, and the calls that wait for its queue
//! (docs/PROTOCOL.md, R49 and R143). [`crate::connection::sender`] has its tasks.
//!
//! Its lock comes before those of the open inodes and of the cache.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::Shared;
use crate::journal::batches::BatchCopy;
use crate::journal::call::{SystemCall, unless_interrupted};
use crate::journal::file::Journal;
use crate::journal::sequence::first_number;
use crate::known::leased::Leased;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::{ALL, Act, BYTES_MAX, Batch, Change, TOKEN_BYTES_MAX};
use ebb_metaplane_protocol::delegated::{Decided, Delegated, LENT, Now, Observer, Queue};
use ebb_metaplane_protocol::job::RESERVED;
use ebb_metaplane_protocol::query::{KnownPart, PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::shards::{of_inode, of_name};
use ebb_metaplane_protocol::{Attr, FsError, Op, Query, QueryReply};
use ebb_rpc::awake;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// While a batch has no reply for longer, changes wait.
const UNANSWERED_MAX: Duration = Duration::from_millis(100);
/// A batch without a reply for this time holds up no request that it has nothing to do with.
const BYPASSED: Duration = Duration::from_secs(1);
/// A mount reports lost changes for this time, from the first report on.
const REPORTED: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// Set in the task that sends the batches. Its own requests must not wait behind them.
    pub(crate) static IS_SENDER: ();
}

pub(crate) type Core = Delegated<Recorder>;

/// What belongs to a batch with changes.
pub(crate) struct Pending {
    /// The times of its first and its last change.
    pub(crate) made: (Instant, Instant),
    /// The leases that its changes have ended.
    pub(crate) dropped: Vec<(InodeId, u64)>,
    /// Its directories that are in jobs.
    pub(crate) in_jobs: BTreeSet<InodeId>,
    shard: u8,
    /// It has more than returns.
    has_changes: bool,
    last_dir: InodeId,
    copy: Option<BatchCopy>,
}

/// Tells the cache and the journal of each queued change.
pub(crate) struct Recorder {
    leased: Arc<Leased>,
    journal: Option<Arc<Journal>>,
    /// By the number of the batch.
    pub(crate) pending: BTreeMap<u64, Pending>,
}

impl Observer for Recorder {
    fn queued(&mut self, epoch: u64, batch: &Batch, change: &Change) {
        let now = Instant::now();
        let pending = self.pending.entry(batch.number).or_insert_with(|| Pending {
            made: (now, now),
            dropped: Vec::new(),
            in_jobs: BTreeSet::new(),
            shard: batch.shard,
            has_changes: false,
            last_dir: change.dir,
            copy: self.journal.as_ref().map(|journal| BatchCopy::new(journal, epoch, batch)),
        });
        (pending.made.1, pending.last_dir) = (now, change.dir);
        pending.has_changes |= change.act != Act::Return;
        self.leased.forgets_queued(change, &mut pending.dropped);
        pending.copy.iter_mut().for_each(|copy| copy.append(change));
    }
}

pub(crate) struct State {
    pub(crate) core: Core,
    /// Which tasks run.
    pub(crate) has_sender: bool,
    pub(crate) has_tender: bool,
    /// The batches up to this one leave at once, because a call waits for them.
    pub(crate) awaited: u64,
    /// When the batch in flight was sent.
    pub(crate) sent: Option<Instant>,
    /// Until then the metadata plane counts as having no room for bodies: outside of jobs, and in.
    pub(crate) full_until: [Option<Instant>; 2],
    /// Why changes were lost, and when a call first got this error.
    pub(crate) failure: Option<(ClientError, Option<Instant>)>,
    /// The numbers of the batches from the first lost one to the last.
    pub(crate) lost: Option<RangeInclusive<u64>>,
    /// A request has not waited for the queue, so the cache may have a reply that lacks a change.
    pub(crate) is_bypassed: bool,
    /// The client is about to end, and queues no more changes.
    pub(crate) is_stopping: bool,
}

impl State {
    fn is_stuck(&self, time: Duration) -> bool {
        self.sent.is_some_and(|sent| sent.elapsed() > time)
    }
}

/// See the head of this file.
pub(crate) struct Batches {
    state: Mutex<State>,
    /// Wakes the sender.
    pub(crate) is_due: Notify,
    /// Wakes the tender.
    pub(crate) is_recalled: Notify,
    pub(crate) ended: Notify,
}

impl Batches {
    pub(crate) fn new(is_token: bool, leased: Arc<Leased>, journal: Option<Arc<Journal>>) -> Self {
        let queue = Queue::new(first_number(), if is_token { TOKEN_BYTES_MAX } else { BYTES_MAX });
        let core = Core::new(queue, Recorder { leased, journal, pending: BTreeMap::new() });
        let (has_sender, has_tender, awaited, sent, full_until, failure) = Default::default();
        let (lost, is_bypassed, is_stopping) = Default::default();
        let state = State {
            core,
            has_sender,
            has_tender,
            awaited,
            sent,
            full_until,
            failure,
            lost,
            is_bypassed,
            is_stopping,
        };
        let (is_due, is_recalled, ended) = Default::default();
        Self { state: Mutex::new(state), is_due, is_recalled, ended }
    }
}

/// A change that is being sent as a request.
pub(crate) struct Announced<'a>(&'a Shared, u64);

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        self.0.queue().core.end_request(self.1);
    }
}

impl Shared {
    pub(crate) fn queue(&self) -> MutexGuard<'_, State> {
        let mut state = self.batches.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.core.in_session(self.session.current().1, self.meta.shards());
        state
    }

    /// How long the delegations beside an inode may be used. The session lasts at least as long.
    fn usable(&self, state: &mut State, inode: InodeId) -> Option<Duration> {
        let shard = (state.core.count() > 0).then(|| of_inode(inode, self.meta.shards()))?;
        state.core.learn(inode, || self.leased.attr(inode));
        self.leased.left(shard)
    }

    /// The reply to a query, if a delegation or the cache has it.
    pub(crate) fn known(&self, query: &Query) -> Option<Result<QueryReply>> {
        self.known_as_holder(query).or_else(|| self.leased.known(query))
    }

    fn known_as_holder(&self, query: &Query) -> Option<Result<QueryReply>> {
        let (mut state, now) = (self.queue(), Instant::now());
        let inode = match query {
            _ if state.core.count() == 0 => return None,
            Query::GetAttr(inode) => *inode,
            Query::Lookup { parent, name } | Query::FetchName { parent, name } => {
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

    /// How long a kernel may keep something of an inode, if `is_known` says that a delegation has
    /// it.
    pub(crate) fn lend(
        &self,
        inode: InodeId,
        is_known: impl FnOnce(&Core, Instant) -> bool,
    ) -> Option<Duration> {
        let (mut state, now) = (self.queue(), Instant::now());
        let left = self.usable(&mut state, inode)?;
        (is_known(&state.core, now) && state.core.lend(inode, now)).then_some(left.min(LENT))
    }

    /// Lets the core ask for delegations, and waits for them.
    pub(crate) async fn wish(
        &self,
        wish: impl FnOnce(&mut Core, Instant) -> Option<u64>,
    ) -> Result<()> {
        let batch = {
            let mut state = self.queue();
            if state.is_stuck(BYPASSED) {
                return Ok(());
            }
            let batch = wish(&mut state.core, Instant::now());
            self.start_tasks(&mut state);
            batch
        };
        let Some(batch) = batch else { return Ok(()) };
        Box::pin(unless_interrupted(self.wait_for(batch, |_| true, self.deadline()))).await
    }

    /// Makes a change of an inode, or in it, without a request. `None`: it needs one.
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
                    Box::pin(unless_interrupted(self.wait_for(batch, |_| true, self.deadline())))
                        .await?;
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
        if state.failure.is_some() || state.is_stopping || self.usable(&mut state, inode).is_none()
        {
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

    /// Must come before a change is sent as a request.
    pub(crate) async fn announce(&self, op: &Op) -> Result<Announced<'_>> {
        let touches = op.touches();
        let (number, open) = {
            let mut state = self.queue();
            let ends = touches.ends().and_then(|place| self.leased.remembers(place));
            if matches!(op, Op::EndJob { .. }) && state.core.count() > 0 {
                state.core.recall(of_name(RESERVED, self.meta.shards()), ALL);
            }
            let begun = state.core.begin_request(&touches, ends);
            self.start_tasks(&mut state);
            begun
        };
        let announced = Announced(self, number);
        for file in open {
            self.leased.take_handles(file).await?;
        }
        Ok(announced)
    }

    /// Waits until the batches of all changes so far have ended. While a metadata shard is away, it
    /// waits only for changes in `shard`; for `None`, in any.
    pub(crate) async fn behind(&self, shard: Option<u8>, deadline: awake::Instant) -> Result<()> {
        let last = {
            let queue = &self.queue().core.queue;
            Some(queue.begun()).filter(|last| *last > queue.ended())
        };
        let Some(last) = last.filter(|_| IS_SENDER.try_get().is_err()) else { return Ok(()) };
        let matters = |state: &mut State| {
            let is_own = |p: &Pending| p.has_changes && shard.is_none_or(|shard| shard == p.shard);
            let matters = state.core.observer.pending.values().any(is_own);
            state.is_bypassed |= !matters && shard.is_some() && self.meta.shards() > 1;
            matters
        };
        Box::pin(self.wait_for(last, matters, deadline)).await
    }

    /// The same, but fails if changes were lost: no later change may exist without them.
    pub(crate) async fn sync_queue(&self, deadline: awake::Instant) -> Result<()> {
        self.behind(None, deadline).await?;
        let failure = &mut self.queue().failure;
        // A mount serves other programs, too, and can't connect again.
        failure.take_if(|(_, first)| {
            SystemCall::current().is_some()
                && first.get_or_insert(Instant::now()).elapsed() > REPORTED
        });
        failure.as_ref().map_or(Ok(()), |(error, _)| Err(error.clone()))
    }

    /// `matters`: whether the wait goes on although the queue is stuck.
    async fn wait_for(
        &self,
        batch: u64,
        matters: impl Fn(&mut State) -> bool,
        deadline: awake::Instant,
    ) -> Result<()> {
        loop {
            let ended = self.batches.ended.notified();
            {
                let mut state = self.queue();
                if state.core.queue.ended() >= batch
                    || state.is_stuck(BYPASSED) && !matters(&mut state)
                {
                    return Ok(());
                }
                state.awaited = state.awaited.max(batch);
            }
            if awake::Instant::now() >= deadline {
                return Err(ClientError::Metadata("no reply for earlier changes".into()));
            }
            self.batches.is_due.notify_one();
            let _ = tokio::time::timeout(deadline.left().min(BYPASSED), ended).await;
        }
    }
}
