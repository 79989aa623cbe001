//! What each user holds of a tokio port: connections, and memory for requests (R122).

use ebb_dataplane_protocol::share::has_room;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A user's requests in progress, with their replies. Each 4 KiB of a body count as one more.
const REQUESTS_PER_USER_MAX: usize = 16_384;

/// One user's part of a port. Each of the user's connections has a clone.
pub(crate) type User = Arc<Arc<Semaphore>>;

/// The users that have connections, by name.
#[derive(Default)]
pub(crate) struct Users(Mutex<HashMap<String, Weak<Arc<Semaphore>>>>);

impl Users {
    /// Counts a connection to a port with `used` of `size`. `None`: the user has too many.
    pub(crate) fn admit(&self, name: &str, size: usize, used: usize) -> Option<User> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = all.get(name);
        if !has_room(size, used, known.map_or(0, Weak::strong_count)) {
            return None;
        }
        known.and_then(Weak::upgrade).or_else(|| {
            let user = Arc::new(Arc::new(Semaphore::new(REQUESTS_PER_USER_MAX)));
            all.retain(|_, user| user.strong_count() > 0);
            all.insert(name.to_owned(), Arc::downgrade(&user));
            Some(user)
        })
    }
}

/// Waits until a user has room for a request.
pub(crate) async fn room_for(user: &User, body_bytes: usize) -> Option<OwnedSemaphorePermit> {
    Semaphore::acquire_many_owned(Arc::clone(user), 1 + (body_bytes >> 12) as u32).await.ok()
}
