//! The controller's loop. While the API server is away, it goes on with the pods that there are.

use crate::Result;
use crate::api::{APPLIED, Api, UNINSTALLING, View};
use clap::Args;
use ebb_controller::ControllerError;
use ebb_controller::pods::Step;
use ebb_controller::run::{admin, resize, status};
use ebb_controller::size::Limit;
use ebb_controller::sizer::{Basis, Sizer};
use ebb_dataplane_protocol::Medium;
use ebb_metaplane_protocol::admin::Sizing;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus, FsError};
use ebb_rpc::MetaClient;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// Pause between two turns, and the same after a turn with steps.
const TURN: Duration = Duration::from_millis(200);
const TURN_BUSY: Duration = Duration::from_millis(50);
/// Pause between two looks at Kubernetes, unless a step needs one.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// A warning that lasts gets another event after this time. Kubernetes keeps one for an hour.
const WARN_EVERY: Duration = Duration::from_secs(1_800);
/// At most so many warnings get events in that time.
const WARNINGS_MAX: usize = 64;

/// The chart's values. They are applied when they change, so `ebb scale` holds until then.
#[derive(Args, Debug)]
pub(crate) struct Settings {
    /// A fixed number of data nodes; without it, the load decides
    #[arg(long)]
    nodes: Option<u32>,
    /// The fewest nodes that the load gets
    #[arg(long)]
    min: u32,
    /// The most
    #[arg(long)]
    max: u32,
    /// Bytes of a node's store
    #[arg(long)]
    node_bytes: u64,
}

struct Controller {
    api: Api,
    meta: MetaClient,
    settings: Settings,
    sizer: Sizer,
    began: Instant,
    view: Option<View>,
    next_look: Instant,
    /// The last look has failed. Steps that wait for one then don't hasten the next.
    is_api_away: bool,
    is_holder: bool,
    /// It has seen the cluster since it began.
    has_resumed: bool,
    /// The warnings that have events, without their figures.
    warned: HashMap<String, Instant>,
}

pub(crate) async fn run(api: Api, meta: MetaClient, settings: Settings) -> Result<()> {
    let (mut stop, began) = (signal(SignalKind::terminate())?, Instant::now());
    let mut controller = Controller {
        api,
        meta,
        settings,
        sizer: Sizer::default(),
        began,
        view: None,
        next_look: began,
        is_api_away: false,
        is_holder: false,
        has_resumed: false,
        warned: HashMap::new(),
    };
    loop {
        let pause = match controller.turn().await {
            Ok(pause) => pause,
            Err(error) => {
                tracing::warn!(%error, "this turn failed; trying again");
                TURN * 2
            }
        };
        if tokio::time::timeout(pause, stop.recv()).await.is_ok() {
            // Otherwise the next controller waits for the Lease's end.
            let _ = controller.api.lease(false).await;
            return Ok(());
        }
    }
}

impl Controller {
    /// Renews the Lease and the view. A holder that can't reach the API server stays one.
    async fn look(&mut self) -> Result<()> {
        let is_holder = self.api.lease(true).await?;
        if is_holder != std::mem::replace(&mut self.is_holder, is_holder) {
            tracing::info!(is_holder, "the Lease has changed hands");
            self.sizer = Sizer::default();
        }
        self.view = if is_holder { Some(self.api.look().await?) } else { None };
        Ok(())
    }

    /// Returns the pause before the next turn.
    async fn turn(&mut self) -> Result<Duration> {
        let mut is_fresh = false;
        if Instant::now() >= self.next_look {
            let warn = |error: &_| tracing::warn!(%error, "cannot look at the StatefulSet");
            is_fresh = self.look().await.inspect_err(warn).is_ok();
            self.next_look = Instant::now() + LOOK_EVERY;
            self.is_api_away = !is_fresh;
        }
        if self.view.is_none() {
            return Ok(TURN);
        }
        let status = match status(&self.meta).await {
            Ok(status) => status,
            Err(error) => {
                let why = format!("no metadata server leads; see their pods. {error}");
                self.warn(is_fresh.then_some(why)).await?;
                return Err(error.into());
            }
        };
        if !self.has_resumed && status.is_down {
            // After the status: the hook annotates before it shuts the cluster down.
            if self.api.look().await?.annotation(UNINSTALLING).is_none() {
                admin(&self.meta, AdminCall::Resume).await?;
            }
        }
        self.has_resumed = true;
        if status.shutting_down || is_fresh && self.apply_settings(&status).await? {
            return Ok(TURN);
        }
        self.size(&status).await?;
        if is_fresh {
            self.warn(status.warnings.clone()).await?;
        }
        self.carry_out(&status, is_fresh).await
    }

    /// Returns whether it has changed the number of nodes.
    async fn apply_settings(&mut self, status: &ClusterStatus) -> Result<bool> {
        let Settings { nodes, min, max, .. } = self.settings;
        let text = nodes.map_or(format!("auto {min} {max}"), |nodes| nodes.to_string());
        let is_new = status.desired_nodes == 0 && status.wake_nodes == 0;
        if !is_new && self.view.as_ref().and_then(|view| view.annotation(APPLIED)) == Some(&text) {
            return Ok(false);
        }
        let copies = u32::from(status.replicas);
        let calls = match nodes {
            // Only a cluster that has had nodes wakes.
            Some(0) => {
                vec![AdminCall::SetDesired { nodes: copies }, AdminCall::SetDesired { nodes: 0 }]
            }
            Some(nodes) => vec![AdminCall::SetDesired { nodes }],
            None => {
                let (nodes, reason) = (copies.max(min).min(max), "the cluster is new".into());
                let first = is_new.then_some(AdminCall::Resize { nodes, reason });
                [AdminCall::Size(Sizing { min, max, dry_run: false })]
                    .into_iter()
                    .chain(first)
                    .collect()
            }
        };
        for call in calls {
            if let Err(error) = admin(&self.meta, call).await {
                self.warn([format!("the chart's `nodes` can't be applied: {error}")]).await?;
                return Ok(false);
            }
        }
        self.api.annotate(APPLIED, Some(&text)).await?;
        self.next_look = Instant::now();
        Ok(true)
    }

    async fn size(&mut self, status: &ClusterStatus) -> Result<()> {
        let basis = Basis {
            node_bytes: self.settings.node_bytes,
            default_max: (self.settings.max, Limit::Max),
            room: (u32::MAX, Limit::Max),
            start_ms: None,
            own_machines: true,
        };
        let now_ms = self.began.elapsed().as_millis() as u64;
        let Some(wish) = self.sizer.wish(&status.only(Medium::Device), basis, now_ms) else {
            return Ok(());
        };
        Ok(resize(&self.meta, status, wish).await?)
    }

    async fn carry_out(&mut self, status: &ClusterStatus, is_fresh: bool) -> Result<Duration> {
        let Some(view) = &self.view else { return Ok(TURN) };
        let (steps, warnings) = (view.set.plan(status), view.set.warnings());
        if warnings != status.controller_warnings {
            admin(&self.meta, AdminCall::Warn(warnings)).await?;
        }
        let pause = if steps.is_empty() { TURN } else { TURN_BUSY };
        for step in steps {
            let needs_look = !matches!(step, Step::Admin(AdminCall::SetNodeState { .. }));
            if needs_look && !self.is_api_away {
                self.next_look = Instant::now();
            }
            if needs_look && !is_fresh {
                continue;
            }
            tracing::info!(?step, "carrying out");
            match step {
                Step::Admin(call @ AdminCall::SetDesired { .. }) => {
                    match admin(&self.meta, call).await {
                        // The StatefulSet then gets the number that the cluster still wants.
                        Err(ControllerError::Refused(FsError::Invalid(why))) => {
                            self.api.event(view, true, &format!("cannot scale: {why}")).await?;
                        }
                        reply => drop(reply?),
                    }
                }
                Step::Admin(call) => drop(admin(&self.meta, call).await?),
                Step::DeletePod(at) => self.api.delete_pod(view, at).await?,
                Step::DeleteClaim(at) => self.api.delete_claim(view, at).await?,
                Step::Scale(pods) => {
                    self.api.scale(view, pods).await?;
                    if pods != view.set.replicas {
                        let why = status.sizing.as_ref().map_or("set by hand", |(_, why)| why);
                        let text = format!("{pods} pods for {} nodes: {why}", status.desired_nodes);
                        self.api.event(view, false, &text).await?;
                    }
                }
            }
        }
        Ok(pause)
    }

    /// Makes an event of each new warning.
    async fn warn(&mut self, warnings: impl IntoIterator<Item = String>) -> Result<()> {
        let Some(view) = &self.view else { return Ok(()) };
        self.warned.retain(|_, at| at.elapsed() < WARN_EVERY);
        for warning in warnings {
            let kind = warning.chars().filter(|c| c.is_alphabetic()).take(80).collect();
            if self.warned.len() < WARNINGS_MAX && !self.warned.contains_key(&kind) {
                self.warned.insert(kind, Instant::now());
                self.api.event(view, true, &warning).await?;
            }
        }
        Ok(())
    }
}
