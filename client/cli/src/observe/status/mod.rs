//! `ebb status` prints one screen of text about the cluster, and `ebb top` redraws that screen each
//! second.
//!
//! Both commands get a [`ClusterOverview`] from a [`ClusterWatcher`], as the web page does. The
//! submodules turn the overview into output:
//!
//! - `frame` lays out the screen: the headline and all warnings, a summary, the data nodes, and the
//!   charts.
//! - `tide` draws the charts of the last hour's load.
//! - `details` adds the sections of `--verbose`.
//! - `text` has `StyledText`, the buffer into which `frame`, `tide` and `details` write. The buffer
//!   has styles, but no escape sequences.
//! - `terminal` prints the buffer: coloured and wrapped on a terminal, and else as plain lines.
//! - `json` builds the output of `ebb status --json`.

mod details;
mod frame;
pub(crate) mod json;
mod terminal;
mod text;
mod tide;

use crate::cluster::local::{cluster_dir_if_local, dead_controller_warning};
use crate::cluster::{meta, ports};
use crate::observe::watch::{ClusterOverview, ClusterWatcher, embedded_s3_disk_loss_warning};
use clap::Args;
use ebb_cli::admin::{STATUS_TIMEOUT, fetch_status};
use ebb_cli::exit::{CliError, EXIT_CODE_DENIED};
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output, signals};
use ebb_rpc::MetaClient;
use frame::StatusScreen;
use json::StatusJson;
use std::time::Duration;
use text::{Style, StyledText};

/// Pause between two polls of `ebb top`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The command-line arguments of `ebb status`.
#[derive(Args, Debug)]
pub(crate) struct StatusArgs {
    /// Also show metadata servers, node details, S3 requests, sessions, jobs, users and volumes
    #[arg(short, long)]
    verbose: bool,
}

/// The command-line arguments of `ebb top`.
#[derive(Args, Debug)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    status: StatusArgs,
    /// Print the status once, and exit; the default if not in a terminal
    #[arg(long)]
    once: bool,
}

/// Runs the command `ebb status`. The metadata leader refuses the request if the user is not an
/// admin.
pub(crate) async fn status_command(cli: &GlobalOptions, args: &StatusArgs) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    let with_cause = |error: CliError| match dead_controller_warning(cli) {
        Some(warning) => error.context(warning),
        None if error.code() == ebb_cli::exit::EXIT_CODE_DENIED => {
            error.with_line("`ebb du` shows whether your own files are in the bucket.")
        }
        None => error,
    };
    if cli.json {
        let mut json = StatusJson::fetch(&meta).await.map_err(with_cause)?;
        json.status.warnings.extend(dead_controller_warning(cli));
        json.disk_loss += &embedded_s3_disk_loss_warning(cluster_dir_if_local(cli).as_ref());
        json.metrics = metrics_url(cli);
        return output::print_json(&json);
    }
    let fetch = async {
        // Fetch the status first: only this call has a timeout that outlasts a leader election, and
        // the later calls then find a leader.
        let status = fetch_status(&meta).await?;
        let watcher = ClusterWatcher::new(meta.clone(), None).await?;
        let overview = watcher.fetch_overview_with_status(async { Ok(status) }).await?;
        Ok(build_status_screen(cli, &meta, overview, args.verbose).await)
    };
    print_screen_once(&fetch.await.map_err(with_cause)?)
}

/// Runs the command `ebb top`. A user who is not an admin sees only their own jobs and volumes.
pub(crate) async fn top_command(cli: &GlobalOptions, args: &TopArgs) -> Result<(), CliError> {
    let user = find::user_of_token(cli)?;
    let meta = find::admin_meta_client(cli)?;
    let fetch = async || {
        let overview =
            ClusterWatcher::new(meta.clone(), user.as_deref()).await?.fetch_overview().await?;
        Ok(build_status_screen(cli, &meta, overview, args.status.verbose).await)
    };
    let screen: StatusScreen = fetch().await?;
    if cli.json {
        return output::print_json(&screen.cluster_overview);
    }
    if args.once || terminal::size().is_none() {
        return print_screen_once(&screen);
    }
    tokio::select! {
        () = signals::wait_for_stop_signal()? => Ok(()),
        failed = poll_and_redraw_forever(screen, fetch) => failed,
    }
}

/// Polls the cluster and redraws the screen, for ever. While the cluster doesn't answer, the last
/// data stays on the screen. Returns only with an error: the token is no longer valid, or the
/// terminal can't be written.
async fn poll_and_redraw_forever(
    mut screen: StatusScreen,
    fetch: impl AsyncFn() -> Result<StatusScreen, CliError>,
) -> Result<(), CliError> {
    let mut failure = None;
    loop {
        let size = terminal::size().unwrap_or_default();
        let (mut text, mut footer) =
            (StyledText::with_line_wrap(size.columns), StyledText::with_line_wrap(size.columns));
        screen.render(&mut text);
        if let Some(why) = &failure {
            let notice = format!("The cluster doesn't answer, so this is old. Trying again: {why}");
            footer.add_paragraph("", &notice, Style::Red);
        }
        terminal::redraw(text, footer, size)?;
        tokio::time::sleep(REFRESH_INTERVAL).await;
        match fetch().await {
            Ok(next) => (screen, failure) = (next, None),
            Err(error) if error.code() == EXIT_CODE_DENIED => return Err(error),
            Err(error) => failure = Some(error),
        }
    }
}

fn print_screen_once(screen: &StatusScreen) -> Result<(), CliError> {
    let mut text = terminal::size().map_or_else(StyledText::without_line_wrap, |size| {
        StyledText::with_line_wrap(size.columns)
    });
    screen.render(&mut text);
    terminal::print(&text)
}

fn metrics_url(cli: &GlobalOptions) -> Option<String> {
    ports::metrics_url(&cluster_dir_if_local(cli)?.load_config().ok()?)
}

/// Builds the data for one screen from `overview`, adding facts about the local cluster and, with
/// `verbose`, about the metadata shards.
async fn build_status_screen(
    cli: &GlobalOptions,
    meta: &MetaClient,
    mut cluster_overview: ClusterOverview,
    verbose: bool,
) -> StatusScreen {
    let mut shards = None;
    if let Some(cluster) = &mut cluster_overview.cluster {
        cluster.safety.add_local_cluster_warnings(cluster_dir_if_local(cli).as_ref());
        if verbose && !cli.json {
            match meta::fetch_shard_leaders_if_sharded(meta, STATUS_TIMEOUT).await {
                Ok(found) => shards = found,
                Err(e) => {
                    cluster.safety.add_warnings([format!("metadata shards are not shown: {e}")])
                }
            }
        }
    }
    StatusScreen { cluster_overview, metrics_url: metrics_url(cli), shard_summary: shards, verbose }
}
