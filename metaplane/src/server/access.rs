//! The requests of tokens: each is checked here once, before any look-up in S3, recall or wait
//! (R116, R117, R120). A caller with the cluster key doesn't come here.
//!
//! An inode that the token may not read gets the error of one that doesn't exist. An inode that
//! doesn't exist is refused, too: it may be made before the command is applied.

use super::Call;
use crate::base::fs_error;
use crate::service::Service;
use ebb_dataplane_protocol::token::{Caveat, Claims};
use ebb_dataplane_protocol::{InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::batch::{CHANGES_MAX, WANTED_MAX};
use ebb_metaplane_protocol::op::Name;
use ebb_metaplane_protocol::rights::{Holder, JOBS_PATH, Need, Rights, read_only};
use ebb_metaplane_protocol::roster::{Change, Right, Roster, is_within};
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, FsError, FsResult, Op, Query, QueryReply, Request, Response, SessionCall,
};
use ebb_namespace::Reader;
use ebb_rpc::server::Peer;
use ebb_voter::raft::clock;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// With the rights of more tokens in memory, all are forgotten.
const RIGHTS_KEPT_MAX: usize = 4_096;
/// Another metadata shard serves tokens for this long after it last asked the first one for the
/// roster. So a revoked token is dead there even if the shards can't reach each other.
const ROSTER_AGE_MAX: Duration = Duration::from_secs(3);

/// Stands for no session.
const NOBODY: SessionId = SessionId(0);

/// The roster, and the rights that follow from it.
#[derive(Default)]
struct Known {
    roster: Arc<Roster>,
    /// By [`Claims::principal`].
    rights: HashMap<u128, Arc<Rights>>,
    /// When the question was sent that the first metadata shard has answered last. It begins a
    /// lease that this process holds, so it is by the machine's clock.
    followed: Option<Instant>,
}

/// What the leader remembers of the roster.
#[derive(Default)]
pub(crate) struct Access(Mutex<Known>);

impl Access {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that this shard has the roster that the first one had at this time.
    pub(crate) fn followed(&self, at: Instant) {
        self.known().followed = Some(at);
    }
}

/// A token that is valid now.
pub(crate) struct Caller {
    pub(crate) holder: Holder,
    pub(crate) rights: Arc<Rights>,
    roster: Arc<Roster>,
    /// The token is for some volumes only.
    is_narrowed: bool,
    /// The request is a query whose session and needs are checked already.
    pub(super) may_ask: bool,
}

impl Caller {
    /// Whether a session is this token's, and may go on. One that ends sooner than the opener's may
    /// be a copy that was narrowed for somebody else.
    fn owns(&self, opener: &Holder) -> bool {
        let is_its = opener.principal == self.holder.principal && opener.until <= self.holder.until;
        is_its && !self.roster.has_lost(opener)
    }

    fn check(&self, r: Reader<'_>, session: SessionId, need: Need) -> FsResult<()> {
        let rights = &self.rights;
        match need {
            _ if rights.is_operator() => Ok(()),
            Need::Inode(inode, right) => rights.check(r.volume_of_inode(inode)?, right),
            Need::Handle(handle, right) => {
                rights.check(r.volume_of_handle(session, handle)?, right)
            }
            Need::Job(job) => match rights.right_in(r.volume_of_job(job)?) {
                Some(Right::Write) => Ok(()),
                Some(Right::Read) => Err(read_only()),
                None => Err(FsError::NoJob(job)),
            },
            Need::NewJob if rights.jobs == Some(Right::Write) => Ok(()),
            Need::NewJob => Err(FsError::Denied(format!(
                "a job needs a token that may write, for all volumes or for /{JOBS_PATH}"
            ))),
            Need::Operator(what) => Err(FsError::Denied(format!(
                "{what} is for operators, who have the cluster key or an admin's token"
            ))),
        }
    }
}

/// The session that a request acts in.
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

/// The response that has this error.
pub(super) fn failure(request: &Request, error: FsError) -> Response {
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
    /// The present roster.
    pub(crate) fn roster(&self) -> FsResult<Arc<Roster>> {
        self.voter.peek(|_, r| self.roster_in(r)).map_err(fs_error)?
    }

    fn roster_in(&self, r: Reader<'_>) -> FsResult<Arc<Roster>> {
        let mut known = self.access.known();
        if known.roster.version != r.roster_version()? {
            known.roster = Arc::new(r.roster()?);
            known.rights.clear();
        }
        Ok(Arc::clone(&known.roster))
    }

    /// What a token allows now. `Denied` if it was revoked, or has ended. The same look at the
    /// state checks the usual query, because each look costs a tenth of its time.
    pub(super) fn caller(
        &self,
        claims: &Claims,
        principal: u128,
        request: Option<&Request>,
    ) -> FsResult<Caller> {
        let look = self.voter.peek(|_, r| {
            let mut caller = self.caller_in(r, claims, principal)?;
            if let Some(Request::Query { session, query }) = request {
                let is_own =
                    |opener: Holder| caller.owns(&opener) && opener.roster <= caller.holder.roster;
                caller.may_ask = r.holder_of(*session)?.is_some_and(is_own)
                    && query
                        .needs()
                        .into_iter()
                        .all(|need| caller.check(r, *session, need).is_ok());
            }
            Ok(caller)
        });
        look.map_err(fs_error)?
    }

    fn caller_in(&self, r: Reader<'_>, claims: &Claims, principal: u128) -> FsResult<Caller> {
        let until = claims.until();
        if until <= (clock::day().0 / 1_000_000_000).unsigned_abs() {
            return Err(FsError::Denied("the token has ended: get a new one".into()));
        }
        let roster = self.roster_in(r)?;
        let mut known = self.access.known();
        if !self.shard.is_first() && known.followed.is_none_or(|at| at.elapsed() > ROSTER_AGE_MAX) {
            return Err(crate::base::again("this metadata shard may have an old roster"));
        }
        let rights = match known.rights.get(&principal).filter(|r| r.roster == roster.version) {
            Some(rights) => Arc::clone(rights),
            None => {
                let rights = Arc::new(roster.rights(claims)?);
                if known.rights.len() >= RIGHTS_KEPT_MAX {
                    known.rights.clear();
                }
                known.rights.insert(principal, Arc::clone(&rights));
                rights
            }
        };
        Ok(Caller {
            may_ask: false,
            is_narrowed: claims.caveats.iter().any(|c| matches!(c, Caveat::Volumes(_))),
            holder: Holder { user: rights.user, principal, until, roster: roster.version },
            rights,
            roster,
        })
    }

    /// Whether a session exists, and is the caller's.
    async fn is_callers(&self, caller: &Caller, session: SessionId) -> FsResult<bool> {
        let opener = || self.voter.peek(|_, r| r.holder_of(session)).map_err(fs_error)?;
        let opener = match opener()? {
            None if session != NOBODY && Box::pin(self.admit(session)).await? => opener()?,
            known => known,
        };
        match opener.filter(|opener| caller.owns(opener)) {
            // The old roster may allow more, and no later change would end this session (R118).
            Some(opener) if opener.roster > caller.holder.roster => {
                Err(ebb_namespace::again("this metadata shard has an old roster"))
            }
            opener => Ok(opener.is_some()),
        }
    }

    fn check_all(
        &self,
        caller: &Caller,
        session: SessionId,
        needs: impl IntoIterator<Item = Need>,
    ) -> FsResult<()> {
        let look = self.voter.peek(|_, r| {
            needs.into_iter().enumerate().try_for_each(|(i, need)| {
                match caller.check(r, session, need) {
                    // The first inode is in a volume here, and a volume is in one shard.
                    Err(FsError::Elsewhere { .. }) if i > 0 => Err(FsError::CrossDevice),
                    checked => checked,
                }
            })
        });
        look.map_err(fs_error)?
    }

    /// Checks an operation's rights, and that its user has room for what it takes (R122, R123).
    fn check_op(&self, caller: &Caller, session: SessionId, op: &Op) -> FsResult<()> {
        let needs = op.needs();
        self.check_all(caller, session, needs.iter().copied())?;
        self.users.check_records(caller.rights.user, op)?;
        if !op.grants_write() || !self.users.has_overfull() {
            return Ok(());
        }
        let volume = self.voter.peek(|_, r| match needs.first() {
            Some(Need::Inode(inode, _)) => r.volume_of_inode(*inode),
            Some(Need::Handle(handle, _)) => r.volume_of_handle(session, *handle),
            _ => Ok(VolumeId::NONE),
        });
        self.users.check_dirty(volume.map_err(fs_error)??)
    }

    /// Answers the request of a token. Sets `refusal` if its operation isn't allowed, whatever
    /// reply the log remembers for its sequence.
    pub(super) async fn respond_to_token(
        self: &Arc<Self>,
        peer: &Peer,
        caller: &Caller,
        mut request: Request,
        refusal: &mut Option<FsError>,
    ) -> Response {
        if let Some(session) = session_of(&request).filter(|_| !caller.may_ask) {
            match (self.is_callers(caller, session).await, &mut request) {
                (Ok(true), _) => {}
                // A read needs no session.
                (Ok(false), Request::Query { session, .. }) => *session = NOBODY,
                (Ok(false), _) => return failure(&request, FsError::SessionExpired),
                (Err(e), _) => return failure(&request, e),
            }
        }
        if let Request::Mutate { session, op: Op::Batch(batch), .. } = &mut request {
            let needs = |dir: &InodeId| [Need::Inode(*dir, Right::Write)];
            batch.wanted.dirs.truncate(WANTED_MAX);
            batch.wanted.dirs.retain(|dir| self.check_all(caller, *session, needs(dir)).is_ok());
            if batch.is_late_in(*session) {
                // A right may have been lost since (R118). The log drops changes in the root.
                for dir in batch.changes.iter_mut().take(CHANGES_MAX).map(|change| &mut change.dir)
                {
                    let is_new = self.voter.peek(|_, r| r.attr(*dir) == Err(FsError::Stale));
                    if !is_new.unwrap_or(false)
                        && self.check_all(caller, *session, needs(dir)).is_err()
                    {
                        *dir = InodeId::ROOT;
                    }
                }
            }
        }
        match request {
            Request::Query { session, query } => {
                Response::Query(self.query_of(caller, session, query).await)
            }
            Request::Mutate { session, sequence, answered_below, ref op, .. } => {
                // This comes first, because a refusal is remembered, too.
                let distance = sequence.0.saturating_sub(answered_below.0);
                if let Err(again) = self.users.check_replies(caller.rights.user, distance) {
                    return Response::Op(Err(again));
                }
                let Err(e) = self.check_op(caller, session, op) else {
                    return self.respond(peer, Some(caller), request).await;
                };
                *refusal = Some(e.clone());
                let call = Call { session, sequence, answered_below };
                Response::Op(Box::pin(self.deny(call, e)).await)
            }
            Request::Admin(call) => {
                Response::Admin(Box::pin(self.admin_of(peer, caller, call)).await)
            }
            // `respond` refuses the last two to every client.
            Request::Session(_) | Request::Node(_) | Request::Shard(_) => {
                self.respond(peer, Some(caller), request).await
            }
        }
    }

    pub(super) async fn query_of(
        self: &Arc<Self>,
        caller: &Caller,
        session: SessionId,
        query: Query,
    ) -> FsResult<QueryReply> {
        if !caller.may_ask {
            self.check_all(caller, session, query.needs())?;
        }
        let rights = &caller.rights;
        let may_read = |volume: VolumeId| rights.right_in(volume).is_some();
        match query {
            Query::Rights(None) => Ok(QueryReply::Rights(Rights::clone(rights))),
            Query::Resolve { path } if rights.everywhere.is_none() => {
                let top = self.top_of(rights, &path)?;
                let mut attr = self.resolve(NOBODY, InodeId::ROOT, &path[..top]).await?;
                if path.len() > top {
                    attr = self.resolve(session, attr.inode, &path[top..]).await?;
                }
                self.check_all(caller, session, [Need::Inode(attr.inode, Right::Read)])
                    .map_err(|e| if e == FsError::Stale { FsError::NotFound } else { e })?;
                Ok(QueryReply::Attr(attr))
            }
            Query::Fetch(inode, ahead) => {
                crate::base::count(&self.counts.queries);
                self.fetch(session, (inode, None), &ahead, Some(rights)).await
            }
            Query::Parent(_) => match self.counted_query(session, query).await? {
                QueryReply::Attr(parent) => {
                    self.check_all(caller, session, [Need::Inode(parent.inode, Right::Read)])?;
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

    /// How many names of a path lead to one of the token's volumes or jobs. `NotFound` if none do.
    fn top_of(&self, rights: &Rights, path: &[Name]) -> FsResult<usize> {
        // Each name must be one name of the text.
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

    async fn admin_of(
        self: &Arc<Self>,
        peer: &Peer,
        caller: &Caller,
        call: AdminCall,
    ) -> FsResult<AdminReply> {
        let rights = &caller.rights;
        match &call {
            _ if rights.is_operator() => return self.admin(peer.hello.role, call).await,
            // A token for some volumes is made to be handed on, and a right would outlive it.
            AdminCall::Change(change)
                if !caller.is_narrowed && caller.roster.is_owners_to_make(rights, change) => {}
            AdminCall::Change(Change::Share { .. }) => {
                let why = "only operators take a right away. The owner gives one, with a token that has no --volume and no --read-only";
                return Err(FsError::Denied(why.into()));
            }
            AdminCall::Volumes => return self.volumes(Some(rights)).await.map(AdminReply::Volumes),
            _ => self.check_all(caller, NOBODY, call.needs())?,
        }
        if let AdminCall::Store { .. } = call {
            // Each close in a write-through directory sends this.
            return self.admin(peer.hello.role, call).await;
        }
        let errand = self.users.turns(rights.user).errand()?;
        let (service, rights) = (Arc::clone(self), Arc::clone(rights));
        match call {
            // An operator's flush also waits for the deletes of others, and names those that fail.
            AdminCall::Flush { inode, wait: true } => {
                self.flush_in_volume(inode, &rights).await.map(AdminReply::Flushed)
            }
            AdminCall::Flush { inode, wait: false } => {
                tokio::spawn(
                    async move { (service.flush_in_volume(inode, &rights).await, errand).0 },
                );
                Ok(AdminReply::Flushed(FlushReport::default()))
            }
            AdminCall::Warm { inode } => {
                tokio::spawn(async move { (service.warm(inode).await, errand).0 });
                Ok(AdminReply::Done)
            }
            AdminCall::Usage { since, user } if rights.everywhere.is_none() => {
                let own = self.roster()?.user_of(rights.user).map(|own| own.name.clone());
                if user.is_some() && user != own {
                    return Err(FsError::Denied("a user sees only their own bill".into()));
                }
                let mut lines = self.usage(since, Some(rights.user)).await?;
                // A narrowed token sees the lines of its own volumes.
                lines.retain(|line| match line.path.trim_start_matches('/') {
                    _ if !caller.is_narrowed => true,
                    path if is_within(path, JOBS_PATH) => rights.jobs.is_some(),
                    path => rights.volume_at(path).is_some(),
                });
                Ok(AdminReply::Usage(lines))
            }
            call => self.admin(peer.hello.role, call).await,
        }
    }
}
