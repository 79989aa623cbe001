//! Checks for operations that need a change of the S3 bucket which the cluster isn't allowed to
//! make. All changes of a read-only bucket are refused (PROTOCOL R105). A cluster without
//! permission to delete objects refuses operations that need a delete (R106).

use crate::StateReader;
use crate::state::counters::StateCounter;
use ebb_dataplane_protocol::{BucketId, InodeId, SessionId};
use ebb_metaplane_protocol::job::TmpfileTargetDirKind;
use ebb_metaplane_protocol::touches::OpEffects;
use ebb_metaplane_protocol::{FsError, FsResult, Op};

impl StateReader<'_> {
    /// Whether the cluster is read-only. Clients can then change only the temporary files below
    /// `.ebb/jobs`, which aren't stored under their paths in the bucket.
    pub fn is_cluster_read_only(&self) -> FsResult<bool> {
        Ok(self.counter(StateCounter::ReadOnly)? != 0)
    }

    /// Fails with EROFS if the operation would change a bucket that is read-only, or is being
    /// removed. Changes of temporary files below `.ebb/jobs` are allowed. During a removal, a
    /// session may also finish a file that it has open for writing (R242).
    pub(crate) fn check_writable(&self, session: SessionId, op: &Op) -> FsResult<()> {
        for (bucket, inode) in self.buckets_and_inodes_changed_by_op(session, op)? {
            if let Err(refusal) = self.check_bucket_takes_changes(bucket)
                && !(self.is_open_for_writing(inode)? && self.is_open_by_session(session, inode))
            {
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// Returns the files and directories that an operation changes, each with the bucket in which
    /// the change is stored. Leaves out the temporary files below `.ebb/jobs`.
    pub fn buckets_and_inodes_changed_by_op(
        &self,
        session: SessionId,
        op: &Op,
    ) -> FsResult<Vec<(BucketId, InodeId)>> {
        let touches = op.effects();
        let (dirs, target): (Vec<InodeId>, Option<InodeId>) = match op {
            Op::BeginJob { .. } => return Ok(Vec::new()),
            Op::CreateTmpfile { purpose: TmpfileTargetDirKind::Bucket, dir, .. } => {
                return Ok(vec![(self.bucket_of_inode(*dir)?, *dir)]);
            }
            // A mkdir of an existing name must get EEXIST and not EROFS, as in Linux: `mkdir -p`
            // relies on that.
            Op::Mkdir { parent, name, .. } if self.entry(*parent, name)?.is_some() => {
                return Ok(Vec::new());
            }
            Op::Append { inode, .. } => (Vec::new(), Some(*inode)),
            Op::Regrant { handle, write: true, .. } => {
                (Vec::new(), self.find_open_handle(session, *handle)?.map(|handle| handle.inode))
            }
            _ => (
                touches.affected_names().map(|place| place.dir).collect(),
                touches.target_inode.filter(|_| touches.may_change_attrs),
            ),
        };
        // Skip an inode that this metadata shard doesn't have. The operation must then fail with
        // ESTALE or a redirect, and not with EROFS.
        let stored = |id| Ok::<_, FsError>(self.find_inode(id)?.filter(|n| !n.is_in_job_dir()));
        let mut changed = Vec::new();
        for dir in dirs {
            changed.extend(stored(dir)?.map(|n| (n.bucket, dir)));
        }
        if let Some(inode) = target {
            changed.extend(stored(inode)?.map(|n| (n.bucket_of_own_object(), inode)));
        }
        Ok(changed)
    }

    /// Whether an operation would require a delete in S3: it removes or renames a name that has an
    /// object, or renames a directory with objects below it.
    pub fn would_op_delete_s3_object(&self, touches: &OpEffects<'_>) -> bool {
        let named = touches
            .removed_name
            .map(|place| self.load_inode_of_raw_dir_entry(place.dir, place.name));
        let Some(Ok(n)) = named else { return false };
        // Even if the inode has no backing object, an S3 object may exist at its key: from an
        // upload in progress, or from a file that this inode replaced. In both cases the key has an
        // `S3KeyState` record.
        let has_record = |s3_key: String| matches!(self.stored_s3_key_state(&s3_key), Ok(Some(_)));
        let is_stored = n.layout.backing_object.is_some()
            || self.s3_key_of_inode(&n).is_ok_and(|s3_key| s3_key.is_some_and(has_record));
        let has_objects_below = || {
            let Some(dir) = &n.dir else { return false };
            let Ok(prefix) = self.s3_prefix_of_dir(n.id) else { return false };
            dir.s3_unlisted_dir_count > 0 || self.is_s3_prefix_in_use(&prefix)
        };
        !n.is_in_job_dir() && (is_stored || touches.is_rename() && has_objects_below())
    }
}
