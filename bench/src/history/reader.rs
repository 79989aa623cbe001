//! Sends reads to one voter, whether it leads or not, and whether it replies or not.
//!
//! The aim is to catch an old leader that was paused, and replies before it learns of the new
//! leader. When it continues, it reads the requests of each socket in order, and soon learns of the
//! new leader from another socket. So only the first request of a socket is a good test. Therefore
//! a reader has several connections, and switches to the next one when the current one stalls.

use super::hedging::{query, result_of};
use super::record::{ClientName, Recorder};
use super::rng::Rng;
use super::{CallResult, Plan};
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::{ReplyStatus, SessionId};
use ebb_history::history::Operation;
use ebb_metaplane_protocol::shards::{ShardIdentity, shard_of_request};
use ebb_metaplane_protocol::{FsError, Request, Response};
use ebb_rpc::{CallerIdentity, Connection, RpcError};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;

pub(super) const KIND: &str = "at one voter";
/// Time between two reads.
const EVERY: Duration = Duration::from_millis(25);
const CONNECTIONS: usize = 10;
/// If a connection hasn't replied for this long, the next one is used.
const STALL_AFTER: Duration = Duration::from_millis(250);
/// Number of random reads to choose from, to find one for the reader's metadata shard.
const TRIES: u32 = 20;
/// Limit of reads without a reply.
const UNANSWERED_MAX: usize = 400;
/// Timeout of a read.
const TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A reply after more than this time counts as late: the voter was paused, or had no majority.
const LATE_AFTER: Duration = Duration::from_millis(500);

/// A connection's unanswered reads: the time of each call, and its number.
type Unanswered = Arc<Mutex<BTreeSet<(u64, u64)>>>;

fn request(read: Operation) -> Request {
    Request::Query { session: SessionId(0), query: query(read) }
}

#[derive(Default)]
struct Lane {
    connection: Option<Connection>,
    unanswered: Unanswered,
}

fn lock(unanswered: &Unanswered) -> MutexGuard<'_, BTreeSet<(u64, u64)>> {
    unanswered.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Lane {
    /// Whether the connection replies, as far as is known.
    fn answers(&self, now: u64) -> bool {
        let oldest = lock(&self.unanswered).first().map_or(now, |(called, _)| *called);
        now - oldest < STALL_AFTER.as_nanos() as u64
    }

    async fn connect(&mut self, address: &str, identity: &CallerIdentity) -> Option<Connection> {
        if let Some(c) = self.connection.as_ref().filter(|c| !c.is_closed()) {
            return Some(c.clone());
        }
        let c = Connection::connect(address, identity, CONNECT_TIMEOUT).await.ok()?;
        Some(self.connection.insert(c).clone())
    }
}

pub(super) struct Reader {
    address: String,
    label: String,
    identity: CallerIdentity,
    /// The metadata shard to read from, and the number of shards.
    shard: ShardIdentity,
    rng: Rng,
}

impl Reader {
    pub(super) fn new(address: &str, n: u32, plan: &Plan, shard_count: u8, rng: Rng) -> Self {
        let label = format!("reader {n} at {address}");
        let shard = ShardIdentity { index: (n % u32::from(shard_count)) as u8, shard_count };
        let identity = CallerIdentity::new(plan.key.clone(), CallerRole::Client);
        let identity = CallerIdentity { connection_index: u32::from(shard.index), ..identity };
        Self { address: address.to_owned(), label, identity, shard, rng }
    }

    /// The next read, of an inode whose number belongs to the reader's metadata shard. An inode
    /// that has moved to another shard isn't read there.
    fn read(&mut self, recorder: &Recorder, names: u16) -> Option<(usize, Operation)> {
        let mut reads = (0..TRIES).map(|_| self.rng.read(recorder, names));
        reads.find(|(_, read)| {
            shard_of_request(&request(*read), self.shard.shard_count) == self.shard.index
        })
    }

    /// Reads until the time is over, then waits for the replies.
    pub(super) async fn work(mut self, recorder: Arc<Recorder>, names: u16) {
        let mut lanes: Vec<Lane> = (0..CONNECTIONS).map(|_| Lane::default()).collect();
        let mut reads = JoinSet::new();
        let mut asked = 0;
        while !recorder.is_over() {
            tokio::time::sleep(EVERY).await;
            while reads.try_join_next().is_some() {}
            // Connect all of them while the voter replies: a paused voter accepts no connections.
            let now = recorder.now();
            if lanes[0].answers(now) {
                for lane in &mut lanes {
                    lane.connect(&self.address, &self.identity).await;
                }
            }
            let at = lanes.iter().position(|l| l.answers(now)).unwrap_or(CONNECTIONS - 1);
            let lane = &lanes[at];
            let Some(connection) = lane.connection.clone().filter(|c| !c.is_closed()) else {
                continue;
            };
            if reads.len() >= UNANSWERED_MAX {
                continue;
            }
            let Some((tree, operation)) = self.read(&recorder, names) else { continue };
            asked += 1;
            let read = Read {
                recorder: Arc::clone(&recorder),
                label: self.label.clone(),
                number: asked,
                unanswered: Arc::clone(&lane.unanswered),
            };
            reads.spawn(read.ask(connection, tree, operation));
        }
        let all = async { while reads.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(TIMEOUT, all).await;
    }
}

/// A read in flight.
struct Read {
    recorder: Arc<Recorder>,
    label: String,
    number: u64,
    unanswered: Unanswered,
}

impl Read {
    async fn ask(self, connection: Connection, tree: usize, operation: Operation) {
        let recorder = &self.recorder;
        let called = recorder.now();
        lock(&self.unanswered).insert((called, self.number));
        let request = request(operation);
        let reply = connection.call_metadata_server(&request, TIMEOUT).await;
        lock(&self.unanswered).remove(&(called, self.number));
        let is_late = recorder.now() - called >= LATE_AFTER.as_nanos() as u64;
        match reply {
            Ok(Response::Query(Err(FsError::Again { .. } | FsError::Elsewhere { .. }))) => {}
            Ok(Response::Query(reply)) => {
                let result = result_of(reply);
                if matches!(result, CallResult::Answer(_)) {
                    let at = connection.address().to_owned();
                    recorder.count(|c| {
                        *c.read_at.entry(at).or_default() += 1;
                        c.answered_late += u64::from(is_late);
                    });
                }
                recorder.record(
                    ClientName { kind: KIND, label: &self.label },
                    tree,
                    called,
                    operation,
                    result,
                );
            }
            Err(RpcError::Status { status: ReplyStatus::NotLeader, .. }) => recorder.count(|c| {
                c.refused += 1;
                c.refused_late += u64::from(is_late);
            }),
            // A read without a reply proves nothing, so it isn't recorded.
            Ok(_) | Err(_) => {}
        }
    }
}
