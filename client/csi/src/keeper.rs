//! The plugin's side of the mounts: holds their descriptors, hands them to the mounter, and serves
//! them while there is none (R139).
//!
//! The kubelet may wait minutes before it restarts a container, and never restarts one whose last
//! thread waits for a request of FUSE. So the plugin doesn't wait for the next mounter.

use crate::servers::{LOOK_MS, Message, Mount, SOCKET, Servers, VOLUME};
use crate::settings::digest;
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

/// How long a socket may take to show the secret.
const HELLO_PATIENCE: Duration = Duration::from_secs(1);
/// Pause between two searches for a mounter.
const SEARCH_PAUSE: Duration = Duration::from_millis(200);

#[derive(Default)]
struct State {
    servers: Servers,
    mounter: Option<Arc<Link>>,
    /// A mounter has said which mounts there are.
    is_complete: bool,
}

#[derive(Default)]
pub(crate) struct Keeper(Mutex<State>);

impl Keeper {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The ids of the mounts that work. `None`: they are not known yet.
    pub(crate) fn ids(&self) -> Option<Vec<String>> {
        let state = self.state();
        state.is_complete.then(|| state.servers.ids())
    }

    /// Keeps a new mount, and has it served.
    pub(crate) fn add(&self, mount: Mount, device: OwnedFd, journal: OwnedFd) {
        let (mut state, ids) = (self.state(), [mount.id.clone()]);
        state.servers.add(mount, vec![device, journal]);
        state.mounter.iter().for_each(|link| state.servers.send(&ids, link));
    }

    /// Ends the process when it was told to stop, and a mounter that stays has all mounts.
    pub(crate) fn run(&self, pods: &Path, secret: &str, is_stopping: &AtomicBool) -> ! {
        let mut search = Search { tries: HashMap::new(), digest: digest(secret) };
        let mut mounter_goes = false;
        loop {
            let mut state = self.state();
            let link = state.mounter.clone();
            state.servers.tend(link.is_none());
            let is_free = state.servers.is_empty() || link.is_some() && !mounter_goes;
            if is_stopping.load(Ordering::Relaxed) && is_free {
                // Under the lock: no call adds a mount now.
                std::process::exit(0);
            }
            drop(state);
            let Some(link) = link else {
                mounter_goes = false;
                match search.find(pods) {
                    Some(link) => self.hand_over(link),
                    None => std::thread::sleep(SEARCH_PAUSE),
                }
                continue;
            };
            match link.is_ready(LOOK_MS).then(|| link.receive()) {
                Some(Some((Message::Failed(id), _))) => self.state().servers.remove(&id),
                Some(Some((Message::MayIGo, _))) => {
                    mounter_goes = true;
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

    /// Takes the mounts that a mounter has, and gives it the others.
    fn hand_over(&self, link: Link) {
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
        state.servers.stop();
        let mut ids = state.servers.ids();
        ids.retain(|id| !theirs.contains(id));
        state.servers.send(&ids, &link);
        tracing::info!(taken = theirs.len(), given = ids.len(), "a mounter serves the mounts");
        (state.mounter, state.is_complete) = (Some(Arc::new(link)), true);
    }
}

/// The search for the mounter. It may not use the host's directories, so its socket is in a volume
/// of its pod. Each pod can have a volume of that name, and can make a call on it hang. So each
/// volume is tried by a thread of its own.
struct Search {
    tries: HashMap<PathBuf, JoinHandle<Option<Link>>>,
    /// Of the secret. The time that it takes to compare digests says nothing of it.
    digest: String,
}

impl Search {
    /// A link to a process that has shown the secret.
    fn find(&mut self, pods: &Path) -> Option<Link> {
        let ended = self.tries.extract_if(|_, thread| thread.is_finished());
        if let Some(link) = ended.into_iter().find_map(|(_, thread)| thread.join().ok()?) {
            return Some(link);
        }
        for pod in std::fs::read_dir(pods).ok()?.flatten() {
            let volume = pod.path().join("volumes/kubernetes.io~empty-dir").join(VOLUME);
            if volume.exists() && !self.tries.contains_key(&volume) {
                let (socket, digest) = (volume.join(SOCKET), self.digest.clone());
                let thread = std::thread::Builder::new().spawn(move || connect(&socket, &digest));
                self.tries.extend(thread.ok().map(|thread| (volume, thread)));
            }
        }
        None
    }
}

fn connect(socket: &Path, wanted: &str) -> Option<Link> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let socket = rustix::fs::open(socket, flags, Mode::empty()).ok()?;
    // The whole path would also be too long for a socket's address.
    let address = SocketAddrUnix::new(format!("/proc/self/fd/{}", socket.as_raw_fd()));
    let link = Link::connect(&address.ok()?).ok()?;
    link.set_patience(Some(HELLO_PATIENCE)).ok()?;
    let (Message::Hello(shown), _) = link.receive()? else { return None };
    link.set_patience(None).ok()?;
    (digest(&shown) == wanted).then_some(link)
}
