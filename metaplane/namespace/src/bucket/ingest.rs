//! Applies results from S3 (PROTOCOL §9): listings, attributes from HEADs, outside changes.
//!
//! A listing is older than the command with its results. It never replaces a name that exists. It
//! adds no name whose key we have deleted, are about to delete, or still use for an inode that
//! moved.

use crate::bucket::key_state::{ExpectedObject, KeyState};
use crate::limits::{KEY_BYTES_MAX, SYMLINK_BYTES_MAX};
use crate::state::counters::Counter;
use crate::state::dirtiness::Phase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::{Directory, Origin};
use crate::state::tables::*;
use crate::tree::directory::check_name;
use ebb_dataplane_protocol::{BackingObject, ContentId, InodeId, LayoutVersion, Lineage};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::command::IngestPage;
use ebb_metaplane_protocol::flush::{
    ForeignObject, IngestAttrs, IngestEntry, IngestObject, OutsideChange,
};
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Time};

/// Maximum number of tombstones (records of deleted keys) that are scanned before a directory from
/// an S3 listing is added. If there are more, only a later listing can add the directory.
const TOMBSTONES_SCANNED_MAX: usize = 1_000;

impl Ctx<'_> {
    pub(crate) fn ingest(
        &mut self,
        dir: InodeId,
        listed_at: u64,
        entries: &[IngestEntry],
        page: Option<&IngestPage>,
    ) -> FsResult<()> {
        self.read().refuse_while_loading()?;
        if listed_at < self.read().counter(Counter::OldestListing)? {
            return Err(FsError::Invalid("the listing is too old: list again".into()));
        }
        let d = self.read().dir_inode(dir)?;
        if let Some(page) = page {
            match d.dir.as_ref().map(|d| &d.origin) {
                Some(Origin::Listing { continuation }) if *continuation == page.from => {}
                _ => return Err(FsError::Invalid("the listing is at another page".into())),
            }
        }
        let prefix = self.read().prefix_of(dir)?;
        for e in entries {
            self.ingest_entry(dir, &prefix, listed_at, e)?;
        }
        let Some(page) = page else { return Ok(()) };
        let mut d = self.read().dir_inode(dir)?;
        let now = self.now;
        if let Some(state) = &mut d.dir {
            state.listed = now;
            state.origin = match &page.next {
                Some(next) => Origin::Listing { continuation: next.clone() },
                None => Origin::Complete,
            };
        }
        self.save(d)?;
        if page.next.is_none() {
            self.add_unlisted_dir_count(dir, -1)?;
        }
        Ok(())
    }

    fn ingest_entry(
        &mut self,
        dir: InodeId,
        prefix: &str,
        listed_at: u64,
        e: &IngestEntry,
    ) -> FsResult<()> {
        if check_name(dir, &e.name).is_err() {
            if let Some(o) = &e.object {
                self.note_unmappable(dir, &e.name, &o.key);
            }
            return Ok(());
        }
        if self.read().other_shard_for_name(dir, &e.name)?.is_some() {
            return Ok(());
        }
        let is_dir = e.attrs.kind == FileKind::Directory;
        let s3_key = self.read().key_in(prefix, &e.name, is_dir)?;
        let fits =
            s3_key.len() <= KEY_BYTES_MAX && e.object.as_ref().map_or(is_dir, |o| o.key == s3_key);
        if !fits {
            return Ok(());
        }
        let object = e.object.as_ref().filter(|o| !o.etag.is_empty());
        if let Some(existing) = self.read().name_owner(dir, &e.name)? {
            if is_dir || !self.read().is_obsolete_empty_dir(existing)? {
                let kind = self.read().find_inode(existing)?.map(|n| n.is_dir());
                if kind == Some(!is_dir) && !self.is_own_key(&s3_key, is_dir, listed_at)? {
                    self.note_unmappable(dir, &e.name, &s3_key);
                }
                return self.ingest_existing(existing, object, &e.attrs);
            }
            // Other programs have deleted all objects below the directory, and created an object
            // with the directory's name. Remove the empty directory, so that the file can take its
            // place.
            self.delete_entry(dir, &e.name);
            self.touch_dir_without_dirtying(dir, -1)?;
            self.drop_name(existing, None)?;
        }
        if self.is_own_key(&s3_key, is_dir, listed_at)? {
            return Ok(());
        }
        let id = self.create_inode_from_s3(dir, &e.name, object, &e.attrs)?;
        match e.attrs.more.link().filter(|_| e.attrs.is_from_head) {
            Some(tag) => self.merge_by_link_tag(id, tag),
            None => Ok(()),
        }
    }

    /// Handles an entry of an S3 listing whose name already exists in the namespace: only fills in
    /// attributes that are still unknown.
    fn ingest_existing(
        &mut self,
        id: InodeId,
        object: Option<&IngestObject>,
        attrs: &IngestAttrs,
    ) -> FsResult<()> {
        match object {
            Some(o) => self.set_attrs_from_head(id, &o.etag, attrs),
            None => Ok(()),
        }
    }

    /// Whether this cluster owns the object at a listed key (for a directory: any object below it),
    /// or has deleted that object since the listing began. Such a key must not be imported.
    fn is_own_key(&self, s3_key: &str, is_dir: bool, listed_at: u64) -> FsResult<bool> {
        let r = self.read();
        let ours = r.owner_of(s3_key)?.is_some()
            || r.key_state(s3_key)?.is_some()
            || r.tombstone(s3_key)?.is_some_and(|t| t > listed_at);
        if ours || !is_dir {
            return Ok(ours);
        }
        let below = |table| key(table, &[s3_key.as_bytes()]);
        // An S3 key is in one of these two tables while it has an object of this cluster, or may
        // still get one.
        Ok(r.any_with_prefix(&below(KEY_OWNER_TABLE))
            || r.any_with_prefix(&below(KEY_STATE_TABLE))
            || self.has_delete_below_since(s3_key, listed_at)?)
    }

    /// Whether this cluster has deleted an object below `prefix` after the command with the
    /// sequence number `listed_at`. Also true if there are too many deletes to tell.
    fn has_delete_below_since(&self, prefix: &str, listed_at: u64) -> FsResult<bool> {
        let r = self.read();
        let tombstones = r.scan_prefix(
            &key(TOMBSTONE_TABLE, &[prefix.as_bytes()]),
            None,
            TOMBSTONES_SCANNED_MAX,
        );
        for (_, v) in &tombstones {
            if u64_at(v, 0)? > listed_at {
                return Ok(true);
            }
        }
        if tombstones.len() < TOMBSTONES_SCANNED_MAX {
            return Ok(false);
        }
        // The prefix has too many tombstones to read. Instead, scan the deletes of all keys since
        // the listing began.
        let from = key(TOMBSTONE_AGE_TABLE, &[&be(listed_at + 1)]);
        let since = r.scan_prefix(&[TOMBSTONE_AGE_TABLE], Some(&from), TOMBSTONES_SCANNED_MAX);
        let here =
            |age_key: &[u8]| age_key.get(9..).is_some_and(|k| k.starts_with(prefix.as_bytes()));
        Ok(since.len() == TOMBSTONES_SCANNED_MAX || since.iter().any(|(k, _)| here(k)))
    }

    /// Creates a clean inode, with its directory entry, for an object or a prefix that was found in
    /// S3.
    pub(crate) fn create_inode_from_s3(
        &mut self,
        parent: InodeId,
        name: &[u8],
        object: Option<&IngestObject>,
        attrs: &IngestAttrs,
    ) -> FsResult<InodeId> {
        let id = self.new_inode_id(parent, attrs.kind)?;
        let mut n = Inode::new(id, attrs.kind, parent, name, Permissions::default(), self.now);
        n.stored_meta = n.meta_version;
        let is_dir = n.is_dir();
        if is_dir {
            n.dir = Some(Directory::listing());
        }
        n.attrs_complete = false;
        if let Some(o) = object {
            n.layout.backing = Some(BackingObject {
                key: o.key.clone(),
                etag: o.etag.clone(),
                length: o.size,
                limit: o.size,
            });
            n.layout.content = ContentId(1);
            n.etag = Etag::of_object(&o.etag);
            n.size = if is_dir { 0 } else { o.size };
        }
        self.set_attrs(&mut n, attrs);
        self.inherit_parent_policy(&mut n, attrs.is_from_head && object.is_none())?;
        self.save(LoadedInode::created(n))?;
        if let Some(o) = object {
            self.set_owner(&o.key, id);
            // The owner table now implies the key's etag. If the key still has a state record,
            // update its expected etag to match.
            if let Some(k) = self.read().key_state(&o.key)? {
                self.put_key(
                    &o.key,
                    &KeyState { expected: ExpectedObject::Etag(o.etag.clone()), ..k },
                )?;
            }
        }
        self.put_entry(parent, name, id);
        self.note_outside_name(parent)?;
        self.raise_max_key_length(parent, name.len() + usize::from(is_dir))?;
        if is_dir {
            let mut p = self.read().inode(parent)?;
            p.nlink += 1;
            self.save(p)?;
            self.add_unlisted_dir_count(parent, 1)?;
        }
        Ok(id)
    }

    /// Completes the attributes of an inode that is known only from an S3 listing, with the result
    /// of a HEAD request for the same object. An empty `etag` means a directory without a marker
    /// object.
    pub(crate) fn set_attrs_from_head(
        &mut self,
        id: InodeId,
        etag: &str,
        attrs: &IngestAttrs,
    ) -> FsResult<()> {
        let id = self.read().file_of(id)?;
        let Some(mut n) = self.read().find_inode(id)? else { return Ok(()) };
        let same = match &n.layout.backing {
            Some(b) => b.etag == etag,
            None => n.is_dir(),
        };
        if n.attrs_complete || !attrs.is_from_head || !same {
            return Ok(());
        }
        // A listing shows symbolic links and special files as regular files, so the HEAD may
        // correct the inode's kind.
        let kind_fits = n.kind == attrs.kind
            || (n.is_file() && attrs.kind.is_inline() && attrs.more.target().is_some());
        if !kind_fits {
            return Ok(());
        }
        n.kind = attrs.kind;
        self.set_attrs(&mut n, attrs);
        self.inherit_parent_policy(&mut n, etag.is_empty())?;
        let marker = (n.is_dir() && n.layout.backing.is_none() && !etag.is_empty())
            .then(|| self.read().target_key(&n))
            .transpose()?
            .flatten();
        if let Some(k) = &marker {
            n.layout.backing =
                Some(BackingObject { key: k.clone(), etag: etag.to_owned(), length: 0, limit: 0 });
        }
        self.save(n)?;
        if let Some(k) = marker {
            self.set_owner(&k, id);
        }
        match attrs.more.link() {
            Some(tag) => self.merge_by_link_tag(id, tag),
            None => Ok(()),
        }
    }

    /// Applies to an inode a change that another program has made to its object in S3. Returns
    /// whether the change was applied.
    ///
    /// The inode must still be in the state that the leader saw, and have no dirty data. A changed
    /// name or changed attributes are allowed, and stay dirty.
    pub(crate) fn apply_outside_change(&mut self, a: &OutsideChange) -> FsResult<bool> {
        let Some(mut n) = self.read().find_inode(a.inode)? else { return Ok(false) };
        let Some(backing) = n.layout.backing.clone() else { return Ok(false) };
        let untouched = match n.phase {
            Phase::Clean => true,
            Phase::Dirty => !n.may_hold_dirty_data(),
            _ => false,
        };
        if !untouched
            || n.nlink == 0
            || n.layout.lineage != a.lineage
            || a.old_etag.as_ref() != Some(&backing.etag)
            || self.read().owner_of(&backing.key)? != Some(a.inode)
        {
            return Ok(false);
        }
        n.validated = self.now;
        if n.link_of().is_some() {
            return self.adopt_hard_link_change(n, &backing, a.object.as_ref()).map(|()| true);
        }
        match &a.object {
            Some(o) if o.etag == backing.etag => {
                // The etag is unchanged, but the other program may have rewritten the object with
                // other attributes.
                let again = n.phase == Phase::Clean && n.attrs_complete && !n.has_links();
                if again && n.kind == o.attrs.kind {
                    self.set_attrs(&mut n, &o.attrs);
                    n.advance_ctime(self.now);
                }
                self.save(n)?;
                self.set_attrs_from_head(a.inode, &o.etag, &o.attrs)?;
            }
            Some(o) => {
                n.layout.content = ContentId(n.layout.content.0 + 1);
                n.layout.lineage = Lineage(n.layout.lineage.0 + 1);
                n.layout.version = LayoutVersion(n.layout.version.0 + 1);
                n.layout.backing = Some(BackingObject {
                    key: backing.key.clone(),
                    etag: o.etag.clone(),
                    length: o.size,
                    limit: o.size,
                });
                n.etag = Etag::of_object(&o.etag);
                // End all grants for the old content, and keep late size reports of its writers
                // from growing the new content.
                n.clip_all_at(o.size);
                n.generation = n.generation.next();
                n.sealed_up_to = n.generation;
                n.layout.clean_generation = n.generation;
                n.size = if n.is_dir() { 0 } else { o.size };
                let ours = n.meta_version != n.stored_meta;
                let kind_fits =
                    o.attrs.kind == n.kind || (!n.is_dir() && o.attrs.kind != FileKind::Directory);
                self.unregister_link_tag(&mut n);
                if ours {
                    n.mtime = o.attrs.mtime;
                } else if kind_fits {
                    n.kind = o.attrs.kind;
                    self.set_attrs(&mut n, &o.attrs);
                }
                n.advance_ctime(self.now);
                n.set_foreign(o.attrs.has_foreign_metadata);
                n.set_base_replaced(false);
                let linked = n.has_links();
                self.save(n)?;
                if linked {
                    self.mark_links_dirty(a.inode, self.now)?;
                }
                if let Some(k) = self.read().key_state(&backing.key)? {
                    let expected = ExpectedObject::Etag(o.etag.clone());
                    self.put_key(&backing.key, &KeyState { expected, ..k })?;
                }
            }
            None if n.is_dir() => {
                n.layout.backing = None;
                self.save(n)?;
                self.clear_key_owner(&backing.key, a.inode)?;
            }
            None => {
                let (parent, name) = (n.parent, n.name.clone());
                if !n.has_links() {
                    // The inode stays while it is open, but its object was deleted. The new lineage
                    // makes its open handles stale.
                    n.base_lost = true;
                    n.layout.lineage = Lineage(n.layout.lineage.0 + 1);
                }
                let named = self.read().target_key(&n)?;
                self.save(n)?;
                self.clear_key_owner(&backing.key, a.inode)?;
                self.delete_entry(parent, &name);
                self.touch_dir_without_dirtying(parent, 0)?;
                self.drop_name(a.inode, named.as_deref())?;
            }
        }
        Ok(true)
    }
}

impl Ctx<'_> {
    /// Applies another program's change to the S3 object of a hard link. If the object was
    /// overwritten, the link's name becomes a separate file with the new object. If the object was
    /// deleted, the name is removed.
    fn adopt_hard_link_change(
        &mut self,
        link: LoadedInode,
        backing: &BackingObject,
        object: Option<&ForeignObject>,
    ) -> FsResult<()> {
        if object.is_some_and(|o| o.etag == backing.etag) {
            return self.save(link);
        }
        let (id, parent, name) = (link.id, link.parent, link.name.clone());
        let named = self.read().target_key(&link)?;
        self.save(link)?;
        self.clear_key_owner(&backing.key, id)?;
        self.delete_entry(parent, &name);
        self.touch_dir_without_dirtying(parent, 0)?;
        self.drop_name(id, named.as_deref())?;
        object.map_or(Ok(()), |o| self.import_foreign_object(&backing.key, o))
    }

    /// Gives a directory that has no marker object (`is_bare`) the replication policy of its
    /// parent, as mkdir would. Without a marker, S3 stores no attributes for the directory.
    fn inherit_parent_policy(&mut self, n: &mut Inode, is_bare: bool) -> FsResult<()> {
        if n.is_dir() && is_bare {
            let inherited = self.read().inherited_xattrs(n.parent)?;
            self.put_xattrs(n, &inherited);
        }
        Ok(())
    }

    /// Sets an inode's attributes, including the extended ones, from its object's metadata in S3.
    fn set_attrs(&mut self, n: &mut Inode, attrs: &IngestAttrs) {
        self.put_xattrs(n, attrs.more.xattrs());
        set_attrs(n, attrs, self.now);
    }
}

fn set_attrs(n: &mut Inode, attrs: &IngestAttrs, now: Time) {
    n.set_mode(attrs.mode);
    n.uid = attrs.uid;
    n.gid = attrs.gid;
    n.mtime = attrs.mtime;
    n.atime = attrs.mtime;
    // An object's mtime may be in the future, but the ctime must not be.
    n.ctime = attrs.mtime.min(now);
    n.attrs_complete = attrs.is_from_head;
    n.set_foreign(attrs.has_foreign_metadata);
    if let (true, Some(target)) = (attrs.kind.is_inline(), attrs.more.target()) {
        n.target = target[..target.len().min(SYMLINK_BYTES_MAX)].to_vec();
        n.size = attrs.kind.inline_size(&n.target);
    }
}
