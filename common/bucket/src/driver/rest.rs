//! Plain HTTP requests, for the drivers that have no SDK. They use the same HTTP client as S3.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, SystemTime},
};

use aws_smithy_runtime_api::{
    client::{
        http::HttpConnector,
        orchestrator::{HttpRequest, HttpResponse},
        result::ConnectorError,
    },
    http::Headers,
};
use aws_smithy_types::{
    DateTime, base64, body::SdkBody, byte_stream::ByteStream, date_time::Format,
};
use bytes::Bytes;
use ebb_dataplane_protocol::grant::UNIQUE_VERSION_ETAG_PREFIX;
use hyper::http::{self, Method};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    GetReply, http::build_http_client, login::Login, percent_encode_except,
    range_and_size_of_reply, range_header, tls::tls_config,
};
use crate::{
    HttpClient,
    checksums::CHECKSUMMED_PART_BYTES,
    config::BucketConfig,
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::{Transport, UploadBody, classify},
    types::{Etag, Metadata, ObjectInfo},
};

/// Maximum size of a reply that is neither an object's bytes nor a listing.
const REPLY_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a page of a listing. On Azure, each of its 1,000 blobs comes with its metadata,
/// which may have 8 KiB.
const LISTING_BYTES_MAX: usize = 16 << 20;
/// A page of more bytes is *long*. Usual pages have less than half of this.
const LONG_LISTING_BYTES_MIN: usize = 2 << 20;
/// Maximum number of long pages of one bucket in memory. The rest of a further one stays unread.
const LONG_LISTINGS_MAX: usize = 4;

/// The headers that stay when an object is overwritten (R76).
pub(super) const PRESERVED_HEADERS: [&str; 5] = [
    "content-type",
    "content-encoding",
    "cache-control",
    "content-disposition",
    "content-language",
];

/// Returns the etag of an object whose store calls its version `version` (R234). Its prefix tells
/// the state machine that it never recurs. It ends in `-p` if the object is larger than one part,
/// so that [`Etag::is_multipart`] says where its checksums are.
pub(super) fn etag_of_version(version: &str, size: u64) -> Etag {
    let suffix = if size > CHECKSUMMED_PART_BYTES { "-p" } else { "" };
    Etag::new(format!("{UNIQUE_VERSION_ETAG_PREFIX}{}{suffix}", Etag::new(version)))
}

/// The reverse of [`etag_of_version`].
pub(super) fn version_of_etag(etag: &Etag) -> &str {
    etag.as_str().trim_start_matches(UNIQUE_VERSION_ETAG_PREFIX).trim_end_matches("-p")
}

/// Returns `bytes` random bytes in hexadecimal digits.
pub(super) fn random_hex(op: Operation, key: &str, bytes: usize) -> Result<String, S3Error> {
    let mut random = vec![0; bytes];
    getrandom::fill(&mut random)
        .map_err(|e| S3Error::new(ErrorKind::Invalid, op, key, format!("no random bytes: {e}")))?;
    Ok(hex::encode(random))
}

/// The start of 1970 if `text` is no time in this format.
pub(super) fn parse_time(text: &str, format: Format) -> SystemTime {
    let time = DateTime::from_str(text, format).ok();
    time.and_then(|time| time.try_into().ok()).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// The error for a successful reply that lacks something. A change may have been made.
pub(super) fn unreadable_reply(op: Operation, key: &str, why: impl std::fmt::Display) -> S3Error {
    let kind = classify::kind_for_unknown_outcome(op, ErrorKind::Server);
    S3Error::new(kind, op, key, format!("unreadable reply: {why}"))
}

/// Converts the error of a request that only prepares a change. So the change wasn't made.
pub(super) fn failed_before_change(error: S3Error) -> S3Error {
    if error.is_ambiguous() { S3Error { kind: ErrorKind::Server, ..error } } else { error }
}

/// For a request that the login needn't have the right to: a refusal is no error.
pub(super) fn none_unless_transient(
    reply: Result<Reply, S3Error>,
) -> Result<Option<Reply>, S3Error> {
    reply.map(Some).or_else(|error| if error.is_transient() { Err(error) } else { Ok(None) })
}

/// Appends to `all` until the body ends, or `all` has more than `bytes_max`.
async fn read_up_to(
    body: &mut ByteStream,
    all: &mut Vec<u8>,
    bytes_max: usize,
) -> Result<(), String> {
    while all.len() <= bytes_max
        && let Some(piece) = body.next().await
    {
        all.extend_from_slice(&piece.map_err(|e| format!("the reply broke off: {e}"))?);
    }
    Ok(())
}

async fn read_start_of_body(body: SdkBody) -> Result<Bytes, String> {
    let mut all = Vec::new();
    read_up_to(&mut ByteStream::new(body), &mut all, REPLY_BYTES_MAX).await?;
    Ok(all.into())
}

fn at_most(all: Bytes, bytes_max: usize) -> Result<Bytes, String> {
    if all.len() > bytes_max {
        return Err(format!("the reply is longer than {bytes_max} bytes"));
    }
    Ok(all)
}

/// Reads a short reply, such as an error or a token.
pub(super) async fn read_whole_body(body: SdkBody) -> Result<Bytes, String> {
    at_most(read_start_of_body(body).await?, REPLY_BYTES_MAX)
}

/// The bytes of a page. A long page has a permit until they are dropped.
struct Listing {
    bytes: Vec<u8>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Listing {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

async fn read_listing(body: SdkBody, long_listings: &Arc<Semaphore>) -> Result<Bytes, String> {
    let (mut body, mut bytes, mut permit) = (ByteStream::new(body), Vec::new(), None);
    read_up_to(&mut body, &mut bytes, LONG_LISTING_BYTES_MIN).await?;
    if bytes.len() > LONG_LISTING_BYTES_MIN {
        permit = Arc::clone(long_listings).acquire_owned().await.ok();
        read_up_to(&mut body, &mut bytes, LISTING_BYTES_MAX).await?;
    }
    at_most(Bytes::from_owner(Listing { bytes, _permit: permit }), LISTING_BYTES_MAX)
}

/// The connections to one store, and to the services that give its tokens.
#[derive(Clone, Debug)]
pub(super) struct Connectors {
    http_client: HttpClient,
    long_listings: Arc<Semaphore>,
}

impl Connectors {
    /// If `http_client` is given, it carries all requests.
    pub(super) fn new(config: &BucketConfig, http_client: Option<HttpClient>) -> Self {
        let http_client = http_client.unwrap_or_else(|| {
            // A login may need TLS, also if the store's endpoint is plain.
            build_http_client(tls_config(Vec::new(), false), config.timeouts.connect_timeout())
        });
        Self { http_client, long_listings: Arc::new(Semaphore::new(LONG_LISTINGS_MAX)) }
    }

    /// Reads as much of a successful reply as a driver needs.
    async fn read_body_for(&self, op: Operation, body: SdkBody) -> Result<Bytes, String> {
        match op {
            Operation::List => read_listing(body, &self.long_listings).await,
            // Azure lists up to 100,000 uncommitted blocks, and its driver needs only the first.
            Operation::ListParts => read_start_of_body(body).await,
            _ => read_whole_body(body).await,
        }
    }

    pub(super) async fn call(
        &self,
        request: http::Request<SdkBody>,
    ) -> Result<HttpResponse, ConnectorError> {
        let request =
            HttpRequest::try_from(request).map_err(|e| ConnectorError::user(Box::new(e)))?;
        self.http_client.call(request).await
    }
}

/// A request that can be sent several times.
#[derive(Clone)]
pub(super) struct Request<'a> {
    op: Operation,
    /// The key that errors name.
    pub(super) key: &'a str,
    method: Method,
    url: String,
    headers: Vec<(String, String)>,
    body: Bytes,
    extra_timeout: Duration,
}

impl<'a> Request<'a> {
    /// `url` is percent-encoded, and may have a query.
    pub(super) fn new(op: Operation, key: &'a str, method: Method, url: String) -> Self {
        let (headers, body, extra_timeout) = Default::default();
        Self { op, key, method, url, headers, body, extra_timeout }
    }

    /// Adds a parameter to the query, unless `value` is `None`.
    pub(super) fn query(mut self, name: &str, value: Option<impl ToString>) -> Self {
        if let Some(value) = value {
            let mark = if self.url.contains('?') { '&' } else { '?' };
            self.url += &format!("{mark}{name}={}", percent_encode_except(&value.to_string(), ""));
        }
        self
    }

    /// Adds a header, unless `value` is `None`.
    pub(super) fn header(mut self, name: &str, value: Option<impl ToString>) -> Self {
        self.headers.extend(value.map(|value| (name.to_owned(), value.to_string())));
        self
    }

    pub(super) fn body(self, content_type: &str, body: String) -> Self {
        Self { body: body.into(), ..self.header("content-type", Some(content_type)) }
    }

    pub(super) fn with_extra_timeout(self, extra_timeout: Duration) -> Self {
        Self { extra_timeout, ..self }
    }

    fn error(&self, kind: ErrorKind, message: impl Into<String>) -> S3Error {
        S3Error::new(kind, self.op, self.key, classify::truncate_message(message.into()))
    }
}

/// A reply with its body.
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) headers: Headers,
    pub(super) body: Bytes,
}

/// How a store's replies say what all stores say.
pub(super) struct ReplyFormat {
    /// Returns the kind and the text of a reply whose status isn't 2xx.
    pub(super) classify: fn(Operation, &Reply) -> (ErrorKind, String),
    /// The header with the object's version.
    pub(super) version_header: &'static str,
    pub(super) user_metadata: fn(&Headers) -> Metadata,
    /// Returns the MD5 of the whole object, in base64.
    pub(super) md5: fn(&Headers) -> Option<&str>,
}

/// Signs and sends the requests to one store.
pub(super) struct RestClient {
    pub(super) connectors: Connectors,
    pub(super) login: Login,
    pub(super) format: ReplyFormat,
}

impl RestClient {
    /// Sends a request with [`Transport::send`]. Fails unless the status is 2xx.
    pub(super) async fn send(
        &self,
        transport: &Transport,
        request: &Request<'_>,
    ) -> Result<Reply, S3Error> {
        let attempt = || self.exchange(transport, request, request.body.clone().into());
        Ok(transport.send(request.op, request.key, request.extra_timeout, attempt).await?.0)
    }

    /// Sends a request with `body`, with [`Transport::upload`].
    pub(super) async fn upload(
        &self,
        transport: &Transport,
        request: &Request<'_>,
        body: &UploadBody,
    ) -> Result<Reply, S3Error> {
        let attempt = |stream: ByteStream| self.exchange(transport, request, stream.into_inner());
        transport.upload(request.op, request.key, body, std::future::ready(()), attempt).await
    }

    /// Sends the GET of an object.
    pub(super) async fn download(
        &self,
        transport: &Transport,
        request: Request<'_>,
        range: Option<Range<u64>>,
    ) -> Result<GetReply, S3Error> {
        let request = &request.header("range", range.as_ref().map(range_header));
        let attempt = || self.begin_exchange(transport, request, SdkBody::empty());
        let (reply, permit) =
            transport.send(request.op, request.key, Duration::ZERO, attempt).await?;
        let headers = reply.headers();
        let length = headers.get("content-length").and_then(|text| text.parse().ok());
        let (range, size) =
            range_and_size_of_reply(request.key, length, headers.get("content-range"))?;
        let info = self.object_info(request, headers, size)?;
        let md5 = (self.format.md5)(headers).and_then(|text| base64::decode(text).ok());
        let md5 = md5.map(|bytes| Etag::new(hex::encode(bytes)));
        Ok(GetReply { info, range, md5, body: ByteStream::new(reply.into_body()), permit })
    }

    /// Reads what the headers of a reply say about an object of `size` bytes.
    pub(super) fn object_info(
        &self,
        request: &Request<'_>,
        headers: &Headers,
        size: u64,
    ) -> Result<ObjectInfo, S3Error> {
        let version = headers.get(self.format.version_header);
        let version =
            version.ok_or_else(|| unreadable_reply(request.op, request.key, "no etag"))?;
        let modified = headers.get("last-modified").unwrap_or_default();
        Ok(ObjectInfo {
            etag: etag_of_version(version, size),
            size,
            last_modified: parse_time(modified, Format::HttpDate),
            metadata: (self.format.user_metadata)(headers),
        })
    }

    /// One attempt, up to the end of the reply.
    async fn exchange(
        &self,
        transport: &Transport,
        request: &Request<'_>,
        body: SdkBody,
    ) -> Result<Reply, S3Error> {
        let mut reply = self.begin_exchange(transport, request, body).await?;
        let body = self.connectors.read_body_for(request.op, reply.take_body()).await;
        let body = body.map_err(|why| unreadable_reply(request.op, request.key, why))?;
        Ok(Reply { status: reply.status().as_u16(), headers: reply.headers().clone(), body })
    }

    /// One attempt, up to the headers of a successful reply.
    async fn begin_exchange(
        &self,
        transport: &Transport,
        request: &Request<'_>,
        body: SdkBody,
    ) -> Result<HttpResponse, S3Error> {
        let op = request.op;
        if op.is_mutation() && transport.config().read_only {
            return Err(request.error(ErrorKind::Invalid, "the cluster is read-only"));
        }
        let mut head = http::Request::builder().method(&request.method).uri(&request.url);
        for (name, value) in &request.headers {
            head = head.header(name, value);
        }
        if matches!(request.method, Method::PUT | Method::POST) {
            head = head.header("content-length", body.content_length().unwrap_or(0));
        }
        let head = head.body(()).map_err(|e| request.error(ErrorKind::Invalid, e.to_string()))?;
        let (mut head, ()) = head.into_parts();
        self.login.sign(&mut head).await.map_err(|why| S3Error {
            is_login_failure: true,
            ..request.error(ErrorKind::Credentials, why)
        })?;
        let sent = self.connectors.call(http::Request::from_parts(head, body)).await;
        let mut reply =
            sent.map_err(|e| classify::classify_connector_error(op, request.key, &e))?;
        transport.server_clock().record_date_header(reply.headers().get("date"));
        if reply.status().is_success() {
            return Ok(reply);
        }
        // If the body breaks off, the status alone decides.
        let body = read_whole_body(reply.take_body()).await.unwrap_or_default();
        let status = reply.status().as_u16();
        let refusal = Reply { status, headers: reply.headers().clone(), body };
        let (kind, text) = (self.format.classify)(op, &refusal);
        Err(S3Error {
            http_status: Some(status),
            detail: classify::detail_of(&text),
            ..request.error(kind, format!("HTTP {status} {text}"))
        })
    }
}

/// Returns the text of the first element `name` in an XML text, up to the end of its line.
pub(super) fn first_xml_element<'a>(body: &'a [u8], name: &str) -> Option<&'a str> {
    let (_, rest) = str::from_utf8(body).ok()?.split_once(&format!("<{name}>"))?;
    rest.split(['<', '\n']).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_listing_of_keys_or_of_blocks_may_be_long() {
        let body = |bytes: usize| SdkBody::from(vec![b' '; bytes]);
        let connectors = Connectors::new(&BucketConfig::new("b"), None);
        let read_body_for = |op, body| connectors.read_body_for(op, body);
        assert!(read_body_for(Operation::Head, body(REPLY_BYTES_MAX)).await.is_ok());
        assert!(read_body_for(Operation::Head, body(REPLY_BYTES_MAX + 1)).await.is_err());
        assert!(read_body_for(Operation::List, body(REPLY_BYTES_MAX + 1)).await.is_ok());
        assert!(read_body_for(Operation::List, body(LISTING_BYTES_MAX + 1)).await.is_err());
        assert!(read_body_for(Operation::ListParts, body(LISTING_BYTES_MAX + 1)).await.is_ok());
    }

    #[tokio::test]
    async fn only_a_few_long_listings_are_in_memory_at_once() {
        use futures::FutureExt;
        let connectors = Connectors::new(&BucketConfig::new("b"), None);
        let read = |bytes: usize| {
            connectors.read_body_for(Operation::List, vec![b' '; bytes].into()).now_or_never()
        };
        let mut long = Vec::from_iter((0..10).map_while(|_| read(LONG_LISTING_BYTES_MIN + 1)));
        assert_eq!(long.len(), LONG_LISTINGS_MAX);
        assert!(read(LONG_LISTING_BYTES_MIN).is_some(), "a usual page waits");
        long.pop();
        assert!(read(LONG_LISTING_BYTES_MIN + 1).is_some());
    }

    #[test]
    fn an_etag_says_whether_its_object_is_larger_than_a_part() {
        for version in ["1767000000000000", "0x8DC5"] {
            for (size, is_multipart) in [(16 << 20, false), ((16 << 20) + 1, true)] {
                let etag = etag_of_version(&format!("\"{version}\""), size);
                assert_eq!((version_of_etag(&etag), etag.is_multipart()), (version, is_multipart));
            }
        }
    }
}
