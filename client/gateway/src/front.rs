//! What happens to a request before s3s has it, and to its reply afterwards.
//!
//! s3s keeps a whole `aws-chunked` chunk, or a whole XML body, in memory before it hands out a
//! byte, and the client chooses their sizes. So the bytes that s3s holds are counted here.

use crate::access::{Caller, Gate};
use crate::server::Gateway;
use crate::service::Service;
use crate::shares::Share;
use crate::{lock, peers, sts, upload_lists};
use bytes::Bytes;
use ebb_http::access::{OnProof, is_form};
use ebb_http::port::Answer;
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

/// Bytes of one request that s3s may always hold.
const HELD_BYTES: usize = 128 << 10;
/// Limit of an XML body. A list of 10,000 parts with checksums has about 2 MiB.
const XML_BYTES_MAX: usize = 4 << 20;
/// The timeout for the next piece of a body.
const BODY_IDLE: Duration = Duration::from_secs(60);
/// The rest of a refused body is read for this time. Else its client may get a reset connection in
/// place of the refusal.
const LINGER: Duration = Duration::from_secs(2);

/// What is known of a request, and what it has of the gateway. An extension of the request.
#[derive(Clone, Default)]
pub(crate) struct Intake(Arc<Mutex<IntakeState>>);

#[derive(Default)]
struct IntakeState {
    from: Option<SocketAddr>,
    /// Who has signed it.
    user: Option<Arc<str>>,
    caller: Option<Caller>,
    /// For the audit: its action and path.
    told: Option<(String, String)>,
    seat: Option<Share>,
    was_asked: bool,
    held: usize,
    beyond: Option<Share>,
    failure: Option<S3Error>,
    /// The user's turn for a large XML body.
    parses: Option<Arc<Semaphore>>,
}

fn too_many() -> S3Error {
    s3_error!(SlowDown, "too many requests at a time")
}

impl Intake {
    /// Notes who has signed the request, and what the audit says of it. `None`: nothing.
    pub(crate) fn names(&self, user: Arc<str>, told: Option<(String, String)>) {
        let mut state = lock(&self.0);
        (state.user, state.told) = (Some(user), told);
    }

    /// Notes the rights with which the request has begun.
    pub(crate) fn is_of(&self, caller: Caller) {
        lock(&self.0).caller = Some(caller);
    }

    pub(crate) fn caller(&self) -> Option<Caller> {
        lock(&self.0).caller.clone()
    }

    /// Counts the request among those of its user.
    pub(crate) fn admit(&self, gateway: &Gateway, user: &Arc<str>) -> S3Result<()> {
        let seat = gateway.requests.take(user, 1).ok_or_else(too_many)?;
        let mut state = lock(&self.0);
        (state.seat, state.beyond) = (Some(seat), Some(gateway.held.share(user)));
        Ok(())
    }

    /// Writes a line of the audit, unless the operator has signed the request. `path`: in place of
    /// the request's own.
    pub(crate) fn audit(&self, path: Option<&str>, source: Option<&str>, result: &str) {
        let state = lock(&self.0);
        if state.user.is_none() || state.told.is_some() {
            let (user, from) = (state.user.as_deref(), state.from.map(|from| from.to_string()));
            let (action, own) = state.told.as_ref().map_or(("request", ""), |(a, p)| (a, p));
            let (user, path) = (user.unwrap_or_default(), path.unwrap_or(own));
            tracing::info!(target: ebb_rpc::AUDIT, user, action, path, source, result, from);
        }
    }

    /// Notes that the body, if there is one, is XML.
    pub(crate) fn parses_in_turn(&self, turn: Arc<Semaphore>) {
        lock(&self.0).parses = Some(turn);
    }

    /// Runs the request in s3s, which parses a whole XML body in one poll. So a user's requests
    /// with large ones are polled one at a time, while another thread runs the other tasks.
    async fn in_turns<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            let turns = {
                let state = lock(&self.0);
                state.parses.clone().filter(|_| state.held > HELD_BYTES)
            };
            let mut turn = None;
            if let Some(turns) = turns {
                turn = Some(turns.acquire_owned().await);
            }
            let blocks = turn.is_some() && Handle::current().runtime_flavor() == MultiThread;
            let mut poll = |cx: &mut Context<'_>| match blocks {
                true => tokio::task::block_in_place(|| work.as_mut().poll(cx)),
                false => work.as_mut().poll(cx),
            };
            if let Poll::Ready(done) = std::future::poll_fn(|cx| Poll::Ready(poll(cx))).await {
                return done;
            }
            drop(turn);
            futures::pending!();
        }
    }

    /// Notes that s3s has handed out so many bytes.
    pub(crate) fn taken(&self, bytes: usize) {
        let mut state = lock(&self.0);
        // A chunk also has some hundred bytes around its data, which s3s drops.
        state.held = state.held.saturating_sub(bytes + 1_024);
        state.fits();
    }

    fn hold(&self, bytes: usize) -> S3Result<()> {
        let mut state = lock(&self.0);
        state.held += bytes;
        let why =
            || s3_error!(SlowDown, "no memory for this body now: send smaller chunks or parts");
        state.fits().then_some(()).ok_or_else(why)
    }

    /// Keeps the reason, which s3s would turn into another one.
    fn fail(&self, error: S3Error) -> StdError {
        lock(&self.0).failure = Some(error);
        "the body was not received".into()
    }
}

impl IntakeState {
    /// Makes the share as large as what is held. `false`: there is no room.
    fn fits(&mut self) -> bool {
        let beyond = self.held.saturating_sub(HELD_BYTES);
        self.beyond.as_mut().map_or(beyond == 0, |share| share.set(beyond))
    }
}

/// The body of a request, within the limits of time and memory.
struct Limited {
    body: Option<Incoming>,
    intake: Intake,
    idle: Pin<Box<Sleep>>,
    is_waiting: bool,
    /// Ends when the caller has lost its right. No handler would see that while s3s collects a
    /// chunk.
    refusal: Mutex<Fuse<BoxFuture<'static, S3Error>>>,
    /// The client sends the body only when it is asked to.
    expects: bool,
}

impl hyper::body::Body for Limited {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let this = self.get_mut();
        lock(&this.intake.0).was_asked = true;
        this.expects = false;
        let Some(body) = &mut this.body else { return Poll::Ready(None) };
        let Poll::Ready(next) = Pin::new(body).poll_frame(cx) else {
            if let Poll::Ready(refusal) = lock(&this.refusal).poll_unpin(cx) {
                return Poll::Ready(Some(Err(this.intake.fail(refusal))));
            }
            if !std::mem::replace(&mut this.is_waiting, true) {
                this.idle.as_mut().reset(Instant::now() + BODY_IDLE);
            }
            ready!(this.idle.as_mut().poll(cx));
            let late = s3_error!(RequestTimeout, "the rest of the body did not arrive in time");
            return Poll::Ready(Some(Err(this.intake.fail(late))));
        };
        this.is_waiting = false;
        let Some(frame) = next else {
            this.body = None;
            return Poll::Ready(None);
        };
        let frame = frame.map_err(|e| s3_error!(IncompleteBody, "the body ended early: {e}"));
        let frame = frame.and_then(|frame| {
            this.intake.hold(frame.data_ref().map_or(0, Bytes::len)).map(|()| frame)
        });
        Poll::Ready(Some(frame.map_err(|e| this.intake.fail(e))))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for Limited {
    fn drop(&mut self) {
        let rest = self.body.take().filter(|body| !self.expects && !body.is_end_stream());
        if let (Some(mut rest), Ok(runtime)) = (rest, Handle::try_current()) {
            let read = async move { while let Some(Ok(_)) = rest.frame().await {} };
            runtime.spawn(async { tokio::time::timeout(LINGER, read).await });
        }
    }
}

/// The work of a request, which goes on if its client leaves. The leader goes on with its calls, so
/// they must still count for the user. And the audit must get its line.
struct ToTheEnd(Option<BoxFuture<'static, Result<HttpResponse, HttpError>>>);

impl Future for ToTheEnd {
    type Output = Result<HttpResponse, HttpError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        // Taken out, so that work that has panicked doesn't go on.
        let Some(mut work) = self.0.take() else { return Poll::Pending };
        let polled = work.as_mut().poll(cx);
        self.0 = polled.is_pending().then_some(work);
        polled
    }
}

impl Drop for ToTheEnd {
    fn drop(&mut self) {
        if let (Some(work), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(work);
        }
    }
}

/// Finds the bucket in a host name `BUCKET.DOMAIN`. With any other name, the path has the bucket.
struct Domain(String);

impl S3Host for Domain {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        let name = host.rsplit_once(':').map_or(host, |(name, _port)| name);
        Ok(match name.strip_suffix(&self.0).and_then(|rest| rest.strip_suffix('.')) {
            Some(bucket) => VirtualHost::new(&self.0).with_bucket(bucket),
            None => VirtualHost::new(host),
        })
    }
}

pub(crate) struct Front {
    gateway: Arc<Gateway>,
    service: S3Service,
    next_id: AtomicU64,
}

impl Front {
    pub(crate) fn new(gateway: Arc<Gateway>, domain: String) -> Arc<Self> {
        let mut config = S3Config::default();
        config.xml_max_body_size = XML_BYTES_MAX;
        config.normalize_forward_slash_path = false;
        let mut builder = S3ServiceBuilder::new(Service(Arc::clone(&gateway)));
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_host(Domain(domain));
        builder.set_auth(Gate(Arc::clone(&gateway)));
        builder.set_access(Gate(Arc::clone(&gateway)));
        let next_id = AtomicU64::new(getrandom::u64().unwrap_or_default());
        Arc::new(Self { gateway, service: builder.build(), next_id })
    }

    /// What a port does with its requests. `passes_on`: they come from clients, not from gateways.
    pub(crate) fn answer(self: &Arc<Self>, passes_on: bool) -> Answer {
        let front = Arc::clone(self);
        Box::new(move |request| {
            Box::pin(ToTheEnd(Some(Box::pin(Arc::clone(&front).reply(request, passes_on)))))
        })
    }

    async fn reply(
        self: Arc<Self>,
        mut request: hyper::Request<Incoming>,
        passes_on: bool,
    ) -> Result<HttpResponse, HttpError> {
        let (intake, expects) = (Intake::default(), request.headers().contains_key(EXPECT));
        let from = request.extensions().get().copied();
        if sts::is_login(&request) {
            return Ok(Box::pin(sts::answer(&self.gateway, request, from)).await);
        }
        if !passes_on && let Some(page) = upload_lists::answer(&self.gateway, &request) {
            request.extensions().get().into_iter().for_each(|OnProof(proved)| proved());
            return Ok(page);
        }
        lock(&intake.0).from = from;
        let source = request.headers().get("x-amz-copy-source").cloned();
        let owner = passes_on.then(|| peers::owner(&self.gateway, request.uri())).flatten();
        let mut reply = if is_form(request.method(), request.headers()) {
            refusal(s3_error!(NotImplemented, "forms can't upload: use a presigned PUT"))?
        } else if let Some((owner, user)) = owner {
            // Only a signed request gets the id of an upload.
            request.extensions().get().into_iter().for_each(|OnProof(proved)| proved());
            let passing = async {
                intake.admit(&self.gateway, &user)?;
                peers::pass_on(&self.gateway.key, owner, request).await
            };
            match Box::pin(passing).await {
                Ok(reply) => {
                    // The request counts for its user until the reply is sent.
                    let keep = move |frame| (frame, &intake).0;
                    return Ok(reply.map(|body| Body::http_body(body.map_frame(keep))));
                }
                Err(error) => refusal(error)?,
            }
        } else {
            request.extensions_mut().insert(intake.clone());
            let request = request.map(|body| match body.is_end_stream() {
                true => Body::empty(),
                false => Body::http_body(Limited {
                    body: Some(body),
                    intake: intake.clone(),
                    idle: Box::pin(tokio::time::sleep(BODY_IDLE)),
                    is_waiting: false,
                    refusal: Arc::clone(&self.gateway)
                        .refusal_of(intake.clone())
                        .boxed()
                        .fuse()
                        .into(),
                    expects,
                }),
            });
            intake.in_turns(self.service.call(request)).await?
        };
        let (was_asked, failure) = {
            let mut state = lock(&intake.0);
            (state.was_asked, state.failure.take())
        };
        if let Some(failure) = failure.filter(|_| !reply.status().is_success()) {
            reply = refusal(failure)?;
        }
        if let Some(bytes) = reply.body().bytes().filter(|bytes| bytes.len() > HELD_BYTES) {
            // A listing can have 6 MB, which stay in memory until the client reads them.
            let user = lock(&intake.0).user.clone().unwrap_or_default();
            match self.gateway.held.take(&user, bytes.len()) {
                Some(share) => *reply.body_mut() = Body::from(share.until_sent(bytes)),
                None => reply = refusal(s3_error!(SlowDown, "no memory for this reply now"))?,
            }
        }
        if let Some(status) = reply.extensions_mut().remove() {
            *reply.status_mut() = status;
        }
        if expects && !was_asked {
            // The client got no "100 Continue". boto3 then takes this reply for the next one, too.
            reply.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let text =
            reply.body().bytes().filter(|_| !reply.status().is_success()).unwrap_or_default();
        let code = str::from_utf8(&text)
            .ok()
            .and_then(|text| text.split_once("<Code>")?.1.split_once('<'));
        let source = source.as_ref().and_then(|source| source.to_str().ok());
        intake.audit(None, source, code.map_or("ok", |(code, _)| code));
        Ok(with_id(reply, self.next_id.fetch_add(1, Ordering::Relaxed)))
    }
}

fn refusal(error: S3Error) -> Result<HttpResponse, HttpError> {
    error.to_http_response().map_err(|e| HttpError::new(Box::new(e)))
}

/// Gives a reply an id, which an error also has in its text.
fn with_id(mut reply: HttpResponse, id: u64) -> HttpResponse {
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
