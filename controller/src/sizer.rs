//! Automatic sizing: makes samples of the cluster's status, once a second, and says how many data
//! nodes there should be ([`crate::size`]).

use crate::size::{History, Job, Limit, Policy, Sample, WAKE_SPEED, Wish, wish};
use ebb_dataplane_protocol::control::{CoreStats, JOBS_PERMILLE_MAX};
use ebb_dataplane_protocol::{NodeId, NodeState};
use ebb_metaplane_protocol::admin::NodeStatus;
use ebb_metaplane_protocol::{ClusterStatus, JobTotals};
use std::collections::{HashMap, VecDeque};

/// Time between two samples.
const SAMPLE_MS: u64 = 1_000;
/// Load is a mean over this time.
const MEAN_MS: u64 = 3_000;
/// Speed of a node until a busy one has shown another.
const NODE_BYTES_PER_S: u64 = 500 << 20;
/// A node shows its speed, and whether requests wait for it, when it is this busy.
const BUSY_ENOUGH: f64 = 0.5;
/// Speed of S3 until a flush has shown another.
const S3_BYTES_PER_S: u64 = 50 << 20;
/// S3 counts as away for so long after an error.
const S3_ERROR_MS: u64 = 5_000;
/// Time from the wish for a node until it serves, until one has shown another.
const START_MS: u64 = 2_000;

/// The counters of a node are up to so much older or newer than its heartbeat says.
const REPORT_MS: u64 = 500;

/// Jobs whose hints are known. Those that began last count.
const HINTS_MAX: usize = 64;

/// After so many samples with the same nodes, all of them have reported what they hold now.
const SETTLED: usize = 5;

/// One reading of the counters.
#[derive(Clone, Debug)]
struct Reading {
    at_ms: u64,
    /// With the time of the heartbeat that brought them.
    cores: HashMap<(NodeId, usize), (u64, CoreStats)>,
    flushed_bytes: u64,
}

/// The nodes that could be started.
#[derive(Clone, Copy, Debug)]
pub struct Basis {
    /// Device space of a node.
    pub node_bytes: u64,
    /// Most nodes, if the operator set no maximum.
    pub default_max: (u32, Limit),
    /// Most nodes, whatever the operator set.
    pub room: (u32, Limit),
    /// Time that a node takes to start, in ms. `None`: the time from the wish until it serves.
    pub start_ms: Option<u64>,
    /// Each node has a machine of its own. Otherwise one more doesn't help when the device is full,
    /// or when other programs have the processors.
    pub own_machines: bool,
}

/// The state of automatic sizing. A new controller begins with nothing: it may add nodes at once,
/// and removes some only when it knows the load for long enough.
#[derive(Debug)]
pub struct Sizer {
    history: History,
    /// The readings of the last [`MEAN_MS`], and one before.
    readings: VecDeque<Reading>,
    node_bytes_per_s: u64,
    /// Reads and writes of clients.
    bytes_per_s: u64,
    s3_bytes_per_s: u64,
    start_ms: u64,
    hints: Hints,
    /// When more nodes than before were wished for, and how many; until they serve.
    wished: Option<(u64, u32)>,
}

impl Default for Sizer {
    fn default() -> Self {
        Self {
            history: History::default(),
            readings: VecDeque::new(),
            node_bytes_per_s: NODE_BYTES_PER_S,
            bytes_per_s: 0,
            s3_bytes_per_s: S3_BYTES_PER_S,
            start_ms: START_MS,
            hints: Hints::default(),
            wished: None,
        }
    }
}

impl Sizer {
    /// The number of data nodes that there should be, once a second; `None`: automatic sizing is
    /// off, or less than a second has passed. `now_ms`: a clock that never goes back.
    pub fn wish(&mut self, status: &ClusterStatus, basis: Basis, now_ms: u64) -> Option<Wish> {
        let Some((sizing, _)) = &status.sizing else {
            *self = Self::default();
            return None;
        };
        let last = self.readings.back().map(|r| r.at_ms);
        if last.is_some_and(|at| now_ms < at + SAMPLE_MS) {
            return None;
        }
        let sample = self.sample(status, basis.own_machines, now_ms);
        let copies = copies(status);
        let asked = match sizing.max {
            0 => (basis.default_max.0.max(sizing.min).max(copies), basis.default_max.1),
            max => (max, Limit::Max),
        };
        let (max, limit) = if basis.room.0 < asked.0 { basis.room } else { asked };
        let policy = Policy {
            node_bytes: node_bytes(status).unwrap_or(basis.node_bytes),
            node_bytes_per_s: self.node_bytes_per_s,
            start_ms: basis.start_ms.unwrap_or(self.start_ms),
            copies,
            min: sizing.min,
            max,
            limit,
        };
        self.history.push(sample);
        let jobs = self.hints.jobs(&status.jobs, (self.bytes_per_s, sample.keep_bytes), now_ms);
        // After `ebb scale 0` the nodes leave, whatever they still hold or do.
        let is_needed = status.wake_wanted || !jobs.is_empty() || sizing.min > 0;
        if sample.wish == 0 && sample.active + sample.leaving > 0 && !is_needed {
            return None;
        }
        let wish = wish(self.history.samples(), &jobs, &policy, now_ms);
        if wish.nodes > status.desired_nodes && !sizing.dry_run {
            self.wished = Some((now_ms, wish.nodes));
        }
        Some(wish)
    }

    fn sample(&mut self, status: &ClusterStatus, own_machines: bool, now_ms: u64) -> Sample {
        let count = |state| status.map.nodes.iter().filter(|n| n.state == state).count() as u32;
        let active = count(NodeState::Active);
        self.wished.take_if(|(_, nodes)| status.desired_nodes < *nodes);
        if let Some((at, nodes)) = self.wished
            && active >= nodes
        {
            self.start_ms = now_ms.saturating_sub(at);
            self.wished = None;
        }
        let flushed = status.counters.iter().find(|(name, _)| name == "flushed_bytes");
        let cores = || status.nodes.iter().flat_map(|n| n.cores.iter().map(move |c| (n, c)));
        let ids = || status.nodes.iter().flat_map(|n| (0..n.cores.len()).map(|i| (n.node, i)));
        let beat_ms = |n: &NodeStatus| now_ms.saturating_sub(n.heartbeat_age_ms.unwrap_or(0));
        let reading = Reading {
            at_ms: now_ms,
            cores: ids().zip(cores().map(|(node, core)| (beat_ms(node), *core))).collect(),
            flushed_bytes: flushed.map_or(0, |(_, bytes)| *bytes),
        };
        while self.readings.get(1).is_some_and(|r| r.at_ms + MEAN_MS <= now_ms) {
            self.readings.pop_front();
        }
        let past = self.readings.front().unwrap_or(&reading);
        let ms = now_ms.saturating_sub(past.at_ms).max(1);
        let per_s = |n: u64| n.saturating_mul(1000) / ms;

        let (mut speed, mut wait, mut busy, mut bytes) = (0.0, 0.0, 0.0, 0);
        let (mut hit_bytes, mut ghost_bytes) = (0, 0);
        for (id, (node, now)) in ids().zip(cores()) {
            // A core that is new has no past, and one that started again counts from 0.
            let then = past.cores.get(&id).filter(|(_, then)| then.busy_ms <= now.busy_ms);
            let Some((then_ms, then)) = then else { continue };
            let more = |f: fn(&CoreStats) -> u64| f(now).saturating_sub(f(then));
            if more(|c| c.reads + c.writes) == 0 {
                // A core's background work doesn't count as load.
                continue;
            }
            let (busy_ms, ms) = (more(|c| c.busy_ms), beat_ms(node).saturating_sub(*then_ms));
            if busy_ms > ms + REPORT_MS {
                // This machine slept, and its clock stood still.
                continue;
            }
            let (busy_ms, part) = (busy_ms as f64, 1.0 / node.cores.len() as f64);
            let device_ms = if own_machines { more(|c| c.device_ms) as f64 } else { 0.0 };
            speed += part * (busy_ms.max(device_ms) / ms.max(1) as f64).min(1.0);
            busy += part * busy_ms;
            // On a busy machine a few requests wait much longer than they are served. So a core
            // counts as if it served for a part of the time at least.
            let serving_ms = BUSY_ENOUGH * ms.max(1) as f64;
            if own_machines || busy_ms >= serving_ms {
                // At most 1, so that one busy core doesn't speak for all.
                wait += part * (more(|c| c.wait_ms) as f64 / busy_ms.max(serving_ms)).min(1.0);
            }
            bytes += more(|c| c.read_bytes + c.write_bytes);
            ghost_bytes += more(|c| c.ghost_bytes);
            let (hits, misses) = (more(|c| c.hits), more(|c| c.misses));
            hit_bytes += more(|c| c.read_bytes) * hits / (hits + misses).max(1);
        }
        self.bytes_per_s = per_s(bytes);
        if speed > BUSY_ENOUGH {
            let seen = (bytes as f64 * 1000.0 / busy) as u64;
            self.node_bytes_per_s = self.node_bytes_per_s.max(seen);
        }
        let stored = per_s(reading.flushed_bytes.saturating_sub(past.flushed_bytes));
        if stored > 0 {
            // S3 may be able to take more than there was to store.
            self.s3_bytes_per_s = stored.max(self.s3_bytes_per_s / 2);
        }
        let errors = status.nodes.iter().map(|n| &n.s3_error).chain([&status.s3_error]);
        let is_away = errors.flatten().any(|(_, age_ms)| *age_ms < S3_ERROR_MS);

        let sum = |of: fn(&CoreStats) -> u64| cores().map(|(_, core)| of(core)).sum();
        let dirty: u64 = sum(|c| c.dirty_bytes);
        // Files aren't spread evenly, and a write to a full node waits, or fails without S3. So
        // the fullest core counts for all. But not while groups move: a full core would bring more
        // and more nodes until it reports that it has given groups away.
        let past_samples = self.history.samples();
        let is_same = |s: &Sample| s.active == active && s.leaving == 0;
        let is_settled = past_samples.len() >= SETTLED
            && past_samples.iter().rev().take(SETTLED).all(is_same)
            && status.moves.is_empty()
            && status.misplaced() == 0;
        let pressed = if is_settled {
            let fullest = cores().map(|(_, core)| core.pressure_permille).max().unwrap_or(0);
            // A waiting job's further demand is unknown: count the space of one node.
            let jobs_wait = status.jobs.jobs > 0 && fullest >= JOBS_PERMILLE_MAX;
            let unseen = node_bytes(status).filter(|_| jobs_wait).unwrap_or(0);
            sum(|c| c.capacity_bytes) / 1000 * u64::from(fullest) + unseen
        } else {
            let before = past_samples.last().map_or(0, |last| last.keep_bytes);
            sum(|c| c.capacity_bytes / 1000 * u64::from(c.pressure_permille)).max(before)
        };
        let sample = Sample {
            at_ms: now_ms,
            speed: if active == 0 && status.wake_wanted { WAKE_SPEED } else { speed },
            wait: wait / f64::from(active.max(1)),
            keep_bytes: if dirty == 0 { 0 } else { dirty.max(pressed) },
            dirty_bytes: dirty,
            clean_bytes: sum(|c| c.clean_bytes),
            hit_bytes_per_s: per_s(hit_bytes),
            ghost_bytes_per_s: per_s(ghost_bytes),
            s3_bytes_per_s: if is_away { 0 } else { self.s3_bytes_per_s },
            wish: status.desired_nodes,
            active,
            leaving: count(NodeState::Draining) + count(NodeState::Leaving),
        };
        self.readings.push_back(reading);
        sample
    }
}

/// Mean space for data on the nodes that have reported: a device without its journal and index.
fn node_bytes(status: &ClusterStatus) -> Option<u64> {
    let each = status.nodes.iter().map(|n| n.cores.iter().map(|c| c.capacity_bytes).sum::<u64>());
    let each: Vec<u64> = each.filter(|bytes| *bytes > 0).collect();
    each.iter().sum::<u64>().checked_div(each.len() as u64)
}

/// Nodes that dirty data needs: one for each copy. A directory may ask for more copies than the
/// cluster, and writes need `min_in_sync` of them.
fn copies(status: &ClusterStatus) -> u32 {
    let of_groups = status.map.groups().map(|(pg, _)| status.map.replicas(pg, status.replicas));
    of_groups.chain([status.replicas, status.min_in_sync]).max().unwrap_or(1).into()
}

/// The hints of jobs. The status has sums over all jobs, so a sum that rises is a new job.
#[derive(Debug, Default)]
struct Hints {
    known: Option<JobTotals>,
    /// With the load and the data when the job began. The job's own are what came since.
    new: VecDeque<(Job, u64)>,
}

impl Hints {
    /// The jobs of a status. `used`: bytes/s and bytes that the cluster has now.
    fn jobs(&mut self, now: &JobTotals, used: (u64, u64), now_ms: u64) -> Vec<Job> {
        let known = self.known.replace(*now).unwrap_or(*now);
        let hint_bytes_per_s = now.peak_bytes_per_s.saturating_sub(known.peak_bytes_per_s);
        let hint_bytes = now.capacity_bytes.saturating_sub(known.capacity_bytes);
        if hint_bytes_per_s + hint_bytes > 0 {
            let (bytes_per_s, bytes) = used;
            let job = Job { age_ms: 0, hint_bytes_per_s, hint_bytes, bytes_per_s, bytes };
            self.new.push_back((job, now_ms));
        }
        let sum = |of: fn(&Job) -> u64| self.new.iter().map(|(job, _)| of(job)).sum::<u64>();
        let (speeds, spaces) = (sum(|j| j.hint_bytes_per_s), sum(|j| j.hint_bytes));
        // A job has ended, but the sums don't show which one.
        let has_ended = speeds > now.peak_bytes_per_s || spaces > now.capacity_bytes;
        if has_ended || self.new.len() > HINTS_MAX {
            self.new.pop_front();
        }
        let since = |(job, began_ms): &(Job, u64)| Job {
            age_ms: now_ms.saturating_sub(*began_ms),
            bytes_per_s: used.0.saturating_sub(job.bytes_per_s),
            bytes: used.1.saturating_sub(job.bytes),
            ..*job
        };
        let others = (now.jobs > 0).then(|| Job { age_ms: u64::MAX, ..Job::default() });
        self.new.iter().map(since).chain(others).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::empty_status;
    use ebb_dataplane_protocol::{NodeInfo, PgId};
    use ebb_metaplane_protocol::admin::Sizing;

    const NODE: u64 = 1 << 30;
    const BASIS: Basis = Basis {
        node_bytes: NODE,
        default_max: (8, Limit::Max),
        room: (u32::MAX, Limit::Disk),
        start_ms: None,
        own_machines: false,
    };

    /// A cluster whose nodes take over what is asked for as soon as they are wished for.
    struct Toy {
        status: ClusterStatus,
        sizer: Sizer,
        now_ms: u64,
        /// What each core adds to its counters in a second.
        wait_ms: u64,
        ghost_bytes: u64,
        device_ms: u64,
        own_machines: bool,
        /// The first node needs so many times as long for the same.
        slow: f64,
        start_ms: Option<u64>,
    }

    impl Toy {
        fn new(sizing: Sizing) -> Self {
            let mut status = empty_status(0);
            status.sizing = Some((sizing, String::new()));
            let mut toy = Self {
                status,
                sizer: Sizer::default(),
                now_ms: 0,
                wait_ms: 0,
                ghost_bytes: 0,
                device_ms: 0,
                own_machines: true,
                slow: 1.0,
                start_ms: None,
            };
            toy.resize(1);
            toy.status.nodes[0].cores[0].clean_bytes = NODE;
            toy
        }

        fn resize(&mut self, nodes: u32) {
            self.status.desired_nodes = nodes;
            self.status.map.nodes.truncate(nodes as usize);
            self.status.nodes.truncate(nodes as usize);
            for id in self.status.map.nodes.len() as u32 + 1..=nodes {
                self.status.map.nodes.push(NodeInfo {
                    id: NodeId(id),
                    store: u128::from(id),
                    state: NodeState::Active,
                    host: "h".into(),
                    ports: vec![1],
                    capacity_bytes: NODE,
                });
                self.status.nodes.push(NodeStatus {
                    name: String::new(),
                    node: NodeId(id),
                    heartbeat_age_ms: Some(0),
                    // Wrong clocks of nodes change nothing.
                    clock_ahead_ms: 3_600_000 * i64::from(id % 3) - 3_600_000,
                    acked_map: 0,
                    cores: vec![CoreStats::default()],
                    s3_error: None,
                });
            }
        }

        /// Nodes work for a second. `load`: what clients want, in nodes.
        fn work(&mut self, load: f64) {
            let n = self.status.nodes.len().max(1) as f64;
            for (i, core) in self.status.nodes.iter_mut().flat_map(|n| &mut n.cores).enumerate() {
                let slow = if i == 0 { self.slow } else { 1.0 };
                let share = (load / n * slow).min(1.0);
                // A node works a little for itself.
                core.busy_ms += 5 + (share * 990.0) as u64;
                core.reads += (share * 10_000.0) as u64;
                core.wait_ms += self.wait_ms + if share < 1.0 { 0 } else { 3_000 };
                core.ghost_bytes += self.ghost_bytes;
                core.device_ms += self.device_ms;
            }
        }

        /// Returns the number of nodes afterwards.
        fn run(&mut self, seconds: u64, load: f64) -> u32 {
            for _ in 0..seconds {
                self.now_ms += 1000;
                self.work(load);
                let basis =
                    Basis { start_ms: self.start_ms, own_machines: self.own_machines, ..BASIS };
                if let Some(wish) = self.sizer.wish(&self.status, basis, self.now_ms) {
                    self.resize(wish.nodes);
                }
            }
            self.status.desired_nodes
        }
    }

    #[test]
    fn load_brings_nodes_and_rest_takes_them_away() {
        let mut toy = Toy::new(Sizing::default());
        assert!((3..=4).contains(&toy.run(20, 2.0)), "{}", toy.status.desired_nodes);
        assert_eq!(toy.run(30, 0.3), 1, "the load fits on one");
        assert_eq!(toy.run(200, 0.0), 1, "the last one stays for a while");
        assert_eq!(toy.run(150, 0.0), 0, "nobody needs it");
        toy.status.wake_wanted = true;
        assert_eq!(toy.run(2, 0.0), 1, "a client does");
        toy.status.wake_wanted = false;
        toy.status.jobs.jobs = 1;
        assert_eq!(toy.run(400, 0.0), 1, "a job does");
    }

    #[test]
    fn data_of_jobs_brings_nodes_up_to_the_maximum_also_without_s3() {
        let mut toy = Toy::new(Sizing { max: 3, ..Sizing::default() });
        toy.status.jobs.jobs = 1;
        let fill = |toy: &mut Toy| {
            for core in toy.status.nodes.iter_mut().flat_map(|n| &mut n.cores) {
                // The journal and the index have a tenth of the device.
                core.capacity_bytes = NODE / 10 * 9;
                (core.dirty_bytes, core.pressure_permille) = (core.capacity_bytes / 100 * 82, 820);
            }
            toy.run(1, 0.0)
        };
        assert_eq!([(); 5].map(|()| fill(&mut toy)), [2, 3, 3, 3, 3]);
        toy.status.s3_error = Some(("away".into(), 0));
        assert_eq!(fill(&mut toy), 3);
    }

    #[test]
    fn a_job_that_waits_for_room_gets_two_nodes_at_once() {
        let mut toy = Toy::new(Sizing::default());
        toy.status.jobs.jobs = 1;
        assert_eq!(toy.run(10, 0.0), 1);
        let core = &mut toy.status.nodes[0].cores[0];
        (core.capacity_bytes, core.dirty_bytes) = (NODE, NODE / 10 * 9);
        core.pressure_permille = JOBS_PERMILLE_MAX;
        assert_eq!([toy.run(1, 0.0), toy.run(3, 0.0)], [3, 3]);
    }

    #[test]
    fn dirty_data_with_two_copies_has_two_nodes_or_none() {
        let mut toy = Toy::new(Sizing::default());
        toy.status.replicas = 2;
        assert_eq!(toy.run(60, 0.3), 2);
        toy.status.jobs.jobs = 1;
        assert_eq!(toy.run(400, 0.0), 2, "a job's data has two copies, too");
        toy.status.jobs.jobs = 0;
        let nodes: Vec<u32> = (0..400).map(|_| toy.run(1, 0.0)).collect();
        assert_eq!((nodes.last(), nodes.contains(&1)), (Some(&0), false), "both leave together");
        toy.status.wake_wanted = true;
        assert_eq!(toy.run(2, 0.0), 2);
    }

    #[test]
    fn a_job_that_announces_its_load_gets_nodes_before_it_has_it() {
        let speed = 10 * NODE_BYTES_PER_S / 4;
        for (start_ms, nodes) in [(60_000, 3), (2_000, 1)] {
            let mut toy = Toy::new(Sizing::default());
            toy.start_ms = Some(start_ms);
            assert_eq!(toy.run(60, 0.1), 1);
            toy.status.jobs = JobTotals {
                jobs: 1,
                peak_bytes_per_s: speed,
                capacity_bytes: 1,
                ..JobTotals::default()
            };
            assert_eq!(toy.run(5, 0.1), nodes, "starts take {start_ms} ms");
            toy.status.jobs = JobTotals::default();
            assert_eq!(toy.run(700, 0.1), 1, "the job has ended");
        }
    }

    #[test]
    fn nodes_come_for_requests_that_wait_and_for_a_cache_that_is_too_small() {
        let mut toy = Toy::new(Sizing::default());
        assert_eq!(toy.run(20, 0.5), 1);
        // Other programs have the processor for half of the time.
        toy.wait_ms = 400;
        assert_eq!(toy.run(5, 0.5), 4, "the node is full, though it isn't busy");
        toy.wait_ms = 0;
        assert_eq!(toy.run(60, 0.5), 1);
        toy.ghost_bytes = NODE / 4;
        assert_eq!(toy.run(50, 0.5), 1, "a short job starts no node");
        assert_eq!(toy.run(20, 0.5), 2, "one more would answer many reads");
    }

    #[test]
    fn a_light_load_on_a_busy_machine_brings_no_node() {
        for (own_machines, wait_ms) in [(false, 900), (true, 200)] {
            let mut toy = Toy::new(Sizing::default());
            (toy.own_machines, toy.wait_ms) = (own_machines, wait_ms);
            assert_eq!((0..60).map(|_| toy.run(1, 0.05)).max(), Some(1));
        }
    }

    #[test]
    fn a_full_device_brings_nodes_that_have_other_devices() {
        for (own_machines, nodes) in [(true, 4), (false, 1)] {
            let mut toy = Toy::new(Sizing::default());
            (toy.own_machines, toy.device_ms) = (own_machines, 980);
            assert_eq!(toy.run(4, 0.2), nodes);
        }
    }

    #[test]
    fn a_slow_node_makes_more_nodes_and_no_others_come_and_go() {
        for tenths in 1..40 {
            let load = f64::from(tenths) / 10.0;
            let mut toy = Toy::new(Sizing::default());
            toy.slow = 2.0;
            let nodes = toy.run(120, load);
            let after: Vec<u32> = (0..300).map(|_| toy.run(1, load)).collect();
            assert!(after.iter().all(|n| *n == nodes), "{load}: {nodes}, then {after:?}");
            assert!(f64::from(nodes) >= load, "{load}: {nodes}");
        }
    }

    #[test]
    fn a_controller_that_slept_takes_no_old_work_for_load() {
        let mut toy = Toy::new(Sizing { min: 2, ..Sizing::default() });
        assert_eq!(toy.run(60, 0.8), 2);
        // The nodes go on for a minute.
        (0..60).for_each(|_| toy.work(0.8));
        assert_eq!((0..20).map(|_| toy.run(1, 0.8)).max(), Some(2));
    }

    #[test]
    fn limits_hold_and_a_person_ends_it() {
        let mut toy = Toy::new(Sizing { min: 2, max: 3, dry_run: false });
        assert_eq!(toy.run(20, 9.0), 3);
        assert_eq!(toy.run(400, 0.0), 2);
        toy.status.sizing = None;
        assert_eq!(toy.run(20, 9.0), 2);
    }

    #[test]
    fn a_full_node_brings_more_though_others_have_room() {
        let mut toy = Toy::new(Sizing::default());
        toy.resize(2);
        for (node, pressure) in toy.status.nodes.iter_mut().zip([900, 300]) {
            let core = &mut node.cores[0];
            (core.capacity_bytes, core.pressure_permille) = (NODE, pressure);
            core.dirty_bytes = NODE / 1000 * u64::from(pressure);
        }
        assert_eq!(toy.run(6, 0.0), 3);
        toy.status.nodes[2].cores[0].capacity_bytes = NODE;
        toy.status.moves = vec![PgId(0)];
        assert_eq!(toy.run(60, 0.0), 3, "the third one has no group yet");
        toy.status.moves.clear();
        toy.status.nodes[0].cores[0].pressure_permille = 600;
        assert_eq!(toy.run(60, 0.0), 3);
    }

    #[test]
    fn dirty_data_keeps_its_nodes_while_s3_is_away() {
        let mut toy = Toy::new(Sizing::default());
        toy.resize(3);
        for node in &mut toy.status.nodes {
            node.cores[0].dirty_bytes = 100 << 20;
            node.s3_error = Some(("no answer".into(), 0));
        }
        assert_eq!(toy.run(400, 0.0), 3);
    }
}
