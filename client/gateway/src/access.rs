//! Who may do what (R126). s3s checks a request's signature with the secret from here. Each handler
//! then asks its [`Caller`] about each path before it looks there, and about each inode that it
//! reads, lists or changes.

use crate::error::of_client;
use crate::front::Intake;
use crate::lock;
use crate::server::Gateway;
use ebb_client::{Attr, ClientError};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::token::{Caveat, Claims, Token};
use ebb_metaplane_protocol::rights::Rights;
pub(crate) use ebb_metaplane_protocol::roster::Right;
use ebb_metaplane_protocol::{FsError, Query, QueryReply};
use ebb_s3::server::access::Signed;
use hyper::header::AUTHORIZATION;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::path::S3Path;
use s3s::{S3Result, s3_error};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Semaphore;

/// The name of who has the operator's key. No user can have it.
pub(crate) const OPERATOR: &str = "ebb:operator";
/// The beginning of the operator's access key.
const OPERATORS_KEY: &str = "EBBGW";
/// How long the leader's word on a token counts.
const RIGHTS_AGE_MAX: Duration = Duration::from_secs(2);
/// Calls of one user at the leader: half of what the gateway's connection may have in progress.
const CALLS_MAX: usize = 128;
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
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) name: Arc<str>,
    /// `None`: the operator.
    token: Option<(Arc<Claims>, Known)>,
    calls: Arc<Semaphore>,
}

/// The rights of a token, and when the leader was asked for them.
type Known = (Arc<Rights>, Instant);

impl Caller {
    fn rights(&self) -> Option<&Rights> {
        self.token.as_ref().map(|(_, (rights, _))| &**rights)
    }

    /// Makes a call that may wait long at the leader. A user can make calls wait, for example by
    /// keeping a delegation, and all users share one connection.
    pub(crate) async fn in_turn<T>(&self, call: impl Future<Output = T>) -> T {
        let _turn = self.calls.acquire().await;
        call.await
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
        self.rights().map_or(Ok(()), |rights| Self::refusal(rights.right_in(attr.volume), wanted))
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
    pub(crate) fn ways_in(&self, names: &[String]) -> Option<Vec<&str>> {
        let rights = self.rights().filter(|_| self.may_at(names, Right::Read).is_err())?;
        Some(rights.names_in(&names.join("/")))
    }
}

pub(crate) struct Access {
    operator: S3Key,
    /// By the text of the claims without their end.
    known: Mutex<HashMap<String, Known>>,
    /// For each user of the roster who has called.
    calls: Mutex<HashMap<String, Arc<Semaphore>>>,
}

impl Access {
    pub(crate) fn new(key: &ClusterKey) -> Self {
        Self { operator: S3Key::of_operator(key), known: Mutex::default(), calls: Mutex::default() }
    }

    fn caller(&self, name: &str, token: Option<(Arc<Claims>, Known)>) -> Caller {
        let mut calls = lock(&self.calls);
        let calls = calls.entry(name.into()).or_insert_with(|| Semaphore::new(CALLS_MAX).into());
        Caller { name: name.into(), token, calls: Arc::clone(calls) }
    }
}

impl Gateway {
    /// The caller with a token whose secret was proved.
    async fn caller_with(&self, claims: Arc<Claims>) -> S3Result<Caller> {
        if claims.until() <= now_s() {
            return Err(s3_error!(ExpiredToken, "the token has ended: ask for a new one"));
        }
        let mut lasting = Claims::clone(&claims);
        lasting.caveats.retain(|caveat| !matches!(caveat, Caveat::Until(_)));
        let text = lasting.text();
        let known = lock(&self.access.known).get(&text).cloned();
        let known = match known.filter(|(_, asked)| asked.elapsed() < RIGHTS_AGE_MAX) {
            Some(known) => known,
            None => {
                let (cluster, asked) = (self.fs().await?.cluster(), Instant::now());
                let rights = match cluster.query(Query::Rights(Some(text.clone()))).await {
                    Ok(QueryReply::Rights(rights)) => Arc::new(rights),
                    Ok(_) => return Err(s3_error!(InternalError, "no rights in the reply")),
                    Err(ClientError::Fs(FsError::Denied(why))) => {
                        return Err(s3_error!(AccessDenied, "{why}"));
                    }
                    Err(e) => return Err(of_client(e)),
                };
                let mut known = lock(&self.access.known);
                if known.len() >= KNOWN_MAX {
                    known.clear();
                }
                known.insert(text, (Arc::clone(&rights), asked));
                (rights, asked)
            }
        };
        Ok(self.access.caller(&lasting.user, Some((claims, known))))
    }

    /// Asks for a caller's rights again if they are old. A request can last for hours.
    pub(crate) async fn renew(&self, caller: &mut Caller) -> S3Result<()> {
        if let Some((claims, (_, asked))) = &caller.token
            && asked.elapsed() >= RIGHTS_AGE_MAX
        {
            *caller = Box::pin(self.caller_with(Arc::clone(claims))).await?;
        }
        Ok(())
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
            self.0.access.caller(OPERATOR, None)
        } else {
            let claims = Claims::of_access_key(access_key).map_err(|_| s3_error!(AccessDenied))?;
            let path = match cx.s3_path() {
                S3Path::Root => String::new(),
                S3Path::Bucket { bucket } => bucket.to_string(),
                S3Path::Object { bucket, key } => format!("{bucket}/{key}"),
            };
            intake.names(claims.user.as_str().into(), Some((cx.s3_op().name().to_owned(), path)));
            self.0.caller_with(Arc::new(claims)).await?
        };
        intake.admit(&self.0, &caller.name)?;
        cx.extensions_mut().insert(caller);
        Ok(())
    }
}
