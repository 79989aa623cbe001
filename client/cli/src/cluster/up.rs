//! `ebb up`: starts a whole cluster on this machine, or moves a running one to this program.

use super::credentials::{ensure_aws_env_not_for_gateway, warn_if_servers_have_others};
use super::foreground;
use super::local::{check_machine_capacity, is_controller_running};
use super::node_size::{check_new_size, wait_for_new_size};
use super::orderly;
use super::ports::find_free_ports;
use super::roll::{check_cluster_version, roll_to_own_executable};
use crate::mount::commands::{local_mount_points, mount_detached, prepare_mount_point};
use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::target::{GlobalOptions, maybe_empty_path_parser};
use ebb_cli::{find, output};
use ebb_controller::capacity::{DEFAULT_NODE_BYTES_MIN, default_node_bytes};
use ebb_controller::layout::{ClusterConfig, ClusterDir, ClusterIdHex, medium_of_node_name};
use ebb_controller::run::{fetch_cluster_status, send_admin_call};
use ebb_controller::tuning::ClusterTuning;
use ebb_controller::voters::{LocalVoters, process_name};
use ebb_controller::{ControllerError, process, program};
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::{ClusterId, StorageMedium};
use ebb_metaplane_protocol::admin::UNCONFIRMED_SHUTDOWN_TIMEOUT;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use ebb_rpc::awake::Instant;
use ebb_rpc::{CallerIdentity, MetaClient, RpcError};
use ebb_values::parse_bytes;
use nix::sys::statvfs::{FsFlags, statvfs};
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// Timeout for the start of a cluster. Formatting the devices takes most of it.
pub(super) const CLUSTER_START_TIMEOUT: Duration = Duration::from_secs(180);
/// How long `ebb up` waits for the nodes of the previous release to register again.
const NODE_RETURN_WAIT_MAX: Duration = Duration::from_secs(20);
/// How long `ebb up` waits for the end of an orderly shutdown, before it starts the cluster again.
const ORDERLY_SHUTDOWN_WAIT_MAX: Duration = Duration::from_secs(30);
pub(super) const CLUSTER_START_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum size in bytes of a data node's device: enough for the node's journal and checkpoints,
/// and for some data.
const NODE_CAPACITY_BYTES_MIN: u64 = 256 << 20;

/// The command-line arguments of `ebb up`.
#[derive(Args, Debug)]
pub(crate) struct UpArgs {
    /// s3://BUCKET[/PREFIX], gs://… or az://ACCOUNT/…; default: embedded S3
    #[arg(long, value_name = "S3-URL")]
    pub bucket: Option<String>,
    /// The bucket's S3 server; default: AWS_ENDPOINT_URL, else AWS
    #[arg(long, alias = "endpoint", value_name = "URL", requires = "bucket")]
    pub s3_endpoint: Option<String>,
    /// Data node count; default: automatic
    #[arg(long, value_name = "N")]
    pub nodes: Option<u32>,
    /// Metadata server count (3 survive one failure); default: 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64))]
    pub meta: Option<u8>,
    /// Copies of each unflushed write; default: 1, on several machines 2
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=8))]
    pub replicas: Option<u8>,
    /// Space of each data node; default: a tenth of the disk, 2 to 64GiB
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub size: Option<u64>,
    /// Listen address (PORT: metadata server's); default: 127.0.0.1
    #[arg(long, value_name = "HOST[:PORT]")]
    pub address: Option<String>,
    /// File with more settings: see docs/run/CONFIG.md
    #[arg(long, value_name = "FILE", value_parser = ebb_cli::target::path_parser())]
    pub config: Option<PathBuf>,
    /// Also mount the file system on this directory
    #[arg(long, value_name = "DIR", value_parser = ebb_cli::target::path_parser())]
    pub mount: Option<PathBuf>,
    /// Run in the background; return once it is ready
    #[arg(long)]
    pub detach: bool,
    /// With --mount, as the last option: run COMMAND, upload, and stop
    #[arg(long, num_args = 1.., allow_hyphen_values = true, value_name = "COMMAND")]
    #[arg(requires = "mount", conflicts_with = "detach")]
    pub run: Vec<OsString>,
    /// Take the bucket of a cluster that is gone; its unflushed data is lost
    #[arg(long)]
    pub steal_bucket: bool,
    /// Take the bucket's users even if this cluster's key hasn't signed them
    #[arg(long, hide = true)]
    pub trust_users: bool,
    #[command(flatten)]
    pub bucket_options: crate::cluster::bucket_options::BucketOptions,
    /// Hides the global option of this name from the help, because `ebb up` refuses it.
    #[arg(long, hide = true, global = true, env = "EBB_CLUSTER")]
    cluster: Option<String>,
    /// Hides the global option `--key-file` from the help, because `ebb up` refuses it.
    #[arg(long, hide = true, global = true, env = "EBB_KEY_FILE", value_parser = maybe_empty_path_parser())]
    key_file: Option<PathBuf>,
    /// Hides the global option `--token-file` from the help, because `ebb up` refuses it.
    #[arg(long, hide = true, global = true, env = "EBB_TOKEN_FILE", value_parser = maybe_empty_path_parser())]
    token_file: Option<PathBuf>,
}

/// Runs the command `ebb up`: starts the local cluster, or attaches to it if it is already running.
pub(crate) async fn up_command(cli: &GlobalOptions, args: &UpArgs) -> Result<(), CliError> {
    // Refuse the options that name another cluster or credential. With them, `--mount` would mount
    // that other cluster, and Ctrl-C would shut it down.
    if cli.cluster.is_some()
        || cli.key_file.is_some()
        || ebb_cli::find::read_user_token(cli)?.is_some()
    {
        return Err(CliError::usage(
            "`ebb up` starts the cluster in --dir, with a key of its own: leave out --cluster, --key-file and --token-file, and unset EBB_CLUSTER, EBB_KEY_FILE, EBB_TOKEN and EBB_TOKEN_FILE",
        ));
    }
    if args.nodes == Some(0) {
        return Err(CliError::usage(
            "a cluster starts with at least one data node: use --nodes 1 or more; later `ebb scale 0` stops them",
        ));
    }
    if args.size.is_some_and(|size| size < NODE_CAPACITY_BYTES_MIN) {
        return Err(CliError::usage(format!(
            "--size must be at least {}",
            output::format_bytes(NODE_CAPACITY_BYTES_MIN)
        )));
    }
    if let Some(dir) = args.mount.as_ref().filter(|_| !args.run.is_empty()) {
        return foreground::run_command_in_cluster(cli, args, dir).await;
    }
    let cluster_dir = find::local_cluster_dir(cli)?;
    let new_mount = match &args.mount {
        Some(dir) if is_mount_of_running_cluster(cli, &cluster_dir, dir).await => None,
        dir => dir.as_ref(),
    };
    if let Some(dir) = new_mount {
        prepare_mount_point(dir)?;
    }
    let has_started = start_cluster(cli, args).await?;
    let mount = match new_mount {
        Some(dir) => Some(mount_detached(cli, dir).await?),
        None => None,
    };
    match args.detach {
        true => Ok(()),
        false => foreground::wait_and_stop(cli, args, has_started, mount).await,
    }
}

/// Starts the cluster unless it runs, and prints a summary. Returns whether it was started.
pub(super) async fn start_cluster(cli: &GlobalOptions, args: &UpArgs) -> Result<bool, CliError> {
    let cluster_dir = find::local_cluster_dir(cli)?;
    wait_for_end_of_orderly_shutdown(&cluster_dir).await?;
    ensure_aws_env_not_for_gateway(args.bucket.as_deref(), &cluster_dir)?;
    check_cluster_version(&cluster_dir)?;
    let (config, is_new) = load_or_create_config(args, &cluster_dir)?;
    if config.read_only && is_new {
        super::read_only::SavedUpgradeState::OF_NEW_CLUSTER.save(&cluster_dir)?;
    }
    warn_if_servers_have_others(&cluster_dir, &config);
    let spinner = output::spinner("starting", cli.json);
    let progress = |what: &str| spinner.set_message(what);
    let rolled =
        roll_to_own_executable(&cluster_dir, config.tuning.nodes_elsewhere, progress).await;
    let has_rolled = rolled.inspect_err(|_| spinner.finish_and_clear())?;
    let mut started = start_controller_if_not_running(&cluster_dir)?;
    let status =
        wait_until_serving(&cluster_dir, &mut started, config.tuning.nodes_elsewhere, progress)
            .await;
    spinner.finish_and_clear();
    let mut status = match status {
        Ok(status) => status,
        Err(e) => {
            if started {
                undo_failed_start(&cluster_dir, is_new).await;
            }
            return Err(e);
        }
    };
    if status.shutting_down && !started {
        return Err(CliError::new(
            "the cluster is shutting down, because an `ebb down` runs: wait for its end, or finish it with `ebb down`. Then run `ebb up`",
        ));
    }
    debug_assert_eq!(config.cluster, cluster_dir.load_config()?.cluster);
    let identity = CallerIdentity::new(cluster_dir.load_cluster_key()?, CallerRole::Controller);
    let meta = MetaClient::new(cluster_dir.load_endpoints()?.meta, identity);
    if let Some(nodes) = args.nodes
        && (nodes != status.desired_nodes || status.sizing.is_some())
    {
        send_admin_call(&meta, AdminCall::SetDesiredNodes { nodes }).await?;
    }
    if args.size.is_some() && wait_for_new_size(&cluster_dir, &config, &meta, cli.json).await? {
        status = wait_until_serving(&cluster_dir, &mut started, false, |_| {}).await?;
    }
    if config.read_only && started {
        super::read_only::warn_if_bucket_is_empty(&config).await?;
    }
    // With `--run`, standard output belongs to the command.
    if args.run.is_empty() {
        print_startup_summary(cli, &cluster_dir, &config, &status, started, has_rolled, args)?;
    }
    Ok(started)
}

async fn wait_for_end_of_orderly_shutdown(cluster_dir: &ClusterDir) -> Result<(), CliError> {
    let deadline = Instant::now() + ORDERLY_SHUTDOWN_WAIT_MAX;
    while orderly::is_under_way(cluster_dir) {
        if Instant::now() > deadline {
            return Err(CliError::new(
                "the cluster is stopping after a signal, and waits for its mounts or its uploads. \
                 Wait, or stop it with `ebb down --keep`. Then run `ebb up`",
            ));
        }
        tokio::time::sleep(CLUSTER_START_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether the cluster runs, and is mounted on `dir`, as it is after the same `ebb up`. That mount
/// is writable, unless the cluster isn't.
async fn is_mount_of_running_cluster(
    cli: &GlobalOptions,
    cluster_dir: &ClusterDir,
    dir: &Path,
) -> bool {
    let Ok(dir) = dir.canonicalize() else { return false };
    is_controller_running(cluster_dir)
        && ebb_fuse::is_mounted(&dir)
        && local_mount_points(cli).await.contains(&dir.display().to_string())
        && (cluster_dir.load_config().is_ok_and(|config| config.read_only)
            || statvfs(&dir).is_ok_and(|fs| !fs.flags().contains(FsFlags::ST_RDONLY)))
}

/// Loads the cluster's configuration and applies `args` to it, or creates the configuration if the
/// directory has no cluster. Returns the configuration, and whether it was newly created.
fn load_or_create_config(
    args: &UpArgs,
    cluster_dir: &ClusterDir,
) -> Result<(ClusterConfig, bool), CliError> {
    let tuning = args.config.as_deref().map(ClusterTuning::read).transpose()?;
    if !cluster_dir.has_cluster_config() {
        return Ok((create_cluster_dir(args, tuning.unwrap_or_default(), cluster_dir)?, true));
    }
    let before = cluster_dir.load_config()?;
    let dir = cluster_dir.dir().display();
    let immutable = |what: &str, is: String| {
        Err(CliError::usage(format!(
            "{what} of the cluster in {dir} is {is} and can't be changed: use another --dir for a new cluster"
        )))
    };
    let other_bucket = args.bucket.as_ref().is_some_and(|b| *b != before.bucket);
    if other_bucket || args.s3_endpoint.is_some() && args.s3_endpoint != before.endpoint {
        let endpoint = before.endpoint.as_ref().map(|e| format!(" at {e}")).unwrap_or_default();
        return immutable("the bucket", format!("{}{endpoint}", before.bucket));
    }
    if args.address.is_some() && parse_address_option(args)?.0 != before.host {
        return immutable("the address", before.host);
    }
    let voters = before.voters().len();
    if args.meta.is_some_and(|n| usize::from(n) != voters) {
        return Err(CliError::usage(format!(
            "this cluster has {voters} metadata servers: change that with `ebb meta add` and `ebb meta remove`"
        )));
    }
    let mut config = ClusterConfig {
        replicas: args.replicas.unwrap_or(before.replicas),
        steal_bucket: before.steal_bucket || args.steal_bucket,
        trust_users: args.trust_users || before.trust_users && before.read_only,
        tuning: tuning.unwrap_or_else(|| before.tuning.clone()),
        nodes: args.nodes.unwrap_or(before.nodes),
        node_capacity_bytes: args.size.unwrap_or(before.node_capacity_bytes),
        automatic: before.automatic && args.nodes.is_none(),
        ..before.clone()
    };
    if config.tuning.cores_per_node == 0 {
        config.tuning.cores_per_node = before.tuning.cores_per_node;
    }
    args.bucket_options.apply_to_existing_cluster(&mut config, cluster_dir)?;
    check_settings(args, &config, voters)?;
    if config.node_capacity_bytes != before.node_capacity_bytes {
        check_new_size(cluster_dir, &config, args.nodes)?;
    } else if let Some(nodes) = args.nodes {
        check_machine_capacity(cluster_dir, &config, nodes)?;
    }
    if config.tuning.node_core_count() != before.tuning.node_core_count() {
        return immutable("cores_per_node", before.tuning.node_core_count().to_string());
    }
    if config.tuning.pg_count != before.tuning.pg_count && cluster_dir.has_metadata() {
        return Err(CliError::usage(format!(
            "this cluster has {} placement groups: run `ebb down` first, then `ebb up` with \
             another pg_count",
            before.tuning.pg_count
        )));
    }
    let shards = |c: &ClusterConfig| (c.tuning.meta_shards, c.tuning.meta_voters);
    if shards(&config) != shards(&before) && cluster_dir.has_metadata() {
        let (shards, voters) = shards(&before);
        return Err(CliError::usage(format!(
            "this cluster has {shards} metadata shards{}: run `ebb down` first, then `ebb up` with other numbers",
            if voters == 0 { String::new() } else { format!(" of {voters} voters") },
        )));
    }
    if !is_controller_running(cluster_dir) {
        let ports: Vec<u16> = config.voters().iter().map(|voter| voter.port).collect();
        super::ports::choose_metrics_port(&mut config, &ports)?;
    }
    if config != before {
        cluster_dir.save_config(&config)?;
    }
    Ok((config, false))
}

/// Checks that the settings fit together, for new and existing clusters.
fn check_settings(args: &UpArgs, config: &ClusterConfig, servers: usize) -> Result<(), CliError> {
    let ClusterTuning { min_in_sync, meta_shards, meta_voters, .. } = config.tuning;
    let voters_per_shard = usize::from(meta_voters);
    let why = if min_in_sync > config.replicas {
        format!(
            "min_in_sync = {min_in_sync} is more than the number of copies (--replicas {})",
            config.replicas
        )
    } else if voters_per_shard == 0 && args.meta.is_some() && !matches!(servers, 1 | 3 | 5) {
        format!(
            "--meta {servers}: use 1, 3 or 5, or more with meta_voters; an even number tolerates no \
             more failures than the odd number below it"
        )
    } else if voters_per_shard > servers {
        format!(
            "meta_voters = {voters_per_shard} needs at least {voters_per_shard} metadata servers, but there are {servers} (--meta)"
        )
    } else if voters_per_shard > 0 && usize::from(meta_shards) * voters_per_shard < servers {
        format!(
            "{servers} metadata servers are more than {meta_shards} shards with {voters_per_shard} voters each can \
             use: raise meta_shards or meta_voters"
        )
    } else {
        return Ok(());
    };
    Err(CliError::usage(why))
}

/// The number of copies of a new cluster: two if it writes its bucket, and has several data nodes
/// on other machines. Copies on this machine would share its disk.
fn default_replicas(args: &UpArgs, tuning: &ClusterTuning) -> u8 {
    // Without `--nodes`, a cluster grows by itself only if a program starts its nodes.
    let has_several_nodes = args.nodes.map_or(tuning.exec != Path::new(""), |nodes| nodes > 1);
    let is_writable = !args.bucket_options.is_read_only();
    if tuning.nodes_elsewhere && has_several_nodes && is_writable { 2 } else { 1 }
}

/// Makes the directory of a new cluster.
fn create_cluster_dir(
    args: &UpArgs,
    mut tuning: ClusterTuning,
    cluster_dir: &ClusterDir,
) -> Result<ClusterConfig, CliError> {
    let voters = usize::from(args.meta.unwrap_or(1));
    let replicas = args.replicas.unwrap_or_else(|| default_replicas(args, &tuning));
    let bucket = args.bucket.clone().unwrap_or_else(|| "s3://ebb".into());
    if ebb_bucket::BucketConfig::from_url(&bucket).is_none() {
        return Err(CliError::usage(format!("{bucket:?} is not {}", ebb_bucket::BUCKET_URL_FORMS)));
    }
    let (host, meta_port) = parse_address_option(args)?;
    if let Err(e) = std::net::TcpListener::bind((host.as_str(), meta_port)) {
        return Err(CliError::usage(format!(
            "--address {host}:{meta_port}: {e}: give an address of this machine and a free port; \
             without a port, `ebb up` finds one"
        )));
    }
    let mut ports = find_free_ports(&host, voters + 3)?;
    let page_port = ports.pop().unwrap_or(0);
    let gateway_port = ports.pop().unwrap_or(0);
    let s3_port = ports.pop().filter(|_| args.bucket.is_none()).unwrap_or(0);
    if let Some(first) = ports.first_mut().filter(|_| meta_port != 0) {
        *first = meta_port;
    }
    // The embedded S3 server's credentials are random for each new cluster. They are stored beside
    // the server's data, and protect nothing that the directory's mode doesn't. So a new cluster
    // can reuse the `s3/` folder of an earlier cluster with new credentials.
    let id: [u8; 16] = random_bytes(16)?.try_into().unwrap_or_default();
    let nodes = args.nodes.unwrap_or(replicas.max(tuning.min_in_sync).max(1).into());
    let node_capacity_bytes = args.size.unwrap_or_else(|| match tuning.nodes_elsewhere {
        true => DEFAULT_NODE_BYTES_MIN,
        false => default_node_bytes(cluster_dir, nodes),
    });
    tuning.choose_core_count(ebb_http::metrics::usable_memory_bytes(), nodes, node_capacity_bytes);
    let mut config = ClusterConfig {
        cluster: ClusterIdHex(ClusterId(u128::from_le_bytes(id))),
        bucket,
        endpoint: args.s3_endpoint.clone(),
        access: Default::default(),
        embedded_s3: args.bucket.is_none(),
        embedded_access_key: format!("EBB{}", hex::encode_upper(random_bytes(8)?)),
        embedded_secret_key: hex::encode(random_bytes(20)?),
        nodes,
        // Autoscaling is on unless `--nodes` is given. If the data nodes run on other machines,
        // autoscaling also needs the setting `exec`: the operator's program that starts them.
        automatic: args.nodes.is_none()
            && (!tuning.nodes_elsewhere || tuning.exec != Path::new("")),
        node_capacity_bytes,
        host,
        meta_port: ports.first().copied().unwrap_or(meta_port),
        s3_port,
        gateway_port,
        metrics_port: 0,
        page_port,
        replicas,
        steal_bucket: args.steal_bucket,
        trust_users: args.trust_users,
        read_only: false,
        at_unix_ms: None,
        new_objects: Default::default(),
        foreign_objects: Default::default(),
        tuning,
        voters: vec![],
    };
    args.bucket_options.apply_to_new_cluster(&mut config)?;
    check_settings(args, &config, voters)?;
    if config.nodes < u32::from(config.tuning.min_in_sync) {
        return Err(CliError::usage(format!(
            "min_in_sync = {} needs at least as many nodes, but there are {}",
            config.tuning.min_in_sync, config.nodes
        )));
    }
    check_machine_capacity(cluster_dir, &config, config.nodes)?;
    super::ports::choose_metrics_port(&mut config, &ports)?;
    cluster_dir.create_with_config(&config)?;
    if voters > 1 {
        LocalVoters::bootstrap(&ports).save(cluster_dir)?;
    } else {
        // Remove a stale voters file (the list of metadata servers), which an earlier cluster in
        // this directory may have left.
        let _ = std::fs::remove_file(cluster_dir.voters_file_path());
    }
    Ok(config)
}

pub(crate) fn random_bytes(count: usize) -> Result<Vec<u8>, CliError> {
    let mut bytes = vec![0; count];
    getrandom::fill(&mut bytes).map_err(|e| CliError::new(format!("no randomness: {e}")))?;
    Ok(bytes)
}

/// Host and port of `--address`; port 0 means any free port.
fn parse_address_option(args: &UpArgs) -> Result<(String, u16), CliError> {
    let address = args.address.as_deref().unwrap_or("127.0.0.1");
    let without_port = || Ok((address.to_owned(), 0));
    // An IPv6 address contains colons; with a port it is in brackets.
    if address.parse::<std::net::Ipv6Addr>().is_ok() {
        return without_port();
    }
    let Some((host, port)) = address.rsplit_once(':') else { return without_port() };
    let usage = |why: String| CliError::usage(format!("--address {address}: {why}"));
    let port: u16 = port.parse().map_err(|_| usage(format!("{port:?} is not a port")))?;
    Ok((host.trim_matches(['[', ']']).to_owned(), port))
}

/// Stops the servers that a failed `ebb up` left running. If that `ebb up` created the cluster
/// (`is_new`), also removes the configuration file, so that the next attempt may name another
/// bucket. Older data in the directory stays.
///
/// The file stays if the metadata servers have started, because their state belongs to it.
async fn undo_failed_start(cluster_dir: &ClusterDir, is_new: bool) {
    let has_started = cluster_dir.load_endpoints().is_ok() && cluster_dir.has_metadata();
    if let Some(pid) = process::running_pid(cluster_dir, "controller") {
        let _ = orderly::request_stop_without_flush(cluster_dir, pid);
        let deadline = Instant::now() + Duration::from_secs(30);
        while is_controller_running(cluster_dir) && Instant::now() < deadline {
            tokio::time::sleep(CLUSTER_START_POLL_INTERVAL).await;
        }
    }
    if is_new && !has_started {
        let _ = std::fs::remove_file(cluster_dir.config_path());
    }
}

/// Starts the controller process unless it is already running. Returns whether a process was
/// started.
fn start_controller_if_not_running(cluster_dir: &ClusterDir) -> Result<bool, CliError> {
    if is_controller_running(cluster_dir) {
        return Ok(false);
    }
    let _ = std::fs::remove_file(cluster_dir.endpoints_file_path());
    remove_start_error_files(cluster_dir);
    spawn_controller(cluster_dir, None).map(|()| true)
}

/// Starts a controller from this executable. It gets `environment`, or else that of this process.
pub(super) fn spawn_controller(
    cluster_dir: &ClusterDir,
    environment: Option<Vec<(OsString, OsString)>>,
) -> Result<(), CliError> {
    let log = cluster_dir.log_path("controller");
    let opened = std::fs::OpenOptions::new().create(true).append(true).open(&log);
    let (out, err) =
        opened.and_then(|f| Ok((f.try_clone()?, f))).map_err(|e| CliError::at_path(&log, e))?;
    let mut command = program::command_with_own_argv0(program::OWN_EXECUTABLE_PATH);
    if let Some(environment) = environment {
        command.env_clear().envs(environment);
    }
    command
        .args(["serve", "controller"])
        .arg(cluster_dir.dir())
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .process_group(0)
        .spawn()
        .map_err(|e| CliError::new(format!("cannot start the controller: {e}")))?;
    Ok(())
}

/// Waits until every placement group has a data node. If the cluster is scaled to zero, or its data
/// nodes are started on other machines, a reply of the metadata leader is enough. If this command
/// has started the controller, also waits for the gateway, if the cluster has one.
///
/// `started` is true if this command has started the controller. This function reads and updates
/// the flag.
async fn wait_until_serving(
    cluster_dir: &ClusterDir,
    started: &mut bool,
    nodes_elsewhere: bool,
    progress: impl Fn(&str),
) -> Result<ClusterStatus, CliError> {
    let key = cluster_dir.load_cluster_key()?;
    let voters: Vec<String> =
        cluster_dir.load_config()?.voters().iter().map(|v| process_name(v.id)).collect();
    let has_gateway = !cluster_dir.load_config()?.tuning.gateway.is_empty();
    let started_at = Instant::now();
    let mut last_state = String::from("the controller did not start");
    let mut controller_seen = Instant::now();
    loop {
        if let Ok(endpoints) = cluster_dir.load_endpoints() {
            let meta = MetaClient::new(
                endpoints.meta,
                CallerIdentity::new(key.clone(), CallerRole::Controller),
            );
            match fetch_cluster_status(&meta).await {
                Ok(s) => {
                    let placed = s.map.pgs_in_use().filter(|(_, g)| !g.members.is_empty()).count();
                    let desired = s.desired_nodes;
                    let groups = s.map.pgs_in_use().count();
                    let all_placed = groups > 0 && placed == groups;
                    let is_scaled_to_zero = desired == 0 && s.wake_nodes > 0;
                    // The cluster may be shutting down only because an `ebb down` was killed
                    // halfway. The metadata leader undoes such an unconfirmed shutdown after a
                    // timeout, so wait for that.
                    let may_resume =
                        s.shutting_down && started_at.elapsed() < 2 * UNCONFIRMED_SHUTDOWN_TIMEOUT;
                    // After `ebb down --keep` of the previous release, a node counts as old and
                    // down until it has registered again.
                    let awaits_nodes = *started
                        && s.upgrade.servers_to_upgrade().iter().any(|server| !server.is_up)
                        && started_at.elapsed() < NODE_RETURN_WAIT_MAX;
                    let must_wait = may_resume
                        || awaits_nodes
                        || (*started
                            && has_gateway
                            && !cluster_dir.path_in_run_dir("gateway.ready").exists());
                    if ((desired > 0 && (all_placed || nodes_elsewhere)) || is_scaled_to_zero)
                        && !must_wait
                    {
                        return Ok(s.with_only_medium(StorageMedium::Device));
                    }
                    last_state = format!("{placed} of {groups} placement groups have a node");
                    s.controller_warnings.iter().for_each(|why| last_state += &format!("; {why}"));
                    progress(&last_state);
                }
                Err(ControllerError::Meta(e @ RpcError::Version { .. })) => {
                    // The running cluster is two or more releases apart, so this
                    // executable may be unable to read the cluster's dirty data. Clear `started` to
                    // leave the cluster running: after an error, `up_command` stops the cluster if
                    // that flag is set.
                    *started = false;
                    return Err(e.into());
                }
                Err(e) => last_state = e.to_string(),
            }
        } else {
            progress("starting the servers");
        }
        let alive = is_controller_running(cluster_dir);
        if alive {
            controller_seen = Instant::now();
        } else if !*started {
            // The controller that was running when this command began has exited, so start a new
            // one.
            *started = start_controller_if_not_running(cluster_dir)?;
        } else if controller_seen.elapsed() > Duration::from_secs(5) {
            let message = process::last_log_line(cluster_dir, "controller");
            return Err(CliError::new(format!("the controller does not start: {message}")));
        }
        if let Some((name, message)) = failed_server_name_and_error(cluster_dir, &voters) {
            return Err(server_start_error(cluster_dir, &name, &message));
        }
        if started_at.elapsed() > CLUSTER_START_TIMEOUT {
            return Err(CliError::new(format!(
                "the cluster does not start: {last_state} (logs: {})",
                cluster_dir.dir().join("log").display()
            )));
        }
        tokio::time::sleep(CLUSTER_START_POLL_INTERVAL).await;
    }
}

/// Removes the `.failed` files, in which servers reported why an earlier start failed.
pub(super) fn remove_start_error_files(cluster_dir: &ClusterDir) {
    for entry in std::fs::read_dir(cluster_dir.dir().join("run")).into_iter().flatten().flatten() {
        if entry.path().extension().is_some_and(|e| e == "failed") {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

/// Returns the name and the error of a server that failed to start, from the `.failed` file that
/// the server wrote. A metadata server's failure is ignored while the other metadata servers are a
/// majority, unless the cause concerns all of them (S3, the bucket).
pub(super) fn failed_server_name_and_error(
    cluster_dir: &ClusterDir,
    voters: &[String],
) -> Option<(String, String)> {
    let dir = std::fs::read_dir(cluster_dir.dir().join("run")).ok()?;
    let mut failed_voters = Vec::new();
    for entry in dir.flatten() {
        let name = entry.file_name().into_string().ok()?;
        let Some(server) = name.strip_suffix(".failed") else { continue };
        if medium_of_node_name(server) == Some(StorageMedium::Memory) {
            // Ignore the failure of a memory node (a data node whose device is a file on tmpfs).
            // Such a node only speeds up the temporary files of jobs, which can use the other data
            // nodes instead.
            continue;
        }
        let message = std::fs::read_to_string(entry.path()).unwrap_or_default();
        let failure = (server.to_owned(), message);
        let is_local_failure = failure.1.starts_with("1\n");
        if is_local_failure && voters.contains(&failure.0) {
            failed_voters.push(failure);
        } else {
            return Some(failure);
        }
    }
    let majority = voters.len() / 2 + 1;
    let has_majority = voters.len() - failed_voters.len() >= majority;
    if has_majority { None } else { failed_voters.pop() }
}

/// Builds the error for a server that does not start. `message` is the content of the server's
/// `.failed` file, whose first line is the server's exit code.
pub(super) fn server_start_error(cluster_dir: &ClusterDir, name: &str, message: &str) -> CliError {
    let (code, message) = message.split_once('\n').unwrap_or(("1", message));
    CliError::from_lines(
        &format!(
            "{name} does not start: {} (log: {})",
            message.trim(),
            cluster_dir.log_path(name).display()
        ),
        code.parse().unwrap_or(1),
    )
}

fn print_startup_summary(
    cli: &GlobalOptions,
    cluster_dir: &ClusterDir,
    config: &ClusterConfig,
    status: &ClusterStatus,
    started: bool,
    has_rolled: bool,
    args: &UpArgs,
) -> Result<(), CliError> {
    let page = crate::users::page_link::operator_web_page_link(cluster_dir);
    if cli.json {
        return output::print_json(&serde_json::json!({
            "dir": cluster_dir.dir(), "started": started, "rolled": has_rolled, "meta": cluster_dir.load_endpoints()?.meta,
            "bucket": status.bucket, "nodes": status.map.nodes.len(),
            "metrics": crate::cluster::ports::metrics_url(config), "page": page,
        }));
    }
    let verb = if started || has_rolled { "up" } else { "was already up" };
    output::print_line(&format!(
        "{verb}: {} data node{} on {}{}, metadata at {}",
        status.map.nodes.len(),
        if status.map.nodes.len() == 1 { "" } else { "s" },
        status.bucket,
        if status.read_only { " (read-only)" } else { "" },
        cluster_dir.load_endpoints()?.meta.join(","),
    ))?;
    if started && args.size.is_none() && !config.tuning.nodes_elsewhere {
        let size = output::format_bytes(config.node_capacity_bytes);
        output::print_line(&format!("each data node takes {size} of this machine's disk"))?;
    }
    if let Some(at) = config.at_unix_ms.map(ebb_bucket::format_unix_ms) {
        output::print_line(&format!("it shows the bucket as it was at {at}"))?;
    }
    page.map_or(Ok(()), |link| output::print_line(&format!("watch it: {link}")))?;
    if let Some(url) = crate::cluster::ports::metrics_url(config) {
        output::print_line(&format!("metrics: {url}"))?;
    }
    if has_rolled {
        output::print_line(
            "this machine's servers have restarted from this program; mounts follow with `ebb mount --upgrade DIR`",
        )?;
    }
    if has_rolled || status.upgrade.next_version().is_some() {
        output::print_line(&format!(
            "release: {}",
            super::upgrade::describe_upgrade(&status.upgrade)
        ))?;
    }
    for warning in &status.warnings {
        output::print_line(&format!("warning: {warning}"))?;
    }
    if config.tuning.nodes_elsewhere {
        let starter = match config.tuning.exec.as_os_str().is_empty() {
            true => "start data nodes elsewhere".to_owned(),
            false => format!("{} starts data nodes", config.tuning.exec.display()),
        };
        output::print_line(&format!(
            "{starter} with `ebb serve data --config FILE`; FILE needs dir, listen, key_file, cluster = \"{}\", meta = {:?}",
            config.cluster.0,
            cluster_dir.load_endpoints()?.meta,
        ))?;
    }
    if args.mount.is_none() && args.detach {
        let dir = if cli.dir.is_some() {
            format!(" --dir {}", cluster_dir.dir().display())
        } else {
            String::new()
        };
        output::print_line(&format!(
            "next: `ebb{dir} mount DIR`, `ebb{dir} cp -r SRC ebb:/`, `ebb{dir} status`"
        ))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::FromArgMatches;

    #[test]
    fn only_several_writing_nodes_on_other_machines_get_two_copies() {
        let here = ClusterTuning::default();
        let by_hand = ClusterTuning { nodes_elsewhere: true, ..here.clone() };
        let by_program = ClusterTuning { exec: "/bin/nodes".into(), ..by_hand.clone() };
        for (line, tuning, copies) in [
            ("up", &here, 1),
            ("up --nodes 3", &here, 1),
            ("up", &by_hand, 1),
            ("up --nodes 2", &by_hand, 2),
            ("up", &by_program, 2),
            ("up --nodes 1", &by_program, 1),
            ("up --read-only", &by_program, 1),
        ] {
            let command = UpArgs::augment_args(clap::Command::new("up"));
            let matches = command.try_get_matches_from(line.split(' ')).expect(line);
            let args = UpArgs::from_arg_matches(&matches).expect(line);
            assert_eq!(default_replicas(&args, tuning), copies, "{line}, {:?}", tuning.exec);
        }
    }
}
