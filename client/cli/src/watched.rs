//! The metrics and the readiness of the processes that only this program puts together: the
//! controller, the embedded S3 server, and a mount.

use ebb_cli::exit::CliError;
use ebb_client::FileSystem;
use ebb_controller::{ClusterConfig, Layout};
use ebb_dataplane_protocol::auth::Role;
use ebb_fuse::{BOUNDS_US, Meter};
use ebb_http::metrics::{BoxFuture, ClusterFigures, Monitor, NO_LEADER, Sheet, Value, Watched};
use ebb_http::port::Replies;
use ebb_rpc::{Identity, LeaderClient};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// The pause before the controller tries a port again that is in use.
const BIND_PAUSE: Duration = Duration::from_secs(1);

/// The address of the whole cluster's metrics, for people.
pub(crate) fn url(config: &ClusterConfig) -> Option<String> {
    let address = config.metrics_address().filter(|address| address.port() != 0)?;
    Some(format!("http://{address}/metrics"))
}

/// Makes sure that a controller that starts now has a port for metrics. A port that the settings
/// don't name is kept, unless another program has taken it.
pub(crate) fn choose_port(config: &mut ClusterConfig, of_voters: &[u16]) -> Result<(), CliError> {
    let Some(address) = config.metrics_address() else { return Ok(()) };
    let is_named = config.tuning.metrics.parse::<SocketAddr>().is_ok();
    match std::net::TcpListener::bind(address) {
        Err(e) if is_named || e.kind() != std::io::ErrorKind::AddrInUse => {
            return Err(CliError::usage(format!(
                "metrics = {:?}: {e}: give an address of this machine, and a free port or none",
                config.tuning.metrics
            )));
        }
        Ok(_) if address.port() != 0 => {}
        _ => {
            // The cluster's servers don't listen yet, so their ports look free.
            let taken =
                [of_voters, &[config.s3_port, config.gateway_port, config.page_port]].concat();
            let free = crate::up::free_ports(&address.ip().to_string(), taken.len() + 1)?;
            config.metrics_port = free.into_iter().find(|p| !taken.contains(p)).unwrap_or(0);
        }
    }
    Ok(())
}

/// Keeps the controller's port open. The controller must run without it, too: only it restarts the
/// servers.
pub(crate) async fn watch_cluster(layout: Layout) {
    let Some(address) = layout.load().ok().and_then(|config| config.metrics_address()) else {
        return;
    };
    let mut is_first = true;
    let monitor = loop {
        match Monitor::open("controller", Some(address)).await {
            Ok(monitor) => break monitor,
            Err(error) if std::mem::take(&mut is_first) => tracing::warn!(%error, "trying again"),
            Err(_) => {}
        }
        tokio::time::sleep(BIND_PAUSE).await;
    };
    monitor.watch(WatchedCluster { layout, leader: Mutex::default() });
    std::future::pending().await
}

/// The controller shows the whole cluster, at an address that stays when the leader changes.
struct WatchedCluster {
    layout: Layout,
    leader: Mutex<Option<LeaderClient>>,
}

impl WatchedCluster {
    /// A client of the voters that the controller has published.
    fn leader(&self) -> Option<LeaderClient> {
        let addresses = self.layout.load_endpoints().ok()?.meta;
        let mut leader = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        if leader.as_ref().is_none_or(|known| known.addresses() != addresses) {
            let identity = Identity::new(self.layout.load_key().ok()?, Role::Controller);
            *leader = Some(LeaderClient::new(addresses, identity));
        }
        leader.clone()
    }

    /// The name and the port of each server that has written its ready file.
    fn servers(&self) -> Vec<(String, SocketAddr)> {
        let files = std::fs::read_dir(self.layout.run("")).into_iter().flatten().flatten();
        let server = |file: std::fs::DirEntry| {
            let name = file.file_name().to_str()?.strip_suffix(".ready")?.to_owned();
            let ready: serde_json::Value =
                serde_json::from_slice(&std::fs::read(file.path()).ok()?).ok()?;
            Some((name, ready["metrics"].as_str()?.parse().ok()?))
        };
        let mut servers: Vec<_> = files.filter_map(server).collect();
        servers.sort();
        servers
    }
}

impl Watched for WatchedCluster {
    fn write(&self, _: &mut Sheet) {}

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            ebb_http::metrics::voters(&self.leader().ok_or(NO_LEADER)?).await.map(drop)
        })
    }

    fn cluster(&self) -> BoxFuture<'_, Option<ClusterFigures>> {
        Box::pin(async {
            let leader = self.leader()?;
            let asked = tokio::try_join!(
                ebb_http::metrics::status(&leader),
                ebb_http::metrics::voters(&leader)
            );
            asked.ok().map(|(status, voters)| ClusterFigures { status, voters })
        })
    }

    /// Only the controller's target has the cluster's metrics, so each series exists once. The
    /// label `instance` is the process's name, because a server's port changes with each start.
    fn targets(&self, host: Option<&str>) -> Option<String> {
        let own = ("controller".to_owned(), self.layout.load().ok()?.metrics_address()?);
        let target = |(name, address): (String, SocketAddr)| {
            let address = match host.filter(|_| address.ip().is_unspecified()) {
                Some(host) => format!("{host}:{}", address.port()),
                None => address.to_string(),
            };
            let path = if name == "controller" { "/metrics" } else { "/metrics/own" };
            let labels = serde_json::json!({ "instance": name, "__metrics_path__": path });
            serde_json::json!({ "targets": [address], "labels": labels })
        };
        let targets = [own].into_iter().chain(self.servers()).map(target);
        Some(targets.collect::<serde_json::Value>().to_string())
    }
}

/// The embedded S3 server, which is ready as soon as it serves.
pub(crate) struct WatchedS3(pub(crate) Arc<Replies>);

impl Watched for WatchedS3 {
    fn write(&self, sheet: &mut Sheet) {
        ebb_http::metrics::replies(sheet, &self.0);
    }

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

/// A mount with the option `metrics`.
pub(crate) struct WatchedMount {
    pub(crate) fs: FileSystem,
    pub(crate) meter: Arc<Meter>,
    pub(crate) mount_point: PathBuf,
}

impl Watched for WatchedMount {
    fn write(&self, sheet: &mut Sheet) {
        let stats = self.meter.stats(&self.fs);
        let seconds = |us: u64| us as f64 / 1e6;
        let calls = stats.calls.iter().map(|(name, calls)| {
            let bounds = BOUNDS_US.map(seconds).into_iter().chain([f64::INFINITY]);
            (name, Value::Buckets(seconds(calls.total_us), bounds.zip(calls.buckets).collect()))
        });
        sheet.histogram("ebb_mount_call_seconds", "Time of the kernel's calls.").by("call", calls);
        let c = &stats.client;
        let family = sheet.counter("ebb_mount_requests", "Requests of the mount.");
        for (to, kind, sent) in c.requests() {
            family.with(&[("to", to), ("kind", kind)], sent.count);
        }
        let family = sheet.counter("ebb_mount_wait_seconds", "Time until their replies, summed.");
        for (to, kind, sent) in c.requests() {
            family.with(&[("to", to), ("kind", kind)], seconds(sent.total_us));
        }
        sheet
            .counter("ebb_mount_io_bytes", "Bytes read from the nodes and written to them.")
            .by("op", [("read", c.node_reads.bytes), ("write", c.node_writes.bytes)]);
        sheet
            .counter("ebb_mount_lookups", "Look-ups in the mount's cache of names and attributes.")
            .by("result", [("hit", c.metadata_hits), ("miss", c.metadata_misses)]);
        sheet
            .gauge("ebb_mount_buffer_bytes", "Bytes that were read ahead, or wait to be written.")
            .by("op", [("read", c.read_buffer_bytes), ("write", c.write_buffer_bytes)]);
    }

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            if !ebb_fuse::mounts().contains(&self.mount_point) {
                return Err("the file system is not mounted".into());
            }
            self.fs.cluster().refresh_map().await.map(drop).map_err(|_| NO_LEADER.into())
        })
    }
}
