//! The CSI mounter: the unprivileged process that runs the FUSE servers of a Kubernetes node.
//!
//! The CSI node plugin makes each FUSE mount, and passes the mount's file descriptors to the
//! mounter, which starts `ebb mount` on them. The mounter also keeps the descriptors open while the
//! plugin is not running (R139). The mounter never closes its socket to the plugin, because the
//! plugin would conclude that the mounter has died.

use crate::server_options::ServerOptions;
use crate::servers::{
    MOUNTER_SOCKET_NAME, MOUNTER_SOCKET_POLL_INTERVAL_MS, MountServerTable, MounterIpcMessage,
};
use ebb_fuse::driver::SeqpacketSocket;
use rustix::net::SocketAddrUnix;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

/// The name of the socket on which the node plugin registers backing files for the FUSE servers.
const REGISTRAR_SOCKET_NAME: &str = "registrar";

/// Listens on a new socket in the current directory.
fn listen(name: &str) -> io::Result<SeqpacketSocket> {
    let _ = std::fs::remove_file(name);
    SeqpacketSocket::listen(&SocketAddrUnix::new(name)?)
}

/// Runs the main loop of the CSI mounter process, which starts a FUSE server for each mount that
/// the CSI node plugin makes.
///
/// A stop signal (`is_stopping`) doesn't end the loop at once, because each mount needs a FUSE
/// server. The loop ends when there are no mounts, or when the node plugin has agreed to run the
/// FUSE servers itself.
pub(crate) fn run_mounter(
    directory: &Path,
    secret: &str,
    mut options: ServerOptions,
    is_stopping: &AtomicBool,
) -> io::Result<()> {
    if options.passthrough {
        options.registrar_socket =
            Some(std::path::absolute(directory.join(REGISTRAR_SOCKET_NAME))?);
    }
    std::env::set_current_dir(directory)?;
    let listener = listen(MOUNTER_SOCKET_NAME)?;
    let (mut servers, mut plugin) = (MountServerTable::default(), None::<SeqpacketSocket>);
    loop {
        let is_stopping = is_stopping.load(Ordering::Relaxed);
        if is_stopping && servers.is_empty() {
            return Ok(());
        }
        let failed = servers.reap_and_restart_servers(true, &options);
        let Some(link) = &plugin else {
            plugin = listener
                .poll_readable(MOUNTER_SOCKET_POLL_INTERVAL_MS)
                .then(|| listener.accept().ok())
                .flatten();
            if let Some(link) = &plugin {
                // Ignore errors: if the plugin has died, the next `receive` reports it.
                let _ = link.send(&MounterIpcMessage::Hello(secret.to_owned()), &[]);
                servers.send_mounts_to_peer(&servers.connected_mount_ids(), link);
                // Only the plugin keeps this socket. So while no plugin serves it, a server's
                // connect fails at once.
                let registrar =
                    options.passthrough.then(|| listen(REGISTRAR_SOCKET_NAME).ok()).flatten();
                let registrar = registrar.as_ref().map(AsFd::as_fd);
                let _ = link.send(&MounterIpcMessage::Listed, registrar.as_slice());
            }
            continue;
        };
        let said = failed
            .into_iter()
            .map(MounterIpcMessage::Failed)
            .chain(is_stopping.then_some(MounterIpcMessage::MayIGo));
        said.for_each(|message| drop(link.send(&message, &[])));
        match link.poll_readable(MOUNTER_SOCKET_POLL_INTERVAL_MS).then(|| link.receive()) {
            Some(Some((MounterIpcMessage::Mount(mount), descriptors))) => {
                servers.add_mount(mount, descriptors)
            }
            Some(Some((MounterIpcMessage::Go, _))) => {
                servers.kill_all_servers();
                return Ok(());
            }
            Some(None) => plugin = None,
            _ => {}
        }
    }
}
