//! The caller's side of a request: the drivers' HTTP client. It runs in the caller's process, so
//! it stops sending when that process is paused or killed, or drops the request.

use super::S3Server;
use super::exchange::Exchange;
use super::faults::happens;
use super::request::Request;
use crate::os::{self, Machine};
use aws_smithy_runtime_api::client::http::{HttpConnector, HttpConnectorFuture};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_types::byte_stream::ByteStream;
use ebb_bucket::Timeouts;
use futures::future::{Ready, ready};
use hyper::Uri;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::io::{self, ErrorKind};
use std::task::{Context, Poll};
use tokio::sync::{mpsc, oneshot};

impl HttpConnector for S3Server {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let is_target = |s3: &&Self| request.uri().starts_with(&format!("{}/", s3.endpoint()));
        let other = self.state().others.iter().find(is_target).cloned();
        HttpConnectorFuture::new(other.unwrap_or_else(|| self.clone()).send(request))
    }
}

impl S3Server {
    async fn send(self, mut http: HttpRequest) -> Result<HttpResponse, ConnectorError> {
        if let Err(kind) = self.connect().await {
            return Err(never_connected_error(kind).await);
        }
        let store = self.state().features.store;
        let request = Request::parse(&mut http, store, self.bucket);
        // The channel is the socket's buffer: S3 gets its piece even if the caller dies.
        let (piece_sender, pieces) = mpsc::channel(1);
        let (response_sender, mut response) = oneshot::channel();
        Exchange::start(self, request, pieces, response_sender);
        let mut body = ByteStream::new(http.take_body());
        let send_body = async move {
            while let Some(piece) = body.next().await {
                let piece = piece.map_err(|error| ConnectorError::io(error.into()))?;
                if piece_sender.send(piece).await.is_err() {
                    break;
                }
            }
            Ok::<(), ConnectorError>(())
        };
        // S3 may reply before it has the whole body.
        let response = tokio::select! {
            biased;
            sent = send_body => {
                sent?;
                response.await
            }
            response = &mut response => response,
        };
        response.map_err(|_| ConnectorError::io(io::Error::from(ErrorKind::ConnectionReset).into()))
    }

    async fn connect(&self) -> Result<(), ErrorKind> {
        let (caller, s3) = (Machine::current(), self.machine());
        let is_cut_off = || !caller.reaches(s3) || !s3.reaches(caller);
        // In a partition, half of the requests find an open connection, and are sent into it.
        if is_cut_off() && happens(0.5) {
            os::sleep(Timeouts::default().connect_timeout()).await;
            if is_cut_off() {
                return Err(ErrorKind::TimedOut);
            }
        }
        let is_away = self.state().faults.is_away;
        if is_away {
            os::sleep(2 * (caller.link().latency + s3.link().latency)).await;
            return Err(ErrorKind::ConnectionRefused);
        }
        Ok(())
    }
}

/// Returns the error by which `ebb_bucket` knows that nothing was sent. Only hyper's client can
/// make that error, so this asks one that can't connect.
pub(crate) async fn never_connected_error(kind: ErrorKind) -> ConnectorError {
    let client: Client<_, String> = Client::builder(TokioExecutor::new()).build(FailsWith(kind));
    let result = client.get(Uri::from_static("http://s3")).await;
    ConnectorError::io(result.expect_err("no connection").into())
}

/// A connector for hyper's client that always fails.
#[derive(Clone)]
struct FailsWith(ErrorKind);

impl tower_service::Service<Uri> for FailsWith {
    type Response = TokioIo<tokio::net::TcpStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        ready(Err(self.0.into()))
    }
}
