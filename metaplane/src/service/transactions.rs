//! The renames between metadata shards that `shards/transfer.rs` is executing in this server.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The transactions that requests of this server are executing.
#[derive(Debug, Default)]
pub(crate) struct RunningTransactions(Mutex<BTreeSet<u128>>);

/// A transaction is running until this is dropped.
pub(crate) struct RunningGuard<'r>(&'r RunningTransactions, u128);

impl RunningTransactions {
    pub(crate) fn all(&self) -> MutexGuard<'_, BTreeSet<u128>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self, tx: u128) -> RunningGuard<'_> {
        self.all().insert(tx);
        RunningGuard(self, tx)
    }
}

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.all().remove(&self.1);
    }
}
