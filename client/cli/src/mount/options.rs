//! The options of `ebb mount -o`, which mount(8) and fstab also use.

use ebb_cli::exit::CliError;
use ebb_cli::target::parse_bytes;
use ebb_client::LocalCacheConfig;
use std::net::SocketAddr;

/// Options of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MountOptions {
    /// Refuse all changes.
    pub read_only: bool,
    /// All users may use the mount. For a mount by root that is the default.
    pub allow_other: bool,
    /// flock and fcntl locks hold on this machine only.
    pub local_locks: bool,
    /// Queue nothing: each close, rename and other change is durable when it returns.
    pub wsync: bool,
    /// The address for `/metrics`, `/livez` and `/readyz`.
    pub metrics_address: Option<SocketAddr>,
    /// The cache of clean file data on this machine.
    pub local_cache: Option<LocalCacheConfig>,
}

/// A mount option's name, and the function that applies the option.
type OptionNameAndSetter = (&'static str, fn(&mut MountOptions));

/// All options that `ebb mount -o` accepts.
const MOUNT_OPTION_SETTERS: [OptionNameAndSetter; 18] = [
    ("ro", |o| o.read_only = true),
    ("rw", |o| o.read_only = false),
    ("allow_other", |o| o.allow_other = true),
    ("local_locks", |o| o.local_locks = true),
    ("wsync", |o| o.wsync = true),
    // `Cli::normalize_global_options` has already turned `token_file` and `key_file` into global
    // options. They are listed only so that the error for an unknown option names them.
    ("token_file=FILE", |_| {}),
    ("key_file=FILE", |_| {}),
    // `MountOptions::parse` handles these options, because they have values.
    ("cache_dir=DIR", |_| {}),
    ("cache_size=SIZE", |_| {}),
    ("metrics=IP:PORT", |_| {}),
    // Accepted without effect: every mount is `nosuid` and `nodev` anyway, and a mount by root is
    // also `noatime`.
    ("nosuid", |_| {}),
    ("nodev", |_| {}),
    ("noatime", |_| {}),
    // Accepted without effect: these options are meant for mount(8) and systemd.
    ("defaults", |_| {}),
    ("_netdev", |_| {}),
    ("nofail", |_| {}),
    ("auto", |_| {}),
    ("noauto", |_| {}),
];

impl MountOptions {
    /// Parses options. If two contradict each other, the later one counts.
    pub(crate) fn parse(options: &[String]) -> Result<Self, CliError> {
        let mut all = Self::default();
        let (mut cache_dir, mut cache_size) = (None, None);
        for option in options {
            if let Some(dir) = option.strip_prefix("cache_dir=") {
                cache_dir = Some(dir.into());
                continue;
            }
            if let Some(size) = option.strip_prefix("cache_size=") {
                let wrong = |why| CliError::usage(format!("{option}: {why}"));
                cache_size = Some(parse_bytes(size).map_err(wrong)?);
                continue;
            }
            if let Some(address) = option.strip_prefix("metrics=") {
                let address = address.parse().ok().filter(|a: &SocketAddr| a.port() != 0);
                let wrong = || format!("{option}: give IP:PORT, such as metrics=127.0.0.1:9567");
                all.metrics_address = Some(address.ok_or_else(|| CliError::usage(wrong()))?);
                continue;
            }
            let Some((_, set)) = MOUNT_OPTION_SETTERS.iter().find(|(name, _)| name == option)
            else {
                let name = option.split('=').next().unwrap_or_default();
                if ["uid", "gid", "umask", "fmask", "dmask", "file_mode", "dir_mode"]
                    .contains(&name)
                {
                    return Err(CliError::usage(format!(
                        "{name} is no mount option, because all mounts show the same owners and \
                         modes. For objects that have none, use `ebb up --uid N --gid N \
                         --file-mode MODE --dir-mode MODE`"
                    )));
                }
                let names: Vec<&str> = MOUNT_OPTION_SETTERS.iter().map(|(name, _)| *name).collect();
                if let Some(form) =
                    names.iter().find(|form| form.starts_with(&format!("{option}=")))
                {
                    return Err(CliError::usage(format!("{option} needs a value: write {form}")));
                }
                let names = names.join(", ");
                return Err(CliError::usage(format!(
                    "unknown mount option {option:?}; the known options are {names}"
                )));
            };
            set(&mut all);
        }
        all.local_cache =
            LocalCacheConfig::from_options(cache_dir, cache_size).map_err(CliError::usage)?;
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(options: &str) -> Result<MountOptions, String> {
        let options: Vec<String> = options.split(',').map(str::to_owned).collect();
        MountOptions::parse(&options).map_err(|e| e.to_string())
    }

    #[test]
    fn options_are_known_or_the_known_ones_are_named() {
        let read_only = MountOptions { read_only: true, local_locks: true, ..Default::default() };
        assert_eq!(parse("noatime,rw,_netdev,local_locks,ro"), Ok(read_only));
        let error = parse("ro,sticky").expect_err("a typo");
        for (name, _) in MOUNT_OPTION_SETTERS {
            assert!(error.contains(name), "{name} is not in {error}");
        }
    }
}
