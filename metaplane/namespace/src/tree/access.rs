//! Operations that a cluster refuses because it may not change the bucket in that way: all changes
//! in a read-only cluster (PROTOCOL R105), and deletes without the right to them (R106).

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::tables::{INODE_BY_S3_KEY_TABLE, S3_KEY_STATE_TABLE, key};
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::job::TmpfileDestination;
use ebb_metaplane_protocol::touches::OpEffects;
use ebb_metaplane_protocol::{FsError, FsResult, Op};

impl StateReader<'_> {
    /// Whether the cluster is read-only, so that only files of jobs can be changed.
    pub fn is_cluster_read_only(&self) -> FsResult<bool> {
        Ok(self.counter(StateCounter::ReadOnly)? != 0)
    }

    /// Refuses changes outside of jobs, if the cluster is read-only.
    pub(crate) fn check_writable(&self, session: SessionId, op: &Op) -> FsResult<()> {
        if self.is_cluster_read_only()? && self.would_op_modify_bucket(session, op)? {
            return Err(FsError::ReadOnly);
        }
        Ok(())
    }

    /// Whether an operation changes something outside of jobs.
    pub fn would_op_modify_bucket(&self, session: SessionId, op: &Op) -> FsResult<bool> {
        let touches = op.effects();
        let changed: Vec<InodeId> = match op {
            Op::BeginJob { .. } => Vec::new(),
            Op::CreateTmpfile { purpose: TmpfileDestination::Bucket, .. } => return Ok(true),
            // A mkdir of an existing name must get EEXIST and not EROFS, as in Linux: `mkdir -p`
            // relies on that.
            Op::Mkdir { parent, name, .. } if self.entry(*parent, name)?.is_some() => Vec::new(),
            Op::Append { inode, .. } => vec![*inode],
            Op::Regrant { handle, write: true, .. } => {
                Vec::from_iter(self.handle(session, *handle)?.map(|handle| handle.inode))
            }
            _ => {
                let inode = touches.target_inode.filter(|_| touches.may_change_attrs);
                touches.affected_names().map(|place| place.dir).chain(inode).collect()
            }
        };
        for inode in changed {
            // Ignore an inode that this shard doesn't have: the operation itself returns the right
            // error for it.
            if self.find_inode(inode)?.is_some_and(|n| !n.is_in_job_dir()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether an operation would require a delete in S3: it removes or renames a name that has an
    /// object, or renames a directory with objects below it.
    pub fn would_op_delete_s3_object(&self, touches: &OpEffects<'_>) -> bool {
        let named = touches
            .removed_name
            .map(|place| self.load_entry_nofollow_hard_link(place.dir, place.name));
        let Some(Ok(n)) = named else { return false };
        // An inode without a backing object may still have an object at its key: one that is being
        // uploaded, or that of a file it replaced. The key then has a state record.
        let has_record = |s3_key: String| matches!(self.s3_key_state(&s3_key), Ok(Some(_)));
        let is_stored = n.layout.backing_object.is_some()
            || self.s3_key_of_inode(&n).is_ok_and(|s3_key| s3_key.is_some_and(has_record));
        let has_objects_below = || {
            let Some(dir) = &n.dir else { return false };
            let Ok(prefix) = self.s3_prefix_of_dir(n.id) else { return false };
            let has = |table| self.has_key_with_prefix(&key(table, &[prefix.as_bytes()]));
            dir.unlisted_dir_count > 0 || has(INODE_BY_S3_KEY_TABLE) || has(S3_KEY_STATE_TABLE)
        };
        !n.is_in_job_dir() && (is_stored || touches.is_rename() && has_objects_below())
    }
}
