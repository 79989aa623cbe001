//! Calls the program that starts and stops data nodes on other machines, as [`crate::machines`]
//! says. A call runs beside the controller's loop, for a limited time.

use crate::error::ControllerError as Error;
use crate::layout::{Layout, write_atomically};
use crate::machines::{Call, Machines, Verb};
use crate::process;
use ebb_rpc::awake::Instant;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Time that a call may take.
const CALL_TIME: Duration = Duration::from_secs(300);
/// Time that all machines have to stop at the end of a cluster. `ebb down` waits longer.
const END_TIME: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(50);
/// Characters of the program's last lines in a warning.
const WORDS_MAX: usize = 300;

/// A call that runs.
#[derive(Debug)]
struct Running {
    call: Call,
    child: Child,
    began: Instant,
}

/// The program, and the machines that it was asked for.
#[derive(Debug)]
pub struct Exec {
    layout: Layout,
    program: PathBuf,
    /// Decides which calls of the program are due.
    pub machines: Machines,
    running: Vec<Running>,
    call_time: Duration,
    /// The content of `machines.json`.
    saved: Vec<u8>,
}

/// The machines that the last controller knew.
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
    /// Continues where the last controller ended. Its calls are ended, too.
    pub fn resume(layout: Layout, program: PathBuf, now_ms: u64) -> Result<Self, Error> {
        let mut machines = load(&layout)?;
        for name in machines.names() {
            if let Some(pid) = process::living(&layout, &name) {
                // The process may just have ended.
                let _ = killpg(pid, Signal::SIGKILL);
            }
        }
        machines.resume(now_ms);
        let (running, saved) = (Vec::new(), Vec::new());
        Ok(Self { layout, program, machines, running, call_time: CALL_TIME, saved })
    }

    /// Notes which calls have ended, and makes those that are due. `meta`: the metadata servers'
    /// addresses, for the program.
    pub fn tend(&mut self, meta: &[String], now_ms: u64) -> Result<(), Error> {
        for mut one in std::mem::take(&mut self.running) {
            let is_late = one.began.elapsed() > self.call_time;
            if is_late {
                // `killpg` fails only if all processes of the group have ended.
                let _ = killpg(Pid::from_raw(one.child.id() as i32), Signal::SIGKILL);
            }
            let ended = match one.child.try_wait() {
                Ok(None) => {
                    self.running.push(one);
                    continue;
                }
                Ok(Some(status)) if status.success() && !is_late => Ok(self.printed(&one.call)),
                Ok(Some(_)) if is_late => Err(format!("timeout after {:?}", self.call_time)),
                Ok(Some(status)) => {
                    Err(format!("{status}: {}", process::last_words(&self.layout, &one.call.name)))
                }
                Err(error) => Err(error.to_string()),
            };
            self.note(&one.call, ended, now_ms);
        }
        let calls = self.machines.calls(now_ms);
        // A new controller has to know of machines that may be starting.
        let saved = self.save();
        for call in calls {
            if let (Verb::Start, Err(error)) = (call.verb, &saved) {
                self.note(&call, Err(error.to_string()), now_ms);
                continue;
            }
            match self.spawn(&call, meta) {
                Ok(child) => self.running.push(Running { call, child, began: Instant::now() }),
                Err(error) => self.note(&call, Err(error.to_string()), now_ms),
            }
        }
        saved
    }

    fn note(&mut self, call: &Call, ended: Result<String, String>, now_ms: u64) {
        let Call { verb, name } = call;
        let _ = std::fs::remove_file(self.layout.run(&format!("{name}.pid")));
        let _ = std::fs::remove_file(self.output(name));
        let ended = ended.map_err(|why| why.chars().take(WORDS_MAX).collect::<String>());
        match &ended {
            Ok(printed) => tracing::info!(?verb, name, printed, "the program of `exec` is done"),
            Err(error) => tracing::warn!(?verb, name, error, "the program of `exec` failed"),
        }
        self.machines.ended(call, ended, now_ms);
    }

    fn output(&self, name: &str) -> PathBuf {
        self.layout.run(&format!("{name}.out"))
    }

    /// The last line that a call printed.
    fn printed(&self, call: &Call) -> String {
        let text = std::fs::read(self.output(&call.name)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        text.lines().map(str::trim).rfind(|l| !l.is_empty()).unwrap_or_default().to_owned()
    }

    fn spawn(&self, call: &Call, meta: &[String]) -> Result<Child, Error> {
        let Call { verb, name } = call;
        tracing::info!(?verb, name, "calling the program of `exec`");
        let (output, log) = (self.output(name), self.layout.log(name));
        let stdout = File::create(&output).map_err(Error::file("write", &output))?;
        let mut options = File::options();
        let stderr = options.create(true).append(true).open(&log);
        let child = Command::new(&self.program)
            .arg(if *verb == Verb::Start { "start" } else { "stop" })
            .arg(name)
            .env("EBB_CLUSTER", meta.join(","))
            .env("EBB_KEY_FILE", self.layout.key())
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr.map_err(Error::file("open", &log))?)
            .process_group(0)
            .spawn()
            .map_err(Error::file("run", &self.program))?;
        // Without this file, a new controller doesn't end the call, but still stops the machine.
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

    /// Gives all machines back, because S3 has all data. The next controller tries again with those
    /// that remain.
    pub async fn stop_all(&mut self, meta: &[String], started: Instant) -> Result<(), Error> {
        self.machines.stop_all();
        let deadline = Instant::now() + END_TIME;
        while !self.machines.names().is_empty() && Instant::now() < deadline {
            // Only the file can fail, and that is reported below.
            let _ = self.tend(meta, started.elapsed().as_millis() as u64);
            tokio::time::sleep(POLL).await;
        }
        let names = self.machines.names();
        if !names.is_empty() {
            tracing::error!(?names, "these machines may still run: the program of `exec` failed");
        }
        self.save()
    }
}
