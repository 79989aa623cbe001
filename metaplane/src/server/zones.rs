//! Answers `ebb zone`, and finds the zones of the metadata servers (PROTOCOL R257).

use crate::base::fs_error;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::ClusterMap;
use ebb_metaplane_protocol::admin::VoterStatus;
use ebb_metaplane_protocol::upgrade::{ServerId, ServerProgram};
use ebb_metaplane_protocol::zones::{ZoneAssignment, ZoneStatus, assess_zones};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use std::collections::{BTreeMap, BTreeSet};

impl MetadataShardService {
    pub(super) async fn assign_zone(&self, assignment: ZoneAssignment) -> FsResult<()> {
        if !self.shard.is_first_shard() {
            return Err(self.shard.redirect_error(0));
        }
        if let server @ ServerId::Meta(id) = assignment.server {
            let voters = self.voters_by_shard().await?.into_iter().flatten();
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
        self.submit_server_command(Command::AssignZone(assignment)).await?;
        self.loop_wakeups.pg_membership_change_requested.notify_one();
        Ok(())
    }

    fn assigned_voter_zones(&self) -> FsResult<BTreeMap<u64, String>> {
        self.voter.read_local_state(|_, r| r.assigned_voter_zones()).map_err(fs_error)?
    }

    /// Deletes the zones of removed metadata servers. Call it before a voter is added, which may
    /// get the same id in another zone, and before an assignment, so that the records stay few.
    pub(super) async fn forget_zones_of_former_voters(&self) -> FsResult<()> {
        let mut assigned = self.assigned_voter_zones()?;
        if !assigned.is_empty() {
            for voter in self.voters_by_shard().await?.iter().flatten() {
                assigned.remove(&voter.id);
            }
        }
        for id in assigned.into_keys() {
            let none = ZoneAssignment { server: ServerId::Meta(id), zone: String::new() };
            self.submit_server_command(Command::AssignZone(none)).await?;
        }
        Ok(())
    }

    /// Returns [`ebb_metaplane_protocol::ClusterStatus::zones`]. `servers` says which ones run.
    pub(super) fn zone_statuses(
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
}
