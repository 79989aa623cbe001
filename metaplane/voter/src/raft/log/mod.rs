//! The Raft log: append-only segment files with checksummed frames, and one sync for all queued
//! writes. No entry is acknowledged before it is durable (invariant I1).
//!
//! The append of an entry:
//!
//! 1. [`LogStore`] encodes the entry (`frame.rs`), adds it to `index.rs`, and returns. The entry
//!    can be read at once.
//! 2. The thread of `writer.rs` joins all queued appends into one frame, so that openraft's core
//!    task doesn't block on a sync.
//! 3. `appender.rs` writes and syncs the frame, in a file that `segment.rs` has filled with zeros.
//! 4. The thread completes openraft's callback. It also saves votes (`vote.rs`), in order with the
//!    appends.
//!
//! If the disk is fast and only one client request is in progress, the core task writes the entry
//! itself. That saves a thread switch.
//!
//! At a start, `recovery.rs` rebuilds the index. It drops a torn last write, but fails if any
//! earlier part of the log is damaged.

mod appender;
mod frame;
#[cfg(any(test, feature = "testing"))]
pub mod hostile;
mod index;
mod recovery;
mod segment;
mod vote;
mod writer;

use super::disk::{self, Disk};
use super::write_gate::SlowDiskThrottle;
use super::{Entry, LogId, Proposal, TypeConfig, Vote};
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_rpc::Mutex;
use futures::{Stream, TryStreamExt, stream};
pub(super) use index::entry_bytes;
use index::{EntryOrLocation, RaftLogIndex};
use openraft::async_runtime::{WatchReceiver, WatchSender};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::WatchSenderOf;
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use writer::{LogWriter, LogWriterJob, SyncStats};

/// Encodes an entry as in the log, and appends its bytes.
pub(super) fn encode_entry(entry: &Entry, into: &mut Vec<u8>) {
    frame::encode_op(&frame::LogOp::Append(entry.clone()), into);
}

/// Reads an entry at the start of `bytes`. Also returns its length in bytes.
pub(super) fn decode_entry(bytes: &[u8]) -> Result<(Entry, usize), String> {
    match frame::decode_op(bytes) {
        Ok((frame::LogOp::Append(entry), taken)) => Ok((entry, taken)),
        Ok(_) => Err("not an entry".to_owned()),
        Err(e) => Err(format!("an entry {e}")),
    }
}

/// The segment size, cache size and write policy of the Raft log.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// The size in bytes with which each segment file of the log is preallocated. A single write
    /// that is larger gets a segment file of its own.
    pub segment_bytes: u64,
    /// Maximum number of bytes of log entries cached in memory. Entries that aren't on disk yet are
    /// kept even above this limit.
    pub cache_bytes_max: usize,
    /// The process's shared counter of client requests in progress, which decides who writes the
    /// log.
    ///
    /// While the count is exactly one, the disk is fast and no write is queued, the task that
    /// appends an entry writes it to disk directly. That saves the switch to the writer thread,
    /// which takes as long as a write to a fast device. With `None`, the writer thread does all
    /// writes.
    pub client_requests_in_progress: Option<Arc<AtomicUsize>>,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            cache_bytes_max: 32 << 20,
            client_requests_in_progress: None,
        }
    }
}

fn writer_ended_error() -> io::Error {
    io::Error::other("the Raft log's thread has ended")
}

/// The size in bytes at which one read of log entries, for a follower or for the state machine,
/// stops. The entry that reaches this size is included.
const LOG_READ_BYTES_SOFT_MAX: u64 = 1 << 20;

/// Converts a range of log indexes to its inclusive start and exclusive end.
fn to_half_open_range(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(&i) => i,
        Bound::Excluded(&i) => i.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&i) => i.saturating_add(1),
        Bound::Excluded(&i) => i,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

/// The sending end of the log writer's job queue. The writer is a thread, or an async task in
/// simulations.
#[derive(Clone)]
enum LogWriterJobSender {
    Thread(Sender<LogWriterJob>),
    Task(UnboundedSender<LogWriterJob>),
}

impl LogWriterJobSender {
    /// Queues a job for the log writer. Returns `false` if the writer has ended.
    fn send(&self, job: LogWriterJob) -> bool {
        match self {
            Self::Thread(jobs) => jobs.send(job).is_ok(),
            Self::Task(jobs) => jobs.send(job).is_ok(),
        }
    }
}

/// The size of a part of the Raft log, in bytes and in entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogSize {
    /// The total size of the log entries on disk, without the header that each disk write (frame)
    /// adds.
    pub(crate) bytes: u64,
    pub(crate) entry_count: u64,
}

/// The Raft log's storage, as openraft uses it. Clones share the same log.
#[derive(Clone)]
pub struct LogStore {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    index: Arc<Mutex<RaftLogIndex>>,
    vote: Arc<Mutex<Option<Vote>>>,
    job_sender: LogWriterJobSender,
    writer: Arc<Mutex<LogWriter>>,
    /// The number of jobs that were sent to the log's writer thread and aren't finished.
    unfinished_job_count: Arc<AtomicUsize>,
    client_requests_in_progress: Option<Arc<AtomicUsize>>,
    slow_disk_throttle: SlowDiskThrottle,
    sync_stats: Arc<SyncStats>,
    /// The first log index that is kept. Earlier entries are purged, or will be as soon as Raft no
    /// longer uses them.
    first_kept_index: WatchSenderOf<TypeConfig, u64>,
    /// Whether all entries of version 2 have the early form ([`super::early`]).
    is_early: Arc<AtomicBool>,
}

impl LogStore {
    /// Opens the log of a directory, or starts one. Blocks on disk.
    pub fn open(disk: &Arc<dyn Disk>, dir: &Path, options: LogOptions) -> io::Result<Self> {
        disk.create_dirs(dir)?;
        let mut index = RaftLogIndex::new(options.cache_bytes_max);
        let tail = match recovery::recover(&**disk, dir, &mut index)? {
            Some(tail) => tail,
            None => {
                let header = frame::SegmentHeader {
                    segment_number: 1,
                    first_frame_sequence: 1,
                    last_purged: None,
                };
                recovery::LogTail {
                    file: segment::create(&**disk, dir, &header, options.segment_bytes)?,
                    segment_number: header.segment_number,
                    next_frame_sequence: header.first_frame_sequence,
                    last_log_index_by_older_segment: Vec::new(),
                    last_log_index_in_segment: 0,
                }
            }
        };
        let vote = vote::load(&**disk, dir)?;
        let index = Arc::new(Mutex::new(index));
        let throttle = SlowDiskThrottle::default();
        let syncs = Arc::new(SyncStats::new());
        let writer = LogWriter {
            sync_stats: Arc::clone(&syncs),
            disk: Arc::clone(disk),
            dir: dir.to_owned(),
            slow_disk_throttle: throttle.clone(),
            segment_bytes: options.segment_bytes,
            tail,
            index: Arc::clone(&index),
            segment_preallocation_thread: None,
            fatal_error: None,
        };
        let writer = Arc::new(Mutex::new(writer));
        let outstanding = Arc::new(AtomicUsize::new(0));
        let (own, count) = (Arc::clone(&writer), Arc::clone(&outstanding));
        let jobs = if disk.simulated_latency().is_some() {
            let (jobs, queue) = unbounded_channel();
            tokio::spawn(writer::run_writer_task_on_simulated_disk(own, count, queue));
            LogWriterJobSender::Task(jobs)
        } else {
            let (jobs, queue) = channel();
            std::thread::Builder::new()
                .name("raft-log".into())
                .spawn(move || writer::run_writer_thread(&own, &count, &queue))?;
            LogWriterJobSender::Thread(jobs)
        };
        Ok(Self {
            disk: Arc::clone(disk),
            dir: dir.to_owned(),
            index,
            vote: Arc::new(Mutex::new(vote)),
            job_sender: jobs,
            writer,
            unfinished_job_count: outstanding,
            client_requests_in_progress: options.client_requests_in_progress,
            slow_disk_throttle: throttle,
            sync_stats: syncs,
            first_kept_index: TypeConfig::watch_channel(0).0,
            is_early: Arc::default(),
        })
    }

    /// From now on, marks each entry of version 2 as early when it is read.
    pub(crate) fn mark_entries_as_early(&self) {
        self.is_early.store(true, Ordering::Release);
    }

    /// Calls `visit` with the commands of each entry that isn't purged. Blocks on disk.
    pub(super) fn for_each_proposal(&self, mut visit: impl FnMut(&Proposal)) -> io::Result<()> {
        let mut next = self.index.lock().last_purged().map_or(0, |purged| purged.index + 1);
        loop {
            let end = self.index.lock().end_log_index_for_byte_limit(next, LOG_READ_BYTES_SOFT_MAX);
            let found = self.index.lock().range(next, end);
            let entries = self.load_entries(found)?;
            let Some(last) = entries.last() else { return Ok(()) };
            next = last.log_id.index + 1;
            for entry in &entries {
                if let EntryPayload::Normal(proposal) = &entry.payload {
                    visit(proposal);
                }
            }
        }
    }

    /// The number of the log's syncs, and their summed time in ms.
    pub fn sync_count_and_total_ms(&self) -> (u64, u64) {
        self.sync_stats.with_locked_sync_latency(|times, _| (times.count, times.total_ms))
    }

    /// Returns the median duration of the Raft log's recent syncs to disk, in ms. If a sync is
    /// stuck and has already taken longer, returns that sync's age.
    pub fn recent_sync_latency_ms(&self) -> u64 {
        self.sync_stats
            .with_locked_sync_latency(|times, now_ms| times.recent_sync_latency_ms(now_ms))
    }

    fn send_to_writer(&self, job: LogWriterJob) -> io::Result<()> {
        self.unfinished_job_count.fetch_add(1, Ordering::AcqRel);
        if self.job_sender.send(job) { Ok(()) } else { Err(writer_ended_error()) }
    }

    async fn run_writer_job_and_wait(
        &self,
        job: impl FnOnce(oneshot::Sender<io::Result<()>>) -> LogWriterJob,
    ) -> io::Result<()> {
        let (done, stable) = oneshot::channel();
        self.send_to_writer(job(done))?;
        stable.await.map_err(|_| writer_ended_error())?
    }

    /// Returns the throttle that allows only one Raft log entry in flight while the disk is slow.
    /// The log's writer releases the throttle after each write.
    pub(crate) fn slow_disk_throttle(&self) -> SlowDiskThrottle {
        self.slow_disk_throttle.clone()
    }

    /// Waits until everything appended before is stable.
    pub async fn flush(&self) -> io::Result<()> {
        self.run_writer_job_and_wait(|done| LogWriterJob::Barrier { done }).await
    }

    /// Returns the id of the last log entry, or of the last purged entry if the log is empty.
    pub fn last_log_id(&self) -> Option<LogId> {
        self.index.lock().last_log_id()
    }

    /// Returns the total bytes of the entries that were recovered or appended since the log was
    /// opened. Purged entries still count, but truncated ones don't.
    pub fn bytes_appended_since_open(&self) -> u64 {
        self.index.lock().bytes_appended_since_open()
    }

    /// Returns the total bytes and the number of the log's entries with an index in `[start, end)`.
    pub(crate) fn size_between(&self, start: u64, end: u64) -> LogSize {
        self.index.lock().size_between(start, end)
    }

    /// Returns the first index of the longest suffix of the log that fits into `size_max`, both in
    /// bytes and in number of entries.
    pub(crate) fn first_index_of_newest_entries(&self, size_max: LogSize) -> u64 {
        self.index.lock().first_index_of_newest_entries(size_max)
    }

    /// Announces that the log entries before `index` are about to be purged. This aborts
    /// replication calls that are still sending such entries, because openraft delays a purge until
    /// no call uses them.
    pub(crate) fn set_first_kept_index(&self, index: u64) {
        self.first_kept_index.send_if_different(index);
    }

    /// The first index that is still sent to followers. Earlier entries are about to be purged.
    pub(crate) fn first_kept_index(&self) -> u64 {
        *self.first_kept_index.borrow_watched()
    }

    /// Waits until [`Self::set_first_kept_index`] has announced the purge of the log entry at
    /// `index`. The purge itself may come later, so the entry may still be on disk when this
    /// returns.
    pub(crate) async fn wait_until_purge_announced(&self, index: u64) {
        // `wait_for` fails only if the channel's sender is dropped. That can't happen, because
        // `self` owns the sender.
        let _ = self.first_kept_index.subscribe().wait_until(|from| index < *from).await;
    }

    /// Whether [`Self::set_first_kept_index`] has announced a purge that hasn't happened yet.
    pub(crate) fn is_purge_waiting(&self) -> bool {
        self.index.lock().last_purged().map_or(0, |purged| purged.index + 1)
            < self.first_kept_index()
    }

    /// Whether a Raft vote is saved on disk: this voter has voted, or has followed a leader.
    pub fn has_voted(&self) -> bool {
        self.vote.lock().is_some()
    }

    /// Closes the Raft log and ends its threads. After this returns, no thread accesses the log's
    /// files.
    pub async fn close(&self) -> io::Result<()> {
        self.run_writer_job_and_wait(|done| LogWriterJob::Close { done }).await
    }

    /// Turns the results of index lookups into log entries. Cached entries are returned as they
    /// are. The others are read from their segment files, with blocking I/O.
    fn load_entries(&self, found: Vec<EntryOrLocation>) -> io::Result<Vec<Entry>> {
        let load = |found| {
            let mut entry = match found {
                EntryOrLocation::Cached(entry) => entry,
                EntryOrLocation::OnDisk(id, location) => {
                    recovery::read_entry(&*self.disk, &self.dir, &location, &id)?
                }
            };
            if let EntryPayload::Normal(proposal) = &mut entry.payload {
                proposal.is_early |= self.is_early.load(Ordering::Acquire)
                    && proposal.version() == ProtocolVersion::WITH_EARLY_FORM;
            }
            Ok(entry)
        };
        found.into_iter().map(load).collect()
    }

    /// Reads the log entries with an index in `[start, end)`, but stops after about
    /// [`LOG_READ_BYTES_SOFT_MAX`] bytes. Returns an empty list if the entry `start` was purged or
    /// doesn't exist yet.
    async fn read_entries_up_to_byte_limit(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let is_purged =
            |index: &RaftLogIndex| index.last_purged().is_some_and(|p| p.index >= start);
        let found = match self.index.lock() {
            index if is_purged(&index) => Vec::new(),
            index => index.range(
                start,
                end.min(index.end_log_index_for_byte_limit(start, LOG_READ_BYTES_SOFT_MAX)),
            ),
        };
        if found.iter().all(|f| matches!(f, EntryOrLocation::Cached(_))) {
            return self.load_entries(found);
        }
        let log = self.clone();
        match disk::run_blocking(&*self.disk, move || log.load_entries(found)).await? {
            // The entries were purged during the read, so return none instead of an error. openraft
            // normally delays a purge until its replication tasks have finished reading. But it
            // doesn't wait for a task from an earlier term, which may be the caller here.
            Err(_) if is_purged(&self.index.lock()) => Ok(Vec::new()),
            read => read,
        }
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = to_half_open_range(&range);
        let found = self.index.lock().range(start, end);
        self.load_entries(found)
    }

    /// Streams the entries that the state machine must apply. After a restart, or on a follower
    /// that catches up, these may be the whole log. So they are read in portions, as they are
    /// applied.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend {
        let (log, (start, end)) = (&*self, to_half_open_range(&range));
        let start = start.max(log.index.lock().last_purged().map_or(0, |p| p.index + 1));
        let parts = stream::try_unfold(start, move |next| async move {
            let entries = if next < end {
                log.read_entries_up_to_byte_limit(next, end).await?
            } else {
                Vec::new()
            };
            let next = entries.last().map(|last| last.log_id.index + 1);
            let part = stream::iter(entries.into_iter().map(Ok::<_, io::Error>));
            Ok::<_, io::Error>(next.map(|next| (part, next)))
        });
        parts.try_flatten()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(*self.vote.lock())
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read_entries_up_to_byte_limit(start, end).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let index = self.index.lock();
        Ok(LogState { last_purged_log_id: index.last_purged(), last_log_id: index.last_log_id() })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = *vote;
        self.run_writer_job_and_wait(|done| LogWriterJob::Vote { vote, done }).await?;
        *self.vote.lock() = Some(vote);
        Ok(())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        flushed: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut payload = Vec::new();
        let mut spans = Vec::new();
        {
            let mut index = self.index.lock();
            for entry in entries {
                let op = frame::LogOp::Append(entry);
                let span = frame::encode_op(&op, &mut payload);
                if let frame::LogOp::Append(entry) = op {
                    spans.push((entry.log_id, span));
                    index
                        .append(entry, None)
                        .map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))?;
                }
            }
        }
        let job = LogWriterJob::Append { payload, entries: spans, flushed };
        // This task does the blocking write itself only if the disk is fast and exactly one client
        // request is in progress. Otherwise the writer thread does it:
        // - With several requests, blocking this task would delay the other requests.
        // - With no request, the entry comes from the leader's background work (a flush, a delete),
        //   whose latency doesn't matter.
        let alone = self
            .client_requests_in_progress
            .as_ref()
            .is_some_and(|l| l.load(Ordering::Relaxed) == 1)
            && !self.slow_disk_throttle.is_disk_slow();
        // A direct write must not overtake queued jobs. Only openraft's core task changes the log,
        // so no other change can be queued between this check and the write.
        if alone && self.unfinished_job_count.load(Ordering::Acquire) == 0 {
            self.writer.lock().write_job_on_calling_thread(job);
            return Ok(());
        }
        self.send_to_writer(job)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.index.lock().truncate_after(last_log_id);
        self.run_writer_job_and_wait(|done| LogWriterJob::Truncate { after: last_log_id, done })
            .await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        // The purge needn't be durable on return: if a crash loses it, the log is only longer.
        self.index.lock().purge(log_id);
        self.send_to_writer(LogWriterJob::Purge { through: log_id })
    }
}

#[cfg(test)]
mod tests;
