//! Gives each server the zone of its machine (PROTOCOL R257). A pod can't read its machine's labels
//! without rights in the whole Kubernetes cluster, so the controller does that for all servers.

use crate::Result;
use crate::api::KubernetesApi;
use ebb_controller::pods::missing_zone_assignments;
use ebb_controller::run::send_admin_call;
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus};
use ebb_rpc::MetaClient;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The labels of the machines are read again after this long.
const LABEL_CACHE_TIME: Duration = Duration::from_secs(30);

pub(crate) struct ZoneAssigner {
    /// The zone of each machine that has had a server since `cached_since`.
    zones_by_machine: BTreeMap<String, String>,
    cached_since: Instant,
}

impl ZoneAssigner {
    pub(crate) fn new() -> Self {
        Self { zones_by_machine: BTreeMap::new(), cached_since: Instant::now() }
    }

    /// Sends the assignments that the cluster lacks. `machines_by_pod` has the servers' pods.
    pub(crate) async fn assign_zones(
        &mut self,
        api: &KubernetesApi,
        meta: &MetaClient,
        status: &ClusterStatus,
        machines_by_pod: &BTreeMap<String, String>,
    ) -> Result<()> {
        if self.cached_since.elapsed() > LABEL_CACHE_TIME {
            *self = Self::new();
        }
        for machine in machines_by_pod.values() {
            if !self.zones_by_machine.contains_key(machine) {
                self.zones_by_machine.insert(machine.clone(), api.zone_of_machine(machine).await?);
            }
        }
        let zone_of = |machine| self.zones_by_machine[machine].as_str();
        let zones_by_pod = BTreeMap::from_iter(
            machines_by_pod.iter().map(|(pod, machine)| (pod.as_str(), zone_of(machine))),
        );
        if zones_by_pod.values().all(|zone| zone.is_empty()) {
            return Ok(());
        }
        let AdminReply::Voters(voters) = send_admin_call(meta, AdminCall::Voters).await? else {
            return Ok(());
        };
        for assignment in missing_zone_assignments(status, &voters, &zones_by_pod) {
            tracing::info!(server = %assignment.server, assignment.zone, "assigning a zone");
            send_admin_call(meta, AdminCall::AssignZone(assignment)).await?;
        }
        Ok(())
    }
}
