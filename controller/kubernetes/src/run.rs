//! The controller's loop. While the API server is unreachable, the loop keeps managing the nodes of
//! the pods that it saw last.

use crate::Result;
use crate::api::{
    APPLIED_NODE_COUNT_ANNOTATION, KubernetesApi, StatefulSetSnapshot, UNINSTALLING_ANNOTATION,
};
use crate::keep::{KEPT_PATHS_ANNOTATION, apply_keep_attributes};
use crate::zones::ZoneAssigner;
use clap::Args;
use ebb_controller::ControllerError;
use ebb_controller::pods::ReconcileStep;
use ebb_controller::run::{StatusPoller, send_admin_call, submit_node_count_recommendation};
use ebb_controller::size::NodeLimitCause;
use ebb_controller::sizer::{Autoscaler, NodeProvisioningLimits};
use ebb_dataplane_protocol::{NodeState, StorageMedium};
use ebb_metaplane_protocol::admin::AutoscaleLimits;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus, FsError};
use ebb_rpc::MetaClient;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// Pause after an iteration of the controller's loop that had nothing to change.
const IDLE_RECONCILE_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after an iteration of the controller's loop that had changes to make to nodes or pods. It
/// is shorter than [`IDLE_RECONCILE_INTERVAL`], because more changes often follow.
const BUSY_RECONCILE_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the controller reads the StatefulSet from the Kubernetes API server. The
/// controller reads it earlier when a planned change needs the StatefulSet's current state.
const API_SERVER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which the controller reads the PersistentVolumes, for their attribute `keep`.
const VOLUME_POLL_INTERVAL: Duration = Duration::from_secs(20);
/// Interval after which a persisting warning is reported in another Kubernetes event. Kubernetes
/// keeps events for an hour.
const WARNING_REPEAT_INTERVAL: Duration = Duration::from_secs(1_800);
/// Maximum number of different warnings that are reported as Kubernetes events within
/// [`WARNING_REPEAT_INTERVAL`].
const WARNING_EVENTS_MAX: usize = 64;

/// The chart's values. They are applied only when they change, so a number from `ebb scale` stays
/// in effect until then.
#[derive(Args, Debug)]
pub(crate) struct Settings {
    /// Fixed number of data nodes; default: scale with the load
    #[arg(long)]
    nodes: Option<u32>,
    /// Minimum number of data nodes when scaling with the load
    #[arg(long)]
    min: u32,
    /// Maximum number of data nodes when scaling with the load
    #[arg(long)]
    max: u32,
    /// Storage capacity of each data node, in bytes
    #[arg(long)]
    node_bytes: u64,
    /// Name of the CSI driver in Kubernetes
    #[arg(long, default_value = "csi.ebbtide.dev")]
    driver: String,
}

struct Controller {
    api: KubernetesApi,
    meta: MetaClient,
    status_poller: StatusPoller,
    settings: Settings,
    autoscaler: Autoscaler,
    zone_assigner: ZoneAssigner,
    started_at: Instant,
    /// The state of the data nodes' StatefulSet, its pods and PVCs, as last read from the
    /// Kubernetes API server. `None` unless this controller holds the leader-election Lease.
    stateful_set_snapshot: Option<StatefulSetSnapshot>,
    next_poll_at: Instant,
    next_volume_poll_at: Instant,
    /// Whether the last poll of the Kubernetes API server failed. Normally the controller polls at
    /// once when it wants to change pods or the node count. While this is true, it waits for
    /// `next_poll_at` instead.
    is_api_unreachable: bool,
    holds_lease: bool,
    /// Whether this controller has checked that the cluster isn't shut down (`ebb down`). It checks
    /// once, and resumes a shut-down cluster unless Helm is uninstalling it.
    has_checked_for_down_cluster: bool,
    /// When each warning was last reported as a Kubernetes event. The key is the first 80 letters
    /// of the warning's text, so that changing numbers make no new warning.
    last_event_at_by_warning: HashMap<String, Instant>,
}

pub(crate) async fn run(api: KubernetesApi, meta: MetaClient, settings: Settings) -> Result<()> {
    let (mut stop, started_at) = (signal(SignalKind::terminate())?, Instant::now());
    let mut controller = Controller {
        api,
        meta,
        status_poller: StatusPoller::default(),
        settings,
        autoscaler: Autoscaler::default(),
        zone_assigner: ZoneAssigner::new(),
        started_at,
        stateful_set_snapshot: None,
        next_poll_at: started_at,
        next_volume_poll_at: started_at,
        is_api_unreachable: false,
        holds_lease: false,
        has_checked_for_down_cluster: false,
        last_event_at_by_warning: HashMap::new(),
    };
    loop {
        let pause = match controller.reconcile_once().await {
            Ok(pause) => pause,
            Err(error) => {
                tracing::warn!(%error, "this turn failed; trying again");
                IDLE_RECONCILE_INTERVAL * 2
            }
        };
        if tokio::time::timeout(pause, stop.recv()).await.is_ok() {
            // Release the Lease, so that the next controller needn't wait until it expires.
            let _ = controller.api.try_update_leader_lease(false).await;
            return Ok(());
        }
    }
}

impl Controller {
    /// Renews the leader-election Lease. If this controller holds the Lease, also reads the
    /// StatefulSet's current state.
    ///
    /// Returns an error if the API server is unreachable. A controller that held the Lease then
    /// keeps acting as its holder, with the state that it read last.
    async fn renew_lease_and_read_stateful_set(&mut self) -> Result<()> {
        let holds_lease = self.api.try_update_leader_lease(true).await?;
        if holds_lease != std::mem::replace(&mut self.holds_lease, holds_lease) {
            tracing::info!(holds_lease, "the Lease has changed hands");
            self.autoscaler = Autoscaler::default();
        }
        self.stateful_set_snapshot =
            if holds_lease { Some(self.api.read_stateful_set().await?) } else { None };
        Ok(())
    }

    /// Runs one iteration of the controller's loop. Returns the pause before the next iteration.
    async fn reconcile_once(&mut self) -> Result<Duration> {
        let mut is_fresh = false;
        if Instant::now() >= self.next_poll_at {
            let warn = |error: &_| tracing::warn!(%error, "cannot read the StatefulSet");
            is_fresh = self.renew_lease_and_read_stateful_set().await.inspect_err(warn).is_ok();
            self.next_poll_at = Instant::now() + API_SERVER_POLL_INTERVAL;
            self.is_api_unreachable = !is_fresh;
        }
        if self.stateful_set_snapshot.is_none() {
            return Ok(IDLE_RECONCILE_INTERVAL);
        }
        let status = match self.status_poller.fetch(&self.meta).await {
            Ok(status) => status,
            Err(error) => {
                let why = format!("no metadata server leads; see their pods. {error}");
                self.create_warning_events(is_fresh.then_some(why)).await?;
                return Err(error.into());
            }
        };
        if !self.has_checked_for_down_cluster && status.is_down {
            // Resume the shut-down cluster, unless Helm is uninstalling it. The uninstall hook sets
            // `UNINSTALLING_ANNOTATION` before it shuts the cluster down. So the annotation must be
            // read afresh here, after the cluster was seen to be down.
            if self.api.read_stateful_set().await?.annotation(UNINSTALLING_ANNOTATION).is_none() {
                send_admin_call(&self.meta, AdminCall::Resume).await?;
            }
        }
        self.has_checked_for_down_cluster = true;
        if status.shutting_down || is_fresh && self.apply_settings(&status).await? {
            return Ok(IDLE_RECONCILE_INTERVAL);
        }
        self.run_autoscaler(&status).await?;
        if is_fresh {
            let parsed = status.warnings.iter().zip(status.parsed_warnings());
            let warnings = parsed.filter(|(_, warning)| !warning.is_note());
            self.create_warning_events(Vec::from_iter(warnings.map(|(text, _)| text.clone())))
                .await?;
        }
        if let Some(snapshot) = self.stateful_set_snapshot.as_ref().filter(|_| is_fresh) {
            let pods = &snapshot.machines_by_server_pod;
            // A failure must not keep the cluster from getting its nodes.
            if let Err(e) =
                self.zone_assigner.assign_zones(&self.api, &self.meta, &status, pods).await
            {
                self.create_warning_events([format!("the zones can't be assigned: {e}")]).await?;
            }
        }
        let pause = self.reconcile_nodes_and_pods(&status, is_fresh).await?;
        if is_fresh && Instant::now() >= self.next_volume_poll_at {
            self.keep_volumes(&status).await?;
        }
        Ok(pause)
    }

    /// Applies the attribute `keep` of PersistentVolumes, and reports failures as events.
    async fn keep_volumes(&mut self, status: &ClusterStatus) -> Result<()> {
        let snapshot = self.stateful_set_snapshot.as_ref();
        let applied = snapshot.and_then(|snapshot| snapshot.annotation(KEPT_PATHS_ANNOTATION));
        let driver = &self.settings.driver;
        let warnings = apply_keep_attributes(&self.api, &self.meta, status, driver, applied)
            .await
            .unwrap_or_else(|e| vec![format!("the volumes' attribute `keep` can't be read: {e}")]);
        self.next_volume_poll_at = Instant::now() + VOLUME_POLL_INTERVAL;
        self.create_warning_events(warnings).await
    }

    /// Sends the Helm chart's node count settings to the metadata plane, if they have changed or
    /// the cluster is new. Returns whether they were applied now.
    async fn apply_settings(&mut self, status: &ClusterStatus) -> Result<bool> {
        let Settings { nodes, min, max, .. } = self.settings;
        let text = nodes.map_or(format!("auto {min} {max}"), |nodes| nodes.to_string());
        let is_new = status.desired_nodes == 0 && status.wake_nodes == 0;
        if !is_new
            && self
                .stateful_set_snapshot
                .as_ref()
                .and_then(|snapshot| snapshot.annotation(APPLIED_NODE_COUNT_ANNOTATION))
                == Some(&text)
        {
            return Ok(false);
        }
        let copies = u32::from(status.replicas);
        let calls = match nodes {
            // Set a nonzero node count before setting 0. The cluster remembers its last nonzero
            // count, and starts that many nodes when a client next needs data.
            Some(0) => {
                vec![
                    AdminCall::SetDesiredNodes { nodes: copies },
                    AdminCall::SetDesiredNodes { nodes: 0 },
                ]
            }
            Some(nodes) => vec![AdminCall::SetDesiredNodes { nodes }],
            None => {
                let (nodes, reason) = (copies.max(min).min(max), "the cluster is new".into());
                let first = is_new.then_some(AdminCall::Resize { nodes, reason });
                [AdminCall::EnableAutoSizing(AutoscaleLimits { min, max, ..Default::default() })]
                    .into_iter()
                    .chain(first)
                    .collect()
            }
        };
        for call in calls {
            if let Err(error) = send_admin_call(&self.meta, call).await {
                self.create_warning_events([format!(
                    "the chart's `nodes` can't be applied: {error}"
                )])
                .await?;
                return Ok(false);
            }
        }
        self.api.annotate_stateful_set(APPLIED_NODE_COUNT_ANNOTATION, Some(&text)).await?;
        self.next_poll_at = Instant::now();
        Ok(true)
    }

    /// Lets the autoscaler choose the number of data nodes.
    async fn run_autoscaler(&mut self, status: &ClusterStatus) -> Result<()> {
        let supply = NodeProvisioningLimits {
            node_capacity_bytes: self.settings.node_bytes,
            default_max_nodes_and_cause: (self.settings.max, NodeLimitCause::Max),
            hard_max_nodes_and_cause: (u32::MAX, NodeLimitCause::Max),
            node_startup_duration_ms: None,
            has_machine_per_node: true,
        };
        let now_ms = self.started_at.elapsed().as_millis() as u64;
        let Some(desired) = self.autoscaler.recommend_node_count(
            &status.with_only_medium(StorageMedium::Device),
            supply,
            now_ms,
        ) else {
            return Ok(());
        };
        Ok(submit_node_count_recommendation(&self.meta, status, desired).await?)
    }

    /// Plans the next changes to data nodes and pods, and carries them out. Returns the pause
    /// before the next iteration.
    ///
    /// `is_fresh` says whether the StatefulSet was read in this iteration. If not, the function
    /// only updates node states and warnings at the metadata leader, and postpones all other
    /// changes.
    async fn reconcile_nodes_and_pods(
        &mut self,
        status: &ClusterStatus,
        is_fresh: bool,
    ) -> Result<Duration> {
        let Some(snapshot) = &self.stateful_set_snapshot else {
            return Ok(IDLE_RECONCILE_INTERVAL);
        };
        let (steps, warnings) = (snapshot.state.plan(status), snapshot.state.warnings());
        if warnings != status.controller_warnings {
            send_admin_call(&self.meta, AdminCall::SetWarnings(warnings)).await?;
        }
        let pause =
            if steps.is_empty() { IDLE_RECONCILE_INTERVAL } else { BUSY_RECONCILE_INTERVAL };
        for step in steps {
            // A new node gets its zone from a fresh snapshot. So it waits for one, if that is
            // possible, and its groups don't move twice. `Leaving` always waits, because an old
            // snapshot may show an outdated claim that has been replaced since.
            let needs_snapshot = match step {
                ReconcileStep::Admin(AdminCall::SetNodeState { state, .. }) => {
                    state == NodeState::Leaving
                        || state == NodeState::Active && !self.is_api_unreachable
                }
                _ => true,
            };
            if needs_snapshot && !self.is_api_unreachable {
                self.next_poll_at = Instant::now();
            }
            if needs_snapshot && !is_fresh {
                continue;
            }
            tracing::info!(?step, "carrying out");
            match step {
                ReconcileStep::Admin(call @ AdminCall::SetDesiredNodes { .. }) => {
                    match send_admin_call(&self.meta, call).await {
                        // The metadata leader has refused the node count that an operator set with
                        // `kubectl scale`. Report that and go on. A later iteration scales the
                        // StatefulSet back to the cluster's node count.
                        Err(ControllerError::Refused(FsError::Invalid(why))) => {
                            self.api
                                .create_event(snapshot, true, &format!("cannot scale: {why}"))
                                .await?;
                        }
                        reply => drop(reply?),
                    }
                }
                ReconcileStep::Admin(call) => drop(send_admin_call(&self.meta, call).await?),
                ReconcileStep::DeletePod(ordinal) => self.api.delete_pod(snapshot, ordinal).await?,
                ReconcileStep::DeleteClaim(ordinal) => {
                    self.api.delete_pvc(snapshot, ordinal).await?
                }
                ReconcileStep::Scale(pods) => {
                    self.api.scale(snapshot, pods).await?;
                    if pods != snapshot.state.replicas {
                        let why = status.sizing.as_ref().map_or("set by hand", |(_, why)| why);
                        let text = format!("{pods} pods for {} nodes: {why}", status.desired_nodes);
                        self.api.create_event(snapshot, false, &text).await?;
                    }
                }
            }
        }
        Ok(pause)
    }

    /// Creates a Kubernetes event for each new warning.
    async fn create_warning_events(
        &mut self,
        warnings: impl IntoIterator<Item = String>,
    ) -> Result<()> {
        let Some(snapshot) = &self.stateful_set_snapshot else { return Ok(()) };
        self.last_event_at_by_warning.retain(|_, at| at.elapsed() < WARNING_REPEAT_INTERVAL);
        for warning in warnings {
            let kind = warning.chars().filter(|c| c.is_alphabetic()).take(80).collect();
            if self.last_event_at_by_warning.len() < WARNING_EVENTS_MAX
                && !self.last_event_at_by_warning.contains_key(&kind)
            {
                self.last_event_at_by_warning.insert(kind, Instant::now());
                self.api.create_event(snapshot, true, &warning).await?;
            }
        }
        Ok(())
    }
}
