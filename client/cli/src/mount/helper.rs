//! The program that mount(8) runs for `mount -t ebb` and for lines of fstab: `/sbin/mount.ebb`, and
//! `/sbin/mount.fuse.ebb` for a remount. Both are links to `ebb`. mount(8) lists the arguments
//! under "External helpers".
//!
//! Without the second link, mount(8) runs libfuse's `mount.fuse`. That program then runs
//! `ebb SOURCE DIR -o OPTIONS`, which has the same meaning.

use super::options::{MountOptions, without_unknown_options};
use super::source::MountSource;
use clap::Parser;
use ebb_cli::exit::CliError;
use ebb_client::ChangeMode;
use ebb_fuse::MountStats;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The names of the symbolic links under which mount(8) runs `ebb`.
const HELPER_PROGRAM_NAMES: [&str; 2] = ["mount.ebb", "mount.fuse.ebb"];

#[derive(Parser, Debug)]
#[command(name = "mount.ebb", version, about = "The helper of mount(8) for `mount -t ebb`")]
pub(crate) struct MountHelperArgs {
    /// HOST:PORT[,…] of metadata servers, or the directory of a cluster on this machine. To mount a
    /// subdirectory, append :/PATH
    source: String,
    /// Mount point
    dir: PathBuf,
    /// Mount options, as for `ebb mount`
    #[arg(short = 'o', value_delimiter = ',')]
    options: Vec<String>,
    /// Check the arguments, but don't mount
    #[arg(short = 'f')]
    fake: bool,
    /// Ignore unknown mount options
    #[arg(short = 's')]
    sloppy: bool,
    /// For mount(8); ignored
    #[arg(short = 'n')]
    _no_mtab: bool,
    /// For mount(8); ignored
    #[arg(short = 'v')]
    _verbose: bool,
    /// For mount(8); ignored
    #[arg(short = 't')]
    _kind: Option<String>,
}

/// Whether mount(8) has started this program.
pub(crate) fn is_invoked_as_mount_helper() -> bool {
    let name = std::env::args_os().next();
    let name = name.as_deref().and_then(|n| Path::new(n).file_name());
    name.is_some_and(|n| HELPER_PROGRAM_NAMES.iter().any(|known| n == *known))
        || is_invoked_by_mount_fuse()
}

/// Whether the arguments are `SOURCE DIR -o OPTIONS`. No command of `ebb` looks like a source.
fn is_invoked_by_mount_fuse() -> bool {
    let args = Vec::from_iter(std::env::args_os().skip(1));
    let [source, _, flag, _] = args.as_slice() else { return false };
    let source = source.to_string_lossy();
    flag == "-o" && source.contains([':', '/']) && !source.starts_with('-')
}

/// Gives a mount the flags of `options`. The mount's process keeps the options that it began with.
fn remount(dir: &Path, options: &MountOptions) -> Result<(), CliError> {
    let wants_waits = options.generic.change_mode().is_some_and(|mode| mode != ChangeMode::Nowsync);
    if wants_waits && MountStats::read(dir).is_ok_and(|stats| stats.client.queues_changes) {
        return Err(CliError::usage(format!(
            "a remount can't turn on sync, dirsync or wsync: unmount {}, and mount it again",
            dir.display()
        )));
    }
    ebb_fuse::remount(dir, options.read_only, options.generic.flags).map_err(CliError::new)
}

/// Translates the arguments from mount(8) into a command line of `ebb mount`. Returns `None` if
/// nothing is left to do: after a remount, or with `-f`.
pub(crate) fn translate_to_ebb_mount_args() -> Result<Option<Vec<OsString>>, CliError> {
    let mut helper = MountHelperArgs::parse();
    let is_remount = helper.options.iter().any(|option| option == "remount");
    // For a remount, mount(8) repeats all of the mount's options, also the kernel's own.
    if helper.sloppy || is_remount {
        helper.options = without_unknown_options(&helper.options);
    }
    if is_invoked_by_mount_fuse() {
        // `mount.fuse` adds these two by itself, so they deserve no warning.
        helper.options.retain(|option| option != "dev" && option != "suid");
    }
    if helper.fake {
        MountSource::parse(&helper.source)?;
    }
    if helper.fake || is_remount {
        // The names of the secrets' files are no options of `MountOptions`.
        helper.options.retain(|o| !o.starts_with("key_file=") && !o.starts_with("token_file="));
        let options = MountOptions::parse(&helper.options)?;
        if !helper.fake {
            remount(&helper.dir, &options)?;
        }
        return Ok(None);
    }
    // With `--json` a successful mount prints nothing.
    let mut line: Vec<OsString> = vec!["ebb".into(), "mount".into(), "--json".into()];
    if !helper.options.is_empty() {
        line.extend(["-o".into(), helper.options.join(",").into()]);
    }
    line.extend(["--".into(), helper.source.into(), helper.dir.into()]);
    Ok(Some(line))
}
