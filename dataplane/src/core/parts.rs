//! Gives four subsystems access to a data node's [`Core`]: the journal ([`JournalWriter`], in
//! `journal.rs`), the fetching of missing blocks ([`CacheFiller`]), and the two sides of
//! replication ([`PgPrimaryRole`] and [`PgBackupRole`], in `replica/`). None of them handles
//! clients' requests directly.
//!
//! Each subsystem is a struct that borrows only the fields of the core that it may touch, as
//! openraft's handlers do. A subsystem never calls back into the core. It lists the tasks that can
//! continue, and the core resumes these tasks afterwards.

use super::fill::{CacheFillTable, CacheFillWaiter, CacheFillWaiterUpdate};
use super::grants::GrantCache;
use super::io::IoTracker;
use super::journal::{self, JournalWriter};
use super::lru::Lru;
use super::peer_read::PeerReadState;
use super::pending::{CacheFillTaskId, DurabilityWaiter};
use super::placement::{ClusterMapView, RequestRefusal};
use super::replica::{PgBackupRole, PgPrimaryRole, ReplicationOutcome};
use super::space::SpaceReclaimState;
use super::{Buffer, BufferAllocator, BufferWaiter, Core};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::{InodeId, PgId};
use ebb_store::{BLOCK_SIZE, JournalTicket, Store};
use std::collections::VecDeque;

/// Borrows the fields of a core that are needed to fetch and cache missing blocks
/// ([`super::fill`]).
pub(super) struct CacheFiller<'a, B> {
    pub(super) cache_fills: &'a mut CacheFillTable<B>,
    pub(super) peer_read_state: &'a mut PeerReadState,
    pub(super) buffer_waiters_with_start_ms: &'a mut VecDeque<(BufferWaiter, u64)>,
    pub(super) store: &'a mut Store,
    pub(super) space_reclaim: &'a mut SpaceReclaimState,
    pub(super) buffers: &'a mut dyn BufferAllocator<B>,
    pub(super) io: &'a mut IoTracker<B>,
    pub(super) stats: &'a mut CoreStats,
    pub(super) grant_cache: &'a mut GrantCache,
    pub(super) recently_dropped_inodes: &'a Lru<InodeId, ()>,
    pub(super) map_view: &'a ClusterMapView,
    pub(super) now_ms: u64,
    pub(super) waiter_updates: Vec<(CacheFillWaiter, CacheFillWaiterUpdate<B>)>,
    /// Fetches of missing blocks that completed at once, without S3. They are for small files whose
    /// whole content came with the client's signed access grant (inline data). The bytes go to the
    /// waiting tasks first, and are then written to the device.
    pub(super) finished_inline_data_fills: Vec<CacheFillTaskId>,
}

impl<B: Buffer> Core<B> {
    /// Runs `work` with a [`JournalWriter`], which borrows this core's journal state, store,
    /// buffers and I/O queue. If `work` returns an error, the store is marked as failed.
    pub(super) fn with_journal_writer<T: Default>(
        &mut self,
        work: impl FnOnce(&mut JournalWriter<'_, B>) -> journal::Result<T>,
    ) -> T {
        let result = work(&mut JournalWriter {
            state: &mut self.journal,
            store: &mut self.store,
            buffers: &mut *self.buffers,
            io: &mut self.io,
            should_retry_waiting_writes: &mut self.should_retry_waiting_writes,
        });
        result.inspect_err(|why| self.fail_store(why)).unwrap_or_default()
    }

    pub(super) fn with_cache_filler<T>(
        &mut self,
        work: impl FnOnce(&mut CacheFiller<'_, B>) -> T,
    ) -> T {
        let mut filler = CacheFiller {
            cache_fills: &mut self.cache_fills,
            peer_read_state: &mut self.peer_read_state,
            buffer_waiters_with_start_ms: &mut self.buffer_waiters_with_start_ms,
            store: &mut self.store,
            space_reclaim: &mut self.space_reclaim,
            buffers: &mut *self.buffers,
            io: &mut self.io,
            stats: &mut self.stats,
            grant_cache: &mut self.grant_cache,
            recently_dropped_inodes: &self.recently_dropped_inodes,
            map_view: &self.map_view,
            now_ms: self.now_ms,
            waiter_updates: Vec::new(),
            finished_inline_data_fills: Vec::new(),
        };
        let result = work(&mut filler);
        let CacheFiller { waiter_updates: progress, finished_inline_data_fills: arrived, .. } =
            filler;
        for (target, progress) in progress {
            self.notify_cache_fill_waiter(target, progress);
        }
        arrived.into_iter().for_each(|fill_id| self.write_cache_fill_to_device(fill_id));
        result
    }

    /// Handles the end of a fetch of missing blocks, in three steps:
    /// 1. Runs `deliver_result`, which must pass the result of fetch `fill_id` to the
    ///    [`CacheFiller`].
    /// 2. Gives the bytes to the waiting tasks.
    /// 3. Writes the bytes to the device.
    pub(super) fn handle_cache_fill_result(
        &mut self,
        fill_id: CacheFillTaskId,
        deliver_result: impl FnOnce(&mut CacheFiller<'_, B>),
    ) {
        self.with_cache_filler(deliver_result);
        self.write_cache_fill_to_device(fill_id);
    }

    fn write_cache_fill_to_device(&mut self, fill_id: CacheFillTaskId) {
        self.with_cache_filler(|filler| filler.write_cache_fill_to_device(fill_id));
    }

    fn notify_cache_fill_waiter(
        &mut self,
        target: CacheFillWaiter,
        update: CacheFillWaiterUpdate<B>,
    ) {
        match (target, update) {
            (CacheFillWaiter::Assembly(id, _), CacheFillWaiterUpdate::Waits) => {
                self.increment_pending_cache_fills(id)
            }
            (
                CacheFillWaiter::Assembly(id, _),
                CacheFillWaiterUpdate::Served { blocks, buf, at, crcs },
            ) => {
                self.copy_fetched_blocks_to_result(id, blocks, &buf, at, &crcs);
            }
            (CacheFillWaiter::Assembly(id, _), CacheFillWaiterUpdate::Failed(why)) => {
                self.on_awaited_cache_fill_failed(id, why)
            }
            (CacheFillWaiter::Edge(..), CacheFillWaiterUpdate::Waits) => {}
            (CacheFillWaiter::Edge(key, edge), CacheFillWaiterUpdate::Served { buf, at, .. }) => {
                self.merge_into_partial_block(key, edge, &buf.bytes()[at..at + BLOCK_SIZE]);
                self.finish_partial_block_read(key);
            }
            (CacheFillWaiter::Edge(key, _), CacheFillWaiterUpdate::Failed(why)) => {
                self.fail_partial_block_read(key, why)
            }
            (CacheFillWaiter::Warm(id), CacheFillWaiterUpdate::Waits) => {
                self.increment_warm_task_cache_fills(id)
            }
            (CacheFillWaiter::Warm(id), CacheFillWaiterUpdate::Served { .. }) => {
                self.on_warm_task_cache_fill_done(id, None)
            }
            (CacheFillWaiter::Warm(id), CacheFillWaiterUpdate::Failed(why)) => {
                self.on_warm_task_cache_fill_done(id, Some(why.status))
            }
        }
    }

    pub(super) fn as_pg_backup(&mut self) -> PgBackupRole<'_, B> {
        PgBackupRole {
            replication: &mut self.replication,
            store: &mut self.store,
            space_reclaim: &mut self.space_reclaim,
            io: &mut self.io,
            stats: &mut self.stats,
            map_view: &self.map_view,
            now_ms: self.now_ms,
        }
    }

    pub(super) fn run_as_pg_primary(&mut self, work: impl FnOnce(&mut PgPrimaryRole<'_, B>)) {
        let mut primary = PgPrimaryRole {
            replication: &mut self.replication,
            store: &mut self.store,
            space_reclaim: &mut self.space_reclaim,
            buffers: &mut *self.buffers,
            io: &mut self.io,
            stats: &mut self.stats,
            should_retry_waiting_writes: &mut self.should_retry_waiting_writes,
            map_view: &self.map_view,
            now_ms: self.now_ms,
            woken_waiters: Vec::new(),
        };
        work(&mut primary);
        for (waiter, outcome) in primary.woken_waiters {
            self.resume_after_replication(waiter, outcome);
        }
    }

    fn resume_after_replication(&mut self, waiter: DurabilityWaiter, outcome: ReplicationOutcome) {
        match (waiter, outcome) {
            (DurabilityWaiter::Write(key), ReplicationOutcome::TermEnded) => {
                self.finish_write(key, Err(RequestRefusal::STALE_MAP))
            }
            (DurabilityWaiter::Control(id), ReplicationOutcome::TermEnded) => {
                self.refuse_control_request(id, RequestRefusal::STALE_MAP)
            }
            // A backup has no space for the write, so the client gets `NoSpace`, although the write
            // is already applied on this primary. The client may safely retry. The retry is
            // recognised as a duplicate, and only waits once more for the backups' acks.
            (DurabilityWaiter::Write(key), ReplicationOutcome::MemberFull) => {
                self.finish_write(key, Err(RequestRefusal::NO_SPACE));
            }
            (DurabilityWaiter::Control(id), ReplicationOutcome::MemberFull) => {
                self.refuse_control_request(id, RequestRefusal::BUSY)
            }
            (DurabilityWaiter::Read(id), ReplicationOutcome::MemberFull) => {
                self.refuse_read_awaiting_replication(id, RequestRefusal::BUSY)
            }
            (waiter, _) => self.resume_durability_waiter(waiter),
        }
    }

    /// Handles a journal record that has become durable on this core, and resumes the tasks that
    /// waited for the record. If the record is being replicated, these tasks first wait for the
    /// placement group's backups too.
    pub(super) fn on_journal_record_durable(&mut self, ticket: JournalTicket) {
        let waiters = self.io.waiters_by_journal_ticket.remove(&ticket).unwrap_or_default();
        match self.replication.pg_term_and_sequence_by_ticket.remove(&ticket) {
            Some((pg, term, mutation_sequence)) => self.run_as_pg_primary(|primary| {
                primary.on_mutation_locally_durable(pg, term, mutation_sequence, waiters)
            }),
            None => waiters.into_iter().for_each(|waiter| self.resume_durability_waiter(waiter)),
        }
    }

    /// Resumes `waiters` as soon as the mutation numbered `mutation_sequence` has reached all
    /// backups of placement group `pg` whose acks are required.
    pub(super) fn wait_for_replication(
        &mut self,
        pg: PgId,
        mutation_sequence: u64,
        waiters: Vec<DurabilityWaiter>,
    ) {
        for waiter in self.replication.register_replication_waiters(pg, mutation_sequence, waiters)
        {
            self.resume_durability_waiter(waiter);
        }
    }
}
