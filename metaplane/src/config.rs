//! The configuration of a metadata server. Plain data (TOML); the only I/O is reading the key file.

use crate::error::MetaError;
use crate::seats::founders;
use ebb_bucket::BucketConfig;
use ebb_dataplane_protocol::ClusterId;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_metaplane_protocol::shards::SHARDS_MAX;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use ebb_voter::VoterConfig;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// Decides the next admin calls for the data nodes. A pure function of the cluster's status.
pub type Planner = fn(&ClusterStatus) -> Vec<AdminCall>;

/// The least memory limit for each metadata shard of a server. A quarter is for the cache.
const SHARD_BYTES_MIN: u64 = 256 << 20;

/// The configuration of one metadata server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaConfig {
    /// The directory of the log, the state and the snapshots.
    pub dir: PathBuf,
    /// host:port to listen on; port 0 takes a free one.
    pub listen: String,
    /// host:port at which others reach this server. Default: the address it listens on.
    #[serde(default)]
    pub advertise: Option<String>,
    /// This voter's id.
    #[serde(default = "one")]
    pub node_id: u64,
    /// The voters that found the Raft group, id to host:port. Empty: only this server. Only a new
    /// group uses this setting: afterwards its membership is in its log.
    #[serde(default)]
    pub members: BTreeMap<String, String>,
    /// This voter joins an existing group (`ebb meta add`) and founds none.
    #[serde(default)]
    pub join: bool,
    /// In place of `node_id`, `members` and `join`: host:port of all metadata servers, in the same
    /// order everywhere. A server with an empty directory then replaces the voter at its address.
    #[serde(default)]
    pub servers: Vec<String>,
    /// The cluster's id, 32 hexadecimal digits. Empty: the id that belongs to the key.
    #[serde(default)]
    pub cluster: String,
    /// The file with the cluster key.
    pub key_file: PathBuf,
    /// Metadata shards, each a Raft group of its own. Fixed when the cluster is formatted.
    #[serde(default = "one_shard")]
    pub shards: u8,
    /// Voters of each metadata shard, if there are several shards: these are spread evenly over the
    /// members. 0: all members vote in all shards. Must be the same on every server.
    #[serde(default)]
    pub voters: u8,
    /// The metadata shard that this copy of the configuration is for.
    #[serde(skip)]
    pub shard: u8,
    /// Placement groups. Fixed when the cluster is formatted.
    #[serde(default = "pg_count_default")]
    pub pg_count: u16,
    /// Members of each placement group. Each has a copy of the dirty data, on a node of its own.
    #[serde(default = "one_copy")]
    pub replicas: u8,
    /// With fewer in-sync members than this, a group refuses writes.
    #[serde(default = "one_copy")]
    pub min_in_sync: u8,
    /// Data nodes of a new cluster that runs without a controller: the leader itself then adds and
    /// removes nodes that register. 0: a controller does that (`ebb up`).
    #[serde(default)]
    pub nodes: u32,
    /// The planner that the leader uses for that.
    #[serde(skip)]
    pub planner: Option<Planner>,
    /// Take ownership of a bucket even if its last cluster was not shut down.
    #[serde(default)]
    pub steal_bucket: bool,
    /// Use the size and time of S3's listing, and send no HEAD for attributes. A directory can
    /// override this (R108).
    #[serde(default)]
    pub listing_is_enough: bool,
    /// The address for `/metrics`, `/livez` and `/readyz`. Default: none.
    #[serde(default)]
    pub metrics: Option<std::net::SocketAddr>,
    /// A file that is written when the server serves: its address and process id, as JSON.
    #[serde(default)]
    pub ready_file: Option<PathBuf>,
    /// How long the server waits at its start for an S3 that is unavailable, in seconds.
    #[serde(default = "s3_timeout_default")]
    pub s3_start_timeout_s: u64,
    /// Bytes of the state store's cache.
    #[serde(default = "cache_default")]
    pub cache_bytes: usize,
    /// Least bytes of log between two snapshots. If the last snapshot is larger, its size is the
    /// limit.
    #[serde(default = "snapshot_default")]
    pub snapshot_log_bytes: u64,
    /// Durations.
    #[serde(default)]
    pub timings: Timings,
    /// The bucket.
    pub bucket: BucketConfig,
}

/// Durations, all in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Timings {
    /// A dirty inode is flushed after this time.
    pub flush_after_ms: u64,
    /// A file that is still open for writing, or keeps changing, is flushed after this time at the
    /// latest.
    pub flush_after_max_ms: u64,
    /// Greatest age of the last comparison with the bucket, for metadata in use. Mounts add 1 s.
    pub outside_ms: u64,
    /// Time between two usage scans of the data nodes, for the bill.
    pub usage_scan_ms: u64,
    /// A data node's lease, counted from when it sent the heartbeat.
    pub lease_ms: u64,
    /// Pause of the leader's loops when nothing wakes them.
    pub tick_ms: u64,
    /// If an S3 request got no reply, its key is checked again after this time.
    pub resolve_after_ms: u64,
    /// How long S3 accepts a signed request (Signature Version 4: 15 minutes). A request whose
    /// reply was lost may be applied until then.
    pub request_valid_ms: u64,
    /// Pause before each step of a rename between metadata shards. 0, except in tests that stop a
    /// server at each step.
    pub rename_rest_ms: u64,
}

impl Default for Timings {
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
            rename_rest_ms: 0,
        }
    }
}

impl Timings {
    /// The pause of the leader's loops.
    pub fn tick(&self) -> Duration {
        Duration::from_millis(self.tick_ms.max(10))
    }
}

fn one() -> u64 {
    1
}
fn one_copy() -> u8 {
    1
}
fn one_shard() -> u8 {
    1
}
fn pg_count_default() -> u16 {
    64
}
fn s3_timeout_default() -> u64 {
    60
}
fn cache_default() -> usize {
    256 << 20
}
fn snapshot_default() -> u64 {
    64 << 20
}

impl MetaConfig {
    /// A configuration with defaults for everything else.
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
            node_id: one(),
            members: BTreeMap::new(),
            join: false,
            servers: Vec::new(),
            cluster: cluster.to_string(),
            key_file: key_file.into(),
            shards: one_shard(),
            voters: 0,
            shard: 0,
            pg_count: pg_count_default(),
            replicas: one_copy(),
            min_in_sync: one_copy(),
            nodes: 0,
            planner: None,
            steal_bucket: false,
            listing_is_enough: false,
            metrics: None,
            ready_file: None,
            s3_start_timeout_s: s3_timeout_default(),
            cache_bytes: cache_default(),
            snapshot_log_bytes: snapshot_default(),
            timings: Timings::default(),
            bucket,
        }
    }

    /// The voter's part of the configuration.
    pub(crate) fn voter(&self) -> VoterConfig {
        VoterConfig {
            dir: self.dir.clone(),
            node_id: self.node_id,
            members: self.members.clone(),
            join: self.join,
            cluster: self.cluster.clone(),
            cache_bytes: self.cache_bytes,
            snapshot_log_bytes: self.snapshot_log_bytes,
        }
    }

    /// The configuration of one metadata shard's voter. The other shards' directories are inside
    /// that of the first one.
    pub(crate) fn of_shard(&self, shard: u8) -> Self {
        let dir = match shard {
            0 => self.dir.clone(),
            _ => self.dir.join("shards").join(shard.to_string()),
        };
        let mut own = Self { dir, shard, ..self.clone() };
        if self.voters != 0 && !self.join {
            let number = |id: &String| id.parse::<u64>().unwrap_or_default();
            let servers = self.members.keys().map(number).chain([self.node_id]).collect();
            let founders = &founders(&servers, self.shards, self.voters.into())[usize::from(shard)];
            if founders.contains(&self.node_id) {
                own.members.retain(|id, _| founders.contains(&number(id)));
            } else {
                // Other servers found this shard. This one may join it later.
                own.join = true;
            }
        }
        own
    }

    /// Shrinks the caches so that the server fits into `limit` bytes of memory.
    pub fn fit(&mut self, limit: u64) -> Result<(), MetaError> {
        let shards = u64::from(self.shards.max(1));
        if limit < shards * SHARD_BYTES_MIN {
            return Err(MetaError::Config(format!(
                "the memory limit is {} MiB, and this metadata server needs {} MiB at least: raise \
                 the limit of its container or unit",
                limit >> 20,
                (shards * SHARD_BYTES_MIN) >> 20
            )));
        }
        let most = usize::try_from(limit / shards / 4).unwrap_or(usize::MAX);
        if self.cache_bytes > most {
            tracing::warn!(limit, cache_bytes = most, "the memory limit lowers the cache");
            self.cache_bytes = most;
        }
        Ok(())
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> Result<ClusterId, MetaError> {
        if self.cluster.is_empty() {
            return Ok(self.key()?.cluster());
        }
        u128::from_str_radix(&self.cluster, 16)
            .ok()
            .filter(|id| *id != 0)
            .map(ClusterId)
            .ok_or_else(|| MetaError::Config("cluster: 32 hexadecimal digits, not zero".into()))
    }

    /// The cluster key from its file.
    pub fn key(&self) -> Result<ClusterKey, MetaError> {
        let failed = |why: String| MetaError::Key { path: self.key_file.clone(), why };
        let text = std::fs::read_to_string(&self.key_file).map_err(|e| failed(e.to_string()))?;
        ClusterKey::from_hex(&text).map_err(|e| failed(e.to_string()))
    }

    /// Checks rules that serde can't check.
    pub fn validate(&self) -> Result<(), MetaError> {
        self.cluster_id()?;
        self.bucket.validate().map_err(MetaError::Config)?;
        if self.pg_count == 0 || self.pg_count > 4096 {
            return Err(MetaError::Config("pg_count must be 1 to 4096".into()));
        }
        if self.shards == 0 || self.shards > SHARDS_MAX {
            return Err(MetaError::Config(format!("shards must be 1 to {SHARDS_MAX}")));
        }
        if self.replicas == 0 || self.min_in_sync == 0 || self.min_in_sync > self.replicas {
            return Err(MetaError::Config(format!(
                "min_in_sync ({}) must be 1 to replicas ({})",
                self.min_in_sync, self.replicas
            )));
        }
        let is_numbered = self.node_id != 1 || !self.members.is_empty() || self.join;
        if !self.servers.is_empty() && (is_numbered || self.shards > 1) {
            let why = "servers can't be used together with node_id, members, join or shards";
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
