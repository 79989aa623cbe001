//! The driver for Azure Blob Storage, in accounts without a hierarchical namespace.
//!
//! An object is a block blob, and its version is its ETag. A part is an uncommitted block of the
//! blob's name, and Put Block List joins the blocks under a condition. There is no abort: Azure
//! drops uncommitted blocks at the next write of that name, or after a week. A copy is an upload
//! of copied blocks, because Copy Blob may go on after its reply. `azure_foreign.rs` has the other
//! kinds of blobs.
//!
//! Sources: Microsoft's pages "Put Blob", "Put Block", "Put Block From URL", "Put Block List",
//! "List Blobs", "Naming and referencing containers, blobs, and metadata" and "Blob Storage error
//! codes".

use std::{ops::Range, time::Duration};

use async_trait::async_trait;
use aws_smithy_types::{base64, date_time::Format};
use hyper::http::Method;
use reqsign_azure_storage::{
    Credential, ServiceSasResource, ServiceSharedAccessSignature, StaticCredentialProvider,
};
use reqsign_core::time::Timestamp;

use super::{
    CopySource, Driver, GetReply, PartChecksum, PartTarget,
    azure_foreign::{Blob, blob_name, is_folder_blob, refuse_hierarchical_namespace},
    azure_headers::{
        ENCRYPTION_SCOPE_HEADER, FOLDER_METADATA_KEY, describe_blob, quoted_version,
        tags_as_header, user_metadata,
    },
    azure_listing::parse_listing,
    complete_time_allowance, copy_time_allowance,
    login::{Login, RingCrypto},
    login_variables::{
        Form, Variables, connection_settings, variables_of_file, variables_of_process,
    },
    pages::start_after_param,
    percent_encode_except, range_header,
    rest::{
        Connectors, Reply, ReplyFormat, Request, RestClient, etag_of_version, failed_before_change,
        first_xml_element, none_unless_transient, parse_time, random_hex, unreadable_reply,
    },
};
use crate::{
    HttpClient,
    checksums::Checksums,
    config::BucketConfig,
    error::{ErrorDetail, ErrorKind, S3Error},
    operation::Operation,
    transport::{Transport, UploadBody, classify},
    types::{
        CONTENT_MD5_HEADER, Etag, ListPage, ListRequest, ListedObject, Metadata, ObjectInfo, Part,
        Protection, UploadId, WritePrecondition,
    },
};

/// The first version of the API whose listings take a start key.
const API_VERSION: &str = "2026-02-06";
/// A block's id is the upload's random id, and the part's number in two bytes. This is its usual
/// length in bytes, before base64.
const BLOCK_ID_BYTES: usize = 18;
/// With shorter ids, two uploads might have the same, and their blocks would be mixed.
const BLOCK_ID_BYTES_MIN: usize = 10;
/// The size of the blocks of a copy. Azure allows 4,000 MiB.
const COPIED_BLOCK_BYTES: u64 = 1 << 30;
/// How long the signature is valid with which Azure reads the source of a copy.
const COPY_SOURCE_SIGNATURE_TTL: Duration = Duration::from_secs(3600);
/// Azure refuses a request whose date is further from its own clock.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(15 * 60);

pub(crate) struct AzureDriver {
    /// The URL of the account, without a final `/`.
    endpoint: String,
    pub(super) client: RestClient,
}

fn classify_reply(op: Operation, reply: &Reply) -> (ErrorKind, String) {
    let code = reply.headers.get("x-ms-error-code").or(first_xml_element(&reply.body, "Code"));
    let code = code.unwrap_or_default();
    match code {
        "SnapshotsPresent" => return (ErrorKind::Protected, Protection::Snapshots.to_string()),
        "LeaseIdMissing" => return (ErrorKind::Protected, Protection::Lease.to_string()),
        _ => {}
    }
    let kind = match (code, reply.status) {
        ("BlobAlreadyExists" | "ConditionNotMet" | "SourceConditionNotMet", _) => {
            ErrorKind::PreconditionFailed
        }
        // Another write of this name has dropped the upload's blocks.
        ("InvalidBlockList", _) => ErrorKind::Conflict,
        ("ContainerNotFound" | "ContainerBeingDeleted", _) => ErrorKind::NoSuchBucket,
        ("BlobArchived" | "BlobBeingRehydrated", _) => ErrorKind::Archived,
        ("Md5Mismatch", _) => ErrorKind::Integrity,
        ("ServerBusy", _) => ErrorKind::Throttled,
        ("AuthenticationFailed", _) | (_, 401) => ErrorKind::Credentials,
        ("" | "CannotVerifyCopySource", 412) => ErrorKind::PreconditionFailed,
        ("", 409) => ErrorKind::Conflict,
        // A retention policy protects the blob, or a copy's source is in an archive. No lookup
        // would help.
        (_, 409 | 412) => ErrorKind::Invalid,
        (_, status) => classify::kind_of_status(op, status),
    };
    let message = match kind == ErrorKind::Credentials && is_own_clock_far_off(reply) {
        true => "this machine's clock is over 15 minutes off Azure's: set the clock",
        false => first_xml_element(&reply.body, "Message").unwrap_or_default(),
    };
    (kind, format!("{code} {message}"))
}

/// Azure's own message for a wrong clock is the same as for a wrong key.
fn is_own_clock_far_off(reply: &Reply) -> bool {
    reply.headers.get("date").is_some_and(|date| {
        let age = parse_time(date, Format::HttpDate).elapsed();
        age.unwrap_or_else(|ahead| ahead.duration()) > CLOCK_SKEW_MAX
    })
}

pub(super) fn etag_of_reply(
    op: Operation,
    key: &str,
    reply: &Reply,
    size: u64,
) -> Result<Etag, S3Error> {
    let version = reply.headers.get("etag").ok_or_else(|| unreadable_reply(op, key, "no etag"))?;
    Ok(etag_of_version(version, size))
}

/// An upload's id is `RANDOM` or `RANDOM.SCOPE`. Each block needs the blob's encryption scope, and
/// the id is all that a data node knows of the upload.
fn new_upload_id(random: String, metadata: &Metadata) -> UploadId {
    let id = match metadata.get(&format!(":{ENCRYPTION_SCOPE_HEADER}")) {
        Some(scope) => format!("{random}.{scope}"),
        None => random,
    };
    UploadId::new(id).with_metadata(metadata)
}

fn encryption_scope_of(upload: &UploadId) -> Option<&str> {
    upload.as_str().split_once('.').map(|(_, scope)| scope)
}

fn block_id(upload: &UploadId, number: u16) -> String {
    let random = upload.as_str().split('.').next().unwrap_or_default();
    let random = hex::decode(random).unwrap_or_default();
    base64::encode([&random[..], &number.to_be_bytes()].concat())
}

/// Whether Azure would store this key under another name, which another file may have.
fn is_altered_by_azure(key: &str) -> bool {
    key.contains('\\') || key.split('/').any(|name| name.ends_with('.'))
}

fn connection_field(config: &BucketConfig, variables: &Variables, name: &str) -> Option<String> {
    let connection = variables.get("AZURE_STORAGE_CONNECTION_STRING")?;
    let field =
        |name: &str| connection_settings(connection).flatten().find(|field| field.0 == name);
    let account = config.account.as_deref().unwrap_or_default();
    let is_ours = field("AccountName").is_none_or(|field| field.1 == account);
    // The login refuses a bad value.
    field(name).filter(|field| is_ours && Form::Word.fits(field.1)).map(|field| field.1.to_owned())
}

fn key_or_signature(
    config: &BucketConfig,
    variables: &Variables,
) -> Option<StaticCredentialProvider> {
    let account = config.account.as_deref().unwrap_or_default();
    let variable = |name: &str| variables.get(name).cloned();
    let field = |name: &str| connection_field(config, variables, name);
    let key = config.credentials.as_ref().map(|keys| keys.secret_key.clone());
    let key = key.or(variable("AZURE_STORAGE_KEY")).or(field("AccountKey"));
    let key = key.or(variable("AZURE_STORAGE_ACCOUNT_KEY"));
    let signature = variable("AZURE_STORAGE_SAS_TOKEN").or(field("SharedAccessSignature"));
    key.map(|key| StaticCredentialProvider::new_shared_key(account, &key))
        .or(signature.map(|token| StaticCredentialProvider::new_sas_token(&token)))
}

impl AzureDriver {
    /// Takes a key or a shared access signature from `config`, or from the variables that `az`
    /// reads. A connection string counts only if it names no other account. `named_credentials` is
    /// the text of the configuration's file of credentials, whose variables replace the process's.
    pub(crate) fn new(
        config: &BucketConfig,
        http_client: Option<HttpClient>,
        named_credentials: Option<&str>,
    ) -> Self {
        let variables = named_credentials.map_or_else(variables_of_process, variables_of_file);
        let account = config.account.as_deref().unwrap_or_default();
        let field = |name: &str| connection_field(config, &variables, name);
        let fixed = key_or_signature(config, &variables);
        let endpoint = config.endpoint.clone().or(field("BlobEndpoint")).unwrap_or_else(|| {
            let suffix = field("EndpointSuffix").unwrap_or_else(|| "core.windows.net".into());
            format!("https://{account}.blob.{suffix}")
        });
        // With another HTTP client, nothing of this machine is read.
        let named_file = config.credentials_file().filter(|_| http_client.is_none());
        let connectors = Connectors::new(config, http_client);
        let is_named = named_credentials.is_some();
        let login = Login::azure(&connectors, fixed, variables, is_named, config.read_only);
        let format = ReplyFormat {
            classify: classify_reply,
            version_header: "etag",
            user_metadata,
            md5: |headers| headers.get("content-md5"),
        };
        let endpoint = endpoint.trim_end_matches('/').to_owned();
        let (own_config, own_connectors) = (config.clone(), connectors.clone());
        let login = login.following_named_file(named_file, move |text: &str| {
            let variables = variables_of_file(text);
            let fixed = key_or_signature(&own_config, &variables);
            Login::azure(&own_connectors, fixed, variables, true, own_config.read_only)
        });
        Self { endpoint, client: RestClient { connectors, login, format } }
    }

    /// Fails for a key that Azure would alter: a read or a delete with `NotFound`, because no blob
    /// has that name, and a write with `Invalid`.
    fn blob_url(&self, transport: &Transport, op: Operation, key: &str) -> Result<String, S3Error> {
        let full = transport.prefixed_key(op, key)?;
        if is_altered_by_azure(&full) {
            let writes = op.is_mutation() && op != Operation::Delete;
            let kind = if writes { ErrorKind::Invalid } else { ErrorKind::NotFound };
            let text = "Azure keeps no name that has a backslash or ends in a dot: rename the file";
            return Err(S3Error::new(kind, op, key, text));
        }
        let is_forbidden = |c: char| c < ' ' && !matches!(c, '\t' | '\n' | '\r');
        if op.is_mutation() && op != Operation::Delete && full.contains(is_forbidden) {
            let text = "Azure allows no control character in a name: rename the file";
            return Err(S3Error::new(ErrorKind::Invalid, op, key, text));
        }
        Ok(format!(
            "{}/{}/{}",
            self.endpoint,
            transport.bucket_name(),
            percent_encode_except(&full, "/")
        ))
    }

    pub(super) fn blob_request<'a>(
        &self,
        transport: &Transport,
        op: Operation,
        method: Method,
        key: &'a str,
    ) -> Result<Request<'a>, S3Error> {
        let url = self.blob_url(transport, op, key)?;
        Ok(Request::new(op, key, method, url).header("x-ms-version", Some(API_VERSION)))
    }

    pub(super) fn container_request<'a>(
        &self,
        transport: &Transport,
        op: Operation,
        key: &'a str,
    ) -> Request<'a> {
        let url = format!("{}/{}", self.endpoint, transport.bucket_name());
        Request::new(op, key, Method::GET, url).header("x-ms-version", Some(API_VERSION))
    }

    fn block_request<'a>(
        &self,
        transport: &Transport,
        op: Operation,
        part: PartTarget<'a>,
    ) -> Result<Request<'a>, S3Error> {
        let request = self.blob_request(transport, op, Method::PUT, part.key)?;
        let request = request.header(ENCRYPTION_SCOPE_HEADER, encryption_scope_of(part.upload));
        let id = block_id(part.upload, part.number);
        Ok(request.query("comp", Some("block")).query("blockid", Some(id)))
    }

    /// Makes the failure of "if absent" a lasting one, if a folder blob has the name. Otherwise
    /// the caller's HEAD would find nothing, and it would try again for ever.
    async fn explain_conflict(&self, transport: &Transport, error: S3Error) -> S3Error {
        if error.detail == Some(ErrorDetail::BlobExists)
            && let Ok(blob) = self.head_blob(transport, &error.key).await
            && blob.info.etag.is_of_folder_blob()
        {
            let message = "another tool has a folder of this name: rename the file".into();
            return S3Error { kind: ErrorKind::Invalid, message, ..error };
        }
        error
    }

    /// Adds the URL of the blob `source`, and the right to read it, to a request that copies it.
    async fn with_copy_source<'a>(
        &self,
        transport: &Transport,
        request: Request<'a>,
        source: &str,
    ) -> Result<Request<'a>, S3Error> {
        let op = Operation::UploadPartCopy;
        let fail = |text: String| S3Error::new(ErrorKind::Credentials, op, source, text);
        let url = self.blob_url(transport, op, source)?;
        let (url, authorization) = match &self.client.login.azure_credential().await {
            Some(Credential::BearerToken { token, .. }) => (url, Some(format!("Bearer {token}"))),
            Some(Credential::SasToken { token, .. }) => (format!("{url}?{token}"), None),
            Some(Credential::SharedKey { account_name, account_key }) => {
                let (container, blob) =
                    (transport.bucket_name().into(), transport.prefixed_key(op, source)?);
                let signature = ServiceSharedAccessSignature::new(
                    account_name.clone(),
                    account_key.clone(),
                    ServiceSasResource::Blob { container, blob },
                    "r".into(),
                    Timestamp::now() + COPY_SOURCE_SIGNATURE_TTL,
                );
                let pairs = signature.token(&RingCrypto).map_err(|e| fail(e.to_string()))?;
                let pair = |(name, value): &(String, String)| {
                    format!("{name}={}", percent_encode_except(value, ""))
                };
                (format!("{url}?{}", Vec::from_iter(pairs.iter().map(pair)).join("&")), None)
            }
            None => return Err(fail("no login".into())),
        };
        let request = request.header("x-ms-copy-source", Some(url));
        Ok(request.header("x-ms-copy-source-authorization", authorization))
    }

    /// Returns the blob that has the object `key`.
    async fn find_blob(&self, transport: &Transport, key: &str) -> Result<Blob, S3Error> {
        match self.head_blob(transport, key).await {
            Ok(blob) if blob.info.etag.is_of_folder_blob() => {
                Err(S3Error::new(ErrorKind::NotFound, Operation::Head, key, "it is a folder"))
            }
            Err(error) if error.is_not_found() => {
                self.find_folder_blob(transport, key).await?.ok_or(error)
            }
            found => found,
        }
    }

    /// Returns what a HEAD says about the source of a copy, if it has the expected etag.
    async fn head_source(
        &self,
        transport: &Transport,
        source: CopySource<'_>,
    ) -> Result<Blob, S3Error> {
        let blob = self.find_blob(transport, source.key).await?;
        if source.etag.is_some_and(|etag| *etag != blob.info.etag) {
            let (kind, text) = (ErrorKind::PreconditionFailed, "the source has changed");
            return Err(S3Error::new(kind, Operation::Copy, source.key, text));
        }
        if blob.info.size > ebb_dataplane_protocol::FILE_BYTES_MAX {
            let text = "the source is larger than 5 TiB";
            return Err(S3Error::new(ErrorKind::Invalid, Operation::Copy, source.key, text));
        }
        Ok(blob)
    }
}

#[async_trait]
impl Driver for AzureDriver {
    fn check_new_key(&self, transport: &Transport, key: &str) -> Result<(), S3Error> {
        self.blob_url(transport, Operation::Put, key).map(drop)
    }

    async fn get(
        &self,
        transport: &Transport,
        key: &str,
        etag: Option<&Etag>,
        range: Option<Range<u64>>,
    ) -> Result<GetReply, S3Error> {
        let request = self.blob_request(transport, Operation::Get, Method::GET, key)?;
        let request = request.header("if-match", etag.map(quoted_version));
        self.client.download(transport, request, range).await
    }

    async fn head(&self, transport: &Transport, key: &str) -> Result<ObjectInfo, S3Error> {
        let mut info = self.find_blob(transport, key).await?.info;
        // A smaller blob gets its MD5 from `put` or `copy`, so the caller needn't keep it.
        if !info.etag.is_multipart() {
            info.metadata.remove(CONTENT_MD5_HEADER);
        }
        Ok(info)
    }

    async fn list(
        &self,
        transport: &Transport,
        request: &ListRequest,
    ) -> Result<ListPage, S3Error> {
        let (op, key) = (Operation::List, request.prefix.as_str());
        let start =
            request.start_after.as_ref().map(|k| start_after_param(transport.key_prefix(), k));
        let prefix = format!("{}{key}", transport.key_prefix());
        // The folder blob of `a/` is outside of that prefix. The first page leaves room for it.
        let may_have_folder =
            key.ends_with('/') && start.is_none() && request.continuation_token.is_none();
        let entries_max = request.max_keys.unwrap_or(1000).clamp(1, 1000) as usize;
        let list = self
            .container_request(transport, op, key)
            .query("restype", Some("container"))
            .query("comp", Some("list"))
            .query("prefix", Some(&prefix).filter(|prefix| !prefix.is_empty()))
            .query("delimiter", request.delimiter.as_ref())
            .query("startFrom", start.as_ref().filter(|start| !start.is_empty()))
            .query("marker", request.continuation_token.as_ref())
            .query("maxresults", Some((entries_max - usize::from(may_have_folder)).max(1)))
            .query("include", Some("metadata"));
        let folder = async {
            if may_have_folder { self.list_folder_blob(transport, key).await } else { Ok(None) }
        };
        let (reply, folder) = tokio::join!(self.client.send(transport, &list), folder);
        let (reply, folder) = (reply?, folder?);
        let (entries, next_continuation_token) =
            parse_listing(&reply.body).map_err(|e| unreadable_reply(op, key, e))?;
        let mut page = ListPage { next_continuation_token, ..ListPage::default() };
        let has_marker = entries.iter().any(|entry| entry.name == prefix);
        page.objects.extend(folder.filter(|_| !has_marker && entries.len() < entries_max));
        for entry in entries {
            if entry.is_prefix {
                page.prefixes.push(transport.strip_bucket_prefix(op, entry.name)?);
                continue;
            }
            let Some((size, version)) = entry.size.zip(entry.version) else {
                return Err(unreadable_reply(op, key, "a listed blob lacks size or etag"));
            };
            // Azure's start key is inclusive.
            if Some(&entry.name) == start.as_ref() {
                continue;
            }
            let etag = etag_of_version(&version, size);
            let is_folder = is_folder_blob(&entry.name, size, entry.folder_flag.as_deref());
            page.objects.push(ListedObject {
                key: transport.strip_bucket_prefix(op, entry.name)?,
                size,
                etag: if is_folder { etag.of_folder_blob() } else { etag },
                last_modified: parse_time(&entry.last_modified, Format::HttpDate),
            });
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
        let (op, name) = (Operation::Put, blob_name(key, condition.etag()));
        let (md5, mut metadata) = (checksums.map(Checksums::content_md5), metadata.clone());
        metadata.remove(CONTENT_MD5_HEADER);
        if name != key {
            metadata.insert(FOLDER_METADATA_KEY.to_owned(), "true".to_owned());
        }
        let mut request = self
            .blob_request(transport, op, Method::PUT, name)?
            .header("x-ms-blob-type", Some("BlockBlob"))
            .header("content-md5", md5.as_ref());
        request.key = key;
        let request = describe_blob(request, &metadata, condition);
        match self.client.upload(transport, &request, &body).await {
            Ok(reply) if name != key => Ok(etag_of_reply(op, key, &reply, 0)?.of_folder_blob()),
            Ok(reply) => etag_of_reply(op, key, &reply, body.len()),
            // A name that has only uncommitted blocks may exist for Put Blob, but for no other
            // request. A commit has the same condition.
            Err(error)
                if error.detail == Some(ErrorDetail::BlobExists)
                    && self.head_blob(transport, key).await.is_err_and(|e| e.is_not_found()) =>
            {
                metadata.extend(md5.clone().map(|md5| (CONTENT_MD5_HEADER.to_owned(), md5)));
                let upload = self.create_multipart(transport, key, &metadata).await?;
                let part = PartTarget { key, upload: &upload, number: 1 };
                let md5 = md5.map_or(PartChecksum::None, PartChecksum::Md5);
                let sent = self.upload_part(transport, part, body, md5).await;
                let etag = sent.map_err(failed_before_change)?;
                let parts = [Part { number: 1, etag, crcs: Vec::new() }];
                self.complete_multipart(transport, key, &upload, &parts, condition).await
            }
            Err(error) => Err(self.explain_conflict(transport, error).await),
        }
    }

    async fn copy(
        &self,
        transport: &Transport,
        source: CopySource<'_>,
        key: &str,
        metadata: Option<&Metadata>,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let blob = self.head_source(transport, source).await?;
        let info = &blob.info;
        let mut metadata = metadata.unwrap_or(&info.metadata).clone();
        // The leader sends no condition if the probe has found that a copy doesn't enforce one.
        let holds = *condition == WritePrecondition::None || condition.etag() == Some(&info.etag);
        if blob.other_kind.is_some() && source.key == key && holds {
            return self.set_blob_metadata(transport, key, &blob, &metadata).await;
        }
        if blob.has_tags {
            let name = blob_name(source.key, Some(&info.etag));
            metadata.extend(self.tags_and_acl_as_headers(transport, name).await?);
        }
        if info.size == 0 {
            let body = UploadBody::default();
            return self.put(transport, key, body, None, &metadata, condition).await;
        }
        let mut condition = condition;
        // A folder blob can't have the content of this directory marker.
        if blob_name(key, condition.etag()) != key {
            let deleted = self.delete_blob(transport, key, condition.etag()).await;
            deleted.map_err(failed_before_change)?;
            condition = &WritePrecondition::IfAbsent;
        }
        let md5 = info.metadata.get_key_value(CONTENT_MD5_HEADER);
        metadata.extend(md5.map(|(name, md5)| (name.clone(), md5.clone())));
        let upload = self.create_multipart(transport, key, &metadata).await?;
        let (source, mut parts) = (CopySource { etag: Some(&info.etag), ..source }, Vec::new());
        for (start, number) in (0..info.size).step_by(COPIED_BLOCK_BYTES as usize).zip(1..) {
            let part = PartTarget { key, upload: &upload, number };
            let range = start..info.size.min(start + COPIED_BLOCK_BYTES);
            let copied = self.upload_part_copy(transport, part, source, Some(range)).await;
            let etag = copied.map_err(failed_before_change)?;
            parts.push(Part { number: number.into(), etag, crcs: Vec::new() });
        }
        self.complete_multipart(transport, key, &upload, &parts, condition).await
    }

    async fn delete(
        &self,
        transport: &Transport,
        key: &str,
        if_match: Option<&Etag>,
    ) -> Result<(), S3Error> {
        if blob_name(key, if_match) == key {
            self.delete_hidden_folder_blob(transport, key).await?;
        }
        self.delete_blob(transport, key, if_match).await
    }

    async fn protection(
        &self,
        transport: &Transport,
        key: &str,
        etag: &Etag,
        is_moved: bool,
    ) -> Result<Option<Protection>, S3Error> {
        self.find_protection(transport, key, etag, is_moved).await
    }

    async fn tags_and_acl_as_headers(
        &self,
        transport: &Transport,
        key: &str,
    ) -> Result<Metadata, S3Error> {
        let op = Operation::Get;
        // The usual role may not read tags. So a refusal must not count as a failure of the store.
        let transport = &transport.for_capability_probe(transport.etag_form());
        let request =
            self.blob_request(transport, op, Method::GET, key)?.query("comp", Some("tags"));
        match none_unless_transient(self.client.send(transport, &request).await)? {
            Some(reply) => tags_as_header(&reply.body).map_err(|e| unreadable_reply(op, key, e)),
            None => Ok(Metadata::new()),
        }
    }

    /// All uncommitted blocks of a name must have ids of one length, also those of other writers.
    /// So this asks for these blocks.
    async fn create_multipart(
        &self,
        transport: &Transport,
        key: &str,
        metadata: &Metadata,
    ) -> Result<UploadId, S3Error> {
        let op = Operation::CreateMultipart;
        self.blob_url(transport, op, key)?;
        let request = self
            .blob_request(transport, Operation::ListParts, Method::GET, key)?
            .query("comp", Some("blocklist"))
            .query("blocklisttype", Some("uncommitted"));
        let blocks = match self.client.send(transport, &request).await {
            Err(error) if error.is_not_found() => Default::default(),
            reply => reply?.body,
        };
        let id_in_use = first_xml_element(&blocks, "Name").and_then(|id| base64::decode(id).ok());
        let id_bytes = id_in_use.map_or(BLOCK_ID_BYTES, |id| id.len());
        if id_bytes < BLOCK_ID_BYTES_MIN {
            let text = "another program has an unfinished upload of this name, beside which no \
                        other is safe: rename the file";
            return Err(S3Error::new(ErrorKind::Invalid, op, key, text));
        }
        Ok(new_upload_id(random_hex(op, key, id_bytes - size_of::<u16>())?, metadata))
    }

    /// A part's etag is its size, because the reply to Put Block List doesn't have the blob's size.
    async fn upload_part(
        &self,
        transport: &Transport,
        part: PartTarget<'_>,
        body: UploadBody,
        checksum: PartChecksum,
    ) -> Result<Etag, S3Error> {
        let op = Operation::UploadPart;
        let md5 = match checksum {
            PartChecksum::None => None,
            PartChecksum::Md5(md5) => Some(md5),
            PartChecksum::Crc32c(_) => {
                return Err(S3Error::new(ErrorKind::Invalid, op, part.key, "Azure has no CRC-32C"));
            }
        };
        // Azure takes no empty block. `complete_multipart` leaves it out.
        if !body.is_empty() {
            let request = self.block_request(transport, op, part)?.header("content-md5", md5);
            self.client.upload(transport, &request, &body).await?;
        }
        Ok(Etag::new(body.len().to_string()))
    }

    async fn upload_part_copy(
        &self,
        transport: &Transport,
        part: PartTarget<'_>,
        source: CopySource<'_>,
        range: Option<Range<u64>>,
    ) -> Result<Etag, S3Error> {
        let range = match range {
            Some(range) => range,
            None => 0..self.head_source(transport, source).await?.info.size,
        };
        let bytes = range.end - range.start;
        if bytes > 0 {
            let request = self
                .block_request(transport, Operation::UploadPartCopy, part)?
                .header("x-ms-source-range", Some(range_header(&range)))
                .header("x-ms-source-if-match", source.etag.map(quoted_version))
                .with_extra_timeout(copy_time_allowance(bytes));
            let request = self.with_copy_source(transport, request, source.key).await?;
            self.client.send(transport, &request).await?;
        }
        Ok(Etag::new(bytes.to_string()))
    }

    async fn complete_multipart(
        &self,
        transport: &Transport,
        key: &str,
        upload: &UploadId,
        parts: &[Part],
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let op = Operation::CompleteMultipart;
        let (mut blocks, mut size) = (String::new(), 0);
        for part in parts.iter().filter(|part| part.etag.as_str() != "0") {
            let not_ours = |_| S3Error::new(ErrorKind::Invalid, op, key, "a part has no size");
            size += part.etag.as_str().parse::<u64>().map_err(not_ours)?;
            let id = block_id(upload, part.number as u16);
            blocks += &format!("<Uncommitted>{id}</Uncommitted>");
        }
        let list =
            format!("<?xml version=\"1.0\" encoding=\"utf-8\"?><BlockList>{blocks}</BlockList>");
        let request = self
            .blob_request(transport, op, Method::PUT, key)?
            .query("comp", Some("blocklist"))
            .body("application/xml", list)
            .with_extra_timeout(complete_time_allowance(parts));
        let request = describe_blob(request, upload.metadata(key)?, condition);
        match self.client.send(transport, &request).await {
            Ok(reply) => etag_of_reply(op, key, &reply, size),
            Err(error) => Err(self.explain_conflict(transport, error).await),
        }
    }

    async fn abort_multipart(&self, _: &Transport, _: &str, _: &UploadId) -> Result<(), S3Error> {
        Ok(())
    }

    /// The usual roles may not ask about the account. Then the HEAD of any blob tells its kind. In
    /// an empty container, that is the first HEAD of the probe.
    async fn check_kind_of_bucket(&self, transport: &Transport) -> Result<(), S3Error> {
        let op = Operation::HeadBucket;
        let request = self
            .container_request(transport, op, "")
            .query("restype", Some("account"))
            .query("comp", Some("properties"));
        match self.client.send(transport, &request).await {
            Ok(reply) => return refuse_hierarchical_namespace(&reply.headers),
            Err(e) if e.is_transient() && e.kind != ErrorKind::Credentials => return Err(e),
            Err(_) => {}
        }
        let first = ListRequest { max_keys: Some(1), ..ListRequest::default() };
        let Some(blob) = self.list(transport, &first).await?.objects.pop() else { return Ok(()) };
        let Ok(head) = self.blob_request(transport, Operation::Head, Method::HEAD, &blob.key)
        else {
            return Ok(());
        };
        let reply = none_unless_transient(self.client.send(transport, &head).await)?;
        reply.map_or(Ok(()), |reply| refuse_hierarchical_namespace(&reply.headers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_smithy_runtime_api::http::Headers;

    #[test]
    fn the_text_of_an_upload_id_has_the_encryption_scope_for_its_blocks() {
        let metadata = Metadata::from([(format!(":{ENCRYPTION_SCOPE_HEADER}"), "team".to_owned())]);
        let at_node = UploadId::new(new_upload_id("00ff".to_owned(), &metadata).as_str());
        let plain = new_upload_id("00ff".to_owned(), &Metadata::new());
        assert_eq!(encryption_scope_of(&at_node), Some("team"));
        assert_eq!(encryption_scope_of(&plain), None);
        assert_eq!([block_id(&at_node, 1), block_id(&plain, 1)], ["AP8AAQ==", "AP8AAQ=="]);
    }

    #[test]
    fn a_protected_blob_is_no_failed_condition() {
        let kind = |status, code: &'static str| {
            let mut headers = Headers::new();
            headers.insert("x-ms-error-code", code);
            classify_reply(Operation::Put, &Reply { status, headers, body: "".into() }).0
        };
        assert_eq!(kind(409, "BlobAlreadyExists"), ErrorKind::PreconditionFailed);
        assert_eq!(kind(412, "LeaseIdMissing"), ErrorKind::Protected);
        assert_eq!(kind(409, "SnapshotsPresent"), ErrorKind::Protected);
        assert_eq!(kind(409, "BlobImmutableDueToPolicy"), ErrorKind::Invalid);
        assert_eq!(kind(500, "OperationTimedOut"), ErrorKind::Ambiguous);
        assert_eq!(kind(503, ""), ErrorKind::Ambiguous);
    }
}
