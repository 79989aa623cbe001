//! Stores and deletes `.ebb/sums/KEY`, the checksums of a large object (PROTOCOL R80).
//!
//! All objects at one key share that name. While a request for the key is in flight in the Raft
//! log, no other upload begins, so the name belongs to that request. But a cache miss or a new
//! leader may log the outcome before S3's reply arrives (R31, R35). The key may then have a newer
//! object, whose checksums must stay. So a task that has lost the key sends a HEAD first.
//!
//! Checksums that stay too long do no harm, because readers ignore those of another etag.

use super::Flusher;
use ebb_bucket::Etag;
use ebb_dataplane_protocol::STRIPE_BYTES;
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_metaplane_protocol::flush::{ObjectUploadPlan, S3MutationResult};

impl Flusher {
    /// Stores the checksums of a completed multipart upload, unless its object is gone again.
    ///
    /// If the object's delete overtakes the PUT, the checksums stay. A DELETE after the PUT could
    /// hit those of a newer object.
    pub(super) async fn store_checksums(
        &self,
        plan: &ObjectUploadPlan,
        etag: &str,
        sums: &[Vec<u32>],
    ) {
        if plan.attr.size <= STRIPE_BYTES {
            return;
        }
        let (key, etag) = (&plan.key, Etag::new(etag));
        if self.confirm_s3_request_still_in_flight(key, plan.request_nonce).await.is_err() {
            let found = self.bucket_manager.head_object_confirming_404(key).await;
            if !matches!(found, Ok(Some(info)) if info.etag == etag) {
                return;
            }
        }
        let bucket = self.bucket_of(key);
        if let Err(e) = bucket.put_checksums(key, &etag, plan.attr.size, sums).await {
            tracing::warn!(error = %e, "an object's checksums were not stored; reads of it are unchecked");
        }
    }

    /// Deletes the checksums of a key's old object, if the `result` of the request `nonce` says
    /// that the object was deleted, or replaced by a small one. Only objects from multipart uploads
    /// have such checksums. Call this before `result` is logged, which frees the key.
    pub(super) async fn delete_obsolete_checksums(
        &self,
        key: &str,
        nonce: u128,
        old_precondition: &PutPrecondition,
        result: &S3MutationResult,
    ) {
        let had_checksums =
            matches!(old_precondition, PutPrecondition::IfMatch(e) if Etag::new(e).is_multipart());
        let are_obsolete = match result {
            S3MutationResult::Deleted => true,
            S3MutationResult::Stored { length, .. } => *length <= STRIPE_BYTES,
            S3MutationResult::LateObject(late) => late.size <= STRIPE_BYTES,
            _ => false,
        };
        if !had_checksums || !are_obsolete {
            return;
        }
        if self.confirm_s3_request_still_in_flight(key, nonce).await.is_err() {
            let found = self.bucket_manager.head_object_confirming_404(key).await;
            if !found.is_ok_and(|info| info.is_none_or(|info| info.size <= STRIPE_BYTES)) {
                return;
            }
        }
        if let Err(e) = self.bucket_of(key).delete_checksums(key).await {
            tracing::debug!(error = %e, "checksums of a deleted object were not deleted");
        }
    }
}
