//! Decides what a prefetcher fetches next, and how much (R297). It does no I/O, and has no clock.
//!
//! A *use* is a first read of a file, or a wait for attributes or for a listing. It counts for each
//! directory above it. A directory *qualifies* once enough of its entries have had a use. It then
//! *pays* for a walk in the order of names, from its latest use on. What it has paid for is
//! *unread* until that is used, and may be at most [`Policy::factor`] times its recent uses.
//! Its subdirectory with the most uses doesn't count: one data set must not buy its neighbours.
//!
//! A *scope* is a volume, or a top-level directory outside of volumes. Each has one walk at a time.

use super::visited::{Position, VisitedNames};
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::hash::HashMap;
use std::collections::VecDeque;

/// Uses count in two periods of this length, so for five to ten minutes.
pub(super) const PERIOD_MS: u64 = 300_000;
/// Maximum number of directories in a table. A full one forgets the quarter that was used least
/// recently, except for directories with unread data.
const DIRS_MAX: usize = 16_384;
/// Maximum number of levels between a use and its scope, and below a directory that pays.
pub(super) const DEPTH_MAX: usize = 64;
/// Maximum number of visited ranges of a directory, and of directories that take turns in a scope.
const CURSORS_MAX: usize = 64;
/// In a table with more directories than this, each may have only a few visited ranges.
const DIRS_WITH_ALL_CURSORS_MAX: usize = 1_024;
const CURSORS_MIN: usize = 4;
/// A walk may look at this many entries for each file that it may fetch. That bounds its work where
/// it finds nothing to fetch.
const STEPS_PER_FILE: u64 = 8;
/// A page of a listing counts as this many steps.
const STEPS_PER_LIST: u64 = 16;
/// Maximum number of entries that one call of [`CreditTable::next_step`] looks at.
const STEPS_PER_CALL_MAX: usize = 256;
/// Maximum number of HEADs or LISTs that a directory pays for beyond its latest wait.
const ENTRIES_AHEAD_MAX: usize = 1_024;
/// A miss forgives this part of its size. So data that is never read doesn't end a walk for ever.
/// Shuffled epochs over more than the cache waste the same part of their traffic.
const MISSED_TO_FORGIVEN_BYTES_RATIO: u64 = 32;

/// A number of files, or of listings, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) files: u64,
    pub(super) bytes: u64,
}

impl Amount {
    pub(super) const ONE: Self = Self { files: 1, bytes: 0 };

    fn is_within(self, factor: u64, of: Self) -> bool {
        self.files <= factor * of.files && self.bytes <= factor * of.bytes
    }

    fn plus(self, other: Self) -> Self {
        Self { files: self.files + other.files, bytes: self.bytes + other.bytes }
    }

    fn minus(self, other: Self) -> Self {
        Self {
            files: self.files.saturating_sub(other.files),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// How one kind of prefetch differs from the others.
#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    /// Unread may be at most this many times what was used, in files and in bytes.
    pub(super) factor: u64,
    /// A directory qualifies once this many of its entries have had a use.
    pub(super) entries_to_qualify: usize,
    /// Before that, it may have this much unread once it has earned as many uses. In a tree of
    /// small directories, few ever qualify.
    pub(super) early_credit: Amount,
    /// A miss among the visited names begins the walk anew, if that has rested for this many ms.
    pub(super) restart_after_ms: u64,
    /// Whether only the waits are known of the uses. A wait for an entry that the walk has reached
    /// then shows that all before it was used.
    pub(super) sees_only_waits: bool,
    /// Whether the walk serves only scans in the order of names. It then doesn't wrap around, and a
    /// wait out of order ends a directory's credit.
    pub(super) is_for_scans: bool,
}

/// One use of `inode`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Use<'a> {
    pub(super) inode: InodeId,
    /// The directories above `inode`, each with the name that leads there. The lowest is first.
    pub(super) places: &'a [(InodeId, Vec<u8>)],
    pub(super) amount: Amount,
    pub(super) was_prefetched: bool,
}

/// What a walk does with an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Visit {
    Fetch { bytes: u64 },
    Enter,
    Skip,
}

/// The next entry of a directory.
#[derive(Debug)]
pub(super) enum Found {
    Entry(Vec<u8>, InodeId, Visit),
    /// The directory must be listed further first.
    Unlisted,
    End,
}

/// A fetch that `payer` has paid for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fetch {
    pub(super) inode: InodeId,
    pub(super) amount: Amount,
    pub(super) payer: InodeId,
}

/// What a walk must do next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Fetch(Fetch),
    List {
        dir: InodeId,
        from: Vec<u8>,
        payer: InodeId,
    },
    /// Let other tasks run, and ask again.
    Pause,
}

/// Why a directory's walk has no step.
enum Halt {
    NoCredit,
    AllVisited,
}

/// The uses of a directory in one period, and the steps that it has paid for.
#[derive(Clone, Copy, Debug, Default)]
struct Period {
    used: Amount,
    used_in_largest_subdir: Amount,
    steps: u64,
}

#[derive(Debug)]
struct Dir {
    parent: Option<InodeId>,
    /// The present period, and the one before.
    periods: [Period; 2],
    /// The entries that have had a use, until the directory qualifies.
    used_entries: Vec<InodeId>,
    used_at_ms: u64,
    latest: Position,
    visited: VisitedNames,
    visited_at_ms: u64,
    /// What this directory has paid for, and the same with all directories below it.
    own_unread: Amount,
    unread: Amount,
    /// With [`Policy::sees_only_waits`]: the entries that it has paid for since its latest wait, in
    /// their order, and then the one for which the credit has not sufficed.
    ahead: VecDeque<InodeId>,
    stopped_until_ms: u64,
}

impl Dir {
    fn new(parent: Option<InodeId>, now_ms: u64) -> Self {
        Self {
            parent,
            periods: Default::default(),
            used_entries: Vec::new(),
            used_at_ms: now_ms,
            latest: Position::START,
            visited: VisitedNames::default(),
            visited_at_ms: 0,
            own_unread: Amount::default(),
            unread: Amount::default(),
            ahead: VecDeque::new(),
            stopped_until_ms: 0,
        }
    }

    fn used(&self) -> Amount {
        self.periods[0].used.plus(self.periods[1].used)
    }

    /// Returns the uses for which this directory may pay itself.
    fn earned(&self) -> Amount {
        let [now, before] = self.periods.map(|p| p.used.minus(p.used_in_largest_subdir));
        now.plus(before)
    }

    /// Whether a scan that has used this directory's latest entry would come to `name` next.
    fn is_next_in_scan(&self, name: &[u8], mut find: impl FnMut(&[u8]) -> Found) -> bool {
        let Position::Before(latest) = &self.latest else { return false };
        let latest = latest.strip_suffix(&[0]).unwrap_or(latest);
        if name == latest || self.visited.contains(name) {
            return true;
        }
        let mut position = self.visited.skip_from(Position::after(latest));
        for _ in 0..STEPS_PER_CALL_MAX {
            let Position::Before(from) = position else { break };
            position = match find(&from) {
                Found::Entry(next, ..) if *next >= *name => return name > latest,
                Found::Entry(next, _, Visit::Skip) => Position::after(&next),
                _ => break,
            };
        }
        false
    }
}

#[derive(Debug, Default)]
struct Scope {
    /// The directories of the latest uses. They take turns.
    dirs: VecDeque<InodeId>,
    is_walking: bool,
}

/// The uses, the unread amounts and the walks of one kind of prefetch.
#[derive(Debug)]
pub(super) struct CreditTable {
    policy: Policy,
    dirs: HashMap<InodeId, Dir>,
    /// The scopes in which a directory has qualified, by their top directories.
    scopes: HashMap<InodeId, Scope>,
    now_ms: u64,
    /// A table that stays full is searched for old directories only from this time on.
    next_cleanup_ms: u64,
    /// Bytes that were still unread when their directory had had no use for two periods.
    pub(super) wasted_bytes: u64,
}

/// Returns the top directory of the scope that has these places.
pub(super) fn scope_of(places: &[(InodeId, Vec<u8>)]) -> InodeId {
    let mut dirs = places.iter().map(|(dir, _)| *dir);
    dirs.rfind(|dir| *dir != InodeId::ROOT).unwrap_or(InodeId::ROOT)
}

impl CreditTable {
    pub(super) fn new(policy: Policy) -> Self {
        let (dirs, scopes) = Default::default();
        Self { policy, dirs, scopes, now_ms: 0, next_cleanup_ms: 0, wasted_bytes: 0 }
    }

    /// Moves the table's time forward, and forgets the directories that have no recent use.
    pub(super) fn advance_to(&mut self, now_ms: u64) {
        let ended_periods = (now_ms / PERIOD_MS).saturating_sub(self.now_ms / PERIOD_MS);
        self.now_ms = self.now_ms.max(now_ms);
        for _ in 0..ended_periods.min(2) {
            self.dirs
                .values_mut()
                .for_each(|dir| dir.periods = [Period::default(), dir.periods[0]]);
            let idle = self.dirs.iter().filter(|(_, dir)| dir.used() == Amount::default());
            let idle = Vec::from_iter(idle.map(|(id, dir)| (*id, dir.own_unread)));
            for (id, unread) in &idle {
                self.wasted_bytes += unread.bytes;
                self.refund(*id, *unread);
            }
            idle.iter().for_each(|(id, _)| drop(self.dirs.remove(id)));
            self.scopes.retain(|top, scope| scope.is_walking || self.dirs.contains_key(top));
        }
    }

    /// Returns the record of a directory. `None` if it has none, and the table is full.
    fn dir_or_insert(&mut self, id: InodeId, parent: Option<InodeId>) -> Option<&mut Dir> {
        if self.dirs.len() >= DIRS_MAX && !self.dirs.contains_key(&id) {
            if self.now_ms < self.next_cleanup_ms {
                return None;
            }
            let mut times = Vec::from_iter(self.dirs.values().map(|dir| dir.used_at_ms));
            let oldest_kept = *times.select_nth_unstable(DIRS_MAX / 4).1;
            self.dirs
                .retain(|_, dir| dir.used_at_ms >= oldest_kept || dir.unread != Amount::default());
            self.scopes.retain(|top, scope| scope.is_walking || self.dirs.contains_key(top));
            if self.dirs.len() > DIRS_MAX - DIRS_MAX / 8 {
                self.next_cleanup_ms = self.now_ms + 1_000;
                return None;
            }
        }
        Some(self.dirs.entry(id).or_insert_with(|| Dir::new(parent, self.now_ms)))
    }

    /// Returns `dir` and the directories above it. Renames may have bent the chain into a circle,
    /// so its length is limited.
    fn lineage(&self, dir: InodeId) -> Vec<InodeId> {
        let up = |id: &InodeId| self.dirs.get(id)?.parent;
        let known =
            std::iter::successors(Some(dir), up).take_while(|id| self.dirs.contains_key(id));
        known.take(2 * DEPTH_MAX).collect()
    }

    fn qualifies(&self, dir: InodeId) -> bool {
        self.dirs[&dir].used_entries.len() >= self.policy.entries_to_qualify
    }

    fn may_pay(&self, dir: InodeId) -> bool {
        let Policy { early_credit, entries_to_qualify, .. } = self.policy;
        // The directories in the root often belong to different users.
        let has_early_credit = early_credit.files > 0 && dir != InodeId::ROOT;
        self.qualifies(dir)
            || has_early_credit && self.dirs[&dir].earned().files >= entries_to_qualify as u64
    }

    /// Records a use. Returns its scope, if the caller must begin a walk there. `find` is as in
    /// [`Self::next_step`].
    pub(super) fn record_use(
        &mut self,
        used: Use<'_>,
        find: &mut impl FnMut(InodeId, &[u8]) -> Found,
    ) -> Option<InodeId> {
        let Use { inode, places, mut amount, was_prefetched } = used;
        let (policy, now_ms) = (self.policy, self.now_ms);
        let lowest = places.first()?.0;
        for (level, (id, name)) in places.iter().enumerate().rev() {
            let dir = self.dir_or_insert(*id, places.get(level + 1).map(|(parent, _)| *parent))?;
            let entry = level.checked_sub(1).map_or(inode, |below| places[below].0);
            if policy.is_for_scans
                && !dir.used_entries.is_empty()
                && !dir.is_next_in_scan(name, |from| find(*id, from))
            {
                (dir.used_entries, dir.periods, dir.visited) = Default::default();
            }
            if dir.used_entries.len() < policy.entries_to_qualify
                && !dir.used_entries.contains(&entry)
            {
                dir.used_entries.push(entry);
            }
            let has_rested = now_ms >= dir.visited_at_ms + policy.restart_after_ms;
            if !was_prefetched && amount.files > 0 && has_rested && dir.visited.contains(name) {
                dir.visited = VisitedNames::default();
            }
            dir.used_at_ms = now_ms;
            dir.latest =
                if level == 0 { Position::after(name) } else { Position::Before(name.clone()) };
        }
        let lineage = self.lineage(lowest);
        let mut settled = match was_prefetched {
            true => amount,
            false => Amount { files: 0, bytes: amount.bytes / MISSED_TO_FORGIVEN_BYTES_RATIO },
        };
        let mut used_in_subdir = Amount::default();
        for id in &lineage {
            let Some(dir) = self.dirs.get_mut(id) else { continue };
            let left = settled.minus(dir.own_unread);
            let mut taken = settled.minus(left);
            settled = left;
            if let Some(passed) = dir.ahead.iter().position(|entry| *entry == inode) {
                dir.ahead.drain(..=passed);
                let passed = Amount { files: passed as u64, bytes: 0 };
                (taken, amount) = (taken.plus(passed), amount.plus(passed));
            } else if !was_prefetched {
                dir.ahead.clear();
            }
            let Period { used, used_in_largest_subdir: largest, .. } = &mut dir.periods[0];
            *used = used.plus(amount);
            *largest = largest.plus(used_in_subdir.minus(*largest));
            used_in_subdir = *used;
            self.refund(*id, taken);
        }
        lineage.iter().any(|id| self.may_pay(*id)).then_some(())?;
        self.wake(scope_of(places), lowest)
    }

    /// Gives `dir` a turn in the walk of `scope`. Returns the scope if no walk runs there.
    pub(super) fn wake(&mut self, scope: InodeId, dir: InodeId) -> Option<InodeId> {
        let Scope { dirs, is_walking } = self.scopes.entry(scope).or_default();
        dirs.retain(|other| *other != dir);
        dirs.push_front(dir);
        dirs.truncate(CURSORS_MAX);
        (!std::mem::replace(is_walking, true)).then_some(scope)
    }

    /// Takes back a part of what `payer` has paid for, because it was used or not fetched.
    pub(super) fn refund(&mut self, payer: InodeId, amount: Amount) {
        let Some(dir) = self.dirs.get_mut(&payer).filter(|_| amount != Amount::default()) else {
            return;
        };
        let before = dir.own_unread;
        dir.own_unread = before.minus(amount);
        let amount = before.minus(dir.own_unread);
        self.change_unread(payer, |unread| unread.minus(amount));
    }

    fn change_unread(&mut self, payer: InodeId, change: impl Fn(Amount) -> Amount) {
        for id in self.lineage(payer) {
            self.dirs.entry(id).and_modify(|dir| dir.unread = change(dir.unread));
        }
    }

    /// Makes `payer` pay for nothing, and other walks pass it by, for `ms` milliseconds.
    pub(super) fn stop(&mut self, payer: InodeId, ms: u64) {
        let until_ms = self.now_ms + ms;
        self.dirs
            .entry(payer)
            .and_modify(|dir| dir.stopped_until_ms = dir.stopped_until_ms.max(until_ms));
    }

    /// Stops a file's directory and the one above it, which are the usual payers for the file.
    pub(super) fn stop_near(&mut self, places: &[(InodeId, Vec<u8>)], ms: u64) {
        places.iter().take(2).for_each(|(dir, _)| self.stop(*dir, ms));
    }

    /// Whether one of the directories of [`Self::stop_near`] is stopped.
    pub(super) fn is_stopped_near(&self, places: &[(InodeId, Vec<u8>)]) -> bool {
        let mut dirs = places.iter().take(2).filter_map(|(dir, _)| self.dirs.get(dir));
        dirs.any(|dir| self.now_ms < dir.stopped_until_ms)
    }

    /// Takes back a fetch that has failed. After `pause_ms` its payer's walk begins anew.
    pub(super) fn record_failure(&mut self, fetch: Fetch, pause_ms: u64) {
        self.refund(fetch.payer, fetch.amount);
        self.stop(fetch.payer, pause_ms);
        self.dirs.entry(fetch.payer).and_modify(|dir| dir.visited = VisitedNames::default());
    }

    /// Records that the walk of `scope` has ended. The next use there begins another.
    pub(super) fn end_walk(&mut self, scope: InodeId) {
        self.scopes.entry(scope).and_modify(|scope| *scope = Scope::default());
    }

    /// Returns the part of `room_bytes` that the unread data of `scope` may take.
    pub(super) fn share_of_room(&self, scope: InodeId, room_bytes: u64) -> u64 {
        room_bytes / (self.scopes.len() as u64 + u64::from(!self.scopes.contains_key(&scope)))
    }

    /// Returns the next step of the walk in `scope`, and pays for it. With `None` the walk has
    /// ended. `room_bytes` limits the unread data of all scopes. `find` returns a directory's first
    /// entry from a name on.
    pub(super) fn next_step(
        &mut self,
        scope: InodeId,
        room_bytes: u64,
        find: &mut impl FnMut(InodeId, &[u8]) -> Found,
    ) -> Option<Step> {
        while let Some(dir) = self.scopes.get_mut(&scope)?.dirs.pop_front() {
            for payer in self.lineage(dir) {
                if !self.dirs.contains_key(&payer) || !self.may_pay(payer) {
                    continue;
                }
                match self.walk(payer, scope, room_bytes, find) {
                    Ok(step) => {
                        self.scopes.get_mut(&scope)?.dirs.push_back(dir);
                        return Some(step);
                    }
                    Err(Halt::NoCredit)
                        if self.dirs.contains_key(&payer) && self.qualifies(payer) =>
                    {
                        break;
                    }
                    Err(_) => {}
                }
            }
        }
        self.end_walk(scope);
        None
    }

    fn walk(
        &mut self,
        payer: InodeId,
        scope: InodeId,
        room_bytes: u64,
        find: &mut impl FnMut(InodeId, &[u8]) -> Found,
    ) -> Result<Step, Halt> {
        let (wraps, now_ms) = (!self.policy.is_for_scans, self.now_ms);
        let is_crowded = self.dirs.len() > DIRS_WITH_ALL_CURSORS_MAX;
        let cursors_max = if is_crowded { CURSORS_MIN } else { CURSORS_MAX };
        // For each entered directory: its parent, and its range and name there.
        let mut entered: Vec<(InodeId, usize, Vec<u8>)> = Vec::new();
        let mut id = payer;
        for _ in 0..STEPS_PER_CALL_MAX {
            let parent = entered.last().map(|(parent, ..)| *parent);
            let dir = self.dir_or_insert(id, parent).ok_or(Halt::NoCredit)?;
            let is_stopped = now_ms < dir.stopped_until_ms;
            let cursor = dir.visited.cursor(&dir.latest, wraps, cursors_max);
            let Some((range, from)) = cursor.filter(|_| !is_stopped) else {
                let Some((parent, range, name)) = entered.pop() else {
                    return Err(if is_stopped { Halt::NoCredit } else { Halt::AllVisited });
                };
                if dir.used_entries.is_empty() {
                    self.dirs.remove(&id);
                }
                id = parent;
                self.pass(id, range, Position::after(&name))?;
                continue;
            };
            let (name, inode, visit) = match find(id, &from) {
                Found::Entry(name, inode, visit) => (name, inode, visit),
                Found::Unlisted => {
                    self.pay_steps(payer, STEPS_PER_LIST)?;
                    return Ok(Step::List { dir: id, from, payer });
                }
                Found::End => {
                    self.pass(id, range, Position::End)?;
                    continue;
                }
            };
            if !self.pass(id, range, Position::Before(name.clone()))? {
                continue;
            }
            match visit {
                Visit::Enter if entered.len() < DEPTH_MAX => {
                    self.pay_steps(payer, (name != from).into())?;
                    entered.push((std::mem::replace(&mut id, inode), range, name));
                }
                Visit::Fetch { bytes } => {
                    let fetch = Fetch { inode, amount: Amount { files: 1, bytes }, payer };
                    self.pay_for(fetch, scope, room_bytes)?;
                    self.pass(id, range, Position::after(&name))?;
                    return Ok(Step::Fetch(fetch));
                }
                Visit::Enter | Visit::Skip => {
                    self.pay_steps(payer, 1)?;
                    self.pass(id, range, Position::after(&name))?;
                }
            }
        }
        Ok(Step::Pause)
    }

    /// Extends a visited range of `dir`, as [`VisitedNames::extend`] does.
    fn pass(&mut self, dir: InodeId, range: usize, to: Position) -> Result<bool, Halt> {
        let dir = self.dirs.get_mut(&dir).ok_or(Halt::NoCredit)?;
        dir.visited_at_ms = self.now_ms;
        Ok(dir.visited.extend(range, to))
    }

    fn pay_steps(&mut self, payer: InodeId, steps: u64) -> Result<(), Halt> {
        let dir = self.dirs.get_mut(&payer).ok_or(Halt::NoCredit)?;
        let earned = STEPS_PER_FILE * self.policy.factor * dir.earned().files;
        if dir.periods[0].steps + dir.periods[1].steps + steps > earned {
            return Err(Halt::NoCredit);
        }
        dir.periods[0].steps += steps;
        Ok(())
    }

    /// Counts a fetch as unread, if each qualifying directory from its payer up has the credit, and
    /// if its scope has the room.
    fn pay_for(&mut self, fetch: Fetch, scope: InodeId, room_bytes: u64) -> Result<(), Halt> {
        let Fetch { inode, amount, payer } = fetch;
        let factor = self.policy.factor;
        let has_credit = |id: &InodeId| {
            let dir = &self.dirs[id];
            let is_early = *id == payer && !self.qualifies(payer);
            (!is_early || dir.own_unread.plus(amount).is_within(1, self.policy.early_credit))
                && (!self.qualifies(*id) || dir.unread.plus(amount).is_within(factor, dir.used()))
                && (*id != payer || dir.own_unread.plus(amount).is_within(factor, dir.earned()))
        };
        let top = if payer == InodeId::ROOT { payer } else { scope };
        let unread_bytes = self.dirs.get(&top).ok_or(Halt::NoCredit)?.unread.bytes;
        let fits = unread_bytes + amount.bytes <= self.share_of_room(scope, room_bytes);
        let is_paid =
            fits && self.lineage(payer).iter().all(has_credit) && self.pay_steps(payer, 1).is_ok();
        let dir = self.dirs.get_mut(&payer).ok_or(Halt::NoCredit)?;
        if self.policy.sees_only_waits && dir.ahead.back() != Some(&inode) {
            dir.ahead.truncate(ENTRIES_AHEAD_MAX);
            dir.ahead.push_back(inode);
        }
        if !is_paid || dir.ahead.len() > ENTRIES_AHEAD_MAX {
            return Err(Halt::NoCredit);
        }
        dir.own_unread = dir.own_unread.plus(amount);
        self.change_unread(payer, |unread| unread.plus(amount));
        Ok(())
    }
}

#[cfg(test)]
mod tests;
