//! For commands that run another program: the signals to pass on to it, and its exit code.

use super::exit::CliError;
use nix::sys::signal::Signal;
use std::os::unix::process::ExitStatusExt;
use tokio::signal::unix::{self, SignalKind};

/// The signals that would end or stop this process before its job.
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub fn catch(which: &[Signal]) -> Result<Self, CliError> {
        let catch = |signal: &Signal| match unix::signal(SignalKind::from_raw(*signal as i32)) {
            Ok(stream) => Ok((*signal, stream)),
            Err(e) => Err(CliError::with_code(format!("cannot catch signals: {e}"), 127)),
        };
        which.iter().map(catch).collect::<Result<_, _>>().map(Self)
    }

    pub async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let came =
                streams.find_map(|(signal, s)| s.poll_recv(context).is_ready().then_some(*signal));
            came.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
        })
        .await
    }
}

/// A command's exit code, as a shell has it.
pub fn exit_code(ended: std::process::ExitStatus) -> u8 {
    let code = ended.code().or(ended.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}
