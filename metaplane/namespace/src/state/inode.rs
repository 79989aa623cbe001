//! The inode record, and how it is loaded and saved.
//!
//! Saving an inode also updates the dirty queue and the counters, so callers can't forget them. An
//! inode is in the queue if it has a key and S3 doesn't have it yet (I2), or while a flush of it
//! runs. It is in its groups' tables while nodes may have bytes that S3 doesn't have
//! ([`crate::nodes::dirty_end_offset`]).

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::dirtiness::Phase;
use crate::state::inode_parts::{Charge, Directory, InlineCharge, LastUse};
use crate::state::tables::*;
use ebb_dataplane_protocol::{codec, *};
use ebb_metaplane_protocol::attr::{Permissions, made_in};
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::op::Name;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult, Time};
use rkyv::{Archive, Deserialize, Serialize};
use std::ops::{Deref, DerefMut};

/// Flag beside the permission bits: the inode has extended attributes ([`crate::tree::xattr`]).
const HAS_XATTRS: u32 = 1 << 31;
/// Flag: the inode is on its way to another metadata shard ([`crate::shards::transfer`]).
const MOVING_TO_OTHER_SHARD: u32 = 1 << 30;
/// Flag: its object has headers or metadata of other programs (PROTOCOL R76).
const HAS_FOREIGN_METADATA: u32 = 1 << 29;
/// Flag: its object was replaced or deleted outside after the file was renamed. Nodes may still
/// have its clean bytes (PROTOCOL R36).
const BASE_REPLACED: u32 = 1 << 28;
/// Flag: it belongs to a job, and has no key in S3 ([`crate::users::job`]).
const IN_JOB: u32 = 1 << 27;
/// Flag: a batch has created the file, and a later batch may bring its inline data (PROTOCOL R142).
const AWAITS_INLINE_DATA: u32 = 1 << 26;

/// An inode.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Inode {
    pub(crate) id: InodeId,
    pub(crate) kind: FileKind,
    /// Permission bits, and the flags above.
    mode_and_flags: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) nlink: u32,
    pub(crate) size: u64,
    pub(crate) atime: Time,
    pub(crate) mtime: Time,
    pub(crate) ctime: Time,
    /// When the inode was last changed and used, in the log's order. Late batches need this.
    pub(crate) last: LastUse,
    pub(crate) etag: Etag,
    /// The directory of its name (of its last name, once unlinked).
    pub(crate) parent: InodeId,
    pub(crate) name: Name,
    /// False: known only from a LIST; a HEAD is due before the inode is changed or stored (R108).
    pub(crate) attrs_complete: bool,
    /// Counts changes of the object's metadata.
    pub(crate) meta_version: u64,
    /// `meta_version` of the object in S3.
    pub(crate) stored_meta: u64,
    /// The highest generation granted or begun.
    pub(crate) generation: Generation,
    /// Generations up to this one were sealed or fenced, and are never granted again (I5).
    pub(crate) sealed_up_to: Generation,
    pub(crate) phase: Phase,
    /// When the inode became dirty.
    pub(crate) dirty_since: Time,
    pub(crate) layout: FileLayout,
    /// Upper bound of writes. 0: never opened for writing, so no node has dirty data of it.
    pub(crate) alloc_limit: u64,
    /// Truncates that clip the ends in late commits, including truncates that are no longer
    /// pending.
    pub(crate) clips: Vec<PendingTruncate>,
    /// When the inode was last compared with S3.
    pub(crate) validated: Time,
    /// The object in `layout.backing` is gone, and some of its bytes are needed (R36).
    pub(crate) base_lost: bool,
    /// Its data was lost with an abandoned node: it can't be opened (see
    /// [`crate::nodes::abandon`]).
    pub(crate) lost: bool,
    /// Content of an inline kind: the target of a symbolic link, the number of a device. For a
    /// further name of a file ([`crate::tree::link`]): the file's number, big-endian. For a file
    /// that was found with several names: the link tag of their objects.
    pub(crate) target: Vec<u8>,
    /// Its stamp ([`crate::users::volume`]).
    pub(crate) volume: VolumeId,
    /// Only for directories.
    pub(crate) dir: Option<Directory>,
}

impl Inode {
    /// An inode without a history.
    pub(crate) fn new(
        id: InodeId,
        kind: FileKind,
        parent: InodeId,
        name: &[u8],
        permissions: Permissions,
        now: Time,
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
            last: LastUse::default(),
            etag: Etag::default().next(id, now),
            parent,
            name: name.to_vec(),
            attrs_complete: true,
            meta_version: 1,
            stored_meta: 0,
            generation: Generation(0),
            sealed_up_to: Generation(0),
            phase: Phase::Clean,
            dirty_since: now,
            layout: FileLayout {
                version: LayoutVersion(1),
                content: ContentId(0),
                lineage: Lineage(1),
                ..FileLayout::default()
            },
            alloc_limit: 0,
            clips: Vec::new(),
            validated: now,
            base_lost: false,
            lost: false,
            target: Vec::new(),
            volume: VolumeId::NONE,
            dir: (kind == FileKind::Directory).then(|| Directory::complete(now)),
        }
    }

    /// The object that has the whole inode, even if it is still at an old key. `None`: the inode is
    /// dirty, or has no object or no name.
    pub(crate) fn clean_object(&self) -> Option<&Backing> {
        self.layout.backing.as_ref().filter(|_| self.phase == Phase::Clean && self.nlink > 0)
    }
    /// Whether the inode's path is a key in S3.
    pub(crate) fn has_key(&self) -> bool {
        self.nlink > 0 && self.id != InodeId::ROOT && !self.is_in_job()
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
    /// Mode, owner and group of a new inode in this directory.
    pub(crate) fn permissions_for_child(
        &self,
        kind: FileKind,
        requested: Permissions,
    ) -> Permissions {
        let (mode, gid) = made_in(self.mode(), self.gid, kind, requested.mode, requested.gid);
        Permissions { mode, uid: requested.uid, gid }
    }
    pub(crate) fn has_xattrs(&self) -> bool {
        self.mode_and_flags & HAS_XATTRS != 0
    }
    pub(crate) fn set_has_xattrs(&mut self, has: bool) {
        self.set_flag(HAS_XATTRS, has);
    }

    pub(crate) fn is_moving(&self) -> bool {
        self.mode_and_flags & MOVING_TO_OTHER_SHARD != 0
    }
    pub(crate) fn set_moving(&mut self, moving: bool) {
        self.set_flag(MOVING_TO_OTHER_SHARD, moving);
    }

    pub(crate) fn is_foreign(&self) -> bool {
        self.mode_and_flags & HAS_FOREIGN_METADATA != 0
    }
    pub(crate) fn set_foreign(&mut self, foreign: bool) {
        self.set_flag(HAS_FOREIGN_METADATA, foreign);
    }

    pub(crate) fn is_base_replaced(&self) -> bool {
        self.mode_and_flags & BASE_REPLACED != 0
    }
    pub(crate) fn set_base_replaced(&mut self, replaced: bool) {
        self.set_flag(BASE_REPLACED, replaced);
    }

    pub(crate) fn is_in_job(&self) -> bool {
        self.mode_and_flags & IN_JOB != 0
    }
    pub(crate) fn set_in_job(&mut self, in_job: bool) {
        self.set_flag(IN_JOB, in_job);
    }

    /// Whether a batch may still bring the file's inline data. A write grant, a truncate, an open,
    /// another name and a flush each end the wait.
    pub(crate) fn awaits_inline_data(&self) -> bool {
        self.mode_and_flags & AWAITS_INLINE_DATA != 0 && self.is_never_written()
    }
    /// Whether a file has one name, and never had bytes or a write grant.
    pub(crate) fn is_never_written(&self) -> bool {
        self.generation == Generation(0) && self.size == 0 && self.nlink == 1
    }
    pub(crate) fn set_awaits_inline_data(&mut self, awaits: bool) {
        self.set_flag(AWAITS_INLINE_DATA, awaits);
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
            is_implied: self.is_implied(),
            generation: self.generation,
            content: self.layout.content,
            lineage: self.layout.lineage,
            dirty: self.dirty_queue_position().is_some() || self.is_in_job(),
            xattrs: self.has_xattrs(),
            in_job: self.is_in_job(),
            volume: self.volume,
        }
    }

    /// Content id of the next object.
    pub(crate) fn next_content(&self) -> ContentId {
        ContentId(self.layout.content.0 + 1)
    }

    /// The inode's place in the dirty queue.
    pub(crate) fn dirty_queue_position(&self) -> Option<(Time, u8)> {
        let flushing = matches!(self.phase, Phase::Sealing(_) | Phase::Flushing(_));
        // After its first spill, a job's file is flushed like others. A store that lands late may
        // replace its base, and only the next flush finds that (R89).
        let is_flushed =
            !self.is_in_job() || self.layout.backing.is_some() && self.may_hold_dirty_data();
        let waiting = self.nlink > 0 && self.phase == Phase::Dirty && is_flushed;
        (flushing || waiting).then(|| (self.dirty_since, self.phase.stage()))
    }

    /// End of the range in which nodes may have data of the file. Notices go to the primaries of
    /// that range.
    pub(crate) fn end_offset_on_nodes(&self) -> u64 {
        self.alloc_limit
            .max(self.layout.backing.as_ref().map_or(self.layout.inline_bytes.into(), |b| b.length))
    }

    /// Bytes that count as used: those of regular files.
    pub(crate) fn used_bytes(&self) -> u64 {
        if self.is_file() { self.size } else { 0 }
    }
}

/// A loaded inode, with what it contributed to the dirty queue, the tables and the counters when it
/// was loaded. [`Ctx::save`] applies the difference.
#[derive(Clone, Debug)]
pub(crate) struct LoadedInode {
    inode: Inode,
    queued: Option<(Time, u8)>,
    used: u64,
    held: Option<u64>,
    lost: bool,
    charge: Charge,
    inline_data: InlineCharge,
    /// The directory of its name, if it had one.
    saved_parent: Option<InodeId>,
    saved_ctime: Time,
    is_new: bool,
}

impl LoadedInode {
    pub(crate) fn created(inode: Inode) -> Self {
        let (charge, saved_parent) = (Charge::NONE, None);
        Self {
            saved_ctime: inode.ctime,
            inode,
            queued: None,
            used: 0,
            held: None,
            lost: false,
            charge,
            inline_data: InlineCharge::default(),
            saved_parent,
            is_new: true,
        }
    }

    /// What the inode added to an account when it was loaded.
    pub(crate) fn saved_charge(&self) -> Charge {
        self.charge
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

impl Reader<'_> {
    pub(crate) fn find_inode(&self, id: InodeId) -> FsResult<Option<LoadedInode>> {
        let memo = self.0.memo();
        let inode = match memo.and_then(|m| m.inode(id)) {
            Some(known) => known,
            None => {
                let Some(bytes) = self.0.get(&key(INODE_TABLE, &[&be(id.0)])) else {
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
            queued: inode.dirty_queue_position(),
            used: inode.used_bytes(),
            held: inode.dirty_end_offset(),
            lost: inode.lost,
            charge: inode.charge(),
            inline_data: inode.inline_charge(),
            saved_parent: (inode.nlink > 0).then_some(inode.parent),
            saved_ctime: inode.ctime,
            is_new: false,
            inode,
        }))
    }
    /// The inode. ESTALE if it is gone; `Again` while it is on its way to another metadata shard.
    pub(crate) fn inode(&self, id: InodeId) -> FsResult<LoadedInode> {
        match self.find_inode(id)? {
            Some(n) if n.is_moving() => Err(crate::again(crate::why::MOVING)),
            Some(n) => Ok(n),
            None => Err(self.missing_inode(id)),
        }
    }
    /// The inode of a directory.
    pub(crate) fn dir_inode(&self, id: InodeId) -> FsResult<LoadedInode> {
        let dir = self.inode(id)?;
        if !dir.is_dir() {
            return Err(FsError::NotDirectory);
        }
        Ok(dir)
    }
    /// The inode of a regular file.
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

impl Ctx<'_> {
    /// An unused inode id. Its upper four bits are the pool; the next eight are the metadata shard
    /// that made it. In a cluster with one shard, a file gets its parent's value there, and
    /// directories are spread.
    pub(crate) fn new_inode_id(&mut self, parent: InodeId, kind: FileKind) -> FsResult<InodeId> {
        let pool = self.pool_for(parent, kind)?;
        self.new_inode_id_in(pool, parent, kind)
    }

    /// Like [`Self::new_inode_id`], in a given pool.
    pub(crate) fn new_inode_id_in(
        &mut self,
        pool: u16,
        parent: InodeId,
        kind: FileKind,
    ) -> FsResult<InodeId> {
        let n = self.kv.next(Counter::NextInode)?;
        let incarnation = Incarnation(self.read().counter(Counter::Incarnation)? as u16);
        if n >= InodeId::counter_end(incarnation) {
            return Err(FsError::NoSpace);
        }
        let shard = self.read().shard_bits_for_new_inode(n, parent, kind)?;
        Ok(InodeId::new(pool << 8 | shard, incarnation, n))
    }

    pub(crate) fn save(&mut self, mut n: LoadedInode) -> FsResult<()> {
        if n.is_new {
            let in_job = self.read().belongs_to_job(&n)?;
            n.set_in_job(in_job);
            // An inode that has moved here carries sequences of its old metadata shard, which mean
            // nothing here.
            n.last = LastUse::default();
        }
        // Each visible change gives the inode another ctime, whatever a clock shows.
        if n.is_new || n.ctime != n.saved_ctime {
            n.last.note_change(self.made_at);
        }
        if n.saved_parent != Some(n.parent) {
            n.volume = self.read().expected_volume_of(&n)?;
            // Only a repair moves a directory into another volume.
            if n.is_dir() && !n.is_new && n.volume != n.charge.volume {
                self.begin_volume_pass();
            }
        }
        let LoadedInode { inode, queued, used, held, lost, charge, inline_data, is_new, .. } = n;
        debug_assert!(inode.generation >= inode.layout.clean_generation);
        let id = be(inode.id.0);
        let now_queued = inode.dirty_queue_position();
        if queued != now_queued {
            if let Some((since, _)) = queued {
                self.kv.delete(&key(DIRTY_QUEUE_TABLE, &[&be_time(since), &id]));
            }
            if let Some((since, stage)) = now_queued {
                self.kv.put_new(&key(DIRTY_QUEUE_TABLE, &[&be_time(since), &id]), &[stage]);
            }
            self.kv.add(
                Counter::DirtyInodes,
                i64::from(now_queued.is_some()) - i64::from(queued.is_some()),
            )?;
        }
        self.update_pg_dirty_table(inode.id, held, inode.dirty_end_offset())?;
        debug_assert!(
            inode.layout.inline_data.0.is_empty()
                && !(inode.has_inline_data() && inode.layout.backing.is_some())
        );
        self.update_inline_table(inode.id, inline_data, inode.inline_charge())?;
        if inode.lost != lost {
            self.kv.add(Counter::LostFiles, i64::from(inode.lost) - i64::from(lost))?;
        }
        if inode.used_bytes() != used {
            self.kv
                .add(Counter::UsedBytes, (inode.used_bytes() as i64).wrapping_sub(used as i64))?;
        }
        self.accounts().replace_inode_charge(charge, inode.charge())?;
        let (place, record) = (key(INODE_TABLE, &[&id]), codec::encode(&inode));
        if is_new {
            self.kv.add(Counter::Inodes, 1)?;
            self.kv.put_new(&place, &record);
        } else {
            self.kv.put(&place, &record);
        }
        if let Some(memo) = self.kv.memo() {
            memo.cache_inode(inode);
        }
        Ok(())
    }

    /// Deletes an inode: record, queue and counters.
    pub(crate) fn delete_inode_records(&mut self, mut n: LoadedInode) -> FsResult<()> {
        let id = be(n.id.0);
        if let Some((since, _)) = n.queued {
            self.kv.delete(&key(DIRTY_QUEUE_TABLE, &[&be_time(since), &id]));
            self.kv.add(Counter::DirtyInodes, -1)?;
        }
        self.update_pg_dirty_table(n.inode.id, n.held, None)?;
        self.update_inline_table(n.inode.id, n.inline_data, InlineCharge::default())?;
        self.kv.add(Counter::LostFiles, -i64::from(n.lost))?;
        self.accounts().replace_inode_charge(n.charge, Charge::NONE)?;
        self.kv.add(Counter::UsedBytes, (n.used as i64).wrapping_neg())?;
        self.kv.add(Counter::Inodes, -1)?;
        if let Some(file) = n.inode.link_of() {
            self.kv.delete(&key(HARD_LINK_TABLE, &[&be(file.0), &id]));
        }
        self.unregister_link_tag(&mut n.inode);
        if n.has_xattrs() {
            self.kv.delete(&key(XATTR_TABLE, &[&id]));
        }
        if n.nlink == 0 {
            self.kv.delete(&key(UNLINKED_LEASED_TABLE, &[&id]));
        }
        self.forget_provenance(n.id)?;
        self.kv.delete(&key(INODE_TABLE, &[&id]));
        Ok(())
    }
}
