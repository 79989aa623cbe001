//! The HTTP layer around s3s, the library that parses S3 requests. It admits a request, limits the
//! request's body, forwards the request to another gateway if necessary, and writes the audit line.
//!
//! s3s buffers a whole `aws-chunked` chunk, or a whole XML body, before it passes a byte on, and
//! the client chooses their sizes. So this module counts and limits the bytes that s3s buffers.

use crate::access::{Caller, S3AuthHooks};
use crate::server::Gateway;
use crate::service::S3OperationDispatcher;
use crate::shares::FairShareReservation;
use crate::{lock, peers, query, sts, upload_lists};
use bytes::Bytes;
use ebb_http::access::{OnAuthenticated, is_form_upload};
use ebb_http::port::RequestHandler;
use futures::future::{BoxFuture, Fuse, FutureExt};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, EXPECT, HeaderValue};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::host::{S3Host, VirtualHost};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpError, HttpResponse, S3Error, S3Result, StdError, s3_error};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::runtime::{Handle, RuntimeFlavor::MultiThread};
use tokio::sync::Semaphore;
use tokio::time::{Instant, Sleep};

/// Number of body bytes that the S3 library s3s may buffer for each request without being charged
/// to the gateway's memory limit.
const UNCHARGED_BUFFER_BYTES_MAX: usize = 128 << 10;
/// Number of bytes that a buffered piece of a body costs besides its data.
const PIECE_OVERHEAD_BYTES: usize = 128;
/// Maximum size in bytes of an XML request body. A list of 10,000 parts with checksums has about 2
/// MiB.
const XML_BODY_BYTES_MAX: usize = 4 << 20;
/// Maximum time for which a client may send nothing in the middle of a request body.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The rest of a refused request's body is read and discarded for this long. Otherwise the client
/// may see a connection reset instead of the error.
const REFUSED_BODY_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The context of a request: its sender, its audit record, and its reservations of the gateway's
/// limited resources. The context is stored in the request's extensions.
#[derive(Clone, Default)]
pub(crate) struct RequestContext(Arc<Mutex<RequestState>>);

#[derive(Default)]
struct RequestState {
    client_address: Option<SocketAddr>,
    /// The user who has signed the request.
    user: Option<Arc<str>>,
    caller: Option<Caller>,
    /// The request's action and path, for the audit log.
    audited_action_and_path: Option<(String, String)>,
    /// The request's slot in the gateway's limit on concurrent requests. Dropping it frees the
    /// slot.
    request_slot: Option<FairShareReservation>,
    /// Whether the request body was polled. If so, hyper has sent "100 Continue" to a client that
    /// expects it.
    was_body_polled: bool,
    /// Number of the request body's bytes that have arrived.
    received_bytes: u64,
    /// Number of the request body's bytes that the S3 library s3s currently buffers.
    buffered_bytes: usize,
    /// The request's reservation in the gateway's limit on buffer memory. It covers
    /// `buffered_bytes`, except for the first [`UNCHARGED_BUFFER_BYTES_MAX`] bytes, which
    /// need no reservation.
    buffer_reservation: Option<FairShareReservation>,
    body_error: Option<S3Error>,
    /// The user's semaphore that lets only one large XML body be parsed at a time. `None` if the
    /// body isn't XML.
    xml_parse_permits: Option<Arc<Semaphore>>,
}

fn too_many_requests_error() -> S3Error {
    s3_error!(SlowDown, "too many requests at a time")
}

impl RequestContext {
    /// Records the user who has signed the request, and the request's action and path for the audit
    /// log. If `action_and_path` is `None`, as for the operator, the request is not audited.
    pub(crate) fn set_user_and_audit_info(
        &self,
        user: Arc<str>,
        action_and_path: Option<(String, String)>,
    ) {
        let mut state = lock(&self.0);
        (state.user, state.audited_action_and_path) = (Some(user), action_and_path);
    }

    /// Records the caller, so that its rights can be checked again while the body arrives.
    pub(crate) fn set_caller(&self, caller: Caller) {
        lock(&self.0).caller = Some(caller);
    }

    pub(crate) fn caller(&self) -> Option<Caller> {
        lock(&self.0).caller.clone()
    }

    /// Counts the request against the user's limit of concurrent requests. Fails with `SlowDown` if
    /// the limit is reached.
    pub(crate) fn reserve_user_request_slot(
        &self,
        gateway: &Gateway,
        user: &Arc<str>,
    ) -> S3Result<()> {
        let request_share =
            gateway.request_limit.try_reserve(user, 1).ok_or_else(too_many_requests_error)?;
        let mut state = lock(&self.0);
        (state.request_slot, state.buffer_reservation) =
            (Some(request_share), Some(gateway.buffer_memory_limit.new_empty_reservation(user)));
        Ok(())
    }

    /// Writes the request's user, action, path and `result` to the audit log. `path`, if given,
    /// replaces the request's own path, and `source` is the source of a copy. Requests that use the
    /// cluster operator's credentials are not logged.
    pub(crate) fn write_audit_log(&self, path: Option<&str>, source: Option<&str>, result: &str) {
        let state = lock(&self.0);
        if state.user.is_none() || state.audited_action_and_path.is_some() {
            let (user, from) =
                (state.user.as_deref(), state.client_address.map(|from| from.to_string()));
            let (action, own) =
                state.audited_action_and_path.as_ref().map_or(("request", ""), |(a, p)| (a, p));
            let (user, path) = (user.unwrap_or_default(), path.unwrap_or(own));
            tracing::info!(target: ebb_rpc::AUDIT_LOG_TARGET, user, action, path, source, result, from);
        }
    }

    /// Marks the request's body, if any, as XML. `semaphore` is the user's semaphore, which lets
    /// the gateway parse only one large XML body of that user at a time.
    pub(crate) fn set_xml_parse_semaphore(&self, semaphore: Arc<Semaphore>) {
        lock(&self.0).xml_parse_permits = Some(semaphore);
    }

    /// Runs `work`, the future in which the S3 library s3s handles the request, and keeps XML
    /// parsing from stalling other requests.
    ///
    /// s3s parses a whole XML body in one poll, which blocks the thread. So for a large XML body,
    /// each poll first takes the user's semaphore, which has one permit. The poll then runs in
    /// `block_in_place`, so that tokio moves its other tasks to another thread.
    async fn run_with_xml_parse_limit<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            let mut permit = None;
            if let Some(semaphore) = self.semaphore_if_large_xml() {
                permit = Some(semaphore.acquire_owned().await);
            }
            let must_block_in_place =
                permit.is_some() && Handle::current().runtime_flavor() == MultiThread;
            let mut poll = |cx: &mut Context<'_>| match must_block_in_place {
                true => tokio::task::block_in_place(|| work.as_mut().poll(cx)),
                false => work.as_mut().poll(cx),
            };
            if let Poll::Ready(done) = std::future::poll_fn(|cx| Poll::Ready(poll(cx))).await {
                return done;
            }
            drop(permit);
            futures::pending!();
        }
    }

    /// Records that the S3 library s3s has passed `bytes` bytes of the body on to the handler, and
    /// no longer buffers them.
    pub(crate) fn release_buffered_bytes(&self, bytes: usize) {
        let mut state = lock(&self.0);
        // The extra 1,024 bytes cover the piece's overhead, and the header of an `aws-chunked`
        // chunk. That header was charged when it arrived, but s3s strips it.
        state.buffered_bytes = state.buffered_bytes.saturating_sub(bytes + 1_024);
        state.try_resize_buffer_reservation();
    }

    /// Returns the user's semaphore, if the body is XML and is large by now.
    fn semaphore_if_large_xml(&self) -> Option<Arc<Semaphore>> {
        let state = lock(&self.0);
        let is_large = state.buffered_bytes > UNCHARGED_BUFFER_BYTES_MAX;
        state.xml_parse_permits.clone().filter(|_| is_large)
    }

    /// Charges a `piece` of the body to the memory limit, and returns it for s3s. The client has
    /// announced `following_bytes` more. Refuses an XML body that is too large, for which s3s would
    /// reply 500.
    fn charge_piece(&self, piece: Bytes, following_bytes: u64) -> S3Result<Bytes> {
        let mut state = lock(&self.0);
        state.received_bytes += piece.len() as u64;
        let body_bytes = state.received_bytes.saturating_add(following_bytes);
        if state.xml_parse_permits.is_some() && body_bytes > XML_BODY_BYTES_MAX as u64 {
            let why = "an XML body has at most 4 MiB: send fewer entries in one request";
            return Err(s3_error!(MaxMessageLengthExceeded, "{why}"));
        }
        let is_accumulating = state.buffered_bytes > 0;
        state.buffered_bytes += piece.len() + PIECE_OVERHEAD_BYTES;
        if !state.try_resize_buffer_reservation() {
            let why = "no memory for this body now: send smaller chunks or parts";
            return Err(s3_error!(SlowDown, "{why}"));
        }
        // Even a piece of one byte keeps one of hyper's read buffers alive.
        Ok(if is_accumulating { Bytes::copy_from_slice(&piece) } else { piece })
    }

    /// Stores an error of the request body, to be sent as the reply. Returns only a placeholder
    /// error for the S3 library s3s, because s3s turns every body error into a generic reply.
    fn record_body_error(&self, error: S3Error) -> StdError {
        lock(&self.0).body_error = Some(error);
        "the body was not received".into()
    }
}

impl RequestState {
    /// Resizes the request's reservation of gateway memory to match its buffered bytes. Returns
    /// `false` if the memory limit doesn't allow that.
    fn try_resize_buffer_reservation(&mut self) -> bool {
        let bytes_to_reserve = self.buffered_bytes.saturating_sub(UNCHARGED_BUFFER_BYTES_MAX);
        self.buffer_reservation
            .as_mut()
            .map_or(bytes_to_reserve == 0, |share| share.try_resize(bytes_to_reserve))
    }
}

/// The body of a request, with an idle timeout and a limit on buffered bytes.
struct IdleAndMemoryLimitedBody {
    body: Option<Incoming>,
    /// The frame that has made an XML body large. It may be the last one, so s3s gets it only in
    /// the next poll, for which [`RequestContext::run_with_xml_parse_limit`] takes the permit.
    held_frame: Option<Frame<Bytes>>,
    request_context: RequestContext,
    idle_timer: Pin<Box<Sleep>>,
    is_idle_timer_running: bool,
    /// Completes when the caller's token loses a right that the request needs. The body must watch
    /// for this itself: the S3 operation's code, which normally rechecks rights, doesn't run while
    /// the library s3s waits for the rest of an `aws-chunked` chunk.
    access_revocation_future: Mutex<Fuse<BoxFuture<'static, S3Error>>>,
    /// Whether the client has sent `Expect: 100-continue`, and has not yet been told to send the
    /// body.
    expects_continue: bool,
}

impl hyper::body::Body for IdleAndMemoryLimitedBody {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let this = self.get_mut();
        lock(&this.request_context.0).was_body_polled = true;
        this.expects_continue = false;
        if let Some(frame) = this.held_frame.take() {
            return Poll::Ready(Some(Ok(frame)));
        }
        let Some(body) = &mut this.body else { return Poll::Ready(None) };
        let Poll::Ready(next) = Pin::new(body).poll_frame(cx) else {
            if let Poll::Ready(access_denial) = lock(&this.access_revocation_future).poll_unpin(cx)
            {
                return Poll::Ready(Some(Err(this
                    .request_context
                    .record_body_error(access_denial))));
            }
            if !std::mem::replace(&mut this.is_idle_timer_running, true) {
                this.idle_timer.as_mut().reset(Instant::now() + BODY_IDLE_TIMEOUT);
            }
            ready!(this.idle_timer.as_mut().poll(cx));
            let late = s3_error!(RequestTimeout, "the rest of the body did not arrive in time");
            return Poll::Ready(Some(Err(this.request_context.record_body_error(late))));
        };
        this.is_idle_timer_running = false;
        let following_bytes = this.size_hint().lower();
        let Some(frame) = next else {
            this.body = None;
            return Poll::Ready(None);
        };
        let frame = frame.map_err(|e| s3_error!(IncompleteBody, "the body ended early: {e}"));
        let was_large_xml = this.request_context.semaphore_if_large_xml().is_some();
        let frame = frame.and_then(|frame| match frame.into_data() {
            Ok(piece) => this.request_context.charge_piece(piece, following_bytes).map(Frame::data),
            Err(trailers) => Ok(trailers),
        });
        match frame {
            Ok(frame)
                if !was_large_xml && this.request_context.semaphore_if_large_xml().is_some() =>
            {
                this.held_frame = Some(frame);
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            frame => {
                Poll::Ready(Some(frame.map_err(|e| this.request_context.record_body_error(e))))
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for IdleAndMemoryLimitedBody {
    fn drop(&mut self) {
        let rest = self.body.take().filter(|body| !self.expects_continue && !body.is_end_stream());
        if let (Some(mut rest), Ok(runtime)) = (rest, Handle::try_current()) {
            let read = async move { while let Some(Ok(_)) = rest.frame().await {} };
            runtime.spawn(async { tokio::time::timeout(REFUSED_BODY_DRAIN_TIMEOUT, read).await });
        }
    }
}

/// Wraps a request's future so that it runs to completion even if the client disconnects. Dropping
/// the future would free the request's share of the user's concurrency limits, although the
/// metadata leader still works on the request's calls. It would also skip the request's audit line.
struct RunToCompletion(Option<BoxFuture<'static, Result<HttpResponse, HttpError>>>);

impl Future for RunToCompletion {
    type Output = Result<HttpResponse, HttpError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        // Take the future out of `self` while it is polled. This type's `Drop` spawns any future
        // that is still in `self`, and must not spawn a future that has panicked.
        let Some(mut work) = self.0.take() else { return Poll::Pending };
        let polled = work.as_mut().poll(cx);
        self.0 = polled.is_pending().then_some(work);
        polled
    }
}

impl Drop for RunToCompletion {
    fn drop(&mut self) {
        if let (Some(work), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(work);
        }
    }
}

/// The gateway's domain, for virtual-hosted-style requests: a host name `BUCKET.DOMAIN` names the
/// bucket. With any other host name, the bucket is in the URL's path.
struct VirtualHostDomain(String);

impl S3Host for VirtualHostDomain {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        let name = host.rsplit_once(':').map_or(host, |(name, _port)| name);
        Ok(match name.strip_suffix(&self.0).and_then(|rest| rest.strip_suffix('.')) {
            Some(bucket) => VirtualHost::new(&self.0).with_bucket(bucket),
            None => VirtualHost::new(host),
        })
    }
}

pub(crate) struct HttpFrontend {
    gateway: Arc<Gateway>,
    service: S3Service,
    next_request_id: AtomicU64,
}

impl HttpFrontend {
    pub(crate) fn new(gateway: Arc<Gateway>, domain: String) -> Arc<Self> {
        let mut config = S3Config::default();
        config.xml_max_body_size = XML_BODY_BYTES_MAX;
        config.normalize_forward_slash_path = false;
        // boto3 presigns URLs with version 2 by default.
        config.enable_sig_v2 = true;
        config.put_object_max_size = None;
        let mut builder = S3ServiceBuilder::new(S3OperationDispatcher(Arc::clone(&gateway)));
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_host(VirtualHostDomain(domain));
        builder.set_auth(S3AuthHooks(Arc::clone(&gateway)));
        builder.set_access(S3AuthHooks(Arc::clone(&gateway)));
        let next_request_id = AtomicU64::new(getrandom::u64().unwrap_or_default());
        Arc::new(Self { gateway, service: builder.build(), next_request_id })
    }

    /// Returns the HTTP request handler for one of the gateway's ports. `can_forward_to_peer` is
    /// true for the port of S3 clients, whose requests may be forwarded to another gateway. It is
    /// false for the port on which other gateways connect.
    pub(crate) fn request_handler(self: &Arc<Self>, can_forward_to_peer: bool) -> RequestHandler {
        let front = Arc::clone(self);
        Box::new(move |request| {
            Box::pin(RunToCompletion(Some(Box::pin(
                Arc::clone(&front).handle_request(request, can_forward_to_peer),
            ))))
        })
    }

    async fn handle_request(
        self: Arc<Self>,
        mut request: hyper::Request<Incoming>,
        can_forward_to_peer: bool,
    ) -> Result<HttpResponse, HttpError> {
        let (context, expects_continue) =
            (RequestContext::default(), request.headers().contains_key(EXPECT));
        let from = request.extensions().get().copied();
        if sts::is_sts_request(&request) {
            return Ok(Box::pin(sts::handle_sts_request(&self.gateway, request, from)).await);
        }
        if !can_forward_to_peer
            && let Some(page) =
                upload_lists::answer_peer_upload_list_request(&self.gateway, &request)
        {
            request.extensions().get().into_iter().for_each(|OnAuthenticated(proved)| proved());
            return Ok(page);
        }
        lock(&context.0).client_address = from;
        let prepared = query::add_amz_parameters_if_signed_with_v2(&mut request);
        let source = request.headers().get("x-amz-copy-source").cloned();
        let owner = can_forward_to_peer
            .then(|| peers::remote_upload_gateway_and_user(&self.gateway, request.uri()))
            .flatten();
        let mut reply = if is_form_upload(request.method(), request.headers()) {
            error_response(s3_error!(NotImplemented, "forms can't upload: use a presigned PUT"))?
        } else if let Err(error) = prepared {
            error_response(error)?
        } else if let Some((owner, user)) = owner {
            // A valid upload id counts as authentication of the connection, because only a signed
            // request can have obtained the id.
            request.extensions().get().into_iter().for_each(|OnAuthenticated(proved)| proved());
            let passing = async {
                context.reserve_user_request_slot(&self.gateway, &user)?;
                peers::forward_to_owning_gateway(&self.gateway.cluster_key, owner, request).await
            };
            match Box::pin(passing).await {
                Ok(reply) => {
                    // Move `context` into the reply's body, so that the request counts against the
                    // user's limit until the whole reply is sent.
                    let keep = move |frame| (frame, &context).0;
                    return Ok(reply.map(|body| Body::http_body(body.map_frame(keep))));
                }
                Err(error) => error_response(error)?,
            }
        } else {
            request.extensions_mut().insert(context.clone());
            let request = request.map(|body| match body.is_end_stream() {
                true => Body::empty(),
                false => Body::http_body(IdleAndMemoryLimitedBody {
                    body: Some(body),
                    held_frame: None,
                    request_context: context.clone(),
                    idle_timer: Box::pin(tokio::time::sleep(BODY_IDLE_TIMEOUT)),
                    is_idle_timer_running: false,
                    access_revocation_future: Arc::clone(&self.gateway)
                        .wait_for_access_revocation(context.clone())
                        .boxed()
                        .fuse()
                        .into(),
                    expects_continue,
                }),
            });
            context.run_with_xml_parse_limit(self.service.call(request)).await?
        };
        let (was_body_polled, body_error) = {
            let mut state = lock(&context.0);
            (state.was_body_polled, state.body_error.take())
        };
        if let Some(body_error) = body_error.filter(|_| !reply.status().is_success()) {
            reply = error_response(body_error)?;
        }
        if let Some(bytes) =
            reply.body().bytes().filter(|bytes| bytes.len() > UNCHARGED_BUFFER_BYTES_MAX)
        {
            // Charge a large reply to the user's memory limit: a listing can have 6 MB, which stay
            // in memory until the client reads them.
            let user = lock(&context.0).user.clone().unwrap_or_default();
            match self.gateway.buffer_memory_limit.try_reserve(&user, bytes.len()) {
                Some(share) => *reply.body_mut() = Body::from(share.attach_to_buffer(bytes)),
                None => {
                    reply = error_response(s3_error!(SlowDown, "no memory for this reply now"))?
                }
            }
        }
        if let Some(status) = reply.extensions_mut().remove() {
            *reply.status_mut() = status;
        }
        if expects_continue && !was_body_polled {
            // The client expected "100 Continue" and didn't get it, so close the connection. If the
            // connection were reused, boto3 would take this reply for the reply to its next
            // request, too.
            reply.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let text =
            reply.body().bytes().filter(|_| !reply.status().is_success()).unwrap_or_default();
        let code = str::from_utf8(&text)
            .ok()
            .and_then(|text| text.split_once("<Code>")?.1.split_once('<'));
        let source = source.as_ref().and_then(|source| source.to_str().ok());
        context.write_audit_log(None, source, code.map_or("ok", |(code, _)| code));
        Ok(with_request_id(reply, self.next_request_id.fetch_add(1, Ordering::Relaxed)))
    }
}

fn error_response(error: S3Error) -> Result<HttpResponse, HttpError> {
    error.to_http_response().map_err(|e| HttpError::from_std_error(Box::new(e)))
}

/// Adds a request id to a reply: as a header, and in the XML of an error.
fn with_request_id(mut reply: HttpResponse, id: u64) -> HttpResponse {
    let id = format!("{id:016X}");
    let text = reply.body().bytes().filter(|_| reply.status().as_u16() >= 400);
    if let Some(begin) = text.as_ref().and_then(|text| text.strip_suffix(b"</Error>")) {
        let end = format!("<RequestId>{id}</RequestId></Error>");
        *reply.body_mut() = Body::from([begin, end.as_bytes()].concat());
    }
    if let Ok(id) = HeaderValue::try_from(id) {
        reply.headers_mut().insert("x-amz-request-id", id);
    }
    reply
}
