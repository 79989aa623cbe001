//! What happens to a request before s3s has it, and to its reply afterwards.
//!
//! s3s keeps a whole `aws-chunked` chunk, or a whole XML body, in memory before it hands out a
//! byte, and the client chooses their sizes. So the bytes that s3s holds are counted here.

use crate::access::Gate;
use crate::server::Gateway;
use crate::service::Service;
use crate::{lock, peers};
use bytes::Bytes;
use ebb_s3::server::access::{OnProof, is_form};
use ebb_s3::server::port::Answer;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, EXPECT, HeaderValue};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::host::{S3Host, VirtualHost};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpError, HttpResponse, S3Error, S3Result, StdError, s3_error};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};

/// Bytes of one request that s3s may always hold.
const HELD_BYTES: usize = 128 << 10;
/// Further bytes that it may hold, of all requests together.
const HELD_BYTES_MAX: usize = 192 << 20;
/// Limit of an XML body. A list of 10,000 parts with checksums has about 2 MiB.
const XML_BYTES_MAX: usize = 4 << 20;
/// The timeout for the next piece of a body.
const BODY_IDLE: Duration = Duration::from_secs(60);
/// The rest of a refused body is read for this time. Else its client may get a reset connection in
/// place of the refusal.
const LINGER: Duration = Duration::from_secs(2);

/// What is known of a request's body while it is read. An extension of the request.
#[derive(Clone, Default)]
pub(crate) struct Intake(Arc<Mutex<IntakeState>>);

#[derive(Default)]
struct IntakeState {
    was_asked: bool,
    held: usize,
    beyond: Option<OwnedSemaphorePermit>,
    failure: Option<S3Error>,
}

impl Intake {
    /// Notes that s3s has handed out so many bytes.
    pub(crate) fn taken(&self, bytes: usize) {
        let mut state = lock(&self.0);
        // A chunk also has some hundred bytes around its data, which s3s drops.
        state.held = state.held.saturating_sub(bytes + 1_024);
        let needed = state.held.saturating_sub(HELD_BYTES);
        if let Some(beyond) = &mut state.beyond {
            drop(beyond.split(beyond.num_permits().saturating_sub(needed)));
        }
    }

    fn hold(&self, bytes: usize, pool: &Arc<Semaphore>) -> S3Result<()> {
        let mut state = lock(&self.0);
        state.held += bytes;
        let has = state.beyond.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let lacks = state.held.saturating_sub(HELD_BYTES + has);
        if lacks > 0 {
            let mut more = Arc::clone(pool).try_acquire_many_owned(lacks as u32).map_err(|_| {
                s3_error!(SlowDown, "no memory for this body now: send smaller chunks or parts")
            })?;
            state.beyond.take().into_iter().for_each(|before| more.merge(before));
            state.beyond = Some(more);
        }
        Ok(())
    }

    /// Keeps the reason, which s3s would turn into another one.
    fn fail(&self, error: S3Error) -> StdError {
        lock(&self.0).failure = Some(error);
        "the body was not received".into()
    }
}

/// The body of a request, within the limits of time and memory.
struct Limited {
    body: Option<Incoming>,
    intake: Intake,
    pool: Arc<Semaphore>,
    idle: Pin<Box<Sleep>>,
    is_waiting: bool,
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
            this.intake.hold(frame.data_ref().map_or(0, Bytes::len), &this.pool).map(|()| frame)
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
        if let (Some(mut rest), Ok(runtime)) = (rest, tokio::runtime::Handle::try_current()) {
            let read = async move { while let Some(Ok(_)) = rest.frame().await {} };
            runtime.spawn(async { tokio::time::timeout(LINGER, read).await });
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
    /// One permit for each byte of [`HELD_BYTES_MAX`].
    pool: Arc<Semaphore>,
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
        let pool = Arc::new(Semaphore::new(HELD_BYTES_MAX));
        let next_id = AtomicU64::new(getrandom::u64().unwrap_or_default());
        Arc::new(Self { gateway, service: builder.build(), pool, next_id })
    }

    /// What a port does with its requests. `passes_on`: they come from clients, not from gateways.
    pub(crate) fn answer(self: &Arc<Self>, passes_on: bool) -> Answer {
        let front = Arc::clone(self);
        Box::new(move |request| Box::pin(Arc::clone(&front).reply(request, passes_on)))
    }

    async fn reply(
        self: Arc<Self>,
        mut request: hyper::Request<Incoming>,
        passes_on: bool,
    ) -> Result<HttpResponse, HttpError> {
        let (intake, expects) = (Intake::default(), request.headers().contains_key(EXPECT));
        let owner = passes_on.then(|| peers::owner(&self.gateway, request.uri())).flatten();
        let mut reply = if is_form(request.method(), request.headers()) {
            refusal(s3_error!(NotImplemented, "forms can't upload: use a presigned PUT"))?
        } else if let Some(owner) = owner {
            // Only a signed request gets the id of an upload.
            request.extensions().get().into_iter().for_each(|OnProof(proved)| proved());
            match Box::pin(peers::pass_on(&self.gateway.key, owner, request)).await {
                Ok(reply) => return Ok(reply),
                Err(error) => refusal(error)?,
            }
        } else {
            request.extensions_mut().insert(intake.clone());
            let request = request.map(|body| match body.is_end_stream() {
                true => Body::empty(),
                false => Body::http_body(Limited {
                    body: Some(body),
                    intake: intake.clone(),
                    pool: Arc::clone(&self.pool),
                    idle: Box::pin(tokio::time::sleep(BODY_IDLE)),
                    is_waiting: false,
                    expects,
                }),
            });
            self.service.call(request).await?
        };
        let (was_asked, failure) = {
            let mut state = lock(&intake.0);
            (state.was_asked, state.failure.take())
        };
        if let Some(failure) = failure.filter(|_| !reply.status().is_success()) {
            reply = refusal(failure)?;
        }
        if let Some(status) = reply.extensions_mut().remove() {
            *reply.status_mut() = status;
        }
        if expects && !was_asked {
            // The client got no "100 Continue". boto3 then takes this reply for the next one, too.
            reply.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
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
