//! Handles a backup that has no space for the data that its primary sends (PROTOCOL R56).
//!
//! The backup first waits a moment, because an eviction or a flush may make space. Then it answers
//! `NoSpace`, and the placement group's replication stream ends. Streams of other groups on the
//! same connection go on.
//!
//! If the backup's acks are required, the primary then refuses the group's new writes with
//! `NoSpace`, as if its own device were full (I9). That lasts until the backup is completely
//! backfilled again. If the backup stays out of space, there are two cases:
//!
//! - Enough in-sync members remain without the backup. The primary asks for its removal, as if it
//!   were unreachable (R43).
//! - Otherwise the backup stays. Each further `NoSpace` then fails the requests that wait for the
//!   backup's ack, so that no request waits for ever.
//!
//! Limit: in the second case the group can't free the space itself, because its own flushes wait
//! for that backup too. Something else must free space there.

use super::lead::BackupReplicaProgress;
use super::{PgBackupRole, PgPrimaryRole, ReplicationOutcome, ReplicationState};
use crate::core::buffer::Buffer;
use ebb_dataplane_protocol::{CoreRef, PgId, ReplyStatus};

/// How long a backup waits for space for a replicated mutation before it answers `NoSpace`, in ms.
/// This is well below the primary's request timeout. A timeout would close the connection, and so
/// interrupt the replication of all placement groups between the two cores.
const BACKUP_WAIT_FOR_SPACE_TIMEOUT_MS: u64 = 1_000;
/// How long the primary waits before it tries again to backfill a backup that had no space, in ms.
/// This delay is for a backup whose acks are required for writes. A backup that is still catching
/// up gets the longer `NO_SPACE_NEW_BACKUP_RETRY_DELAY_MS`.
const NO_SPACE_BACKUP_RETRY_DELAY_MS: u64 = 1_000;
const NO_SPACE_NEW_BACKUP_RETRY_DELAY_MS: u64 = 10_000;
/// How long a backup may lack space before the primary asks for its removal from the placement
/// group, in ms. This must be below the 30 s after which a client fails a write with ENOSPC. It
/// should also be long enough for a flush to free space. That is cheaper than removing the backup
/// and backfilling a replacement.
const NO_SPACE_BACKUP_REMOVAL_DELAY_MS: u64 = 5_000;

impl<B: Buffer> PgBackupRole<'_, B> {
    /// Ends an incoming replication stream with `NoSpace` if its oldest mutation has lacked space
    /// for too long. Returns whether the stream was ended.
    pub(super) fn end_incoming_stream_if_no_space(&mut self, pg: PgId) -> bool {
        let now_ms = self.now_ms;
        let stream = self.replication.incoming_streams.get_mut(&pg);
        let Some(reply_to) = stream.and_then(|f| {
            f.pop_mutation_timed_out_on_space(now_ms, BACKUP_WAIT_FOR_SPACE_TIMEOUT_MS)
        }) else {
            return false;
        };
        tracing::warn!(%pg, "no space for the data from a group's primary");
        // Record the lack of space. The next heartbeat reports it to the metadata plane, which can
        // free space by flushing.
        self.space_reclaim.record_refused_write(self.now_ms);
        // Send `NoSpace` before the later mutations are refused: the primary takes the first
        // refusal as the reason why the stream ended.
        self.io.refuse(reply_to, ReplyStatus::NoSpace);
        self.end_incoming_stream(pg);
        true
    }
}

impl<B: Buffer> PgPrimaryRole<'_, B> {
    /// Handles a `NoSpace` reply from the backup `member`, and ends the replication stream to it.
    /// If removing the backup would leave too few in-sync members, also fails the requests that
    /// wait for the backup's acks.
    pub(super) fn on_member_out_of_space(&mut self, pg: PgId, member: CoreRef) {
        let now_ms = self.now_ms;
        let Some(m) = self.replication.backup_mut(pg, member) else { return };
        if m.out_of_space_since_ms.is_none() {
            tracing::info!(%pg, ?member, "a member of a group is full");
        }
        m.out_of_space_since_ms.get_or_insert(now_ms);
        let retry_delay_ms = if m.is_ack_required {
            NO_SPACE_BACKUP_RETRY_DELAY_MS
        } else {
            NO_SPACE_NEW_BACKUP_RETRY_DELAY_MS
        };
        self.end_replication_stream(pg, member, retry_delay_ms);
        let Some(term) = self.replication.primary_terms_by_pg.get_mut(&pg) else { return };
        let Some(m) = term.backups.get(&member).filter(|m| m.is_ack_required) else { return };
        let waits = if self.map_view.can_spare_pg_member(pg, m.is_in_sync) {
            // Enough in-sync members remain without the backup that has no space, so that backup
            // will soon be removed from the placement group. Keep the requests that wait for its
            // acks: they complete after the removal.
            Vec::new()
        } else {
            term.unreplicated_mutations.take_all_waiters()
        };
        self.space_reclaim.record_refused_write(self.now_ms);
        self.wake_replication_waiters(waits, ReplicationOutcome::MemberFull);
    }
}

impl<B> ReplicationState<B> {
    /// Whether a backup of placement group `pg` is out of space, and new writes would need that
    /// backup's ack.
    pub(crate) fn has_member_out_of_space(&self, pg: PgId) -> bool {
        let term = self.primary_terms_by_pg.get(&pg);
        term.is_some_and(|l| {
            l.backups.values().any(|m| m.is_ack_required && m.out_of_space_since_ms.is_some())
        })
    }
}

impl<B> BackupReplicaProgress<B> {
    /// Whether the member has lacked space for so long that it should be removed from its placement
    /// group, if enough other members remain.
    pub(super) fn is_due_for_no_space_removal(&self, now_ms: u64) -> bool {
        self.out_of_space_since_ms.is_some_and(|since_ms| {
            now_ms >= since_ms.saturating_add(NO_SPACE_BACKUP_REMOVAL_DELAY_MS)
        })
    }
}
