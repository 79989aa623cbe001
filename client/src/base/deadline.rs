//! Locks a mutex without waiting past the deadline of a call.

use crate::Result;
use crate::base::error::ClientError;
use ebb_rpc::awake::Instant;

/// Locks a mutex, or fails at `deadline`. Use this for a mutex whose holder may be waiting for a
/// server.
pub(crate) async fn lock_with_deadline<T>(
    lock: &tokio::sync::Mutex<T>,
    deadline: Instant,
) -> Result<tokio::sync::MutexGuard<'_, T>> {
    lock_with_moving_deadline(lock, || deadline).await
}

/// Like [`lock_with_deadline`], for a `deadline` that may be postponed during the wait.
pub(crate) async fn lock_with_moving_deadline<T>(
    lock: &tokio::sync::Mutex<T>,
    deadline: impl Fn() -> Instant,
) -> Result<tokio::sync::MutexGuard<'_, T>> {
    let mut locked = std::pin::pin!(lock.lock());
    loop {
        match ebb_rpc::awake::timeout_at_excluding_stalls(deadline(), &mut locked).await {
            Ok(guard) => return Ok(guard),
            Err(_) if deadline().time_remaining().is_zero() => {
                let why = "timeout: earlier calls on the same file still wait for a server";
                return Err(ClientError::Metadata(why.into()));
            }
            Err(_) => {}
        }
    }
}
