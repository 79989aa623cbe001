//! Checks whether a user's token allows a request (PROTOCOL R116, R117, R120). Each request is
//! checked here once, before it can cause any work, such as a lookup in S3 or a recall from another
//! client. Peers that have authenticated with the cluster key aren't checked.
//!
//! An inode that the token may not read gets the same error as a nonexistent inode. A request that
//! names a nonexistent inode is refused here, too. Otherwise the inode could be created before the
//! request is applied, and would escape the check.

use crate::clients::NO_SESSION;
use crate::service::{MetadataShardService, MutationRequestId};
use crate::users::tokens::AuthenticatedCaller;
use ebb_dataplane_protocol::{InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::batch::{CHANGES_PER_BATCH_MAX, DELEGATION_REQUEST_DIRS_MAX};
use ebb_metaplane_protocol::op::EntryName;
use ebb_metaplane_protocol::rights::{JOBS_PATH, RequiredRight, TokenRights};
use ebb_metaplane_protocol::user_table::{AccessRight, UserTableChange, is_path_within};
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, FsError, FsResult, Op, Query, QueryReply, Request, Response, SessionCall,
};
use ebb_rpc::server::Peer;
use std::sync::Arc;

/// Returns the session id that a request carries, if any.
fn session_of(request: &Request) -> Option<SessionId> {
    match request {
        Request::Mutate { session, .. }
        | Request::Query { session, .. }
        | Request::Session(SessionCall::Close(session) | SessionCall::Watch(session, _)) => {
            Some(*session)
        }
        Request::Session(SessionCall::Open { .. } | SessionCall::ReportUnreachable(_)) => None,
        Request::Node(_) | Request::Admin(_) | Request::Shard(_) => None,
    }
}

/// Wraps an error in the kind of response that the request expects.
pub(super) fn error_response(request: &Request, error: FsError) -> Response {
    match request {
        Request::Mutate { .. } => Response::Op(Err(error)),
        Request::Query { .. } => Response::Query(Err(error)),
        Request::Session(_) => Response::Session(Err(error)),
        Request::Node(_) => Response::Node(Err(error)),
        Request::Admin(_) => Response::Admin(Err(error)),
        Request::Shard(_) => Response::Shard(Err(error)),
    }
}

impl MetadataShardService {
    /// Whether a session exists, and is the caller's.
    async fn is_callers_session(
        &self,
        caller: &AuthenticatedCaller,
        session: SessionId,
    ) -> FsResult<bool> {
        let opener = || self.read_state(|r| r.session_token_info(session));
        let opener = match opener()? {
            None if session != NO_SESSION
                && Box::pin(self.clients.sessions.copy_session_from_first_shard(session))
                    .await? =>
            {
                opener()?
            }
            known => known,
        };
        match opener.filter(|opener| caller.can_use_session_opened_by(opener)) {
            // The session was opened under a newer user table than this metadata shard has, so the
            // client must retry (R118). The outdated table may still contain a right that the user
            // has lost, and could let the session open a file. That access would never be revoked,
            // because a loss of rights ends only the sessions that were opened before the loss.
            Some(opener) if opener.user_table_version > caller.token_info.user_table_version => {
                Err(ebb_namespace::retry_later_error("this metadata shard has an old user table"))
            }
            opener => Ok(opener.is_some()),
        }
    }

    fn check_caller_has_rights(
        &self,
        caller: &AuthenticatedCaller,
        session: SessionId,
        needs: impl IntoIterator<Item = RequiredRight>,
    ) -> FsResult<()> {
        self.read_state(|r| {
            needs.into_iter().enumerate().try_for_each(|(i, need)| {
                match caller.check_right(r, session, need) {
                    // A request such as a rename names several inodes. The first one is in this
                    // metadata shard, but this later one is in another shard. A volume never spans
                    // shards, so the two inodes are in different volumes.
                    Err(FsError::Elsewhere { .. }) if i > 0 => Err(FsError::CrossDevice),
                    checked => checked,
                }
            })
        })
    }

    /// Checks that the caller's token allows an operation, and that the user is within the limits
    /// for handles, locks and dirty data (R122, R123).
    fn check_op_rights_and_limits(
        &self,
        caller: &AuthenticatedCaller,
        session: SessionId,
        op: &Op,
    ) -> FsResult<()> {
        let needs = op.required_rights();
        self.check_caller_has_rights(caller, session, needs.iter().copied())?;
        self.users.limiter.check_handle_and_lock_limits(caller.rights.user, op)?;
        if !op.may_return_write_grant() || !self.users.limiter.is_any_volume_over_dirty_quota() {
            return Ok(());
        }
        let volume = self.voter.read_local_state(|r| match needs.first() {
            Some(RequiredRight::Inode(inode, _)) => r.volume_of_inode(*inode),
            Some(RequiredRight::Handle(handle, _)) => r.volume_of_handle(session, *handle),
            _ => Ok(VolumeId::NONE),
        });
        self.users.limiter.check_dirty_data_quota(volume??)
    }

    /// Checks the rights of a request that was sent with a user's token, and answers it.
    ///
    /// If an operation isn't allowed, stores the error in `refusal` for the audit trail. The
    /// response alone wouldn't always show the refusal: a retried operation gets the stored reply
    /// of its first attempt.
    pub(super) async fn authorize_and_dispatch_request(
        self: &Arc<Self>,
        peer: &Peer,
        caller: &AuthenticatedCaller,
        mut request: Request,
        refusal: &mut Option<FsError>,
    ) -> Response {
        if let Some(session) = session_of(&request).filter(|_| !caller.is_query_already_authorized)
        {
            match (self.is_callers_session(caller, session).await, &mut request) {
                (Ok(true), _) => {}
                // The session isn't the caller's, or has ended. A query is still answered, without
                // a session, and so without leases.
                (Ok(false), Request::Query { session, .. }) => *session = NO_SESSION,
                (Ok(false), _) => return error_response(&request, FsError::SessionExpired),
                (Err(e), _) => return error_response(&request, e),
            }
        }
        let needs = |dir: &InodeId| [RequiredRight::Inode(*dir, AccessRight::Write)];
        // If a batch was queued in a session that has ended, the user may have lost write access
        // since (R118). The state machine drops every change and every file to stage that names the
        // root directory. So a forbidden one is marked by setting its directory to the root.
        let is_forbidden_now = |session, dir| {
            let is_new = self
                .voter
                .read_local_state(|r| r.attr_and_is_incomplete(dir) == Err(FsError::Stale));
            !is_new.unwrap_or(false)
                && self.check_caller_has_rights(caller, session, needs(&dir)).is_err()
        };
        if let Request::Mutate { session, op: Op::Batch(batch), .. } = &mut request {
            batch.delegation_request.dirs.truncate(DELEGATION_REQUEST_DIRS_MAX);
            batch
                .delegation_request
                .dirs
                .retain(|dir| self.check_caller_has_rights(caller, *session, needs(dir)).is_ok());
            if batch.is_from_ended_session(*session) {
                for change in batch.changes.iter_mut().take(CHANGES_PER_BATCH_MAX) {
                    if change.dirs().any(|dir| is_forbidden_now(*session, dir)) {
                        change.dir = InodeId::ROOT;
                    }
                }
            }
        }
        if let Request::Mutate { session, op: Op::Stage(stage), .. } = &mut request
            && stage.session != *session
        {
            for file in stage.files.iter_mut().filter(|file| is_forbidden_now(*session, file.dir)) {
                file.dir = InodeId::ROOT;
            }
        }
        match request {
            Request::Query { session, query } => {
                Response::Query(self.authorize_and_answer_query(caller, session, query).await)
            }
            Request::Mutate {
                session,
                sequence: request_sequence,
                lowest_unanswered_sequence,
                ref op,
                ..
            } => {
                // The state machine stores each mutation's reply, in order to answer retries. The
                // number of stored replies is limited per user. Check that limit before the access
                // rights, because even a refusal for lack of rights stores a reply.
                let distance = request_sequence.0.saturating_sub(lowest_unanswered_sequence.0);
                if let Err(again) =
                    self.users.limiter.check_user_reply_cache_quota(caller.rights.user, distance)
                {
                    return Response::Op(Err(again));
                }
                let Err(e) = self.check_op_rights_and_limits(caller, session, op) else {
                    return self.dispatch_authorized_request(peer, Some(caller), request).await;
                };
                *refusal = Some(e.clone());
                let call =
                    MutationRequestId { session, request_sequence, lowest_unanswered_sequence };
                Response::Op(Box::pin(self.reject_unauthorized_mutation(call, e)).await)
            }
            Request::Admin(call) => Response::Admin(
                Box::pin(self.authorize_and_run_admin_call(peer, caller, call)).await,
            ),
            // These requests need no further check here. The session of a `Session` call was
            // checked above, and `dispatch_authorized_request` itself refuses `Node` and `Shard`
            // requests from any client.
            Request::Session(_) | Request::Node(_) | Request::Shard(_) => {
                self.dispatch_authorized_request(peer, Some(caller), request).await
            }
        }
    }

    pub(super) async fn authorize_and_answer_query(
        self: &Arc<Self>,
        caller: &AuthenticatedCaller,
        session: SessionId,
        query: Query,
    ) -> FsResult<QueryReply> {
        if !caller.is_query_already_authorized {
            self.check_caller_has_rights(caller, session, query.required_rights())?;
        }
        let rights = &caller.rights;
        let may_read = |volume: VolumeId| rights.right_in(volume).is_some();
        match query {
            Query::Rights(None) => Ok(QueryReply::Rights(TokenRights::clone(rights))),
            Query::Resolve { path } if rights.cluster_wide_right.is_none() => {
                let top = self.depth_of_volume_root_in_path(rights, &path)?;
                let mut attr = self
                    .clients
                    .lookups
                    .resolve_path(NO_SESSION, InodeId::ROOT, &path[..top])
                    .await?;
                if path.len() > top {
                    attr = self
                        .clients
                        .lookups
                        .resolve_path(session, attr.inode, &path[top..])
                        .await?;
                }
                self.check_caller_has_rights(
                    caller,
                    session,
                    [RequiredRight::Inode(attr.inode, AccessRight::Read)],
                )
                .map_err(|e| if e == FsError::Stale { FsError::NotFound } else { e })?;
                Ok(QueryReply::Attr(attr))
            }
            Query::Fetch(inode, ahead) => {
                crate::base::increment_counter(&self.event_counters.queries_received);
                self.open_file_with_open_lease(session, inode, None, &ahead, Some(rights)).await
            }
            Query::FetchPaths { dir, paths } => {
                crate::base::increment_counter(&self.event_counters.queries_received);
                Box::pin(self.open_paths_with_open_leases(session, dir, &paths, Some(rights))).await
            }
            Query::Parent(_) => match self.answer_query_with_metrics(session, query).await? {
                QueryReply::Attr(parent) => {
                    self.check_caller_has_rights(
                        caller,
                        session,
                        [RequiredRight::Inode(parent.inode, AccessRight::Read)],
                    )?;
                    Ok(QueryReply::Attr(parent))
                }
                other => Ok(other),
            },
            query => match self.answer_query_with_metrics(session, query).await? {
                QueryReply::Jobs(mut jobs) => {
                    jobs.retain(|job| may_read(job.volume));
                    Ok(QueryReply::Jobs(jobs))
                }
                other => Ok(other),
            },
        }
    }

    /// Returns how many leading components of `path` name the top directory of a volume or job that
    /// the token may access. Fails with `NotFound` if the path is in no such volume or job.
    fn depth_of_volume_root_in_path(
        &self,
        rights: &TokenRights,
        path: &[EntryName],
    ) -> FsResult<usize> {
        // Joins the components into one string, but stops at the first component that isn't UTF-8
        // or contains a '/'. Otherwise a single component `a/b` would match the volume at the path
        // `a/b`.
        let names = path.iter().map_while(|name| str::from_utf8(name).ok());
        let text = names.take_while(|name| !name.contains('/')).collect::<Vec<_>>().join("/");
        if let Some(volume) = rights.volume_containing_path(&text) {
            return Ok(volume.path.split('/').count());
        }
        let job = text.strip_prefix(JOBS_PATH).and_then(|rest| rest.strip_prefix('/'));
        let number = job.and_then(|rest| rest.split('/').next()?.rsplit_once('-')?.1.parse().ok());
        let number = number.ok_or(FsError::NotFound)?;
        match self.voter.read_local_state(|r| r.volume_of_job(number))? {
            Ok(volume) if rights.right_in(volume).is_some() => Ok(3),
            Ok(_) | Err(FsError::NoJob(_)) => Err(FsError::NotFound),
            Err(e) => Err(e),
        }
    }

    async fn authorize_and_run_admin_call(
        self: &Arc<Self>,
        peer: &Peer,
        caller: &AuthenticatedCaller,
        call: AdminCall,
    ) -> FsResult<AdminReply> {
        let rights = &caller.rights;
        match &call {
            // Kept data holds nodes, which the operator pays for (R287).
            AdminCall::Change(UserTableChange::Keep(_) | UserTableChange::StopKeeping(_)) => {
                let why = "keeping a path needs the cluster's key, not a token: ask an operator";
                return Err(FsError::Denied(why.into()));
            }
            _ if rights.is_operator() => {
                return self.handle_admin_call(peer.hello.caller_role, call).await;
            }
            // A volume's owner may make certain changes to the user table, such as sharing the
            // volume. A token that is restricted to named volumes may not do so. Such a token is
            // meant to be given to others, who could otherwise grant rights that outlast the token.
            AdminCall::Change(change)
                if !caller.is_restricted_to_volumes
                    && caller.user_table.is_allowed_for_volume_owner(rights, change) => {}
            AdminCall::Change(UserTableChange::Share { .. }) => {
                let why = "only operators take a right away. The owner gives one, with a token that has no --volume and no --read-only";
                return Err(FsError::Denied(why.into()));
            }
            AdminCall::Volumes => return self.volume_statuses(Some(rights)).await,
            _ => self.check_caller_has_rights(caller, NO_SESSION, call.required_rights())?,
        }
        if let AdminCall::Store { .. }
        | AdminCall::WarmProgress { .. }
        | AdminCall::WarmProgressAs { .. } = call
        {
            // `AdminCall::Store` flushes one file of a write-through directory to S3. Clients send
            // it for every close of such a file, so it is exempt from the user's limit of
            // concurrent admin calls. So is `WarmProgress`, whose run already counts.
            return self.handle_admin_call(peer.hello.caller_role, call).await;
        }
        let permit = self
            .users
            .limiter
            .concurrency_limits_of(rights.user)
            .try_acquire_admin_call_permit()?;
        let service = Arc::clone(self);
        match call {
            AdminCall::Flush { inode, wait: true } => {
                self.admin.flushes.sync_subtree_and_report(inode).await.map(AdminReply::Flushed)
            }
            // An operator's reply would also say how much is dirty in the whole cluster.
            AdminCall::Flush { inode, wait: false } => {
                tokio::spawn(
                    async move { (service.admin.flushes.sync_subtree(inode).await, permit).0 },
                );
                Ok(AdminReply::Flushed(FlushReport::default()))
            }
            AdminCall::Warm { inode } | AdminCall::WarmAs { inode, .. } => {
                self.start_warming(inode, call.warming_user(), permit);
                Ok(AdminReply::Done)
            }
            AdminCall::Usage { since, user } if rights.cluster_wide_right.is_none() => {
                let own = self.user_table()?.user_by_id(rights.user).map(|own| own.name.clone());
                if user.is_some() && user != own {
                    return Err(FsError::Denied("a user sees only their own bill".into()));
                }
                let mut lines =
                    self.users.billing.sum_billing_lines(since, Some(rights.user)).await?;
                // A token that is restricted to some volumes sees only the billed usage of those
                // volumes.
                lines.retain(|line| match line.path.trim_start_matches('/') {
                    _ if !caller.is_restricted_to_volumes => true,
                    path if is_path_within(path, JOBS_PATH) => rights.own_jobs_right.is_some(),
                    path => rights.volume_containing_path(path).is_some(),
                });
                Ok(AdminReply::Usage(lines))
            }
            call => self.handle_admin_call(peer.hello.caller_role, call).await,
        }
    }
}
