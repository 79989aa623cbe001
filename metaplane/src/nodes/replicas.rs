//! Makes another member of a placement group its primary (docs/change/REPLICATION.md). A Raft
//! command records the change in the cluster map, as a new epoch. There are two ways:
//!
//! - A *promotion* follows a failure. It waits until the old primary's lease has ended, plus a
//!   margin for clock drift. The old primary gets no new lease until the command's outcome is
//!   known, so there are never two primaries (R23, R44).
//! - A *handover* is planned, and waits for no lease. The old primary records in every member's
//!   journal that it refuses writes. Then it stops serving, and stays in the group as a backup.
//!
//! No member has to be told of the new epoch in advance. A primary learns of it with its next
//! heartbeat. A backup accepts requests of an older epoch, as long as the primary is the same.

use super::DataNodeManager;
use crate::base::{increment_counter, retry_later_error};
use ebb_dataplane_protocol::control::ControlRequest;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, PgEntry, PgEpoch, PgId};
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult};

impl DataNodeManager {
    /// Promotes the in-sync backup `to` to primary of a placement group, after the old primary's
    /// lease has ended.
    pub(crate) async fn promote_backup(
        &self,
        pg: PgId,
        group: &PgEntry,
        to: CoreRef,
    ) -> FsResult<()> {
        let Some(lost) = group.primary() else {
            return Err(retry_later_error("the group has no primary"));
        };
        let back = || retry_later_error("its primary is back");
        let renewal_block = self
            .liveness
            .deny_lease_renewal(lost.node, self.lease_time_with_margin())
            .ok_or_else(back)?;
        if !renewal_block.is_still_denying_renewal() {
            return Err(retry_later_error("the leader is changing"));
        }
        let command = Command::TakeOver { pg, from: group.epoch, to, keeps_old_primary: false };
        match self.submit_command(command).await {
            Ok(CommandReply::Refused(why)) => Err(FsError::Invalid(why)),
            Ok(_) => {
                increment_counter(&self.event_counters.pg_primary_failovers);
                tracing::warn!(%pg, lost = %lost.node, holder = ?to, "a member took the group over");
                Ok(())
            }
            Err(e) => {
                // The command's outcome is unknown, so the promotion may still be committed. The
                // old primary must therefore get no new lease for as long as this server leads.
                // Otherwise the placement group could have two primaries.
                renewal_block.keep_until_leadership_ends();
                Err(e)
            }
        }
    }

    /// Whether the placement group's epoch is no longer `from`.
    fn has_epoch_changed(&self, pg: PgId, from: PgEpoch) -> bool {
        let group = self.cluster_map().ok().and_then(|map| map.pgs.get(usize::from(pg.0)).cloned());
        group.is_some_and(|group| group.epoch != from)
    }

    /// Makes the in-sync backup `to` the primary of a placement group, as a planned change. The old
    /// primary stays a member.
    ///
    /// First the old primary records in its journal that it refuses writes until the next epoch, so
    /// the refusal survives a restart. If the handover fails, the old primary accepts writes again.
    pub(crate) async fn hand_over_primary(
        &self,
        map: &ClusterMap,
        pg: PgId,
        group: &PgEntry,
        to: CoreRef,
    ) -> FsResult<()> {
        let Some(old) = group.primary() else {
            return Err(retry_later_error("the group has no primary"));
        };
        let from = group.epoch;
        // Marks the placement group as moving in the cluster map. If this leader dies, the mark
        // tells the next leader that the group's primary may be refusing writes.
        self.submit_server_command(Command::PgMoving(pg)).await?;
        let frozen = async {
            for request in [ControlRequest::Freeze(pg, from), ControlRequest::Yield(pg, from)] {
                self.send_control_request(map, old, &request).await?;
            }
            Ok::<_, FsError>(())
        };
        let done = match frozen.await {
            Err(e) => Err(e),
            Ok(()) => {
                let command = Command::TakeOver { pg, from, to, keeps_old_primary: true };
                self.submit_command(command).await?.unless_refused().map(drop)
            }
        };
        if let Err(e) = done {
            if self.has_epoch_changed(pg, from) {
                // The placement group's members have changed meanwhile, so the error doesn't
                // matter. The next planning round starts from the new members.
                tracing::debug!(%pg, error = %e, "a hand-over ended: the group's members changed");
                return Ok(());
            }
            // The backup didn't become the primary. Starts a new epoch with the same members, so
            // that the old primary accepts writes again.
            self.submit_server_command(Command::CancelPgMove { pg, from }).await?;
            return Err(e);
        }
        increment_counter(&self.event_counters.pg_primary_handovers);
        tracing::info!(%pg, ?old, holder = ?to, "the group's primary handed over");
        Ok(())
    }
}
