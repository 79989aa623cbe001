//! A client that speaks the protocol itself, and hedges its requests: after a short time it sends
//! the same request, with the same sequence number, to the next voter, while the first voter may
//! still work on it. Every second client is *eager*: it sends the request to all voters at once,
//! again and again, so it reaches a new leader at once. Some requests are given up without an
//! answer.

use super::record::{ClientName, Recorder};
use super::rng::Rng;
use super::{CallResult, Plan, worker};
use crate::BenchError;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::{HandleId, InodeId, ReplyStatus, Sequence, SessionId, WrongReply};
use ebb_history::client::{attr_answer, listed, opened, refused};
use ebb_history::history::{Answer, Name, Operation};
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::query::DIR_PAGE_ENTRIES_MAX;
use ebb_metaplane_protocol::shards::{shard_of_request, shard_redirect_in_response};
use ebb_metaplane_protocol::{
    FsError, FsResult, Op, OpReply, Query, QueryReply, Request, Response, SessionCall,
};
use ebb_rpc::{CallerIdentity, Connection, MetaClient, RpcError};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const KIND: &str = "by hedging clients";
/// Without a reply for this long, the request goes to another voter.
const HEDGE_AFTER: Duration = Duration::from_millis(250);
/// Pause before the next try.
const PAUSE: Duration = Duration::from_millis(10);
/// Timeout of three operations in four.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of the others, so that some operations are given up.
const SHORT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Number of open files after which all are released.
const RELEASE_AT: usize = 16;

pub(super) struct Client {
    label: String,
    rng: Rng,
    voters: Vec<String>,
    identity: CallerIdentity,
    /// For each metadata shard, the connections to all voters.
    connections: Vec<Vec<Option<Connection>>>,
    /// The voter that gets the next request. An eager client asks all.
    at: usize,
    is_eager: bool,
    session: SessionId,
    sequence: u64,
    handles: Vec<HandleId>,
    renewing: tokio::task::JoinHandle<()>,
}

fn bytes(name: Name) -> Vec<u8> {
    name.to_string().into_bytes()
}

/// The request for an operation.
fn request(operation: Operation) -> Result<Op, Query> {
    Ok(match operation {
        Operation::Create { parent, name, exclusive } => Op::Create {
            parent: InodeId(parent),
            name: bytes(name),
            mode: 0o644,
            uid: 0,
            gid: 0,
            exclusive,
            open: OpenMode::default(),
        },
        Operation::Mkdir { parent, name } => {
            let (parent, name) = (InodeId(parent), bytes(name));
            Op::Mkdir { parent, name, mode: 0o755, uid: 0, gid: 0 }
        }
        Operation::Unlink { parent, name } => {
            Op::Unlink { parent: InodeId(parent), name: bytes(name), caller_uid: None }
        }
        Operation::Rmdir { parent, name } => {
            Op::Rmdir { parent: InodeId(parent), name: bytes(name), caller_uid: None }
        }
        Operation::Rename { parent, name, new_parent, new_name, flags } => {
            let (parent, new_parent) = (InodeId(parent), InodeId(new_parent));
            let (name, new_name) = (bytes(name), bytes(new_name));
            Op::Rename { parent, name, new_parent, new_name, flags, caller_uid: None }
        }
        Operation::Truncate { inode, size } => {
            let set = SetAttr { size: Some(size), ..SetAttr::default() };
            Op::SetAttr { inode: InodeId(inode), set }
        }
        read => return Err(query(read)),
    })
}

/// The request for a read.
pub(super) fn query(operation: Operation) -> Query {
    match operation {
        Operation::Lookup { parent, name } => {
            Query::Lookup { parent: InodeId(parent), name: bytes(name), prefetch: 0 }
        }
        Operation::List { inode } => {
            let (inode, after) = (InodeId(inode), Vec::new());
            Query::ReadDir { inode, after, limit: DIR_PAGE_ENTRIES_MAX }
        }
        Operation::Stat { inode } => Query::GetAttr(InodeId(inode)),
        _ => Query::StatFs,
    }
}

fn unclear(error: WrongReply) -> CallResult {
    CallResult::Unclear(error.to_string())
}

/// The result of a read.
pub(super) fn result_of(reply: FsResult<QueryReply>) -> CallResult {
    match reply {
        Ok(QueryReply::Attr(attr)) => CallResult::Answer(attr_answer(&attr)),
        Ok(QueryReply::Page { entries, end }) => CallResult::Answer(listed(&entries, end)),
        Ok(other) => unclear(WrongReply::new("attributes or a page", &other)),
        Err(e) => refused(&e),
    }
}

impl Client {
    pub(super) async fn connect(
        plan: &Plan,
        n: u32,
        shards: u8,
        rng: Rng,
    ) -> Result<Self, BenchError> {
        let identity = CallerIdentity::new(plan.key.clone(), CallerRole::Client);
        let meta = MetaClient::new(plan.addresses.clone(), identity.clone());
        let mut client = [0u8; 16];
        getrandom::fill(&mut client).map_err(worker)?;
        let label = format!("ebb bench history, hedging client {n}");
        let call = SessionCall::Open { client: u128::from_le_bytes(client), label };
        let opened = meta.call(&Request::Session(call), super::TIMEOUT).await.map_err(worker)?;
        let (session, ttl_ms, ..) = opened.into_session()?.map_err(worker)?.into_opened()?;
        let every = Duration::from_millis(ttl_ms / 4);
        let renewing = tokio::spawn(async move {
            loop {
                tokio::time::sleep(every).await;
                let _ = meta.call(&Request::Session(SessionCall::renewal(session)), every).await;
            }
        });
        Ok(Self {
            label: format!("hedging {n}"),
            rng,
            connections: (0..shards).map(|_| plan.voters.iter().map(|_| None).collect()).collect(),
            voters: plan.voters.clone(),
            identity,
            at: 0,
            is_eager: n % 2 == 1,
            session,
            sequence: 0,
            handles: Vec::new(),
            renewing,
        })
    }

    /// Works until the time is over.
    pub(super) async fn work(mut self, recorder: Arc<Recorder>, names: u16) {
        while !recorder.is_over() {
            let (tree, operation) = self.rng.operation(&recorder, names, false);
            let called = recorder.now();
            let result = self.execute(&recorder, operation).await;
            recorder.record(
                ClientName { kind: KIND, label: &self.label },
                tree,
                called,
                operation,
                result,
            );
            if self.handles.len() >= RELEASE_AT {
                let op = Op::Release { handles: std::mem::take(&mut self.handles) };
                let _ = self.mutate(&recorder, op, TIMEOUT).await;
            }
        }
        self.renewing.abort();
        let _ = self
            .call(&recorder, &Request::Session(SessionCall::Close(self.session)), TIMEOUT)
            .await;
    }

    async fn execute(&mut self, recorder: &Recorder, operation: Operation) -> CallResult {
        let timeout = if self.rng.once_in(4) { SHORT_TIMEOUT } else { TIMEOUT };
        let op = match request(operation) {
            Ok(op) => op,
            Err(query) => {
                let request = Request::Query { session: self.session, query };
                return match self.call(recorder, &request, timeout).await {
                    Ok(response) => response.into_query().map_or_else(unclear, result_of),
                    Err(why) => CallResult::Unclear(why),
                };
            }
        };
        match self.mutate(recorder, op, timeout).await {
            Ok(Ok(OpReply::Done)) => CallResult::Answer(Answer::Done),
            Ok(Ok(OpReply::Attr(attr))) => CallResult::Answer(attr_answer(&attr)),
            Ok(Ok(OpReply::Opened(file))) => {
                self.handles.push(file.handle);
                CallResult::Answer(opened(&file.attr, file.is_newly_created))
            }
            Ok(Ok(other)) => unclear(WrongReply::new("Done, Attr or Opened", &other)),
            Ok(Err(e)) => refused(&e),
            Err(why) => CallResult::Unclear(why),
        }
    }

    /// Sends a mutation under the next sequence number. If the shards redirect it in a circle,
    /// because its inode is moving between them, it is sent again under a new number.
    async fn mutate(
        &mut self,
        recorder: &Recorder,
        op: Op,
        timeout: Duration,
    ) -> Result<FsResult<OpReply>, String> {
        loop {
            self.sequence += 1;
            let sequence = Sequence(self.sequence);
            let request = Request::Mutate {
                session: self.session,
                sequence,
                lowest_unanswered_sequence: sequence,
                op: op.clone(),
                dropped_from_cache: Vec::new(),
                recall_exempt: Vec::new(),
            };
            match self.call(recorder, &request, timeout).await?.into_op() {
                Ok(Err(FsError::Elsewhere { .. })) => {}
                reply => return reply.map_err(|e| e.to_string()),
            }
        }
    }

    async fn call(
        &mut self,
        recorder: &Recorder,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, String> {
        let deadline = Instant::now() + timeout;
        let mut shard = shard_of_request(request, self.connections.len() as u8);
        let mut path = vec![shard];
        loop {
            let attempted = match self.is_eager {
                true => self.attempt_all(shard, request, deadline).await,
                false => self.attempt_next(shard, request).await,
            };
            if let Some((there, _)) = attempted.as_ref().and_then(shard_redirect_in_response)
                && (!matches!(request, Request::Mutate { .. }) || !path.contains(&there))
            {
                shard = there;
                path.push(there);
                continue;
            }
            match attempted {
                Some(Response::Op(Err(FsError::Again { .. })))
                | Some(Response::Query(Err(FsError::Again { .. })))
                | None => {}
                Some(response) => return Ok(response),
            }
            if Instant::now() + PAUSE >= deadline {
                return Err("a hedging client gave up".into());
            }
            recorder.count(|c| c.asked_again += 1);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Sends the request to one voter. Without an answer the next try is at another voter.
    async fn attempt_next(&mut self, shard: u8, request: &Request) -> Option<Response> {
        let at = self.at;
        let slot = &mut self.connections[usize::from(shard)][at];
        let identity =
            CallerIdentity { connection_index: u32::from(shard), ..self.identity.clone() };
        match attempt(slot, &self.voters[at], &identity, request).await {
            Ok(response) => return Some(response),
            Err(RpcError::Status { status: ReplyStatus::NotLeader, message, .. }) => {
                let hinted = self.voters.iter().position(|v| *v == message);
                self.at = hinted.unwrap_or(at + 1) % self.voters.len();
            }
            Err(_) => self.at = (at + 1) % self.voters.len(),
        }
        None
    }

    /// Sends the request to all voters, until one answers. The others may still carry it out.
    async fn attempt_all(
        &mut self,
        shard: u8,
        request: &Request,
        deadline: Instant,
    ) -> Option<Response> {
        let identity =
            &CallerIdentity { connection_index: u32::from(shard), ..self.identity.clone() };
        let each = self.connections[usize::from(shard)].iter_mut().zip(&self.voters).map(
            |(slot, voter)| {
                Box::pin(async move {
                    loop {
                        if let Ok(response) = attempt(slot, voter, identity, request).await {
                            return response;
                        }
                        tokio::time::sleep(PAUSE).await;
                    }
                })
            },
        );
        let first = futures::future::select_all(each);
        tokio::time::timeout_at(deadline, first).await.ok().map(|(response, _, _)| response)
    }
}

/// Sends the request to a voter. The connection stays open after a timeout, so the voter still gets
/// the request.
async fn attempt(
    slot: &mut Option<Connection>,
    voter: &str,
    identity: &CallerIdentity,
    request: &Request,
) -> Result<Response, RpcError> {
    let connection = match slot.as_ref().filter(|c| !c.is_closed()) {
        Some(c) => c.clone(),
        None => slot.insert(Connection::connect(voter, identity, HEDGE_AFTER).await?).clone(),
    };
    connection.call_metadata_server(request, HEDGE_AFTER).await
}
