//! The write buffer of one file: written data that no data node has acknowledged yet. This module
//! reads no clock, and does no I/O except for its copy in the journal.
//!
//! There are two sets of ranges. *Dirty* segments collect writes. They are disjoint, none crosses a
//! multiple of the segment size, and contiguous writes are merged. Segments *in flight* are being
//! sent. They never change and never overlap, because a dirty segment is not sent while an
//! overlapping segment is in flight. So writes to one byte keep their order, even after retries.

use crate::journal::file::{Entry, Extent, Journal};
use crate::journal::saved::{Record, SavedSegment};
use crate::journal::sequence::{SequenceAllocator, Ticket};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The number of a segment (a contiguous range of buffered bytes) within one file's write buffer.
/// Later segments have larger numbers.
pub(crate) type SegmentId = u64;

/// Maximum number of unsent segments in one file's write buffer, because each segment has its own
/// overhead. Beyond this, all segments are sent.
const DIRTY_SEGMENTS_MAX: usize = 1024;
/// If the first write into a segment has at least this many bytes, more writes will probably
/// follow. So the segment's memory is allocated at its full size.
const STREAMING_WRITE_BYTES_MIN: usize = 256 << 10;

struct DirtySegment {
    id: SegmentId,
    data: Vec<u8>,
    created_at: Instant,
    copy: Option<JournaledSegment>,
}

struct InFlightSegment {
    id: SegmentId,
    data: Bytes,
    copy: Option<JournaledSegment>,
    /// The sequence number under which the mount's previous server process may already have sent
    /// this segment. The segment is sent again under the same number.
    inherited: Option<Ticket>,
}

/// The journal's copy of one segment of the write buffer: its record, and the extent with its
/// bytes.
pub(crate) struct JournaledSegment {
    pub(crate) saved: SavedSegment,
    pub(crate) entry: Entry,
    pub(crate) extent: Extent,
}

impl JournaledSegment {
    fn change(&mut self, change: impl FnOnce(&mut SavedSegment)) {
        let before = self.saved;
        change(&mut self.saved);
        if self.saved != before {
            self.entry.write(&Record::Segment(self.saved));
        }
    }
}

/// The write buffer of one file: its unsent ("dirty") segments and its segments in flight, each
/// keyed by file offset.
pub(crate) struct WriteBuffer {
    segment_bytes: u64,
    dirty: BTreeMap<u64, DirtySegment>,
    in_flight: BTreeMap<u64, InFlightSegment>,
    next_id: SegmentId,
    /// Unsent segments up to this number are sent as soon as possible, even if they are not full.
    last_due_segment: SegmentId,
    /// Whether the file's first short write stays in the buffer instead of being sent at once,
    /// because it may become inline data.
    is_early_first_write_disabled: bool,
    /// The mount's journal, and the number that identifies this open inode in the journal.
    journal: Option<(Arc<Journal>, u64)>,
}

impl WriteBuffer {
    pub(crate) fn new(segment_bytes: usize, journal: Option<(Arc<Journal>, u64)>) -> Self {
        Self {
            journal,
            segment_bytes: segment_bytes.max(1) as u64,
            dirty: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            next_id: 1,
            last_due_segment: 0,
            is_early_first_write_disabled: false,
        }
    }

    /// Copies a write. Returns the bytes by which the buffer grew; overwritten bytes don't count.
    pub(crate) fn write(&mut self, offset: u64, data: &[u8], now: Instant) -> usize {
        let mut grown = 0;
        let mut at = 0usize;
        while at < data.len() {
            let start = offset + at as u64;
            let boundary = (start / self.segment_bytes + 1) * self.segment_bytes;
            let len = ((boundary - start) as usize).min(data.len() - at);
            grown += self.write_within_segment(start, &data[at..at + len], boundary, now);
            at += len;
        }
        if self.dirty.len() > DIRTY_SEGMENTS_MAX {
            self.mark_all_due();
        }
        grown
    }

    /// Copies a write that lies within one segment-sized block of the file. `boundary` is the end
    /// offset of that block. Returns the bytes by which the buffer grew.
    fn write_within_segment(
        &mut self,
        start: u64,
        data: &[u8],
        boundary: u64,
        now: Instant,
    ) -> usize {
        let end = start + data.len() as u64;
        // Finds the unsent segment that starts at or before this write, and that the write overlaps
        // or continues.
        let before = self
            .dirty
            .range_mut(..=start)
            .next_back()
            .filter(|(s, d)| {
                **s + d.data.len() as u64 >= start && **s + self.segment_bytes >= boundary
            })
            .map(|(s, _)| *s);
        let next = self.dirty.range(start..end).find(|(s, _)| Some(**s) != before).map(|(s, _)| *s);
        match (before, next) {
            (Some(s), None) => {
                let d = self.dirty.get_mut(&s).expect("just found");
                let from = (start - s) as usize;
                let old = d.data.len();
                let inside = (old - from).min(data.len());
                d.data[from..from + inside].copy_from_slice(&data[..inside]);
                d.data.extend_from_slice(&data[inside..]);
                if let Some(copy) = &mut d.copy {
                    copy.extent.write(from, data);
                    copy.change(|saved| saved.len = d.data.len() as u32);
                }
                d.data.len() - old
            }
            (None, None) => {
                let capacity = (boundary - start) as usize;
                let mut held = Vec::with_capacity(match data.len() {
                    n if n >= STREAMING_WRITE_BYTES_MIN => capacity,
                    n => n,
                });
                held.extend_from_slice(data);
                self.insert(start, held, now);
                data.len()
            }
            // The write touches several segments. They are merged into one; this is rare.
            _ => {
                let first = before.unwrap_or(start).min(start);
                let keys: Vec<u64> = before
                    .into_iter()
                    .chain(
                        self.dirty
                            .range(start..end)
                            .map(|(s, _)| *s)
                            .filter(|s| Some(*s) != before),
                    )
                    .collect();
                let parts: Vec<(u64, DirtySegment)> =
                    keys.iter().filter_map(|s| self.dirty.remove(s).map(|d| (*s, d))).collect();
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
                grown
            }
        }
    }

    fn insert(&mut self, start: u64, data: Vec<u8>, created_at: Instant) {
        let copy = self.journal.as_ref().map(|(journal, number)| {
            let is_in_order = start.is_multiple_of(self.segment_bytes);
            let extent = journal.new_extent(is_in_order || data.len() >= STREAMING_WRITE_BYTES_MIN);
            extent.write(0, &data);
            let (number, len) = (*number, data.len() as u32);
            let saved = SavedSegment {
                number,
                start,
                len,
                extent: extent.number,
                is_in_flight: false,
                sequence: None,
            };
            JournaledSegment { saved, entry: journal.add(&Record::Segment(saved)), extent }
        });
        let id = self.new_id();
        self.dirty.insert(start, DirtySegment { id, data, created_at, copy });
    }

    fn new_id(&mut self) -> SegmentId {
        self.next_id += 1;
        self.next_id - 1
    }

    /// Restores the journaled segments of the mount's previous server process into an empty buffer.
    /// Bytes from the offset `end` on belong to a write call that had not returned, and are
    /// dropped. Returns the segments that must be sent now, and the total size of all restored
    /// segments.
    pub(crate) fn inherit(
        &mut self,
        mut copies: Vec<JournaledSegment>,
        end: u64,
        sequences: &SequenceAllocator,
        now: Instant,
    ) -> std::io::Result<(Vec<(u64, Bytes)>, usize)> {
        let (mut ready, mut bytes) = (Vec::new(), 0);
        // If the process died during a merge, the journal has the merged segment and its parts. The
        // merged segment is the longest, so it comes first, and the parts are skipped.
        copies.sort_by_key(|copy| std::cmp::Reverse(copy.saved.len));
        let mut restored: Vec<JournaledSegment> = Vec::new();
        for copy in copies {
            let is_part = |whole: &SavedSegment, part: &SavedSegment| {
                !part.is_in_flight
                    && !whole.is_in_flight
                    && (whole.start..whole.start + u64::from(whole.len)).contains(&part.start)
            };
            if copy.saved.start < end && !restored.iter().any(|k| is_part(&k.saved, &copy.saved)) {
                restored.push(copy);
            }
        }
        for mut copy in restored {
            copy.change(|saved| saved.len = u64::from(saved.len).min(end - saved.start) as u32);
            let SavedSegment { start, len, is_in_flight, sequence, .. } = copy.saved;
            let (id, data, copy) = (self.new_id(), copy.extent.read(len as usize)?, Some(copy));
            bytes += data.len();
            if is_in_flight {
                let (data, inherited) =
                    (Bytes::from(data), sequence.map(|s| sequences.inherit(s, None)));
                ready.push((sequence.is_none(), start, data.clone()));
                self.in_flight.insert(start, InFlightSegment { id, data, copy, inherited });
            } else {
                self.dirty.insert(start, DirtySegment { id, data, created_at: now, copy });
            }
        }
        // Segments that already have a sequence number are sent first. A data node remembers only a
        // limited range of sequence numbers, so it may hold back newer writes until these have
        // arrived.
        ready.sort_by_key(|(is_new, ..)| *is_new);
        Ok((ready.into_iter().map(|(_, start, data)| (start, data)).collect(), bytes))
    }

    /// Returns the sequence number for sending the in-flight segment at the offset `start`, and
    /// records the number in the journal. The ticket must live until [`Self::complete_segment`].
    pub(crate) fn ticket(&mut self, start: u64, sequences: &SequenceAllocator) -> Ticket {
        let Some(in_flight) = self.in_flight.get_mut(&start) else { return sequences.begin() };
        let ticket = in_flight.inherited.take().unwrap_or_else(|| sequences.begin());
        if let Some(copy) = &mut in_flight.copy {
            copy.change(|saved| saved.sequence = Some(ticket.sequence()));
        }
        ticket
    }

    /// Marks the file's very first segment for sending at once, if the segment is short. Most new
    /// files are written in one call and then closed. This way their data is sent while the program
    /// still sets times and modes. Later writes are collected as usual.
    pub(crate) fn send_first_write_early(&mut self) {
        let first =
            self.next_id == 2 && self.last_due_segment == 0 && !self.is_early_first_write_disabled;
        if first && self.dirty.values().all(|d| d.data.len() < STREAMING_WRITE_BYTES_MIN) {
            self.mark_all_due();
        }
    }

    /// Turns [`Self::send_first_write_early`] off. Used for a new file whose bytes may be sent as
    /// inline data instead.
    pub(crate) fn disable_early_first_write(&mut self) {
        self.is_early_first_write_disabled = true;
    }

    /// Marks all buffered segments for sending, even those that aren't full. Returns the newest
    /// segment's number, for [`Self::has_segments_up_to`].
    pub(crate) fn mark_all_due(&mut self) -> SegmentId {
        self.last_due_segment = self.next_id - 1;
        self.last_due_segment
    }

    /// Marks all buffered segments for sending, if any unsent segment was created at or before
    /// `limit`. Returns whether that was so.
    pub(crate) fn mark_all_due_if_older(&mut self, limit: Instant) -> bool {
        let old = self.dirty.values().any(|d| d.created_at <= limit);
        if old {
            self.mark_all_due();
        }
        old
    }

    /// Takes the unsent segments that may be sent now: those that are full or marked for sending,
    /// and overlap no segment in flight. They count as in flight from now on.
    pub(crate) fn take_sendable_segments(&mut self) -> Vec<(u64, Bytes)> {
        let mut out = Vec::new();
        let ready: Vec<u64> = self
            .dirty
            .iter()
            .filter(|(start, d)| {
                let end = **start + d.data.len() as u64;
                let full = end.is_multiple_of(self.segment_bytes);
                (full || d.id <= self.last_due_segment) && !self.overlaps_in_flight(**start, end)
            })
            .map(|(start, _)| *start)
            .collect();
        for start in ready {
            if let Some(DirtySegment { id, data, mut copy, .. }) = self.dirty.remove(&start) {
                let data = Bytes::from(data);
                if let Some(copy) = &mut copy {
                    copy.change(|saved| saved.is_in_flight = true);
                }
                self.in_flight.insert(
                    start,
                    InFlightSegment { id, data: data.clone(), copy, inherited: None },
                );
                out.push((start, data));
            }
        }
        out
    }

    fn overlaps_in_flight(&self, start: u64, end: u64) -> bool {
        self.in_flight
            .range(..end)
            .next_back()
            .is_some_and(|(s, f)| s + f.data.len() as u64 > start)
    }

    /// Removes an in-flight segment that was acknowledged or has failed. Returns its length.
    pub(crate) fn complete_segment(&mut self, start: u64) -> usize {
        self.in_flight.remove(&start).map_or(0, |f| f.data.len())
    }

    /// Whether a segment with a number up to `mark` is still unsent or in flight.
    pub(crate) fn has_segments_up_to(&self, mark: SegmentId) -> bool {
        self.dirty.values().any(|d| d.id <= mark) || self.in_flight.values().any(|f| f.id <= mark)
    }

    /// Whether no segment is being sent.
    pub(crate) fn has_nothing_in_flight(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// The file's content according to the unsent segments: their bytes from offset 0 on, with
    /// zeros in the gaps.
    pub(crate) fn contiguous_bytes(&self) -> Vec<u8> {
        let mut all = Vec::with_capacity(self.end() as usize);
        for (start, segment) in &self.dirty {
            all.resize(*start as usize, 0);
            all.extend_from_slice(&segment.data);
        }
        all
    }

    /// Drops the dirty segments. Returns their total size.
    pub(crate) fn clear(&mut self) -> usize {
        std::mem::take(&mut self.dirty).values().map(|segment| segment.data.len()).sum()
    }

    /// Whether nothing is buffered.
    pub(crate) fn is_empty(&self) -> bool {
        self.dirty.is_empty() && self.in_flight.is_empty()
    }

    /// The end offset (exclusive) of the buffered data in the file. 0 if the buffer is empty.
    pub(crate) fn end(&self) -> u64 {
        let dirty = self.dirty.last_key_value().map_or(0, |(s, d)| s + d.data.len() as u64);
        let in_flight = self.in_flight.last_key_value().map_or(0, |(s, f)| s + f.data.len() as u64);
        dirty.max(in_flight)
    }

    /// The buffered bytes within `start..end`, as pairs of offset and data. A read copies them over
    /// the data node's reply, in this order: later pairs are newer.
    pub(crate) fn overlay(&self, start: u64, end: u64) -> Vec<(u64, Bytes)> {
        let mut out = Vec::new();
        // The segments of each map are disjoint, so the search can stop at the first one that ends
        // before `start`.
        for (s, f) in self.in_flight.range(..end).rev() {
            let f_end = s + f.data.len() as u64;
            if f_end <= start {
                break;
            }
            let (from, to) = (start.max(*s), end.min(f_end));
            out.push((from, f.data.slice((from - s) as usize..(to - s) as usize)));
        }
        for (s, d) in self.dirty.range(..end).rev() {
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
    use rand::{Rng, SeedableRng};

    const SEGMENT: usize = 64;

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
                        buffer.mark_all_due();
                    }
                    7 => flights.extend(buffer.take_sendable_segments()),
                    _ if !flights.is_empty() => {
                        let (at, data) = flights.swap_remove(rng.random_range(0..flights.len()));
                        node[at as usize..at as usize + data.len()].copy_from_slice(&data);
                        held -= buffer.complete_segment(at);
                    }
                    _ => {}
                }
                // A read through the buffer always shows the writer's own writes.
                let (a, b) = (rng.random_range(0..1024u64), rng.random_range(0..1024u64));
                let (a, b) = (a.min(b), a.max(b));
                let mut seen = node[a as usize..b as usize].to_vec();
                for (s, bytes) in buffer.overlay(a, b) {
                    let at = (s - a) as usize;
                    seen[at..at + bytes.len()].copy_from_slice(&bytes);
                }
                assert_eq!(seen, model[a as usize..b as usize], "seed {seed} step {step}");
                let total: usize = buffer.dirty.values().map(|d| d.data.len()).sum::<usize>()
                    + buffer.in_flight.values().map(|f| f.data.len()).sum::<usize>();
                assert_eq!(total, held, "seed {seed} step {step}: bytes are counted");
            }
            let mark = buffer.mark_all_due();
            while buffer.has_segments_up_to(mark) {
                flights.extend(buffer.take_sendable_segments());
                let (at, data) = flights.pop().expect("a pending segment is in flight");
                node[at as usize..at as usize + data.len()].copy_from_slice(&data);
                buffer.complete_segment(at);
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
                let copy = |(record, entry)| match record {
                    Record::Segment(saved) => {
                        JournaledSegment { saved, entry, extent: journal.extent(saved.extent) }
                    }
                    other => panic!("{other:?}"),
                };
                let copies = found.records.into_iter().map(copy).collect();
                let (sequences, now) = (SequenceAllocator::after(life << 20), Instant::now());
                let mut buffer = WriteBuffer::new(SEGMENT, Some((Arc::clone(&journal), 1)));
                let is_last = life == 6;
                journal.freeze_after(if is_last { u64::MAX } else { rng.random_range(1..150) });
                let (mut flights, _) = buffer.inherit(copies, end, &sequences, now).expect("data");
                while !journal.is_frozen()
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
                        if !journal.is_frozen() {
                            model[*at..*at + data.len()].copy_from_slice(data);
                            (end, unreturned) = (buffer.end(), None);
                        }
                    } else if flights.is_empty() {
                        buffer.mark_all_due();
                        flights.extend(buffer.take_sendable_segments());
                    } else {
                        let (at, data) = flights.swap_remove(rng.random_range(0..flights.len()));
                        let ticket = buffer.ticket(at, &sequences);
                        if !journal.is_frozen() && applied.insert(ticket.sequence()) {
                            node[at as usize..][..data.len()].copy_from_slice(&data);
                        }
                        buffer.complete_segment(at);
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
        b.send_first_write_early();
        assert_eq!(b.take_sendable_segments().len(), 1);
        b.write(10, &[2; 10], Instant::now());
        b.send_first_write_early();
        assert!(b.take_sendable_segments().is_empty(), "the second write is collected");
        let mut stream = WriteBuffer::new(1 << 20, None);
        stream.write(0, &[1; STREAMING_WRITE_BYTES_MIN], Instant::now());
        stream.send_first_write_early();
        assert!(
            stream.take_sendable_segments().is_empty(),
            "a long write is sent in whole segments"
        );
    }

    #[test]
    fn a_first_write_that_may_become_inline_data_stays_in_the_buffer() {
        let mut b = WriteBuffer::new(1 << 20, None);
        b.disable_early_first_write();
        b.write(0, &[1; 10], Instant::now());
        b.send_first_write_early();
        assert!(b.take_sendable_segments().is_empty());
    }

    #[test]
    fn a_segment_waits_for_an_overlapping_flight() {
        let mut b = WriteBuffer::new(SEGMENT, None);
        b.write(0, &[1; 10], Instant::now());
        b.mark_all_due();
        assert_eq!(b.take_sendable_segments().len(), 1);
        b.write(5, &[2; 10], Instant::now());
        let mark = b.mark_all_due();
        assert!(b.take_sendable_segments().is_empty(), "the older write is not acknowledged");
        assert_eq!(b.complete_segment(0), 10);
        assert_eq!(b.take_sendable_segments().len(), 1);
        assert!(b.has_segments_up_to(mark));
        b.complete_segment(5);
        assert!(!b.has_segments_up_to(mark));
    }
}
