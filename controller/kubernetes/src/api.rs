//! Requests to the Kubernetes API server. Each scaling, and each delete of a single pod or
//! PersistentVolumeClaim, names the resource version or the UID of the object that was read. So
//! neither a late request nor a second controller scales or deletes a newer object (R138).
//! Annotations, and the uninstall's delete by labels, have no such precondition.

use crate::Result;
use ebb_controller::pods::{self, PvcState, StatefulSetState};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Number of PersistentVolumes in one reply of the API server, as for `kubectl get`.
const VOLUMES_PER_PAGE: u32 = 500;
/// Name of the StatefulSet's annotation that holds the number of replicas that a controller has
/// last set.
const CONTROLLER_SET_REPLICAS_ANNOTATION: &str = "ebbtide.dev/replicas";
/// Name of the StatefulSet's annotation that holds the Helm chart's `nodes` setting, as last
/// applied by a controller.
pub(crate) const APPLIED_NODE_COUNT_ANNOTATION: &str = "ebbtide.dev/nodes";
/// Name of the StatefulSet's annotation that shows that Helm's uninstall hook has begun.
pub(crate) const UNINSTALLING_ANNOTATION: &str = "ebbtide.dev/uninstalling";
/// The label that has a machine's zone.
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The label that tells the chart's parts apart, such as `meta` and `data`.
const COMPONENT_LABEL: &str = "app.kubernetes.io/component";
/// The name of the chart's `volumeClaimTemplate`.
const PVC_TEMPLATE_NAME: &str = "state";
/// A PersistentVolumeClaim that is at most this many seconds older than its pod counts as created
/// for that pod.
const NEW_PVC_AGE_AT_POD_CREATION_MAX_S: i64 = 3;
/// Timeout of one request to the Kubernetes API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Another controller takes the Lease over when it has not been renewed for this long.
const LEASE_DURATION: Duration = Duration::from_secs(10);

pub(crate) struct KubernetesApi {
    client: kube::Client,
    /// The name of the StatefulSet, and of the Lease.
    stateful_set_name: String,
    /// This pod's name.
    own_pod_name: String,
    /// The last seen resource version of the leader-election Lease, and when this process first saw
    /// that version.
    last_observed_lease_version: Option<(Option<String>, Instant)>,
}

/// A snapshot of the data nodes' StatefulSet, with its pods and PersistentVolumeClaims by ordinal.
pub(crate) struct StatefulSetSnapshot {
    pub(crate) state: StatefulSetState,
    /// The machine of each scheduled pod of a data node or a metadata server, by the pod's name.
    pub(crate) machines_by_server_pod: BTreeMap<String, String>,
    stateful_set_metadata: ObjectMeta,
    pods_by_ordinal: BTreeMap<u32, ObjectMeta>,
    pvcs_by_ordinal: BTreeMap<u32, ObjectMeta>,
}

impl StatefulSetSnapshot {
    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        self.stateful_set_metadata.annotations.as_ref()?.get(name).map(String::as_str)
    }
}

async fn with_timeout<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    let reply = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    Ok(reply.map_err(|_| "the API server doesn't answer")??)
}

/// Deletes only this object, and no newer object of the same name.
async fn delete_object<K>(api: kube::Api<K>, object: Option<&ObjectMeta>) -> Result<()>
where
    K: Clone + std::fmt::Debug + k8s_openapi::serde::de::DeserializeOwned,
{
    let Some(ObjectMeta { name: Some(name), uid, .. }) = object else { return Ok(()) };
    let preconditions = Some(Preconditions { uid: uid.clone(), resource_version: None });
    let params = DeleteParams { preconditions, ..DeleteParams::default() };
    with_timeout(api.delete(name, &params)).await.map(drop)
}

fn to_planner_pod(pod: &Pod) -> pods::PodState {
    let status = pod.status.clone().unwrap_or_default();
    let mut conditions = status.conditions.into_iter().flatten();
    let unscheduled = conditions.find(|c| c.type_ == "PodScheduled" && c.status == "False");
    let since = unscheduled.as_ref().and_then(|c| c.last_transition_time.as_ref());
    let age_ms = |since: &Time| Timestamp::now().as_millisecond() - since.0.as_millisecond();
    let waiting = status.container_statuses.into_iter().flatten().find_map(|container| {
        let message = container.state?.waiting?.message;
        let last = container.last_state.and_then(|last| last.terminated?.message);
        last.and_then(|last| Some(last.lines().next_back()?.to_owned())).or(message)
    });
    pods::PodState {
        is_terminating: pod.metadata.deletion_timestamp.is_some(),
        unschedulable_duration_ms: since.map_or(0, age_ms).try_into().unwrap_or(0),
        not_running_reason: unscheduled.and_then(|c| c.message).or(waiting),
    }
}

/// Whether a claim has another size or class than the template. A template without a class accepts
/// each class, because Kubernetes writes the default one into the claim.
fn differs_from_template(claim: &PersistentVolumeClaim, template: &PersistentVolumeClaim) -> bool {
    let (Some(own), Some(wanted)) = (&claim.spec, &template.spec) else { return false };
    let class = &wanted.storage_class_name;
    own.resources != wanted.resources || class.is_some() && own.storage_class_name != *class
}

impl KubernetesApi {
    pub(crate) async fn new(stateful_set_name: String) -> Result<Self> {
        let own_pod_name = std::fs::read_to_string("/proc/sys/kernel/hostname")?.trim().to_owned();
        Ok(Self {
            client: kube::Client::try_default().await?,
            stateful_set_name,
            own_pod_name,
            last_observed_lease_version: None,
        })
    }

    fn namespaced_api<K>(&self) -> kube::Api<K>
    where
        K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
    {
        kube::Api::default_namespaced(self.client.clone())
    }

    /// Reads the data nodes' StatefulSet, with its pods and PersistentVolumeClaims, from the
    /// Kubernetes API server.
    pub(crate) async fn read_stateful_set(&self) -> Result<StatefulSetSnapshot> {
        let StatefulSet { metadata: stateful_set_metadata, spec, .. } =
            with_timeout(self.namespaced_api().get(&self.stateful_set_name)).await?;
        let spec = spec.ok_or("the StatefulSet has no spec")?;
        let of_release = spec.selector.match_labels.iter().flatten();
        let of_release = of_release.filter(|(name, _)| *name != COMPONENT_LABEL);
        let of_release =
            String::from_iter(of_release.map(|(name, value)| format!("{name}={value},")));
        let select = |parts| {
            ListParams::default().labels(&format!("{of_release}{COMPONENT_LABEL} in ({parts})"))
        };
        let (servers, selected) = (select("data,meta"), select("data"));
        let template = spec.volume_claim_templates.iter().flatten().next();
        let replicas = spec.replicas.unwrap_or(1).try_into()?;
        let state = StatefulSetState {
            name: self.stateful_set_name.clone(),
            replicas,
            ..StatefulSetState::default()
        };
        let mut snapshot = StatefulSetSnapshot {
            state,
            machines_by_server_pod: BTreeMap::new(),
            stateful_set_metadata,
            pods_by_ordinal: BTreeMap::new(),
            pvcs_by_ordinal: BTreeMap::new(),
        };
        snapshot.state.replicas_last_set_by_controller = snapshot
            .annotation(CONTROLLER_SET_REPLICAS_ANNOTATION)
            .and_then(|text| text.parse().ok());
        for object in with_timeout(self.namespaced_api::<Pod>().list(&servers)).await? {
            let machine = object.spec.as_ref().and_then(|spec| spec.node_name.clone());
            snapshot.machines_by_server_pod.extend(object.metadata.name.clone().zip(machine));
            if let Some(ordinal) = object
                .metadata
                .name
                .as_ref()
                .and_then(|name| snapshot.state.parse_pod_ordinal(name))
            {
                snapshot.state.pods_by_ordinal.insert(ordinal, to_planner_pod(&object));
                snapshot.pods_by_ordinal.insert(ordinal, object.metadata);
            }
        }
        for object in
            with_timeout(self.namespaced_api::<PersistentVolumeClaim>().list(&selected)).await?
        {
            let pod = object
                .metadata
                .name
                .as_ref()
                .and_then(|n| n.strip_prefix(PVC_TEMPLATE_NAME)?.get(1..));
            let Some(ordinal) = pod.and_then(|pod| snapshot.state.parse_pod_ordinal(pod)) else {
                continue;
            };
            let made = |m: &ObjectMeta| Some(m.creation_timestamp.as_ref()?.0.as_second());
            let is_older = made(&object.metadata).map(|s| s + NEW_PVC_AGE_AT_POD_CREATION_MAX_S)
                < snapshot.pods_by_ordinal.get(&ordinal).and_then(made);
            // A claim that came from this template is never outdated. Otherwise a webhook that
            // edits claims would have them replaced for ever.
            if made(&object.metadata) <= made(&snapshot.stateful_set_metadata)
                && template.is_some_and(|template| differs_from_template(&object, template))
            {
                snapshot.state.outdated_pvc_ordinals.insert(ordinal);
            }
            let claim = match object.status.and_then(|status| status.phase).as_deref() {
                _ if object.metadata.deletion_timestamp.is_some() => PvcState::Deleted,
                Some("Bound" | "Lost") if is_older => PvcState::Old,
                _ => PvcState::New,
            };
            snapshot.state.pvcs_by_ordinal.insert(ordinal, claim);
            snapshot.pvcs_by_ordinal.insert(ordinal, object.metadata);
        }
        Ok(snapshot)
    }

    /// Returns the zone in a machine's label. It is empty if the machine has none, or is gone.
    pub(crate) async fn zone_of_machine(&self, name: &str) -> Result<String> {
        let machines = kube::Api::<Node>::all(self.client.clone());
        let machine = with_timeout(machines.get_metadata_opt(name)).await?;
        Ok(machine.and_then(|m| m.metadata.labels?.remove(ZONE_LABEL)).unwrap_or_default())
    }

    /// Returns the folders of the driver's PersistentVolumes that have the attribute `keep`,
    /// without a slash at either end.
    pub(crate) async fn paths_of_kept_volumes(&self, driver: &str) -> Result<BTreeSet<String>> {
        let volumes = kube::Api::<PersistentVolume>::all(self.client.clone());
        let kept_path = |volume: PersistentVolume| {
            let source = volume.spec?.csi.filter(|source| source.driver == driver)?;
            let attributes = source.volume_attributes?;
            let path = attributes.get("path").unwrap_or(&source.volume_handle).trim_matches('/');
            (attributes.get("keep")? == "true" && !path.is_empty()).then(|| path.to_owned())
        };
        let (mut paths, mut next) =
            (BTreeSet::new(), ListParams::default().limit(VOLUMES_PER_PAGE));
        loop {
            let page = with_timeout(volumes.list(&next)).await?;
            paths.extend(page.items.into_iter().filter_map(kept_path));
            next.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if next.continue_token.is_none() {
                return Ok(paths);
            }
        }
    }

    async fn patch_stateful_set(&self, change: Value) -> Result<()> {
        let (sets, how) = (self.namespaced_api::<StatefulSet>(), PatchParams::default());
        with_timeout(sets.patch(&self.stateful_set_name, &how, &Patch::Merge(change)))
            .await
            .map(drop)
    }

    pub(crate) async fn scale(&self, snapshot: &StatefulSetSnapshot, replicas: u32) -> Result<()> {
        let (version, written) =
            (&snapshot.stateful_set_metadata.resource_version, replicas.to_string());
        let metadata = json!({ "resourceVersion": version, "annotations": { CONTROLLER_SET_REPLICAS_ANNOTATION: written } });
        self.patch_stateful_set(json!({ "metadata": metadata, "spec": { "replicas": replicas } }))
            .await
    }

    /// Sets or removes an annotation of the StatefulSet.
    pub(crate) async fn annotate_stateful_set(
        &self,
        name: &str,
        value: Option<&str>,
    ) -> Result<()> {
        self.patch_stateful_set(json!({ "metadata": { "annotations": { name: value } } })).await
    }

    pub(crate) async fn delete_pod(
        &self,
        snapshot: &StatefulSetSnapshot,
        ordinal: u32,
    ) -> Result<()> {
        delete_object(self.namespaced_api::<Pod>(), snapshot.pods_by_ordinal.get(&ordinal)).await
    }

    pub(crate) async fn delete_pvc(
        &self,
        snapshot: &StatefulSetSnapshot,
        ordinal: u32,
    ) -> Result<()> {
        let claims = self.namespaced_api::<PersistentVolumeClaim>();
        delete_object(claims, snapshot.pvcs_by_ordinal.get(&ordinal)).await
    }

    pub(crate) async fn delete_pvcs_by_labels(&self, labels: &str) -> Result<()> {
        let (claims, selected) =
            (self.namespaced_api::<PersistentVolumeClaim>(), ListParams::default().labels(labels));
        with_timeout(claims.delete_collection(&DeleteParams::default(), &selected)).await.map(drop)
    }

    /// Creates a Kubernetes event for the StatefulSet, which `kubectl describe statefulset` shows.
    pub(crate) async fn create_event(
        &self,
        snapshot: &StatefulSetSnapshot,
        is_warning: bool,
        message: &str,
    ) -> Result<()> {
        let (kind, reason) =
            if is_warning { ("Warning", "Trouble") } else { ("Normal", "Resized") };
        let (object, now) = (&snapshot.stateful_set_metadata, Time(Timestamp::now()));
        let event: Event = serde_json::from_value(json!({
            "metadata": { "generateName": format!("{}.", self.stateful_set_name) },
            "involvedObject": {
                "apiVersion": "apps/v1", "kind": "StatefulSet",
                "namespace": object.namespace, "name": object.name, "uid": object.uid,
            },
            "source": { "component": "ebbtide" }, "firstTimestamp": now, "lastTimestamp": now,
            "type": kind, "reason": reason, "message": message,
        }))?;
        with_timeout(self.namespaced_api().create(&PostParams::default(), &event)).await.map(drop)
    }

    /// Acquires or renews the leader-election Lease; with `should_hold` false, releases it. Returns
    /// `false` if another controller holds the Lease. If two controllers both believe that they
    /// hold it, they may resize back and forth, but no data is lost.
    pub(crate) async fn try_update_leader_lease(&mut self, should_hold: bool) -> Result<bool> {
        let leases = self.namespaced_api::<Lease>();
        let Lease { metadata, spec } = with_timeout(leases.get(&self.stateful_set_name)).await?;
        let version = metadata.resource_version;
        self.last_observed_lease_version.take_if(|(seen, _)| *seen != version);
        let age = self
            .last_observed_lease_version
            .get_or_insert((version.clone(), Instant::now()))
            .1
            .elapsed();
        let holder = spec.and_then(|spec| spec.holder_identity);
        if holder.is_some_and(|holder| holder != self.own_pod_name && age < LEASE_DURATION) {
            return Ok(false);
        }
        let change = Patch::Merge(json!({
            "metadata": { "resourceVersion": version },
            "spec": {
                "holderIdentity": should_hold.then_some(&self.own_pod_name),
                "renewTime": MicroTime(Timestamp::now()),
                "leaseDurationSeconds": LEASE_DURATION.as_secs(),
            },
        }));
        with_timeout(leases.patch(&self.stateful_set_name, &PatchParams::default(), &change))
            .await
            .map(|_| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(size: &str, class: Option<&str>) -> PersistentVolumeClaim {
        let mut spec = json!({ "resources": { "requests": { "storage": size } } });
        spec["storageClassName"] = json!(class);
        serde_json::from_value(json!({ "metadata": {}, "spec": spec })).expect("a claim")
    }

    #[test]
    fn a_claim_differs_from_a_larger_or_smaller_template_and_from_one_with_another_class() {
        let own = claim("2Gi", Some("slow"));
        let differs = |size, class| differs_from_template(&own, &claim(size, class));
        assert!(differs("3Gi", None) && differs("1Gi", None) && differs("2Gi", Some("fast")));
        assert!(!differs("2Gi", None) && !differs("2Gi", Some("slow")));
    }
}
