//! Uploads: small files must reach the bucket while large ones are slow (R146).

use super::client::Client;
use super::files;
use crate::os::{self, pick};
use ebb_bucket::SMALL_PUT_BYTES_MAX;
use ebb_client::Result;
use std::rc::Rc;
use std::time::Duration;

/// More large files than the flush loop has batches.
const LARGE_FILES: u32 = 6;
/// Under mild faults, a small file is in the bucket this long after its flush is due.
const SMALL_FILE_DELAY_MAX: Duration = Duration::from_secs(20);

pub(super) async fn round(client: &Rc<Client>) -> Result<()> {
    let (shared, began) = (&client.shared, os::now());
    let (timings, s3) = (shared.cluster.plan().timings, shared.cluster.s3());
    let dir = format!("{}/uploads{}", client.home(pick(&client.tops())), shared.new_number());
    client.mkdir(&dir).await?;
    let large = Vec::from_iter((0..LARGE_FILES).map(|number| format!("{dir}/large{number}")));
    for path in &large {
        files::create_with(client, path, SMALL_PUT_BYTES_MAX..SMALL_PUT_BYTES_MAX + 100).await?;
        // Each file gets into a batch of its own.
        tokio::time::sleep(timings.idle_loop_interval()).await;
    }
    let small = format!("{dir}/small");
    files::create(client, &small, pick(&[100, 200_000])).await?;
    client.call("sync", client.fs.sync_queued_changes()).await?;
    let due = os::now() + Duration::from_millis(timings.flush_after_ms);
    // An upload may need reads, and no time is promised if these are slow.
    while shared.cluster.has_only_mild_faults()
        && !s3.has_slow_reads()
        && shared.cluster.buckets().get(&small).is_none()
    {
        if os::now() > due + SMALL_FILE_DELAY_MAX {
            os::fail(format!("under mild faults, {small} of {began:.3?} is not in the bucket"));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    // The files go, so that the nodes don't fill up.
    for path in &large {
        files::unlink(client, path).await?;
    }
    Ok(())
}
