//! The queue of changes in delegated directories (docs/change/PROTOCOL.md, R49 and R143).
//! [`Delegated`] makes the decisions, without I/O. This module adds the lock, the clocks, and the
//! calls that wait for the queue. [`crate::connection::sender`] has the background tasks.
//!
//! Lock order: the queue's lock is taken before the locks of open inodes and of the cache.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::Shared;
use crate::delegated::{Decided, Delegated, KERNEL_CACHE_TTL, Now, Observer, Queue};
use crate::journal::batches::JournaledBatch;
use crate::journal::call::{SystemCall, unless_interrupted};
use crate::journal::file::{Entry, Journal};
use crate::journal::saved::Record;
use crate::journal::sequence::first_number;
use crate::known::leased::{Forgotten, MetadataCache, NamedInodes};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATIONS, BATCH_BYTES_MAX, Batch, Change, TOKEN_BATCH_BYTES_MAX,
};
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use ebb_metaplane_protocol::query::{KnownPart, PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::shards::{shard_of_op, shard_of_root_name};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::xattr::REPLICAS_XATTR;
use ebb_metaplane_protocol::{Attr, FsError, Op, Query, QueryReply};
use ebb_rpc::awake;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// If the batch in flight has had no reply for this long, new changes block instead of being
/// queued.
const BLOCK_CHANGES_AFTER_NO_REPLY: Duration = Duration::from_millis(100);
/// If the batch in flight has had no reply for this long, requests that don't depend on its changes
/// stop waiting for it.
const BYPASS_QUEUE_AFTER_NO_REPLY: Duration = Duration::from_secs(1);
/// After queued changes were lost, a mount fails further changes and syncs for this long, counted
/// from the first call that got the error.
const LOSS_REPORT_TIME: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// Marks the task that sends the batches of queued changes. That task's requests must not wait
    /// for the queue, or the task would wait for itself.
    pub(crate) static IS_SENDER: ();
}

pub(crate) type Core = Delegated<QueueObserver>;

/// What the client tracks about a batch of queued changes until the batch has its reply, or is
/// lost.
pub(crate) struct PendingBatch {
    /// The times at which the batch's first change and its last change were queued.
    pub(crate) made: (Instant, Instant),
    /// The leases (inode and lease number) that the client has given up because of the batch's
    /// changes. The batch's request reports them to the leader.
    pub(crate) dropped: Vec<(InodeId, u64)>,
    /// The directories of this batch that belong to jobs. The leader drops changes in them if the
    /// job has ended, which is not an error (R87).
    pub(crate) changed_job_dirs: BTreeSet<InodeId>,
    shard: u8,
    /// Whether the batch has a real change, as opposed to only returns of delegations.
    has_changes: bool,
    last_dir: InodeId,
    copy: Option<JournaledBatch>,
}

/// Observes each change that is queued: invalidates the affected entries of the metadata cache, and
/// appends the change to the journal.
pub(crate) struct QueueObserver {
    leased: Arc<MetadataCache>,
    journal: Option<Arc<Journal>>,
    /// The batches that have no reply yet, by batch number.
    pub(crate) pending: BTreeMap<u64, PendingBatch>,
}

impl Observer for QueueObserver {
    fn queued(&mut self, batch: &Batch, change: &Change) {
        let now = Instant::now();
        let pending = self.pending.entry(batch.number).or_insert_with(|| PendingBatch {
            made: (now, now),
            dropped: Vec::new(),
            changed_job_dirs: BTreeSet::new(),
            shard: batch.shard,
            has_changes: false,
            last_dir: change.dir,
            copy: self.journal.as_ref().map(|journal| JournaledBatch::new(journal, batch)),
        });
        (pending.made.1, pending.last_dir) = (now, change.dir);
        pending.has_changes |= !change.is_return();
        self.leased.invalidate_for_queued(change, &mut pending.dropped);
        pending.copy.iter_mut().for_each(|copy| copy.append(change));
    }
}

/// The record that queued changes were lost, after their system calls had already returned success.
struct LostChanges {
    error: ClientError,
    /// When a system call first received the error about the lost changes.
    first_reported_at: Option<Instant>,
    _copy: Option<Entry>,
}

pub(crate) struct QueueState {
    pub(crate) core: Core,
    /// Whether the background task that sends batches is running.
    pub(crate) is_sender_task_running: bool,
    /// Whether the background task that returns delegations is running.
    pub(crate) is_return_task_running: bool,
    /// The highest batch number for which a call is waiting. Batches up to this number are sent
    /// without the usual delay.
    pub(crate) last_awaited_batch: u64,
    /// When the batch in flight was sent.
    pub(crate) sent: Option<Instant>,
    /// After the metadata plane has refused inline data for lack of space, small files go to the
    /// data nodes until this time. Index 0 is for files outside of jobs, index 1 for files in jobs.
    pub(crate) inline_table_full_until: [Option<Instant>; 2],
    /// Whether the leader has recalled a delegation that is not returned yet. Another client may be
    /// waiting, so the return is sent without delay.
    pub(crate) has_recall: bool,
    failure: Option<LostChanges>,
    /// Directories in which queued changes were lost, and in which no call has reported that loss
    /// yet.
    pub(crate) dirs_with_lost_changes: BTreeSet<InodeId>,
    /// The error with which the leader refuses the batch in flight, such as an expired token. The
    /// batch is sent again until the token is valid.
    pub(crate) denial_error: Option<ClientError>,
    /// The range of batch numbers from the first lost batch to the last lost batch.
    pub(crate) lost: Option<RangeInclusive<u64>>,
    /// Whether a request was sent without waiting for the queued changes. The cache may then hold a
    /// reply that lacks a queued change, and is reset after the batch.
    pub(crate) was_queue_bypassed: bool,
    /// The client is about to end, and queues no more changes.
    pub(crate) is_stopping: bool,
}

impl QueueState {
    /// Records that queued changes were lost, so that later changes and syncs fail. Call this
    /// before the lost batches are erased from the journal.
    pub(crate) fn note_loss(&mut self, error: &ClientError) {
        tracing::error!(%error, "the last changes of this client may be lost");
        let record = Record::ChangesLost(self.core.queue.ended());
        self.failure = Some(LostChanges {
            error: ClientError::ChangesLost(error.to_string()),
            first_reported_at: None,
            _copy: self.core.observer.journal.as_ref().map(|j| j.add(&record)),
        });
    }

    /// If queued changes in `dir` were lost, makes the next change or sync fail. The error is
    /// raised once for each such directory, because the first report may have gone to another
    /// program.
    pub(crate) fn report_loss_in(&mut self, dir: InodeId) {
        if self.dirs_with_lost_changes.remove(&dir) {
            self.note_loss(&ClientError::UnsyncedLost);
        }
    }

    /// Returns the number of unconfirmed batches that have changes, and whether calls currently
    /// fail because queued changes were lost.
    pub(crate) fn batch_stats(&self) -> (u64, bool) {
        let batches = self.core.observer.pending.values().filter(|pending| pending.has_changes);
        (batches.count() as u64, self.failure.is_some())
    }

    /// Whether the batch in flight has had no reply for `time`.
    fn is_stuck(&self, time: Duration) -> bool {
        self.sent.is_some_and(|sent| sent.elapsed() > time)
    }
}

/// The queue of changes in delegated directories, and the notifications between callers and the
/// queue's background tasks.
pub(crate) struct BatchQueue {
    state: Mutex<QueueState>,
    /// Wakes the task that sends batches.
    pub(crate) is_due: Notify,
    /// Wakes the task that returns delegations.
    pub(crate) is_recalled: Notify,
    /// Wakes waiting callers when a batch has its reply, or was given up.
    pub(crate) ended: Notify,
}

impl BatchQueue {
    pub(crate) fn new(
        is_token: bool,
        leased: Arc<MetadataCache>,
        journal: Option<Arc<Journal>>,
    ) -> Self {
        let queue = Queue::new(
            first_number(),
            if is_token { TOKEN_BATCH_BYTES_MAX } else { BATCH_BYTES_MAX },
        );
        let core = Core::new(queue, QueueObserver { leased, journal, pending: BTreeMap::new() });
        let (
            is_sender_task_running,
            is_return_task_running,
            last_awaited_batch,
            sent,
            inline_table_full_until,
            failure,
        ) = Default::default();
        let (
            has_recall,
            dirs_with_lost_changes,
            denial_error,
            lost,
            was_queue_bypassed,
            is_stopping,
        ) = Default::default();
        let state = QueueState {
            core,
            is_sender_task_running,
            is_return_task_running,
            last_awaited_batch,
            sent,
            inline_table_full_until,
            has_recall,
            failure,
            dirs_with_lost_changes,
            denial_error,
            lost,
            was_queue_bypassed,
            is_stopping,
        };
        let (is_due, is_recalled, ended) = Default::default();
        Self { state: Mutex::new(state), is_due, is_recalled, ended }
    }
}

/// A guard for a change that is being sent as a request of its own, not in a batch. When it is
/// dropped, the affected inodes may be cached again.
pub(crate) struct PendingRequest<'a> {
    shared: &'a Shared,
    number: u64,
    pub(crate) forgotten: Forgotten,
    /// Whether the change's result is known: the leader has made the change, or has answered every
    /// attempt.
    pub(crate) is_decided: bool,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.shared.queue().core.end_request(self.number);
        if !self.forgotten.recall_exempt.is_empty() {
            if !self.is_decided {
                // The change may still be applied later, and the request told the leader not to
                // recall this client's leases on its inodes (R84). So the cache could become stale
                // unnoticed. A reset begins a new lease epoch, which ends that exemption.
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

    /// How long the client may still use its delegations: the remaining time of its lease in their
    /// metadata shard. `None` if it has no delegation or no lease. Also refreshes the delegation's
    /// copy of the attributes of `inode` from the metadata cache.
    fn delegation_time_left(&self, state: &mut QueueState, inode: InodeId) -> Option<Duration> {
        let shard = state.core.shard()?;
        state.core.learn(inode, || self.leased.attr(inode));
        self.leased.lease_remaining(shard)
    }

    /// Answers a query without a request, from a delegated directory or from the metadata cache.
    /// `None`: the leader must be asked.
    pub(crate) fn cached_reply(&self, query: &Query) -> Option<Result<QueryReply>> {
        self.reply_from_delegation(query).or_else(|| self.leased.cached_reply(query))
    }

    fn reply_from_delegation(&self, query: &Query) -> Option<Result<QueryReply>> {
        let (mut state, now) = (self.queue(), Instant::now());
        let inode = match query {
            _ if state.core.count() == 0 => return None,
            Query::GetAttr(inode) => *inode,
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                self.delegation_time_left(&mut state, *parent)?;
                match state.core.entry(*parent, name, now) {
                    Some(None) => return Some(Err(FsError::NotFound.into())),
                    Some(inode) => inode?,
                    None => self.leased.inode_at(*parent, std::slice::from_ref(name))?,
                }
            }
            Query::ReadDir { inode, after, limit } | Query::ReadNames { inode, after, limit } => {
                self.delegation_time_left(&mut state, *inode)?;
                let limit = (*limit).clamp(1, PAGE_ENTRIES_MAX) as usize;
                let (entries, end) = state.core.page(*inode, after, limit, now)?;
                let is_enough = matches!(query, Query::ReadNames { .. })
                    || entries.iter().all(|entry| entry.known == KnownPart::Attrs);
                return is_enough.then_some(Ok(QueryReply::Page { entries, end }));
            }
            _ => return None,
        };
        self.delegation_time_left(&mut state, inode)?;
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
        let left = self.delegation_time_left(&mut state, inode)?;
        (is_known(&state.core, now) && state.core.allow_kernel_cache(inode, now))
            .then_some(left.min(KERNEL_CACHE_TTL))
    }

    /// Runs `request`, which may queue a request for delegations. If `request` returns a batch
    /// number, waits for the reply to that batch.
    pub(crate) async fn request_delegation(
        &self,
        request: impl FnOnce(&mut Core, Instant) -> Option<u64>,
    ) -> Result<()> {
        let batch = {
            let mut state = self.queue();
            if state.is_stuck(BYPASS_QUEUE_AFTER_NO_REPLY) {
                return Ok(());
            }
            let batch = request(&mut state.core, Instant::now());
            self.start_tasks(&mut state);
            batch
        };
        let Some(batch) = batch else { return Ok(()) };
        Box::pin(unless_interrupted(self.wait_for(batch, |_| true, self.deadline()))).await
    }

    /// Runs `decide`, which tries to queue a change of `inode` or of a name in it. Waits and
    /// retries while the queue is full. Returns the inode's attributes, or `None` if the change
    /// needs a request of its own.
    pub(crate) async fn decide(
        &self,
        inode: InodeId,
        mut decide: impl FnMut(&mut Core, Now) -> Decided,
    ) -> Result<Option<Attr>> {
        // The kernel repeats this call after the mount's previous server died, and that server may
        // already have sent it as a request. Queueing it could apply the change twice.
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
        if !is_open || self.delegation_time_left(&mut state, inode).is_none() {
            return Decided::Ask;
        }
        if state.is_stuck(BLOCK_CHANGES_AFTER_NO_REPLY) {
            return Decided::After(state.core.queue.ended() + 1);
        }
        let decided = decide(&mut state.core, Now { instant, day: crate::base::now() });
        if let Decided::Made(Attr { in_job: true, .. }) = decided
            && let Some(pending) = state.core.observer.pending.values_mut().next_back()
        {
            pending.changed_job_dirs.insert(pending.last_dir);
        }
        self.start_tasks(&mut state);
        decided
    }

    /// Prepares for a change that is sent as a request; call this before sending. Gives up the
    /// leases and delegations that the leader would otherwise have to recall from this client
    /// (R84).
    pub(crate) async fn prepare_request(
        &self,
        op: &Op,
        deadline: awake::Instant,
    ) -> Result<PendingRequest<'_>> {
        let touches = op.touches();
        let sets_copies = matches!(op, Op::SetXattr { name, .. } if name == REPLICAS_XATTR);
        let (number, open, named) = loop {
            let batch = {
                let mut state = self.queue();
                let may_return = touches.unlinked_name().is_some() || sets_copies;
                match state
                    .core
                    .wanting()
                    .filter(|_| may_return && !state.is_stuck(BYPASS_QUEUE_AFTER_NO_REPLY))
                {
                    Some(batch) => batch,
                    None => {
                        touches.names().for_each(|place| state.report_loss_in(place.dir));
                        let named = NamedInodes::of(&touches, |place| {
                            state.core.remembers(place).or_else(|| self.leased.cached_inode(place))
                        });
                        if matches!(op, Op::EndJob { .. }) && state.core.count() > 0 {
                            state.core.recall(
                                shard_of_root_name(RESERVED_DIR_NAME, self.meta.shards()),
                                ALL_DELEGATIONS,
                            );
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
            self.leased.begin_change(&touches, named, shard_of_op(op, self.meta.shards()));
        Ok(pending)
    }

    /// If `query` is a look-up in a delegated directory, tells the delegation whether the leader
    /// has found the name. Ignores all other queries.
    pub(crate) fn note_reply(&self, query: &Query, reply: &Result<QueryReply>, sent: Instant) {
        if let Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } = query
            && let Ok(_) | Err(ClientError::Fs(FsError::NotFound)) = reply
        {
            self.queue().core.looked_up(NameInDir { dir: *parent, name }, reply.is_ok(), sent);
        }
    }

    /// Waits until all batches that are queued now have their replies. If the batch in flight has
    /// had no reply for a second, keeps waiting only if the queue has changes for the metadata
    /// shard `shard` (for `None`: for any shard).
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
            let is_own =
                |p: &PendingBatch| p.has_changes && shard.is_none_or(|shard| shard == p.shard);
            let must_wait = state.core.observer.pending.values().any(is_own);
            state.was_queue_bypassed |= !must_wait && shard.is_some() && self.meta.shards() > 1;
            must_wait
        };
        Box::pin(self.wait_for(last, must_wait, deadline)).await
    }

    /// Waits until all queued changes are durable. Fails if queued changes were lost, because a
    /// later change must not be applied without the earlier ones.
    pub(crate) async fn sync_queue(&self, deadline: awake::Instant) -> Result<()> {
        self.wait_for_queue(None, deadline).await?;
        let failure = &mut self.queue().failure;
        // For a program that uses the library, a loss of changes fails all later calls. For a
        // mount, the error ends after a few seconds, because the mount also serves other programs,
        // and can't reconnect.
        failure.take_if(|failure| {
            SystemCall::current().is_some()
                && failure.first_reported_at.get_or_insert(Instant::now()).elapsed()
                    > LOSS_REPORT_TIME
        });
        failure.as_ref().map_or(Ok(()), |failure| Err(failure.error.clone()))
    }

    /// Waits until the batch with the number `batch` has its reply. If the batch in flight has had
    /// no reply for a second, keeps waiting only while `must_wait` returns true.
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
                    || state.is_stuck(BYPASS_QUEUE_AFTER_NO_REPLY) && !must_wait(&mut state)
                {
                    return Ok(());
                }
                state.last_awaited_batch = state.last_awaited_batch.max(batch);
                if let Some(denial_error) = state.denial_error.clone().filter(|_| has_waited) {
                    return Err(denial_error);
                }
            }
            if awake::Instant::now() >= deadline {
                return Err(ClientError::Metadata("no reply for earlier changes".into()));
            }
            self.batches.is_due.notify_one();
            let _ =
                tokio::time::timeout(deadline.left().min(BYPASS_QUEUE_AFTER_NO_REPLY), ended).await;
            has_waited = true;
        }
    }
}
