//! Mutations of whole objects: PUT, COPY, DELETE. Each has an optional precondition, and is
//! repeated only if S3 has certainly not executed it.
//!
//! A file may count as clean only when S3 has confirmed its object (I3). So a PUT or COPY succeeds
//! only with a 2xx that has the new etag. Everything else is an error, which is `Ambiguous` if the
//! server may have done the mutation.

use async_recursion::async_recursion as boxed;

use super::{Bucket, UploadBody};
use crate::{
    driver::{CopySource, bounds::within_bounds, ignore_not_found},
    error::{ErrorKind, S3Error},
    operation::Operation,
    types::{Etag, Metadata, Protection, WritePrecondition},
};

/// A larger PUT isn't hedged: its reply may be overdue because the link is slow.
const HEDGED_PUT_BYTES_MAX: usize = 64 << 10;

impl Bucket {
    /// Stores one of Ebbtide's own objects below `.ebb/`. If the PUT is small and has a condition,
    /// it is hedged like a read, because only one copy can take effect (R233). The caller must pass
    /// only a condition that the server enforces.
    #[boxed]
    pub async fn put_own_object(
        &self,
        key: &str,
        body: Vec<u8>,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let is_hedged = *condition != WritePrecondition::None && body.len() <= HEDGED_PUT_BYTES_MAX;
        let bucket = self.with_transport(self.transport.with_hedged_puts(is_hedged));
        bucket.put(key, body, &Metadata::new(), condition).await
    }

    /// Uploads a whole object with one PUT. If `content_md5` is configured (the default), the
    /// server verifies the bytes with an MD5, and the object's metadata gets checksums for readers,
    /// if they fit.
    pub async fn put(
        &self,
        key: &str,
        body: impl Into<UploadBody>,
        metadata: &Metadata,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let (body, mut metadata) = (body.into(), metadata.clone());
        let checksums = self.config().content_md5.then(|| body.checksums());
        if let Some(checksums) = &checksums {
            checksums.write_to_metadata(&mut metadata);
        }
        let (driver, name) = self.route(Operation::Put, key).await?;
        let (body, checksums, metadata) = (&body, checksums.as_ref(), &metadata);
        let send = |condition| async move {
            driver.put(&self.transport, name, body.clone(), checksums, metadata, &condition).await
        };
        let put = self.send_with_demanded_condition(key, condition, send);
        self.accept_reply(Operation::Put, name, put.await)
    }

    /// Copies an object of at most 5 GiB within the bucket; larger objects must be copied in parts.
    /// `source_etag` is a condition on the source, and `condition` on the destination; a 412
    /// doesn't say which failed. `metadata` replaces the source's metadata, and `None` keeps it.
    /// Tags are kept; on Azure only if the login may read them.
    #[boxed]
    pub async fn copy(
        &self,
        source: &str,
        source_etag: Option<&Etag>,
        key: &str,
        metadata: Option<&Metadata>,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let (driver, name) = self.route(Operation::Copy, key).await?;
        let from = CopySource { key: self.object_key(Operation::Copy, source)?, etag: source_etag };
        let send = |condition| async move {
            match driver.copy(&self.transport, from, name, metadata, &condition).await {
                Err(e)
                    if condition != WritePrecondition::None && self.is_copy_forbidden(key, &e) =>
                {
                    self.copy_through_memory(source, source_etag, key, metadata, &condition).await
                }
                result => result,
            }
        };
        let copy = self.send_with_demanded_condition(key, condition, send);
        self.accept_reply(Operation::Copy, name, copy.await)
    }

    /// Deletes an object. Also succeeds if the key doesn't exist, even with a condition.
    #[boxed]
    pub async fn delete(&self, key: &str, if_match: Option<&Etag>) -> Result<(), S3Error> {
        let (driver, name) = self.route(Operation::Delete, key).await?;
        let send = |condition: WritePrecondition| async move {
            // The key is free. The request is still sent, so that the probe learns of the right.
            let no_object = (condition == WritePrecondition::IfAbsent).then(Etag::mismatching);
            let etag = condition.etag().or(no_object.as_ref());
            match driver.delete(&self.transport, name, etag).await {
                Err(e) if no_object.is_some() && e.kind == ErrorKind::PreconditionFailed => Ok(()),
                result => ignore_not_found(result),
            }
        };
        let condition = if_match.cloned().map(WritePrecondition::IfMatch).unwrap_or_default();
        self.record_outcome(self.send_with_demanded_condition(key, &condition, send).await)
    }

    /// Deletes up to 1,000 objects, given by key and expected etag. Returns a result for each, in
    /// the same order, as [`Bucket::delete`] would. An error of the whole request applies to all.
    ///
    /// Some servers ignore the etags, and would delete another writer's object. So callers must
    /// check [`crate::S3Capabilities::delete_many_if_match`] first (R217).
    pub async fn delete_many(
        &self,
        objects: &[(&str, Etag)],
    ) -> Result<Vec<Result<(), S3Error>>, S3Error> {
        let (op, mut in_bucket) = (Operation::DeleteMany, Vec::new());
        for (key, etag) in objects {
            in_bucket.push((self.object_key(op, key)?, etag.clone()));
        }
        self.record_outcome(self.driver(op).await?.delete_many(&self.transport, &in_bucket).await)
    }

    /// Fetches an object's tags and ACL, which HEAD doesn't return. Returns them as request
    /// headers, so that an upload that overwrites the object can preserve them. The result is empty
    /// if the server doesn't support or doesn't return tags and ACLs.
    pub async fn tags_and_acl_as_headers(&self, key: &str) -> Result<Metadata, S3Error> {
        let (driver, key) = self.route(Operation::Get, key).await?;
        let headers = driver.tags_and_acl_as_headers(&self.transport, key).await;
        within_bounds(Operation::Get, key, headers)
    }

    /// Like [`Self::tags_and_acl_as_headers`], but may leave out what [`Self::copy`] keeps anyway.
    pub async fn headers_lost_by_copy(&self, key: &str) -> Result<Metadata, S3Error> {
        let (driver, key) = self.route(Operation::Get, key).await?;
        within_bounds(Operation::Get, key, driver.headers_lost_by_copy(&self.transport, key).await)
    }

    /// Returns what keeps Ebbtide from replacing the object `key`, or with `is_moved` from moving
    /// it to another key (R270). `None`: nothing does, or the key has no object with this etag.
    #[boxed]
    pub async fn protection(
        &self,
        key: &str,
        etag: &Etag,
        is_moved: bool,
    ) -> Result<Option<Protection>, S3Error> {
        let (driver, key) = self.route(Operation::Head, key).await?;
        self.record_outcome(driver.protection(&self.transport, key, etag, is_moved).await)
    }

    /// Whether the credentials lack the right to read an object's tags.
    pub(crate) async fn are_tags_denied(&self, key: &str) -> Result<bool, S3Error> {
        let (driver, key) = self.route(Operation::Get, key).await?;
        driver.are_tags_denied(&self.transport, key).await
    }
}
