//! The driver for S3 and the servers that speak its protocol, on the AWS SDK.
//!
//! `connect.rs` builds the SDK's client, with the settings that `environment.rs` reads. That client
//! signs with keys from `credentials.rs`, and `locator.rs` chooses its host. `requests.rs` builds
//! the requests, with headers from `headers.rs` and a signing time from `clocks.rs`. This file has
//! what they share. `versions.rs` and `view.rs` are for buckets that keep versions.
//! `marker_history.rs` has a reserved name.
//!
//! If the etag in a PUT's reply should be the MD5 of the bytes but isn't, a HEAD verifies it. With
//! a wrong etag, Ebbtide would later mistake its own object for another writer's.

mod blank;
mod clocks;
mod connect;
mod credentials;
mod delete_many;
mod environment;
mod foreign_xml;
mod headers;
mod locator;
mod marker_history;
mod reply_limit;
mod requests;
mod versions;
mod view;
mod web_identity;

use std::time::{Duration, SystemTime};

use aws_sdk_s3::{
    Client,
    error::SdkError,
    operation::get_object::GetObjectOutput,
    primitives::{ByteStream, DateTime},
    types::ServerSideEncryption,
};
use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use aws_smithy_types::error::metadata::ProvideErrorMetadata;
use futures::TryFutureExt;
use tokio::sync::OwnedSemaphorePermit;

pub use delete_many::fits_in_batch_delete;

use super::{Driver, ascii_header_value, pages::list_until_entry, percent_encode_except};
use crate::{
    HttpClient,
    config::{BucketConfig, EtagForm},
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::{Transport, UploadBody, classify::classify_sdk_error},
    types::{Etag, ListRequest, Metadata, PROBE_PREFIX, WritePrecondition},
};

pub(crate) struct S3Driver {
    client: Client,
    versions: versions::VersionDetector,
}

impl S3Driver {
    /// See [`crate::Bucket::connect_through`]. The error names a bad setting.
    pub(crate) async fn connect(
        config: &BucketConfig,
        http_client: Option<HttpClient>,
        transport: &Transport,
    ) -> Result<Self, (ErrorKind, String)> {
        let (clock, location) = (transport.server_clock().clone(), transport.location());
        let client = match http_client {
            Some(http_client) => connect::build_sdk_client_through(config, location, http_client)?,
            None => connect::build_sdk_client(config, location).await?,
        };
        let versions = versions::VersionDetector::default();
        let sdk = client.config().to_builder().interceptor(clock).interceptor(versions.clone());
        Ok(Self { client: Client::from_conf(sdk.build()), versions })
    }

    /// [`Transport::upload`] for a request of the SDK.
    async fn upload<T, E, F>(
        &self,
        transport: &Transport,
        op: Operation,
        key: &str,
        body: &UploadBody,
        mut call: impl FnMut(ByteStream) -> F,
    ) -> Result<T, S3Error>
    where
        F: Future<Output = Result<T, SdkError<E, HttpResponse>>> + Send,
        E: ProvideErrorMetadata + std::error::Error + 'static,
    {
        // Any reply has a `Date`, also an error.
        let ask_time = async { drop(self.head(transport, &format!("{PROBE_PREFIX}clock")).await) };
        let classified = |stream| call(stream).map_err(move |e| classify_sdk_error(op, key, e));
        transport.upload(op, key, body, ask_time, classified).await
    }

    /// Returns the verified etag of a new object. If the reply's etag `made` differs from
    /// `expected`, the usual etag for these bytes, a HEAD decides which etag is right.
    async fn confirm_etag_with_head(
        &self,
        transport: &Transport,
        op: Operation,
        key: &str,
        made: Etag,
        expected: Option<Etag>,
    ) -> Result<Etag, S3Error> {
        let Some(expected) = expected.filter(|e| *e != made) else { return Ok(made) };
        match self.head(transport, key).await {
            // The HEAD confirms `made`, the etag from the upload's reply. So `made` is right,
            // although it differs from `expected`. This server just computes etags differently, for
            // example because it encrypts.
            Ok(info) if info.etag == made => Ok(made),
            Ok(info) if info.etag == expected => Ok(expected),
            found => {
                let found = found.map(|info| info.etag);
                let text = format!("the reply has etag {made}, but a HEAD found {found:?}");
                Err(S3Error::new(ErrorKind::Ambiguous, op, key, text))
            }
        }
    }

    /// Whether a listing shows that a key doesn't exist. Needed because S3 may answer the HEAD of a
    /// missing key with 403, if the permission to list is limited to a prefix.
    async fn is_missing_from_listing(&self, transport: &Transport, key: &str) -> bool {
        let request = ListRequest { prefix: key.into(), max_keys: Some(1), ..Default::default() };
        let page = list_until_entry(self, transport, &request).await;
        page.is_ok_and(|page| page.objects.first().is_none_or(|first| first.key != key))
    }

    /// Finds out why S3 refused a HEAD, whose reply has no body, by sending a GET of one byte.
    async fn explain_refused_head(&self, transport: &Transport, refused: S3Error) -> S3Error {
        match self.get(transport, &refused.key, None, Some(0..1)).await {
            // The GET has failed too. Return its error in place of the HEAD's, because only the
            // GET's reply has S3's reason. A 416 is no failure here: it only means that the object
            // is readable and empty.
            Err(e) if (e.is_permanent() || e.is_transient()) && e.http_status != Some(416) => {
                S3Error { op: refused.op, ..e }
            }
            // The GET above, which was sent to learn why S3 refused the HEAD, was not refused
            // itself. Perhaps the credentials were renewed in between. So report the HEAD's error
            // as transient.
            _ => S3Error { kind: ErrorKind::Server, ..refused },
        }
    }
}

impl Transport {
    /// [`Transport::send`] for a request of the SDK.
    async fn send_sdk_request<T, E, F>(
        &self,
        op: Operation,
        key: &str,
        extra_timeout: Duration,
        mut call: impl FnMut() -> F,
    ) -> Result<(T, OwnedSemaphorePermit), S3Error>
    where
        F: Future<Output = Result<T, SdkError<E, HttpResponse>>> + Send,
        E: ProvideErrorMetadata + std::error::Error + 'static,
    {
        let classified = || call().map_err(move |e| classify_sdk_error(op, key, e));
        self.send(op, key, extra_timeout, classified).await
    }

    /// Sends a read request with retries. Also returns the request's concurrency permit, because a
    /// GET holds the permit until its body is dropped.
    async fn send_sdk_read<T, E, F>(
        &self,
        op: Operation,
        key: &str,
        call: impl FnMut() -> F,
    ) -> Result<(T, OwnedSemaphorePermit), S3Error>
    where
        F: Future<Output = Result<T, SdkError<E, HttpResponse>>> + Send,
        E: ProvideErrorMetadata + std::error::Error + 'static,
    {
        debug_assert!(!op.is_mutation());
        self.send_sdk_request(op, key, Duration::ZERO, call).await
    }

    /// Returns the full S3 key to pass to the SDK: the configured key prefix, followed by `key`. A
    /// full key of only white space is escaped, because the SDK would reject it.
    fn escaped_prefixed_key(&self, op: Operation, key: &str) -> Result<String, S3Error> {
        self.prefixed_key(op, key).map(blank::escape_whitespace_key)
    }

    /// `bucket/key`, percent-encoded, as the source of a copy. An access point has its own form.
    fn copy_source_header_value(&self, op: Operation, key: &str) -> Result<String, S3Error> {
        let full = self.prefixed_key(op, key)?;
        let bucket = self.bucket_name();
        let separator = if bucket.starts_with("arn:") { "/object/" } else { "/" };
        Ok(format!("{bucket}{separator}{}", percent_encode_except(&full, "/")))
    }

    /// Formats an etag for `If-Match`, with or without quotes as this server needs it.
    fn if_match_header_value(&self, etag: &Etag) -> String {
        match self.etag_form() {
            EtagForm::Bare => etag.as_str().to_owned(),
            EtagForm::Quoted | EtagForm::Untested => etag.quoted(),
        }
    }
}

impl WritePrecondition {
    /// Returns the values of the headers If-Match and If-None-Match for this condition.
    fn if_match_and_if_none_match(
        &self,
        transport: &Transport,
    ) -> (Option<String>, Option<String>) {
        match self {
            WritePrecondition::None => (None, None),
            WritePrecondition::IfAbsent => (None, Some("*".to_owned())),
            WritePrecondition::IfMatch(etag) => (Some(transport.if_match_header_value(etag)), None),
        }
    }
}

/// Extracts the new object's etag from a successful reply. A reply without an etag gives
/// `Ambiguous`, because the outcome is unknown.
fn etag_of_reply(op: Operation, key: &str, etag: Option<&str>) -> Result<Etag, S3Error> {
    match etag {
        Some(etag) if !etag.is_empty() => Ok(Etag::new(etag)),
        _ => Err(S3Error::new(ErrorKind::Ambiguous, op, key, "reply without an etag")),
    }
}

/// Returns whether the body of this GET should be verified by comparing its MD5 with the etag.
/// Returns `false` if the SDK already verifies an S3 checksum, or if the object's encryption means
/// that the etag is no MD5.
fn etag_may_be_md5(reply: &GetObjectOutput) -> bool {
    let sums = [
        reply.checksum_crc32(),
        reply.checksum_crc32_c(),
        reply.checksum_crc64_nvme(),
        reply.checksum_sha1(),
        reply.checksum_sha256(),
    ];
    // A checksum that contains `-` is computed over the parts of a multipart object, and the SDK
    // doesn't verify it.
    let is_checked_by_sdk = sums.iter().flatten().any(|sum| !sum.contains('-'));
    let by_kms = is_kms_encrypted(reply.server_side_encryption());
    let by_customer = reply.sse_customer_algorithm().is_some();
    !(is_checked_by_sdk || by_kms || by_customer)
}

fn to_system_time_or_epoch(time: Option<&DateTime>) -> SystemTime {
    time.and_then(|t| SystemTime::try_from(*t).ok()).unwrap_or(SystemTime::UNIX_EPOCH)
}

fn user_metadata_from_sdk_map(map: Option<&std::collections::HashMap<String, String>>) -> Metadata {
    map.map(|m| m.iter().map(|(k, v)| (k.to_ascii_lowercase(), v.clone())).collect())
        .unwrap_or_default()
}

/// Whether S3 encrypts the object with KMS. The etag of such an object is not an MD5.
fn is_kms_encrypted(by: Option<&ServerSideEncryption>) -> bool {
    matches!(by, Some(ServerSideEncryption::AwsKms | ServerSideEncryption::AwsKmsDsse))
}

fn content_length(op: Operation, key: &str, body: &UploadBody) -> Result<i64, S3Error> {
    i64::try_from(body.len())
        .map_err(|_| S3Error::new(ErrorKind::Invalid, op, key, "the body is too long"))
}

fn user_metadata_to_sdk_map(
    metadata: &Metadata,
) -> Option<std::collections::HashMap<String, String>> {
    let user = metadata.iter().filter(|(name, _)| !name.starts_with(':'));
    let user: std::collections::HashMap<_, _> =
        user.map(|(k, v)| (k.clone(), ascii_header_value(v))).collect();
    (!user.is_empty()).then_some(user)
}
