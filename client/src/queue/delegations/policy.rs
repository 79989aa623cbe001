//! Decides when a client asks the metadata leader for a directory delegation, and when it gives a
//! delegation back.
//!
//! Both kinds of message go through the client's ordered queue of change batches. So a late reply
//! can't bring back a delegation that has already ended.
//!
//! **R160 Delegations are rare.** A client asks for a directory at its fourth change in a row
//! there. It asks at the first change below a directory that it holds, in a directory that it has
//! made while it held others, or after it has emptied a directory. While it removes a tree, a
//! listing asks for the next 32 directories. It asks at once for the create of a log (R272). It
//! asks in one metadata shard at a time.
//!
//! The log never delegates the root, a directory that another shard has made, a directory with more
//! than 4,096 names or with a file that another session has open, or a directory in which a request
//! might be refused. The leader delegates no directory that another session has waited for within
//! 10 s.

use super::logs::LOG_DELEGATION_IDLE_TIMEOUT;
use super::{
    CachedInode, ChangeStreak, DelegatedDir, DelegationTable, IdleTimerPause, KERNEL_CACHE_TTL,
    LeaderClockSample, QueuedChangeObserver, S3_REVALIDATION_INTERVAL, ShardDelegationState,
};
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::attr::{Attr, FileKind};
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, BatchReply, ChangeBatch, DELEGATED_DIR_KEY_SUFFIX_BYTES_MAX,
    DELEGATED_ENTRIES_PER_BATCH_MAX, DELEGATION_REQUEST_DIRS_MAX, DelegatedDirListing,
    DelegationRequest,
};
use ebb_metaplane_protocol::shards::shard_of_inode;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The client gives a directory's delegation back to the metadata leader after this time without a
/// create, removal or attribute change in the directory or below it. A large tree stays longer.
pub const DELEGATION_IDLE_TIMEOUT: Duration = Duration::from_millis(250);
/// An idle directory stays delegated for up to this time while its parent does, because programs
/// such as pip and rsync pass through a tree twice.
const SUBDIR_DELEGATION_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// That holds only while the client has at most this many delegations.
const DELEGATED_DIRS_WITH_IDLE_SUBDIRS_MAX: usize = 1_000;
/// Each directory that is given back takes a request to get again. So a tree outlasts a pause of
/// this time for each of its directories, unless it is in the way of other work.
const TREE_IDLE_TIMEOUT_PER_DIR: Duration = Duration::from_millis(25);
/// The longest idle timeout of a tree. If the client dies in it, others wait for its session.
const TREE_IDLE_TIMEOUT_MAX: Duration = Duration::from_secs(3);
/// The idle timers of directory delegations pause while the client waits for the metadata leader,
/// or for a program to close a new file. This is the maximum length of such a pause.
pub const DELEGATION_IDLE_TIMER_PAUSE_MAX: Duration = Duration::from_secs(3);
/// The client asks for a directory's delegation at this many consecutive changes in the directory.
/// If the metadata leader refuses, the client asks again at 8, 16, 32, … changes.
pub(super) const DELEGATE_AFTER_CHANGE_COUNT: u32 = 4;
/// The client repeats a refused request for a directory's delegation after 8, 16, 32, … consecutive
/// changes there. The gap between two requests stops growing at this number of changes.
const CHANGES_BETWEEN_DELEGATION_RETRIES_MAX: u32 = 256;
/// The client accepts the delegation of a directory with up to this many entries for each
/// consecutive change that it has made there. A delegation comes with the directory's whole
/// listing, so a large directory is worth delegating only after many changes.
const DIR_SIZE_LIMIT_STEP_ENTRIES: u32 = 64;
/// Maximum number of directories for which the client counts its consecutive changes, in order to
/// decide when to ask for a delegation. At the limit, all counts are dropped.
const DIRS_WITH_CHANGE_COUNTERS_MAX: usize = 4_096;

impl DelegatedDir {
    pub(super) fn new(
        attr: Attr,
        bucket: BucketId,
        remaining_s3_key_bytes: usize,
        now: Instant,
    ) -> Self {
        Self {
            attr,
            bucket,
            is_attr_current: true,
            entries: BTreeMap::new(),
            local_only_open_files: BTreeMap::new(),
            remaining_s3_key_bytes,
            listed_at: now,
            listing_requested_at: now,
            revalidated_at: now,
            last_negative_lookup_at: now,
            last_used_at: now,
            log_used_at: None,
            kernel_copies_expire_at: now,
            rm_r_delegation_prefetch_count: 0,
            is_returning_delegation: false,
        }
    }

    /// Notes that the kernel gets a name or attributes that this delegation covers.
    pub(super) fn record_kernel_copy(&mut self, now: Instant) {
        self.kernel_copies_expire_at = self.kernel_copies_expire_at.max(now + KERNEL_CACHE_TTL);
    }
}

impl<O: QueuedChangeObserver> DelegationTable<O> {
    /// Counts a create or removal that this client is about to make in `dir`. After enough changes
    /// in a row, queues a request for the directory's delegation, unless it is the root directory.
    /// Returns the number of the change batch that carries this request, so that the caller can
    /// wait for the leader's answer.
    ///
    /// If `dir` is delegated already, only calls [`Self::request_delegations_ahead_of_rm`].
    pub fn request_delegation_if_busy_dir(&mut self, dir: InodeId, now: Instant) -> Option<u64> {
        if self.is_dir_delegated(dir) {
            return self.request_delegations_ahead_of_rm(dir, now);
        }
        // A program that has emptied a delegated directory is likely to continue in its parent.
        let emptied = self.last_removal.take_if(|last| {
            self.delegated_dirs.get(&last.dir).is_some_and(|held| held.entries.is_empty())
        });
        let change_count = self
            .recent_dir_change_count(dir)
            .wrapping_add(1)
            .max(emptied.map_or(0, |_| DELEGATE_AFTER_CHANGE_COUNT));
        self.set_recent_dir_change_count(dir, change_count, now);
        let is_due = change_count.is_power_of_two()
            || change_count.is_multiple_of(CHANGES_BETWEEN_DELEGATION_RETRIES_MAX);
        if change_count < DELEGATE_AFTER_CHANGE_COUNT || !is_due || dir == InodeId::ROOT {
            return None;
        }
        let total_dir_entries_max = change_count
            .saturating_mul(DIR_SIZE_LIMIT_STEP_ENTRIES)
            .min(DELEGATED_ENTRIES_PER_BATCH_MAX);
        // If the parent of `dir` is already delegated, the program is probably working its way down
        // a tree. So ask for the delegations of the subdirectories of `dir`, too.
        let includes_subdirs = self.cached_inodes.contains_key(&dir);
        self.queue_delegation_request(DelegationRequest {
            dirs: vec![dir],
            includes_subdirs,
            total_dir_entries_max,
        })
    }

    pub(super) fn recent_dir_change_count(&self, dir: InodeId) -> u32 {
        // For a subdirectory of a delegated directory, the count of changes starts just below
        // `DELEGATE_AFTER_CHANGE_COUNT`. So the first change in the subdirectory makes the
        // client ask for its delegation.
        let inherited =
            if self.cached_inodes.contains_key(&dir) { DELEGATE_AFTER_CHANGE_COUNT - 1 } else { 0 };
        self.change_streaks_by_dir.get(&dir).map_or(inherited, |streak| streak.change_count)
    }

    pub(super) fn set_recent_dir_change_count(
        &mut self,
        dir: InodeId,
        change_count: u32,
        now: Instant,
    ) {
        if self.change_streaks_by_dir.len() >= DIRS_WITH_CHANGE_COUNTERS_MAX {
            self.change_streaks_by_dir.clear();
        }
        self.change_streaks_by_dir.insert(dir, ChangeStreak { change_count, last_change_at: now });
    }

    /// Records that this client has created `dir` in `parent` through the metadata leader. The
    /// client asks for a directory's delegation after several consecutive changes there. The new
    /// directory inherits its parent's count of changes, so that the client asks sooner. A client
    /// that has delegations asks at the first change.
    pub fn inherit_consecutive_change_count(
        &mut self,
        parent: InodeId,
        dir: InodeId,
        now: Instant,
    ) {
        let count_max = DELEGATE_AFTER_CHANGE_COUNT - 1;
        let change_count = match self.delegated_dir_count() {
            0 => self.recent_dir_change_count(parent).min(count_max),
            _ => count_max,
        };
        self.set_recent_dir_change_count(dir, change_count, now);
    }

    /// Speeds up `rm -r`. If a program is removing a tree, asks in advance for the delegations of
    /// the directories that the program will probably visit next. Returns the number of the change
    /// batch that carries this request, so that the caller can wait for the leader's answer.
    ///
    /// Must be called before a listing, and before a lookup in a delegated directory. These calls
    /// show where the program goes next.
    pub fn request_delegations_ahead_of_rm(&mut self, dir: InodeId, now: Instant) -> Option<u64> {
        let last =
            self.last_removal.filter(|last| now < last.queued_at + DELEGATION_IDLE_TIMEOUT)?.dir;
        let Some(held) = self.delegated_dirs.get_mut(&dir) else {
            let dirs = self.predict_next_dirs_to_remove(dir)?;
            return self.queue_delegation_request(DelegationRequest {
                dirs,
                includes_subdirs: true,
                total_dir_entries_max: DELEGATED_ENTRIES_PER_BATCH_MAX,
            });
        };
        if last != dir
            || held.is_returning_delegation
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

    /// Predicts the directories that a running `rm -r` will visit next, in depth-first order,
    /// starting with `first`. Returns `None` unless the parent of `first` is delegated to this
    /// client.
    fn predict_next_dirs_to_remove(&self, first: InodeId) -> Option<Vec<InodeId>> {
        self.delegated_dirs
            .get(&self.cached_inodes.get(&first)?.parent_dir)
            .filter(|parent| !parent.is_returning_delegation)?;
        let is_wanted = |inode: &&InodeId| {
            let is_dir = |cached_inode: &CachedInode| cached_inode.attr.kind == FileKind::Directory;
            self.cached_inodes.get(inode).is_some_and(is_dir) && !self.is_dir_delegated(**inode)
        };
        let (mut dirs, mut at) = (vec![first], first);
        while let Some(parent) = self
            .cached_inodes
            .get(&at)
            .and_then(|cached_inode| self.delegated_dirs.get(&cached_inode.parent_dir))
        {
            let later = parent.entries.values().flatten().skip_while(|inode| **inode != at).skip(1);
            let most =
                parent.rm_r_delegation_prefetch_count.min(DELEGATION_REQUEST_DIRS_MAX - dirs.len());
            dirs.extend(
                later.take(DELEGATED_ENTRIES_PER_BATCH_MAX as usize).filter(is_wanted).take(most),
            );
            at = parent.attr.inode;
        }
        Some(dirs)
    }

    /// Tries to select `shard` as the metadata shard for this client's directory delegations. Only
    /// one shard is allowed at a time, because the client has a single ordered queue of changes.
    /// Returns `false` if the client still has delegations or unconfirmed changes in another shard.
    fn try_select_shard_for_delegations(&mut self, shard: u8) -> bool {
        let is_free =
            !self.shard_state.needs_final_delegation_return && self.batch_queue.is_empty();
        if is_free && shard != self.shard_state.shard {
            self.shard_state = ShardDelegationState { shard, ..ShardDelegationState::default() };
        }
        self.shard_state.is_contended |= shard != self.shard_state.shard;
        shard == self.shard_state.shard
    }

    fn queue_delegation_request(&mut self, wanted: DelegationRequest) -> Option<u64> {
        let shard = shard_of_inode(*wanted.dirs.first()?, self.shard_count);
        let is_busy = self.batch_requesting_delegations.is_some()
            || self.shard_state.are_all_delegations_recalled
            || self.is_delegation_return_postponed;
        if is_busy
            || !self.has_room_for_more_entries()
            || !self.try_select_shard_for_delegations(shard)
        {
            return None;
        }
        self.batch_queue.request_delegations(self.session, shard, wanted);
        self.batch_requesting_delegations = Some(self.batch_queue.last_created_batch_number());
        self.batch_requesting_delegations
    }

    /// Handles the metadata leader's reply to the change batch in flight, which was first sent at
    /// `sent`. `reply` is `None` if sending has failed for good. The batch's changes then count as
    /// lost, and the client gives up all its delegations.
    pub fn handle_batch_reply(
        &mut self,
        batch: &ChangeBatch,
        reply: Option<BatchReply>,
        sent: Instant,
        now: Instant,
    ) {
        self.extend_idle_timeouts_while_blocked(now);
        self.batch_queue.finish_batch_in_flight();
        let has_asked = self
            .batch_requesting_delegations
            .take_if(|number| *number == batch.batch_number)
            .is_some();
        match reply {
            _ if batch.session != self.session => {}
            None => self.abandon_all_delegations(),
            Some(_) if batch.shard != self.shard_state.shard => {}
            Some(reply) => {
                let BatchReply { outcome: applied, listings, leader_time, .. } = reply;
                self.is_memory_node_space_low = reply.is_memory_node_space_low;
                self.is_s3_delete_denied = reply.is_s3_delete_denied;
                self.leader_clock_sample =
                    Some(LeaderClockSample { leader_time, sent_at: sent, received_at: now });
                let shard_state = &mut self.shard_state;
                shard_state.needs_final_delegation_return |= !applied.delegated_dirs.is_empty();
                shard_state.reserved_inodes = applied.reserved_inodes;
                shard_state.reserved_inodes.discard_numbers_below(shard_state.next_inode_number);
                let is_recalled = shard_state.needs_final_delegation_return
                    && applied.are_delegations_recalled
                    || shard_state.are_all_delegations_recalled;
                let expects_removals = batch.delegation_request.includes_subdirs;
                for listing in listings {
                    self.add_delegated_dir_from_listing(listing, expects_removals, now);
                }
                if is_recalled {
                    self.handle_recall(batch.shard, ALL_DELEGATED_DIRS_WILDCARD);
                }
                if !applied.dirs_with_dropped_changes.is_empty() {
                    self.abandon_all_delegations();
                }
            }
        }
        if has_asked {
            let mut requests = std::mem::take(&mut self.pending_mutations_by_id);
            requests.values().for_each(|request| self.invalidate_affected_entries(request));
            requests.retain(|_, request| !request.is_finished_waiting_for_reply);
            self.pending_mutations_by_id = requests;
        }
    }

    fn add_delegated_dir_from_listing(
        &mut self,
        DelegatedDirListing { dir_attr, bucket, entries }: DelegatedDirListing,
        expects_removals: bool,
        now: Instant,
    ) {
        let dir = dir_attr.inode;
        let mut held = DelegatedDir::new(dir_attr, bucket, DELEGATED_DIR_KEY_SUFFIX_BYTES_MAX, now);
        held.rm_r_delegation_prefetch_count =
            if expects_removals { DELEGATION_REQUEST_DIRS_MAX } else { 0 };
        if let Some(old) = self.remove_delegated_dir(dir) {
            held.local_only_open_files = old.local_only_open_files;
            held.kernel_copies_expire_at = old.kernel_copies_expire_at;
            held.is_returning_delegation = old.is_returning_delegation;
            held.rm_r_delegation_prefetch_count = old.rm_r_delegation_prefetch_count;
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
                    awaits_content: false,
                    is_closed_empty: false,
                    name_if_new: None,
                });
            }
        }
        self.total_dir_entry_count += held.entries.len();
        self.change_streaks_by_dir.remove(&dir);
        self.delegated_dirs.insert(dir, held);
        self.idle_timer_pause = Some(IdleTimerPause::after_work_at(now));
    }

    fn remove_delegated_dir(&mut self, dir: InodeId) -> Option<DelegatedDir> {
        let held = self.delegated_dirs.remove(&dir)?;
        self.total_dir_entry_count -= held.entries.len();
        held.entries.values().flatten().for_each(|inode| _ = self.cached_inodes.remove(inode));
        self.possible_logs.retain(|_, (parent, _)| *parent != dir);
        Some(held)
    }

    /// Handles the metadata leader's recall of the delegation of `dir`. If `dir` is
    /// [`ALL_DELEGATED_DIRS_WILDCARD`], all delegations in `shard` are recalled.
    ///
    /// Recalled directories are only marked here. The caller must then call
    /// [`Self::return_due_and_list_blocking_opens`], which gives them back.
    pub fn handle_recall(&mut self, shard: u8, dir: InodeId) {
        if !self.try_select_shard_for_delegations(shard) {
            // This process has no delegations in that metadata shard. But it may have taken over
            // the session of a crashed mount server process that had some. So tell the shard's
            // leader that the session gives back all its delegations.
            self.enqueue_return(shard, ALL_DELEGATED_DIRS_WILDCARD);
        } else if dir == ALL_DELEGATED_DIRS_WILDCARD {
            self.shard_state.needs_final_delegation_return = true;
            self.shard_state.are_all_delegations_recalled = true;
            self.delegated_dirs.values_mut().for_each(|held| held.is_returning_delegation = true);
        } else if let Some(held) = self.delegated_dirs.get_mut(&dir) {
            held.is_returning_delegation = true;
            self.shard_state.is_contended = true;
        } else if self.batch_requesting_delegations.is_none() {
            // The leader has recalled a delegation that the client doesn't have. Reply at once that
            // it is given back.
            //
            // While a request for delegations is unanswered, the client ignores such a recall
            // instead: the recall may have overtaken the reply that grants the delegation. The
            // leader then sends the recall again.
            self.enqueue_return(self.shard_state.shard, dir);
        }
    }

    /// The shard in which the client has delegations, or has asked for some, if there is one.
    pub fn shard_with_unreturned_delegations(&self) -> Option<u8> {
        let ShardDelegationState { shard, needs_final_delegation_return, .. } = self.shard_state;
        (needs_final_delegation_return || self.batch_requesting_delegations.is_some())
            .then_some(shard)
    }

    /// Whether all delegations are recalled, and their return is not in the queue yet.
    pub fn is_returning_all_delegations(&self) -> bool {
        self.shard_state.are_all_delegations_recalled
    }

    /// Whether a delegation is about to be returned.
    pub fn is_returning_any_delegation(&self) -> bool {
        self.delegated_dirs.values().any(|held| held.is_returning_delegation)
    }

    /// Starts to give back all delegations, and drops their cached attributes. This is called when
    /// queued changes were not applied, so that the client's local copies of the directories no
    /// longer match the metadata leader's state.
    fn abandon_all_delegations(&mut self) {
        self.handle_recall(self.shard_state.shard, ALL_DELEGATED_DIRS_WILDCARD);
        self.cached_inodes.clear();
        self.delegated_dirs.values_mut().for_each(|held| held.is_attr_current = false);
    }

    /// Gives back the delegation of `dir` at once if the directory has no known entries, so that
    /// the leader needn't recall the delegation for the rmdir that follows. A directory with
    /// entries is kept, because the kernel may still have their names cached.
    pub(super) fn return_delegation_if_empty(&mut self, dir: InodeId) {
        let is_empty = |held: &DelegatedDir| {
            held.entries.values().all(Option::is_none) && held.local_only_open_files.is_empty()
        };
        if self.batch_requesting_delegations.is_none()
            && self.queued_appends.is_none_or(|appends| appends.dir != dir)
            && self.delegated_dirs.get(&dir).is_some_and(is_empty)
        {
            self.remove_delegated_dir(dir);
            self.enqueue_return(self.shard_state.shard, dir);
        }
    }

    /// Whether [`Self::return_due_and_list_blocking_opens`] must still be called periodically. It
    /// has work while the client may hold delegations, and while `change_streaks_by_dir` has
    /// counts that must expire.
    pub fn needs_periodic_maintenance(&self) -> bool {
        !self.change_streaks_by_dir.is_empty() || self.shard_state.needs_final_delegation_return
    }

    /// Keeps waiting time from counting as idle time, after which a delegation is given back. The
    /// client may be waiting for the metadata leader, or for a program to close a new file. If so,
    /// this function advances each delegation's `last_used_at` by the time since it last ran.
    fn extend_idle_timeouts_while_blocked(&mut self, now: Instant) {
        let Some(pause) = &mut self.idle_timer_pause else { return };
        let end = now.min(pause.last_work_at + DELEGATION_IDLE_TIMER_PAUSE_MAX);
        let waited =
            end.saturating_duration_since(std::mem::replace(&mut pause.accounted_until, now));
        let is_asking =
            self.batch_queue.has_batch_in_flight() || !self.pending_mutations_by_id.is_empty();
        if is_asking
            || self.delegated_dirs.values().any(|held| !held.local_only_open_files.is_empty())
        {
            self.delegated_dirs.values_mut().for_each(|held| held.last_used_at += waited);
            self.last_removal.iter_mut().for_each(|last| last.queued_at += waited);
        }
    }

    /// Drops the count of consecutive changes for each directory that has had no change for
    /// [`DELEGATION_IDLE_TIMEOUT`].
    ///
    /// On a slow link, the requests for a single file can take longer than that. So while the
    /// client keeps sending mutations, the most recently changed directory keeps its count for up
    /// to [`DELEGATION_IDLE_TIMER_PAUSE_MAX`].
    fn expire_dir_change_counts(&mut self, now: Instant) {
        if !self.pending_mutations_by_id.is_empty() {
            self.last_waited_for_leader_at = Some(now);
        }
        let is_waiting =
            self.last_waited_for_leader_at.is_some_and(|at| now < at + DELEGATION_IDLE_TIMEOUT);
        let latest = self
            .change_streaks_by_dir
            .values()
            .map(|streak| streak.last_change_at)
            .max()
            .filter(|_| is_waiting);
        let limit = |last| {
            if Some(last) == latest {
                DELEGATION_IDLE_TIMER_PAUSE_MAX
            } else {
                DELEGATION_IDLE_TIMEOUT
            }
        };
        self.change_streaks_by_dir
            .retain(|_, streak| now < streak.last_change_at + limit(streak.last_change_at));
    }

    /// The time without a change after which a delegation is no longer needed (R161).
    fn idle_timeout(&self) -> Duration {
        let dir_count = self.delegated_dirs.len();
        if self.shard_state.is_contended || dir_count > DELEGATED_DIRS_WITH_IDLE_SUBDIRS_MAX {
            return DELEGATION_IDLE_TIMEOUT;
        }
        (TREE_IDLE_TIMEOUT_PER_DIR * dir_count as u32)
            .clamp(DELEGATION_IDLE_TIMEOUT, TREE_IDLE_TIMEOUT_MAX)
    }

    /// Whether a delegation is no longer needed (R161).
    fn is_idle(&self, held: &DelegatedDir, now: Instant) -> bool {
        let timeout = self.idle_timeout();
        let is_used = |dir: &DelegatedDir| {
            now < dir.last_used_at + timeout
                || dir.log_used_at.is_some_and(|at| now < at + LOG_DELEGATION_IDLE_TIMEOUT)
        };
        let parent = |dir: &&DelegatedDir| {
            let parent = self.cached_inodes.get(&dir.attr.inode)?.parent_dir;
            self.delegated_dirs.get(&parent).filter(|parent| !parent.is_returning_delegation)
        };
        // Another client's path would have to wait at the parent anyway.
        let may_follow_parent = now < held.last_used_at + SUBDIR_DELEGATION_IDLE_TIMEOUT
            && self.delegated_dirs.len() <= DELEGATED_DIRS_WITH_IDLE_SUBDIRS_MAX;
        match may_follow_parent {
            true => !std::iter::successors(Some(held), parent).any(is_used),
            false => !is_used(held),
        }
    }

    /// Gives the recalled and the idle delegations back to the metadata leader, through the change
    /// queue, as soon as the kernel's copies have expired, and queued appends are committed.
    ///
    /// A delegation can't be given back while its directory has files that are open without the
    /// leader's knowledge. The result lists these files, as pairs of directory and file. The caller
    /// must open each file at the leader, and then call [`Self::untrack_open_unknown_to_leader`].
    pub fn return_due_and_list_blocking_opens(&mut self, now: Instant) -> Vec<(InodeId, InodeId)> {
        self.extend_idle_timeouts_while_blocked(now);
        self.expire_dir_change_counts(now);
        let (mut open, mut due) = (Vec::new(), Vec::new());
        let are_idle = Vec::from_iter(self.delegated_dirs.values().map(|d| self.is_idle(d, now)));
        for ((dir, held), is_idle) in self.delegated_dirs.iter_mut().zip(are_idle) {
            held.is_returning_delegation |= self.batch_requesting_delegations.is_none() && is_idle;
            if held.is_returning_delegation {
                open.extend(held.local_only_open_files.keys().map(|file| (*dir, *file)));
                if held.local_only_open_files.is_empty()
                    && held.kernel_copies_expire_at <= now
                    && self.queued_appends.is_none_or(|appends| appends.dir != *dir)
                {
                    due.push(*dir);
                }
            }
        }
        self.is_delegation_return_postponed =
            self.batch_requesting_delegations.is_some() && !due.is_empty();
        if self.batch_requesting_delegations.is_some() {
            return open;
        }
        due.iter().for_each(|dir| _ = self.remove_delegated_dir(*dir));
        if !self.delegated_dirs.is_empty() {
            for dir in due {
                self.enqueue_return(self.shard_state.shard, dir);
            }
        } else if self.shard_state.needs_final_delegation_return {
            // No delegation remains, so one message gives back all of them.
            self.shard_state.needs_final_delegation_return = false;
            self.shard_state.are_all_delegations_recalled = false;
            self.shard_state.is_contended = false;
            self.enqueue_return(self.shard_state.shard, ALL_DELEGATED_DIRS_WILDCARD);
        }
        open
    }
}
