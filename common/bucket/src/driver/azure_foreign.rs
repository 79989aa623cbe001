//! The blobs of Azure's own tools that are unlike an object of S3: folders (R269), and blobs that
//! Ebbtide must not replace or delete (R270).
//!
//! blobfuse and azcopy mark the directory `a` by a *folder blob*: an empty blob `a` with the
//! metadata `hdi_isfolder`. The driver shows it as the directory marker `a/`, unless a blob of that
//! name exists. Its etag says that it is a folder blob, so a request with that etag goes to `a`.
//!
//! Sources: Microsoft's pages "Get Blob Properties", "Set Blob Metadata", "Delete Blob", "Lease
//! Blob" and "List Blobs".

use aws_smithy_runtime_api::http::Headers;
use hyper::http::Method;

use super::{
    azure::{AzureDriver, etag_of_reply},
    azure_headers::{
        BLOB_TYPE_HEADER, ENCRYPTION_SCOPE_HEADER, FOLDER_METADATA_KEY, describe_blob,
        preserved_headers, quoted_version,
    },
    azure_listing::parse_listing,
    rest::{failed_before_change, unreadable_reply},
};
use crate::{
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::Transport,
    types::{Etag, ListedObject, Metadata, ObjectInfo, Protection, WritePrecondition},
};

/// What a HEAD says about a blob.
pub(super) struct Blob {
    pub(super) info: ObjectInfo,
    pub(super) is_leased: bool,
    pub(super) has_tags: bool,
    /// Set unless the blob is a block blob.
    pub(super) other_kind: Option<Protection>,
}

pub(super) fn is_folder_blob(name: &str, size: u64, flag: Option<&str>) -> bool {
    size == 0 && !name.ends_with('/') && flag.is_some_and(|flag| flag.eq_ignore_ascii_case("true"))
}

/// Returns the name that the folder blob of the directory marker `key` would have.
fn folder_blob_name(key: &str) -> Option<&str> {
    key.strip_suffix('/').filter(|name| !name.is_empty() && !name.ends_with('/'))
}

/// Returns the name of the blob that has the object `key` with this etag.
pub(super) fn blob_name<'a>(key: &'a str, etag: Option<&Etag>) -> &'a str {
    let is_folder = etag.is_some_and(Etag::is_of_folder_blob);
    folder_blob_name(key).filter(|_| is_folder).unwrap_or(key)
}

fn other_kind_of_blob(headers: &Headers) -> Option<Protection> {
    match headers.get(BLOB_TYPE_HEADER)? {
        "PageBlob" => Some(Protection::PageBlob),
        "AppendBlob" => Some(Protection::AppendBlob),
        _ => None,
    }
}

/// An account with a hierarchical namespace has real directories, and another order of keys. The
/// first header is in the reply to Get Account Information, the second in that to a blob's HEAD.
pub(super) fn refuse_hierarchical_namespace(headers: &Headers) -> Result<(), S3Error> {
    if headers.get("x-ms-is-hns-enabled") == Some("true")
        || headers.contains_key("x-ms-resource-type")
    {
        let text = "the account has a hierarchical namespace (Data Lake Storage), which Ebbtide \
                    doesn't support: use an account without one";
        return Err(S3Error::new(ErrorKind::Invalid, Operation::HeadBucket, "", text));
    }
    Ok(())
}

impl AzureDriver {
    /// A HEAD of exactly this name, which also finds a folder blob.
    pub(super) async fn head_blob(
        &self,
        transport: &Transport,
        name: &str,
    ) -> Result<Blob, S3Error> {
        let request = self.blob_request(transport, Operation::Head, Method::HEAD, name)?;
        let headers = self.client.send(transport, &request).await?.headers;
        refuse_hierarchical_namespace(&headers)?;
        let size = headers.get("content-length").and_then(|text| text.parse().ok());
        let size = size.ok_or_else(|| unreadable_reply(Operation::Head, name, "no length"))?;
        let mut info = self.client.object_info(&request, &headers, size)?;
        info.metadata.extend(preserved_headers(&headers));
        if is_folder_blob(name, size, headers.get(format!("x-ms-meta-{FOLDER_METADATA_KEY}"))) {
            info.etag = info.etag.of_folder_blob();
        }
        Ok(Blob {
            info,
            is_leased: headers.get("x-ms-lease-status") == Some("locked"),
            has_tags: headers.get("x-ms-tag-count").is_some_and(|count| count != "0"),
            other_kind: other_kind_of_blob(&headers),
        })
    }

    /// Returns the folder blob that stands for `key`. A refused HEAD finds none.
    pub(super) async fn find_folder_blob(
        &self,
        transport: &Transport,
        key: &str,
    ) -> Result<Option<Blob>, S3Error> {
        let Some(name) = folder_blob_name(key) else { return Ok(None) };
        match self.head_blob(transport, name).await {
            Ok(blob) => Ok(blob.info.etag.is_of_folder_blob().then_some(blob)),
            Err(error) if error.is_not_found() || error.is_permanent() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the folder blob of `prefix` as an entry of that prefix's listing.
    pub(super) async fn list_folder_blob(
        &self,
        transport: &Transport,
        prefix: &str,
    ) -> Result<Option<ListedObject>, S3Error> {
        Ok(self.find_folder_blob(transport, prefix).await?.map(|blob| {
            let ObjectInfo { etag, size, last_modified, .. } = blob.info;
            ListedObject { key: prefix.to_owned(), size, etag, last_modified }
        }))
    }

    /// Deletes the folder blob that the blob `key` hides. It would bring the directory back.
    pub(super) async fn delete_hidden_folder_blob(
        &self,
        transport: &Transport,
        key: &str,
    ) -> Result<(), S3Error> {
        let Some(folder) = self.find_folder_blob(transport, key).await? else { return Ok(()) };
        let deleted = self.delete_blob(transport, key, Some(&folder.info.etag)).await;
        super::ignore_not_found(deleted).map_err(failed_before_change)
    }

    /// Never deletes snapshots: Azure refuses this request for a blob that has some.
    pub(super) async fn delete_blob(
        &self,
        transport: &Transport,
        key: &str,
        if_match: Option<&Etag>,
    ) -> Result<(), S3Error> {
        let name = blob_name(key, if_match);
        let request = self.blob_request(transport, Operation::Delete, Method::DELETE, name)?;
        let request = request.header("if-match", if_match.map(quoted_version));
        self.client.send(transport, &request).await.map(drop)
    }

    /// Replaces the user metadata of `blob`, which is at `key`. All else stays, also its kind.
    pub(super) async fn set_blob_metadata(
        &self,
        transport: &Transport,
        key: &str,
        blob: &Blob,
        metadata: &Metadata,
    ) -> Result<Etag, S3Error> {
        let (op, etag) = (Operation::Copy, &blob.info.etag);
        let mut user_metadata = metadata.clone();
        user_metadata.retain(|name, _| !name.starts_with(':'));
        let scope = blob.info.metadata.get(&format!(":{ENCRYPTION_SCOPE_HEADER}"));
        let mut request = self
            .blob_request(transport, op, Method::PUT, blob_name(key, Some(etag)))?
            .query("comp", Some("metadata"))
            .header(ENCRYPTION_SCOPE_HEADER, scope);
        request.key = key;
        let condition = WritePrecondition::IfMatch(etag.clone());
        let request = describe_blob(request, &user_metadata, &condition);
        let reply = self.client.send(transport, &request).await?;
        let made = etag_of_reply(op, key, &reply, blob.info.size)?;
        Ok(if etag.is_of_folder_blob() { made.of_folder_blob() } else { made })
    }

    /// See [`crate::Bucket::protection`].
    pub(super) async fn find_protection(
        &self,
        transport: &Transport,
        key: &str,
        etag: &Etag,
        is_moved: bool,
    ) -> Result<Option<Protection>, S3Error> {
        let name = blob_name(key, Some(etag));
        let snapshots = async { Ok(is_moved && self.has_snapshots(transport, name).await?) };
        match tokio::try_join!(self.head_blob(transport, name), snapshots) {
            Ok((blob, _)) if blob.info.etag != *etag => Ok(None),
            Ok((blob, _)) if blob.is_leased => Ok(Some(Protection::Lease)),
            Ok((_, true)) => Ok(Some(Protection::Snapshots)),
            Ok((blob, false)) => Ok(blob.other_kind),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Only a listing shows snapshots. It has them next to their blob, so two entries are enough.
    async fn has_snapshots(&self, transport: &Transport, name: &str) -> Result<bool, S3Error> {
        let op = Operation::List;
        let full_name = transport.prefixed_key(op, name)?;
        let list = self
            .container_request(transport, op, name)
            .query("restype", Some("container"))
            .query("comp", Some("list"))
            .query("prefix", Some(&full_name))
            .query("maxresults", Some(2))
            .query("include", Some("snapshots"));
        let reply = self.client.send(transport, &list).await?;
        let (entries, _) = parse_listing(&reply.body).map_err(|e| unreadable_reply(op, name, e))?;
        Ok(entries.iter().any(|entry| entry.is_snapshot && entry.name == full_name))
    }
}
