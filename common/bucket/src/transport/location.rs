//! The region and the addressing style with which a process reaches a bucket on S3. They begin as
//! the settings say, and `driver/s3/locator.rs` corrects them from the store's refusals.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

#[derive(Debug, Default)]
pub(crate) struct Location {
    pub(crate) region: Option<String>,
    /// See [`crate::BucketConfig::path_style`].
    pub(crate) path_style: Option<bool>,
    /// Whether a request has succeeded.
    pub(crate) is_confirmed: bool,
    /// Rises with each correction.
    pub(crate) correction_count: u64,
}

/// The [`Location`] that all clones of a transport share.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedLocation(Arc<Mutex<Location>>);

impl SharedLocation {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Location> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin_at(&self, region: &str, path_style: Option<bool>) {
        *self.lock() = Location { region: Some(region.into()), path_style, ..Location::default() };
    }
}
