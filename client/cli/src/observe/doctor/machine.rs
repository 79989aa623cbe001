//! The doctor's checks of this machine: kernel, io_uring, FUSE, mounts, limits, disks and ports.

use super::{DoctorCheckTargets, Findings, Severity};
use ebb_cli::output::format_bytes;
use ebb_dataplane_protocol::disk::disk_bytes_to_keep_free;
use ebb_dataplane_protocol::io::IoSetting;
use ebb_ring::{DeviceFile, OpenMode};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Minimum limit of open files (`ulimit -n`) that a server needs for all its connections.
const OPEN_FILES_LIMIT_MIN: u64 = 16_384;
/// A disk is reported as slow if the median time of a write and its fsync is longer than this. A
/// hard disk takes about 10 ms, and NVMe under 1 ms.
const SLOW_FSYNC_THRESHOLD: Duration = Duration::from_millis(50);
/// Maximum number of fsyncs that the disk test measures. The test ends earlier after
/// [`FSYNC_TEST_DURATION_MAX`], but measures at least three.
const TEST_FSYNCS_MAX: usize = 21;
const FSYNC_TEST_DURATION_MAX: Duration = Duration::from_secs(2);
/// Timeout for the test of a disk. A disk that needs longer is stalled.
const DISK_TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for reading a mount's stats. The mount answers from memory, without the cluster.
const MOUNT_STATS_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs all checks of this machine, except the check of free ports. Blocks the calling thread.
pub(super) fn check_machine(dirs: &[PathBuf], io: IoSetting) -> Findings {
    let mut findings = Findings::default();
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    check_kernel_version(release.trim(), &mut findings);
    let uses_io_uring = check_io_uring(io, &mut findings);
    check_rlimits(uses_io_uring, &mut findings);
    if dirs.is_empty() {
        // There are no data directories of servers to check, so assume that this machine is only a
        // client. A client needs no io_uring, so downgrade the errors of that check to warnings.
        let errors = findings.0.iter_mut().filter(|finding| finding.level == Severity::Error);
        errors.for_each(|finding| finding.level = Severity::Warning);
    }
    check_fuse(&mut findings);
    check_mounts_respond(&mut findings);
    let mut devices = Vec::new();
    for dir in dirs {
        let existing = dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
        let device = existing.metadata().map(|m| m.dev()).ok();
        if !devices.contains(&device) {
            devices.push(device);
            check_disk(existing, &mut findings);
        }
    }
    findings
}

fn check_kernel_version(release: &str, findings: &mut Findings) {
    let mut numbers = release.split(['.', '-']).map(|n| n.parse::<u32>().unwrap_or(0));
    let (found, advice) = (format!("Linux {release}"), "use Linux 6.1 or newer for data nodes");
    match (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) {
        version if version < (6, 1) => findings.add_warning("kernel", found, advice),
        _ => findings.add_ok("kernel", found),
    }
}

/// Returns whether data nodes with this setting would use io_uring here.
fn check_io_uring(io: IoSetting, findings: &mut Findings) -> bool {
    // Don't try a ring then: a seccomp filter may kill the process that does.
    if io == IoSetting::Threads {
        findings.add_ok("io_uring", "not checked, because the setting `io` is \"threads\"");
        return false;
    }
    let result = ebb_ring::check_setup(&ebb_ring::ReactorConfig::default());
    match &result {
        Ok(()) => findings.add_ok("io_uring", "a ring can be set up"),
        Err(e) if e.is_io_uring_unavailable() && io == IoSetting::Auto => findings.add_warning(
            "io_uring",
            e,
            "allow it as above; until then data nodes use threads, with more processor time",
        ),
        Err(e) => findings.add_error(
            "io_uring",
            e,
            "allow it as above, or set `io = \"threads\"`; a mount alone doesn't need it",
        ),
    }
    result.is_ok()
}

fn check_rlimits(uses_io_uring: bool, findings: &mut Findings) {
    // Servers raise their soft limit of open files by themselves, so the hard one counts.
    let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(_, hard)| hard);
    match files < OPEN_FILES_LIMIT_MIN {
        true => findings.add_warning(
            "limits",
            format!("at most {files} open files: servers will refuse connections early"),
            "raise `ulimit -Hn` to 65536, or set LimitNOFILE=65536 in the unit",
        ),
        false => findings.add_ok("limits", format!("{files} open files")),
    }
    if uses_io_uring && !nix::unistd::geteuid().is_root() {
        check_memlock_limit(getrlimit(Resource::RLIMIT_MEMLOCK).unwrap_or_default(), findings);
    }
}

/// Checks the soft and the hard limit of locked memory. The soft one counts, because data nodes
/// don't raise it.
fn check_memlock_limit((locked, _hard): (u64, u64), findings: &mut Findings) {
    if locked < ebb_controller::tuning::ClusterTuning::default().arena_bytes {
        findings.add_warning(
            "limits",
            format!(
                "{} of memory may be locked: data nodes use more processor time",
                format_bytes(locked)
            ),
            "raise `ulimit -l` to unlimited, or set LimitMEMLOCK=infinity in the unit",
        );
    }
}

fn check_fuse(findings: &mut Findings) {
    let has_helper = || {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path).any(|dir| dir.join("fusermount3").exists())
    };
    match ebb_fuse::check_dev_fuse_access() {
        Err(e) => findings.add_warning("fuse", e, "do that for mounts; all else works without it"),
        Ok(()) if nix::unistd::geteuid().is_root() || has_helper() => {
            findings.add_ok("fuse", "/dev/fuse can be opened");
        }
        Ok(()) => findings.add_warning(
            "fuse",
            "fusermount3 is missing, so only root can mount",
            "install the package fuse3",
        ),
    }
}

/// Runs `work` on a thread of its own, because a system call may never return. `None`: the timeout
/// has passed.
fn run_in_thread_with_timeout<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (send, receive) = std::sync::mpsc::channel();
    std::thread::spawn(move || drop(send.send(work())));
    receive.recv_timeout(timeout).ok()
}

/// Reports the mounts whose process has died or doesn't answer. They may belong to any cluster.
fn check_mounts_respond(findings: &mut Findings) {
    for mount in ebb_fuse::mounts() {
        let (owned_path, name) = (mount.clone(), mount.display());
        let read = run_in_thread_with_timeout(MOUNT_STATS_TIMEOUT, move || {
            ebb_fuse::MountStats::read(&owned_path)
        });
        match read.map(|read| read.err().and_then(|e| e.raw_os_error())) {
            Some(Some(nix::libc::ENOTCONN | nix::libc::ECONNABORTED)) => findings.add_warning(
                "mount",
                format!("the process of the mount {name} has died"),
                &format!("`ebb mount {name}` mounts anew"),
            ),
            None => findings.add_warning(
                "mount",
                format!("the process of the mount {name} doesn't answer"),
                "look at mount.log, and whether the process is stopped",
            ),
            Some(_) => {}
        }
    }
}

fn check_disk(dir: &Path, findings: &mut Findings) {
    let name = dir.display();
    if let Ok(fs) = nix::sys::statvfs::statvfs(dir) {
        let (free, total) =
            (fs.blocks_available() * fs.fragment_size(), fs.blocks() * fs.fragment_size());
        let found = format!("{name}: {} of {} are free", format_bytes(free), format_bytes(total));
        match free < disk_bytes_to_keep_free(total) {
            true => findings.add_error(
                "disk",
                format!("the disk is full. {found}"),
                &format!(
                    "free {} or more, or use another disk",
                    format_bytes(disk_bytes_to_keep_free(total) - free)
                ),
            ),
            false => findings.add_ok("disk", found),
        }
    }
    if statfs(dir).is_ok_and(|fs| fs.filesystem_type() == TMPFS_MAGIC) {
        let found = format!("{name} is in memory: a reboot loses all that is not flushed yet");
        findings.add_warning("disk", found, "use a directory on a disk");
    }
    let owned_path = dir.to_owned();
    let advice = "each write waits for a sync: use an SSD, or find what keeps this disk busy";
    match run_in_thread_with_timeout(DISK_TEST_TIMEOUT, move || {
        let file = create_test_file(&owned_path)?;
        measure_median_fsync_time(&file).map(|time| (time, file.uses_page_cache()))
    }) {
        Some(Ok((time, uses_page_cache))) => {
            if uses_page_cache {
                let found = format!("{name} has no direct I/O: data nodes use the page cache");
                findings.add_warning("disk", found, "use a directory on ext4 or XFS");
            }
            let found = format!("{name}: a write and its sync take {time:.1?}");
            match time > SLOW_FSYNC_THRESHOLD {
                true => findings.add_warning("disk", format!("the disk is slow. {found}"), advice),
                false => findings.add_ok("disk", found),
            }
        }
        Some(Err(e)) => findings.add_error(
            "disk",
            e,
            "use a directory that this user may write, on ext4 or XFS, with room",
        ),
        None => {
            let found = format!("the disk is slow. {name}: no sync within {DISK_TEST_TIMEOUT:?}");
            findings.add_error("disk", found, advice);
        }
    }
}

/// Creates a file in `dir` as a data node does, and unlinks it, so that nothing is left behind.
fn create_test_file(dir: &Path) -> Result<DeviceFile, ebb_ring::FileError> {
    let path = dir.join(format!(".ebb-doctor-{}", std::process::id()));
    let file = DeviceFile::open(&path, OpenMode::CreateNew);
    let _ = std::fs::remove_file(&path);
    file
}

/// The median time to write a block and sync it.
fn measure_median_fsync_time(file: &DeviceFile) -> Result<Duration, ebb_ring::FileError> {
    let (begun, mut times) = (Instant::now(), Vec::new());
    let zeros = file.zero_filler();
    while times.len() < 3
        || times.len() < TEST_FSYNCS_MAX && begun.elapsed() < FSYNC_TEST_DURATION_MAX
    {
        let at = Instant::now();
        zeros.fill(0..ebb_ring::IO_BLOCK_BYTES as u64)?;
        file.sync_data()?;
        times.push(at.elapsed());
    }
    times.sort();
    Ok(times[times.len() / 2])
}

/// Checks that the ports of the configured servers are free. Called only when the cluster's status
/// is not available, since a running cluster occupies its ports.
pub(super) fn check_ports_are_free(targets: &DoctorCheckTargets, findings: &mut Findings) {
    for address in targets.listen_addresses.iter().filter(|address| !address.ends_with(":0")) {
        match std::net::TcpListener::bind(address) {
            Ok(_) => findings.add_ok("ports", format!("{address} is free")),
            Err(e) if e.kind() == ErrorKind::AddrInUse => findings.add(
                if targets.expects_running_cluster { Severity::Warning } else { Severity::Error },
                "ports",
                format!("{address} is taken"),
                "`ss -ltnp` shows by which program: stop it, unless it is this cluster's server",
            ),
            Err(e) => findings.add_error(
                "ports",
                format!("{address}: {e}"),
                "use an address of this machine, and a port above 1023",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_soft_limit_of_locked_memory_is_reported() {
        let mut findings = Findings::default();
        check_memlock_limit((u64::MAX, u64::MAX), &mut findings);
        assert!(findings.0.is_empty());
        check_memlock_limit((8 << 20, u64::MAX), &mut findings);
        assert_eq!(findings.0[0].level, Severity::Warning);
    }

    #[test]
    fn a_kernel_is_judged_by_its_numbers_and_not_by_their_text() {
        let mut findings = Findings::default();
        for release in ["5.4.0-1-aws", "5.19-rc1", "6.0.9", "6.1.0", "6.18.44", "10.0"] {
            check_kernel_version(release, &mut findings);
        }
        let levels = Vec::from_iter(findings.0.iter().map(|finding| finding.level));
        assert_eq!(levels[..3], [Severity::Warning; 3]);
        assert_eq!(levels[3..], [Severity::Ok; 3]);
    }
}
