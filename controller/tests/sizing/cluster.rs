//! A simulated cluster that serves a trace, with as many nodes as a sizing rule asks for, and what
//! an oracle would pay for the same trace.

use crate::traces::{Kind, Rng, Trace};
use ebb_controller::size::{JobLoad, LoadHistory, LoadSample, PLACEHOLDER_LOAD_TO_START_A_NODE};

/// The random parts of a run.
pub(crate) struct Luck {
    /// Factors of each second's measured speed and wait.
    pub(crate) noise: Vec<[f64; 2]>,
    /// Factors of the times that nodes take to start, in order.
    pub(crate) starts: Box<dyn Iterator<Item = f64>>,
}

impl Luck {
    pub(crate) fn new(seed: u64, seconds: usize) -> Self {
        let mut rng = Rng(seed);
        let noise = (0..seconds).map(|_| [(); 2].map(|()| 1.0 + 0.05 * rng.normal())).collect();
        Self { noise, starts: Box::new(std::iter::repeat_with(move || rng.uniform(0.8, 1.2))) }
    }
}

/// The inputs of a sizing rule.
pub(crate) struct Seen<'a> {
    pub(crate) history: &'a LoadHistory,
    pub(crate) jobs: &'a [JobLoad],
    pub(crate) now_ms: u64,
}

/// What a run cost, and how well it served.
pub(crate) struct Served {
    /// Node-seconds, from the request for a node until it has left.
    pub(crate) paid: f64,
    /// Part of what the paid nodes could have moved.
    pub(crate) used: f64,
    /// Part of the time with too few nodes.
    pub(crate) short: f64,
    /// The recommendation of each second.
    pub(crate) recommendations: Vec<u32>,
}

/// Bytes of GB, or of GB/s.
fn bytes(gb: f64) -> u64 {
    (gb * 1e9).round() as u64
}

/// Part of the repeated reads that `space` GB of cache answer.
fn hit(space: f64, set: f64) -> f64 {
    (space / set).clamp(0.0, 1.0).powf(0.7)
}

/// Serves `trace` with `first` nodes, and then as many as `decide` recommends. `late_wait`: the
/// wait of requests is known like speeds, a second late and as a mean over 3 s; else at once.
pub(crate) fn serve(
    trace: &Trace,
    kind: &Kind,
    first: u32,
    mut luck: Luck,
    late_wait: bool,
    mut decide: impl FnMut(&Seen<'_>) -> u32,
) -> Served {
    let n = trace.load.len();
    let mut history = LoadHistory::default();
    let (mut active, mut desired) = (first, first);
    // When they serve, and when they are gone; the latest last.
    let (mut starting, mut leaving): (Vec<usize>, Vec<f64>) = (Vec::new(), Vec::new());
    let (mut cache, mut evicted) = (0.0_f64, false);
    let (mut speeds, mut waits) = (vec![0.0; n], vec![0.0; n]);
    let mut served =
        Served { paid: 0.0, used: 0.0, short: 0.0, recommendations: Vec::with_capacity(n) };
    let mut running: Vec<usize> = Vec::new();
    let mut next_job = 0;
    for t in 0..n {
        let arrived = starting.iter().filter(|at| **at <= t).count();
        starting.drain(..arrived);
        active += arrived as u32;
        leaving.retain(|at| *at > t as f64);

        // What clients get, and what nodes see of what clients want.
        let load = trace.load[t] / kind.speed;
        let nodes = f64::from(active);
        let got = if load > 0.0 { (nodes / load).min(1.0) } else { 1.0 };
        speeds[t] = load * got * luck.noise[t][0];
        if 0.0 < nodes && nodes < load {
            waits[t] = trace.think * ((load / nodes).min(10.0) - 1.0) * luck.noise[t][1];
        }
        let (reread, set) = (trace.reread[t], trace.set[t]);
        let free_space = (nodes * kind.space - trace.keep(t)).max(0.0);
        let hits = hit(cache, set);
        evicted |= active > 0 && 0.95 * free_space <= cache && cache < set;
        let ghost = if evicted { reread * (hit(cache + kind.space, set) - hits) } else { 0.0 };
        cache = (cache + reread * got * (1.0 - hits)).min(free_space).min(set);

        // The controller knows speeds a second late, as a mean over 3 s.
        let mean = |all: &[f64]| {
            let last = &all[t.saturating_sub(3)..t];
            last.iter().sum::<f64>() / last.len().max(1) as f64
        };
        let before = t.saturating_sub(1);
        history.push(LoadSample {
            sampled_at_ms: t as u64 * 1000,
            summed_node_utilization: if active == 0 && load > 0.0 {
                PLACEHOLDER_LOAD_TO_START_A_NODE
            } else {
                mean(&speeds)
            },
            queue_to_service_time_ratio: if late_wait { mean(&waits) } else { waits[t] },
            unevictable_bytes: bytes(trace.keep(before)),
            dirty_bytes: bytes(trace.dirty[before]),
            clean_cached_bytes: bytes(cache),
            kept_bytes: 0,
            is_kept_size_unknown: false,
            cache_hit_bytes_per_s: bytes(reread * got * hits),
            ghost_hit_bytes_per_s: bytes(ghost),
            s3_flush_capacity_bytes_per_s: bytes(trace.s3[t] / 2.0),
            desired_node_count: desired,
            active_node_count: active,
            leaving_node_count: leaving.len() as u32,
        });
        served.recommendations.push(desired);
        while trace.jobs.get(next_job).is_some_and(|job| job.start <= t) {
            running.push(next_job);
            next_job += 1;
        }
        running.retain(|job| t < trace.jobs[*job].end);
        let job = |job: &usize| {
            let job = &trace.jobs[*job];
            let known = (t - job.start).saturating_sub(2);
            JobLoad {
                running_time_ms: (t - job.start) as u64 * 1000,
                hinted_bytes_per_s: bytes(job.hint.0),
                hinted_capacity_bytes: bytes(job.hint.1),
                measured_bytes_per_s: bytes(job.speed[known] * got),
                used_bytes: bytes(job.stored[known]),
            }
        };
        let jobs: Vec<JobLoad> = running.iter().map(job).collect();
        desired = decide(&Seen { history: &history, jobs: &jobs, now_ms: t as u64 * 1000 });

        while desired > active + starting.len() as u32 {
            if leaving.pop().is_some() {
                active += 1;
            } else {
                let time = kind.start as f64 * luck.starts.next().expect("no end of luck");
                starting.push(t + (time.round_ties_even() as usize).max(1));
                starting.sort_unstable();
            }
        }
        while desired < active + starting.len() as u32 {
            if starting.pop().is_some() {
                continue;
            }
            let nodes = f64::from(active);
            assert!((nodes - 1.0) * kind.space >= trace.keep(t), "{t} s: data needs this node");
            let flush = trace.dirty[t] / nodes / (trace.s3[t] / 2.0).max(1e-3);
            leaving.push(t as f64 + 1.0 + flush + trace.ephemeral[t] / nodes / 0.5);
            cache *= (nodes - 1.0) / nodes;
            active -= 1;
        }
        served.paid += f64::from(active) + (starting.len() + leaving.len()) as f64;
        served.used += load.min(f64::from(active));
        if trace.need(t, kind) > f64::from(active) + 1e-9 {
            served.short += 1.0 / n as f64;
        }
    }
    served.used /= served.paid.max(1.0);
    served
}

/// A rule that knows the future: it starts whole nodes in time, and keeps them over pauses
/// that are shorter than a start.
pub(crate) struct Oracle {
    /// Nodes that the first second needs, as a fraction.
    pub(crate) first: f64,
    pub(crate) peak: u32,
    /// Node-seconds.
    pub(crate) paid: f64,
}

impl Oracle {
    pub(crate) fn new(trace: &Trace, kind: &Kind) -> Self {
        let whole = |t: usize| {
            let need = (trace.need(t, kind) - 1e-6).ceil() as u32;
            let mut nodes = need.max(u32::from(trace.keep(t) > 1e-6));
            // One more for the cache, as long as it gives enough hits.
            let hits = |nodes: u32| hit(f64::from(nodes) * kind.space, trace.set[t]);
            while (1..9).contains(&nodes)
                && trace.reread[t] * (hits(nodes + 1) - hits(nodes)) > 0.1 * kind.speed
            {
                nodes += 1;
            }
            nodes
        };
        let whole: Vec<u32> = (0..trace.load.len()).map(whole).collect();
        let peak = whole.iter().copied().max().unwrap_or(0);
        let mut paid = 0;
        for level in 1..=peak {
            let mut last: Option<usize> = None;
            for t in (0..whole.len()).filter(|t| whole[*t] >= level) {
                // A pause costs the pause, or a start.
                paid += 1 + last.map_or(kind.start, |last| (t - last - 1).min(kind.start));
                last = Some(t);
            }
        }
        Self { first: trace.need(0, kind), peak, paid: paid as f64 }
    }
}
