//! The fair queue of the leader's HEAD and LIST requests (PROTOCOL R150).
//!
//! A request to S3 needs a *turn*. Free turns go round the users that wait, and within a user round
//! its connections. So a new request waits for one request of each other user, not for their whole
//! queues. Callers with the cluster key count as one user, and the leader's own loops as another.
//!
//! A task knows its [`Client`] from [`Client::serve`], or from [`spawn`].

use ebb_bucket::{ErrorKind, Operation, S3Error};
use ebb_dataplane_protocol::UserId;
use ebb_dataplane_protocol::share::has_room;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::task::JoinHandle;

/// Most requests of clients that wait for a turn.
const WAITING_MAX: usize = 32_768;
/// A connection may always have so many waiting requests.
const WAITING_PER_CONNECTION_MIN: usize = 4;

tokio::task_local! {
    static CLIENT: Client;
}

/// The sender of a request to the leader.
pub(crate) struct Client {
    user: UserId,
    connection: u64,
    /// Released at the first request to S3.
    held: Mutex<Option<OwnedSemaphorePermit>>,
}

impl Client {
    pub(crate) fn new(user: UserId, connection: u64, held: Option<OwnedSemaphorePermit>) -> Self {
        Self { user, connection, held: Mutex::new(held) }
    }

    /// Runs `work`, whose requests to S3 count for this client.
    pub(crate) fn serve<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CLIENT.scope(self, work)
    }

    fn release(&self) {
        self.held.lock().unwrap_or_else(PoisonError::into_inner).take();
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
struct Line {
    running: usize,
    waiting: usize,
    /// The connections with waiting requests. The first gets the next turn.
    order: VecDeque<u64>,
    requests: HashMap<u64, VecDeque<oneshot::Sender<Turn>>>,
}

impl Line {
    fn push(&mut self, connection: u64, request: oneshot::Sender<Turn>) {
        let requests = self.requests.entry(connection).or_default();
        if requests.is_empty() {
            self.order.push_back(connection);
        }
        requests.push_back(request);
        self.waiting += 1;
    }

    fn pop(&mut self) -> Option<oneshot::Sender<Turn>> {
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
struct State {
    running: usize,
    waiting: usize,
    /// The users with waiting requests. The first that has room gets the next turn.
    order: VecDeque<Account>,
    /// At most one entry for each user of the roster.
    lines: HashMap<Account, Line>,
}

impl State {
    fn may_wait(&self, account: Account, connection: u64) -> bool {
        let line = self.lines.get(&account);
        let own = line.and_then(|line| line.requests.get(&connection)).map_or(0, VecDeque::len);
        account.is_none()
            || own < WAITING_PER_CONNECTION_MIN
            || self.waiting < WAITING_MAX
                && has_room(WAITING_MAX, self.waiting, line.map_or(0, |line| line.waiting))
    }
}

/// The turns of a process. All its metadata shards share them, as they share the S3 client.
pub(crate) struct Turns {
    size: usize,
    state: Mutex<State>,
}

/// The right to have one request at S3.
pub(crate) struct Turn {
    turns: Arc<Turns>,
    account: Account,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.turns.state();
        state.running -= 1;
        state.lines.entry(self.account).and_modify(|line| line.running -= 1);
        self.turns.hand_out(state);
    }
}

impl Turns {
    /// `concurrency` is the S3 client's limit. A quarter of it stays free for stores and deletes.
    pub(crate) fn new(concurrency: usize) -> Arc<Self> {
        Arc::new(Self { size: (concurrency / 4 * 3).max(2), state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a turn. A client's request fails if too many wait.
    pub(crate) async fn take(self: &Arc<Self>, op: Operation, key: &str) -> Result<Turn, S3Error> {
        let client = CLIENT.try_with(|client| {
            client.release();
            (Some(client.user), client.connection)
        });
        let (account, connection) = client.unwrap_or_default();
        let why = "not sent: too many other requests wait for S3";
        let refusal = || S3Error::new(ErrorKind::Throttled, op, key, why);
        let (request, turn) = oneshot::channel();
        {
            let mut state = self.state();
            if !state.may_wait(account, connection) {
                return Err(refusal());
            }
            state.waiting += 1;
            let line = state.lines.entry(account).or_default();
            line.push(connection, request);
            if line.waiting == 1 {
                state.order.push_back(account);
            }
            self.hand_out(state);
        }
        turn.await.map_err(|_| refusal())
    }

    /// Gives the free turns to waiting requests.
    fn hand_out(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let State { running, waiting, order, lines } = &mut *state;
        let mut chosen = Vec::new();
        while *running < self.size {
            let may_run = |account: &Account| has_room(self.size, *running, lines[account].running);
            let next = order.iter().position(may_run).and_then(|at| order.remove(at));
            let Some(account) = next else { break };
            let line = lines.entry(account).or_default();
            let Some(request) = line.pop() else { continue };
            *waiting -= 1;
            if line.waiting > 0 {
                order.push_back(account);
            }
            if !request.is_closed() {
                (*running, line.running) = (*running + 1, line.running + 1);
                chosen.push((request, account));
            }
        }
        // A turn is dropped here if its request has just given up, and that takes the lock.
        drop(state);
        for (request, account) in chosen {
            drop(request.send(Turn { turns: Arc::clone(self), account }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use futures::future::BoxFuture;
    use tokio::sync::Semaphore;

    type Request = BoxFuture<'static, Result<Turn, S3Error>>;

    fn request(turns: &Arc<Turns>, client: Client) -> Request {
        let turns = Arc::clone(turns);
        let take = client.serve(async move { turns.take(Operation::Head, "key").await });
        tokio::task::unconstrained(take).boxed()
    }

    /// Sends requests on one connection. Returns the turns that it got at once, and the requests
    /// that wait.
    fn send(turns: &Arc<Turns>, user: u32, connection: u64, n: usize) -> (Vec<Turn>, Vec<Request>) {
        let (mut running, mut waiting) = (Vec::new(), Vec::new());
        for _ in 0..n {
            let mut one = request(turns, Client::new(UserId(user), connection, None));
            match (&mut one).now_or_never() {
                Some(turn) => running.extend(turn.ok()),
                None => waiting.push(one),
            }
        }
        (running, waiting)
    }

    #[test]
    fn one_user_leaves_turns_and_places_in_the_queue_to_others() {
        let turns = Turns::new(64);
        let (running, waiting) = send(&turns, 1, 1, 2 * WAITING_MAX);
        assert_eq!((running.len(), waiting.len()), (36, WAITING_MAX / 4 * 3));
        let (others, waiting) = send(&turns, 2, 2, 100);
        assert_eq!((others.len(), waiting.len()), (12, 88));
        assert_eq!(send(&turns, 1, 3, 100).1.len(), WAITING_PER_CONNECTION_MIN);
    }

    #[test]
    fn a_new_connection_waits_for_one_request_of_each_other() {
        let turns = Turns::new(64);
        let (mut running, _first) = send(&turns, 1, 1, 1_000);
        let (_, _second) = send(&turns, 1, 2, 1_000);
        let mut new = send(&turns, 1, 3, 1).1.remove(0);
        running.truncate(running.len() - 2);
        assert!((&mut new).now_or_never().is_none());
        running.pop();
        assert!(new.now_or_never().is_some_and(|turn| turn.is_ok()));
    }

    #[test]
    fn a_request_that_waits_holds_no_permit_and_loses_no_turn_when_it_gives_up() {
        let (turns, permits) = (Turns::new(64), Arc::new(Semaphore::new(1)));
        let (running, given_up) = send(&turns, 1, 1, 1_000);
        let held = Arc::clone(&permits).try_acquire_owned().ok();
        let mut late = request(&turns, Client::new(UserId(1), 1, held));
        assert!((&mut late).now_or_never().is_none());
        assert_eq!(permits.available_permits(), 1);
        drop((late, given_up, running));
        assert_eq!(send(&turns, 1, 1, 1_000).0.len(), 36);
    }
}
