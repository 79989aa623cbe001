//! A member without space for what its primary sent (PROTOCOL R56).
//!
//! The member first keeps such a mutation for a moment, because an eviction or a flush may make
//! space. Then it answers `NoSpace`, and this stream ends. Streams of other groups on the same
//! connection go on.
//!
//! From then until that member has a complete copy again, the primary refuses new writes in the
//! group with `NoSpace`, as if its own device were full (I9). If this lasts and enough in-sync
//! members remain, the primary asks for the member to be dropped, as if it were unreachable (R43).
//! Otherwise the member stays. Then each further `NoSpace` from it fails the journaled requests
//! that wait for it, so that no request waits for ever.
//!
//! Limit: a group that needs its full member must wait for space from elsewhere, because its own
//! flushes wait for that member too.

use super::lead::Member;
use super::{Follower, Outcome, Primary, Replication};
use crate::core::buffer::Buffer;
use crate::core::placement::Refusal;
use ebb_dataplane_protocol::{CoreRef, PgId, Status};

/// How long a member keeps a mutation without space: well below the primary's timeout, which would
/// end the connection with all its streams.
const RETENTION_MS: u64 = 1_000;
/// The pause before a full member gets a new copy. The first is for a required member, the second
/// for a member that no request waits for.
const AGAIN_MS: u64 = 1_000;
const SYNCING_AGAIN_MS: u64 = 10_000;
/// After this time the primary asks for a full member to be dropped. The time is shorter than
/// clients wait for space (30 s). It is long enough for a flush to free space, which is cheaper
/// than the new copy that a drop causes.
const FULL_MS: u64 = 5_000;

impl<B: Buffer> Follower<'_, B> {
    /// Ends a stream whose oldest mutation lacked space for too long. `true`: the stream ended.
    pub(super) fn refuse_for_space(&mut self, pg: PgId) -> bool {
        let now_ms = self.now_ms;
        let follow = self.replication.follows.get_mut(&pg);
        let Some(item) = follow.and_then(|f| f.take_out_of_space(now_ms, RETENTION_MS)) else {
            return false;
        };
        tracing::warn!(%pg, "no space for the data from a group's primary");
        // Flushes make space: the metadata plane learns of the need with the next heartbeat.
        self.space.refused(self.now_ms);
        // This refusal goes before those of later mutations, because the first one names the cause.
        self.io.refuse(item, Refusal::of(Status::NoSpace));
        self.end_follow(pg);
        true
    }
}

impl<B: Buffer> Primary<'_, B> {
    /// A member answered `NoSpace`: its stream is over.
    pub(super) fn member_is_full(&mut self, pg: PgId, member: CoreRef) {
        let now_ms = self.now_ms;
        let term = self.replication.terms.get_mut(&pg);
        let Some(m) = term.and_then(|term| term.members.get_mut(&member)) else { return };
        if m.full_since_ms.is_none() {
            tracing::info!(%pg, ?member, "a member of a group is full");
        }
        m.full_since_ms.get_or_insert(now_ms);
        let again_ms = if m.required { AGAIN_MS } else { SYNCING_AGAIN_MS };
        self.stream_broke(pg, member, again_ms);
        let Some(term) = self.replication.terms.get_mut(&pg) else { return };
        let Some(m) = term.members.get(&member).filter(|m| m.required) else { return };
        let waits = if self.placement.can_spare_member(pg, m.in_sync) {
            // The member will soon be dropped, and then these requests continue.
            Vec::new()
        } else {
            term.ops.take_waiters()
        };
        self.space.refused(self.now_ms);
        self.wake(waits, Outcome::MemberFull);
    }
}

impl<B> Replication<B> {
    /// Whether new writes to a group would wait for a member without space.
    pub(crate) fn has_full_member(&self, pg: PgId) -> bool {
        let term = self.terms.get(&pg);
        term.is_some_and(|l| l.members.values().any(|m| m.required && m.full_since_ms.is_some()))
    }
}

impl<B> Member<B> {
    /// Whether the member should be dropped, if enough others remain.
    pub(super) fn is_full_for_long(&self, now_ms: u64) -> bool {
        self.full_since_ms.is_some_and(|since_ms| now_ms >= since_ms.saturating_add(FULL_MS))
    }
}
