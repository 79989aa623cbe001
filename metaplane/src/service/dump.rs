//! The one snapshot whose pages `server/dump.rs` returns.

use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_rpc::awake::Instant;
use ebb_voter::raft::kv::FrozenState;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A snapshot that no client asked for in this time is dropped.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);

/// The snapshot that is being dumped.
#[derive(Default)]
pub(crate) struct Dumps(Arc<Mutex<DumpSlot>>);

#[derive(Default)]
struct DumpSlot {
    number: u64,
    held: Option<(Arc<FrozenState>, Instant)>,
}

impl Dumps {
    /// Keeps a snapshot, and returns the number of its dump. Fails while another dump is running.
    pub(crate) fn begin(&self, frozen_state: FrozenState) -> FsResult<u64> {
        let number = {
            let mut slot = open(&self.0);
            if slot.held.as_ref().is_some_and(|(_, asked)| asked.elapsed() < FORGOTTEN_AFTER) {
                let why = "another dump is running".into();
                return Err(FsError::Again { retry_after_ms: 1_000, why });
            }
            slot.number += 1;
            slot.held = Some((Arc::new(frozen_state), Instant::now()));
            slot.number
        };
        tokio::spawn(drop_when_idle(Arc::downgrade(&self.0), number));
        Ok(number)
    }

    /// Returns the snapshot of a dump, and restarts its timeout. `None`: the dump has ended.
    pub(crate) fn snapshot(&self, number: u64) -> Option<Arc<FrozenState>> {
        let mut slot = open(&self.0);
        let current = slot.number == number;
        slot.held.as_mut().filter(|_| current).map(|(frozen_state, asked)| {
            *asked = Instant::now();
            Arc::clone(frozen_state)
        })
    }

    /// Drops the snapshot of a dump.
    pub(crate) fn end(&self, number: u64) {
        let mut slot = open(&self.0);
        if slot.number == number {
            slot.held = None;
        }
    }
}

fn open(slot: &Mutex<DumpSlot>) -> MutexGuard<'_, DumpSlot> {
    slot.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Drops a snapshot that no client asks for. While a snapshot is held, the state's file only grows.
async fn drop_when_idle(slot: std::sync::Weak<Mutex<DumpSlot>>, number: u64) {
    loop {
        tokio::time::sleep(FORGOTTEN_AFTER / 3).await;
        let Some(slot) = slot.upgrade() else { return };
        let mut slot = open(&slot);
        let asked = slot.held.as_ref().map(|(_, asked)| asked.elapsed());
        match asked {
            Some(age) if slot.number == number && age < FORGOTTEN_AFTER => {}
            Some(_) if slot.number == number => slot.held = None,
            _ => return,
        }
    }
}
