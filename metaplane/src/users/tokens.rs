//! Validates users' tokens, and finds the rights that the user table gives them. Serves no token
//! while this metadata shard's table may lack a revocation. `server/token_check.rs` checks each
//! request against the rights.

use crate::base::ShardContext;
use ebb_dataplane_protocol::SessionId;
use ebb_dataplane_protocol::token::{Caveat, Claims, MACHINE_ID_PREFIX};
use ebb_metaplane_protocol::rights::{
    JOBS_PATH, RequiredRight, SessionTokenInfo, TokenRights, read_only_token_error,
};
use ebb_metaplane_protocol::user_table::{AccessRight, UserTable};
use ebb_metaplane_protocol::{FsError, FsResult, Request};
use ebb_namespace::StateReader;
use ebb_rpc::Mutex;
use ebb_voter::raft::clock;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of tokens whose rights are cached. At the limit, the cache is cleared.
const CACHED_TOKEN_RIGHTS_MAX: usize = 4_096;
/// Maximum age of a metadata shard's copy of the user table, which is fetched from the first shard.
/// A shard whose copy exceeds this age tells all token-authenticated clients to retry later. So a
/// revoked token stops working even if the shards can't reach each other.
const USER_TABLE_AGE_MAX: Duration = Duration::from_secs(3);
/// The same for the user table of a read-only cluster, which is read from the bucket (R260).
const FOLLOWED_USER_TABLE_AGE_MAX: Duration = Duration::from_secs(30);

/// The sender of a request, whose token is valid now.
pub(crate) struct AuthenticatedCaller {
    pub(crate) token_info: SessionTokenInfo,
    pub(crate) rights: Arc<TokenRights>,
    pub(crate) user_table: Arc<UserTable>,
    /// Whether the token has a caveat that limits it to some volumes.
    pub(crate) is_restricted_to_volumes: bool,
    /// Whether the request is a query that has already passed the checks of its session and its
    /// access rights.
    pub(crate) is_query_already_authorized: bool,
}

impl AuthenticatedCaller {
    /// Whether this caller may use a session. `opener` describes the token with which the session
    /// was opened. All of these must hold:
    /// - The caller has that token, or a renewal of it.
    /// - The caller's token doesn't expire before the opener's. A user can derive a shorter-lived
    ///   token for another person, who must not take over the user's session.
    /// - No access right was taken from the user since the session was opened, and the opener's
    ///   token isn't revoked.
    pub(crate) fn can_use_session_opened_by(&self, opener: &SessionTokenInfo) -> bool {
        let is_same_token = SessionTokenInfo::is_same_holder(Some(opener), Some(&self.token_info))
            && opener.expires_at_unix_s <= self.token_info.expires_at_unix_s;
        is_same_token && !self.user_table.has_session_user_lost_rights(opener)
    }

    pub(crate) fn check_right(
        &self,
        r: StateReader<'_>,
        session: SessionId,
        need: RequiredRight,
    ) -> FsResult<()> {
        let rights = &self.rights;
        match need {
            _ if rights.is_operator() => Ok(()),
            RequiredRight::Inode(inode, right) => rights.check(r.volume_of_inode(inode)?, right),
            RequiredRight::Handle(handle, right) => {
                rights.check(r.volume_of_handle(session, handle)?, right)
            }
            RequiredRight::Job(job) => match rights.right_in(r.volume_of_job(job)?) {
                Some(AccessRight::Write) => Ok(()),
                Some(AccessRight::Read) => Err(read_only_token_error()),
                None => Err(FsError::NoJob(job)),
            },
            RequiredRight::NewJob if rights.own_jobs_right == Some(AccessRight::Write) => Ok(()),
            RequiredRight::NewJob => Err(FsError::Denied(format!(
                "a job needs a token that may write, for all volumes or for /{JOBS_PATH}"
            ))),
            RequiredRight::Operator(what) => Err(FsError::Denied(format!(
                "{what} is for operators, who have the cluster key or an admin's token"
            ))),
        }
    }
}

/// The rights that follow from the user table, and how current that table is.
#[derive(Default)]
struct RightsCache {
    /// The version of the user table from which the cached rights follow.
    user_table_version: u64,
    /// The rights of each recently used token, keyed by the hash that identifies the token.
    rights_by_token_identity_hash: HashMap<u128, Arc<TokenRights>>,
    /// When this metadata shard last requested a copy of the user table, with success, from the
    /// first shard, which owns the table. The copy is trusted only for a limited time from then on,
    /// like a lease. Only this process checks that time, so the local monotonic clock is enough.
    user_table_fetched_at: Option<Instant>,
    /// In a read-only cluster: when the last read of the bucket's user table began that found
    /// nothing newer than this shard's (R260).
    matched_bucket_user_table_at: Option<Instant>,
    /// Why the last such read has failed.
    bucket_user_table_error: Option<String>,
}

/// Validates tokens, and caches the rights of the recently used ones.
pub(crate) struct TokenAuthenticator {
    context: Arc<ShardContext>,
    cache: Mutex<RightsCache>,
}

impl TokenAuthenticator {
    pub(crate) fn new(context: &Arc<ShardContext>) -> Self {
        Self { context: Arc::clone(context), cache: Mutex::default() }
    }

    /// Records that this metadata shard has fetched the user table from the first shard, with a
    /// request that was sent at the time `at`. The copy includes all changes up to that time.
    pub(crate) fn record_user_table_fetch(&self, at: Instant) {
        self.cache.lock().user_table_fetched_at = Some(at);
    }

    /// Records the outcome of a read of the bucket's user table, which began at the time `at`.
    pub(crate) fn record_read_of_bucket_user_table(
        &self,
        at: Instant,
        outcome: Result<(), String>,
    ) {
        let mut cache = self.cache.lock();
        if outcome.is_ok() {
            cache.matched_bucket_user_table_at = Some(at);
        }
        cache.bucket_user_table_error = outcome.err();
    }

    /// Whether this is a read-only cluster that may have missed a revocation (R260).
    fn may_lack_change_of_users(&self, r: StateReader<'_>) -> FsResult<bool> {
        if !self.context.config.bucket.read_only || r.user_table_version()? == 0 {
            return Ok(false);
        }
        let matched_at = self.cache.lock().matched_bucket_user_table_at;
        Ok(matched_at.is_none_or(|at| at.elapsed() > FOLLOWED_USER_TABLE_AGE_MAX))
    }

    /// The status' warning while a read-only cluster serves no token.
    pub(crate) fn followed_user_table_warning(&self) -> FsResult<Option<String>> {
        let is_old = self.context.read_state(|r| self.may_lack_change_of_users(r))?;
        let why = self.cache.lock().bucket_user_table_error.clone();
        Ok(why.filter(|_| is_old).map(|why| {
            format!(
                "no token is served, because `.ebb/users` in the bucket can't be used: {why}. \
                 Repair that, or run `ebb down` and `ebb up` here"
            )
        }))
    }

    /// Whether this voter's user table accepts a token. The voter needn't lead.
    pub(crate) fn is_token_in_user_table(&self, claims: &Claims) -> bool {
        let hash = claims.token_identity_hash();
        self.context.read_state(|r| self.validate_token_and_get_rights(r, claims, hash)).is_ok()
    }

    /// Validates a token, and returns the rights that the user table gives it now. Fails with
    /// `Denied` if the token was revoked or has expired.
    ///
    /// If `request` is a query, also checks whether the token allows the query. That saves a second
    /// read of the state machine, which would add a tenth to the query's time.
    pub(crate) fn authenticate_token(
        &self,
        claims: &Claims,
        token_identity_hash: u128,
        request: Option<&Request>,
    ) -> FsResult<AuthenticatedCaller> {
        self.context.read_state(|r| {
            if self.may_lack_change_of_users(r)? {
                return Err(crate::base::retry_later_error(
                    "this read-only cluster can't tell whether the token was revoked",
                ));
            }
            let mut caller = self.validate_token_and_get_rights(r, claims, token_identity_hash)?;
            if let Some(Request::Query { session, query }) = request {
                let is_own = |opener: SessionTokenInfo| {
                    caller.can_use_session_opened_by(&opener)
                        && opener.user_table_version <= caller.token_info.user_table_version
                };
                caller.is_query_already_authorized =
                    r.session_token_info(*session)?.is_some_and(is_own)
                        && query
                            .required_rights()
                            .into_iter()
                            .all(|need| caller.check_right(r, *session, need).is_ok());
            }
            Ok(caller)
        })
    }

    fn validate_token_and_get_rights(
        &self,
        r: StateReader<'_>,
        claims: &Claims,
        token_identity_hash: u128,
    ) -> FsResult<AuthenticatedCaller> {
        let expires_at_unix_s = claims.expires_at_unix_s();
        if expires_at_unix_s <= (clock::wall_clock().0 / 1_000_000_000).unsigned_abs() {
            return Err(FsError::Denied("the token has ended: get a new one".into()));
        }
        let table = self.context.load_user_table_cached(r)?;
        if let Some(id) = claims.id().filter(|id| table.is_token_revoked(id)) {
            let advice = match id.starts_with(MACHINE_ID_PREFIX) {
                true => "use another machine, or run `ebb token revoke --undo`",
                false => "ask for a new one",
            };
            return Err(FsError::Denied(format!("the token {id} was revoked: {advice}")));
        }
        let mut known = self.cache.lock();
        if std::mem::replace(&mut known.user_table_version, table.version) != table.version {
            known.rights_by_token_identity_hash.clear();
        }
        if !self.context.shard.is_first_shard()
            && known.user_table_fetched_at.is_none_or(|at| at.elapsed() > USER_TABLE_AGE_MAX)
        {
            return Err(crate::base::retry_later_error(
                "this metadata shard may have an old user table",
            ));
        }
        let rights = match known.rights_by_token_identity_hash.get(&token_identity_hash) {
            Some(rights) => Arc::clone(rights),
            None => {
                let rights = Arc::new(table.rights(claims)?);
                if known.rights_by_token_identity_hash.len() >= CACHED_TOKEN_RIGHTS_MAX {
                    known.rights_by_token_identity_hash.clear();
                }
                known
                    .rights_by_token_identity_hash
                    .insert(token_identity_hash, Arc::clone(&rights));
                rights
            }
        };
        Ok(AuthenticatedCaller {
            is_query_already_authorized: false,
            is_restricted_to_volumes: claims
                .caveats
                .iter()
                .any(|c| matches!(c, Caveat::Volumes(_))),
            token_info: SessionTokenInfo {
                user: rights.user,
                token_identity_hash,
                expires_at_unix_s,
                user_table_version: table.version,
                id: claims.id().map(str::to_owned),
            },
            rights,
            user_table: table,
        })
    }
}
