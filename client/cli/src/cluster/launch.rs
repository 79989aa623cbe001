//! Starts the servers of a local cluster: writes their configuration files and command lines.

use ebb_cli::exit::CliError;
use ebb_controller::layout::{
    BucketAccess, ClusterConfig, ClusterDir, ForeignObjectDefaultAttrs, S3UploadSettings,
    medium_of_node_name, write_atomically,
};
use ebb_controller::local::NodeRegistration;
use ebb_controller::process::CommandSpec;
use ebb_controller::{ControllerError, ServerLauncher, ServerRole};
use ebb_dataplane_protocol::StorageMedium;
use ebb_gateway::GatewayConfig;
use ebb_values::setting;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;

/// Seconds for which a starting metadata server waits for S3 to answer. After that, `ebb up`
/// reports the error.
pub(super) const S3_START_TIMEOUT_S: u64 = 15;

/// Configuration of `ebb serve s3`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct S3Config {
    /// The server writes this file when it serves: `{"address": "host:port"}`.
    #[serde(default, deserialize_with = "setting::path")]
    pub ready_file: Option<PathBuf>,
    /// The address for `/metrics`, `/livez` and `/readyz`. Default: none.
    #[serde(default)]
    pub metrics: Option<SocketAddr>,
    /// The embedded S3 server's configuration.
    pub server: ebb_local_s3::ServerConfig,
}

/// Starts the servers of a local cluster as new processes of the running `ebb` executable, even if
/// the executable's file has been moved or replaced.
pub(crate) struct LocalServerLauncher;

/// Builds the bucket's section of a server's configuration from the cluster's configuration.
pub(crate) fn bucket_config(config: &ClusterConfig) -> Result<ebb_bucket::BucketConfig, String> {
    let defaults = ebb_bucket::BucketConfig::from_url(&config.bucket)
        .ok_or_else(|| format!("{:?} is not {}", config.bucket, ebb_bucket::BUCKET_URL_FORMS))?;
    let S3UploadSettings { sse, sse_kms_key_id, storage_class } = config.new_objects.clone();
    let ForeignObjectDefaultAttrs { uid, gid, file_mode, dir_mode } = config.foreign_objects;
    let BucketAccess { region, profile, requester_pays } = config.access.clone();
    let bucket = ebb_bucket::BucketConfig {
        region,
        profile,
        requester_pays,
        read_only: config.read_only,
        at_unix_ms: config.at_unix_ms,
        sse,
        sse_kms_key_id,
        storage_class,
        uid,
        gid,
        file_mode: file_mode.unwrap_or(defaults.file_mode),
        dir_mode: dir_mode.unwrap_or(defaults.dir_mode),
        ..defaults
    };
    let bucket = match (&config.endpoint, config.embedded_s3) {
        (_, true) => bucket
            .with_endpoint(format!("http://{}", config.address_with_port(config.s3_port)))
            .with_credentials(&config.embedded_access_key, &config.embedded_secret_key),
        (Some(endpoint), false) => bucket.with_endpoint(endpoint),
        (None, false) => bucket,
    };
    bucket.validate()?;
    Ok(bucket)
}

impl ServerLauncher for LocalServerLauncher {
    fn prepare_start_command(
        &self,
        role: &ServerRole,
        cluster_dir: &ClusterDir,
        config: &ClusterConfig,
    ) -> Result<CommandSpec, ControllerError> {
        let file = cluster_dir.path_in_run_dir(&format!("{}.toml", role.process_name()));
        let bad = |reason: String| ControllerError::BadConfig { path: file.clone(), reason };
        let ready = cluster_dir.path_in_run_dir(&format!("{}.ready", role.process_name()));
        let (subcommand, text) = match role {
            ServerRole::S3 => ("s3", s3_config_toml(cluster_dir, config, ready)),
            ServerRole::Meta(id) => ("meta", meta_config_toml(*id, cluster_dir, config, ready)),
            ServerRole::Data(name) => {
                ("data", data_node_config_toml(name, cluster_dir, config, ready))
            }
            ServerRole::Gateway => ("gateway", gateway_config_toml(cluster_dir, config, ready)),
        };
        write_atomically(&file, text.map_err(bad)?.as_bytes())?;
        let credentials_dir = cluster_dir.credentials_dir().to_string_lossy().into_owned();
        Ok(CommandSpec {
            program: ebb_controller::program::OWN_EXECUTABLE_PATH.into(),
            args: vec!["serve".into(), subcommand.into(), "--config".into(), file.into()],
            env: vec![(ebb_bucket::CREDENTIALS_DIR_VARIABLE.into(), credentials_dir)],
        })
    }
}

/// The address for a server's metrics. The system chooses the port, and the server's ready file
/// names it.
fn ephemeral_metrics_address(config: &ClusterConfig) -> Option<SocketAddr> {
    Some(SocketAddr::new(config.metrics_address()?.ip(), 0))
}

fn s3_config_toml(
    cluster_dir: &ClusterDir,
    config: &ClusterConfig,
    ready: PathBuf,
) -> Result<String, String> {
    let listen = config.address_with_port(config.s3_port);
    let name = ebb_bucket::BucketConfig::from_url(&config.bucket).map(|b| b.bucket);
    let server = ebb_local_s3::ServerConfig {
        dir: cluster_dir.embedded_s3_dir(),
        listen: listen.parse().map_err(|e| format!("--address {}: {e}", config.host))?,
        access_key: config.embedded_access_key.clone(),
        secret_key: config.embedded_secret_key.clone(),
        buckets: name.into_iter().collect(),
    };
    toml::to_string(&S3Config {
        ready_file: Some(ready),
        metrics: ephemeral_metrics_address(config),
        server,
    })
    .map_err(|e| e.to_string())
}

/// Seconds for which a replaced gateway goes on with its multipart uploads, beside its successor.
const GATEWAY_HAND_OVER_S: u64 = 3_600;

fn gateway_config_toml(
    cluster_dir: &ClusterDir,
    config: &ClusterConfig,
    ready: PathBuf,
) -> Result<String, String> {
    let listen = config.tuning.gateway_address(config.gateway_port);
    let listen = listen.ok_or_else(|| format!("gateway = {:?}", config.tuning.gateway))?;
    let defaults = GatewayConfig::new(
        listen,
        config.meta_addresses(),
        cluster_dir.cluster_key_path(),
        config.bucket.clone(),
    );
    let page = config.tuning.web_page_address(config.page_port);
    let (page_hosts, ready_file) = (config.tuning.page_hosts.clone(), Some(ready));
    toml::to_string(&GatewayConfig {
        page,
        page_hosts,
        ready_file,
        hand_over_s: GATEWAY_HAND_OVER_S,
        metrics: ephemeral_metrics_address(config),
        ..defaults
    })
    .map_err(|e| e.to_string())
}

/// Upper bound, in milliseconds, on how late the embedded S3 server may still execute a request
/// that got no reply. That server changes nothing for a client that has closed its connection.
const EMBEDDED_S3_REQUEST_DELAY_MS_MAX: u64 = 15_000;

fn meta_config_toml(
    id: u64,
    cluster_dir: &ClusterDir,
    config: &ClusterConfig,
    ready: PathBuf,
) -> Result<String, String> {
    let voters = config.voters();
    let voter =
        voters.iter().find(|v| v.id == id).ok_or_else(|| format!("there is no voter {id}"))?;
    let mut meta = ebb_metaplane::MetaConfig::new(
        cluster_dir.voter_dir(id),
        config.address_with_port(voter.port),
        config.cluster.0,
        cluster_dir.cluster_key_path(),
        bucket_config(config)?,
    );
    meta.node_id = id;
    meta.join = voter.join;
    meta.zone.clone_from(&config.tuning.zone);
    if voters.len() > 1 {
        let address = |port| config.address_with_port(port);
        meta.members = voters.iter().map(|v| (v.id.to_string(), address(v.port))).collect();
    }
    meta.metrics = ephemeral_metrics_address(config);
    meta.ready_file = Some(ready);
    meta.s3_start_timeout_s = S3_START_TIMEOUT_S;
    meta.steal_bucket = config.steal_bucket;
    meta.trust_users = config.trust_users;
    if config.read_only {
        let saved = super::read_only::SavedUpgradeState::load(cluster_dir);
        meta.initial_cluster_version = Some(saved.cluster_version);
        meta.initial_upgrade_hold = saved.is_held;
    }
    meta.pg_count = Some(config.tuning.pg_count);
    meta.shards = config.tuning.meta_shards;
    meta.voters = config.tuning.meta_voters;
    meta.prefetch_factor = config.tuning.prefetch_factor;
    meta.listing_is_enough = config.tuning.listing_is_enough;
    meta.inodes_max = config.tuning.inodes_max;
    meta.timings.usage_scan_ms = config.tuning.usage_scan_ms;
    meta.timings.outside_ms = config.tuning.outside_ms;
    meta.outside_lists_per_s = config.tuning.outside_lists_per_s;
    meta.clients_max = config.tuning.clients_max;
    meta.leases_max = config.tuning.leases_max;
    meta.replicas = config.replicas;
    meta.min_in_sync = config.tuning.min_in_sync;
    meta.timings.flush_after_ms = config.tuning.flush_after_ms;
    meta.timings.flush_after_max_ms = config.tuning.flush_after_max_ms;
    if config.embedded_s3 {
        // Shorten the time for which an unanswered S3 request is assumed to be still able to take
        // effect. No proxy or network delays requests to the embedded S3 server, so that server
        // executes a request soon after the connection broke, or never.
        meta.timings.request_valid_ms = EMBEDDED_S3_REQUEST_DELAY_MS_MAX;
    }
    toml::to_string(&meta).map_err(|e| e.to_string())
}

fn data_node_config_toml(
    name: &str,
    cluster_dir: &ClusterDir,
    config: &ClusterConfig,
    ready: PathBuf,
) -> Result<String, String> {
    let memory = medium_of_node_name(name) == Some(StorageMedium::Memory);
    let node = ebb_dataplane::NodeConfig {
        dir: cluster_dir.data_node_dir(name),
        devices: Vec::new(),
        memory,
        listen: config.host.clone(),
        advertise: None,
        // The node keeps its earlier ports, so that clients find it again.
        ports: NodeRegistration::load(cluster_dir, name).map(|r| r.ports).unwrap_or_default(),
        cores: if memory {
            config.tuning.memory_node_core_count()
        } else {
            config.tuning.node_core_count()
        },
        cpus: vec![],
        io: config.tuning.io,
        connections_max: config.tuning.connections_max,
        capacity_bytes: if memory {
            config.tuning.memory_bytes
        } else {
            config.node_capacity_bytes
        },
        disk_percent_max: None,
        arena_bytes: config.tuning.arena_bytes,
        index_bytes: config.tuning.index_bytes,
        dram_bytes: config.tuning.dram_bytes,
        cluster: config.cluster.0.to_string(),
        key_file: cluster_dir.cluster_key_path(),
        meta: config.meta_addresses(),
        extra_upload_bytes: ebb_dataplane::config::EXTRA_UPLOAD_BYTES_DEFAULT,
        scrub_bytes_per_s: ebb_dataplane::config::SCRUB_BYTES_PER_S,
        scrub_rest_s: ebb_dataplane::config::SCRUB_PAUSE_BETWEEN_PASSES_S,
        encrypt: true,
        name: Some(name.to_owned()),
        zone: config.tuning.zone.clone(),
        // A stopping data node needs no time to pass its placement groups to other nodes: the
        // controller stops a node only after draining it, or together with all other nodes.
        hand_over_s: 0,
        metrics: ephemeral_metrics_address(config),
        ready_file: Some(ready),
    };
    toml::to_string(&node).map_err(|e| e.to_string())
}

/// If `result` is an error, writes it to a `.failed` file beside the server's ready file (`ready`),
/// where `ebb up` looks for it. Returns `result` unchanged.
pub(crate) fn write_start_error_file_if_failed(
    ready: Option<PathBuf>,
    result: Result<(), CliError>,
) -> Result<(), CliError> {
    if let (Some(ready), Err(e)) = (ready, &result) {
        // Write the file atomically, because `ebb up` reads the file as soon as it exists.
        let report = format!("{}\n{e}", e.code());
        let _ = write_atomically(&ready.with_extension("failed"), report.as_bytes());
    }
    result
}
