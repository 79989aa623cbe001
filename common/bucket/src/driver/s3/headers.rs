//! Preserves an object's HTTP headers, such as Content-Type or the storage class, when Ebbtide
//! overwrites the object. The headers are read from a HEAD of the old object, and sent with the
//! upload of the new one. In between, they are kept in the [`Metadata`] map beside the user
//! metadata, under names that begin with `:`.

use aws_sdk_s3::{
    config::{ConfigBag, Intercept, RuntimeComponents},
    error::{BoxError, SdkError},
    operation::get_object_tagging::{GetObjectTaggingError, GetObjectTaggingOutput},
    types::{Grant, Permission},
};
use aws_smithy_runtime_api::client::{
    interceptors::{context::BeforeTransmitInterceptorContextMut, dyn_dispatch_hint},
    orchestrator::HttpRequest,
};

use super::{S3Driver, foreign_xml};
use crate::{
    driver::percent_encode_except,
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::Transport,
    types::{
        Metadata, PROBE_PREFIX, SSE_HEADER, SSE_KMS_KEY_HEADER, STORAGE_CLASS_HEADER,
        TAGGING_HEADER,
    },
};

const CONTENT_ENCODING: &str = "content-encoding";

/// Collects the user metadata of a reply, and the headers that a replacement of the object should
/// keep. It is a macro because the SDK's replies to a HEAD and to a GET share no trait.
macro_rules! metadata_of_reply {
    ($reply:ident) => {{
        let class = $reply.storage_class().map(|c| c.as_str());
        let class = class.filter(|class| !$crate::config::ARCHIVE_STORAGE_CLASSES.contains(class));
        let encryption = $reply.server_side_encryption().map(|e| e.as_str());
        let bucket_key = $reply.bucket_key_enabled().filter(|on| *on).map(|_| "true");
        let said = [
            ("content-type", $reply.content_type()),
            ("content-encoding", $reply.content_encoding()),
            ("cache-control", $reply.cache_control()),
            ("content-disposition", $reply.content_disposition()),
            ("content-language", $reply.content_language()),
            ("expires", $reply.expires_string()),
            ("x-amz-website-redirect-location", $reply.website_redirect_location()),
            ("x-amz-storage-class", class),
            ("x-amz-server-side-encryption", encryption),
            ("x-amz-server-side-encryption-aws-kms-key-id", $reply.ssekms_key_id()),
            ("x-amz-server-side-encryption-bucket-key-enabled", bucket_key),
        ];
        let said = said.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let mut metadata = $crate::driver::s3::user_metadata_from_sdk_map($reply.metadata());
        metadata.extend(said.map(|(name, value)| (format!(":{name}"), value.to_owned())));
        metadata
    }};
}
pub(super) use metadata_of_reply;

/// Adds the headers in `metadata` to a request before it is signed.
pub(super) fn request_header_setter(
    metadata: &Metadata,
) -> impl Fn(&mut HttpRequest) + Send + Sync + 'static + use<> {
    let headers: Vec<(String, String)> = metadata
        .iter()
        .filter_map(|(name, value)| Some((name.strip_prefix(':')?.to_owned(), value.clone())))
        .collect();
    move |request| {
        for (name, value) in headers.clone() {
            let sent = match name.as_str() {
                // Appends to Content-Encoding instead of replacing it, because the SDK may use this
                // header to say how it sends the body.
                CONTENT_ENCODING => request.headers_mut().try_append(name, value).map(drop),
                _ => request.headers_mut().try_insert(name, value).map(drop),
            };
            if let Err(error) = sent {
                tracing::warn!(%error, "a header of an object can't be sent");
            }
        }
    }
}

/// Adds the headers in `metadata` to a copy request. Unlike [`request_header_setter`], omits the
/// tags, because a copy keeps the tags of its source.
pub(super) fn copy_request_header_setter(
    metadata: &Metadata,
) -> impl Fn(&mut HttpRequest) + Send + Sync + 'static + use<> {
    let mut metadata = metadata.clone();
    metadata.remove(TAGGING_HEADER);
    request_header_setter(&metadata)
}

/// An SDK interceptor that lets a GET or HEAD accept gzip, if its field is set.
///
/// Cloudflare R2 unpacks an object with `Content-Encoding: gzip` unless the request accepts gzip.
/// But it packs other objects if the request does (rclone's issue 8137). Both replies lack a
/// length. So a request accepts gzip only after a reply without a length.
#[derive(Debug, Clone, Copy)]
pub(super) struct AcceptGzip(pub(super) bool);

#[dyn_dispatch_hint]
impl Intercept for AcceptGzip {
    fn name(&self) -> &'static str {
        "ebb-accept-gzip"
    }

    // The header isn't signed, because proxies change it.
    fn modify_before_transmit(
        &self,
        context: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if self.0 {
            context.request_mut().headers_mut().insert("accept-encoding", "gzip");
        }
        Ok(())
    }
}

impl Transport {
    /// Returns `metadata` with the configured encryption and storage class added. If `metadata`
    /// already has a storage class or KMS key, inherited from an overwritten object, that value is
    /// kept.
    pub(super) fn with_configured_encryption_and_class(
        &self,
        key: &str,
        metadata: &Metadata,
    ) -> Metadata {
        let (config, mut metadata) = (self.config(), metadata.clone());
        if let Some(sse) =
            config.sse.as_ref().filter(|_| !metadata.contains_key(SSE_KMS_KEY_HEADER))
        {
            metadata.insert(SSE_HEADER.to_owned(), sse.clone());
            metadata.extend(
                config.sse_kms_key_id.clone().map(|id| (SSE_KMS_KEY_HEADER.to_owned(), id)),
            );
        }
        // Ebbtide's internal objects keep the default storage class: they are small or short-lived,
        // and other classes bill a minimum size and time. Only the objects of the start-up probe
        // get the configured class, to test that the server knows that class.
        let is_file = !key.starts_with(".ebb/") || key.starts_with(PROBE_PREFIX);
        if let Some(class) = config.storage_class.as_ref().filter(|_| is_file) {
            metadata.entry(STORAGE_CLASS_HEADER.to_owned()).or_insert_with(|| class.clone());
        }
        metadata
    }
}

impl S3Driver {
    #[expect(clippy::result_large_err, reason = "it is the SDK's result")]
    pub(super) async fn get_tags(
        &self,
        transport: &Transport,
        full_key: &str,
        version_id: Option<String>,
    ) -> Result<GetObjectTaggingOutput, SdkError<GetObjectTaggingError>> {
        let request = self
            .client
            .get_object_tagging()
            .bucket(transport.bucket_name())
            .key(full_key)
            .set_version_id(version_id);
        request.customize().interceptor(foreign_xml::GET_TAGGING_INTERCEPTOR).send().await
    }

    pub(super) async fn fetch_tags(
        &self,
        transport: &Transport,
        key: &str,
        version_id: Option<String>,
    ) -> Result<Metadata, S3Error> {
        let op = Operation::Get;
        let full = transport.escaped_prefixed_key(op, key)?;
        // The right is optional. So a refusal must not count as a failure of the store.
        let transport = &transport.for_capability_probe(transport.etag_form());
        let get = || self.get_tags(transport, &full, version_id.clone());
        let reply = transport.send_sdk_read(op, key, get).await;
        if reply.as_ref().is_err_and(|e| e.kind == ErrorKind::Denied) {
            tracing::warn!(key, "s3:GetObjectTagging is denied: the new object may lack its tags");
        }
        let Some((reply, _)) = none_if_unsupported(reply)? else { return Ok(Metadata::new()) };
        let encode = |text| percent_encode_except(text, "");
        let tags = reply.tag_set().iter();
        let tags =
            Vec::from_iter(tags.map(|t| format!("{}={}", encode(t.key()), encode(t.value()))));
        let header = (!tags.is_empty()).then(|| (TAGGING_HEADER.to_owned(), tags.join("&")));
        Ok(Metadata::from_iter(header))
    }

    pub(super) async fn fetch_acl(
        &self,
        transport: &Transport,
        key: &str,
        version_id: Option<String>,
    ) -> Result<Metadata, S3Error> {
        let op = Operation::Get;
        let full = transport.escaped_prefixed_key(op, key)?;
        // The right is optional, as for tags.
        let transport = &transport.for_capability_probe(transport.etag_form());
        let request = self.client.get_object_acl().bucket(transport.bucket_name()).key(full);
        let request = request.set_version_id(version_id);
        let get =
            || request.clone().customize().interceptor(foreign_xml::GET_ACL_INTERCEPTOR).send();
        let reply = transport.send_sdk_read(op, key, get).await;
        let Some((reply, _)) = none_if_unsupported(reply)? else { return Ok(Metadata::new()) };
        Ok(acl_to_grant_headers(reply.owner().and_then(|owner| owner.id()), reply.grants()))
    }
}

/// Turns an error into `None`, which stands for "not supported". Only transient errors other than
/// `Server` are returned as errors.
fn none_if_unsupported<T>(reply: Result<T, S3Error>) -> Result<Option<T>, S3Error> {
    match reply {
        Ok(reply) => Ok(Some(reply)),
        // `Server` (a 5xx other than throttling) counts as "not supported", because some servers
        // answer 500 to requests that they don't know.
        Err(e) if e.is_transient() && e.kind != ErrorKind::Server => Err(e),
        Err(_) => Ok(None),
    }
}

/// Converts an object's ACL to `x-amz-grant-*` headers. The result is empty for the default ACL, in
/// which only the owner has rights.
fn acl_to_grant_headers(owner: Option<&str>, grants: &[Grant]) -> Metadata {
    let mut headers = Metadata::new();
    let mut others = false;
    for grant in grants {
        let Some(grantee) = grant.grantee() else { continue };
        let header = match grant.permission() {
            Some(Permission::Read) => ":x-amz-grant-read",
            Some(Permission::ReadAcp) => ":x-amz-grant-read-acp",
            Some(Permission::WriteAcp) => ":x-amz-grant-write-acp",
            Some(Permission::FullControl) => ":x-amz-grant-full-control",
            _ => continue,
        };
        let who = match (grantee.id(), grantee.uri(), grantee.email_address()) {
            (Some(id), ..) => format!("id=\"{id}\""),
            (_, Some(uri), _) => format!("uri=\"{uri}\""),
            (.., Some(email)) => format!("emailAddress=\"{email}\""),
            _ => continue,
        };
        others |= grantee.id().is_none() || grantee.id() != owner;
        let all = headers.entry(header.to_owned()).or_default();
        if !all.is_empty() {
            all.push_str(", ");
        }
        all.push_str(&who);
    }
    if others { headers } else { Metadata::new() }
}
