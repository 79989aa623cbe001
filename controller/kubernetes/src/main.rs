//! `ebb-kubernetes`: the controller of a cluster whose data nodes are the pods of a StatefulSet
//! (docs/adr/0020-kubernetes.md).
//!
//! The path of a resize:
//!
//! 1. [`run`] has the loop. Every 2 s it renews its Lease and reads the StatefulSet, through
//!    [`api`], which has all requests to Kubernetes.
//! 2. The loop reads the cluster's status from the metadata leader. [`ebb_controller::sizer`]
//!    recommends a number of nodes.
//! 3. [`ebb_controller::pods`] compares status and StatefulSet, and returns the next steps.
//! 4. [`run`] carries the steps out: it changes the nodes' states at the leader, and scales the
//!    StatefulSet or deletes pods and PVCs through [`api`].
//!
//! [`uninstall`] is Helm's hook, which flushes everything to S3 before the persistent volumes are
//! deleted. [`keep`] applies the attribute `keep` of PersistentVolumes.

mod api;
mod keep;
mod run;
mod uninstall;
mod zones;

use clap::{Parser, Subcommand};
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_rpc::{CallerIdentity, MetaClient};
use std::path::PathBuf;
use std::process::ExitCode;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Ebbtide's controller for Kubernetes. The Helm chart starts it.
#[derive(Parser)]
#[command(version)]
struct Cli {
    /// Name of the data nodes' StatefulSet in this pod's namespace, and of the controller's Lease
    #[arg(long)]
    set: String,
    /// Addresses (HOST:PORT) of the metadata servers, comma-separated
    #[arg(long, env = "EBB_CLUSTER")]
    cluster: String,
    /// File with the cluster key
    #[arg(long, env = "EBB_KEY_FILE")]
    key_file: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Resize the StatefulSet, until SIGTERM
    Run(run::Settings),
    /// Write everything to the bucket and delete the servers' volumes, or fail and change nothing
    Uninstall(uninstall::Settings),
}

async fn start(cli: Cli) -> Result<()> {
    let key = std::fs::read_to_string(&cli.key_file);
    let key = ClusterKey::from_hex(&key.map_err(|e| format!("{}: {e}", cli.key_file.display()))?)?;
    let addresses = cli.cluster.split(',').map(str::to_owned).collect();
    let meta = MetaClient::new(addresses, CallerIdentity::new(key, CallerRole::Controller));
    let api = api::KubernetesApi::new(cli.set).await?;
    match cli.command {
        Command::Run(settings) => run::run(api, meta, settings).await,
        Command::Uninstall(settings) => uninstall::uninstall(&api, &meta, &settings).await,
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    match start(Cli::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("ebb-kubernetes: {e}");
            ExitCode::FAILURE
        }
    }
}
