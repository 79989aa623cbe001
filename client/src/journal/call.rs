//! Tracks the system call on whose behalf a task runs (docs/change/PROTOCOL.md, R131 and
//! R133). A mount creates a [`Syscall`] for each request of the kernel. Other users of the library
//! create none.
//!
//! A [`Syscall`] makes sure that the call changes the file system at most once:
//!
//! - No change begins after an interrupt has ended the call.
//! - No change is repeated if the mount's server process crashes, and the kernel resends the call
//!   to the process that replaces it.

use crate::Result;
use crate::base::error::ClientError;
use crate::journal::file::RecordWithPayload;
use crate::journal::saved::{ModifiedMetadataKind, OpenFileRecord};
use crate::journal::sequence::UnansweredRequestGuard;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::Op;
use ebb_rpc::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

tokio::task_local! {
    static CURRENT_SYSCALL: Arc<Syscall>;
}

/// One system call that a mount is serving. Tracks whether the call was interrupted, and whether it
/// has had an effect. Must live until the reply was sent to the kernel.
#[derive(Debug)]
pub struct Syscall {
    id: u64,
    pub(crate) is_resent_by_kernel: bool,
    state: Mutex<SyscallState>,
    interrupted: Notify,
}

#[derive(Debug, Default)]
struct SyscallState {
    is_interrupted: bool,
    /// Whether this system call may already have changed the file system, either in this process,
    /// or in a mount server process that crashed before it could reply.
    may_have_side_effects: bool,
    /// Guards for the sequence numbers of the metadata mutations that this system call has sent.
    /// While a guard exists, its request counts as unanswered, so the metadata plane keeps the
    /// reply.
    pinned_request_sequences: Vec<UnansweredRequestGuard>,
    /// A reference to the batch of queued metadata changes, in the mount's journal, that contains
    /// this system call's change. The reference keeps the batch in the journal until the call is
    /// answered.
    pinned_journal_batch: Option<Arc<RecordWithPayload>>,
    progress_before_resend: ResentSyscallProgress,
}

/// The effects that the mount's previous server process had already carried out for a system call
/// that the kernel now repeats.
#[derive(Debug, Default)]
pub(crate) struct ResentSyscallProgress {
    pub(crate) mutations: Vec<EarlierMutation>,
    /// For a resent open: the file that the mount's crashed server process had already opened.
    pub(crate) open: Option<OpenFileRecord>,
    /// For a resent write: the file offset at which the mount's crashed server process had already
    /// written the data.
    pub(crate) write_offset: Option<u64>,
    /// For a resent create, rename or removal: the inode whose change the mount's crashed server
    /// process had already queued, in a delegated directory.
    pub(crate) inode_of_queued_change: Option<InodeId>,
}

/// A metadata mutation that a crashed server process had already made for a system call.
#[derive(Debug)]
pub(crate) struct EarlierMutation {
    pub(crate) modified: ModifiedMetadataKind,
    /// Resending the mutation with this sequence number returns the original reply. `None` if the
    /// session has expired, which leaves the mutation's outcome unknown.
    pub(crate) sequence_guard: Option<UnansweredRequestGuard>,
}

impl Syscall {
    /// Creates the state of a system call. If the kernel repeats a call after the mount's server
    /// has died, `id` must be the same as before, and `is_resent_by_kernel` true.
    pub fn new(id: u64, is_resent_by_kernel: bool) -> Arc<Self> {
        let state = Mutex::new(SyscallState {
            may_have_side_effects: is_resent_by_kernel,
            ..SyscallState::default()
        });
        Arc::new(Self { id, is_resent_by_kernel, state, interrupted: Notify::new() })
    }

    /// Runs `work` with this system call as the task's current call.
    pub fn run_as_current_syscall<F: Future>(
        self: Arc<Self>,
        work: F,
    ) -> impl Future<Output = F::Output> {
        CURRENT_SYSCALL.scope(self, work)
    }

    /// Like [`Self::run_as_current_syscall`], for synchronous work.
    pub fn call_as_current_syscall<T>(self: Arc<Self>, work: impl FnOnce() -> T) -> T {
        CURRENT_SYSCALL.sync_scope(self, work)
    }

    /// Interrupts this system call, so that it stops waiting. Returns `true` if the call has not
    /// changed the file system, and never will.
    ///
    /// Returns `false` if the call has already begun a change, or may have, because the kernel has
    /// resent it after a crash. The call then ends with that change's result, or with
    /// [`ClientError::Interrupted`] if the change could be cancelled.
    pub fn try_interrupt(&self) -> bool {
        let mut state = self.state.lock();
        state.is_interrupted = true;
        self.interrupted.notify_waiters();
        !state.may_have_side_effects
    }

    /// Waits until [`Self::try_interrupt`] has been called.
    pub async fn interrupted(&self) {
        let notified = self.interrupted.notified();
        if !self.state.lock().is_interrupted {
            notified.await;
        }
    }

    /// Whether the mount's previous server process had opened a file for this call, or had made a
    /// change at the leader. The call must then be completed, and not be refused.
    pub fn was_begun_before_takeover(&self) -> bool {
        self.with_resent_syscall_progress(|earlier| {
            earlier.open.is_some() || !earlier.mutations.is_empty()
        })
    }

    /// The system call that this task serves, if any.
    pub fn current() -> Option<Arc<Self>> {
        CURRENT_SYSCALL.try_with(Arc::clone).ok()
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Runs the closure `with` on the record of what was already done for this system call. The
    /// record is empty, unless the mount's server process crashed during the call, and the kernel
    /// has resent it.
    pub(crate) fn with_resent_syscall_progress<T>(
        &self,
        with: impl FnOnce(&mut ResentSyscallProgress) -> T,
    ) -> T {
        with(&mut self.state.lock().progress_before_resend)
    }

    pub(crate) fn pin_journal_batch(&self, batch: Arc<RecordWithPayload>) {
        self.state.lock().pinned_journal_batch = Some(batch);
    }

    /// Keeps the sequence number of a metadata mutation in use until this system call is answered.
    /// If this process crashes before that, the kernel resends the call, and the next process can
    /// find out by the number that the mutation was already made.
    pub(crate) fn pin_request_sequence(&self, sequence_guard: UnansweredRequestGuard) {
        self.state.lock().pinned_request_sequences.push(sequence_guard);
    }
}

/// Marks the current system call as having an effect. Must be called before each change that the
/// calling program could notice. Fails if the call was already interrupted.
pub(crate) fn check_interrupt_before_modifying_fs() -> Result<()> {
    let begin = |call: &Arc<Syscall>| {
        let mut state = call.state.lock();
        state.may_have_side_effects |= !state.is_interrupted;
        if state.is_interrupted { Err(ClientError::Interrupted) } else { Ok(()) }
    };
    CURRENT_SYSCALL.try_with(begin).unwrap_or(Ok(()))
}

/// Returns the file offset at which the data of the current write call is already stored, or `None`
/// if it isn't. The data can already be stored if the mount's server process crashed during the
/// write, and the kernel has resent the call.
pub(crate) fn resent_syscall_write_offset() -> Option<u64> {
    CURRENT_SYSCALL
        .try_with(|call| call.with_resent_syscall_progress(|earlier| earlier.write_offset))
        .ok()?
}

/// Runs `work`, and fails with `Interrupted` if a signal interrupts the current system call
/// meanwhile. Use this only for a wait before the call changes anything.
///
/// A call that the kernel has resent after a crash is not interrupted, because the crashed process
/// may already have made the change.
pub async fn run_interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let Some(call) = Syscall::current().filter(|call| !call.is_resent_by_kernel) else {
        return work.await;
    };
    tokio::select! {
        biased;
        result = work => result,
        () = call.interrupted() => Err(ClientError::Interrupted),
    }
}

/// Runs `work`, which must be safe to drop at any time. Fails with `Interrupted` if a signal
/// interrupts the current system call meanwhile, unless that call may already have changed the file
/// system.
pub(crate) async fn run_cancel_safe_interruptible<T>(
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let given_up = async {
        if let Some(call) = Syscall::current() {
            call.interrupted().await;
            if !call.state.lock().may_have_side_effects {
                return;
            }
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        result = work => result,
        () = given_up => Err(ClientError::Interrupted),
    }
}

/// Classifies what the metadata mutation `op` changes: names, a file's size, or attributes. The
/// mount's journal records this class with the system call's id. If the kernel resends the call
/// after a crash, the class tells which of the call's mutations were already made.
///
/// Returns `None` if `op` may safely be repeated, or only reports the result of earlier writes to
/// the metadata plane.
pub(crate) fn classify_non_idempotent_op(op: &Op) -> Option<ModifiedMetadataKind> {
    let touches = op.effects();
    match op {
        Op::Commit(_) | Op::Publish(_) => None,
        _ if touches.is_repeatable_in_new_session => None,
        _ if touches.affected_names().next().is_some() => Some(ModifiedMetadataKind::Names),
        _ if touches.may_truncate || matches!(op, Op::Extend { .. }) => {
            Some(ModifiedMetadataKind::Size)
        }
        _ => Some(ModifiedMetadataKind::Attributes),
    }
}
