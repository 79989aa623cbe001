//! The program that mount(8) runs for `mount -t ebb` and for lines of fstab: `/sbin/mount.ebb`, and
//! `/sbin/mount.fuse.ebb` for a remount. Both are links to `ebb`. mount(8) lists the arguments
//! under "External helpers".

use clap::Parser;
use ebb_cli::exit::CliError;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The names of the symbolic links under which mount(8) runs `ebb`.
const HELPER_PROGRAM_NAMES: [&str; 2] = ["mount.ebb", "mount.fuse.ebb"];

#[derive(Parser, Debug)]
#[command(name = "mount.ebb", version, about = "The helper of mount(8) for `mount -t ebb`")]
pub(crate) struct MountHelperArgs {
    /// HOST:PORT[,…] of metadata servers, or the directory of a cluster on this machine
    source: String,
    /// Mount point
    dir: PathBuf,
    /// Mount options, as for `ebb mount`
    #[arg(short = 'o', value_delimiter = ',')]
    options: Vec<String>,
    /// Check the arguments, but don't mount
    #[arg(short = 'f')]
    fake: bool,
    /// For mount(8); ignored
    #[arg(short = 's')]
    _sloppy: bool,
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
}

/// Translates the arguments from mount(8) into a command line of `ebb mount`. Returns `None` if
/// nothing is left to do: after a remount, or with `-f`.
pub(crate) fn translate_to_ebb_mount_args() -> Result<Option<Vec<OsString>>, CliError> {
    let helper = MountHelperArgs::parse();
    if helper.fake {
        return Ok(None);
    }
    let has = |option: &str| helper.options.iter().any(|o| o == option);
    if has("remount") {
        // A remount can only switch between read-only and read-write. The other options are ignored
        // and not refused, because mount(8) repeats all of the mount's current options.
        ebb_fuse::remount(&helper.dir, has("ro")).map_err(|e| CliError::new(e.to_string()))?;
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
