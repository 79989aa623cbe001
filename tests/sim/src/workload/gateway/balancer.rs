//! An HTTP client for the SDK that acts as a load balancer: each request goes to a random gateway,
//! on a connection of its own.

use super::CLIENT_PORT;
use crate::os::{Machine, pick};
use crate::s3::never_connected_error;
use aws_smithy_runtime_api::client::http::{HttpConnector, HttpConnectorFuture};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_types::body::SdkBody;
use hyper::header::{HOST, HeaderValue};
use hyper_util::rt::TokioIo;
use std::io::ErrorKind;
use std::time::Duration;

/// The name under which callers know the gateways.
pub(super) const HOST_NAME: &str = "gateways";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Balancer(pub(super) Vec<Machine>);

impl HttpConnector for Balancer {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        HttpConnectorFuture::new(send(pick(&self.0), request))
    }
}

async fn send(gateway: Machine, request: HttpRequest) -> Result<HttpResponse, ConnectorError> {
    let mut request = request.try_into_http1x().expect("a valid request");
    let path = request.uri().path_and_query().expect("a path").clone();
    *request.uri_mut() = path.into();
    request.headers_mut().insert(HOST, HeaderValue::from_static(HOST_NAME));
    let address = format!("{}:{CLIENT_PORT}", gateway.name());
    let connected =
        tokio::time::timeout(CONNECT_TIMEOUT, ebb_rpc::host::current().connect(&address));
    let stream = match connected.await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
        Ok(stream) => stream,
        Err(error) => return Err(never_connected_error(error.kind()).await),
    };
    let broken = |error: hyper::Error| ConnectorError::io(error.into());
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(broken)?;
    tokio::spawn(connection);
    let response = sender.send_request(request).await.map_err(broken)?;
    Ok(response.map(SdkBody::from_body_1_x).try_into().expect("a valid response"))
}
