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
    ebb_rpc::awake::timeout_at_excluding_stalls(deadline, lock.lock()).await.map_err(|_| {
        ClientError::Metadata(
            "timeout: earlier calls on the same file still wait for a server".into(),
        )
    })
}
