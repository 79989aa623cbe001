//! Splits large messages between voters into pieces, which travel one at a time (PROTOCOL R144). No
//! I/O.
//!
//! Heartbeats have a connection of their own, but they share the network link, and wait in its
//! queue behind all bytes that were sent earlier. So [`AdaptiveFragmentSize`] keeps a piece as small as the
//! link carries in [`FRAGMENT_SEND_TIME_TARGET`]. [`MessageReassembler`] joins the pieces of an
//! append.

use super::wire::MessageFragmentHeader;
use ebb_dataplane_protocol::crc32c;
use std::time::Duration;

/// Minimum size in bytes of a piece of a large Raft message. A connection's first piece has this
/// size.
pub(crate) const MESSAGE_FRAGMENT_BYTES_MIN: usize = 64 << 10;
/// Maximum size of a message piece, as a multiple of the minimum size. The limit is low, because a
/// fast link may become slow at any time.
const FRAGMENT_SIZE_GROWTH_FACTOR_MAX: usize = 8;
/// The target for how long sending one message piece takes, beyond a round trip. Heartbeats may be
/// delayed by this much.
const FRAGMENT_SEND_TIME_TARGET: Duration = Duration::from_millis(60);
/// The lowest link speed, in bytes per second, that the timeout of a message piece allows for.
const LINK_BYTES_PER_S_MIN: u64 = 256 << 10;
/// Maximum size in bytes of a Raft message that is sent in pieces. The limit is generous, because
/// the message's last entry may be larger than an RPC frame.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// The extra time that a timeout allows for sending this many bytes.
pub(super) fn transfer_time_allowance(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1_000 / LINK_BYTES_PER_S_MIN)
}

/// Adapts the size of message pieces to the measured speed of one connection.
#[derive(Debug)]
pub(super) struct AdaptiveFragmentSize {
    current_bytes: usize,
    bytes_min: usize,
    /// The duration of the shortest call so far, which serves as the estimate of the round-trip
    /// time.
    round_trip_time_estimate: Duration,
}

impl AdaptiveFragmentSize {
    pub(super) fn new(bytes_min: usize, round_trip_time_estimate: Duration) -> Self {
        Self { current_bytes: bytes_min, bytes_min, round_trip_time_estimate }
    }

    pub(super) fn current_bytes(&self) -> usize {
        self.current_bytes
    }

    /// Records how long a call with `sent` bytes took, and adapts the piece size. A small call only
    /// updates the estimate of the round-trip time.
    pub(super) fn adapt_to_send_time(&mut self, sent: usize, took: Duration) {
        self.round_trip_time_estimate = self.round_trip_time_estimate.min(took);
        if sent * 2 < self.current_bytes {
            return;
        }
        let queued_us = (took - self.round_trip_time_estimate).as_micros().max(1);
        let fitting = sent as u128 * FRAGMENT_SEND_TIME_TARGET.as_micros() / queued_us;
        let next =
            fitting.clamp(self.current_bytes as u128 / 2, self.current_bytes as u128 * 2) as usize;
        self.current_bytes =
            next.clamp(self.bytes_min, self.bytes_min * FRAGMENT_SIZE_GROWTH_FACTOR_MAX);
    }
}

/// Reassembles a large Raft message from its pieces. Only a leader sends pieces, so a voter
/// reassembles one message at a time.
#[derive(Debug, Default)]
pub(crate) struct MessageReassembler {
    crc: u32,
    message_bytes: usize,
    received_data: Vec<u8>,
}

impl MessageReassembler {
    /// Adds a piece. Returns the message if it is complete. A first piece replaces an incomplete
    /// message.
    pub(crate) fn add_fragment(
        &mut self,
        piece: MessageFragmentHeader,
        bytes: &[u8],
    ) -> Result<Option<Vec<u8>>, String> {
        let MessageFragmentHeader { crc, offset, total } = piece;
        if total > MESSAGE_BYTES_MAX || offset.saturating_add(bytes.len()) > total {
            return Err(format!("a piece at {offset} of a message of {total} bytes"));
        }
        if offset == 0 {
            *self = Self { crc, message_bytes: total, received_data: Vec::with_capacity(total) };
        }
        if (self.crc, self.message_bytes, self.received_data.len()) != (crc, total, offset) {
            return Err("a piece whose predecessor is missing".into());
        }
        self.received_data.extend_from_slice(bytes);
        if self.received_data.len() < total {
            return Ok(None);
        }
        let whole = std::mem::take(self).received_data;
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
    fn send(
        size: &mut AdaptiveFragmentSize,
        round_trip: Duration,
        bytes_per_ms: usize,
    ) -> Duration {
        let queued = |bytes| Duration::from_micros((bytes * 1_000 / bytes_per_ms) as u64);
        for _ in 0..10 {
            size.adapt_to_send_time(
                size.current_bytes(),
                round_trip + queued(size.current_bytes()),
            );
        }
        queued(size.current_bytes())
    }

    #[test]
    fn the_size_of_a_piece_follows_the_bandwidth_and_not_the_distance() {
        for round_trip in [0, 30, 200].map(Duration::from_millis) {
            let mut size = AdaptiveFragmentSize::new(MESSAGE_FRAGMENT_BYTES_MIN, round_trip);
            send(&mut size, round_trip, 125_000);
            assert_eq!(
                size.current_bytes(),
                MESSAGE_FRAGMENT_BYTES_MIN * FRAGMENT_SIZE_GROWTH_FACTOR_MAX
            );
            let queued = send(&mut size, round_trip, 2_500);
            assert!(
                queued.abs_diff(FRAGMENT_SEND_TIME_TARGET) < FRAGMENT_SEND_TIME_TARGET / 10,
                "{queued:?}"
            );
            let before = size.current_bytes();
            size.adapt_to_send_time(100, Duration::from_secs(1));
            assert_eq!(
                size.current_bytes(),
                before,
                "a slow sync of a small entry is no slow link"
            );
        }
    }

    #[test]
    fn only_all_pieces_of_one_message_in_order_are_a_message() {
        let piece =
            |of: &[u8], offset| MessageFragmentHeader { crc: crc32c(of), offset, total: of.len() };
        let mut assembly = MessageReassembler::default();
        assert_eq!(assembly.add_fragment(piece(b"abcdef", 0), b"ab"), Ok(None));
        assert!(assembly.add_fragment(piece(b"abcdef", 4), b"ef").is_err(), "a gap");
        assert!(assembly.add_fragment(piece(b"uvwxyz", 2), b"wxyz").is_err(), "another message");
        assert!(assembly.add_fragment(piece(b"abcdef", 2), b"cdefg").is_err(), "too long");
        assert_eq!(
            assembly.add_fragment(piece(b"abcdef", 2), b"cdef"),
            Ok(Some(b"abcdef".to_vec()))
        );
        assert!(assembly.add_fragment(piece(b"abcdef", 2), b"cdef").is_err(), "a duplicate");
        assert!(assembly.add_fragment(piece(b"abcdef", 0), b"abcdeX").is_err(), "other bytes");
        assert!(
            assembly
                .add_fragment(MessageFragmentHeader { crc: 0, offset: 0, total: usize::MAX }, b"a")
                .is_err()
        );
    }
}
