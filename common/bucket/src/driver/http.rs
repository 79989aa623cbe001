//! The HTTP client for all stores. It replaces the SDK's client, which sets no socket options.
//!
//! It speaks only HTTP/1.1, so each request in flight has a connection of its own. With HTTP/2,
//! which Google offers, all requests would share the speed and the window of one connection.
//! Connections spread over all addresses of the server's name, and pass over dead ones.
//!
//! Linux goes on sending a closed socket's buffer, which may have 4 MiB. On a slow link, a PUT
//! could so land minutes after it was given up (R219). The sockets of this client discard their
//! buffer when they are closed, and hyper closes a connection whose request is dropped.

use std::{
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
    vec,
};

use aws_sdk_s3::{config::SharedHttpClient, error::BoxError};
use aws_smithy_runtime_api::client::{
    http::{HttpConnector, HttpConnectorFuture, http_client_fn},
    orchestrator::{HttpRequest, HttpResponse},
    result::ConnectorError,
};
use aws_smithy_types::body::SdkBody;
use futures::future::BoxFuture;
use hyper::Uri;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::{
    client::legacy::{
        Client,
        connect::dns::{GaiResolver, Name},
        connect::{HttpConnector as TcpConnector, capture_connection, proxy::Tunnel},
    },
    client::proxy::matcher::Matcher,
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tower_service::Service;

use crate::HttpClient;

/// A socket takes no more bytes while it has this many unsent ones. That bounds what the kernel
/// still sends for a paused process, which closes no socket. Bytes in flight don't count.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// If an address stays silent for this time, the next one is tried beside it (RFC 8305).
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

type Socket = TokioIo<TcpStream>;
/// A socket to the server, or a tunnel through a proxy, which may have TLS of its own.
type Route = MaybeHttpsStream<Socket>;
type Connecting<T> = BoxFuture<'static, Result<T, BoxError>>;

struct Settings {
    tls: Arc<ClientConfig>,
    proxies: Matcher,
    connect_timeout: Duration,
}

pub(super) fn build_http_client(tls: ClientConfig, connect_timeout: Duration) -> HttpClient {
    let settings = Settings { tls: Arc::new(tls), proxies: Matcher::from_env(), connect_timeout };
    let client = Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .build(ConnectStep(Arc::new(settings), open_connection));
    HttpClient::new(ConnectionPool(client))
}

/// [`build_http_client`] in the form that S3's SDK takes.
pub(super) fn build_s3_http_client(
    tls: ClientConfig,
    connect_timeout: Duration,
) -> SharedHttpClient {
    let client = build_http_client(tls, connect_timeout);
    http_client_fn(move |_, _| client.clone())
}

fn open_connection(settings: Arc<Settings>, uri: Uri) -> Connecting<MaybeHttpsStream<Route>> {
    let (tls, timeout) = (Arc::clone(&settings.tls), settings.connect_timeout);
    let connecting = HttpsConnector::from((ConnectStep(settings, open_route), tls)).call(uri);
    Box::pin(async move {
        let connected = tokio::time::timeout(timeout, connecting).await;
        connected.unwrap_or_else(|_| Err(format!("connect timeout after {timeout:?}").into()))
    })
}

/// Plain HTTP ignores the proxy settings. Such an endpoint is assumed to be the user's own server
/// or the machine's metadata service, which can be reached directly.
fn open_route(settings: Arc<Settings>, uri: Uri) -> Connecting<Route> {
    let proxy = settings.proxies.intercept(&uri).filter(|_| uri.scheme_str() == Some("https"));
    let Some(proxy) = proxy else {
        let connecting = open_socket(settings, uri);
        return Box::pin(async move { connecting.await.map(MaybeHttpsStream::Http) });
    };
    let tls = Arc::clone(&settings.tls);
    let to_proxy = HttpsConnector::from((ConnectStep(settings, open_socket), tls));
    let mut tunnel = Tunnel::new(proxy.uri().clone(), to_proxy);
    if let Some(login) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(login.clone());
    }
    let connecting: BoxFuture<'static, _> = Box::pin(tunnel.call(uri));
    Box::pin(async move { connecting.await.map_err(BoxError::from) })
}

fn open_socket(settings: Arc<Settings>, uri: Uri) -> Connecting<Socket> {
    let mut tcp = TcpConnector::new_with_resolver(ConnectStep(settings, resolve_in_random_order));
    tcp.set_connection_attempt_delay(Some(NEXT_ADDRESS_DELAY));
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let connecting: BoxFuture<'static, _> = Box::pin(tcp.call(uri));
    Box::pin(async move {
        let stream: Socket = connecting.await?;
        let socket = socket2::SockRef::from(stream.inner());
        socket.set_linger(Some(Duration::ZERO))?;
        // Sandboxes with a network stack of their own may lack this option.
        let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        Ok::<_, BoxError>(stream)
    })
}

/// A resolver may return the same order each time, and hyper takes the first address that answers.
/// The family of addresses that the resolver prefers stays first.
fn resolve_in_random_order(_: Arc<Settings>, name: Name) -> Connecting<vec::IntoIter<SocketAddr>> {
    let resolving = GaiResolver::new().call(name);
    Box::pin(async move {
        let mut addresses = Vec::from_iter(resolving.await?);
        let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
        addresses.sort_by_cached_key(|at| (at.is_ipv6() != prefers_ipv6, getrandom::u32().ok()));
        Ok::<_, BoxError>(addresses.into_iter())
    })
}

/// One of the functions above, in the form that hyper's connectors take.
struct ConnectStep<T, Target = Uri>(Arc<Settings>, fn(Arc<Settings>, Target) -> Connecting<T>);

impl<T, Target> Clone for ConnectStep<T, Target> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0), self.1)
    }
}

impl<T, Target> Service<Target> for ConnectStep<T, Target> {
    type Response = T;
    type Error = BoxError;
    type Future = Connecting<T>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Target) -> Connecting<T> {
        (self.1)(Arc::clone(&self.0), target)
    }
}

#[derive(Debug)]
struct ConnectionPool(Client<ConnectStep<MaybeHttpsStream<Route>>, SdkBody>);

impl HttpConnector for ConnectionPool {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let mut request = match request.try_into_http1x() {
            Ok(request) => request,
            Err(e) => return HttpConnectorFuture::ready(Err(ConnectorError::user(e.into()))),
        };
        let connection = capture_connection(&mut request);
        let reply = self.0.request(request);
        HttpConnectorFuture::new(async move {
            let reply = reply.await.map_err(|e| ConnectorError::io(e.into()))?;
            // A new connection may reach a healthy server.
            if matches!(reply.status().as_u16(), 500 | 502 | 504)
                && let Some(connection) = connection.connection_metadata().as_ref()
            {
                connection.poison();
            }
            HttpResponse::try_from(reply.map(SdkBody::from_body_1_x))
                .map_err(|e| ConnectorError::other(e.into(), None))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_takes_few_bytes_that_it_cannot_send() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let uri = format!("http://{}", server.local_addr().expect("an address"));
        let tls = Arc::new(super::super::tls::tls_config(Vec::new(), true));
        let proxies = Matcher::builder().build_strict().expect("no proxies");
        let settings = Arc::new(Settings { tls, proxies, connect_timeout: Duration::MAX });
        let socket = open_socket(settings, uri.parse().expect("a URL")).await.expect("connected");
        socket.inner().writable().await.expect("writable");
        let taken: usize = std::iter::from_fn(|| socket.inner().try_write(&[0; 4_096]).ok()).sum();
        assert!(taken < 1 << 20, "the socket took {taken} bytes");
    }
}
