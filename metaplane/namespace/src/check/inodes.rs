//! Checks inodes, names and directories.

use super::{Check, FindingSink, finding, quoted_name};
use crate::Reader;
use crate::limits::KEY_BYTES_MAX;
use crate::state::counters::Counter;
use crate::state::dirtiness::Phase;
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{Incarnation, InodeId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::{Invariant, Repair};
use ebb_metaplane_protocol::shards::shard_of_inode;

/// The counts in a directory's inode that can be recomputed from its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SubtreeSummary {
    /// Number of subdirectories.
    pub(crate) directories: u32,
    /// Number of directories below this one that aren't completely listed from S3.
    pub(crate) incomplete: u64,
    /// Maximum length in bytes of the S3 keys below the directory, without the directory's own
    /// prefix.
    pub(crate) deepest: u32,
}

/// Whether an inode can be reached from the root directory, as `ebb fsck` finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TreePosition {
    /// The inode is reachable: its parent directory has an entry for it.
    Named,
    /// The inode's parent directory is missing, or has no entry for the inode.
    Lost,
    /// The inode's ancestors form a cycle, or one of them is missing.
    Unreachable,
}

impl Reader<'_> {
    /// Recomputes a directory's counts from its entries: subdirectories, unlisted directories, and
    /// the longest S3 key.
    pub(crate) fn summarize_subtree(&self, dir: InodeId) -> FsResult<SubtreeSummary> {
        let mut sum = SubtreeSummary::default();
        let mut from = Vec::new();
        loop {
            let page = self.entries_with_owners(dir, &from, super::RECORDS_PER_STEP)?;
            let Some((last, _)) = page.last() else { return Ok(sum) };
            from.clone_from(last);
            for (name, id) in page {
                let Some(n) = self.find_inode(id)? else { continue };
                let mut length = name.len() as u32;
                if let Some(d) = &n.dir {
                    sum.directories += 1;
                    sum.incomplete += d.incomplete;
                    length += 1 + d.deepest;
                }
                sum.deepest = sum.deepest.max(length);
            }
        }
    }

    pub(crate) fn tree_position(&self, n: &Inode) -> FsResult<TreePosition> {
        if n.id == InodeId::ROOT {
            return Ok(TreePosition::Named);
        }
        let dir = self.find_inode(n.parent)?;
        let is_dir = dir.as_ref().is_some_and(|d| d.is_dir() && d.nlink > 0);
        if !is_dir || self.name_owner(n.parent, &n.name)? != Some(n.id) {
            return Ok(TreePosition::Lost);
        }
        if !n.is_dir() {
            return Ok(TreePosition::Named);
        }
        let mut at = n.parent;
        for _ in 0..KEY_BYTES_MAX {
            if at == InodeId::ROOT {
                return Ok(TreePosition::Named);
            }
            match self.find_inode(at)? {
                Some(dir) => at = dir.parent,
                None => break,
            }
        }
        Ok(TreePosition::Unreachable)
    }

    /// Whether an inode must be kept: it has a name, has an open handle, or may be open under a
    /// lease.
    pub(crate) fn is_still_referenced(&self, n: &Inode) -> bool {
        n.nlink > 0 || self.is_open(n.id) || self.is_lingering(n.id)
    }

    /// Checks that an inode marked as clean matches its S3 object (I3); true for all other inodes.
    /// With `moving`, a directory rename is in progress, so the object may still be at its old key.
    pub(crate) fn is_validly_clean(&self, n: &Inode, moving: bool) -> FsResult<bool> {
        if n.phase != Phase::Clean || !n.has_key() || n.lost {
            return Ok(true);
        }
        if n.is_dir() && n.layout.backing.is_none() {
            // A clean directory needs no marker object: it may be known only from the keys below
            // it, or another program may have deleted its marker.
            return Ok(n.meta_version == n.stored_meta);
        }
        match (&n.layout.backing, self.target_key(n)?) {
            (Some(b), Some(key)) => Ok(n.matches_object_at(if moving { &b.key } else { &key })),
            _ => Ok(false),
        }
    }

    /// Checks that the S3 key of an inode that is being uploaded has the upload's request in
    /// flight. True if the inode isn't being uploaded.
    pub(crate) fn has_attempt(&self, n: &Inode) -> FsResult<bool> {
        let Phase::Flushing(f) = &n.phase else { return Ok(true) };
        let state = self.key_state(&f.key)?;
        Ok(state.and_then(|k| k.attempt).is_some_and(|a| a.nonce == f.nonce))
    }
}

/// Whether hard links may point to this inode: it has a name, and is neither a directory nor a hard
/// link itself.
fn may_have_links(n: &Inode) -> bool {
    !n.is_dir() && n.link_of().is_none() && n.nlink > 0
}

impl Reader<'_> {
    /// The number of a file's names.
    pub(crate) fn count_file_names(&self, n: &Inode) -> FsResult<u32> {
        let mut names = 1;
        for id in self.links(n.id)? {
            names += u32::from(self.find_inode(id)?.is_some_and(|l| l.link_of() == Some(n.id)));
        }
        Ok(names)
    }
}

impl Check {
    pub(super) fn inode(
        &mut self,
        r: Reader<'_>,
        k: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        let id = InodeId(u64_at(k, 1)?);
        self.count_record(k);
        self.checked.inodes += 1;
        let n = r.find_inode(id)?.ok_or_else(|| corrupt("inode"))?;
        if n.id != id {
            return Err(corrupt(&format!("inode: it says it is {}", n.id)));
        }
        let incarnation = Incarnation(r.counter(Counter::Incarnation)? as u16);
        let shard = r.shard()?;
        let is_own = shard_of_inode(id, shard.count) == shard.own;
        if is_own
            && id
                == InodeId::new(id.origin(), incarnation, id.0 & ((1 << InodeId::COUNTER_BITS) - 1))
        {
            self.record_used_id(Counter::NextInode, id.0 & ((1 << InodeId::COUNTER_BITS) - 1));
        }
        self.checked.bytes += if n.is_file() { n.size } else { 0 };
        let dirty = n.dirty_queue_position().is_some();
        self.checked.dirty += u64::from(dirty);
        self.count(Counter::DirtyInodes, i64::from(dirty));
        self.count(Counter::UsedBytes, if n.is_file() { n.size as i64 } else { 0 });
        self.count(Counter::LostFiles, i64::from(n.lost));
        n.inline_charge().counts().into_iter().for_each(|(counter, by)| self.count(counter, by));
        self.check_volume_id(r, &n, found)?;
        let name = quoted_name(&n.name);
        let derive = Repair::Derive(id);

        if n.is_dir() != n.dir.is_some() {
            return Err(corrupt(&format!("inode {id}: its kind and its content differ")));
        }
        if n.nlink > 0 {
            match r.tree_position(&n)? {
                TreePosition::Named => {}
                TreePosition::Lost => {
                    let what = format!("inode {id} has no entry {name} in directory {}", n.parent);
                    found(finding(Invariant::Orphan, what, Repair::Orphan(id)));
                }
                TreePosition::Unreachable => {
                    let what = format!("directory {id} {name} is not below the root");
                    found(finding(Invariant::Loop, what, Repair::Orphan(id)));
                }
            }
        } else if !r.is_still_referenced(&n) {
            let what = format!("inode {id} has no name and is not open");
            found(finding(Invariant::Unnamed, what, Repair::Orphan(id)));
        }
        if let Some(file) = n.link_of()
            && !r.find_inode(file)?.is_some_and(|f| may_have_links(&f))
        {
            let what = format!("inode {id} {name} is a name of file {file}, which doesn't exist");
            found(finding(Invariant::Links, what, Repair::Orphan(id)));
        }
        if may_have_links(&n) {
            let links = r.count_file_names(&n)?;
            if n.nlink != links {
                let what = format!("file {id} {name} has {} links and not {links}", n.nlink);
                found(finding(Invariant::Links, what, derive.clone()));
            }
        }
        if let Some(d) = &n.dir {
            let below = r.summarize_subtree(id)?;
            let links = 2 + below.directories;
            if n.nlink != links && n.nlink > 0 {
                let what = format!("directory {id} {name} has {} links and not {links}", n.nlink);
                found(finding(Invariant::Links, what, derive.clone()));
            }
            let incomplete = below.incomplete + u64::from(!d.is_complete());
            if d.incomplete != incomplete {
                let what =
                    format!("directory {id} {name}: {} unlisted, not {incomplete}", d.incomplete);
                found(finding(Invariant::Listed, what, derive.clone()));
            }
            if d.deepest < below.deepest {
                let what = format!(
                    "directory {id} {name}: the keys below have up to {} bytes, not {}",
                    below.deepest, d.deepest
                );
                found(finding(Invariant::Depth, what, derive.clone()));
            }
        }
        for (rule, what) in r.missing_derived_records(&n)? {
            found(finding(rule, format!("inode {id} {name}: {what}"), derive.clone()));
        }
        if n.generation < n.layout.clean_generation {
            let what = format!(
                "inode {id}: generation {} below clean {}",
                n.generation, n.layout.clean_generation
            );
            found(finding(Invariant::Clean, what, None));
        }
        if !r.is_validly_clean(&n, self.has_dir_renames)? {
            let what = format!("inode {id} {name} is clean, but S3 doesn't have it under its path");
            found(finding(Invariant::Clean, what, Repair::Dirty(id)));
        }
        if !r.has_attempt(&n)? {
            let what = format!("inode {id} {name} is being flushed without an attempt");
            found(finding(Invariant::Flush, what, Repair::Flush(id)));
        }
        let told = self.truncate_notices.as_ref().is_none_or(|told| told.contains(&id));
        if !n.layout.truncates.is_empty() && !told {
            let what = format!("inode {id} {name} was truncated, but has no notice");
            found(finding(Invariant::Truncate, what, derive));
        }
        Ok(())
    }

    pub(super) fn entry(
        &mut self,
        r: Reader<'_>,
        k: &[u8],
        v: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        self.checked.names += 1;
        let (dir, id) = (InodeId(u64_at(k, 1)?), crate::tree::link::name_owner_in_entry(v)?);
        let name = &k[9..];
        if let Some(why) = r.dir_entry_defect(dir, name, id)? {
            let what = format!("directory {dir} has {} for inode {id}: {why}", quoted_name(name));
            found(finding(Invariant::Name, what, Repair::Name(dir, name.to_vec())));
        }
        Ok(())
    }
}

impl Reader<'_> {
    /// Checks a directory entry against the inodes of the directory and the file. Returns what is
    /// wrong with the entry, if anything.
    pub(crate) fn dir_entry_defect(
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
        if self.entry(dir, name)? != Some(n.file_id()) {
            return Ok(Some("it shows another file"));
        }
        let agrees = n.parent == dir && n.name == name;
        Ok((!agrees).then_some("it has another name"))
    }
}
