//! Deletes temporary S3 objects that earlier clusters have left in the bucket (PROTOCOL R89).
//! Programs' temporary files (below `.ebb/jobs`) normally stay on the data nodes. A cluster writes
//! them to such objects only when its nodes can't keep them.

use super::BucketManager;
use ebb_bucket::{Bucket, ListRequest, S3Error};
use ebb_dataplane_protocol::Incarnation;
use ebb_metaplane_protocol::job::JOB_FILE_SPILL_S3_KEY_PREFIX;
use futures::{StreamExt, TryStreamExt};

/// Maximum number of objects that are deleted concurrently.
const DELETES_IN_FLIGHT_MAX: usize = 16;

impl BucketManager {
    /// Starts a background task that deletes the S3 objects in which earlier clusters on this
    /// bucket stored temporary files. Each new cluster on a bucket gets a higher number, its
    /// incarnation, and puts it into the keys of such objects. The task deletes those with a number
    /// below `current_incarnation`.
    pub(crate) fn spawn_delete_of_old_job_spills(&self, current_incarnation: Incarnation) {
        if current_incarnation == Incarnation(1) {
            return;
        }
        let bucket = self.first_bucket.client.clone();
        self.background_runtime.spawn(async move {
            if let Err(error) = delete_old_job_spills(&bucket, current_incarnation).await {
                tracing::warn!(%error, "objects of ended jobs stay until the next leader");
            }
        });
    }
}

async fn delete_old_job_spills(
    bucket: &Bucket,
    current_incarnation: Incarnation,
) -> Result<(), S3Error> {
    let is_old = |key: &str| {
        let incarnation =
            key.strip_prefix(JOB_FILE_SPILL_S3_KEY_PREFIX).and_then(|rest| rest.split_once('/'));
        incarnation
            .is_some_and(|(number, _)| number.parse().is_ok_and(|n: u16| n < current_incarnation.0))
    };
    let mut request =
        ListRequest { prefix: JOB_FILE_SPILL_S3_KEY_PREFIX.into(), ..ListRequest::default() };
    loop {
        let mut page = bucket.list(&request).await?;
        page.objects.retain(|object| is_old(&object.key));
        futures::stream::iter(page.objects)
            .map(Ok)
            .try_for_each_concurrent(DELETES_IN_FLIGHT_MAX, |object| async move {
                bucket.delete_checksums(&object.key, None).await?;
                bucket.delete(&object.key, None).await
            })
            .await?;
        let Some(next) = page.next_continuation_token else { return Ok(()) };
        request.continuation_token = Some(next);
    }
}
