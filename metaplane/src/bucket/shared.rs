//! Lets calls that need the same answer from S3 share one request.
//!
//! **R192 Calls of one user for the same unknown name, or the same missing attributes, share one
//! request.** Users don't share, because a request waits in its own user's queue (R150). A HEAD for
//! `user.ebb.outside=open` is never shared, because it must be sent after the open began.
//! *Prevents*: A thousand workers start, and send a thousand HEADs for one file.

use super::fair_queue;
use ebb_dataplane_protocol::UserId;
use ebb_rpc::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The requests under way, by what they ask for. Each entry belongs to a waiting call.
///
/// Users share no requests. Otherwise a call could wait behind the whole queue of another user.
pub(super) struct SharedRequests<K, V>(Mutex<Requests<K, V>>);

type Requests<K, V> = HashMap<(Option<UserId>, K), Arc<OnceCell<V>>>;

impl<K, V> Default for SharedRequests<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Clone + Eq + Hash, V: Clone> SharedRequests<K, V> {
    /// Runs `request`, unless one with the same key is under way. Returns the result of the one
    /// that ran. If its caller gives up, the next caller runs its own.
    pub(super) async fn run(&self, key: K, request: impl Future<Output = V>) -> V {
        let key = (fair_queue::begin_wait_for_s3(), key);
        // Declared before `result`, so that it is dropped after this caller's reference.
        let waiter = Waiter { requests: self, key };
        let result = Arc::clone(self.0.lock().entry(waiter.key.clone()).or_default());
        result.get_or_init(|| request).await.clone()
    }
}

/// Removes a request from the table when it has its result, or when its last caller gives up.
struct Waiter<'a, K: Clone + Eq + Hash, V: Clone> {
    requests: &'a SharedRequests<K, V>,
    key: (Option<UserId>, K),
}

impl<K: Clone + Eq + Hash, V: Clone> Drop for Waiter<'_, K, V> {
    fn drop(&mut self) {
        let mut requests = self.requests.0.lock();
        if requests.get(&self.key).is_some_and(|r| r.initialized() || Arc::strong_count(r) == 1) {
            requests.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::future::{pending, ready};
    use tokio::sync::oneshot;

    #[test]
    fn callers_share_a_request_only_while_it_is_under_way() {
        let requests = SharedRequests::default();
        let (reply, result) = oneshot::channel();
        let mut first = requests.run("key", async { result.await.expect("a reply") }).boxed();
        let mut second = requests.run("key", ready(2)).boxed();
        assert_eq!([(&mut first).now_or_never(), (&mut second).now_or_never()], [None, None]);
        assert_eq!(requests.run("other", ready(3)).now_or_never(), Some(3));
        reply.send(1).expect("sent");
        assert_eq!(first.now_or_never(), Some(1));
        assert_eq!(requests.run("key", ready(4)).now_or_never(), Some(4));
        assert_eq!(second.now_or_never(), Some(1));
        assert!(requests.0.lock().is_empty());
    }

    #[test]
    fn a_caller_that_gives_up_leaves_the_request_to_the_next() {
        let requests = SharedRequests::default();
        let mut first = requests.run("key", pending()).boxed();
        let mut second = requests.run("key", ready(2)).boxed();
        assert_eq!([(&mut first).now_or_never(), (&mut second).now_or_never()], [None, None]);
        drop(first);
        assert_eq!(second.now_or_never(), Some(2));
        assert_eq!(requests.run("key", pending()).now_or_never(), None);
        assert!(requests.0.lock().is_empty());
    }
}
