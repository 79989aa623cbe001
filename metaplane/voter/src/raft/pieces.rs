//! Splits large messages between voters into fragments, which are sent one at a time (PROTOCOL
//! R144). Does no I/O.
//!
//! The purpose is to keep heartbeats on time. Heartbeats have their own connection, but on the
//! network link they queue behind all bytes that were sent earlier. So
//! [`AdaptiveMessageFragmentSize`] limits a fragment to what the link can send in
//! [`FRAGMENT_SEND_TIME_TARGET`]. At the receiver, [`MessageReassembler`] joins the fragments of an
//! AppendEntries request.

use super::wire::MessageFragmentHeader;
use ebb_dataplane_protocol::crc32c;
use std::time::Duration;

/// Minimum size in bytes of the fragments into which a large Raft message is split. A new
/// connection starts with this size, because the link's speed isn't known yet.
pub(crate) const MESSAGE_FRAGMENT_BYTES_MIN: usize = 64 << 10;
/// Maximum size of a Raft message's fragments, as a multiple of the minimum size. The limit is low
/// because a fast link may suddenly become slow, and heartbeats would then wait long behind one
/// large fragment.
const FRAGMENT_SIZE_GROWTH_FACTOR_MAX: usize = 8;
/// How long the link should need to transmit one fragment of a large Raft message, not counting the
/// round-trip latency. A heartbeat that queues behind a fragment is delayed by this much.
const FRAGMENT_SEND_TIME_TARGET: Duration = Duration::from_millis(60);
/// The slowest link speed that must still work, in bytes per second. The timeout for each fragment
/// of a Raft message includes the time that its bytes take at this speed.
const LINK_BYTES_PER_S_MIN: u64 = 256 << 10;
/// Maximum size in bytes of a Raft message that is reassembled from fragments. The limit is
/// generous, because an AppendEntries request never splits a log entry. So a request can exceed its
/// normal size by one whole entry, and an entry may be larger than an RPC frame.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// The extra time that a timeout allows for sending this many bytes.
pub(super) fn transfer_time_allowance(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1_000 / LINK_BYTES_PER_S_MIN)
}

/// Adapts the size of message pieces to the measured speed of one connection.
#[derive(Debug)]
pub(super) struct AdaptiveMessageFragmentSize {
    current_bytes: usize,
    bytes_min: usize,
    /// The duration of the shortest call so far, which serves as the estimate of the round-trip
    /// time.
    round_trip_time_estimate: Duration,
}

impl AdaptiveMessageFragmentSize {
    pub(super) fn new(bytes_min: usize, round_trip_time_estimate: Duration) -> Self {
        Self { current_bytes: bytes_min, bytes_min, round_trip_time_estimate }
    }

    pub(super) fn current_bytes(&self) -> usize {
        self.current_bytes
    }

    /// Adapts the fragment size after `sent` bytes were acknowledged by the other voter in the time
    /// `took`. A message of less than half a fragment says little about the bandwidth, so it only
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
    /// Adds a received fragment of a large Raft message. Returns the whole message once its last
    /// fragment has arrived. A fragment at offset 0 begins a new message, and discards an
    /// incomplete one.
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
        size: &mut AdaptiveMessageFragmentSize,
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
            let mut size = AdaptiveMessageFragmentSize::new(MESSAGE_FRAGMENT_BYTES_MIN, round_trip);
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
