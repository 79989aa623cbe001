//! Read-only queries for the leader's background workers: the dirty queue, flushes that a former
//! leader left unfinished, comparisons with S3, and counts. More queries of [`StateReader`] are in the
//! modules of their topics.

use crate::flush::walks::SubtreeWalkCursor;
use crate::limits::SYMLINK_BYTES_MAX;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::tables::*;
use ebb_dataplane_protocol::{Generation, InodeId, Lineage, VolumeId};
use ebb_metaplane_protocol::admin::AutoscaleLimits;
use ebb_metaplane_protocol::flush::{AttrsFromS3Object, ListedS3Object};
use ebb_metaplane_protocol::query::{AttrCompleteness, DIR_PAGE_ENTRIES_MAX, DirEntry};
use ebb_metaplane_protocol::xattr::{
    Xattrs, listing_is_enough_setting, revalidation_interval_setting_ms, write_through_setting,
};
use ebb_metaplane_protocol::{Attr, FsResult, JobTotals, UnixNanos};

/// How far the flush of a dirty inode has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushStage {
    /// The inode waits for its flush to begin.
    Dirty,
    /// The primaries are sealing this generation. The command `FlushSealed` or `FlushAbort` comes
    /// next.
    Sealing(Generation),
    /// This generation is being uploaded, by the S3 request with this nonce. Its result comes next:
    /// in `FlushCommit`, or in `KeyDone` after a lookup.
    Flushing(Generation, u128),
}

/// One page of a directory's entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirPage {
    /// The entries of this page, sorted by name.
    pub entries: Vec<DirEntry>,
    /// Whether this is the last page.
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
    /// The inode has truncates that some primaries haven't acknowledged. `FlushBegin` skips the
    /// inode until they have.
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
    /// The file's current lineage. It is passed back in
    /// [`ebb_metaplane_protocol::flush::OutsideS3Change::object_lineage`], so that a result is ignored if
    /// the content was replaced meanwhile.
    pub object_lineage: Lineage,
}

/// Counts and settings of the state machine, for `ebb status`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NamespaceStatus {
    /// Number of inodes in this metadata shard.
    pub inode_count: u64,
    /// Sum of the sizes of all regular files, in bytes.
    pub total_file_bytes: u64,
    /// Number of inodes that wait for a flush to S3, or are being flushed.
    pub dirty_inode_count: u64,
    /// When the oldest dirty inode became dirty.
    pub oldest_dirtied_at: Option<UnixNanos>,
    /// Number of S3 keys that wait for a delete, or for a lookup after a lost reply.
    pub pending_s3_key_op_count: u64,
    /// Number of queued messages for primaries that aren't acknowledged yet.
    pub queued_primary_notification_count: u64,
    /// Number of directory renames whose subtrees are not completely traversed yet.
    pub pending_dir_rename_count: u64,
    /// Number of open client sessions.
    pub session_count: u64,
    /// The desired number of data nodes.
    pub desired_node_count: u32,
    /// The last desired number of data nodes above zero. A cluster that was scaled to zero wakes up
    /// with this many.
    pub last_nonzero_desired_node_count: u32,
    /// Limits of automatic sizing, if it is on.
    pub autoscale_limits: Option<AutoscaleLimits>,
    /// Whether the cluster is shutting down.
    pub is_shutting_down: bool,
    /// Whether `ebb down` has confirmed the shutdown, so that no leader cancels it.
    pub is_shutdown_confirmed: bool,
    /// Files whose data was lost with an abandoned node.
    pub lost_file_count: u64,
    /// The number of jobs, and the sums of their sizing hints.
    pub job_totals: JobTotals,
}

/// Counts of the background work that applied commands have left for the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingWorkCounts {
    /// Number of S3 keys that wait for a delete, or for a lookup after a lost reply.
    pub pending_s3_key_op_count: u64,
    /// Number of queued messages for primaries that aren't acknowledged yet.
    pub queued_primary_notification_count: u64,
    /// Number of directory renames whose subtrees are not completely traversed, plus 1 if volume
    /// ids must be corrected, plus 1 if ended jobs must be removed.
    pub pending_tree_walk_count: u64,
    /// 1 if there are unlinked files that are kept for open leases.
    pub unlinked_leased_files_flag: u64,
    /// 1 if there are messages to other metadata shards.
    pub shard_messages_queued_flag: u64,
}

impl StateReader<'_> {
    /// Returns the number of commands applied so far, which is the sequence number of the last one.
    /// `Ingest::s3_listing_completed_at` must be this number from when the S3 request began.
    pub fn command_sequence(&self) -> FsResult<u64> {
        self.counter(StateCounter::Sequence)
    }

    /// Returns the state machine's clock: the latest timestamp of all applied log entries.
    pub fn latest_log_entry_time(&self) -> FsResult<UnixNanos> {
        Ok(UnixNanos(self.counter(StateCounter::Clock)? as i64))
    }

    /// Whether the state machine was formatted.
    pub fn is_formatted(&self) -> FsResult<bool> {
        Ok(self.counter(StateCounter::Formatted)? != 0)
    }

    /// Returns an inode's attributes, and whether they are incomplete until a HEAD request has read
    /// them from S3.
    pub fn attr_and_needs_s3_head(&self, inode: InodeId) -> FsResult<(Attr, bool)> {
        let mut n = self.inode(inode)?;
        if n.stat_inode_id() != inode {
            // The inode may just have been recognised as a hard link. Return the attributes of the
            // file that it links to.
            n = self.inode(n.stat_inode_id())?;
        }
        Ok((n.attr(), !n.has_loaded_s3_attrs))
    }

    /// Entries of a directory in name order after `after` (empty: from the start), at most
    /// [`DIR_PAGE_ENTRIES_MAX`].
    pub fn read_dir_page(&self, dir: InodeId, after: &[u8], limit: u32) -> FsResult<DirPage> {
        let d = self.dir_inode(dir)?;
        // Ebbtide and s3fs write a marker object for each directory in which they create a symbolic
        // link. So in a directory without a marker, every object is a regular file.
        let has_no_s3_marker =
            dir != InodeId::ROOT && d.has_loaded_s3_attrs && d.layout.backing_object.is_none();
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

    /// Chooses the directory entries after `inode` whose attributes are prefetched from S3 together
    /// with its own. It takes as many entries as directly precede `inode` with known attributes, up
    /// to `most`. So the prefetch doubles at each miss for a program that reads the directory in
    /// order, and stays small for random access.
    pub fn entries_to_prefetch_after(&self, inode: InodeId, most: usize) -> FsResult<Vec<InodeId>> {
        let n = self.inode(inode)?;
        let dir = be_bytes(n.parent.0);
        let before = self.0.scan(
            &key(DIR_ENTRY_TABLE, &[&dir]),
            &key(DIR_ENTRY_TABLE, &[&dir, &n.name]),
            most,
            true,
        );
        let has_attrs =
            |v: &[u8]| u64_at(v, 0).is_ok_and(|id| !self.needs_attrs_from_s3(InodeId(id)));
        let known = before.iter().take_while(|(_, v)| has_attrs(v)).count();
        if known == 0 {
            return Ok(Vec::new());
        }
        let after = self.entries(n.parent, &n.name, known)?.into_iter();
        Ok(after.map(|(_, id)| id).filter(|id| self.needs_attrs_from_s3(*id)).collect())
    }

    /// Returns the S3 key and the expected etag for the HEAD request that completes an inode's
    /// attributes. `None`: they are complete. For a directory without a known marker object,
    /// returns the marker's key and an empty etag.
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

    fn dirty_inode(&self, inode: InodeId) -> FsResult<Option<DirtyInode>> {
        let Some(n) = self.find_inode(inode)? else { return Ok(None) };
        if n.dirty_queue_entry().is_none() {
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

    fn scan_dirty_queue(
        &self,
        older_than: UnixNanos,
        after_entry: Option<(UnixNanos, InodeId)>,
        limit: usize,
        wanted: impl Fn(u8) -> bool,
    ) -> FsResult<Vec<DirtyInode>> {
        let mut found = Vec::new();
        let mut from = match after_entry {
            Some((t, i)) => successor_key(&key(
                DIRTY_QUEUE_TABLE,
                &[&time_to_sortable_bytes(t), &be_bytes(i.0)],
            )),
            None => vec![DIRTY_QUEUE_TABLE],
        };
        // End the scan at `older_than`: the rest of the queue may be long, and full of deleted
        // records that are slow to skip.
        let end = match older_than.0.checked_add(1) {
            Some(t) => key(DIRTY_QUEUE_TABLE, &[&time_to_sortable_bytes(UnixNanos(t))]),
            None => prefix_upper_bound(&[DIRTY_QUEUE_TABLE]),
        };
        while found.len() < limit {
            let page = self.0.scan(&from, &end, 1000, false);
            let Some((last, _)) = page.last() else { break };
            from = successor_key(last);
            for (k, v) in page {
                if found.len() == limit {
                    return Ok(found);
                }
                if v.first().copied().is_some_and(&wanted)
                    && let Some(d) = self.dirty_inode(InodeId(u64_at(&k, 9)?))?
                {
                    found.push(d);
                }
            }
        }
        Ok(found)
    }

    /// Returns up to `limit` inodes that wait for a flush and have been dirty since `older_than` or
    /// before, oldest first. Starts after `after_entry` (an entry's `dirtied_at` and `inode`), so that
    /// inodes whose flush fails don't block the later ones.
    pub fn inodes_due_for_flush(
        &self,
        limit: usize,
        older_than: UnixNanos,
        after_entry: Option<(UnixNanos, InodeId)>,
    ) -> FsResult<Vec<DirtyInode>> {
        self.scan_dirty_queue(older_than, after_entry, limit, |stage| stage == 0)
    }

    /// Returns up to `limit` inodes whose flush is running. A new leader aborts those in `Sealing`,
    /// and looks up the uploads of those in `Flushing` (see [`Self::pending_s3_key_ops`]).
    pub fn flushes_in_progress(
        &self,
        limit: usize,
        after_entry: Option<(UnixNanos, InodeId)>,
    ) -> FsResult<Vec<DirtyInode>> {
        self.scan_dirty_queue(UnixNanos(i64::MAX), after_entry, limit, |stage| stage != 0)
    }

    /// Continues a traversal of a subtree by up to `limit` entries, and returns the dirty inodes
    /// among them. `walk` comes from [`StateReader::begin_dirty_subtree_walk`], and [`SubtreeWalkCursor::is_done`] shows its end.
    pub fn next_dirty_inodes_in_subtree(
        &self,
        walk: &mut SubtreeWalkCursor,
        limit: usize,
    ) -> FsResult<Vec<DirtyInode>> {
        let mut dirty = Vec::new();
        for id in self.next_subtree_inodes(walk, limit)? {
            dirty.extend(self.dirty_inode(id)?);
            let file = self.resolve_hard_link(id)?;
            if file != id {
                // The entry is a hard link. Include the file that it links to, whose own name may
                // be outside the subtree.
                dirty.extend(self.dirty_inode(file)?);
            }
        }
        Ok(dirty)
    }

    /// Returns the dirty hard links of these files: links whose S3 objects must be copied again.
    pub fn hard_links_needing_flush(&self, files: &[InodeId]) -> FsResult<Vec<InodeId>> {
        let mut dirty = Vec::new();
        for &file in files {
            if self.find_inode(file)?.is_some_and(|n| n.has_hard_links()) {
                for link in self.hard_links_of_file(file)? {
                    dirty.extend(self.dirty_inode(link)?.map(|d| d.inode));
                }
            }
        }
        Ok(dirty)
    }

    /// Starts a traversal of the subtree below `inode`, for [`StateReader::next_dirty_inodes_in_subtree`]. Also returns
    /// the inode's own entry in the dirty queue, if it has one.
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
    pub fn next_inodes_resolving_hard_links(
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

    /// Returns the key and etag with which to check whether an inode's object has changed in S3.
    /// `None`: the inode is dirty, or has no object at the key of its path.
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

    /// Returns for how many milliseconds clients may still see an old object after another program
    /// has changed it. `None` if no directory above the inode sets this
    /// ([`ebb_metaplane_protocol::xattr::S3_REVALIDATION_INTERVAL_XATTR`]).
    pub fn s3_revalidation_interval_ms(&self, inode: InodeId) -> FsResult<Option<u64>> {
        self.nearest_ancestor_xattr_setting(inode, revalidation_interval_setting_ms)
    }

    /// Returns whether `stat` may use the size and time from S3's listing, without a HEAD request.
    /// `None` if no directory above the inode sets this
    /// ([`LISTING_IS_ENOUGH_XATTR`](ebb_metaplane_protocol::xattr::LISTING_IS_ENOUGH_XATTR)).
    pub fn stat_from_s3_listing_setting(&self, inode: InodeId) -> FsResult<Option<bool>> {
        self.nearest_ancestor_xattr_setting(inode, listing_is_enough_setting)
    }

    /// Whether a directory above the inode makes it write-through
    /// ([`DURABILITY`](ebb_metaplane_protocol::xattr::DURABILITY)). Never in a job.
    pub fn is_write_through(&self, inode: InodeId) -> FsResult<bool> {
        Ok(self.nearest_ancestor_xattr_setting(inode, write_through_setting)? == Some(true)
            && self.find_inode(inode)?.is_some_and(|n| n.has_s3_key()))
    }

    /// Searches from an inode up to the root directory, and returns the first setting that `of`
    /// finds in a directory's extended attributes.
    fn nearest_ancestor_xattr_setting<T>(
        &self,
        inode: InodeId,
        parse_setting: fn(&Xattrs) -> Option<T>,
    ) -> FsResult<Option<T>> {
        let mut at = inode;
        loop {
            let Some(n) = self.find_inode(at)? else { return Ok(None) };
            // Few directories have extended attributes, so test the inode's flag before reading
            // their record.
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
        Ok(owner && n.mtime == attrs.mtime && self.xattrs(&n)? == attrs.extra_attrs.xattrs())
    }

    /// Whether an S3 listing that began at `begun` contradicts a clean inode: `listed` has another
    /// etag, was written later, or is `None`. Reads only one record in the usual case, since
    /// directories may have millions of entries.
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
        // An equal etag isn't enough: the same bytes may have been rewritten with other attributes
        // since the last comparison.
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
    pub fn s3_keys_and_inodes_in_range(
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
                let s3_key = String::from_utf8(k[1..].to_vec()).map_err(|_| corrupt("key"))?;
                Ok((s3_key, InodeId(u64_at(&v, 0)?)))
            })
            .collect()
    }

    /// Counts the background work that applied commands have left for the leader.
    pub fn pending_work_counts(&self) -> FsResult<PendingWorkCounts> {
        Ok(PendingWorkCounts {
            pending_s3_key_op_count: self.counter(StateCounter::PendingKeys)?,
            queued_primary_notification_count: self.counter(StateCounter::Notices)?,
            // Directory renames, corrections of volume ids and the removal of jobs share one count,
            // because one loop of the leader does all three.
            pending_tree_walk_count: self.counter(StateCounter::Moves)?
                + u64::from(self.is_reassigning_inode_volumes()?)
                + u64::from(self.has_jobs_to_clean_up(self.latest_log_entry_time()?)?),
            unlinked_leased_files_flag: u64::from(
                self.has_key_with_prefix(&[UNLINKED_OPEN_INODE_TABLE]),
            ),
            shard_messages_queued_flag: u64::from(
                self.has_key_with_prefix(&[OUTGOING_SHARD_MESSAGE_TABLE]),
            ),
        })
    }

    /// Collects the counts and settings that `ebb status` shows.
    pub fn namespace_status(&self) -> FsResult<NamespaceStatus> {
        let oldest = self.scan_prefix(&[DIRTY_QUEUE_TABLE], None, 1);
        Ok(NamespaceStatus {
            inode_count: self.counter(StateCounter::Inodes)?,
            total_file_bytes: self.counter(StateCounter::UsedBytes)?,
            dirty_inode_count: self.counter(StateCounter::DirtyInodes)?,
            oldest_dirtied_at: oldest.first().map(|(k, _)| time_at(k, 1)).transpose()?,
            pending_s3_key_op_count: self.counter(StateCounter::PendingKeys)?,
            queued_primary_notification_count: self.counter(StateCounter::Notices)?,
            pending_dir_rename_count: self.counter(StateCounter::Moves)?,
            session_count: self.counter(StateCounter::Sessions)?,
            desired_node_count: self.counter(StateCounter::DesiredNodes)? as u32,
            last_nonzero_desired_node_count: self.counter(StateCounter::WakeNodes)? as u32,
            autoscale_limits: AutoscaleLimits::from_bits(self.counter(StateCounter::Sizing)?),
            is_shutting_down: self.counter(StateCounter::ShuttingDown)? != 0,
            is_shutdown_confirmed: self.counter(StateCounter::ShuttingDown)?
                == crate::nodes::map::CLUSTER_SHUTDOWN_CONFIRMED,
            lost_file_count: self.lost_file_count()?,
            job_totals: self.job_totals()?,
        })
    }
}
