//! Writes one file's object to S3 as its upload plan says, and determines whether the write has
//! succeeded.
//!
//! An upload counts as successful only if S3 confirms it, or if the object's metadata has this
//! request's random nonce (I3). If S3's reply leaves the outcome open, a HEAD checks the key. If
//! the HEAD doesn't decide it either, the outcome is recorded as unknown.
//!
//! Changed file data goes to S3 directly from the data nodes, and S3 copies unchanged data itself.
//! The leader normally uploads only what the metadata server holds: directories, links, empty files
//! and inline data. `parts.rs` has the exceptions.

use super::Flusher;
use super::parts::MultipartUploadSource;
use crate::base::increment_counter;
use crate::bucket::{attributes, fs_error};
use crate::nodes::cores;
use crate::nodes::seal::SealedGenerationRanges;
use ebb_bucket::{
    Bucket, Checksums, Etag, Metadata, ObjectInfo, S3Capabilities, S3Error, WritePrecondition,
};
use ebb_dataplane_protocol::control::{
    ControlReply, ControlRequest, PutObject, PutPrecondition, S3UploadOutcome,
};
use ebb_dataplane_protocol::{
    AccessGrantMode, BackingObject, BucketId, ByteRange, ClusterMap, CoreRef, FILE_BYTES_MAX,
    FileAccessGrant, InodeId, SessionId, SignedGrant, StripeIndex, WrongReply,
};
use ebb_metaplane_protocol::flush::{
    BackingObjectChange, LateWrittenS3Object, ObjectUploadPlan, S3MutationResult,
    UnexpectedS3KeyContent, UploadMethod,
};
use ebb_metaplane_protocol::{Command, FileKind, FsError, FsResult};
use futures::StreamExt;
use std::time::Duration;

/// While S3 completes a multipart upload, progress is reported at this interval.
const COMPLETE_MULTIPART_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time that a flush waits for data nodes to cache small files whose content only the
/// metadata server holds. The server drops that content after the flush, so later reads would
/// otherwise need S3. After this time, the upload starts anyway.
const INLINE_DATA_CACHE_WARMING_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of concurrent caching requests to data nodes, per flush batch. Each request gives
/// a node a small file that the metadata server has held so far, so that reads after the flush need
/// no S3.
///
/// High concurrency is cheap, because a node stores the files that arrive together with a single
/// sync.
const CONCURRENT_CACHE_WARM_RPCS_MAX: usize = 64;
/// Maximum number of a batch's refused PUTs that are repeated at once, each in a call of its own.
const REFUSED_PUT_RETRIES_IN_FLIGHT_MAX: usize = 8;

/// Whether the S3 server enforces `condition` (If-Match or If-None-Match) for this kind of request.
/// If so, the request does no harm if S3 executes it late. `method` is `None` for a delete.
pub(super) fn is_precondition_enforced_by_s3(
    c: &S3Capabilities,
    method: Option<UploadMethod>,
    condition: &PutPrecondition,
) -> bool {
    let (if_absent, if_match) = match method {
        Some(UploadMethod::LeaderPut | UploadMethod::Put) => (c.put_if_absent, c.put_if_match),
        Some(UploadMethod::Copy) => (c.copy_if_absent, c.copy_if_match),
        Some(UploadMethod::Multipart) => (c.complete_if_absent, c.complete_if_match),
        None => (false, c.delete_if_match),
    };
    match condition {
        PutPrecondition::None => false,
        PutPrecondition::IfAbsent => if_absent,
        PutPrecondition::IfMatch(_) => if_match,
    }
}

pub(super) fn to_upload_outcome(result: Result<Etag, S3Error>) -> S3UploadOutcome {
    match result {
        Ok(etag) => S3UploadOutcome::Stored { etag: etag.as_str().to_owned(), crcs: Vec::new() },
        Err(e) => e.to_upload_outcome(),
    }
}

/// The etag of the object that a request has stored, or else the outcome of the upload.
type UploadResult = Result<Etag, S3UploadOutcome>;

/// Returns `Stored` for an etag, and any other outcome as it is.
pub(super) fn outcome_of(result: UploadResult) -> S3UploadOutcome {
    result.map_or_else(|outcome| outcome, |etag| to_upload_outcome(Ok(etag)))
}

/// Returns the size in bytes of the S3 object that this upload will write.
pub(crate) fn object_length_of(plan: &ObjectUploadPlan) -> u64 {
    match plan.attr.kind {
        FileKind::File => plan.attr.size,
        FileKind::Directory | FileKind::HardLink => 0,
        _ => plan.inline_body.as_ref().map_or(0, |t| t.len() as u64),
    }
}

impl Flusher {
    /// Creates the signed permission that a data node needs to read a file for its upload to S3.
    /// The permission names the version of the file that `plan` uploads.
    pub(crate) fn sign_read_grant_for_upload(
        &self,
        plan: &ObjectUploadPlan,
        map: &ClusterMap,
    ) -> SignedGrant {
        let grant = FileAccessGrant {
            cluster: self.cluster_id,
            inode: plan.inode,
            mode: AccessGrantMode::Read,
            write_generation: plan.write_generation,
            session: SessionId(0),
            layout: plan.layout_before_flush.clone(),
            min_map_version: map.version,
            write_offset_limit: plan.attr.size,
            volume: ebb_dataplane_protocol::VolumeId::NONE,
        };
        self.sign_grant(&grant)
    }

    /// Returns the precondition to send with the plan's S3 request. If the S3 server doesn't
    /// enforce that precondition, checks it with a HEAD instead, and fails with `ConditionFailed`
    /// if it doesn't hold.
    async fn prepare_upload_precondition(
        &self,
        plan: &ObjectUploadPlan,
    ) -> Result<PutPrecondition, S3UploadOutcome> {
        if plan.precondition == PutPrecondition::None || self.is_upload_precondition_enforced(plan)
        {
            return Ok(plan.precondition.clone());
        }
        let found = self
            .bucket_manager
            .head_object(&plan.key)
            .await
            .map_err(|e| e.to_outcome_before_upload_sent())?;
        let holds = match (&plan.precondition, &found) {
            (PutPrecondition::IfAbsent, None) => true,
            (PutPrecondition::IfMatch(etag), Some(info)) => info.etag.as_str() == etag,
            _ => false,
        };
        if holds { Ok(PutPrecondition::None) } else { Err(S3UploadOutcome::ConditionFailed) }
    }

    fn is_upload_precondition_enforced(&self, plan: &ObjectUploadPlan) -> bool {
        is_precondition_enforced_by_s3(
            &self.capabilities_at(&plan.key),
            Some(plan.upload_method()),
            &plan.precondition,
        )
    }

    /// Returns an S3 client whose signatures expire within seconds, for a delete, or for a COPY
    /// whose precondition S3 doesn't enforce. Returns the normal client if the server doesn't
    /// support such signatures.
    ///
    /// The function first sets the expiry time. Only then does it confirm that no other leader has
    /// recorded the request as failed. So a leader that takes over later needs to wait only one
    /// signature lifetime until S3 refuses the request (R32).
    pub(super) async fn s3_client_with_short_signature_ttl(
        &self,
        key: &str,
        nonce: u128,
    ) -> Result<Bucket, String> {
        let bucket = self.bucket_of(key);
        if !bucket.probed_capabilities().short_lived_requests {
            return Ok(bucket.client.clone());
        }
        let short_lived = bucket.with_short_lived_signatures().ok_or("S3 has not said its time")?;
        self.confirm_s3_request_still_in_flight(key, nonce).await.map(|()| short_lived)
    }

    /// Checks that the S3 request with the id `nonce` may still be sent. This process must still be
    /// the leader, and the Raft log must still list the request as in flight. Another leader may
    /// have recorded the request as failed.
    pub(super) async fn confirm_s3_request_still_in_flight(
        &self,
        key: &str,
        nonce: u128,
    ) -> Result<(), String> {
        match self.voter.read(|r| r.is_s3_request_in_flight(key, nonce)).await {
            Ok(Ok(true)) => Ok(()),
            _ => Err("another leader has taken over".into()),
        }
    }

    /// Uploads an object directly from the leader, without a data node. Used when the metadata
    /// server holds the whole content: for a directory, a link, or a small file with inline data.
    pub(crate) async fn put_object_from_leader(&self, plan: &ObjectUploadPlan) -> UploadResult {
        let body = plan.inline_body.clone().unwrap_or_default();
        let metadata = self.build_upload_metadata(plan).await?;
        let precondition = self.prepare_upload_precondition(plan).await?;
        let bucket =
            self.bucket_of(&plan.key).with_signature_expiry(plan.put_signature_expires_at_unix_s);
        let (bucket, body, condition) = (&bucket, &body, &WritePrecondition::from(&precondition));
        let put = |metadata| async move {
            let put = bucket.put(&plan.key, body.clone(), &metadata, condition).await;
            put.map_err(|e| e.to_upload_outcome())
        };
        self.send_with_allowed_settings(&plan.key, &metadata, put).await
    }

    /// Asks the data nodes to cache the small files that the leader is about to upload, so that
    /// later reads need no S3. Until this flush, the metadata server has held these files' content
    /// as inline data. The upload goes ahead even if caching fails.
    pub(super) async fn warm_nodes_with_inline_data(
        &self,
        plans: &[(ObjectUploadPlan, SealedGenerationRanges)],
        map: &ClusterMap,
    ) {
        let mut orders = Vec::new();
        for (plan, _) in plans.iter().filter(|(p, _)| {
            p.layout_before_flush.inline_data_bytes > 0 && !p.is_nonempty_non_inline_file()
        }) {
            let Some(core) = cores::primary_of_stripe(map, plan.inode, StripeIndex(0)) else {
                continue;
            };
            let all = ByteRange { start: 0, end: plan.attr.size };
            let request = ControlRequest::Warm(self.sign_read_grant_for_upload(plan, map), all);
            orders.push(async move {
                // Give the call twice the time that this function waits in total, so that the
                // call's own timeout never fires. A call that times out closes its connection, and
                // uploads share that connection.
                let (cores, timeout) =
                    (&self.node_manager.core_connections, 2 * INLINE_DATA_CACHE_WARMING_TIMEOUT);
                cores.call(map, core, &request, timeout, ControlReply::into_done).await
            });
        }
        let all =
            futures::stream::iter(orders).buffer_unordered(CONCURRENT_CACHE_WARM_RPCS_MAX).count();
        let _ = tokio::time::timeout(INLINE_DATA_CACHE_WARMING_TIMEOUT, all).await;
    }

    pub(crate) fn is_dir_marker_without_metadata(&self, plan: &ObjectUploadPlan) -> bool {
        plan.attr.kind == FileKind::Directory && self.capabilities_at(&plan.key).bare_markers
    }

    /// Creates the empty object `dir/` for a directory, on an S3 server that can't store metadata
    /// on such objects. If the object exists, it is left alone, because it has no attributes to
    /// update.
    pub(crate) async fn put_dir_marker_without_metadata(
        &self,
        plan: &ObjectUploadPlan,
    ) -> S3UploadOutcome {
        match self.bucket_manager.head_object(&plan.key).await {
            Ok(Some(found)) => to_upload_outcome(Ok(found.etag)),
            Ok(None) => {
                let (bucket, none) = (
                    self.bucket_of(&plan.key)
                        .with_signature_expiry(plan.put_signature_expires_at_unix_s),
                    Metadata::new(),
                );
                let put =
                    bucket.put(&plan.key, Vec::<u8>::new(), &none, &WritePrecondition::None).await;
                to_upload_outcome(put)
            }
            Err(e) => e.to_outcome_before_upload_sent(),
        }
    }

    /// Flushes a file whose bytes haven't changed, with a server-side copy of its existing S3
    /// object. The copy goes to `plan.key`, and gets new metadata.
    pub(crate) async fn copy_backing_object_in_s3(&self, plan: &ObjectUploadPlan) -> UploadResult {
        let Some(backing) = &plan.layout_before_flush.backing_object else {
            return Err(S3UploadOutcome::Failed("there is no object to copy".into()));
        };
        let base =
            self.read_backing_object_info(plan, backing).await?.ok_or(S3UploadOutcome::BaseGone)?;
        let mut metadata = self.metadata_for_successor_of(Some(&base), plan).await?;
        // The copy has the same bytes as the source object, so it inherits the source's checksums.
        if let Some(known) = Checksums::from_metadata(&base.metadata, base.size) {
            known.write_to_metadata(&mut metadata);
        }
        let etag = Etag::new(&backing.etag);
        // If S3 can't enforce the precondition, `prepare_upload_precondition` checks it with a
        // HEAD. Do that as late as possible, so that another program has little time to write
        // between the HEAD and the copy.
        let precondition = WritePrecondition::from(&self.prepare_upload_precondition(plan).await?);
        let bucket = match self.is_upload_precondition_enforced(plan) {
            true => self.bucket_of(&plan.key).client.clone(),
            false => {
                let client = self.s3_client_with_short_signature_ttl(&plan.key, plan.request_nonce);
                client.await.map_err(S3UploadOutcome::Failed)?
            }
        };
        let (bucket, source_etag, condition) = (&bucket, Some(&etag), &precondition);
        let copy = |metadata| async move {
            let copy =
                bucket.copy(&backing.key, source_etag, &plan.key, Some(&metadata), condition);
            copy.await.map_err(|e| e.to_upload_outcome())
        };
        match self.send_with_allowed_settings(&plan.key, &metadata, copy).await {
            // S3 doesn't say whether the condition on the source or on the destination failed. A
            // HEAD of the source tells.
            Err(S3UploadOutcome::ConditionFailed) => {
                Err(match self.bucket_manager.head_object(&backing.key).await {
                    Ok(Some(info)) if info.etag == etag => S3UploadOutcome::ConditionFailed,
                    Ok(_) => S3UploadOutcome::BaseGone,
                    Err(e) => e.to_outcome_before_upload_sent(),
                })
            }
            result => result,
        }
    }

    /// Builds the request for a data node to upload a file with a single PUT. Also returns the data
    /// node core to send the request to: the primary that holds the file's data.
    pub(crate) async fn build_put_request(
        &self,
        plan: &ObjectUploadPlan,
        map: &ClusterMap,
    ) -> Result<(CoreRef, PutObject), S3UploadOutcome> {
        let Some(core) = cores::primary_of_stripe(map, plan.inode, StripeIndex(0)) else {
            return Err(self.request_data_node_start(plan.inode));
        };
        let metadata = self.build_upload_metadata(plan).await?;
        let precondition = self.prepare_upload_precondition(plan).await?;
        Ok((
            core,
            PutObject {
                inode: plan.inode,
                sealed_generation: plan.write_generation,
                read_access_grant: self.sign_read_grant_for_upload(plan, map),
                s3_key: plan.key.clone(),
                size: plan.attr.size,
                metadata: metadata.into_iter().collect(),
                precondition,
                signature_expires_at_unix_s: plan.put_signature_expires_at_unix_s,
            },
        ))
    }

    /// Asks a data node core to upload a batch of files to S3, each with a single PUT. Returns one
    /// outcome per item. `None`: no valid reply arrived, so any of the files may or may not have
    /// been uploaded.
    pub(crate) async fn send_put_objects_rpc(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        items: Vec<PutObject>,
    ) -> Option<Vec<S3UploadOutcome>> {
        let outcomes = self.send_put_objects_once(map, core, items.clone()).await?;
        let retries = items.into_iter().zip(outcomes).map(|(item, outcome)| async move {
            let S3UploadOutcome::Refused(why) = outcome else { return outcome };
            let (item, all) = (&item, Metadata::from_iter(item.metadata.clone()));
            let put = |less: Metadata| async move {
                let again = PutObject { metadata: less.into_iter().collect(), ..item.clone() };
                let outcomes = self.send_put_objects_once(map, core, vec![again]).await;
                match outcomes.and_then(|mut outcomes| outcomes.pop()) {
                    Some(stored @ S3UploadOutcome::Stored { .. }) => Ok(stored),
                    other => Err(other.unwrap_or(S3UploadOutcome::Ambiguous)),
                }
            };
            let retry = self.retry_with_fewer_settings(&item.s3_key, &all, why, put);
            Box::pin(retry).await.unwrap_or_else(|outcome| outcome)
        });
        let retries = futures::stream::iter(Vec::from_iter(retries));
        Some(retries.buffered(REFUSED_PUT_RETRIES_IN_FLIGHT_MAX).collect().await)
    }

    async fn send_put_objects_once(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        items: Vec<PutObject>,
    ) -> Option<Vec<S3UploadOutcome>> {
        let n = items.len();
        let request = ControlRequest::PutObjects(items);
        match self
            .node_manager
            .core_connections
            .send_transfer_rpc_with_keepalive(map, core, &request)
            .await
        {
            Ok(ControlReply::Stored(outcomes)) if outcomes.len() == n => Some(outcomes),
            Ok(other) => {
                let error = WrongReply::new("an outcome for each object", &other);
                tracing::error!(?core, %error, "uploading a batch failed");
                None
            }
            Err(cores::DataNodeCallError::Call { source, .. })
                if source.may_have_taken_effect() =>
            {
                None
            }
            Err(e) => Some(vec![S3UploadOutcome::Failed(e.to_string()); n]),
        }
    }

    /// Writes an object as a multipart upload. Data nodes upload the changed parts, and S3 copies
    /// the unchanged parts. If the metadata server holds the whole content, the leader uploads it
    /// as a single part.
    pub(crate) async fn upload_object_in_parts(
        &self,
        plan: &ObjectUploadPlan,
        sealed: &SealedGenerationRanges,
        map: &ClusterMap,
    ) -> S3UploadOutcome {
        // Only another program makes such an object, or a server that lies (R259).
        if plan.attr.size > FILE_BYTES_MAX {
            return S3UploadOutcome::Refused("Ebbtide stores no file larger than 5 TiB".into());
        }
        let bucket = self.bucket_of(&plan.key);
        let copied_bytes = match &plan.layout_before_flush.backing_object {
            Some(old) if bucket.id() != BucketId::FIRST => old.valid_bytes().min(plan.attr.size),
            _ => 0,
        };
        let copied_stripes = StripeIndex::count_for_bytes(copied_bytes);
        let _permits = bucket.copied_stripe_permits.acquire_many(copied_stripes).await;
        let metadata = match self.build_upload_metadata(plan).await {
            Ok(metadata) => metadata,
            Err(outcome) => return outcome,
        };
        let upload = match self.begin_multipart_upload(&plan.key, &metadata).await {
            Ok(upload) => upload,
            Err(outcome) => return outcome,
        };
        let ready = async {
            // Check that no newer leader has recorded this flush's S3 request as failed. If one
            // does so after this check, it will abort the multipart upload, because the upload's id
            // is already in the Raft log.
            self.confirm_s3_request_still_in_flight(&plan.key, plan.request_nonce)
                .await
                .map_err(S3UploadOutcome::Failed)?;
            let source = MultipartUploadSource::new(plan, sealed, map).with_encryption_of(metadata);
            let wait = async {
                self.wait_for_late_checksum_delete(plan).await;
                Ok::<(), S3UploadOutcome>(())
            };
            let (parts, ()) = tokio::try_join!(self.upload_parts(&source, &upload), wait)?;
            Ok((parts, WritePrecondition::from(&self.prepare_upload_precondition(plan).await?)))
        };
        let ready = tokio::select! {
            biased;
            ready = ready => Some(ready),
            () = self.departures.wait_until_upload_must_give_way(plan.inode) => None,
        };
        let Some(ready) = ready else {
            // The periodic cleanup aborts the upload, because an abort may wait for its parts.
            return S3UploadOutcome::Failed("a rename takes it to another metadata shard".into());
        };
        let ((parts, sums), precondition) = match ready {
            Ok(ready) => ready,
            Err(outcome) => {
                self.clean_up_multipart_upload(upload, false).await;
                return outcome;
            }
        };
        let completed = {
            let request = bucket.complete_multipart(&plan.key, &upload.id, &parts, &precondition);
            let mut request = std::pin::pin!(request);
            // S3 may need minutes to complete a large object, so progress is reported while we
            // wait. The loop ends because the request has a timeout of its own.
            loop {
                match tokio::time::timeout(COMPLETE_MULTIPART_PROGRESS_INTERVAL, &mut request).await
                {
                    Ok(completed) => break completed,
                    Err(_) => self.record_upload_progress(plan),
                }
            }
        };
        let outcome = to_upload_outcome(completed);
        let S3UploadOutcome::Stored { etag, .. } = &outcome else {
            // S3 hasn't confirmed the completion, so abort the multipart upload. After a successful
            // abort, a delayed CompleteMultipartUpload can't take effect any more.
            //
            // If the completion's reply was lost, one HEAD then shows for certain whether the
            // object was written. Unless the HEAD below finds the object, return `ConditionFailed`
            // in that case, which makes the caller send a HEAD and take its answer as final.
            let is_aborted = self.clean_up_multipart_upload(upload, false).await;
            let is_reply_lost = outcome == S3UploadOutcome::Ambiguous;
            // Only this task has the checksums, so it must store them for such an object, too.
            if is_reply_lost
                && let Ok(S3MutationResult::Stored { etag, .. }) =
                    self.look_up_upload_outcome_in_s3(&UploadWithUnknownOutcome::of(plan)).await
            {
                increment_counter(&self.event_counters.unanswered_s3_uploads);
                self.store_checksums(plan, &etag, &sums).await;
                return S3UploadOutcome::Stored { etag, crcs: Vec::new() };
            }
            let is_known = is_aborted && is_reply_lost;
            return if is_known { S3UploadOutcome::ConditionFailed } else { outcome };
        };
        self.clean_up_multipart_upload(upload, true).await;
        self.store_checksums(plan, etag, &sums).await;
        outcome
    }

    /// Increments `upload_progress_count`, to show that uploads to S3 are advancing. Writers that
    /// wait for space on a data node keep waiting while that counter rises. Does nothing for a file
    /// whose last flush failed.
    pub(super) fn record_upload_progress(&self, plan: &ObjectUploadPlan) {
        if self.flush_tracker.flush_failures.get(&plan.inode).is_none() {
            increment_counter(&self.event_counters.upload_progress_count);
        }
    }

    /// Finds out what an upload has left at its S3 key, for the Raft log. `outcome` is what the
    /// uploader has reported. If that report doesn't settle the question, sends a HEAD. Also
    /// returns whether S3 may still apply the upload later.
    ///
    /// If S3 rejected the upload and also refuses the HEAD, sets `outcome` to `Refused`.
    pub(crate) async fn resolve_upload_outcome(
        &self,
        plan: &ObjectUploadPlan,
        outcome: &mut S3UploadOutcome,
    ) -> (S3MutationResult, bool) {
        let (key, nonce, object_bytes) = (&plan.key, plan.request_nonce, object_length_of(plan));
        if let Some(result) = S3MutationResult::from_upload_outcome(outcome, object_bytes) {
            self.delete_obsolete_checksums(key, nonce, &plan.precondition, &result).await;
            return (result, false);
        }
        let lost = *outcome == S3UploadOutcome::Ambiguous;
        increment_counter(&self.event_counters.unanswered_s3_uploads);
        let attempt = UploadWithUnknownOutcome {
            was_refused_by_s3: !lost,
            ..UploadWithUnknownOutcome::of(plan)
        };
        let result = match self.look_up_upload_outcome_in_s3(&attempt).await {
            Ok(result) => result,
            Err(FsError::S3Refused(why)) if !lost => {
                let why = format!("its key has an object that can't be read: {why}");
                *outcome = S3UploadOutcome::Refused(why.clone());
                S3MutationResult::Failed(why)
            }
            Err(e) => {
                tracing::debug!(key = plan.key, error = %e, "looking up a request in doubt failed");
                S3MutationResult::Ambiguous
            }
        };
        self.delete_obsolete_checksums(key, nonce, &plan.precondition, &result).await;
        let landed = matches!(result, S3MutationResult::Stored { .. });
        if lost && !landed && !self.is_upload_precondition_enforced(plan) {
            return (S3MutationResult::Ambiguous, true);
        }
        (result, lost && !landed)
    }

    /// Handles a flush that couldn't read the file's previous S3 object. Checks with a HEAD whether
    /// the object was deleted, or replaced and by whom. Reports the result to the state machine.
    pub(crate) async fn reconcile_missing_backing_object(
        &self,
        plan: &ObjectUploadPlan,
    ) -> FsResult<()> {
        let Some(base) = &plan.layout_before_flush.backing_object else { return Ok(()) };
        let Some(change) = self.look_up_backing_object_change(plan.inode, base).await? else {
            return Ok(());
        };
        if self.has_own_flush_replaced_base(plan) {
            return Ok(());
        }
        self.report_backing_object_change(change).await
    }

    /// Whether `plan` copies a file's object to a hard link's key, and the file's own flush has
    /// replaced or moved that object. Then no other program is to blame (R37).
    pub(super) fn has_own_flush_replaced_base(&self, plan: &ObjectUploadPlan) -> bool {
        let version = plan.layout_before_flush.version;
        self.bucket_manager.read_state(|r| r.has_linked_file_changed(plan.inode, version))
            == Ok(true)
    }

    async fn report_backing_object_change(&self, change: BackingObjectChange) -> FsResult<()> {
        let key = self.key_text(&change.recorded_s3_key);
        tracing::info!(key, "another program changed the base object of a dirty file");
        self.submit_server_command(Command::BaseChanged(vec![change])).await.map(drop)
    }

    /// Handles a cache miss that couldn't read the S3 object of a file with only an unflushed
    /// attribute change. Reports now what the file's flush would find, so that the reader gets
    /// ESTALE. Does nothing for any other file.
    pub(crate) async fn reconcile_file_with_dirty_attrs(&self, inode: InodeId) -> FsResult<()> {
        let read_layout = || -> FsResult<_> {
            let read = self.voter.read_local_state(|r| r.layout_if_only_attrs_are_dirty(inode));
            Ok(read?.ok().flatten())
        };
        let Some(layout) = read_layout()? else { return Ok(()) };
        let Some(base) = &layout.backing_object else { return Ok(()) };
        let Some(change) = self.look_up_backing_object_change(inode, base).await? else {
            return Ok(());
        };
        // During the HEAD, renames may have moved the object away and back (R37).
        if read_layout()?.is_none_or(|now| now.version != layout.version) {
            return Ok(());
        }
        self.report_backing_object_change(change).await
    }

    /// Checks with a HEAD what has become of `base`, a file's S3 object. `None`: it is still there.
    async fn look_up_backing_object_change(
        &self,
        inode: InodeId,
        base: &BackingObject,
    ) -> FsResult<Option<BackingObjectChange>> {
        let info =
            self.bucket_manager.head_object_confirming_404(&base.key).await.map_err(fs_error)?;
        let found = match info {
            None => UnexpectedS3KeyContent::Gone,
            Some(info) if info.etag.as_str() == base.etag => return Ok(None),
            Some(info) => match self.identify_object_of_dangling_request(&base.key, &info)? {
                Some(found) => UnexpectedS3KeyContent::LateObject(found),
                None => UnexpectedS3KeyContent::Foreign(
                    self.bucket_manager.foreign_object(&base.key, &info).await?,
                ),
            },
        };
        let (recorded_s3_key, recorded_etag) = (base.key.clone(), base.etag.clone());
        Ok(Some(BackingObjectChange { inode, recorded_s3_key, recorded_etag, found_in_s3: found }))
    }

    /// Finds out with a HEAD what happened to an upload.
    pub(crate) async fn look_up_upload_outcome_in_s3(
        &self,
        attempt: &UploadWithUnknownOutcome<'_>,
    ) -> FsResult<S3MutationResult> {
        let found = self.bucket_manager.head_object(attempt.s3_key).await.map_err(fs_error)?;
        let not_done = |why: &str| {
            // If S3 refused the upload, the upload has certainly failed. If the upload got no
            // reply, it may still be in flight, so its outcome stays unknown.
            if attempt.was_refused_by_s3 {
                S3MutationResult::Failed(why.to_owned())
            } else {
                S3MutationResult::Ambiguous
            }
        };
        let Some(info) = found else {
            return Ok(match attempt.precondition {
                PutPrecondition::IfMatch(_) => S3MutationResult::Missing,
                _ => not_done("the key was in use, and is free now"),
            });
        };
        let etag = info.etag.as_str().to_owned();
        // Don't compare sizes for a directory's object `dir/`. It is normally empty, but another
        // program may have given it a body of any length.
        let is_whole = info.size == attempt.object_bytes || attempt.s3_key.ends_with('/');
        if attributes::is_object_with_request_nonce(self.cluster_id, &info, attempt.request_nonces)
            && is_whole
        {
            return Ok(S3MutationResult::Stored { etag, length: info.size });
        }
        if matches!(attempt.precondition, PutPrecondition::IfMatch(e) if *e == etag) {
            return Ok(not_done("the object is unchanged"));
        }
        if let Some(found) = self.identify_object_of_dangling_request(attempt.s3_key, &info)? {
            return Ok(S3MutationResult::LateObject(found));
        }
        let object = self.bucket_manager.foreign_object(attempt.s3_key, &info).await?;
        Ok(S3MutationResult::Foreign(object))
    }

    /// Checks whether an object comes from one of this cluster's own requests that got no reply,
    /// was given up, and was then executed late by S3. If so, describes the object.
    ///
    /// The cluster's id in the object's metadata is no proof, because other programs copy metadata
    /// along with objects. So the request nonce in the metadata must also match a given-up request
    /// for this same key.
    pub(crate) fn identify_object_of_dangling_request(
        &self,
        key: &str,
        info: &ObjectInfo,
    ) -> FsResult<Option<LateWrittenS3Object>> {
        let Some(tag) = ebb_bucket::ObjectWriterTag::from_metadata(&info.metadata) else {
            return Ok(None);
        };
        if tag.cluster != self.cluster_id.0 {
            return Ok(None);
        }
        let ours = self.read_state(|r| r.is_dangling_s3_request(key, tag.nonce))?;
        Ok(ours.then(|| LateWrittenS3Object {
            request_nonce: tag.nonce,
            etag: info.etag.as_str().to_owned(),
            size: info.size,
        }))
    }

    /// Sets the flag that asks the controller to start data nodes, because a flush needs a
    /// placement group that has no node. Returns the outcome of this attempt.
    pub(crate) fn request_data_node_start(&self, inode: InodeId) -> S3UploadOutcome {
        if let Some(flush) = self.flush_tracker.lock_active_flushes().get_mut(&inode) {
            flush.lacks_data_node = true;
        }
        self.node_manager.is_node_start_requested.store(true, std::sync::atomic::Ordering::Release);
        S3UploadOutcome::Failed("no data node holds the file's group".into())
    }

    /// Whether the inode's running flush has called [`Self::request_data_node_start`].
    pub(super) fn lacks_data_node(&self, inode: InodeId) -> bool {
        self.flush_tracker.lock_active_flushes().get(&inode).is_some_and(|f| f.lacks_data_node)
    }
}

/// An upload whose outcome must be looked up in S3.
pub(crate) struct UploadWithUnknownOutcome<'a> {
    pub(crate) s3_key: &'a str,
    pub(crate) request_nonces: &'a [u128],
    pub(crate) object_bytes: u64,
    pub(crate) precondition: &'a PutPrecondition,
    /// S3 definitely refused the request, so the request can't take effect later.
    pub(crate) was_refused_by_s3: bool,
}

impl<'a> UploadWithUnknownOutcome<'a> {
    /// Describes the upload of `plan`, after S3's reply was lost.
    fn of(plan: &'a ObjectUploadPlan) -> Self {
        Self {
            s3_key: &plan.key,
            request_nonces: std::slice::from_ref(&plan.request_nonce),
            object_bytes: object_length_of(plan),
            precondition: &plan.precondition,
            was_refused_by_s3: false,
        }
    }
}
