//! `ebb node abandon`: accepts the loss of a data node that had the only copy of some dirty data
//! (PROTOCOL R24).
//!
//! If the node may have had the only copy of even one byte of a file, that file can't be restored
//! completely. Missing bytes are never replaced by zeros (I4). So all unflushed data of the file is
//! dropped, also on other nodes, and a new inode takes the file's name:
//!
//! - The new inode has the file's last object that S3 confirmed. For a small file that was never
//!   flushed, it has the initial bytes that the metadata plane still keeps (inline data). Another
//!   new file gets the object of the file whose name it has taken.
//! - A new file that was closed empty stays empty, and isn't reported as a loss.
//! - If there is neither, or the file is a job's temporary file, the file is *lost*. Every open
//!   fails, except one that truncates the file to zero. The file can still be removed.
//!
//! Handles of the old inode become stale. Objects in S3 stay as they are, except that those of
//! unlinked files and of jobs' temporary files are deleted.
//!
//! A client may have queued a change of the old inode's attributes, which names no path. So the
//! state keeps the pair of both ids, as long as the new inode exists (R254).
//!
//! When no such file is left, the node is removed from the cluster map. It may never rejoin with
//! its old device contents.

use crate::StateReader;
use crate::nodes::map::node_process_key;
use crate::nodes::members::remove_node_members;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::*;
use ebb_dataplane_protocol::{
    HandleId, InlineData, InodeId, LayoutVersion, MapVersion, NodeId, PgEpoch, PgId,
    ProtocolChange, SessionId,
};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::batch::DelegatedInodeAttrs;
use ebb_metaplane_protocol::flush::{
    AttrsFromS3Object, ForeignS3Object, ListedS3Object, NotificationToPrimary, OptionalObjectAttrs,
    OutsideChangeToS3Object,
};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, UnixNanos};

/// Describes a file that `ebb node abandon` would give up, because the lost node may have the only
/// copy of some of its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileDataLossPreview {
    /// The file's inode id.
    pub inode: InodeId,
    /// Whether the file has a name; false if it is unlinked or a tmpfile.
    pub has_dir_entry: bool,
    /// The file's size in bytes, as its writers reported it.
    pub current_size_bytes: u64,
    /// The size in bytes that the file would revert to: that of its last S3 object, or of its
    /// inline data. `None`: it has neither, or is a job's temporary file.
    pub recoverable_size_bytes: Option<u64>,
}

/// What becomes of a small file whose bytes the metadata plane has (inline data), or its client (a
/// staged file), when the file's unflushed data is abandoned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SmallFileBytes {
    /// The file keeps them, because only the data on the nodes is gone.
    Keep,
    /// They are dropped, too.
    Drop,
}

/// The attributes of `n`, as of a file that is known only from a listing. A later HEAD loads those
/// that were uploaded with the object.
fn provisional_attrs(n: &Inode, mtime: UnixNanos) -> AttrsFromS3Object {
    AttrsFromS3Object {
        kind: FileKind::File,
        mode: n.mode(),
        uid: n.uid,
        gid: n.gid,
        mtime,
        optional_attrs: OptionalObjectAttrs::None,
        is_from_head_request: false,
        has_foreign_metadata: false,
    }
}

fn pair_key(id: InodeId) -> Vec<u8> {
    key(ABANDONED_FILE_PAIR_TABLE, &[&be_bytes(id.0)])
}

fn can_revert_to_inline_data(n: &Inode) -> bool {
    n.has_inline_data() && !n.is_in_job_dir()
}

impl StateReader<'_> {
    /// Describes what a file would lose if its dirty data were abandoned. `None`: the inode doesn't
    /// exist, is empty, or has only staged bytes, which its client writes again (R253).
    pub fn preview_file_data_loss(
        &self,
        inode: InodeId,
        small_file_bytes: SmallFileBytes,
    ) -> FsResult<Option<FileDataLossPreview>> {
        let keeps_small_file = small_file_bytes == SmallFileBytes::Keep;
        let has_only_staged_bytes = |n: &Inode| n.is_staged() || n.was_discarded() && n.size == 0;
        let inline_bytes = |n: &Inode| {
            (keeps_small_file && can_revert_to_inline_data(n))
                .then(|| n.layout.object_or_inline_valid_bytes())
        };
        let file = self.find_inode(inode)?;
        let loses_nothing = |n: &Inode| has_only_staged_bytes(n) || self.is_empty_and_closed(n);
        let Some(n) = file.filter(|n| !(keeps_small_file && loses_nothing(n))) else {
            return Ok(None);
        };
        let object = self.object_to_revert_to(&n, small_file_bytes)?;
        Ok(Some(FileDataLossPreview {
            inode,
            has_dir_entry: n.nlink > 0,
            current_size_bytes: n.size,
            recoverable_size_bytes: object.map(|object| object.size).or(inline_bytes(&n)),
        }))
    }

    /// Returns the S3 object that a file reverts to if its dirty data is lost: its own, or else
    /// that of the file whose name it has taken. A job's temporary file has none, because the job's
    /// workers must never silently read an older version (R91).
    fn object_to_revert_to(
        &self,
        n: &Inode,
        small_file_bytes: SmallFileBytes,
    ) -> FsResult<Option<ListedS3Object>> {
        if let Some(b) = n.layout.backing_object.clone() {
            let own = ListedS3Object { key: b.key, etag: b.etag, size: b.length };
            return Ok((!n.is_backing_object_lost && !n.is_in_job_dir()).then_some(own));
        }
        let keeps_bytes = small_file_bytes == SmallFileBytes::Keep
            && (n.has_inline_data() || self.is_empty_and_closed(n));
        match self.s3_key_of_inode(n).ok().flatten().filter(|_| n.nlink == 1 && !keeps_bytes) {
            Some(s3_key) => self.object_left_at_key(s3_key, n.id),
            None => Ok(None),
        }
    }

    /// Whether the new file `n` is known to have no byte on a node: its writers have closed it, and
    /// none was fenced, so they have reported all their writes.
    fn is_empty_and_closed(&self, n: &Inode) -> bool {
        self.has_change(ProtocolChange::AbandonKeepsEmptyFile)
            && n.size == 0
            && n.layout.backing_object.is_none()
            && n.nlink > 0
            && !(n.is_data_lost
                || n.is_in_job_dir()
                || n.highest_fenced_generation > n.layout.last_flushed_generation)
            && !self.is_open(n.id)
    }

    /// Returns the inode that has replaced the abandoned file `id`, or the reverse.
    pub(crate) fn other_of_abandoned_pair(&self, id: InodeId) -> FsResult<Option<InodeId>> {
        Ok(self.get_u64(&pair_key(id))?.map(InodeId))
    }

    /// Checks whether the device with the id `store_id` belonged to a data node that was removed
    /// with `ebb node abandon`. Returns `None` if not. Otherwise returns whether that node was the
    /// only in-sync member of any placement group when it was removed.
    pub(crate) fn was_abandoned_store_sole_replica(&self, store_id: u128) -> Option<bool> {
        self.0
            .get(&key(ABANDONED_NODE_BY_STORE_ID_TABLE, &[&store_id.to_be_bytes()]))
            .map(|groups| *groups != be_bytes(0))
    }

    /// Returns the placement groups whose only in-sync member is on this data node.
    fn pgs_only_on_node(&self, node: NodeId) -> FsResult<Vec<PgId>> {
        Ok(self.cluster_map()?.pgs_in_sync_only_on_node(node).map(|(pg, _)| pg).collect())
    }
}

impl CommandContext<'_> {
    /// Drops the unflushed data of each file in `inodes`, if the lost `node` may have held the only
    /// copy of some of that data. Skips a file whose upload to S3 is still in flight. Does nothing
    /// until the deletes that wait for the files are taken back (R283).
    ///
    /// `lease_end_command_sequence` is the number of commands that had been applied when the node's
    /// lease ended. A file that was first opened for writing after that can't have data on the
    /// node.
    pub(crate) fn abandon_dirty_data_of_lost_node(
        &mut self,
        node: NodeId,
        lease_end_command_sequence: u64,
        inodes: &[InodeId],
    ) -> FsResult<()> {
        if self.reader().has_delete_after(inodes, SmallFileBytes::Keep)? {
            return Ok(());
        }
        let groups = self.reader().pgs_only_on_node(node)?;
        for &id in inodes {
            let mut held = false;
            for pg in &groups {
                held |= self.reader().may_pg_have_dirty_data_as_of(
                    *pg,
                    id,
                    lease_end_command_sequence,
                )?;
            }
            if held {
                self.abandon_file_dirty_data(id)?;
            }
        }
        Ok(())
    }

    /// Drops all of a file's unflushed data, by replacing the file with a new inode of the same
    /// name. The new inode gets the file's last S3 object or, for a small new file, the bytes that
    /// the metadata plane keeps (inline data). If there is neither, or the file is a job's
    /// temporary file, the new inode is marked as lost, and can't be read.
    ///
    /// An unlinked file is just deleted. Does nothing while the file is being uploaded, or is
    /// moving to another metadata shard.
    pub(crate) fn abandon_file_dirty_data(&mut self, id: InodeId) -> FsResult<()> {
        self.abandon_unflushed_data(id, SmallFileBytes::Keep)
    }

    /// Like [`Self::abandon_file_dirty_data`], with a choice for small files.
    pub(crate) fn abandon_unflushed_data(
        &mut self,
        id: InodeId,
        small_file_bytes: SmallFileBytes,
    ) -> FsResult<()> {
        let keeps_small_file = small_file_bytes == SmallFileBytes::Keep;
        self.discard_named_staged_files(&[id])?;
        let Some(mut n) = self.reader().find_inode(id)? else { return Ok(()) };
        if matches!(n.flush_phase, FlushPhase::Flushing(_)) || n.is_moving_shards() {
            return Ok(());
        }
        let (named, sequences) = (n.nlink > 0, n.command_sequences);
        if keeps_small_file && named && n.was_discarded() && n.size == 0 {
            // Nothing is lost, so the inode stays. Its client writes the bytes again (R253).
            n.layout.last_flushed_generation = n.write_generation;
            n.layout.version = LayoutVersion(n.layout.version.0 + 1);
            return self.save_inode(n);
        }
        let is_empty = keeps_small_file && self.reader().is_empty_and_closed(&n);
        self.close_all_handles(id)?;
        if !named {
            // Closing the last handle may have deleted the inode.
            return match self.reader().find_inode(id)? {
                Some(n) => self.remove_inode(n),
                None => Ok(()),
            };
        }
        let (parent, name) = (n.parent, n.name.clone());
        let owner = Permissions { mode: n.mode(), uid: n.uid, gid: n.gid };
        let (size, atime, mtime) = (n.size, n.atime, n.mtime);
        // The content changes, maybe at the same size. Tools such as rsync must notice that.
        let is_paired = self.reader().has_change(ProtocolChange::AbandonPairsOldAndNewInode);
        let new_mtime = if is_paired && !is_empty { self.now } else { mtime };
        let (attrs, xattrs) = (provisional_attrs(&n, new_mtime), self.reader().xattrs(&n)?);
        let object_to_restore = self.reader().object_to_revert_to(&n, small_file_bytes)?;
        let keeps_inline_data = keeps_small_file && can_revert_to_inline_data(&n);
        let inline_layout = keeps_inline_data.then(|| self.reader().layout_of(&n).ok()).flatten();
        let inline_data = match is_empty {
            true => Some(InlineData::default()),
            false => inline_layout.map(|layout| layout.inline_data),
        };
        let write_offset_limit = n.end_offset_on_data_nodes();
        let (linked, has_foreign_metadata) = (n.has_hard_links(), n.has_foreign_s3_metadata());
        let elsewhere = self.detach_other_shard_s3_object(id)?;
        match n.layout.backing_object.take() {
            Some(b) if n.is_in_job_dir() => self.release_s3_key_for_delete(&b.key, id)?,
            // Detach the S3 object from the abandoned inode, but don't delete the object. Either
            // the replacement inode, which is created below, takes the object over, or the object
            // at that key is another program's by now.
            Some(b) => self.clear_s3_key_owner(&b.key, id)?,
            None => {}
        }
        self.delete_inode_records(n)?;
        self.queue_notification_to_primaries(NotificationToPrimary::Drop {
            inode: id,
            write_offset_limit,
        })?;
        let new = match object_to_restore {
            Some(object) => {
                let new = self.create_inode_from_s3(parent, &name, Some(&object), &attrs)?;
                let n = self.reader().inode(new)?;
                if self.reader().s3_key_of_inode(&n)?.as_deref() != Some(&object.key) {
                    let now = self.now;
                    self.update_inode(new, |n| n.mark_dirty(now))?;
                }
                new
            }
            None => {
                let new = self.new_inode_id(parent, FileKind::File)?;
                let mut n = Inode::new(new, FileKind::File, parent, &name, owner, self.now);
                (n.size, n.atime, n.mtime) = (size, atime, new_mtime);
                n.is_data_lost = inline_data.is_none();
                if let Some(inline_data) = inline_data {
                    self.set_inline_data(&mut n, &inline_data);
                    n.mark_dirty(self.now);
                }
                self.put_xattrs(&mut n, &xattrs);
                self.save_inode(LoadedInode::from_new_inode(n))?;
                self.put_entry(parent, &name, new);
                self.recall_delegations_of_dir_holder(parent)?;
                new
            }
        };
        // A queued removal or rename of the old inode applies to the new one (R254).
        self.update_inode(new, |n| {
            n.mark_as_replacing_abandoned_file();
            n.command_sequences.last_modification_sequence = sequences.last_modification_sequence;
            n.command_sequences.last_write_or_lock_sequence = sequences.last_write_or_lock_sequence;
        })?;
        if is_paired {
            self.pair_abandoned_file(id, new, mtime);
            self.kv.put(&pair_key(new), &be_bytes(id.0));
            // A queued change makes all provisional attributes final but the mtime.
            let mut n = self.reader().inode(new)?;
            if !n.has_loaded_s3_attrs {
                self.put_xattrs(&mut n, &xattrs);
                n.set_has_foreign_s3_metadata(has_foreign_metadata);
                self.save_inode(n)?;
            }
        }
        if let Some(object) = elsewhere {
            self.attach_other_shard_s3_object(new, object)?;
        }
        if linked {
            self.retarget_hard_links(id, new)?;
            if !self.reader().inode(new)?.is_data_lost {
                // Each additional name of the file has its own copy of the file in S3. Make these
                // copies again, because they may have attributes of the version that was just
                // dropped.
                self.mark_hard_links_dirty(new, self.now)?;
            } else {
                self.give_names_back_to_left_objects(new, id)?;
            }
        }
        // The name stays. A dirty directory would put a key `dir/` into the bucket, which nobody
        // has asked for (R127).
        self.touch_dir_without_dirtying(parent, 0)
    }

    /// Takes from a `lost` file with several names each name whose key has a replaced file's
    /// object, and gives the name to that object.
    fn give_names_back_to_left_objects(
        &mut self,
        lost: InodeId,
        abandoned: InodeId,
    ) -> FsResult<()> {
        for id in self.reader().hard_links_of_file(lost)?.into_iter().chain([lost]) {
            let (r, n) = (self.reader(), self.reader().inode(id)?);
            let Some(s3_key) = r.s3_key_of_inode(&n)? else { continue };
            let uploader = if id == lost { abandoned } else { id };
            let Some(object) = r.object_left_at_key(s3_key, uploader)? else { continue };
            let attrs = provisional_attrs(&*r.inode(lost)?, self.now);
            self.delete_entry(n.parent, &n.name);
            self.unlink_inode(id, None)?;
            self.create_inode_from_s3(n.parent, &n.name, Some(&object), &attrs)?;
        }
        Ok(())
    }

    /// Records the `replacement` of the `abandoned` file, and the `mtime` that a client last showed
    /// for the latter.
    fn pair_abandoned_file(&mut self, abandoned: InodeId, replacement: InodeId, mtime: UnixNanos) {
        let value = [be_bytes(replacement.0), be_bytes(mtime.0 as u64)].concat();
        self.kv.put(&pair_key(abandoned), &value);
    }

    /// Returns what a queued change of the `abandoned` file sets at its replacement `n`. Unless the
    /// change has set the mtime, `stat` has that of a lost write, which doesn't belong to `n`.
    pub(crate) fn attrs_for_replacement(
        &mut self,
        abandoned: InodeId,
        n: &mut Inode,
        stat: &DelegatedInodeAttrs,
    ) -> FsResult<DelegatedInodeAttrs> {
        let pair = self.kv.get(&pair_key(abandoned)).unwrap_or_default();
        if u64_at(&pair, 8)? == stat.mtime.0 as u64 {
            return Ok(DelegatedInodeAttrs { mtime: n.mtime, ..*stat });
        }
        self.pair_abandoned_file(abandoned, n.id, stat.mtime);
        n.has_loaded_s3_attrs = true;
        Ok(*stat)
    }

    /// An upload of the `abandoned` file has made an object at `s3_key` after all. If the file went
    /// back to the object that was there, it gets the new one, as from another writer.
    pub(crate) fn adopt_upload_of_abandoned_file(
        &mut self,
        abandoned: InodeId,
        s3_key: &str,
        etag: &str,
        size: u64,
    ) -> FsResult<()> {
        let Some(inode) = self.reader().other_of_abandoned_pair(abandoned)? else { return Ok(()) };
        let Some(n) = self.reader().find_inode(inode)? else { return Ok(()) };
        let Some(old) = n.layout.backing_object.as_ref().filter(|b| b.key == s3_key) else {
            return Ok(());
        };
        let attrs = provisional_attrs(&n, self.now);
        let change = OutsideChangeToS3Object {
            inode,
            object_lineage: n.layout.object_lineage,
            old_etag: Some(old.etag.clone()),
            new_object: Some(ForeignS3Object { etag: etag.to_owned(), size, attrs }),
        };
        self.try_apply_outside_s3_change(&change).map(drop)
    }

    /// Deletes the pair of an abandoned file and its `replacement`, when the latter is deleted.
    pub(crate) fn forget_abandoned_file_replaced_by(
        &mut self,
        replacement: InodeId,
    ) -> FsResult<()> {
        if let Some(abandoned) = self.reader().other_of_abandoned_pair(replacement)? {
            self.kv.delete(&pair_key(abandoned));
            self.kv.delete(&pair_key(replacement));
        }
        Ok(())
    }

    /// Ends all handles of an inode, of all sessions.
    pub(crate) fn close_all_handles(&mut self, inode: InodeId) -> FsResult<()> {
        let prefix = key(HANDLES_BY_INODE_TABLE, &[&be_bytes(inode.0)]);
        loop {
            let page = self.reader().scan_prefix(&prefix, None, 1024);
            if page.is_empty() {
                return Ok(());
            }
            for (k, v) in page {
                let (handle, session) = (HandleId(u64_at(&k, 9)?), SessionId(u64_at(&v, 0)?));
                self.close_handle(session, inode, handle)?;
            }
        }
    }

    /// Completes `ebb node abandon`: removes the lost data node from the cluster map for good. The
    /// id of the node's on-device store is recorded, so that the node can't rejoin with its old
    /// data. Placement groups that were only on this node are left without a member.
    ///
    /// Fails while the node may still have the only copy of any file's data.
    pub(crate) fn remove_lost_node_from_map(
        &mut self,
        node: NodeId,
        lease_end_command_sequence: u64,
    ) -> FsResult<()> {
        let mut map = self.reader().cluster_map()?;
        let Some(at) = map.nodes.iter().position(|n| n.id == node) else { return Ok(()) };
        let groups = self.reader().pgs_only_on_node(node)?;
        for pg in &groups {
            if !self.reader().can_replace_member_without_loss(*pg, lease_end_command_sequence)? {
                return Err(FsError::Invalid(format!(
                    "node {node} may have the only copy of files in group {pg}"
                )));
            }
        }
        let store_id = map.nodes.remove(at).store;
        map.version = MapVersion(map.version.0 + 1);
        let version = map.version;
        for pg in &groups {
            let Some(entry) = map.pgs.get_mut(usize::from(pg.0)) else { continue };
            entry.epoch = PgEpoch(entry.epoch.0 + 1);
            entry.members.clear();
            entry.syncing.clear();
            entry.since_map_version = version;
            entry.moving = false;
            entry.windows_since = entry.epoch;
        }
        for entry in &mut map.pgs {
            remove_node_members(entry, node, version);
        }
        self.cluster_map_editor().put_map(&map)?;
        self.kv.put(
            &key(ABANDONED_NODE_BY_STORE_ID_TABLE, &[&store_id.to_be_bytes()]),
            &be_bytes(groups.len() as u64),
        );
        self.kv.delete(&node_process_key(node));
        Ok(())
    }
}

impl Inode {
    /// Fails with EIO if the file's data was lost.
    pub(crate) fn check_data_not_lost(&self) -> FsResult<()> {
        if self.is_data_lost {
            return Err(FsError::Io("its data is lost: remove or overwrite it".into()));
        }
        Ok(())
    }
}
