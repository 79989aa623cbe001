//! How much of a directory's S3 listing the state has, and what it remembers of the directory's
//! evicted files (PROTOCOL R202, R203).
//!
//! An incomplete directory has a *window*: a range of keys in which each object has an entry. A
//! page of the listing extends the window, or begins a new one. An eviction raises the window's
//! lower end. So a reader can go through a directory that has more files than the state may keep.
//!
//! Quotas still count evicted files. The directory keeps their number and bytes, for all keys that
//! a listing has ever reached.

use crate::state::inode_parts::{DirInodeState, S3ListingState};
use ebb_dataplane_protocol::NAME_BYTES_MAX;
use ebb_metaplane_protocol::UnixNanos;
use rkyv::{Archive, Deserialize, Serialize};

/// What a directory is listed for. It decides which page of the listing comes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListingGoal<'a> {
    /// All objects have entries at the same time, as a rename or an rmdir needs.
    Complete,
    /// Each object was listed at least once, so that quotas count it.
    Counted,
    /// A reader gets the names after this one. Empty: from the first name on.
    NamesAfter(&'a [u8]),
    /// A reader that wants the names after this one gets no window that reached the directory's end
    /// before this time. No comparison adds other S3 writers' new names to the end of a window.
    RecentEnd(&'a [u8], UnixNanos),
}

/// A number of files, and the sum of their sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct FileTotals {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

impl FileTotals {
    fn add_file(&mut self, size: u64) {
        (self.count, self.bytes) = (self.count + 1, self.bytes.saturating_add(size));
    }

    /// Stops at zero, because another S3 writer may have added or enlarged the file.
    fn remove_file(&mut self, size: u64) {
        (self.count, self.bytes) = (self.count.saturating_sub(1), self.bytes.saturating_sub(size));
    }
}

/// What a directory remembers of its evicted files, until it is completely listed again.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct EvictedFiles {
    /// The highest key that any listing has reached. `None`: a listing has reached the end.
    counted_through: Option<String>,
    /// The evicted files with keys up to `counted_through`. They count toward the quota.
    totals: FileTotals,
    /// Set while a listing that began at the first key is under way: the evicted files among the
    /// keys that this listing has passed. At the listing's end this replaces `totals`, which other
    /// S3 writers' changes may have made wrong.
    recount: Option<FileTotals>,
    /// The sequence number of the last command that changed any of the evicted files. S3's reply to
    /// a request from before that command may be outdated (R200, R201).
    newest_change_sequence: u64,
    /// When the last page was imported. Until the first one, the age of the directory's names.
    pub(crate) last_page_at: UnixNanos,
}

/// Whether `key` is at or below the upper end `end`. `None` is above all keys.
fn is_up_to(key: &str, end: Option<&str>) -> bool {
    end.is_none_or(|end| key <= end)
}

/// Returns a key after which S3 lists all names after `name`, in the directory with `prefix`.
/// `name` comes from a client. If it is no valid name, its longest valid beginning is used.
fn key_before_names_after(prefix: &str, name: &[u8]) -> String {
    let name = &name[..name.len().min(NAME_BYTES_MAX)];
    match name.utf8_chunks().next().map_or("", |chunk| chunk.valid()) {
        "" => String::new(),
        name => format!("{prefix}{name}"),
    }
}

impl S3ListingState {
    /// The state of a directory of which no page was listed yet.
    pub fn unlisted() -> Self {
        Self::Listing { start_after: String::new(), continuation: Some(String::new()) }
    }

    /// Returns the window: its lower end (exclusive) and its upper end (inclusive).
    fn window(&self) -> (&str, Option<&str>) {
        match self {
            Self::Complete => ("", None),
            Self::Listing { start_after, continuation } => (start_after, continuation.as_deref()),
        }
    }

    /// Whether the listing covers the S3 key `key`. If so, and the directory has no entry for the
    /// key, then the key had no object when it was listed.
    pub fn covers(&self, key: &str) -> bool {
        let (start_after, end) = self.window();
        start_after < key && is_up_to(key, end)
    }

    /// Whether the window begins early enough for a reader that wants the names after `name`.
    /// `prefix` is the directory's S3 prefix.
    pub fn begins_before_names_after(&self, prefix: &str, name: &[u8]) -> bool {
        let start_after = self.window().0;
        let first_name_after = start_after.strip_prefix(prefix).unwrap_or(start_after);
        start_after.is_empty() || !name.is_empty() && first_name_after.as_bytes() <= name
    }
}

impl DirInodeState {
    /// Returns the highest key that any listing has reached. `None`: one has reached the end.
    fn counted_through(&self) -> Option<&str> {
        match &self.evicted_files {
            Some(evicted) => evicted.counted_through.as_deref(),
            None => self.s3_listing_state.window().1,
        }
    }

    /// Whether each object of the directory was listed at least once.
    pub(crate) fn is_counted(&self) -> bool {
        self.counted_through().is_none()
    }

    /// Returns the evicted files that count toward the quota.
    pub(crate) fn evicted_totals(&self) -> FileTotals {
        self.evicted_files.as_ref().map(|evicted| evicted.totals).unwrap_or_default()
    }

    /// What S3 says about this directory is usable only if it was asked after the command with this
    /// sequence number. 0 if the directory has no evicted files.
    pub(crate) fn oldest_usable_s3_read(&self) -> u64 {
        self.evicted_files.as_ref().map_or(0, |evicted| evicted.newest_change_sequence)
    }

    /// Returns the key after which the next page for `goal` begins, or `None` if the goal needs no
    /// further page. `prefix` is the directory's S3 prefix.
    pub(crate) fn next_page_start(&self, prefix: &str, goal: ListingGoal<'_>) -> Option<String> {
        let name = match goal {
            ListingGoal::Counted => return self.counted_through().map(str::to_owned),
            ListingGoal::Complete => &[][..],
            ListingGoal::NamesAfter(name) => name,
            ListingGoal::RecentEnd(name, since) => {
                let is_old = self.evicted_files.as_ref().is_some_and(|e| e.last_page_at < since)
                    && self.s3_listing_state.window().1.is_none();
                return is_old.then(|| key_before_names_after(prefix, name));
            }
        };
        let wanted = key_before_names_after(prefix, name);
        if !self.s3_listing_state.begins_before_names_after(prefix, name) {
            return Some(wanted);
        }
        let end = self.s3_listing_state.window().1;
        // A reader beyond the window skips ahead, but never over keys that were not counted yet.
        let skip_to = self.counted_through().map_or(&*wanted, |counted| counted.min(&*wanted));
        Some(end?.max(skip_to).to_owned())
    }

    /// Prepares for the entries of a page that begins after the key `start`. Returns `false` if the
    /// page is refused.
    ///
    /// A page that doesn't continue the window begins a new one. That is allowed only in a
    /// directory with evicted files, and only among the keys that were counted.
    pub(crate) fn begin_listing_page(&mut self, start: &str) -> bool {
        if self.s3_listing_state.window().1 == Some(start) {
            return true;
        }
        let may_restart = is_up_to(start, self.counted_through());
        let Some(evicted) = self.evicted_files.as_mut().filter(|_| may_restart) else {
            return false;
        };
        evicted.recount = start.is_empty().then(FileTotals::default);
        let (start_after, continuation) = (start.to_owned(), Some(start.to_owned()));
        self.s3_listing_state = S3ListingState::Listing { start_after, continuation };
        true
    }

    /// Extends the window to the key `next`, after a page's entries were imported. `None`: the page
    /// was the last one.
    pub(crate) fn end_listing_page(&mut self, next: Option<&str>) {
        let start_after = self.s3_listing_state.window().0.to_owned();
        if start_after.is_empty() && next.is_none() {
            (self.s3_listing_state, self.evicted_files) = (S3ListingState::Complete, None);
            return;
        }
        if let Some(evicted) = &mut self.evicted_files {
            if evicted.counted_through.as_deref().is_some_and(|counted| is_up_to(counted, next)) {
                evicted.counted_through = next.map(str::to_owned);
            }
            if let Some(recount) = evicted.recount.take_if(|_| next.is_none()) {
                evicted.totals = recount;
            }
        }
        let continuation = next.map(str::to_owned);
        self.s3_listing_state = S3ListingState::Listing { start_after, continuation };
    }

    /// Records that the file at `key` was evicted. `change_sequence` is the sequence number of the
    /// last command that changed the file.
    pub(crate) fn record_eviction(&mut self, key: &str, size: u64, change_sequence: u64) {
        let continuation = self.s3_listing_state.window().1.map(str::to_owned);
        let evicted = self.evicted_files.get_or_insert_with(|| {
            // Until the first eviction, the only listing is the one from the first key.
            Box::new(EvictedFiles {
                counted_through: continuation.clone(),
                totals: FileTotals::default(),
                recount: continuation.is_some().then(FileTotals::default),
                newest_change_sequence: 0,
                last_page_at: self.s3_names_known_at,
            })
        });
        evicted.newest_change_sequence = evicted.newest_change_sequence.max(change_sequence);
        self.update_totals_that_count(key, |totals| totals.add_file(size));
        if self.s3_listing_state.covers(key) {
            let start_after = key.to_owned();
            self.s3_listing_state = S3ListingState::Listing { start_after, continuation };
        }
    }

    /// Whether an object that is found at `key`, and has no entry, counts as an evicted file.
    /// Inside the window no file is evicted, so such an object is new.
    pub(crate) fn counts_as_evicted(&self, key: &str) -> bool {
        self.evicted_files.is_some()
            && is_up_to(key, self.counted_through())
            && !self.s3_listing_state.covers(key)
    }

    /// Records that the evicted file at `key` gets an inode again, which counts by itself.
    pub(crate) fn record_reimport(&mut self, key: &str, size: u64) {
        self.update_totals_that_count(key, |totals| totals.remove_file(size));
    }

    fn update_totals_that_count(&mut self, key: &str, change: impl Fn(&mut FileTotals)) {
        let is_passed = is_up_to(key, self.s3_listing_state.window().1);
        let Some(evicted) = &mut self.evicted_files else { return };
        if is_up_to(key, evicted.counted_through.as_deref()) {
            change(&mut evicted.totals);
        }
        if let Some(recount) = evicted.recount.as_mut().filter(|_| is_passed) {
            change(recount);
        }
    }

    /// Whether the record of evicted files fits the window. `ebb fsck` checks this.
    pub(crate) fn is_listing_consistent(&self) -> bool {
        let (start_after, end) = self.s3_listing_state.window();
        match &self.evicted_files {
            None => start_after.is_empty() && (end.is_some() || self.is_fully_listed_from_s3()),
            Some(evicted) => {
                let counted = evicted.counted_through.as_deref();
                !self.is_fully_listed_from_s3()
                    && is_up_to(start_after, end)
                    && end.map_or(counted.is_none(), |end| is_up_to(end, counted))
            }
        }
    }

    /// Forgets all listings, so that the directory is listed and counted again. The caller must
    /// correct the counts of unlisted directories, here and in the ancestors.
    pub(crate) fn reset_listing(&mut self) {
        self.s3_listing_state = S3ListingState::unlisted();
        if let Some(evicted) = &mut self.evicted_files {
            (evicted.counted_through, evicted.totals, evicted.recount) =
                (Some(String::new()), FileTotals::default(), Some(FileTotals::default()));
        }
    }
}
