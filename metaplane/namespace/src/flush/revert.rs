//! Takes back a rename, a delete or an attribute change for which S3 keeps refusing the request
//! (PROTOCOL R98). Unflushed file data is dropped only with an operator's consent (R258).
//!
//! Nothing in the bucket changes. The namespace forgets the change, and the leader's next
//! listing shows each object under its old key again.

use crate::StateReader;
use crate::bucket::key_state::{ExpectedObject, S3ObjectMutation};
use crate::nodes::abandon::SmallFileBytes;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::Inode;
use crate::state::tables::CommandContext;
use ebb_dataplane_protocol::{BucketId, InodeId, ProtocolChange, VolumeId};
use ebb_metaplane_protocol::flush::{ListedS3Object, OutsideChangeToS3Object};
use ebb_metaplane_protocol::{FsResult, UnixNanos};

/// Describes the unflushed change of a dirty inode, for reporting or reverting a flush that keeps
/// failing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnflushedInodeChange {
    /// When the inode became dirty.
    pub dirtied_at: UnixNanos,
    /// When the inode last changed.
    pub ctime: UnixNanos,
    /// The S3 key to which the flush must write the inode, which is the key of the inode's current
    /// path. `None` if the inode has no such key, for example because it is unlinked.
    pub target_s3_key: Option<String>,
    /// The S3 key of the object that the inode has now, if it has one.
    pub object_s3_key: Option<String>,
    /// Whether S3 already has all the file's bytes, perhaps at a temporary key.
    pub is_whole_in_s3: bool,
    /// Whether S3 has them under a name, so that the command `Revert` loses no data.
    pub can_revert: bool,
    /// The bucket of the inode's own object.
    pub bucket: BucketId,
    /// The volume that the inode is in, or [`VolumeId::NONE`].
    pub volume: VolumeId,
    /// The size in bytes, as the file's writers have reported it.
    pub size: u64,
}

fn is_whole_in_s3(n: &Inode) -> bool {
    n.nlink > 0 && (n.is_dir() || n.is_backing_object_whole() && !n.may_hold_dirty_data())
}

/// No listing finds the object of a spilled file, so a revert would lose that file.
fn can_revert_change_without_loss(n: &Inode) -> bool {
    is_whole_in_s3(n) && !n.is_spilled()
}

/// A flush renews `dirtied_at`, so a file with another time has data that nobody gave up.
fn has_data_to_drop(n: &Inode, dirtied_at: UnixNanos) -> bool {
    n.is_file()
        && n.dirtied_at == dirtied_at
        && n.flush_phase != FlushPhase::Clean
        && !n.is_in_job_dir()
        && !is_whole_in_s3(n)
}

impl StateReader<'_> {
    /// Describes an inode's unflushed change. `None`: the inode is clean, or doesn't exist.
    pub fn unflushed_change(&self, inode: InodeId) -> FsResult<Option<UnflushedInodeChange>> {
        let Some(n) = self.find_inode(inode)?.filter(|n| n.flush_phase != FlushPhase::Clean) else {
            return Ok(None);
        };
        let target_s3_key = self.s3_key_of_inode(&n)?;
        Ok(Some(UnflushedInodeChange {
            dirtied_at: n.dirtied_at,
            ctime: n.ctime,
            target_s3_key,
            object_s3_key: n.layout.backing_object.as_ref().map(|object| object.key.clone()),
            is_whole_in_s3: is_whole_in_s3(&n),
            can_revert: can_revert_change_without_loss(&n),
            bucket: n.bucket_of_own_object(),
            volume: self.volume_of(&n)?,
            size: n.size,
        }))
    }

    /// Whether `inode` is at or below `top`, and has data that `DropStuckData` would drop. A
    /// removed file counts by its last directory, and is always below the root.
    pub fn has_data_to_drop_below(
        &self,
        inode: InodeId,
        dirtied_at: UnixNanos,
        top: InodeId,
    ) -> FsResult<bool> {
        let Some(n) = self.find_inode(inode)? else { return Ok(false) };
        let is_below = inode == top
            || top == InodeId::ROOT
            || self.is_dir_in_subtree(n.parent, top) == Ok(true);
        Ok(is_below && has_data_to_drop(&n, dirtied_at))
    }

    /// Returns the object that another inode has left at the key of the new file `heir`, unless a
    /// request other than that file's upload may still change it.
    pub(crate) fn object_left_at_key(
        &self,
        s3_key: String,
        heir: InodeId,
    ) -> FsResult<Option<ListedS3Object>> {
        let Some(state) = self.stored_s3_key_state(&s3_key)? else { return Ok(None) };
        let Some((etag, size)) = state.left_object else { return Ok(None) };
        let is_free = state.in_flight_request.is_none_or(|request| {
            matches!(request.mutation, S3ObjectMutation::Store { inode, .. } if inode == heir)
        });
        Ok((is_free
            && state.expected_s3_object == ExpectedObject::Etag(etag.clone())
            && self.inode_backed_by_s3_key(&s3_key)?.is_none())
        .then_some(ListedS3Object { key: s3_key, etag, size }))
    }

    /// Whether the bytes of a renamed file are still at its old key, and another tool may have
    /// written them. A damaged record counts as no, because its flush reports it.
    pub fn has_foreign_object_at_old_key(&self, inode: InodeId) -> bool {
        let Ok(Some(n)) = self.find_inode(inode) else { return false };
        let Some(object) = n.layout.backing_object.as_ref() else { return false };
        (n.has_foreign_s3_metadata() || !n.has_loaded_s3_attrs)
            && object.valid_bytes() > 0
            && !(n.is_spilled() || n.is_backing_object_lost)
            && matches!(self.s3_key_of_inode(&n), Ok(Some(key)) if key != object.key)
    }

    /// Whether the object at `s3_key` backs no inode, and no request for that key is in flight.
    pub(super) fn can_forget_s3_object(&self, s3_key: &str) -> FsResult<bool> {
        let Some(state) = self.stored_s3_key_state(s3_key)? else { return Ok(false) };
        Ok(state.in_flight_request.is_none() && self.inode_backed_by_s3_key(s3_key)?.is_none())
    }
}

impl CommandContext<'_> {
    pub(crate) fn revert_unflushed_changes(
        &mut self,
        inodes: &[InodeId],
        deletes: &[String],
    ) -> FsResult<()> {
        inodes.iter().try_for_each(|inode| self.revert_unflushed_inode_change(*inode))?;
        deletes.iter().try_for_each(|s3_key| self.forget_unreferenced_s3_object(s3_key))
    }

    /// Gives each file its last object back, or marks it as lost, as after the loss of a node.
    /// Skips a file whose upload is running. An upload that is in doubt stays with its key. Does
    /// nothing until the deletes that wait for the files are taken back (R283).
    pub(crate) fn drop_stuck_data(&mut self, files: &[(InodeId, UnixNanos)]) -> FsResult<()> {
        let inodes = Vec::from_iter(files.iter().map(|(inode, _)| *inode));
        if self.reader().has_delete_after(&inodes, SmallFileBytes::Drop)? {
            return Ok(());
        }
        for &(inode, dirtied_at) in files {
            let Some(mut n) = self.reader().find_inode(inode)? else { continue };
            if !has_data_to_drop(&n, dirtied_at) {
                continue;
            }
            let mut key_in_doubt = None;
            if let FlushPhase::Flushing(f) = &n.flush_phase
                && !self.reader().is_s3_request_in_flight(&f.s3_key, f.request_nonce)?
            {
                key_in_doubt = Some(f.s3_key.clone());
                n.flush_phase = FlushPhase::Dirty;
                self.save_inode(n)?;
            }
            self.abandon_unflushed_data(inode, SmallFileBytes::Drop)?;
            if let Some(s3_key) = key_in_doubt {
                self.reevaluate_s3_object_delete(&s3_key)?;
            }
        }
        Ok(())
    }

    fn revert_unflushed_inode_change(&mut self, inode: InodeId) -> FsResult<()> {
        let Some(mut n) = self.reader().find_inode(inode)? else { return Ok(()) };
        let can_revert = match self.reader().has_change(ProtocolChange::RevertKeepsSpilledFile) {
            true => can_revert_change_without_loss(&n),
            false => is_whole_in_s3(&n),
        };
        if n.flush_phase != FlushPhase::Dirty || n.is_moving_shards() || !can_revert {
            return Ok(());
        }
        let wanted = self.reader().s3_key_of_inode(&n)?;
        let old = n.layout.backing_object.clone();
        // After a rename between metadata shards, the old shard still manages the object. That
        // shard gives the object up without a delete. Here the object is recorded as this shard's
        // own for a moment, so that the steps below detach it like any other.
        if let Some(object) = &old
            && self.release_object_in_other_shard(&object.key, inode, true)?
        {
            self.set_s3_key_owner(&object.key, inode);
        }
        if n.is_dir() {
            // Keep the directory itself, because it may contain files. If the directory was
            // renamed, its marker object `dir/` is still at the S3 key of the old path. Detach that
            // object from the directory, and leave the object in S3.
            let left = old.as_ref().filter(|b| Some(&b.key) != wanted.as_ref());
            if let Some(left) = left {
                self.clear_s3_key_owner(&left.key, inode)?;
                n.layout.backing_object = None;
            }
            n.attr_version_in_s3 = n.attr_version;
            n.flush_phase = FlushPhase::Clean;
            self.save_inode(n)?;
        } else {
            // Handle the file as if another program had deleted its object: the name is removed,
            // and no delete is sent to S3.
            let old_etag = old.as_ref().map(|b| b.etag.clone());
            self.try_apply_outside_s3_change(&OutsideChangeToS3Object {
                inode,
                object_lineage: n.layout.object_lineage,
                old_etag,
                new_object: None,
            })?;
        }
        // The change is being taken back, so cancel any scheduled delete at the S3 keys of both the
        // old and the new path. The new path matters if a rename replaced another file: that file's
        // object is still in S3, and the undo must bring that file back.
        wanted
            .into_iter()
            .chain(old.map(|b| b.key))
            .try_for_each(|key| self.forget_unreferenced_s3_object(&key))
    }

    /// Makes the cluster treat the object at an S3 key like another writer's: cancels a scheduled
    /// delete of the object, and forgets its etag. Does nothing if the object backs an inode, or if
    /// a request for the key is in flight.
    pub(crate) fn forget_unreferenced_s3_object(&mut self, s3_key: &str) -> FsResult<()> {
        let Some(mut state) = self.reader().stored_s3_key_state(s3_key)? else { return Ok(()) };
        if !self.reader().can_forget_s3_object(s3_key)? {
            return Ok(());
        }
        (state.expected_s3_object, state.needs_delete) = (ExpectedObject::Absent, false);
        self.save_s3_key_state(s3_key, &state)
    }
}
