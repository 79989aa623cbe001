//! The inode record, and how it is loaded and saved.
//!
//! Saving an inode also updates the dirty queue and the counters, so callers can't forget them. An
//! inode is in the queue if it has a key and S3 doesn't have it yet (I2), or while a flush of it
//! runs. It is in its groups' tables while nodes may have bytes that S3 doesn't have
//! ([`crate::nodes::old_dirty_end_offset`]).

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode_parts::{
    DirInodeState, InlineDataCharge, InodeQuotaCharge, LastCommandSequences,
};
use crate::state::tables::*;
use ebb_dataplane_protocol::{codec, *};
use ebb_metaplane_protocol::attr::{Permissions, inherited_mode_and_gid};
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::op::EntryName;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};
use std::ops::{Deref, DerefMut};

/// Flag in `mode_and_flags`: the inode has a record of extended attributes
/// ([`crate::tree::xattr`]).
const FLAG_HAS_XATTRS: u32 = 1 << 31;
/// Flag: the inode is on its way to another metadata shard ([`crate::shards::transfer`]).
const FLAG_MOVING_SHARDS: u32 = 1 << 30;
/// Flag: the inode's S3 object has headers or metadata from other programs (PROTOCOL R76).
const FLAG_HAS_FOREIGN_METADATA: u32 = 1 << 29;
/// Flag: after the file was renamed, another program replaced or deleted the object at its old S3
/// key. Data nodes may still have the file's clean bytes cached (PROTOCOL R36).
const FLAG_BACKING_OBJECT_REPLACED: u32 = 1 << 28;
/// Flag: the inode belongs to a job, so its path is not a key in S3 ([`crate::users::job`]).
const FLAG_IN_JOB_DIR: u32 = 1 << 27;
/// Flag: a batch has created the file, and a later batch may bring its inline data (PROTOCOL R142).
const FLAG_AWAITS_INLINE_DATA: u32 = 1 << 26;

/// The stored record of a file, directory, symbolic link, special file or hard link.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Inode {
    pub(crate) id: InodeId,
    pub(crate) kind: FileKind,
    /// The permission bits (the lowest 12), and flags such as [`FLAG_HAS_XATTRS`] in the highest bits.
    mode_and_flags: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) nlink: u32,
    pub(crate) size: u64,
    pub(crate) atime: UnixNanos,
    pub(crate) mtime: UnixNanos,
    pub(crate) ctime: UnixNanos,
    /// The sequence numbers of the commands that last changed and used the inode. They keep a batch
    /// from an ended session from overwriting later changes.
    pub(crate) last_command_sequences: LastCommandSequences,
    pub(crate) etag: Etag,
    /// The inode's parent directory. An unlinked inode keeps its last parent.
    pub(crate) parent: InodeId,
    pub(crate) name: EntryName,
    /// False if the inode is known only from an S3 listing. A HEAD request must then read its
    /// attributes before it is changed or uploaded (R108).
    pub(crate) has_loaded_s3_attrs: bool,
    /// The version of the attributes that are stored in the object's metadata. Each change of them
    /// increments it.
    pub(crate) attr_version: u64,
    /// The `attr_version` that the object in S3 has. If it differs, the attributes must be flushed.
    pub(crate) attr_version_in_s3: u64,
    /// The file's current generation: the highest that a write grant or a truncate has begun.
    pub(crate) write_generation: Generation,
    /// Generations up to this one were sealed or fenced, and are never granted again (I5).
    pub(crate) highest_fenced_generation: Generation,
    pub(crate) flush_phase: FlushPhase,
    /// When the inode became dirty.
    pub(crate) dirtied_at: UnixNanos,
    pub(crate) layout: FileLayout,
    /// The end offset up to which write grants allow writes. 0: the file was never opened for
    /// writing, so no data node has dirty data of it.
    pub(crate) write_offset_limit: u64,
    /// Past truncates, including completed ones. They cap the end offsets that writers report late,
    /// so that an earlier write doesn't grow the file again.
    pub(crate) truncate_history: Vec<PendingTruncate>,
    /// When the inode was last compared with S3.
    pub(crate) revalidated_at: UnixNanos,
    /// The object in `layout.backing` no longer exists in S3, although the file still needs some of
    /// its bytes (R36).
    pub(crate) is_backing_object_lost: bool,
    /// The file's data was lost with an abandoned data node, so the file can't be opened (see
    /// [`crate::nodes::abandon`]).
    pub(crate) is_data_lost: bool,
    /// Extra bytes whose meaning depends on the kind. Symbolic link: its target. Device: its
    /// number. Hard link ([`crate::tree::link`]): the linked file's id, big-endian. Regular file
    /// that was imported from S3 with several names: the link tag in their objects' metadata.
    pub(crate) kind_specific_data: Vec<u8>,
    /// The volume that the inode belongs to, as derived from its path ([`crate::users::volume`]).
    pub(crate) volume: VolumeId,
    /// The additional state of a directory; `None` for all other kinds.
    pub(crate) dir: Option<DirInodeState>,
}

impl Inode {
    /// Creates the record of a new, empty inode. It is clean, and not saved yet.
    pub(crate) fn new(
        id: InodeId,
        kind: FileKind,
        parent: InodeId,
        name: &[u8],
        permissions: Permissions,
        now: UnixNanos,
    ) -> Self {
        let Permissions { mode, uid, gid } = permissions;
        Self {
            id,
            kind,
            mode_and_flags: mode & 0o7777,
            uid,
            gid,
            nlink: if kind == FileKind::Directory { 2 } else { 1 },
            size: 0,
            atime: now,
            mtime: now,
            ctime: now,
            last_command_sequences: LastCommandSequences::default(),
            etag: Etag::default().derive_after_write(id, now),
            parent,
            name: name.to_vec(),
            has_loaded_s3_attrs: true,
            attr_version: 1,
            attr_version_in_s3: 0,
            write_generation: Generation(0),
            highest_fenced_generation: Generation(0),
            flush_phase: FlushPhase::Clean,
            dirtied_at: now,
            layout: FileLayout {
                version: LayoutVersion(1),
                content_id: ContentId(0),
                object_lineage: Lineage(1),
                ..FileLayout::default()
            },
            write_offset_limit: 0,
            truncate_history: Vec::new(),
            revalidated_at: now,
            is_backing_object_lost: false,
            is_data_lost: false,
            kind_specific_data: Vec::new(),
            volume: VolumeId::NONE,
            dir: (kind == FileKind::Directory).then(|| DirInodeState::new_fully_listed(now)),
        }
    }

    /// Returns the S3 object of a clean inode, even if that object is still at an old key. `None`:
    /// the inode is dirty, or has no object or no name.
    pub(crate) fn backing_object_if_clean(&self) -> Option<&BackingObject> {
        self.layout
            .backing_object
            .as_ref()
            .filter(|_| self.flush_phase == FlushPhase::Clean && self.nlink > 0)
    }
    /// Whether the inode's path is a key in S3.
    pub(crate) fn has_s3_key(&self) -> bool {
        self.nlink > 0 && self.id != InodeId::ROOT && !self.is_in_job_dir()
    }
    pub(crate) fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }
    pub(crate) fn is_file(&self) -> bool {
        self.kind == FileKind::File
    }

    /// Permission bits.
    pub(crate) fn mode(&self) -> u32 {
        self.mode_and_flags & 0o7777
    }
    pub(crate) fn set_mode(&mut self, mode: u32) {
        self.mode_and_flags = (self.mode_and_flags & !0o7777) | (mode & 0o7777);
    }
    /// Returns the mode, owner and group for a new inode in this directory: those requested,
    /// adjusted for the directory's setgid bit.
    pub(crate) fn permissions_for_child(
        &self,
        kind: FileKind,
        requested: Permissions,
    ) -> Permissions {
        let (mode, gid) =
            inherited_mode_and_gid(self.mode(), self.gid, kind, requested.mode, requested.gid);
        Permissions { mode, uid: requested.uid, gid }
    }
    pub(crate) fn has_xattrs(&self) -> bool {
        self.mode_and_flags & FLAG_HAS_XATTRS != 0
    }
    pub(crate) fn set_has_xattrs(&mut self, has: bool) {
        self.set_flag(FLAG_HAS_XATTRS, has);
    }

    pub(crate) fn is_moving_shards(&self) -> bool {
        self.mode_and_flags & FLAG_MOVING_SHARDS != 0
    }
    pub(crate) fn set_moving_shards(&mut self, moving: bool) {
        self.set_flag(FLAG_MOVING_SHARDS, moving);
    }

    pub(crate) fn has_foreign_metadata(&self) -> bool {
        self.mode_and_flags & FLAG_HAS_FOREIGN_METADATA != 0
    }
    pub(crate) fn set_foreign_metadata(&mut self, foreign: bool) {
        self.set_flag(FLAG_HAS_FOREIGN_METADATA, foreign);
    }

    pub(crate) fn is_backing_object_replaced(&self) -> bool {
        self.mode_and_flags & FLAG_BACKING_OBJECT_REPLACED != 0
    }
    pub(crate) fn set_backing_object_replaced(&mut self, replaced: bool) {
        self.set_flag(FLAG_BACKING_OBJECT_REPLACED, replaced);
    }

    pub(crate) fn is_in_job_dir(&self) -> bool {
        self.mode_and_flags & FLAG_IN_JOB_DIR != 0
    }
    pub(crate) fn set_in_job_dir(&mut self, in_job: bool) {
        self.set_flag(FLAG_IN_JOB_DIR, in_job);
    }

    /// Whether a batch may still bring the file's inline data. A write grant, a truncate, an open,
    /// another name and a flush each end the wait.
    pub(crate) fn awaits_inline_data(&self) -> bool {
        self.mode_and_flags & FLAG_AWAITS_INLINE_DATA != 0 && self.is_never_written()
    }
    /// Whether a file has one name, and never had bytes or a write grant.
    pub(crate) fn is_never_written(&self) -> bool {
        self.write_generation == Generation(0) && self.size == 0 && self.nlink == 1
    }
    pub(crate) fn set_awaits_inline_data(&mut self, awaits: bool) {
        self.set_flag(FLAG_AWAITS_INLINE_DATA, awaits);
    }

    fn set_flag(&mut self, flag: u32, on: bool) {
        self.mode_and_flags &= !flag;
        self.mode_and_flags |= if on { flag } else { 0 };
    }

    pub(crate) fn attr(&self) -> Attr {
        Attr {
            inode: self.id,
            kind: self.kind,
            mode: self.mode(),
            uid: self.uid,
            gid: self.gid,
            nlink: self.nlink,
            size: self.size,
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            etag: self.etag,
            is_dir_without_s3_marker: self.is_dir_without_s3_marker(),
            write_generation: self.write_generation,
            content_id: self.layout.content_id,
            object_lineage: self.layout.object_lineage,
            is_dirty: self.dirty_queue_entry().is_some() || self.is_in_job_dir(),
            has_xattrs: self.has_xattrs(),
            is_in_job_dir: self.is_in_job_dir(),
            volume: self.volume,
        }
    }

    /// Returns the content id that the file gets with its next upload.
    pub(crate) fn next_content_id(&self) -> ContentId {
        ContentId(self.layout.content_id.0 + 1)
    }

    /// Returns the inode's entry in the dirty queue: when it became dirty, and its encoded flush
    /// phase. `None`: the inode doesn't belong in the queue.
    pub(crate) fn dirty_queue_entry(&self) -> Option<(UnixNanos, u8)> {
        let flushing = matches!(self.flush_phase, FlushPhase::Sealing(_) | FlushPhase::Flushing(_));
        // Once a job's file has been spilled to S3, it is flushed like other files. S3 may execute
        // a lost upload late and replace the spilled object, and only the next flush would detect
        // that (R89).
        let is_flushed = !self.is_in_job_dir()
            || self.layout.backing_object.is_some() && self.may_hold_dirty_data();
        let waiting = self.nlink > 0 && self.flush_phase == FlushPhase::Dirty && is_flushed;
        (flushing || waiting).then(|| (self.dirtied_at, self.flush_phase.encode_for_dirty_queue()))
    }

    /// Returns the end offset up to which data nodes may have dirty or cached data of the file.
    /// Messages about the file go to the primaries of the stripes below it.
    pub(crate) fn end_offset_on_data_nodes(&self) -> u64 {
        self.write_offset_limit.max(
            self.layout
                .backing_object
                .as_ref()
                .map_or(self.layout.inline_data_bytes.into(), |b| b.length),
        )
    }

    /// Returns the bytes that the inode adds to the used space: the size of a regular file,
    /// otherwise 0.
    pub(crate) fn used_bytes(&self) -> u64 {
        if self.is_file() { self.size } else { 0 }
    }
}

/// A loaded inode, with what it contributed to the dirty queue, the tables and the counters when it
/// was loaded. [`CommandContext::save_inode`] applies the difference.
#[derive(Clone, Debug)]
pub(crate) struct LoadedInode {
    inode: Inode,
    old_dirty_queue_entry: Option<(UnixNanos, u8)>,
    old_used_bytes: u64,
    old_dirty_end_offset: Option<u64>,
    old_is_data_lost: bool,
    old_quota_charge: InodeQuotaCharge,
    old_inline_data_charge: InlineDataCharge,
    /// The inode's parent directory when it was loaded; `None` if it was new or unlinked.
    old_parent: Option<InodeId>,
    old_ctime: UnixNanos,
    is_new: bool,
}

impl LoadedInode {
    pub(crate) fn from_new_inode(inode: Inode) -> Self {
        let (old_quota_charge, old_parent) = (InodeQuotaCharge::ZERO, None);
        Self {
            old_ctime: inode.ctime,
            inode,
            old_dirty_queue_entry: None,
            old_used_bytes: 0,
            old_dirty_end_offset: None,
            old_is_data_lost: false,
            old_quota_charge,
            old_inline_data_charge: InlineDataCharge::default(),
            old_parent,
            is_new: true,
        }
    }

    /// Returns the usage that the inode added to its volume's quota account when it was loaded.
    pub(crate) fn old_quota_charge(&self) -> InodeQuotaCharge {
        self.old_quota_charge
    }
}
impl Deref for LoadedInode {
    type Target = Inode;
    fn deref(&self) -> &Inode {
        &self.inode
    }
}
impl DerefMut for LoadedInode {
    fn deref_mut(&mut self) -> &mut Inode {
        &mut self.inode
    }
}

impl StateReader<'_> {
    pub(crate) fn find_inode(&self, id: InodeId) -> FsResult<Option<LoadedInode>> {
        let memo = self.0.record_cache();
        let inode = match memo.and_then(|m| m.inode(id)) {
            Some(known) => known,
            None => {
                let Some(bytes) = self.0.get(&key(INODE_TABLE, &[&be_bytes(id.0)])) else {
                    return Ok(None);
                };
                let inode: Inode = codec::decode(&bytes).map_err(|_| corrupt("inode"))?;
                if let Some(memo) = memo {
                    memo.cache_inode(inode.clone());
                }
                inode
            }
        };
        Ok(Some(LoadedInode {
            old_dirty_queue_entry: inode.dirty_queue_entry(),
            old_used_bytes: inode.used_bytes(),
            old_dirty_end_offset: inode.dirty_end_offset(),
            old_is_data_lost: inode.is_data_lost,
            old_quota_charge: inode.quota_charge(),
            old_inline_data_charge: inode.inline_data_charge(),
            old_parent: (inode.nlink > 0).then_some(inode.parent),
            old_ctime: inode.ctime,
            is_new: false,
            inode,
        }))
    }
    /// Loads an inode. Fails with ESTALE if it was deleted, with `Elsewhere` if another metadata
    /// shard has it, and with `Again` while it is moving to another shard.
    pub(crate) fn inode(&self, id: InodeId) -> FsResult<LoadedInode> {
        match self.find_inode(id)? {
            Some(n) if n.is_moving_shards() => {
                Err(crate::retry_later_error(crate::why::RETRY_REASON_MOVING_SHARDS))
            }
            Some(n) => Ok(n),
            None => Err(self.missing_inode_error(id)),
        }
    }
    /// Loads an inode that must be a directory; otherwise fails with ENOTDIR.
    pub(crate) fn dir_inode(&self, id: InodeId) -> FsResult<LoadedInode> {
        let dir = self.inode(id)?;
        if !dir.is_dir() {
            return Err(FsError::NotDirectory);
        }
        Ok(dir)
    }
    /// Loads an inode that must be a regular file; otherwise fails with the error that `open`
    /// should return.
    pub(crate) fn file_inode(&self, id: InodeId) -> FsResult<LoadedInode> {
        let file = self.inode(id)?;
        match file.kind {
            FileKind::File => Ok(file),
            FileKind::Directory => Err(FsError::IsDirectory),
            FileKind::HardLink => Err(FsError::Stale),
            FileKind::Symlink => Err(FsError::Invalid("a symbolic link can't be opened".into())),
            _ => Err(FsError::Invalid("only the kernel opens special files".into())),
        }
    }
}

impl CommandContext<'_> {
    /// Allocates an inode id. Its upper four bits name the pool of placement groups, and the next
    /// eight the metadata shard that created it. In a cluster with one shard, a directory gets a
    /// hash in these eight bits, and a file copies its parent's.
    pub(crate) fn new_inode_id(&mut self, parent: InodeId, kind: FileKind) -> FsResult<InodeId> {
        let pool = self.choose_pg_pool_for_new_inode(parent, kind)?;
        self.new_inode_id_in_pool(pool, parent, kind)
    }

    /// Like [`Self::new_inode_id`], in a given pool.
    pub(crate) fn new_inode_id_in_pool(
        &mut self,
        pool: u16,
        parent: InodeId,
        kind: FileKind,
    ) -> FsResult<InodeId> {
        let n = self.kv.increment_counter(StateCounter::NextInode)?;
        let incarnation = Incarnation(self.reader().counter(StateCounter::Incarnation)? as u16);
        if n >= InodeId::inode_counter_limit(incarnation) {
            return Err(FsError::NoSpace);
        }
        let shard = self.reader().shard_bits_for_new_inode_id(n, parent, kind)?;
        Ok(InodeId::new(pool << 8 | shard, incarnation, n))
    }

    pub(crate) fn save_inode(&mut self, mut n: LoadedInode) -> FsResult<()> {
        if n.is_new {
            let in_job = self.reader().belongs_to_job(&n)?;
            n.set_in_job_dir(in_job);
            // Reset the last use: an inode that has moved here has the command sequence numbers of
            // its old metadata shard, which mean nothing in this shard.
            n.last_command_sequences = LastCommandSequences::default();
        }
        // Every change that clients can see advances the ctime, so a different ctime reliably
        // detects a change.
        if n.is_new || n.ctime != n.old_ctime {
            n.last_command_sequences.record_modification(self.effective_command_sequence);
        }
        if n.old_parent != Some(n.parent) {
            n.volume = self.reader().derive_volume_from_parent(&n)?;
            // A directory has changed its volume, which only a repair can cause. Start correcting
            // the volume ids of the inodes below it.
            if n.is_dir() && !n.is_new && n.volume != n.old_quota_charge.volume {
                self.begin_reassigning_inode_volumes();
            }
        }
        let LoadedInode {
            inode,
            old_dirty_queue_entry,
            old_used_bytes,
            old_dirty_end_offset,
            old_is_data_lost,
            old_quota_charge,
            old_inline_data_charge,
            is_new,
            ..
        } = n;
        debug_assert!(inode.write_generation >= inode.layout.last_flushed_generation);
        let id = be_bytes(inode.id.0);
        let now_queued = inode.dirty_queue_entry();
        if old_dirty_queue_entry != now_queued {
            if let Some((since, _)) = old_dirty_queue_entry {
                self.kv.delete(&key(DIRTY_QUEUE_TABLE, &[&time_to_sortable_bytes(since), &id]));
            }
            if let Some((since, stage)) = now_queued {
                self.kv.put_new(
                    &key(DIRTY_QUEUE_TABLE, &[&time_to_sortable_bytes(since), &id]),
                    &[stage],
                );
            }
            self.kv.add_to_counter(
                StateCounter::DirtyInodes,
                i64::from(now_queued.is_some()) - i64::from(old_dirty_queue_entry.is_some()),
            )?;
        }
        self.update_pg_dirty_inode_table(inode.id, old_dirty_end_offset, inode.dirty_end_offset())?;
        debug_assert!(
            inode.layout.inline_data.0.is_empty()
                && !(inode.has_inline_data() && inode.layout.backing_object.is_some())
        );
        self.update_inline_data_table(
            inode.id,
            old_inline_data_charge,
            inode.inline_data_charge(),
        )?;
        if inode.is_data_lost != old_is_data_lost {
            self.kv.add_to_counter(
                StateCounter::LostFiles,
                i64::from(inode.is_data_lost) - i64::from(old_is_data_lost),
            )?;
        }
        if inode.used_bytes() != old_used_bytes {
            self.kv.add_to_counter(
                StateCounter::UsedBytes,
                (inode.used_bytes() as i64).wrapping_sub(old_used_bytes as i64),
            )?;
        }
        self.quota_editor().replace_inode_quota_charge(old_quota_charge, inode.quota_charge())?;
        let (place, record) = (key(INODE_TABLE, &[&id]), codec::encode(&inode));
        if is_new {
            self.kv.add_to_counter(StateCounter::Inodes, 1)?;
            self.kv.put_new(&place, &record);
        } else {
            self.kv.put(&place, &record);
        }
        if let Some(memo) = self.kv.record_cache() {
            memo.cache_inode(inode);
        }
        Ok(())
    }

    /// Deletes an inode's record, removes the inode from the dirty queue and all indexes, and
    /// updates counters and quotas.
    pub(crate) fn delete_inode_records(&mut self, mut n: LoadedInode) -> FsResult<()> {
        let id = be_bytes(n.id.0);
        if let Some((since, _)) = n.old_dirty_queue_entry {
            self.kv.delete(&key(DIRTY_QUEUE_TABLE, &[&time_to_sortable_bytes(since), &id]));
            self.kv.add_to_counter(StateCounter::DirtyInodes, -1)?;
        }
        self.update_pg_dirty_inode_table(n.inode.id, n.old_dirty_end_offset, None)?;
        self.update_inline_data_table(
            n.inode.id,
            n.old_inline_data_charge,
            InlineDataCharge::default(),
        )?;
        self.kv.add_to_counter(StateCounter::LostFiles, -i64::from(n.old_is_data_lost))?;
        self.quota_editor()
            .replace_inode_quota_charge(n.old_quota_charge, InodeQuotaCharge::ZERO)?;
        self.kv
            .add_to_counter(StateCounter::UsedBytes, (n.old_used_bytes as i64).wrapping_neg())?;
        self.kv.add_to_counter(StateCounter::Inodes, -1)?;
        if let Some(file) = n.inode.hard_link_target() {
            self.kv.delete(&key(HARD_LINK_TABLE, &[&be_bytes(file.0), &id]));
        }
        self.unregister_hard_link_tag(&mut n.inode);
        if n.has_xattrs() {
            self.kv.delete(&key(XATTR_TABLE, &[&id]));
        }
        if n.nlink == 0 {
            self.kv.delete(&key(UNLINKED_OPEN_INODE_TABLE, &[&id]));
        }
        self.announce_delete_to_previous_shards(n.id)?;
        self.kv.delete(&key(INODE_TABLE, &[&id]));
        Ok(())
    }
}
