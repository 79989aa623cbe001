//! Keeps a mount's buffered writes through an outage (docs/change/PROTOCOL.md, R290).
//!
//! A write is *stuck* when it has waited for the time of a call, and no server has refused it. It
//! is repeated until it is stored or refused, also in a new session. Meanwhile:
//!
//! - It leaves the write buffer's limits, and has a second buffer and requests of its own. So other
//!   files are written as before.
//! - No further write is accepted for its file or for its node, because that would get stuck, too.
//! - Its range is a gap for other clients (`gaps.rs`). Their truncate refuses it.
//! - A call that waits for it fails after the time of a call.

use crate::Result;
use crate::base::budget::MemoryBudget;
use crate::base::config::ClientConfig;
use crate::base::error::ClientError;
use crate::base::scale::BufferScale;
use crate::connection::status::{FailedWrite, WriteFailureCause};
use crate::journal::call::run_cancel_safe_interruptible;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::writer::{SegmentResult, bytes_if_short_segment};
use bytes::Bytes;
use ebb_dataplane_protocol::{ChunkIndex, InlineData, NodeId};
use ebb_rpc::Mutex;
use ebb_rpc::awake::timeout_excluding_stalls;
use futures::FutureExt;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Semaphore;

/// How long each further try of a stuck write lasts. It is short, because the nodes' windows can't
/// move past the try's sequence number (R19).
const STUCK_WRITE_TRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two tries, and between two checks of a call that waits.
const STUCK_WRITE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The stuck writes of all files.
pub(crate) struct StuckWrites {
    /// The second buffer. A write that doesn't fit stays in the first one.
    budget: MemoryBudget,
    /// How many stuck writes are still in the first buffer.
    unmoved_count: AtomicUsize,
    request_permits: Semaphore,
    by_silent_node: Mutex<BTreeMap<NodeId, StuckCount>>,
    is_given_up: AtomicBool,
}

/// The stuck writes of one file, or of one node.
pub(crate) struct StuckCount {
    write_count: usize,
    first_failure: FailedWrite,
}

impl StuckWrites {
    pub(crate) fn new(config: &ClientConfig, scale: &BufferScale) -> Self {
        Self {
            budget: MemoryBudget::new(config.write_buffer_bytes).scaled_by(scale),
            unmoved_count: AtomicUsize::new(0),
            request_permits: Semaphore::new(config.writes_in_flight_max.div_ceil(2).max(1)),
            by_silent_node: Mutex::default(),
            is_given_up: AtomicBool::new(false),
        }
    }

    /// The bytes in the second buffer.
    pub(crate) fn moved_bytes(&self) -> usize {
        self.budget.used_bytes()
    }

    /// Lets all stuck writes fail, because the client ends.
    pub(crate) fn give_up(&self) {
        self.is_given_up.store(true, Relaxed);
    }
}

impl OpenInode {
    /// The failure of an earlier write that a write at `offset` would meet, too.
    pub(crate) fn obstacle_at(&self, state: &InodeState, offset: u64) -> Option<FailedWrite> {
        let silent_nodes = self.fs_state.stuck_writes.by_silent_node.lock();
        let of_node = || {
            silent_nodes.first_key_value()?;
            let map = self.fs_state.cluster.cluster_map_cache.get();
            silent_nodes.get(&map.pg_of(self.id, ChunkIndex::of_offset(offset))?.1.primary()?.node)
        };
        let of_file = |stuck: &StuckCount| FailedWrite {
            cause: WriteFailureCause::Outage,
            ..stuck.first_failure.clone()
        };
        of_node().map(|stuck| stuck.first_failure.clone()).or(state.stuck.as_ref().map(of_file))
    }

    /// Whether a write of `bytes` at `offset` would get stuck. Inline data needs no node.
    pub(crate) fn would_get_stuck(&self, state: &InodeState, offset: u64, bytes: usize) -> bool {
        self.obstacle_at(state, offset).is_some()
            && !(state.can_queue_content() && offset + bytes as u64 <= InlineData::BYTES_MAX as u64)
    }

    /// Waits while a write of `bytes` at `offset` would get stuck.
    pub(crate) async fn wait_for_end_of_obstacle(&self, offset: u64, bytes: usize) -> Result<()> {
        while self.would_get_stuck(&self.state(), offset, bytes) {
            let pause = tokio::time::sleep(STUCK_WRITE_POLL_INTERVAL).map(Ok);
            Box::pin(run_cancel_safe_interruptible(pause)).await?;
        }
        Ok(())
    }

    /// Runs `wait`, which must be safe to drop. It waits for this file's writes, or to write at
    /// `offset`. Fails if stuck writes are in its way after the time of a call.
    pub(crate) async fn wait_unless_stuck(
        &self,
        offset: Option<u64>,
        wait: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let mut wait = std::pin::pin!(wait);
        let mut timeout = self.fs_state.cluster.config.call_timeout;
        loop {
            if let Ok(result) = timeout_excluding_stalls(timeout, &mut wait).await {
                return result;
            }
            let state = self.state();
            let failure = match offset {
                Some(offset) => self.obstacle_at(&state, offset),
                None => state.stuck.as_ref().map(|stuck| stuck.first_failure.clone()),
            };
            let is_full = || self.fs_state.stuck_writes.unmoved_count.load(Relaxed) > 0;
            let why = match failure {
                Some(FailedWrite { error, .. }) => error.to_string(),
                None if offset.is_some() && is_full() => "they fill the write buffer".into(),
                None => {
                    timeout = STUCK_WRITE_POLL_INTERVAL;
                    continue;
                }
            };
            return Err(ClientError::Unfinished(format!("earlier writes are stuck: {why}")));
        }
    }

    /// Repeats the write of the segment at `start` after its `failure`, until it is stored or
    /// refused. The segment is in the first buffer before and after this call.
    pub(crate) async fn store_stuck_segment(
        &self,
        start: u64,
        data: &Bytes,
        failure: &FailedWrite,
    ) -> SegmentResult {
        let (shared, all) = (&self.fs_state, &self.fs_state.stuck_writes);
        let new = || StuckCount { write_count: 0, first_failure: failure.clone() };
        let node = match failure.cause {
            WriteFailureCause::SilentNode(node) => Some(node),
            _ => None,
        };
        {
            let mut state = self.state();
            if state.stuck.is_none() {
                tracing::warn!(inode = self.id.0, error = %failure.error, "writes are stuck, and are kept");
            }
            state.stuck.get_or_insert_with(new).write_count += 1;
            state.record_stuck_range(start..start + data.len() as u64);
        }
        node.inspect(|node| {
            all.by_silent_node.lock().entry(*node).or_insert_with(new).write_count += 1
        });
        let (bytes, short_bytes) = (data.len(), bytes_if_short_segment(data.len()));
        let is_moved = all.budget.try_reserve(bytes);
        let copy_count = 1 + usize::from(shared.cluster.journal.is_some());
        let memory =
            is_moved.then(|| shared.cluster.buffer_memory.force_reserve(bytes * copy_count));
        if is_moved {
            shared.write_budget.release(bytes);
            shared.short_segment_budget.release(short_bytes);
        } else {
            all.unmoved_count.fetch_add(1, Relaxed);
        }
        let result = loop {
            // After an error, the next round tries again.
            let _ = self.name_stuck_ranges().await;
            let permit = all.request_permits.acquire().await;
            if all.is_given_up.load(Relaxed) || shared.cluster.session.is_closed() {
                break (Err(failure.clone()), None);
            }
            match self.try_store_segment(start, data, STUCK_WRITE_TRY_TIMEOUT).await {
                (Err(again), _) if again.cause != WriteFailureCause::Refusal => drop(permit),
                result => break result,
            }
            tokio::time::sleep(STUCK_WRITE_POLL_INTERVAL).await;
        };
        if is_moved {
            shared.write_budget.force_reserve(bytes);
            shared.short_segment_budget.force_reserve(short_bytes);
            all.budget.release(bytes);
        } else {
            all.unmoved_count.fetch_sub(1, Relaxed);
        }
        drop(memory);
        let is_last = |stuck: &mut StuckCount| {
            stuck.write_count -= 1;
            stuck.write_count == 0
        };
        all.by_silent_node.lock().retain(|other, stuck| Some(*other) != node || !is_last(stuck));
        self.state().stuck.take_if(is_last);
        result
    }
}
