//! Stores and deletes `.ebb/sums/KEY`, the checksums of a large object (PROTOCOL R80).
//!
//! All objects at one key share that name. While a request for the key is in flight in the Raft
//! log, no other upload begins, so the name belongs to that request. But a cache miss or a new
//! leader may log the outcome before S3's reply arrives (R31, R35). The key may then have a newer
//! object, whose checksums must stay. So a task that has lost the key sends a HEAD first.
//!
//! S3 may carry a request out long after that check. So each request names the checksum object that
//! was there before the check, as its condition.
//!
//! If the server ignores the condition of a DELETE, that request is short-lived. Only the task that
//! has the key sends one, and only for checksums that exist. So while a DELETE may still come, the
//! bucket shows checksums without a large object. The key's next large upload then waits.
//!
//! Checksums that stay too long do no harm, because readers ignore those of another etag.

use super::Flusher;
use super::keys::GRACE_AFTER_SIGNATURE_EXPIRY;
use ebb_bucket::{Etag, S3Error, SHORT_LIVED_SIGNATURE_TTL, WritePrecondition};
use ebb_dataplane_protocol::STRIPE_BYTES;
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_metaplane_protocol::flush::{ObjectUploadPlan, S3MutationResult};
use std::time::Duration;

/// The first PUT expects no checksum object. The second replaces the old object's, and the third
/// those of a late PUT.
const CHECKSUM_PUT_ATTEMPTS: usize = 3;

/// Whether the object that a request replaces may have checksums. An upload of one part is small
/// (R79).
fn replaces_large_object(precondition: &PutPrecondition) -> bool {
    let PutPrecondition::IfMatch(etag) = precondition else { return false };
    let etag = Etag::new(etag);
    etag.is_multipart() && !etag.as_str().ends_with("-1")
}

/// Whether the `result` of a request says that a large object was deleted, or replaced by a small
/// one.
pub(super) fn are_checksums_obsolete(
    precondition: &PutPrecondition,
    result: &S3MutationResult,
) -> bool {
    replaces_large_object(precondition)
        && match result {
            S3MutationResult::Deleted => true,
            S3MutationResult::Stored { length, .. } => *length <= STRIPE_BYTES,
            S3MutationResult::LateObject(late) => late.size <= STRIPE_BYTES,
            _ => false,
        }
}

impl Flusher {
    /// For how long a DELETE of the checksums of `key` may hit newer ones. `None`: it has a
    /// condition, or the server has no short-lived requests.
    pub(super) fn checksum_delete_lifetime(&self, key: &str) -> Option<Duration> {
        let capabilities = self.capabilities_at(key);
        (!capabilities.delete_if_match && capabilities.short_lived_requests)
            .then_some(SHORT_LIVED_SIGNATURE_TTL + GRACE_AFTER_SIGNATURE_EXPIRY)
    }

    /// Waits until no DELETE of any leader can hit the checksums that this upload will store.
    pub(super) async fn wait_for_late_checksum_delete(&self, plan: &ObjectUploadPlan) {
        let Some(lifetime) = self.checksum_delete_lifetime(&plan.key) else { return };
        if plan.attr.size <= STRIPE_BYTES || replaces_large_object(&plan.precondition) {
            return;
        }
        let found = self.bucket_of(&plan.key).etag_of_checksums(&plan.key).await;
        if found.map_or_else(|error| error.is_transient(), |etag| etag.is_some()) {
            tokio::time::sleep(lifetime).await;
        }
    }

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

    /// Deletes the checksums of a key's old object, if the `result` of the request `nonce` makes
    /// them obsolete. Call this before `result` is logged, which frees the key.
    pub(super) async fn delete_obsolete_checksums(
        &self,
        key: &str,
        nonce: u128,
        old_precondition: &PutPrecondition,
        result: &S3MutationResult,
    ) {
        if !are_checksums_obsolete(old_precondition, result) {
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
        let Some(stored) = bucket.etag_of_checksums(key).await? else { return Ok(()) };
        if self.checksum_delete_lifetime(key).is_some() {
            // The signature's time is taken before the check, as for each such request (R32).
            let Some(short_lived) = bucket.with_short_lived_signatures() else { return Ok(()) };
            return match self.voter.read(|r| r.is_s3_key_held_by(key, nonce)).await {
                Ok(Ok(true)) => short_lived.delete_checksums(key, None).await,
                _ => Ok(()),
            };
        }
        if self.confirm_s3_request_still_in_flight(key, nonce).await.is_err() {
            let found = self.bucket_manager.head_object_confirming_404(key).await?;
            if found.is_some_and(|info| info.size > STRIPE_BYTES) {
                return Ok(());
            }
        }
        let if_match = bucket.probed_capabilities().delete_if_match.then_some(&stored);
        bucket.delete_checksums(key, if_match).await
    }
}
