//! Executes one plan of a flush against S3, and finds out its certain outcome.
//!
//! I3: a store succeeded only if S3 confirms it or the object has this attempt's nonce. Everything
//! else is looked up, and what stays in doubt stays unsettled. Data comes from the nodes that hold
//! it. The leader itself writes only markers, links and empty files. S3 copies unchanged data.

use super::Flusher;
use crate::base::{count, fs_error};
use crate::bucket::attributes;
use crate::nodes::cores;
use crate::nodes::seal::Sealed;
use ebb_dataplane_protocol::control::{
    Control, ControlReply, PutCondition, PutObject, StoreOutcome, UploadPart,
};
use ebb_dataplane_protocol::{
    Backing, ClusterMap, CoreRef, Grant, GrantMode, RUN_BYTES, RunIndex, SessionId, SignedGrant,
};
use ebb_metaplane_protocol::flush::{
    AttemptResult, BaseChange, BaseFound, KeyWork, KeyWorkKind, LeftOver, StorePlan,
};
use ebb_metaplane_protocol::{Command, FileKind, FsResult};
use ebb_s3::{
    Checksums, Condition, Conditions, Etag, Metadata, ObjectInfo, Part, S3Error, UploadId,
};
use futures::{StreamExt, TryStreamExt};
use std::time::Duration;

/// Most parts of one file in flight.
const PARTS_IN_FLIGHT: usize = 8;
/// While S3 joins the parts of an object, each such time counts as progress.
const COMPLETE_STEP: Duration = Duration::from_secs(5);
/// Attempts for one part. A repeated part replaces the first one.
const PART_ATTEMPTS: usize = 3;
/// Shortest timeout of an upload. It grows with the bytes.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The slowest upload that doesn't time out.
const UPLOAD_BYTES_PER_S: u64 = 1 << 20;

// Each line of an object's checksums covers one part.
const _: () = assert!(RUN_BYTES == ebb_s3::SUMMED_PART_BYTES);

/// The timeout of a call that uploads this many bytes.
pub(crate) fn upload_timeout(bytes: u64) -> Duration {
    UPLOAD_TIMEOUT + Duration::from_secs(bytes / UPLOAD_BYTES_PER_S)
}

/// How a plan is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// A PUT by the leader: a marker, a link, or an empty file.
    Own,
    /// A server-side copy with new metadata.
    Copy,
    /// One PUT by the node that holds the run.
    Put,
    /// A multipart upload.
    Multipart,
}

/// Chooses how to execute a plan.
pub(crate) fn way(plan: &StorePlan) -> Way {
    let size = plan.attr.size;
    if plan.attr.kind == FileKind::Directory && plan.foreign {
        // Another program's marker may have a body.
        Way::Copy
    } else if plan.in_parts {
        Way::Multipart
    } else if plan.attr.kind != FileKind::File || size == 0 {
        Way::Own
    } else if !plan.has_data && plan.view.backing.is_some() {
        // Larger objects always have parts. So it is known where their checksums are.
        if size <= RUN_BYTES { Way::Copy } else { Way::Multipart }
    } else if size <= RUN_BYTES {
        Way::Put
    } else {
        Way::Multipart
    }
}

/// The conditions that S3 supports for an operation.
#[derive(Clone, Copy, Debug)]
struct Honours {
    if_absent: bool,
    if_match: bool,
}

fn outcome(result: Result<Etag, S3Error>) -> StoreOutcome {
    match result {
        Ok(etag) => StoreOutcome::Stored { etag: etag.as_str().to_owned(), crcs: Vec::new() },
        Err(e) => e.outcome(),
    }
}

/// The size of the object that a plan makes.
pub(crate) fn length_of(plan: &StorePlan) -> u64 {
    match plan.attr.kind {
        FileKind::File => plan.attr.size,
        FileKind::Directory | FileKind::HardLink => 0,
        _ => plan.target.as_ref().map_or(0, |t| t.len() as u64),
    }
}

impl Flusher {
    /// A read-mode grant with the plan's view.
    pub(crate) fn plan_grant(&self, plan: &StorePlan, map: &ClusterMap) -> SignedGrant {
        let grant = Grant {
            cluster: self.cluster,
            inode: plan.inode,
            mode: GrantMode::Read,
            generation: plan.generation,
            session: SessionId(0),
            view: plan.view.clone(),
            least_map_version: map.version,
            alloc_limit: plan.attr.size,
        };
        SignedGrant::sign(&grant, &self.key)
    }

    /// The condition to send. If the server doesn't support it, the object is checked first, and a
    /// mismatch returns an error.
    async fn guard(
        &self,
        plan: &StorePlan,
        honours: Honours,
    ) -> Result<PutCondition, StoreOutcome> {
        let honoured = match &plan.condition {
            PutCondition::None => true,
            PutCondition::IfAbsent => honours.if_absent,
            PutCondition::IfMatch(_) => honours.if_match,
        };
        if honoured {
            return Ok(plan.condition.clone());
        }
        let found = match self.objects.head(&plan.key).await {
            Ok(found) => found,
            Err(e) => return Err(StoreOutcome::Failed(e.to_string())),
        };
        let holds = match (&plan.condition, &found) {
            (PutCondition::IfAbsent, None) => true,
            (PutCondition::IfMatch(etag), Some(info)) => info.etag.as_str() == etag,
            _ => false,
        };
        if holds { Ok(PutCondition::None) } else { Err(StoreOutcome::ConditionFailed) }
    }

    fn put_honours(&self) -> Honours {
        let c = self.objects.conditions();
        Honours { if_absent: c.put_if_absent, if_match: c.put_if_match }
    }

    /// The object with a plan's clean bytes. Includes its tags and grants if another program wrote
    /// it. `None`: it was replaced or removed.
    async fn base_of(
        &self,
        plan: &StorePlan,
        base: &Backing,
    ) -> Result<Option<ObjectInfo>, StoreOutcome> {
        let more = async {
            match plan.foreign {
                true => self.objects.bucket.tags_and_grants(&base.key).await,
                false => Ok(Metadata::new()),
            }
        };
        let (info, more) = tokio::join!(self.objects.head(&base.key), more);
        let failed = |e: S3Error| StoreOutcome::Failed(e.to_string());
        let (info, more) = (info.map_err(failed)?, more.map_err(failed)?);
        Ok(info.filter(|info| info.etag.as_str() == base.etag).map(|mut info| {
            info.metadata.extend(more);
            info
        }))
    }

    /// The metadata of a plan's object, including that of other programs.
    async fn metadata_of(&self, plan: &StorePlan) -> Result<Metadata, StoreOutcome> {
        let ours = attributes::metadata_of(self.cluster, &self.key, plan);
        let Some(base) = plan.view.backing.as_ref().filter(|_| plan.foreign) else {
            return Ok(ours);
        };
        Ok(match self.base_of(plan, base).await? {
            Some(info) => attributes::joined(&info.metadata, ours, plan),
            // The store will notice that the object is gone.
            None => ours,
        })
    }

    /// Stores an object whose body the leader has.
    pub(crate) async fn store_own(&self, plan: &StorePlan) -> StoreOutcome {
        let sent = match self.guard(plan, self.put_honours()).await {
            Ok(sent) => sent,
            Err(outcome) => return outcome,
        };
        let body = plan.target.clone().unwrap_or_default();
        let metadata = match self.metadata_of(plan).await {
            Ok(metadata) => metadata,
            Err(outcome) => return outcome,
        };
        let put =
            self.objects.bucket.put(&plan.key, body, &metadata, &Condition::from(&sent)).await;
        outcome(self.objects.health.note(put))
    }

    /// Copies the clean object, with new metadata.
    pub(crate) async fn store_copy(&self, plan: &StorePlan) -> StoreOutcome {
        let Some(backing) = &plan.view.backing else {
            return StoreOutcome::Failed("there is no object to copy".into());
        };
        let c = self.objects.conditions();
        let honours = Honours { if_absent: c.copy_if_absent, if_match: c.copy_if_match };
        let sent = match self.guard(plan, honours).await {
            Ok(sent) => sent,
            Err(outcome) => return outcome,
        };
        let base = match self.base_of(plan, backing).await {
            Ok(Some(base)) => base,
            Ok(None) => return StoreOutcome::BaseGone,
            Err(outcome) => return outcome,
        };
        let mut metadata = attributes::metadata_of(self.cluster, &self.key, plan);
        if plan.foreign {
            metadata = attributes::joined(&base.metadata, metadata, plan);
        }
        // The bytes are the same, so their checksums are, too.
        if let Some(known) = Checksums::from_metadata(&base.metadata, base.size) {
            known.write_to(&mut metadata);
        }
        let etag = Etag::new(&backing.etag);
        let copied = self
            .objects
            .bucket
            .copy(&backing.key, Some(&etag), &plan.key, Some(&metadata), &Condition::from(&sent))
            .await;
        match self.objects.health.note(copied) {
            // S3 doesn't say which of the two conditions failed.
            Err(e) if matches!(e.outcome(), StoreOutcome::ConditionFailed) => {
                match self.objects.head(&backing.key).await {
                    Ok(Some(info)) if info.etag == etag => StoreOutcome::ConditionFailed,
                    Ok(_) => StoreOutcome::BaseGone,
                    Err(e) => StoreOutcome::Failed(e.to_string()),
                }
            }
            result => outcome(result),
        }
    }

    /// The item for one small file, and the core that has its run.
    pub(crate) async fn put_item(
        &self,
        plan: &StorePlan,
        map: &ClusterMap,
    ) -> Result<(CoreRef, PutObject), StoreOutcome> {
        let Some(core) = cores::primary_of_run(map, plan.inode, RunIndex(0)) else {
            self.want_nodes();
            return Err(StoreOutcome::Failed("no data node holds the file's group".into()));
        };
        let metadata = self.metadata_of(plan).await?;
        let condition = self.guard(plan, self.put_honours()).await?;
        Ok((
            core,
            PutObject {
                inode: plan.inode,
                generation: plan.generation,
                grant: self.plan_grant(plan, map),
                key: plan.key.clone(),
                size: plan.attr.size,
                metadata: metadata.into_iter().collect(),
                condition,
            },
        ))
    }

    /// Uploads a batch of small files. Returns one outcome per item.
    pub(crate) async fn put_batch(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        items: Vec<PutObject>,
    ) -> Vec<StoreOutcome> {
        let bytes = items.iter().map(|i| i.size).sum();
        let n = items.len();
        let request = Control::PutObjects(items);
        match self.nodes.cores.call(map, core, &request, upload_timeout(bytes)).await {
            Ok(ControlReply::Stored(outcomes)) if outcomes.len() == n => outcomes,
            Ok(other) => {
                let why = cores::unexpected(core, &other).to_string();
                tracing::error!(error = why, "uploading a batch: unexpected reply");
                vec![StoreOutcome::Ambiguous; n]
            }
            // The request may have been executed, wholly or in part.
            Err(cores::CoreError::Call { source, .. }) if source.may_have_happened() => {
                vec![StoreOutcome::Ambiguous; n]
            }
            Err(e) => vec![StoreOutcome::Failed(e.to_string()); n],
        }
    }

    /// Stores an object in parts. Nodes upload dirty parts, and S3 copies unchanged ones. An object
    /// whose body the leader has gets one part.
    pub(crate) async fn store_multipart(
        &self,
        plan: &StorePlan,
        sealed: &Sealed,
        map: &ClusterMap,
    ) -> StoreOutcome {
        let c = self.objects.conditions();
        let honours = Honours { if_absent: c.complete_if_absent, if_match: c.complete_if_match };
        let metadata = match self.metadata_of(plan).await {
            Ok(metadata) => metadata,
            Err(outcome) => return outcome,
        };
        let created = self.objects.bucket.create_multipart(&plan.key, &metadata).await;
        let upload = match self.objects.health.note(created) {
            Ok(upload) => upload,
            // An upload that was created without a reply is swept at the next start.
            Err(e) => return StoreOutcome::Failed(e.to_string()),
        };
        let parts = match self.upload_parts(plan, sealed, map, &upload).await {
            Ok(parts) => parts,
            Err(failed) => {
                self.abort(&plan.key, &upload).await;
                return failed;
            }
        };
        let sent = match self.guard(plan, honours).await {
            Ok(sent) => sent,
            Err(outcome) => {
                self.abort(&plan.key, &upload).await;
                return outcome;
            }
        };
        let completed = {
            let sent = Condition::from(&sent);
            let mut request = std::pin::pin!(
                self.objects.bucket.complete_multipart(&plan.key, &upload, &parts, &sent)
            );
            // S3 may need minutes for a large object. The request has a timeout of its own.
            loop {
                match tokio::time::timeout(COMPLETE_STEP, &mut request).await {
                    Ok(completed) => break completed,
                    Err(_) => self.note_progress(plan),
                }
            }
        };
        let outcome = outcome(self.objects.health.note(completed));
        if let StoreOutcome::Stored { etag, .. } = &outcome {
            if plan.attr.size > RUN_BYTES {
                let crcs: Vec<_> = parts.into_iter().map(|p| p.crcs).collect();
                let (etag, size) = (Etag::new(etag), plan.attr.size);
                let put = self.objects.bucket.put_sums(&plan.key, &etag, size, &crcs).await;
                if let Err(e) = put {
                    tracing::warn!(error = %e, "an object's checksums were not stored; reads of it are unchecked");
                }
            }
            return outcome;
        }
        // The abort fences a Complete that may still be in flight: it will find no upload. The key
        // shows whether the Complete came before.
        let fenced = self.abort(&plan.key, &upload).await;
        if fenced && outcome == StoreOutcome::Ambiguous {
            return StoreOutcome::ConditionFailed;
        }
        outcome
    }

    /// Keeps writers that wait for space from giving up, unless this file's last flush failed.
    fn note_progress(&self, plan: &StorePlan) {
        if self.flushes.why(plan.inode).is_none() {
            count(&self.counts.upload_steps);
        }
    }

    /// Aborts an upload. Returns `true` if it can't be completed any more.
    pub(crate) async fn abort(&self, key: &str, upload: &UploadId) -> bool {
        let aborted = self.objects.bucket.abort_multipart(key, upload).await;
        if let Err(e) = &aborted {
            tracing::warn!(error = %e, "an upload was not aborted; it is swept at the next start");
        }
        aborted.is_ok()
    }

    async fn upload_parts(
        &self,
        plan: &StorePlan,
        sealed: &Sealed,
        map: &ClusterMap,
        upload: &UploadId,
    ) -> Result<Vec<Part>, StoreOutcome> {
        let runs = RunIndex::count_for(length_of(plan)).max(1);
        let mut parts: Vec<Part> = futures::stream::iter(0..runs)
            .map(|run| self.part(plan, sealed, map, upload, RunIndex(run)))
            .buffer_unordered(PARTS_IN_FLIGHT)
            .inspect_ok(|_| self.note_progress(plan))
            .try_collect()
            .await?;
        parts.sort_by_key(|p| p.number);
        Ok(parts)
    }

    async fn part(
        &self,
        plan: &StorePlan,
        sealed: &Sealed,
        map: &ClusterMap,
        upload: &UploadId,
        run: RunIndex,
    ) -> Result<Part, StoreOutcome> {
        let (start, end) = (run.start(), (run.start() + RUN_BYTES).min(plan.attr.size));
        let number = run.0 + 1;
        let dirty = sealed.extents.iter().any(|e| e.start < end && e.end > start);
        let is_hole = !dirty && plan.view.backing.as_ref().is_none_or(|b| b.valid_bytes() <= start);
        let own = if plan.attr.kind != FileKind::File || plan.attr.size == 0 {
            Some(plan.target.clone().unwrap_or_default())
        } else {
            // On the way to zero nodes, groups without dirty data lose their node first.
            let has_no_node = cores::primary_of_run(map, plan.inode, run).is_none();
            (is_hole && has_no_node).then(|| vec![0; (end - start) as usize])
        };
        if let Some(body) = own {
            let part = self.objects.bucket.upload_part(&plan.key, upload, number, body).await;
            return self.objects.health.note(part).map_err(|e| StoreOutcome::Failed(e.to_string()));
        }
        let mut clean = plan.view.backing.as_ref().filter(|b| !dirty && end <= b.valid_bytes());
        let mut last = StoreOutcome::Failed("not tried".into());
        for _ in 0..PART_ATTEMPTS {
            let result = match clean {
                Some(b) => {
                    let base = Etag::new(&b.etag);
                    let range = (start > 0 || end < b.length).then_some(start..end);
                    let copied = self
                        .objects
                        .bucket
                        .upload_part_copy(&plan.key, upload, number, &b.key, Some(&base), range)
                        .await;
                    match copied {
                        Ok(part) => {
                            // If the base ends after this part, its last checksum covers other
                            // bytes.
                            let same = end == b.length || end == run.start() + RUN_BYTES;
                            let crcs = match same && b.length > RUN_BYTES {
                                true => {
                                    self.objects
                                        .bucket
                                        .part_sums(&b.key, &base, b.length, run.0)
                                        .await
                                }
                                false => Vec::new(),
                            };
                            StoreOutcome::Stored { etag: part.etag.as_str().to_owned(), crcs }
                        }
                        Err(e) => e.outcome(),
                    }
                }
                None => self.node_part(plan, map, upload, run, (end - start) as u32).await,
            };
            match result {
                StoreOutcome::Stored { etag, crcs } => {
                    return Ok(Part { number, etag: Etag::new(etag), crcs });
                }
                // The source object changed. The node may have the bytes in its cache.
                StoreOutcome::ConditionFailed if clean.is_some() => clean = None,
                StoreOutcome::ConditionFailed => return Err(StoreOutcome::BaseGone),
                // The run has no dirty data, so the node wasn't asked to seal it.
                StoreOutcome::NotSealed if !dirty => return Err(StoreOutcome::BaseGone),
                fatal @ (StoreOutcome::BaseGone
                | StoreOutcome::NotSealed
                | StoreOutcome::Damaged(_)) => return Err(fatal),
                StoreOutcome::Ambiguous => {
                    last = StoreOutcome::Failed("the reply to a part was lost".into());
                }
                failed @ StoreOutcome::Failed(_) => last = failed,
            }
        }
        Err(last)
    }

    pub(crate) async fn node_part(
        &self,
        plan: &StorePlan,
        map: &ClusterMap,
        upload: &UploadId,
        run: RunIndex,
        length: u32,
    ) -> StoreOutcome {
        let Some(core) = cores::primary_of_run(map, plan.inode, run) else {
            self.want_nodes();
            return StoreOutcome::Failed("no data node holds the run's group".into());
        };
        let request = Control::UploadPart(UploadPart {
            inode: plan.inode,
            generation: plan.generation,
            grant: self.plan_grant(plan, map),
            key: plan.key.clone(),
            upload_id: upload.as_str().to_owned(),
            part_number: run.0 + 1,
            run,
            length,
        });
        match self.nodes.cores.call(map, core, &request, upload_timeout(u64::from(length))).await {
            Ok(ControlReply::Part(outcome)) => outcome,
            Ok(other) => StoreOutcome::Failed(cores::unexpected(core, &other).to_string()),
            Err(e) => StoreOutcome::Failed(e.to_string()),
        }
    }

    /// The certain outcome of a store, looked up in S3 if it was in doubt. Also returns whether the
    /// request may still be applied later.
    pub(crate) async fn certain(
        &self,
        plan: &StorePlan,
        outcome: &StoreOutcome,
    ) -> (AttemptResult, bool) {
        let length = length_of(plan);
        if let Some(result) = AttemptResult::from_outcome(outcome, length) {
            if matches!(result, AttemptResult::Stored { .. }) && length <= RUN_BYTES {
                self.forget_sums(&plan.key, &plan.condition).await;
            }
            return (result, false);
        }
        let lost = *outcome == StoreOutcome::Ambiguous;
        count(&self.counts.doubts);
        let look = Look {
            key: &plan.key,
            nonces: &[plan.nonce],
            length,
            condition: &plan.condition,
            definite: !lost,
        };
        let result = match self.look(&look).await {
            Ok(result) => result,
            Err(e) => {
                tracing::debug!(key = plan.key, error = %e, "looking up a request in doubt failed");
                AttemptResult::Ambiguous
            }
        };
        let landed = matches!(result, AttemptResult::Stored { .. });
        if lost && !landed && !stores_fenced(&self.objects.conditions(), &plan.condition) {
            return (AttemptResult::Ambiguous, true);
        }
        (result, lost && !landed)
    }

    /// Deletes the checksums of a replaced or deleted object, if it had parts.
    pub(crate) async fn forget_sums(&self, key: &str, had: &PutCondition) {
        if let PutCondition::IfMatch(etag) = had
            && Etag::new(etag).is_of_parts()
            && let Err(e) = self.objects.bucket.delete_sums(key).await
        {
            tracing::debug!(error = %e, "checksums of a deleted object were not deleted");
        }
    }

    /// Checks the object with a file's clean bytes after a flush didn't find it.
    pub(crate) async fn look_at_base(&self, plan: &StorePlan) -> FsResult<()> {
        let Some(base) = &plan.view.backing else { return Ok(()) };
        let info = self.objects.head(&base.key).await.map_err(|e| crate::bucket::fs_error(&e))?;
        let found = match info {
            None => BaseFound::Gone,
            Some(info) if info.etag.as_str() == base.etag => return Ok(()),
            Some(info) => match self.left_over(&base.key, &info)? {
                Some(found) => BaseFound::LeftOver(found),
                None => BaseFound::Foreign(
                    attributes::foreign(&self.objects.bucket, &base.key, &info).await?,
                ),
            },
        };
        tracing::info!(key = base.key, "another program changed the base object of a dirty file");
        let (inode, key, etag) = (plan.inode, base.key.clone(), base.etag.clone());
        let change = BaseChange { inode, key, etag, found };
        self.submit_internal(Command::BaseChanged(vec![change])).await.map(drop)
    }

    /// Looks up in S3 what happened to a store.
    pub(crate) async fn look(&self, look: &Look<'_>) -> FsResult<AttemptResult> {
        let found = self.objects.head(look.key).await.map_err(|e| crate::bucket::fs_error(&e))?;
        let not_done = |why: &str| {
            // A refused request had no effect. A lost one may still be in flight.
            if look.definite {
                AttemptResult::Failed(why.to_owned())
            } else {
                AttemptResult::Ambiguous
            }
        };
        let Some(info) = found else {
            return Ok(match look.condition {
                PutCondition::IfMatch(_) => AttemptResult::Missing,
                _ => not_done("the key was in use, and is free now"),
            });
        };
        let etag = info.etag.as_str().to_owned();
        // Another program's marker may have a body of any length.
        let is_whole = info.size == look.length || look.key.ends_with('/');
        if attributes::is_ours(self.cluster, &info, look.nonces) && is_whole {
            return Ok(AttemptResult::Stored { etag, length: info.size });
        }
        if matches!(look.condition, PutCondition::IfMatch(e) if *e == etag) {
            return Ok(not_done("the object is unchanged"));
        }
        if let Some(found) = self.left_over(look.key, &info)? {
            return Ok(AttemptResult::LeftOver(found));
        }
        let object = attributes::foreign(&self.objects.bucket, look.key, &info).await?;
        Ok(AttemptResult::Foreign(object))
    }

    /// Whether an object comes from a late request that was given up. Copies by other programs
    /// carry Ebbtide's tag, too: only a nonce that was given up for this key is proof.
    pub(crate) fn left_over(&self, key: &str, info: &ObjectInfo) -> FsResult<Option<LeftOver>> {
        let Some(tag) = ebb_s3::EbbTag::from_metadata(&info.metadata) else { return Ok(None) };
        if tag.cluster != self.cluster.0 {
            return Ok(None);
        }
        let ours = self.voter.peek(|_, r| r.is_given_up(key, tag.nonce)).map_err(fs_error)??;
        Ok(ours.then(|| LeftOver {
            nonce: tag.nonce,
            etag: info.etag.as_str().to_owned(),
            length: info.size,
        }))
    }

    /// Asks the controller for data nodes: some data is needed that no node holds.
    pub(crate) fn want_nodes(&self) {
        self.nodes.wake_wanted.store(true, std::sync::atomic::Ordering::Release);
    }
}

/// Whether all ways to store support a condition, so that a late request is refused.
fn stores_fenced(c: &Conditions, condition: &PutCondition) -> bool {
    match condition {
        PutCondition::None => false,
        PutCondition::IfAbsent => c.put_if_absent && c.complete_if_absent && c.copy_if_absent,
        PutCondition::IfMatch(_) => c.put_if_match && c.complete_if_match && c.copy_if_match,
    }
}

/// The same for a request in doubt.
pub(crate) fn is_fenced(c: &Conditions, w: &KeyWork) -> bool {
    match &w.kind {
        KeyWorkKind::Resolve { inode: None, .. } => c.delete_if_match,
        _ => stores_fenced(c, &w.condition),
    }
}

/// A store whose outcome is looked up.
pub(crate) struct Look<'a> {
    pub(crate) key: &'a str,
    pub(crate) nonces: &'a [u128],
    pub(crate) length: u64,
    pub(crate) condition: &'a PutCondition,
    /// The server refused it: it can't be applied later.
    pub(crate) definite: bool,
}
