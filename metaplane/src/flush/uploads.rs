//! Begins multipart uploads, and ensures that each is completed or aborted (PROTOCOL R97).
//!
//! An upload is recorded in the Raft log before its first part. The flush that began the upload
//! normally ends it. If that flush or its leader is gone, a periodic cleanup aborts the upload.
//!
//! The cleanup uses only the Raft log's records, and never lists the bucket's uploads. So it can't
//! abort another program's upload (I13). Only the uploads of S3 probes, which have no records, are
//! found by a listing of `.ebb/probe/`.

use super::Flusher;
use crate::base::StopSignal;
use crate::bucket::open::OpenBucket;
use ebb_bucket::probe::{ABANDONED_PROBE_UPLOAD_AGE, delete_abandoned_test_objects};
use ebb_bucket::{Metadata, S3Error, UploadId};
use ebb_dataplane_protocol::BucketId;
use ebb_dataplane_protocol::bucket_key::object_key;
use ebb_dataplane_protocol::control::S3UploadOutcome;
use ebb_metaplane_protocol::flush::MultipartUploadRef;
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_rpc::Mutex;
use futures::StreamExt;
use std::collections::HashSet;

/// The key prefix of temporary objects, which exist only until S3 has copied their bytes into the
/// final object.
pub(super) const TEMPORARY_OBJECT_PREFIX: &str = ".ebb/stage/";
/// Maximum number of abandoned multipart uploads that one round of a bucket's cleanup aborts.
const MULTIPART_CLEANUP_BATCH_MAX: usize = 4_096;
/// Maximum number of abandoned multipart uploads that are aborted concurrently.
const MULTIPART_ABORTS_IN_FLIGHT_MAX: usize = 16;

/// The multipart uploads that flushes of this process are using. The sweep of abandoned uploads
/// skips them.
pub(super) type RunningMultipartUploads = Mutex<HashSet<MultipartUploadRef>>;

/// A multipart upload that a running flush is using. If this value is dropped before the upload has
/// ended, the leader's periodic cleanup aborts the upload.
pub(super) struct OpenMultipartUpload<'a> {
    running_uploads: &'a RunningMultipartUploads,
    upload_in_raft_log: MultipartUploadRef,
    pub(super) id: UploadId,
}

impl OpenMultipartUpload<'_> {
    pub(super) fn key(&self) -> &str {
        &self.upload_in_raft_log.key
    }
}

impl Drop for OpenMultipartUpload<'_> {
    fn drop(&mut self) {
        self.running_uploads.lock().remove(&self.upload_in_raft_log);
    }
}

impl Flusher {
    /// Creates a multipart upload, and records it in the Raft log. If S3's reply is lost, an
    /// unrecorded upload without parts stays in the bucket, which costs nothing.
    pub(super) async fn begin_multipart_upload(
        &self,
        key: &str,
        metadata: &Metadata,
    ) -> Result<OpenMultipartUpload<'_>, S3UploadOutcome> {
        let create = |metadata| async move {
            let created = self.bucket_of(key).create_multipart(key, &metadata).await;
            created.map_err(|e| e.to_outcome_before_upload_sent())
        };
        let id = self.send_with_allowed_settings(key, metadata, create).await?;
        let logged = MultipartUploadRef { key: key.to_owned(), upload_id: id.as_str().to_owned() };
        self.flush_tracker.multipart_uploads.lock().insert(logged.clone());
        let begun = OpenMultipartUpload {
            running_uploads: &self.flush_tracker.multipart_uploads,
            upload_in_raft_log: logged.clone(),
            id,
        };
        if let Err(e) = self.submit_server_command(Command::UploadBegun(logged)).await {
            self.clean_up_multipart_upload(begun, false).await;
            return Err(S3UploadOutcome::Failed(e.to_string()));
        }
        Ok(begun)
    }

    /// Ends a multipart upload. Aborts the upload unless `is_complete`. Also deletes the object if
    /// it was only needed as the source of a copy, and so is below [`TEMPORARY_OBJECT_PREFIX`].
    ///
    /// Returns `true` if it is certain that the upload can't be completed later: these requests
    /// have succeeded, and the store's abort is a fence (R235).
    pub(super) async fn clean_up_multipart_upload(
        &self,
        upload: OpenMultipartUpload<'_>,
        is_complete: bool,
    ) -> bool {
        self.clean_up_multipart_upload_by_ref(&upload.upload_in_raft_log, is_complete).await
    }

    async fn clean_up_multipart_upload_by_ref(
        &self,
        upload: &MultipartUploadRef,
        is_complete: bool,
    ) -> bool {
        let bucket = self.bucket_of(&upload.key);
        let remove = async {
            if !is_complete {
                bucket.abort_multipart(&upload.key, &UploadId::new(&upload.upload_id)).await?;
            }
            if object_key(&upload.key).starts_with(TEMPORARY_OBJECT_PREFIX) {
                bucket.delete(&upload.key, None).await?;
            }
            Ok::<_, S3Error>(())
        };
        let removed = remove.await;
        match &removed {
            Err(error) if error.is_permanent() => tracing::warn!(%error, "an upload's parts stay"),
            // The error is transient. The upload stays in the Raft state, so the periodic sweep
            // tries again.
            Err(_) => return false,
            Ok(()) => {}
        }
        if let Err(error) = self.submit_server_command(Command::UploadEnded(upload.clone())).await {
            tracing::debug!(%error, "the next leader ends the upload again");
        }
        removed.is_ok() && bucket.config().store.is_abort_a_fence()
    }

    /// Whether the Raft log records a multipart upload to `key` that has been neither completed nor
    /// aborted.
    pub(super) fn has_open_multipart_upload(&self, key: &str) -> FsResult<bool> {
        let uploads =
            self.bucket_manager.read_state(|r| r.unfinished_multipart_uploads(usize::MAX))?;
        Ok(uploads.iter().any(|upload| upload.key == key))
    }

    /// The leader's loop that aborts a bucket's multipart uploads which no flush is using any more.
    ///
    /// An abort can be slow, because S3 may first wait for parts that are still arriving. So aborts
    /// have their own loop, and don't hold up the deletes of objects.
    pub(crate) async fn run_abandoned_upload_cleanup(&self, bucket: &OpenBucket, stop: StopSignal) {
        while !stop.is_stopped_after_sleep(self.config.timings.idle_loop_interval()).await {
            if self.bucket_manager.owns(bucket)
                && let Err(error) = self.abort_abandoned_uploads(bucket.id()).await
            {
                tracing::debug!(%error, "looking for uploads to abort failed; retrying");
            }
        }
    }

    /// The loop that removes the objects of killed S3 probes, and a bucket's parts which no log
    /// knows. For the first bucket only the first shard's leader runs it. It sleeps first, because
    /// a probe that was killed just before this leader began is not old enough yet.
    pub(crate) async fn run_probe_upload_cleanup(&self, bucket: &OpenBucket, stop: StopSignal) {
        if self.config.shard != 0 && bucket.id() == BucketId::FIRST || bucket.config().read_only {
            return;
        }
        let mut may_remove_parts = true;
        while !stop.is_stopped_after_sleep(ABANDONED_PROBE_UPLOAD_AGE).await {
            if !self.bucket_manager.owns(bucket) {
                continue;
            }
            if !bucket.probed_capabilities().delete_denied
                && let Err(error) = delete_abandoned_test_objects(bucket).await
            {
                tracing::debug!(%error, "the objects of S3 probes were not cleaned up");
            }
            if may_remove_parts && let Err(error) = bucket.remove_abandoned_parts().await {
                tracing::debug!(%error, "the uploads of S3 probes were not cleaned up");
                // The rights to list and to abort uploads are optional.
                may_remove_parts = !error.is_permanent();
            }
        }
    }

    /// Aborts the recorded multipart uploads that no flush of this process is using.
    async fn abort_abandoned_uploads(&self, bucket: BucketId) -> FsResult<()> {
        let mut left =
            self.bucket_manager.read_state(|r| r.unfinished_multipart_uploads(usize::MAX))?;
        left.retain(|upload| BucketId::of_key(&upload.key) == bucket);
        left.retain(|upload| !self.flush_tracker.multipart_uploads.lock().contains(upload));
        left.truncate(MULTIPART_CLEANUP_BATCH_MAX);
        let end = |upload| async move {
            self.clean_up_multipart_upload_by_ref(&upload, false).await;
        };
        futures::stream::iter(left).for_each_concurrent(MULTIPART_ABORTS_IN_FLIGHT_MAX, end).await;
        Ok(())
    }
}
