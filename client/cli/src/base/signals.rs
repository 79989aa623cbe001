//! Closes a command's sessions with the cluster when a signal ends the command. Otherwise other
//! clients would wait for the command's directory delegations and locks until the sessions expire.

use super::exit::CliError;
use ebb_fuse::is_signal_ignored;
use futures::stream::{self, StreamExt};
use nix::libc::{SIGHUP, SIGINT, SIGTERM};
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;

/// Runs `command`, and closes all sessions with the cluster at SIGINT, SIGTERM or SIGHUP (unless
/// SIGHUP is ignored, as under nohup). The process then dies of that signal, so that a shell's loop
/// ends, too. A second signal ends the process without waiting for the servers' replies.
pub async fn close_sessions_on_signal(
    command: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    let mut caught = Vec::new();
    for number in [SIGINT, SIGTERM, SIGHUP] {
        if number == SIGHUP && is_signal_ignored(SIGHUP) {
            continue;
        }
        let mut listener = signal(SignalKind::from_raw(number))
            .map_err(|e| CliError::new(format!("cannot catch signals: {e}")))?;
        caught.push(stream::poll_fn(move |cx| listener.poll_recv(cx).map(|s| s.map(|()| number))));
    }
    let mut caught = stream::select_all(caught);
    let exit_lock = Arc::new(Mutex::new(()));
    let task_exit_lock = Arc::clone(&exit_lock);
    // Signals are handled in a separate task, because the command's thread may be blocked on a full
    // pipe.
    tokio::spawn(async move {
        let Some(number) = caught.next().await else { return };
        let _exiting = task_exit_lock.lock().await;
        tokio::select! {
            () = ebb_client::Cluster::close_all_sessions_in_process() => {}
            _ = caught.next() => {}
        }
        let _ = signal_hook::low_level::emulate_default_handler(number);
    });
    let result = command.await;
    // After a signal, the signal-handling task closes the sessions with the cluster, which may make
    // the command fail. That task holds `exit_lock` until the process dies, so waiting for the lock
    // here keeps such an error from being printed.
    drop(exit_lock.lock().await);
    result
}

/// Returns a future that completes when the process receives SIGTERM or SIGINT.
pub fn wait_for_stop_signal() -> Result<impl Future<Output = ()> + Send + 'static, CliError> {
    let failed = |e: std::io::Error| CliError::new(format!("cannot wait for signals: {e}"));
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}
