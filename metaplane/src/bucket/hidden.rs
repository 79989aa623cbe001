//! Reports the keys that no path shows (PROTOCOL R77), and forgets those that another tool has
//! removed since their listing.

use super::BucketManager;
use crate::base::StopSignal;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::HiddenKeys;
use ebb_metaplane_protocol::{FsError, FsResult};
use std::time::Duration;

/// How often the leader asks S3 whether the key that the status names still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl BucketManager {
    /// Returns what this shard has recorded below a directory.
    pub(crate) fn recorded_hidden_keys(&self, dir: InodeId) -> FsResult<HiddenKeys> {
        let keys = self.read_state(|r| r.hidden_keys_below(dir))?;
        let example = keys.first().map(|key| self.key_text(key));
        Ok(HiddenKeys { count: keys.len() as u64, example })
    }

    /// Like [`Self::recorded_hidden_keys`], but first forgets keys until one still exists.
    pub(crate) async fn checked_hidden_keys(&self, dir: InodeId) -> FsResult<HiddenKeys> {
        for key in self.read_state(|r| r.hidden_keys_below(dir))? {
            match self.check_unmappable_s3_key_is_gone(&key).await {
                Ok(()) => {}
                Err(
                    FsError::NotPermitted(_) | FsError::S3Refused(_) | FsError::S3Unavailable(_),
                ) => break,
                Err(error) => return Err(error),
            }
        }
        self.recorded_hidden_keys(dir)
    }

    /// The leader's loop that keeps removed keys out of the status, until `stop`.
    pub(crate) async fn run_hidden_key_checks(&self, stop: StopSignal) {
        while !stop.is_stopped_after_sleep(CHECK_INTERVAL).await {
            if let Err(error) = self.checked_hidden_keys(InodeId::ROOT).await {
                tracing::debug!(%error, "checking the keys that no path shows failed");
            }
        }
    }
}
