//! `ebb fsck` of the namespace. Checks every record of a consistent state against the rules that
//! connect the tables ([`ebb_metaplane_protocol::check::Rule`]), and suggests repairs.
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
use crate::state::counters::{COUNTED, Counter};
use crate::state::tables::*;
use ebb_dataplane_protocol::{InodeId, VolumeId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::{Checked, Finding, Repair, Rule};
use std::collections::{BTreeMap, BTreeSet};

/// Records read in one step.
const PAGE: usize = 1_000;
/// Maximum number of inodes with a truncate notice that a check remembers. With more, the rule
/// about pending truncates isn't checked.
const TRUNCATES_REMEMBERED_MAX: usize = 1 << 20;

/// Tables, in the order of the check.
const TABLES: [u8; 47] = [
    NOTICE,
    MAP,
    INODE,
    ENTRY,
    LINK,
    JOIN,
    DIRTY,
    SESSION,
    CLIENT,
    ENDED,
    ENDED_SLOT,
    REPLY,
    HANDLE,
    SESSION_HANDLE,
    OPEN,
    OPEN_LEASE_SESSION,
    LINGERING,
    SESSION_LOCK,
    LOCK,
    XATTR,
    INLINE_DATA,
    OWNER,
    KEY,
    ATTEMPT,
    UPLOAD,
    TOMBSTONE,
    TOMBSTONE_AGE,
    UNMAPPABLE,
    MOVE,
    NODE_BOOT,
    HELD,
    ABANDONED,
    WINDOW,
    USER_TABLE,
    VOLUME_PATH,
    ACCOUNT,
    LINE,
    JOB,
    PREPARED,
    COMMITTED,
    GONE,
    GONE_HANDLE,
    PROVENANCE,
    OUTBOX,
    TAKEN,
    FOUNDED,
    META,
];

/// A running check: call [`Check::step`] until it returns `false`.
#[derive(Debug, Default)]
pub struct Check {
    table: usize,
    after: Option<Vec<u8>>,
    checked: Checked,
    /// The right values of the counters.
    counts: BTreeMap<u8, i64>,
    /// The highest number in use for each counter of new numbers.
    numbers: BTreeMap<u8, u64>,
    /// Inodes that have a notice of a pending truncate; `None`: too many to remember.
    truncate_notices: Option<BTreeSet<InodeId>>,
    moves: bool,
    /// The right sums of each volume.
    used: BTreeMap<VolumeId, crate::state::inode_parts::Usage>,
}

/// Receives the findings.
type Found<'f> = &'f mut dyn FnMut(Finding);

fn finding(rule: Rule, what: impl Into<String>, repair: impl Into<Option<Repair>>) -> Finding {
    Finding { rule, what: what.into(), repair: repair.into() }
}

/// A name as text.
fn shown(name: &[u8]) -> String {
    format!("'{}'", name.escape_ascii())
}

impl Check {
    /// Begins a check.
    pub fn new() -> Self {
        Self { truncate_notices: Some(BTreeSet::new()), ..Self::default() }
    }

    /// Counts of what was read so far.
    pub fn checked(&self) -> Checked {
        self.checked
    }

    /// Checks up to a thousand more records, of the same state. `false`: the check has ended.
    pub fn step(&mut self, r: Reader<'_>, found: Found<'_>) -> FsResult<bool> {
        let Some(&table) = TABLES.get(self.table) else { return Ok(false) };
        if self.table == 0 && self.after.is_none() {
            self.moves = r.pending_moves()? > 0;
            self.unknown_tables(r, found);
            if let Err(e) = self.map(r, found) {
                found(finding(Rule::Readable, e.to_string(), None));
            }
            if let Err(e) = volumes::user_table(r, found) {
                found(finding(Rule::Readable, e.to_string(), None));
            }
        }
        let from = self.after.take().map(|k| after(&k));
        let page = r.scan_prefix(&[table], from.as_deref(), PAGE);
        for (k, v) in &page {
            self.checked.records += 1;
            if let Err(e) = self.record(r, k, v, found) {
                let what = format!("table {}, key {}: {e}", char::from(table), shown(&k[1..]));
                found(finding(Rule::Readable, what, None));
            }
        }
        match page.into_iter().last() {
            Some((k, _)) => self.after = Some(k),
            None => {
                self.table += 1;
                if self.table == TABLES.len() {
                    self.numbers_and_counts(r, found)?;
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Finds records outside of the known tables.
    fn unknown_tables(&self, r: Reader<'_>, found: Found<'_>) {
        let mut from = Vec::new();
        loop {
            let Some((k, _)) = r.0.scan(&from, &[0xff; 9], 1, false).pop() else { return };
            let table = k.first().copied().unwrap_or_default();
            if k.is_empty() || !TABLES.contains(&table) {
                let what = format!("a record of no table: {}", shown(&k));
                found(finding(Rule::Readable, what, None));
            }
            if table == 0xff {
                return;
            }
            from = vec![table + 1];
        }
    }

    fn record(&mut self, r: Reader<'_>, k: &[u8], v: &[u8], found: Found<'_>) -> FsResult<()> {
        match k[0] {
            INODE => self.inode(r, k, found),
            ENTRY => self.entry(r, k, v, found),
            LINK | JOIN | DIRTY | HELD | OWNER | CLIENT | REPLY | SESSION_HANDLE | OPEN
            | ATTEMPT | WINDOW | TOMBSTONE_AGE | NODE_BOOT | SESSION_LOCK | LOCK | XATTR
            | INLINE_DATA | OPEN_LEASE_SESSION | LINGERING | JOB => {
                if k[0] == JOB {
                    self.given(Counter::NextJob, u64_at(k, 1)?);
                }
                if let Some((rule, what)) = r.stale(k, v)? {
                    found(finding(rule, what, Repair::Record(k.to_vec())));
                }
                Ok(())
            }
            ACCOUNT => self.account(r, k, found),
            SESSION => self.session(r, k, v, found),
            HANDLE => self.handle(r, k, v, found),
            KEY => self.key(r, k, found),
            TOMBSTONE => self.tombstone(r, k, v, found),
            NOTICE => self.notice(k, v),
            MOVE => self.walk(k, v),
            _ => Ok(()),
        }
    }

    /// Counts a record, if there is a counter for its table.
    fn counted(&mut self, k: &[u8]) {
        let counter = match k[0] {
            INODE => Counter::Inodes,
            SESSION => Counter::Sessions,
            NOTICE => Counter::Notices,
            MOVE => Counter::Moves,
            TOMBSTONE => Counter::Tombstones,
            _ => return,
        };
        self.count(counter, 1);
    }

    fn count(&mut self, counter: Counter, by: i64) {
        *self.counts.entry(counter as u8).or_default() += by;
    }

    /// Notes a number that is in use.
    fn given(&mut self, counter: Counter, number: u64) {
        let highest = self.numbers.entry(counter as u8).or_default();
        *highest = number.max(*highest);
    }

    fn numbers_and_counts(&self, r: Reader<'_>, found: Found<'_>) -> FsResult<()> {
        for (&number, &highest) in &self.numbers {
            let Some(counter) = Counter::of(number) else { continue };
            let is = r.counter(counter)?;
            if is < highest {
                let what = format!("{counter:?} is {is}, but {highest} is in use");
                found(finding(Rule::Numbers, what, Repair::AtLeast(number, highest)));
            }
        }
        let repairs = r.counter(Counter::Repairs)?;
        for counter in COUNTED {
            let is = r.counter(counter)?;
            let right = self.counts.get(&(counter as u8)).copied().unwrap_or_default();
            let by = right.wrapping_sub_unsigned(is);
            if by != 0 {
                let what = format!("{counter:?} is {is}, but should be {right}");
                let repair = Repair::Count { counter: counter as u8, by, repairs };
                found(finding(Rule::Count, what, repair));
            }
        }
        Ok(())
    }
}
