//! Runs the operator's program that starts and stops data nodes on other machines.
//! [`crate::machines`] decides which calls are due. Each call is a child process with a timeout, so
//! it doesn't block the controller's loop.

use crate::error::ControllerError as Error;
use crate::layout::{Layout, write_atomically};
use crate::machines::{Call, MachineAction, Machines};
use crate::process;
use ebb_rpc::awake::Instant;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Timeout of one run of the operator's program, to start or stop a machine.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for stopping all machines when the cluster shuts down. `ebb down` waits longer than
/// this.
const STOP_ALL_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of characters that a warning quotes from the error of the operator's program.
const ERROR_CHARS_MAX: usize = 300;

/// A run of the operator's program, to start or stop a machine, that hasn't exited yet.
#[derive(Debug)]
struct RunningCall {
    call: Call,
    child: Child,
    started_at: Instant,
}

/// The operator's program, its running calls, and the machines that it was asked to start.
#[derive(Debug)]
pub struct Exec {
    layout: Layout,
    program: PathBuf,
    /// Decides which calls of the program are due.
    pub machines: Machines,
    running: Vec<RunningCall>,
    call_timeout: Duration,
    /// The content that was last written to `machines.json`, to skip writes that would change
    /// nothing.
    saved: Vec<u8>,
}

/// Reads `machines.json`: the machines that the previous controller knew.
pub fn load(layout: &Layout) -> Result<Machines, Error> {
    let path = layout.machines();
    match std::fs::read(&path) {
        Ok(json) => serde_json::from_slice(&json)
            .map_err(|e| Error::BadConfig { path, reason: e.to_string() }),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(Machines::default()),
        Err(e) => Err(Error::file("read", path)(e)),
    }
}

impl Exec {
    /// Loads the list of machines that the previous controller has started. Kills any runs of the
    /// operator's program that it left behind.
    pub fn resume(layout: Layout, program: PathBuf, now_ms: u64) -> Result<Self, Error> {
        let mut machines = load(&layout)?;
        for name in machines.names() {
            if let Some(pid) = process::running_pid(&layout, &name) {
                // Ignore an error: the process may just have exited.
                let _ = killpg(pid, Signal::SIGKILL);
            }
        }
        machines.resume(now_ms);
        let (running, saved) = (Vec::new(), Vec::new());
        Ok(Self { layout, program, machines, running, call_timeout: CALL_TIMEOUT, saved })
    }

    /// Collects the results of finished calls, kills calls that have timed out, and starts the
    /// calls that are due. `meta`: the metadata servers' addresses, which the program gets in
    /// `EBB_CLUSTER`.
    pub fn poll_calls(&mut self, meta: &[String], now_ms: u64) -> Result<(), Error> {
        for mut running in std::mem::take(&mut self.running) {
            let is_late = running.started_at.elapsed() > self.call_timeout;
            if is_late {
                // `killpg` fails only if all processes of the group have ended.
                let _ = killpg(Pid::from_raw(running.child.id() as i32), Signal::SIGKILL);
            }
            let ended = match running.child.try_wait() {
                Ok(None) => {
                    self.running.push(running);
                    continue;
                }
                Ok(Some(status)) if status.success() && !is_late => {
                    Ok(self.last_line(&running.call))
                }
                Ok(Some(_)) if is_late => Err(format!("timeout after {:?}", self.call_timeout)),
                Ok(Some(status)) => Err(format!(
                    "{status}: {}",
                    process::last_log_line(&self.layout, &running.call.name)
                )),
                Err(error) => Err(error.to_string()),
            };
            self.record_result(&running.call, ended, now_ms);
        }
        let calls = self.machines.calls(now_ms);
        // Save before starting a machine: after a crash the next controller must know of it.
        let saved = self.save();
        for call in calls {
            if let (MachineAction::Start, Err(error)) = (call.verb, &saved) {
                self.record_result(&call, Err(error.to_string()), now_ms);
                continue;
            }
            match self.spawn(&call, meta) {
                Ok(child) => {
                    self.running.push(RunningCall { call, child, started_at: Instant::now() })
                }
                Err(error) => self.record_result(&call, Err(error.to_string()), now_ms),
            }
        }
        saved
    }

    fn record_result(&mut self, call: &Call, ended: Result<String, String>, now_ms: u64) {
        let Call { verb, name } = call;
        let _ = std::fs::remove_file(self.layout.run(&format!("{name}.pid")));
        let _ = std::fs::remove_file(self.stdout_path(name));
        let ended = ended.map_err(|why| why.chars().take(ERROR_CHARS_MAX).collect::<String>());
        match &ended {
            Ok(printed) => tracing::info!(?verb, name, printed, "the program of `exec` is done"),
            Err(error) => tracing::warn!(?verb, name, error, "the program of `exec` failed"),
        }
        self.machines.record_call_result(call, ended, now_ms);
    }

    fn stdout_path(&self, name: &str) -> PathBuf {
        self.layout.run(&format!("{name}.out"))
    }

    /// Returns the last non-empty line that the operator's program printed to stdout in this call.
    fn last_line(&self, call: &Call) -> String {
        let text = std::fs::read(self.stdout_path(&call.name)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        text.lines().map(str::trim).rfind(|l| !l.is_empty()).unwrap_or_default().to_owned()
    }

    fn spawn(&self, call: &Call, meta: &[String]) -> Result<Child, Error> {
        let Call { verb, name } = call;
        tracing::info!(?verb, name, "calling the program of `exec`");
        let (output, log) = (self.stdout_path(name), self.layout.log(name));
        let stdout = File::create(&output).map_err(Error::file("write", &output))?;
        let mut options = File::options();
        let stderr = options.create(true).append(true).open(&log);
        let child = Command::new(&self.program)
            .arg(if *verb == MachineAction::Start { "start" } else { "stop" })
            .arg(name)
            .env("EBB_CLUSTER", meta.join(","))
            .env("EBB_KEY_FILE", self.layout.key())
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr.map_err(Error::file("open", &log))?)
            .process_group(0)
            .spawn()
            .map_err(Error::file("run", &self.program))?;
        // Ignore a failed write. Without the pid file a later controller can't kill this run of the
        // program, but it still stops the machine.
        let _ = process::write_pid(&self.layout, name, Pid::from_raw(child.id() as i32));
        Ok(child)
    }

    /// Replaces `machines.json`, if something has changed.
    pub fn save(&mut self) -> Result<(), Error> {
        let json = serde_json::to_vec_pretty(&self.machines).unwrap_or_default();
        if json != self.saved {
            write_atomically(&self.layout.machines(), &json)?;
            self.saved = json;
        }
        Ok(())
    }

    /// Stops all machines that the operator's program has started. Call this only when S3 has all
    /// data. If some can't be stopped, the next controller tries again.
    pub async fn stop_all(&mut self, meta: &[String], started: Instant) -> Result<(), Error> {
        self.machines.stop_all();
        let deadline = Instant::now() + STOP_ALL_TIMEOUT;
        while !self.machines.names().is_empty() && Instant::now() < deadline {
            // Ignore the error: it can only be that `machines.json` wasn't saved, which the `save`
            // below reports.
            let _ = self.poll_calls(meta, started.elapsed().as_millis() as u64);
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
        let names = self.machines.names();
        if !names.is_empty() {
            tracing::error!(?names, "these machines may still run: the program of `exec` failed");
        }
        self.save()
    }
}
