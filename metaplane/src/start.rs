//! Starts, runs and stops a metadata server process.
//!
//! The order: lock the directory, check its versions, bind the port, start Raft (from here on
//! voters communicate), create the Raft group if it is new, and probe S3. Then the leader takes
//! ownership of the bucket and formats the state. Then clients are served and the ready file is
//! written. A server that restarts in or joins an existing Raft group of several voters is ready
//! without waiting for S3. So is a server that is elected in a formatted cluster while it probes.
//! The sole voter of a cluster that is awake waits only while S3 works (R266).
//! Each failure has a text that says what to do ([`MetaError`]).
//!
//! **R211** The numbers of groups and of shards are fixed when the cluster is formatted. A server
//! whose configuration has others doesn't start. Each pool but the first has at most 256 groups
//! (ADR 0013). *Prevents*: An operator raises `pg_count`, and it is ignored.

use crate::admin::AdminServices;
use crate::background::BackgroundRuntime;
use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::bucket::fair_queue::S3RequestFairQueue;
use crate::bucket::owner::s3_down_error;
use crate::clients::ClientServices;
use crate::cluster::ClusterServices;
use crate::cluster::faults::NetworkFaults;
use crate::config::MetaConfig;
use crate::error::MetaError;
use crate::flush::Flusher;
use crate::metrics::ServerMetrics;
use crate::nodes::DataNodeManager;
use crate::peers::ShardLeaderClients;
use crate::prefetch::Prefetcher;
use crate::server::RpcHandler;
use crate::service::MetadataShardService;
use crate::users::UserServices;
use crate::{data_dir, numbering};
use ebb_bucket::{Bucket, BucketPinger, ErrorKind, HttpClient, S3Capabilities, S3Error};
use ebb_dataplane_protocol::ClusterId;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::header::METADATA_SERVER_BODY_BYTES_MAX;
use ebb_http::metrics::MetricsServer;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::shards::ShardIdentity;
use ebb_rpc::CallerIdentity;
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use ebb_rpc::host::Listener;
use ebb_voter::raft::disk::{Disk, HostDisk};
use ebb_voter::raft::environment::{RaftTuning, VoterEnvironment};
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
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// How long the stopping server waits for its loops, and for requests in progress, to end.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between two checks whether a new metadata shard's state machine has been initialized.
const SHARD_INIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Pause between two checks whether a server must serve although it still probes S3.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a starting server waits for a Raft leader. A sole voter elects itself well within this
/// time.
const STARTUP_LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// A sole voter that restarts stops waiting for a bucket that has been silent for this long.
const RESTART_BUCKET_SILENCE_MAX: Duration = Duration::from_secs(3);
/// It waits this long for a bucket that answers, but slowly.
const RESTART_BUCKET_WAIT_MAX: Duration = Duration::from_secs(15);

/// A future on the heap. An async function's code is compiled in the crate that polls it. Boxing
/// the server's future in this crate has its code compiled once, and not again in every program and
/// test that runs a server.
type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// What a metadata server takes from its machine, besides the network ([`ebb_rpc::host`]). The
/// simulator supplies its own.
pub struct MetaEnvironment {
    pub cluster_key: ClusterKey,
    /// The file system that has the configuration's `dir`.
    pub disk: Arc<dyn Disk>,
    pub raft_tuning: RaftTuning,
    /// Carries the requests to S3. `None`: HTTP, as the configuration and the machine say.
    pub s3_http_client: Option<HttpClient>,
    /// Runs the work that normally no client waits for.
    pub background_runtime: Handle,
}

/// Runs a metadata server until `shutdown` completes.
pub fn run_metadata_server(
    config: MetaConfig,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Pin<Box<dyn Future<Output = Result<(), MetaError>> + Send>> {
    boxed_server_future(config, Box::pin(shutdown))
}

fn boxed_server_future(
    config: MetaConfig,
    shutdown: BoxedFuture<()>,
) -> BoxedFuture<Result<(), MetaError>> {
    Box::pin(run_on_this_machine(config, shutdown))
}

/// Like [`run_metadata_server`], in another environment. The configuration must have `cluster` and
/// `clients_max`. Its `key_file` isn't read, and its `dir` isn't locked.
pub fn run_metadata_server_in(
    environment: MetaEnvironment,
    config: MetaConfig,
    shutdown: BoxedFuture<()>,
) -> BoxedFuture<Result<(), MetaError>> {
    Box::pin(run_server_until_shutdown(environment, config, shutdown))
}

async fn run_on_this_machine(
    mut config: MetaConfig,
    shutdown: BoxedFuture<()>,
) -> Result<(), MetaError> {
    config.validate()?;
    let open_files = ebb_rpc::limits::open_files_for_connections();
    config.fit_clients_max(ebb_http::metrics::usable_memory_bytes(), open_files);
    let cluster_key = config.read_cluster_key()?;
    // The versions are checked again under the lock. But taking the lock changes a file already.
    data_dir::check_versions(&HostDisk, &config.dir)?;
    std::fs::create_dir_all(&config.dir).map_err(|e| MetaError::io(&config.dir, e))?;
    let _lock = lock_data_dir(&config.dir)?;
    let background_runtime = BackgroundRuntime::start().map_err(MetaError::Threads)?;
    let environment = MetaEnvironment {
        cluster_key,
        disk: Arc::new(HostDisk),
        raft_tuning: RaftTuning::default(),
        s3_http_client: None,
        background_runtime: background_runtime.handle.clone(),
    };
    run_metadata_server_in(environment, config, shutdown).await
}

async fn run_server_until_shutdown(
    environment: MetaEnvironment,
    mut config: MetaConfig,
    shutdown: BoxedFuture<()>,
) -> Result<(), MetaError> {
    data_dir::check_versions(&*environment.disk, &config.dir)?;
    let cluster_id = config.cluster_id()?;
    let rpc_identity = CallerIdentity {
        cluster: cluster_id,
        ..CallerIdentity::new(environment.cluster_key.clone(), CallerRole::Meta)
    };
    // Choosing the voter id queries the other servers, and must happen before this server binds its
    // port. A query to an unbound port fails at once. A bound port that isn't served yet would make
    // servers that start together wait for each other.
    numbering::choose_voter_id(&mut config, &rpc_identity, &*environment.disk).await?;
    let listener = ebb_rpc::host::current()
        .bind(&config.listen)
        .await
        .map_err(|source| MetaError::Listen { address: config.listen.clone(), source })?;
    let local = listener.local_address().map_err(|e| MetaError::io(&config.dir, e))?;
    let advertised_address = config.advertise.clone().unwrap_or_else(|| local.to_string());
    let monitor = MetricsServer::start("meta", config.metrics).await?;

    let bucket =
        Bucket::connect_through(config.bucket.clone(), environment.s3_http_client.clone()).await;
    let rpc_counters = Arc::new(ebb_rpc::server::RpcServerCounters::default());
    let mut servers: Vec<String> = config.members.values().cloned().collect();
    if servers.is_empty() {
        servers.clone_from(&config.servers);
    }
    if servers.is_empty() {
        servers.push(advertised_address.clone());
    }
    let fair_queue =
        S3RequestFairQueue::new(config.bucket.concurrency, config.client_connections_max());
    let shared = ProcessResources {
        cluster_id,
        environment,
        rpc_identity,
        advertised_address,
        meta_addresses: servers,
        bucket_pinger: Arc::new(BucketPinger::new(&bucket)),
        network_faults: Arc::default(),
        bucket,
        fair_queue,
        rpc_counters,
    };
    let mut shards: Vec<Arc<MetadataShardService>> = Vec::new();
    for shard in 0..config.shards {
        let is_early = shards.first().is_some_and(|first| first.voter.identity.has_early_log());
        shards.push(Arc::new(shared.start_shard_service(config.for_shard(shard), is_early).await?));
    }
    serve_shards(shards, listener, monitor, &shared, shutdown).await
}

/// The state that the services of all metadata shards of a process share.
struct ProcessResources {
    cluster_id: ClusterId,
    environment: MetaEnvironment,
    rpc_identity: CallerIdentity,
    /// The host:port at which other processes reach this server.
    advertised_address: String,
    /// The addresses of all metadata servers, as known at the start.
    meta_addresses: Vec<String>,
    bucket: Bucket,
    bucket_pinger: Arc<BucketPinger>,
    network_faults: Arc<Mutex<NetworkFaults>>,
    fair_queue: Arc<S3RequestFairQueue>,
    rpc_counters: Arc<ebb_rpc::server::RpcServerCounters>,
}

impl ProcessResources {
    /// With this identity a call goes to the given metadata shard of another server.
    fn identity_for_shard(&self, shard: u8) -> CallerIdentity {
        CallerIdentity { connection_index: u32::from(shard), ..self.rpc_identity.clone() }
    }

    /// Starts the voter of a metadata shard, and the service around it.
    async fn start_shard_service(
        &self,
        config: MetaConfig,
        is_cluster_early: bool,
    ) -> Result<MetadataShardService, MetaError> {
        let shard = ShardIdentity { index: config.shard, shard_count: config.shards };
        let identity = self.identity_for_shard(shard.index);
        let MetaEnvironment { cluster_key, disk, raft_tuning, background_runtime, .. } =
            &self.environment;
        disk.create_dirs(&config.dir).map_err(|e| MetaError::io(&config.dir, e))?;
        let voter = Voter::start(
            &config.voter_config(),
            &self.advertised_address,
            VoterEnvironment {
                disk: Arc::clone(disk),
                raft_tuning: raft_tuning.clone(),
                is_cluster_early,
                ..VoterEnvironment::production(identity.clone())
            },
        )
        .await?;
        voter.leases().set_leases_max(config.leases_per_shard_max());
        let base = Arc::new(ShardContext {
            config,
            cluster_id: self.cluster_id,
            shard,
            shard_leader_clients: ShardLeaderClients::new(
                shard,
                &self.meta_addresses,
                &self.rpc_identity,
            ),
            cluster_key: cluster_key.clone(),
            voter,
            background_runtime: background_runtime.clone(),
            disk: Arc::clone(disk),
            disk_space: Default::default(),
            loop_wakeups: Default::default(),
            event_counters: Default::default(),
            session_contacts: Default::default(),
            decoded_map: Default::default(),
            decoded_user_table: Default::default(),
        });
        let fair_queue = Arc::clone(&self.fair_queue);
        let bucket_manager =
            Arc::new(BucketManager::new(Arc::clone(&base), self.bucket.clone(), fair_queue));
        let nodes = Arc::new(DataNodeManager::new(Arc::clone(&base), self.rpc_identity.clone()));
        let flusher = Arc::new(Flusher::new(
            Arc::clone(&base),
            Arc::clone(&bucket_manager),
            Arc::clone(&nodes),
        ));
        let prefetcher = Arc::new(Prefetcher::new(&base, &bucket_manager, &nodes));
        let clients = ClientServices::new(&base, &bucket_manager, &flusher, &prefetcher);
        let users = UserServices::new(&base, &bucket_manager, &nodes, &clients);
        let cluster = ClusterServices::new(
            &base,
            &bucket_manager.first_bucket,
            &nodes,
            &clients.sessions,
            &self.bucket_pinger,
            &self.network_faults,
            identity,
        );
        let admin = AdminServices::new(
            &base,
            &bucket_manager,
            &nodes,
            &flusher,
            &prefetcher,
            &clients,
            &users,
        );
        Ok(MetadataShardService {
            shard_context: base,
            bucket_manager,
            nodes,
            flusher,
            prefetcher,
            clients,
            users,
            cluster,
            admin,
            rpc_counters: Arc::clone(&self.rpc_counters),
            command_permits: tokio::sync::Semaphore::new(
                crate::server::CLIENT_COMMANDS_IN_FLIGHT_MAX,
            ),
            term_open_to_heartbeats: Default::default(),
            compensated_leader_stall_time: Default::default(),
            controller_warnings: Default::default(),
            running_cross_shard_renames: Default::default(),
        })
    }
}

/// Runs the services of all metadata shards of this process, from their start until `shutdown` or a
/// failure.
async fn serve_shards(
    shards: Vec<Arc<MetadataShardService>>,
    listener: Box<dyn Listener>,
    monitor: MetricsServer,
    shared: &ProcessResources,
    shutdown: BoxedFuture<()>,
) -> Result<(), MetaError> {
    let service = &shards[0];
    let (cluster, address) = (shared.cluster_id, &shared.advertised_address);
    let stop = CancellationToken::new();
    for service in &shards {
        service
            .background_runtime
            .spawn(Arc::clone(&service.shard_context).watch_disk_space(stop.clone()));
    }
    // The port opens now, because voters need it to elect a leader. It serves nothing else yet.
    let ready = Arc::new(AtomicBool::new(false));
    let handler = Arc::new(RpcHandler::new(shards.clone(), Arc::clone(&ready)));
    let serving = tokio::spawn(ebb_rpc::server::serve(
        listener,
        shared.environment.cluster_key.clone(),
        cluster,
        METADATA_SERVER_BODY_BYTES_MAX,
        handler,
        Arc::clone(&shared.rpc_counters),
        stop.clone(),
    ));
    for service in shards.iter().filter(|s| !s.config.servers.is_empty()) {
        let identity = shared.identity_for_shard(service.shard.index);
        let leader = ebb_rpc::LeaderClient::new(shared.meta_addresses.clone(), identity);
        let joining = numbering::join_raft_group(leader, service.config.node_id, address.clone());
        tokio::spawn(stop.clone().run_until_cancelled_owned(joining));
    }
    let identity = shared.identity_for_shard(service.shard.index);
    let leader = ebb_rpc::LeaderClient::new(shared.meta_addresses.clone(), identity);
    let handovers = shards.iter().map(|s| Arc::clone(&s.cluster.handover)).collect();
    let network_watch = Arc::clone(&service.cluster.network).run(handovers, leader);
    tokio::spawn(stop.clone().run_until_cancelled_owned(network_watch));
    let ending = CancellationToken::new();
    let told = ending.clone();
    let asked = tokio::spawn(async move {
        shutdown.await;
        told.cancel();
    });
    let mut unsupported_version =
        select_all(shards.iter().map(|s| Box::pin(s.voter.wait_for_unsupported_version())));
    let began = tokio::select! {
        () = ending.cancelled() => Ok(None),
        (error, ..) = &mut unsupported_version => Err(error.into()),
        attached = start_all_shards(&shards, &stop) => attached.map(Some),
    };
    let result = match began {
        Ok(Some(are_new)) => {
            let (refusals, mut refusal) = tokio::sync::mpsc::channel(1);
            let lead = |s: &Arc<MetadataShardService>| {
                tokio::spawn(crate::leader::run(Arc::clone(s), stop.clone(), refusals.clone()))
            };
            let leading: Vec<_> = shards.iter().map(lead).collect();
            ready.store(true, Ordering::Release);
            // In a new cluster, the server reports that it is ready only when all metadata shards
            // are formatted, because callers will use all of them.
            let refused = match are_new {
                true => tokio::select! {
                    biased;
                    () = ending.cancelled() => None,
                    () = wait_for_other_shards_to_initialize(&shards) => None,
                    error = refusal.recv() => error,
                },
                false => None,
            };
            monitor.set_metrics_source(ServerMetrics::new(
                &shards,
                &shared.meta_addresses,
                &shared.rpc_identity,
            ));
            let written =
                refused.map_or_else(|| write_ready_file(&service.config, address, &monitor), Err);
            let ended = if written.is_ok() {
                tracing::info!(address, cluster = %cluster, "the metadata server serves");
                let failed =
                    select_all(shards.iter().map(|s| Box::pin(s.voter.wait_for_fatal_error())));
                tokio::select! {
                    () = ending.cancelled() => {
                        tracing::info!("stopping");
                        // Transfers each leadership to another voter, so that the Raft groups
                        // needn't wait for an election timeout.
                        join_all(shards.iter().map(|s| s.cluster.handover.hand_over_before_stop())).await;
                        Ok(())
                    }
                    (why, ..) = failed => Err(MetaError::Failed(why)),
                    Some(error) = refusal.recv() => Err(error),
                    (error, ..) = &mut unsupported_version => Err(error.into()),
                }
            } else {
                written
            };
            stop.cancel();
            // Wait briefly for the leader's background loops, which end at their next await. The
            // next leader resumes their unfinished work.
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
    shards: &[Arc<MetadataShardService>],
    stop: &CancellationToken,
) -> Result<bool, MetaError> {
    shards[0].check_fixed_settings()?;
    let bootstraps = shards.iter().skip(1).map(|s| s.bootstrap_raft_group());
    let (begun, bootstraps) =
        tokio::join!(start_first_shard(shards, stop.clone()), join_all(bootstraps));
    begun?;
    // Check again: the state may have been behind the Raft log.
    shards[0].check_fixed_settings()?;
    let are_new = bootstraps.into_iter().collect::<Result<Vec<bool>, _>>()?.contains(&true);
    for service in &shards[1..] {
        match shards[0].bucket_manager.first_bucket.capabilities.get() {
            Some(known) => service.set_s3_capabilities(*known),
            None => {
                let (service, stop) = (Arc::clone(service), stop.clone());
                tokio::spawn(async move { service.probe_s3_until_usable(stop).await });
            }
        }
    }
    Ok(are_new)
}

/// Waits until the state machines of all metadata shards after the first have been initialized, by
/// whichever server leads them. Shards that this server only joins later, not as an initial voter,
/// are skipped.
async fn wait_for_other_shards_to_initialize(shards: &[Arc<MetadataShardService>]) {
    for service in shards[1..].iter().filter(|s| !s.config.join) {
        while !matches!(service.voter.read_local_state(|r| r.is_formatted()), Ok(Ok(true))) {
            tokio::time::sleep(SHARD_INIT_POLL_INTERVAL).await;
        }
    }
}

/// Starts the first metadata shard: creates its Raft group if necessary, probes S3, and waits for a
/// leader. If this server is the leader, it takes ownership of the bucket.
///
/// A server that restarts in or joins an existing group of several voters returns at once, and
/// probes S3 in the background.
async fn start_first_shard(
    shards: &[Arc<MetadataShardService>],
    stop: CancellationToken,
) -> Result<(), MetaError> {
    let service = &shards[0];
    let config = &service.config;
    let is_new = service.bootstrap_raft_group().await?;
    // On a cluster's first start, the bucket may be misconfigured. So the server probes S3 before
    // it goes on, and exits if that fails. An initialized state machine shows that the cluster has
    // run before.
    let has_served = matches!(service.voter.read_local_state(|r| r.is_formatted()), Ok(Ok(true)));
    let is_first_start = !config.servers.is_empty() && !config.join && !has_served;
    // Voters that were added later aren't in the configuration.
    let voter_count = service.voter.membership_index_and_voter_addresses().1.len();
    let has_other_voters = config.join || config.members.len() > 1 || voter_count > 1;
    if has_other_voters && !is_new && !is_first_start {
        // The other voters of an existing Raft group need this server's vote even if S3 is
        // unavailable. So S3 is probed in the background, and the leader takes ownership of the
        // bucket when S3 replies.
        let service = Arc::clone(service);
        tokio::spawn(async move { service.probe_s3_until_usable(stop).await });
        return Ok(());
    }
    if !has_other_voters && !is_new && is_sole_voter_awake(service).await? {
        return restart_sole_voter(service, stop).await;
    }
    let prober = Arc::clone(service);
    let mut probe = Box::pin(async move {
        let capabilities = probe_s3_capabilities_with_retries(&prober).await?;
        record_s3_capabilities(&prober, capabilities);
        Ok::<(), MetaError>(())
    });
    tokio::select! {
        biased;
        probed = &mut probe => probed?,
        () = wait_until_elected_in_formatted_cluster(shards) => {
            // Clients wait for this server now, and the probe may take minutes.
            let service = Arc::clone(service);
            tokio::spawn(async move {
                if probe.await.is_err() {
                    service.probe_s3_until_usable(stop).await;
                }
            });
            return Ok(());
        }
    }
    if let Err(e) = service.voter.wait_for_leader(STARTUP_LEADER_WAIT_TIMEOUT).await {
        if config.members.len() <= 1 {
            return Err(e.into());
        }
        // Having no leader isn't fatal, because the other voters may return at any time. Until then
        // this server takes part in elections, and tells clients that there is no leader.
        tracing::warn!("no leader yet: too few other voters are in reach");
        return Ok(());
    }
    if !service.voter.is_elected() {
        // Another server is the Raft leader, and takes ownership of the S3 bucket for the cluster.
        // This server does so only if it is elected later.
        return Ok(());
    }
    match service.bucket_manager.acquire_bucket_and_format_shard(true).await {
        // This server has lost the leadership, or only its majority. That is no error, because the
        // next leader that has a majority does the same work.
        Err(MetaError::Voter(VoterError::Raft(e))) if !service.voter.is_only_voter() => {
            tracing::info!(error = e, "the bucket is left to the next leader");
            Ok(())
        }
        attached => attached,
    }
}

/// Waits until the sole voter has elected itself, because its state may lag behind its log.
async fn is_sole_voter_awake(service: &MetadataShardService) -> Result<bool, MetaError> {
    let begun = Instant::now();
    loop {
        match service.bucket_manager.is_cluster_awake().await {
            Err(MetaError::Voter(_)) if begun.elapsed() < STARTUP_LEADER_WAIT_TIMEOUT => {
                tokio::time::sleep(SHARD_INIT_POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Confirms that the cluster still owns its bucket. If another one has taken it, logs the loss and
/// fails. If the bucket fails, this is left to the leader's loop, as after an election (R266). So
/// it is if the log has the loss: users must still be able to copy their dirty files out.
async fn restart_sole_voter(
    service: &Arc<MetadataShardService>,
    stop: CancellationToken,
) -> Result<(), MetaError> {
    let prober = Arc::clone(service);
    let probe = tokio::spawn(async move { prober.probe_s3_until_usable(stop).await });
    if service.bucket_manager.load_bucket_loss() {
        return Ok(());
    }
    let bucket = &service.bucket_manager.first_bucket;
    let acquire = async {
        let _ = probe.await;
        service.bucket_manager.acquire_bucket_and_format_shard(true).await
    };
    tokio::select! {
        biased;
        acquired = acquire => match acquired {
            Err(error) if error.is_failure_of_store() => {}
            Err(error @ (MetaError::Owned { .. } | MetaError::OtherCluster { .. })) => {
                service.bucket_manager.record_bucket_loss(true).await;
                return Err(error);
            }
            acquired => return acquired,
        },
        () = wait_until_bucket_fails_or_is_slow(bucket) => {}
    }
    let bucket = bucket.config().url();
    tracing::warn!(bucket, "serving without S3: no bucket changes until this one names its owner");
    Ok(())
}

async fn wait_until_bucket_fails_or_is_slow(bucket: &Bucket) {
    let (breaker, begun) = (bucket.breaker(), Instant::now());
    while breaker.last_error_with_age_ms().is_none() && begun.elapsed() < RESTART_BUCKET_WAIT_MAX {
        tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
        let limit = RESTART_BUCKET_SILENCE_MAX;
        if begun.elapsed() >= limit && !breaker.has_answered_within(limit) {
            let (url, seconds) = (bucket.config().url(), limit.as_secs());
            breaker.record_timeout(&format!("{url} has served no request for {seconds} s"));
        }
    }
}

/// Waits until this server leads a metadata shard that another server has formatted.
async fn wait_until_elected_in_formatted_cluster(shards: &[Arc<MetadataShardService>]) {
    let must_serve = |s: &Arc<MetadataShardService>| {
        s.voter.is_elected()
            && matches!(s.voter.read_local_state(|r| r.is_formatted()), Ok(Ok(true)))
    };
    // A sole server gets here only if its cluster is new or asleep, and then it needs the bucket.
    while shards[0].config.members.len() <= 1 || !shards.iter().any(must_serve) {
        tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
    }
}

fn record_s3_capabilities(service: &MetadataShardService, capabilities: S3Capabilities) {
    service.set_s3_capabilities(capabilities);
    for lack in service.bucket_manager.first_bucket.capability_warnings() {
        tracing::warn!("{lack}");
    }
}

impl MetadataShardService {
    /// Stores the result of the probe, without which a leader can't write to the bucket.
    fn set_s3_capabilities(&self, capabilities: S3Capabilities) {
        let _ = self.bucket_manager.first_bucket.capabilities.set(capabilities);
        self.cluster.handover.update_readiness_to_lead();
    }

    /// Creates this metadata shard's Raft group if the group doesn't exist yet. Returns `true` if
    /// the group is new.
    async fn bootstrap_raft_group(&self) -> Result<bool, MetaError> {
        Ok(self.voter.bootstrap_raft_group(&self.config.voter_config()).await?)
    }

    /// Fails if the configuration has another number of placement groups or metadata shards than
    /// the cluster was made with (R211).
    fn check_fixed_settings(&self) -> Result<(), MetaError> {
        let read = self.voter.read_local_state(|r| -> FsResult<_> {
            Ok((r.map_without_pgs()?.default_pool_size, r.shard()?.shard_count))
        });
        // A state that isn't formatted yet has no groups.
        let Ok(Ok((pg_count @ 1.., shard_count))) = read else { return Ok(()) };
        let (setting, made_with) = if self.config.pg_count.is_some_and(|n| n != pg_count) {
            ("pg_count", pg_count)
        } else if self.config.shards != shard_count {
            ("shards", shard_count.into())
        } else {
            return Ok(());
        };
        Err(MetaError::Config(format!(
            "the cluster was made with {setting} = {made_with}: the number can change only after \
             `ebb down`, with empty directories"
        )))
    }

    async fn probe_s3_until_usable(&self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            match probe_s3_capabilities_with_retries(self).await {
                Ok(capabilities) => {
                    return record_s3_capabilities(self, capabilities);
                }
                Err(error) => {
                    tracing::error!(%error, "S3 is not usable yet; trying again");
                    // Records the error, so that `ebb status` shows it.
                    self.bucket_manager.first_bucket.breaker().record_failure(&error.to_string());
                }
            }
            let _ = stop.run_until_cancelled(tokio::time::sleep(Duration::from_secs(1))).await;
        }
    }
}

async fn probe_s3_capabilities_with_retries(
    service: &MetadataShardService,
) -> Result<S3Capabilities, MetaError> {
    let (config, bucket) = (&service.config, &service.bucket_manager.first_bucket);
    let timeout = Duration::from_secs(config.s3_start_timeout_s);
    let who = format!("server-{}-{}", config.node_id, config.shard);
    let begun = Instant::now();
    let mut pause = Duration::from_millis(100);
    loop {
        // `check_access` has a timeout, so that an S3 server that accepts connections but never
        // replies counts as unavailable. The test of S3's capabilities that follows may take
        // minutes: it sends many requests, which take long on a slow server.
        let left = timeout.saturating_sub(begun.elapsed());
        let error = match ebb_rpc::awake::timeout_excluding_stalls(left, bucket.check_access())
            .await
        {
            // A read-only cluster doesn't test whether S3 supports conditional requests. Only
            // writes need them; a read checks the etag in S3's reply instead.
            Ok(Ok(())) if config.bucket.read_only => return Ok(S3Capabilities::default()),
            Ok(Ok(())) => match ebb_bucket::probe::probe_s3_capabilities(bucket, &who).await {
                Ok(capabilities) => return Ok(capabilities),
                Err(e) if matches!(e.kind, ErrorKind::Denied | ErrorKind::Invalid) => {
                    return Err(MetaError::from_probe_error(&e, &config.bucket));
                }
                Err(e) => e,
            },
            Ok(Err(e)) => e,
            Err(_) => {
                let why = "it accepts connections but sends no answer";
                let op = ebb_bucket::Operation::List;
                return Err(s3_down_error(config, &S3Error::new(ErrorKind::Timeout, op, "", why)));
            }
        };
        if let Some(fatal) = MetaError::from_fatal_s3_error(&error, &config.bucket) {
            return Err(fatal);
        }
        if begun.elapsed() + pause > timeout {
            return Err(s3_down_error(config, &error));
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

/// Announces that the server is ready, by writing its addresses and process id to the file
/// `ready_file` of the configuration. The file is renamed into place, so readers never see a
/// partial file.
fn write_ready_file(
    config: &MetaConfig,
    address: &str,
    monitor: &MetricsServer,
) -> Result<(), MetaError> {
    let Some(path) = &config.ready_file else { return Ok(()) };
    let (metrics, pid) = (monitor.address(), std::process::id());
    let text =
        serde_json::json!({ "address": address, "metrics": metrics, "pid": pid }).to_string();
    let temporary = path.with_extension("tmp");
    std::fs::write(&temporary, text).map_err(|e| MetaError::io(&temporary, e))?;
    std::fs::rename(&temporary, path).map_err(|e| MetaError::io(path, e))
}
