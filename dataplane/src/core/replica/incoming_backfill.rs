//! What a backup remembers between the messages of a backfill (R46). `follow.rs` handles these
//! messages.

use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId};
use ebb_store::{FileScopeInPg, JournalTicket, StagedBackfillBlocks, Store};
use std::collections::{BTreeMap, BTreeSet};

/// So many deduplication entries fit into a chunk's journal record beside any list of extents, even
/// in a journal of the minimum size.
const DEDUP_ENTRIES_THAT_ALWAYS_FIT: usize = 512;

/// A backup's state while it is backfilled, that is, while it receives all of a placement group's
/// unflushed data from the primary.
#[derive(Default)]
pub(super) struct IncomingPgBackfill {
    /// Whether this backup could become the primary before the backfill ends.
    pub(super) may_take_over: bool,
    /// The inodes that this backup had when the backfill began. Each is removed from the set when
    /// the primary sends it. The inodes that remain at the end of the backfill are dropped from the
    /// store.
    pub(super) files_not_sent_by_primary: BTreeSet<FileScopeInPg>,
    /// The files that the primary has changed while this backfill was running, for example by
    /// replicating a client's write. The backfill's own messages and the drop of an inode don't
    /// count.
    pub(super) files_mutated_during_backfill: BTreeSet<FileScopeInPg>,
    /// The chunks that the primary has announced so far for the inode that is being copied.
    pub(super) chunks_listed_by_primary: BTreeSet<ChunkIndex>,
    /// The deduplication entries (records of applied writes) that the primary has sent, by chunk.
    /// The backup keeps them here until it can journal them together with the chunk's backfilled
    /// data.
    pub(super) dedup_entries_by_chunk: BTreeMap<(InodeId, ChunkIndex), Vec<DedupEntry>>,
    pub(super) staged_block_allocations: Vec<StagedBackfillBlocks>,
    pub(super) staged_block_crcs: Vec<u32>,
    pub(super) generations_pinned_for_flush: Vec<Generation>,
    /// The primary sends a chunk's blocks first, and the backup writes them to the device before it
    /// journals them. This set has the blocks that are journaled already, by their position among
    /// the blocks received for the chunk. If the backfill is aborted, only the other blocks may be
    /// freed.
    pub(super) staged_block_indexes_in_journal: BTreeSet<u16>,
    /// The number (journal ticket) of the newest journal record that installs a backfilled chunk. A
    /// later delete, truncate or flush step must wait until that record is durable (see
    /// `requires_inode_in_index` in `follow.rs`).
    pub(super) last_chunk_install_ticket: Option<JournalTicket>,
}

impl IncomingPgBackfill {
    /// Forgets the chunk that was being received, and frees the blocks that no record has.
    pub(super) fn end_chunk(&mut self, store: &mut Store) {
        store.free_unused_backfill_blocks(
            std::mem::take(&mut self.staged_block_allocations),
            &std::mem::take(&mut self.staged_block_indexes_in_journal),
        );
        self.staged_block_crcs.clear();
        self.generations_pinned_for_flush.clear();
    }

    /// Returns the deduplication entries that go into the journal record of a chunk.
    ///
    /// A backup that may take over needs all of them there. Any other backup journals a long list
    /// at the end of the backfill instead, in several records (R230).
    pub(super) fn dedup_entries_for_record(&self, chunk: (InodeId, ChunkIndex)) -> &[DedupEntry] {
        let entries = self.dedup_entries_by_chunk.get(&chunk).map_or(&[][..], Vec::as_slice);
        match self.may_take_over || entries.len() <= DEDUP_ENTRIES_THAT_ALWAYS_FIT {
            true => entries,
            false => &[],
        }
    }

    /// Forgets the entries that [`Self::dedup_entries_for_record`] has returned for a chunk.
    pub(super) fn forget_journaled_dedup_entries(&mut self, chunk: (InodeId, ChunkIndex)) {
        if !self.dedup_entries_for_record(chunk).is_empty() {
            self.dedup_entries_by_chunk.remove(&chunk);
        }
    }
}
