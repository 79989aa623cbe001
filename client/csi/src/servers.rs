//! The table of one machine's FUSE mounts: their descriptors, and the `ebb mount` processes that
//! serve them.
//!
//! Two CSI processes on each machine have such a table: the privileged node plugin, which makes the
//! mounts, and the unprivileged mounter, which normally runs the FUSE servers. Both keep the
//! descriptors open, so that the mounts survive a restart of either process
//! (docs/change/PROTOCOL.md, R139).

use crate::server_options::ServerOptions;
use ebb_dataplane_protocol::token::Token;
use ebb_fuse::driver::{
    REGISTRAR_ENV_VAR, RegistrarRequest, SeqpacketSocket, UNSEEN_SERVER_IS_DEAD_ENV_VAR,
    is_fuse_device_mounted,
};
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use rustix::fs::MemfdFlags;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Interval in milliseconds for polling the socket between the CSI node plugin and the mounter, the
/// process that runs the FUSE servers. At the same interval, the mounter checks whether a FUSE
/// server has exited.
pub(crate) const MOUNTER_SOCKET_POLL_INTERVAL_MS: u8 = 50;
/// The name of the emptyDir volume in the pod of the CSI mounter process, which runs the FUSE
/// servers. The mounter's socket is in that volume.
pub(crate) const MOUNTER_POD_EMPTYDIR_NAME: &str = "ebb-mounter";
pub(crate) const MOUNTER_SOCKET_NAME: &str = "socket";
/// The uid and gid (nobody) under which a FUSE server runs if the root user starts it.
const NOBODY_UID_AND_GID: u32 = 65_534;
/// The minimum time between two starts of a server that has exited with an error.
const FUSE_SERVER_RESTART_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of consecutive failures of a mount's FUSE server. After that the mount is
/// aborted, so that system calls fail instead of hanging. A failure is an exit with an error code,
/// or a failed start. A death by a signal resets the count.
const CONSECUTIVE_SERVER_FAILURES_MAX: u32 = 10;
/// A server that ran for this long resets the count of consecutive failures.
const FUSE_SERVER_HEALTHY_UPTIME_MIN: Duration = Duration::from_secs(90);

/// The arguments with which `ebb mount` is started for one FUSE mount.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FuseMountSpec {
    /// The mount's id, which is also the name of its mount point's directory. An id is never
    /// reused.
    pub(crate) id: String,
    /// A readable name, for the label of the mount's session.
    pub(crate) name: String,
    pub(crate) cluster: String,
    pub(crate) token: String,
    /// Only options that the previous release's `ebb mount` knows, because it may get them.
    pub(crate) options: String,
    /// The paths that the server fetches into the local cache at its start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warm_paths: Vec<String>,
}

/// A message between the CSI node plugin and the mounter, the process that runs the FUSE servers.
/// An upgrade replaces one process after the other, so later versions must still understand these
/// messages.
#[derive(Serialize, Deserialize)]
pub(crate) enum MounterIpcMessage {
    /// The first message that the mounter (the process that runs the FUSE servers) sends to the CSI
    /// node plugin. It carries the shared secret that authenticates the mounter.
    Hello(String),
    /// Passes a FUSE mount to the other process, along with the descriptors of the mount's
    /// `/dev/fuse` and journal file. The CSI node plugin sends this message to have the mounter
    /// process run a FUSE server for the mount. The mounter sends it after `Hello`, to report the
    /// mounts that it already has. The plugin repeats it with each renewed token.
    Mount(FuseMountSpec),
    /// Tells the CSI node plugin that the list of existing mounts is complete. The mounter process,
    /// which runs the FUSE servers, begins each connection with `Hello`, one `Mount` for each of
    /// its mounts, and then this message.
    ///
    /// If the mounter offers passthrough, a listening socket comes with the message. The plugin
    /// answers the servers' requests for backing files there.
    Listed,
    /// Tells the CSI node plugin that the mount with this id was aborted, because its FUSE server
    /// kept failing. The sender is the mounter process, which runs the FUSE servers.
    Failed(String),
    /// Asks the CSI node plugin for permission to exit. The mounter process, which runs the FUSE
    /// servers, sends this message after a stop signal.
    MayIGo,
    /// The CSI node plugin's reply to `MayIGo`: the mounter process may exit now. The plugin then
    /// runs the FUSE servers itself, and keeps running until it has passed the mounts to a new
    /// mounter.
    Go,
}

/// A mount, its descriptors, and the process that serves it.
struct ServedMount {
    spec: FuseMountSpec,
    fuse_device_fd: OwnedFd,
    takeover_journal_fd: OwnedFd,
    /// The server's token file, which is only in memory.
    token_file: Option<File>,
    /// The pid of the `ebb mount` process that serves this mount, if one runs. The process leads
    /// its own process group, so the pid is also the group id for `killpg`.
    server_pid: Option<Pid>,
    server_started_at: Instant,
    consecutive_failure_count: u32,
    /// The backing ids that this process has made for the mount's passthrough, and not yet closed.
    backing_ids: BTreeSet<u32>,
}

/// The mounts of this machine, by id.
#[derive(Default)]
pub(crate) struct MountServerTable(BTreeMap<String, ServedMount>);

impl MountServerTable {
    /// Adds a mount. If the table has it already, only its token is renewed.
    pub(crate) fn add_mount(&mut self, spec: FuseMountSpec, descriptors: Vec<OwnedFd>) {
        let Ok([fuse_device_fd, takeover_journal_fd]) = <[OwnedFd; 2]>::try_from(descriptors)
        else {
            return;
        };
        self.renew_token(&spec.id, &spec.token);
        let (id, server_started_at) = (spec.id.clone(), Instant::now());
        self.0.entry(id).or_insert(ServedMount {
            spec,
            fuse_device_fd,
            takeover_journal_fd,
            token_file: None,
            server_pid: None,
            server_started_at,
            consecutive_failure_count: 0,
            backing_ids: BTreeSet::new(),
        });
    }

    pub(crate) fn token_of(&self, id: &str) -> Option<Token> {
        Token::parse(&self.0.get(id)?.spec.token).ok()
    }

    /// Gives a mount this token, if it differs from the present one only by a later end. Any other
    /// token would cost the mount its session (R117).
    pub(crate) fn renew_token(&mut self, id: &str, text: &str) {
        let Some((old, new)) = self.token_of(id).zip(Token::parse(text).ok()) else { return };
        let (old, new) = (old.claims(), new.claims());
        if old.token_identity_hash() == new.token_identity_hash()
            && old.expires_at_unix_s() < new.expires_at_unix_s()
            && let Some(served) = self.0.get_mut(id)
        {
            text.clone_into(&mut served.spec.token);
            // The new token is as long as the old one, so it needs no more memory.
            let _ = served.token_file.as_ref().map(|file| file.write_all_at(text.as_bytes(), 0));
        }
    }

    /// Removes a mount from the table, which closes this process's descriptors of the mount. The
    /// CSI node plugin and the CSI mounter process each have a copy of the `/dev/fuse` descriptor.
    /// The kernel aborts the mount when both copies are closed.
    pub(crate) fn remove_mount(&mut self, id: &str) {
        self.0.remove(id);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The ids of the mounts that are still connected to the kernel.
    pub(crate) fn connected_mount_ids(&self) -> Vec<String> {
        self.0
            .values()
            .filter(|h| is_fuse_device_mounted(&h.fuse_device_fd))
            .map(|h| h.spec.id.clone())
            .collect()
    }

    /// Sends these mounts, with their descriptors. Errors are ignored: if the other process has
    /// died, the next `receive` reports it.
    pub(crate) fn send_mounts_to_peer(&self, ids: &[String], link: &SeqpacketSocket) {
        for ServedMount { spec, fuse_device_fd, takeover_journal_fd, .. } in
            ids.iter().filter_map(|id| self.0.get(id))
        {
            let _ = link.send(
                &MounterIpcMessage::Mount(spec.clone()),
                &[fuse_device_fd.as_fd(), takeover_journal_fd.as_fd()],
            );
        }
    }

    /// Answers a server's request to register or close backing files.
    pub(crate) fn answer_registrar_request(
        &mut self,
        request: RegistrarRequest,
        socket: &SeqpacketSocket,
    ) {
        if let Some(served) = self.0.get_mut(&request.mount_id) {
            request.answer(socket, served.fuse_device_fd.as_fd(), &mut served.backing_ids);
        }
    }

    /// Reaps FUSE servers that have exited, and drops the mounts that were unmounted. If
    /// `should_start_servers` is set, starts a server for each mount that has none; after a
    /// failure, no sooner than `FUSE_SERVER_RESTART_DELAY` after the last start. Returns the ids of
    /// the mounts that were aborted after too many failures.
    pub(crate) fn reap_and_restart_servers(
        &mut self,
        should_start_servers: bool,
        own_options: &ServerOptions,
    ) -> Vec<String> {
        // Wait for any child, not only for FUSE servers: this process is pid 1 of its container, so
        // it must reap orphans, too.
        while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG))
            && let Some(pid) = status.pid()
        {
            let Some(served) = self.0.values_mut().find(|h| h.server_pid == Some(pid)) else {
                continue;
            };
            let before = if served.server_started_at.elapsed() < FUSE_SERVER_HEALTHY_UPTIME_MIN {
                served.consecutive_failure_count
            } else {
                0
            };
            served.consecutive_failure_count =
                if matches!(status, WaitStatus::Exited(_, 1..)) { before + 1 } else { 0 };
            served.server_pid = None;
            tracing::info!(mount = served.spec.name, ?status, "a server has ended");
        }
        self.0.retain(|_, served| {
            served.server_pid.is_some() || is_fuse_device_mounted(&served.fuse_device_fd)
        });
        let failed = self.0.extract_if(.., |_, served| {
            served.consecutive_failure_count >= CONSECUTIVE_SERVER_FAILURES_MAX
        });
        let failed = Vec::from_iter(failed.map(|(id, served)| {
            tracing::error!(mount = served.spec.name, "no server stays alive: calls get ENOTCONN");
            id
        }));
        let is_due = |h: &&mut ServedMount| {
            should_start_servers
                && h.server_pid.is_none()
                && (h.consecutive_failure_count == 0
                    || h.server_started_at.elapsed() >= FUSE_SERVER_RESTART_DELAY)
        };
        let mount_count = self.0.len();
        for served in self.0.values_mut().filter(is_due) {
            served.server_started_at = Instant::now();
            match served.spawn_fuse_server(own_options, mount_count) {
                Ok(pid) => served.server_pid = Some(pid),
                Err(error) => {
                    tracing::error!(%error, "cannot start `ebb mount`");
                    served.consecutive_failure_count += 1;
                }
            }
        }
        failed
    }

    /// Kills all FUSE servers of this process, so that another process can take over the mounts.
    /// The takeover looks like a crash on purpose, so that there is only one recovery path.
    ///
    /// Before Linux 6.9 the servers first answer their requests, all at the same time (R133). That
    /// takes up to 10 s if a request hangs. The mounts must not be passed on meanwhile (R139).
    pub(crate) fn kill_all_servers(&mut self) {
        let pids = Vec::from_iter(self.0.values_mut().filter_map(|h| h.server_pid.take()));
        ebb_fuse::driver::drain_servers(&pids);
        for pid in pids {
            let _ = killpg(pid, Signal::SIGKILL);
        }
    }
}

impl ServedMount {
    fn spawn_fuse_server(
        &mut self,
        own_options: &ServerOptions,
        mount_count: usize,
    ) -> io::Result<Pid> {
        // Duplicate the descriptors without close-on-exec, so that `ebb mount` inherits them. Only
        // one thread starts processes, so no other child gets the duplicates.
        let (device, journal) =
            (rustix::io::dup(&self.fuse_device_fd)?, rustix::io::dup(&self.takeover_journal_fd)?);
        let FuseMountSpec { id, name, cluster, token, options, warm_paths } = &self.spec;
        let token_file = File::from(rustix::fs::memfd_create("token", MemfdFlags::CLOEXEC)?);
        token_file.write_all_at(token.as_bytes(), 0)?;
        let inherited_token = rustix::io::dup(&*self.token_file.insert(token_file))?;
        let token_path = format!("/proc/self/fd/{}", inherited_token.as_raw_fd());
        let options = own_options.added_to(options, warm_paths, mount_count);
        let mut command = Command::new(std::env::current_exe()?.with_file_name("ebb"));
        let descriptors = format!("--fd={},{}", device.as_raw_fd(), journal.as_raw_fd());
        command.args(["mount", "--foreground", &descriptors, "-o", &options, "--", name]);
        command.env_clear().envs([("EBB_CLUSTER", cluster), ("EBB_TOKEN_FILE", &token_path)]);
        let log = std::env::var("EBB_LOG").unwrap_or("warn".into());
        command.envs([("HOME", "/"), ("EBB_LOG", &log), (UNSEEN_SERVER_IS_DEAD_ENV_VAR, "1")]);
        if let Some(socket) = &own_options.registrar_socket {
            command.env(REGISTRAR_ENV_VAR, format!("{id}:{}", socket.display()));
        }
        if nix::unistd::geteuid().is_root() {
            command.uid(NOBODY_UID_AND_GID).gid(NOBODY_UID_AND_GID);
        }
        let child = command.stdin(Stdio::null()).current_dir("/").process_group(0).spawn()?;
        Ok(Pid::from_raw(child.id() as i32))
    }
}
