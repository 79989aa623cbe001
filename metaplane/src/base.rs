//! The state that all parts of one metadata shard share in this process: its voter, its counters,
//! and the notifications of its loops. [`crate::service`] describes the parts.

use crate::config::MetaConfig;
use crate::disk_space::DiskSpace;
use crate::peers::ShardLeaderClients;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{
    ClusterId, ClusterMap, ClusterMapUpdate, FileAccessGrant, InodeId, MapVersion, ProtocolVersion,
    SessionId, SignedGrant,
};
use ebb_metaplane_protocol::shards::ShardIdentity;
use ebb_metaplane_protocol::user_table::UserTable;
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult, UnixNanos};
use ebb_namespace::StateReader;
use ebb_rpc::Mutex;
use ebb_voter::Voter;
use ebb_voter::raft::clock::now;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The name of [`ShardEventCounters::upload_progress_count`] in the cluster status. That counter
/// keeps rising while uploads to S3 make progress, so readers can tell a slow flush from a stalled
/// one.
pub(crate) const UPLOAD_PROGRESS_COUNTER_NAME: &str = "upload_steps";

/// The event counters of one metadata shard in this process, for the cluster status and metrics.
#[derive(Debug, Default)]
pub(crate) struct ShardEventCounters {
    pub(crate) queries_received: AtomicU64,
    pub(crate) mutations_received: AtomicU64,
    pub(crate) watch_calls_received: AtomicU64,
    pub(crate) s3_head_requests: AtomicU64,
    pub(crate) s3_list_requests: AtomicU64,
    pub(crate) outside_changes_found_in_s3: AtomicU64,
    /// The pages that were listed to compare ranges in use, and the calls that waited for one.
    pub(crate) outside_pages: AtomicU64,
    pub(crate) outside_waits: AtomicU64,
    pub(crate) dirty_queue_entries_read: AtomicU64,
    pub(crate) deletes_checked: AtomicU64,
    pub(crate) flushed_inodes: AtomicU64,
    pub(crate) flushed_bytes: AtomicU64,
    pub(crate) upload_progress_count: AtomicU64,
    pub(crate) bytes_spilled_to_s3: AtomicU64,
    pub(crate) flush_failures: AtomicU64,
    pub(crate) flush_aborts: AtomicU64,
    pub(crate) unanswered_s3_uploads: AtomicU64,
    pub(crate) keys_deleted: AtomicU64,
    pub(crate) inodes_evicted: AtomicU64,
    pub(crate) notifications_to_nodes_delivered: AtomicU64,
    pub(crate) sessions_expired: AtomicU64,
    pub(crate) pg_migrations_completed: AtomicU64,
    pub(crate) pg_member_replacements: AtomicU64,
    pub(crate) pg_primary_failovers: AtomicU64,
    pub(crate) pg_primary_handovers: AtomicU64,
    pub(crate) pg_members_added: AtomicU64,
    pub(crate) pg_members_marked_in_sync: AtomicU64,
    pub(crate) pg_members_dropped: AtomicU64,
    /// The placement groups in all cluster maps and updates that were sent, except in a status that
    /// somebody asked for once.
    pub(crate) map_entries_sent: AtomicU64,
}

pub(crate) fn increment_counter(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl ShardEventCounters {
    /// Returns each counter's reported name and present value.
    pub(crate) fn names_and_values(&self) -> Vec<(String, u64)> {
        let get = |name: &str, c: &AtomicU64| (name.to_owned(), c.load(Ordering::Relaxed));
        vec![
            get("queries", &self.queries_received),
            get("mutations", &self.mutations_received),
            get("watch_calls", &self.watch_calls_received),
            get("s3_heads", &self.s3_head_requests),
            get("s3_lists", &self.s3_list_requests),
            get("outside_changes", &self.outside_changes_found_in_s3),
            get("outside_pages", &self.outside_pages),
            get("outside_waits", &self.outside_waits),
            get("dirty_queue_reads", &self.dirty_queue_entries_read),
            get("deletes_checked", &self.deletes_checked),
            get("flushed", &self.flushed_inodes),
            get("flushed_bytes", &self.flushed_bytes),
            get(UPLOAD_PROGRESS_COUNTER_NAME, &self.upload_progress_count),
            get("spilled_bytes", &self.bytes_spilled_to_s3),
            get("flush_failures", &self.flush_failures),
            get("flush_aborts", &self.flush_aborts),
            get("s3_doubts", &self.unanswered_s3_uploads),
            get("keys_deleted", &self.keys_deleted),
            get("inodes_evicted", &self.inodes_evicted),
            get("notices_delivered", &self.notifications_to_nodes_delivered),
            get("sessions_expired", &self.sessions_expired),
            get("pg_moves", &self.pg_migrations_completed),
            get("replacements", &self.pg_member_replacements),
            get("take_overs", &self.pg_primary_failovers),
            get("hand_overs", &self.pg_primary_handovers),
            get("members_added", &self.pg_members_added),
            get("members_in_sync", &self.pg_members_marked_in_sync),
            get("members_dropped", &self.pg_members_dropped),
            get("map_entries_sent", &self.map_entries_sent),
        ]
    }
}

/// Notifications that wake the leader's loops.
#[derive(Debug, Default)]
pub(crate) struct LeaderLoopWakeups {
    pub(crate) flush_due: Notify,
    pub(crate) notifications_to_nodes_pending: Notify,
    /// Signalled when the primaries have acknowledged more of the leader's notifications, such as
    /// of a truncate or a delete. Wakes all tasks that wait for these acknowledgements.
    pub(crate) notifications_to_nodes_acked: Notify,
    pub(crate) s3_key_ops_due: Notify,
    pub(crate) background_tree_walk_due: Notify,
    pub(crate) former_pg_member_cleanup_due: Notify,
    /// Wakes the loop that changes the members of placement groups. Signalled when a primary or an
    /// operator asks for a change, or when a step of a change has ended.
    pub(crate) pg_membership_change_requested: Notify,
    pub(crate) bucket_ownership_check_due: Notify,
    /// Signalled when an added bucket may have come, gone, or changed its phase.
    pub(crate) buckets_changed: Notify,
    /// Signalled when the user table has changed.
    pub(crate) user_table_changed: Notify,
    /// Signalled when a user may have lost an access right.
    pub(crate) user_access_revoked: Notify,
    /// Signalled when a Raft command was applied, which may have made work for the leader's
    /// background loops. `run_background_loop_waker` finds out which loops have work, and wakes
    /// them.
    pub(crate) command_applied: Notify,
    /// Signalled after a client's request that may have released or downgraded a file lock. Wakes
    /// all tasks that wait for a file lock.
    pub(crate) file_lock_released: Notify,
    /// Wakes the loop that removes unlinked files which a client may have open for reading under a
    /// lease. Such an open is recorded only in the leader's memory, not in the Raft log (R59).
    /// Signalled while there are such files, and when sessions have ended.
    pub(crate) leased_file_unlinked: Notify,
    /// Signalled when a message waits to be sent to another metadata shard.
    pub(crate) outgoing_shard_messages_pending: Notify,
}

/// Tells the leader's loops to end, because this voter no longer leads.
#[derive(Clone, Debug)]
pub(crate) struct StopSignal(pub(crate) CancellationToken);

impl StopSignal {
    /// Sleeps for `pause`. Returns `true` if the calling loop must end, because this voter no
    /// longer leads.
    pub(crate) async fn is_stopped_after_sleep(&self, pause: Duration) -> bool {
        tokio::select! {
            () = self.0.cancelled() => true,
            () = tokio::time::sleep(pause) => self.0.is_cancelled(),
        }
    }
    /// Sleeps until `wake` is signalled, or for `pause` at most. Returns `true` if the calling loop
    /// must end, because this voter no longer leads.
    pub(crate) async fn is_stopped_after_wakeup(&self, wake: &Notify, pause: Duration) -> bool {
        tokio::select! {
            () = self.0.cancelled() => true,
            () = wake.notified() => self.0.is_cancelled(),
            () = tokio::time::sleep(pause) => self.0.is_cancelled(),
        }
    }
    /// Whether the leader's loops have been told to end.
    pub(crate) fn is_set(&self) -> bool {
        self.0.is_cancelled()
    }
}

/// Returns an error that tells the client to retry after half a second.
pub(crate) fn retry_later_error(why: &str) -> FsError {
    FsError::Again { retry_after_ms: 500, why: why.to_owned() }
}

/// When each session's last watch call came to this shard. Unlike a renewal, this is never assumed.
#[derive(Debug, Default)]
pub(crate) struct SessionContacts(Mutex<HashMap<SessionId, UnixNanos>>);

impl SessionContacts {
    /// The table forgets the sessions that were silent for a minute before it would grow.
    pub(crate) fn record_contact(&self, session: SessionId) {
        let (mut all, now) = (self.0.lock(), now());
        if all.len() == all.capacity() && !all.contains_key(&session) {
            all.retain(|_, at| now.0.abs_diff(at.0) < 60_000_000_000);
        }
        all.insert(session, now);
    }

    pub(crate) fn last_heard_at(&self, session: SessionId) -> Option<UnixNanos> {
        self.0.lock().get(&session).copied()
    }
}

/// The state that all components of one metadata shard share. `MetadataShardService`, `Flusher`,
/// `BucketManager` and `DataNodeManager` dereference to this struct. The other components have it
/// in a field `context`.
pub(crate) struct ShardContext {
    pub(crate) config: MetaConfig,
    pub(crate) cluster_id: ClusterId,
    pub(crate) shard: ShardIdentity,
    pub(crate) shard_leader_clients: ShardLeaderClients,
    pub(crate) cluster_key: ClusterKey,
    pub(crate) voter: Voter,
    pub(crate) background_runtime: tokio::runtime::Handle,
    pub(crate) disk: Arc<dyn ebb_voter::raft::disk::Disk>,
    pub(crate) disk_space: DiskSpace,
    pub(crate) loop_wakeups: LeaderLoopWakeups,
    pub(crate) event_counters: ShardEventCounters,
    pub(crate) session_contacts: SessionContacts,
    /// The decoded cluster map, with its [`StateReader::map_edit_count`].
    pub(crate) decoded_map: Mutex<(u64, Arc<ClusterMap>)>,
    pub(crate) decoded_user_table: Mutex<Arc<UserTable>>,
}

impl ShardContext {
    /// Commits a command through Raft, and wakes the leader's loops that may have new work.
    pub(crate) async fn submit_command(&self, command: Command) -> FsResult<CommandReply> {
        let reply = self.voter.submit(command).await?;
        self.loop_wakeups.command_applied.notify_one();
        Ok(reply)
    }

    /// Commits a command that comes from the server itself, not from a client. If the state machine
    /// refuses the command, returns `FsError::Invalid`: that means a bug, or a race after which the
    /// caller retries.
    pub(crate) async fn submit_server_command(&self, command: Command) -> FsResult<CommandReply> {
        self.submit_command(command).await?.unless_refused()
    }

    /// Raises this shard's cluster version, if another shard has named a higher one. Call this
    /// before using anything else from that shard's message (V5).
    pub(crate) async fn adopt_cluster_version(&self, version: ProtocolVersion) -> FsResult<()> {
        if version <= self.voter.cluster_version().min(self.voter.recorded_cluster_version()) {
            return Ok(());
        }
        Ok(self.voter.raise_cluster_version(version).await?)
    }

    /// Reads this server's state machine, which may lag behind the Raft log.
    pub(crate) fn read_state<T>(
        &self,
        read: impl FnOnce(StateReader<'_>) -> FsResult<T>,
    ) -> FsResult<T> {
        self.voter.read_local_state(read)?
    }

    pub(crate) fn current_namespace_status(&self) -> FsResult<ebb_namespace::NamespaceStatus> {
        self.read_state(|r| r.namespace_status())
    }

    /// Fails unless this server is still the Raft leader in `term`. Calls that take long, such as a
    /// flush, pass the term in which they began. After the error, the caller repeats its call at
    /// the new leader.
    pub(crate) fn check_still_leader(&self, term: Option<u64>) -> FsResult<()> {
        match self.voter.serving_term_or_leader_hint() {
            Ok(_) if self.voter.leading_term() == term => Ok(()),
            other => Err(FsError::NotLeader(other.err().flatten())),
        }
    }

    /// Returns the user table from this server's state machine.
    pub(crate) fn user_table(&self) -> FsResult<Arc<UserTable>> {
        self.read_state(|r| self.load_user_table_cached(r))
    }

    /// Returns the user table of the state `r`. Decodes it only if its version has changed.
    pub(crate) fn load_user_table_cached(&self, r: StateReader<'_>) -> FsResult<Arc<UserTable>> {
        let mut decoded = self.decoded_user_table.lock();
        if decoded.version != r.user_table_version()? {
            *decoded = Arc::new(r.user_table()?);
        }
        Ok(Arc::clone(&decoded))
    }

    /// Signs a grant, in the version that all data nodes support.
    pub(crate) fn sign_grant(&self, grant: &FileAccessGrant) -> SignedGrant {
        SignedGrant::sign(grant, &self.cluster_key, self.voter.cluster_version())
    }

    /// Returns the cluster map from this server's state machine, which may lag behind the Raft log.
    pub(crate) fn cluster_map(&self) -> FsResult<Arc<ClusterMap>> {
        self.read_state(|r| self.cluster_map_in(r))
    }

    /// Returns the cluster map of the state `r`, or a newer one. Decodes only what has changed
    /// since the last call (R210).
    pub(crate) fn cluster_map_in(&self, r: StateReader<'_>) -> FsResult<Arc<ClusterMap>> {
        let edit_count = r.map_edit_count()?;
        let mut decoded = self.decoded_map.lock();
        if decoded.0 < edit_count || edit_count == 0 {
            let map = match decoded.1.updated(r.map_update(decoded.1.version)?) {
                Some(map) => map,
                None => r.cluster_map()?,
            };
            *decoded = (edit_count, Arc::new(map));
        }
        Ok(Arc::clone(&decoded.1))
    }

    /// Returns the update for a peer that has the version `known` of the cluster map. Returns
    /// `None` if that version is current, without decoding anything (R210).
    pub(crate) fn map_update_for_peer(
        &self,
        r: StateReader<'_>,
        known: MapVersion,
    ) -> FsResult<Option<ClusterMapUpdate>> {
        if r.map_version()? <= known {
            return Ok(None);
        }
        let update = r.map_update(known)?;
        self.count_map_entries_sent(update.pgs.len());
        Ok(Some(update))
    }

    pub(crate) fn count_map_entries_sent(&self, count: usize) {
        self.event_counters.map_entries_sent.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Returns a key as users know it, which is its path without the first `/`.
    pub(crate) fn key_text(&self, key: &str) -> String {
        self.voter.read_local_state(|r| r.path_of_key(key)).unwrap_or_else(|_| key.to_owned())
    }

    pub(crate) fn path_text(&self, inode: InodeId) -> String {
        let change = self.read_state(|r| r.unstored_change(&ebb_namespace::ChangeId::Store(inode)));
        if let Some(change) = change.ok().flatten().filter(|change| change.removed_at.is_some()) {
            return format!("/{} (removed)", self.key_text(&change.s3_key));
        }
        let path = self.voter.read_local_state(|r| r.path_of(inode));
        match path {
            Ok(Ok(parts)) => {
                parts.iter().map(|p| format!("/{}", String::from_utf8_lossy(p))).collect::<String>()
            }
            _ => format!("inode {inode}"),
        }
    }
}
