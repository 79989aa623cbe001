//! The configuration of a metadata server. Plain data (TOML); the only I/O is reading the key file.

use crate::error::MetaError;
use crate::seats::initial_voters;
use ebb_bucket::BucketConfig;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{ClusterId, PgCount, ProtocolVersion, VersionRange};
use ebb_metaplane_protocol::prefetch::is_default_prefetch_factor;
use ebb_metaplane_protocol::shards::SHARDS_MAX;
use ebb_metaplane_protocol::zones::{ZONE_NAME_RULE, is_valid_zone_name};
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use ebb_namespace::limits::SESSIONS_MAX;
use ebb_rpc::server::RESERVED_CONNECTIONS;
use ebb_values::setting;
use ebb_voter::VoterConfig;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// Decides the next admin calls for the data nodes. A pure function of the cluster's status.
pub type NodeScalingPlanner = fn(&ClusterStatus) -> Vec<AdminCall>;

/// Minimum memory in bytes that a server needs for each of its metadata shards. At most a quarter
/// of a shard's memory is for the cache of its state store.
const MEMORY_BYTES_PER_SHARD_MIN: u64 = 256 << 20;

/// The memory that one client's connection may take, with its buffers and its TLS state.
const MEMORY_BYTES_PER_CONNECTION: u64 = 64 << 10;
/// Number of connections that a server allows to clients beyond `clients_max` in each metadata
/// shard. So callers that get no session leave room for clients that have one and must reconnect.
const SPARE_CLIENT_CONNECTIONS: u64 = 256;
/// The default of `clients_max` is at least this, however low the server's limits are.
const CLIENTS_MAX_DEFAULT_MIN: u64 = 256;

/// By default, `leases_max` is the server's memory divided by this. A cache lease and an open lease
/// take about 128 bytes each, and their tables have room for 1.5 times `leases_max`. So the full
/// tables take an eighth of the memory.
const MEMORY_BYTES_PER_LEASE: u64 = 3_072;
/// The lowest default limit of leases in one metadata shard. The table then still has room for a
/// page of a listing, while it waits for clients to return their oldest leases.
const LEASES_PER_SHARD_DEFAULT_MIN: usize = 4_096;

/// The directory, in a server's own, that has the directories of all shards after the first.
pub(crate) const OTHER_SHARDS_DIR_NAME: &str = "shards";

/// The configuration of one metadata server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaConfig {
    /// The directory of the Raft log, the state store and the snapshots.
    #[serde(deserialize_with = "setting::path")]
    pub dir: PathBuf,
    /// host:port to listen on; port 0 takes a free one.
    pub listen: String,
    /// host:port at which others reach this server. Default: the address it listens on.
    #[serde(default)]
    pub advertise: Option<String>,
    /// The id of this server's voter in the Raft group.
    #[serde(default = "node_id_default")]
    pub node_id: u64,
    /// The voters that form the initial Raft group, as a map from id to host:port. Empty means only
    /// this server. Only a new Raft group uses this setting: afterwards the membership is in the
    /// Raft log.
    #[serde(default)]
    pub members: BTreeMap<String, String>,
    /// If set, this voter joins an existing Raft group (`ebb meta add`) instead of creating a new
    /// one.
    #[serde(default)]
    pub join: bool,
    /// The host:port of all metadata servers, in the same order on every server. This is an
    /// alternative to `node_id`, `members` and `join`. With this setting, a server that restarts
    /// with an empty data directory replaces its former self in the Raft group.
    #[serde(default)]
    pub servers: Vec<String>,
    /// The cluster's id, 32 hexadecimal digits. If empty, the id is derived from the cluster key.
    #[serde(default)]
    pub cluster: String,
    /// The file with the cluster key.
    #[serde(deserialize_with = "setting::path")]
    pub key_file: PathBuf,
    /// The number of metadata shards, each a Raft group of its own. Fixed when the cluster is
    /// formatted.
    #[serde(default = "shard_count_default")]
    pub shards: u8,
    /// The number of voters of each metadata shard, if there are several shards. The voters are
    /// spread evenly over the servers in `members`. With 0, all servers vote in all shards. Must be
    /// the same on every server.
    #[serde(default)]
    pub voters: u8,
    /// The metadata shard that this copy of the configuration is for.
    #[serde(skip)]
    pub shard: u8,
    /// The number of placement groups. Fixed when the cluster is formatted. Without it, a new
    /// cluster gets [`PgCount::DEFAULT_POOL_SIZE`], and an existing cluster may have any number.
    #[serde(default)]
    pub pg_count: Option<u16>,
    /// The server's zone, such as an availability zone or a rack. Empty: `ebb zone set` may give it
    /// one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The protocol version with which a new cluster starts, for example so that data nodes of the
    /// previous release can join it. Default: the version of the bucket's last cluster, or else the
    /// newest that all metadata servers support. An older version than the previous release's
    /// counts as that one.
    #[serde(default)]
    pub initial_cluster_version: Option<ProtocolVersion>,
    /// Whether a new cluster starts as after `ebb upgrade hold`. It also does so if the bucket's
    /// last cluster had a hold.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub initial_upgrade_hold: bool,
    /// The number of members of each placement group. Each member is on a different data node, and
    /// has a copy of the group's dirty data. 0: two if `nodes` is above 1, and otherwise one.
    #[serde(default)]
    pub replicas: u8,
    /// A placement group with fewer in-sync members than this refuses writes.
    #[serde(default = "min_in_sync_default")]
    pub min_in_sync: u8,
    /// The number of data nodes that a new cluster should have, if it runs without a controller.
    /// The metadata leader then activates and removes the registered nodes itself. 0 means that a
    /// controller, such as `ebb up`, manages the nodes.
    #[serde(default)]
    pub nodes: u32,
    /// The function with which the leader decides to add or remove data nodes, in a cluster without
    /// a controller.
    #[serde(skip)]
    pub planner: Option<NodeScalingPlanner>,
    /// Take ownership of a bucket even if its last cluster was not shut down.
    #[serde(default)]
    pub steal_bucket: bool,
    /// Take the bucket's users and volumes even if this cluster's key hasn't signed them (R119).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_users: bool,
    /// If set, files get their size and time from S3's listing, and no HEAD is sent for their
    /// attributes. A directory can override this (R108).
    #[serde(default)]
    pub listing_is_enough: bool,
    /// The bytes and files that are prefetched but unread may be this many times those that were
    /// read from S3 in the last minutes. 0: no file is prefetched (R297).
    #[serde(
        default = "prefetch_factor_default",
        skip_serializing_if = "is_default_prefetch_factor"
    )]
    pub prefetch_factor: u8,
    /// Maximum number of LISTs a second with which each metadata shard looks for other programs'
    /// changes of the files in use. One LIST compares 1,000 neighbouring keys (R189).
    #[serde(default = "outside_lists_per_s_default")]
    pub outside_lists_per_s: u32,
    /// How many inodes all clients together may cache, and how many files they may have open
    /// without a log entry. Above it the leader recalls the oldest leases. 0: follows the memory.
    #[serde(default)]
    pub leases_max: u64,
    /// Above this many inodes, a metadata shard evicts those of clean, unused files. 0: one inode
    /// for each 8 KiB of the disk of `dir`, divided among the shards.
    #[serde(default)]
    pub inodes_max: u64,
    /// Maximum total bytes of small files that a metadata shard keeps until S3 has them. Further
    /// files go to the data nodes. Fixed when the cluster is formatted. 0: 256 MiB.
    #[serde(default, deserialize_with = "setting::bytes")]
    pub inline_bytes_max: u64,
    /// With this many deletes that wait for uploads in one volume or top-level directory, removals
    /// there wait, and get ENOSPC after 60 s.
    #[serde(
        default = "waiting_deletes_default",
        skip_serializing_if = "is_waiting_deletes_default"
    )]
    pub waiting_deletes_max: u32,
    /// The address for `/metrics`, `/livez` and `/readyz`. Default: none.
    #[serde(default)]
    pub metrics: Option<std::net::SocketAddr>,
    /// The path of a file that the server writes once it is ready for requests. The file has the
    /// server's address and process id, as JSON.
    #[serde(default, deserialize_with = "setting::path")]
    pub ready_file: Option<PathBuf>,
    /// How long the server waits at its start for an S3 that is unavailable, in seconds.
    #[serde(default = "s3_start_timeout_s_default", deserialize_with = "setting::seconds")]
    pub s3_start_timeout_s: u64,
    /// Bytes of the state store's cache.
    #[serde(default = "state_db_cache_bytes_default", deserialize_with = "setting::bytes")]
    pub cache_bytes: usize,
    /// Maximum number of clients: of their sessions, and of their connections to each metadata
    /// shard. 0: as many as a quarter of the memory and the limit of open files allow.
    #[serde(default)]
    pub clients_max: u64,
    /// Minimum number of bytes appended to the Raft log between two snapshots. If the last snapshot
    /// is larger than this, the snapshot's size applies instead, as far as the disk has space.
    #[serde(default = "snapshot_log_threshold_default", deserialize_with = "setting::bytes")]
    pub snapshot_log_bytes: u64,
    /// The server's intervals and timeouts.
    #[serde(default)]
    pub timings: MetaServerTimings,
    /// The S3 bucket that backs the file system, and how to reach it.
    pub bucket: BucketConfig,
}

/// The intervals and timeouts of a metadata server, all in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MetaServerTimings {
    /// An inode is flushed to S3 this many ms after it became dirty.
    #[serde(deserialize_with = "setting::ms")]
    pub flush_after_ms: u64,
    /// A file that is still open for writing, or keeps changing, is flushed after this time at the
    /// latest.
    #[serde(deserialize_with = "setting::ms")]
    pub flush_after_max_ms: u64,
    /// Default maximum time in ms until clients see a change that another program has made in the
    /// S3 bucket. A mount's own cache can add up to one more second. It takes longer if more is in
    /// use than `outside_lists_per_s` can compare, and while S3 is slow or unavailable.
    #[serde(deserialize_with = "setting::ms")]
    pub outside_ms: u64,
    /// Time between two scans of the data nodes' storage usage, which is the basis for billing.
    #[serde(deserialize_with = "setting::ms")]
    pub usage_scan_ms: u64,
    /// The duration of a data node's lease, counted from when the node sent its heartbeat.
    #[serde(deserialize_with = "setting::ms")]
    pub lease_ms: u64,
    /// How long the leader's background loops, such as the flush loop, sleep when no event wakes
    /// them, in ms.
    #[serde(deserialize_with = "setting::ms")]
    pub tick_ms: u64,
    /// If an S3 request got no reply, and a HEAD shows no effect of it, the request counts as
    /// failed after this time at the earliest.
    #[serde(deserialize_with = "setting::ms")]
    pub resolve_after_ms: u64,
    /// How long S3 accepts a signed request (Signature Version 4: 15 minutes). A request whose
    /// reply was lost may be applied until then.
    #[serde(deserialize_with = "setting::ms")]
    pub request_valid_ms: u64,
    /// The same for Google and Azure, whose requests expire only with their tokens (R235). The
    /// larger of the two times counts.
    #[serde(deserialize_with = "setting::ms")]
    pub token_valid_ms: u64,
    /// Pause before each step of a rename between metadata shards. 0, except in tests that stop a
    /// server at each step.
    #[serde(deserialize_with = "setting::ms")]
    pub rename_rest_ms: u64,
    /// The cluster version rises when all servers have supported the next one for this long. Until
    /// then the previous release can be put back.
    #[serde(deserialize_with = "setting::ms")]
    pub finish_upgrade_after_ms: u64,
}

impl Default for MetaServerTimings {
    fn default() -> Self {
        Self {
            flush_after_ms: 5_000,
            flush_after_max_ms: 600_000,
            outside_ms: 4_000,
            usage_scan_ms: 60_000,
            lease_ms: 3_000,
            tick_ms: 500,
            resolve_after_ms: 1_000,
            request_valid_ms: 15 * 60 * 1_000,
            token_valid_ms: 60 * 60 * 1_000,
            rename_rest_ms: 0,
            finish_upgrade_after_ms: 60 * 60 * 1_000,
        }
    }
}

impl MetaServerTimings {
    /// How long a store may still carry out a request that got no reply, in ms (R32, R235).
    pub fn request_valid_ms_at(&self, store: ebb_bucket::StoreKind) -> u64 {
        match store {
            ebb_bucket::StoreKind::S3 => self.request_valid_ms,
            _ => self.request_valid_ms.max(self.token_valid_ms),
        }
    }

    /// Returns how long the leader's background loops sleep when nothing wakes them.
    pub fn idle_loop_interval(&self) -> Duration {
        Duration::from_millis(self.tick_ms.max(10))
    }
}

const WAITING_DELETES_DEFAULT: u32 = 1_000_000;

fn waiting_deletes_default() -> u32 {
    WAITING_DELETES_DEFAULT
}
fn is_waiting_deletes_default(count: &u32) -> bool {
    *count == WAITING_DELETES_DEFAULT
}
fn node_id_default() -> u64 {
    1
}
fn min_in_sync_default() -> u8 {
    1
}
fn shard_count_default() -> u8 {
    1
}
fn prefetch_factor_default() -> u8 {
    ebb_metaplane_protocol::prefetch::PREFETCH_FACTOR_DEFAULT
}
fn outside_lists_per_s_default() -> u32 {
    10
}
fn s3_start_timeout_s_default() -> u64 {
    60
}
fn state_db_cache_bytes_default() -> usize {
    256 << 20
}
fn snapshot_log_threshold_default() -> u64 {
    64 << 20
}

impl MetaConfig {
    /// Creates a configuration from the required settings. All other settings get their defaults.
    pub fn new(
        dir: impl Into<PathBuf>,
        listen: impl Into<String>,
        cluster: ClusterId,
        key_file: impl Into<PathBuf>,
        bucket: BucketConfig,
    ) -> Self {
        Self {
            dir: dir.into(),
            listen: listen.into(),
            advertise: None,
            node_id: node_id_default(),
            members: BTreeMap::new(),
            join: false,
            servers: Vec::new(),
            cluster: cluster.to_string(),
            key_file: key_file.into(),
            shards: shard_count_default(),
            voters: 0,
            shard: 0,
            pg_count: None,
            zone: String::new(),
            initial_cluster_version: None,
            initial_upgrade_hold: false,
            replicas: 0,
            min_in_sync: min_in_sync_default(),
            nodes: 0,
            planner: None,
            steal_bucket: false,
            trust_users: false,
            listing_is_enough: false,
            prefetch_factor: prefetch_factor_default(),
            outside_lists_per_s: outside_lists_per_s_default(),
            leases_max: 0,
            inodes_max: 0,
            inline_bytes_max: 0,
            waiting_deletes_max: WAITING_DELETES_DEFAULT,
            metrics: None,
            ready_file: None,
            s3_start_timeout_s: s3_start_timeout_s_default(),
            cache_bytes: state_db_cache_bytes_default(),
            clients_max: 0,
            snapshot_log_bytes: snapshot_log_threshold_default(),
            timings: MetaServerTimings::default(),
            bucket,
        }
    }

    /// The number of copies of dirty data: `replicas`, or its default.
    pub fn replica_count(&self) -> u8 {
        match self.replicas {
            0 if self.nodes > 1 && !self.bucket.read_only => 2,
            0 => 1,
            replicas => replicas,
        }
    }

    /// Returns the settings that the Raft voter needs.
    pub(crate) fn voter_config(&self) -> VoterConfig {
        VoterConfig {
            dir: self.dir.clone(),
            node_id: self.node_id,
            initial_voter_addresses_by_id: self.members.clone(),
            joins_existing_raft_group: self.join,
            cluster_id: self.cluster.clone(),
            zone: self.zone.clone(),
            state_db_cache_bytes: self.cache_bytes,
            log_bytes_between_snapshots_min: self.snapshot_log_bytes,
        }
    }

    /// Returns the directory that has the directories of all metadata shards after the first.
    pub(crate) fn other_shards_dir(&self) -> PathBuf {
        self.dir.join(OTHER_SHARDS_DIR_NAME)
    }

    /// Returns the configuration for one metadata shard of this server. Shard 0 uses `dir` itself;
    /// each other shard uses `dir/shards/<number>`.
    pub(crate) fn for_shard(&self, shard: u8) -> Self {
        let dir = match shard {
            0 => self.dir.clone(),
            _ => self.other_shards_dir().join(shard.to_string()),
        };
        let mut own = Self { dir, shard, ..self.clone() };
        if self.voters != 0 && !self.join {
            let number = |id: &String| id.parse::<u64>().unwrap_or_default();
            let servers = self.members.keys().map(number).chain([self.node_id]).collect();
            let founders =
                &initial_voters(&servers, self.shards, self.voters.into())[usize::from(shard)];
            if founders.contains(&self.node_id) {
                own.members.retain(|id, _| founders.contains(&number(id)));
            } else {
                // This server isn't among the shard's initial voters, so it must not create the
                // shard's Raft group. It may join the group later.
                own.join = true;
            }
        }
        own
    }

    /// Shrinks the caches so that the server fits into `limit` bytes of memory. Fails if `limit` is
    /// too low for the number of metadata shards.
    pub fn shrink_caches_to_memory_limit(&mut self, limit: u64) -> Result<(), MetaError> {
        let shards = u64::from(self.shards.max(1));
        if limit < shards * MEMORY_BYTES_PER_SHARD_MIN {
            return Err(MetaError::Config(format!(
                "the memory limit is {} MiB, and this metadata server needs {} MiB at least: raise \
                 the limit of its container or unit",
                limit >> 20,
                (shards * MEMORY_BYTES_PER_SHARD_MIN) >> 20
            )));
        }
        let most = usize::try_from(limit / shards / 4).unwrap_or(usize::MAX);
        if self.cache_bytes > most {
            tracing::warn!(limit, cache_bytes = most, "the memory limit lowers the cache");
            self.cache_bytes = most;
        }
        Ok(())
    }

    /// Gives `clients_max` its default if it is 0, and lowers it to what the open files allow
    /// (R180). The server has `memory_bytes`, and may have `open_files` connections.
    pub(crate) fn fit_clients_max(&mut self, memory_bytes: u64, open_files: u64) {
        let clients = |connections: u64| {
            (connections / u64::from(self.shards)).clamp(CLIENTS_MAX_DEFAULT_MIN, SESSIONS_MAX)
        };
        let further_connections = RESERVED_CONNECTIONS as u64 + SPARE_CLIENT_CONNECTIONS;
        let by_files = clients(open_files.saturating_sub(further_connections));
        let by_memory = clients(memory_bytes / 4 / MEMORY_BYTES_PER_CONNECTION);
        if self.clients_max > by_files {
            tracing::warn!(clients_max = by_files, "the limit of open files lowers `clients_max`");
        }
        let wanted = if self.clients_max == 0 { by_memory } else { self.clients_max };
        self.clients_max = wanted.min(by_files);
    }

    /// Maximum number of clients' connections. A client has one for each metadata shard, and one
    /// server may lead all shards.
    pub(crate) fn client_connections_max(&self) -> usize {
        (self.clients_max * u64::from(self.shards) + SPARE_CLIENT_CONNECTIONS) as usize
    }

    /// Returns one metadata shard's part of `leases_max`.
    pub(crate) fn leases_per_shard_max(&self) -> usize {
        let (all, least) = match self.leases_max {
            0 => {
                let by_memory = ebb_http::metrics::usable_memory_bytes() / MEMORY_BYTES_PER_LEASE;
                (by_memory, LEASES_PER_SHARD_DEFAULT_MIN)
            }
            set => (set, 1),
        };
        let own = all / u64::from(self.shards.max(1));
        usize::try_from(own).unwrap_or(usize::MAX).max(least)
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> Result<ClusterId, MetaError> {
        if self.cluster.is_empty() {
            return Ok(self.read_cluster_key()?.derive_cluster_id());
        }
        u128::from_str_radix(&self.cluster, 16)
            .ok()
            .filter(|id| *id != 0)
            .map(ClusterId)
            .ok_or_else(|| MetaError::Config("cluster: 32 hexadecimal digits, not zero".into()))
    }

    /// Reads the cluster key from `key_file`.
    pub fn read_cluster_key(&self) -> Result<ClusterKey, MetaError> {
        ebb_rpc::read_key_file(&self.key_file)
            .map_err(|why| MetaError::Key { path: self.key_file.clone(), why })
    }

    /// Checks the ranges of the settings and their consistency, which deserialization doesn't
    /// check.
    pub fn validate(&self) -> Result<(), MetaError> {
        self.cluster_id()?;
        self.bucket.validate().map_err(MetaError::Config)?;
        if let Some(Err(e)) = self.initial_cluster_version.map(ProtocolVersion::check_stored) {
            return Err(MetaError::Config(format!(
                "initial_cluster_version is {}, but this program supports {}",
                e.0,
                VersionRange::OWN
            )));
        }
        if !is_valid_zone_name(&self.zone) {
            let zone = &self.zone;
            return Err(MetaError::Config(format!(
                "zone is {zone:?}, but must be {ZONE_NAME_RULE}"
            )));
        }
        let pg_count_max = PgCount::DEFAULT_POOL_SIZE_MAX;
        if self.pg_count.is_some_and(|count| !(1..=pg_count_max).contains(&count)) {
            return Err(MetaError::Config(format!("pg_count must be 1 to {pg_count_max}")));
        }
        if !(1..=100).contains(&self.outside_lists_per_s) {
            return Err(MetaError::Config("outside_lists_per_s must be 1 to 100".into()));
        }
        if self.shards == 0 || self.shards > SHARDS_MAX {
            return Err(MetaError::Config(format!("shards must be 1 to {SHARDS_MAX}")));
        }
        if self.clients_max > SESSIONS_MAX {
            return Err(MetaError::Config(format!("clients_max must be at most {SESSIONS_MAX}")));
        }
        if self.min_in_sync == 0 || self.min_in_sync > self.replica_count() {
            return Err(MetaError::Config(format!(
                "min_in_sync ({}) must be 1 to replicas ({})",
                self.min_in_sync,
                self.replica_count()
            )));
        }
        let is_numbered = self.node_id != 1 || !self.members.is_empty() || self.join;
        if !self.servers.is_empty() && (is_numbered || self.voters != 0) {
            let why = "servers can't be used together with node_id, members, join or voters";
            return Err(MetaError::Config(why.into()));
        }
        if !self.join
            && !self.members.is_empty()
            && !self.members.contains_key(&self.node_id.to_string())
        {
            return Err(MetaError::Config(format!(
                "members does not name this server, node_id {}",
                self.node_id
            )));
        }
        if let Some(id) = self.members.keys().find(|id| id.parse::<u64>().is_err()) {
            return Err(MetaError::Config(format!("members: '{id}' is not a number")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_clients_follows_memory_shards_and_open_files() {
        let fitted = |clients_max, shards, memory_bytes, open_files| {
            let usual = MetaConfig::new("dir", "", ClusterId(1), "key", BucketConfig::new("b"));
            let mut config = MetaConfig { clients_max, shards, ..usual };
            config.fit_clients_max(memory_bytes, open_files);
            config.clients_max
        };
        // 1 GiB is the default of the Helm chart.
        assert_eq!(fitted(0, 1, 1 << 30, 1 << 20), 4_096);
        assert_eq!(fitted(0, 1, 256 << 20, 1 << 20), 1_024);
        assert_eq!(fitted(0, 4, 2 << 30, 1 << 20), 2_048);
        assert_eq!(fitted(0, 1, 1 << 40, 1 << 20), SESSIONS_MAX);
        assert_eq!(fitted(8_000, 1, 1 << 30, 1 << 20), 8_000);
        assert_eq!(fitted(8, 1, 1 << 30, 1 << 20), 8);
        assert_eq!(fitted(50_000, 2, 1 << 40, 9_280), 4_000);
        assert_eq!(fitted(0, 1, 1 << 40, 896), CLIENTS_MAX_DEFAULT_MIN);
    }

    #[test]
    fn the_limit_of_leases_follows_memory_and_shards() {
        let limit = |leases_max, shards| {
            let usual = MetaConfig::new("dir", "", ClusterId(1), "key", BucketConfig::new("b"));
            MetaConfig { leases_max, shards, ..usual }.leases_per_shard_max() as u64
        };
        let by_memory = ebb_http::metrics::usable_memory_bytes() / (3 << 10);
        assert_eq!([limit(0, 1), limit(0, 2)], [by_memory, by_memory / 2]);
        assert_eq!([limit(100_000, 4), limit(1, 2)], [25_000, 1]);
    }
}
