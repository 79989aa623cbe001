//! Records the changes that the bucket lacks, so that they can reach it in order (PROTOCOL R280).
//! `order_queries.rs` reads the records, and the leader decides what waits
//! (`metaplane/src/flush/order.rs`).
//!
//! Each unstored change of a file's bytes or name, each pending delete, and each walk of a renamed
//! directory has an [`UnstoredChange`]. Attributes and directories have none. The records begin
//! with cluster version 2. [`ORDER_TABLE`] has five kinds, told apart by the key's second byte:
//!
//! | kind | rest of the key | value |
//! |---|---|---|
//! | `c` | change | [`UnstoredChange`] |
//! | `q` | scope, 0, rank, `first`, change | – : the scope's queue |
//! | `r` | scope | the [`RemovalSpans`] of its removed files |
//! | `k` | S3 key, 0, [`CloseOrder`], change | – : the files by key |
//! | `x` | inode | – : its removal is deferred (`removals.rs`) |
//!
//! A delete outside of volumes also waits for the other scopes of its bucket. So it is in the queue
//! of a second scope, the [`bucket_scope`], which also gets the spans of those scopes.

use crate::StateReader;
use crate::state::dirtiness::is_reserved_key;
use crate::state::inode::{Inode, InodeUpdate};
use crate::state::tables::*;
use ebb_dataplane_protocol::bucket_key::object_key;
use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::{BucketId, InodeId, ProtocolChange};
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};

/// A file of at most this many bytes counts as a marker, such as `_SUCCESS` or `latest`.
const MARKER_BYTES_MAX: u64 = 64;
/// A file of at most this many bytes may end the output of its directory.
pub const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;
/// How much later than its close a file may arrive from a client's queue, and still keep its order.
pub const QUEUE_DELAY_NS: i64 = 1_000_000_000;
/// A file that has changed for this long, without a pause of [`QUEUE_DELAY_NS`], is *busy*.
const BUSY_AFTER_NS: i64 = 5_000_000_000;
/// Maximum number of removal spans of one scope. Beyond it the newest merge, which only adds waits.
const REMOVAL_SPANS_MAX: usize = 64;
/// Maximum number of changes of one rank that follow a new or a former volume into its new scope.
const RESCOPED_CHANGES_MAX: usize = 10_000;

/// A change waits for the earlier changes of lower ranks in its scope.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize,
)]
pub enum Rank {
    /// A new file, or the walk of a renamed directory.
    New,
    /// A file that was renamed or linked into place, or that replaces an object.
    Placed,
    /// A tiny file, a symbolic link or a special file.
    Marker,
    /// The delete of an object.
    Delete,
}

impl Rank {
    /// All ranks, from the lowest.
    pub const ALL: [Self; 4] = [Self::New, Self::Placed, Self::Marker, Self::Delete];

    /// Returns the ranks below this one, from the lowest.
    pub fn lower(self) -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(move |rank| *rank < self)
    }
}

/// A file's place among the closes of its metadata shard: that of its last write or rename. A
/// rename of its directory doesn't change it. The default stands for a record of version 2.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize,
)]
pub struct CloseOrder {
    pub(super) command_sequence: u64,
    /// The client's time, which orders the files of one batch.
    pub(super) ctime: UnixNanos,
    pub(super) inode: InodeId,
}

/// Names an [`UnstoredChange`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeId {
    /// The store of this file, or of this further name of a file.
    Store(InodeId),
    /// The walk of the directory rename with this number.
    Walk(u64),
    /// The delete of the object at this S3 key.
    Delete(String),
}

impl ChangeId {
    fn to_bytes(&self) -> Vec<u8> {
        match self {
            Self::Store(inode) => key(b's', &[&be_bytes(inode.0)]),
            Self::Walk(number) => key(b'w', &[&be_bytes(*number)]),
            Self::Delete(s3_key) => key(b'd', &[s3_key.as_bytes()]),
        }
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> FsResult<Self> {
        match bytes.split_first() {
            Some((b's', id)) => Ok(Self::Store(InodeId(u64_at(id, 0)?))),
            Some((b'w', number)) => Ok(Self::Walk(u64_at(number, 0)?)),
            Some((b'd', s3_key)) => Ok(Self::Delete(String::from_utf8_lossy(s3_key).into_owned())),
            _ => Err(corrupt_record_error("change")),
        }
    }

    pub(super) fn record_key(&self) -> Vec<u8> {
        key(ORDER_TABLE, &[b"c", &self.to_bytes()])
    }
}

/// A change that the bucket lacks. Its times are by the log's clock.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UnstoredChange {
    /// The path of the volume or top-level directory, with a slash at its end. It is empty for the
    /// files of the root directory.
    pub scope: String,
    /// The key that changes. It is outdated while the walk of a renamed directory is on its way.
    pub s3_key: String,
    /// The change's rank.
    pub rank: Rank,
    /// When the oldest part of the change was made. Later changes of higher ranks wait for it.
    pub first: UnixNanos,
    /// When the newest part was made. The change waits for earlier ones of lower ranks.
    pub last: UnixNanos,
    /// When the file was last renamed, if it had an unstored change then.
    pub renamed_at: Option<UnixNanos>,
    /// Whether the file has replaced an unstored one, and has that file's `first`.
    pub replaces_unstored_file: bool,
    /// The sequence number of the command that has set `last`.
    pub(super) last_sequence: u64,
    /// When the file's first writer last wrote it, or else `first`. It wasn't closed before that.
    written_at: UnixNanos,
    /// Whether the file was seen without a writer, so that `written_at` is final.
    was_closed: bool,
    parent: InodeId,
    /// The rank that a file has unless it is a marker.
    rank_if_large: Rank,
    /// The first change since the file's last pause of [`QUEUE_DELAY_NS`].
    busy_since: UnixNanos,
    /// The first change since the running flush began. It is `first` after that flush.
    first_after_flush: Option<UnixNanos>,
    /// A file's place among the closes.
    #[rkyv(with = Since<3>)]
    pub closed: CloseOrder,
    /// When the file was removed, if that is deferred.
    #[rkyv(with = Since<3>)]
    pub removed_at: Option<UnixNanos>,
    /// For a delete, when its file was written. 0 if that is unknown.
    #[rkyv(with = Since<3>)]
    pub(super) deleted_file_time: UnixNanos,
    /// Whether the scope is no volume, so that the [`bucket_scope`] applies, too.
    #[rkyv(with = Since<3>)]
    pub(super) is_in_bucket_scope: bool,
}

impl UnstoredChange {
    /// Whether the file keeps changing, so that no wait for a pause would end.
    pub fn is_busy(&self, now: UnixNanos) -> bool {
        self.last.0 - self.busy_since.0 >= BUSY_AFTER_NS && now.0 - self.last.0 < QUEUE_DELAY_NS
    }

    pub(super) fn bucket_scope(&self) -> Option<String> {
        self.is_in_bucket_scope.then(|| bucket_scope(BucketId::of_key(&self.s3_key)))
    }

    /// Returns the scopes in whose queues the change is.
    pub(super) fn scopes(&self) -> impl Iterator<Item = String> {
        let of_bucket = self.bucket_scope().filter(|_| self.rank == Rank::Delete);
        [self.scope.clone()].into_iter().chain(of_bucket)
    }

    /// Returns the keys of the change's entries in the queues, and among the files by key.
    pub(super) fn index_keys(&self, id: &ChangeId) -> Vec<Vec<u8>> {
        let (first, id) = (time_to_sortable_bytes(self.first), id.to_bytes());
        let in_queue = |scope: String| [&queue_prefix(&scope, self.rank)[..], &first, &id].concat();
        let by_key = (self.closed != CloseOrder::default()).then(|| {
            let CloseOrder { command_sequence, ctime, .. } = self.closed;
            let closed = [be_bytes(command_sequence), time_to_sortable_bytes(ctime)].concat();
            key(ORDER_TABLE, &[b"k", self.s3_key.as_bytes(), &[0], &closed, &id])
        });
        self.scopes().map(in_queue).chain(by_key).collect()
    }

    fn is_at_name_of(&self, n: &Inode) -> bool {
        let name = object_key(&self.s3_key).rsplit('/').next().unwrap_or_default();
        self.parent == n.parent && name.as_bytes() == n.name
    }
}

/// The times from the close of unstored files until their removal, sorted by their ends. A
/// change that was made in such a span waits as if it were made at the span's end (R281).
pub(super) type RemovalSpans = Vec<(UnixNanos, UnixNanos)>;

pub(super) fn queue_prefix(scope: &str, rank: Rank) -> Vec<u8> {
    key(ORDER_TABLE, &[b"q", scope.as_bytes(), &[0, rank as u8]])
}

/// Names the scope of a bucket's deletes outside of volumes. No path begins with a slash.
fn bucket_scope(bucket: BucketId) -> String {
    format!("/{}", bucket.0)
}

pub(super) fn removal_spans_key(scope: &str) -> Vec<u8> {
    key(ORDER_TABLE, &[b"r", scope.as_bytes()])
}

/// Whether the object at `s3_key` lacks bytes of the dirty inode `n`, or isn't its own yet.
fn needs_new_object(n: &Inode, s3_key: &str) -> bool {
    let is_whole = n.layout.backing_object.as_ref().is_some_and(|b| {
        b.key == s3_key && (!n.is_file() || b.length == n.size && b.truncated_to_bytes >= b.length)
    });
    !is_whole || n.may_hold_dirty_data() || n.hard_link_target().is_some()
}

impl StateReader<'_> {
    /// Returns the size of the object of `n`. A further name of a file has that file's size.
    pub(super) fn bytes_to_store(&self, n: &Inode) -> FsResult<u64> {
        let size = |file: &Inode| if file.is_file() { file.size } else { 0 };
        Ok(match n.hard_link_target() {
            Some(file) => self.find_inode(file)?.map_or(u64::MAX, |file| size(&file)),
            None => size(n),
        })
    }

    /// Returns `change` with the scopes of its key.
    fn rescoped(&self, change: UnstoredChange) -> FsResult<UnstoredChange> {
        let scope = self.scope_of_key(&change.s3_key)?;
        let is_in_bucket_scope =
            self.has_change(ProtocolChange::OrderFollowsCloses) && !self.is_volume_path(&scope);
        Ok(UnstoredChange { scope, is_in_bucket_scope, ..change })
    }

    /// The rank of a file that had no unstored change, unless it is a marker.
    fn rank_of_first_change(&self, n: &Inode, s3_key: &str) -> FsResult<Rank> {
        let is_placed = match &n.layout.backing_object {
            // A file that was flushed while it was being written is still that writer's new file.
            Some(object) if object.key == s3_key => {
                !self.writers_of_file(n.id)?.iter().any(|(_, opened)| *opened <= n.revalidated_at)
            }
            Some(_) => true,
            None => n.hard_link_target().is_some() || self.is_s3_key_in_use(s3_key)?,
        };
        Ok(if is_placed { Rank::Placed } else { Rank::New })
    }
}

impl CommandContext<'_> {
    fn new_change(&self, s3_key: String, rank: Rank) -> FsResult<UnstoredChange> {
        self.reader().rescoped(UnstoredChange {
            scope: String::new(),
            s3_key,
            rank,
            first: self.now,
            last: self.now,
            renamed_at: None,
            replaces_unstored_file: false,
            last_sequence: self.command_sequence,
            written_at: self.now,
            was_closed: false,
            parent: InodeId::ROOT,
            rank_if_large: rank,
            busy_since: self.now,
            first_after_flush: None,
            closed: CloseOrder::default(),
            removed_at: None,
            deleted_file_time: UnixNanos(0),
            is_in_bucket_scope: false,
        })
    }

    /// Replaces the records of a change. `None` stands for no change.
    pub(super) fn replace_change(
        &mut self,
        id: &ChangeId,
        old: Option<&UnstoredChange>,
        new: Option<&UnstoredChange>,
    ) -> FsResult<()> {
        match (old, new) {
            _ if old == new => return Ok(()),
            (None, Some(new)) => self.kv.put_new(&id.record_key(), &self.kv.encode_record(new)),
            (_, Some(new)) => self.kv.put_record(&id.record_key(), new),
            (_, None) => self.kv.delete(&id.record_key()),
        }
        let [old_keys, new_keys] =
            [old, new].map(|change| change.map_or(Vec::new(), |change| change.index_keys(id)));
        if old_keys == new_keys {
            return Ok(());
        }
        old_keys.iter().filter(|k| !new_keys.contains(k)).for_each(|k| self.kv.delete(k));
        new_keys.iter().filter(|k| !old_keys.contains(k)).for_each(|k| self.kv.put_new(k, &[]));
        for scope in old.iter().filter(|old| old.rank > Rank::New).flat_map(|old| old.scopes()) {
            if self.kv.get(&removal_spans_key(&scope)).is_some()
                && self.reader().oldest_above(&scope, Rank::New)?.is_none()
            {
                self.kv.delete(&removal_spans_key(&scope));
            }
        }
        Ok(())
    }

    /// Brings the change of a file up to date with `n`, which is about to be saved.
    pub(crate) fn update_order_of_inode(&mut self, n: &Inode, update: InodeUpdate) -> FsResult<()> {
        let id = ChangeId::Store(n.id);
        if n.is_removal_deferred() {
            let old = self.reader().unstored_change(&id)?;
            let new = old.as_ref().filter(|_| n.dirty_queue_time_and_phase().is_some());
            return self.replace_change(&id, old.as_ref(), new);
        }
        let is_dirty = n.has_s3_key() && n.dirty_queue_time_and_phase().is_some();
        let is_same = is_dirty == update.was_dirty && !update.is_changed && !update.ends_flush;
        if is_same || n.is_dir() || !self.reader().has_change(ProtocolChange::OrderIsRecorded) {
            return Ok(());
        }
        if !n.has_s3_key() {
            return self.remove_unstored_file(n);
        }
        let old = if update.was_dirty { self.reader().unstored_change(&id)? } else { None };
        let new = if is_dirty { self.next_change_of_file(n, old.as_ref(), update)? } else { None };
        self.replace_change(&id, old.as_ref(), new.as_ref())?;
        match (old, new) {
            (Some(old), Some(new)) if old.scope != new.scope => self.record_removal_span(&old),
            _ => Ok(()),
        }
    }

    /// Returns what the bucket lacks of the dirty file `n`. `None`: only attributes.
    fn next_change_of_file(
        &self,
        n: &Inode,
        old: Option<&UnstoredChange>,
        update: InodeUpdate,
    ) -> FsResult<Option<UnstoredChange>> {
        let r = self.reader();
        let is_renamed = old.is_some_and(|old| !old.is_at_name_of(n));
        let s3_key = match old.filter(|_| !is_renamed && !update.may_have_new_path) {
            Some(old) => old.s3_key.clone(),
            // `ebb fsck` saves inodes whose paths are damaged.
            None => match r.s3_key_of_inode(n) {
                Ok(Some(s3_key)) => s3_key,
                _ => return Ok(None),
            },
        };
        if !needs_new_object(n, &s3_key) {
            return Ok(None);
        }
        let mut change = match old {
            Some(old) if old.s3_key == s3_key => old.clone(),
            Some(old) => r.rescoped(UnstoredChange { s3_key, ..old.clone() })?,
            None => {
                let rank = r.rank_of_first_change(n, &s3_key)?;
                UnstoredChange {
                    first: n.dirtied_at,
                    written_at: n.dirtied_at,
                    ..self.new_change(s3_key, rank)?
                }
            }
        };
        // A new writer replaces the object that the running flush makes.
        let is_rewritten = update.is_written_during_flush && !r.is_open_for_writing(n.id)?;
        // The rename of a directory may bring a new file to the key of an older one.
        let is_occupied = old.is_some_and(|old| old.s3_key != change.s3_key)
            && r.inode_backed_by_s3_key(&change.s3_key)?.is_some_and(|other| other != n.id);
        if update.continues_new_file {
            change.rank_if_large = Rank::New;
        } else if is_renamed || is_rewritten || is_occupied || update.is_linked {
            change.rank_if_large = Rank::Placed;
        }
        let is_marker = r.bytes_to_store(n)? <= MARKER_BYTES_MAX;
        change.rank = if is_marker { Rank::Marker } else { change.rank_if_large };
        if (change.closed == CloseOrder::default() || update.is_written || is_renamed)
            && r.has_change(ProtocolChange::OrderFollowsCloses)
        {
            let command_sequence = n.command_sequences.last_write_or_lock_sequence;
            change.closed = CloseOrder { command_sequence, ctime: n.ctime, inode: n.id };
        }
        change.parent = n.parent;
        change.renamed_at = is_renamed.then_some(self.now).or(change.renamed_at);
        if old.is_some() && update.is_changed && !change.was_closed {
            change.was_closed = r.writers_of_file(n.id)?.is_empty();
        }
        if update.is_written && !change.was_closed {
            change.written_at = self.now;
        }
        if update.is_changed {
            if is_renamed || self.now.0 - change.last.0 >= QUEUE_DELAY_NS {
                change.busy_since = self.now;
            }
            (change.last, change.last_sequence) = (self.now, self.command_sequence);
        }
        if update.ends_flush {
            let is_at_key =
                n.layout.backing_object.as_ref().is_some_and(|b| b.key == change.s3_key);
            let rest = change.first_after_flush.take();
            if let Some(first) = rest.filter(|_| update.has_new_object && is_at_key) {
                (change.first, change.replaces_unstored_file) = (first, false);
            }
        } else if update.is_changed && n.is_being_flushed() {
            change.first_after_flush.get_or_insert(self.now);
        }
        Ok(Some(change))
    }

    /// Removes the change of a file that will never be stored, if it has one. The changes that have
    /// waited for the file now wait for what takes its place (R281).
    pub(crate) fn remove_unstored_file(&mut self, n: &Inode) -> FsResult<()> {
        let id = ChangeId::Store(n.id);
        let Some(removed) = self.reader().unstored_change(&id)? else { return Ok(()) };
        self.replace_change(&id, Some(&removed), None)?;
        let successor = self.reader().inode_at_key(&removed.s3_key).ok().flatten();
        if let Some(id) = successor.map(ChangeId::Store)
            && let Some(old) = self.reader().unstored_change(&id)?
        {
            let mut new = UnstoredChange { replaces_unstored_file: true, ..old.clone() };
            new.first = old.first.min(removed.first);
            (new.written_at, new.was_closed) = (old.written_at.min(removed.written_at), true);
            if self.now.0 - removed.last.0 < QUEUE_DELAY_NS {
                new.busy_since = removed.busy_since;
            }
            return self.replace_change(&id, Some(&old), Some(&new));
        }
        // A file whose writer has neither closed nor synced it is no part of any output.
        let is_unwritten = n.size == 0 && !self.reader().writers_of_file(n.id)?.is_empty();
        if is_unwritten { Ok(()) } else { self.record_removal_span(&removed) }
    }

    fn record_removal_span(&mut self, removed: &UnstoredChange) -> FsResult<()> {
        let mut scopes = [removed.scope.clone()].into_iter().chain(removed.bucket_scope());
        scopes.try_for_each(|scope| self.record_removal_span_in(&scope, removed))
    }

    fn record_removal_span_in(&mut self, scope: &str, removed: &UnstoredChange) -> FsResult<()> {
        let r = self.reader();
        if r.oldest_above(scope, removed.rank)?.is_none() {
            return Ok(());
        }
        let oldest_waiter = r.oldest_above(scope, Rank::New)?;
        let mut spans = r.removal_spans(scope)?;
        spans.retain(|(_, end)| Some(*end) >= oldest_waiter);
        // The file's close may have been in a queue. A short-lived file gets less room for that, or
        // a lock file that comes twice a second would make one endless span.
        let mut end = removed.removed_at.unwrap_or(self.now);
        let life = end.0 - removed.written_at.0;
        let mut start = UnixNanos(removed.written_at.0 - life.clamp(0, QUEUE_DELAY_NS));
        // That room must not join the spans of two skipped checkpoints across a stored one.
        let joins_from = |start| removed.removed_at.map_or(start, |_| removed.written_at);
        while let Some(&(other_start, other_end)) = spans.last()
            && (other_end >= joins_from(start) || spans.len() >= REMOVAL_SPANS_MAX)
        {
            (start, end) = (start.min(other_start), end.max(other_end));
            spans.pop();
        }
        spans.push((start, end));
        self.kv.put_record(&removal_spans_key(scope), &spans);
        Ok(())
    }

    /// Records whether the object at `s3_key` awaits its delete. The cluster's own objects below
    /// `.ebb/` have no order.
    pub(crate) fn update_order_of_delete(&mut self, s3_key: &str, is_due: bool) -> FsResult<()> {
        let is_ordered = is_due && !is_reserved_key(s3_key);
        let new = is_ordered.then_some((s3_key.to_owned(), Rank::Delete));
        self.set_change(&ChangeId::Delete(s3_key.to_owned()), new)
    }

    /// Records in the pending delete of `s3_key`, if there is one, when its `file` was written.
    pub(crate) fn record_age_of_deleted_file(
        &mut self,
        s3_key: &str,
        file: InodeId,
    ) -> FsResult<()> {
        let r = self.reader();
        let old = r.unstored_delete(s3_key)?.filter(|old| old.is_in_bucket_scope);
        let (Some(old), Some(n)) = (old, r.find_inode(file)?) else { return Ok(()) };
        // The removal of its entries has given a directory a new mtime.
        let deleted_file_time = if n.is_dir() { n.atime } else { n.mtime };
        let new = UnstoredChange { deleted_file_time, ..old.clone() };
        self.replace_change(&ChangeId::Delete(s3_key.to_owned()), Some(&old), Some(&new))
    }

    /// Gives a delete that is pending again after its request the times that it had before.
    pub(crate) fn keep_place_of_failed_delete(&mut self, sent: &UnstoredChange) -> FsResult<()> {
        let Some(renewed) = self.reader().unstored_delete(&sent.s3_key)? else { return Ok(()) };
        self.replace_change(&ChangeId::Delete(sent.s3_key.clone()), Some(&renewed), Some(sent))
    }

    /// Records that the walk of the renamed directory `dir` has begun. `None`: it has ended.
    pub(super) fn update_order_of_walk(&mut self, walk: u64, dir: Option<InodeId>) -> FsResult<()> {
        let prefix = dir.and_then(|dir| self.reader().s3_prefix_of_dir(dir).ok());
        self.set_change(&ChangeId::Walk(walk), prefix.map(|prefix| (prefix, Rank::New)))
    }

    fn set_change(&mut self, id: &ChangeId, key_and_rank: Option<(String, Rank)>) -> FsResult<()> {
        if !self.reader().has_change(ProtocolChange::OrderIsRecorded) {
            return Ok(());
        }
        let new = key_and_rank.map(|(s3_key, rank)| self.new_change(s3_key, rank)).transpose()?;
        let old = self.reader().unstored_change(id)?;
        self.replace_change(id, old.as_ref(), new.as_ref())
    }

    /// Ranks a file by an `update` that its inode doesn't show. A file that `Publish` names needs
    /// none: it is a new file, whether it was a tmpfile or not.
    pub(crate) fn rank_again(&mut self, inode: InodeId, update: InodeUpdate) -> FsResult<()> {
        let n = self.reader().inode(inode)?;
        let was_dirty = n.dirty_queue_time_and_phase().is_some();
        self.update_order_of_inode(&n, InodeUpdate { was_dirty, is_changed: true, ..update })
    }

    /// Moves the changes below `path` to their new scope, because it has become a volume, or has
    /// stopped being one.
    pub(crate) fn rescope_changes(&mut self, path: &str) -> FsResult<()> {
        let top_level_dir = path.split('/').next().unwrap_or_default();
        let (r, mut queued) = (self.reader(), Vec::new());
        for scope in [format!("{top_level_dir}/"), format!("{path}/")] {
            let oldest = |rank| r.queued_changes(&scope, rank).take(RESCOPED_CHANGES_MAX);
            queued.extend(Rank::ALL.into_iter().flat_map(oldest));
        }
        for entry in queued {
            let (_, id) = entry?;
            let Some(old) = self.reader().unstored_change(&id)? else { continue };
            let new = self.reader().rescoped(old.clone())?;
            if new != old {
                // The removal spans stay behind, so the change takes its horizon along.
                let last = UnixNanos(self.reader().horizon_of(&old)?.0 - QUEUE_DELAY_NS);
                self.replace_change(&id, Some(&old), Some(&UnstoredChange { last, ..new }))?;
            }
        }
        Ok(())
    }

    /// Gives a file below a renamed directory its new key, and the time of that rename.
    pub(super) fn reorder_walked_inode(&mut self, walk: u64, inode: InodeId) -> FsResult<()> {
        let Some(rename) = self.reader().unstored_change(&ChangeId::Walk(walk))? else {
            return Ok(());
        };
        let Some(n) = self.reader().find_inode(inode)? else { return Ok(()) };
        let was_dirty = n.dirty_queue_time_and_phase().is_some();
        let update = InodeUpdate { was_dirty, is_changed: true, ..InodeUpdate::default() };
        self.update_order_of_inode(&n, InodeUpdate { may_have_new_path: true, ..update })?;
        let id = ChangeId::Store(inode);
        let Some(old) = self.reader().unstored_change(&id)? else { return Ok(()) };
        let (first, written_at) = (old.first.min(rename.first), old.written_at.min(rename.first));
        let new = UnstoredChange { first, written_at, ..old.clone() };
        self.replace_change(&id, Some(&old), Some(&new))
    }
}
