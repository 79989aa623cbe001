//! Decides when a client asks for a delegation, and when it returns one. Both go through the queue,
//! so a late reply can't bring back a delegation that has ended.

use super::{BUCKET_KNOWLEDGE_TTL, CachedInode, Delegated, DelegatedDir, Observer, ShardState};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, FileKind};
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATIONS, Batch, BatchReply, Change, DELEGATED_ENTRIES_MAX, IN_KERNEL_MAX,
    KEY_HEADROOM_BYTES, Listing, WANTED_DIRS_MAX, WantedDelegations,
};
use ebb_metaplane_protocol::shards::shard_of_inode;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// A delegation is returned after this time without a change.
pub const IDLE: Duration = Duration::from_millis(250);
/// Maximum time spent waiting for a server, or for the bytes of a new file, that is not counted as
/// idle time of a delegation.
pub const WAIT_MAX: Duration = Duration::from_secs(3);
/// A client asks for a delegation after this many consecutive changes in a directory, and again
/// each time their number has doubled.
const CHANGE_STREAK_MIN: u32 = 4;
/// Once a directory has had this many consecutive changes, the client asks for its delegation again
/// at each multiple of this number.
const CHANGE_STREAK_RETRY_STEP: u32 = 256;
/// For each consecutive change in a directory, the client accepts a delegation whose listing has
/// this many more names. So a large directory is delegated only after many changes.
const NAMES_PER_CHANGE: u32 = 64;
/// Maximum number of directories for which consecutive changes are counted.
const DIRS_WITH_STREAK_MAX: usize = 4_096;

impl DelegatedDir {
    pub(super) fn new(attr: Attr, key_headroom: usize, now: Instant) -> Self {
        Self {
            attr,
            is_attr_exact: true,
            names: BTreeMap::new(),
            open: BTreeMap::new(),
            key_headroom,
            listed: now,
            listing_requested_at: now,
            compared_with_bucket_at: now,
            looked_up: now,
            used: now,
            in_kernel: VecDeque::new(),
            expected_removals: 0,
            is_closing: false,
            is_recalled: false,
        }
    }

    pub(super) fn expire_in_kernel(&mut self, now: Instant) {
        while self.in_kernel.pop_front_if(|(end, _)| *end <= now).is_some() {}
    }

    fn recall(&mut self) {
        (self.is_closing, self.is_recalled) = (true, true);
    }

    /// The inodes that the directory's return has to list. `None`: the return waits until they have
    /// expired in the kernel, because no request of this client can be waiting for it, or because
    /// they are too many.
    fn in_kernel_at_return(&self, has_request: bool) -> Option<Vec<InodeId>> {
        // Another client's recall is no reason to return early: that client would wait for the
        // grace period instead.
        if !(self.is_recalled && has_request) {
            return self.in_kernel.is_empty().then(Vec::new);
        }
        let inodes = BTreeSet::from_iter(self.in_kernel.iter().map(|(_, inode)| *inode));
        (inodes.len() <= IN_KERNEL_MAX).then(|| Vec::from_iter(inodes))
    }
}

impl<O: Observer> Delegated<O> {
    /// Counts a change of names in `dir` that is about to be made, and asks for the directory's
    /// delegation if there were enough changes. Returns the number of the batch to wait for, whose
    /// reply may bring the delegation.
    pub fn before_change(&mut self, dir: InodeId, now: Instant) -> Option<u64> {
        if self.holds(dir) {
            return self.before_lookup(dir, now);
        }
        // A program that has emptied a delegated directory is likely to continue in its parent.
        let emptied = self
            .last_removal
            .take_if(|(last, _)| self.held.get(last).is_some_and(|held| held.names.is_empty()));
        let streak = self.streak(dir).wrapping_add(1).max(emptied.map_or(0, |_| CHANGE_STREAK_MIN));
        self.set_streak(dir, streak, now);
        let is_due = streak.is_power_of_two() || streak.is_multiple_of(CHANGE_STREAK_RETRY_STEP);
        if streak < CHANGE_STREAK_MIN || !is_due || dir == InodeId::ROOT {
            return None;
        }
        let names_max = streak.saturating_mul(NAMES_PER_CHANGE).min(DELEGATED_ENTRIES_MAX);
        // A program that descends from a delegated directory is likely to descend further.
        let includes_subdirs = self.nodes.contains_key(&dir);
        self.want(WantedDelegations { dirs: vec![dir], includes_subdirs, names_max })
    }

    fn streak(&self, dir: InodeId) -> u32 {
        // A subdirectory of a delegated directory starts just below the threshold, so that its
        // first change asks for its delegation.
        let inherited = if self.nodes.contains_key(&dir) { CHANGE_STREAK_MIN - 1 } else { 0 };
        self.streaks.get(&dir).map_or(inherited, |(streak, _)| *streak)
    }

    fn set_streak(&mut self, dir: InodeId, streak: u32, now: Instant) {
        if self.streaks.len() >= DIRS_WITH_STREAK_MAX {
            self.streaks.clear();
        }
        self.streaks.insert(dir, (streak, now));
    }

    /// Records that `dir` was created in `parent` by a request. The new directory inherits its
    /// parent's count of consecutive changes, so that it is delegated sooner.
    pub fn made_by_request(&mut self, parent: InodeId, dir: InodeId, now: Instant) {
        let streak = if self.holds(parent) { CHANGE_STREAK_MIN } else { self.streak(parent) };
        self.set_streak(dir, streak.min(CHANGE_STREAK_MIN - 1), now);
    }

    /// Asks in advance for the delegations that a recursive removal will need next, if a program is
    /// removing a tree. Returns the number of the batch to wait for. Must be called before a
    /// listing, and before a lookup in a delegated directory.
    pub fn before_lookup(&mut self, dir: InodeId, now: Instant) -> Option<u64> {
        let (last, _) = self.last_removal.filter(|(_, at)| now < *at + IDLE)?;
        let Some(held) = self.held.get_mut(&dir) else {
            let dirs = self.next_to_remove(dir)?;
            return self.want(WantedDelegations {
                dirs,
                includes_subdirs: true,
                names_max: DELEGATED_ENTRIES_MAX,
            });
        };
        if last != dir || held.is_closing || now < held.listing_requested_at + BUCKET_KNOWLEDGE_TTL
        {
            return None;
        }
        held.listing_requested_at = now;
        self.want(WantedDelegations {
            dirs: vec![dir],
            includes_subdirs: false,
            names_max: DELEGATED_ENTRIES_MAX,
        })
    }

    /// The directories that a recursive removal will probably visit next, depth first. `first` is a
    /// subdirectory of a delegated directory, and begins the list.
    fn next_to_remove(&self, first: InodeId) -> Option<Vec<InodeId>> {
        self.held.get(&self.nodes.get(&first)?.dir).filter(|parent| !parent.is_closing)?;
        let is_wanted = |inode: &&InodeId| {
            let is_dir = |node: &CachedInode| node.attr.kind == FileKind::Directory;
            self.nodes.get(inode).is_some_and(is_dir) && !self.holds(**inode)
        };
        let (mut dirs, mut at) = (vec![first], first);
        while let Some(parent) = self.nodes.get(&at).and_then(|node| self.held.get(&node.dir)) {
            let later = parent.names.values().flatten().skip_while(|inode| **inode != at).skip(1);
            let most = parent.expected_removals.min(WANTED_DIRS_MAX - dirs.len());
            dirs.extend(later.take(DELEGATED_ENTRIES_MAX as usize).filter(is_wanted).take(most));
            at = parent.attr.inode;
        }
        Some(dirs)
    }

    /// Selects the metadata shard for the next batches. Returns `false` if the client still has
    /// delegations or batches in another shard.
    fn enter(&mut self, shard: u8) -> bool {
        let is_free = !self.shard_state.may_hold && self.queue.ended() == self.queue.begun();
        if is_free && shard != self.shard_state.shard {
            self.shard_state = ShardState { shard, ..ShardState::default() };
        }
        shard == self.shard_state.shard
    }

    fn want(&mut self, wanted: WantedDelegations) -> Option<u64> {
        let shard = shard_of_inode(*wanted.dirs.first()?, self.shards);
        let is_busy = self.wanting.is_some() || self.shard_state.is_recalled || self.is_return_due;
        if is_busy || !self.has_capacity() || !self.enter(shard) {
            return None;
        }
        self.queue.want(self.session, shard, wanted);
        self.wanting = Some(self.queue.begun());
        self.wanting
    }

    /// Handles the reply to the batch in flight, which was first sent at `sent`. If `reply` is
    /// `None`, the batch is lost, and the client gives up all delegations.
    pub fn ended(&mut self, batch: &Batch, reply: Option<BatchReply>, sent: Instant, now: Instant) {
        self.discount_wait(now);
        self.queue.end();
        let has_asked = self.wanting.take_if(|number| *number == batch.number).is_some();
        match reply {
            _ if batch.session != self.session => {}
            None => self.give_up(),
            Some(_) if batch.shard != self.shard_state.shard => {}
            Some(BatchReply {
                applied,
                listings,
                now: leader,
                is_delete_denied,
                is_memory_short,
            }) => {
                self.is_memory_short = is_memory_short;
                (self.clock, self.is_delete_denied) = (Some((leader, sent, now)), is_delete_denied);
                let shard_state = &mut self.shard_state;
                shard_state.may_hold |= !applied.delegated_dirs.is_empty();
                shard_state.numbers = applied.numbers;
                shard_state.numbers.skip_to(shard_state.next);
                let is_recalled =
                    shard_state.may_hold && applied.is_recalled || shard_state.is_recalled;
                listings.into_iter().for_each(|new| {
                    self.install(new, batch.wanted_delegations.includes_subdirs, now)
                });
                if is_recalled {
                    self.recall(batch.shard, ALL_DELEGATIONS);
                }
                if !applied.dirs_with_dropped_changes.is_empty() {
                    self.give_up();
                }
            }
        }
        if has_asked {
            let mut requests = std::mem::take(&mut self.requests);
            requests.values().for_each(|request| self.forget_touched(request));
            requests.retain(|_, request| !request.has_ended);
            self.requests = requests;
        }
    }

    fn install(
        &mut self,
        Listing { attr, entries }: Listing,
        expects_removals: bool,
        now: Instant,
    ) {
        let (dir, mut held) = (attr.inode, DelegatedDir::new(attr, KEY_HEADROOM_BYTES, now));
        held.expected_removals = if expects_removals { WANTED_DIRS_MAX } else { 0 };
        if let Some(DelegatedDir {
            open,
            in_kernel,
            is_closing,
            is_recalled,
            expected_removals,
            ..
        }) = self.take_held(dir)
        {
            held = DelegatedDir {
                open,
                in_kernel,
                is_closing,
                is_recalled,
                expected_removals,
                ..held
            };
        }
        for entry in entries {
            let (attr, known) = (entry.attr, entry.known);
            // A file with several hard links is not cached, because other clients can change it
            // through its other names.
            let is_covered = attr.nlink == 1 || attr.kind == FileKind::Directory;
            held.names.insert(entry.name, is_covered.then_some(attr.inode));
            if is_covered {
                self.add_node(CachedInode {
                    dir,
                    attr,
                    known,
                    since: now,
                    awaits_inline_data: false,
                });
            }
        }
        self.names += held.names.len();
        self.streaks.remove(&dir);
        self.held.insert(dir, held);
        self.worked = Some((now, now));
    }

    fn take_held(&mut self, dir: InodeId) -> Option<DelegatedDir> {
        let held = self.held.remove(&dir)?;
        self.names -= held.names.len();
        held.names.values().flatten().for_each(|inode| _ = self.nodes.remove(inode));
        Some(held)
    }

    /// Handles the leader's recall of the delegation of `dir`, or with [`ALL_DELEGATIONS`] of all
    /// delegations in the metadata shard. The caller must call [`Self::tend`] afterwards.
    pub fn recall(&mut self, shard: u8, dir: InodeId) {
        if !self.enter(shard) {
            // This client has no delegations in that metadata shard, but the mount's previous
            // server process may have had some. All are returned.
            self.push_in(shard, Change::delegation_return(ALL_DELEGATIONS));
        } else if dir == ALL_DELEGATIONS {
            (self.shard_state.may_hold, self.shard_state.is_recalled) = (true, true);
            self.held.values_mut().for_each(DelegatedDir::recall);
        } else if let Some(held) = self.held.get_mut(&dir) {
            held.recall();
        } else if self.wanting.is_none() {
            // The client doesn't hold the directory, so it confirms the return at once. While a
            // request for delegations is in flight, the recall may have overtaken its reply; then
            // it is ignored, and the leader repeats it.
            self.push(Change::delegation_return(dir));
        }
    }

    /// Whether a delegation is about to be returned.
    pub fn is_returning(&self) -> bool {
        self.held.values().any(|held| held.is_closing)
    }

    /// Starts to return all delegations, and drops their cached attributes. Queued changes were
    /// lost, so only the leader knows what exists.
    fn give_up(&mut self) {
        self.recall(self.shard_state.shard, ALL_DELEGATIONS);
        self.nodes.clear();
        self.held.values_mut().for_each(|held| held.is_attr_exact = false);
    }

    /// Gives back the delegation of a directory that a request is about to remove, provided that
    /// the kernel can't have cached a name in it.
    pub(super) fn return_empty(&mut self, dir: InodeId) {
        let is_empty =
            |held: &DelegatedDir| held.names.values().all(Option::is_none) && held.open.is_empty();
        if self.wanting.is_none() && self.held.get(&dir).is_some_and(is_empty) {
            self.take_held(dir);
            self.push(Change::delegation_return(dir));
        }
    }

    /// Whether [`Self::tend`] must still be called: the client may have delegations to return, or
    /// counts of changes to expire.
    pub fn needs_tending(&self) -> bool {
        !self.streaks.is_empty() || self.shard_state.may_hold
    }

    /// While the client waits for the leader or for a new file's bytes, its delegations must not
    /// become idle. This subtracts the time since the previous call from their idle times.
    fn discount_wait(&mut self, now: Instant) {
        let Some((worked, accounted)) = &mut self.worked else { return };
        let end = now.min(*worked + WAIT_MAX);
        let waited = end.saturating_duration_since(std::mem::replace(accounted, now));
        let is_asking = self.queue.is_sending() || !self.requests.is_empty();
        if is_asking || self.held.values().any(|held| !held.open.is_empty()) {
            self.held.values_mut().for_each(|held| held.used += waited);
            self.last_removal.iter_mut().for_each(|(_, at)| *at += waited);
        }
    }

    /// Forgets the counts of changes in idle directories. The directory of the latest change isn't
    /// idle while requests follow each other: on a slow link, the requests for one file take longer
    /// than [`IDLE`].
    fn end_streaks(&mut self, now: Instant) {
        if !self.requests.is_empty() {
            self.request_seen_at = Some(now);
        }
        let is_waiting = self.request_seen_at.is_some_and(|at| now < at + IDLE);
        let latest = self.streaks.values().map(|(_, last)| *last).max().filter(|_| is_waiting);
        let limit = |last| if Some(last) == latest { WAIT_MAX } else { IDLE };
        self.streaks.retain(|_, (_, last)| now < *last + limit(*last));
    }

    /// Returns the recalled and the idle delegations to the leader. A directory with open files
    /// must wait until those files have handles ([`Self::needs_no_handle`]). The result lists these
    /// files, as pairs of directory and file.
    pub fn tend(&mut self, now: Instant) -> Vec<(InodeId, InodeId)> {
        self.discount_wait(now);
        self.end_streaks(now);
        let (mut open, mut due) = (Vec::new(), Vec::new());
        for (dir, held) in &mut self.held {
            held.is_closing |= self.wanting.is_none() && now >= held.used + IDLE;
            held.expire_in_kernel(now);
            if held.is_closing {
                open.extend(held.open.keys().map(|file| (*dir, *file)));
                let in_kernel = held
                    .in_kernel_at_return(!self.requests.is_empty())
                    .filter(|_| held.open.is_empty());
                due.extend(in_kernel.map(|inodes| (*dir, inodes)));
            }
        }
        self.is_return_due = self.wanting.is_some() && !due.is_empty();
        if self.wanting.is_some() {
            return open;
        }
        due.iter().for_each(|(dir, _)| _ = self.take_held(*dir));
        for (dir, in_kernel) in due {
            // The return of all directories follows, but it lists no inodes.
            if !self.held.is_empty() || !in_kernel.is_empty() {
                self.push(Change::returns_early(dir, in_kernel));
            }
        }
        if self.held.is_empty() && self.shard_state.may_hold {
            (self.shard_state.may_hold, self.shard_state.is_recalled) = (false, false);
            self.push(Change::delegation_return(ALL_DELEGATIONS));
        }
        open
    }
}
