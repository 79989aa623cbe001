//! A mutex without poisoning. A panic in one call must not make all later calls of a mount panic.

use std::sync::{MutexGuard, PoisonError};

/// Like [`std::sync::Mutex`], but it can still be locked after its holder has panicked.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
