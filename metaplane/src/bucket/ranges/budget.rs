//! Chooses the range that is listed next, and shares the budget of LISTs among volumes (R189).
//!
//! A volume that needs more than its share gets a *stretch*: the factor by which its metadata may
//! be older than the settings ask for.
//!
//! A *fragment* is a range of the flat listing that isn't one whole page: a file's key, a small
//! directory, or the rest of a page. One page may cover a thousand fragments. So fragments are
//! listed one at a time, in the order of their keys ([`Order`]), and those that were never listed
//! count as one page. Listing the rest of a page cuts the next page, and so on, until the rests
//! have merged. Each rest needs a LIST until then. While the whole pages of all volumes fit into
//! the budget, its savings pay for the rests, and no volume gets a stretch. This *sweep* then goes
//! before all pages for which no call waits. It leaves only whole pages behind it, so one pass
//! merges all rests. Beyond that budget, each rest counts as a page.
//!
//! A slow S3 makes the sweep long, and the savings may be spent before it begins. So while the
//! whole pages fit, a listed range that can't be put off any longer is listed without savings, too.
//!
//! **R189 One loop sends all pages of a bucket, within a budget.** Each bucket has a budget of its
//! own in each metadata shard (R243), and its own table of ranges. The budget is
//! `outside_lists_per_s`, and up to 128 pages are saved up. A range is due at half of its maximum
//! age (`outside_ms`, or its directory's setting). Volumes share four fifths of the budget equally,
//! and what one doesn't need goes to the others. If a volume needs more, its maximum ages grow by
//! that factor. The range that is nearest to its maximum age is listed first. Status shows the
//! highest age: the planned one, or the real one if S3 doesn't keep up. A failed or empty page
//! covers nothing. A page also fails if a HEAD that confirms a difference times out or has a
//! transient error. Outside of the budget are first listings and attributes, lookups of unknown
//! names, the HEADs that confirm a difference, and `user.ebb.outside=open`. *Prevents*: One user's
//! data set takes all requests. A shuffled epoch sends a HEAD for each open.
//!
//! The first pages of a data set overlap, and their rests need LISTs until they are merged. While
//! the whole pages of all volumes fit into the four fifths, no age grows: the savings pay for the
//! rests. One sweep for all volumes then merges them: when any rest is due, the first one is
//! listed, which cuts the next page, and so on. Only pages for which a call waits go before the
//! sweep. A rest that it hasn't reached at 85 % of its maximum age is listed out of turn. To keep
//! the savings, a whole page is due only at 85 % of its maximum age while fewer than 96 pages are
//! saved up. If the whole pages don't fit, the rests count as pages. A page with keys of several
//! volumes is charged to the one whose ages have grown least. *Prevents*: A small volume gets the
//! age of its large neighbour. With 32 pages in use, the five seconds don't hold for a while after
//! a cold start. Rests take the whole budget, and never merge.
//!
//! While the whole pages fit, a listed range that has reached 85 % of its maximum age is listed
//! even if nothing is saved up, and with up to 64 pages in flight. So the age holds if a page takes
//! half a second at most. Only these pages can exceed the budget. The first LIST of a range always
//! needs savings. *Prevents*: A slow sweep, or an earlier data set, spends the savings, and files
//! in use get too old.

use super::{Page, Position, Range, RangeTable, Size};
use ebb_dataplane_protocol::VolumeId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of LISTs that the budget saves up while fewer are needed.
pub(super) const SAVED_PAGES_MAX: u32 = 128;
/// While the budget is enough, this many saved LISTs are kept for new ranges and for the rests of
/// pages. Until they are saved up again, a whole page waits for [`DEFERRED_LATENESS_MAX`].
const RESERVED_PAGES: f64 = 96.0;
/// Maximum number of LISTs in flight, except for overdue ranges while the budget is enough.
pub(super) const PAGES_IN_FLIGHT_MAX: usize = 8;
/// The maximum with those ranges: 32 pages, and a rest of each.
pub(super) const OVERDUE_PAGES_IN_FLIGHT_MAX: usize = 64;
/// The percentage of the budget that is shared among volumes. The rest makes up for new ranges, and
/// for the time that a LIST takes.
const SHARED_PERCENT: f64 = 80.0;
/// A range is urgent when it has reached this part of its maximum age.
pub(super) const URGENT_LATENESS: f64 = 0.75;
/// The part of its maximum age until which a listed range may be put off: a whole page while the
/// savings are low, and the rest of a page until its turn. That is more than [`SHARED_PERCENT`], so
/// that some of the budget is left for the savings, and for merging the rests.
const DEFERRED_LATENESS_MAX: f64 = 0.85;

#[derive(Debug)]
pub(super) struct Budget {
    pages_per_s: f64,
    /// The pages that could be sent at `counted_at`.
    pub(super) saved_pages: f64,
    counted_at: Instant,
    loads: BTreeMap<VolumeId, Load>,
    /// Whether the shared part of the budget covers all ranges in use, except the fragments.
    pub(super) is_enough: bool,
}

/// What one volume's ranges in use need.
#[derive(Debug, Default)]
struct Load {
    /// The LISTs a second with which no listed range would get too old.
    pages_per_s: f64,
    /// The same for the fragment with the lowest maximum age, of those that were never listed.
    fragment_pages_per_s: f64,
    new_fragment_count: u32,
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
            is_enough: true,
        }
    }

    pub(super) fn stretch(&self, volume: VolumeId) -> f64 {
        self.loads.get(&volume).map_or(1.0, |load| load.stretch)
    }

    /// Whether a call in this volume can expect its page soon enough to wait for it.
    pub(super) fn is_worth_waiting(&self, volume: VolumeId) -> bool {
        self.loads.get(&volume).is_none_or(|load| load.stretch <= 1.0 && !load.has_missed_wait)
    }

    pub(super) fn has_page(&mut self, now: Instant) -> bool {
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
        self.is_enough = whole_pages_per_s <= left;
        for (served, load) in by_need.into_iter().enumerate() {
            let (need, share) = (load.total_pages_per_s(), left / (count - served) as f64);
            load.stretch = if self.is_enough { 1.0 } else { (need / share).max(1.0) };
            left -= need.min(share);
        }
        self.loads = loads;
    }
}

/// A set of fragments that are listed one at a time, in the order of their keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Order {
    /// A volume's fragments that were never listed.
    New(VolumeId),
    /// The rests of all volumes, while the budget is enough. Pages cross the ends of volumes, so a
    /// sweep for each volume would cut the pages that the next volume's sweep has just made whole.
    Sweep,
    /// A volume's rests, while the budget is short.
    Rests(VolumeId),
}

impl Range {
    fn is_fragment(&self, start: &Position) -> bool {
        self.size != Size::Page && self.is_listed_flat(start)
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
                    load.new_fragment_count += 1;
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
        let (has_page, in_flight) = (self.budget.has_page(now), self.pages_in_flight.len());
        let only_overdue = !has_page || in_flight >= PAGES_IN_FLIGHT_MAX;
        if only_overdue && (!self.budget.is_enough || in_flight >= OVERDUE_PAGES_IN_FLIGHT_MAX) {
            return None;
        }
        self.count_ranges(now);
        let page = self.most_urgent_page(now, only_overdue)?;
        if has_page {
            self.budget.saved_pages -= 1.0;
        }
        self.pages_in_flight.push(page.clone());
        Some(page)
    }

    fn most_urgent_page(&self, now: Instant, only_overdue: bool) -> Option<Page> {
        let mut first_fragments = BTreeMap::<Order, &Position>::new();
        let (mut best_rank, mut best) = (None, None);
        let must_save = self.budget.is_enough && self.budget.saved_pages < RESERVED_PAGES;
        for (start, range) in &self.ranges {
            let Some(usage) = range.current_usage(now) else { continue };
            let Some(load) = self.budget.loads.get(&usage.volume) else { continue };
            if range.retry_at.is_some_and(|at| now < at)
                || self.pages_in_flight.iter().any(|page| page.range == *start)
            {
                continue;
            }
            let fragment_of = range.is_fragment(start).then_some(match range.size {
                Size::Unknown => Order::New(usage.volume),
                _ if self.budget.is_enough => Order::Sweep,
                _ => Order::Rests(usage.volume),
            });
            if let Some(order) = fragment_of {
                let first = first_fragments.entry(order).or_insert(start);
                if start.key < first.key {
                    *first = start;
                }
            }
            let is_awaited = usage.awaited_until.is_some_and(|until| now < until);
            if !is_awaited && range.compared_at.is_some_and(|at| now < at + usage.age_max / 2) {
                continue;
            }
            let age_s = usage.age(range.compared_at, now).as_secs_f64();
            let lateness = age_s / (usage.age_max.as_secs_f64() * load.stretch);
            let is_urgent = lateness >= URGENT_LATENESS;
            let is_repeated = range.size != Size::Unknown && usage.is_recent(now);
            if !is_awaited && !is_urgent && load.stretch > 1.0 && is_repeated {
                // The budget is short, so it goes to the ranges that were never listed, and to
                // those that need only one more page.
                continue;
            }
            let can_be_deferred = range.size == Size::Page && lateness < DEFERRED_LATENESS_MAX;
            if !is_awaited && must_save && can_be_deferred {
                continue;
            }
            // A new fragment leaves the order of keys once there was time to list all others.
            let all_new_s = f64::from(load.new_fragment_count) / self.budget.pages_per_s;
            let is_overdue = match range.size {
                Size::Unknown => is_urgent && age_s >= all_new_s * URGENT_LATENESS,
                Size::PartOfPage | Size::Page => lateness >= DEFERRED_LATENESS_MAX,
            };
            let must_keep_age = is_overdue && range.size != Size::Unknown && self.budget.is_enough;
            if only_overdue && !must_keep_age {
                continue;
            }
            let is_next = fragment_of.is_some()
                && self.pages_in_flight.iter().all(|page| page.fragment_of != fragment_of);
            let is_sweep = is_next && fragment_of == Some(Order::Sweep);
            let is_in_order = fragment_of.is_some() && !is_awaited && (is_sweep || !is_overdue);
            if is_in_order && !is_next {
                continue;
            }
            // Awaited ranges all have one rank, so the one with the lowest key wins.
            let rank = match is_awaited {
                true => (3, 0.0),
                false if is_sweep => (2, 0.0),
                false => (u8::from(is_urgent && load.stretch <= 1.0), lateness),
            };
            if Some(rank) > best_rank {
                best_rank = Some(rank);
                best = Some((start, range.size, fragment_of, is_in_order, is_awaited));
            }
        }
        let (start, size, fragment_of, is_in_order, is_awaited) = best?;
        let first =
            fragment_of.filter(|_| is_in_order).and_then(|order| first_fragments.remove(&order));
        let range = first.unwrap_or(start);
        let start = match self.ranges.get(range)?.is_listed_flat(range) {
            true => Position::new(None, &range.key),
            false => range.clone(),
        };
        // A rest that is listed out of order doesn't hold up the sweep.
        let fragment_of = fragment_of.filter(|_| is_in_order || size == Size::Unknown);
        Some(Page { start, is_awaited, range: range.clone(), chosen_at: now, fragment_of })
    }

    /// Whether any range was in use at the last count.
    pub(in crate::bucket) fn is_in_use(&self) -> bool {
        !self.budget.loads.is_empty()
    }

    /// The time within which another writer's change is seen, in the volume where it is longest.
    /// This is what the budget allows, or more if S3 doesn't keep up.
    pub(in crate::bucket) fn age_max(&self, now: Instant) -> Duration {
        let ages = self.ranges.values().filter_map(|range| {
            let usage = range.current_usage(now).filter(|u| u.age_max <= self.default_age_max)?;
            let planned = self.default_age_max.mul_f64(self.budget.stretch(usage.volume));
            Some(planned.max(usage.age(range.compared_at, now)))
        });
        ages.max().unwrap_or(self.default_age_max)
    }
}
