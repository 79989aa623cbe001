//! Decides which further files to prefetch when the client asks the leader to open a file
//! (docs/change/PROTOCOL.md, R59).
//!
//! A program that reads a tree opens files in the order of their listings. Such consecutive opens
//! form a *streak*. An open that needs a request prefetches up to twice as many files as the streak
//! has, depth first. A program that opens files in another order has no streak, so nothing is
//! prefetched for it. A fast streak doesn't wait for these requests: the open of the first file of
//! one prefetch starts the next one. In a delegated directory the order comes from the delegation.
//!
//! `git status` lists nothing first, but looks names up in sorted order. Such lookups form their
//! own streak, and prefetch the next entries of their directory.
//!
//! A data loader opens files in random order, so the kernel looks each name up just before the
//! open. Such opens form a third streak, during which a lookup also gets the open lease (R224).
//!
//! **R224 A lookup may bring the open lease.** A kernel looks a name up before it opens the file.
//! After eight opens of files that the leader has just looked up, a lookup also asks for the open
//! lease, so the open needs no request (R169). This ends after a second without such an open, or
//! when more than 64 of these files stay unopened. It also pauses while a program scans a
//! directory, which R169 serves better. *Costs*: up to 68 files that a program has only looked at
//! get an open lease, and an audit line.

use super::cache::CachedDirEntry;
use super::{CacheStateAtRequestStart, LeasedMetadataCache};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::FileKind;
use ebb_metaplane_protocol::lease::CacheLease;
use ebb_metaplane_protocol::query::{DirEntry, OpenPrefetchRequest, PREFETCH_FILES_MAX};
use std::collections::VecDeque;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

/// Opens or lookups count as one sequential scan of a directory only while the pauses between them
/// are shorter than this.
const DIR_SCAN_DETECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Prefetching starts once a program has opened this many files in a row, in the order in which
/// their directory lists them.
const OPENS_BEFORE_PREFETCH_MIN: u32 = 2;
/// The bytes of files that are in the bucket are prefetched only after this many such opens. They
/// count as reads for the leader's prefetcher, which would multiply an early guess (R297).
const OPENS_BEFORE_CLEAN_BYTES_PREFETCH_MIN: u32 = 16;
/// Minimum number of consecutive lookups in name order, before a lookup prefetches further entries.
/// It is higher than [`OPENS_BEFORE_PREFETCH_MIN`], because resolving any path takes a few lookups.
const LOOKUPS_BEFORE_PREFETCH_MIN: u32 = 8;
/// Lookups also get open leases once this many files in a row were opened after their lookups.
const OPENS_AFTER_LOOKUPS_MIN: u32 = 8;
/// Maximum number of cached directory entries that one open examines to choose files for
/// prefetching.
const PREFETCH_LOOKAHEAD_ENTRIES_MAX: usize = 512;

/// A prefetch starts the next one only if it has followed the last one within this time. The leases
/// of a slower program would be too old before it needs them.
const BACKGROUND_PREFETCH_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// A prefetch also renews what would expire within this time. Otherwise a second pass over a tree
/// would follow the expiring leases and listings, and renew one or two with each request.
const PREFETCH_USE_DELAY: Duration = Duration::from_millis(500);

/// The files around an opened file in a delegated directory, in the order of their names. The
/// metadata cache has no listing of such a directory.
#[derive(Debug, Default)]
pub struct NeighbourFiles {
    /// The last few files before it.
    pub before: Vec<InodeId>,
    /// The next files, at most [`PREFETCH_FILES_MAX`].
    pub after: Vec<InodeId>,
}

/// Detects a program that scans a directory, for prefetching. Counts the opens that followed the
/// order of the directory's listing, or the lookups that came in name order. An access out of order
/// halves the count, and a pause of [`DIR_SCAN_DETECTION_TIMEOUT`] resets it.
#[derive(Default)]
pub(super) struct DirScanDetector {
    sequential_access_count: u32,
    last_open_or_lookup_at: Option<Instant>,
}

impl DirScanDetector {
    fn current_sequential_access_count(&self, now: Instant) -> u32 {
        let is_recent = |at| now.saturating_duration_since(at) < DIR_SCAN_DETECTION_TIMEOUT;
        if self.last_open_or_lookup_at.is_some_and(is_recent) {
            self.sequential_access_count
        } else {
            0
        }
    }

    fn record_access(&mut self, is_sequential: bool, now: Instant) {
        let length = self.current_sequential_access_count(now);
        self.sequential_access_count =
            if is_sequential { (length + 1).min(PREFETCH_FILES_MAX) } else { length / 2 };
        self.last_open_or_lookup_at = Some(now);
    }
}

/// Detects programs that open the files that they look up.
#[derive(Default)]
pub(super) struct OpenAfterLookupDetector {
    /// The last files, at most [`PREFETCH_FILES_MAX`], that the leader has looked up for this
    /// client, and that were not opened since.
    unopened_files: VecDeque<InodeId>,
    /// Counts the opens of such files. A file that leaves the list unopened halves the count.
    streak: DirScanDetector,
}

impl LeasedMetadataCache {
    /// Counts a lookup that missed the cache and found a regular file.
    pub fn record_looked_up_file(&mut self, inode: InodeId, now: Instant) {
        let OpenAfterLookupDetector { unopened_files, streak } = &mut self.open_after_lookup;
        unopened_files.push_back(inode);
        if unopened_files.len() > PREFETCH_FILES_MAX as usize {
            unopened_files.pop_front();
            streak.record_access(false, now);
        }
    }

    /// Whether the next lookup request in `dir` should also get an open lease on the file that it
    /// finds. It should not during a scan, whose requests prefetch more than that. The first lookup
    /// in a directory shows no scan: it always counts as the last name so far.
    pub fn should_open_with_lookup(&self, dir: InodeId, now: Instant) -> bool {
        let opens = self.open_after_lookup.streak.current_sequential_access_count(now);
        let opens_in_order = self.sequential_open_detector.current_sequential_access_count(now);
        opens >= OPENS_AFTER_LOOKUPS_MIN
            && opens_in_order < OPENS_BEFORE_PREFETCH_MIN
            && (self.dir_entry_prefetch_count(now) == 0 || !self.has_cached_children(dir))
    }

    /// Counts a lookup that missed the cache, to detect lookups in name order. Must be called
    /// before the reply is stored.
    pub fn record_uncached_lookup(
        &mut self,
        dir: InodeId,
        name: &[u8],
        exists: bool,
        now: Instant,
    ) {
        let names = self.dirs.get(&dir).map(|dir| &dir.entry_and_shard_by_name);
        let next = names.and_then(|n| n.range::<[u8], _>((Excluded(name), Unbounded)).next());
        let next = next.and_then(|(_, (entry, _))| self.inode_and_kind_of(entry));
        let is_last = next.is_none_or(|(inode, _)| self.unexpired_attr(inode, now).is_none());
        self.sequential_lookup_detector.record_access(exists && is_last, now);
    }

    /// The number of following directory entries that the next lookup request should prefetch. 0
    /// unless recent lookups came in name order.
    pub fn dir_entry_prefetch_count(&self, now: Instant) -> u32 {
        Some(self.sequential_lookup_detector.current_sequential_access_count(now))
            .filter(|length| *length >= LOOKUPS_BEFORE_PREFETCH_MIN)
            .unwrap_or(0)
    }

    /// Counts an open for reading, to detect a program that opens files in the order in which their
    /// directory lists them. Must be called before [`Self::open_cached`].
    pub fn record_open_for_read(
        &mut self,
        inode: InodeId,
        neighbours: &NeighbourFiles,
        now: Instant,
    ) {
        let OpenAfterLookupDetector { unopened_files, streak } = &mut self.open_after_lookup;
        if let Some(position) = unopened_files.iter().position(|file| *file == inode) {
            unopened_files.remove(position);
            streak.record_access(true, now);
        }
        let is_recent =
            |at: Instant| now.saturating_duration_since(at) < DIR_SCAN_DETECTION_TIMEOUT;
        let opened = |file| {
            self.open_leases.cached_leases_by_inode.get(file).map(|cached| cached.last_opened_at)
        };
        let is_sequential = match opened(inode) {
            Some(None) => true,
            Some(Some(at)) if is_recent(at) => return,
            _ => {
                let before = neighbours.before.iter().copied();
                let mut before = before.chain(self.previous_file_in_listing(inode));
                before.any(|file| opened(file).flatten().is_some_and(is_recent))
            }
        };
        self.sequential_open_detector.record_access(is_sequential, now);
    }

    /// An inode's directory and name, if that directory was listed.
    fn parent_and_name_from_listing(&self, inode: InodeId) -> Option<(InodeId, &[u8])> {
        let (dir, name) = self.attrs.get(&inode)?.parent_and_name.as_ref()?;
        self.dirs.get(dir)?.has_entries_from_listing.then_some((*dir, name))
    }

    fn inode_and_kind_of(&self, entry: &CachedDirEntry) -> Option<(InodeId, FileKind)> {
        let CachedDirEntry::Present(inode) = entry else { return None };
        Some((*inode, self.attrs.get(inode)?.attr.kind))
    }

    /// The regular file that precedes `inode` in its directory's cached listing.
    fn previous_file_in_listing(&self, inode: InodeId) -> Option<InodeId> {
        let (dir, name) = self.parent_and_name_from_listing(inode)?;
        let before = self
            .dirs
            .get(&dir)?
            .entry_and_shard_by_name
            .range::<[u8], _>((Unbounded, Excluded(name)));
        let mut before = before
            .rev()
            .take(PREFETCH_LOOKAHEAD_ENTRIES_MAX)
            .filter_map(|(_, e)| self.inode_and_kind_of(&e.0));
        before.find(|(_, kind)| *kind == FileKind::File).map(|(file, _)| file)
    }

    /// Predicts which files a program will open after `inode`, so that the client can prefetch them
    /// in the same request. Walks the cached listings depth first, starting after `inode`. Picks
    /// the directories without a cached listing, and the files that can't be opened from the cache.
    ///
    /// A file can't be opened from the cache if it has no cached lease, or was not revalidated
    /// against S3 within `age_max`.
    pub fn plan_next_files_prefetch(
        &self,
        inode: InodeId,
        neighbours: &NeighbourFiles,
        now: Instant,
        age_max: Duration,
    ) -> OpenPrefetchRequest {
        if self.sequential_open_detector.sequential_access_count < OPENS_BEFORE_PREFETCH_MIN {
            return OpenPrefetchRequest::default();
        }
        let files_max =
            (2 * self.sequential_open_detector.sequential_access_count).min(PREFETCH_FILES_MAX);
        let now = now + PREFETCH_USE_DELAY;
        let missing = neighbours.after.iter().filter(|f| !self.has_cached_lease(**f, now, age_max));
        let mut next = Vec::from_iter(missing.copied().take(files_max as usize));
        let mut at = self.parent_and_name_from_listing(inode).filter(|_| next.is_empty());
        for _ in 0..PREFETCH_LOOKAHEAD_ENTRIES_MAX {
            let Some((dir, after)) = at.filter(|_| next.len() < files_max as usize) else { break };
            let names = self.dirs.get(&dir).map(|dir| &dir.entry_and_shard_by_name);
            let entry = names.and_then(|n| n.range::<[u8], _>((Excluded(after), Unbounded)).next());
            let Some((name, (entry, _))) = entry else {
                at = self.parent_and_name_from_listing(dir);
                continue;
            };
            at = Some((dir, name));
            match self.inode_and_kind_of(entry) {
                Some((file, FileKind::File)) if !self.has_cached_lease(file, now, age_max) => {
                    next.push(file);
                }
                Some((below, FileKind::Directory)) if self.has_complete_listing(below, now) => {
                    at = Some((below, b""));
                }
                Some((below, FileKind::Directory)) => next.push(below),
                _ => {}
            }
        }
        OpenPrefetchRequest { candidate_inodes: next, files_max }
    }

    /// Whether enough opens were in order to prefetch the bytes of files that are in the bucket.
    pub fn may_prefetch_clean_bytes(&self) -> bool {
        self.sequential_open_detector.sequential_access_count
            >= OPENS_BEFORE_CLEAN_BYTES_PREFETCH_MIN
    }

    /// Records a prefetch whose first file is `first`. If the streak is fast and at its full
    /// length, the open of that file will start the next prefetch.
    pub fn record_prefetch(&mut self, first: InodeId, now: Instant) {
        let is_fast = self
            .last_prefetch_at
            .replace(now)
            .is_some_and(|at| now < at + BACKGROUND_PREFETCH_INTERVAL_MAX);
        let is_long = self.sequential_open_detector.sequential_access_count >= PREFETCH_FILES_MAX;
        if let Some(cached) = self.open_leases.cached_leases_by_inode.get_mut(first) {
            cached.starts_next_prefetch = is_fast && is_long;
        }
    }

    /// Whether the open of `inode` should start the next prefetch. That is so only once. A listing
    /// that has needed a request is a reason, too, because only opens fetch listings ahead.
    pub fn take_prefetch_trigger(&mut self, inode: InodeId) -> bool {
        let cached = self.open_leases.cached_leases_by_inode.get_mut(inode);
        cached.is_some_and(|cached| std::mem::take(&mut cached.starts_next_prefetch))
            | std::mem::take(&mut self.has_missed_listing)
    }

    /// Caches the complete directory listings that the leader has sent along with its reply to an
    /// open.
    pub fn store_listings(
        &mut self,
        request_start: CacheStateAtRequestStart,
        lease: CacheLease,
        all: &[(InodeId, Vec<DirEntry>)],
    ) {
        for (dir, entries) in all {
            self.store_listing_entries(request_start, lease, *dir, entries, true);
        }
    }
}
