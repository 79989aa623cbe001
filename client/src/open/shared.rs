//! The state that all calls of a file system share: the tables of open files and inodes, the memory
//! limits, and the periodic maintenance task.

use crate::Result;
use crate::base::budget::MemoryBudget;
use crate::base::config::READAHEAD_DATA_AGE_MAX;
use crate::base::scale::ScaledSemaphore;
use crate::base::turns::ReadTurns;
use crate::connection::cluster::{self};
use crate::metadata_cache::shared::OpenFileTable;
use crate::open::file::{FileHandle, OpenFile};
use crate::open::inode::{OpenInode, ServerSideFileHandle};
use crate::open::owners::FileLockTracker;
use crate::open::prefetch::BackgroundPrefetch;
use crate::open::refresh::OpenFileRefresher;
use crate::open::stuck::StuckWrites;
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::op::HANDLES_PER_RELEASE_MAX;
use ebb_metaplane_protocol::{Op, OpReply, Query};
use ebb_rpc::Mutex;
use futures::future::BoxFuture;
use std::collections::HashSet;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};

/// Maximum number of byte ranges that are prefetched into the data nodes' caches at the same time.
/// Further `WillNeed` advice is ignored, and further readahead hints are not sent.
const CONCURRENT_PREFETCH_RANGES_MAX: usize = 64;
/// Maximum number of reads that join pieces from several requests, although the memory for buffers
/// is used up.
const JOINED_READS_BEYOND_BUDGET_MAX: usize = 8;
/// Interval of the file system's background task, which for example sends writes that have been
/// buffered for too long.
pub(crate) const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);
/// The same interval for an idle client that has no file open.
const IDLE_MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);

/// The state that all clones of a file system share.
pub(crate) struct FileSystemState {
    pub(crate) cluster: Arc<cluster::ClusterClientState>,
    pub(crate) runtime: Handle,
    pub(crate) write_budget: MemoryBudget,
    /// The part of the write buffer that is in short segments on their way to the nodes. Its limit
    /// isn't scaled, because each segment also takes a task, a journal record and a page (R279).
    pub(crate) short_segment_budget: MemoryBudget,
    pub(crate) stuck_writes: StuckWrites,
    pub(crate) read_budget: MemoryBudget,
    pub(crate) joined_read_permits: Semaphore,
    pub(crate) read_turns: ReadTurns,
    /// Limits the number of byte ranges that are prefetched at the same time because of
    /// [`crate::Advice::WillNeed`], or for a sequential reader.
    pub(crate) prefetch_permits: Arc<ScaledSemaphore>,
    /// Limits the number of write requests in flight to data nodes.
    pub(crate) write_request_permits: Arc<ScaledSemaphore>,
    pub(crate) open_inodes: Mutex<HashMap<InodeId, Arc<OpenInode>>>,
    pub(crate) open_files_by_handle: Mutex<HashMap<u64, Arc<OpenFile>>>,
    /// The counter that numbers `FileHandle`s and open inodes. An open inode's number identifies it
    /// in the mount's crash-recovery journal.
    next_handle_or_journal_id: AtomicU64,
    /// The first handle number of this process. Files with lower numbers were opened by earlier
    /// server processes of the mount.
    pub(crate) first_file_handle: u64,
    /// Handles that were closed here, but not yet released at the metadata plane. The maintenance
    /// task sends them in one request; they are sent earlier if there are many.
    closed_handles_to_release: Mutex<Vec<ServerSideFileHandle>>,
    /// Number of opens for reading since this client last got a read call. Many opens without a
    /// read mean that the kernel serves the reads from its page cache. Prefetching files is then
    /// useless.
    pub(crate) open_count_since_last_read: AtomicU32,
    pub(crate) background_prefetch: BackgroundPrefetch,
    pub(crate) locks: FileLockTracker,
    pub(crate) refresher: OpenFileRefresher,
    /// One mutex for each file, so that only one task at a time acquires or returns the right to
    /// append to that file.
    append_mutexes_by_inode: Mutex<HashMap<InodeId, Arc<tokio::sync::Mutex<()>>>>,
    /// When this client last removed or replaced a name. Link counts that were fetched before that
    /// time may be too high.
    last_local_unlink_at: Mutex<Option<Instant>>,
    /// Notified when a file is opened or closed, to wake the maintenance task of an idle client.
    pub(crate) maintenance_needed: Arc<Notify>,
}

impl FileSystemState {
    /// Creates the shared state of a file system, and starts its maintenance task on the current
    /// runtime.
    pub(crate) fn new(cluster: &Arc<cluster::ClusterClientState>) -> Arc<Self> {
        let (config, scale) = (&cluster.config, &cluster.buffer_scale);
        let first_number = crate::journal::sequence::first_unused_id_since_boot() << 1;
        // Writers always get what they can have in flight, so other buffers don't slow them down.
        let write_budget = cluster.buffer_memory.share(
            config.write_buffer_bytes,
            config.writes_in_flight_max * config.write_segment_bytes,
            1 + usize::from(cluster.journal.is_some()),
        );
        let shared = Arc::new(Self {
            runtime: Handle::current(),
            write_budget: write_budget.scaled_by(scale),
            short_segment_budget: MemoryBudget::new(config.write_buffer_bytes),
            stuck_writes: StuckWrites::new(config, scale),
            read_budget: MemoryBudget::new(config.read_cache_bytes).scaled_by(scale),
            joined_read_permits: Semaphore::new(JOINED_READS_BEYOND_BUDGET_MAX),
            read_turns: ReadTurns::new(),
            prefetch_permits: ScaledSemaphore::new(CONCURRENT_PREFETCH_RANGES_MAX, scale),
            write_request_permits: ScaledSemaphore::new(config.writes_in_flight_max.max(1), scale),
            open_inodes: Mutex::default(),
            open_files_by_handle: Mutex::default(),
            next_handle_or_journal_id: AtomicU64::new(first_number),
            first_file_handle: first_number,
            closed_handles_to_release: Mutex::default(),
            open_count_since_last_read: AtomicU32::new(0),
            background_prefetch: BackgroundPrefetch::default(),
            locks: FileLockTracker::default(),
            refresher: OpenFileRefresher::default(),
            append_mutexes_by_inode: Mutex::default(),
            last_local_unlink_at: Mutex::default(),
            maintenance_needed: Arc::default(),
            cluster: Arc::clone(cluster),
        });
        tokio::spawn(run_maintenance(Arc::downgrade(&shared)));
        cluster
            .metadata_cache
            .add_open_file_table(Arc::downgrade(&shared) as Weak<dyn OpenFileTable>);
        shared
    }

    /// Allocates a unique number, for a `FileHandle` or to identify an open inode in the mount's
    /// crash-recovery journal. No earlier server process of the mount has used the number. The
    /// number is even, because bit 0 of a handle means "open for writing".
    pub(crate) fn allocate_handle_or_journal_id(&self) -> u64 {
        self.next_handle_or_journal_id.fetch_add(2, Ordering::Relaxed)
    }

    pub(crate) fn allocate_file_handle(&self, write: bool) -> FileHandle {
        FileHandle(self.allocate_handle_or_journal_id() | u64::from(write))
    }

    pub(crate) fn find_open_inode(&self, id: InodeId) -> Option<Arc<OpenInode>> {
        self.open_inodes.lock().get(&id).cloned()
    }

    /// The mutex that a task holds while it acquires or returns the right to append to the file
    /// `id`.
    pub(crate) fn append_mutex(&self, id: InodeId) -> Arc<tokio::sync::Mutex<()>> {
        let mut append_mutexes = self.append_mutexes_by_inode.lock();
        // Removes locks that no task uses.
        append_mutexes.retain(|other, mutex| *other == id || Arc::strong_count(mutex) > 1);
        Arc::clone(append_mutexes.entry(id).or_default())
    }

    /// If the file is open, stores `attr` in its open inode, and returns the attributes with this
    /// client's uncommitted changes applied. Returns `attr` unchanged if the file isn't open, or is
    /// open with another object lineage (its S3 object was replaced).
    pub(crate) fn merge_attr_with_open_inode(&self, attr: Attr) -> Attr {
        let Some(open) = self.find_open_inode(attr.inode) else { return attr };
        let mut state = open.state();
        if state.object_lineage != attr.object_lineage {
            return attr;
        }
        state.update_attr(&attr);
        state.effective_attr()
    }

    pub(crate) async fn query_attr(&self, query: Query) -> Result<Attr> {
        Ok(self.merge_attr_with_open_inode(self.cluster.query(query).await?.into_attr()?))
    }

    pub(crate) async fn getattr(&self, inode: InodeId) -> Result<Attr> {
        self.query_attr(Query::GetAttr(inode)).await
    }

    /// Returns whether `instant` is later than this client's last removal or replacement of a name.
    /// If so, a link count that was fetched at `instant` already reflects that removal.
    pub(crate) fn has_no_local_unlink_since(&self, instant: Instant) -> bool {
        self.last_local_unlink_at.lock().is_none_or(|unlinked_at| unlinked_at < instant)
    }

    /// Sends `op`, and records that it has removed or replaced a name, or may have.
    pub(crate) async fn remove_or_replace_name(&self, op: Op) -> Result<()> {
        let sent = self.cluster.mutate_metadata(op, None).await;
        *self.last_local_unlink_at.lock() = Some(Instant::now());
        sent.map(drop)
    }

    /// Sends an operation whose reply has the attributes of an inode. If the reply says that the
    /// file is write-through, also waits for its flush to S3.
    pub(crate) async fn mutate_returning_attr(&self, op: Op) -> Result<Attr> {
        match self.cluster.mutate_metadata(op, None).await?.0 {
            OpReply::WriteThrough(attr) => {
                self.cluster.flush_to_s3_and_wait(attr.inode).await.map(|()| attr)
            }
            reply => Ok(self.merge_attr_with_open_inode(reply.into_attr()?)),
        }
    }

    /// Sends all buffered writes of all files, because a writer waits for buffer space.
    pub(crate) fn send_all_buffered_writes(&self) {
        let open: Vec<_> = self.open_inodes.lock().values().cloned().collect();
        for inode in open {
            inode.send_buffered_writes();
        }
    }

    /// Queues the handle of a closed file for release at the metadata plane. Releases are sent
    /// later, many in one request. The file's new size and attributes must already have been
    /// reported.
    pub(crate) fn queue_handle_release(self: &Arc<Self>, remote: ServerSideFileHandle) {
        let many = {
            let mut pending_releases = self.closed_handles_to_release.lock();
            pending_releases.push(remote);
            pending_releases.len() >= HANDLES_PER_RELEASE_MAX / 2
        };
        self.maintenance_needed.notify_one();
        if many {
            self.send_handle_releases();
        }
    }

    /// Asks the metadata plane, in the background, to release the queued handles of closed files.
    /// Skips the handles of an expired session, which are already gone.
    pub(crate) fn send_handle_releases(self: &Arc<Self>) {
        let closed = std::mem::take(&mut *self.closed_handles_to_release.lock());
        let (_, epoch) = self.cluster.session.id_and_epoch();
        let handles: Vec<_> =
            closed.iter().filter(|r| r.session_epoch == epoch).map(|r| r.handle).collect();
        if handles.is_empty() {
            return;
        }
        let shared = Arc::clone(self);
        self.runtime.spawn(async move {
            for part in handles.chunks(HANDLES_PER_RELEASE_MAX) {
                let op = Op::Release { handles: part.to_vec() };
                shared.cluster.release_at_leader(op, epoch).await;
            }
        });
    }
}

/// The file system's periodic task. Among other things, it sends and commits writes that were
/// buffered for too long, releases closed handles and idle append locks, drops old readahead data,
/// and checks open files for changes by other clients.
async fn run_maintenance(shared: Weak<FileSystemState>) {
    let mut ticks = tokio::time::interval(MAINTENANCE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(shared) = shared.upgrade() else { return };
        shared.send_handle_releases();
        shared.refresh_open_files();
        if let Some(journal) = &shared.cluster.journal {
            journal.follow_buffer_scale(shared.cluster.buffer_scale.get());
            journal.free_idle_pages();
        }
        shared.cluster.local_cache.as_ref().inspect(|cache| cache.close_files());
        let open: Vec<_> = shared.open_inodes.lock().values().cloned().collect();
        let cache = &shared.cluster.metadata_cache;
        if open.is_empty()
            && cache.activity.is_idle()
            && !cache.is_takeover_restoring_files()
            && shared.open_files_by_handle.lock().is_empty()
        {
            // One process may have thousands of idle clients, and they shouldn't keep it busy.
            let needed = Arc::clone(&shared.maintenance_needed);
            drop(shared);
            let _ = tokio::time::timeout(IDLE_MAINTENANCE_INTERVAL, needed.notified()).await;
            continue;
        }
        let config = &shared.cluster.config;
        for inode in open {
            let (mut commit_due, mut ready) = (false, Vec::new());
            if let Some(limit) = Instant::now().checked_sub(config.write_back_delay) {
                let mut state = inode.state();
                if state.buffer.force_send_all_if_overdue(limit) {
                    ready = state.buffer.take_sendable_segments();
                }
                commit_due = state.uncommitted.oldest_change_at.is_some_and(|since| since <= limit);
            }
            inode.send_segments(ready);
            shared.release_append_lock_if_due(&inode, MAINTENANCE_INTERVAL);
            if let Some(limit) = Instant::now().checked_sub(READAHEAD_DATA_AGE_MAX) {
                inode.state().cached_content.take_if(|content| content.created_at < limit);
                let freed = inode.state().readahead_blocks.evict_older_than(limit);
                shared.read_budget.release(freed as usize);
            }
            // Report overdue changes of size and attributes to the metadata plane. Skip this if a
            // report for the file is already running. If that report fails or misses some changes,
            // a later tick reports them.
            if commit_due && inode.commit_lock.try_lock().is_ok() {
                let inode = Arc::clone(&inode);
                tokio::spawn(async move {
                    // Wait briefly for buffered writes, so that the size and times sent to the
                    // metadata plane cover them. Readers on other clients learn of a write only
                    // through that report.
                    let _ = tokio::time::timeout(MAINTENANCE_INTERVAL, inode.drain_write_buffer())
                        .await;
                    if let Err(e) = inode.commit_size_and_attrs().await {
                        tracing::warn!(inode = inode.id.0, error = %e, "commit failed");
                    }
                });
            }
        }
    }
}

impl OpenFileTable for FileSystemState {
    fn return_recalled_open_leases(
        self: Arc<Self>,
        recalled: &HashSet<InodeId>,
        epoch: u64,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.replace_leases_with_server_handles(recalled, epoch).await })
    }

    fn acquire_leader_handles(self: Arc<Self>, file: InodeId) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let Some(open) = self.find_open_inode(file) else { return Ok(()) };
            open.acquire_leader_handles(self.cluster.new_call_deadline()).await?;
            open.commit_end_of_file().await;
            Ok(())
        })
    }

    fn has_unregistered_open(&self, file: InodeId) -> bool {
        let Some(open) = self.find_open_inode(file) else { return false };
        let state = open.state();
        state.registrations_by_file_handle.values().any(|open| open.is_unknown_to_leader())
    }
}
