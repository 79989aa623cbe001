//! `ebb flush` uploads a subtree's changes to S3, and `ebb evict` drops its cached data.

use super::paths::Route;
use super::session::subtrees_at;
use clap::Args;
use ebb_cli::admin::fetch_status;
use ebb_cli::exit::{CliError, EXIT_CODE_DENIED};
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_client::{Subtree, SubtreeCall};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::{FlushReport, S3KeyConflict};
use ebb_metaplane_protocol::buckets::BucketStatus;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus, Request};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::time::Duration;

/// Timeout of a call that works on a whole directory tree. It is long, because the metadata leader
/// may reply only when the work is done.
pub(super) const RECURSIVE_ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// How often `ebb flush --wait` polls the progress.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How far the leader's estimate of the bucket's clock may be behind, in ms. S3 tells its time in
/// whole seconds, and its reply needs some time to arrive.
const S3_CLOCK_LAG_MS_MAX: u64 = 1_250;
/// Maximum wait for a clean cut. It is longer than 3 s only if the buckets' clocks differ.
const CLEAN_CUT_WAIT_MAX: Duration = Duration::from_secs(15);

/// The command-line arguments of `ebb flush`.
#[derive(Args, Debug)]
pub(crate) struct FlushArgs {
    /// Flush only these files and directories, in the cluster or in a mount
    #[arg(default_value = "/", value_name = "PATH")]
    pub paths: Vec<String>,
    /// Wait until all data written so far is in S3; if the bucket keeps versions, print the time
    /// for `ebb restore --at`
    #[arg(long)]
    pub wait: bool,
    /// With --wait and the cluster's key: give up after this many seconds without progress. The
    /// cluster itself gives up on a file after 60
    #[arg(long, default_value_t = 75, value_name = "SECONDS")]
    #[arg(value_parser = ebb_values::parse_seconds)]
    pub timeout: u64,
    /// Make room in a full bucket: first DELETE the objects of removed files, although the bucket
    /// lacks the files that came before. An old checkpoint may go before the new one is there
    #[arg(long)]
    pub deletes_first: bool,
}

/// The command-line arguments of `ebb evict`.
#[derive(Args, Debug)]
pub(crate) struct EvictArgs {
    /// Files or directories, in the cluster or in a mount
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<String>,
}

/// Runs the command `ebb flush`.
pub(crate) async fn flush_command(
    cli: &GlobalOptions,
    args: &FlushArgs,
    route: Route,
) -> Result<(), CliError> {
    let subtrees = subtrees_at(cli, route, &args.paths).await?;
    // Only the cluster itself shows its status, not a mount.
    let meta = (route == Route::Cluster).then(|| find::admin_meta_client(cli)).transpose()?;
    // `None`: the leader doesn't answer, or the user's token may not read the status.
    let status_if_known = async || fetch_status(meta.as_ref()?).await.ok();
    let timeout = Duration::from_secs(args.timeout);
    for subtree in subtrees.iter().filter(|_| args.deletes_first) {
        subtree.send(SubtreeCall::SendDeletes).await?;
    }
    let old_conflicts = s3_key_conflicts(status_if_known().await);
    let report =
        flush_unless_stalled(meta.as_ref(), &subtrees, args.wait, timeout, cli.json).await?;
    let status = status_if_known().await;
    let is_stored = args.wait && report.failed_paths_and_reasons.is_empty();
    let mut clocks_ms = Vec::new();
    if let Some(status) = status.as_ref().filter(|_| is_stored) {
        for Subtree { path, .. } in &subtrees {
            clocks_ms.extend(clocks_ms_of_versioned_buckets(status, path, &report)?);
        }
    }
    if clocks_ms.is_empty() && !report.dirs_with_suspended_versioning.is_empty() {
        output::print_note(
            "no clean cut, because the bucket's versioning is suspended: turn it on",
        );
    }
    let cut = match clean_cut_ms_and_wait(&clocks_ms) {
        Some((_, wait)) if wait > CLEAN_CUT_WAIT_MAX => {
            output::print_note(
                "no clean cut, because the buckets' clocks differ: set them, or flush a path in \
                 one bucket",
            );
            None
        }
        Some((cut_ms, wait)) => {
            tokio::time::sleep(wait).await;
            Some(ebb_bucket::format_unix_ms(cut_ms as i64))
        }
        None => None,
    };
    let mut new_conflicts = s3_key_conflicts(status);
    new_conflicts.retain(|conflict| !old_conflicts.contains(conflict));
    match route {
        Route::Cluster => print_flush_report(cli, args, &report, &new_conflicts, cut.as_deref()),
        Route::Mounts => print_report_of_mounts(cli, args, &report),
    }
}

/// Waits until the bucket has all that was written so far. Fails after `timeout` without progress.
pub(crate) async fn flush_everything(
    cli: &GlobalOptions,
    timeout: Duration,
) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    let everything = [whole_cluster(&meta)];
    let report = flush_unless_stalled(Some(&meta), &everything, true, timeout, cli.json).await?;
    let failures = report.failed_paths_and_reasons;
    if failures.is_empty() {
        return Ok(());
    }
    Err(CliError::data_at_risk("the bucket lacks these files:").with_paths(&failures))
}

/// The subtree of the root directory.
pub(crate) fn whole_cluster(meta: &MetaClient) -> Subtree {
    Subtree::at_leader("/".into(), meta, InodeId::ROOT, None)
}

/// Without `meta`, only the leader ends a flush that stalls.
async fn flush_unless_stalled(
    meta: Option<&MetaClient>,
    subtrees: &[Subtree],
    wait: bool,
    timeout: Duration,
    is_quiet: bool,
) -> Result<FlushReport, CliError> {
    let spinner = output::spinner("flushing to the bucket", is_quiet || !wait);
    let stall = async {
        Some(poll_flush_and_fail_on_stall(meta?, timeout, |text| spinner.set_message(text)).await)
    };
    let flushed = tokio::select! {
        flushed = ebb_client::flush_subtrees(subtrees, wait) => flushed.map_err(CliError::from),
        Some(error) = stall => Err(error),
    };
    spinner.finish_and_clear();
    let (report, skipped) = flushed?;
    skipped.iter().for_each(|path| note_skipped_volume(path));
    Ok(report)
}

fn note_skipped_volume(path: &str) {
    output::print_note(&format!("ebb: left out {path}, which the token may only read"));
}

/// The leader's estimates of the clocks of the buckets that keep versions, and that a flush of
/// `path` writes to.
fn clocks_ms_of_versioned_buckets(
    status: &ClusterStatus,
    path: &str,
    report: &FlushReport,
) -> Result<Vec<u64>, CliError> {
    let is_on = |dir: &str| !report.dirs_with_suspended_versioning.iter().any(|d| d == dir);
    let counter = status.counters.iter().find(|(name, _)| name == "versioned_s3_time_ms");
    let of_first = counter.filter(|_| !status.read_only && is_on("")).map(|(_, ms)| *ms);
    let of_added = |b: &BucketStatus| b.versioned_time_ms.filter(|_| is_on(&b.directory));
    let mut added = status.added_buckets.iter();
    Ok(match ebb_client::path::components(path.as_bytes())?.first() {
        None => added.filter_map(of_added).chain(of_first).collect(),
        Some(top) => {
            let own = added.find(|bucket| bucket.directory.as_bytes() == *top);
            Vec::from_iter(own.map_or(of_first, of_added))
        }
    })
}

/// Returns a whole second that is not before the date of any stored object, and the wait until that
/// second has ended on each clock. So the cut holds whether S3 rounds its dates up, down or not at
/// all (R237).
fn clean_cut_ms_and_wait(clocks_ms: &[u64]) -> Option<(u64, Duration)> {
    let cut_ms = (clocks_ms.iter().max()? + S3_CLOCK_LAG_MS_MAX).next_multiple_of(1000);
    Some((cut_ms, Duration::from_millis(cut_ms + 1000 - clocks_ms.iter().min()?)))
}

/// Returns the recent conflicts between this cluster and other writers of the S3 bucket.
fn s3_key_conflicts(status: Option<ClusterStatus>) -> Vec<S3KeyConflict> {
    status.map_or(Vec::new(), |s| s.unstored.key_conflicts)
}

/// Prints the status's conflicts, and the changes that were taken back. After `ebb down`, no status
/// shows them any more.
pub(crate) async fn print_recent_conflicts(meta: &MetaClient) -> Result<(), CliError> {
    let conflicts = s3_key_conflicts(fetch_status(meta).await.ok());
    conflicts.iter().try_for_each(|conflict| output::print_line(&conflict.description))
}

/// Polls and shows the progress of the flush. Returns an error when there was no progress for
/// `timeout`.
async fn poll_flush_and_fail_on_stall(
    meta: &MetaClient,
    timeout: Duration,
    show: impl Fn(String),
) -> CliError {
    const PROGRESS_COUNTERS: [&str; 4] =
        ["flushed", "upload_steps", "keys_deleted", "moves_pending"];
    let (mut last_counters, mut last_progress) = (Vec::new(), Instant::now());
    loop {
        tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
        let mut status = match fetch_status(meta).await.map_err(CliError::from) {
            Ok(status) => status,
            // A user's token may not read the cluster's status, so progress can't be watched here:
            // wait without a timeout. The metadata leader itself fails the flush if S3 accepts no
            // writes.
            Err(e) if e.code() == EXIT_CODE_DENIED => std::future::pending().await,
            Err(e) if last_progress.elapsed() >= timeout => return e,
            Err(_) => continue,
        };
        status.counters.retain(|(name, _)| PROGRESS_COUNTERS.contains(&name.as_str()));
        if std::mem::replace(&mut last_counters, status.counters) != last_counters {
            last_progress = Instant::now();
        }
        let remaining =
            format!("{} files and {} keys left", status.dirty_inodes, status.pending_keys);
        let overdue = status.unstored.overdue_flush_warnings.first();
        show(format!(
            "flushing to the bucket: {remaining}{}",
            overdue.map_or(String::new(), |w| format!("; {w}"))
        ));
        if last_progress.elapsed() >= timeout {
            let errors =
                status.nodes.into_iter().map(|node| node.s3_error).chain([status.s3_error]);
            let recent = errors.flatten().filter(|(_, ms)| Duration::from_millis(*ms) < timeout);
            let reasons = status
                .unstored
                .overdue_flush_warnings
                .into_iter()
                .chain(recent.map(|(text, _)| text));
            return CliError::s3(format!(
                "the bucket has taken nothing for {} s; {remaining}. The cluster keeps trying.",
                timeout.as_secs()
            ))
            .with_list(reasons);
        }
    }
}

/// A mount tells no counts (R298).
fn print_report_of_mounts(
    cli: &GlobalOptions,
    args: &FlushArgs,
    report: &FlushReport,
) -> Result<(), CliError> {
    let failures = &report.failed_paths_and_reasons;
    if cli.json {
        output::print_json(&serde_json::json!({ "failed": failures }))?;
    } else if failures.is_empty() {
        output::print_line(if args.wait { "in the bucket" } else { "on its way to the bucket" })?;
    }
    match failures.is_empty() {
        true => Ok(()),
        false => Err(CliError::s3("the bucket has not taken all changes:").with_paths(failures)),
    }
}

fn print_flush_report(
    cli: &GlobalOptions,
    args: &FlushArgs,
    report: &FlushReport,
    conflicts: &[S3KeyConflict],
    clean_cut: Option<&str>,
) -> Result<(), CliError> {
    let is_lost = conflicts.iter().any(|conflict| conflict.is_data_lost);
    if cli.json {
        let conflicts = Vec::from_iter(conflicts.iter().map(|conflict| &conflict.description));
        output::print_json(&serde_json::json!({
            "flushed": report.flushed_inode_count, "bytes": report.uploaded_bytes,
            "remaining": report.dirty_inode_count, "failed": report.failed_paths_and_reasons, "conflicts": conflicts,
            "clean_cut": clean_cut,
        }))?;
    } else {
        for conflict in conflicts.iter().filter(|conflict| !report.has_conflict(conflict)) {
            output::print_line(&conflict.description)?;
        }
        output::print_line(&format!(
            "{}, {} to the bucket{}",
            output::format_count(report.flushed_inode_count, "file"),
            output::format_bytes(report.uploaded_bytes),
            if report.dirty_inode_count > 0 {
                format!(", {} still dirty", report.dirty_inode_count)
            } else {
                String::new()
            }
        ))?;
        for (path, why) in &report.failed_paths_and_reasons {
            output::print_line(&format!("  {path}: {why}"))?;
        }
        if let Some(time) = clean_cut {
            output::print_line(&format!("clean cut: {time}"))?;
        }
    }
    if is_lost {
        return Err(CliError::s3("a renamed file has lost its object"));
    }
    if args.wait && !report.failed_paths_and_reasons.is_empty() {
        if report.dirty_inode_count == 0 {
            return Err(CliError::s3("the bucket has not taken all changes as they were made"));
        }
        return Err(CliError::s3(format!(
            "{} changes are not in the bucket; the cluster keeps them",
            report.dirty_inode_count
        )));
    }
    Ok(())
}

/// If the cluster's status says that S3 has refused changes, retries them by flushing everything,
/// and fails if anything is still dirty afterwards. `ebb down` calls this function before blocking
/// writes to the cluster.
pub(crate) async fn retry_changes_refused_by_s3(meta: &MetaClient) -> Result<(), CliError> {
    let status = fetch_status(meta).await;
    if !status.is_ok_and(|s| s.unstored.is_refused_by_s3) {
        return Ok(());
    }
    let call = Request::Admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true });
    let response = meta.call_long(&call, RECURSIVE_ADMIN_CALL_TIMEOUT).await?;
    let report = response.into_admin()??.into_flushed()?;
    if report.dirty_inode_count == 0 {
        return Ok(());
    }
    Err(CliError::data_at_risk(format!(
        "{} changes are not in the bucket; the cluster still runs.",
        report.dirty_inode_count
    ))
    .with_paths(&report.failed_paths_and_reasons)
    .with_line(
        "`ebb down --keep` stops it and keeps them for the next `ebb up`; `ebb down --abandon` \
         drops them.",
    ))
}

/// Runs the command `ebb evict`.
pub(crate) async fn evict_cache_command(
    cli: &GlobalOptions,
    args: &EvictArgs,
) -> Result<(), CliError> {
    for subtree in subtrees_at(cli, Route::Cluster, &args.paths).await? {
        if subtree.send_unless_skipped(SubtreeCall::Evict).await?.is_none() {
            note_skipped_volume(&subtree.path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clean_cut_is_between_earlier_and_later_objects_however_s3_rounds() {
        for estimate_ms in [5_000_u64, 5_001, 5_750, 5_751, 5_999] {
            let clocks_ms = [estimate_ms, estimate_ms - 4_000];
            let (cut_ms, wait) = clean_cut_ms_and_wait(&clocks_ms).expect("a bucket");
            for now_ms in clocks_ms.into_iter().flat_map(|ms| ms..=ms + S3_CLOCK_LAG_MS_MAX) {
                let later_ms = now_ms + wait.as_millis() as u64;
                assert!(now_ms.next_multiple_of(1000) <= cut_ms, "{estimate_ms}: {now_ms}");
                assert!(later_ms - later_ms % 1000 > cut_ms, "{estimate_ms}: {now_ms}");
            }
        }
    }
}
