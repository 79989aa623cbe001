//! The network, with delays, losses, duplicates, links that are cut in one or both directions, and
//! paused nodes. Messages may overtake each other. A request whose reply is lost has been executed.
//! A [`Link`] with little bandwidth has one queue for all connections, and drops nothing.

use super::rng::SimRng;
use super::world::{Process, World};
use crate::raft::dial::{Dialer, VoterLink};
use crate::raft::wire::{self, Message};
use bytes::Bytes;
use ebb_dataplane_protocol::{Header, ReplyStatus};
use ebb_rpc::{Frame, RpcError};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The round trips of TCP, TLS and the cluster's handshake.
const HANDSHAKE_ROUND_TRIPS: u64 = 4;

/// The link on which a voter sends to all other voters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    pub(super) bytes_per_ms: u64,
    pub(super) latency_ms: u64,
}

/// The bytes that went into the queue of a link.
#[derive(Debug)]
struct Queue {
    bytes: u64,
    empty_at: Instant,
}

/// Adds bytes to an end's queue. Returns when they will have left it.
fn enqueue(queues: &Mutex<BTreeMap<u64, Queue>>, end: u64, bytes: u64, per_ms: u64) -> Instant {
    let (mut queues, now) = (queues.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
    let queue = queues.entry(end).or_insert(Queue { bytes: 0, empty_at: now });
    queue.bytes += bytes;
    queue.empty_at = queue.empty_at.max(now) + Duration::from_micros(bytes * 1_000 / per_ms);
    queue.empty_at
}

/// The present state of the network. An end is a voter's id. Clients have larger numbers.
#[derive(Debug)]
pub(super) struct NetworkFaults {
    /// Cut links: from, to.
    pub(super) cut: BTreeSet<(u64, u64)>,
    pub(super) loss: f64,
    pub(super) duplicates: f64,
    /// The longest delay of a message.
    pub(super) delay_ms: u64,
    /// Paused nodes, with the ends of their pauses.
    pub(super) still: BTreeMap<u64, Instant>,
    /// The voters whose links have limits.
    pub(super) links: BTreeMap<u64, Link>,
    /// The voters that receive only so many bytes per ms.
    pub(super) narrow: BTreeMap<u64, u64>,
}

impl Default for NetworkFaults {
    fn default() -> Self {
        let (cut, still) = (BTreeSet::new(), BTreeMap::new());
        let (links, narrow) = (BTreeMap::new(), BTreeMap::new());
        Self { cut, loss: 0.0, duplicates: 0.0, delay_ms: 3, still, links, narrow }
    }
}

pub(super) struct Net {
    rng: SimRng,
    faults: Mutex<NetworkFaults>,
    sending: Mutex<BTreeMap<u64, Queue>>,
    receiving: Mutex<BTreeMap<u64, Queue>>,
}

impl Net {
    pub(super) fn new(rng: SimRng) -> Self {
        Self {
            rng,
            faults: Mutex::default(),
            sending: Mutex::default(),
            receiving: Mutex::default(),
        }
    }
    pub(super) fn faults(&self) -> MutexGuard<'_, NetworkFaults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The bytes that a voter has sent on a link with limits.
    pub(super) fn sent_by(&self, voter: u64) -> u64 {
        let queues = self.sending.lock().unwrap_or_else(PoisonError::into_inner);
        queues.get(&voter).map_or(0, |queue| queue.bytes)
    }

    /// Waits until the links have carried a message from one voter to another.
    async fn carry(&self, from: u64, to: u64, bytes: usize) {
        let link = self.faults().links.get(&from).copied();
        if let Some(link) = link {
            let sent = enqueue(&self.sending, from, bytes as u64, link.bytes_per_ms);
            tokio::time::sleep_until(sent + Duration::from_millis(link.latency_ms)).await;
        }
        let narrow = self.faults().narrow.get(&to).copied();
        if let Some(per_ms) = narrow {
            tokio::time::sleep_until(enqueue(&self.receiving, to, bytes as u64, per_ms)).await;
        }
    }

    async fn wake(&self, end: u64) {
        loop {
            let until = self.faults().still.get(&end).copied().filter(|at| *at > Instant::now());
            let Some(until) = until else { return };
            tokio::time::sleep_until(until).await;
        }
    }

    /// Sends a message in one direction. Never returns if the message is lost.
    async fn hop(&self, world: &World, from: u64, to: u64) {
        self.wake(from).await;
        let (lost, ms) = {
            let w = self.faults();
            // Some messages take much longer than others.
            let most = if self.rng.chance(0.05) { w.delay_ms * 8 } else { w.delay_ms };
            (w.cut.contains(&(from, to)) || self.rng.chance(w.loss), self.rng.below(most + 1))
        };
        tokio::time::sleep(Duration::from_millis(ms)).await;
        if lost || self.faults().cut.contains(&(from, to)) {
            world.count("lost messages");
            std::future::pending::<()>().await;
        }
        self.wake(to).await;
    }

    /// A request and its reply. The request runs on a task of its own, and may run twice. `None`:
    /// the other end is down.
    pub(super) async fn exchange<T, F>(
        &self,
        world: &Arc<World>,
        from: u64,
        to: u64,
        there: &Arc<Process>,
        does: impl Fn() -> F,
    ) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        self.hop(world, from, to).await;
        let odds = self.faults().duplicates;
        if self.rng.chance(odds) {
            world.count("duplicates");
            let (late, ms) = (does(), self.rng.below(400));
            let process = Arc::clone(there);
            self.rng.spawn(async move {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                if process.power.is_on() {
                    late.await;
                }
            });
        }
        if !there.power.is_on() {
            return None;
        }
        let (answer, answered) = oneshot::channel();
        let (work, process) = (does(), Arc::clone(there));
        self.rng.spawn(async move {
            let done = work.await;
            // A node without power sends no reply.
            if process.power.is_on() {
                drop(answer.send(done));
            }
        });
        let done = answered.await.ok()?;
        self.hop(world, to, from).await;
        Some(done)
    }
}

/// The connections of one process of a voter to others.
pub(super) struct SimDial {
    pub(super) world: Weak<World>,
    pub(super) id: u64,
    pub(super) power: Arc<crate::sim_disk::Power>,
}

struct SimLine {
    world: Weak<World>,
    from: u64,
    power: Arc<crate::sim_disk::Power>,
    address: String,
    there: Arc<Process>,
}

fn no_way(address: &str) -> RpcError {
    let source = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
    RpcError::Connect { address: address.to_owned(), source }
}

impl Dialer for SimDial {
    fn connect<'a>(
        &'a self,
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Arc<dyn VoterLink>, RpcError>> {
        async move {
            let world = self.world.upgrade().ok_or_else(|| no_way(address))?;
            let there = world.process_at(address);
            let to = there.as_ref().map_or(0, |l| l.id);
            let way = async {
                for _ in 0..HANDSHAKE_ROUND_TRIPS {
                    world.net.carry(self.id, to, 500).await;
                    world.net.carry(to, self.id, 500).await;
                }
                world.net.hop(&world, self.id, to).await;
            };
            let ms = timeout.as_millis() as u64;
            let late = |_| RpcError::Timeout { address: address.to_owned(), ms };
            tokio::time::timeout(timeout, way).await.map_err(late)?;
            let there = there.filter(|l| l.power.is_on()).ok_or_else(|| no_way(address))?;
            let (world, power) = (self.world.clone(), Arc::clone(&self.power));
            let address = address.to_owned();
            Ok(Arc::new(SimLine { world, from: self.id, power, address, there })
                as Arc<dyn VoterLink>)
        }
        .boxed()
    }
}

impl VoterLink for SimLine {
    fn call(
        &self,
        header: Header,
        body: Bytes,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Frame, RpcError>> {
        async move {
            let closed = || RpcError::Closed { address: self.address.clone() };
            if self.is_closed() {
                return Err(closed());
            }
            let world = self.world.upgrade().ok_or_else(closed)?;
            let last_piece = match wire::decode(&body) {
                Ok((Message::Snapshot { meta, offset, total, .. }, _)) => {
                    if offset == 0 {
                        let (from, to) = (self.from, self.there.id);
                        world.trace(|| format!("voter {from} sends {to} {total} bytes: {meta}"));
                        world.count("snapshots begun");
                    }
                    offset + payload.len() as u64 == total
                }
                Ok((Message::Piece(_), _)) => {
                    world.count("pieces of appends");
                    false
                }
                _ => false,
            };
            if last_piece {
                world.count("last pieces of snapshots");
            }
            let bytes = body.len() + payload.len();
            let frame = Arc::new(Frame::new(header, body, payload));
            if last_piece && !world.faults_ended.load(Ordering::SeqCst) && world.rng.chance(0.2) {
                self.there.power.cut_after(world.rng.between(1, 12));
            }
            let answer = || {
                let (process, frame) = (Arc::clone(&self.there), Arc::clone(&frame));
                async move { process.voter.answer_raft_message(&frame).await }
            };
            let (from, to) = (self.from, self.there.id);
            let exchange = async {
                world.net.carry(from, to, bytes).await;
                let reply = world.net.exchange(&world, from, to, &self.there, answer).await?;
                world.net.carry(to, from, reply.body.len()).await;
                Some(reply)
            };
            let ms = timeout.as_millis() as u64;
            let late = |_| RpcError::Timeout { address: self.address.clone(), ms };
            let reply = tokio::time::timeout(timeout, exchange).await.map_err(late)?;
            let reply = reply.filter(|_| self.power.is_on()).ok_or_else(closed)?;
            world.count("messages");
            if last_piece && reply.header.status == ReplyStatus::Ok {
                world.count("snapshots received");
            }
            match reply.header.status {
                ReplyStatus::Ok => Ok(reply),
                status => Err(RpcError::Status {
                    status,
                    retry_after_ms: reply.header.retry_after_ms,
                    message: String::from_utf8_lossy(&reply.body).into_owned(),
                }),
            }
        }
        .boxed()
    }
    fn is_closed(&self) -> bool {
        !self.there.power.is_on() || !self.power.is_on()
    }
}
