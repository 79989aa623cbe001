//! How many data nodes fit on this machine's disk and in its memory. Both limits are hard: a full
//! disk stops the metadata server, and without free memory the kernel may kill any process. Also
//! chooses the size of a node, if the user doesn't.

use crate::layout::{ClusterConfig, ClusterDir, medium_of_node_name};
use crate::process;
use crate::size::NodeLimitCause;
use ebb_dataplane_protocol::StorageMedium;
use ebb_dataplane_protocol::disk::disk_bytes_to_keep_free;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Bytes of this machine's memory that data nodes must leave free for the metadata server, the
/// mounts, and the programs that use the mounts.
const MEMORY_RESERVE_BYTES: u64 = 256 << 20;
/// The smallest size that a data node gets by default, in bytes.
pub const DEFAULT_NODE_BYTES_MIN: u64 = 2 << 30;
/// The largest size that a data node gets by default, in bytes.
const DEFAULT_NODE_BYTES_MAX: u64 = 64 << 30;

/// Returns the size in bytes for each of the `nodes` data nodes of a new cluster: a tenth of the
/// free disk, in whole GiB from 2 to 64. Above that minimum, all nodes together take at most half.
pub fn default_node_bytes(cluster_dir: &ClusterDir, nodes: u32) -> u64 {
    match cluster_dir.dir().ancestors().find(|dir| dir.is_dir()) {
        // Such a node would fill its whole device with zeros before it serves.
        Some(dir) if lacks_fallocate(dir) => DEFAULT_NODE_BYTES_MIN,
        _ => MachineCapacity::measure(cluster_dir).share_of_disk(nodes),
    }
}

/// Whether the file system of `dir` is known to be unable to reserve space.
fn lacks_fallocate(dir: &Path) -> bool {
    let path = dir.join(format!(".ebb-probe-{}", std::process::id()));
    let Ok(file) = std::fs::File::create_new(&path) else { return false };
    let _ = std::fs::remove_file(&path);
    fallocate(&file, FallocateFlags::empty(), 0, 1) == Err(Errno::EOPNOTSUPP)
}

/// The disk space and memory that are available to data nodes on this machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct MachineCapacity {
    /// Number of data nodes that have a directory on this host, including those that are still
    /// starting. RAM-backed nodes don't count.
    existing_node_count: u32,
    disk_bytes: u64,
    disk_free_bytes: u64,
    /// Free bytes of the disk, plus the bytes that the nodes already use.
    disk_usable_bytes: u64,
    /// Free bytes of memory, plus the bytes that the nodes already use.
    memory_usable_bytes: u64,
}

impl MachineCapacity {
    /// Measures the disk space and memory that data nodes can use on this host. The cluster's
    /// directory need not exist.
    pub fn measure(cluster_dir: &ClusterDir) -> Self {
        let nodes = cluster_dir.data_nodes_dir();
        let disk = nodes.ancestors().find_map(|dir| nix::sys::statvfs::statvfs(dir).ok());
        let disk_free_bytes = disk.map_or(0, |fs| fs.blocks_available() * fs.fragment_size());
        let mut capacity = Self {
            existing_node_count: 0,
            disk_bytes: disk.map_or(0, |fs| fs.blocks() * fs.fragment_size()),
            disk_free_bytes,
            disk_usable_bytes: disk_free_bytes,
            memory_usable_bytes: free_memory_bytes(),
        };
        for node in std::fs::read_dir(&nodes).into_iter().flatten().flatten() {
            let name = node.file_name().to_string_lossy().into_owned();
            if medium_of_node_name(&name) != Some(StorageMedium::Device) {
                continue;
            }
            let files = std::fs::read_dir(node.path()).into_iter().flatten().flatten();
            capacity.existing_node_count += 1;
            capacity.disk_usable_bytes +=
                files.filter_map(|f| f.metadata().ok()).map(|m| m.blocks() * 512).sum::<u64>();
            let resident = process::running_pid(cluster_dir, &name).and_then(|pid| {
                read_labeled_number(Path::new(&format!("/proc/{pid}/status")), "RssAnon:")
            });
            capacity.memory_usable_bytes += resident.unwrap_or(0) << 10;
        }
        capacity
    }

    /// Returns the capacity after all data nodes have left, and their number.
    pub fn without_nodes(self) -> (Self, u32) {
        (Self { existing_node_count: 0, ..self }, self.existing_node_count)
    }

    /// How many more data nodes of `node_bytes` fit on the disk, whatever size the others have.
    pub(crate) fn max_new_nodes(&self, node_bytes: u64) -> usize {
        let reserve = disk_bytes_to_keep_free(self.disk_bytes);
        (self.disk_free_bytes.saturating_sub(reserve + reserve / 4) / node_bytes.max(1)) as usize
    }

    /// The maximum number of data nodes, and the resource that limits it.
    pub fn max_nodes_and_limiting_resource(&self, config: &ClusterConfig) -> (u32, NodeLimitCause) {
        self.max_nodes_for_node_size(
            config.node_capacity_bytes,
            config.tuning.node_memory_bytes_max(config.node_capacity_bytes),
        )
    }

    /// The number of data nodes up to which a cluster grows without `--max`: one for each
    /// processor, within half of the disk.
    pub(crate) fn default_max_nodes(&self, node_bytes: u64, processors: u32) -> u32 {
        // The second node is for a second copy.
        let on_disk = (self.disk_usable_bytes / 2 / node_bytes.max(1)).max(2);
        u32::try_from(on_disk).map_or(processors, |on_disk| on_disk.min(processors))
    }

    fn share_of_disk(&self, nodes: u32) -> u64 {
        let share = self.disk_usable_bytes / (2 * u64::from(nodes)).max(10);
        (share - share % (1 << 30)).clamp(DEFAULT_NODE_BYTES_MIN, DEFAULT_NODE_BYTES_MAX)
    }

    fn max_nodes_for_node_size(
        &self,
        device_bytes: u64,
        memory_bytes: u64,
    ) -> (u32, NodeLimitCause) {
        let fit = |usable: u64, reserve: u64, each: u64| {
            u32::try_from(usable.saturating_sub(reserve) / each.max(1)).unwrap_or(u32::MAX)
        };
        let on_disk = |reserve| fit(self.disk_usable_bytes, reserve, device_bytes);
        // `reserve` is the disk space that is kept free for the metadata server. A new node may
        // start only if 1.25 times that space stays free, so that the metadata can grow. An
        // existing node is removed only if less than `reserve` is free. The last node always stays.
        let reserve = disk_bytes_to_keep_free(self.disk_bytes);
        let disk = on_disk(reserve + reserve / 4)
            .max(on_disk(reserve).max(1).min(self.existing_node_count));
        // Low memory only prevents new nodes. The limit never falls below the number of existing
        // nodes, because free memory changes from second to second.
        let memory = fit(self.memory_usable_bytes, MEMORY_RESERVE_BYTES, memory_bytes);
        let memory = memory.max(self.existing_node_count).max(1);
        if disk <= memory { (disk, NodeLimitCause::Disk) } else { (memory, NodeLimitCause::Memory) }
    }
}

/// Whether `bytes` more fit into this host's free memory, without touching
/// [`MEMORY_RESERVE_BYTES`].
pub(crate) fn fits_in_host_memory(bytes: u64) -> bool {
    bytes.saturating_add(MEMORY_RESERVE_BYTES) <= free_memory_bytes()
}

/// Reads a file in `/proc` or `/sys`, and returns the number on the line that starts with
/// `line_prefix`. With an empty `line_prefix`, returns the file's first number.
fn read_labeled_number(file: &Path, line_prefix: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    text.lines()
        .find_map(|line| line.strip_prefix(line_prefix))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

/// The memory that new processes can get: the machine's available memory, or less if a cgroup of
/// this process has a limit.
fn free_memory_bytes() -> u64 {
    let machine = read_labeled_number(Path::new("/proc/meminfo"), "MemAvailable:")
        .map_or(1 << 60, |k| k << 10);
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    free_bytes_in_cgroups(Path::new("/sys/fs/cgroup"), &groups)
        .map_or(machine, |free| free.min(machine))
}

/// The smallest free memory of the cgroups in `groups` (the text of `/proc/PID/cgroup`) and their
/// ancestors.
fn free_bytes_in_cgroups(root: &Path, groups: &str) -> Option<u64> {
    let free = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (root, limit, used, total) = match controllers {
            "" => (root.to_owned(), "memory.max", "memory.current", ""),
            _ if controllers.split(',').any(|name| name == "memory") => {
                (root.join("memory"), "memory.limit_in_bytes", "memory.usage_in_bytes", "total_")
            }
            _ => return None,
        };
        let free = |group: &Path| {
            let dir = root.join(group);
            // Count the page cache as free, because the kernel drops it when it needs the memory.
            let cached = ["active_file ", "inactive_file "].map(|name| {
                read_labeled_number(&dir.join("memory.stat"), &format!("{total}{name}"))
            });
            let used = read_labeled_number(&dir.join(used), "")?
                .saturating_sub(cached.iter().flatten().sum());
            Some(read_labeled_number(&dir.join(limit), "")?.saturating_sub(used))
        };
        Path::new(group.trim_start_matches('/')).ancestors().filter_map(free).min()
    };
    groups.lines().filter_map(free).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn max_nodes(
        existing_node_count: u32,
        disk_mib: u64,
        memory_mib: u64,
    ) -> (u32, NodeLimitCause) {
        let (disk_usable_bytes, memory_usable_bytes) = (disk_mib << 20, memory_mib << 20);
        let capacity = MachineCapacity {
            existing_node_count,
            disk_bytes: 1 << 40,
            disk_free_bytes: 0,
            disk_usable_bytes,
            memory_usable_bytes,
        };
        capacity.max_nodes_for_node_size(1_000 << 20, 300 << 20)
    }

    #[test]
    fn nodes_leave_the_reserves_of_disk_and_memory() {
        assert_eq!(max_nodes(1, 3_320, 9_000), (3, NodeLimitCause::Disk));
        assert_eq!(max_nodes(1, 3_319, 9_000).0, 2);
        assert_eq!(max_nodes(3, 3_256, 9_000).0, 3, "the metadata has grown: the third node stays");
        assert_eq!(max_nodes(3, 3_255, 9_000).0, 2, "it gives its space back");
        assert_eq!([max_nodes(1, 1_000, 9_000).0, max_nodes(0, 1_000, 9_000).0], [1, 0]);
        assert_eq!(max_nodes(1, 9_000, 1_155), (2, NodeLimitCause::Memory));
        assert_eq!([max_nodes(3, 9_000, 0).0, max_nodes(0, 9_000, 0).0], [3, 1]);
    }

    #[test]
    fn a_node_gets_a_tenth_of_the_free_disk_and_all_nodes_at_most_half() {
        let gib = |free_gib: u64, nodes| {
            let disk_usable_bytes = free_gib << 30;
            MachineCapacity { disk_usable_bytes, ..Default::default() }.share_of_disk(nodes) >> 30
        };
        assert_eq!([gib(0, 1), gib(29, 1), gib(259, 1), gib(8_000, 1)], [2, 2, 25, 64]);
        assert_eq!([gib(400, 5), gib(400, 20), gib(400, 150)], [40, 10, 2]);
    }

    #[test]
    fn automatic_nodes_take_at_most_half_of_the_disk() {
        let machine = MachineCapacity { disk_usable_bytes: 500 << 30, ..Default::default() };
        let nodes = |gib: u64, processors| machine.default_max_nodes(gib << 30, processors);
        assert_eq!([nodes(50, 16), nodes(50, 4), nodes(200, 16), nodes(200, 1)], [5, 4, 2, 1]);
    }

    #[test]
    fn the_tightest_control_group_counts_and_cached_files_are_free() {
        let root = tempfile::tempdir().expect("a directory");
        for (file, text) in [
            ("a/b/memory.max", "max\n"),
            ("a/b/memory.current", "10\n"),
            ("a/memory.max", "1000\n"),
            ("a/memory.current", "900\n"),
            ("a/memory.stat", "anon 600\ninactive_file 200\nactive_file 100\n"),
            ("memory/memory.limit_in_bytes", "500\n"),
            ("memory/memory.usage_in_bytes", "450\n"),
            ("memory/memory.stat", "inactive_file 1\ntotal_inactive_file 20\n"),
        ] {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().expect("a parent")).expect("created");
            std::fs::write(file, text).expect("written");
        }
        assert_eq!(free_bytes_in_cgroups(root.path(), "0::/a/b\n"), Some(400));
        assert_eq!(free_bytes_in_cgroups(root.path(), "4:memory:/of/the/host\n0::/\n"), Some(70));
        assert_eq!(free_bytes_in_cgroups(root.path(), "3:cpu:/a\n0::/\n"), None);
    }
}
