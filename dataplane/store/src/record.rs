//! Journal records and their encoding. A record describes an event, such as a write, and not the
//! index that results from it. The same records, applied in the same order to the same index, give
//! the same result. So recovery is a replay of the journal.
//!
//! The encoding is `u8 type, u8 0, u16 0, u32 body bytes, body`, padded to a multiple of 8 bytes
//! (docs/change/FORMAT.md §4.3).

use crate::codec::{LittleEndianReader, PutLittleEndian};
use crate::extent::{BlockRun, ChunkExtent, ExtentList};
use crate::types::{
    CHUNK_BLOCKS, DEDUP_ENTRIES_PER_RECORD_MAX, FileScopeInPg, SEALED_GENERATIONS_PER_INODE_MAX,
};
use ebb_dataplane_protocol::control::{DedupEntry, FlushCommitNotification};
use ebb_dataplane_protocol::grant::PENDING_TRUNCATES_MAX;
use ebb_dataplane_protocol::replica::BackfillInodeState;
use ebb_dataplane_protocol::{
    ChunkIndex, ContentId, Generation, InodeId, LayoutVersion, NodeId, PendingTruncate, PgEpoch,
    PgId, Sequence, SessionId,
};

/// Bytes of a record's header.
pub(crate) const RECORD_HEADER_BYTES: usize = 8;
/// Maximum number of deduplication entries in one [`BackfillExtentsRecord`]. Each entry identifies
/// an applied write, so that a retry is recognised. The limit makes the record fit into a journal
/// batch of the largest size, 1 MiB. A small journal has smaller batches, which take fewer entries.
pub(crate) const BACKFILL_DEDUP_ENTRIES_MAX: usize = 20_000;
/// Stands in place of the length of `sealed_generations_to_keep` if a [`BackfillExtentsRecord`] has
/// no such list. Only a chunk's last record has one, and it must be shorter than this.
pub(crate) const NO_KEPT_GENERATIONS: u8 = 255;
/// Maximum number of block ranges that one `Relocate` record moves from the journal to the data
/// area.
pub(crate) const BLOCK_MOVES_PER_RECORD_MAX: usize = 256;

/// The journal record of a client's write to a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WriteRecord {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    /// The offset in the chunk of the first byte that the client wrote. With `len`, it gives the
    /// exact end offset of the write.
    pub(crate) byte_offset_in_chunk: u32,
    pub(crate) len: u32,
    pub(crate) write_generation: Generation,
    pub(crate) session: SessionId,
    pub(crate) request_sequence: Sequence,
    pub(crate) lowest_unanswered_sequence: Sequence,
    /// The data is stored inside the journal.
    pub(crate) is_data_in_journal: bool,
    pub(crate) device_runs: Vec<BlockRun>,
    pub(crate) block_crcs: Box<[u32]>,
}

/// The journal record of clean blocks that were fetched from S3 and cached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CacheFillRecord {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) first_block_in_chunk: u32,
    pub(crate) content_id: ContentId,
    pub(crate) last_block_valid_bytes: u16,
    pub(crate) device_runs: Vec<BlockRun>,
    pub(crate) block_crcs: Box<[u32]>,
}

/// A copy of `block_count` contiguous device blocks from `source_block` in the journal to
/// `target_block` in the data area.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockMove {
    pub(crate) source_block: u32,
    pub(crate) target_block: u32,
    pub(crate) block_count: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum JournalRecord {
    Write(WriteRecord),
    Fill(CacheFillRecord),
    Seal {
        scope: FileScopeInPg,
        generation: Generation,
    },
    FlushDone {
        pg: PgId,
        done: FlushCommitNotification,
    },
    FlushAborted {
        scope: FileScopeInPg,
        generation: Generation,
    },
    Layout {
        scope: FileScopeInPg,
        version: LayoutVersion,
        content: ContentId,
        valid_bytes: u64,
        truncates: Vec<PendingTruncate>,
    },
    MinGeneration {
        scope: FileScopeInPg,
        min_generation: Generation,
    },
    DropInode {
        scope: FileScopeInPg,
    },
    EvictChunk {
        inode: InodeId,
        chunk: ChunkIndex,
    },
    EvictInode {
        inode: InodeId,
    },
    EvictAll,
    Freeze {
        pg: PgId,
        epoch: PgEpoch,
    },
    Thaw {
        pg: PgId,
        epoch: PgEpoch,
    },
    Release {
        pg: PgId,
        epoch: PgEpoch,
    },
    /// Removes a placement group from this store with its data, even dirty data and data kept for a
    /// running flush. `Release` drops only the clean data. Both keep parked extents.
    Discard {
        pg: PgId,
        epoch: PgEpoch,
    },
    Relocate {
        inode: InodeId,
        chunk: ChunkIndex,
        moves: Vec<BlockMove>,
    },
    Node {
        node: NodeId,
    },
    /// Removes the index entries of all inodes that have no data and no running flush in this
    /// store. Such entries stay behind when a file's data is evicted, to refuse outdated requests.
    /// Without this cleanup they would fill the index (R96).
    ForgetEmptyScopes,
    Windows {
        pg: PgId,
        epoch: PgEpoch,
        entries: Vec<DedupEntry>,
    },
    /// Installs data of one chunk that a backfill has copied from another data node. The record
    /// says where the copied blocks are on this device. They become either the chunk's current
    /// dirty data, or the data that a running flush uploads to S3.
    CopyList(BackfillExtentsRecord),
    /// Installs an inode's index entry in one placement group, which a backfill has copied from
    /// another data node. The entry has no file data. It has the inode's unfinished flushes, and
    /// the counters against which the store checks whether a request is outdated.
    CopyScope {
        pg: PgId,
        state: BackfillInodeState,
    },
    /// Parks the clean extents of a placement group (`parking.rs`).
    Park {
        pg: PgId,
    },
}

/// The journal record that installs data of one chunk, which a backfill has copied from another
/// data node. `extents` says where the copied blocks are on this device.
///
/// - If `target_sealed_generation` is `None`, the blocks replace the chunk's current data, both
///   dirty and clean.
/// - Otherwise they replace the data that the running flush with that number uploads to S3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BackfillExtentsRecord {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) target_sealed_generation: Option<Generation>,
    pub(crate) extents: Vec<ChunkExtent>,
    /// The numbers of the running flushes to S3 for which the chunk keeps its data. Data that was
    /// kept for any other flush is dropped.
    ///
    /// The backfill of one chunk can take several journal records. This field is `None` in all but
    /// the last.
    pub(crate) sealed_generations_to_keep: Option<Vec<Generation>>,
    /// The writes that were applied to the chunk, kept so that retries of them are recognised.
    ///
    /// The backfill of one chunk can take several [`BackfillExtentsRecord`]s. This field is `None`
    /// in all but the last.
    pub(crate) dedup_entries: Option<Vec<DedupEntry>>,
}

fn encode_runs_and_crcs(out: &mut Vec<u8>, runs: &[BlockRun], crcs: &[u32]) {
    out.put_u16(runs.len() as u16);
    out.put_u16(crcs.len() as u16);
    for r in runs {
        out.put_u32(r.first_block);
        out.put_u32(r.block_count);
    }
    for c in crcs {
        out.put_u32(*c);
    }
}

fn encode_file_scope(out: &mut Vec<u8>, scope: FileScopeInPg) {
    out.put_u64(scope.inode.0);
    out.put_u64(u64::from(scope.pg.0));
}

fn decode_file_scope(r: &mut LittleEndianReader<'_>) -> Option<FileScopeInPg> {
    let inode = InodeId(r.read_u64()?);
    Some(FileScopeInPg { inode, pg: PgId(u16::try_from(r.read_u64()?).ok()?) })
}

fn encode_dedup_entry(out: &mut Vec<u8>, e: &DedupEntry) {
    [
        e.session.0,
        e.lowest_unanswered_sequence.0,
        e.request_sequence.0,
        e.write_generation.0,
        e.inode.0,
    ]
    .iter()
    .for_each(|v| out.put_u64(*v));
    out.put_u32(e.chunk.0);
    out.put_u32(0);
}

fn decode_dedup_entry(r: &mut LittleEndianReader<'_>) -> Option<DedupEntry> {
    let (session, lowest_unanswered_sequence) = (SessionId(r.read_u64()?), Sequence(r.read_u64()?));
    let (request_sequence, write_generation) = (Sequence(r.read_u64()?), Generation(r.read_u64()?));
    let (inode, chunk) = (InodeId(r.read_u64()?), ChunkIndex(r.read_u32()?));
    (r.read_u32()? == 0).then_some(DedupEntry {
        session,
        lowest_unanswered_sequence,
        request_sequence,
        write_generation,
        inode,
        chunk,
    })
}

fn decode_runs_and_crcs(r: &mut LittleEndianReader<'_>) -> Option<(Vec<BlockRun>, Box<[u32]>)> {
    let (n, blocks) = (r.read_u16()?, r.read_u16()?);
    if u32::from(blocks) > CHUNK_BLOCKS || blocks == 0 || n == 0 || n > blocks {
        return None;
    }
    let mut runs = Vec::with_capacity(usize::from(n));
    for _ in 0..n {
        let run = BlockRun { first_block: r.read_u32()?, block_count: r.read_u32()? };
        if run.block_count == 0 || run.block_count > u32::from(blocks) {
            return None;
        }
        run.first_block.checked_add(run.block_count)?;
        runs.push(run);
    }
    let crcs = r.read_u32s(usize::from(blocks))?;
    (crate::extent::total_blocks(&runs) == u32::from(blocks)).then_some((runs, crcs))
}

impl JournalRecord {
    fn kind(&self) -> u8 {
        match self {
            JournalRecord::Write(_) => 1,
            JournalRecord::Fill(_) => 2,
            JournalRecord::Seal { .. } => 3,
            JournalRecord::FlushDone { .. } => 4,
            JournalRecord::FlushAborted { .. } => 5,
            JournalRecord::Layout { .. } => 6,
            JournalRecord::MinGeneration { .. } => 7,
            JournalRecord::DropInode { .. } => 8,
            JournalRecord::EvictChunk { .. } => 9,
            JournalRecord::EvictInode { .. } => 10,
            JournalRecord::EvictAll => 11,
            JournalRecord::Freeze { .. } => 12,
            JournalRecord::Thaw { .. } => 13,
            JournalRecord::Release { .. } => 14,
            JournalRecord::Relocate { .. } => 15,
            JournalRecord::Node { .. } => 18,
            JournalRecord::ForgetEmptyScopes => 19,
            JournalRecord::Windows { .. } => 20,
            JournalRecord::Discard { .. } => 21,
            JournalRecord::CopyList(_) => 22,
            JournalRecord::CopyScope { .. } => 23,
            JournalRecord::Park { .. } => 24,
        }
    }

    /// Device blocks that the record refers to.
    pub(crate) fn device_runs(&self) -> Vec<BlockRun> {
        match self {
            JournalRecord::Write(w) => w.device_runs.clone(),
            JournalRecord::Fill(f) => f.device_runs.clone(),
            JournalRecord::Relocate { moves, .. } => moves
                .iter()
                .flat_map(|m| {
                    [m.source_block, m.target_block]
                        .map(|first_block| BlockRun { first_block, block_count: m.block_count })
                })
                .collect(),
            JournalRecord::CopyList(c) => c.extents.iter().map(ChunkExtent::device_run).collect(),
            _ => Vec::new(),
        }
    }

    /// Appends the encoded record to `out`. For a small write whose data goes into the journal, the
    /// data's block address is filled in later, but that doesn't change the encoded length.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_u8(self.kind());
        out.put_u8(0);
        out.put_u16(0);
        out.put_u32(0);
        self.encode_body(out);
        let body = out.len() - start - RECORD_HEADER_BYTES;
        out[start + 4..start + 8].copy_from_slice(&(body as u32).to_le_bytes());
        out.resize(start + (out.len() - start).next_multiple_of(8), 0);
    }

    fn encode_body(&self, out: &mut Vec<u8>) {
        match self {
            JournalRecord::Write(w) => {
                out.put_u64(w.inode.0);
                out.put_u32(w.chunk.0);
                out.put_u32(w.byte_offset_in_chunk);
                out.put_u32(w.len);
                out.put_u32(u32::from(w.is_data_in_journal));
                out.put_u64(w.write_generation.0);
                out.put_u64(w.session.0);
                out.put_u64(w.request_sequence.0);
                out.put_u64(w.lowest_unanswered_sequence.0);
                encode_runs_and_crcs(out, &w.device_runs, &w.block_crcs);
            }
            JournalRecord::Fill(f) => {
                out.put_u64(f.inode.0);
                out.put_u32(f.chunk.0);
                out.put_u16(f.first_block_in_chunk as u16);
                out.put_u16(f.last_block_valid_bytes);
                out.put_u64(f.content_id.0);
                encode_runs_and_crcs(out, &f.device_runs, &f.block_crcs);
            }
            JournalRecord::Seal { scope, generation }
            | JournalRecord::FlushAborted { scope, generation } => {
                encode_file_scope(out, *scope);
                out.put_u64(generation.0);
            }
            JournalRecord::MinGeneration { scope, min_generation } => {
                encode_file_scope(out, *scope);
                out.put_u64(min_generation.0);
            }
            JournalRecord::FlushDone { pg, done: d } => {
                encode_file_scope(out, FileScopeInPg { inode: d.inode, pg: *pg });
                let fields = [
                    d.flushed_write_generation.0,
                    d.new_content_id.0,
                    d.old_content_id.0,
                    d.new_object_valid_bytes,
                    d.old_object_valid_bytes,
                ];
                fields.iter().for_each(|v| out.put_u64(*v));
            }
            JournalRecord::Layout { scope, version, content, valid_bytes, truncates } => {
                encode_file_scope(out, *scope);
                out.put_u64(version.0);
                out.put_u64(content.0);
                out.put_u64(*valid_bytes);
                out.put_u64(truncates.len() as u64);
                for c in truncates {
                    out.put_u64(c.last_truncated_write_generation.0);
                    out.put_u64(c.new_size_bytes);
                }
            }
            JournalRecord::DropInode { scope } => encode_file_scope(out, *scope),
            JournalRecord::EvictInode { inode } => out.put_u64(inode.0),
            JournalRecord::EvictChunk { inode, chunk } => {
                out.put_u64(inode.0);
                out.put_u32(chunk.0);
            }
            JournalRecord::EvictAll => {}
            JournalRecord::Freeze { pg, epoch }
            | JournalRecord::Thaw { pg, epoch }
            | JournalRecord::Release { pg, epoch }
            | JournalRecord::Discard { pg, epoch } => {
                out.put_u64(u64::from(pg.0));
                out.put_u64(epoch.0);
            }
            JournalRecord::Relocate { inode, chunk, moves } => {
                out.put_u64(inode.0);
                out.put_u32(chunk.0);
                out.put_u32(moves.len() as u32);
                for m in moves {
                    out.put_u32(m.source_block);
                    out.put_u32(m.target_block);
                    out.put_u32(m.block_count);
                }
            }
            JournalRecord::Node { node } => out.put_u32(node.0),
            JournalRecord::ForgetEmptyScopes => out.put_u64(0),
            JournalRecord::Park { pg } => out.put_u64(u64::from(pg.0)),
            JournalRecord::Windows { pg, epoch, entries } => {
                out.put_u64(epoch.0);
                out.put_u32(u32::from(pg.0));
                out.put_u32(entries.len() as u32);
                entries.iter().for_each(|e| encode_dedup_entry(out, e));
            }
            JournalRecord::CopyList(c) => {
                out.put_u64(c.inode.0);
                out.put_u32(c.chunk.0);
                out.put_u16(c.extents.len() as u16);
                out.put_u8(u8::from(c.target_sealed_generation.is_some()));
                let kept = c.sealed_generations_to_keep.as_ref();
                out.put_u8(kept.map_or(NO_KEPT_GENERATIONS, |kept| kept.len() as u8));
                out.put_u64(c.target_sealed_generation.map_or(0, |g| g.0));
                c.sealed_generations_to_keep.iter().flatten().for_each(|g| out.put_u64(g.0));
                out.put_u32(c.dedup_entries.as_ref().map_or(u32::MAX, |w| w.len() as u32));
                c.dedup_entries.iter().flatten().for_each(|e| encode_dedup_entry(out, e));
                c.extents.iter().for_each(|e| e.encode(out));
            }
            JournalRecord::CopyScope { pg, state } => {
                encode_file_scope(out, FileScopeInPg { inode: state.inode, pg: *pg });
                [state.min_writable_generation.0, state.layout_version.0, state.content_id.0]
                    .iter()
                    .for_each(|v| out.put_u64(*v));
                out.put_u32(state.end_offset_by_sealed_generation.len() as u32);
                out.put_u32(state.written_end_offset_by_generation.len() as u32);
                for (g, v) in state
                    .end_offset_by_sealed_generation
                    .iter()
                    .chain(&state.written_end_offset_by_generation)
                {
                    out.put_u64(g.0);
                    out.put_u64(*v);
                }
            }
        }
    }

    /// Decodes the next record; `None` if it is invalid.
    pub(crate) fn decode(r: &mut LittleEndianReader<'_>) -> Option<Self> {
        let (kind, zero, zeros, len) =
            (r.read_u8()?, r.read_u8()?, r.read_u16()?, r.read_u32()? as usize);
        if zero != 0 || zeros != 0 {
            return None;
        }
        let body = r.take(len)?;
        r.take((RECORD_HEADER_BYTES + len).next_multiple_of(8) - RECORD_HEADER_BYTES - len)?;
        let mut b = LittleEndianReader::new(body);
        let record = Self::decode_body(kind, &mut b)?;
        b.is_empty().then_some(record)
    }

    fn decode_body(kind: u8, r: &mut LittleEndianReader<'_>) -> Option<Self> {
        let inode = |r: &mut LittleEndianReader<'_>| r.read_u64().map(InodeId);
        let generation = |r: &mut LittleEndianReader<'_>| r.read_u64().map(Generation);
        Some(match kind {
            1 => {
                let (inode, chunk, byte_offset_in_chunk, len) =
                    (inode(r)?, ChunkIndex(r.read_u32()?), r.read_u32()?, r.read_u32()?);
                let is_data_in_journal = match r.read_u32()? {
                    0 => false,
                    1 => true,
                    _ => return None,
                };
                let generation = generation(r)?;
                let (session, request_sequence) =
                    (SessionId(r.read_u64()?), Sequence(r.read_u64()?));
                let lowest_unanswered_sequence = Sequence(r.read_u64()?);
                let (device_runs, block_crcs) = decode_runs_and_crcs(r)?;
                let w = WriteRecord {
                    inode,
                    chunk,
                    byte_offset_in_chunk,
                    len,
                    write_generation: generation,
                    session,
                    request_sequence,
                    lowest_unanswered_sequence,
                    is_data_in_journal,
                    device_runs,
                    block_crcs,
                };
                let range = crate::types::block_range(byte_offset_in_chunk, len)?;
                if range.len() != w.block_crcs.len() {
                    return None;
                }
                JournalRecord::Write(w)
            }
            2 => {
                let (inode, chunk) = (inode(r)?, ChunkIndex(r.read_u32()?));
                let (first_block_in_chunk, last_block_valid_bytes) =
                    (u32::from(r.read_u16()?), r.read_u16()?);
                let content_id = ContentId(r.read_u64()?);
                let (device_runs, block_crcs) = decode_runs_and_crcs(r)?;
                if first_block_in_chunk + block_crcs.len() as u32 > CHUNK_BLOCKS
                    || !(1..=4096).contains(&last_block_valid_bytes)
                {
                    return None;
                }
                JournalRecord::Fill(CacheFillRecord {
                    inode,
                    chunk,
                    first_block_in_chunk,
                    content_id,
                    last_block_valid_bytes,
                    device_runs,
                    block_crcs,
                })
            }
            3 => JournalRecord::Seal { scope: decode_file_scope(r)?, generation: generation(r)? },
            4 => {
                let FileScopeInPg { inode, pg } = decode_file_scope(r)?;
                let done = FlushCommitNotification {
                    inode,
                    flushed_write_generation: generation(r)?,
                    new_content_id: ContentId(r.read_u64()?),
                    old_content_id: ContentId(r.read_u64()?),
                    new_object_valid_bytes: r.read_u64()?,
                    old_object_valid_bytes: r.read_u64()?,
                };
                JournalRecord::FlushDone { pg, done }
            }
            5 => JournalRecord::FlushAborted {
                scope: decode_file_scope(r)?,
                generation: generation(r)?,
            },
            6 => {
                let (scope, version) = (decode_file_scope(r)?, LayoutVersion(r.read_u64()?));
                let (content, valid_bytes) = (ContentId(r.read_u64()?), r.read_u64()?);
                let n = r.read_u64()?;
                if n > PENDING_TRUNCATES_MAX as u64 {
                    return None;
                }
                let mut truncates = Vec::with_capacity(n as usize);
                for _ in 0..n {
                    truncates.push(PendingTruncate {
                        last_truncated_write_generation: generation(r)?,
                        new_size_bytes: r.read_u64()?,
                    });
                }
                JournalRecord::Layout { scope, version, content, valid_bytes, truncates }
            }
            7 => JournalRecord::MinGeneration {
                scope: decode_file_scope(r)?,
                min_generation: generation(r)?,
            },
            8 => JournalRecord::DropInode { scope: decode_file_scope(r)? },
            9 => JournalRecord::EvictChunk { inode: inode(r)?, chunk: ChunkIndex(r.read_u32()?) },
            10 => JournalRecord::EvictInode { inode: inode(r)? },
            11 => JournalRecord::EvictAll,
            12..=14 | 21 => {
                let pg = PgId(u16::try_from(r.read_u64()?).ok()?);
                let epoch = PgEpoch(r.read_u64()?);
                match kind {
                    12 => JournalRecord::Freeze { pg, epoch },
                    13 => JournalRecord::Thaw { pg, epoch },
                    14 => JournalRecord::Release { pg, epoch },
                    _ => JournalRecord::Discard { pg, epoch },
                }
            }
            15 => {
                let (inode, chunk, n) =
                    (inode(r)?, ChunkIndex(r.read_u32()?), r.read_u32()? as usize);
                if n > BLOCK_MOVES_PER_RECORD_MAX {
                    return None;
                }
                let mut moves = Vec::with_capacity(n);
                for _ in 0..n {
                    let m = BlockMove {
                        source_block: r.read_u32()?,
                        target_block: r.read_u32()?,
                        block_count: r.read_u32()?,
                    };
                    m.source_block.checked_add(m.block_count)?;
                    m.target_block.checked_add(m.block_count)?;
                    moves.push(m);
                }
                JournalRecord::Relocate { inode, chunk, moves }
            }
            18 => JournalRecord::Node { node: NodeId(r.read_u32()?) },
            19 => r.read_u64().map(|_unused| JournalRecord::ForgetEmptyScopes)?,
            20 => {
                let epoch = PgEpoch(r.read_u64()?);
                let (pg, n) = (PgId(u16::try_from(r.read_u32()?).ok()?), r.read_u32()? as usize);
                if n > DEDUP_ENTRIES_PER_RECORD_MAX {
                    return None;
                }
                let mut entries = Vec::with_capacity(n);
                for _ in 0..n {
                    entries.push(decode_dedup_entry(r)?);
                }
                JournalRecord::Windows { pg, epoch, entries }
            }
            22 => {
                let (inode, chunk, n) = (inode(r)?, ChunkIndex(r.read_u32()?), r.read_u16()?);
                let (pinned, left) = (r.read_u8()?, r.read_u8()?);
                let g = generation(r)?;
                let target_sealed_generation = match pinned {
                    0 if g == Generation(0) => None,
                    1 => Some(g),
                    _ => return None,
                };
                let sealed_generations_to_keep = match left {
                    NO_KEPT_GENERATIONS => None,
                    n => Some((0..n).map(|_| generation(r)).collect::<Option<Vec<_>>>()?),
                };
                let dedup_entries = match r.read_u32()? {
                    u32::MAX => None,
                    n if n as usize > BACKFILL_DEDUP_ENTRIES_MAX => return None,
                    n => Some((0..n).map(|_| decode_dedup_entry(r)).collect::<Option<Vec<_>>>()?),
                };
                let extents =
                    (0..n).map(|_| ChunkExtent::decode(r)).collect::<Option<Vec<ChunkExtent>>>()?;
                ExtentList(extents.clone()).is_well_formed().then_some(())?;
                JournalRecord::CopyList(BackfillExtentsRecord {
                    inode,
                    chunk,
                    target_sealed_generation,
                    extents,
                    sealed_generations_to_keep,
                    dedup_entries,
                })
            }
            23 => {
                let FileScopeInPg { inode, pg } = decode_file_scope(r)?;
                let (min_writable_generation, layout_version, content_id) =
                    (generation(r)?, LayoutVersion(r.read_u64()?), ContentId(r.read_u64()?));
                let (seals, written_end_offsets) = (r.read_u32()?, r.read_u32()?);
                if seals as usize > SEALED_GENERATIONS_PER_INODE_MAX + 1 || written_end_offsets > 16
                {
                    return None;
                }
                let mut list = |n: u32| -> Option<Vec<(Generation, u64)>> {
                    (0..n).map(|_| Some((generation(r)?, r.read_u64()?))).collect()
                };
                let (seals, written_end_offsets) = (list(seals)?, list(written_end_offsets)?);
                let state = BackfillInodeState {
                    inode,
                    min_writable_generation,
                    layout_version,
                    content_id,
                    end_offset_by_sealed_generation: seals,
                    written_end_offset_by_generation: written_end_offsets,
                };
                JournalRecord::CopyScope { pg, state }
            }
            24 => JournalRecord::Park { pg: PgId(u16::try_from(r.read_u64()?).ok()?) },
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_past_the_last_block_number_is_no_record() {
        for (source_block, target_block) in [(u32::MAX, 1), (1, u32::MAX)] {
            let moves = vec![BlockMove { source_block, target_block, block_count: 2 }];
            let record = JournalRecord::Relocate { inode: InodeId(1), chunk: ChunkIndex(0), moves };
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            assert_eq!(JournalRecord::decode(&mut LittleEndianReader::new(&bytes)), None);
        }
    }

    /// This record is newer than the stored image of the format's version.
    #[test]
    fn the_park_record_keeps_its_bytes() {
        let mut bytes = Vec::new();
        JournalRecord::Park { pg: PgId(0x102) }.encode(&mut bytes);
        assert_eq!(bytes, [24, 0, 0, 0, 8, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn every_record_round_trips_and_no_truncation_decodes() {
        let (inode, chunk, generation) = (InodeId(7), ChunkIndex(3), Generation(5));
        let (pg, scope) = (PgId(6), FileScopeInPg { inode, pg: PgId(6) });
        let runs = vec![
            BlockRun { first_block: 9, block_count: 2 },
            BlockRun { first_block: 90, block_count: 1 },
        ];
        let crcs: Box<[u32]> = [1, 2, 3].into();
        let all = vec![
            JournalRecord::Write(WriteRecord {
                inode,
                chunk,
                byte_offset_in_chunk: 4000,
                len: 5000,
                write_generation: generation,
                session: SessionId(8),
                request_sequence: Sequence(9),
                lowest_unanswered_sequence: Sequence(2),
                is_data_in_journal: true,
                device_runs: runs.clone(),
                block_crcs: crcs.clone(),
            }),
            JournalRecord::Fill(CacheFillRecord {
                inode,
                chunk,
                first_block_in_chunk: 1021,
                content_id: ContentId(4),
                last_block_valid_bytes: 77,
                device_runs: runs,
                block_crcs: crcs,
            }),
            JournalRecord::Seal { scope, generation },
            JournalRecord::FlushDone {
                pg,
                done: FlushCommitNotification {
                    inode,
                    flushed_write_generation: generation,
                    new_content_id: ContentId(1),
                    old_content_id: ContentId(2),
                    new_object_valid_bytes: 3,
                    old_object_valid_bytes: 4,
                },
            },
            JournalRecord::FlushAborted { scope, generation },
            JournalRecord::Layout {
                scope,
                version: LayoutVersion(1),
                content: ContentId(2),
                valid_bytes: 3,
                truncates: vec![PendingTruncate {
                    last_truncated_write_generation: generation,
                    new_size_bytes: 5,
                }],
            },
            JournalRecord::MinGeneration { scope, min_generation: generation },
            JournalRecord::DropInode { scope },
            JournalRecord::EvictChunk { inode, chunk },
            JournalRecord::EvictInode { inode },
            JournalRecord::EvictAll,
            JournalRecord::Freeze { pg: PgId(1), epoch: PgEpoch(2) },
            JournalRecord::Thaw { pg: PgId(1), epoch: PgEpoch(2) },
            JournalRecord::Release { pg: PgId(1), epoch: PgEpoch(2) },
            JournalRecord::Relocate {
                inode,
                chunk,
                moves: vec![BlockMove { source_block: 1, target_block: 2, block_count: 3 }],
            },
            JournalRecord::Node { node: NodeId(3) },
            JournalRecord::ForgetEmptyScopes,
            JournalRecord::Windows {
                pg: PgId(1),
                epoch: PgEpoch(2),
                entries: vec![DedupEntry {
                    session: SessionId(2),
                    lowest_unanswered_sequence: Sequence(3),
                    request_sequence: Sequence(4),
                    write_generation: generation,
                    inode,
                    chunk,
                }],
            },
            JournalRecord::Discard { pg: PgId(1), epoch: PgEpoch(2) },
            JournalRecord::CopyList(BackfillExtentsRecord {
                inode,
                chunk,
                target_sealed_generation: Some(generation),
                extents: vec![ChunkExtent {
                    first_block_in_chunk: 3,
                    last_block_valid_bytes: 4096,
                    first_device_block: 77,
                    dirty_state: crate::extent::ExtentDirtyState::Dirty(generation),
                    crcs: [4, 5].into(),
                }],
                sealed_generations_to_keep: Some(vec![generation]),
                dedup_entries: Some(Vec::new()),
            }),
            JournalRecord::CopyScope {
                pg,
                state: BackfillInodeState {
                    inode,
                    min_writable_generation: generation,
                    layout_version: LayoutVersion(1),
                    content_id: ContentId(2),
                    end_offset_by_sealed_generation: vec![(generation, 3)],
                    written_end_offset_by_generation: vec![(generation, 4)],
                },
            },
            JournalRecord::Park { pg },
        ];
        for (number, record) in (1..16).chain(18..).zip(&all) {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            assert_eq!(record.kind(), number, "numbers are part of the format");
            assert_eq!(bytes.len() % 8, 0);
            let mut r = LittleEndianReader::new(&bytes);
            assert_eq!(JournalRecord::decode(&mut r).as_ref(), Some(record));
            assert!(r.is_empty());
            for len in 0..bytes.len() {
                assert!(
                    JournalRecord::decode(&mut LittleEndianReader::new(&bytes[..len])).is_none()
                );
            }
        }
    }
}
