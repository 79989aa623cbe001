//! The mounts of one machine: their descriptors, and the processes that serve them
//! (docs/PROTOCOL-CLIENTS.md, R139). The plugin and the mounter each have such a table.

use ebb_fuse::driver::{Link, UNSEEN_IS_DEAD, is_connected};
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Pause between two looks at the link and the servers, in ms.
pub(crate) const LOOK_MS: u8 = 50;
/// The name of the mounter's emptyDir volume, and that of its socket there.
pub(crate) const VOLUME: &str = "ebb-mounter";
pub(crate) const SOCKET: &str = "socket";
/// The user and group of a server that root starts.
const NOBODY: u32 = 65_534;
/// The least time between two starts of a server that has ended with an error.
const RESTART_PAUSE: Duration = Duration::from_secs(2);
/// After so many such errors in a row the mount ends, so that calls fail and don't hang.
const FAILURES_MAX: u32 = 10;
/// An error after so long isn't in a row with the one before.
const HEALTHY_AFTER: Duration = Duration::from_secs(90);

/// What a server needs to know.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Mount {
    /// The name of its mount point. No other mount ever has it.
    pub(crate) id: String,
    /// For people, in the label of its session.
    pub(crate) name: String,
    pub(crate) cluster: String,
    pub(crate) token: String,
    pub(crate) options: String,
}

/// Between the plugin and the mounter. An upgrade replaces one after the other, so later versions
/// must still understand these.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    /// The mounter's first message: the secret.
    Hello(String),
    /// A mount, with its device and its journal. The mounter serves those that it gets.
    Mount(Mount),
    /// The mounter has sent all its mounts.
    Listed,
    /// The mounter has given this mount up.
    Failed(String),
    /// The mounter was told to stop.
    MayIGo,
    /// The plugin stays until it has the next mounter.
    Go,
}

struct Held {
    mount: Mount,
    device: OwnedFd,
    journal: OwnedFd,
    /// The process group of `ebb mount`.
    server: Option<Pid>,
    started: Instant,
    failures: u32,
}

/// By id.
#[derive(Default)]
pub(crate) struct Servers(BTreeMap<String, Held>);

impl Servers {
    /// Adds a mount, unless it is there.
    pub(crate) fn add(&mut self, mount: Mount, descriptors: Vec<OwnedFd>) {
        let Ok([device, journal]) = <[OwnedFd; 2]>::try_from(descriptors) else { return };
        let (id, started) = (mount.id.clone(), Instant::now());
        self.0.entry(id).or_insert(Held {
            mount,
            device,
            journal,
            server: None,
            started,
            failures: 0,
        });
    }

    /// When both processes have removed a mount, the kernel ends it.
    pub(crate) fn remove(&mut self, id: &str) {
        self.0.remove(id);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The ids of the mounts that work.
    pub(crate) fn ids(&self) -> Vec<String> {
        self.0.values().filter(|h| is_connected(&h.device)).map(|h| h.mount.id.clone()).collect()
    }

    /// Sends these mounts. If the other process has died, the link says so next.
    pub(crate) fn send(&self, ids: &[String], link: &Link) {
        for Held { mount, device, journal, .. } in ids.iter().filter_map(|id| self.0.get(id)) {
            let _ = link.send(&Message::Mount(mount.clone()), &[device.as_fd(), journal.as_fd()]);
        }
    }

    /// Notes which servers have ended, and drops the mounts that have. With `serves`, starts a
    /// server for each other mount. Returns the ids of those that it gave up.
    pub(crate) fn tend(&mut self, serves: bool) -> Vec<String> {
        // This is process 1 of its container, so orphans end here, too.
        while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG))
            && let Some(pid) = status.pid()
        {
            let Some(held) = self.0.values_mut().find(|h| h.server == Some(pid)) else { continue };
            let before = if held.started.elapsed() < HEALTHY_AFTER { held.failures } else { 0 };
            held.failures =
                if matches!(status, WaitStatus::Exited(_, 1..)) { before + 1 } else { 0 };
            held.server = None;
            tracing::info!(mount = held.mount.name, ?status, "a server has ended");
        }
        self.0.retain(|_, held| held.server.is_some() || is_connected(&held.device));
        let failed = self.0.extract_if(.., |_, held| held.failures >= FAILURES_MAX);
        let failed = Vec::from_iter(failed.map(|(id, held)| {
            tracing::error!(mount = held.mount.name, "no server stays alive: calls get ENOTCONN");
            id
        }));
        let is_due = |h: &&mut Held| {
            serves
                && h.server.is_none()
                && (h.failures == 0 || h.started.elapsed() >= RESTART_PAUSE)
        };
        for held in self.0.values_mut().filter(is_due) {
            held.started = Instant::now();
            match held.start() {
                Ok(pid) => held.server = Some(pid),
                Err(error) => {
                    tracing::error!(%error, "cannot start `ebb mount`");
                    held.failures += 1;
                }
            }
        }
        failed
    }

    /// Kills all servers: a hand-over is a crash, so there is only one way to hand over.
    pub(crate) fn stop(&mut self) {
        for pid in self.0.values_mut().filter_map(|held| held.server.take()) {
            let _ = killpg(pid, Signal::SIGKILL);
        }
    }
}

impl Held {
    fn start(&self) -> io::Result<Pid> {
        // Children inherit these copies. Only one thread starts processes.
        let (device, journal) = (rustix::io::dup(&self.device)?, rustix::io::dup(&self.journal)?);
        let Mount { name, cluster, token, options, .. } = &self.mount;
        let mut command = Command::new(std::env::current_exe()?.with_file_name("ebb"));
        let descriptors = format!("--fd={},{}", device.as_raw_fd(), journal.as_raw_fd());
        command.args(["mount", "--foreground", &descriptors, "-o", options, "--", name]);
        command.env_clear().envs([("EBB_CLUSTER", cluster), ("EBB_TOKEN", token)]);
        let log = std::env::var("EBB_LOG").unwrap_or("warn".into());
        command.envs([("HOME", "/"), ("EBB_LOG", &log), (UNSEEN_IS_DEAD, "1")]);
        if nix::unistd::geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        let child = command.stdin(Stdio::null()).current_dir("/").process_group(0).spawn()?;
        Ok(Pid::from_raw(child.id() as i32))
    }
}
