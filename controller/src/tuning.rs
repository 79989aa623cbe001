//! The settings of a local cluster that `ebb up --config` reads from a file. docs/run/CONFIG.md
//! says when to change each one.

use crate::error::ControllerError as Error;
use ebb_dataplane_protocol::PgCount;
use ebb_dataplane_protocol::disk::{TransferMemory, default_index_bytes};
use ebb_dataplane_protocol::io::IoSetting;
use ebb_metaplane_protocol::prefetch::{PREFETCH_FACTOR_DEFAULT, is_default_prefetch_factor};
use ebb_metaplane_protocol::zones::{ZONE_NAME_RULE, is_valid_zone_name};
use ebb_values::setting;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Minimum storage in bytes for each core of a RAM-backed data node. A small node gets fewer cores,
/// so that each core has this much.
const MEMORY_NODE_CORE_CAPACITY_BYTES_MIN: u64 = 64 << 20;
/// The default of a data node's `extra_upload_bytes`. Each core gets at least 18 MiB of them.
const NODE_EXTRA_UPLOAD_BYTES: u64 = 54 << 20;
const CORE_EXTRA_UPLOAD_BYTES_MIN: u64 = 18 << 20;
/// Bytes that each core reserves for the bodies of small PUTs.
const CORE_SMALL_PUT_BYTES: u64 = 2 << 20;
/// By default, a node gets a core for this many processors. The others run its S3 client, the
/// metadata servers and the programs.
const PROCESSORS_PER_CORE: u64 = 4;
/// Such a core needs this many bytes of the machine's memory, and as many of the node's storage.
const BYTES_PER_DEFAULT_CORE: u64 = 2 << 30;
/// With more cores, the 64 placement groups would be spread too unevenly.
const DEFAULT_CORES_MAX: u64 = 16;

/// Returns the number of cores for each of `nodes` data nodes that share a machine.
fn default_core_count(processors: u64, memory_bytes: u64, nodes: u32, node_bytes: u64) -> u16 {
    let of_machine = (processors / PROCESSORS_PER_CORE).min(memory_bytes / BYTES_PER_DEFAULT_CORE);
    let of_node = (of_machine / u64::from(nodes.max(1))).min(node_bytes / BYTES_PER_DEFAULT_CORE);
    of_node.clamp(1, DEFAULT_CORES_MAX) as u16
}

/// The settings that `ebb up --config` reads from a TOML file. A key that the file leaves out has
/// its default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterTuning {
    /// Dirty data goes to S3 after this many milliseconds.
    #[serde(deserialize_with = "setting::ms")]
    pub flush_after_ms: u64,
    /// Files that are still open for writing, or keep changing, go to S3 after this many
    /// milliseconds at the latest.
    #[serde(deserialize_with = "setting::ms")]
    pub flush_after_max_ms: u64,
    /// Writes are refused while fewer copies than this are in sync.
    pub min_in_sync: u8,
    /// Number of cores of each data node. A core is one thread, with its own port and device file.
    /// Fixed when the cluster is created. 0: [`Self::choose_core_count`] chooses it then.
    pub cores_per_node: u16,
    /// Whether data nodes use io_uring or threads for their I/O.
    pub io: IoSetting,
    /// Number of placement groups. A core needs a group to have work. It can only change between
    /// `ebb down` and `ebb up`.
    pub pg_count: u16,
    /// Bytes of I/O buffers for each core (thread) of a data node. File data passes through these
    /// buffers between the network and the device.
    #[serde(deserialize_with = "setting::bytes")]
    pub arena_bytes: u64,
    /// Bytes of RAM for the indexes of each data node; 0: as many as its devices need.
    #[serde(deserialize_with = "setting::bytes")]
    pub index_bytes: u64,
    /// Bytes of RAM of each data node for copies of blocks that are read often; 0: none.
    #[serde(deserialize_with = "setting::bytes")]
    pub dram_bytes: u64,
    /// Size in bytes of the RAM-backed data node, which holds the temporary files of
    /// latency-sensitive jobs. With 0 there is no such node, and those files go to ordinary data
    /// nodes.
    #[serde(deserialize_with = "setting::bytes")]
    pub memory_bytes: u64,
    /// Maximum number of clients. 0: as many as the memory and the limit of open files allow.
    pub clients_max: u64,
    /// Maximum number of clients' connections to each core of a data node. 0: likewise.
    pub connections_max: u32,
    /// Data nodes run on other machines. `ebb up` starts none.
    pub nodes_elsewhere: bool,
    /// Program that starts and stops data nodes on other machines. Empty: operators start them.
    #[serde(deserialize_with = "setting::path")]
    pub exec: PathBuf,
    /// Number of metadata shards. It can only change between `ebb down` and `ebb up`.
    pub meta_shards: u8,
    /// Number of voters of each metadata shard; 0: all metadata servers. It can only change between
    /// `ebb down` and `ebb up`.
    pub meta_voters: u8,
    /// If true, `stat` and reads use the size and time from S3's listing, and send no HEAD request.
    pub listing_is_enough: bool,
    /// The bytes and files that are prefetched but unread may be this many times those that were
    /// read from S3 in the last minutes. 0: no file is prefetched.
    #[serde(skip_serializing_if = "is_default_prefetch_factor")]
    pub prefetch_factor: u8,
    /// Above this many inodes, a metadata shard evicts those of clean, unused files. 0: as many as
    /// the disk allows.
    pub inodes_max: u64,
    /// How long the cluster trusts its metadata about an S3 object, in ms. If a client uses older
    /// metadata, the leader revalidates it against the bucket, to notice changes by other programs.
    #[serde(deserialize_with = "setting::ms")]
    pub outside_ms: u64,
    /// Maximum number of LISTs a second for these revalidations.
    pub outside_lists_per_s: u32,
    /// How many inodes all clients together may cache. 0: follows the memory.
    pub leases_max: u64,
    /// Interval between two usage scans of the data nodes, for the bill.
    #[serde(deserialize_with = "setting::ms")]
    pub usage_scan_ms: u64,
    /// Address of the S3 gateway, with or without a port. Empty: no gateway.
    pub gateway: String,
    /// The address for metrics and health checks: an IP address, with or without a port. The
    /// controller uses the given port; the other servers each choose a free port at the same IP.
    /// Empty: no metrics or health checks are served.
    pub metrics: String,
    /// The address at which the S3 gateway process serves the cluster's web page: an IP address,
    /// with or without a port. Empty: there is no web page.
    pub page: String,
    /// The host names under which browsers may open the cluster's web page. IP addresses and
    /// `localhost` are always allowed.
    pub page_hosts: Vec<String>,
    /// The zone of this machine, and so of each server that the controller starts here. Empty:
    /// `ebb zone set` may give these servers zones.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
}

impl Default for ClusterTuning {
    fn default() -> Self {
        Self {
            flush_after_ms: 5_000,
            flush_after_max_ms: 600_000,
            min_in_sync: 1,
            cores_per_node: 0,
            io: IoSetting::Auto,
            pg_count: PgCount::DEFAULT_POOL_SIZE,
            arena_bytes: 128 << 20,
            index_bytes: 0,
            dram_bytes: 32 << 20,
            memory_bytes: 1 << 30,
            clients_max: 0,
            connections_max: 0,
            nodes_elsewhere: false,
            exec: PathBuf::new(),
            meta_shards: 1,
            meta_voters: 0,
            listing_is_enough: false,
            prefetch_factor: PREFETCH_FACTOR_DEFAULT,
            inodes_max: 0,
            outside_ms: 4_000,
            outside_lists_per_s: 10,
            leases_max: 0,
            usage_scan_ms: 60_000,
            gateway: "127.0.0.1".into(),
            metrics: "127.0.0.1".into(),
            page: "127.0.0.1".into(),
            page_hosts: Vec::new(),
            zone: String::new(),
        }
    }
}

/// Returns the size of this machine's RAM in bytes.
fn machine_memory_bytes() -> u64 {
    nix::sys::sysinfo::sysinfo().map_or(1 << 40, |machine| machine.ram_total())
}

/// Parses a setting of the form `IP` or `IP:PORT`. Uses `port` if the setting has none.
pub(crate) fn parse_socket_address(setting: &str, port: u16) -> Option<SocketAddr> {
    let bare = || Some(SocketAddr::new(setting.parse().ok()?, port));
    setting.parse().ok().or_else(bare)
}

impl ClusterTuning {
    /// Reads the settings from a TOML file, and refuses values that can't work.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let text = ebb_values::read_small_file(path).map_err(Error::wrap_io_error("read", path))?;
        let bad = |reason: String| Error::Tuning { path: path.to_owned(), reason };
        let mut tuning: Self = toml::from_str(&text).map_err(|e| bad(e.to_string()))?;
        tuning.nodes_elsewhere |= tuning.exec != Path::new("");
        tuning.validate().map_err(bad)?;
        Ok(tuning)
    }

    /// Sets `cores_per_node` for a new cluster of `nodes` data nodes, unless it is set.
    /// `memory_bytes` is the memory that this process may use.
    pub fn choose_core_count(&mut self, memory_bytes: u64, nodes: u32, node_bytes: u64) {
        let processors = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
        if self.cores_per_node == 0 {
            self.cores_per_node = match self.nodes_elsewhere {
                true => 1,
                false => default_core_count(processors, memory_bytes, nodes, node_bytes),
            };
        }
    }

    /// Returns the number of cores of each data node that isn't RAM-backed.
    pub fn node_core_count(&self) -> u16 {
        self.cores_per_node.max(1)
    }

    /// Returns the number of cores for the RAM-backed data node. It gets as many cores as other
    /// data nodes, but at most one per 64 MiB of `memory_bytes`.
    pub fn memory_node_core_count(&self) -> u16 {
        (self.memory_bytes / MEMORY_NODE_CORE_CAPACITY_BYTES_MIN)
            .clamp(1, self.node_core_count().into()) as u16
    }

    /// Returns the maximum memory that one data node with this capacity may use, in bytes.
    pub fn node_memory_bytes_max(&self, capacity_bytes: u64) -> u64 {
        let cores = u64::from(self.node_core_count());
        let index = match self.index_bytes {
            0 => default_index_bytes(capacity_bytes, machine_memory_bytes()),
            set => set,
        };
        let transfers = TransferMemory::of_core(machine_memory_bytes(), self.node_core_count());
        let of_core = self.arena_bytes + transfers.total_bytes() + CORE_SMALL_PUT_BYTES;
        let extra_uploads = NODE_EXTRA_UPLOAD_BYTES.max(cores * CORE_EXTRA_UPLOAD_BYTES_MIN);
        cores * of_core + index + self.dram_bytes + extra_uploads
    }

    /// Returns the S3 gateway's listen address, from `self.gateway`; `None` if the gateway is
    /// turned off. Uses `port` if `self.gateway` has only an IP.
    pub fn gateway_address(&self, port: u16) -> Option<SocketAddr> {
        parse_socket_address(&self.gateway, port)
    }

    /// Returns the address of the cluster's web page, from `self.page`. Uses `port` if `self.page`
    /// has only an IP. Returns `None` if the page or the S3 gateway is turned off, because the
    /// gateway serves the page.
    pub fn web_page_address(&self, port: u16) -> Option<SocketAddr> {
        self.gateway_address(0).and(parse_socket_address(&self.page, port))
    }

    fn validate(&self) -> Result<(), String> {
        let within = |key: &str, value: u64, least: u64, most: u64| {
            if (least..=most).contains(&value) {
                return Ok(());
            }
            Err(format!("{key} = {value}: must be {least} to {most}"))
        };
        let memory = machine_memory_bytes();
        within("min_in_sync", self.min_in_sync.into(), 1, 8)?;
        within("usage_scan_ms", self.usage_scan_ms, 100, 3_600_000)?;
        within("outside_ms", self.outside_ms, 1_000, 365 * 24 * 3_600_000)?;
        within("outside_lists_per_s", self.outside_lists_per_s.into(), 1, 100)?;
        within("cores_per_node", self.cores_per_node.into(), 0, 256)?;
        within("arena_bytes", self.arena_bytes, 48 << 20, memory)?;
        within("pg_count", self.pg_count.into(), 1, PgCount::DEFAULT_POOL_SIZE_MAX.into())?;
        if self.index_bytes > 0 {
            within("index_bytes", self.index_bytes, 16 << 20, memory)?;
        }
        within("dram_bytes", self.dram_bytes, 0, memory)?;
        if self.memory_bytes > 0 {
            within(
                "memory_bytes",
                self.memory_bytes,
                MEMORY_NODE_CORE_CAPACITY_BYTES_MIN,
                1 << 44,
            )?;
        }
        within("clients_max", self.clients_max, 0, 65_536)?;
        within("connections_max", self.connections_max.into(), 0, 58_000)?;
        within("meta_shards", self.meta_shards.into(), 1, 64)?;
        if self.exec != Path::new("") && !(self.exec.is_absolute() && self.exec.is_file()) {
            let exec = self.exec.display();
            return Err(format!("exec = {exec:?}: give the absolute path of a program"));
        }
        for (key, setting) in
            [("gateway", &self.gateway), ("metrics", &self.metrics), ("page", &self.page)]
        {
            if !setting.is_empty() && parse_socket_address(setting, 0).is_none() {
                return Err(format!("{key} = {setting:?}: give IP or IP:PORT, or \"\" for none"));
            }
        }
        if !is_valid_zone_name(&self.zone) {
            return Err(format!("zone = {:?}: must be {ZONE_NAME_RULE}", self.zone));
        }
        match self.meta_voters {
            0 | 1 | 3 | 5 | 7 => Ok(()),
            voters => Err(format!(
                "meta_voters = {voters}: must be 0, 1, 3, 5 or 7; an even number survives no more \
                 losses than the odd one below it"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<ClusterTuning, String> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), text).expect("written");
        ClusterTuning::read(file.path()).map_err(|e| e.to_string())
    }

    #[test]
    fn the_memory_of_a_node_counts_the_transfers_of_each_core() {
        let usual = ClusterTuning { index_bytes: 16 << 20, ..ClusterTuning::default() };
        for (cores_per_node, extra_upload_mib) in [(1, 54), (16, 16 * 18)] {
            let tuning = ClusterTuning { cores_per_node, ..usual.clone() };
            let transfers = TransferMemory::of_core(machine_memory_bytes(), cores_per_node);
            let configured_mib = u64::from(cores_per_node) * (128 + 2) + 16 + 32 + extra_upload_mib;
            let expected =
                (configured_mib << 20) + u64::from(cores_per_node) * transfers.total_bytes();
            assert_eq!(tuning.node_memory_bytes_max(1 << 30), expected);
        }
    }

    #[test]
    fn a_node_gets_a_core_for_four_processors_if_memory_and_storage_allow() {
        const GIB: u64 = 1 << 30;
        assert_eq!(default_core_count(2, 24 * GIB, 1, 100 * GIB), 1);
        assert_eq!(default_core_count(32, 128 * GIB, 1, 100 * GIB), 8);
        assert_eq!(default_core_count(32, 128 * GIB, 4, 100 * GIB), 2);
        assert_eq!(default_core_count(32, 8 * GIB, 1, 100 * GIB), 4);
        assert_eq!(default_core_count(32, 128 * GIB, 0, 5 * GIB), 2);
        assert_eq!(default_core_count(192, 2048 * GIB, 1, 4096 * GIB), 16);
    }

    #[test]
    fn a_file_changes_only_its_keys_and_mistakes_are_named() {
        let changed = read("flush_after_ms = 1_000\n").expect("it is good");
        assert_eq!(changed, ClusterTuning { flush_after_ms: 1_000, ..ClusterTuning::default() });
        assert_eq!(read(""), Ok(ClusterTuning::default()));
        for (text, said) in [
            ("flush_after = 1", "flush_after"),
            ("meta_voters = 2", "meta_voters = 2"),
            ("cores_per_node = 257", "0 to 256"),
            ("io = \"epoll\"", "`auto`, `io_uring`, `threads`"),
            ("pg_count = 0", "1 to 4096"),
            ("pg_count = 4097", "1 to 4096"),
            ("arena_bytes = \"much\"", "arena_bytes"),
            ("dram_bytes = 99999999999999", "dram_bytes"),
            ("metrics = \"9100\"", "IP:PORT"),
            ("exec = \"start-nodes\"", "absolute path"),
            ("zone = \"a b\"", "letters, digits"),
        ] {
            let error = read(text).expect_err("it is refused");
            assert!(error.contains(said), "{text}: {error}");
        }
    }
}
