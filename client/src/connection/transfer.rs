//! Reads or writes one byte range within one 4 MiB chunk, at the primary of the chunk's placement
//! group. Handles all retries. `request.rs` has the steps of a single attempt.
//!
//! A read or a write is repeated until the reply is `Ok`, the reply is a final error, or the
//! timeout is over. All attempts of a write have the same session and sequence number. While a
//! write's result is unknown (the connection broke), the write is repeated under the same signed
//! access grant, so that the data node can recognise the duplicate. Only after a definite refusal
//! may the write continue under a new grant (I5, I7).
//!
//! The timeout starts over when an older transfer succeeds, or when the node says that the read
//! waits behind fetches that make progress (R264).

use crate::Result;
use crate::base::config::{DATA_NODE_REQUEST_TIMEOUT, NO_SPACE_TIMEOUT};
use crate::base::error::ClientError;
use crate::connection::cluster::ClusterClientState;
use crate::connection::grant::{CachedAccessGrant, TransferredFile};
use crate::connection::pool::{DataNodeConnection, DataNodeCoreAddress};
use crate::connection::request::{
    build_data_request_context, build_read_reply, choose_connection_index,
    send_request_with_access_grant, verify_read_reply,
};
use crate::connection::status::{
    FailedWrite, RetryAction, WriteFailureCause, retry_action_for_status,
};
use crate::connection::waits::{WaitCause, WaitRecord};
use async_recursion::async_recursion as boxed;
use bytes::{Bytes, BytesMut};
use ebb_dataplane_protocol::checksum::per_block_checksums;
use ebb_dataplane_protocol::data::{WriteReply, encode_checksums};
use ebb_dataplane_protocol::header::{
    FLAG_CACHE_MISS, FLAG_CLEAN_DATA, FLAG_JOB_TEMP_FILE_WRITE, FLAG_PREFETCH, FLAG_SEQUENTIAL_READ,
};
use ebb_dataplane_protocol::{
    CHUNK_BYTES, ChunkIndex, ClusterMap, CoreRef, Generation, Header, Opcode, PgEntry, PgEpoch,
    PgId, ReplyStatus, RequestId, Sequence,
};
use ebb_metaplane_protocol::{FsError, Query, QueryReply};
use ebb_rpc::awake::Instant;
use ebb_rpc::{Frame, RpcError};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tracing::Instrument;

/// Maximum number of attempts of a request that end in `BackingChanged`, `Forbidden`, `Internal`,
/// `Corrupt` or a damaged reply, counted together. Then the request fails with EIO.
const FAILED_ATTEMPTS_MAX: u32 = 6;
/// The first pause before a retry after a lost connection. Each further pause is twice as long, up
/// to the maximum below.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);
/// Maximum pause between retries while a cluster that was scaled to zero starts its data nodes.
/// Each retry fetches the cluster map. Frequent retries are cheap, because all waiting transfers of
/// a client share one such fetch.
const NODE_STARTUP_RETRY_DELAY_MAX: Duration = Duration::from_millis(50);
/// After this time without a reply, the client checks the cluster map. A data node that hangs keeps
/// its connections open, and another node may have taken over its placement groups.
const PRIMARY_CHANGE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a write that waits for space checks whether flushes make progress.
const FLUSH_PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause before a write tries again to connect to a core that has no room for it.
const FULL_CORE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A data node's verified reply to a read.
pub(crate) struct ReadReply {
    /// Exactly the range that was asked for.
    pub(crate) bytes: Bytes,
    /// The whole blocks around that range, and their offset in the file.
    pub(crate) blocks: Bytes,
    pub(crate) blocks_offset: u64,
    /// The grant under which the node has served the read.
    pub(crate) grant: Arc<CachedAccessGrant>,
    /// Whether the blocks are those of the object that `grant` names (R247).
    pub(crate) is_clean: bool,
}

/// Reads the file range `start..end`, which must lie in one 4 MiB chunk, from a data node. Verifies
/// the checksums. `hint_flags` tell the node whether the reader is sequential or random.
pub(crate) async fn read_chunk_range(
    file: &impl TransferredFile,
    start: u64,
    end: u64,
    hint_flags: u16,
) -> Result<ReadReply> {
    let mut t = ChunkTransfer::new(file, start..end, hint_flags);
    loop {
        let (request, inode) = (t.id(), file.inode_id().0);
        tracing::debug!(target: RequestId::LOG_TARGET, %request, inode, start, end, "reading");
        let (frame, grant) = t.send_with_retries().await?;
        match verify_read_reply(&frame, start, end) {
            Ok(bytes) => {
                let chunk_offset = ChunkIndex::of_offset(start).start_offset();
                return Ok(ReadReply {
                    bytes,
                    blocks: frame.payload,
                    blocks_offset: chunk_offset + u64::from(frame.header.offset_in_chunk),
                    grant,
                    is_clean: frame.header.has_flag(FLAG_CLEAN_DATA),
                });
            }
            Err(why) => {
                tracing::warn!(inode = file.inode_id().0, start, end, why, "damaged read reply");
                t.back_off_with_retry_limit(why.to_owned()).await?;
            }
        }
    }
}

/// Makes the node fetch the missing parts of `start..end`, which lies in one chunk, into its cache.
pub(crate) async fn prefetch_chunk_range(
    file: &impl TransferredFile,
    start: u64,
    end: u64,
) -> Result<()> {
    ChunkTransfer::new(file, start..end, FLAG_PREFETCH).send_with_retries().await.map(drop)
}

/// Tells the node that a sequential reader will soon reach `offset`. Doesn't wait for the fetch.
pub(crate) async fn send_readahead_hint(file: &impl TransferredFile, offset: u64) -> Result<()> {
    let flags = FLAG_PREFETCH | FLAG_SEQUENTIAL_READ;
    ChunkTransfer::new(file, offset..offset + 1, flags).send_with_retries().await.map(drop)
}

/// Writes `data` at the file offset `start`; the range must lie in one chunk. Returns the file's
/// write generation under which the data node has stored the data. Gives up after `timeout` without
/// progress.
pub(crate) async fn write_chunk_range(
    file: &impl TransferredFile,
    start: u64,
    data: Bytes,
    request_sequence: Sequence,
    timeout: Duration,
) -> std::result::Result<Generation, FailedWrite> {
    let end = start + data.len() as u64;
    let encoded_block_crcs =
        encode_checksums(&per_block_checksums(start % u64::from(CHUNK_BYTES), &data));
    let flags = if file.is_in_job_dir() { FLAG_JOB_TEMP_FILE_WRITE } else { 0 };
    let mut t = ChunkTransfer::new(file, start..end, flags);
    t.write_payload = Some(WritePayload { data, encoded_block_crcs, request_sequence });
    (t.timeout, t.deadline) = (timeout, t.began_at + timeout);
    let written = write_until_acknowledged(&mut t).await;
    written.map_err(|error| FailedWrite::new(error, t.cause))
}

async fn write_until_acknowledged(
    t: &mut ChunkTransfer<'_, impl TransferredFile>,
) -> Result<Generation> {
    let (file, start, end) = (t.file, t.start_offset, t.end_offset);
    loop {
        let span = tracing::debug_span!(target: RequestId::LOG_TARGET, "write", request = %t.id());
        let inode = file.inode_id().0;
        tracing::debug!(target: RequestId::LOG_TARGET, parent: &span, inode, start, end, "sent");
        let (frame, grant) = t.send_with_retries().instrument(span).await?;
        // Return the write generation from the node's reply, not from the access grant. The
        // generation says which flush to S3 includes the write. A retried write keeps the
        // generation of its first attempt, while the current grant may name a later one.
        //
        // The write's end offset must be reported to the metadata plane under the reply's
        // generation. Otherwise the report could undo a truncate that came between the attempts
        // (R19).
        if let Some(reply) = WriteReply::decode(&frame.body) {
            return Ok(reply.write_generation);
        }
        t.grant_of_unanswered_write = Some(grant);
        t.record_unanswered_attempt();
        t.back_off_with_retry_limit("the reply to a write has no generation".to_owned()).await?;
    }
}

/// The data of a write request, with its checksums and its sequence number.
struct WritePayload {
    data: Bytes,
    encoded_block_crcs: Vec<u8>,
    request_sequence: Sequence,
}

/// One read or write, with the state of its retries.
struct ChunkTransfer<'a, F> {
    file: &'a F,
    cluster: &'a ClusterClientState,
    start_offset: u64,
    end_offset: u64,
    write_payload: Option<WritePayload>,
    /// Flags of the request's header.
    header_flags: u16,
    /// When the transfer began, or when a node last said that it makes progress.
    began_at: Instant,
    timeout: Duration,
    deadline: Instant,
    /// Why the transfer is about to fail, if it does.
    cause: WriteFailureCause,
    /// The state of the wait for free space on the data nodes. `None` until the first `NoSpace`
    /// reply.
    enospc_retry_state: Option<EnospcRetryState>,
    /// The signed access grant that a data node has last refused. The next attempt must get another
    /// grant from the leader.
    last_refused_grant: Option<Arc<CachedAccessGrant>>,
    /// The signed access grant of a write attempt that got no reply. The write must be repeated
    /// under the same grant, so that the data node can recognise a duplicate.
    grant_of_unanswered_write: Option<Arc<CachedAccessGrant>>,
    /// The placement group's epoch at the last attempt.
    last_attempt_pg_epoch: PgEpoch,
    /// The placement group's epoch at the first attempt that got no reply. A primary recognises
    /// retries by remembering which writes it has applied. If the placement group has lost that
    /// memory since this epoch, a retry could apply the write twice, so the write fails (R27).
    pg_epoch_at_first_lost_reply: Option<PgEpoch>,
    failed_attempt_count: u32,
    grant_refusal_count: u32,
    next_retry_delay: Duration,
    /// Whether a data node could not be reached, or has told this request to wait.
    has_waited_for_node: bool,
    /// Why the last attempt at a data node has failed.
    last_failure: Option<String>,
    wait_record: WaitRecord<'a>,
}

/// The state of a write that waits for free space on the data nodes.
struct EnospcRetryState {
    /// The time at which the waiting write gives up with ENOSPC. Postponed whenever flushes to S3
    /// make progress.
    deadline: Instant,
    flush_progress_polled_at: Instant,
    /// Two cluster-wide values from the last poll: the dirty bytes, and a counter that rises while
    /// uploads send bytes to S3. A change in either value shows that flushes make progress.
    last_flush_progress_sample: Option<(u64, u64)>,
}

impl<'a, F: TransferredFile> ChunkTransfer<'a, F> {
    fn new(file: &'a F, range: Range<u64>, header_flags: u16) -> Self {
        let (cluster, began_at) = (file.cluster(), Instant::now());
        Self {
            file,
            cluster,
            start_offset: range.start,
            end_offset: range.end,
            write_payload: None,
            header_flags,
            began_at,
            timeout: cluster.config.call_timeout,
            deadline: began_at + cluster.config.call_timeout,
            cause: WriteFailureCause::Outage,
            enospc_retry_state: None,
            last_refused_grant: None,
            grant_of_unanswered_write: None,
            last_attempt_pg_epoch: PgEpoch(0),
            pg_epoch_at_first_lost_reply: None,
            failed_attempt_count: 0,
            grant_refusal_count: 0,
            next_retry_delay: RETRY_DELAY_MIN,
            has_waited_for_node: false,
            last_failure: None,
            wait_record: WaitRecord::new(cluster, file.inode_id()),
        }
    }

    /// Records that the last attempt of a write got no reply, and so may have been applied. The
    /// record is never cleared: even if a later attempt is refused, the earlier attempt may have
    /// been applied.
    fn record_unanswered_attempt(&mut self) {
        self.pg_epoch_at_first_lost_reply.get_or_insert(self.last_attempt_pg_epoch);
    }

    /// Returns the id of this request, for logs and error messages. The id includes the client's
    /// session. For a write that got no reply, that is the session in which it was sent, even if
    /// the client has a new session by now.
    fn id(&self) -> RequestId {
        let sent_by =
            self.grant_of_unanswered_write.as_ref().map(|grant| grant.decoded_grant.session);
        let session = sent_by.unwrap_or_else(|| self.cluster.session.id_and_epoch().0);
        match &self.write_payload {
            Some(out) => RequestId(session, out.request_sequence),
            None => RequestId::without_sequence(session),
        }
    }

    fn lost_write_error(&self) -> ClientError {
        ClientError::WriteLost { inode: self.file.inode_id().0, request: self.id() }
    }

    fn transfer_error(&self, why: String) -> ClientError {
        ClientError::Data {
            what: if self.write_payload.is_some() { "write" } else { "read" },
            inode: self.file.inode_id().0,
            start: self.start_offset,
            end: self.end_offset,
            why: format!("{why} (request {})", self.id()),
        }
    }

    async fn sleep_before_retry(&mut self, pause: Duration, why: String) -> Result<()> {
        let postponed = self.cluster.transfer_progress.deadline(self.began_at, self.timeout);
        self.deadline = self.deadline.max(postponed);
        if Instant::now() + pause >= self.deadline {
            return Err(self.transfer_error(why));
        }
        self.last_failure = Some(why);
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Pauses before a retry, twice as long as the previous time, up to [`RETRY_DELAY_MAX`]. Used
    /// after a lost connection, or while a data node is missing. Fails with `why` if the pause
    /// would reach the deadline.
    async fn wait_with_backoff(&mut self, why: String) -> Result<()> {
        self.has_waited_for_node = true;
        let pause = self.next_retry_delay;
        self.next_retry_delay = (pause * 2).min(RETRY_DELAY_MAX);
        self.sleep_before_retry(pause, why).await
    }

    /// Handles a core that has no room for a connection; `why` says what to do (R181). A read fails
    /// at once. A write waits until its deadline, because its bytes would be lost.
    async fn wait_for_free_connection(&self, why: String) -> Result<()> {
        if self.write_payload.is_none() || Instant::now() + FULL_CORE_RETRY_DELAY >= self.deadline {
            return Err(FsError::TooManyClients(why).into());
        }
        tokio::time::sleep(FULL_CORE_RETRY_DELAY).await;
        Ok(())
    }

    /// Counts a failed attempt and waits, or fails after [`FAILED_ATTEMPTS_MAX`] attempts.
    async fn back_off_with_retry_limit(&mut self, why: String) -> Result<()> {
        self.failed_attempt_count += 1;
        if self.failed_attempt_count >= FAILED_ATTEMPTS_MAX {
            self.cause = WriteFailureCause::Refusal;
            return Err(self.transfer_error(why));
        }
        self.sleep_before_retry(RETRY_DELAY_MIN * (1 << self.failed_attempt_count), why).await
    }

    async fn fetch_newer_cluster_map(
        &self,
        map: &ClusterMap,
        starts_nodes: bool,
    ) -> Result<Arc<ClusterMap>> {
        let deadline = self.deadline.max(Instant::now() + RETRY_DELAY_MAX);
        let has_little_time = deadline.time_remaining() < self.timeout / 4;
        let ClusterClientState { cluster_map_cache, meta_client, .. } = self.cluster;
        let fetched = cluster_map_cache.refresh(meta_client, map.version, starts_nodes, deadline);
        match (fetched.await, &self.last_failure) {
            // The attempts at the node have used the time up, so the leader is not to blame.
            (Err(e), Some(why)) if e.is_outage() && has_little_time => {
                Err(self.transfer_error(why.clone()))
            }
            (fetched, _) => fetched,
        }
    }

    /// Sends the request, and retries until the reply is `Ok` or a final error.
    ///
    /// Every read and write allocates this function's future on the heap, so its size matters. The
    /// futures of rarely needed steps are therefore boxed separately.
    #[boxed]
    async fn send_with_retries(&mut self) -> Result<(Frame, Arc<CachedAccessGrant>)> {
        loop {
            let grant = match &self.grant_of_unanswered_write {
                Some(grant) if grant.session_epoch == self.cluster.session.id_and_epoch().1 => {
                    Arc::clone(grant)
                }
                Some(_) => return Err(self.lost_write_error()),
                None => {
                    let write_end = self.write_payload.as_ref().map(|_| self.end_offset);
                    self.file
                        .grant(write_end, self.last_refused_grant.as_ref(), self.deadline)
                        .await?
                }
            };
            let mut map = self.cluster.cluster_map_cache.get();
            if map.version < grant.decoded_grant.min_map_version {
                map = self.fetch_newer_cluster_map(&map, false).await?;
                if map.version < grant.decoded_grant.min_map_version {
                    self.wait_with_backoff("the cluster map is older than the grant".into())
                        .await?;
                    continue;
                }
            }
            let chunk = ChunkIndex::of_offset(self.start_offset);
            let Some((pg, entry)) = map.pg_of(self.file.inode_id(), chunk) else {
                self.wait_with_backoff("the cluster is not formatted yet".into()).await?;
                self.fetch_newer_cluster_map(&map, false).await?;
                continue;
            };
            if self.pg_epoch_at_first_lost_reply.is_some_and(|sent| entry.windows_since > sent) {
                return Err(self.lost_write_error());
            }
            if (entry.primary().is_none() || self.has_waited_for_node)
                && let Some(reply) = self.read_inline_data_from_leader(&grant).await?
            {
                return Ok((reply, grant));
            }
            let Some(primary) = entry.primary() else {
                // The reader may find all that it needs in its local cache (R248).
                if self.header_flags & FLAG_PREFETCH != 0 && self.cluster.local_cache.is_some() {
                    return Err(self.transfer_error("a prefetch starts no data node".into()));
                }
                // The placement group has no primary, because the cluster is scaled to zero. This
                // request for the cluster map makes the cluster start data nodes.
                self.fetch_newer_cluster_map(&map, true).await?;
                self.next_retry_delay = self.next_retry_delay.min(NODE_STARTUP_RETRY_DELAY_MAX);
                self.wait_with_backoff(
                    "no data node has this part of the file: the cluster may be starting nodes"
                        .into(),
                )
                .await?;
                continue;
            };
            let Some((host, port)) = map.address(primary) else {
                self.fetch_newer_cluster_map(&map, false).await?;
                self.wait_with_backoff(format!("node {} is not in the map", primary.node)).await?;
                continue;
            };
            let address = DataNodeCoreAddress { host, port };
            let read_bytes =
                self.write_payload.is_none().then_some(self.end_offset - self.start_offset);
            let core_count = || map.nodes.iter().map(|node| node.ports.len()).sum::<usize>();
            let connection_index = choose_connection_index(chunk, read_bytes, core_count);
            let (session, epoch) = self.cluster.session.id_and_epoch();
            if epoch != grant.session_epoch {
                continue;
            }
            let identity =
                || self.cluster.identity_for_data_node(map.cluster, session, connection_index);
            self.cause = WriteFailureCause::SilentNode(primary.node);
            let link = match self
                .cluster
                .data_node_connections
                .get_or_connect(&map, primary, address, connection_index, epoch, identity)
                .await
            {
                Ok(link) => link,
                Err(e @ RpcError::WrongKey { .. }) => return Err(e.into()),
                Err(RpcError::Full(why)) => {
                    if let Some(reply) = self.read_inline_data_from_leader(&grant).await? {
                        return Ok((reply, grant));
                    }
                    self.wait_for_free_connection(why).await?;
                    self.fetch_newer_cluster_map(&map, false).await?;
                    continue;
                }
                Err(e) => {
                    let leader = self.cluster.meta_client.client_for_shard(0);
                    leader.report_failed_connect(&format!("{host}:{port}"), &e);
                    self.wait_with_backoff(e.to_string()).await?;
                    self.fetch_newer_cluster_map(&map, false).await?;
                    continue;
                }
            };
            self.last_attempt_pg_epoch = entry.epoch;
            let sent = std::time::Instant::now();
            let may_need_bucket =
                self.write_payload.is_none() && grant.decoded_grant.layout.backing_object.is_some();
            let answer = tokio::select! {
                biased;
                answer = self.send_once(&link, &grant, &map, pg, entry) => answer,
                e = self.wait_for_timeout_or_new_primary(&link, &map, pg, primary, may_need_bucket)
                    => Err(e),
            };
            self.record_attempt_stats(sent, answer.as_ref().ok().map(|frame| &frame.header));
            match answer {
                Ok(frame) => {
                    let Header { status, retry_after_ms, .. } = frame.header;
                    self.grant_of_unanswered_write = None;
                    self.cause = WriteFailureCause::of_reply(status, primary.node);
                    self.record_progress(&frame.header);
                    self.wait_record.set_from_reply(&frame.header, primary);
                    match retry_action_for_status(status, retry_after_ms) {
                        None => return Ok((frame, grant)),
                        Some(a) => self.handle_error_reply(a, &frame, &link, grant, &map).await?,
                    }
                }
                Err(e) => {
                    if self.write_payload.is_some() && e.may_have_taken_effect() {
                        self.grant_of_unanswered_write = Some(grant);
                        self.record_unanswered_attempt();
                    }
                    let why = self.explain_lost_reply(link.close_after(e), may_need_bucket);
                    self.wait_with_backoff(why).await?;
                    self.fetch_newer_cluster_map(&map, false).await?;
                }
            }
        }
    }

    /// Records a reply, if it shows that this transfer has succeeded or makes progress.
    fn record_progress(&mut self, reply: &Header) {
        let is_queued = reply.status == ReplyStatus::Busy && reply.has_flag(FLAG_CACHE_MISS);
        if reply.status == ReplyStatus::Ok || is_queued {
            self.cluster.transfer_progress.record_success(self.began_at);
        }
        if is_queued {
            self.began_at = Instant::now();
        }
    }

    /// A node replies to a read only when it has the bytes, so its silence may be the bucket's.
    fn explain_lost_reply(&self, error: RpcError, may_need_bucket: bool) -> String {
        match error {
            RpcError::Timeout { .. } if may_need_bucket => {
                format!("the bucket or the data node is silent (see `ebb status`): {error}")
            }
            _ => error.to_string(),
        }
    }

    /// Answers a read without a data node, if the file has only inline data (R142). Another client
    /// may have written since `grant` was issued, so the bytes come from a new grant. That costs a
    /// log entry, which is why a node is tried first.
    #[boxed]
    async fn read_inline_data_from_leader(
        &self,
        grant: &CachedAccessGrant,
    ) -> Result<Option<Frame>> {
        let covers_range = |data: &&[u8]| self.end_offset <= data.len() as u64;
        let known = grant.decoded_grant.unmodified_inline_data().filter(covers_range);
        if self.write_payload.is_some() || known.is_none() {
            return Ok(None);
        }
        let new = self.file.current_read_grant(self.deadline).await?;
        Ok(new.decoded_grant.unmodified_inline_data().filter(covers_range).map(build_read_reply))
    }

    /// Adds a finished attempt to the client's stats of reads or writes.
    fn record_attempt_stats(&self, sent: std::time::Instant, reply: Option<&Header>) {
        let (counters, done) =
            (&self.cluster.request_counters, reply.filter(|r| r.status == ReplyStatus::Ok));
        if self.write_payload.is_some() {
            return counters
                .data_node_writes
                .record_request(sent, done.map_or(0, |_| self.end_offset - self.start_offset));
        }
        let bytes = done.map_or(0, |reply| reply.payload_bytes.into());
        counters.data_node_reads.record_request(sent, bytes);
        if done.is_some_and(|reply| reply.has_flag(FLAG_CACHE_MISS)) {
            counters.s3_reads.record_request(sent, bytes);
        }
    }

    /// Resolves when the caller should stop waiting for a data node's reply: the attempt has timed
    /// out, or the placement group has got another primary. Returns the error for that attempt.
    ///
    /// The function sleeps before it first polls the cluster map, so a quickly answered attempt
    /// costs only one timer.
    async fn wait_for_timeout_or_new_primary(
        &self,
        link: &DataNodeConnection,
        map: &ClusterMap,
        pg: PgId,
        from: CoreRef,
        may_need_bucket: bool,
    ) -> RpcError {
        tokio::time::sleep(PRIMARY_CHANGE_POLL_INTERVAL).await;
        if may_need_bucket {
            self.wait_record.set(WaitCause::S3, Some(from));
        }
        let new_primary = self.wait_for_new_primary(map, pg, from);
        let limit = DATA_NODE_REQUEST_TIMEOUT - PRIMARY_CHANGE_POLL_INTERVAL;
        match self.cluster.transfer_progress.timeout(self.began_at, limit, new_primary).await {
            Ok(()) => link.connection_closed_error(),
            Err(_) => link.rpc_connection.timeout_error(DATA_NODE_REQUEST_TIMEOUT),
        }
    }

    /// Polls the cluster map until `from`, one thread of a data node, is no longer the primary of
    /// the placement group `pg`.
    #[boxed]
    async fn wait_for_new_primary(&self, map: &ClusterMap, pg: PgId, from: CoreRef) {
        let mut known = map.version;
        loop {
            if let Ok(map) = self.cluster.fetch_map_newer_than(known).await {
                if map.pg(pg).and_then(PgEntry::primary) != Some(from) {
                    return;
                }
                known = map.version;
            }
            tokio::time::sleep(PRIMARY_CHANGE_POLL_INTERVAL).await;
        }
    }

    /// Sends the read or write request once, and returns the reply.
    async fn send_once(
        &self,
        link: &DataNodeConnection,
        grant: &CachedAccessGrant,
        map: &ClusterMap,
        pg: PgId,
        entry: &PgEntry,
    ) -> std::result::Result<Frame, RpcError> {
        let chunk = ChunkIndex::of_offset(self.start_offset);
        let opcode = if self.write_payload.is_some() { Opcode::Write } else { Opcode::Read };
        let header = Header {
            pg,
            inode: self.file.inode_id(),
            chunk,
            offset_in_chunk: (self.start_offset - chunk.start_offset()) as u32,
            length_in_chunk: (self.end_offset - self.start_offset) as u32,
            flags: self.header_flags,
            ..Header::request(opcode, 0)
        };
        debug_assert!(
            map.version >= grant.decoded_grant.min_map_version,
            "R22: a request under a map that is older than its grant"
        );
        let mut context = build_data_request_context(grant, map, entry);
        let (body, payload) = match &self.write_payload {
            None => (Bytes::copy_from_slice(&context.encode()), Bytes::new()),
            Some(out) => {
                context.request_sequence = out.request_sequence;
                context.lowest_unanswered_sequence =
                    self.cluster.data_request_sequences.lowest_unanswered_sequence();
                let mut body = BytesMut::with_capacity(64 + out.encoded_block_crcs.len());
                body.extend_from_slice(&context.encode());
                body.extend_from_slice(&out.encoded_block_crcs);
                (body.freeze(), out.data.clone())
            }
        };
        send_request_with_access_grant(link, grant, Frame::new(header, body, payload)).await
    }

    /// Prepares the next attempt after a data node has answered with an error. Carries out
    /// `action`, for example by waiting or by fetching the cluster map. Returns an error if the
    /// request must not be retried.
    #[boxed]
    async fn handle_error_reply(
        &mut self,
        action: RetryAction,
        frame: &Frame,
        link: &DataNodeConnection,
        grant: Arc<CachedAccessGrant>,
        map: &ClusterMap,
    ) -> Result<()> {
        let status = frame.header.status;
        let message = String::from_utf8_lossy(&frame.body[..frame.body.len().min(200)]);
        let why = format!("{status:?} {message}").trim_end().to_owned();
        tracing::debug!(target: RequestId::LOG_TARGET, request = %self.id(), start = self.start_offset, ?status, ?action, "refused");
        match action {
            RetryAction::Present => {
                link.record_access_grant_sent_to_node(self.file.inode_id(), None);
                // The data node has asked for the file's signed access grant. A second refusal
                // means that the node keeps a different grant for this file, and won't replace it
                // with ours. The node accepts only a newer grant, so get one from the leader.
                if self.grant_refusal_count > 0 {
                    self.last_refused_grant = Some(grant);
                }
                self.back_off_after_grant_refusal(why).await?;
            }
            RetryAction::Regrant => {
                self.last_refused_grant = Some(grant);
                self.back_off_after_grant_refusal(why).await?;
            }
            RetryAction::MapAndRegrant => {
                self.fetch_newer_cluster_map(map, false).await?;
                self.last_refused_grant = Some(grant);
                self.back_off_after_grant_refusal(why).await?;
            }
            RetryAction::Wait(pause) => {
                self.has_waited_for_node = true;
                self.sleep_before_retry(pause, why).await?;
            }
            RetryAction::WaitThenMap(pause) => {
                self.has_waited_for_node = true;
                self.sleep_before_retry(pause, why).await?;
                self.fetch_newer_cluster_map(map, false).await?;
            }
            RetryAction::WaitForSpace(pause) => self.wait_for_space(pause).await?,
            RetryAction::BackingChanged => {
                // After a flush or a rename, a new grant is enough, so each object gets its own
                // attempts. From the second one on, the leader compares the file with S3 (R35).
                let object = &grant.decoded_grant.layout.backing_object;
                let refused = self.last_refused_grant.as_ref();
                if refused.is_some_and(|old| old.decoded_grant.layout.backing_object != *object) {
                    self.failed_attempt_count = 0;
                }
                if self.failed_attempt_count > 0
                    && let Err(error) =
                        self.cluster.query(Query::CompareWithS3(self.file.inode_id())).await
                    && error.is_outage()
                {
                    return Err(error);
                }
                self.last_refused_grant = Some(grant);
                self.back_off_with_retry_limit(why).await?;
            }
            RetryAction::SendAgain => self.back_off_with_retry_limit(why).await?,
            RetryAction::RetryLimited => {
                self.last_refused_grant = Some(grant);
                self.back_off_with_retry_limit(why).await?;
            }
            RetryAction::Reconnect => {
                link.close();
                self.wait_with_backoff(why).await?;
            }
            RetryAction::Fail => return Err(self.transfer_error(why)),
            RetryAction::Refused(why) => {
                return Err(
                    ClientError::from(FsError::S3Refused(why.into())).with_request_id(self.id())
                );
            }
        }
        Ok(())
    }

    /// Counts that a data node has refused the signed access grant, and pauses before the next
    /// attempt. The first two refusals are normal, and get no pause. Further refusals mean that
    /// flushes, or other clients' truncates, keep making each new grant obsolete. Each pause is
    /// then longer than the last, up to [`RETRY_DELAY_MAX`].
    async fn back_off_after_grant_refusal(&mut self, why: String) -> Result<()> {
        self.grant_refusal_count += 1;
        match self.grant_refusal_count {
            0..=2 => Ok(()),
            n => {
                self.sleep_before_retry((RETRY_DELAY_MIN * n.min(50)).min(RETRY_DELAY_MAX), why)
                    .await
            }
        }
    }

    async fn wait_for_space(&mut self, pause: Duration) -> Result<()> {
        let now = Instant::now();
        let space_wait = self.enospc_retry_state.get_or_insert(EnospcRetryState {
            deadline: now + NO_SPACE_TIMEOUT,
            flush_progress_polled_at: now,
            last_flush_progress_sample: None,
        });
        // If another write to this file has just failed for lack of space, this write fails at
        // once: it was queued behind that write, and so has waited long enough.
        let lacked = self.file.last_no_space_at();
        if now >= space_wait.deadline
            || lacked.is_some_and(|at| at.elapsed() < FLUSH_PROGRESS_POLL_INTERVAL)
        {
            return Err(ClientError::NoSpace(self.id()));
        }
        tokio::time::sleep(pause).await;
        if space_wait.last_flush_progress_sample.is_none()
            || space_wait.flush_progress_polled_at.elapsed() >= FLUSH_PROGRESS_POLL_INTERVAL
        {
            space_wait.flush_progress_polled_at = Instant::now();
            if let Ok(QueryReply::StatFs(s)) = self.cluster.query(Query::StatFs).await {
                // Postpone the deadline for ENOSPC while flushes to S3 make progress. Progress
                // shows as a change in the cluster's dirty bytes or in its upload progress counter.
                // New writes don't explain such a change, because full data nodes refuse them.
                let flush_progress = (s.dirty_bytes, s.upload_progress_count);
                if space_wait
                    .last_flush_progress_sample
                    .replace(flush_progress)
                    .is_some_and(|before| before != flush_progress)
                {
                    space_wait.deadline = Instant::now() + NO_SPACE_TIMEOUT;
                }
            }
        }
        self.deadline = self.deadline.max(space_wait.deadline + RETRY_DELAY_MAX);
        Ok(())
    }
}
