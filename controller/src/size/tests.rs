//! The rule on random histories, and on a toy cluster that does what the rule recommends. The first
//! seven tests are the properties in docs/change/SIZING-RULE.md, in that order.

use super::load::{LOAD_HISTORY_PRUNE_BATCH_SIZE, SAMPLE_AGE_MAX_MS};
use super::*;
use ebb_dataplane_protocol::seeds::seeds;

const GB: u64 = 1_000_000_000;
/// Nodes that start in 2 s.
const QUICK: AutoscalePolicy = AutoscalePolicy {
    node_capacity_bytes: 60 * GB,
    node_peak_bytes_per_s: GB,
    node_startup_duration_ms: 2_000,
    replica_count: 1,
    nodes_min: 0,
    keeps_last_node: false,
    nodes_max: 64,
    node_limit_cause: NodeLimitCause::Max,
};
/// Nodes that start in a minute.
const SLOW: AutoscalePolicy =
    AutoscalePolicy { node_capacity_bytes: 2_000 * GB, node_startup_duration_ms: 60_000, ..QUICK };

/// Numbers from a seed (SplitMix64).
struct Rng(u64);

impl Rng {
    fn uniform(&mut self, below: f64) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        below * ((x ^ (x >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }
    fn below(&mut self, end: u32) -> u32 {
        self.uniform(f64::from(end)) as u32
    }
    /// 0 in half of the cases.
    fn bytes(&mut self, below: f64) -> u64 {
        if self.below(2) == 0 { 0 } else { self.uniform(below) as u64 }
    }
}

/// Runs `check` on many seeds, or on `EBB_SEED`. A failure prints its seed.
fn for_seeds(check: impl Fn(&mut Rng)) {
    struct Seed(u64);
    impl Drop for Seed {
        fn drop(&mut self) {
            if std::thread::panicking() {
                eprintln!("EBB_SEED={}", self.0);
            }
        }
    }
    for seed in seeds(5_000) {
        let _seed = Seed(seed);
        check(&mut Rng(seed));
    }
}

/// Everything that a decision depends on.
#[derive(Clone, Debug)]
struct Case {
    samples: Vec<LoadSample>,
    jobs: Vec<JobLoad>,
    policy: AutoscalePolicy,
}

impl Case {
    /// A history that makes sense: a load that the nodes can serve, with noise.
    fn random(rng: &mut Rng) -> Self {
        let kind = if rng.below(2) == 0 { QUICK } else { SLOW };
        let policy =
            AutoscalePolicy { nodes_min: rng.below(3), nodes_max: 1 + rng.below(11), ..kind };
        let desired = rng.below(10);
        let active_node_count = if rng.below(4) == 0 { rng.below(desired + 1) } else { desired };
        let (nodes, cap) = (f64::from(active_node_count), policy.node_capacity_bytes as f64);
        let speed = rng.uniform(nodes);
        let unevictable_bytes = rng.bytes(1.2 * nodes * cap);
        let last = LoadSample {
            queue_to_service_time_ratio: if rng.below(8) == 0 { rng.uniform(2.0) } else { 0.0 },
            unevictable_bytes,
            dirty_bytes: rng.bytes(unevictable_bytes as f64),
            clean_cached_bytes: rng.bytes((nodes * cap - unevictable_bytes as f64).max(0.0)),
            cache_hit_bytes_per_s: rng.bytes(speed * GB as f64),
            ghost_hit_bytes_per_s: rng.bytes(0.3 * GB as f64),
            s3_flush_capacity_bytes_per_s: rng.bytes(GB as f64),
            desired_node_count: desired,
            active_node_count,
            leaving_node_count: u32::from(rng.below(8) == 0),
            ..LoadSample::default()
        };
        let rose = u64::from(rng.below(400));
        let sample = |t: u64| LoadSample {
            sampled_at_ms: t * 1000,
            summed_node_utilization: speed * (0.8 + rng.uniform(0.2)),
            desired_node_count: if t < rose { active_node_count } else { desired },
            ..last
        };
        let samples = (0..=rose + 1).map(sample).collect();
        let job =
            JobLoad { running_time_ms: 40_000, hinted_bytes_per_s: 3 * GB, ..JobLoad::default() };
        Self { samples, jobs: vec![job; rng.below(3) as usize], policy }
    }
    /// `seconds` samples like `sample`.
    fn steady(policy: AutoscalePolicy, seconds: u64, sample: LoadSample) -> Self {
        let at = |t| LoadSample { sampled_at_ms: t * 1000, ..sample };
        Self { samples: (0..seconds).map(at).collect(), jobs: Vec::new(), policy }
    }
    fn last(&self) -> &LoadSample {
        self.samples.last().expect("has samples")
    }
    fn recommend(&self) -> NodeCountRecommendation {
        recommend_node_count(&self.samples, &self.jobs, &self.policy, self.last().sampled_at_ms)
    }
    fn nodes(&self) -> u32 {
        self.recommend().node_count
    }
}

/// A cluster with a load. It knows speeds and waits a second late, as means over 3 s.
struct Toy {
    policy: AutoscalePolicy,
    load: f64,
    history: LoadHistory,
    now_ms: u64,
    active: u32,
    desired: u32,
    /// When the requested nodes arrive.
    starting: Vec<u64>,
    /// Speed and wait of the last three seconds.
    measured: [(f64, f64); 3],
}

impl Toy {
    fn new(policy: AutoscalePolicy, nodes: u32, load: f64) -> Self {
        Self {
            policy,
            load,
            history: LoadHistory::default(),
            now_ms: 0,
            active: nodes,
            desired: nodes,
            starting: Vec::new(),
            measured: [(0.0, 0.0); 3],
        }
    }
    /// One second. Nodes of one scale-up arrive one after the other, between 0.8 and 1.2 starts
    /// later.
    fn second(&mut self) -> u32 {
        self.now_ms += 1000;
        let waiting = self.starting.len();
        self.starting.retain(|at| *at > self.now_ms);
        self.active += (waiting - self.starting.len()) as u32;
        let mean = |of: fn(&(f64, f64)) -> f64| self.measured.iter().map(of).sum::<f64>() / 3.0;
        let asleep = self.active == 0 && self.load > 0.0;
        self.history.push(LoadSample {
            sampled_at_ms: self.now_ms,
            summed_node_utilization: if asleep {
                PLACEHOLDER_LOAD_TO_START_A_NODE
            } else {
                mean(|m| m.0)
            },
            queue_to_service_time_ratio: mean(|m| m.1),
            desired_node_count: self.desired,
            active_node_count: self.active,
            ..LoadSample::default()
        });
        let nodes = f64::from(self.active);
        let wait = if self.active > 0 { (self.load / nodes - 1.0).max(0.0) } else { 0.0 };
        self.measured.rotate_left(1);
        self.measured[2] = (self.load.min(nodes), wait);
        self.desired =
            recommend_node_count(self.history.samples(), &[], &self.policy, self.now_ms).node_count;
        let there = self.active + self.starting.len() as u32;
        for i in there..self.desired {
            let part = f64::from(i - there) / f64::from(self.desired - there);
            let start_ms = self.policy.node_startup_duration_ms as f64 * (0.8 + 0.4 * part);
            self.starting.push(self.now_ms + start_ms as u64);
        }
        self.starting.truncate(self.desired.saturating_sub(self.active) as usize);
        self.active = self.active.min(self.desired);
        self.desired
    }
    /// The recommendations of some seconds.
    fn run(&mut self, seconds: usize) -> Vec<u32> {
        (0..seconds).map(|_| self.second()).collect()
    }
}

#[test]
fn the_limit_holds_and_data_has_room_below_it() {
    for_seeds(|rng| {
        let mut case = Case::random(rng);
        case.policy.replica_count = 1 + rng.below(3);
        let (nodes, max) = (case.nodes(), case.policy.nodes_max);
        let has_capacity =
            u64::from(nodes) * case.policy.node_capacity_bytes >= case.last().unevictable_bytes;
        assert!(nodes == max || nodes < max && has_capacity, "{nodes} nodes: {case:?}");
    });
}

#[test]
fn more_load_or_one_more_job_never_means_fewer_nodes() {
    for_seeds(|rng| {
        let case = Case::random(rng);
        let mut more = case.clone();
        match rng.below(7) {
            0 => more.jobs.push(JobLoad {
                running_time_ms: 1,
                hinted_capacity_bytes: 70 * GB,
                ..JobLoad::default()
            }),
            signal => {
                let grows = |x: u64| x + x / 3 + GB / 20;
                let faster = 1.0 + rng.uniform(1.0);
                for s in &mut more.samples {
                    match signal {
                        1 => s.summed_node_utilization *= faster,
                        2 => s.queue_to_service_time_ratio += 0.3,
                        3 => s.unevictable_bytes = grows(s.unevictable_bytes),
                        4 => s.cache_hit_bytes_per_s = grows(s.cache_hit_bytes_per_s),
                        5 => s.ghost_hit_bytes_per_s = grows(s.ghost_hit_bytes_per_s),
                        _ => s.dirty_bytes = grows(s.dirty_bytes),
                    }
                }
            }
        }
        let (before, after) = (case.recommend(), more.recommend());
        assert!(after.node_count >= before.node_count, "{before:?}, then {after:?}: {case:?}");
    });
}

#[test]
fn a_constant_load_has_constant_nodes_after_two_minutes() {
    for tenths in 1..100 {
        for first in [0, 1, 5, 20] {
            let mut toy = Toy::new(QUICK, first, f64::from(tenths) / 10.0);
            let recommendations = toy.run(420);
            assert!(
                recommendations[120..].iter().all(|w| *w == recommendations[120]),
                "{tenths}/10: {recommendations:?}"
            );
            assert!(
                f64::from(recommendations[120]) >= toy.load,
                "{tenths}/10: {recommendations:?}"
            );
        }
    }
}

#[test]
fn a_job_that_lives_has_a_node() {
    for_seeds(|rng| {
        let mut case = Case::random(rng);
        case.jobs.push(JobLoad {
            running_time_ms: u64::from(rng.below(1_000_000)),
            ..JobLoad::default()
        });
        assert!(case.nodes() >= 1, "{case:?}");
    });
    let idle = Case::steady(
        QUICK,
        1_000,
        LoadSample { desired_node_count: 1, active_node_count: 1, ..LoadSample::default() },
    );
    assert_eq!(idle.nodes(), 0, "without a job the last node leaves");
}

#[test]
fn full_nodes_dont_multiply_while_others_start() {
    for policy in [QUICK, SLOW] {
        let mut toy = Toy::new(policy, 3, 2.0);
        toy.run(20);
        toy.load = 9.0;
        let mut recommendations = toy.run(150);
        recommendations.dedup();
        // Once 3.2 times as many, and then what the load needs.
        assert!(
            recommendations.contains(&10) && recommendations.iter().all(|w| *w <= 12),
            "{recommendations:?}"
        );
    }
}

#[test]
fn a_node_that_never_arrives_delays_a_shrink_by_three_starts_only() {
    // Three starts are longer than the scale-down window.
    let mut toy = Toy::new(AutoscalePolicy { node_startup_duration_ms: 200_000, ..SLOW }, 4, 4.0);
    let rose = toy.run(10).iter().position(|w| *w == 13).expect("full nodes multiply");
    toy.starting.fill(u64::MAX);
    toy.load = 0.5;
    let recommendations = toy.run(700);
    let fell = 10 + recommendations.iter().position(|w| *w < 13).expect("not blocked for ever");
    assert!((600..610).contains(&(fell - rose)), "from {rose} to {fell} s");
    assert_eq!(toy.desired, 1);
}

#[test]
fn without_s3_no_dirty_node_leaves() {
    for_seeds(|rng| {
        let mut case = Case::random(rng);
        // A lower limit is an order.
        case.policy.nodes_max = 12;
        case.samples.iter_mut().for_each(|s| s.s3_flush_capacity_bytes_per_s = 0);
        let (nodes, s) = (case.nodes(), case.last());
        assert!(s.dirty_bytes == 0 || nodes >= s.desired_node_count, "{nodes} nodes: {case:?}");
    });
    let clean = LoadSample {
        desired_node_count: 5,
        active_node_count: 5,
        clean_cached_bytes: 9 * GB,
        ..LoadSample::default()
    };
    assert_eq!(Case::steady(QUICK, 30, clean).nodes(), 1, "clean nodes do leave");
}

#[test]
fn a_lost_node_is_waited_for_and_the_others_dont_multiply() {
    let five = LoadSample {
        summed_node_utilization: 3.9,
        desired_node_count: 5,
        active_node_count: 5,
        ..LoadSample::default()
    };
    let mut case = Case::steady(SLOW, 400, five);
    assert_eq!(case.nodes(), 5);
    case.samples[390..].iter_mut().for_each(|s| s.active_node_count = 4);
    assert_eq!(case.nodes(), 5, "four are busy at 98 %, and the fifth comes back");
    case.samples.drain(..395);
    assert_eq!(case.nodes(), 5, "and a new controller knows as much");
}

#[test]
fn full_nodes_multiply_once_although_their_wait_is_known_late() {
    let mut toy = Toy::new(QUICK, 1, 0.7);
    toy.run(30);
    toy.load = 3.1;
    let recommendations = toy.run(20);
    assert_eq!(recommendations.iter().max(), Some(&4), "{recommendations:?}");
}

#[test]
fn the_last_node_has_a_longer_scale_down_window() {
    let idle = |seconds, nodes| {
        let idle = LoadSample {
            desired_node_count: nodes,
            active_node_count: nodes,
            ..LoadSample::default()
        };
        Case::steady(QUICK, seconds, idle).nodes()
    };
    assert_eq!([idle(20, 2), idle(21, 2), idle(300, 1), idle(301, 1)], [2, 1, 1, 0]);
}

#[test]
fn short_bursts_dont_start_and_stop_a_node_every_minute() {
    let mut toy = Toy::new(AutoscalePolicy { nodes_max: 2, ..QUICK }, 1, 0.1);
    let mut recommendations = Vec::new();
    for _ in 0..10 {
        for (load, seconds) in [(0.9, 5), (0.1, 55)] {
            toy.load = load;
            recommendations.extend(toy.run(seconds));
        }
    }
    recommendations.dedup();
    assert_eq!(recommendations, [1, 2, 1, 2], "it learns from the first return");
    assert_eq!(toy.run(600).last(), Some(&1), "the bursts have ended");
}

#[test]
fn a_reader_that_pauses_keeps_its_cache() {
    let reads = LoadSample {
        summed_node_utilization: 0.9,
        clean_cached_bytes: 170 * GB,
        cache_hit_bytes_per_s: GB * 8 / 10,
        desired_node_count: 3,
        active_node_count: 3,
        ..LoadSample::default()
    };
    let mut case = Case::steady(QUICK, 60, reads);
    assert_eq!(case.nodes(), 3);
    case.samples[55..].iter_mut().for_each(|s| s.cache_hit_bytes_per_s = 0);
    assert_eq!(case.nodes(), 3, "it may go on at once");
    case.samples.iter_mut().for_each(|s| s.cache_hit_bytes_per_s = 0);
    assert_eq!(case.nodes(), 2, "nobody reads it");
}

#[test]
fn invalid_samples_never_remove_a_node() {
    let policy = AutoscalePolicy { nodes_min: 2, nodes_max: 5, ..QUICK };
    let job = [JobLoad::default()];
    assert_eq!(recommend_node_count(&[], &[], &policy, 7).node_count, 2);
    assert_eq!(recommend_node_count(&[], &job, &QUICK, 7).node_count, 1);
    assert_eq!(recommend_node_count(&[], &[], &AutoscalePolicy::default(), 7).node_count, 0);

    let busy = LoadSample {
        summed_node_utilization: 2.9,
        desired_node_count: 3,
        active_node_count: 3,
        ..LoadSample::default()
    };
    let case = Case::steady(AutoscalePolicy { nodes_min: 7, nodes_max: 5, ..QUICK }, 30, busy);
    assert_eq!(case.nodes(), 5, "the maximum wins");

    let idle = LoadSample { summed_node_utilization: 0.1, ..busy };
    let case = Case::steady(QUICK, 30, idle);
    assert_eq!(case.nodes(), 1);
    for (sample, nodes) in
        [(idle, 3), (busy, 3), (LoadSample { unevictable_bytes: 200 * GB, ..idle }, 5)]
    {
        let case = Case::steady(QUICK, 30, sample);
        let late = recommend_node_count(
            &case.samples,
            &[],
            &QUICK,
            case.last().sampled_at_ms + SAMPLE_GAP_MAX_MS + 1,
        );
        assert_eq!(late.node_count, nodes, "an old sample, but its data is there");
    }
    for wrong in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
        for at in [15, 29] {
            let mut case = case.clone();
            case.samples[at].summed_node_utilization = wrong;
            assert_eq!(case.nodes(), 3, "speed {wrong}");
            case.samples[at] = LoadSample { queue_to_service_time_ratio: wrong, ..idle };
            case.samples[at].sampled_at_ms = at as u64 * 1000;
            assert_eq!(case.nodes(), 3, "wait {wrong}");
        }
    }
    for policy in [
        AutoscalePolicy { node_capacity_bytes: 0, ..QUICK },
        AutoscalePolicy { node_peak_bytes_per_s: 0, ..QUICK },
    ] {
        assert_eq!(Case { policy, ..case.clone() }.nodes(), 3, "no node leaves");
        assert_eq!(Case::steady(policy, 30, busy).nodes(), 10, "but more can come");
        let asleep = LoadSample {
            summed_node_utilization: PLACEHOLDER_LOAD_TO_START_A_NODE,
            unevictable_bytes: 1,
            ..LoadSample::default()
        };
        assert_eq!(Case::steady(policy, 1, asleep).nodes(), 1);
    }
    let huge =
        LoadSample { summed_node_utilization: f64::MAX, unevictable_bytes: u64::MAX, ..busy };
    let policy = AutoscalePolicy { node_capacity_bytes: 1, nodes_max: 9, ..QUICK };
    assert_eq!(Case::steady(policy, 30, huge).nodes(), 9);
}

#[test]
fn a_history_keeps_one_sample_a_second_for_as_long_as_decisions_need() {
    let longest = SCALE_DOWN_DELAY_MAX_MS
        .max(SCALE_TO_ZERO_DELAY_MS)
        .max(SCALE_UP_FOR_CACHE_DELAY_MS)
        .max(NODE_STARTUP_TIMEOUT_MULTIPLIER * NODE_STARTUP_DURATION_MAX_MS);
    assert!(SAMPLE_AGE_MAX_MS >= longest);
    let mut history = LoadHistory::default();
    let sample = |sampled_at_ms| LoadSample { sampled_at_ms, ..LoadSample::default() };
    // Five a second.
    for i in 0..20_000_u64 {
        history
            .push(LoadSample { summed_node_utilization: f64::from(i % 5 == 1), ..sample(i * 200) });
    }
    let (kept, last) = (history.samples(), 19_999 * 200);
    let needed = SAMPLE_AGE_MAX_MS as usize / 1000 + 1;
    assert!(
        (needed..needed + LOAD_HISTORY_PRUNE_BATCH_SIZE).contains(&kept.len()),
        "{}",
        kept.len()
    );
    assert!(kept.iter().all(|s| s.summed_node_utilization == 1.0), "the peak of each second");
    assert_eq!(kept.last().map(|s| s.sampled_at_ms), Some(last));

    history.push(sample(last + SAMPLE_GAP_MAX_MS));
    assert!(history.samples().len() > 1_000);
    history.push(sample(last + 2 * SAMPLE_GAP_MAX_MS + 1));
    assert_eq!(history.samples().len(), 1, "a peak may hide in a longer gap");
    history.push(sample(last));
    assert_eq!(history.samples(), [sample(last)], "the clock went back");
}

#[test]
fn reasons_are_sentences_with_numbers() {
    let says = |policy, seconds, nodes, sample, sentence: &str| {
        let desired = Case::steady(policy, seconds, sample).recommend();
        assert_eq!((desired.node_count, desired.reason.to_string().as_str()), (nodes, sentence));
    };
    let one = LoadSample { desired_node_count: 1, active_node_count: 1, ..LoadSample::default() };
    let two = LoadSample {
        summed_node_utilization: 1.0,
        desired_node_count: 2,
        active_node_count: 2,
        ..LoadSample::default()
    };
    let four = LoadSample {
        summed_node_utilization: 0.3,
        desired_node_count: 4,
        active_node_count: 4,
        ..LoadSample::default()
    };
    let limited = AutoscalePolicy { nodes_max: 4, node_limit_cause: NodeLimitCause::Disk, ..QUICK };
    says(
        QUICK,
        9,
        7,
        LoadSample { summed_node_utilization: 1.88, ..two },
        "2 nodes are 94 % busy, so 7 nodes are wanted",
    );
    says(
        QUICK,
        9,
        4,
        LoadSample { summed_node_utilization: 1.0, ..one },
        "1 node is 100 % busy, so 4 nodes are wanted",
    );
    says(
        QUICK,
        9,
        7,
        LoadSample { queue_to_service_time_ratio: 0.8, ..two },
        "requests wait for 2 nodes, so 7 nodes are wanted",
    );
    says(
        QUICK,
        9,
        3,
        LoadSample { summed_node_utilization: 1.7, ..two },
        "the load needs 3 nodes, and keeps them 57 % busy",
    );
    says(
        QUICK,
        9,
        1,
        LoadSample {
            summed_node_utilization: PLACEHOLDER_LOAD_TO_START_A_NODE,
            ..LoadSample::default()
        },
        "a client needs a node",
    );
    let sentence = "7 nodes would be better, but the disk has room for 4";
    says(limited, 9, 4, LoadSample { summed_node_utilization: 1.9, ..two }, sentence);
    let data = LoadSample { unevictable_bytes: 110 * GB, dirty_bytes: 100 * GB, ..one };
    says(QUICK, 9, 3, data, "100.0 GB that S3 doesn't have yet need 3 nodes");
    says(AutoscalePolicy { nodes_min: 3, ..QUICK }, 9, 3, two, "the minimum is 3 nodes");
    let misses = LoadSample { clean_cached_bytes: 119 * GB, ghost_hit_bytes_per_s: GB / 5, ..two };
    says(QUICK, 99, 3, misses, "one more node would answer 200.0 MB/s that S3 answers now");

    says(QUICK, 99, 2, two, "2 nodes are right for the load");
    says(QUICK, 99, 1, four, "the load of the last 20 s fits on 1 node");
    says(QUICK, 999, 0, one, "no node was needed in the last 300 s");
    says(QUICK, 9, 4, four, "no node leaves until the load has been watched for 20 s");
    says(QUICK, 2, 4, LoadSample { active_node_count: 1, ..four }, "3 nodes are starting");
    says(QUICK, 99, 4, LoadSample { leaving_node_count: 1, ..four }, "1 node is leaving");
    let hits = LoadSample { clean_cached_bytes: 240 * GB, cache_hit_bytes_per_s: GB / 3, ..four };
    says(QUICK, 99, 4, hits, "with 3 nodes the cache would miss 83.3 MB/s more");
    let dirty = LoadSample { unevictable_bytes: 2 * GB, dirty_bytes: 2 * GB, ..four };
    says(QUICK, 99, 4, dirty, "S3 is too slow for 2.0 GB of dirty data: no node leaves");

    let jobs = vec![JobLoad { hinted_bytes_per_s: 3 * GB, ..JobLoad::default() }];
    let case = Case { jobs, ..Case::steady(SLOW, 9, one) };
    let sentence = "the load and the hints of new jobs need 3 nodes";
    assert_eq!((case.nodes(), case.recommend().reason.to_string().as_str()), (3, sentence));
    let case = Case { policy: QUICK, ..case };
    assert_eq!(case.nodes(), 1, "hints don't count where nodes start quickly");
}

#[test]
fn a_hint_that_lies_brings_no_more_than_the_maximum_and_soon_none() {
    let one = LoadSample { desired_node_count: 1, active_node_count: 1, ..LoadSample::default() };
    let nodes = |running_time_ms| {
        let jobs =
            vec![JobLoad { running_time_ms, hinted_bytes_per_s: 9_999 * GB, ..JobLoad::default() }];
        Case { jobs, ..Case::steady(AutoscalePolicy { nodes_max: 7, ..SLOW }, 9, one) }.nodes()
    };
    assert_eq!([0, 2 * SLOW.node_startup_duration_ms].map(nodes), [7, 1]);
}
