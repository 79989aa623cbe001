//! *Contended* inodes: those that many clients read while another client keeps changing them.
//!
//! **R176 Readers get no lease on a contended inode.** An inode becomes *contended* when one change
//! recalls it from 8 or more clients with a lease. It stays so until it hasn't changed for 500 ms.
//! Meanwhile replies that show it have no lease, except those to its last writer, and those that
//! open it (R59). *Prevents*: each change in a directory waits for the slowest of a thousand
//! readers. *Costs*: meanwhile each lookup in that directory is a request.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, SessionId};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// An inode becomes contended when one change recalls it from at least this many clients.
const CONTENDED_RECALLS_MIN: usize = 8;
/// An inode stays contended until it hasn't changed for this long.
pub(super) const CONTENDED_QUIET_TIME: Duration = Duration::from_millis(500);

/// See the head of this file.
#[derive(Default)]
pub(super) struct ContendedInodes {
    /// For each inode: until when it is contended, and which session changed it last.
    by_inode: HashMap<InodeId, (Instant, Option<SessionId>)>,
    /// Each inode of `by_inode` once, with the time at which to look at it again.
    expiry_queue: VecDeque<(Instant, InodeId)>,
}

impl ContendedInodes {
    /// Notes that `writer` has changed `inode`, which recalled it from `recall_count` clients.
    pub(super) fn record_change(
        &mut self,
        inode: InodeId,
        writer: Option<SessionId>,
        recall_count: usize,
        now: Instant,
    ) {
        let (end, is_crowded) = (now + CONTENDED_QUIET_TIME, recall_count >= CONTENDED_RECALLS_MIN);
        match self.by_inode.get_mut(&inode) {
            Some(entry) if is_crowded || now < entry.0 => *entry = (end, writer),
            None if is_crowded => {
                self.by_inode.insert(inode, (end, writer));
                self.expiry_queue.push_back((end, inode));
            }
            _ => {}
        }
    }

    /// Whether `session` must get no lease on `inode`. The last writer may get one, because its own
    /// changes need no recall (R84).
    pub(super) fn denies_lease(&self, session: SessionId, inode: InodeId, now: Instant) -> bool {
        self.by_inode
            .get(&inode)
            .is_some_and(|(end, writer)| now < *end && *writer != Some(session))
    }

    pub(super) fn expire(&mut self, now: Instant) {
        while let Some((_, inode)) = self.expiry_queue.pop_front_if(|(at, _)| *at <= now) {
            match self.by_inode.get(&inode) {
                Some((end, _)) if now < *end => self.expiry_queue.push_back((*end, inode)),
                _ => _ = self.by_inode.remove(&inode),
            }
        }
    }
}
