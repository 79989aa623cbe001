//! The redb file of the state machine: how it is created and written, and the records that describe
//! the namespace's table. `state.rs` decides when.

use super::disk::Disk;
use super::kv::DiskTable;
use super::state::{NAMESPACE_TABLE, redb_to_io_error};
use super::{LogId, StoredMembership};
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition,
    WriteTransaction,
};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

/// The name of the state's database file, and its temporary name while it is created or rewritten.
pub(super) const STATE_FILE_NAME: &str = "state.redb";
pub(super) const STATE_TEMP_FILE_NAME: &str = "state.tmp";

/// The redb table with the [`StateSummary`].
pub(super) const RAFT_TABLE: TableDefinition<'static, &str, &[u8]> = TableDefinition::new("raft");
const SUMMARY_KEY: &str = "applied";

/// The last Raft log entry that the state includes, and the membership as of that entry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct AppliedPosition {
    pub(super) last: Option<LogId>,
    pub(super) membership: StoredMembership,
}

/// Describes the namespace's table. Each transaction that changes the table also writes this.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StateSummary {
    pub(super) position: AppliedPosition,
    /// The bytes that all keys and values take in a snapshot.
    pub(super) stored_bytes: u64,
}

impl StateSummary {
    pub(super) fn read(
        raft_table: &impl ReadableTable<&'static str, &'static [u8]>,
    ) -> io::Result<Self> {
        match raft_table.get(SUMMARY_KEY).map_err(redb_to_io_error)? {
            Some(json) => serde_json::from_slice(json.value()).map_err(io::Error::other),
            None => Ok(Self::default()),
        }
    }

    pub(super) fn write(&self, txn: &WriteTransaction) -> io::Result<()> {
        let json = serde_json::to_vec(self).map_err(io::Error::other)?;
        let mut raft = txn.open_table(RAFT_TABLE).map_err(redb_to_io_error)?;
        raft.insert(SUMMARY_KEY, json.as_slice()).map_err(redb_to_io_error)?;
        Ok(())
    }
}

pub(super) fn copy_table<K: redb::Key + 'static>(
    from: &ReadTransaction,
    to: &WriteTransaction,
    table: TableDefinition<'_, K, &'static [u8]>,
) -> io::Result<()> {
    let mut to = to.open_table(table).map_err(redb_to_io_error)?;
    for pair in
        from.open_table(table).map_err(redb_to_io_error)?.iter().map_err(redb_to_io_error)?
    {
        let (key, value) = pair.map_err(redb_to_io_error)?;
        to.insert(key.value(), value.value()).map_err(redb_to_io_error)?;
    }
    Ok(())
}

/// Begins a durable transaction that also saves redb's allocator state. Without that, opening the
/// file after a crash would read all of it: minutes for ten million inodes.
pub(super) fn begin_durable_write(database: &Database) -> io::Result<WriteTransaction> {
    let mut txn = database.begin_write().map_err(redb_to_io_error)?;
    txn.set_durability(Durability::Immediate).map_err(redb_to_io_error)?;
    txn.set_quick_repair(true);
    Ok(txn)
}

/// Creates an empty redb database at `path`. The file is initialized under a temporary name and
/// then renamed, because a crash could otherwise leave a partial file that redb can't open.
pub(super) fn create_database(disk: &dyn Disk, dir: &Path, path: &Path) -> io::Result<()> {
    let temporary = dir.join(STATE_TEMP_FILE_NAME);
    drop(disk.open_database(&temporary, 1 << 20).map_err(redb_to_io_error)?);
    disk.rename(&temporary, path)?;
    disk.sync_dir(dir)
}

pub(super) fn open_disk_table(database: &Database) -> io::Result<DiskTable> {
    database
        .begin_read()
        .map_err(redb_to_io_error)?
        .open_table(NAMESPACE_TABLE)
        .map_err(redb_to_io_error)
}
