//! The client's part of delegations (docs/change/PROTOCOL.md, R49 and R143). No I/O and no clock.
//!
//! The holder of a delegation knows all names in the directory. It makes, changes and removes them
//! without a request (`decide`), and its changes leave in batches (`queue`). `policy` says when it
//! asks for a directory, and when it returns one.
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
use ebb_metaplane_protocol::batch::{Batch, Change, Numbers};
use ebb_metaplane_protocol::lease::GRACE_MAX;
use ebb_metaplane_protocol::op::Name;
use ebb_metaplane_protocol::query::{DirEntry, KnownPart};
use ebb_metaplane_protocol::touches::{Place, Touches};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

/// How long a listing, the absence of a name and the attributes of a file stay valid. Other tools
/// may change the bucket, and the leader checks the bucket only when it gets a request.
const KNOWN_MAX: Duration = Duration::from_secs(1);
/// How long the kernel may cache names and attributes of a delegated directory.
pub const KERNEL_CACHE_TTL: Duration = GRACE_MAX;

/// A moment on both clocks of the client.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic clock.
    pub instant: Instant,
    /// The time of day.
    pub day: Time,
}

/// Is told of each change before the change is added to its batch.
pub trait Observer {
    /// `batch` doesn't have the change yet.
    fn queued(&mut self, batch: &Batch, change: &Change);
}

impl Observer for () {
    fn queued(&mut self, _: &Batch, _: &Change) {}
}

/// An inode whose only name is in a delegated directory, and which no request has touched.
#[derive(Debug)]
struct CachedInode {
    dir: InodeId,
    attr: Attr,
    known: KnownPart,
    /// When the inode was listed or created.
    since: Instant,
    /// The inode is an open file that was created without inline data.
    awaits_inline_data: bool,
}

/// A delegated directory.
#[derive(Debug)]
struct DelegatedDir {
    attr: Attr,
    /// Whether `attr` is certain. After a request in the directory, only the leader knows its times
    /// and its link count.
    is_exact: bool,
    /// All names that may exist. If a name has no cached inode, only the leader knows more about
    /// it.
    names: BTreeMap<Name, Option<InodeId>>,
    /// Files that were made here and are open, perhaps without a handle in the log.
    open: BTreeMap<InodeId, Name>,
    /// How many bytes a key below the directory may add to the directory's prefix.
    key_headroom: usize,
    listed: Instant,
    /// When the client last asked for its listing.
    asked: Instant,
    /// When the leader last had a reason to compare all its names with the bucket.
    compared: Instant,
    /// When the leader last compared a single name of the directory with the bucket.
    looked_up: Instant,
    used: Instant,
    /// The inodes whose attributes or names the kernel has got, each after the time at which they
    /// expire there. The oldest come first.
    in_kernel: VecDeque<(Instant, InodeId)>,
    /// The number of subdirectories that the program is expected to remove next.
    expected_removals: usize,
    /// The directory accepts no more changes, and is about to be returned.
    is_closing: bool,
    /// A call waits for the return.
    is_recalled: bool,
}

/// The session's delegation state in one metadata shard. A session has delegations in only one
/// shard at a time, so a batch for an unreachable shard never delays a return in another shard.
#[derive(Debug, Default)]
struct ShardState {
    shard: u8,
    numbers: Numbers,
    /// The number after the last used one.
    next: u64,
    /// The log may have delegations of the session.
    may_hold: bool,
    /// The leader has recalled all delegations. The client must return them before it asks for
    /// more.
    is_recalled: bool,
}

/// A change that was sent as a request.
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
    /// The batches.
    pub queue: Queue,
    /// See [`Observer`].
    pub observer: O,
    session: SessionId,
    shards: u8,
    held: BTreeMap<InodeId, DelegatedDir>,
    nodes: HashMap<InodeId, CachedInode>,
    /// Number of names in all delegated directories.
    names: usize,
    shard_state: ShardState,
    /// Requests in flight, and ended requests whose effect may be missing from a listing in flight.
    requests: BTreeMap<u64, Request>,
    last_request: u64,
    /// The batch that asks for delegations, until it has ended.
    wanting: Option<u64>,
    /// A return is waiting for the end of the `wanting` batch. Until the return is queued, no other
    /// batch may ask for delegations.
    is_return_due: bool,
    /// For each directory that isn't delegated: the number of consecutive changes there, and the
    /// time of the last one.
    streaks: HashMap<InodeId, (u32, Instant)>,
    /// The directory and the time of the last change, if it was a removal.
    removing: Option<(InodeId, Instant)>,
    /// The time of the last change or new delegation, and the time up to which waits were already
    /// subtracted from idle times.
    worked: Option<(Instant, Instant)>,
    /// When a request was last seen in flight.
    requested: Option<Instant>,
    /// A reading of the leader's clock, and the two local instants between which it was taken.
    clock: Option<(Time, Instant, Instant)>,
    is_delete_denied: bool,
    is_memory_short: bool,
}

impl<O: Observer> Delegated<O> {
    /// A client without a session.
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
            removing: None,
            worked: None,
            requested: None,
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

    /// The attributes of an inode. `None`: they are not known here.
    pub fn attr(&self, inode: InodeId, now: Instant) -> Option<&Attr> {
        if let Some(held) = self.held.get(&inode) {
            return held.is_exact.then_some(&held.attr);
        }
        let node = self.nodes.get(&inode)?;
        // Other clients may change a subdirectory that isn't held.
        let is_exact = node.known == KnownPart::Attrs && node.attr.kind != FileKind::Directory;
        (is_exact && (node.awaits_inline_data || now < node.since + KNOWN_MAX))
            .then_some(&node.attr)
    }

    /// The inode of a name, or `Some(None)` if the name doesn't exist. `None`: not known here.
    pub fn entry(&self, dir: InodeId, name: &[u8], now: Instant) -> Option<Option<InodeId>> {
        let held = self.held.get(&dir)?;
        match held.names.get(name) {
            None => (now < held.compared + KNOWN_MAX).then_some(None),
            Some(inode) => {
                let node = self.nodes.get(&(*inode)?)?;
                let is_sure = self.holds(node.attr.inode) || now < node.since + KNOWN_MAX;
                (is_sure || node.awaits_inline_data).then_some(*inode)
            }
        }
    }

    /// Handles the leader's reply to a lookup that was sent at `sent`. If the name exists but was
    /// unknown here, another tool has created it.
    pub fn looked_up(&mut self, place: Place<'_>, exists: bool, sent: Instant) {
        let Some(held) = self.held.get_mut(&place.dir) else { return };
        if !exists {
            held.looked_up = held.looked_up.max(sent);
        } else if !held.names.contains_key(place.name) {
            held.names.insert(place.name.to_vec(), None);
            self.names += 1;
        }
    }

    /// The inode that a name had when it was last known here.
    pub fn remembers(&self, place: Place<'_>) -> Option<InodeId> {
        *self.held.get(&place.dir)?.names.get(place.name)?
    }

    /// The batch in flight that asks for delegations. No directory is returned before its end.
    pub fn wanting(&self) -> Option<u64> {
        self.wanting
    }

    /// At most `limit` entries after a name, and whether they are the last.
    pub fn page(
        &self,
        dir: InodeId,
        after: &[u8],
        limit: usize,
        now: Instant,
    ) -> Option<(Vec<DirEntry>, bool)> {
        let held = self.held.get(&dir).filter(|held| now < held.listed + KNOWN_MAX)?;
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

    /// Announces a change that is sent as a request. Returns the request's number, for
    /// [`Self::end_request`], and the open files that must get handles before the request is sent.
    /// `ends` is an inode that must not be delegated for the request, such as the directory that it
    /// removes, if the cache knows the inode.
    pub fn begin_request(
        &mut self,
        touches: &Touches<'_>,
        ends: Option<InodeId>,
    ) -> (u64, Vec<InodeId>) {
        let own = touches.ends().and_then(|at| self.remembers(at));
        if let Some(dir) = own.or(ends) {
            self.return_empty(dir);
        }
        let places: Vec<_> = touches.names().map(|at| (at.dir, at.name.to_vec())).collect();
        let mut open = Vec::new();
        for (dir, name) in &places {
            let files = self.held.get(dir).into_iter().flat_map(|held| &held.open);
            // The state machine may have given a conflict name to any of the open files.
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
            held.is_exact = false;
            match held.names.insert(name.clone(), None) {
                None => self.names += 1,
                Some(inode) => inode.into_iter().for_each(|inode| self.forget(inode)),
            }
        }
        request.inode.into_iter().for_each(|inode| self.forget(inode));
        if request.is_rename {
            // A rename may move any delegated directory whose own name isn't known here.
            for (dir, held) in &mut self.held {
                held.is_exact &= self.nodes.contains_key(dir);
            }
        }
    }

    /// Forgets an inode, so that only the leader decides about it. From now on a file gets no
    /// inline data. A directory gets no queued changes, because the group id of a new inode may
    /// depend on the directory's attributes.
    pub fn forget(&mut self, inode: InodeId) {
        self.nodes.remove(&inode);
        if let Some(held) = self.held.get_mut(&inode) {
            (held.is_exact, held.is_closing) = (false, true);
        }
    }

    /// Takes the attributes of a directory from the cache, if a request has changed them.
    pub fn learn(&mut self, dir: InodeId, cached: impl FnOnce() -> Option<Attr>) {
        let Some(held) = self.held.get_mut(&dir).filter(|h| !h.is_exact && !h.is_closing) else {
            return;
        };
        let spares = |r: &Request| !r.is_rename && r.places.iter().all(|(at, _)| *at != dir);
        if let Some(attr) = self.requests.values().all(spares).then(cached).flatten() {
            (held.attr, held.is_exact) = (attr, true);
        }
    }

    /// Notes that a file that was made in `dir` has a handle in the log, or is closed.
    pub fn needs_no_handle(&mut self, dir: InodeId, file: InodeId) {
        self.held.get_mut(&dir).and_then(|held| held.open.remove(&file));
    }
}
