//! Deletes objects and buckets. A folder that has no marker (an empty object `folder/`) is removed
//! when the last object below the folder is deleted (R127).

use crate::access::AccessRight;
use crate::error::{from_client_error, is_not_found, key_contention_error};
use crate::get::check_version_id_is_null;
use crate::headers::{etag_of, saturating_i64, timestamp};
use crate::keys::ObjectPath;
use crate::read::object_size_bytes;
use crate::tree::{KEY_CONTENTION_ATTEMPTS_MAX, S3RequestHandler, pause_before_retry};
use ebb_client::{ClientError, InodeId};
use ebb_http::conditions::check_write_preconditions;
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::object::DeleteTarget;
use futures::StreamExt;
use s3s::dto::*;
use s3s::{S3Result, s3_error};

/// Maximum number of keys in one DeleteObjects request.
const KEYS_PER_REQUEST_MAX: usize = 1_000;
/// Maximum number of keys of one DeleteObjects request that are deleted concurrently. Concurrent
/// deletes share Raft log entries.
const CONCURRENT_DELETES_MAX: usize = 32;

/// The preconditions of a delete: the object's etag, size and modification time.
struct DeletePreconditions {
    etag: Option<ETagCondition>,
    size: Option<i64>,
    last_modified: Option<Timestamp>,
}

impl S3RequestHandler {
    /// Deletes the object at `path` if it meets `conditions`. As in S3, a missing object is an
    /// error only if the conditions have an etag. So of several such deletes only one succeeds.
    async fn delete_object_at(
        &self,
        path: &ObjectPath,
        conditions: &DeletePreconditions,
    ) -> S3Result<()> {
        let DeletePreconditions { etag, size, last_modified: time } = conditions;
        let has_conditions = etag.is_some() || size.is_some() || time.is_some();
        for attempt in 0..KEY_CONTENTION_ATTEMPTS_MAX {
            pause_before_retry(attempt).await;
            let (folders, found) = self.resolve_object_path(path, AccessRight::Write).await?;
            let current = found.as_ref().map(|attr| etag_of(attr).to_string());
            check_write_preconditions(current.as_deref(), etag.as_ref(), None)?;
            let Some(attr) = found else { return Ok(()) };
            if size.is_some_and(|size| size != saturating_i64(object_size_bytes(&attr)))
                || time.as_ref().is_some_and(|time| *time != timestamp(attr.mtime))
            {
                return Err(s3_error!(PreconditionFailed, "the object has another size or time"));
            }
            let (dir, what) = match (path.is_dir_marker, folders.ancestor_inodes.last()) {
                (true, Some(parent)) => {
                    // Deleting a folder's marker (the object `folder/`) may remove the folder, so
                    // the caller needs the right to write the parent folder.
                    self.resolve_folders(path.parents_and_name().0, 0, AccessRight::Write).await?;
                    (*parent, DeleteTarget::Marker)
                }
                _ => (
                    folders.deepest_existing_dir.inode,
                    DeleteTarget::File(has_conditions.then_some(attr.etag)),
                ),
            };
            match self.delete_entry(dir, path.parents_and_name().1, what).await {
                // Another request has changed the name in the meantime: try again.
                Err(ClientError::Fs(
                    FsError::Exists | FsError::IsDirectory | FsError::NotEmpty,
                )) => {}
                Err(e) if !is_not_found(&e) => return Err(from_client_error(e)),
                // Another request has deleted the object first.
                Err(_) if etag.is_some() => {}
                _ => {
                    self.remove_empty_parent_folders(path).await;
                    return Ok(());
                }
            }
        }
        Err(key_contention_error())
    }

    pub(crate) async fn delete(self, input: DeleteObjectInput) -> S3Result<DeleteObjectOutput> {
        check_version_id_is_null(input.version_id.as_deref())?;
        let path = self.key_to_path(&input.bucket, &input.key)?;
        let conditions = DeletePreconditions {
            etag: input.if_match,
            size: input.if_match_size,
            last_modified: input.if_match_last_modified_time,
        };
        self.delete_object_at(&path, &conditions).await.map(|()| DeleteObjectOutput::default())
    }

    pub(crate) async fn delete_many(
        self,
        input: DeleteObjectsInput,
    ) -> S3Result<DeleteObjectsOutput> {
        if input.delete.objects.len() > KEYS_PER_REQUEST_MAX {
            return Err(s3_error!(MalformedXML, "at most {KEYS_PER_REQUEST_MAX} keys"));
        }
        self.check_bucket_accessible(&input.bucket).await?;
        let (handler, bucket) = (&self, &input.bucket);
        let each = input.delete.objects.into_iter().map(|object| async move {
            let ObjectIdentifier { e_tag, key, last_modified_time, size, version_id } = object;
            let removed = async {
                check_version_id_is_null(version_id.as_deref())?;
                let conditions = DeletePreconditions {
                    etag: e_tag.map(|etag| match etag.value() {
                        "*" => ETagCondition::Any,
                        _ => ETagCondition::ETag(etag),
                    }),
                    size,
                    last_modified: last_modified_time,
                };
                handler.delete_object_at(&handler.key_to_path(bucket, &key)?, &conditions).await
            };
            let removed = removed.await;
            let result = removed.as_ref().map_or_else(|e| e.code().as_str(), |()| "ok");
            handler.context.write_audit_log(Some(&format!("{bucket}/{key}")), None, result);
            (removed, Some(key), version_id)
        });
        let results: Vec<_> =
            futures::stream::iter(each).buffered(CONCURRENT_DELETES_MAX).collect().await;
        let (mut deleted, mut errors) = (Vec::new(), Vec::new());
        for (result, key, version_id) in results {
            match result {
                Ok(()) if input.delete.quiet == Some(true) => {}
                Ok(()) => deleted.push(DeletedObject { key, version_id, ..Default::default() }),
                Err(e) => {
                    let (code, message) = (e.code().as_str().into(), e.message().map(Into::into));
                    errors.push(Error { code: Some(code), key, message, version_id });
                }
            }
        }
        Ok(DeleteObjectsOutput {
            deleted: Some(deleted),
            errors: Some(errors),
            ..Default::default()
        })
    }

    pub(crate) async fn delete_bucket(&self, bucket: &str) -> S3Result<()> {
        if bucket == self.gateway.bucket_mapper.backing_bucket_name {
            return Err(s3_error!(AccessDenied, "the cluster's own bucket can't be deleted here"));
        }
        self.resolve_folders(&[], 0, AccessRight::Write).await?;
        self.resolve_folders(&[bucket.to_owned()], 1, AccessRight::Write).await?;
        match self
            .call_leader_with_user_permit(self.fs.rmdir(InodeId::ROOT, bucket.as_bytes()))
            .await
        {
            Err(ClientError::Fs(FsError::NotEmpty)) => Err(s3_error!(BucketNotEmpty)),
            Err(e) if is_not_found(&e) => Err(s3_error!(NoSuchBucket)),
            removed => removed.map_err(from_client_error),
        }
    }
}
