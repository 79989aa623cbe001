//! Implements the namespace's key-value traits on the in-memory layers of changes and the redb
//! table under them.
//!
//! Those traits can't return errors. So the table's first error is kept, and the failed read
//! returns nothing. The owner must call [`Reader::check`] or [`Writer::finish`] before it uses or
//! sends any result.

use super::layers::{KeyValuePair, Layers};
use super::state::store_error;
use crate::leases::{CommandId, SharedLeases, Waits};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::command::{Prepare, ShardCommand};
use ebb_metaplane_protocol::{Command, CommandReply, LogEntry};
use ebb_namespace::{Kv, KvRead, Machine, footprint};
use redb::{ReadOnlyTable, StorageError};
use std::cell::RefCell;
use std::io;
use std::ops::Deref;
use std::sync::Arc;

/// The redb table on disk, as of one read transaction. The in-memory layers of changes lie over
/// this table.
pub(super) type DiskTable = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// Remembers the first storage error, for callers whose trait methods can't return errors.
#[derive(Default)]
struct FirstError(RefCell<Option<io::Error>>);

impl FirstError {
    fn ok<T: Default>(&self, result: Result<T, StorageError>) -> T {
        result.unwrap_or_else(|e| {
            self.0.borrow_mut().get_or_insert(store_error(e));
            T::default()
        })
    }
    fn take(&self) -> io::Result<()> {
        self.0.borrow_mut().take().map_or(Ok(()), Err)
    }
}

/// A consistent view of the state. Keep it only for a short time: no entry is applied meanwhile.
pub struct Reader<'s> {
    layers: Box<dyn Deref<Target = Layers> + 's>,
    error: FirstError,
    /// The inodes that were read through this view. They are recorded only while some change to
    /// cached metadata has unconfirmed recalls.
    inodes_read: Option<RefCell<Vec<InodeId>>>,
}

impl<'s> Reader<'s> {
    pub(super) fn new(layers: impl Deref<Target = Layers> + 's) -> Self {
        Self { layers: Box::new(layers), error: FirstError::default(), inodes_read: None }
    }

    /// Makes this view record the inodes that are read.
    pub(super) fn recording_reads(mut self) -> Self {
        self.inodes_read = Some(RefCell::default());
        self
    }

    /// The inodes that were read, if they were recorded.
    pub(crate) fn inodes_read(&self) -> Vec<InodeId> {
        self.inodes_read.as_ref().map(|seen| seen.borrow().clone()).unwrap_or_default()
    }

    fn record_read(&self, key: &[u8]) {
        if let (Some(seen), Some(inode)) = (&self.inodes_read, footprint::inode_of(key)) {
            seen.borrow_mut().push(inode);
        }
    }

    /// Returns the first storage error that a read through this view met. After an error, the
    /// results of the reads are invalid.
    pub fn check(&self) -> io::Result<()> {
        self.error.take()
    }
}

/// A point-in-time view of the state, for scans of the whole state while commands continue. While
/// the view exists, the database can't reuse old pages, so its file grows with each change.
pub struct FrozenState {
    layers: Layers,
    /// A reference count that keeps the database file from being rewritten while this view exists.
    _rewrite_guard: Arc<()>,
}

impl FrozenState {
    pub(super) fn new(base: DiskTable, reader: Arc<()>) -> Self {
        Self { layers: Layers::new(base), _rewrite_guard: reader }
    }

    /// A view of the frozen state.
    pub fn view(&self) -> Reader<'_> {
        Reader::new(&self.layers)
    }
}

impl KvRead for Reader<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.record_read(key);
        self.error.ok(self.layers.get(key))
    }
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, reverse: bool) -> Vec<KeyValuePair> {
        self.record_read(start);
        self.error.ok(self.layers.scan(start, end, limit, reverse))
    }
}

/// The inodes that a command read and changed.
#[derive(Default)]
struct CommandFootprint {
    inodes_read: RefCell<Vec<InodeId>>,
    inodes_written: Vec<InodeId>,
}

impl CommandFootprint {
    fn record_read(&self, key: &[u8]) {
        self.inodes_read.borrow_mut().extend(footprint::inode_of(key));
    }
}

/// Write access to the state while a batch of Raft entries is applied.
pub(super) struct Writer<'s> {
    layers: &'s mut Layers,
    error: FirstError,
    leases: &'s SharedLeases,
    /// The inodes of the current command. They are recorded only if some client has a lease.
    footprint: Option<CommandFootprint>,
    /// The id of each command of the entry, if a client's request has caused it.
    client_requests: Vec<Option<CommandId>>,
    recall_waits: Vec<Waits>,
}

fn client_request_of(command: &Command) -> Option<CommandId> {
    match command {
        Command::Client { session, sequence, .. }
        | Command::Shard(ShardCommand::Commit { session, sequence, .. }) => {
            Some(CommandId::Request(*session, *sequence))
        }
        Command::Shard(ShardCommand::Prepare(Prepare { tx, .. }) | ShardCommand::Finish(tx, _)) => {
            Some(CommandId::Transaction(*tx))
        }
        _ => None,
    }
}

impl<'s> Writer<'s> {
    pub(super) fn new(layers: &'s mut Layers, leases: &'s SharedLeases) -> Self {
        let footprint = (!leases.is_idle()).then(CommandFootprint::default);
        let (senders, waits) = (Vec::new(), Vec::new());
        Self {
            layers,
            error: FirstError::default(),
            leases,
            footprint,
            client_requests: senders,
            recall_waits: waits,
        }
    }

    /// Applies a Raft entry. Returns each command's reply, and for each reply the changes whose
    /// recalls it must wait for. The second list is empty if no client has a lease.
    pub(super) fn apply(&mut self, entry: &LogEntry) -> (Vec<CommandReply>, Vec<Waits>) {
        if self.footprint.is_some() {
            self.client_requests = entry.commands.iter().map(client_request_of).collect();
        }
        let replies = Machine::apply(self, entry);
        (replies, std::mem::take(&mut self.recall_waits))
    }

    /// Returns the first storage error that occurred while entries were applied. After an error,
    /// the changed state must not be used.
    pub(super) fn finish(self) -> io::Result<()> {
        self.error.take()
    }
}

impl KvRead for Writer<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        if let Some(footprint) = &self.footprint {
            footprint.record_read(key);
        }
        self.error.ok(self.layers.get(key))
    }
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, reverse: bool) -> Vec<KeyValuePair> {
        if let Some(footprint) = &self.footprint {
            footprint.record_read(start);
        }
        self.error.ok(self.layers.scan(start, end, limit, reverse))
    }
}

impl Writer<'_> {
    /// Adds the inode of a row that is about to be written to the current command's changed inodes,
    /// so that clients' leases on the inode are recalled.
    fn record_write(&mut self, key: &[u8], value: &[u8], is_new: bool) {
        let Some(footprint) = &mut self.footprint else { return };
        let Some(inode) = footprint::inode_of(key) else { return };
        // A write that changes nothing that clients see needs no recall. The old value is read for
        // that comparison only for leased inodes and for directories: a new depth is written to all
        // directories up to the root, which all users read.
        let before =
            match !is_new && (self.leases.is_held(inode) || footprint::is_directory(key, value)) {
                true => self.error.ok(self.layers.get(key)),
                false => None,
            };
        if before.is_none_or(|before| !footprint::looks_same_to_clients(key, &before, value)) {
            footprint.inodes_written.push(inode);
        }
    }
}

impl Kv for Writer<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.record_write(key, value, false);
        self.layers.put(key, value);
    }
    fn put_new(&mut self, key: &[u8], value: &[u8]) {
        self.record_write(key, value, true);
        self.layers.put_new(key, value);
    }
    fn delete(&mut self, key: &[u8]) {
        if let (Some(footprint), Some(inode)) = (&mut self.footprint, footprint::inode_of(key)) {
            footprint.inodes_written.push(inode);
        }
        let done = self.layers.delete(key);
        self.error.ok(done);
    }
    fn recall(&mut self, inode: InodeId) {
        if let Some(footprint) = &mut self.footprint {
            footprint.inodes_written.push(inode);
        }
    }
    fn set_apart(&mut self, dir: InodeId) {
        self.leases.set_apart(dir);
    }
    fn command_done(&mut self) {
        if let Some(footprint) = self.footprint.take() {
            let by = self.client_requests.get(self.recall_waits.len()).copied().flatten();
            self.recall_waits.push(self.leases.applied(
                &footprint.inodes_read.take(),
                &footprint.inodes_written,
                by,
            ));
            self.footprint = Some(CommandFootprint::default());
        }
    }
}
