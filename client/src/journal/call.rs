//! Tracks the system call on whose behalf a task runs (docs/change/PROTOCOL.md, R131 and R133). A
//! mount creates a [`Syscall`] for each request of the kernel. Other users of the library create
//! none.
//!
//! A [`Syscall`] makes each effect happen at most once. No effect begins after an interrupt has
//! ended the call. No effect is repeated when the kernel sends the call again to the next server.

use crate::Result;
use crate::base::error::ClientError;
use crate::journal::file::{JournalPayloadSlot, JournalRecordGuard};
use crate::journal::saved::SyscallEffectKind;
use crate::journal::sequence::UnansweredSequenceGuard;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::Op;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
    /// Whether the call may have changed something already, in this process or in the mount's
    /// previous server process.
    may_have_side_effects: bool,
    /// The sequence numbers of the changes that this call has sent. The metadata plane remembers
    /// their replies as long as these tickets exist.
    retained_request_sequences: Vec<UnansweredSequenceGuard>,
    /// The journal keeps the batch with this call's queued change while this reference exists.
    retained_journal_batch: Option<Arc<(JournalRecordGuard, JournalPayloadSlot)>>,
    already_applied_effects: AlreadyAppliedEffects,
}

/// The effects that the mount's previous server process had already carried out for a system call
/// that the kernel now repeats.
#[derive(Debug, Default)]
pub(crate) struct AlreadyAppliedEffects {
    /// The changes that were already made for the call, each with the ticket of its sequence
    /// number. A ticket of `None`: the session has expired, so the change's result is unknown.
    pub(crate) mutations: Vec<(SyscallEffectKind, Option<UnansweredSequenceGuard>)>,
    /// The handle number of the file that the call has already opened, and whether the call created
    /// the file.
    pub(crate) opened_file: Option<(u64, bool)>,
    /// The file offset at which the previous process has already written the call's data.
    pub(crate) write_offset: Option<u64>,
    /// The inode that the call has already created or removed, with a change that was queued in a
    /// delegated directory.
    pub(crate) created_or_removed_inode: Option<InodeId>,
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
    pub fn scope<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT_SYSCALL.scope(self, work)
    }

    /// Like [`Self::scope`], for synchronous work.
    pub fn sync_scope<T>(self: Arc<Self>, work: impl FnOnce() -> T) -> T {
        CURRENT_SYSCALL.sync_scope(self, work)
    }

    /// Interrupts the call's waits. Returns `true` if the call has had no effect, and will have
    /// none. Returns `false` if a change is under way: the call then ends with the change's result,
    /// or with [`ClientError::Interrupted`] if the change could be cancelled.
    pub fn try_interrupt(&self) -> bool {
        let mut state = self.state();
        state.is_interrupted = true;
        self.interrupted.notify_waiters();
        !state.may_have_side_effects
    }

    /// Waits until [`Self::try_interrupt`] has been called.
    pub async fn interrupted(&self) {
        let notified = self.interrupted.notified();
        if !self.state().is_interrupted {
            notified.await;
        }
    }

    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT_SYSCALL.try_with(Arc::clone).ok()
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    fn state(&self) -> MutexGuard<'_, SyscallState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives `with` access to the effects that the mount's previous server process had already
    /// carried out for this call.
    pub(crate) fn with_already_applied_effects<T>(
        &self,
        with: impl FnOnce(&mut AlreadyAppliedEffects) -> T,
    ) -> T {
        with(&mut self.state().already_applied_effects)
    }

    pub(crate) fn retain_journal_batch(
        &self,
        batch: Arc<(JournalRecordGuard, JournalPayloadSlot)>,
    ) {
        self.state().retained_journal_batch = Some(batch);
    }

    /// Keeps the sequence number of a change in use until this system call has its reply, so that
    /// the change can be recognised if the call is repeated.
    pub(crate) fn retain_request_sequence(&self, sequence_guard: UnansweredSequenceGuard) {
        self.state().retained_request_sequences.push(sequence_guard);
    }
}

/// Marks the current system call as having an effect. Must be called before each change that the
/// calling program could notice. Fails if the call was already interrupted.
pub(crate) fn try_mark_syscall_side_effect() -> Result<()> {
    let begin = |call: &Arc<Syscall>| {
        let mut state = call.state();
        state.may_have_side_effects |= !state.is_interrupted;
        if state.is_interrupted { Err(ClientError::Interrupted) } else { Ok(()) }
    };
    CURRENT_SYSCALL.try_with(begin).unwrap_or(Ok(()))
}

/// The file offset at which the mount's previous server process has already written the current
/// system call's data. `None` if the data was not written yet.
pub(crate) fn already_written_offset() -> Option<u64> {
    CURRENT_SYSCALL
        .try_with(|call| call.with_already_applied_effects(|earlier| earlier.write_offset))
        .ok()?
}

/// The inode that the mount's previous server process has already created or removed for the
/// current system call, with a queued change.
pub(crate) fn already_created_or_removed_inode() -> Option<InodeId> {
    CURRENT_SYSCALL
        .try_with(|call| {
            call.with_already_applied_effects(|earlier| earlier.created_or_removed_inode)
        })
        .ok()?
}

/// Runs `work`, a wait that comes before the system call's change. An interrupt ends the wait,
/// unless the kernel is repeating the call, whose change may then exist already.
pub(crate) async fn run_interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let Some(call) = Syscall::current().filter(|call| !call.is_resent_by_kernel) else {
        return work.await;
    };
    tokio::select! {
        biased;
        result = work => result,
        () = call.interrupted() => Err(ClientError::Interrupted),
    }
}

/// Waits for `work`, which must be safe to drop at any time. An interrupt ends the wait if the call
/// has had no effect.
pub(crate) async fn run_interruptible_until_side_effect<T>(
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let given_up = async {
        if let Some(call) = Syscall::current() {
            call.interrupted().await;
            if !call.state().may_have_side_effects {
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

/// Classifies what `op` changes for its system call: names, the size, or attributes. `None`: the
/// operation may safely be repeated, or it only commits the work of earlier calls.
pub(crate) fn syscall_effect_of(op: &Op) -> Option<SyscallEffectKind> {
    let touches = op.effects();
    match op {
        Op::Commit(_) | Op::Publish(_) => None,
        _ if touches.is_invisible_to_other_sessions => None,
        _ if touches.affected_names().next().is_some() => Some(SyscallEffectKind::Names),
        _ if touches.may_truncate || matches!(op, Op::Extend { .. }) => {
            Some(SyscallEffectKind::Size)
        }
        _ => Some(SyscallEffectKind::Attributes),
    }
}
