//! `ebb fsck` of the namespace. Checks every record of a consistent state against the rules that
//! connect the tables ([`ebb_metaplane_protocol::check::Invariant`]), and suggests repairs.
//!
//! A check reads each table once, in order, and looks up the records that each one refers to. So
//! its memory is bounded (I9), whatever the size of the state. A record that can't be read is a
//! finding like any other. Repairs go through the log ([`repair`]), because the state may have
//! changed since.
//!
//! [`NamespaceChecker::check_next_page`] reads a page of records, and passes each to the file for its table: `inodes`
//! (also names and directories), `references` (sessions, handles, keys, the map), `volumes`, or
//! `derived` for records that follow from others.
//!
//! Doesn't compare with S3 (revalidation and listings do that), nor with data nodes.

mod derived;
mod inodes;
mod references;
pub(crate) mod repair;
mod volumes;

use crate::StateReader;
use crate::state::counters::{COUNTERS_RECOUNTED_BY_FSCK, StateCounter};
use crate::state::tables::*;
use ebb_dataplane_protocol::{InodeId, VolumeId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::{Finding, FsckScanCounts, Invariant, Repair};
use std::collections::{BTreeMap, BTreeSet};

/// Number of records that one call of [`NamespaceChecker::check_next_page`] reads.
const RECORDS_PER_STEP: usize = 1_000;
/// Maximum number of inodes with a queued truncate notification for data nodes that a check
/// remembers. With more, the check doesn't verify that each pending truncate has its notification.
const TRACKED_TRUNCATED_INODES_MAX: usize = 1 << 20;

/// All tables of the store, in the order in which `ebb fsck` checks them.
const TABLES_IN_CHECK_ORDER: [u8; 47] = [
    PRIMARY_NOTIFICATION_TABLE,
    CLUSTER_MAP_TABLE,
    INODE_TABLE,
    DIR_ENTRY_TABLE,
    HARD_LINK_TABLE,
    INODE_BY_HARD_LINK_TAG_TABLE,
    DIRTY_QUEUE_TABLE,
    SESSION_TABLE,
    CLIENT_SESSION_TABLE,
    ENDED_SESSION_TABLE,
    ENDED_SESSIONS_BY_USER_TABLE,
    REPLY_TABLE,
    HANDLE_TABLE,
    SESSION_HANDLE_TABLE,
    INODE_HANDLE_TABLE,
    OPEN_LEASE_SESSION_TABLE,
    UNLINKED_OPEN_INODE_TABLE,
    SESSION_LOCK_TABLE,
    LOCK_TABLE,
    XATTR_TABLE,
    INLINE_DATA_TABLE,
    INODE_BY_S3_KEY_TABLE,
    S3_KEY_STATE_TABLE,
    S3_REQUEST_NONCE_TABLE,
    UPLOAD_TABLE,
    TOMBSTONE_TABLE,
    TOMBSTONES_BY_AGE_TABLE,
    UNMAPPABLE_S3_KEY_TABLE,
    DIR_RENAME_TABLE,
    BOOT_ID_BY_NODE_TABLE,
    PG_DIRTY_INODE_TABLE,
    ABANDONED_STORE_TABLE,
    DEDUP_WINDOW_TABLE,
    USER_TABLE,
    VOLUME_PATH_TABLE,
    QUOTA_ACCOUNT_TABLE,
    BILL_LINE_TABLE,
    JOB_TABLE,
    PREPARED_TX_TABLE,
    COMMITTED_TX_TABLE,
    NEW_SHARD_BY_INODE_TABLE,
    NEW_SHARD_BY_HANDLE_TABLE,
    SHARD_MOVES_BY_INODE_TABLE,
    OUTGOING_SHARD_MESSAGE_TABLE,
    LAST_MESSAGE_FROM_SHARD_TABLE,
    RAFT_GROUP_BY_SHARD_TABLE,
    COUNTER_TABLE,
];

/// A consistency check of the namespace (`ebb fsck`) in progress. Call [`NamespaceChecker::check_next_page`] until it
/// returns `false`.
#[derive(Debug, Default)]
pub struct NamespaceChecker {
    current_table_index: usize,
    last_checked_key: Option<Vec<u8>>,
    checked_counts: FsckScanCounts,
    /// The value that each counter should have, recounted from the records read so far, by the
    /// counter's number.
    recounts_by_counter: BTreeMap<u8, i64>,
    /// For each counter that allocates ids, the highest id found in use, by the counter's number.
    highest_used_id_by_counter: BTreeMap<u8, u64>,
    /// Inodes whose pending truncate has a queued notification for the data nodes. `None`: there
    /// are too many to remember.
    inodes_with_truncate_notification: Option<BTreeSet<InodeId>>,
    has_pending_dir_renames: bool,
    /// The usage (names and bytes) of each volume, recounted from the inodes read so far.
    recounted_volume_usage: BTreeMap<VolumeId, crate::state::inode_parts::QuotaUsage>,
}

/// A callback that receives each inconsistency that the check finds.
type FindingSink<'f> = &'f mut dyn FnMut(Finding);

fn new_finding(
    invariant: Invariant,
    what: impl Into<String>,
    repair: impl Into<Option<Repair>>,
) -> Finding {
    Finding { invariant, description: what.into(), repair: repair.into() }
}

/// Formats a file name or key for a message: quoted, and with non-ASCII bytes escaped.
fn quoted_name(name: &[u8]) -> String {
    format!("'{}'", name.escape_ascii())
}

impl NamespaceChecker {
    /// Begins a check.
    pub fn new() -> Self {
        Self { inodes_with_truncate_notification: Some(BTreeSet::new()), ..Self::default() }
    }

    /// Returns how many records, inodes and names the check has read so far.
    pub fn checked_counts(&self) -> FsckScanCounts {
        self.checked_counts
    }

    /// Checks up to a thousand more records, and returns `false` when the check has ended. All
    /// calls must read the same snapshot of the state.
    pub fn check_next_page(
        &mut self,
        r: StateReader<'_>,
        found: FindingSink<'_>,
    ) -> FsResult<bool> {
        let Some(&table) = TABLES_IN_CHECK_ORDER.get(self.current_table_index) else {
            return Ok(false);
        };
        if self.current_table_index == 0 && self.last_checked_key.is_none() {
            self.has_pending_dir_renames = r.pending_dir_rename_count()? > 0;
            self.report_unknown_tables(r, found);
            if let Err(e) = self.check_cluster_map(r, found) {
                found(new_finding(Invariant::Readable, e.to_string(), None));
            }
            if let Err(e) = volumes::check_user_table(r, found) {
                found(new_finding(Invariant::Readable, e.to_string(), None));
            }
        }
        let from = self.last_checked_key.take().map(|k| successor_key(&k));
        let page = r.scan_prefix(&[table], from.as_deref(), RECORDS_PER_STEP);
        for (k, v) in &page {
            self.checked_counts.records += 1;
            if let Err(e) = self.check_record(r, k, v, found) {
                let what =
                    format!("table {}, key {}: {e}", char::from(table), quoted_name(&k[1..]));
                found(new_finding(Invariant::Readable, what, None));
            }
        }
        match page.into_iter().last() {
            Some((k, _)) => self.last_checked_key = Some(k),
            None => {
                self.current_table_index += 1;
                if self.current_table_index == TABLES_IN_CHECK_ORDER.len() {
                    self.check_counters(r, found)?;
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Finds records outside of the known tables.
    fn report_unknown_tables(&self, r: StateReader<'_>, found: FindingSink<'_>) {
        let mut from = Vec::new();
        loop {
            let Some((k, _)) = r.0.scan(&from, &[0xff; 9], 1, false).pop() else { return };
            let table = k.first().copied().unwrap_or_default();
            if k.is_empty() || !TABLES_IN_CHECK_ORDER.contains(&table) {
                let what = format!("a record of no table: {}", quoted_name(&k));
                found(new_finding(Invariant::Readable, what, None));
            }
            if table == 0xff {
                return;
            }
            from = vec![table + 1];
        }
    }

    fn check_record(
        &mut self,
        r: StateReader<'_>,
        k: &[u8],
        v: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        match k[0] {
            INODE_TABLE => self.check_inode_record(r, k, found),
            DIR_ENTRY_TABLE => self.check_dir_entry_record(r, k, v, found),
            HARD_LINK_TABLE
            | INODE_BY_HARD_LINK_TAG_TABLE
            | DIRTY_QUEUE_TABLE
            | PG_DIRTY_INODE_TABLE
            | INODE_BY_S3_KEY_TABLE
            | CLIENT_SESSION_TABLE
            | REPLY_TABLE
            | SESSION_HANDLE_TABLE
            | INODE_HANDLE_TABLE
            | S3_REQUEST_NONCE_TABLE
            | DEDUP_WINDOW_TABLE
            | TOMBSTONES_BY_AGE_TABLE
            | BOOT_ID_BY_NODE_TABLE
            | SESSION_LOCK_TABLE
            | LOCK_TABLE
            | XATTR_TABLE
            | INLINE_DATA_TABLE
            | OPEN_LEASE_SESSION_TABLE
            | UNLINKED_OPEN_INODE_TABLE
            | JOB_TABLE => {
                if k[0] == JOB_TABLE {
                    self.record_used_id(StateCounter::NextJob, u64_at(k, 1)?);
                }
                if let Some((rule, what)) = r.derived_record_defect(k, v)? {
                    found(new_finding(rule, what, Repair::Record(k.to_vec())));
                }
                Ok(())
            }
            QUOTA_ACCOUNT_TABLE => self.check_quota_account_record(r, k, found),
            SESSION_TABLE => self.check_session_record(r, k, v, found),
            HANDLE_TABLE => self.check_handle_record(r, k, v, found),
            S3_KEY_STATE_TABLE => self.check_s3_key_state_record(r, k, found),
            TOMBSTONE_TABLE => self.check_tombstone_record(r, k, v, found),
            PRIMARY_NOTIFICATION_TABLE => self.check_notification_record(k, v),
            DIR_RENAME_TABLE => self.check_dir_rename_record(k, v),
            _ => Ok(()),
        }
    }

    /// Adds a record to the recount of its table, if that table has a counter.
    fn add_record_to_recount(&mut self, k: &[u8]) {
        let counter = match k[0] {
            INODE_TABLE => StateCounter::Inodes,
            SESSION_TABLE => StateCounter::Sessions,
            PRIMARY_NOTIFICATION_TABLE => StateCounter::Notices,
            DIR_RENAME_TABLE => StateCounter::Moves,
            TOMBSTONE_TABLE => StateCounter::Tombstones,
            _ => return,
        };
        self.add_to_recount(counter, 1);
    }

    fn add_to_recount(&mut self, counter: StateCounter, by: i64) {
        *self.recounts_by_counter.entry(counter as u8).or_default() += by;
    }

    /// Records an id that is in use, to check later that the counter which allocates such ids is
    /// not below it.
    fn record_used_id(&mut self, counter: StateCounter, used_id: u64) {
        let highest = self.highest_used_id_by_counter.entry(counter as u8).or_default();
        *highest = used_id.max(*highest);
    }

    fn check_counters(&self, r: StateReader<'_>, found: FindingSink<'_>) -> FsResult<()> {
        for (&number, &highest) in &self.highest_used_id_by_counter {
            let Some(counter) = StateCounter::from_id_if_checked_by_fsck(number) else { continue };
            let is = r.counter(counter)?;
            if is < highest {
                let what = format!("{counter:?} is {is}, but {highest} is in use");
                found(new_finding(Invariant::Numbers, what, Repair::AtLeast(number, highest)));
            }
        }
        let repairs = r.counter(StateCounter::Repairs)?;
        for counter in COUNTERS_RECOUNTED_BY_FSCK {
            let is = r.counter(counter)?;
            let right = self.recounts_by_counter.get(&(counter as u8)).copied().unwrap_or_default();
            let by = right.wrapping_sub_unsigned(is);
            if by != 0 {
                let what = format!("{counter:?} is {is}, but should be {right}");
                let repair = Repair::Count { counter: counter as u8, by, repairs };
                found(new_finding(Invariant::Count, what, repair));
            }
        }
        Ok(())
    }
}
