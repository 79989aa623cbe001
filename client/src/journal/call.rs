//! Tracks the system call on whose behalf a task runs (docs/change/PROTOCOL.md, R131 and R133). A
//! mount creates a [`SystemCall`] for each request of the kernel. Other users of the library create
//! none.
//!
//! A [`SystemCall`] makes each effect happen at most once. No effect begins after an interrupt has
//! ended the call. No effect is repeated when the kernel sends the call again to the next server.

use crate::Result;
use crate::base::error::ClientError;
use crate::journal::file::{Entry, Extent};
use crate::journal::saved::Effect;
use crate::journal::sequence::Ticket;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::Op;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

tokio::task_local! {
    static CURRENT_SYSTEM_CALL: Arc<SystemCall>;
}

/// One system call that a mount is serving. Tracks whether the call was interrupted, and whether it
/// has had an effect. Must live until the reply was sent to the kernel.
#[derive(Debug)]
pub struct SystemCall {
    id: u64,
    pub(crate) is_repeated: bool,
    state: Mutex<CallState>,
    interrupted: Notify,
}

#[derive(Debug, Default)]
struct CallState {
    is_interrupted: bool,
    /// Whether the call may have changed something already, in this process or in the mount's
    /// previous server process.
    has_effect: bool,
    /// The sequence numbers of the changes that this call has sent. The metadata plane remembers
    /// their replies as long as these tickets exist.
    tickets: Vec<Ticket>,
    /// The journal keeps the batch with this call's queued change while this reference exists.
    batch: Option<Arc<(Entry, Extent)>>,
    earlier: PriorEffects,
}

/// The effects that the mount's previous server process had already carried out for a system call
/// that the kernel now repeats.
#[derive(Debug, Default)]
pub(crate) struct PriorEffects {
    /// The changes that were already made for the call, each with the ticket of its sequence
    /// number. A ticket of `None`: the session has expired, so the change's result is unknown.
    pub(crate) changes: Vec<(Effect, Option<Ticket>)>,
    /// The handle number of the file that the call has already opened, and whether the call created
    /// the file.
    pub(crate) file: Option<(u64, bool)>,
    /// The file offset at which the previous process has already written the call's data.
    pub(crate) written: Option<u64>,
    /// The inode that the call has already created or removed, with a change that was queued in a
    /// delegated directory.
    pub(crate) queued: Option<InodeId>,
}

impl SystemCall {
    /// Creates the state of a system call. If the kernel repeats a call after the mount's server
    /// has died, `id` must be the same as before, and `is_repeated` true.
    pub fn new(id: u64, is_repeated: bool) -> Arc<Self> {
        let state = Mutex::new(CallState { has_effect: is_repeated, ..CallState::default() });
        Arc::new(Self { id, is_repeated, state, interrupted: Notify::new() })
    }

    /// Runs `work` with this system call as the task's current call.
    pub fn run<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT_SYSTEM_CALL.scope(self, work)
    }

    /// Like [`Self::run`], for synchronous work.
    pub fn run_here<T>(self: Arc<Self>, work: impl FnOnce() -> T) -> T {
        CURRENT_SYSTEM_CALL.sync_scope(self, work)
    }

    /// Interrupts the call's waits. Returns `true` if the call has had no effect, and will have
    /// none. Returns `false` if a change is under way: the call then ends with the change's result,
    /// or with [`ClientError::Interrupted`] if the change could be cancelled.
    pub fn interrupt(&self) -> bool {
        let mut state = self.state();
        state.is_interrupted = true;
        self.interrupted.notify_waiters();
        !state.has_effect
    }

    /// Waits until [`Self::interrupt`] has been called.
    pub async fn interrupted(&self) {
        let notified = self.interrupted.notified();
        if !self.state().is_interrupted {
            notified.await;
        }
    }

    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT_SYSTEM_CALL.try_with(Arc::clone).ok()
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    fn state(&self) -> MutexGuard<'_, CallState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives `with` access to the effects that the mount's previous server process had already
    /// carried out for this call.
    pub(crate) fn prior_effects<T>(&self, with: impl FnOnce(&mut PriorEffects) -> T) -> T {
        with(&mut self.state().earlier)
    }

    pub(crate) fn keep_batch(&self, batch: Arc<(Entry, Extent)>) {
        self.state().batch = Some(batch);
    }

    /// Keeps the sequence number of a change in use until this system call has its reply, so that
    /// the change can be recognised if the call is repeated.
    pub(crate) fn keep(&self, ticket: Ticket) {
        self.state().tickets.push(ticket);
    }
}

/// Marks the current system call as having an effect. Must be called before each change that the
/// calling program could notice. Fails if the call was already interrupted.
pub(crate) fn begin_effect() -> Result<()> {
    let begin = |call: &Arc<SystemCall>| {
        let mut state = call.state();
        state.has_effect |= !state.is_interrupted;
        if state.is_interrupted { Err(ClientError::Interrupted) } else { Ok(()) }
    };
    CURRENT_SYSTEM_CALL.try_with(begin).unwrap_or(Ok(()))
}

/// The file offset at which the mount's previous server process has already written the current
/// system call's data. `None` if the data was not written yet.
pub(crate) fn replayed_write_offset() -> Option<u64> {
    CURRENT_SYSTEM_CALL.try_with(|call| call.prior_effects(|earlier| earlier.written)).ok()?
}

/// The inode that the mount's previous server process has already created or removed for the
/// current system call, with a queued change.
pub(crate) fn replayed_inode() -> Option<InodeId> {
    CURRENT_SYSTEM_CALL.try_with(|call| call.prior_effects(|earlier| earlier.queued)).ok()?
}

/// Runs `work`, a wait that comes before the system call's change. An interrupt ends the wait,
/// unless the kernel is repeating the call, whose change may then exist already.
pub(crate) async fn unless_interrupted<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let Some(call) = SystemCall::current().filter(|call| !call.is_repeated) else {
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
pub(crate) async fn unless_interrupted_before_effect<T>(
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let given_up = async {
        if let Some(call) = SystemCall::current() {
            call.interrupted().await;
            if !call.state().has_effect {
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
pub(crate) fn effect_of(op: &Op) -> Option<Effect> {
    let touches = op.touches();
    match op {
        Op::Commit(_) | Op::Publish(_) => None,
        _ if touches.is_invisible_to_others => None,
        _ if touches.names().next().is_some() => Some(Effect::Names),
        _ if touches.truncates || matches!(op, Op::Extend { .. }) => Some(Effect::Size),
        _ => Some(Effect::Attributes),
    }
}
