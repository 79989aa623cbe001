//! Turns commands into log entries, and confirms reads. Both in batches.
//!
//! Commands that wait together become one entry: one log write, one sync, one transaction. A few
//! entries may be in flight at once, so the next batch is written while the last one is applied.
//! Reads that arrive together share one confirmation of the leadership.
//!
//! The queue keeps the order of its commands. A client's large command enters it only when the
//! queue has few bytes. So a small command doesn't wait for all clients' files (PROTOCOL R144).

use super::write_gate::{LogWritePermit, SlowDiskThrottle};
use super::{AppliedEntry, OutcomeCallback, Proposal, Raft, TypeConfig};
use crate::leases::PendingInvalidationIds;
use ebb_dataplane_protocol::codec;
use ebb_metaplane_protocol::batch::DelegatedChange;
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::{Command, CommandReply, LogEntry, Op, UnixNanos};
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
/// Maximum number of commands that are queued to be proposed. Further callers wait (I9).
const QUEUED_COMMANDS_MAX: usize = 8192;
/// Maximum number of Raft log entries that are proposed and not yet applied.
const ENTRIES_IN_FLIGHT_MAX: usize = 4;
/// Maximum size in bytes of a small command. A client's command with more bytes is *large*, and
/// subject to the byte limits below.
const SMALL_COMMAND_BYTES_MAX: usize = 4 << 10;
/// Maximum total bytes of large commands that are queued or in flight. Further large commands wait.
const LARGE_COMMAND_BYTES_IN_FLIGHT_MAX: usize = 2 << 20;
/// Maximum total bytes of large commands, including those that wait for the queue. Further large
/// commands are refused (I9). Even a slow link commits this much before the clients time out and
/// send their commands again.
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
}

/// A function that returns the timestamp for a new Raft log entry.
pub type Clock = Arc<dyn Fn() -> UnixNanos + Send + Sync>;

/// The outcome of a proposal. `Ok` has the command's reply, and the changes whose lease recalls
/// must end before the caller passes the reply on. `Err` gives the command back, which is not in
/// the log: this voter leads, but no majority has replied lately.
pub type ProposalOutcome = Result<(CommandReply, PendingInvalidationIds), Box<Command>>;

/// The channel for a command's reply.
struct ReplyChannel {
    caller: oneshot::Sender<Result<ProposalOutcome, ProposeError>>,
    /// Keeps a large command's bytes counted against the limits until the command has an outcome,
    /// even if the caller is gone.
    _large_command_permit: Option<LargeCommandPermit>,
}

/// The guards that count a large command against the byte limits. A command with an S3 listing has
/// no `BacklogBytesGuard`, so it is never refused.
type LargeCommandPermit = (Option<BacklogBytesGuard>, OwnedSemaphorePermit);

/// A guard that keeps a large command's bytes in the total of waiting bytes until the guard is
/// dropped.
struct BacklogBytesGuard {
    backlog_bytes: Arc<AtomicUsize>,
    this_command_bytes: usize,
}

impl Drop for BacklogBytesGuard {
    fn drop(&mut self) {
        self.backlog_bytes.fetch_sub(self.this_command_bytes, Ordering::Relaxed);
    }
}

impl ReplyChannel {
    /// Sends the outcome to the caller. It is fine if the caller is gone: a client repeats its
    /// request with the same sequence number.
    fn send(self, outcome: Result<ProposalOutcome, ProposeError>) {
        drop(self.caller.send(outcome));
    }
}

/// Whether a command is large, and so subject to the limits in bytes.
pub fn is_large(command: &Command) -> bool {
    command_bytes_for_admission(command) > SMALL_COMMAND_BYTES_MAX
}

/// Returns the size in bytes of a command whose size depends on clients: file data, S3 listings,
/// and subtrees that move between metadata shards. Other commands count as 0.
fn command_bytes_for_admission(command: &Command) -> usize {
    match command {
        Command::Client { op: Op::Batch(batch), .. } => {
            batch.changes.iter().map(DelegatedChange::encoded_bytes_max).sum()
        }
        Command::Client { op: Op::SetXattr { .. }, .. } | Command::Ingest { .. } => {
            codec::encode(command).len()
        }
        Command::Client { op, .. } => op.inline_data().map_or(0, |data| data.0.len()),
        Command::Shard(ShardCommand::Commit { payload, .. }) => payload.len(),
        _ => 0,
    }
}

/// The handles that are needed to send entries to Raft.
#[derive(Clone)]
struct RaftEntrySubmitter {
    raft: Raft,
    clock: Clock,
    in_flight_permits: Arc<Semaphore>,
    slow_disk_throttle: SlowDiskThrottle,
}

/// Proposes commands. Cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    sender: RaftEntrySubmitter,
    queue: mpsc::Sender<(Command, ReplyChannel)>,
    /// The total bytes of all large commands that are waiting, queued or in flight.
    large_command_backlog_bytes: Arc<AtomicUsize>,
    /// One permit for each byte of [`LARGE_COMMAND_BYTES_IN_FLIGHT_MAX`] that no queued or in-flight
    /// large command uses.
    large_command_byte_permits: Arc<Semaphore>,
    /// A separate byte budget like `large_command_byte_permits` for commands with S3 listings, so
    /// that listings don't wait behind all clients' files.
    s3_listing_byte_permits: Arc<Semaphore>,
}

impl Proposer {
    /// Starts the task that batches queued commands into Raft log entries. `gate` must be the write
    /// gate of this voter's log.
    pub fn start(raft: Raft, clock: Clock, slow_disk_throttle: SlowDiskThrottle) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUED_COMMANDS_MAX);
        let slots = Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT_MAX));
        let sender =
            RaftEntrySubmitter { raft, clock, in_flight_permits: slots, slow_disk_throttle };
        tokio::spawn(sender.clone().run_batching_loop(waiting));
        let [large_bytes, listing_bytes] =
            [(); 2].map(|()| Arc::new(Semaphore::new(LARGE_COMMAND_BYTES_IN_FLIGHT_MAX)));
        Self {
            sender,
            queue,
            large_command_backlog_bytes: Arc::default(),
            large_command_byte_permits: large_bytes,
            s3_listing_byte_permits: listing_bytes,
        }
    }

    /// Waits until the byte limits let a large command join the queue. Returns `None` if too many
    /// bytes of large commands are already waiting.
    async fn admit_large_command(
        &self,
        command: &Command,
        this_command_bytes: usize,
    ) -> Option<LargeCommandPermit> {
        let permits = this_command_bytes.min(LARGE_COMMAND_BYTES_IN_FLIGHT_MAX) as u32;
        if matches!(command, Command::Ingest { .. }) {
            return Some((
                None,
                Arc::clone(&self.s3_listing_byte_permits).acquire_many_owned(permits).await.ok()?,
            ));
        }
        let before =
            self.large_command_backlog_bytes.fetch_add(this_command_bytes, Ordering::Relaxed);
        let counted = BacklogBytesGuard {
            backlog_bytes: Arc::clone(&self.large_command_backlog_bytes),
            this_command_bytes,
        };
        // The limit is compared with the total before this command. If the command's own size
        // counted, a stream of smaller commands could keep a big one out for ever.
        if before >= LARGE_COMMAND_BACKLOG_BYTES_MAX {
            return None;
        }
        Some((
            Some(counted),
            Arc::clone(&self.large_command_byte_permits).acquire_many_owned(permits).await.ok()?,
        ))
    }

    /// Executes a command. Returns its reply after the command was committed and applied. Dropping
    /// the future cancels the command only if it isn't in the queue yet.
    pub async fn submit(&self, command: Command) -> Result<ProposalOutcome, ProposeError> {
        let bytes = match command_bytes_for_admission(&command) {
            ..=SMALL_COMMAND_BYTES_MAX => None,
            bytes => Some(
                Box::pin(self.admit_large_command(&command, bytes))
                    .await
                    .ok_or(ProposeError::Busy)?,
            ),
        };
        let (caller, reply) = oneshot::channel();
        let answer = ReplyChannel { caller, _large_command_permit: bytes };
        let stopped = || ProposeError::Stopped("shutting down".into());
        // If the queue is empty and an entry may be sent, the command skips the queue.
        let slot = (self.queue.capacity() == QUEUED_COMMANDS_MAX)
            .then(|| self.sender.try_acquire_entry_permits())
            .flatten();
        match slot {
            Some(slot) => {
                self.sender.propose_commands_as_one_entry(slot, vec![command], vec![answer]).await
            }
            None => self.queue.send((command, answer)).await.map_err(|_| stopped())?,
        }
        reply.await.map_err(|_| stopped())?
    }
}

/// The permits that an entry holds until it is applied or refused.
type LogEntryInFlightPermits = (OwnedSemaphorePermit, LogWritePermit);

impl RaftEntrySubmitter {
    fn try_acquire_entry_permits(&self) -> Option<LogEntryInFlightPermits> {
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
            let gate = self.slow_disk_throttle.acquire_write_permit().await;
            let mut commands = Vec::with_capacity(1);
            let mut reply_channels = Vec::with_capacity(1);
            let (mut next, mut bytes) = (Some(first), 0);
            while let Some((command, answer)) = next.take() {
                bytes += codec::encode(&command).len();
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
            self.propose_commands_as_one_entry((slot, gate), commands, reply_channels).await;
        }
    }

    /// Proposes commands to Raft as one log entry. The callers get their replies when the entry is
    /// applied. If Raft drops the entry without an outcome, the callers' channels close.
    async fn propose_commands_as_one_entry(
        &self,
        entry_permits: LogEntryInFlightPermits,
        commands: Vec<Command>,
        reply_channels: Vec<ReplyChannel>,
    ) {
        let proposal = Proposal::new(LogEntry { leader_time: (self.clock)(), commands });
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
    let mut waits = applied.invalidation_ids_per_reply.into_iter();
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

/// Confirms this voter's leadership for linearizable reads (Raft's ReadIndex). One round of
/// heartbeats serves all reads that wait together.
///
/// A sole voter needs no round of messages: no other node can lead or commit, and it has applied
/// what it acknowledged. One round shows that it leads and has applied what it committed before its
/// restart. After that, reads in the same term only check that it still leads alone. (Another voter
/// can be elected only with this node's vote, and then its state isn't `Leader`.)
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
    /// The number of the last completed confirmation round. The mutex lets one round run at a time.
    last_completed_quorum_check_number: Mutex<u64>,
    /// The Raft term in which the last round confirmed this voter's leadership.
    confirmed_term: AtomicU64,
}

impl LeadershipConfirmer {
    pub fn new(raft: Raft) -> Self {
        let inner = LeadershipConfirmerState {
            // No earlier confirmation counts, however recent: each round asks a majority.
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

    /// Whether a read can skip the confirmation round: this is the sole voter, and a round has
    /// already succeeded in this term.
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
