//! The inode record, and how it is loaded and saved.
//!
//! Saving an inode also updates the counters and three indexes, so callers can't forget them:
//! - The dirty queue lists the inodes that must be flushed to S3, or are being flushed. A file
//!   enters it before any data node has its new bytes (I2). Unlinked files and jobs' temporary
//!   files are normally left out.
//! - The order of the changes that the bucket lacks ([`crate::flush::order`]).
//! - Each placement group's index lists the files of which the group may have bytes that S3 lacks
//!   ([`Inode::dirty_end_offset`]).

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode_parts::{
    DirInodeState, InlineDataFootprint, InodeCommandSequences, InodeQuotaCharge,
};
use crate::state::tables::*;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::{Permissions, inherited_mode_and_gid};
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::op::EntryName;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult, RetryReason, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};
use std::ops::{Deref, DerefMut};

/// The `attr_version` of an inode whose attributes have not changed in this cluster.
pub(crate) const FIRST_ATTR_VERSION: u64 = 1;
/// Flag in `mode_and_flags`: the inode has a record of extended attributes
/// ([`crate::tree::xattr`]).
const FLAG_HAS_XATTRS: u32 = 1 << 31;
/// Flag: the inode is on its way to another metadata shard ([`crate::shards::transfer`]).
const FLAG_IS_MOVING_SHARDS: u32 = 1 << 30;
/// Flag: the inode's S3 object has headers or metadata that another tool has set. The next upload
/// must preserve them (PROTOCOL R76).
const FLAG_HAS_FOREIGN_S3_METADATA: u32 = 1 << 29;
/// Flag: after the file was renamed, another writer replaced or deleted the file's S3 object at the
/// old key. The flush can't copy that object, so it tries to upload the bytes that data nodes still
/// have cached (PROTOCOL R36).
const FLAG_BACKING_OBJECT_CHANGED_OUTSIDE: u32 = 1 << 28;
/// Flag: the inode is in the temporary directories of jobs, below `.ebb`. Its path has no key in S3
/// ([`crate::users::job`]).
const FLAG_IN_JOB_DIR: u32 = 1 << 27;
/// Flag: a client has created the file in a delegated directory, but may not have sent the content
/// yet. A small file's content can follow with the client's later changes, to be stored in the
/// metadata plane (PROTOCOL R142).
const FLAG_AWAITS_CLIENT_INLINE_DATA: u32 = 1 << 26;
/// Flag: the file's bytes on the data nodes count only when a change batch commits them
/// ([`crate::clients::staging`]).
const FLAG_IS_STAGED: u32 = 1 << 25;
/// Flag: the file's staged bytes were discarded, and no grant has been issued since. So no data
/// node has any of its bytes.
const FLAG_WAS_DISCARDED: u32 = 1 << 24;
/// Flag: the inode has taken the name of a file that was given up with its data node.
const FLAG_REPLACES_ABANDONED_FILE: u32 = 1 << 23;
/// Flag: one of the file's extended attributes names gaps (PROTOCOL R291).
const FLAG_HAS_GAPS: u32 = 1 << 22;
/// Flag: the file has lost its name, but may still be stored ([`crate::flush::removals`]).
const FLAG_IS_REMOVAL_DEFERRED: u32 = 1 << 21;

/// The stored record of a file, directory, symbolic link, special file or hard link.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Inode {
    pub(crate) id: InodeId,
    pub(crate) kind: FileKind,
    /// The permission bits (the lowest 12), and flags such as [`FLAG_HAS_XATTRS`] in the highest
    /// bits.
    mode_and_flags: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) nlink: u32,
    pub(crate) size: u64,
    pub(crate) atime: UnixNanos,
    pub(crate) mtime: UnixNanos,
    pub(crate) ctime: UnixNanos,
    /// When the inode was last changed, and when it was last used by a writer or locked, as command
    /// sequence numbers. A client's queued changes may arrive after its session has ended. These
    /// numbers stop them from overwriting newer changes.
    pub(crate) command_sequences: InodeCommandSequences,
    pub(crate) etag: Etag,
    /// The inode's parent directory. An unlinked inode keeps its last parent.
    pub(crate) parent: InodeId,
    pub(crate) name: EntryName,
    /// False if the inode is known only from an S3 listing, which lacks most attributes. Until a
    /// HEAD request has loaded them, the inode can't be written or uploaded, and its attributes
    /// can't be set (R108).
    pub(crate) has_loaded_s3_attrs: bool,
    /// A counter that rises with each change of the attributes that a flush writes into the S3
    /// object's metadata.
    pub(crate) attr_version: u64,
    /// The value of `attr_version` that the S3 object was written with. If the two fields differ,
    /// the attributes must be flushed.
    pub(crate) attr_version_in_s3: u64,
    /// The file's current write generation, a counter that divides the file's writes among its
    /// flushes to S3. New writes carry this number. It can rise when a client gets a new permission
    /// to write, and also at a truncate.
    pub(crate) write_generation: Generation,
    /// No client gets permission to write with a `write_generation` up to this number again
    /// (invariant I5). It rises when a flush of dirty data begins, when the writers are fenced, and
    /// when another writer's S3 object replaces the file's content.
    pub(crate) highest_fenced_generation: Generation,
    pub(crate) flush_phase: FlushPhase,
    /// When the inode became dirty, or was flushed.
    pub(crate) dirtied_at: UnixNanos,
    pub(crate) layout: FileLayout,
    /// The end offset in bytes up to which clients have been permitted to write the file. 0: the
    /// file was never opened for writing, so no data node has dirty data of it.
    pub(crate) granted_write_offset_limit: u64,
    /// The file's past truncates, including completed ones, up to a maximum number. A client's
    /// report of a write can arrive after a later truncate. The history caps that write's end
    /// offset, so that the file doesn't grow again.
    pub(crate) past_truncates: Vec<PendingTruncate>,
    /// When the inode was last compared with S3, or flushed there.
    pub(crate) revalidated_at: UnixNanos,
    /// Whether the file's S3 object (`layout.backing_object`) is gone from the bucket, although the
    /// file still needs some of its bytes. Reading these bytes fails with EIO (R36).
    pub(crate) is_backing_object_lost: bool,
    /// Whether the file's unflushed data is lost, as after a failed data node was given up for
    /// good. Such a file can't be opened without truncating it to zero (see
    /// [`crate::nodes::abandon`]).
    pub(crate) is_data_lost: bool,
    /// Extra bytes whose meaning depends on `kind`:
    /// - Symbolic link: the target path.
    /// - Device: the device number.
    /// - Hard link ([`crate::tree::link`]): the linked file's inode id, big-endian.
    /// - Regular file imported from S3: the hard link tag from the object's metadata, if any. All
    ///   names of one file have the same tag.
    pub(crate) kind_specific_data: Vec<u8>,
    /// The volume that the inode belongs to, as derived from its path ([`crate::users::volume`]).
    pub(crate) volume: VolumeId,
    /// The bucket of a file's object, or of a directory's entries ([`crate::bucket::added`]).
    pub(crate) bucket: BucketId,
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
            command_sequences: InodeCommandSequences::default(),
            etag: Etag::default().derive_after_write(id, now),
            parent,
            name: name.to_vec(),
            has_loaded_s3_attrs: true,
            attr_version: FIRST_ATTR_VERSION,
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
            granted_write_offset_limit: 0,
            past_truncates: Vec::new(),
            revalidated_at: now,
            is_backing_object_lost: false,
            is_data_lost: false,
            kind_specific_data: Vec::new(),
            volume: VolumeId::NONE,
            bucket: BucketId::FIRST,
            dir: (kind == FileKind::Directory).then(|| DirInodeState::new_fully_listed(now)),
        }
    }

    /// Returns the S3 object of a clean inode. `None`: the inode is dirty, has no object, or is
    /// unlinked.
    ///
    /// The object may be at the key of a previous path, because the files below a renamed directory
    /// are marked as dirty only later.
    pub(crate) fn backing_object_if_clean(&self) -> Option<&BackingObject> {
        self.layout
            .backing_object
            .as_ref()
            .filter(|_| self.flush_phase == FlushPhase::Clean && self.nlink > 0)
    }
    /// Whether the inode is stored in the bucket under its path. False for the root directory,
    /// unlinked inodes, and the temporary files of jobs.
    pub(crate) fn has_s3_key(&self) -> bool {
        self.nlink > 0 && self.id != InodeId::ROOT && !self.is_in_job_dir()
    }
    /// Whether this is the directory of an added bucket.
    pub(crate) fn is_bucket_dir(&self) -> bool {
        self.is_dir() && self.parent == InodeId::ROOT && self.bucket != BucketId::FIRST
    }
    /// The bucket that has the inode's own object.
    pub(crate) fn bucket_of_own_object(&self) -> BucketId {
        if self.is_bucket_dir() { BucketId::FIRST } else { self.bucket }
    }
    pub(crate) fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }
    /// Whether this is a directory that has lost files by eviction since it was last complete.
    pub(crate) fn has_evicted_files(&self) -> bool {
        self.dir.as_ref().is_some_and(|dir| dir.evicted_files.is_some())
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
    pub(crate) fn set_has_gaps(&mut self, has: bool) {
        self.set_flag(FLAG_HAS_GAPS, has);
    }

    pub(crate) fn is_removal_deferred(&self) -> bool {
        self.mode_and_flags & FLAG_IS_REMOVAL_DEFERRED != 0
    }
    pub(crate) fn set_is_removal_deferred(&mut self, is_deferred: bool) {
        self.set_flag(FLAG_IS_REMOVAL_DEFERRED, is_deferred);
    }

    pub(crate) fn is_moving_shards(&self) -> bool {
        self.mode_and_flags & FLAG_IS_MOVING_SHARDS != 0
    }
    pub(crate) fn set_is_moving_shards(&mut self, moving: bool) {
        self.set_flag(FLAG_IS_MOVING_SHARDS, moving);
    }

    pub(crate) fn has_foreign_s3_metadata(&self) -> bool {
        self.mode_and_flags & FLAG_HAS_FOREIGN_S3_METADATA != 0
    }
    pub(crate) fn set_has_foreign_s3_metadata(&mut self, foreign: bool) {
        self.set_flag(FLAG_HAS_FOREIGN_S3_METADATA, foreign);
    }

    pub(crate) fn is_backing_object_changed_outside(&self) -> bool {
        self.mode_and_flags & FLAG_BACKING_OBJECT_CHANGED_OUTSIDE != 0
    }
    pub(crate) fn set_backing_object_changed_outside(&mut self, replaced: bool) {
        self.set_flag(FLAG_BACKING_OBJECT_CHANGED_OUTSIDE, replaced);
    }

    pub(crate) fn is_in_job_dir(&self) -> bool {
        self.mode_and_flags & FLAG_IN_JOB_DIR != 0
    }
    pub(crate) fn set_is_in_job_dir(&mut self, in_job: bool) {
        self.set_flag(FLAG_IN_JOB_DIR, in_job);
    }

    /// Whether the client that created this file in a delegated directory may still send its
    /// content as inline data. That is no longer possible once the file is opened, written,
    /// truncated, hard-linked or flushed.
    pub(crate) fn awaits_client_inline_data(&self) -> bool {
        self.mode_and_flags & FLAG_AWAITS_CLIENT_INLINE_DATA != 0 && self.is_never_written()
    }
    /// Whether the file has exactly one name, is empty, and no client was ever given permission to
    /// write it on the data nodes.
    pub(crate) fn is_never_written(&self) -> bool {
        self.write_generation == Generation(0) && self.size == 0 && self.nlink == 1
    }
    pub(crate) fn set_awaits_client_inline_data(&mut self, awaits: bool) {
        self.set_flag(FLAG_AWAITS_CLIENT_INLINE_DATA, awaits);
    }

    pub(crate) fn is_staged(&self) -> bool {
        self.mode_and_flags & FLAG_IS_STAGED != 0
    }
    pub(crate) fn set_is_staged(&mut self, is_staged: bool) {
        self.set_flag(FLAG_IS_STAGED, is_staged);
    }
    pub(crate) fn was_discarded(&self) -> bool {
        self.mode_and_flags & FLAG_WAS_DISCARDED != 0
    }
    pub(crate) fn set_was_discarded(&mut self, was_discarded: bool) {
        self.set_flag(FLAG_WAS_DISCARDED, was_discarded);
    }

    /// False again once another writer has replaced the file's object.
    pub(crate) fn replaces_abandoned_file(&self) -> bool {
        self.mode_and_flags & FLAG_REPLACES_ABANDONED_FILE != 0
            && self.layout.object_lineage == Lineage(1)
    }
    pub(crate) fn mark_as_replacing_abandoned_file(&mut self) {
        self.set_flag(FLAG_REPLACES_ABANDONED_FILE, true);
    }

    /// Whether this is a tmpfile that a request may give its first name. Naming an unlinked file
    /// would be unsafe, because the S3 key of its old name may still have an object, or a request
    /// in flight.
    pub(crate) fn is_tmpfile(&self) -> bool {
        self.nlink == 0 && self.name.is_empty() && !self.is_staged()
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
            is_dirty: self.dirty_queue_time_and_phase().is_some() || self.is_in_job_dir(),
            has_xattrs: self.has_xattrs(),
            has_gaps: self.mode_and_flags & FLAG_HAS_GAPS != 0,
            is_in_job_dir: self.is_in_job_dir(),
            volume: self.volume,
        }
    }

    /// Returns the version number that the file's content gets with its next upload to S3.
    pub(crate) fn next_content_id(&self) -> ContentId {
        ContentId(self.layout.content_id.0 + 1)
    }

    /// Returns the inode's entry in the queue of inodes to flush to S3: the time when the inode
    /// became dirty, and its `flush_phase` as a byte. `None`: the inode doesn't belong in the
    /// queue.
    pub(crate) fn dirty_queue_time_and_phase(&self) -> Option<(UnixNanos, u8)> {
        let flushing = self.is_being_flushed();
        // A job's temporary file is normally not flushed. But once the file has an S3 object,
        // because its data nodes couldn't keep it, its later writes are flushed too. The reason is
        // that S3 may execute an unanswered upload late, and so replace that object. Only another
        // flush would notice this (R89).
        let is_flushed = !self.is_in_job_dir()
            || self.layout.backing_object.is_some() && self.may_hold_dirty_data();
        let has_key = self.nlink > 0 || self.is_removal_deferred();
        let waiting = has_key && self.flush_phase == FlushPhase::Dirty && is_flushed;
        (flushing || waiting).then(|| (self.dirtied_at, self.flush_phase.encode_for_dirty_queue()))
    }

    /// Returns the end offset up to which data nodes may have dirty or cached data of the file.
    /// News of a flush, truncate or delete must go to each primary that serves a part of the file
    /// below this offset.
    pub(crate) fn end_offset_on_data_nodes(&self) -> u64 {
        self.granted_write_offset_limit.max(
            self.layout
                .backing_object
                .as_ref()
                .map_or(self.layout.inline_data_bytes.into(), |b| b.length),
        )
    }

    /// Returns the bytes that the inode adds to the used space: the size of a regular file,
    /// otherwise 0.
    pub(crate) fn used_bytes(&self) -> u64 {
        if self.is_file() && !self.is_removal_deferred() { self.size } else { 0 }
    }
}

/// An inode that was loaded in order to be changed. The other fields remember what the inode
/// contributed to indexes, counters and quotas when it was loaded. [`CommandContext::save_inode`]
/// compares them with the changed inode, and updates whatever differs.
#[derive(Clone, Debug)]
pub(crate) struct LoadedInode {
    inode: Inode,
    dirty_time_and_phase_at_load: Option<(UnixNanos, u8)>,
    object_bucket_at_load: BucketId,
    used_bytes_at_load: u64,
    dirty_end_offset_at_load: Option<u64>,
    was_data_lost_at_load: bool,
    quota_charge_at_load: InodeQuotaCharge,
    inline_data_footprint_at_load: InlineDataFootprint,
    /// The inode's parent directory when it was loaded; `None` if it was new or unlinked.
    parent_at_load: Option<InodeId>,
    ctime_at_load: UnixNanos,
    etag_at_load: Etag,
    content_id_at_load: ContentId,
    write_generation_at_load: Generation,
    fenced_generation_at_load: Generation,
    is_new: bool,
}

/// What a command has done to an inode, as far as the order in the bucket depends on it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct InodeUpdate {
    pub(crate) was_dirty: bool,
    /// A client has changed the inode, or has got the permission to write it.
    pub(crate) is_changed: bool,
    /// A writer has reported new bytes, or the inode was truncated.
    pub(crate) is_written: bool,
    /// A tmpfile was linked, or a rename has brought the inode from another metadata shard.
    pub(crate) is_linked: bool,
    /// The inode has a new file's late bytes, and replaces only that file's empty object (R166).
    pub(crate) continues_new_file: bool,
    /// A directory above the inode may have been renamed.
    pub(crate) may_have_new_path: bool,
    /// The inode has got the first write grant since its running flush began.
    pub(crate) is_written_during_flush: bool,
    pub(crate) ends_flush: bool,
    pub(crate) has_new_object: bool,
}

impl InodeUpdate {
    pub(crate) fn linked() -> Self {
        Self { is_linked: true, ..Self::default() }
    }

    pub(crate) fn continued() -> Self {
        Self { continues_new_file: true, ..Self::default() }
    }
}

impl LoadedInode {
    pub(crate) fn from_new_inode(inode: Inode) -> Self {
        let (quota_charge_at_load, parent_at_load) = (InodeQuotaCharge::ZERO, None);
        Self {
            ctime_at_load: inode.ctime,
            etag_at_load: inode.etag,
            content_id_at_load: inode.layout.content_id,
            write_generation_at_load: inode.write_generation,
            fenced_generation_at_load: inode.highest_fenced_generation,
            inode,
            dirty_time_and_phase_at_load: None,
            object_bucket_at_load: BucketId::FIRST,
            used_bytes_at_load: 0,
            dirty_end_offset_at_load: None,
            was_data_lost_at_load: false,
            quota_charge_at_load,
            inline_data_footprint_at_load: InlineDataFootprint::default(),
            parent_at_load,
            is_new: true,
        }
    }

    /// Returns how much the inode counted toward its volume's quota before the current changes.
    pub(crate) fn quota_charge_at_load(&self) -> InodeQuotaCharge {
        self.quota_charge_at_load
    }

    /// Describes the changes since the load. `sequence` is their place in the order of commands.
    fn update_since_load(&self, sequence: u64) -> InodeUpdate {
        let was_flushing = self.dirty_time_and_phase_at_load.is_some_and(|(_, stage)| stage != 0);
        let ends_flush = was_flushing && !self.is_being_flushed();
        let is_written_during_flush = self.is_being_flushed()
            && self.write_generation > self.write_generation_at_load
            && self.highest_fenced_generation == self.fenced_generation_at_load;
        let is_written = self.etag != self.etag_at_load;
        InodeUpdate {
            was_dirty: self.dirty_time_and_phase_at_load.is_some(),
            is_changed: self.ctime != self.ctime_at_load
                || self.command_sequences.last_write_or_lock_sequence == sequence
                || is_written
                || is_written_during_flush,
            is_written,
            is_linked: false,
            continues_new_file: false,
            may_have_new_path: ends_flush,
            is_written_during_flush,
            ends_flush,
            has_new_object: self.layout.content_id != self.content_id_at_load,
        }
    }

    /// Asserts the rules that no command may break, whatever it has changed.
    fn debug_assert_may_be_saved(&self) {
        debug_assert!(
            self.write_generation >= self.write_generation_at_load,
            "principle 2: a generation goes back"
        );
        debug_assert!(
            self.write_generation >= self.layout.last_flushed_generation,
            "principle 2: a future generation is flushed"
        );
        debug_assert!(
            self.layout.content_id >= self.content_id_at_load,
            "R34: a content id goes back"
        );
        debug_assert!(
            self.highest_fenced_generation >= self.fenced_generation_at_load,
            "principle 4: a fenced writer may write again"
        );
        debug_assert!(
            self.attr_version >= self.attr_version_in_s3,
            "I3: a later change of attributes would count as uploaded"
        );
        let is_flushing = self.is_being_flushed();
        debug_assert!(!(self.is_moving_shards() && is_flushing), "R64: a frozen inode is flushed");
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
        let memo = self.0.decoded_record_cache();
        let inode = match memo.and_then(|m| m.inode(id)) {
            Some(known) => known,
            None => {
                let place = key(INODE_TABLE, &[&be_bytes(id.0)]);
                let Some(inode) = self.get_record::<Inode>(&place, "inode")? else {
                    return Ok(None);
                };
                if let Some(memo) = memo {
                    memo.insert_inode(inode.clone());
                }
                inode
            }
        };
        Ok(Some(LoadedInode {
            dirty_time_and_phase_at_load: inode.dirty_queue_time_and_phase(),
            object_bucket_at_load: inode.bucket_of_own_object(),
            used_bytes_at_load: inode.used_bytes(),
            dirty_end_offset_at_load: inode.dirty_end_offset(),
            was_data_lost_at_load: inode.is_data_lost,
            quota_charge_at_load: inode.quota_charge(),
            inline_data_footprint_at_load: inode.inline_data_footprint(),
            parent_at_load: (inode.nlink > 0).then_some(inode.parent),
            ctime_at_load: inode.ctime,
            etag_at_load: inode.etag,
            content_id_at_load: inode.layout.content_id,
            write_generation_at_load: inode.write_generation,
            fenced_generation_at_load: inode.highest_fenced_generation,
            is_new: false,
            inode,
        }))
    }
    /// Loads an inode. Fails with ESTALE if it was deleted, with `Elsewhere` if another metadata
    /// shard has it, and with `Again` while it is moving to another shard.
    pub(crate) fn inode(&self, id: InodeId) -> FsResult<LoadedInode> {
        match self.find_inode(id)? {
            Some(n) if n.is_moving_shards() => Err(crate::deferred(RetryReason::InodeMoving)),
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
    /// Allocates an id for a new inode in the directory `parent`.
    ///
    /// The id's upper four bits select the pool of placement groups for the file's data. The next
    /// eight bits are the index of this metadata shard.
    ///
    /// With a single shard these eight bits mean nothing. A directory still gets a hash of the
    /// inode counter there, and a file copies its parent's bits, so that replaying an old Raft log
    /// gives the same ids.
    pub(crate) fn new_inode_id(&mut self, parent: InodeId, kind: FileKind) -> FsResult<InodeId> {
        let pool = self.choose_pg_pool_for_new_inode(parent, kind)?;
        self.new_inode_id_in_pool(pool, parent, kind)
    }

    /// Allocates an id for a new inode whose data goes to the given pool of placement groups.
    /// [`Self::new_inode_id`] describes the id's bits.
    pub(crate) fn new_inode_id_in_pool(
        &mut self,
        pool: u16,
        parent: InodeId,
        kind: FileKind,
    ) -> FsResult<InodeId> {
        let n = self.kv.increment_counter(StateCounter::NextInode)?;
        let incarnation = self.reader().own_incarnation()?;
        if n >= InodeId::counter_limit_to_fit_st_ino(incarnation) {
            return Err(FsError::NoSpace);
        }
        let shard = self.reader().shard_bits_for_new_inode_id(n, parent, kind)?;
        Ok(InodeId::new(pool << 8 | shard, incarnation, n))
    }

    pub(crate) fn save_inode(&mut self, mut n: LoadedInode) -> FsResult<()> {
        n.debug_assert_may_be_saved();
        if n.is_new {
            let in_job = self.reader().belongs_to_job(&n)?;
            n.set_is_in_job_dir(in_job);
            // Forget which commands last changed or locked the inode. If the inode has moved here
            // from another metadata shard, these sequence numbers are the other shard's, and mean
            // nothing here.
            n.command_sequences = InodeCommandSequences::default();
        }
        // Every change that a client makes to an inode advances the ctime, so a different ctime
        // reliably detects such a change.
        if n.is_new || n.ctime != n.ctime_at_load {
            n.command_sequences.advance_modification_sequence(self.change_order_sequence);
        }
        if n.is_new || n.layout.content_id != n.content_id_at_load {
            n.command_sequences.last_object_sequence = self.command_sequence;
            // The simulator compares the nodes' cached bytes with this object.
            tracing::trace!(
                target: "ebb::content",
                inode = n.id.0,
                content_id = n.layout.content_id.0,
                etag = n.layout.backing_object.as_ref().map_or("", |b| b.etag.as_str()),
                "an inode has a new content"
            );
        }
        if n.parent_at_load != Some(n.parent) {
            if n.nlink > 0 {
                n.bucket = self.reader().find_inode(n.parent)?.map_or(n.bucket, |dir| dir.bucket);
            }
            n.volume = self.reader().derive_volume_from_parent(&n)?;
            // The directory now belongs to another volume. No client operation can cause this, only
            // a repair by `ebb fsck`. Start the background pass that corrects the volume ids of the
            // inodes below the directory.
            if n.is_dir() && !n.is_new && n.volume != n.quota_charge_at_load.volume {
                self.begin_reassigning_inode_volumes();
            }
        }
        self.update_order_of_inode(&n, n.update_since_load(self.change_order_sequence))?;
        let LoadedInode {
            inode,
            dirty_time_and_phase_at_load,
            object_bucket_at_load,
            used_bytes_at_load,
            dirty_end_offset_at_load,
            was_data_lost_at_load,
            quota_charge_at_load,
            inline_data_footprint_at_load,
            is_new,
            ..
        } = n;
        let id = be_bytes(inode.id.0);
        let now_queued = inode.dirty_queue_time_and_phase();
        let bucket = inode.bucket_of_own_object();
        if (dirty_time_and_phase_at_load, object_bucket_at_load) != (now_queued, bucket) {
            if let Some((since, _)) = dirty_time_and_phase_at_load {
                self.kv.delete(&dirty_queue_key(object_bucket_at_load, since, inode.id));
            }
            if let Some((since, stage)) = now_queued {
                self.kv.put_new(&dirty_queue_key(bucket, since, inode.id), &[stage]);
            }
            self.kv.add_to_counter(
                StateCounter::DirtyInodes,
                i64::from(now_queued.is_some()) - i64::from(dirty_time_and_phase_at_load.is_some()),
            )?;
        }
        self.reindex_dirty_inode_by_pg(
            inode.id,
            dirty_end_offset_at_load,
            inode.dirty_end_offset(),
        )?;
        debug_assert!(
            inode.layout.inline_data.0.is_empty()
                && !(inode.has_inline_data() && inode.layout.backing_object.is_some()),
            "R142: inline data is in the inode's record, or beside an object"
        );
        self.update_inline_data_table(
            inode.id,
            inline_data_footprint_at_load,
            inode.inline_data_footprint(),
        )?;
        if inode.is_data_lost != was_data_lost_at_load {
            self.kv.add_to_counter(
                StateCounter::LostFiles,
                i64::from(inode.is_data_lost) - i64::from(was_data_lost_at_load),
            )?;
        }
        if inode.used_bytes() != used_bytes_at_load {
            self.kv.add_to_counter(
                StateCounter::UsedBytes,
                (inode.used_bytes() as i64).wrapping_sub(used_bytes_at_load as i64),
            )?;
        }
        self.quota_editor()
            .replace_inode_quota_charge(quota_charge_at_load, inode.quota_charge())?;
        let (place, record) = (key(INODE_TABLE, &[&id]), self.kv.encode_record(&inode));
        if is_new {
            self.kv.add_to_counter(StateCounter::Inodes, 1)?;
            if inode.is_dir() {
                self.kv.add_to_counter(StateCounter::Directories, 1)?;
            }
            self.kv.put_new(&place, &record);
        } else {
            self.kv.put(&place, &record);
        }
        if let Some(memo) = self.kv.decoded_record_cache() {
            memo.insert_inode(inode);
        }
        Ok(())
    }

    /// Deletes an inode's record, removes the inode from the dirty queue and other indexes, and
    /// updates counters and quotas. Leaves its directory entry and the records of its S3 key to the
    /// caller.
    pub(crate) fn delete_inode_records(&mut self, mut n: LoadedInode) -> FsResult<()> {
        debug_assert_ne!(n.id, InodeId::ROOT, "the root is deleted");
        let id = be_bytes(n.id.0);
        if let Some((since, _)) = n.dirty_time_and_phase_at_load {
            self.kv.delete(&dirty_queue_key(n.object_bucket_at_load, since, n.id));
            self.kv.add_to_counter(StateCounter::DirtyInodes, -1)?;
            self.remove_unstored_file(&n)?;
        }
        self.reindex_dirty_inode_by_pg(n.inode.id, n.dirty_end_offset_at_load, None)?;
        self.update_inline_data_table(
            n.inode.id,
            n.inline_data_footprint_at_load,
            InlineDataFootprint::default(),
        )?;
        self.kv.add_to_counter(StateCounter::LostFiles, -i64::from(n.was_data_lost_at_load))?;
        self.quota_editor()
            .replace_inode_quota_charge(n.quota_charge_at_load, InodeQuotaCharge::ZERO)?;
        self.kv.add_to_counter(
            StateCounter::UsedBytes,
            (n.used_bytes_at_load as i64).wrapping_neg(),
        )?;
        self.kv.add_to_counter(StateCounter::Inodes, -1)?;
        if n.is_dir() {
            self.kv.add_to_counter(StateCounter::Directories, -1)?;
        }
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
        if n.is_removal_deferred() {
            self.forget_deferred_removal(n.id);
        }
        if n.mode_and_flags & FLAG_REPLACES_ABANDONED_FILE != 0 {
            self.forget_abandoned_file_replaced_by(n.id)?;
        }
        self.notify_former_shards_of_delete(n.id)?;
        self.kv.delete(&key(INODE_TABLE, &[&id]));
        Ok(())
    }
}
