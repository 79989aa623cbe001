//! Resolves the host names of other data nodes on separate threads, so that a DNS lookup never
//! blocks a core's event loop.
//!
//! A lookup may block for a long time. Only a few lookups run at once. The queue is bounded, and a
//! core's request is refused when the queue is full (I9). No result is cached: each new connection
//! looks the name up again, so a node's address may change.

use crate::mail::{CoreMailboxes, CoreMessage};
use ebb_ring::MailboxSendError;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};

/// Maximum number of host names that wait for a DNS lookup.
const QUEUED_LOOKUPS_MAX: usize = 64;
/// Maximum number of DNS lookups in progress.
const CONCURRENT_LOOKUPS_MAX: usize = 4;
/// How long to wait before trying again to deliver a result to a core whose mailbox is full.
const MAILBOX_FULL_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Sends a core's requests to the resolver.
#[derive(Debug)]
pub(crate) struct DnsLookupSender {
    core_index: usize,
    lookup_queue: mpsc::Sender<(usize, String)>,
}

impl DnsLookupSender {
    /// Asks for the address of a name. `false`: the queue is full.
    pub(crate) fn try_send(&self, host: &str) -> bool {
        self.lookup_queue.try_send((self.core_index, host.to_owned())).is_ok()
    }
}

/// The receiving end of the queue of host names to look up. Each name comes with the index of the
/// core that asked.
pub(crate) type DnsLookupReceiver = mpsc::Receiver<(usize, String)>;

/// Creates the queue of DNS lookups, with one sender per core.
pub(crate) fn new_dns_lookup_channel(cores: usize) -> (Vec<DnsLookupSender>, DnsLookupReceiver) {
    let (tx, rx) = mpsc::channel(QUEUED_LOOKUPS_MAX);
    let senders = (0..cores)
        .map(|core_index| DnsLookupSender { core_index, lookup_queue: tx.clone() })
        .collect();
    (senders, rx)
}

/// Resolves the host names that the data node's threads (cores) put into `names`, and sends each
/// address to the mailbox of the thread that asked. Runs until all these threads have ended.
pub(crate) async fn run_dns_resolver(
    mut names: DnsLookupReceiver,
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
            deliver_address(&mailboxes, core, host, ip).await;
        });
    }
}

async fn deliver_address(mailboxes: &CoreMailboxes, core: usize, host: String, ip: Option<IpAddr>) {
    let Some(mailbox) = mailboxes.get().and_then(|m| m.get(core)) else { return };
    let mut mail = CoreMessage::Resolved { host, ip };
    loop {
        match mailbox.try_send(mail) {
            Ok(()) | Err(MailboxSendError::Gone(_)) => return,
            Err(MailboxSendError::Full(back)) => mail = back,
        }
        tokio::time::sleep(MAILBOX_FULL_RETRY_DELAY).await;
    }
}
