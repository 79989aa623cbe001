//! The journal ring: batches of records, chained by checksum, one write each (docs/change/FORMAT.md
//! §4).
//!
//! Positions are virtual page numbers that only grow. The ring page is the position modulo the
//! ring's size. A journal batch never wraps: if it doesn't fit before the ring's end, it starts at
//! the next lap. One batch is in flight at a time, so that no valid batch can follow a torn one.
//! Recovery relies on that.

use crate::codec::{Put, Reader};
use crate::device::AlignedBuf;
use crate::extent::BlockRun;
use crate::geometry::{FORMAT_VERSION, Geometry};
use crate::record::Record;
use crate::types::{BLOCK, BatchId, JournalBatch, Ticket};
use ebb_dataplane_protocol::crc32c;
use std::collections::VecDeque;

const MAGIC: u32 = u32::from_le_bytes(*b"EBBJ");
/// Bytes of a journal batch header.
pub(crate) const BATCH_HEADER_BYTES: usize = 64;
pub(crate) const BATCH_PAGES_MAX: u32 = 256;
const _: () = assert!(BATCH_PAGES_MAX as usize * BLOCK == 1 << 20);

/// The header of a journal batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) sequence: u64,
    /// The header checksum of the previous journal batch, which chains the batches together.
    pub(crate) previous_header_crc: u32,
    /// The page of the circular journal that the batch was written for. It lets recovery detect a
    /// misdirected write.
    pub(crate) ring_page: u32,
    pub(crate) record_bytes: u32,
    pub(crate) records: u32,
    pub(crate) data_pages: u32,
    pub(crate) records_crc: u32,
}

impl BatchHeader {
    pub(crate) fn record_pages(&self) -> u32 {
        (BATCH_HEADER_BYTES + self.record_bytes as usize).div_ceil(BLOCK) as u32
    }
    pub(crate) fn pages(&self) -> u32 {
        self.record_pages() + self.data_pages
    }
    pub(crate) fn encode(&self, store: u128) -> [u8; BATCH_HEADER_BYTES] {
        let mut b = Vec::with_capacity(BATCH_HEADER_BYTES);
        b.u32(MAGIC);
        b.u32(FORMAT_VERSION);
        b.u128(store);
        b.u64(self.sequence);
        b.u32(self.previous_header_crc);
        b.u32(self.ring_page);
        b.u32(self.record_bytes);
        b.u32(self.records);
        b.u32(self.data_pages);
        b.u32(self.records_crc);
        b.u32(0);
        let crc = crc32c(&b);
        b.u32(crc);
        b.try_into().expect("64 bytes by the layout")
    }
    /// The header and its checksum, if these bytes are a valid header of this store.
    pub(crate) fn decode(bytes: &[u8], store: u128) -> Option<(Self, u32)> {
        let bytes = bytes.get(..BATCH_HEADER_BYTES)?;
        let mut r = Reader::new(bytes);
        if r.u32()? != MAGIC || r.u32()? != FORMAT_VERSION || r.u128()? != store {
            return None;
        }
        let h = Self {
            sequence: r.u64()?,
            previous_header_crc: r.u32()?,
            ring_page: r.u32()?,
            record_bytes: r.u32()?,
            records: r.u32()?,
            data_pages: r.u32()?,
            records_crc: r.u32()?,
        };
        let zero = r.u32()?;
        let crc = r.u32()?;
        let sound = zero == 0
            && crc32c(&bytes[..BATCH_HEADER_BYTES - 4]) == crc
            && h.record_bytes as usize <= BATCH_PAGES_MAX as usize * BLOCK
            && h.data_pages <= BATCH_PAGES_MAX
            && h.pages() <= BATCH_PAGES_MAX;
        sound.then_some((h, crc))
    }
}

/// A record that is appended to the journal but not yet part of a batch.
#[derive(Debug)]
pub(crate) struct WaitingRecord {
    pub(crate) ticket: Ticket,
    pub(crate) record: Record,
    pub(crate) in_journal_data: Vec<u8>,
    pub(crate) encoded_bytes: usize,
    pub(crate) is_urgent: bool,
    pub(crate) needs_sync: bool,
}

/// The journal batch that is being written to the device.
#[derive(Debug)]
pub(crate) struct InFlightBatch {
    pub(crate) sequence: u64,
    pub(crate) entries: Vec<(Ticket, Record)>,
    end: u64,
    crc: u32,
}

/// A position in the journal, with the sequence number and the chained checksum that the next batch
/// must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JournalPosition {
    pub(crate) at: u64,
    pub(crate) sequence: u64,
    pub(crate) previous_header_crc: u32,
}

/// The kind of a journal record, which decides how full the journal may be when the record is
/// appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JournalQuota {
    /// Client writes and cache fills may use three quarters of the journal.
    Data,
    /// Control records may use seven eighths of the journal, so that flushes continue while writers
    /// wait.
    Control,
    /// The records of a checkpoint's data relocation may use the whole journal, so that a
    /// checkpoint can always finish.
    Internal,
}

#[derive(Debug)]
pub(crate) struct Journal {
    store_id: u128,
    /// The device block at which the journal begins.
    first_block: u32,
    /// The size of the circular journal, in pages of 4 KiB.
    pub(crate) pages: u32,
    batch_pages_max: u32,
    /// The position of the oldest journal page that is still in use.
    pub(crate) tail: u64,
    /// The position of the next free journal page.
    head: u64,
    /// The journal position after the last durable batch.
    pub(crate) applied_position: JournalPosition,
    pub(crate) waiting_records: VecDeque<WaitingRecord>,
    waiting_record_bytes: usize,
    waiting_data_pages: u32,
    pub(crate) in_flight: Option<InFlightBatch>,
    urgent_records: usize,
    next_ticket: u64,
    pub(crate) batches: u64,
    /// Number of records in all batches that were completed since the store was opened.
    pub(crate) records: u64,
}

impl Journal {
    /// Creates the state of a recovered journal, which has live data from position `tail` on and
    /// whose replay ended at `applied`.
    pub(crate) fn new(
        geometry: &Geometry,
        store: u128,
        tail: u64,
        applied: JournalPosition,
    ) -> Self {
        let pages = (geometry.journal_bytes / BLOCK as u64) as u32;
        assert!(applied.at >= tail && applied.at - tail <= u64::from(pages), "the ring's bounds");
        Self {
            store_id: store,
            first_block: (geometry.journal_start() / BLOCK as u64) as u32,
            pages,
            batch_pages_max: (pages / 16).min(BATCH_PAGES_MAX),
            tail,
            head: applied.at,
            applied_position: applied,
            waiting_records: VecDeque::new(),
            waiting_record_bytes: 0,
            waiting_data_pages: 0,
            in_flight: None,
            urgent_records: 0,
            next_ticket: 1,
            batches: 0,
            records: 0,
        }
    }

    pub(crate) fn used_pages(&self) -> u32 {
        (self.head - self.tail) as u32
    }
    fn ring_page(&self, position: u64) -> u32 {
        (position % u64::from(self.pages)) as u32
    }
    pub(crate) fn block_of(&self, position: u64) -> u32 {
        self.first_block + self.ring_page(position)
    }
    /// Whether a device block lies inside the journal.
    pub(crate) fn contains(&self, block: u32) -> bool {
        (self.first_block..self.first_block + self.pages).contains(&block)
    }
    /// Returns the device blocks of the journal positions `[from, to)`: one range, or two if the
    /// positions wrap around.
    pub(crate) fn blocks_between(&self, from: u64, to: u64) -> Vec<std::ops::Range<u32>> {
        assert!(to - from <= u64::from(self.pages));
        if from == to {
            return Vec::new();
        }
        let (a, n) = (self.ring_page(from), (to - from) as u32);
        let first = n.min(self.pages - a);
        let mut out = Vec::with_capacity(2);
        out.push(self.first_block + a..self.first_block + a + first);
        if n > first {
            out.push(self.first_block..self.first_block + n - first);
        }
        out
    }
    /// Returns the journal position at which a batch of `pages` pages starts, if the next free
    /// position is `at`.
    pub(crate) fn batch_start(&self, at: u64, pages: u32) -> u64 {
        batch_start_position(at, pages, self.pages)
    }

    /// Whether a record with `data_pages` pages of file data fits into the part of the journal that
    /// its kind may use.
    pub(crate) fn has_capacity(&self, share: JournalQuota, data_pages: u32) -> bool {
        let limit = match share {
            JournalQuota::Data => self.pages / 4 * 3,
            JournalQuota::Control => self.pages / 8 * 7,
            JournalQuota::Internal => self.pages,
        };
        self.projected_pages() + data_pages < limit
    }
    /// Returns the number of records that are not in a batch yet, and how many of them a caller
    /// waits for.
    pub(crate) fn waiting_counts(&self) -> (usize, usize) {
        (self.waiting_records.len(), self.urgent_records)
    }
    /// Whether too many records wait for a batch.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.waiting_pages() > 4 * self.batch_pages_max || self.waiting_records.len() > 16_384
    }
    fn waiting_pages(&self) -> u32 {
        self.waiting_data_pages + self.waiting_record_bytes.div_ceil(BLOCK) as u32
    }
    fn projected_pages(&self) -> u32 {
        // Add a margin to the estimate: each batch may be rounded up by a page, and one batch may
        // skip the pages at the end of the circular journal.
        let waiting = self.waiting_pages();
        self.used_pages() + waiting + 2 * (waiting / self.batch_pages_max + 1)
    }

    /// Returns the number of pages that a journal batch with only this record would take. `None` if
    /// the record is too large for any batch.
    pub(crate) fn pages_of(&self, record: &Record) -> Option<u32> {
        let mut scratch = Vec::new();
        record.encode(&mut scratch);
        let pages = (BATCH_HEADER_BYTES + scratch.len()).div_ceil(BLOCK) as u32;
        (pages <= self.batch_pages_max).then_some(pages)
    }

    /// Returns the ticket of the record that was appended last.
    pub(crate) fn newest_ticket(&self) -> Ticket {
        Ticket(self.next_ticket - 1)
    }

    /// Queues a record, and any file data that is stored with it, for the next journal batch.
    /// Returns the record's ticket.
    pub(crate) fn append(
        &mut self,
        record: Record,
        in_journal: Vec<u8>,
        urgent: bool,
        needs_sync: bool,
    ) -> Ticket {
        let mut scratch = Vec::with_capacity(128);
        record.encode(&mut scratch);
        let encoded = scratch.len();
        assert!(
            encoded + BATCH_HEADER_BYTES + in_journal.len()
                <= self.batch_pages_max as usize * BLOCK
        );
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.waiting_record_bytes += encoded;
        self.urgent_records += usize::from(urgent);
        self.waiting_data_pages += (in_journal.len() / BLOCK) as u32;
        self.waiting_records.push_back(WaitingRecord {
            ticket,
            record,
            in_journal_data: in_journal,
            encoded_bytes: encoded,
            is_urgent: urgent,
            needs_sync,
        });
        ticket
    }

    /// Builds the next journal batch from as many queued records as fit. `None` if a batch is in
    /// flight, no record is queued, or the journal has no room.
    pub(crate) fn take_batch(&mut self) -> Option<JournalBatch> {
        if self.in_flight.is_some() || self.waiting_records.is_empty() {
            return None;
        }
        let (mut count, mut record_bytes, mut data_pages) = (0usize, 0usize, 0u32);
        for e in &self.waiting_records {
            let bytes = record_bytes + e.encoded_bytes;
            let data = data_pages + (e.in_journal_data.len() / BLOCK) as u32;
            let pages = (BATCH_HEADER_BYTES + bytes).div_ceil(BLOCK) as u32 + data;
            if pages > self.batch_pages_max {
                break;
            }
            (count, record_bytes, data_pages) = (count + 1, bytes, data);
        }
        let record_pages = (BATCH_HEADER_BYTES + record_bytes).div_ceil(BLOCK) as u32;
        let pages = record_pages + data_pages;
        let start = self.batch_start(self.head, pages);
        if start + u64::from(pages) - self.tail > u64::from(self.pages) {
            return None;
        }
        let mut bytes = AlignedBuf::zeroed(pages as usize * BLOCK);
        let mut records = Vec::with_capacity(record_bytes);
        let mut data_at = record_pages;
        let mut sync = false;
        let mut entries = Vec::with_capacity(count);
        for mut e in self.waiting_records.drain(..count) {
            if let Record::Write(w) = &mut e.record
                && w.in_journal
            {
                let blocks = (e.in_journal_data.len() / BLOCK) as u32;
                w.runs = vec![BlockRun {
                    start: self.first_block + (start % u64::from(self.pages)) as u32 + data_at,
                    blocks,
                }];
                bytes[data_at as usize * BLOCK..][..e.in_journal_data.len()]
                    .copy_from_slice(&e.in_journal_data);
                data_at += blocks;
            }
            sync |= e.needs_sync;
            self.urgent_records -= usize::from(e.is_urgent);
            e.record.encode(&mut records);
            entries.push((e.ticket, e.record));
        }
        assert_eq!(records.len(), record_bytes, "a record's length doesn't depend on its place");
        assert_eq!(data_at, pages);
        self.waiting_record_bytes -= record_bytes;
        self.waiting_data_pages -= data_pages;
        let sequence = self.applied_position.sequence;
        let header = BatchHeader {
            sequence,
            previous_header_crc: self.applied_position.previous_header_crc,
            ring_page: self.ring_page(start),
            record_bytes: record_bytes as u32,
            records: count as u32,
            data_pages,
            records_crc: crc32c(&records),
        }
        .encode(self.store_id);
        bytes[..BATCH_HEADER_BYTES].copy_from_slice(&header);
        bytes[BATCH_HEADER_BYTES..][..record_bytes].copy_from_slice(&records);
        let crc = u32::from_le_bytes(header[60..].try_into().expect("four bytes"));
        assert!(BatchHeader::decode(&bytes, self.store_id).is_some(), "a written header is valid");
        let end = start + u64::from(pages);
        self.head = end;
        self.in_flight = Some(InFlightBatch { sequence, entries, end, crc });
        Some(JournalBatch {
            id: BatchId(sequence),
            offset: u64::from(self.block_of(start)) * BLOCK as u64,
            bytes,
            sync_data_first: sync,
            in_journal: data_pages > 0,
        })
    }

    /// Records that the journal batch in flight is durable, and returns that batch.
    pub(crate) fn complete_batch(&mut self) -> Option<InFlightBatch> {
        let done = self.in_flight.take()?;
        self.applied_position = JournalPosition {
            at: done.end,
            sequence: done.sequence + 1,
            previous_header_crc: done.crc,
        };
        self.batches += 1;
        self.records += done.entries.len() as u64;
        Some(done)
    }

    /// Frees the journal pages before position `tail` for reuse.
    pub(crate) fn release_to(&mut self, tail: u64) {
        assert!(
            tail >= self.tail && tail <= self.applied_position.at,
            "the tail only moves forward"
        );
        self.tail = tail;
    }
}

/// Returns the position at which a journal batch of `pages` pages starts: `at`, or the next
/// wrap-around if the batch would cross the end of the circular journal.
pub(crate) fn batch_start_position(at: u64, pages: u32, ring: u32) -> u64 {
    let page = at % u64::from(ring);
    if page + u64::from(pages) <= u64::from(ring) { at } else { at + u64::from(ring) - page }
}

/// Decodes the records of a complete batch; `None` if it is torn or damaged.
pub(crate) fn decode_batch(header: &BatchHeader, bytes: &[u8], block: u32) -> Option<Vec<Record>> {
    let records = bytes.get(BATCH_HEADER_BYTES..)?.get(..header.record_bytes as usize)?;
    if crc32c(records) != header.records_crc {
        return None;
    }
    let mut r = Reader::new(records);
    let mut out = Vec::with_capacity(header.records.min(1 << 16) as usize);
    for _ in 0..header.records {
        out.push(Record::decode(&mut r)?);
    }
    let mut data_at = header.record_pages();
    for record in &out {
        let Record::Write(w) = record else { continue };
        if !w.in_journal {
            continue;
        }
        // File data inside the journal is not covered by the batch's checksum. Verify it with the
        // block checksums in its write record, to detect a torn batch.
        let [run] = w.runs.as_slice() else { return None };
        if run.start != block + data_at {
            return None;
        }
        for crc in &w.crcs {
            let page = bytes.get(data_at as usize * BLOCK..)?.get(..BLOCK)?;
            if crc32c(page) != *crc {
                return None;
            }
            data_at += 1;
        }
    }
    (r.is_empty() && data_at == header.pages()).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_never_crosses_the_rings_end() {
        assert_eq!(batch_start_position(0, 10, 10), 0);
        assert_eq!(batch_start_position(3, 7, 10), 3);
        assert_eq!(batch_start_position(4, 7, 10), 10);
        assert_eq!(batch_start_position(19, 2, 10), 20);
        assert_eq!(batch_start_position(20, 10, 10), 20);
    }

    #[test]
    fn headers_of_other_stores_or_with_flipped_bits_are_not_ours() {
        let h = BatchHeader {
            sequence: 1,
            previous_header_crc: 2,
            ring_page: 3,
            record_bytes: 4,
            records: 5,
            data_pages: 6,
            records_crc: 7,
        };
        let b = h.encode(9);
        assert_eq!(BatchHeader::decode(&b, 9).map(|(h, _)| h), Some(h));
        assert!(BatchHeader::decode(&b, 8).is_none());
        for i in 0..b.len() {
            let mut bad = b;
            bad[i] ^= 16;
            assert!(BatchHeader::decode(&bad, 9).is_none());
        }
    }
}
