//! This machine's *memory node*: a data node that keeps the temporary files of latency-sensitive
//! jobs in RAM (docs/use/JOBS.md). This module decides when the node is needed, and creates its
//! directory. [`crate::plan`] starts and stops the node.
//!
//! The node's directory, `nodes/memory-N`, is a symbolic link to a directory on tmpfs. So the
//! node's data survives a restart of its process, but not a reboot.

use crate::error::ControllerError as Error;
use nix::libc::{O_DIRECT, O_TMPFILE};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const TMPFS_DIR: &str = "/dev/shm";
/// How long the RAM-backed data node keeps running after the last latency-sensitive job has ended,
/// in ms, in case another such job follows.
const MEMORY_NODE_IDLE_TIMEOUT_MS: u64 = 60_000;

/// Tracks until when the RAM-backed data node should keep running, after a workload last asked to
/// keep its temporary files in RAM.
#[derive(Debug, Default)]
pub struct MemoryNodeIdleTimer {
    keep_running_until_ms: u64,
}

impl MemoryNodeIdleTimer {
    /// Whether this machine's RAM-backed data node should run now. `jobs` is the number of jobs
    /// that asked to keep their temporary files in RAM. After the last such job, a running node
    /// stays for [`MEMORY_NODE_IDLE_TIMEOUT_MS`].
    pub fn is_memory_node_needed(&mut self, jobs: u32, is_running: bool, now_ms: u64) -> bool {
        if jobs > 0 {
            self.keep_running_until_ms = now_ms + MEMORY_NODE_IDLE_TIMEOUT_MS;
        }
        jobs > 0 || (is_running && now_ms < self.keep_running_until_ms)
    }
}

/// Checks that this machine can run a data node that keeps its data on tmpfs. The node needs
/// `bytes` bytes on tmpfs, and its process needs another `process_bytes` bytes of memory. The error
/// is a warning for the operator.
pub fn check_host_supports_memory_node(bytes: u64, process_bytes: u64) -> Result<(), String> {
    let refused = |why: String| Err(format!("latency-sensitive jobs use devices, because {why}"));
    if let Err(e) =
        std::fs::File::options().write(true).custom_flags(O_DIRECT | O_TMPFILE).open(TMPFS_DIR)
    {
        return refused(format!(
            "{TMPFS_DIR} takes no file with O_DIRECT, which needs Linux 6.6: {e}"
        ));
    }
    let free = nix::sys::statvfs::statvfs(TMPFS_DIR)
        .map_or(0, |fs| fs.blocks_available() * fs.fragment_size());
    if free < bytes {
        let mib = bytes >> 20;
        return refused(format!(
            "{TMPFS_DIR} has no room for {mib} MiB: make it larger, or `memory_bytes` smaller"
        ));
    }
    if !crate::capacity::fits_in_host_memory(bytes.saturating_add(process_bytes)) {
        let mib = bytes >> 20;
        return refused(format!(
            "the memory has no room for {mib} MiB: make `memory_bytes` smaller"
        ));
    }
    Ok(())
}

/// Returns the tmpfs directory that the symlink `link` points to, if it exists and this process's
/// user owns it. A reboot empties tmpfs but leaves the symlink. Another user could then create a
/// directory at the symlink's target.
pub(crate) fn tmpfs_dir_if_owned_by_euid(link: &Path) -> Option<PathBuf> {
    let target = link.read_link().ok()?;
    let found = target.symlink_metadata().ok()?;
    (found.is_dir() && found.uid() == nix::unistd::geteuid().as_raw()).then_some(target)
}

/// Makes `link` point to a private directory on tmpfs, unless it does already.
pub(crate) fn ensure_tmpfs_dir_and_symlink(link: &Path) -> Result<(), Error> {
    if tmpfs_dir_if_owned_by_euid(link).is_some() {
        return Ok(());
    }
    let random = getrandom::u64().map_err(|e| Error::wrap_io_error("create", link)(e.into()))?;
    let target = Path::new(TMPFS_DIR).join(format!("ebb-{random:016x}"));
    // Create the symlink before its target directory. In the other order, a crash between the two
    // steps would leave a directory on tmpfs that nothing refers to.
    let _ = std::fs::remove_file(link);
    std::os::unix::fs::symlink(&target, link).map_err(Error::wrap_io_error("create", link))?;
    std::fs::DirBuilder::new()
        .mode(0o700)
        .create(&target)
        .map_err(Error::wrap_io_error("create", &target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_comes_with_a_job_and_waits_a_minute_for_the_next() {
        let mut demand = MemoryNodeIdleTimer::default();
        assert!(!demand.is_memory_node_needed(0, false, 0));
        assert!(demand.is_memory_node_needed(1, false, 5));
        assert!(
            !demand.is_memory_node_needed(0, false, 6),
            "no node starts for a job that has ended"
        );
        assert!(demand.is_memory_node_needed(0, true, MEMORY_NODE_IDLE_TIMEOUT_MS + 4));
        assert!(!demand.is_memory_node_needed(0, true, MEMORY_NODE_IDLE_TIMEOUT_MS + 5));
    }

    #[test]
    fn too_little_memory_is_a_warning() {
        assert!(
            check_host_supports_memory_node(u64::MAX, 0).is_err_and(|why| why.contains(TMPFS_DIR))
        );
    }
}
