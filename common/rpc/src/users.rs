//! What each user holds of a tokio port: connections, memory for requests, and time (R122).

use ebb_dataplane_protocol::share::has_room;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Instant;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A user's requests in progress, with their replies. Each 4 KiB of a body count as one more.
const REQUESTS_PER_USER_MAX: usize = 16_384;
/// After so many microseconds of work for a user, all other tasks come first.
const SLICE_US: u64 = 2_000;

/// One user's part of a port. Its requests have it, too: they outlast their connections.
pub(crate) struct Part {
    room: Arc<Semaphore>,
    worked_us: AtomicU64,
    /// Locked while the user lets the others go first.
    pause: tokio::sync::Mutex<()>,
}

/// Each of a user's connections has a clone.
pub(crate) type User = Arc<Arc<Part>>;

/// A user's connections, and its part.
type Known = (Weak<Arc<Part>>, Weak<Part>);

/// The users that have connections or requests, by name.
#[derive(Default)]
pub(crate) struct Users(Mutex<HashMap<String, Known>>);

impl Users {
    /// Counts a connection to a port with `used` of `size`. `None`: the user has too many.
    pub(crate) fn admit(&self, name: &str, size: usize, used: usize) -> Option<User> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (connections, part) = all.get(name).cloned().unwrap_or_default();
        if !has_room(size, used, connections.strong_count()) {
            return None;
        }
        connections.upgrade().or_else(|| {
            let user = Arc::new(part.upgrade().unwrap_or_else(Part::new));
            all.retain(|_, (_, part)| part.strong_count() > 0);
            all.insert(name.to_owned(), (Arc::downgrade(&user), Arc::downgrade(&*user)));
            Some(user)
        })
    }
}

impl Part {
    fn new() -> Arc<Self> {
        let room = Arc::new(Semaphore::new(REQUESTS_PER_USER_MAX));
        Arc::new(Self { room, worked_us: AtomicU64::new(0), pause: tokio::sync::Mutex::default() })
    }

    /// Waits until the user may begin a request. The runtime is fair to tasks, and a user can have
    /// thousands: one for each connection. Most requests never wait, so no limit on their number
    /// would stop them.
    pub(crate) async fn room_for(&self, body_bytes: usize) -> Option<OwnedSemaphorePermit> {
        if self.worked_us.load(Relaxed) >= SLICE_US {
            let _alone = self.pause.lock().await;
            if self.worked_us.load(Relaxed) >= SLICE_US {
                tokio::task::yield_now().await;
                self.worked_us.store(0, Relaxed);
            }
        }
        Arc::clone(&self.room).acquire_many_owned(1 + (body_bytes >> 12) as u32).await.ok()
    }

    /// Does a step of a request, and counts its time.
    pub(crate) fn work<T>(&self, step: impl FnOnce() -> T) -> T {
        let (begun, done) = (Instant::now(), step());
        self.worked_us.fetch_add(begun.elapsed().as_micros() as u64, Relaxed);
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_count_for_their_user_after_its_last_connection() {
        let users = Users::default();
        let connect = || users.admit("bob", 4, 0).expect("there is room");
        let part = Arc::clone(&*connect());
        let request = part.room_for(0).await;
        assert_eq!(connect().room.available_permits(), REQUESTS_PER_USER_MAX - 1);
        drop(request);
        assert_eq!(connect().room.available_permits(), REQUESTS_PER_USER_MAX);
    }
}
