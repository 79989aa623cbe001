//! What all clients of a run share: the records for the oracles, and what is expected of calls now.

use super::checkpoints::CheckpointRecords;
use super::conflicts::Conflict;
use super::key_folder::GatewayRecords;
use super::plan::{ClientPlan, WorkloadPlan};
use crate::cluster::{ClusterPlan, SimCluster};
use crate::oracles::calls::OpenCalls;
use crate::oracles::exclusion::Exclusion;
use crate::oracles::history::TreeHistory;
use crate::oracles::ledger::Ledger;
use crate::oracles::receipt::{Moment, Window};
use crate::os::{self, rng};
use ebb_dataplane_protocol::InlineData;
use rand::RngExt;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;

/// Rounds begin at multiples of this time, so that they meet each other, and faults can meet them.
pub const ROUND_TICK: Duration = Duration::from_millis(500);
/// The pauses between rounds grow by their first length in this time. So a long run costs little
/// more than a short one.
const PAUSE_GROWTH_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    /// No round begins.
    Halted,
    /// The cluster has recovered, and all calls must succeed.
    Calm,
    /// The clients close their sessions.
    Ended,
}

/// The top-level directories.
#[derive(Debug)]
pub(super) struct Tops {
    /// In the first metadata shard.
    pub(super) first: String,
    /// In the last metadata shard.
    pub(super) last: String,
    /// In the first shard, too. It is Ada's volume, if a client has her token.
    pub(super) common: String,
    /// In the first shard, and Bob's volume.
    pub(super) hoard: String,
    /// In the last shard. It has nothing but checkpoints.
    pub(super) checkpoints: String,
}

impl Tops {
    fn new(cluster: &ClusterPlan) -> Self {
        let name_in = |stem: &str, shard: u8| cluster.top_level_name(stem, shard);
        let (first, last) = (name_in("a", 0), name_in("b", cluster.shards - 1));
        let checkpoints = name_in("t", cluster.shards - 1);
        Self { first, last, common: name_in("v", 0), hoard: name_in("h", 0), checkpoints }
    }
}

pub(super) struct Shared {
    pub(super) cluster: SimCluster,
    pub(super) plan: WorkloadPlan,
    pub(super) tops: Tops,
    pub(super) phase: watch::Sender<Phase>,
    pub(super) calm_since: Cell<Option<Duration>>,
    /// The number of strikes at other changes, and at removals.
    pub(super) strike_counts: [Cell<u32>; 2],
    pub(super) surge_round_count: Cell<u32>,
    pub(super) open_calls: OpenCalls,
    pub(super) ledger: Ledger,
    /// The trees of contended names, each with whether it is in the common directory.
    pub(super) histories: RefCell<Vec<(Rc<TreeHistory>, bool)>>,
    pub(super) lock_times: Exclusion<Duration>,
    pub(super) appended_ranges: Exclusion<u64>,
    pub(super) conflicts: RefCell<Vec<Rc<Conflict>>>,
    pub(super) checkpoints: CheckpointRecords,
    pub(super) crowd_count: Cell<usize>,
    pub(super) gateways: GatewayRecords,
    last_number: Cell<u32>,
}

impl Shared {
    pub(super) fn new(cluster: &SimCluster, plan: WorkloadPlan) -> Self {
        Self {
            cluster: cluster.clone(),
            plan,
            tops: Tops::new(cluster.plan()),
            phase: watch::Sender::new(Phase::Running),
            calm_since: Cell::default(),
            strike_counts: Default::default(),
            surge_round_count: Cell::default(),
            open_calls: OpenCalls::default(),
            ledger: Ledger::default(),
            histories: RefCell::default(),
            lock_times: Exclusion::default(),
            appended_ranges: Exclusion::default(),
            conflicts: RefCell::default(),
            checkpoints: CheckpointRecords::default(),
            crowd_count: Cell::default(),
            gateways: GatewayRecords::default(),
            last_number: Cell::default(),
        }
    }

    /// Returns a number for a name that was never used.
    pub(super) fn new_number(&self) -> u32 {
        self.last_number.replace(self.last_number.get() + 1)
    }

    /// Returns the directory of the second bucket, while the cluster has that bucket.
    pub(super) fn second_top(&self) -> Option<&str> {
        let second = self.cluster.second_bucket().filter(|second| second.is_serving());
        second.map(|second| second.directory.as_str())
    }

    /// Whether `path` is in the second bucket, and the cluster may have lacked that since `began`.
    pub(super) fn was_bucket_absent(&self, path: &str, began: Duration) -> bool {
        let buckets = self.cluster.buckets();
        buckets.is_in_second(path) && buckets.second.is_some_and(|s| s.was_absent_since(began))
    }

    /// Returns the top-level directories in which a client may write now.
    pub(super) fn tops_of(&self, client: &ClientPlan) -> Vec<&str> {
        let tops = &self.tops;
        match client.user {
            None => {
                let of_first = [tops.first.as_str(), tops.last.as_str()];
                of_first.into_iter().chain(self.second_top()).collect()
            }
            Some("ada") => vec![&tops.common],
            Some(_) => vec![&tops.hoard],
        }
    }

    pub(super) fn has_data_nodes(&self) -> bool {
        self.cluster.plan().nodes > 0
    }

    /// Whether the run may reach `inodes_max`. A file's inode number may then change at any time.
    pub(super) fn evicts_inodes(&self) -> bool {
        self.cluster.plan().limits.inodes_max < 10_000
    }

    /// Whether the run may use more pages of keys than the leader compares with the bucket in five
    /// seconds. The first call on a file may then get old metadata (BUCKET.md).
    pub(super) fn compares_slowly(&self) -> bool {
        let plan = self.cluster.plan();
        plan.limits.outside_lists_per_s < 10
            || plan.stores().any(|s3| s3.page_entries_max < 1_000 || s3.empty_page_share > 0.0)
    }

    /// Returns the size of a file that a put can store. Without data nodes it must be inline data
    /// even if the table is full.
    pub(super) fn put_bytes_max(&self) -> u64 {
        match (self.has_data_nodes(), self.cluster.plan().limits.inline_bytes_max) {
            (true, _) => 4 * InlineData::BYTES_MAX as u64,
            (false, 0) => InlineData::BYTES_MAX as u64,
            (false, _) => 2 << 10,
        }
    }

    /// Returns what a read that began at `began` must allow for.
    pub(super) fn window(&self, began: impl Into<Moment>) -> Window {
        let is_faultless = !self.cluster.has_had_faults();
        let calm_since = if is_faultless { Some(Duration::ZERO) } else { self.calm_since.get() };
        Window { began: began.into(), calm_since, has_lost_data: self.cluster.may_have_lost_data() }
    }

    /// Whether only mild faults have been at work since `began`. Calls must then succeed.
    pub(super) fn was_mild_since(&self, began: Duration) -> bool {
        self.cluster.has_only_mild_faults() || self.calm_since.get().is_some_and(|at| at <= began)
    }

    /// Whether the workload may add faults of its own now.
    pub(super) fn may_add_faults(&self) -> bool {
        !self.cluster.has_only_mild_faults()
            && !self.cluster.are_faults_over()
            && *self.phase.borrow() == Phase::Running
    }

    /// Waits for the time of the next round. Returns `false` if the workload has ended.
    pub(super) async fn wait_for_round(&self, mean_pause: Duration) -> bool {
        let mut phase = self.phase.subscribe();
        loop {
            let growth = match *phase.borrow_and_update() {
                Phase::Running => 1.0 + os::now().div_duration_f64(PAUSE_GROWTH_TIME),
                Phase::Calm => 2.0,
                Phase::Halted => 1e6,
                Phase::Ended => return false,
            };
            let due = os::now() + mean_pause.mul_f64(growth * rng().random_range(0.1..1.9));
            let tick = ROUND_TICK.as_micros() as u64;
            let due = Duration::from_micros((due.as_micros() as u64).next_multiple_of(tick));
            let due = due + Duration::from_micros(rng().random_range(0..2_000));
            tokio::select! {
                () = tokio::time::sleep(due - os::now()) => {}
                _ = phase.changed() => {}
            }
            // Each activity has a round at the start of the calm phase.
            if matches!(*phase.borrow(), Phase::Running | Phase::Calm) {
                return true;
            }
        }
    }
}
