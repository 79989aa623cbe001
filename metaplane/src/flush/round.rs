//! One round of the flush loop: which of the dirty inodes it takes (PROTOCOL R107).
//!
//! A round reads the dirty queue from the oldest inode to the youngest that is due. Programs can
//! make files faster than S3 takes them, and a round that took them all would never end. So it
//! takes only a share of each *tree*: a volume, or else a top-level directory. The other inodes of
//! that tree wait for a later round. A tree has a separate share in each [`UploadLane`], so that
//! files which wait for a full lane don't use up the share of others.

use super::Flusher;
use super::flusher::{BATCH_INODES_MAX, is_ready_to_flush};
use super::lanes::UploadLane;
use super::pace::DirtyFile;
use crate::base::fs_error;
use ebb_dataplane_protocol::{InodeId, VolumeId};
use ebb_metaplane_protocol::{FsResult, Time};
use ebb_namespace::{DirtyInode, Reader};
use ebb_voter::raft::clock::now;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// One pass of the flush loop takes this many of the oldest due inodes of each volume or top-level
/// directory, for each upload size class.
const INODES_PER_SUBTREE_AND_ROUND: u64 = 400;
/// Beyond the oldest [`INODES_PER_SUBTREE_AND_ROUND`] of a volume or top-level directory, a pass of
/// the flush loop takes one inode in this many. So reading a long queue costs little for each
/// flushed inode.
const EXCESS_INODES_SAMPLE_ONE_IN: u64 = 64;
/// A pass of the flush loop ends when it has seen this many pairs of subtree (volume or top-level
/// directory) and upload size class. This bounds its memory.
const SUBTREES_PER_ROUND_MAX: usize = 100_000;

/// The unit among which flushes are shared fairly: a volume, or a top-level directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum FairShareSubtree {
    Volume(VolumeId),
    Directory(InodeId),
}

impl FairShareSubtree {
    pub(super) fn of(r: Reader<'_>, dirty: &DirtyInode) -> Self {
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
    Usual(Time),
    /// All inodes that were dirty at this time, even if they are still being written, because a
    /// data node is filling up.
    UnderPressure(Time),
    /// All dirty inodes, because a caller waits for them.
    All,
}

/// The dirty inodes that are chosen for one flush batch.
#[derive(Debug, Default)]
pub(super) struct DueBatch {
    pub(super) inodes: Vec<DirtyInode>,
    /// Those of `inodes` whose upload replaces the file's own earlier object.
    pub(super) repeated_uploads: Vec<InodeId>,
}

/// The progress of one pass of the flush loop over the queue of dirty inodes.
#[derive(Debug, Default)]
pub(super) struct FlushRound {
    /// The last entry of the dirty queue that was read.
    queue_cursor: Option<(Time, InodeId)>,
    /// The number of due inodes seen so far, for each subtree (volume or top-level directory) and
    /// upload size class.
    due_counts: HashMap<(FairShareSubtree, UploadLane), u64>,
    /// Caches the last parent directory that was looked up, with the volume or top-level directory
    /// that it belongs to.
    last_directory: Option<(InodeId, FairShareSubtree)>,
    /// The time that this pass has spent reading the queue of dirty inodes.
    pub(super) queue_read_time: Duration,
}

impl FlushRound {
    fn tree_of(&mut self, r: &Reader<'_>, dirty: &DirtyInode) -> FairShareSubtree {
        let known = self.last_directory.filter(|(dir, _)| *dir == dirty.parent);
        let tree = known.map_or_else(|| FairShareSubtree::of(*r, dirty), |(_, tree)| tree);
        self.last_directory = Some((dirty.parent, tree));
        tree
    }

    /// Counts one more due inode for a subtree and upload size class. Returns whether this pass
    /// flushes the inode; otherwise the inode waits for a later pass.
    fn count_and_admit(&mut self, tree: FairShareSubtree, lane: UploadLane) -> bool {
        let due_counts = self.due_counts.entry((tree, lane)).or_default();
        *due_counts += 1;
        *due_counts <= INODES_PER_SUBTREE_AND_ROUND
            || due_counts.is_multiple_of(EXCESS_INODES_SAMPLE_ONE_IN)
    }
}

impl Flusher {
    /// Reads on in the queue of dirty inodes, and returns the next batch to flush. An empty batch
    /// ends the pass.
    pub(super) async fn next_due_batch(
        &self,
        round: &mut FlushRound,
        urgency: FlushUrgency,
    ) -> FsResult<DueBatch> {
        let older_than = match urgency {
            FlushUrgency::Usual(time) | FlushUrgency::UnderPressure(time) => time,
            FlushUrgency::All => Time(i64::MAX),
        };
        let mut due = DueBatch::default();
        while due.inodes.len() < BATCH_INODES_MAX && round.due_counts.len() < SUBTREES_PER_ROUND_MAX
        {
            let is_at_end = self.voter.step(|_, r| -> FsResult<bool> {
                let begun = Instant::now();
                let page = r.dirty_batch(BATCH_INODES_MAX, older_than, round.queue_cursor)?;
                let is_at_end = page.is_empty();
                for dirty in page {
                    if due.inodes.len() == BATCH_INODES_MAX {
                        break;
                    }
                    round.queue_cursor = Some((dirty.since, dirty.inode));
                    self.add_if_due(&r, round, urgency, dirty, &mut due);
                }
                round.queue_read_time += begun.elapsed();
                Ok(is_at_end)
            });
            if is_at_end.await.map_err(fs_error)?? {
                break;
            }
        }
        Ok(due)
    }

    /// Adds a dirty inode to the batch `due`, unless the inode's flush is running or has to wait.
    fn add_if_due(
        &self,
        r: &Reader<'_>,
        round: &mut FlushRound,
        urgency: FlushUrgency,
        dirty: DirtyInode,
        due: &mut DueBatch,
    ) {
        let DirtyInode { inode, since, .. } = dirty;
        let has_work = is_ready_to_flush(&dirty) || dirty.needs_attrs;
        if !has_work || self.flushes.is_in_backoff(inode) || self.flushes.is_active(inode) {
            return;
        }
        let mut is_stored_again = false;
        if matches!(urgency, FlushUrgency::Usual(_)) {
            // An error means a damaged record. It is ignored, because the flush itself reports it.
            let is_open = r.is_open_for_writing(inode).unwrap_or(false);
            is_stored_again = r.is_file_at_its_key(inode).unwrap_or(false);
            let file = DirtyFile {
                inode,
                dirty_since: since,
                is_open_for_writing: is_open,
                is_stored_again,
            };
            if self.flushes.upload_throttle().should_delay(file, now(), &self.config.timings) {
                return;
            }
        }
        if urgency != FlushUrgency::All {
            let tree = round.tree_of(r, &dirty);
            if !round.count_and_admit(
                tree,
                UploadLane::predict_for_inode(*r, inode).unwrap_or(UploadLane::Small),
            ) {
                return;
            }
        }
        due.repeated_uploads.extend(is_stored_again.then_some(inode));
        due.inodes.push(dirty);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_takes_few_inodes_of_a_large_tree_and_all_of_a_small_one() {
        let mut round = FlushRound::default();
        let (large, small) =
            (FairShareSubtree::Volume(VolumeId(1)), FairShareSubtree::Directory(InodeId(1)));
        let taken =
            (0..100_000).filter(|_| round.count_and_admit(large, UploadLane::Small)).count();
        assert!((1_500..2_000).contains(&taken), "{taken}");
        assert!(
            (0..INODES_PER_SUBTREE_AND_ROUND)
                .all(|_| round.count_and_admit(small, UploadLane::Small))
        );
        assert!(
            (0..INODES_PER_SUBTREE_AND_ROUND)
                .all(|_| round.count_and_admit(large, UploadLane::LargePut))
        );
    }
}
