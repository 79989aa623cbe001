//! The network side: connections, requests, and the faults around the S3 service.
//!
//! At most `CONNECTIONS_MAX` connections are open. For a further one, the oldest connection without
//! a correctly signed request is closed (R83). If there is none, the further one waits.
//! Without a fault switch, requests go directly to the service.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use aws_smithy_types::{DateTime, date_time::Format};
use http_body_util::BodyExt;
use hyper::{
    Method, StatusCode,
    body::Incoming,
    header::{DATE, ETAG, HeaderMap, HeaderValue},
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use s3s::{Body, HttpError, HttpResponse, service::S3Service};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    task::{AbortHandle, JoinSet},
};

use super::access::{OnProof, is_form};
use crate::{
    fault::{FaultKind, Faults},
    operation::Operation,
};

const CONNECTIONS_MAX: usize = 512;
/// Size of one read from a connection, and so of the largest piece of a received body.
const READ_BYTES_MAX: usize = 128 * 1024;
/// Limit of a request's line and headers, which are read before any proof. S3 allows 8 KiB of
/// headers.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// An idle connection is closed after this time. Clients close theirs earlier (the AWS SDK after 90
/// s), so a request seldom meets a connection that is being closed.
const IDLE: Duration = Duration::from_secs(300);
/// How long a shutdown waits for requests in progress.
const SHUTDOWN_PATIENCE: Duration = Duration::from_secs(10);
/// The pause after a failed accept, for example without file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The state that all connections share.
struct Port {
    service: S3Service,
    faults: Faults,
    /// Connections without a correctly signed request, by number, oldest first.
    strangers: Mutex<BTreeMap<u64, AbortHandle>>,
}

impl Port {
    fn strangers(&self) -> std::sync::MutexGuard<'_, BTreeMap<u64, AbortHandle>> {
        self.strangers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Serves until `stop` is true, and then finishes the requests in progress.
pub(super) async fn serve(
    listener: TcpListener,
    service: S3Service,
    faults: Faults,
    mut stop: watch::Receiver<bool>,
) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let port = Arc::new(Port { service, faults, strangers: Mutex::default() });
    let mut connections = JoinSet::new();
    let mut number = 0u64;
    loop {
        while connections.try_join_next().is_some() {}
        let next = async {
            let stream = listener.accept().await?.0;
            if permits.available_permits() == 0
                && let Some((_, oldest)) = port.strangers().pop_first()
            {
                oldest.abort();
            }
            let permit = Arc::clone(&permits).acquire_owned().await.map_err(io::Error::other)?;
            Ok::<_, io::Error>((stream, permit))
        };
        tokio::select! {
            () = super::stopped(&mut stop) => break,
            accepted = next => match accepted {
                Ok((stream, permit)) => {
                    number += 1;
                    let serving =
                        connection(stream, permit, number, Arc::clone(&port), stop.clone());
                    // Holds the lock, so that the connection is in the table before its first
                    // request removes it.
                    let mut strangers = port.strangers();
                    strangers.insert(number, connections.spawn(serving));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    let ended = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_PATIENCE, ended).await.is_err() {
        tracing::warn!("connections that are busy at the shutdown are closed");
    }
    connections.shutdown().await;
}

async fn connection(
    stream: TcpStream,
    _permit: OwnedSemaphorePermit,
    number: u64,
    port: Arc<Port>,
    mut stop: watch::Receiver<bool>,
) {
    let _ = stream.set_nodelay(true);
    let of_proof = Arc::clone(&port);
    let proved = OnProof(Arc::new(move || drop(of_proof.strangers().remove(&number))));
    let handler = service_fn(|mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(proved.clone());
        let answered = answer(request, &port.service, &port.faults);
        async move { answered.await.map(dated) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .max_header_size(HEAD_BYTES_MAX)
        .max_buf_size(READ_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), handler);
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = super::stopped(&mut stop) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    port.strangers().remove(&number);
    if let Err(error) = ended {
        tracing::debug!(%error, "connection ended");
    }
}

/// Sets the date of a reply. hyper's own date header stops when the clock goes back. Clients would
/// use that time in their signatures, and be refused.
fn dated(mut reply: HttpResponse) -> HttpResponse {
    let now = DateTime::from(std::time::SystemTime::now()).fmt(Format::HttpDate);
    if let Some(now) = now.ok().and_then(|text| HeaderValue::from_str(&text).ok()) {
        reply.headers_mut().insert(DATE, now);
    }
    reply
}

/// This error makes hyper close the connection without a reply.
fn hang_up() -> HttpError {
    HttpError::new("closed by a fault switch".into())
}

async fn answer(
    request: hyper::Request<Incoming>,
    service: &S3Service,
    faults: &Faults,
) -> Result<HttpResponse, HttpError> {
    if is_form(request.method(), request.headers()) {
        return Ok(error_reply(StatusCode::NOT_IMPLEMENTED));
    }
    let op = operation_of(
        request.method(),
        request.uri().path(),
        request.uri().query().unwrap_or_default(),
        request.headers(),
    );
    let fault = op.and_then(|op| faults.take(op, request.uri().path()));
    let Some(fault) = fault else { return service.call(request.map(Body::from)).await };
    tracing::info!(?op, ?fault, path = request.uri().path(), "a fault switch applies to a request");
    match fault {
        FaultKind::LostRequest => Err(hang_up()),
        FaultKind::InternalError => refuse(request, StatusCode::INTERNAL_SERVER_ERROR).await,
        FaultKind::SlowDown => refuse(request, StatusCode::SERVICE_UNAVAILABLE).await,
        FaultKind::Denied => refuse(request, StatusCode::FORBIDDEN).await,
        FaultKind::Delay { ms } => {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            service.call(request.map(Body::from)).await
        }
        FaultKind::Late { ms } => {
            let (head, body) = request.into_parts();
            let body = body.collect().await.map_err(|e| HttpError::new(Box::new(e)))?.to_bytes();
            let service = service.clone();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                let done = service.call(hyper::Request::from_parts(head, Body::from(body))).await;
                tracing::info!(status = ?done.map(|r| r.status()), "a late request was done");
            });
            Err(hang_up())
        }
        FaultKind::LostReply => {
            drop(service.call(request.map(Body::from)).await);
            Err(hang_up())
        }
        FaultKind::InternalErrorAfter => {
            drop(service.call(request.map(Body::from)).await);
            Ok(error_reply(StatusCode::INTERNAL_SERVER_ERROR))
        }
        FaultKind::DelayReply { ms } => {
            let reply = service.call(request.map(Body::from)).await;
            tokio::time::sleep(Duration::from_millis(ms)).await;
            reply
        }
        FaultKind::Truncate { bytes } => {
            let reply = service.call(request.map(Body::from)).await?;
            Ok(reply.map(|body| truncated(body, bytes)))
        }
        FaultKind::Flip { byte } => {
            let (head, body) = service.call(request.map(Body::from)).await?.into_parts();
            let body = body.collect().await.map_err(HttpError::new)?.to_bytes();
            let mut bytes = Vec::from(body);
            if let Some(hit) = usize::try_from(byte).ok().and_then(|at| bytes.get_mut(at)) {
                *hit ^= 1;
            }
            Ok(HttpResponse::from_parts(head, Body::from(bytes)))
        }
        FaultKind::WrongEtag => {
            let mut reply = service.call(request.map(Body::from)).await?;
            let wrong = HeaderValue::from_static("\"00000000000000000000000000000000\"");
            reply.headers_mut().insert(ETAG, wrong);
            Ok(reply)
        }
    }
}

/// Refuses a request without doing it. Reads the body first: a client that is still sending would
/// get a connection reset and not this reply.
async fn refuse(
    request: hyper::Request<Incoming>,
    status: StatusCode,
) -> Result<HttpResponse, HttpError> {
    let mut body = request.into_body();
    while let Some(frame) = body.frame().await {
        frame.map_err(|e| HttpError::new(Box::new(e)))?;
    }
    Ok(error_reply(status))
}

fn error_reply(status: StatusCode) -> HttpResponse {
    let fault = "a fault switch is set";
    let (code, message) = match status {
        StatusCode::NOT_IMPLEMENTED => {
            ("NotImplemented", "forms can't upload: use a presigned PUT")
        }
        StatusCode::SERVICE_UNAVAILABLE => ("SlowDown", fault),
        StatusCode::FORBIDDEN => ("AccessDenied", fault),
        _ => ("InternalError", fault),
    };
    let text = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <Error><Code>{code}</Code><Message>{message}</Message></Error>"
    );
    let mut reply = HttpResponse::new(Body::from(text));
    *reply.status_mut() = status;
    reply.headers_mut().insert(
        hyper::header::CONTENT_TYPE,
        hyper::header::HeaderValue::from_static("application/xml"),
    );
    reply
}

/// The first bytes of a body, and then a closed connection.
fn truncated(body: Body, bytes: u64) -> Body {
    use futures::{StreamExt, stream};
    let pieces = stream::unfold((body, bytes, false), |(mut body, left, cut)| async move {
        if cut {
            // hyper sends its buffer when the body is not ready, and drops it when the body fails.
            // Without this yield the reply's headers could be lost too.
            tokio::task::yield_now().await;
            return Some((Err("cut short by a fault switch".into()), (body, 0, true)));
        }
        match body.next().await? {
            Ok(mut piece) => {
                let cut = piece.len() as u64 > left;
                if cut {
                    piece.truncate(usize::try_from(left).unwrap_or(usize::MAX));
                }
                let left = left - piece.len() as u64;
                Some((Ok(piece), (body, left, cut)))
            }
            Err(e) => Some((Err(e), (body, left, false))),
        }
    });
    Body::http_body_unsync(http_body_util::StreamBody::new(
        pieces.map(|piece: Result<_, s3s::StdError>| {
            piece.map(hyper::body::Frame::data).map_err(Cut)
        }),
    ))
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Cut(s3s::StdError);

/// The operation of a request, for the fault switches.
fn operation_of(
    method: &Method,
    path: &str,
    query: &str,
    headers: &HeaderMap,
) -> Option<Operation> {
    use Operation::*;
    let path = path.trim_start_matches('/');
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    let has = |name: &str| query.split('&').any(|part| part.split('=').next() == Some(name));
    let copies = headers.contains_key("x-amz-copy-source");
    let op = match (method.as_str(), bucket.is_empty(), key.is_empty()) {
        ("GET", true, _) => ListBuckets,
        ("GET", false, true) if has("uploads") => ListMultipartUploads,
        ("GET", false, true) if has("location") => HeadBucket,
        ("GET", false, true) => List,
        ("HEAD", false, true) => HeadBucket,
        ("PUT", false, true) => CreateBucket,
        ("POST", false, true) if has("delete") => DeleteMany,
        ("GET", false, false) if has("uploadId") => ListParts,
        ("GET", false, false) => Get,
        ("HEAD", false, false) => Head,
        ("PUT", false, false) if has("partNumber") && copies => UploadPartCopy,
        ("PUT", false, false) if has("partNumber") => UploadPart,
        ("PUT", false, false) if copies => Copy,
        ("PUT", false, false) => Put,
        ("POST", false, false) if has("uploads") => CreateMultipart,
        ("POST", false, false) if has("uploadId") => CompleteMultipart,
        ("DELETE", false, false) if has("uploadId") => AbortMultipart,
        ("DELETE", false, false) => Delete,
        _ => return None,
    };
    Some(op)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_told_apart() {
        let plain = HeaderMap::new();
        let mut copy = HeaderMap::new();
        copy.insert("x-amz-copy-source", hyper::header::HeaderValue::from_static("b/k"));
        let of = |m: &str, path: &str, query: &str, headers: &HeaderMap| {
            operation_of(&Method::from_bytes(m.as_bytes()).expect("a method"), path, query, headers)
        };
        assert_eq!(of("PUT", "/b/k", "x-id=PutObject", &plain), Some(Operation::Put));
        assert_eq!(of("PUT", "/b/k", "", &copy), Some(Operation::Copy));
        let part = "partNumber=1&uploadId=u";
        assert_eq!(of("PUT", "/b/k", part, &plain), Some(Operation::UploadPart));
        assert_eq!(of("PUT", "/b/k", part, &copy), Some(Operation::UploadPartCopy));
        assert_eq!(of("POST", "/b/k", "uploads", &plain), Some(Operation::CreateMultipart));
        assert_eq!(of("POST", "/b/k", "uploadId=u", &plain), Some(Operation::CompleteMultipart));
        assert_eq!(of("GET", "/b", "list-type=2", &plain), Some(Operation::List));
        assert_eq!(of("GET", "/b/", "uploads=", &plain), Some(Operation::ListMultipartUploads));
        assert_eq!(of("DELETE", "/b/k/", "", &plain), Some(Operation::Delete));
        assert_eq!(of("PATCH", "/b/k", "", &plain), None);
    }
}
