//! Validates the settings in a StorageClass, a PersistentVolume or a pod. An unknown name is
//! refused, and the error lists the known names.

use crate::grpc::Result;
use crate::messages::{READ_ONLY_ACCESS_MODES, StringMap, VolumeCapability};
use ebb_client::ChangeMode;
use ebb_client::JobHints;
use ebb_dataplane_protocol::token::is_volume_path;
use ebb_fuse::{GenericMountOptions, join_quoted_values};
use sha2::{Digest, Sha256};
use tonic::Status;

/// The prefixes of the keys that Kubernetes itself adds to a CSI request's parameters and volume
/// attributes.
const KUBERNETES_KEY_PREFIXES: [&str; 2] = ["csi.storage.k8s.io/", "storage.kubernetes.io/"];
/// Maximum length of all paths of the attribute `warm`, each with its folder. They must fit into
/// one message to the mounter.
const WARM_PATHS_BYTES_MAX: usize = 8 << 10;

/// Looks up each name of `known` in the settings `given`, and returns an array with one optional
/// value for each name. Fails if `given` has a name that is not in `known`, unless Kubernetes
/// itself adds that name. `what` names the kind of setting in the error message.
pub(crate) fn extract_known_settings<'a, const N: usize>(
    what: &str,
    given: &'a StringMap,
    known: [&str; N],
) -> Result<[Option<&'a str>; N]> {
    let is_known = |name: &str| {
        known.contains(&name) || KUBERNETES_KEY_PREFIXES.iter().any(|p| name.starts_with(p))
    };
    match given.keys().find(|name| !is_known(name)) {
        None => Ok(known.map(|name| given.get(name).map(String::as_str))),
        Some(name) => Err(Status::invalid_argument(format!(
            "unknown {what} {name:?}; the known ones are {}",
            known.join(", ")
        ))),
    }
}

/// Returns the value of `csi.storage.k8s.io/NAME`, an entry that Kubernetes itself adds to a
/// request's parameters.
pub(crate) fn kubernetes_injected_parameter<'a>(
    given: &'a StringMap,
    name: &str,
) -> Option<&'a str> {
    given.get(&format!("{}{name}", KUBERNETES_KEY_PREFIXES[0])).map(String::as_str)
}

/// Validates a folder's path, and returns it without a slash at either end.
pub(crate) fn validate_folder_path(path: &str) -> Result<&str> {
    Some(path.trim_matches('/')).filter(|path| is_volume_path(path)).ok_or_else(|| {
        Status::invalid_argument(format!("{path:?} is no folder below the root, such as /models"))
    })
}

/// Parses a PersistentVolume's attribute `warm`: paths in the volume's `folder`, separated by
/// commas. Returns them as paths from the file system's root.
pub(crate) fn parse_warm_paths(folder: &str, list: &str) -> Result<Vec<String>> {
    let wrong = |why: String| Err(Status::invalid_argument(format!("the attribute warm {why}")));
    let mut paths = Vec::new();
    for given in list.split(',').map(str::trim).filter(|given| !given.is_empty()) {
        let path = format!("{folder}/{}", given.trim_matches('/'));
        let path = path.trim_end_matches('/');
        if !is_volume_path(path) {
            return wrong(format!(
                "has {given:?}: write paths in the volume, such as /bert/model.safetensors, or / \
                 for all of it"
            ));
        }
        // In `ebb mount -o`, these characters would begin another option, or swallow the next.
        if path.contains([',', '"']) {
            return wrong(format!("can't name /{path}, which has a comma or a double quote"));
        }
        paths.push(format!("/{path}"));
    }
    if paths.iter().map(String::len).sum::<usize>() > WARM_PATHS_BYTES_MAX {
        return wrong("has too many paths: name their directories".to_owned());
    }
    Ok(paths)
}

/// Parses the value of `keep`, in a StorageClass or a PersistentVolume.
pub(crate) fn parse_keep(value: Option<&str>) -> Result<bool> {
    let parsed = value.unwrap_or("false").parse();
    parsed.map_err(|_| Status::invalid_argument("keep must be \"true\" or \"false\""))
}

/// A hash of a text, as 32 hexadecimal digits.
pub(crate) fn short_sha256_hex(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..16])
}

/// The options of a mount's server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MountOptions {
    pub(crate) read_only: bool,
    pub(crate) local_locks: bool,
    /// `None`: the default of a mount.
    pub(crate) change_mode: Option<ChangeMode>,
}

impl MountOptions {
    /// Returns the options for the server, and those for mount(2).
    pub(crate) fn from_capability(
        capability: &VolumeCapability,
    ) -> Result<(Self, GenericMountOptions)> {
        let (Some(mount), Some(mode)) = (&capability.mount, &capability.access_mode) else {
            return Err(Status::invalid_argument(
                "a volume needs an access mode, and is no block device",
            ));
        };
        let mut options =
            Self { read_only: READ_ONLY_ACCESS_MODES.contains(&mode.number), ..Self::default() };
        // `fsGroup` asks that each process of the pod may change each file. A recursive chown
        // would rewrite each object, and take the files from other pods.
        let noperm = !mount.volume_mount_group.is_empty();
        let mut generic = GenericMountOptions { noperm, ..GenericMountOptions::default() };
        let pieces = mount.mount_flags.iter().flat_map(|flags| flags.split(','));
        for flag in join_quoted_values(&Vec::from_iter(pieces.map(str::to_owned))) {
            match flag.as_str() {
                "ro" => options.read_only = true,
                "local_locks" => options.local_locks = true,
                "rw" => {}
                other => {
                    if !generic.try_apply(other) {
                        return Err(Status::invalid_argument(format!(
                            "unknown mount option {other:?}; the known ones are ro, rw, \
                             local_locks, nowsync, noperm, default_permissions, and the generic \
                             ones of mount(8), such as noexec"
                        )));
                    }
                }
            }
        }
        options.change_mode = generic.change_mode();
        Ok((options, generic))
    }

    /// The options in the format of `ebb mount -o`.
    pub(crate) fn to_option_string(self) -> String {
        let mode = if self.read_only { "ro" } else { "rw" };
        let changes = match self.change_mode {
            Some(ChangeMode::Direct) => ",dirsync",
            Some(ChangeMode::Nowsync) => ",nowsync",
            Some(ChangeMode::Wsync) | None => "",
        };
        [mode, if self.local_locks { ",local_locks" } else { "" }, changes].concat()
    }
}

/// Parses the attributes of a pod's ephemeral inline volume: expected capacity, throughput,
/// concurrency and latency sensitivity. Ebbtide implements such a volume as a temporary directory
/// (a job), and takes the values as hints about that directory's needs.
pub(crate) fn parse_job_hints(given: &StringMap) -> Result<JobHints> {
    let known = ["capacity", "peak", "concurrency", "latencySensitive"];
    let [capacity, peak, concurrency, latency] =
        extract_known_settings("attribute of an inline volume", given, known)?;
    let wrong = |name: &str, rule: &str| Status::invalid_argument(format!("{name} must be {rule}"));
    let bytes = |name, text: Option<&str>| {
        text.map_or(Some(0), parse_kubernetes_quantity)
            .ok_or_else(|| wrong(name, "a number of bytes, such as 500Mi"))
    };
    let (concurrency, latency) = (concurrency.unwrap_or("0"), latency.unwrap_or("false"));
    Ok(JobHints {
        capacity_bytes: bytes("capacity", capacity)?,
        peak_bytes_per_s: bytes("peak", peak)?,
        concurrency: concurrency.parse().map_err(|_| wrong("concurrency", "a number"))?,
        latency_sensitive: latency
            .parse()
            .map_err(|_| wrong("latencySensitive", "true or false"))?,
    })
}

/// Parses a Kubernetes quantity: a whole number with an optional suffix, such as `500Mi`.
fn parse_kubernetes_quantity(text: &str) -> Option<u64> {
    let (number, suffix) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let power =
        |suffixes: [&str; 6]| (0..).zip(suffixes).find(|(_, s)| *s == suffix).map(|(n, _)| n);
    let binary = power(["", "Ki", "Mi", "Gi", "Ti", "Pi"]).map(|n| 1024_u64.pow(n));
    let factor = binary.or(power(["", "k", "M", "G", "T", "P"]).map(|n| 1000_u64.pow(n)))?;
    number.parse::<u64>().ok()?.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{EnumMessage, MountVolume};
    use nix::mount::MsFlags;

    #[test]
    fn hints_are_read_or_refused() {
        let of = |name: &str, value: &str| {
            parse_job_hints(&StringMap::from([(name.into(), value.into())]))
        };
        assert_eq!(of("capacity", "3Gi").expect("bytes").capacity_bytes, 3 << 30);
        assert_eq!(of("peak", "5M").expect("bytes").peak_bytes_per_s, 5_000_000);
        assert_eq!(of("csi.storage.k8s.io/pod.name", "a").expect("added"), JobHints::default());
        for (name, value) in
            [("peak", "fast"), ("peak", "99999Pi"), ("concurrency", "-1"), ("path", "/")]
        {
            assert!(of(name, value).expect_err(name).message().contains(name));
        }
    }

    fn parse_with_group(flags: &str, group: &str) -> Result<(MountOptions, GenericMountOptions)> {
        let (mount_flags, volume_mount_group) = (vec![flags.to_owned()], group.to_owned());
        let mount = MountVolume { fs_type: String::new(), mount_flags, volume_mount_group };
        let access_mode = Some(EnumMessage::default());
        MountOptions::from_capability(&VolumeCapability { mount: Some(mount), access_mode })
    }

    #[test]
    fn a_group_turns_the_checks_of_modes_off_unless_an_option_keeps_them() {
        let cases = [("rw", ""), ("rw", "0"), ("noperm", ""), ("default_permissions", "7")];
        let noperm = cases.map(|(flag, group)| parse_with_group(flag, group).expect(flag).1.noperm);
        assert_eq!(noperm, [false, true, true, false]);
    }

    #[test]
    fn generic_mount_options_are_taken_and_unknown_ones_refused() {
        let parse = |flags: &str| parse_with_group(flags, "");
        let (options, generic) = parse(r#"noexec,sync,context="s0:c1,c2""#).expect("generic");
        assert_eq!(options.to_option_string(), "rw,dirsync");
        assert_eq!(parse("nowsync").expect("ours").0.to_option_string(), "rw,nowsync");
        assert!(generic.flags.contains(MsFlags::MS_NOEXEC | MsFlags::MS_SYNCHRONOUS));
        assert_eq!(generic.security_options, [r#"context="s0:c1,c2""#]);
        assert_eq!(
            parse("nosuid,nodev,noatime").expect("defaults").1,
            GenericMountOptions::default()
        );
        assert!(parse("cache_dir=/etc").expect_err("a path").message().contains("unknown"));
    }

    #[test]
    fn warm_paths_stay_in_their_folder_and_add_no_option() {
        let parsed = parse_warm_paths("m", "/, a/b/ ,/c").expect("paths");
        assert_eq!(parsed, ["/m", "/m/a/b", "/m/c"]);
        assert!(parse_warm_paths("a,b", "").expect("no paths").is_empty());
        let many = "a,".repeat(WARM_PATHS_BYTES_MAX);
        for (folder, list) in [("m", "../x"), ("m", "a\""), ("m,allow_other", "/"), ("m", &many)] {
            assert!(parse_warm_paths(folder, list).expect_err(list).message().contains("warm"));
        }
    }

    #[test]
    fn a_folder_is_below_the_root() {
        assert_eq!(validate_folder_path("/a/b/").expect("a folder"), "a/b");
        assert!(["/", "", "a/../b", "a//b"].iter().all(|path| validate_folder_path(path).is_err()));
    }
}
