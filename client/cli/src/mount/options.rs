//! The options of `ebb mount -o`, which mount(8) and fstab also use.

use ebb_cli::exit::CliError;
use ebb_client::{BufferScaleLimit, LocalCacheConfig};
use ebb_fuse::{GenericMountOptions, join_quoted_values};
use ebb_values::parse_bytes;
use std::net::SocketAddr;

/// Options of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MountOptions {
    /// Refuse all changes.
    pub read_only: bool,
    /// The options such as `noexec`.
    pub generic: GenericMountOptions,
    /// All users may use the mount. For a mount by root that is the default.
    pub allow_other: bool,
    /// flock and fcntl locks hold on this machine only.
    pub local_locks: bool,
    /// The kernel reads wholly cached files by itself.
    pub passthrough: bool,
    /// The address for `/metrics`, `/livez` and `/readyz`.
    pub metrics_address: Option<SocketAddr>,
    /// The cache of clean file data on this machine.
    pub local_cache: Option<LocalCacheConfig>,
    /// The paths, from the mount's root, that are fetched into that cache at the start.
    pub warm_paths: Vec<String>,
    /// How far the option `memory` lets the buffers grow. `None`: the machine decides.
    pub memory: Option<BufferScaleLimit>,
}

/// The options that `ebb mount -o` accepts beside the generic ones of mount(8).
const KNOWN_MOUNT_OPTIONS: [&str; 14] = [
    "ro",
    "rw",
    "allow_other",
    "local_locks",
    "passthrough",
    // `GenericMountOptions` takes these two, and their opposites.
    "noperm",
    "nowsync",
    // `MountArgs::normalize` has already turned `token_file` and `key_file` into global
    // options. They are listed only so that the error for an unknown option names them.
    "token_file=FILE",
    "key_file=FILE",
    "cache_dir=DIR",
    "cache_size=SIZE",
    "warm=PATH",
    "metrics=IP:PORT",
    "memory=SIZE",
];

/// Returns `options` without those that `ebb mount` doesn't know.
pub(crate) fn without_unknown_options(options: &[String]) -> Vec<String> {
    let name_of = |option: &str| option.split('=').next().unwrap_or_default().to_owned();
    let is_known = |option: &String| {
        KNOWN_MOUNT_OPTIONS.iter().any(|form| name_of(form) == name_of(option))
            || GenericMountOptions::default().try_apply(option)
    };
    join_quoted_values(options).into_iter().filter(is_known).collect()
}

fn explain_unknown_option(option: &str) -> String {
    let name = option.split('=').next().unwrap_or_default();
    let needs_value = |form: &&str| form.starts_with(&format!("{option}="));
    if ["uid", "gid", "umask", "fmask", "dmask", "file_mode", "dir_mode"].contains(&name) {
        format!(
            "{name} is no mount option, because all mounts show the same owners and modes. For \
             objects that have none, use `ebb up --uid N --gid N --file-mode MODE --dir-mode MODE`"
        )
    } else if ["prefix", "subdir"].contains(&name) {
        format!(
            "{name} is no mount option: to mount a subdirectory, give the source HOST:PORT:/PATH, \
             or ebb:/PATH"
        )
    } else if let Some(form) = KNOWN_MOUNT_OPTIONS.into_iter().find(needs_value) {
        format!("{option} needs a value: write {form}")
    } else {
        format!(
            "unknown mount option {option:?}; the known options are {}, and the generic ones of \
             mount(8), such as noexec and sync",
            KNOWN_MOUNT_OPTIONS.join(", ")
        )
    }
}

impl MountOptions {
    /// Parses options. If two contradict each other, the later one counts.
    pub(crate) fn parse(options: &[String]) -> Result<Self, CliError> {
        let mut all = Self::default();
        let (mut cache_dir, mut cache_size) = (None, None);
        for option in &join_quoted_values(options) {
            if all.generic.try_apply(option) {
                continue;
            }
            let wrong = |why: &str| CliError::usage(format!("{option}: {why}"));
            let bytes = |size| parse_bytes(size).map_err(|why| wrong(&why));
            match option.split_once('=') {
                Some(("cache_dir", dir)) => cache_dir = Some(dir.into()),
                Some(("cache_size", size)) => cache_size = Some(bytes(size)?),
                Some(("warm", "")) => {
                    return Err(CliError::usage("warm needs a path: write warm=/ for all files"));
                }
                Some(("warm", path)) => all.warm_paths.push(path.to_owned()),
                Some(("metrics", address)) => {
                    let address = address.parse().ok().filter(|a: &SocketAddr| a.port() != 0);
                    let advice = "give IP:PORT, such as metrics=127.0.0.1:9567";
                    all.metrics_address = Some(address.ok_or_else(|| wrong(advice))?);
                }
                Some(("memory", size)) => {
                    let limit = BufferScaleLimit::of_memory_option(bytes(size)?);
                    all.memory = Some(limit.map_err(wrong)?);
                }
                _ => match option.as_str() {
                    "ro" => all.read_only = true,
                    "rw" => all.read_only = false,
                    "allow_other" => all.allow_other = true,
                    "local_locks" => all.local_locks = true,
                    "passthrough" => all.passthrough = true,
                    other if KNOWN_MOUNT_OPTIONS.contains(&other) => {}
                    other => return Err(CliError::usage(explain_unknown_option(other))),
                },
            }
        }
        all.local_cache =
            LocalCacheConfig::from_options(cache_dir, cache_size).map_err(CliError::usage)?;
        if all.local_cache.is_none() && !all.warm_paths.is_empty() {
            return Err(CliError::usage("warm needs cache_dir"));
        }
        if all.passthrough && all.local_cache.is_none() {
            return Err(CliError::usage("passthrough needs a local cache: add cache_dir=DIR"));
        }
        if all.passthrough && all.local_locks {
            // The kernel keeps its own locks for each node, and a frozen file has several.
            return Err(CliError::usage(
                "with passthrough, local_locks would let two programs hold one lock: leave one out",
            ));
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_client::ChangeMode::{Direct, Nowsync, Wsync};
    use nix::mount::MsFlags;

    fn parse(options: &str) -> Result<MountOptions, String> {
        let options: Vec<String> = options.split(',').map(str::to_owned).collect();
        MountOptions::parse(&options).map_err(|e| e.to_string())
    }

    #[test]
    fn options_are_known_or_the_known_ones_are_named() {
        let read_only = MountOptions { read_only: true, local_locks: true, ..Default::default() };
        assert_eq!(parse("noatime,rw,_netdev,local_locks,ro"), Ok(read_only));
        let error = parse("ro,sticky").expect_err("a typo");
        for name in KNOWN_MOUNT_OPTIONS {
            assert!(error.contains(name), "{name} is not in {error}");
        }
    }

    #[test]
    fn each_generic_option_of_mount_is_accepted() {
        let all = "async,atime,noatime,auto,noauto,context=a,fscontext=a,defcontext=a,\
            rootcontext=a,defaults,dev,nodev,diratime,nodiratime,dirsync,exec,noexec,group,\
            iversion,noiversion,mand,nomand,_netdev,nofail,relatime,norelatime,strictatime,\
            nostrictatime,lazytime,nolazytime,suid,nosuid,silent,loud,owner,ro,rw,sync,user,nouser,\
            users,X-mount.mkdir,x-systemd.automount,comment=a,nosymfollow,user=ada";
        assert_eq!(parse(all).map(|options| options.generic.warnings.len()), Ok(4));
    }

    #[test]
    fn generic_options_have_their_effects_in_order() {
        let parsed = |options| parse(options).expect(options);
        assert!(parsed("exec,user").generic.flags.contains(MsFlags::MS_NOEXEC));
        assert_eq!(parsed("noexec,user,exec,relatime").generic.flags, MsFlags::MS_RELATIME);
        let modes = ["sync", "dirsync,nowsync", "sync,async", "nowsync,wsync", "wsync,nowsync"];
        let expected = [Some(Direct), Some(Direct), None, Some(Wsync), Some(Nowsync)];
        assert_eq!(modes.map(|options| parsed(options).generic.change_mode()), expected);
        let quoted = parsed(r#"comment="a,ro",context="s0:c1,c2""#);
        assert_eq!(quoted.generic.security_options, [r#"context="s0:c1,c2""#]);
        assert!(!quoted.read_only);
    }
}
