//! The two processes of `ebb mount --foreground`: the FUSE server, and the supervisor that starts
//! and restarts the FUSE server.

use super::metrics::MountMetrics;
use super::options::MountOptions;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, log};
use ebb_client::{BufferScaleLimit, ChangeMode, ClientConfig, Cluster, Credential, FileSystem};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::token::Token;
use ebb_fuse::{MountConfig, MountError, MountProcessRole, StopSignals, SupervisorLink};
use ebb_http::metrics::{MetricsServer, usable_memory_bytes};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long the new executable tries to reach the cluster in `ebb mount --upgrade`, before the
/// upgrade is refused.
const UPGRADE_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new mount waits for the list of its files to warm, so that their first opens wait.
const WARM_START_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of bytes that a mount reads ahead in one file.
const READAHEAD_BYTES_PER_FILE: u64 = 16 << 20;
/// Maximum memory of all buffers of a mount. With the allocator's overhead and the caches of
/// metadata, a mount then stays within 256 MiB (R265), times its buffer scale (R279).
const MOUNT_BUFFER_BYTES_MAX: usize = 144 << 20;

/// The settings that a FUSE server stores with the mount's supervisor, for the server that replaces
/// it after a crash or an upgrade. The files from which the first server read the settings may be
/// gone by then.
#[derive(Serialize, Deserialize)]
struct SavedMountSettings {
    mount_point: OsString,
    addresses: Vec<String>,
    /// The cluster key in hexadecimal. `None`: the mount uses a token instead.
    key: Option<String>,
    /// The user's token. A FUSE server that replaces this one after a crash or an upgrade uses this
    /// copy if it can't read the token's file.
    #[serde(default)]
    token: Option<String>,
}

/// Precedes the saved settings of a subdirectory's mount. Release 0.2.0 can't read them then, and
/// refuses to take the mount over. It would show the whole cluster.
const SUBDIRECTORY_SETTINGS_PREFIX: &str = "subdirectory ";

impl SavedMountSettings {
    fn parse(text: Option<&str>) -> Option<Self> {
        serde_json::from_str(text?.trim_start_matches(SUBDIRECTORY_SETTINGS_PREFIX)).ok()
    }
}

/// The cluster's addresses and credential: from the saved settings, or else from the arguments.
fn addresses_and_credential(
    cli: &GlobalOptions,
    saved: Option<&SavedMountSettings>,
) -> Result<(Vec<String>, Credential), CliError> {
    let Some(saved) = saved else { return find::meta_addresses_and_credential(cli) };
    let key = saved.key.as_deref().and_then(|key| ClusterKey::from_hex(key).ok());
    let token = saved.token.as_deref().and_then(|token| Token::parse(token).ok());
    let credential = match (key, token) {
        (Some(key), _) => key.into(),
        (None, Some(token)) => {
            let file = cli.token_file.as_ref().and_then(|file| std::path::absolute(file).ok());
            Credential::Token { token, file }.with_token_reloaded_from_file()
        }
        // An older version of `ebb` saved these settings without the token, so read the token
        // again.
        (None, None) => find::read_user_token(cli)?
            .ok_or_else(|| CliError::no_cluster("the mount's token is gone"))?,
    };
    Ok((saved.addresses.clone(), credential))
}

/// Replaces this process by the mount's supervisor. Returns only if that fails.
pub(crate) fn exec_supervisor(fds: &[i32]) -> CliError {
    if fds.len() > 2 || fds.first().is_some_and(|device| fds[1..].contains(device)) {
        return CliError::usage("--fd takes the descriptor of /dev/fuse, and at most one other");
    }
    CliError::new(format!(
        "cannot start the mount's supervisor: {}",
        ebb_fuse::exec_as_mount_supervisor(fds)
    ))
}

/// Runs the mount's supervisor process, which logs only warnings and errors, whatever `EBB_LOG`
/// says.
pub(crate) fn supervise_mount() -> ExitCode {
    let (is_json, _) =
        log::parse_json_flag_and_filters(&std::env::var("EBB_LOG").unwrap_or_default());
    let lines = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_ansi(false);
    let lines = lines.with_writer(Mutex::new(log::LogWriter::with_rotation()));
    if is_json {
        lines.json().flatten_event(true).init()
    } else {
        lines.init()
    }
    match ebb_fuse::run_mount_supervisor() {
        // Only pass on the FUSE server's exit code: that server has already printed its error.
        Ok(code) => code.into(),
        Err(e) => ebb_cli::exit::report_result(Err(CliError::new(e))),
    }
}

/// Runs the mount's FUSE server, until the file system is unmounted or a signal has ended it.
pub(crate) async fn run_fuse_server(
    cli: &GlobalOptions,
    dir: &Path,
    source: Option<&str>,
    subdirectory: Option<String>,
    options: MountOptions,
) -> Result<(), CliError> {
    let (stop, supervisor) = (
        StopSignals::catch().map_err(CliError::new)?,
        SupervisorLink::new().map_err(CliError::new)?,
    );
    if MountProcessRole::of_current_process() == MountProcessRole::Upgrade {
        let check = async {
            let saved = supervisor.receive_saved_mount_settings().map_err(CliError::new)?;
            check_cluster_is_reachable(cli, SavedMountSettings::parse(saved.as_deref()).as_ref())
                .await
        };
        check.await.inspect_err(|e| supervisor.refuse_upgrade(e.to_string()))?;
    }
    let handover = supervisor.request_handover().map_err(CliError::new)?;
    let saved = SavedMountSettings::parse(handover.saved_mount_settings.as_deref());
    let dir = match &saved {
        Some(saved) => saved.mount_point.clone().into(),
        None if handover.is_already_mounted() => {
            std::path::absolute(dir).map_err(CliError::new)?.components().collect()
        }
        None => crate::mount::commands::prepare_mount_point(dir)?,
    };
    let (addresses, credential) = addresses_and_credential(cli, saved.as_ref())?;
    let MountOptions {
        read_only,
        allow_other,
        local_locks,
        passthrough,
        metrics_address,
        local_cache,
        mut warm_paths,
        memory,
        generic,
    } = options;
    if local_cache.as_ref().is_some_and(|cache| cache.dir.starts_with(&dir)) {
        return Err(CliError::usage("cache_dir must be outside of the mount"));
    }
    let change_mode = generic.change_mode().unwrap_or(ChangeMode::Wsync);
    let mut config = MountConfig::new(&dir);
    // Put SOURCE into the mount table exactly as the user wrote it, because mount(8) compares that
    // text to recognise a file system that is already mounted.
    config.source = source.map_or_else(|| addresses.join(","), str::to_owned);
    (config.read_only, config.local_locks) = (read_only, local_locks);
    (config.flags, config.security_options) = (generic.flags, generic.security_options);
    config.noperm = generic.noperm;
    config.allow_other |= allow_other;
    config.passthrough = passthrough;
    let metrics_server = match MetricsServer::start("mount", metrics_address).await {
        // The previous FUSE server may keep the metrics port until its last thread has ended. That
        // is no error: `serve_metrics` opens the port later.
        Err(_) if saved.is_some() => None,
        opened => Some(opened.map_err(CliError::usage)?),
    };
    let key = match &credential {
        Credential::Key(key) => Some(key.to_hex()),
        _ => None,
    };
    let (token, is_first_server) = (credential.token().map(Token::to_text), saved.is_none());
    let saved = SavedMountSettings {
        mount_point: dir.clone().into(),
        addresses: addresses.clone(),
        key,
        token,
    };
    let mut saved = serde_json::to_string(&saved).map_err(CliError::new)?;
    if let Some(root) = &subdirectory {
        saved.insert_str(0, SUBDIRECTORY_SETTINGS_PREFIX);
        for path in &mut warm_paths {
            *path = format!("{root}/{}", path.trim_start_matches('/'));
        }
    }
    config.subdirectory = subdirectory;
    let absolute = |file: &Option<PathBuf>| std::path::absolute(file.as_ref()?).ok();
    let local_dir = find::local_cluster_dir(cli).ok().filter(|_| cli.cluster.is_none());
    config.origin = ebb_fuse::MountOrigin {
        cluster_dir: local_dir.map(|dir| dir.dir().to_owned()),
        key_file: absolute(&cli.key_file),
        token_file: absolute(&cli.token_file),
    };
    let label =
        format!("mount on {}, pid {} of {}", dir.display(), std::process::id(), host_name());
    let request_meter = Arc::clone(&config.request_meter);
    let connect = async move |takeover| {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let config = ClientConfig {
            buffer_scale_limit: BufferScaleLimit::of_machine(
                processors,
                usable_memory_bytes(),
                memory,
            ),
            all_buffers_bytes: Some(MOUNT_BUFFER_BYTES_MAX),
            change_mode,
            keeps_writes_in_outage: true,
            caches_closed_small_files: false,
            readahead_window_bytes: READAHEAD_BYTES_PER_FILE,
            local_cache,
            ..ClientConfig::default()
        };
        let fs = FileSystem::connect_and_take_over_session(
            addresses, credential, &label, config, takeover,
        )
        .await?;
        if !warm_paths.is_empty() {
            let (fs, (sender, begun)) = (fs.clone(), tokio::sync::oneshot::channel());
            tokio::spawn(async move { fs.warm_paths(warm_paths, sender).await });
            // After a takeover the warm goes on, but the programs' calls must not wait for it.
            if is_first_server {
                let _ = tokio::time::timeout(WARM_START_TIMEOUT, begun).await;
            }
        }
        tokio::spawn(serve_metrics(
            metrics_server,
            metrics_address,
            MountMetrics { fs: fs.clone(), request_meter, mount_point: dir },
        ));
        Ok(fs)
    };
    supervisor.serve(handover, config, saved, connect, stop).await.map_err(|e| match e {
        MountError::Client(e) => e.into(),
        MountError::MissingSubdirectory(_) | MountError::SubdirectoryIsFile(_) => {
            CliError::usage(e)
        }
        e => CliError::new(e),
    })
}

/// Checks before an upgrade that this program can connect to the cluster.
async fn check_cluster_is_reachable(
    cli: &GlobalOptions,
    saved: Option<&SavedMountSettings>,
) -> Result<(), CliError> {
    let (addresses, credential) = addresses_and_credential(cli, saved)?;
    let config = ClientConfig { call_timeout: UPGRADE_CONNECT_TIMEOUT, ..ClientConfig::default() };
    Ok(Cluster::connect(addresses, credential, "upgrade of a mount", config).await?.close().await?)
}

/// Serves the metrics, as soon as their port is free.
async fn serve_metrics(
    mut metrics_server: Option<MetricsServer>,
    address: Option<std::net::SocketAddr>,
    metrics: MountMetrics,
) {
    while metrics_server.is_none() {
        tokio::time::sleep(Duration::from_millis(200)).await;
        metrics_server = MetricsServer::start("mount", address).await.ok();
    }
    if let Some(server) = &metrics_server {
        server.set_metrics_source(metrics);
    }
    std::future::pending().await
}

/// This machine's name, as the labels of its mounts' sessions have it.
pub(crate) fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}
