//! The cluster's web page (docs/run/WATCH.md). The gateway's process serves it.
//!
//! A request takes these steps:
//!
//! 1. [`refuse_cross_site_request`] refuses the request if another site may have caused it.
//! 2. A file of `assets/` is served without a token, because it is the same for all users.
//! 3. For a request below `/api/`, `callers.rs` verifies the token, and finds a connection to the
//!    metadata leader that has the token's rights. The link with the token comes from `ebb page`
//!    (`users/page_link.rs`).
//! 4. `api.rs` calls `observe::watch`, and returns JSON.
//!
//! The page has a port of its own, so it never shares an origin with objects that users upload. It
//! shows names and sizes, and never a file's data. The token is in a header, which no other site
//! can make a browser send: there are no cookies (R130).
//!
//! **R130 The page has no rights of its own.** The gateway's process serves it, on another port
//! than objects. Each request has a token in a header; there are no cookies. The page checks the
//! token's secret and end, and then calls the leader with that token, without a session. Only a
//! *page token*, which has epoch 0, is served with the cluster key; no user has that epoch, so no
//! other port takes it. `Host` must be an address, `localhost` or in `page_hosts`, and `Origin`
//! must match it. Names and errors become text nodes, and the policy (CSP) forbids parsing any text
//! as HTML. *Prevents*: an uploaded object, or a file's name, runs as a script that has the token;
//! another site acts through the browser, or points its name at the page; a second set of rules
//! shows one user the files of another; one person's cluster needs a user table.

mod api;
mod callers;

use callers::CallerAuthenticator;
use ebb_cli::exit::{CliError, EXIT_CODE_DENIED};
use ebb_controller::ClusterDir;
use ebb_gateway::{GatewayConfig, GatewayServer, StartError};
use ebb_http::access::OnAuthenticated;
use ebb_http::port::RequestHandler;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Method, StatusCode};
use s3s::{Body, HttpResponse};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// Maximum number of concurrent connections to the web page's port.
const CONNECTIONS_MAX: usize = 256;

const JAVASCRIPT_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";
/// The web page's static files: URL path, content type and content.
const STATIC_FILES: [(&str, &str, &str); 7] = [
    ("/", "text/html; charset=utf-8", include_str!("assets/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("assets/page.css")),
    ("/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("/page.js", JAVASCRIPT_CONTENT_TYPE, include_str!("assets/page.js")),
    ("/base.js", JAVASCRIPT_CONTENT_TYPE, include_str!("assets/base.js")),
    ("/tide.js", JAVASCRIPT_CONTENT_TYPE, include_str!("assets/tide.js")),
    ("/files.js", JAVASCRIPT_CONTENT_TYPE, include_str!("assets/files.js")),
];

/// The security headers that are added to each reply. With the Trusted Types policy, a browser
/// refuses to parse any string as HTML.
const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The status and the message of a request that fails.
struct HttpFailure(StatusCode, String);

impl From<CliError> for HttpFailure {
    fn from(e: CliError) -> Self {
        let status = match e.code() {
            2 => StatusCode::BAD_REQUEST,
            3 => StatusCode::SERVICE_UNAVAILABLE,
            4 => StatusCode::BAD_GATEWAY,
            EXIT_CODE_DENIED => StatusCode::FORBIDDEN,
            _ => StatusCode::UNPROCESSABLE_ENTITY,
        };
        Self(status, e.to_string())
    }
}

/// Refuses requests that another site may have caused. A site can point its own host name at this
/// server (DNS rebinding), so a host name must be in `allowed_hosts`. An IP address and `localhost`
/// are always accepted, because they can't be rebound.
fn refuse_cross_site_request(
    headers: &HeaderMap,
    allowed_hosts: &[String],
    is_api: bool,
) -> Result<(), HttpFailure> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = text("host").unwrap_or_default();
    let is_allowed = |authority: Authority| {
        let name = authority.host();
        name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || allowed_hosts.iter().any(|known| name.eq_ignore_ascii_case(known))
    };
    if host.contains('@') || !host.parse().is_ok_and(is_allowed) {
        let why = "the page is not served under this host name: add it to the setting page_hosts";
        return Err(HttpFailure(StatusCode::FORBIDDEN, why.into()));
    }
    let is_foreign = |origin: &str| origin.split_once("://").is_none_or(|(_, rest)| rest != host);
    // Check `Sec-Fetch-Site` only for API requests, because a link on another site may legitimately
    // lead to the web page itself.
    let site = text("sec-fetch-site").filter(|_| is_api);
    if text("origin").is_some_and(is_foreign)
        || !matches!(site, None | Some("same-origin" | "none"))
    {
        return Err(HttpFailure(
            StatusCode::FORBIDDEN,
            "requests of other sites are refused".into(),
        ));
    }
    Ok(())
}

struct WebPageServer {
    authenticator: CallerAuthenticator,
    allowed_hosts: Vec<String>,
    /// The local cluster's directory, if this gateway belongs to a cluster that `ebb up` started.
    /// Otherwise `None`.
    local_cluster_dir: Option<ClusterDir>,
}

impl WebPageServer {
    /// Handles an HTTP request, and returns the content type and the body of the reply.
    async fn handle_request(&self, request: &Parts) -> Result<(&'static str, String), HttpFailure> {
        let path = request.uri.path();
        let name = path.strip_prefix("/api/");
        refuse_cross_site_request(&request.headers, &self.allowed_hosts, name.is_some())?;
        let Some(name) = name else {
            let file = STATIC_FILES.iter().find(|file| file.0 == path);
            let file = file.filter(|_| matches!(request.method, Method::GET | Method::HEAD));
            let missing = || HttpFailure(StatusCode::NOT_FOUND, "the page is at /".into());
            return file.map(|(_, kind, text)| (*kind, (*text).to_owned())).ok_or_else(missing);
        };
        let token = request.headers.get(header::AUTHORIZATION).and_then(|v| v.to_str().ok());
        let token = self.authenticator.verify_token(token)?;
        // Mark the connection as authenticated before the first await. Otherwise the listener,
        // which closes unauthenticated connections when it is flooded, could close this connection.
        if let Some(OnAuthenticated(proved)) = request.extensions.get() {
            proved();
        }
        let caller = self.authenticator.admit_caller(token).await?;
        let query = request.uri.query().unwrap_or_default();
        let answer = api::handle_api_request(
            &caller,
            self.local_cluster_dir.as_ref(),
            &request.method,
            name,
            query,
        );
        Ok(("application/json", answer.await?))
    }

    async fn http_response_for(&self, request: Parts) -> HttpResponse {
        let (status, (kind, text)) = match self.handle_request(&request).await {
            Ok(answer) => (StatusCode::OK, answer),
            Err(HttpFailure(status, why)) => {
                (status, ("application/json", serde_json::json!({ "error": why }).to_string()))
            }
        };
        let mut reply = HttpResponse::new(Body::from(text));
        *reply.status_mut() = status;
        let scheme = (status == StatusCode::UNAUTHORIZED).then_some(("www-authenticate", "Bearer"));
        for (name, value) in
            SECURITY_HEADERS.into_iter().chain([("content-type", kind)]).chain(scheme)
        {
            reply
                .headers_mut()
                .insert(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        reply
    }
}

/// Starts serving the web page in a gateway's process, if `config` has an address for the page.
/// Returns the address that was bound.
pub(crate) fn start_web_page_server(
    server: &mut GatewayServer,
    config: GatewayConfig,
) -> Result<Option<SocketAddr>, StartError> {
    let Some(address) = config.page else { return Ok(None) };
    let address = server.add_http_listener(address, CONNECTIONS_MAX, |key| -> RequestHandler {
        let authenticator = CallerAuthenticator::new(key.clone(), config.meta);
        let dir = config.ready_file.as_ref().and_then(|file| file.ancestors().nth(2));
        let local_cluster_dir = dir.map(ClusterDir::new).filter(ClusterDir::has_cluster_config);
        let page = Arc::new(WebPageServer {
            authenticator,
            allowed_hosts: config.page_hosts,
            local_cluster_dir,
        });
        Box::new(move |request| {
            let page = Arc::clone(&page);
            // Run the request as a separate task, so that it keeps counting against the user's
            // limit if the browser disconnects: the metadata leader still works on the request.
            let reply =
                tokio::spawn(async move { page.http_response_for(request.into_parts().0).await });
            Box::pin(
                async move { reply.await.map_err(|e| s3s::HttpError::from_std_error(Box::new(e))) },
            )
        })
    })?;
    tracing::info!(%address, "serving the page");
    Ok(Some(address))
}
