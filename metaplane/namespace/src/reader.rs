//! Read-only queries for the leader's background workers: the dirty queue, flushes that a former
//! leader left unfinished, comparisons with S3, and counts. More queries of [`StateReader`] are in
//! the modules of their topics.

use crate::flush::walks::SubtreeWalkCursor;
use crate::limits::SYMLINK_BYTES_MAX;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::tables::*;
use ebb_dataplane_protocol::{BucketId, FileLayout, Generation, InodeId, Lineage, VolumeId};
use ebb_metaplane_protocol::admin::AutoscaleLimits;
use ebb_metaplane_protocol::flush::{AttrsFromS3Object, ListedS3Object};
use ebb_metaplane_protocol::query::{AttrCompleteness, DIR_PAGE_ENTRIES_MAX, DirEntry};
use ebb_metaplane_protocol::xattr::{
    Xattrs, listing_is_enough_for_stat_setting, revalidation_interval_setting_ms,
    write_through_setting,
};
use ebb_metaplane_protocol::{Attr, FsResult, JobTotals, UnixNanos};

/// How far the flush of a dirty inode to S3 has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushStage {
    /// The inode waits for its flush to begin.
    Dirty,
    /// The flush has begun, and the primaries are being told to accept no more writes for it. The
    /// value is the flush's number (write generation), which each of these writes carries. The
    /// leader then proposes `FlushSealed` to plan the upload, or `FlushAbort`.
    Sealing(Generation),
    /// The file is being uploaded to S3. The first value says which of the file's flushes this is.
    /// The second is the random nonce that identifies the S3 request.
    ///
    /// The leader records the result with `FlushCommit`. If S3's reply was lost, the leader looks
    /// the object up, and records the result with `KeyDone`.
    Flushing(Generation, u128),
}

/// One page of a directory's entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirPage {
    /// The entries of this page, sorted by name.
    pub entries: Vec<DirEntry>,
    /// Whether this page reaches the end of the directory, so that no more entries follow.
    pub is_last_page: bool,
}

/// An entry of the dirty queue: an inode that must be flushed to S3, or is being flushed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirtyInode {
    /// The dirty inode's id.
    pub inode: InodeId,
    /// When the inode became dirty.
    pub dirtied_at: UnixNanos,
    /// How far the inode's flush has got.
    pub stage: FlushStage,
    /// The inode's attributes must be read from S3 with a HEAD request (`SetIngestAttrs`) before it
    /// can be flushed.
    pub needs_attrs_from_s3: bool,
    /// Whether the file has a truncate that some primaries haven't acknowledged yet. No flush of
    /// the file can begin until all primaries have acknowledged it.
    pub has_pending_truncates: bool,
    /// Data nodes may have the only copy of some of the file's bytes.
    pub may_have_dirty_data_on_nodes: bool,
    /// The inode's parent directory.
    pub parent: InodeId,
    /// The volume that the inode is in, or [`VolumeId::NONE`].
    pub volume: VolumeId,
}

/// What is needed to check whether another program has changed a clean file's object in S3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3RevalidationInfo {
    /// The S3 key of the file's object.
    pub s3_key: String,
    /// The etag that the object has if it is unchanged.
    pub expected_etag: String,
    /// When the file was last compared with its object in S3.
    pub revalidated_at: UnixNanos,
    /// A counter that rises each time that another S3 writer replaces the file's object.
    ///
    /// A caller that finds the object changed in S3 reports this value in
    /// [`ebb_metaplane_protocol::flush::OutsideChangeToS3Object::object_lineage`]. The report is
    /// ignored if the counter has risen meanwhile.
    pub object_lineage: Lineage,
}

/// Counts and settings of the state machine, for `ebb status`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NamespaceStatus {
    /// Number of inodes in this metadata shard.
    pub inode_count: u64,
    /// Number of these inodes that are directories.
    pub directory_count: u64,
    /// Sum of the sizes of all regular files, in bytes.
    pub total_file_bytes: u64,
    /// Number of inodes that wait for a flush to S3, or are being flushed.
    pub dirty_inode_count: u64,
    /// When the oldest dirty inode became dirty.
    pub oldest_dirtied_at: Option<UnixNanos>,
    /// Number of S3 keys with pending background work: the object must be deleted, or the outcome
    /// of a request that got no reply must be looked up.
    pub pending_s3_key_op_count: u64,
    /// Number of queued notifications to data nodes, such as about a finished flush, a truncate or
    /// a delete. A notification counts until all of its recipients have acknowledged it.
    pub notifications_to_primaries_count: u64,
    /// Number of renamed directories whose subtrees the leader is still walking, to find the S3
    /// objects that must move to new keys.
    pub pending_dir_rename_count: u64,
    /// Number of open client sessions.
    pub session_count: u64,
    /// The desired number of data nodes.
    pub desired_node_count: u32,
    /// The last desired number of data nodes above zero. A cluster that was scaled to zero wakes up
    /// with this many.
    pub last_nonzero_desired_node_count: u32,
    /// The limits within which autoscaling chooses the number of data nodes. `None` if autoscaling
    /// is off.
    pub autoscale_limits: Option<AutoscaleLimits>,
    /// Whether the cluster is shutting down.
    pub is_cluster_shutting_down: bool,
    /// Whether `ebb down` has made the shutdown final. Until then, the leader undoes the shutdown
    /// if `ebb down` stops calling, for example because it was killed.
    pub is_cluster_shutdown_final: bool,
    /// Number of files that can't be opened because the only copy of their data was lost, for
    /// example with a data node that `ebb node abandon` removed.
    pub lost_file_count: u64,
    /// The number of jobs (directories of temporary files), and the total capacity and throughput
    /// that these jobs have said they need.
    pub job_totals: JobTotals,
}

/// Counts of the background work that applied commands have left for the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingWorkCounts {
    /// Number of S3 keys that need work from the leader. Either the key's object must be deleted,
    /// or an S3 request got no reply and its outcome must be looked up.
    pub pending_s3_key_op_count: u64,
    /// Number of notifications that the leader must still deliver to data nodes, such as about a
    /// finished flush, a truncate or a delete.
    pub notifications_to_primaries_count: u64,
    /// Non-zero if the leader has a tree walk to do. The value is the sum of three terms:
    ///
    /// - The number of renamed directories whose subtrees must be searched for S3 objects to move.
    /// - 1 if the volume ids stored in inodes must be recomputed.
    /// - 1 if the temporary files of an ended job must be removed.
    pub pending_background_walk_count: u64,
    /// A flag: 1 if any unlinked file is kept because a client might still be reading it, and
    /// else 0. The leader must find out whether these files are still open.
    pub one_if_unlinked_leased_files: u64,
    /// A flag: 1 if any message waits to be delivered to another metadata shard, and else 0.
    pub one_if_shard_messages_queued: u64,
}

impl StateReader<'_> {
    /// Returns the number of commands applied so far, which is the sequence number of the last
    /// command.
    ///
    /// The leader reads this number before it lists a directory in S3, and passes it in the command
    /// `Ingest` as `command_sequence_at_listing`. The state machine can then tell which changes are
    /// newer than the listing.
    pub fn last_applied_command_sequence(&self) -> FsResult<u64> {
        self.counter(StateCounter::Sequence)
    }

    /// Returns the state machine's clock: the latest timestamp of all applied log entries.
    pub fn latest_log_entry_time(&self) -> FsResult<UnixNanos> {
        Ok(UnixNanos(self.counter(StateCounter::Clock)? as i64))
    }

    /// Whether the state machine is initialised. The command `Format` does that: it creates the
    /// root directory and the cluster map.
    pub fn is_formatted(&self) -> FsResult<bool> {
        Ok(self.counter(StateCounter::Formatted)? != 0)
    }

    /// Returns an inode's attributes, and whether they are incomplete until a HEAD request has read
    /// them from S3.
    pub fn attr_and_is_incomplete(&self, inode: InodeId) -> FsResult<(Attr, bool)> {
        let mut n = self.inode(inode)?;
        if n.client_visible_inode_id() != inode {
            // The inode may have turned into a hard link just now, when a HEAD request showed that
            // its S3 object is another name of a known file. Return the attributes of that file.
            n = self.inode(n.client_visible_inode_id())?;
        }
        Ok((n.attr(), !n.has_loaded_s3_attrs))
    }

    /// Entries of a directory in name order after `after` (empty: from the start), at most
    /// [`DIR_PAGE_ENTRIES_MAX`].
    pub fn read_dir_page(&self, dir: InodeId, after: &[u8], limit: u32) -> FsResult<DirPage> {
        let d = self.dir_inode(dir)?;
        // An S3 listing doesn't show whether a small object is a regular file or a symbolic link.
        // But Ebbtide and s3fs write the marker object `dir/` for each directory in which they
        // create a symbolic link. So if this directory has no such marker, its objects are regular
        // files, and no HEAD request is needed to know that.
        let has_no_s3_marker = dir != InodeId::ROOT
            && !d.is_bucket_dir()
            && d.has_loaded_s3_attrs
            && d.layout.backing_object.is_none();
        let limit = limit.clamp(1, DIR_PAGE_ENTRIES_MAX) as usize;
        let mut names = self.entries(dir, after, limit + 1)?;
        let is_last_page = names.len() <= limit;
        names.truncate(limit);
        let mut entries = Vec::with_capacity(names.len());
        for (name, id) in names {
            let n = self.inode(id)?;
            let attr_completeness = match n.has_loaded_s3_attrs {
                true => AttrCompleteness::Attrs,
                false if has_no_s3_marker || n.is_dir() || n.size > SYMLINK_BYTES_MAX as u64 => {
                    AttrCompleteness::Kind
                }
                false => AttrCompleteness::Name,
            };
            entries.push(DirEntry { name, attr: n.attr(), attr_completeness });
        }
        Ok(DirPage { entries, is_last_page })
    }

    /// Returns the S3 key and the expected etag for a HEAD request that loads an inode's
    /// attributes. An S3 listing lacks most of them, such as mode and owner. Returns `None` if they
    /// are already loaded.
    ///
    /// For a directory without a known marker object `dir/`, returns the marker's key and an empty
    /// etag.
    pub fn key_and_etag_for_s3_head_request(
        &self,
        inode: InodeId,
    ) -> FsResult<Option<(String, String)>> {
        let n = self.inode(self.resolve_hard_link(inode)?)?;
        if n.has_loaded_s3_attrs {
            return Ok(None);
        }
        match &n.layout.backing_object {
            Some(b) => Ok(Some((b.key.clone(), b.etag.clone()))),
            None => Ok(self.s3_key_of_inode(&n)?.map(|k| (k, String::new()))),
        }
    }

    fn needs_attrs_from_s3(&self, inode: InodeId) -> bool {
        matches!(self.find_inode(inode), Ok(Some(n)) if !n.has_loaded_s3_attrs)
    }

    /// Returns an inode's entry in the dirty queue, if it has one.
    pub fn dirty_inode(&self, inode: InodeId) -> FsResult<Option<DirtyInode>> {
        let Some(n) = self.find_inode(inode)? else { return Ok(None) };
        if n.dirty_queue_time_and_phase().is_none() {
            return Ok(None);
        }
        let stage = match &n.flush_phase {
            FlushPhase::Sealing(f) => FlushStage::Sealing(f.sealed_generation),
            FlushPhase::Flushing(f) => FlushStage::Flushing(f.sealed_generation, f.request_nonce),
            _ => FlushStage::Dirty,
        };
        Ok(Some(DirtyInode {
            inode,
            dirtied_at: n.dirtied_at,
            stage,
            needs_attrs_from_s3: !n.has_loaded_s3_attrs
                || n.hard_link_target().is_some_and(|file| self.needs_attrs_from_s3(file)),
            may_have_dirty_data_on_nodes: n.may_hold_dirty_data(),
            parent: n.parent,
            volume: n.volume,
            has_pending_truncates: !n.layout.truncates.is_empty(),
        }))
    }

    /// Scans the dirty queues of all buckets as one.
    fn scan_all_dirty_queues(
        &self,
        older_than: UnixNanos,
        after_entry: Option<(UnixNanos, InodeId)>,
        limit: usize,
        wanted: impl Fn(u8) -> bool,
    ) -> FsResult<Vec<DirtyInode>> {
        let mut found = Vec::new();
        for (bucket, _) in self.oldest_dirty_time_of_each_bucket()? {
            found.extend(self.scan_dirty_queue(bucket, older_than, after_entry, limit, &wanted)?);
        }
        found.sort_by_key(|dirty| (dirty.dirtied_at, dirty.inode));
        found.truncate(limit);
        Ok(found)
    }

    /// Returns the buckets that have dirty inodes, each with the time of its oldest one.
    fn oldest_dirty_time_of_each_bucket(&self) -> FsResult<Vec<(BucketId, UnixNanos)>> {
        let (mut found, mut from) = (Vec::new(), None);
        while let Some((k, _)) = self.scan_prefix(&[DIRTY_QUEUE_TABLE], from.as_deref(), 1).pop() {
            let (bucket, since, _) = decode_dirty_queue_key(&k)?;
            found.push((bucket, since));
            let Some(next) = bucket.0.checked_add(1) else { break };
            from = Some(key(DIRTY_QUEUE_TABLE, &[&be_bytes(next)]));
        }
        Ok(found)
    }

    /// Returns up to `limit` inodes of one bucket's dirty queue whose encoded flush phase is
    /// `wanted`. [`Self::inodes_due_for_flush`] explains the other arguments.
    fn scan_dirty_queue(
        &self,
        bucket: BucketId,
        older_than: UnixNanos,
        after_entry: Option<(UnixNanos, InodeId)>,
        limit: usize,
        wanted: impl Fn(u8) -> bool,
    ) -> FsResult<Vec<DirtyInode>> {
        let mut found = Vec::new();
        let mut from = match after_entry {
            Some((since, inode)) => successor_key(&dirty_queue_key(bucket, since, inode)),
            None => key(DIRTY_QUEUE_TABLE, &[&be_bytes(bucket.0)]),
        };
        // End the scan at `older_than`: the rest of the queue may be long, and full of deleted
        // records that are slow to skip.
        let end = successor_key(&dirty_queue_key(bucket, older_than, InodeId(u64::MAX)));
        while found.len() < limit {
            let page = self.0.scan(&from, &end, 1000, false);
            let Some((last, _)) = page.last() else { break };
            from = successor_key(last);
            for (k, v) in page {
                if found.len() == limit {
                    return Ok(found);
                }
                if v.first().copied().is_some_and(&wanted)
                    && let Some(d) = self.dirty_inode(decode_dirty_queue_key(&k)?.2)?
                {
                    found.push(d);
                }
            }
        }
        Ok(found)
    }

    /// Returns up to `limit` inodes that wait for a flush and became dirty at or before
    /// `older_than`, oldest first.
    ///
    /// To get the next page, pass the `dirtied_at` and `inode` of the last result as `after_entry`.
    /// That way, old inodes whose flush keeps failing don't hide the later ones.
    pub fn inodes_due_for_flush(
        &self,
        limit: usize,
        older_than: UnixNanos,
        after_entry: Option<(UnixNanos, InodeId)>,
    ) -> FsResult<Vec<DirtyInode>> {
        self.scan_all_dirty_queues(older_than, after_entry, limit, |stage| stage == 0)
    }

    /// Like [`Self::inodes_due_for_flush`], for the inodes whose objects belong into one bucket.
    pub fn inodes_due_for_flush_to(
        &self,
        bucket: BucketId,
        limit: usize,
        older_than: UnixNanos,
        after_entry: Option<(UnixNanos, InodeId)>,
    ) -> FsResult<Vec<DirtyInode>> {
        self.scan_dirty_queue(bucket, older_than, after_entry, limit, |stage| stage == 0)
    }

    /// Returns up to `limit` inodes that wait for a flush to one bucket, or are being flushed.
    pub fn dirty_inodes_of_bucket(
        &self,
        bucket: BucketId,
        limit: usize,
        after_entry: Option<(UnixNanos, InodeId)>,
    ) -> FsResult<Vec<DirtyInode>> {
        self.scan_dirty_queue(bucket, UnixNanos(i64::MAX), after_entry, limit, |_| true)
    }

    /// Returns up to `limit` inodes whose flush to S3 has begun and not ended. A new leader uses
    /// this to clean up after its predecessor. It aborts the flushes that have not reached the
    /// upload yet. For the others, it checks in S3 whether the upload succeeded (see
    /// [`Self::pending_s3_key_ops`]).
    pub fn flushes_in_progress(
        &self,
        limit: usize,
        after_entry: Option<(UnixNanos, InodeId)>,
    ) -> FsResult<Vec<DirtyInode>> {
        self.scan_all_dirty_queues(UnixNanos(i64::MAX), after_entry, limit, |stage| stage != 0)
    }

    /// Whether the inode is dirty, or the walk of a renamed directory is going to make it so.
    pub fn needs_flush(&self, inode: InodeId) -> FsResult<bool> {
        Ok(self.dirty_inode(inode)?.is_some() || self.awaits_dir_rename_walk(inode)?)
    }

    /// Continues a traversal of a subtree by up to `limit` entries, and returns the inodes that
    /// need a flush. `walk` comes from [`StateReader::begin_dirty_subtree_walk`], and
    /// [`SubtreeWalkCursor::is_done`] shows its end.
    pub fn next_dirty_inodes_in_subtree(
        &self,
        walk: &mut SubtreeWalkCursor,
        limit: usize,
    ) -> FsResult<Vec<InodeId>> {
        let mut dirty = Vec::new();
        for id in self.next_subtree_inodes(walk, limit)? {
            dirty.extend(self.needs_flush(id)?.then_some(id));
            let file = self.resolve_hard_link(id)?;
            if file != id {
                // This entry is an additional hard link. Also include the linked file, which holds
                // the data. The walk could miss that file, because the file's own directory entry
                // may be outside the subtree.
                dirty.extend(self.needs_flush(file)?.then_some(file));
            }
        }
        Ok(dirty)
    }

    /// Returns the dirty hard links that point to any of `files`. S3 has no hard links, so each
    /// additional name of a file has its own copy of the file's object. That copy must be made
    /// again after each upload of the file.
    pub fn hard_links_needing_flush(&self, files: &[InodeId]) -> FsResult<Vec<InodeId>> {
        let mut dirty = Vec::new();
        for &name in files {
            let file = self.resolve_hard_link(name)?;
            if self.find_inode(file)?.is_some_and(|n| n.has_hard_links()) {
                for link in self.hard_links_of_file(file)? {
                    dirty.extend(self.dirty_inode(link)?.map(|d| d.inode));
                }
            }
        }
        Ok(dirty)
    }

    /// Starts a traversal of the subtree below `inode`, for
    /// [`StateReader::next_dirty_inodes_in_subtree`]. Also returns the inode's own entry in the
    /// dirty queue, if it has one.
    pub fn begin_dirty_subtree_walk(
        &self,
        inode: InodeId,
    ) -> FsResult<(SubtreeWalkCursor, Option<DirtyInode>)> {
        let n = self.inode(inode)?;
        let walk = if n.is_dir() {
            SubtreeWalkCursor::at_start_of_dir(inode)
        } else {
            SubtreeWalkCursor(Vec::new())
        };
        Ok((walk, self.dirty_inode(inode)?))
    }

    /// Continues a traversal of a subtree by up to `limit` entries, and returns their inodes, with
    /// hard links resolved. Used by `ebb evict` and `ebb warm`.
    pub fn next_subtree_inodes_follow_links(
        &self,
        walk: &mut SubtreeWalkCursor,
        limit: usize,
    ) -> FsResult<Vec<InodeId>> {
        self.next_subtree_inodes(walk, limit)?
            .into_iter()
            .map(|id| self.resolve_hard_link(id))
            .collect()
    }

    /// Whether the inode is a regular file that has an object at the key of its path.
    pub fn has_s3_object_at_current_path(&self, inode: InodeId) -> FsResult<bool> {
        let n = self.inode(inode)?;
        let Some(b) = n.layout.backing_object.as_ref().filter(|_| n.is_file()) else {
            return Ok(false);
        };
        Ok(self.s3_key_of_inode(&n)?.as_ref() == Some(&b.key))
    }

    /// Returns the S3 key and the etag with which to check whether another S3 writer has changed an
    /// inode's object. Returns `None` if the inode is dirty, has no object, or was renamed and its
    /// object is still at the old key.
    pub fn s3_revalidation_info(&self, inode: InodeId) -> FsResult<Option<S3RevalidationInfo>> {
        let n = self.inode(inode)?;
        let Some(b) = n.backing_object_if_clean() else { return Ok(None) };
        if self.s3_key_of_inode(&n)?.as_ref() != Some(&b.key) {
            return Ok(None);
        }
        Ok(Some(S3RevalidationInfo {
            s3_key: b.key.clone(),
            expected_etag: b.etag.clone(),
            revalidated_at: n.revalidated_at,
            object_lineage: n.layout.object_lineage,
        }))
    }

    /// Returns the layout of a file that waits for a flush, but has no dirty data, and whose object
    /// is at the key of its path. Such a file follows another S3 writer's change, like a clean one.
    pub fn layout_if_only_attrs_are_dirty(&self, inode: InodeId) -> FsResult<Option<FileLayout>> {
        let n = self.inode(inode)?;
        let are_only_attrs_dirty = n.flush_phase == FlushPhase::Dirty
            && n.has_s3_key()
            && !n.may_hold_dirty_data()
            && self.has_s3_object_at_current_path(inode)?;
        Ok(are_only_attrs_dirty.then(|| n.layout.clone()))
    }

    /// Returns the inode's revalidation interval: for how many milliseconds clients may still see
    /// the old content after another program has changed the object in S3.
    ///
    /// The interval is an extended attribute
    /// ([`ebb_metaplane_protocol::xattr::S3_REVALIDATION_INTERVAL_XATTR`]), and the nearest
    /// directory that has it counts. Returns `None` if no directory at or above the inode has that
    /// attribute.
    pub fn s3_revalidation_interval_ms(&self, inode: InodeId) -> FsResult<Option<u64>> {
        self.nearest_ancestor_xattr_setting(inode, revalidation_interval_setting_ms)
    }

    /// Returns whether `stat` may use the size and time from S3's listing, without a HEAD request.
    /// `None` if no directory at or above the inode sets this
    /// ([`ebb_metaplane_protocol::xattr::LISTING_IS_ENOUGH_FOR_STAT_XATTR`]).
    pub fn can_stat_use_s3_listing(&self, inode: InodeId) -> FsResult<Option<bool>> {
        self.nearest_ancestor_xattr_setting(inode, listing_is_enough_for_stat_setting)
    }

    /// Whether the inode is write-through, so that a close or fsync waits for S3. The nearest
    /// directory at or above the inode that has the extended attribute
    /// [`DURABILITY_XATTR`](ebb_metaplane_protocol::xattr::DURABILITY_XATTR) decides this.
    ///
    /// Always false for an inode without an S3 key, such as a job's temporary file.
    pub fn is_write_through(&self, inode: InodeId) -> FsResult<bool> {
        Ok(self.are_entries_write_through(inode)?
            && self.find_inode(inode)?.is_some_and(|n| n.has_s3_key()))
    }

    /// Like [`Self::is_write_through`], but also for a directory that has no key of its own.
    pub(crate) fn are_entries_write_through(&self, dir: InodeId) -> FsResult<bool> {
        Ok(self.nearest_ancestor_xattr_setting(dir, write_through_setting)? == Some(true))
    }

    /// Searches from an inode up to the root directory, and returns the first setting that
    /// `parse_setting` finds in a directory's extended attributes.
    fn nearest_ancestor_xattr_setting<T>(
        &self,
        inode: InodeId,
        parse_setting: fn(&Xattrs) -> Option<T>,
    ) -> FsResult<Option<T>> {
        let mut at = inode;
        loop {
            let Some(n) = self.find_inode(at)? else { return Ok(None) };
            // Extended attributes are stored in a separate record, and few directories have any. So
            // test the inode's flag first, to avoid a needless lookup.
            if n.is_dir()
                && n.has_xattrs()
                && let Some(value) = parse_setting(&self.xattrs(&n)?)
            {
                return Ok(Some(value));
            }
            if at == InodeId::ROOT {
                return Ok(None);
            }
            at = n.parent;
        }
    }

    /// Whether a file has the same attributes as its object's metadata.
    pub fn matches_s3_object_attrs(
        &self,
        inode: InodeId,
        attrs: &AttrsFromS3Object,
    ) -> FsResult<bool> {
        let n = self.inode(inode)?;
        let owner = (n.mode(), n.uid, n.gid) == (attrs.mode, attrs.uid, attrs.gid);
        Ok(owner && n.mtime == attrs.mtime && self.xattrs(&n)? == attrs.optional_attrs.xattrs())
    }

    /// Whether an S3 listing suggests that another writer has changed or deleted a clean inode's
    /// object.
    ///
    /// `begun` is when the listing began. `listed` is the listing's entry for the inode, with the
    /// object's time of last modification; `None` means that the listing lacks the object. The
    /// result is true if the object is missing, has another etag, or was written after the inode
    /// was last revalidated. But it is false if the inode was revalidated since `begun`, or if its
    /// object is not at the key of its path.
    ///
    /// Usually reads only one record, because a directory may have millions of entries.
    pub fn inode_differs_from_s3_listing(
        &self,
        inode: InodeId,
        begun: UnixNanos,
        listed: Option<(&ListedS3Object, UnixNanos)>,
    ) -> FsResult<bool> {
        let n = self.inode(inode)?;
        let Some(known) = n.backing_object_if_clean().filter(|_| n.revalidated_at < begun) else {
            return Ok(false);
        };
        // An equal etag isn't enough: another writer may have rewritten the same bytes with other
        // attributes. So the object must also be no newer than the inode's last revalidation
        // against S3.
        let is_known = |(l, written): (&ListedS3Object, UnixNanos)| {
            l.key != known.key || (l.etag == known.etag && written <= n.revalidated_at)
        };
        if listed.is_some_and(is_known) {
            return Ok(false);
        }
        Ok(self.s3_key_of_inode(&n)?.as_ref() == Some(&known.key))
    }

    /// Returns up to `limit` S3 keys from `from` up to `end` (exclusive), in order, each with the
    /// inode that owns its object.
    pub fn inodes_in_s3_key_range(
        &self,
        from: &str,
        end: Option<&str>,
        limit: usize,
    ) -> FsResult<Vec<(String, InodeId)>> {
        let first = key(INODE_BY_S3_KEY_TABLE, &[from.as_bytes()]);
        let last = end.map_or_else(
            || prefix_upper_bound(&[INODE_BY_S3_KEY_TABLE]),
            |end| key(INODE_BY_S3_KEY_TABLE, &[end.as_bytes()]),
        );
        let found = self.0.scan(&first, &last, limit, false).into_iter();
        found
            .map(|(k, v)| {
                let s3_key = s3_key_of_record(&k)?;
                Ok((s3_key, InodeId(u64_at(&v, 0)?)))
            })
            .collect()
    }

    /// Counts the background work that applied commands have left for the leader.
    pub fn pending_work_counts(&self) -> FsResult<PendingWorkCounts> {
        Ok(PendingWorkCounts {
            pending_s3_key_op_count: self.counter(StateCounter::PendingKeys)?,
            notifications_to_primaries_count: self.counter(StateCounter::Notices)?,
            // One background loop of the leader does three kinds of tree walks: after a directory
            // rename, to recompute inodes' volume ids, and to remove ended jobs' files. The loop
            // only needs to know whether there is work, so the three are added up.
            pending_background_walk_count: self.counter(StateCounter::Moves)?
                + u64::from(self.is_reassigning_inode_volumes()?)
                + u64::from(self.has_jobs_to_clean_up(self.latest_log_entry_time()?)?),
            one_if_unlinked_leased_files: u64::from(
                self.has_key_with_prefix(&[UNLINKED_OPEN_INODE_TABLE]),
            ),
            one_if_shard_messages_queued: u64::from(
                self.has_key_with_prefix(&[OUTGOING_SHARD_MESSAGE_TABLE]),
            ),
        })
    }

    /// Collects the counts and settings that `ebb status` shows.
    pub fn namespace_status(&self) -> FsResult<NamespaceStatus> {
        let oldest = self.oldest_dirty_time_of_each_bucket()?.into_iter();
        Ok(NamespaceStatus {
            inode_count: self.counter(StateCounter::Inodes)?,
            directory_count: self.counter(StateCounter::Directories)?,
            total_file_bytes: self.counter(StateCounter::UsedBytes)?,
            dirty_inode_count: self.counter(StateCounter::DirtyInodes)?,
            oldest_dirtied_at: oldest.map(|(_, since)| since).min(),
            pending_s3_key_op_count: self.counter(StateCounter::PendingKeys)?,
            notifications_to_primaries_count: self.counter(StateCounter::Notices)?,
            pending_dir_rename_count: self.counter(StateCounter::Moves)?,
            session_count: self.counter(StateCounter::Sessions)?,
            desired_node_count: self.counter(StateCounter::DesiredNodes)? as u32,
            last_nonzero_desired_node_count: self.counter(StateCounter::WakeNodes)? as u32,
            autoscale_limits: AutoscaleLimits::from_bits(self.counter(StateCounter::Sizing)?),
            is_cluster_shutting_down: self.counter(StateCounter::ShuttingDown)? != 0,
            is_cluster_shutdown_final: self.counter(StateCounter::ShuttingDown)?
                == crate::nodes::map::SHUTDOWN_STATE_FINAL,
            lost_file_count: self.counter(StateCounter::LostFiles)?,
            job_totals: self.job_totals()?,
        })
    }
}
