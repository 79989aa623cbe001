//! `ebb fsck` of the namespace. Checks every record of a consistent state against the rules that
//! connect the tables ([`ebb_metaplane_protocol::check::Invariant`]), and suggests repairs.
//!
//! A check reads each table once, in order, and looks up the records that each one refers to. So
//! its memory is bounded (I9), whatever the size of the state. A record that can't be read is a
//! finding like any other. Repairs go through the log ([`repair`]), because the state may have
//! changed since.
//!
//! [`Check::step`] reads a page of records, and passes each to the file for its table: `inodes`
//! (also names and directories), `references` (sessions, handles, keys, the map), `volumes`, or
//! `derived` for records that follow from others.
//!
//! Doesn't compare with S3 (revalidation and listings do that), nor with data nodes.

mod derived;
mod inodes;
mod references;
pub(crate) mod repair;
mod volumes;

use crate::Reader;
use crate::state::counters::{Counter, RECORD_COUNTERS};
use crate::state::tables::*;
use ebb_dataplane_protocol::{InodeId, VolumeId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::{CheckedCounts, Finding, Invariant, Repair};
use std::collections::{BTreeMap, BTreeSet};

/// Number of records that one call of [`Check::step`] reads.
const RECORDS_PER_STEP: usize = 1_000;
/// Maximum number of inodes with a queued truncate notification for data nodes that a check
/// remembers. With more, the check doesn't verify that each pending truncate has its notification.
const TRUNCATES_REMEMBERED_MAX: usize = 1 << 20;

/// All tables of the store, in the order in which `ebb fsck` checks them.
const TABLES: [u8; 47] = [
    NOTICE_TABLE,
    MAP_TABLE,
    INODE_TABLE,
    DIR_ENTRY_TABLE,
    HARD_LINK_TABLE,
    LINK_TAG_TABLE,
    DIRTY_QUEUE_TABLE,
    SESSION_TABLE,
    CLIENT_SESSION_TABLE,
    ENDED_SESSION_TABLE,
    ENDED_SESSION_RING_TABLE,
    REPLY_TABLE,
    HANDLE_TABLE,
    SESSION_HANDLE_TABLE,
    INODE_HANDLE_TABLE,
    OPEN_LEASE_SESSION_TABLE,
    UNLINKED_LEASED_TABLE,
    SESSION_LOCK_TABLE,
    LOCK_TABLE,
    XATTR_TABLE,
    INLINE_DATA_TABLE,
    KEY_OWNER_TABLE,
    KEY_STATE_TABLE,
    NONCE_TABLE,
    UPLOAD_TABLE,
    TOMBSTONE_TABLE,
    TOMBSTONE_AGE_TABLE,
    UNMAPPABLE_KEY_TABLE,
    DIR_RENAME_TABLE,
    NODE_BOOT_TABLE,
    PG_DIRTY_INODE_TABLE,
    ABANDONED_STORE_TABLE,
    DEDUP_WINDOW_TABLE,
    USER_TABLE,
    VOLUME_PATH_TABLE,
    ACCOUNT_TABLE,
    BILL_LINE_TABLE,
    JOB_TABLE,
    PREPARED_TX_TABLE,
    COMMITTED_TX_TABLE,
    MOVED_INODE_TABLE,
    MOVED_HANDLE_TABLE,
    PROVENANCE_TABLE,
    OUTBOX_TABLE,
    LAST_RECEIVED_TABLE,
    SHARD_GROUP_TABLE,
    COUNTER_TABLE,
];

/// A consistency check of the namespace (`ebb fsck`) in progress. Call [`Check::step`] until it
/// returns `false`.
#[derive(Debug, Default)]
pub struct Check {
    table: usize,
    after: Option<Vec<u8>>,
    checked: CheckedCounts,
    /// The value that each counter should have, recounted from the records read so far, by the
    /// counter's number.
    expected_counts: BTreeMap<u8, i64>,
    /// For each counter that allocates ids, the highest id found in use, by the counter's number.
    highest_used_ids: BTreeMap<u8, u64>,
    /// Inodes whose pending truncate has a queued notification for the data nodes. `None`: there
    /// are too many to remember.
    truncate_notices: Option<BTreeSet<InodeId>>,
    has_dir_renames: bool,
    /// The usage (names and bytes) of each volume, recounted from the inodes read so far.
    used: BTreeMap<VolumeId, crate::state::inode_parts::Usage>,
}

/// A callback that receives each inconsistency that the check finds.
type FindingSink<'f> = &'f mut dyn FnMut(Finding);

fn finding(rule: Invariant, what: impl Into<String>, repair: impl Into<Option<Repair>>) -> Finding {
    Finding { rule, what: what.into(), repair: repair.into() }
}

/// Formats a file name or key for a message: quoted, and with non-ASCII bytes escaped.
fn quoted_name(name: &[u8]) -> String {
    format!("'{}'", name.escape_ascii())
}

impl Check {
    /// Begins a check.
    pub fn new() -> Self {
        Self { truncate_notices: Some(BTreeSet::new()), ..Self::default() }
    }

    /// Returns how many records, inodes and names the check has read so far.
    pub fn checked(&self) -> CheckedCounts {
        self.checked
    }

    /// Checks up to a thousand more records, and returns `false` when the check has ended. All
    /// calls must read the same snapshot of the state.
    pub fn step(&mut self, r: Reader<'_>, found: FindingSink<'_>) -> FsResult<bool> {
        let Some(&table) = TABLES.get(self.table) else { return Ok(false) };
        if self.table == 0 && self.after.is_none() {
            self.has_dir_renames = r.pending_dir_renames()? > 0;
            self.report_unknown_tables(r, found);
            if let Err(e) = self.map(r, found) {
                found(finding(Invariant::Readable, e.to_string(), None));
            }
            if let Err(e) = volumes::user_table(r, found) {
                found(finding(Invariant::Readable, e.to_string(), None));
            }
        }
        let from = self.after.take().map(|k| after(&k));
        let page = r.scan_prefix(&[table], from.as_deref(), RECORDS_PER_STEP);
        for (k, v) in &page {
            self.checked.records += 1;
            if let Err(e) = self.check_record(r, k, v, found) {
                let what =
                    format!("table {}, key {}: {e}", char::from(table), quoted_name(&k[1..]));
                found(finding(Invariant::Readable, what, None));
            }
        }
        match page.into_iter().last() {
            Some((k, _)) => self.after = Some(k),
            None => {
                self.table += 1;
                if self.table == TABLES.len() {
                    self.check_counters(r, found)?;
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Finds records outside of the known tables.
    fn report_unknown_tables(&self, r: Reader<'_>, found: FindingSink<'_>) {
        let mut from = Vec::new();
        loop {
            let Some((k, _)) = r.0.scan(&from, &[0xff; 9], 1, false).pop() else { return };
            let table = k.first().copied().unwrap_or_default();
            if k.is_empty() || !TABLES.contains(&table) {
                let what = format!("a record of no table: {}", quoted_name(&k));
                found(finding(Invariant::Readable, what, None));
            }
            if table == 0xff {
                return;
            }
            from = vec![table + 1];
        }
    }

    fn check_record(
        &mut self,
        r: Reader<'_>,
        k: &[u8],
        v: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        match k[0] {
            INODE_TABLE => self.inode(r, k, found),
            DIR_ENTRY_TABLE => self.entry(r, k, v, found),
            HARD_LINK_TABLE
            | LINK_TAG_TABLE
            | DIRTY_QUEUE_TABLE
            | PG_DIRTY_INODE_TABLE
            | KEY_OWNER_TABLE
            | CLIENT_SESSION_TABLE
            | REPLY_TABLE
            | SESSION_HANDLE_TABLE
            | INODE_HANDLE_TABLE
            | NONCE_TABLE
            | DEDUP_WINDOW_TABLE
            | TOMBSTONE_AGE_TABLE
            | NODE_BOOT_TABLE
            | SESSION_LOCK_TABLE
            | LOCK_TABLE
            | XATTR_TABLE
            | INLINE_DATA_TABLE
            | OPEN_LEASE_SESSION_TABLE
            | UNLINKED_LEASED_TABLE
            | JOB_TABLE => {
                if k[0] == JOB_TABLE {
                    self.record_used_id(Counter::NextJob, u64_at(k, 1)?);
                }
                if let Some((rule, what)) = r.derived_record_defect(k, v)? {
                    found(finding(rule, what, Repair::Record(k.to_vec())));
                }
                Ok(())
            }
            ACCOUNT_TABLE => self.account(r, k, found),
            SESSION_TABLE => self.session(r, k, v, found),
            HANDLE_TABLE => self.handle(r, k, v, found),
            KEY_STATE_TABLE => self.key(r, k, found),
            TOMBSTONE_TABLE => self.tombstone(r, k, v, found),
            NOTICE_TABLE => self.check_notice(k, v),
            DIR_RENAME_TABLE => self.check_dir_rename(k, v),
            _ => Ok(()),
        }
    }

    /// Adds a record to the recount of its table, if that table has a counter.
    fn count_record(&mut self, k: &[u8]) {
        let counter = match k[0] {
            INODE_TABLE => Counter::Inodes,
            SESSION_TABLE => Counter::Sessions,
            NOTICE_TABLE => Counter::Notices,
            DIR_RENAME_TABLE => Counter::Moves,
            TOMBSTONE_TABLE => Counter::Tombstones,
            _ => return,
        };
        self.count(counter, 1);
    }

    fn count(&mut self, counter: Counter, by: i64) {
        *self.expected_counts.entry(counter as u8).or_default() += by;
    }

    /// Records an id that is in use, to check later that the counter which allocates such ids is
    /// not below it.
    fn record_used_id(&mut self, counter: Counter, number: u64) {
        let highest = self.highest_used_ids.entry(counter as u8).or_default();
        *highest = number.max(*highest);
    }

    fn check_counters(&self, r: Reader<'_>, found: FindingSink<'_>) -> FsResult<()> {
        for (&number, &highest) in &self.highest_used_ids {
            let Some(counter) = Counter::of(number) else { continue };
            let is = r.counter(counter)?;
            if is < highest {
                let what = format!("{counter:?} is {is}, but {highest} is in use");
                found(finding(Invariant::Numbers, what, Repair::AtLeast(number, highest)));
            }
        }
        let repairs = r.counter(Counter::Repairs)?;
        for counter in RECORD_COUNTERS {
            let is = r.counter(counter)?;
            let right = self.expected_counts.get(&(counter as u8)).copied().unwrap_or_default();
            let by = right.wrapping_sub_unsigned(is);
            if by != 0 {
                let what = format!("{counter:?} is {is}, but should be {right}");
                let repair = Repair::Count { counter: counter as u8, by, repairs };
                found(finding(Invariant::Count, what, repair));
            }
        }
        Ok(())
    }
}
