//! The table of the key ranges that clients use, with the time at which each was last compared with
//! the bucket (PROTOCOL R188 to R191). It does no I/O, and reads no clock.
//!
//! 1. A reply to a client *uses* keys: [`RangeTable::use_keys`] or [`RangeTable::use_dir`]. Keys
//!    that are in no range get a new one. `usage.rs` records the use.
//! 2. [`RangeTable::next_page`] chooses the range that is listed next, within the budget of
//!    requests (`budget.rs`).
//! 3. [`RangeTable::finish_page`] makes the listed page one range, which replaces those that it
//!    covers. So a thousand neighbouring files end up as one range.
//!
//! Most ranges belong to the *flat* listing, which has all keys of the bucket. A directory with a
//! large subtree has ranges of its own, which are listed with a delimiter.
//!
//! **R191 A full table drops a quarter of its ranges**: first the unused ones, then the longest
//! unused of the volume that has the most. *Prevents*: One user's scattered opens end the
//! comparisons of all others.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod budget;
#[cfg(test)]
mod tests;
mod usage;

pub(super) use self::usage::Access;

use self::budget::{Budget, URGENT_LATENESS};
use self::usage::Usage;
use super::keys::{Keys, keys_below};
use ebb_dataplane_protocol::VolumeId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum time for which a call waits for a comparison. Then it gets the known metadata.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum size of the table. At this size, a quarter of the ranges is dropped.
const TABLE_BYTES_MAX: usize = 32 << 20;
/// A directory's names are compared by the flat listing if its subtree is within this many ranges.
/// A subtree of less than a page may still cross the end of one.
const FLAT_RANGES_PER_DIR_MAX: usize = 2;
/// The pause before a range is listed again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A directory of many pages is compared to its end, even if no client uses it any more, but no
/// longer than this after its first use. A page that fails is tried again for as long.
const LONG_LISTING_TIME_MAX: Duration = Duration::from_secs(600);

/// A place in a listing of the bucket.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// The prefix of the directory that is listed with a delimiter. `None`: the flat listing.
    pub(super) dir: Option<String>,
    pub(super) key: String,
}

impl Position {
    pub(super) fn new(dir: Option<&str>, key: &str) -> Self {
        Self { dir: dir.map(str::to_owned), key: key.to_owned() }
    }

    fn with_key(&self, key: &str) -> Self {
        Self::new(self.dir.as_deref(), key)
    }

    fn is_start_of_dir(&self) -> bool {
        self.dir.as_ref() == Some(&self.key)
    }
}

/// How many keys of the bucket a range has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Size {
    /// The range was never listed.
    Unknown,
    /// The rest of a page, of which another page has covered a part.
    PartOfPage,
    Page,
}

#[derive(Clone, Debug)]
struct Range {
    /// The first key after the range.
    end: String,
    size: Size,
    /// When the range's last LIST was sent. If there was none: the age of the oldest metadata that
    /// a client got from the range, which only decides when the first LIST is due.
    compared_at: Option<Instant>,
    usage: Option<Usage>,
    retry_at: Option<Instant>,
    /// For a directory's range: the subtree is known to exceed a page of the flat listing.
    needs_delimiter: bool,
}

impl Range {
    fn new(end: String, size: Size, compared_at: Option<Instant>) -> Self {
        Self { end, size, compared_at, usage: None, retry_at: None, needs_delimiter: false }
    }

    fn listed_at(&self) -> Option<Instant> {
        self.compared_at.filter(|_| self.size != Size::Unknown)
    }

    fn current_usage(&self, now: Instant) -> Option<&Usage> {
        self.usage.as_ref().filter(|usage| usage.is_current(now))
    }

    /// Whether the next page of this range is flat. A directory tries that once, because one flat
    /// page compares all directories of a small subtree.
    fn is_listed_flat(&self, start: &Position) -> bool {
        start.dir.is_none()
            || start.is_start_of_dir() && self.size == Size::Unknown && !self.needs_delimiter
    }

    fn bytes(&self, start: &Position) -> usize {
        let used = self.usage.as_ref().map_or(0, |u| u.keys.start.len() + u.keys.end.len());
        let keys = start.dir.as_ref().map_or(0, String::len) + start.key.len() + self.end.len();
        size_of::<(Position, Self)>() + keys + used
    }
}

/// One LIST that the caller must send, and then report with [`RangeTable::finish_page`].
#[derive(Clone, Debug)]
pub(super) struct Page {
    pub(super) start: Position,
    /// Whether a call waits for the page.
    pub(super) is_awaited: bool,
    /// The start of the range for which the page was chosen.
    range: Position,
    chosen_at: Instant,
    /// The range's volume, if the range is a fragment.
    fragment_of: Option<VolumeId>,
}

/// Whether metadata is young enough for a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Freshness {
    FreshUntil(Instant),
    /// The metadata is too old. The call should wait until a page has ended, and ask again.
    Awaited,
    /// The metadata is too old, but the call gets it all the same.
    Old,
}

/// The ranges, by their start. Those of one listing don't overlap.
#[derive(Debug)]
pub(super) struct RangeTable {
    ranges: BTreeMap<Position, Range>,
    /// The size of `ranges` at the last count, plus the ranges that were added since.
    bytes: usize,
    default_age_max: Duration,
    budget: Budget,
    pages_in_flight: Vec<Page>,
}

impl RangeTable {
    pub(super) fn new(default_age_max: Duration, pages_per_s: u32, now: Instant) -> Self {
        Self {
            ranges: BTreeMap::new(),
            bytes: 0,
            default_age_max,
            budget: Budget::new(pages_per_s, now),
            pages_in_flight: Vec::new(),
        }
    }

    /// Whether a range of the flat listing has `key`.
    pub(super) fn has_key(&self, key: &str) -> bool {
        self.range_at(&Position::new(None, key)).is_some()
    }

    /// Records that a reply depends on `keys`, and says whether they were compared recently enough.
    pub(super) fn use_keys(&mut self, keys: &Keys, access: Access) -> Freshness {
        self.use_listing(None, keys, access)
    }

    /// Like [`Self::use_keys`], for a reply that depends on all names of a directory.
    pub(super) fn use_dir(&mut self, prefix: &str, has_subdirs: bool, access: Access) -> Freshness {
        let keys = keys_below(prefix);
        let flat = has_subdirs.then(|| self.flat_coverage(&keys)).flatten();
        if !has_subdirs || flat.is_some_and(|(count, _)| count <= FLAT_RANGES_PER_DIR_MAX) {
            return self.use_keys(&keys, access);
        }
        let known_at = access.known_at.max(flat.map(|(_, oldest)| oldest));
        let freshness = self.use_listing(Some(prefix), &keys, Access { known_at, ..access });
        if let Some(range) = self.ranges.get_mut(&Position::new(Some(prefix), prefix)) {
            range.needs_delimiter |= flat.is_some();
        }
        freshness
    }

    /// Like [`Self::use_keys`], but in the listing of the directory `dir`, if one is given.
    pub(super) fn use_listing(
        &mut self,
        dir: Option<&str>,
        keys: &Keys,
        access: Access,
    ) -> Freshness {
        if self.bytes > TABLE_BYTES_MAX {
            self.drop_a_quarter(access.at);
        }
        self.add_usage(dir, &Usage::new(keys.clone(), access), access.known_at);
        let age_max = access.age_max.mul_f64(self.budget.stretch(access.volume));
        let (mut fresh_until, mut old) = (access.at + age_max, None);
        for (start, range) in self.ranges_with(dir, keys) {
            // R190: metadata that nobody was using must leave time for its next comparison.
            let first_used_at = range.usage.as_ref().map_or(access.at, |usage| usage.first_at);
            let is_in_time = |at: &Instant| first_used_at <= *at + age_max.mul_f64(URGENT_LATENESS);
            match range.listed_at().max(access.known_at).filter(is_in_time).map(|at| at + age_max) {
                Some(until) if access.at < until => fresh_until = fresh_until.min(until),
                _ => {
                    old = Some(start.clone());
                    break;
                }
            }
        }
        let Some(range) = old.and_then(|start| self.ranges.get_mut(&start)) else {
            return Freshness::FreshUntil(fresh_until);
        };
        // R190
        let is_s3_slow = self.pages_in_flight.iter().any(|p| p.chosen_at + WAIT_MAX <= access.at);
        let has_failed = range.retry_at.is_some_and(|at| access.at < at);
        let can_wait = access.can_wait && self.budget.is_worth_waiting(access.volume);
        match &mut range.usage {
            Some(usage) if can_wait && !is_s3_slow && !has_failed => {
                usage.awaited_until = usage.awaited_until.max(Some(access.at + WAIT_MAX));
                Freshness::Awaited
            }
            _ => Freshness::Old,
        }
    }

    /// Adds `usage` to each range that has some of its keys, and makes ranges for the other keys.
    fn add_usage(&mut self, dir: Option<&str>, usage: &Usage, known_at: Option<Instant>) {
        let mut at = Position::new(dir, &usage.keys.start);
        while at.key < usage.keys.end {
            let start = match self.range_at(&at) {
                Some((start, _)) => start.clone(),
                None => {
                    let next =
                        self.ranges.range(&at..).next().filter(|(next, _)| next.dir == at.dir);
                    let end =
                        next.map_or(&usage.keys.end, |(next, _)| (&next.key).min(&usage.keys.end));
                    let mut range = Range::new(end.clone(), Size::Unknown, known_at);
                    range.usage = usage.within(&at.key, &range.end);
                    self.insert(at.clone(), range);
                    at.clone()
                }
            };
            let Some(range) = self.ranges.get_mut(&start) else { return };
            if range.size == Size::Unknown {
                range.compared_at = range.compared_at.min(known_at);
            }
            let needs_page = usage.finds_too_old(range.listed_at().max(known_at));
            let added = usage.within(&at.key, &range.end).map(|part| Usage { needs_page, ..part });
            range.usage = Usage::merge(range.usage.take(), added, &self.budget);
            at.key.clone_from(&range.end);
        }
    }

    /// Records the end of a page. `end` is the first key after those that were compared, or `None`
    /// if the LIST has failed.
    pub(super) fn finish_page(&mut self, page: &Page, end: Option<String>, now: Instant) {
        self.pages_in_flight.retain(|other| other.range != page.range);
        // A page that ends at its start covers nothing, and counts as a failure.
        let Some(end) = end.filter(|end| *end > page.start.key) else {
            if let Some(range) = self.ranges.get_mut(&page.range) {
                range.retry_at = Some(now + RETRY_DELAY);
                if let Some(usage) = &mut range.usage {
                    usage.awaited_until = None;
                    usage.needs_page &= now < usage.last_at + LONG_LISTING_TIME_MAX;
                }
            }
            return;
        };
        self.replace_ranges_with_page(page, end, now);
        if page.start.dir.is_none() {
            if let Some(range) = self.ranges.get_mut(&page.range) {
                range.needs_delimiter = page.range.dir.is_some();
            }
            self.apply_flat_coverage_to_dirs(now);
        }
        self.count_ranges(now);
    }

    fn replace_ranges_with_page(&mut self, page: &Page, end: String, now: Instant) {
        let (mut start, mut size) = (page.start.clone(), Size::Page);
        if let Some((other_start, other)) = self.range_at(&start)
            && *other_start != start
            && other.size == Size::Page
        {
            // Of two pages that overlap, the one that begins first stays whole. Otherwise two
            // pages that are listed together would cut each other in each round.
            (start.key, size) = (other.end.clone(), Size::PartOfPage);
        }
        if start.key >= end {
            return;
        }
        let after = start.with_key(&end);
        self.split_at(&start);
        if let Some(rest) = self.split_at(&after).filter(|rest| rest.size == Size::Unknown)
            && let Some(usage) = rest.usage.as_mut().filter(|usage| usage.is_current(now))
        {
            match now < usage.first_at + LONG_LISTING_TIME_MAX {
                true => usage.last_at = now,
                false => usage.needs_page = false,
            }
        }
        let mut whole = Range::new(end, size, Some(page.chosen_at));
        let covered = Vec::from_iter(self.ranges.range(&start..&after).map(|(at, _)| at.clone()));
        for range in covered.iter().filter_map(|at| self.ranges.remove(at)) {
            let usage = range.usage.filter(|usage| usage.is_recent(now));
            whole.usage = Usage::merge(whole.usage, usage, &self.budget);
        }
        if let Some(usage) = &mut whole.usage {
            (usage.awaited_until, usage.needs_page) = (None, false);
        }
        self.insert(start, whole);
    }

    /// Splits the range that has `at`, unless it begins there. Returns the second part.
    fn split_at(&mut self, at: &Position) -> Option<&mut Range> {
        let start =
            self.range_at(at).map(|(start, _)| start.clone()).filter(|start| start != at)?;
        let first = self.ranges.get_mut(&start)?;
        if first.size == Size::Page {
            first.size = Size::PartOfPage;
        }
        let usage = first.usage.take();
        let mut second = first.clone();
        first.end.clone_from(&at.key);
        if let Some(usage) = usage {
            first.usage = usage.within(&start.key, &at.key);
            second.usage = usage.within(&at.key, &second.end);
        }
        self.insert(at.clone(), second);
        self.ranges.get_mut(at)
    }

    /// The flat listing also compares the names of each directory whose subtree it covers. So a
    /// small directory needs no range of its own any more, and a large one needs no LIST for now.
    fn apply_flat_coverage_to_dirs(&mut self, now: Instant) {
        let dirs = self.ranges.range(Position::new(Some(""), "")..).filter_map(|(start, range)| {
            let keys = start.key.clone()..range.end.clone();
            Some((start.clone(), self.flat_coverage(&keys)?))
        });
        for (start, (count, oldest)) in Vec::from_iter(dirs) {
            let Some(range) = self.ranges.get_mut(&start) else { continue };
            if let Some(usage) = &mut range.usage {
                usage.needs_page &= usage.finds_too_old(Some(oldest));
            }
            let is_whole_dir = start.is_start_of_dir() && range.end == keys_below(&start.key).end;
            if !is_whole_dir || count > FLAT_RANGES_PER_DIR_MAX {
                range.compared_at = range.compared_at.max(Some(oldest));
                range.needs_delimiter = true;
            } else if let Some(usage) = self.ranges.remove(&start).and_then(|range| range.usage)
                && usage.is_current(now)
            {
                self.add_usage(None, &Usage { awaited_until: None, ..usage }, None);
            }
        }
    }

    /// If the flat listing has covered all of `keys`, returns in how many ranges, and when the
    /// oldest of them was listed.
    fn flat_coverage(&self, keys: &Keys) -> Option<(usize, Instant)> {
        let (mut covered_to, mut oldest) = (&keys.start, None::<Instant>);
        for (before, (start, range)) in self.ranges_with(None, keys).enumerate() {
            let listed_at = range.listed_at().filter(|_| start.key <= *covered_to)?;
            let at = oldest.map_or(listed_at, |oldest| oldest.min(listed_at));
            if range.end >= keys.end {
                return Some((before + 1, at));
            }
            (covered_to, oldest) = (&range.end, Some(at));
        }
        None
    }

    fn range_at(&self, at: &Position) -> Option<(&Position, &Range)> {
        let last = self.ranges.range(..=at).next_back();
        last.filter(|(start, range)| start.dir == at.dir && at.key < range.end)
    }

    /// The ranges of one listing that have some of `keys`, in order.
    fn ranges_with(
        &self,
        dir: Option<&str>,
        keys: &Keys,
    ) -> std::collections::btree_map::Range<'_, Position, Range> {
        let (from, end) = (Position::new(dir, &keys.start), Position::new(dir, &keys.end));
        let first = self.range_at(&from).map_or(&from, |(start, _)| start);
        self.ranges.range(first..&end)
    }

    fn insert(&mut self, start: Position, range: Range) {
        self.bytes += range.bytes(&start);
        self.ranges.insert(start, range);
    }

    /// Makes space in a full table (R191). Drops unused ranges first, then those of the volume with
    /// the most ranges. Among these, whole pages go last, and else the longest unused go first.
    fn drop_a_quarter(&mut self, now: Instant) {
        let mut counts = BTreeMap::<VolumeId, usize>::new();
        for usage in self.ranges.values().filter_map(|range| range.current_usage(now)) {
            *counts.entry(usage.volume).or_default() += 1;
        }
        let largest = counts.into_iter().max_by_key(|(_, count)| *count).map(|(volume, _)| volume);
        let worth = |range: &Range| {
            let usage = range.current_usage(now)?;
            Some((Some(usage.volume) != largest, range.size == Size::Page, usage.last_at))
        };
        let mut order = Vec::from_iter(self.ranges.iter().map(|(at, r)| (worth(r), at.clone())));
        order.sort_by_key(|(worth, _)| *worth);
        for (_, start) in &order[..order.len() / 4] {
            self.ranges.remove(start);
        }
        self.count_ranges(now);
    }
}
