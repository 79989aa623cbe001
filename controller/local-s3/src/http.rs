//! The HTTP layer of the embedded S3 server, which injects the faults that a test has set. Without
//! a fault, a request goes directly to the S3 service.

use std::time::Duration;

use ebb_bucket::Operation;
use ebb_http::{access::is_form_upload, port::HttpListenerConfig};
use http_body_util::BodyExt;
use hyper::{
    Method, StatusCode,
    body::Incoming,
    header::{ETAG, HeaderMap, HeaderValue},
};
use s3s::{Body, HttpError, HttpResponse, service::S3Service};

use crate::fault::{FaultInjector, FaultKind};

const CONNECTIONS_MAX: usize = 512;

pub(super) fn s3_listener_config(service: S3Service, faults: FaultInjector) -> HttpListenerConfig {
    let answer = Box::new(move |request| {
        let (service, faults) = (service.clone(), faults.clone());
        let handler = async move { handle_request_with_faults(request, &service, &faults).await };
        Box::pin(crate::requester::serve(handler)) as _
    });
    HttpListenerConfig { request_handler: answer, connections_max: CONNECTIONS_MAX, tls: None }
}

/// This error makes hyper close the connection without a reply.
fn close_connection_error() -> HttpError {
    HttpError::from_std_error("closed by a fault switch".into())
}

async fn handle_request_with_faults(
    request: hyper::Request<Incoming>,
    service: &S3Service,
    faults: &FaultInjector,
) -> Result<HttpResponse, HttpError> {
    if is_form_upload(request.method(), request.headers()) {
        return Ok(error_reply(StatusCode::NOT_IMPLEMENTED));
    }
    let op = operation_of(
        request.method(),
        request.uri().path(),
        request.uri().query().unwrap_or_default(),
        request.headers(),
    );
    let fault = op.and_then(|op| faults.take_fault_for_request(op, request.uri().path()));
    let Some(fault) = fault else { return service.call(request.map(Body::from)).await };
    tracing::info!(?op, ?fault, path = request.uri().path(), "a fault switch applies to a request");
    match fault {
        FaultKind::LostRequest => Err(close_connection_error()),
        FaultKind::InternalError => {
            drain_body_and_reply_error(request, StatusCode::INTERNAL_SERVER_ERROR).await
        }
        FaultKind::SlowDown => {
            drain_body_and_reply_error(request, StatusCode::SERVICE_UNAVAILABLE).await
        }
        FaultKind::Denied => drain_body_and_reply_error(request, StatusCode::FORBIDDEN).await,
        FaultKind::Delay { ms } => {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            service.call(request.map(Body::from)).await
        }
        FaultKind::Late { ms } => {
            let (head, body) = request.into_parts();
            let body = body
                .collect()
                .await
                .map_err(|e| HttpError::from_std_error(Box::new(e)))?
                .to_bytes();
            let service = service.clone();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                let done = service.call(hyper::Request::from_parts(head, Body::from(body))).await;
                tracing::info!(status = ?done.map(|r| r.status()), "a late request was done");
            });
            Err(close_connection_error())
        }
        FaultKind::LostReply => {
            drop(service.call(request.map(Body::from)).await);
            Err(close_connection_error())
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
            Ok(reply.map(|body| truncate_body(body, bytes)))
        }
        FaultKind::Flip { byte } => {
            let (head, body) = service.call(request.map(Body::from)).await?.into_parts();
            let body = body.collect().await.map_err(HttpError::from_std_error)?.to_bytes();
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
async fn drain_body_and_reply_error(
    request: hyper::Request<Incoming>,
    status: StatusCode,
) -> Result<HttpResponse, HttpError> {
    let mut body = request.into_body();
    while let Some(frame) = body.frame().await {
        frame.map_err(|e| HttpError::from_std_error(Box::new(e)))?;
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

/// Wraps a response body so that the connection is closed after its first `bytes` bytes.
fn truncate_body(body: Body, bytes: u64) -> Body {
    use futures::{StreamExt, stream};
    let pieces = stream::unfold((body, bytes, false), |(mut body, left, cut)| async move {
        if cut {
            // Yield before failing the body, so that hyper first sends what it has buffered. When a
            // body fails, hyper discards its buffer, so the client might not even get the reply's
            // headers.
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
    Body::http_body_unsync(http_body_util::StreamBody::new(pieces.map(
        |piece: Result<_, s3s::StdError>| piece.map(hyper::body::Frame::data).map_err(BodyError),
    )))
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct BodyError(s3s::StdError);

/// Determines the S3 operation of an HTTP request, to match it against the faults that tests have
/// set.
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
