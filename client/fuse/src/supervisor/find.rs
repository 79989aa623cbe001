//! Finds a mount's supervisor, and servers that have died.

use crate::kernel::processes::has_process_died;
use crate::kernel::socket::SeqpacketSocket;
use crate::supervisor::mountinfo;
use crate::supervisor::programs::status_field;
use nix::unistd::{Pid, geteuid};
use rustix::net::SocketAddrUnix;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::Path;

/// Whether /proc shows a mount's server process that is dead and has no supervisor, but can't
/// finish exiting because one of its threads is blocked in the kernel.
pub(crate) fn has_dead_unsupervised_server() -> bool {
    let is_dead_orphan = |pid: &str| {
        let field = |name| status_field(pid, name);
        let is_server = field("Name:")? == "ebb" && field("Threads:")? != "1";
        let is_supervised =
            status_field(field("PPid:")?, "Name:").is_some_and(|n| n == "ebb-supervisor");
        Some(is_server && !is_supervised && has_process_died(Pid::from_raw(pid.parse().ok()?)))
    };
    let mut all = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    all.any(|entry| is_dead_orphan(&entry.file_name().to_string_lossy()) == Some(true))
}

/// The prefix of the name of a supervisor's socket. The rest is random, because any user could take
/// a predictable name first.
fn supervisor_socket_name_prefix(device: &str) -> String {
    format!("ebb-supervisor-{device}-")
}

/// Opens the socket by which [`find_supervisor`] finds this process.
pub(crate) fn bind_supervisor_socket(device: &str) -> io::Result<SeqpacketSocket> {
    let prefix = supervisor_socket_name_prefix(device);
    let name = format!("{prefix}{:x}", RandomState::new().hash_one(device));
    SeqpacketSocket::listen(&SocketAddrUnix::new_abstract_name(name.as_bytes())?)
}

/// The sockets in this network namespace that are named like that of the supervisor of the mount
/// with the number `device`. Any user may have opened them.
fn supervisor_socket_names(device: &str) -> Vec<String> {
    let sockets = std::fs::read("/proc/net/unix").unwrap_or_default();
    let (prefix, sockets) =
        (supervisor_socket_name_prefix(device), String::from_utf8_lossy(&sockets));
    let names = sockets.lines().filter_map(|line| Some(line.split_once(" @")?.1));
    names.filter(|name| name.starts_with(&prefix)).map(str::to_owned).collect()
}

/// Connects to the supervisor process of the mount at the absolute path `path`, and returns the
/// socket. Returns `None` if the mount has no supervisor in this network namespace.
pub(crate) fn find_supervisor(path: &Path) -> Option<SeqpacketSocket> {
    let mounted = mountinfo::find_mount_at(path)?;
    find_supervisor_of_device(&mounted.device_number, mounted.owner_uid)
}

/// The same for the mount with the number `device`. Only a socket of root, of this process's user
/// or of `owner_uid` counts.
pub(crate) fn find_supervisor_of_device(
    device: &str,
    owner_uid: Option<u32>,
) -> Option<SeqpacketSocket> {
    let connect = |name: &str| -> io::Result<(SeqpacketSocket, u32)> {
        let socket =
            SeqpacketSocket::connect(&SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
        socket.peer_uid().map(|user| (socket, user))
    };
    let names = supervisor_socket_names(device);
    let mut links = names.iter().filter_map(|name| connect(name).ok());
    let trusted = [Some(0), Some(geteuid().as_raw()), owner_uid];
    links.find(|(_, user)| trusted.contains(&Some(*user))).map(|(link, _)| link)
}
