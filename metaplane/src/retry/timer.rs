//! Limits how long the leader itself retries an operation that the state machine defers.

use ebb_metaplane_protocol::RetryReason;
use std::time::{Duration, Instant};

/// Maximum number of loads from S3 after which one operation's time begins anew. An operation needs
/// a few at most, unless the bucket keeps changing.
const S3_LOADS_PER_OPERATION_MAX: u32 = 16;

/// The time for an operation's retries. It begins anew after each load from S3. Otherwise a slow
/// load would use it up, the request would drop its pins, and the client's retry would find the
/// loaded files evicted (R206).
pub(super) struct RetryTimer {
    time_max: Duration,
    begun: Instant,
    s3_load_count: u32,
    is_loading_from_s3: bool,
}

impl RetryTimer {
    pub(super) fn start(time_max: Duration) -> Self {
        Self { time_max, begun: Instant::now(), s3_load_count: 0, is_loading_from_s3: false }
    }

    /// Whether the leader makes another attempt after one that was deferred for `reason`. Call this
    /// once for each such attempt.
    pub(super) fn may_retry(&mut self, reason: &RetryReason) -> bool {
        if self.is_loading_from_s3 {
            self.begun = Instant::now();
        }
        let needs_s3 = matches!(
            reason,
            RetryReason::NeedsS3Lookup | RetryReason::NeedsS3Listing | RetryReason::NeedsS3Attrs
        );
        self.s3_load_count += u32::from(needs_s3);
        self.is_loading_from_s3 = needs_s3 && self.s3_load_count <= S3_LOADS_PER_OPERATION_MAX;
        self.is_loading_from_s3 || self.begun.elapsed() < self.time_max
    }
}
