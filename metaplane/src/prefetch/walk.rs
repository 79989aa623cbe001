//! Carries out the steps that `credit.rs` chooses. Each scope with credit has one task, which waits
//! for a place in a window before each fetch. The windows are fair, so scopes take turns.

use super::credit::{Fetch, Found, Step, Visit};
use super::{Kind, Prefetcher};
use crate::bucket::fair_queue::spawn_inheriting_s3_requester;
use ebb_dataplane_protocol::{InodeId, STRIPE_BYTES};
use ebb_namespace::{EntryForPrefetch, ListingGoal, NextEntry, StateReader};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Maximum number of HEADs of one walk in flight: three quarters of what the leader may send.
const HEADS_PER_WALK_MAX: usize = 192;
/// Maximum number of LISTs of one walk in flight.
const LISTS_PER_WALK_MAX: usize = 32;
/// After a failed request, its directory pays for nothing for this many ms.
pub(super) const PAUSE_AFTER_FAILURE_MS: u64 = 1_000;

impl Prefetcher {
    /// Begins the walk of a scope. Its HEADs and LISTs count for the present call's user.
    pub(super) fn start_walk(self: &Arc<Self>, kind: Kind, scope: InodeId) {
        spawn_inheriting_s3_requester(Box::pin(Arc::clone(self).walk(kind, scope)));
    }

    async fn walk(self: Arc<Self>, kind: Kind, scope: InodeId) {
        let most = if kind == Kind::Listing { LISTS_PER_WALK_MAX } else { HEADS_PER_WALK_MAX };
        let window = Arc::new(Semaphore::new(most));
        while let Some(step) = self.next_step(kind, scope) {
            match step {
                Step::Fetch(fetch) if kind == Kind::Bytes => {
                    self.start_prefetch(fetch, scope).await
                }
                Step::Fetch(fetch) => self.start_metadata_fetch(kind, fetch, &window).await,
                Step::List { dir, from, payer } => {
                    let goal = ListingGoal::NamesAfter(from.strip_suffix(&[0]).unwrap_or(&from));
                    if self.bucket_manager.list_next_page(dir, goal).await != Ok(true) {
                        self.credit(kind).stop(payer, PAUSE_AFTER_FAILURE_MS);
                    }
                }
                Step::Pause => tokio::task::yield_now().await,
            }
        }
    }

    /// Returns `None` if the walk has ended.
    fn next_step(&self, kind: Kind, scope: InodeId) -> Option<Step> {
        // Near the limit of inodes, a file would be evicted before it is used (R207).
        let may_go_on = self.context.voter.leading_term().is_some()
            && self.bucket_manager.bucket_of_entries(scope).breaker().is_closed()
            && (matches!(kind, Kind::FileAttrs | Kind::DirAttrs)
                || !self.bucket_manager.is_near_inode_limit());
        let room_bytes = self.room_bytes();
        let step = may_go_on.then(|| {
            self.context.read_state(|r| {
                let find = &mut |dir, from: &[u8]| self.find_entry(r, kind, dir, from);
                Ok(self.credit(kind).next_step(scope, room_bytes, find))
            })
        });
        step.and_then(Result::ok).unwrap_or_else(|| {
            self.credit(kind).end_walk(scope);
            None
        })
    }

    pub(super) fn find_entry(
        &self,
        r: StateReader<'_>,
        kind: Kind,
        dir: InodeId,
        from: &[u8],
    ) -> Found {
        match r.next_entry_for_prefetch(dir, from) {
            Ok(NextEntry::Entry(entry)) => {
                let visit = self.choose_visit(r, kind, &entry);
                Found::Entry(entry.name, entry.inode, visit)
            }
            Ok(NextEntry::Unlisted) if kind == Kind::Bytes => Found::Unlisted,
            _ => Found::End,
        }
    }

    fn choose_visit(&self, r: StateReader<'_>, kind: Kind, entry: &EntryForPrefetch) -> Visit {
        let is_idle = || self.running.join(entry.inode).is_none();
        match kind {
            _ if entry.is_beyond_border => Visit::Skip,
            Kind::Bytes if entry.is_dir => Visit::Enter,
            Kind::Bytes if entry.clean_object_bytes > 0 => {
                Visit::Fetch { bytes: entry.clean_object_bytes.min(STRIPE_BYTES) }
            }
            Kind::FileAttrs if entry.is_dir && !entry.is_unlisted => Visit::Enter,
            Kind::FileAttrs | Kind::DirAttrs
                if entry.is_dir == (kind == Kind::DirAttrs)
                    && self.lacks_attrs(r, entry.inode)
                    && is_idle() =>
            {
                Visit::Fetch { bytes: 0 }
            }
            Kind::Listing if entry.is_unlisted && is_idle() => Visit::Fetch { bytes: 0 },
            Kind::Listing if entry.has_subdirs => Visit::Enter,
            _ => Visit::Skip,
        }
    }

    /// Whether a `stat` of the inode would have to wait for S3.
    fn lacks_attrs(&self, r: StateReader<'_>, inode: InodeId) -> bool {
        matches!(r.attr_and_is_incomplete(inode), Ok((_, true)))
            && !self.bucket_manager.can_stat_from_s3_listing(r, inode)
    }

    pub(super) fn lacks_attrs_now(&self, inode: InodeId) -> bool {
        self.context.read_state(|r| Ok(self.lacks_attrs(r, inode))) == Ok(true)
    }

    /// Waits for a place in `window`, and sends a HEAD or a LIST in the background.
    async fn start_metadata_fetch(
        self: &Arc<Self>,
        kind: Kind,
        fetch: Fetch,
        window: &Arc<Semaphore>,
    ) {
        let Fetch { inode, payer, .. } = fetch;
        let Some(running) = self.running.try_begin(inode, kind) else { return };
        let permit = Arc::clone(window).acquire_owned().await;
        let prefetcher = Arc::clone(self);
        spawn_inheriting_s3_requester(Box::pin(async move {
            let buckets = &prefetcher.bucket_manager;
            let result = match kind {
                Kind::Listing => buckets.list_first_page(inode).await,
                _ => match buckets.fetch_attrs_with_s3_head(inode).await {
                    Ok(outcome) => prefetcher.commit_soon(outcome, running).await,
                    Err(error) => Err(error),
                },
            };
            if let Err(error) = result {
                tracing::debug!(%inode, %error, "a prefetch of metadata failed");
                prefetcher.credit(kind).stop(payer, PAUSE_AFTER_FAILURE_MS);
            }
            drop(permit);
        }));
    }
}
