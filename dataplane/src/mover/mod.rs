//! Runs the S3 requests of the data node's cores on tokio threads, and returns the results through
//! the cores' mailboxes.
//!
//! A fetch takes this path:
//!
//! 1. The core emits an [`S3Request`], and its event loop puts the request into the queue.
//! 2. [`run_s3_requests`] takes the request, and starts a task. `buckets.rs` finds the client of
//!    the key's bucket. GETs have limits of their own, so no upload waits for them (R146).
//! 3. `work.rs` calls S3, and translates the result for the core.
//! 4. [`deliver_result`] puts the result into the core's mailbox, which wakes the core's thread.
//!
//! Everything is bounded: the queue here, the requests in flight in the S3 client, and the requests
//! of each core (by its buffers for fetches and its limits on uploads).
//!
//! This module decides nothing: it returns what S3 answered. A lost reply is reported as
//! `Ambiguous`, never as success, because a file may count as clean only after S3 has confirmed its
//! object (I3).

mod buckets;
mod work;

pub(crate) use buckets::NodeBuckets;

use crate::core::{
    FetchPurpose, OpenGetHandle, S3Completion, S3FetchError, S3Operation, S3Request,
};
use crate::mail::{CoreMailboxes, CoreMessage, RequestReceiver, deliver_result};
use ebb_bucket::{Bucket, Etag, EtagForm, ObjectVersion, VerifiedPiece};
use ebb_dataplane_protocol::NodeId;
use ebb_dataplane_protocol::control::S3UploadOutcome;
use ebb_ring::Buf;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of S3 requests that wait in the queue, from all cores together.
pub(crate) const QUEUED_S3_REQUESTS_MAX: usize = 1024;
/// How often a prefetch checks whether S3 wants fewer requests.
const THROTTLE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a probe of S3 has failed.
const S3_PROBE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Tests whether the S3 server wants the etag in `If-Match` with or without quotes; some servers
/// match only one of the two (R147). Does nothing if the metadata leader already knew the answer
/// when this node registered. Until the test succeeds, the server may refuse a PUT, which the
/// leader then repeats.
pub(crate) async fn probe_if_match_etag_form(bucket: Bucket, node: NodeId) {
    while bucket.config().etag_form == EtagForm::Untested
        && let Err(error) =
            ebb_bucket::probe::probe_s3_capabilities(&bucket, &format!("node-{}", node.0)).await
    {
        tracing::debug!(%error, "probing S3 failed; trying again");
        tokio::time::sleep(S3_PROBE_RETRY_DELAY).await;
    }
}

/// Runs the queued S3 requests, each in its own task. Returns when all of the data node's I/O
/// threads, which fill the queue, have ended.
pub(crate) async fn run_s3_requests(
    mut jobs: RequestReceiver<S3Request<Buf>>,
    buckets: Arc<NodeBuckets>,
    mailboxes: CoreMailboxes,
) {
    while let Some((core, job)) = jobs.recv().await {
        let (buckets, mailboxes) = (Arc::clone(&buckets), Arc::clone(&mailboxes));
        tokio::spawn(async move {
            let done = execute_s3_request(&buckets, job).await;
            deliver_result(&mailboxes, core, CoreMessage::Job(done)).await;
        });
    }
}

async fn execute_s3_request(buckets: &NodeBuckets, job: S3Request<Buf>) -> S3Completion<Buf> {
    let S3Request { completion_token: token, operation } = job;
    let (S3Operation::Fetch { key, .. }
    | S3Operation::Put { key, .. }
    | S3Operation::UploadPart { key, .. }) = &operation;
    let bucket = buckets.bucket_of(key).await;
    match (bucket, operation) {
        (
            Some(bucket),
            S3Operation::Fetch { key, etag, size, range, mut buf, get_end, open_get, purpose },
        ) => {
            let etag = Etag::new(etag);
            let object = ObjectVersion { key: &key, etag: &etag, size };
            let open_get = open_get.and_then(|get| get.0.downcast().ok()).map(|get| *get);
            let needs_headers = purpose != FetchPurpose::Read
                && range.start == 0
                && bucket.for_gets.config().store.has_attributes_in_gets();
            let is_prefetch = purpose == FetchPurpose::Prefetch;
            let fetching = work::get_object_range(
                &bucket,
                object,
                range,
                get_end,
                open_get,
                &mut buf,
                is_prefetch,
            );
            let fetched = tokio::select! {
                biased;
                () = buckets.wait_until_fetch_must_give_way(&bucket) => {
                    Err(S3FetchError::Unavailable)
                }
                () = wait_until_throttled(&bucket.for_gets), if is_prefetch => {
                    Err(S3FetchError::Unavailable)
                }
                fetched = fetching => fetched,
            };
            match fetched {
                Ok(VerifiedPiece { info, open_get, .. }) => {
                    let open_get = open_get.map(|get| OpenGetHandle(Box::new(get)));
                    let headers = needs_headers.then(|| Box::new(info.into()));
                    S3Completion::Fetched { token, buf, result: Ok(()), open_get, headers }
                }
                Err(e) => S3Completion::Fetched {
                    token,
                    buf,
                    result: Err(e),
                    open_get: None,
                    headers: None,
                },
            }
        }
        (None, S3Operation::Fetch { buf, .. }) => {
            let result = Err(S3FetchError::Unavailable);
            S3Completion::Fetched { token, buf, result, open_get: None, headers: None }
        }
        (Some(bucket), work) => {
            let upload = Box::pin(work::upload_object_or_part(&bucket, work));
            let outcome = buckets.upload_unless_giving_way(&bucket, upload).await;
            S3Completion::Stored { token, outcome }
        }
        (None, _) => {
            let outcome = S3UploadOutcome::Failed("the data node doesn't know the bucket".into());
            S3Completion::Stored { token, outcome }
        }
    }
}

/// Returns when S3 has answered SlowDown. Requests then take turns, and prefetches must give up
/// theirs (R297).
async fn wait_until_throttled(bucket: &Bucket) {
    while !bucket.is_throttled() {
        tokio::time::sleep(THROTTLE_CHECK_INTERVAL).await;
    }
}
