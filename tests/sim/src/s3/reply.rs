//! S3's replies and errors, and the XML in them.

use aws_smithy_types::{DateTime, date_time::Format};
use bytes::Bytes;
use std::fmt::Display;

/// An error of S3: the HTTP status and the error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Refusal(pub(super) u16, pub(super) &'static str);

pub(super) const NO_SUCH_KEY: Refusal = Refusal(404, "NoSuchKey");
pub(super) const PRECONDITION_FAILED: Refusal = Refusal(412, "PreconditionFailed");
pub(super) const REQUEST_TIMEOUT: Refusal = Refusal(400, "RequestTimeout");
pub(super) const SLOW_DOWN: Refusal = Refusal(503, "SlowDown");
pub(super) const INTERNAL_ERROR: Refusal = Refusal(500, "InternalError");

pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) headers: Vec<(String, String)>,
    pub(super) body: Bytes,
}

impl Reply {
    pub(super) fn empty(status: u16) -> Self {
        Self { status, headers: Vec::new(), body: Bytes::new() }
    }

    /// Returns a reply with status 200, whose body is the element `root` with the XML `content`.
    pub(super) fn xml(root: &str, content: &str) -> Self {
        let body = format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>{}", parent(root, content));
        Self { body: body.into(), ..Self::empty(200) }
    }

    pub(super) fn with_header(mut self, name: &str, value: impl Display) -> Self {
        self.headers.push((name.to_owned(), value.to_string()));
        self
    }
}

impl From<Refusal> for Reply {
    fn from(Refusal(status, code): Refusal) -> Self {
        Self { status, ..Self::xml("Error", &element("Code", code)) }
    }
}

/// Returns an XML element that contains `text`.
pub(super) fn element(name: &str, text: impl Display) -> String {
    parent(name, &text.to_string().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"))
}

/// Returns an XML element that contains the XML `content`.
pub(super) fn parent(name: &str, content: &str) -> String {
    format!("<{name}>{content}</{name}>")
}

pub(super) fn quoted(etag: &str) -> String {
    format!("\"{etag}\"")
}

/// Formats a time in seconds since 1970.
pub(super) fn format_time(time_s: i64, format: Format) -> String {
    DateTime::from_secs(time_s).fmt(format).expect("a time of this era")
}
