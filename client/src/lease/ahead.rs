//! Decides which other files are prefetched by the request for an open (docs/change/PROTOCOL.md,
//! R59).
//!
//! A program that reads a tree opens files in the order of their listings. Such consecutive opens
//! form a *streak*. An open that needs a request prefetches twice as many files as the streak has,
//! depth first. A program that opens files in another order has no streak, so nothing is prefetched
//! for it.
//!
//! `git status` lists nothing first, but looks names up in sorted order. Such lookups form their
//! own streak, and prefetch the next entries of their directory.

use super::cache::Entry;
use super::{Cache, Ticket};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::FileKind;
use ebb_metaplane_protocol::lease::Lease;
use ebb_metaplane_protocol::query::{DirEntry, PREFETCH_FILES_MAX, Prefetch};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

/// A gap of this length between two opens or lookups ends a streak (a series in directory order).
const STREAK_GAP_MAX: Duration = Duration::from_secs(1);
/// Minimum number of consecutive opens in listing order, before an open prefetches further files.
const OPEN_STREAK_MIN: u32 = 2;
/// Minimum number of consecutive lookups in name order, before a lookup prefetches further entries.
/// It is higher than for opens, because resolving any path takes a few lookups.
const LOOKUP_STREAK_MIN: u32 = 8;
/// Maximum number of cached directory entries that one open examines to choose files for
/// prefetching.
const ENTRIES_SCANNED_PER_OPEN_MAX: usize = 512;

/// Counts consecutive opens in the order of listings, or consecutive lookups in the order of names.
#[derive(Default)]
pub(super) struct Streak {
    length: u32,
    last: Option<Instant>,
}

impl Streak {
    fn length_at(&self, now: Instant) -> u32 {
        let is_recent = |at| now.saturating_duration_since(at) < STREAK_GAP_MAX;
        if self.last.is_some_and(is_recent) { self.length } else { 0 }
    }

    fn count(&mut self, follows: bool, now: Instant) {
        let length = self.length_at(now);
        self.length = if follows { (length + 1).min(PREFETCH_FILES_MAX) } else { length / 2 };
        self.last = Some(now);
    }
}

impl Cache {
    /// Counts a lookup that missed the cache, to detect lookups in name order. Must be called
    /// before the reply is stored.
    pub fn looked_up(&mut self, dir: InodeId, name: &[u8], exists: bool, now: Instant) {
        let names = self.dirs.get(&dir).map(|dir| &dir.names);
        let next = names.and_then(|n| n.range::<[u8], _>((Excluded(name), Unbounded)).next());
        let next = next.and_then(|(_, (entry, _))| self.kind_of(entry));
        let is_last = next.is_none_or(|(inode, _)| self.good_attr(inode, now).is_none());
        self.lookup_streak.count(exists && is_last, now);
    }

    /// The number of following directory entries that the next lookup request should prefetch. 0
    /// unless recent lookups came in name order.
    pub fn entries_ahead(&self, now: Instant) -> u32 {
        Some(self.lookup_streak.length_at(now))
            .filter(|length| *length >= LOOKUP_STREAK_MIN)
            .unwrap_or(0)
    }

    /// Counts an open for reading, to detect opens in listing order. Must be called before
    /// [`Self::open_cached`].
    pub fn opens(&mut self, inode: InodeId, now: Instant) {
        let is_recent = |at: Instant| now.saturating_duration_since(at) < STREAK_GAP_MAX;
        let opened = |file| self.open_leases.cached.get(file).map(|cached| cached.opened);
        let follows = match opened(inode) {
            Some(None) => true,
            Some(Some(at)) if is_recent(at) => return,
            _ => self.file_before(inode).and_then(opened).flatten().is_some_and(is_recent),
        };
        self.open_streak.count(follows, now);
    }

    /// An inode's directory and name, if that directory was listed.
    fn listed_place(&self, inode: InodeId) -> Option<(InodeId, &[u8])> {
        let (dir, name) = self.attrs.get(&inode)?.place.as_ref()?;
        self.dirs.get(dir)?.was_listed.then_some((*dir, name))
    }

    fn kind_of(&self, entry: &Entry) -> Option<(InodeId, FileKind)> {
        let Entry::Present(inode) = entry else { return None };
        Some((*inode, self.attrs.get(inode)?.attr.kind))
    }

    /// The regular file that precedes `inode` in its directory's cached listing.
    fn file_before(&self, inode: InodeId) -> Option<InodeId> {
        let (dir, name) = self.listed_place(inode)?;
        let before = self.dirs.get(&dir)?.names.range::<[u8], _>((Unbounded, Excluded(name)));
        let mut before =
            before.rev().take(ENTRIES_SCANNED_PER_OPEN_MAX).filter_map(|(_, e)| self.kind_of(&e.0));
        before.find(|(_, kind)| *kind == FileKind::File).map(|(file, _)| file)
    }

    /// Chooses what the request to open `inode` prefetches: the next files without a cached open
    /// lease, and the next directories without a cached listing. `age_max` is as in
    /// [`Self::open_cached`].
    pub fn ahead_of(&self, inode: InodeId, now: Instant, age_max: Duration) -> Prefetch {
        if self.open_streak.length < OPEN_STREAK_MIN {
            return Prefetch::default();
        }
        let files = (2 * self.open_streak.length).min(PREFETCH_FILES_MAX);
        let (mut next, mut at) = (Vec::new(), self.listed_place(inode));
        for _ in 0..ENTRIES_SCANNED_PER_OPEN_MAX {
            let Some((dir, after)) = at.filter(|_| next.len() < files as usize) else { break };
            let names = self.dirs.get(&dir).map(|dir| &dir.names);
            let entry = names.and_then(|n| n.range::<[u8], _>((Excluded(after), Unbounded)).next());
            let Some((name, (entry, _))) = entry else {
                at = self.listed_place(dir);
                continue;
            };
            at = Some((dir, name));
            match self.kind_of(entry) {
                Some((file, FileKind::File)) if !self.has_cached_lease(file, now, age_max) => {
                    next.push(file);
                }
                Some((below, FileKind::Directory)) if self.is_listed(below, now) => {
                    at = Some((below, b""));
                }
                Some((below, FileKind::Directory)) => next.push(below),
                _ => {}
            }
        }
        Prefetch { next, files }
    }

    /// Caches the complete directory listings that the reply to an open has prefetched.
    pub fn store_listings(
        &mut self,
        ticket: Ticket,
        lease: Lease,
        all: &[(InodeId, Vec<DirEntry>)],
    ) {
        for (dir, entries) in all {
            self.store_page(ticket, lease, *dir, entries, true);
        }
    }
}
