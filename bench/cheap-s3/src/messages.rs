//! The parts of requests and replies that all operations use.

use std::collections::HashMap;
use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use time::OffsetDateTime;

use crate::bucket::Object;

pub(crate) type Body = UnsyncBoxBody<Bytes, Infallible>;
pub(crate) type Reply = hyper::Response<Body>;

/// A request without its body.
#[derive(Default)]
pub(crate) struct Request {
    pub(crate) method: Method,
    /// Empty for the bucket itself.
    pub(crate) key: String,
    pub(crate) query: HashMap<String, String>,
    pub(crate) headers: HeaderMap,
}

impl Request {
    pub(crate) fn new(head: Parts) -> Self {
        let query = form_urlencoded::parse(head.uri.query().unwrap_or("").as_bytes());
        let (key, query) = (key_of(head.uri.path()), query.into_owned().collect());
        Self { method: head.method, key, query, headers: head.headers }
    }

    pub(crate) fn has(&self, parameter: &str) -> bool {
        self.query.contains_key(parameter)
    }

    /// Empty if the parameter is missing.
    pub(crate) fn text(&self, parameter: &str) -> &str {
        self.query.get(parameter).map_or("", String::as_str)
    }

    pub(crate) fn number(&self, parameter: &str) -> Option<u64> {
        self.text(parameter).parse().ok()
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Whether a header has the object's etag, or `*`. `None` without that header.
    pub(crate) fn matches(&self, header: &str, object: Option<&Object>) -> Option<bool> {
        let wanted = self.header(header)?.trim_matches('"');
        Some(object.is_some_and(|o| wanted == "*" || wanted == o.content.etag.trim_matches('"')))
    }
}

/// The key of `/BUCKET/KEY`, decoded.
pub(crate) fn key_of(path: &str) -> String {
    // These three are special only in a form.
    let path = path.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
    let path: String = form_urlencoded::parse(path.as_bytes()).map(|(text, _)| text).collect();
    path.trim_start_matches('/').split_once('/').map_or("", |(_, key)| key).to_owned()
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Refusal {
    BadDigest,
    IncompleteBody,
    InvalidArgument,
    InvalidRange,
    NoSuchKey,
    NoSuchUpload,
    NotImplemented,
    PreconditionFailed,
}

impl Refusal {
    pub(crate) fn reply(self) -> Reply {
        let text = format!("<Error><Code>{self:?}</Code><Message>{self:?}</Message></Error>");
        let mut reply = text_reply(text);
        *reply.status_mut() = match self {
            Self::BadDigest | Self::IncompleteBody | Self::InvalidArgument => {
                StatusCode::BAD_REQUEST
            }
            Self::InvalidRange => StatusCode::RANGE_NOT_SATISFIABLE,
            Self::NoSuchKey | Self::NoSuchUpload => StatusCode::NOT_FOUND,
            Self::NotImplemented => StatusCode::NOT_IMPLEMENTED,
            Self::PreconditionFailed => StatusCode::PRECONDITION_FAILED,
        };
        reply
    }
}

pub(crate) fn text_reply(text: impl Into<String>) -> Reply {
    Reply::new(Full::new(Bytes::from(text.into())).boxed_unsync())
}

pub(crate) fn empty_reply(status: StatusCode) -> Reply {
    let mut reply = text_reply("");
    *reply.status_mut() = status;
    reply
}

pub(crate) fn xml_reply(root: &str, elements: &str) -> Reply {
    text_reply(format!("<{root}>{elements}</{root}>"))
}

pub(crate) fn set_header(reply: &mut Reply, name: HeaderName, value: &str) {
    let value = HeaderValue::from_str(value).expect("the server's own texts are ASCII");
    reply.headers_mut().insert(name, value);
}

pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

pub(crate) fn unescape(text: &str) -> String {
    let quotes = [("&quot;", "\""), ("&#34;", "\""), ("&apos;", "'"), ("&#39;", "'")];
    let entities = quotes.into_iter().chain([("&lt;", "<"), ("&gt;", ">"), ("&amp;", "&")]);
    entities.fold(text.to_owned(), |text, (entity, plain)| text.replace(entity, plain))
}

pub(crate) fn xml_time(at: OffsetDateTime) -> String {
    let (hour, minute, second) = at.to_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}.000Z", at.date())
}

pub(crate) fn http_time(at: OffsetDateTime) -> String {
    let (weekday, month) = (at.weekday().to_string(), at.month().to_string());
    let (day, year, (hour, minute, second)) = (at.day(), at.year(), at.to_hms());
    format!("{weekday:.3}, {day:02} {month:.3} {year} {hour:02}:{minute:02}:{second:02} GMT")
}
