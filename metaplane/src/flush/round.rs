//! Chooses the dirty inodes that one pass of the background flush loop uploads (PROTOCOL R107).
//!
//! A pass reads the queue of dirty inodes, oldest first, up to the last inode that is old enough to
//! flush. Programs can create files faster than S3 accepts them, so a pass that flushed all of
//! these inodes might never end. Instead, each volume, or top-level directory outside of volumes,
//! gets a limited share of the pass. Its other inodes wait for a later pass.
//!
//! The shares are separate for each [`UploadSizeClass`]. So large files that wait for an upload
//! slot don't use up the share of small files.

use super::Flusher;
use super::flusher::{FLUSH_BATCH_INODES_MAX, is_ready_to_flush};
use super::lanes::UploadSizeClass;
use super::order::{Order, OrderCheck, Turn};
use super::pace::DirtyFile;
use super::result::FlushResult;
use crate::bucket::open::OpenBucket;
use ebb_dataplane_protocol::{InodeId, VolumeId};
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use ebb_namespace::{ChangeId, DirtyInode, FlushStage, StateReader};
use ebb_voter::raft::clock::now;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Each pass of the flush loop flushes the oldest dirty inodes of each volume or top-level
/// directory, up to this many. Small and large files are counted separately, by
/// [`UploadSizeClass`]. Of the remaining inodes, only a few are flushed in that pass
/// ([`OVER_SHARE_INODE_SAMPLING_DIVISOR`]).
const SUBTREE_INODES_PER_QUEUE_SCAN_MAX: u64 = 400;
/// Once a volume or top-level directory has had [`SUBTREE_INODES_PER_QUEUE_SCAN_MAX`] inodes
/// flushed in one pass over the dirty queue, only every 64th of its further inodes is flushed.
/// Skipping all of them could mean reading a very long queue without flushing anything.
const OVER_SHARE_INODE_SAMPLING_DIVISOR: u64 = 64;
/// A pass over the dirty queue keeps a counter for each volume or top-level directory, and for each
/// size class of uploads. The pass ends early when it has this many counters, which bounds its
/// memory.
const SUBTREE_COUNTERS_PER_QUEUE_SCAN_MAX: usize = 100_000;
/// A flush that can't begin for this long counts as failed, so that its data can count as stuck.
const HELD_UP_FLUSH_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum number of held-up flushes that one pass measures. The others follow when these failed.
const HELD_UP_FLUSHES_PER_QUEUE_SCAN_MAX: usize = 10_000;

/// Returns why the flush of an inode can't begin, if [`is_ready_to_flush`] says so.
pub(crate) fn why_flush_is_held_up(dirty: &DirtyInode) -> String {
    match dirty.stage {
        FlushStage::Flushing(..) => "its last request got no reply".into(),
        _ => "a data node doesn't answer".into(),
    }
}

/// Whether a file was renamed over an unstored one. A release is logged some time after its close,
/// so a name that is replaced quickly would always seem to be open.
fn is_renamed_heir(r: StateReader<'_>, inode: InodeId) -> bool {
    let change = r.unstored_change(&ChangeId::Store(inode)).ok().flatten();
    change.is_some_and(|change| change.replaces_unstored_file && change.renamed_at.is_some())
}

/// A volume, or a top-level directory outside of volumes. The flush loop gives each such subtree a
/// fair share of the uploads to S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum VolumeOrTopLevelDir {
    Volume(VolumeId),
    Directory(InodeId),
}

impl VolumeOrTopLevelDir {
    pub(super) fn containing_inode(r: StateReader<'_>, dirty: &DirtyInode) -> Self {
        match dirty.volume {
            // `top_level_directory` fails only for a damaged inode record. Fall back to the parent
            // directory, because the flush itself reports the damage.
            VolumeId::NONE => {
                Self::Directory(r.top_level_directory(dirty.parent).unwrap_or(dirty.parent))
            }
            volume => Self::Volume(volume),
        }
    }
}

/// Selects which dirty inodes are due for a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlushUrgency {
    /// The normal mode: flush the inodes that became dirty by the given time, except files that are
    /// still being written, or were uploaded recently.
    Usual(UnixNanos),
    /// A data node is running out of space: flush the inodes that became dirty by the given time,
    /// including files that are still being written.
    UnderPressure(UnixNanos),
    /// Flush every dirty inode now, whatever its age, because a caller waits for the flush.
    All,
}

/// The dirty inodes that are chosen for one flush batch.
#[derive(Debug, Default)]
pub(super) struct InodesDueForFlush {
    pub(super) dirty_inodes: Vec<DirtyInode>,
    /// The subset of `dirty_inodes` that already have an earlier version in S3, at their current
    /// path, and aren't pulled. Empty unless the urgency is [`FlushUrgency::Usual`].
    pub(super) inodes_to_reupload: Vec<InodeId>,
}

/// The progress of one pass of the flush loop over the queue of dirty inodes.
#[derive(Debug, Default)]
pub(super) struct DirtyQueueScan {
    /// The last entry of the dirty queue that was read.
    queue_cursor: Option<(UnixNanos, InodeId)>,
    /// The files that are due at once, because later changes wait for them.
    pulled_files: BTreeSet<InodeId>,
    /// The young inodes that are pulled or have failed, and that this pass has yet to look at.
    /// `None` until the pass has reached the end of the queue.
    young_due_inodes: Option<BTreeSet<InodeId>>,
    /// The number of inodes due for a flush that this pass has seen so far. They are counted per
    /// volume or top-level directory, and separately for each size class of uploads.
    due_inode_counts: HashMap<(VolumeOrTopLevelDir, UploadSizeClass), u64>,
    /// Whether due inodes were left for the next pass. The pass's batches read this when they end.
    pub(super) has_left_inodes: Arc<AtomicBool>,
    /// Whether a file waits in a chain, whose next step should follow a batch at once.
    pub(super) has_chain: Arc<AtomicBool>,
    /// Caches the last parent directory that was looked up, with the volume or top-level directory
    /// that it belongs to.
    cached_parent_dir_lookup: Option<(InodeId, VolumeOrTopLevelDir)>,
    /// The total time spent reading the queue of dirty inodes so far. The flush loop pauses in
    /// proportion to it afterwards, to limit its CPU use.
    pub(super) time_spent_reading_queue: Duration,
    /// The due inodes whose flush can't begin, each with the first time that a pass saw this.
    held_up_since: HashMap<InodeId, Instant>,
    /// The same, from the previous pass.
    earlier_held_up_since: HashMap<InodeId, Instant>,
    /// The flushes that were held up for too long, and are not yet in the table of failures.
    new_failures: Vec<(InodeId, FlushResult)>,
}

impl DirtyQueueScan {
    pub(super) fn into_next_pass(self, pulled_files: BTreeSet<InodeId>) -> Self {
        Self { earlier_held_up_since: self.held_up_since, pulled_files, ..Self::default() }
    }

    fn note_held_up_flush(&mut self, dirty: &DirtyInode) {
        let since = self.earlier_held_up_since.remove(&dirty.inode).unwrap_or_else(Instant::now);
        if since.elapsed() >= HELD_UP_FLUSH_TIME_MAX {
            self.new_failures.push((dirty.inode, FlushResult::failed(why_flush_is_held_up(dirty))));
        } else if self.held_up_since.len() < HELD_UP_FLUSHES_PER_QUEUE_SCAN_MAX {
            self.held_up_since.insert(dirty.inode, since);
        }
    }

    fn volume_or_top_level_dir_of(
        &mut self,
        r: &StateReader<'_>,
        dirty: &DirtyInode,
    ) -> VolumeOrTopLevelDir {
        let known = self.cached_parent_dir_lookup.filter(|(dir, _)| *dir == dirty.parent);
        let tree = known
            .map_or_else(|| VolumeOrTopLevelDir::containing_inode(*r, dirty), |(_, tree)| tree);
        self.cached_parent_dir_lookup = Some((dirty.parent, tree));
        tree
    }

    /// Decides whether an inode that is due may be flushed in this pass over the dirty queue. Each
    /// volume or top-level directory gets a limited number of flushes per pass, and this call
    /// counts the inode toward that limit. Returns `false` if the inode must wait for a later pass.
    ///
    /// An inode that `must_wait` takes nothing of the share. That check costs more than the rest.
    fn try_admit_within_fair_share(
        &mut self,
        subtree: VolumeOrTopLevelDir,
        size_class: UploadSizeClass,
        must_wait: impl FnOnce() -> bool,
    ) -> bool {
        let due_count = self.due_inode_counts.entry((subtree, size_class)).or_default();
        if *due_count < SUBTREE_INODES_PER_QUEUE_SCAN_MAX {
            let is_admitted = !must_wait();
            *due_count += u64::from(is_admitted);
            return is_admitted;
        }
        *due_count += 1;
        self.has_left_inodes.store(true, Ordering::Relaxed);
        due_count.is_multiple_of(OVER_SHARE_INODE_SAMPLING_DIVISOR) && !must_wait()
    }
}

impl Flusher {
    /// Whether other changes must reach the bucket before this inode.
    fn waits_for_its_turn(
        &self,
        check: &mut OrderCheck<'_>,
        urgency: FlushUrgency,
        dirty: &DirtyInode,
    ) -> bool {
        let order = if urgency == FlushUrgency::All { Order::Pull } else { Order::Keep };
        let Turn::After(blocker) = check.turn_of(&ChangeId::Store(dirty.inode), order) else {
            return false;
        };
        // Behind a file that keeps failing, data would fill the nodes without counting as stuck
        // (R258). So the file's batch spills it.
        let must_spill = matches!(urgency, FlushUrgency::UnderPressure(_))
            && dirty.may_have_dirty_data_on_nodes
            && self.failure_of_blocker(blocker).is_some_and(|f| f.is_overdue(Instant::now()));
        // A HEAD of the file changes nothing in the bucket.
        !must_spill && !dirty.needs_attrs_from_s3
    }

    /// Returns the next batch of inodes to flush, continuing in a bucket's dirty queue where `scan`
    /// last stopped. An empty batch means that this pass over the queue is finished.
    pub(super) async fn next_inodes_due_for_flush(
        &self,
        bucket: &OpenBucket,
        scan: &mut DirtyQueueScan,
        urgency: FlushUrgency,
    ) -> FsResult<InodesDueForFlush> {
        let older_than = match urgency {
            FlushUrgency::Usual(time) | FlushUrgency::UnderPressure(time) => time,
            FlushUrgency::All => UnixNanos(i64::MAX),
        };
        let mut due = InodesDueForFlush::default();
        while due.dirty_inodes.len() < FLUSH_BATCH_INODES_MAX
            && scan.due_inode_counts.len() < SUBTREE_COUNTERS_PER_QUEUE_SCAN_MAX
        {
            let is_at_end = self.voter.read_local_state_then_yield(|r| -> FsResult<bool> {
                let begun = Instant::now();
                let page = r.inodes_due_for_flush_to(
                    bucket.id(),
                    FLUSH_BATCH_INODES_MAX,
                    older_than,
                    scan.queue_cursor,
                )?;
                let is_at_end = page.is_empty();
                let read = &self.event_counters.dirty_queue_entries_read;
                read.fetch_add(page.len() as u64, Ordering::Relaxed);
                let mut order = OrderCheck::new(self, r, false);
                for dirty in page {
                    if due.dirty_inodes.len() == FLUSH_BATCH_INODES_MAX {
                        break;
                    }
                    scan.queue_cursor = Some((dirty.dirtied_at, dirty.inode));
                    self.add_inode_to_batch_if_due(
                        &mut order, bucket, scan, urgency, dirty, &mut due,
                    );
                }
                scan.time_spent_reading_queue += begun.elapsed();
                Ok(is_at_end)
            });
            let is_at_end = is_at_end.await??;
            self.record_flush_results(&scan.new_failures);
            for (inode, _) in scan.new_failures.drain(..) {
                self.flush_tracker.flush_failures.mark_as_held_up(&inode);
            }
            if is_at_end {
                self.add_young_due_inodes(bucket, scan, urgency, older_than, &mut due).await?;
                break;
            }
        }
        Ok(due)
    }

    /// Adds the inodes whose flush has failed, although they became dirty after `older_than`.
    /// Otherwise such a failure would stay in the status, and count against a bucket that works
    /// again. They come from the table of failures, because the queue before them may be long.
    /// Adds the young pulled files in the same way.
    async fn add_young_due_inodes(
        &self,
        bucket: &OpenBucket,
        scan: &mut DirtyQueueScan,
        urgency: FlushUrgency,
        older_than: UnixNanos,
        due: &mut InodesDueForFlush,
    ) -> FsResult<()> {
        let mut inodes = scan.young_due_inodes.take().unwrap_or_else(|| {
            let (begun, failed) = (Instant::now(), self.lock_failed_changes_by_inode());
            let young = failed.iter().filter(|(inode, change)| {
                change.bucket == bucket.id()
                    && change.dirtied_at > older_than
                    && !self.flush_tracker.is_inode_in_backoff(**inode)
            });
            let inodes = young.map(|(inode, _)| inode).chain(&scan.pulled_files).copied().collect();
            scan.time_spent_reading_queue += begun.elapsed();
            inodes
        });
        while !inodes.is_empty() && due.dirty_inodes.len() < FLUSH_BATCH_INODES_MAX {
            let step = self.voter.read_local_state_then_yield(|r| -> FsResult<()> {
                let (begun, room) =
                    (Instant::now(), FLUSH_BATCH_INODES_MAX - due.dirty_inodes.len());
                let mut order = OrderCheck::new(self, r, false);
                for inode in std::iter::from_fn(|| inodes.pop_first()).take(room) {
                    let young = r.dirty_inode(inode)?.filter(|d| d.dirtied_at > older_than);
                    if let Some(dirty) = young {
                        self.add_inode_to_batch_if_due(
                            &mut order, bucket, scan, urgency, dirty, due,
                        );
                    }
                }
                scan.time_spent_reading_queue += begun.elapsed();
                Ok(())
            });
            step.await??;
        }
        scan.young_due_inodes = Some(inodes);
        Ok(())
    }

    /// Adds a dirty inode to the batch `due` if it can be flushed now. Skips the inode if:
    /// - its flush is already running, or waits for truncates to reach the data nodes;
    /// - it waits for its attributes from S3, or for a retry after a failure;
    /// - it is still being written, or was uploaded recently (only with [`FlushUrgency::Usual`]).
    ///   A failed flush is retried even then, because the status shows it until it succeeds.
    ///   A pulled file doesn't wait, either;
    /// - its volume or top-level directory has used up its fair share of this pass (not with
    ///   [`FlushUrgency::All`]);
    /// - it waits for its turn.
    fn add_inode_to_batch_if_due(
        &self,
        check: &mut OrderCheck<'_>,
        bucket: &OpenBucket,
        scan: &mut DirtyQueueScan,
        urgency: FlushUrgency,
        dirty: DirtyInode,
        due: &mut InodesDueForFlush,
    ) {
        let (inode, dirtied_at, r) = (dirty.inode, dirty.dirtied_at, check.r);
        let has_work = match dirty.needs_attrs_from_s3 {
            true => bucket.attr_fetches.accepts(inode),
            false => is_ready_to_flush(&dirty),
        };
        if self.flush_tracker.is_inode_in_backoff(inode)
            || self.flush_tracker.is_inode_being_flushed(inode)
        {
            return;
        }
        let has_failed = self.flush_tracker.flush_failures.get(&inode).is_some();
        if !has_work {
            if !has_failed && !is_ready_to_flush(&dirty) {
                scan.note_held_up_flush(&dirty);
            }
            return;
        }
        // A long upload may follow, during which the file must not count as stuck.
        self.flush_tracker.flush_failures.forget_if_held_up(&inode);
        let mut is_reupload = false;
        if matches!(urgency, FlushUrgency::Usual(_)) {
            // An error means a damaged record. It is ignored, because the flush itself reports it.
            let is_open =
                r.is_open_for_writing(inode).unwrap_or(false) && !is_renamed_heir(r, inode);
            is_reupload = r.has_s3_object_at_current_path(inode).unwrap_or(false)
                && !self.is_flush_delay_suspended();
            let file = DirtyFile { inode, dirtied_at, is_open_for_writing: is_open, is_reupload };
            let throttle = self.flush_tracker.upload_throttle.lock();
            if !has_failed
                && !scan.pulled_files.contains(&inode)
                && throttle.should_delay(file, now(), &self.config.timings)
            {
                return;
            }
        }
        let mut must_wait = || self.waits_for_its_turn(check, urgency, &dirty);
        let is_admitted = match urgency {
            FlushUrgency::All => !must_wait(),
            _ => {
                let tree = scan.volume_or_top_level_dir_of(&r, &dirty);
                let size_class = UploadSizeClass::estimate_from_inode_attrs(r, inode);
                let size_class = size_class.unwrap_or(UploadSizeClass::Small);
                scan.try_admit_within_fair_share(tree, size_class, must_wait)
            }
        };
        scan.has_chain.fetch_or(check.has_found_chain(), Ordering::Relaxed);
        if !is_admitted {
            return;
        }
        if !scan.pulled_files.contains(&inode) {
            due.inodes_to_reupload.extend(is_reupload.then_some(inode));
        } else if let Ok(Some(change)) = r.unstored_change(&ChangeId::Store(inode)) {
            // Pulls have a pace of their own. A cooldown would double at each of them.
            self.order_tracker().record_upload_of_pulled_file(change.s3_key);
        }
        due.dirty_inodes.push(dirty);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_takes_few_inodes_of_a_large_tree_and_all_of_a_small_one() {
        let mut scan = DirtyQueueScan::default();
        let (large, small) =
            (VolumeOrTopLevelDir::Volume(VolumeId(1)), VolumeOrTopLevelDir::Directory(InodeId(1)));
        let taken = (0..100_000)
            .filter(|_| scan.try_admit_within_fair_share(large, UploadSizeClass::Small, || false))
            .count();
        assert!((1_500..2_000).contains(&taken), "{taken}");
        assert!((0..SUBTREE_INODES_PER_QUEUE_SCAN_MAX).all(|_| scan.try_admit_within_fair_share(
            small,
            UploadSizeClass::Small,
            || false
        )));
        assert!((0..SUBTREE_INODES_PER_QUEUE_SCAN_MAX).all(|_| scan.try_admit_within_fair_share(
            large,
            UploadSizeClass::LargePut,
            || false
        )));
    }
}
