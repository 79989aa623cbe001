//! Resolves the host names of other data nodes on separate threads, so that a DNS lookup never
//! blocks a core's event loop.
//!
//! A lookup may block for a long time. Only a few lookups run at once. The queue is bounded, and a
//! core's request is refused when the queue is full (I9). No result is cached: each new connection
//! looks the name up again, so a node's address may change.

use crate::mail::{CoreMailboxes, CoreMessage, RequestReceiver, deliver_result};
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Maximum number of host names that wait for a DNS lookup.
pub(crate) const QUEUED_LOOKUPS_MAX: usize = 64;
/// Maximum number of DNS lookups in progress.
const CONCURRENT_LOOKUPS_MAX: usize = 4;

/// Resolves the host names that the data node's threads (cores) put into `names`, and sends each
/// address to the mailbox of the thread that asked. Runs until all these threads have ended.
pub(crate) async fn run_dns_resolver(
    mut names: RequestReceiver<String>,
    mailboxes: CoreMailboxes,
    look_up_host: fn(&str) -> Option<IpAddr>,
) {
    let slots = Arc::new(Semaphore::new(CONCURRENT_LOOKUPS_MAX));
    while let Some((core, host)) = names.recv().await {
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
        let mailboxes = Arc::clone(&mailboxes);
        tokio::spawn(async move {
            let name = host.clone();
            let found = ebb_rpc::host::run_blocking(move || {
                let ip = look_up_host(&name);
                // Release the semaphore on the blocking thread, so that the limit on lookups holds
                // even if the task that waits for the result is cancelled.
                drop(slot);
                ip
            });
            let ip = found.await.unwrap_or_default();
            deliver_result(&mailboxes, core, CoreMessage::Resolved { host, ip }).await;
        });
    }
}
