//! The write buffer of one file: written data that no data node has acknowledged yet. This module
//! reads no clock. Its only I/O is to copy the buffered data into the mount's journal.
//!
//! The buffer consists of *segments*, which are contiguous byte ranges, in two sets. *Dirty*
//! segments collect writes. They are disjoint, none crosses a multiple of the segment size, and
//! contiguous writes are merged. Segments *in flight* are being sent. They never change and never
//! overlap, because a dirty segment is not sent while an overlapping segment is in flight. So
//! writes to one byte keep their order, even after retries.

use crate::journal::file::{Journal, JournalPayloadSlot, JournalRecordGuard};
use crate::journal::saved::{ClientJournalRecord, WriteSegmentRecord};
use crate::journal::sequence::{RequestSequenceAllocator, UnansweredRequestGuard};
use bytes::Bytes;
use ebb_metaplane_protocol::staging::STAGED_FILE_BYTES_MAX;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The number of a segment (a contiguous range of buffered bytes) within one file's write buffer.
/// Later segments have larger numbers.
pub(crate) type SegmentId = u64;

/// Maximum number of unsent segments in one file's write buffer, because each segment has its own
/// overhead. Beyond this, all segments are sent.
const DIRTY_SEGMENTS_MAX: usize = 1024;
/// If a write that begins a new buffered range has at least this many bytes, more writes will
/// probably follow.
const STREAMING_WRITE_BYTES_MIN: usize = 256 << 10;

struct DirtySegment {
    id: SegmentId,
    data: Vec<u8>,
    created_at: Instant,
    journal_copy: Option<JournaledSegment>,
}

struct InFlightSegment {
    id: SegmentId,
    data: Bytes,
    journal_copy: Option<JournaledSegment>,
    /// Set if this segment was restored from the journal after a crash of the mount's server
    /// process. The crashed process may already have sent the bytes under this request sequence
    /// number. The new process resends them under the same number, so that the write is applied
    /// only once.
    restored_request_guard: Option<UnansweredRequestGuard>,
}

/// A copy of one contiguous range of buffered bytes in the mount's journal, where the bytes survive
/// a crash of this process. `record` describes the range, and `payload_slot` holds the bytes.
pub(crate) struct JournaledSegment {
    pub(crate) record: WriteSegmentRecord,
    pub(crate) record_guard: JournalRecordGuard,
    pub(crate) payload_slot: JournalPayloadSlot,
}

impl JournaledSegment {
    fn update_record(&mut self, change: impl FnOnce(&mut WriteSegmentRecord)) {
        let before = self.record;
        change(&mut self.record);
        if self.record != before {
            self.record_guard.overwrite(&ClientJournalRecord::Segment(self.record));
        }
    }
}

/// The write buffer of one file: its unsent ("dirty") segments and its segments in flight, each
/// keyed by file offset.
pub(crate) struct WriteBuffer {
    segment_bytes_max: u64,
    dirty_by_offset: BTreeMap<u64, DirtySegment>,
    in_flight_by_offset: BTreeMap<u64, InFlightSegment>,
    next_id: SegmentId,
    /// Each segment (a contiguous range of buffered bytes) has an increasing id. Segments with an
    /// id up to this value are sent as soon as possible, even if they have not reached
    /// `segment_bytes_max`.
    last_segment_id_due_for_sending: SegmentId,
    /// Turns off [`Self::force_send_if_small_first_write`], which sends a file's first short write
    /// to a data node at once. Set for a new file whose bytes may be queued at its close instead.
    is_first_write_early_send_disabled: bool,
    /// The mount's journal, and the number that identifies this open inode in the journal.
    journal_and_inode_key: Option<(Arc<Journal>, u64)>,
}

impl WriteBuffer {
    pub(crate) fn new(
        segment_bytes: usize,
        journal_and_inode_key: Option<(Arc<Journal>, u64)>,
    ) -> Self {
        Self {
            journal_and_inode_key,
            segment_bytes_max: segment_bytes.max(1) as u64,
            dirty_by_offset: BTreeMap::new(),
            in_flight_by_offset: BTreeMap::new(),
            next_id: 1,
            last_segment_id_due_for_sending: 0,
            is_first_write_early_send_disabled: false,
        }
    }

    /// Copies `data` into the write buffer, at the file offset `offset`. Returns the number of
    /// bytes by which the buffer grew; overwritten bytes don't count.
    pub(crate) fn write(&mut self, offset: u64, data: &[u8], now: Instant) -> usize {
        let mut grown = 0;
        let mut at = 0usize;
        while at < data.len() {
            let start = offset + at as u64;
            let boundary = (start / self.segment_bytes_max + 1) * self.segment_bytes_max;
            let len = ((boundary - start) as usize).min(data.len() - at);
            grown += self.write_within_segment(start, &data[at..at + len], boundary, now);
            at += len;
        }
        if self.dirty_by_offset.len() > DIRTY_SEGMENTS_MAX {
            self.force_send_all_segments();
        }
        grown
    }

    /// Copies into the buffer a write that fits into one segment. Segments end at multiples of
    /// `segment_bytes_max`, and `boundary` is the first such offset after `start`. Returns the
    /// number of bytes by which the buffer grew.
    fn write_within_segment(
        &mut self,
        start: u64,
        data: &[u8],
        boundary: u64,
        now: Instant,
    ) -> usize {
        let end = start + data.len() as u64;
        // Look for an unsent buffered range that this write can be merged into. The range must
        // start at or before the write, and overlap or adjoin it.
        let last = self.dirty_by_offset.range(..=start).next_back();
        let before = last.and_then(|(&s, d)| {
            (s + d.data.len() as u64 >= start && s + self.segment_bytes_max >= boundary)
                .then_some(s)
        });
        let next = self.dirty_by_offset.range(start..end).find(|(s, _)| Some(**s) != before);
        match (before, next) {
            (Some(s), None) => {
                let d = self.dirty_by_offset.get_mut(&s).expect("just found");
                let from = (start - s) as usize;
                let old = d.data.len();
                let inside = (old - from).min(data.len());
                d.data[from..from + inside].copy_from_slice(&data[..inside]);
                d.data.extend_from_slice(&data[inside..]);
                if let Some(copy) = &mut d.journal_copy {
                    copy.payload_slot.write_at(from, data);
                    copy.update_record(|saved| saved.len = d.data.len() as u32);
                }
                d.data.len() - old
            }
            (None, None) => {
                // A stream gets its segment's whole memory at once. No budget counts the unused
                // part, so it must be smaller than what the file has in flight (R265).
                let is_full = |f: &InFlightSegment| f.data.len() as u64 == self.segment_bytes_max;
                let is_stream = data.len() >= STREAMING_WRITE_BYTES_MIN
                    && self.in_flight_by_offset.values().any(is_full);
                let capacity = if is_stream { (boundary - start) as usize } else { data.len() };
                let mut held = Vec::with_capacity(capacity);
                held.extend_from_slice(data);
                self.insert(start, held, now);
                data.len()
            }
            // The write can't simply extend one buffered range. Merge it with all ranges that it
            // touches into one new range. This is rare.
            _ => {
                let first = before.unwrap_or(start);
                let parts =
                    Vec::from_iter(self.dirty_by_offset.extract_if(first..end, |_, _| true));
                let old: usize = parts.iter().map(|(_, d)| d.data.len()).sum();
                let last = parts.iter().map(|(s, d)| s + d.data.len() as u64).fold(end, u64::max);
                let created_at = parts.iter().map(|(_, d)| d.created_at).min().unwrap_or(now);
                let mut joined = vec![0; (last - first) as usize];
                for (s, d) in &parts {
                    let at = (s - first) as usize;
                    joined[at..at + d.data.len()].copy_from_slice(&d.data);
                }
                let at = (start - first) as usize;
                joined[at..at + data.len()].copy_from_slice(data);
                let grown = joined.len() - old;
                // The old segments (`parts`) are dropped only after the merged segment is inserted,
                // so the journal has the bytes at every moment.
                self.insert(first, joined, created_at);
                // A sync waits for the segments up to some id. So the merged segment takes the
                // lowest id of its parts, or a waiting sync would miss their bytes.
                if let Some(merged) = self.dirty_by_offset.get_mut(&first) {
                    merged.id = parts.iter().map(|(_, part)| part.id).fold(merged.id, u64::min);
                }
                grown
            }
        }
    }

    fn insert(&mut self, file_offset: u64, data: Vec<u8>, created_at: Instant) {
        let journal_copy = self.journal_and_inode_key.as_ref().map(|(journal, number)| {
            let is_in_order = file_offset.is_multiple_of(self.segment_bytes_max);
            let payload_slot = journal
                .allocate_payload_slot(is_in_order || data.len() >= STREAMING_WRITE_BYTES_MIN);
            payload_slot.write_at(0, &data);
            let (number, len) = (*number, data.len() as u32);
            let record = WriteSegmentRecord {
                inode_journal_key: number,
                file_offset,
                len,
                payload_slot_index: payload_slot.slot_index,
                is_in_flight: false,
                request_sequence: None,
            };
            JournaledSegment {
                record,
                record_guard: journal.add_record(&ClientJournalRecord::Segment(record)),
                payload_slot,
            }
        });
        let id = self.new_id();
        self.dirty_by_offset
            .insert(file_offset, DirtySegment { id, data, created_at, journal_copy });
    }

    fn new_id(&mut self) -> SegmentId {
        self.next_id += 1;
        self.next_id - 1
    }

    /// Refills an empty write buffer from the journal, after the mount's previous server process
    /// has died. Bytes from the file offset `end` on are dropped, because their write call had not
    /// returned.
    ///
    /// Returns the ranges (offset and data) that were in flight and must be sent again, and the
    /// total number of restored bytes.
    pub(crate) fn restore_from_journal(
        &mut self,
        mut copies: Vec<JournaledSegment>,
        end: u64,
        sequences: &RequestSequenceAllocator,
        now: Instant,
    ) -> std::io::Result<(Vec<(u64, Bytes)>, usize)> {
        let (mut ready, mut bytes) = (Vec::new(), 0);
        // If the process died while it merged buffered ranges, the journal has both the merged
        // range and its parts. Sort the longest first, so that the merged range is restored and the
        // parts are skipped.
        copies.sort_by_key(|copy| std::cmp::Reverse(copy.record.len));
        let mut restored: Vec<JournaledSegment> = Vec::new();
        for copy in copies {
            let is_part = |whole: &WriteSegmentRecord, part: &WriteSegmentRecord| {
                !part.is_in_flight
                    && !whole.is_in_flight
                    && (whole.file_offset..whole.file_offset + u64::from(whole.len))
                        .contains(&part.file_offset)
            };
            if copy.record.file_offset < end
                && !restored.iter().any(|k| is_part(&k.record, &copy.record))
            {
                restored.push(copy);
            }
        }
        for mut copy in restored {
            copy.update_record(|saved| {
                saved.len = u64::from(saved.len).min(end - saved.file_offset) as u32
            });
            let WriteSegmentRecord { file_offset, len, is_in_flight, request_sequence, .. } =
                copy.record;
            let (id, data, copy) =
                (self.new_id(), copy.payload_slot.read(len as usize)?, Some(copy));
            bytes += data.len();
            if is_in_flight {
                let (data, restored_request_guard) = (
                    Bytes::from(data),
                    request_sequence.map(|s| sequences.restore_unanswered_request(s, None)),
                );
                ready.push((file_offset, data.clone()));
                self.in_flight_by_offset.insert(
                    file_offset,
                    InFlightSegment { id, data, journal_copy: copy, restored_request_guard },
                );
            } else {
                self.dirty_by_offset.insert(
                    file_offset,
                    DirtySegment { id, data, created_at: now, journal_copy: copy },
                );
            }
        }
        Ok((ready, bytes))
    }

    /// Whether the in-flight write at the file offset `start` got its sequence number from the
    /// mount's previous server process.
    pub(crate) fn has_restored_sequence(&self, start: u64) -> bool {
        self.in_flight_by_offset.get(&start).is_some_and(|f| f.restored_request_guard.is_some())
    }

    /// Assigns a request sequence number to the in-flight write at the file offset `start`, and
    /// records the number in the journal. Keep the returned guard until
    /// [`Self::remove_in_flight_segment`].
    pub(crate) fn assign_request_sequence(
        &mut self,
        start: u64,
        sequences: &RequestSequenceAllocator,
    ) -> UnansweredRequestGuard {
        let Some(in_flight) = self.in_flight_by_offset.get_mut(&start) else {
            return sequences.allocate();
        };
        let sequence_guard =
            in_flight.restored_request_guard.take().unwrap_or_else(|| sequences.allocate());
        if let Some(copy) = &mut in_flight.journal_copy {
            copy.update_record(|saved| {
                saved.request_sequence = Some(sequence_guard.request_sequence())
            });
        }
        sequence_guard
    }

    /// Marks the file's very first write for sending at once, if it has less than
    /// [`STREAMING_WRITE_BYTES_MIN`] bytes. Most new files are written in one call. Sending early
    /// overlaps the transfer with the program's chmod and utimes calls before the close. Later
    /// writes are buffered as usual.
    pub(crate) fn force_send_if_small_first_write(&mut self) {
        let first = self.next_id == 2
            && self.last_segment_id_due_for_sending == 0
            && !self.is_first_write_early_send_disabled;
        if first && self.dirty_by_offset.values().all(|d| d.data.len() < STREAMING_WRITE_BYTES_MIN)
        {
            self.force_send_all_segments();
        }
    }

    /// Turns off the optimisation that sends a file's first write to a data node at once
    /// ([`Self::force_send_if_small_first_write`]). Used for a new file whose bytes may instead be
    /// queued at the close.
    pub(crate) fn disable_early_send_of_first_write(&mut self) {
        self.is_first_write_early_send_disabled = true;
    }

    /// Marks all buffered byte ranges (segments) for sending to the data nodes, even those that
    /// could still grow. Returns the newest segment's id, for [`Self::has_segments_up_to`].
    pub(crate) fn force_send_all_segments(&mut self) -> SegmentId {
        self.last_segment_id_due_for_sending = self.next_id - 1;
        self.last_segment_id_due_for_sending
    }

    /// Marks all buffered data for sending, if any unsent data has been in the buffer since
    /// `dirtied_before` or earlier. Returns whether the buffer had data that old.
    pub(crate) fn force_send_all_if_overdue(&mut self, dirtied_before: Instant) -> bool {
        let old = self.dirty_by_offset.values().any(|d| d.created_at <= dirtied_before);
        if old {
            self.force_send_all_segments();
        }
        old
    }

    /// Takes the unsent segments that may be sent now: those that are full (they end at a multiple
    /// of `segment_bytes_max`) or marked for sending, and overlap no segment in flight. They count
    /// as in flight from now on.
    pub(crate) fn take_sendable_segments(&mut self) -> Vec<(u64, Bytes)> {
        // A new file that ends exactly at this limit can still be queued at its close.
        let queued_end = STAGED_FILE_BYTES_MAX as u64;
        let may_be_queued =
            self.is_first_write_early_send_disabled && self.end_offset() == queued_end;
        let is_sendable = |start: &u64, d: &mut DirtySegment| {
            let end = start + d.data.len() as u64;
            let is_full =
                end.is_multiple_of(self.segment_bytes_max) && !(may_be_queued && end == queued_end);
            let overlaps_in_flight = || {
                let last = self.in_flight_by_offset.range(..end).next_back();
                last.is_some_and(|(s, f)| s + f.data.len() as u64 > *start)
            };
            (is_full || d.id <= self.last_segment_id_due_for_sending) && !overlaps_in_flight()
        };
        let ready = Vec::from_iter(self.dirty_by_offset.extract_if(.., is_sendable));
        let mut out = Vec::new();
        for (start, DirtySegment { id, data, mut journal_copy, .. }) in ready {
            if let Some(copy) = &mut journal_copy {
                copy.update_record(|saved| saved.is_in_flight = true);
            }
            let data = Bytes::from(data);
            out.push((start, data.clone()));
            let segment = InFlightSegment { id, data, journal_copy, restored_request_guard: None };
            self.in_flight_by_offset.insert(start, segment);
        }
        out
    }

    /// Removes the in-flight write at `file_offset` from the buffer, after the write was
    /// acknowledged or has failed. Returns its length in bytes.
    pub(crate) fn remove_in_flight_segment(&mut self, file_offset: u64) -> usize {
        self.in_flight_by_offset.remove(&file_offset).map_or(0, |f| f.data.len())
    }

    /// Returns whether any buffered byte range with an id up to `last_segment` is still unsent or
    /// in flight.
    pub(crate) fn has_segments_up_to(&self, last_segment: SegmentId) -> bool {
        self.dirty_by_offset.values().any(|d| d.id <= last_segment)
            || self.in_flight_by_offset.values().any(|f| f.id <= last_segment)
    }

    /// Returns `true` if none of the buffered data is currently being sent to a data node.
    pub(crate) fn has_nothing_in_flight(&self) -> bool {
        self.in_flight_by_offset.is_empty()
    }

    /// Returns the buffer's unsent data as one byte vector that starts at file offset 0. Gaps are
    /// filled with zeros.
    pub(crate) fn unsent_data_from_offset_zero(&self) -> Vec<u8> {
        let mut all = Vec::with_capacity(self.end_offset() as usize);
        for (start, segment) in &self.dirty_by_offset {
            all.resize(*start as usize, 0);
            all.extend_from_slice(&segment.data);
        }
        all
    }

    /// Drops all buffered data that has not been sent yet. Returns the number of dropped bytes.
    pub(crate) fn discard_dirty_segments(&mut self) -> usize {
        std::mem::take(&mut self.dirty_by_offset).values().map(|segment| segment.data.len()).sum()
    }

    /// Drops the unsent bytes from the file offset `end` on. Returns their number.
    pub(crate) fn truncate(&mut self, end: u64) -> usize {
        let beyond = self.dirty_by_offset.split_off(&end);
        let mut freed: usize = beyond.into_values().map(|segment| segment.data.len()).sum();
        if let Some((start, last)) = self.dirty_by_offset.iter_mut().next_back() {
            let len = last.data.len().min((end - start) as usize);
            freed += last.data.len() - len;
            last.data.truncate(len);
            last.data.shrink_to_fit();
            if let Some(copy) = &mut last.journal_copy {
                copy.update_record(|saved| saved.len = len as u32);
            }
        }
        freed
    }

    /// Whether nothing is buffered.
    pub(crate) fn is_empty(&self) -> bool {
        self.dirty_by_offset.is_empty() && self.in_flight_by_offset.is_empty()
    }

    /// The file offset of the first buffered byte.
    pub(crate) fn start_offset(&self) -> Option<u64> {
        let (dirty, in_flight) = (self.dirty_by_offset.keys(), self.in_flight_by_offset.keys());
        dirty.take(1).chain(in_flight.take(1)).copied().min()
    }

    /// The end offset (exclusive) of the buffered data in the file. 0 if the buffer is empty.
    pub(crate) fn end_offset(&self) -> u64 {
        let dirty =
            self.dirty_by_offset.last_key_value().map_or(0, |(s, d)| s + d.data.len() as u64);
        let in_flight =
            self.in_flight_by_offset.last_key_value().map_or(0, |(s, f)| s + f.data.len() as u64);
        dirty.max(in_flight)
    }

    /// The buffered bytes within `start..end`, as pairs of offset and data. A read copies them over
    /// the data node's reply, in this order: later pairs are newer.
    pub(crate) fn buffered_data_in_range(&self, start: u64, end: u64) -> Vec<(u64, Bytes)> {
        let mut out = Vec::new();
        // The segments of each map are disjoint, so the search can stop at the first one that ends
        // before `start`.
        for (s, f) in self.in_flight_by_offset.range(..end).rev() {
            let f_end = s + f.data.len() as u64;
            if f_end <= start {
                break;
            }
            let (from, to) = (start.max(*s), end.min(f_end));
            out.push((from, f.data.slice((from - s) as usize..(to - s) as usize)));
        }
        for (s, d) in self.dirty_by_offset.range(..end).rev() {
            let d_end = s + d.data.len() as u64;
            if d_end <= start {
                break;
            }
            let (from, to) = (start.max(*s), end.min(d_end));
            let bytes = &d.data[(from - s) as usize..(to - s) as usize];
            out.push((from, Bytes::copy_from_slice(bytes)));
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    const SEGMENT: usize = 64;

    #[test]
    fn a_sync_waits_for_bytes_that_a_later_write_has_merged_into_its_own() {
        let (mut buffer, now) = (WriteBuffer::new(SEGMENT, None), Instant::now());
        buffer.write(10, b"first", now);
        buffer.force_send_all_segments();
        assert_eq!(buffer.take_sendable_segments().len(), 1);
        // These bytes can't be sent before the segment that they overlap has its reply.
        buffer.write(10, b"synced", now);
        let last_segment = buffer.force_send_all_segments();
        buffer.write(8, b"later", now);
        buffer.remove_in_flight_segment(10);
        assert!(buffer.has_segments_up_to(last_segment), "the sync ends before its bytes are sent");
        assert_eq!(buffer.take_sendable_segments(), [(8, Bytes::from_static(b"laterced"))]);
    }

    /// A node that applies the segments in any order, and a model of the file as it was written.
    #[test]
    fn the_file_has_the_written_bytes_in_any_order_of_segments() {
        for seed in 0..200u64 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut buffer = WriteBuffer::new(SEGMENT, None);
            let (mut model, mut node) = (vec![0u8; 1024], vec![0u8; 1024]);
            let mut flights: Vec<(u64, Bytes)> = Vec::new();
            let mut held = 0usize;
            for step in 0..300u32 {
                match rng.random_range(0..10) {
                    0..6 => {
                        let len = rng.random_range(1..100);
                        let at = rng.random_range(0..1024 - len);
                        let data: Vec<u8> = (0..len).map(|_| rng.random()).collect();
                        model[at..at + len].copy_from_slice(&data);
                        held += buffer.write(at as u64, &data, Instant::now());
                    }
                    6 => {
                        buffer.force_send_all_segments();
                    }
                    7 => flights.extend(buffer.take_sendable_segments()),
                    _ if !flights.is_empty() => {
                        let (at, data) = flights.swap_remove(rng.random_range(0..flights.len()));
                        node[at as usize..at as usize + data.len()].copy_from_slice(&data);
                        held -= buffer.remove_in_flight_segment(at);
                    }
                    _ => {}
                }
                // A read through the buffer always shows the writer's own writes.
                let (a, b) = (rng.random_range(0..1024u64), rng.random_range(0..1024u64));
                let (a, b) = (a.min(b), a.max(b));
                let mut seen = node[a as usize..b as usize].to_vec();
                for (s, bytes) in buffer.buffered_data_in_range(a, b) {
                    let at = (s - a) as usize;
                    seen[at..at + bytes.len()].copy_from_slice(&bytes);
                }
                assert_eq!(seen, model[a as usize..b as usize], "seed {seed} step {step}");
                let total: usize =
                    buffer.dirty_by_offset.values().map(|d| d.data.len()).sum::<usize>()
                        + buffer.in_flight_by_offset.values().map(|f| f.data.len()).sum::<usize>();
                assert_eq!(total, held, "seed {seed} step {step}: bytes are counted");
            }
            let mark = buffer.force_send_all_segments();
            while buffer.has_segments_up_to(mark) {
                flights.extend(buffer.take_sendable_segments());
                let (at, data) = flights.pop().expect("a pending segment is in flight");
                node[at as usize..at as usize + data.len()].copy_from_slice(&data);
                buffer.remove_in_flight_segment(at);
            }
            assert!(buffer.is_empty(), "seed {seed}");
            assert_eq!(node, model, "seed {seed}");
        }
    }

    /// The process dies at a random write to its journal, again and again. Each next process
    /// repeats the write that had not returned. The node applies each sequence number once.
    #[test]
    fn the_next_process_sends_each_returned_write_whenever_a_process_dies() {
        use crate::journal::file::tests::{again, empty};
        for seed in 0..200u64 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (mut model, mut node) = (vec![0u8; 512], vec![0u8; 512]);
            let (mut journal, mut applied) = (empty(), std::collections::BTreeSet::new());
            let (mut end, mut unreturned) = (0, None::<(usize, Vec<u8>)>);
            for life in 1..=6 {
                let found = again(&journal);
                journal = found.journal;
                let copy = |(record, record_guard)| match record {
                    ClientJournalRecord::Segment(record) => JournaledSegment {
                        record,
                        record_guard,
                        payload_slot: journal.restore_payload_slot(record.payload_slot_index),
                    },
                    other => panic!("{other:?}"),
                };
                let copies = found.records_with_guards.into_iter().map(copy).collect();
                let (sequences, now) =
                    (RequestSequenceAllocator::starting_after(life << 20), Instant::now());
                let mut buffer = WriteBuffer::new(SEGMENT, Some((Arc::clone(&journal), 1)));
                let is_last = life == 6;
                journal.simulate_crash_after_writes(if is_last {
                    u64::MAX
                } else {
                    rng.random_range(1..150)
                });
                let (mut flights, _) =
                    buffer.restore_from_journal(copies, end, &sequences, now).expect("data");
                while !journal.is_read_only()
                    && (unreturned.is_some() || !is_last || !buffer.is_empty())
                {
                    if unreturned.is_some() || !is_last && rng.random_bool(0.6) {
                        let (at, data) = unreturned.get_or_insert_with(|| {
                            let data: Vec<u8> =
                                (0..rng.random_range(1..40)).map(|_| rng.random()).collect();
                            (rng.random_range(0..512 - data.len()), data)
                        });
                        buffer.write(*at as u64, data, now);
                        flights.extend(buffer.take_sendable_segments());
                        if !journal.is_read_only() {
                            model[*at..*at + data.len()].copy_from_slice(data);
                            (end, unreturned) = (buffer.end_offset(), None);
                        }
                    } else if flights.is_empty() {
                        buffer.force_send_all_segments();
                        flights.extend(buffer.take_sendable_segments());
                    } else {
                        let (at, data) = flights.swap_remove(rng.random_range(0..flights.len()));
                        let sequence_guard = buffer.assign_request_sequence(at, &sequences);
                        if !journal.is_read_only()
                            && applied.insert(sequence_guard.request_sequence())
                        {
                            node[at as usize..][..data.len()].copy_from_slice(&data);
                        }
                        buffer.remove_in_flight_segment(at);
                    }
                }
            }
            assert_eq!(node, model, "seed {seed}");
        }
    }

    #[test]
    fn contiguous_small_writes_become_one_flight_per_segment() {
        let mut b = WriteBuffer::new(SEGMENT, None);
        for i in 0..32u64 {
            b.write(i * 8, &[i as u8; 8], Instant::now());
        }
        let flights = b.take_sendable_segments();
        assert_eq!(flights.iter().map(|(s, _)| *s).collect::<Vec<_>>(), [0, 64, 128, 192]);
        assert!(flights.iter().all(|(_, d)| d.len() == SEGMENT));
    }

    #[test]
    fn only_the_first_short_segment_goes_early() {
        let mut b = WriteBuffer::new(1 << 20, None);
        b.write(0, &[1; 10], Instant::now());
        b.force_send_if_small_first_write();
        assert_eq!(b.take_sendable_segments().len(), 1);
        b.write(10, &[2; 10], Instant::now());
        b.force_send_if_small_first_write();
        assert!(b.take_sendable_segments().is_empty(), "the second write is collected");
        let mut stream = WriteBuffer::new(1 << 20, None);
        stream.write(0, &[1; STREAMING_WRITE_BYTES_MIN], Instant::now());
        stream.force_send_if_small_first_write();
        assert!(
            stream.take_sendable_segments().is_empty(),
            "a long write is sent in whole segments"
        );
    }

    #[test]
    fn a_first_write_that_may_become_inline_data_stays_in_the_buffer() {
        let mut b = WriteBuffer::new(1 << 20, None);
        b.disable_early_send_of_first_write();
        b.write(0, &[1; 10], Instant::now());
        b.force_send_if_small_first_write();
        assert!(b.take_sendable_segments().is_empty());
    }

    #[test]
    fn a_segment_waits_for_an_overlapping_flight() {
        let mut b = WriteBuffer::new(SEGMENT, None);
        b.write(0, &[1; 10], Instant::now());
        b.force_send_all_segments();
        assert_eq!(b.take_sendable_segments().len(), 1);
        b.write(5, &[2; 10], Instant::now());
        let mark = b.force_send_all_segments();
        assert!(b.take_sendable_segments().is_empty(), "the older write is not acknowledged");
        assert_eq!(b.remove_in_flight_segment(0), 10);
        assert_eq!(b.take_sendable_segments().len(), 1);
        assert!(b.has_segments_up_to(mark));
        b.remove_in_flight_segment(5);
        assert!(!b.has_segments_up_to(mark));
    }
}
