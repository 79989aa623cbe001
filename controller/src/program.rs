//! Keeps a local cluster on the executable that it was started with, even across an upgrade.
//!
//! An upgrade replaces the file at the program's path. The new version may use another wire
//! protocol or on-disk format, so it must not mix with running servers. Servers are therefore
//! started from `/proc/PID/exe`, which refers to the file that a running process uses, even if that
//! file was unlinked (proc(5)).

use crate::layout::ClusterDir;
use crate::process::running_pid;
use nix::unistd::geteuid;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A path to the executable of this process, which stays valid even if an upgrade replaces the
/// file.
pub const OWN_EXECUTABLE_PATH: &str = "/proc/self/exe";

/// A command that runs `program`. For a path below `/proc`, `argv[0]` is set to that of this
/// process, so that `ps` shows the usual name.
pub fn command_with_own_argv0(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    if let Some(name) = std::env::args_os().next().filter(|_| program.as_ref().starts_with("/proc"))
    {
        command.arg0(name);
    }
    command
}

/// Returns the executable that the cluster's processes run, if it differs from that of this process
/// ([`OWN_EXECUTABLE_PATH`]).
///
/// Processes of other users are ignored: root must not run a program that a user has chosen.
pub fn cluster_executable_if_different(layout: &ClusterDir) -> Option<PathBuf> {
    let files = std::fs::read_dir(layout.dir().join("run")).ok()?.flatten();
    let names = files.filter_map(|file| {
        Some(file.file_name().into_string().ok()?.strip_suffix(".pid")?.to_owned())
    });
    let mut names = std::iter::once("controller".to_owned()).chain(names);
    let (name, pid) = names.find_map(|name| running_pid(layout, &name).map(|pid| (name, pid)))?;
    let process = Path::new("/proc").join(pid.to_string());
    let is_own = |path: &Path| path.metadata().is_ok_and(|m| m.uid() == geteuid().as_raw());
    if !is_own(&process) || !is_own(&layout.path_in_run_dir(&format!("{name}.pid"))) {
        return None;
    }
    let identity = |path: &Path| path.metadata().ok().map(|m| (m.dev(), m.ino()));
    let program = process.join("exe");
    (identity(&program)? != identity(Path::new(OWN_EXECUTABLE_PATH))?).then_some(program)
}
