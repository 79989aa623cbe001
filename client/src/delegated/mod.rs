//! The client's part of delegations (docs/change/PROTOCOL.md, R49 and R143). No I/O and no clock.
//!
//! A *delegation* lets one client change a directory without asking the leader. The holder knows
//! all names in the directory. It creates, changes and removes them locally (`decide`), and sends
//! the changes in batches (`queue`). `policy` says when the client asks for a delegation, and when
//! it returns one.
//!
//! The caller has three duties. It sends each request after the queued batches, and announces each
//! request that changes something with [`Delegated::begin_request`]. It drops from its cache
//! whatever a queued change touches. And it uses this type only while it has a lease (R52), because
//! otherwise its session may have ended.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod decide;
mod policy;
mod queue;
#[cfg(test)]
mod tests;

pub use decide::{Decided, New};
pub use policy::{IDLE, WAIT_MAX};
pub use queue::Queue;

use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::attr::{Attr, FileKind, Time};
use ebb_metaplane_protocol::batch::{Batch, Change, ReservedInodeNumbers};
use ebb_metaplane_protocol::lease::GRACE_MAX;
use ebb_metaplane_protocol::op::Name;
use ebb_metaplane_protocol::query::{DirEntry, KnownPart};
use ebb_metaplane_protocol::touches::{NameInDir, Touches};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

/// How long a listing, the absence of a name and the attributes of a file stay valid. Other tools
/// may change the bucket, and the leader checks the bucket only when it gets a request.
const BUCKET_KNOWLEDGE_TTL: Duration = Duration::from_secs(1);
/// How long the kernel may cache the names and attributes that come from a delegated directory.
pub const KERNEL_CACHE_TTL: Duration = GRACE_MAX;

/// The current time on both clocks of the client: the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic clock.
    pub instant: Instant,
    /// The wall-clock time.
    pub day: Time,
}

/// A hook that is called for each queued change, just before the change is added to its batch.
pub trait Observer {
    /// Called with a change that is about to be added to `batch`.
    fn queued(&mut self, batch: &Batch, change: &Change);
}

impl Observer for () {
    fn queued(&mut self, _: &Batch, _: &Change) {}
}

/// The cached attributes of an inode whose only name is in a delegated directory. The entry is
/// dropped when a request touches the inode.
#[derive(Debug)]
struct CachedInode {
    dir: InodeId,
    attr: Attr,
    known: KnownPart,
    /// When the inode was listed or created.
    since: Instant,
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
    is_attr_exact: bool,
    /// All names that may exist in the directory, each with its inode. `None`: only the leader
    /// knows whether the name exists, and what it points to.
    names: BTreeMap<Name, Option<InodeId>>,
    /// The files that were created in this directory without a request and are still open, with
    /// their names. They may have no handle at the leader yet.
    open: BTreeMap<InodeId, Name>,
    /// Maximum number of bytes that a path below this directory may add to the directory's S3 key
    /// prefix.
    key_headroom: usize,
    listed: Instant,
    /// When the client last asked the leader for this directory's listing.
    listing_requested_at: Instant,
    /// When the leader was last prompted to compare all names of this directory with the S3 bucket.
    compared_with_bucket_at: Instant,
    /// When the leader last compared a single name of the directory with the bucket.
    looked_up: Instant,
    used: Instant,
    /// The inodes whose attributes or names the kernel has got, each after the time at which they
    /// expire there. The oldest come first.
    in_kernel: VecDeque<(Instant, InodeId)>,
    /// The number of subdirectories that the program is expected to remove next.
    expected_removals: usize,
    /// Whether the delegation is about to be returned. The directory then accepts no more queued
    /// changes.
    is_closing: bool,
    /// A call waits for the return.
    is_recalled: bool,
}

/// The session's delegation state in one metadata shard. A session has delegations in only one
/// shard at a time, so a batch for an unreachable shard never delays a return in another shard.
#[derive(Debug, Default)]
struct ShardState {
    shard: u8,
    numbers: ReservedInodeNumbers,
    /// The lowest inode number that this client has not yet used for a new inode.
    next: u64,
    /// Whether the metadata log may still record delegations of this session, which must then be
    /// returned.
    may_hold: bool,
    /// The leader has recalled all delegations. The client must return them before it asks for
    /// more.
    is_recalled: bool,
}

/// A change that was sent as a request instead of being queued, with the names and the inode that
/// it affects.
#[derive(Debug)]
struct Request {
    places: Vec<(InodeId, Name)>,
    inode: Option<InodeId>,
    is_rename: bool,
    has_ended: bool,
}

/// A client's delegated directories, and its queue of changes in them.
#[derive(Debug)]
pub struct Delegated<O = ()> {
    /// The batches of changes that the leader has not confirmed yet.
    pub queue: Queue,
    /// The hook that is called for each queued change.
    pub observer: O,
    session: SessionId,
    shards: u8,
    held: BTreeMap<InodeId, DelegatedDir>,
    nodes: HashMap<InodeId, CachedInode>,
    /// Number of names in all delegated directories.
    names: usize,
    shard_state: ShardState,
    /// This client's changes that are in flight as requests, by number. A finished request stays
    /// while a listing is in flight, because that listing may lack its effect.
    requests: BTreeMap<u64, Request>,
    last_request: u64,
    /// The number of the batch that asks the leader for delegations, until that batch has its
    /// reply.
    wanting: Option<u64>,
    /// Whether the return of a delegation waits for the reply to the batch that asks for
    /// delegations. Until the return is queued, no other batch may ask for delegations.
    is_return_due: bool,
    /// For each directory that isn't delegated: the number of consecutive changes there, and the
    /// time of the last one.
    streaks: HashMap<InodeId, (u32, Instant)>,
    /// The directory and the time of the last queued change, if that change was a removal. Used to
    /// recognise `rm -r`.
    last_removal: Option<(InodeId, Instant)>,
    /// Two times for the idle timer of delegations: when the client last queued a change or got a
    /// delegation, and up to when waits for the leader were already excluded from idle time.
    worked: Option<(Instant, Instant)>,
    /// When the client last saw that one of its changes was in flight as a request.
    request_seen_at: Option<Instant>,
    /// A reading of the leader's clock, and the two local instants between which it was taken.
    clock: Option<(Time, Instant, Instant)>,
    is_delete_denied: bool,
    is_memory_short: bool,
}

impl<O: Observer> Delegated<O> {
    /// Creates the state of a client that has no session and no delegations yet.
    pub fn new(queue: Queue, observer: O) -> Self {
        Self {
            queue,
            observer,
            session: SessionId(0),
            shards: 1,
            held: BTreeMap::new(),
            nodes: HashMap::default(),
            names: 0,
            shard_state: ShardState::default(),
            requests: BTreeMap::new(),
            last_request: 0,
            wanting: None,
            is_return_due: false,
            streaks: HashMap::default(),
            last_removal: None,
            worked: None,
            request_seen_at: None,
            clock: None,
            is_delete_denied: false,
            is_memory_short: false,
        }
    }

    /// Sets the client's session. If the session is new, all delegations of the old one are
    /// dropped.
    pub fn in_session(&mut self, session: SessionId, shards: u8) {
        if session != self.session {
            (self.session, self.shards, self.names) = (session, shards, 0);
            (self.held, self.nodes, self.shard_state) = Default::default();
        }
    }

    /// Whether a directory is delegated to this client.
    pub fn holds(&self, dir: InodeId) -> bool {
        self.held.contains_key(&dir)
    }

    /// Whether an inode is a delegated directory, or is known to be in one.
    pub fn covers(&self, inode: InodeId) -> bool {
        self.holds(inode) || self.nodes.contains_key(&inode)
    }

    /// Number of delegated directories.
    pub fn count(&self) -> usize {
        self.held.len()
    }

    /// The metadata shard of all delegated directories, if there are any.
    pub fn shard(&self) -> Option<u8> {
        (!self.held.is_empty()).then_some(self.shard_state.shard)
    }

    fn push(&mut self, change: Change) {
        self.push_in(self.shard_state.shard, change);
    }

    fn push_in(&mut self, shard: u8, change: Change) {
        self.queue.push(self.session, shard, change, |batch, new| self.observer.queued(batch, new));
    }

    /// The attributes of a delegated directory, or of an inode in one. `None`: they are unknown or
    /// too old, so the leader must be asked.
    pub fn attr(&self, inode: InodeId, now: Instant) -> Option<&Attr> {
        if let Some(held) = self.held.get(&inode) {
            return held.is_attr_exact.then_some(&held.attr);
        }
        let node = self.nodes.get(&inode)?;
        // A subdirectory that isn't delegated itself may be changed by other clients, so its cached
        // attributes are not used.
        let is_attr_exact = node.known == KnownPart::Attrs && node.attr.kind != FileKind::Directory;
        (is_attr_exact && (node.awaits_inline_data || now < node.since + BUCKET_KNOWLEDGE_TTL))
            .then_some(&node.attr)
    }

    /// Looks up a name in a delegated directory. `Some(None)`: the name doesn't exist. `None`: the
    /// client doesn't know, so the leader must be asked.
    pub fn entry(&self, dir: InodeId, name: &[u8], now: Instant) -> Option<Option<InodeId>> {
        let held = self.held.get(&dir)?;
        match held.names.get(name) {
            None => (now < held.compared_with_bucket_at + BUCKET_KNOWLEDGE_TTL).then_some(None),
            Some(inode) => {
                let node = self.nodes.get(&(*inode)?)?;
                let is_sure =
                    self.holds(node.attr.inode) || now < node.since + BUCKET_KNOWLEDGE_TTL;
                (is_sure || node.awaits_inline_data).then_some(*inode)
            }
        }
    }

    /// Handles the leader's reply to a lookup that was sent at `sent`. If the name exists but was
    /// unknown here, another tool has created it.
    pub fn looked_up(&mut self, place: NameInDir<'_>, exists: bool, sent: Instant) {
        let Some(held) = self.held.get_mut(&place.dir) else { return };
        if !exists {
            held.looked_up = held.looked_up.max(sent);
        } else if !held.names.contains_key(place.name) {
            held.names.insert(place.name.to_vec(), None);
            self.names += 1;
        }
    }

    /// The inode that a name in a delegated directory last pointed to, even if that knowledge is
    /// too old to answer a look-up.
    pub fn remembers(&self, place: NameInDir<'_>) -> Option<InodeId> {
        *self.held.get(&place.dir)?.names.get(place.name)?
    }

    /// The number of the unanswered batch that asks the leader for delegations, if any. No
    /// delegation is returned before that batch has its reply.
    pub fn wanting(&self) -> Option<u64> {
        self.wanting
    }

    /// Lists a delegated directory: at most `limit` entries after the name `after`, and whether
    /// they are the last entries. `None`: the leader must be asked.
    pub fn page(
        &self,
        dir: InodeId,
        after: &[u8],
        limit: usize,
        now: Instant,
    ) -> Option<(Vec<DirEntry>, bool)> {
        let held = self.held.get(&dir).filter(|held| now < held.listed + BUCKET_KNOWLEDGE_TTL)?;
        let entry = |(name, inode): (&Name, &Option<InodeId>)| {
            let node = self.nodes.get(&(*inode)?)?;
            let (attr, known) = match (self.attr(node.attr.inode, now), node.known) {
                (Some(attr), _) => (attr, KnownPart::Attrs),
                (None, KnownPart::Name) => (&node.attr, KnownPart::Name),
                (None, _) => (&node.attr, KnownPart::Kind),
            };
            Some(DirEntry { name: name.clone(), attr: attr.clone(), known })
        };
        let mut rest = held.names.range::<[u8], _>((Excluded(after), Unbounded));
        let entries = rest.by_ref().take(limit).map(entry).collect::<Option<_>>()?;
        Some((entries, rest.next().is_none()))
    }

    /// Lets the kernel cache the attributes of an inode, and the names in it, for
    /// [`KERNEL_CACHE_TTL`]. Returns `false` if the delegation that covers them may end sooner.
    pub fn allow_kernel_cache(&mut self, inode: InodeId, now: Instant) -> bool {
        let parent = self.nodes.get(&inode).map(|node| node.dir).filter(|_| !self.holds(inode));
        let held = self.held.get_mut(&parent.unwrap_or(inode)).filter(|held| !held.is_closing);
        let Some(held) = held else { return false };
        held.expire_in_kernel(now);
        held.in_kernel.push_back((now + KERNEL_CACHE_TTL, inode));
        true
    }

    /// Announces a change that is sent as a request instead of being queued. Returns a number for
    /// [`Self::end_request`], and the open files that must get handles before the request is sent.
    /// `ends` is an inode whose delegation must be returned first, such as the directory that the
    /// request removes, if the cache knows that inode.
    pub fn begin_request(
        &mut self,
        touches: &Touches<'_>,
        ends: Option<InodeId>,
    ) -> (u64, Vec<InodeId>) {
        let own = touches.unlinked_name().and_then(|at| self.remembers(at));
        if let Some(dir) = own.or(ends) {
            self.return_empty(dir);
        }
        let places: Vec<_> = touches.names().map(|at| (at.dir, at.name.to_vec())).collect();
        let mut open = Vec::new();
        for (dir, name) in &places {
            let files = self.held.get(dir).into_iter().flat_map(|held| &held.open);
            // The leader may have renamed any of the open files to a `.conflict-` name. So a
            // request for such a name may affect all of them, and all get handles.
            let is_conflict = str::from_utf8(name).is_ok_and(|name| name.contains(".conflict-"));
            open.extend(
                files.filter(|(_, called)| is_conflict || *called == name).map(|(file, _)| *file),
            );
        }
        let (inode, is_rename) = (touches.inode, touches.is_rename());
        let request = Request { places, inode, is_rename, has_ended: false };
        self.forget_touched(&request);
        self.last_request += 1;
        self.requests.insert(self.last_request, request);
        (self.last_request, open)
    }

    /// Notes that a request has its reply, or was given up.
    pub fn end_request(&mut self, number: u64) {
        match self.requests.get_mut(&number) {
            Some(request) if self.wanting.is_some() => request.has_ended = true,
            _ => drop(self.requests.remove(&number)),
        }
    }

    /// Forgets the names and attributes that a request may change.
    fn forget_touched(&mut self, request: &Request) {
        for (dir, name) in &request.places {
            let Some(held) = self.held.get_mut(dir) else { continue };
            held.is_attr_exact = false;
            match held.names.insert(name.clone(), None) {
                None => self.names += 1,
                Some(inode) => inode.into_iter().for_each(|inode| self.forget(inode)),
            }
        }
        request.inode.into_iter().for_each(|inode| self.forget(inode));
        if request.is_rename {
            // A rename may move a delegated directory whose parent isn't delegated, without this
            // client noticing. So the attributes of those directories count as uncertain.
            for (dir, held) in &mut self.held {
                held.is_attr_exact &= self.nodes.contains_key(dir);
            }
        }
    }

    /// Drops the cached state of an inode, so that its further changes go to the leader as
    /// requests. A file can no longer get inline data. A directory takes no more queued changes,
    /// because the group id of a new inode may depend on the directory's attributes.
    pub fn forget(&mut self, inode: InodeId) {
        self.nodes.remove(&inode);
        if let Some(held) = self.held.get_mut(&inode) {
            (held.is_attr_exact, held.is_closing) = (false, true);
        }
    }

    /// Refreshes the attributes of a delegated directory from the metadata cache (`cached`), if an
    /// earlier request has made the delegation's own copy uncertain.
    pub fn learn(&mut self, dir: InodeId, cached: impl FnOnce() -> Option<Attr>) {
        let Some(held) = self.held.get_mut(&dir).filter(|h| !h.is_attr_exact && !h.is_closing)
        else {
            return;
        };
        let spares = |r: &Request| !r.is_rename && r.places.iter().all(|(at, _)| *at != dir);
        if let Some(attr) = self.requests.values().all(spares).then(cached).flatten() {
            (held.attr, held.is_attr_exact) = (attr, true);
        }
    }

    /// Records that a file that was created in the delegated directory `dir` has got a handle, or
    /// was closed. The file then no longer delays the return of the delegation.
    pub fn needs_no_handle(&mut self, dir: InodeId, file: InodeId) {
        self.held.get_mut(&dir).and_then(|held| held.open.remove(&file));
    }
}
