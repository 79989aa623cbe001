//! The parts of a core that don't deal with clients' requests: the journal, cache fills, and both
//! sides of replication. Each part borrows only the fields that it may touch, as openraft's
//! handlers do. A part never calls back into the core: it lists the tasks that can continue, and
//! the core resumes them afterwards.
//! [`Journal`] is defined in `journal.rs`, and [`Primary`] and [`Follower`] in `replica/`.

use super::fill::{FillProgress, Fills, Target};
use super::grants::Grants;
use super::io::Io;
use super::journal::{self, Journal};
use super::lru::Lru;
use super::peer_read::PeerReadState;
use super::pending::{FillTaskId, Waiter};
use super::placement::{Placement, Refusal};
use super::replica::{Follower, Primary, ReplicationOutcome};
use super::space::Space;
use super::write::NO_SPACE_RETRY_AFTER_MS;
use super::{BUSY_RETRY_AFTER_MS, Buffer, BufferWaiter, Buffers, Core};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::{InodeId, PgId, Status};
use ebb_store::{BLOCK, Store, Ticket};
use std::collections::VecDeque;

/// Borrows the fields of a core that are needed to fetch and cache missing blocks
/// ([`super::fill`]).
pub(super) struct Filler<'a, B> {
    pub(super) fills: &'a mut Fills<B>,
    pub(super) peer_read_state: &'a mut PeerReadState,
    pub(super) buffer_waiters: &'a mut VecDeque<(BufferWaiter, u64)>,
    pub(super) store: &'a mut Store,
    pub(super) space: &'a mut Space,
    pub(super) buffers: &'a mut dyn Buffers<B>,
    pub(super) io: &'a mut Io<B>,
    pub(super) stats: &'a mut CoreStats,
    pub(super) grants: &'a mut Grants,
    pub(super) dropped_inodes: &'a Lru<InodeId, ()>,
    pub(super) placement: &'a Placement,
    pub(super) now_ms: u64,
    pub(super) waiter_updates: Vec<(Target, FillProgress<B>)>,
    /// Cache fills that completed at once, because the file's content was inline in its layout.
    /// Their bytes are written to the device after the waiting tasks got them.
    pub(super) completed_inline_fills: Vec<FillTaskId>,
}

impl<B: Buffer> Core<B> {
    /// Runs `work` on the parts of the core that the journal may use. If `work` returns an error,
    /// the store is marked as failed.
    pub(super) fn with_journal<T: Default>(
        &mut self,
        work: impl FnOnce(&mut Journal<'_, B>) -> journal::Result<T>,
    ) -> T {
        let result = work(&mut Journal {
            driver: &mut self.journal,
            store: &mut self.store,
            buffers: &mut *self.buffers,
            io: &mut self.io,
            retry_waiting_writes: &mut self.retry_waiting_writes,
        });
        result.inspect_err(|why| self.fail_store(why)).unwrap_or_default()
    }

    pub(super) fn with_filler<T>(&mut self, work: impl FnOnce(&mut Filler<'_, B>) -> T) -> T {
        let mut filler = Filler {
            fills: &mut self.fills,
            peer_read_state: &mut self.peer_read_state,
            buffer_waiters: &mut self.buffer_waiters,
            store: &mut self.store,
            space: &mut self.space,
            buffers: &mut *self.buffers,
            io: &mut self.io,
            stats: &mut self.stats,
            grants: &mut self.grants,
            dropped_inodes: &self.dropped_inodes,
            placement: &self.placement,
            now_ms: self.now_ms,
            waiter_updates: Vec::new(),
            completed_inline_fills: Vec::new(),
        };
        let result = work(&mut filler);
        let Filler { waiter_updates: progress, completed_inline_fills: arrived, .. } = filler;
        for (target, progress) in progress {
            self.notify_fill_waiter(target, progress);
        }
        arrived.into_iter().for_each(|no| self.cache_fill(no));
        result
    }

    /// Handles the answer to a fetch of missing blocks with `take`. The waiting tasks get the bytes
    /// first; then the bytes are written to the device.
    pub(super) fn handle_fill_answer(
        &mut self,
        no: FillTaskId,
        take: impl FnOnce(&mut Filler<'_, B>),
    ) {
        self.with_filler(take);
        self.cache_fill(no);
    }

    fn cache_fill(&mut self, no: FillTaskId) {
        self.with_filler(|filler| filler.cache_fill(no));
    }

    fn notify_fill_waiter(&mut self, target: Target, progress: FillProgress<B>) {
        match (target, progress) {
            (Target::Assembly(id, _), FillProgress::Waits) => self.add_awaited_fill(id),
            (Target::Assembly(id, _), FillProgress::Served { blocks, buf, at, crcs }) => {
                self.copy_fill_into_assembly(id, blocks, &buf, at, &crcs);
            }
            (Target::Assembly(id, _), FillProgress::Failed(why)) => {
                self.assembly_fill_failed(id, why)
            }
            (Target::Edge(..), FillProgress::Waits) => {}
            (Target::Edge(key, edge), FillProgress::Served { buf, at, .. }) => {
                self.merge_edge(key, edge, &buf.bytes()[at..at + BLOCK]);
                self.count_finished_edge(key);
            }
            (Target::Edge(key, _), FillProgress::Failed(why)) => self.fail_edge_read(key, why),
            (Target::Warm(id), FillProgress::Waits) => self.add_warm_fill(id),
            (Target::Warm(id), _) => self.on_warm_fill_done(id),
        }
    }

    pub(super) fn follower(&mut self) -> Follower<'_, B> {
        Follower {
            replication: &mut self.replication,
            store: &mut self.store,
            space: &mut self.space,
            io: &mut self.io,
            stats: &mut self.stats,
            placement: &self.placement,
            now_ms: self.now_ms,
        }
    }

    pub(super) fn with_primary(&mut self, work: impl FnOnce(&mut Primary<'_, B>)) {
        let mut primary = Primary {
            replication: &mut self.replication,
            store: &mut self.store,
            space: &mut self.space,
            buffers: &mut *self.buffers,
            io: &mut self.io,
            stats: &mut self.stats,
            retry_waiting_writes: &mut self.retry_waiting_writes,
            placement: &self.placement,
            now_ms: self.now_ms,
            woken_waiters: Vec::new(),
        };
        work(&mut primary);
        for (waiter, outcome) in primary.woken_waiters {
            self.resume_after_replication(waiter, outcome);
        }
    }

    fn resume_after_replication(&mut self, waiter: Waiter, outcome: ReplicationOutcome) {
        let stale = Refusal { needs_map_refresh: true, ..Refusal::of(Status::StaleEpoch) };
        let busy = Refusal::after(Status::Busy, BUSY_RETRY_AFTER_MS);
        match (waiter, outcome) {
            (Waiter::Write(key), ReplicationOutcome::TermEnded) => self.end_write(key, Err(stale)),
            (Waiter::Control(id), ReplicationOutcome::TermEnded) => self.refuse_control(id, stale),
            // The client may safely retry: the write is journaled here and recorded as applied, so
            // a retry waits for the members again and is not applied twice.
            (Waiter::Write(key), ReplicationOutcome::MemberFull) => {
                self.end_write(key, Err(Refusal::after(Status::NoSpace, NO_SPACE_RETRY_AFTER_MS)));
            }
            (Waiter::Control(id), ReplicationOutcome::MemberFull) => self.refuse_control(id, busy),
            (Waiter::Read(id), ReplicationOutcome::MemberFull) => self.refuse_read(id, busy),
            (waiter, _) => self.run_waiter(waiter),
        }
    }

    /// Handles a journal record that has become durable. The tasks that waited for the record
    /// resume, or, if it is replicated, wait for the other members of its placement group too.
    pub(super) fn on_ticket_durable(&mut self, ticket: Ticket) {
        let waiters = self.io.waiters_by_ticket.remove(&ticket).unwrap_or_default();
        match self.replication.shipped.remove(&ticket) {
            Some((pg, term, number)) => {
                self.with_primary(|primary| primary.on_locally_durable(pg, term, number, waiters))
            }
            None => waiters.into_iter().for_each(|waiter| self.run_waiter(waiter)),
        }
    }

    /// Resumes `waiters` as soon as all required members of placement group `pg` have the mutation
    /// with sequence number `number`.
    pub(super) fn wait_for_replication(&mut self, pg: PgId, number: u64, waiters: Vec<Waiter>) {
        for waiter in self.replication.wait_op(pg, number, waiters) {
            self.run_waiter(waiter);
        }
    }
}
