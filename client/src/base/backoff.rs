//! Remembers that the metadata plane has had no space for inline data, so that puts don't ask
//! again at once.

use ebb_metaplane_protocol::Attr;
use ebb_rpc::Mutex;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

/// After the metadata plane has refused inline data for lack of space, files go to the data nodes
/// for this time.
const INLINE_DATA_NO_SPACE_BACKOFF: Duration = Duration::from_secs(1);

/// The times until which small new files go to the data nodes. Files of jobs have their own.
#[derive(Default)]
pub(crate) struct InlineDataBackoff {
    in_jobs: Mutex<Option<Instant>>,
    elsewhere: Mutex<Option<Instant>>,
}

impl InlineDataBackoff {
    fn until(&self, dir: &Attr) -> MutexGuard<'_, Option<Instant>> {
        if dir.is_in_job_dir { self.in_jobs.lock() } else { self.elsewhere.lock() }
    }

    /// Whether a new file in `dir` should go to the data nodes, however small it is.
    pub(crate) fn is_active(&self, dir: &Attr) -> bool {
        self.until(dir).is_some_and(|until| Instant::now() < until)
    }

    /// Records that the inline data of a file in `dir` was refused.
    pub(crate) fn begin(&self, dir: &Attr) {
        *self.until(dir) = Some(Instant::now() + INLINE_DATA_NO_SPACE_BACKOFF);
    }
}
