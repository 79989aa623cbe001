//! Implements the key-value traits through which the namespace state machine reads and writes its
//! records. The data is in a `LayeredKvStore`: memtables on top of a redb table on disk.
//!
//! These traits can't return errors. So a failed read returns nothing, and the first storage error
//! is kept. Before using or sending any result, the caller must check for that error with
//! [`StateKvReader::take_storage_error`] or [`StateKvWriter::finish`].

use super::Proposal;
use super::layers::{KeyValuePair, LayeredKvStore};
use super::state::redb_to_io_error;
use crate::leases::{CommandId, PendingInvalidationIds, SharedCacheLeases};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::{Command, CommandReply};
use ebb_namespace::{Kv, KvRead, NamespaceStateMachine, footprint};
use redb::{ReadOnlyTable, StorageError};
use std::cell::RefCell;
use std::io;
use std::ops::Deref;
use std::sync::Arc;

/// The redb table on disk, as of one read transaction. It lacks the newer changes that are still in
/// the memtables.
pub(super) type DiskTable = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// Remembers the first storage error, for callers whose trait methods can't return errors.
#[derive(Default)]
struct FirstStorageError(RefCell<Option<io::Error>>);

impl FirstStorageError {
    fn unwrap_or_record_error<T: Default>(&self, result: Result<T, StorageError>) -> T {
        result.unwrap_or_else(|e| {
            self.0.borrow_mut().get_or_insert(redb_to_io_error(e));
            T::default()
        })
    }
    fn take_error_as_result(&self) -> io::Result<()> {
        self.0.borrow_mut().take().map_or(Ok(()), Err)
    }
}

/// A consistent view of the state machine's key-value data. Keep it only for a short time, because
/// no Raft log entry can be applied while the view holds its read lock.
pub struct StateKvReader<'s> {
    kv_store: Box<dyn Deref<Target = LayeredKvStore> + 's>,
    first_error: FirstStorageError,
    /// The inodes that were read through this reader. A reply that contains a just changed inode
    /// must wait until all clients have dropped the old version from their caches. So reads are
    /// recorded only while such an invalidation is pending; otherwise this is `None`.
    inodes_read: Option<RefCell<Vec<InodeId>>>,
}

impl<'s> StateKvReader<'s> {
    pub(super) fn new(layers: impl Deref<Target = LayeredKvStore> + 's) -> Self {
        Self {
            kv_store: Box::new(layers),
            first_error: FirstStorageError::default(),
            inodes_read: None,
        }
    }

    /// Makes this view record the inodes that are read.
    pub(super) fn with_read_tracking(mut self) -> Self {
        self.inodes_read = Some(RefCell::default());
        self
    }

    /// Returns the inodes that were read through this reader. The list is empty unless recording
    /// was turned on with `with_read_tracking`.
    pub(crate) fn inodes_read(&self) -> Vec<InodeId> {
        self.inodes_read.as_ref().map(|seen| seen.borrow().clone()).unwrap_or_default()
    }

    fn track_key_read(&self, key: &[u8]) {
        if let (Some(seen), Some(inode)) = (&self.inodes_read, footprint::inode_of_record_key(key))
        {
            seen.borrow_mut().push(inode);
        }
    }

    /// Returns the first storage error that a read through this view met. After an error, the
    /// results of the reads are invalid.
    pub fn take_storage_error(&self) -> io::Result<()> {
        self.first_error.take_error_as_result()
    }
}

/// A point-in-time view of the state, for scans of the whole state while commands continue. While
/// the view exists, the database can't reuse old pages, so its file grows with each change.
pub struct PointInTimeStateView {
    kv_store: LayeredKvStore,
    /// A reference count that keeps the database file from being rewritten while this view exists.
    _db_file_pin: Arc<()>,
}

impl PointInTimeStateView {
    pub(super) fn new(base: DiskTable, db_file_pin: Arc<()>) -> Self {
        Self { kv_store: LayeredKvStore::new(base), _db_file_pin: db_file_pin }
    }

    /// Returns a reader for the state as it was when this point-in-time view was taken.
    pub fn reader(&self) -> StateKvReader<'_> {
        StateKvReader::new(&self.kv_store)
    }
}

impl KvRead for StateKvReader<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.track_key_read(key);
        self.first_error.unwrap_or_record_error(self.kv_store.get(key))
    }
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, reverse: bool) -> Vec<KeyValuePair> {
        self.track_key_read(start);
        self.first_error.unwrap_or_record_error(self.kv_store.scan(start, end, limit, reverse))
    }
}

/// The inodes that a command read and changed.
#[derive(Default)]
struct InodesAccessedByCommand {
    inodes_read: RefCell<Vec<InodeId>>,
    inodes_written: Vec<InodeId>,
}

impl InodesAccessedByCommand {
    fn track_key_read(&self, key: &[u8]) {
        self.inodes_read.borrow_mut().extend(footprint::inode_of_record_key(key));
    }
}

/// Write access to the state while a batch of Raft entries is applied.
pub(super) struct StateKvWriter<'s> {
    kv_store: &'s mut LayeredKvStore,
    first_error: FirstStorageError,
    leases: &'s SharedCacheLeases,
    /// The inodes that the current command has read and written. `None` if no client has a cache
    /// lease, because then nothing has to be recalled.
    accessed_inodes: Option<InodesAccessedByCommand>,
    /// For each command of the Raft log entry that is being applied, the id of the client request
    /// that caused the command. `None` for a command that no client request caused.
    request_id_per_command: Vec<Option<CommandId>>,
    invalidation_ids_per_command: Vec<PendingInvalidationIds>,
}

fn client_request_of(command: &Command) -> Option<CommandId> {
    match command {
        Command::Client { session, sequence, .. }
        | Command::Shard(ShardCommand::Commit { session, sequence, .. }) => {
            Some(CommandId(*session, *sequence))
        }
        _ => None,
    }
}

impl<'s> StateKvWriter<'s> {
    pub(super) fn new(kv_store: &'s mut LayeredKvStore, leases: &'s SharedCacheLeases) -> Self {
        let accessed_inodes =
            (!leases.has_no_leases_or_waiters()).then(InodesAccessedByCommand::default);
        Self {
            kv_store,
            first_error: FirstStorageError::default(),
            leases,
            accessed_inodes,
            request_id_per_command: Vec::new(),
            invalidation_ids_per_command: Vec::new(),
        }
    }

    /// Applies a Raft log entry. Returns two lists with one item per command: the reply, and the
    /// invalidations of clients' caches that must complete before the reply is sent. The second
    /// list is empty if no client has a cache lease.
    pub(super) fn apply(
        &mut self,
        proposal: &Proposal,
    ) -> (Vec<CommandReply>, Vec<PendingInvalidationIds>) {
        let entry = proposal.entry();
        if self.accessed_inodes.is_some() {
            self.request_id_per_command = entry.commands.iter().map(client_request_of).collect();
        }
        let replies = match proposal.is_early {
            true => NamespaceStateMachine::apply_early_log_entry(self, entry),
            false => NamespaceStateMachine::apply_log_entry(self, entry),
        };
        (replies, std::mem::take(&mut self.invalidation_ids_per_command))
    }

    /// Returns the first storage error that occurred while entries were applied. After an error,
    /// the changed state must not be used.
    pub(super) fn finish(self) -> io::Result<()> {
        self.first_error.take_error_as_result()
    }
}

impl KvRead for StateKvWriter<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        if let Some(footprint) = &self.accessed_inodes {
            footprint.track_key_read(key);
        }
        self.first_error.unwrap_or_record_error(self.kv_store.get(key))
    }
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, reverse: bool) -> Vec<KeyValuePair> {
        if let Some(footprint) = &self.accessed_inodes {
            footprint.track_key_read(start);
        }
        self.first_error.unwrap_or_record_error(self.kv_store.scan(start, end, limit, reverse))
    }
}

impl StateKvWriter<'_> {
    /// Notes that the current command changes the inode to which the record `key` belongs, so that
    /// the inode is recalled from clients' caches. A change that clients can't see may be left out.
    /// Call this before the record is written.
    fn track_key_write(&mut self, key: &[u8], value: &[u8], is_new: bool) {
        let Some(footprint) = &mut self.accessed_inodes else { return };
        let Some(inode) = footprint::inode_of_record_key(key) else { return };
        // Clients may keep an inode cached if a write changes nothing that they can see. Finding
        // that out costs a read of the old value, so it is done only for cached inodes and for
        // directories.
        //
        // Directories matter because each stores the length of the longest S3 key below it. One
        // long new path updates that hidden field in all its ancestors, up to the root, which all
        // users read.
        let before = match !is_new
            && (self.leases.is_cached_by_any_client(inode)
                || footprint::is_directory_inode_record(key, value))
        {
            true => self.first_error.unwrap_or_record_error(self.kv_store.get(key)),
            false => None,
        };
        if before
            .is_none_or(|before| !footprint::is_change_invisible_to_clients(key, &before, value))
        {
            footprint.inodes_written.push(inode);
        }
    }
}

impl Kv for StateKvWriter<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.track_key_write(key, value, false);
        self.kv_store.put(key, value);
    }
    fn put_new(&mut self, key: &[u8], value: &[u8]) {
        self.track_key_write(key, value, true);
        self.kv_store.put_known_absent_key(key, value);
    }
    fn delete(&mut self, key: &[u8]) {
        if let (Some(footprint), Some(inode)) =
            (&mut self.accessed_inodes, footprint::inode_of_record_key(key))
        {
            footprint.inodes_written.push(inode);
        }
        let done = self.kv_store.delete(key);
        self.first_error.unwrap_or_record_error(done);
    }
    fn recall_from_client_caches(&mut self, inode: InodeId) {
        if let Some(footprint) = &mut self.accessed_inodes {
            footprint.inodes_written.push(inode);
        }
    }
    fn scope_recall_wait_to_shared_dir(&mut self, dir: InodeId) {
        self.leases.scope_recall_wait_to_shared_dir(dir);
    }
    fn mark_end_of_command(&mut self) {
        if let Some(footprint) = self.accessed_inodes.take() {
            let by = self
                .request_id_per_command
                .get(self.invalidation_ids_per_command.len())
                .copied()
                .flatten();
            self.invalidation_ids_per_command.push(self.leases.invalidate_caches_for_command(
                &footprint.inodes_read.take(),
                &footprint.inodes_written,
                by,
            ));
            self.accessed_inodes = Some(InodesAccessedByCommand::default());
        }
    }
}
