//! Writes a dump of the namespace ([`ebb_metaplane_protocol::dump`]), and loads a dump into an
//! empty namespace.
//!
//! A load restores names, attributes, and the S3 key of each file's object. These properties make
//! it safe:
//!
//! - Pending deletes are not restored, so a load deletes nothing in the bucket (I6).
//! - Sessions and inode numbers are not restored, so old data on the data nodes can't be mistaken
//!   for that of a loaded inode (I5).
//! - `revalidated_at` is set to 0, so each object is revalidated against S3 before its bytes are
//!   used (I4).
//!
//! Data that only the data nodes had is not in a dump. As in [`crate::nodes::abandon`], such a file
//! reverts to its last S3 object, or is marked as lost if it has none.
//!
//! Evicted files are not in a dump either. Their directories are dumped as not listed, so the new
//! cluster finds and counts them in the bucket.
//!
//! A new cluster imports its volumes and kept paths from the bucket before any client asks. A load
//! first drops those names, if nothing else has happened in the cluster.

use crate::StateReader;
use crate::apply::SESSION_NUMBER_BITS;
use crate::flush::walks::SubtreeWalkCursor;
use crate::limits::SYMLINK_BYTES_MAX;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::DirInodeState;
use crate::state::tables::*;
use ebb_dataplane_protocol::{BackingObject, BucketId, ContentId, InodeId, ProtocolChange};
use ebb_metaplane_protocol::attr::{HARD_LINKS_PER_INODE_MAX, Permissions};
use ebb_metaplane_protocol::dump::{DumpLoadStep, DumpRecord, DumpedS3Object};
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, UnixNanos, xattr};
use std::str;

fn invalid_dump_record_error<T>(path: &str, why: &str) -> FsResult<T> {
    Err(FsError::Invalid(format!("'{path}' in the dump: {why}")))
}

/// Makes the root count as fully listed from S3, or as not listed at all.
fn set_listing_of_root(n: &mut Inode, is_listed: bool) {
    if let Some(dir) = &mut n.dir {
        let (was_listed, was_counted) = (dir.is_fully_listed_from_s3(), dir.is_counted());
        let loaded = match is_listed {
            true => DirInodeState::new_fully_listed(UnixNanos(0)),
            false => DirInodeState::new_needing_s3_listing(),
        };
        let replace_own = |count: u64, was_done: bool| {
            count.saturating_sub(u64::from(!was_done)) + u64::from(!is_listed)
        };
        *dir = DirInodeState {
            s3_unlisted_dir_count: replace_own(dir.s3_unlisted_dir_count, was_listed),
            s3_uncounted_dir_count: replace_own(dir.s3_uncounted_dir_count, was_counted),
            longest_s3_key_suffix_bytes: dir.longest_s3_key_suffix_bytes,
            ..loaded
        };
    }
}

fn backing_object_for_dump(n: &Inode) -> Option<DumpedS3Object> {
    n.layout.backing_object.as_ref().filter(|_| !n.is_backing_object_lost).map(|b| DumpedS3Object {
        key: b.key.clone(),
        etag: b.etag.clone(),
        length: b.length,
        valid: b.valid_bytes(),
    })
}

fn backing_object_from_dump(o: &DumpedS3Object, truncated_to_bytes: u64) -> BackingObject {
    BackingObject { key: o.key.clone(), etag: o.etag.clone(), length: o.length, truncated_to_bytes }
}

impl StateReader<'_> {
    /// Fails while a dump of the namespace is being loaded, because nothing else may change the
    /// namespace then.
    pub(crate) fn check_no_dump_is_loading(&self) -> FsResult<()> {
        match self.counter(StateCounter::Loading)? {
            0 => Ok(()),
            _ => Err(FsError::NotPermitted(
                "a dump is being loaded: repeat `ebb meta load` to finish it".into(),
            )),
        }
    }

    /// Whether a load has begun, but can't take records before further `Begin` commands.
    pub fn is_dropping_imported_names(&self) -> FsResult<bool> {
        Ok(self.counter(StateCounter::DroppingImportedNames)? != 0)
    }

    /// Whether no client has ever used this shard, and the bucket has all that it knows.
    pub fn has_only_imports(&self) -> FsResult<bool> {
        use StateCounter::*;
        let no_session = self.counter(Incarnation)? << SESSION_NUMBER_BITS;
        let mut is_unused = self.counter(NextSession)? == no_session;
        for counter in [Sessions, SessionsEnded, DirtyInodes, PendingKeys, LostFiles] {
            is_unused &= self.counter(counter)? == 0;
        }
        Ok(is_unused)
    }

    /// Returns the dump record of the root directory, which [`Self::next_dump_records`] doesn't
    /// include.
    pub fn root_dump_record(&self) -> FsResult<DumpRecord> {
        self.dump_record_of_inode(&*self.inode(InodeId::ROOT)?, String::new())
    }

    /// Continues a traversal of the tree, and returns the dump records of up to `limit` more
    /// inodes. A directory comes before its entries.
    pub fn next_dump_records(
        &self,
        walk: &mut SubtreeWalkCursor,
        limit: usize,
    ) -> FsResult<Vec<DumpRecord>> {
        let mut records = Vec::new();
        let mut prefix: Option<(InodeId, String)> = None;
        for id in self.next_subtree_inodes(walk, limit)? {
            let n = self.find_inode(id)?.ok_or_else(|| corrupt_record_error("inode"))?;
            // A new cluster lists an added bucket again.
            if n.bucket_of_own_object() != BucketId::FIRST {
                continue;
            }
            let within = match prefix.take() {
                Some((dir, prefix)) if dir == n.parent => prefix,
                _ => self.s3_prefix_of_dir(n.parent)?,
            };
            let name = str::from_utf8(&n.name).map_err(|_| corrupt_record_error("name"))?;
            let path = format!("{within}{name}");
            records.push(match n.has_hard_links() || n.hard_link_target().is_some() {
                true => self.dump_record_of_hard_linked_file(&n, path)?,
                false => self.dump_record_of_inode(&n, path)?,
            });
            prefix = Some((n.parent, within));
        }
        Ok(records)
    }

    /// Returns the dump record for one name of a hard-linked file. The name that comes first in the
    /// dump gets the file's full record. Each other name gets a link record with that first path.
    fn dump_record_of_hard_linked_file(&self, n: &Inode, path: String) -> FsResult<DumpRecord> {
        let own = self.inode(n.client_visible_inode_id())?;
        let mut first = (self.path_of(own.id)?, own.id);
        for id in self.hard_links_of_file(own.id)? {
            first = first.min((self.path_of(id)?, id));
        }
        let first_name = self.inode(first.1)?;
        // Choose the S3 object for this name's record. Each name of a hard-linked file has its own
        // object. `own` is the file itself, and `first_name` is the name that comes first in the
        // dump.
        //
        // - If both have up-to-date objects, each name keeps its own object.
        // - Otherwise the two records exchange objects. The record of `first_name` describes the
        //   file in the dump, so it needs the object of `own`.
        let alike = own.is_s3_object_up_to_date() && first_name.is_s3_object_up_to_date();
        if n.id == first_name.id {
            let mut record = self.dump_record_of_inode(&own, path)?;
            if alike {
                record.object = backing_object_for_dump(&first_name);
            }
            return Ok(record);
        }
        let stored = if n.id != own.id {
            n
        } else if alike {
            &own
        } else {
            &first_name
        };
        let mut record = self.dump_record_of_inode(stored, path)?;
        record.kind = FileKind::HardLink;
        record.size = 0;
        record.target = first.0.join(&b'/');
        record.dirty = !stored.is_s3_object_up_to_date() || (n.id == own.id && !alike);
        (record.unstored, record.unseen, record.lost) = (false, false, false);
        (record.atime, record.mtime, record.ctime) = (own.atime, own.mtime, own.ctime);
        (record.mode, record.uid, record.gid) = (own.mode(), own.uid, own.gid);
        Ok(record)
    }

    fn dump_record_of_inode(&self, n: &Inode, path: String) -> FsResult<DumpRecord> {
        let unstored = n.may_hold_dirty_data() || n.has_inline_data();
        Ok(DumpRecord {
            path,
            kind: n.kind,
            mode: n.mode(),
            uid: n.uid,
            gid: n.gid,
            size: if n.is_dir() { 0 } else { n.size },
            atime: n.atime,
            mtime: n.mtime,
            ctime: n.ctime,
            target: if n.kind.has_content_in_inode() {
                n.kind_specific_data.clone()
            } else {
                Vec::new()
            },
            object: backing_object_for_dump(n),
            unseen: !n.has_loaded_s3_attrs,
            dirty: n.flush_phase != FlushPhase::Clean && n.id != InodeId::ROOT,
            unstored,
            lost: n.is_data_lost,
            foreign: n.has_foreign_s3_metadata(),
            listed: !n.is_bucket_dir()
                && n.dir.as_ref().is_some_and(DirInodeState::is_fully_listed_from_s3),
            xattrs: xattr::encode_xattrs(&self.xattrs(n)?),
        })
    }
}

impl CommandContext<'_> {
    /// Takes one step of loading a namespace dump into an empty state machine.
    pub(crate) fn load_dump(&mut self, step: DumpLoadStep, records: &[DumpRecord]) -> FsResult<()> {
        match step {
            DumpLoadStep::Begin => self.begin_load().and_then(|()| self.drop_imported_names()),
            DumpLoadStep::Records => {
                let r = self.reader();
                if r.counter(StateCounter::Loading)? == 0 || r.is_dropping_imported_names()? {
                    return Err(FsError::Invalid("no load has begun".into()));
                }
                records.iter().try_for_each(|r| self.load_record(r))
            }
            DumpLoadStep::End if self.reader().is_dropping_imported_names()? => {
                Err(FsError::Invalid("no load has begun".into()))
            }
            DumpLoadStep::End => {
                self.kv.set_counter(StateCounter::Loading, 0);
                Ok(())
            }
        }
    }

    fn begin_load(&mut self) -> FsResult<()> {
        let r = self.reader();
        if r.counter(StateCounter::Loading)? != 0 {
            return Ok(());
        }
        if !r.is_formatted()? {
            return Err(crate::retry_later_error("starting"));
        }
        // An empty namespace has the root directory, and also `.ebb` and `.ebb/jobs` if a job has
        // ever run. The directories of added buckets come with the user table.
        let own = if r.entry(InodeId::ROOT, RESERVED_DIR_NAME)?.is_some() { 3 } else { 1 };
        let own = own + r.bucket_records()?.len() as u64;
        let names = r.counter(StateCounter::Inodes)?.saturating_sub(own);
        let replaces_names =
            r.has_change(ProtocolChange::LoadReplacesImportedNames) && r.has_only_imports()?;
        if names > 0 && !replaces_names {
            return Err(FsError::Invalid(format!(
                "the namespace has {names} names already: load a dump into a new cluster, before it is mounted"
            )));
        }
        if r.counter(StateCounter::Sessions)? > 0 {
            return Err(FsError::Invalid("the file system is mounted: unmount it first".into()));
        }
        self.kv.set_counter(StateCounter::Loading, 1);
        if names > 0 {
            self.kv.set_counter(StateCounter::DroppingImportedNames, 1);
        }
        Ok(())
    }

    /// Drops some of the imported names. The leader repeats `Begin` until none is left.
    fn drop_imported_names(&mut self) -> FsResult<()> {
        if self.reader().is_dropping_imported_names()? && self.forget_tree(InodeId::ROOT, false)? {
            self.kv.set_counter(StateCounter::DroppingImportedNames, 0);
            // If the load ends without records, the names are imported again.
            self.update_inode(InodeId::ROOT, |root| set_listing_of_root(root, false))?;
        }
        Ok(())
    }

    fn load_record(&mut self, d: &DumpRecord) -> FsResult<()> {
        if d.path.is_empty() {
            return self.load_root(d);
        }
        let top = d.path.split('/').next().unwrap_or_default();
        if self.reader().redirect_shard_for_name(InodeId::ROOT, top.as_bytes())?.is_some() {
            let object = d.object.as_ref();
            return object.map_or(Ok(()), |o| self.load_s3_object_of_remote_inode(&o.key, &o.etag));
        }
        // The dump is older than the bucket at `top`, which hides the first bucket's files (R239).
        if self.reader().is_name_of_bucket_dir(InodeId::ROOT, top.as_bytes())? {
            return Ok(());
        }
        let (above, name) = d.path.rsplit_once('/').unwrap_or(("", &d.path));
        let Some(parent) = self.reader().resolve_path(above)? else {
            return invalid_dump_record_error(&d.path, "its directory is not before it");
        };
        if self.reader().entry(parent, name.as_bytes())?.is_some() {
            // The name is already loaded, because the request is a retry or an interrupted load was
            // restarted.
            return Ok(());
        }
        if let Err(e) = self.reader().check_name(parent, name.as_bytes()) {
            return invalid_dump_record_error(&d.path, &e.to_string());
        }
        if !self.reader().dir_inode(parent).is_ok_and(|p| p.is_dir()) {
            return invalid_dump_record_error(&d.path, "it is not in a directory");
        }
        if d.kind == FileKind::HardLink {
            return self.load_hard_link(d, parent, name);
        }
        let is_dir = d.kind == FileKind::Directory;
        let below = name.len() + usize::from(is_dir);
        if self.reader().check_s3_key_length(parent, below).is_err() {
            return invalid_dump_record_error(&d.path, "too long");
        }
        if d.target.len() > SYMLINK_BYTES_MAX {
            return invalid_dump_record_error(&d.path, "the link's target is too long");
        }
        let id = self.new_inode_id(parent, d.kind)?;
        let owner = Permissions { mode: d.mode, uid: d.uid, gid: d.gid };
        let mut n = Inode::new(id, d.kind, parent, name.as_bytes(), owner, self.now);
        self.fill_inode_from_record(&mut n, d)?;
        let key = n.layout.backing_object.as_ref().map(|b| b.key.clone());
        let listed = d.listed;
        self.save_inode(LoadedInode::from_new_inode(n))?;
        if let Some(key) = key {
            self.load_s3_object_from_dump(&key, id)?;
        }
        self.put_entry(parent, name.as_bytes(), id);
        self.update_longest_s3_key_suffix(parent, below)?;
        if is_dir {
            self.update_inode(parent, |p| p.nlink += 1)?;
            if !listed {
                self.adjust_s3_unlisted_dir_counts(parent, 1, 1)?;
            }
        }
        Ok(())
    }

    /// Loads the dump record of a hard link. The file that it links to must be loaded already.
    fn load_hard_link(&mut self, d: &DumpRecord, parent: InodeId, name: &str) -> FsResult<()> {
        let path = str::from_utf8(&d.target).unwrap_or_default();
        let top = path.split('/').next().unwrap_or_default();
        if self.reader().redirect_shard_for_name(InodeId::ROOT, top.as_bytes())?.is_some() {
            // The linked file is in another metadata shard, because the dump comes from a cluster
            // with fewer shards. Hard links can't cross shards, so load this name as a separate
            // file.
            let size = d.object.as_ref().map_or(0, |o| o.length);
            let (kind, target, lost) = (FileKind::File, Vec::new(), d.object.is_none());
            return self.load_record(&DumpRecord { kind, target, size, lost, ..d.clone() });
        }
        let file = match self.reader().resolve_path(path)? {
            Some(file) if !path.is_empty() => self.reader().inode(file)?,
            _ => {
                return invalid_dump_record_error(
                    &d.path,
                    "the file that it names is not before it",
                );
            }
        };
        if file.is_dir() || file.nlink >= HARD_LINKS_PER_INODE_MAX {
            return invalid_dump_record_error(
                &d.path,
                "the file that it names can't have another name",
            );
        }
        if self.reader().check_s3_key_length(parent, name.len()).is_err() {
            return invalid_dump_record_error(&d.path, "too long");
        }
        let id = self.new_inode_id(parent, FileKind::HardLink)?;
        let owner = Permissions::default();
        let mut link = Inode::new(id, FileKind::HardLink, parent, name.as_bytes(), owner, self.now);
        link.kind_specific_data = be_bytes(file.id.0).to_vec();
        let object = self.unowned_object_of(d)?;
        if let Some(o) = object {
            link.layout.backing_object = Some(backing_object_from_dump(o, o.valid.min(o.length)));
        }
        if !d.dirty && !file.is_data_lost {
            link.attr_version_in_s3 = link.attr_version;
        }
        link.is_data_lost = file.is_data_lost;
        if !link.matches_s3_object_at(&d.path) {
            link.mark_dirty(self.now);
        }
        self.save_hard_link_inode(LoadedInode::from_new_inode(link))?;
        if let Some(o) = object {
            self.load_s3_object_from_dump(&o.key, id)?;
        }
        self.update_longest_s3_key_suffix(parent, name.len())?;
        self.update_inode(file.id, |n| n.nlink += 1)
    }

    /// Returns a record's object, unless another inode has it. If a second file names the same key,
    /// that file had already lost the object in a conflict before the dump.
    fn unowned_object_of<'d>(&self, d: &'d DumpRecord) -> FsResult<Option<&'d DumpedS3Object>> {
        let Some(o) = &d.object else { return Ok(None) };
        Ok(self.reader().inode_backed_by_s3_key(&o.key)?.is_none().then_some(o))
    }

    fn load_root(&mut self, d: &DumpRecord) -> FsResult<()> {
        let mut n = self.reader().inode(InodeId::ROOT)?;
        n.set_mode(d.mode);
        (n.uid, n.gid) = (d.uid, d.gid);
        self.load_xattrs(&mut n, d)?;
        (n.atime, n.mtime, n.ctime) = (d.atime, d.mtime, d.ctime);
        // The new cluster may have listed its root already. That listing doesn't count if the dump
        // lacks some of the root's files, because they were evicted.
        set_listing_of_root(&mut n, d.listed);
        self.save_inode(n)
    }

    fn load_xattrs(&mut self, n: &mut Inode, d: &DumpRecord) -> FsResult<()> {
        let Some(xattrs) = xattr::decode_xattrs(&d.xattrs) else {
            return invalid_dump_record_error(&d.path, "its extended attributes are invalid");
        };
        self.put_xattrs(n, &xattrs);
        Ok(())
    }

    /// Copies a record of the dump into an inode.
    fn fill_inode_from_record(&mut self, n: &mut Inode, d: &DumpRecord) -> FsResult<()> {
        (n.atime, n.mtime, n.ctime) = (d.atime, d.mtime, d.ctime);
        n.has_loaded_s3_attrs = !d.unseen;
        n.set_has_foreign_s3_metadata(d.foreign);
        n.revalidated_at = UnixNanos(0);
        n.kind_specific_data.clone_from(&d.target);
        self.load_xattrs(n, d)?;
        n.size = if n.is_dir() { 0 } else { d.size };
        if n.is_dir() {
            let dir = if d.listed {
                DirInodeState::new_fully_listed(UnixNanos(0))
            } else {
                DirInodeState::new_needing_s3_listing()
            };
            n.dir = Some(dir);
        }
        let object = self.unowned_object_of(d)?;
        if let Some(o) = object {
            // If the file had dirty data on the data nodes, that data is not in the dump. The file
            // then reverts to the object that was last uploaded to S3, at that object's full
            // length.
            let truncated_to_bytes = if d.unstored { o.length } else { o.valid.min(o.length) };
            n.layout.backing_object = Some(backing_object_from_dump(o, truncated_to_bytes));
            n.layout.content_id = ContentId(1);
            if truncated_to_bytes == o.length && n.size == o.length {
                n.etag = ebb_metaplane_protocol::object::Etag::from_s3_etag(&o.etag);
            }
        }
        let is_file = n.is_file();
        let has_object = object.is_some();
        if is_file && (d.lost || (d.unstored && !has_object) || (d.object.is_some() && !has_object))
        {
            n.is_data_lost = true;
            return Ok(());
        }
        if d.unstored {
            let Some(o) = object else { return Ok(()) };
            (n.size, n.has_loaded_s3_attrs) = (o.length, false);
        }
        if !d.dirty || d.unstored {
            n.attr_version_in_s3 = n.attr_version;
        }
        // Mark the inode as dirty if S3 doesn't have it at its path. The exception is an unchanged
        // directory without a marker object `dir/`: it exists in S3 only as a prefix of other keys,
        // and needs no upload.
        let key = format!("{}{}", d.path, if n.is_dir() { "/" } else { "" });
        let seen_only = n.is_dir() && !has_object && n.attr_version == n.attr_version_in_s3;
        if !seen_only && !n.matches_s3_object_at(&key) {
            n.mark_dirty(self.now);
        }
        Ok(())
    }
}

impl StateReader<'_> {
    /// Returns the inode at a path that is relative to the root directory, and has no leading or
    /// trailing slash.
    fn resolve_path(&self, path: &str) -> FsResult<Option<InodeId>> {
        let mut at = InodeId::ROOT;
        for name in path.split('/').filter(|_| !path.is_empty()) {
            match self.entry(at, name.as_bytes())? {
                Some(next) => at = next,
                None => return Ok(None),
            }
        }
        Ok(Some(at))
    }
}
