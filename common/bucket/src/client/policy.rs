//! Adapts mutations to a bucket's policy and to its default encryption.
//!
//! AWS's policies can refuse each write or delete that has no condition ("Enforce conditional
//! writes" and "Enforce conditional deletes" in S3's user guide). Such a request is repeated with
//! the condition that the key is as a HEAD has just found it. Under the rule for writes, AWS may
//! also answer each conditional CopyObject with 501. A GET and a PUT then take its place, because
//! they give the same etag as the copy (R79).

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, Ordering},
};

use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{STRIPE_BYTES, bucket_key::object_key};
use tokio::sync::Semaphore;

use super::Bucket;
use crate::{
    error::{ErrorKind, S3Error},
    operation::Operation,
    types::{
        BUCKET_KEY_HEADER, Etag, Metadata, PROBE_PREFIX, SSE_HEADER, TAGGING_HEADER,
        WritePrecondition,
    },
};

/// Maximum number of objects that are in memory because a policy forbids CopyObject.
const COPIES_IN_MEMORY_MAX: usize = 8;
const DUAL_LAYER_ENCRYPTION: &str = "aws:kms:dsse";

/// What a process has learned about a bucket's rules.
pub(super) struct BucketPolicy {
    /// Whether a write has succeeded only after it got a condition.
    demands_conditional_writes: AtomicBool,
    /// The encryption that a new object gets, if any. Set by the probe.
    default_encryption: OnceLock<Option<String>>,
    copy_permits: Semaphore,
}

impl Default for BucketPolicy {
    fn default() -> Self {
        Self {
            demands_conditional_writes: AtomicBool::new(false),
            default_encryption: OnceLock::new(),
            copy_permits: Semaphore::new(COPIES_IN_MEMORY_MAX),
        }
    }
}

impl Bucket {
    fn policy(&self) -> &BucketPolicy {
        &self.inner.driver.policy
    }

    /// Takes the encryption of the new object `key` for the bucket's default.
    pub(crate) async fn learn_default_encryption(&self, key: &str) -> Result<(), S3Error> {
        if self.config().store.is_s3() {
            let encryption = self.head(key).await?.metadata.remove(SSE_HEADER);
            let _ = self.policy().default_encryption.set(encryption);
        }
        Ok(())
    }

    /// Changes the encryption that `metadata` has from an older object, if it may be weaker than
    /// the bucket's default. A request's encryption wins over that default.
    pub fn raise_encryption_to_default(&self, metadata: &mut Metadata) {
        let default = self.policy().default_encryption.get().map(Option::as_deref);
        match (metadata.get(SSE_HEADER).map(String::as_str), default) {
            (None, _) | (_, Some(None)) => {}
            // AWS reports this for each object without a KMS key.
            (Some("AES256"), _) => drop(metadata.remove(SSE_HEADER)),
            (_, Some(Some(DUAL_LAYER_ENCRYPTION))) => {
                metadata.insert(SSE_HEADER.to_owned(), DUAL_LAYER_ENCRYPTION.to_owned());
                metadata.remove(BUCKET_KEY_HEADER);
            }
            _ => {}
        }
    }

    /// Sends a mutation of `key`. If it has no condition and is denied, sends it again with one.
    pub(super) async fn send_with_demanded_condition<T, F>(
        &self,
        key: &str,
        condition: &WritePrecondition,
        send: impl Fn(WritePrecondition) -> F,
    ) -> Result<T, S3Error>
    where
        F: Future<Output = Result<T, S3Error>>,
    {
        let may_retry = *condition == WritePrecondition::None && self.config().store.is_s3();
        let denied = match send(condition.clone()).await {
            Err(error) if may_retry && error.kind == ErrorKind::Denied => error,
            result => return result,
        };
        let present_state = match self.head(key).await {
            Ok(info) => WritePrecondition::IfMatch(info.etag),
            Err(error) if error.is_not_found() => WritePrecondition::IfAbsent,
            Err(error) => return Err(if error.is_transient() { error } else { denied }),
        };
        match send(present_state).await {
            // The server may lack the condition, so the first error says more.
            Err(error) if error.is_permanent() => Err(denied),
            result => {
                if result.is_ok() && denied.op != Operation::Delete {
                    self.policy().demands_conditional_writes.store(true, Ordering::Relaxed);
                }
                result
            }
        }
    }

    /// Whether `error` says that the policy forbids a conditional copy to `key`. For the probe, a
    /// 501 may also mean that the server lacks the condition.
    pub(super) fn is_copy_forbidden(&self, key: &str, error: &S3Error) -> bool {
        error.http_status == Some(501)
            && (!object_key(key).starts_with(PROBE_PREFIX)
                || self.policy().demands_conditional_writes.load(Ordering::Relaxed))
    }

    /// Does what [`Self::copy`] does, with a GET and a PUT.
    #[boxed]
    pub(super) async fn copy_through_memory(
        &self,
        source: &str,
        source_etag: Option<&Etag>,
        key: &str,
        metadata: Option<&Metadata>,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let fail = |kind, text| Err(S3Error::new(kind, Operation::Copy, key, text));
        let _permit = self.policy().copy_permits.acquire().await;
        let (info, mut more) =
            tokio::try_join!(self.head(source), self.tags_and_acl_as_headers(source))?;
        if source_etag.is_some_and(|etag| *etag != info.etag) {
            return fail(ErrorKind::PreconditionFailed, "the source has changed");
        }
        if info.size > STRIPE_BYTES {
            return fail(ErrorKind::Invalid, "the bucket's policy forbids CopyObject");
        }
        let mut body = Vec::new();
        if info.size > 0 {
            let take = |at, piece: &[u8]| {
                body.truncate(at);
                body.extend_from_slice(piece);
            };
            let (etag, size) = (Some(&info.etag), info.size);
            self.read_verified_range(source, etag, 0..size, Some(size), take).await?;
        }
        let mut metadata = metadata.cloned().unwrap_or(info.metadata);
        metadata.extend(more.remove_entry(TAGGING_HEADER));
        self.put(key, body, &metadata, condition).await
    }
}
