//! *Stuck* data is dirty data whose upload keeps failing (PROTOCOL R258). This module sums it up
//! for each [`Share`] of the data nodes' space, and drops it if an operator says so.
//! `leader/shares.rs` stops the writers of a share that is full.
//!
//! The sums come from the records of failed flushes (`failures.rs`). So a new leader knows of no
//! stuck data until it has tried to upload that data.

use super::Flusher;
use super::abandon::RestoredFiles;
use super::flusher::FLUSH_BATCH_INODES_MAX;
use crate::nodes::abandon::INODES_ABANDONED_PER_COMMAND_MAX;
use ebb_dataplane_protocol::{BucketId, InodeId, VolumeId};
use ebb_metaplane_protocol::admin::NodeAbandonReport;
use ebb_metaplane_protocol::{Command, FsResult, UnixNanos};
use ebb_namespace::SmallFileBytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

/// A share counts as stuck if it has this many bytes of stuck data.
const STUCK_BYTES_MIN: u64 = 16 << 20;
/// It also does if it has this many files with stuck data.
const STUCK_FILES_MIN: usize = 500;
/// Maximum number of full shares that `ebb status` names, for each metadata shard.
const FULL_SHARE_WARNINGS_MAX: usize = 5;
/// How long a drop waits for files that are being uploaded, which it can't drop.
const DROP_WAIT_MAX: Duration = Duration::from_secs(10);
const DROP_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The files that stop taking new data together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Share {
    /// All files of a bucket that takes no upload at all.
    Bucket(BucketId),
    /// The files of a volume.
    Volume(VolumeId),
    /// The files of a bucket that are in no volume.
    OutsideVolumes(BucketId),
}

impl Share {
    /// Returns the share in which the stuck data of such a file counts.
    pub(crate) fn of(bucket: BucketId, volume: VolumeId) -> Self {
        match volume {
            VolumeId::NONE => Self::OutsideVolumes(bucket),
            volume => Self::Volume(volume),
        }
    }
}

/// Shares, each with a reason.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReasonByShare(pub(crate) BTreeMap<Share, String>);

impl ReasonByShare {
    /// Returns the reason of a share that has such a file. The files of jobs are in no share.
    pub(crate) fn reason_for(&self, bucket: BucketId, volume: VolumeId) -> Option<&String> {
        if volume.is_job_volume() {
            return None;
        }
        self.0.get(&Share::Bucket(bucket)).or_else(|| self.0.get(&Share::of(bucket, volume)))
    }
}

/// What the leader has last found out about the shares.
#[derive(Debug, Default)]
pub(crate) struct ShareStates {
    /// The shares with much stuck data, each with the error of one upload.
    pub(crate) stuck: ReasonByShare,
    /// The shares that take no new data now, each with the message for its writers.
    pub(crate) full: ReasonByShare,
}

/// A file with stuck data, and the time since which it is dirty.
type StuckFile = (InodeId, UnixNanos);

fn inodes_of(files: &[StuckFile]) -> Vec<InodeId> {
    files.iter().map(|(inode, _)| *inode).collect()
}

impl Flusher {
    pub(crate) fn share_states(&self) -> MutexGuard<'_, ShareStates> {
        self.flush_tracker.share_states.lock()
    }

    /// Updates [`ShareStates::stuck`].
    pub(crate) async fn count_stuck_data(&self) -> FsResult<()> {
        self.prune_stale_flush_failures().await?;
        let failures = &self.flush_tracker.flush_failures;
        let (now, mut stuck) = (Instant::now(), ReasonByShare::default());
        let mut bytes_and_files = BTreeMap::<Share, (u64, usize)>::new();
        for (inode, change) in self.lock_failed_changes_by_inode().iter() {
            let share = Share::of(change.bucket, change.volume);
            if change.is_whole_in_s3
                || change.volume.is_job_volume()
                || stuck.0.contains_key(&share)
            {
                continue;
            }
            let Some(failure) = failures.get(inode).filter(|f| f.is_overdue(now)) else { continue };
            let (bytes, files) = bytes_and_files.entry(share).or_default();
            *bytes += change.size;
            *files += 1;
            if *bytes >= STUCK_BYTES_MIN || *files >= STUCK_FILES_MIN {
                stuck.0.insert(share, failure.error_message);
            }
        }
        self.share_states().stuck = stuck;
        Ok(())
    }

    /// Implements `ebb revert --drop-data` for this metadata shard. Reports the files at or below
    /// `top` that have stuck data. With `is_confirmed`, drops that data, and reports only the files
    /// that have lost it. The report is `done` unless a file's upload is running.
    pub(crate) async fn drop_stuck_data_if_confirmed(
        &self,
        top: InodeId,
        is_confirmed: bool,
    ) -> FsResult<NodeAbandonReport> {
        let (now, failures) = (Instant::now(), &self.flush_tracker.flush_failures);
        let mut files: Vec<StuckFile> = self
            .lock_failed_changes_by_inode()
            .iter()
            .filter(|(inode, _)| failures.get(inode).is_some_and(|f| f.is_overdue(now)))
            .map(|(inode, change)| (*inode, change.dirtied_at))
            .collect();
        files.sort_unstable();
        files = self.files_still_stuck_below(top, &files).await?;
        if !is_confirmed {
            let inodes = inodes_of(&files);
            let keys = self.read_state(|r| r.deletes_waiting_for(&inodes, SmallFileBytes::Drop))?;
            let mut report = self.report_of_restored(&BTreeSet::from_iter(keys));
            for inode in &inodes {
                report.merge(self.report_of_loss(inode)?);
                tokio::task::yield_now().await;
            }
            return Ok(report);
        }
        let mut restored = RestoredFiles::default();
        let report = self.drop_stuck_files(top, files, &mut restored).await;
        self.bucket_manager.import_restored_names(&restored.keys).await;
        report
    }

    /// Drops the data of `files`, which are at or below `top`.
    async fn drop_stuck_files(
        &self,
        top: InodeId,
        mut files: Vec<StuckFile>,
        restored: &mut RestoredFiles,
    ) -> FsResult<NodeAbandonReport> {
        let (mut report, mut last_progress) = (NodeAbandonReport::default(), Instant::now());
        while !files.is_empty() && last_progress.elapsed() < DROP_WAIT_MAX {
            self.restore_removed_files(&inodes_of(&files), SmallFileBytes::Drop, restored).await?;
            for some in files.chunks(INODES_ABANDONED_PER_COMMAND_MAX) {
                self.drop_and_report(some, &mut report).await?;
            }
            let left = self.files_still_stuck_below(top, &files).await?;
            match left.len() < files.len() {
                true => last_progress = Instant::now(),
                false => tokio::time::sleep(DROP_RETRY_DELAY).await,
            }
            files = left;
        }
        report.merge(self.report_of_restored(&restored.keys));
        Ok(NodeAbandonReport { done: files.is_empty(), ..report })
    }

    /// Returns what one file would lose. The report is empty if the inode is gone.
    fn report_of_loss(&self, inode: &InodeId) -> FsResult<NodeAbandonReport> {
        let (mut report, inodes) = (NodeAbandonReport::default(), std::iter::once(inode));
        self.add_to_data_loss_report(&mut report, inodes, SmallFileBytes::Drop)?;
        Ok(report)
    }

    /// The log names each file, too, because the report may never reach the operator.
    async fn drop_and_report(
        &self,
        files: &[StuckFile],
        report: &mut NodeAbandonReport,
    ) -> FsResult<()> {
        let mut losses = Vec::new();
        for (inode, _) in files {
            losses.push((*inode, self.report_of_loss(inode)?));
        }
        self.submit_server_command(Command::DropStuckData(files.to_vec())).await?;
        self.loop_wakeups.notifications_to_nodes_pending.notify_one();
        for (inode, loss) in losses {
            // A drop replaces the file's inode.
            if self.report_of_loss(&inode)?.files.is_empty() {
                for file in &loss.files {
                    tracing::warn!(path = ?file.path, "an operator has dropped data that S3 lacks");
                }
                report.merge(loss);
            }
        }
        Ok(())
    }

    /// Returns those of `files` that are at or below `top`, and were neither flushed nor dropped.
    async fn files_still_stuck_below(
        &self,
        top: InodeId,
        files: &[StuckFile],
    ) -> FsResult<Vec<StuckFile>> {
        let mut found = Vec::new();
        for some in files.chunks(FLUSH_BATCH_INODES_MAX) {
            let step = self.voter.read_local_state_then_yield(|r| -> FsResult<()> {
                for &(inode, dirtied_at) in some {
                    if r.has_data_to_drop_below(inode, dirtied_at, top)? {
                        found.push((inode, dirtied_at));
                    }
                }
                Ok(())
            });
            step.await??;
        }
        Ok(found)
    }

    /// Returns the warnings for `ebb status` about this metadata shard's full shares.
    pub(crate) fn full_share_warnings(&self) -> Vec<String> {
        let states = self.share_states();
        let reasons = states.full.0.values().take(FULL_SHARE_WARNINGS_MAX);
        reasons.map(|why| format!("some writers wait, because {why}")).collect()
    }
}
