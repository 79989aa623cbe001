//! Authenticates and authorizes S3 requests (R126). The library s3s checks a request's signature,
//! with the secret key that this module supplies. Each handler then checks the rights of its
//! [`Caller`]: for each path before the path is looked up, and for each inode that the handler
//! reads, lists or changes.

use crate::error::from_client_error;
use crate::front::RequestContext;
use crate::server::{Gateway, client_config};
use crate::tree::S3RequestHandler;
use crate::{lock, query};
use ebb_client::{Attr, ClientError, FileSystem, UserWriteBudget};
use ebb_dataplane_protocol::VolumeId;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::token::{Caveat, Claims, Token};
use ebb_http::access::RequireSignature;
use ebb_metaplane_protocol::rights::TokenRights;
pub(crate) use ebb_metaplane_protocol::user_table::AccessRight;
use ebb_metaplane_protocol::{FsError, Query};
use hyper::header::AUTHORIZATION;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::path::S3Path;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The user name of requests that are signed with the operator's key. No real user can have it.
pub(crate) const OPERATOR_USER_NAME: &str = "ebb:operator";
/// The prefix of the operator's access key.
const ADMIN_ACCESS_KEY_ID_PREFIX: &str = "EBBGW";
/// How long a token's rights are cached, before the leader is asked again.
const CACHED_RIGHTS_AGE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of one user's concurrent calls to the metadata leader. This is half of what the
/// gateway's shared connection allows.
const META_RPCS_IN_FLIGHT_PER_USER_MAX: usize = 128;
/// Maximum number of one user's concurrent listings. Each listing can take several MB of memory
/// while it is built.
const LISTINGS_IN_FLIGHT_PER_USER_MAX: usize = 32;
/// Maximum number of tokens whose rights are cached. A full cache is cleared.
const CACHED_TOKENS_MAX: usize = 4_096;

/// The credentials of an S3 client.
#[derive(Clone)]
pub struct S3Credentials {
    /// The access key id, which S3 clients take from `AWS_ACCESS_KEY_ID`.
    pub access_key_id: String,
    /// The secret key, which S3 clients take from `AWS_SECRET_ACCESS_KEY`.
    pub secret_access_key: String,
}

impl S3Credentials {
    /// Returns the operator's S3 credentials, which may do everything at a gateway. They are
    /// derived from the cluster key, and don't reveal the cluster key.
    pub fn for_operator(key: &ClusterKey) -> Self {
        let name = hex::encode_upper(&key.sign(&[b"ebb-gateway-access"])[..8]);
        let secret = hex::encode(key.sign(&[b"ebb-gateway-secret"]));
        Self {
            access_key_id: format!("{ADMIN_ACCESS_KEY_ID_PREFIX}{name}"),
            secret_access_key: secret,
        }
    }

    /// Returns the S3 credentials that have the same rights as `token`.
    pub fn from_token(token: &Token) -> Self {
        Self {
            access_key_id: token.claims().access_key(),
            secret_access_key: hex::encode(token.secret()),
        }
    }
}

/// Whether an access key is meant for a gateway, and not for the cluster's bucket.
pub fn is_gateway_access_key(access_key_id: &str) -> bool {
    access_key_id.starts_with(ADMIN_ACCESS_KEY_ID_PREFIX)
        || Claims::of_access_key(access_key_id).is_ok()
}

/// Returns the current time in seconds since 1970.
pub(crate) fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

/// The authenticated sender of a request. It is stored in the request's extensions.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) name: Arc<str>,
    /// The token's claims and rights. `None` for the operator, who has all rights.
    token_claims_and_rights: Option<Arc<(Claims, Mutex<RequestAuthorizationState>)>>,
    limits: Arc<UserLimits>,
}

/// The rights of a token, and when the leader was asked for them.
type RightsWithFetchTime = (Arc<TokenRights>, Instant);

/// The rights of a request's token, and each (volume, read or write) pair that has passed a
/// permission check in this request. The request is aborted if the token loses the right for one of
/// these pairs.
struct RequestAuthorizationState {
    cached_rights: RightsWithFetchTime,
    rights_required_by_request: BTreeSet<(VolumeId, AccessRight)>,
}

/// One user's concurrency limits, so that no user takes all of a shared resource.
struct UserLimits {
    leader_call_permits: Semaphore,
    listing_permits: Semaphore,
    xml_parse_permits: Arc<Semaphore>,
    user_write_budget: Arc<UserWriteBudget>,
}

impl Caller {
    fn rights(&self) -> Option<Arc<TokenRights>> {
        self.token_claims_and_rights
            .as_ref()
            .map(|token| Arc::clone(&lock(&token.1).cached_rights.0))
    }

    /// Waits until the user may begin another listing.
    pub(crate) async fn listing_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.limits.listing_permits.acquire().await.ok()
    }

    /// Returns the user's part of the gateway's write buffer. `None` for the operator, who may use
    /// the whole buffer.
    pub(crate) fn user_write_budget(&self) -> Option<&Arc<UserWriteBudget>> {
        self.token_claims_and_rights.as_ref().map(|_| &self.limits.user_write_budget)
    }

    fn require_right(has: Option<AccessRight>, wanted: AccessRight) -> S3Result<()> {
        match has {
            None => Err(s3_error!(AccessDenied, "this is in no volume of the token")),
            Some(right) if right < wanted => {
                Err(s3_error!(AccessDenied, "the token may only read here"))
            }
            Some(_) => Ok(()),
        }
    }

    /// Fails unless the caller has the `wanted` right on an inode. Also records that the request
    /// relies on this right, so that the request is aborted if the caller's token loses the right
    /// later.
    pub(crate) fn check_right(&self, attr: &Attr, wanted: AccessRight) -> S3Result<()> {
        let Some(token) = &self.token_claims_and_rights else { return Ok(()) };
        let mut rights_in_use = lock(&token.1);
        Self::require_right(rights_in_use.cached_rights.0.right_in(attr.volume), wanted)?;
        rights_in_use.rights_required_by_request.insert((attr.volume, wanted));
        Ok(())
    }

    /// Fails unless the caller has the `wanted` right at the path `names`, which need not exist.
    /// Handlers call this before any lookup, so that a token causes no lookup outside of its
    /// volumes, and can't tell which keys exist outside of them.
    pub(crate) fn check_right_at_path(
        &self,
        names: &[String],
        wanted: AccessRight,
    ) -> S3Result<()> {
        let Some(rights) = self.rights() else { return Ok(()) };
        let own = rights.volume_containing_path(&names.join("/")).map(|volume| volume.right);
        Self::require_right(own.max(rights.cluster_wide_right), wanted)
    }

    /// Returns the names that the caller may see in the folder at the path `names`, or `None` if
    /// the caller may read the whole folder.
    ///
    /// A token gives access only to certain volumes, which are directory trees. In an ancestor
    /// folder of these volumes, the caller sees only the names on the paths to them.
    pub(crate) fn dir_entries_leading_to_token_volumes(
        &self,
        names: &[String],
    ) -> Option<Vec<String>> {
        let rights = self
            .rights()
            .filter(|_| self.check_right_at_path(names, AccessRight::Read).is_err())?;
        Some(rights.visible_names_in_dir(&names.join("/")).into_iter().map(str::to_owned).collect())
    }
}

/// The operator's key, the cache of tokens' rights, and the users' limits.
pub(crate) struct AccessControl {
    operator_credentials: S3Credentials,
    /// The cached rights of each token. The key is the text of the token's claims, without the
    /// expiry time.
    cached_rights_by_claims: Mutex<HashMap<String, RightsWithFetchTime>>,
    /// The concurrency limits of each user who has sent a request. The map is bounded, because the
    /// cluster's user table is.
    limits_by_user: Mutex<HashMap<String, Arc<UserLimits>>>,
}

impl AccessControl {
    pub(crate) fn new(key: &ClusterKey) -> Self {
        Self {
            operator_credentials: S3Credentials::for_operator(key),
            cached_rights_by_claims: Mutex::default(),
            limits_by_user: Mutex::default(),
        }
    }

    fn new_caller(&self, name: &str, token: Option<(Claims, RightsWithFetchTime)>) -> Caller {
        let new = || UserLimits {
            leader_call_permits: Semaphore::new(META_RPCS_IN_FLIGHT_PER_USER_MAX),
            listing_permits: Semaphore::new(LISTINGS_IN_FLIGHT_PER_USER_MAX),
            xml_parse_permits: Arc::new(Semaphore::new(1)),
            user_write_budget: Arc::new(UserWriteBudget::from_config(&client_config())),
        };
        let limits = Arc::clone(
            lock(&self.limits_by_user).entry(name.into()).or_insert_with(|| new().into()),
        );
        let rights_in_use = |cached_rights| {
            Mutex::new(RequestAuthorizationState {
                cached_rights,
                rights_required_by_request: BTreeSet::new(),
            })
        };
        let token =
            token.map(|(claims, cached_rights)| Arc::new((claims, rights_in_use(cached_rights))));
        Caller { name: name.into(), token_claims_and_rights: token, limits }
    }
}

fn access_denied_error(why: &str) -> ClientError {
    FsError::Denied(why.into()).into()
}

const TOKEN_EXPIRED_MESSAGE: &str = "the token has ended: ask for a new one";

impl Gateway {
    /// The rights of a token whose signature was verified, from the cache or from the leader. The
    /// token's expiry is not checked here.
    async fn get_or_fetch_token_rights(
        &self,
        fs: &FileSystem,
        claims: &Claims,
    ) -> ebb_client::Result<RightsWithFetchTime> {
        let mut without_expiry = claims.clone();
        without_expiry.caveats.retain(|caveat| !matches!(caveat, Caveat::Until(_)));
        let text = without_expiry.to_text();
        let cached_rights = lock(&self.access.cached_rights_by_claims).get(&text).cloned();
        if let Some(cached_rights) =
            cached_rights.filter(|(_, asked)| asked.elapsed() < CACHED_RIGHTS_AGE_MAX)
        {
            return Ok(cached_rights);
        }
        let asked = Instant::now();
        let rights = fs.cluster().query(Query::Rights(Some(text.clone()))).await?.into_rights()?;
        let (mut cached_rights, rights) =
            (lock(&self.access.cached_rights_by_claims), Arc::new(rights));
        if cached_rights.len() >= CACHED_TOKENS_MAX {
            cached_rights.clear();
        }
        cached_rights.insert(text, (Arc::clone(&rights), asked));
        Ok((rights, asked))
    }

    /// Refreshes the caller's rights if they are older than [`CACHED_RIGHTS_AGE_MAX`]. One check at
    /// the start is not enough, because an S3 request can last for hours. The refresh fails if the
    /// token has expired, or has lost a right that the request has used.
    async fn recheck_rights(&self, fs: &FileSystem, caller: &Caller) -> ebb_client::Result<()> {
        let Some((claims, rights_in_use)) = caller.token_claims_and_rights.as_deref() else {
            return Ok(());
        };
        if lock(rights_in_use).cached_rights.1.elapsed() < CACHED_RIGHTS_AGE_MAX {
            return Ok(());
        }
        if claims.expires_at_unix_s() <= now_s() {
            return Err(access_denied_error(TOKEN_EXPIRED_MESSAGE));
        }
        Box::pin(self.refresh_caller_token_rights(fs, caller)).await
    }

    /// Checks the caller's rights periodically, and returns the error once access is denied.
    pub(crate) async fn wait_for_access_revocation(
        self: Arc<Self>,
        context: RequestContext,
    ) -> S3Error {
        loop {
            tokio::time::sleep(CACHED_RIGHTS_AGE_MAX / 2).await;
            let Some(caller) = context.caller() else { continue };
            let gateway = Arc::clone(&self);
            let check = async move {
                let fs = gateway.fs().await.ok()?;
                gateway.recheck_rights(fs, &caller).await.err()
            };
            // The request's body polls this future only while it waits for bytes.
            if let Some(e) = ebb_client::run_in_background(&Handle::current(), check).await
                && let refusal = from_client_error(e)
                && *refusal.code() == S3ErrorCode::AccessDenied
            {
                return refusal;
            }
        }
    }

    /// Refreshes a caller's rights. Fails with `Denied` if a right that the caller has used is
    /// gone.
    pub(crate) async fn refresh_caller_token_rights(
        &self,
        fs: &FileSystem,
        caller: &Caller,
    ) -> ebb_client::Result<()> {
        let Some((claims, rights_in_use)) = caller.token_claims_and_rights.as_deref() else {
            return Ok(());
        };
        let cached_rights = self.get_or_fetch_token_rights(fs, claims).await?;
        let mut rights_in_use = lock(rights_in_use);
        if rights_in_use
            .rights_required_by_request
            .iter()
            .any(|(volume, right)| cached_rights.0.right_in(*volume) < Some(*right))
        {
            return Err(access_denied_error("the token has lost a right that this request needs"));
        }
        rights_in_use.cached_rights = cached_rights;
        Ok(())
    }
}

impl S3RequestHandler {
    /// Refreshes the caller's cached rights if they are old. The refresh fails if the token has
    /// expired, or has lost a right that this request has used.
    pub(crate) async fn recheck_rights(&self) -> ebb_client::Result<()> {
        self.gateway.recheck_rights(&self.fs, &self.caller).await
    }

    /// Runs `call`, a call to the metadata leader, within the user's limit of concurrent calls. All
    /// users share one connection, and a user could otherwise fill it with blocked calls, for
    /// example calls that wait for a delegation that the user doesn't return.
    pub(crate) async fn call_leader_with_user_permit<T>(
        &self,
        call: impl Future<Output = ebb_client::Result<T>>,
    ) -> ebb_client::Result<T> {
        let _permit = self.caller.limits.leader_call_permits.acquire().await;
        self.recheck_rights().await?;
        call.await
    }
}

/// The hooks for authentication and authorization that the S3 library s3s calls before each
/// handler.
pub(crate) struct S3AuthHooks(pub(crate) Arc<Gateway>);

#[async_trait::async_trait]
impl S3Auth for S3AuthHooks {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let operator = &self.0.access.operator_credentials;
        if access_key == operator.access_key_id {
            return Ok(operator.secret_access_key.as_str().into());
        }
        match Claims::of_access_key(access_key) {
            Ok(claims) => Ok(hex::encode(claims.secret(&self.0.cluster_key)).into()),
            Err(_) => Err(s3_error!(InvalidAccessKeyId, "`ebb env` prints the key for a gateway")),
        }
    }
}

#[async_trait::async_trait]
impl S3Access for S3AuthHooks {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        // Refuse AWS Signature Version 2 in a header: it doesn't cover the body. Presigned URLs of
        // version 2 are allowed, because boto3 makes them by default.
        let mut signatures = cx.headers().get_all(AUTHORIZATION).iter();
        if signatures.any(|value| !value.as_bytes().starts_with(b"AWS4-")) {
            return Err(s3_error!(AccessDenied, "sign requests with version 4"));
        }
        RequireSignature.check(cx).await?;
        let context: RequestContext = cx.extensions_mut().get().cloned().unwrap_or_default();
        let access_key = cx.credentials().map_or("", |key| &key.access_key);
        let caller = if access_key == self.0.access.operator_credentials.access_key_id {
            context.set_user_and_audit_info(OPERATOR_USER_NAME.into(), None);
            context.reserve_user_request_slot(&self.0, &OPERATOR_USER_NAME.into())?;
            self.0.access.new_caller(OPERATOR_USER_NAME, None)
        } else {
            let claims = Claims::of_access_key(access_key).map_err(|_| s3_error!(AccessDenied))?;
            let path = match cx.s3_path() {
                S3Path::Root => String::new(),
                S3Path::Bucket { bucket } => bucket.to_string(),
                S3Path::Object { bucket, key } => format!("{bucket}/{key}"),
            };
            let user: Arc<str> = claims.user.as_str().into();
            context.set_user_and_audit_info(
                Arc::clone(&user),
                Some((cx.s3_op().name().to_owned(), path)),
            );
            if claims.expires_at_unix_s() <= now_s() {
                return Err(s3_error!(ExpiredToken, "{TOKEN_EXPIRED_MESSAGE}"));
            }
            context.reserve_user_request_slot(&self.0, &user)?;
            let cached_rights = self
                .0
                .get_or_fetch_token_rights(self.0.fs().await?, &claims)
                .await
                .map_err(from_client_error)?;
            self.0.access.new_caller(&user, Some((claims, cached_rights)))
        };
        query::check_operation(cx.s3_op().name(), cx.uri())?;
        if !matches!(cx.s3_op().name(), "PutObject" | "UploadPart") {
            context.set_xml_parse_semaphore(Arc::clone(&caller.limits.xml_parse_permits));
        }
        context.set_caller(caller.clone());
        cx.extensions_mut().insert(caller);
        Ok(())
    }
}
