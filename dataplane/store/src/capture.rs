//! The contents of a checkpoint: the index as a byte stream, divided into pages with checksums.
//!
//! The stream is the exact state at the moment when [`Capture`] began, but it is written piece by
//! piece while the store works. The old state of an entry that changes before the stream has it is
//! saved first. At most one MiB waits, plus what one batch of records can change.

use crate::codec::{Put, Reader};
use crate::device::AlignedBuf;
use crate::extent::{Extent, ExtentList};
use crate::geometry::FORMAT_VERSION;
use crate::index::{Chunk, ChunkKey, Index, Inode, InodeExtra, Pin};
use crate::types::{BLOCK, Scope};
use crate::window::{AppliedWrite, DedupWindow};
use ebb_dataplane_protocol::{
    ChunkIndex, ContentId, Generation, InodeId, LayoutVersion, NodeId, PgEpoch, PgId, Sequence,
    SessionId, crc32c,
};
use std::ops::Bound;

const MAGIC: u32 = u32::from_le_bytes(*b"EBBC");
/// Size in bytes of a checkpoint page: one block of the device.
pub(crate) const PAGE_BYTES: usize = BLOCK;
/// Size in bytes of the header of a checkpoint page.
pub(crate) const PAGE_HEADER_BYTES: usize = 64;
const PAGE_PAYLOAD_BYTES: usize = PAGE_BYTES - PAGE_HEADER_BYTES;
/// The maximum, and default, number of checkpoint pages in one device write (1 MiB).
pub(crate) const PAGES_PER_WRITE: usize = 256;

/// Size in bytes of an inode's entry in a checkpoint, without its variable-length lists. The next
/// constants give the sizes of the other entries.
pub(crate) const ENCODED_INODE_BYTES: usize = 40;
pub(crate) const ENCODED_SESSION_BYTES: usize = 32;
/// Size in bytes, in a checkpoint, of the entry of one applied write that a session keeps for
/// detecting duplicates.
pub(crate) const APPLIED_WRITE_BYTES: usize = 30;
const CHUNK_BYTES: usize = 24;
const PIN_BYTES: usize = 16;
const GLOBAL_STATE_BYTES: usize = 32;
const PG_BYTES: usize = 24;

/// Returns the bytes that a chunk takes in a checkpoint for its header and its pinned extents, that
/// is, without its current extents.
pub(crate) fn chunk_overhead_bytes(c: &Chunk) -> usize {
    let list = |l: &ExtentList| l.0.iter().map(Extent::encoded_len).sum::<usize>();
    CHUNK_BYTES + c.pins.iter().map(|p| PIN_BYTES + list(&p.extents)).sum::<usize>()
}

/// Returns how many bytes of index entries fit into a checkpoint area of size `bytes`, leaving room
/// for the state of `pgs` placement groups and one spare page.
pub(crate) fn capacity(bytes: u64, pgs: usize) -> u64 {
    let pages = bytes / PAGE_BYTES as u64;
    (pages * PAGE_PAYLOAD_BYTES as u64)
        .saturating_sub((GLOBAL_STATE_BYTES + pgs * PG_BYTES) as u64 + PAGE_PAYLOAD_BYTES as u64)
}

#[derive(Clone, Copy, Debug)]
enum Cursor {
    Inodes(Option<Scope>),
    Chunks(Option<ChunkKey>),
    Sessions(Option<SessionId>),
    End,
}

/// The state of serialising the index into a checkpoint.
#[derive(Debug)]
pub(crate) struct Capture {
    pub(crate) checkpoint_number: u64,
    store: u128,
    cursor: Cursor,
    pub(crate) unwritten_bytes: Vec<u8>,
    next_page: u32,
    pages_per_write: usize,
}

impl Capture {
    fn new(number: u64, store: u128, pages_per_write: usize) -> Self {
        let (cursor, out) = (Cursor::Inodes(None), Vec::new());
        Self {
            checkpoint_number: number,
            store,
            cursor,
            unwritten_bytes: out,
            next_page: 0,
            pages_per_write,
        }
    }

    pub(crate) fn encode_inode(&mut self, id: Scope, i: &Inode) {
        let o = &mut self.unwritten_bytes;
        o.u8(1);
        o.u8(i.seals().len() as u8);
        o.u8(i.marks().len() as u8);
        o.u8(0);
        o.u32(u32::from(id.pg.0));
        o.u64(id.inode.0);
        o.u64(i.min_generation.0);
        o.u64(i.layout.0);
        o.u64(i.content().0);
        for (g, v) in i.seals().iter().chain(i.marks()) {
            o.u64(g.0);
            o.u64(*v);
        }
    }

    pub(crate) fn encode_chunk(&mut self, key: ChunkKey, c: &Chunk) {
        let o = &mut self.unwritten_bytes;
        let start = o.len();
        o.u8(2);
        o.u8(c.pins.len() as u8);
        o.u16(c.extents.0.len() as u16);
        o.u32(key.1.0);
        o.u64(key.0.0);
        o.u64(0);
        c.extents.0.iter().for_each(|e| e.encode(o));
        for p in &c.pins {
            o.u64(p.generation.0);
            o.u64(p.extents.0.len() as u64);
            p.extents.0.iter().for_each(|e| e.encode(o));
        }
        let extents: usize = c.extents.0.iter().map(Extent::encoded_len).sum();
        assert_eq!(o.len() - start, chunk_overhead_bytes(c) + extents, "the size counter is right");
    }

    pub(crate) fn encode_session(&mut self, id: SessionId, w: &DedupWindow) {
        let o = &mut self.unwritten_bytes;
        o.u8(3);
        o.u8(0);
        o.u16(0);
        o.u32(w.applied_writes.len() as u32);
        o.u64(id.0);
        o.u64(w.answered_below.0);
        o.u64(w.last_used_in_batch);
        for a in &w.applied_writes {
            o.u64(a.sequence);
            o.u64(a.generation.0);
            o.u16(a.pg.0);
            o.u64(a.inode.0);
            o.u32(a.chunk.0);
        }
    }

    fn encode_global_state(&mut self, index: &Index) {
        let o = &mut self.unwritten_bytes;
        o.u8(4);
        o.u8(0);
        o.u16(index.pgs.len() as u16);
        o.u32(index.node.0);
        o.u64(0);
        o.u64(0);
        o.u64(0);
        for pg in &index.pgs {
            o.u64(u64::from(pg.frozen.is_some()));
            o.u64(pg.frozen.map_or(0, |e| e.0));
            o.u64(pg.windows_taken_in_epoch.0);
        }
    }

    /// Packs the serialised index bytes into the pages of the next device write. A partly full page
    /// is made only if `end` says that the whole index is serialised.
    fn take_pages(&mut self, end: bool) -> Option<AlignedBuf> {
        let full = (self.unwritten_bytes.len() / PAGE_PAYLOAD_BYTES).min(self.pages_per_write);
        let take = if full < self.pages_per_write && end {
            self.unwritten_bytes.len()
        } else {
            full * PAGE_PAYLOAD_BYTES
        };
        if take == 0 {
            return None;
        }
        let stream: Vec<u8> = self.unwritten_bytes.drain(..take).collect();
        let mut bytes = AlignedBuf::zeroed(take.div_ceil(PAGE_PAYLOAD_BYTES) * PAGE_BYTES);
        for (i, payload) in stream.chunks(PAGE_PAYLOAD_BYTES).enumerate() {
            let at = i * PAGE_BYTES;
            let mut h = Vec::with_capacity(PAGE_HEADER_BYTES);
            h.u32(MAGIC);
            h.u32(FORMAT_VERSION);
            h.u128(self.store);
            h.u64(self.checkpoint_number);
            h.u32(self.next_page);
            h.u32(payload.len() as u32);
            h.u32(crc32c(payload));
            h.resize(PAGE_HEADER_BYTES - 4, 0);
            let crc = crc32c(&h);
            h.u32(crc);
            bytes[at..at + PAGE_HEADER_BYTES].copy_from_slice(&h);
            bytes[at + PAGE_HEADER_BYTES..][..payload.len()].copy_from_slice(payload);
            assert!(
                page_payload(&bytes[at..], self.store, self.checkpoint_number, self.next_page)
                    .is_ok()
            );
            self.next_page += 1;
        }
        Some(bytes)
    }
}

/// Verifies a checkpoint page's header and checksums, and returns its payload.
pub(crate) fn page_payload(
    page: &[u8],
    store: u128,
    number: u64,
    index: u32,
) -> Result<&[u8], &'static str> {
    let header = page.get(..PAGE_HEADER_BYTES).ok_or("short page")?;
    let mut r = Reader::new(header);
    let (magic, version, id) = (r.u32(), r.u32(), r.u128());
    if magic != Some(MAGIC) || version != Some(FORMAT_VERSION) {
        return Err("not a checkpoint page");
    }
    let stored = u32::from_le_bytes(header[60..].try_into().expect("four bytes"));
    if crc32c(&header[..60]) != stored {
        return Err("header checksum");
    }
    if (id, r.u64(), r.u32()) != (Some(store), Some(number), Some(index)) {
        return Err("page of another checkpoint or place");
    }
    let (len, crc) = (r.u32().unwrap_or(0) as usize, r.u32());
    let payload =
        page.get(PAGE_HEADER_BYTES..PAGE_HEADER_BYTES.saturating_add(len)).ok_or("short page")?;
    if Some(crc32c(payload)) != crc {
        return Err("payload checksum");
    }
    Ok(payload)
}

impl Index {
    /// Starts to serialise the current state of the index as checkpoint `number`.
    pub(crate) fn begin_capture(&mut self, number: u64, store: u128) {
        let mut capture = Capture::new(number, store, self.pages_per_write);
        capture.encode_global_state(self);
        self.capture = Some(capture);
    }

    /// Returns the next checkpoint pages to write, or `None` if the whole index is written.
    pub(crate) fn capture_next(&mut self) -> Option<AlignedBuf> {
        let mut capture = self.capture.take()?;
        let mut budget = 65_536;
        while capture.unwritten_bytes.len() < capture.pages_per_write * PAGE_PAYLOAD_BYTES
            && budget > 0
        {
            budget -= 1;
            if !self.capture_entry(&mut capture) {
                break;
            }
        }
        let end = matches!(capture.cursor, Cursor::End);
        let mut bytes = capture.take_pages(end);
        while bytes.is_none() && !matches!(capture.cursor, Cursor::End) {
            // There is no full page yet, because the entries visited were already saved when they
            // changed. Go on, since returning `None` would end the checkpoint.
            self.capture_entry(&mut capture);
            bytes = capture.take_pages(matches!(capture.cursor, Cursor::End));
        }
        self.capture = Some(capture);
        bytes
    }

    /// Serialises the index entry at the checkpoint's cursor, unless it is saved already, and
    /// advances the cursor. Returns `false` after the last entry.
    fn capture_entry(&mut self, c: &mut Capture) -> bool {
        fn after<K>(last: Option<K>) -> (Bound<K>, Bound<K>) {
            (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
        }
        match c.cursor {
            Cursor::Inodes(last) => match self.inodes.range_mut(after(last)).next() {
                Some((k, v)) => {
                    if v.saved_in_checkpoint != c.checkpoint_number {
                        c.encode_inode(*k, v);
                        v.saved_in_checkpoint = c.checkpoint_number;
                    }
                    c.cursor = Cursor::Inodes(Some(*k));
                }
                None => c.cursor = Cursor::Chunks(None),
            },
            Cursor::Chunks(last) => match self.chunks.range_mut(after(last)).next() {
                Some((k, v)) => {
                    if v.saved_in_checkpoint != c.checkpoint_number {
                        c.encode_chunk(*k, v);
                        v.saved_in_checkpoint = c.checkpoint_number;
                    }
                    c.cursor = Cursor::Chunks(Some(*k));
                }
                None => c.cursor = Cursor::Sessions(None),
            },
            Cursor::Sessions(last) => match self.sessions.range_mut(after(last)).next() {
                Some((k, v)) => {
                    if v.saved_in_checkpoint != c.checkpoint_number {
                        c.encode_session(*k, v);
                        v.saved_in_checkpoint = c.checkpoint_number;
                    }
                    c.cursor = Cursor::Sessions(Some(*k));
                }
                None => c.cursor = Cursor::End,
            },
            Cursor::End => return false,
        }
        true
    }

    /// Decodes one checkpoint entry and adds it to the index; entries may come in any order.
    /// Returns `None` if the entry is invalid or incomplete.
    pub(crate) fn load_entry(&mut self, r: &mut Reader<'_>) -> Option<()> {
        match r.u8()? {
            1 => {
                let (seals, marks) = (r.u8()?, r.u8()?);
                (r.u8()? == 0).then_some(())?;
                let pg = PgId(u16::try_from(r.u32()?).ok()?);
                (usize::from(pg.0) < self.pgs.len()).then_some(())?;
                let id = Scope { inode: InodeId(r.u64()?), pg };
                let (min_generation, layout, content) =
                    (Generation(r.u64()?), LayoutVersion(r.u64()?), ContentId(r.u64()?));
                let mut list = |n: u8| -> Option<Vec<(Generation, u64)>> {
                    (0..n).map(|_| Some((Generation(r.u64()?), r.u64()?))).collect()
                };
                let extra = InodeExtra { seals: list(seals)?, marks: list(marks)? };
                self.change_seals_and_marks(id, |x| *x = extra);
                let inode = self.inode_mut(id);
                (inode.min_generation, inode.layout) = (min_generation, layout);
                self.raise_content_id(id, content);
            }
            2 => {
                let (pins, extents, chunk) = (r.u8()?, r.u16()?, ChunkIndex(r.u32()?));
                let inode = InodeId(r.u64()?);
                (r.u64()? == 0).then_some(())?;
                let list = |r: &mut Reader<'_>, n: u64| -> Option<ExtentList> {
                    let l = (0..n).map(|_| Extent::decode(r)).collect::<Option<Vec<_>>>()?;
                    let l = ExtentList(l);
                    l.is_well_formed().then_some(l)
                };
                let mut c = Chunk { extents: list(r, u64::from(extents))?, ..Chunk::default() };
                for _ in 0..pins {
                    let generation = Generation(r.u64()?);
                    let n = r.u64()?;
                    c.pins.push(Pin { generation, extents: list(r, n)? });
                }
                self.load_chunk((inode, chunk), c).then_some(())?;
            }
            3 => {
                (r.u8()? == 0 && r.u16()? == 0).then_some(())?;
                let n = r.u32()?;
                let (id, below, used) = (SessionId(r.u64()?), Sequence(r.u64()?), r.u64()?);
                let groups = self.pgs.len();
                let mut entry = || {
                    let (sequence, generation) = (r.u64()?, Generation(r.u64()?));
                    let pg = PgId(r.u16()?);
                    let (inode, chunk) = (InodeId(r.u64()?), ChunkIndex(r.u32()?));
                    let known = usize::from(pg.0) < groups;
                    known.then_some(AppliedWrite { sequence, generation, pg, inode, chunk })
                };
                let applied = (0..n).map(|_| entry()).collect::<Option<Vec<_>>>()?;
                let ascending = applied.windows(2).all(|w| w[0].sequence < w[1].sequence);
                ascending.then_some(())?;
                self.session_mut(id, |w| {
                    (w.answered_below, w.last_used_in_batch, w.applied_writes) =
                        (below, used, applied)
                });
            }
            4 => {
                (r.u8()? == 0).then_some(())?;
                let n = usize::from(r.u16()?);
                self.node = NodeId(r.u32()?);
                let _unused = r.u64()?;
                (r.u64()? == 0 && r.u64()? == 0 && n == self.pgs.len()).then_some(())?;
                for pg in &mut self.pgs {
                    let (frozen, epoch) = (r.u64()?, PgEpoch(r.u64()?));
                    pg.frozen = (frozen == 1).then_some(epoch);
                    pg.windows_taken_in_epoch = PgEpoch(r.u64()?);
                }
            }
            _ => return None,
        }
        Some(())
    }
}

/// Returns the pages of the checkpoint of an empty store.
pub(crate) fn empty_checkpoint(number: u64, store: u128, index: &Index) -> AlignedBuf {
    let mut c = Capture::new(number, store, PAGES_PER_WRITE);
    c.encode_global_state(index);
    c.take_pages(true).unwrap_or_else(|| AlignedBuf::zeroed(BLOCK))
}
