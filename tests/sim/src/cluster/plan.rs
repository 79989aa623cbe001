//! The shape and the settings of a simulated cluster, and how a seed draws them.
//!
//! No setting is left to follow the real machine's memory or disk, because then a seed would run
//! differently on another machine.

use crate::node::TinyCoreLimits;
use crate::os::{pick, rng};
use crate::s3::S3Features;
use ebb_dataplane::NodeConfig;
use ebb_dataplane_protocol::{ProtocolVersion, crc32c};
use ebb_metaplane::{MetaConfig, MetaServerTimings};
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;
use ebb_voter::raft::environment::RaftTuning;
use rand::RngExt;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

/// Nothing keeps a paused process from sending its request to Google or Azure much later. So the
/// leader must also wait out the longest fault, and TCP's pause after it (R235).
const SENDER_DELAY_MS_MAX: u64 = 120_000;

/// What [`SimCluster::start`](super::SimCluster::start) builds.
#[derive(Clone, Debug)]
pub struct ClusterPlan {
    /// The number of metadata servers.
    pub servers: u32,
    pub shards: u8,
    /// The number of voters of each shard. 0: all servers vote in all shards. Only then do the
    /// servers number themselves, so that one can replace itself after losing its disk (R137).
    pub voters: u8,
    /// The number of data nodes at the start. 0: the cluster never has one, so only files with
    /// inline data can be written.
    pub nodes: u32,
    /// Whether the controller starts another machine while a node restarts. If not, the node gets
    /// its place back, as under systemd.
    pub starts_substitutes: bool,
    pub replicas: u8,
    pub min_in_sync: u8,
    pub pg_count: u16,
    /// The number of cores of each data node.
    pub cores: u16,
    pub node_capacity_bytes: u64,
    /// The size of each metadata server's disk.
    pub server_disk_bytes: u64,
    /// Whether the cluster starts with the previous release's protocol version. It gets this
    /// program's after `timings.finish_upgrade_after_ms`.
    pub begins_with_oldest_version: bool,
    /// Each data node is in one of this many zones, by its name. 0: there are no zones.
    pub zones: u32,
    pub limits: Limits,
    pub core_limits: TinyCoreLimits,
    pub timings: MetaServerTimings,
    pub raft_tuning: RaftTuning,
    /// Of the first bucket's store.
    pub s3_features: S3Features,
    /// A bucket that an operator may add. Only its store is started with the cluster.
    pub second_bucket: Option<SecondBucketPlan>,
    /// Changes each metadata server's configuration, after all settings above.
    pub edit_meta_config: Edit<MetaConfig>,
    /// Changes each data node's configuration, after all settings above.
    pub edit_node_config: Edit<NodeConfig>,
}

/// A bucket on a store of its own.
#[derive(Clone, Debug, Default)]
pub struct SecondBucketPlan {
    pub features: S3Features,
    /// The metadata shard that has the bucket's directory.
    pub shard: u8,
}

/// Settings of [`MetaConfig`] and [`NodeConfig`], under their names there.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub clients_max: u64,
    pub inodes_max: u64,
    /// 0: the product's default.
    pub inline_bytes_max: u64,
    pub leases_max: u64,
    pub cache_bytes: usize,
    pub snapshot_log_bytes: u64,
    pub outside_lists_per_s: u32,
    /// The bucket's `concurrency`.
    pub s3_concurrency: usize,
    /// Of each core.
    pub connections_max: u32,
    pub dram_bytes: u64,
    pub hand_over_s: u64,
}

/// A function that changes a configuration.
#[derive(Clone)]
pub struct Edit<T>(Rc<dyn Fn(&mut T)>);

impl<T> Edit<T> {
    pub fn new(edit: impl Fn(&mut T) + 'static) -> Self {
        Self(Rc::new(edit))
    }

    pub fn apply(&self, config: &mut T) {
        self.0(config);
    }
}

impl<T> fmt::Debug for Edit<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Default for Limits {
    /// Limits that a small test doesn't reach.
    fn default() -> Self {
        Self {
            clients_max: 4_096,
            inodes_max: 10_000_000,
            inline_bytes_max: 0,
            leases_max: 1_000_000,
            cache_bytes: 16 << 20,
            snapshot_log_bytes: 4 << 20,
            outside_lists_per_s: 10,
            s3_concurrency: 64,
            connections_max: 4_096,
            dram_bytes: 4 << 20,
            hand_over_s: 60,
        }
    }
}

impl Limits {
    /// Whether a few clients can fill a core's table of connections.
    pub fn has_few_connections(&self) -> bool {
        self.connections_max < 100
    }

    /// Makes each limit tiny in some of the runs.
    fn draw() -> Self {
        let usual = Self::default();
        Self {
            clients_max: pick(&[16, usual.clients_max, usual.clients_max]),
            inodes_max: pick(&[16, 64, usual.inodes_max, usual.inodes_max]),
            inline_bytes_max: pick(&[0, 0, 256 << 10, 1 << 20]),
            leases_max: pick(&[8, 64, usual.leases_max, usual.leases_max]),
            cache_bytes: pick(&[64 << 10, usual.cache_bytes]),
            snapshot_log_bytes: pick(&[16 << 10, 256 << 10, usual.snapshot_log_bytes]),
            outside_lists_per_s: pick(&[1, usual.outside_lists_per_s]),
            s3_concurrency: pick(&[4, 16, usual.s3_concurrency]),
            connections_max: if rng().random_ratio(1, 8) { 3 } else { usual.connections_max },
            dram_bytes: pick(&[0, 256 << 10, usual.dram_bytes]),
            hand_over_s: pick(&[0, 5, usual.hand_over_s]),
        }
    }
}

impl Default for ClusterPlan {
    /// One metadata server with one shard, and one data node. The timings are the product's.
    fn default() -> Self {
        Self {
            servers: 1,
            shards: 1,
            voters: 0,
            nodes: 1,
            starts_substitutes: true,
            replicas: 1,
            min_in_sync: 1,
            pg_count: 8,
            cores: 1,
            node_capacity_bytes: 256 << 20,
            server_disk_bytes: 100 << 30,
            begins_with_oldest_version: false,
            zones: 0,
            limits: Limits::default(),
            core_limits: TinyCoreLimits::default(),
            timings: MetaServerTimings::default(),
            raft_tuning: RaftTuning { log_segment_bytes: 1 << 20, ..RaftTuning::default() },
            s3_features: S3Features::default(),
            second_bucket: None,
            edit_meta_config: Edit::new(|_| ()),
            edit_node_config: Edit::new(|_| ()),
        }
    }
}

impl ClusterPlan {
    /// Draws a small cluster. Leases and Raft's timeouts keep the product's values, because these
    /// must be right for slow links.
    pub fn draw() -> Self {
        let usual = Self::default();
        let (servers, shards) =
            (pick(&[1, 1, 1, 1, 1, 3, 3, 3, 3, 3, 3, 4, 5]), pick(&[1, 1, 1, 1, 1, 1, 2, 2, 3]));
        let nodes = pick(&[0, 1, 1, 2, 2, 3, 3, 4]);
        let replicas = rng().random_range(1..=nodes.clamp(1, 3)) as u8;
        // A run with a lost request lasts until that request has expired. So S3's 15 minutes would
        // take most of the processor's time, above all with several voters.
        let is_like_aws = rng().random_ratio(1, if servers == 1 { 6 } else { 50 });
        let request_valid_ms = if is_like_aws { usual.timings.request_valid_ms } else { 60_000 };
        let request_lifetime = Duration::from_millis(request_valid_ms);
        Self {
            servers,
            shards,
            voters: if servers > 3 && shards > 1 { 3 } else { 0 },
            nodes,
            replicas,
            min_in_sync: if rng().random_bool(0.2) { replicas.min(2) } else { 1 },
            pg_count: pick(&[1, 2, 4, 8, 16]),
            cores: pick(&[1, 1, 2]),
            node_capacity_bytes: pick(&[48 << 20, 64 << 20, usual.node_capacity_bytes]),
            server_disk_bytes: pick(&[256 << 20, usual.server_disk_bytes]),
            begins_with_oldest_version: rng().random_bool(0.5),
            zones: pick(&[0, 0, 2, 3]),
            limits: Limits::draw(),
            core_limits: TinyCoreLimits::draw(),
            timings: MetaServerTimings {
                flush_after_ms: pick(&[50, 500, 2_000, usual.timings.flush_after_ms]),
                flush_after_max_ms: pick(&[5_000, usual.timings.flush_after_max_ms]),
                outside_ms: pick(&[1_000, usual.timings.outside_ms]),
                usage_scan_ms: pick(&[5_000, usual.timings.usage_scan_ms]),
                rename_rest_ms: pick(&[0, 0, 100]),
                finish_upgrade_after_ms: rng().random_range(0..20_000),
                request_valid_ms,
                token_valid_ms: request_valid_ms + SENDER_DELAY_MS_MAX,
                ..usual.timings
            },
            raft_tuning: RaftTuning {
                state_db_persist_interval_ms: pick(&[500, 5_000]),
                log_segment_bytes: pick(&[64 << 10, 1 << 20]),
                log_cache_bytes: pick(&[64 << 10, usual.raft_tuning.log_cache_bytes]),
                ..usual.raft_tuning.clone()
            },
            s3_features: S3Features { request_lifetime, ..S3Features::draw() },
            starts_substitutes: rng().random_bool(0.5),
            ..usual
        }
    }

    /// Returns this plan without data nodes.
    #[must_use]
    pub fn without_nodes(self) -> Self {
        Self { nodes: 0, replicas: 1, min_in_sync: 1, ..self }
    }

    /// Returns the features of each bucket's store.
    pub fn stores(&self) -> impl Iterator<Item = &S3Features> {
        let second = self.second_bucket.as_ref().map(|second| &second.features);
        [&self.s3_features].into_iter().chain(second)
    }

    /// Returns for how long the leader may wait for a request that got no reply.
    pub fn request_valid_time(&self) -> Duration {
        let times_ms = self.stores().map(|s3| self.timings.request_valid_ms_at(s3.store));
        Duration::from_millis(times_ms.max().unwrap_or_default())
    }

    /// Returns a name that begins with `stem`, for a top-level directory in this metadata shard.
    pub fn top_level_name(&self, stem: &str, shard: u8) -> String {
        assert!(shard < self.shards, "there is no shard {shard}");
        let mut names = (0..).map(|number| format!("{stem}{number}"));
        let found =
            names.find(|name| shard_of_root_dir_entry(name.as_bytes(), self.shards) == shard);
        found.expect("names without end")
    }

    /// Puts the plan's settings into the configuration of the server at `addresses[index]`.
    pub(super) fn configure_server(
        &self,
        config: &mut MetaConfig,
        addresses: &[String],
        index: usize,
    ) {
        if self.voters == 0 {
            config.servers = addresses.to_vec();
        } else {
            config.node_id = index as u64 + 1;
            config.members = (1..).map(|id: u64| id.to_string()).zip(addresses.to_vec()).collect();
        }
        config.advertise = Some(addresses[index].clone());
        (config.shards, config.voters) = (self.shards, self.voters);
        (config.replicas, config.min_in_sync) = (self.replicas, self.min_in_sync);
        config.pg_count = Some(self.pg_count);
        config.timings = self.timings;
        config.initial_cluster_version =
            self.begins_with_oldest_version.then_some(ProtocolVersion::OLDEST_PEER);
        config.clients_max = self.limits.clients_max;
        config.inodes_max = self.limits.inodes_max;
        config.inline_bytes_max = self.limits.inline_bytes_max;
        config.leases_max = self.limits.leases_max;
        config.cache_bytes = self.limits.cache_bytes;
        config.snapshot_log_bytes = self.limits.snapshot_log_bytes;
        config.outside_lists_per_s = self.limits.outside_lists_per_s;
        config.bucket.concurrency = self.limits.s3_concurrency;
        self.edit_meta_config.apply(config);
    }

    pub(super) fn configure_node(&self, config: &mut NodeConfig) {
        config.connections_max = self.limits.connections_max;
        config.dram_bytes = self.limits.dram_bytes;
        config.hand_over_s = self.limits.hand_over_s;
        let name = config.name.as_deref().unwrap_or(&config.listen);
        if let Some(zone) = crc32c(name.as_bytes()).checked_rem(self.zones) {
            config.zone = format!("zone-{zone}");
        }
        self.edit_node_config.apply(config);
    }
}
