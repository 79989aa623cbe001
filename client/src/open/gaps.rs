//! Keeps a failed write from leaving zeros that look like data (docs/change/PROTOCOL.md, R291).
//!
//! Writes are stored out of order, so a later one can succeed above one that has failed. The file
//! is then cut where its good data ends, and a download that resumes by size is right. If that
//! would cut confirmed bytes, or those of another client, the failed range becomes a *gap*. An
//! extended attribute names it, and reads of it fail on all clients until it is written again. A
//! stuck write is a gap, too, until it is stored: the mount may end before that.

use crate::Result;
use crate::base::error::ClientError;
use crate::open::append::AppendLock;
use crate::open::inode::{InodeState, OpenInode};
use ebb_metaplane_protocol::attr::{Attr, SetAttr};
use ebb_metaplane_protocol::xattr::{GAPS_XATTR, SetXattrCondition, format_gaps, parse_gaps};
use ebb_metaplane_protocol::{FsError, Op, Query};
use ebb_rpc::awake::{Instant, timeout_excluding_stalls};
use rangemap::RangeSet;
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of gaps in one file. Beyond it, the last gaps become one.
const GAPS_PER_FILE_MAX: usize = 16;
/// Maximum number of separate ranges in each set of [`FailedWrites`]. Beyond it, failed ranges
/// become one, and stored ranges are forgotten.
const UNSETTLED_RANGES_MAX: usize = 1_024;

/// What one open inode knows of its failed writes.
#[derive(Default)]
pub(crate) struct FailedWrites {
    /// The file is never cut below this size, which a sync, a close or a truncate has confirmed.
    confirmed_size: u64,
    /// Below this offset, a failed write leaves the bytes that the file had at its open.
    pub(crate) old_data_end: u64,
    /// The ranges that were stored since the open. A failed write leaves their bytes, too.
    stored: RangeSet<u64>,
    /// The ranges that have failed, and are neither cut nor named as gaps yet.
    failed: RangeSet<u64>,
    /// The ranges of stuck writes that aren't named as gaps yet.
    stuck: RangeSet<u64>,
    may_have_filled_gap: bool,
}

impl FailedWrites {
    pub(crate) fn new(size: u64) -> Self {
        Self { confirmed_size: size, old_data_end: size, ..Self::default() }
    }

    fn is_settled(&self) -> bool {
        self.failed.is_empty() && !self.may_have_filled_gap
    }

    /// The offset below which the file certainly has no byte that a failed write leaves as a zero.
    pub(crate) fn data_end(&self) -> u64 {
        self.stored.get(&self.old_data_end).map_or(self.old_data_end, |range| range.end)
    }

    /// Whether this client has written each byte of `range`, or has tried to.
    fn is_own(&self, range: &Range<u64>) -> bool {
        self.stored.gaps(range).all(|rest| self.failed.gaps(&rest).next().is_none())
    }

    /// Returns the file's gaps, given those that the leader has `named`.
    fn gaps(&self, named: &RangeSet<u64>) -> RangeSet<u64> {
        let lacking = self.failed.iter().chain(self.stuck.iter());
        let new = lacking.map(|range| range.start.max(self.old_data_end)..range.end);
        let mut gaps = named.clone();
        gaps.extend(new.filter(|range| !range.is_empty()));
        self.stored.iter().for_each(|range| gaps.remove(range.clone()));
        gaps
    }
}

/// Joins the last ranges, so that at most `count` remain.
fn join_beyond(ranges: &mut RangeSet<u64>, count: usize) {
    if let (Some(first), Some(last)) = (ranges.iter().nth(count - 1), ranges.last()) {
        ranges.insert(first.start..last.end);
    }
}

impl InodeState {
    pub(crate) fn record_failed_range(&mut self, range: Range<u64>) {
        self.failed_writes.stuck.remove(range.clone());
        // A file without a name is seen by no other program.
        if self.last_known_attr().nlink > 0 {
            self.failed_writes.failed.insert(range);
            join_beyond(&mut self.failed_writes.failed, UNSETTLED_RANGES_MAX);
        }
    }

    pub(crate) fn record_stuck_range(&mut self, range: Range<u64>) {
        if self.last_known_attr().nlink > 0 {
            self.failed_writes.stuck.insert(range);
            join_beyond(&mut self.failed_writes.stuck, UNSETTLED_RANGES_MAX);
        }
    }

    pub(crate) fn record_stored_range(&mut self, range: Range<u64>) {
        let (has_gaps, writes) = (self.last_known_attr().has_gaps, &mut self.failed_writes);
        if writes.stored.len() >= UNSETTLED_RANGES_MAX && !writes.may_have_filled_gap {
            writes.stored.clear();
        }
        writes.failed.remove(range.clone());
        writes.stuck.remove(range.clone());
        writes.stored.insert(range);
        writes.may_have_filled_gap |= has_gaps;
    }

    /// Records that a sync or a close has confirmed the file up to `size`.
    pub(crate) fn record_confirmed_size(&mut self, size: u64) {
        self.failed_writes.confirmed_size = self.failed_writes.confirmed_size.max(size);
    }

    /// Records that a close has sent the whole file through the queue.
    pub(crate) fn record_queued_content(&mut self) {
        let size = self.last_known_attr().size;
        self.record_confirmed_size(size);
        self.failed_writes.old_data_end = size;
    }

    pub(crate) fn record_truncate(&mut self, size: u64) {
        let writes = &mut self.failed_writes;
        (writes.confirmed_size, writes.old_data_end) = (size, writes.old_data_end.min(size));
        writes.stored.remove(size..u64::MAX);
        writes.failed.remove(size..u64::MAX);
    }
}

impl OpenInode {
    /// Fails if `range` has a part of a gap.
    pub(crate) async fn check_for_gap(self: &Arc<Self>, range: Range<u64>) -> Result<()> {
        let is_whole = {
            let state = self.state();
            !state.last_known_attr().has_gaps && state.failed_writes.is_settled()
        };
        if is_whole { Ok(()) } else { Box::pin(self.check_named_gaps(range)).await }
    }

    async fn check_named_gaps(self: &Arc<Self>, range: Range<u64>) -> Result<()> {
        // This client's own writes may fill a gap.
        self.store_writes_and_commit().await?;
        let range = range.start..range.end.min(self.state().size());
        if range.is_empty() || !self.fetch_gaps().await?.overlaps(&range) {
            return Ok(());
        }
        let why = "a write to these bytes has failed: write them again. The attribute user.ebb.gaps \
            names all such bytes";
        let (inode, Range { start, end }) = (self.id.0, range);
        Err(ClientError::Data { what: "read", inode, start, end, why: why.into() })
    }

    async fn fetch_gaps(&self) -> Result<RangeSet<u64>> {
        let xattrs = self.fs_state.cluster.query(Query::Xattrs(self.id)).await?.into_xattrs()?;
        let value = xattrs.iter().find(|(name, _)| name == GAPS_XATTR);
        Ok(value.map(|(_, value)| parse_gaps(value).collect()).unwrap_or_default())
    }

    /// Cuts the ranges that have failed, or names them as gaps. Also ends the gaps that were
    /// filled.
    /// Fails if the leader hasn't answered by `deadline`.
    pub(crate) async fn settle_failed_writes(self: &Arc<Self>, deadline: Instant) -> Result<()> {
        let has_work = |state: &InodeState| !state.failed_writes.is_settled() && !state.is_stale;
        if has_work(&self.state()) {
            Box::pin(self.cut_or_name_failed_ranges(deadline)).await
        } else {
            Ok(())
        }
    }

    async fn cut_or_name_failed_ranges(self: &Arc<Self>, deadline: Instant) -> Result<()> {
        let paused = self.pause_writes_and_commits().await?;
        if self.state().failed_writes.is_settled() {
            return Ok(());
        }
        // This request comes first, so that all callers which wait for each other fail together.
        let silent = |_| ClientError::Metadata("no reply after a failed write".into());
        let named = timeout_excluding_stalls(deadline.time_remaining(), self.fetch_gaps());
        let named = named.await.map_err(silent)??;
        let lowest_failed = self.state().failed_writes.failed.first().map(|range| range.start);
        if let Some(lowest_failed) = lowest_failed {
            self.commit_size_and_attrs_locked(deadline).await?;
            let size = lowest_failed.max(self.state().failed_writes.confirmed_size);
            let is_too_long = size < self.state().last_known_attr().size;
            if is_too_long && self.lock_as_only_writer_from(size).await {
                let set = SetAttr { size: Some(size), ..SetAttr::default() };
                let _own = self.expect_etag_from_truncate(size);
                let cut = self.change_without_syscall(Op::SetAttr { inode: self.id, set });
                paused.record_success(&cut.await?, &set);
            }
            // The kernel's pages have bytes that the file lacks.
            self.state().refresh_state.is_cached_data_outdated = true;
        }
        self.update_gaps(named).await?;
        self.state().failed_writes.failed.clear();
        Ok(())
    }

    /// Names the stuck writes as gaps, unless another task is busy with this file at the leader.
    pub(crate) async fn name_stuck_ranges(&self) -> Result<()> {
        let has_work = !self.state().failed_writes.stuck.is_empty();
        match self.commit_lock.try_lock() {
            Ok(_alone) if has_work => self.update_gaps(self.fetch_gaps().await?).await,
            _ => Ok(()),
        }
    }

    /// Replaces the `named` gaps by the present ones. The caller holds `commit_lock`.
    async fn update_gaps(&self, named: RangeSet<u64>) -> Result<()> {
        let mut gaps = {
            let state = self.state();
            let mut gaps = state.failed_writes.gaps(&named);
            gaps.remove(state.size()..u64::MAX);
            gaps
        };
        let exact = gaps.clone();
        join_beyond(&mut gaps, GAPS_PER_FILE_MAX);
        if gaps != named {
            let (name, how) = (GAPS_XATTR.to_vec(), SetXattrCondition::Any);
            let value = (!gaps.is_empty()).then(|| format_gaps(gaps.into_iter()));
            let op = Op::SetXattr { inode: self.id, name, value, how };
            match self.change_without_syscall(op).await {
                Ok(attr) => self.state().update_attr(&attr),
                Err(ClientError::Fs(FsError::NoAttribute)) => {}
                Err(error) => return Err(error),
            }
        }
        // Other writes may have got stuck or been stored meanwhile.
        let writes = &mut self.state().failed_writes;
        let known = exact.iter().chain(writes.stored.iter()).cloned();
        for range in known.chain(Some(0..writes.old_data_end)).filter(|range| !range.is_empty()) {
            writes.stuck.remove(range);
        }
        writes.may_have_filled_gap = exact.iter().any(|gap| writes.stored.overlaps(gap));
        Ok(())
    }

    /// Takes the append lock, which keeps new writers away. Returns whether that has worked, and
    /// the bytes from `start` on are not those of another client. The maintenance task releases the
    /// lock.
    async fn lock_as_only_writer_from(&self, start: u64) -> bool {
        let deadline = self.fs_state.cluster.new_call_deadline();
        let Ok((opened, epoch)) = self.request_append_lock(deadline).await else { return false };
        let is_same_file = self.apply_open_reply(&opened, epoch).is_ok();
        let mut state = self.state();
        state.place.replace_append_lock(Some(AppendLock::from_open_reply(epoch, true)));
        // A flush that finds unreported writes looks like a change of another client.
        let is_own = !state.refresh_state.has_seen_remote_change
            || start < state.size() && state.failed_writes.is_own(&(start..state.size()));
        is_same_file && !opened.has_other_writers && is_own
    }

    /// Sends `op` in a task of its own. It is no effect of the current system call, so a signal
    /// must not cancel it, and a takeover must not take it for that call's change (R133).
    async fn change_without_syscall(&self, op: Op) -> Result<Attr> {
        let cluster = Arc::clone(&self.fs_state.cluster);
        let task =
            self.fs_state.runtime.spawn(async move { cluster.mutate_metadata(op, None).await });
        let (reply, _) = task.await.map_err(|e| ClientError::Metadata(e.to_string()))??;
        Ok(reply.into_attr()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_gaps_fit_into_the_attribute_and_none_is_forgotten() {
        let all = RangeSet::from_iter((1..=100).map(|n| (n << 35)..(n << 35) + 1));
        let mut gaps = all.clone();
        join_beyond(&mut gaps, GAPS_PER_FILE_MAX);
        assert_eq!(gaps.len(), GAPS_PER_FILE_MAX);
        assert!(all.iter().all(|gap| gaps.contains(&gap.start)));
        let value = format_gaps(gaps.iter().cloned());
        assert_eq!((RangeSet::from_iter(parse_gaps(&value)), value.len() < 700), (gaps, true));
        assert_eq!(Vec::from_iter(parse_gaps(b"9-3 x 5-5 1-2 \xff- 7-9")), [1..2, 7..9]);
    }
}
