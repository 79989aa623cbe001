//! Handles changes of objects that must stay as they are (PROTOCOL R270): blobs on Azure with a
//! lease or with snapshots, page blobs and append blobs.
//!
//! Such a change never waits for an operator. If it has no data, it is taken back, as by
//! `ebb revert`. A file with new data gets another name, as in a conflict with another writer.

use super::Flusher;
use super::overdue::{RecentConflict, path_has_conflict_suffix};
use super::store::outcome_of;
use crate::bucket::attributes::has_new_content;
use ebb_bucket::{Etag, Protection, S3Error, StoreKind};
use ebb_dataplane_protocol::control::{PutPrecondition, S3UploadOutcome};
use ebb_dataplane_protocol::{BackingObject, InodeId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::flush::{ObjectUploadPlan, S3MutationResult};

/// An object that is in the way of an upload.
struct Obstacle {
    key: String,
    protection: Protection,
    /// Whether the upload would replace the object. Otherwise it would move it.
    is_at_target: bool,
}

/// An upload that an object's protection has stopped.
pub(super) struct StoppedUpload {
    inode: InodeId,
    obstacle: Obstacle,
    /// The upload's key, and that of the object which it would have moved.
    keys: Vec<String>,
    /// Whether the change is taken back. Otherwise the file has data, and gets another name.
    is_reverted: bool,
}

/// Whether an upload gives only new metadata to the object at its key.
fn changes_only_metadata(plan: &ObjectUploadPlan) -> bool {
    replaces_own_object(plan) && !has_new_content(plan)
}

fn replaces_own_object(plan: &ObjectUploadPlan) -> bool {
    let base = plan.layout_before_flush.backing_object.as_ref().filter(|b| b.key == plan.key);
    base.is_some_and(|b| matches!(&plan.precondition, PutPrecondition::IfMatch(e) if *e == b.etag))
}

impl Flusher {
    /// Looks for a protected object before an upload. Returns the outcome, if the upload must not
    /// be sent in the usual way.
    pub(super) async fn settle_upload_if_protected(
        &self,
        plan: &ObjectUploadPlan,
    ) -> Option<S3UploadOutcome> {
        // Ebbtide's own objects are block blobs, and the store itself enforces a lease.
        let may_replace_other_kind = plan.has_foreign_metadata || !replaces_own_object(plan);
        let Obstacle { key, protection, is_at_target } =
            match self.find_obstacle(plan, may_replace_other_kind).await {
                Ok(obstacle) => obstacle?,
                Err(error) => return Some(error.to_outcome_before_upload_sent()),
            };
        if protection.is_kind_of_blob() && changes_only_metadata(plan) {
            return Some(outcome_of(Box::pin(self.copy_backing_object_in_s3(plan)).await));
        }
        if is_at_target || self.can_revert(plan.inode) {
            return Some(S3UploadOutcome::Refused(protection.to_string()));
        }
        // The file has new data, which must be stored. Its old object is deleted if it can be.
        if protection.is_kind_of_blob() && self.has_name(plan.inode) {
            let (path, key) = (self.path_text(plan.inode), self.key_text(&key));
            self.record_conflict(RecentConflict::notice(format!(
                "{path} becomes a block blob, because it was renamed and written: '{key}' was a \
                 page blob or an append blob"
            )));
        }
        None
    }

    /// Whether the marker of a removed or renamed directory of this file's name is still in the
    /// bucket. A folder blob has the file's own key, so the store then refuses the upload (R269).
    pub(super) fn may_wait_for_folder_blob(&self, plan: &ObjectUploadPlan) -> bool {
        let marker = format!("{}/", plan.key);
        let is_marker_left = || {
            self.bucket_manager.read_state(|r| {
                Ok(r.is_s3_object_delete_pending(&marker)?
                    || r.inode_backed_by_s3_key(&marker)?.is_some())
            })
        };
        self.bucket_of(&plan.key).config().store == StoreKind::Azure
            && plan.precondition == PutPrecondition::IfAbsent
            && is_marker_left().unwrap_or(false)
    }

    /// Finds out whether a protected object is why an upload was refused. If the file must then get
    /// another name, sets `result` as if another program had just written that object.
    pub(super) async fn explain_refused_upload(
        &self,
        plan: &ObjectUploadPlan,
        result: &mut S3MutationResult,
    ) -> Option<StoppedUpload> {
        let obstacle = self.find_obstacle(plan, true).await.ok()??;
        if obstacle.protection.is_kind_of_blob() && changes_only_metadata(plan) {
            return None;
        }
        let (is_reverted, mut keys) = (self.can_revert(plan.inode), vec![plan.key.clone()]);
        if is_reverted {
            keys.extend(self.moved_object(plan).map(|base| base.key.clone()));
        } else if obstacle.is_at_target {
            let info = self.bucket_manager.head_object(&plan.key).await.ok()??;
            let object = self.bucket_manager.foreign_object(&plan.key, &info).await.ok()?;
            *result = S3MutationResult::Foreign(object);
        } else {
            return None;
        }
        Some(StoppedUpload { inode: plan.inode, obstacle, keys, is_reverted })
    }

    /// Takes back the changes without data, and tells the user of all. The uploads' results are
    /// committed by now.
    ///
    /// The messages come first. Otherwise a call that waits for one of these changes could take it
    /// for stored.
    pub(super) async fn finish_stopped_uploads(&self, stopped: Vec<StoppedUpload>) -> FsResult<()> {
        let mut inodes = Vec::new();
        for StoppedUpload { inode, obstacle, keys, is_reverted } in stopped {
            let (path, key) = (self.path_text(inode), self.key_text(&obstacle.key));
            let why = format!("'{key}' stays as it is, because {}", obstacle.protection);
            let conflict = if is_reverted && self.can_revert(inode) {
                inodes.push(inode);
                RecentConflict::taken_back(&format!("the change of {path}: {why}"), Some(inode))
            } else if !is_reverted && path_has_conflict_suffix(inode, &path) {
                let text = format!("conflict: {why}. The changes made here are in {path}");
                RecentConflict::renamed(text, inode, false)
            } else {
                continue;
            };
            self.record_conflict(conflict.with_unchanged_keys(keys));
        }
        self.revert_changes(&inodes, &[]).await
    }

    /// Gives up deletes that have failed because their objects are protected. Here too, the
    /// messages come first.
    pub(super) async fn take_back_deletes(&self, refused: Vec<(String, S3Error)>) -> FsResult<()> {
        let mut keys = Vec::new();
        for (key, error) in refused {
            // A new file may have taken the key meanwhile.
            if self.bucket_manager.read_state(|r| r.is_s3_object_delete_pending(&key))? {
                let text = format!("the removal of '{}': {}", self.key_text(&key), error.message);
                let conflict = RecentConflict::taken_back(&text, None);
                self.record_conflict(conflict.with_unchanged_keys(vec![key.clone()]));
                keys.push(key);
            }
        }
        self.revert_changes(&[], &keys).await
    }

    /// Asks the store about the object that an upload would move. With `asks_for_target`, first
    /// asks about the object that the upload would replace.
    async fn find_obstacle(
        &self,
        plan: &ObjectUploadPlan,
        asks_for_target: bool,
    ) -> Result<Option<Obstacle>, S3Error> {
        if !self.bucket_of(&plan.key).config().store.can_protect_objects() {
            return Ok(None);
        }
        let target = match &plan.precondition {
            PutPrecondition::IfMatch(etag) if asks_for_target => Some((&plan.key, etag, true)),
            _ => None,
        };
        let source = self.moved_object(plan).map(|base| (&base.key, &base.etag, false));
        for (key, etag, is_at_target) in [target, source].into_iter().flatten() {
            let (bucket, etag) = (self.bucket_of(key), Etag::new(etag));
            if let Some(protection) = bucket.protection(key, &etag, !is_at_target).await? {
                return Ok(Some(Obstacle { key: key.clone(), protection, is_at_target }));
            }
        }
        Ok(None)
    }

    /// Returns the object that is deleted after this upload. A hard link or a file in a conflict
    /// only reads another inode's object.
    fn moved_object<'a>(&self, plan: &'a ObjectUploadPlan) -> Option<&'a BackingObject> {
        let base =
            plan.layout_before_flush.backing_object.as_ref().filter(|b| b.key != plan.key)?;
        let owner = self.bucket_manager.read_state(|r| r.inode_backed_by_s3_key(&base.key)).ok()?;
        // After a rename between shards, only the old shard knows the owner.
        owner.is_none_or(|owner| owner == plan.inode).then_some(base)
    }

    fn can_revert(&self, inode: InodeId) -> bool {
        self.pending_s3_change_of_inode(inode).is_some_and(|change| change.can_revert)
    }

    fn has_name(&self, inode: InodeId) -> bool {
        self.pending_s3_change_of_inode(inode).is_some_and(|change| change.target_s3_key.is_some())
    }
}
