//! The system call that a task works for (docs/change/PROTOCOL.md, R131 and R133). A mount has one
//! for each request of the kernel. Other users of the library have none.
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
    static CURRENT: Arc<SystemCall>;
}

/// A system call. It must live until its reply was sent.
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
    /// An effect has begun, here or in an earlier process.
    has_effect: bool,
    /// The metadata plane remembers the replies to these changes while the tickets exist.
    tickets: Vec<Ticket>,
    /// The journal keeps the batch with this call's queued change while this reference exists.
    batch: Option<Arc<(Entry, Extent)>>,
    earlier: PriorEffects,
}

/// What an earlier process has done for a call.
#[derive(Debug, Default)]
pub(crate) struct PriorEffects {
    /// The changes that were made, each with its ticket. `None`: the session has expired, and the
    /// result is unknown.
    pub(crate) changes: Vec<(Effect, Option<Ticket>)>,
    /// The number of the file that the call opened, and whether the call created it.
    pub(crate) file: Option<(u64, bool)>,
    /// The offset at which the call's data was written.
    pub(crate) written: Option<u64>,
    /// The inode that the call made or removed with a queued change.
    pub(crate) queued: Option<InodeId>,
}

impl SystemCall {
    /// If the kernel repeats a call for the next server, `id` is the same, and `is_repeated` is
    /// true.
    pub fn new(id: u64, is_repeated: bool) -> Arc<Self> {
        let state = Mutex::new(CallState { has_effect: is_repeated, ..CallState::default() });
        Arc::new(Self { id, is_repeated, state, interrupted: Notify::new() })
    }

    /// Runs `work` for this call.
    pub fn run<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Like [`Self::run`], for synchronous work.
    pub fn run_here<T>(self: Arc<Self>, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, work)
    }

    /// Interrupts the call's waits. `true`: the call has had no effect, and will have none.
    /// `false`: a change is under way. The work then ends with the change's result, or with
    /// [`ClientError::Interrupted`] if the change could be cancelled.
    pub fn interrupt(&self) -> bool {
        let mut state = self.state();
        state.is_interrupted = true;
        self.interrupted.notify_waiters();
        !state.has_effect
    }

    /// Returns after [`Self::interrupt`].
    pub async fn interrupted(&self) {
        let notified = self.interrupted.notified();
        if !self.state().is_interrupted {
            notified.await;
        }
    }

    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    fn state(&self) -> MutexGuard<'_, CallState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads or changes what an earlier process has done.
    pub(crate) fn prior_effects<T>(&self, with: impl FnOnce(&mut PriorEffects) -> T) -> T {
        with(&mut self.state().earlier)
    }

    pub(crate) fn keep_batch(&self, batch: Arc<(Entry, Extent)>) {
        self.state().batch = Some(batch);
    }

    /// Keeps a ticket until the call has its reply.
    pub(crate) fn keep(&self, ticket: Ticket) {
        self.state().tickets.push(ticket);
    }
}

/// Must come before each effect that the caller could notice. Fails after an interrupt.
pub(crate) fn begin_effect() -> Result<()> {
    let begin = |call: &Arc<SystemCall>| {
        let mut state = call.state();
        state.has_effect |= !state.is_interrupted;
        if state.is_interrupted { Err(ClientError::Interrupted) } else { Ok(()) }
    };
    CURRENT.try_with(begin).unwrap_or(Ok(()))
}

/// The offset at which an earlier process has written this call's data.
pub(crate) fn replayed_write_offset() -> Option<u64> {
    CURRENT.try_with(|call| call.prior_effects(|earlier| earlier.written)).ok()?
}

/// The inode that an earlier process has made or removed for this call, without a request.
pub(crate) fn replayed_inode() -> Option<InodeId> {
    CURRENT.try_with(|call| call.prior_effects(|earlier| earlier.queued)).ok()?
}

/// Waits for `work`, which precedes the call's change. An interrupt ends the wait, unless the call
/// is a repeated one.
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
pub(crate) async fn unless_aborted<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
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

/// The kind of effect that an operation has for its system call. `None`: the operation may safely
/// be repeated, or it commits the work of earlier calls.
pub(crate) fn effect_of(op: &Op) -> Option<Effect> {
    let touches = op.touches();
    match op {
        Op::Commit(_) | Op::Publish(_) => None,
        _ if touches.is_private => None,
        _ if touches.names().next().is_some() => Some(Effect::Names),
        _ if touches.truncates || matches!(op, Op::Extend { .. }) => Some(Effect::Size),
        _ => Some(Effect::Attributes),
    }
}
