//! One round of the flush loop: which of the dirty inodes it takes (PROTOCOL R107).
//!
//! A round reads the dirty queue from the oldest inode to the youngest that is due. Programs can
//! make files faster than S3 takes them, and a round that took them all would never end. So it
//! takes only a share of each *tree*: a volume, or else a top-level directory. The other inodes of
//! that tree wait for a later round. A tree has a separate share in each [`UploadSizeClass`], so that
//! files which wait for a full lane don't use up the share of others.

use super::Flusher;
use super::flusher::{FLUSH_BATCH_INODES_MAX, is_ready_to_flush};
use super::lanes::UploadSizeClass;
use super::pace::DirtyFile;
use crate::base::fs_error;
use ebb_dataplane_protocol::{InodeId, VolumeId};
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use ebb_namespace::{DirtyInode, StateReader};
use ebb_voter::raft::clock::now;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// One pass of the flush loop takes this many of the oldest due inodes of each volume or top-level
/// directory, for each upload size class.
const INODES_PER_SUBTREE_PER_PASS: u64 = 400;
/// Beyond the oldest [`INODES_PER_SUBTREE_PER_PASS`] of a volume or top-level directory, a pass of
/// the flush loop takes one inode in this many. So reading a long queue costs little for each
/// flushed inode.
const EXCESS_INODES_FLUSH_ONE_IN: u64 = 64;
/// A pass of the flush loop ends when it has seen this many pairs of subtree (volume or top-level
/// directory) and upload size class. This bounds its memory.
const SUBTREES_PER_FLUSH_PASS_MAX: usize = 100_000;

/// The unit among which flushes are shared fairly: a volume, or a top-level directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum FairShareSubtree {
    Volume(VolumeId),
    Directory(InodeId),
}

impl FairShareSubtree {
    pub(super) fn from_dirty_inode(r: StateReader<'_>, dirty: &DirtyInode) -> Self {
        match dirty.volume {
            // An error means a damaged record. It is ignored, because the flush itself reports it.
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
    /// The inodes that were dirty at this time, unless they are still being written.
    Usual(UnixNanos),
    /// All inodes that were dirty at this time, even if they are still being written, because a
    /// data node is filling up.
    UnderPressure(UnixNanos),
    /// All dirty inodes, because a caller waits for them.
    All,
}

/// The dirty inodes that are chosen for one flush batch.
#[derive(Debug, Default)]
pub(super) struct InodesDueForFlush {
    pub(super) dirty_inodes: Vec<DirtyInode>,
    /// Those of `dirty_inodes` whose upload replaces the file's own earlier object.
    pub(super) inodes_to_reupload: Vec<InodeId>,
}

/// The progress of one pass of the flush loop over the queue of dirty inodes.
#[derive(Debug, Default)]
pub(super) struct DirtyQueuePass {
    /// The last entry of the dirty queue that was read.
    queue_cursor: Option<(UnixNanos, InodeId)>,
    /// The number of due inodes seen so far, for each subtree (volume or top-level directory) and
    /// upload size class.
    due_count_by_subtree_and_size: HashMap<(FairShareSubtree, UploadSizeClass), u64>,
    /// Caches the last parent directory that was looked up, with the volume or top-level directory
    /// that it belongs to.
    last_parent_dir_and_subtree: Option<(InodeId, FairShareSubtree)>,
    /// The time that this pass has spent reading the queue of dirty inodes.
    pub(super) time_spent_reading_queue: Duration,
}

impl DirtyQueuePass {
    fn fair_share_subtree_of(
        &mut self,
        r: &StateReader<'_>,
        dirty: &DirtyInode,
    ) -> FairShareSubtree {
        let known = self.last_parent_dir_and_subtree.filter(|(dir, _)| *dir == dirty.parent);
        let tree =
            known.map_or_else(|| FairShareSubtree::from_dirty_inode(*r, dirty), |(_, tree)| tree);
        self.last_parent_dir_and_subtree = Some((dirty.parent, tree));
        tree
    }

    /// Counts one more due inode for a subtree and upload size class. Returns whether this pass
    /// flushes the inode; otherwise the inode waits for a later pass.
    fn try_admit_within_fair_share(
        &mut self,
        subtree: FairShareSubtree,
        size_class: UploadSizeClass,
    ) -> bool {
        let due_count =
            self.due_count_by_subtree_and_size.entry((subtree, size_class)).or_default();
        *due_count += 1;
        *due_count <= INODES_PER_SUBTREE_PER_PASS
            || due_count.is_multiple_of(EXCESS_INODES_FLUSH_ONE_IN)
    }
}

impl Flusher {
    /// Reads on in the queue of dirty inodes, and returns the next batch to flush. An empty batch
    /// ends the pass.
    pub(super) async fn next_inodes_due_for_flush(
        &self,
        round: &mut DirtyQueuePass,
        urgency: FlushUrgency,
    ) -> FsResult<InodesDueForFlush> {
        let older_than = match urgency {
            FlushUrgency::Usual(time) | FlushUrgency::UnderPressure(time) => time,
            FlushUrgency::All => UnixNanos(i64::MAX),
        };
        let mut due = InodesDueForFlush::default();
        while due.dirty_inodes.len() < FLUSH_BATCH_INODES_MAX
            && round.due_count_by_subtree_and_size.len() < SUBTREES_PER_FLUSH_PASS_MAX
        {
            let is_at_end = self.voter.read_local_scan_step(|_, r| -> FsResult<bool> {
                let begun = Instant::now();
                let page =
                    r.inodes_due_for_flush(FLUSH_BATCH_INODES_MAX, older_than, round.queue_cursor)?;
                let is_at_end = page.is_empty();
                for dirty in page {
                    if due.dirty_inodes.len() == FLUSH_BATCH_INODES_MAX {
                        break;
                    }
                    round.queue_cursor = Some((dirty.dirtied_at, dirty.inode));
                    self.add_inode_to_batch_if_due(&r, round, urgency, dirty, &mut due);
                }
                round.time_spent_reading_queue += begun.elapsed();
                Ok(is_at_end)
            });
            if is_at_end.await.map_err(fs_error)?? {
                break;
            }
        }
        Ok(due)
    }

    /// Adds a dirty inode to the batch `due`, unless the inode's flush is running or has to wait.
    fn add_inode_to_batch_if_due(
        &self,
        r: &StateReader<'_>,
        round: &mut DirtyQueuePass,
        urgency: FlushUrgency,
        dirty: DirtyInode,
        due: &mut InodesDueForFlush,
    ) {
        let DirtyInode { inode, dirtied_at, .. } = dirty;
        let has_work = is_ready_to_flush(&dirty) || dirty.needs_attrs_from_s3;
        if !has_work
            || self.flush_tracker.is_inode_in_backoff(inode)
            || self.flush_tracker.is_inode_being_flushed(inode)
        {
            return;
        }
        let mut is_reupload = false;
        if matches!(urgency, FlushUrgency::Usual(_)) {
            // An error means a damaged record. It is ignored, because the flush itself reports it.
            let is_open = r.is_open_for_writing(inode).unwrap_or(false);
            is_reupload = r.has_s3_object_at_current_path(inode).unwrap_or(false);
            let file = DirtyFile {
                inode,
                dirtied_at: dirtied_at,
                is_open_for_writing: is_open,
                is_reupload,
            };
            if self.flush_tracker.upload_throttle().should_delay(file, now(), &self.config.timings)
            {
                return;
            }
        }
        if urgency != FlushUrgency::All {
            let tree = round.fair_share_subtree_of(r, &dirty);
            if !round.try_admit_within_fair_share(
                tree,
                UploadSizeClass::estimate_from_inode_attrs(*r, inode)
                    .unwrap_or(UploadSizeClass::Small),
            ) {
                return;
            }
        }
        due.inodes_to_reupload.extend(is_reupload.then_some(inode));
        due.dirty_inodes.push(dirty);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_takes_few_inodes_of_a_large_tree_and_all_of_a_small_one() {
        let mut round = DirtyQueuePass::default();
        let (large, small) =
            (FairShareSubtree::Volume(VolumeId(1)), FairShareSubtree::Directory(InodeId(1)));
        let taken = (0..100_000)
            .filter(|_| round.try_admit_within_fair_share(large, UploadSizeClass::Small))
            .count();
        assert!((1_500..2_000).contains(&taken), "{taken}");
        assert!(
            (0..INODES_PER_SUBTREE_PER_PASS)
                .all(|_| round.try_admit_within_fair_share(small, UploadSizeClass::Small))
        );
        assert!(
            (0..INODES_PER_SUBTREE_PER_PASS)
                .all(|_| round.try_admit_within_fair_share(large, UploadSizeClass::LargePut))
        );
    }
}
