//! Authenticates a web request by its token, and caches each user's connections to the metadata
//! leader.
//!
//! The web server verifies a token's secret itself, so an unauthenticated peer causes no call to
//! the leader. For a user, the web server then calls the leader with that user's token, so that the
//! leader alone decides what the user may do (R130). For the token in an operator's link, it calls
//! the leader with the cluster key.

use super::{HttpFailure, StatusCode};
use crate::observe::watch::ClusterWatcher;
use crate::users::page_link::is_operator_web_page_token;
use ebb_cli::clock::now_s;
use ebb_cli::exit::EXIT_CODE_DENIED;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::token::{Caveat, Claims, Token};
use ebb_rpc::{CallerIdentity, MetaClient};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent web requests of one user.
const REQUESTS_IN_FLIGHT_PER_USER_MAX: usize = 32;
/// Maximum number of connections to the metadata leader that are kept open for one user. Each of
/// the user's tokens needs its own connection.
const META_CLIENTS_PER_USER_MAX: usize = 4;
/// After this time without a request, a user's connections are closed when the next request of any
/// user is admitted.
const USER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A user's connections to the leader, and the limit on the user's requests.
struct UserConnections {
    request_permits: Arc<Semaphore>,
    /// A client of the metadata servers for each of the user's tokens. The most recently used
    /// client is last.
    meta_clients_by_token: Vec<(Claims, MetaClient)>,
    last_used_at: Instant,
}

pub(super) struct CallerAuthenticator {
    cluster_key: ClusterKey,
    /// The metadata client for requests of operators. An operator's browser sends a special token
    /// that only this web server accepts, so this client authenticates with the cluster key
    /// instead. The client connects at its first call.
    operator_client: MetaClient,
    /// Each user's connections, keyed by the user's name and token epoch (which a revocation
    /// changes). So a revoked token can't use up the limits of the user's new tokens.
    connections_by_user_and_epoch: Mutex<HashMap<(String, u64), UserConnections>>,
}

pub(super) struct AuthenticatedWebCaller {
    pub(super) watcher: ClusterWatcher,
    /// Whether the web server lets the caller flush, prefetch or evict files, or set the number of
    /// data nodes.
    ///
    /// False only for an operator whose link to the web page is read-only. An ordinary user's
    /// requests are always passed on, because the metadata leader checks that user's rights.
    pub(super) can_send_mutating_requests: bool,
}

fn unauthorized(why: impl Into<String>) -> HttpFailure {
    HttpFailure(StatusCode::UNAUTHORIZED, why.into())
}

impl CallerAuthenticator {
    pub(super) fn new(cluster_key: ClusterKey, meta: Vec<String>) -> Self {
        let operator_client =
            MetaClient::new(meta, CallerIdentity::new(cluster_key.clone(), CallerRole::Controller));
        Self { cluster_key, operator_client, connections_by_user_and_epoch: Mutex::default() }
    }

    /// Returns the token in an `Authorization` header. Fails unless this cluster issued the token
    /// and the token has not expired.
    pub(super) fn verify_token(&self, header: Option<&str>) -> Result<Token, HttpFailure> {
        let text = header.and_then(|header| header.strip_prefix("Bearer "));
        let text = text
            .ok_or_else(|| unauthorized("this needs a token: `ebb page` prints a link with one"))?;
        let token = Token::parse(text).map_err(|e| unauthorized(e.to_string()))?;
        // Compare the expected secret with the token's secret through their MACs, so that the
        // comparison takes constant time.
        let mac = self.cluster_key.sign(&[b"ebb-page", &token.claims().secret(&self.cluster_key)]);
        if !self.cluster_key.verify(&[b"ebb-page", &token.secret()], &mac) {
            return Err(unauthorized("the token is not one of this cluster"));
        }
        if token.claims().expires_at_unix_s() <= now_s() {
            return Err(unauthorized("the token has ended: `ebb page` prints a new link"));
        }
        Ok(token)
    }

    /// Counts a request against the user's limit of concurrent requests, and fails if that limit is
    /// reached. Returns the permit, and a metadata client that has the token's rights. For an
    /// operator's link, that client uses the cluster key.
    fn admit_request(
        &self,
        token: &Token,
    ) -> Result<(OwnedSemaphorePermit, MetaClient), HttpFailure> {
        let claims = token.claims();
        let mut users =
            self.connections_by_user_and_epoch.lock().unwrap_or_else(PoisonError::into_inner);
        users.retain(|_, user| {
            user.last_used_at.elapsed() < USER_IDLE_TIMEOUT
                || Arc::strong_count(&user.request_permits) > 1
        });
        let user =
            users.entry((claims.user.clone(), claims.revocation_epoch)).or_insert_with(|| {
                UserConnections {
                    request_permits: Arc::new(Semaphore::new(REQUESTS_IN_FLIGHT_PER_USER_MAX)),
                    meta_clients_by_token: Vec::new(),
                    last_used_at: Instant::now(),
                }
            });
        user.last_used_at = Instant::now();
        let permit = Arc::clone(&user.request_permits).try_acquire_owned().map_err(|_| {
            HttpFailure(StatusCode::TOO_MANY_REQUESTS, "too many of your requests wait".into())
        })?;
        if is_operator_web_page_token(claims) {
            return Ok((permit, self.operator_client.clone()));
        }
        let client = match user.meta_clients_by_token.iter().position(|(known, _)| known == claims)
        {
            Some(at) => user.meta_clients_by_token.remove(at).1,
            None => {
                // A token contains the public key by which a client recognises the real metadata
                // servers. The caller could have put any key there. So rebuild the token with the
                // public key that is derived from the cluster key.
                let server = ebb_rpc::tls::public_key(&self.cluster_key);
                let token = Token::of_parts(claims.clone(), token.secret(), server);
                MetaClient::new(
                    self.operator_client.known_addresses(),
                    CallerIdentity::new(token, CallerRole::Client),
                )
            }
        };
        user.meta_clients_by_token.push((claims.clone(), client.clone()));
        user.meta_clients_by_token
            .drain(..user.meta_clients_by_token.len().saturating_sub(META_CLIENTS_PER_USER_MAX));
        Ok((permit, client))
    }

    /// Prepares a web request for execution: counts it against the user's limit of concurrent
    /// requests, and fetches the rights of `token` from the metadata leader, unless it is the token
    /// of an operator's link. `token` must have passed [`Self::verify_token`].
    pub(super) async fn admit_caller(
        &self,
        token: Token,
    ) -> Result<AuthenticatedWebCaller, HttpFailure> {
        let claims = token.claims();
        let user = (!is_operator_web_page_token(claims)).then_some(claims.user.as_str());
        if user.is_none() && claims.caveats.iter().any(|c| matches!(c, Caveat::Volumes(_))) {
            return Err(unauthorized("an operator's link can't be narrowed to volumes"));
        }
        let (permit, meta) = self.admit_request(&token)?;
        let mut watcher = ClusterWatcher::new(meta, user).await.map_err(|e| match e.code() {
            EXIT_CODE_DENIED => unauthorized(e.to_string()),
            _ => e.into(),
        })?;
        let can_send_mutating_requests =
            user.is_some() || !claims.caveats.contains(&Caveat::ReadOnly);
        watcher.request_limit_permit = Some(Arc::new(permit));
        Ok(AuthenticatedWebCaller { watcher, can_send_mutating_requests })
    }
}
