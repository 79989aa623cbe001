//! Has data nodes fetch files' bytes, and takes the attributes from these GETs (R296).

use super::credit::{Amount, Fetch, PERIOD_MS};
use super::walk::PAUSE_AFTER_FAILURE_MS;
use super::{Kind, Prefetcher};
use crate::nodes::cores::{self, DataNodeCallError, unpack_reply};
use ebb_bucket::ObjectInfo;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest, FetchOutcome};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::header::SEQUENTIAL_GET_BYTES;
use ebb_dataplane_protocol::{
    ByteRange, CoreRef, InodeId, ProtocolChange, STRIPE_BYTES, StripeIndex,
};
use ebb_metaplane_protocol::FileKind;
use ebb_rpc::Mutex;
use ebb_rpc::awake::timeout_excluding_stalls;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// An open fetches a file of at most this size. A program may want only a part of a larger one.
const OPEN_FETCH_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of fetches for opens at one core. A further open sends a HEAD.
const OPEN_FETCHES_PER_CORE_MAX: usize = 32;
/// The size of one core's window for prefetches, or `ebb warm`: 96 small GETs, or 24 long ones.
const PREFETCH_UNITS_PER_CORE: usize = 96;
/// A GET takes one unit of that window for each of these bytes in its buffer.
const PREFETCH_UNIT_BYTES: u64 = 256 << 10;
const GET_BUFFER_BYTES_MAX: u64 = 1 << 20;
/// Older headers aren't used, because the file will count as compared with the bucket just now.
const HEADERS_AGE_MAX: Duration = Duration::from_secs(3);
/// How long a refusal, or a retrieval fee, stops the prefetch nearby.
const STOP_IF_UNWELCOME_MS: u64 = 2 * PERIOD_MS;
/// The timeout of a call. It is longer than the node's timeout for a GET.
const FETCH_CALL_TIMEOUT: Duration = Duration::from_secs(40);

/// The inodes for which a request is under way, or whose attributes wait for their commit.
#[derive(Default)]
pub(super) struct RunningFetches(Mutex<HashMap<InodeId, (Kind, watch::Sender<()>)>>);

/// An entry in [`RunningFetches`]. When it is dropped, the calls that have joined it go on.
pub(super) struct RunningFetch {
    all: Arc<RunningFetches>,
    pub(super) inode: InodeId,
}

impl RunningFetches {
    /// Returns `None` if another fetch of the inode is running.
    pub(super) fn try_begin(self: &Arc<Self>, inode: InodeId, kind: Kind) -> Option<RunningFetch> {
        let mut all = self.0.lock();
        let Entry::Vacant(entry) = all.entry(inode) else { return None };
        entry.insert((kind, watch::Sender::new(())));
        Some(RunningFetch { all: Arc::clone(self), inode })
    }

    /// Returns the kind of an inode's running fetch, and a channel that closes at its end.
    pub(super) fn join(&self, inode: InodeId) -> Option<(Kind, watch::Receiver<()>)> {
        self.0.lock().get(&inode).map(|(kind, ended)| (*kind, ended.subscribe()))
    }
}

impl RunningFetch {
    pub(super) fn is_awaited(&self) -> bool {
        self.all.0.lock().get(&self.inode).is_some_and(|(_, ended)| !ended.is_closed())
    }
}

impl Drop for RunningFetch {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.inode);
    }
}

/// Whom a fetch is for. Each has its own window at each core, so guesses block no other fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Window {
    Opens,
    Prefetches,
    Warms,
}

#[derive(Default)]
pub(super) struct CoreWindows(Mutex<HashMap<(CoreRef, Window), Arc<Semaphore>>>);

impl CoreWindows {
    fn of_core(&self, core: CoreRef, window: Window) -> Arc<Semaphore> {
        let mut all = self.0.lock();
        if !all.contains_key(&(core, window)) {
            all.retain(|_, window| Arc::strong_count(window) > 1);
        }
        let size = match window {
            Window::Opens => OPEN_FETCHES_PER_CORE_MAX,
            Window::Prefetches | Window::Warms => PREFETCH_UNITS_PER_CORE,
        };
        Arc::clone(all.entry((core, window)).or_insert_with(|| Arc::new(Semaphore::new(size))))
    }
}

/// A fetch of a part of one stripe, which has its place in the window of that stripe's primary.
pub(crate) struct AdmittedFetch {
    inode: InodeId,
    range: ByteRange,
    core: CoreRef,
    is_prefetch: bool,
    _permit: OwnedSemaphorePermit,
}

/// What a fetch means for the guess that has caused it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fetched {
    Bytes(u64),
    /// The object was replaced or deleted. The request stays paid for.
    Gone,
    /// The fetch may work later.
    Failed,
    /// Further fetches nearby would probably be refused, too, or be billed by the byte.
    Unwelcome,
}

impl Prefetcher {
    fn primary_at(&self, inode: InodeId, offset: u64) -> Option<CoreRef> {
        let stripe = StripeIndex((offset / STRIPE_BYTES) as u32);
        cores::primary_of_stripe(&*self.context.cluster_map().ok()?, inode, stripe)
    }

    fn do_nodes_take_fetches(&self) -> bool {
        self.context.voter.cluster_version().has(ProtocolChange::LeaderPrefetches)
    }

    /// Returns the size of a file whose GET takes little longer than a HEAD.
    pub(super) fn small_file_size(&self, inode: InodeId) -> Option<u64> {
        let size = self.context.read_state(|r| r.attr_and_is_incomplete(inode)).ok()?.0.size;
        (1..=OPEN_FETCH_BYTES_MAX).contains(&size).then_some(size)
    }

    /// Begins to fetch a small file that a client is opening, unless a fetch of it is running, or
    /// a GET would bring no attributes.
    pub(super) fn start_fetch_for_open(self: &Arc<Self>, inode: InodeId) -> Option<()> {
        let bucket = self.bucket_manager.bucket_of_object(inode);
        (self.do_nodes_take_fetches()
            && bucket.config().store.has_attributes_in_gets()
            && bucket.breaker().is_closed())
        .then_some(())?;
        let size = self.small_file_size(inode)?;
        let core = self.primary_at(inode, 0)?;
        let _permit = self.windows.of_core(core, Window::Opens).try_acquire_owned().ok()?;
        let running = self.running.try_begin(inode, Kind::Bytes)?;
        let range = ByteRange { start: 0, end: size };
        let fetch = AdmittedFetch { inode, range, core, is_prefetch: false, _permit };
        let prefetcher = Arc::clone(self);
        let fetching = async move {
            if prefetcher.send_fetch(fetch, Some(running)).await == Fetched::Unwelcome {
                let places = prefetcher.places_of(inode);
                prefetcher.credit(Kind::Bytes).stop_near(&places, STOP_IF_UNWELCOME_MS);
            }
        };
        crate::bucket::fair_queue::spawn_inheriting_s3_requester(Box::pin(fetching));
        Some(())
    }

    /// Waits for a place in the window of the range's primary. `None`: it has no primary.
    pub(crate) async fn wait_for_window(
        &self,
        window: Window,
        inode: InodeId,
        range: ByteRange,
    ) -> Option<AdmittedFetch> {
        let (core, bytes) = (self.primary_at(inode, range.start)?, range.end - range.start);
        let units_per_get = bytes.min(GET_BUFFER_BYTES_MAX).div_ceil(PREFETCH_UNIT_BYTES);
        // A core has twice `concurrency` GETs. With fewer than by default, each takes more units.
        let gets_max = (2 * self.context.config.bucket.concurrency * 3 / 4).max(1);
        let units_per_get = units_per_get.max(PREFETCH_UNITS_PER_CORE.div_ceil(gets_max) as u64);
        let units = (units_per_get * bytes.div_ceil(SEQUENTIAL_GET_BYTES))
            .min(PREFETCH_UNITS_PER_CORE as u64) as u32;
        let _permit = self.windows.of_core(core, window).acquire_many_owned(units).await.ok()?;
        Some(AdmittedFetch {
            inode,
            range,
            core,
            is_prefetch: window == Window::Prefetches,
            _permit,
        })
    }

    /// Waits for a place in a window, and then carries out a walk's fetch in the background.
    pub(super) async fn start_prefetch(self: &Arc<Self>, fetch: Fetch, scope: InodeId) {
        let Fetch { inode, amount, payer } = fetch;
        let admitted = self
            .wait_for_window(Window::Prefetches, inode, ByteRange { start: 0, end: amount.bytes })
            .await;
        let (running, prefetcher) = (self.running.try_begin(inode, Kind::Bytes), Arc::clone(self));
        tokio::spawn(Box::pin(async move {
            let fetched = match admitted {
                Some(admitted) => prefetcher.send_fetch(admitted, running).await,
                None => Fetched::Failed,
            };
            let mut credit = prefetcher.credit(Kind::Bytes);
            match fetched {
                Fetched::Bytes(bytes) if bytes >= amount.bytes => {}
                Fetched::Bytes(bytes) => {
                    credit.refund(
                        payer,
                        Amount { files: (bytes == 0).into(), bytes: amount.bytes - bytes },
                    );
                    credit
                        .wake(scope, payer)
                        .inspect(|_| prefetcher.start_walk(Kind::Bytes, scope));
                }
                Fetched::Gone => {}
                Fetched::Failed => credit.record_failure(fetch, PAUSE_AFTER_FAILURE_MS),
                Fetched::Unwelcome => credit.stop(payer, STOP_IF_UNWELCOME_MS),
            }
        }));
    }

    /// Sends a fetch to its core. With `running`, also loads the file's attributes.
    pub(super) async fn send_fetch(
        self: &Arc<Self>,
        fetch: AdmittedFetch,
        running: Option<RunningFetch>,
    ) -> Fetched {
        let AdmittedFetch { inode, is_prefetch, .. } = fetch;
        // The clock of a timeout leaves out stalls, but an object may change during a stall.
        let sent_at = Instant::now();
        let (bytes, headers) = match self.call_core(&fetch).await {
            Some(FetchOutcome::Done { bytes, headers }) => (bytes, headers.map(ObjectInfo::from)),
            Some(FetchOutcome::Changed) => return Fetched::Gone,
            Some(FetchOutcome::Refused) => return Fetched::Unwelcome,
            Some(FetchOutcome::Failed) | None => return Fetched::Failed,
        };
        if is_prefetch && bytes > 0 {
            self.bucket_manager.record_file_opened(inode);
            let mut totals = self.totals.lock();
            totals.files += u64::from(fetch.range.start == 0);
            totals.bytes += bytes;
        }
        let has_fee = headers.as_ref().is_some_and(ObjectInfo::has_retrieval_fee);
        self.commit_attrs(running, headers, sent_at, is_prefetch && bytes > 0).await;
        if has_fee { Fetched::Unwelcome } else { Fetched::Bytes(bytes) }
    }

    /// Sends a call of `ebb warm` for `range` to a core, and also loads the file's attributes.
    pub(crate) async fn send_warm(
        self: &Arc<Self>,
        core: CoreRef,
        inode: InodeId,
        range: ByteRange,
        request: &ControlRequest,
    ) -> Result<(), DataNodeCallError> {
        let running = (range.start == 0).then(|| self.running.try_begin(inode, Kind::Bytes));
        let (connections, sent_at) = (&self.nodes.core_connections, Instant::now());
        let map = self.context.cluster_map().map_err(|_| DataNodeCallError::Unknown(core))?;
        let headers =
            match connections.send_transfer_rpc_with_keepalive(&map, core, request).await? {
                ControlReply::Fetched(FetchOutcome::Done { headers, .. }) => headers,
                _ => None,
            };
        self.commit_attrs(running.flatten(), headers.map(ObjectInfo::from), sent_at, true).await;
        Ok(())
    }

    /// Waits until the attributes from a fetch are logged. Returns whether they show a link.
    pub(crate) async fn is_fetched_link(&self, inode: InodeId) -> bool {
        if let Some((_, mut ended)) = self.running.join(inode) {
            let _ = ended.changed().await;
        }
        let kind = self.context.read_state(|r| Ok(r.attr_and_is_incomplete(inode)?.0.kind));
        kind == Ok(FileKind::Symlink)
    }

    /// Logs the attributes of a fetched file, if it lacks them. `headers` are those of its GET.
    async fn commit_attrs(
        self: &Arc<Self>,
        running: Option<RunningFetch>,
        headers: Option<ObjectInfo>,
        sent_at: Instant,
        may_send_head: bool,
    ) {
        let Some(running) = running.filter(|it| self.lacks_attrs_now(it.inode)) else { return };
        let found = match headers.filter(|_| sent_at.elapsed() < HEADERS_AGE_MAX) {
            Some(info) => self.bucket_manager.attrs_from_get(running.inode, info).await,
            None if may_send_head => {
                self.bucket_manager.fetch_attrs_with_s3_head(running.inode).await
            }
            None => return,
        };
        // After an error the attributes are still missing, and a lookup sends its own HEAD.
        if let Ok(outcome) = found {
            let _ = self.commit_soon(outcome, running).await;
        }
    }

    /// Returns `None` if the core gives no answer.
    async fn call_core(&self, fetch: &AdmittedFetch) -> Option<FetchOutcome> {
        let AdmittedFetch { inode, range, core, is_prefetch, .. } = *fetch;
        self.do_nodes_take_fetches().then_some(())?;
        let grant = self.context.read_state(|r| r.make_read_grant_for_leader(inode));
        let Some(grant) = grant.ok().filter(|grant| grant.layout.backing_object.is_some()) else {
            return Some(FetchOutcome::Changed);
        };
        let request =
            ControlRequest::Fetch { grant: self.context.sign_grant(&grant), range, is_prefetch };
        let map = self.context.cluster_map().ok()?;
        let call =
            self.nodes.core_connections.send_transfer_rpc_with_keepalive(&map, core, &request);
        let reply = timeout_excluding_stalls(FETCH_CALL_TIMEOUT, Box::pin(call)).await.ok()?;
        unpack_reply(core, reply, ControlReply::into_fetched)
            .inspect_err(|error| tracing::debug!(%inode, %error, "a fetch ahead failed"))
            .ok()
    }
}
