//! The journal ring: batches of records, chained by checksum, one write each (docs/change/FORMAT.md
//! §4).
//!
//! Positions are virtual page numbers that only grow. The ring page is the position modulo the
//! ring's size. A journal batch never wraps: if it doesn't fit before the ring's end, it starts at
//! the next lap. One batch is in flight at a time, so that no valid batch can follow a torn one.
//! Recovery relies on that.

use crate::codec::{LittleEndianReader, PutLittleEndian};
use crate::device::AlignedBuf;
use crate::extent::BlockRun;
use crate::geometry::{FORMAT_VERSION, Geometry};
use crate::record::JournalRecord;
use crate::types::{BLOCK_SIZE, JournalBatch, JournalBatchId, JournalTicket};
use ebb_dataplane_protocol::crc32c;
use std::collections::VecDeque;

const MAGIC: u32 = u32::from_le_bytes(*b"EBBJ");
/// Bytes of a journal batch header.
pub(crate) const BATCH_HEADER_BYTES: usize = 64;
pub(crate) const JOURNAL_BATCH_PAGES_MAX: u32 = 256;
const _: () = assert!(JOURNAL_BATCH_PAGES_MAX as usize * BLOCK_SIZE == 1 << 20);

/// The header of a journal batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) batch_sequence: u64,
    /// The header checksum of the previous journal batch, which chains the batches together.
    pub(crate) previous_header_crc: u32,
    /// The page of the circular journal that the batch was written for. It lets recovery detect a
    /// misdirected write.
    pub(crate) start_page_in_journal: u32,
    pub(crate) record_bytes: u32,
    pub(crate) record_count: u32,
    pub(crate) data_page_count: u32,
    pub(crate) records_crc: u32,
}

impl BatchHeader {
    pub(crate) fn record_page_count(&self) -> u32 {
        (BATCH_HEADER_BYTES + self.record_bytes as usize).div_ceil(BLOCK_SIZE) as u32
    }
    pub(crate) fn page_count(&self) -> u32 {
        self.record_page_count() + self.data_page_count
    }
    pub(crate) fn encode(&self, store_id: u128) -> [u8; BATCH_HEADER_BYTES] {
        let mut b = Vec::with_capacity(BATCH_HEADER_BYTES);
        b.put_u32(MAGIC);
        b.put_u32(FORMAT_VERSION);
        b.put_u128(store_id);
        b.put_u64(self.batch_sequence);
        b.put_u32(self.previous_header_crc);
        b.put_u32(self.start_page_in_journal);
        b.put_u32(self.record_bytes);
        b.put_u32(self.record_count);
        b.put_u32(self.data_page_count);
        b.put_u32(self.records_crc);
        b.put_u32(0);
        let crc = crc32c(&b);
        b.put_u32(crc);
        b.try_into().expect("64 bytes by the layout")
    }
    /// The header and its checksum, if these bytes are a valid header of this store.
    pub(crate) fn decode_with_crc(bytes: &[u8], store_id: u128) -> Option<(Self, u32)> {
        let bytes = bytes.get(..BATCH_HEADER_BYTES)?;
        let mut r = LittleEndianReader::new(bytes);
        if r.read_u32()? != MAGIC || r.read_u32()? != FORMAT_VERSION || r.read_u128()? != store_id {
            return None;
        }
        let h = Self {
            batch_sequence: r.read_u64()?,
            previous_header_crc: r.read_u32()?,
            start_page_in_journal: r.read_u32()?,
            record_bytes: r.read_u32()?,
            record_count: r.read_u32()?,
            data_page_count: r.read_u32()?,
            records_crc: r.read_u32()?,
        };
        let zero = r.read_u32()?;
        let crc = r.read_u32()?;
        let sound = zero == 0
            && crc32c(&bytes[..BATCH_HEADER_BYTES - 4]) == crc
            && h.record_bytes as usize <= JOURNAL_BATCH_PAGES_MAX as usize * BLOCK_SIZE
            && h.data_page_count <= JOURNAL_BATCH_PAGES_MAX
            && h.page_count() <= JOURNAL_BATCH_PAGES_MAX;
        sound.then_some((h, crc))
    }
}

/// A record that is appended to the journal but not yet part of a batch.
#[derive(Debug)]
pub(crate) struct QueuedJournalRecord {
    pub(crate) journal_ticket: JournalTicket,
    pub(crate) record: JournalRecord,
    pub(crate) file_data: Vec<u8>,
    pub(crate) encoded_bytes: usize,
    pub(crate) has_durability_waiter: bool,
    pub(crate) needs_data_sync_first: bool,
}

/// The journal batch that is being written to the device.
#[derive(Debug)]
pub(crate) struct InFlightBatch {
    pub(crate) batch_sequence: u64,
    pub(crate) records: Vec<(JournalTicket, JournalRecord)>,
    end_page_position: u64,
    header_crc: u32,
}

/// The place in the journal where the next batch of records goes, and two values that this batch's
/// header must have: its sequence number, and the checksum of the previous batch's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JournalPosition {
    pub(crate) unwrapped_page_position: u64,
    pub(crate) next_batch_sequence: u64,
    pub(crate) previous_header_crc: u32,
}

/// The priority of a journal record when the journal fills up. Each class may append records only
/// until the journal is full to that class's limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JournalRecordPriority {
    /// Records of client writes, of blocks fetched for the cache, and of data received in a
    /// backfill. They may fill the journal up to three quarters.
    Data,
    /// Records of control operations, such as the steps of a flush, truncates and evictions. They
    /// may fill the journal up to seven eighths, so that flushes to S3 continue while writers wait.
    Control,
    /// The class of the records that a checkpoint appends when it moves file data out of the
    /// journal. These records may fill the whole journal, so that a checkpoint can always finish.
    Internal,
}

#[derive(Debug)]
pub(crate) struct Journal {
    store_id: u128,
    /// The device block at which the journal begins.
    first_device_block: u32,
    /// The size of the circular journal, in pages of 4 KiB.
    pub(crate) capacity_pages: u32,
    batch_pages_max: u32,
    /// The position of the oldest journal page that is still in use.
    pub(crate) oldest_used_page_position: u64,
    /// The position of the next free journal page, counted in 4 KiB pages. Positions keep growing
    /// when the journal wraps around.
    next_free_page_position: u64,
    /// The journal position after the last batch that is durable on the device. The store applies a
    /// batch to the index as soon as the batch is durable, so the index is up to date to this
    /// position.
    pub(crate) applied_position: JournalPosition,
    pub(crate) queued_records: VecDeque<QueuedJournalRecord>,
    queued_record_bytes: usize,
    queued_data_pages: u32,
    pub(crate) in_flight_batch: Option<InFlightBatch>,
    awaited_record_count: usize,
    next_journal_ticket: u64,
    pub(crate) written_batch_count: u64,
    /// Number of records in all batches that were completed since the store was opened.
    pub(crate) written_record_count: u64,
}

impl Journal {
    /// Creates the state of a recovered journal, which has live data from
    /// `oldest_used_page_position` on, and whose replay ended at `applied`.
    pub(crate) fn new(
        geometry: &Geometry,
        store_id: u128,
        oldest_used_page_position: u64,
        applied: JournalPosition,
    ) -> Self {
        let capacity_pages = (geometry.journal_bytes / BLOCK_SIZE as u64) as u32;
        assert!(
            applied.unwrapped_page_position >= oldest_used_page_position
                && applied.unwrapped_page_position - oldest_used_page_position
                    <= u64::from(capacity_pages),
            "the ring's bounds"
        );
        Self {
            store_id,
            first_device_block: (geometry.journal_byte_offset() / BLOCK_SIZE as u64) as u32,
            capacity_pages,
            batch_pages_max: (capacity_pages / 16).min(JOURNAL_BATCH_PAGES_MAX),
            oldest_used_page_position,
            next_free_page_position: applied.unwrapped_page_position,
            applied_position: applied,
            queued_records: VecDeque::new(),
            queued_record_bytes: 0,
            queued_data_pages: 0,
            in_flight_batch: None,
            awaited_record_count: 0,
            next_journal_ticket: 1,
            written_batch_count: 0,
            written_record_count: 0,
        }
    }

    pub(crate) fn used_pages(&self) -> u32 {
        (self.next_free_page_position - self.oldest_used_page_position) as u32
    }
    fn wrapped_page_index(&self, position: u64) -> u32 {
        (position % u64::from(self.capacity_pages)) as u32
    }
    pub(crate) fn device_block_at(&self, position: u64) -> u32 {
        self.first_device_block + self.wrapped_page_index(position)
    }
    /// Whether a device block lies inside the journal.
    pub(crate) fn contains_device_block(&self, block: u32) -> bool {
        (self.first_device_block..self.first_device_block + self.capacity_pages).contains(&block)
    }
    /// Returns the device blocks of the journal positions `[from, to)`: one range, or two if the
    /// positions wrap around.
    pub(crate) fn device_blocks_of_page_positions(
        &self,
        from: u64,
        to: u64,
    ) -> Vec<std::ops::Range<u32>> {
        assert!(to - from <= u64::from(self.capacity_pages));
        if from == to {
            return Vec::new();
        }
        let (a, n) = (self.wrapped_page_index(from), (to - from) as u32);
        let first = n.min(self.capacity_pages - a);
        let mut out = Vec::with_capacity(2);
        out.push(self.first_device_block + a..self.first_device_block + a + first);
        if n > first {
            out.push(self.first_device_block..self.first_device_block + n - first);
        }
        out
    }
    /// Returns the page position at which a journal batch of `pages` pages starts, if the next free
    /// page position is `next_free_position`. A batch never wraps around, so a batch that doesn't
    /// fit before the journal's end starts at the next lap.
    pub(crate) fn start_position_for_batch(&self, next_free_position: u64, pages: u32) -> u64 {
        contiguous_batch_start_position(next_free_position, pages, self.capacity_pages)
    }

    /// Whether a record with `data_pages` pages of file data can be appended without filling the
    /// journal beyond the limit for `priority`.
    pub(crate) fn has_room_for_record(
        &self,
        priority: JournalRecordPriority,
        data_pages: u32,
    ) -> bool {
        let limit = match priority {
            JournalRecordPriority::Data => self.capacity_pages / 4 * 3,
            JournalRecordPriority::Control => self.capacity_pages / 8 * 7,
            JournalRecordPriority::Internal => self.capacity_pages,
        };
        self.estimated_used_and_queued_pages() + data_pages < limit
    }
    /// Returns two counts: the journal records that are queued but not yet being written, and those
    /// among them for whose durability a caller waits.
    pub(crate) fn queued_and_awaited_record_counts(&self) -> (usize, usize) {
        (self.queued_records.len(), self.awaited_record_count)
    }
    /// Whether too many appended records are still queued in memory, waiting to be written to the
    /// journal on the device.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.queued_page_count() > 4 * self.batch_pages_max || self.queued_records.len() > 16_384
    }
    fn queued_page_count(&self) -> u32 {
        self.queued_data_pages + self.queued_record_bytes.div_ceil(BLOCK_SIZE) as u32
    }
    fn estimated_used_and_queued_pages(&self) -> u32 {
        // Add a margin of two pages per batch, because a batch is rounded up to whole pages, and
        // may skip pages at the end of the circular journal. It may skip more than the margin, so
        // `take_batch` checks the exact room.
        let waiting = self.queued_page_count();
        self.used_pages() + waiting + 2 * (waiting / self.batch_pages_max + 1)
    }

    /// Returns the number of pages that a journal batch with only this record would take. `None` if
    /// the record is too large for any batch.
    pub(crate) fn batch_pages_for_record(&self, record: &JournalRecord) -> Option<u32> {
        let mut scratch = Vec::new();
        record.encode(&mut scratch);
        let pages = (BATCH_HEADER_BYTES + scratch.len()).div_ceil(BLOCK_SIZE) as u32;
        (pages <= self.batch_pages_max).then_some(pages)
    }

    /// Returns the ticket of the journal record that was appended last. A ticket is the number by
    /// which a caller waits until a record is durable.
    pub(crate) fn last_appended_record_ticket(&self) -> JournalTicket {
        JournalTicket(self.next_journal_ticket - 1)
    }

    /// Queues a record, and any file data that is stored with it, for the next journal batch.
    /// Returns the record's ticket, the number by which the caller can wait until the record is
    /// durable.
    pub(crate) fn append(
        &mut self,
        record: JournalRecord,
        file_data: Vec<u8>,
        has_durability_waiter: bool,
        needs_data_sync_first: bool,
    ) -> JournalTicket {
        let mut scratch = Vec::with_capacity(128);
        record.encode(&mut scratch);
        let encoded = scratch.len();
        assert!(
            encoded + BATCH_HEADER_BYTES + file_data.len()
                <= self.batch_pages_max as usize * BLOCK_SIZE
        );
        let journal_ticket = JournalTicket(self.next_journal_ticket);
        self.next_journal_ticket += 1;
        self.queued_record_bytes += encoded;
        self.awaited_record_count += usize::from(has_durability_waiter);
        self.queued_data_pages += (file_data.len() / BLOCK_SIZE) as u32;
        self.queued_records.push_back(QueuedJournalRecord {
            journal_ticket,
            record,
            file_data,
            encoded_bytes: encoded,
            has_durability_waiter,
            needs_data_sync_first,
        });
        journal_ticket
    }

    /// Builds the next journal batch from as many queued records as fit. `None` if a batch is in
    /// flight, no record is queued, or the journal has no room.
    pub(crate) fn take_batch(&mut self) -> Option<JournalBatch> {
        if self.in_flight_batch.is_some() || self.queued_records.is_empty() {
            return None;
        }
        let (mut count, mut record_bytes, mut data_pages) = (0usize, 0usize, 0u32);
        for e in &self.queued_records {
            let bytes = record_bytes + e.encoded_bytes;
            let data = data_pages + (e.file_data.len() / BLOCK_SIZE) as u32;
            let pages = (BATCH_HEADER_BYTES + bytes).div_ceil(BLOCK_SIZE) as u32 + data;
            if pages > self.batch_pages_max {
                break;
            }
            (count, record_bytes, data_pages) = (count + 1, bytes, data);
        }
        let record_pages = (BATCH_HEADER_BYTES + record_bytes).div_ceil(BLOCK_SIZE) as u32;
        let pages = record_pages + data_pages;
        let start = self.start_position_for_batch(self.next_free_page_position, pages);
        if start + u64::from(pages) - self.oldest_used_page_position
            > u64::from(self.capacity_pages)
        {
            return None;
        }
        let mut bytes = AlignedBuf::zeroed(pages as usize * BLOCK_SIZE);
        let mut records = Vec::with_capacity(record_bytes);
        let mut data_at = record_pages;
        let mut sync = false;
        let mut entries = Vec::with_capacity(count);
        for mut e in self.queued_records.drain(..count) {
            if let JournalRecord::Write(w) = &mut e.record
                && w.is_data_in_journal
            {
                let block_count = (e.file_data.len() / BLOCK_SIZE) as u32;
                w.device_runs = vec![BlockRun {
                    first_block: self.first_device_block
                        + (start % u64::from(self.capacity_pages)) as u32
                        + data_at,
                    block_count,
                }];
                bytes[data_at as usize * BLOCK_SIZE..][..e.file_data.len()]
                    .copy_from_slice(&e.file_data);
                data_at += block_count;
            }
            sync |= e.needs_data_sync_first;
            self.awaited_record_count -= usize::from(e.has_durability_waiter);
            e.record.encode(&mut records);
            entries.push((e.journal_ticket, e.record));
        }
        assert_eq!(records.len(), record_bytes, "a record's length doesn't depend on its place");
        assert_eq!(data_at, pages);
        self.queued_record_bytes -= record_bytes;
        self.queued_data_pages -= data_pages;
        let batch_sequence = self.applied_position.next_batch_sequence;
        let header = BatchHeader {
            batch_sequence,
            previous_header_crc: self.applied_position.previous_header_crc,
            start_page_in_journal: self.wrapped_page_index(start),
            record_bytes: record_bytes as u32,
            record_count: count as u32,
            data_page_count: data_pages,
            records_crc: crc32c(&records),
        }
        .encode(self.store_id);
        bytes[..BATCH_HEADER_BYTES].copy_from_slice(&header);
        bytes[BATCH_HEADER_BYTES..][..record_bytes].copy_from_slice(&records);
        let header_crc = u32::from_le_bytes(header[60..].try_into().expect("four bytes"));
        let (written, _) =
            BatchHeader::decode_with_crc(&bytes, self.store_id).expect("a written header is valid");
        debug_assert!(
            decode_batch(&written, &bytes, self.device_block_at(start)).is_some_and(|replayed| {
                replayed.iter().eq(entries.iter().map(|(_, record)| record))
            }),
            "I1: a recovery would not replay this batch as it was written"
        );
        let end_page_position = start + u64::from(pages);
        self.next_free_page_position = end_page_position;
        self.in_flight_batch =
            Some(InFlightBatch { batch_sequence, records: entries, end_page_position, header_crc });
        Some(JournalBatch {
            id: JournalBatchId(batch_sequence),
            device_byte_offset: u64::from(self.device_block_at(start)) * BLOCK_SIZE as u64,
            bytes,
            needs_data_sync_first: sync,
            has_file_data: data_pages > 0,
        })
    }

    /// Records that the journal batch in flight is durable, and returns that batch.
    pub(crate) fn complete_batch(&mut self) -> Option<InFlightBatch> {
        let done = self.in_flight_batch.take()?;
        self.applied_position = JournalPosition {
            unwrapped_page_position: done.end_page_position,
            next_batch_sequence: done.batch_sequence + 1,
            previous_header_crc: done.header_crc,
        };
        self.written_batch_count += 1;
        self.written_record_count += done.records.len() as u64;
        Some(done)
    }

    /// Frees the journal pages before position `tail` for reuse.
    pub(crate) fn reclaim_pages_before(&mut self, tail: u64) {
        assert!(
            tail >= self.oldest_used_page_position
                && tail <= self.applied_position.unwrapped_page_position,
            "the tail only moves forward"
        );
        self.oldest_used_page_position = tail;
    }
}

/// Returns the position at which a journal batch of `pages` pages starts: `at`, or the next
/// wrap-around if the batch would cross the end of the circular journal.
pub(crate) fn contiguous_batch_start_position(at: u64, pages: u32, journal_pages: u32) -> u64 {
    let page = at % u64::from(journal_pages);
    if page + u64::from(pages) <= u64::from(journal_pages) {
        at
    } else {
        at + u64::from(journal_pages) - page
    }
}

/// Decodes the records of a complete batch; `None` if it is torn or damaged.
pub(crate) fn decode_batch(
    header: &BatchHeader,
    bytes: &[u8],
    first_device_block: u32,
) -> Option<Vec<JournalRecord>> {
    let records = bytes.get(BATCH_HEADER_BYTES..)?.get(..header.record_bytes as usize)?;
    if crc32c(records) != header.records_crc {
        return None;
    }
    let mut r = LittleEndianReader::new(records);
    let mut out = Vec::with_capacity(header.record_count.min(1 << 16) as usize);
    for _ in 0..header.record_count {
        out.push(JournalRecord::decode(&mut r)?);
    }
    let mut data_at = header.record_page_count();
    for record in &out {
        let JournalRecord::Write(w) = record else { continue };
        if !w.is_data_in_journal {
            continue;
        }
        // The checksums in a journal batch's header don't cover the file data that is stored in the
        // batch. To detect a torn write of the batch, verify that data against the block checksums
        // in the write record.
        let [run] = w.device_runs.as_slice() else { return None };
        if run.first_block != first_device_block + data_at {
            return None;
        }
        for crc in &w.block_crcs {
            let page = bytes.get(data_at as usize * BLOCK_SIZE..)?.get(..BLOCK_SIZE)?;
            if crc32c(page) != *crc {
                return None;
            }
            data_at += 1;
        }
    }
    (r.is_empty() && data_at == header.page_count()).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_never_crosses_the_rings_end() {
        assert_eq!(contiguous_batch_start_position(0, 10, 10), 0);
        assert_eq!(contiguous_batch_start_position(3, 7, 10), 3);
        assert_eq!(contiguous_batch_start_position(4, 7, 10), 10);
        assert_eq!(contiguous_batch_start_position(19, 2, 10), 20);
        assert_eq!(contiguous_batch_start_position(20, 10, 10), 20);
    }

    #[test]
    fn headers_of_other_stores_or_with_flipped_bits_are_not_ours() {
        let h = BatchHeader {
            batch_sequence: 1,
            previous_header_crc: 2,
            start_page_in_journal: 3,
            record_bytes: 4,
            record_count: 5,
            data_page_count: 6,
            records_crc: 7,
        };
        let b = h.encode(9);
        assert_eq!(BatchHeader::decode_with_crc(&b, 9).map(|(h, _)| h), Some(h));
        assert!(BatchHeader::decode_with_crc(&b, 8).is_none());
        for i in 0..b.len() {
            let mut bad = b;
            bad[i] ^= 16;
            assert!(BatchHeader::decode_with_crc(&bad, 9).is_none());
        }
    }
}
