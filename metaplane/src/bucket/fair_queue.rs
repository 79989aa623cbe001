//! The fair queue of the leader's HEAD and LIST requests (PROTOCOL R150).
//!
//! A request to S3 needs a [`S3Permit`]. Free permits go round-robin to the users that wait, and
//! within a user to its connections. So a new request waits for one request of each other user, not
//! for their whole queues. Callers with the cluster key count as one user, and the leader's own
//! loops as another.
//!
//! A task knows its [`Client`] from [`Client::serve`], or from [`spawn`].

use ebb_bucket::{ErrorKind, Operation, S3Error};
use ebb_dataplane_protocol::UserId;
use ebb_dataplane_protocol::share::has_capacity;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::task::JoinHandle;

/// Most requests of clients that wait for a permit.
const WAITING_MAX: usize = 32_768;
/// A connection may always have this many waiting requests, even if the queue is full.
const WAITING_PER_CONNECTION_MIN: usize = 4;

tokio::task_local! {
    static CLIENT: Client;
}

/// The sender of a request to the leader.
pub(crate) struct Client {
    user: UserId,
    connection: u64,
    /// The request's share of its user's concurrency limit. It is released at the first request to
    /// S3.
    user_permit: Mutex<Option<OwnedSemaphorePermit>>,
}

impl Client {
    pub(crate) fn new(
        user: UserId,
        connection: u64,
        user_permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self { user, connection, user_permit: Mutex::new(user_permit) }
    }

    /// Runs `work`, whose requests to S3 count for this client.
    pub(crate) fn serve<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CLIENT.scope(self, work)
    }

    fn release(&self) {
        self.user_permit.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
}

/// Spawns a task whose requests to S3 count for the present task's client.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    match CLIENT.try_with(|client| Client::new(client.user, client.connection, None)) {
        Ok(client) => tokio::spawn(client.serve(work)),
        Err(_) => tokio::spawn(work),
    }
}

/// A user. `None` stands for the leader's own loops.
type Account = Option<UserId>;

/// The requests of one user.
#[derive(Default)]
struct UserQueue {
    running: usize,
    waiting: usize,
    /// The connections with waiting requests. The first gets the next permit.
    order: VecDeque<u64>,
    requests: HashMap<u64, VecDeque<oneshot::Sender<S3Permit>>>,
}

impl UserQueue {
    fn push(&mut self, connection: u64, request: oneshot::Sender<S3Permit>) {
        let requests = self.requests.entry(connection).or_default();
        if requests.is_empty() {
            self.order.push_back(connection);
        }
        requests.push_back(request);
        self.waiting += 1;
    }

    fn pop(&mut self) -> Option<oneshot::Sender<S3Permit>> {
        let connection = self.order.pop_front()?;
        let mut requests = self.requests.remove(&connection)?;
        let request = requests.pop_front();
        if !requests.is_empty() {
            self.requests.insert(connection, requests);
            self.order.push_back(connection);
        }
        self.waiting -= 1;
        request
    }
}

#[derive(Default)]
struct QueueState {
    running: usize,
    waiting: usize,
    /// The users with waiting requests. The first one that is below its share gets the next permit.
    order: VecDeque<Account>,
    /// At most one entry for each user of the user table.
    queues: HashMap<Account, UserQueue>,
}

impl QueueState {
    fn may_wait(&self, account: Account, connection: u64) -> bool {
        let queue = self.queues.get(&account);
        let own = queue.and_then(|queue| queue.requests.get(&connection)).map_or(0, VecDeque::len);
        account.is_none()
            || own < WAITING_PER_CONNECTION_MIN
            || self.waiting < WAITING_MAX
                && has_capacity(WAITING_MAX, self.waiting, queue.map_or(0, |queue| queue.waiting))
    }
}

/// The fair queue of a process. All its metadata shards share it, as they share the S3 client.
pub(crate) struct FairQueue {
    size: usize,
    state: Mutex<QueueState>,
}

/// The right to have one request in flight at S3.
pub(crate) struct S3Permit {
    fair_queue: Arc<FairQueue>,
    account: Account,
}

impl Drop for S3Permit {
    fn drop(&mut self) {
        let mut state = self.fair_queue.state();
        state.running -= 1;
        state.queues.entry(self.account).and_modify(|queue| queue.running -= 1);
        self.fair_queue.grant_permits(state);
    }
}

impl FairQueue {
    /// `concurrency` is the S3 client's limit. A quarter of it stays free for uploads and deletes.
    pub(crate) fn new(concurrency: usize) -> Arc<Self> {
        Arc::new(Self { size: (concurrency / 4 * 3).max(2), state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a permit. A client's request fails if too many requests wait.
    pub(crate) async fn take(
        self: &Arc<Self>,
        op: Operation,
        key: &str,
    ) -> Result<S3Permit, S3Error> {
        let client = CLIENT.try_with(|client| {
            client.release();
            (Some(client.user), client.connection)
        });
        let (account, connection) = client.unwrap_or_default();
        let why = "not sent: too many other requests wait for S3";
        let refusal = || S3Error::new(ErrorKind::Throttled, op, key, why);
        let (request, permit) = oneshot::channel();
        {
            let mut state = self.state();
            if !state.may_wait(account, connection) {
                return Err(refusal());
            }
            state.waiting += 1;
            let queue = state.queues.entry(account).or_default();
            queue.push(connection, request);
            if queue.waiting == 1 {
                state.order.push_back(account);
            }
            self.grant_permits(state);
        }
        permit.await.map_err(|_| refusal())
    }

    /// Gives the free permits to waiting requests.
    fn grant_permits(self: &Arc<Self>, mut state: MutexGuard<'_, QueueState>) {
        let QueueState { running, waiting, order, queues } = &mut *state;
        let mut chosen = Vec::new();
        while *running < self.size {
            let may_run =
                |account: &Account| has_capacity(self.size, *running, queues[account].running);
            let next = order.iter().position(may_run).and_then(|at| order.remove(at));
            let Some(account) = next else { break };
            let queue = queues.entry(account).or_default();
            let Some(request) = queue.pop() else { continue };
            *waiting -= 1;
            if queue.waiting > 0 {
                order.push_back(account);
            }
            if !request.is_closed() {
                (*running, queue.running) = (*running + 1, queue.running + 1);
                chosen.push((request, account));
            }
        }
        // Unlocks first: if a request has just been cancelled, its permit is dropped below, which
        // takes the lock.
        drop(state);
        for (request, account) in chosen {
            drop(request.send(S3Permit { fair_queue: Arc::clone(self), account }));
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

    fn request(fair_queue: &Arc<FairQueue>, client: Client) -> Request {
        let fair_queue = Arc::clone(fair_queue);
        let take = client.serve(async move { fair_queue.take(Operation::Head, "key").await });
        tokio::task::unconstrained(take).boxed()
    }

    /// Sends requests on one connection. Returns the permits that it got at once, and the requests
    /// that wait.
    fn send(
        fair_queue: &Arc<FairQueue>,
        user: u32,
        connection: u64,
        n: usize,
    ) -> (Vec<S3Permit>, Vec<Request>) {
        let (mut running, mut waiting) = (Vec::new(), Vec::new());
        for _ in 0..n {
            let mut one = request(fair_queue, Client::new(UserId(user), connection, None));
            match (&mut one).now_or_never() {
                Some(permit) => running.extend(permit.ok()),
                None => waiting.push(one),
            }
        }
        (running, waiting)
    }

    #[test]
    fn one_user_leaves_permits_and_places_in_the_queue_to_others() {
        let fair_queue = FairQueue::new(64);
        let (running, waiting) = send(&fair_queue, 1, 1, 2 * WAITING_MAX);
        assert_eq!((running.len(), waiting.len()), (36, WAITING_MAX / 4 * 3));
        let (others, waiting) = send(&fair_queue, 2, 2, 100);
        assert_eq!((others.len(), waiting.len()), (12, 88));
        assert_eq!(send(&fair_queue, 1, 3, 100).1.len(), WAITING_PER_CONNECTION_MIN);
    }

    #[test]
    fn a_new_connection_waits_for_one_request_of_each_other() {
        let fair_queue = FairQueue::new(64);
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
        let (fair_queue, permits) = (FairQueue::new(64), Arc::new(Semaphore::new(1)));
        let (running, given_up) = send(&fair_queue, 1, 1, 1_000);
        let user_permit = Arc::clone(&permits).try_acquire_owned().ok();
        let mut late = request(&fair_queue, Client::new(UserId(1), 1, user_permit));
        assert!((&mut late).now_or_never().is_none());
        assert_eq!(permits.available_permits(), 1);
        drop((late, given_up, running));
        assert_eq!(send(&fair_queue, 1, 1, 1_000).0.len(), 36);
    }
}
