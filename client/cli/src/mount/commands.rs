//! `ebb mount` and `ebb umount`.

use super::options::MountOptions;
use super::run::{exit_like_command, run_command_in_mount};
use super::source::{MountSource, SourceCluster};
use clap::Args;
use ebb_cli::admin::STATUS_TIMEOUT;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::run::fetch_mount_labels;
use ebb_fuse::{MountError, MountStats};
use ebb_rpc::awake::Instant;
use ebb_values::expand_home;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::ffi::OsString;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Timeout for a mount to appear in the mount table after its background process was started.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// A busy mount gets a second to become free.
const BUSY_UNMOUNT_ATTEMPTS_MAX: u32 = 20;
const BUSY_UNMOUNT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long `ebb umount` waits for the mount to send its queued metadata changes. The time outlasts
/// a leader election.
const UMOUNT_QUEUE_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `ebb down` waits for a mount to finish its closes.
const LAST_CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it waits for the mount's reply. That must fit into the lease of a shutdown (R102).
const WRITERS_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const MOUNT_STATE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The command-line arguments of `ebb mount`.
#[derive(Args, Debug)]
pub(crate) struct MountArgs {
    /// DIR is the mount point. SOURCE is the cluster: its metadata servers (HOST:PORT[,…]), or its
    /// directory on this machine. To mount a subdirectory, append :/PATH, or write ebb:/PATH
    #[arg(num_args = 1..=2, required = true, value_name = "[SOURCE] DIR")]
    pub target: Vec<String>,
    /// Stay in the foreground
    #[arg(long, short)]
    pub foreground: bool,
    /// Replace the process that serves the mount at DIR with this version of `ebb`; open files stay
    /// open
    #[arg(long, conflicts_with_all = ["foreground", "options", "fd"])]
    pub upgrade: bool,
    /// Serve DEVICE, a file descriptor of /dev/fuse already mounted at DIR, in the foreground.
    /// JOURNAL is the descriptor of a file from which a later `ebb mount` can resume
    #[arg(long, value_name = "DEVICE[,JOURNAL]", value_delimiter = ',', value_parser = clap::value_parser!(i32).range(3..))]
    pub fd: Vec<i32>,
    /// Mount options, separated by commas: ro, allow_other, noperm, local_locks, nowsync,
    /// metrics=IP:PORT, cache_dir=DIR, cache_size=SIZE, warm=PATH, passthrough, memory=SIZE,
    /// token_file=FILE, and generic ones such as noexec and sync
    #[arg(short = 'o', value_name = "OPTIONS", value_delimiter = ',')]
    pub options: Vec<String>,
    /// Run COMMAND while DIR is mounted, then unmount. Fails if COMMAND fails, or if anything that
    /// it wrote is not durable. All further arguments belong to COMMAND
    #[arg(long, num_args = 1.., allow_hyphen_values = true, value_name = "COMMAND")]
    #[arg(conflicts_with_all = ["foreground", "upgrade", "fd"])]
    pub run: Vec<OsString>,
    /// The optional first argument of `ebb mount [SOURCE] DIR`, as the user wrote it.
    #[arg(skip)]
    pub source: Option<String>,
}

impl MountArgs {
    /// Turns the arguments in the style of mount(8) into `global` options: SOURCE, and the mount
    /// options `key_file=FILE` and `token_file=FILE`. Also makes `--fd` imply `--foreground`.
    pub(crate) fn normalize(&mut self, global: &mut GlobalOptions) {
        self.foreground |= !self.fd.is_empty();
        if self.target.len() == 2 {
            let source = self.target.remove(0);
            // `mount_command` reports a wrong source.
            match MountSource::parse(&source).unwrap_or_default().cluster {
                SourceCluster::Default => {}
                SourceCluster::Addresses(addresses) => global.cluster = Some(addresses),
                SourceCluster::Local(dir) => (global.dir, global.cluster) = (Some(dir), None),
            }
            self.source = Some(source);
        }
        self.options.retain(|option| {
            match option.split_once('=') {
                Some(("key_file", file)) => global.key_file = Some(expand_home(file)),
                Some(("token_file", file)) => global.token_file = Some(expand_home(file)),
                _ => return true,
            }
            false
        });
    }
}

/// The command-line arguments of `ebb umount`.
#[derive(Args, Debug)]
pub(crate) struct UmountArgs {
    /// Mount point
    pub target: PathBuf,
    /// Detach the mount even if it is busy
    #[arg(long, short)]
    pub lazy: bool,
}

/// Checks that `dir` can be a mount point, and unmounts a stale mount there whose process has died.
pub(crate) fn prepare_mount_point(dir: &Path) -> Result<PathBuf, CliError> {
    ebb_fuse::prepare_mount_point(dir).map_err(|e| match e {
        MountError::Missing(_) | MountError::NotDirectory(_) => CliError::usage(e),
        e => CliError::new(e),
    })
}

/// Runs the command `ebb mount`.
pub(crate) async fn mount_command(cli: &GlobalOptions, args: &MountArgs) -> Result<(), CliError> {
    // The syntax is `ebb mount [SOURCE] DIR`, but only DIR is left in `target`.
    // `MountArgs::normalize` has already turned SOURCE into `--cluster` or `--dir`.
    let [dir] = args.target.as_slice() else {
        return Err(CliError::usage("ebb mount [SOURCE] DIR"));
    };
    let source = args.source.as_deref().map(MountSource::parse).transpose()?.unwrap_or_default();
    let (options, dir) = (MountOptions::parse(&args.options)?, Path::new(dir));
    for warning in &options.generic.warnings {
        output::print_note(&format!("ebb: warning: {warning}"));
    }
    if args.foreground {
        let (name, subdirectory) = (args.source.as_deref(), source.subdirectory);
        return super::server::run_fuse_server(cli, dir, name, subdirectory, options).await;
    }
    if args.upgrade {
        if source.subdirectory.is_some() {
            return Err(CliError::usage("an upgrade keeps the mount's directory: give only DIR"));
        }
        let failed = |e| CliError::new(format!("cannot upgrade {}: {e}", dir.display()));
        ebb_fuse::upgrade_mount_server(dir).map_err(failed)?;
        let done = format!("{} is served by this program now", dir.display());
        return if cli.json { Ok(()) } else { output::print_line(&done) };
    }
    let dir = prepare_mount_point(dir)?;
    // Check now that the cluster's address and credential can be loaded, so that the user sees the
    // error. The background process would only write the error to its log.
    find::admin_meta_client(cli)?;
    let mounting = async {
        let process = spawn_mount_process(cli, &dir, args.source.as_deref(), &args.options).await?;
        if let Some(cache) = &options.local_cache
            && let Err(e) = ebb_client::check_local_cache(&cache.dir)
        {
            output::print_note(&format!(
                "ebb: warning: cannot cache data in {}: {e}",
                cache.dir.display()
            ));
        }
        if options.passthrough
            && let Some(problem) = MountStats::read(&dir).ok().and_then(|s| s.passthrough.problem)
        {
            output::print_note(&format!("ebb: warning: passthrough has no effect: {problem}"));
        }
        Ok::<_, CliError>(process)
    };
    if !args.run.is_empty() {
        let (code, durable) = run_command_in_mount(cli, &dir, mounting, &args.run).await?;
        return exit_like_command(code, durable);
    }
    mounting.await?;
    if !cli.json {
        output::print_line(&format!("mounted on {}", dir.display()))?;
    }
    Ok(())
}

/// Mounts in a separate process, for `ebb up --mount`.
pub(crate) async fn mount_detached(
    cli: &GlobalOptions,
    dir: &Path,
) -> Result<MountProcess, CliError> {
    spawn_mount_process(cli, &prepare_mount_point(dir)?, None, &[]).await
}

/// The supervisor of a mount that this process has started. It leads its own process group.
pub(crate) struct MountProcess {
    pub(super) supervisor: Child,
    pub(super) log_path: PathBuf,
}

impl MountProcess {
    /// Sends SIGTERM, at which the mount ends once its programs have (R288).
    pub(crate) fn request_stop(&self) {
        let _ = killpg(Pid::from_raw(self.supervisor.id() as i32), Signal::SIGTERM);
    }
}

/// Starts `ebb mount --foreground` as a new process, and waits until the mount appears.
async fn spawn_mount_process(
    cli: &GlobalOptions,
    dir: &Path,
    source: Option<&str>,
    options: &[String],
) -> Result<MountProcess, CliError> {
    if std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
        output::print_note(&format!(
            "ebb: warning: {} is not empty. Its files are hidden until you unmount, and don't go \
             to the bucket",
            dir.display()
        ));
    }
    let program = std::env::current_exe()
        .map_err(|e| CliError::new(format!("cannot find the path of this program: {e}")))?;
    let cluster_dir = find::local_cluster_dir(cli)?;
    let log_path = if cluster_dir.has_cluster_config() {
        cluster_dir.log_path("mount")
    } else {
        std::env::temp_dir().join(format!("ebb-mount-{}.log", std::process::id()))
    };
    let open = || std::fs::OpenOptions::new().create(true).append(true).mode(0o600).open(&log_path);
    let (out, err) = open()
        .and_then(|f| Ok((f.try_clone()?, f)))
        .map_err(|e| CliError::at_path(&log_path, e))?;
    let mut command = Command::new(program);
    command.arg("mount").arg("--foreground").arg("--dir").arg(cluster_dir.dir());
    if let Some(cluster) = &cli.cluster {
        command.arg("--cluster").arg(cluster);
    }
    for (option, file) in [("--key-file", &cli.key_file), ("--token-file", &cli.token_file)] {
        let Some(file) = file else { continue };
        let why = || {
            format!(
                "{option} {}: a mount needs a file that it can read again, not a pipe",
                file.display()
            )
        };
        let file = std::path::absolute(file).ok().filter(|file| file.is_file());
        command.arg(option).arg(file.ok_or_else(|| CliError::usage(why()))?);
    }
    // Run the mount process in `/`. The caller's working directory may be inside another mount,
    // which the new process would keep busy. The exception is a `source` that is a relative path to
    // a cluster directory: that path needs the caller's working directory.
    let cluster = source.map(MountSource::parse).transpose()?.unwrap_or_default().cluster;
    if !matches!(cluster, SourceCluster::Local(dir) if dir.is_relative()) {
        command.current_dir("/");
    }
    if !options.is_empty() {
        command.arg("-o").arg(options.join(","));
    }
    command.arg("--").args(source).arg(dir);
    // The mount must not send notifications to systemd, even if the caller is a service.
    command.env_remove("NOTIFY_SOCKET").env(ebb_fuse::BACKGROUND_MOUNT_ENV_VAR, "1");
    if std::env::var_os("EBB_LOG").is_none() {
        command.env("EBB_LOG", "warn");
    }
    let mut child = command
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .process_group(0)
        .spawn()
        .map_err(|e| CliError::new(format!("cannot start the mount: {e}")))?;
    let deadline = Instant::now() + MOUNT_TIMEOUT;
    while !ebb_fuse::is_mounted(dir) {
        if let Ok(Some(status)) = child.try_wait() {
            let text = std::fs::read_to_string(&log_path).unwrap_or_default();
            let last_line =
                text.lines().rev().find(|l| !l.trim().is_empty()).unwrap_or("no message");
            return Err(CliError::new(format!(
                "cannot mount ({status}): {}",
                last_line.trim_start_matches("ebb: ")
            )));
        }
        if Instant::now() > deadline {
            let _ = killpg(Pid::from_raw(child.id() as i32), Signal::SIGKILL);
            return Err(CliError::new(format!(
                "nothing was mounted within 30 s; see {}",
                log_path.display()
            )));
        }
        tokio::time::sleep(MOUNT_STATE_POLL_INTERVAL).await;
    }
    Ok(MountProcess { supervisor: child, log_path })
}

/// Returns the mount points on this machine that belong to this cluster, as far as the cluster
/// replies. A mount is recognised by its session, whose label contains the mount point.
pub(crate) async fn local_mount_points(cli: &GlobalOptions) -> Vec<String> {
    let mounts: Vec<String> = ebb_fuse::mounts().iter().map(|m| m.display().to_string()).collect();
    let Some(meta) = find::admin_meta_client(cli).ok().filter(|_| !mounts.is_empty()) else {
        return Vec::new();
    };
    let mut of_cluster = Vec::new();
    for mount in mounts {
        let Ok(labels) = fetch_mount_labels(&meta, Some(&mount), STATUS_TIMEOUT).await else {
            break;
        };
        if !labels.is_empty() {
            of_cluster.push(mount);
        }
    }
    of_cluster
}

/// Whether a program has a file open for writing in the mount. If the mount is slow, its last reply
/// counts. One that never replies has no writers, so a dead mount can't keep its cluster running.
pub(crate) async fn has_writers(mount: &str) -> bool {
    let mount = PathBuf::from(mount);
    has_writers_within(WRITERS_CHECK_TIMEOUT, move || MountStats::read(&mount)).await
}

async fn has_writers_within<E>(
    timeout: Duration,
    read_stats: impl Fn() -> Result<MountStats, E> + Send + 'static,
) -> bool {
    let (reply, mut replies) = tokio::sync::watch::channel(false);
    // The runtime would wait for a blocked task of its own when the program ends.
    std::thread::spawn(move || {
        _ = has_writers_after(LAST_CLOSE_TIMEOUT, || {
            let stats = read_stats();
            reply.send_replace(stats.as_ref().is_ok_and(|s| s.client.files_open_for_writing > 0));
            stats
        });
    });
    _ = tokio::time::timeout(timeout, async { while replies.changed().await.is_ok() {} }).await;
    *replies.borrow()
}

/// Whether a mount still has a file open for writing after `timeout`. Blocks until it has none. The
/// kernel reports a file's last close only after close(2) has returned.
pub(super) fn has_writers_after<E>(
    timeout: Duration,
    read_stats: impl Fn() -> Result<MountStats, E>,
) -> Result<bool, E> {
    let deadline = Instant::now() + timeout;
    while read_stats()?.client.files_open_for_writing > 0 {
        if Instant::now() >= deadline {
            return Ok(true);
        }
        std::thread::sleep(MOUNT_STATE_POLL_INTERVAL);
    }
    Ok(false)
}

/// Runs the command `ebb umount`.
pub(crate) async fn umount_command(args: &UmountArgs) -> Result<(), CliError> {
    if !ebb_fuse::is_mounted(&args.target) {
        return Err(CliError::usage(format!("nothing is mounted on {}", args.target.display())));
    }
    let mut has_lost_changes = false;
    if !args.lazy {
        // The kernel's unmount doesn't wait until the mount has sent its queued changes, so sync
        // first. The sync runs in a process that can be killed, because a waiting call would keep
        // the mount busy.
        let mut sync = Command::new("timeout");
        sync.args(["--foreground", "-s", "KILL", "2", "sync", "--"]).arg(&args.target);
        let (is_synced, began) = (sync.output().is_ok_and(|o| o.status.success()), Instant::now());
        while let Ok(MountStats { client, .. }) = MountStats::read(&args.target) {
            if client.stuck_write_bytes == 0 && (is_synced || client.queued_batches == 0) {
                has_lost_changes = !is_synced && client.has_lost_changes;
                break;
            }
            if began.elapsed() > UMOUNT_QUEUE_DRAIN_TIMEOUT {
                return Err(CliError::data_at_risk(format!(
                    "{0} stays mounted: the cluster has not confirmed its last changes; see \
                     `ebb status`. After `ebb umount --lazy {0}` they are sent for one more hour",
                    args.target.display()
                )));
            }
            tokio::time::sleep(MOUNT_STATE_POLL_INTERVAL).await;
        }
    }
    unmount(&args.target, args.lazy)?;
    match has_lost_changes {
        true => Err(CliError::new("unmounted, but its last changes are lost: see the mount's log")),
        false => Ok(()),
    }
}

/// Unmounts: as root directly, otherwise with fusermount3.
pub(crate) fn unmount(dir: &Path, lazy: bool) -> Result<(), CliError> {
    let dir = std::path::absolute(dir).map_err(|e| CliError::usage_at_path(dir, e))?;
    // A program that only looks at a mount, as `df` does, makes it busy for a moment.
    for _ in 0..BUSY_UNMOUNT_ATTEMPTS_MAX {
        if unmount_unless_busy(&dir, lazy)? {
            return Ok(());
        }
        std::thread::sleep(BUSY_UNMOUNT_RETRY_DELAY);
    }
    Err(CliError::new(format!(
        "{0} is busy: a program uses it (`fuser -vm {0}`), or a call waits for a cluster that is \
         down. `ebb umount --lazy {0}` detaches it anyway",
        dir.display()
    )))
}

/// Returns `false` if the mount is busy.
fn unmount_unless_busy(dir: &Path, lazy: bool) -> Result<bool, CliError> {
    if nix::unistd::geteuid().is_root() {
        let flags = if lazy { MntFlags::MNT_DETACH } else { MntFlags::empty() };
        return match umount2(dir, flags) {
            Ok(()) => Ok(true),
            Err(nix::errno::Errno::EBUSY) => Ok(false),
            Err(e) => Err(CliError::new(format!("cannot unmount {}: {e}", dir.display()))),
        };
    }
    let mut command = Command::new("fusermount3");
    command.arg("-u").args(lazy.then_some("-z")).arg(dir);
    // fusermount3 has one exit code for all errors, so its message is read, in English.
    match command.env("LC_ALL", "C").output() {
        Ok(output) if output.status.success() => Ok(true),
        Ok(output) => match String::from_utf8_lossy(&output.stderr).trim() {
            message if message.contains("busy") => Ok(false),
            message => Err(CliError::new(format!("cannot unmount {}: {message}", dir.display()))),
        },
        Err(e) => Err(CliError::new(format!("cannot run fusermount3: {e}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    /// The mount gives these counts of writers, and then hangs.
    async fn has_writers_before_hang(counts: &[u64]) -> bool {
        let (replies, next_reply) = mpsc::channel();
        for count in counts {
            let mut stats = MountStats::default();
            stats.client.files_open_for_writing = *count;
            replies.send(stats).expect("queued");
        }
        has_writers_within(Duration::from_secs(1), move || next_reply.recv()).await
    }

    #[tokio::test]
    async fn the_last_reply_of_a_slow_mount_counts() {
        let [busy, idle, dead] = [&[1][..], &[1, 0], &[]].map(has_writers_before_hang);
        assert_eq!(tokio::join!(busy, idle, dead), (true, false, false));
    }
}
