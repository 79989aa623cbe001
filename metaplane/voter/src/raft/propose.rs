//! Proposes commands to Raft, and confirms the leadership for linearizable reads. Both are batched.
//!
//! Commands that wait together become one log entry, which costs one log write and one sync. A few
//! entries may be in flight at once, so the next batch is written while the previous one is
//! applied. Reads that arrive together share one confirmation of the leadership.
//!
//! The queue of commands is first in, first out. Large commands, such as those that carry small
//! files' content, may enter the queue only up to a limit in bytes. So a small command never waits
//! behind much bulk data (PROTOCOL R144).

use super::write_gate::{LogWritePermit, SlowDiskThrottle};
use super::{AppliedEntry, OutcomeCallback, Proposal, Raft, TypeConfig};
use crate::leases::PendingInvalidationIds;
use ebb_dataplane_protocol::version::AtomicVersion;
use ebb_dataplane_protocol::{ProtocolVersion, codec};
use ebb_metaplane_protocol::batch::DelegatedChange;
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::{Command, CommandReply, FsError, LogEntry, Op, UnixNanos};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::raft::ClientWriteResult;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::type_config::alias::WatchReceiverOf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// Maximum number of commands that are batched into one Raft log entry.
const BATCH_COMMANDS_MAX: usize = 256;
/// Maximum size in bytes of a Raft log entry that batches several commands.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum number of commands that are queued to be proposed to Raft. While the queue is full,
/// further callers wait, so memory stays bounded (invariant I9).
const QUEUED_COMMANDS_MAX: usize = 8192;
/// Maximum number of Raft log entries that are proposed and not yet applied.
const ENTRIES_IN_FLIGHT_MAX: usize = 4;
/// Maximum size in bytes of a small command. A client's command with more bytes is *large*, and
/// subject to the byte limits below.
const SMALL_COMMAND_BYTES_MAX: usize = 4 << 10;
/// Maximum total bytes of large commands that are in the proposal queue or in flight in Raft. A
/// further large command waits outside of the queue, so that small commands can pass it. Commands
/// that import S3 listings have a separate budget of the same size.
const LARGE_COMMAND_BYTES_IN_FLIGHT_MAX: usize = 2 << 20;
/// Maximum total bytes of pending commands above [`SMALL_COMMAND_BYTES_MAX`], including those that
/// aren't admitted to the proposal queue yet. Further large commands are refused, which bounds
/// memory (invariant I9). Commands that import S3 listings are exempt. Even a slow link commits
/// this much before the clients time out and send their commands again.
const LARGE_COMMAND_BACKLOG_BYTES_MAX: usize = 32 << 20;

/// Why a command failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProposeError {
    /// This voter isn't the leader. The value is the leader's address, if it is known.
    #[error("this metadata node does not lead")]
    NotLeader(Option<String>),
    /// The node is stopping, or its storage failed.
    #[error("this metadata node has stopped: {0}")]
    Stopped(String),
    /// Too many large commands are waiting, so this command was refused and is not in the log.
    #[error("the metadata log is busy with large changes")]
    Busy,
    /// The cluster version doesn't have this command yet, so it is not in the log.
    #[error(transparent)]
    VersionTooLow(#[from] codec::VersionTooLow),
}

/// The error that a client gets.
impl From<ProposeError> for FsError {
    fn from(e: ProposeError) -> Self {
        match e {
            ProposeError::NotLeader(hint) => Self::NotLeader(hint),
            ProposeError::Stopped(why) => Self::Again { retry_after_ms: 100, why },
            ProposeError::Busy => Self::Again { retry_after_ms: 200, why: e.to_string() },
            ProposeError::VersionTooLow(e) => Self::NotSupported(e.to_string()),
        }
    }
}

/// A function that returns the timestamp for a new Raft log entry.
pub type Clock = Arc<dyn Fn() -> UnixNanos + Send + Sync>;

/// The outcome of proposing a command to Raft.
///
/// - `Ok` has the command's reply, and the invalidations of clients' caches that must complete
///   before the reply is sent.
/// - `Err` returns the command for a retry. Raft didn't append it, because no majority has replied
///   to this leader lately.
pub type CommandReplyOrRetry = Result<(CommandReply, PendingInvalidationIds), Box<Command>>;

/// The channel for a command's reply.
struct ReplyChannel {
    outcome_sender: oneshot::Sender<Result<CommandReplyOrRetry, ProposeError>>,
    /// The memory used by pending large commands is limited. This permit keeps the command counted
    /// against that limit until Raft has an outcome, even if the caller is gone.
    _large_command_permit: Option<LargeCommandPermit>,
}

/// The two guards that a large command holds until it has an outcome. The first counts its bytes
/// against [`LARGE_COMMAND_BACKLOG_BYTES_MAX`], above which commands are refused. The second counts
/// them against [`LARGE_COMMAND_BYTES_IN_FLIGHT_MAX`], above which commands wait.
///
/// A command that imports an S3 listing has only the second guard, so it may wait but is never
/// refused.
type LargeCommandPermit = (Option<LargeCommandBacklogGuard>, OwnedSemaphorePermit);

/// Counts one large command's bytes in `total_backlog_bytes`, the total size of all pending large
/// commands. Dropping the guard subtracts them again.
struct LargeCommandBacklogGuard {
    total_backlog_bytes: Arc<AtomicUsize>,
    command_bytes: usize,
}

impl Drop for LargeCommandBacklogGuard {
    fn drop(&mut self) {
        self.total_backlog_bytes.fetch_sub(self.command_bytes, Ordering::Relaxed);
    }
}

impl ReplyChannel {
    /// Sends the outcome to the caller. It is fine if the caller is gone: a client repeats its
    /// request with the same sequence number.
    fn send(self, outcome: Result<CommandReplyOrRetry, ProposeError>) {
        drop(self.outcome_sender.send(outcome));
    }
}

/// Whether a command's variable payload, such as file data or an S3 listing, has more than
/// `SMALL_COMMAND_BYTES_MAX` bytes. The total size of such commands is limited, so
/// `Proposer::submit` may delay or refuse them.
pub fn is_large_command(command: &Command) -> bool {
    variable_payload_bytes(command) > SMALL_COMMAND_BYTES_MAX
}

/// Returns the size in bytes of a command whose size depends on clients: file data, change batches,
/// extended attributes, S3 listings, and subtrees that move between metadata shards. Other commands
/// count as 0.
fn variable_payload_bytes(command: &Command) -> usize {
    match command {
        Command::Client { op: Op::Batch(batch), .. } => {
            batch.changes.iter().map(DelegatedChange::encoded_bytes_max).sum()
        }
        Command::Client { op: Op::SetXattr { .. }, .. } | Command::Ingest { .. } => {
            codec::encoded_bytes(command)
        }
        Command::Client { op, .. } => op.inline_data().map_or(0, |data| data.0.len()),
        Command::Shard(ShardCommand::Commit { payload, .. }) => payload.len(),
        _ => 0,
    }
}

/// Turns batches of commands into timestamped Raft log entries and submits them. Limits how many
/// entries are in flight at once.
#[derive(Clone)]
struct RaftEntrySubmitter {
    raft: Raft,
    clock: Clock,
    /// The cluster version of the applied state.
    cluster_version: Arc<AtomicVersion>,
    in_flight_permits: Arc<Semaphore>,
    slow_disk_throttle: SlowDiskThrottle,
}

/// Proposes commands. Cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    entry_submitter: RaftEntrySubmitter,
    queue: mpsc::Sender<(Command, ReplyChannel)>,
    /// The total bytes of the commands above [`SMALL_COMMAND_BYTES_MAX`] that were submitted and
    /// have no outcome yet. Commands that import S3 listings don't count.
    large_command_backlog_bytes: Arc<AtomicUsize>,
    /// A semaphore with [`LARGE_COMMAND_BYTES_IN_FLIGHT_MAX`] permits. A large command takes one
    /// permit per byte before it may enter `queue`, and keeps them until it has an outcome.
    large_command_byte_permits: Arc<Semaphore>,
    /// A second semaphore, also with one permit per byte, for large commands that import S3
    /// listings. With a budget of their own, listings don't wait behind the large commands of
    /// clients.
    s3_import_command_byte_permits: Arc<Semaphore>,
}

impl Proposer {
    /// Starts the task that batches queued commands into Raft log entries.
    ///
    /// While the disk is slow, `slow_disk_throttle` holds back each entry until the previous one is
    /// written. It must come from this voter's own log, because the log's writer signals it after
    /// each write.
    pub fn start(
        raft: Raft,
        clock: Clock,
        cluster_version: Arc<AtomicVersion>,
        slow_disk_throttle: SlowDiskThrottle,
    ) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUED_COMMANDS_MAX);
        let slots = Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT_MAX));
        let entry_submitter = RaftEntrySubmitter {
            raft,
            clock,
            cluster_version,
            in_flight_permits: slots,
            slow_disk_throttle,
        };
        tokio::spawn(entry_submitter.clone().run_batching_loop(waiting));
        let [large_bytes, listing_bytes] =
            [(); 2].map(|()| Arc::new(Semaphore::new(LARGE_COMMAND_BYTES_IN_FLIGHT_MAX)));
        Self {
            entry_submitter,
            queue,
            large_command_backlog_bytes: Arc::default(),
            large_command_byte_permits: large_bytes,
            s3_import_command_byte_permits: listing_bytes,
        }
    }

    /// Waits until a large command fits under [`LARGE_COMMAND_BYTES_IN_FLIGHT_MAX`] and may enter
    /// the proposal queue. Returns `None`, which refuses the command, if the pending large commands
    /// have already reached [`LARGE_COMMAND_BACKLOG_BYTES_MAX`]. A command that imports an S3
    /// listing is never refused.
    async fn admit_large_command(
        &self,
        command: &Command,
        command_bytes: usize,
    ) -> Option<LargeCommandPermit> {
        let permits = command_bytes.min(LARGE_COMMAND_BYTES_IN_FLIGHT_MAX) as u32;
        if matches!(command, Command::Ingest { .. }) {
            return Some((
                None,
                Arc::clone(&self.s3_import_command_byte_permits)
                    .acquire_many_owned(permits)
                    .await
                    .ok()?,
            ));
        }
        let before = self.large_command_backlog_bytes.fetch_add(command_bytes, Ordering::Relaxed);
        let counted = LargeCommandBacklogGuard {
            total_backlog_bytes: Arc::clone(&self.large_command_backlog_bytes),
            command_bytes,
        };
        // The check ignores this command's own size. Otherwise a steady stream of smaller commands
        // could keep the backlog so full that a big command would never fit.
        if before >= LARGE_COMMAND_BACKLOG_BYTES_MAX {
            return None;
        }
        Some((
            Some(counted),
            Arc::clone(&self.large_command_byte_permits).acquire_many_owned(permits).await.ok()?,
        ))
    }

    /// Executes a command. Returns its reply after the command was committed and applied, or the
    /// command itself for a retry (see [`CommandReplyOrRetry`]). Dropping the future cancels the
    /// command only if it isn't queued or proposed yet.
    pub async fn submit(&self, command: Command) -> Result<CommandReplyOrRetry, ProposeError> {
        // The version never falls. So a command that passes here can't fail its whole entry later.
        let version = self.entry_submitter.cluster_version.get();
        if version < ProtocolVersion::NEWEST {
            codec::try_encode(&command, version)?;
        }
        let bytes = match variable_payload_bytes(&command) {
            ..=SMALL_COMMAND_BYTES_MAX => None,
            bytes => Some(
                Box::pin(self.admit_large_command(&command, bytes))
                    .await
                    .ok_or(ProposeError::Busy)?,
            ),
        };
        let (outcome_sender, reply) = oneshot::channel();
        let answer = ReplyChannel { outcome_sender, _large_command_permit: bytes };
        let stopped = || ProposeError::Stopped("shutting down".into());
        // Fast path: if no command is queued and Raft has room for another entry in flight, the
        // command is proposed at once as an entry of its own.
        let slot = (self.queue.capacity() == QUEUED_COMMANDS_MAX)
            .then(|| self.entry_submitter.try_acquire_entry_permits())
            .flatten();
        match slot {
            Some(slot) => {
                self.entry_submitter
                    .propose_commands_as_one_entry(slot, vec![command], vec![answer])
                    .await
            }
            None => self.queue.send((command, answer)).await.map_err(|_| stopped())?,
        }
        reply.await.map_err(|_| stopped())?
    }
}

/// The two permits that a Raft log entry needs to be proposed, and keeps until it is applied or
/// refused. The first is one of the [`ENTRIES_IN_FLIGHT_MAX`] slots. The second allows only one
/// unwritten entry at a time while the disk is slow.
type EntryProposalPermits = (OwnedSemaphorePermit, LogWritePermit);

impl RaftEntrySubmitter {
    fn try_acquire_entry_permits(&self) -> Option<EntryProposalPermits> {
        Some((
            Arc::clone(&self.in_flight_permits).try_acquire_owned().ok()?,
            self.slow_disk_throttle.try_acquire_write_permit()?,
        ))
    }

    async fn run_batching_loop(self, mut waiting: mpsc::Receiver<(Command, ReplyChannel)>) {
        let mut carried_over = None;
        loop {
            let first =
                if carried_over.is_some() { carried_over.take() } else { waiting.recv().await };
            let Some(first) = first else { return };
            // Waits until another entry may be in flight. Meanwhile more commands gather in the
            // queue, and join this entry.
            let Ok(slot) = Arc::clone(&self.in_flight_permits).acquire_owned().await else {
                return;
            };
            let write_permit = self.slow_disk_throttle.acquire_write_permit().await;
            let mut commands = Vec::with_capacity(1);
            let mut reply_channels = Vec::with_capacity(1);
            let (mut next, mut bytes) = (Some(first), 0);
            while let Some((command, answer)) = next.take() {
                bytes += codec::encoded_bytes(&command);
                if bytes > BATCH_BYTES_MAX && !commands.is_empty() {
                    carried_over = Some((command, answer));
                    break;
                }
                commands.push(command);
                reply_channels.push(answer);
                if commands.len() < BATCH_COMMANDS_MAX {
                    next = waiting.try_recv().ok();
                }
            }
            self.propose_commands_as_one_entry((slot, write_permit), commands, reply_channels)
                .await;
        }
    }

    /// Proposes commands to Raft as one log entry. Each command's reply is sent to its channel in
    /// `reply_channels` when the entry is applied. If Raft stops before it reports a result, the
    /// channels are dropped, and the waiting callers get an error.
    async fn propose_commands_as_one_entry(
        &self,
        entry_permits: EntryProposalPermits,
        commands: Vec<Command>,
        reply_channels: Vec<ReplyChannel>,
    ) {
        let proposal = Proposal::new(
            LogEntry { leader_time: (self.clock)(), commands },
            self.cluster_version.get(),
        );
        let sent = proposal.clone();
        let done = OutcomeCallback(Box::new(move |result: ClientWriteResult<TypeConfig>| {
            drop(entry_permits);
            match result {
                Ok(written) => send_replies(reply_channels, written.data),
                Err(ClientWriteError::ForwardToLeader(f))
                    if f.reason == ForwardReason::LeaseExpired =>
                {
                    for (answer, command) in reply_channels.into_iter().zip(&sent.entry().commands)
                    {
                        answer.send(Ok(Err(Box::new(command.clone()))));
                    }
                }
                Err(e) => fail_all(reply_channels, &to_propose_error(&e)),
            }
        }));
        if let Err(e) = self.raft.client_write_ff(proposal, Some(done)).await {
            tracing::debug!(error = %e, "Raft accepts no entries");
        }
    }
}

fn send_replies(reply_channels: Vec<ReplyChannel>, applied: AppliedEntry) {
    let mut replies = applied.replies.into_iter();
    let mut waits = applied.invalidation_ids_per_command.into_iter();
    for answer in reply_channels {
        let reply = replies.next().map(|reply| (reply, waits.next().unwrap_or_default()));
        let reply = reply.ok_or_else(|| {
            ProposeError::Stopped("the state machine gave fewer replies than commands".into())
        });
        answer.send(reply.map(Ok));
    }
}

fn fail_all(reply_channels: Vec<ReplyChannel>, why: &ProposeError) {
    for answer in reply_channels {
        answer.send(Err(why.clone()));
    }
}

fn to_propose_error(e: &ClientWriteError<TypeConfig>) -> ProposeError {
    match e {
        ClientWriteError::ForwardToLeader(f) | ClientWriteError::LogEntryDiscarded(f) => {
            ProposeError::NotLeader(f.leader_node.as_ref().map(|n| n.addr.clone()))
        }
        e => ProposeError::Stopped(e.to_string()),
    }
}

/// Confirms this voter's leadership for linearizable reads (Raft's ReadIndex). One quorum check, a
/// round of heartbeats, serves all reads that wait together.
///
/// A sole voter does only one quorum check per term. That check ensures that the entries committed
/// before a restart are applied. Later reads only verify locally that this voter still leads and is
/// still the only voter. That is safe, because no other server can commit anything, or be elected
/// without this voter's vote.
#[derive(Clone)]
pub struct LeadershipConfirmer {
    inner: Arc<LeadershipConfirmerState>,
}

struct LeadershipConfirmerState {
    raft: Raft,
    /// How Raft confirms that this node leads.
    linearizer_option: LinearizerOption,
    /// Raft's role and membership, as it last published them.
    metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    /// The number of leadership confirmation rounds that have begun.
    started_quorum_check_count: AtomicU64,
    /// The number of the last quorum check in which a majority confirmed this leader. Checks are
    /// numbered in the order in which they start. The mutex lets one check run at a time.
    last_completed_quorum_check_number: Mutex<u64>,
    /// The Raft term in which a majority last confirmed this voter's leadership for a linearizable
    /// read.
    confirmed_term: AtomicU64,
}

impl LeadershipConfirmer {
    pub fn new(raft: Raft) -> Self {
        let inner = LeadershipConfirmerState {
            // A maximum age of zero turns off lease-based reads. Each quorum check really asks a
            // majority, however recently the voters have acknowledged this leader.
            linearizer_option: LinearizerOption::new(Some(Duration::ZERO), true),
            metrics: raft.server_metrics(),
            raft,
            started_quorum_check_count: AtomicU64::new(0),
            last_completed_quorum_check_number: Mutex::new(0),
            confirmed_term: AtomicU64::new(0),
        };
        Self { inner: Arc::new(inner) }
    }

    /// The term in which this node leads.
    pub fn leading_term(&self) -> Option<u64> {
        let metrics = self.inner.metrics.borrow_watched();
        (metrics.state == ServerState::Leader).then_some(metrics.vote.leader_id.term)
    }

    /// Whether this node leads and is the only voter: no other node can lead or commit.
    pub fn is_leader_and_only_voter(&self) -> bool {
        self.term_as_only_voter().is_some()
    }

    /// The term in which this node leads and is the only voter.
    fn term_as_only_voter(&self) -> Option<u64> {
        let metrics = self.inner.metrics.borrow_watched();
        let voters = metrics.membership_config.membership();
        let alone = voters.voter_ids().eq([metrics.id]) && voters.get_joint_config().len() == 1;
        (metrics.state == ServerState::Leader && alone).then_some(metrics.vote.leader_id.term)
    }

    /// Waits until a linearizable read is safe: this voter's leadership is confirmed, and
    /// everything committed before the call is applied here. One confirmation round serves all
    /// callers that arrived before the round began.
    pub async fn confirm(&self) -> Result<(), ProposeError> {
        if self.can_skip_quorum_check() {
            Ok(())
        } else {
            Box::pin(self.confirm_leadership_with_quorum()).await
        }
    }

    /// Whether a linearizable read is safe without asking a majority to confirm the leadership.
    /// That is so if this is the only voter, and one such check has already succeeded in this term.
    fn can_skip_quorum_check(&self) -> bool {
        let sole = self.term_as_only_voter();
        sole.is_some_and(|t| t == self.inner.confirmed_term.load(Ordering::Acquire))
    }

    async fn confirm_leadership_with_quorum(&self) -> Result<(), ProposeError> {
        let seen = self.inner.started_quorum_check_count.load(Ordering::SeqCst);
        let mut completed = self.inner.last_completed_quorum_check_number.lock().await;
        if *completed > seen {
            return Ok(());
        }
        let mine = self.inner.started_quorum_check_count.fetch_add(1, Ordering::SeqCst) + 1;
        let confirmed =
            self.inner.raft.ensure_linearizable(self.inner.linearizer_option.clone()).await;
        match confirmed {
            Ok(read) => {
                *completed = mine;
                let term = read.committed_leader_id().term;
                self.inner.confirmed_term.store(term, Ordering::Release);
                Ok(())
            }
            Err(RaftError::APIError(e)) => {
                use openraft::errors::LinearizableReadError as E;
                Err(match e {
                    E::ForwardToLeader(f) => ProposeError::NotLeader(f.leader_node.map(|n| n.addr)),
                    E::QuorumNotEnough(_) => ProposeError::NotLeader(None),
                })
            }
            Err(RaftError::Fatal(e)) => Err(ProposeError::Stopped(e.to_string())),
        }
    }
}
