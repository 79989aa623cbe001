//! Reads for the leader's workers: the dirty queue, flushes of a dead leader, revalidation, counts.
//! (Keys: `key_work`; notices: `notices`; names: `lookup_state`, `directory_origin`, `path_of`,
//! `key_of`; sessions: `sessions`; grants: `control_grant`.)

use crate::flush::walks::Walk;
use crate::limits::SYMLINK_BYTES_MAX;
use crate::state::counters::Counter;
use crate::state::dirtiness::Phase;
use crate::state::tables::*;
use ebb_dataplane_protocol::{Generation, InodeId, Lineage, VolumeId};
use ebb_metaplane_protocol::admin::Sizing;
use ebb_metaplane_protocol::flush::{IngestAttrs, IngestObject};
use ebb_metaplane_protocol::query::{DirEntry, KnownPart, PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::xattr::{
    Xattrs, is_write_through_of, listing_is_enough_of, outside_ms_of,
};
use ebb_metaplane_protocol::{Attr, FsResult, JobTotals, Time};

/// Progress of a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushStage {
    /// Waits to be flushed.
    Dirty,
    /// `FlushBegin` was committed; `FlushSealed` or `FlushAbort` comes next.
    Sealing(Generation),
    /// The store is planned. The result of this nonce comes next (`FlushCommit`, or `KeyDone` after
    /// a lookup).
    Flushing(Generation, u128),
}

/// A page of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirPage {
    /// In name order.
    pub entries: Vec<DirEntry>,
    /// Whether this is the last page.
    pub end: bool,
}

/// An inode of the dirty queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirtyInode {
    /// The inode.
    pub inode: InodeId,
    /// When it became dirty.
    pub since: Time,
    /// Progress of its flush.
    pub stage: FlushStage,
    /// A HEAD (`SetIngestAttrs`) is due before it can be flushed.
    pub needs_attrs: bool,
    /// The inode has pending truncates: `FlushBegin` skips it until `NoticesDone`.
    pub has_pending_truncates: bool,
    /// Data nodes may have the only copy of some of its bytes.
    pub is_on_nodes: bool,
    /// The directory of its name.
    pub parent: InodeId,
    /// Its volume, or [`VolumeId::NONE`].
    pub volume: VolumeId,
}

/// The object that an open compares with S3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revalidation {
    /// Key.
    pub key: String,
    /// Etag it should have.
    pub etag: String,
    /// When the file was last compared.
    pub validated: Time,
    /// For [`ebb_metaplane_protocol::flush::Adopt::lineage`].
    pub lineage: Lineage,
}

/// Counts for the status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MachineCounts {
    /// Inodes known.
    pub inodes: u64,
    /// Bytes of files.
    pub used_bytes: u64,
    /// Inodes that S3 does not hold yet.
    pub dirty_inodes: u64,
    /// When the oldest of them became dirty.
    pub dirty_oldest: Option<Time>,
    /// Pending deletes and lookups.
    pub pending_keys: u64,
    /// Notices that aren't acknowledged yet.
    pub notices: u64,
    /// Directory renames whose walk hasn't ended.
    pub moves: u64,
    /// Live sessions.
    pub sessions: u64,
    /// Wanted nodes.
    pub desired_nodes: u32,
    /// The last wanted number above zero.
    pub wake_nodes: u32,
    /// Limits of automatic sizing, if it is on.
    pub sizing: Option<Sizing>,
    /// Whether the cluster is shutting down.
    pub shutting_down: bool,
    /// Whether that shutdown is final.
    pub is_down: bool,
    /// Files whose data was lost with an abandoned node.
    pub lost_files: u64,
    /// Sums over all jobs.
    pub jobs: JobTotals,
}

/// Counts of the work that commands have left for the leader's loops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingWork {
    /// Pending deletes and lookups.
    pub pending_keys: u64,
    /// Notices that aren't acknowledged yet.
    pub notices: u64,
    /// Directory renames whose walk hasn't ended, plus 1 each if the volume pass or the removal of
    /// jobs has work.
    pub moves: u64,
    /// 1 if there are unlinked files that are kept for open leases.
    pub lingering: u64,
    /// 1 if there are messages to other metadata shards.
    pub messages: u64,
}

impl Reader<'_> {
    /// The machine's sequence. `Ingest::listed_at` is its value from when the S3 call began.
    pub fn sequence(&self) -> FsResult<u64> {
        self.counter(Counter::Sequence)
    }

    /// The highest time of a log entry so far.
    pub fn clock(&self) -> FsResult<Time> {
        Ok(Time(self.counter(Counter::Clock)? as i64))
    }

    /// Whether the state machine was formatted.
    pub fn is_formatted(&self) -> FsResult<bool> {
        Ok(self.counter(Counter::Formatted)? != 0)
    }

    /// Attributes of an inode, and whether a HEAD is due first.
    pub fn attr(&self, inode: InodeId) -> FsResult<(Attr, bool)> {
        let mut n = self.inode(inode)?;
        if n.file_id() != inode {
            // The inode may just have been recognised as a further name of a file.
            n = self.inode(n.file_id())?;
        }
        Ok((n.attr(), !n.attrs_complete))
    }

    /// Entries of a directory in name order after `after` (empty: from the start), at most
    /// [`PAGE_ENTRIES_MAX`].
    pub fn page(&self, dir: InodeId, after: &[u8], limit: u32) -> FsResult<DirPage> {
        let d = self.dir_inode(dir)?;
        // A directory in which Ebbtide or s3fs has made a symbolic link has a marker. So in a
        // directory without a marker, every object is a regular file.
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

    /// The entries after an inode whose attributes are prefetched with the inode's own. Their
    /// number is that of the entries directly before the inode whose attributes are known, up to
    /// `most`. So a program that reads a directory in order doubles the prefetch at each miss, and
    /// a program that picks single files causes little.
    pub fn due_after(&self, inode: InodeId, most: usize) -> FsResult<Vec<InodeId>> {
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

    /// Key and etag for the HEAD that an inode's attributes need. `None`: they are known. For a
    /// directory without a known marker: its marker's key and an empty etag.
    pub fn attrs_source(&self, inode: InodeId) -> FsResult<Option<(String, String)>> {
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
        // Inodes that became dirty later aren't read: there may be many, with many deleted records
        // between them.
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

    /// Inodes that wait for a flush, dirty since `older_than` or before, oldest first, after the
    /// given entry (its `since` and `inode`). So inodes that fail don't block those behind them.
    pub fn dirty_batch(
        &self,
        limit: usize,
        older_than: Time,
        after_entry: Option<(Time, InodeId)>,
    ) -> FsResult<Vec<DirtyInode>> {
        self.scan_dirty_queue(older_than, after_entry, limit, |stage| stage == 0)
    }

    /// Running flushes. A new leader aborts those in Sealing. Those in Flushing are settled by the
    /// lookups of `key_work(.., in_flight: true)`.
    pub fn flushes_in_progress(
        &self,
        limit: usize,
        after_entry: Option<(Time, InodeId)>,
    ) -> FsResult<Vec<DirtyInode>> {
        self.scan_dirty_queue(Time(i64::MAX), after_entry, limit, |stage| stage != 0)
    }

    /// Dirty inodes of a subtree. `walk` comes from [`Reader::dirty_walk`], and [`Walk::is_done`]
    /// shows its end. Each call visits up to `limit` entries.
    pub fn dirty_under(&self, walk: &mut Walk, limit: usize) -> FsResult<Vec<DirtyInode>> {
        let mut dirty = Vec::new();
        for id in self.continue_walk(walk, limit)? {
            dirty.extend(self.dirty_inode(id)?);
            let file = self.file_of(id)?;
            if file != id {
                // The file's own name is elsewhere.
                dirty.extend(self.dirty_inode(file)?);
            }
        }
        Ok(dirty)
    }

    /// Further names of these files that are dirty.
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

    /// A walk for [`Reader::dirty_under`] and the inode itself if it is dirty.
    pub fn dirty_walk(&self, inode: InodeId) -> FsResult<(Walk, Option<DirtyInode>)> {
        let n = self.inode(inode)?;
        let walk = if n.is_dir() { Walk::below(inode) } else { Walk(Vec::new()) };
        Ok((walk, self.dirty_inode(inode)?))
    }

    /// All inodes below a directory (for evict and warm), walked as in [`Reader::dirty_under`].
    pub fn inodes_under(&self, walk: &mut Walk, limit: usize) -> FsResult<Vec<InodeId>> {
        self.continue_walk(walk, limit)?.into_iter().map(|id| self.file_of(id)).collect()
    }

    /// Whether the inode is a regular file that has an object at the key of its path.
    pub fn is_file_at_its_key(&self, inode: InodeId) -> FsResult<bool> {
        let n = self.inode(inode)?;
        let Some(b) = n.layout.backing.as_ref().filter(|_| n.is_file()) else { return Ok(false) };
        Ok(self.target_key(&n)?.as_ref() == Some(&b.key))
    }

    /// The object to compare with S3. `None`: the inode is dirty, or has no object.
    pub fn revalidation(&self, inode: InodeId) -> FsResult<Option<Revalidation>> {
        let n = self.inode(inode)?;
        let Some(b) = n.clean_object() else { return Ok(None) };
        if self.target_key(&n)?.as_ref() != Some(&b.key) {
            return Ok(None);
        }
        Ok(Some(Revalidation {
            key: b.key.clone(),
            etag: b.etag.clone(),
            validated: n.validated,
            lineage: n.layout.lineage,
        }))
    }

    /// For how long clients may see an old object after another program has changed it, if a
    /// directory above the inode sets that ([`OUTSIDE`](ebb_metaplane_protocol::xattr::OUTSIDE)).
    pub fn outside_ms(&self, inode: InodeId) -> FsResult<Option<u64>> {
        self.nearest_setting(inode, outside_ms_of)
    }

    /// Whether the size and time in S3's listing are enough, if a directory above the inode says
    /// so ([`LISTING_IS_ENOUGH`](ebb_metaplane_protocol::xattr::LISTING_IS_ENOUGH)).
    pub fn listing_is_enough(&self, inode: InodeId) -> FsResult<Option<bool>> {
        self.nearest_setting(inode, listing_is_enough_of)
    }

    /// Whether a directory above the inode makes it write-through
    /// ([`DURABILITY`](ebb_metaplane_protocol::xattr::DURABILITY)). Never in a job.
    pub fn is_write_through(&self, inode: InodeId) -> FsResult<bool> {
        Ok(self.nearest_setting(inode, is_write_through_of)? == Some(true)
            && self.find_inode(inode)?.is_some_and(|n| n.has_key()))
    }

    /// The setting of the nearest directory that has one, from the inode up to the root.
    fn nearest_setting<T>(
        &self,
        inode: InodeId,
        of: fn(&Xattrs) -> Option<T>,
    ) -> FsResult<Option<T>> {
        let mut at = inode;
        loop {
            let Some(n) = self.find_inode(at)? else { return Ok(None) };
            // Nearly no directory sets it: this saves reading a second record.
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

    /// Whether a listing that began at `begun` contradicts the state of a clean inode: it shows
    /// another etag, or no object (`None`). Reads only one record, since directories may have
    /// millions of entries.
    pub fn is_contradicted(
        &self,
        inode: InodeId,
        begun: Time,
        listed: Option<(&IngestObject, Time)>,
    ) -> FsResult<bool> {
        let n = self.inode(inode)?;
        let Some(known) = n.clean_object().filter(|_| n.validated < begun) else {
            return Ok(false);
        };
        // The same bytes may have been written again since, with other attributes.
        let is_known = |(l, written): (&IngestObject, Time)| {
            l.key != known.key || (l.etag == known.etag && written <= n.validated)
        };
        if listed.is_some_and(is_known) {
            return Ok(false);
        }
        Ok(self.target_key(&n)?.as_ref() == Some(&known.key))
    }

    /// Inodes by the keys of their objects, from `from` up to `end` (excluded), in the order of
    /// keys.
    pub fn stored_at(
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

    /// Counts of the work that commands left for the leader's loops.
    pub fn pending_work(&self) -> FsResult<PendingWork> {
        Ok(PendingWork {
            pending_keys: self.counter(Counter::PendingKeys)?,
            notices: self.counter(Counter::Notices)?,
            // One loop of the leader does all three kinds of work.
            moves: self.counter(Counter::Moves)?
                + u64::from(self.is_stamping()?)
                + u64::from(self.has_job_steps(self.clock()?)?),
            lingering: u64::from(self.any_with_prefix(&[UNLINKED_LEASED_TABLE])),
            messages: u64::from(self.any_with_prefix(&[OUTBOX_TABLE])),
        })
    }

    /// Counts for the status.
    pub fn counts(&self) -> FsResult<MachineCounts> {
        let oldest = self.scan_prefix(&[DIRTY_QUEUE_TABLE], None, 1);
        Ok(MachineCounts {
            inodes: self.counter(Counter::Inodes)?,
            used_bytes: self.counter(Counter::UsedBytes)?,
            dirty_inodes: self.counter(Counter::DirtyInodes)?,
            dirty_oldest: oldest.first().map(|(k, _)| time_at(k, 1)).transpose()?,
            pending_keys: self.counter(Counter::PendingKeys)?,
            notices: self.counter(Counter::Notices)?,
            moves: self.counter(Counter::Moves)?,
            sessions: self.counter(Counter::Sessions)?,
            desired_nodes: self.counter(Counter::DesiredNodes)? as u32,
            wake_nodes: self.counter(Counter::WakeNodes)? as u32,
            sizing: Sizing::from_bits(self.counter(Counter::Sizing)?),
            shutting_down: self.counter(Counter::ShuttingDown)? != 0,
            is_down: self.counter(Counter::ShuttingDown)? == crate::nodes::map::SHUTDOWN_FINAL,
            lost_files: self.lost_files()?,
            jobs: self.job_totals()?,
        })
    }
}
