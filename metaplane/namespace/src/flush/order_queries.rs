//! Reads the records of `order.rs`: which changes the bucket lacks, and which of them come first
//! (PROTOCOL R280 to R282).

use super::order::{
    ChangeId, CloseOrder, QUEUE_DELAY_NS, Rank, RemovalSpans, SMALL_FILE_BYTES_MAX, UnstoredChange,
    queue_prefix, removal_spans_key,
};
use crate::StateReader;
use crate::bucket::key_state::S3ObjectMutation;
use crate::nodes::abandon::SmallFileBytes;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use std::collections::{BTreeMap, BTreeSet};

/// Number of records that [`StateReader::queued_changes`] reads at once.
const CHANGES_PER_SCAN: usize = 16;
/// Length of the end of a file's entry among the files by key: two numbers, and its change.
const BY_KEY_SUFFIX_BYTES: usize = 8 + 8 + 9;
/// Number of entries that a count of a directory's small files reads in each of two places.
const COUNTED_ENTRIES_MAX: usize = 1_000;

/// A file, or a further name of one, whose bytes or name the bucket lacks.
#[derive(Clone, Debug)]
pub struct UnstoredFile {
    /// The file's inode.
    pub inode: InodeId,
    /// What the bucket lacks.
    pub change: UnstoredChange,
    /// The size of the object that a flush would write, in bytes.
    pub size: u64,
    /// Whether an upload to the change's key is running, or is in doubt.
    pub is_uploading: bool,
    /// Whether the file has only grown since its create or its last upload, as a log does.
    pub has_only_grown: bool,
}

impl UnstoredFile {
    /// Whether the file may have to wait for other named files.
    pub fn may_wait(&self) -> bool {
        may_wait(&self.change, self.size)
    }
}

fn may_wait(change: &UnstoredChange, size: u64) -> bool {
    change.rank > Rank::New
        || change.closed != CloseOrder::default() && size <= SMALL_FILE_BYTES_MAX
}

/// The deletes of one scope that an unstored file of that scope, or of its bucket, holds back.
struct HeldDeletes {
    /// The earliest `first` of such a file.
    first: UnixNanos,
    /// The latest time of a deleted file.
    file_time_max: UnixNanos,
}

impl StateReader<'_> {
    /// Returns a change, unless the bucket has it, or it has no order.
    pub fn unstored_change(&self, id: &ChangeId) -> FsResult<Option<UnstoredChange>> {
        self.get_record(&id.record_key(), "change")
    }

    pub(crate) fn unstored_delete(&self, s3_key: &str) -> FsResult<Option<UnstoredChange>> {
        self.unstored_change(&ChangeId::Delete(s3_key.to_owned()))
    }

    /// Describes a file that has an unstored change.
    pub fn unstored_file(&self, inode: InodeId) -> FsResult<Option<UnstoredFile>> {
        let change = self.unstored_change(&ChangeId::Store(inode))?;
        let (Some(change), Some(n)) = (change, self.find_inode(inode)?) else { return Ok(None) };
        let has_grown = match &n.layout.backing_object {
            Some(b) => {
                b.key == change.s3_key && b.truncated_to_bytes >= b.length && n.size > b.length
            }
            None => change.rank == Rank::New && n.past_truncates.is_empty(),
        };
        Ok(Some(UnstoredFile {
            inode,
            size: self.bytes_to_store(&n)?,
            is_uploading: matches!(&n.flush_phase, FlushPhase::Flushing(f) if f.s3_key == change.s3_key),
            has_only_grown: has_grown && change.rank < Rank::Marker,
            change,
        }))
    }

    /// Returns the first `limit` unstored files whose keys begin with `prefix`, in the order of
    /// their closes.
    pub fn unstored_files_below(
        &self,
        prefix: &str,
        limit: usize,
    ) -> FsResult<Vec<(CloseOrder, InodeId)>> {
        let mut files = Vec::new();
        for (k, _) in self.scan_prefix(&key(ORDER_TABLE, &[b"k", prefix.as_bytes()]), None, limit) {
            let at = k.len().saturating_sub(BY_KEY_SUFFIX_BYTES);
            let (command_sequence, ctime) = (u64_at(&k, at)?, decode_sortable_time(&k, at + 8)?);
            let inode = InodeId(u64_at(&k, at + 17)?);
            files.push((CloseOrder { command_sequence, ctime, inode }, inode));
        }
        files.sort_unstable();
        Ok(files)
    }

    /// Returns the first scope from `from` on that has changes, and their lowest rank.
    pub fn next_scope_with_changes(&self, from: &str) -> FsResult<Option<(String, Rank)>> {
        let from = key(ORDER_TABLE, &[b"q", from.as_bytes()]);
        let Some((k, _)) = self.scan_prefix(&from[..2], Some(&from), 1).pop() else {
            return Ok(None);
        };
        let end = k[2..].iter().position(|byte| *byte == 0).map_or(k.len(), |at| at + 2);
        let rank = k.get(end + 1).and_then(|rank| Rank::ALL.get(usize::from(*rank)));
        let rank = *rank.ok_or_else(|| corrupt_record_error("change"))?;
        Ok(Some((String::from_utf8_lossy(&k[2..end]).into_owned(), rank)))
    }

    /// Returns the changes of the `limit` oldest walks of renamed directories.
    pub fn unstored_walks(&self, limit: usize) -> FsResult<Vec<UnstoredChange>> {
        let mut walks = Vec::new();
        for (k, _) in self.scan_prefix(&[DIR_RENAME_TABLE], None, limit) {
            walks.extend(self.unstored_change(&ChangeId::Walk(u64_at(&k, 1)?))?);
        }
        Ok(walks)
    }

    /// Whether the directory of `file` has more than `count` small files. In a large directory it
    /// reads only the first entries, and those after the file's name.
    pub fn has_more_small_files_beside(&self, file: InodeId, count: usize) -> FsResult<bool> {
        let (n, mut small) = (self.inode(file)?, BTreeSet::new());
        for mut after in [Vec::new(), n.name.clone()] {
            for _ in 0..COUNTED_ENTRIES_MAX.div_ceil(count + 1) {
                let page = self.raw_dir_entries(n.parent, &after, count + 1)?;
                for (_, id) in &page {
                    let Some(entry) = self.find_inode(*id)?.filter(|n| !n.is_dir()) else {
                        continue;
                    };
                    if self.bytes_to_store(&entry)? <= SMALL_FILE_BYTES_MAX {
                        small.insert(*id);
                    }
                }
                match page.last().filter(|_| page.len() > count && small.len() <= count) {
                    Some((last, _)) => after.clone_from(last),
                    None => return Ok(small.len() > count),
                }
            }
        }
        Ok(false)
    }

    /// Returns the unstored changes among the first entries of the directory of `file`.
    pub fn unstored_changes_beside(&self, file: InodeId) -> FsResult<Vec<UnstoredChange>> {
        let entries = self.raw_dir_entries(self.inode(file)?.parent, b"", COUNTED_ENTRIES_MAX)?;
        let change_of = |(_, id)| self.unstored_change(&ChangeId::Store(id)).transpose();
        entries.into_iter().filter_map(change_of).collect()
    }

    /// Returns a scope's changes of one rank, oldest first, each with its `first`.
    pub fn queued_changes(
        &self,
        scope: &str,
        rank: Rank,
    ) -> impl Iterator<Item = FsResult<(UnixNanos, ChangeId)>> + '_ {
        self.queued_changes_since(scope, rank, UnixNanos(i64::MIN))
    }

    /// Like [`Self::queued_changes`], from the time `since` on.
    pub fn queued_changes_since(
        &self,
        scope: &str,
        rank: Rank,
        since: UnixNanos,
    ) -> impl Iterator<Item = FsResult<(UnixNanos, ChangeId)>> + '_ {
        let prefix = queue_prefix(scope, rank);
        let (offset, from) = (prefix.len(), [&prefix[..], &time_to_sortable_bytes(since)].concat());
        let pages = self.scan_pages(&prefix, Some(&from), CHANGES_PER_SCAN);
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
        Ok(self.get_record(&removal_spans_key(scope), "removal span")?.unwrap_or_default())
    }

    /// Returns a change's *horizon*: it waits for the lower ranks that began by this time.
    pub fn horizon_of(&self, change: &UnstoredChange) -> FsResult<UnixNanos> {
        let mut time = change.last;
        for scope in change.scopes() {
            let spans = self.removal_spans(&scope)?;
            let span = spans.iter().rfind(|(start, end)| (start..=end).contains(&&change.last));
            time = time.max(span.map_or(time, |(_, end)| *end));
        }
        Ok(UnixNanos(time.0 + QUEUE_DELAY_NS))
    }

    /// Returns when the top-level directory of a file's change was made, or else the file.
    fn birth_of_scope(&self, file: &UnstoredChange) -> FsResult<UnixNanos> {
        let name = file.scope.trim_end_matches('/').as_bytes();
        let dir = self.lookup_raw_dir_entry(InodeId::ROOT, name)?;
        let dir = dir.map(|id| self.find_inode(id)).transpose()?.flatten();
        // No read changes an atime.
        Ok(dir.map_or(file.first, |dir| dir.atime))
    }

    /// Whether a `file` that can't be stored holds back a later `delete` (R282). In another scope
    /// the deleted file must be so old that `file` may belong to the output that replaces it.
    pub fn holds_back(&self, file: &UnstoredChange, delete: &UnstoredChange) -> FsResult<bool> {
        Ok(file.scope == delete.scope || delete.deleted_file_time <= self.birth_of_scope(file)?)
    }

    /// Returns the scope of a name, if the bucket has its object, and lacks no change of it.
    pub fn scope_of_stored_name(&self, place: NameInDir<'_>) -> FsResult<Option<String>> {
        let Ok(n) = self.load_inode_of_raw_dir_entry(place.dir, place.name) else {
            return Ok(None);
        };
        let is_stored = n.has_s3_key() && self.unstored_change(&ChangeId::Store(n.id))?.is_none();
        let object = n.layout.backing_object.as_ref().filter(|_| is_stored);
        object.map(|object| self.scope_of_key(&object.key)).transpose()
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
        n: &Inode,
        checked_at: u64,
        now: UnixNanos,
    ) -> FsResult<bool> {
        let change = self.unstored_change(&ChangeId::Store(n.id))?;
        let Some(change) = change.filter(|change| may_wait(change, n.size)) else {
            return Ok(false);
        };
        if change.last_sequence <= checked_at {
            return self.has_outdated_key(n.id, &change);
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

    /// Returns, for each scope, the deletes that are held back by those `files` that would lose
    /// data.
    fn deletes_held_by_losses(
        &self,
        files: &[InodeId],
        small_file_bytes: SmallFileBytes,
    ) -> FsResult<BTreeMap<String, HeldDeletes>> {
        let mut by_scope = BTreeMap::<String, HeldDeletes>::new();
        for &inode in files {
            if let Some(file) = self.unstored_change(&ChangeId::Store(inode))?
                && self.preview_file_data_loss(inode, small_file_bytes)?.is_some()
            {
                let birth = self.birth_of_scope(&file)?;
                let own = (file.scope.clone(), UnixNanos(i64::MAX));
                for (scope, time) in [own].into_iter().chain(file.bucket_scope().zip(Some(birth))) {
                    let new = HeldDeletes { first: file.first, file_time_max: time };
                    let held = by_scope.entry(scope).or_insert(new);
                    held.first = held.first.min(file.first);
                    held.file_time_max = held.file_time_max.max(time);
                }
            }
        }
        Ok(by_scope)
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
        let mut keys = BTreeSet::new();
        for (scope, held) in self.deletes_held_by_losses(files, small_file_bytes)? {
            for queued in self.queued_changes(&scope, Rank::Delete) {
                let Some(delete) = self.unstored_change(&queued?.1)? else { continue };
                if self.horizon_of(&delete)? >= held.first
                    && delete.deleted_file_time <= held.file_time_max
                    && self.can_take_delete_back(&delete.s3_key)?
                {
                    keys.insert(delete.s3_key);
                }
            }
        }
        Ok(keys.into_iter().collect())
    }

    /// Whether a delete has come that the leader may have missed in [`Self::deletes_waiting_for`].
    /// Reads no delete from before these files, because there may be millions.
    pub fn has_delete_after(
        &self,
        files: &[InodeId],
        small_file_bytes: SmallFileBytes,
    ) -> FsResult<bool> {
        let held_by_scope = self.deletes_held_by_losses(files, small_file_bytes)?;
        // The delete of a removed file's object begins only when the removal ends.
        for inode in self.deferred_removals(usize::MAX)? {
            if let Some(change) = self.unstored_change(&ChangeId::Store(inode))?
                && !files.contains(&inode)
                && self.has_s3_object_or_upload(inode)?
                && held_by_scope
                    .keys()
                    .any(|at| *at == change.scope || Some(at) == change.bucket_scope().as_ref())
            {
                return Ok(true);
            }
        }
        for (scope, held) in held_by_scope {
            for queued in self.queued_changes_since(&scope, Rank::Delete, held.first) {
                if let Some(UnstoredChange { s3_key, deleted_file_time, .. }) =
                    self.unstored_change(&queued?.1)?
                    && deleted_file_time <= held.file_time_max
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
            Some(b'k') => &k[k.len().saturating_sub(9)..],
            Some(b'x') => {
                let file = self.find_inode(InodeId(u64_at(rest, 0)?))?;
                return Ok(!file.is_some_and(|n| n.is_removal_deferred()));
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
        let places = change.index_keys(&id);
        Ok(!is_pending
            || places.iter().any(|place| self.0.get(place).is_none())
            || k[1] != b'c' && !places.iter().any(|place| place == k))
    }
}
