//! What clients want, second by second, whatever the number of nodes. GB and GB/s.

use std::f64::consts::{PI, TAU};

/// What one node can do, and how long it takes to start.
#[derive(Clone, Copy)]
pub(crate) struct Kind {
    /// GB/s to and from clients.
    pub(crate) speed: f64,
    /// GB.
    pub(crate) space: f64,
    /// Seconds from requesting a node until it serves.
    pub(crate) start: usize,
}

/// Processes on a machine that runs already.
pub(crate) const QUICK: Kind = Kind { speed: 1.0, space: 60.0, start: 2 };
/// Machines of a cloud.
pub(crate) const SLOW: Kind = Kind { speed: 1.0, space: 2000.0, start: 60 };

/// Numbers from a seed (SplitMix64).
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn uniform(&mut self, low: f64, high: f64) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        low + (high - low) * ((x ^ (x >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }
    /// With a mean of `mean`.
    fn exponential(&mut self, mean: f64) -> f64 {
        -mean * (1.0 - self.uniform(0.0, 1.0)).ln()
    }
    /// With a mean of 0 and a deviation of 1 (Box and Muller).
    pub(crate) fn normal(&mut self) -> f64 {
        self.exponential(2.0).sqrt() * (TAU * self.uniform(0.0, 1.0)).cos()
    }
}

/// A job: from when to when, what it hinted, and what it really does from its start on.
pub(crate) struct Work {
    pub(crate) start: usize,
    pub(crate) end: usize,
    /// GB/s and GB; 0: no hint.
    pub(crate) hint: (f64, f64),
    /// GB/s.
    pub(crate) speed: Vec<f64>,
    /// GB of ephemeral data.
    pub(crate) stored: Vec<f64>,
}

/// One trace, with a value for each second.
pub(crate) struct Trace {
    pub(crate) load: Vec<f64>,
    /// GB that S3 doesn't have, if it takes what it can.
    pub(crate) dirty: Vec<f64>,
    pub(crate) ephemeral: Vec<f64>,
    /// Part of the load that reads the working set again.
    pub(crate) reread: Vec<f64>,
    /// GB of that set.
    pub(crate) set: Vec<f64>,
    /// What S3 can take, GB/s.
    pub(crate) s3: Vec<f64>,
    pub(crate) jobs: Vec<Work>,
    /// Think time and service time of the clients, divided by their service time. Clients that
    /// think hide what they want when nodes are full.
    pub(crate) think: f64,
}

impl Trace {
    fn new(load: Vec<f64>, think: f64) -> Self {
        let all = |x: f64| vec![x; load.len()];
        Self {
            dirty: all(0.0),
            ephemeral: all(0.0),
            reread: all(0.0),
            set: all(1.0),
            s3: all(2.0),
            jobs: Vec::new(),
            think,
            load: load.into_iter().map(|x| x.max(0.0)).collect(),
        }
    }
    /// With writes, which are dirty until S3 takes them.
    fn writing(mut self, writes: impl Fn(usize) -> f64) -> Self {
        let mut dirty = 0.0_f64;
        for t in 0..self.load.len() {
            dirty = (dirty + writes(t) - self.s3[t]).max(0.0);
            self.dirty[t] = dirty;
        }
        self
    }
    /// Data of jobs that move nothing: `nodes` is how many nodes it fills, second by second. There
    /// is a job while there is data.
    pub(crate) fn of_data(nodes: &[f64], kind: &Kind) -> Self {
        let mut jobs: Vec<Work> = Vec::new();
        for (t, stored) in nodes.iter().map(|n| n * kind.space).enumerate() {
            match jobs.last_mut().filter(|job| job.end == t) {
                _ if stored == 0.0 => {}
                Some(job) => {
                    job.end += 1;
                    job.speed.push(0.0);
                    job.stored.push(stored);
                }
                None => {
                    let (speed, stored) = (vec![0.0], vec![stored]);
                    jobs.push(Work { start: t, end: t + 1, hint: (0.0, 0.0), speed, stored });
                }
            }
        }
        Self::new(vec![0.0; nodes.len()], 1.0).with_jobs(jobs)
    }
    fn with_jobs(mut self, jobs: Vec<Work>) -> Self {
        for job in &jobs {
            for (sum, stored) in self.ephemeral[job.start..].iter_mut().zip(&job.stored) {
                *sum += stored;
            }
        }
        self.jobs = jobs;
        self
    }
    /// GB that can't be dropped.
    pub(crate) fn keep(&self, t: usize) -> f64 {
        self.dirty[t] + self.ephemeral[t]
    }
    /// Nodes that are needed, as a fraction.
    pub(crate) fn need(&self, t: usize, kind: &Kind) -> f64 {
        (self.load[t] / kind.speed).max(self.keep(t) / kind.space)
    }
}

/// Speed of sort, video and sort on Pocket (OSDI 2018) every two seconds, in tenths of GB/s. Read
/// off its authors' log and rounded, without the pauses at both ends.
const POCKET: &[u32] = &[
    2, 8, 26, 34, 25, 7, 0, 1, 21, 30, 29, 20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
    0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0, 0, 1, 1, 0, 0, 1, 8, 14, 17, 18, 9, 1, 13,
    19, 18, 18, 18, 23, 29, 29, 28, 30, 11, 20, 7, 3, 9, 53, 39, 3, 4, 3, 17, 10, 7, 4, 7, 5, 5, 6,
    4, 2, 1, 0, 2, 2, 0, 1, 0, 3, 4, 8, 6, 3, 2, 1, 1, 1,
];

pub(crate) fn sort_video_sort(_: &mut Rng, _: &Kind) -> Trace {
    let mut load = vec![0.0; 38];
    load.extend(POCKET.iter().flat_map(|x| [f64::from(*x) / 10.0; 2]));
    load.extend([0.0; 116]);
    // From, to, hinted GB, and from when to when the job stores how many GB.
    let spans = [
        (20, 79, 12.0, 40.0, 50.0, 10.4),
        (100, 311, 18.0, 125.0, 175.0, 18.2),
        (145, 212, 12.0, 150.0, 175.0, 10.4),
    ];
    let jobs = spans.map(|(start, end, hint, from, to, top)| Work {
        start,
        end,
        hint: (3.0, hint),
        speed: (start..end)
            .map(|t| load[t] / spans.iter().filter(|s| s.0 <= t && t < s.1).count() as f64)
            .collect(),
        stored: (start..end)
            .map(|t| ((t as f64 - from) / (to - from)).clamp(0.0, 1.0) * top)
            .collect(),
    });
    Trace::new(load, 1.5).with_jobs(jobs.into())
}

/// Noise of about ±1 that forgets in a minute.
fn wander(rng: &mut Rng, n: usize) -> Vec<f64> {
    let keep = (-1.0_f64 / 60.0).exp();
    let mut x = 0.0;
    let mut next = || {
        x = keep * x + (1.0 - keep * keep).sqrt() * rng.normal();
        (x / 2.0).clamp(-1.0, 1.0)
    };
    (0..n).map(|_| next()).collect()
}

pub(crate) fn day_and_night(rng: &mut Rng, kind: &Kind) -> Trace {
    let n = 86_400;
    let top = rng.uniform(2.0, 5.0);
    let mut load = wander(rng, n);
    for (t, load) in load.iter_mut().enumerate() {
        let hour = t as f64 * 24.0 / n as f64;
        let sun = ((hour - 7.0) / 12.0 * PI).sin().clamp(0.0, 1.0);
        let day = (7.0..=19.0).contains(&hour);
        *load = if day { top * sun * (1.0 + 0.15 * *load) } else { 0.0 };
    }
    let mut burst = |from: f64, to: f64, top: f64| {
        let start = (rng.uniform(from, to) % 24.0 / 24.0 * n as f64) as usize;
        let end = (start + rng.uniform(60.0, 300.0) as usize).min(n);
        let more = rng.uniform(0.5, top);
        load[start..end].iter_mut().for_each(|x| *x += more);
    };
    (0..12).for_each(|_| burst(7.0, 19.0, 4.0));
    (0..2).for_each(|_| burst(20.0, 30.0, 2.0));
    let mut trace = Trace::new(load.clone(), rng.uniform(1.0, 3.0)).writing(|t| load[t] * 0.2);
    trace.reread = load.iter().map(|x| x * 0.6).collect();
    trace.set = vec![0.8 * kind.space; n];
    trace
}

pub(crate) fn constant(rng: &mut Rng, _: &Kind) -> Trace {
    let mean = rng.uniform(1.0, 8.0);
    let mut load = wander(rng, 7_200);
    for x in &mut load {
        *x = mean * (1.0 + 0.2 * (*x + rng.uniform(-0.5, 0.5)).clamp(-1.0, 1.0));
    }
    Trace::new(load.clone(), rng.uniform(1.0, 3.0)).writing(|t| load[t] * 0.2)
}

pub(crate) fn step(rng: &mut Rng, _: &Kind) -> Trace {
    let low = rng.uniform(0.5, 2.5);
    let at = |t| if (1_200..2_700).contains(&t) { 4.0 * low } else { low };
    let load = (0..5_400).map(|t| at(t) * (1.0 + 0.03 * rng.normal())).collect();
    Trace::new(load, rng.uniform(1.0, 3.0)).writing(|t| at(t) * 0.2)
}

/// Queries whose intermediate data spans eight decades. A few have most of the bytes, and none
/// gives hints.
pub(crate) fn tenants(rng: &mut Rng, _: &Kind) -> Trace {
    let n = 10_800;
    let (mut load, mut jobs, mut t) = (vec![0.0; n], Vec::new(), 0.0);
    loop {
        t += rng.exponential(15.0);
        if t >= n as f64 - 5.0 {
            break;
        }
        let size = (0.02_f64.ln() + 3.0 * rng.normal()).exp().min(300.0);
        let speed = (size / 3.0).min(0.3 * size.sqrt()).min(3.0);
        let start = t as usize;
        let time = ((2.0 * size / speed) as usize + 1).min(n - start);
        let mean = speed.min(2.0 * size / time as f64);
        load[start..start + time].iter_mut().for_each(|x| *x += mean);
        jobs.push(Work {
            start,
            end: start + time,
            hint: (0.0, 0.0),
            speed: vec![mean; time],
            stored: (0..time).map(|t| (t as f64 * speed).min(size)).collect(),
        });
    }
    Trace::new(load, rng.uniform(1.0, 3.0)).with_jobs(jobs)
}

pub(crate) fn growing_set(rng: &mut Rng, kind: &Kind) -> Trace {
    let load: Vec<f64> = (0..10_800).map(|_| 0.6 * (1.0 + 0.05 * rng.normal())).collect();
    let mut trace = Trace::new(load, rng.uniform(1.0, 3.0));
    trace.reread = trace.load.iter().map(|x| x * 0.9).collect();
    let grown = |t: usize| ((t as f64 - 1_800.0) / 5_400.0).clamp(0.0, 1.0);
    trace.set = (0..10_800).map(|t| (0.3 + 3.7 * grown(t)) * kind.space).collect();
    trace
}

/// Half of the jobs announce ten times what they need, the others nothing.
pub(crate) fn wrong_hints(rng: &mut Rng, _: &Kind) -> Trace {
    let n = 7_200;
    let (mut load, mut jobs, mut start) = (vec![0.0; n], Vec::new(), 60);
    while start < n - 600 {
        let time = rng.uniform(90.0, 400.0) as usize;
        let (peak, period) = (rng.uniform(0.3, 3.0), rng.uniform(8.0, 30.0));
        let works = |t: usize| (t as f64 / period).sin() > -0.3;
        let speed: Vec<f64> = (0..time).map(|t| if works(t) { peak } else { 0.0 }).collect();
        load[start..].iter_mut().zip(&speed).for_each(|(sum, x)| *sum += x);
        jobs.push(Work {
            start,
            end: start + time,
            hint: if rng.uniform(0.0, 1.0) < 0.5 { (10.0 * peak, 100.0) } else { (0.0, 0.0) },
            speed,
            stored: (0..time).map(|t| 10.0 * t as f64 / (time - 1) as f64).collect(),
        });
        start += rng.exponential(240.0) as usize + 5;
    }
    Trace::new(load, rng.uniform(1.0, 3.0)).with_jobs(jobs)
}

pub(crate) fn slow_s3(rng: &mut Rng, _: &Kind) -> Trace {
    let high = rng.uniform(3.0, 6.0);
    let busy = |t| t < 1_800;
    let load = (0..7_200)
        .map(|t| if busy(t) { high } else { 0.3 } * (1.0 + 0.05 * rng.normal()))
        .collect();
    let mut trace = Trace::new(load, rng.uniform(1.0, 3.0));
    trace.s3[1_501..4_500].fill(0.03);
    trace.writing(|t| if busy(t) { 0.8 } else { 0.02 })
}
