//! `ebb bench engines`: finds the cluster's nodes on this machine, and runs this program again as
//! the minimal servers. `ebb_bench::engines` has the measurement.

use crate::args::{EngineServer, Engines};
use ebb_bench::engines::{self, Node, Outcome, Plan, ServerArgs};
use ebb_cli::exit::CliError;
use ebb_cli::find;
use ebb_cli::target::GlobalOptions;
use ebb_client::{ClientConfig, Cluster, FileSystem};
use ebb_controller::ClusterDir;
use std::io;
use std::process::Command;
use std::time::Duration;

/// Runs the measurement.
pub(crate) async fn run(
    target: &GlobalOptions,
    args: &Engines,
    progress: impl Fn(&str),
) -> Result<Outcome, CliError> {
    engines::available()?;
    let layout = find::local_cluster_dir(target)?;
    if !layout.has_cluster_config() {
        return Err(CliError::usage(
            "the comparison needs a cluster of this machine (--dir): all servers share one disk and CPU",
        ));
    }
    let (addresses, key) = find::meta_addresses_and_credential(target)?;
    let plan = Plan {
        jobs: args.job.clone(),
        connections: args.connections,
        seconds: args.seconds,
        runs: args.runs,
        file_bytes: args.file,
        dir: layout.dir().to_owned(),
        nodes: nodes(&layout)?,
        meta: addresses.clone(),
        key: key.clone(),
        without_checksums: !args.checksums_only,
        server: command,
    };
    let label = format!("ebb bench engines, pid {}", std::process::id());
    let config = ClientConfig {
        call_timeout: Duration::from_secs(30),
        read_cache_bytes: 0,
        ..ClientConfig::default()
    };
    let cluster = Cluster::connect(addresses, key, &label, config).await?;
    let fs = FileSystem::new(&cluster);
    let result = engines::run(&fs, &plan, progress).await;
    let closed = fs.close().await;
    let outcome = result?;
    closed?;
    Ok(outcome)
}

/// The running data nodes of the cluster, with the ports of their ready files.
fn nodes(layout: &ClusterDir) -> Result<Vec<Node>, CliError> {
    let run = layout.path_in_run_dir("");
    let entries =
        std::fs::read_dir(&run).map_err(|e| CliError::new(format!("{}: {e}", run.display())))?;
    let mut found = Vec::new();
    for entry in entries.flatten() {
        let file = entry.file_name();
        let Some(name) = file.to_str().and_then(|f| f.strip_suffix(".pid")) else { continue };
        let Some(pid) = ebb_controller::process::running_pid(layout, name) else { continue };
        let ready = std::fs::read_to_string(layout.path_in_run_dir(&format!("{name}.ready")));
        let ready: Option<serde_json::Value> =
            ready.ok().and_then(|t| serde_json::from_str(&t).ok());
        // Only data nodes have ports in their ready files.
        let Some(ports) = ready.as_ref().and_then(|r| r.get("ports")?.as_array()) else { continue };
        let ports = ports.iter().filter_map(|p| u16::try_from(p.as_u64()?).ok()).collect();
        found.push(Node { pid: pid.as_raw(), ports });
    }
    Ok(found)
}

/// The command that runs this program as a minimal server.
fn command(args: &ServerArgs) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["engine-server", "--engine", args.engine.name(), "--file"]);
    command.arg(&args.file).arg("--cpu").arg(args.cpu.to_string());
    if !args.checksums {
        command.arg("--no-checksums");
    }
    Ok(command)
}

/// Runs `ebb bench engine-server`, on a thread without a tokio runtime.
pub(crate) async fn serve(args: &EngineServer) -> Result<(), CliError> {
    let args = ServerArgs {
        engine: args.engine,
        file: args.file.clone(),
        cpu: args.cpu,
        checksums: !args.no_checksums,
    };
    let server = std::thread::Builder::new().name("engine".into());
    let server = server
        .spawn(move || engines::serve(&args))
        .map_err(|e| CliError::new(format!("cannot start a thread: {e}")))?;
    let ended = tokio::task::spawn_blocking(move || server.join())
        .await
        .map_err(|e| CliError::new(e.to_string()))?;
    ended.map_err(|_| CliError::new("the engine panicked"))??;
    Ok(())
}
