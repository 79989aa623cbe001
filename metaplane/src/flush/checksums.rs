//! Stores and deletes `.ebb/sums/KEY`, the checksums of a large object (PROTOCOL R80).
//!
//! All objects at one key share that name. While a request for the key is in flight in the Raft
//! log, no other upload begins, so the name belongs to that request. But a cache miss or a new
//! leader may log the outcome before S3's reply arrives (R31, R35). The key may then have a newer
//! object, whose checksums must stay. So a task that has lost the key sends a HEAD first.
//!
//! S3 may carry a request out long after that check. So each request names the checksum object that
//! was there before the check, as its condition. If the server ignores the condition of a
//! DELETE, that request is short-lived, and the key's next checksums wait for its end.
//!
//! Checksums that stay too long do no harm, because readers ignore those of another etag.

use super::Flusher;
use super::keys::GRACE_AFTER_SIGNATURE_EXPIRY;
use ebb_bucket::{Etag, S3Error, SHORT_LIVED_SIGNATURE_TTL, WritePrecondition};
use ebb_dataplane_protocol::STRIPE_BYTES;
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_metaplane_protocol::flush::{ObjectUploadPlan, S3MutationResult};
use std::time::Instant;

/// The first PUT expects no checksum object. The second replaces the old object's, and the third
/// those of a late PUT.
const CHECKSUM_PUT_ATTEMPTS: usize = 3;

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
        if let Err(e) = self.compare_and_swap_checksums(plan, &Etag::new(etag), sums).await {
            tracing::warn!(error = %e, "an object's checksums were not stored; reads of it are unchecked");
        }
    }

    async fn compare_and_swap_checksums(
        &self,
        plan: &ObjectUploadPlan,
        etag: &Etag,
        sums: &[Vec<u32>],
    ) -> Result<(), S3Error> {
        let (key, bucket) = (&plan.key, self.bucket_of(&plan.key));
        let capabilities = bucket.probed_capabilities();
        let has_conditions = capabilities.put_if_absent && capabilities.put_if_match;
        let delete_ends_at = bucket.checksum_deletes_in_doubt().get(key).copied();
        if let Some(ends_at) = delete_ends_at {
            tokio::time::sleep(ends_at.saturating_duration_since(Instant::now())).await;
        }
        let (mut stored, mut attempt) = (None, 1);
        loop {
            if self.confirm_s3_request_still_in_flight(key, plan.request_nonce).await.is_err() {
                let found = self.bucket_manager.head_object_confirming_404(key).await?;
                if found.is_none_or(|info| info.etag != *etag) {
                    return Ok(());
                }
            }
            let condition = match stored {
                _ if !has_conditions => WritePrecondition::None,
                None => WritePrecondition::IfAbsent,
                Some(old) => WritePrecondition::IfMatch(old),
            };
            match bucket.put_checksums(key, etag, plan.attr.size, sums, &condition).await {
                Err(e)
                    if has_conditions && !e.is_permanent() && attempt < CHECKSUM_PUT_ATTEMPTS => {}
                result => return result,
            }
            (stored, attempt) = (bucket.etag_of_checksums(key).await?, attempt + 1);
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
        if let Err(e) = self.delete_checksums_unless_replaced(key, nonce).await {
            tracing::debug!(error = %e, "checksums of a deleted object were not deleted");
        }
    }

    async fn delete_checksums_unless_replaced(
        &self,
        key: &str,
        nonce: u128,
    ) -> Result<(), S3Error> {
        let bucket = self.bucket_of(key);
        let capabilities = bucket.probed_capabilities();
        let (mut stored, mut short_lived) = (None, None);
        if capabilities.delete_if_match {
            stored = bucket.etag_of_checksums(key).await?;
            if stored.is_none() {
                return Ok(());
            }
        } else if capabilities.short_lived_requests {
            short_lived = bucket.with_short_lived_signatures();
        }
        if self.confirm_s3_request_still_in_flight(key, nonce).await.is_err() {
            let found = self.bucket_manager.head_object_confirming_404(key).await?;
            if found.is_some_and(|info| info.size > STRIPE_BYTES) {
                return Ok(());
            }
        }
        let Some(short_lived) = short_lived else {
            return bucket.delete_checksums(key, stored.as_ref()).await;
        };
        let now = Instant::now();
        let ends_at = now + SHORT_LIVED_SIGNATURE_TTL + GRACE_AFTER_SIGNATURE_EXPIRY;
        bucket.checksum_deletes_in_doubt().retain(|_, ends_at| *ends_at > now);
        let earlier = bucket.checksum_deletes_in_doubt().insert(key.to_owned(), ends_at);
        let deleted = short_lived.delete_checksums(key, None).await;
        if earlier.is_none() && !deleted.as_ref().is_err_and(S3Error::is_ambiguous) {
            bucket.checksum_deletes_in_doubt().remove(key);
        }
        deleted
    }
}
