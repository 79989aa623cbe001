//! Metadata servers on simulated machines, with a simulated S3. Unlike in a `SimCluster`, no
//! supervisor restarts a server, and several clusters can use one bucket.

pub(crate) use super::client::*;

use bytes::Bytes;
use ebb_bucket::{Bucket, ObjectInfo};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{ClusterId, InodeId};
use ebb_metaplane::{MetaConfig, MetaEnvironment, MetaError, run_metadata_server_in};
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::batch::{BatchOutcome, ChangeBatch, DelegationRequest};
use ebb_metaplane_protocol::*;
use ebb_rpc::MetaClient;
use ebb_rpc::host::{self, Listener};
use ebb_sim::cluster::{ClusterPlan, Limits, MetaDisk};
use ebb_sim::os::{Machine, Process};
use ebb_sim::s3::{S3Features, S3Server};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub(crate) const SECRET: &str = "what-the-tide-pool-hides";
const S3_LATENCY: Duration = Duration::from_millis(5);
/// How long a server may take to serve, or to refuse.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// S3, and the machines and disks of the metadata servers. These outlive the servers.
pub(crate) struct World {
    pub(crate) s3: S3Server,
    /// The bucket, as another program uses it.
    pub(crate) bucket: Bucket,
    /// By the servers' directories.
    machines: RefCell<BTreeMap<PathBuf, (Machine, Rc<MetaDisk>)>>,
}

impl World {
    pub(crate) async fn new() -> Self {
        let s3 = S3Server::start();
        s3.set_features(S3Features { latency: S3_LATENCY, ..S3Features::default() });
        let bucket = Bucket::connect_through(s3.bucket_config(), Some(s3.http_client())).await;
        Self { s3, bucket, machines: RefCell::default() }
    }

    /// Returns the configuration of a server on the machine `name`. It flushes, and looks for other
    /// programs' changes, only when it is asked to.
    pub(crate) fn config(&self, cluster: u128, name: &str) -> MetaConfig {
        let bucket = self.s3.bucket_config().with_credentials("tide", SECRET);
        let mut config =
            MetaConfig::new(name, format!("{name}:7000"), ClusterId(cluster), "", bucket);
        config.advertise = Some(config.listen.clone());
        // These would follow the real machine.
        let Limits { clients_max, inodes_max, leases_max, .. } = Limits::default();
        (config.clients_max, config.inodes_max) = (clients_max, inodes_max);
        config.leases_max = leases_max;
        // An injected SlowDown fails its request.
        config.bucket.timeouts.throttled_ms = 0;
        config.timings.flush_after_ms = 3_600_000;
        // Tests that shorten this time want flushes in the middle of writes.
        config.timings.flush_after_max_ms = 0;
        // To wait out 15 minutes would take most of the processor's time.
        config.timings.request_valid_ms = 1_500;
        config.timings.outside_ms = 3_600_000;
        config
    }

    pub(crate) fn put(&self, key: &str, content: &[u8]) {
        self.s3.put(key, Bytes::copy_from_slice(content));
    }

    pub(crate) async fn head(&self, key: &str) -> Option<ObjectInfo> {
        match self.bucket.head(key).await {
            Ok(info) => Some(info),
            Err(e) if e.is_not_found() => None,
            Err(e) => panic!("HEAD {key}: {e}"),
        }
    }

    /// Returns the keys in the bucket, without the cluster's own.
    pub(crate) fn keys(&self) -> Vec<String> {
        self.s3.keys().into_iter().filter(|key| !key.starts_with(".ebb")).collect()
    }

    pub(crate) async fn start(&self, cluster: u128, name: &str) -> Meta {
        self.start_with(self.config(cluster, name)).await
    }

    /// Starts a server, and waits until it is ready.
    pub(crate) async fn start_with(&self, mut config: MetaConfig) -> Meta {
        // The server writes this one file to the real disk.
        let (pid, thread) = (std::process::id(), std::thread::current().id());
        let name = format!("ready-{pid}-{thread:?}-{}", config.dir.display());
        let ready = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
        let _ = std::fs::remove_file(&ready);
        config.ready_file = Some(ready.clone());
        let mut meta = self.spawn(config);
        let started = async {
            while std::fs::remove_file(&ready).is_err() {
                let ended = timeout(Duration::from_millis(10), &mut meta.ending).await;
                assert!(ended.is_err(), "the server did not start: {ended:?}");
            }
        };
        timeout(START_TIMEOUT, started).await.expect("the server starts");
        meta
    }

    /// Starts all voters of a group.
    pub(crate) async fn start_all(&self, configs: &[MetaConfig]) -> Vec<Meta> {
        futures::future::join_all(configs.iter().map(|c| self.start_with(c.clone()))).await
    }

    /// Returns why a server doesn't start.
    pub(crate) async fn refusal(&self, config: MetaConfig) -> MetaError {
        let mut meta = self.spawn(config);
        let ended = timeout(START_TIMEOUT, &mut meta.ending).await.expect("it ends by itself");
        meta.kill();
        ended.expect("not killed").expect_err("it refuses")
    }

    fn spawn(&self, config: MetaConfig) -> Meta {
        config.validate().expect("a valid configuration");
        let ClusterPlan { server_disk_bytes, raft_tuning, .. } = ClusterPlan::default();
        let name = config.dir.display().to_string();
        let new_machine = || (Machine::new(&name), Rc::new(MetaDisk::new(server_disk_bytes)));
        let (machine, disk) = self
            .machines
            .borrow_mut()
            .entry(config.dir.clone())
            .or_insert_with(new_machine)
            .clone();
        let (address, stop) = (config.listen.clone(), CancellationToken::new());
        let (attached, s3) = (Arc::new(disk.attach()), self.s3.http_client());
        let stopped = stop.clone().cancelled_owned().boxed();
        let process = machine.start_process(&name);
        let ending = process.spawn(async move {
            let environment = MetaEnvironment {
                cluster_key: ClusterKey::new(KEY),
                disk: attached,
                raft_tuning,
                s3_http_client: Some(s3),
                background_runtime: tokio::runtime::Handle::current(),
            };
            run_metadata_server_in(environment, config, stopped).await
        });
        Meta {
            client: client(&address),
            address,
            process,
            disk,
            stop,
            ending: ending.boxed_local(),
        }
    }
}

/// A running metadata server.
pub(crate) struct Meta {
    pub(crate) client: MetaClient,
    pub(crate) address: String,
    process: Process,
    disk: Rc<MetaDisk>,
    stop: CancellationToken,
    ending: LocalBoxFuture<'static, Option<Result<(), MetaError>>>,
}

impl Meta {
    pub(crate) async fn session(&self) -> Client {
        Client::open(self.client.clone(), 0xc11e).await
    }

    /// Ends the server as SIGTERM does.
    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        (&mut self.ending).await.expect("not killed").expect("a clean stop");
        self.kill();
    }

    /// Ends the server as SIGKILL does. The disk keeps all that was written.
    pub(crate) fn kill(&self) {
        self.disk.power().cut();
        self.process.kill();
    }

    pub(crate) fn pause(&self) {
        self.process.pause();
    }

    pub(crate) fn resume(&self) {
        self.process.resume();
    }
}

/// Opens a free port of the caller's machine. Also returns its host:port.
pub(crate) async fn listen() -> (Box<dyn Listener>, String) {
    let listener = host::current().bind("0.0.0.0:0").await.expect("bound");
    let address = listener.local_address().expect("an address").to_string();
    (listener, address)
}

impl Client {
    /// Sends a batch without changes, which asks for directories.
    pub(crate) async fn batch(&self, batch_number: u64, dirs: Vec<InodeId>) -> BatchOutcome {
        let delegation_request =
            DelegationRequest { dirs, includes_subdirs: false, total_dir_entries_max: 99 };
        match self
            .op(Op::Batch(ChangeBatch {
                batch_number,
                delegation_request,
                ..ChangeBatch::default()
            }))
            .await
        {
            Ok(OpReply::Batched(done)) => done.outcome,
            other => panic!("not a batch: {other:?}"),
        }
    }

    pub(crate) async fn rename(
        &self,
        parent: InodeId,
        name: &str,
        new_parent: InodeId,
        new_name: &str,
        flags: u32,
    ) -> FsResult<OpReply> {
        let (name, new_name) = (name.as_bytes().to_vec(), new_name.as_bytes().to_vec());
        self.op(Op::Rename { parent, name, new_parent, new_name, flags, caller_uid: None }).await
    }

    pub(crate) async fn unlink(&self, parent: InodeId, name: &str) -> FsResult<OpReply> {
        self.op(Op::Unlink { parent, name: name.as_bytes().to_vec(), caller_uid: None }).await
    }

    pub(crate) async fn shutdown(&self) -> FlushReport {
        let mut flushed = 0;
        loop {
            match self.admin(AdminCall::Shutdown { abandon: false }).await.expect("shut down") {
                AdminReply::Flushed(report) if report.dirty_inode_count == 0 => {
                    return FlushReport {
                        flushed_inode_count: flushed + report.flushed_inode_count,
                        ..report
                    };
                }
                AdminReply::Flushed(report) => {
                    assert!(report.failed_paths_and_reasons.is_empty(), "{report:?}");
                    flushed += report.flushed_inode_count;
                }
                other => panic!("not a report: {other:?}"),
            }
        }
    }
}
