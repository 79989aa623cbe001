//! The directory of a local cluster.
//!
//! ```text
//! DIR/cluster.toml      the settings of `ebb up`; replaced atomically
//!     key               the cluster key, mode 0600 (I12)
//!     users-ID.json     the newest table of users, against an older one in the bucket (R119)
//!     s3/               the embedded S3 server's buckets, with the users' data
//!     meta/             log and state of the first voter; meta-2/ and so on: of further voters
//!                       (meta/shards/K/: of further metadata shards)
//!     voters.json       the voters' numbers and ports, if there was ever more than one voter
//!     machines.json     remote machines that the operator's script started for data nodes
//!     nodes/node-N/     a data node's device files
//!     run/              pid, ready and lock files; endpoints.json for the commands
//!     log/              one log for each process
//! ```
//! After `ebb down`, only `cluster.toml`, `key` and `s3/` are still needed. If the bucket is on an
//! external S3 server, nothing in the directory is needed.

use crate::error::ControllerError as Error;
use crate::tuning::ClusterTuning;
use crate::voters::{self, LocalVoter, LocalVoters};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{ClusterId, StorageMedium};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The settings of `ebb up`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterConfig {
    /// The cluster's id.
    pub cluster: ClusterIdHex,
    /// The bucket and key prefix, as an `s3://` URL. Without `--bucket`, it is `s3://ebb` on the
    /// embedded S3 server.
    pub bucket: String,
    /// The URL of an external S3 server. If `None`, the bucket from `--bucket` is on AWS.
    pub endpoint: Option<String>,
    /// How the servers find the bucket, and who pays for their requests.
    #[serde(default, skip_serializing_if = "BucketAccess::is_default")]
    pub access: BucketAccess,
    /// The cluster uses the embedded S3 server.
    pub embedded_s3: bool,
    /// The access key for the embedded S3 server, which the cluster runs when it has no external
    /// bucket.
    pub embedded_access_key: String,
    /// The secret key for the embedded S3 server, which the cluster runs when it has no external
    /// bucket.
    pub embedded_secret_key: String,
    /// Number of data nodes that a new cluster starts with.
    pub nodes: u32,
    /// Whether autoscaling is on: after the start, the load decides the number of data nodes
    /// (docs/run/SIZING.md).
    #[serde(default)]
    pub automatic: bool,
    /// Device space of each data node, in bytes.
    pub node_capacity_bytes: u64,
    /// Address on which the servers listen.
    pub host: String,
    /// Port of the first metadata server; 0 until it is known.
    pub meta_port: u16,
    /// Port of the embedded S3 server; 0 until it is known.
    pub s3_port: u16,
    /// The port that the S3 gateway has chosen; 0 until it is known. Used if the address in
    /// `tuning.gateway` has no port.
    #[serde(default)]
    pub gateway_port: u16,
    /// The port on which the controller serves metrics. Used if the address in `tuning.metrics` has
    /// no port.
    #[serde(default)]
    pub metrics_port: u16,
    /// The port that was chosen for the web page; 0 until it is known. Used if the address in
    /// `tuning.page` has no port.
    #[serde(default)]
    pub page_port: u16,
    /// Number of copies of dirty data, each on another data node.
    #[serde(default = "default_replica_count")]
    pub replicas: u8,
    /// The next start may take the bucket over from another cluster that didn't release it.
    #[serde(default)]
    pub steal_bucket: bool,
    /// The next start may take users from the bucket that this cluster's key hasn't signed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_users: bool,
    /// The cluster writes nothing to the bucket.
    #[serde(default)]
    pub read_only: bool,
    /// The cluster shows the bucket as it was at this time, in ms since 1970. Needs `read_only`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_unix_ms: Option<i64>,
    /// The encryption and storage class of objects that the cluster uploads.
    #[serde(default)]
    pub new_objects: S3UploadSettings,
    /// The owner and permissions that files get if their S3 objects don't record any, because
    /// another program wrote the objects.
    #[serde(default)]
    pub foreign_objects: ForeignObjectDefaultAttrs,
    /// The tuning settings, such as flush delays and buffer sizes, from the TOML file given to `ebb
    /// up --config`.
    #[serde(flatten)]
    pub tuning: ClusterTuning,
    /// The voters, read from `voters.json`; empty: one voter, at `meta_port`.
    #[serde(skip)]
    pub voters: Vec<LocalVoter>,
}

/// How the servers find a bucket on S3. A field that is `None` means that of their environment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BucketAccess {
    /// The region to try first.
    pub region: Option<String>,
    /// The name of the AWS profile.
    pub profile: Option<String>,
    /// The user has agreed to pay for the requests to a bucket with Requester Pays.
    pub requester_pays: bool,
}

impl BucketAccess {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The encryption and storage class of objects that the cluster uploads. A field that is `None`
/// means the bucket's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct S3UploadSettings {
    /// The kind of server-side encryption, by S3's name for it.
    pub sse: Option<String>,
    /// The id of the KMS key for server-side encryption.
    pub sse_kms_key_id: Option<String>,
    /// The storage class, by S3's name.
    pub storage_class: Option<String>,
}

/// The owner and permissions that files get if their S3 objects don't record any, because another
/// program wrote the objects. A field that is `None` means the servers' default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignObjectDefaultAttrs {
    /// The owner's user id for files and directories whose S3 objects record no owner.
    pub uid: u32,
    /// The group id for files and directories whose S3 objects record no group.
    pub gid: u32,
    /// The permission bits for files whose S3 objects record no mode.
    pub file_mode: Option<u32>,
    /// The permission bits for directories that have no mode recorded in S3.
    pub dir_mode: Option<u32>,
}

impl ClusterConfig {
    /// Returns the metadata servers (Raft voters) on this host. A port of 0 is not known yet.
    pub fn voters(&self) -> Vec<LocalVoter> {
        if self.voters.is_empty() {
            return vec![LocalVoter { id: 1, port: self.meta_port, join: false }];
        }
        self.voters.clone()
    }

    /// Where the controller serves the metrics of the whole cluster.
    pub fn metrics_address(&self) -> Option<std::net::SocketAddr> {
        let mut address = crate::tuning::parse_socket_address(&self.tuning.metrics, 0)?;
        if address.port() == 0 {
            address.set_port(self.metrics_port);
        }
        Some(address)
    }

    /// Returns `host:port` for a server of this cluster. An IPv6 address gets brackets.
    pub fn address_with_port(&self, port: u16) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{port}", self.host),
            false => format!("{}:{port}", self.host),
        }
    }

    /// host:port of each voter whose port is known.
    pub fn meta_addresses(&self) -> Vec<String> {
        let known = self.voters().into_iter().filter(|v| v.port != 0);
        known.map(|v| self.address_with_port(v.port)).collect()
    }
}

fn default_replica_count() -> u8 {
    1
}

/// A cluster id as hexadecimal text, because TOML has no 128-bit integers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterIdHex(pub ClusterId);

impl Serialize for ClusterIdHex {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str(&self.0.to_string())
    }
}
impl<'de> Deserialize<'de> for ClusterIdHex {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let text = String::deserialize(d)?;
        let id = u128::from_str_radix(&text, 16).map_err(serde::de::Error::custom)?;
        Ok(Self(ClusterId(id)))
    }
}

/// The addresses of a running cluster's servers. The controller writes them to
/// `run/endpoints.json`, where `ebb` commands read them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEndpoints {
    /// Metadata servers, host:port.
    pub meta: Vec<String>,
    /// The embedded S3 server's URL.
    pub s3: Option<String>,
    /// Process id of the controller.
    pub controller_pid: i32,
}

/// Returns the prefix of the names of data nodes on this medium. A node's process and directory are
/// named by this prefix and a number.
pub(crate) const fn node_name_prefix(medium: StorageMedium) -> &'static str {
    match medium {
        StorageMedium::Device => "node-",
        StorageMedium::Memory => "memory-",
    }
}

/// Tells from a data node's name whether the node keeps its data on a storage device (`node-N`) or
/// in RAM (`memory-N`). Returns `None` if the name is not that of a data node.
pub fn medium_of_node_name(name: &str) -> Option<StorageMedium> {
    [StorageMedium::Device, StorageMedium::Memory]
        .into_iter()
        .find(|m| name.starts_with(node_name_prefix(*m)))
}

/// Paths inside the cluster's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterDir {
    dir: PathBuf,
}

impl ClusterDir {
    /// Wraps the path of a cluster's directory. The directory need not exist.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }
    /// The cluster's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
    /// Returns the path of `cluster.toml`, which has the settings of `ebb up`.
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("cluster.toml")
    }
    /// File of the cluster key.
    pub fn cluster_key_path(&self) -> PathBuf {
        self.dir.join("key")
    }
    /// The directory with the files that `ebb bucket add --credentials` names.
    pub fn credentials_dir(&self) -> PathBuf {
        self.dir.join("credentials")
    }
    /// Directory of the embedded S3 server.
    pub fn embedded_s3_dir(&self) -> PathBuf {
        self.dir.join("s3")
    }
    /// Directory of a voter.
    pub fn voter_dir(&self, id: u64) -> PathBuf {
        self.dir.join(voters::process_name(id))
    }
    /// Returns the path of `voters.json`, which lists the metadata servers on this host.
    pub fn voters_file_path(&self) -> PathBuf {
        self.dir.join("voters.json")
    }
    /// Returns the path of `machines.json`, which lists the remote machines that were started for
    /// data nodes.
    pub fn machines_file_path(&self) -> PathBuf {
        self.dir.join("machines.json")
    }
    /// Directory of all data nodes.
    pub fn data_nodes_dir(&self) -> PathBuf {
        self.dir.join("nodes")
    }
    /// Directory of one data node.
    pub fn data_node_dir(&self, name: &str) -> PathBuf {
        self.data_nodes_dir().join(name)
    }
    /// Returns the path of a file in `run/`, such as a pid file or a lock file.
    pub fn path_in_run_dir(&self, file: &str) -> PathBuf {
        self.dir.join("run").join(file)
    }
    /// Log file of a process.
    pub fn log_path(&self, name: &str) -> PathBuf {
        self.dir.join("log").join(format!("{name}.log"))
    }
    /// Whether any voter's directory has metadata in it. `ebb down` empties them all.
    pub fn has_metadata(&self) -> bool {
        let voters = LocalVoters::load(self).ok().flatten();
        let ids = voters.map_or(vec![1], |all| all.voters.iter().map(|v| v.id).collect());
        let has =
            |id| std::fs::read_dir(self.voter_dir(id)).is_ok_and(|mut all| all.next().is_some());
        ids.into_iter().any(has)
    }

    /// Returns the path of `run/endpoints.json`, which has the addresses of the running servers.
    pub fn endpoints_file_path(&self) -> PathBuf {
        self.path_in_run_dir("endpoints.json")
    }

    /// Whether the directory has a cluster.
    pub fn has_cluster_config(&self) -> bool {
        self.config_path().exists()
    }

    /// Sets up the directory of a new cluster: creates the subdirectories, creates the cluster key
    /// unless there is one, and saves `config`. Refuses a directory that contains unrelated files.
    /// An existing `s3/` is kept, so a cluster can be recreated from the embedded S3 server's data
    /// alone.
    pub fn create_with_config(&self, config: &ClusterConfig) -> Result<(), Error> {
        if let Ok(entries) = std::fs::read_dir(&self.dir) {
            let known = [
                "s3",
                "key",
                "meta",
                "nodes",
                "run",
                "log",
                "lost+found",
                "voters.json",
                "machines.json",
            ];
            for entry in entries {
                let entry = entry.map_err(Error::wrap_io_error("read", &self.dir))?;
                let name = entry.file_name();
                let voter = name.to_str().is_some_and(|n| n.starts_with("meta-"));
                if !voter && !known.iter().any(|k| name == *k) {
                    return Err(Error::NotACluster(self.dir.clone()));
                }
            }
        }
        let mut builder = std::fs::DirBuilder::new();
        builder.recursive(true).mode(0o700);
        for dir in [
            self.dir.clone(),
            self.voter_dir(1),
            self.data_nodes_dir(),
            self.dir.join("run"),
            self.dir.join("log"),
        ] {
            builder.create(&dir).map_err(Error::wrap_io_error("create", &dir))?;
        }
        if !self.cluster_key_path().exists() {
            let mut key = [0u8; 32];
            getrandom::fill(&mut key).map_err(|e| {
                Error::wrap_io_error("make", self.cluster_key_path())(std::io::Error::other(
                    e.to_string(),
                ))
            })?;
            write_atomically(
                &self.cluster_key_path(),
                format!("{}\n", ClusterKey::new(key).to_hex()).as_bytes(),
            )?;
        }
        self.save_config(config)
    }

    /// Replaces `cluster.toml`.
    pub fn save_config(&self, config: &ClusterConfig) -> Result<(), Error> {
        let text = toml::to_string_pretty(config)
            .map_err(|e| Error::BadConfig { path: self.config_path(), reason: e.to_string() })?;
        write_atomically(&self.config_path(), text.as_bytes())
    }

    /// Reads `cluster.toml` and `voters.json`.
    pub fn load_config(&self) -> Result<ClusterConfig, Error> {
        let path = self.config_path();
        let text =
            ebb_values::read_small_file(&path).map_err(Error::wrap_io_error("read", &path))?;
        let config: ClusterConfig =
            toml::from_str(&text).map_err(|e| Error::BadConfig { path, reason: e.to_string() })?;
        let voters = LocalVoters::load(self)?.map(|v| v.voters).unwrap_or_default();
        Ok(ClusterConfig { voters, ..config })
    }

    /// Reads the cluster key.
    pub fn load_cluster_key(&self) -> Result<ClusterKey, Error> {
        let path = self.cluster_key_path();
        let text =
            ebb_values::read_small_file(&path).map_err(Error::wrap_io_error("read", &path))?;
        ClusterKey::from_hex(&text).map_err(|e| Error::BadConfig { path, reason: e.to_string() })
    }

    /// Reads `run/endpoints.json`.
    pub fn load_endpoints(&self) -> Result<ClusterEndpoints, Error> {
        let path = self.endpoints_file_path();
        let text = std::fs::read_to_string(&path).map_err(Error::wrap_io_error("read", &path))?;
        serde_json::from_str(&text).map_err(|e| Error::BadConfig { path, reason: e.to_string() })
    }
}

/// Reads one of the cluster's JSON files. Returns `None` if the file doesn't exist.
pub(crate) fn read_json_if_exists<T: DeserializeOwned>(path: PathBuf) -> Result<Option<T>, Error> {
    match std::fs::read(&path) {
        Ok(json) => serde_json::from_slice(&json)
            .map(Some)
            .map_err(|e| Error::BadConfig { path, reason: e.to_string() }),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Error::wrap_io_error("read", path)(e)),
    }
}

/// Replaces a file atomically and durably: after a crash it has either the old or the new content.
/// The file gets mode 0600.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    let parent = path.parent().unwrap_or(Path::new("."));
    let tmp = path.with_extension(format!("tmp{}", std::process::id()));
    let write = || -> std::io::Result<()> {
        let mut file = std::fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&tmp)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(&tmp, path)?;
        std::fs::File::open(parent)?.sync_all()
    };
    write()
        .inspect_err(|_| drop(std::fs::remove_file(&tmp)))
        .map_err(Error::wrap_io_error("write", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> ClusterConfig {
        ClusterConfig {
            cluster: ClusterIdHex(ClusterId(0xfeed)),
            bucket: "s3://ebb".into(),
            endpoint: None,
            access: BucketAccess { profile: Some("work".into()), ..BucketAccess::default() },
            embedded_s3: true,
            embedded_access_key: "a".into(),
            embedded_secret_key: "s".into(),
            nodes: 2,
            automatic: true,
            node_capacity_bytes: 1 << 31,
            host: "127.0.0.1".into(),
            meta_port: 0,
            s3_port: 0,
            gateway_port: 0,
            metrics_port: 0,
            page_port: 0,
            replicas: 1,
            steal_bucket: false,
            trust_users: false,
            read_only: false,
            at_unix_ms: None,
            new_objects: S3UploadSettings {
                sse: Some("AES256".into()),
                ..S3UploadSettings::default()
            },
            foreign_objects: ForeignObjectDefaultAttrs {
                uid: 1_000,
                ..ForeignObjectDefaultAttrs::default()
            },
            tuning: ClusterTuning::default(),
            voters: vec![],
        }
    }

    #[test]
    fn a_directory_of_something_else_is_refused_and_untouched() {
        let dir = tempfile::tempdir().expect("tempdir");
        std::fs::write(dir.path().join("thesis.tex"), "precious").expect("write");
        let layout = ClusterDir::new(dir.path());
        assert!(matches!(layout.create_with_config(&config()), Err(Error::NotACluster(_))));
        assert_eq!(std::fs::read_dir(dir.path()).expect("dir").count(), 1);
    }

    #[test]
    fn a_created_layout_loads_again() {
        let dir = tempfile::tempdir().expect("tempdir");
        let layout = ClusterDir::new(dir.path().join("deep/er"));
        layout.create_with_config(&config()).expect("creates");
        assert_eq!(layout.load_config().expect("loads"), config());
        // Files of earlier versions have keys that are not used any more.
        let text = std::fs::read_to_string(layout.config_path()).expect("there");
        std::fs::write(layout.config_path(), format!("spin_us = 0\n{text}")).expect("written");
        assert_eq!(layout.load_config().expect("loads"), config());
        let key = layout.load_cluster_key().expect("key").to_hex();
        layout
            .create_with_config(&config())
            .expect_err("cluster.toml is not an unknown file of a new cluster");
        std::fs::remove_file(layout.config_path()).expect("wiped");
        layout.create_with_config(&config()).expect("takes the rest over");
        assert_eq!(layout.load_cluster_key().expect("key").to_hex(), key, "the key stays");
    }
}
