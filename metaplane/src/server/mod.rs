//! The metadata server's RPC port: receives frames, dispatches the requests, sends the replies.
//!
//! A request from a client with a user's token takes these steps:
//!
//! 1. [`RpcHandler`] decodes the frame. A server that doesn't lead replies with the leader's
//!    address.
//! 2. `token_check.rs` checks the token, and its rights to each inode of the request.
//! 3. A change goes to `mutate.rs`, which submits one Raft command and signs any access grant in
//!    the reply. A read goes to `query.rs`, and an open for reading to `fetch.rs`, or with many
//!    paths to `fetch_paths.rs`. `batch.rs` prepares a batch of queued changes.
//! 4. The request may wait: in [`crate::clients`] for a recall, in `mutate.rs` for a lock, in
//!    `write_through.rs` for S3.
//! 5. `audit.rs` logs the request with its result.
//!
//! Data nodes call `nodes.rs`. Operators call `admin.rs`, which uses `status.rs` and `cache.rs`,
//! and the types of [`crate::admin`], [`crate::cluster`] and [`crate::users`]. `follower.rs` has
//! the few requests that a server answers while it doesn't lead.
//!
//! Reads are linearizable and mutations are done exactly once, both by Raft and the state machine.
//! Everything that a peer sends is checked before use: an invalid request is refused and counted,
//! and has no other effect (I12).
//!
//! Requests in progress are limited per connection (in ebb-rpc) and per user (here). The only limit
//! that all users share is on proposals to the Raft log (R150).

mod admin;
mod audit;
mod batch;
mod cache;
mod fetch;
mod fetch_paths;
mod follower;
mod held;
mod mutate;
mod nodes;
mod query;
mod renames;
pub(crate) mod status;
mod token_check;
mod uploadable;
mod write_through;

use self::audit::RequestAudit;
use crate::base::increment_counter;
use crate::bucket::fair_queue::S3Requester;
use crate::service::{MetadataShardService, MutationRequestId};
use crate::users::limits::UserConcurrencyLimits;
use crate::users::tokens::AuthenticatedCaller;
use bytes::Bytes;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::token::Claims;
use ebb_dataplane_protocol::{
    InlineData, Opcode, ReplyStatus, RequestId, SessionId, UserId, codec,
};
use ebb_metaplane_protocol::batch::CHANGES_PER_BATCH_MAX;
use ebb_metaplane_protocol::lease::{CACHE_DROPS_PER_MUTATION_MAX, CACHE_LEASE_DURATION};
use ebb_metaplane_protocol::{
    AdminCall, Command, FsError, FsResult, NodeCall, Op, Query, QueryReply, Request, Response,
    SessionCall, SessionReply,
};
use ebb_namespace::limits::SESSION_TTL_MS;
use ebb_rpc::Frame;
use ebb_rpc::server::{Peer, RpcRequestHandler};
use ebb_voter::leases::{CommandId, SenderRecallExemption};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tracing::Instrument;

/// Maximum number of clients' commands that are proposed to Raft and not yet applied. Large
/// commands don't count, because the voter limits them by bytes. The leader's own commands aren't
/// limited, and wait behind at most this many small commands.
pub(crate) const CLIENT_COMMANDS_IN_FLIGHT_MAX: usize = 4096;

/// Maximum size in bytes of a request that goes into the Raft log, for clients that authenticate
/// with a user's token. A small file's content in the request doesn't count, and change batches
/// have their own limit. The largest valid request carries the target of a symbolic link.
const TOKEN_USER_REQUEST_BYTES_MAX: usize = 16 << 10;

/// A semaphore per user limits that user's concurrent requests. A request takes this many permits
/// if it may read or change many records. A normal request takes one, and the costliest take more
/// (see `permits_required_by_request`).
const USER_PERMITS_PER_COSTLY_REQUEST: u32 = 32;

/// Handles the frames that arrive on the metadata server's RPC port, for all metadata shards.
pub(crate) struct RpcHandler {
    /// One service for each metadata shard, by the shard's number.
    services_by_shard: Vec<Arc<MetadataShardService>>,
    /// Set when the server has finished starting. Until then, only pings and Raft messages are
    /// served.
    is_ready: Arc<AtomicBool>,
}

impl RpcHandler {
    pub(crate) fn new(
        services_by_shard: Vec<Arc<MetadataShardService>>,
        ready: Arc<AtomicBool>,
    ) -> Self {
        Self { services_by_shard, is_ready: ready }
    }
}

impl RpcRequestHandler for RpcHandler {
    fn is_token_valid(&self, claims: &Claims) -> bool {
        // A token is valid if any metadata shard accepts it. This server's user table is current
        // only in the shards in which it is a Raft voter, and that may be just one shard.
        self.services_by_shard.iter().any(|shard| shard.users.tokens.is_token_in_user_table(claims))
    }

    fn client_connections_max(&self) -> usize {
        self.services_by_shard[0].config.client_connections_max()
    }

    async fn handle(&self, peer: Peer, frame: Frame) -> Frame {
        let shard = usize::try_from(peer.hello.connection_index)
            .ok()
            .and_then(|shard_index| self.services_by_shard.get(shard_index));
        let Some(service) = shard else {
            return Frame::refusal(
                &frame.header,
                ReplyStatus::BadRequest,
                "no such metadata shard",
            );
        };
        match frame.header.opcode {
            // Lists all voters' addresses: the client's own list may be outdated.
            Opcode::Ping => {
                let (membership, addresses) = service.membership_index_and_voter_addresses();
                let header =
                    frame.header.reply(ReplyStatus::Ok).with_raft_membership_index(membership);
                Frame::new(header, Bytes::from(addresses.join(",")), Bytes::new())
            }
            Opcode::Raft if peer.hello.caller_role == CallerRole::Meta => {
                service.voter.answer_raft_message(&frame).await
            }
            Opcode::Meta if !self.is_ready.load(Ordering::Acquire) => {
                Frame::refusal(&frame.header, ReplyStatus::NotLeader, "")
            }
            Opcode::Meta
                if let Some(call) = follower::request_for_follower(service, &peer, &frame) =>
            {
                let response = Box::pin(service.answer_as_follower(&peer, call)).await;
                let body = Bytes::from(codec::encode(&response, frame.header.version));
                Frame::new(frame.header.reply(ReplyStatus::Ok), body, Bytes::new())
            }
            Opcode::Meta if let Some(term) = early_heartbeat_term(service, &peer, &frame) => {
                self.handle_metadata_request(service, &peer, &frame, term).await
            }
            Opcode::Meta => {
                match service
                    .voter
                    .wait_for_serving_term_or_hint(leader_ready_wait_timeout(
                        peer.hello.caller_role,
                    ))
                    .await
                {
                    Ok(term) => self.handle_metadata_request(service, &peer, &frame, term).await,
                    Err(hint) => {
                        let hint = match hint {
                            // This server doesn't know the leader. If this server isn't a voter of
                            // the metadata shard, ask other servers for the leader's address. Don't
                            // ask on behalf of another metadata server, because the question could
                            // then circle among the servers.
                            None if peer.hello.caller_role != CallerRole::Meta => {
                                service.leader_address_via_other_servers().await
                            }
                            hint => hint,
                        };
                        let hint = hint.unwrap_or_default();
                        Frame::refusal(&frame.header, ReplyStatus::NotLeader, &hint)
                    }
                }
            }
            _ => Frame::refusal(&frame.header, ReplyStatus::Forbidden, "not served on this port"),
        }
    }
}

impl RpcHandler {
    async fn handle_metadata_request(
        &self,
        service: &Arc<MetadataShardService>,
        peer: &Peer,
        frame: &Frame,
        term: u64,
    ) -> Frame {
        let request: Request = match codec::decode(&frame.body) {
            Ok(request) => request,
            Err(e) => {
                return Frame::refusal(&frame.header, ReplyStatus::BadRequest, &e.to_string());
            }
        };
        if peer.hello.caller_role == CallerRole::Meta
            && service.adopt_cluster_version(frame.header.cluster_version).await.is_err()
        {
            return Frame::refusal(&frame.header, ReplyStatus::NotLeader, "");
        }
        let check = || {
            peer.token_claims_and_hash.as_deref().map(|(claims, id)| {
                service.users.tokens.authenticate_token(claims, *id, Some(&request))
            })
        };
        let mut caller = check();
        let is_watch_call = matches!(request, Request::Session(SessionCall::Watch(..)));
        let user = caller.as_ref().and_then(|caller| Some(caller.as_ref().ok()?.rights.user));
        let permits = user.map(|user| service.users.limiter.concurrency_limits_of(user));
        let mut permit = None;
        if let Some((semaphore, weight)) =
            permits.as_ref().and_then(|permits| permits_required_by_request(permits, &request))
        {
            permit = Arc::clone(semaphore).try_acquire_many_owned(weight).ok();
            if permit.is_none() {
                permit = Arc::clone(semaphore).acquire_many_owned(weight).await.ok();
                // The request had to wait for its user's semaphore, and the user can make that wait
                // long. The token is checked again, because it may have lost a right meanwhile.
                caller = check();
            }
        }
        if let Some(Err(FsError::Denied(why))) = &caller {
            audit::report_invalid_token(peer, why);
            return Frame::refusal(&frame.header, ReplyStatus::Forbidden, why);
        }
        let valid = caller.as_ref().and_then(|caller| caller.as_ref().ok());
        let is_operator = caller.is_none() || valid.is_some_and(|c| c.rights.is_operator());
        let audit = RequestAudit::new(&service.shard_context, peer);
        let event = audit.audit_event_of(is_operator, &request);
        // The permit counts against the user's limit of concurrent requests. A query releases the
        // permit when it begins to wait for S3. A mutation keeps the permit, because it still has
        // to go through the Raft log.
        let query_permit = permit.take_if(|_| matches!(request, Request::Query { .. }));
        let client =
            S3Requester::new(user.unwrap_or(UserId::OPERATOR), peer.connection_id, query_permit);
        let _busy = (!is_watch_call).then(|| service.voter.track_request());
        let mut refusal = None;
        let response = client
            .run_as_requester(async {
                match caller {
                    None => service.dispatch_authorized_request(peer, None, request).await,
                    Some(Ok(_)) if let Some(e) = oversized_request_error(&request, frame) => {
                        token_check::error_response(&request, e)
                    }
                    // A fast path for queries whose access rights were already checked together
                    // with the token. It avoids allocating the large future of the next match arm.
                    Some(Ok(caller)) if caller.is_query_already_authorized => match request {
                        Request::Query { session, query } => Response::Query(
                            service.authorize_and_answer_query(&caller, session, query).await,
                        ),
                        other => token_check::error_response(&other, FsError::Stale),
                    },
                    Some(Ok(caller)) => {
                        Box::pin(service.authorize_and_dispatch_request(
                            peer,
                            &caller,
                            request,
                            &mut refusal,
                        ))
                        .await
                    }
                    Some(Err(e)) => token_check::error_response(&request, e),
                }
            })
            .await;
        if let Some(event) = event {
            audit.write_per_file_audit_lines(&event, &response);
            audit.write_audit_event(event, refusal.as_ref().or(response.error()));
        }
        // This server may have lost the leadership and won it again while it handled the request.
        // Another leader may have given clients cache leases in between, and the request hasn't
        // waited for those leases to end. So the result must not be sent if the Raft term has
        // changed.
        let reveals_state =
            matches!(response, Response::Query(_) | Response::Op(_) | Response::Leased(..));
        let has_term_changed =
            reveals_state && service.voter.serving_term_or_leader_hint() != Ok(term);
        if let Some(hint) = not_leader_hint(&response).or_else(|| has_term_changed.then_some("")) {
            // This server no longer leads. For a mutation, the status `Superseded` tells the client
            // that the command may still be applied. A read has no effect, so `NotLeader` is
            // enough: the client simply repeats the read.
            let status = match &response {
                Response::Op(_) | Response::Leased(..) => ReplyStatus::Superseded,
                _ => ReplyStatus::NotLeader,
            };
            return Frame::refusal(&frame.header, status, hint);
        }
        let body = match codec::try_encode(&response, frame.header.version) {
            Ok(body) => Bytes::from(body),
            Err(codec::VersionTooLow { needed, in_use }) => {
                let why = format!(
                    "the reply needs protocol version {needed}, but this client has version \
                     {in_use}: upgrade it"
                );
                return Frame::refusal(&frame.header, ReplyStatus::BadRequest, &why);
            }
        };
        let mut header = frame
            .header
            .reply(ReplyStatus::Ok)
            .with_raft_membership_index(service.voter.membership_log_index());
        header.cluster_version = service.voter.cluster_version();
        Frame::new(header, body, Bytes::new())
    }
}

/// Returns the Raft term if `frame` is a data node's heartbeat, and this server is a new leader
/// that answers heartbeats but nothing else yet (R185).
fn early_heartbeat_term(service: &MetadataShardService, peer: &Peer, frame: &Frame) -> Option<u64> {
    let term = service.term_open_to_heartbeats.load(Ordering::Acquire);
    let is_early_heartbeat = peer.hello.caller_role == CallerRole::Data
        && service.voter.serving_term_or_leader_hint().is_err()
        && service.voter.leading_term() == Some(term)
        && matches!(codec::decode(&frame.body), Ok(Request::Node(NodeCall::Heartbeat { .. })));
    (term != 0 && is_early_heartbeat).then_some(term)
}

/// Returns how long a request may wait at a newly elected leader. A new leader doesn't serve until
/// the cache leases that the previous leader gave to clients have ended (R55). Only clients'
/// requests wait for that.
fn leader_ready_wait_timeout(role: CallerRole) -> Duration {
    if role == CallerRole::Client {
        CACHE_LEASE_DURATION + CACHE_LEASE_DURATION / 10
    } else {
        Duration::ZERO
    }
}

/// Returns the per-user semaphore that limits this kind of request, and the number of permits that
/// the request takes. Costly requests take more permits, such as those that read a whole table or
/// force a revalidation against S3. Returns `None` if the request takes no permit.
fn permits_required_by_request<'t>(
    permits: &'t UserConcurrencyLimits,
    request: &Request,
) -> Option<(&'t Arc<Semaphore>, u32)> {
    let weight = match request {
        Request::Mutate { op: Op::Lock { wait: true, .. }, .. } => {
            return Some((&permits.lock_wait_permits, 1));
        }
        Request::Query { query: Query::Jobs | Query::CompareWithS3(_), .. }
        | Request::Mutate { op: Op::BeginJob { .. }, .. }
        | Request::Admin(AdminCall::Volumes | AdminCall::Change(_)) => 128,
        Request::Query {
            query: Query::Locked(..) | Query::BytesOnNodes(_) | Query::Handles { .. },
            ..
        }
        | Request::Mutate {
            op: Op::Release { .. } | Op::Lock { .. } | Op::ReleaseLocks { .. },
            ..
        } => USER_PERMITS_PER_COSTLY_REQUEST,
        Request::Mutate { op: Op::Batch(batch), .. } => {
            USER_PERMITS_PER_COSTLY_REQUEST
                + batch.changes.len().min(CHANGES_PER_BATCH_MAX) as u32 / 2
        }
        Request::Mutate { op: Op::Stage(request), .. } => {
            USER_PERMITS_PER_COSTLY_REQUEST
                + request.files.len().min(CHANGES_PER_BATCH_MAX) as u32 / 2
        }
        Request::Mutate { op, .. } if let Some(data) = op.inline_data() => {
            1 + (data.0.len() >> 12) as u32
        }
        Request::Query { query: Query::Fetch(_, ahead), .. }
            if !ahead.candidate_inodes.is_empty() =>
        {
            USER_PERMITS_PER_COSTLY_REQUEST
        }
        Request::Query { query: Query::FetchPaths { paths, .. }, .. } => {
            1 + paths.len().min(ebb_metaplane_protocol::query::FETCH_PATHS_MAX) as u32 / 2
        }
        Request::Session(SessionCall::Watch(_, watch)) if watch.watch_call_number > 0 => {
            return None;
        }
        Request::Admin(_) | Request::Shard(_) => return None,
        _ => 1,
    };
    Some((&permits.request_permits, weight))
}

/// Returns an error if a request is too large for the Raft log. This limit applies only to clients
/// that authenticate with a user's token.
fn oversized_request_error(request: &Request, frame: &Frame) -> Option<FsError> {
    match request {
        _ if frame.body.len() <= TOKEN_USER_REQUEST_BYTES_MAX => None,
        // An oversized extended attribute gets `NoSpace`, like any value that doesn't fit into an
        // S3 object's metadata.
        Request::Mutate { op: Op::SetXattr { .. }, .. } => Some(FsError::NoSpace),
        Request::Mutate { op, .. }
            if op.inline_data().is_some()
                && frame.body.len() <= TOKEN_USER_REQUEST_BYTES_MAX + InlineData::BYTES_MAX =>
        {
            None
        }
        Request::Mutate { op: Op::Batch(_), .. } => None,
        Request::Session(SessionCall::Watch(..)) | Request::Query { .. } => None,
        _ => Some(FsError::Invalid(format!(
            "a request of more than {TOKEN_USER_REQUEST_BYTES_MAX} bytes"
        ))),
    }
}

/// Returns the leader's address, if the response says that this server doesn't lead. The address is
/// empty if the leader is unknown.
fn not_leader_hint(response: &Response) -> Option<&str> {
    match response.error() {
        Some(FsError::NotLeader(hint)) => Some(hint.as_deref().unwrap_or_default()),
        _ => None,
    }
}

/// Logs a request's result. An I/O failure is a warning, so that the request id in a user's error
/// message can be found in the log.
fn log_result(request: RequestId, error: Option<&FsError>) {
    match error {
        None => tracing::debug!(target: RequestId::LOG_TARGET, %request, "done"),
        Some(error @ (FsError::Io(_) | FsError::S3Unavailable(_) | FsError::S3Refused(_))) => {
            tracing::warn!(target: RequestId::LOG_TARGET, %request, %error, "failed")
        }
        Some(error) => tracing::debug!(target: RequestId::LOG_TARGET, %request, %error, "refused"),
    }
}

impl MetadataShardService {
    async fn answer_query_with_metrics(
        self: &Arc<Self>,
        session: SessionId,
        query: Query,
    ) -> FsResult<QueryReply> {
        increment_counter(&self.event_counters.queries_received);
        let _request = self.bucket_manager.keep_looked_up_files();
        let reply = self.answer_query(session, query).await;
        log_result(RequestId::without_sequence(session), reply.as_ref().err());
        reply
    }

    /// Answers a request that needs no further check of rights. Either the peer has authenticated
    /// with the cluster key (`caller` is `None`), or the rights of its token are already checked.
    async fn dispatch_authorized_request(
        self: &Arc<Self>,
        peer: &Peer,
        caller: Option<&AuthenticatedCaller>,
        request: Request,
    ) -> Response {
        debug_assert_eq!(
            caller.is_some(),
            peer.token_claims_and_hash.is_some(),
            "R116: a token's request passes for one with the cluster's key"
        );
        match request {
            Request::Query { session, query } => {
                debug_assert!(caller.is_none(), "R116: a token's query gets an unfiltered answer");
                Response::Query(self.answer_query_with_metrics(session, query).await)
            }
            Request::Mutate {
                session,
                sequence: request_sequence,
                lowest_unanswered_sequence,
                op,
                dropped_from_cache,
                recall_exempt,
            } => {
                increment_counter(&self.event_counters.mutations_received);
                if dropped_from_cache.len().max(recall_exempt.len()) > CACHE_DROPS_PER_MUTATION_MAX
                {
                    let why = format!(
                        "more than {CACHE_DROPS_PER_MUTATION_MAX} forgotten inodes in one request"
                    );
                    return Response::Op(Err(FsError::Invalid(why)));
                }
                self.voter.leases().release_dropped_leases(session, &dropped_from_cache);
                let recall_exempt = if matches!(op, Op::Batch(_) | Op::Stage(_)) {
                    vec![SenderRecallExemption::ALL_INODES_WILDCARD_ENTRY]
                } else {
                    recall_exempt
                };
                let command = CommandId(session, request_sequence);
                let _exemption =
                    self.voter.leases().exempt_dirs_from_recall(command, session, recall_exempt);
                let call =
                    MutationRequestId { session, request_sequence, lowest_unanswered_sequence };
                let id = RequestId(session, request_sequence);
                let span = tracing::info_span!("mutate", request = %id);
                let _request = self.bucket_manager.keep_looked_up_files();
                let reply = self.execute_mutation(call, op).instrument(span).await;
                log_result(id, reply.as_ref().err());
                match reply {
                    Ok((reply, Some(changed))) => Response::Leased(reply, Box::new(changed)),
                    Ok((reply, None)) => Response::Op(Ok(reply)),
                    Err(e) => Response::Op(Err(e)),
                }
            }
            Request::Session(call) => {
                Response::Session(Box::pin(self.answer_session_call(peer, caller, call)).await)
            }
            Request::Node(call) => Response::Node(match peer.hello.caller_role {
                CallerRole::Data => {
                    Box::pin(self.answer_data_node(call, peer.hello.versions)).await
                }
                _ => Err(FsError::NotPermitted("only data nodes may send this".into())),
            }),
            Request::Admin(call) => Response::Admin(
                Box::pin(self.handle_admin_call(peer.hello.caller_role, call)).await,
            ),
            Request::Shard(call) => Response::Shard(match peer.hello.caller_role {
                CallerRole::Meta => Box::pin(self.handle_call_from_other_shard(call)).await,
                _ => Err(FsError::NotPermitted("only for metadata servers".into())),
            }),
        }
    }

    async fn answer_session_call(
        &self,
        peer: &Peer,
        caller: Option<&AuthenticatedCaller>,
        call: SessionCall,
    ) -> FsResult<SessionReply> {
        match call {
            SessionCall::Open { .. } if !self.shard.is_first_shard() => {
                Err(self.shard.redirect_error(0))
            }
            SessionCall::Open { client, label } => {
                let token_info = caller.map(|caller| &caller.token_info);
                let user = token_info.map_or(UserId::OPERATOR, |token_info| token_info.user);
                let user_limits =
                    token_info.map(|_| self.users.limiter.concurrency_limits_of(user));
                let mut session_count_bound = match &user_limits {
                    Some(user_limits) => Some(user_limits.session_open_lock.lock().await),
                    None => None,
                };
                if let Some(bound) = session_count_bound.as_deref_mut() {
                    self.users.limiter.check_session_limit(user, client, bound)?;
                }
                let (holder, sessions_max) = (token_info.cloned(), self.config.clients_max);
                let open = Command::OpenSession { client, label, holder, sessions_max };
                let session =
                    self.submit_command(open).await?.unless_refused()?.into_session()??;
                self.clients.sessions.renewals.renew(session);
                self.clients
                    .sessions
                    .renewals
                    .record_client_version(session, peer.hello.versions.newest);
                Ok(SessionReply::Opened {
                    session,
                    ttl_ms: SESSION_TTL_MS,
                    shards: self.shard.shard_count,
                    data_node_credential: (
                        user,
                        self.cluster_key.derive_data_node_credential(session, user),
                    ),
                })
            }
            SessionCall::ReportUnreachable(server) => {
                self.cluster.network.record_failed_connect(peer.address.ip(), server);
                Ok(SessionReply::Done)
            }
            SessionCall::Close(session) => {
                self.clients.sessions.end_sessions(vec![session]).await?;
                Ok(SessionReply::Done)
            }
            SessionCall::Watch(session, watch) => {
                self.nodes.cluster_counters.add_local_cache_hits(watch.local_cache_hits);
                self.clients.sessions.renewals.record_load(session, watch.load);
                self.clients
                    .sessions
                    .renewals
                    .record_client_version(session, peer.hello.versions.newest);
                self.clients
                    .sessions
                    .answer_watch_call(session, &watch)
                    .await
                    .map(SessionReply::Watch)
            }
        }
    }
}
