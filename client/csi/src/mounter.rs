//! The CSI mounter: the unprivileged process that runs the FUSE servers of a Kubernetes node.
//!
//! The CSI node plugin makes each FUSE mount, and passes the mount's file descriptors to the
//! mounter, which starts `ebb mount` on them. The mounter also keeps the descriptors open while the
//! plugin is not running (R139). The mounter never closes its socket to the plugin, because the
//! plugin would conclude that the mounter has died.

use crate::servers::{
    MOUNTER_SOCKET_NAME, MOUNTER_SOCKET_POLL_INTERVAL_MS, MountServerTable, MounterIpcMessage,
};
use ebb_fuse::driver::SeqpacketSocket;
use rustix::net::SocketAddrUnix;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

/// Runs the main loop of the CSI mounter process, which starts a FUSE server for each mount that
/// the CSI node plugin makes.
///
/// A stop signal (`is_stopping`) doesn't end the loop at once, because each mount needs a FUSE
/// server. The loop ends when there are no mounts, or when the node plugin has agreed to run the
/// FUSE servers itself.
pub(crate) fn run_mounter(
    directory: &Path,
    secret: &str,
    mount_options: Option<&str>,
    is_stopping: &AtomicBool,
) -> io::Result<()> {
    std::env::set_current_dir(directory)?;
    let _ = std::fs::remove_file(MOUNTER_SOCKET_NAME);
    let listener = SeqpacketSocket::listen(&SocketAddrUnix::new(MOUNTER_SOCKET_NAME)?)?;
    let (mut servers, mut plugin) = (MountServerTable::default(), None::<SeqpacketSocket>);
    loop {
        let is_stopping = is_stopping.load(Ordering::Relaxed);
        if is_stopping && servers.is_empty() {
            return Ok(());
        }
        let failed = servers.reap_and_restart_servers(true, mount_options);
        let Some(link) = &plugin else {
            plugin = listener
                .poll_readable(MOUNTER_SOCKET_POLL_INTERVAL_MS)
                .then(|| listener.accept().ok())
                .flatten();
            if let Some(link) = &plugin {
                // Ignore errors: if the plugin has died, the next `receive` reports it.
                let _ = link.send(&MounterIpcMessage::Hello(secret.to_owned()), &[]);
                servers.send_mounts_to_peer(&servers.connected_mount_ids(), link);
                let _ = link.send(&MounterIpcMessage::Listed, &[]);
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
