//! `AssumeRoleWithWebIdentity`: exchanges the JWT of an OIDC provider for an Ebbtide access token,
//! in the form of S3 credentials (R121).
//!
//! The access token belongs to the user whose login matches the JWT's issuer and subject. It
//! expires with the JWT, or after the request's `DurationSeconds` if that is earlier. The role in
//! the request is ignored.

use crate::access::{S3Credentials, now_s};
use crate::config::OidcIssuerConfig;
use crate::error::{custom_s3_error, from_client_error};
use crate::jwt::{IssuerKeys, Jwt};
use crate::server::Gateway;
use ebb_dataplane_protocol::token::{Caveat, Token};
use ebb_metaplane_protocol::user_table::OidcIdentity;
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use http_body_util::{BodyExt, Limited};
use hyper::StatusCode;
use hyper::body::Incoming;
use s3s::{Body, HttpResponse, S3Error, S3Result, s3_error};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use time::format_description::well_known::Rfc3339;

/// Maximum size in bytes of a login request's body. The limit is small, because the body is read
/// before the sender is authenticated.
const BODY_BYTES_MAX: usize = 32 << 10;
/// Timeout for each step of a login: reading the HTTP request's body, and each call to the metadata
/// leader.
const LOGIN_STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The file with an issuer's keys is read again after this time.
const ISSUER_KEYS_RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// An issuer's keys, and when they were read.
type CachedIssuerKeys = Mutex<(Arc<IssuerKeys>, Instant)>;

/// The OIDC providers in the gateway's configuration, each with its cached public keys.
pub(crate) struct OidcIssuers(Vec<(OidcIssuerConfig, CachedIssuerKeys)>);

fn read_issuer_keys(issuer: &OidcIssuerConfig) -> Result<Arc<IssuerKeys>, String> {
    let text = ebb_values::read_small_file_bytes(&issuer.keys_file).map_err(|e| e.to_string());
    let keys = text.and_then(|text| IssuerKeys::from_jwks_json(&text)).map(Arc::new);
    keys.map_err(|e| format!("keys_file {}: {e}", issuer.keys_file.display()))
}

impl OidcIssuers {
    pub(crate) fn load(issuers: Vec<OidcIssuerConfig>) -> Result<Self, String> {
        let one = |issuer: OidcIssuerConfig| match issuer.audience.is_empty() {
            true => Err(format!("the issuer {} needs an audience", issuer.issuer)),
            false => {
                read_issuer_keys(&issuer).map(|keys| (issuer, Mutex::new((keys, Instant::now()))))
            }
        };
        issuers.into_iter().map(one).collect::<Result<_, _>>().map(Self)
    }

    /// Verifies a JWT. Returns the identity in it (issuer and subject), and its expiry in seconds
    /// since 1970.
    fn verify_jwt(&self, text: &str) -> Result<(OidcIdentity, u64), String> {
        let jwt = Jwt::parse(text)?;
        let found = self.0.iter().find(|(issuer, _)| issuer.issuer == jwt.unverified_issuer());
        let (issuer, known) = found.ok_or("the gateway's configuration lacks this issuer")?;
        let keys = {
            let mut known = crate::lock(known);
            if known.1.elapsed() >= ISSUER_KEYS_RELOAD_INTERVAL {
                // If the file can't be read, use no keys: a key that was removed from the file must
                // not stay in use.
                *known = (
                    read_issuer_keys(issuer)
                        .inspect_err(|error| tracing::warn!(error))
                        .unwrap_or_default(),
                    Instant::now(),
                );
            }
            Arc::clone(&known.0)
        };
        let (subject, end) = jwt.verify(&keys, &issuer.audience, now_s())?;
        Ok((OidcIdentity { issuer: issuer.issuer.clone(), subject }, end))
    }
}

/// Returns whether a request is for the AWS Security Token Service (STS), and not for S3. STS
/// requests are POSTs to `/` without a query or with `Action=`, which S3 never uses.
pub(crate) fn is_sts_request(request: &hyper::Request<Incoming>) -> bool {
    let uri = request.uri();
    let is_action = uri.query().is_none_or(|query| query.contains("Action="));
    request.method() == hyper::Method::POST && uri.path() == "/" && is_action
}

fn invalid_identity_token_error(why: impl Into<String>) -> S3Error {
    custom_s3_error(StatusCode::BAD_REQUEST, "InvalidIdentityToken", why.into())
}

async fn issue_token_for_login(
    gateway: &Gateway,
    login: &OidcIdentity,
    expires_at_s: u64,
) -> S3Result<Token> {
    let cluster = gateway.fs().await?.cluster();
    let reply = cluster
        .send_admin_call(AdminCall::Users, LOGIN_STEP_TIMEOUT)
        .await
        .map_err(from_client_error)?;
    let users = if let AdminReply::Users(users) = reply { users } else { Vec::new() };
    let user = users.into_iter().find(|user| user.logins.contains(login));
    let why = || s3_error!(AccessDenied, "no user has this login: `ebb user add NAME --login`");
    let user = user.ok_or_else(why)?;
    // Create the token locally, not by `AdminCall::Token`. The metadata leader audits that call, so
    // a flood of logins would push the operators' actions out of its audit log.
    let server = ebb_rpc::tls::public_key(&gateway.cluster_key);
    let token = Token::new(&gateway.cluster_key, server, &user.name, user.epoch);
    token.with_caveat(Caveat::Until(expires_at_s)).map_err(S3Error::internal_error)
}

/// Reads a login's body. Copies the pieces, because each one keeps a read buffer of hyper alive.
/// `None`: the body is too long, or ends early.
async fn read_body(body: Incoming) -> Option<Vec<u8>> {
    let (mut body, mut bytes) = (Limited::new(body, BODY_BYTES_MAX), Vec::new());
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
    }
    Some(bytes)
}

async fn exchange_jwt_for_token(
    gateway: &Gateway,
    request: hyper::Request<Incoming>,
    proved: &mut Option<OidcIdentity>,
) -> S3Result<(Token, String)> {
    let (head, body) = request.into_parts();
    let body = tokio::time::timeout(LOGIN_STEP_TIMEOUT, read_body(body)).await;
    let body = body.ok().flatten().ok_or_else(|| s3_error!(IncompleteBody))?;
    let query = head.uri.query().unwrap_or_default().as_bytes();
    let field = |wanted: &str| {
        let mut fields = form_urlencoded::parse(&body).chain(form_urlencoded::parse(query));
        fields.find(|(name, _)| name == wanted).map(|(_, value)| value.into_owned())
    };
    if field("Action").as_deref() != Some("AssumeRoleWithWebIdentity") {
        return Err(s3_error!(NotImplemented, "the only action is AssumeRoleWithWebIdentity"));
    }
    if field("Policy").or_else(|| field("PolicyArns.member.1.arn")).is_some() {
        return Err(s3_error!(
            NotImplemented,
            "no policy narrows a token: `ebb token narrow` does"
        ));
    }
    let jwt = field("WebIdentityToken").unwrap_or_default();
    let (login, end) =
        gateway.oidc_issuers.verify_jwt(jwt.trim()).map_err(invalid_identity_token_error)?;
    let wanted = field("DurationSeconds").and_then(|text| text.parse().ok()).unwrap_or(u64::MAX);
    let end = end.min(now_s().saturating_add(wanted));
    let time =
        i64::try_from(end).ok().and_then(|s| time::OffsetDateTime::from_unix_timestamp(s).ok());
    let time = time.and_then(|time| time.format(&Rfc3339).ok());
    let time = time.ok_or_else(|| invalid_identity_token_error("its end is no time"))?;
    Ok((issue_token_for_login(gateway, proved.insert(login), end).await?, time))
}

pub(crate) async fn handle_sts_request(
    gateway: &Gateway,
    request: hyper::Request<Incoming>,
    from: Option<SocketAddr>,
) -> HttpResponse {
    let mut login = None;
    let made = exchange_jwt_for_token(gateway, request, &mut login).await;
    let user = made.as_ref().map_or("", |(token, _)| &token.claims().user);
    let result = made.as_ref().map_or_else(|e| e.code().as_str(), |_| "ok");
    let from = from.map(|from| from.to_string());
    match login {
        Some(OidcIdentity { issuer, subject }) => {
            tracing::info!(target: ebb_rpc::ADMIN_AUDIT_LOG_TARGET, user, action = "login", issuer, subject, result, from);
        }
        // A login attempt without a valid JWT goes to the audit log of ordinary requests, not to
        // the administrators' audit log. Otherwise anyone could flood the administrators' log, and
        // push out the records of authenticated logins.
        None => {
            tracing::info!(target: ebb_rpc::AUDIT_LOG_TARGET, user, action = "login", result, from)
        }
    }
    let (status, text) = match made {
        Ok((token, end)) => {
            let S3Credentials { access_key_id, secret_access_key } =
                S3Credentials::from_token(&token);
            // An Ebbtide token is returned as the three AWS credentials. The access key id has the
            // token's claims, and the secret access key has its secret. The AWS session token has
            // the remaining part, the servers' public key. S3 clients send the session token with
            // each request, so it must contain no secret.
            let (session, user) = (hex::encode(token.server_public_key()), &token.claims().user);
            let text = format!(
                "<AssumeRoleWithWebIdentityResponse xmlns=\"https://sts.amazonaws.com/doc/2011-06-15/\">\
                 <AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>{access_key_id}</AccessKeyId>\
                 <SecretAccessKey>{secret_access_key}</SecretAccessKey><SessionToken>{session}</SessionToken>\
                 <Expiration>{end}</Expiration></Credentials><AssumedRoleUser>\
                 <Arn>arn:aws:sts::0:assumed-role/ebb/{user}</Arn><AssumedRoleId>{user}</AssumedRoleId>\
                 </AssumedRoleUser></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
            );
            (StatusCode::OK, text)
        }
        Err(e) => {
            let (code, why) = (e.code().as_str(), e.message().unwrap_or_default());
            let why = why.replace('&', "&amp;").replace('<', "&lt;");
            let text = format!(
                "<ErrorResponse><Error><Type>Sender</Type><Code>{code}</Code>\
                 <Message>{why}</Message></Error></ErrorResponse>"
            );
            (e.status_code().unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), text)
        }
    };
    let mut reply = HttpResponse::new(Body::from(text));
    *reply.status_mut() = status;
    reply.headers_mut().insert("content-type", hyper::header::HeaderValue::from_static("text/xml"));
    reply
}
