//! Requests to the API server. Each change names the version or the UID of the object that was
//! read, so that a late request, or a second controller, changes no newer object (R138).

use crate::Result;
use ebb_controller::pods::{self, Claim, Set};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Annotations of the StatefulSet: the last number that a controller has set; the chart's values
/// that it has applied; the hook of an uninstall has begun.
const WRITTEN: &str = "ebbtide.dev/replicas";
pub(crate) const APPLIED: &str = "ebbtide.dev/nodes";
pub(crate) const UNINSTALLING: &str = "ebbtide.dev/uninstalling";
/// The name of the claims' template in the chart.
const CLAIM: &str = "state";
/// A claim that is at most so much older than its pod was made for it.
const TOGETHER_S: i64 = 3;
/// Time limit of a request.
const PATIENCE: Duration = Duration::from_secs(3);
/// Another controller takes the Lease when it has not changed for so long.
const LEASE: Duration = Duration::from_secs(10);

pub(crate) struct Api {
    client: kube::Client,
    /// Of the StatefulSet and the Lease.
    name: String,
    /// This pod's name.
    own: String,
    /// The Lease's version, and since when this process has seen it.
    lease: Option<(Option<String>, Instant)>,
}

/// The StatefulSet at one moment.
pub(crate) struct View {
    pub(crate) set: Set,
    metadata: ObjectMeta,
    pods: BTreeMap<u32, ObjectMeta>,
    claims: BTreeMap<u32, ObjectMeta>,
}

impl View {
    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.as_ref()?.get(name).map(String::as_str)
    }
}

async fn within<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    let reply = tokio::time::timeout(PATIENCE, request).await;
    Ok(reply.map_err(|_| "the API server doesn't answer")??)
}

fn only(object: &ObjectMeta) -> DeleteParams {
    let preconditions = Some(Preconditions { uid: object.uid.clone(), resource_version: None });
    DeleteParams { preconditions, ..DeleteParams::default() }
}

fn pod(pod: &Pod) -> pods::Pod {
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
    pods::Pod {
        is_ending: pod.metadata.deletion_timestamp.is_some(),
        unscheduled_ms: since.map_or(0, age_ms).try_into().unwrap_or(0),
        trouble: unscheduled.and_then(|c| c.message).or(waiting),
    }
}

impl Api {
    pub(crate) async fn new(name: String) -> Result<Self> {
        let own = std::fs::read_to_string("/proc/sys/kernel/hostname")?.trim().to_owned();
        Ok(Self { client: kube::Client::try_default().await?, name, own, lease: None })
    }

    fn of<K>(&self) -> kube::Api<K>
    where
        K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
    {
        kube::Api::default_namespaced(self.client.clone())
    }

    pub(crate) async fn look(&self) -> Result<View> {
        let StatefulSet { metadata, spec, .. } = within(self.of().get(&self.name)).await?;
        let spec = spec.ok_or("the StatefulSet has no spec")?;
        let labels = spec.selector.match_labels.iter().flatten().map(|(k, v)| format!("{k}={v}"));
        let selected = ListParams::default().labels(&Vec::from_iter(labels).join(","));
        let replicas = spec.replicas.unwrap_or(1).try_into()?;
        let set = Set { name: self.name.clone(), replicas, ..Set::default() };
        let mut view = View { set, metadata, pods: BTreeMap::new(), claims: BTreeMap::new() };
        view.set.written = view.annotation(WRITTEN).and_then(|text| text.parse().ok());
        for one in within(self.of::<Pod>().list(&selected)).await? {
            if let Some(at) = one.metadata.name.as_ref().and_then(|name| view.set.ordinal(name)) {
                view.set.pods.insert(at, pod(&one));
                view.pods.insert(at, one.metadata);
            }
        }
        for one in within(self.of::<PersistentVolumeClaim>().list(&selected)).await? {
            let pod = one.metadata.name.as_ref().and_then(|n| n.strip_prefix(CLAIM)?.get(1..));
            let Some(at) = pod.and_then(|pod| view.set.ordinal(pod)) else { continue };
            let made = |m: &ObjectMeta| Some(m.creation_timestamp.as_ref()?.0.as_second());
            let is_older =
                made(&one.metadata).map(|s| s + TOGETHER_S) < view.pods.get(&at).and_then(made);
            let claim = match one.status.and_then(|status| status.phase).as_deref() {
                _ if one.metadata.deletion_timestamp.is_some() => Claim::Deleted,
                Some("Bound" | "Lost") if is_older => Claim::Old,
                _ => Claim::New,
            };
            view.set.claims.insert(at, claim);
            view.claims.insert(at, one.metadata);
        }
        Ok(view)
    }

    async fn patch(&self, change: Value) -> Result<()> {
        let (sets, how) = (self.of::<StatefulSet>(), PatchParams::default());
        within(sets.patch(&self.name, &how, &Patch::Merge(change))).await.map(drop)
    }

    pub(crate) async fn scale(&self, view: &View, replicas: u32) -> Result<()> {
        let (version, written) = (&view.metadata.resource_version, replicas.to_string());
        let metadata = json!({ "resourceVersion": version, "annotations": { WRITTEN: written } });
        self.patch(json!({ "metadata": metadata, "spec": { "replicas": replicas } })).await
    }

    /// Sets or removes an annotation of the StatefulSet.
    pub(crate) async fn annotate(&self, name: &str, value: Option<&str>) -> Result<()> {
        self.patch(json!({ "metadata": { "annotations": { name: value } } })).await
    }

    pub(crate) async fn delete_pod(&self, view: &View, at: u32) -> Result<()> {
        let Some(pod @ ObjectMeta { name: Some(name), .. }) = view.pods.get(&at) else {
            return Ok(());
        };
        within(self.of::<Pod>().delete(name, &only(pod))).await.map(drop)
    }

    pub(crate) async fn delete_claim(&self, view: &View, at: u32) -> Result<()> {
        let Some(claim @ ObjectMeta { name: Some(name), .. }) = view.claims.get(&at) else {
            return Ok(());
        };
        within(self.of::<PersistentVolumeClaim>().delete(name, &only(claim))).await.map(drop)
    }

    pub(crate) async fn delete_claims(&self, labels: &str) -> Result<()> {
        let (claims, selected) =
            (self.of::<PersistentVolumeClaim>(), ListParams::default().labels(labels));
        within(claims.delete_collection(&DeleteParams::default(), &selected)).await.map(drop)
    }

    /// Adds a line to `kubectl describe statefulset`.
    pub(crate) async fn event(&self, view: &View, is_warning: bool, message: &str) -> Result<()> {
        let (kind, reason) =
            if is_warning { ("Warning", "Trouble") } else { ("Normal", "Resized") };
        let (object, now) = (&view.metadata, Time(Timestamp::now()));
        let event: Event = serde_json::from_value(json!({
            "metadata": { "generateName": format!("{}.", self.name) },
            "involvedObject": {
                "apiVersion": "apps/v1", "kind": "StatefulSet",
                "namespace": object.namespace, "name": object.name, "uid": object.uid,
            },
            "source": { "component": "ebbtide" }, "firstTimestamp": now, "lastTimestamp": now,
            "type": kind, "reason": reason, "message": message,
        }))?;
        within(self.of().create(&PostParams::default(), &event)).await.map(drop)
    }

    /// Takes or renews the Lease, or with `keeps` false gives it up. Returns whether this process
    /// had it, or could take it. Two holders would resize back and forth, but lose nothing.
    pub(crate) async fn lease(&mut self, keeps: bool) -> Result<bool> {
        let leases = self.of::<Lease>();
        let Lease { metadata, spec } = within(leases.get(&self.name)).await?;
        let version = metadata.resource_version;
        self.lease.take_if(|(seen, _)| *seen != version);
        let age = self.lease.get_or_insert((version.clone(), Instant::now())).1.elapsed();
        let holder = spec.and_then(|spec| spec.holder_identity);
        if holder.is_some_and(|holder| holder != self.own && age < LEASE) {
            return Ok(false);
        }
        let change = Patch::Merge(json!({
            "metadata": { "resourceVersion": version },
            "spec": {
                "holderIdentity": keeps.then_some(&self.own), "renewTime": MicroTime(Timestamp::now()),
                "leaseDurationSeconds": LEASE.as_secs(),
            },
        }));
        within(leases.patch(&self.name, &PatchParams::default(), &change)).await.map(|_| true)
    }
}
