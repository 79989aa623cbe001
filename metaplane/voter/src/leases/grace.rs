//! Kernel cache grace periods (R171). A client of protocol version 1 may return its lease or
//! delegation on an inode while its kernel still caches the inode's name or attributes. Other
//! clients' reads and changes of the inode then wait until that kernel cache has expired.
//!
//! Later clients wait for their kernel themselves (R85). **Delete this file when version 1
//! retires**, together with the code that fills this table or waits for it.
//!
//! A grace period works like a short lease that can't be recalled or renewed. It ends only when its
//! time is up, even if the client resets its cache or its session ends earlier.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SessionId};
use std::collections::VecDeque;
use std::time::Instant;

/// One leader's table of grace periods: the short times in which a client's kernel may still cache
/// an inode on which the client has no lease any more. A grace period lasts
/// `KERNEL_CACHE_GRACE_PERIOD_MAX` at most.
#[derive(Default)]
pub(super) struct ClientKernelCacheDeadlines {
    /// For each inode, the sessions whose kernels may still cache it, each with the time at which
    /// that kernel cache expires.
    deadlines_by_inode: HashMap<InodeId, Vec<(SessionId, Instant)>>,
    /// The end time and the inode of each kernel cache grace period, in the order in which the
    /// periods began. [`Self::expire`] works through this queue.
    expiry_queue: VecDeque<(Instant, InodeId)>,
}

impl ClientKernelCacheDeadlines {
    pub(super) fn is_empty(&self) -> bool {
        self.deadlines_by_inode.is_empty()
    }

    pub(super) fn has_deadline_for_inode(&self, inode: InodeId) -> bool {
        self.deadlines_by_inode.contains_key(&inode)
    }

    pub(super) fn set_or_extend_deadline(
        &mut self,
        session: SessionId,
        inode: InodeId,
        end: Instant,
    ) {
        let periods = self.deadlines_by_inode.entry(inode).or_default();
        match periods.iter_mut().find(|(holder, _)| *holder == session) {
            Some((_, earlier)) => *earlier = end.max(*earlier),
            None => periods.push((session, end)),
        }
        self.expiry_queue.push_back((end, inode));
    }

    /// Returns the latest time until which some client's kernel may still cache the inode, although
    /// that client has returned its lease. Ignores the client `excluded_session`.
    pub(super) fn latest_deadline_of_inode(
        &self,
        inode: InodeId,
        excluded_session: Option<SessionId>,
    ) -> Option<Instant> {
        let periods = self.deadlines_by_inode.get(&inode)?.iter();
        periods.filter(|(holder, _)| Some(*holder) != excluded_session).map(|(_, end)| *end).max()
    }

    /// Returns the inodes that the session's kernel may still cache, although the session has no
    /// lease on them.
    pub(super) fn inodes_of(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        let all = self.deadlines_by_inode.iter();
        all.filter(move |(_, periods)| periods.iter().any(|(holder, _)| *holder == session))
            .map(|(inode, _)| *inode)
    }

    /// Removes the entries whose deadline has passed: the client's kernel no longer caches those
    /// inodes. The queue is ordered by start time, so an expired entry may stay until all entries
    /// that were added before it have expired, too.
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
