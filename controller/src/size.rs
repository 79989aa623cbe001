//! How many data nodes there should be: what the cluster did in the last minutes → a number and a
//! reason. Pure, so that every decision can be tested.
//!
//! * **More** nodes are wished for at once: for data that S3 doesn't have, for load, for a cache
//!   that is too small.
//! * **Fewer** nodes are wished for when fewer would have been enough for a while, the *hold*.
//! * **Which** node leaves, and when it may stop (I8), is decided by [`crate::plan`].
//!
//! docs/SIZING.md explains the rule to people. Its simulations are the source of all figures in the
//! comments of constants here. `tests/sizing` runs them.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fmt;

/// More nodes above this share of their speed. The ratio of `BUSY` and [`CALM`] must be larger than
/// that of a noisy load's peaks and valleys (1.2 to 0.8). With 0.75 and 0.60, 14 of 20 runs changed
/// direction more than once in ten minutes.
const BUSY: f64 = 0.80;
/// Fewer nodes, if these stay below this share of their speed and of their space. See [`BUSY`].
const CALM: f64 = 0.55;
/// Share of a node's space for data that can't be dropped. Writers fill the rest while the next
/// node starts.
const ROOM: f64 = 0.80;
/// Nodes are full above this share of their speed. It isn't 1, because a full node's figures are
/// off by some percent. Between 0.85 and 0.99 the results hardly differ.
const FULL: f64 = 0.93;
/// Nodes are also full if requests wait for longer than this share of the time that they are
/// served. It finds full nodes whose declared speed is too high. Between 0.2 and 1.5 the costs
/// differ by a sixth at most.
const WAIT: f64 = 0.5;
/// The growth factor for full nodes: the controller can't see how much more their clients want.
/// `4 * BUSY`: a load that grows to four times needs one round of starts. With "at most double"
/// such a step took 96 s instead of 58 s, with nodes that start in 60 s.
const SURGE: f64 = 3.2;
/// [`Sample::wait`] is a mean over 3 s, and known a second late. Until nodes have served for so
/// long, it speaks of the time without them, and full nodes would multiply again: 1, 4, 13 and 42
/// nodes for a load of 2.8.
const SETTLE_MS: u64 = 5_000;
/// A missing node is waited for during so many starts. The slowest start takes 1.2 times as long as
/// usual. With 1, full nodes multiply again before the last ones arrive.
const ARRIVAL_STARTS: u64 = 3;

/// The hold, in starts: to keep a node should cost as much as to start it again. With 300 s for
/// all nodes, sort-video-sort costs 8.2 instead of 2.8 times as much as with an oracle.
const HOLD_STARTS: u64 = 10;
/// The shortest hold. With 60 s, sort-video-sort costs 4.6 times as much as with an oracle.
const HOLD_MIN_MS: u64 = 20_000;
/// The longest hold. With nodes that start in 60 s and wrong hints, 100 s leave too few nodes for
/// 8 instead of 4 % of the time, and 600 s cost a fifth more.
const HOLD_MAX_MS: u64 = 300_000;
/// The hold of the last node, with which the whole cache goes. With 20 s, many small jobs on nodes
/// that start in 60 s have too few nodes for 17 instead of 3 % of the time.
const HOLD_LAST_MS: u64 = 300_000;
/// The hold of a second node that came back within this time after it had left. Else a light load
/// in bursts starts and stops it every minute. Not after bursts that needed more nodes: then many
/// small jobs would cost 2.6 instead of 2.2 times as much as with an oracle.
const BURSTS_MS: u64 = 300_000;

/// Hints of a job count for so many starts: the nodes arrive, and the job has time to begin.
const HINT_STARTS: f64 = 1.5;
/// Hints count only if a start takes longer than this. With starts of 2 s they gain nothing, and
/// wrong hints are expensive.
const HINT_START_MS: u64 = 10_000;

/// One more node for the cache, if it would answer more than this share of a node's speed. With
/// this and [`LOST`], 88 instead of 61 % of repeated reads of a growing working set are hits, for
/// 2.2 times the nodes.
const GHOST: f64 = 0.10;
/// Time for which that must be so, so that a short job doesn't start nodes for its files. Between
/// 10 s and 300 s the results hardly differ.
const GHOST_MS: u64 = 60_000;
/// A cache that is less full than this needs time, not space. Without this limit, a growing working
/// set gets 17 times as many nodes.
const CACHE_FULL: f64 = 0.90;
/// Fewer nodes may lose so many hits, as a share of a node's speed. Half of [`GHOST`], so that a
/// node that came for the cache doesn't leave at once.
const LOST: f64 = 0.05;
/// Seconds that S3 may take for the dirty data of all leaving nodes. Until then they cost as much
/// as before, and their groups are moving.
const FLUSH_S: f64 = 60.0;

/// Without a sample for so long, the load is unknown: a peak could hide in the gap.
const GAP_MS: u64 = 5_000;
/// A faster start counts as this. Samples come once a second and can't show shorter times.
const START_MIN_MS: u64 = 1_000;
/// A slower start counts as this. It bounds the [`History`].
const START_MAX_MS: u64 = 600_000;
/// Age up to which a [`History`] keeps samples: `ARRIVAL_STARTS` of the slowest starts, which is
/// longer than each hold.
const HISTORY_MS: u64 = 1_800_000;
/// Older samples that a [`History`] may have.
const OLD_MAX: usize = 100;

/// The speed to report when no node serves and a client needs one (`wake_wanted`): any load wakes
/// one node.
pub const WAKE_SPEED: f64 = 0.001;

/// What the cluster did in one second. All sums are over all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    /// When, by a clock that doesn't go back.
    pub at_ms: u64,
    /// Load, in nodes: three nodes at 50 % are 1.5. The busiest of bytes/s, requests/s, processor
    /// and device; a mean over 3 s.
    pub speed: f64,
    /// Time that requests wait for a node's processor or device, divided by the time that they are
    /// served. Without requests: 0. Waiting for S3, or for a group that moves, doesn't count: more
    /// nodes don't end it.
    pub wait: f64,
    /// Data that can't be dropped: dirty, pinned, and ephemeral data of jobs. At least
    /// `pressure_permille` of the capacity.
    pub keep_bytes: u64,
    /// Data that S3 doesn't have yet.
    pub dirty_bytes: u64,
    /// Data in the cache.
    pub clean_bytes: u64,
    /// Reads answered from the cache.
    pub hit_bytes_per_s: u64,
    /// Reads from S3 that the cache would have answered with one more node.
    pub ghost_bytes_per_s: u64,
    /// Speed at which S3 takes dirty data. While nothing is flushed: that of the last flush. 0: S3
    /// is away.
    pub s3_bytes_per_s: u64,
    /// The wish in force.
    pub wish: u32,
    /// Nodes that serve.
    pub active: u32,
    /// Nodes that drain.
    pub leaving: u32,
}

/// A job that runs now. Hints that it didn't give are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Job {
    /// Time since its start.
    pub age_ms: u64,
    /// Speed that it announced.
    pub hint_bytes_per_s: u64,
    /// Space that it announced.
    pub hint_bytes: u64,
    /// Speed that it has.
    pub bytes_per_s: u64,
    /// Space that it uses.
    pub bytes: u64,
}

/// What a node can do, and what the operator allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Space of one node. 0: unknown.
    pub node_bytes: u64,
    /// Speed of one node. 0: unknown.
    pub node_bytes_per_s: u64,
    /// Time from the wish for a node until it serves, as measured last.
    pub start_ms: u64,
    /// Copies of dirty data. So there are as many nodes or more, or none. 0 counts as 1.
    pub copies: u32,
    /// Never fewer nodes, unless `max` is lower.
    pub min: u32,
    /// Never more nodes. If data needs more, writers wait for S3.
    pub max: u32,
    /// Where `max` comes from.
    pub limit: Limit,
}

/// What limits the number of nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Limit {
    /// `--max`, or its default for nodes on other machines.
    #[default]
    Max,
    /// The default of `--max` on one machine.
    Processors,
    /// The free space of the disk, without the metadata's reserve.
    Disk,
    /// The free memory.
    Memory,
}

impl Limit {
    /// A clause that says why there are at most `max` nodes.
    pub fn clause(self, max: u32) -> String {
        match self {
            Self::Max => format!("the maximum is {max}"),
            Self::Processors => format!("the default maximum on this machine is {max}"),
            Self::Disk => format!("the disk has room for {max}"),
            Self::Memory => format!("the memory has room for {max}"),
        }
    }
}

/// How many nodes there should be.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Wish {
    /// The new wish.
    pub nodes: u32,
    /// Why, for people.
    pub reason: Reason,
}

impl Wish {
    /// This wish, or `other` if that has more nodes.
    fn or_more(self, other: Self) -> Self {
        if other.nodes > self.nodes { other } else { self }
    }
}

/// Decides how many nodes there should be. `samples` are those of a [`History`]: oldest first,
/// about one a second, without gaps. Push a sample before the first call, or the wish in force is
/// unknown.
///
/// Input that can't be right has these results:
///
/// | input | result |
/// |---|---|
/// | no samples: the wish in force is unknown | `min`, or one node for a job |
/// | the last sample is older than 5 s | the wish in force, or what data needs |
/// | a speed or wait that is infinite or not a number | adds no node, and no node leaves |
/// | a node's space or speed is 0 | load and jobs get nodes, and no node leaves |
/// | `max` below `min` or `copies`, or below what data needs | `max` |
///
/// A lower `max` counts at once, even if the surplus nodes have dirty data and S3 is away. They
/// drain until their data is safe.
pub fn wish(samples: &[Sample], jobs: &[Job], policy: &Policy, now_ms: u64) -> Wish {
    let copies = policy.copies.max(1);
    let for_job = Wish { nodes: if jobs.is_empty() { 0 } else { copies }, reason: Reason::Job };
    let Some(s) = samples.last() else {
        let nodes = policy.min.max(for_job.nodes).min(policy.max);
        return Wish { nodes, reason: Reason::NoSamples };
    };
    let data = match policy.node_bytes {
        0 => u32::from(s.keep_bytes > 0),
        cap => ceil(s.keep_bytes as f64 / cap as f64 / ROOM),
    };
    let least = Wish { nodes: policy.min, reason: Reason::Minimum { nodes: policy.min } }
        .or_more(for_job)
        .or_more(Wish { nodes: data, reason: Reason::Data { bytes: s.dirty_bytes, nodes: data } });
    let start_ms = policy.start_ms.clamp(START_MIN_MS, START_MAX_MS);
    let n = s.wish.min(policy.max);
    let hinted = hinted(jobs, policy, start_ms);
    let view = View { samples, s, policy, now_ms, start_ms, n, copies, least, hinted };
    let mut wish = view.more().unwrap_or_else(|| view.same_or_fewer());
    if (1..copies).contains(&wish.nodes) {
        wish = Wish { nodes: copies, reason: Reason::Copies { copies } };
    }
    let (wanted, Policy { max, limit, .. }) = (wish.nodes.max(s.wish), *policy);
    if wanted > max && wish.nodes >= max {
        wish = Wish { nodes: max, reason: Reason::Limit { wanted, max, limit } };
    }
    wish
}

/// The part of new jobs' hints that they don't use yet, in nodes.
fn hinted(jobs: &[Job], policy: &Policy, start_ms: u64) -> f64 {
    if start_ms <= HINT_START_MS {
        return 0.0;
    }
    let age_max = HINT_STARTS * start_ms as f64;
    let (mut speed, mut space) = (0.0, 0.0);
    for job in jobs.iter().filter(|j| j.age_ms as f64 <= age_max) {
        speed += job.hint_bytes_per_s.saturating_sub(job.bytes_per_s) as f64;
        space += job.hint_bytes.saturating_sub(job.bytes) as f64;
    }
    let nodes = |sum: f64, of_one: u64| if of_one == 0 { 0.0 } else { sum / of_one as f64 };
    nodes(speed, policy.node_bytes_per_s).max(nodes(space, policy.node_bytes))
}

/// Whole nodes. Negative numbers and NaN are none.
fn ceil(nodes: f64) -> u32 {
    nodes.ceil() as u32
}

/// 0 for a figure that can't be right.
fn finite(figure: f64) -> f64 {
    if figure.is_finite() { figure } else { 0.0 }
}

/// The inputs of one decision.
struct View<'a> {
    samples: &'a [Sample],
    /// The last sample.
    s: &'a Sample,
    policy: &'a Policy,
    now_ms: u64,
    start_ms: u64,
    /// The wish in force, within the limit.
    n: u32,
    /// See [`Policy::copies`]; 1 or more.
    copies: u32,
    /// The wish may not be lower.
    least: Wish,
    /// See [`hinted`].
    hinted: f64,
}

impl View<'_> {
    fn stay(&self, reason: Reason) -> Wish {
        Wish { nodes: self.n, reason }
    }

    /// The samples of the last `span_ms`; `None` if the history is shorter.
    fn last(&self, span_ms: u64) -> Option<&[Sample]> {
        let older = |s: &Sample| s.at_ms.saturating_add(span_ms) <= self.now_ms;
        match self.samples.partition_point(older) {
            0 => None,
            first => Some(&self.samples[first..]),
        }
    }

    /// Whether nodes are on their way: fewer serve than were wished for, but not for long. Either
    /// the wish rose, or a node was lost and is replaced.
    fn starting(&self) -> bool {
        let missing = |s: &&Sample| s.wish >= self.n && s.active < self.n;
        let since = self.samples.iter().rev().take_while(missing).last();
        since.is_some_and(|s| self.now_ms.saturating_sub(s.at_ms) < ARRIVAL_STARTS * self.start_ms)
    }

    /// Whether the second node came back soon after it had left, and was needed lately. With
    /// several copies: the first node beyond them.
    fn is_bursty(&self) -> bool {
        let is_few = |s: &Sample| s.wish <= self.copies;
        let mut back = self.samples.iter().rev();
        let (Some(came), Some(left)) = (back.find(|s| is_few(s)), back.find(|s| !is_few(s))) else {
            return false;
        };
        let (nodes, room) = (f64::from(self.copies) * CALM, self.policy.node_bytes as f64);
        let is_needed =
            |s: &Sample| is_few(s) || s.speed > nodes || s.keep_bytes as f64 > nodes * room;
        let lately = self.last(BURSTS_MS).unwrap_or(self.samples);
        self.n > self.copies
            && came.at_ms - left.at_ms < BURSTS_MS
            && lately.iter().any(is_needed)
            && lately.iter().all(|s| s.wish <= self.copies + 1)
    }

    /// More nodes, if data or load needs them.
    fn more(&self) -> Option<Wish> {
        let s = self.s;
        if self.now_ms.saturating_sub(s.at_ms) > GAP_MS {
            return (self.least.nodes > self.n).then_some(self.least);
        }
        let speed = finite(s.speed);
        let nodes = ceil(speed / BUSY + self.hinted);
        let load = match self.hinted > 0.0 {
            true => Reason::Hints { nodes },
            false if s.active == 0 => Reason::Wake,
            false => Reason::Load { speed, nodes },
        };
        let mut need = self.least.or_more(Wish { nodes, reason: load });
        // Nodes that start will take their share: until then full nodes say nothing new.
        if s.active > 0 && !self.starting() {
            let nodes = ceil(SURGE * f64::from(s.active));
            let settled = || {
                let last = self.last(SETTLE_MS);
                last.is_some_and(|last| last.iter().all(|s| s.active >= self.s.active))
            };
            if speed > FULL * f64::from(s.active) {
                let reason = Reason::Busy { active: s.active, speed, nodes };
                need = need.or_more(Wish { nodes, reason });
            } else if finite(s.wait) > WAIT && settled() {
                let reason = Reason::Waits { active: s.active, nodes };
                need = need.or_more(Wish { nodes, reason });
            }
        }
        (need.nodes > self.n).then_some(need)
    }

    /// One more node for the cache, the same number, or fewer.
    fn same_or_fewer(&self) -> Wish {
        let (s, n) = (self.s, self.n);
        let age_ms = self.now_ms.saturating_sub(s.at_ms);
        if age_ms > GAP_MS {
            return self.stay(Reason::Stale { age_ms });
        }
        // First see what these nodes change.
        if self.starting() {
            return self.stay(Reason::Starting { nodes: n - s.active });
        }
        if s.leaving > 0 {
            return self.stay(Reason::Leaving { nodes: s.leaving });
        }
        let (cap, node_speed) =
            (self.policy.node_bytes as f64, self.policy.node_bytes_per_s as f64);
        if cap == 0.0 || node_speed == 0.0 {
            return self.stay(Reason::Unknown);
        }
        let held = s.clean_bytes as f64 + s.keep_bytes as f64;
        let too_small = |s: &Sample| s.ghost_bytes_per_s as f64 > GHOST * node_speed;
        if n > 0
            && held > CACHE_FULL * f64::from(n) * cap
            && self.last(GHOST_MS).is_some_and(|last| last.iter().all(too_small))
        {
            let nodes = n.saturating_add(1);
            return Wish { nodes, reason: Reason::Cache { bytes_per_s: s.ghost_bytes_per_s } };
        }
        self.fewer(cap, node_speed)
    }

    /// Fewer nodes, if they would have been enough for the whole hold.
    fn fewer(&self, cap: f64, node_speed: f64) -> Wish {
        let (s, n) = (self.s, self.n);
        // The last nodes leave together, after a hold of their own.
        let are_last = n <= self.copies;
        let hold_ms = match are_last {
            true => HOLD_LAST_MS,
            false => (HOLD_STARTS * self.start_ms).clamp(HOLD_MIN_MS, HOLD_MAX_MS),
        };
        let Some(past) = self.last(hold_ms) else {
            return self.stay(Reason::Watching { hold_ms });
        };
        // The highest figures of the hold: a reader that pauses for a moment still needs its cache.
        let (mut speed, mut wait, mut hits, mut ghost) = (0.0_f64, 0.0_f64, 0, 0);
        for s in past {
            if !s.speed.is_finite() || !s.wait.is_finite() {
                return self.stay(Reason::Unknown);
            }
            speed = speed.max(s.speed);
            wait = wait.max(s.wait);
            hits = hits.max(s.hit_bytes_per_s);
            ghost = ghost.max(s.ghost_bytes_per_s);
        }
        if wait > WAIT {
            return self.stay(Reason::Waited { hold_ms });
        }
        let enough = ceil(speed / CALM + self.hinted)
            .max(ceil(s.keep_bytes as f64 / cap / CALM))
            .max(self.least.nodes)
            .max(if are_last { 0 } else { self.copies });
        if enough >= n || are_last && enough > 0 {
            return self.stay(Reason::Suits { nodes: n });
        }
        let enough = if self.is_bursty() { enough.max(self.copies + 1) } else { enough };
        if enough >= n {
            return self.stay(Reason::Bursts { nodes: n });
        }
        // Hits of what has no room on `m` nodes, and those that are missing already.
        let lost = |m: u32| {
            let room = f64::from(m) * cap - s.keep_bytes as f64;
            hits as f64 * (1.0 - room / s.clean_bytes.max(1) as f64).max(0.0) + ghost as f64
        };
        let fewer = |from: u32| from..if are_last { 1 } else { n };
        let Some(enough) = fewer(enough).find(|m| lost(*m) <= LOST * node_speed) else {
            let reason = Reason::Hits { bytes_per_s: lost(n - 1) as u64, nodes: n - 1 };
            return self.stay(reason);
        };
        let dirty = |m: u32| s.dirty_bytes as f64 * f64::from(n - m) / f64::from(n);
        let Some(enough) = fewer(enough).find(|m| dirty(*m) <= FLUSH_S * s.s3_bytes_per_s as f64)
        else {
            return self.stay(Reason::Flush { dirty_bytes: s.dirty_bytes });
        };
        Wish { nodes: enough, reason: Reason::Fits { hold_ms, nodes: enough } }
    }
}

/// Why there should be so many nodes. `Display` makes a sentence of it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reason {
    /// No sample yet.
    NoSamples,
    /// The last sample is too old.
    Stale { age_ms: u64 },
    /// Some figure is missing that a smaller cluster needs.
    Unknown,
    /// [`Policy::min`].
    Minimum { nodes: u32 },
    /// [`Policy::max`].
    Limit { wanted: u32, max: u32, limit: Limit },
    /// A job has one node at least, or one for each copy.
    Job,
    /// Each copy of dirty data is on a node of its own.
    Copies { copies: u32 },
    /// Data that can't be dropped needs space.
    Data { bytes: u64, nodes: u32 },
    /// A client needs a node, and there is none.
    Wake,
    /// The load needs more nodes.
    Load { speed: f64, nodes: u32 },
    /// New jobs announced more load or data than they have yet.
    Hints { nodes: u32 },
    /// All nodes are full, by their speed.
    Busy { active: u32, speed: f64, nodes: u32 },
    /// All nodes are full, by the time that requests wait.
    Waits { active: u32, nodes: u32 },
    /// The cache is too small.
    Cache { bytes_per_s: u64 },
    /// Nodes are on their way.
    Starting { nodes: u32 },
    /// Nodes drain.
    Leaving { nodes: u32 },
    /// The history is shorter than the hold.
    Watching { hold_ms: u64 },
    /// Requests waited during the hold.
    Waited { hold_ms: u64 },
    /// The load comes in bursts that need this node.
    Bursts { nodes: u32 },
    /// Fewer nodes would lose hits.
    Hits { bytes_per_s: u64, nodes: u32 },
    /// S3 is too slow for the dirty data of leaving nodes, or away.
    Flush { dirty_bytes: u64 },
    /// The load needs as many nodes as there are.
    Suits { nodes: u32 },
    /// Fewer nodes are enough.
    Fits { hold_ms: u64, nodes: u32 },
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |share: f64| (share * 100.0).round();
        let s = |ms: u64| ms / 1000;
        let is = |nodes: u32| if nodes == 1 { "is" } else { "are" };
        match *self {
            Self::NoSamples => write!(f, "nothing is known about the load yet"),
            Self::Stale { age_ms } => {
                write!(f, "the last figures are {} s old: nothing changes", s(age_ms))
            }
            Self::Unknown => write!(f, "some figures are missing: no node leaves"),
            Self::Minimum { nodes } => write!(f, "the minimum is {}", Nodes(nodes)),
            Self::Limit { wanted, max, limit } => {
                write!(f, "{} would be better, but {}", Nodes(wanted), limit.clause(max))
            }
            Self::Job => write!(f, "a job runs"),
            Self::Copies { copies } => {
                write!(f, "{copies} copies of dirty data need {}", Nodes(copies))
            }
            Self::Data { bytes, nodes } => {
                write!(f, "{} that S3 doesn't have yet need {}", Bytes(bytes), Nodes(nodes))
            }
            Self::Wake => write!(f, "a client needs a node"),
            Self::Load { speed, nodes } => {
                let busy = percent(speed / f64::from(nodes.max(1)));
                write!(f, "the load needs {}, and keeps them {busy} % busy", Nodes(nodes))
            }
            Self::Hints { nodes } => {
                write!(f, "the load and the hints of new jobs need {}", Nodes(nodes))
            }
            Self::Busy { active, speed, nodes } => {
                let busy = percent(speed / f64::from(active.max(1)));
                let (are, active) = (is(active), Nodes(active));
                write!(f, "{active} {are} {busy} % busy, so {} are wanted", Nodes(nodes))
            }
            Self::Waits { active, nodes } => {
                write!(f, "requests wait for {}, so {} are wanted", Nodes(active), Nodes(nodes))
            }
            Self::Cache { bytes_per_s } => {
                let bytes = Bytes(bytes_per_s);
                write!(f, "one more node would answer {bytes}/s that S3 answers now")
            }
            Self::Bursts { nodes } => {
                write!(f, "the load comes in bursts, so {} stay", Nodes(nodes))
            }
            Self::Starting { nodes } => write!(f, "{} {} starting", Nodes(nodes), is(nodes)),
            Self::Leaving { nodes } => write!(f, "{} {} leaving", Nodes(nodes), is(nodes)),
            Self::Watching { hold_ms } => {
                write!(f, "no node leaves until the load has been watched for {} s", s(hold_ms))
            }
            Self::Waited { hold_ms } => {
                write!(f, "requests had to wait in the last {} s: no node leaves", s(hold_ms))
            }
            Self::Hits { bytes_per_s, nodes } => {
                let lost = Bytes(bytes_per_s);
                write!(f, "with {} the cache would miss {lost}/s more", Nodes(nodes))
            }
            Self::Flush { dirty_bytes } => {
                let dirty = Bytes(dirty_bytes);
                write!(f, "S3 is too slow for {dirty} of dirty data: no node leaves")
            }
            Self::Suits { nodes: 0 } => write!(f, "no node is needed"),
            Self::Suits { nodes } => write!(f, "{} {} right for the load", Nodes(nodes), is(nodes)),
            Self::Fits { hold_ms, nodes: 0 } => {
                write!(f, "no node was needed in the last {} s", s(hold_ms))
            }
            Self::Fits { hold_ms, nodes } => {
                write!(f, "the load of the last {} s fits on {}", s(hold_ms), Nodes(nodes))
            }
        }
    }
}

/// A number of nodes in a sentence.
struct Nodes(u32);

impl fmt::Display for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} node{}", self.0, if self.0 == 1 { "" } else { "s" })
    }
}

/// A number of bytes in a sentence.
struct Bytes(u64);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(1_000_000_000_000, "TB"), (1_000_000_000, "GB"), (1_000_000, "MB")];
        match units.iter().find(|(size, _)| self.0 >= *size) {
            Some((size, unit)) => write!(f, "{:.1} {unit}", self.0 as f64 / *size as f64),
            None => write!(f, "{} KB", self.0.div_ceil(1000)),
        }
    }
}

/// The samples that [`wish`] needs: one a second, up to `HISTORY_MS` old.
#[derive(Clone, Debug, Default)]
pub struct History {
    samples: Vec<Sample>,
}

impl History {
    /// Adds the newest sample, and drops those that no decision needs.
    ///
    /// A second sample within a second replaces the first and keeps its peaks. After a gap the
    /// history begins anew, as after a restart of the controller: the cluster can grow, and shrink
    /// when the hold is over.
    pub fn push(&mut self, mut sample: Sample) {
        if let Some(last) = self.samples.last().copied() {
            if sample.at_ms < last.at_ms || sample.at_ms - last.at_ms > GAP_MS {
                self.samples.clear();
            } else if sample.at_ms / 1000 == last.at_ms / 1000 {
                sample.speed = sample.speed.max(last.speed);
                sample.wait = sample.wait.max(last.wait);
                self.samples.pop();
            }
        }
        let old = |s: &Sample| s.at_ms.saturating_add(HISTORY_MS) < sample.at_ms;
        let old = self.samples.partition_point(old);
        // Many at once, because each time all others are moved.
        if old >= OLD_MAX {
            self.samples.drain(..old);
        }
        self.samples.push(sample);
    }

    /// Oldest first.
    pub fn samples(&self) -> &[Sample] {
        &self.samples
    }
}

#[cfg(test)]
#[path = "size_tests.rs"]
mod tests;
