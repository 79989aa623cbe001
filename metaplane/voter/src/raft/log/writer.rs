//! The thread that writes the segment files. It takes all queued jobs, writes them as one frame,
//! syncs once, and then completes each job (group commit). If no job is queued and no other request
//! would wait, the caller writes itself (`mod.rs`).
//!
//! After the first I/O error the log acknowledges nothing: the device's content is unknown.

use super::super::disk::Disk;
use super::super::write_gate::WriteGate;
use super::super::{LogId, TypeConfig, Vote};
use super::frame::{self, FRAME_HEADER_BYTES, Op, OpSpan, SEGMENT_HEADER_BYTES, SegmentHeader};
use super::index::{EntryLocation, Index};
use super::recovery::LogTail;
use super::{segment, vote};
use ebb_dataplane_protocol::stats::SyncTimes;
use openraft::storage::IOFlushed;
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;

/// The writer adds no more jobs to a log frame (one disk write) once the frame has this many bytes.
const FRAME_BYTES_SOFT_MAX: usize = 4 << 20;

/// A job for the Raft log's writer thread. Jobs are executed in order.
pub(super) enum Job {
    /// Appends encoded entries.
    Append { payload: Vec<u8>, entries: Vec<(LogId, OpSpan)>, flushed: IOFlushed<TypeConfig> },
    /// Drops the log entries after `after`, or with `None` all entries.
    Truncate { after: Option<LogId>, done: oneshot::Sender<io::Result<()>> },
    /// Drops the log entries up to `through`, and deletes the segment files that have no later
    /// entries.
    Purge { through: LogId },
    /// Saves the Raft vote durably.
    Vote { vote: Vote, done: oneshot::Sender<io::Result<()>> },
    /// Writes nothing, and completes when all earlier jobs are durable.
    Barrier { done: oneshot::Sender<io::Result<()>> },
    /// Ends the thread. Completes when no thread of the log uses its files any more.
    Close { done: oneshot::Sender<io::Result<()>> },
}

/// The callback or channel to notify when a job's write is durable.
enum Waiter {
    Flushed(IOFlushed<TypeConfig>),
    Done(oneshot::Sender<io::Result<()>>),
}

/// Statistics of how long the Raft log's syncs take. They have a lock of their own, because the
/// writer's lock is held during a sync.
#[derive(Debug)]
pub(super) struct SyncStats {
    log_opened_at: Instant,
    times: Mutex<SyncTimes>,
}

impl SyncStats {
    pub(super) fn new() -> Self {
        Self { log_opened_at: Instant::now(), times: Mutex::default() }
    }

    /// Calls `f` with the locked sync statistics, and the time in ms since the log was opened.
    pub(super) fn with<T>(&self, f: impl FnOnce(&mut SyncTimes, u64) -> T) -> T {
        let mut times = self.times.lock().unwrap_or_else(PoisonError::into_inner);
        f(&mut times, self.log_opened_at.elapsed().as_millis() as u64)
    }
}

pub(super) struct Writer {
    pub(super) syncs: Arc<SyncStats>,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) gate: WriteGate,
    pub(super) segment_bytes: u64,
    pub(super) tail: LogTail,
    pub(super) index: Arc<Mutex<Index>>,
    pub(super) spare_segment_thread: Option<JoinHandle<io::Result<()>>>,
    pub(super) fatal_error: Option<String>,
}

#[derive(Default)]
struct Batch {
    payload: Vec<u8>,
    ops: u32,
    entries: Vec<(LogId, OpSpan)>,
    waiters: Vec<Waiter>,
    purge: Option<LogId>,
    vote: Option<(Vote, oneshot::Sender<io::Result<()>>)>,
    close: Option<oneshot::Sender<io::Result<()>>>,
}

impl Batch {
    /// Adds a job to this batch of log writes. A vote makes the batch full, because it is saved in
    /// a file of its own.
    fn add_job(&mut self, job: Job) {
        match job {
            Job::Append { payload, entries, flushed } => {
                let base = self.payload.len();
                self.ops += entries.len() as u32;
                self.payload.extend_from_slice(&payload);
                self.entries.extend(
                    entries
                        .into_iter()
                        .map(|(id, s)| (id, OpSpan { offset: base + s.offset, ..s })),
                );
                self.waiters.push(Waiter::Flushed(flushed));
            }
            Job::Truncate { after, done } => {
                frame::encode_op(&Op::Truncate(after), &mut self.payload);
                self.ops += 1;
                self.waiters.push(Waiter::Done(done));
            }
            Job::Purge { through } => {
                frame::encode_op(&Op::Purge(through), &mut self.payload);
                self.ops += 1;
                self.purge = self.purge.max(Some(through));
            }
            Job::Vote { vote, done } => self.vote = Some((vote, done)),
            Job::Barrier { done } => self.waiters.push(Waiter::Done(done)),
            Job::Close { done } => self.close = Some(done),
        }
    }

    fn is_full(&self) -> bool {
        self.vote.is_some() || self.close.is_some() || self.payload.len() >= FRAME_BYTES_SOFT_MAX
    }
}

/// The main loop of the log's writer thread. Runs until the log is closed or all senders are
/// dropped. `outstanding` counts the jobs that aren't finished.
pub(super) fn run(writer: &Mutex<Writer>, outstanding: &AtomicUsize, jobs: &Receiver<Job>) {
    while let Ok(job) = jobs.recv() {
        if write_batch(writer, outstanding, job, None, || jobs.try_recv().ok()).is_break() {
            return;
        }
    }
    writer.lock().unwrap_or_else(PoisonError::into_inner).join_spare_segment_thread();
}

/// Like [`run`], as an async task, for a simulated disk that never blocks.
pub(super) async fn run_simulated(
    writer: Arc<Mutex<Writer>>,
    outstanding: Arc<AtomicUsize>,
    mut jobs: UnboundedReceiver<Job>,
) {
    let disk = Arc::clone(&writer.lock().unwrap_or_else(PoisonError::into_inner).disk);
    while let Some(job) = jobs.recv().await {
        let takes = disk.simulated_latency();
        tokio::time::sleep(takes.unwrap_or_default()).await;
        if write_batch(&writer, &outstanding, job, takes, || jobs.try_recv().ok()).is_break() {
            return;
        }
    }
}

/// Executes `first` and the jobs queued after it as one batch. Breaks when the log is closed.
/// `took` is the duration of the write on a simulated disk.
fn write_batch(
    writer: &Mutex<Writer>,
    outstanding: &AtomicUsize,
    first: Job,
    took: Option<Duration>,
    mut next: impl FnMut() -> Option<Job>,
) -> ControlFlow<()> {
    let mut taken = 1;
    let mut batch = Batch::default();
    batch.add_job(first);
    while !batch.is_full() {
        let Some(job) = next() else { break };
        batch.add_job(job);
        taken += 1;
    }
    let close = batch.close.take();
    let mut held = writer.lock().unwrap_or_else(PoisonError::into_inner);
    held.write_and_complete(batch, took);
    if let Some(done) = close {
        held.join_spare_segment_thread();
        held.fatal_error.get_or_insert_with(|| "the Raft log is closed".to_owned());
        drop(done.send(Ok(())));
        return ControlFlow::Break(());
    }
    drop(held);
    outstanding.fetch_sub(taken, Ordering::AcqRel);
    ControlFlow::Continue(())
}

impl Writer {
    /// Executes a job on the caller's thread. No other job may be queued, or the order would break.
    pub(super) fn write_now(&mut self, job: Job) {
        let mut batch = Batch::default();
        batch.add_job(job);
        self.write_and_complete(batch, self.disk.simulated_latency());
    }

    fn join_spare_segment_thread(&mut self) {
        if let Some(spare) = self.spare_segment_thread.take() {
            // An error is ignored: if the spare segment couldn't be prepared, `segment::create`
            // fills one when it is needed.
            let _ = spare.join();
        }
    }

    fn write_and_complete(&mut self, batch: Batch, took: Option<Duration>) {
        let begun = Instant::now();
        let result = match &self.fatal_error {
            Some(why) => Err(why.clone()),
            None => self.write(&batch).map_err(|e| format!("writing the Raft log: {e}")),
        };
        if let Err(why) = &result
            && self.fatal_error.is_none()
        {
            tracing::error!(error = %why, "the Raft log failed; this node stops taking entries");
            self.fatal_error = Some(why.clone());
        }
        if !batch.entries.is_empty() {
            // Lets the next entry pass the write gate. This must come before the waiters are
            // notified, when no later entry is being written yet.
            self.gate.record_write_done(took.unwrap_or_else(|| begun.elapsed()));
        }
        let answer = || result.clone().map_err(io::Error::other);
        for waiter in batch.waiters {
            match waiter {
                Waiter::Flushed(flushed) => flushed.io_completed(answer()),
                // The caller may have dropped its receiver.
                Waiter::Done(done) => drop(done.send(answer())),
            }
        }
        if let Some((vote, done)) = batch.vote {
            let saved = answer().and_then(|()| vote::save(&*self.disk, &self.dir, &vote));
            if let Err(e) = &saved {
                self.fatal_error.get_or_insert_with(|| format!("saving the vote: {e}"));
            }
            drop(done.send(saved));
        }
    }

    fn write(&mut self, batch: &Batch) -> io::Result<()> {
        if batch.ops == 0 {
            return Ok(());
        }
        let bytes = frame::frame_bytes(batch.payload.len()) as u64;
        let empty = self.tail.file.end_offset() == SEGMENT_HEADER_BYTES as u64;
        if self.tail.file.end_offset() + bytes > self.segment_bytes && !empty {
            self.rotate_segment()?;
        }
        let encoded = frame::encode_frame(
            self.tail.segment_number,
            self.tail.next_frame_sequence,
            batch.ops,
            &batch.payload,
        );
        let base = self.tail.file.end_offset() + FRAME_HEADER_BYTES as u64;
        self.syncs.with(SyncTimes::begin);
        self.tail.file.append(&encoded)?;
        self.syncs.with(SyncTimes::end);
        self.tail.next_frame_sequence += 1;
        {
            let mut index = self.index.lock().unwrap_or_else(PoisonError::into_inner);
            for (log_id, span) in &batch.entries {
                let location = EntryLocation {
                    segment: self.tail.segment_number,
                    offset: base + span.offset as u64,
                    bytes: span.bytes as u32,
                };
                index.record_on_disk(log_id, location);
                self.tail.last_index = self.tail.last_index.max(log_id.index);
            }
        }
        if let Some(through) = batch.purge {
            self.remove_purged_segments(through.index)?;
        }
        self.start_spare_segment();
        Ok(())
    }

    fn rotate_segment(&mut self) -> io::Result<()> {
        self.join_spare_segment_thread();
        let purged = self.index.lock().unwrap_or_else(PoisonError::into_inner).last_purged();
        let header = SegmentHeader {
            number: self.tail.segment_number + 1,
            first_sequence: self.tail.next_frame_sequence,
            last_purged: purged,
        };
        let file = segment::create(&*self.disk, &self.dir, &header, self.segment_bytes)?;
        self.tail.older_segments.push((self.tail.segment_number, self.tail.last_index));
        self.tail.file = file;
        self.tail.segment_number = header.number;
        self.tail.last_index = 0;
        Ok(())
    }

    /// Removes the oldest segments that have no entry after `purged`.
    fn remove_purged_segments(&mut self, purged: u64) -> io::Result<()> {
        let count = self.tail.older_segments.iter().take_while(|(_, last)| *last <= purged).count();
        for (number, _) in self.tail.older_segments.drain(..count) {
            segment::remove(&*self.disk, &self.dir, number)?;
        }
        if count > 0 { self.disk.sync_dir(&self.dir) } else { Ok(()) }
    }

    /// Starts a thread that fills the next segment with zeros, once the current one is half full.
    fn start_spare_segment(&mut self) {
        let may_block = self.disk.simulated_latency().is_none();
        if may_block
            && self.spare_segment_thread.is_none()
            && self.tail.file.end_offset() * 2 > self.segment_bytes
        {
            let (disk, dir, bytes) = (self.disk.clone(), self.dir.clone(), self.segment_bytes);
            let prepare = move || segment::prepare_spare(&*disk, &dir, bytes);
            self.spare_segment_thread = Some(std::thread::spawn(prepare));
        }
    }
}
