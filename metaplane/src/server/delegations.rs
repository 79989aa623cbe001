//! The leader's part of delegations (PROTOCOL R49): which directories a batch gets, and the recalls
//! for calls that wait. The log alone says who has a directory.

use crate::base::fs_error;
use crate::service::Service;
use ebb_dataplane_protocol::{InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::batch::{ALL, Act, Applied, Batch, Batched};
use ebb_metaplane_protocol::lease::LEASE;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Op};
use ebb_namespace::LookupState;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long a call waits here for a return.
const RETURN_WAIT_MAX: Duration = Duration::from_secs(2);
/// Longest pause between two checks whether a delegation was returned.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// A directory that another session has waited for is not delegated for this time.
const SHARED: Duration = Duration::from_secs(10);
/// No directory is delegated for this time after a call has waited for a whole tree.
const PAUSED: Duration = Duration::from_millis(250);
/// With more such directories, all are forgotten.
const SHARED_MAX: usize = 65_536;

/// Stands for no session.
const NOBODY: SessionId = SessionId(0);

/// Until when directories are not delegated. [`ALL`] stands for all.
#[derive(Default)]
pub(crate) struct Withheld(Mutex<HashMap<InodeId, Instant>>);

impl Withheld {
    fn all(&self) -> MutexGuard<'_, HashMap<InodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, dir: InodeId, time: Duration) {
        let mut all = self.all();
        if all.len() >= SHARED_MAX {
            all.clear();
        }
        all.insert(dir, Instant::now() + time);
    }

    /// Stops new delegations for a moment. Otherwise a tree that is being filled always has one.
    pub(crate) fn pause(&self) {
        self.add(ALL, PAUSED);
    }

    fn has(&self, dir: InodeId) -> bool {
        let all = self.all();
        all.get(&dir).max(all.get(&ALL)).is_some_and(|until| Instant::now() < *until)
    }
}

/// Repeats a check until it says that the wait is over. `false`: `patience` has ended first.
async fn wait_until(patience: Duration, is_over: impl Fn() -> FsResult<bool>) -> FsResult<bool> {
    let (end, mut pause) = (Instant::now() + patience, Duration::from_millis(1));
    while !is_over()? {
        if Instant::now() >= end {
            return Ok(false);
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
    Ok(true)
}

impl Service {
    /// Decides which directories a batch asks the log for.
    pub(super) async fn prepare_batch(
        self: &Arc<Self>,
        session: SessionId,
        batch: &mut Batch,
    ) -> FsResult<()> {
        batch.must_end = self.may_grow().is_err() || self.objects.ownership.is_lost();
        let may_change = match batch.is_late_in(session) {
            true => self.make_way(session, batch)?,
            false => !matches!(self.voter.peek(|_, r| r.stamp_of(session, ALL)), Ok(Ok(None))),
        };
        if may_change && batch.is_late_in(session) {
            self.recall_removed(batch).await?;
        }
        if !may_change {
            // The log would apply no change, so it needn't store their bytes.
            batch.changes.dedup_by_key(|change| change.dir);
            for change in batch.changes.iter_mut().filter(|change| change.act != Act::Return) {
                // This link lacks its target, so the log would report it as dropped.
                let (name, at, stat, body) = Default::default();
                change.act = Act::Make { name, at, kind: FileKind::Symlink, stat, body };
            }
        }
        // The holder asks for no names where it makes some, so nothing else would find those of
        // other tools.
        let makes = batch.changes.iter().filter(|change| matches!(change.act, Act::Make { .. }));
        for dir in BTreeSet::from_iter(makes.map(|change| change.dir)) {
            if matches!(self.voter.peek(|_, r| r.stamp_of(session, dir)), Ok(Ok(Some(_)))) {
                self.objects.refresh_names_soon(dir);
            }
        }
        let Some(&first) = batch.wanted.dirs.first() else { return Ok(()) };
        let is_free = |dir| !self.withheld.has(dir);
        if is_free(first) {
            // After an error the names are those that a listing would show, too.
            let _ = self.objects.refresh_names(first, None).await;
        }
        let chosen = self.voter.peek(|_, r| r.choose_delegations(session, &batch.wanted, is_free));
        let is_fresh = |dir: &InodeId| match *dir == first {
            true => self.objects.has_usual_age(first),
            false => self.objects.is_fresh(*dir, true),
        };
        batch.wanted.dirs = chosen.into_iter().flatten().flatten().take_while(is_fresh).collect();
        Ok(())
    }

    /// Recalls the delegations that a late batch waits for, and says `Again` until the log can take
    /// it. `false`: it changes nothing.
    fn make_way(&self, session: SessionId, batch: &Batch) -> FsResult<bool> {
        let awaited = self.voter.peek(|_, r| r.awaited_by(session, batch)).map_err(fs_error)?;
        if let Err(FsError::Again { why, .. }) = &awaited {
            self.recall_reserved(why)?;
        }
        let Some(dirs) = awaited? else { return Ok(false) };
        dirs.iter().try_for_each(|dir| self.recall(*dir, NOBODY, session).map(drop))?;
        match dirs.is_empty() {
            true => Ok(true),
            false => Err(ebb_namespace::again(ebb_namespace::why::DELEGATED)),
        }
    }

    /// Recalls the lent files that a late batch removes (R59). A client that has one open gets a
    /// handle, so that the log keeps the file. A silent client delays the batch only for a moment.
    async fn recall_removed(&self, batch: &Batch) -> FsResult<()> {
        let files = self.voter.peek(|_, r| r.removed_by(batch)).map_err(fs_error)?;
        let are_returned = || Ok(self.voter.leases().may_go(&files).len() == files.len());
        wait_until(RETURN_WAIT_MAX, are_returned).await.map(drop)
    }

    /// The reply to a batch. The log doesn't remember the listings.
    pub(super) fn batched(&self, session: SessionId, applied: Applied) -> Batched {
        let listing =
            |dir: &InodeId| self.voter.peek(|_, r| r.listing(session, *dir)).ok()?.ok()?;
        Batched {
            listings: applied.delegated.iter().filter_map(listing).collect(),
            applied,
            now: ebb_voter::raft::clock::now(),
            is_delete_denied: self.objects.conditions().delete_denied,
            is_memory_short: self.flusher.is_memory_short(),
        }
    }

    /// Returns when no other session has the delegation of `dir`, so that `session` may read what
    /// it covers.
    pub(super) async fn may_look(&self, session: SessionId, dir: InodeId) -> FsResult<()> {
        let is_over = || Ok(self.recall(dir, session, session)?.is_none());
        match wait_until(RETURN_WAIT_MAX, is_over).await? {
            true => Ok(()),
            false => Err(ebb_namespace::again(ebb_namespace::why::DELEGATED)),
        }
    }

    /// The same for a look at the attributes of directories whose parent is not delegated. Only
    /// their times may be old, so a dead holder doesn't stop `ls -l` above it.
    pub(super) async fn may_stat(&self, session: SessionId, dirs: &[InodeId]) -> FsResult<()> {
        let is_over = || {
            let answers = |dir| Ok(self.recall(dir, session, session)? == Some(true));
            dirs.iter().try_fold(true, |is_over, dir| answers(*dir).map(|yes| is_over && !yes))
        };
        // A call without a session may be one of the holder.
        if session == NOBODY { Ok(()) } else { wait_until(LEASE, is_over).await.map(drop) }
    }

    /// Recalls the delegations that an operation of `session` waits for.
    pub(super) fn recall_for(&self, session: SessionId, op: &Op) -> FsResult<()> {
        if let Op::Batch(batch) = op {
            return self.make_way(session, batch).map(drop);
        }
        let touches = op.touches();
        // A directory that is removed, or gets a policy, must be delegated to no session.
        for place in touches.names() {
            self.recall(place.dir, session, session)?;
            let ends = touches.ends() == Some(place);
            if (ends || touches.is_rename())
                && let Ok(Ok(LookupState::Found { attr, .. })) =
                    self.voter.peek(|_, r| r.lookup_state(place.dir, place.name))
            {
                self.recall(attr.inode, if ends { NOBODY } else { session }, session)?;
            }
        }
        if let Some(inode) = touches.inode {
            let covering =
                self.voter.peek(|_, r| r.covering(inode, session)).map_err(fs_error)??;
            self.recall(covering.unwrap_or(inode), NOBODY, session)?;
        }
        Ok(())
    }

    /// Recalls the delegation of a directory for a call of `asker`, unless the session `besides`
    /// has it. Returns whether its holder has a lease, or `None` if there is nothing to recall.
    pub(crate) fn recall(
        &self,
        dir: InodeId,
        besides: SessionId,
        asker: SessionId,
    ) -> FsResult<Option<bool>> {
        let holder = self.voter.peek(|_, r| r.delegated_to_another(dir, besides));
        Ok(holder.map_err(fs_error)??.map(|holder| {
            if holder != asker {
                self.withheld.add(dir, SHARED);
                self.note_recall(holder, dir);
            }
            self.voter.leases().want_names(holder, dir)
        }))
    }

    /// Recalls all delegations that may be at an inode, or below it. Returns their holders, each
    /// with its stamp.
    pub(crate) fn recall_below(&self, inode: InodeId) -> FsResult<Vec<(SessionId, u64)>> {
        let volume =
            |r: ebb_namespace::Reader<'_>| r.volume_of_inode(inode).unwrap_or(VolumeId::NONE);
        self.recall_in(self.voter.peek(|_, r| volume(r)).map_err(fs_error)?)
    }

    /// Recalls the delegations whose reserved names are in the way of a change, if that is `why` it
    /// waits (R152).
    pub(super) fn recall_reserved(&self, why: &str) -> FsResult<()> {
        match why.strip_prefix(ebb_namespace::why::RESERVED).and_then(|id| id.parse().ok()) {
            Some(account) => self.recall_in(VolumeId(account)).map(drop),
            None => Ok(()),
        }
    }

    fn recall_in(&self, volume: VolumeId) -> FsResult<Vec<(SessionId, u64)>> {
        let holders = self.voter.peek(|_, r| r.delegates(volume)).map_err(fs_error)??;
        for (holder, _) in &holders {
            self.note_recall(*holder, ALL);
            self.voter.leases().want_names(*holder, ALL);
        }
        Ok(holders)
    }

    /// Like [`Self::recall_below`], and waits for their queues.
    /// It doesn't wait for a client that is away.
    pub(crate) async fn take_queues(&self, inode: InodeId) -> FsResult<()> {
        let holders = self.recall_below(inode)?;
        let is_coming = |(holder, stamp): &(SessionId, u64)| {
            let now = self.voter.peek(|_, r| r.stamp_of(*holder, ALL));
            matches!(now, Ok(Ok(Some(now))) if now == *stamp)
                && self.voter.leases().want_names(*holder, ALL)
        };
        wait_until(RETURN_WAIT_MAX, || Ok(!holders.iter().any(is_coming))).await.map(drop)
    }
}
