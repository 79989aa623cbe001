//! Supervises the FUSE mounts in the CSI node plugin: holds their descriptors, passes them to the
//! mounter process, and runs the FUSE servers itself while there is no mounter (R139).
//!
//! The plugin can't just wait for the next mounter. The kubelet may wait minutes before it restarts
//! a container, and never restarts a container whose last thread is blocked in a FUSE request.

use crate::servers::{
    FuseMountSpec, MOUNTER_SOCKET_NAME, MOUNTER_SOCKET_POLL_INTERVAL_MS, MOUNTER_VOLUME_NAME,
    MountServerTable, PluginMounterMessage,
};
use crate::settings::short_sha256_hex;
use ebb_fuse::driver::SeqpacketSocket;
use rustix::fs::{Mode, OFlags};
use rustix::net::SocketAddrUnix;
use std::collections::HashMap;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

/// Timeout for the first message on a socket that may be the mounter's. That message must carry the
/// shared secret.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two searches for the mounter's socket in the pods' volumes.
const SOCKET_DISCOVERY_RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Default)]
struct MountsState {
    servers: MountServerTable,
    mounter_connection: Option<Arc<SeqpacketSocket>>,
    /// Whether a mounter has sent its list of mounts. Only then does `servers` have all mounts of
    /// this machine.
    has_received_mount_list: bool,
}

#[derive(Default)]
pub(crate) struct Supervisor(Mutex<MountsState>);

impl Supervisor {
    fn state(&self) -> MutexGuard<'_, MountsState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The ids of the mounts that are connected. `None` until a mounter has listed its mounts.
    pub(crate) fn connected_mount_ids(&self) -> Option<Vec<String>> {
        let state = self.state();
        state.has_received_mount_list.then(|| state.servers.connected_mount_ids())
    }

    /// Adds a new mount, and sends it to the mounter if there is one.
    pub(crate) fn add(&self, mount: FuseMountSpec, device: OwnedFd, journal: OwnedFd) {
        let (mut state, ids) = (self.state(), [mount.id.clone()]);
        state.servers.add(mount, vec![device, journal]);
        state
            .mounter_connection
            .iter()
            .for_each(|link| state.servers.send_mounts_to_peer(&ids, link));
    }

    /// Supervises the mounts for ever. After a stop signal it exits the process, but only when
    /// there are no mounts, or when a mounter that is not stopping holds them all.
    pub(crate) fn run(&self, pods: &Path, secret: &str, is_stopping: &AtomicBool) -> ! {
        let mut search = MounterConnector {
            connect_threads_by_volume_dir: HashMap::new(),
            expected_secret_hash: short_sha256_hex(secret),
        };
        let mut is_mounter_stopping = false;
        loop {
            let mut state = self.state();
            let link = state.mounter_connection.clone();
            state.servers.reap_and_restart_servers(link.is_none());
            let may_exit = state.servers.is_empty() || link.is_some() && !is_mounter_stopping;
            if is_stopping.load(Ordering::Relaxed) && may_exit {
                // Exit while holding the lock, so that no call can add a mount in between.
                std::process::exit(0);
            }
            drop(state);
            let Some(link) = link else {
                is_mounter_stopping = false;
                match search.try_connect(pods) {
                    Some(link) => self.exchange_mounts_with_mounter(link),
                    None => std::thread::sleep(SOCKET_DISCOVERY_RETRY_DELAY),
                }
                continue;
            };
            match link.poll_readable(MOUNTER_SOCKET_POLL_INTERVAL_MS).then(|| link.receive()) {
                Some(Some((PluginMounterMessage::Failed(id), _))) => {
                    self.state().servers.remove(&id)
                }
                Some(Some((PluginMounterMessage::MayIGo, _))) => {
                    is_mounter_stopping = true;
                    let _ = link.send(&PluginMounterMessage::Go, &[]);
                }
                Some(None) => {
                    tracing::warn!("the mounter has ended: this process serves its mounts");
                    self.state().mounter_connection = None;
                }
                _ => {}
            }
        }
    }

    /// Exchanges mounts with a newly connected mounter: receives the mounts that the mounter
    /// already has, stops this process's FUSE servers, and sends the mounter all other mounts.
    fn exchange_mounts_with_mounter(&self, link: SeqpacketSocket) {
        let mut theirs = Vec::new();
        loop {
            match link.receive() {
                Some((PluginMounterMessage::Mount(mount), descriptors)) => {
                    theirs.push(mount.id.clone());
                    self.state().servers.add(mount, descriptors);
                }
                Some((PluginMounterMessage::Listed, _)) => break,
                _ => return,
            }
        }
        let mut state = self.state();
        state.servers.kill_all_servers();
        let mut ids = state.servers.connected_mount_ids();
        ids.retain(|id| !theirs.contains(id));
        state.servers.send_mounts_to_peer(&ids, &link);
        tracing::info!(taken = theirs.len(), given = ids.len(), "a mounter serves the mounts");
        (state.mounter_connection, state.has_received_mount_list) = (Some(Arc::new(link)), true);
    }
}

/// The state of the search for the mounter's socket. The mounter may not use the host's
/// directories, so its socket is in a volume of its pod. Any other pod can have a volume of the
/// same name, and can make a connect to a socket there hang. So each candidate is tried in a
/// separate thread.
struct MounterConnector {
    connect_threads_by_volume_dir: HashMap<PathBuf, JoinHandle<Option<SeqpacketSocket>>>,
    /// The hash of the secret that the mounter must send. Hashes are compared, so that the
    /// comparison's timing reveals nothing about the secret.
    expected_secret_hash: String,
}

impl MounterConnector {
    /// Returns a link to a process that has sent the secret, if a thread has found one. Otherwise
    /// starts threads for new candidates.
    fn try_connect(&mut self, pods: &Path) -> Option<SeqpacketSocket> {
        let ended = self.connect_threads_by_volume_dir.extract_if(|_, thread| thread.is_finished());
        if let Some(link) = ended.into_iter().find_map(|(_, thread)| thread.join().ok()?) {
            return Some(link);
        }
        for pod in std::fs::read_dir(pods).ok()?.flatten() {
            let volume =
                pod.path().join("volumes/kubernetes.io~empty-dir").join(MOUNTER_VOLUME_NAME);
            if volume.exists() && !self.connect_threads_by_volume_dir.contains_key(&volume) {
                let (socket, digest) =
                    (volume.join(MOUNTER_SOCKET_NAME), self.expected_secret_hash.clone());
                let thread = std::thread::Builder::new()
                    .spawn(move || connect_and_verify_secret(&socket, &digest));
                self.connect_threads_by_volume_dir
                    .extend(thread.ok().map(|thread| (volume, thread)));
            }
        }
        None
    }
}

fn connect_and_verify_secret(socket: &Path, wanted: &str) -> Option<SeqpacketSocket> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let socket = rustix::fs::open(socket, flags, Mode::empty()).ok()?;
    // Connect through /proc/self/fd, so that no symbolic link is followed. The socket's full path
    // would also be too long for a Unix socket address.
    let address = SocketAddrUnix::new(format!("/proc/self/fd/{}", socket.as_raw_fd()));
    let link = SeqpacketSocket::connect(&address.ok()?).ok()?;
    link.set_timeout(Some(HELLO_TIMEOUT)).ok()?;
    let (PluginMounterMessage::Hello(shown), _) = link.receive()? else { return None };
    link.set_timeout(None).ok()?;
    (short_sha256_hex(&shown) == wanted).then_some(link)
}
