//! One supervised server process. It has a process group of its own and writes to a log. A new
//! controller finds it by its pid file. When it dies, it is restarted after a pause.

use crate::error::ControllerError as Error;
use crate::layout::{ClusterDir, write_atomically};
use ebb_rpc::awake::Instant;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

/// Pause before a restart. It doubles as long as the process dies soon after each start.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// A process that ran for this long counts as stable: its next restart has the shortest backoff.
const UPTIME_TO_RESET_BACKOFF: Duration = Duration::from_secs(5);
/// After this many crashes in a row, each soon after a start, a server counts as failed.
const EARLY_CRASHES_TO_FAIL: u32 = 3;
/// The folder, within the cluster's `run`, with the pid files of processes that were released
/// ([`SupervisedProcess::release_if_ports_closed`]).
const RELEASED_PROCESSES_DIR: &str = "released";

/// The command line and environment with which a server process is started.
#[derive(Clone, Debug)]
pub struct CommandSpec {
    /// The path of the executable.
    pub program: PathBuf,
    /// The command-line arguments.
    pub args: Vec<OsString>,
    /// Environment variables in addition to the inherited ones.
    pub env: Vec<(String, String)>,
}

/// A server process that the controller supervises: it is restarted, with a backoff, whenever it
/// dies.
#[derive(Debug)]
pub struct SupervisedProcess {
    name: String,
    pid: Option<Pid>,
    started_at: Option<Instant>,
    backoff: Duration,
    next_start_at: Option<Instant>,
    restart_count: u64,
    /// How many processes in a row have ended soon after their start, and how the last one did.
    early_ends: Option<(u32, WaitStatus)>,
}

/// Start time of a process in clock ticks since boot; `None` if it has ended. Two processes with
/// the same pid have different start times.
pub fn process_start_time_ticks(pid: Pid) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the name in parentheses and may contain spaces.
    let rest = &stat[stat.rfind(')')? + 2..];
    let mut fields = rest.split(' ');
    let (state, threads, start) = (fields.next()?, fields.nth(16)?, fields.nth(1)?);
    // A zombie (state `Z`) counts as ended only if it has no other threads. The main thread may be
    // a zombie while other threads still hold the process's locks and ports.
    if state == "Z" && threads == "1" {
        return None;
    }
    start.parse().ok()
}

/// The pid in the pid file of `name`, if that process is still running.
pub fn running_pid(layout: &ClusterDir, name: &str) -> Option<Pid> {
    let text = std::fs::read_to_string(layout.path_in_run_dir(&format!("{name}.pid"))).ok()?;
    let (pid, ticks) = text.trim().split_once(' ')?;
    let pid = Pid::from_raw(pid.parse().ok()?);
    (process_start_time_ticks(pid)? == ticks.parse::<u64>().ok()?).then_some(pid)
}

/// The last line of a process's log, for an error message. If the log ends with a panic, that is
/// the panic's place and message.
pub fn last_log_line(layout: &ClusterDir, name: &str) -> String {
    let text = std::fs::read(layout.log_path(name)).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let mut lines = text.lines().filter(|line| !line.trim().is_empty());
    let last = lines.next_back().unwrap_or("its log is empty");
    match text.rsplit_once("panicked at ").filter(|_| last.contains("RUST_BACKTRACE")) {
        Some((_, panic)) => {
            format!("a panic at {}", Vec::from_iter(panic.lines().take(2)).join(" "))
        }
        None => last.to_owned(),
    }
}

/// Writes a pid file for a process.
pub fn write_pid(layout: &ClusterDir, name: &str, pid: Pid) -> Result<(), Error> {
    let ticks = process_start_time_ticks(pid).unwrap_or(0);
    write_atomically(
        &layout.path_in_run_dir(&format!("{name}.pid")),
        format!("{pid} {ticks}\n").as_bytes(),
    )
}

impl SupervisedProcess {
    /// Begins to supervise the process of this name. Takes it over if it is already running.
    pub fn adopt(layout: &ClusterDir, name: &str) -> Self {
        let pid = running_pid(layout, name);
        if let Some(pid) = pid {
            tracing::info!(name, %pid, "found a running server");
        }
        Self {
            name: name.to_owned(),
            pid,
            started_at: pid.map(|_| Instant::now()),
            backoff: BACKOFF_MIN,
            next_start_at: None,
            restart_count: 0,
            early_ends: None,
        }
    }

    /// The process's name.
    pub fn name(&self) -> &str {
        &self.name
    }
    /// The process's id while it runs.
    pub fn pid(&self) -> Option<Pid> {
        self.pid
    }
    /// The number of times that this controller has restarted the process.
    pub fn restart_count(&self) -> u64 {
        self.restart_count
    }
    /// Returns the path of the file that the server writes once it is ready for requests.
    pub fn ready_file_path(&self, layout: &ClusterDir) -> PathBuf {
        layout.path_in_run_dir(&format!("{}.ready", self.name))
    }
    /// Returns the JSON that the server wrote when it became ready. `None`: the server isn't
    /// running, or not ready yet.
    pub fn read_ready_file(&self, layout: &ClusterDir) -> Option<serde_json::Value> {
        self.pid?;
        serde_json::from_str(&std::fs::read_to_string(self.ready_file_path(layout)).ok()?).ok()
    }

    /// Whether the server runs, and has finished its start.
    pub fn is_ready(&self, layout: &ClusterDir) -> bool {
        self.read_ready_file(layout).is_some()
    }

    /// Returns the port of the `host:port` under `key` in the server's ready file. The server
    /// listens on that of `address`.
    pub fn port_in_ready_file(&self, layout: &ClusterDir, key: &str) -> Option<u16> {
        self.read_ready_file(layout)?.get(key)?.as_str()?.rsplit_once(':')?.1.parse().ok()
    }

    /// The file that a failing server writes: its exit code in the first line, and the error in the
    /// following lines.
    fn exit_error_file_path(&self, layout: &ClusterDir) -> PathBuf {
        layout.path_in_run_dir(&format!("{}.failed", self.name))
    }
    /// The error with which the server last ended; `None` if it has become ready since.
    pub fn last_exit_error(&self, layout: &ClusterDir) -> Option<String> {
        let text = std::fs::read_to_string(self.exit_error_file_path(layout)).ok()?;
        if self.is_ready(layout) {
            let _ = std::fs::remove_file(self.exit_error_file_path(layout));
            return None;
        }
        Some(text.split_once('\n')?.1.to_owned())
    }

    /// Returns whether the process is running. If it has died, schedules its restart.
    pub fn poll_is_running(&mut self) -> bool {
        let Some(pid) = self.pid else { return false };
        let is_young = self.started_at.is_some_and(|s| s.elapsed() < UPTIME_TO_RESET_BACKOFF);
        // A child of this controller has to be reaped here. Init reaps an adopted process.
        let dead = match waitpid(pid, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::StillAlive) => false,
            Ok(status) => {
                tracing::warn!(name = self.name, ?status, "server process ended");
                let count = self.early_ends.map_or(0, |(count, _)| count);
                self.early_ends = is_young.then_some((count + 1, status));
                true
            }
            Err(_) => process_start_time_ticks(pid).is_none(),
        };
        if dead {
            let pause = if is_young { self.backoff } else { BACKOFF_MIN };
            self.backoff = (pause * 2).min(BACKOFF_MAX);
            self.next_start_at = Some(Instant::now() + pause);
            self.pid = None;
        }
        !dead
    }

    /// Writes the error of a server that keeps crashing, because it can't do that itself. A server
    /// that was killed while it served has not crashed.
    fn report_crashes(&mut self, layout: &ClusterDir) {
        let Some((count, WaitStatus::Signaled(_, signal, _))) = self.early_ends else { return };
        if signal == Signal::SIGKILL && self.ready_file_path(layout).exists() {
            self.early_ends = None;
        } else if count >= EARLY_CRASHES_TO_FAIL {
            let last = last_log_line(layout, &self.name);
            let report = format!("1\nit has died {count} times, of {signal}. Its log ends: {last}");
            let _ = write_atomically(&self.exit_error_file_path(layout), report.as_bytes());
        }
    }

    /// Starts the process, unless it is running or in its backoff. Returns whether it was started
    /// now.
    pub fn ensure_running(
        &mut self,
        layout: &ClusterDir,
        spec: &CommandSpec,
    ) -> Result<bool, Error> {
        if self.poll_is_running() || self.next_start_at.is_some_and(|t| Instant::now() < t) {
            return Ok(false);
        }
        self.report_crashes(layout);
        let ready = self.ready_file_path(layout);
        let _ = std::fs::remove_file(&ready);
        // The new process may get the pid that an earlier one wrote there.
        let _ = std::fs::remove_file(self.closed_file_path(layout));
        let log_path = layout.log_path(&self.name);
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log_path)
            .map_err(Error::wrap_io_error("open", &log_path))?;
        let log2 = log.try_clone().map_err(Error::wrap_io_error("open", &log_path))?;
        let mut child = crate::program::command_with_own_argv0(&spec.program)
            .args(&spec.args)
            .envs(spec.env.iter().map(|(k, v)| (k, v)))
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(log2)
            .process_group(0)
            .spawn()
            .map_err(Error::wrap_io_error("run", &spec.program))?;
        let pid = Pid::from_raw(child.id() as i32);
        if let Err(error) = write_pid(layout, &self.name, pid) {
            // Probably the disk is full. Without a pid file no later controller could find this
            // process, so kill it.
            let _ = child.kill().and_then(|()| child.wait());
            return Err(error);
        }
        if self.started_at.is_some() {
            self.restart_count += 1;
            tracing::warn!(name = self.name, %pid, restarts = self.restart_count, "restarted");
        } else {
            tracing::info!(name = self.name, %pid, "started");
        }
        self.pid = Some(pid);
        self.started_at = Some(Instant::now());
        Ok(true)
    }

    /// The file to which a server writes its pid when it has closed its ports, but still runs.
    fn closed_file_path(&self, layout: &ClusterDir) -> PathBuf {
        layout.path_in_run_dir(&format!("{}.closed", self.name))
    }

    fn has_closed_ports(&self, layout: &ClusterDir) -> bool {
        let said = std::fs::read_to_string(self.closed_file_path(layout));
        self.pid.is_some_and(|pid| said.is_ok_and(|said| said == pid.to_string()))
    }

    /// Stops supervising a server that has closed its ports, so that a successor can start. Returns
    /// the old process, which must not be restarted.
    pub fn release_if_ports_closed(&mut self, layout: &ClusterDir) -> Result<Option<Self>, Error> {
        let Some(pid) = self.pid.filter(|_| self.has_closed_ports(layout)) else { return Ok(None) };
        let dir = layout.path_in_run_dir(RELEASED_PROCESSES_DIR);
        std::fs::create_dir_all(&dir).map_err(Error::wrap_io_error("create", &dir))?;
        let name = format!("{RELEASED_PROCESSES_DIR}/{pid}");
        write_pid(layout, &name, pid)?;
        self.forget(layout);
        Ok(Some(Self::adopt(layout, &name)))
    }

    /// Finds the processes that earlier controllers have released.
    pub fn adopt_released(layout: &ClusterDir) -> Vec<Self> {
        let files = std::fs::read_dir(layout.path_in_run_dir(RELEASED_PROCESSES_DIR));
        let adopt = |file: std::fs::DirEntry| {
            let pid = file.file_name().into_string().ok()?.strip_suffix(".pid")?.to_owned();
            Some(Self::adopt(layout, &format!("{RELEASED_PROCESSES_DIR}/{pid}")))
        };
        files.into_iter().flatten().flatten().filter_map(adopt).collect()
    }

    /// Kills the oldest of the `released` processes, so that at most `max` of them go on.
    pub fn kill_oldest_released(released: &mut [Self], max: usize) {
        let surplus = released.len().saturating_sub(max);
        if surplus > 0 {
            released.sort_by_cached_key(|process| process.pid.and_then(process_start_time_ticks));
        }
        for pid in released[..surplus].iter().filter_map(|process| process.pid) {
            tracing::warn!(%pid, "too many replaced servers still run: the oldest is killed");
            let _ = kill(pid, Signal::SIGKILL);
        }
    }

    /// Sends SIGINT (R292), and SIGKILL after `grace`. A server that says that it has closed its
    /// ports is left running, for [`Self::release_if_ports_closed`].
    pub async fn stop(&mut self, layout: &ClusterDir, grace: Duration) {
        self.terminate(layout, grace, true).await;
    }

    /// Like [`Self::stop`], but always waits for the process's end.
    pub async fn stop_even_if_ports_closed(&mut self, layout: &ClusterDir, grace: Duration) {
        self.terminate(layout, grace, false).await;
    }

    async fn terminate(&mut self, layout: &ClusterDir, grace: Duration, may_go_on: bool) {
        if let Some(pid) = self.pid {
            let _ = kill(pid, Signal::SIGINT);
            let deadline = Instant::now() + grace;
            let mut killed = false;
            while self.poll_is_running() {
                if may_go_on && self.has_closed_ports(layout) {
                    return;
                }
                if Instant::now() > deadline && !killed {
                    tracing::warn!(name = self.name, "the server does not stop: killed");
                    let _ = kill(pid, Signal::SIGKILL);
                    killed = true;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        self.forget(layout);
    }

    /// Removes the files of a process that has ended or was released.
    pub fn forget(&mut self, layout: &ClusterDir) {
        self.pid = None;
        let _ = std::fs::remove_file(layout.path_in_run_dir(&format!("{}.pid", self.name)));
        let _ = std::fs::remove_file(self.ready_file_path(layout));
        let _ = std::fs::remove_file(self.exit_error_file_path(layout));
        // This end was no crash, so a new start needs no pause.
        (self.next_start_at, self.early_ends) = (None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout() -> (tempfile::TempDir, ClusterDir) {
        let dir = tempfile::tempdir().expect("tempdir");
        for sub in ["run", "log"] {
            std::fs::create_dir(dir.path().join(sub)).expect("mkdir");
        }
        let layout = ClusterDir::new(dir.path());
        (dir, layout)
    }

    fn sleeper() -> CommandSpec {
        CommandSpec { program: "/bin/sleep".into(), args: vec!["1000".into()], env: vec![] }
    }

    #[test]
    fn a_process_lives_until_its_last_thread_has_ended() {
        let code = "import ctypes, os, threading
threading.Thread(target=lambda: (os.read(0, 1), os._exit(0))).start()
ctypes.CDLL(None).pthread_exit(0)";
        let mut python = std::process::Command::new("python3");
        let mut child = python.args(["-c", code]).stdin(Stdio::piped()).spawn().expect("python3");
        let pid = Pid::from_raw(child.id() as i32);
        let until = |holds: &dyn Fn() -> bool| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while !holds() {
                assert!(Instant::now() < deadline);
                std::thread::sleep(Duration::from_millis(5));
            }
        };
        let stat = format!("/proc/{pid}/stat");
        until(&|| std::fs::read_to_string(&stat).expect("a child").contains(") Z "));
        assert!(process_start_time_ticks(pid).is_some());
        drop(child.stdin.take());
        until(&|| process_start_time_ticks(pid).is_none());
        child.wait().expect("a zombie");
    }

    #[tokio::test]
    async fn a_killed_process_is_noticed_and_restarted() {
        let (_dir, layout) = layout();
        let mut p = SupervisedProcess::adopt(&layout, "x");
        assert!(p.ensure_running(&layout, &sleeper()).expect("starts"));
        assert!(!p.ensure_running(&layout, &sleeper()).expect("runs already"));
        let first = p.pid().expect("runs");
        kill(first, Signal::SIGKILL).expect("killed");
        let deadline = Instant::now() + Duration::from_secs(10);
        while p.pid() == Some(first) || p.pid().is_none() {
            p.ensure_running(&layout, &sleeper()).expect("restarts");
            assert!(Instant::now() < deadline);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(p.restart_count(), 1);
        p.stop(&layout, Duration::from_secs(5)).await;
        assert!(running_pid(&layout, "x").is_none());
    }

    #[tokio::test]
    async fn a_server_that_panics_at_each_start_has_an_error() {
        let (_dir, layout) = layout();
        let script =
            r"printf 'thread panicked at a.rs:7:\nno key\nset RUST_BACKTRACE\n'; kill -ABRT $$";
        let args = vec!["-c".into(), format!("ulimit -c 0; {script}").into()];
        let spec = CommandSpec { program: "/bin/sh".into(), args, env: vec![] };
        let mut p = SupervisedProcess::adopt(&layout, "x");
        while p.last_exit_error(&layout).is_none() {
            assert!(p.restart_count() < EARLY_CRASHES_TO_FAIL.into(), "no error is reported");
            p.ensure_running(&layout, &spec).expect("starts");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let wanted = "it has died 3 times, of SIGABRT. Its log ends: a panic at a.rs:7: no key";
        assert_eq!(p.last_exit_error(&layout).as_deref(), Some(wanted));
    }

    #[tokio::test]
    async fn a_new_controller_takes_the_running_process_over() {
        let (_dir, layout) = layout();
        let mut first = SupervisedProcess::adopt(&layout, "x");
        first.ensure_running(&layout, &sleeper()).expect("starts");
        let pid = first.pid();
        drop(first);
        let mut second = SupervisedProcess::adopt(&layout, "x");
        assert_eq!(second.pid(), pid);
        assert!(!second.ensure_running(&layout, &sleeper()).expect("nothing to start"));
        second.stop(&layout, Duration::from_secs(5)).await;
    }

    #[test]
    fn a_recycled_pid_is_not_taken_over() {
        let (_dir, layout) = layout();
        let me = std::process::id();
        std::fs::write(layout.path_in_run_dir("x.pid"), format!("{me} 1\n")).expect("write");
        assert!(running_pid(&layout, "x").is_none());
    }
}
