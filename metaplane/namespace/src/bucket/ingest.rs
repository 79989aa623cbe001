//! Applies what the leader has read from S3 to the namespace (PROTOCOL R34–R37): listings,
//! attributes from HEAD requests, and changes by other S3 writers.
//!
//! The namespace may have changed between a LIST request and the command that applies its results.
//! So a listing doesn't replace an existing name, except that a file may replace an empty directory
//! that nothing depends on, and a directory another tool's empty file. A listing also adds no name
//! for an S3 key that this cluster has deleted since the listing began, is about to delete, or
//! still uses for a renamed file.

use crate::bucket::key_state::{ExpectedObject, S3KeyState};
use crate::limits::SYMLINK_BYTES_MAX;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::DirInodeState;
use crate::state::tables::*;
use ebb_dataplane_protocol::{
    BackingObject, ContentId, InodeId, LayoutVersion, Lineage, ProtocolChange,
};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::command::S3ListingPageRange;
use ebb_metaplane_protocol::flush::{
    AttrsFromS3Object, DirEntryFromS3, ForeignS3Object, ListedS3Object, OutsideChangeToS3Object,
};
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, UnixNanos};

/// Maximum number of tombstones (records of recently deleted S3 keys) to scan before importing a
/// directory from an S3 listing. The scan checks that nothing below the directory was deleted since
/// the listing began. If the scan reaches this limit without an answer, the directory is skipped,
/// and a later listing imports it.
const TOMBSTONES_SCANNED_PER_DIR_MAX: usize = 1_000;
/// A directory that has this many entries before its listing begins counts as old after it.
const ENTRIES_SCANNED_FOR_AGE_MAX: usize = 1_000;

impl StateReader<'_> {
    /// Returns when the oldest of `inodes` was last read from S3 or written there. `None`: none of
    /// them has a key.
    pub fn oldest_known_at(&self, inodes: impl Iterator<Item = InodeId>) -> Option<UnixNanos> {
        // A damaged record is left to `ebb fsck`, so that its directory can still be listed.
        let inodes = inodes.filter_map(|id| self.find_inode(id).ok()?);
        inodes.filter(|n| n.has_s3_key()).map(|n| n.revalidated_at).min()
    }

    /// Whether a reply of S3 about `dir` is too old to import. Its request was sent after the
    /// command with the number `command_sequence`.
    ///
    /// Such a reply may lack a file that was uploaded and evicted since, or show its older object
    /// (R200). Or it may show a deleted key whose tombstone is gone.
    pub fn is_s3_read_outdated(&self, dir: InodeId, command_sequence: u64) -> FsResult<bool> {
        let oldest = self.oldest_usable_s3_read(dir)?;
        Ok(command_sequence < oldest.max(self.counter(StateCounter::OldestListing)?))
    }
}

impl CommandContext<'_> {
    pub(crate) fn import_s3_listing(
        &mut self,
        dir: InodeId,
        listing_command_sequence: u64,
        entries: &[DirEntryFromS3],
        page: Option<&S3ListingPageRange>,
    ) -> FsResult<()> {
        self.reader().check_no_dump_is_loading()?;
        self.reader().check_bucket_is_open(self.reader().bucket_of_inode(dir)?)?;
        if self.reader().is_s3_read_outdated(dir, listing_command_sequence)? {
            return Err(FsError::Invalid("the listing is too old: list again".into()));
        }
        if let Some(page) = page {
            let mut d = self.reader().dir_inode(dir)?;
            if !d.dir.as_mut().is_some_and(|state| state.begin_listing_page(&page.start_cursor)) {
                return Err(FsError::Invalid("the listing is at another page".into()));
            }
            if let Some(state) = d.dir.as_mut().filter(|_| page.start_cursor.is_empty()) {
                state.s3_names_known_at = self.oldest_entry_known_at(dir)?;
            }
            self.save_inode(d)?;
        }
        let prefix = self.reader().s3_prefix_of_dir(dir)?;
        for e in entries {
            self.import_s3_listing_entry(dir, &prefix, listing_command_sequence, e)?;
        }
        let Some(page) = page else { return Ok(()) };
        let mut d = self.reader().dir_inode(dir)?;
        let Some(state) = &mut d.dir else { return Ok(()) };
        let was_counted = state.is_counted();
        if let Some(evicted) = &mut state.evicted_files {
            evicted.last_page_at = self.now;
        }
        state.end_listing_page(page.next_cursor.as_deref());
        let unlisted = -i64::from(state.is_fully_listed_from_s3());
        let uncounted = i64::from(was_counted) - i64::from(state.is_counted());
        self.save_inode(d)?;
        self.adjust_s3_unlisted_dir_counts(dir, unlisted, uncounted)
    }

    /// Returns when the oldest entry of `dir` was last read from S3 or written there. A listing
    /// only adds names, so it doesn't make the known entries any younger (R188).
    fn oldest_entry_known_at(&self, dir: InodeId) -> FsResult<UnixNanos> {
        let entries = self.reader().raw_dir_entries(dir, b"", ENTRIES_SCANNED_FOR_AGE_MAX)?;
        if entries.len() == ENTRIES_SCANNED_FOR_AGE_MAX {
            return Ok(UnixNanos(0));
        }
        let oldest = self.reader().oldest_known_at(entries.iter().map(|(_, id)| *id));
        Ok(oldest.map_or(self.now, |at| at.min(self.now)))
    }

    fn import_s3_listing_entry(
        &mut self,
        dir: InodeId,
        prefix: &str,
        listing_command_sequence: u64,
        e: &DirEntryFromS3,
    ) -> FsResult<()> {
        if self.reader().check_name(dir, &e.name).is_err() {
            if let Some(o) = &e.s3_object {
                self.record_unmappable_s3_key(dir, &e.name, &o.key);
            }
            return Ok(());
        }
        if self.reader().redirect_shard_for_name(dir, &e.name)?.is_some() {
            return Ok(());
        }
        let is_dir = e.attrs.kind == FileKind::Directory;
        let s3_key = self.reader().join_s3_key(prefix, &e.name, is_dir)?;
        let fits = self.reader().fits_in_s3_key(&s3_key, 0)?
            && e.s3_object.as_ref().map_or(is_dir, |o| o.key == s3_key);
        if !fits {
            return Ok(());
        }
        let is_only_listed_prefix = is_dir && !e.attrs.is_from_head_request;
        if is_only_listed_prefix && self.may_be_false_prefix(&s3_key, listing_command_sequence)? {
            return Ok(());
        }
        let object = e.s3_object.as_ref().filter(|o| !o.etag.is_empty());
        let folder_wins = self.reader().has_change(ProtocolChange::FolderWinsOverEmptyObject);
        if is_dir && folder_wins {
            self.hide_empty_object(dir, &e.name, &s3_key, listing_command_sequence)?;
        }
        if let Some(existing) = self.reader().lookup_raw_dir_entry(dir, &e.name)? {
            if is_dir || !self.reader().is_replaceable_empty_dir(existing)? {
                let existing_is_dir = self.reader().find_inode(existing)?.map(|n| n.is_dir());
                if existing_is_dir == Some(!is_dir)
                    && !self.is_s3_key_managed_by_cluster(
                        &s3_key,
                        is_dir,
                        listing_command_sequence,
                    )?
                {
                    match object.filter(|o| folder_wins && !is_dir && o.size == 0) {
                        Some(empty) => self.record_empty_object(&s3_key, &empty.etag),
                        None => self.record_unmappable_s3_key(dir, &e.name, &s3_key),
                    }
                }
                // The name exists, so the listing only fills in attributes that are still unknown.
                let Some(object) = object else { return Ok(()) };
                return self.set_attrs_from_s3_head_reply(existing, &object.etag, &e.attrs);
            }
            // Other programs have deleted all objects below the directory, and created an object
            // with the directory's name. Remove the empty directory, so that the file can take its
            // place.
            self.delete_entry(dir, &e.name);
            self.touch_dir_without_dirtying(dir, -1)?;
            self.unlink_inode(existing, None)?;
        }
        if self.is_s3_key_managed_by_cluster(&s3_key, is_dir, listing_command_sequence)? {
            return Ok(());
        }
        if let Some(o) = object.filter(|_| !is_dir) {
            // This comes first, so that the bill's peak never counts the file twice (R203).
            let mut d = self.reader().dir_inode(dir)?;
            if let Some(state) = d.dir.as_mut().filter(|state| state.counts_as_evicted(&o.key)) {
                state.record_reimport(&o.key, o.size);
                self.save_inode(d)?;
            }
        }
        let id = self.create_inode_from_s3(dir, &e.name, object, &e.attrs)?;
        match e.attrs.optional_attrs.hard_link_tag().filter(|_| e.attrs.is_from_head_request) {
            Some(tag) => self.restore_imported_hard_link(id, tag),
            None => Ok(()),
        }
    }

    /// Takes `name` away from another tool's empty object, because S3 has listed keys below it.
    fn hide_empty_object(
        &mut self,
        dir: InodeId,
        name: &[u8],
        prefix: &str,
        listing_command_sequence: u64,
    ) -> FsResult<()> {
        let r = self.reader();
        let Some(inode) = r.lookup_raw_dir_entry(dir, name)? else { return Ok(()) };
        if !r.gives_way_to_folder(inode)?
            || self.is_s3_key_managed_by_cluster(prefix, true, listing_command_sequence)?
        {
            return Ok(());
        }
        let layout = r.inode(inode)?.layout.clone();
        let (object_lineage, old_etag) =
            (layout.object_lineage, layout.backing_object.map(|b| b.etag));
        let gone = OutsideChangeToS3Object { inode, object_lineage, old_etag, new_object: None };
        if self.try_apply_outside_s3_change(&gone)? {
            self.record_empty_object(
                prefix.trim_end_matches('/'),
                &gone.old_etag.unwrap_or_default(),
            );
        }
        Ok(())
    }

    /// Whether a key from an S3 listing must not be imported, because this cluster already handles
    /// the key. That is so in these cases:
    /// - The key's object holds an inode's data.
    /// - The cluster tracks an upload or a delete for the key.
    /// - The cluster has deleted the object since the listing began.
    ///
    /// For a directory, any such key below the directory counts too.
    fn is_s3_key_managed_by_cluster(
        &self,
        s3_key: &str,
        is_dir: bool,
        listing_command_sequence: u64,
    ) -> FsResult<bool> {
        let r = self.reader();
        let ours = r.is_s3_key_in_use(s3_key)?
            || r.tombstone_command_sequence(s3_key)?.is_some_and(|t| t > listing_command_sequence);
        if ours || !is_dir {
            return Ok(ours);
        }
        Ok(r.is_s3_prefix_in_use(s3_key)
            || self.is_any_key_deleted_since_listing(s3_key, listing_command_sequence)?)
    }

    /// Whether this cluster may have deleted the object `k` while S3 listed the prefix
    /// `k/`. MinIO keeps each object in a folder, and lists that folder as a prefix for a moment.
    /// A removed file would then come back as a directory (R37).
    fn may_be_false_prefix(&self, prefix: &str, listing_command_sequence: u64) -> FsResult<bool> {
        let (r, s3_key) = (self.reader(), prefix.trim_end_matches('/'));
        // A delete that waits, or that S3 has refused, must not hide another program's `k/`.
        let state = r.stored_s3_key_state(s3_key)?;
        Ok(state.is_some_and(|state| state.may_be_deleting())
            || r.tombstone_command_sequence(s3_key)?.is_some_and(|t| t > listing_command_sequence))
    }

    /// Whether this cluster has deleted an object below `prefix` after the command with the number
    /// `listing_command_sequence`. Also true if there are too many deletes to tell.
    fn is_any_key_deleted_since_listing(
        &self,
        prefix: &str,
        listing_command_sequence: u64,
    ) -> FsResult<bool> {
        let r = self.reader();
        let tombstones = r.scan_prefix(
            &key(S3_KEY_TOMBSTONE_TABLE, &[prefix.as_bytes()]),
            None,
            TOMBSTONES_SCANNED_PER_DIR_MAX,
        );
        for (_, v) in &tombstones {
            if u64_at(v, 0)? > listing_command_sequence {
                return Ok(true);
            }
        }
        if tombstones.len() < TOMBSTONES_SCANNED_PER_DIR_MAX {
            return Ok(false);
        }
        // The prefix has too many records of deleted keys to scan them all. Instead, scan the
        // deletes since the listing began, in the whole bucket, and look for one below the prefix.
        let from = key(TOMBSTONES_BY_AGE_TABLE, &[&be_bytes(listing_command_sequence + 1)]);
        let since =
            r.scan_prefix(&[TOMBSTONES_BY_AGE_TABLE], Some(&from), TOMBSTONES_SCANNED_PER_DIR_MAX);
        let here =
            |age_key: &[u8]| age_key.get(9..).is_some_and(|k| k.starts_with(prefix.as_bytes()));
        Ok(since.len() == TOMBSTONES_SCANNED_PER_DIR_MAX || since.iter().any(|(k, _)| here(k)))
    }

    /// Creates a clean inode, with its directory entry, for an object or a prefix that was found in
    /// S3.
    pub(crate) fn create_inode_from_s3(
        &mut self,
        parent: InodeId,
        name: &[u8],
        object: Option<&ListedS3Object>,
        attrs: &AttrsFromS3Object,
    ) -> FsResult<InodeId> {
        let id = self.new_inode_id(parent, attrs.kind)?;
        let mut n = Inode::new(id, attrs.kind, parent, name, Permissions::default(), self.now);
        n.attr_version_in_s3 = n.attr_version;
        let is_dir = n.is_dir();
        if is_dir {
            n.dir = Some(DirInodeState::new_needing_s3_listing());
        }
        n.has_loaded_s3_attrs = false;
        if let Some(o) = object {
            n.layout.backing_object = Some(BackingObject {
                key: o.key.clone(),
                etag: o.etag.clone(),
                length: o.size,
                truncated_to_bytes: o.size,
            });
            n.layout.content_id = ContentId(1);
            n.etag = Etag::from_s3_etag(&o.etag);
            n.size = if is_dir { 0 } else { o.size };
        }
        self.set_attrs_and_xattrs_from_s3(&mut n, attrs);
        self.inherit_parent_xattrs_if_no_marker(
            &mut n,
            attrs.is_from_head_request && object.is_none(),
        )?;
        self.save_inode(LoadedInode::from_new_inode(n))?;
        if let Some(o) = object {
            self.set_s3_key_owner(&o.key, id);
            // The next S3 request for this key must name the imported object's etag in its
            // If-Match. Usually that etag is taken from the new inode. But a stored `S3KeyState`
            // takes precedence, so update it too, if there is one.
            if let Some(k) = self.reader().stored_s3_key_state(&o.key)? {
                self.save_s3_key_state(
                    &o.key,
                    &S3KeyState { expected_s3_object: ExpectedObject::Etag(o.etag.clone()), ..k },
                )?;
            }
        }
        self.put_entry(parent, name, id);
        self.recall_delegations_of_dir_holder(parent)?;
        self.update_longest_s3_key_suffix(parent, name.len() + usize::from(is_dir))?;
        if is_dir {
            self.update_inode(parent, |p| p.nlink += 1)?;
            self.adjust_s3_unlisted_dir_counts(parent, 1, 1)?;
        }
        Ok(id)
    }

    /// Completes the attributes of an inode that is known only from an S3 listing, with the result
    /// of a HEAD request for the same object. An empty `etag` means a directory without a marker
    /// object.
    pub(crate) fn set_attrs_from_s3_head_reply(
        &mut self,
        id: InodeId,
        etag: &str,
        attrs: &AttrsFromS3Object,
    ) -> FsResult<()> {
        let id = self.reader().resolve_hard_link(id)?;
        let Some(mut n) = self.reader().find_inode(id)? else { return Ok(()) };
        let same = match &n.layout.backing_object {
            Some(b) => b.etag == etag,
            None => n.is_dir(),
        };
        if n.has_loaded_s3_attrs || !attrs.is_from_head_request || !same {
            return Ok(());
        }
        if n.attr_version != n.attr_version_in_s3
            && self.reader().other_of_abandoned_pair(id)?.is_some()
        {
            // A queued change has set all other attributes (R254).
            (n.mtime, n.has_loaded_s3_attrs) = (attrs.mtime, true);
            return self.save_inode(n);
        }
        // A listing shows symbolic links and special files as regular files, so the HEAD may
        // correct the inode's kind.
        let kind_fits = n.kind == attrs.kind
            || (n.is_file()
                && attrs.kind.has_content_in_inode()
                && attrs.optional_attrs.symlink_target().is_some());
        if !kind_fits {
            return Ok(());
        }
        n.kind = attrs.kind;
        n.revalidated_at = self.now;
        self.set_attrs_and_xattrs_from_s3(&mut n, attrs);
        self.inherit_parent_xattrs_if_no_marker(&mut n, etag.is_empty())?;
        let marker = (n.is_dir() && n.layout.backing_object.is_none() && !etag.is_empty())
            .then(|| self.reader().s3_key_of_inode(&n))
            .transpose()?
            .flatten();
        if let Some(k) = &marker {
            n.layout.backing_object = Some(BackingObject {
                key: k.clone(),
                etag: etag.to_owned(),
                length: 0,
                truncated_to_bytes: 0,
            });
        }
        self.save_inode(n)?;
        if let Some(k) = marker {
            self.set_s3_key_owner(&k, id);
        }
        match attrs.optional_attrs.hard_link_tag() {
            Some(tag) => self.restore_imported_hard_link(id, tag),
            None => Ok(()),
        }
    }

    /// Applies a change that a HEAD of `s3_key` has shown, unless the inode's object is at another
    /// key now. A rename keeps the etag, and this cluster then deletes or reuses the old key (R37).
    pub(crate) fn adopt_change_at_key(
        &mut self,
        s3_key: &str,
        change: &OutsideChangeToS3Object,
    ) -> FsResult<()> {
        let Some(n) = self.reader().find_inode(change.inode)? else { return Ok(()) };
        if n.layout.backing_object.as_ref().is_some_and(|b| b.key == s3_key) {
            self.try_apply_outside_s3_change(change)?;
        }
        Ok(())
    }

    /// Updates an inode after another S3 writer has replaced or deleted the inode's object. Returns
    /// whether the change was applied.
    ///
    /// The change is skipped if the inode may have dirty data, is being flushed, or has no name. It
    /// is also skipped if the inode's object has changed since the leader checked S3. That shows in
    /// the etag, or in `object_lineage`, which counts replacements by other writers. An unflushed
    /// rename or attribute change doesn't prevent the update, and stays dirty.
    pub(crate) fn try_apply_outside_s3_change(
        &mut self,
        a: &OutsideChangeToS3Object,
    ) -> FsResult<bool> {
        let Some(mut n) = self.reader().find_inode(a.inode)? else { return Ok(false) };
        let Some(backing) = n.layout.backing_object.clone() else { return Ok(false) };
        let has_no_dirty_data = match n.flush_phase {
            FlushPhase::Clean => true,
            FlushPhase::Dirty => !n.may_hold_dirty_data(),
            _ => false,
        };
        if !has_no_dirty_data
            || n.nlink == 0
            || n.layout.object_lineage != a.object_lineage
            || a.old_etag.as_ref() != Some(&backing.etag)
            || self.reader().inode_backed_by_s3_key(&backing.key)? != Some(a.inode)
        {
            return Ok(false);
        }
        n.revalidated_at = self.now;
        if n.hard_link_target().is_some() {
            return self
                .apply_outside_s3_change_to_link(n, &backing, a.new_object.as_ref())
                .map(|()| true);
        }
        match &a.new_object {
            Some(o) if o.etag == backing.etag => {
                // The etag is unchanged, so the content is too. But another S3 writer may have
                // rewritten the object with other attributes in its metadata. Load the attributes
                // again, unless the inode has unflushed changes or hard links. If they were never
                // loaded, `set_attrs_from_s3_head_reply` below does that.
                let should_reload_attrs = n.flush_phase == FlushPhase::Clean
                    && n.has_loaded_s3_attrs
                    && !n.has_hard_links();
                if should_reload_attrs && n.kind == o.attrs.kind {
                    self.set_attrs_and_xattrs_from_s3(&mut n, &o.attrs);
                    n.advance_ctime(self.now);
                }
                self.save_inode(n)?;
                self.set_attrs_from_s3_head_reply(a.inode, &o.etag, &o.attrs)?;
            }
            Some(o) => {
                n.layout.content_id = ContentId(n.layout.content_id.0 + 1);
                n.layout.object_lineage = Lineage(n.layout.object_lineage.0 + 1);
                n.layout.version = LayoutVersion(n.layout.version.0 + 1);
                n.layout.backing_object = Some(BackingObject {
                    key: backing.key.clone(),
                    etag: o.etag.clone(),
                    length: o.size,
                    truncated_to_bytes: o.size,
                });
                n.etag = Etag::from_s3_etag(&o.etag);
                // Fence the clients that were writing the old content: a new write generation
                // invalidates their signed access grants. Such a client may still report how far it
                // has written. Limit these reports to the new object's size, so that they can't
                // make the file longer.
                n.cap_size_from_earlier_writes(o.size);
                n.write_generation = n.write_generation.next();
                n.highest_fenced_generation = n.write_generation;
                n.layout.last_flushed_generation = n.write_generation;
                n.size = if n.is_dir() { 0 } else { o.size };
                let has_unflushed_attrs = n.attr_version != n.attr_version_in_s3;
                let kind_fits =
                    o.attrs.kind == n.kind || (!n.is_dir() && o.attrs.kind != FileKind::Directory);
                self.unregister_hard_link_tag(&mut n);
                if has_unflushed_attrs {
                    n.mtime = o.attrs.mtime;
                } else if kind_fits {
                    n.kind = o.attrs.kind;
                    self.set_attrs_and_xattrs_from_s3(&mut n, &o.attrs);
                }
                n.advance_ctime(self.now);
                n.set_has_foreign_s3_metadata(o.attrs.has_foreign_metadata);
                n.set_backing_object_changed_outside(false);
                let linked = n.has_hard_links();
                // A read-only bucket takes no new copies, so the other names keep their objects.
                let must_detach = self.reader().is_bucket_read_only(n.bucket)?
                    && self.reader().has_change(ProtocolChange::ReadOnlyObjectLeavesHardLink);
                self.save_inode(n)?;
                if linked && must_detach {
                    self.detach_hard_links_of_lost_file(a.inode)?;
                } else if linked {
                    self.mark_hard_links_dirty(a.inode, self.now)?;
                }
                if let Some(k) = self.reader().stored_s3_key_state(&backing.key)? {
                    let expected_s3_object = ExpectedObject::Etag(o.etag.clone());
                    self.save_s3_key_state(&backing.key, &S3KeyState { expected_s3_object, ..k })?;
                }
            }
            None if n.is_dir() => {
                n.layout.backing_object = None;
                self.save_inode(n)?;
                self.clear_s3_key_owner(&backing.key, a.inode)?;
            }
            None => {
                let (parent, name) = (n.parent, n.name.clone());
                if !n.has_hard_links() {
                    // The inode stays while it is open, but its S3 object was deleted. Raise
                    // `object_lineage`, so that the handles that are already open get ESTALE.
                    n.is_backing_object_lost = true;
                    n.layout.object_lineage = Lineage(n.layout.object_lineage.0 + 1);
                }
                let s3_key_of_name = self.reader().s3_key_of_inode(&n)?;
                self.save_inode(n)?;
                self.clear_s3_key_owner(&backing.key, a.inode)?;
                // A page that was listed before the delete may still be on its way.
                self.add_tombstone(&backing.key)?;
                self.delete_entry(parent, &name);
                self.touch_dir_without_dirtying(parent, 0)?;
                self.unlink_inode(a.inode, s3_key_of_name.as_deref())?;
            }
        }
        Ok(true)
    }
}

impl CommandContext<'_> {
    /// Applies another S3 writer's change to one name of a file with hard links. Each additional
    /// name has its own copy of the file in S3. If that copy was overwritten, the name becomes a
    /// separate file with the new object. If the copy was deleted, the name is removed.
    fn apply_outside_s3_change_to_link(
        &mut self,
        link: LoadedInode,
        backing: &BackingObject,
        object: Option<&ForeignS3Object>,
    ) -> FsResult<()> {
        if object.is_some_and(|o| o.etag == backing.etag) {
            return self.save_inode(link);
        }
        let (id, parent, name) = (link.id, link.parent, link.name.clone());
        let s3_key_of_name = self.reader().s3_key_of_inode(&link)?;
        self.save_inode(link)?;
        self.clear_s3_key_owner(&backing.key, id)?;
        self.delete_entry(parent, &name);
        self.touch_dir_without_dirtying(parent, 0)?;
        self.unlink_inode(id, s3_key_of_name.as_deref())?;
        match object {
            Some(o) => self.import_foreign_object(&backing.key, o),
            None => self.add_tombstone(&backing.key),
        }
    }

    /// Lets an imported directory inherit its parent's replication policy, as mkdir would. This
    /// applies only if S3 has no marker object `dir/` for the directory. A directory with a marker
    /// object gets its attributes from that object's metadata instead.
    fn inherit_parent_xattrs_if_no_marker(
        &mut self,
        n: &mut Inode,
        has_no_s3_marker: bool,
    ) -> FsResult<()> {
        if n.is_dir() && has_no_s3_marker {
            let inherited = self.reader().inherited_xattrs(n.parent)?;
            self.put_xattrs(n, &inherited);
        }
        Ok(())
    }

    /// Sets an inode's attributes, including the extended ones, from its object's metadata in S3.
    fn set_attrs_and_xattrs_from_s3(&mut self, n: &mut Inode, attrs: &AttrsFromS3Object) {
        self.put_xattrs(n, attrs.optional_attrs.xattrs());
        set_attrs_from_s3(n, attrs, self.now);
    }
}

fn set_attrs_from_s3(n: &mut Inode, attrs: &AttrsFromS3Object, now: UnixNanos) {
    n.set_mode(attrs.mode);
    n.uid = attrs.uid;
    n.gid = attrs.gid;
    n.mtime = attrs.mtime;
    n.atime = attrs.mtime;
    // An object's mtime may be in the future, but the ctime must not be.
    n.ctime = attrs.mtime.min(now);
    n.has_loaded_s3_attrs = attrs.is_from_head_request;
    n.set_has_foreign_s3_metadata(attrs.has_foreign_metadata);
    if let (true, Some(target)) =
        (attrs.kind.has_content_in_inode(), attrs.optional_attrs.symlink_target())
    {
        n.kind_specific_data = target[..target.len().min(SYMLINK_BYTES_MAX)].to_vec();
        n.size = attrs.kind.st_size_for_content(&n.kind_specific_data);
    }
}
