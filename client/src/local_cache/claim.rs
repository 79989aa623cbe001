//! Lets one client of a machine fetch a range, while the others wait for it (R274).
//!
//! All locks here are open file description locks (fcntl(2)). They exclude the tasks of
//! one process as they exclude processes, and end with a process that dies. They only save work: no
//! byte depends on them. So ranges may collide, and a lock that fails is left out.
//!
//! - A *claim* is a write lock on a range of the file `usage`, at an offset that follows from the
//!   key.
//! - A client that waits for a claim has a read lock on the same range of the directory.
//! - A running *warm* has a read lock on the directory. Its offset follows from the inode, so an
//!   open can wait before it knows the file's version. Each byte stands for a second of the clock,
//!   so the lock of a stopped warm soon means nothing.

use super::directory::{CacheDirectory, now_seconds};
use super::{CacheKey, LocalCache};
use ebb_dataplane_protocol::{ClusterId, InodeId};
use nix::fcntl::{FcntlArg, fcntl};
use std::fs::File;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of a client's claims. Each takes a descriptor.
pub(super) const CLAIMS_MAX: usize = 128;
/// The same while another client waits for the file. The fill queue has room for this many
/// readahead blocks, so the holder skips none that the others would have to fetch again.
pub(super) const CLAIMS_WITH_WAITERS_MAX: usize = 48;
/// Maximum number of a client's claims for the pieces around small misses.
pub(super) const PIECE_CLAIMS_MAX: usize = 16;
/// A small miss fetches the aligned *piece* of this size around it. A data node fetches the same
/// piece from S3.
pub(super) const PIECE_BYTES: u64 = 256 << 10;
/// Maximum size of a miss that fetches its piece.
const SMALL_MISS_BYTES_MAX: u64 = 32 << 10;
/// How long a miss waits for the holder of a claim while nothing of the file is stored. The holder
/// may have been stopped.
pub(super) const CLAIM_WAIT: Duration = Duration::from_secs(1);
/// Stores of other ranges prolong that wait by at most this time. The holder is probably just slow,
/// and a second fetch would make the data nodes slower still.
const CLAIM_WAIT_EXTENSION_MAX: Duration = Duration::from_secs(10);
/// After the wait, the waiters compete for the same range in a new round, with twice the wait.
/// Otherwise all of them would fetch it. After the last round they do.
const CLAIM_ROUNDS_MAX: u32 = 3;
/// How long an open waits for a running warm of its file.
const WARM_WAIT_MAX: Duration = Duration::from_secs(60);
/// A warm that hasn't renewed its lock for this time counts as stopped.
const WARM_LOCK_SECONDS: u64 = 10;
const WARM_LOCK_RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest and the longest pause between two looks at a lock.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(100)];

/// A lock on a byte range.
pub(crate) struct RangeLock(Arc<File>, Range<u64>);

impl RangeLock {
    fn take(file: Arc<File>, kind: i32, range: Range<u64>) -> nix::Result<Self> {
        fcntl(&file, FcntlArg::F_OFD_SETLK(&lock_request(kind, range.clone())))?;
        Ok(Self(file, range))
    }
}

impl Drop for RangeLock {
    fn drop(&mut self) {
        // A close wouldn't end the lock if a forked child has the descriptor, too.
        let _ = fcntl(&self.0, FcntlArg::F_OFD_SETLK(&lock_request(libc::F_UNLCK, self.1.clone())));
    }
}

impl CacheDirectory {
    /// Whether a part of `range` is locked, other than through this directory's own descriptor.
    fn has_lock_in(&self, range: Range<u64>) -> bool {
        let mut lock = lock_request(libc::F_WRLCK, range);
        fcntl(&self.handle, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok()
            && i32::from(lock.l_type) != libc::F_UNLCK
    }

    /// Shows other clients that this one waits for `range` of the object.
    pub(super) fn announce_wait(&self, key: CacheKey, range: &Range<u64>) -> Option<RangeLock> {
        RangeLock::take(Arc::clone(&self.handle), libc::F_RDLCK, lock_range(key, 0, range)).ok()
    }
}

fn lock_request(kind: i32, range: Range<u64>) -> libc::flock {
    let (l_start, l_len) = (range.start as i64, (range.end - range.start) as i64);
    libc::flock { l_type: kind as i16, l_whence: libc::SEEK_SET as i16, l_start, l_len, l_pid: 0 }
}

/// Where a range of an object is locked. Its start is below 2^62, so its end is valid, too.
fn lock_range(key: CacheKey, round: u32, range: &Range<u64>) -> Range<u64> {
    let base = key.hash.rotate_right(32 * round) as u64 >> 2;
    base + range.start..base + range.end
}

/// The bytes that stand for a warm of `inode` during the next `seconds`. The factor is that of
/// Fibonacci hashing, which puts neighbouring inodes far apart.
fn warm_lock_range(cluster: ClusterId, inode: InodeId, seconds: u64) -> Range<u64> {
    let base = (cluster.0 as u64 ^ inode.0).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 2;
    let now = base + now_seconds();
    now..now + seconds
}

/// Sleeps for a quarter of the time since `began`. So a long wait needs few polls.
async fn pause_between_polls(began: Instant) {
    sleep((began.elapsed() / 4).clamp(POLL_INTERVALS[0], POLL_INTERVALS[1])).await;
}

/// The right to fetch a range. It must be kept until the range is stored.
pub(crate) struct Claim {
    /// The range of the piece, if the claim is for the piece around a small miss.
    pub(crate) piece: Option<(Range<u64>, OwnedSemaphorePermit)>,
    _lock: RangeLock,
    _permit: OwnedSemaphorePermit,
}

/// How a wait for a claim has ended.
pub(crate) enum ClaimOutcome {
    /// Another client or task has done the work.
    Done,
    /// The caller must do the work. `None`: others may do it, too.
    ToDo(Option<Claim>),
}

impl LocalCache {
    /// Waits until a range that a reader has missed is stored, or must be fetched by the caller.
    /// With `wants_piece`, a small miss claims its piece. A read of a file's header or of its end
    /// is no sign that its neighbours will be needed.
    pub(crate) async fn claim_missed_range(
        self: &Arc<Self>,
        key: CacheKey,
        missed: &Range<u64>,
        wants_piece: bool,
    ) -> ClaimOutcome {
        if self.state.lock().is_paused() {
            return ClaimOutcome::ToDo(None);
        }
        let start = missed.start / PIECE_BYTES * PIECE_BYTES;
        let piece = start..key.size.min(start + PIECE_BYTES);
        let wants_piece = wants_piece
            && missed.end - missed.start <= SMALL_MISS_BYTES_MAX
            && missed.start > 0
            && missed.end < key.size
            && self.state.lock().fills.is_less_than_half_full();
        let claimed = if wants_piece { piece.clone() } else { missed.clone() };
        let mut outcome = self.claim_range(key, claimed, missed.clone()).await;
        if wants_piece && let ClaimOutcome::ToDo(Some(claim)) = &mut outcome {
            let permit = Arc::clone(&self.piece_permits).try_acquire_owned();
            claim.piece = permit.ok().map(|permit| (piece, permit));
        }
        outcome
    }

    /// Waits until `needed` is stored, or until the caller has a claim for `claimed`.
    pub(crate) async fn claim_range(
        self: &Arc<Self>,
        key: CacheKey,
        claimed: Range<u64>,
        needed: Range<u64>,
    ) -> ClaimOutcome {
        let is_stored = move |cache: &Self, directory: &CacheDirectory| {
            cache.open_file(directory, key).is_ok_and(|file| file.contains(&needed))
        };
        self.claim(key, claimed, CLAIM_WAIT, is_stored).await
    }

    /// Waits until `is_done`, or until the caller has a claim for `range`. `wait` is for round 0.
    pub(super) async fn claim(
        self: &Arc<Self>,
        key: CacheKey,
        range: Range<u64>,
        wait: Duration,
        is_done: impl Fn(&Self, &CacheDirectory) -> bool + Clone + Send + 'static,
    ) -> ClaimOutcome {
        let mut waiting = None;
        for round in 0..CLAIM_ROUNDS_MAX {
            let (began, wait) = (Instant::now(), wait * (1 << round));
            let (mut quiet_since, mut last_store) = (began, None);
            loop {
                let looked_at = Instant::now();
                let (locked, is_done) = (lock_range(key, round, &range), is_done.clone());
                let attempt = move |cache: &Self, directory: &CacheDirectory| {
                    let outcome = cache.try_claim(directory, key, locked);
                    // This check comes second, because a holder may finish just before the attempt.
                    if is_done(cache, directory) {
                        return ControlFlow::Break(ClaimOutcome::Done);
                    }
                    let stored_at = || cache.open_file(directory, key).ok()?.last_store_time();
                    outcome.map_or_else(|| ControlFlow::Continue(stored_at()), ControlFlow::Break)
                };
                match self.inline_or_on_thread(attempt).await {
                    Some(ControlFlow::Break(outcome)) => return outcome,
                    Some(ControlFlow::Continue(stored_at)) if stored_at != last_store => {
                        (quiet_since, last_store) = (Instant::now(), stored_at);
                    }
                    Some(ControlFlow::Continue(_)) => {}
                    None => return ClaimOutcome::ToDo(None),
                }
                // The times are those of the look, because this client may be the slow one.
                if looked_at >= (quiet_since + wait).min(began + wait + CLAIM_WAIT_EXTENSION_MAX) {
                    break;
                }
                waiting = waiting.or_else(|| self.directory_if_open()?.announce_wait(key, &range));
                pause_between_polls(began).await;
            }
        }
        ClaimOutcome::ToDo(None)
    }

    /// Returns `None` if the caller must wait, usually because a part of `locked` is claimed.
    pub(super) fn try_claim(
        &self,
        directory: &CacheDirectory,
        key: CacheKey,
        locked: Range<u64>,
    ) -> Option<ClaimOutcome> {
        if CLAIMS_MAX - self.claim_permits.available_permits() >= CLAIMS_WITH_WAITERS_MAX
            && directory.has_lock_in(lock_range(key, 0, &(0..key.size)))
        {
            return None;
        }
        let Ok(file) = directory.open_usage_file() else { return Some(ClaimOutcome::ToDo(None)) };
        let lock = match RangeLock::take(Arc::new(file), libc::F_WRLCK, locked) {
            Err(nix::Error::EAGAIN | nix::Error::EACCES) => return None,
            lock => lock.ok(),
        };
        let permit = Arc::clone(&self.claim_permits).try_acquire_owned().ok();
        let claim = lock.zip(permit).map(|(_lock, _permit)| Claim { piece: None, _lock, _permit });
        Some(ClaimOutcome::ToDo(claim))
    }

    /// Makes the opens of a file wait, in all clients of this cache, until the result is dropped,
    /// and for [`WARM_LOCK_SECONDS`] at most.
    pub(crate) async fn announce_warm(
        self: &Arc<Self>,
        cluster: ClusterId,
        inode: InodeId,
    ) -> Option<RangeLock> {
        self.open_directory_on_thread().await;
        let file = self.directory_if_open()?.reopen().ok()?;
        let range = warm_lock_range(cluster, inode, WARM_LOCK_SECONDS);
        RangeLock::take(Arc::new(file), libc::F_RDLCK, range).ok()
    }

    /// Runs `work`, and makes the opens of a file wait meanwhile. `earlier` is the lock of
    /// [`Self::announce_warm`], if the caller has one.
    pub(crate) async fn run_as_warm<T>(
        self: &Arc<Self>,
        cluster: ClusterId,
        inode: InodeId,
        earlier: Option<RangeLock>,
        work: impl Future<Output = T>,
    ) -> T {
        let (mut work, mut lock) = (std::pin::pin!(work), earlier);
        loop {
            // The new lock comes before the end of the old one.
            drop(std::mem::replace(&mut lock, self.announce_warm(cluster, inode).await));
            if let Ok(result) = timeout(WARM_LOCK_RENEWAL_INTERVAL, &mut work).await {
                return result;
            }
        }
    }

    /// Waits until no client of this cache warms the file, but at most for [`WARM_WAIT_MAX`].
    pub(crate) async fn wait_for_warm(self: &Arc<Self>, cluster: ClusterId, inode: InodeId) {
        self.open_directory_on_thread().await;
        let Some(directory) = self.directory_if_open() else { return };
        let (began, now) = (Instant::now(), || warm_lock_range(cluster, inode, 1));
        while directory.has_lock_in(now()) && began.elapsed() < WARM_WAIT_MAX {
            pause_between_polls(began).await;
        }
    }
}
