//! Checks inodes, names and directories.

use super::{FindingSink, NamespaceChecker, new_finding, quoted_name};
use crate::StateReader;
use crate::limits::S3_KEY_BYTES_MAX;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::Inode;
use crate::state::inode_parts::DirInodeState;
use crate::state::tables::*;
use ebb_dataplane_protocol::{InodeId, ProtocolChange};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::{Invariant, Repair};
use ebb_metaplane_protocol::shards::shard_of_inode;

/// The counts in a directory's inode that can be recomputed from its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SubtreeSummary {
    /// Number of subdirectories.
    pub(crate) subdir_count: u32,
    /// Number of directories below this one that aren't completely listed from S3.
    pub(crate) unlisted_dir_count: u64,
    /// Number of those directories that were never listed to their end.
    pub(crate) uncounted_dir_count: u64,
    /// Length in bytes of the longest S3 key in the summarised directory's subtree, not counting
    /// that directory's own prefix.
    pub(crate) longest_key_suffix_bytes: u32,
}

impl SubtreeSummary {
    /// Returns the numbers of unlisted and of uncounted directories that `dir` should have.
    pub(crate) fn listing_counts_with(&self, dir: &DirInodeState) -> (u64, u64) {
        (
            self.unlisted_dir_count + u64::from(!dir.is_fully_listed_from_s3()),
            self.uncounted_dir_count + u64::from(!dir.is_counted()),
        )
    }
}

/// The result of `ebb fsck`'s test whether a path from the root directory leads to an inode. Only
/// for a directory does the test follow all ancestors. For other inodes it checks just the parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InodeReachability {
    /// The inode is reachable: its parent directory has an entry for it.
    Named,
    /// The inode's parent directory is missing, or has no entry for the inode.
    Lost,
    /// The inode is a directory with an entry in its parent, but its ancestors form a cycle, or one
    /// of them is missing.
    Unreachable,
}

impl StateReader<'_> {
    /// Recomputes, from a directory's entries, three values that the directory's inode keeps: the
    /// number of subdirectories, the number of directories below it that are not fully listed from
    /// S3, and the length of the longest S3 key below it.
    pub(crate) fn summarize_subtree(&self, dir: InodeId) -> FsResult<SubtreeSummary> {
        let mut sum = SubtreeSummary::default();
        let mut from = Vec::new();
        loop {
            let page = self.raw_dir_entries(dir, &from, super::RECORDS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(sum) };
            from.clone_from(last);
            for (name, id) in page {
                let Some(n) = self.find_inode(id)? else { continue };
                let mut length = name.len() as u32;
                if let Some(d) = &n.dir {
                    sum.subdir_count += 1;
                    sum.unlisted_dir_count += d.s3_unlisted_dir_count;
                    sum.uncounted_dir_count += d.s3_uncounted_dir_count;
                    length += 1 + d.longest_s3_key_suffix_bytes;
                }
                sum.longest_key_suffix_bytes = sum.longest_key_suffix_bytes.max(length);
            }
        }
    }

    pub(crate) fn reachability_from_root(&self, n: &Inode) -> FsResult<InodeReachability> {
        if n.id == InodeId::ROOT {
            return Ok(InodeReachability::Named);
        }
        let dir = self.find_inode(n.parent)?;
        let is_dir = dir.as_ref().is_some_and(|d| d.is_dir() && d.nlink > 0);
        if !is_dir || self.lookup_raw_dir_entry(n.parent, &n.name)? != Some(n.id) {
            return Ok(InodeReachability::Lost);
        }
        if !n.is_dir() {
            return Ok(InodeReachability::Named);
        }
        let mut at = n.parent;
        for _ in 0..S3_KEY_BYTES_MAX {
            if at == InodeId::ROOT {
                return Ok(InodeReachability::Named);
            }
            match self.find_inode(at)? {
                Some(dir) => at = dir.parent,
                None => break,
            }
        }
        Ok(InodeReachability::Unreachable)
    }

    /// Whether an inode has a name. The root has one, even if its link count is damaged.
    pub(super) fn is_linked(&self, n: &Inode) -> bool {
        n.nlink > 0 || n.id == InodeId::ROOT && self.has_change(ProtocolChange::RepairKeepsRoot)
    }

    /// Whether an inode must not be deleted yet. That is so if it has a name or an open handle. An
    /// unlinked file also stays while a client might have it open for reading under an open lease,
    /// which only the leader's memory records, and while its removal is deferred.
    pub(crate) fn has_name_or_may_be_open(&self, n: &Inode) -> bool {
        self.is_linked(n)
            || n.is_removal_deferred()
            || self.is_open(n.id)
            || self.is_retained_for_open_leases(n.id)
    }

    /// Checks that an inode that is marked as clean is really in S3 (I3). Its object must be at the
    /// key of the inode's path, and have the inode's current size and attributes. Returns `false`
    /// if not. An inode always passes if it is not clean, has no S3 key, or has lost its data. A
    /// directory needs no object.
    ///
    /// While `has_pending_dir_renames` is set, the object may still be at its old key.
    pub(crate) fn is_clean_state_consistent(
        &self,
        n: &Inode,
        has_pending_dir_renames: bool,
    ) -> FsResult<bool> {
        if n.flush_phase != FlushPhase::Clean || !n.has_s3_key() || n.is_data_lost {
            return Ok(true);
        }
        if n.is_dir() && n.layout.backing_object.is_none() {
            // A clean directory needs no marker object: it may be known only from the keys below
            // it, or another program may have deleted its marker.
            return Ok(n.attr_version == n.attr_version_in_s3);
        }
        match (&n.layout.backing_object, self.s3_key_of_inode(n)?) {
            (Some(b), Some(key)) => {
                Ok(n.matches_s3_object_at(if has_pending_dir_renames { &b.key } else { &key }))
            }
            _ => Ok(false),
        }
    }

    /// Returns `false` if the inode says that it is being uploaded, but the state of the target S3
    /// key has no matching request in flight. Inodes that are not being uploaded always pass.
    pub(crate) fn is_flushing_state_consistent(&self, n: &Inode) -> FsResult<bool> {
        let FlushPhase::Flushing(f) = &n.flush_phase else { return Ok(true) };
        let state = self.stored_s3_key_state(&f.s3_key)?;
        Ok(state
            .and_then(|k| k.in_flight_request)
            .is_some_and(|a| a.request_nonce == f.request_nonce))
    }
}

/// Whether hard links may point to this inode: it has a name, and is neither a directory nor a hard
/// link itself.
pub(super) fn can_be_hard_link_target(n: &Inode) -> bool {
    !n.is_dir() && n.hard_link_target().is_none() && n.nlink > 0
}

impl StateReader<'_> {
    /// The number of a file's names.
    pub(crate) fn count_file_names(&self, n: &Inode) -> FsResult<u32> {
        let mut names = 1;
        for id in self.hard_links_of_file(n.id)? {
            names +=
                u32::from(self.find_inode(id)?.is_some_and(|l| l.hard_link_target() == Some(n.id)));
        }
        Ok(names)
    }
}

impl NamespaceChecker {
    pub(super) fn check_inode_record(
        &mut self,
        r: StateReader<'_>,
        k: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        let id = InodeId(u64_at(k, 1)?);
        self.add_to_expected_counter_value(StateCounter::Inodes, 1);
        self.checked_counts.inodes += 1;
        let n = r.find_inode(id)?.ok_or_else(|| corrupt_record_error("inode"))?;
        if n.id != id {
            return Err(corrupt_record_error(&format!("inode: it says it is {}", n.id)));
        }
        let incarnation = r.own_incarnation()?;
        let shard = r.shard()?;
        let is_own = shard_of_inode(id, shard.shard_count) == shard.index;
        let number = id.0 & ((1 << InodeId::INODE_COUNTER_BITS) - 1);
        if is_own && id == InodeId::new(id.pg_pool_and_shard_bits(), incarnation, number) {
            self.record_used_id(StateCounter::NextInode, number);
        }
        self.checked_counts.bytes += if n.is_file() { n.size } else { 0 };
        let dirty = n.dirty_queue_time_and_phase().is_some();
        self.checked_counts.dirty += u64::from(dirty);
        self.add_to_expected_counter_value(StateCounter::DirtyInodes, i64::from(dirty));
        self.add_to_expected_counter_value(StateCounter::Directories, i64::from(n.is_dir()));
        self.add_to_expected_counter_value(StateCounter::UsedBytes, n.used_bytes() as i64);
        self.add_to_expected_counter_value(StateCounter::LostFiles, i64::from(n.is_data_lost));
        n.inline_data_footprint()
            .amounts_by_counter()
            .into_iter()
            .for_each(|(counter, by)| self.add_to_expected_counter_value(counter, by));
        self.check_volume_id(r, &n, found)?;
        let name = quoted_name(&n.name);
        let derive = Repair::Derive(id);

        if n.is_dir() != n.dir.is_some() {
            return Err(corrupt_record_error(&format!(
                "inode {id}: its kind and its content differ"
            )));
        }
        if n.nlink > 0 {
            match r.reachability_from_root(&n)? {
                InodeReachability::Named => {}
                InodeReachability::Lost => {
                    let what = format!("inode {id} has no entry {name} in directory {}", n.parent);
                    found(new_finding(Invariant::Orphan, what, Repair::Orphan(id)));
                }
                InodeReachability::Unreachable => {
                    let what = format!("directory {id} {name} is not below the root");
                    found(new_finding(Invariant::Loop, what, Repair::Orphan(id)));
                }
            }
        } else if !r.has_name_or_may_be_open(&n) {
            let what = format!("inode {id} has no name and is not open");
            found(new_finding(Invariant::Unnamed, what, Repair::Orphan(id)));
        }
        if let Some(file) = n.hard_link_target()
            && !r.find_inode(file)?.is_some_and(|f| can_be_hard_link_target(&f))
        {
            let what = format!("inode {id} {name} is a name of file {file}, which doesn't exist");
            found(new_finding(Invariant::Links, what, Repair::Orphan(id)));
        }
        if can_be_hard_link_target(&n) {
            let links = r.count_file_names(&n)?;
            if n.nlink != links {
                let what = format!("file {id} {name} has {} links and not {links}", n.nlink);
                found(new_finding(Invariant::Links, what, derive.clone()));
            }
        }
        if let Some(d) = &n.dir {
            let below = r.summarize_subtree(id)?;
            let links = 2 + below.subdir_count;
            if n.nlink != links && r.is_linked(&n) {
                let what = format!("directory {id} {name} has {} links and not {links}", n.nlink);
                found(new_finding(Invariant::Links, what, derive.clone()));
            }
            let counts = (d.s3_unlisted_dir_count, d.s3_uncounted_dir_count);
            let right = below.listing_counts_with(d);
            if counts != right {
                let what = format!(
                    "directory {id} {name}: {counts:?} unlisted and uncounted, not {right:?}"
                );
                found(new_finding(Invariant::Listed, what, derive.clone()));
            }
            if !d.is_listing_consistent() {
                let what =
                    format!("directory {id} {name}: its evicted files don't fit its listing");
                found(new_finding(Invariant::Listed, what, derive.clone()));
            }
            if d.longest_s3_key_suffix_bytes < below.longest_key_suffix_bytes {
                let what = format!(
                    "directory {id} {name}: the keys below have up to {} bytes, not {}",
                    below.longest_key_suffix_bytes, d.longest_s3_key_suffix_bytes
                );
                found(new_finding(Invariant::Depth, what, derive.clone()));
            }
        }
        for (rule, what) in r.missing_derived_records(&n)? {
            found(new_finding(rule, format!("inode {id} {name}: {what}"), derive.clone()));
        }
        if n.write_generation < n.layout.last_flushed_generation {
            let what = format!(
                "inode {id}: generation {} below clean {}",
                n.write_generation, n.layout.last_flushed_generation
            );
            found(new_finding(Invariant::Clean, what, None));
        }
        if !r.is_clean_state_consistent(&n, self.has_pending_dir_renames)? {
            let what = format!("inode {id} {name} is clean, but S3 doesn't have it under its path");
            found(new_finding(Invariant::Clean, what, Repair::Dirty(id)));
        }
        if !r.is_flushing_state_consistent(&n)? {
            let what = format!("inode {id} {name} is being flushed without an attempt");
            found(new_finding(Invariant::Flush, what, Repair::Flush(id)));
        }
        let told = self.inodes_with_queued_truncate.as_ref().is_none_or(|told| told.contains(&id));
        if !n.layout.truncates.is_empty() && !told {
            let what = format!("inode {id} {name} was truncated, but has no notice");
            found(new_finding(Invariant::Truncate, what, derive));
        }
        Ok(())
    }

    pub(super) fn check_dir_entry_record(
        &mut self,
        r: StateReader<'_>,
        k: &[u8],
        v: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        self.checked_counts.names += 1;
        let (dir, id) = (InodeId(u64_at(k, 1)?), crate::tree::link::decode_raw_dir_entry(v)?);
        let name = &k[9..];
        if let Some(why) = r.find_defect_in_dir_entry(dir, name, id)? {
            let what = format!("directory {dir} has {} for inode {id}: {why}", quoted_name(name));
            found(new_finding(Invariant::Name, what, Repair::Name(dir, name.to_vec())));
        }
        Ok(())
    }
}

impl StateReader<'_> {
    /// Checks a directory entry against the inodes of the directory and the file. Returns what is
    /// wrong with the entry, if anything.
    pub(crate) fn find_defect_in_dir_entry(
        &self,
        dir: InodeId,
        name: &[u8],
        id: InodeId,
    ) -> FsResult<Option<&'static str>> {
        let Some(d) = self.find_inode(dir)? else { return Ok(Some("there is no such directory")) };
        if !d.is_dir() || d.nlink == 0 {
            return Ok(Some("that is not a directory, or has no name itself"));
        }
        let Some(n) = self.find_inode(id)? else { return Ok(Some("there is no such inode")) };
        if n.nlink == 0 || id == InodeId::ROOT {
            return Ok(Some("it has no name"));
        }
        if self.entry(dir, name)? != Some(n.client_visible_inode_id()) {
            return Ok(Some("it shows another file"));
        }
        let agrees = n.parent == dir && n.name == name;
        Ok((!agrees).then_some("it has another name"))
    }
}
