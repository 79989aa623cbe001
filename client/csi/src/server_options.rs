//! The options that a process adds when it starts a mount's FUSE server.
//!
//! They belong to the container, and are never passed on with a mount. The other process may have
//! no cache, or be of another release, whose `ebb mount` would refuse them (R139).

use clap::Args;
use std::path::PathBuf;

/// The least value that `ebb mount -o memory=` takes.
const MOUNT_MEMORY_BYTES_MIN: u64 = 256 << 20;

/// The mounter's settings for its servers. The node plugin's servers get the defaults.
#[derive(Args, Default)]
pub(crate) struct ServerOptions {
    /// Further options of `ebb mount -o` for each mount, such as cache_dir=DIR
    #[arg(long)]
    mount_options: Option<String>,
    /// Let the kernel read wholly cached files by itself; needs cache_dir
    #[arg(long, env = "EBB_MOUNTER_PASSTHROUGH")]
    pub(crate) passthrough: bool,
    /// Memory for all mounts together, in bytes; each mount gets at least 256 MiB
    #[arg(long, env = "EBB_MOUNTER_MEMORY", default_value_t = 0)]
    memory: u64,
    /// The number of mounts for which to plan that memory
    #[arg(long, env = "EBB_MOUNTER_MOUNTS", default_value_t = 1)]
    mounts: usize,
    /// The socket on which the node plugin registers backing files for passthrough.
    #[arg(skip)]
    pub(crate) registrar_socket: Option<PathBuf>,
}

impl ServerOptions {
    /// Returns all options of a server, for a mount with these `options` and `warm_paths`. The
    /// machine has `mount_count` mounts.
    pub(crate) fn added_to(
        &self,
        options: &str,
        warm_paths: &[String],
        mount_count: usize,
    ) -> String {
        // Earlier mounts keep their shares, so nothing is left for those beyond the plan.
        let is_planned = mount_count <= self.mounts;
        let memory = if is_planned { self.memory / self.mounts.max(1) as u64 } else { 0 };
        let mut all = vec![options.to_owned()];
        all.push(format!("memory={}", memory.max(MOUNT_MEMORY_BYTES_MIN)));
        all.extend(self.mount_options.clone());
        // `ebb mount` refuses `warm` and `passthrough` without a cache, and `passthrough` beside
        // `local_locks`. Both only make a mount faster, so it must start without them.
        let has = |name| all.iter().flat_map(|list| list.split([',', '='])).any(|is| is == name);
        let (has_cache, has_local_locks) = (has("cache_dir"), has("local_locks"));
        if has_cache {
            all.extend(warm_paths.iter().map(|path| format!("warm={path}")));
        } else if !warm_paths.is_empty() {
            tracing::warn!(?warm_paths, "nothing is warmed without a cache: see driver.cache.size");
        }
        if self.passthrough && has_cache && !has_local_locks {
            all.push("passthrough".to_owned());
        }
        all.join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_gets_its_share_of_memory_and_no_option_that_it_would_refuse() {
        let warm = ["/m".to_owned()];
        assert_eq!(ServerOptions::default().added_to("ro", &warm, 1), "ro,memory=268435456");
        let mounter = ServerOptions {
            mount_options: Some("cache_dir=/c".to_owned()),
            passthrough: true,
            memory: 4_000_000_000,
            mounts: 4,
            registrar_socket: None,
        };
        assert_eq!(
            mounter.added_to("ro", &warm, 1),
            "ro,memory=1000000000,cache_dir=/c,warm=/m,passthrough"
        );
        assert_eq!(
            mounter.added_to("rw,local_locks", &[], 8),
            "rw,local_locks,memory=268435456,cache_dir=/c"
        );
    }
}
