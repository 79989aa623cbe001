//! The renames between metadata shards that `shards/transfer.rs` is executing in this server.

use ebb_rpc::Mutex;
use std::collections::BTreeSet;
use std::sync::MutexGuard;

/// The transaction ids of the renames between metadata shards that this server is executing right
/// now.
#[derive(Debug, Default)]
pub(crate) struct RunningCrossShardRenames(Mutex<BTreeSet<u128>>);

/// A guard that marks one rename between metadata shards as running. Dropping the guard removes the
/// mark.
pub(crate) struct RunningCrossShardRenameGuard<'r>(&'r RunningCrossShardRenames, u128);

impl RunningCrossShardRenames {
    pub(crate) fn lock_transaction_ids(&self) -> MutexGuard<'_, BTreeSet<u128>> {
        self.0.lock()
    }

    pub(crate) fn begin(&self, tx: u128) -> RunningCrossShardRenameGuard<'_> {
        self.lock_transaction_ids().insert(tx);
        RunningCrossShardRenameGuard(self, tx)
    }
}

impl Drop for RunningCrossShardRenameGuard<'_> {
    fn drop(&mut self) {
        self.0.lock_transaction_ids().remove(&self.1);
    }
}
