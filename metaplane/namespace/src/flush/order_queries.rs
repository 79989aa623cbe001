//! Reads the records of `order.rs`: which changes the bucket lacks, and which of them come first
//! (PROTOCOL R280 to R282).

use super::order::{
    ChangeId, QUEUE_DELAY_NS, Rank, RemovalSpans, UnstoredChange, queue_prefix, removal_spans_key,
};
use crate::StateReader;
use crate::bucket::key_state::S3ObjectMutation;
use crate::nodes::abandon::SmallFileBytes;
use crate::state::tables::*;
use ebb_dataplane_protocol::{InodeId, codec};
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use std::collections::BTreeMap;

/// Number of records that [`StateReader::queued_changes`] reads at once.
const CHANGES_PER_SCAN: usize = 16;

impl StateReader<'_> {
    /// Returns a change, unless the bucket has it, or it has no order.
    pub fn unstored_change(&self, id: &ChangeId) -> FsResult<Option<UnstoredChange>> {
        let decode = |v: Vec<u8>| codec::decode(&v).map_err(|_| corrupt_record_error("change"));
        self.0.get(&id.record_key()).map(decode).transpose()
    }

    pub(crate) fn unstored_delete(&self, s3_key: &str) -> FsResult<Option<UnstoredChange>> {
        self.unstored_change(&ChangeId::Delete(s3_key.to_owned()))
    }

    /// Returns a scope's changes of one rank, oldest first, each with its `first`.
    pub fn queued_changes(
        &self,
        scope: &str,
        rank: Rank,
    ) -> impl Iterator<Item = FsResult<(UnixNanos, ChangeId)>> + '_ {
        self.queued_changes_since(scope, rank, UnixNanos(i64::MIN))
    }

    fn queued_changes_since(
        &self,
        scope: &str,
        rank: Rank,
        since: UnixNanos,
    ) -> impl Iterator<Item = FsResult<(UnixNanos, ChangeId)>> + '_ {
        let mut from = queue_prefix(scope, rank);
        let (store, offset, end) = (self.0, from.len(), prefix_upper_bound(&from));
        from.extend(time_to_sortable_bytes(since));
        let pages = std::iter::from_fn(move || {
            let page = store.scan(&from, &end, CHANGES_PER_SCAN, false);
            from = successor_key(&page.last()?.0);
            Some(page)
        });
        pages.flatten().map(move |(k, _)| {
            Ok((decode_sortable_time(&k, offset)?, ChangeId::from_bytes(&k[offset + 8..])?))
        })
    }

    /// Returns the earliest `first` of a scope's changes above `rank`.
    pub(super) fn oldest_above(&self, scope: &str, rank: Rank) -> FsResult<Option<UnixNanos>> {
        let higher = Rank::ALL.into_iter().filter(|other| *other > rank);
        let oldest = higher.filter_map(|rank| self.queued_changes(scope, rank).next());
        Ok(oldest.collect::<FsResult<Vec<_>>>()?.into_iter().map(|(first, _)| first).min())
    }

    pub(super) fn removal_spans(&self, scope: &str) -> FsResult<RemovalSpans> {
        let Some(record) = self.0.get(&removal_spans_key(scope)) else { return Ok(Vec::new()) };
        codec::decode(&record).map_err(|_| corrupt_record_error("removal span"))
    }

    /// Returns a change's *horizon*: it waits for the lower ranks that began by this time.
    pub fn horizon_of(&self, change: &UnstoredChange) -> FsResult<UnixNanos> {
        let spans = self.removal_spans(&change.scope)?;
        let span = spans.iter().find(|(start, end)| (start..=end).contains(&&change.last));
        Ok(UnixNanos(span.map_or(change.last, |(_, end)| *end).0 + QUEUE_DELAY_NS))
    }

    /// Whether a directory above the file was renamed, and its walk has not reached the file.
    pub fn has_outdated_key(&self, inode: InodeId, change: &UnstoredChange) -> FsResult<bool> {
        Ok(self.pending_dir_rename_count()? > 0
            && self.s3_key_of_inode_id(inode)?.is_some_and(|key| key != change.s3_key))
    }

    /// Whether a file of rank 2 has its object in another scope. There nothing would keep that
    /// object's key while the file waits, so its bytes could end up without any name.
    pub fn has_left_its_scope(&self, inode: InodeId, change: &UnstoredChange) -> FsResult<bool> {
        let file = self.inode(inode)?;
        let object = file.layout.backing_object.as_ref().filter(|_| !file.is_spilled());
        let Some(object) = object.filter(|_| change.rank == Rank::Placed) else { return Ok(false) };
        Ok(self.scope_of_key(&object.key)? != change.scope)
    }

    /// Whether a file may have to wait after all, because it has changed since the leader checked
    /// its order at the command `checked_at` (R280).
    pub(super) fn has_lost_its_turn(
        &self,
        inode: InodeId,
        checked_at: u64,
        now: UnixNanos,
    ) -> FsResult<bool> {
        let change = self.unstored_change(&ChangeId::Store(inode))?;
        let Some(change) = change.filter(|change| change.rank > Rank::New) else {
            return Ok(false);
        };
        if change.last_sequence <= checked_at {
            return self.has_outdated_key(inode, &change);
        }
        // A busy file changes during each attempt. It may go if nothing could come before it.
        let has_changes = |rank| self.queued_changes(&change.scope, rank).next().is_some();
        Ok(!change.is_busy(now) || change.rank.lower().any(has_changes))
    }

    /// Whether the delete at `s3_key` has no order. That is so in a write-through directory, and
    /// if a file has taken the place of a directory on the key's path, or the reverse. Some stores
    /// refuse the new name until the old one is gone.
    pub fn is_delete_unordered(&self, s3_key: &str) -> FsResult<bool> {
        let Some((mut dir, path)) = self.top_dir_and_path_of_key(s3_key)? else { return Ok(true) };
        for part in path.split_inclusive('/') {
            let id = self.lookup_raw_dir_entry(dir, part.trim_end_matches('/').as_bytes())?;
            match id.map(|id| self.find_inode(id)).transpose()?.flatten() {
                Some(n) if n.is_dir() != part.ends_with('/') => return Ok(true),
                Some(n) if n.is_dir() => dir = n.id,
                _ => break,
            }
        }
        self.are_entries_write_through(dir)
    }

    /// Returns, for each scope, the earliest `first` of those `files` that would lose data.
    fn first_losses(
        &self,
        files: &[InodeId],
        small_file_bytes: SmallFileBytes,
    ) -> FsResult<BTreeMap<String, UnixNanos>> {
        let mut first_by_scope = BTreeMap::new();
        for &inode in files {
            if let Some(file) = self.unstored_change(&ChangeId::Store(inode))?
                && self.preview_file_data_loss(inode, small_file_bytes)?.is_some()
            {
                let first = first_by_scope.entry(file.scope).or_insert(file.first);
                *first = file.first.min(*first);
            }
        }
        Ok(first_by_scope)
    }

    /// A new file of the same name needs the object's etag for its upload.
    fn can_take_delete_back(&self, s3_key: &str) -> FsResult<bool> {
        Ok(self.can_forget_s3_object(s3_key)? && !self.is_s3_key_needed_by_inode(s3_key)?)
    }

    /// Whether another request for the key is running, after which its delete can be taken back. A
    /// request in doubt doesn't count, because the bucket may never answer again (R258).
    fn is_delete_delayed(&self, s3_key: &str) -> FsResult<bool> {
        let request = self.stored_s3_key_state(s3_key)?.and_then(|state| state.in_flight_request);
        Ok(request.is_some_and(|r| !r.is_outcome_unknown && r.mutation != S3ObjectMutation::Delete))
    }

    /// Returns the keys whose deletes must be taken back before these files are given up (R283).
    pub fn deletes_waiting_for(
        &self,
        files: &[InodeId],
        small_file_bytes: SmallFileBytes,
    ) -> FsResult<Vec<String>> {
        let mut keys = Vec::new();
        for (scope, first) in self.first_losses(files, small_file_bytes)? {
            for queued in self.queued_changes(&scope, Rank::Delete) {
                let Some(delete) = self.unstored_change(&queued?.1)? else { continue };
                if self.horizon_of(&delete)? >= first
                    && self.can_take_delete_back(&delete.s3_key)?
                {
                    keys.push(delete.s3_key);
                }
            }
        }
        Ok(keys)
    }

    /// Whether a delete has come that the leader may have missed in [`Self::deletes_waiting_for`].
    /// Reads no delete from before these files, because there may be millions.
    pub fn has_delete_after(
        &self,
        files: &[InodeId],
        small_file_bytes: SmallFileBytes,
    ) -> FsResult<bool> {
        for (scope, first) in self.first_losses(files, small_file_bytes)? {
            for queued in self.queued_changes_since(&scope, Rank::Delete, first) {
                if let (_, ChangeId::Delete(s3_key)) = queued?
                    && (self.can_take_delete_back(&s3_key)? || self.is_delete_delayed(&s3_key)?)
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether a record of [`ORDER_TABLE`] describes no pending change, for `ebb fsck`.
    pub(crate) fn is_order_record_stale(&self, k: &[u8]) -> FsResult<bool> {
        let rest = k.get(2..).unwrap_or_default();
        let id = ChangeId::from_bytes(match k.get(1) {
            Some(b'c') => rest,
            Some(b'q') => {
                let scope_bytes = rest.iter().position(|byte| *byte == 0).unwrap_or(rest.len());
                rest.get(scope_bytes + 10..).unwrap_or_default()
            }
            _ => {
                return Ok(self.oldest_above(&String::from_utf8_lossy(rest), Rank::New)?.is_none());
            }
        })?;
        let Some(change) = self.unstored_change(&id)? else { return Ok(true) };
        let is_pending = match &id {
            ChangeId::Store(inode) => self.dirty_inode(*inode)?.is_some(),
            ChangeId::Walk(n) => self.0.get(&key(DIR_RENAME_TABLE, &[&be_bytes(*n)])).is_some(),
            ChangeId::Delete(s3_key) => self.is_s3_object_delete_pending(s3_key)?,
        };
        let place = change.queue_key(&id);
        Ok(!is_pending || self.0.get(&place).is_none() || k[1] == b'q' && k != place)
    }
}
