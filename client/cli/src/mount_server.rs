//! The two processes of `ebb mount --foreground`: the keeper, and the server that it starts.

use crate::args::{Cli, Mount};
use crate::log;
use crate::mount_options::MountOptions;
use crate::watched::WatchedMount;
use ebb_cli::exit::CliError;
use ebb_cli::find;
use ebb_client::{Cluster, Config, Credential, FileSystem};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::token::Token;
use ebb_fuse::{MountConfig, MountError, Role, ToKeeper};
use ebb_http::metrics::Monitor;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long a new program tries to reach the cluster, before an upgrade.
const UPGRADE_PATIENCE: Duration = Duration::from_secs(5);

/// How far a mount reads ahead in one file. Each MiB of a cold file has its own connection to S3.
const READ_WINDOW_BYTES: u64 = 16 << 20;

/// What a server leaves to its successors. Files that it has read may be gone by then.
#[derive(Serialize, Deserialize)]
struct Memo {
    mount_point: OsString,
    addresses: Vec<String>,
    /// `None`: the mount has a token.
    key: Option<String>,
    /// The token as this server has read it, for a successor that can't read the token's file.
    #[serde(default)]
    token: Option<String>,
}

impl Memo {
    fn of(text: Option<&str>) -> Option<Self> {
        serde_json::from_str(text?).ok()
    }
}

/// The cluster of the memo, or else that of the arguments.
fn cluster(cli: &Cli, memo: Option<&Memo>) -> Result<(Vec<String>, Credential), CliError> {
    let Some(memo) = memo else { return find::cluster(cli) };
    let key = memo.key.as_deref().and_then(|key| ClusterKey::from_hex(key).ok());
    let token = memo.token.as_deref().and_then(|token| Token::of_text(token).ok());
    let credential = match (key, token) {
        (Some(key), _) => key.into(),
        (None, Some(token)) => {
            let file = cli.token_file.as_ref().and_then(|file| std::path::absolute(file).ok());
            Credential::Token { token, file }.renewed()
        }
        // The memo is from an older program.
        (None, None) => {
            find::token(cli)?.ok_or_else(|| CliError::no_cluster("the mount's token is gone"))?
        }
    };
    Ok((memo.addresses.clone(), credential))
}

/// Returns only if this process can't become the keeper.
pub(crate) fn become_keeper(args: &Mount) -> CliError {
    if args.fd.len() > 2 || args.fd.first().is_some_and(|device| args.fd[1..].contains(device)) {
        return CliError::usage("--fd takes the descriptor of /dev/fuse, and at most one other");
    }
    CliError::new(format!("cannot start the mount's keeper: {}", ebb_fuse::become_keeper(&args.fd)))
}

/// Runs the keeper. It logs only warnings and errors, whatever `EBB_LOG` says.
pub(crate) fn keep() -> ExitCode {
    let (is_json, _) = log::format_of(&std::env::var("EBB_LOG").unwrap_or_default());
    let lines = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_ansi(false);
    let lines = lines.with_writer(Mutex::new(log::Log::of_server()));
    if is_json {
        lines.json().flatten_event(true).init()
    } else {
        lines.init()
    }
    match ebb_fuse::keep() {
        // A server has printed its own error.
        Ok(code) => code.into(),
        Err(e) => ebb_cli::exit::code_of(Err(CliError::new(e.to_string()))),
    }
}

/// Runs the server, until the file system is unmounted or a signal comes.
pub(crate) async fn serve(
    cli: &Cli,
    dir: &Path,
    source: Option<&str>,
    options: MountOptions,
) -> Result<(), CliError> {
    let failed = |e: std::io::Error| CliError::new(e.to_string());
    let (stop, keeper) = (ebb_fuse::stop_signal(), ToKeeper::new().map_err(failed)?);
    if Role::own() == Role::Upgrade {
        let memo = Memo::of(keeper.memo().map_err(failed)?.as_deref());
        try_cluster(cli, memo.as_ref()).await.inspect_err(|e| keeper.refuse(e.to_string()))?;
    }
    let handed = keeper.take().map_err(failed)?;
    let memo = Memo::of(handed.memo.as_deref());
    let dir = match &memo {
        Some(memo) => memo.mount_point.clone().into(),
        None if handed.is_mounted() => {
            std::path::absolute(dir).map_err(failed)?.components().collect()
        }
        None => crate::mount_commands::prepare(dir)?,
    };
    let (addresses, credential) = cluster(cli, memo.as_ref())?;
    let MountOptions { read_only, allow_other, local_locks, metrics } = options;
    let mut config = MountConfig::new(&dir);
    // As the user wrote it: mount(8) recognises a mounted file system by its source.
    config.source = source.map_or_else(|| addresses.join(","), str::to_owned);
    (config.read_only, config.local_locks) = (read_only, local_locks);
    config.allow_other |= allow_other;
    let monitor = match Monitor::open("mount", metrics).await {
        // A dead server may have the port until one of its threads has got a reply.
        Err(_) if memo.is_some() => None,
        opened => Some(opened.map_err(|e| CliError::usage(e.to_string()))?),
    };
    let key = match &credential {
        Credential::Key(key) => Some(key.to_hex()),
        _ => None,
    };
    let token = credential.token().map(Token::text);
    let memo = Memo { mount_point: dir.clone().into(), addresses: addresses.clone(), key, token };
    let memo = serde_json::to_string(&memo).map_err(|e| failed(e.into()))?;
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let label =
        format!("mount on {}, pid {} of {}", dir.display(), std::process::id(), host.trim());
    let meter = Arc::clone(&config.meter);
    let connect = async move |takeover| {
        let config = Config {
            queues_changes: true,
            keeps_small_files: false,
            read_window_bytes: READ_WINDOW_BYTES,
            ..Config::default()
        };
        let fs = FileSystem::take_over(addresses, credential, &label, config, takeover).await?;
        tokio::spawn(show(
            monitor,
            metrics,
            WatchedMount { fs: fs.clone(), meter, mount_point: dir },
        ));
        Ok(fs)
    };
    keeper.serve(handed, config, memo, connect, stop).await.map_err(|e| match e {
        MountError::Client(e) => e.into(),
        e => CliError::new(e.to_string()),
    })
}

/// Checks that this program and the cluster understand each other.
async fn try_cluster(cli: &Cli, memo: Option<&Memo>) -> Result<(), CliError> {
    let (addresses, credential) = cluster(cli, memo)?;
    let config = Config { patience: UPGRADE_PATIENCE, ..Config::default() };
    Ok(Cluster::connect(addresses, credential, "upgrade of a mount", config).await?.close().await?)
}

/// Serves the metrics, as soon as their port is free.
async fn show(
    mut monitor: Option<Monitor>,
    address: Option<std::net::SocketAddr>,
    watched: WatchedMount,
) {
    while monitor.is_none() {
        tokio::time::sleep(Duration::from_millis(200)).await;
        monitor = Monitor::open("mount", address).await.ok();
    }
    monitor.iter().zip([watched]).for_each(|(monitor, watched)| monitor.watch(watched));
    std::future::pending().await
}
