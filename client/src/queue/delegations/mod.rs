//! The client's part of directory delegations (docs/change/PROTOCOL.md, R49 and R143). No
//! I/O and no clock.
//!
//! A *delegation* lets one client change a directory without asking the metadata leader. That
//! client knows all names in the directory. The client creates, changes and removes names locally
//! (`decide`, `rename`), and sends the changes to the leader later, in change batches (`batches`).
//! `policy` says when the client asks for a delegation, and when it gives one back. `logs`
//! says which files may have queued appends.
//!
//! The user of [`DelegationTable`] must:
//!
//! - send the queued change batches before any other request, so that the leader sees everything in
//!   order, except before the reads that `changed` lets pass;
//! - call [`DelegationTable::begin_mutation`] before it sends a mutation directly;
//! - drop from its own metadata cache whatever a queued change affects;
//! - use the table only while the client has a cache lease (R52), because otherwise the session may
//!   have ended.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod batches;
mod changed;
mod decide;
mod logs;
mod policy;
mod rename;
#[cfg(test)]
mod tests;

pub(crate) use batches::BatchId;
pub use batches::ChangeBatchQueue;
pub(crate) use changed::{ChangedItems, QueueSnapshot};
pub use decide::{NewInodeSpec, QueueChangeOutcome, QueuedContentKind};
pub(crate) use logs::QueuedAppends;
pub use policy::{DELEGATION_IDLE_TIMEOUT, DELEGATION_IDLE_TIMER_PAUSE_MAX};

use crate::metadata_cache::lease::NeighbourFiles;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{BucketId, InodeId, SessionId};
use ebb_metaplane_protocol::attr::{Attr, FileKind, UnixNanos};
use ebb_metaplane_protocol::batch::{ChangeBatch, DelegatedChange, ReservedInodeRanges};
use ebb_metaplane_protocol::op::EntryName;
use ebb_metaplane_protocol::query::{AttrCompleteness, DirEntry, PREFETCH_FILES_MAX};
use ebb_metaplane_protocol::touches::{NameInDir, OpEffects};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

/// How long the client trusts what it knows of a delegated directory: the listing, the absence of a
/// name, and the attributes of a file.
///
/// A delegation keeps out other clients, but not other S3 writers. The metadata leader looks for
/// their changes only when it gets a request, so the client must ask again after this time.
const S3_REVALIDATION_INTERVAL: Duration = Duration::from_secs(1);
/// A program counts as reading a delegated directory in order if it skips at most this many files.
/// pip, for example, opens only the Python modules.
const SKIPPED_FILES_MAX: usize = 3;
/// How long the kernel may cache the names and attributes that come from a delegated directory.
pub const KERNEL_CACHE_TTL: Duration = Duration::from_millis(60);

/// The current time on both clocks of the client: the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct MonotonicAndWallTime {
    /// The current time on the monotonic clock.
    pub monotonic: Instant,
    /// The wall-clock time.
    pub wall_clock: UnixNanos,
}

/// The content of a closed file, which must be on the data nodes before its batch is sent (R252).
#[derive(Clone, Debug)]
pub struct StagedBytes {
    /// All bytes of the file.
    pub data: bytes::Bytes,
    /// Whether the file is a job's temporary file, for which the nodes have a lower limit (R90).
    pub is_in_job_dir: bool,
}

/// A hook that is called for each queued change, just before the change is added to its batch.
pub trait QueuedChangeObserver {
    /// Lets the observer react to a metadata change that the client is queueing, for example by
    /// invalidating its cache. `batch` is the change batch to which `change` is about to be added.
    /// `staged` has the bytes that the change commits. The observer must keep them.
    fn on_change_queued(
        &mut self,
        batch: &ChangeBatch,
        change: &DelegatedChange,
        staged: Option<StagedBytes>,
    );
}

impl QueuedChangeObserver for () {
    fn on_change_queued(&mut self, _: &ChangeBatch, _: &DelegatedChange, _: Option<StagedBytes>) {}
}

/// The cached attributes of an inode that is in a delegated directory, and has no other hard link.
/// The client drops this entry when it sends a mutation of the inode directly to the metadata
/// leader, instead of queueing it.
#[derive(Debug)]
struct CachedInode {
    parent_dir: InodeId,
    attr: Attr,
    valid_attr_fields: AttrCompleteness,
    /// When the client got these attributes: from the metadata leader's listing of the directory,
    /// or by creating the inode or its content locally.
    cached_at: Instant,
    /// Whether the inode is a new file that is still open, and whose content has not been sent yet.
    /// If the file stays small, its content will be queued, too.
    awaits_content: bool,
    /// Whether the file was closed empty. While the change that says so is still in the queue, an
    /// open makes the file await its content again.
    is_closed_empty: bool,
    /// The name of a file that this client has created under this delegation.
    name_if_new: Option<EntryName>,
}

/// The client's local copy of a delegated directory. The metadata leader has given the directory to
/// this client for exclusive use, so the client can change it without asking.
#[derive(Debug)]
struct DelegatedDir {
    attr: Attr,
    bucket: BucketId,
    /// Whether `attr` is known to be current. It isn't after the client has sent a change of the
    /// directory directly to the metadata leader, instead of making it locally. Then only the
    /// leader knows the new times and link count.
    is_attr_current: bool,
    /// The directory's entries, from name to inode. A name that is missing here doesn't exist. A
    /// name with the value `None` is uncertain: the metadata leader must be asked whether it
    /// exists, and what it points to.
    entries: BTreeMap<EntryName, Option<InodeId>>,
    /// The files that this client has created locally in this directory and still has open, with
    /// their names. The metadata leader may not know of these opens, so each file needs a handle
    /// there before the delegation is given back.
    local_only_open_files: BTreeMap<InodeId, EntryName>,
    /// The number of bytes of S3's key length limit that are left for a path below this directory.
    /// A file's path is its S3 key, so the client creates a name locally only if the name fits.
    remaining_s3_key_bytes: usize,
    listed_at: Instant,
    /// When the client last asked the leader for this directory's listing.
    listing_requested_at: Instant,
    /// When the client last triggered the metadata leader's revalidation of this whole directory
    /// against S3. A listing triggers that, and so does a queued create. For
    /// `S3_REVALIDATION_INTERVAL` afterwards, the client answers by itself that a name doesn't
    /// exist.
    revalidated_at: Instant,
    /// The send time of the latest lookup in this directory that the metadata leader answered with
    /// "not found". The leader has revalidated that name against S3. So a create that follows soon
    /// may renew `revalidated_at`.
    last_negative_lookup_at: Instant,
    last_used_at: Instant,
    /// When a log in this directory was last used.
    log_used_at: Option<Instant>,
    /// Until this time the kernel may use names and attributes that this delegation covers. The
    /// delegation isn't given back before (R162).
    kernel_copies_expire_at: Instant,
    /// The number of this directory's subdirectories that a running `rm -r` is expected to remove
    /// next. The client asks for up to that many delegations in advance.
    rm_r_delegation_prefetch_count: usize,
    /// Whether the client is about to give this directory's delegation back to the metadata leader.
    /// From then on, the client makes no more local changes in the directory.
    is_returning_delegation: bool,
}

/// The session's state of directory delegations in one metadata shard.
///
/// A session has delegations in only one shard at a time, because the client has a single ordered
/// queue for its changes and for giving delegations back. Otherwise changes for an unreachable
/// shard could delay giving back a delegation in another shard.
#[derive(Debug, Default)]
struct ShardDelegationState {
    shard: u8,
    reserved_inodes: ReservedInodeRanges,
    /// The lowest inode number that this client has not yet used for a new inode.
    next_inode_number: u64,
    /// Whether the metadata plane may still list this session as the holder of delegations, even if
    /// the client has none in its table. If so, the client must still send the message that gives
    /// all delegations back.
    needs_final_delegation_return: bool,
    /// The leader has recalled all delegations. The client must return them before it asks for
    /// more.
    are_all_delegations_recalled: bool,
    /// Since the client last had no delegations, the leader has recalled one, or the client has
    /// wanted one in another shard. So idle directories are in the way of other work.
    is_contended: bool,
}

/// A metadata mutation that the client has sent directly to the leader, instead of making it
/// locally in a delegated directory. Lists the names and the inode that the mutation affects, whose
/// local copies are no longer reliable.
#[derive(Debug)]
struct PendingMutation {
    affected_dir_entries: Vec<(InodeId, EntryName)>,
    affected_inode: Option<InodeId>,
    is_rename: bool,
    sets_only_times: bool,
    is_finished_waiting_for_reply: bool,
}

/// What [`DelegationTable::begin_mutation`] returns.
#[derive(Debug)]
pub struct BegunMutation {
    /// The id to pass to [`DelegationTable::end_mutation`].
    pub id: u64,
    /// The affected files that are open here without the leader's knowledge. The caller must open
    /// them at the leader before it sends the mutation.
    pub files_to_open: Vec<InodeId>,
}

/// The changes that this client has made in a row in one directory.
#[derive(Clone, Copy, Debug)]
struct ChangeStreak {
    change_count: u32,
    last_change_at: Instant,
}

/// An unlink or rmdir that has joined the queue.
#[derive(Clone, Copy, Debug)]
struct QueuedRemoval {
    dir: InodeId,
    queued_at: Instant,
}

/// An idle delegation is given back, but time spent waiting for the leader doesn't count as idle.
#[derive(Clone, Copy, Debug)]
struct IdleTimerPause {
    /// When the client last queued a change or got a delegation. The idle timers pause for at most
    /// [`DELEGATION_IDLE_TIMER_PAUSE_MAX`] after this instant.
    last_work_at: Instant,
    /// When `extend_idle_timeouts_while_blocked` last ran.
    accounted_until: Instant,
}

impl IdleTimerPause {
    fn after_work_at(now: Instant) -> Self {
        Self { last_work_at: now, accounted_until: now }
    }
}

/// The leader's wall-clock time in its last reply to a batch. The leader read its clock between the
/// two local instants, which lets the client estimate the leader's current time.
#[derive(Clone, Copy, Debug)]
struct LeaderClockSample {
    leader_time: UnixNanos,
    sent_at: Instant,
    received_at: Instant,
}

/// The directories that the metadata leader has delegated to this client for exclusive use, and the
/// queue of the changes that the client has made in them locally.
#[derive(Debug)]
pub struct DelegationTable<O = ()> {
    /// The batches of changes that the leader has not confirmed yet.
    pub batch_queue: ChangeBatchQueue,
    /// The hook that is called for each queued change.
    pub change_observer: O,
    /// The appends that follow all queued changes. Their directory stays delegated.
    pub(crate) queued_appends: Option<QueuedAppends>,
    /// The directory and the name of each file that this client has made under a present
    /// delegation, and that has left `cached_inodes`, as an open at the leader makes it do.
    possible_logs: HashMap<InodeId, (InodeId, EntryName)>,
    session: SessionId,
    shard_count: u8,
    delegated_dirs: BTreeMap<InodeId, DelegatedDir>,
    cached_inodes: HashMap<InodeId, CachedInode>,
    /// Number of names in all delegated directories.
    total_dir_entry_count: usize,
    shard_state: ShardDelegationState,
    /// The mutations that this client is sending directly to the metadata leader, by number. A
    /// newly delegated directory arrives with a listing, which may miss the effect of a mutation.
    /// So while a request for delegations is unanswered, finished mutations stay here, too.
    pending_mutations_by_id: BTreeMap<u64, PendingMutation>,
    last_pending_mutation_id: u64,
    /// While the client waits for the metadata leader to grant directory delegations: the number of
    /// the change batch that carries this request.
    batch_requesting_delegations: Option<u64>,
    /// Whether the client has postponed giving a delegation back. No delegation is given back while
    /// a request for more delegations is unanswered. While this flag is set, the client makes no
    /// new such request, so that it can't postpone the return for ever.
    is_delegation_return_postponed: bool,
    /// The changes in each directory that is not delegated to this client. After enough of them,
    /// the client asks for the directory's delegation.
    change_streaks_by_dir: HashMap<InodeId, ChangeStreak>,
    /// The last queued change, if it was a removal. Used to recognise `rm -r`.
    last_removal: Option<QueuedRemoval>,
    idle_timer_pause: Option<IdleTimerPause>,
    /// The last time at which the periodic maintenance found this client waiting for the metadata
    /// leader's reply to a mutation.
    last_waited_for_leader_at: Option<Instant>,
    leader_clock_sample: Option<LeaderClockSample>,
    /// The ctime of the last queued change that has one.
    last_queued_ctime: UnixNanos,
    is_s3_delete_denied: bool,
    is_memory_node_space_low: bool,
}

impl<O: QueuedChangeObserver> DelegationTable<O> {
    /// Creates the state of a client that has no session and no delegations yet.
    pub fn new(batch_queue: ChangeBatchQueue, change_observer: O) -> Self {
        Self {
            batch_queue,
            change_observer,
            queued_appends: None,
            possible_logs: HashMap::default(),
            session: SessionId(0),
            shard_count: 1,
            delegated_dirs: BTreeMap::new(),
            cached_inodes: HashMap::default(),
            total_dir_entry_count: 0,
            shard_state: ShardDelegationState::default(),
            pending_mutations_by_id: BTreeMap::new(),
            last_pending_mutation_id: 0,
            batch_requesting_delegations: None,
            is_delegation_return_postponed: false,
            change_streaks_by_dir: HashMap::default(),
            last_removal: None,
            idle_timer_pause: None,
            last_waited_for_leader_at: None,
            leader_clock_sample: None,
            last_queued_ctime: UnixNanos(0),
            is_s3_delete_denied: false,
            is_memory_node_space_low: false,
        }
    }

    /// Sets the client's session. If the session is new, all delegations of the old one are
    /// dropped.
    pub fn set_session(&mut self, session: SessionId, shards: u8) {
        if session != self.session {
            (self.session, self.shard_count, self.total_dir_entry_count) = (session, shards, 0);
            (self.delegated_dirs, self.cached_inodes, self.shard_state) = Default::default();
            self.possible_logs.clear();
        }
    }

    /// Whether the metadata leader has delegated `dir` to this client, so that the client may
    /// change the directory without asking.
    pub fn is_dir_delegated(&self, dir: InodeId) -> bool {
        self.delegated_dirs.contains_key(&dir)
    }

    /// Whether `inode` is a directory that the metadata leader has given to this client for
    /// exclusive use, or a cached entry of such a directory.
    pub fn is_under_delegation(&self, inode: InodeId) -> bool {
        self.is_dir_delegated(inode) || self.cached_inodes.contains_key(&inode)
    }

    /// Number of delegated directories.
    pub fn delegated_dir_count(&self) -> usize {
        self.delegated_dirs.len()
    }

    /// The metadata shard of all delegated directories, if there are any.
    pub fn shard_of_delegated_dirs(&self) -> Option<u8> {
        (!self.delegated_dirs.is_empty()).then_some(self.shard_state.shard)
    }

    /// The batch that has the change which was queued last.
    pub(crate) fn newest_batch(&self) -> BatchId {
        BatchId { session: self.session, number: self.batch_queue.last_created_batch_number() }
    }

    /// Queues the return of the delegation of `dir` to the leader of `shard`.
    fn enqueue_return(&mut self, shard: u8, dir: InodeId) {
        let change = DelegatedChange::new_delegation_return(dir);
        self.batch_queue.push_change(self.session, shard, change, |batch, new| {
            self.change_observer.on_change_queued(batch, new, None)
        });
    }

    /// The attributes of a delegated directory, or of an inode in one. `None`: they are unknown or
    /// too old, so the leader must be asked.
    pub fn attr(&self, inode: InodeId, now: Instant) -> Option<&Attr> {
        if let Some(held) = self.delegated_dirs.get(&inode) {
            return held.is_attr_current.then_some(&held.attr);
        }
        let cached_inode = self.cached_inodes.get(&inode)?;
        // A delegation covers the files in a directory, but not the contents of its subdirectories.
        // If this inode is a directory, it has no delegation of its own (checked above). Other
        // clients can change it, so don't use its cached attributes.
        let is_attr_exact = cached_inode.valid_attr_fields == AttrCompleteness::Attrs
            && cached_inode.attr.kind != FileKind::Directory;
        (is_attr_exact
            && (cached_inode.awaits_content
                || now < cached_inode.cached_at + S3_REVALIDATION_INTERVAL))
            .then_some(&cached_inode.attr)
    }

    /// Looks up a name in a delegated directory. `Some(None)`: the name doesn't exist. `None`: the
    /// client doesn't know, so the leader must be asked.
    pub fn lookup_if_known(
        &self,
        dir: InodeId,
        name: &[u8],
        now: Instant,
    ) -> Option<Option<InodeId>> {
        let held = self.delegated_dirs.get(&dir)?;
        match held.entries.get(name) {
            None => (now < held.revalidated_at + S3_REVALIDATION_INTERVAL).then_some(None),
            Some(inode) => {
                let cached_inode = self.cached_inodes.get(&(*inode)?)?;
                let is_sure = self.is_dir_delegated(cached_inode.attr.inode)
                    || now < cached_inode.cached_at + S3_REVALIDATION_INTERVAL;
                (is_sure || cached_inode.awaits_content).then_some(*inode)
            }
        }
    }

    /// Updates a delegated directory with the metadata leader's answer to a look-up that was sent
    /// at `sent`. If the name exists but is missing from the client's copy of the directory,
    /// another S3 writer has created it, and the name is added.
    pub fn record_lookup_reply(&mut self, place: NameInDir<'_>, exists: bool, sent: Instant) {
        let Some(held) = self.delegated_dirs.get_mut(&place.dir) else { return };
        if !exists {
            held.last_negative_lookup_at = held.last_negative_lookup_at.max(sent);
        } else if !held.entries.contains_key(place.name) {
            held.entries.insert(place.name.to_vec(), None);
            self.total_dir_entry_count += 1;
        }
    }

    /// Returns the inode that the client's local copy of a delegated directory has for the name at
    /// `place`. Unlike [`Self::lookup_if_known`], this ignores the entry's age, so the result may
    /// be outdated.
    pub fn last_known_inode(&self, place: NameInDir<'_>) -> Option<InodeId> {
        *self.delegated_dirs.get(&place.dir)?.entries.get(place.name)?
    }

    /// Like [`Self::last_known_inode`], unless the delegation is about to be given back. Until
    /// then, only another S3 writer can have changed the name, and that changes the inode, too.
    pub fn inode_while_delegated(&self, place: NameInDir<'_>) -> Option<InodeId> {
        self.delegated_dirs.get(&place.dir).filter(|held| !held.is_returning_delegation)?;
        self.last_known_inode(place)
    }

    /// Returns the files around `file`, if this client has created it in a delegated directory.
    pub fn neighbour_files(&self, file: InodeId) -> NeighbourFiles {
        let place = self.cached_inodes.get(&file).and_then(|cached| {
            Some((self.delegated_dirs.get(&cached.parent_dir)?, &cached.name_if_new.as_ref()?[..]))
        });
        let Some((held, name)) = place else { return NeighbourFiles::default() };
        let inodes = |range| held.entries.range::<[u8], _>(range).filter_map(|(_, inode)| *inode);
        let is_closed_file = |inode: &InodeId| {
            let cached = self.cached_inodes.get(inode);
            cached.is_some_and(|c| c.attr.kind == FileKind::File && !c.awaits_content)
        };
        let after = inodes((Excluded(name), Unbounded)).take(PREFETCH_FILES_MAX as usize);
        NeighbourFiles {
            before: inodes((Unbounded, Excluded(name))).rev().take(SKIPPED_FILES_MAX + 1).collect(),
            after: after.filter(is_closed_file).collect(),
        }
    }

    /// Returns the number of the change batch (a group of queued changes) in which the client has
    /// asked the metadata leader for delegations. `None` if no request for delegations is
    /// unanswered. The client gives no delegation back until that batch is answered.
    pub fn batch_requesting_delegations(&self) -> Option<u64> {
        self.batch_requesting_delegations
    }

    /// Lists a delegated directory: at most `limit` entries after the name `after`, and whether
    /// they are the last entries. `None`: the leader must be asked.
    pub fn list_dir_page(
        &self,
        dir: InodeId,
        after: &[u8],
        limit: usize,
        now: Instant,
    ) -> Option<(Vec<DirEntry>, bool)> {
        let held = self
            .delegated_dirs
            .get(&dir)
            .filter(|held| now < held.listed_at + S3_REVALIDATION_INTERVAL)?;
        let entry = |(name, inode): (&EntryName, &Option<InodeId>)| {
            let cached_inode = self.cached_inodes.get(&(*inode)?)?;
            let (attr, attr_completeness) =
                match (self.attr(cached_inode.attr.inode, now), cached_inode.valid_attr_fields) {
                    (Some(attr), _) => (attr, AttrCompleteness::Attrs),
                    (None, AttrCompleteness::Name) => (&cached_inode.attr, AttrCompleteness::Name),
                    (None, _) => (&cached_inode.attr, AttrCompleteness::Kind),
                };
            Some(DirEntry { name: name.clone(), attr: attr.clone(), attr_completeness })
        };
        let mut rest = held.entries.range::<[u8], _>((Excluded(after), Unbounded));
        let entries = rest.by_ref().take(limit).map(entry).collect::<Option<_>>()?;
        Some((entries, rest.next().is_none()))
    }

    /// Returns whether the kernel may cache the attributes of `inode`, and for a directory its
    /// entries, for [`KERNEL_CACHE_TTL`]. If so, records when that cache expires. Caching is
    /// allowed only if a delegation covers `inode`, and is not about to be given back.
    pub fn try_register_kernel_caching(&mut self, inode: InodeId, now: Instant) -> bool {
        let parent = self
            .cached_inodes
            .get(&inode)
            .map(|cached_inode| cached_inode.parent_dir)
            .filter(|_| !self.is_dir_delegated(inode));
        let held = self
            .delegated_dirs
            .get_mut(&parent.unwrap_or(inode))
            .filter(|held| !held.is_returning_delegation);
        let Some(held) = held else { return false };
        held.record_kernel_copy(now);
        true
    }

    /// Must be called before the client sends a mutation directly to the metadata leader, instead
    /// of queueing it. Invalidates the local copies of what the mutation affects (`touches`).
    ///
    /// `ends` is the directory whose delegation the mutation would end, such as the target of an
    /// rmdir. If that directory is empty, its delegation is given back first. A mutation of a
    /// delegated directory ends its delegation too, unless it `sets_only_times`.
    pub fn begin_mutation(
        &mut self,
        touches: &OpEffects<'_>,
        ends: Option<InodeId>,
        sets_only_times: bool,
    ) -> BegunMutation {
        let own = touches.unlinked_name().and_then(|at| self.last_known_inode(at));
        if let Some(dir) = own.or(ends) {
            self.return_delegation_if_empty(dir);
        }
        let affected_dir_entries: Vec<_> =
            touches.affected_names().map(|at| (at.dir, at.name.to_vec())).collect();
        let mut open = Vec::new();
        for (dir, name) in &affected_dir_entries {
            let files = self
                .delegated_dirs
                .get(dir)
                .into_iter()
                .flat_map(|held| &held.local_only_open_files);
            // The leader must learn of each local open of a file that this mutation affects.
            // Normally the name identifies that file. But if another S3 writer has created the same
            // name, the leader renames the local file to `name.conflict-<id>`, without telling the
            // client. So such a name may refer to any of the directory's open files.
            let is_conflict = str::from_utf8(name).is_ok_and(|name| name.contains(".conflict-"));
            open.extend(
                files.filter(|(_, called)| is_conflict || *called == name).map(|(file, _)| *file),
            );
        }
        let (affected_inode, is_rename) = (touches.target_inode, touches.is_rename());
        let mutation = PendingMutation {
            affected_dir_entries,
            affected_inode,
            is_rename,
            sets_only_times,
            is_finished_waiting_for_reply: false,
        };
        self.invalidate_affected_entries(&mutation);
        if let Some(linked) = affected_inode.filter(|_| touches.added_name.is_some()) {
            // Other clients can reach the file by its new name, without a recall.
            self.forget_possible_log(linked);
        }
        self.last_pending_mutation_id += 1;
        self.pending_mutations_by_id.insert(self.last_pending_mutation_id, mutation);
        BegunMutation { id: self.last_pending_mutation_id, files_to_open: open }
    }

    /// Ends the tracking that [`Self::begin_mutation`] started. Call this when the metadata leader
    /// has answered the mutation, or the client has stopped waiting for the answer.
    pub fn end_mutation(&mut self, mutation_id: u64) {
        match self.pending_mutations_by_id.get_mut(&mutation_id) {
            Some(mutation) if self.batch_requesting_delegations.is_some() => {
                mutation.is_finished_waiting_for_reply = true
            }
            _ => drop(self.pending_mutations_by_id.remove(&mutation_id)),
        }
    }

    /// Invalidates the names and attributes, in the local copies of delegated directories, that
    /// `mutation` may change at the metadata leader.
    fn invalidate_affected_entries(&mut self, mutation: &PendingMutation) {
        for (dir, name) in &mutation.affected_dir_entries {
            let Some(held) = self.delegated_dirs.get_mut(dir) else { continue };
            held.is_attr_current = false;
            match held.entries.insert(name.clone(), None) {
                None => self.total_dir_entry_count += 1,
                Some(inode) => {
                    inode.into_iter().for_each(|inode| self.invalidate_cached_inode(inode))
                }
            }
        }
        if let Some(inode) = mutation.affected_inode {
            // A directory's entry in `cached_inodes` only says where it is, and that stays true.
            let is_file = |cached: &CachedInode| cached.attr.kind != FileKind::Directory;
            if self.cached_inodes.get(&inode).is_some_and(is_file) {
                self.invalidate_cached_inode(inode);
            } else if let Some(held) = self.delegated_dirs.get_mut(&inode) {
                held.is_attr_current = false;
                held.is_returning_delegation |= !mutation.sets_only_times;
            }
        }
        if mutation.is_rename {
            // A rename changes the attributes of the inode that it moves. The client doesn't know
            // the name of a delegated directory whose parent isn't delegated, so this rename might
            // move that directory. Mark the attributes of all such directories as outdated.
            for (dir, held) in &mut self.delegated_dirs {
                held.is_attr_current &= self.cached_inodes.contains_key(dir);
            }
        }
    }

    /// Drops an inode from the local copy of its delegated directory. Further changes of the inode
    /// then go directly to the metadata leader, and a file's content can no longer be queued as
    /// inline data.
    ///
    /// If the inode is itself a delegated directory, the client stops making changes in it, and
    /// gives the delegation back. A new inode may inherit its gid from the directory, whose
    /// attributes the client no longer knows.
    pub fn invalidate_cached_inode(&mut self, inode: InodeId) {
        if let Some(cached) = self.cached_inodes.remove(&inode) {
            self.remember_possible_log(cached);
        }
        if let Some(held) = self.delegated_dirs.get_mut(&inode) {
            (held.is_attr_current, held.is_returning_delegation) = (false, true);
        }
    }

    /// Refreshes the attributes of the delegated directory `dir` if they are outdated. The closure
    /// `cached` supplies the new attributes, from the metadata cache.
    ///
    /// The attributes become outdated when the client sends a change of the directory directly to
    /// the leader. This function does nothing while such a mutation, or any rename, is still
    /// pending, or if the delegation is about to be given back.
    pub fn refresh_dir_attr_if_stale(
        &mut self,
        dir: InodeId,
        cached: impl FnOnce() -> Option<Attr>,
    ) {
        let Some(held) = self
            .delegated_dirs
            .get_mut(&dir)
            .filter(|h| !h.is_attr_current && !h.is_returning_delegation)
        else {
            return;
        };
        let spares = |r: &PendingMutation| {
            !r.is_rename
                && r.affected_inode != Some(dir)
                && r.affected_dir_entries.iter().all(|(at, _)| *at != dir)
        };
        if let Some(attr) = self.pending_mutations_by_id.values().all(spares).then(cached).flatten()
        {
            (held.attr, held.is_attr_current) = (attr, true);
        }
    }

    /// Opens a file without the leader's knowledge, if this client has just created it. Returns the
    /// file's directory and attributes. The caller must call
    /// [`Self::untrack_open_unknown_to_leader`] at the last close.
    pub fn try_reopen_new_file(&mut self, file: InodeId, now: Instant) -> Option<(InodeId, Attr)> {
        let attr = self.attr(file, now)?.clone();
        let cached = self.cached_inodes.get_mut(&file)?;
        let held = self.delegated_dirs.get_mut(&cached.parent_dir).filter(|held| {
            !held.is_returning_delegation
                && held.local_only_open_files.len() < decide::LOCAL_ONLY_OPEN_FILES_PER_DIR_MAX
        })?;
        held.local_only_open_files.insert(file, cached.name_if_new.clone()?);
        if std::mem::take(&mut cached.is_closed_empty)
            && let Some((_, content)) = self.batch_queue.content_slot(file)
            && content.is_some()
        {
            (*content, cached.awaits_content) = (None, true);
        }
        Some((cached.parent_dir, attr))
    }

    /// Makes later opens of `files` go to the leader, because these files may get replacements
    /// (R254). An open that the leader doesn't know would then have a stale inode.
    pub fn forbid_reopening(&mut self, files: impl Iterator<Item = InodeId>) {
        for file in files {
            if let Some(cached) = self.cached_inodes.get_mut(&file) {
                cached.name_if_new = None;
            }
        }
    }

    /// Removes `file` from the list of files in `dir` that are open without the metadata leader's
    /// knowledge. Call this when the file was closed, or was opened at the leader. The delegation
    /// of `dir` can be given back only when that list is empty.
    pub fn untrack_open_unknown_to_leader(&mut self, dir: InodeId, file: InodeId) {
        self.delegated_dirs.get_mut(&dir).and_then(|held| held.local_only_open_files.remove(&file));
    }
}
