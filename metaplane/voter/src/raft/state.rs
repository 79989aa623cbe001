//! The persistent Raft state machine. `ebb-namespace` has the logic. The data is in a redb
//! database, with the recent changes in memtables.
//!
//! Applying a log entry changes only a memtable. The change needn't be durable, because the Raft
//! log has the entry. From time to time, all changes go to redb in one durable transaction,
//! together with the last applied log id and the membership
//! ([`StateStoreHandle::persist_applied_changes`]). So the database never contains a partly applied
//! entry. After a crash, openraft replays the log from redb's last transaction on.
//!
//! The changes are also persisted before each snapshot, because the log before a snapshot may be
//! deleted.
//!
//! Unpersisted changes are bounded (I9). Past [`UNPERSISTED_BYTES_SOFT_MAX`],
//! [`REPLAY_BYTES_SOFT_MAX`] or [`UNPERSISTED_ENTRIES_SOFT_MAX`], they are written in the
//! background. Past [`UNPERSISTED_BYTES_HARD_MAX`], no further entry is applied until they are
//! written.

use super::disk::{self, Disk, OpenMode};
use super::kv::{PointInTimeStateView, StateKvReader, StateKvWriter};
use super::layers::LayeredKvStore;
use super::log::entry_bytes;
use super::snapshot::{self, SnapshotFile, SnapshotWriter, pair_bytes};
use super::state_file::{
    AppliedPosition, RAFT_TABLE, STATE_FILE_NAME, STATE_TEMP_FILE_NAME, StateSummary,
    begin_durable_write, copy_table, create_database, open_disk_table,
};
use super::{AppliedEntry, Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::leases::SharedCacheLeases;
use ebb_dataplane_protocol::version::AtomicVersion;
use ebb_namespace::StateReader;
use ebb_rpc::Mutex;
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use redb::{
    Database, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    TableDefinition,
};
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;
use tokio::sync::Notify;

/// The redb table with all key-value pairs of the namespace.
pub(super) const NAMESPACE_TABLE: TableDefinition<'static, &[u8], &[u8]> =
    TableDefinition::new("namespace");

/// Maximum number of Raft log entries that are applied under one hold of the state's write lock.
const APPLY_BATCH_ENTRIES_MAX: usize = 512;
/// A batch of Raft log entries is applied as soon as it has this many bytes, even if more entries
/// are ready.
const APPLY_BATCH_BYTES_SOFT_MAX: usize = 1 << 20;
/// When the state's in-memory changes reach this many bytes, they are written to disk in the
/// background.
const UNPERSISTED_BYTES_SOFT_MAX: usize = 16 << 20;
/// When this many bytes were written to the state in memory, counting values that were overwritten
/// since, the changes are persisted in the background. This bounds the work of replaying the Raft
/// log after a crash, even if the same few keys change all the time.
const REPLAY_BYTES_SOFT_MAX: usize = 64 << 20;
/// After this many Raft log entries were applied, the state's in-memory changes are written to disk
/// in the background.
const UNPERSISTED_ENTRIES_SOFT_MAX: u64 = 10_000;
/// When the state's in-memory changes reach this many bytes, no more entries are applied until the
/// changes are on disk.
const UNPERSISTED_BYTES_HARD_MAX: usize = 64 << 20;

/// Converts a redb error to the I/O error that openraft expects. openraft stops this voter when it
/// gets such an error.
pub(super) fn redb_to_io_error(e: impl Into<redb::Error>) -> io::Error {
    io::Error::other(format!("metadata store: {}", e.into()))
}

/// The state machine's data, with its position in the Raft log.
struct AppliedState {
    kv_store: LayeredKvStore,
    position: AppliedPosition,
    /// The number of applied Raft log entries whose changes are only in the active memtable. Reset
    /// to zero when a write of that memtable to disk begins.
    unpersisted_entries: u64,
    /// The error text, if a write or read of the store has failed. No entry is applied after that.
    fatal_error: Option<String>,
}

impl AppliedState {
    fn check_usable(&self) -> io::Result<()> {
        match &self.fatal_error {
            Some(why) => Err(io::Error::other(why.clone())),
            None if !self.kv_store.is_disk_table_open() => Err(store_closed_error()),
            None => Ok(()),
        }
    }
}

struct SharedStateMachineStore {
    disk: Arc<dyn Disk>,
    state: RwLock<AppliedState>,
    /// The redb database, or `None` after it is closed. The mutex is held while changes are written
    /// to disk, so only one task does that at a time.
    database: Mutex<Option<Database>>,
    /// Counts the running scans of the whole state, such as snapshot builds. Each scan clones this
    /// `Arc` while it holds the lock on `database`. The database file isn't rewritten while a clone
    /// exists.
    db_file_pins: Arc<()>,
    dir: PathBuf,
    cache_bytes_max: usize,
    /// Whether a background write of the in-memory changes to disk is scheduled or running.
    is_persist_scheduled: AtomicBool,
    snapshot_dir: PathBuf,
    /// Bytes of the last snapshot. 0: there is none.
    last_snapshot_size_bytes: AtomicU64,
    /// Bytes of all snapshots that this process has built.
    built_snapshot_bytes: AtomicU64,
    /// A copy of [`StateSummary::stored_bytes`]. It changes only under the lock on `database`.
    stored_bytes: AtomicU64,
    /// A snapshot is being built.
    is_building_snapshot: AtomicBool,
    /// Wakes the waiting tasks, such as log compaction, after entries were applied.
    entries_applied: Notify,
    /// Signalled when a write to the store has failed, so that the server can stop.
    store_failed: Notify,
    leases: SharedCacheLeases,
    /// A copy of the state's cluster version.
    cluster_version: Arc<AtomicVersion>,
}

impl SharedStateMachineStore {
    fn state_read_guard(&self) -> RwLockReadGuard<'_, AppliedState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }
    fn state_write_guard(&self) -> RwLockWriteGuard<'_, AppliedState> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes all applied changes to redb, if there are any. Blocks on disk.
    fn persist_applied_changes(&self) -> io::Result<()> {
        self.persist_into(self.database.lock().as_ref().ok_or_else(store_closed_error)?)
    }

    fn persist_into(&self, database: &Database) -> io::Result<()> {
        let (changes, position) = {
            let mut state = self.state_write_guard();
            state.check_usable()?;
            if state.unpersisted_entries == 0 {
                return Ok(());
            }
            state.unpersisted_entries = 0;
            (state.kv_store.freeze_active_memtable(), state.position.clone())
        };
        let written = (|| {
            let txn = begin_durable_write(database)?;
            let mut stored_bytes = self.stored_bytes.load(Ordering::Relaxed);
            {
                let mut pairs = txn.open_table(NAMESPACE_TABLE).map_err(redb_to_io_error)?;
                for (key, value) in changes.iter_in_key_order() {
                    let key = key.as_slice();
                    let old = match value {
                        Some(value) => {
                            stored_bytes += pair_bytes(key, value);
                            pairs.insert(key, value)
                        }
                        None => pairs.remove(key),
                    };
                    if let Some(old) = old.map_err(redb_to_io_error)? {
                        stored_bytes -= pair_bytes(key, old.value());
                    }
                }
            }
            StateSummary { position, stored_bytes }.write(&txn)?;
            txn.commit().map_err(redb_to_io_error)?;
            self.stored_bytes.store(stored_bytes, Ordering::Relaxed);
            open_disk_table(database)
        })();
        let mut state = self.state_write_guard();
        match written {
            Ok(base) => state.kv_store.install_flushed_disk_table(base),
            Err(e) => {
                // The changes can't be made durable, so the store is marked as failed. That stops
                // the voter.
                state.fatal_error = Some(e.to_string());
                self.store_failed.notify_one();
                return Err(e);
            }
        }
        Ok(())
    }

    /// Writes all applied changes to redb, and then opens a read transaction for a scan of the
    /// whole state. While the caller keeps the returned `Arc`, the database file isn't rewritten.
    /// Does blocking disk I/O.
    fn persist_and_begin_full_scan(&self) -> io::Result<(ReadTransaction, Arc<()>)> {
        let database = self.database.lock();
        let database = database.as_ref().ok_or_else(store_closed_error)?;
        self.persist_into(database)?;
        Ok((database.begin_read().map_err(redb_to_io_error)?, Arc::clone(&self.db_file_pins)))
    }

    fn file_bytes(&self) -> io::Result<u64> {
        self.disk.open(&self.dir.join(STATE_FILE_NAME), OpenMode::Read)?.size_bytes()
    }

    /// Measures the state's sizes on disk. Reads the whole state, with blocking disk I/O.
    fn measure_state_size(&self) -> io::Result<StateSize> {
        let (txn, _reader) = self.persist_and_begin_full_scan()?;
        let pairs = txn.open_table(NAMESPACE_TABLE).map_err(redb_to_io_error)?;
        let stats = pairs.stats().map_err(redb_to_io_error)?;
        Ok(StateSize {
            snapshot_bytes: self.stored_bytes.load(Ordering::Relaxed),
            used_page_bytes: stats.stored_bytes()
                + stats.metadata_bytes()
                + stats.fragmented_bytes(),
            file_bytes: self.file_bytes()?,
        })
    }

    /// Replaces the database file by a copy without its free pages, and returns the new size. Does
    /// blocking disk I/O. Returns `None`, and does nothing, if a long scan still reads the file.
    ///
    /// Reads and commands continue during the copy. redb's own compaction isn't used, because it
    /// would block them.
    fn compact_db_file_and_get_size(&self) -> io::Result<Option<u64>> {
        let mut database = self.database.lock();
        let old = database.as_ref().ok_or_else(store_closed_error)?;
        self.state_read_guard().check_usable()?;
        if Arc::strong_count(&self.db_file_pins) > 1 {
            return Ok(None);
        }
        let temporary = self.dir.join(STATE_TEMP_FILE_NAME);
        let copied = (|| {
            disk::remove_if_exists(&*self.disk, &temporary)?;
            let new = self
                .disk
                .open_database(&temporary, self.cache_bytes_max)
                .map_err(redb_to_io_error)?;
            let (from, to) =
                (old.begin_read().map_err(redb_to_io_error)?, begin_durable_write(&new)?);
            copy_table(&from, &to, NAMESPACE_TABLE)?;
            copy_table(&from, &to, RAFT_TABLE)?;
            to.commit().map_err(redb_to_io_error)?;
            let base = open_disk_table(&new)?;
            self.disk.rename(&temporary, &self.dir.join(STATE_FILE_NAME)).map(|()| (new, base))
        })();
        let (new, base) =
            copied.inspect_err(|_| drop(disk::remove_if_exists(&*self.disk, &temporary)))?;
        // The rename must be durable before any new change is written to the compacted file. A
        // crash before this sync is harmless: it may bring back the old file, but the old and the
        // compacted file have the same content.
        if let Err(e) = self.disk.sync_dir(&self.dir) {
            self.state_write_guard().fatal_error = Some(e.to_string());
            self.store_failed.notify_one();
            return Err(e);
        }
        self.state_write_guard().kv_store.install_flushed_disk_table(base);
        *database = Some(new);
        self.file_bytes().map(Some)
    }
}

/// Three measures of the Raft state machine's size on disk, in bytes. They decide when to build a
/// snapshot or to compact the database file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateSize {
    /// The size in bytes that a snapshot of the state would have.
    pub(crate) snapshot_bytes: u64,
    /// The total size in bytes of the database file's used pages, that is, without its free pages.
    pub(crate) used_page_bytes: u64,
    /// The size of the whole database file, including free pages.
    pub(crate) file_bytes: u64,
}

fn store_closed_error() -> io::Error {
    io::Error::other("the metadata store is closed")
}

/// An openraft node with this crate's types and state machine.
pub type Raft = openraft::Raft<TypeConfig, StateStore>;

/// The Raft state machine, stored in redb. Clones share the same state.
#[derive(Clone)]
pub struct StateStore {
    shared: Arc<SharedStateMachineStore>,
}

impl std::fmt::Debug for StateStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let position = self.shared.state_read_guard().position.clone();
        f.debug_struct("StateStore").field("position", &position).finish_non_exhaustive()
    }
}

/// A cloneable handle to the Raft state machine. openraft owns the [`StateStore`] itself, so other
/// tasks use this handle to read and to persist the state.
#[derive(Clone)]
pub struct StateStoreHandle {
    shared: Arc<SharedStateMachineStore>,
}

/// A read lock on the Raft state machine, which dereferences to its key-value store.
struct KvStoreReadGuard<'s>(RwLockReadGuard<'s, AppliedState>);
impl Deref for KvStoreReadGuard<'_> {
    type Target = LayeredKvStore;
    fn deref(&self) -> &LayeredKvStore {
        &self.0.kv_store
    }
}

impl StateStoreHandle {
    /// Returns a consistent view of the last applied state. No entry is applied while the view is
    /// held. The same task must not request a second view meanwhile, which could deadlock.
    pub fn read_applied_state(&self) -> io::Result<StateKvReader<'_>> {
        let state = self.shared.state_read_guard();
        state.check_usable()?;
        let reader = StateKvReader::new(KvStoreReadGuard(state));
        Ok(if self.shared.leases.has_pending_invalidations() {
            reader.with_read_tracking()
        } else {
            reader
        })
    }

    /// The cluster version of the applied state.
    pub(crate) fn cluster_version(&self) -> &Arc<AtomicVersion> {
        &self.shared.cluster_version
    }

    /// The leases on metadata that clients cache.
    pub(crate) fn leases(&self) -> &SharedCacheLeases {
        &self.shared.leases
    }

    /// Returns a point-in-time view of the last applied state, which doesn't change while further
    /// commands are applied. Does blocking disk I/O.
    pub fn point_in_time_view(&self) -> io::Result<PointInTimeStateView> {
        let (txn, db_file_pin) = self.shared.persist_and_begin_full_scan()?;
        Ok(PointInTimeStateView::new(
            txn.open_table(NAMESPACE_TABLE).map_err(redb_to_io_error)?,
            db_file_pin,
        ))
    }

    /// Bytes of the last snapshot, and whether one is being built.
    pub(crate) fn snapshot_size_and_is_building(&self) -> (u64, bool) {
        let bytes = self.shared.last_snapshot_size_bytes.load(Ordering::Relaxed);
        (bytes, self.shared.is_building_snapshot.load(Ordering::Acquire))
    }

    /// The free and the total bytes of the disk.
    pub(crate) fn disk_free_and_total_bytes(&self) -> io::Result<(u64, u64)> {
        self.shared.disk.free_and_total_bytes(&self.shared.snapshot_dir)
    }

    /// Returns an upper bound in bytes for the size of a snapshot, without reading the state.
    pub(crate) fn snapshot_bytes_upper_bound(&self) -> u64 {
        self.stored_bytes() + 2 * UNPERSISTED_BYTES_HARD_MAX as u64
    }

    /// Returns the size in bytes of a snapshot of the state that is on disk.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.shared.stored_bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes of all snapshots that this process has built.
    pub(crate) fn built_snapshot_bytes(&self) -> u64 {
        self.shared.built_snapshot_bytes.load(Ordering::Relaxed)
    }

    /// Measures the state's exact sizes on disk, which reads the whole state.
    pub(crate) async fn measure_state_size(&self) -> io::Result<StateSize> {
        let shared = Arc::clone(&self.shared);
        disk::run_blocking(&*self.shared.disk, move || shared.measure_state_size()).await?
    }

    /// Shrinks the database file by rewriting it without its free pages, and returns its new size.
    /// Returns `None`, and does nothing, if a long scan still reads the file.
    pub(crate) async fn compact_db_file_and_get_size(&self) -> io::Result<Option<u64>> {
        let shared = Arc::clone(&self.shared);
        disk::run_blocking(&*self.shared.disk, move || shared.compact_db_file_and_get_size())
            .await?
    }

    /// Returns the notification that is signalled after Raft entries were applied.
    pub fn applied_notifier(&self) -> &Notify {
        &self.shared.entries_applied
    }

    /// Waits until a write to the store's file has failed, so that the store can't apply or read
    /// any more. Returns the reason. Only one task may wait here.
    pub(crate) async fn wait_for_fatal_error(&self) -> String {
        self.shared.store_failed.notified().await;
        self.shared.state_read_guard().fatal_error.clone().unwrap_or_default()
    }

    /// Makes all applied changes durable. Blocks on disk.
    pub fn persist_applied_changes(&self) -> io::Result<()> {
        self.shared.persist_applied_changes()
    }

    /// Makes applied changes durable, `delay` after an entry, until the store is closed.
    pub(crate) async fn run_periodic_persistence(self, delay: Duration) {
        loop {
            self.applied_notifier().notified().await;
            tokio::time::sleep(delay).await;
            if self.is_closed() {
                return;
            }
            let state = self.clone();
            let persist = move || state.persist_applied_changes();
            if let Ok(Err(e)) = disk::run_blocking(&*self.shared.disk, persist).await {
                tracing::error!(error = %e, "the metadata store failed");
            }
        }
    }

    /// Makes the state durable and closes the file. Raft must have stopped. Blocks on disk.
    pub fn close(&self) -> io::Result<()> {
        let mut database = self.shared.database.lock();
        let persisted = match database.as_ref() {
            Some(database) => self.shared.persist_into(database),
            None => Ok(()),
        };
        // `kv_store` holds a redb read transaction, which would keep the database file open. So it
        // is replaced by an empty store before the database is dropped.
        self.shared.state_write_guard().kv_store = LayeredKvStore::default();
        drop(database.take());
        self.shared.entries_applied.notify_waiters();
        persisted
    }

    /// Whether [`StateStoreHandle::close`] was called.
    pub fn is_closed(&self) -> bool {
        !self.shared.state_read_guard().kv_store.is_disk_table_open()
    }
}

impl StateStore {
    /// Opens the state machine's database in the voter's data directory `dir`, or creates an empty
    /// one. Does blocking disk I/O.
    pub fn open(disk: &Arc<dyn Disk>, dir: &Path, cache_bytes_max: usize) -> io::Result<Self> {
        let snapshots = dir.join("snapshots");
        disk.create_dirs(&snapshots)?;
        let path = dir.join(STATE_FILE_NAME);
        disk::remove_if_exists(&**disk, &dir.join(STATE_TEMP_FILE_NAME))?;
        if disk.open(&path, OpenMode::Read).is_err_and(|e| e.kind() == io::ErrorKind::NotFound) {
            create_database(&**disk, dir, &path)?;
        }
        let database = disk.open_database(&path, cache_bytes_max).map_err(redb_to_io_error)?;
        // Deleting incomplete snapshots is safe now: redb has locked the database, so no other
        // process is writing snapshots in this directory.
        snapshot::discard_incomplete(&**disk, &snapshots)?;
        let txn = begin_durable_write(&database)?;
        let StateSummary { position, stored_bytes } = {
            txn.open_table(NAMESPACE_TABLE).map_err(redb_to_io_error)?;
            StateSummary::read(&txn.open_table(RAFT_TABLE).map_err(redb_to_io_error)?)?
        };
        txn.commit().map_err(redb_to_io_error)?;
        let kv_store = LayeredKvStore::new(open_disk_table(&database)?);
        let state = AppliedState { kv_store, position, unpersisted_entries: 0, fatal_error: None };
        let snapshot = snapshot::open_newest(disk, &snapshots)?.map_or(0, |file| file.size_bytes());
        let shared = SharedStateMachineStore {
            disk: Arc::clone(disk),
            state: RwLock::new(state),
            database: Mutex::new(Some(database)),
            db_file_pins: Arc::default(),
            dir: dir.to_owned(),
            cache_bytes_max,
            is_persist_scheduled: AtomicBool::new(false),
            snapshot_dir: snapshots,
            last_snapshot_size_bytes: AtomicU64::new(snapshot),
            built_snapshot_bytes: AtomicU64::new(0),
            stored_bytes: AtomicU64::new(stored_bytes),
            is_building_snapshot: AtomicBool::new(false),
            entries_applied: Notify::new(),
            store_failed: Notify::new(),
            leases: SharedCacheLeases::new(),
            cluster_version: Arc::default(),
        };
        let store = Self { shared: Arc::new(shared) };
        store.load_cluster_version()?;
        Ok(store)
    }

    /// Reads the cluster version of a state that was opened or installed.
    fn load_cluster_version(&self) -> io::Result<()> {
        let handle = self.handle();
        let view = handle.read_applied_state()?;
        self.shared.cluster_version.raise_to(StateReader(&view).cluster_version());
        view.take_storage_error()
    }

    /// Returns a handle through which other tasks can read this state machine while openraft owns
    /// it.
    pub fn handle(&self) -> StateStoreHandle {
        StateStoreHandle { shared: Arc::clone(&self.shared) }
    }

    /// Builds a snapshot at startup if the state machine has applied entries that neither the Raft
    /// log nor a snapshot has. Raft can then continue the log after that snapshot. Must run before
    /// Raft starts. Does blocking disk I/O.
    ///
    /// A crash can leave the state ahead in two ways:
    /// - An entry is applied once a majority has it. So it can be durable in the state before it is
    ///   in this voter's own log.
    /// - A snapshot from the leader is installed in the state before its file becomes the current
    ///   snapshot.
    pub fn build_snapshot_if_ahead_of_log(&self, last_log_id: Option<LogId>) -> io::Result<()> {
        let applied = self.shared.state_read_guard().position.last;
        if last_log_id >= applied {
            return Ok(());
        }
        let current = snapshot::open_newest(&self.shared.disk, &self.shared.snapshot_dir)?;
        let covered = current.map(|file| file.meta()).transpose()?.and_then(|m| m.last_log_id);
        if covered < applied {
            SnapshotBuilder { shared: Arc::clone(&self.shared) }.build()?;
        }
        Ok(())
    }

    /// The directory of the snapshots, including arriving ones.
    pub fn snapshot_dir(&self) -> PathBuf {
        self.shared.snapshot_dir.clone()
    }

    /// Applies a batch, then sends the replies.
    async fn apply_batch(&self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let mut answers = Vec::with_capacity(batch.len());
        let ((bytes, replay_bytes), entries) = {
            let mut guard = self.shared.state_write_guard();
            let state = &mut *guard;
            state.check_usable()?;
            let mut writer = StateKvWriter::new(&mut state.kv_store, &self.shared.leases);
            for (entry, responder) in batch {
                let Entry { log_id, payload } = entry;
                let applied = match payload {
                    EntryPayload::Blank => AppliedEntry::default(),
                    EntryPayload::Membership(m) => {
                        state.position.membership = StoredMembership::new(Some(log_id), m);
                        AppliedEntry::default()
                    }
                    EntryPayload::Normal(p) => {
                        let (replies, waits) = writer.apply(&p);
                        // An entry never has a higher version than the state after it.
                        self.shared.cluster_version.raise_to(p.version());
                        AppliedEntry { replies, invalidation_ids_per_command: waits }
                    }
                };
                state.position.last = Some(log_id);
                state.unpersisted_entries += 1;
                answers.push((responder, applied));
            }
            if let Err(e) = writer.finish() {
                state.fatal_error = Some(e.to_string());
                return Err(e);
            }
            (state.kv_store.memtable_size_and_bytes_written(), state.unpersisted_entries)
        };
        for (responder, applied) in answers {
            if let Some(responder) = responder {
                responder.send(applied);
            }
        }
        self.shared.entries_applied.notify_waiters();
        self.persist_if_due(bytes, replay_bytes, entries).await
    }

    async fn persist_if_due(
        &self,
        unpersisted_bytes: usize,
        replay_bytes: usize,
        unpersisted_entries: u64,
    ) -> io::Result<()> {
        if unpersisted_bytes >= UNPERSISTED_BYTES_HARD_MAX {
            let shared = Arc::clone(&self.shared);
            return disk::run_blocking(&*self.shared.disk, move || {
                shared.persist_applied_changes()
            })
            .await?;
        }
        let due = unpersisted_bytes >= UNPERSISTED_BYTES_SOFT_MAX
            || replay_bytes >= REPLAY_BYTES_SOFT_MAX
            || unpersisted_entries >= UNPERSISTED_ENTRIES_SOFT_MAX;
        if due && !self.shared.is_persist_scheduled.swap(true, Ordering::AcqRel) {
            let (shared, disk) = (Arc::clone(&self.shared), Arc::clone(&self.shared.disk));
            let persist = move || {
                // Logging the error is enough: `persist_applied_changes` has marked the store as
                // failed, so the next batch of entries fails.
                if let Err(e) = shared.persist_applied_changes() {
                    tracing::error!(error = %e, "the metadata store failed");
                }
                shared.is_persist_scheduled.store(false, Ordering::Release);
            };
            tokio::spawn(async move { disk::run_blocking(&*disk, persist).await });
        }
        Ok(())
    }

    /// Replaces the state in one transaction, so that a crash leaves the old state or the new one.
    /// That doesn't take memory for the whole state: redb writes the transaction's pages to its
    /// file when its cache is full.
    fn install_snapshot_file(&self, meta: &SnapshotMeta, file: &SnapshotFile) -> io::Result<()> {
        let position =
            AppliedPosition { last: meta.last_log_id, membership: meta.last_membership.clone() };
        let guard = self.shared.database.lock();
        let database = guard.as_ref().ok_or_else(store_closed_error)?;
        let txn = begin_durable_write(database)?;
        txn.delete_table(NAMESPACE_TABLE).map_err(redb_to_io_error)?;
        let mut stored_bytes = 0;
        {
            let mut pairs = txn.open_table(NAMESPACE_TABLE).map_err(redb_to_io_error)?;
            file.for_each_key_value(|key, value| {
                stored_bytes += pair_bytes(key, value);
                pairs.insert(key, value).map(drop).map_err(redb_to_io_error)
            })?;
        }
        StateSummary { position: position.clone(), stored_bytes }.write(&txn)?;
        txn.commit().map_err(redb_to_io_error)?;
        self.shared.stored_bytes.store(stored_bytes, Ordering::Relaxed);
        let kv_store = LayeredKvStore::new(open_disk_table(database)?);
        *self.shared.state_write_guard() =
            AppliedState { kv_store, position, unpersisted_entries: 0, fatal_error: None };
        self.load_cluster_version()?;
        snapshot::adopt_received_file(&self.shared.snapshot_dir, file, meta)?;
        self.shared.last_snapshot_size_bytes.store(file.size_bytes(), Ordering::Relaxed);
        self.shared.entries_applied.notify_waiters();
        Ok(())
    }
}

/// Builds a snapshot from a read transaction, outside of the task that applies entries.
pub struct SnapshotBuilder {
    shared: Arc<SharedStateMachineStore>,
}

impl SnapshotBuilder {
    fn build(&self) -> io::Result<Snapshot<super::LeaderId, u64, super::VoterNode, SnapshotFile>> {
        // `persist_and_begin_full_scan` first makes the state durable. That is needed, because the
        // Raft log up to this point may be deleted as soon as the snapshot is reported.
        let (txn, _reader) = self.shared.persist_and_begin_full_scan()?;
        let StateSummary { position, stored_bytes } =
            StateSummary::read(&txn.open_table(RAFT_TABLE).map_err(redb_to_io_error)?)?;
        let meta =
            SnapshotMeta { last_log_id: position.last, last_membership: position.membership };
        let mut out = SnapshotWriter::create(&self.shared.disk, &self.shared.snapshot_dir, &meta)?;
        let pairs = txn.open_table(NAMESPACE_TABLE).map_err(redb_to_io_error)?;
        let mut written_bytes = 0;
        for pair in pairs.iter().map_err(redb_to_io_error)? {
            let (key, value) = pair.map_err(redb_to_io_error)?;
            out.write_pair(key.value(), value.value())?;
            written_bytes += pair_bytes(key.value(), value.value());
        }
        debug_assert_eq!(written_bytes, stored_bytes);
        let file = out.finish()?;
        self.shared.built_snapshot_bytes.fetch_add(file.size_bytes(), Ordering::Relaxed);
        self.shared.last_snapshot_size_bytes.store(file.size_bytes(), Ordering::Relaxed);
        Ok(Snapshot { meta, snapshot: file })
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(
        &mut self,
    ) -> Result<Snapshot<super::LeaderId, u64, super::VoterNode, SnapshotFile>, io::Error> {
        let builder = Self { shared: Arc::clone(&self.shared) };
        self.shared.is_building_snapshot.store(true, Ordering::Release);
        let built = disk::run_blocking(&*self.shared.disk, move || builder.build()).await;
        self.shared.is_building_snapshot.store(false, Ordering::Release);
        built?
    }
}

impl RaftStateMachine<TypeConfig> for StateStore {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.shared.state_read_guard();
        Ok((state.position.last, state.position.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(entry) = entries.next().await {
            let entry = entry?;
            bytes += entry_bytes(&entry.0);
            batch.push(entry);
            if batch.len() >= APPLY_BATCH_ENTRIES_MAX || bytes >= APPLY_BATCH_BYTES_SOFT_MAX {
                self.apply_batch(std::mem::take(&mut batch)).await?;
                bytes = 0;
                // Yields, because heartbeats may be waiting for this thread.
                tokio::task::yield_now().await;
            }
        }
        if batch.is_empty() { Ok(()) } else { self.apply_batch(batch).await }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { shared: Arc::clone(&self.shared) }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        // The installation runs on a blocking thread, because it takes long for a large state, and
        // heartbeats need replies meanwhile.
        let (store, meta) = (Self { shared: Arc::clone(&self.shared) }, meta.clone());
        disk::run_blocking(&*self.shared.disk, move || {
            store.install_snapshot_file(&meta, &snapshot)
        })
        .await?
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<super::LeaderId, u64, super::VoterNode, SnapshotFile>>, io::Error>
    {
        let Some(file) = snapshot::open_newest(&self.shared.disk, &self.shared.snapshot_dir)?
        else {
            return Ok(None);
        };
        Ok(Some(Snapshot { meta: file.meta()?, snapshot: file }))
    }
}
