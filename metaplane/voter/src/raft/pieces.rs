//! Large messages between voters travel in pieces, one at a time (PROTOCOL R144). No I/O.
//!
//! Heartbeats have a connection of their own, but they share the link. They wait in its queue for
//! all bytes that were sent before them. So [`PieceSize`] keeps a piece as small as the link
//! carries in [`QUEUE_TIME`]. [`Assembly`] joins the pieces of an append.

use super::wire::Piece;
use ebb_dataplane_protocol::crc32c;
use std::time::Duration;

/// The least size of a piece, and the size of a connection's first one.
pub(crate) const PIECE_BYTES_MIN: usize = 64 << 10;
/// A piece grows to at most this multiple of the least size. A link may become slow at any time.
const GROWTH_MAX: usize = 8;
/// The time that a piece should take, beyond a round trip.
const QUEUE_TIME: Duration = Duration::from_millis(60);
/// The timeout of a piece grows by a second for each this many bytes.
const BYTES_PER_S_MIN: u64 = 256 << 10;
/// Most bytes of a message in pieces. Its last entry may be larger than a frame.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// The extra time that a timeout allows for sending this many bytes.
pub(super) fn travel_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1_000 / BYTES_PER_S_MIN)
}

/// The size of the next piece on one connection.
#[derive(Debug)]
pub(super) struct PieceSize {
    bytes: usize,
    bytes_min: usize,
    /// The shortest call so far.
    round_trip: Duration,
}

impl PieceSize {
    pub(super) fn new(bytes_min: usize, round_trip: Duration) -> Self {
        Self { bytes: bytes_min, bytes_min, round_trip }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records how long a call with `sent` bytes took. A small call shows only the round trip.
    pub(super) fn record(&mut self, sent: usize, took: Duration) {
        self.round_trip = self.round_trip.min(took);
        if sent * 2 < self.bytes {
            return;
        }
        let queued_us = (took - self.round_trip).as_micros().max(1);
        let fitting = sent as u128 * QUEUE_TIME.as_micros() / queued_us;
        let next = fitting.clamp(self.bytes as u128 / 2, self.bytes as u128 * 2) as usize;
        self.bytes = next.clamp(self.bytes_min, self.bytes_min * GROWTH_MAX);
    }
}

/// Collects the pieces of one message. Only a leader sends pieces, so a voter needs only one of
/// these.
#[derive(Debug, Default)]
pub(crate) struct Assembly {
    crc: u32,
    total: usize,
    bytes: Vec<u8>,
}

impl Assembly {
    /// Adds a piece. Returns the message if it is complete. A first piece replaces an incomplete
    /// message.
    pub(crate) fn add(&mut self, piece: Piece, bytes: &[u8]) -> Result<Option<Vec<u8>>, String> {
        let Piece { crc, offset, total } = piece;
        if total > MESSAGE_BYTES_MAX || offset.saturating_add(bytes.len()) > total {
            return Err(format!("a piece at {offset} of a message of {total} bytes"));
        }
        if offset == 0 {
            *self = Self { crc, total, bytes: Vec::with_capacity(total) };
        }
        if (self.crc, self.total, self.bytes.len()) != (crc, total, offset) {
            return Err("a piece whose predecessor is missing".into());
        }
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() < total {
            return Ok(None);
        }
        let whole = std::mem::take(self).bytes;
        if crc32c(&whole) != crc {
            return Err("the pieces of a message don't match its checksum".into());
        }
        Ok(Some(whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends full pieces over a link. Returns the time that the last one spent in the queue.
    fn send(size: &mut PieceSize, round_trip: Duration, bytes_per_ms: usize) -> Duration {
        let queued = |bytes| Duration::from_micros((bytes * 1_000 / bytes_per_ms) as u64);
        for _ in 0..10 {
            size.record(size.bytes(), round_trip + queued(size.bytes()));
        }
        queued(size.bytes())
    }

    #[test]
    fn the_size_of_a_piece_follows_the_bandwidth_and_not_the_distance() {
        for round_trip in [0, 30, 200].map(Duration::from_millis) {
            let mut size = PieceSize::new(PIECE_BYTES_MIN, round_trip);
            send(&mut size, round_trip, 125_000);
            assert_eq!(size.bytes(), PIECE_BYTES_MIN * GROWTH_MAX);
            let queued = send(&mut size, round_trip, 2_500);
            assert!(queued.abs_diff(QUEUE_TIME) < QUEUE_TIME / 10, "{queued:?}");
            let before = size.bytes();
            size.record(100, Duration::from_secs(1));
            assert_eq!(size.bytes(), before, "a slow sync of a small entry is no slow link");
        }
    }

    #[test]
    fn only_all_pieces_of_one_message_in_order_are_a_message() {
        let piece = |of: &[u8], offset| Piece { crc: crc32c(of), offset, total: of.len() };
        let mut assembly = Assembly::default();
        assert_eq!(assembly.add(piece(b"abcdef", 0), b"ab"), Ok(None));
        assert!(assembly.add(piece(b"abcdef", 4), b"ef").is_err(), "a gap");
        assert!(assembly.add(piece(b"uvwxyz", 2), b"wxyz").is_err(), "another message");
        assert!(assembly.add(piece(b"abcdef", 2), b"cdefg").is_err(), "too long");
        assert_eq!(assembly.add(piece(b"abcdef", 2), b"cdef"), Ok(Some(b"abcdef".to_vec())));
        assert!(assembly.add(piece(b"abcdef", 2), b"cdef").is_err(), "a duplicate");
        assert!(assembly.add(piece(b"abcdef", 0), b"abcdeX").is_err(), "other bytes");
        assert!(assembly.add(Piece { crc: 0, offset: 0, total: usize::MAX }, b"a").is_err());
    }
}
