//! Registers files of the local cache with the kernel as backing files, and closes their ids
//! (docs/change/PROTOCOL.md, R277).
//!
//! An id keeps its file's space in use, outlives the process that has registered it, and can't be
//! listed. So the journal has each id from just after its registration until it is closed.

use crate::kernel::meter::FuseRequestMeter;
use crate::kernel::registrar::Registrar;
use crate::view::notes::{MountJournalRecord, MountJournalWriter};
use ebb_client::TakeoverNote;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

/// How many ids before its first own one a server process closes, unless the journal has them. The
/// kernel counts ids up, and each killed process leaves at most one that the journal lacks.
const UNJOURNALED_BACKING_IDS_MAX: u32 = 32;

#[derive(Default)]
struct OpenBackingIds {
    notes: BTreeMap<u32, Option<TakeoverNote>>,
    /// The ids that no open uses, and that are still to be closed.
    unused: BTreeSet<u32>,
    has_registered: bool,
}

/// The backing ids of a mount.
pub(crate) struct BackingIds {
    registrar: Registrar,
    journal: MountJournalWriter,
    meter: Arc<FuseRequestMeter>,
    /// Held from a registration until the journal has its id.
    open: tokio::sync::Mutex<OpenBackingIds>,
}

impl BackingIds {
    pub(crate) fn new(
        registrar: Registrar,
        journal: &MountJournalWriter,
        meter: &Arc<FuseRequestMeter>,
    ) -> Self {
        Self {
            registrar,
            journal: journal.clone(),
            meter: Arc::clone(meter),
            open: Default::default(),
        }
    }

    /// Takes over an id from the journal. If no open uses it, the next close ends it.
    pub(crate) fn restore(&mut self, id: u32, note: TakeoverNote, is_used: bool) {
        let open = self.open.get_mut();
        open.notes.insert(id, Some(note));
        open.unused.extend((!is_used).then_some(id));
        self.meter.passthrough().backing_ids = open.notes.len() as u64;
    }

    /// Returns a new backing id for `file`.
    pub(crate) async fn register(&self, file: BorrowedFd<'_>) -> io::Result<u32> {
        let mut guard = self.open.lock().await;
        let (open, id) = (&mut *guard, self.registrar.register(file).await?);
        let note = open.notes.entry(id).or_default();
        self.journal.write_record(note, || MountJournalRecord::BackingId(id));
        if !std::mem::replace(&mut open.has_registered, true) {
            let earlier = id.saturating_sub(UNJOURNALED_BACKING_IDS_MAX).max(1)..id;
            open.unused.extend(earlier.filter(|id| !open.notes.contains_key(id)));
        }
        self.meter.passthrough().backing_ids = open.notes.len() as u64;
        Ok(id)
    }

    /// Closes `id`, and the other ids that no open uses. After a failure, the next call tries
    /// again.
    pub(crate) async fn close(&self, id: Option<u32>) {
        let mut open = self.open.lock().await;
        open.unused.extend(id);
        while let Some(&id) = open.unused.first() {
            match self.registrar.close(id).await {
                Err(e) if e.raw_os_error() != Some(libc::ENOENT) => {
                    tracing::debug!(id, error = %e, "cannot close a backing id yet");
                    break;
                }
                _ => drop((open.unused.remove(&id), open.notes.remove(&id))),
            }
        }
        self.meter.passthrough().backing_ids = open.notes.len() as u64;
    }
}
