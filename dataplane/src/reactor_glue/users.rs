//! Limits each user's share of a data node core: connections, requests and buffers (R122).
//!
//! When a user reaches a limit on requests or buffers, the core doesn't refuse further requests. It
//! stops reading from that user's connections until it has sent a reply to that user.

use super::{CoreEventLoop, IncomingConnId};
use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use ebb_dataplane_protocol::{Header, Opcode, UserId};
use ebb_ring::{BufferPool, BufferSizeClass};
use ebb_store::BLOCK_SIZE;

/// Counts of requests in progress. Index 0 counts the requests that need no data buffer; the other
/// indexes count by the buffer's size class.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestCountsBySizeClass([usize; 1 + BufferSizeClass::ALL.len()]);

/// Returns the index in [`RequestCountsBySizeClass`] under which a request is counted. Index 0 is
/// for all requests other than reads and writes. A read or write gets an index from 1 up, by the
/// smallest buffer size that holds its data.
fn request_size_class_index(header: &Header) -> usize {
    let bytes = (header.offset_in_chunk as usize % BLOCK_SIZE + header.length_in_chunk as usize)
        .next_multiple_of(BLOCK_SIZE);
    let class = BufferSizeClass::for_len(bytes)
        .filter(|_| matches!(header.opcode, Opcode::Read | Opcode::ReadMany | Opcode::Write));
    class.map_or(0, |class| 1 + class as usize)
}

/// The open connections and the requests in progress that one user has on one thread of a data
/// node.
#[derive(Debug, Default)]
pub(super) struct UserUsage {
    open_conn_count: usize,
    requests_in_progress: RequestCountsBySizeClass,
    /// Connections whose next request waits because the user is at a limit.
    paused_conns: Vec<IncomingConnId>,
}

impl CoreEventLoop {
    /// Whether a user may have one more connection.
    pub(super) fn is_within_share_of_conns(&self, id: UserId) -> bool {
        let own = self.usage_by_user.get(&id).map_or(0, |user| user.open_conn_count);
        is_user_within_table_fair_share(self.client_conns_max, self.client_conn_count, own)
    }

    /// Counts a new connection of a user.
    pub(super) fn count_user_conn(&mut self, key: IncomingConnId, id: UserId) {
        if let Some(conn) = self.conns.get_mut(&key) {
            conn.user = Some(id);
            self.usage_by_user.entry(id).or_default().open_conn_count += 1;
        }
    }

    /// Counts a new request against its user's limits. Returns `false` if the user is at a limit;
    /// the request is then parsed again later.
    pub(super) fn try_begin_user_request(&mut self, key: IncomingConnId, header: &Header) -> bool {
        let Some(conn) = self.conns.get_mut(&key) else { return false };
        let Some(user) = conn.user.and_then(|id| self.usage_by_user.get_mut(&id)) else {
            return true;
        };
        let (kind, arena) = (request_size_class_index(header), self.net.reactor.arena());
        let (own, all) =
            (user.requests_in_progress.0[kind], user.requests_in_progress.0.iter().sum());
        let has_slot = kind.checked_sub(1).is_none_or(|class| {
            let size = arena.total_buffer_count(BufferSizeClass::ALL[class], BufferPool::Clients);
            let used =
                size - arena.free_buffer_count(BufferSizeClass::ALL[class], BufferPool::Clients);
            // This user has `own` requests in progress that need a buffer of the same size as the
            // new request. Some may not have their buffer yet, for example a read that waits for
            // S3. So count at least `own` buffers as in use.
            is_user_within_table_fair_share(size, used.max(own), own)
        });
        if !has_slot
            || !is_user_within_table_fair_share(
                crate::core::REQUESTS_IN_FLIGHT_PER_CORE_MAX,
                all,
                all,
            )
        {
            if !std::mem::replace(&mut conn.is_paused_by_user_limit, true) {
                user.paused_conns.push(key);
            }
            return false;
        }
        user.requests_in_progress.0[kind] += 1;
        conn.user_request_counts.0[kind] += 1;
        true
    }

    /// Subtracts one answered request from its user's counts of requests in progress.
    ///
    /// There is one count per buffer size, but the reactor doesn't say which request was answered.
    /// So this subtracts the connection's smallest request. That errs on the safe side: the larger
    /// buffers stay counted.
    pub(super) fn uncount_answered_request(&mut self, key: IncomingConnId) {
        let Some(conn) = self.conns.get_mut(&key) else { return };
        let Some(id) = conn.user else { return };
        let mut ended = RequestCountsBySizeClass::default();
        if let Some(kind) = conn.user_request_counts.0.iter().position(|n| *n > 0) {
            conn.user_request_counts.0[kind] -= 1;
            ended.0[kind] = 1;
        }
        self.subtract_user_conns_and_requests(id, 0, ended);
    }

    /// Subtracts connections and requests from a user's counts.
    pub(super) fn subtract_user_conns_and_requests(
        &mut self,
        id: UserId,
        conns: usize,
        requests: RequestCountsBySizeClass,
    ) {
        let Some(user) = self.usage_by_user.get_mut(&id) else { return };
        user.open_conn_count -= conns;
        user.requests_in_progress
            .0
            .iter_mut()
            .zip(requests.0)
            .for_each(|(own, ended)| *own -= ended);
        if user.open_conn_count == 0 {
            self.usage_by_user.remove(&id);
        } else if !user.paused_conns.is_empty() && !self.users_to_unthrottle.contains(&id) {
            self.users_to_unthrottle.push(id);
        }
    }

    /// Tries again to parse requests from the paused connections of each user in
    /// `users_to_unthrottle`. If the user is still at a limit, the connection pauses again.
    pub(super) fn resume_throttled_users(&mut self) {
        for id in std::mem::take(&mut self.users_to_unthrottle) {
            let waiting =
                self.usage_by_user.get_mut(&id).map(|user| std::mem::take(&mut user.paused_conns));
            for key in waiting.into_iter().flatten() {
                let Some(conn) = self.conns.get_mut(&key) else { continue };
                conn.is_paused_by_user_limit = false;
                self.parse_frames(key);
            }
        }
    }

    /// Whether a request of this user waits because the user is at a limit.
    pub(super) fn is_user_throttled(&self, id: Option<UserId>) -> bool {
        id.and_then(|id| self.usage_by_user.get(&id))
            .is_some_and(|user| !user.paused_conns.is_empty())
    }
}
