//! `ebb meta dump`: the namespace as of one moment, one page per call, while commands continue.
//!
//! The caller sends its position with each call. The leader keeps one snapshot at a time, until no
//! caller asks for it any more.

use crate::base::fs_error;
use crate::service::Service;
use ebb_dataplane_protocol::{InodeId, codec};
use ebb_metaplane_protocol::dump::{DumpPage, RECORDS_MAX};
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_namespace::{Reader, Walk};
use ebb_rpc::awake::Instant;
use ebb_voter::raft::kv::FrozenState;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The state snapshot of `ebb meta dump` is dropped if no client has asked for a page for this
/// long.
const DUMP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Holds the state snapshot that `ebb meta dump` is reading, if a dump is running.
#[derive(Default)]
pub(crate) struct CurrentDump(Arc<Mutex<DumpSlot>>);

#[derive(Default)]
struct DumpSlot {
    dump_number: u64,
    snapshot_and_last_use: Option<(Arc<FrozenState>, Instant)>,
}

fn lock_slot(slot: &Mutex<DumpSlot>) -> MutexGuard<'_, DumpSlot> {
    slot.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Service {
    /// Returns one page of a metadata dump. With `from` = `None`, takes a new snapshot and returns
    /// its first page; otherwise continues at the given dump number and position.
    pub(super) async fn dump(&self, from: Option<(u64, Vec<u8>)>) -> FsResult<DumpPage> {
        let (number, walk) = match from {
            None => (self.begin_dump().await?, None),
            Some((number, at)) => {
                let walk: Walk = codec::decode(&at)
                    .map_err(|_| FsError::Invalid("invalid position in a dump".into()))?;
                (number, Some(walk))
            }
        };
        let frozen_state = {
            let mut slot = lock_slot(&self.current_dump.0);
            let current = slot.dump_number == number;
            let held = slot.snapshot_and_last_use.as_mut().filter(|_| current).map(
                |(frozen_state, asked)| {
                    *asked = Instant::now();
                    Arc::clone(frozen_state)
                },
            );
            held.ok_or_else(|| {
                FsError::Invalid("this dump ended (new leader, or a timeout): start again".into())
            })?
        };
        let cluster = self.cluster.to_string();
        let page = tokio::task::spawn_blocking(move || {
            read_dump_page(&frozen_state, number, walk, cluster)
        })
        .await;
        let page = page.map_err(|e| FsError::Io(e.to_string()))??;
        if page.next.is_none() {
            let mut slot = lock_slot(&self.current_dump.0);
            if slot.dump_number == number {
                slot.snapshot_and_last_use = None;
            }
        }
        Ok(page)
    }

    async fn begin_dump(&self) -> FsResult<u64> {
        // The snapshot includes everything that was acknowledged before this call.
        self.voter.read(|_, _| ()).await.map_err(fs_error)?;
        let frozen_state = self.voter.frozen_state().await.map_err(fs_error)?;
        if Reader(&frozen_state.view()).has_prepared() {
            // A rename between metadata shards is in progress, so the renamed file would be in the
            // dump twice, or not at all.
            return Err(ebb_namespace::again("a name is on its way to another metadata shard"));
        }
        let number = {
            let mut slot = lock_slot(&self.current_dump.0);
            if slot
                .snapshot_and_last_use
                .as_ref()
                .is_some_and(|(_, asked)| asked.elapsed() < DUMP_IDLE_TIMEOUT)
            {
                let why = "another dump is running".into();
                return Err(FsError::Again { retry_after_ms: 1_000, why });
            }
            slot.dump_number += 1;
            slot.snapshot_and_last_use = Some((Arc::new(frozen_state), Instant::now()));
            slot.dump_number
        };
        tokio::spawn(drop_when_idle(Arc::downgrade(&self.current_dump.0), number));
        Ok(number)
    }
}

/// Drops a dump's snapshot once no client asks for its pages any more. While a snapshot is held,
/// the state store's file can only grow.
async fn drop_when_idle(slot: std::sync::Weak<Mutex<DumpSlot>>, number: u64) {
    loop {
        tokio::time::sleep(DUMP_IDLE_TIMEOUT / 3).await;
        let Some(slot) = slot.upgrade() else { return };
        let mut slot = lock_slot(&slot);
        let asked = slot.snapshot_and_last_use.as_ref().map(|(_, asked)| asked.elapsed());
        match asked {
            Some(age) if slot.dump_number == number && age < DUMP_IDLE_TIMEOUT => {}
            Some(_) if slot.dump_number == number => slot.snapshot_and_last_use = None,
            _ => return,
        }
    }
}

/// Reads one page of a dump. Blocks on disk.
fn read_dump_page(
    frozen_state: &FrozenState,
    dump: u64,
    walk: Option<Walk>,
    cluster: String,
) -> FsResult<DumpPage> {
    let view = frozen_state.view();
    let r = Reader(&view);
    let first = walk.is_none();
    let mut walk = walk.unwrap_or_else(|| Walk::below(InodeId::ROOT));
    let mut records = Vec::new();
    if first {
        records.push(r.dump_root()?);
    }
    records.extend(r.dump_page(&mut walk, RECORDS_MAX - records.len())?);
    let (taken, inodes) = (ebb_voter::raft::clock::now(), r.counts()?.inodes);
    view.check().map_err(|e| FsError::Io(e.to_string()))?;
    let next = (!walk.is_done()).then(|| codec::encode(&walk).to_vec());
    Ok(DumpPage { dump, cluster, taken, inodes, records, next })
}
