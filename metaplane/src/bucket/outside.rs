//! Finds changes that other programs make in the bucket. Metadata that clients get is at most
//! `outside_ms` old, and requests for younger metadata don't wait for S3.
//!
//! A *scan* is one LIST of a thousand keys, wherever they are in the tree. Its result is compared
//! with the known files, and [`ComparedRanges`] remembers which keys were compared when. Key ranges
//! in use are scanned again before they are too old. After a pause, a client waits for one scan,
//! and for a second at most. While S3 is unavailable, clients get the known metadata.

use super::Objects;
use super::seen::{ComparedRanges, after, before, below};
use super::{attributes, fair_queue, list};
use crate::base::{Stop, count, fs_error};
use ebb_bucket::{ListPage, ListRequest, ListedObject};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::{IngestEntry, IngestObject};
use ebb_metaplane_protocol::query::{DirEntry, KnownPart};
use ebb_metaplane_protocol::{Command, FileKind, FsError, FsResult, Time};
use ebb_namespace::Revalidation;
use ebb_voter::raft::clock::now;
use futures::StreamExt;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long a client waits for S3 if there is older metadata to return.
pub(super) const OUTSIDE_WAIT: Duration = Duration::from_secs(1);
/// Key ranges that clients used within this time are scanned again before they are too old.
const IN_USE_FOR: Duration = Duration::from_secs(60);
/// Most scans in one round of the loop. Further ranges are scanned when clients use them again.
const SCANS_PER_ROUND_MAX: usize = 16;
/// Most scans that run in the background for clients. The age of a scan's result counts from its
/// request. More scans would queue up at a busy S3, and their results would be too old on arrival.
const AHEAD_MAX: usize = 4;
/// Keys compared in one read of the state. This takes about a millisecond; then other tasks run.
const STEP: usize = 200;
/// Most changed files of one scan that are compared at once.
const CONCURRENCY: usize = 16;
/// Most inodes remembered as compared. When there are more, all are forgotten, which costs one read
/// of the state each.
const REMEMBERED_MAX: usize = 100_000;
/// The value of `user.ebb.outside` for a directory that is never compared with the bucket again.
const NEVER: u64 = u64::MAX;
/// If listing a directory took some time, it is listed again only after this multiple of that time.
const RELIST_PAUSE_FACTOR: u32 = 20;

/// Records when keys, files and directories were last compared with the bucket.
#[derive(Debug, Default)]
pub(crate) struct Comparisons(Mutex<ComparisonState>);

#[derive(Debug, Default)]
struct ComparisonState {
    seen: ComparedRanges,
    /// When each inode was last compared. This saves looking up the inode's key in `seen`.
    inodes: HashMap<InodeId, Instant>,
    /// For each directory that is too large for one scan: when the last listing of its own names
    /// began, and how long it took.
    listed: HashMap<InodeId, (Instant, Duration)>,
    /// The modification times of objects that were checked and found unchanged. They only seemed
    /// new, because S3's clock differs from the leader's.
    written: HashMap<InodeId, Time>,
    /// The first keys of the scans that run in the background.
    ahead: HashSet<String>,
}

impl Comparisons {
    fn state(&self) -> MutexGuard<'_, ComparisonState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the metadata of an inode was compared within `limit`.
    fn is_compared_within(&self, inode: InodeId, limit: Duration) -> bool {
        self.state().inodes.get(&inode).is_some_and(|at| at.elapsed() < limit)
    }

    fn remember(&self, inode: InodeId, at: Instant) {
        let inodes = &mut self.state().inodes;
        if inodes.len() >= REMEMBERED_MAX {
            inodes.clear();
        }
        inodes.insert(inode, at);
    }

    fn since(&self, from: &str, end: Option<&str>) -> Option<Instant> {
        self.state().seen.since(from, end, Instant::now())
    }

    /// Returns `at`, the time at which S3 says the object was written. Returns `i64::MIN` if that
    /// write was already checked, so that it doesn't count as a change again.
    pub(super) fn written(&self, inode: InodeId, at: Time) -> Time {
        let known = self.state().written.get(&inode) == Some(&at);
        if known { Time(i64::MIN) } else { at }
    }

    /// Records that an inode's object written at that time was checked.
    pub(super) fn record_checked(&self, inode: InodeId, at: Time) {
        let written = &mut self.state().written;
        if written.len() >= REMEMBERED_MAX {
            written.clear();
        }
        written.insert(inode, at);
    }

    /// Records that a single file was compared, by a request that was sent at `at`.
    pub(super) fn compared(&self, s3_key: &str, at: Instant) {
        self.state().seen.note(s3_key, Some(after(s3_key)), at);
    }
}

/// Converts a time in the log to an instant. `None` for a time in the future.
fn instant_of(at: Time) -> Option<Instant> {
    let age = u64::try_from(now().0.saturating_sub(at.0)).ok()?;
    Instant::now().checked_sub(Duration::from_nanos(age))
}

impl Objects {
    fn default_age_limit(&self) -> Duration {
        Duration::from_millis(self.config.timings.outside_ms)
    }

    /// The greatest age of names and attributes in a directory whose `user.ebb.outside` is
    /// `policy`. It is up to a second less than the policy, because a client may cache a reply for
    /// one more second.
    fn age_max(&self, policy: Option<u64>) -> Duration {
        let of_policy = |ms: u64| Duration::from_millis(ms.saturating_sub(1_000).max(ms / 2));
        policy.filter(|ms| *ms > 0).map_or(self.default_age_limit(), of_policy)
    }

    /// Forgets which inodes need no comparison, because a directory's policy has changed.
    pub(crate) fn policy_changed(&self) {
        self.comparisons.state().inodes.clear();
    }

    /// Whether a file, or a directory's names, may be sent to a client a second before it needs
    /// them. That is so if no comparison with the bucket is due, and no policy demands more
    /// comparisons than the default.
    pub(crate) fn is_fresh(&self, inode: InodeId, is_dir: bool) -> bool {
        self.has_default_age_limit(inode)
            && match is_dir {
                true => {
                    !self.is_slow_to_list(inode)
                        && matches!(self.names_comparison_due(inode), Ok(None))
                }
                false => matches!(self.file_comparison_due(inode, true), Ok(None)),
            }
    }

    /// Whether an inode is known to have no policy that demands more comparisons than the default.
    pub(crate) fn has_default_age_limit(&self, inode: InodeId) -> bool {
        self.has_lower_age_limit(inode) == Some(false)
    }

    /// Whether an inode's policy demands more comparisons than the default. `None`: this metadata
    /// shard doesn't have the inode.
    pub(crate) fn has_lower_age_limit(&self, inode: InodeId) -> Option<bool> {
        let policy = self.voter.peek(|_, r| r.outside_ms(inode)).ok()?.ok()?;
        Some(policy.is_some_and(|ms| ms < self.config.timings.outside_ms))
    }

    /// Whether a directory is compared less often than usual, because its listing takes long.
    fn is_slow_to_list(&self, dir: InodeId) -> bool {
        let took = self.comparisons.state().listed.get(&dir).map(|(_, took)| *took);
        took.is_some_and(|took| took * RELIST_PAUSE_FACTOR > self.default_age_limit())
    }

    /// Returns a file's object and the greatest allowed age, if the file's last comparison is too
    /// old.
    fn file_comparison_due(
        &self,
        inode: InodeId,
        is_open: bool,
    ) -> FsResult<Option<(Revalidation, Duration)>> {
        let limit = self.default_age_limit();
        if self.comparisons.is_compared_within(inode, limit / 2) {
            return Ok(None);
        }
        let known = self.voter.peek(|_, r| (r.revalidation(inode), r.outside_ms(inode)));
        let (Ok(known), Ok(policy)) = known.map_err(fs_error)? else { return Ok(None) };
        // The file has no clean object to compare with.
        let Some(known) = known else { return Ok(None) };
        let age_max = match policy {
            Some(NEVER) => return Ok(None),
            Some(0) if is_open => Duration::ZERO,
            policy => self.age_max(policy),
        };
        let seen = self.comparisons.since(&known.key, Some(&after(&known.key)));
        let at = seen.max(instant_of(known.validated));
        if let Some(at) = at.filter(|at| at.elapsed() < age_max) {
            if policy.is_none() {
                self.comparisons.remember(inode, at);
            }
            if seen.is_none() {
                // The client may cache the reply under a lease, so the scans must cover this key.
                self.comparisons.compared(&known.key, at);
            }
            return Ok(None);
        }
        Ok(Some((known, age_max)))
    }

    /// Compares a file with its object, if the last comparison is too old. Called before a client
    /// gets the file's attributes or bytes. Returns `true` after a comparison: attributes may have
    /// changed.
    pub(crate) async fn refresh_file(
        self: &Arc<Self>,
        inode: InodeId,
        is_open: bool,
    ) -> FsResult<bool> {
        let Some((known, age_max)) = self.file_comparison_due(inode, is_open)? else {
            return Ok(false);
        };
        let lacks_attrs = self.voter.peek(|_, r| matches!(r.attr(inode), Ok((_, true))));
        if lacks_attrs.map_err(fs_error)? && !age_max.is_zero() && self.health.may_wait() {
            // This file needs no HEAD (R108), and one scan covers its neighbours, too.
            let objects = Arc::clone(self);
            let scan = fair_queue::spawn(async move { objects.scan_for_client(&known.key).await });
            if ebb_rpc::awake::timeout(OUTSIDE_WAIT, scan).await.is_err() {
                self.health.timed_out("a LIST took too long");
            }
            return Ok(true);
        }
        // A client that opens one file mostly opens its neighbours next.
        let directory = known.key.rfind('/').map_or("", |at| &known.key[..=at]);
        let begun = self.comparisons.since(directory, Some(&after(directory)));
        let is_begun = begun.is_some_and(|at| at.elapsed() < self.default_age_limit() / 2);
        self.scan_in_background(if is_begun { &known.key } else { directory });
        if !self.health.may_wait() {
            return Ok(false);
        }
        Box::pin(self.compare_with(inode, known)).await?;
        Ok(true)
    }

    /// Makes the periodic scans cover the files of a page, whose attributes a client may cache
    /// under a lease. They may not be covered yet: listing a directory's own names records no key
    /// range, and a new directory was never scanned.
    pub(crate) fn include_in_scans(&self, dir: InodeId, page: &[DirEntry]) {
        let is_dir = |entry: &&DirEntry| entry.attr.kind == FileKind::Directory;
        let object = |entry: &&DirEntry| {
            let is_clean = entry.known == KnownPart::Attrs && !entry.attr.dirty;
            is_clean
                .then(|| self.voter.peek(|_, r| r.revalidation(entry.attr.inode)))?
                .ok()?
                .ok()?
        };
        // `since` also marks the range as in use.
        let is_seen =
            |from: &str, to: &str| self.comparisons.since(from, Some(&after(to))).is_some();
        let is_never = || matches!(self.voter.peek(|_, r| r.outside_ms(dir)), Ok(Ok(Some(NEVER))));
        let mut by_key = Vec::from_iter(page);
        by_key.sort_by_cached_key(|e| [&e.name[..], if is_dir(e) { b"/" } else { b"" }].concat());
        // One scan covers the files between two subdirectories.
        for files in by_key.split(is_dir) {
            let ends = files.iter().find_map(object).zip(files.iter().rev().find_map(object));
            if ends.is_some_and(|(first, last)| !is_seen(&first.key, &last.key) && !is_never())
                && let Some(new) =
                    files.iter().filter_map(object).find(|o| !is_seen(&o.key, &o.key))
                && let Some(at) = instant_of(new.validated)
            {
                self.comparisons.compared(&new.key, at);
                is_seen(&new.key, &new.key);
            }
        }
    }

    /// Returns a directory's prefix and the greatest allowed age, if the last comparison of its
    /// names is too old.
    fn names_comparison_due(&self, dir: InodeId) -> FsResult<Option<(String, Duration)>> {
        let limit = self.default_age_limit();
        if self.comparisons.is_compared_within(dir, limit / 2) {
            return Ok(None);
        }
        let known = self.voter.peek(|_, r| -> FsResult<_> {
            Ok((r.listed(dir)?, r.directory_origin(dir)?.0, r.outside_ms(dir)?))
        });
        let Ok((Some(listed), prefix, policy)) = known.map_err(fs_error)? else {
            return Ok(None);
        };
        if policy == Some(NEVER) {
            return Ok(None);
        }
        let (from, end) = below(&prefix);
        let mut since = self.comparisons.since(from, end.as_deref()).max(instant_of(listed));
        let mut age_max = self.age_max(policy);
        if let Some((at, took)) = self.comparisons.state().listed.get(&dir) {
            (since, age_max) = (since.max(Some(*at)), age_max.max(*took * RELIST_PAUSE_FACTOR));
        }
        if since.is_some_and(|at| at.elapsed() < age_max) {
            if let Some(at) = since.filter(|_| policy.is_none()) {
                self.comparisons.remember(dir, at);
            }
            return Ok(None);
        }
        Ok(Some((prefix, age_max)))
    }

    /// Compares a directory's names with the bucket, if the last comparison is too old. Called
    /// before a client learns the names, or that `name` doesn't exist. Returns `true` after a
    /// comparison: names may have changed. Does nothing for a directory that was never listed.
    pub(crate) async fn refresh_names(
        self: &Arc<Self>,
        dir: InodeId,
        name: Option<&[u8]>,
    ) -> FsResult<bool> {
        let Some((prefix, age_max)) = self.names_comparison_due(dir)? else { return Ok(false) };
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        let name = name.map(|name| format!("{prefix}{name}"));
        if let Some(key) = &name {
            let end = format!("{key}0");
            let at = self.comparisons.since(key, Some(&end));
            if at.is_some_and(|at| at.elapsed() < age_max) {
                return Ok(false);
            }
        }
        if !self.health.may_wait() {
            // One background scan serves all callers while S3 is unavailable.
            self.scan_in_background(&prefix);
            return Ok(false);
        }
        let objects = Arc::clone(self);
        let refresh = fair_queue::spawn(async move {
            if name.is_some() || !objects.continue_scan(dir, &prefix, age_max).await {
                objects.refresh_now(dir, &prefix, name).await;
            }
        });
        if ebb_rpc::awake::timeout(OUTSIDE_WAIT, refresh).await.is_err() {
            self.health.timed_out("a LIST took too long");
        }
        Ok(true)
    }

    /// Like [`Self::refresh_names`], in the background. Does nothing while [`AHEAD_MAX`] scans run
    /// there.
    pub(crate) fn refresh_names_soon(self: &Arc<Self>, dir: InodeId) {
        let Ok(Some((prefix, _))) = self.names_comparison_due(dir) else { return };
        if self.health.may_wait() && self.register_background_scan(&prefix) {
            let objects = Arc::clone(self);
            fair_queue::spawn(async move {
                objects.refresh_now(dir, &prefix, None).await;
                objects.comparisons.state().ahead.remove(&prefix);
            });
        }
    }

    /// Registers a background scan. `false`: the same scan runs already, or too many others do.
    fn register_background_scan(&self, from: &str) -> bool {
        let mut state = self.comparisons.state();
        state.ahead.len() < AHEAD_MAX && state.ahead.insert(from.to_owned())
    }

    /// Whether an open of a file in this directory would need no new comparison. Never where
    /// `user.ebb.outside` sets another age.
    pub(crate) fn is_recently_compared(&self, dir: InodeId) -> bool {
        self.comparisons.is_compared_within(dir, self.default_age_limit())
    }

    /// Continues a scan that has just covered the first keys of a directory, as when a program
    /// walks down a tree. Lists only the directory's own names, and scans the next keys in the
    /// background. Returns `false`, and does nothing, if no recent scan has ended within the
    /// directory.
    async fn continue_scan(
        self: &Arc<Self>,
        dir: InodeId,
        prefix: &str,
        age_max: Duration,
    ) -> bool {
        let next = Instant::now().checked_sub(age_max / 2).and_then(|recent| {
            let state = self.comparisons.state();
            // Only once for a directory: otherwise each listing of a huge one would mark more keys
            // as in use.
            state.seen.first_older(prefix, recent).filter(|_| !state.listed.contains_key(&dir))
        });
        let Some(next) = next.filter(|next| next != prefix) else { return false };
        self.scan_in_background(&next);
        self.list_names(dir).await;
        true
    }

    /// Scans all keys below a directory. If one scan doesn't cover them, scans next from the name
    /// that the client waits for, and then lists the directory's own names.
    async fn refresh_now(self: &Arc<Self>, dir: InodeId, prefix: &str, name: Option<String>) {
        let (from, end) = below(prefix);
        let asked = Instant::now();
        let scanned = self.scan_for_client(from).await;
        let is_seen = |from: &str, end: Option<&str>| {
            self.comparisons.since(from, end).is_some_and(|at| at >= asked)
        };
        if scanned.is_err() || is_seen(from, end.as_deref()) {
            return;
        }
        if let Some(key) = name {
            if !is_seen(&key, Some(&format!("{key}0"))) {
                let _ = self.scan_for_client(&key).await;
            }
            let objects = Arc::clone(self);
            fair_queue::spawn(async move { objects.list_names(dir).await });
            return;
        }
        self.list_names(dir).await;
    }

    /// Lists a directory's own names again. One such listing runs at a time.
    async fn list_names(&self, dir: InodeId) {
        let asked = Instant::now();
        let lock = self.listings.lock(dir);
        let _listing = lock.lock().await;
        if self.comparisons.state().listed.get(&dir).is_some_and(|(at, _)| *at >= asked) {
            return;
        }
        let begun = Instant::now();
        match self.relist(dir).await {
            Ok(()) => {
                let mut state = self.comparisons.state();
                if state.listed.len() >= REMEMBERED_MAX {
                    state.listed.clear();
                }
                state.listed.insert(dir, (begun, begun.elapsed()));
            }
            Err(e) => tracing::debug!(%dir, error = %e, "listing a directory again failed"),
        }
    }

    /// Runs [`Self::scan_for_client`] in the background, unless [`AHEAD_MAX`] scans run there.
    fn scan_in_background(self: &Arc<Self>, from: &str) {
        if !self.register_background_scan(from) {
            return;
        }
        let (objects, from) = (Arc::clone(self), from.to_owned());
        fair_queue::spawn(async move {
            if objects.health.is_worth_trying()
                && let Err(e) = objects.scan_for_client(&from).await
            {
                tracing::debug!(from, error = %e, "scanning the bucket for changes failed");
            }
            objects.comparisons.state().ahead.remove(&from);
        });
    }

    /// Runs [`Self::scan_from`] for a client, and marks the keys as in use, so that the loop scans
    /// them again.
    async fn scan_for_client(&self, from: &str) -> FsResult<()> {
        self.scan_from(from).await?;
        self.comparisons.since(from, Some(&after(from)));
        Ok(())
    }

    /// One scan: lists a thousand keys from `from` on, and commits what other programs changed
    /// there. A caller that finds the same scan running waits for it, and then starts a new one.
    ///
    /// This doesn't mark the keys as in use. Otherwise the loop would scan them for ever.
    async fn scan_from(&self, from: &str) -> FsResult<()> {
        let asked = Instant::now();
        let lock = self.scans.lock(from.to_owned());
        let _scan = lock.lock().await;
        let seen = self.comparisons.state().seen.at(from);
        if seen.is_some_and(|at| at >= asked) {
            return Ok(());
        }
        let listed_at = self.voter.peek(|_, r| r.sequence()).map_err(fs_error)??;
        let (begun, sent) = (now(), Instant::now());
        let (start_after, is_folder) = (before(from), from.ends_with('/'));
        let mut page = self.keys_after(&start_after).await?;
        let is_passed = page.next.is_none() || page.objects.iter().any(|o| o.key.as_str() > from);
        // A read-only cluster doesn't probe the server, so it must assume that the server may skip
        // folders.
        let may_skip = self.conditions().bare_markers || self.config.bucket.read_only;
        if may_skip
            && is_folder
            && is_passed
            && !page.objects.iter().any(|o| o.key.starts_with(from))
        {
            // SeaweedFS sorts a folder by its name without the '/', and so has skipped it.
            page = self.keys_after(from).await?;
        }
        let end = match (&page.next, page.objects.last()) {
            (Some(_), Some(last)) => Some(after(&last.key)),
            _ => None,
        };
        let from = match start_after.is_empty() {
            true => start_after,
            false if is_folder => from.to_owned(),
            false => after(&start_after),
        };
        let end = self.commit_changed_files(&from, end, begun, &page.objects).await?;
        self.commit_new_names(listed_at, &page.objects).await?;
        self.comparisons.state().seen.note(&from, end, sent);
        Ok(())
    }

    async fn keys_after(&self, key: &str) -> FsResult<ListPage> {
        count(&self.counts.lists);
        let request = ListRequest {
            start_after: (!key.is_empty()).then(|| key.to_owned()),
            max_keys: Some(super::list::PAGE_KEYS),
            ..ListRequest::default()
        };
        self.list_with_permit(&request).await.map_err(|e| super::fs_error(&e))
    }

    /// Compares the known files with a listing, and checks each one that differs. Returns the key
    /// up to which everything was compared.
    async fn commit_changed_files(
        &self,
        from: &str,
        mut end: Option<String>,
        begun: Time,
        objects: &[ListedObject],
    ) -> FsResult<Option<String>> {
        let listed: HashMap<&str, &ListedObject> =
            objects.iter().map(|o| (o.key.as_str(), o)).collect();
        let (mut at, mut changed) = (from.to_owned(), Vec::new());
        loop {
            let (last, found) = self
                .voter
                .step(|_, r| -> FsResult<_> {
                    let page = r.stored_at(&at, end.as_deref(), STEP)?;
                    let last = page.last().map(|(key, _)| key.clone());
                    let mut found = Vec::new();
                    for (key, inode) in page {
                        let object = listed.get(key.as_str()).map(|o| {
                            let etag = o.etag.as_str().to_owned();
                            let written = attributes::written_at(o.last_modified.into());
                            let object = IngestObject { key: key.clone(), etag, size: o.size };
                            (object, self.comparisons.written(inode, written))
                        });
                        let object = object.as_ref().map(|(object, written)| (object, *written));
                        // A damaged record returns an error. `ebb fsck` handles it; the others are
                        // compared.
                        if r.is_contradicted(inode, begun, object).unwrap_or(false) {
                            found.push(inode);
                        }
                    }
                    Ok((last, found))
                })
                .await
                .map_err(fs_error)??;
            changed.extend(found);
            let Some(last) = last else { break };
            at = after(&last);
            if changed.len() > STEP {
                // Many objects are gone. The next scan continues from here.
                end = Some(at);
                break;
            }
        }
        let mut compared = futures::stream::iter(changed)
            .map(|inode| self.compare(inode))
            .buffer_unordered(CONCURRENCY);
        while let Some(result) = compared.next().await {
            result?;
        }
        Ok(end)
    }

    /// Commits the new names that a scan found in completely listed directories.
    async fn commit_new_names(&self, listed_at: u64, objects: &[ListedObject]) -> FsResult<()> {
        let mut new: Vec<(InodeId, Vec<IngestEntry>)> = Vec::new();
        let mut entered = "";
        for step in objects.chunks(STEP) {
            let unknown = self.voter.step(|_, r| -> FsResult<_> {
                let mut unknown = Vec::new();
                for object in step {
                    // Most keys belong to known files, and are skipped here.
                    if r.owner_of(&object.key)?.is_none()
                        && let Ok(Some((dir, end))) = r.unknown_name(&object.key)
                    {
                        unknown.push((dir, end, object));
                    }
                }
                Ok(unknown)
            });
            for (dir, end, object) in unknown.await.map_err(fs_error)?? {
                let path = &object.key[..end];
                if path == entered {
                    continue;
                }
                entered = path;
                let name = path.rsplit('/').next().unwrap_or_default();
                let entry = match object.key.len() {
                    whole if whole == end => list::entry_of(&self.config.bucket, name, object),
                    _ => list::directory_of(&self.config.bucket, name, format!("{path}/")),
                };
                match new.last_mut().filter(|(last, _)| *last == dir) {
                    Some((_, entries)) => entries.push(entry),
                    None => new.push((dir, vec![entry])),
                }
            }
        }
        for (dir, entries) in new {
            self.load_policy(dir).await?;
            match self
                .submit_internal(Command::Ingest { dir, listed_at, entries, page: None })
                .await
            {
                // `Invalid`: the state machine has forgotten the deletes since the LIST, so it
                // refuses the page. The next scan finds the rest.
                Ok(_) | Err(FsError::Invalid(_)) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// The leader's loop that scans the key ranges in use again before they are too old.
    pub(crate) async fn run_bucket_scans(self: &Arc<Self>, stop: Stop) {
        let limit = self.default_age_limit();
        let interval = (limit / 8).max(Duration::from_millis(20));
        while !stop.sleep(interval).await {
            let due = self.comparisons.state().seen.due(Instant::now(), IN_USE_FOR, limit / 2);
            for from in due.into_iter().take(SCANS_PER_ROUND_MAX) {
                // The previous scan may have covered the beginning of this range.
                let seen = self.comparisons.state().seen.at(&from);
                if seen.is_some_and(|at| at.elapsed() < limit / 2) || !self.health.is_worth_trying()
                {
                    continue;
                }
                if let Err(e) = self.scan_from(&from).await {
                    tracing::debug!(from, error = %e, "scanning the bucket for changes failed");
                }
            }
        }
    }
}
