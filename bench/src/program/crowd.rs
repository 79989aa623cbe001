//! The command `ebb bench crowd`.

use crate::args::Crowd;
use crate::commands::{flush, library_config, print, progress};
use ebb_bench::crowd::{self, Work, worker};
use ebb_cli::exit::CliError;
use ebb_cli::find;
use ebb_cli::target::GlobalOptions;
use std::time::Duration;

/// Runs `ebb bench crowd`, or one of its workers. After printing the results, fails if a client has
/// failed or has lost its session.
pub(crate) async fn run(target: &GlobalOptions, args: &Crowd) -> Result<(), CliError> {
    let cluster = library_config(target)?;
    if let Ok(task) = std::env::var(worker::TASK) {
        let task = serde_json::from_str(&task).map_err(|e| CliError::usage(e.to_string()))?;
        return Ok(worker::work(task, cluster).await?);
    }
    let plan = crowd::Plan {
        cluster,
        meta: find::admin_meta_client(target)?,
        clients: args.clients,
        processes: args.processes.unwrap_or(args.clients.div_ceil(1_000).max(2)),
        at_once: args.at_once,
        work: args.work,
        file_bytes: args.size.unwrap_or(if args.work == Work::Model { 8 << 20 } else { 4_000 }),
        files: args.files,
        batch: args.batch,
        epochs: args.epochs,
        settle: Duration::from_secs(args.settle),
        idle: Duration::from_secs(args.seconds),
        hold: args.hold,
    };
    let stop = ebb_cli::signals::wait_for_stop_signal()?;
    let (mut failures, mut lost_sessions) = (0, 0);
    let benchmark = async {
        let flush_all = async || flush(&plan.meta).await;
        let outcome = crowd::run(&plan, flush_all, stop, progress(target)).await?;
        (failures, lost_sessions) = (outcome.failures, outcome.lost_sessions);
        Ok::<_, CliError>(outcome)
    };
    print(target, "crowd", benchmark).await?;
    match failures + lost_sessions {
        0 => Ok(()),
        _ => Err(CliError::new(format!("failures: {failures}, lost sessions: {lost_sessions}"))),
    }
}
