//! Per-user limits in the metadata server's RPC listener, so that one user can't starve the others:
//! connections, memory for requests, and CPU time (R122).

use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Instant;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of one user's requests in progress, until their replies are sent. Each 4 KiB of a
/// request's body count as one more request. A client always has one watch call in progress, so the
/// port's limit of clients' connections is added to this.
const REQUESTS_PER_USER_MAX: usize = 16_384;
/// A user's time slice, in microseconds. After this much work for one user, that user's next
/// request first yields to all other tasks.
const USER_CPU_TIME_SLICE_US: u64 = 2_000;

/// Limits one user's requests in progress and CPU time in the RPC server. The user's connections
/// share this limiter. Requests hold a reference too, because they can outlast their connections.
pub(crate) struct UserLimiter {
    request_permits: Arc<Semaphore>,
    cpu_time_since_yield_us: AtomicU64,
    /// Held while a request yields to the tokio scheduler because its user has used up a CPU time
    /// slice. The user's other new requests wait for this lock meanwhile.
    cpu_yield_lock: tokio::sync::Mutex<()>,
}

/// A connection's reference to the [`UserLimiter`] of its user. Only connections clone the outer
/// `Arc`, so its strong count is the number of the user's connections. Requests clone the inner
/// `Arc`.
pub(crate) type ConnectionRefToUserLimiter = Arc<Arc<UserLimiter>>;

/// Two weak references to one user's [`UserLimiter`]. The first points to the outer `Arc`, which
/// only connections hold, so its `strong_count()` is the number of the user's connections. The
/// second stays valid as long as the user has connections or running requests.
type WeakConnectionAndRequestRefs = (Weak<Arc<UserLimiter>>, Weak<UserLimiter>);

/// The users that have connections or requests, by name.
#[derive(Default)]
pub(crate) struct UserLimiters(Mutex<HashMap<String, WeakConnectionAndRequestRefs>>);

impl UserLimiters {
    /// Admits a new connection of the user `name`, and returns the user's limiter. Returns `None`
    /// if the user has used up a fair share of the `connections_max` connections, of which
    /// `connections_in_use` are taken.
    pub(crate) fn try_admit_connection(
        &self,
        name: &str,
        connections_max: usize,
        connections_in_use: usize,
    ) -> Option<ConnectionRefToUserLimiter> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (connections, limiter) = all.get(name).cloned().unwrap_or_default();
        if !is_user_within_table_fair_share(
            connections_max,
            connections_in_use,
            connections.strong_count(),
        ) {
            return None;
        }
        connections.upgrade().or_else(|| {
            let user =
                Arc::new(limiter.upgrade().unwrap_or_else(|| UserLimiter::new(connections_max)));
            all.retain(|_, (_, limiter)| limiter.strong_count() > 0);
            all.insert(name.to_owned(), (Arc::downgrade(&user), Arc::downgrade(&*user)));
            Some(user)
        })
    }
}

impl UserLimiter {
    fn new(connections_max: usize) -> Arc<Self> {
        let request_permits = Arc::new(Semaphore::new(REQUESTS_PER_USER_MAX + connections_max));
        Arc::new(Self {
            request_permits,
            cpu_time_since_yield_us: AtomicU64::new(0),
            cpu_yield_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Waits until the user may begin another request. If the user has used up a CPU time slice,
    /// first yields to all other tasks.
    ///
    /// The yield is needed because tokio is fair to tasks, not to users, and a user has one task
    /// for each of perhaps thousands of connections. Limiting the requests in progress wouldn't
    /// slow that user, because most requests complete without waiting.
    pub(crate) async fn acquire_permits(&self, body_bytes: usize) -> Option<OwnedSemaphorePermit> {
        if self.cpu_time_since_yield_us.load(Relaxed) >= USER_CPU_TIME_SLICE_US {
            let _alone = self.cpu_yield_lock.lock().await;
            if self.cpu_time_since_yield_us.load(Relaxed) >= USER_CPU_TIME_SLICE_US {
                tokio::task::yield_now().await;
                self.cpu_time_since_yield_us.store(0, Relaxed);
            }
        }
        Arc::clone(&self.request_permits)
            .acquire_many_owned(1 + (body_bytes >> 12) as u32)
            .await
            .ok()
    }

    /// Runs `step`, one poll of a request's handler, and adds the elapsed time to the user's CPU
    /// time. Once that time reaches [`USER_CPU_TIME_SLICE_US`], the user's next request must yield
    /// to other tasks.
    pub(crate) fn run_and_charge_cpu_time<T>(&self, step: impl FnOnce() -> T) -> T {
        let (begun, done) = (Instant::now(), step());
        self.cpu_time_since_yield_us.fetch_add(begun.elapsed().as_micros() as u64, Relaxed);
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_count_for_their_user_after_its_last_connection() {
        let users = UserLimiters::default();
        let connect = || users.try_admit_connection("bob", 4, 0).expect("there is room");
        let limiter = Arc::clone(&*connect());
        let request = limiter.acquire_permits(0).await;
        assert_eq!(connect().request_permits.available_permits(), REQUESTS_PER_USER_MAX + 3);
        drop(request);
        assert_eq!(connect().request_permits.available_permits(), REQUESTS_PER_USER_MAX + 4);
    }
}
