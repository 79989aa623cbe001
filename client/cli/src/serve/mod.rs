//! `ebb serve …`: runs one server of a cluster. `ebb up` starts the servers this way; in production
//! systemd does.
//!
//! `ebb serve data --config FILE`, for example, takes these steps:
//!
//! 1. `main` sets up the log and the audit trail (`audit.rs`).
//! 2. [`serve_command`] makes any panic end the process (`panics.rs`). It then reads FILE, and
//!    replaces each `${NAME}` by that environment variable.
//! 3. `cluster/permissions.rs` closes the server's directory and key file to other users.
//! 4. The server's own crate runs until SIGTERM or SIGINT (`cluster/orderly.rs`).
//! 5. If the server fails, [`write_start_error_file_if_failed`] writes the error to a file in which
//!    `ebb up` finds it.
//!
//! `metrics.rs` has the metrics of the controller and of the embedded S3 server.

pub(crate) mod audit;
pub(crate) mod metrics;
mod panics;

use crate::cluster::launch::{S3Config, write_start_error_file_if_failed};
use crate::cluster::orderly::{run_controller, wait_for_server_stop_signal};
use crate::cluster::permissions;
use clap::{Args, Subcommand};
use ebb_cli::exit::CliError;
use ebb_controller::ClusterDir;
use ebb_controller::layout::write_atomically;
use ebb_dataplane::{HeartbeatError, NodeError};
use ebb_http::metrics::{MetricsServer, cgroup_memory_limit_bytes};
use panics::PanicPolicy;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The subcommands of `ebb serve`: which kind of server to run.
#[derive(Subcommand, Debug)]
pub(crate) enum ServerKind {
    /// The embedded S3 server
    S3(ConfigFile),
    /// A metadata server
    Meta(ConfigFile),
    /// A data node
    Data(ConfigFile),
    /// An S3 gateway
    Gateway(ConfigFile),
    /// The controller of a local cluster
    Controller {
        /// The cluster's directory
        directory: PathBuf,
    },
}

/// The argument that names a server's configuration file.
#[derive(Args, Debug)]
pub(crate) struct ConfigFile {
    /// The server's configuration file (TOML)
    #[arg(long, value_parser = ebb_cli::target::path_parser())]
    pub config: PathBuf,
}

/// Runs a server until SIGTERM or SIGINT.
pub(crate) async fn serve_command(kind: &ServerKind) -> Result<(), CliError> {
    panics::set_hook(match kind {
        ServerKind::Controller { .. } => PanicPolicy::Restart,
        ServerKind::Gateway(_) => PanicPolicy::AbortUnlessInS3s,
        _ => PanicPolicy::Abort,
    });
    // Set the name that `ps` shows. The kernel names a process after its executable, which would be
    // "exe" if the server was started as /proc/self/exe.
    let _ = nix::sys::prctl::set_name(c"ebb");
    ebb_rpc::limits::raise_open_files_limit();
    let seed = getrandom::u64().map_err(|e| CliError::new(format!("no random bytes: {e}")))?;
    ebb_dataplane_protocol::hash::set_process_hash_seed(seed);
    match kind {
        ServerKind::S3(file) => {
            let config: S3Config = read_config(file)?;
            permissions::make_dir_private(&config.server.dir)?;
            write_start_error_file_if_failed(
                config.ready_file.clone(),
                run_embedded_s3_server(config, file).await,
            )
        }
        ServerKind::Meta(file) => {
            ebb_rpc::awake::spawn_clock_tick_task();
            let mut config: ebb_metaplane::MetaConfig = read_config(file)?;
            config.planner = Some(ebb_controller::plan::plan_scaling_of_remote_nodes);
            permissions::hide_secret_file_from_others(&config.key_file)?;
            permissions::make_server_dir_private(&config.dir)?;
            let ready = config.ready_file.clone();
            if let Some(Err(e)) =
                cgroup_memory_limit_bytes().map(|limit| config.shrink_caches_to_memory_limit(limit))
            {
                return write_start_error_file_if_failed(ready, Err(meta_server_error(e)));
            }
            let stopped = wait_for_server_stop_signal(&file.config)?;
            let result = ebb_metaplane::run_metadata_server(config, stopped).await;
            write_start_error_file_if_failed(ready, result.map_err(meta_server_error))
        }
        ServerKind::Data(file) => {
            let mut config: ebb_dataplane::NodeConfig = read_config(file)?;
            permissions::hide_secret_file_from_others(&config.key_file)?;
            permissions::make_server_dir_private(&config.dir)?;
            let ready = config.ready_file.clone();
            config.size_index_by_devices(ebb_http::metrics::usable_memory_bytes());
            if let Some(Err(e)) =
                cgroup_memory_limit_bytes().map(|limit| config.shrink_to_memory_limit(limit))
            {
                return write_start_error_file_if_failed(ready, Err(CliError::new(e)));
            }
            let result = ebb_dataplane::run(config, wait_for_graceful_stop_signal(file)?).await;
            if let Err(NodeError::Heartbeat(why @ HeartbeatError::Superseded)) = result {
                // Exit with success: this is the normal end of a data node that another process has
                // replaced, and an error would cause a restart.
                tracing::info!(%why, "another process has replaced this node, which ends now");
                return Ok(());
            }
            write_start_error_file_if_failed(ready, result.map_err(CliError::new))
        }
        ServerKind::Gateway(file) => {
            let config: ebb_gateway::GatewayConfig = read_config(file)?;
            permissions::hide_secret_file_from_others(&config.key_file)?;
            write_start_error_file_if_failed(
                config.ready_file.clone(),
                run_gateway(config, file).await,
            )
        }
        ServerKind::Controller { directory } => {
            permissions::make_dir_private(directory)?;
            let cluster_dir = ClusterDir::new(directory);
            tokio::spawn(metrics::serve_controller_metrics(cluster_dir.clone()));
            run_controller(cluster_dir).await
        }
    }
}

/// Converts a metadata server's error to a [`CliError`] with the matching exit code.
fn meta_server_error(e: ebb_metaplane::MetaError) -> CliError {
    use ebb_metaplane::MetaError;
    match e {
        MetaError::NoBucket { .. }
        | MetaError::Denied { .. }
        | MetaError::Refused { .. }
        | MetaError::S3Down { .. } => CliError::s3(e),
        MetaError::Owned { .. } => CliError::data_at_risk(e),
        _ => CliError::new(e),
    }
}

fn read_config<T: serde::de::DeserializeOwned>(file: &ConfigFile) -> Result<T, CliError> {
    let wrong = |why: String| CliError::usage_at_path(&file.config, why);
    let text = ebb_values::read_small_file(&file.config).map_err(|e| wrong(e.to_string()))?;
    permissions::hide_secret_file_from_others(&file.config)?;
    let text = substitute_variables(&text, |name| std::env::var(name).ok()).map_err(wrong)?;
    toml::from_str(&text).map_err(|e| match misplaced_keys::<T>(&text) {
        Some(keys) => wrong(format!(
            "move {} to the top of the file: all lines below a heading such as [bucket] belong to \
             that table",
            keys.join(" and ")
        )),
        None => CliError::from_lines(&format!("{}: {e}", file.config.display()), 2),
    })
}

/// Returns the keys whose move to the top makes a wrong configuration valid, if there are such.
fn misplaced_keys<T: serde::de::DeserializeOwned>(text: &str) -> Option<Vec<String>> {
    let (mut lines, mut keys) = (Vec::from_iter(text.lines()), Vec::new());
    loop {
        let text = lines.join("\n");
        let Err(error) = toml::from_str::<T>(&text) else { return Some(keys) };
        let at = text.get(..error.span()?.start)?.matches('\n').count();
        // Each line moves at most once, because it is above all tables afterwards.
        lines.get(..at)?.iter().find(|line| line.starts_with('['))?;
        keys.push(format!("`{}`", lines.get(at)?.split_once('=')?.0.trim()));
        lines[..=at].rotate_right(1);
    }
}

/// Replaces each `${NAME}` by the value of that variable, escaped for a TOML string. Comment lines
/// stay as they are. `$${` stands for a literal `${`.
fn substitute_variables(
    text: &str,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<String, String> {
    let mut done = String::new();
    for mut line in text.split_inclusive('\n') {
        let is_comment = line.trim_start().starts_with('#');
        while let Some((before, after)) = line.split_once("${").filter(|_| !is_comment) {
            done += before;
            if before.ends_with('$') {
                done.push('{');
                line = after;
                continue;
            }
            let (name, rest) = after.split_once('}').ok_or("a `${` has no `}`; write `$${`")?;
            let value = variable(name).ok_or(format!("the variable {name} is not set"))?;
            done += &value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            line = rest;
        }
        done += line;
    }
    Ok(done)
}

/// Returns a future that completes at the first SIGTERM or SIGINT. A second signal ends the process
/// at once, which loses no acknowledged write.
fn wait_for_graceful_stop_signal(
    file: &ConfigFile,
) -> Result<impl Future<Output = ()> + Send + use<>, CliError> {
    let config_file = file.config.clone();
    let first = wait_for_server_stop_signal(&config_file)?;
    Ok(async move {
        first.await;
        let Ok(second) = wait_for_server_stop_signal(&config_file) else { return };
        tokio::spawn(async {
            second.await;
            std::process::exit(0);
        });
    })
}

async fn run_embedded_s3_server(config: S3Config, file: &ConfigFile) -> Result<(), CliError> {
    let stopped = wait_for_server_stop_signal(&file.config)?;
    let metrics_server = MetricsServer::start("s3", config.metrics).await.map_err(CliError::new)?;
    let server = ebb_local_s3::EmbeddedServer::start(config.server).await.map_err(CliError::s3)?;
    metrics_server.set_metrics_source(metrics::S3Metrics(server.reply_counters()));
    if let Some(path) = &config.ready_file {
        write_ready_file(path, server.local_addr(), metrics_server.address(), None)?;
    }
    tracing::info!(address = %server.local_addr(), "serving S3");
    stopped.await;
    server.shutdown().await;
    Ok(())
}

async fn run_gateway(
    config: ebb_gateway::GatewayConfig,
    file: &ConfigFile,
) -> Result<(), CliError> {
    let (stopped, ready) = (wait_for_graceful_stop_signal(file)?, config.ready_file.clone());
    let hand_over_time = Duration::from_secs(config.hand_over_s);
    let mut server =
        ebb_gateway::GatewayServer::start(config.clone()).await.map_err(CliError::new)?;
    let page = crate::page::start_web_page_server(&mut server, config).map_err(CliError::new)?;
    if let Some(path) = &ready {
        write_ready_file(path, server.address(), server.metrics_address(), page)?;
    }
    tracing::info!(address = %server.address(), "serving the files as objects");
    stopped.await;
    // This file tells a local controller that a successor can have the ports.
    let announce = || {
        let pid = std::process::id().to_string();
        drop(ready.map(|ready| write_atomically(&ready.with_extension("closed"), pid.as_bytes())));
    };
    server.finish_uploads(hand_over_time, announce).await;
    server.shutdown().await;
    Ok(())
}

fn write_ready_file(
    path: &Path,
    address: SocketAddr,
    metrics: Option<SocketAddr>,
    page: Option<SocketAddr>,
) -> Result<(), CliError> {
    let value = serde_json::json!({ "address": address, "metrics": metrics, "page": page });
    Ok(write_atomically(path, value.to_string().as_bytes())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_has_landed_in_a_table_is_named() {
        let keys = |last_lines: &str| {
            let valid = "dir = 'd'\nkey_file = 'k'\nlisten = ':1'\n[bucket]\nbucket = 'b'\n";
            misplaced_keys::<ebb_metaplane::MetaConfig>(&format!("{valid}{last_lines}"))
        };
        assert_eq!(keys("zone = 'a'"), Some(vec!["`zone`".to_owned()]));
        assert_eq!(keys("zone = 'a'\njoin = true\n").map(|keys| keys.len()), Some(2));
        assert_eq!((keys("zome = 'a'"), keys("region = 5"), keys("[a")), (None, None, None));
    }

    #[test]
    fn variables_become_values_also_with_quotes() {
        let odd = "a\"b\\c\n${D}";
        let variable =
            |name: &str| Some([("A", odd), ("N", "7")].iter().find(|v| v.0 == name)?.1.to_owned());
        let text = "# ${NONE}\na = \"<${A}>\"\nn = ${N}${N}\nb = \"$${A}$\"";
        let table: toml::Table =
            substitute_variables(text, variable).expect("set").parse().expect("TOML");
        assert_eq!(table["a"].as_str(), Some(&*format!("<{odd}>")));
        assert_eq!((table["n"].as_integer(), table["b"].as_str()), (Some(77), Some("${A}$")));
        assert!(
            substitute_variables("a = \"${B}\"", variable).expect_err("not set").contains("B is")
        );
    }
}
