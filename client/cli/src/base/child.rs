//! Helpers for commands that run a child process: they tell the child the cluster, catch the
//! signals to forward to the child, and compute the child's exit code.

use super::exit::CliError;
use super::target::GlobalOptions;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use tokio::signal::unix::{self, SignalKind};

/// Signals that this process catches, so that they don't end or stop it before its child.
pub struct CaughtSignals(Vec<(Signal, unix::Signal)>);

impl CaughtSignals {
    /// Installs handlers for `signals`, which from now on no longer end or stop this process.
    pub fn catch(signals: &[Signal]) -> Result<Self, CliError> {
        let catch = |signal: &Signal| match unix::signal(SignalKind::from_raw(*signal as i32)) {
            Ok(stream) => Ok((*signal, stream)),
            Err(e) => Err(CliError::with_code(format!("cannot catch signals: {e}"), 127)),
        };
        signals.iter().map(catch).collect::<Result<_, _>>().map(Self)
    }

    /// Waits for the next caught signal.
    pub async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let received =
                streams.find_map(|(signal, s)| s.poll_recv(context).is_ready().then_some(*signal));
            received.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
        })
        .await
    }
}

/// Returns the cluster options as environment variables. If a child process runs `ebb`, that `ebb`
/// then finds the same cluster, from any working directory.
pub fn cluster_environment(cli: &GlobalOptions) -> Vec<(&'static str, OsString)> {
    let paths = [
        ("EBB_DIR", &cli.dir),
        ("EBB_KEY_FILE", &cli.key_file),
        ("EBB_TOKEN_FILE", &cli.token_file),
    ];
    let paths = paths
        .into_iter()
        .filter_map(|(name, p)| Some((name, std::path::absolute(p.as_ref()?).ok()?.into())));
    paths.chain(cli.cluster.iter().map(|cluster| ("EBB_CLUSTER", cluster.into()))).collect()
}

/// Passes `signal` on to `child`, except SIGINT: at Ctrl-C, the terminal has already sent that to
/// the child.
pub fn forward_signal(child: &tokio::process::Child, signal: Signal) {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    if let Some(pid) = pid.filter(|_| signal != Signal::SIGINT) {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

/// The exit code of a child, as a shell reports it: 128 plus the number of a fatal signal.
pub fn exit_code(status: std::process::ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}
