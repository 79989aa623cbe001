//! S3's side of one request: receives it, carries it out, and sends the reply, each with its
//! faults. It runs in S3's process.
//!
//! A request may take effect long after its caller has given up, but only within what the protocol
//! assumes (R32): until shortly after its signature has expired, or its body was sent (R219).

use super::faults::{Fault, happens};
use super::reply::{
    INTERNAL_ERROR, REQUEST_TIMEOUT, Refusal, Reply, SLOW_DOWN, format_time, quoted,
};
use super::request::Request;
use super::{FaultKind, RequestRecord, S3Server, azure, google};
use crate::os::{self, Machine, rng};
use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use aws_smithy_types::{body::SdkBody, date_time::Format};
use bytes::Bytes;
use ebb_bucket::{Operation, StoreKind};
use http_body_util::StreamBody;
use hyper::body::Frame;
use rand::RngExt;
use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// About the size of the head of a request or a reply.
const HEAD_BYTES: usize = 600;
/// S3 accepts a signature whose time differs from S3's clock by at most this.
const SIGNATURE_VALIDITY_S: i64 = 15 * 60;
/// A mutation of an object takes effect at most this long after its signature has expired. The
/// protocol allows 10 s.
const EFFECT_AFTER_EXPIRY_MAX: Duration = Duration::from_secs(9);
/// S3 refuses a request whose caller sends nothing for this long.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a kernel goes on sending what a closed socket has in its buffer, as in Linux.
const CLOSED_SOCKET_LIFETIME: Duration = Duration::from_secs(100);
/// A socket takes at most this much of a body before the network does.
const SOCKET_BUFFER_BYTES: usize = 64 << 10;

/// One request and its reply.
pub(super) struct Exchange {
    s3: S3Server,
    request: Request,
    /// When the caller's socket took the end of the body, if that had to wait for the network.
    body_sent_at: Cell<Duration>,
}

impl Exchange {
    /// Starts a task in S3's process. `pieces` has the request's body. If the task drops
    /// `response`, the caller's connection is reset.
    pub(super) fn start(
        s3: S3Server,
        request: Request,
        pieces: mpsc::Receiver<Bytes>,
        response: oneshot::Sender<HttpResponse>,
    ) {
        s3.state().pending_mutations += usize::from(request.operation.is_mutation());
        let process = s3.process;
        process.spawn_detached(
            Self { s3, request, body_sent_at: Cell::default() }.run(pieces, response),
        );
    }

    async fn run(
        mut self,
        pieces: mpsc::Receiver<Bytes>,
        mut response: oneshot::Sender<HttpResponse>,
    ) {
        let body = tokio::select! {
            biased;
            body = self.receive(pieces) => body,
            () = async {
                response.closed().await;
                tokio::time::sleep(CLOSED_SOCKET_LIFETIME).await;
            } => Err(REQUEST_TIMEOUT),
        };
        let body = match body {
            Ok(body) if self.request.store == StoreKind::Google => {
                self.s3.state().read_google_body(&mut self.request, body)
            }
            other => other,
        };
        if let Some(kind) = self.s3.ordered_fault(&self.request, body.as_ref().ok()).await {
            return self.run_with_ordered_fault(kind, body, response).await;
        }
        let (fault, latency) = {
            let state = self.s3.state();
            (state.faults.draw_for(&self.request), state.features.latency)
        };
        if let Some(fault) = fault {
            tracing::info!("{} meets the fault {fault:?}", self.request);
            os::count(fault.counter(), 1);
        }
        let half_latency = || os::sleep(latency.mul_f64(rng().random_range(0.1..0.9)));
        half_latency().await;
        // A delay ends in time for the request to take effect.
        let delay = |time: Duration| os::sleep(time.min(self.deadline().saturating_sub(os::now())));
        let reply = match fault {
            Some(Fault::Throttled) => self.finish(Err(SLOW_DOWN)),
            Some(Fault::Error) => self.finish(Err(INTERNAL_ERROR)),
            Some(Fault::ErrorAfterEffect) => {
                self.finish(body);
                self.internal_error()
            }
            Some(Fault::Late(time)) => {
                let fail = async {
                    match happens(0.3) {
                        true => self.send(self.internal_error(), false, response).await,
                        false => lose_reply(response).await,
                    }
                };
                tokio::join!(fail, async {
                    delay(time).await;
                    self.finish(body);
                });
                return;
            }
            Some(Fault::SlowEffect(time)) => {
                delay(time).await;
                self.finish(body)
            }
            _ => self.finish(body),
        };
        half_latency().await;
        match fault {
            Some(Fault::LostReply) => return lose_reply(response).await,
            Some(Fault::SlowReply(time)) => os::sleep(time).await,
            _ => {}
        }
        let is_away = self.s3.state().faults.is_away;
        if !is_away {
            self.send(reply, fault == Some(Fault::CutBody), response).await;
        }
    }

    async fn run_with_ordered_fault(
        &self,
        kind: FaultKind,
        body: Result<Bytes, Refusal>,
        response: oneshot::Sender<HttpResponse>,
    ) {
        tracing::info!("{} meets the fault {kind:?}", self.request);
        let sleep_ms = |ms| os::sleep(Duration::from_millis(ms));
        let is_reset =
            matches!(kind, FaultKind::LostReply | FaultKind::LostRequest | FaultKind::Late { .. });
        let latency = self.s3.state().features.latency;
        os::sleep(latency).await;
        let response = (!is_reset).then_some(response);
        if let FaultKind::Late { ms } | FaultKind::Delay { ms } = kind {
            sleep_ms(ms).await;
        }
        let mut reply = self.finish(match kind {
            FaultKind::LostRequest => Err(REQUEST_TIMEOUT),
            FaultKind::InternalError => Err(INTERNAL_ERROR),
            FaultKind::SlowDown => Err(SLOW_DOWN),
            FaultKind::Denied => Err(Refusal(403, "AccessDenied")),
            FaultKind::Refuse(status, code) => Err(Refusal(status, code)),
            FaultKind::Pretend { .. } => Err(Refusal(200, "Pretended")),
            _ => body,
        });
        match kind {
            FaultKind::InternalErrorAfter => reply = INTERNAL_ERROR.into(),
            FaultKind::Pretend { etag, body } => {
                reply = Reply { body: body.into(), ..Reply::empty(200) }
                    .with_header("etag", quoted(&etag));
            }
            FaultKind::DelayReply { ms } => sleep_ms(ms).await,
            FaultKind::Flip { byte } if byte < reply.body.len() => {
                let mut bytes = reply.body.to_vec();
                bytes[byte] ^= 1;
                reply.body = bytes.into();
            }
            _ => {}
        }
        if let Some(response) = response {
            self.send(reply, false, response).await;
        }
    }

    /// Receives the request, and returns its body. The signature is checked before the body.
    async fn receive(&self, mut pieces: mpsc::Receiver<Bytes>) -> Result<Bytes, Refusal> {
        let (caller, s3) = (self.request.caller, self.s3.machine());
        os::transfer(caller, s3, HEAD_BYTES).await;
        {
            let state = self.s3.state();
            if state.features.capabilities.short_lived_requests
                && (state.clock_s() - self.request.signed_at_s()).abs() > SIGNATURE_VALIDITY_S
            {
                return Err(Refusal(403, "RequestTimeTooSkewed"));
            }
        }
        // The bytes are copied, because the caller's buffers may belong to a pool.
        let mut body = Vec::with_capacity(self.request.body_bytes);
        while body.len() < self.request.body_bytes {
            let piece = timeout(BODY_IDLE_TIMEOUT, pieces.recv()).await.or(Err(REQUEST_TIMEOUT))?;
            let length_before = body.len();
            body.extend_from_slice(&piece.ok_or(Refusal(400, "IncompleteBody"))?);
            let mut piece_bytes = body.len() - length_before;
            if body.len() == self.request.body_bytes && piece_bytes > SOCKET_BUFFER_BYTES {
                os::transfer(caller, s3, piece_bytes - SOCKET_BUFFER_BYTES).await;
                self.body_sent_at.set(os::now());
                piece_bytes = SOCKET_BUFFER_BYTES;
            }
            os::transfer(caller, s3, piece_bytes).await;
        }
        Ok(body.into())
    }

    /// Returns the last moment at which the request can take effect.
    fn deadline(&self) -> Duration {
        use Operation::{CompleteMultipart, Copy, Delete, DeleteMany, Put};
        if !matches!(self.request.operation, Put | Copy | Delete | DeleteMany | CompleteMultipart) {
            return Duration::MAX;
        }
        let state = self.s3.state();
        let end_of_life = self.request.sent_at + state.features.request_lifetime;
        if !state.features.capabilities.short_lived_requests {
            return end_of_life;
        }
        let expiry =
            Duration::from_secs((self.request.signed_at_s() + SIGNATURE_VALIDITY_S) as u64);
        let expires_at = (expiry + EFFECT_AFTER_EXPIRY_MAX).saturating_sub(state.clock_at_start);
        end_of_life.min(expires_at.max(self.body_sent_at.get() + EFFECT_AFTER_EXPIRY_MAX))
    }

    /// Carries the request out, unless `body` is an error or the deadline has passed.
    fn finish(&self, body: Result<Bytes, Refusal>) -> Reply {
        // A task wakes a moment after the time that it has slept until.
        let is_too_late = os::now().saturating_sub(self.deadline()) > Duration::from_millis(100);
        let body = body.and_then(|body| if is_too_late { Err(REQUEST_TIMEOUT) } else { Ok(body) });
        let (request, mut state) = (&self.request, self.s3.state());
        let result = body.and_then(|body| state.execute(request, body));
        let code = result.as_ref().err().map_or("", |refusal| refusal.1);
        let reply = result.unwrap_or_else(|refusal| match request.store {
            StoreKind::S3 => refusal.into(),
            StoreKind::Google => google::error_reply(refusal),
            StoreKind::Azure => azure::error_reply(refusal),
        });
        let (operation, key, status) = (request.operation, request.key_or_prefix(), reply.status);
        if operation.is_mutation() && !key.starts_with(".ebb/") {
            tracing::info!("{request}: {status} {code}");
        } else {
            tracing::debug!("{request}: {status} {code}");
        }
        os::count("S3 requests", 1);
        os::note(status.into());
        state.pending_mutations -= usize::from(operation.is_mutation());
        let (time, by, key) = (os::now(), request.caller, key.to_owned());
        state.requests.push(RequestRecord { time, by, operation, key, status });
        reply
    }

    /// Returns an InternalError. For a slow operation, S3 may have sent the status 200 already.
    fn internal_error(&self) -> Reply {
        use Operation::{CompleteMultipart, Copy, UploadPartCopy};
        let is_slow = self.request.store == StoreKind::S3
            && matches!(self.request.operation, Copy | UploadPartCopy | CompleteMultipart);
        Reply { status: if is_slow && happens(0.5) { 200 } else { 500 }, ..INTERNAL_ERROR.into() }
    }

    /// Sends a reply, until the caller has all of it or has dropped the request. If `is_cut`, the
    /// body breaks off or stalls.
    async fn send(&self, reply: Reply, is_cut: bool, mut response: oneshot::Sender<HttpResponse>) {
        let (s3, caller) = (self.s3.machine(), self.request.caller);
        let date = format_time(self.s3.state().clock_s(), Format::HttpDate);
        let length = reply.body.len();
        let Reply { status, headers, mut body } =
            reply.with_header("date", date).with_header("content-length", length);
        if self.request.method == "HEAD" {
            body.clear();
        }
        let mut http = HttpResponse::new(status.try_into().expect("a status"), SdkBody::empty());
        for (name, value) in headers {
            http.headers_mut().insert(name, value);
        }
        let is_cut = is_cut && !body.is_empty();
        let is_streamed = is_cut || body.len() > piece_bytes(s3, caller);
        tokio::select! {
            biased;
            () = response.closed() => return,
            () = os::transfer(s3, caller, HEAD_BYTES + if is_streamed { 0 } else { body.len() }) => {}
        }
        if !is_streamed {
            *http.body_mut() = body.into();
            return drop(response.send(http));
        }
        let (piece_sender, mut pieces) = mpsc::channel::<io::Result<Frame<Bytes>>>(1);
        let stream = futures::stream::poll_fn(move |cx| pieces.poll_recv(cx));
        *http.body_mut() = SdkBody::from_body_1_x(StreamBody::new(stream));
        drop(response.send(http));
        if is_cut {
            body.truncate(rng().random_range(0..body.len()));
        }
        let send_body = async {
            while !body.is_empty() {
                let piece = body.split_to(body.len().min(piece_bytes(s3, caller)));
                os::transfer(s3, caller, piece.len()).await;
                let _ = piece_sender.send(Ok(Frame::data(piece))).await;
            }
            if is_cut && happens(0.3) {
                std::future::pending::<()>().await;
            } else if is_cut {
                let _ = piece_sender.send(Err(ErrorKind::ConnectionReset.into())).await;
            }
        };
        tokio::select! {
            biased;
            () = piece_sender.closed() => {}
            () = send_body => {}
        }
    }
}

/// Resets the caller's connection, or leaves the caller waiting until it gives up.
async fn lose_reply(mut response: oneshot::Sender<HttpResponse>) {
    if happens(0.3) {
        response.closed().await;
    }
}

/// Returns the size of the pieces of a reply's body. The caller sees progress often, and the delay
/// of each piece costs little of the bandwidth.
fn piece_bytes(from: Machine, to: Machine) -> usize {
    let (from, to) = (from.link(), to.link());
    let time = Duration::from_millis(20) + 4 * (from.latency + to.latency);
    ((from.bytes_per_s.min(to.bytes_per_s) as f64 * time.as_secs_f64()) as usize)
        .clamp(1_460, 1 << 20)
}
