//! The driver for Google Cloud Storage.
//!
//! An object's version is its generation. Requests use the JSON API, except for GET: only the XML
//! API sends an object's metadata, and so its checksums, with its bytes.
//!
//! Google's multipart uploads take no condition. So each part is an object of its own in
//! `.ebb/parts/UPLOAD/`, and a compose joins the parts under a condition. An abort deletes them.
//!
//! Sources: Google's pages "Request preconditions", "Compose objects", "Object naming", "HTTP
//! status and error codes for JSON" and "Quotas & limits".

use std::{
    collections::BTreeMap,
    ops::Range,
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use aws_smithy_runtime_api::http::Headers;
use aws_smithy_types::date_time::Format;
use futures::{StreamExt, TryStreamExt, stream};
use hyper::http::Method;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{
    CopySource, Driver, GetReply, PartChecksum, PartTarget, ignore_not_found,
    login::Login,
    login_variables::{Form, variables_of_process},
    pages::{LIST_PAGES_MAX, list_until_entry, start_after_param},
    percent_encode_except,
    rest::{
        Connectors, PRESERVED_HEADERS, Reply, ReplyFormat, Request, RestClient, etag_of_version,
        failed_before_change, first_xml_element, none_unless_transient, parse_time, random_hex,
        unreadable_reply, version_of_etag,
    },
};
use crate::{
    HttpClient,
    checksums::Checksums,
    config::BucketConfig,
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::{Transport, UploadBody, classify},
    types::{
        Etag, ListPage, ListRequest, ListedObject, Metadata, ObjectInfo, Part, UploadId,
        WritePrecondition,
    },
};

const ENDPOINT_DEFAULT: &str = "https://storage.googleapis.com";
/// The key prefix of the objects that are parts of uploads.
const PARTS_PREFIX: &str = ".ebb/parts/";
/// Google's limit for one compose.
const COMPOSE_SOURCES_MAX: usize = 32;
/// Maximum number of composes, or of deletes of parts, that one upload has in flight.
const REQUESTS_PER_UPLOAD_MAX: usize = 8;
/// A part of this age is deleted. Such a part has arrived after its upload's abort, or is a killed
/// probe's. If an upload still needs it, that upload fails, and begins again.
const ABANDONED_PART_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum number of requests of one copy. Each makes progress; a copy within a location and a
/// storage class needs one.
const REWRITE_REQUESTS_MAX: usize = 100_000;
/// The JSON API's names for [`PRESERVED_HEADERS`], in the same order.
const HEADER_FIELDS: [&str; 5] =
    ["contentType", "contentEncoding", "cacheControl", "contentDisposition", "contentLanguage"];
/// The names in [`Metadata`] of an object's KMS key and storage class, which stay too (R76).
const KMS_KEY_HEADER: &str = ":x-goog-encryption-kms-key-name";
const STORAGE_CLASS_HEADER: &str = ":x-goog-storage-class";
/// The name in [`Metadata`] of an object's access list, in the JSON API's form.
const ACL_HEADER: &str = ":x-goog-acl";

pub(crate) struct GoogleDriver {
    endpoint: String,
    client: RestClient,
}

/// An object, as the JSON API describes it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ObjectResource {
    name: String,
    generation: String,
    size: String,
    #[serde(default)]
    time_created: String,
    #[serde(flatten)]
    other_fields: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListReply {
    items: Option<Vec<ObjectResource>>,
    prefixes: Option<Vec<String>>,
    next_page_token: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RewriteReply {
    done: bool,
    rewrite_token: Option<String>,
    resource: Option<ObjectResource>,
}

impl ObjectResource {
    fn info(&self, op: Operation, key: &str) -> Result<ObjectInfo, S3Error> {
        let size = self.size.parse().map_err(|e| unreadable_reply(op, key, e))?;
        let text = |name: String, value: &Value| Some((name, value.as_str()?.to_owned()));
        let user = self.other_fields.get("metadata").and_then(Value::as_object).into_iter();
        let user = user.flatten().filter(|(name, _)| !name.contains(':'));
        let user = user.filter_map(|(name, value)| text(name.clone(), value));
        let headers = PRESERVED_HEADERS.iter().zip(HEADER_FIELDS).filter_map(|(header, field)| {
            text(format!(":{header}"), self.other_fields.get(field)?)
        });
        let mut metadata: Metadata =
            user.chain(headers.filter(|(_, value)| !value.is_empty())).collect();
        let field = |name: &str| self.other_fields.get(name).and_then(Value::as_str);
        // A reply names a version of the key, but a request must name the key itself.
        let kms_key = field("kmsKeyName").and_then(|name| name.split("/cryptoKeyVersions/").next());
        metadata.extend(kms_key.map(|name| (KMS_KEY_HEADER.to_owned(), name.to_owned())));
        let class = field("storageClass");
        let class = class.filter(|class| matches!(*class, "NEARLINE" | "COLDLINE" | "ARCHIVE"));
        metadata.extend(class.map(|class| (STORAGE_CLASS_HEADER.to_owned(), class.to_owned())));
        Ok(ObjectInfo {
            etag: etag_of_version(&self.generation, size),
            size,
            last_modified: parse_time(&self.time_created, Format::DateTimeWithOffset),
            metadata,
        })
    }
}

/// Describes a new object with this metadata to the JSON API.
fn resource_with(metadata: &Metadata) -> Value {
    let user: BTreeMap<_, _> = metadata.iter().filter(|(name, _)| !name.starts_with(':')).collect();
    let mut resource = json!({ "metadata": user, "contentType": "application/octet-stream" });
    for (header, field) in PRESERVED_HEADERS.iter().zip(HEADER_FIELDS) {
        if let Some(value) = metadata.get(&format!(":{header}")) {
            resource[field] = value.as_str().into();
        }
    }
    if let Some(Ok(acl)) = metadata.get(ACL_HEADER).map(|text| serde_json::from_str(text)) {
        resource["acl"] = acl;
    }
    resource
}

/// Like [`resource_with`], with the storage class. Not for a compose, whose result has the class of
/// its components.
fn resource_with_class(metadata: &Metadata) -> Value {
    let mut resource = resource_with(metadata);
    if let Some(class) = metadata.get(STORAGE_CLASS_HEADER) {
        resource["storageClass"] = class.as_str().into();
    }
    resource
}

fn parse_json<T: DeserializeOwned>(op: Operation, key: &str, reply: &Reply) -> Result<T, S3Error> {
    serde_json::from_slice(&reply.body).map_err(|e| unreadable_reply(op, key, e))
}

/// Reads the reply to a request that names or makes one object.
fn parse_object(op: Operation, key: &str, reply: &Reply) -> Result<ObjectInfo, S3Error> {
    parse_json::<ObjectResource>(op, key, reply)?.info(op, key)
}

/// Returns the generation in an etag. If there is none, returns one that no object has. That isn't
/// 0, which as a condition means "absent".
fn generation_of(etag: &Etag) -> u64 {
    version_of_etag(etag).parse().unwrap_or(0).max(1)
}

/// The value of `ifGenerationMatch`.
fn generation_for(condition: &WritePrecondition) -> Option<u64> {
    match condition {
        WritePrecondition::None => None,
        WritePrecondition::IfAbsent => Some(0),
        WritePrecondition::IfMatch(etag) => Some(generation_of(etag)),
    }
}

fn classify_reply(op: Operation, reply: &Reply) -> (ErrorKind, String) {
    let json: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
    let error = &json["error"];
    let reason = error["errors"][0]["reason"].as_str().or(first_xml_element(&reply.body, "Code"));
    let text = error["message"].as_str().or(first_xml_element(&reply.body, "Message"));
    let (reason, text) = (reason.unwrap_or_default(), text.unwrap_or_default());
    let names_no_object = matches!(op, Operation::List | Operation::Put | Operation::UploadPart);
    let kind = match reply.status {
        400 if text.contains("doesn't match calculated") => ErrorKind::Integrity,
        401 => ErrorKind::Credentials,
        404 if names_no_object || text.contains("bucket does not exist") => ErrorKind::NoSuchBucket,
        status => classify::kind_of_status(op, status),
    };
    (kind, format!("{reason} {text}"))
}

fn user_metadata(headers: &Headers) -> Metadata {
    let entry = |(name, value): (&str, &str)| {
        Some((name.strip_prefix("x-goog-meta-")?.to_owned(), value.to_owned()))
    };
    headers.iter().filter_map(entry).collect()
}

fn md5_of_object(headers: &Headers) -> Option<&str> {
    let mut hashes = headers.get_all("x-goog-hash").flat_map(|value| value.split(','));
    hashes.find_map(|hash| hash.trim().strip_prefix("md5="))
}

/// An object that a compose reads.
#[derive(Clone)]
struct Component {
    key: String,
    generation: u64,
}

impl Component {
    /// Returns a new key for a component of `upload`. Each attempt has a key of its own, so a part
    /// that arrives late can't replace the one that a compose names.
    fn new_key(op: Operation, key: &str, upload: &UploadId) -> Result<String, S3Error> {
        Ok(format!("{PARTS_PREFIX}{upload}/{}", random_hex(op, key, 8)?))
    }

    /// `NAME.GENERATION`.
    fn to_part_etag(&self) -> Etag {
        Etag::new(format!("{}.{}", self.key.rsplit('/').next().unwrap_or(""), self.generation))
    }

    fn of_part(upload: &UploadId, part: &Part) -> Self {
        let (name, generation) = part.etag.as_str().split_once('.').unwrap_or(("", ""));
        let generation = generation_of(&Etag::new(generation));
        Self { key: format!("{PARTS_PREFIX}{upload}/{name}"), generation }
    }
}

impl GoogleDriver {
    /// For `http_client`, see [`crate::Bucket::connect_through`].
    pub(crate) fn new(config: &BucketConfig, http_client: Option<HttpClient>) -> Self {
        let variables = http_client.is_none().then(variables_of_process);
        let connectors = Connectors::new(config, http_client);
        // Google's libraries send no login to the emulator that this variable names. The login
        // refuses a bad value.
        let emulator = variables
            .as_ref()
            .and_then(|variables| variables.get("STORAGE_EMULATOR_HOST").cloned())
            .filter(|host| Form::Word.fits(host))
            .filter(|_| config.endpoint.is_none() && config.credentials_name.is_none());
        let login = match variables {
            Some(variables) if emulator.is_none() => Login::google(&connectors, config, variables),
            _ => Login::none(),
        };
        let with_scheme = |host: String| match host.contains("://") {
            true => host,
            false => format!("http://{host}"),
        };
        let endpoint = config.endpoint.clone().or(emulator.map(with_scheme));
        let endpoint = endpoint.as_deref().unwrap_or(ENDPOINT_DEFAULT).trim_end_matches('/').into();
        let format = ReplyFormat {
            classify: classify_reply,
            version_header: "x-goog-generation",
            user_metadata,
            md5: md5_of_object,
        };
        Self { endpoint, client: RestClient { connectors, login, format } }
    }

    /// `b/BUCKET/o/KEY`, the path of an object in the JSON API.
    fn object_path(transport: &Transport, op: Operation, key: &str) -> Result<String, S3Error> {
        let name = percent_encode_except(&transport.prefixed_key(op, key)?, "");
        Ok(format!("b/{}/o/{name}", transport.bucket_name()))
    }

    fn object_url(
        &self,
        transport: &Transport,
        op: Operation,
        key: &str,
    ) -> Result<String, S3Error> {
        Ok(format!("{}/storage/v1/{}", self.endpoint, Self::object_path(transport, op, key)?))
    }

    /// Uploads an object with one request, whose body has the object's description and its bytes.
    async fn insert(
        &self,
        transport: &Transport,
        op: Operation,
        key: &str,
        mut resource: Value,
        body: UploadBody,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        resource["name"] = transport.prefixed_key(op, key)?.into();
        let boundary = random_hex(op, key, 16)?;
        let content_type = resource["contentType"].as_str().unwrap_or_default();
        let before = format!(
            "--{boundary}\r\nContent-Type: application/json; charset=UTF-8\r\n\r\n{resource}\r\n\
             --{boundary}\r\nContent-Type: {content_type}\r\n\r\n"
        );
        let body = body.between(before, format!("\r\n--{boundary}--\r\n"));
        let url = format!("{}/upload/storage/v1/b/{}/o", self.endpoint, transport.bucket_name());
        let request = Request::new(op, key, Method::POST, url)
            .query("uploadType", Some("multipart"))
            .query("kmsKeyName", resource["kmsKeyName"].as_str())
            .query("ifGenerationMatch", generation_for(condition))
            .header("content-type", Some(format!("multipart/related; boundary={boundary}")));
        Ok(parse_object(op, key, &self.client.upload(transport, &request, &body).await?)?.etag)
    }

    /// Copies a whole object. The copy appears with the last request.
    async fn rewrite(
        &self,
        transport: &Transport,
        op: Operation,
        source: CopySource<'_>,
        key: &str,
        metadata: Option<&Metadata>,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let (from, to) =
            (self.object_url(transport, op, source.key)?, Self::object_path(transport, op, key)?);
        // With an empty description, the copy has the source's metadata.
        let resource = metadata.map_or_else(|| json!({}), resource_with_class);
        let first = Request::new(op, key, Method::POST, format!("{from}/rewriteTo/{to}"))
            .query("destinationKmsKeyName", metadata.and_then(|all| all.get(KMS_KEY_HEADER)))
            .query("ifSourceGenerationMatch", source.etag.map(generation_of))
            .query("ifGenerationMatch", generation_for(condition))
            .body("application/json", resource.to_string());
        let mut token = None;
        for _ in 0..REWRITE_REQUESTS_MAX {
            let request = first.clone().query("rewriteToken", token.take());
            match parse_json(op, key, &self.client.send(transport, &request).await?)? {
                RewriteReply { done: true, resource: Some(made), .. } => {
                    return Ok(made.info(op, key)?.etag);
                }
                RewriteReply { done: false, rewrite_token: Some(next), .. } => token = Some(next),
                _ => return Err(unreadable_reply(op, key, "neither an object nor a token")),
            }
        }
        Err(S3Error::new(ErrorKind::Server, op, key, "the copy does not end"))
    }

    /// Joins at most [`COMPOSE_SOURCES_MAX`] components, and has Google delete them. Unlike a
    /// DELETE, that leaves no soft-deleted objects, which would be billed for a week.
    async fn compose(
        &self,
        transport: &Transport,
        components: &[Component],
        key: &str,
        metadata: &Metadata,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let op = Operation::CompleteMultipart;
        let mut sources = Vec::new();
        for Component { key, generation } in components {
            sources.push(
                json!({ "name": transport.prefixed_key(op, key)?, "generation": generation }),
            );
        }
        let body = json!({
            "sourceObjects": sources,
            "destination": resource_with(metadata),
            "deleteSourceObjects": true,
        });
        let url = format!("{}/compose", self.object_url(transport, op, key)?);
        let request = Request::new(op, key, Method::POST, url)
            .query("kmsKeyName", metadata.get(KMS_KEY_HEADER))
            .query("ifGenerationMatch", generation_for(condition))
            .body("application/json", body.to_string());
        Ok(parse_object(op, key, &self.client.send(transport, &request).await?)?.etag)
    }

    /// Joins components into a new component.
    async fn compose_component(
        &self,
        transport: &Transport,
        upload: &UploadId,
        components: Vec<Component>,
    ) -> Result<Component, S3Error> {
        let key = Component::new_key(Operation::CompleteMultipart, PARTS_PREFIX, upload)?;
        let (none, always) = (Metadata::new(), WritePrecondition::None);
        let made = self.compose(transport, &components, &key, &none, &always).await;
        Ok(Component { key, generation: generation_of(&made.map_err(failed_before_change)?) })
    }

    /// Deletes the objects below `prefix`. With `made_before`, only those that are older.
    async fn delete_parts(
        &self,
        transport: &Transport,
        prefix: String,
        made_before: Option<SystemTime>,
    ) -> Result<(), S3Error> {
        let mut request = ListRequest { prefix, ..ListRequest::default() };
        for _ in 0..LIST_PAGES_MAX {
            let ListPage { mut objects, next_continuation_token, .. } =
                list_until_entry(self, transport, &request).await?;
            // The key is checked, too, because a server may ignore the listing's prefix (I13).
            objects.retain(|object| object.key.starts_with(&request.prefix));
            objects.retain(|object| made_before.is_none_or(|time| object.is_older_than(time)));
            stream::iter(objects)
                .map(|object| async move {
                    ignore_not_found(self.delete(transport, &object.key, None).await)
                })
                .buffer_unordered(REQUESTS_PER_UPLOAD_MAX)
                .try_collect::<()>()
                .await?;
            if next_continuation_token.is_none() {
                break;
            }
            request.continuation_token = next_continuation_token;
        }
        Ok(())
    }
}

#[async_trait]
impl Driver for GoogleDriver {
    fn check_new_key(&self, transport: &Transport, key: &str) -> Result<(), S3Error> {
        let full = format!("{}{key}", transport.key_prefix());
        let text = if full.contains(['\r', '\n']) {
            "Google allows no line break in a name"
        } else if full.starts_with(".well-known/acme-challenge/") {
            "Google reserves the directory .well-known/acme-challenge"
        } else {
            return Ok(());
        };
        Err(S3Error::new(ErrorKind::Invalid, Operation::Put, key, text))
    }

    async fn get(
        &self,
        transport: &Transport,
        key: &str,
        etag: Option<&Etag>,
        range: Option<Range<u64>>,
    ) -> Result<GetReply, S3Error> {
        let op = Operation::Get;
        let name = percent_encode_except(&transport.prefixed_key(op, key)?, "/");
        let url = format!("{}/{}/{name}", self.endpoint, transport.bucket_name());
        let request = Request::new(op, key, Method::GET, url)
            .header("x-goog-if-generation-match", etag.map(generation_of))
            // Otherwise Google unpacks an object with this encoding, and ignores the range.
            .header("accept-encoding", Some("gzip"));
        self.client.download(transport, request, range).await
    }

    async fn head(&self, transport: &Transport, key: &str) -> Result<ObjectInfo, S3Error> {
        let op = Operation::Head;
        let request = Request::new(op, key, Method::GET, self.object_url(transport, op, key)?);
        parse_object(op, key, &self.client.send(transport, &request).await?)
    }

    async fn list(
        &self,
        transport: &Transport,
        request: &ListRequest,
    ) -> Result<ListPage, S3Error> {
        let (op, key) = (Operation::List, request.prefix.as_str());
        let start =
            request.start_after.as_ref().map(|k| start_after_param(transport.key_prefix(), k));
        let url = format!("{}/storage/v1/b/{}/o", self.endpoint, transport.bucket_name());
        let fields = "items(name,generation,size,timeCreated),prefixes,nextPageToken";
        let list = Request::new(op, key, Method::GET, url)
            .query("prefix", Some(format!("{}{key}", transport.key_prefix())))
            .query("delimiter", request.delimiter.as_ref())
            .query("startOffset", start.as_ref())
            .query("pageToken", request.continuation_token.as_ref())
            .query("maxResults", Some(request.max_keys.unwrap_or(1000).clamp(1, 1000)))
            .query("fields", Some(fields));
        let reply: ListReply = parse_json(op, key, &self.client.send(transport, &list).await?)?;
        let next_continuation_token = reply.next_page_token.filter(|token| !token.is_empty());
        let mut page = ListPage { next_continuation_token, ..ListPage::default() };
        // Google's start key is inclusive.
        for item in reply.items.into_iter().flatten().filter(|i| Some(&i.name) != start.as_ref()) {
            let ObjectInfo { etag, size, last_modified, .. } = item.info(op, key)?;
            let key = transport.strip_bucket_prefix(op, item.name)?;
            page.objects.push(ListedObject { key, size, etag, last_modified });
        }
        for prefix in reply.prefixes.into_iter().flatten() {
            page.prefixes.push(transport.strip_bucket_prefix(op, prefix)?);
        }
        Ok(page)
    }

    async fn put(
        &self,
        transport: &Transport,
        key: &str,
        body: UploadBody,
        checksums: Option<&Checksums>,
        metadata: &Metadata,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let mut resource = resource_with_class(metadata);
        if let Some(name) = metadata.get(KMS_KEY_HEADER) {
            resource["kmsKeyName"] = name.as_str().into();
        }
        if let Some(checksums) = checksums {
            resource["md5Hash"] = checksums.content_md5().into();
        }
        self.insert(transport, Operation::Put, key, resource, body, condition).await
    }

    async fn copy(
        &self,
        transport: &Transport,
        source: CopySource<'_>,
        key: &str,
        metadata: Option<&Metadata>,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        self.rewrite(transport, Operation::Copy, source, key, metadata, condition).await
    }

    async fn delete(
        &self,
        transport: &Transport,
        key: &str,
        if_match: Option<&Etag>,
    ) -> Result<(), S3Error> {
        let op = Operation::Delete;
        let request = Request::new(op, key, Method::DELETE, self.object_url(transport, op, key)?)
            .query("ifGenerationMatch", if_match.map(generation_of));
        self.client.send(transport, &request).await.map(drop)
    }

    async fn create_multipart(
        &self,
        _: &Transport,
        key: &str,
        metadata: &Metadata,
    ) -> Result<UploadId, S3Error> {
        let id = random_hex(Operation::CreateMultipart, key, 16)?;
        Ok(UploadId::new(id).with_metadata(metadata))
    }

    async fn upload_part(
        &self,
        transport: &Transport,
        part: PartTarget<'_>,
        body: UploadBody,
        checksum: PartChecksum,
    ) -> Result<Etag, S3Error> {
        let (op, mut resource) = (Operation::UploadPart, resource_with(&Metadata::new()));
        match checksum {
            PartChecksum::None => {}
            PartChecksum::Md5(md5) => resource["md5Hash"] = md5.into(),
            PartChecksum::Crc32c(crc) => resource["crc32c"] = crc.into(),
        }
        let key = Component::new_key(op, part.key, part.upload)?;
        let made =
            self.insert(transport, op, &key, resource, body, &WritePrecondition::None).await?;
        Ok(Component { key, generation: generation_of(&made) }.to_part_etag())
    }

    async fn upload_part_copy(
        &self,
        transport: &Transport,
        part: PartTarget<'_>,
        source: CopySource<'_>,
        range: Option<Range<u64>>,
    ) -> Result<Etag, S3Error> {
        let op = Operation::UploadPartCopy;
        if range.is_some() {
            let text = "Google Cloud Storage copies only whole objects";
            return Err(S3Error::new(ErrorKind::Invalid, op, part.key, text));
        }
        let (key, none) = (Component::new_key(op, part.key, part.upload)?, Metadata::new());
        let made = self
            .rewrite(transport, op, source, &key, Some(&none), &WritePrecondition::None)
            .await?;
        Ok(Component { key, generation: generation_of(&made) }.to_part_etag())
    }

    async fn complete_multipart(
        &self,
        transport: &Transport,
        key: &str,
        upload: &UploadId,
        parts: &[Part],
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let metadata = upload.metadata(key)?;
        let mut components = Vec::from_iter(parts.iter().map(|p| Component::of_part(upload, p)));
        while components.len() > COMPOSE_SOURCES_MAX {
            let groups = Vec::from_iter(components.chunks(COMPOSE_SOURCES_MAX).map(<[_]>::to_vec));
            components = stream::iter(groups)
                .map(|group| self.compose_component(transport, upload, group))
                .buffered(REQUESTS_PER_UPLOAD_MAX)
                .try_collect()
                .await?;
        }
        let made = self.compose(transport, &components, key, metadata, condition).await?;
        // Parts whose reply was lost are still there.
        if let Err(error) = self.abort_multipart(transport, key, upload).await {
            tracing::debug!(%error, "unused parts of an upload may stay for a week");
        }
        Ok(made)
    }

    async fn abort_multipart(
        &self,
        transport: &Transport,
        _: &str,
        upload: &UploadId,
    ) -> Result<(), S3Error> {
        self.delete_parts(transport, format!("{PARTS_PREFIX}{upload}/"), None).await
    }

    /// The reply has no list if the bucket has uniform access, or if the login may not read it.
    async fn tags_and_acl_as_headers(
        &self,
        transport: &Transport,
        key: &str,
    ) -> Result<Metadata, S3Error> {
        let op = Operation::Head;
        let request = Request::new(op, key, Method::GET, self.object_url(transport, op, key)?)
            .query("projection", Some("full"));
        let Some(reply) = none_unless_transient(self.client.send(transport, &request).await)?
        else {
            return Ok(Metadata::new());
        };
        let object: Value = parse_json(op, key, &reply)?;
        let entry = |old: &Value| json!({ "entity": old["entity"], "role": old["role"] });
        let acl = object["acl"].as_array().filter(|entries| !entries.is_empty());
        let acl = acl.map(|entries| Value::from_iter(entries.iter().map(entry)).to_string());
        Ok(Metadata::from_iter(acl.map(|text| (ACL_HEADER.to_owned(), text))))
    }

    async fn remove_abandoned_parts(&self, transport: &Transport) -> Result<(), S3Error> {
        let Some(now_s) = transport.server_time_s() else { return Ok(()) };
        let since_1970 = Duration::from_secs(now_s).saturating_sub(ABANDONED_PART_AGE);
        let made_before = SystemTime::UNIX_EPOCH + since_1970;
        self.delete_parts(transport, PARTS_PREFIX.to_owned(), Some(made_before)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_etag_becomes_the_condition_that_an_object_is_absent() {
        for text in ["", "0", "0000", "-p", "d41d8cd98f00b204e9800998ecf8427e"] {
            assert_eq!(generation_for(&WritePrecondition::IfMatch(Etag::new(text))), Some(1));
        }
        assert_eq!(generation_of(&Etag::new("v:17-p")), 17);
    }

    #[test]
    fn an_object_keeps_its_kms_key_and_a_cold_storage_class() {
        let kept = |class: &str| {
            let object = json!({
                "name": "a", "generation": "1", "size": "0", "storageClass": class,
                "kmsKeyName": "keyRings/r/cryptoKeys/k/cryptoKeyVersions/7",
            });
            let object: ObjectResource = serde_json::from_value(object).unwrap();
            object.info(Operation::Head, "a").unwrap().metadata
        };
        let cold = kept("COLDLINE");
        assert_eq!(cold[KMS_KEY_HEADER], "keyRings/r/cryptoKeys/k");
        assert_eq!(resource_with_class(&cold)["storageClass"], "COLDLINE");
        assert!(resource_with(&cold)["storageClass"].is_null());
        assert!(!kept("STANDARD").contains_key(STORAGE_CLASS_HEADER));
    }

    #[test]
    fn a_part_with_an_unreadable_time_is_not_old() {
        let time = |text: &str| parse_time(text, Format::DateTimeWithOffset);
        let is_old = |made: &str| {
            let (key, etag) = (String::new(), Etag::new("v:1"));
            let part = ListedObject { key, size: 0, etag, last_modified: time(made) };
            part.is_older_than(time("2026-01-08T00:00:00Z"))
        };
        assert!(is_old("2026-01-07T23:59:59.500Z"));
        assert!(!is_old("2026-01-08T00:00:01Z") && !is_old("") && !is_old("yesterday"));
    }

    #[test]
    fn only_a_refusal_proves_that_nothing_was_changed() {
        let kind = |op, status, body: &'static str| {
            classify_reply(op, &Reply { status, headers: Headers::new(), body: body.into() }).0
        };
        for status in [500, 502, 503, 504] {
            assert_eq!(kind(Operation::Put, status, ""), ErrorKind::Ambiguous);
        }
        assert_eq!(kind(Operation::Put, 429, ""), ErrorKind::Throttled);
        let no_bucket = r#"{"error":{"message":"The specified bucket does not exist."}}"#;
        assert_eq!(kind(Operation::Head, 404, no_bucket), ErrorKind::NoSuchBucket);
        assert_eq!(kind(Operation::Head, 404, ""), ErrorKind::NotFound);
    }
}
