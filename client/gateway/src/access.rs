//! Who may do what (R126). s3s checks a request's signature with the secret from here. Each handler
//! then asks its [`Caller`] about each path before it looks there, and about each inode that it
//! reads, lists or changes.

use crate::error::of_client;
use crate::front::Intake;
use crate::lock;
use crate::server::{Gateway, client_config};
use crate::tree::Tree;
use ebb_client::{Attr, ClientError, FileSystem, WriteShare};
use ebb_dataplane_protocol::VolumeId;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::token::{Caveat, Claims, Token};
use ebb_http::access::Signed;
use ebb_metaplane_protocol::rights::Rights;
pub(crate) use ebb_metaplane_protocol::roster::Right;
use ebb_metaplane_protocol::{FsError, Query, QueryReply};
use hyper::header::AUTHORIZATION;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::path::S3Path;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The name of who has the operator's key. No user can have it.
pub(crate) const OPERATOR: &str = "ebb:operator";
/// The beginning of the operator's access key.
const OPERATORS_KEY: &str = "EBBGW";
/// How long the leader's word on a token counts.
const RIGHTS_AGE_MAX: Duration = Duration::from_secs(2);
/// Calls of one user at the leader: half of what the gateway's connection may have in progress.
const CALLS_MAX: usize = 128;
/// Listings of one user that are being made. Each can have some MB until it is a reply.
const LISTINGS_MAX: usize = 32;
/// Tokens whose rights are remembered.
const KNOWN_MAX: usize = 4_096;

/// The credentials of an S3 client.
#[derive(Clone)]
pub struct S3Key {
    /// For `AWS_ACCESS_KEY_ID`.
    pub access: String,
    /// For `AWS_SECRET_ACCESS_KEY`.
    pub secret: String,
}

impl S3Key {
    /// The key that may do everything at a gateway. It doesn't give the cluster's key away.
    pub fn of_operator(key: &ClusterKey) -> Self {
        let name = hex::encode_upper(&key.sign(&[b"ebb-gateway-access"])[..8]);
        let secret = hex::encode(key.sign(&[b"ebb-gateway-secret"]));
        Self { access: format!("{OPERATORS_KEY}{name}"), secret }
    }

    /// The key with the rights of a token.
    pub fn of_token(token: &Token) -> Self {
        Self { access: token.claims().access_key(), secret: hex::encode(token.secret()) }
    }
}

/// Whether an access key is one for gateways, and so not for the bucket.
pub fn is_gateway_key(access: &str) -> bool {
    access.starts_with(OPERATORS_KEY) || Claims::of_access_key(access).is_ok()
}

/// Seconds since 1970.
pub(crate) fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

/// Who has signed a request. An extension of the request.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) name: Arc<str>,
    /// `None`: the operator.
    token: Option<Arc<(Claims, Mutex<Standing>)>>,
    turns: Arc<Turns>,
}

/// The rights of a token, and when the leader was asked for them.
type Known = (Arc<Rights>, Instant);

/// The rights of a request, and those that it has made use of.
struct Standing {
    known: Known,
    used: BTreeSet<(VolumeId, Right)>,
}

/// One user's part of what all users wait for.
struct Turns {
    calls: Semaphore,
    listings: Semaphore,
    parses: Arc<Semaphore>,
    writes: Arc<WriteShare>,
}

impl Caller {
    fn rights(&self) -> Option<Arc<Rights>> {
        self.token.as_ref().map(|token| Arc::clone(&lock(&token.1).known.0))
    }

    /// Waits for the turn to make a listing.
    pub(crate) async fn listing(&self) -> Option<SemaphorePermit<'_>> {
        self.turns.listings.acquire().await.ok()
    }

    /// The user's part of the buffer for writes. `None`: the operator has all of it.
    pub(crate) fn writes(&self) -> Option<&Arc<WriteShare>> {
        self.token.as_ref().map(|_| &self.turns.writes)
    }

    fn refusal(has: Option<Right>, wanted: Right) -> S3Result<()> {
        match has {
            None => Err(s3_error!(AccessDenied, "this is in no volume of the token")),
            Some(right) if right < wanted => {
                Err(s3_error!(AccessDenied, "the token may only read here"))
            }
            Some(_) => Ok(()),
        }
    }

    /// Refuses what the caller may not do with an inode.
    pub(crate) fn may(&self, attr: &Attr, wanted: Right) -> S3Result<()> {
        let Some(token) = &self.token else { return Ok(()) };
        let mut standing = lock(&token.1);
        Self::refusal(standing.known.0.right_in(attr.volume), wanted)?;
        standing.used.insert((attr.volume, wanted));
        Ok(())
    }

    /// The same for a folder that may not exist. This comes before any look-up, so that a token
    /// causes none outside of its volumes, and can't tell which keys exist there.
    pub(crate) fn may_at(&self, names: &[String], wanted: Right) -> S3Result<()> {
        let Some(rights) = self.rights() else { return Ok(()) };
        let own = rights.volume_at(&names.join("/")).map(|volume| volume.right);
        Self::refusal(own.max(rights.everywhere), wanted)
    }

    /// The names in a folder that lead to the caller's volumes. `None`: the caller may read the
    /// folder itself.
    pub(crate) fn ways_in(&self, names: &[String]) -> Option<Vec<String>> {
        let rights = self.rights().filter(|_| self.may_at(names, Right::Read).is_err())?;
        Some(rights.names_in(&names.join("/")).into_iter().map(str::to_owned).collect())
    }
}

pub(crate) struct Access {
    operator: S3Key,
    /// By the text of the claims without their end.
    known: Mutex<HashMap<String, Known>>,
    /// For each user of the roster who has called.
    turns: Mutex<HashMap<String, Arc<Turns>>>,
}

impl Access {
    pub(crate) fn new(key: &ClusterKey) -> Self {
        Self { operator: S3Key::of_operator(key), known: Mutex::default(), turns: Mutex::default() }
    }

    fn caller(&self, name: &str, token: Option<(Claims, Known)>) -> Caller {
        let new = || Turns {
            calls: Semaphore::new(CALLS_MAX),
            listings: Semaphore::new(LISTINGS_MAX),
            parses: Arc::new(Semaphore::new(1)),
            writes: Arc::new(WriteShare::of(&client_config())),
        };
        let turns =
            Arc::clone(lock(&self.turns).entry(name.into()).or_insert_with(|| new().into()));
        let standing = |known| Mutex::new(Standing { known, used: BTreeSet::new() });
        let token = token.map(|(claims, known)| Arc::new((claims, standing(known))));
        Caller { name: name.into(), token, turns }
    }
}

fn denied(why: &str) -> ClientError {
    FsError::Denied(why.into()).into()
}

const ENDED: &str = "the token has ended: ask for a new one";

impl Gateway {
    /// The rights of a token whose secret was proved, whatever its end is.
    async fn rights_of(&self, fs: &FileSystem, claims: &Claims) -> ebb_client::Result<Known> {
        let mut lasting = claims.clone();
        lasting.caveats.retain(|caveat| !matches!(caveat, Caveat::Until(_)));
        let text = lasting.text();
        let known = lock(&self.access.known).get(&text).cloned();
        if let Some(known) = known.filter(|(_, asked)| asked.elapsed() < RIGHTS_AGE_MAX) {
            return Ok(known);
        }
        let asked = Instant::now();
        let QueryReply::Rights(rights) =
            fs.cluster().query(Query::Rights(Some(text.clone()))).await?
        else {
            return Err(ClientError::Metadata("no rights in the reply".into()));
        };
        let (mut known, rights) = (lock(&self.access.known), Arc::new(rights));
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(text, (Arc::clone(&rights), asked));
        Ok((rights, asked))
    }

    /// Asks for the caller's rights again if they are old, and fails if one that the request has
    /// used is gone. A request can last for hours.
    async fn check_again(&self, fs: &FileSystem, caller: &Caller) -> ebb_client::Result<()> {
        let Some((claims, standing)) = caller.token.as_deref() else { return Ok(()) };
        if lock(standing).known.1.elapsed() < RIGHTS_AGE_MAX {
            return Ok(());
        }
        if claims.until() <= now_s() {
            return Err(denied(ENDED));
        }
        Box::pin(self.renew(fs, caller)).await
    }

    /// Returns when the caller of a request has lost its right.
    pub(crate) async fn refusal_of(self: Arc<Self>, intake: Intake) -> S3Error {
        loop {
            tokio::time::sleep(RIGHTS_AGE_MAX / 2).await;
            if let Some(caller) = intake.caller()
                && let Ok(fs) = self.fs().await
                && let Err(e) = self.check_again(fs, &caller).await
                && let refusal = of_client(e)
                && *refusal.code() == S3ErrorCode::AccessDenied
            {
                return refusal;
            }
        }
    }

    /// Gives a caller its present rights. `Denied` if one that it has used is gone.
    pub(crate) async fn renew(&self, fs: &FileSystem, caller: &Caller) -> ebb_client::Result<()> {
        let Some((claims, standing)) = caller.token.as_deref() else { return Ok(()) };
        let known = self.rights_of(fs, claims).await?;
        let mut standing = lock(standing);
        if standing.used.iter().any(|(volume, right)| known.0.right_in(*volume) < Some(*right)) {
            return Err(denied("the token has lost a right that this request needs"));
        }
        standing.known = known;
        Ok(())
    }
}

impl Tree {
    /// See [`Gateway::check_again`].
    pub(crate) async fn check_again(&self) -> ebb_client::Result<()> {
        self.gateway.check_again(&self.fs, &self.caller).await
    }

    /// Makes a call that may wait long at the leader. A user can make calls wait, for example by
    /// keeping a delegation, and all users share one connection.
    pub(crate) async fn in_turn<T>(
        &self,
        call: impl Future<Output = ebb_client::Result<T>>,
    ) -> ebb_client::Result<T> {
        let _turn = self.caller.turns.calls.acquire().await;
        self.check_again().await?;
        call.await
    }
}

/// What s3s asks before it calls a handler.
pub(crate) struct Gate(pub(crate) Arc<Gateway>);

#[async_trait::async_trait]
impl S3Auth for Gate {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let operator = &self.0.access.operator;
        if access_key == operator.access {
            return Ok(operator.secret.as_str().into());
        }
        match Claims::of_access_key(access_key) {
            Ok(claims) => Ok(hex::encode(claims.secret(&self.0.key)).into()),
            Err(_) => Err(s3_error!(InvalidAccessKeyId, "`ebb env` prints the key for a gateway")),
        }
    }
}

#[async_trait::async_trait]
impl S3Access for Gate {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        // s3s doesn't look at the date of such a request, so it could be replayed for ever. A URL
        // of that version has an end, and boto3 makes them by default.
        let mut signatures = cx.headers().get_all(AUTHORIZATION).iter();
        if signatures.any(|value| !value.as_bytes().starts_with(b"AWS4-")) {
            return Err(s3_error!(AccessDenied, "sign requests with version 4"));
        }
        Signed.check(cx).await?;
        let intake: Intake = cx.extensions_mut().get().cloned().unwrap_or_default();
        let access_key = cx.credentials().map_or("", |key| &key.access_key);
        let caller = if access_key == self.0.access.operator.access {
            intake.names(OPERATOR.into(), None);
            intake.admit(&self.0, &OPERATOR.into())?;
            self.0.access.caller(OPERATOR, None)
        } else {
            let claims = Claims::of_access_key(access_key).map_err(|_| s3_error!(AccessDenied))?;
            let path = match cx.s3_path() {
                S3Path::Root => String::new(),
                S3Path::Bucket { bucket } => bucket.to_string(),
                S3Path::Object { bucket, key } => format!("{bucket}/{key}"),
            };
            let user: Arc<str> = claims.user.as_str().into();
            intake.names(Arc::clone(&user), Some((cx.s3_op().name().to_owned(), path)));
            if claims.until() <= now_s() {
                return Err(s3_error!(ExpiredToken, "{ENDED}"));
            }
            intake.admit(&self.0, &user)?;
            let known = self.0.rights_of(self.0.fs().await?, &claims).await.map_err(of_client)?;
            self.0.access.caller(&user, Some((claims, known)))
        };
        if !matches!(cx.s3_op().name(), "PutObject" | "UploadPart") {
            intake.parses_in_turn(Arc::clone(&caller.turns.parses));
        }
        intake.is_of(caller.clone());
        cx.extensions_mut().insert(caller);
        Ok(())
    }
}
