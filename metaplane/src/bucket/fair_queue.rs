//! A fair queue for the leader's HEAD and LIST requests to S3 (PROTOCOL R150).
//!
//! Each request needs an [`S3Permit`]. Free permits go round-robin to the waiting users, and within
//! a user to the user's connections. So a new request waits for one request of each other user, not
//! for their whole queues. Callers with the cluster key count as one user, and the leader's own
//! loops as another.
//!
//! A task-local [`S3Requester`] tells the queue for which user and connection a task works. It is
//! set by [`S3Requester::run_as_requester`], and inherited through
//! [`spawn_inheriting_s3_requester`].
//!
//! A client's call takes about 10 KiB while it waits, also for another call's request. So the queue
//! limits these calls, too: see [`S3RequestFairQueue::admit_call`]. A call above the limit is
//! refused, and its client repeats it. Meanwhile it keeps its place in a [`CallLine`] (R264).

use ebb_bucket::{ErrorKind, Operation, S3Error};
use ebb_dataplane_protocol::UserId;
use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, MutexGuard, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::task::JoinHandle;

/// The queue hands out this many permits for each request of the bucket's `concurrency`.
pub(super) const PERMITS_PER_CONCURRENCY: usize = 4;
/// The queue is full when this many S3 requests wait for a permit to be sent. It then accepts only
/// the leader's own requests, and a few from each connection.
const WAITING_REQUESTS_MAX: usize = 32_768;
/// A connection may always have this many waiting calls or requests, even if the queue is full.
const RESERVED_QUEUE_SLOTS_PER_CONNECTION: usize = 4;
/// The calls that may wait for one bucket, for each connection that `clients_max` allows. By
/// default they then take a third of the memory.
const WAITING_CALLS_PER_CONNECTION: usize = 8;
/// Maximum number of refused calls of one connection that keep their places.
const REFUSED_CALLS_PER_CONNECTION_MAX: usize = 1_024;
/// A refused call keeps its place for at least this long. Its client repeats it after a second.
const REFUSED_CALL_TTL: Duration = Duration::from_secs(3);
const REFUSED_CALL_EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

tokio::task_local! {
    static CURRENT_S3_REQUESTER: S3Requester;
}

/// The user and the connection on whose behalf a task sends S3 requests.
pub(crate) struct S3Requester {
    user: UserId,
    connection_id: u64,
    /// The client request's slot in its user's limit of concurrent metadata requests. The slot is
    /// released when the request first needs S3, so that slow S3 calls don't block the user's other
    /// requests.
    user_concurrency_permit: Mutex<Option<OwnedSemaphorePermit>>,
    /// Set when the call first waits for S3. `None` in a task that works for a counted call.
    waiting_call: OnceLock<Option<Arc<WaitingCall>>>,
    /// The call for which such a task works, until that call ends.
    parent_call: Weak<WaitingCall>,
}

/// A connection's reserved slots, and the refused calls that get them next.
#[derive(Default)]
struct CallLine {
    used_slot_count: usize,
    /// Oldest first: the hash of what each call waits for, and when it was last refused.
    refused_calls: VecDeque<(u64, Instant)>,
}

impl CallLine {
    fn position(&self, target: u64) -> Option<usize> {
        self.refused_calls.iter().position(|(other, _)| *other == target)
    }

    /// Takes a reserved slot, if the older refused calls leave one.
    fn try_take_slot(&mut self, target: u64) -> bool {
        let older_count = self.position(target).unwrap_or(self.refused_calls.len());
        let is_free = self.used_slot_count + older_count < RESERVED_QUEUE_SLOTS_PER_CONNECTION;
        if is_free {
            self.refused_calls.remove(older_count);
            self.used_slot_count += 1;
        }
        is_free
    }

    fn record_refusal(&mut self, target: u64) {
        match self.position(target) {
            Some(at) => self.refused_calls[at].1 = Instant::now(),
            None if self.refused_calls.len() < REFUSED_CALLS_PER_CONNECTION_MAX => {
                self.refused_calls.push_back((target, Instant::now()))
            }
            None => {}
        }
    }
}

/// Counts a call as one that waits for a bucket, until the call ends.
struct WaitingCall {
    fair_queue: Arc<S3RequestFairQueue>,
    user: UserId,
    connection_id: u64,
    /// The hash of what the call has first waited for.
    target: u64,
    /// Whether it has one of its connection's reserved slots. Its requests are then never refused.
    has_reserved_slot: bool,
}

impl Drop for WaitingCall {
    fn drop(&mut self) {
        let mut state = self.fair_queue.state.lock();
        state.call_count -= 1;
        state.queues_by_user.entry(Some(self.user)).or_default().call_count -= 1;
        if self.has_reserved_slot {
            state.line_of(self.connection_id).used_slot_count -= 1;
        }
    }
}

impl S3Requester {
    pub(crate) fn new(
        user: UserId,
        connection_id: u64,
        user_permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        let user_concurrency_permit = Mutex::new(user_permit);
        let (waiting_call, parent_call) = (OnceLock::new(), Weak::new());
        Self { user, connection_id, user_concurrency_permit, waiting_call, parent_call }
    }

    /// The counted call for which this task works.
    fn call(&self) -> Option<Arc<WaitingCall>> {
        self.waiting_call.get().cloned().flatten().or_else(|| self.parent_call.upgrade())
    }

    /// Runs `work` with this requester as a task-local value. The fair queue then charges all S3
    /// requests of `work` to this user and connection.
    pub(crate) fn run_as_requester<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT_S3_REQUESTER.scope(self, work)
    }

    fn release_user_concurrency_permit(&self) {
        self.user_concurrency_permit.lock().take();
    }
}

/// Spawns a task that inherits the calling task's [`S3Requester`]. So the fair queue charges the
/// new task's S3 requests to the same user and connection.
pub(crate) fn spawn_inheriting_s3_requester<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let inherited = CURRENT_S3_REQUESTER.try_with(|requester| S3Requester {
        waiting_call: OnceLock::from(None),
        parent_call: requester.call().as_ref().map(Arc::downgrade).unwrap_or_default(),
        ..S3Requester::new(requester.user, requester.connection_id, None)
    });
    match inherited {
        Ok(requester) => tokio::spawn(requester.run_as_requester(work)),
        Err(_) => tokio::spawn(work),
    }
}

/// Called before a task waits for S3. Releases the client request's slot in its user's limit of
/// concurrent requests, and returns that user.
pub(super) fn begin_wait_for_s3() -> UserIdOrNoneIfInternal {
    let user = CURRENT_S3_REQUESTER.try_with(|requester| {
        requester.release_user_concurrency_permit();
        requester.user
    });
    user.ok()
}

/// The user to whom an S3 request is accounted. `None` stands for the leader's own loops.
type UserIdOrNoneIfInternal = Option<UserId>;

/// The running and waiting S3 requests of one user.
#[derive(Default)]
struct UserQueue {
    running_request_count: usize,
    waiting_request_count: usize,
    /// The user's connections that have waiting requests, in round-robin order. The first
    /// connection gets the user's next permit.
    round_robin_connection_ids: VecDeque<u64>,
    waiters_by_connection: HashMap<u64, VecDeque<oneshot::Sender<S3Permit>>>,
    /// The user's calls that have a [`WaitingCall`].
    call_count: usize,
}

impl UserQueue {
    fn push(&mut self, connection: u64, request: oneshot::Sender<S3Permit>) {
        let requests = self.waiters_by_connection.entry(connection).or_default();
        if requests.is_empty() {
            self.round_robin_connection_ids.push_back(connection);
        }
        requests.push_back(request);
        self.waiting_request_count += 1;
    }

    fn pop(&mut self) -> Option<oneshot::Sender<S3Permit>> {
        let connection = self.round_robin_connection_ids.pop_front()?;
        let mut requests = self.waiters_by_connection.remove(&connection)?;
        let request = requests.pop_front();
        if !requests.is_empty() {
            self.waiters_by_connection.insert(connection, requests);
            self.round_robin_connection_ids.push_back(connection);
        }
        self.waiting_request_count -= 1;
        request
    }
}

#[derive(Default)]
struct QueueState {
    running_request_count: usize,
    waiting_request_count: usize,
    /// The users with waiting requests, in round-robin order. The next permit goes to the first
    /// user that holds less than its fair share of the permits.
    round_robin_users: VecDeque<UserIdOrNoneIfInternal>,
    /// The queue of each user. The size of the user table bounds the number of entries.
    queues_by_user: HashMap<UserIdOrNoneIfInternal, UserQueue>,
    /// All calls that have a [`WaitingCall`].
    call_count: usize,
    lines_by_connection: HashMap<u64, CallLine>,
    lines_expired_at: Option<Instant>,
}

impl QueueState {
    fn line_of(&mut self, connection: u64) -> &mut CallLine {
        self.lines_by_connection.entry(connection).or_default()
    }

    /// Forgets the refused calls that have not come back, and the lines that are empty.
    fn expire_lines(&mut self) {
        let now = Instant::now();
        if self.lines_expired_at.is_none_or(|at| at + REFUSED_CALL_EXPIRY_INTERVAL <= now) {
            self.lines_expired_at = Some(now);
            self.lines_by_connection.retain(|_, line| {
                line.refused_calls.retain(|(_, at)| *at + REFUSED_CALL_TTL > now);
                line.used_slot_count > 0 || !line.refused_calls.is_empty()
            });
        }
    }

    fn can_enqueue_request(&self, account: UserIdOrNoneIfInternal, connection: u64) -> bool {
        let queue = self.queues_by_user.get(&account);
        let own = queue
            .and_then(|queue| queue.waiters_by_connection.get(&connection))
            .map_or(0, VecDeque::len);
        account.is_none()
            || own < RESERVED_QUEUE_SLOTS_PER_CONNECTION
            || self.waiting_request_count < WAITING_REQUESTS_MAX
                && is_user_within_table_fair_share(
                    WAITING_REQUESTS_MAX,
                    self.waiting_request_count,
                    queue.map_or(0, |queue| queue.waiting_request_count),
                )
    }
}

/// A queue that shares the permits for S3 HEAD and LIST requests fairly among users. All metadata
/// shards of a process use the same queue, as they use the same S3 client.
pub(crate) struct S3RequestFairQueue {
    permits_max: usize,
    calls_max: usize,
    state: Mutex<QueueState>,
}

/// The right to have one request in flight at S3.
pub(crate) struct S3Permit {
    fair_queue: Arc<S3RequestFairQueue>,
    pub(super) user: UserIdOrNoneIfInternal,
}

impl Drop for S3Permit {
    fn drop(&mut self) {
        let mut state = self.fair_queue.state.lock();
        state.running_request_count -= 1;
        state.queues_by_user.entry(self.user).and_modify(|queue| queue.running_request_count -= 1);
        self.fair_queue.grant_permits(state);
    }
}

impl S3RequestFairQueue {
    /// Creates the queue of a bucket with the setting `concurrency`.
    pub(crate) fn new(concurrency: usize, client_connections_max: usize) -> Arc<Self> {
        Arc::new(Self {
            permits_max: concurrency.clamp(1, 1_024) * PERMITS_PER_CONCURRENCY,
            calls_max: client_connections_max * WAITING_CALLS_PER_CONNECTION,
            state: Mutex::default(),
        })
    }

    /// The number of requests that may be in flight, for all users together.
    pub(super) fn permits_max(&self) -> usize {
        self.permits_max
    }

    /// Counts the present task's call as one that waits for this bucket. Must come before each such
    /// wait. Fails with `Throttled` if the limit or its user's share is reached, and older calls
    /// have or need its connection's reserved slots. The client then asks again.
    ///
    /// `target` says what the call waits for. By that, a repeated call finds its place again.
    pub(super) fn admit_call(
        self: &Arc<Self>,
        op: Operation,
        key: &str,
        target: impl Hash,
    ) -> Result<(), S3Error> {
        let admit = |requester: &S3Requester| {
            if requester.waiting_call.get().is_some() {
                return Ok(());
            }
            let (user, connection_id) = (requester.user, requester.connection_id);
            let mut hasher = DefaultHasher::new();
            target.hash(&mut hasher);
            let (target, mut state) = (hasher.finish(), self.state.lock());
            state.expire_lines();
            let has_reserved_slot = state.line_of(connection_id).try_take_slot(target);
            let QueueState { call_count: all, queues_by_user, .. } = &mut *state;
            let queue = queues_by_user.entry(Some(user)).or_default();
            let has_room = *all < self.calls_max
                && is_user_within_table_fair_share(self.calls_max, *all, queue.call_count);
            if !has_room && !has_reserved_slot {
                state.line_of(connection_id).record_refusal(target);
                let why = "not sent: too many calls wait for the bucket (see `clients_max`)";
                return Err(S3Error::new(ErrorKind::Throttled, op, key, why));
            }
            queue.call_count += 1;
            *all += 1;
            drop(state);
            let fair_queue = Arc::clone(self);
            let call = WaitingCall { fair_queue, user, connection_id, target, has_reserved_slot };
            requester.waiting_call.get_or_init(|| Some(Arc::new(call)));
            Ok(())
        };
        CURRENT_S3_REQUESTER.try_with(admit).unwrap_or(Ok(()))
    }

    /// Waits for a permit to send one S3 request. Fails with `Throttled` if the request is for a
    /// client whose connection already has several waiting requests, and the queue or the user's
    /// share of it is full. A call with a reserved slot is never refused.
    pub(crate) async fn acquire_permit(
        self: &Arc<Self>,
        op: Operation,
        key: &str,
    ) -> Result<S3Permit, S3Error> {
        self.admit_call(op, key, key)?;
        let requester = CURRENT_S3_REQUESTER.try_with(|requester| {
            requester.release_user_concurrency_permit();
            (Some(requester.user), requester.connection_id, requester.call())
        });
        let (account, connection, call) = requester.unwrap_or_default();
        let why = "not sent: too many other requests wait for S3";
        let refusal = || S3Error::new(ErrorKind::Throttled, op, key, why);
        let (request, permit) = oneshot::channel();
        {
            let has_reserved_slot = call.as_ref().is_some_and(|call| call.has_reserved_slot);
            let mut state = self.state.lock();
            if !has_reserved_slot && !state.can_enqueue_request(account, connection) {
                drop(state);
                if let Some(call) = &call {
                    call.fair_queue.state.lock().line_of(connection).record_refusal(call.target);
                }
                return Err(refusal());
            }
            state.waiting_request_count += 1;
            let queue = state.queues_by_user.entry(account).or_default();
            queue.push(connection, request);
            if queue.waiting_request_count == 1 {
                state.round_robin_users.push_back(account);
            }
            self.grant_permits(state);
        }
        // A task that waits must not keep its call counted after that has ended.
        drop(call);
        permit.await.map_err(|_| refusal())
    }

    /// Gives the free permits to waiting requests.
    fn grant_permits(self: &Arc<Self>, mut state: MutexGuard<'_, QueueState>) {
        let QueueState {
            running_request_count: running,
            waiting_request_count: waiting,
            round_robin_users: order,
            queues_by_user,
            ..
        } = &mut *state;
        let mut chosen = Vec::new();
        while *running < self.permits_max {
            let may_run = |account: &UserIdOrNoneIfInternal| {
                is_user_within_table_fair_share(
                    self.permits_max,
                    *running,
                    queues_by_user[account].running_request_count,
                )
            };
            let next = order.iter().position(may_run).and_then(|at| order.remove(at));
            let Some(account) = next else { break };
            let queue = queues_by_user.entry(account).or_default();
            let Some(request) = queue.pop() else { continue };
            *waiting -= 1;
            if queue.waiting_request_count > 0 {
                order.push_back(account);
            }
            if !request.is_closed() {
                (*running, queue.running_request_count) =
                    (*running + 1, queue.running_request_count + 1);
                chosen.push((request, account));
            }
        }
        // The mutex must be unlocked before the permits are sent. The permit of a cancelled request
        // is dropped in this loop, and its `Drop` locks the mutex, which would deadlock.
        drop(state);
        for (request, user) in chosen {
            drop(request.send(S3Permit { fair_queue: Arc::clone(self), user }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use futures::future::BoxFuture;
    use tokio::sync::Semaphore;

    type Request = BoxFuture<'static, Result<S3Permit, S3Error>>;

    fn request(fair_queue: &Arc<S3RequestFairQueue>, requester: S3Requester) -> Request {
        let fair_queue = Arc::clone(fair_queue);
        let take = requester.run_as_requester(async move {
            fair_queue.acquire_permit(Operation::Head, "key").await
        });
        tokio::task::unconstrained(take).boxed()
    }

    /// Sends requests on one connection. Returns the permits that it got at once, and the requests
    /// that wait.
    fn send(
        fair_queue: &Arc<S3RequestFairQueue>,
        user: u32,
        connection: u64,
        n: usize,
    ) -> (Vec<S3Permit>, Vec<Request>) {
        let (mut running, mut waiting) = (Vec::new(), Vec::new());
        for _ in 0..n {
            let mut one = request(fair_queue, S3Requester::new(UserId(user), connection, None));
            match (&mut one).now_or_never() {
                Some(permit) => running.extend(permit.ok()),
                None => waiting.push(one),
            }
        }
        (running, waiting)
    }

    #[test]
    fn one_user_leaves_permits_and_places_in_the_queue_to_others() {
        let fair_queue = S3RequestFairQueue::new(64, 65_536);
        let (running, waiting) = send(&fair_queue, 1, 1, 2 * WAITING_REQUESTS_MAX);
        assert_eq!((running.len(), waiting.len()), (192, WAITING_REQUESTS_MAX / 4 * 3));
        let (others, waiting) = send(&fair_queue, 2, 2, 100);
        assert_eq!((others.len(), waiting.len()), (64, 36));
        assert_eq!(send(&fair_queue, 1, 3, 100).1.len(), RESERVED_QUEUE_SLOTS_PER_CONNECTION);
    }

    #[test]
    fn a_new_connection_waits_for_one_request_of_each_other() {
        let fair_queue = S3RequestFairQueue::new(64, 65_536);
        let (mut running, _first) = send(&fair_queue, 1, 1, 1_000);
        let (_, _second) = send(&fair_queue, 1, 2, 1_000);
        let mut new = send(&fair_queue, 1, 3, 1).1.remove(0);
        running.truncate(running.len() - 2);
        assert!((&mut new).now_or_never().is_none());
        running.pop();
        assert!(new.now_or_never().is_some_and(|permit| permit.is_ok()));
    }

    #[test]
    fn a_request_that_waits_releases_its_users_permit_and_loses_no_s3_permit_when_it_gives_up() {
        let (fair_queue, permits) =
            (S3RequestFairQueue::new(64, 65_536), Arc::new(Semaphore::new(1)));
        let (running, given_up) = send(&fair_queue, 1, 1, 1_000);
        let user_permit = Arc::clone(&permits).try_acquire_owned().ok();
        let mut late = request(&fair_queue, S3Requester::new(UserId(1), 1, user_permit));
        assert!((&mut late).now_or_never().is_none());
        assert_eq!(permits.available_permits(), 1);
        drop((late, given_up, running));
        assert_eq!(send(&fair_queue, 1, 1, 1_000).0.len(), 192);
    }
}
