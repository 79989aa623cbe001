//! How voters start and end: by a crash, in order, or with the loss of their directories.

use super::net::SimDial;
use super::world::{Break, Process, World, address};
use crate::VoterConfig;
use crate::VoterError;
use crate::raft::disk::Disk;
use crate::raft::environment::VoterEnvironment;
use crate::raft::identity::VoterIdentity;
use crate::sim_disk::{DEVICE_BYTES_DEFAULT, DiskDefect, Power, SimDisk};
use crate::voter::Voter;
use ebb_metaplane_protocol::UnixNanos;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

impl World {
    /// Starts a voter that is down and may run.
    pub(super) fn start(self: &Arc<Self>, id: u64) {
        let begun = {
            let mut nodes = self.nodes();
            let Some(node) = nodes.get_mut(&id) else { return };
            if node.out || node.starting || node.process.is_some() {
                return;
            }
            node.starting = true;
            let power = Power::new();
            // Sometimes the power fails again while the voter reads its files.
            if !self.faults_ended.load(Ordering::SeqCst) && self.rng.chance(0.1) {
                power.cut_after(self.rng.between(1, 60));
            }
            let slow_ms = Arc::new(AtomicU64::new(4));
            if node.is_short {
                node.device.set_space(DEVICE_BYTES_DEFAULT, DEVICE_BYTES_DEFAULT - (200 << 20));
            }
            let disk = SimDisk {
                device: node.device.clone(),
                power: Arc::clone(&power),
                rng: Arc::new(self.rng.clone()),
                defect: self.defect(),
                direct: node.direct,
                slow_ms: Arc::clone(&slow_ms),
            };
            let dial = SimDial { world: Arc::downgrade(self), id, power: Arc::clone(&power) };
            let (started, skew) = (self.started, node.skew_ns);
            // A time in 2026.
            let clock = move || {
                UnixNanos(1_790_000_000_000_000_000 + skew + started.elapsed().as_nanos() as i64)
            };
            let env = VoterEnvironment {
                is_cluster_early: false,
                disk: Arc::new(disk),
                dialer: Arc::new(dial),
                clock: Arc::new(clock),
                raft_tuning: node.pace.clone(),
            };
            (node.config.clone(), env, power, slow_ms)
        };
        let world = Arc::clone(self);
        self.rng.spawn(async move {
            let (config, env, power, slow_ms) = begun;
            let started = Voter::start(&config, &address(id), env).await;
            world.started(id, config, started, power, slow_ms);
        });
    }

    fn started(
        self: &Arc<Self>,
        id: u64,
        config: VoterConfig,
        started: Result<Voter, VoterError>,
        power: Arc<Power>,
        slow_ms: Arc<AtomicU64>,
    ) {
        let voter = match started {
            Ok(voter) => voter,
            Err(e) => {
                let on = power.is_on();
                power.cut();
                if let Some(node) = self.nodes().get_mut(&id) {
                    node.starting = false;
                    self.trace(|| format!("voter {id} did not start: {e}"));
                    if on && node.lost {
                        node.out = true;
                    } else if on {
                        self.fail(format!("voter {id} does not start: {e}"));
                    }
                    node.device.lose_power(&self.rng, self.defect());
                }
                return;
            }
        };
        let process = Arc::new(Process { id, voter, power, slow_ms });
        {
            let mut nodes = self.nodes();
            let Some(node) = nodes.get_mut(&id) else { return };
            node.starting = false;
            node.process = Some(Arc::clone(&process));
        }
        self.count("starts");
        self.trace(|| format!("voter {id} runs"));
        let world = Arc::clone(self);
        self.rng.spawn(async move {
            if let Err(e) = process.voter.bootstrap_raft_group(&config).await
                && world.process(id).is_some_and(|l| Arc::ptr_eq(&l, &process))
            {
                world.trace(|| format!("voter {id} ends: {e}"));
                let lost = world.nodes().get(&id).is_some_and(|n| n.lost);
                match e {
                    VoterError::LostDirectory { .. } if lost => {
                        world.count("lost directories noticed");
                        world.crash(id);
                        if let Some(node) = world.nodes().get_mut(&id) {
                            node.out = true;
                        }
                    }
                    e => world.fail(format!("voter {id} failed to found or join: {e}")),
                }
            }
        });
    }

    fn defect(&self) -> Option<DiskDefect> {
        match self.broken {
            Some(Break::Disk(defect)) => Some(defect),
            _ => None,
        }
    }

    /// Cuts a voter's power.
    pub(super) fn crash(self: &Arc<Self>, id: u64) {
        let process = {
            let mut nodes = self.nodes();
            let Some(node) = nodes.get_mut(&id) else { return };
            let Some(process) = node.process.take() else { return };
            process.power.cut();
            let torn = node.device.lose_power(&self.rng, self.defect());
            if torn > 0 {
                self.count("torn writes");
            }
            process
        };
        self.count("crashes");
        self.trace(|| format!("voter {id} loses its power"));
        // The rest of its tasks can't change anything any more.
        self.rng.spawn(async move { process.voter.stop().await });
    }

    /// Stops a voter in order.
    pub(super) async fn stop(self: &Arc<Self>, id: u64) {
        let Some(process) = self.process(id) else { return };
        self.trace(|| format!("voter {id} stops"));
        process.voter.transfer_leadership().await;
        {
            let mut nodes = self.nodes();
            let Some(node) = nodes.get_mut(&id) else { return };
            // The voter may have crashed and restarted meanwhile.
            if !node.process.as_ref().is_some_and(|l| Arc::ptr_eq(l, &process)) {
                return;
            }
            (node.process, node.starting) = (None, true);
        }
        process.voter.stop().await;
        if let Some(node) = self.nodes().get_mut(&id) {
            node.starting = false;
            if process.power.is_on() {
                self.count("orderly stops");
            } else {
                node.device.lose_power(&self.rng, self.defect());
            }
        }
        process.power.cut();
    }

    /// Deletes a voter's directory, or only its log.
    pub(super) fn lose(self: &Arc<Self>, id: u64) {
        self.crash(id);
        if self.process(id).is_some() {
            return;
        }
        let whole = self.rng.chance(0.6);
        let (device, identity, disk) = {
            let mut nodes = self.nodes();
            let Some(node) = nodes.get_mut(&id) else { return };
            node.lost = true;
            let disk = SimDisk {
                device: node.device.clone(),
                power: Power::new(),
                rng: Arc::new(self.rng.clone()),
                defect: None,
                direct: false,
                slow_ms: Arc::default(),
            };
            let identity = VoterIdentity::load_or_create(&disk, &node.config.dir, id, 0);
            (node.device.clone(), identity, disk)
        };
        self.count("directories lost");
        self.trace(|| format!("voter {id} loses its directory, whole: {whole}"));
        if whole || self.broken == Some(Break::Lost) {
            device.wipe();
        } else {
            device.wipe_dir(Path::new("/meta/log"));
        }
        if self.broken == Some(Break::Lost)
            && let Ok(own) = identity
        {
            let same = VoterIdentity { joined: false, ..own };
            let made = disk.create_dirs(Path::new("/meta"));
            made.and_then(|()| same.save(&disk, Path::new("/meta"))).expect("a working disk");
        }
    }
}
