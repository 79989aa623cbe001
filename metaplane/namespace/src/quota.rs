//! Quotas: limits on the bytes of files and the names below a directory (docs/SEMANTICS.md).
//!
//! The limit is an extended attribute of the directory. A separate record has the used amount, and
//! is updated with every saved inode. Quotas can be nested; each counts by itself. When a directory
//! gets a quota, [`Quotas::count_quotas`] counts the inodes below it in steps, in the order of
//! their numbers. So a change in between is either counted already or will be.
//!
//! A file without a name has its bytes until its last close. It counts in the quotas that were
//! above it when it lost its name, or was made without one. Its inode lists them, because its
//! directory may be moved or removed meanwhile.
//!
//! Names are limited exactly. Bytes are checked at the grant, not at the write: a client may write
//! to the end of a file's last 16 MiB without a new grant.

use crate::Reader;
use crate::counters::Counter;
use crate::directory::Directory;
use crate::inode::Inode;
use crate::map::refused;
use crate::tables::*;
use ebb_dataplane_protocol::{InodeId, codec};
use ebb_metaplane_protocol::admin::QuotaStatus;
use ebb_metaplane_protocol::xattr::{Limits, limits_of};
use ebb_metaplane_protocol::{FsError, FsResult};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of directories with a quota, because each counting step reads all of them.
const QUOTAS_MAX: u64 = 10_000;
/// Value of `counted` when all inodes are counted.
const ALL: u64 = u64::MAX;

/// What an inode adds to quotas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Charge {
    /// One name and these bytes, to the quotas above a directory.
    Named { parent: InodeId, bytes: u64 },
    /// These bytes, to the quotas of these directories.
    Nameless { dirs: Vec<InodeId>, bytes: u64 },
}

/// How much of a quota is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) names: u64,
    pub(crate) bytes: u64,
    /// The part of `bytes` that files without a name have.
    pub(crate) nameless_bytes: u64,
}

impl Usage {
    pub(crate) fn add(&mut self, sign: i64, charge: &Charge) {
        let add = |sum: &mut u64, n: u64| {
            *sum = sum.saturating_add_signed(sign.saturating_mul(n as i64));
        };
        match *charge {
            Charge::Named { bytes, .. } => {
                add(&mut self.names, 1);
                add(&mut self.bytes, bytes);
            }
            Charge::Nameless { bytes, .. } => {
                add(&mut self.nameless_bytes, bytes);
                add(&mut self.bytes, bytes);
            }
        }
    }
}

/// The record of a directory with a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Quota {
    pub(crate) limits: Limits,
    pub(crate) used: Usage,
    /// Inodes up to this number are counted.
    pub(crate) counted: u64,
}

/// Checks that quotas have room for more names and bytes. `own`: bytes of the growing file, if it
/// has no name. If only other files without a name are in the way, the answer is `Again`: a removed
/// file has often been closed already, and its client reports that a moment later.
fn check_room(quotas: &[(InodeId, Quota)], names: u64, bytes: u64, own: u64) -> FsResult<()> {
    let fits = |used: u64, more: u64, most: u64| more == 0 || used.saturating_add(more) <= most;
    let mut answer = Ok(());
    for (_, Quota { limits, used, .. }) in quotas {
        let staying = used.bytes.saturating_sub(used.nameless_bytes.saturating_sub(own));
        if !fits(used.names, names, limits.names) || !fits(staying, bytes, limits.bytes) {
            return Err(FsError::QuotaExceeded);
        }
        if !fits(used.bytes, bytes, limits.bytes) {
            answer = Err(crate::again(crate::why::NAMELESS));
        }
    }
    answer
}

impl Quota {
    pub(crate) fn is_counted(&self) -> bool {
        self.counted == ALL
    }
}

impl Inode {
    /// `None`: the inode counts in no quota.
    pub(crate) fn charge(&self) -> Option<Charge> {
        let bytes = self.used();
        match self.nlink {
            0 if self.charged_to.is_empty() => None,
            0 => Some(Charge::Nameless { dirs: self.charged_to.clone(), bytes }),
            _ => (self.id != InodeId::ROOT).then_some(Charge::Named { parent: self.parent, bytes }),
        }
    }
}

impl Reader<'_> {
    pub(crate) fn quota(&self, dir: InodeId) -> FsResult<Option<Quota>> {
        let record = self.0.get(&key(QUOTA, &[&be(dir.0)]));
        record.map(|v| codec::decode(&v).map_err(|_| corrupt("quota"))).transpose()
    }

    /// The quotas of a directory and of those above it, from the bottom up.
    pub(crate) fn quotas_above(&self, dir: InodeId) -> FsResult<Vec<(InodeId, Quota)>> {
        let mut found = Vec::new();
        if self.counter(Counter::Quotas)? == 0 {
            return Ok(found);
        }
        let mut at = dir;
        for _ in 0..crate::limits::KEY_BYTES_MAX {
            found.extend(self.quota(at)?.map(|q| (at, q)));
            match self.find_inode(at)? {
                Some(n) if at != InodeId::ROOT => at = n.parent,
                _ => break,
            }
        }
        Ok(found)
    }

    /// Whether a quota counts what is in a directory.
    pub fn is_limited(&self, dir: InodeId) -> FsResult<bool> {
        Ok(!self.quotas_above(dir)?.is_empty())
    }

    /// The quotas in which a charge counts.
    pub(crate) fn quotas_of(&self, charge: &Charge) -> FsResult<Vec<(InodeId, Quota)>> {
        match charge {
            Charge::Named { parent, .. } => self.quotas_above(*parent),
            Charge::Nameless { dirs, .. } => {
                let quota = |&dir| self.quota(dir).map(|q| q.map(|q| (dir, q))).transpose();
                dirs.iter().filter_map(quota).collect()
            }
        }
    }

    /// The quotas in which an inode counts.
    pub(crate) fn quotas_over(&self, n: &Inode) -> FsResult<Vec<(InodeId, Quota)>> {
        n.charge().map_or(Ok(Vec::new()), |charge| self.quotas_of(&charge))
    }

    /// The directories with a quota above `dir`, for a file there that has no name.
    pub(crate) fn limited_dirs(&self, dir: InodeId) -> FsResult<Vec<InodeId>> {
        Ok(self.quotas_above(dir)?.into_iter().map(|(dir, _)| dir).collect())
    }

    /// Refuses an operation that would exceed a quota above `dir`.
    pub(crate) fn check_quota(&self, dir: InodeId, names: u64, bytes: u64) -> FsResult<()> {
        check_room(&self.quotas_above(dir)?, names, bytes, 0)
    }

    /// The same for a write to a file up to `end`.
    pub(crate) fn check_quota_of(&self, n: &Inode, end: u64) -> FsResult<()> {
        // An opened empty file may be written without another check: some bytes must be left.
        let more = end.saturating_sub(n.size).max(u64::from(n.size == 0));
        check_room(&self.quotas_over(n)?, 0, more, if n.nlink == 0 { n.size } else { 0 })
    }

    /// The same for the bytes of a file that gets its first name, in `dir`.
    pub(crate) fn check_quota_naming(&self, n: &Inode, dir: InodeId) -> FsResult<()> {
        let mut new = self.quotas_above(dir)?;
        new.retain(|(id, _)| !n.charged_to.contains(id));
        check_room(&new, 0, n.size, 0)
    }

    /// Checks a rename. What is below a directory isn't counted again, so a directory can't move to
    /// other quotas unless it is empty.
    pub(crate) fn check_quota_move(&self, n: &Inode, from: InodeId, to: InodeId) -> FsResult<()> {
        if from == to {
            return Ok(());
        }
        let (old, mut new) = (self.quotas_above(from)?, self.quotas_above(to)?);
        let is_old = |dir: InodeId| old.iter().any(|(id, _)| *id == dir);
        if new.len() == old.len() && new.iter().all(|(id, _)| is_old(*id)) {
            return Ok(());
        }
        let is_empty = n.dir.as_ref().is_none_or(Directory::is_complete) && !self.has_entries(n.id);
        if n.is_dir() && !is_empty {
            return Err(FsError::CrossDevice);
        }
        new.retain(|(id, _)| !is_old(*id));
        check_room(&new, 1, n.used(), 0)
    }

    /// Checks whether an inode may get a quota.
    pub(crate) fn check_may_limit(&self, n: &Inode) -> FsResult<()> {
        if !n.is_dir() || n.id == InodeId::ROOT {
            return refused("trusted.ebb.quota is for directories below the root");
        }
        if self.counter(Counter::Quotas)? >= QUOTAS_MAX {
            return refused("there are 10,000 directories with a quota already");
        }
        Ok(())
    }

    /// The limits in a directory's attributes, if these can be read.
    pub(crate) fn limits_set(&self, n: &Inode) -> Option<Limits> {
        let xattrs = self.xattrs(n).ok().filter(|_| n.is_dir());
        xattrs.and_then(|xattrs| limits_of(&xattrs))
    }

    /// Number of quotas that are still being counted.
    pub fn uncounted(&self) -> FsResult<u64> {
        self.counter(Counter::Uncounted)
    }

    /// Up to `limit` quotas, for the status.
    pub fn quota_status(&self, limit: usize) -> FsResult<Vec<QuotaStatus>> {
        let mut all = Vec::new();
        for (k, v) in self.scan_prefix(&[QUOTA], None, limit) {
            let q: Quota = codec::decode(&v).map_err(|_| corrupt("quota"))?;
            let path = self.path_of(InodeId(u64_at(&k, 1)?))?;
            all.push(QuotaStatus {
                path: String::from_utf8_lossy(&path.join(&b'/')).into_owned(),
                limits: q.limits,
                bytes: q.used.bytes,
                names: q.used.names,
                counted: q.is_counted(),
            });
        }
        Ok(all)
    }
}

impl Quotas<'_> {
    fn put_quota(&mut self, dir: InodeId, q: &Quota) {
        self.kv.put(&key(QUOTA, &[&be(dir.0)]), &codec::encode(q));
    }

    /// Sets or removes the limits of a directory.
    pub(crate) fn limit(&mut self, dir: InodeId, limits: Option<Limits>) -> FsResult<()> {
        if limits.is_none() && self.read().counter(Counter::Quotas)? == 0 {
            return Ok(());
        }
        let known = self.read().quota(dir)?;
        match (limits, known) {
            (Some(limits), Some(q)) => self.put_quota(dir, &Quota { limits, ..q }),
            (Some(limits), None) => {
                self.kv.add(Counter::Quotas, 1)?;
                self.kv.add(Counter::Uncounted, 1)?;
                self.put_quota(dir, &Quota { limits, ..Quota::default() });
            }
            (None, Some(q)) => {
                self.kv.add(Counter::Quotas, -1)?;
                self.kv.add(Counter::Uncounted, -i64::from(!q.is_counted()))?;
                self.kv.delete(&key(QUOTA, &[&be(dir.0)]));
            }
            (None, None) => {}
        }
        Ok(())
    }

    /// Updates the quotas above an inode after a change of its name or size.
    pub(crate) fn recharge(
        &mut self,
        inode: InodeId,
        old: Option<Charge>,
        new: Option<Charge>,
    ) -> FsResult<()> {
        if old == new {
            return Ok(());
        }
        for (charge, sign) in [(old, -1), (new, 1)] {
            let Some(charge) = charge else { continue };
            for (dir, mut q) in self.read().quotas_of(&charge)? {
                if inode.0 <= q.counted {
                    q.used.add(sign, &charge);
                    self.put_quota(dir, &q);
                }
            }
        }
        Ok(())
    }

    /// Counts up to `limit` more inodes, for all unfinished quotas together.
    pub(crate) fn count_quotas(&mut self, limit: u32) -> FsResult<()> {
        // A check finds records that can't be read.
        let quota = |(k, v): (Vec<u8>, Vec<u8>)| -> Option<(InodeId, Quota)> {
            Some((InodeId(u64_at(&k, 1).ok()?), codec::decode(&v).ok()?))
        };
        let all = self.read().scan_prefix(&[QUOTA], None, QUOTAS_MAX as usize);
        let mut unfinished: BTreeMap<_, _> =
            all.into_iter().filter_map(quota).filter(|(_, q)| !q.is_counted()).collect();
        let from = unfinished.values().map(|q| q.counted).min().unwrap_or(ALL - 1);
        let from = key(INODE, &[&be(from + 1)]);
        let page = self.read().scan_prefix(&[INODE], Some(&from), limit.max(1) as usize);
        let upto = match page.last() {
            Some((k, _)) if page.len() >= limit as usize => u64_at(k, 1)?,
            _ => ALL,
        };
        for (_, v) in page {
            let Ok(n) = codec::decode::<Inode>(&v) else { continue };
            let Some(charge) = n.charge() else { continue };
            for (dir, _) in self.read().quotas_of(&charge).unwrap_or_default() {
                if let Some(q) = unfinished.get_mut(&dir).filter(|q| n.id.0 > q.counted) {
                    q.used.add(1, &charge);
                }
            }
        }
        let mut left = 0;
        for (dir, mut q) in unfinished {
            q.counted = q.counted.max(upto);
            left += u64::from(!q.is_counted());
            self.put_quota(dir, &q);
        }
        self.kv.set_counter(Counter::Uncounted, left);
        Ok(())
    }

    /// Repair: counts a quota again from the start.
    pub(crate) fn recount(&mut self, dir: InodeId) -> FsResult<()> {
        let known = self.read().quota(dir);
        let limits = self.read().find_inode(dir)?.and_then(|n| self.read().limits_set(&n));
        if known.is_err() {
            self.kv.delete(&key(QUOTA, &[&be(dir.0)]));
            self.kv.add(Counter::Quotas, -1)?;
        }
        self.limit(dir, None)?;
        self.limit(dir, limits)
    }
}
