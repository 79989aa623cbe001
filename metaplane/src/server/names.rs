//! Sessions that alone add names to a directory, and operations that wait for them (PROTOCOL R40).

use crate::base::fs_error;
use crate::service::Service;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::own::{Intent, LEASE, Owners};
use ebb_metaplane_protocol::{Attr, FileKind, FsResult, Op};
use ebb_namespace::LookupState;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long a read of delegated names waits here before the client has to retry.
const LOOK_WAIT_MAX: Duration = Duration::from_secs(2);
/// Longest pause between two checks whether the names were returned.
const LOOK_PAUSE_MAX: Duration = Duration::from_millis(20);

/// The leader's half of R40.
#[derive(Default)]
pub(crate) struct Names {
    owners: Mutex<Owners>,
    /// No directory is delegated before this time.
    paused_until: Mutex<Option<Instant>>,
}

impl Names {
    fn owners(&self) -> MutexGuard<'_, Owners> {
        self.owners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn paused_until(&self) -> MutexGuard<'_, Option<Instant>> {
        self.paused_until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Extends no loan of these directories' names any more.
    pub(crate) fn disown(&self, dirs: &[InodeId]) {
        let (mut owners, now) = (self.owners(), Instant::now());
        for dir in dirs {
            let intent = owners.intend(*dir, SessionId(0), now);
            owners.done(intent, now);
        }
    }

    /// Stops new delegations for a moment. Otherwise a tree that is being filled always has one.
    pub(crate) fn pause_delegations(&self) {
        *self.paused_until() = Some(Instant::now() + LEASE);
    }
}

/// An operation that is adding a name. Dropping this ends it.
pub(super) struct Adding<'a>(&'a Names, Option<Intent>);

impl Adding<'_> {
    /// Whether the session that adds the name is the only one that adds names there, and may get
    /// the directory's delegation.
    pub(super) fn may_delegate(&self) -> bool {
        self.1.as_ref().is_some_and(Intent::is_owners)
            && self.0.paused_until().is_none_or(|until| until <= Instant::now())
    }
}

impl Drop for Adding<'_> {
    fn drop(&mut self) {
        if let Some(intent) = self.1.take() {
            self.0.owners().done(intent, Instant::now());
        }
    }
}

fn ms(lease: Duration) -> u32 {
    u32::try_from(lease.as_millis()).unwrap_or(0)
}

impl Service {
    /// Returns when no other session relies on the directory getting no new names.
    pub(super) async fn may_add_name(&self, session: SessionId, op: &Op) -> Option<Adding<'_>> {
        let dir = op.touches().adds?.dir;
        loop {
            // Without the lead, the proposal will be refused.
            let term = self.voter.leading_term()?;
            let now = Instant::now();
            let (opens, intent) = {
                let mut owners = self.names.owners();
                let opens = owners.lead(term, now);
                (opens, (opens <= now).then(|| owners.intend(dir, session, now)))
            };
            let Some(intent) = intent else {
                tokio::time::sleep(opens.saturating_duration_since(now)).await;
                continue;
            };
            let wait = intent.not_before;
            let adding = Adding(&self.names, Some(intent));
            if let Some(until) = wait {
                tokio::time::sleep(until.saturating_duration_since(now)).await;
            }
            if self.voter.leading_term() == Some(term) {
                return Some(adding);
            }
        }
    }

    /// For how many ms the directory's names are lent to the session that just added one.
    pub(super) fn names_lent(&self, session: SessionId, dir: InodeId) -> u32 {
        if self.is_through(dir) {
            return 0;
        }
        self.lend(|owners, now| owners.renew(dir, session, now))
    }

    /// The same, but 0 in a volume that is nearly full. That recalls the delegation.
    pub(super) fn names_lent_if_room(&self, session: SessionId, dir: InodeId) -> u32 {
        match self.voter.peek(|_, r| r.volume_of_inode(dir).map(|volume| r.is_tight(volume))) {
            Ok(Ok(false)) => self.names_lent(session, dir),
            _ => 0,
        }
    }

    /// The same for a directory that was just made.
    pub(super) fn own_names_lent(&self, session: SessionId, made: &Attr) -> u32 {
        if made.kind != FileKind::Directory || self.is_through(made.inode) {
            return 0;
        }
        let dir = made.inode;
        self.lend(|owners, now| {
            // Both under the lock, so that no other session announces a name between them.
            let empty = self.voter.peek(|_, r| r.is_empty_for_sure(dir));
            owners.adopt(dir, session, now, matches!(empty, Ok(Ok(true))))
        })
    }

    /// Returns when no other session holds the names of `dir` by delegation, so that `session` may
    /// read them (R49). The holder gets the recall with the reply to its next operation there. It
    /// also returns unused names without a recall.
    pub(super) async fn may_look(&self, session: SessionId, dir: InodeId) -> FsResult<()> {
        let begun = Instant::now();
        let mut pause = Duration::from_millis(1);
        loop {
            let held = self.voter.read(|_, r| r.delegated_to_another(dir, session)).await;
            let Some(holder) = held.map_err(fs_error)?? else { return Ok(()) };
            self.recall(dir, holder);
            if begun.elapsed() >= LOOK_WAIT_MAX {
                return Err(ebb_namespace::again(ebb_namespace::why::DELEGATED));
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LOOK_PAUSE_MAX);
        }
    }

    /// Recalls the names that another session holds and an operation of `session` waits for.
    pub(super) fn recall_for(&self, session: SessionId, op: &Op) {
        let touches = op.touches();
        for place in touches.removes.into_iter().chain(touches.adds) {
            self.recall_names(place.dir, session);
            // A directory that is removed must be delegated to no session.
            let known = self.voter.peek(|_, r| r.lookup_state(place.dir, place.name));
            if let Ok(Ok(LookupState::Found { attr, .. })) = known {
                self.recall_names(attr.inode, SessionId(0));
            }
        }
        // A session that makes files in it by itself must learn of its changed attributes.
        if let Some(inode) = touches.inode {
            self.recall_names(inode, SessionId(0));
        }
    }

    /// Recalls the delegation of a directory, unless the session `besides` has it.
    pub(crate) fn recall_names(&self, dir: InodeId, besides: SessionId) {
        if let Ok(Ok(Some(holder))) = self.voter.peek(|_, r| r.delegated_to_another(dir, besides)) {
            self.recall(dir, holder);
        }
    }

    fn recall(&self, dir: InodeId, holder: SessionId) {
        self.note_recall(dir);
        self.names.owners().recall(dir, holder);
        if let Ok(Ok(Some((holder, stamp)))) = self.voter.peek(|_, r| r.delegation(dir)) {
            self.voter.leases().want_names(holder, dir, stamp);
        }
    }

    fn lend(&self, lend: impl FnOnce(&mut Owners, Instant) -> Duration) -> u32 {
        let Some(term) = self.voter.leading_term() else { return 0 };
        let now = Instant::now();
        let mut owners = self.names.owners();
        owners.lead(term, now);
        let Ok(Ok(brought)) = self.voter.peek(|_, r| r.names_brought()) else { return 0 };
        owners.brought(brought);
        ms(lend(&mut owners, now))
    }
}
