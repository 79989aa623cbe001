//! `ebb node abandon`: gives up a node that had the only copy of data (PROTOCOL R24).
//!
//! If the node may have had the only copy of a single byte, the file can't be restored completely,
//! and no data is made up (I4). So the whole file is given up, with its data on other nodes, and a
//! new inode gets its name. The new inode has the last object that S3 confirmed, or the inline
//! data. If there is neither, the file is *lost*: every open fails until the file is removed, or
//! truncated to zero by the open. Handles of the old inode become stale. Objects in S3 stay as they
//! are. When nothing is left to lose, the node leaves the map, and its store may not come back.

use crate::Reader;
use crate::nodes::members::Members;
use crate::state::client_records::Handle;
use crate::state::counters::Counter;
use crate::state::dirtiness::Phase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::*;
use ebb_dataplane_protocol::{
    HandleId, InodeId, Lineage, MapVersion, NodeId, PgEpoch, PgId, SessionId,
};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::flush::{IngestAttrs, IngestObject, PrimaryNotice, RareAttrs};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult};

/// Describes a file that `ebb node abandon` would give up, because the lost node may have the only
/// copy of some of its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbandonedFile {
    /// The file's inode id.
    pub inode: InodeId,
    /// Whether the file has a name; false if it is unlinked or a tmpfile.
    pub named: bool,
    /// The file's size in bytes, as its writers reported it.
    pub size: u64,
    /// The size in bytes that the file would revert to: that of its last S3 object, or of its
    /// inline data. `None`: it has neither.
    pub stored: Option<u64>,
}

/// The error for an open of a lost file.
pub(crate) fn lost() -> FsError {
    FsError::Io("its data is lost: remove or overwrite it".into())
}

/// Returns the S3 object that a file reverts to if its dirty data is lost. `None` for a job's file,
/// which never reverts to an older version (R91).
fn base_of(n: &Inode) -> Option<&ebb_dataplane_protocol::BackingObject> {
    n.layout.backing.as_ref().filter(|_| !n.base_lost && !n.is_in_job())
}

fn reverts_to_inline_data(n: &Inode) -> bool {
    n.has_inline_data() && !n.is_in_job()
}

impl Reader<'_> {
    /// Describes what a file would lose if its dirty data were abandoned. `None`: the inode doesn't
    /// exist.
    pub fn preview_abandon(&self, inode: InodeId) -> FsResult<Option<AbandonedFile>> {
        Ok(self.find_inode(inode)?.map(|n| AbandonedFile {
            inode,
            named: n.nlink > 0,
            size: n.size,
            stored: base_of(&n)
                .map(|b| b.length)
                .or(reverts_to_inline_data(&n).then(|| n.layout.valid_bytes())),
        }))
    }

    /// If this store id belonged to an abandoned data node, returns whether that node was the only
    /// member of any placement group. Otherwise returns `None`.
    pub(crate) fn abandoned_store_had_groups(&self, store: u128) -> Option<bool> {
        self.0
            .get(&key(ABANDONED_STORE_TABLE, &[&store.to_be_bytes()]))
            .map(|groups| *groups != be(0))
    }

    /// Returns the placement groups whose only in-sync member is on this data node.
    fn groups_only_on_node(&self, node: NodeId) -> FsResult<Vec<PgId>> {
        Ok(self.map()?.groups_only_on(node).map(|(pg, _)| pg).collect())
    }
}

impl Ctx<'_> {
    /// Abandons those of `inodes` whose dirty data may exist only on the lost `node`. `cut_off` is
    /// the number of commands that were applied when the node's lease ended. Skips an inode whose
    /// upload to S3 is still in flight.
    pub(crate) fn abandon_inodes(
        &mut self,
        node: NodeId,
        cut_off: u64,
        inodes: &[InodeId],
    ) -> FsResult<()> {
        let groups = self.read().groups_only_on_node(node)?;
        for &id in inodes {
            let mut held = false;
            for pg in &groups {
                held |= self.read().had_dirty_data_at(*pg, id, cut_off)?;
            }
            if held {
                self.abandon_inode(id)?;
            }
        }
        Ok(())
    }

    /// Gives up a file's dirty data: replaces the file by a new inode with its last S3 object or
    /// its inline data. If it has neither, the new inode is marked as lost, and can't be opened.
    pub(crate) fn abandon_inode(&mut self, id: InodeId) -> FsResult<()> {
        let Some(mut n) = self.read().find_inode(id)? else { return Ok(()) };
        if matches!(n.phase, Phase::Flushing(_)) || n.is_moving() {
            return Ok(());
        }
        let named = n.nlink > 0;
        self.close_all_handles(id)?;
        if !named {
            // Closing the last handle may have deleted the inode.
            return match self.read().find_inode(id)? {
                Some(n) => self.remove_inode(n),
                None => Ok(()),
            };
        }
        let (parent, name) = (n.parent, n.name.clone());
        let owner = Permissions { mode: n.mode(), uid: n.uid, gid: n.gid };
        let (size, atime, mtime) = (n.size, n.atime, n.mtime);
        let xattrs = self.read().xattrs(&n)?;
        let base = base_of(&n).cloned();
        let inline_layout =
            reverts_to_inline_data(&n).then(|| self.read().layout_of(&n).ok()).flatten();
        let alloc_limit = n.end_offset_on_nodes();
        let linked = n.has_links();
        let elsewhere = self.take_object_in_other_shard(id)?;
        match n.layout.backing.take() {
            Some(b) if n.is_in_job() => self.release_key(&b.key, id)?,
            // Don't delete the S3 object: either the new inode takes it over, or another program
            // wrote it.
            Some(b) => self.clear_key_owner(&b.key, id)?,
            None => {}
        }
        self.delete_inode_records(n)?;
        self.queue_primary_notice(PrimaryNotice::Drop { inode: id, alloc_limit })?;
        let new = match base {
            Some(b) => {
                let attrs = IngestAttrs {
                    kind: FileKind::File,
                    mode: owner.mode,
                    uid: owner.uid,
                    gid: owner.gid,
                    mtime,
                    more: RareAttrs::None,
                    // A later HEAD request restores the attributes that were uploaded with the
                    // object.
                    is_from_head: false,
                    has_foreign_metadata: false,
                };
                let object = IngestObject { key: b.key.clone(), etag: b.etag, size: b.length };
                let new = self.create_inode_from_s3(parent, &name, Some(&object), &attrs)?;
                let n = self.read().inode(new)?;
                if self.read().target_key(&n)?.as_deref() != Some(&b.key) {
                    let now = self.now;
                    self.update(new, |n| n.mark_dirty(now))?;
                }
                new
            }
            None => {
                let new = self.new_inode_id(parent, FileKind::File)?;
                let mut n = Inode::new(new, FileKind::File, parent, &name, owner, self.now);
                (n.size, n.atime, n.mtime) = (size, atime, mtime);
                n.lost = inline_layout.is_none();
                if let Some(layout) = inline_layout {
                    self.set_inline_data(&mut n, &layout.inline_data);
                    n.mark_dirty(self.now);
                }
                self.put_xattrs(&mut n, &xattrs);
                self.save(LoadedInode::created(n))?;
                self.put_entry(parent, &name, new);
                self.note_outside_name(parent)?;
                new
            }
        };
        if let Some(object) = elsewhere {
            self.inherit_object(new, object)?;
        }
        if linked {
            self.relink(id, new)?;
            if !self.read().inode(new)?.lost {
                // Copy the objects of the file's hard links again: they may carry attributes of the
                // abandoned version.
                self.mark_links_dirty(new, self.now)?;
            }
        }
        self.touch_dir(parent, 0)
    }

    /// Ends all handles of an inode, of all sessions.
    fn close_all_handles(&mut self, inode: InodeId) -> FsResult<()> {
        let prefix = key(INODE_HANDLE_TABLE, &[&be(inode.0)]);
        loop {
            let page = self.read().scan_prefix(&prefix, None, 1024);
            if page.is_empty() {
                return Ok(());
            }
            for (k, v) in page {
                let (handle, session) = (HandleId(u64_at(&k, 9)?), SessionId(u64_at(&v, 0)?));
                let h = Handle { session, inode, lineage: Lineage::default(), write: false };
                self.close_handle(handle, &h)?;
            }
        }
    }

    /// Removes an abandoned data node from the cluster map for good, and refuses its store from now
    /// on. Placement groups that were only on this node are left without a member. Fails while the
    /// node may have the only copy of any data.
    pub(crate) fn remove_node(&mut self, node: NodeId, cut_off: u64) -> FsResult<()> {
        let mut map = self.read().map()?;
        let Some(at) = map.nodes.iter().position(|n| n.id == node) else { return Ok(()) };
        let groups = self.read().groups_only_on_node(node)?;
        for pg in &groups {
            if !self.read().may_replace_member(*pg, cut_off)? {
                return Err(FsError::Invalid(format!(
                    "node {node} may have the only copy of files in group {pg}"
                )));
            }
        }
        let store = map.nodes.remove(at).store;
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
            entry.remove_node_members(node, version);
        }
        self.maps().put_map(&map);
        self.kv.put(&key(ABANDONED_STORE_TABLE, &[&store.to_be_bytes()]), &be(groups.len() as u64));
        self.kv.delete(&key(NODE_BOOT_TABLE, &[&be(u64::from(node.0))]));
        Ok(())
    }
}

impl Inode {
    /// Fails with EIO if the file's data was lost.
    pub(crate) fn refuse_if_lost(&self) -> FsResult<()> {
        if self.lost { Err(lost()) } else { Ok(()) }
    }
}

impl Reader<'_> {
    /// Number of files whose data was lost with a node.
    pub(crate) fn lost_files(&self) -> FsResult<u64> {
        self.counter(Counter::LostFiles)
    }
}
