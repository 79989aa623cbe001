//! Journal records. Each describes a mutation independently of the index's current state. The same
//! records applied in the same order to the same state give the same state: recovery is a replay.
//!
//! Layout in docs/change/FORMAT.md §4.3: `u8 type, u8 0, u16 0, u32 body bytes, body`, padded to 8
//! bytes.

use crate::codec::{Put, Reader};
use crate::extent::{BlockRun, Extent, ExtentList};
use crate::types::{CHUNK_BLOCKS, SEALS_PER_INODE_MAX, Scope, WINDOW_PAGE};
use ebb_dataplane_protocol::control::{DedupEntry, FlushDone};
use ebb_dataplane_protocol::grant::PENDING_TRUNCATES_MAX;
use ebb_dataplane_protocol::replica::CopiedInodeState;
use ebb_dataplane_protocol::{
    ChunkIndex, ContentId, Generation, InodeId, LayoutVersion, NodeId, PendingTruncate, PgEpoch,
    PgId, Sequence, SessionId,
};

/// Bytes of a record's header.
pub(crate) const RECORD_HEADER_BYTES: usize = 8;
/// Maximum number of deduplication entries that the journal record of one copied chunk may carry,
/// so that it fits into a batch.
pub(crate) const COPY_WINDOW_ENTRIES_MAX: usize = 20_000;
/// Maximum number of block ranges that one `Relocate` record moves from the journal to the data
/// area.
pub(crate) const MOVES_PER_RECORD_MAX: usize = 256;

/// The journal record of a client's write to a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WriteRecord {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    /// The offset in the chunk of the first byte that the client wrote. With `len`, it gives the
    /// exact end offset of the write.
    pub(crate) offset: u32,
    pub(crate) len: u32,
    pub(crate) generation: Generation,
    pub(crate) session: SessionId,
    pub(crate) sequence: Sequence,
    pub(crate) answered_below: Sequence,
    /// The data is stored inside the journal.
    pub(crate) in_journal: bool,
    pub(crate) runs: Vec<BlockRun>,
    pub(crate) crcs: Box<[u32]>,
}

/// The journal record of clean blocks that were fetched from S3 and cached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FillRecord {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) first_block: u32,
    pub(crate) content: ContentId,
    pub(crate) tail: u16,
    pub(crate) runs: Vec<BlockRun>,
    pub(crate) crcs: Box<[u32]>,
}

/// The relocation of `blocks` contiguous device blocks from block number `from` to block number
/// `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockMove {
    pub(crate) from: u32,
    pub(crate) to: u32,
    pub(crate) blocks: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    Write(WriteRecord),
    Fill(FillRecord),
    Seal {
        scope: Scope,
        generation: Generation,
    },
    FlushDone {
        pg: PgId,
        done: FlushDone,
    },
    FlushAborted {
        scope: Scope,
        generation: Generation,
    },
    Layout {
        scope: Scope,
        version: LayoutVersion,
        content: ContentId,
        valid_bytes: u64,
        truncates: Vec<PendingTruncate>,
    },
    MinGeneration {
        scope: Scope,
        min_generation: Generation,
    },
    DropInode {
        scope: Scope,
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
    /// Gives up a placement group like `Release`, but also drops its dirty data and the data pinned
    /// for flushes.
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
    /// Removes the index entries of all inodes that have no data and no seals (R96).
    ForgetEmptyScopes,
    Windows {
        pg: PgId,
        epoch: PgEpoch,
        entries: Vec<DedupEntry>,
    },
    /// Installs a chunk's dirty extents, or its pinned extents of one write generation, copied from
    /// another core.
    CopyList(CopyList),
    /// Installs an inode's state in a placement group (minimum write generation, layout version,
    /// seals), copied from another core.
    CopyScope {
        pg: PgId,
        state: CopiedInodeState,
    },
}

/// A journal record that replaces a chunk's dirty extents, or its pinned extents of one write
/// generation, with those copied from another core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CopyList {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) pin: Option<Generation>,
    pub(crate) extents: Vec<Extent>,
    /// The write generations whose pinned extents the chunk keeps. Set only in the last record of a
    /// chunk's copy.
    pub(crate) pins_left: Option<Vec<Generation>>,
    /// The deduplication entries of the writes that were applied to the chunk. Set only in the last
    /// record of a chunk's copy.
    pub(crate) windows: Option<Vec<DedupEntry>>,
}

fn put_runs(out: &mut Vec<u8>, runs: &[BlockRun], crcs: &[u32]) {
    out.u16(runs.len() as u16);
    out.u16(crcs.len() as u16);
    for r in runs {
        out.u32(r.start);
        out.u32(r.blocks);
    }
    for c in crcs {
        out.u32(*c);
    }
}

fn put_scope(out: &mut Vec<u8>, scope: Scope) {
    out.u64(scope.inode.0);
    out.u64(u64::from(scope.pg.0));
}

fn get_scope(r: &mut Reader<'_>) -> Option<Scope> {
    let inode = InodeId(r.u64()?);
    Some(Scope { inode, pg: PgId(u16::try_from(r.u64()?).ok()?) })
}

fn put_window_entry(out: &mut Vec<u8>, e: &DedupEntry) {
    [e.session.0, e.answered_below_sequence.0, e.sequence.0, e.generation.0, e.inode.0]
        .iter()
        .for_each(|v| out.u64(*v));
    out.u32(e.chunk.0);
    out.u32(0);
}

fn get_window_entry(r: &mut Reader<'_>) -> Option<DedupEntry> {
    let (session, answered_below_sequence) = (SessionId(r.u64()?), Sequence(r.u64()?));
    let (sequence, generation) = (Sequence(r.u64()?), Generation(r.u64()?));
    let (inode, chunk) = (InodeId(r.u64()?), ChunkIndex(r.u32()?));
    (r.u32()? == 0).then_some(DedupEntry {
        session,
        answered_below_sequence,
        sequence,
        generation,
        inode,
        chunk,
    })
}

fn get_runs(r: &mut Reader<'_>) -> Option<(Vec<BlockRun>, Box<[u32]>)> {
    let (n, blocks) = (r.u16()?, r.u16()?);
    if u32::from(blocks) > CHUNK_BLOCKS || blocks == 0 || n == 0 || n > blocks {
        return None;
    }
    let mut runs = Vec::with_capacity(usize::from(n));
    for _ in 0..n {
        let run = BlockRun { start: r.u32()?, blocks: r.u32()? };
        if run.blocks == 0 || run.blocks > u32::from(blocks) {
            return None;
        }
        run.start.checked_add(run.blocks)?;
        runs.push(run);
    }
    let crcs = r.u32s(usize::from(blocks))?;
    (crate::extent::total_blocks(&runs) == u32::from(blocks)).then_some((runs, crcs))
}

impl Record {
    fn kind(&self) -> u8 {
        match self {
            Record::Write(_) => 1,
            Record::Fill(_) => 2,
            Record::Seal { .. } => 3,
            Record::FlushDone { .. } => 4,
            Record::FlushAborted { .. } => 5,
            Record::Layout { .. } => 6,
            Record::MinGeneration { .. } => 7,
            Record::DropInode { .. } => 8,
            Record::EvictChunk { .. } => 9,
            Record::EvictInode { .. } => 10,
            Record::EvictAll => 11,
            Record::Freeze { .. } => 12,
            Record::Thaw { .. } => 13,
            Record::Release { .. } => 14,
            Record::Relocate { .. } => 15,
            Record::Node { .. } => 18,
            Record::ForgetEmptyScopes => 19,
            Record::Windows { .. } => 20,
            Record::Discard { .. } => 21,
            Record::CopyList(_) => 22,
            Record::CopyScope { .. } => 23,
        }
    }

    /// Device blocks that the record refers to.
    pub(crate) fn runs(&self) -> Vec<BlockRun> {
        match self {
            Record::Write(w) => w.runs.clone(),
            Record::Fill(f) => f.runs.clone(),
            Record::Relocate { moves, .. } => moves
                .iter()
                .flat_map(|m| [m.from, m.to].map(|start| BlockRun { start, blocks: m.blocks }))
                .collect(),
            Record::CopyList(c) => c.extents.iter().map(Extent::run).collect(),
            _ => Vec::new(),
        }
    }

    /// Appends the encoded record. Its length doesn't depend on where in-journal data is stored.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.u8(self.kind());
        out.u8(0);
        out.u16(0);
        out.u32(0);
        self.encode_body(out);
        let body = out.len() - start - RECORD_HEADER_BYTES;
        out[start + 4..start + 8].copy_from_slice(&(body as u32).to_le_bytes());
        out.resize(start + (out.len() - start).next_multiple_of(8), 0);
    }

    fn encode_body(&self, out: &mut Vec<u8>) {
        match self {
            Record::Write(w) => {
                out.u64(w.inode.0);
                out.u32(w.chunk.0);
                out.u32(w.offset);
                out.u32(w.len);
                out.u32(u32::from(w.in_journal));
                out.u64(w.generation.0);
                out.u64(w.session.0);
                out.u64(w.sequence.0);
                out.u64(w.answered_below.0);
                put_runs(out, &w.runs, &w.crcs);
            }
            Record::Fill(f) => {
                out.u64(f.inode.0);
                out.u32(f.chunk.0);
                out.u16(f.first_block as u16);
                out.u16(f.tail);
                out.u64(f.content.0);
                put_runs(out, &f.runs, &f.crcs);
            }
            Record::Seal { scope, generation } | Record::FlushAborted { scope, generation } => {
                put_scope(out, *scope);
                out.u64(generation.0);
            }
            Record::MinGeneration { scope, min_generation } => {
                put_scope(out, *scope);
                out.u64(min_generation.0);
            }
            Record::FlushDone { pg, done: d } => {
                put_scope(out, Scope { inode: d.inode, pg: *pg });
                let fields = [
                    d.generation.0,
                    d.content.0,
                    d.old_content.0,
                    d.valid_bytes,
                    d.old_valid_bytes,
                ];
                fields.iter().for_each(|v| out.u64(*v));
            }
            Record::Layout { scope, version, content, valid_bytes, truncates } => {
                put_scope(out, *scope);
                out.u64(version.0);
                out.u64(content.0);
                out.u64(*valid_bytes);
                out.u64(truncates.len() as u64);
                for c in truncates {
                    out.u64(c.generation.0);
                    out.u64(c.at);
                }
            }
            Record::DropInode { scope } => put_scope(out, *scope),
            Record::EvictInode { inode } => out.u64(inode.0),
            Record::EvictChunk { inode, chunk } => {
                out.u64(inode.0);
                out.u32(chunk.0);
            }
            Record::EvictAll => {}
            Record::Freeze { pg, epoch }
            | Record::Thaw { pg, epoch }
            | Record::Release { pg, epoch }
            | Record::Discard { pg, epoch } => {
                out.u64(u64::from(pg.0));
                out.u64(epoch.0);
            }
            Record::Relocate { inode, chunk, moves } => {
                out.u64(inode.0);
                out.u32(chunk.0);
                out.u32(moves.len() as u32);
                for m in moves {
                    out.u32(m.from);
                    out.u32(m.to);
                    out.u32(m.blocks);
                }
            }
            Record::Node { node } => out.u32(node.0),
            Record::ForgetEmptyScopes => out.u64(0),
            Record::Windows { pg, epoch, entries } => {
                out.u64(epoch.0);
                out.u32(u32::from(pg.0));
                out.u32(entries.len() as u32);
                entries.iter().for_each(|e| put_window_entry(out, e));
            }
            Record::CopyList(c) => {
                out.u64(c.inode.0);
                out.u32(c.chunk.0);
                out.u16(c.extents.len() as u16);
                out.u8(u8::from(c.pin.is_some()));
                // This byte is the number of write generations that stay pinned, or 255 if the
                // record is not the last one of the chunk's copy.
                out.u8(c.pins_left.as_ref().map_or(255, |p| p.len() as u8));
                out.u64(c.pin.map_or(0, |g| g.0));
                c.pins_left.iter().flatten().for_each(|g| out.u64(g.0));
                out.u32(c.windows.as_ref().map_or(u32::MAX, |w| w.len() as u32));
                c.windows.iter().flatten().for_each(|e| put_window_entry(out, e));
                c.extents.iter().for_each(|e| e.encode(out));
            }
            Record::CopyScope { pg, state } => {
                put_scope(out, Scope { inode: state.inode, pg: *pg });
                [state.min_generation.0, state.layout.0, state.content.0]
                    .iter()
                    .for_each(|v| out.u64(*v));
                out.u32(state.seals.len() as u32);
                out.u32(state.written_end_offsets.len() as u32);
                for (g, v) in state.seals.iter().chain(&state.written_end_offsets) {
                    out.u64(g.0);
                    out.u64(*v);
                }
            }
        }
    }

    /// Decodes the next record; `None` if it is invalid.
    pub(crate) fn decode(r: &mut Reader<'_>) -> Option<Self> {
        let (kind, zero, zeros, len) = (r.u8()?, r.u8()?, r.u16()?, r.u32()? as usize);
        if zero != 0 || zeros != 0 {
            return None;
        }
        let body = r.take(len)?;
        r.take((RECORD_HEADER_BYTES + len).next_multiple_of(8) - RECORD_HEADER_BYTES - len)?;
        let mut b = Reader::new(body);
        let record = Self::decode_body(kind, &mut b)?;
        b.is_empty().then_some(record)
    }

    fn decode_body(kind: u8, r: &mut Reader<'_>) -> Option<Self> {
        let inode = |r: &mut Reader<'_>| r.u64().map(InodeId);
        let generation = |r: &mut Reader<'_>| r.u64().map(Generation);
        Some(match kind {
            1 => {
                let (inode, chunk, offset, len) =
                    (inode(r)?, ChunkIndex(r.u32()?), r.u32()?, r.u32()?);
                let in_journal = match r.u32()? {
                    0 => false,
                    1 => true,
                    _ => return None,
                };
                let generation = generation(r)?;
                let (session, sequence) = (SessionId(r.u64()?), Sequence(r.u64()?));
                let answered_below = Sequence(r.u64()?);
                let (runs, crcs) = get_runs(r)?;
                let w = WriteRecord {
                    inode,
                    chunk,
                    offset,
                    len,
                    generation,
                    session,
                    sequence,
                    answered_below,
                    in_journal,
                    runs,
                    crcs,
                };
                let range = crate::types::block_range(offset, len)?;
                if range.len() != w.crcs.len() {
                    return None;
                }
                Record::Write(w)
            }
            2 => {
                let (inode, chunk) = (inode(r)?, ChunkIndex(r.u32()?));
                let (first_block, tail) = (u32::from(r.u16()?), r.u16()?);
                let content = ContentId(r.u64()?);
                let (runs, crcs) = get_runs(r)?;
                if first_block + crcs.len() as u32 > CHUNK_BLOCKS || !(1..=4096).contains(&tail) {
                    return None;
                }
                Record::Fill(FillRecord { inode, chunk, first_block, content, tail, runs, crcs })
            }
            3 => Record::Seal { scope: get_scope(r)?, generation: generation(r)? },
            4 => {
                let Scope { inode, pg } = get_scope(r)?;
                let done = FlushDone {
                    inode,
                    generation: generation(r)?,
                    content: ContentId(r.u64()?),
                    old_content: ContentId(r.u64()?),
                    valid_bytes: r.u64()?,
                    old_valid_bytes: r.u64()?,
                };
                Record::FlushDone { pg, done }
            }
            5 => Record::FlushAborted { scope: get_scope(r)?, generation: generation(r)? },
            6 => {
                let (scope, version) = (get_scope(r)?, LayoutVersion(r.u64()?));
                let (content, valid_bytes) = (ContentId(r.u64()?), r.u64()?);
                let n = r.u64()?;
                if n > PENDING_TRUNCATES_MAX as u64 {
                    return None;
                }
                let mut truncates = Vec::with_capacity(n as usize);
                for _ in 0..n {
                    truncates.push(PendingTruncate { generation: generation(r)?, at: r.u64()? });
                }
                Record::Layout { scope, version, content, valid_bytes, truncates }
            }
            7 => Record::MinGeneration { scope: get_scope(r)?, min_generation: generation(r)? },
            8 => Record::DropInode { scope: get_scope(r)? },
            9 => Record::EvictChunk { inode: inode(r)?, chunk: ChunkIndex(r.u32()?) },
            10 => Record::EvictInode { inode: inode(r)? },
            11 => Record::EvictAll,
            12..=14 | 21 => {
                let pg = PgId(u16::try_from(r.u64()?).ok()?);
                let epoch = PgEpoch(r.u64()?);
                match kind {
                    12 => Record::Freeze { pg, epoch },
                    13 => Record::Thaw { pg, epoch },
                    14 => Record::Release { pg, epoch },
                    _ => Record::Discard { pg, epoch },
                }
            }
            15 => {
                let (inode, chunk, n) = (inode(r)?, ChunkIndex(r.u32()?), r.u32()? as usize);
                if n > MOVES_PER_RECORD_MAX {
                    return None;
                }
                let mut moves = Vec::with_capacity(n);
                for _ in 0..n {
                    let m = BlockMove { from: r.u32()?, to: r.u32()?, blocks: r.u32()? };
                    m.from.checked_add(m.blocks)?;
                    m.to.checked_add(m.blocks)?;
                    moves.push(m);
                }
                Record::Relocate { inode, chunk, moves }
            }
            18 => Record::Node { node: NodeId(r.u32()?) },
            19 => r.u64().map(|_unused| Record::ForgetEmptyScopes)?,
            20 => {
                let epoch = PgEpoch(r.u64()?);
                let (pg, n) = (PgId(u16::try_from(r.u32()?).ok()?), r.u32()? as usize);
                if n > WINDOW_PAGE {
                    return None;
                }
                let mut entries = Vec::with_capacity(n);
                for _ in 0..n {
                    entries.push(get_window_entry(r)?);
                }
                Record::Windows { pg, epoch, entries }
            }
            22 => {
                let (inode, chunk, n) = (inode(r)?, ChunkIndex(r.u32()?), r.u16()?);
                let (pinned, left) = (r.u8()?, r.u8()?);
                let g = generation(r)?;
                let pin = match pinned {
                    0 if g == Generation(0) => None,
                    1 => Some(g),
                    _ => return None,
                };
                let pins_left = match left {
                    255 => None,
                    n => Some((0..n).map(|_| generation(r)).collect::<Option<Vec<_>>>()?),
                };
                let windows = match r.u32()? {
                    u32::MAX => None,
                    n if n as usize > COPY_WINDOW_ENTRIES_MAX => return None,
                    n => Some((0..n).map(|_| get_window_entry(r)).collect::<Option<Vec<_>>>()?),
                };
                let extents = (0..n).map(|_| Extent::decode(r)).collect::<Option<Vec<Extent>>>()?;
                ExtentList(extents.clone()).is_well_formed().then_some(())?;
                Record::CopyList(CopyList { inode, chunk, pin, extents, pins_left, windows })
            }
            23 => {
                let Scope { inode, pg } = get_scope(r)?;
                let (min_generation, layout, content) =
                    (generation(r)?, LayoutVersion(r.u64()?), ContentId(r.u64()?));
                let (seals, written_end_offsets) = (r.u32()?, r.u32()?);
                if seals as usize > SEALS_PER_INODE_MAX + 1 || written_end_offsets > 16 {
                    return None;
                }
                let mut list = |n: u32| -> Option<Vec<(Generation, u64)>> {
                    (0..n).map(|_| Some((generation(r)?, r.u64()?))).collect()
                };
                let (seals, written_end_offsets) = (list(seals)?, list(written_end_offsets)?);
                let state = CopiedInodeState {
                    inode,
                    min_generation,
                    layout,
                    content,
                    seals,
                    written_end_offsets,
                };
                Record::CopyScope { pg, state }
            }
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_past_the_last_block_number_is_no_record() {
        for (from, to) in [(u32::MAX, 1), (1, u32::MAX)] {
            let moves = vec![BlockMove { from, to, blocks: 2 }];
            let record = Record::Relocate { inode: InodeId(1), chunk: ChunkIndex(0), moves };
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            assert_eq!(Record::decode(&mut Reader::new(&bytes)), None);
        }
    }

    #[test]
    fn every_record_round_trips_and_no_truncation_decodes() {
        let (inode, chunk, generation) = (InodeId(7), ChunkIndex(3), Generation(5));
        let (pg, scope) = (PgId(6), Scope { inode, pg: PgId(6) });
        let runs = vec![BlockRun { start: 9, blocks: 2 }, BlockRun { start: 90, blocks: 1 }];
        let crcs: Box<[u32]> = [1, 2, 3].into();
        let all = vec![
            Record::Write(WriteRecord {
                inode,
                chunk,
                offset: 4000,
                len: 5000,
                generation,
                session: SessionId(8),
                sequence: Sequence(9),
                answered_below: Sequence(2),
                in_journal: true,
                runs: runs.clone(),
                crcs: crcs.clone(),
            }),
            Record::Fill(FillRecord {
                inode,
                chunk,
                first_block: 1021,
                content: ContentId(4),
                tail: 77,
                runs,
                crcs,
            }),
            Record::Seal { scope, generation },
            Record::FlushDone {
                pg,
                done: FlushDone {
                    inode,
                    generation,
                    content: ContentId(1),
                    old_content: ContentId(2),
                    valid_bytes: 3,
                    old_valid_bytes: 4,
                },
            },
            Record::FlushAborted { scope, generation },
            Record::Layout {
                scope,
                version: LayoutVersion(1),
                content: ContentId(2),
                valid_bytes: 3,
                truncates: vec![PendingTruncate { generation, at: 5 }],
            },
            Record::MinGeneration { scope, min_generation: generation },
            Record::DropInode { scope },
            Record::EvictChunk { inode, chunk },
            Record::EvictInode { inode },
            Record::EvictAll,
            Record::Freeze { pg: PgId(1), epoch: PgEpoch(2) },
            Record::Thaw { pg: PgId(1), epoch: PgEpoch(2) },
            Record::Release { pg: PgId(1), epoch: PgEpoch(2) },
            Record::Relocate { inode, chunk, moves: vec![BlockMove { from: 1, to: 2, blocks: 3 }] },
            Record::Node { node: NodeId(3) },
            Record::ForgetEmptyScopes,
            Record::Windows {
                pg: PgId(1),
                epoch: PgEpoch(2),
                entries: vec![DedupEntry {
                    session: SessionId(2),
                    answered_below_sequence: Sequence(3),
                    sequence: Sequence(4),
                    generation,
                    inode,
                    chunk,
                }],
            },
            Record::Discard { pg: PgId(1), epoch: PgEpoch(2) },
            Record::CopyList(CopyList {
                inode,
                chunk,
                pin: Some(generation),
                extents: vec![Extent {
                    first: 3,
                    tail: 4096,
                    device_block: 77,
                    origin: crate::extent::Origin::Dirty(generation),
                    crcs: [4, 5].into(),
                }],
                pins_left: Some(vec![generation]),
                windows: Some(Vec::new()),
            }),
            Record::CopyScope {
                pg,
                state: CopiedInodeState {
                    inode,
                    min_generation: generation,
                    layout: LayoutVersion(1),
                    content: ContentId(2),
                    seals: vec![(generation, 3)],
                    written_end_offsets: vec![(generation, 4)],
                },
            },
        ];
        for (number, record) in (1..16).chain(18..).zip(&all) {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            assert_eq!(record.kind(), number, "numbers are part of the format");
            assert_eq!(bytes.len() % 8, 0);
            let mut r = Reader::new(&bytes);
            assert_eq!(Record::decode(&mut r).as_ref(), Some(record));
            assert!(r.is_empty());
            for len in 0..bytes.len() {
                assert!(Record::decode(&mut Reader::new(&bytes[..len])).is_none());
            }
        }
    }
}
