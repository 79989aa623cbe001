//! `ebb warm` has the data nodes fetch a subtree from S3, and shows how far they have come. With
//! `--keep`, they keep it. With `--local`, a mount fetches the subtree into its local cache.

use super::paths::Route;
use super::session::{error_with_path, strip_ebb_prefix, subtrees_at, with_session};
use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_client::{FileKind, Warming};
use ebb_controller::run::fetch_cluster_status_with_timeout;
use ebb_fuse::MountStats;
use ebb_metaplane_protocol::warm::WarmProgress;
use futures::{StreamExt, stream};
use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often `ebb warm --wait` asks for the progress.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout of each such call. It outlasts a change of leader.
const PROGRESS_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of files that `ebb warm --local` has the mount fetch at the same time.
const LOCAL_FILES_IN_FLIGHT_MAX: usize = 16;

/// The command-line arguments of `ebb warm`.
#[derive(Args, Debug)]
pub(crate) struct WarmArgs {
    /// Files or directories, in the cluster or in a mount. With --local: in a mount
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<String>,
    /// Wait until the data nodes have fetched all data, and show the progress
    #[arg(long)]
    pub wait: bool,
    /// Fetch the files into the local cache of their mount, and wait for that
    #[arg(long)]
    pub local: bool,
    /// Keep the data in the cache: it is evicted last, and fetched again after a loss. Needs the
    /// cluster's key
    #[arg(long, conflicts_with = "local")]
    pub keep: bool,
    /// Stop keeping these paths, and fetch nothing
    #[arg(long, conflicts_with_all = ["local", "keep", "wait"])]
    pub no_keep: bool,
}

/// Runs the command `ebb warm`.
pub(crate) async fn warm_cache_command(
    cli: &GlobalOptions,
    args: &WarmArgs,
    route: Route,
) -> Result<(), CliError> {
    if args.local {
        return warm_local_cache(&args.paths, cli.json).await;
    }
    if args.keep || args.no_keep {
        return change_kept_paths(cli, args).await;
    }
    let mut warming = Warming::begin(&subtrees_at(cli, route, &args.paths).await?).await?;
    if !args.wait {
        if !cli.json {
            output::print_note("ebb: the nodes fetch it now; `ebb warm --wait` shows how far");
        }
        return Ok(());
    }
    show_progress(cli.json, CliError::s3, async || Ok(warming.progress().await?)).await?;
    if route == Route::Cluster { note_hidden_keys(cli, &args.paths).await } else { Ok(()) }
}

async fn note_hidden_keys(cli: &GlobalOptions, paths: &[String]) -> Result<(), CliError> {
    with_session(cli, async |fs| {
        for path in paths {
            let top = fs.resolve_in_target_of_parent(strip_ebb_prefix(path)).await;
            let top = top.map_err(error_with_path(path))?;
            if top.kind == FileKind::Directory
                && let Some(keys) = fs.hidden_keys(top.inode).await?.describe()
            {
                output::print_note(&format!("ebb: left out {keys}"));
            }
        }
        Ok(())
    })
    .await
}

/// Runs `ebb warm --keep` or `--no-keep`.
async fn change_kept_paths(cli: &GlobalOptions, args: &WarmArgs) -> Result<(), CliError> {
    let mut paths = BTreeSet::new();
    with_session(cli, async |fs| {
        for path in &args.paths {
            let changed = fs.set_path_kept(strip_ebb_prefix(path), args.keep).await;
            paths.insert(changed.map_err(error_with_path(path))?);
        }
        Ok(())
    })
    .await?;
    if !args.wait {
        if args.keep && !cli.json {
            output::print_note("ebb: the nodes fetch and keep it; `ebb status` shows how far");
        }
        return Ok(());
    }
    let meta = find::admin_meta_client(cli)?;
    let next = async || -> Result<WarmProgress, CliError> {
        let status = fetch_cluster_status_with_timeout(&meta, PROGRESS_CALL_TIMEOUT).await?;
        let mut sum = WarmProgress { is_listed: true, is_done: true, ..WarmProgress::default() };
        for path in &paths {
            let kept = status.kept.iter().find(|kept| kept.path == *path);
            let kept = kept.ok_or_else(|| CliError::new(format!("/{path} is no longer kept")))?;
            sum = sum.merged_with(kept.progress.clone());
        }
        Ok(sum)
    };
    show_progress(cli.json, CliError::new, next).await?;
    note_hidden_keys(cli, &args.paths).await
}

/// Shows the progress until it is done. `failure` makes the error if not all was fetched.
async fn show_progress(
    is_json: bool,
    failure: fn(String) -> CliError,
    mut next: impl AsyncFnMut() -> Result<WarmProgress, CliError>,
) -> Result<(), CliError> {
    let bar = output::byte_progress_bar(0, is_json);
    let mut shown = None;
    let end = loop {
        let progress = next().await?;
        let files = output::format_count(progress.file_count, "file");
        bar.set_message(if progress.is_listed { files } else { format!("{files} so far") });
        bar.set_length(progress.total_bytes);
        bar.set_position(progress.fetched_bytes + progress.failed_bytes);
        if is_json && shown.as_ref() != Some(&progress) {
            output::print_json_line(&serde_json::json!(progress))?;
        }
        if progress.is_done {
            break progress;
        }
        shown = Some(progress);
        tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
    };
    bar.finish_and_clear();
    if !is_json {
        note_skipped_links(&end);
    }
    let (files, bytes) =
        (output::format_count(end.file_count, "file"), output::format_bytes(end.fetched_bytes));
    match end.first_error {
        Some(why) if end.is_listed && end.fetched_bytes == end.total_bytes => {
            Err(CliError::new(format!("{files}, {bytes}: {why}")))
        }
        Some(why) => Err(failure(format!("only {bytes} of {files} are fetched: {why}"))),
        None if is_json => Ok(()),
        None => output::print_line(&format!("{files}, {bytes} fetched")),
    }
}

fn note_skipped_links(end: &WarmProgress) {
    for link in &end.skipped_links {
        output::print_note(&format!("ebb: left out the link {link}"));
    }
    if let more @ 1.. = end.skipped_link_count.saturating_sub(end.skipped_links.len() as u64) {
        output::print_note(&format!("ebb: left out {}", output::format_count(more, "more link")));
    }
}

/// Runs `ebb warm --local`. The mount does the work, so this needs no credential of its own.
async fn warm_local_cache(paths: &[String], is_json: bool) -> Result<(), CliError> {
    let roots = Vec::from_iter(paths.iter().map(PathBuf::from));
    let Some(root) = roots.first() else { return Ok(()) };
    let wrong = |why: &str| CliError::usage(format!("{}: {why}", root.display()));
    let device = root.metadata().map_err(error_at(root))?.dev();
    for other in &roots {
        if other.metadata().map_err(error_at(other))?.dev() != device {
            return Err(wrong(&format!("{} is not in the same mount", other.display())));
        }
    }
    let cache_stats = || MountStats::read(root).map(|stats| stats.local_cache);
    let before = cache_stats().map_err(|_| wrong("--local needs a path in a mount of Ebbtide"))?;
    let before = before.ok_or_else(|| wrong("its mount has no local cache: set cache_dir"))?;
    let mut start = WarmProgress { is_listed: true, ..Default::default() };
    let files = list_local_files(roots.clone(), device, &mut start)?;
    let total_bytes = files.iter().fold(0, |sum: u64, (_, size)| sum.saturating_add(*size));
    let sizes = files.iter().map(|(_, size)| *size);
    ebb_client::check_room_for_warm(sizes, before.size_bytes).map_err(|why| wrong(&why))?;
    (start.file_count, start.total_bytes) = (files.len() as u64, total_bytes);
    let (progress, receiver) = tokio::sync::watch::channel(start);
    let warm = |(path, size): (PathBuf, u64)| {
        let progress = progress.clone();
        tokio::task::spawn_blocking(move || {
            let result = ebb_fuse::warm_file(&path);
            progress.send_modify(|progress| match result {
                Ok(()) => progress.fetched_bytes += size,
                Err(e) => {
                    progress.failed_bytes += size;
                    progress.first_error.get_or_insert(format!("{}: {e}", path.display()));
                }
            });
        })
    };
    let warm_all = async {
        stream::iter(files).map(warm).buffer_unordered(LOCAL_FILES_IN_FLIGHT_MAX).count().await;
        progress.send_modify(|progress| progress.is_done = true);
    };
    let next = async || {
        let mut now = receiver.borrow().clone();
        // Only the mount's counter shows the progress within a large file.
        if let (false, Ok(Some(stats))) = (now.is_done, cache_stats()) {
            let stored_bytes = stats.delta_since(&before).stored_bytes;
            now.fetched_bytes = now.fetched_bytes.max(stored_bytes.min(total_bytes));
        }
        Ok(now)
    };
    tokio::join!(warm_all, show_progress(is_json, CliError::new, next)).1
}

/// Returns the path and size of each file at or below `roots` on `device`, sorted by path. Follows
/// symbolic links, each target once, and adds those that it can't follow to `progress`.
fn list_local_files(
    roots: Vec<PathBuf>,
    device: u64,
    progress: &mut WarmProgress,
) -> Result<Vec<(PathBuf, u64)>, CliError> {
    let (mut files, mut seen, mut pending) = (Vec::new(), BTreeSet::new(), roots);
    while let Some(path) = pending.pop() {
        let mut skip = |why: &str| progress.add_skipped_link(format!("{}: {why}", path.display()));
        match path.metadata() {
            Err(e) if path.is_symlink() => skip(&e.to_string()),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(error_at(&path)(e)),
            Ok(stat) if stat.dev() != device && path.is_symlink() => {
                skip("it leads out of the mount")
            }
            Ok(stat) if stat.dev() != device || !seen.insert(stat.ino()) => {}
            Ok(stat) if stat.is_file() => files.push((path, stat.len())),
            Ok(stat) if stat.is_dir() => {
                // A path through many links would get ELOOP.
                let dir = if path.is_symlink() { path.canonicalize() } else { Ok(path.clone()) };
                for entry in dir.and_then(std::fs::read_dir).map_err(error_at(&path))? {
                    pending.push(entry.map_err(error_at(&path))?.path());
                }
            }
            Ok(_) => {}
        }
    }
    files.sort();
    Ok(files)
}

fn error_at(path: &Path) -> impl Fn(io::Error) -> CliError + '_ {
    move |e| CliError::at_path(path, e)
}
