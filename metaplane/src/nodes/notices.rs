//! Delivers *notices* to primaries: instructions that the state machine has queued, such as that a
//! flush is done, a file was truncated, or a file was deleted. Each notice is repeated until all
//! primaries of the file have acknowledged it.
//!
//! Each core gets its notices in the order of their ids. A core that doesn't reply delays only its
//! own notices, and the next round tries that core again. Placement groups without a member and
//! nodes that are gone need no notices.

use super::Nodes;
use super::cores;
use super::seal;
use super::seal::FileToSeal;
use crate::base::{StopSignal, fs_error};
use ebb_dataplane_protocol::control::{Control, FlushDone, INODES_PER_REQUEST_MAX};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, InlineData, InodeId, MapVersion, SignedGrant};
use ebb_metaplane_protocol::flush::{PrimaryNotice, SealedInode};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_voter::random;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Number of notices (queued instructions to primaries) that are read from the state machine and
/// delivered at once.
const NOTICES_PER_PAGE: usize = 1_000;
/// Maximum number of pages of notices in one delivery round. The next round starts again at the
/// oldest undelivered notice.
const NOTICE_PAGES_PER_ROUND_MAX: usize = 64;
/// The timeout of a call that delivers notices (queued instructions) to a core.
const NOTICE_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// One message to a core, with the ids of the notices (queued instructions) that it carries.
struct CoreMessage {
    notice_ids: Vec<u64>,
    payload: NoticePayload,
}

/// Maximum number of file layouts in one message to a core. A layout with inline data counts once
/// for each 2 KiB.
const LAYOUTS_PER_MESSAGE_MAX: usize = 48;
const _: () = assert!(
    (LAYOUTS_PER_MESSAGE_MAX + 1) * 2048 + InlineData::BYTES_MAX
        < ebb_dataplane_protocol::header::BODY_BYTES_MAX_DATA as usize
);

enum NoticePayload {
    Done(Vec<FlushDone>),
    Aborted(Vec<(InodeId, ebb_dataplane_protocol::Generation)>),
    Layouts(Vec<SignedGrant>),
    Drop(Vec<InodeId>),
}

impl NoticePayload {
    fn len(&self) -> usize {
        match self {
            Self::Done(v) => v.len(),
            Self::Aborted(v) => v.len(),
            Self::Layouts(v) => v.iter().map(|grant| grant.bytes.len().div_ceil(2048)).sum(),
            Self::Drop(v) => v.len(),
        }
    }
    /// Converts the payload into a request to a core. `map` is the version of the cluster map by
    /// which the receiving cores were chosen.
    fn into_control(self, map: MapVersion) -> Control {
        match self {
            Self::Done(v) => Control::FlushDone(map, v),
            Self::Aborted(v) => Control::FlushAborted(map, v),
            Self::Layouts(v) => Control::ApplyLayouts(v),
            Self::Drop(v) => Control::DropInodes(map, v),
        }
    }
    /// Returns the maximum number of items in one message of this kind. A signed layout may take 2
    /// KiB (a key, an etag, eight pending truncates), and a core accepts messages of 256 KiB.
    fn items_max(&self) -> usize {
        match self {
            Self::Layouts(_) => LAYOUTS_PER_MESSAGE_MAX,
            _ => INODES_PER_REQUEST_MAX / 4,
        }
    }

    /// Adds items to the last message if that has the same kind and isn't full. Otherwise begins a
    /// new message.
    fn append(messages: &mut Vec<CoreMessage>, id: u64, payload: Self) {
        if let Some(last) = messages.last_mut().filter(|m| m.payload.len() < m.payload.items_max())
        {
            match (&mut last.payload, payload) {
                (Self::Done(a), Self::Done(b)) => a.extend(b),
                (Self::Aborted(a), Self::Aborted(b)) => a.extend(b),
                (Self::Layouts(a), Self::Layouts(b)) => a.extend(b),
                (Self::Drop(a), Self::Drop(b)) => a.extend(b),
                (_, payload) => {
                    return messages.push(CoreMessage { notice_ids: vec![id], payload });
                }
            }
            last.notice_ids.push(id);
        } else {
            messages.push(CoreMessage { notice_ids: vec![id], payload });
        }
    }
}

fn inode_and_alloc_limit(notice: &PrimaryNotice) -> (InodeId, u64) {
    match notice {
        PrimaryNotice::FlushDone { inode, alloc_limit, .. }
        | PrimaryNotice::FlushAborted { inode, alloc_limit, .. }
        | PrimaryNotice::ApplyLayout { inode, alloc_limit, .. }
        | PrimaryNotice::Drop { inode, alloc_limit }
        | PrimaryNotice::Fence { inode, alloc_limit, .. } => (*inode, *alloc_limit),
    }
}

impl Nodes {
    /// The leader's loop that delivers notices to primaries: the state machine's queued
    /// instructions about flushed, truncated and deleted files.
    pub(crate) async fn run_notice_delivery(&self, stop: StopSignal) {
        let tick = self.config.timings.tick();
        loop {
            match self.deliver_pending_notices(&stop).await {
                // Some primaries didn't acknowledge. The loop sleeps for a whole tick and ignores
                // wake-ups, so that it doesn't spin on an unreachable core.
                Ok(true) => {
                    if stop.sleep(tick).await {
                        return;
                    }
                }
                Ok(false) => {
                    if stop.wait(&self.wakes.notices_pending, tick).await {
                        return;
                    }
                }
                Err(e) => {
                    tracing::debug!(error = %e, "delivering notices failed; retrying");
                    if stop.sleep(tick).await {
                        return;
                    }
                }
            }
        }
    }

    /// Delivers the pending notices (queued instructions) to their primaries. Returns `true` if
    /// some couldn't be delivered.
    async fn deliver_pending_notices(&self, stop: &StopSignal) -> FsResult<bool> {
        let mut after = 0;
        let mut stuck = false;
        let mut silent = HashSet::new();
        for _ in 0..NOTICE_PAGES_PER_ROUND_MAX {
            if stop.is_set() {
                return Ok(false);
            }
            let page = self
                .voter
                .peek(|_, r| r.queued_primary_notices(after, NOTICES_PER_PAGE))
                .map_err(fs_error)??;
            let Some((last, _)) = page.last() else { break };
            after = *last;
            let n = page.len();
            let acked = self.deliver_notice_page(page, &mut silent).await?;
            stuck |= acked.len() < n;
            self.counts.notices_delivered.fetch_add(acked.len() as u64, Ordering::Relaxed);
            if !acked.is_empty() {
                self.voter.submit(Command::NoticesDone(acked)).await.map_err(fs_error)?;
                // Pending truncates were acknowledged: the calls that wait for that can return, and
                // flushes may begin.
                self.wakes.notices_acked.notify_waiters();
                self.wakes.flush_due.notify_one();
            }
        }
        Ok(stuck)
    }

    /// Sends a page of notices (queued instructions) to the primaries of their files. Returns the
    /// ids of the notices that all those primaries acknowledged.
    async fn deliver_notice_page(
        &self,
        page: Vec<(u64, PrimaryNotice)>,
        silent: &mut HashSet<CoreRef>,
    ) -> FsResult<Vec<u64>> {
        let map = self.map()?;
        let mut by_core: BTreeMap<CoreRef, Vec<CoreMessage>> = BTreeMap::new();
        let mut pending: BTreeSet<u64> = BTreeSet::new();
        let mut fences = Vec::new();
        let mut ids = Vec::with_capacity(page.len());
        for (id, notice) in page {
            ids.push(id);
            if let PrimaryNotice::Fence { inode, generation, alloc_limit } = notice {
                fences.push((id, FileToSeal { inode, generation, alloc_limit }));
                continue;
            }
            let (inode, limit) = inode_and_alloc_limit(&notice);
            for core in cores::primaries_of_file(&map, inode, limit) {
                let Some(payload) = self.payload_of_notice(&notice)? else { break };
                NoticePayload::append(by_core.entry(core).or_default(), id, payload);
                pending.insert(id);
            }
        }
        let refused: HashSet<CoreRef> = silent.clone();
        let map_ref: &ClusterMap = &map;
        let refused_ref = &refused;
        let told = by_core.into_iter().map(|(core, messages)| async move {
            let mut missed = Vec::new();
            let mut failed = refused_ref.contains(&core);
            for m in messages {
                if failed {
                    missed.extend(m.notice_ids);
                    continue;
                }
                let request = m.payload.into_control(map_ref.version);
                if let Err(e) = self
                    .cores
                    .call_expecting_done(map_ref, core, &request, NOTICE_CALL_TIMEOUT)
                    .await
                {
                    tracing::debug!(error = %e, "a notice was not delivered");
                    failed = true;
                    missed.extend(m.notice_ids);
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
        missed.extend(self.fence_ended_writers(&fences).await?);
        Ok(ids.into_iter().filter(|id| !missed.contains(id)).collect())
    }

    fn payload_of_notice(&self, notice: &PrimaryNotice) -> FsResult<Option<NoticePayload>> {
        Ok(Some(match notice {
            PrimaryNotice::FlushDone {
                inode,
                generation,
                content,
                old_content,
                valid_bytes,
                old_valid_bytes,
                ..
            } => NoticePayload::Done(vec![FlushDone {
                inode: *inode,
                generation: *generation,
                content: *content,
                old_content: *old_content,
                valid_bytes: *valid_bytes,
                old_valid_bytes: *old_valid_bytes,
            }]),
            PrimaryNotice::FlushAborted { inode, generation, .. } => {
                NoticePayload::Aborted(vec![(*inode, *generation)])
            }
            PrimaryNotice::ApplyLayout { inode, .. } => {
                match self.voter.peek(|_, r| r.control_grant(*inode)).map_err(fs_error)? {
                    Ok(grant) => NoticePayload::Layouts(vec![SignedGrant::sign(&grant, &self.key)]),
                    // The inode was deleted, so its layout needn't be sent. A later `Drop` notice
                    // tells the primaries to drop its data.
                    Err(FsError::Stale) => return Ok(None),
                    Err(e) => return Err(e),
                }
            }
            PrimaryNotice::Drop { inode, .. } => NoticePayload::Drop(vec![*inode]),
            PrimaryNotice::Fence { .. } => return Ok(None),
        }))
    }

    /// Fences the writers of ended sessions: seals the files that those sessions were writing, and
    /// commits the files' sizes. Returns the ids of the fence notices whose seal failed.
    async fn fence_ended_writers(&self, fences: &[(u64, FileToSeal)]) -> FsResult<Vec<u64>> {
        if fences.is_empty() {
            return Ok(Vec::new());
        }
        let mut missed = Vec::new();
        let mut reports = Vec::new();
        // Each round seals an inode at most once, because the replies to a seal are matched by
        // inode. A second fence of the same inode waits for the next round.
        let mut rest: Vec<&(u64, FileToSeal)> = fences.iter().collect();
        while !rest.is_empty() {
            let mut seen = HashSet::new();
            let (round, later): (Vec<_>, Vec<_>) =
                rest.into_iter().partition(|(_, s)| seen.insert(s.inode));
            rest = later;
            let items: Vec<FileToSeal> = round.iter().map(|(_, s)| *s).collect();
            let mut sealed: HashMap<InodeId, Result<seal::SealResult, String>> =
                self.seal(&items).await?;
            for (id, item) in round {
                match sealed.remove(&item.inode) {
                    Some(Ok(found)) => reports.push(SealedInode {
                        expires_s: None,
                        inode: item.inode,
                        generation: item.generation,
                        has_data: !found.dirty_ranges.is_empty(),
                        high_water: found.high_water,
                        nonce: random(),
                    }),
                    _ => missed.push(*id),
                }
            }
        }
        if !reports.is_empty() {
            self.submit(Command::Fenced(reports)).await?;
        }
        Ok(missed)
    }
}
