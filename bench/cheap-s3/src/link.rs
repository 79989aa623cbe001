//! The distance to S3: a delay before each reply, and a rate for each body.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use tokio::time::{Instant, sleep_until};

use crate::bucket::{Object, PIECE_BYTES};
use crate::messages::{Body, Refusal, Request};
use crate::server::InFlight;

/// A timer may end this much too late, so a shorter pause is left out.
const TIMER_STEP: Duration = Duration::from_millis(1);

#[derive(Clone, Copy)]
pub(crate) struct Link {
    pub(crate) delay: Duration,
    pub(crate) bytes_per_s: f64,
}

pub(crate) enum Received {
    Kept(Bytes),
    Dropped { size: u64 },
}

impl Link {
    async fn pace(self, began: Instant, bytes: u64) {
        let due = began + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s);
        if due > Instant::now() + TIMER_STEP {
            sleep_until(due - TIMER_STEP).await;
        }
    }

    /// The request stays in flight until its body has ended.
    pub(crate) fn send(self, object: Arc<Object>, range: Range<u64>, flight: InFlight) -> Body {
        let (began, first) = (Instant::now(), range.start);
        let pieces = stream::unfold((object, range, flight), move |state| async move {
            let (object, mut rest, flight) = state;
            if rest.is_empty() {
                return None;
            }
            let piece = object.content.piece(&rest);
            rest.start += piece.len() as u64;
            self.pace(began, rest.start - first).await;
            flight.count_bytes(piece.len() as u64);
            Some((Ok(Frame::data(piece)), (object, rest, flight)))
        });
        StreamBody::new(pieces).boxed_unsync()
    }

    pub(crate) async fn receive(
        self,
        request: &Request,
        mut body: Incoming,
        flight: &InFlight,
    ) -> Result<Received, Refusal> {
        let length = |header| request.header(header).and_then(|text| text.parse::<u64>().ok());
        let decoded_size = length("x-amz-decoded-content-length");
        let announced = decoded_size.or(length("content-length")).unwrap_or(0);
        let mut kept = (announced <= PIECE_BYTES).then(|| Vec::with_capacity(announced as usize));
        let (began, mut size) = (Instant::now(), 0);
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(|_| Refusal::IncompleteBody)?.into_data().unwrap_or_default();
            size += data.len() as u64;
            // The heads of chunks need some room.
            kept.take_if(|_| size > 2 * PIECE_BYTES);
            if let Some(kept) = &mut kept {
                kept.extend_from_slice(&data);
            }
            self.pace(began, size).await;
        }
        flight.count_bytes(size);
        Ok(match (kept, decoded_size) {
            (None, _) => Received::Dropped { size: decoded_size.unwrap_or(size) },
            (Some(plain), None) => Received::Kept(plain.into()),
            (Some(chunks), Some(_)) => {
                Received::Kept(join_chunks(&chunks).ok_or(Refusal::IncompleteBody)?)
            }
        })
    }
}

/// Decodes `aws-chunked`. It ignores the signatures, and the checksums after the last chunk.
fn join_chunks(mut rest: &[u8]) -> Option<Bytes> {
    let mut joined = Vec::with_capacity(rest.len());
    loop {
        let (head, after) = rest.split_at(rest.iter().position(|&byte| byte == b'\n')? + 1);
        let digits = str::from_utf8(head).ok()?.split([';', '\r']).next()?;
        let (chunk, after) = after.split_at_checked(usize::from_str_radix(digits, 16).ok()?)?;
        if chunk.is_empty() {
            return Some(joined.into());
        }
        joined.extend_from_slice(chunk);
        rest = after.strip_prefix(b"\r\n")?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_joined_without_signatures_and_trailers() {
        let body =
            b"3;chunk-signature=ab\r\na\nc\r\n2\r\nde\r\n0\r\nx-amz-checksum-crc32c:A\r\n\r\n";
        assert_eq!(join_chunks(body), Some(Bytes::from("a\ncde")));
        assert_eq!(join_chunks(b"5\r\nabc"), None);
    }
}
