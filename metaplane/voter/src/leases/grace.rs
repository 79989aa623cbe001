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

/// The grace periods of one leader. Each is in the table for `GRACE_MAX` at most.
#[derive(Default)]
pub(super) struct GracePeriods {
    /// For each inode, the sessions and the ends of their periods.
    by_inode: HashMap<InodeId, Vec<(SessionId, Instant)>>,
    /// The ends in the order in which the periods began, for [`Self::expire`].
    ends: VecDeque<(Instant, InodeId)>,
}

impl GracePeriods {
    pub(super) fn is_empty(&self) -> bool {
        self.by_inode.is_empty()
    }

    pub(super) fn has(&self, inode: InodeId) -> bool {
        self.by_inode.contains_key(&inode)
    }

    pub(super) fn begin(&mut self, session: SessionId, inode: InodeId, end: Instant) {
        let periods = self.by_inode.entry(inode).or_default();
        match periods.iter_mut().find(|(holder, _)| *holder == session) {
            Some((_, earlier)) => *earlier = end.max(*earlier),
            None => periods.push((session, end)),
        }
        self.ends.push_back((end, inode));
    }

    /// When the last period on an inode ends. The period of `besides` doesn't count.
    pub(super) fn end_of(&self, inode: InodeId, besides: Option<SessionId>) -> Option<Instant> {
        let periods = self.by_inode.get(&inode)?.iter();
        periods.filter(|(holder, _)| Some(*holder) != besides).map(|(_, end)| *end).max()
    }

    /// The inodes on which a session has a period.
    pub(super) fn inodes_of(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        let all = self.by_inode.iter();
        all.filter(move |(_, periods)| periods.iter().any(|(holder, _)| *holder == session))
            .map(|(inode, _)| *inode)
    }

    /// Deletes periods that have ended. A short period stays until those before it have ended.
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some((_, inode)) = self.ends.pop_front_if(|(end, _)| *end <= now) {
            let Some(periods) = self.by_inode.get_mut(&inode) else { continue };
            periods.retain(|(_, end)| now < *end);
            if periods.is_empty() {
                self.by_inode.remove(&inode);
            }
        }
    }
}
