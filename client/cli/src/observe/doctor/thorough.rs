//! `ebb doctor --thorough`: real work on a bucket, through a throw-away cluster.
//!
//! [`check_bucket_thoroughly`] has `scratch.rs` choose a new directory and a new prefix. Then it
//! runs the steps of `workload.rs`, and adds a finding for each. At the end, after a failed step
//! and after a signal, `scratch.rs` removes the servers, the directory and the objects.

use super::Findings;
use super::scratch::ScratchCluster;
use super::workload::{LARGE_FILE_PATHS, STEPS, Workload};
use ebb_bucket::BucketConfig;
use ebb_cli::child::CaughtSignals;
use ebb_cli::exit::CliError;
use ebb_cli::output;
use ebb_cli::output::ProgressBar;
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Timeout of one step. The longest one moves about 40 MiB.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for the removal of all objects.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);
const REPORT_ADVICE: &str = "don't trust this store with data yet, and send us this report";

/// Runs the workload below the prefix of `bucket`, and removes all that it has made.
pub(super) async fn check_bucket_thoroughly(
    bucket: &BucketConfig,
    spinner: &ProgressBar,
    findings: &mut Findings,
) -> Result<(), CliError> {
    let mut stop_signals = vec![Signal::SIGINT, Signal::SIGTERM];
    if !ebb_fuse::is_signal_ignored(nix::libc::SIGHUP) {
        stop_signals.push(Signal::SIGHUP);
    }
    let mut caught = CaughtSignals::catch(&stop_signals)?;
    let cluster = ScratchCluster::create(bucket).await?;
    let (version, url) = (ebb_cli::target::version(), cluster.bucket.config().url());
    let server = bucket.endpoint.as_ref().map(|server| format!(" at {server}")).unwrap_or_default();
    findings.add_ok("thorough", format!("ebb {version} works in {url}{server}"));
    let interruption = tokio::select! {
        () = Box::pin(run_steps(&cluster, spinner, findings)) => None,
        signal = caught.next() => Some(signal),
    };
    if let Some(signal) = interruption {
        findings.add_error("thorough", format!("interrupted by {signal}"), "run it again");
    }

    spinner.set_message("cleaning up; Ctrl-C leaves the objects in the bucket");
    if let Err(error) = cluster.remove_servers_and_directory().await {
        findings.add_error("cleanup", error, "remove that directory");
    }
    let removed = tokio::select! {
        removed = timeout(CLEANUP_TIMEOUT, Box::pin(cluster.remove_objects(&LARGE_FILE_PATHS))) => {
            removed.unwrap_or_else(|_| Err(CliError::s3("the store doesn't answer")))
        }
        signal = caught.next() => Err(CliError::new(format!("interrupted by {signal}"))),
    };
    match removed {
        Ok(()) => findings.add_ok("cleanup", format!("no object is left in {url}")),
        Err(error) => {
            let found = format!("objects may be left in {url}: {error}");
            findings.add_error("cleanup", found, "delete all below that prefix");
        }
    }
    Ok(())
}

/// Runs the steps until one fails.
async fn run_steps(cluster: &ScratchCluster, spinner: &ProgressBar, findings: &mut Findings) {
    let mut workload = Workload::new(cluster);
    for (index, (step, name)) in STEPS.into_iter().enumerate() {
        spinner.set_message(format!("step {} of {}: {name}", index + 1, STEPS.len()));
        let begun = Instant::now();
        let result = timeout(STEP_TIMEOUT, Box::pin(workload.run(step))).await;
        let time = output::format_duration_ms(begun.elapsed().as_millis() as u64);
        match result.unwrap_or_else(|_| Err(CliError::new("it doesn't end"))) {
            Ok(()) => findings.add_ok("thorough", format!("{name}: {time}")),
            Err(error) => {
                // The logs go with the directory, so the report has their last warnings.
                let mut lines = vec![format!("{name}: failed after {time}: {error}")];
                lines.extend(cluster.last_warnings_of_servers());
                findings.add_error("thorough", lines.join("\n    "), REPORT_ADVICE);
                return;
            }
        }
    }
}
