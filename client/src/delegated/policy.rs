//! Decides when a client asks for a delegation, and when it returns one. Both go through the queue,
//! so a late reply can't bring back a delegation that has ended.

use super::{
    CachedInode, DelegatedDir, DelegationTable, QueuedChangeObserver, S3_REVALIDATION_INTERVAL,
    ShardDelegationState,
};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, FileKind};
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, BatchReply, ChangeBatch, DELEGATED_ENTRIES_PER_BATCH_MAX,
    DELEGATED_S3_KEY_HEADROOM_BYTES, DELEGATION_REQUEST_DIRS_MAX, DELEGATION_RETURN_INODES_MAX,
    DelegatedChange, DelegatedDirListing, DelegationRequest,
};
use ebb_metaplane_protocol::shards::shard_of_inode;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// A delegation is returned after this time without a change.
pub const DELEGATION_IDLE_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum time spent waiting for a server, or for the bytes of a new file, that is not counted as
/// idle time of a delegation.
pub const IDLE_TIMER_PAUSE_MAX: Duration = Duration::from_secs(3);
/// A client asks for a delegation after this many consecutive changes in a directory, and again
/// each time their number has doubled.
const CHANGE_STREAK_TO_DELEGATE_MIN: u32 = 4;
/// Once a directory has had this many consecutive changes, the client asks for its delegation again
/// at each multiple of this number.
const CHANGE_STREAK_RETRY_STEP: u32 = 256;
/// For each consecutive change in a directory, the client accepts a delegation whose listing has
/// this many more names. So a large directory is delegated only after many changes.
const LISTING_LIMIT_GROWTH_PER_CHANGE: u32 = 64;
/// Maximum number of directories for which consecutive changes are counted.
const DIRS_WITH_CHANGE_STREAK_MAX: usize = 4_096;

impl DelegatedDir {
    pub(super) fn new(attr: Attr, s3_key_headroom_bytes: usize, now: Instant) -> Self {
        Self {
            attr,
            is_attr_current: true,
            entries: BTreeMap::new(),
            handleless_open_files: BTreeMap::new(),
            s3_key_headroom_bytes,
            listed_at: now,
            listing_requested_at: now,
            revalidated_at: now,
            last_negative_lookup_at: now,
            last_used_at: now,
            kernel_cache_expiries: VecDeque::new(),
            expected_rmdir_count: 0,
            is_being_returned: false,
            is_recalled: false,
        }
    }

    pub(super) fn drop_expired_kernel_cache_entries(&mut self, now: Instant) {
        while self.kernel_cache_expiries.pop_front_if(|(end, _)| *end <= now).is_some() {}
    }

    fn recall(&mut self) {
        (self.is_being_returned, self.is_recalled) = (true, true);
    }

    /// The inodes that the directory's return has to list. `None`: the return waits until they have
    /// expired in the kernel, because no request of this client can be waiting for it, or because
    /// they are too many.
    fn kernel_cached_inodes_for_return(&self, has_pending_mutation: bool) -> Option<Vec<InodeId>> {
        // The leader may have changed these inodes by itself, and reads of other clients don't wait
        // for a grace period. So another client's recall is no reason to return early.
        if !(self.is_recalled && has_pending_mutation) {
            return self.kernel_cache_expiries.is_empty().then(Vec::new);
        }
        let inodes =
            BTreeSet::from_iter(self.kernel_cache_expiries.iter().map(|(_, inode)| *inode));
        (inodes.len() <= DELEGATION_RETURN_INODES_MAX).then(|| Vec::from_iter(inodes))
    }
}

impl<O: QueuedChangeObserver> DelegationTable<O> {
    /// Counts a change of names in `dir` that is about to be made, and asks for the directory's
    /// delegation if there were enough changes. Returns the number of the batch to wait for, whose
    /// reply may bring the delegation.
    pub fn request_delegation_if_busy_dir(&mut self, dir: InodeId, now: Instant) -> Option<u64> {
        if self.is_dir_delegated(dir) {
            return self.prefetch_delegations_for_rm_tree(dir, now);
        }
        // A program that has emptied a delegated directory is likely to continue in its parent.
        let emptied = self.last_unlink_dir_and_time.take_if(|(last, _)| {
            self.delegated_dirs.get(last).is_some_and(|held| held.entries.is_empty())
        });
        let streak = self
            .dir_change_streak(dir)
            .wrapping_add(1)
            .max(emptied.map_or(0, |_| CHANGE_STREAK_TO_DELEGATE_MIN));
        self.set_dir_change_streak(dir, streak, now);
        let is_due = streak.is_power_of_two() || streak.is_multiple_of(CHANGE_STREAK_RETRY_STEP);
        if streak < CHANGE_STREAK_TO_DELEGATE_MIN || !is_due || dir == InodeId::ROOT {
            return None;
        }
        let total_dir_entries_max = streak
            .saturating_mul(LISTING_LIMIT_GROWTH_PER_CHANGE)
            .min(DELEGATED_ENTRIES_PER_BATCH_MAX);
        // A program that descends from a delegated directory is likely to descend further.
        let includes_subdirs = self.cached_inodes.contains_key(&dir);
        self.queue_delegation_request(DelegationRequest {
            dirs: vec![dir],
            includes_subdirs,
            total_dir_entries_max,
        })
    }

    fn dir_change_streak(&self, dir: InodeId) -> u32 {
        // A subdirectory of a delegated directory starts just below the threshold, so that its
        // first change asks for its delegation.
        let inherited = if self.cached_inodes.contains_key(&dir) {
            CHANGE_STREAK_TO_DELEGATE_MIN - 1
        } else {
            0
        };
        self.change_streak_by_dir.get(&dir).map_or(inherited, |(streak, _)| *streak)
    }

    fn set_dir_change_streak(&mut self, dir: InodeId, streak: u32, now: Instant) {
        if self.change_streak_by_dir.len() >= DIRS_WITH_CHANGE_STREAK_MAX {
            self.change_streak_by_dir.clear();
        }
        self.change_streak_by_dir.insert(dir, (streak, now));
    }

    /// Records that `dir` was created in `parent` by a request. The new directory inherits its
    /// parent's count of consecutive changes, so that it is delegated sooner.
    pub fn inherit_parent_change_streak(&mut self, parent: InodeId, dir: InodeId, now: Instant) {
        let streak = if self.is_dir_delegated(parent) {
            CHANGE_STREAK_TO_DELEGATE_MIN
        } else {
            self.dir_change_streak(parent)
        };
        self.set_dir_change_streak(dir, streak.min(CHANGE_STREAK_TO_DELEGATE_MIN - 1), now);
    }

    /// Asks in advance for the delegations that a recursive removal will need next, if a program is
    /// removing a tree. Returns the number of the batch to wait for. Must be called before a
    /// listing, and before a lookup in a delegated directory.
    pub fn prefetch_delegations_for_rm_tree(&mut self, dir: InodeId, now: Instant) -> Option<u64> {
        let (last, _) =
            self.last_unlink_dir_and_time.filter(|(_, at)| now < *at + DELEGATION_IDLE_TIMEOUT)?;
        let Some(held) = self.delegated_dirs.get_mut(&dir) else {
            let dirs = self.predict_next_dirs_to_remove(dir)?;
            return self.queue_delegation_request(DelegationRequest {
                dirs,
                includes_subdirs: true,
                total_dir_entries_max: DELEGATED_ENTRIES_PER_BATCH_MAX,
            });
        };
        if last != dir
            || held.is_being_returned
            || now < held.listing_requested_at + S3_REVALIDATION_INTERVAL
        {
            return None;
        }
        held.listing_requested_at = now;
        self.queue_delegation_request(DelegationRequest {
            dirs: vec![dir],
            includes_subdirs: false,
            total_dir_entries_max: DELEGATED_ENTRIES_PER_BATCH_MAX,
        })
    }

    /// The directories that a recursive removal will probably visit next, depth first. `first` is a
    /// subdirectory of a delegated directory, and begins the list.
    fn predict_next_dirs_to_remove(&self, first: InodeId) -> Option<Vec<InodeId>> {
        self.delegated_dirs
            .get(&self.cached_inodes.get(&first)?.parent_dir)
            .filter(|parent| !parent.is_being_returned)?;
        let is_wanted = |inode: &&InodeId| {
            let is_dir = |node: &CachedInode| node.attr.kind == FileKind::Directory;
            self.cached_inodes.get(inode).is_some_and(is_dir) && !self.is_dir_delegated(**inode)
        };
        let (mut dirs, mut at) = (vec![first], first);
        while let Some(parent) =
            self.cached_inodes.get(&at).and_then(|node| self.delegated_dirs.get(&node.parent_dir))
        {
            let later = parent.entries.values().flatten().skip_while(|inode| **inode != at).skip(1);
            let most = parent.expected_rmdir_count.min(DELEGATION_REQUEST_DIRS_MAX - dirs.len());
            dirs.extend(
                later.take(DELEGATED_ENTRIES_PER_BATCH_MAX as usize).filter(is_wanted).take(most),
            );
            at = parent.attr.inode;
        }
        Some(dirs)
    }

    /// Selects the metadata shard for the next batches. Returns `false` if the client still has
    /// delegations or batches in another shard.
    fn try_select_delegation_shard(&mut self, shard: u8) -> bool {
        let is_free = !self.shard_state.may_hold_delegations
            && self.batch_queue.last_finished_batch_number()
                == self.batch_queue.last_created_batch_number();
        if is_free && shard != self.shard_state.shard {
            self.shard_state = ShardDelegationState { shard, ..ShardDelegationState::default() };
        }
        shard == self.shard_state.shard
    }

    fn queue_delegation_request(&mut self, wanted: DelegationRequest) -> Option<u64> {
        let shard = shard_of_inode(*wanted.dirs.first()?, self.shard_count);
        let is_busy = self.delegation_request_batch_number.is_some()
            || self.shard_state.are_all_delegations_recalled
            || self.has_deferred_delegation_return;
        if is_busy || !self.has_room_for_more_entries() || !self.try_select_delegation_shard(shard)
        {
            return None;
        }
        self.batch_queue.request_delegations(self.session, shard, wanted);
        self.delegation_request_batch_number = Some(self.batch_queue.last_created_batch_number());
        self.delegation_request_batch_number
    }

    /// Handles the reply to the batch in flight, which was first sent at `sent`. If `reply` is
    /// `None`, the batch is lost, and the client gives up all delegations.
    pub fn handle_batch_reply(
        &mut self,
        batch: &ChangeBatch,
        reply: Option<BatchReply>,
        sent: Instant,
        now: Instant,
    ) {
        self.pause_idle_timers_while_waiting(now);
        self.batch_queue.finish_batch_in_flight();
        let has_asked = self
            .delegation_request_batch_number
            .take_if(|number| *number == batch.batch_number)
            .is_some();
        match reply {
            _ if batch.session != self.session => {}
            None => self.abandon_all_delegations(),
            Some(_) if batch.shard != self.shard_state.shard => {}
            Some(BatchReply {
                outcome: applied,
                listings,
                leader_time: leader,
                is_s3_delete_denied,
                is_memory_node_space_low,
            }) => {
                self.is_memory_node_space_low = is_memory_node_space_low;
                (self.leader_clock_sample, self.is_s3_delete_denied) =
                    (Some((leader, sent, now)), is_s3_delete_denied);
                let shard_state = &mut self.shard_state;
                shard_state.may_hold_delegations |= !applied.delegated_dirs.is_empty();
                shard_state.reserved_inodes = applied.reserved_inodes;
                shard_state.reserved_inodes.discard_numbers_below(shard_state.next_inode_number);
                let is_recalled = shard_state.may_hold_delegations
                    && applied.are_delegations_recalled
                    || shard_state.are_all_delegations_recalled;
                listings.into_iter().for_each(|new| {
                    self.install_delegated_listing(
                        new,
                        batch.delegation_request.includes_subdirs,
                        now,
                    )
                });
                if is_recalled {
                    self.handle_recall(batch.shard, ALL_DELEGATED_DIRS_WILDCARD);
                }
                if !applied.dirs_with_dropped_changes.is_empty() {
                    self.abandon_all_delegations();
                }
            }
        }
        if has_asked {
            let mut requests = std::mem::take(&mut self.pending_mutations_by_number);
            requests.values().for_each(|request| self.invalidate_affected_entries(request));
            requests.retain(|_, request| !request.has_ended);
            self.pending_mutations_by_number = requests;
        }
    }

    fn install_delegated_listing(
        &mut self,
        DelegatedDirListing { dir_attr, entries }: DelegatedDirListing,
        expects_removals: bool,
        now: Instant,
    ) {
        let (dir, mut held) =
            (dir_attr.inode, DelegatedDir::new(dir_attr, DELEGATED_S3_KEY_HEADROOM_BYTES, now));
        held.expected_rmdir_count = if expects_removals { DELEGATION_REQUEST_DIRS_MAX } else { 0 };
        if let Some(DelegatedDir {
            handleless_open_files,
            kernel_cache_expiries,
            is_being_returned,
            is_recalled,
            expected_rmdir_count,
            ..
        }) = self.remove_delegated_dir(dir)
        {
            held = DelegatedDir {
                handleless_open_files,
                kernel_cache_expiries,
                is_being_returned,
                is_recalled,
                expected_rmdir_count,
                ..held
            };
        }
        for entry in entries {
            let (attr, valid_attr_fields) = (entry.attr, entry.attr_completeness);
            // A file with several hard links is not cached, because other clients can change it
            // through its other names.
            let is_covered = attr.nlink == 1 || attr.kind == FileKind::Directory;
            held.entries.insert(entry.name, is_covered.then_some(attr.inode));
            if is_covered {
                self.cache_inode(CachedInode {
                    parent_dir: dir,
                    attr,
                    valid_attr_fields,
                    cached_at: now,
                    awaits_inline_data: false,
                });
            }
        }
        self.total_dir_entry_count += held.entries.len();
        self.change_streak_by_dir.remove(&dir);
        self.delegated_dirs.insert(dir, held);
        self.idle_timer_instants = Some((now, now));
    }

    fn remove_delegated_dir(&mut self, dir: InodeId) -> Option<DelegatedDir> {
        let held = self.delegated_dirs.remove(&dir)?;
        self.total_dir_entry_count -= held.entries.len();
        held.entries.values().flatten().for_each(|inode| _ = self.cached_inodes.remove(inode));
        Some(held)
    }

    /// Handles the leader's recall of the delegation of `dir`, or with [`ALL_DELEGATED_DIRS_WILDCARD`] of all
    /// delegations in the metadata shard. The caller must call [`Self::return_due_delegations`] afterwards.
    pub fn handle_recall(&mut self, shard: u8, dir: InodeId) {
        if !self.try_select_delegation_shard(shard) {
            // This client has no delegations in that metadata shard, but the mount's previous
            // server process may have had some. All are returned.
            self.enqueue_in_shard(
                shard,
                DelegatedChange::delegation_return(ALL_DELEGATED_DIRS_WILDCARD),
            );
        } else if dir == ALL_DELEGATED_DIRS_WILDCARD {
            (
                self.shard_state.may_hold_delegations,
                self.shard_state.are_all_delegations_recalled,
            ) = (true, true);
            self.delegated_dirs.values_mut().for_each(DelegatedDir::recall);
        } else if let Some(held) = self.delegated_dirs.get_mut(&dir) {
            held.recall();
        } else if self.delegation_request_batch_number.is_none() {
            // The client doesn't hold the directory, so it confirms the return at once. While a
            // request for delegations is in flight, the recall may have overtaken its reply; then
            // it is ignored, and the leader repeats it.
            self.enqueue_in_delegation_shard(DelegatedChange::delegation_return(dir));
        }
    }

    /// Whether a delegation is about to be returned.
    pub fn is_returning_any_delegation(&self) -> bool {
        self.delegated_dirs.values().any(|held| held.is_being_returned)
    }

    /// Starts to return all delegations, and drops their cached attributes. Queued changes were
    /// lost, so only the leader knows what exists.
    fn abandon_all_delegations(&mut self) {
        self.handle_recall(self.shard_state.shard, ALL_DELEGATED_DIRS_WILDCARD);
        self.cached_inodes.clear();
        self.delegated_dirs.values_mut().for_each(|held| held.is_attr_current = false);
    }

    /// Gives back the delegation of a directory that a request is about to remove, provided that
    /// the kernel can't have cached a name in it.
    pub(super) fn return_delegation_if_empty(&mut self, dir: InodeId) {
        let is_empty = |held: &DelegatedDir| {
            held.entries.values().all(Option::is_none) && held.handleless_open_files.is_empty()
        };
        if self.delegation_request_batch_number.is_none()
            && self.delegated_dirs.get(&dir).is_some_and(is_empty)
        {
            self.remove_delegated_dir(dir);
            self.enqueue_in_delegation_shard(DelegatedChange::delegation_return(dir));
        }
    }

    /// Whether [`Self::return_due_delegations`] must still be called: the client may have delegations to return, or
    /// counts of changes to expire.
    pub fn needs_periodic_maintenance(&self) -> bool {
        !self.change_streak_by_dir.is_empty() || self.shard_state.may_hold_delegations
    }

    /// While the client waits for the leader or for a new file's bytes, its delegations must not
    /// become idle. This subtracts the time since the previous call from their idle times.
    fn pause_idle_timers_while_waiting(&mut self, now: Instant) {
        let Some((worked, accounted)) = &mut self.idle_timer_instants else { return };
        let end = now.min(*worked + IDLE_TIMER_PAUSE_MAX);
        let waited = end.saturating_duration_since(std::mem::replace(accounted, now));
        let is_asking =
            self.batch_queue.has_batch_in_flight() || !self.pending_mutations_by_number.is_empty();
        if is_asking
            || self.delegated_dirs.values().any(|held| !held.handleless_open_files.is_empty())
        {
            self.delegated_dirs.values_mut().for_each(|held| held.last_used_at += waited);
            self.last_unlink_dir_and_time.iter_mut().for_each(|(_, at)| *at += waited);
        }
    }

    /// Forgets the counts of changes in idle directories. The directory of the latest change isn't
    /// idle while requests follow each other: on a slow link, the requests for one file take longer
    /// than [`DELEGATION_IDLE_TIMEOUT`].
    fn expire_idle_change_streaks(&mut self, now: Instant) {
        if !self.pending_mutations_by_number.is_empty() {
            self.pending_mutation_seen_at = Some(now);
        }
        let is_waiting =
            self.pending_mutation_seen_at.is_some_and(|at| now < at + DELEGATION_IDLE_TIMEOUT);
        let latest =
            self.change_streak_by_dir.values().map(|(_, last)| *last).max().filter(|_| is_waiting);
        let limit = |last| {
            if Some(last) == latest { IDLE_TIMER_PAUSE_MAX } else { DELEGATION_IDLE_TIMEOUT }
        };
        self.change_streak_by_dir.retain(|_, (_, last)| now < *last + limit(*last));
    }

    /// Returns the recalled and the idle delegations to the leader. A directory with open files
    /// must wait until those files have handles ([`Self::untrack_handleless_file`]). The result lists these
    /// files, as pairs of directory and file.
    pub fn return_due_delegations(&mut self, now: Instant) -> Vec<(InodeId, InodeId)> {
        self.pause_idle_timers_while_waiting(now);
        self.expire_idle_change_streaks(now);
        let (mut open, mut due) = (Vec::new(), Vec::new());
        for (dir, held) in &mut self.delegated_dirs {
            held.is_being_returned |= self.delegation_request_batch_number.is_none()
                && now >= held.last_used_at + DELEGATION_IDLE_TIMEOUT;
            held.drop_expired_kernel_cache_entries(now);
            if held.is_being_returned {
                open.extend(held.handleless_open_files.keys().map(|file| (*dir, *file)));
                let in_kernel = held
                    .kernel_cached_inodes_for_return(!self.pending_mutations_by_number.is_empty())
                    .filter(|_| held.handleless_open_files.is_empty());
                due.extend(in_kernel.map(|inodes| (*dir, inodes)));
            }
        }
        self.has_deferred_delegation_return =
            self.delegation_request_batch_number.is_some() && !due.is_empty();
        if self.delegation_request_batch_number.is_some() {
            return open;
        }
        due.iter().for_each(|(dir, _)| _ = self.remove_delegated_dir(*dir));
        for (dir, in_kernel) in due {
            // The return of all directories follows, but it lists no inodes.
            if !self.delegated_dirs.is_empty() || !in_kernel.is_empty() {
                self.enqueue_in_delegation_shard(DelegatedChange::early_delegation_return(
                    dir, in_kernel,
                ));
            }
        }
        if self.delegated_dirs.is_empty() && self.shard_state.may_hold_delegations {
            (
                self.shard_state.may_hold_delegations,
                self.shard_state.are_all_delegations_recalled,
            ) = (false, false);
            self.enqueue_in_delegation_shard(DelegatedChange::delegation_return(
                ALL_DELEGATED_DIRS_WILDCARD,
            ));
        }
        open
    }
}
