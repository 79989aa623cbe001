//! Registers backing files for passthrough on behalf of a server that has no privilege.
//!
//! Only a process with `CAP_SYS_ADMIN` may register a backing file. In Kubernetes that is the node
//! plugin, the *registrar*. For each request the server connects to the registrar's socket, so
//! either of them may restart at any time, and no reply is taken for that of a later request. An
//! open is ordinary if its request fails.
//!
//! The registrar doesn't trust the server (R278): see [`check_backing_file`].

use crate::kernel::FUSE_DEVICE_NUMBER;
use crate::kernel::socket::SeqpacketSocket;
use ebb_rpc::Mutex;
use rustix::fs::{FileType, Mode, OFlags};
use rustix::net::{Shutdown, SocketAddrUnix};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// The caller of `ebb mount --fd` sets this environment variable to `MOUNT-ID:SOCKET-PATH`, if a
/// registrar listens there.
pub const REGISTRAR_ENV_VAR: &str = "EBB_MOUNT_REGISTRAR";
/// How long the server and the registrar wait for each other's message.
const REGISTRAR_TIMEOUT: Duration = Duration::from_secs(1);
/// After a timeout, the server sends no request for this long.
const PAUSE_AFTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of backing ids that a registrar keeps open for one mount. Each holds a file open
/// in the kernel, and counts for no limit of the server.
const REGISTERED_FILES_MAX: usize = 4_096;
/// The types, as in statfs(2), of ext4, XFS, Btrfs, F2FS, ZFS and tmpfs. On others the owner may be
/// what a server says (FUSE, NFS), or a write may have an effect that depends on the writer's
/// privileges (cgroups).
const BACKING_FILE_SYSTEM_TYPES: [u32; 6] =
    [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010, 0x2FC1_2FC1, 0x0102_1994];

/// A server's request. Later versions must still understand it and its [`Reply`], because an
/// upgrade replaces one process at a time.
#[derive(Serialize, Deserialize)]
struct Request {
    mount_id: String,
    /// The backing id to close. `None`: register the descriptor that comes with the request.
    close: Option<u32>,
}

/// The backing id that was made or closed. An error has the kernel's errno, if any, and a text.
type Reply = Result<u32, (Option<i32>, String)>;

/// Checks that the user `uid` gains no right if `file` becomes a backing file (R278).
///
/// The kernel opens a backing file anew, for reading or writing, with the credentials of the
/// process that has registered it. The checks use only the descriptor, so no rename or link can
/// change what they have seen.
pub(crate) fn check_backing_file(file: BorrowedFd<'_>, uid: u32) -> io::Result<()> {
    let refuse = |why: &str| Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
    // No security module has checked the open of such a descriptor.
    if rustix::fs::fcntl_getfl(file)?.contains(OFlags::PATH) {
        return refuse("the file is not open for reading");
    }
    if !BACKING_FILE_SYSTEM_TYPES.contains(&(rustix::fs::fstatfs(file)?.f_type as u32)) {
        return refuse(
            "cache_dir is on overlayfs, NFS or the like; choose ext4, XFS, Btrfs, F2FS, ZFS or tmpfs",
        );
    }
    let stat = rustix::fs::fstat(file)?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return refuse("the file is no regular file");
    }
    if stat.st_uid != uid {
        return refuse("the file belongs to another user");
    }
    // A write with root's credentials would keep these bits.
    if Mode::from_raw_mode(stat.st_mode).intersects(Mode::SUID | Mode::SGID) {
        return refuse("the file has a set-user-ID or set-group-ID bit");
    }
    Ok(())
}

/// A server's request as the registrar has received and checked it.
#[derive(Debug)]
pub struct RegistrarRequest {
    /// The mount that the request is for.
    pub mount_id: String,
    close: Option<u32>,
    checked_file: io::Result<OwnedFd>,
}

impl RegistrarRequest {
    /// Receives the request of a server that runs as the user `uid`. The sender can make this call
    /// wait, so the caller must hold no lock.
    pub fn receive(socket: &SeqpacketSocket, uid: u32) -> Option<Self> {
        socket.set_receive_timeout(Some(REGISTRAR_TIMEOUT)).ok()?;
        let (Request { mount_id, close }, mut descriptors) = socket.receive()?;
        let file = descriptors.pop().ok_or_else(|| io::Error::other("the request has no file"));
        let checked_file = file.and_then(|f| check_backing_file(f.as_fd(), uid).map(|()| f));
        Some(Self { mount_id, close, checked_file })
    }

    /// Carries the request out on the mount's /dev/fuse, and replies. `open_ids` has the mount's
    /// backing ids that this registrar has made, and not yet closed.
    pub fn answer(
        self,
        socket: &SeqpacketSocket,
        device: BorrowedFd<'_>,
        open_ids: &mut BTreeSet<u32>,
    ) {
        let result = self.carry_out(device, open_ids);
        let reply: Reply = result.map_err(|e| (e.raw_os_error(), e.to_string()));
        // If the server has stopped waiting, it will never close a new id.
        if socket.send(&reply, &[]).is_err()
            && let Ok(id) = reply
            && open_ids.remove(&id)
        {
            let _ = ebb_ring::close_fuse_backing_id(device, id);
        }
    }

    fn carry_out(self, device: BorrowedFd<'_>, open_ids: &mut BTreeSet<u32>) -> io::Result<u32> {
        // After its restart, the registrar gets the device from the server's side. Another driver
        // might take the ioctls for something else.
        let stat = rustix::fs::fstat(device)?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::CharacterDevice
            || stat.st_rdev != FUSE_DEVICE_NUMBER
        {
            return Err(io::Error::other("the mount's device is not /dev/fuse"));
        }
        if let Some(id) = self.close {
            // The id may also be one that an earlier registrar has made.
            open_ids.remove(&id);
            return ebb_ring::close_fuse_backing_id(device, id).map(|()| id);
        }
        if open_ids.len() >= REGISTERED_FILES_MAX {
            return Err(io::Error::other("the mount has too many backing files"));
        }
        let id = ebb_ring::register_fuse_backing_file(device, self.checked_file?.as_fd())?;
        open_ids.insert(id);
        Ok(id)
    }
}

/// The server's side.
#[derive(Debug)]
pub(crate) struct RemoteRegistrar {
    mount_id: String,
    address: SocketAddrUnix,
    timed_out_at: Mutex<Option<Instant>>,
}

impl RemoteRegistrar {
    /// Returns the registrar that [`REGISTRAR_ENV_VAR`] names, if any.
    pub(crate) fn from_env() -> Option<Self> {
        let value = std::env::var(REGISTRAR_ENV_VAR).ok()?;
        let (mount_id, path) = value.split_once(':')?;
        let address = SocketAddrUnix::new(path).ok()?;
        Some(Self { mount_id: mount_id.to_owned(), address, timed_out_at: Mutex::default() })
    }

    /// Has `file` registered, and returns its backing id. Blocks up to [`REGISTRAR_TIMEOUT`].
    pub(crate) fn register(&self, file: BorrowedFd<'_>) -> io::Result<u32> {
        self.call(None, &[file])
    }

    /// Has a backing id closed. Blocks up to [`REGISTRAR_TIMEOUT`].
    pub(crate) fn close(&self, id: u32) -> io::Result<()> {
        self.call(Some(id), &[]).map(drop)
    }

    fn call(&self, close: Option<u32>, file: &[BorrowedFd<'_>]) -> io::Result<u32> {
        // Only the errors of the registrar's ioctls keep their errno: the caller decides by it.
        let silent = || io::Error::other("the CSI node plugin doesn't answer");
        let mut timed_out_at = self.timed_out_at.lock();
        if timed_out_at.is_some_and(|at| at.elapsed() < PAUSE_AFTER_TIMEOUT) {
            return Err(silent());
        }
        let socket = SeqpacketSocket::connect(&self.address).map_err(|_| silent())?;
        socket.set_receive_timeout(Some(REGISTRAR_TIMEOUT))?;
        let request = Request { mount_id: self.mount_id.clone(), close };
        socket.send(&request, file).map_err(|_| silent())?;
        let received = socket.receive::<Reply>().or_else(|| {
            // After the shutdown a reply is either here, or fails. The registrar then closes the
            // new id, so none is lost.
            rustix::net::shutdown(&socket, Shutdown::Read).ok()?;
            socket.receive()
        });
        let Some((reply, _)) = received else {
            *timed_out_at = Some(Instant::now());
            return Err(silent());
        };
        reply.map_err(|(errno, why)| {
            errno.map_or(io::Error::other(why), io::Error::from_raw_os_error)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{File, Permissions};
    use std::os::unix::fs::PermissionsExt;

    fn own_uid() -> u32 {
        nix::unistd::geteuid().as_raw()
    }

    fn memfd() -> File {
        rustix::fs::memfd_create("backing", rustix::fs::MemfdFlags::CLOEXEC).expect("memfd").into()
    }

    #[test]
    fn only_a_plain_local_file_of_the_user_may_back_an_open() {
        let refusal = |file: &dyn AsFd, uid| {
            check_backing_file(file.as_fd(), uid).expect_err("refused").to_string()
        };
        let (file, uid) = (memfd(), own_uid());
        check_backing_file(file.as_fd(), uid).expect("the user's own file");
        assert!(refusal(&file, uid + 1).contains("another user"));
        let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file));
        let by_path = rustix::fs::open(path, OFlags::PATH, Mode::empty()).expect("O_PATH");
        assert!(refusal(&by_path, uid).contains("not open"));
        // This is a regular file of the user, too.
        assert!(refusal(&File::open("/proc/self/comm").expect("proc"), uid).contains("ext4"));
        assert!(refusal(&File::open("/dev/shm").expect("tmpfs"), uid).contains("no regular"));
        for mode in [0o4700, 0o2710] {
            file.set_permissions(Permissions::from_mode(mode)).expect("chmod");
            assert!(refusal(&file, uid).contains("set-user-ID"));
        }
    }

    #[test]
    fn no_ioctl_goes_to_another_device_than_fuse() {
        let (server, registrar) = SeqpacketSocket::pair().expect("sockets");
        server.send(&Request { mount_id: "m".to_owned(), close: Some(1) }, &[]).expect("sent");
        let request = RegistrarRequest::receive(&registrar, own_uid()).expect("a request");
        let device = File::open("/dev/null").expect("a device");
        request.answer(&registrar, device.as_fd(), &mut BTreeSet::new());
        let (reply, _) = server.receive::<Reply>().expect("a reply");
        assert!(reply.expect_err("refused").1.contains("not /dev/fuse"));
    }

    #[test]
    fn a_silent_registrar_delays_one_request_and_its_late_reply_fails() {
        let dir = tempfile::tempdir().expect("a directory");
        let address = SocketAddrUnix::new(dir.path().join("registrar")).expect("a short path");
        let listener = SeqpacketSocket::listen(&address).expect("a listener");
        let client =
            RemoteRegistrar { mount_id: "m".to_owned(), address, timed_out_at: Mutex::default() };
        assert!(client.register(memfd().as_fd()).is_err());
        assert!(client.register(memfd().as_fd()).is_err());
        assert!(listener.accept().expect("the first").send(&Reply::Ok(1), &[]).is_err());
        assert!(!listener.poll_readable(0), "a second request was sent");
    }
}
