//! Turns the arguments into plans, and prints the results. The library has the measurements.

use crate::args::{Chunk, Cli, Files, Gateway, Meta, Model, Mount, Sort, What};
use crate::{crowd, engines as engines_command, history};
use ebb_bench::report::ToReport;
use ebb_bench::{BenchError, chunk, files, gateway, meta, model, mount, sort};
use ebb_bucket::BucketConfig;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_client::{ClientConfig, Cluster, FileSystem, InodeId};
use ebb_controller::ClusterDir;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_metaplane_protocol::{AdminCall, Request};
use ebb_rpc::Credential;
use ebb_rpc::{CallerIdentity, MetaClient};
use serde::Serialize;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout of a flush between jobs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1800);
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `ebb bench`.
pub(crate) async fn bench(cli: &Cli) -> Result<(), CliError> {
    let target = &cli.target;
    match &cli.what {
        What::Chunk(a) if a.beside.is_some() => {
            print(target, "beside", run_beside(target, a)).await
        }
        What::Chunk(a) => print_outcome(target, &run_chunk(target, plan(target, a)?).await?),
        What::Mount(a) => print_outcome(target, &run_mount(target, a).await?),
        What::Model(a) => print(target, "model", run_model(target, a)).await,
        What::Meta(a) => print(target, "meta", run_meta(target, a)).await,
        What::Files(a) => print(target, "files", run_files(target, a)).await,
        What::Crowd(a) => crowd::run(target, a).await,
        What::Gateway(a) => print(target, "gateway", run_gateway(target, a)).await,
        What::Sort(a) => run_sort(target, a).await,
        What::Engines(a) => {
            print(target, "engines", engines_command::run(target, a, progress(target))).await
        }
        What::EngineServer(a) => engines_command::serve(a).await,
        What::History(a) => history::run(target, a).await,
        What::All(a) => all(target, a).await,
    }
}

/// Runs a benchmark. Prints the machine's state before it, and its outcome, which has the key
/// `name` in the JSON document.
pub(crate) async fn print(
    target: &GlobalOptions,
    name: &str,
    benchmark: impl Future<Output = Result<impl Serialize + ToReport, CliError>>,
) -> Result<(), CliError> {
    let machine = machine();
    let outcome = benchmark.await?;
    match target.json {
        true => output::print_json(&serde_json::json!({ "machine": machine, name: outcome })),
        false => output::print_lines(&format!("{machine}\n\n{}", outcome.to_report())),
    }
}

/// Prints an outcome without a description of the machine.
fn print_outcome(
    target: &GlobalOptions,
    outcome: &(impl Serialize + ToReport),
) -> Result<(), CliError> {
    if target.json {
        output::print_json(outcome)
    } else {
        output::print_lines(&outcome.to_report().to_string())
    }
}

/// Returns a function that prints progress to stderr, so that stdout has only the results.
pub(crate) fn progress(target: &GlobalOptions) -> impl Fn(&str) + Send + 'static {
    let quiet = target.json;
    move |what: &str| {
        if !quiet {
            eprintln!("{what}");
        }
    }
}

fn plan(target: &GlobalOptions, args: &Chunk) -> Result<chunk::Plan, CliError> {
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
        key: find::meta_addresses_and_credential(target)?.1,
    })
}

async fn run_chunk(target: &GlobalOptions, plan: chunk::Plan) -> Result<chunk::Outcome, CliError> {
    let (addresses, key) = find::meta_addresses_and_credential(target)?;
    let fs = connect(addresses, key, plan.deepest()).await?;
    let result = chunk::run(&fs, &plan, progress(target)).await;
    let closed = fs.close().await;
    let outcome = result?;
    closed?;
    Ok(outcome)
}

/// Runs `ebb bench chunk --beside DIR`.
async fn run_beside(target: &GlobalOptions, args: &Chunk) -> Result<chunk::Beside, CliError> {
    let plan = plan(target, args)?;
    let side = async |addresses: Vec<String>, key: Credential| {
        let fs = connect(addresses, key.clone(), plan.deepest()).await?;
        let reply = fs.cluster().send_admin_call(AdminCall::Status, STATUS_TIMEOUT).await?;
        Ok::<_, CliError>(chunk::Side { fs, key, replicas: reply.into_status()?.replicas.into() })
    };
    let dir = args.beside.as_deref().unwrap_or(Path::new("."));
    let (this, other) =
        (find::meta_addresses_and_credential(target)?, find::local_meta_addresses_and_key(dir)?);
    if this.0 == other.0 {
        return Err(CliError::usage("--beside names the same cluster"));
    }
    let (this, other) = (side(this.0, this.1).await?, side(other.0, other.1).await?);
    let result = chunk::beside(&this, &other, &plan, progress(target)).await;
    let closed = (this.fs.close().await, other.fs.close().await);
    let outcome = result?;
    closed.0?;
    closed.1?;
    Ok(outcome)
}

async fn connect(
    addresses: Vec<String>,
    key: Credential,
    deepest: usize,
) -> Result<FileSystem, CliError> {
    let label = format!("ebb bench, pid {}", std::process::id());
    // Without readahead each read is a request to a data node.
    let read_cache_bytes = 0;
    // The client must not limit the requests in flight to less than the depth.
    let writes_in_flight_max = ClientConfig::default().writes_in_flight_max.max(deepest);
    let config = ClientConfig {
        call_timeout: Duration::from_secs(30),
        read_cache_bytes,
        writes_in_flight_max,
        ..ClientConfig::default()
    };
    let cluster = Cluster::connect(addresses, key, &label, config).await?;
    Ok(FileSystem::new(&cluster))
}

/// Flushes everything to S3.
pub(crate) async fn flush(meta: &MetaClient) -> Result<(), String> {
    let call = Request::Admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true });
    let response = meta.call(&call, FLUSH_TIMEOUT).await.map_err(|e| e.to_string())?;
    let reply = response.into_admin().map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
    match reply.into_flushed().map_err(|e| e.to_string())?.failed_paths_and_reasons.first() {
        None => Ok(()),
        Some((path, why)) => Err(format!("{path}: {why}")),
    }
}

async fn run_mount(target: &GlobalOptions, args: &Mount) -> Result<mount::Outcome, CliError> {
    check_mounted(&args.target)?;
    if let Some(plain) = &args.plain
        && !plain.is_dir()
    {
        return Err(CliError::usage(format!("--plain {} is not a directory", plain.display())));
    }
    let meta = find::admin_meta_client(target)?;
    let plan = mount::Plan {
        dir: args.target.clone(),
        plain: args.plain.clone(),
        runs: args.runs,
        file_bytes: args.file,
        files: args.files,
        seconds: args.seconds,
        machine_caches: true,
    };
    let progress = progress(target);
    let runtime = tokio::runtime::Handle::current();
    let settle = move || runtime.block_on(flush(&meta));
    let work = tokio::task::spawn_blocking(move || mount::run(&plan, settle, progress));
    Ok(work.await.map_err(|e| CliError::new(format!("the measurement panicked: {e}")))??)
}

async fn run_model(target: &GlobalOptions, args: &Model) -> Result<Vec<model::Record>, CliError> {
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
    let (addresses, key) = find::meta_addresses_and_credential(target)?;
    let (fs, progress) = (connect(addresses, key, 1).await?, progress(target));
    let (cluster, runtime) = (fs.cluster(), tokio::runtime::Handle::current());
    let evict = move || {
        let call = AdminCall::Evict { inode: InodeId::from_st_ino(number) };
        Ok(runtime.block_on(cluster.send_admin_call(call, FLUSH_TIMEOUT)).map(drop)?)
    };
    let rows = tokio::task::spawn_blocking(move || model::run(&plan, evict, progress)).await;
    fs.close().await?;
    Ok(rows.map_err(|e| CliError::new(format!("the measurement panicked: {e}")))??)
}

pub(crate) fn library_config(target: &GlobalOptions) -> Result<ebbtide::Config, CliError> {
    let (addresses, key) = find::meta_addresses_and_credential(target)?;
    let servers = addresses.join(",");
    let config = match &key {
        Credential::Key(key) => ebbtide::Config::with_key(&servers, &key.to_hex()),
        _ => ebbtide::Config::with_token(
            &servers,
            &key.token().map(|t| t.to_text()).unwrap_or_default(),
        ),
    };
    Ok(config.map_err(BenchError::from)?.label("ebb bench"))
}

async fn run_files(target: &GlobalOptions, args: &Files) -> Result<files::Outcome, CliError> {
    let redis = match args.baseline {
        false => None,
        true => Some(own_directory(target, "--baseline works beside the cluster's own files")?),
    };
    let plan = files::Plan {
        meta: find::admin_meta_client(target)?,
        cluster: library_config(target)?,
        sizes: args.size.clone(),
        clients: args.clients.clone(),
        seconds: args.seconds,
        runs: args.runs,
        redis,
        bucket: args.bucket.as_deref().map(bucket_of).transpose()?,
    };
    Ok(files::run(&plan, progress(target)).await?)
}

fn bucket_of(url: &str) -> Result<BucketConfig, CliError> {
    BucketConfig::from_url(url)
        .ok_or_else(|| CliError::usage("--bucket must be s3://BUCKET[/PREFIX]"))
}

async fn run_gateway(
    target: &GlobalOptions,
    args: &Gateway,
) -> Result<Vec<gateway::Record>, CliError> {
    let layout = ClusterDir::new(own_directory(target, "this measures the gateway of `ebb up`")?);
    let (address, key) =
        (find::local_gateway_address(&layout)?, find::gateway_s3_credentials(target, &layout)?);
    let own = BucketConfig::new(bucket_of(&layout.load_config()?.bucket)?.bucket);
    let mut sides = vec![
        own.with_endpoint(format!("http://{address}"))
            .with_credentials(key.access_key_id, key.secret_access_key),
    ];
    let variable = |name| std::env::var(name).map_err(|_| CliError::usage(format!("set {name}")));
    for url in &args.beside {
        let (access, secret) = (variable("AWS_ACCESS_KEY_ID")?, variable("AWS_SECRET_ACCESS_KEY")?);
        let bucket = bucket_of(args.bucket.as_deref().unwrap_or_default())?;
        sides.push(bucket.with_endpoint(url).with_credentials(access, secret));
    }
    let jobs = args.job.iter().map(|job| (job.size.into(), job.depth.max(1))).collect();
    let plan = gateway::Plan { sides, jobs, seconds: args.seconds, runs: args.runs };
    let meta = find::admin_meta_client(target)?;
    Ok(gateway::run(&plan, async || flush(&meta).await, progress(target)).await?)
}

async fn run_meta(target: &GlobalOptions, args: &Meta) -> Result<meta::Outcome, CliError> {
    let (addresses, key) = find::meta_addresses_and_credential(target)?;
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
        identity: CallerIdentity::new(key, CallerRole::Client),
    };
    Ok(meta::run(&plan, progress(target)).await?)
}

/// The cluster's directory. Fails unless the cluster runs on this machine; `why` says why that is
/// needed.
fn own_directory(target: &GlobalOptions, why: &str) -> Result<PathBuf, CliError> {
    let layout = find::local_cluster_dir(target)?;
    match layout.has_cluster_config() {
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

/// Runs `ebb bench all`.
async fn all(target: &GlobalOptions, args: &Mount) -> Result<(), CliError> {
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
    if target.json {
        return output::print_json(
            &serde_json::json!({ "machine": machine, "chunk": chunks, "mount": jobs }),
        );
    }
    let (runs, chunks, jobs) = (args.runs, chunks.to_report(), jobs.to_report());
    output::print_lines(&format!("{machine}; medians of {runs} runs\n\n{chunks}\n\n{jobs}"))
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
        output::format_bytes(kib * 1024),
        kernel.trim()
    )
}

/// Runs `ebb bench sort`, or one of its workers.
async fn run_sort(target: &GlobalOptions, args: &Sort) -> Result<(), CliError> {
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
    let (meta, bucket) = (find::admin_meta_client(target)?, bucket.transpose()?);
    let plan = sort::Plan { cluster, meta, workers, bytes, runs, redis, bucket };
    print(target, "sort", async { Ok::<_, CliError>(sort::run(&plan, progress(target)).await?) })
        .await
}
