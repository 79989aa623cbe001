//! `ebb fsck` for the namespace. Checks one snapshot of the state against the rules that connect
//! the tables ([`ebb_metaplane_protocol::check::Invariant`]), and suggests repairs.
//!
//! A check reads each table once, in order, and looks up the records that each record refers to. So
//! the check's memory is bounded (I9), whatever the size of the state. A record that fails to
//! decode is reported like any other defect. Repairs are commands in the Raft log ([`repair`]), and
//! verify the defect again, because the state may have changed since the snapshot.
//!
//! [`NamespaceChecker::check_next_page`] reads a page of records. The records of some tables, such
//! as those for metadata shards and bills, are only counted. It passes the others to one of these
//! modules:
//!
//! - `inodes`: inodes, names and directories.
//! - `references`: sessions, handles, S3 keys and the cluster map.
//! - `volumes`: volumes and their quotas.
//! - `derived`: indexes and queues, whose records follow from other records.
//!
//! The check doesn't compare the namespace with S3, which revalidation and listings do. Nor does it
//! ask the data nodes.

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
use ebb_metaplane_protocol::check::{FsckFinding, FsckScanCounts, Invariant, Repair};
use std::collections::{BTreeMap, BTreeSet};

/// Number of records that one call of [`NamespaceChecker::check_next_page`] reads.
const RECORDS_PER_PAGE: usize = 1_000;
/// Maximum number of truncated inodes that `ebb fsck` keeps in memory. It collects them to verify
/// that each pending truncate has a notification queued for the data nodes. With more inodes than
/// this, that test is skipped.
const TRACKED_TRUNCATED_INODES_MAX: usize = 1 << 20;

/// All tables of the store, in the order in which `ebb fsck` checks them.
const TABLES_IN_CHECK_ORDER: [u8; 52] = [
    PG_PRIMARY_NOTIFICATION_TABLE,
    CLUSTER_MAP_TABLE,
    INODE_TABLE,
    DIR_ENTRY_TABLE,
    HARD_LINK_TABLE,
    INODE_BY_HARD_LINK_TAG_TABLE,
    DIRTY_QUEUE_TABLE,
    ORDER_TABLE,
    SESSION_TABLE,
    SESSION_BY_CLIENT_TABLE,
    ENDED_SESSION_TABLE,
    ENDED_SESSIONS_BY_USER_TABLE,
    RECENT_SESSION_ENDS_TABLE,
    CACHED_REPLY_TABLE,
    HANDLE_TABLE,
    HANDLES_BY_SESSION_TABLE,
    HANDLES_BY_INODE_TABLE,
    SESSIONS_WITH_OPEN_LEASES_TABLE,
    UNLINKED_OPEN_INODE_TABLE,
    LOCKED_INODES_BY_SESSION_TABLE,
    LOCK_TABLE,
    XATTR_TABLE,
    INLINE_DATA_TABLE,
    INODE_BY_S3_KEY_TABLE,
    S3_KEY_STATE_TABLE,
    S3_REQUEST_NONCE_TABLE,
    UPLOAD_TABLE,
    S3_KEY_TOMBSTONE_TABLE,
    TOMBSTONES_BY_AGE_TABLE,
    UNMAPPABLE_S3_KEY_TABLE,
    DIR_RENAME_TABLE,
    NODE_PROCESS_TABLE,
    VOTER_ZONE_TABLE,
    PG_DIRTY_INODE_TABLE,
    ABANDONED_NODE_BY_STORE_ID_TABLE,
    ABANDONED_FILE_PAIR_TABLE,
    WRITE_DEDUP_WINDOW_TABLE,
    USER_TABLE,
    ADDED_BUCKET_TABLE,
    VOLUME_PATH_TABLE,
    QUOTA_ACCOUNT_TABLE,
    BILL_LINE_TABLE,
    JOB_TABLE,
    PREPARED_TX_TABLE,
    COMMITTED_TX_TABLE,
    REDIRECT_SHARD_BY_INODE_TABLE,
    REDIRECT_SHARD_BY_HANDLE_TABLE,
    SHARD_HISTORY_BY_INODE_TABLE,
    OUTGOING_SHARD_MESSAGE_TABLE,
    LAST_MESSAGE_FROM_SHARD_TABLE,
    RAFT_GROUP_BY_SHARD_TABLE,
    COUNTER_TABLE,
];

/// A consistency check of the namespace (`ebb fsck`) in progress. Call
/// [`NamespaceChecker::check_next_page`] until it returns `false`.
#[derive(Debug, Default)]
pub struct NamespaceChecker {
    current_table_index: usize,
    last_checked_key: Option<Vec<u8>>,
    checked_counts: FsckScanCounts,
    /// The checker's own totals, from the records read so far, for the state machine's counters
    /// such as the number of inodes. At the end, each total is compared with the stored counter.
    expected_value_by_counter: BTreeMap<StateCounter, i64>,
    /// For each counter that allocates ids, the highest id found in use.
    highest_used_id_by_counter: BTreeMap<StateCounter, u64>,
    /// The inodes for which the checker has found a queued notification that tells the data nodes
    /// about a truncate. Each inode with a pending truncate must be in this set. `None` if there
    /// are too many to remember.
    inodes_with_queued_truncate: Option<BTreeSet<InodeId>>,
    has_pending_dir_renames: bool,
    /// The usage (names and bytes) of each volume, recounted from the inodes read so far.
    recounted_volume_usage: BTreeMap<VolumeId, crate::state::inode_parts::QuotaUsage>,
}

/// A callback that receives each inconsistency that the check finds.
type FindingSink<'f> = &'f mut dyn FnMut(FsckFinding);

fn new_finding(
    invariant: Invariant,
    what: impl Into<String>,
    repair: impl Into<Option<Repair>>,
) -> FsckFinding {
    FsckFinding { invariant, description: what.into(), repair: repair.into() }
}

/// Formats a file name or key for a message: quoted, and with non-ASCII bytes escaped.
fn quoted_name(name: &[u8]) -> String {
    format!("'{}'", name.escape_ascii())
}

impl NamespaceChecker {
    /// Begins a check.
    pub fn new() -> Self {
        Self { inodes_with_queued_truncate: Some(BTreeSet::new()), ..Self::default() }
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
        let page = r.scan_prefix(&[table], from.as_deref(), RECORDS_PER_PAGE);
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
            | ORDER_TABLE
            | PG_DIRTY_INODE_TABLE
            | INODE_BY_S3_KEY_TABLE
            | SESSION_BY_CLIENT_TABLE
            | CACHED_REPLY_TABLE
            | HANDLES_BY_SESSION_TABLE
            | HANDLES_BY_INODE_TABLE
            | S3_REQUEST_NONCE_TABLE
            | WRITE_DEDUP_WINDOW_TABLE
            | TOMBSTONES_BY_AGE_TABLE
            | NODE_PROCESS_TABLE
            | LOCKED_INODES_BY_SESSION_TABLE
            | LOCK_TABLE
            | XATTR_TABLE
            | INLINE_DATA_TABLE
            | SESSIONS_WITH_OPEN_LEASES_TABLE
            | UNLINKED_OPEN_INODE_TABLE
            | JOB_TABLE => {
                if k[0] == JOB_TABLE {
                    self.record_used_id(StateCounter::NextJob, u64_at(k, 1)?);
                }
                if let Some((rule, what)) = r.find_defect_in_derived_record(k, v)? {
                    found(new_finding(rule, what, Repair::Record(k.to_vec())));
                }
                Ok(())
            }
            QUOTA_ACCOUNT_TABLE => self.check_quota_account_record(r, k, found),
            SESSION_TABLE => self.check_session_record(r, k, v, found),
            HANDLE_TABLE => self.check_handle_record(r, k, v, found),
            S3_KEY_STATE_TABLE => self.check_s3_key_state_record(r, k, found),
            S3_KEY_TOMBSTONE_TABLE => self.check_tombstone_record(r, k, v, found),
            PG_PRIMARY_NOTIFICATION_TABLE => self.check_notification_record(k, v),
            DIR_RENAME_TABLE => self.check_dir_rename_record(k, v),
            _ => Ok(()),
        }
    }

    fn add_to_expected_counter_value(&mut self, counter: StateCounter, by: i64) {
        *self.expected_value_by_counter.entry(counter).or_default() += by;
    }

    /// Notes that `used_id`, which `counter` has allocated, is in use. At the end, the check
    /// verifies that the counter is at least as high as the highest such id. Otherwise an id could
    /// be allocated twice.
    fn record_used_id(&mut self, counter: StateCounter, used_id: u64) {
        let highest = self.highest_used_id_by_counter.entry(counter).or_default();
        *highest = used_id.max(*highest);
    }

    fn check_counters(&self, r: StateReader<'_>, found: FindingSink<'_>) -> FsResult<()> {
        for (&counter, &highest) in &self.highest_used_id_by_counter {
            let stored_value = r.counter(counter)?;
            if stored_value < highest {
                let what = format!("{counter:?} is {stored_value}, but {highest} is in use");
                let repair = Repair::AtLeast(counter as u8, highest);
                found(new_finding(Invariant::Numbers, what, repair));
            }
        }
        let repairs = r.counter(StateCounter::Repairs)?;
        for counter in COUNTERS_RECOUNTED_BY_FSCK {
            let stored_value = r.counter(counter)?;
            let right = self.expected_value_by_counter.get(&counter).copied().unwrap_or_default();
            let by = right.wrapping_sub_unsigned(stored_value);
            if by != 0 {
                let what = format!("{counter:?} is {stored_value}, but should be {right}");
                let repair = Repair::Count { counter: counter as u8, by, repairs };
                found(new_finding(Invariant::Count, what, repair));
            }
        }
        Ok(())
    }
}
