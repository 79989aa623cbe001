//! `ebb up` and `ebb down`: start and stop a whole cluster on this machine.

use super::down::{Down, down};
use super::local::check_room;
use super::ports::free_ports;
use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::target::{Target, maybe_empty, parse_bytes};
use ebb_cli::{find, output};
use ebb_controller::layout::{ClusterConfig, ClusterIdHex, Layout, medium_of};
use ebb_controller::run::{admin, status};
use ebb_controller::tuning::Tuning;
use ebb_controller::voters::{Voters, process_name};
use ebb_controller::{ControllerError, process, program};
use ebb_dataplane_protocol::auth::Role;
use ebb_dataplane_protocol::{ClusterId, Medium};
use ebb_gateway::is_gateway_key;
use ebb_metaplane_protocol::admin::SHUTDOWN_LEASE;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use ebb_rpc::awake::Instant;
use ebb_rpc::{Identity, MetaClient, RpcError};
use nix::sys::signal::{Signal, kill};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// Timeout for the start of a cluster. Formatting the devices takes most of it.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(100);
/// Smallest device of a node: journal, checkpoints and some room.
const NODE_CAPACITY_MIN: u64 = 256 << 20;
/// Default of `--size`, the device space of a node.
const NODE_CAPACITY: u64 = 2 << 30;

/// `ebb up`
#[derive(Args, Debug)]
pub(crate) struct Up {
    /// s3://BUCKET[/PREFIX]; default: an embedded S3 server
    #[arg(long, value_name = "S3-URL")]
    pub bucket: Option<String>,
    /// The bucket's S3 server; default: AWS_ENDPOINT_URL, else AWS
    #[arg(long, value_name = "URL", requires = "bucket")]
    pub s3_endpoint: Option<String>,
    /// Data nodes; default: the load decides
    #[arg(long, value_name = "N")]
    pub nodes: Option<u32>,
    /// Metadata servers: with 3, one may fail; with 5, two; default: 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64))]
    pub meta: Option<u8>,
    /// Copies of dirty data, each on another node; default: 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=8))]
    pub replicas: Option<u8>,
    /// Device space of each data node; default: 2GiB
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub size: Option<u64>,
    /// Where servers listen; PORT is for metadata; default: 127.0.0.1
    #[arg(long, value_name = "HOST[:PORT]")]
    pub address: Option<String>,
    /// File with more settings: see docs/CONFIG.md
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Also mount the file system on this directory
    #[arg(long, value_name = "DIR")]
    pub mount: Option<PathBuf>,
    /// Return when the cluster serves, and leave it running
    #[arg(long)]
    pub detach: bool,
    /// Take the bucket of a cluster that is gone; its unflushed data is lost
    #[arg(long)]
    pub steal_bucket: bool,
    #[command(flatten)]
    pub access: crate::cluster::bucket_options::BucketOptions,
    /// Takes the place of the global option in the help: `ebb up` refuses it.
    #[arg(long, hide = true, global = true, env = "EBB_CLUSTER")]
    cluster: Option<String>,
    /// The same.
    #[arg(long, hide = true, global = true, env = "EBB_KEY_FILE", value_parser = maybe_empty())]
    key_file: Option<PathBuf>,
    /// The same.
    #[arg(long, hide = true, global = true, env = "EBB_TOKEN_FILE", value_parser = maybe_empty())]
    token_file: Option<PathBuf>,
}

/// Starts a cluster, or takes over a running one.
pub(crate) async fn up(cli: &Target, args: &Up) -> Result<(), CliError> {
    // Else `--mount` would mount that cluster, and Ctrl-C would shut it down.
    if cli.cluster.is_some() || cli.key_file.is_some() || ebb_cli::find::token(cli)?.is_some() {
        return Err(CliError::usage(
            "`ebb up` starts the cluster in --dir, with a key of its own: leave out --cluster, --key-file and --token-file, and unset EBB_CLUSTER, EBB_KEY_FILE, EBB_TOKEN and EBB_TOKEN_FILE",
        ));
    }
    if args.nodes == Some(0) {
        return Err(CliError::usage(
            "a cluster starts with at least one data node: use --nodes 1 or more; later `ebb scale 0` stops them",
        ));
    }
    if args.size.is_some_and(|size| size < NODE_CAPACITY_MIN) {
        return Err(CliError::usage(format!(
            "--size must be at least {}",
            output::bytes(NODE_CAPACITY_MIN)
        )));
    }
    if let Some(dir) = &args.mount {
        crate::mount::commands::prepare(dir)?;
    }
    let layout = find::layout(cli)?;
    check_not_the_gateways(args, &layout)?;
    let (config, fresh) = configure(args, &layout)?;
    let spinner = output::spinner("starting", cli.json);
    let mut started = start_controller(&layout)?;
    let progress = |what: &str| spinner.set_message(what.to_owned());
    let status =
        wait_until_serving(&layout, &mut started, config.tuning.nodes_elsewhere, progress).await;
    spinner.finish_and_clear();
    let status = match status {
        Ok(status) => status,
        Err(e) => {
            if started {
                give_up(&layout, fresh).await;
            }
            return Err(e);
        }
    };
    if status.shutting_down && !started {
        return Err(CliError::new(
            "the cluster is shutting down, because an `ebb down` runs: wait for its end, or finish it with `ebb down`. Then run `ebb up`",
        ));
    }
    debug_assert_eq!(config.cluster, layout.load()?.cluster);
    if let Some(nodes) = args.nodes
        && (nodes != status.desired_nodes || status.sizing.is_some())
    {
        let identity = Identity::new(layout.load_key()?, Role::Controller);
        let meta = MetaClient::new(layout.load_endpoints()?.meta, identity);
        admin(&meta, AdminCall::SetDesired { nodes }).await?;
    }
    if let Some(dir) = &args.mount {
        crate::mount::commands::mount_detached(cli, dir).await?;
    }
    announce(cli, &layout, &config, &status, started, args)?;
    if args.detach {
        return Ok(());
    }
    if !cli.json {
        output::line(
            "running in the foreground: Ctrl-C flushes everything to S3 and stops the cluster; with --detach it keeps running",
        )?;
    }
    tokio::signal::ctrl_c()
        .await
        .map_err(|e| CliError::new(format!("cannot wait for Ctrl-C: {e}")))?;
    if let Some(dir) = &args.mount {
        crate::mount::commands::unmount(dir, false)?;
    }
    down(cli, &Down { keep: false, abandon: false, end_jobs: false, timeout: 60 }).await
}

/// The stored configuration with the changes from `args`, or a new one; true if it is new.
fn configure(args: &Up, layout: &Layout) -> Result<(ClusterConfig, bool), CliError> {
    let tuning = args.config.as_deref().map(Tuning::read).transpose()?;
    if !layout.exists() {
        return Ok((create(args, tuning.unwrap_or_default(), layout)?, true));
    }
    let before = layout.load()?;
    let dir = layout.dir().display();
    let fixed = |what: &str, is: String| {
        Err(CliError::usage(format!(
            "{what} of the cluster in {dir} is {is} and can't be changed: use another --dir for a new cluster"
        )))
    };
    let other_bucket = args.bucket.as_ref().is_some_and(|b| *b != before.bucket);
    if other_bucket || args.s3_endpoint.is_some() && args.s3_endpoint != before.endpoint {
        let endpoint = before.endpoint.as_ref().map(|e| format!(" at {e}")).unwrap_or_default();
        return fixed("the bucket", format!("{}{endpoint}", before.bucket));
    }
    if args.size.is_some_and(|size| size != before.node_capacity_bytes) {
        return fixed("the size", output::bytes(before.node_capacity_bytes));
    }
    if args.address.is_some() && address(args)?.0 != before.host {
        return fixed("the address", before.host);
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
        tuning: tuning.unwrap_or_else(|| before.tuning.clone()),
        nodes: args.nodes.unwrap_or(before.nodes),
        automatic: before.automatic && args.nodes.is_none(),
        ..before.clone()
    };
    args.access.change(&mut config, layout)?;
    check(args, &config, voters)?;
    if let Some(nodes) = args.nodes {
        check_room(layout, &config, nodes)?;
    }
    if config.tuning.cores_per_node != before.tuning.cores_per_node {
        return fixed("cores_per_node", before.tuning.cores_per_node.to_string());
    }
    let shards = |c: &ClusterConfig| (c.tuning.meta_shards, c.tuning.meta_voters);
    if shards(&config) != shards(&before) && layout.has_metadata() {
        let (shards, voters) = shards(&before);
        return Err(CliError::usage(format!(
            "this cluster has {shards} metadata shards{}: run `ebb down` first, then `ebb up` with other numbers",
            if voters == 0 { String::new() } else { format!(" of {voters} voters") },
        )));
    }
    if process::living(layout, "controller").is_none() {
        let ports: Vec<u16> = config.voters().iter().map(|voter| voter.port).collect();
        super::ports::choose_metrics_port(&mut config, &ports)?;
    }
    if config != before {
        layout.save(&config)?;
    }
    Ok((config, false))
}

/// Checks that the settings fit together, for new and existing clusters.
fn check(args: &Up, config: &ClusterConfig, servers: usize) -> Result<(), CliError> {
    let Tuning { min_in_sync, meta_shards, meta_voters, .. } = config.tuning;
    let each = usize::from(meta_voters);
    let why = if min_in_sync > config.replicas {
        format!(
            "min_in_sync = {min_in_sync} is more than the number of copies (--replicas {})",
            config.replicas
        )
    } else if each == 0 && args.meta.is_some() && !matches!(servers, 1 | 3 | 5) {
        format!(
            "--meta {servers}: use 1, 3 or 5, or more with meta_voters; an even number tolerates no \
             more failures than the odd number below it"
        )
    } else if each > servers {
        format!(
            "meta_voters = {each} needs at least {each} metadata servers, but there are {servers} (--meta)"
        )
    } else if each > 0 && usize::from(meta_shards) * each < servers {
        format!(
            "{servers} metadata servers are more than {meta_shards} shards with {each} voters each can \
             use: raise meta_shards or meta_voters"
        )
    } else {
        return Ok(());
    };
    Err(CliError::usage(why))
}

/// Makes the directory of a new cluster.
fn create(args: &Up, tuning: Tuning, layout: &Layout) -> Result<ClusterConfig, CliError> {
    let voters = usize::from(args.meta.unwrap_or(1));
    let replicas = args.replicas.unwrap_or(1);
    let bucket = args.bucket.clone().unwrap_or_else(|| "s3://ebb".into());
    if ebb_s3::BucketConfig::from_url(&bucket).is_none() {
        return Err(CliError::usage(format!("{bucket:?} is not s3://BUCKET[/PREFIX]")));
    }
    let (host, meta_port) = address(args)?;
    if let Err(e) = std::net::TcpListener::bind((host.as_str(), meta_port)) {
        return Err(CliError::usage(format!(
            "--address {host}:{meta_port}: {e}: give an address of this machine and a free port; \
             without a port, `ebb up` finds one"
        )));
    }
    let random = |n: usize| -> Result<Vec<u8>, CliError> {
        let mut bytes = vec![0u8; n];
        getrandom::fill(&mut bytes).map_err(|e| CliError::new(format!("no randomness: {e}")))?;
        Ok(bytes)
    };
    let mut ports = free_ports(&host, voters + 3)?;
    let page_port = ports.pop().unwrap_or(0);
    let gateway_port = ports.pop().unwrap_or(0);
    let s3_port = ports.pop().filter(|_| args.bucket.is_none()).unwrap_or(0);
    if let Some(first) = ports.first_mut().filter(|_| meta_port != 0) {
        *first = meta_port;
    }
    // The embedded server's keys are stored beside its data, and protect nothing that the
    // directory's mode doesn't. So a new cluster can open a kept `s3/` folder with new keys.
    let id: [u8; 16] = random(16)?.try_into().unwrap_or_default();
    let mut config = ClusterConfig {
        cluster: ClusterIdHex(ClusterId(u128::from_le_bytes(id))),
        bucket,
        endpoint: args.s3_endpoint.clone(),
        embedded_s3: args.bucket.is_none(),
        embedded_access_key: format!("EBB{}", hex::encode_upper(random(8)?)),
        embedded_secret_key: hex::encode(random(20)?),
        nodes: args.nodes.unwrap_or(replicas.max(tuning.min_in_sync).max(1).into()),
        // An operator starts nodes by hand if no program does.
        automatic: args.nodes.is_none()
            && (!tuning.nodes_elsewhere || tuning.exec != Path::new("")),
        node_capacity_bytes: args.size.unwrap_or(NODE_CAPACITY),
        host,
        meta_port: ports.first().copied().unwrap_or(meta_port),
        s3_port,
        gateway_port,
        metrics_port: 0,
        page_port,
        replicas,
        steal_bucket: args.steal_bucket,
        read_only: false,
        new_objects: Default::default(),
        foreign_objects: Default::default(),
        tuning,
        voters: vec![],
    };
    args.access.begin(&mut config)?;
    check(args, &config, voters)?;
    if config.nodes < u32::from(config.tuning.min_in_sync) {
        return Err(CliError::usage(format!(
            "min_in_sync = {} needs at least as many nodes, but there are {}",
            config.tuning.min_in_sync, config.nodes
        )));
    }
    check_room(layout, &config, config.nodes)?;
    super::ports::choose_metrics_port(&mut config, &ports)?;
    layout.create(&config)?;
    if voters > 1 {
        Voters::found(&ports).save(layout)?;
    } else {
        // Left from an earlier cluster in this directory, of which only the bucket was kept.
        let _ = std::fs::remove_file(layout.voters());
    }
    Ok(config)
}

/// Host and port of `--address`; port 0 means any free port.
fn address(args: &Up) -> Result<(String, u16), CliError> {
    let address = args.address.as_deref().unwrap_or("127.0.0.1");
    let bare = || Ok((address.to_owned(), 0));
    // An IPv6 address contains colons; with a port it is in brackets.
    if address.parse::<std::net::Ipv6Addr>().is_ok() {
        return bare();
    }
    let Some((host, port)) = address.rsplit_once(':') else { return bare() };
    let usage = |why: String| CliError::usage(format!("--address {address}: {why}"));
    let port: u16 = port.parse().map_err(|_| usage(format!("{port:?} is not a port")))?;
    Ok((host.to_owned(), port))
}

/// Stops the servers that a failed start left running. If this start made the directory, its
/// configuration is removed, so that the next try may name another bucket; older data stays.
async fn give_up(layout: &Layout, fresh: bool) {
    if let Some(pid) = process::living(layout, "controller") {
        let _ = kill(pid, Signal::SIGTERM);
        let deadline = Instant::now() + Duration::from_secs(30);
        while process::living(layout, "controller").is_some() && Instant::now() < deadline {
            tokio::time::sleep(POLL).await;
        }
    }
    if fresh {
        let _ = std::fs::remove_file(layout.config());
    }
}

/// Starts the controller unless one runs. Returns true if it started one.
fn start_controller(layout: &Layout) -> Result<bool, CliError> {
    if process::living(layout, "controller").is_some() {
        return Ok(false);
    }
    // Servers that have outlived their controller keep their program.
    let program = program::of_cluster(layout).unwrap_or_else(|| program::OWN.into());
    let open =
        || std::fs::OpenOptions::new().create(true).append(true).open(layout.log("controller"));
    let (out, err) = open()
        .and_then(|f| Ok((f.try_clone()?, f)))
        .map_err(|e| CliError::new(format!("{}: {e}", layout.log("controller").display())))?;
    let _ = std::fs::remove_file(layout.endpoints());
    clear_failures(layout);
    program::command(program)
        .args(["serve", "controller"])
        .arg(layout.dir())
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .process_group(0)
        .spawn()
        .map_err(|e| CliError::new(format!("cannot start the controller: {e}")))?;
    Ok(true)
}

/// Waits until every group has a node. If the cluster has no nodes, or they are started elsewhere,
/// a reply of the metadata plane is enough. `started`: this command has started the controller.
async fn wait_until_serving(
    layout: &Layout,
    started: &mut bool,
    nodes_elsewhere: bool,
    progress: impl Fn(&str),
) -> Result<ClusterStatus, CliError> {
    let key = layout.load_key()?;
    let voters: Vec<String> = layout.load()?.voters().iter().map(|v| process_name(v.id)).collect();
    let has_gateway = !layout.load()?.tuning.gateway.is_empty();
    let begun = Instant::now();
    let mut last = String::from("the controller did not start");
    let mut silent_since = Instant::now();
    loop {
        if let Ok(endpoints) = layout.load_endpoints() {
            let meta =
                MetaClient::new(endpoints.meta, Identity::new(key.clone(), Role::Controller));
            match status(&meta).await {
                Ok(s) => {
                    let held = s.map.groups().filter(|(_, g)| !g.members.is_empty()).count();
                    let wish = s.desired_nodes;
                    let groups = s.map.groups().count();
                    let all = groups > 0 && held == groups;
                    let asleep = wish == 0 && s.wake_nodes > 0;
                    // The shutdown of a killed `ebb down` ends by itself.
                    let may_resume = s.shutting_down && begun.elapsed() < 2 * SHUTDOWN_LEASE;
                    let waits = may_resume
                        || (*started && has_gateway && !layout.run("gateway.ready").exists());
                    if ((wish > 0 && (all || nodes_elsewhere)) || asleep) && !waits {
                        return Ok(s.only(Medium::Device));
                    }
                    last = format!("{held} of {groups} placement groups have a node");
                    s.controller_warnings.iter().for_each(|why| last += &format!("; {why}"));
                    progress(&last);
                }
                Err(ControllerError::Meta(e @ RpcError::WireVersion { .. })) => {
                    // The cluster must go on: this program may be unable to read its dirty data.
                    *started = false;
                    return Err(e.into());
                }
                Err(e) => last = e.to_string(),
            }
        } else {
            progress("starting the servers");
        }
        let alive = process::living(layout, "controller").is_some();
        if alive {
            silent_since = Instant::now();
        } else if !*started {
            // The controller that was found running was just ending.
            *started = start_controller(layout)?;
        } else if silent_since.elapsed() > Duration::from_secs(5) {
            let words = process::last_words(layout, "controller");
            return Err(CliError::new(format!("the controller does not start: {words}")));
        }
        if let Some((name, words)) = ailing(layout, &voters) {
            return Err(trouble(layout, &name, &words));
        }
        if begun.elapsed() > START_TIMEOUT {
            return Err(CliError::new(format!(
                "the cluster does not start: {last} (logs: {})",
                layout.dir().join("log").display()
            )));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Removes the error files of earlier starts.
fn clear_failures(layout: &Layout) {
    for entry in std::fs::read_dir(layout.dir().join("run")).into_iter().flatten().flatten() {
        if entry.path().extension().is_some_and(|e| e == "failed") {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

/// The error of a server that gave up; it is in a `.failed` file beside the server's ready file.
/// The failure of one voter doesn't count while the others are a majority, unless it concerns all
/// of them (S3, the bucket).
fn ailing(layout: &Layout, voters: &[String]) -> Option<(String, String)> {
    let dir = std::fs::read_dir(layout.dir().join("run")).ok()?;
    let mut failed_voters = Vec::new();
    for entry in dir.flatten() {
        let name = entry.file_name().into_string().ok()?;
        let Some(server) = name.strip_suffix(".failed") else { continue };
        if medium_of(server) == Some(Medium::Memory) {
            // Its jobs use devices.
            continue;
        }
        let words = std::fs::read_to_string(entry.path()).unwrap_or_default();
        let failure = (server.to_owned(), words);
        let own_trouble = failure.1.starts_with("1\n");
        if own_trouble && voters.contains(&failure.0) {
            failed_voters.push(failure);
        } else {
            return Some(failure);
        }
    }
    let majority = voters.len() / 2 + 1;
    let enough = voters.len() - failed_voters.len() >= majority;
    if enough { None } else { failed_voters.pop() }
}

/// The error of a server that does not start. The first line of `words` is its exit code.
fn trouble(layout: &Layout, name: &str, words: &str) -> CliError {
    let (code, words) = words.split_once('\n').unwrap_or(("1", words));
    CliError::with_code(
        format!("{name} does not start: {} (log: {})", words.trim(), layout.log(name).display()),
        code.parse().unwrap_or(1),
    )
}

fn announce(
    cli: &Target,
    layout: &Layout,
    config: &ClusterConfig,
    status: &ClusterStatus,
    started: bool,
    args: &Up,
) -> Result<(), CliError> {
    let page = crate::users::page_link::of_operator(layout);
    if cli.json {
        return output::json(&serde_json::json!({
            "dir": layout.dir(), "started": started, "meta": layout.load_endpoints()?.meta,
            "bucket": status.bucket, "nodes": status.map.nodes.len(),
            "metrics": crate::cluster::ports::metrics_url(config), "page": page,
        }));
    }
    let verb = if started { "up" } else { "was already up" };
    output::line(&format!(
        "{verb}: {} data node{} on {}{}, metadata at {}",
        status.map.nodes.len(),
        if status.map.nodes.len() == 1 { "" } else { "s" },
        status.bucket,
        if status.read_only { " (read-only)" } else { "" },
        layout.load_endpoints()?.meta.join(","),
    ))?;
    page.map_or(Ok(()), |link| output::line(&format!("watch it: {link}")))?;
    if let Some(url) = crate::cluster::ports::metrics_url(config) {
        output::line(&format!("metrics: {url}"))?;
    }
    if program::of_cluster(layout).is_some() {
        output::line("it runs the program that started it, until `ebb down` and `ebb up`")?;
    }
    for warning in &status.warnings {
        output::line(&format!("warning: {warning}"))?;
    }
    if config.tuning.nodes_elsewhere {
        let who = match config.tuning.exec.as_os_str().is_empty() {
            true => "start data nodes elsewhere".to_owned(),
            false => format!("{} starts data nodes", config.tuning.exec.display()),
        };
        output::line(&format!(
            "{who} with `ebb serve data --config FILE`; FILE needs dir, listen, key_file, cluster = \"{}\", meta = {:?}",
            config.cluster.0,
            layout.load_endpoints()?.meta,
        ))?;
    }
    if args.mount.is_none() && args.detach {
        let dir = if cli.dir.is_some() {
            format!(" --dir {}", layout.dir().display())
        } else {
            String::new()
        };
        output::line(&format!(
            "next: `ebb{dir} mount DIR`, `ebb{dir} cp -r SRC ebb:/`, `ebb{dir} status`"
        ))?;
    }
    Ok(())
}

/// Refuses to start servers that would take the variables of `ebb env` for those of their bucket.
fn check_not_the_gateways(args: &Up, layout: &Layout) -> Result<(), CliError> {
    let is_elsewhere = args.bucket.is_some() || layout.load().is_ok_and(|c| !c.embedded_s3);
    if is_elsewhere
        && std::env::var("AWS_ACCESS_KEY_ID").is_ok_and(|key| is_gateway_key(&key))
        && process::living(layout, "controller").is_none()
    {
        return Err(CliError::usage(
            "the AWS_ variables are those of `ebb env`, but the servers need those of the bucket: run `ebb up` in another shell",
        ));
    }
    Ok(())
}
