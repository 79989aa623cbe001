//! Keeps one user's dirty data from taking all of a core's space (R258), whatever keeps that data
//! from reaching S3.
//!
//! The core counts only what users write into its last quarter. A user's write waits if that user
//! has as much there as is still free. So one user leaves an eighth of the core, the next one half
//! of that, and so on. A user's writes to the files of jobs are counted apart from the others.
//! The gateway writes for all users with the cluster's key, so for that key each volume is a user.
//!
//! The counts are only in memory. After a restart, each user can take half of the rest again.

use super::{Buffer, Core};
use ebb_dataplane_protocol::control::JOB_SPACE_PRESSURE_PERMILLE_MAX;
use ebb_dataplane_protocol::hash::{HashMap, HashSet};
use ebb_dataplane_protocol::{ChunkIndex, InodeId, UserId, VolumeId};
use ebb_store::{BLOCK_SIZE, Store, WriteOp};
use std::collections::BTreeMap;

/// Writes are counted while more of the core than this can't be evicted, in thousandths.
const COUNTED_ABOVE_PERMILLE: u16 = 750;
/// No write waits below this level, so each user can reach the levels at which the cluster adds
/// nodes, and spills removed files.
const LIMITED_ABOVE_PERMILLE: u16 = 875;
/// The time between two steps that look which counted bytes have been flushed, in ms.
const RECOUNT_INTERVAL_MS: u64 = 20;
const CHUNKS_PER_RECOUNT_STEP: usize = 512;

/// The account in which a write counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Writer {
    /// `None`: the client has the cluster's key, as the gateway does.
    user: Option<UserId>,
    /// The file's volume, if there is no user.
    volume: VolumeId,
    /// Only the client says so, and may lie. So such writes are limited, too.
    is_job: bool,
}

impl Writer {
    /// Returns `None` for an operator's write outside of volumes, which isn't limited.
    pub(super) fn of(user: Option<UserId>, volume: VolumeId, is_job: bool) -> Option<Self> {
        match user {
            Some(_) => Some(Self { user, volume: VolumeId::NONE, is_job }),
            None if volume == VolumeId::NONE || volume.is_job_volume() => None,
            None => Some(Self { user, volume, is_job }),
        }
    }
}

type UserChunk = (Writer, InodeId, ChunkIndex);

/// The dirty bytes that each user has written into the core's last quarter.
#[derive(Default)]
pub(super) struct UserSpace {
    /// Each entry is for a chunk that is dirty, or is being written. So the store's limit on its
    /// index bounds this table.
    bytes_by_chunk: BTreeMap<UserChunk, u64>,
    bytes_by_user: HashMap<Writer, u64>,
    /// The entry at which the next step of the recount begins.
    recount_from: UserChunk,
    next_recount_at_ms: u64,
}

impl UserSpace {
    /// Whether the next write of `user` must wait.
    pub(super) fn is_over_share(&self, user: Writer, store: &Store) -> bool {
        let Some(own_bytes) = self.bytes_by_user.get(&user) else { return false };
        let taken_permille = store.unevictable_permille();
        let free_bytes = store.capacity_bytes() / 1000 * u64::from(1000 - taken_permille);
        let limited_above = match user.is_job {
            true => JOB_SPACE_PRESSURE_PERMILLE_MAX,
            false => LIMITED_ABOVE_PERMILLE,
        };
        taken_permille > limited_above && *own_bytes >= free_bytes
    }

    /// Counts a write for which the store has found space.
    pub(super) fn count_write(&mut self, user: Option<Writer>, op: &WriteOp, store: &Store) {
        if let Some(user) = user
            && store.unevictable_permille() > COUNTED_ABOVE_PERMILLE
        {
            let bytes = u64::from(op.len).next_multiple_of(BLOCK_SIZE as u64);
            *self.bytes_by_chunk.entry((user, op.inode, op.chunk)).or_default() += bytes;
            *self.bytes_by_user.entry(user).or_default() += bytes;
        }
    }

    /// Lowers the counts of the next few chunks to the bytes that are still dirty. The store
    /// doesn't show the bytes of the chunks in `being_written` yet.
    fn recount_step(&mut self, store: &Store, being_written: &HashSet<(InodeId, ChunkIndex)>) {
        let mut entries = self.bytes_by_chunk.range_mut(self.recount_from..);
        let mut flushed = Vec::new();
        for (&(user, inode, chunk), bytes) in entries.by_ref().take(CHUNKS_PER_RECOUNT_STEP) {
            if being_written.contains(&(inode, chunk)) {
                continue;
            }
            let freed = bytes.saturating_sub(store.unevictable_bytes_of_chunk(inode, chunk));
            *bytes -= freed;
            self.bytes_by_user.entry(user).and_modify(|sum| *sum -= freed);
            if *bytes == 0 {
                flushed.push((user, inode, chunk));
            }
        }
        self.recount_from = entries.next().map(|(key, _)| *key).unwrap_or_default();
        for key in flushed {
            self.bytes_by_chunk.remove(&key);
        }
        self.bytes_by_user.retain(|_, bytes| *bytes > 0);
    }
}

impl<B: Buffer> Core<B> {
    /// Gives users the space back that flushes and removals have freed.
    pub(super) fn recount_user_space(&mut self) {
        let space = &mut self.user_space;
        if space.bytes_by_chunk.is_empty() || self.now_ms < space.next_recount_at_ms {
            return;
        }
        if self.store.unevictable_permille() <= COUNTED_ABOVE_PERMILLE {
            *space = UserSpace::default();
            return;
        }
        space.next_recount_at_ms = self.now_ms + RECOUNT_INTERVAL_MS;
        let being_written = self.writes.values().map(|task| (task.op.inode, task.op.chunk));
        space.recount_step(&self.store, &being_written.collect());
    }
}
