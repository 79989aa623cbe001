//! `ebb mount DIR --run COMMAND…`: mounts for the time of one command.
//!
//! When a container's first process ends, the kernel kills the mount, with all that it has queued.
//! So this process ends only when the command's changes are durable, or known not to be:
//!
//! 1. It mounts, and keeps the mount's root open.
//! 2. It runs the command, and forwards signals to it. After a signal it also waits for the
//!    programs that outlive the command, such as the trainer of a script that has died of it.
//! 3. It detaches the mount, syncs it through the open root, and asks it whether anything was lost.
//! 4. It stops the mount's processes, which end their session.
//!
//! If the cluster hasn't confirmed everything, those processes stay, and go on sending. Only
//! a container's first process kills them, and waits until they are gone (R263).

use super::commands::{MOUNT_STATE_POLL_INTERVAL, MountProcess, has_writers_after, unmount};
use ebb_cli::child::{CaughtSignals, cluster_environment, exit_code};
use ebb_cli::exit::CliError;
use ebb_cli::output::{format_bytes, print_note};
use ebb_cli::target::GlobalOptions;
use ebb_fuse::{ChildPrograms, MountStats, child_programs, is_signal_ignored};
use ebb_rpc::awake::Instant;
use futures::FutureExt;
use nix::sys::signal::Signal::{
    SIGCHLD, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2,
};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use rustix::process::WaitOptions;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;

const FORWARDED_SIGNALS: [Signal; 6] = [SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2];
/// How long programs that outlive the command, such as a `tee`, have to close their files.
const WRITERS_TIMEOUT: Duration = Duration::from_secs(10);
/// How much later than the command this process may get a signal that goes to the whole job.
const SIGNAL_DELAY_MAX: Duration = Duration::from_millis(500);
/// After this time the user learns of an orphan even if its owner is unknown, as in a slow exit.
const UNKNOWN_ORPHAN_NOTE_DELAY: Duration = Duration::from_secs(5);
const ORPHAN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the mount's processes have to end. They wait 10 s for files that are still open.
const MOUNT_EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Mounts with `mounting`, runs `command`, and unmounts. Returns the command's exit code, and
/// whether all that it wrote is durable.
pub(crate) async fn run_command_in_mount(
    cli: &GlobalOptions,
    dir: &Path,
    mounting: impl Future<Output = Result<MountProcess, CliError>>,
    command: &[OsString],
) -> Result<(u8, Result<(), CliError>), CliError> {
    let command = command.strip_prefix(&[OsString::from("--")]).unwrap_or(command);
    if command.is_empty() {
        return Err(CliError::usage("--run needs a command"));
    }
    // No signal may end this process and leave the mount behind. A signal that is ignored, as under
    // nohup, stays so for the command, too.
    let mut caught = FORWARDED_SIGNALS.to_vec();
    caught.retain(|signal| !is_signal_ignored(*signal as i32));
    let mut signals = CaughtSignals::catch(&caught)?;
    let (mut mount, early_signal) = match (mounting.await, signals.next().now_or_never()) {
        (Ok(mount), early_signal) => (mount, early_signal),
        (Err(_), Some(signal)) => return Ok((128 + signal as u8, Ok(()))),
        (Err(error), None) => return Err(error),
    };
    let root = match File::open(dir) {
        Ok(root) => root,
        Err(e) => {
            let _ = unmount(dir, true);
            stop_mount(&mut mount, None).await;
            return Err(CliError::new(format!("cannot open {}: {e}", dir.display())));
        }
    };
    let device = device_mounted_at(dir);
    let code = match early_signal {
        Some(signal) => Ok(128 + signal as u8),
        None => run_and_forward_signals(cli, dir, command, &mount, &mut signals).await,
    };
    let is_still_mounted = device.is_some() && device_mounted_at(dir) == device;
    let unmounted = if is_still_mounted { unmount(dir, true) } else { Ok(()) };
    let durable = match sync_unless_interrupted(root, &mut signals).await {
        Ok(root) => {
            stop_mount(&mut mount, Some(root)).await;
            let why =
                "it was unmounted while the command ran, so later files went to the local disk";
            if is_still_mounted { Ok(()) } else { Err(why.to_owned()) }
        }
        Err(why) => Err(why),
    };
    if std::process::id() == 1 {
        kill_mount_and_reap(&mount).await;
    }
    let durable = durable.map_err(|why| {
        let (dir, log) = (dir.display(), mount.log_path.display());
        CliError::data_at_risk(format!("not all in {dir} is durable: {why}. See {log}"))
    });
    Ok((code?, durable.and(unmounted)))
}

/// Exits with a command's exit code. If that is 0, the result of the `cleanup` after it decides.
pub(crate) fn exit_like_command(code: u8, cleanup: Result<(), CliError>) -> Result<(), CliError> {
    match (code, cleanup) {
        (0, result) => result,
        (code, Ok(())) => std::process::exit(code.into()),
        (code, Err(e)) => Err(CliError::from_lines(&e.to_string(), code)),
    }
}

/// The device number of the Ebbtide mount at `dir`. Sends no request to that mount.
fn device_mounted_at(dir: &Path) -> Option<String> {
    let mut mounts = ebb_fuse::driver::mount_table().into_iter();
    mounts.rfind(|(path, _)| path == dir).map(|(_, mount)| mount.device_number)
}

/// Returns the command's exit code, as a shell reports it.
async fn run_and_forward_signals(
    cli: &GlobalOptions,
    dir: &Path,
    command: &[OsString],
    mount: &MountProcess,
    signals: &mut CaughtSignals,
) -> Result<u8, CliError> {
    // This process inherits the command's orphans, and must reap them.
    let _ = nix::sys::prctl::set_child_subreaper(true);
    let mut child_ended = CaughtSignals::catch(&[SIGCHLD])?;
    let mut child = Command::new(&command[0]);
    child.args(&command[1..]).envs(cluster_environment(cli));
    // An inherited working directory would be the local one beneath the mount.
    if let Some(current) = std::env::current_dir().ok().filter(|current| current.starts_with(dir)) {
        child.current_dir(current);
    }
    let pid = child.spawn().map(|child| child.id() as i32).map_err(|e| {
        let code = if e.kind() == ErrorKind::NotFound { 127 } else { 126 };
        CliError::with_code(format!("cannot run {}: {e}", command[0].to_string_lossy()), code)
    })?;
    let mut last_signal = None;
    loop {
        while let Ok(Some((ended, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            if ended.as_raw_nonzero().get() == pid {
                wait_for_orphans(mount, last_signal, signals).await;
                return Ok(exit_code(ExitStatus::from_raw(status.as_raw())));
            }
        }
        tokio::select! {
            _ = child_ended.next() => {}
            signal = signals.next() => {
                last_signal = Some(signal);
                if !has_terminal_sent(signal) {
                    let _ = kill(Pid::from_raw(pid), signal);
                }
            }
        }
    }
}

/// After a signal, passes it on to the programs that outlive the command, and waits for their end
/// or for Ctrl-C (R288). They may be about to save, although they have no file open.
async fn wait_for_orphans(
    mount: &MountProcess,
    mut last_signal: Option<Signal>,
    signals: &mut CaughtSignals,
) {
    let (command_ended_at, mut signalled, mut has_told) = (Instant::now(), BTreeSet::new(), false);
    loop {
        while let Ok(Some(_)) = rustix::process::wait(WaitOptions::NOHANG) {}
        let ChildPrograms { running, unknown } = child_programs();
        let orphans = [&running[..], &unknown].concat();
        match last_signal {
            _ if orphans.is_empty() => return,
            None if command_ended_at.elapsed() >= SIGNAL_DELAY_MAX => return,
            Some(signal) => {
                let is_slow = command_ended_at.elapsed() >= UNKNOWN_ORPHAN_NOTE_DELAY;
                let named = if is_slow { &orphans } else { &running };
                if !has_told && !named.is_empty() {
                    has_told = true;
                    print_note(&format!(
                        "waiting for processes that outlive the command: {named:?}"
                    ));
                }
                if signalled.is_empty() {
                    // SIGKILL may follow at any time, so the mount must stop queueing.
                    mount.request_stop();
                }
                forward(signal, &orphans, &mut signalled);
            }
            None => {}
        }
        if let Ok(signal) = tokio::time::timeout(ORPHAN_POLL_INTERVAL, signals.next()).await {
            if last_signal.is_some() && signal == SIGINT && has_terminal_sent(signal) {
                return;
            }
            last_signal = Some(signal);
        }
    }
}

/// Sends `signal` to each of `programs` that hasn't got it from this process or from a key.
fn forward(signal: Signal, programs: &[u32], signalled: &mut BTreeSet<(u32, Signal)>) {
    for pid in programs {
        if signalled.insert((*pid, signal)) && !has_terminal_sent(signal) {
            let _ = kill(Pid::from_raw(*pid as i32), signal);
        }
    }
}

/// Whether the signal probably comes from a key, so that the command has got it, too.
fn has_terminal_sent(signal: Signal) -> bool {
    matches!(signal, SIGINT | SIGQUIT) && ebb_fuse::is_in_foreground_of_terminal()
}

/// Returns `root` if all is durable, and otherwise the reason. Only Ctrl-C ends the wait: SIGTERM
/// asks for a clean end, which this is.
async fn sync_unless_interrupted(root: File, signals: &mut CaughtSignals) -> Result<File, String> {
    let mut syncing = tokio::task::spawn_blocking(move || sync_and_check(&root).map(|()| root));
    // These signals were meant for the command.
    while signals.next().now_or_never().is_some() {}
    loop {
        tokio::select! {
            synced = &mut syncing => return synced.unwrap_or_else(|e| Err(e.to_string())),
            signal = signals.next() => {
                if signal == SIGINT && has_terminal_sent(signal) {
                    return Err("the wait for the cluster was interrupted".into());
                }
            }
        }
    }
}

fn sync_and_check(root: &File) -> Result<(), String> {
    let describe = |e: std::io::Error| match e.raw_os_error() {
        Some(nix::libc::EKEYREJECTED) => "the cluster refuses the mount's token".to_owned(),
        _ => format!("the mount's processes have ended ({e})"),
    };
    let stats = || MountStats::read_through(root).map_err(describe);
    let sync = || match (root.sync_all(), stats()?.client) {
        (_, stats) if stats.has_ever_lost_data => Err("writes or other changes were lost".into()),
        (_, stats) if stats.stuck_write_bytes > 0 => Err(format!(
            "{} of writes wait for a server that doesn't answer",
            format_bytes(stats.stuck_write_bytes)
        )),
        (Err(e), _) => Err(format!("the cluster has not confirmed the last changes ({e})")),
        (Ok(()), _) => Ok(()),
    };
    sync()?;
    let has_writers = has_writers_after(WRITERS_TIMEOUT, stats)?;
    sync()?;
    if has_writers {
        let why = "a program outlives the command, and has a file open for writing; make the \
                   command wait for that program";
        return Err(why.into());
    }
    Ok(())
}

/// Ends a detached mount's processes, even if a program still has its working directory there.
async fn stop_mount(mount: &mut MountProcess, root: Option<File>) {
    // While `root` is open the mount's server runs, so the group's id belongs to no other process.
    mount.request_stop();
    drop(root);
    let deadline = Instant::now() + MOUNT_EXIT_TIMEOUT;
    while matches!(mount.supervisor.try_wait(), Ok(None)) && Instant::now() < deadline {
        tokio::time::sleep(MOUNT_STATE_POLL_INTERVAL).await;
    }
}

/// Kills the mount's server and supervisor, if they still run, and waits until they are gone. The
/// kernel would kill the server's guard with them, which the server may need for its exit.
async fn kill_mount_and_reap(mount: &MountProcess) {
    let group = Pid::from_raw(mount.supervisor.id() as i32);
    let deadline = Instant::now() + MOUNT_EXIT_TIMEOUT;
    while killpg(group, SIGKILL).is_ok() && Instant::now() < deadline {
        tokio::time::sleep(MOUNT_STATE_POLL_INTERVAL).await;
        while let Ok(Some(_)) = rustix::process::wait(WaitOptions::NOHANG) {}
    }
}
