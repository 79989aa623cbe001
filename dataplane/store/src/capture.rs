//! Encodes and decodes a checkpoint: the store's index as a byte stream, divided into pages with
//! checksums.
//!
//! A checkpoint has the exact state of the index at the moment when its [`CheckpointEncoder`] was
//! created, although the store keeps working while the pages are written. For that, an index entry
//! that is about to change, and is not encoded yet, is encoded first. The encoded bytes wait in
//! memory for their device write. While more than 8 MiB of them wait
//! (`CHECKPOINT_BACKLOG_BYTES_MAX`), the store starts no new journal batch.

use crate::codec::{LittleEndianReader, PutLittleEndian};
use crate::device::AlignedBuf;
use crate::extent::{ChunkExtent, ExtentList};
use crate::geometry::FORMAT_VERSION;
use crate::index::{ChunkKey, InodeIndexEntry, StoreIndex, UnflushedWriteGenerations};
use crate::index_chunks::{ChunkIndexEntry, ExtentsPinnedForFlush};
use crate::types::{BLOCK_SIZE, FileScopeInPg};
use crate::window::{DedupWindow, DedupWindowEntry};
use ebb_dataplane_protocol::{
    ChunkIndex, ContentId, Generation, InodeId, LayoutVersion, NodeId, PgEpoch, PgId, Sequence,
    SessionId, crc32c,
};
use std::ops::Bound;

const MAGIC: u32 = u32::from_le_bytes(*b"EBBC");
/// Size in bytes of a checkpoint page: one block of the device.
pub(crate) const CHECKPOINT_PAGE_BYTES: usize = BLOCK_SIZE;
/// Size in bytes of the header of a checkpoint page.
pub(crate) const CHECKPOINT_PAGE_HEADER_BYTES: usize = 64;
const CHECKPOINT_PAGE_PAYLOAD_BYTES: usize = CHECKPOINT_PAGE_BYTES - CHECKPOINT_PAGE_HEADER_BYTES;
/// The maximum, and default, number of checkpoint pages in one device write (1 MiB).
pub(crate) const CHECKPOINT_PAGES_PER_WRITE: usize = 256;

/// Size in bytes of an inode's entry in a checkpoint, without the entry's variable-length lists.
pub(crate) const ENCODED_INODE_BYTES: usize = 40;
pub(crate) const ENCODED_DEDUP_WINDOW_BYTES: usize = 32;
/// Size in bytes of one deduplication entry in a checkpoint. Such an entry records one applied
/// write, so that the store recognises a retry of that write.
pub(crate) const ENCODED_DEDUP_ENTRY_BYTES: usize = 30;
const ENCODED_CHUNK_HEADER_BYTES: usize = 24;
const ENCODED_PINNED_LIST_HEADER_BYTES: usize = 16;
const ENCODED_INDEX_HEADER_BYTES: usize = 32;
const ENCODED_PG_STATE_BYTES: usize = 24;

/// Returns the checkpoint bytes of a chunk's entry header, plus those of the extent lists that are
/// kept for running flushes to S3. The chunk's current extents (`c.extents`) are not included.
pub(crate) fn encoded_chunk_overhead_bytes(c: &ChunkIndexEntry) -> usize {
    let list = |l: &ExtentList| l.0.iter().map(ChunkExtent::encoded_len).sum::<usize>();
    ENCODED_CHUNK_HEADER_BYTES
        + c.pinned_for_flush
            .iter()
            .map(|p| ENCODED_PINNED_LIST_HEADER_BYTES + list(&p.extents))
            .sum::<usize>()
}

/// Returns how many bytes of index entries a checkpoint can hold, if the device region reserved for
/// it has the size `area_bytes`. The result leaves room for the state of `pg_count` placement
/// groups, and for one spare page.
pub(crate) fn usable_bytes_of_checkpoint_area(area_bytes: u64, pg_count: usize) -> u64 {
    let pages = area_bytes / CHECKPOINT_PAGE_BYTES as u64;
    (pages * CHECKPOINT_PAGE_PAYLOAD_BYTES as u64).saturating_sub(
        (ENCODED_INDEX_HEADER_BYTES + pg_count * ENCODED_PG_STATE_BYTES) as u64
            + CHECKPOINT_PAGE_PAYLOAD_BYTES as u64,
    )
}

#[derive(Clone, Copy, Debug)]
enum IndexScanCursor {
    Inodes(Option<FileScopeInPg>),
    Chunks(Option<ChunkKey>),
    Sessions(Option<SessionId>),
    End,
}

/// The state of serialising the index into a checkpoint.
#[derive(Debug)]
pub(crate) struct CheckpointEncoder {
    pub(crate) checkpoint_number: u64,
    store_id: u128,
    index_cursor: IndexScanCursor,
    pub(crate) unwritten_encoded_bytes: Vec<u8>,
    next_page_index: u32,
    pages_per_device_write: usize,
}

impl CheckpointEncoder {
    fn new(checkpoint_number: u64, store_id: u128, pages_per_device_write: usize) -> Self {
        let (index_cursor, out) = (IndexScanCursor::Inodes(None), Vec::new());
        Self {
            checkpoint_number,
            store_id,
            index_cursor,
            unwritten_encoded_bytes: out,
            next_page_index: 0,
            pages_per_device_write,
        }
    }

    pub(crate) fn encode_inode_entry(&mut self, scope: FileScopeInPg, i: &InodeIndexEntry) {
        let o = &mut self.unwritten_encoded_bytes;
        o.put_u8(1);
        o.put_u8(i.end_offset_by_sealed_generation().len() as u8);
        o.put_u8(i.written_end_offset_by_generation().len() as u8);
        o.put_u8(0);
        o.put_u32(u32::from(scope.pg.0));
        o.put_u64(scope.inode.0);
        o.put_u64(i.min_writable_generation.0);
        o.put_u64(i.layout_version.0);
        o.put_u64(i.clean_data_content_id().0);
        for (g, v) in
            i.end_offset_by_sealed_generation().iter().chain(i.written_end_offset_by_generation())
        {
            o.put_u64(g.0);
            o.put_u64(*v);
        }
    }

    pub(crate) fn encode_chunk_entry(&mut self, key: ChunkKey, c: &ChunkIndexEntry) {
        let o = &mut self.unwritten_encoded_bytes;
        let start = o.len();
        o.put_u8(2);
        o.put_u8(c.pinned_for_flush.len() as u8);
        o.put_u16(c.extents.0.len() as u16);
        o.put_u32(key.1.0);
        o.put_u64(key.0.0);
        o.put_u64(0);
        c.extents.0.iter().for_each(|e| e.encode(o));
        for p in &c.pinned_for_flush {
            o.put_u64(p.sealed_generation.0);
            o.put_u64(p.extents.0.len() as u64);
            p.extents.0.iter().for_each(|e| e.encode(o));
        }
        let extents: usize = c.extents.0.iter().map(ChunkExtent::encoded_len).sum();
        assert_eq!(
            o.len() - start,
            encoded_chunk_overhead_bytes(c) + extents,
            "the size counter is right"
        );
    }

    pub(crate) fn encode_dedup_window(&mut self, id: SessionId, w: &DedupWindow) {
        let o = &mut self.unwritten_encoded_bytes;
        o.put_u8(3);
        o.put_u8(0);
        o.put_u16(0);
        o.put_u32(w.applied_writes.len() as u32);
        o.put_u64(id.0);
        o.put_u64(w.lowest_unanswered_sequence.0);
        o.put_u64(w.last_used_journal_batch_sequence);
        for a in &w.applied_writes {
            o.put_u64(a.request_sequence);
            o.put_u64(a.write_generation.0);
            o.put_u16(a.pg.0);
            o.put_u64(a.inode.0);
            o.put_u32(a.chunk.0);
        }
    }

    fn encode_index_header(&mut self, index: &StoreIndex) {
        let o = &mut self.unwritten_encoded_bytes;
        o.put_u8(4);
        o.put_u8(0);
        o.put_u16(index.pgs.len() as u16);
        o.put_u32(index.node_id.0);
        o.put_u64(0);
        o.put_u64(0);
        o.put_u64(0);
        for pg in &index.pgs {
            o.put_u64(u64::from(pg.writes_frozen_in_epoch.is_some()));
            o.put_u64(pg.writes_frozen_in_epoch.map_or(0, |e| e.0));
            o.put_u64(pg.dedup_entries_received_in_epoch.0);
        }
    }

    /// Packs the serialised index bytes into the pages of the next device write. A partly full page
    /// is made only if `is_index_encoded` says that the whole index is serialised.
    fn take_pages_to_write(&mut self, is_index_encoded: bool) -> Option<AlignedBuf> {
        let full = (self.unwritten_encoded_bytes.len() / CHECKPOINT_PAGE_PAYLOAD_BYTES)
            .min(self.pages_per_device_write);
        let take = if full < self.pages_per_device_write && is_index_encoded {
            self.unwritten_encoded_bytes.len()
        } else {
            full * CHECKPOINT_PAGE_PAYLOAD_BYTES
        };
        if take == 0 {
            return None;
        }
        let stream: Vec<u8> = self.unwritten_encoded_bytes.drain(..take).collect();
        let mut bytes = AlignedBuf::zeroed(
            take.div_ceil(CHECKPOINT_PAGE_PAYLOAD_BYTES) * CHECKPOINT_PAGE_BYTES,
        );
        for (i, payload) in stream.chunks(CHECKPOINT_PAGE_PAYLOAD_BYTES).enumerate() {
            let at = i * CHECKPOINT_PAGE_BYTES;
            let mut h = Vec::with_capacity(CHECKPOINT_PAGE_HEADER_BYTES);
            h.put_u32(MAGIC);
            h.put_u32(FORMAT_VERSION);
            h.put_u128(self.store_id);
            h.put_u64(self.checkpoint_number);
            h.put_u32(self.next_page_index);
            h.put_u32(payload.len() as u32);
            h.put_u32(crc32c(payload));
            h.resize(CHECKPOINT_PAGE_HEADER_BYTES - 4, 0);
            let crc = crc32c(&h);
            h.put_u32(crc);
            bytes[at..at + CHECKPOINT_PAGE_HEADER_BYTES].copy_from_slice(&h);
            bytes[at + CHECKPOINT_PAGE_HEADER_BYTES..][..payload.len()].copy_from_slice(payload);
            assert!(
                decode_checkpoint_page(
                    &bytes[at..],
                    self.store_id,
                    self.checkpoint_number,
                    self.next_page_index
                )
                .is_ok()
            );
            self.next_page_index += 1;
        }
        Some(bytes)
    }
}

/// Verifies a checkpoint page's header and checksums, and returns its payload.
pub(crate) fn decode_checkpoint_page(
    page: &[u8],
    store_id: u128,
    checkpoint_number: u64,
    index: u32,
) -> Result<&[u8], &'static str> {
    let header = page.get(..CHECKPOINT_PAGE_HEADER_BYTES).ok_or("short page")?;
    let mut r = LittleEndianReader::new(header);
    let (magic, version, id) = (r.read_u32(), r.read_u32(), r.read_u128());
    if magic != Some(MAGIC) || version != Some(FORMAT_VERSION) {
        return Err("not a checkpoint page");
    }
    let stored = u32::from_le_bytes(header[60..].try_into().expect("four bytes"));
    if crc32c(&header[..60]) != stored {
        return Err("header checksum");
    }
    if (id, r.read_u64(), r.read_u32()) != (Some(store_id), Some(checkpoint_number), Some(index)) {
        return Err("page of another checkpoint or place");
    }
    let (len, crc) = (r.read_u32().unwrap_or(0) as usize, r.read_u32());
    let payload = page
        .get(CHECKPOINT_PAGE_HEADER_BYTES..CHECKPOINT_PAGE_HEADER_BYTES.saturating_add(len))
        .ok_or("short page")?;
    if Some(crc32c(payload)) != crc {
        return Err("payload checksum");
    }
    Ok(payload)
}

impl StoreIndex {
    /// Starts to serialise the current state of the index as the checkpoint with
    /// `checkpoint_number`.
    pub(crate) fn begin_checkpoint_encoding(&mut self, checkpoint_number: u64, store_id: u128) {
        let mut encoder =
            CheckpointEncoder::new(checkpoint_number, store_id, self.checkpoint_pages_per_write);
        encoder.encode_index_header(self);
        self.checkpoint_encoder = Some(encoder);
    }

    /// Returns the next checkpoint pages to write, or `None` if the whole index is written.
    pub(crate) fn encode_next_checkpoint_pages(&mut self) -> Option<AlignedBuf> {
        let mut encoder = self.checkpoint_encoder.take()?;
        let mut budget = 65_536;
        while encoder.unwritten_encoded_bytes.len()
            < encoder.pages_per_device_write * CHECKPOINT_PAGE_PAYLOAD_BYTES
            && budget > 0
        {
            budget -= 1;
            if !self.encode_next_checkpoint_entry(&mut encoder) {
                break;
            }
        }
        let end = matches!(encoder.index_cursor, IndexScanCursor::End);
        let mut bytes = encoder.take_pages_to_write(end);
        while bytes.is_none() && !matches!(encoder.index_cursor, IndexScanCursor::End) {
            // An index entry that changes during a checkpoint is encoded ahead of the scan, and the
            // scan then skips it. So the loop above can use up its budget without filling a page.
            // Keep scanning: returning `None` would end the checkpoint.
            self.encode_next_checkpoint_entry(&mut encoder);
            bytes =
                encoder.take_pages_to_write(matches!(encoder.index_cursor, IndexScanCursor::End));
        }
        self.checkpoint_encoder = Some(encoder);
        bytes
    }

    /// Advances the encoder's scan of the index by one entry, and encodes that entry unless the
    /// checkpoint already has it. Returns `false` if the scan has already ended.
    fn encode_next_checkpoint_entry(&mut self, c: &mut CheckpointEncoder) -> bool {
        fn key_range_after<K>(last: Option<K>) -> (Bound<K>, Bound<K>) {
            (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
        }
        match c.index_cursor {
            IndexScanCursor::Inodes(last) => {
                match self.entries_by_inode_and_pg.range_mut(key_range_after(last)).next() {
                    Some((k, v)) => {
                        if v.encoded_in_checkpoint_number != c.checkpoint_number {
                            c.encode_inode_entry(*k, v);
                            v.encoded_in_checkpoint_number = c.checkpoint_number;
                        }
                        c.index_cursor = IndexScanCursor::Inodes(Some(*k));
                    }
                    None => c.index_cursor = IndexScanCursor::Chunks(None),
                }
            }
            IndexScanCursor::Chunks(last) => {
                match self.chunks.range_mut(key_range_after(last)).next() {
                    Some((k, v)) => {
                        if v.encoded_in_checkpoint_number != c.checkpoint_number {
                            c.encode_chunk_entry(*k, v);
                            v.encoded_in_checkpoint_number = c.checkpoint_number;
                        }
                        c.index_cursor = IndexScanCursor::Chunks(Some(*k));
                    }
                    None => c.index_cursor = IndexScanCursor::Sessions(None),
                }
            }
            IndexScanCursor::Sessions(last) => {
                match self.dedup_windows.range_mut(key_range_after(last)).next() {
                    Some((k, v)) => {
                        if v.encoded_in_checkpoint_number != c.checkpoint_number {
                            c.encode_dedup_window(*k, v);
                            v.encoded_in_checkpoint_number = c.checkpoint_number;
                        }
                        c.index_cursor = IndexScanCursor::Sessions(Some(*k));
                    }
                    None => c.index_cursor = IndexScanCursor::End,
                }
            }
            IndexScanCursor::End => return false,
        }
        true
    }

    /// Decodes one checkpoint entry and adds it to the index; entries may come in any order.
    /// Returns `None` if the entry is invalid or incomplete.
    pub(crate) fn load_checkpoint_entry(&mut self, r: &mut LittleEndianReader<'_>) -> Option<()> {
        match r.read_u8()? {
            1 => {
                let (sealed_end_count, written_end_count) = (r.read_u8()?, r.read_u8()?);
                (r.read_u8()? == 0).then_some(())?;
                let pg = PgId(u16::try_from(r.read_u32()?).ok()?);
                (usize::from(pg.0) < self.pgs.len()).then_some(())?;
                let id = FileScopeInPg { inode: InodeId(r.read_u64()?), pg };
                let (min_generation, layout, content) = (
                    Generation(r.read_u64()?),
                    LayoutVersion(r.read_u64()?),
                    ContentId(r.read_u64()?),
                );
                let mut list = |n: u8| -> Option<Vec<(Generation, u64)>> {
                    (0..n).map(|_| Some((Generation(r.read_u64()?), r.read_u64()?))).collect()
                };
                let extra = UnflushedWriteGenerations {
                    end_offset_by_sealed_generation: list(sealed_end_count)?,
                    written_end_offset_by_generation: list(written_end_count)?,
                };
                self.edit_unflushed_write_generations(id, |x| *x = extra);
                let inode = self.get_or_create_inode_entry(id);
                (inode.min_writable_generation, inode.layout_version) = (min_generation, layout);
                self.set_content_id_if_newer(id, content);
            }
            2 => {
                let (pins, extents, chunk) =
                    (r.read_u8()?, r.read_u16()?, ChunkIndex(r.read_u32()?));
                let inode = InodeId(r.read_u64()?);
                (r.read_u64()? == 0).then_some(())?;
                let list = |r: &mut LittleEndianReader<'_>, n: u64| -> Option<ExtentList> {
                    let l = (0..n).map(|_| ChunkExtent::decode(r)).collect::<Option<Vec<_>>>()?;
                    let l = ExtentList(l);
                    l.is_well_formed().then_some(l)
                };
                let mut c = ChunkIndexEntry {
                    extents: list(r, u64::from(extents))?,
                    ..ChunkIndexEntry::default()
                };
                for _ in 0..pins {
                    let sealed_generation = Generation(r.read_u64()?);
                    let n = r.read_u64()?;
                    c.pinned_for_flush
                        .push(ExtentsPinnedForFlush { sealed_generation, extents: list(r, n)? });
                }
                self.try_load_checkpointed_chunk((inode, chunk), c).then_some(())?;
            }
            3 => {
                (r.read_u8()? == 0 && r.read_u16()? == 0).then_some(())?;
                let n = r.read_u32()?;
                let (id, below, used) =
                    (SessionId(r.read_u64()?), Sequence(r.read_u64()?), r.read_u64()?);
                let groups = self.pgs.len();
                let mut entry = || {
                    let (request_sequence, write_generation) =
                        (r.read_u64()?, Generation(r.read_u64()?));
                    let pg = PgId(r.read_u16()?);
                    let (inode, chunk) = (InodeId(r.read_u64()?), ChunkIndex(r.read_u32()?));
                    let known = usize::from(pg.0) < groups;
                    known.then_some(DedupWindowEntry {
                        request_sequence,
                        write_generation,
                        pg,
                        inode,
                        chunk,
                    })
                };
                let applied = (0..n).map(|_| entry()).collect::<Option<Vec<_>>>()?;
                let ascending =
                    applied.windows(2).all(|w| w[0].request_sequence < w[1].request_sequence);
                ascending.then_some(())?;
                self.edit_dedup_window(id, |w| {
                    (
                        w.lowest_unanswered_sequence,
                        w.last_used_journal_batch_sequence,
                        w.applied_writes,
                    ) = (below, used, applied)
                });
            }
            4 => {
                (r.read_u8()? == 0).then_some(())?;
                let n = usize::from(r.read_u16()?);
                self.node_id = NodeId(r.read_u32()?);
                let _unused = r.read_u64()?;
                (r.read_u64()? == 0 && r.read_u64()? == 0 && n == self.pgs.len()).then_some(())?;
                for pg in &mut self.pgs {
                    let (frozen, epoch) = (r.read_u64()?, PgEpoch(r.read_u64()?));
                    pg.writes_frozen_in_epoch = (frozen == 1).then_some(epoch);
                    pg.dedup_entries_received_in_epoch = PgEpoch(r.read_u64()?);
                }
            }
            _ => return None,
        }
        Some(())
    }
}

/// Returns the pages of the checkpoint of an empty store.
pub(crate) fn encode_empty_checkpoint(
    checkpoint_number: u64,
    store_id: u128,
    index: &StoreIndex,
) -> AlignedBuf {
    let mut c = CheckpointEncoder::new(checkpoint_number, store_id, CHECKPOINT_PAGES_PER_WRITE);
    c.encode_index_header(index);
    c.take_pages_to_write(true).unwrap_or_else(|| AlignedBuf::zeroed(BLOCK_SIZE))
}
