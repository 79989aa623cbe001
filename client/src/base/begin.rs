//! Runs a future's first poll on the calling thread, and spawns the future as a tokio task only
//! when it is woken.
//!
//! The threads that read FUSE requests are not tokio workers. If they spawned a task for each
//! request, a worker would wake up only to wait for a server's reply. Here the future is spawned by
//! the worker that has read the reply, and continues on that worker.

use ebb_rpc::Mutex;
use futures::FutureExt;
use futures::future::{BoxFuture, RemoteHandle};
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use tokio::runtime::Handle;

#[derive(Default)]
struct SpawnState {
    /// Whether the waker was called. If that happens during the first poll, and the poll returns
    /// `Pending`, the future must be spawned at once, because no further wake-up may come.
    is_woken: bool,
    /// The future, from the `Pending` of its first poll until its waker is called.
    parked: Option<BoxFuture<'static, ()>>,
}

/// The waker for the first poll of a future in [`poll_inline_then_spawn`]. If that poll returns
/// `Pending`, this waker stores the future, and spawns it as a tokio task when woken.
struct SpawnFutureOnWake {
    runtime: Handle,
    state: Mutex<SpawnState>,
}

impl Wake for SpawnFutureOnWake {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.is_woken = true;
        if let Some(work) = state.parked.take() {
            drop(state);
            // Spawn the parked future `work`. tokio polls each new task, and in that poll `work`
            // replaces this waker by the task's own. So later wake-ups need no forwarding.
            self.runtime.spawn(work);
        }
    }
}

/// Polls the future `work` once on this thread. If the future isn't finished then, it is spawned as
/// a tokio task as soon as its waker is called.
pub fn poll_inline_then_spawn(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
    let _entered = runtime.enter();
    let mut work = work.boxed();
    let spawning_waker =
        Arc::new(SpawnFutureOnWake { runtime: runtime.clone(), state: Mutex::default() });
    let waker = Waker::from(Arc::clone(&spawning_waker));
    if work.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
        return;
    }
    let mut state = spawning_waker.state.lock();
    if state.is_woken {
        drop(state);
        runtime.spawn(work);
    } else {
        state.parked = Some(work);
    }
}

/// Starts `work` like [`poll_inline_then_spawn`], and returns a future of its result. Dropping that
/// future cancels `work`.
///
/// Use this for a call whose owner may stop polling it, such as a read ahead of a slow consumer. A
/// call can hold a lock that the whole client needs, for example while it connects.
///
/// # Panics
///
/// The returned future panics if `work` has panicked, or if `runtime` has shut down before its end.
pub fn run_in_background<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> RemoteHandle<T> {
    let (work, result) = work.remote_handle();
    poll_inline_then_spawn(runtime, work);
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;
    use tokio::sync::{mpsc, oneshot};

    #[test]
    fn a_future_that_need_not_wait_runs_at_once() {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let done = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&done);
        poll_inline_then_spawn(runtime.handle(), async move {
            counter.fetch_add(1, Ordering::Relaxed);
        });
        assert_eq!(done.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_call_in_the_background_frees_its_lock_although_its_owner_does_not_poll_it() {
        let (lock, (give, answer)) = (Arc::new(tokio::sync::Mutex::new(())), oneshot::channel());
        let guard = Arc::clone(&lock).lock_owned().await;
        let call = run_in_background(&Handle::current(), async move {
            let _guard = guard;
            answer.await
        });
        give.send(1).expect("the call waits");
        drop(tokio::time::timeout(Duration::from_secs(60), lock.lock()).await.expect("the lock"));
        assert_eq!(call.await, Ok(1));
    }

    /// Wakes the work at every moment: during the first poll, right after it, and later; also
    /// twice.
    #[test]
    fn no_wake_is_lost_whenever_it_comes() {
        const REQUESTS: usize = 20_000;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("a runtime");
        let (done, mut all) = mpsc::unbounded_channel();
        let (give, answers) = std::sync::mpsc::channel::<oneshot::Sender<u32>>();
        let responder = std::thread::spawn(move || {
            let mut rng = StdRng::seed_from_u64(7);
            for tx in answers {
                for _ in 0..rng.random_range(0..300) {
                    std::hint::spin_loop();
                }
                let _ = tx.send(1);
            }
        });
        for n in 0..REQUESTS {
            let (first, answer) = oneshot::channel();
            let (second, other) = oneshot::channel();
            let (give, done) = (give.clone(), done.clone());
            poll_inline_then_spawn(runtime.handle(), async move {
                let _ = give.send(first);
                if n % 3 == 0 {
                    let _ = give.send(second);
                    let both = tokio::join!(answer, other);
                    assert_eq!(both, (Ok(1), Ok(1)));
                } else {
                    assert_eq!(answer.await, Ok(1));
                    let _ = give.send(second);
                    assert_eq!(other.await, Ok(1));
                }
                let _ = done.send(n);
            });
        }
        drop((give, done));
        let ended = runtime.block_on(async {
            let mut ended = 0;
            let limit = Duration::from_secs(60);
            while let Ok(Some(_)) = tokio::time::timeout(limit, all.recv()).await {
                ended += 1;
            }
            ended
        });
        assert_eq!(ended, REQUESTS);
        responder.join().expect("no panic");
    }
}
