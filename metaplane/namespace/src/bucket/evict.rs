//! Inode eviction: drops the records of clean files, so that the state is only a cache of the
//! bucket (PROTOCOL R198 to R201). The next lookup or listing imports such a file again, with a new
//! inode number. Eviction changes nothing in S3, and tells the data nodes nothing.
//!
//! The leader chooses the files, the oldest first ([`InodesByAge`]). The state machine checks each
//! of them again, and keeps a file unless its object alone can restore it. Directories stay.
//! [`crate::state::listing`] has what a directory remembers of its evicted files.

use crate::state::counters::StateCounter;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::*;
use crate::tree::directory::LookupWithoutS3Result;
use ebb_dataplane_protocol::{Incarnation, InodeId};
use ebb_metaplane_protocol::command::AbsentNames;
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{Attr, FsResult, RetryReason, UnixNanos};
use std::collections::BTreeSet;
use std::ops::Range;

/// Maximum number of inodes that [`InodesByAge`] reads with one scan. It is also the number by
/// which the serial numbers that it returns may be out of order.
const INODES_PER_SCAN_MAX: usize = 128;

/// A file that the state machine would evict now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictableFile {
    /// The file's attributes.
    pub attr: Attr,
    /// The file's directory.
    pub parent: InodeId,
    /// Whether the attributes are the file's own, and not the defaults that an S3 listing gives.
    pub has_loaded_s3_attrs: bool,
    /// When the file was imported, or its object last changed.
    pub loaded_at: UnixNanos,
}

/// A cursor that visits the inodes in the order in which they were created.
///
/// The inode table is sorted by id, and an id begins with 12 bits for pool and shard. So the table
/// consists of up to 4,096 runs, each sorted by serial number. The cursor merges these runs.
#[derive(Clone, Debug)]
pub struct InodesByAge {
    /// For each run with inodes left: the lowest serial number to visit, and the run's 12 bits.
    next_by_run: BTreeSet<(u64, u16)>,
}

impl InodesByAge {
    /// Whether the cursor has visited all inodes.
    pub fn is_done(&self) -> bool {
        self.next_by_run.is_empty()
    }
}

/// Returns an inode id without its bits for pool and shard. The result rises with each new inode.
fn serial_number(id: InodeId) -> u64 {
    id.with_pg_pool_and_shard_bits(0).0
}

/// The facts about a directory that decide whether its files may be evicted.
struct EvictionRules {
    dir: InodeId,
    s3_prefix: String,
    /// Files with a serial number up to this one must stay.
    kept_serial_number_max: u64,
}

impl StateReader<'_> {
    /// Returns the number of inodes in this metadata shard.
    pub fn inode_count(&self) -> FsResult<u64> {
        self.counter(StateCounter::Inodes)
    }

    /// Returns how many inode numbers this metadata shard has used, and how many it has in all.
    pub fn used_and_total_inode_numbers(&self) -> FsResult<(u64, u64)> {
        let total = InodeId::counter_limit_to_fit_st_ino(self.own_incarnation()?);
        Ok((self.counter(StateCounter::NextInode)?, total))
    }

    pub(crate) fn own_incarnation(&self) -> FsResult<Incarnation> {
        Ok(Incarnation(self.counter(StateCounter::Incarnation)? as u16))
    }

    /// Returns the highest serial number that an inode has, or that a client has reserved.
    pub(crate) fn highest_inode_serial_number(&self) -> FsResult<u64> {
        let first = InodeId::new(0, self.own_incarnation()?, 0);
        Ok(first.0 + self.counter(StateCounter::NextInode)?)
    }

    /// Returns a cursor at the oldest inode.
    pub fn inodes_by_age(&self) -> FsResult<InodesByAge> {
        let (mut next_by_run, mut from) = (BTreeSet::new(), 0);
        while let Some(id) = self.first_inode_id_from(InodeId(from))? {
            next_by_run.insert((serial_number(id), id.pg_pool_and_shard_bits()));
            let last_of_run =
                InodeId(u64::MAX).with_pg_pool_and_shard_bits(id.pg_pool_and_shard_bits());
            let Some(next) = last_of_run.0.checked_add(1) else { break };
            from = next;
        }
        Ok(InodesByAge { next_by_run })
    }

    fn inode_ids_in(&self, range: Range<InodeId>, limit: usize) -> FsResult<Vec<InodeId>> {
        let [from, end] = [range.start, range.end].map(|id| key(INODE_TABLE, &[&be_bytes(id.0)]));
        let page = self.0.scan(&from, &end, limit, false);
        page.iter().map(|(k, _)| u64_at(k, 1).map(InodeId)).collect()
    }

    fn first_inode_id_from(&self, first: InodeId) -> FsResult<Option<InodeId>> {
        Ok(self.inode_ids_in(first..InodeId(u64::MAX), 1)?.pop())
    }

    /// Advances `cursor` by about `limit` inodes, and returns their ids.
    pub fn next_inodes_by_age(
        &self,
        cursor: &mut InodesByAge,
        limit: usize,
    ) -> FsResult<Vec<InodeId>> {
        let (mut found, mut scanned) = (Vec::new(), 0);
        while scanned < limit
            && let Some((serial, run)) = cursor.next_by_run.pop_first()
        {
            let first = InodeId(serial).with_pg_pool_and_shard_bits(run);
            let other_runs_begin = cursor.next_by_run.first().map_or(u64::MAX, |next| next.0);
            let end = InodeId(other_runs_begin.saturating_add(INODES_PER_SCAN_MAX as u64))
                .with_pg_pool_and_shard_bits(run);
            let ids = self.inode_ids_in(first..end, INODES_PER_SCAN_MAX)?;
            scanned += ids.len().max(1);
            let rest = ids.last().map_or(first, |last| InodeId(last.0 + 1));
            let next = self.first_inode_id_from(rest)?;
            let next = next.filter(|next| next.pg_pool_and_shard_bits() == run);
            cursor.next_by_run.extend(next.map(|next| (serial_number(next), run)));
            found.extend(ids);
        }
        Ok(found)
    }

    /// Returns those of `inodes` that the command `EvictInodes` would evict now.
    pub fn evictable_files(&self, inodes: &[InodeId]) -> Vec<EvictableFile> {
        let mut rules = None;
        let files = inodes.iter().filter_map(|id| self.load_file_if_evictable(*id, &mut rules));
        let describe = |n: LoadedInode| EvictableFile {
            attr: n.attr(),
            parent: n.parent,
            has_loaded_s3_attrs: n.has_loaded_s3_attrs,
            loaded_at: n.revalidated_at,
        };
        files.map(describe).collect()
    }

    /// Returns how many of `inodes` don't exist.
    pub fn count_missing_inodes(&self, inodes: &[InodeId]) -> u64 {
        let is_missing =
            |id: &&InodeId| self.0.get(&key(INODE_TABLE, &[&be_bytes(id.0)])).is_none();
        inodes.iter().filter(is_missing).count() as u64
    }

    /// Whether the directory `dir` is one of `roots`, or is below one of them.
    pub fn is_in_any_subtree(&self, dir: InodeId, roots: &[InodeId]) -> bool {
        roots.iter().any(|root| self.is_dir_in_subtree(dir, *root) == Ok(true))
    }

    /// Loads an inode if it may be evicted. `rules` caches the rules of the last file's directory.
    /// A file with a damaged record stays, and is left to `ebb fsck`.
    fn load_file_if_evictable(
        &self,
        id: InodeId,
        rules: &mut Option<EvictionRules>,
    ) -> Option<LoadedInode> {
        let n = self.find_inode(id).ok()?.filter(|n| n.is_restorable_from_s3())?;
        if rules.as_ref().is_none_or(|rules| rules.dir != n.parent) {
            *rules = Some(self.eviction_rules_of_dir(n.parent).ok()?);
        }
        self.may_evict_file(&n, rules.as_ref()?).ok()?.then_some(n)
    }

    fn eviction_rules_of_dir(&self, id: InodeId) -> FsResult<EvictionRules> {
        let dir = self.dir_inode(id)?;
        // The holder of a delegation names files by inode, and takes a missing name for free.
        let kept_serial_number_max = match self.delegation_holder(&dir)? {
            Some(_) => u64::MAX,
            None => self.highest_serial_number_in_late_batches(&dir)?,
        };
        Ok(EvictionRules { dir: id, s3_prefix: self.s3_prefix_of_dir(id)?, kept_serial_number_max })
    }

    /// The part of R199 that needs other records than the file's inode.
    fn may_evict_file(&self, n: &Inode, rules: &EvictionRules) -> FsResult<bool> {
        let s3_key = self.join_s3_key(&rules.s3_prefix, &n.name, false)?;
        let has_record = |table, parts: &[&[u8]]| self.0.get(&key(table, parts)).is_some();
        Ok(serial_number(n.id) > rules.kept_serial_number_max
            && n.matches_s3_object_at(&s3_key)
            && self.inode_backed_by_s3_key(&s3_key)? == Some(n.id)
            && self.entry(n.parent, &n.name)? == Some(n.id)
            && !has_record(S3_KEY_STATE_TABLE, &[s3_key.as_bytes()])
            // A file with a lock has a handle, too.
            && !self.is_open(n.id)
            // The leaders of the file's former shards may have given open leases on it (R95).
            && !has_record(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(n.id.0)])
            // The bucket also has a folder of this name, which would take the name over (R77).
            && !has_record(UNMAPPABLE_S3_KEY_TABLE, &[s3_key.as_bytes(), b"/"]))
    }

    /// Returns the sequence number of the oldest command after which a LIST or HEAD in `dir` must
    /// have been sent for its result to be usable (R200).
    pub fn oldest_usable_s3_read(&self, dir: InodeId) -> FsResult<u64> {
        Ok(self.dir_inode(dir)?.dir.as_ref().map_or(0, |d| d.oldest_usable_s3_read()))
    }

    /// Fails with `Again` if a name that an operation adds or removes may be that of an evicted
    /// file (R201). The leader then looks the names up again.
    pub(crate) fn check_names_are_not_evicted(
        &self,
        removed_name: Option<NameInDir<'_>>,
        added_name: Option<NameInDir<'_>>,
        absent: AbsentNames,
    ) -> FsResult<()> {
        // An error is ignored here, because the operation itself meets and reports it.
        let may_be_evicted = |place: Option<NameInDir<'_>>, absent_at: u64| {
            place.is_some_and(|NameInDir { dir, name }| {
                self.oldest_usable_s3_read(dir).is_ok_and(|oldest| absent_at < oldest)
                    && matches!(
                        self.lookup_without_s3(dir, name),
                        Ok(LookupWithoutS3Result::AskS3 { .. })
                    )
            })
        };
        if may_be_evicted(removed_name, absent.removed_name_absent_at)
            || may_be_evicted(added_name, absent.added_name_absent_at)
        {
            return Err(crate::deferred(RetryReason::NeedsS3Lookup));
        }
        Ok(())
    }
}

impl Inode {
    /// Whether this is a clean regular file, of which the inode says nothing that its object
    /// doesn't (R199). Other kinds stay: a kernel uses them without a handle, and an S3 listing
    /// would show them as regular files.
    fn is_restorable_from_s3(&self) -> bool {
        // An object with another tool's metadata may have had no room for our attributes (R76).
        let may_have_dropped_attrs = self.has_foreign_s3_metadata() && self.attr_version > 1;
        let has_hard_link_tag = !self.kind_specific_data.is_empty();
        self.is_file()
            && self.nlink == 1
            && self.has_s3_key()
            && self.backing_object_if_clean().is_some()
            && self.layout.truncates.is_empty()
            && !(self.may_hold_dirty_data() || self.may_have_incomplete_write_fence())
            && !(self.is_data_lost || self.is_backing_object_lost)
            && !(self.is_backing_object_changed_outside() || self.is_moving_shards())
            && !(may_have_dropped_attrs || has_hard_link_tag)
    }
}

impl CommandContext<'_> {
    /// Evicts those of `inodes` that may be evicted, and skips the others.
    pub(crate) fn evict_inodes(&mut self, inodes: &[InodeId]) -> FsResult<()> {
        self.reader().check_no_dump_is_loading()?;
        let (mut rules, mut files) = (None, Vec::new());
        for id in BTreeSet::from_iter(inodes) {
            files.extend(self.reader().load_file_if_evictable(*id, &mut rules));
        }
        files.sort_by_key(|n| n.parent);
        files.chunk_by(|a, b| a.parent == b.parent).try_for_each(|same| self.evict_siblings(same))
    }

    /// Evicts files of one directory. The directory's times stay, because none of its names change.
    fn evict_siblings(&mut self, files: &[LoadedInode]) -> FsResult<()> {
        let mut dir = self.reader().dir_inode(files[0].parent)?;
        let Some(state) = &mut dir.dir else { return Err(corrupt_record_error("directory")) };
        let was_complete = state.is_fully_listed_from_s3();
        for n in files {
            debug_assert!(
                n.backing_object_if_clean().is_some() && !n.may_hold_dirty_data(),
                "R199: the bucket can't restore an evicted file"
            );
            let Some(object) = &n.layout.backing_object else { continue };
            state.record_eviction(&object.key, n.size, n.command_sequences.last_change_sequence());
            self.clear_s3_key_owner(&object.key, n.id)?;
            self.delete_entry(n.parent, &n.name);
            // Not `remove_inode`, which would delete the object.
            self.delete_inode_records(n.clone())?;
        }
        self.save_inode(dir)?;
        self.adjust_s3_unlisted_dir_counts(files[0].parent, i64::from(was_complete), 0)
    }
}
