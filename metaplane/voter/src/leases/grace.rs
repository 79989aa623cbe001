//! Grace periods (docs/change/PROTOCOL-CLIENTS.md, R171): inodes that a client has given up, while
//! its kernel may still use their names or attributes.
//!
//! A grace period is a short lease that can't be recalled or renewed. It ends only with its time,
//! so it outlasts the client's epoch and its session.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SessionId};
use std::collections::VecDeque;
use std::time::Instant;

/// The grace periods of one leader. Each is in the table for `KERNEL_CACHE_GRACE_PERIOD_MAX` at most.
#[derive(Default)]
pub(super) struct KernelCacheGracePeriods {
    /// For each inode, the sessions and the ends of their periods.
    deadlines_by_inode: HashMap<InodeId, Vec<(SessionId, Instant)>>,
    /// The ends in the order in which the periods began, for [`Self::expire`].
    expiry_queue: VecDeque<(Instant, InodeId)>,
}

impl KernelCacheGracePeriods {
    pub(super) fn is_empty(&self) -> bool {
        self.deadlines_by_inode.is_empty()
    }

    pub(super) fn contains_inode(&self, inode: InodeId) -> bool {
        self.deadlines_by_inode.contains_key(&inode)
    }

    pub(super) fn start_or_extend(&mut self, session: SessionId, inode: InodeId, end: Instant) {
        let periods = self.deadlines_by_inode.entry(inode).or_default();
        match periods.iter_mut().find(|(holder, _)| *holder == session) {
            Some((_, earlier)) => *earlier = end.max(*earlier),
            None => periods.push((session, end)),
        }
        self.expiry_queue.push_back((end, inode));
    }

    /// When the last period on an inode ends. The period of `besides` doesn't count.
    pub(super) fn latest_grace_deadline(
        &self,
        inode: InodeId,
        excluded_session: Option<SessionId>,
    ) -> Option<Instant> {
        let periods = self.deadlines_by_inode.get(&inode)?.iter();
        periods.filter(|(holder, _)| Some(*holder) != excluded_session).map(|(_, end)| *end).max()
    }

    /// The inodes on which a session has a period.
    pub(super) fn inodes_of(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        let all = self.deadlines_by_inode.iter();
        all.filter(move |(_, periods)| periods.iter().any(|(holder, _)| *holder == session))
            .map(|(inode, _)| *inode)
    }

    /// Deletes periods that have ended. A short period stays until those before it have ended.
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some((_, inode)) = self.expiry_queue.pop_front_if(|(end, _)| *end <= now) {
            let Some(periods) = self.deadlines_by_inode.get_mut(&inode) else { continue };
            periods.retain(|(_, end)| now < *end);
            if periods.is_empty() {
                self.deadlines_by_inode.remove(&inode);
            }
        }
    }
}
