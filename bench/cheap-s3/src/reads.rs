//! GET and HEAD of an object, with conditions and ranges.

use std::ops::Range;
use std::sync::Arc;

use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, LAST_MODIFIED};
use hyper::{Method, StatusCode};

use crate::bucket::Object;
use crate::link::Link;
use crate::messages::{Refusal, Reply, Request, empty_reply, http_time, set_header};
use crate::server::InFlight;

/// The bytes of an object that a header such as `bytes=0-99` asks for.
pub(crate) fn parse_range(header: &str, size: u64) -> Result<Range<u64>, Refusal> {
    let parse = || {
        Some(match header.strip_prefix("bytes=")?.split_once('-')? {
            ("", length) => size.saturating_sub(length.parse().ok()?)..size,
            (first, "") => first.parse().ok()?..size,
            (first, last) => {
                first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1).min(size)
            }
        })
    };
    parse().filter(|range| !range.is_empty()).ok_or(Refusal::InvalidRange)
}

pub(crate) fn get(
    request: &Request,
    object: Arc<Object>,
    link: Link,
    flight: InFlight,
) -> Result<Reply, Refusal> {
    if request.matches("if-match", Some(&object)) == Some(false) {
        return Err(Refusal::PreconditionFailed);
    }
    if request.matches("if-none-match", Some(&object)) == Some(true) {
        return Ok(empty_reply(StatusCode::NOT_MODIFIED));
    }
    let size = object.content.size;
    let (mut reply, mut range) = (empty_reply(StatusCode::OK), 0..size);
    if let Some(header) = request.header("range") {
        range = parse_range(header, size)?;
        *reply.status_mut() = StatusCode::PARTIAL_CONTENT;
        let text = format!("bytes {}-{}/{size}", range.start, range.end - 1);
        set_header(&mut reply, CONTENT_RANGE, &text);
    }
    set_header(&mut reply, CONTENT_TYPE, "binary/octet-stream");
    set_header(&mut reply, CONTENT_LENGTH, &(range.end - range.start).to_string());
    set_header(&mut reply, ETAG, &object.content.etag);
    set_header(&mut reply, LAST_MODIFIED, &http_time(object.modified));
    reply.headers_mut().extend(object.headers.clone());
    if request.method == Method::GET {
        *reply.body_mut() = link.send(object, range, flight);
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bucket::{Bucket, PIECE_BYTES};

    #[test]
    fn a_range_ends_with_its_object() {
        assert_eq!(parse_range("bytes=2-4", 10), Ok(2..5));
        assert_eq!(parse_range("bytes=2-99", 10), Ok(2..10));
        assert_eq!(parse_range("bytes=2-", 10), Ok(2..10));
        assert_eq!(parse_range("bytes=-3", 10), Ok(7..10));
        assert_eq!(parse_range("bytes=-30", 10), Ok(0..10));
    }

    #[test]
    fn a_range_without_bytes_is_refused() {
        for header in ["bytes=10-", "bytes=5-4", "bytes=-0", "bytes=a-b", "2-4"] {
            assert_eq!(parse_range(header, 10), Err(Refusal::InvalidRange), "{header}");
        }
    }

    #[test]
    fn ranges_of_noise_agree_where_they_overlap() {
        let noise = Bucket::default().noise(3 * PIECE_BYTES);
        let across = noise.piece(&(PIECE_BYTES - 10..noise.size));
        assert_eq!(across.len() as u64, PIECE_BYTES);
        assert_eq!(across[10..110], noise.piece(&(PIECE_BYTES..PIECE_BYTES + 100)));
    }
}
