//! Inode eviction: keeps the number of inodes near the setting `inodes_max`, by dropping the
//! records of clean files that nobody uses (PROTOCOL R198 to R207). S3 still has these files, and
//! the next lookup or listing imports them again.
//!
//! Above the limit, a *pass* goes through the inodes, the oldest first. It skips the files that
//! were opened lately (`opened.rs`) or just looked up (`looked_up.rs`), and those that the state
//! machine would keep. It sends the others in `EvictInodes` commands, until the count is a
//! sixteenth below the limit. A listing that is faster than the passes waits for them.
//!
//! This module drops no data from the data nodes' caches: `ebb evict` does that.
//!
//! **R207 The limit is soft, but listings don't outrun it.** The pages of all listings enter the
//! log in turn, with 2,000 names at a time. An eighth above the limit, the page whose turn it is
//! waits for evictions: a minute at most, or 2 s if all files that may go are evicted. It doesn't
//! wait if nothing can be evicted; then `ebb status` warns. From an eighth below the limit on, a
//! lookup lists no neighbours. The exception is a lookup of a missing name in a directory that
//! lacks about one page at most: otherwise each create there would wait for S3. `ebb warm` and the
//! count of a volume go page by page. *Prevents*: a thousand clients each find room for one more
//! page.

use super::BucketManager;
use super::looked_up::LookedUpFiles;
use super::opened::OpenedFiles;
use crate::base::StopSignal;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::{Attr, Command, FileKind, FsResult, UnixNanos};
use ebb_namespace::{EvictableFile, InodesByAge, StateReader};
use ebb_rpc::Mutex;
use ebb_voter::raft::clock::now;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// Without the setting `inodes_max`, each inode gets this many bytes of the metadata disk. A
/// quarter of that is for the state. The rest is for snapshots, the log, and the reserve.
const DISK_BYTES_PER_INODE: u64 = 8 << 10;
/// Maximum number of files in one `EvictInodes` command.
const INODES_PER_EVICTION_MAX: usize = 2_000;
/// Number of inodes that a pass examines in one read of the state.
const INODES_EXAMINED_PER_READ: usize = 250;
/// A file stays for this long after its import or upload, so that the request which has imported
/// it finds it.
const EVICTED_FILE_AGE_MIN: Duration = Duration::from_secs(1);
/// A pin that was held this long stays for as long again. Its request's sender may have stopped
/// waiting, and the retry must not have to load all files again.
const SLOW_PIN_TIME: Duration = Duration::from_secs(10);
/// Maximum number of listed names that have passed the check of the limit, and aren't imported yet.
const NAMES_BEING_IMPORTED_MAX: u32 = 2_000;
/// Time after which a page of a listing waits no longer, if all files that may go are evicted.
const EVICTION_WAIT_WITHOUT_BACKLOG: Duration = Duration::from_secs(2);
/// Maximum time for which a page waits for evictions that lag behind.
const EVICTION_WAIT_MAX: Duration = Duration::from_secs(60);
/// How often such a page checks the number of inodes, and the shortest pause after a pass that
/// found too few files.
const EVICTION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a pass that found too few files, as a multiple of the time for which it searched
/// in vain. So a state that is full of files which must stay costs a tenth of a processor at most.
const PAUSE_TO_SEARCH_TIME_RATIO: u32 = 10;

/// What the leader knows about evictions beside the state. It is only in memory.
#[derive(Debug)]
pub(crate) struct InodeEvictor {
    opened_files: Mutex<OpenedFiles>,
    /// The files of kept paths. A scan of other files doesn't push them out of this set (R287).
    kept_files: Mutex<OpenedFiles>,
    looked_up_files: Mutex<LookedUpFiles>,
    /// The roots of all pinned subtrees ([`EvictionPin`]). A request has only a few.
    pinned_roots: Mutex<PinnedInodes>,
    /// The directories whose own files are pinned, but not those of their subdirectories.
    pinned_dirs: Mutex<PinnedInodes>,
    /// Set if the last pass found no file to evict, and none that is only too young.
    is_stuck: AtomicBool,
    /// Set from the end of a pass that has seen all inodes until the next pass begins.
    has_no_backlog: AtomicBool,
    pass_due: Notify,
    /// One permit for each name of a listing that is being imported.
    import_permits: Semaphore,
}

impl Default for InodeEvictor {
    fn default() -> Self {
        Self {
            opened_files: Mutex::default(),
            kept_files: Mutex::default(),
            looked_up_files: Mutex::default(),
            pinned_roots: Mutex::default(),
            pinned_dirs: Mutex::default(),
            is_stuck: AtomicBool::new(false),
            has_no_backlog: AtomicBool::new(false),
            pass_due: Notify::new(),
            import_permits: Semaphore::new(NAMES_BEING_IMPORTED_MAX as usize),
        }
    }
}

/// Returns one metadata shard's limit of inodes. A `setting` of 0 follows the disk, and a
/// `disk_bytes` of 0 means that the disk's size is unknown.
fn inode_limit(setting: u64, disk_bytes: u64, shard_count: u8) -> u64 {
    match (setting, disk_bytes) {
        (0, 0) => u64::MAX / 2,
        (0, disk) => disk / DISK_BYTES_PER_INODE / u64::from(shard_count.max(1)),
        (set, _) => set.min(u64::MAX / 2),
    }
}

/// Returns the status's warning if more than half of the inode numbers are used.
fn inode_numbers_warning(used: u64, total: u64) -> Option<String> {
    (used > total / 2).then(|| {
        format!(
            "{} % of the inode numbers are used up. Without them, new and evicted files fail \
             with ENOSPC: `ebb down` and `ebb up` start the numbers anew, and a larger \
             `inodes_max` makes them last longer",
            used / (total / 100).max(1)
        )
    })
}

/// While this guard exists, no file of a subtree or a directory is chosen for eviction. Otherwise a
/// request could load the same files from S3 for ever (R206).
pub(crate) struct EvictionPin<'a> {
    pinned: &'a Mutex<PinnedInodes>,
    inode: InodeId,
    began_at: Instant,
}

impl<'a> EvictionPin<'a> {
    fn new(pinned: &'a Mutex<PinnedInodes>, inode: InodeId) -> Self {
        pinned.lock().held.push(inode);
        Self { pinned, inode, began_at: Instant::now() }
    }
}

impl Drop for EvictionPin<'_> {
    fn drop(&mut self) {
        let mut pinned = self.pinned.lock();
        if let Some(at) = pinned.held.iter().position(|inode| *inode == self.inode) {
            pinned.held.swap_remove(at);
        }
        if self.began_at.elapsed() >= SLOW_PIN_TIME {
            pinned.forget_expired();
            pinned.kept_for_retry.push((self.inode, Instant::now() + SLOW_PIN_TIME));
        }
    }
}

#[derive(Debug, Default)]
struct PinnedInodes {
    held: Vec<InodeId>,
    /// The pins of slow requests that have ended, each with its expiry.
    kept_for_retry: Vec<(InodeId, Instant)>,
}

impl PinnedInodes {
    fn forget_expired(&mut self) {
        self.kept_for_retry.retain(|(_, expiry)| Instant::now() < *expiry);
    }

    fn all(&mut self) -> Vec<InodeId> {
        self.forget_expired();
        self.held.iter().copied().chain(self.kept_for_retry.iter().map(|kept| kept.0)).collect()
    }
}

/// Pins a directory when a read has to ask S3 about it for the second time (R206). Most reads ask
/// once at most, and must not hold up the evictions.
#[derive(Default)]
pub(crate) struct PinOnRepeat<'a> {
    has_asked_s3: bool,
    pin: Option<EvictionPin<'a>>,
}

impl<'a> PinOnRepeat<'a> {
    pub(crate) fn before_asking_s3(&mut self, bucket_manager: &'a BucketManager, dir: InodeId) {
        if std::mem::replace(&mut self.has_asked_s3, true) {
            self.pin.get_or_insert_with(|| bucket_manager.pin_dir(dir));
        }
    }
}

/// A client's request, which may be a step of a call by path. It ends when this guard is dropped.
pub(crate) struct RunningRequest<'a> {
    looked_up_files: &'a Mutex<LookedUpFiles>,
    began_at: Instant,
}

impl Drop for RunningRequest<'_> {
    fn drop(&mut self) {
        self.looked_up_files.lock().record_request_end(self.began_at, Instant::now());
    }
}

/// The progress of one pass.
struct EvictionPass {
    cursor: InodesByAge,
    /// Whether a file was skipped that a later pass can probably evict.
    has_deferred_files: bool,
    /// The time that the search for the last command's files took.
    search_time: Duration,
}

impl BucketManager {
    /// Returns the number of inodes above which this metadata shard evicts files.
    pub(crate) fn inodes_max(&self) -> u64 {
        inode_limit(self.config.inodes_max, self.disk_space.total_bytes(), self.shard.shard_count)
    }

    fn inode_count(&self) -> FsResult<u64> {
        self.read_state(|r| r.inode_count())
    }

    /// Whether the state is so full that names which nobody has asked for shouldn't be imported.
    pub(crate) fn is_near_inode_limit(&self) -> bool {
        let limit = self.inodes_max();
        self.inode_count().is_ok_and(|count| count >= limit - limit / 8)
    }

    fn is_above_inode_limit(&self) -> bool {
        self.inode_count().is_ok_and(|count| count > self.inodes_max())
    }

    /// Files that were just looked up don't count: a request that waited for their eviction would
    /// keep them itself.
    fn has_more_inodes_than(&self, limit: u64) -> bool {
        let kept = self.inode_evictor.looked_up_files.lock().count();
        self.inode_count().is_ok_and(|count| count > limit + kept)
    }

    fn is_far_above_inode_limit(&self) -> bool {
        let limit = self.inodes_max();
        self.has_more_inodes_than(limit + limit / 8)
    }

    /// Records that a file was opened or warmed. Such files are evicted only while they take more
    /// than three quarters of the limit.
    pub(crate) fn record_file_opened(&self, inode: InodeId) {
        let files_max = self.inodes_max() / 4 * 3;
        self.inode_evictor.opened_files.lock().insert(inode, files_max);
    }

    /// Records a file of a kept path. Such files stay while they take an eighth of the limit.
    pub(crate) fn record_file_kept(&self, inode: InodeId) {
        self.inode_evictor.kept_files.lock().insert(inode, self.kept_files_max());
    }

    pub(crate) fn kept_files_max(&self) -> u64 {
        self.inodes_max() / 8
    }

    /// Records that a lookup has found `attr`. A file then stays until its call has probably ended.
    pub(crate) fn record_lookup(&self, attr: &Attr) {
        if attr.kind == FileKind::File {
            let limit = self.inodes_max();
            self.inode_evictor.looked_up_files.lock().insert(attr.inode, limit, Instant::now());
        }
    }

    /// Keeps the files that were just looked up from being evicted, while a request runs.
    pub(crate) fn keep_looked_up_files(&self) -> RunningRequest<'_> {
        let looked_up_files = &self.inode_evictor.looked_up_files;
        looked_up_files.lock().record_request_start();
        RunningRequest { looked_up_files, began_at: Instant::now() }
    }

    /// Keeps the files at and below `root` from being evicted, until the guard is dropped.
    pub(crate) fn pin_subtree(&self, root: InodeId) -> EvictionPin<'_> {
        EvictionPin::new(&self.inode_evictor.pinned_roots, root)
    }

    /// Keeps the files in `dir` from being evicted, until the guard is dropped. Evictions in its
    /// subdirectories go on, because they make no reply of S3 about `dir` too old (R200).
    pub(crate) fn pin_dir(&self, dir: InodeId) -> EvictionPin<'_> {
        EvictionPin::new(&self.inode_evictor.pinned_dirs, dir)
    }

    /// Waits for the turn of a page with `name_count` names, and then while the state is far above
    /// its limit, unless evictions can't help (R207). Keep the permit until the page is applied.
    pub(super) async fn wait_for_room_in_state(
        &self,
        name_count: usize,
    ) -> Option<SemaphorePermit<'_>> {
        if name_count == 0 {
            return None;
        }
        let evictor = &self.inode_evictor;
        let permits = name_count.min(NAMES_BEING_IMPORTED_MAX as usize) as u32;
        let permit = evictor.import_permits.acquire_many(permits).await.ok();
        self.wait_for_evictions_while(Self::is_far_above_inode_limit).await;
        permit
    }

    /// Waits until the state is within its limit. Returns `false` if evictions can't achieve that.
    pub(super) async fn wait_until_within_inode_limit(&self) -> bool {
        let is_full = |this: &Self| this.has_more_inodes_than(this.inodes_max());
        self.wait_for_evictions_while(is_full).await;
        !is_full(self)
    }

    async fn wait_for_evictions_while(&self, is_full: fn(&Self) -> bool) {
        let (evictor, begun) = (&self.inode_evictor, Instant::now());
        while is_full(self) && self.voter.leading_term().is_some() {
            evictor.pass_due.notify_one();
            let wait_max = match evictor.has_no_backlog.load(Relaxed) {
                true => EVICTION_WAIT_WITHOUT_BACKLOG,
                false => EVICTION_WAIT_MAX,
            };
            if evictor.is_stuck.load(Relaxed) || begun.elapsed() >= wait_max {
                break;
            }
            tokio::time::sleep(EVICTION_POLL_INTERVAL).await;
        }
    }

    /// Returns the warnings for `ebb status` about this metadata shard's inodes.
    pub(crate) fn inode_warnings(&self) -> FsResult<Vec<String>> {
        let mut warnings = Vec::new();
        if self.inode_evictor.is_stuck.load(Relaxed) && self.is_far_above_inode_limit() {
            warnings.push(format!(
                "the metadata has {} inodes, but `inodes_max` is {}. Directories, links, and files \
                 that are open or not in S3 can't be evicted: raise `inodes_max`, or give the \
                 metadata servers a larger disk",
                self.inode_count()?,
                self.inodes_max()
            ));
        }
        let (used, total) = self.read_state(|r| r.used_and_total_inode_numbers())?;
        warnings.extend(inode_numbers_warning(used, total));
        Ok(warnings)
    }

    /// The leader's loop that evicts files while there are more inodes than the limit.
    pub(crate) async fn run_inode_eviction(&self, stop: StopSignal) {
        let tick = self.config.timings.idle_loop_interval();
        while !stop.is_stopped_after_wakeup(&self.inode_evictor.pass_due, tick).await {
            while !stop.is_set() && self.is_above_inode_limit() {
                let pause = self.run_eviction_pass(&stop).await.unwrap_or_else(|e| {
                    tracing::debug!(error = %e, "evicting inodes failed; retrying");
                    tick
                });
                if !pause.is_zero() && stop.is_stopped_after_sleep(pause).await {
                    return;
                }
            }
            self.inode_evictor.is_stuck.store(false, Relaxed);
        }
    }

    /// Evicts the oldest files that may go, an eighth of the limit at most. Returns how long to
    /// pause before the next pass.
    async fn run_eviction_pass(&self, stop: &StopSignal) -> FsResult<Duration> {
        let tick = self.config.timings.idle_loop_interval();
        if !self.open_buckets().iter().any(|bucket| bucket.breaker().is_closed()) {
            // An evicted file can't be found while its bucket is away.
            return Ok(tick);
        }
        self.inode_evictor.has_no_backlog.store(false, Relaxed);
        let limit = self.inodes_max();
        let cursor = self.read_state(|r| r.inodes_by_age())?;
        let mut pass =
            EvictionPass { cursor, has_deferred_files: false, search_time: Duration::ZERO };
        let mut evicted = 0;
        while !pass.cursor.is_done() {
            let excess = self.inode_count()?.saturating_sub(limit - limit / 16);
            if excess == 0 || evicted > limit / 8 || stop.is_set() {
                return Ok(Duration::ZERO);
            }
            let wanted = excess.min(INODES_PER_EVICTION_MAX as u64) as usize;
            let chosen = self.choose_files_to_evict(&mut pass, wanted).await?;
            evicted += self.evict_unless_open(&mut pass, &chosen).await?;
        }
        self.inode_evictor.has_no_backlog.store(true, Relaxed);
        let is_stuck = evicted == 0 && !pass.has_deferred_files;
        self.inode_evictor.is_stuck.store(is_stuck, Relaxed);
        let pause_min = if is_stuck { tick } else { EVICTION_POLL_INTERVAL };
        Ok(pause_min.max(pass.search_time * PAUSE_TO_SEARCH_TIME_RATIO))
    }

    /// Advances `pass` until it has found `wanted` files to evict, or has seen all inodes.
    async fn choose_files_to_evict(
        &self,
        pass: &mut EvictionPass,
        wanted: usize,
    ) -> FsResult<Vec<InodeId>> {
        let mut chosen = Vec::new();
        pass.search_time = Duration::ZERO;
        while chosen.len() < wanted && !pass.cursor.is_done() {
            let step = self.voter.read_local_state_then_yield(|r| -> FsResult<()> {
                let begun = Instant::now();
                let mut inodes =
                    r.next_inodes_by_age(&mut pass.cursor, INODES_EXAMINED_PER_READ)?;
                for spared in [&self.inode_evictor.opened_files, &self.inode_evictor.kept_files] {
                    let spared = spared.lock();
                    inodes.retain(|inode| !spared.contains(*inode));
                }
                let pinned = self.inode_evictor.pinned_roots.lock().all();
                let pinned_dirs = self.inode_evictor.pinned_dirs.lock().all();
                let young_since = UnixNanos(now().0 - EVICTED_FILE_AGE_MIN.as_nanos() as i64);
                self.inode_evictor.looked_up_files.lock().forget_unused(Instant::now());
                for file in r.evictable_files(&inodes) {
                    let bucket = self.bucket_in_state(r, r.bucket_of_inode(file.parent)?);
                    if pinned.contains(&file.attr.inode)
                        || pinned_dirs.contains(&file.parent)
                        || r.is_in_any_subtree(file.parent, &pinned)
                        || self.would_listing_hide_attrs(r, &file, bucket.config())
                    {
                        continue;
                    }
                    let is_in_use = file.loaded_at > young_since
                        || self.inode_evictor.looked_up_files.lock().contains(file.attr.inode);
                    match is_in_use || !bucket.breaker().is_closed() {
                        true => pass.has_deferred_files = true,
                        false => chosen.push(file.attr.inode),
                    }
                }
                pass.search_time += begun.elapsed();
                Ok(())
            });
            step.await??;
        }
        chosen.truncate(wanted);
        Ok(chosen)
    }

    /// Whether the file would return with another mode or owner, or without its extended
    /// attributes, because `stat` in its directory uses only S3's listing (R108).
    fn would_listing_hide_attrs(
        &self,
        r: StateReader<'_>,
        file: &EvictableFile,
        bucket: &ebb_bucket::BucketConfig,
    ) -> bool {
        let attr = &file.attr;
        let is_default =
            (attr.mode, attr.uid, attr.gid) == (bucket.file_mode, bucket.uid, bucket.gid);
        file.has_loaded_s3_attrs
            && (attr.has_xattrs || !is_default)
            && self.can_stat_from_s3_listing(r, file.parent)
    }

    /// Evicts those of `files` on which no client has an open lease, and returns their number. The
    /// state machine doesn't know open leases, so only the leader can check this (R198).
    async fn evict_unless_open(&self, pass: &mut EvictionPass, files: &[InodeId]) -> FsResult<u64> {
        let leases = self.voter.leases();
        let unopened = leases.begin_eviction(files);
        // The leases of the others were just recalled.
        pass.has_deferred_files |= unopened.len() < files.len();
        if unopened.is_empty() {
            return Ok(0);
        }
        // After an error the command may still be applied, so these files get no open leases until
        // a later command has succeeded.
        let command = Command::EvictInodes(unopened.clone());
        self.voter.submit_without_recall_wait(command).await?;
        leases.end_evictions();
        let gone = self.voter.read_local_state(|r| r.count_missing_inodes(&unopened))?;
        self.event_counters.inodes_evicted.fetch_add(gone, Relaxed);
        if gone > 0 {
            self.inode_evictor.is_stuck.store(false, Relaxed);
        }
        Ok(gone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_inodes_follows_the_disk_and_the_shards() {
        // 10 GiB is the default of the Helm chart.
        assert_eq!(inode_limit(0, 10 << 30, 1), 1_310_720);
        assert_eq!(inode_limit(0, 10 << 30, 4), 327_680);
        assert_eq!(inode_limit(300_000, 10 << 30, 4), 300_000);
        assert!(inode_limit(0, 0, 1) > 1 << 40, "an unknown size evicts nothing");
    }

    #[test]
    fn the_status_warns_when_half_of_the_inode_numbers_are_used() {
        assert_eq!(inode_numbers_warning(1 << 35, 1 << 36), None);
        let warning = inode_numbers_warning((1 << 35) + 1, 1 << 36).expect("a warning");
        assert!(warning.starts_with("50 % of the inode numbers"), "{warning}");
    }
}
