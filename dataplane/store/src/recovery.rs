//! Formats a new device, and recovers the store from an existing one (docs/change/FORMAT.md §7).
//! This code uses blocking I/O, because it runs before the io_uring event loop starts.
//!
//! The device is synced before anything is read. A killed process may have left completed writes in
//! the device's cache, and what recovery reads must survive a power cut.

use crate::alloc::Allocator;
use crate::codec::LittleEndianReader;
use crate::device::{AlignedBuf, BlockingDeviceIo, DeviceWrite};
use crate::error::{FormatError, GeometryError, OpenError};
use crate::geometry::{Geometry, LEADING_SUPERBLOCK_AREA_BYTES, StoreIdentity};
use crate::index::StoreIndex;
use crate::journal::{
    BATCH_HEADER_BYTES, BatchHeader, JOURNAL_BATCH_PAGES_MAX, Journal, JournalPosition,
    contiguous_batch_start_position, decode_batch,
};
use crate::superblock::{Superblock, SuperblockReadResult, choose_superblock};
use crate::types::BLOCK_SIZE;
use ebb_dataplane_protocol::ClusterId;
use std::ops::Range;

/// The writes that create an empty store, in order. Sync before the last four (the superblocks) and
/// after them. The caller should preallocate the device with zeros; old contents do no harm.
pub fn plan_format_writes(
    geometry: Geometry,
    identity: StoreIdentity,
) -> Result<Vec<DeviceWrite>, GeometryError> {
    geometry.check()?;
    if identity.pg_count.total() == 0 {
        let (what, found, rule) = ("pg_count", 0, "at least 1");
        return Err(GeometryError::Bad { what, found, rule });
    }
    let index = StoreIndex::new(journal_blocks_of(&geometry), identity.node_id, identity.pg_count);
    let checkpoint_number = 1;
    let bytes =
        crate::capture::encode_empty_checkpoint(checkpoint_number, identity.store_id, &index);
    let superblock = Superblock {
        geometry,
        store_identity: identity,
        checkpoint_number,
        checkpoint_bytes: bytes.len() as u64,
        replay_start_page: 0,
        data_pages_before_replay_start: 0,
        first_batch_sequence_to_replay: 1,
        previous_batch_header_crc: 0,
        feature_bits: 0,
    };
    let mut out = vec![DeviceWrite { offset: geometry.checkpoint_area_byte_offset(1), bytes }];
    out.extend(
        geometry
            .superblock_offsets()
            .into_iter()
            .map(|offset| DeviceWrite { offset, bytes: superblock.encode() }),
    );
    Ok(out)
}

/// Creates an empty store on the device. Does the device writes that [`plan_format_writes`]
/// returns, with a sync before each superblock and a sync at the end.
pub fn format_device(
    device: &mut dyn BlockingDeviceIo,
    geometry: Geometry,
    identity: StoreIdentity,
) -> Result<(), FormatError> {
    let writes = plan_format_writes(geometry, identity)?;
    let superblocks = geometry.superblock_offsets();
    for w in &writes {
        if superblocks.contains(&w.offset) {
            device.sync()?;
        }
        device.write_at(w.offset, &w.bytes)?;
    }
    Ok(device.sync()?)
}

/// Reads the store's identity from the superblock, without recovering the store. The node id in the
/// result is that of the last checkpoint. A node id that was assigned since then is only in the
/// journal, and is known only after `Store::open`.
pub fn read_store_identity(device: &mut dyn BlockingDeviceIo) -> Result<StoreIdentity, OpenError> {
    Ok(read_superblocks(device)?.0.store_identity)
}

pub(crate) struct RecoveredStore {
    pub(crate) superblock: Superblock,
    pub(crate) superblock_copies_by_offset: Vec<(u64, SuperblockReadResult)>,
    pub(crate) index: StoreIndex,
    pub(crate) alloc: Allocator,
    pub(crate) journal: Journal,
    pub(crate) replayed_batch_count: u64,
}

fn io_error_with_context(doing: &'static str) -> impl Fn(std::io::Error) -> OpenError {
    move |source| OpenError::Io { doing, source }
}

fn journal_blocks_of(geometry: &Geometry) -> Range<u32> {
    let start = (geometry.journal_byte_offset() / BLOCK_SIZE as u64) as u32;
    start..start + (geometry.journal_bytes / BLOCK_SIZE as u64) as u32
}

fn read_superblocks(
    device: &mut dyn BlockingDeviceIo,
) -> Result<(Superblock, Vec<(u64, SuperblockReadResult)>), OpenError> {
    let len = device.len().map_err(io_error_with_context("asking for the device's length"))?;
    let mut buf = AlignedBuf::zeroed(BLOCK_SIZE);
    let mut read = |offset: u64| -> Result<SuperblockReadResult, OpenError> {
        if offset + BLOCK_SIZE as u64 > len {
            return Ok(SuperblockReadResult::Absent);
        }
        device.read_at(offset, &mut buf).map_err(io_error_with_context("reading a superblock"))?;
        Ok(Superblock::decode(&buf))
    };
    let mut copies = vec![
        (0, read(0)?),
        (LEADING_SUPERBLOCK_AREA_BYTES / 2, read(LEADING_SUPERBLOCK_AREA_BYTES / 2)?),
    ];
    // The last two superblock copies are at the end of the device. To find them, take the formatted
    // device size from one of the first two copies. If neither is valid, use the device's actual
    // length.
    let bytes = copies
        .iter()
        .find_map(|(_, c)| {
            if let SuperblockReadResult::Valid(s) = c {
                Some(s.geometry.device_bytes)
            } else {
                None
            }
        })
        .unwrap_or(len / BLOCK_SIZE as u64 * BLOCK_SIZE as u64);
    let probe = Geometry { device_bytes: bytes, journal_bytes: 0, checkpoint_area_bytes: 0 };
    if bytes > crate::geometry::TRAILING_SUPERBLOCK_AREA_BYTES {
        for offset in &probe.superblock_offsets()[2..] {
            copies.push((*offset, read(*offset)?));
        }
    }
    for (_, c) in &copies {
        if let SuperblockReadResult::Valid(s) = c
            && s.geometry.device_bytes > len
        {
            return Err(OpenError::Shorter { found: len, expected: s.geometry.device_bytes });
        }
    }
    let chosen = choose_superblock(&copies.iter().map(|c| c.1).collect::<Vec<_>>())?;
    Ok((chosen, copies))
}

/// Recovers the index from superblock, checkpoint and journal, and rebuilds the bitmap of used
/// blocks. Writes nothing to the device.
pub(crate) fn recover(
    device: &mut dyn BlockingDeviceIo,
    cluster: Option<ClusterId>,
) -> Result<RecoveredStore, OpenError> {
    device.sync().map_err(io_error_with_context("syncing writes of an earlier process"))?;
    let (superblock, copies) = read_superblocks(device)?;
    if let Some(expected) = cluster
        && expected != superblock.store_identity.cluster_id
    {
        return Err(OpenError::OtherCluster {
            found: superblock.store_identity.cluster_id,
            expected,
        });
    }
    let geometry = superblock.geometry;
    let identity = superblock.store_identity;
    let mut index =
        StoreIndex::new(journal_blocks_of(&geometry), identity.node_id, identity.pg_count);
    load_checkpoint(device, &superblock, &mut index)?;
    let (tail, position, replayed_batch_count) = replay_journal(device, &superblock, &mut index)?;
    index.runs_pending_free.clear();
    let journal = Journal::new(&geometry, identity.store_id, tail, position);
    let alloc = rebuild_allocator(&geometry, &index, &journal)?;
    Ok(RecoveredStore {
        superblock,
        superblock_copies_by_offset: copies,
        index,
        alloc,
        journal,
        replayed_batch_count,
    })
}

/// Rewrites the superblock copies that differ from the one that recovery chose. Each is made
/// durable before the next is written.
pub(crate) fn repair_superblocks(
    device: &mut dyn BlockingDeviceIo,
    recovered: &RecoveredStore,
) -> Result<(), OpenError> {
    for (offset, copy) in &recovered.superblock_copies_by_offset {
        if *copy != SuperblockReadResult::Valid(recovered.superblock) {
            let bytes = recovered.superblock.encode();
            device
                .write_at(*offset, &bytes)
                .map_err(io_error_with_context("repairing a superblock"))?;
            device.sync().map_err(io_error_with_context("repairing a superblock"))?;
        }
    }
    Ok(())
}

fn load_checkpoint(
    device: &mut dyn BlockingDeviceIo,
    superblock: &Superblock,
    index: &mut StoreIndex,
) -> Result<(), OpenError> {
    use crate::capture::{CHECKPOINT_PAGE_BYTES, decode_checkpoint_page};
    let number = superblock.checkpoint_number;
    let start = superblock.geometry.checkpoint_area_byte_offset((number % 2) as usize);
    let bad = |offset: u64, reason: &str| OpenError::Checkpoint {
        number,
        offset,
        reason: reason.to_owned(),
    };
    let mut buf = AlignedBuf::zeroed(1 << 20);
    // An encoded index entry may span several checkpoint pages. So `stream` collects the pages'
    // payloads, and keeps an incomplete entry at its end until more pages are read.
    let mut stream: Vec<u8> = Vec::new();
    let mut at = 0u64;
    let mut page = 0u32;
    while at < superblock.checkpoint_bytes {
        let len = (superblock.checkpoint_bytes - at).min(buf.len() as u64) as usize;
        device
            .read_at(start + at, &mut buf[..len])
            .map_err(io_error_with_context("reading the checkpoint"))?;
        for bytes in buf[..len].chunks(CHECKPOINT_PAGE_BYTES) {
            let payload =
                decode_checkpoint_page(bytes, superblock.store_identity.store_id, number, page)
                    .map_err(|reason| {
                        bad(start + u64::from(page) * CHECKPOINT_PAGE_BYTES as u64, reason)
                    })?;
            stream.extend_from_slice(payload);
            page += 1;
        }
        let mut done = 0usize;
        while done < stream.len() {
            let mut r = LittleEndianReader::new(&stream[done..]);
            if index.load_checkpoint_entry(&mut r).is_none() {
                break;
            }
            done = stream.len() - r.remaining();
        }
        stream.drain(..done);
        at += len as u64;
    }
    if stream.is_empty() && page > 0 { Ok(()) } else { Err(bad(start, "invalid entry")) }
}

/// Reads the journal during recovery, with read-ahead. Most batches are small, and reading them one
/// by one would wait for the device each time.
struct JournalReader<'a> {
    device: &'a mut dyn BlockingDeviceIo,
    geometry: Geometry,
    buf: AlignedBuf,
    /// The range of byte offsets, counted from the start of the journal, whose contents are in
    /// `buf`.
    buffered_journal_byte_range: Range<u64>,
}

impl<'a> JournalReader<'a> {
    fn new(device: &'a mut dyn BlockingDeviceIo, geometry: Geometry) -> Self {
        Self {
            device,
            geometry,
            buf: AlignedBuf::zeroed(JOURNAL_BATCH_PAGES_MAX as usize * BLOCK_SIZE),
            buffered_journal_byte_range: 0..0,
        }
    }

    /// Returns `pages` journal pages from page `first` on. The range must not exceed one batch's
    /// maximum size, or wrap around the journal's end.
    fn read_pages(&mut self, first: u32, pages: u32) -> Result<&[u8], OpenError> {
        let (start, len) = (u64::from(first) * BLOCK_SIZE as u64, pages as usize * BLOCK_SIZE);
        if start < self.buffered_journal_byte_range.start
            || start + len as u64 > self.buffered_journal_byte_range.end
        {
            self.buffered_journal_byte_range =
                start..self.geometry.journal_bytes.min(start + self.buf.len() as u64);
            let into = &mut self.buf[..(self.buffered_journal_byte_range.end - start) as usize];
            let offset = self.geometry.journal_byte_offset() + start;
            self.device
                .read_at(offset, into)
                .map_err(io_error_with_context("reading the journal"))?;
        }
        Ok(&self.buf[(start - self.buffered_journal_byte_range.start) as usize..][..len])
    }
}

/// Replays the journal into the index. Returns the position of the oldest journal page in use, the
/// position after the last replayed batch, and the number of replayed batches. Positions count 4
/// KiB pages, and keep growing when the journal wraps around.
fn replay_journal(
    device: &mut dyn BlockingDeviceIo,
    superblock: &Superblock,
    index: &mut StoreIndex,
) -> Result<(u64, JournalPosition, u64), OpenError> {
    let geometry = superblock.geometry;
    let journal_page_count = (geometry.journal_bytes / BLOCK_SIZE as u64) as u32;
    let first = u64::from(journal_page_count) + u64::from(superblock.replay_start_page);
    let tail = first - u64::from(superblock.data_pages_before_replay_start);
    let mut position = JournalPosition {
        unwrapped_page_position: first,
        next_batch_sequence: superblock.first_batch_sequence_to_replay,
        previous_header_crc: superblock.previous_batch_header_crc,
    };
    let mut batches = 0;
    let mut reader = JournalReader::new(device, geometry);
    while let Some((records, next)) = read_batch(&mut reader, superblock, tail, position)? {
        for record in &records {
            if let Some(run) =
                record.device_runs().into_iter().find(|r| index.is_run_partly_in_journal(*r))
            {
                return Err(OpenError::Inconsistent(format!(
                    "batch {} names blocks {}..{}, which are partly in the journal",
                    position.next_batch_sequence,
                    run.first_block,
                    run.end_block()
                )));
            }
            index.apply_journal_record(record, position.next_batch_sequence);
        }
        position = next;
        batches += 1;
    }
    check_no_batch_after_journal_end(&mut reader, superblock, position)?;
    Ok((tail, position, batches))
}

/// Reads the journal batch at position `expected`. Returns its records and the next position, or
/// `None` if there is no complete batch.
#[allow(clippy::type_complexity, reason = "used once")]
fn read_batch(
    reader: &mut JournalReader<'_>,
    superblock: &Superblock,
    tail: u64,
    expected: JournalPosition,
) -> Result<Option<(Vec<crate::record::JournalRecord>, JournalPosition)>, OpenError> {
    let geometry = superblock.geometry;
    let journal_page_count = (geometry.journal_bytes / BLOCK_SIZE as u64) as u32;
    // Look in two places for the next journal batch. It starts at the expected position or, if it
    // didn't fit before the end of the circular journal, at the journal's start.
    for at in [
        expected.unwrapped_page_position,
        expected.unwrapped_page_position.next_multiple_of(u64::from(journal_page_count)),
    ] {
        let page = (at % u64::from(journal_page_count)) as u32;
        let Some((h, crc)) = BatchHeader::decode_with_crc(
            reader.read_pages(page, 1)?,
            superblock.store_identity.store_id,
        ) else {
            continue;
        };
        let ours = h.batch_sequence == expected.next_batch_sequence
            && h.previous_header_crc == expected.previous_header_crc
            && h.start_page_in_journal == page
            && contiguous_batch_start_position(
                expected.unwrapped_page_position,
                h.page_count(),
                journal_page_count,
            ) == at
            && at + u64::from(h.page_count()) - tail <= u64::from(journal_page_count);
        if !ours {
            continue;
        }
        let block = journal_blocks_of(&geometry).start + page;
        let Some(records) = decode_batch(&h, reader.read_pages(page, h.page_count())?, block)
        else {
            continue;
        };
        let next = JournalPosition {
            unwrapped_page_position: at + u64::from(h.page_count()),
            next_batch_sequence: h.batch_sequence + 1,
            previous_header_crc: crc,
        };
        return Ok(Some((records, next)));
    }
    Ok(None)
}

/// Checks that the replay stopped at the true end of the journal, and not at a damaged batch in the
/// middle.
///
/// A journal batch is written only after the previous batch is durable. So if batch n is the last
/// complete batch, only a torn batch n+1 may exist after it. If the journal has the header of a
/// later batch, or a header of batch n+1 on the wrong page, then acknowledged batches are damaged.
fn check_no_batch_after_journal_end(
    reader: &mut JournalReader<'_>,
    superblock: &Superblock,
    end: JournalPosition,
) -> Result<(), OpenError> {
    let geometry = superblock.geometry;
    let journal_page_count = geometry.journal_bytes / BLOCK_SIZE as u64;
    for page in 0..journal_page_count as u32 {
        let head = &reader.read_pages(page, 1)?[..BATCH_HEADER_BYTES];
        let Some((h, _)) = BatchHeader::decode_with_crc(head, superblock.store_identity.store_id)
        else {
            continue;
        };
        let misplaced =
            h.batch_sequence >= end.next_batch_sequence && h.start_page_in_journal != page;
        if h.batch_sequence > end.next_batch_sequence || misplaced {
            return Err(OpenError::Journal {
                missing: end.next_batch_sequence,
                offset: geometry.journal_byte_offset()
                    + end.unwrapped_page_position % journal_page_count * BLOCK_SIZE as u64,
                later: h.batch_sequence,
            });
        }
    }
    Ok(())
}

/// Builds the allocator's bitmap from the extents in the index. Fails if two chunks refer to the
/// same data block. Also fails if an extent lies neither in the data area, nor in the part of the
/// journal that is still in use.
fn rebuild_allocator(
    geometry: &Geometry,
    index: &StoreIndex,
    journal: &Journal,
) -> Result<Allocator, OpenError> {
    let base = (geometry.data_area_byte_offset() / BLOCK_SIZE as u64) as u32;
    let mut alloc = Allocator::new(base, geometry.data_block_count());
    let live = journal.device_blocks_of_page_positions(
        journal.oldest_used_page_position,
        journal.applied_position.unwrapped_page_position,
    );
    for ((inode, chunk), c) in &index.chunks {
        for run in c.device_runs() {
            let is_valid = if journal.contains_device_block(run.first_block) {
                (run.first_block..run.end_block()).all(|b| live.iter().any(|r| r.contains(&b)))
            } else {
                alloc.contains(run) && alloc.mark_used(run)
            };
            if !is_valid {
                return Err(OpenError::Inconsistent(format!(
                    "inode {inode} chunk {chunk}: blocks {}..{} are outside the data area or used twice",
                    run.first_block,
                    run.end_block()
                )));
            }
        }
    }
    Ok(alloc)
}
