//! `ebb-csi`: the CSI driver that gives Kubernetes pods their volumes
//! (docs/adr/0020-kubernetes.md). It runs in three roles:
//!
//! - The *controller* creates, expands and deletes volumes.
//! - The privileged *node plugin* on each machine makes the mounts.
//! - The unprivileged *mounter* on each machine runs the mounts' FUSE servers.
//!
//! A volume gets from its PVC to a pod in these steps:
//!
//! 1. [`grpc`] decodes each call ([`messages`]) and routes it. [`settings`] validates the call's
//!    options.
//! 2. The provisioner sidecar calls [`controller`], which creates the volume through [`cluster`].
//! 3. The kubelet calls [`node`], the node plugin. [`rights`] checks that the pod may use the
//!    volume.
//! 4. [`node`] makes a FUSE mount, or reuses one, and bind-mounts the volume into the pod.
//! 5. [`supervisor`] keeps the mount's file descriptors open, and sends them to [`mounter`] with an
//!    access token.
//! 6. [`mounter`] starts an `ebb mount` process that serves the mount ([`servers`]), with the
//!    options of [`server_options`]. The mounter doesn't have the cluster key.
//! 7. For passthrough, that process has [`supervisor`] register the files of its local cache.

mod cluster;
mod controller;
mod grpc;
mod messages;
mod mounter;
mod node;
mod rights;
mod server_options;
mod servers;
mod settings;
mod supervisor;

use clap::{Args, Parser};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Ebbtide's driver for the Container Storage Interface. The Helm chart starts it.
#[derive(Parser)]
#[command(version)]
enum Command {
    /// Make, grow and delete volumes
    Controller(CommonArgs),
    /// Mount volumes on this machine; needs root
    Node {
        #[command(flatten)]
        common: CommonArgs,
        /// Name of the Kubernetes node that this plugin runs on
        #[arg(long)]
        machine: String,
        /// The kubelet's root directory, which must have the same path in this container as on the
        /// host
        #[arg(long, default_value = "/var/lib/kubelet")]
        kubelet: PathBuf,
        /// File with the shared secret that authenticates the mounter to this node plugin
        #[arg(long)]
        secret_file: PathBuf,
        /// Seccomp profile to copy into the kubelet's seccomp directory, keeping its file name
        #[arg(long)]
        seccomp: Option<PathBuf>,
    },
    /// Serve the node plugin's FUSE mounts
    Mounter {
        /// Path of this pod's emptyDir volume, which must be named `ebb-mounter`
        #[arg(long)]
        directory: PathBuf,
        /// File with the shared secret that authenticates this mounter to the node plugin
        #[arg(long)]
        secret_file: PathBuf,
        #[command(flatten)]
        server_options: server_options::ServerOptions,
    },
}

#[derive(Args)]
struct CommonArgs {
    /// Name of the CSI driver in Kubernetes
    #[arg(long, default_value = "csi.ebbtide.dev")]
    name: String,
    /// The Unix socket to listen on
    #[arg(long)]
    socket: PathBuf,
    /// Addresses (HOST:PORT) of the metadata servers, comma-separated
    #[arg(long, env = "EBB_CLUSTER")]
    cluster: String,
    /// File with the cluster key
    #[arg(long, env = "EBB_KEY_FILE")]
    key_file: PathBuf,
}

impl CommonArgs {
    fn admin_client(&self) -> Result<cluster::ClusterAdminClient, Box<dyn Error>> {
        let key =
            ebb_dataplane_protocol::auth::ClusterKey::from_hex(&read_secret_file(&self.key_file)?)?;
        Ok(cluster::ClusterAdminClient::new(&self.cluster, key))
    }
}

fn read_secret_file(file: &Path) -> Result<String, String> {
    match std::fs::read_to_string(file) {
        Ok(text) if text.trim().len() >= 16 => Ok(text.trim().to_owned()),
        Ok(_) => Err(format!("{}: a secret has 16 characters at least", file.display())),
        Err(e) => Err(format!("{}: {e}", file.display())),
    }
}

/// Installs a seccomp profile atomically: a pod that starts meanwhile finds the old profile or the
/// new one.
fn install_seccomp_profile(profile: &Path, directory: &Path) -> std::io::Result<()> {
    let place = directory.join(profile.file_name().unwrap_or_default());
    std::fs::create_dir_all(directory)?;
    std::fs::write(place.with_extension("new"), std::fs::read(profile)?)?;
    std::fs::rename(place.with_extension("new"), place)
}

fn run(command: Command) -> Result<(), Box<dyn Error>> {
    let is_stopping = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT] {
        signal_hook::flag::register(signal, Arc::clone(&is_stopping))?;
    }
    let runtime =
        || tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    match command {
        Command::Mounter { directory, secret_file, server_options } => {
            let secret = read_secret_file(&secret_file)?;
            Ok(mounter::run_mounter(&directory, &secret, server_options, &is_stopping)?)
        }
        Command::Controller(common) => runtime()?.block_on(async {
            let service = grpc::CsiService::Controller(Box::new(
                controller::CsiControllerService::new(common.admin_client()?),
            ));
            grpc::spawn_grpc_server(&common.socket, common.name.clone(), service)?;
            ebb_fuse::stop_signal().await;
            Ok(())
        }),
        Command::Node { common, machine, kubelet, secret_file, seccomp } => {
            let kubelet =
                kubelet.canonicalize().map_err(|e| format!("{}: {e}", kubelet.display()))?;
            seccomp
                .map(|profile| install_seccomp_profile(&profile, &kubelet.join("seccomp")))
                .transpose()?;
            let (runtime, supervisor) =
                (runtime()?, Arc::new(supervisor::FuseMountSupervisor::default()));
            let _inside = runtime.enter();
            let mounts = kubelet.join("plugins").join(&common.name).join("mounts");
            let node = node::CsiNodeService::start(
                common.admin_client()?,
                Arc::clone(&supervisor),
                machine,
                mounts,
            )?;
            grpc::spawn_grpc_server(
                &common.socket,
                common.name.clone(),
                grpc::CsiService::Node(node),
            )?;
            let registrar = Arc::clone(&supervisor);
            std::thread::Builder::new().spawn(move || registrar.run_registrar())?;
            supervisor.run(&kubelet.join("pods"), &read_secret_file(&secret_file)?, &is_stopping)
        }
    }
}

fn main() -> ExitCode {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    run(Command::parse()).map_or_else(
        |e| {
            eprintln!("ebb-csi: {e}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
