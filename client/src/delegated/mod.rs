//! The client's part of delegations (docs/change/PROTOCOL.md, R49 and R143). No I/O and no clock.
//!
//! A *delegation* lets one client change a directory without asking the leader. The holder knows
//! all names in the directory. It creates, changes and removes them locally (`decide`), and sends
//! the changes in batches (`queue`). `policy` says when the client asks for a delegation, and when
//! it returns one.
//!
//! The caller has three duties. It sends each request after the queued batches, and announces each
//! request that changes something with [`DelegationTable::begin_mutation`]. It drops from its cache
//! whatever a queued change touches. And it uses this type only while it has a lease (R52), because
//! otherwise its session may have ended.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod decide;
mod policy;
mod queue;
#[cfg(test)]
mod tests;

pub use decide::{NewInodeSpec, QueueChangeOutcome};
pub use policy::{DELEGATION_IDLE_TIMEOUT, IDLE_TIMER_PAUSE_MAX};
pub use queue::ChangeBatchQueue;

use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::attr::{Attr, FileKind, UnixNanos};
use ebb_metaplane_protocol::batch::{ChangeBatch, DelegatedChange, ReservedInodeRanges};
use ebb_metaplane_protocol::lease::KERNEL_CACHE_GRACE_PERIOD_MAX;
use ebb_metaplane_protocol::op::EntryName;
use ebb_metaplane_protocol::query::{AttrCompleteness, DirEntry};
use ebb_metaplane_protocol::touches::{NameInDir, OpEffects};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

/// How long a listing, the absence of a name and the attributes of a file stay valid. Other tools
/// may change the bucket, and the leader checks the bucket only when it gets a request.
const S3_REVALIDATION_INTERVAL: Duration = Duration::from_secs(1);
/// How long the kernel may cache the names and attributes that come from a delegated directory.
pub const KERNEL_CACHE_TTL: Duration = KERNEL_CACHE_GRACE_PERIOD_MAX;

/// The current time on both clocks of the client: the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct ClockReadings {
    /// The monotonic clock.
    pub monotonic: Instant,
    /// The wall-clock time.
    pub wall_clock: UnixNanos,
}

/// A hook that is called for each queued change, just before the change is added to its batch.
pub trait QueuedChangeObserver {
    /// Called with a change that is about to be added to `batch`.
    fn on_change_queued(&mut self, batch: &ChangeBatch, change: &DelegatedChange);
}

impl QueuedChangeObserver for () {
    fn on_change_queued(&mut self, _: &ChangeBatch, _: &DelegatedChange) {}
}

/// The cached attributes of an inode whose only name is in a delegated directory. The entry is
/// dropped when a request touches the inode.
#[derive(Debug)]
struct CachedInode {
    parent_dir: InodeId,
    attr: Attr,
    valid_attr_fields: AttrCompleteness,
    /// When the inode was listed or created.
    cached_at: Instant,
    /// Whether the inode is a new file that is still open, and whose content has not been queued as
    /// inline data yet.
    awaits_inline_data: bool,
}

/// A delegated directory.
#[derive(Debug)]
struct DelegatedDir {
    attr: Attr,
    /// Whether `attr` is known to be current. After a change in the directory was sent as a
    /// request, only the leader knows the directory's times and link count.
    is_attr_current: bool,
    /// All names that may exist in the directory, each with its inode. `None`: only the leader
    /// knows whether the name exists, and what it points to.
    entries: BTreeMap<EntryName, Option<InodeId>>,
    /// The files that were created in this directory without a request and are still open, with
    /// their names. They may have no handle at the leader yet.
    handleless_open_files: BTreeMap<InodeId, EntryName>,
    /// Maximum number of bytes that a path below this directory may add to the directory's S3 key
    /// prefix.
    s3_key_headroom_bytes: usize,
    listed_at: Instant,
    /// When the client last asked the leader for this directory's listing.
    listing_requested_at: Instant,
    /// When the leader was last prompted to compare all names of this directory with the S3 bucket.
    revalidated_at: Instant,
    /// When the leader last compared a single name of the directory with the bucket.
    last_negative_lookup_at: Instant,
    last_used_at: Instant,
    /// The inodes whose attributes or names the kernel has got, each after the time at which they
    /// expire there. The oldest come first.
    kernel_cache_expiries: VecDeque<(Instant, InodeId)>,
    /// The number of subdirectories that the program is expected to remove next.
    expected_rmdir_count: usize,
    /// Whether the delegation is about to be returned. The directory then accepts no more queued
    /// changes.
    is_being_returned: bool,
    /// A call waits for the return.
    is_recalled: bool,
}

/// The session's delegation state in one metadata shard. A session has delegations in only one
/// shard at a time, so a batch for an unreachable shard never delays a return in another shard.
#[derive(Debug, Default)]
struct ShardDelegationState {
    shard: u8,
    reserved_inodes: ReservedInodeRanges,
    /// The lowest inode number that this client has not yet used for a new inode.
    next_inode_number: u64,
    /// Whether the metadata log may still record delegations of this session, which must then be
    /// returned.
    may_hold_delegations: bool,
    /// The leader has recalled all delegations. The client must return them before it asks for
    /// more.
    are_all_delegations_recalled: bool,
}

/// A change that was sent as a request instead of being queued, with the names and the inode that
/// it affects.
#[derive(Debug)]
struct PendingMutation {
    affected_dir_entries: Vec<(InodeId, EntryName)>,
    affected_inode: Option<InodeId>,
    is_rename: bool,
    has_ended: bool,
}

/// A client's delegated directories, and its queue of changes in them.
#[derive(Debug)]
pub struct DelegationTable<O = ()> {
    /// The batches of changes that the leader has not confirmed yet.
    pub batch_queue: ChangeBatchQueue,
    /// The hook that is called for each queued change.
    pub change_observer: O,
    session: SessionId,
    shard_count: u8,
    delegated_dirs: BTreeMap<InodeId, DelegatedDir>,
    cached_inodes: HashMap<InodeId, CachedInode>,
    /// Number of names in all delegated directories.
    total_dir_entry_count: usize,
    shard_state: ShardDelegationState,
    /// This client's changes that are in flight as requests, by number. A finished request stays
    /// while a listing is in flight, because that listing may lack its effect.
    pending_mutations_by_number: BTreeMap<u64, PendingMutation>,
    last_mutation_number: u64,
    /// The number of the batch that asks the leader for delegations, until that batch has its
    /// reply.
    delegation_request_batch_number: Option<u64>,
    /// Whether the return of a delegation waits for the reply to the batch that asks for
    /// delegations. Until the return is queued, no other batch may ask for delegations.
    has_deferred_delegation_return: bool,
    /// For each directory that isn't delegated: the number of consecutive changes there, and the
    /// time of the last one.
    change_streak_by_dir: HashMap<InodeId, (u32, Instant)>,
    /// The directory and the time of the last queued change, if that change was a removal. Used to
    /// recognise `rm -r`.
    last_unlink_dir_and_time: Option<(InodeId, Instant)>,
    /// Two times for the idle timer of delegations: when the client last queued a change or got a
    /// delegation, and up to when waits for the leader were already excluded from idle time.
    idle_timer_instants: Option<(Instant, Instant)>,
    /// When the client last saw that one of its changes was in flight as a request.
    pending_mutation_seen_at: Option<Instant>,
    /// A reading of the leader's clock, and the two local instants between which it was taken.
    leader_clock_sample: Option<(UnixNanos, Instant, Instant)>,
    is_s3_delete_denied: bool,
    is_memory_node_space_low: bool,
}

impl<O: QueuedChangeObserver> DelegationTable<O> {
    /// Creates the state of a client that has no session and no delegations yet.
    pub fn new(batch_queue: ChangeBatchQueue, change_observer: O) -> Self {
        Self {
            batch_queue,
            change_observer,
            session: SessionId(0),
            shard_count: 1,
            delegated_dirs: BTreeMap::new(),
            cached_inodes: HashMap::default(),
            total_dir_entry_count: 0,
            shard_state: ShardDelegationState::default(),
            pending_mutations_by_number: BTreeMap::new(),
            last_mutation_number: 0,
            delegation_request_batch_number: None,
            has_deferred_delegation_return: false,
            change_streak_by_dir: HashMap::default(),
            last_unlink_dir_and_time: None,
            idle_timer_instants: None,
            pending_mutation_seen_at: None,
            leader_clock_sample: None,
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
        }
    }

    /// Whether a directory is delegated to this client.
    pub fn is_dir_delegated(&self, dir: InodeId) -> bool {
        self.delegated_dirs.contains_key(&dir)
    }

    /// Whether an inode is a delegated directory, or is known to be in one.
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

    fn enqueue_in_delegation_shard(&mut self, change: DelegatedChange) {
        self.enqueue_in_shard(self.shard_state.shard, change);
    }

    fn enqueue_in_shard(&mut self, shard: u8, change: DelegatedChange) {
        self.batch_queue.push_change(self.session, shard, change, |batch, new| {
            self.change_observer.on_change_queued(batch, new)
        });
    }

    /// The attributes of a delegated directory, or of an inode in one. `None`: they are unknown or
    /// too old, so the leader must be asked.
    pub fn attr(&self, inode: InodeId, now: Instant) -> Option<&Attr> {
        if let Some(held) = self.delegated_dirs.get(&inode) {
            return held.is_attr_current.then_some(&held.attr);
        }
        let node = self.cached_inodes.get(&inode)?;
        // A subdirectory that isn't delegated itself may be changed by other clients, so its cached
        // attributes are not used.
        let is_attr_exact = node.valid_attr_fields == AttrCompleteness::Attrs
            && node.attr.kind != FileKind::Directory;
        (is_attr_exact
            && (node.awaits_inline_data || now < node.cached_at + S3_REVALIDATION_INTERVAL))
            .then_some(&node.attr)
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
                let node = self.cached_inodes.get(&(*inode)?)?;
                let is_sure = self.is_dir_delegated(node.attr.inode)
                    || now < node.cached_at + S3_REVALIDATION_INTERVAL;
                (is_sure || node.awaits_inline_data).then_some(*inode)
            }
        }
    }

    /// Handles the leader's reply to a lookup that was sent at `sent`. If the name exists but was
    /// unknown here, another tool has created it.
    pub fn record_lookup_reply(&mut self, place: NameInDir<'_>, exists: bool, sent: Instant) {
        let Some(held) = self.delegated_dirs.get_mut(&place.dir) else { return };
        if !exists {
            held.last_negative_lookup_at = held.last_negative_lookup_at.max(sent);
        } else if !held.entries.contains_key(place.name) {
            held.entries.insert(place.name.to_vec(), None);
            self.total_dir_entry_count += 1;
        }
    }

    /// The inode that a name in a delegated directory last pointed to, even if that knowledge is
    /// too old to answer a look-up.
    pub fn last_known_inode(&self, place: NameInDir<'_>) -> Option<InodeId> {
        *self.delegated_dirs.get(&place.dir)?.entries.get(place.name)?
    }

    /// The number of the unanswered batch that asks the leader for delegations, if any. No
    /// delegation is returned before that batch has its reply.
    pub fn delegation_request_batch_number(&self) -> Option<u64> {
        self.delegation_request_batch_number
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
            let node = self.cached_inodes.get(&(*inode)?)?;
            let (attr, attr_completeness) =
                match (self.attr(node.attr.inode, now), node.valid_attr_fields) {
                    (Some(attr), _) => (attr, AttrCompleteness::Attrs),
                    (None, AttrCompleteness::Name) => (&node.attr, AttrCompleteness::Name),
                    (None, _) => (&node.attr, AttrCompleteness::Kind),
                };
            Some(DirEntry { name: name.clone(), attr: attr.clone(), attr_completeness })
        };
        let mut rest = held.entries.range::<[u8], _>((Excluded(after), Unbounded));
        let entries = rest.by_ref().take(limit).map(entry).collect::<Option<_>>()?;
        Some((entries, rest.next().is_none()))
    }

    /// Lets the kernel cache the attributes of an inode, and the names in it, for
    /// [`KERNEL_CACHE_TTL`]. Returns `false` if the delegation that covers them may end sooner.
    pub fn allow_kernel_cache(&mut self, inode: InodeId, now: Instant) -> bool {
        let parent = self
            .cached_inodes
            .get(&inode)
            .map(|node| node.parent_dir)
            .filter(|_| !self.is_dir_delegated(inode));
        let held = self
            .delegated_dirs
            .get_mut(&parent.unwrap_or(inode))
            .filter(|held| !held.is_being_returned);
        let Some(held) = held else { return false };
        held.drop_expired_kernel_cache_entries(now);
        held.kernel_cache_expiries.push_back((now + KERNEL_CACHE_TTL, inode));
        true
    }

    /// Announces a change that is sent as a request instead of being queued. Returns a number for
    /// [`Self::end_mutation`], and the open files that must get handles before the request is sent.
    /// `ends` is an inode whose delegation must be returned first, such as the directory that the
    /// request removes, if the cache knows that inode.
    pub fn begin_mutation(
        &mut self,
        touches: &OpEffects<'_>,
        ends: Option<InodeId>,
    ) -> (u64, Vec<InodeId>) {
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
                .flat_map(|held| &held.handleless_open_files);
            // The leader may have renamed any of the open files to a `.conflict-` name. So a
            // request for such a name may affect all of them, and all get handles.
            let is_conflict = str::from_utf8(name).is_ok_and(|name| name.contains(".conflict-"));
            open.extend(
                files.filter(|(_, called)| is_conflict || *called == name).map(|(file, _)| *file),
            );
        }
        let (affected_inode, is_rename) = (touches.target_inode, touches.is_rename());
        let mutation =
            PendingMutation { affected_dir_entries, affected_inode, is_rename, has_ended: false };
        self.invalidate_affected_entries(&mutation);
        self.last_mutation_number += 1;
        self.pending_mutations_by_number.insert(self.last_mutation_number, mutation);
        (self.last_mutation_number, open)
    }

    /// Notes that a request has its reply, or was given up.
    pub fn end_mutation(&mut self, mutation_number: u64) {
        match self.pending_mutations_by_number.get_mut(&mutation_number) {
            Some(mutation) if self.delegation_request_batch_number.is_some() => {
                mutation.has_ended = true
            }
            _ => drop(self.pending_mutations_by_number.remove(&mutation_number)),
        }
    }

    /// Forgets the names and attributes that a request may change.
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
        mutation.affected_inode.into_iter().for_each(|inode| self.invalidate_cached_inode(inode));
        if mutation.is_rename {
            // A rename may move a delegated directory whose parent isn't delegated, without this
            // client noticing. So the attributes of those directories count as uncertain.
            for (dir, held) in &mut self.delegated_dirs {
                held.is_attr_current &= self.cached_inodes.contains_key(dir);
            }
        }
    }

    /// Drops the cached state of an inode, so that its further changes go to the leader as
    /// requests. A file can no longer get inline data. A directory takes no more queued changes,
    /// because the group id of a new inode may depend on the directory's attributes.
    pub fn invalidate_cached_inode(&mut self, inode: InodeId) {
        self.cached_inodes.remove(&inode);
        if let Some(held) = self.delegated_dirs.get_mut(&inode) {
            (held.is_attr_current, held.is_being_returned) = (false, true);
        }
    }

    /// Refreshes the attributes of a delegated directory from the metadata cache (`cached`), if an
    /// earlier request has made the delegation's own copy uncertain.
    pub fn refresh_dir_attr_if_stale(
        &mut self,
        dir: InodeId,
        cached: impl FnOnce() -> Option<Attr>,
    ) {
        let Some(held) = self
            .delegated_dirs
            .get_mut(&dir)
            .filter(|h| !h.is_attr_current && !h.is_being_returned)
        else {
            return;
        };
        let spares = |r: &PendingMutation| {
            !r.is_rename && r.affected_dir_entries.iter().all(|(at, _)| *at != dir)
        };
        if let Some(attr) =
            self.pending_mutations_by_number.values().all(spares).then(cached).flatten()
        {
            (held.attr, held.is_attr_current) = (attr, true);
        }
    }

    /// Records that a file that was created in the delegated directory `dir` has got a handle, or
    /// was closed. The file then no longer delays the return of the delegation.
    pub fn untrack_handleless_file(&mut self, dir: InodeId, file: InodeId) {
        self.delegated_dirs.get_mut(&dir).and_then(|held| held.handleless_open_files.remove(&file));
    }
}
