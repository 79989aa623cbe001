//! Executes one plan of a flush against S3, and finds out its certain outcome.
//!
//! I3: an upload succeeded only if S3 confirms it, or if the object has this attempt's nonce. Any
//! other outcome is looked up with a HEAD, and stays unsettled if that doesn't decide it. Data
//! comes from the nodes that hold it. The leader itself writes only markers, links, empty files and
//! inline data. S3 copies unchanged data.

use super::Flusher;
use super::parts::MultipartUploadSource;
use crate::base::{fs_error, increment_counter};
use crate::bucket::attributes;
use crate::nodes::cores;
use crate::nodes::seal::SealedFileRanges;
use ebb_bucket::{
    Bucket, Checksums, Etag, Metadata, ObjectInfo, S3Capabilities, S3Error, WritePrecondition,
};
use ebb_dataplane_protocol::control::{
    ControlReply, ControlRequest, PutObject, PutPrecondition, S3UploadOutcome,
};
use ebb_dataplane_protocol::{
    BackingObject, ByteRange, ClusterMap, CoreRef, FileAccessGrant, GrantMode, STRIPE_BYTES,
    SessionId, SignedGrant, StripeIndex,
};
use ebb_metaplane_protocol::flush::{
    BackingObjectChange, LateS3Object, ObjectUploadPlan, S3MutationResult, UnexpectedS3KeyContent,
    UploadMethod,
};
use ebb_metaplane_protocol::{Command, FileKind, FsError, FsResult};
use futures::StreamExt;
use std::time::Duration;

/// While S3 completes a multipart upload, progress is reported at this interval.
const COMPLETE_MULTIPART_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time for which a flush waits for data nodes to cache the inline data that it is about to
/// upload.
const WARM_INLINE_DATA_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of concurrent requests of one flush batch that ask data nodes to cache an inline
/// file. Files that reach a node together share one synced write.
const CONCURRENT_CACHE_WARM_RPCS_MAX: usize = 64;

/// Whether a request is *fenced*: it has a condition that the server enforces, so it does no harm
/// if it arrives late. `method` is `None` for a delete.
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
        Err(e) => e.outcome(),
    }
}

/// The size of the object that a plan makes.
pub(crate) fn object_length_of(plan: &ObjectUploadPlan) -> u64 {
    match plan.attr.kind {
        FileKind::File => plan.attr.size,
        FileKind::Directory | FileKind::HardLink => 0,
        _ => plan.inline_body.as_ref().map_or(0, |t| t.len() as u64),
    }
}

impl Flusher {
    /// Signs a read grant with which a data node can read the file as the flush plan describes it.
    pub(crate) fn read_grant_for_plan(
        &self,
        plan: &ObjectUploadPlan,
        map: &ClusterMap,
    ) -> SignedGrant {
        let grant = FileAccessGrant {
            cluster: self.cluster_id,
            inode: plan.inode,
            mode: GrantMode::Read,
            write_generation: plan.write_generation,
            session: SessionId(0),
            layout: plan.layout_before_flush.clone(),
            min_map_version: map.version,
            write_offset_limit: plan.attr.size,
        };
        SignedGrant::sign(&grant, &self.cluster_key)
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
            .map_err(|e| e.outcome_for_unsent_mutation())?;
        let holds = match (&plan.precondition, &found) {
            (PutPrecondition::IfAbsent, None) => true,
            (PutPrecondition::IfMatch(etag), Some(info)) => info.etag.as_str() == etag,
            _ => false,
        };
        if holds { Ok(PutPrecondition::None) } else { Err(S3UploadOutcome::ConditionFailed) }
    }

    fn is_upload_precondition_enforced(&self, plan: &ObjectUploadPlan) -> bool {
        is_precondition_enforced_by_s3(
            &self.bucket_manager.probed_s3_capabilities(),
            Some(plan.upload_method()),
            &plan.precondition,
        )
    }

    /// Returns the S3 client to use for a COPY or a DELETE without an enforced condition. The
    /// client's signatures are valid only for a few seconds, which begin before any leader can have
    /// given the request up. So a later leader knows when the request can no longer take effect
    /// (R32).
    pub(super) async fn s3_client_with_short_signature_ttl(
        &self,
        key: &str,
        nonce: u128,
    ) -> Result<Bucket, String> {
        if !self.bucket_manager.probed_s3_capabilities().short_lived_requests {
            return Ok(self.bucket_manager.bucket.clone());
        }
        let short_lived = self
            .bucket_manager
            .bucket
            .with_short_lived_signatures()
            .ok_or("S3 has not said its time")?;
        self.confirm_s3_request_not_abandoned(key, nonce).await.map(|()| short_lived)
    }

    /// Confirms that this process still leads, and that no leader has given up the S3 request with
    /// this `nonce`.
    async fn confirm_s3_request_not_abandoned(&self, key: &str, nonce: u128) -> Result<(), String> {
        match self.voter.read(|_, r| r.is_s3_request_in_flight(key, nonce)).await {
            Ok(Ok(true)) => Ok(()),
            _ => Err("another leader has taken over".into()),
        }
    }

    /// Reads the metadata of the object that has a plan's clean bytes, with its tags and ACL if
    /// another program wrote it. `None`: the object was replaced or removed.
    async fn read_backing_object_info(
        &self,
        plan: &ObjectUploadPlan,
        base: &BackingObject,
    ) -> Result<Option<ObjectInfo>, S3UploadOutcome> {
        let more = async {
            match plan.has_foreign_metadata {
                true => self.bucket_manager.bucket.tags_and_grants(&base.key).await,
                false => Ok(Metadata::new()),
            }
        };
        let (info, more) =
            tokio::join!(self.bucket_manager.head_object_confirming_404(&base.key), more);
        let failed = |e: S3Error| e.outcome_for_unsent_mutation();
        let (info, more) = (info.map_err(failed)?, more.map_err(failed)?);
        Ok(info.filter(|info| info.etag.as_str() == base.etag).map(|mut info| {
            info.metadata.extend(more);
            info
        }))
    }

    /// Builds the S3 metadata for a plan's new object. Entries that other programs gave the file's
    /// old object are kept.
    async fn build_upload_metadata(
        &self,
        plan: &ObjectUploadPlan,
    ) -> Result<Metadata, S3UploadOutcome> {
        let ours = attributes::s3_metadata_for_upload(self.cluster_id, &self.cluster_key, plan);
        let Some(base) =
            plan.layout_before_flush.backing_object.as_ref().filter(|_| plan.has_foreign_metadata)
        else {
            return Ok(ours);
        };
        Ok(match self.read_backing_object_info(plan, base).await? {
            Some(info) => attributes::merge_with_foreign_metadata(&info.metadata, ours, plan),
            // The old object is gone, so there is nothing to merge. The upload itself will notice
            // and report the loss.
            None => ours,
        })
    }

    /// Uploads an object whose content is in the metadata, so that no data node is needed: a
    /// directory marker, a link, or a file with inline data.
    pub(crate) async fn put_object_from_leader(&self, plan: &ObjectUploadPlan) -> S3UploadOutcome {
        let body = plan.inline_body.clone().unwrap_or_default();
        let metadata = match self.build_upload_metadata(plan).await {
            Ok(metadata) => metadata,
            Err(outcome) => return outcome,
        };
        let precondition = match self.prepare_upload_precondition(plan).await {
            Ok(precondition) => precondition,
            Err(outcome) => return outcome,
        };
        let bucket =
            self.bucket_manager.bucket.with_signature_expiry(plan.signature_expires_at_unix_s);
        let put =
            bucket.put(&plan.key, body, &metadata, &WritePrecondition::from(&precondition)).await;
        to_upload_outcome(self.bucket_manager.s3_health.record_result(put))
    }

    /// Has the nodes cache the inline data that the leader is about to upload, so that later reads
    /// need no S3. The upload goes ahead even if no node caches the data.
    pub(super) async fn warm_nodes_with_inline_data(
        &self,
        plans: &[(ObjectUploadPlan, SealedFileRanges)],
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
            let request = ControlRequest::Warm(self.read_grant_for_plan(plan, map), all);
            orders.push(async move {
                // The call's own timeout is longer than the overall wait below, because a call that
                // times out closes its connection, which uploads use, too.
                self.nodes
                    .core_connections
                    .send_control_expecting_ack(map, core, &request, 2 * WARM_INLINE_DATA_TIMEOUT)
                    .await
            });
        }
        let all =
            futures::stream::iter(orders).buffer_unordered(CONCURRENT_CACHE_WARM_RPCS_MAX).count();
        let _ = tokio::time::timeout(WARM_INLINE_DATA_TIMEOUT, all).await;
    }

    pub(crate) fn is_dir_marker_without_metadata(&self, plan: &ObjectUploadPlan) -> bool {
        plan.attr.kind == FileKind::Directory
            && self.bucket_manager.probed_s3_capabilities().bare_markers
    }

    /// Writes a directory's marker object on an S3 server that keeps no metadata for such objects.
    /// If a marker already exists, nothing is written.
    pub(crate) async fn put_dir_marker_without_metadata(
        &self,
        plan: &ObjectUploadPlan,
    ) -> S3UploadOutcome {
        match self.bucket_manager.head_object(&plan.key).await {
            Ok(Some(found)) => to_upload_outcome(Ok(found.etag)),
            Ok(None) => {
                let (bucket, none) = (
                    self.bucket_manager
                        .bucket
                        .with_signature_expiry(plan.signature_expires_at_unix_s),
                    Metadata::new(),
                );
                let put =
                    bucket.put(&plan.key, Vec::<u8>::new(), &none, &WritePrecondition::None).await;
                to_upload_outcome(self.bucket_manager.s3_health.record_result(put))
            }
            Err(e) => e.outcome_for_unsent_mutation(),
        }
    }

    /// Has S3 copy a file's existing object to the plan's key, with new metadata. The file's data
    /// is unchanged.
    pub(crate) async fn copy_backing_object_in_s3(
        &self,
        plan: &ObjectUploadPlan,
    ) -> S3UploadOutcome {
        let Some(backing) = &plan.layout_before_flush.backing_object else {
            return S3UploadOutcome::Failed("there is no object to copy".into());
        };
        let base = match self.read_backing_object_info(plan, backing).await {
            Ok(Some(base)) => base,
            Ok(None) => return S3UploadOutcome::BaseGone,
            Err(outcome) => return outcome,
        };
        let mut metadata =
            attributes::s3_metadata_for_upload(self.cluster_id, &self.cluster_key, plan);
        if plan.has_foreign_metadata {
            metadata = attributes::merge_with_foreign_metadata(&base.metadata, metadata, plan);
        }
        // The copy has the same bytes as the source object, so it inherits the source's checksums.
        if let Some(known) = Checksums::from_metadata(&base.metadata, base.size) {
            known.write_to_metadata(&mut metadata);
        }
        let etag = Etag::new(&backing.etag);
        // This is the last step before the copy, so that another program has the least time to
        // write between the check and the copy.
        let precondition = match self.prepare_upload_precondition(plan).await {
            Ok(precondition) => WritePrecondition::from(&precondition),
            Err(outcome) => return outcome,
        };
        let bucket = match self.is_upload_precondition_enforced(plan) {
            true => self.bucket_manager.bucket.clone(),
            false => {
                match self.s3_client_with_short_signature_ttl(&plan.key, plan.request_nonce).await {
                    Ok(bucket) => bucket,
                    Err(why) => return S3UploadOutcome::Failed(why),
                }
            }
        };
        let copied =
            bucket.copy(&backing.key, Some(&etag), &plan.key, Some(&metadata), &precondition).await;
        match self.bucket_manager.s3_health.record_result(copied) {
            // S3 doesn't say whether the condition on the source or on the destination failed. A
            // HEAD of the source tells.
            Err(e) if matches!(e.outcome(), S3UploadOutcome::ConditionFailed) => {
                match self.bucket_manager.head_object(&backing.key).await {
                    Ok(Some(info)) if info.etag == etag => S3UploadOutcome::ConditionFailed,
                    Ok(_) => S3UploadOutcome::BaseGone,
                    Err(e) => e.outcome_for_unsent_mutation(),
                }
            }
            result => to_upload_outcome(result),
        }
    }

    /// Builds the PUT of one small file, and returns it with the primary of the file's only stripe.
    pub(crate) async fn build_put_request(
        &self,
        plan: &ObjectUploadPlan,
        map: &ClusterMap,
    ) -> Result<(CoreRef, PutObject), S3UploadOutcome> {
        let Some(core) = cores::primary_of_stripe(map, plan.inode, StripeIndex(0)) else {
            self.request_data_node_start();
            return Err(S3UploadOutcome::Failed("no data node holds the file's group".into()));
        };
        let metadata = self.build_upload_metadata(plan).await?;
        let precondition = self.prepare_upload_precondition(plan).await?;
        Ok((
            core,
            PutObject {
                inode: plan.inode,
                sealed_generation: plan.write_generation,
                grant: self.read_grant_for_plan(plan, map),
                key: plan.key.clone(),
                size: plan.attr.size,
                metadata: metadata.into_iter().collect(),
                precondition,
                signature_expires_at_unix_s: plan.signature_expires_at_unix_s,
            },
        ))
    }

    /// Has a core upload a batch of small files. Returns one outcome per item. `None`: the node
    /// reported no outcomes, and may have executed the request wholly or in part.
    pub(crate) async fn send_put_objects_rpc(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        items: Vec<PutObject>,
    ) -> Option<Vec<S3UploadOutcome>> {
        let n = items.len();
        let request = ControlRequest::PutObjects(items);
        match self.nodes.core_connections.send_upload_rpc_with_keepalive(map, core, &request).await
        {
            Ok(ControlReply::Stored(outcomes)) if outcomes.len() == n => Some(outcomes),
            Ok(other) => {
                let why = cores::unexpected_reply(core, &other).to_string();
                tracing::error!(error = why, "uploading a batch: unexpected reply");
                None
            }
            Err(cores::CoreError::Call { source, .. }) if source.may_have_taken_effect() => None,
            Err(e) => Some(vec![S3UploadOutcome::Failed(e.to_string()); n]),
        }
    }

    /// Writes an object as a multipart upload. Data nodes upload the dirty parts, and S3 copies the
    /// unchanged parts. Content that is in the metadata is sent by the leader, as one part.
    pub(crate) async fn upload_object_in_parts(
        &self,
        plan: &ObjectUploadPlan,
        sealed: &SealedFileRanges,
        map: &ClusterMap,
    ) -> S3UploadOutcome {
        let upload = async {
            self.begin_multipart_upload(&plan.key, &self.build_upload_metadata(plan).await?).await
        };
        let upload = match upload.await {
            Ok(upload) => upload,
            Err(outcome) => return outcome,
        };
        let ready = async {
            // Checks that this attempt hasn't been given up. The multipart upload is in the Raft
            // log by now, so a leader that gives the attempt up after this check will abort the
            // upload.
            self.confirm_s3_request_not_abandoned(&plan.key, plan.request_nonce)
                .await
                .map_err(S3UploadOutcome::Failed)?;
            let parts =
                self.upload_parts(&MultipartUploadSource::new(plan, sealed, map), &upload).await?;
            Ok((parts, WritePrecondition::from(&self.prepare_upload_precondition(plan).await?)))
        };
        let ((parts, sums), precondition) = match ready.await {
            Ok(ready) => ready,
            Err(outcome) => {
                self.clean_up_multipart_upload(upload, false).await;
                return outcome;
            }
        };
        let bucket = &self.bucket_manager.bucket;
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
        let outcome = to_upload_outcome(self.bucket_manager.s3_health.record_result(completed));
        let S3UploadOutcome::Stored { etag, .. } = &outcome else {
            // Aborting the upload makes a CompleteMultipartUpload that is still in flight fail.
            // After the abort, a HEAD of the key shows for certain whether the upload had
            // completed.
            let fenced = self.clean_up_multipart_upload(upload, false).await;
            let is_known = fenced && outcome == S3UploadOutcome::Ambiguous;
            return if is_known { S3UploadOutcome::ConditionFailed } else { outcome };
        };
        self.clean_up_multipart_upload(upload, true).await;
        if plan.attr.size > STRIPE_BYTES
            && let Err(e) =
                bucket.put_checksums(&plan.key, &Etag::new(etag), plan.attr.size, &sums).await
        {
            tracing::warn!(error = %e, "an object's checksums were not stored; reads of it are unchecked");
        }
        outcome
    }

    /// Increments the counter of upload steps. Writers that wait for space on a data node keep
    /// waiting while that counter grows. Steps of a file whose last flush failed don't count.
    pub(super) fn record_upload_progress(&self, plan: &ObjectUploadPlan) {
        if self.flush_tracker.flush_failures.get(&plan.inode).is_none() {
            increment_counter(&self.event_counters.upload_progress_count);
        }
    }

    /// Returns the certain outcome of an upload, which it looks up in S3 if `outcome` is ambiguous.
    /// Also returns whether S3 may still apply the request later. If S3 refuses the lookup,
    /// `outcome` is set to that refusal.
    pub(crate) async fn resolve_upload_outcome(
        &self,
        plan: &ObjectUploadPlan,
        outcome: &mut S3UploadOutcome,
    ) -> (S3MutationResult, bool) {
        let object_bytes = object_length_of(plan);
        if let Some(result) = S3MutationResult::from_upload_outcome(outcome, object_bytes) {
            if matches!(result, S3MutationResult::Stored { .. }) && object_bytes <= STRIPE_BYTES {
                self.delete_checksums_of_old_object(&plan.key, &plan.precondition).await;
            }
            return (result, false);
        }
        let lost = *outcome == S3UploadOutcome::Ambiguous;
        increment_counter(&self.event_counters.unanswered_s3_uploads);
        let attempt = UploadWithUnknownOutcome {
            s3_key: &plan.key,
            request_nonces: &[plan.request_nonce],
            object_bytes,
            precondition: &plan.precondition,
            was_refused_by_s3: !lost,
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
        let landed = matches!(result, S3MutationResult::Stored { .. });
        if lost && !landed && !self.is_upload_precondition_enforced(plan) {
            return (S3MutationResult::Ambiguous, true);
        }
        (result, lost && !landed)
    }

    /// Deletes the separately stored checksums of an object that was replaced or deleted. Only
    /// objects from multipart uploads have such checksums.
    pub(crate) async fn delete_checksums_of_old_object(
        &self,
        key: &str,
        old_precondition: &PutPrecondition,
    ) {
        if let PutPrecondition::IfMatch(etag) = old_precondition
            && Etag::new(etag).is_multipart()
            && let Err(e) = self.bucket_manager.bucket.delete_checksums(key).await
        {
            tracing::debug!(error = %e, "checksums of a deleted object were not deleted");
        }
    }

    /// Finds out what became of the S3 object with a file's clean bytes, after a flush didn't find
    /// that object, and commits the finding.
    pub(crate) async fn reconcile_missing_backing_object(
        &self,
        plan: &ObjectUploadPlan,
    ) -> FsResult<()> {
        let Some(base) = &plan.layout_before_flush.backing_object else { return Ok(()) };
        let info = self
            .bucket_manager
            .head_object_confirming_404(&base.key)
            .await
            .map_err(|e| crate::bucket::fs_error(&e))?;
        let found = match info {
            None => UnexpectedS3KeyContent::Gone,
            Some(info) if info.etag.as_str() == base.etag => return Ok(()),
            Some(info) => match self.identify_late_object(&base.key, &info)? {
                Some(found) => UnexpectedS3KeyContent::LateObject(found),
                None => UnexpectedS3KeyContent::Foreign(
                    attributes::describe_foreign_object(
                        &self.bucket_manager.bucket,
                        &base.key,
                        &info,
                    )
                    .await?,
                ),
            },
        };
        tracing::info!(key = base.key, "another program changed the base object of a dirty file");
        let (inode, expected_key, expected_etag) =
            (plan.inode, base.key.clone(), base.etag.clone());
        let change =
            BackingObjectChange { inode, expected_key, expected_etag, actual_content: found };
        self.submit_server_command(Command::BaseChanged(vec![change])).await.map(drop)
    }

    /// Finds out with a HEAD what happened to an upload.
    pub(crate) async fn look_up_upload_outcome_in_s3(
        &self,
        attempt: &UploadWithUnknownOutcome<'_>,
    ) -> FsResult<S3MutationResult> {
        let found = self
            .bucket_manager
            .head_object(attempt.s3_key)
            .await
            .map_err(|e| crate::bucket::fs_error(&e))?;
        let not_done = |why: &str| {
            // A refused request had no effect. A lost one may still be in flight.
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
        // Another program's marker may have a body of any length.
        let is_whole = info.size == attempt.object_bytes || attempt.s3_key.ends_with('/');
        if attributes::is_object_with_request_nonce(self.cluster_id, &info, attempt.request_nonces)
            && is_whole
        {
            return Ok(S3MutationResult::Stored { etag, length: info.size });
        }
        if matches!(attempt.precondition, PutPrecondition::IfMatch(e) if *e == etag) {
            return Ok(not_done("the object is unchanged"));
        }
        if let Some(found) = self.identify_late_object(attempt.s3_key, &info)? {
            return Ok(S3MutationResult::LateObject(found));
        }
        let object =
            attributes::describe_foreign_object(&self.bucket_manager.bucket, attempt.s3_key, &info)
                .await?;
        Ok(S3MutationResult::Foreign(object))
    }

    /// Checks whether an object was written by a late S3 request that this cluster had given up,
    /// and if so describes the object. Ebbtide's tag in the metadata is no proof, because copies by
    /// other programs carry the tag, too. The tag's nonce must be one that was given up for this
    /// key.
    pub(crate) fn identify_late_object(
        &self,
        key: &str,
        info: &ObjectInfo,
    ) -> FsResult<Option<LateS3Object>> {
        let Some(tag) = ebb_bucket::ObjectOriginTag::from_metadata(&info.metadata) else {
            return Ok(None);
        };
        if tag.cluster != self.cluster_id.0 {
            return Ok(None);
        }
        let ours = self
            .voter
            .read_local_state(|_, r| r.is_dangling_s3_request(key, tag.nonce))
            .map_err(fs_error)??;
        Ok(ours.then(|| LateS3Object {
            request_nonce: tag.nonce,
            etag: info.etag.as_str().to_owned(),
            size: info.size,
        }))
    }

    /// Sets the flag that asks the controller to start data nodes, because a flush needs a
    /// placement group that has no node.
    pub(crate) fn request_data_node_start(&self) {
        self.nodes.is_node_start_requested.store(true, std::sync::atomic::Ordering::Release);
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
