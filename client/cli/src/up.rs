//! `ebb up` and `ebb down`: start and stop a whole cluster on this machine.

use crate::args::{Cli, Down, Up};
use ebb_cli::exit::CliError;
use ebb_cli::{find, output};
use ebb_controller::layout::medium_of;
use ebb_controller::layout::{ClusterConfig, ClusterIdHex, Layout};
use ebb_controller::room::Room;
use ebb_controller::run::{DOWN_FILE, admin, admin_within, status};
use ebb_controller::size::Limit;
use ebb_controller::tuning::Tuning;
use ebb_controller::voters::{Voters, process_name};
use ebb_controller::{ControllerError, process, program};
use ebb_dataplane_protocol::ClusterId;
use ebb_dataplane_protocol::Medium;
use ebb_dataplane_protocol::auth::Role;
use ebb_metaplane_protocol::admin::{FlushReport, SHUTDOWN_LEASE};
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus};
use ebb_rpc::awake::Instant;
use ebb_rpc::{Identity, MetaClient, RpcError};
use nix::sys::signal::{Signal, kill};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Time limit for the start of a cluster. Formatting the devices takes most of it.
const START_PATIENCE: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(100);
/// Smallest device of a node: journal, checkpoints and some room.
const NODE_CAPACITY_MIN: u64 = 256 << 20;
/// Default of `--size`, the device space of a node.
const NODE_CAPACITY: u64 = 2 << 30;

/// Starts a cluster, or takes over a running one.
pub(crate) async fn up(cli: &Cli, args: &Up) -> Result<(), CliError> {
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
        crate::mount_commands::prepare(dir)?;
    }
    let layout = find::layout(cli)?;
    crate::env::check_not_the_gateways(args, &layout)?;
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
        crate::mount_commands::mount_detached(cli, dir).await?;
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
        crate::mount_commands::unmount(dir, false)?;
    }
    down(cli, &Down { keep: false, abandon: false, end_jobs: false, patience: 60 }).await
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
        crate::watched::choose_port(&mut config, &ports)?;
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

/// Checks that the disk and the memory have room for so many data nodes.
pub(crate) fn check_room(
    layout: &Layout,
    config: &ClusterConfig,
    nodes: u32,
) -> Result<(), CliError> {
    let (room, limit) = Room::measure(layout).most(config);
    if nodes <= room || config.tuning.nodes_elsewhere {
        return Ok(());
    }
    Err(CliError::usage(match limit {
        Limit::Memory => format!(
            "{nodes} data nodes that use up to {} each: {}. docs/CONFIG.md has smaller settings",
            output::bytes(config.tuning.node_memory_bytes()),
            limit.clause(room),
        ),
        _ => format!(
            "{nodes} data nodes of {}: the disk of {} has room for {room}, beside a reserve for the metadata",
            output::bytes(config.node_capacity_bytes),
            layout.dir().display(),
        ),
    }))
}

/// Makes the directory of a new cluster.
fn create(args: &Up, tuning: Tuning, layout: &Layout) -> Result<ClusterConfig, CliError> {
    let voters = usize::from(args.meta.unwrap_or(1));
    let replicas = args.replicas.unwrap_or(1);
    let bucket = args.bucket.clone().unwrap_or_else(|| "s3://ebb".into());
    if ebb_bucket::BucketConfig::from_url(&bucket).is_none() {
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
    crate::watched::choose_port(&mut config, &ports)?;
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

/// Where free ports for servers are searched: below the ports that systems assign to outgoing
/// connections and to port 0 (Linux: from 32768, IANA: from 49152). Another program could get one
/// of those before the server listens, or while the cluster is down.
const SERVER_PORTS: std::ops::Range<u16> = 20_000..32_000;
/// Tries for each port.
const PORT_TRIES: usize = 1_000;

/// Ports on which no process listens. Voters must know each other's ports before they start.
pub(crate) fn free_ports(host: &str, n: usize) -> Result<Vec<u16>, CliError> {
    let failed = |e: std::io::Error| CliError::usage(format!("--address {host}: {e}"));
    let mut random = [0; 2];
    getrandom::fill(&mut random).map_err(|e| CliError::usage(format!("random numbers: {e}")))?;
    let first = usize::from(u16::from_le_bytes(random));
    // All listeners stay open until the end, so that the ports differ.
    let mut listeners: Vec<std::net::TcpListener> = Vec::new();
    let mut tries = (0..PORT_TRIES * n).map(|i| {
        let port = SERVER_PORTS.start + ((first + i) % SERVER_PORTS.len()) as u16;
        std::net::TcpListener::bind((host, port))
    });
    while listeners.len() < n {
        match tries.next() {
            Some(Ok(listener)) => listeners.push(listener),
            Some(Err(e)) if e.kind() == std::io::ErrorKind::AddrInUse => {}
            Some(Err(e)) => return Err(failed(e)),
            None => return Err(CliError::usage(format!("--address {host}: no port is free"))),
        }
    }
    listeners.iter().map(|l| Ok(l.local_addr().map_err(failed)?.port())).collect()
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
        if begun.elapsed() > START_PATIENCE {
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
    cli: &Cli,
    layout: &Layout,
    config: &ClusterConfig,
    status: &ClusterStatus,
    started: bool,
    args: &Up,
) -> Result<(), CliError> {
    let page = crate::page::link::of_operator(layout);
    if cli.json {
        return output::json(&serde_json::json!({
            "dir": layout.dir(), "started": started, "meta": layout.load_endpoints()?.meta,
            "bucket": status.bucket, "nodes": status.map.nodes.len(),
            "metrics": crate::watched::url(config), "page": page,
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
    if let Some(url) = crate::watched::url(config) {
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

/// Time limit of one shutdown call. A call works for about a second, then reports its progress.
const SHUTDOWN_PATIENCE: Duration = Duration::from_secs(30);
/// Lower limit, however short `--patience` is: the call must be able to report progress.
const SHUTDOWN_PATIENCE_MIN: Duration = Duration::from_secs(5);
/// Time limit for the controller to stop all machines and servers.
const STOP_PATIENCE: Duration = Duration::from_secs(120);

/// `ebb down`. The program that the cluster runs does the work: this one may have another wire
/// version.
pub(crate) async fn down_command(cli: &Cli, args: &Down) -> Result<(), CliError> {
    let local = crate::cluster_commands::local_layout(cli);
    let Some(program) = local.as_ref().and_then(program::of_cluster) else {
        return down(cli, args).await;
    };
    let error = program::command(&program).args(std::env::args_os().skip(1)).exec();
    Err(CliError::new(format!("cannot run the cluster's program, {}: {error}", program.display())))
}

/// Flushes everything, then stops.
async fn down(cli: &Cli, args: &Down) -> Result<(), CliError> {
    if cli.cluster.is_some() {
        return down_elsewhere(cli, args).await;
    }
    let layout = find::layout(cli)?;
    if !layout.exists() {
        return Err(CliError::no_cluster(format!(
            "there is no cluster in {}",
            layout.dir().display()
        )));
    }
    let Some(pid) = process::living(&layout, "controller") else {
        let voters = layout.load()?.voters();
        let servers = voters.iter().map(|v| process_name(v.id)).chain(["s3".to_owned()]);
        if servers.into_iter().any(|n| process::living(&layout, &n).is_some()) {
            return Err(CliError::new(
                "the controller is dead, but servers still run: run `ebb up`, which takes them over, then `ebb down`",
            ));
        }
        return Err(CliError::no_cluster(format!(
            "the cluster in {} is not running",
            layout.dir().display()
        )));
    };
    let mounts = crate::mount_commands::mounts_here(cli).await;
    if args.keep {
        kill(pid, Signal::SIGTERM)
            .map_err(|e| CliError::new(format!("cannot signal the controller: {e}")))?;
    } else {
        shut_down(cli, args, Some(&layout.run(DOWN_FILE))).await?;
    }
    let spinner = output::spinner("stopping the servers", cli.json);
    let deadline = Instant::now() + STOP_PATIENCE;
    let log = layout.log("controller");
    while process::living(&layout, "controller") == Some(pid) {
        if Instant::now() > deadline {
            let log = log.display();
            return Err(CliError::new(format!(
                "the controller (pid {pid}) does not stop: see {log}"
            )));
        }
        tokio::time::sleep(POLL).await;
    }
    spinner.finish_and_clear();
    // Unless an `ebb up` has started the next controller.
    if !args.keep && process::living(&layout, "controller").is_none() {
        let machines = ebb_controller::exec::load(&layout)?.names();
        let left = match (layout.has_metadata(), machines.is_empty()) {
            (true, _) => {
                Some("the controller has ended before it cleared its directory".to_owned())
            }
            (_, false) => Some(format!("{} could not be stopped", machines.join(", "))),
            _ => None,
        };
        if let Some(left) = left {
            return Err(CliError::new(format!(
                "the cluster is shut down, but {left}: see {}. `ebb up` and `ebb down` try again",
                log.display()
            )));
        }
    }
    for mount in mounts {
        eprintln!("ebb: {mount} is still mounted, and its calls wait: run `ebb umount {mount}`");
    }
    if cli.json {
        return output::json(&serde_json::json!({ "down": true, "kept": args.keep }));
    }
    output::line(if args.keep {
        "the cluster is down; dirty data stays in its directory for the next `ebb up`"
    } else if layout.load()?.read_only {
        "the cluster is down"
    } else if args.abandon {
        "the cluster is down; data that the bucket didn't have was dropped"
    } else {
        "the cluster is down; everything is in the bucket"
    })
}

/// Like [`down`], for a cluster whose servers are not started by a controller here.
async fn down_elsewhere(cli: &Cli, args: &Down) -> Result<(), CliError> {
    if args.keep {
        return Err(CliError::usage(
            "--keep needs no command for this cluster: just stop the servers on their machines",
        ));
    }
    shut_down(cli, args, None).await?;
    if cli.json {
        return output::json(&serde_json::json!({ "down": false, "flushed": true }));
    }
    let state =
        if args.abandon { "dirty data was given up" } else { "everything is in the bucket" };
    output::line(&format!("{state}; now stop the servers on their machines"))
}

/// Stops all writers, and flushes. If that fails or is interrupted, the writers go on. Else
/// it makes the file `for_controller`, and then the shutdown final (R102).
async fn shut_down(cli: &Cli, args: &Down, for_controller: Option<&Path>) -> Result<(), CliError> {
    crate::job_commands::before_down(cli, args).await?;
    let meta = find::meta(cli)?;
    if !args.abandon {
        crate::cluster_commands::retry_refused(&meta).await?;
    }
    // A closed terminal doesn't end the shutdown halfway.
    let _hangup = signal(SignalKind::hangup());
    let first = crate::serve::stop()?;
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&interrupted);
    tokio::spawn(async move {
        first.await;
        flag.store(true, Ordering::Relaxed);
        eprintln!("ebb: finishing the current step; Ctrl-C again exits at once");
        if let Ok(second) = crate::serve::stop() {
            second.await;
        }
        std::process::exit(130);
    });
    let spinner = output::spinner("flushing to S3", cli.json);
    let flushed = flush_all(&meta, args, &interrupted, |m| spinner.set_message(m)).await;
    spinner.finish_and_clear();
    // The file is empty, so that a full disk takes it.
    let make = |file: &Path| {
        std::fs::write(file, "").map_err(|e| CliError::new(format!("{}: {e}", file.display())))
    };
    if let Err(error) = flushed.and_then(|()| for_controller.map_or(Ok(()), make)) {
        if let Err(e) = admin(&meta, AdminCall::Resume).await {
            eprintln!("ebb: writers go on when the metadata servers can undo the shutdown: {e}");
        }
        return Err(error);
    }
    let patience = Duration::from_secs(args.patience).max(SHUTDOWN_PATIENCE_MIN);
    admin_within(&meta, AdminCall::ConfirmShutdown, patience).await.map_err(|e| {
        CliError::unsafe_to_go_on(format!("the cluster may still run, see `ebb status`: {e}"))
    })?;
    Ok(())
}

/// The S3 errors of metadata servers and data nodes, for the message of a failure.
async fn s3_errors(meta: &MetaClient) -> String {
    let Ok(status) = status(meta).await else { return String::new() };
    let nodes = status.nodes.into_iter().filter_map(|n| n.s3_error);
    let mut errors: Vec<String> =
        status.s3_error.into_iter().chain(nodes).map(|(error, _)| error).collect();
    errors.sort();
    errors.dedup();
    errors.iter().map(|error| format!("S3: {error}\n")).collect()
}

/// Repeats the shutdown call until nothing is dirty, or `--patience` passes without progress.
async fn flush_all(
    meta: &MetaClient,
    args: &Down,
    interrupted: &AtomicBool,
    progress: impl Fn(String),
) -> Result<(), CliError> {
    let patience = Duration::from_secs(args.patience);
    // The last call has little time, so its error says less.
    let (mut best, mut first_error) = (u64::MAX, None);
    let mut since = Instant::now();
    loop {
        let call = AdminCall::Shutdown { abandon: args.abandon };
        let rest = patience.saturating_sub(since.elapsed());
        let rest = rest.clamp(SHUTDOWN_PATIENCE_MIN, SHUTDOWN_PATIENCE);
        let report = match admin_within(meta, call, rest).await {
            Ok(AdminReply::Flushed(report)) => {
                first_error = None;
                report
            }
            Ok(other) => return Err(CliError::new(format!("unexpected reply {other:?}"))),
            // A new leader will be elected soon.
            Err(e) if since.elapsed() < patience => {
                tracing::debug!(error = %e, "the shutdown call failed, trying again");
                first_error.get_or_insert(e);
                FlushReport { remaining: best, ..FlushReport::default() }
            }
            Err(e) => {
                return Err(CliError::unsafe_to_go_on(format!(
                    "the cluster did not shut down within {} s: {}\n{}`ebb down --keep` stops it \
                     without S3. It then still owns the bucket, so another cluster needs \
                     --steal-bucket",
                    args.patience,
                    first_error.unwrap_or(e),
                    s3_errors(meta).await
                )));
            }
        };
        // Only between two calls: a running call could release the bucket after the resume.
        if interrupted.load(Ordering::Relaxed) {
            return Err(CliError::unsafe_to_go_on("interrupted; the cluster still runs"));
        }
        if report.remaining == 0 {
            return Ok(());
        }
        progress(format!("flushing to S3: {} left", report.remaining));
        if report.remaining < best || report.flushed > 0 || report.is_uploading {
            best = report.remaining;
            since = Instant::now();
        }
        if since.elapsed() >= patience {
            let failed: Vec<String> =
                report.failed.iter().map(|(p, why)| format!("  {p}: {why}")).collect();
            return Err(CliError::unsafe_to_go_on(format!(
                "{} files are not in S3, and none was written for {} s; the cluster still runs.\n{}{}\n\
                 `ebb down --keep` stops it and keeps these files for the next `ebb up`; \
                 `ebb down --abandon` drops them.",
                report.remaining,
                args.patience,
                s3_errors(meta).await,
                failed.join("\n")
            )));
        }
        tokio::time::sleep(POLL).await;
    }
}
