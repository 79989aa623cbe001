//! Delivers the notifications that the state machine has queued for the primaries of a file: for
//! example, that the file was flushed to S3, truncated or deleted. Each notification is repeated
//! until all primaries of the file have acknowledged it.
//!
//! Each data node core gets its notifications in the order of their ids. A core that doesn't reply
//! delays only its own notifications, and is tried again in the next pass over the queue. Placement
//! groups without a member, and nodes that are gone, need no notifications.

use super::DataNodeManager;
use super::cores;
use super::seal;
use super::seal::GenerationToSeal;
use crate::base::StopSignal;
use ebb_dataplane_protocol::control::{
    ControlReply, ControlRequest, FlushCommitNotification, INODES_PER_REQUEST_MAX,
};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, InlineData, InodeId, MapVersion, SignedGrant};
use ebb_metaplane_protocol::flush::{NotificationToPrimary, WriteGenerationSealResult};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_voter::random_u128;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The leader notifies data nodes of flushed, truncated and deleted files. It reads and delivers
/// the queued notifications in pages of this many.
const PRIMARY_NOTIFICATIONS_PER_PAGE: usize = 1_000;
/// Maximum number of pages, of `PRIMARY_NOTIFICATIONS_PER_PAGE` notifications each, that the leader
/// delivers to data nodes in one pass over its queue. The next pass starts again at the oldest
/// undelivered notification.
const NOTIFICATION_PAGES_PER_PASS_MAX: usize = 64;
/// The timeout of a call that notifies a data node core of flushes, truncates or deletes.
const PRIMARY_NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// One message to a data node core, with the ids of the queued notifications that the message
/// carries.
struct MessageToPrimary {
    notification_ids: Vec<u64>,
    payload: NotificationPayload,
}

/// Size limit of a message that carries file layouts to a data node, in units of 2 KiB. A layout
/// describes a file's S3 object and pending truncates.
///
/// Each layout's encoded size is rounded up to whole units. So a layout usually takes one unit, but
/// several if it includes a small file's content.
const LAYOUT_MESSAGE_2KIB_UNITS_MAX: usize = 48;
const _: () = assert!(
    (LAYOUT_MESSAGE_2KIB_UNITS_MAX + 1) * 2048 + InlineData::BYTES_MAX
        < ebb_dataplane_protocol::header::DATA_NODE_BODY_BYTES_MAX as usize
);

enum NotificationPayload {
    Done(Vec<FlushCommitNotification>),
    Aborted(Vec<(InodeId, ebb_dataplane_protocol::Generation)>),
    Layouts(Vec<SignedGrant>),
    Drop(Vec<InodeId>),
}

impl NotificationPayload {
    fn size_in_entries(&self) -> usize {
        match self {
            Self::Done(v) => v.len(),
            Self::Aborted(v) => v.len(),
            Self::Layouts(v) => {
                v.iter().map(|grant| grant.encoded_grant.len().div_ceil(2048)).sum()
            }
            Self::Drop(v) => v.len(),
        }
    }
    /// Converts these notifications about flushed, truncated or deleted files into one request to a
    /// data node. `map` is the version of the cluster map by which the recipients were chosen.
    fn into_control_request(self, map: MapVersion) -> ControlRequest {
        match self {
            Self::Done(v) => ControlRequest::FlushDone(map, v),
            Self::Aborted(v) => ControlRequest::FlushAborted(map, v),
            Self::Layouts(v) => ControlRequest::ApplyLayouts(v),
            Self::Drop(v) => ControlRequest::DropInodes(map, v),
        }
    }
    /// Returns the maximum number of entries in one message of this kind. A data node core accepts
    /// messages of 256 KiB. File layouts have a lower limit than other entries, because each may
    /// take 2 KiB: an S3 key, an etag and eight pending truncates.
    fn entries_per_message_max(&self) -> usize {
        match self {
            Self::Layouts(_) => LAYOUT_MESSAGE_2KIB_UNITS_MAX,
            _ => INODES_PER_REQUEST_MAX / 4,
        }
    }

    /// Appends `payload` to the last of `messages`, if that message is of the same kind and isn't
    /// full. Otherwise begins a new message with `payload`.
    fn batch_into_messages(
        messages: &mut Vec<MessageToPrimary>,
        notification_id: u64,
        payload: Self,
    ) {
        if let Some(last) = messages
            .last_mut()
            .filter(|m| m.payload.size_in_entries() < m.payload.entries_per_message_max())
        {
            match (&mut last.payload, payload) {
                (Self::Done(a), Self::Done(b)) => a.extend(b),
                (Self::Aborted(a), Self::Aborted(b)) => a.extend(b),
                (Self::Layouts(a), Self::Layouts(b)) => a.extend(b),
                (Self::Drop(a), Self::Drop(b)) => a.extend(b),
                (_, payload) => {
                    return messages.push(MessageToPrimary {
                        notification_ids: vec![notification_id],
                        payload,
                    });
                }
            }
            last.notification_ids.push(notification_id);
        } else {
            messages.push(MessageToPrimary { notification_ids: vec![notification_id], payload });
        }
    }
}

fn inode_and_write_offset_limit(notice: &NotificationToPrimary) -> (InodeId, u64) {
    match notice {
        NotificationToPrimary::FlushDone { inode, write_offset_limit, .. }
        | NotificationToPrimary::FlushAborted { inode, write_offset_limit, .. }
        | NotificationToPrimary::ApplyLayout { inode, write_offset_limit, .. }
        | NotificationToPrimary::Drop { inode, write_offset_limit }
        | NotificationToPrimary::Fence { inode, write_offset_limit, .. } => {
            (*inode, *write_offset_limit)
        }
    }
}

impl DataNodeManager {
    /// Runs the leader's loop that delivers the state machine's queued notifications about flushed,
    /// truncated and deleted files to the files' primaries.
    pub(crate) async fn run_primary_notification_loop(&self, stop: StopSignal) {
        let tick = self.config.timings.idle_loop_interval();
        let pending = &self.loop_wakeups.notifications_to_nodes_pending;
        loop {
            let is_stopped = match self.deliver_pending_notifications(&stop).await {
                // Some primaries didn't acknowledge their notifications. Sleeps for the whole idle
                // interval and ignores wake-ups, so that an unreachable core doesn't cause a busy
                // loop.
                Ok(true) => stop.is_stopped_after_sleep(tick).await,
                Ok(false) => stop.is_stopped_after_wakeup(pending, tick).await,
                Err(e) => {
                    tracing::debug!(error = %e, "delivering notices failed; retrying");
                    stop.is_stopped_after_sleep(tick).await
                }
            };
            if is_stopped {
                return;
            }
        }
    }

    /// Sends each queued notification of a flush, truncate or delete to the primaries that store
    /// the file. Returns `true` if some notifications couldn't be delivered.
    async fn deliver_pending_notifications(&self, stop: &StopSignal) -> FsResult<bool> {
        let mut after = 0;
        let mut stuck = false;
        let mut silent = HashSet::new();
        for _ in 0..NOTIFICATION_PAGES_PER_PASS_MAX {
            if stop.is_set() {
                return Ok(false);
            }
            let page = self.read_state(|r| {
                r.queued_notifications_to_primaries(after, PRIMARY_NOTIFICATIONS_PER_PAGE)
            })?;
            let Some((last, _)) = page.last() else { break };
            after = *last;
            let n = page.len();
            let has_truncates = page
                .iter()
                .any(|(_, notice)| matches!(notice, NotificationToPrimary::ApplyLayout { .. }));
            let acked = self.deliver_notification_page(page, &mut silent).await?;
            stuck |= acked.len() < n;
            self.event_counters
                .notifications_to_nodes_delivered
                .fetch_add(acked.len() as u64, Ordering::Relaxed);
            if !acked.is_empty() {
                self.voter.submit(Command::NoticesDone(acked)).await?;
                // The primaries may have just acknowledged a truncate. Wakes the truncate calls
                // that wait for this acknowledgement, and the flush loop, which may now flush those
                // files. A wakeup after each flush would make many small batches, which is worth
                // their log entries only while a node needs space.
                self.loop_wakeups.notifications_to_nodes_acked.notify_waiters();
                if has_truncates || self.liveness.has_space_pressure() {
                    self.loop_wakeups.flush_due.notify_one();
                }
            }
        }
        Ok(stuck)
    }

    /// Sends one page of notifications about flushed, truncated or deleted files. Each goes to the
    /// primaries of all placement groups that may store the file. Returns the ids of the
    /// notifications that all their recipients have acknowledged.
    async fn deliver_notification_page(
        &self,
        page: Vec<(u64, NotificationToPrimary)>,
        silent: &mut HashSet<CoreRef>,
    ) -> FsResult<Vec<u64>> {
        let map = self.cluster_map()?;
        let mut by_core: BTreeMap<CoreRef, Vec<MessageToPrimary>> = BTreeMap::new();
        let mut fences = Vec::new();
        let mut ids = Vec::with_capacity(page.len());
        for (id, notice) in page {
            ids.push(id);
            if let NotificationToPrimary::Fence {
                inode,
                generation: write_generation,
                write_offset_limit,
            } = notice
            {
                fences.push((id, GenerationToSeal { inode, write_generation, write_offset_limit }));
                continue;
            }
            let (inode, limit) = inode_and_write_offset_limit(&notice);
            for core in cores::primaries_of_file(&map, inode, limit) {
                let Some(payload) = self.build_notification_payload(&notice)? else { break };
                NotificationPayload::batch_into_messages(
                    by_core.entry(core).or_default(),
                    id,
                    payload,
                );
            }
        }
        let silent_cores_before: HashSet<CoreRef> = silent.clone();
        let map_ref: &ClusterMap = &map;
        let refused_ref = &silent_cores_before;
        let told = by_core.into_iter().map(|(core, messages)| async move {
            let mut missed = Vec::new();
            let mut failed = refused_ref.contains(&core);
            for m in messages {
                if failed {
                    missed.extend(m.notification_ids);
                    continue;
                }
                let request = m.payload.into_control_request(map_ref.version);
                let (cores, timeout) = (&self.core_connections, PRIMARY_NOTIFICATION_TIMEOUT);
                let call = cores.call(map_ref, core, &request, timeout, ControlReply::into_done);
                if let Err(e) = call.await {
                    tracing::debug!(error = %e, "a notice was not delivered");
                    failed = true;
                    missed.extend(m.notification_ids);
                }
            }
            (core, missed)
        });
        let mut missed: HashSet<u64> = HashSet::new();
        for (core, ids) in futures::future::join_all(told).await {
            if !ids.is_empty() {
                silent.insert(core);
                missed.extend(ids);
            }
        }
        missed.extend(self.fence_writes_of_ended_sessions(&fences).await?);
        Ok(ids.into_iter().filter(|id| !missed.contains(id)).collect())
    }

    fn build_notification_payload(
        &self,
        notice: &NotificationToPrimary,
    ) -> FsResult<Option<NotificationPayload>> {
        Ok(Some(match notice {
            NotificationToPrimary::FlushDone {
                inode,
                generation,
                content,
                old_content,
                valid_bytes,
                old_valid_bytes,
                ..
            } => NotificationPayload::Done(vec![FlushCommitNotification {
                inode: *inode,
                flushed_write_generation: *generation,
                new_content_id: *content,
                old_content_id: *old_content,
                new_object_valid_bytes: *valid_bytes,
                old_object_valid_bytes: *old_valid_bytes,
            }]),
            NotificationToPrimary::FlushAborted { inode, generation, .. } => {
                NotificationPayload::Aborted(vec![(*inode, *generation)])
            }
            NotificationToPrimary::ApplyLayout { inode, .. } => {
                match self.voter.read_local_state(|r| r.make_read_grant_for_leader(*inode))? {
                    Ok(grant) => NotificationPayload::Layouts(vec![self.sign_grant(&grant)]),
                    // The inode was deleted, so the primaries needn't learn of its truncates any
                    // more. A later `Drop` notification tells them to drop the inode's data.
                    Err(FsError::Stale) => return Ok(None),
                    Err(e) => return Err(e),
                }
            }
            NotificationToPrimary::Drop { inode, .. } => NotificationPayload::Drop(vec![*inode]),
            NotificationToPrimary::Fence { .. } => return Ok(None),
        }))
    }

    /// Fences the clients whose sessions ended while they could write files. For each file, makes
    /// the primaries refuse further writes under the old permission, and commits the file's size.
    /// Returns the ids of the `Fence` notifications that failed.
    async fn fence_writes_of_ended_sessions(
        &self,
        fences: &[(u64, GenerationToSeal)],
    ) -> FsResult<Vec<u64>> {
        if fences.is_empty() {
            return Ok(Vec::new());
        }
        let mut missed = Vec::new();
        let mut reports = Vec::new();
        // `fences` may have several entries for one file. But one call of `seal_file_generations`
        // may name an inode only once, because the replies are matched by inode. So each iteration
        // of this loop takes one entry per inode, and leaves the others for later.
        let mut rest: Vec<&(u64, GenerationToSeal)> = fences.iter().collect();
        while !rest.is_empty() {
            let mut seen = HashSet::new();
            let (round, later): (Vec<_>, Vec<_>) =
                rest.into_iter().partition(|(_, s)| seen.insert(s.inode));
            rest = later;
            let items: Vec<GenerationToSeal> = round.iter().map(|(_, s)| *s).collect();
            let mut sealed: HashMap<InodeId, Result<seal::SealedGenerationRanges, String>> =
                self.seal_file_generations(&items).await?;
            for (id, item) in round {
                match sealed.remove(&item.inode) {
                    Some(Ok(found)) => reports.push(WriteGenerationSealResult {
                        put_signature_expires_at_unix_s: None,
                        order_checked_at: None,
                        inode: item.inode,
                        sealed_generation: item.write_generation,
                        has_dirty_data: !found.dirty_byte_ranges.is_empty(),
                        written_end_offset: found.written_end_offset,
                        request_nonce: random_u128(),
                    }),
                    _ => missed.push(*id),
                }
            }
        }
        if !reports.is_empty() {
            self.submit_command(Command::Fenced(reports)).await?;
        }
        Ok(missed)
    }
}
