//! The HTTP client for the S3 server. It replaces the SDK's client, which sets no socket options.
//!
//! Linux goes on sending a closed socket's buffer, which may have 4 MiB. On a slow link, a PUT
//! could so land minutes after it was given up (R219). The sockets of this client discard their
//! buffer when they are closed, and hyper closes a connection whose request is dropped.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use aws_sdk_s3::{config::SharedHttpClient, error::BoxError};
use aws_smithy_runtime_api::client::{
    http::{HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn},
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
        connect::{HttpConnector as TcpConnector, capture_connection, proxy::Tunnel},
    },
    client::proxy::matcher::Matcher,
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tower_service::Service;

/// A socket takes no more bytes while it has this many unsent ones. That bounds what the kernel
/// still sends for a paused process, which closes no socket. Bytes in flight don't count.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

type Socket = TokioIo<TcpStream>;
/// A socket to the server, or a tunnel through a proxy, which may have TLS of its own.
type Route = MaybeHttpsStream<Socket>;
type Connecting<T> = BoxFuture<'static, Result<T, BoxError>>;

struct Settings {
    tls: Arc<ClientConfig>,
    proxies: Matcher,
    connect_timeout: Duration,
}

pub(super) fn build_s3_http_client(
    tls: ClientConfig,
    connect_timeout: Duration,
) -> SharedHttpClient {
    let settings = Settings { tls: Arc::new(tls), proxies: Matcher::from_env(), connect_timeout };
    let client = Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .build(ConnectStep(Arc::new(settings), open_connection));
    let connector = SharedHttpConnector::new(S3Connector(client));
    http_client_fn(move |_, _| connector.clone())
}

fn open_connection(settings: Arc<Settings>, uri: Uri) -> Connecting<MaybeHttpsStream<Route>> {
    let (tls, timeout) = (Arc::clone(&settings.tls), settings.connect_timeout);
    let connecting = HttpsConnector::from((ConnectStep(settings, open_route), tls)).call(uri);
    Box::pin(async move {
        let connected = tokio::time::timeout(timeout, connecting).await;
        connected.unwrap_or_else(|_| Err(format!("connect timeout after {timeout:?}").into()))
    })
}

/// Plain HTTP ignores the proxy settings. Such an endpoint is assumed to be the user's own S3
/// server, which can be reached directly.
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

fn open_socket(_: Arc<Settings>, uri: Uri) -> Connecting<Socket> {
    let mut tcp = TcpConnector::new();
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

/// One of the functions above, in the form that hyper's connectors take.
struct ConnectStep<T>(Arc<Settings>, fn(Arc<Settings>, Uri) -> Connecting<T>);

impl<T> Clone for ConnectStep<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0), self.1)
    }
}

impl<T> Service<Uri> for ConnectStep<T> {
    type Response = T;
    type Error = BoxError;
    type Future = Connecting<T>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Connecting<T> {
        (self.1)(Arc::clone(&self.0), uri)
    }
}

#[derive(Debug)]
struct S3Connector(Client<ConnectStep<MaybeHttpsStream<Route>>, SdkBody>);

impl HttpConnector for S3Connector {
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
