//! Handles PutObject and CopyObject. The bytes go into a tmpfile (a file without a name), which is
//! linked into the directory tree when the bytes are verified and durable (R128). So no client sees
//! a partial object, and a request that fails before the link leaves the old object unchanged.
//!
//! **R128 A PUT is a tmpfile, which one log entry publishes with its etag and headers**
//! *(`receive.rs`, `put.rs`, `common/metaplane-protocol/src/object.rs`)*. That entry follows the
//! checks of signature, length, MD5 and checksum, and the nodes' acknowledgements. For a condition
//! the gateway looks at the file, and the log refuses the entry if the name no longer has that
//! inode and ctime; then the gateway looks again. A DELETE names the etag. An inode's etag is the
//! bucket's or the PUT's. Each commit of bytes and each truncate replaces it by one that ends in
//! `-1`, which clients don't take for an MD5; a write grant does so to an MD5. A flush leaves the
//! etag; a new cluster has the bucket's. Headers, user metadata and checksum are one extended
//! attribute, from the PUT or from a HEAD of the object. What they say of the bytes holds only for
//! one etag. The flush makes them the object's headers, but never an entry of Ebbtide, an ACL or a
//! storage class. *Prevents*: a reader sees half of an object; two conditional PUTs both win; a
//! client compares new bytes with an old MD5 or checksum; a writer forges `ebb-link`, or makes an
//! object public.
//!
//! The log compares inode and ctime, not the etag. One mechanism then serves the library's versions
//! and all conditions of S3, also `If-Match: *` and `If-None-Match` with an etag.

use crate::access::AccessRight;
use crate::error::{
    file_folder_conflict_error, from_client_error, is_not_found, key_contention_error,
};
use crate::headers::{
    self, build_object_metadata, etag_of, saturating_i64, stored_checksum, timestamp, to_s3_etag,
};
use crate::keys::ObjectPath;
use crate::query;
use crate::receive::{IncomingContent, source_conditions};
use crate::sums::{ChecksumAlgorithm, ObjectChecksum, with_checksum};
use crate::tree::{
    KEY_CONTENTION_ATTEMPTS_MAX, OpenFile, S3RequestHandler, inherited_mode_and_owner,
    pause_before_retry,
};
use ebb_client::{Attr, ClientError, FileKind, FileReplaceCondition, SetAttr, TimeChange};
use ebb_http::conditions::check_write_preconditions;
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::object::{DeleteTarget, Etag, GatewayPutMetadata, S3ObjectHeaders};
use s3s::dto::*;
use s3s::{S3Request, S3Result, s3_error};
use std::sync::Arc;

/// The preconditions on the object that a new object replaces.
#[derive(Clone, Debug, Default)]
pub(crate) struct WritePreconditions {
    pub(crate) if_match: Option<ETagCondition>,
    pub(crate) if_none_match: Option<ETagCondition>,
}

impl WritePreconditions {
    /// Checks the preconditions against `found`, the object that currently has the key.
    ///
    /// The new object gets its name in a later step, and another request may change the key in
    /// between. So this returns a condition for that step. If there are preconditions, the
    /// condition makes the step fail unless the key is still in the state that was checked here.
    pub(crate) fn check_and_get_replace_condition(
        &self,
        found: Option<&Attr>,
    ) -> S3Result<FileReplaceCondition> {
        if self.if_match.is_none() && self.if_none_match.is_none() {
            return Ok(FileReplaceCondition::Any);
        }
        let etag = found.map(|attr| etag_of(attr).to_string());
        check_write_preconditions(
            etag.as_deref(),
            self.if_match.as_ref(),
            self.if_none_match.as_ref(),
        )?;
        Ok(found.map_or(FileReplaceCondition::Nothing, |attr| {
            FileReplaceCondition::Version(attr.inode, attr.ctime)
        }))
    }
}

impl S3RequestHandler {
    /// Checks that the caller may put an object at `path`, and creates the unnamed temporary file
    /// for the object's content. The parent folders need not exist yet.
    pub(crate) async fn create_object_tmpfile(
        &self,
        path: &ObjectPath,
        conditions: &WritePreconditions,
    ) -> S3Result<Arc<OpenFile>> {
        for attempt in 0..KEY_CONTENTION_ATTEMPTS_MAX {
            pause_before_retry(attempt).await;
            let (folders, found) = self.resolve_object_path(path, AccessRight::Write).await?;
            conditions.check_and_get_replace_condition(found.as_ref())?;
            if folders.has_non_dir_component {
                return Err(file_folder_conflict_error());
            }
            let name =
                path.components.get(folders.ancestor_inodes.len()).cloned().unwrap_or_default();
            let file = match self
                .call_leader_with_user_permit(
                    self.fs
                        .create_tmpfile_to_publish(&folders.deepest_existing_dir, name.as_bytes()),
                )
                .await
            {
                Err(e) if is_not_found(&e) => continue,
                made => OpenFile::new(&self.fs, &made.map_err(from_client_error)?),
            };
            if let Some(budget) = self.caller.user_write_budget() {
                self.fs.set_user_write_budget(file.handle, budget).map_err(from_client_error)?;
            }
            return Ok(file);
        }
        Err(key_contention_error())
    }

    /// Makes an object visible, by linking its unnamed temporary file at `path`. In a write-through
    /// folder, waits until the object is in the S3 bucket (R109).
    pub(crate) async fn publish_object(
        &self,
        file: &OpenFile,
        object: &GatewayPutMetadata,
        path: &ObjectPath,
        conditions: &WritePreconditions,
    ) -> S3Result<Attr> {
        let published = self.link_tmpfile_at_path(file, object, path, conditions).await;
        if published.is_err() {
            self.remove_empty_parent_folders(path).await;
        }
        published
    }

    async fn link_tmpfile_at_path(
        &self,
        file: &OpenFile,
        object: &GatewayPutMetadata,
        path: &ObjectPath,
        conditions: &WritePreconditions,
    ) -> S3Result<Attr> {
        let (_, name) = path.parents_and_name();
        for attempt in 0..KEY_CONTENTION_ATTEMPTS_MAX {
            pause_before_retry(attempt).await;
            let (folders, found) = self.resolve_object_path(path, AccessRight::Write).await?;
            let replace_condition = conditions.check_and_get_replace_condition(found.as_ref())?;
            let dir = match folders.ancestor_inodes.len() + 1 == path.components.len() {
                true => folders.deepest_existing_dir,
                false => {
                    self.make_folders(path.parents_and_name().0, path.bucket_component_count)
                        .await?
                }
            };
            let (mode, owner) = inherited_mode_and_owner(&dir, FileKind::File);
            let new = ebb_client::PublishFileOptions { mode, owner, replace_condition };
            match self
                .call_leader_with_user_permit(self.fs.publish_tmpfile_as_s3_object(
                    file.handle,
                    dir.inode,
                    name,
                    new,
                    object,
                ))
                .await
            {
                // Another request has changed the object, or removed the parent folder, since the
                // lookup: try again.
                Err(ClientError::Fs(FsError::Exists | FsError::NotFound)) => {}
                // A folder exists at the path where the object should go. If that folder is empty
                // and has no directory marker object (`folder/`), S3 clients can't see it. So
                // remove it, and try again.
                Err(ClientError::Fs(FsError::IsDirectory)) => {
                    match self.delete_entry(dir.inode, name, DeleteTarget::Implied).await {
                        Err(e) if !is_not_found(&e) => return Err(file_folder_conflict_error()),
                        _ => {}
                    }
                }
                named => return named.map_err(from_client_error),
            }
        }
        Err(key_contention_error())
    }

    /// Handles the PUT of a directory marker object: an empty object whose key ends in `/`. Creates
    /// the folder if necessary. From then on, S3 clients see the folder as an object with that key.
    pub(crate) async fn put_dir_marker(
        &self,
        path: &ObjectPath,
        conditions: &WritePreconditions,
    ) -> S3Result<Attr> {
        for attempt in 0..KEY_CONTENTION_ATTEMPTS_MAX {
            pause_before_retry(attempt).await;
            let (folders, found) = self.resolve_object_path(path, AccessRight::Write).await?;
            conditions.check_and_get_replace_condition(found.as_ref())?;
            if folders.has_non_dir_component {
                return Err(file_folder_conflict_error());
            }
            if let Some(marker) = found {
                return Ok(marker);
            }
            // A folder gets a directory marker object (`folder/`) in S3 when the folder's
            // attributes change. Only the last folder of the path should get a marker object. A
            // plain mkdir would give the parent one, too, because it changes the parent's
            // attributes. So create all folders without marker objects. Then set the last folder's
            // mtime, which creates its marker object.
            let dir = self.make_folders(&path.components, path.bucket_component_count).await?;
            let set = SetAttr { mtime: Some(TimeChange::Now), ..SetAttr::default() };
            let made = self.call_leader_with_user_permit(self.fs.setattr(dir.inode, set)).await;
            match made {
                Err(e) if is_not_found(&e) => {}
                made => return made.map_err(from_client_error),
            }
        }
        Err(key_contention_error())
    }

    async fn write_object(
        self,
        path: ObjectPath,
        mut source: IncomingContent,
        headers: S3ObjectHeaders,
        conditions: WritePreconditions,
    ) -> S3Result<(Attr, Etag, Option<ObjectChecksum>)> {
        if path.is_dir_marker {
            self.resolve_object_path(&path, AccessRight::Write).await?;
            while let Some((_, piece)) = source.next_offset_and_bytes().await? {
                if !piece.is_empty() {
                    return Err(s3_error!(
                        InvalidRequest,
                        "a key that ends in / can have no bytes"
                    ));
                }
            }
            let sum = source.verify_size_and_checksums()?.checksum;
            let marker = self.put_dir_marker(&path, &conditions).await?;
            return Ok((marker.clone(), etag_of(&marker), sum));
        }
        let file = self.create_object_tmpfile(&path, &conditions).await?;
        while let Some((at, piece)) = source.next_offset_and_bytes().await? {
            self.write_to_file(&file, at, &piece).await.map_err(from_client_error)?;
        }
        let received = source.verify_size_and_checksums()?;
        let etag = Etag { hash: received.md5, part_count: 0 };
        let object = build_object_metadata(headers, etag, received.checksum.as_ref(), &[]);
        Ok((
            self.publish_object(&file, &object, &path, &conditions).await?,
            etag,
            received.checksum,
        ))
    }

    pub(crate) async fn put(
        self,
        mut request: S3Request<PutObjectInput>,
    ) -> S3Result<PutObjectOutput> {
        let body = request.input.body.take();
        let source = IncomingContent::from_request_body(&request, body)?;
        // `source` must not see the query: as in S3, a checksum there counts for nothing. The SDK
        // for JavaScript presigns each PUT with the checksum of an empty body.
        query::add_amz_parameters(&request.uri, &mut request.headers)?;
        let headers = headers::headers_to_store(&request.headers)?;
        let PutObjectInput { bucket, key, if_match, if_none_match, .. } = request.input;
        let (path, conditions) =
            (self.key_to_path(&bucket, &key)?, WritePreconditions { if_match, if_none_match });
        self.gateway.check_encryption(&request.headers, &path).await?;
        let (attr, etag, sum) = self.write_object(path, source, headers, conditions).await?;
        let output = PutObjectOutput {
            e_tag: Some(to_s3_etag(etag)),
            size: Some(saturating_i64(crate::read::object_size_bytes(&attr))),
            checksum_type: sum.as_ref().map(ObjectChecksum::checksum_type),
            ..Default::default()
        };
        Ok(with_checksum!(output, sum))
    }

    pub(crate) async fn copy(
        self,
        request: S3Request<CopyObjectInput>,
    ) -> S3Result<CopyObjectOutput> {
        let input = &request.input;
        let path = self.key_to_path(&input.bucket, &input.key)?;
        let (from, object) =
            self.open_copy_source(&request.headers, source_conditions!(input)).await?;
        let asked = headers::headers_to_store(&request.headers)?;
        self.gateway.check_encryption(&request.headers, &path).await?;
        let headers = match input.metadata_directive.as_ref().map(MetadataDirective::as_str) {
            Some(MetadataDirective::REPLACE) => asked,
            Some(other) if other != MetadataDirective::COPY => {
                return Err(s3_error!(
                    InvalidArgument,
                    "the metadata directive is COPY or REPLACE"
                ));
            }
            _ if from.components == path.components => {
                return Err(s3_error!(
                    InvalidRequest,
                    "a copy to itself must replace the metadata"
                ));
            }
            _ => S3ObjectHeaders::clone(&object.headers),
        };
        let mut source = IncomingContent::from_copy_source(
            self.stream_object_range(&object, 0..object.size),
            object.size,
        )?;
        source.checksum_algorithm = match &input.checksum_algorithm {
            Some(name) => Some(ChecksumAlgorithm::from_name(name.as_str())?),
            None => stored_checksum(&object.headers).map(|sum| sum.algorithm),
        };
        // Parse `If-Match` and `If-None-Match` here, because the S3 library s3s doesn't parse them
        // for CopyObject.
        let condition = |name: &str| {
            let value = request.headers.get(name).map(|value| value.as_bytes());
            let parsed = value.map(ETagCondition::parse_http_header).transpose();
            parsed.map_err(|_| s3_error!(InvalidArgument, "{name} is an etag or *"))
        };
        let conditions = WritePreconditions {
            if_match: condition("if-match")?,
            if_none_match: condition("if-none-match")?,
        };
        let (attr, etag, sum) = self.write_object(path, source, headers, conditions).await?;
        let result = CopyObjectResult {
            e_tag: Some(to_s3_etag(etag)),
            last_modified: Some(timestamp(attr.mtime)),
            ..Default::default()
        };
        Ok(CopyObjectOutput {
            copy_object_result: Some(with_checksum!(result, sum)),
            ..Default::default()
        })
    }
}
