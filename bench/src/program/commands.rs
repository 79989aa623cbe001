//! Turns the arguments into plans, and prints the results. The library has the measurements.

use crate::args::{
    Chunk, Cli, Files, Gateway, Memory, Meta, Model, Mount, Recovery, Sort, Token, What,
};
use crate::{engines as engines_command, history};
use ebb_bench::memory::{Kind, Subject};
use ebb_bench::{
    BenchError, chunk, engines, files, gateway, index, memory, meta, model, mount, recovery, sort,
    token,
};
use ebb_bucket::BucketConfig;
use ebb_cli::exit::CliError;
use ebb_cli::target::Target;
use ebb_cli::{find, output};
use ebb_client::{Cluster, Config, FileSystem, InodeId};
use ebb_controller::Layout;
use ebb_dataplane_protocol::auth::Role;
use ebb_metaplane_protocol::{AdminCall, AdminReply, Request, Response};
use ebb_rpc::Credential;
use ebb_rpc::{Identity, MetaClient};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout of a flush between jobs.
const FLUSH_PATIENCE: Duration = Duration::from_secs(1800);
const STATUS_PATIENCE: Duration = Duration::from_secs(30);

/// Runs `ebb bench`.
pub(crate) async fn bench(cli: &Cli) -> Result<(), CliError> {
    let target = &cli.target;
    match &cli.what {
        What::Chunk(a) if a.beside.is_some() => {
            let machine = machine();
            let outcome = run_beside(target, a).await?;
            let document = serde_json::json!({ "machine": machine, "beside": outcome });
            print(target, &document, || format!("{machine}\n\n{}", chunk::beside_table(&outcome)))
        }
        What::Chunk(a) => {
            let outcome = run_chunk(target, plan(target, a)?).await?;
            print(target, &outcome, || chunk::table(&outcome))
        }
        What::Mount(a) => {
            let outcome = run_mount(target, a).await?;
            print(target, &outcome, || mount::table(&outcome))
        }
        What::Model(a) => {
            let (machine, rows) = (machine(), run_model(target, a).await?);
            let document = serde_json::json!({ "machine": machine, "model": rows });
            print(target, &document, || format!("{machine}\n\n{}", model::table(&rows)))
        }
        What::Meta(a) => {
            let machine = machine();
            let outcome = run_meta(target, a).await?;
            let document = serde_json::json!({ "machine": machine, "meta": outcome });
            print(target, &document, || format!("{machine}\n\n{}", meta::table(&outcome)))
        }
        What::Files(a) => {
            let machine = machine();
            let outcome = run_files(target, a).await?;
            let document = serde_json::json!({ "machine": machine, "files": outcome });
            print(target, &document, || format!("{machine}\n\n{}", files::table(&outcome)))
        }
        What::Gateway(a) => {
            let (machine, rows) = (machine(), run_gateway(target, a).await?);
            let document = serde_json::json!({ "machine": machine, "gateway": rows });
            print(target, &document, || format!("{machine}\n\n{}", gateway::table(&rows)))
        }
        What::Token(a) => {
            let (machine, rows) = (machine(), run_token(target, a).await?);
            let document = serde_json::json!({ "machine": machine, "token": rows });
            print(target, &document, || format!("{machine}\n\n{}", token::table(&rows)))
        }
        What::Sort(a) => run_sort(target, a).await,
        What::Memory(a) => {
            let (processes, index) = run_memory(target, a).await?;
            let document = memory_document(&processes, &index);
            print(target, &document, || memory_tables(&processes, &index))
        }
        What::Recovery(a) => {
            let machine = machine();
            let rows = run_recovery(target, a).await?;
            let document = serde_json::json!({ "machine": machine, "recovery": rows });
            print(target, &document, || format!("{machine}\n\n{}", recovery::table(&rows)))
        }
        What::Engines(a) => {
            let machine = machine();
            let outcome = engines_command::run(target, a, say(target)).await?;
            let document = serde_json::json!({ "machine": machine, "engines": outcome });
            print(target, &document, || format!("{machine}\n\n{}", engines::table(&outcome)))
        }
        What::EngineServer(a) => engines_command::serve(a).await,
        What::History(a) => history::run(target, a).await,
        What::All(a) => all(target, a).await,
    }
}

fn print(
    target: &Target,
    value: &impl serde::Serialize,
    table: impl FnOnce() -> String,
) -> Result<(), CliError> {
    if target.json { output::json(value) } else { output::line(&table()) }
}

/// Prints steps to stderr, so that stdout has only the figures.
fn say(target: &Target) -> impl Fn(&str) + Send + 'static {
    let quiet = target.json;
    move |what: &str| {
        if !quiet {
            eprintln!("{what}");
        }
    }
}

fn plan(target: &Target, args: &Chunk) -> Result<chunk::Plan, CliError> {
    let baseline = match args.baseline {
        false => None,
        true => Some(own_directory(target, "--baseline runs fio beside the cluster's own files")?),
    };
    Ok(chunk::Plan {
        sizes: args.size.clone(),
        depths: args.depth.clone(),
        seconds: args.seconds,
        file_bytes: args.file,
        operations: match args.only.as_slice() {
            [] => chunk::Operation::USUAL.to_vec(),
            some => some.to_vec(),
        },
        runs: args.runs,
        all_cores: args.all_cores,
        baseline,
        key: find::cluster(target)?.1,
    })
}

async fn run_chunk(target: &Target, plan: chunk::Plan) -> Result<chunk::Outcome, CliError> {
    let fs = connect(find::cluster(target)?, plan.deepest()).await?;
    let result = chunk::run(&fs, &plan, say(target)).await;
    let closed = fs.close().await;
    let outcome = result?;
    closed?;
    Ok(outcome)
}

/// Runs `ebb bench chunk --beside DIR`.
async fn run_beside(target: &Target, args: &Chunk) -> Result<chunk::Beside, CliError> {
    let plan = plan(target, args)?;
    let side = async |found: (Vec<String>, Credential)| {
        let key = found.1.clone();
        let fs = connect(found, plan.deepest()).await?;
        let replicas = match fs.cluster().admin(AdminCall::Status, STATUS_PATIENCE).await? {
            AdminReply::Status(status) => status.replicas,
            other => return Err(CliError::new(format!("unexpected reply {other:?}"))),
        };
        Ok(chunk::Side { fs, key, replicas: replicas.into() })
    };
    let dir = args.beside.as_deref().unwrap_or(Path::new("."));
    let (this, other) = (find::cluster(target)?, find::cluster_in(dir)?);
    if this.0 == other.0 {
        return Err(CliError::usage("--beside names the same cluster"));
    }
    let (this, other) = (side(this).await?, side(other).await?);
    let result = chunk::beside(&this, &other, &plan, say(target)).await;
    let closed = (this.fs.close().await, other.fs.close().await);
    let outcome = result?;
    closed.0?;
    closed.1?;
    Ok(outcome)
}

async fn connect(
    (addresses, key): (Vec<String>, Credential),
    deepest: usize,
) -> Result<FileSystem, CliError> {
    let label = format!("ebb bench, pid {}", std::process::id());
    // Without readahead each read is a request to a data node.
    let patience = Duration::from_secs(30);
    // The client must not limit the requests in flight to less than the depth.
    let write_window = Config::default().write_window.max(deepest);
    let config = Config { patience, read_cache_bytes: 0, write_window, ..Config::default() };
    let cluster = Cluster::connect(addresses, key, &label, config).await?;
    Ok(FileSystem::new(&cluster))
}

/// Flushes everything to S3.
async fn flush(meta: &MetaClient) -> Result<(), String> {
    let call = Request::Admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true });
    match meta.call(&call, FLUSH_PATIENCE).await.map_err(|e| e.to_string())? {
        Response::Admin(Ok(AdminReply::Flushed(report))) => match report.failed.first() {
            None => Ok(()),
            Some((path, why)) => Err(format!("{path}: {why}")),
        },
        Response::Admin(Err(e)) => Err(e.to_string()),
        other => Err(format!("unexpected reply {other:?}")),
    }
}

async fn run_mount(target: &Target, args: &Mount) -> Result<mount::Outcome, CliError> {
    check_mounted(&args.target)?;
    if let Some(plain) = &args.plain
        && !plain.is_dir()
    {
        return Err(CliError::usage(format!("--plain {} is not a directory", plain.display())));
    }
    let meta = find::meta(target)?;
    let plan = mount::Plan {
        dir: args.target.clone(),
        plain: args.plain.clone(),
        runs: args.runs,
        file_bytes: args.file,
        files: args.files,
        seconds: args.seconds,
        machine_caches: true,
    };
    let say = say(target);
    let runtime = tokio::runtime::Handle::current();
    let settle = move || runtime.block_on(flush(&meta));
    let work = tokio::task::spawn_blocking(move || mount::run(&plan, settle, say));
    Ok(work.await.map_err(|e| CliError::new(format!("the measurement panicked: {e}")))??)
}

async fn run_model(target: &Target, args: &Model) -> Result<Vec<model::Row>, CliError> {
    check_mounted(&args.model)?;
    let number = std::fs::metadata(&args.model).map_err(|e| CliError::usage(e.to_string()))?.ino();
    let plan = model::Plan {
        dir: args.model.clone(),
        url: args.url.clone(),
        scratch: own_directory(target, "the copy goes beside the cluster's own files")?
            .join("bench-model"),
        python: args.python.clone(),
        servers: args.servers.clone(),
        runs: args.runs,
    };
    let (fs, say) = (connect(find::cluster(target)?, 1).await?, say(target));
    let (cluster, runtime) = (fs.cluster(), tokio::runtime::Handle::current());
    let evict = move || {
        let call = AdminCall::Evict { inode: InodeId::of_number(number) };
        Ok(runtime.block_on(cluster.admin(call, FLUSH_PATIENCE)).map(drop)?)
    };
    let rows = tokio::task::spawn_blocking(move || model::run(&plan, evict, say)).await;
    fs.close().await?;
    Ok(rows.map_err(|e| CliError::new(format!("the measurement panicked: {e}")))??)
}

fn library_config(target: &Target) -> Result<ebbtide::Config, CliError> {
    let (addresses, key) = find::cluster(target)?;
    let servers = addresses.join(",");
    let config = match &key {
        Credential::Key(key) => ebbtide::Config::with_key(&servers, &key.to_hex()),
        _ => ebbtide::Config::with_token(
            &servers,
            &key.token().map(|t| t.text()).unwrap_or_default(),
        ),
    };
    Ok(config.map_err(BenchError::from)?.label("ebb bench"))
}

async fn run_files(target: &Target, args: &Files) -> Result<files::Outcome, CliError> {
    let redis = match args.baseline {
        false => None,
        true => Some(own_directory(target, "--baseline works beside the cluster's own files")?),
    };
    let plan = files::Plan {
        meta: find::meta(target)?,
        cluster: library_config(target)?,
        sizes: args.size.clone(),
        clients: args.clients.clone(),
        seconds: args.seconds,
        runs: args.runs,
        redis,
    };
    Ok(files::run(&plan, say(target)).await?)
}

fn bucket_of(url: &str) -> Result<BucketConfig, CliError> {
    BucketConfig::from_url(url)
        .ok_or_else(|| CliError::usage("--bucket must be s3://BUCKET[/PREFIX]"))
}

async fn run_gateway(target: &Target, args: &Gateway) -> Result<Vec<gateway::Row>, CliError> {
    let layout = Layout::new(own_directory(target, "this measures the gateway of `ebb up`")?);
    let (address, key) = (find::gateway(&layout)?, find::s3_key(target, &layout)?);
    let own = BucketConfig::new(bucket_of(&layout.load()?.bucket)?.bucket);
    let mut sides = vec![
        own.with_endpoint(format!("http://{address}")).with_credentials(key.access, key.secret),
    ];
    let variable = |name| std::env::var(name).map_err(|_| CliError::usage(format!("set {name}")));
    for url in &args.beside {
        let (access, secret) = (variable("AWS_ACCESS_KEY_ID")?, variable("AWS_SECRET_ACCESS_KEY")?);
        let bucket = bucket_of(args.bucket.as_deref().unwrap_or_default())?;
        sides.push(bucket.with_endpoint(url).with_credentials(access, secret));
    }
    let jobs = args.job.iter().map(|job| (job.size.into(), job.depth.max(1))).collect();
    let plan = gateway::Plan { sides, jobs, seconds: args.seconds, runs: args.runs };
    let meta = find::meta(target)?;
    Ok(gateway::run(&plan, async || flush(&meta).await, say(target)).await?)
}

async fn run_token(target: &Target, args: &Token) -> Result<Vec<token::Row>, CliError> {
    let token = find::token(target)?.ok_or_else(|| CliError::usage("give --token-file"))?;
    let (addresses, key) = find::cluster_in(&own_directory(target, "this needs the key")?)?;
    let token = connect((addresses.clone(), token), 1).await?;
    let key = connect((addresses, key), 1).await?;
    let rows = token::run([&token, &key], &args.path, args.seconds, say(target)).await;
    token.close().await.and(key.close().await)?;
    Ok(rows?)
}

async fn run_meta(target: &Target, args: &Meta) -> Result<meta::Outcome, CliError> {
    let (addresses, key) = find::cluster(target)?;
    let plain = match args.baseline {
        false => None,
        true => Some(own_directory(target, "--baseline works beside the cluster's own files")?),
    };
    let plan = meta::Plan {
        clients: args.clients,
        files: args.files,
        runs: args.runs,
        known: args.known,
        entries: args.entries,
        plain,
        addresses,
        identity: Identity::new(key, Role::Client),
    };
    Ok(meta::run(&plan, say(target)).await?)
}

/// The cluster's directory, if the cluster runs on this machine.
fn own_directory(target: &Target, why: &str) -> Result<PathBuf, CliError> {
    let layout = find::layout(target)?;
    match layout.exists() {
        true => Ok(layout.dir().to_owned()),
        false => Err(CliError::usage(format!("{why}: --dir must be a cluster of this machine"))),
    }
}

/// Checks that a directory is on a mount. Otherwise another file system would be measured.
fn check_mounted(dir: &Path) -> Result<(), CliError> {
    let absolute = std::fs::canonicalize(dir)
        .map_err(|e| CliError::usage(format!("{}: {e}", dir.display())))?;
    let table = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let found = table
        .lines()
        .filter_map(|line| {
            let mut fields = line.split(' ').skip(1);
            let point = fields.next()?.replace("\\040", " ");
            let kind = fields.next()?;
            absolute.starts_with(&point).then(|| (point.len(), kind.to_owned()))
        })
        .max_by_key(|(len, _)| *len);
    match found {
        Some((_, kind)) if kind.starts_with("fuse") => Ok(()),
        _ => Err(CliError::usage(format!(
            "{0} is not on a mount of Ebbtide: run `ebb mount {0}` first",
            dir.display()
        ))),
    }
}

async fn run_memory(
    target: &Target,
    args: &Memory,
) -> Result<(Vec<memory::Row>, Vec<index::Row>), CliError> {
    let layout = find::layout(target)?;
    let processes = memory::run(&subjects(&layout)?);
    let (gib, say) = (args.index, say(target));
    let index = match gib {
        0 => Vec::new(),
        gib => tokio::task::spawn_blocking(move || index::run(gib, say))
            .await
            .map_err(|e| CliError::new(format!("the measurement panicked: {e}")))??,
    };
    Ok((processes, index))
}

async fn run_recovery(target: &Target, args: &Recovery) -> Result<Vec<recovery::Row>, CliError> {
    if !args.target.is_dir() {
        return Err(CliError::usage(format!("{} is not a directory", args.target.display())));
    }
    let plan = recovery::Plan {
        dir: args.target.clone(),
        capacity_bytes: args.capacity,
        shapes: match args.shape.as_slice() {
            [] => recovery::Shape::ALL.to_vec(),
            some => some.to_vec(),
        },
        runs: args.runs,
        data: args.data,
    };
    let say = say(target);
    let work = tokio::task::spawn_blocking(move || recovery::run(&plan, say));
    Ok(work.await.map_err(|e| CliError::new(format!("the measurement panicked: {e}")))??)
}

/// The cluster's servers, found by their pid files, and its mounts, found in /proc.
fn subjects(layout: &Layout) -> Result<Vec<Subject>, CliError> {
    let mut found = Vec::new();
    if layout.exists() {
        let config = layout.load()?;
        let arena_bytes = config.tuning.arena_bytes * u64::from(config.tuning.cores_per_node);
        let run = layout.run("");
        let entries = std::fs::read_dir(&run)
            .map_err(|e| CliError::new(format!("{}: {e}", run.display())))?;
        for entry in entries.flatten() {
            let file = entry.file_name();
            let Some(name) = file.to_str().and_then(|f| f.strip_suffix(".pid")) else { continue };
            let Some(pid) = ebb_controller::process::living(layout, name) else { continue };
            let kind = match name.starts_with("node-") {
                true => Kind::Data { arena_bytes },
                false => Kind::Other,
            };
            found.push(Subject { name: name.to_owned(), pid: pid.as_raw(), kind });
        }
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    found.extend(mounts(layout.dir()));
    Ok(found)
}

/// Processes of `ebb` that are mounts of the cluster in `dir`.
fn mounts(dir: &Path) -> Vec<Subject> {
    let mut found = Vec::new();
    let Ok(entries) = std::fs::read_dir("/proc") else { return found };
    for entry in entries.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|n| n.parse().ok()) else { continue };
        let Ok(line) = std::fs::read(entry.path().join("cmdline")) else { continue };
        let words: Vec<String> = line
            .split(|b| *b == 0)
            .filter(|w| !w.is_empty())
            .map(|w| String::from_utf8_lossy(w).into_owned())
            .collect();
        let ours =
            words.first().is_some_and(|w| Path::new(w).file_name().is_some_and(|f| f == "ebb"))
                && words.iter().any(|w| w == "mount");
        let of_this = words
            .windows(2)
            .find(|w| w[0] == "--dir")
            .is_none_or(|w| std::path::absolute(&w[1]).is_ok_and(|d| d == dir));
        let is_keeper =
            std::fs::read(entry.path().join("comm")).is_ok_and(|n| n == b"ebb-keeper\n");
        if ours && of_this && !is_keeper {
            let point = words.last().cloned().unwrap_or_default();
            found.push(Subject { name: format!("mount on {point}"), pid, kind: Kind::Mount });
        }
    }
    found
}

fn memory_document(processes: &[memory::Row], index: &[index::Row]) -> serde_json::Value {
    let sums = memory::with_index(processes, index);
    serde_json::json!({ "processes": processes, "index": index, "node_with_index": sums })
}

fn memory_tables(processes: &[memory::Row], index: &[index::Row]) -> String {
    let mut text = match processes {
        [] => "no server and no mount of this cluster runs on this machine".to_owned(),
        rows => memory::table(rows),
    };
    if !index.is_empty() {
        text += &format!("\n\n{}", index::table(index));
    }
    for sum in memory::with_index(processes, index) {
        text += &format!("\n{sum}");
    }
    text
}

/// Runs `ebb bench all`: all figures with a promised limit. Memory comes after the jobs, because
/// its limit is for the peak.
async fn all(target: &Target, args: &Mount) -> Result<(), CliError> {
    let chunk_args = Chunk {
        size: vec![4 << 10, 1 << 20],
        depth: vec![1, 16],
        seconds: args.seconds,
        file: 256 << 20,
        only: Vec::new(),
        runs: args.runs,
        baseline: true,
        all_cores: false,
        beside: None,
    };
    check_mounted(&args.target)?;
    let machine = machine();
    let chunks = run_chunk(target, plan(target, &chunk_args)?).await?;
    let jobs = run_mount(target, args).await?;
    let (processes, index) = run_memory(target, &Memory { index: 100 }).await?;
    let recovery_args = Recovery {
        target: find::layout(target)?.dir().to_owned(),
        capacity: 20 << 30,
        shape: Vec::new(),
        runs: args.runs,
        data: false,
    };
    let recovery = run_recovery(target, &recovery_args).await?;
    let document = serde_json::json!({
        "machine": machine, "chunk": chunks, "mount": jobs,
        "memory": memory_document(&processes, &index),
        "recovery": recovery,
    });
    print(target, &document, || {
        format!(
            "{machine}; medians of {} runs\n\n{}\n\n{}\n\n{}\n\n{}",
            args.runs,
            chunk::table(&chunks),
            mount::table(&jobs),
            memory_tables(&processes, &index),
            recovery::table(&recovery)
        )
    })
}

/// Describes the machine: "2 cores, 23.4 GiB of memory, Linux 6.18.44, load average 0.31 at the
/// start". On a busy machine only the ratios are useful.
fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let kib: u64 = read("/proc/meminfo")
        .lines()
        .find_map(|l| l.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse().ok())
        .unwrap_or(0);
    let kernel = read("/proc/sys/kernel/osrelease");
    let load = read("/proc/loadavg");
    let load = load.split(' ').next().unwrap_or("unknown");
    format!(
        "{cores} cores, {} of memory, Linux {}, load average {load} at the start",
        output::bytes(kib * 1024),
        kernel.trim()
    )
}

/// Runs `ebb bench sort`, or one of its workers.
async fn run_sort(target: &Target, args: &Sort) -> Result<(), CliError> {
    let cluster = library_config(target)?;
    if let Ok(task) = std::env::var(sort::TASK) {
        let task = serde_json::from_str(&task).map_err(|e| CliError::usage(e.to_string()))?;
        return Ok(sort::work(task, cluster).await?);
    }
    if args.size < 1 << 20 {
        return Err(CliError::usage("--size must be 1MiB or more"));
    }
    let bucket = args.bucket.as_deref().map(bucket_of);
    let Sort { workers, size: bytes, runs, baseline: redis, .. } = *args;
    let plan = sort::Plan { cluster, workers, bytes, runs, redis, bucket: bucket.transpose()? };
    let (machine, outcome) = (machine(), sort::run(&plan, say(target)).await?);
    let document = serde_json::json!({ "machine": machine, "sort": outcome });
    print(target, &document, || format!("{machine}\n\n{}", sort::table(&outcome)))
}
