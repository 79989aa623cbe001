//! Executes one plan of a flush against S3, and finds out its certain outcome.
//!
//! I3: an upload succeeded only if S3 confirms it, or if the object has this attempt's nonce. Any
//! other outcome is looked up with a HEAD, and stays unsettled if that doesn't decide it. Data
//! comes from the nodes that hold it. The leader itself writes only markers, links, empty files and
//! inline data. S3 copies unchanged data.

use super::Flusher;
use super::parts::ObjectSource;
use crate::base::{count, fs_error};
use crate::bucket::attributes;
use crate::nodes::cores;
use crate::nodes::seal::SealResult;
use ebb_bucket::{Bucket, Checksums, Condition, Conditions, Etag, Metadata, ObjectInfo, S3Error};
use ebb_dataplane_protocol::control::{
    Control, ControlReply, PutCondition, PutObject, StoreOutcome,
};
use ebb_dataplane_protocol::{
    BackingObject, ByteRange, ClusterMap, CoreRef, Grant, GrantMode, STRIPE_BYTES, SessionId,
    SignedGrant, StripeIndex,
};
use ebb_metaplane_protocol::flush::{
    AttemptResult, BaseChange, BaseKeyContent, LateObject, StorePlan, UploadMethod,
};
use ebb_metaplane_protocol::{Command, FileKind, FsError, FsResult};
use futures::StreamExt;
use std::time::Duration;

/// While S3 completes a multipart upload, progress is reported at this interval.
const COMPLETION_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time for which a flush waits for data nodes to cache the inline data that it is about to
/// upload.
const INLINE_CACHING_WAIT_MAX: Duration = Duration::from_millis(500);
/// Maximum number of concurrent requests of one flush batch that ask data nodes to cache an inline
/// file. Files that reach a node together share one synced write.
const INLINE_CACHING_CALLS_MAX: usize = 64;

/// Whether a request is *fenced*: it has a condition that the server enforces, so it does no harm
/// if it arrives late. `method` is `None` for a delete.
pub(super) fn has_enforced_condition(
    c: &Conditions,
    method: Option<UploadMethod>,
    condition: &PutCondition,
) -> bool {
    let (if_absent, if_match) = match method {
        Some(UploadMethod::LeaderPut | UploadMethod::Put) => (c.put_if_absent, c.put_if_match),
        Some(UploadMethod::Copy) => (c.copy_if_absent, c.copy_if_match),
        Some(UploadMethod::Multipart) => (c.complete_if_absent, c.complete_if_match),
        None => (false, c.delete_if_match),
    };
    match condition {
        PutCondition::None => false,
        PutCondition::IfAbsent => if_absent,
        PutCondition::IfMatch(_) => if_match,
    }
}

pub(super) fn to_store_outcome(result: Result<Etag, S3Error>) -> StoreOutcome {
    match result {
        Ok(etag) => StoreOutcome::Stored { etag: etag.as_str().to_owned(), crcs: Vec::new() },
        Err(e) => e.outcome(),
    }
}

/// The size of the object that a plan makes.
pub(crate) fn object_length_of(plan: &StorePlan) -> u64 {
    match plan.attr.kind {
        FileKind::File => plan.attr.size,
        FileKind::Directory | FileKind::HardLink => 0,
        _ => plan.target.as_ref().map_or(0, |t| t.len() as u64),
    }
}

impl Flusher {
    /// Signs a read grant with which a data node can read the file as the flush plan describes it.
    pub(crate) fn read_grant_for_plan(&self, plan: &StorePlan, map: &ClusterMap) -> SignedGrant {
        let grant = Grant {
            cluster: self.cluster,
            inode: plan.inode,
            mode: GrantMode::Read,
            generation: plan.generation,
            session: SessionId(0),
            layout: plan.layout.clone(),
            min_map_version: map.version,
            alloc_limit: plan.attr.size,
        };
        SignedGrant::sign(&grant, &self.key)
    }

    /// Returns the precondition to send with the plan's S3 request. If the S3 server doesn't
    /// enforce that precondition, checks it with a HEAD instead, and fails with `ConditionFailed`
    /// if it doesn't hold.
    async fn checked_condition(&self, plan: &StorePlan) -> Result<PutCondition, StoreOutcome> {
        if plan.condition == PutCondition::None || self.plan_has_enforced_condition(plan) {
            return Ok(plan.condition.clone());
        }
        let found = self.objects.head(&plan.key).await.map_err(|e| e.outcome_of_unsent())?;
        let holds = match (&plan.condition, &found) {
            (PutCondition::IfAbsent, None) => true,
            (PutCondition::IfMatch(etag), Some(info)) => info.etag.as_str() == etag,
            _ => false,
        };
        if holds { Ok(PutCondition::None) } else { Err(StoreOutcome::ConditionFailed) }
    }

    fn plan_has_enforced_condition(&self, plan: &StorePlan) -> bool {
        has_enforced_condition(
            &self.objects.conditions(),
            Some(plan.upload_method()),
            &plan.condition,
        )
    }

    /// Returns the S3 client to use for a COPY or a DELETE without an enforced condition. The
    /// client's signatures are valid only for a few seconds, which begin before any leader can have
    /// given the request up. So a later leader knows when the request can no longer take effect
    /// (R32).
    pub(super) async fn bucket_for_unconditional_request(
        &self,
        key: &str,
        nonce: u128,
    ) -> Result<Bucket, String> {
        if !self.objects.conditions().short_lived_requests {
            return Ok(self.objects.bucket.clone());
        }
        let short_lived = self.objects.bucket.short_lived().ok_or("S3 has not said its time")?;
        self.confirm_attempt_is_current(key, nonce).await.map(|()| short_lived)
    }

    /// Confirms that this process still leads, and that no leader has given up the S3 request with
    /// this `nonce`.
    async fn confirm_attempt_is_current(&self, key: &str, nonce: u128) -> Result<(), String> {
        match self.voter.read(|_, r| r.is_in_flight(key, nonce)).await {
            Ok(Ok(true)) => Ok(()),
            _ => Err("another leader has taken over".into()),
        }
    }

    /// Reads the metadata of the object that has a plan's clean bytes, with its tags and ACL if
    /// another program wrote it. `None`: the object was replaced or removed.
    async fn read_base_object_info(
        &self,
        plan: &StorePlan,
        base: &BackingObject,
    ) -> Result<Option<ObjectInfo>, StoreOutcome> {
        let more = async {
            match plan.has_foreign_metadata {
                true => self.objects.bucket.tags_and_grants(&base.key).await,
                false => Ok(Metadata::new()),
            }
        };
        let (info, more) = tokio::join!(self.objects.head_known_object(&base.key), more);
        let failed = |e: S3Error| e.outcome_of_unsent();
        let (info, more) = (info.map_err(failed)?, more.map_err(failed)?);
        Ok(info.filter(|info| info.etag.as_str() == base.etag).map(|mut info| {
            info.metadata.extend(more);
            info
        }))
    }

    /// Builds the S3 metadata for a plan's new object. Entries that other programs gave the file's
    /// old object are kept.
    async fn metadata_of(&self, plan: &StorePlan) -> Result<Metadata, StoreOutcome> {
        let ours = attributes::metadata_of(self.cluster, &self.key, plan);
        let Some(base) = plan.layout.backing.as_ref().filter(|_| plan.has_foreign_metadata) else {
            return Ok(ours);
        };
        Ok(match self.read_base_object_info(plan, base).await? {
            Some(info) => attributes::merge_metadata(&info.metadata, ours, plan),
            // The old object is gone, so there is nothing to merge. The upload itself will notice
            // and report the loss.
            None => ours,
        })
    }

    /// Uploads an object whose content is in the metadata, so that no data node is needed: a
    /// directory marker, a link, or a file with inline data.
    pub(crate) async fn store_from_leader(&self, plan: &StorePlan) -> StoreOutcome {
        let body = plan.target.clone().unwrap_or_default();
        let metadata = match self.metadata_of(plan).await {
            Ok(metadata) => metadata,
            Err(outcome) => return outcome,
        };
        let sent = match self.checked_condition(plan).await {
            Ok(sent) => sent,
            Err(outcome) => return outcome,
        };
        let bucket = self.objects.bucket.with_expiry(plan.expires_s);
        let put = bucket.put(&plan.key, body, &metadata, &Condition::from(&sent)).await;
        to_store_outcome(self.objects.s3_health.record_result(put))
    }

    /// Has the nodes cache the inline data that the leader is about to upload, so that later reads
    /// need no S3. The upload goes ahead even if no node caches the data.
    pub(super) async fn cache_inline_data(
        &self,
        plans: &[(StorePlan, SealResult)],
        map: &ClusterMap,
    ) {
        let mut orders = Vec::new();
        for (plan, _) in plans.iter().filter(|(p, _)| p.layout.inline_bytes > 0 && !p.is_on_nodes())
        {
            let Some(core) = cores::primary_of_stripe(map, plan.inode, StripeIndex(0)) else {
                continue;
            };
            let all = ByteRange { start: 0, end: plan.attr.size };
            let request = Control::Warm(self.read_grant_for_plan(plan, map), all);
            orders.push(async move {
                // The call's own timeout is longer than the overall wait below, because a call that
                // times out closes its connection, which uploads use, too.
                self.nodes
                    .cores
                    .call_expecting_done(map, core, &request, 2 * INLINE_CACHING_WAIT_MAX)
                    .await
            });
        }
        let all = futures::stream::iter(orders).buffer_unordered(INLINE_CACHING_CALLS_MAX).count();
        let _ = tokio::time::timeout(INLINE_CACHING_WAIT_MAX, all).await;
    }

    pub(crate) fn is_marker_without_metadata(&self, plan: &StorePlan) -> bool {
        plan.attr.kind == FileKind::Directory && self.objects.conditions().bare_markers
    }

    /// Writes a directory's marker object on an S3 server that keeps no metadata for such objects.
    /// If a marker already exists, nothing is written.
    pub(crate) async fn store_marker_without_metadata(&self, plan: &StorePlan) -> StoreOutcome {
        match self.objects.head(&plan.key).await {
            Ok(Some(found)) => to_store_outcome(Ok(found.etag)),
            Ok(None) => {
                let (bucket, none) =
                    (self.objects.bucket.with_expiry(plan.expires_s), Metadata::new());
                let put = bucket.put(&plan.key, Vec::<u8>::new(), &none, &Condition::None).await;
                to_store_outcome(self.objects.s3_health.record_result(put))
            }
            Err(e) => e.outcome_of_unsent(),
        }
    }

    /// Has S3 copy a file's existing object to the plan's key, with new metadata. The file's data
    /// is unchanged.
    pub(crate) async fn store_copy(&self, plan: &StorePlan) -> StoreOutcome {
        let Some(backing) = &plan.layout.backing else {
            return StoreOutcome::Failed("there is no object to copy".into());
        };
        let base = match self.read_base_object_info(plan, backing).await {
            Ok(Some(base)) => base,
            Ok(None) => return StoreOutcome::BaseGone,
            Err(outcome) => return outcome,
        };
        let mut metadata = attributes::metadata_of(self.cluster, &self.key, plan);
        if plan.has_foreign_metadata {
            metadata = attributes::merge_metadata(&base.metadata, metadata, plan);
        }
        // The copy has the same bytes as the source object, so it inherits the source's checksums.
        if let Some(known) = Checksums::from_metadata(&base.metadata, base.size) {
            known.write_to(&mut metadata);
        }
        let etag = Etag::new(&backing.etag);
        // This is the last step before the copy, so that another program has the least time to
        // write between the check and the copy.
        let sent = match self.checked_condition(plan).await {
            Ok(sent) => Condition::from(&sent),
            Err(outcome) => return outcome,
        };
        let bucket = match self.plan_has_enforced_condition(plan) {
            true => self.objects.bucket.clone(),
            false => match self.bucket_for_unconditional_request(&plan.key, plan.nonce).await {
                Ok(bucket) => bucket,
                Err(why) => return StoreOutcome::Failed(why),
            },
        };
        let copied =
            bucket.copy(&backing.key, Some(&etag), &plan.key, Some(&metadata), &sent).await;
        match self.objects.s3_health.record_result(copied) {
            // S3 doesn't say whether the condition on the source or on the destination failed. A
            // HEAD of the source tells.
            Err(e) if matches!(e.outcome(), StoreOutcome::ConditionFailed) => {
                match self.objects.head(&backing.key).await {
                    Ok(Some(info)) if info.etag == etag => StoreOutcome::ConditionFailed,
                    Ok(_) => StoreOutcome::BaseGone,
                    Err(e) => e.outcome_of_unsent(),
                }
            }
            result => to_store_outcome(result),
        }
    }

    /// Builds the PUT of one small file, and returns it with the primary of the file's only stripe.
    pub(crate) async fn build_put_request(
        &self,
        plan: &StorePlan,
        map: &ClusterMap,
    ) -> Result<(CoreRef, PutObject), StoreOutcome> {
        let Some(core) = cores::primary_of_stripe(map, plan.inode, StripeIndex(0)) else {
            self.request_data_nodes();
            return Err(StoreOutcome::Failed("no data node holds the file's group".into()));
        };
        let metadata = self.metadata_of(plan).await?;
        let condition = self.checked_condition(plan).await?;
        Ok((
            core,
            PutObject {
                inode: plan.inode,
                generation: plan.generation,
                grant: self.read_grant_for_plan(plan, map),
                key: plan.key.clone(),
                size: plan.attr.size,
                metadata: metadata.into_iter().collect(),
                condition,
                expires_s: plan.expires_s,
            },
        ))
    }

    /// Has a core upload a batch of small files. Returns one outcome per item. `None`: the node
    /// reported no outcomes, and may have executed the request wholly or in part.
    pub(crate) async fn put_batch(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        items: Vec<PutObject>,
    ) -> Option<Vec<StoreOutcome>> {
        let n = items.len();
        let request = Control::PutObjects(items);
        match self.nodes.cores.call_for_upload(map, core, &request).await {
            Ok(ControlReply::Stored(outcomes)) if outcomes.len() == n => Some(outcomes),
            Ok(other) => {
                let why = cores::unexpected_reply(core, &other).to_string();
                tracing::error!(error = why, "uploading a batch: unexpected reply");
                None
            }
            Err(cores::CoreError::Call { source, .. }) if source.may_have_happened() => None,
            Err(e) => Some(vec![StoreOutcome::Failed(e.to_string()); n]),
        }
    }

    /// Writes an object as a multipart upload. Data nodes upload the dirty parts, and S3 copies the
    /// unchanged parts. Content that is in the metadata is sent by the leader, as one part.
    pub(crate) async fn store_multipart(
        &self,
        plan: &StorePlan,
        sealed: &SealResult,
        map: &ClusterMap,
    ) -> StoreOutcome {
        let upload = async { self.begin_upload(&plan.key, &self.metadata_of(plan).await?).await };
        let upload = match upload.await {
            Ok(upload) => upload,
            Err(outcome) => return outcome,
        };
        let ready = async {
            // Checks that this attempt hasn't been given up. The multipart upload is in the Raft
            // log by now, so a leader that gives the attempt up after this check will abort the
            // upload.
            self.confirm_attempt_is_current(&plan.key, plan.nonce)
                .await
                .map_err(StoreOutcome::Failed)?;
            let parts = self.upload_parts(&ObjectSource::new(plan, sealed, map), &upload).await?;
            Ok((parts, Condition::from(&self.checked_condition(plan).await?)))
        };
        let ((parts, sums), sent) = match ready.await {
            Ok(ready) => ready,
            Err(outcome) => {
                self.end_upload(upload, false).await;
                return outcome;
            }
        };
        let bucket = &self.objects.bucket;
        let completed = {
            let request = bucket.complete_multipart(&plan.key, &upload.id, &parts, &sent);
            let mut request = std::pin::pin!(request);
            // S3 may need minutes to complete a large object, so progress is reported while we
            // wait. The loop ends because the request has a timeout of its own.
            loop {
                match tokio::time::timeout(COMPLETION_PROGRESS_INTERVAL, &mut request).await {
                    Ok(completed) => break completed,
                    Err(_) => self.count_upload_step(plan),
                }
            }
        };
        let outcome = to_store_outcome(self.objects.s3_health.record_result(completed));
        let StoreOutcome::Stored { etag, .. } = &outcome else {
            // Aborting the upload makes a CompleteMultipartUpload that is still in flight fail.
            // After the abort, a HEAD of the key shows for certain whether the upload had
            // completed.
            let fenced = self.end_upload(upload, false).await;
            let is_known = fenced && outcome == StoreOutcome::Ambiguous;
            return if is_known { StoreOutcome::ConditionFailed } else { outcome };
        };
        self.end_upload(upload, true).await;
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
    pub(super) fn count_upload_step(&self, plan: &StorePlan) {
        if self.flushes.failures.get(&plan.inode).is_none() {
            count(&self.counts.upload_steps);
        }
    }

    /// Returns the certain outcome of an upload, which it looks up in S3 if `outcome` is ambiguous.
    /// Also returns whether S3 may still apply the request later. If S3 refuses the lookup,
    /// `outcome` is set to that refusal.
    pub(crate) async fn resolve_outcome(
        &self,
        plan: &StorePlan,
        outcome: &mut StoreOutcome,
    ) -> (AttemptResult, bool) {
        let length = object_length_of(plan);
        if let Some(result) = AttemptResult::from_outcome(outcome, length) {
            if matches!(result, AttemptResult::Stored { .. }) && length <= STRIPE_BYTES {
                self.delete_old_checksums(&plan.key, &plan.condition).await;
            }
            return (result, false);
        }
        let lost = *outcome == StoreOutcome::Ambiguous;
        count(&self.counts.uncertain_uploads);
        let attempt = UnresolvedUpload {
            key: &plan.key,
            nonces: &[plan.nonce],
            length,
            condition: &plan.condition,
            was_refused: !lost,
        };
        let result = match self.look_up_outcome(&attempt).await {
            Ok(result) => result,
            Err(FsError::S3Refused(why)) if !lost => {
                let why = format!("its key has an object that can't be read: {why}");
                *outcome = StoreOutcome::Refused(why.clone());
                AttemptResult::Failed(why)
            }
            Err(e) => {
                tracing::debug!(key = plan.key, error = %e, "looking up a request in doubt failed");
                AttemptResult::Ambiguous
            }
        };
        let landed = matches!(result, AttemptResult::Stored { .. });
        if lost && !landed && !self.plan_has_enforced_condition(plan) {
            return (AttemptResult::Ambiguous, true);
        }
        (result, lost && !landed)
    }

    /// Deletes the separately stored checksums of an object that was replaced or deleted. Only
    /// objects from multipart uploads have such checksums.
    pub(crate) async fn delete_old_checksums(&self, key: &str, had: &PutCondition) {
        if let PutCondition::IfMatch(etag) = had
            && Etag::new(etag).is_of_parts()
            && let Err(e) = self.objects.bucket.delete_checksums(key).await
        {
            tracing::debug!(error = %e, "checksums of a deleted object were not deleted");
        }
    }

    /// Finds out what became of the S3 object with a file's clean bytes, after a flush didn't find
    /// that object, and commits the finding.
    pub(crate) async fn check_base_object(&self, plan: &StorePlan) -> FsResult<()> {
        let Some(base) = &plan.layout.backing else { return Ok(()) };
        let info = self
            .objects
            .head_known_object(&base.key)
            .await
            .map_err(|e| crate::bucket::fs_error(&e))?;
        let found = match info {
            None => BaseKeyContent::Gone,
            Some(info) if info.etag.as_str() == base.etag => return Ok(()),
            Some(info) => match self.find_abandoned_write(&base.key, &info)? {
                Some(found) => BaseKeyContent::LateObject(found),
                None => BaseKeyContent::Foreign(
                    attributes::describe_foreign_object(&self.objects.bucket, &base.key, &info)
                        .await?,
                ),
            },
        };
        tracing::info!(key = base.key, "another program changed the base object of a dirty file");
        let (inode, key, etag) = (plan.inode, base.key.clone(), base.etag.clone());
        let change = BaseChange { inode, key, etag, found };
        self.submit_internal(Command::BaseChanged(vec![change])).await.map(drop)
    }

    /// Finds out with a HEAD what happened to an upload.
    pub(crate) async fn look_up_outcome(
        &self,
        attempt: &UnresolvedUpload<'_>,
    ) -> FsResult<AttemptResult> {
        let found =
            self.objects.head(attempt.key).await.map_err(|e| crate::bucket::fs_error(&e))?;
        let not_done = |why: &str| {
            // A refused request had no effect. A lost one may still be in flight.
            if attempt.was_refused {
                AttemptResult::Failed(why.to_owned())
            } else {
                AttemptResult::Ambiguous
            }
        };
        let Some(info) = found else {
            return Ok(match attempt.condition {
                PutCondition::IfMatch(_) => AttemptResult::Missing,
                _ => not_done("the key was in use, and is free now"),
            });
        };
        let etag = info.etag.as_str().to_owned();
        // Another program's marker may have a body of any length.
        let is_whole = info.size == attempt.length || attempt.key.ends_with('/');
        if attributes::is_object_of_attempt(self.cluster, &info, attempt.nonces) && is_whole {
            return Ok(AttemptResult::Stored { etag, length: info.size });
        }
        if matches!(attempt.condition, PutCondition::IfMatch(e) if *e == etag) {
            return Ok(not_done("the object is unchanged"));
        }
        if let Some(found) = self.find_abandoned_write(attempt.key, &info)? {
            return Ok(AttemptResult::LateObject(found));
        }
        let object =
            attributes::describe_foreign_object(&self.objects.bucket, attempt.key, &info).await?;
        Ok(AttemptResult::Foreign(object))
    }

    /// Checks whether an object was written by a late S3 request that this cluster had given up,
    /// and if so describes the object. Ebbtide's tag in the metadata is no proof, because copies by
    /// other programs carry the tag, too. The tag's nonce must be one that was given up for this
    /// key.
    pub(crate) fn find_abandoned_write(
        &self,
        key: &str,
        info: &ObjectInfo,
    ) -> FsResult<Option<LateObject>> {
        let Some(tag) = ebb_bucket::EbbTag::from_metadata(&info.metadata) else { return Ok(None) };
        if tag.cluster != self.cluster.0 {
            return Ok(None);
        }
        let ours =
            self.voter.peek(|_, r| r.is_dangling_request(key, tag.nonce)).map_err(fs_error)??;
        Ok(ours.then(|| LateObject {
            nonce: tag.nonce,
            etag: info.etag.as_str().to_owned(),
            length: info.size,
        }))
    }

    /// Sets the flag that asks the controller to start data nodes, because a flush needs a
    /// placement group that has no node.
    pub(crate) fn request_data_nodes(&self) {
        self.nodes.is_node_start_requested.store(true, std::sync::atomic::Ordering::Release);
    }
}

/// An upload whose outcome must be looked up in S3.
pub(crate) struct UnresolvedUpload<'a> {
    pub(crate) key: &'a str,
    pub(crate) nonces: &'a [u128],
    pub(crate) length: u64,
    pub(crate) condition: &'a PutCondition,
    /// S3 definitely refused the request, so the request can't take effect later.
    pub(crate) was_refused: bool,
}
