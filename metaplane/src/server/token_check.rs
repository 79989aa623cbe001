//! Checks the rights of a token. Each request is checked here once, before any lookup in S3, recall
//! or wait (R116, R117, R120). Requests with the cluster key aren't checked.
//!
//! An inode that the token may not read gets the same error as an inode that doesn't exist. An
//! inode that doesn't exist is refused, too: it may be made before the command is applied.

use crate::base::fs_error;
use crate::service::{Call, Service};
use ebb_dataplane_protocol::token::{Caveat, Claims};
use ebb_dataplane_protocol::{InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::batch::{CHANGES_PER_BATCH_MAX, WANTED_DIRS_MAX};
use ebb_metaplane_protocol::op::Name;
use ebb_metaplane_protocol::rights::{Holder, JOBS_PATH, RequiredRight, Rights, read_only};
use ebb_metaplane_protocol::user_table::{Change, Right, UserTable, is_within};
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, FsError, FsResult, Op, Query, QueryReply, Request, Response, SessionCall,
};
use ebb_namespace::Reader;
use ebb_rpc::server::Peer;
use ebb_voter::raft::clock;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of tokens whose rights are cached. At the limit, the cache is cleared.
const CACHED_TOKEN_RIGHTS_MAX: usize = 4_096;
/// Maximum age of a metadata shard's copy of the user table, which comes from the first shard. With
/// an older copy the shard serves no tokens. So a revoked token stops working even if the shards
/// can't reach each other.
const USER_TABLE_AGE_MAX: Duration = Duration::from_secs(3);

/// The session id that marks a request as having no session.
const NO_SESSION: SessionId = SessionId(0);

/// The sender of a request, whose token is valid now.
pub(crate) struct Caller {
    pub(crate) holder: Holder,
    pub(crate) rights: Arc<Rights>,
    user_table: Arc<UserTable>,
    /// Whether the token has a caveat that limits it to some volumes.
    is_restricted_to_volumes: bool,
    /// Whether the request is a query that has already passed the checks of its session and its
    /// access rights.
    pub(super) is_query_checked: bool,
}

impl Caller {
    /// Whether this caller may use a session that the token `opener` opened. Both must have the
    /// same identity, and the opener must not have lost a right. A token that expires before the
    /// opener's is refused: it may be a restricted copy made for another person.
    fn may_use_session_of(&self, opener: &Holder) -> bool {
        let is_same_token =
            opener.principal == self.holder.principal && opener.until <= self.holder.until;
        is_same_token && !self.user_table.has_lost_right_since(opener)
    }

    fn check(&self, r: Reader<'_>, session: SessionId, need: RequiredRight) -> FsResult<()> {
        let rights = &self.rights;
        match need {
            _ if rights.is_operator() => Ok(()),
            RequiredRight::Inode(inode, right) => rights.check(r.volume_of_inode(inode)?, right),
            RequiredRight::Handle(handle, right) => {
                rights.check(r.volume_of_handle(session, handle)?, right)
            }
            RequiredRight::Job(job) => match rights.right_in(r.volume_of_job(job)?) {
                Some(Right::Write) => Ok(()),
                Some(Right::Read) => Err(read_only()),
                None => Err(FsError::NoJob(job)),
            },
            RequiredRight::NewJob if rights.jobs == Some(Right::Write) => Ok(()),
            RequiredRight::NewJob => Err(FsError::Denied(format!(
                "a job needs a token that may write, for all volumes or for /{JOBS_PATH}"
            ))),
            RequiredRight::Operator(what) => Err(FsError::Denied(format!(
                "{what} is for operators, who have the cluster key or an admin's token"
            ))),
        }
    }
}

/// Returns the session id that a request carries, if any.
fn session_of(request: &Request) -> Option<SessionId> {
    match request {
        Request::Mutate { session, .. }
        | Request::Query { session, .. }
        | Request::Session(SessionCall::Close(session) | SessionCall::Watch(session, _)) => {
            Some(*session)
        }
        Request::Session(SessionCall::Open { .. }) => None,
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

impl Service {
    /// Returns the present user table, from the cache if the table's version hasn't changed.
    pub(crate) fn user_table(&self) -> FsResult<Arc<UserTable>> {
        self.voter.peek(|_, r| self.user_table_in(r)).map_err(fs_error)?
    }

    fn user_table_in(&self, r: Reader<'_>) -> FsResult<Arc<UserTable>> {
        let mut known = self.access.rights_cache();
        if known.user_table.version != r.user_table_version()? {
            known.user_table = Arc::new(r.user_table()?);
            known.rights.clear();
        }
        Ok(Arc::clone(&known.user_table))
    }

    /// Validates a token and returns its present rights. Fails with `Denied` if the token was
    /// revoked or has expired. If `request` is a query, also checks the query's rights in the same
    /// read of the state, because each read costs a tenth of a query's time.
    pub(super) fn authenticate_token(
        &self,
        claims: &Claims,
        principal: u128,
        request: Option<&Request>,
    ) -> FsResult<Caller> {
        let read = self.voter.peek(|_, r| {
            let mut caller = self.authenticate_token_in(r, claims, principal)?;
            if let Some(Request::Query { session, query }) = request {
                let is_own = |opener: Holder| {
                    caller.may_use_session_of(&opener)
                        && opener.user_table_version <= caller.holder.user_table_version
                };
                caller.is_query_checked = r.holder_of(*session)?.is_some_and(is_own)
                    && query
                        .required_rights()
                        .into_iter()
                        .all(|need| caller.check(r, *session, need).is_ok());
            }
            Ok(caller)
        });
        read.map_err(fs_error)?
    }

    fn authenticate_token_in(
        &self,
        r: Reader<'_>,
        claims: &Claims,
        principal: u128,
    ) -> FsResult<Caller> {
        let until = claims.until();
        if until <= (clock::wall_clock().0 / 1_000_000_000).unsigned_abs() {
            return Err(FsError::Denied("the token has ended: get a new one".into()));
        }
        let table = self.user_table_in(r)?;
        let mut known = self.access.rights_cache();
        if !self.shard.is_first()
            && known.user_table_fetched_at.is_none_or(|at| at.elapsed() > USER_TABLE_AGE_MAX)
        {
            return Err(crate::base::again("this metadata shard may have an old user table"));
        }
        let rights =
            match known.rights.get(&principal).filter(|r| r.user_table_version == table.version) {
                Some(rights) => Arc::clone(rights),
                None => {
                    let rights = Arc::new(table.rights(claims)?);
                    if known.rights.len() >= CACHED_TOKEN_RIGHTS_MAX {
                        known.rights.clear();
                    }
                    known.rights.insert(principal, Arc::clone(&rights));
                    rights
                }
            };
        Ok(Caller {
            is_query_checked: false,
            is_restricted_to_volumes: claims
                .caveats
                .iter()
                .any(|c| matches!(c, Caveat::Volumes(_))),
            holder: Holder {
                user: rights.user,
                principal,
                until,
                user_table_version: table.version,
            },
            rights,
            user_table: table,
        })
    }

    /// Whether a session exists, and is the caller's.
    async fn is_callers_session(&self, caller: &Caller, session: SessionId) -> FsResult<bool> {
        let opener = || self.voter.peek(|_, r| r.holder_of(session)).map_err(fs_error)?;
        let opener = match opener()? {
            None if session != NO_SESSION && Box::pin(self.import_session(session)).await? => {
                opener()?
            }
            known => known,
        };
        match opener.filter(|opener| caller.may_use_session_of(opener)) {
            // This metadata shard's user table is older than the one under which the session was
            // opened. The old table may allow more than the newer one, and no later change would
            // end this session. So the client must retry (R118).
            Some(opener) if opener.user_table_version > caller.holder.user_table_version => {
                Err(ebb_namespace::again("this metadata shard has an old user table"))
            }
            opener => Ok(opener.is_some()),
        }
    }

    fn check_all_rights(
        &self,
        caller: &Caller,
        session: SessionId,
        needs: impl IntoIterator<Item = RequiredRight>,
    ) -> FsResult<()> {
        let read = self.voter.peek(|_, r| {
            needs.into_iter().enumerate().try_for_each(|(i, need)| {
                match caller.check(r, session, need) {
                    // The request's first inode is in this metadata shard, and a volume lies within
                    // one shard. So this further inode, which is in another shard, is in another
                    // volume.
                    Err(FsError::Elsewhere { .. }) if i > 0 => Err(FsError::CrossDevice),
                    checked => checked,
                }
            })
        });
        read.map_err(fs_error)?
    }

    /// Checks that the caller's token allows an operation, and that the user is within the limits
    /// for handles, locks and dirty data (R122, R123).
    fn check_op(&self, caller: &Caller, session: SessionId, op: &Op) -> FsResult<()> {
        let needs = op.required_rights();
        self.check_all_rights(caller, session, needs.iter().copied())?;
        self.users.check_handle_and_lock_limits(caller.rights.user, op)?;
        if !op.grants_write() || !self.users.is_any_over_quota() {
            return Ok(());
        }
        let volume = self.voter.peek(|_, r| match needs.first() {
            Some(RequiredRight::Inode(inode, _)) => r.volume_of_inode(*inode),
            Some(RequiredRight::Handle(handle, _)) => r.volume_of_handle(session, *handle),
            _ => Ok(VolumeId::NONE),
        });
        self.users.check_dirty_data_quota(volume.map_err(fs_error)??)
    }

    /// Checks and answers a request that was sent with a token. If the operation isn't allowed,
    /// sets `refusal` for the audit trail, even if the client gets the remembered reply of an
    /// earlier attempt.
    pub(super) async fn respond_to_token(
        self: &Arc<Self>,
        peer: &Peer,
        caller: &Caller,
        mut request: Request,
        refusal: &mut Option<FsError>,
    ) -> Response {
        if let Some(session) = session_of(&request).filter(|_| !caller.is_query_checked) {
            match (self.is_callers_session(caller, session).await, &mut request) {
                (Ok(true), _) => {}
                // The session isn't the caller's, or has ended. A query is still answered, without
                // a session, and so without leases.
                (Ok(false), Request::Query { session, .. }) => *session = NO_SESSION,
                (Ok(false), _) => return error_response(&request, FsError::SessionExpired),
                (Err(e), _) => return error_response(&request, e),
            }
        }
        if let Request::Mutate { session, op: Op::Batch(batch), .. } = &mut request {
            let needs = |dir: &InodeId| [RequiredRight::Inode(*dir, Right::Write)];
            batch.wanted_delegations.dirs.truncate(WANTED_DIRS_MAX);
            batch
                .wanted_delegations
                .dirs
                .retain(|dir| self.check_all_rights(caller, *session, needs(dir)).is_ok());
            if batch.is_from_earlier_session(*session) {
                // The batch was queued in an earlier session, and the user may have lost a right
                // since (R118). A change in a directory that the user may no longer write gets the
                // root directory as its target, which makes the state machine drop that change.
                for dir in batch
                    .changes
                    .iter_mut()
                    .take(CHANGES_PER_BATCH_MAX)
                    .map(|change| &mut change.dir)
                {
                    let is_new = self.voter.peek(|_, r| r.attr(*dir) == Err(FsError::Stale));
                    if !is_new.unwrap_or(false)
                        && self.check_all_rights(caller, *session, needs(dir)).is_err()
                    {
                        *dir = InodeId::ROOT;
                    }
                }
            }
        }
        match request {
            Request::Query { session, query } => {
                Response::Query(self.query_as_caller(caller, session, query).await)
            }
            Request::Mutate { session, sequence, answered_below, ref op, .. } => {
                // The limit of remembered replies is checked before the rights, because a refusal
                // of the operation would add a remembered reply, too.
                let distance = sequence.0.saturating_sub(answered_below.0);
                if let Err(again) = self.users.check_reply_limit(caller.rights.user, distance) {
                    return Response::Op(Err(again));
                }
                let Err(e) = self.check_op(caller, session, op) else {
                    return self.respond(peer, Some(caller), request).await;
                };
                *refusal = Some(e.clone());
                let call = Call { session, sequence, answered_below };
                Response::Op(Box::pin(self.deny_unauthorized(call, e)).await)
            }
            Request::Admin(call) => {
                Response::Admin(Box::pin(self.admin_as_caller(peer, caller, call)).await)
            }
            // `respond` refuses `Node` and `Shard` requests from every client.
            Request::Session(_) | Request::Node(_) | Request::Shard(_) => {
                self.respond(peer, Some(caller), request).await
            }
        }
    }

    pub(super) async fn query_as_caller(
        self: &Arc<Self>,
        caller: &Caller,
        session: SessionId,
        query: Query,
    ) -> FsResult<QueryReply> {
        if !caller.is_query_checked {
            self.check_all_rights(caller, session, query.required_rights())?;
        }
        let rights = &caller.rights;
        let may_read = |volume: VolumeId| rights.right_in(volume).is_some();
        match query {
            Query::Rights(None) => Ok(QueryReply::Rights(Rights::clone(rights))),
            Query::Resolve { path } if rights.right_everywhere.is_none() => {
                let top = self.volume_root_depth(rights, &path)?;
                let mut attr = self.resolve(NO_SESSION, InodeId::ROOT, &path[..top]).await?;
                if path.len() > top {
                    attr = self.resolve(session, attr.inode, &path[top..]).await?;
                }
                self.check_all_rights(
                    caller,
                    session,
                    [RequiredRight::Inode(attr.inode, Right::Read)],
                )
                .map_err(|e| if e == FsError::Stale { FsError::NotFound } else { e })?;
                Ok(QueryReply::Attr(attr))
            }
            Query::Fetch(inode, ahead) => {
                crate::base::count(&self.counts.queries);
                self.fetch(session, inode, None, &ahead, Some(rights)).await
            }
            Query::Parent(_) => match self.counted_query(session, query).await? {
                QueryReply::Attr(parent) => {
                    self.check_all_rights(
                        caller,
                        session,
                        [RequiredRight::Inode(parent.inode, Right::Read)],
                    )?;
                    Ok(QueryReply::Attr(parent))
                }
                other => Ok(other),
            },
            query => match self.counted_query(session, query).await? {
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
    fn volume_root_depth(&self, rights: &Rights, path: &[Name]) -> FsResult<usize> {
        // The path's text stops before the first component that isn't UTF-8 or contains a '/'. So
        // one component can't pose as several.
        let names = path.iter().map_while(|name| str::from_utf8(name).ok());
        let text = names.take_while(|name| !name.contains('/')).collect::<Vec<_>>().join("/");
        if let Some(volume) = rights.volume_at(&text) {
            return Ok(volume.path.split('/').count());
        }
        let job = text.strip_prefix(JOBS_PATH).and_then(|rest| rest.strip_prefix('/'));
        let number = job.and_then(|rest| rest.split('/').next()?.rsplit_once('-')?.1.parse().ok());
        let number = number.ok_or(FsError::NotFound)?;
        match self.voter.peek(|_, r| r.volume_of_job(number)).map_err(fs_error)? {
            Ok(volume) if rights.right_in(volume).is_some() => Ok(3),
            Ok(_) | Err(FsError::NoJob(_)) => Err(FsError::NotFound),
            Err(e) => Err(e),
        }
    }

    async fn admin_as_caller(
        self: &Arc<Self>,
        peer: &Peer,
        caller: &Caller,
        call: AdminCall,
    ) -> FsResult<AdminReply> {
        let rights = &caller.rights;
        match &call {
            _ if rights.is_operator() => return self.admin(peer.hello.role, call).await,
            // A volume's owner may make some changes to the user table, but not with a token that
            // is restricted to some volumes. Such a token is meant to be passed on, and a right
            // that it granted would outlive the token.
            AdminCall::Change(change)
                if !caller.is_restricted_to_volumes
                    && caller.user_table.may_owner_make_change(rights, change) => {}
            AdminCall::Change(Change::Share { .. }) => {
                let why = "only operators take a right away. The owner gives one, with a token that has no --volume and no --read-only";
                return Err(FsError::Denied(why.into()));
            }
            AdminCall::Volumes => {
                return self.volume_statuses(Some(rights)).await.map(AdminReply::Volumes);
            }
            _ => self.check_all_rights(caller, NO_SESSION, call.required_rights())?,
        }
        if let AdminCall::Store { .. } = call {
            // `Store` takes no permit for long admin calls, because each close in a write-through
            // directory sends it.
            return self.admin(peer.hello.role, call).await;
        }
        let permit = self.users.permits_of(rights.user).long_call_permit()?;
        let (service, rights) = (Arc::clone(self), Arc::clone(rights));
        match call {
            // A user's flush covers only the user's volume. An operator's flush would also wait for
            // the deletes of other users, and reveal their keys if those deletes fail.
            AdminCall::Flush { inode, wait: true } => {
                self.flush_in_volume(inode, &rights).await.map(AdminReply::Flushed)
            }
            AdminCall::Flush { inode, wait: false } => {
                tokio::spawn(
                    async move { (service.flush_in_volume(inode, &rights).await, permit).0 },
                );
                Ok(AdminReply::Flushed(FlushReport::default()))
            }
            AdminCall::Warm { inode } => {
                tokio::spawn(async move { (service.warm(inode).await, permit).0 });
                Ok(AdminReply::Done)
            }
            AdminCall::Usage { since, user } if rights.right_everywhere.is_none() => {
                let own = self.user_table()?.user_of(rights.user).map(|own| own.name.clone());
                if user.is_some() && user != own {
                    return Err(FsError::Denied("a user sees only their own bill".into()));
                }
                let mut lines = self.sum_billing_lines(since, Some(rights.user)).await?;
                // A token that is restricted to some volumes sees only the billing lines of those
                // volumes.
                lines.retain(|line| match line.path.trim_start_matches('/') {
                    _ if !caller.is_restricted_to_volumes => true,
                    path if is_within(path, JOBS_PATH) => rights.jobs.is_some(),
                    path => rights.volume_at(path).is_some(),
                });
                Ok(AdminReply::Usage(lines))
            }
            call => self.admin(peer.hello.role, call).await,
        }
    }
}
