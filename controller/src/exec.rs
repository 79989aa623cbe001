//! Runs the operator's program that starts and stops data nodes on other machines.
//! [`crate::machines`] decides which calls are due. Each call is a child process with a timeout, so
//! it doesn't block the controller's loop.

use crate::error::ControllerError as Error;
use crate::layout::{ClusterDir, read_json_if_exists, write_atomically};
use crate::machines::{MachineAction, MachineCommand, RemoteMachineFleet};
use crate::process;
use ebb_rpc::awake::Instant;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Timeout of one run of the provisioning program: the operator's script that starts or stops a
/// data node's machine.
const MACHINE_COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for stopping all machines when the cluster shuts down. `ebb down` waits longer than
/// this.
const STOP_ALL_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of characters that a warning quotes from the error output of the provisioning
/// program, which starts and stops machines.
const ERROR_CHARS_MAX: usize = 300;

/// A run of the operator's program, to start or stop a machine, that hasn't exited yet.
#[derive(Debug)]
struct RunningMachineCommand {
    command: MachineCommand,
    child_process: Child,
    started_at: Instant,
}

/// Runs the provisioning program, which the operator supplies to start and stop machines for data
/// nodes. Tracks the program's child processes, and the machines that it was asked to start.
#[derive(Debug)]
pub struct MachineCommandRunner {
    cluster_dir: ClusterDir,
    provisioning_program: PathBuf,
    /// The state of the remote machines. It decides when the provisioning program must be run to
    /// start or stop a machine.
    pub machines: RemoteMachineFleet,
    running_commands: Vec<RunningMachineCommand>,
    /// The content that was last written to `machines.json`, to skip writes that would change
    /// nothing.
    last_saved_machines_json: Vec<u8>,
}

/// Reads `machines.json`: the machines that the previous controller knew.
pub fn load_machines_file(cluster_dir: &ClusterDir) -> Result<RemoteMachineFleet, Error> {
    Ok(read_json_if_exists(cluster_dir.machines_file_path())?.unwrap_or_default())
}

impl MachineCommandRunner {
    /// Creates the runner when the controller starts. Loads the list of machines that the previous
    /// controller started. Kills any processes of `provisioning_program` that the previous
    /// controller left running.
    pub fn recover_after_restart(
        cluster_dir: ClusterDir,
        provisioning_program: PathBuf,
        now_ms: u64,
    ) -> Result<Self, Error> {
        let mut machines = load_machines_file(&cluster_dir)?;
        for name in machines.names() {
            if let Some(pid) = process::running_pid(&cluster_dir, &name) {
                // Ignore an error: the process may just have exited.
                let _ = killpg(pid, Signal::SIGKILL);
            }
        }
        machines.recover_after_restart(now_ms);
        let (running_commands, last_saved_machines_json) = (Vec::new(), Vec::new());
        Ok(Self {
            cluster_dir,
            provisioning_program,
            machines,
            running_commands,
            last_saved_machines_json,
        })
    }

    /// Advances the runs of the provisioning program, which starts and stops machines. Collects the
    /// results of finished runs, kills runs that have timed out, and starts the runs that are due.
    /// The program gets `meta_addresses` in the environment variable `EBB_CLUSTER`.
    pub fn reap_and_start_commands(
        &mut self,
        meta_addresses: &[String],
        now_ms: u64,
    ) -> Result<(), Error> {
        for mut running in std::mem::take(&mut self.running_commands) {
            let is_late = running.started_at.elapsed() > MACHINE_COMMAND_TIMEOUT;
            if is_late {
                // `killpg` fails only if all processes of the group have ended.
                let _ = killpg(Pid::from_raw(running.child_process.id() as i32), Signal::SIGKILL);
            }
            let ended = match running.child_process.try_wait() {
                Ok(None) => {
                    self.running_commands.push(running);
                    continue;
                }
                Ok(Some(status)) if status.success() && !is_late => {
                    Ok(self.last_stdout_line(&running.command))
                }
                Ok(Some(_)) if is_late => Err(format!("timeout after {MACHINE_COMMAND_TIMEOUT:?}")),
                Ok(Some(status)) => Err(format!(
                    "{status}: {}",
                    process::last_log_line(&self.cluster_dir, &running.command.machine_name)
                )),
                Err(error) => Err(error.to_string()),
            };
            self.record_command_result(&running.command, ended, now_ms);
        }
        let calls = self.machines.take_due_commands(now_ms);
        // Save the list of machines before starting a new machine. After a crash, the next
        // controller must know that this machine may be running.
        let saved = self.save_machines_file();
        for call in calls {
            if let (MachineAction::Start, Err(error)) = (call.action, &saved) {
                self.record_command_result(&call, Err(error.to_string()), now_ms);
                continue;
            }
            match self.spawn_command(&call, meta_addresses) {
                Ok(child_process) => self.running_commands.push(RunningMachineCommand {
                    command: call,
                    child_process,
                    started_at: Instant::now(),
                }),
                Err(error) => self.record_command_result(&call, Err(error.to_string()), now_ms),
            }
        }
        saved
    }

    fn record_command_result(
        &mut self,
        call: &MachineCommand,
        ended: Result<String, String>,
        now_ms: u64,
    ) {
        let MachineCommand { action: verb, machine_name: name } = call;
        let _ = std::fs::remove_file(self.cluster_dir.path_in_run_dir(&format!("{name}.pid")));
        let _ = std::fs::remove_file(self.stdout_path(name));
        let ended = ended.map_err(|why| why.chars().take(ERROR_CHARS_MAX).collect::<String>());
        match &ended {
            Ok(printed) => tracing::info!(?verb, name, printed, "the program of `exec` is done"),
            Err(error) => tracing::warn!(?verb, name, error, "the program of `exec` failed"),
        }
        self.machines.record_command_result(call, ended, now_ms);
    }

    fn stdout_path(&self, name: &str) -> PathBuf {
        self.cluster_dir.path_in_run_dir(&format!("{name}.out"))
    }

    /// Returns the last non-empty line that the operator's program printed to stdout in this call.
    fn last_stdout_line(&self, call: &MachineCommand) -> String {
        let text = std::fs::read(self.stdout_path(&call.machine_name)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        text.lines().map(str::trim).rfind(|l| !l.is_empty()).unwrap_or_default().to_owned()
    }

    fn spawn_command(
        &self,
        call: &MachineCommand,
        meta_addresses: &[String],
    ) -> Result<Child, Error> {
        let MachineCommand { action: verb, machine_name: name } = call;
        tracing::info!(?verb, name, "calling the program of `exec`");
        let (output, log) = (self.stdout_path(name), self.cluster_dir.log_path(name));
        let stdout = File::create(&output).map_err(Error::wrap_io_error("write", &output))?;
        let mut options = File::options();
        let stderr = options.create(true).append(true).open(&log);
        let child = Command::new(&self.provisioning_program)
            .arg(if *verb == MachineAction::Start { "start" } else { "stop" })
            .arg(name)
            .env("EBB_CLUSTER", meta_addresses.join(","))
            .env("EBB_KEY_FILE", self.cluster_dir.cluster_key_path())
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr.map_err(Error::wrap_io_error("open", &log))?)
            .process_group(0)
            .spawn()
            .map_err(Error::wrap_io_error("run", &self.provisioning_program))?;
        // Ignore a failure to write the pid file. A later controller then can't kill this child
        // process, but can still stop the machine, which is listed in `machines.json`.
        let _ = process::write_pid(&self.cluster_dir, name, Pid::from_raw(child.id() as i32));
        Ok(child)
    }

    /// Replaces `machines.json`, if something has changed.
    pub fn save_machines_file(&mut self) -> Result<(), Error> {
        let json = serde_json::to_vec_pretty(&self.machines).unwrap_or_default();
        if json != self.last_saved_machines_json {
            write_atomically(&self.cluster_dir.machines_file_path(), &json)?;
            self.last_saved_machines_json = json;
        }
        Ok(())
    }

    /// Stops all remote machines of data nodes, by running the provisioning program with `stop` for
    /// each machine. Call this only when S3 has all data. If some machines can't be stopped, the
    /// next controller tries again.
    pub async fn stop_all_machines(
        &mut self,
        meta_addresses: &[String],
        started: Instant,
    ) -> Result<(), Error> {
        self.machines.request_stop_all();
        let deadline = Instant::now() + STOP_ALL_TIMEOUT;
        while !self.machines.names().is_empty() && Instant::now() < deadline {
            // Ignore the error: it can only be that `machines.json` wasn't saved, which the
            // `save_machines_file` below reports.
            let _ =
                self.reap_and_start_commands(meta_addresses, started.elapsed().as_millis() as u64);
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
        let names = self.machines.names();
        if !names.is_empty() {
            tracing::error!(?names, "these machines may still run: the program of `exec` failed");
        }
        self.save_machines_file()
    }
}
