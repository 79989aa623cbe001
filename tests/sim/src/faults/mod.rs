//! The faults of a run. `inject.rs` has one function for each kind.
//!
//! Each seed draws which kinds it has, how often they come and how long they last. A run with a few
//! kinds reaches states that a run with all of them would hardly ever reach ("Swarm Testing", Groce
//! and others, 2012).

mod inject;

use crate::cluster::{ClusterPlan, Severity, SimCluster};
use crate::os::{self, pick, rng};
use crate::workload::ROUND_TICK;
use clap::ValueEnum;
use futures::future::join_all;
use rand::RngExt;
use std::time::Duration;
use tokio::time::timeout;

/// Most calls of the workload end within this time after its tick.
const CALL_DURATION_USUAL: Duration = Duration::from_millis(20);

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FaultKind {
    /// A metadata server or a data node gets SIGKILL.
    Kill,
    /// A client gets SIGKILL, or its machine loses its power.
    KillClient,
    /// The machine of a metadata server or a data node loses its power.
    PowerLoss,
    /// All metadata servers and data nodes lose their power at once.
    Blackout,
    /// A metadata server or a data node gets SIGTERM.
    Stop,
    /// The leader of a shard gets SIGTERM, and starts again at once.
    LeaderChange,
    /// A disk is replaced by an empty one, where the cluster has another copy.
    LostDisk,
    /// A data node's disk is replaced, even if it has the only copy of some data.
    LostOnlyCopy,
    /// Some machines don't reach some others, in one direction or in both.
    Partition,
    /// Some machines don't reach a bucket's store, or don't get its replies.
    S3Partition,
    /// A machine's link has little bandwidth.
    SlowLink,
    /// A machine's link has little bandwidth, but enough for all calls to succeed.
    MildSlowLink,
    /// A machine's link has a long delay.
    Delay,
    /// A server, a node or the controller gets SIGSTOP.
    Pause,
    /// A client gets SIGSTOP.
    PauseClient,
    /// A machine's processors are slow.
    SlowProcessor,
    /// A disk is slow.
    SlowDisk,
    /// A write to a data node's device fails.
    DeviceError,
    /// Another program fills a metadata server's disk, nearly or completely.
    FullDisk,
    /// A machine's wall clock is wrong.
    WrongClock,
    /// A bucket's store is slow, refuses requests, loses replies or acts late.
    S3,
    /// S3 takes long for large uploads, but carries out each.
    MildSlowUploads,
    /// S3 takes seconds for reads, but carries out each.
    MildSlowReads,
    /// The operator asks for another number of data nodes, which may be zero.
    Resize,
    /// A data node gets SIGTERM. It starts again when another node has replaced an object, and that
    /// one gets SIGKILL before it hears the result. So groups return with a notice that is open.
    MoveBack,
    /// The operator removes the second bucket, and adds it again.
    RemoveBucket,
    /// A leader, a data node or both don't reach the first bucket, until their work can move.
    S3CutOff,
    /// The link of a server's machine loses some of its packets.
    PacketLoss,
    /// One client doesn't reach one server.
    ClientCutOff,
}

/// The faults of a machine that half works. They are drawn apart from the others.
const HALF_WORKING_KINDS: [FaultKind; 3] =
    [FaultKind::S3CutOff, FaultKind::PacketLoss, FaultKind::ClientCutOff];

impl FaultKind {
    fn severity(self) -> Severity {
        match self {
            Self::MildSlowLink | Self::MildSlowUploads | Self::MildSlowReads => Severity::Mild,
            _ => Severity::Severe,
        }
    }

    /// Whether a cluster of this plan can have the fault.
    fn applies_to(self, cluster: &ClusterPlan) -> bool {
        match self {
            Self::Resize | Self::DeviceError | Self::LostOnlyCopy => cluster.nodes > 0,
            Self::MoveBack => cluster.nodes > 1,
            Self::RemoveBucket => cluster.second_bucket.is_some(),
            Self::LostDisk => cluster.replicas > 1 || cluster.servers >= 3 && cluster.voters == 0,
            _ => true,
        }
    }
}

/// Which faults a run has.
#[derive(Clone, Debug)]
pub struct FaultPlan {
    pub kinds: Vec<FaultKind>,
    /// How long faults keep coming.
    pub duration: Duration,
    /// The number of sequences of faults that run side by side.
    pub concurrency: u32,
    /// The longest pause between two faults of a sequence.
    pub pause_max: Duration,
    /// The longest fault. A fault that only slows a machine down may also stay until the end.
    pub length_max: Duration,
}

impl FaultPlan {
    /// Draws a plan with only mild faults: one of this kind or of a random one, and perhaps a slow
    /// link beside it.
    pub fn draw_mild(kind: Option<FaultKind>) -> Self {
        use FaultKind::{MildSlowLink, MildSlowReads, MildSlowUploads};
        let kind = kind.unwrap_or_else(|| pick(&[MildSlowLink, MildSlowUploads, MildSlowReads]));
        let has_slow_link = kind != MildSlowLink && rng().random_ratio(1, 3);
        let duration = Duration::from_secs(pick(&[12, 12, 12, 12, 12, 70]));
        Self {
            kinds: [kind].into_iter().chain(has_slow_link.then_some(MildSlowLink)).collect(),
            duration,
            concurrency: 1,
            pause_max: duration,
            length_max: duration,
        }
    }

    /// Draws a plan. About one in eight has faults that outlast a client's session and a call's
    /// timeout.
    pub fn draw(cluster: &ClusterPlan) -> Self {
        let share = pick(&[0.1, 0.2, 0.4, 0.8]);
        let is_drawn = |kind: &FaultKind| {
            // After a loss of data the oracles can check little, so few runs have one.
            let share = if *kind == FaultKind::LostOnlyCopy { share / 8.0 } else { share };
            !HALF_WORKING_KINDS.contains(kind)
                && kind.applies_to(cluster)
                && rng().random_bool(share)
        };
        // Most of the processor's time goes into the voters' heartbeats.
        let voter_count = cluster.servers * u32::from(cluster.shards);
        let (duration_s_max, long_one_in) = if voter_count > 3 { (15, 14) } else { (30, 7) };
        let (duration_s, length_max_s) = match rng().random_ratio(1, long_one_in) {
            true => (75, 75),
            false => (rng().random_range(8..=duration_s_max), pick(&[1, 5, 15])),
        };
        let mut kinds =
            Vec::from_iter(FaultKind::value_variants().iter().copied().filter(is_drawn));
        kinds.extend(os::with_separate_rng(|| {
            rng().random_ratio(1, 5).then(|| pick(&HALF_WORKING_KINDS))
        }));
        Self {
            kinds,
            duration: Duration::from_secs(duration_s),
            concurrency: pick(&[1, 2, 2, 4]),
            pause_max: Duration::from_secs(pick(&[1, 4, 8])),
            length_max: Duration::from_secs(length_max_s),
        }
    }

    /// Injects faults for the plan's duration. Those that haven't ended by then stay until
    /// [`SimCluster::heal`]. If all kinds are mild, one fault of each begins at once, and stays.
    pub async fn inject(&self, cluster: &SimCluster) {
        tracing::info!("injecting {self:?}");
        let kinds = self.kinds.iter().copied().filter(|kind| kind.applies_to(cluster.plan()));
        let kinds = Vec::from_iter(kinds);
        if kinds.iter().all(|kind| kind.severity() == Severity::Mild) {
            for kind in kinds {
                inject::inject(cluster, kind, inject::UNTIL_THE_END).await;
            }
            return os::sleep(self.duration).await;
        }
        let sequence = async || {
            loop {
                os::sleep(self.draw_pause()).await;
                inject::inject(cluster, pick(&kinds), self.draw_length()).await;
            }
        };
        let duration = match kinds.contains(&FaultKind::S3CutOff) {
            true => self.duration.max(inject::S3_CUT_OFF_LENGTH + self.pause_max),
            false => self.duration,
        };
        let _ = timeout(duration, join_all((0..self.concurrency).map(|_| sequence()))).await;
    }

    /// Two of three pauses end just after a tick of the workload, when calls are in progress.
    fn draw_pause(&self) -> Duration {
        let pause = self.pause_max.mul_f64(rng().random());
        if rng().random_ratio(1, 3) {
            return pause;
        }
        let since_tick = (os::now() + pause).as_nanos() % ROUND_TICK.as_nanos();
        let until_tick = ROUND_TICK - Duration::from_nanos(since_tick as u64);
        pause + until_tick + CALL_DURATION_USUAL.mul_f64(rng().random::<f64>().powi(2))
    }

    /// Half of all faults are spread evenly up to the longest. The others are mostly short.
    fn draw_length(&self) -> Duration {
        let share: f64 = rng().random();
        self.length_max.mul_f64(if rng().random() { share } else { share.powi(4) })
    }
}
