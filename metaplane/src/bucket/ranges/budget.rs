//! Chooses the range that is listed next, and shares the budget of LISTs among volumes.
//!
//! **R189 One loop sends all pages of a bucket, within a budget.** Each bucket has one token bucket
//! in each metadata shard (R243): `outside_lists_per_s`, of which 128 can be saved up. A range is
//! due at half of its maximum age (`outside_ms`, or its directory's setting). Ranges for which a
//! call waits go first, and then the earliest deadline. If several volumes have such calls, or late
//! ranges, the volumes take turns. A page that fails or is empty covers nothing. It also fails if a
//! HEAD that confirms a difference gets no clear answer. Outside of the budget are first listings
//! and attributes, lookups of unknown names, those HEADs, and `user.ebb.outside=open`. *Prevents*:
//! One user's data set takes all requests. A shuffled epoch sends a HEAD for each open.
//!
//! A *fragment* is a range of the flat listing that isn't one whole page: a file's key, a small
//! directory, or the rest of a page that another page has cut. One page may cover a thousand
//! fragments, and leaves a rest only behind its end. So when a fragment is chosen, its volume's
//! fragment with the lowest key is listed in its place, and the next waits for that page unless it
//! is urgent. One such pass merges all fragments. Until it ends, ranges may get too old. Only a
//! rest that is just about to get too old is listed out of this order.
//!
//! If the whole pages need more than four fifths of the budget, the volumes share those equally. A
//! volume that needs more than its share gets a *stretch*: the factor by which its maximum ages
//! grow. Status shows the highest age: the planned one, or the real one if that is higher.

use super::usage::Usage;
use super::{Page, Position, Range, RangeTable, Size};
use ebb_dataplane_protocol::VolumeId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of LISTs that the budget saves up while fewer are needed.
pub(super) const SAVED_PAGES_MAX: u32 = 128;
/// Maximum number of LISTs in flight.
pub(super) const PAGES_IN_FLIGHT_MAX: usize = 8;
/// The percentage of the budget that is shared among volumes. The rest makes up for new ranges, and
/// for the time that a LIST takes.
const SHARED_PERCENT: f64 = 80.0;
/// A range is urgent when it has reached this part of its maximum age.
pub(super) const URGENT_LATENESS: f64 = 0.75;
/// A range is late from this part of its maximum age on. It is above [`SHARED_PERCENT`], so that
/// deadlines alone decide while the budget is enough. Turns would favour the small volumes.
const LATE_LATENESS: f64 = 0.875;

/// The token bucket of LISTs, and each volume's share of it.
#[derive(Debug)]
pub(super) struct Budget {
    pages_per_s: f64,
    /// The pages that could be sent at `counted_at`.
    pub(super) saved_pages: f64,
    counted_at: Instant,
    loads: BTreeMap<VolumeId, Load>,
    /// The volume for which the last page was listed.
    last_served: VolumeId,
}

/// What one volume's ranges in use need.
#[derive(Debug, Default)]
struct Load {
    /// The LISTs a second with which no listed range would get too old.
    pages_per_s: f64,
    /// The same for the fragments that were never listed. They count as one page, with the lowest
    /// of their maximum ages.
    fragment_pages_per_s: f64,
    stretch: f64,
    /// Whether a call has waited in vain for a range that is still not listed.
    has_missed_wait: bool,
}

impl Load {
    fn total_pages_per_s(&self) -> f64 {
        self.pages_per_s + self.fragment_pages_per_s
    }
}

impl Budget {
    pub(super) fn new(pages_per_s: u32, now: Instant) -> Self {
        Self {
            pages_per_s: pages_per_s.max(1).into(),
            saved_pages: SAVED_PAGES_MAX.into(),
            counted_at: now,
            loads: BTreeMap::new(),
            last_served: VolumeId::default(),
        }
    }

    pub(super) fn stretch(&self, volume: VolumeId) -> f64 {
        self.loads.get(&volume).map_or(1.0, |load| load.stretch)
    }

    /// Whether a call in this volume can expect its page soon enough to wait for it.
    pub(super) fn is_worth_waiting(&self, volume: VolumeId) -> bool {
        self.loads.get(&volume).is_none_or(|load| load.stretch <= 1.0 && !load.has_missed_wait)
    }

    fn has_page(&mut self, now: Instant) -> bool {
        let earned =
            now.saturating_duration_since(self.counted_at).as_secs_f64() * self.pages_per_s;
        self.saved_pages = (self.saved_pages + earned).min(SAVED_PAGES_MAX.into());
        self.counted_at = self.counted_at.max(now);
        self.saved_pages >= 1.0
    }

    /// Gives each volume an equal share. What a volume doesn't need goes to the others (max-min
    /// fairness). `whole_pages_per_s` is what all volumes need without their fragments.
    fn share_among(&mut self, mut loads: BTreeMap<VolumeId, Load>, whole_pages_per_s: f64) {
        let mut by_need = Vec::from_iter(loads.values_mut());
        by_need.sort_by(|a, b| a.total_pages_per_s().total_cmp(&b.total_pages_per_s()));
        let (mut left, count) = (self.pages_per_s * SHARED_PERCENT / 100.0, by_need.len());
        let is_enough = whole_pages_per_s <= left;
        for (served, load) in by_need.into_iter().enumerate() {
            let (need, share) = (load.total_pages_per_s(), left / (count - served) as f64);
            load.stretch = if is_enough { 1.0 } else { (need / share).max(1.0) };
            left -= need.min(share);
        }
        self.loads = loads;
    }
}

/// Which of the due ranges is listed first: the lowest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A call waits for the range.
    Awaited(Turn),
    /// The range's deadline is close, or has passed.
    Late(Turn, Deadline),
    InTime(Deadline),
}

/// When a range reaches its maximum age, with its volume's stretch.
type Deadline = Instant;

/// A volume's place in the round that begins after the volume that was served last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    is_in_next_round: bool,
    volume: VolumeId,
}

impl Range {
    fn is_fragment(&self, start: &Position) -> bool {
        self.size != Size::Page && self.is_listed_flat(start)
    }
}

/// A range in use that has no page in flight, and doesn't pause after a failure.
struct Candidate<'a> {
    start: &'a Position,
    range: &'a Range,
    usage: &'a Usage,
}

impl Candidate<'_> {
    /// The range's volume, if the range is a fragment.
    fn fragment_of(&self) -> Option<VolumeId> {
        self.range.is_fragment(self.start).then_some(self.usage.volume)
    }
}

impl RangeTable {
    /// Drops the ranges that are neither in use nor fresh, and shares the budget among the rest.
    pub(super) fn count_ranges(&mut self, now: Instant) {
        let (mut loads, mut bytes) = (BTreeMap::<VolumeId, Load>::new(), 0);
        let mut whole_pages_per_s = 0.0;
        self.ranges.retain(|start, range| {
            if let Some(usage) = range.current_usage(now) {
                let (load, need) =
                    (loads.entry(usage.volume).or_default(), usage.age_max.as_secs_f64().recip());
                load.has_missed_wait |= usage.awaited_until.is_some_and(|until| until <= now);
                if range.size == Size::Unknown && range.is_fragment(start) {
                    load.fragment_pages_per_s = load.fragment_pages_per_s.max(need);
                } else {
                    load.pages_per_s += need;
                }
                if !range.is_fragment(start) {
                    whole_pages_per_s += need;
                }
            } else {
                let age_max = range.usage.as_ref().map_or(self.default_age_max, |u| u.age_max);
                if range.listed_at().is_none_or(|at| at + age_max <= now) {
                    return false;
                }
            }
            bytes += range.bytes(start);
            true
        });
        self.bytes = bytes;
        self.budget.share_among(loads, whole_pages_per_s);
    }

    /// Returns the next page to list, if one is due and the budget allows it.
    pub(in crate::bucket) fn next_page(&mut self, now: Instant) -> Option<Page> {
        if !self.budget.has_page(now) || self.pages_in_flight.len() >= PAGES_IN_FLIGHT_MAX {
            return None;
        }
        self.count_ranges(now);
        let due = self.candidates(now).filter_map(|c| Some((self.rank_if_due(&c, now)?, c)));
        let (rank, most_urgent) = due.min_by_key(|(rank, _)| *rank)?;
        let is_awaited = matches!(rank, Rank::Awaited(_));
        let is_rest = most_urgent.range.size == Size::PartOfPage;
        let chosen = match (rank, most_urgent.fragment_of()) {
            (Rank::Awaited(_), _) | (_, None) => most_urgent,
            (Rank::Late(_, deadline), _) if is_rest && now < deadline => most_urgent,
            (Rank::Late(_, deadline) | Rank::InTime(deadline), Some(volume)) => self
                .candidates(now)
                .filter(|c| c.fragment_of() == Some(volume))
                // New fragments may keep coming, so those from after the deadline don't count.
                .filter(|c| c.range.size != Size::Unknown || c.usage.first_at <= deadline)
                .min_by_key(|c| &c.start.key)?,
        };
        let start = match chosen.range.is_listed_flat(chosen.start) {
            true => Position::new(None, &chosen.start.key),
            false => chosen.start.clone(),
        };
        let page = Page {
            start,
            is_awaited,
            range: chosen.start.clone(),
            chosen_at: now,
            fragment_of: chosen.fragment_of(),
        };
        self.budget.last_served = chosen.usage.volume;
        self.budget.saved_pages -= 1.0;
        self.pages_in_flight.push(page.clone());
        Some(page)
    }

    fn candidates(&self, now: Instant) -> impl Iterator<Item = Candidate<'_>> {
        self.ranges.iter().filter_map(move |(start, range)| {
            let usage = range.current_usage(now)?;
            let has_failed = range.retry_at.is_some_and(|at| now < at);
            let is_in_flight = self.pages_in_flight.iter().any(|page| page.range == *start);
            (!has_failed && !is_in_flight).then_some(Candidate { start, range, usage })
        })
    }

    fn rank_if_due(&self, candidate: &Candidate<'_>, now: Instant) -> Option<Rank> {
        let Usage { volume, age_max, awaited_until, first_at, .. } = *candidate.usage;
        let turn = Turn { is_in_next_round: volume <= self.budget.last_served, volume };
        if awaited_until.is_some_and(|until| now < until) {
            return Some(Rank::Awaited(turn));
        }
        let age = candidate.usage.age(candidate.range.compared_at, now);
        let stretched = age_max.mul_f64(self.budget.stretch(volume));
        // A first LIST isn't put off by the stretch: it shows how many pages are in use.
        let is_new = candidate.range.size == Size::Unknown;
        if age < if is_new { age_max / 2 } else { stretched / 2 } {
            return None;
        }
        let deadline = now + stretched - age;
        let has_less_time_than = |lateness: f64| deadline <= now + age_max.mul_f64(1.0 - lateness);
        // The page of the fragment that is in flight may cover this one, too.
        let may_be_covered = candidate.fragment_of().is_some()
            && self.pages_in_flight.iter().any(|page| page.fragment_of == Some(volume));
        // If the range was too old at its first use, its maximum age counts from that use (R190).
        let urgent_after = age_max.mul_f64(URGENT_LATENESS);
        let was_fresh = candidate.range.compared_at.is_some_and(|at| first_at <= at + urgent_after);
        let is_urgent =
            has_less_time_than(URGENT_LATENESS) && (was_fresh || now >= first_at + urgent_after);
        if may_be_covered && !is_urgent {
            return None;
        }
        Some(match has_less_time_than(LATE_LATENESS) {
            true => Rank::Late(turn, deadline),
            false => Rank::InTime(deadline),
        })
    }

    /// Whether any range was in use at the last count.
    pub(in crate::bucket) fn is_in_use(&self) -> bool {
        !self.budget.loads.is_empty()
    }

    /// The time within which another writer's change is seen, in the volume where it is longest.
    /// This is what the budget allows, or more while S3 doesn't keep up or fragments merge.
    pub(in crate::bucket) fn age_max(&self, now: Instant) -> Duration {
        let ages = self.ranges.values().filter_map(|range| {
            let usage = range.current_usage(now).filter(|u| u.age_max <= self.default_age_max)?;
            let planned = self.default_age_max.mul_f64(self.budget.stretch(usage.volume));
            Some(planned.max(usage.age(range.compared_at, now)))
        });
        ages.max().unwrap_or(self.default_age_max)
    }
}
