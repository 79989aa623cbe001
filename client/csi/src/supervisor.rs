//! Supervises the FUSE mounts in the CSI node plugin: holds their descriptors, passes them to the
//! mounter process, and runs the FUSE servers itself while there is no mounter (R139).
//!
//! The plugin can't just wait for the next mounter. The kubelet may wait minutes before it restarts
//! a container, and never restarts a container whose last thread is blocked in a FUSE request.

use crate::servers::{
    MOUNTER_SOCKET_NAME, MOUNTER_VOLUME_NAME, Message, Mount, MountServerTable, POLL_INTERVAL_MS,
};
use crate::settings::short_sha256_hex;
use ebb_fuse::driver::Link;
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
const MOUNTER_SEARCH_PAUSE: Duration = Duration::from_millis(200);

#[derive(Default)]
struct MountsState {
    servers: MountServerTable,
    mounter: Option<Arc<Link>>,
    /// Whether a mounter has sent its list of mounts. Only then does `servers` have all mounts of
    /// this machine.
    has_mounters_mount_list: bool,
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
        state.has_mounters_mount_list.then(|| state.servers.connected_mount_ids())
    }

    /// Adds a new mount, and sends it to the mounter if there is one.
    pub(crate) fn add(&self, mount: Mount, device: OwnedFd, journal: OwnedFd) {
        let (mut state, ids) = (self.state(), [mount.id.clone()]);
        state.servers.add(mount, vec![device, journal]);
        state.mounter.iter().for_each(|link| state.servers.send(&ids, link));
    }

    /// Supervises the mounts for ever. After a stop signal it exits the process, but only when
    /// there are no mounts, or when a mounter that is not stopping holds them all.
    pub(crate) fn run(&self, pods: &Path, secret: &str, is_stopping: &AtomicBool) -> ! {
        let mut search = MounterSocketSearch {
            connect_threads: HashMap::new(),
            digest: short_sha256_hex(secret),
        };
        let mut is_mounter_stopping = false;
        loop {
            let mut state = self.state();
            let link = state.mounter.clone();
            state.servers.supervise(link.is_none());
            let may_exit = state.servers.is_empty() || link.is_some() && !is_mounter_stopping;
            if is_stopping.load(Ordering::Relaxed) && may_exit {
                // Exit while holding the lock, so that no call can add a mount in between.
                std::process::exit(0);
            }
            drop(state);
            let Some(link) = link else {
                is_mounter_stopping = false;
                match search.find(pods) {
                    Some(link) => self.exchange_mounts_with_mounter(link),
                    None => std::thread::sleep(MOUNTER_SEARCH_PAUSE),
                }
                continue;
            };
            match link.is_ready(POLL_INTERVAL_MS).then(|| link.receive()) {
                Some(Some((Message::Failed(id), _))) => self.state().servers.remove(&id),
                Some(Some((Message::MayIGo, _))) => {
                    is_mounter_stopping = true;
                    let _ = link.send(&Message::Go, &[]);
                }
                Some(None) => {
                    tracing::warn!("the mounter has ended: this process serves its mounts");
                    self.state().mounter = None;
                }
                _ => {}
            }
        }
    }

    /// Exchanges mounts with a newly connected mounter: receives the mounts that the mounter
    /// already has, stops this process's FUSE servers, and sends the mounter all other mounts.
    fn exchange_mounts_with_mounter(&self, link: Link) {
        let mut theirs = Vec::new();
        loop {
            match link.receive() {
                Some((Message::Mount(mount), descriptors)) => {
                    theirs.push(mount.id.clone());
                    self.state().servers.add(mount, descriptors);
                }
                Some((Message::Listed, _)) => break,
                _ => return,
            }
        }
        let mut state = self.state();
        state.servers.kill_all_servers();
        let mut ids = state.servers.connected_mount_ids();
        ids.retain(|id| !theirs.contains(id));
        state.servers.send(&ids, &link);
        tracing::info!(taken = theirs.len(), given = ids.len(), "a mounter serves the mounts");
        (state.mounter, state.has_mounters_mount_list) = (Some(Arc::new(link)), true);
    }
}

/// The state of the search for the mounter's socket. The mounter may not use the host's
/// directories, so its socket is in a volume of its pod. Any other pod can have a volume of the
/// same name, and can make a connect to a socket there hang. So each candidate is tried in a
/// separate thread.
struct MounterSocketSearch {
    connect_threads: HashMap<PathBuf, JoinHandle<Option<Link>>>,
    /// The hash of the secret that the mounter must send. Hashes are compared, so that the
    /// comparison's timing reveals nothing about the secret.
    digest: String,
}

impl MounterSocketSearch {
    /// Returns a link to a process that has sent the secret, if a thread has found one. Otherwise
    /// starts threads for new candidates.
    fn find(&mut self, pods: &Path) -> Option<Link> {
        let ended = self.connect_threads.extract_if(|_, thread| thread.is_finished());
        if let Some(link) = ended.into_iter().find_map(|(_, thread)| thread.join().ok()?) {
            return Some(link);
        }
        for pod in std::fs::read_dir(pods).ok()?.flatten() {
            let volume =
                pod.path().join("volumes/kubernetes.io~empty-dir").join(MOUNTER_VOLUME_NAME);
            if volume.exists() && !self.connect_threads.contains_key(&volume) {
                let (socket, digest) = (volume.join(MOUNTER_SOCKET_NAME), self.digest.clone());
                let thread = std::thread::Builder::new()
                    .spawn(move || connect_and_verify_secret(&socket, &digest));
                self.connect_threads.extend(thread.ok().map(|thread| (volume, thread)));
            }
        }
        None
    }
}

fn connect_and_verify_secret(socket: &Path, wanted: &str) -> Option<Link> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let socket = rustix::fs::open(socket, flags, Mode::empty()).ok()?;
    // Connect through /proc/self/fd, so that no symbolic link is followed. The socket's full path
    // would also be too long for a Unix socket address.
    let address = SocketAddrUnix::new(format!("/proc/self/fd/{}", socket.as_raw_fd()));
    let link = Link::connect(&address.ok()?).ok()?;
    link.set_timeout(Some(HELLO_TIMEOUT)).ok()?;
    let (Message::Hello(shown), _) = link.receive()? else { return None };
    link.set_timeout(None).ok()?;
    (short_sha256_hex(&shown) == wanted).then_some(link)
}
