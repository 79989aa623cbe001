//! Starts, runs and stops a metadata server process.
//!
//! The order: lock the directory, bind the port, start Raft (from here on voters communicate),
//! create the Raft group if it is new, reach S3 and probe its features. Then the leader takes
//! ownership of the bucket and formats the state. Then clients are served and the ready file is
//! written. A voter of an existing Raft group is ready at once. Each failure has a text that says
//! what to do ([`MetaError`]).

use crate::background::BackgroundRuntime;
use crate::base::Base;
use crate::bucket::Objects;
use crate::bucket::fair_queue::FairQueue;
use crate::bucket::owner::s3_down_error;
use crate::config::MetaConfig;
use crate::error::MetaError;
use crate::flush::Flusher;
use crate::metrics::ServerMetrics;
use crate::nodes::Nodes;
use crate::numbering;
use crate::peers::ShardLeaderClients;
use crate::server::RpcHandler;
use crate::service::Service;
use ebb_bucket::{Bucket, Conditions, ErrorKind, S3Error};
use ebb_dataplane_protocol::ClusterId;
use ebb_dataplane_protocol::auth::{ClusterKey, Role};
use ebb_dataplane_protocol::header::BODY_BYTES_MAX_META;
use ebb_http::metrics::Monitor;
use ebb_metaplane_protocol::shards::Shard;
use ebb_rpc::Identity;
use ebb_rpc::awake::Instant;
use ebb_voter::raft::environment::Environment;
use ebb_voter::{Voter, VoterError};
use futures::future::{join_all, select_all};
use nix::fcntl::{Flock, FlockArg};
use std::fs::File;
use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// How long the stopping server waits for its loops, and for requests in progress, to end.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between two checks whether a metadata shard is formatted.
const FORMAT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a starting server waits for a Raft leader. A sole voter elects itself well within this
/// time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// A future on the heap. The server's future is made in this crate, so that its code is compiled
/// once here and not again in every program and test that runs a server.
type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Runs a metadata server until `shutdown` completes.
pub fn run(
    config: MetaConfig,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Pin<Box<dyn Future<Output = Result<(), MetaError>> + Send>> {
    serve_boxed(config, Box::pin(shutdown))
}

fn serve_boxed(
    config: MetaConfig,
    shutdown: BoxedFuture<()>,
) -> BoxedFuture<Result<(), MetaError>> {
    Box::pin(serve(config, shutdown))
}

async fn serve(mut config: MetaConfig, shutdown: BoxedFuture<()>) -> Result<(), MetaError> {
    config.validate()?;
    let key = config.key()?;
    let cluster = config.cluster_id()?;
    std::fs::create_dir_all(&config.dir).map_err(|e| MetaError::io(&config.dir, e))?;
    let _lock = lock_data_dir(&config.dir)?;
    let identity = Identity { cluster, ..Identity::new(key.clone(), Role::Meta) };
    // The voter id is chosen before the port is bound, so that other servers' connections fail at
    // once meanwhile. Otherwise servers that start together would wait for each other's replies.
    numbering::choose_voter_id(&mut config, &identity).await?;
    let listener = TcpListener::bind(&config.listen)
        .await
        .map_err(|source| MetaError::Listen { address: config.listen.clone(), source })?;
    let local = listener.local_addr().map_err(|e| MetaError::io(&config.dir, e))?;
    let address = config.advertise.clone().unwrap_or_else(|| local.to_string());
    let monitor = Monitor::open("meta", config.metrics).await?;

    let bucket = Bucket::connect(config.bucket.clone()).await;
    let background = Arc::new(BackgroundRuntime::start().map_err(MetaError::Threads)?);
    let port = Arc::new(ebb_rpc::server::Counters::default());
    let mut servers: Vec<String> = config.members.values().cloned().collect();
    if servers.is_empty() {
        servers.clone_from(&config.servers);
    }
    if servers.is_empty() {
        servers.push(address.clone());
    }
    let key = key.clone();
    let fair_queue = FairQueue::new(config.bucket.concurrency);
    let shared = ProcessResources {
        cluster,
        key,
        identity,
        address,
        servers,
        background,
        bucket,
        fair_queue,
        rpc_counters: port,
    };
    let mut shards = Vec::new();
    for shard in 0..config.shards {
        shards.push(Arc::new(shared.start_shard_service(config.for_shard(shard)).await?));
    }
    serve_shards(shards, listener, monitor, &shared, shutdown).await
}

/// The state that the services of all metadata shards of a process share.
struct ProcessResources {
    cluster: ClusterId,
    key: ClusterKey,
    identity: Identity,
    /// The host:port at which other processes reach this server.
    address: String,
    /// The addresses of all metadata servers, as known at the start.
    servers: Vec<String>,
    background: Arc<BackgroundRuntime>,
    bucket: Bucket,
    fair_queue: Arc<FairQueue>,
    rpc_counters: Arc<ebb_rpc::server::Counters>,
}

impl ProcessResources {
    /// Starts the voter of a metadata shard, and the service around it.
    async fn start_shard_service(&self, config: MetaConfig) -> Result<Service, MetaError> {
        let shard = Shard { own: config.shard, count: config.shards };
        let identity = Identity { lane: u32::from(shard.own), ..self.identity.clone() };
        if !shard.is_first() {
            std::fs::create_dir_all(&config.dir).map_err(|e| MetaError::io(&config.dir, e))?;
        }
        let voter =
            Voter::start(&config.voter(), &self.address, Environment::production(identity)).await?;
        let base = Arc::new(Base {
            config,
            cluster: self.cluster,
            shard,
            peers: ShardLeaderClients::new(shard, &self.servers, &self.identity),
            key: self.key.clone(),
            voter,
            background: Arc::clone(&self.background),
            disk_space: Default::default(),
            wakes: Default::default(),
            counts: Default::default(),
        });
        let fair_queue = Arc::clone(&self.fair_queue);
        let objects = Arc::new(Objects::new(Arc::clone(&base), self.bucket.clone(), fair_queue));
        let nodes = Arc::new(Nodes::new(Arc::clone(&base), self.identity.clone()));
        let flusher = Flusher::new(Arc::clone(&base), Arc::clone(&objects), Arc::clone(&nodes));
        Ok(Service {
            base,
            objects,
            nodes,
            flusher: Arc::new(flusher),
            rpc_counters: Arc::clone(&self.rpc_counters),
            access: Default::default(),
            users: Default::default(),
            user_table_change_lock: Default::default(),
            command_permits: tokio::sync::Semaphore::new(
                crate::server::CLIENT_COMMANDS_IN_FLIGHT_MAX,
            ),
            lock_waits: Default::default(),
            sessions: Default::default(),
            stall_time_added_to_job_holds: Default::default(),
            shutdown_lease: Default::default(),
            resize_reason: Default::default(),
            history: Default::default(),
            controller_warnings: Default::default(),
            withheld: Default::default(),
            current_fsck: Default::default(),
            transactions: Default::default(),
            current_dump: Default::default(),
        })
    }
}

/// Runs the services of all metadata shards of this process, from their start until `shutdown` or a
/// failure.
async fn serve_shards(
    shards: Vec<Arc<Service>>,
    listener: TcpListener,
    monitor: Monitor,
    shared: &ProcessResources,
    shutdown: BoxedFuture<()>,
) -> Result<(), MetaError> {
    let service = &shards[0];
    let (cluster, address) = (shared.cluster, &shared.address);
    let stop = CancellationToken::new();
    for service in &shards {
        service.background.spawn(Arc::clone(&service.base).watch_disk_space(stop.clone()));
    }
    // The port opens now, because voters need it to elect a leader. It serves nothing else yet.
    let ready = Arc::new(AtomicBool::new(false));
    let handler = Arc::new(RpcHandler::new(shards.clone(), Arc::clone(&ready)));
    let serving = tokio::spawn(ebb_rpc::server::serve(
        listener,
        shared.key.clone(),
        cluster,
        BODY_BYTES_MAX_META,
        handler,
        Arc::clone(&shared.rpc_counters),
        stop.clone(),
    ));
    if !service.config.servers.is_empty() {
        let leader = ebb_rpc::LeaderClient::new(shared.servers.clone(), shared.identity.clone());
        let seated = numbering::join_raft_group(leader, service.config.node_id, address.clone());
        tokio::spawn(stop.clone().run_until_cancelled_owned(seated));
    }
    let ending = CancellationToken::new();
    let told = ending.clone();
    let asked = tokio::spawn(async move {
        shutdown.await;
        told.cancel();
    });
    let began = tokio::select! {
        () = ending.cancelled() => Ok(None),
        attached = start_all_shards(&shards, &stop) => attached.map(Some),
    };
    let result = match began {
        Ok(Some(are_new)) => {
            let lead =
                |s: &Arc<Service>| tokio::spawn(crate::leader::run(Arc::clone(s), stop.clone()));
            let leading: Vec<_> = shards.iter().map(lead).collect();
            ready.store(true, Ordering::Release);
            if are_new {
                // In a new cluster, the server reports that it is ready only when all metadata
                // shards are formatted, because callers will use all of them.
                let _ =
                    ending.run_until_cancelled(wait_until_other_shards_formatted(&shards)).await;
            }
            monitor.watch(ServerMetrics::new(&shards, &shared.servers, &shared.identity));
            let written = write_ready_file(&service.config, address, &monitor);
            let ended = if written.is_ok() {
                tracing::info!(address, cluster = %cluster, "the metadata server serves");
                let failed = select_all(shards.iter().map(|s| Box::pin(s.voter.failed())));
                tokio::select! {
                    () = ending.cancelled() => {
                        tracing::info!("stopping");
                        // Transfers each leadership to another voter, so that the Raft groups
                        // needn't wait for an election timeout.
                        join_all(shards.iter().map(|s| s.voter.hand_over())).await;
                        Ok(())
                    }
                    (why, ..) = failed => Err(MetaError::Failed(why)),
                }
            } else {
                written
            };
            stop.cancel();
            // Loops end at their next await. The next leader resumes their unfinished work.
            let _ = tokio::time::timeout(STOP_DRAIN_TIMEOUT, join_all(leading)).await;
            ended
        }
        Ok(None) => Ok(()),
        Err(e) => Err(e),
    };
    asked.abort();
    drop(monitor);
    stop.cancel();
    let _ = tokio::time::timeout(STOP_DRAIN_TIMEOUT, serving).await;
    join_all(shards.iter().map(|s| s.voter.stop())).await;
    if let Some(file) = &service.config.ready_file {
        let _ = std::fs::remove_file(file);
    }
    result
}

/// Starts all metadata shards. The first shard's leader takes ownership of the bucket. Returns
/// `true` if the other shards' Raft groups have just been created.
async fn start_all_shards(
    shards: &[Arc<Service>],
    stop: &CancellationToken,
) -> Result<bool, MetaError> {
    let found = shards.iter().skip(1).map(|s| s.bootstrap_raft_group());
    let (begun, found) = tokio::join!(start_first_shard(&shards[0], stop.clone()), join_all(found));
    begun?;
    let are_new = found.into_iter().collect::<Result<Vec<bool>, _>>()?.contains(&true);
    for service in &shards[1..] {
        match shards[0].objects.s3_conditions.get() {
            Some(known) => {
                let _ = service.objects.s3_conditions.set(*known);
            }
            None => {
                let (service, stop) = (Arc::clone(service), stop.clone());
                tokio::spawn(async move { service.probe_until_usable(stop).await });
            }
        }
    }
    Ok(are_new)
}

/// Waits until the further metadata shards of which this server is an initial voter have been
/// formatted, by any leader.
async fn wait_until_other_shards_formatted(shards: &[Arc<Service>]) {
    for service in shards[1..].iter().filter(|s| !s.config.join) {
        while !matches!(service.voter.peek(|_, r| r.is_formatted()), Ok(Ok(true))) {
            tokio::time::sleep(FORMAT_POLL_INTERVAL).await;
        }
    }
}

/// Starts the first metadata shard: creates its Raft group if necessary, probes S3, and waits for a
/// leader. If this server is the leader, it takes ownership of the bucket.
async fn start_first_shard(
    service: &Arc<Service>,
    stop: CancellationToken,
) -> Result<(), MetaError> {
    let config = &service.config;
    let is_new = service.bootstrap_raft_group().await?;
    // A Raft group that has never served may be configured with a wrong bucket. So its servers
    // probe S3 first, and exit if that fails.
    let has_served = matches!(service.voter.peek(|_, r| r.is_formatted()), Ok(Ok(true)));
    let is_first_start = !config.servers.is_empty() && !config.join && !has_served;
    if (config.join || config.members.len() > 1) && !is_new && !is_first_start {
        // The other voters of an existing Raft group need this server's vote even if S3 is
        // unavailable. So S3 is probed in the background, and the leader takes ownership of the
        // bucket when S3 replies.
        let service = Arc::clone(service);
        tokio::spawn(async move { service.probe_until_usable(stop).await });
        return Ok(());
    }
    record_conditions(service, probe_s3(service).await?);
    if let Err(e) = service.voter.wait_for_leader(ELECTION_TIMEOUT).await {
        if config.members.len() <= 1 {
            return Err(e.into());
        }
        // Having no leader isn't fatal, because the other voters may return at any time. Until then
        // this server takes part in elections, and tells clients that there is no leader.
        tracing::warn!("no leader yet: too few other voters are in reach");
        return Ok(());
    }
    if !service.voter.is_elected() {
        // Another voter leads and owns the bucket. This one takes over when it is elected.
        return Ok(());
    }
    match service.objects.take_bucket_and_format(true).await {
        // This voter lost the leadership while it was taking the bucket. That is no error: the new
        // leader does that work.
        Err(MetaError::Voter(VoterError::Raft(e))) if !service.voter.is_elected() => {
            tracing::info!(error = e, "another voter leads");
            Ok(())
        }
        attached => attached,
    }
}

fn record_conditions(service: &Service, conditions: Conditions) {
    let _ = service.objects.s3_conditions.set(conditions);
    for lack in service.objects.s3_feature_warnings() {
        tracing::warn!("{lack}");
    }
}

impl Service {
    /// Creates this metadata shard's Raft group if the group doesn't exist yet. Returns `true` if
    /// the group is new.
    async fn bootstrap_raft_group(&self) -> Result<bool, MetaError> {
        Ok(self.voter.bootstrap_raft_group(&self.config.voter()).await?)
    }

    async fn probe_until_usable(&self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            match probe_s3(self).await {
                Ok(conditions) => {
                    self.objects.s3_health.record_reply();
                    return record_conditions(self, conditions);
                }
                Err(error) => {
                    tracing::error!(%error, "S3 is not usable yet; trying again");
                    // Records the error, so that `ebb status` shows it.
                    self.objects.s3_health.record_failure(&error.to_string());
                }
            }
            let _ = stop.run_until_cancelled(tokio::time::sleep(Duration::from_secs(1))).await;
        }
    }
}

async fn probe_s3(service: &Service) -> Result<Conditions, MetaError> {
    let timeout = Duration::from_secs(service.config.s3_start_timeout_s);
    let who = format!("server-{}-{}", service.config.node_id, service.config.shard);
    let begun = Instant::now();
    let mut pause = Duration::from_millis(100);
    loop {
        // The first check has a timeout, so that an S3 server that accepts connections but never
        // replies counts as unavailable. The probe after it has none: it sends many requests, which
        // take long on a slow server.
        let left = timeout.saturating_sub(begun.elapsed());
        let error = match ebb_rpc::awake::timeout(left, service.objects.bucket.check()).await {
            // A read-only cluster skips the probe. Only writes need conditional requests; a read
            // checks the etag of its reply instead.
            Ok(Ok(())) if service.config.bucket.read_only => return Ok(Conditions::default()),
            Ok(Ok(())) => match ebb_bucket::probe::probe(&service.objects.bucket, &who).await {
                Ok(conditions) => return Ok(conditions),
                Err(e) if matches!(e.kind, ErrorKind::Denied | ErrorKind::Invalid) => {
                    return Err(MetaError::from_probe_error(&e, &service.config.bucket));
                }
                Err(e) => e,
            },
            Ok(Err(e)) => e,
            Err(_) => {
                let why = "it accepts connections but sends no answer";
                let op = ebb_bucket::Operation::List;
                return Err(s3_down_error(
                    &service.config,
                    &S3Error::new(ErrorKind::Timeout, op, "", why),
                ));
            }
        };
        if let Some(fatal) = MetaError::from_fatal_s3_error(&error, &service.config.bucket) {
            return Err(fatal);
        }
        if begun.elapsed() + pause > timeout {
            return Err(s3_down_error(&service.config, &error));
        }
        tracing::warn!(%error, "S3 is not available yet; trying again");
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_secs(5));
    }
}

fn lock_data_dir(dir: &Path) -> Result<Flock<File>, MetaError> {
    let path = dir.join("lock");
    let file = File::create(&path).map_err(|e| MetaError::io(&path, e))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock)
        .map_err(|_| MetaError::Locked(dir.to_owned()))
}

/// Writes the server's address to the ready file, by a rename, so that readers see all or nothing.
fn write_ready_file(
    config: &MetaConfig,
    address: &str,
    monitor: &Monitor,
) -> Result<(), MetaError> {
    let Some(path) = &config.ready_file else { return Ok(()) };
    let (metrics, pid) = (monitor.address(), std::process::id());
    let text =
        serde_json::json!({ "address": address, "metrics": metrics, "pid": pid }).to_string();
    let temporary = path.with_extension("tmp");
    std::fs::write(&temporary, text).map_err(|e| MetaError::io(&temporary, e))?;
    std::fs::rename(&temporary, path).map_err(|e| MetaError::io(path, e))
}
