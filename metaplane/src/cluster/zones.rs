//! Answers `ebb zone`, and finds the zones of the metadata servers (PROTOCOL R257).
//!
//! The zones in the servers' configurations are copied into the state. So a later leader knows the
//! zone of a server that is down, and that it has never reached.

use crate::base::ShardContext;
use ebb_dataplane_protocol::ClusterMap;
use ebb_metaplane_protocol::admin::VoterStatus;
use ebb_metaplane_protocol::upgrade::{ServerId, ServerProgram};
use ebb_metaplane_protocol::zones::{ZoneAssignment, ZoneStatus, assess_zones};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Assigns and reports the servers' zones.
pub(crate) struct Zones {
    context: Arc<ShardContext>,
}

impl Zones {
    pub(crate) fn new(context: &Arc<ShardContext>) -> Self {
        Self { context: Arc::clone(context) }
    }

    pub(crate) async fn assign_zone(&self, assignment: ZoneAssignment) -> FsResult<()> {
        if !self.context.shard.is_first_shard() {
            return Err(self.context.shard.redirect_error(0));
        }
        if let server @ ServerId::Meta(id) = assignment.server {
            let voters = self.context.voters_by_shard().await?.into_iter().flatten();
            match voters.filter(|voter| voter.id == id).map(|voter| voter.zone).max() {
                None => return Err(FsError::Invalid(format!("there is no {server}"))),
                Some(configured) if !configured.is_empty() && configured != assignment.zone => {
                    return Err(FsError::Invalid(format!(
                        "{server} has the zone {configured} in its meta.toml: change it there"
                    )));
                }
                Some(_) => {}
            }
        }
        self.context.submit_server_command(Command::AssignZone(assignment)).await?;
        self.context.loop_wakeups.pg_membership_change_requested.notify_one();
        Ok(())
    }

    /// Deletes the zones of removed metadata servers. Call it before a voter is added, which may
    /// get the same id in another zone, and before an assignment, so that the records stay few.
    pub(crate) async fn forget_zones_of_former_voters(&self) -> FsResult<()> {
        let mut assigned = self.context.read_state(|r| r.assigned_voter_zones())?;
        if !assigned.is_empty() {
            for voter in self.context.voters_by_shard().await?.iter().flatten() {
                assigned.remove(&voter.id);
            }
        }
        for id in assigned.into_keys() {
            let none = ZoneAssignment { server: ServerId::Meta(id), zone: String::new() };
            self.context.submit_server_command(Command::AssignZone(none)).await?;
        }
        Ok(())
    }

    /// Returns [`ebb_metaplane_protocol::ClusterStatus::zones`]. `servers` says which ones run.
    pub(crate) fn zone_statuses(
        &self,
        map: &ClusterMap,
        mut voters_by_shard: Vec<Vec<VoterStatus>>,
        servers: &[ServerProgram],
    ) -> FsResult<Vec<ZoneStatus>> {
        let zones = self.voter_zones(&voters_by_shard)?;
        for voter in voters_by_shard.iter_mut().flatten() {
            voter.zone = zones.get(&voter.id).cloned().unwrap_or_default();
        }
        let running = BTreeSet::from_iter(servers.iter().filter(|s| s.is_up).map(|s| s.server));
        Ok(assess_zones(map, &voters_by_shard, |server| running.contains(&server)))
    }

    /// Returns the zones of the metadata servers that have one (R257).
    pub(super) fn voter_zones(&self, all: &[Vec<VoterStatus>]) -> FsResult<BTreeMap<u64, String>> {
        let mut zones = self.context.read_state(|r| r.assigned_voter_zones())?;
        let configured = all.iter().flatten().filter(|voter| !voter.zone.is_empty());
        zones.extend(configured.map(|voter| (voter.id, voter.zone.clone())));
        Ok(zones)
    }

    /// Assigns to each metadata server the zone that it has named in its greeting.
    pub(crate) async fn record_configured_voter_zones(&self) -> FsResult<()> {
        let voters = self.context.voters_by_shard().await?.into_iter().flatten();
        let with_zone = voters.filter(|voter| !voter.zone.is_empty());
        let configured = BTreeMap::from_iter(with_zone.map(|voter| (voter.id, voter.zone)));
        let assigned = self.context.read_state(|r| r.assigned_voter_zones())?;
        for (id, zone) in configured {
            if assigned.get(&id) != Some(&zone) {
                let assignment = ZoneAssignment { server: ServerId::Meta(id), zone };
                self.context.submit_server_command(Command::AssignZone(assignment)).await?;
            }
        }
        Ok(())
    }
}
