//! Refuses, at the call, the changes that couldn't be uploaded: names that the store never takes,
//! changes in a bucket that another cluster has taken, and new data in a share that is full
//! (PROTOCOL R240, R243, R258).

use crate::bucket::open::AddedBucketOwnership;
use crate::bucket::owner::BUCKET_LOST_MESSAGE;
use crate::flush::stuck::ReasonByShare;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::{BucketId, InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Op};
use ebb_namespace::StateReader;
use std::sync::atomic::Ordering;

/// The places that take no new changes at one moment.
pub(super) struct Refusals {
    /// The buckets that another cluster has taken.
    lost_buckets: Vec<BucketId>,
    full_shares: ReasonByShare,
}

impl Refusals {
    pub(super) fn is_empty(&self) -> bool {
        self.lost_buckets.is_empty() && self.full_shares.0.is_empty()
    }

    /// Whether a create in `dir` is refused.
    pub(super) fn applies_to_dir(&self, r: StateReader<'_>, dir: InodeId) -> bool {
        if self.is_empty() {
            return false;
        }
        let Ok((attr, _)) = r.attr_and_is_incomplete(dir) else { return false };
        let Ok(bucket) = r.bucket_of_inode(dir) else { return false };
        let volume = r.volume_of_inode(dir).unwrap_or(attr.volume);
        !attr.is_in_job_dir
            && (self.lost_buckets.contains(&bucket)
                || self.full_shares.reason_for(bucket, volume).is_some())
    }
}

impl MetadataShardService {
    /// Fails with EINVAL if the store never takes the key of a new name. This isn't in the state
    /// machine, because it depends on the store. The names in jobs have no keys. `moved` is the
    /// inode that a rename takes to `place`.
    pub(super) fn check_store_takes_name(
        &self,
        op: &Op,
        place: Option<NameInDir<'_>>,
        moved: Option<InodeId>,
    ) -> FsResult<()> {
        let Some(NameInDir { dir, name }) = place else { return Ok(()) };
        let key = self.bucket_manager.read_state(|r| {
            let is_in_job_dir = r.attr_and_is_incomplete(dir)?.0.is_in_job_dir;
            let is_dir = match moved {
                Some(inode) => r
                    .attr_and_is_incomplete(inode)
                    .is_ok_and(|(attr, _)| attr.kind == FileKind::Directory),
                None => matches!(op, Op::Mkdir { .. } | Op::MkdirWithoutMarker { .. }),
            };
            let (file_key, dir_key) = r.file_and_dir_s3_keys(dir, name)?;
            Ok((!is_in_job_dir).then_some(if is_dir { dir_key } else { file_key }))
        });
        // The operation's command meets and reports the same error.
        let Ok(Some(key)) = key else { return Ok(()) };
        let checked = self.bucket_manager.bucket_of(&key).check_new_key(&key);
        checked.map_err(|refusal| FsError::Invalid(refusal.message))
    }

    /// Refuses an operation that would make new changes in a place which can't take them.
    pub(super) fn check_buckets_take_new_changes(
        &self,
        session: SessionId,
        op: &Op,
    ) -> FsResult<()> {
        let (manager, touches) = (&self.bucket_manager, op.effects());
        let is_create_or_open = touches.needs_metadata_space || touches.needs_file_revalidation;
        let is_any_share_full = !self.flusher.share_states().full.0.is_empty();
        let may_be_refused = is_any_share_full
            || manager.ownership.is_lost()
            || manager.has_added_buckets.load(Ordering::Relaxed);
        if !may_be_refused || !(is_create_or_open || op.may_return_write_grant()) {
            return Ok(());
        }
        let changed = manager.read_state(|r| r.buckets_and_inodes_changed_by_op(session, op))?;
        for (bucket, inode) in changed {
            // Files that are already open keep working, so that their data can be copied out.
            if is_create_or_open && let Some(why) = self.why_bucket_is_lost(bucket) {
                return Err(FsError::NotPermitted(why));
            }
            if is_any_share_full {
                let volume = manager.read_state(|r| r.volume_of_inode(inode));
                let volume = volume.unwrap_or(VolumeId::NONE);
                if let Some(why) = self.flusher.share_states().full.reason_for(bucket, volume) {
                    return Err(FsError::S3Unavailable(why.clone()));
                }
            }
        }
        Ok(())
    }

    pub(super) fn current_refusals(&self) -> Refusals {
        let mut lost_buckets =
            Vec::from_iter(self.bucket_manager.open_buckets().iter().map(|bucket| bucket.id()));
        lost_buckets.retain(|id| self.why_bucket_is_lost(*id).is_some());
        Refusals { lost_buckets, full_shares: self.flusher.share_states().full.clone() }
    }

    /// Says which cluster has taken the bucket, if one has.
    fn why_bucket_is_lost(&self, id: BucketId) -> Option<String> {
        if self.bucket_manager.ownership.is_lost() {
            return Some(BUCKET_LOST_MESSAGE.into());
        }
        match &*self.bucket_manager.bucket_by_id(id).ownership.lock() {
            AddedBucketOwnership::Lost(why) => Some(why.clone()),
            _ => None,
        }
    }
}
