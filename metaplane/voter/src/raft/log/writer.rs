//! The thread that writes the Raft log's segment files. It takes the queued jobs (such as appends),
//! writes them as one frame, syncs once, and then completes each job (group commit). When there is
//! a single client request, no queued job and a fast disk, `mod.rs` bypasses the thread and writes
//! directly.
//!
//! After the first I/O error the log acknowledges nothing more, because the device's content is
//! unknown.

use super::super::disk::Disk;
use super::super::write_gate::SlowDiskThrottle;
use super::super::{LogId, TypeConfig, Vote};
use super::frame::{
    self, FRAME_HEADER_BYTES, LogOp, OpByteRangeInPayload, SEGMENT_HEADER_BYTES, SegmentHeader,
};
use super::index::{EntryLocation, RaftLogIndex};
use super::recovery::LogTail;
use super::{segment, vote};
use ebb_dataplane_protocol::stats::DiskSyncLatency;
use ebb_rpc::Mutex;
use openraft::storage::IOFlushed;
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;

/// The writer combines queued appends into one log frame (one disk write), and stops adding more
/// once the frame has this many bytes.
const FRAME_BYTES_SOFT_MAX: usize = 4 << 20;

/// A job for the Raft log's writer thread. Jobs are executed in order.
pub(super) enum LogWriterJob {
    /// Appends encoded entries.
    Append {
        payload: Vec<u8>,
        entries: Vec<(LogId, OpByteRangeInPayload)>,
        flushed: IOFlushed<TypeConfig>,
    },
    /// Drops the log entries after `after`, or with `None` all entries.
    Truncate { after: Option<LogId>, done: oneshot::Sender<io::Result<()>> },
    /// Drops the log entries up to `through`, and deletes the segment files that have no later
    /// entries.
    Purge { through: LogId },
    /// Saves the Raft vote durably.
    Vote { vote: Vote, done: oneshot::Sender<io::Result<()>> },
    /// Writes nothing. Signals `done` when all log writes that were queued before it are durable.
    Barrier { done: oneshot::Sender<io::Result<()>> },
    /// Closes the Raft log and ends the writer thread. `done` is signalled after the helper thread
    /// that preallocates segment files has ended, too, so that nothing uses the log's files any
    /// more.
    Close { done: oneshot::Sender<io::Result<()>> },
}

/// The callback or channel through which the log's writer tells a caller that the requested write,
/// and all writes queued before it, are durable.
enum DurableWriteWaiter {
    Flushed(IOFlushed<TypeConfig>),
    Done(oneshot::Sender<io::Result<()>>),
}

/// Statistics of how long the Raft log's syncs take. They have a lock of their own, because the
/// writer's lock is held during a sync.
#[derive(Debug)]
pub(super) struct SyncStats {
    log_opened_at: Instant,
    sync_latency: Mutex<DiskSyncLatency>,
}

impl SyncStats {
    pub(super) fn new() -> Self {
        Self { log_opened_at: Instant::now(), sync_latency: Mutex::default() }
    }

    /// Calls `f` with the locked sync statistics, and the time in ms since the log was opened.
    pub(super) fn with_locked_sync_latency<T>(
        &self,
        f: impl FnOnce(&mut DiskSyncLatency, u64) -> T,
    ) -> T {
        let mut times = self.sync_latency.lock();
        f(&mut times, self.log_opened_at.elapsed().as_millis() as u64)
    }
}

pub(super) struct LogWriter {
    pub(super) sync_stats: Arc<SyncStats>,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) slow_disk_throttle: SlowDiskThrottle,
    pub(super) segment_bytes: u64,
    pub(super) tail: LogTail,
    pub(super) index: Arc<Mutex<RaftLogIndex>>,
    pub(super) segment_preallocation_thread: Option<JoinHandle<io::Result<()>>>,
    pub(super) fatal_error: Option<String>,
}

#[derive(Default)]
struct GroupCommitBatch {
    payload: Vec<u8>,
    op_count: u32,
    entries: Vec<(LogId, OpByteRangeInPayload)>,
    waiters: Vec<DurableWriteWaiter>,
    purge_through_log_id: Option<LogId>,
    vote: Option<(Vote, oneshot::Sender<io::Result<()>>)>,
    close_reply_sender: Option<oneshot::Sender<io::Result<()>>>,
}

impl GroupCommitBatch {
    /// Adds a queued log operation to this group commit. A Raft vote is saved in a separate file,
    /// after the batch's log writes. So a vote ends the batch, to keep later operations behind it.
    fn add_job(&mut self, job: LogWriterJob) {
        match job {
            LogWriterJob::Append { payload, entries, flushed } => {
                let base = self.payload.len();
                self.op_count += entries.len() as u32;
                self.payload.extend_from_slice(&payload);
                self.entries.extend(entries.into_iter().map(|(id, mut span)| {
                    span.offset_in_frame_payload += base;
                    (id, span)
                }));
                self.waiters.push(DurableWriteWaiter::Flushed(flushed));
            }
            LogWriterJob::Truncate { after, done } => {
                frame::encode_op(&LogOp::Truncate(after), &mut self.payload);
                self.op_count += 1;
                self.waiters.push(DurableWriteWaiter::Done(done));
            }
            LogWriterJob::Purge { through } => {
                frame::encode_op(&LogOp::Purge(through), &mut self.payload);
                self.op_count += 1;
                self.purge_through_log_id = self.purge_through_log_id.max(Some(through));
            }
            LogWriterJob::Vote { vote, done } => self.vote = Some((vote, done)),
            LogWriterJob::Barrier { done } => self.waiters.push(DurableWriteWaiter::Done(done)),
            LogWriterJob::Close { done } => self.close_reply_sender = Some(done),
        }
    }

    fn is_full(&self) -> bool {
        self.vote.is_some()
            || self.close_reply_sender.is_some()
            || self.payload.len() >= FRAME_BYTES_SOFT_MAX
    }
}

/// The main loop of the log's writer thread. Runs until the log is closed or all senders are
/// dropped. `outstanding` counts the jobs that aren't finished.
pub(super) fn run_writer_thread(
    writer: &Mutex<LogWriter>,
    outstanding: &AtomicUsize,
    jobs: &Receiver<LogWriterJob>,
) {
    while let Ok(job) = jobs.recv() {
        if write_batch(writer, outstanding, job, None, || jobs.try_recv().ok()).is_break() {
            return;
        }
    }
    writer.lock().join_preallocation_thread();
}

/// Like [`run_writer_thread`], as an async task, for a simulated disk that never blocks.
pub(super) async fn run_writer_task_on_simulated_disk(
    writer: Arc<Mutex<LogWriter>>,
    outstanding: Arc<AtomicUsize>,
    mut jobs: UnboundedReceiver<LogWriterJob>,
) {
    let disk = Arc::clone(&writer.lock().disk);
    while let Some(job) = jobs.recv().await {
        let takes = disk.simulated_latency();
        tokio::time::sleep(takes.unwrap_or_default()).await;
        if write_batch(&writer, &outstanding, job, takes, || jobs.try_recv().ok()).is_break() {
            return;
        }
    }
}

/// Writes `first` and the log operations that are queued behind it as one group commit. Returns
/// `ControlFlow::Break` if the batch closes the log. On a simulated disk, `simulated_write_time` is
/// reported in place of the measured duration of the write.
fn write_batch(
    writer: &Mutex<LogWriter>,
    outstanding: &AtomicUsize,
    first: LogWriterJob,
    simulated_write_time: Option<Duration>,
    mut next: impl FnMut() -> Option<LogWriterJob>,
) -> ControlFlow<()> {
    let mut taken = 1;
    let mut batch = GroupCommitBatch::default();
    batch.add_job(first);
    while !batch.is_full() {
        let Some(job) = next() else { break };
        batch.add_job(job);
        taken += 1;
    }
    let close = batch.close_reply_sender.take();
    let mut held = writer.lock();
    held.write_batch_and_notify_waiters(batch, simulated_write_time);
    if let Some(done) = close {
        held.join_preallocation_thread();
        held.fatal_error.get_or_insert_with(|| "the Raft log is closed".to_owned());
        drop(done.send(Ok(())));
        return ControlFlow::Break(());
    }
    drop(held);
    outstanding.fetch_sub(taken, Ordering::AcqRel);
    ControlFlow::Continue(())
}

impl LogWriter {
    /// Executes a job on the caller's thread. No other job may be queued, or the order would break.
    pub(super) fn write_job_on_calling_thread(&mut self, job: LogWriterJob) {
        let mut batch = GroupCommitBatch::default();
        batch.add_job(job);
        self.write_batch_and_notify_waiters(batch, self.disk.simulated_latency());
    }

    fn join_preallocation_thread(&mut self) {
        if let Some(spare) = self.segment_preallocation_thread.take() {
            // An error of the preallocation thread is ignored. If the next segment file isn't ready
            // when it is needed, `segment::create` fills it with zeros then.
            let _ = spare.join();
        }
    }

    fn write_batch_and_notify_waiters(
        &mut self,
        batch: GroupCommitBatch,
        simulated_write_time: Option<Duration>,
    ) {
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
            // Release the slow-disk throttle, so that the next entry may be proposed. Do this
            // before notifying the waiters. Once they are notified, a later entry may take the
            // throttle, and this call would release that entry's hold by mistake.
            self.slow_disk_throttle
                .record_log_write_finished(simulated_write_time.unwrap_or_else(|| begun.elapsed()));
        }
        let answer = || result.clone().map_err(io::Error::other);
        for waiter in batch.waiters {
            match waiter {
                DurableWriteWaiter::Flushed(flushed) => flushed.io_completed(answer()),
                // The caller may have dropped its receiver.
                DurableWriteWaiter::Done(done) => drop(done.send(answer())),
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

    fn write(&mut self, batch: &GroupCommitBatch) -> io::Result<()> {
        if batch.op_count == 0 {
            return Ok(());
        }
        let bytes = frame::frame_bytes_for_payload_len(batch.payload.len()) as u64;
        let empty = self.tail.file.end_offset() == SEGMENT_HEADER_BYTES as u64;
        if self.tail.file.end_offset() + bytes > self.segment_bytes && !empty {
            self.rotate_segment()?;
        }
        let encoded = frame::encode_frame(
            self.tail.segment_number,
            self.tail.next_frame_sequence,
            batch.op_count,
            &batch.payload,
        );
        let base = self.tail.file.end_offset() + FRAME_HEADER_BYTES as u64;
        self.sync_stats.with_locked_sync_latency(DiskSyncLatency::record_sync_start);
        self.tail.file.append(&encoded)?;
        self.sync_stats.with_locked_sync_latency(DiskSyncLatency::record_sync_end);
        self.tail.next_frame_sequence += 1;
        {
            let mut index = self.index.lock();
            for (log_id, span) in &batch.entries {
                let location = EntryLocation {
                    segment_number: self.tail.segment_number,
                    offset: base + span.offset_in_frame_payload as u64,
                    length_bytes: span.length_bytes as u32,
                };
                index.set_entry_disk_location(log_id, location);
                self.tail.last_log_index_in_segment =
                    self.tail.last_log_index_in_segment.max(log_id.index);
            }
        }
        if let Some(through) = batch.purge_through_log_id {
            self.remove_purged_segments(through.index)?;
        }
        self.start_preallocating_next_segment();
        Ok(())
    }

    fn rotate_segment(&mut self) -> io::Result<()> {
        self.join_preallocation_thread();
        let purged = self.index.lock().last_purged();
        let header = SegmentHeader {
            segment_number: self.tail.segment_number + 1,
            first_frame_sequence: self.tail.next_frame_sequence,
            last_purged: purged,
        };
        let file = segment::create(&*self.disk, &self.dir, &header, self.segment_bytes)?;
        self.tail
            .last_log_index_by_older_segment
            .push((self.tail.segment_number, self.tail.last_log_index_in_segment));
        self.tail.file = file;
        self.tail.segment_number = header.segment_number;
        self.tail.last_log_index_in_segment = 0;
        Ok(())
    }

    /// Deletes the oldest segment files whose entries all have a log index of at most
    /// `last_purged_index`.
    fn remove_purged_segments(&mut self, last_purged_index: u64) -> io::Result<()> {
        let count = self
            .tail
            .last_log_index_by_older_segment
            .iter()
            .take_while(|(_, last)| *last <= last_purged_index)
            .count();
        for (number, _) in self.tail.last_log_index_by_older_segment.drain(..count) {
            segment::remove(&*self.disk, &self.dir, number)?;
        }
        if count > 0 { self.disk.sync_dir(&self.dir) } else { Ok(()) }
    }

    /// Starts a thread that fills the next segment with zeros, once the current one is half full.
    fn start_preallocating_next_segment(&mut self) {
        let may_block = self.disk.simulated_latency().is_none();
        if may_block
            && self.segment_preallocation_thread.is_none()
            && self.tail.file.end_offset() * 2 > self.segment_bytes
        {
            let (disk, dir, bytes) = (self.disk.clone(), self.dir.clone(), self.segment_bytes);
            let prepare = move || segment::preallocate_next_segment_file(&*disk, &dir, bytes);
            self.segment_preallocation_thread = Some(std::thread::spawn(prepare));
        }
    }
}
