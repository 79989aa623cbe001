//! Reads the Raft log's segment files after a start, and rebuilds the in-memory index from them.
//!
//! A torn tail is erased: it is a last write that was never acknowledged. If valid frames follow a
//! damaged frame, the start fails. Those later frames were acknowledged, and acknowledged entries
//! must never be dropped (invariant I1).

use super::super::LogId;
use super::super::disk::{self, Disk, DiskFile, OpenMode};
use super::super::unreadable::Unreadable;
use super::appender::Appender;
use super::frame::{self, LogOp, SEGMENT_HEADER_BYTES, SegmentHeader};
use super::index::{EntryLocation, RaftLogIndex};
use super::segment;
use std::io;
use std::path::Path;

/// The end of the Raft log on disk, where appending continues, and the list of the older segment
/// files.
#[derive(Debug)]
pub(super) struct LogTail {
    pub(super) file: Appender,
    pub(super) segment_number: u64,
    /// The sequence number that the next log frame gets.
    pub(super) next_frame_sequence: u64,
    /// The segment files before the current one, oldest first. Each pair has the segment's number
    /// and the highest Raft log index in the segment. A file is deleted once the log is purged up
    /// to that index.
    pub(super) last_log_index_by_older_segment: Vec<(u64, u64)>,
    /// Highest entry index in the current segment.
    pub(super) last_log_index_in_segment: u64,
}

fn damaged_log_error(dir: &Path, number: u64, what: impl std::fmt::Display) -> io::Error {
    Unreadable::Damaged(what.to_string()).in_file(&segment::path(dir, number))
}

/// Replays all segments. `None`: the directory has no log yet.
pub(super) fn recover(
    disk: &dyn Disk,
    dir: &Path,
    index: &mut RaftLogIndex,
) -> io::Result<Option<LogTail>> {
    let mut numbers = segment::list(disk, dir)?;
    // Removes trailing files that are too short for a segment header. Such a file can't hold
    // acknowledged entries: appends go only to segments that already had their header and full size
    // when they got their name.
    while let Some(&last) = numbers.last() {
        let bytes = disk.open(&segment::path(dir, last), OpenMode::Read)?.size_bytes()?;
        if bytes >= SEGMENT_HEADER_BYTES as u64 {
            break;
        }
        segment::remove(disk, dir, last)?;
        numbers.pop();
    }
    let mut older = Vec::new();
    let mut expected: Option<u64> = None;
    let mut previous: Option<u64> = None;
    for (i, &number) in numbers.iter().enumerate() {
        if previous.is_some_and(|p| p + 1 != number) {
            return Err(damaged_log_error(dir, number, "the segment before it is missing"));
        }
        previous = Some(number);
        let last = i + 1 == numbers.len();
        let bytes = disk::read(disk, &segment::path(dir, number))?;
        let header =
            SegmentHeader::decode(&bytes).map_err(|e| e.in_file(&segment::path(dir, number)))?;
        if header.segment_number != number {
            return Err(damaged_log_error(
                dir,
                number,
                format!("its header has number {}", header.segment_number),
            ));
        }
        if expected.is_some_and(|e| e != header.first_frame_sequence) {
            return Err(damaged_log_error(dir, number, "frames before it are missing"));
        }
        if i == 0 {
            index.set_last_purged(header.last_purged);
        }
        let replayed = replay_segment_into_index(dir, &header, &bytes, index)?;
        expected = Some(replayed.next_frame_sequence);
        if !last {
            // If frames are missing at the end of this segment, the next iteration detects that.
            // The next segment's header names its first frame's sequence number, which then differs
            // from `expected`.
            older.push((number, replayed.last_log_index));
            continue;
        }
        let file = disk.open(&segment::path(dir, number), OpenMode::Write)?;
        zero_torn_tail(&*file, replayed.end_offset, &bytes)?;
        return Ok(Some(LogTail {
            file: Appender::open(disk, &segment::path(dir, number), replayed.end_offset)?,
            segment_number: number,
            next_frame_sequence: replayed.next_frame_sequence,
            last_log_index_by_older_segment: older,
            last_log_index_in_segment: replayed.last_log_index,
        }));
    }
    Ok(None)
}

struct ReplayedSegment {
    end_offset: u64,
    next_frame_sequence: u64,
    last_log_index: u64,
}

fn replay_segment_into_index(
    dir: &Path,
    header: &SegmentHeader,
    bytes: &[u8],
    index: &mut RaftLogIndex,
) -> io::Result<ReplayedSegment> {
    let number = header.segment_number;
    let mut at = SEGMENT_HEADER_BYTES;
    let mut sequence = header.first_frame_sequence;
    let mut last_log_index = 0;
    while let Some(found) = frame::decode_frame(number, &bytes[at..]) {
        if found.frame_sequence != sequence {
            let text = format!("frame {} where {sequence} should be", found.frame_sequence);
            return Err(damaged_log_error(dir, number, text));
        }
        let mut offset = 0;
        for _ in 0..found.op_count {
            let (op, taken) = frame::decode_op(&found.payload[offset..])
                .map_err(|e| e.in_file(&segment::path(dir, number)))?;
            let place = (at + frame::FRAME_HEADER_BYTES + offset) as u64;
            if let LogOp::Append(entry) = &op {
                last_log_index = last_log_index.max(entry.log_id.index);
            }
            let location =
                EntryLocation { segment_number: number, offset: place, length_bytes: taken as u32 };
            index.replay(op, location).map_err(|e| damaged_log_error(dir, number, e))?;
            offset += taken;
        }
        at += found.total_length_bytes;
        sequence += 1;
    }
    if let Some(later) = find_valid_frame_after_damage(number, &bytes[at..], sequence) {
        let text = format!("frame {sequence} is unreadable, but the later frame {later} is valid");
        return Err(damaged_log_error(dir, number, text));
    }
    Ok(ReplayedSegment { end_offset: at as u64, next_frame_sequence: sequence, last_log_index })
}

/// Searches the bytes after an unreadable frame for a valid later frame, and returns that frame's
/// sequence number. Frames start at multiples of 8 bytes.
fn find_valid_frame_after_damage(
    segment_number: u64,
    bytes: &[u8],
    damaged_frame_sequence: u64,
) -> Option<u64> {
    (8..bytes.len())
        .step_by(8)
        .filter_map(|at| frame::decode_frame(segment_number, &bytes[at..]))
        .map(|f| f.frame_sequence)
        .find(|&s| s > damaged_frame_sequence)
}

/// Overwrites with zeros whatever an interrupted write has left after `from`, the end of the last
/// valid frame. Otherwise a later recovery could mistake these leftover bytes for log data.
fn zero_torn_tail(file: &dyn DiskFile, from: u64, bytes: &[u8]) -> io::Result<()> {
    let tail = &bytes[(from as usize).min(bytes.len())..];
    let Some(end) = tail.iter().rposition(|&b| b != 0) else { return Ok(()) };
    file.write_at(&vec![0; end + 1], from)?;
    file.sync()
}

/// Reads one entry back from its segment.
pub(super) fn read_entry(
    disk: &dyn Disk,
    dir: &Path,
    location: &EntryLocation,
    expected: &LogId,
) -> io::Result<super::super::Entry> {
    let mut bytes = vec![0u8; location.length_bytes as usize];
    let file = disk.open(&segment::path(dir, location.segment_number), OpenMode::Read)?;
    file.read_at(&mut bytes, location.offset)?;
    match frame::decode_op(&bytes) {
        Ok((LogOp::Append(entry), _)) if entry.log_id == *expected => Ok(entry),
        Ok(_) => Err(damaged_log_error(
            dir,
            location.segment_number,
            format!("entry {expected} is not where it was"),
        )),
        Err(e) => Err(e.in_file(&segment::path(dir, location.segment_number))),
    }
}
