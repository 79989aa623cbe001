//! Limits each user's share of a core: connections, requests and buffers (R122).
//!
//! The requests of a user at the limit are not refused. The user's connections are not read until
//! one of its replies is sent.

use super::{ConnRef, Glue};
use ebb_dataplane_protocol::share::has_capacity;
use ebb_dataplane_protocol::{Header, Opcode, UserId};
use ebb_ring::{Class, Pool};
use ebb_store::BLOCK;

/// Counts of requests in progress. Index 0 counts the requests that need no data buffer; the other
/// indexes count by the buffer's size class.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestCounts([usize; 1 + Class::ALL.len()]);

/// Returns the index in [`RequestCounts`] under which a request is counted.
fn request_class_index(header: &Header) -> usize {
    let bytes = (header.offset as usize % BLOCK + header.length as usize).next_multiple_of(BLOCK);
    let class =
        Class::for_len(bytes).filter(|_| matches!(header.opcode, Opcode::Read | Opcode::Write));
    class.map_or(0, |class| 1 + class as usize)
}

/// The connections and requests in progress that one user has on a core.
#[derive(Debug, Default)]
pub(super) struct UserUsage {
    open_conns: usize,
    requests: RequestCounts,
    /// Connections whose next request waits because the user is at a limit.
    paused_conns: Vec<ConnRef>,
}

impl Glue {
    /// Counts a new connection of a user, unless the user has too many.
    pub(super) fn admit_user(&mut self, key: ConnRef, id: UserId) -> Result<(), String> {
        let (used, own) = (self.conns.len(), self.users.get(&id).map_or(0, |user| user.open_conns));
        if !has_capacity(used + self.net.ring.free_conn_slots(), used, own) {
            return Err("this user has too many connections to this data node".into());
        }
        if let Some(conn) = self.conns.get_mut(&key) {
            conn.user = Some(id);
            self.users.entry(id).or_default().open_conns += 1;
        }
        Ok(())
    }

    /// Counts a new request against its user's limits. Returns `false` if the user is at a limit;
    /// the request is then parsed again later.
    pub(super) fn begin_request(&mut self, key: ConnRef, header: &Header) -> bool {
        let Some(conn) = self.conns.get_mut(&key) else { return false };
        let Some(user) = conn.user.and_then(|id| self.users.get_mut(&id)) else { return true };
        let (kind, arena) = (request_class_index(header), self.net.ring.arena());
        let (own, all) = (user.requests.0[kind], user.requests.0.iter().sum());
        let has_slot = kind.checked_sub(1).is_none_or(|class| {
            let size = arena.capacity(Class::ALL[class], Pool::Clients);
            let used = size - arena.available(Class::ALL[class], Pool::Clients);
            // Count the user's requests as used buffers even if they hold none yet, like a read
            // that waits for S3.
            has_capacity(size, used.max(own), own)
        });
        if !has_slot || !has_capacity(crate::core::REQUESTS_MAX, all, all) {
            if !user.paused_conns.contains(&key) {
                user.paused_conns.push(key);
            }
            return false;
        }
        user.requests.0[kind] += 1;
        conn.requests.0[kind] += 1;
        true
    }

    /// Subtracts an answered request from its user's counts. The reactor doesn't say which reply
    /// was sent, so the connection's request of the smallest size class is subtracted.
    pub(super) fn end_request(&mut self, key: ConnRef) {
        let Some(conn) = self.conns.get_mut(&key) else { return };
        let Some(id) = conn.user else { return };
        let mut ended = RequestCounts::default();
        if let Some(kind) = conn.requests.0.iter().position(|n| *n > 0) {
            conn.requests.0[kind] -= 1;
            ended.0[kind] = 1;
        }
        self.release_user_share(id, 0, ended);
    }

    /// Subtracts connections and requests from a user's counts.
    pub(super) fn release_user_share(&mut self, id: UserId, conns: usize, requests: RequestCounts) {
        let Some(user) = self.users.get_mut(&id) else { return };
        user.open_conns -= conns;
        user.requests.0.iter_mut().zip(requests.0).for_each(|(own, ended)| *own -= ended);
        if user.open_conns == 0 {
            self.users.remove(&id);
        } else if !user.paused_conns.is_empty() && !self.resumable_users.contains(&id) {
            self.resumable_users.push(id);
        }
    }

    /// Resumes the paused connections of users who may be below their limits again.
    pub(super) fn resume_users(&mut self) {
        for id in std::mem::take(&mut self.resumable_users) {
            let waiting =
                self.users.get_mut(&id).map(|user| std::mem::take(&mut user.paused_conns));
            waiting.into_iter().flatten().for_each(|key| self.parse_frames(key));
        }
    }

    /// Whether a request of this user waits because the user is at a limit.
    pub(super) fn is_at_limit(&self, id: Option<UserId>) -> bool {
        id.and_then(|id| self.users.get(&id)).is_some_and(|user| !user.paused_conns.is_empty())
    }
}
