//! What a [`Server`](super::Server) runs, and the storage that it runs on: the product's metadata
//! server on the voter's simulated disk, or a data node on simulated devices.

use super::log_reads::LogReadWatch;
use crate::node::{NodeDevices, run_data_node};
use crate::os::{count, rng};
use crate::s3::S3Server;
use ebb_dataplane::{NodeConfig, NodeError};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_metaplane::{MetaConfig, MetaEnvironment, MetaError, run_metadata_server_in};
use ebb_voter::VoterError;
use ebb_voter::raft::environment::RaftTuning;
use ebb_voter::sim_disk::{Device, DiskRng, Power, SimDisk};
use futures::future::BoxFuture;
use rand::RngExt;
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The longest operation of a healthy disk.
pub(super) const DISK_LATENCY_MAX: Duration = Duration::from_millis(2);

pub(super) enum Program {
    Meta { config: Box<MetaConfig>, raft_tuning: RaftTuning, disk: MetaDisk },
    Node { config: Box<NodeConfig>, devices: NodeDevices },
}

/// The error with which a program has ended.
pub(super) struct ProgramError {
    pub(super) text: String,
    pub(super) cause: Cause,
}

/// Why a program has ended with an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// Its disk has failed, was full or was lost; or the node was removed from the cluster.
    Known,
    /// It got no good reply from S3 while it started.
    S3,
    Unknown,
}

impl Program {
    /// Runs the program in the caller's process.
    pub(super) async fn run(
        &self,
        key: ClusterKey,
        s3: &S3Server,
        shutdown: BoxFuture<'static, ()>,
    ) -> Result<(), ProgramError> {
        match self {
            Self::Meta { config, raft_tuning, disk } => {
                let refused_before = disk.device.refused_write_count();
                let environment = MetaEnvironment {
                    cluster_key: key,
                    disk: Arc::new(disk.attach()),
                    raft_tuning: raft_tuning.clone(),
                    s3_http_client: Some(s3.http_client()),
                    background_runtime: tokio::runtime::Handle::current(),
                };
                let result = run_metadata_server_in(environment, *config.clone(), shutdown).await;
                result.map_err(|error| {
                    let was_full = disk.device.refused_write_count() > refused_before;
                    let cause = match &error {
                        _ if was_full || !disk.power().is_on() => Cause::Known,
                        MetaError::Voter(VoterError::LostDirectory { .. })
                            if disk.was_wiped.get() =>
                        {
                            Cause::Known
                        }
                        MetaError::S3Down { .. }
                        | MetaError::Denied { .. }
                        | MetaError::Refused { .. } => Cause::S3,
                        _ => Cause::Unknown,
                    };
                    ProgramError { text: error.to_string(), cause }
                })
            }
            Self::Node { config, devices } => {
                let (config, failed_before) = (*config.clone(), devices.failed_write_count());
                let result =
                    run_data_node(config, key, devices.clone(), s3.http_client(), shutdown).await;
                result.map_err(|error| {
                    let is_removed = matches!(error, NodeError::Heartbeat(_));
                    let has_failed = devices.failed_write_count() > failed_before
                        || devices.has_lost_one_device();
                    let cause =
                        if is_removed || has_failed { Cause::Known } else { Cause::Unknown };
                    ProgramError { text: error.to_string(), cause }
                })
            }
        }
    }

    /// Cuts the running process off from its storage. What the process has written stays.
    pub(super) fn detach_storage(&self) {
        match self {
            Self::Meta { disk, .. } => disk.power().cut(),
            Self::Node { devices, .. } => devices.detach(),
        }
    }

    /// Cuts the running process off from its storage, and loses a part of all unsynced writes.
    pub(super) fn lose_power(&self) {
        match self {
            Self::Meta { disk, .. } => {
                disk.power().cut();
                count("torn writes of metadata", disk.device.lose_power(&SeededDiskRng, None));
            }
            Self::Node { devices, .. } => devices.lose_power(),
        }
    }

    pub(super) fn wipe_storage(&self) {
        match self {
            Self::Meta { disk, .. } => {
                disk.was_wiped.set(true);
                disk.device.wipe();
            }
            Self::Node { devices, .. } => devices.wipe(),
        }
    }

    pub(super) fn set_disk_latency_max(&self, latency: Duration) {
        match self {
            Self::Meta { disk, .. } => {
                disk.latency_ms_max.store(latency.as_millis() as u64, Ordering::Relaxed);
            }
            Self::Node { devices, .. } => devices.set_latency_max(latency),
        }
    }
}

/// The disk of a metadata server. It survives restarts.
pub struct MetaDisk {
    device: Device,
    total_bytes: u64,
    /// Whether the file system has O_DIRECT.
    has_direct_io: bool,
    latency_ms_max: Arc<AtomicU64>,
    /// The power supply of the latest process.
    power: RefCell<Arc<Power>>,
    was_wiped: Cell<bool>,
}

impl MetaDisk {
    pub fn new(total_bytes: u64) -> Self {
        let disk = Self {
            device: Device::default(),
            total_bytes,
            has_direct_io: rng().random(),
            latency_ms_max: Arc::new(AtomicU64::new(DISK_LATENCY_MAX.as_millis() as u64)),
            power: RefCell::new(Power::new()),
            was_wiped: Cell::new(false),
        };
        disk.set_free_bytes(None);
        disk
    }

    /// Returns the disk as a new process uses it.
    pub fn attach(&self) -> SimDisk {
        self.power.replace(Power::new());
        SimDisk {
            device: self.device.observed_by(Arc::new(LogReadWatch::default())),
            power: self.power(),
            rng: Arc::new(SeededDiskRng),
            defect: None,
            direct: self.has_direct_io,
            slow_ms: Arc::clone(&self.latency_ms_max),
        }
    }

    /// Returns the power supply of the latest process.
    pub fn power(&self) -> Arc<Power> {
        Arc::clone(&self.power.borrow())
    }

    /// Has another program fill the disk until `free_bytes` are left. `None` removes its files.
    pub(super) fn set_free_bytes(&self, free_bytes: Option<u64>) {
        let others = |free| self.total_bytes.saturating_sub(self.device.used_bytes() + free);
        self.device.set_space(self.total_bytes, free_bytes.map_or(0, others));
    }
}

#[derive(Debug)]
struct SeededDiskRng;

impl DiskRng for SeededDiskRng {
    fn chance(&self, odds: f64) -> bool {
        rng().random_bool(odds)
    }

    fn below(&self, n: u64) -> u64 {
        rng().random_range(0..n)
    }
}
