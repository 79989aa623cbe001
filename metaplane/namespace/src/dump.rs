//! Makes a dump of the namespace ([`ebb_metaplane_protocol::dump`]), and loads one.
//!
//! A load needs an empty namespace. It restores names, attributes and the places of objects in the
//! bucket; no sessions, no inode numbers, no pending deletes. So a load deletes nothing in the
//! bucket (I6), and no data on nodes belongs to a loaded inode (I5). Each object is compared with
//! the bucket before its bytes are used (I4): `validated` is the beginning of time. Data that only
//! data nodes had is treated as in [`crate::nodes::abandon`]: the file gets its last object, or is
//! lost.

use crate::Reader;
use crate::flush::walks::Walk;
use crate::limits::SYMLINK_BYTES_MAX;
use crate::state::counters::Counter;
use crate::state::dirtiness::Phase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::Directory;
use crate::state::tables::*;
use crate::tree::directory::check_name;
use ebb_dataplane_protocol::{BackingObject, ContentId, InodeId};
use ebb_metaplane_protocol::attr::{LINKS_MAX, Permissions};
use ebb_metaplane_protocol::dump::{LoadStep, Object, Record};
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Time, xattr};
use std::str;

fn refuse<T>(path: &str, why: &str) -> FsResult<T> {
    Err(FsError::Invalid(format!("'{path}' in the dump: {why}")))
}

fn object_of(n: &Inode) -> Option<Object> {
    n.layout.backing.as_ref().filter(|_| !n.base_lost).map(|b| Object {
        key: b.key.clone(),
        etag: b.etag.clone(),
        length: b.length,
        valid: b.valid_bytes(),
    })
}

impl Reader<'_> {
    /// Fails while a dump of the namespace is being loaded, because nothing else may change the
    /// namespace then.
    pub(crate) fn refuse_while_loading(&self) -> FsResult<()> {
        match self.counter(Counter::Loading)? {
            0 => Ok(()),
            _ => Err(FsError::NotPermitted(
                "a dump is being loaded: repeat `ebb meta load` to finish it".into(),
            )),
        }
    }

    /// Returns the dump record of the root directory, which [`Self::dump_page`] doesn't include.
    pub fn dump_root(&self) -> FsResult<Record> {
        self.dump_record(&*self.inode(InodeId::ROOT)?, String::new())
    }

    /// Continues a traversal of the tree, and returns the dump records of up to `limit` more
    /// inodes. A directory comes before its entries.
    pub fn dump_page(&self, walk: &mut Walk, limit: usize) -> FsResult<Vec<Record>> {
        let mut records = Vec::new();
        let mut prefix: Option<(InodeId, String)> = None;
        for id in self.continue_walk(walk, limit)? {
            let n = self.find_inode(id)?.ok_or_else(|| corrupt("inode"))?;
            let within = match prefix.take() {
                Some((dir, prefix)) if dir == n.parent => prefix,
                _ => self.prefix_of(n.parent)?,
            };
            let name = str::from_utf8(&n.name).map_err(|_| corrupt("name"))?;
            let path = format!("{within}{name}");
            records.push(match n.has_links() || n.link_of().is_some() {
                true => self.dump_name(&n, path)?,
                false => self.dump_record(&n, path)?,
            });
            prefix = Some((n.parent, within));
        }
        Ok(records)
    }

    /// Returns the dump record for one name of a hard-linked file. The name that comes first in the
    /// dump gets the file's full record. Each other name gets a link record with that first path.
    fn dump_name(&self, n: &Inode, path: String) -> FsResult<Record> {
        let own = self.inode(n.file_id())?;
        let mut first = (self.path_of(own.id)?, own.id);
        for id in self.links(own.id)? {
            first = first.min((self.path_of(id)?, id));
        }
        let holder = self.inode(first.1)?;
        // If the file's own object and that of its first name are both current, each name can keep
        // the object at its own S3 key.
        let alike = own.is_clean_copy() && holder.is_clean_copy();
        if n.id == holder.id {
            let mut record = self.dump_record(&own, path)?;
            if alike {
                record.object = object_of(&holder);
            }
            return Ok(record);
        }
        let stored = if n.id != own.id {
            n
        } else if alike {
            &own
        } else {
            &holder
        };
        let mut record = self.dump_record(stored, path)?;
        record.kind = FileKind::HardLink;
        record.size = 0;
        record.target = first.0.join(&b'/');
        record.dirty = !stored.is_clean_copy() || (n.id == own.id && !alike);
        (record.unstored, record.unseen, record.lost) = (false, false, false);
        (record.atime, record.mtime, record.ctime) = (own.atime, own.mtime, own.ctime);
        (record.mode, record.uid, record.gid) = (own.mode(), own.uid, own.gid);
        Ok(record)
    }

    fn dump_record(&self, n: &Inode, path: String) -> FsResult<Record> {
        let unstored = n.may_hold_dirty_data() || n.has_inline_data();
        Ok(Record {
            path,
            kind: n.kind,
            mode: n.mode(),
            uid: n.uid,
            gid: n.gid,
            size: if n.is_dir() { 0 } else { n.size },
            atime: n.atime,
            mtime: n.mtime,
            ctime: n.ctime,
            target: if n.kind.is_inline() { n.target.clone() } else { Vec::new() },
            object: object_of(n),
            unseen: !n.attrs_complete,
            dirty: n.phase != Phase::Clean && n.id != InodeId::ROOT,
            unstored,
            lost: n.lost,
            foreign: n.is_foreign(),
            listed: n.dir.as_ref().is_some_and(Directory::is_complete),
            xattrs: xattr::text(&self.xattrs(n)?),
        })
    }
}

/// Loads the records of a namespace dump into an empty state machine.
pub(crate) struct DumpLoader<'a, 'k> {
    pub(crate) ctx: &'a mut Ctx<'k>,
}

impl DumpLoader<'_, '_> {
    pub(crate) fn load(&mut self, step: LoadStep, records: &[Record]) -> FsResult<()> {
        match step {
            LoadStep::Begin => self.begin_load(),
            LoadStep::Records => {
                if self.ctx.read().counter(Counter::Loading)? == 0 {
                    return Err(FsError::Invalid("no load has begun".into()));
                }
                records.iter().try_for_each(|r| self.load_record(r))
            }
            LoadStep::End => {
                self.ctx.kv.set_counter(Counter::Loading, 0);
                Ok(())
            }
        }
    }

    fn begin_load(&mut self) -> FsResult<()> {
        let r = self.ctx.read();
        if r.counter(Counter::Loading)? != 0 {
            return Ok(());
        }
        if !r.is_formatted()? {
            return Err(crate::again("starting"));
        }
        // An empty namespace has the root directory, and also `.ebb` and `.ebb/jobs` if a job has
        // ever run.
        let own = if r.entry(InodeId::ROOT, RESERVED_DIR_NAME)?.is_some() { 3 } else { 1 };
        let names = r.counter(Counter::Inodes)?.saturating_sub(own);
        if names > 0 {
            return Err(FsError::Invalid(format!(
                "the namespace has {names} names already: load a dump into a new cluster, before it is mounted"
            )));
        }
        if r.counter(Counter::Sessions)? > 0 {
            return Err(FsError::Invalid("the file system is mounted: unmount it first".into()));
        }
        self.ctx.kv.set_counter(Counter::Loading, 1);
        Ok(())
    }

    fn load_record(&mut self, d: &Record) -> FsResult<()> {
        if d.path.is_empty() {
            return self.load_root(d);
        }
        let top = d.path.split('/').next().unwrap_or_default();
        if self.ctx.read().other_shard_for_name(InodeId::ROOT, top.as_bytes())?.is_some() {
            let object = d.object.as_ref();
            return object.map_or(Ok(()), |o| self.ctx.load_object_of_other_shard(&o.key, &o.etag));
        }
        let (above, name) = d.path.rsplit_once('/').unwrap_or(("", &d.path));
        let Some(parent) = self.ctx.read().resolve(above)? else {
            return refuse(&d.path, "its directory is not before it");
        };
        if self.ctx.read().entry(parent, name.as_bytes())?.is_some() {
            // The name is already loaded, because the request is a retry or an interrupted load was
            // restarted.
            return Ok(());
        }
        if let Err(e) = check_name(parent, name.as_bytes()) {
            return refuse(&d.path, &e.to_string());
        }
        if !self.ctx.read().dir_inode(parent).is_ok_and(|p| p.is_dir()) {
            return refuse(&d.path, "it is not in a directory");
        }
        if d.kind == FileKind::HardLink {
            return self.load_link(d, parent, name);
        }
        let is_dir = d.kind == FileKind::Directory;
        let below = name.len() + usize::from(is_dir);
        if self.ctx.read().check_key_length(parent, below).is_err() {
            return refuse(&d.path, "too long");
        }
        if d.target.len() > SYMLINK_BYTES_MAX {
            return refuse(&d.path, "the link's target is too long");
        }
        let id = self.ctx.new_inode_id(parent, d.kind)?;
        let owner = Permissions { mode: d.mode, uid: d.uid, gid: d.gid };
        let mut n = Inode::new(id, d.kind, parent, name.as_bytes(), owner, self.ctx.now);
        self.fill_inode_from_record(&mut n, d)?;
        let key = n.layout.backing.as_ref().map(|b| b.key.clone());
        let listed = d.listed;
        self.ctx.save(LoadedInode::created(n))?;
        if let Some(key) = key {
            self.ctx.load_object(&key, id)?;
        }
        self.ctx.put_entry(parent, name.as_bytes(), id);
        self.ctx.raise_max_key_length(parent, below)?;
        if is_dir {
            self.ctx.update(parent, |p| p.nlink += 1)?;
            if !listed {
                self.ctx.add_unlisted_dir_count(parent, 1)?;
            }
        }
        Ok(())
    }

    /// Loads the dump record of a hard link. The file that it links to must be loaded already.
    fn load_link(&mut self, d: &Record, parent: InodeId, name: &str) -> FsResult<()> {
        let path = str::from_utf8(&d.target).unwrap_or_default();
        let top = path.split('/').next().unwrap_or_default();
        if self.ctx.read().other_shard_for_name(InodeId::ROOT, top.as_bytes())?.is_some() {
            // The linked file is in another metadata shard, because the dump comes from a cluster
            // with fewer shards. Hard links can't cross shards, so load this name as a separate
            // file.
            let size = d.object.as_ref().map_or(0, |o| o.length);
            let (kind, target, lost) = (FileKind::File, Vec::new(), d.object.is_none());
            return self.load_record(&Record { kind, target, size, lost, ..d.clone() });
        }
        let file = match self.ctx.read().resolve(path)? {
            Some(file) if !path.is_empty() => self.ctx.read().inode(file)?,
            _ => return refuse(&d.path, "the file that it names is not before it"),
        };
        if file.is_dir() || file.nlink >= LINKS_MAX {
            return refuse(&d.path, "the file that it names can't have another name");
        }
        if self.ctx.read().check_key_length(parent, name.len()).is_err() {
            return refuse(&d.path, "too long");
        }
        let id = self.ctx.new_inode_id(parent, FileKind::HardLink)?;
        let owner = Permissions::default();
        let mut link =
            Inode::new(id, FileKind::HardLink, parent, name.as_bytes(), owner, self.ctx.now);
        link.target = be(file.id.0).to_vec();
        let object = match &d.object {
            Some(o) if self.ctx.read().owner_of(&o.key)?.is_none() => Some(o),
            _ => None,
        };
        if let Some(o) = object {
            let limit = o.valid.min(o.length);
            link.layout.backing = Some(BackingObject {
                key: o.key.clone(),
                etag: o.etag.clone(),
                length: o.length,
                limit,
            });
        }
        if !d.dirty && !file.lost {
            link.stored_meta = link.meta_version;
        }
        link.lost = file.lost;
        if !link.matches_object_at(&d.path) {
            let now = self.ctx.now;
            link.mark_dirty(now);
        }
        self.ctx.put_link(LoadedInode::created(link))?;
        if let Some(o) = object {
            self.ctx.load_object(&o.key, id)?;
        }
        self.ctx.raise_max_key_length(parent, name.len())?;
        self.ctx.update(file.id, |n| n.nlink += 1)
    }

    fn load_root(&mut self, d: &Record) -> FsResult<()> {
        let mut n = self.ctx.read().inode(InodeId::ROOT)?;
        n.set_mode(d.mode);
        (n.uid, n.gid) = (d.uid, d.gid);
        self.load_xattrs(&mut n, d)?;
        (n.atime, n.mtime, n.ctime) = (d.atime, d.mtime, d.ctime);
        let was_listed = n.dir.as_ref().is_some_and(Directory::is_complete);
        if let Some(dir) = n.dir.as_mut().filter(|_| d.listed && !was_listed) {
            let incomplete = dir.incomplete.saturating_sub(1);
            let deepest = dir.deepest;
            *dir = Directory { incomplete, deepest, ..Directory::complete(Time(0)) };
        }
        self.ctx.save(n)
    }

    fn load_xattrs(&mut self, n: &mut Inode, d: &Record) -> FsResult<()> {
        let Some(xattrs) = xattr::of_text(&d.xattrs) else {
            return refuse(&d.path, "its extended attributes are invalid");
        };
        self.ctx.put_xattrs(n, &xattrs);
        Ok(())
    }

    /// Copies a record of the dump into an inode.
    fn fill_inode_from_record(&mut self, n: &mut Inode, d: &Record) -> FsResult<()> {
        (n.atime, n.mtime, n.ctime) = (d.atime, d.mtime, d.ctime);
        n.attrs_complete = !d.unseen;
        n.set_foreign(d.foreign);
        n.validated = Time(0);
        n.target.clone_from(&d.target);
        self.load_xattrs(n, d)?;
        n.size = if n.is_dir() { 0 } else { d.size };
        if n.is_dir() {
            let dir = if d.listed { Directory::complete(Time(0)) } else { Directory::listing() };
            n.dir = Some(dir);
        }
        // An S3 object can belong to only one inode. If a second file names the same key, that file
        // had already lost the object in a conflict before the dump.
        let object = match &d.object {
            Some(o) if self.ctx.read().owner_of(&o.key)?.is_none() => Some(o),
            _ => None,
        };
        if let Some(o) = object {
            // If the file had dirty data on the nodes, that data is not in the dump. The file then
            // reverts to its whole last object.
            let limit = if d.unstored { o.length } else { o.valid.min(o.length) };
            n.layout.backing = Some(BackingObject {
                key: o.key.clone(),
                etag: o.etag.clone(),
                length: o.length,
                limit,
            });
            n.layout.content = ContentId(1);
            if limit == o.length && n.size == o.length {
                n.etag = ebb_metaplane_protocol::object::Etag::of_object(&o.etag);
            }
        }
        let file = n.is_file();
        let has_object = object.is_some();
        if file && (d.lost || (d.unstored && !has_object) || (d.object.is_some() && !has_object)) {
            n.lost = true;
            return Ok(());
        }
        if d.unstored {
            let Some(o) = object else { return Ok(()) };
            (n.size, n.attrs_complete) = (o.length, false);
        }
        if !d.dirty || d.unstored {
            n.stored_meta = n.meta_version;
        }
        // A directory that is known only from the keys below it needs no object.
        let key = format!("{}{}", d.path, if n.is_dir() { "/" } else { "" });
        let seen_only = n.is_dir() && !has_object && n.meta_version == n.stored_meta;
        if !seen_only && !n.matches_object_at(&key) {
            let now = self.ctx.now;
            n.mark_dirty(now);
        }
        Ok(())
    }
}

impl Reader<'_> {
    /// Returns the inode at a path that is relative to the root directory, and has no leading or
    /// trailing slash.
    fn resolve(&self, path: &str) -> FsResult<Option<InodeId>> {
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
