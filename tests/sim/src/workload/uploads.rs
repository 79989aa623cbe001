//! The bucket makes progress: small files reach it while large ones are slow (R146), and so does a
//! file that is replaced again and again (R281).

use super::client::Client;
use super::files;
use crate::os::{self, pick};
use ebb_bucket::SMALL_PUT_BYTES_MAX;
use ebb_client::{FileReplaceCondition, Result};
use std::rc::Rc;
use std::time::Duration;

/// More large files than the flush loop has batches.
const LARGE_FILES: u32 = 6;
/// Under mild faults, a small file is in the bucket this long after its flush is due.
const SMALL_FILE_DELAY_MAX: Duration = Duration::from_secs(20);
/// The same for a replaced file. It may wait for an upload that an earlier fault has slowed.
const REPLACED_FILE_DELAY_MAX: Duration = Duration::from_secs(70);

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
    // Beside the large files it would wait for them (R280).
    client.mkdir(&format!("{dir}/other")).await?;
    let small = format!("{dir}/other/small");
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

pub(super) async fn replace_round(client: &Rc<Client>) -> Result<()> {
    let (shared, began) = (&client.shared, os::now());
    let flush_after = Duration::from_millis(shared.cluster.plan().timings.flush_after_ms);
    let dir = format!("{}/replaces{}", pick(&client.tops()), shared.new_number());
    client.mkdir(&dir).await?;
    let (path, size) = (format!("{dir}/state"), pick(&[16, 2_000]));
    // Such a file waits for other files, so a slow upload of those delays it.
    while shared.cluster.has_only_mild_faults()
        && !shared.cluster.s3().has_slow_requests()
        && shared.cluster.buckets().get(&path).is_none()
    {
        if os::now() > began + flush_after + REPLACED_FILE_DELAY_MAX {
            os::fail(format!("{path} is replaced since {began:.3?}, and is not in the bucket"));
        }
        let bytes = shared.ledger.new_content().bytes(0..size);
        client.put(&path, bytes, FileReplaceCondition::Any).await?;
        tokio::time::sleep(flush_after / 3).await;
    }
    Ok(())
}
