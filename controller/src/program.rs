//! The executable from which a local cluster's servers are started: always the controller's own.
//!
//! An installation replaces the file at the program's path, but that must not upgrade a server that
//! happens to restart. Servers are therefore started from `/proc/self/exe`, which refers to the
//! file that a process runs, even if that file was unlinked (proc(5)). Only `ebb up` changes the
//! controller's executable ([`crate::roll`]).

use crate::layout::ClusterDir;
use crate::process::running_pid;
use nix::unistd::{Pid, geteuid};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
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

fn proc_dir(pid: Pid) -> PathBuf {
    Path::new("/proc").join(pid.to_string())
}

fn is_of_this_user(path: &Path) -> bool {
    path.metadata().is_ok_and(|m| m.uid() == geteuid().as_raw())
}

/// Whether a process runs another executable than this process. Processes of other users never
/// count: root must neither run a user's program, nor move a user's servers to root's account.
pub fn is_outdated(pid: Pid) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|m| (m.dev(), m.ino()));
    let (theirs, own) =
        (identity(&proc_dir(pid).join("exe")), identity(OWN_EXECUTABLE_PATH.as_ref()));
    is_of_this_user(&proc_dir(pid)) && theirs.zip(own).is_some_and(|(theirs, own)| theirs != own)
}

/// Returns the executable of the cluster's controller, if [`is_outdated`] holds for it.
pub fn controller_executable_if_different(layout: &ClusterDir) -> Option<PathBuf> {
    let (_, pid) = outdated_processes(layout).into_iter().find(|(name, _)| name == "controller")?;
    Some(proc_dir(pid).join("exe"))
}

/// Returns the name and id of each process of the cluster for which [`is_outdated`] holds.
pub fn outdated_processes(layout: &ClusterDir) -> Vec<(String, Pid)> {
    let files = std::fs::read_dir(layout.dir().join("run")).into_iter().flatten().flatten();
    let running = files.filter(|file| is_of_this_user(&file.path())).filter_map(|file| {
        let name = file.file_name().into_string().ok()?.strip_suffix(".pid")?.to_owned();
        running_pid(layout, &name).map(|pid| (name, pid))
    });
    running.filter(|(_, pid)| is_outdated(*pid)).collect()
}

/// Returns the environment variables with which a process was started. `None`: it has ended.
pub fn environment_of(pid: Pid) -> Option<Vec<(OsString, OsString)>> {
    let all = std::fs::read(proc_dir(pid).join("environ")).ok().filter(|all| !all.is_empty())?;
    let variable = |entry: &[u8]| {
        let (name, value) = entry.split_at(entry.iter().position(|byte| *byte == b'=')?);
        Some((OsStr::from_bytes(name).to_owned(), OsStr::from_bytes(&value[1..]).to_owned()))
    };
    Some(all.split(|byte| *byte == 0).filter_map(variable).collect())
}
