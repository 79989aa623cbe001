//! The configuration of a data node: one TOML file, checked at the start.

pub use crate::core::{SCRUB_BYTES_PER_S, SCRUB_PAUSE_BETWEEN_PASSES_S};
use crate::device_files::device_file_path;
use ebb_dataplane_protocol::ClusterId;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::disk::{TransferMemory, default_index_bytes, disk_bytes_to_keep_free};
use ebb_dataplane_protocol::io::IoSetting;
use ebb_metaplane_protocol::zones::{ZONE_NAME_RULE, is_valid_zone_name};
use ebb_values::setting;
use serde::{Deserialize, Serialize};
use std::io::{Seek, SeekFrom};
use std::path::PathBuf;

/// Maximum number of cores of a data node.
pub const CORES_MAX: u16 = 256;
/// The minimum RAM for the indexes of a node.
pub const STORE_INDEX_MEMORY_BYTES_MIN: u64 = 16 << 20;
/// The minimum memory in bytes for the I/O buffers of one core (serving thread) of a data node. It
/// gives each buffer pool (clients, replication, background) one buffer of each size, plus a few
/// spare buffers.
pub const IO_BUFFER_ARENA_BYTES_MIN: u64 = 48 << 20;

/// Each core gets at least this many bytes of the node's `index_bytes`.
pub(crate) const PER_CORE_MEMORY_BUDGET_BYTES_MIN: u64 = 16 << 20;
/// Bytes of memory that a busy node needs on top of its configured budgets: for the program,
/// connections and replies of S3.
const PROCESS_MEMORY_OVERHEAD_BYTES: u64 = 112 << 20;

/// Number of a core's connections that clients can't take: they are for other cores, metadata
/// servers and handshakes (R180).
pub(crate) const RESERVED_CONNECTIONS_PER_CORE: u32 = 1024;
/// The highest value of `connections_max`. A core's io_uring reactor takes 60,000 in all.
const CLIENT_CONNECTIONS_PER_CORE_MAX: u32 = 58_000;
/// The default of `connections_max` is at least this, however low the node's limits are.
const CONNECTIONS_MAX_DEFAULT_MIN: u32 = 256;
/// The memory that one idle connection may take, with its buffers and its TLS state.
const MEMORY_BYTES_PER_CONNECTION: u64 = 48 << 10;

/// The default buffer memory of a core.
const IO_BUFFER_ARENA_BYTES_DEFAULT: u64 = 128 << 20;
/// The default RAM, in bytes, for caching blocks that are read often (the `dram` tier).
pub const DRAM_CACHE_BYTES_DEFAULT: u64 = 32 << 20;
/// The default of `extra_upload_bytes`. On a node with one core, it is enough for three buckets.
pub const EXTRA_UPLOAD_BYTES_DEFAULT: u64 = 54 << 20;

/// The default time, in seconds, that a stopping node may take to hand its placement groups over to
/// other nodes. It is below the 90 s after which systemd kills a stopping process.
const SHUTDOWN_HANDOVER_TIMEOUT_S_DEFAULT: u64 = 60;

/// Configuration of a data node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// Directory of the device files; created if missing.
    #[serde(deserialize_with = "setting::path")]
    pub dir: PathBuf,
    /// Block devices (disks, partitions, volumes) to use whole instead of files in `dir`, one per
    /// core, in order. A new device must be blank.
    #[serde(default, deserialize_with = "setting::paths")]
    pub devices: Vec<PathBuf>,
    /// Set this if `dir` is on tmpfs. A reboot then loses the node's data, so the node gets only
    /// the temporary files of jobs (`ebb job run`) that are marked as latency-sensitive. The
    /// setting matters only when the device files are created.
    #[serde(default)]
    pub memory: bool,
    /// The node's name, at most 253 bytes; by default its address. A node that starts with an empty
    /// `dir`, under the name of an earlier node, replaces that earlier node in the cluster.
    #[serde(default)]
    pub name: Option<String>,
    /// The node's zone, such as an availability zone or a rack. Copies of data go to different
    /// zones. Empty: `ebb zone set` may give the node one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// How long a node that is told to stop may take to hand its placement groups over, in seconds.
    /// 0: it stops at once, and keeps its groups.
    #[serde(default = "default_shutdown_handover_s", deserialize_with = "setting::seconds")]
    pub hand_over_s: u64,
    /// Address to listen on.
    #[serde(default = "default_listen_address")]
    pub listen: String,
    /// Host that clients connect to; by default the listen address.
    #[serde(default)]
    pub advertise: Option<String>,
    /// The TCP port of each core. If a core's entry is missing or 0, the system chooses a free
    /// port.
    #[serde(default)]
    pub ports: Vec<u16>,
    /// Whether file data is encrypted on connections to other machines. Set it to `false` if the
    /// network already encrypts all traffic. Handshakes and the metadata plane's requests always
    /// use TLS, whatever this setting says (R112).
    #[serde(default = "default_encrypt")]
    pub encrypt: bool,
    /// Number of cores, the threads that serve requests. Each core has its own io_uring, TCP port
    /// and device file.
    #[serde(default = "default_core_count")]
    pub cores: u16,
    /// The CPU to pin each serving thread to: thread `i` runs on `cpus[i]`. The setting `cores` is
    /// the number of these threads. If the list is empty, no thread is pinned.
    #[serde(default)]
    pub cpus: Vec<usize>,
    /// What does the cores' I/O: `"io_uring"`, `"threads"`, or by default `"auto"`, which takes
    /// threads only where io_uring is forbidden or missing.
    #[serde(default)]
    pub io: IoSetting,
    /// The total size in bytes of the device files in `dir`. It matters only when these files are
    /// created. It is ignored if the node uses whole block devices (the setting `devices`).
    #[serde(default = "default_device_capacity_bytes", deserialize_with = "setting::bytes")]
    pub capacity_bytes: u64,
    /// If set, new device files take at most this percentage of their disk, even if that is less
    /// than `capacity_bytes`. The space that must stay free doesn't count as part of the disk.
    #[serde(default)]
    pub disk_percent_max: Option<u8>,
    /// Bytes of buffers for each core.
    #[serde(default = "default_arena_bytes", deserialize_with = "setting::bytes")]
    pub arena_bytes: u64,
    /// RAM for copies of blocks that are read often (the `dram` tier), for all cores; 0: none. It
    /// is allocated as needed, in addition to buffers and indexes.
    #[serde(default = "default_dram_cache_bytes", deserialize_with = "setting::bytes")]
    pub dram_bytes: u64,
    /// RAM for uploads to other buckets, while one that doesn't answer holds the usual RAM for
    /// uploads. It is for all cores, and is allocated as needed. A core needs 18 MiB for each such
    /// bucket, and gets at least that.
    #[serde(default = "default_extra_upload_bytes", deserialize_with = "setting::bytes")]
    pub extra_upload_bytes: u64,
    /// Bytes of RAM for the block indexes of all cores together. A small file needs about 400
    /// bytes, and a large file 1.1 KiB for each MiB. When this RAM is used up, the node evicts
    /// clean data. Dirty data must be flushed to S3 before it can be evicted.
    ///
    /// 0, the default: [`Self::size_index_by_devices`] chooses the number.
    #[serde(default, deserialize_with = "setting::bytes")]
    pub index_bytes: u64,
    /// Maximum number of clients' connections to each core. A client that reads or writes has one
    /// to three. 0: as many as an eighth of the memory and the limit of open files allow.
    #[serde(default)]
    pub connections_max: u32,
    /// The cluster's id, as 32 hexadecimal digits. If empty, the id is taken from the cluster key
    /// in `key_file`.
    #[serde(default)]
    pub cluster: String,
    /// File of the cluster key.
    #[serde(deserialize_with = "setting::path")]
    pub key_file: PathBuf,
    /// Metadata servers, host:port.
    pub meta: Vec<String>,
    /// Bytes per second that each core scrubs in the background; 0: no scrub.
    #[serde(default = "default_scrub_bytes_per_s", deserialize_with = "setting::bytes")]
    pub scrub_bytes_per_s: u64,
    /// Seconds between two scrubs of a device.
    #[serde(default = "default_scrub_pause_s", deserialize_with = "setting::seconds")]
    pub scrub_rest_s: u64,
    /// The address for `/metrics`, `/livez` and `/readyz`. Default: none.
    #[serde(default)]
    pub metrics: Option<std::net::SocketAddr>,
    /// File to write when the node serves: JSON with node, host, ports, metrics, pid.
    #[serde(default, deserialize_with = "setting::path")]
    pub ready_file: Option<PathBuf>,
}

fn default_listen_address() -> String {
    "127.0.0.1".into()
}
fn default_encrypt() -> bool {
    true
}
fn default_core_count() -> u16 {
    1
}
fn default_shutdown_handover_s() -> u64 {
    SHUTDOWN_HANDOVER_TIMEOUT_S_DEFAULT
}
fn default_device_capacity_bytes() -> u64 {
    10 << 30
}
fn default_scrub_bytes_per_s() -> u64 {
    SCRUB_BYTES_PER_S
}
fn default_scrub_pause_s() -> u64 {
    SCRUB_PAUSE_BETWEEN_PASSES_S
}
fn default_dram_cache_bytes() -> u64 {
    DRAM_CACHE_BYTES_DEFAULT
}
fn default_extra_upload_bytes() -> u64 {
    EXTRA_UPLOAD_BYTES_DEFAULT
}
fn default_arena_bytes() -> u64 {
    IO_BUFFER_ARENA_BYTES_DEFAULT
}

/// A configuration that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The path of the file that cannot be read.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// A value is out of range.
    #[error("{field} is {found}; it must be {rule}")]
    Value {
        /// The name of the setting.
        field: &'static str,
        /// The value that the setting has.
        found: String,
        /// The allowed values.
        rule: &'static str,
    },
    /// The memory limit of the process's cgroup is too low for a data node.
    #[error(
        "the memory limit is {} MiB, and a data node needs {} MiB at least: raise the limit of its \
         container or unit, or give it fewer `cores`", limit >> 20, least >> 20
    )]
    Memory {
        /// The cgroup's memory limit, in bytes.
        limit: u64,
        /// The memory in bytes that the node needs even with the smallest allowed I/O buffers and
        /// indexes, and without a RAM cache.
        least: u64,
    },
    /// The key file holds no key.
    #[error("{path}: {source}")]
    Key {
        /// The path of the key file.
        path: PathBuf,
        /// Why the file's content is not a valid key.
        source: ebb_dataplane_protocol::auth::InvalidClusterKeyHex,
    },
}

impl NodeConfig {
    /// Checks the settings that have a limited range, and that the cluster's id can be determined.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let bad = |field, found: String, rule| Err(ConfigError::Value { field, found, rule });
        if !(1..=CORES_MAX).contains(&self.cores) {
            return bad("cores", self.cores.to_string(), "from 1 to 256");
        }
        if self.ports.len() > usize::from(self.cores) {
            return bad("ports", format!("{:?}", self.ports), "at most one per core");
        }
        if !self.cpus.is_empty() && self.cpus.len() < usize::from(self.cores) {
            return bad("cpus", format!("{:?}", self.cpus), "empty, or one per core");
        }
        if !self.devices.is_empty() && self.devices.len() != usize::from(self.cores) {
            return bad("devices", format!("{:?}", self.devices), "empty, or one per core");
        }
        let times = |d| self.devices.iter().filter(|o| *o == d).count();
        if let Some(twice) = self.devices.iter().find(|d| times(*d) > 1) {
            return bad("devices", format!("{twice:?} twice"), "another device for each core");
        }
        if self.arena_bytes < IO_BUFFER_ARENA_BYTES_MIN {
            return bad("arena_bytes", self.arena_bytes.to_string(), "at least 48 MiB");
        }
        if (1..STORE_INDEX_MEMORY_BYTES_MIN).contains(&self.index_bytes) {
            return bad("index_bytes", self.index_bytes.to_string(), "0, or at least 16 MiB");
        }
        if self.connections_max > CLIENT_CONNECTIONS_PER_CORE_MAX {
            return bad("connections_max", self.connections_max.to_string(), "at most 58000");
        }
        if let Some(name) = self.name.as_ref().filter(|name| !(1..=253).contains(&name.len())) {
            return bad("name", format!("{name:?}"), "1 to 253 bytes long");
        }
        if !is_valid_zone_name(&self.zone) {
            return bad("zone", format!("{:?}", self.zone), ZONE_NAME_RULE);
        }
        if self.listen.is_empty() {
            return bad("listen", "empty".into(), "an address of this machine, without a port");
        }
        if self.meta.is_empty() {
            return bad("meta", "empty".into(), "at least one host:port");
        }
        self.cluster_id()?;
        Ok(())
    }

    /// Returns the total size of new device files in `dir`, which must exist.
    pub(crate) fn new_device_files_bytes(&self) -> u64 {
        let disk = nix::sys::statvfs::statvfs(&self.dir).ok().filter(|disk| disk.blocks() > 0);
        let Some((disk, percent)) = disk.zip(self.disk_percent_max) else {
            return self.capacity_bytes;
        };
        let disk_bytes = disk.blocks() * disk.fragment_size();
        let usable_bytes = disk_bytes - disk_bytes_to_keep_free(disk_bytes);
        self.capacity_bytes.min(usable_bytes / 100 * u64::from(percent))
    }

    /// Sets `index_bytes` from the size of the devices, unless it is set. `memory_bytes` is the
    /// memory that the node's process may use.
    pub fn size_index_by_devices(&mut self, memory_bytes: u64) {
        if self.index_bytes > 0 {
            return;
        }
        // A device file that exists keeps its size, whatever `capacity_bytes` says. A device that
        // can't be read stops the node later, with a better message.
        let size = |core: u16| {
            let device = self.devices.get(usize::from(core)).cloned();
            let path = device.unwrap_or_else(|| device_file_path(&self.dir, core));
            let found = std::fs::File::open(path).and_then(|mut file| file.seek(SeekFrom::End(0)));
            found.unwrap_or(self.capacity_bytes / u64::from(self.cores))
        };
        let device_bytes = (0..self.cores).map(size).fold(0, u64::saturating_add);
        self.index_bytes = default_index_bytes(device_bytes, memory_bytes);
        let needed = default_index_bytes(device_bytes, u64::MAX);
        if self.index_bytes < needed {
            tracing::warn!(
                index_bytes = self.index_bytes,
                needed,
                "the index lacks the memory to fill the devices: give the node twice `needed`"
            );
        }
    }

    /// Lowers the memory budgets (buffers, indexes, `dram` tier, uploads) until the node needs at
    /// most `limit` bytes of memory. Fails if even the smallest budgets don't fit.
    pub fn shrink_to_memory_limit(&mut self, limit: u64) -> Result<(), ConfigError> {
        let cores = u64::from(self.cores.max(1));
        let transfers = TransferMemory::of_core(limit, self.cores).total_bytes()
            + crate::core::SMALL_PUT_RESERVED_MEMORY_BYTES;
        let extra_uploads_min = cores * crate::core::UPLOAD_BYTES_PER_BUCKET_MIN;
        let fixed = PROCESS_MEMORY_OVERHEAD_BYTES + cores * transfers + extra_uploads_min;
        let least = fixed + cores * (IO_BUFFER_ARENA_BYTES_MIN + PER_CORE_MEMORY_BUDGET_BYTES_MIN);
        let spare_bytes = limit.checked_sub(least).ok_or(ConfigError::Memory { limit, least })?;
        let budgets = [
            (&mut self.arena_bytes, IO_BUFFER_ARENA_BYTES_MIN, cores),
            (&mut self.index_bytes, cores * PER_CORE_MEMORY_BUDGET_BYTES_MIN, 1),
            (&mut self.dram_bytes, 0, 1),
            (&mut self.extra_upload_bytes, extra_uploads_min, 1),
        ];
        let above = |bytes: u64, least: u64| u128::from(bytes.saturating_sub(least));
        let wanted: u128 = budgets.iter().map(|b| above(*b.0, b.1) * u128::from(b.2)).sum();
        if wanted > spare_bytes.into() {
            for (bytes, least, _) in budgets {
                let share = (above(*bytes, least) * u128::from(spare_bytes) / wanted) as u64;
                *bytes = (least + (share >> 20 << 20)).min(*bytes);
            }
            let Self { arena_bytes, index_bytes, dram_bytes, .. } = *self;
            tracing::warn!(
                limit,
                arena_bytes,
                index_bytes,
                dram_bytes,
                "the memory limit lowers the budgets"
            );
        }
        Ok(())
    }

    /// Gives `connections_max` its default if it is 0, and lowers it to what the open files allow
    /// (R180). The node has `memory_bytes`, and may have `open_files` connections.
    pub(crate) fn fit_connections_max(&mut self, memory_bytes: u64, open_files: u64) {
        let cores = u64::from(self.cores);
        let within_range = |count: u64| {
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            count.clamp(CONNECTIONS_MAX_DEFAULT_MIN, CLIENT_CONNECTIONS_PER_CORE_MAX)
        };
        let by_files =
            within_range((open_files / cores).saturating_sub(RESERVED_CONNECTIONS_PER_CORE.into()));
        let by_memory = within_range(memory_bytes / 8 / MEMORY_BYTES_PER_CONNECTION / cores);
        if self.connections_max > by_files {
            let connections_max = by_files;
            tracing::warn!(connections_max, "the limit of open files lowers `connections_max`");
        }
        let wanted = if self.connections_max == 0 { by_memory } else { self.connections_max };
        self.connections_max = wanted.min(by_files);
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> Result<ClusterId, ConfigError> {
        if self.cluster.is_empty() {
            return Ok(self.read_cluster_key()?.derive_cluster_id());
        }
        match u128::from_str_radix(&self.cluster, 16) {
            Ok(id) if id != 0 => Ok(ClusterId(id)),
            _ => Err(ConfigError::Value {
                field: "cluster",
                found: self.cluster.clone(),
                rule: "32 hexadecimal digits, not all zero",
            }),
        }
    }

    /// Reads the cluster key.
    pub fn read_cluster_key(&self) -> Result<ClusterKey, ConfigError> {
        let path = || self.key_file.clone();
        let text = ebb_values::read_small_file(&self.key_file)
            .map_err(|source| ConfigError::Read { path: path(), source })?;
        ClusterKey::from_hex(&text).map_err(|source| ConfigError::Key { path: path(), source })
    }

    /// The host that clients connect to.
    pub fn advertised_host(&self) -> &str {
        self.advertise.as_deref().unwrap_or(&self.listen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAST: &str = r#"
        dir = "/tmp/x"
        cluster = "0000000000000000000000000000000f"
        key_file = "/tmp/key"
        meta = ["127.0.0.1:1"]
    "#;

    #[test]
    fn the_least_configuration_has_sensible_defaults_and_round_trips() {
        let c: NodeConfig = toml::from_str(LEAST).expect("valid");
        c.validate().expect("sensible");
        assert_eq!((c.cores, c.arena_bytes, c.advertised_host()), (1, 128 << 20, "127.0.0.1"));
        assert_eq!(c.cluster_id().expect("valid"), ClusterId(15));
        let text = toml::to_string(&c).expect("serialises");
        assert_eq!(toml::from_str::<NodeConfig>(&text).expect("reads back"), c);
    }

    #[test]
    fn budgets_fit_each_memory_limit_or_the_limit_is_refused() {
        let mut usual: NodeConfig = toml::from_str(LEAST).expect("valid");
        usual.size_index_by_devices(u64::MAX);
        for (cores, mib) in (1..5).flat_map(|cores| (0..2_048).map(move |mib| (cores, mib))) {
            let mut c = NodeConfig { cores, ..usual.clone() };
            if let Err(e) = c.shrink_to_memory_limit(mib << 20) {
                assert!(mib < 512 && e.to_string().contains(&format!("is {mib} MiB")), "{e}");
                continue;
            }
            c.validate().expect("sensible");
            let transfers = TransferMemory::of_core(mib << 20, cores).total_bytes();
            let budgets = u64::from(cores) * (c.arena_bytes + transfers)
                + c.index_bytes
                + c.dram_bytes
                + c.extra_upload_bytes;
            assert!(budgets + PROCESS_MEMORY_OVERHEAD_BYTES <= mib << 20, "{cores}, {mib}");
            assert!(mib < 1_024 || c == NodeConfig { cores, ..usual.clone() });
        }
    }

    #[test]
    fn the_limit_of_connections_follows_memory_and_open_files() {
        let fitted = |connections_max, cores, memory_bytes, open_files| {
            let usual: NodeConfig = toml::from_str(LEAST).expect("valid");
            let mut c = NodeConfig { connections_max, cores, ..usual };
            c.fit_connections_max(memory_bytes, open_files);
            c.connections_max
        };
        assert_eq!(fitted(0, 1, 3 << 30, 1 << 20), 8_192);
        assert_eq!(fitted(0, 16, 96 << 30, 1 << 20), 16_384);
        assert_eq!(fitted(0, 1, 1 << 40, 1 << 20), CLIENT_CONNECTIONS_PER_CORE_MAX);
        assert_eq!(fitted(0, 2, 1 << 40, 8_192), 3_072);
        assert_eq!(fitted(50_000, 2, 1 << 30, 8_192), 3_072);
        assert_eq!(fitted(8, 1, 1 << 30, 1 << 20), 8);
    }

    #[test]
    fn the_index_follows_the_devices_within_half_of_the_memory() {
        let usual: NodeConfig = toml::from_str(LEAST).expect("valid");
        let index_bytes = |mut config: NodeConfig, memory_bytes| {
            config.size_index_by_devices(memory_bytes);
            config.index_bytes
        };
        assert_eq!(index_bytes(usual.clone(), 1 << 40), 144 << 20, "a small node");
        let large = NodeConfig { capacity_bytes: 6 << 40, cores: 16, ..usual.clone() };
        assert_eq!(index_bytes(large.clone(), 1 << 40), 8 << 30);
        assert_eq!(index_bytes(large.clone(), 4 << 30), 2 << 30);
        assert_eq!(index_bytes(NodeConfig { index_bytes: 1 << 25, ..large }, 1 << 40), 1 << 25);
        let dir = tempfile::tempdir().expect("a directory");
        let path = device_file_path(dir.path(), 0);
        std::fs::File::create(&path).and_then(|file| file.set_len(768 << 30)).expect("sparse");
        let with_file = NodeConfig { dir: dir.path().into(), ..usual.clone() };
        assert_eq!(index_bytes(with_file, 1 << 40), 1 << 30, "a device file that exists");
        assert_eq!(index_bytes(NodeConfig { devices: vec![path], ..usual }, 1 << 40), 1 << 30);
    }

    #[test]
    fn new_device_files_shrink_to_their_disk_only_with_a_percentage() {
        let usual: NodeConfig = toml::from_str(LEAST).expect("valid");
        let bytes = |capacity_bytes, disk_percent_max| {
            let dir = std::env::temp_dir();
            NodeConfig { dir, capacity_bytes, disk_percent_max, ..usual.clone() }
                .new_device_files_bytes()
        };
        assert_eq!((bytes(u64::MAX, None), bytes(1 << 20, Some(85))), (u64::MAX, 1 << 20));
        assert_eq!(bytes(u64::MAX, Some(85)), 85 * bytes(u64::MAX, Some(1)));
    }

    #[test]
    fn senseless_values_are_named() {
        let c: NodeConfig = toml::from_str(LEAST).expect("valid");
        let two = || vec!["/dev/a".into(), "/dev/a".into()];
        let broken: [(&str, NodeConfig); 8] = [
            ("devices", NodeConfig { devices: two(), ..c.clone() }),
            ("devices", NodeConfig { devices: two(), cores: 2, ..c.clone() }),
            ("cores", NodeConfig { cores: 0, ..c.clone() }),
            ("arena_bytes", NodeConfig { arena_bytes: 1, ..c.clone() }),
            ("index_bytes", NodeConfig { index_bytes: 1 << 20, ..c.clone() }),
            ("zone", NodeConfig { zone: "a b".into(), ..c.clone() }),
            ("meta", NodeConfig { meta: vec![], ..c.clone() }),
            ("cluster", NodeConfig { cluster: "x".into(), ..c }),
        ];
        for (field, config) in broken {
            let error = config.validate().expect_err(field).to_string();
            assert!(error.contains(field), "{error}");
        }
        assert!(toml::from_str::<NodeConfig>(&format!("{LEAST}\nwrong = 1")).is_err());
    }
}
