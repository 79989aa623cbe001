//! Lets no change take effect after its client has closed the connection. A cluster relies on
//! that: it forgets a request that got no reply after some seconds.

use s3s::{S3Result, s3_error};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// A request that is older may have been paused, with all of the server.
const PAUSE_SUSPECTED_AFTER: Duration = Duration::from_secs(5);
/// The time in which a server that goes on notices a closed connection.
const CLOSE_NOTICE_TIME: Duration = Duration::from_millis(200);

#[derive(Clone)]
struct Requester {
    asked_at: Instant,
    /// Ends when hyper drops the request's future.
    connection: Weak<()>,
}

tokio::task_local! {
    static REQUESTER: Option<Requester>;
}

/// Runs the handler of one request.
pub(super) async fn serve<T>(handler: impl Future<Output = T>) -> T {
    let open = Arc::new(());
    let requester = Requester { asked_at: Instant::now(), connection: Arc::downgrade(&open) };
    REQUESTER.scope(Some(requester), handler).await
}

/// Makes `work` a part of the current request, also if it runs in another task.
pub(super) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    REQUESTER.scope(REQUESTER.try_get().ok().flatten(), work)
}

/// Fails if the client of the current request has gone. Call it just before a change.
pub(super) async fn ensure_client_waits() -> S3Result<()> {
    let Ok(Some(requester)) = REQUESTER.try_get() else { return Ok(()) };
    if requester.asked_at.elapsed() >= PAUSE_SUSPECTED_AFTER {
        tokio::time::sleep(CLOSE_NOTICE_TIME).await;
    }
    match requester.connection.strong_count() {
        0 => Err(s3_error!(RequestTimeout, "the client has closed the connection")),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn work_that_outlives_its_request_may_change_nothing() {
        let (resume, resumed) = oneshot::channel();
        let late = async {
            resumed.await.expect("sent");
            ensure_client_waits().await
        };
        let (in_time, late) = serve(async {
            (tokio::spawn(inherit(ensure_client_waits())).await, tokio::spawn(inherit(late)))
        })
        .await;
        resume.send(()).expect("it waits");
        assert!(in_time.expect("no panic").is_ok());
        assert!(late.await.expect("no panic").is_err());
    }
}
