//! Lets the oldest of many bulk reads go first (PROTOCOL R264).
//!
//! If all of them ran at once, each would end only when nearly all work is done. But a read waits
//! for its turn only while those ahead of it make progress. So in an outage all reads time out
//! together, not one by one. A read that may be in another bucket passes a stalled queue sooner, so
//! a silent bucket holds up no other.

use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::op::EntryName;
use ebb_rpc::Mutex;
use ebb_rpc::awake::{Instant, timeout_at_excluding_stalls};
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum number of files that all bulk reads of a client work on, while they make progress.
const FILES_IN_PROGRESS_MAX: usize = 1_024;
/// After this time without progress, no read waits for its turn.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for a read that may be in another bucket than those ahead of it.
const OTHER_BUCKET_STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The top-level directories of a read's files, each of which is in one bucket. An entry is the
/// root with a name in it, or a directory with an empty name.
pub(crate) type TopDirs = BTreeSet<(InodeId, EntryName)>;

pub(crate) struct ReadTurns {
    file_permits: Semaphore,
    /// When a read last got its turn, or finished a file in its turn.
    progressed_at: Mutex<Instant>,
    /// The directories of each read that has its turn.
    running_reads: Mutex<Vec<Weak<TopDirs>>>,
}

/// The right to read some files, until it is dropped.
pub(crate) struct ReadTurn<'t> {
    turns: &'t ReadTurns,
    /// `None`: the read has passed a stalled queue.
    permit: Option<(SemaphorePermit<'t>, Arc<TopDirs>)>,
}

impl ReadTurns {
    pub(crate) fn new() -> Self {
        let file_permits = Semaphore::new(FILES_IN_PROGRESS_MAX);
        Self {
            file_permits,
            progressed_at: Mutex::new(Instant::now()),
            running_reads: Mutex::default(),
        }
    }

    /// Whether a read in `dirs` needs all buckets that some running read needs.
    fn shares_buckets(&self, dirs: &TopDirs) -> bool {
        self.running_reads
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .any(|other| other.is_subset(dirs))
    }

    /// Waits until a read of `file_count` files in `dirs` may begin.
    pub(crate) async fn wait_for_turn(&self, file_count: usize, dirs: TopDirs) -> ReadTurn<'_> {
        let count = file_count.min(FILES_IN_PROGRESS_MAX) as u32;
        let mut acquire = std::pin::pin!(self.file_permits.acquire_many(count));
        let mut check_at = *self.progressed_at.lock() + OTHER_BUCKET_STALL_TIMEOUT;
        let permit = loop {
            if let Ok(permit) = timeout_at_excluding_stalls(check_at, &mut acquire).await {
                break permit.ok();
            }
            let timeout = match self.shares_buckets(&dirs) {
                true => STALL_TIMEOUT,
                false => OTHER_BUCKET_STALL_TIMEOUT,
            };
            check_at = *self.progressed_at.lock() + timeout;
            if check_at.time_remaining().is_zero() {
                break None;
            }
        };
        let permit = permit.map(|permit| {
            let (dirs, mut running) = (Arc::new(dirs), self.running_reads.lock());
            running.retain(|other| other.strong_count() > 0);
            running.push(Arc::downgrade(&dirs));
            (permit, dirs)
        });
        let turn = ReadTurn { turns: self, permit };
        turn.record_progress();
        turn
    }
}

impl ReadTurn<'_> {
    /// Records that a file has been read.
    pub(crate) fn record_progress(&self) {
        if self.permit.is_some() {
            *self.turns.progressed_at.lock() = Instant::now();
        }
    }
}
