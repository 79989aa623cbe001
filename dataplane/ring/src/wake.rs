//! Lets other threads wake a reactor's thread (a data node core), and offers bounded mailboxes that
//! wake it for each message.
//!
//! A sender writes the reactor's eventfd only if the reactor sleeps. While the reactor is awake, a
//! sender needs no system call. [`flags`] describes the protocol, and why no wake-up is lost.

mod flags;

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::task::{self, Wake};

use crossbeam::channel::{Receiver, Sender, TrySendError, bounded};
use nix::errno::Errno;
use nix::sys::eventfd::{EfdFlags, EventFd};

use flags::WakeFlags;

struct WakerState {
    wake_flags: WakeFlags,
    eventfd: EventFd,
}

impl Wake for WakerState {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.wake_flags.wake() {
            // Other errors than EINTR mean that the counter is at its limit, and then a wake-up is
            // already pending.
            while let Err(Errno::EINTR) =
                nix::unistd::write(self.eventfd.as_fd(), &1u64.to_ne_bytes())
            {}
        }
    }
}

/// A handle with which any thread can wake one reactor. `run_event_loop_turn` then returns
/// [`crate::Event::Woken`] before the reactor sleeps again.
#[derive(Clone)]
pub struct Waker {
    shared: Arc<WakerState>,
}

impl std::fmt::Debug for Waker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Waker")
    }
}

impl From<Waker> for task::Waker {
    fn from(waker: Waker) -> Self {
        waker.shared.into()
    }
}

impl Waker {
    pub(crate) fn new() -> Result<Waker, Errno> {
        // Blocking on purpose: for a non-blocking descriptor, io_uring would return EAGAIN instead
        // of waiting. A write blocks only after 2^64 unread wake-ups.
        let eventfd = EventFd::from_value_and_flags(0, EfdFlags::EFD_CLOEXEC)?;
        Ok(Waker { shared: Arc::new(WakerState { wake_flags: WakeFlags::new(), eventfd }) })
    }

    /// Ends the reactor's sleep, or prevents it, with a `Woken` event. Cheap while the reactor is
    /// awake. Does nothing once the reactor is gone.
    pub fn wake(&self) {
        self.shared.wake_by_ref();
    }

    /// Announces that the reactor's thread is about to sleep. Returns `false` if the thread must
    /// not sleep, because a wake-up is pending.
    pub(crate) fn try_announce_sleep(&self) -> bool {
        self.shared.wake_flags.try_announce_sleep()
    }

    /// Records that the reactor's thread is awake again, so that senders need not write the
    /// eventfd.
    pub(crate) fn announce_awake(&self) {
        self.shared.wake_flags.announce_awake();
    }

    /// Returns whether a wake-up is pending, and clears it.
    pub(crate) fn take_pending_wake(&self) -> bool {
        self.shared.wake_flags.take_pending_wake()
    }

    pub(crate) fn eventfd(&self) -> BorrowedFd<'_> {
        self.shared.eventfd.as_fd()
    }
}

/// A message that the mailbox refused.
#[derive(Debug, thiserror::Error)]
pub enum MailboxSendError<T> {
    /// The mailbox is full; retry later.
    #[error("the core's mailbox is full")]
    Full(T),
    /// The receiving thread has dropped its end of the channel, the [`Mailbox`].
    #[error("the core is gone")]
    Gone(T),
}

/// Sends messages to a reactor's thread from any other thread.
#[derive(Debug)]
pub struct MailboxSender<T> {
    queue: Sender<T>,
    reactor_waker: task::Waker,
}

impl<T> Clone for MailboxSender<T> {
    fn clone(&self) -> Self {
        MailboxSender { queue: self.queue.clone(), reactor_waker: self.reactor_waker.clone() }
    }
}

impl<T> MailboxSender<T> {
    /// Puts `message` into the mailbox and wakes the receiving reactor. Never blocks.
    pub fn try_send(&self, message: T) -> Result<(), MailboxSendError<T>> {
        match self.queue.try_send(message) {
            Ok(()) => {
                self.reactor_waker.wake_by_ref();
                Ok(())
            }
            Err(TrySendError::Full(m)) => Err(MailboxSendError::Full(m)),
            Err(TrySendError::Disconnected(m)) => Err(MailboxSendError::Gone(m)),
        }
    }
}

/// The receiving end of a mailbox, used on the reactor's thread. After each `Event::Woken`, call
/// `try_recv` until it returns `None`.
#[derive(Debug)]
pub struct Mailbox<T> {
    queue: Receiver<T>,
}

impl<T> Mailbox<T> {
    /// The next message, if there is one now.
    pub fn try_recv(&self) -> Option<T> {
        self.queue.try_recv().ok()
    }
}

/// Creates a mailbox for up to `capacity` messages. Each send wakes the receiving reactor through
/// `reactor_waker`.
pub fn mailbox<T>(
    capacity: usize,
    reactor_waker: impl Into<task::Waker>,
) -> (MailboxSender<T>, Mailbox<T>) {
    let (tx, rx) = bounded(capacity.max(1));
    (MailboxSender { queue: tx, reactor_waker: reactor_waker.into() }, Mailbox { queue: rx })
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    /// Sleeps like a reactor, but only on the eventfd.
    fn sleep(waker: &Waker) {
        if waker.try_announce_sleep() {
            let mut word = [0u8; 8];
            nix::unistd::read(&waker.shared.eventfd, &mut word).unwrap();
            waker.announce_awake();
        }
    }

    #[test]
    fn messages_of_other_threads_come_through_a_small_mailbox() {
        const SENDERS: usize = 2;
        let each = if cfg!(miri) { 10 } else { 2_000 };
        let waker = Waker::new().unwrap();
        let (tx, rx) = mailbox::<Box<usize>>(2, waker.clone());
        std::thread::scope(|s| {
            for _ in 0..SENDERS {
                let tx = tx.clone();
                s.spawn(move || {
                    for n in 0..each {
                        let mut message = Box::new(n);
                        while let Err(MailboxSendError::Full(back)) = tx.try_send(message) {
                            message = back;
                            std::thread::yield_now();
                        }
                    }
                });
            }
            let (mut taken, mut sum) = (0, 0);
            while taken < SENDERS * each {
                sleep(&waker);
                if waker.take_pending_wake() {
                    while let Some(message) = rx.try_recv() {
                        (taken, sum) = (taken + 1, sum + *message);
                    }
                }
            }
            assert_eq!(sum, SENDERS * each * (each - 1) / 2);
        });
        drop(rx);
        assert!(matches!(tx.try_send(Box::new(0)), Err(MailboxSendError::Gone(_))));
    }
}
