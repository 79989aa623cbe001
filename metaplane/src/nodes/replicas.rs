//! Makes another member of a placement group its primary (docs/change/REPLICATION.md).
//!
//! A take-over (after a failure) waits for lease + drift of the old primary, and bars it from a
//! lease until the command's outcome is known (R23, R44), as a replacement does. A hand-over
//! (planned) needs no wait: the old primary journals its freeze at all members, stops serving, and
//! stays a member. Primaries learn of new epochs with their next heartbeat. Members accept requests
//! under an older epoch as long as the primary is the same, so no core must be notified first.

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
        if !renewal_block.is_in_force() {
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
                // The command's outcome is unknown, and the new epoch may still be committed. So
                // the old primary must get no lease for the rest of this leadership.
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
    /// primary stays a member. It first journals a freeze, and then refuses writes until the new
    /// epoch, even after a restart. If the hand-over fails, the freeze is lifted.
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
        // Marks the placement group as moving in the cluster map, so that a later leader knows that
        // the group may be frozen.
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
                match self
                    .submit_command(Command::TakeOver { pg, from, to, keeps_old_primary: true })
                    .await?
                {
                    CommandReply::Refused(why) => Err(FsError::Invalid(why)),
                    _ => Ok(()),
                }
            }
        };
        if let Err(e) = done {
            if self.has_epoch_changed(pg, from) {
                // The placement group's members have changed meanwhile, so the error doesn't
                // matter. The next planning round starts from the new members.
                tracing::debug!(%pg, error = %e, "a hand-over ended: the group's members changed");
                return Ok(());
            }
            // The hand-over failed. A new epoch with the same members lets the primary accept
            // writes again.
            self.submit_server_command(Command::CancelPgMove { pg, from }).await?;
            return Err(e);
        }
        increment_counter(&self.event_counters.pg_primary_handovers);
        tracing::info!(%pg, ?old, holder = ?to, "the group's primary handed over");
        Ok(())
    }
}
