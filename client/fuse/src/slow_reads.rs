//! Keeps the readers of a silent bucket from stopping all other reads of a mount
//! (docs/change/PROTOCOL-BUCKETS.md, R243).
//!
//! Most reads arrive as a readahead, which holds one of the kernel's 512 places for background
//! requests. So only half as many readaheads may wait for long, and the mount fails further ones.
//! No program gets that error: the kernel asks again for one page, and that request needs no place.

use crate::kernel::ReadWriteArgs;
use std::time::Duration;
use tokio::sync::Semaphore;

/// A readahead is slow after this time.
const SLOW_READAHEAD_TIME: Duration = Duration::from_secs(3);
/// Maximum number of slow readaheads.
const SLOW_READAHEADS_MAX: usize = 256;

static SLOW_READAHEADS: Semaphore = Semaphore::const_new(SLOW_READAHEADS_MAX);

/// Returns when the read `io` must fail, to free its place. A read of one page never must, because
/// it may be no readahead.
pub(crate) async fn wait_until_read_must_give_way(io: ReadWriteArgs) {
    let is_direct = io.bypasses_page_cache || io.open_flags & libc::O_DIRECT != 0;
    if is_direct || io.size_bytes as usize <= rustix::param::page_size() {
        return std::future::pending().await;
    }
    tokio::time::sleep(SLOW_READAHEAD_TIME).await;
    if let Ok(_permit) = SLOW_READAHEADS.try_acquire() {
        std::future::pending::<()>().await;
    }
}
