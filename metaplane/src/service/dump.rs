//! Holds the snapshot of the metadata that `ebb meta dump` is reading. There is one such snapshot
//! at a time. `server/dump.rs` returns its records to the client, one page per call.

use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_rpc::awake::Instant;
use ebb_voter::raft::kv::PointInTimeStateView;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The point-in-time view of the metadata that `ebb meta dump` reads is dropped if no page is
/// requested for this long.
const DUMP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The snapshot that is being dumped.
#[derive(Default)]
pub(crate) struct RunningMetadataDump(Arc<Mutex<MetadataDumpState>>);

#[derive(Default)]
struct MetadataDumpState {
    dump_number: u64,
    snapshot_and_last_read_at: Option<(Arc<PointInTimeStateView>, Instant)>,
}

impl RunningMetadataDump {
    /// Starts a dump of the snapshot `frozen_state`, and returns the number by which later calls
    /// identify the dump. Fails while another dump is running.
    pub(crate) fn begin(&self, frozen_state: PointInTimeStateView) -> FsResult<u64> {
        let dump_number = {
            let mut slot = lock_dump_state(&self.0);
            if slot
                .snapshot_and_last_read_at
                .as_ref()
                .is_some_and(|(_, asked)| asked.elapsed() < DUMP_IDLE_TIMEOUT)
            {
                let why = "another dump is running".into();
                return Err(FsError::Again { retry_after_ms: 1_000, why });
            }
            slot.dump_number += 1;
            slot.snapshot_and_last_read_at = Some((Arc::new(frozen_state), Instant::now()));
            slot.dump_number
        };
        tokio::spawn(drop_dump_snapshot_when_idle(Arc::downgrade(&self.0), dump_number));
        Ok(dump_number)
    }

    /// Returns the snapshot of a dump, and restarts its timeout. `None`: the dump has ended.
    pub(crate) fn snapshot(&self, dump_number: u64) -> Option<Arc<PointInTimeStateView>> {
        let mut slot = lock_dump_state(&self.0);
        let current = slot.dump_number == dump_number;
        slot.snapshot_and_last_read_at.as_mut().filter(|_| current).map(|(frozen_state, asked)| {
            *asked = Instant::now();
            Arc::clone(frozen_state)
        })
    }

    /// Drops the snapshot of a dump.
    pub(crate) fn end(&self, dump_number: u64) {
        let mut slot = lock_dump_state(&self.0);
        if slot.dump_number == dump_number {
            slot.snapshot_and_last_read_at = None;
        }
    }
}

fn lock_dump_state(slot: &Mutex<MetadataDumpState>) -> MutexGuard<'_, MetadataDumpState> {
    slot.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Drops the snapshot of a metadata dump once no client has read it for `DUMP_IDLE_TIMEOUT`. While
/// a snapshot exists, the state database can't reuse freed space, so its file keeps growing.
async fn drop_dump_snapshot_when_idle(
    slot: std::sync::Weak<Mutex<MetadataDumpState>>,
    dump_number: u64,
) {
    loop {
        tokio::time::sleep(DUMP_IDLE_TIMEOUT / 3).await;
        let Some(slot) = slot.upgrade() else { return };
        let mut slot = lock_dump_state(&slot);
        let asked = slot.snapshot_and_last_read_at.as_ref().map(|(_, asked)| asked.elapsed());
        match asked {
            Some(age) if slot.dump_number == dump_number && age < DUMP_IDLE_TIMEOUT => {}
            Some(_) if slot.dump_number == dump_number => slot.snapshot_and_last_read_at = None,
            _ => return,
        }
    }
}
