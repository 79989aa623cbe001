//! Parses the requests that the drivers send. A request of another form is a panic.

use super::{azure, google};
use crate::os::{self, Machine};
use aws_smithy_runtime_api::client::orchestrator::HttpRequest;
use aws_smithy_runtime_api::http::Headers;
use aws_smithy_types::{DateTime, date_time::Format};
use ebb_bucket::{Operation, StoreKind};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The head of a request.
pub(super) struct Request {
    pub(super) caller: Machine,
    pub(super) sent_at: Duration,
    pub(super) store: StoreKind,
    pub(super) method: String,
    pub(super) operation: Operation,
    /// Empty for a request on the whole bucket.
    pub(super) key: String,
    /// The object that a copy reads.
    source_key: Option<String>,
    pub(super) body_bytes: usize,
    pub(super) headers: Headers,
    pub(super) query: BTreeMap<String, String>,
    /// Only on Google: the JSON in the body, once that has arrived.
    pub(super) json: Value,
}

/// What says which operation a request is.
pub(super) struct Head<'a> {
    /// The name of the store's only bucket.
    pub(super) bucket: &'a str,
    pub(super) method: &'a str,
    /// Percent-encoded.
    pub(super) path: &'a str,
    pub(super) query: &'a BTreeMap<String, String>,
    pub(super) headers: &'a Headers,
}

/// The operation of a request, in S3's words, and the objects that it names.
pub(super) struct Target {
    pub(super) operation: Operation,
    pub(super) key: String,
    pub(super) source_key: Option<String>,
}

impl Head<'_> {
    /// Returns the key in a percent-encoded path, if that begins with the bucket's name.
    pub(super) fn key_of_path(&self, path: &str) -> Option<String> {
        let rest = path.trim_start_matches('/').strip_prefix(self.bucket)?;
        Some(decode_key(rest.strip_prefix('/').unwrap_or(rest)))
    }
}

fn parse_s3_target(head: &Head<'_>) -> Option<Target> {
    let (key, query) = (head.key_of_path(head.path)?, head.query);
    let source_key = match head.headers.get("x-amz-copy-source") {
        Some(path) => Some(head.key_of_path(path)?),
        None => None,
    };
    let (has_upload_id, is_copy) = (query.contains_key("uploadId"), source_key.is_some());
    let operation = match (head.method, key.is_empty()) {
        ("GET", true) if query.contains_key("uploads") => Operation::ListMultipartUploads,
        ("GET", true) if query.contains_key("list-type") => Operation::List,
        ("POST", true) if query.contains_key("delete") => Operation::DeleteMany,
        ("HEAD", false) => Operation::Head,
        ("GET", false) if has_upload_id => Operation::ListParts,
        ("GET", false) => Operation::Get,
        ("PUT", false) if has_upload_id && is_copy => Operation::UploadPartCopy,
        ("PUT", false) if has_upload_id => Operation::UploadPart,
        ("PUT", false) if is_copy => Operation::Copy,
        ("PUT", false) => Operation::Put,
        ("POST", false) if has_upload_id => Operation::CompleteMultipart,
        ("POST", false) if query.contains_key("uploads") => Operation::CreateMultipart,
        ("DELETE", false) if has_upload_id => Operation::AbortMultipart,
        ("DELETE", false) => Operation::Delete,
        _ => return None,
    };
    Some(Target { operation, key, source_key })
}

impl Request {
    /// Parses a request that the current process sends now, to a store with this bucket.
    pub(super) fn parse(http: &mut HttpRequest, store: StoreKind, bucket: &str) -> Self {
        let (headers, method) = (std::mem::take(http.headers_mut()), http.method().to_owned());
        let body_bytes = http.body().content_length().expect("a body of known length") as usize;
        let uri = http.uri_mut();
        let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        let query: BTreeMap<String, String> = query.into_owned().collect();
        let head =
            Head { bucket, method: &method, path: uri.path(), query: &query, headers: &headers };
        let target = match store {
            StoreKind::S3 => parse_s3_target(&head),
            StoreKind::Google => google::parse_target(&head),
            StoreKind::Azure => azure::parse_target(&head),
        };
        let Some(Target { operation, key, source_key }) = target else {
            panic!("{store:?} with the bucket {bucket} doesn't simulate {method} {}", http.uri());
        };
        Self {
            caller: Machine::current(),
            sent_at: os::now(),
            store,
            method,
            operation,
            key,
            source_key,
            body_bytes,
            headers,
            query,
            json: Value::Null,
        }
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)
    }

    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    pub(super) fn number(&self, name: &str) -> Option<usize> {
        self.parameter(name).map(|text| text.parse().expect("a number"))
    }

    /// Returns the key, or the prefix of a listing.
    pub(super) fn key_or_prefix(&self) -> &str {
        self.parameter("prefix").unwrap_or(&self.key)
    }

    /// Returns the etag in the header `name`, without quotes.
    pub(super) fn etag(&self, name: &str) -> Option<&str> {
        self.header(name).map(|etag| etag.trim_matches('"'))
    }

    /// Returns the range in the header `name`, which has the form `bytes=0-99`.
    pub(super) fn range(&self, name: &str) -> Option<RangeInclusive<usize>> {
        let bounds = self.header(name)?.strip_prefix("bytes=").and_then(|r| r.split_once('-'));
        let (first, last) = bounds.expect("a range of bytes");
        Some(first.parse().expect("an offset")..=last.parse().expect("an offset"))
    }

    pub(super) fn copy_source_key(&self) -> &str {
        self.source_key.as_deref().expect("a copy")
    }

    /// Returns the signature's time, in seconds since 1970.
    pub(super) fn signed_at_s(&self) -> i64 {
        // The header has the form 20300101T000000Z.
        let t = self.header("x-amz-date").expect("a signature");
        let text = format!("{}-{}-{}:{}:{}", &t[..4], &t[4..6], &t[6..11], &t[11..13], &t[13..]);
        DateTime::from_str(&text, Format::DateTime).expect("a time").secs()
    }
}

impl std::fmt::Display for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {:?} from {}", self.operation, self.key_or_prefix(), self.caller.name())?;
        if self.body_bytes > 0 {
            write!(f, ", {} bytes", self.body_bytes)?;
        }
        if let Some(source) = &self.source_key {
            write!(f, ", a copy of {source:?}")?;
        }
        for name in ["range", "if-match", "if-none-match", "ifGenerationMatch"] {
            if let Some(value) = self.parameter(name).or_else(|| self.header(name)) {
                write!(f, ", {name} {value}")?;
            }
        }
        Ok(())
    }
}

pub(super) fn decode_key(percent_encoded: &str) -> String {
    ebb_bucket::client::url_decode_listed_key(percent_encoded, true)
}

/// Returns the contents of all elements `name` in a request's XML. They have no attributes.
pub(super) fn xml_elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let (start, end) = (format!("<{name}>"), format!("</{name}>"));
    xml.split(&start).skip(1).map(|rest| rest.split_once(&end).expect("an end tag").0).collect()
}

/// Returns the text of the first element `name` in a request's XML.
pub(super) fn xml_text(xml: &str, name: &str) -> Option<String> {
    let text = (*xml_elements(xml, name).first()?).to_owned();
    let entities =
        [("&quot;", "\""), ("&apos;", "'"), ("&lt;", "<"), ("&gt;", ">"), ("&amp;", "&")];
    Some(entities.into_iter().fold(text, |text, (entity, plain)| text.replace(entity, plain)))
}
