//! Decides when a signal ends a mount (docs/change/PROTOCOL.md, R288).
//!
//! Slurm, systemd and a spot instance's shutdown signal all processes of a job at once, and a
//! trainer then saves its last checkpoint. If the mount ended first, that checkpoint would go to
//! the local disk below the mount point. So after a signal the server goes on until the other
//! programs in a [`Scope`] have ended. `programs.rs` finds those.

use super::programs::{ProgramWatch, Scope};
use crate::supervisor::mountinfo::MountIdentity;
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;
use std::fs::File;
use std::io;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// `ebb mount` sets this environment variable for a mount that it starts in the background.
pub const BACKGROUND_MOUNT_ENV_VAR: &str = "EBB_MOUNT_IN_BACKGROUND";
/// Pause between two looks at the other programs.
const PROGRAM_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether this process's group is the one to which its terminal sends Ctrl-C.
pub fn is_in_foreground_of_terminal() -> bool {
    let is_foreground = |terminal| tcgetpgrp(terminal) == Ok(getpgrp());
    File::open("/dev/tty").is_ok_and(is_foreground)
}

/// Whether the process was started with this signal ignored, as by `nohup`.
pub fn is_signal_ignored(number: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (number - 1) & 1 == 1)
}

/// The signals that ask a mount's server to stop. The supervisor passes SIGUSR1 on as SIGTERM,
/// because at a server that signal begins a drain.
#[derive(Debug)]
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    /// `None` under `nohup`.
    hangup: Option<Signal>,
    user_defined_2: Signal,
    /// The narrowest scope of all signals so far.
    scope: Option<Scope>,
}

impl StopSignals {
    /// Catches SIGINT, SIGTERM, SIGHUP and SIGUSR2 from now on. Needs a tokio runtime.
    pub fn catch() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: (!is_signal_ignored(libc::SIGHUP))
                .then(|| signal(SignalKind::hangup()))
                .transpose()?,
            user_defined_2: signal(SignalKind::user_defined2())?,
            scope: None,
        })
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) {
        let is_interrupt = tokio::select! {
            _ = self.interrupt.recv() => true,
            _ = self.terminate.recv() => false,
            Some(()) = async { self.hangup.as_mut()?.recv().await } => false,
            _ = self.user_defined_2.recv() => false,
        };
        // No key reaches a mount in the background, so its SIGINT is one for the whole job.
        let scope = match is_interrupt && std::env::var_os(BACKGROUND_MOUNT_ENV_VAR).is_none() {
            false => Scope::Job,
            true if is_in_foreground_of_terminal() => Scope::ProcessGroup,
            true => Scope::ProcessGroupWithoutAncestors,
        };
        self.scope = self.scope.max(Some(scope));
    }

    /// Returns when a signal has come, and the programs in its scope have ended. A mount that is
    /// detached covers no directory, so it ends at the signal.
    ///
    /// `prepare` runs meanwhile, from the first signal on. A later call goes on where a cancelled
    /// one has stopped.
    pub(super) async fn wait_until_mount_may_end(
        &mut self,
        mount: &MountIdentity,
        prepare: impl Future<Output = ()>,
    ) {
        if self.scope.is_none() {
            self.next().await;
        }
        let never = async {
            prepare.await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = self.wait_for_programs(mount) => {}
            () = never => {}
        }
    }

    async fn wait_for_programs(&mut self, mount: &MountIdentity) {
        let (mut watch, mut has_told) = (ProgramWatch::default(), false);
        let mut is_detached = !mount.is_still_mounted();
        while !is_detached {
            let scope = self.scope.unwrap_or(Scope::Job);
            let look = move || (watch.look(scope), watch);
            let Ok((found, same_watch)) = tokio::task::spawn_blocking(look).await else { return };
            watch = same_watch;
            if found.have_all_ended {
                return;
            }
            if let Some(program) = found.example.filter(|_| !has_told) {
                has_told = true;
                tracing::warn!(
                    "after a signal, the mount serves until the other programs of its job have \
                     ended, such as {program}. `ebb umount` ends it now"
                );
            }
            tokio::select! {
                () = self.next() => is_detached = !mount.is_still_mounted(),
                () = tokio::time::sleep(PROGRAM_POLL_INTERVAL) => {}
            }
        }
    }
}
