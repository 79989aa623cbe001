//! Read-only queries for the leader's background workers: the dirty queue, flushes that a former
//! leader left unfinished, comparisons with S3, and counts. More queries of [`Reader`] are in the
//! modules of their topics.

use crate::flush::walks::Walk;
use crate::limits::SYMLINK_BYTES_MAX;
use crate::state::counters::Counter;
use crate::state::dirtiness::Phase;
use crate::state::tables::*;
use ebb_dataplane_protocol::{Generation, InodeId, Lineage, VolumeId};
use ebb_metaplane_protocol::admin::SizingLimits;
use ebb_metaplane_protocol::flush::{IngestAttrs, IngestObject};
use ebb_metaplane_protocol::query::{DirEntry, KnownPart, PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::xattr::{
    Xattrs, is_write_through_of, listing_is_enough_of, outside_ms_of,
};
use ebb_metaplane_protocol::{Attr, FsResult, JobTotals, Time};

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
    pub end: bool,
}

/// An entry of the dirty queue: an inode that must be flushed to S3, or is being flushed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirtyInode {
    /// The dirty inode's id.
    pub inode: InodeId,
    /// When the inode became dirty.
    pub since: Time,
    /// How far the inode's flush has got.
    pub stage: FlushStage,
    /// The inode's attributes must be read from S3 with a HEAD request (`SetIngestAttrs`) before it
    /// can be flushed.
    pub needs_attrs: bool,
    /// The inode has truncates that some primaries haven't acknowledged. `FlushBegin` skips the
    /// inode until they have.
    pub has_pending_truncates: bool,
    /// Data nodes may have the only copy of some of the file's bytes.
    pub is_on_nodes: bool,
    /// The inode's parent directory.
    pub parent: InodeId,
    /// The volume that the inode is in, or [`VolumeId::NONE`].
    pub volume: VolumeId,
}

/// What is needed to check whether another program has changed a clean file's object in S3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revalidation {
    /// The S3 key of the file's object.
    pub key: String,
    /// The etag that the object has if it is unchanged.
    pub etag: String,
    /// When the file was last compared with its object in S3.
    pub validated_at: Time,
    /// The file's current lineage. It is passed back in
    /// [`ebb_metaplane_protocol::flush::OutsideChange::lineage`], so that a result is ignored if
    /// the content was replaced meanwhile.
    pub lineage: Lineage,
}

/// Counts and settings of the state machine, for `ebb status`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MachineCounts {
    /// Number of inodes in this metadata shard.
    pub inodes: u64,
    /// Sum of the sizes of all regular files, in bytes.
    pub used_bytes: u64,
    /// Number of inodes that wait for a flush to S3, or are being flushed.
    pub dirty_inodes: u64,
    /// When the oldest dirty inode became dirty.
    pub dirty_oldest: Option<Time>,
    /// Number of S3 keys that wait for a delete, or for a lookup after a lost reply.
    pub pending_keys: u64,
    /// Number of queued messages for primaries that aren't acknowledged yet.
    pub primary_notices: u64,
    /// Number of directory renames whose subtrees are not completely traversed yet.
    pub dir_renames: u64,
    /// Number of open client sessions.
    pub sessions: u64,
    /// The desired number of data nodes.
    pub desired_nodes: u32,
    /// The last desired number of data nodes above zero. A cluster that was scaled to zero wakes up
    /// with this many.
    pub wake_nodes: u32,
    /// Limits of automatic sizing, if it is on.
    pub sizing: Option<SizingLimits>,
    /// Whether the cluster is shutting down.
    pub shutting_down: bool,
    /// Whether `ebb down` has confirmed the shutdown, so that no leader cancels it.
    pub is_down: bool,
    /// Files whose data was lost with an abandoned node.
    pub lost_files: u64,
    /// The number of jobs, and the sums of their sizing hints.
    pub jobs: JobTotals,
}

/// Counts of the background work that applied commands have left for the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingWork {
    /// Number of S3 keys that wait for a delete, or for a lookup after a lost reply.
    pub pending_keys: u64,
    /// Number of queued messages for primaries that aren't acknowledged yet.
    pub primary_notices: u64,
    /// Number of directory renames whose subtrees are not completely traversed, plus 1 if volume
    /// ids must be corrected, plus 1 if ended jobs must be removed.
    pub dir_renames: u64,
    /// 1 if there are unlinked files that are kept for open leases.
    pub lingering: u64,
    /// 1 if there are messages to other metadata shards.
    pub messages: u64,
}

impl Reader<'_> {
    /// Returns the number of commands applied so far, which is the sequence number of the last one.
    /// `Ingest::listed_at` must be this number from when the S3 request began.
    pub fn sequence(&self) -> FsResult<u64> {
        self.counter(Counter::Sequence)
    }

    /// Returns the state machine's clock: the latest timestamp of all applied log entries.
    pub fn clock(&self) -> FsResult<Time> {
        Ok(Time(self.counter(Counter::Clock)? as i64))
    }

    /// Whether the state machine was formatted.
    pub fn is_formatted(&self) -> FsResult<bool> {
        Ok(self.counter(Counter::Formatted)? != 0)
    }

    /// Returns an inode's attributes, and whether they are incomplete until a HEAD request has read
    /// them from S3.
    pub fn attr(&self, inode: InodeId) -> FsResult<(Attr, bool)> {
        let mut n = self.inode(inode)?;
        if n.file_id() != inode {
            // The inode may just have been recognised as a hard link. Return the attributes of the
            // file that it links to.
            n = self.inode(n.file_id())?;
        }
        Ok((n.attr(), !n.attrs_complete))
    }

    /// Entries of a directory in name order after `after` (empty: from the start), at most
    /// [`PAGE_ENTRIES_MAX`].
    pub fn page(&self, dir: InodeId, after: &[u8], limit: u32) -> FsResult<DirPage> {
        let d = self.dir_inode(dir)?;
        // Ebbtide and s3fs write a marker object for each directory in which they create a symbolic
        // link. So in a directory without a marker, every object is a regular file.
        let is_bare = dir != InodeId::ROOT && d.attrs_complete && d.layout.backing.is_none();
        let limit = limit.clamp(1, PAGE_ENTRIES_MAX) as usize;
        let mut names = self.entries(dir, after, limit + 1)?;
        let end = names.len() <= limit;
        names.truncate(limit);
        let mut entries = Vec::with_capacity(names.len());
        for (name, id) in names {
            let n = self.inode(id)?;
            let known = match n.attrs_complete {
                true => KnownPart::Attrs,
                false if is_bare || n.is_dir() || n.size > SYMLINK_BYTES_MAX as u64 => {
                    KnownPart::Kind
                }
                false => KnownPart::Name,
            };
            entries.push(DirEntry { name, attr: n.attr(), known });
        }
        Ok(DirPage { entries, end })
    }

    /// Chooses the directory entries after `inode` whose attributes are prefetched from S3 together
    /// with its own. It takes as many entries as directly precede `inode` with known attributes, up
    /// to `most`. So the prefetch doubles at each miss for a program that reads the directory in
    /// order, and stays small for random access.
    pub fn entries_to_prefetch_after(&self, inode: InodeId, most: usize) -> FsResult<Vec<InodeId>> {
        let n = self.inode(inode)?;
        let dir = be(n.parent.0);
        let before = self.0.scan(
            &key(DIR_ENTRY_TABLE, &[&dir]),
            &key(DIR_ENTRY_TABLE, &[&dir, &n.name]),
            most,
            true,
        );
        let has_attrs = |v: &[u8]| u64_at(v, 0).is_ok_and(|id| !self.lacks_attrs(InodeId(id)));
        let known = before.iter().take_while(|(_, v)| has_attrs(v)).count();
        if known == 0 {
            return Ok(Vec::new());
        }
        let after = self.entries(n.parent, &n.name, known)?.into_iter();
        Ok(after.map(|(_, id)| id).filter(|id| self.lacks_attrs(*id)).collect())
    }

    /// Returns the S3 key and the expected etag for the HEAD request that completes an inode's
    /// attributes. `None`: they are complete. For a directory without a known marker object,
    /// returns the marker's key and an empty etag.
    pub fn key_and_etag_for_head(&self, inode: InodeId) -> FsResult<Option<(String, String)>> {
        let n = self.inode(self.file_of(inode)?)?;
        if n.attrs_complete {
            return Ok(None);
        }
        match &n.layout.backing {
            Some(b) => Ok(Some((b.key.clone(), b.etag.clone()))),
            None => Ok(self.target_key(&n)?.map(|k| (k, String::new()))),
        }
    }

    fn lacks_attrs(&self, inode: InodeId) -> bool {
        matches!(self.find_inode(inode), Ok(Some(n)) if !n.attrs_complete)
    }

    fn dirty_inode(&self, inode: InodeId) -> FsResult<Option<DirtyInode>> {
        let Some(n) = self.find_inode(inode)? else { return Ok(None) };
        if n.dirty_queue_position().is_none() {
            return Ok(None);
        }
        let stage = match &n.phase {
            Phase::Sealing(f) => FlushStage::Sealing(f.generation),
            Phase::Flushing(f) => FlushStage::Flushing(f.generation, f.nonce),
            _ => FlushStage::Dirty,
        };
        Ok(Some(DirtyInode {
            inode,
            since: n.dirty_since,
            stage,
            needs_attrs: !n.attrs_complete
                || n.link_of().is_some_and(|file| self.lacks_attrs(file)),
            is_on_nodes: n.may_hold_dirty_data(),
            parent: n.parent,
            volume: n.volume,
            has_pending_truncates: !n.layout.truncates.is_empty(),
        }))
    }

    fn scan_dirty_queue(
        &self,
        older_than: Time,
        after_entry: Option<(Time, InodeId)>,
        limit: usize,
        wanted: impl Fn(u8) -> bool,
    ) -> FsResult<Vec<DirtyInode>> {
        let mut found = Vec::new();
        let mut from = match after_entry {
            Some((t, i)) => after(&key(DIRTY_QUEUE_TABLE, &[&be_time(t), &be(i.0)])),
            None => vec![DIRTY_QUEUE_TABLE],
        };
        // End the scan at `older_than`: the rest of the queue may be long, and full of deleted
        // records that are slow to skip.
        let end = match older_than.0.checked_add(1) {
            Some(t) => key(DIRTY_QUEUE_TABLE, &[&be_time(Time(t))]),
            None => prefix_end(&[DIRTY_QUEUE_TABLE]),
        };
        while found.len() < limit {
            let page = self.0.scan(&from, &end, 1000, false);
            let Some((last, _)) = page.last() else { break };
            from = after(last);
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
    /// before, oldest first. Starts after `after_entry` (an entry's `since` and `inode`), so that
    /// inodes whose flush fails don't block the later ones.
    pub fn dirty_batch(
        &self,
        limit: usize,
        older_than: Time,
        after_entry: Option<(Time, InodeId)>,
    ) -> FsResult<Vec<DirtyInode>> {
        self.scan_dirty_queue(older_than, after_entry, limit, |stage| stage == 0)
    }

    /// Returns up to `limit` inodes whose flush is running. A new leader aborts those in `Sealing`,
    /// and looks up the uploads of those in `Flushing` (see [`Self::key_work`]).
    pub fn flushes_in_progress(
        &self,
        limit: usize,
        after_entry: Option<(Time, InodeId)>,
    ) -> FsResult<Vec<DirtyInode>> {
        self.scan_dirty_queue(Time(i64::MAX), after_entry, limit, |stage| stage != 0)
    }

    /// Continues a traversal of a subtree by up to `limit` entries, and returns the dirty inodes
    /// among them. `walk` comes from [`Reader::dirty_walk`], and [`Walk::is_done`] shows its end.
    pub fn dirty_under(&self, walk: &mut Walk, limit: usize) -> FsResult<Vec<DirtyInode>> {
        let mut dirty = Vec::new();
        for id in self.continue_walk(walk, limit)? {
            dirty.extend(self.dirty_inode(id)?);
            let file = self.file_of(id)?;
            if file != id {
                // The entry is a hard link. Include the file that it links to, whose own name may
                // be outside the subtree.
                dirty.extend(self.dirty_inode(file)?);
            }
        }
        Ok(dirty)
    }

    /// Returns the dirty hard links of these files: links whose S3 objects must be copied again.
    pub fn dirty_links(&self, files: &[InodeId]) -> FsResult<Vec<InodeId>> {
        let mut dirty = Vec::new();
        for &file in files {
            if self.find_inode(file)?.is_some_and(|n| n.has_links()) {
                for link in self.links(file)? {
                    dirty.extend(self.dirty_inode(link)?.map(|d| d.inode));
                }
            }
        }
        Ok(dirty)
    }

    /// Starts a traversal of the subtree below `inode`, for [`Reader::dirty_under`]. Also returns
    /// the inode's own entry in the dirty queue, if it has one.
    pub fn dirty_walk(&self, inode: InodeId) -> FsResult<(Walk, Option<DirtyInode>)> {
        let n = self.inode(inode)?;
        let walk = if n.is_dir() { Walk::below(inode) } else { Walk(Vec::new()) };
        Ok((walk, self.dirty_inode(inode)?))
    }

    /// Continues a traversal of a subtree by up to `limit` entries, and returns their inodes, with
    /// hard links resolved. Used by `ebb evict` and `ebb warm`.
    pub fn inodes_under(&self, walk: &mut Walk, limit: usize) -> FsResult<Vec<InodeId>> {
        self.continue_walk(walk, limit)?.into_iter().map(|id| self.file_of(id)).collect()
    }

    /// Whether the inode is a regular file that has an object at the key of its path.
    pub fn is_file_at_its_key(&self, inode: InodeId) -> FsResult<bool> {
        let n = self.inode(inode)?;
        let Some(b) = n.layout.backing.as_ref().filter(|_| n.is_file()) else { return Ok(false) };
        Ok(self.target_key(&n)?.as_ref() == Some(&b.key))
    }

    /// Returns the key and etag with which to check whether an inode's object has changed in S3.
    /// `None`: the inode is dirty, or has no object at the key of its path.
    pub fn revalidation(&self, inode: InodeId) -> FsResult<Option<Revalidation>> {
        let n = self.inode(inode)?;
        let Some(b) = n.clean_object() else { return Ok(None) };
        if self.target_key(&n)?.as_ref() != Some(&b.key) {
            return Ok(None);
        }
        Ok(Some(Revalidation {
            key: b.key.clone(),
            etag: b.etag.clone(),
            validated_at: n.validated,
            lineage: n.layout.lineage,
        }))
    }

    /// Returns for how many milliseconds clients may still see an old object after another program
    /// has changed it. `None` if no directory above the inode sets this
    /// ([`ebb_metaplane_protocol::xattr::OUTSIDE_CHANGES_XATTR`]).
    pub fn outside_ms(&self, inode: InodeId) -> FsResult<Option<u64>> {
        self.nearest_setting(inode, outside_ms_of)
    }

    /// Returns whether `stat` may use the size and time from S3's listing, without a HEAD request.
    /// `None` if no directory above the inode sets this
    /// ([`LISTING_IS_ENOUGH_XATTR`](ebb_metaplane_protocol::xattr::LISTING_IS_ENOUGH_XATTR)).
    pub fn listing_is_enough(&self, inode: InodeId) -> FsResult<Option<bool>> {
        self.nearest_setting(inode, listing_is_enough_of)
    }

    /// Whether a directory above the inode makes it write-through
    /// ([`DURABILITY`](ebb_metaplane_protocol::xattr::DURABILITY)). Never in a job.
    pub fn is_write_through(&self, inode: InodeId) -> FsResult<bool> {
        Ok(self.nearest_setting(inode, is_write_through_of)? == Some(true)
            && self.find_inode(inode)?.is_some_and(|n| n.has_key()))
    }

    /// Searches from an inode up to the root directory, and returns the first setting that `of`
    /// finds in a directory's extended attributes.
    fn nearest_setting<T>(
        &self,
        inode: InodeId,
        of: fn(&Xattrs) -> Option<T>,
    ) -> FsResult<Option<T>> {
        let mut at = inode;
        loop {
            let Some(n) = self.find_inode(at)? else { return Ok(None) };
            // Few directories have extended attributes, so test the inode's flag before reading
            // their record.
            if n.is_dir()
                && n.has_xattrs()
                && let Some(value) = of(&self.xattrs(&n)?)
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
    pub fn has_attrs(&self, inode: InodeId, attrs: &IngestAttrs) -> FsResult<bool> {
        let n = self.inode(inode)?;
        let owner = (n.mode(), n.uid, n.gid) == (attrs.mode, attrs.uid, attrs.gid);
        Ok(owner && n.mtime == attrs.mtime && self.xattrs(&n)? == attrs.more.xattrs())
    }

    /// Whether an S3 listing that began at `begun` contradicts a clean inode: `listed` has another
    /// etag, was written later, or is `None`. Reads only one record in the usual case, since
    /// directories may have millions of entries.
    pub fn is_contradicted_by_listing(
        &self,
        inode: InodeId,
        begun: Time,
        listed: Option<(&IngestObject, Time)>,
    ) -> FsResult<bool> {
        let n = self.inode(inode)?;
        let Some(known) = n.clean_object().filter(|_| n.validated < begun) else {
            return Ok(false);
        };
        // An equal etag isn't enough: the same bytes may have been rewritten with other attributes
        // since the last comparison.
        let is_known = |(l, written): (&IngestObject, Time)| {
            l.key != known.key || (l.etag == known.etag && written <= n.validated)
        };
        if listed.is_some_and(is_known) {
            return Ok(false);
        }
        Ok(self.target_key(&n)?.as_ref() == Some(&known.key))
    }

    /// Returns up to `limit` S3 keys from `from` up to `end` (exclusive), in order, each with the
    /// inode that owns its object.
    pub fn key_owners_in_range(
        &self,
        from: &str,
        end: Option<&str>,
        limit: usize,
    ) -> FsResult<Vec<(String, InodeId)>> {
        let first = key(KEY_OWNER_TABLE, &[from.as_bytes()]);
        let last = end.map_or_else(
            || prefix_end(&[KEY_OWNER_TABLE]),
            |end| key(KEY_OWNER_TABLE, &[end.as_bytes()]),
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
    pub fn pending_work(&self) -> FsResult<PendingWork> {
        Ok(PendingWork {
            pending_keys: self.counter(Counter::PendingKeys)?,
            primary_notices: self.counter(Counter::Notices)?,
            // Directory renames, corrections of volume ids and the removal of jobs share one count,
            // because one loop of the leader does all three.
            dir_renames: self.counter(Counter::Moves)?
                + u64::from(self.is_volume_pass_running()?)
                + u64::from(self.has_jobs_to_clean_up(self.clock()?)?),
            lingering: u64::from(self.any_with_prefix(&[UNLINKED_LEASED_TABLE])),
            messages: u64::from(self.any_with_prefix(&[OUTBOX_TABLE])),
        })
    }

    /// Collects the counts and settings that `ebb status` shows.
    pub fn counts(&self) -> FsResult<MachineCounts> {
        let oldest = self.scan_prefix(&[DIRTY_QUEUE_TABLE], None, 1);
        Ok(MachineCounts {
            inodes: self.counter(Counter::Inodes)?,
            used_bytes: self.counter(Counter::UsedBytes)?,
            dirty_inodes: self.counter(Counter::DirtyInodes)?,
            dirty_oldest: oldest.first().map(|(k, _)| time_at(k, 1)).transpose()?,
            pending_keys: self.counter(Counter::PendingKeys)?,
            primary_notices: self.counter(Counter::Notices)?,
            dir_renames: self.counter(Counter::Moves)?,
            sessions: self.counter(Counter::Sessions)?,
            desired_nodes: self.counter(Counter::DesiredNodes)? as u32,
            wake_nodes: self.counter(Counter::WakeNodes)? as u32,
            sizing: SizingLimits::from_bits(self.counter(Counter::Sizing)?),
            shutting_down: self.counter(Counter::ShuttingDown)? != 0,
            is_down: self.counter(Counter::ShuttingDown)? == crate::nodes::map::SHUTDOWN_FINAL,
            lost_files: self.lost_files()?,
            jobs: self.job_totals()?,
        })
    }
}
