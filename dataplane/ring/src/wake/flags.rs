//! Two flags that make sure that a sender wakes a reactor thread that is just falling asleep.
//!
//! A sender publishes its message, sets `has_pending_wake`, and writes the eventfd only if
//! `is_sleeping` is set. The reactor sets `is_sleeping`, *then* reads `has_pending_wake`, and
//! sleeps only if that is clear.
//!
//! # Why no wake-up is lost
//!
//! [`WakeFlags::wake`] and [`WakeFlags::try_announce_sleep`] both access `has_pending_wake` with a
//! read-modify-write (RMW). RMWs on the same atomic are totally ordered, so there are two cases:
//!
//! - The sender's RMW is first. Then the reactor finds `has_pending_wake` set, and stays awake.
//! - The reactor's RMW is first. Then the sender finds `is_sleeping` set, unless another sender has
//!   cleared it. Either way, one sender writes the eventfd.
//!
//! Senders need an RMW for a second reason. [`WakeFlags::take_pending_wake`] must make the messages
//! of all earlier senders visible. With plain stores, it would synchronise only with the last
//! sender.
//!
//! # How this is checked
//!
//! loom runs the protocol through every interleaving, with every value that the memory model allows
//! a load to return (`scripts/prove`). loom doesn't fully model `SeqCst`, or plain stores mixed
//! with RMWs. So the code uses neither, and loom proves exactly the code that runs.
//!
//! loom finds a reactor that sleeps for ever after any of these changes:
//!
//! - An ordering is made weaker.
//! - The two steps of either side are exchanged.
//! - An RMW of `has_pending_wake` becomes a store or a load.

#[cfg(all(loom, test))]
use loom::sync::atomic::AtomicBool;
#[cfg(not(all(loom, test)))]
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};

/// The two flags with which other threads wake a reactor's thread: whether a wake-up is pending,
/// and whether the reactor's thread sleeps.
#[derive(Debug)]
pub(super) struct WakeFlags {
    has_pending_wake: AtomicBool,
    is_sleeping: AtomicBool,
}

impl WakeFlags {
    pub(super) fn new() -> WakeFlags {
        WakeFlags { has_pending_wake: AtomicBool::new(false), is_sleeping: AtomicBool::new(false) }
    }

    /// Records that a wake-up is pending. Call this after publishing a message. Returns `true` if
    /// the reactor's thread is asleep and no other sender is waking it; the caller must then write
    /// the eventfd to wake it.
    #[must_use]
    pub(super) fn wake(&self) -> bool {
        self.has_pending_wake.swap(true, AcqRel);
        // Load `is_sleeping` before swapping it, because a load is cheaper and the reactor's thread
        // is usually awake. A relaxed load is enough. The reactor sets `is_sleeping` before it
        // checks `has_pending_wake`. If that check missed our wake-up, our `AcqRel` swap of
        // `has_pending_wake` came later, and made the reactor's write visible here.
        self.is_sleeping.load(Relaxed) && self.is_sleeping.swap(false, Relaxed)
    }

    /// Announces that the reactor's thread is about to sleep. Returns `false` if the thread must
    /// not sleep, because a wake-up is pending.
    #[must_use]
    pub(super) fn try_announce_sleep(&self) -> bool {
        self.is_sleeping.swap(true, Relaxed);
        // Read `has_pending_wake` with a read-modify-write that changes nothing. Unlike a plain
        // load, this is ordered with the swap in each sender's `wake`. So either this thread sees
        // `has_pending_wake` set, or the sender sees `is_sleeping` set.
        if self.has_pending_wake.fetch_or(false, Release) {
            self.announce_awake();
            return false;
        }
        true
    }

    /// Records that the reactor's thread is awake again, so that senders need not write the
    /// eventfd.
    pub(super) fn announce_awake(&self) {
        // Relaxed ordering is enough: a sender that still sees the reactor as sleeping only writes
        // the eventfd once too often.
        self.is_sleeping.swap(false, Relaxed);
    }

    /// Returns whether a wake-up is pending, and clears it. Messages that were published before the
    /// wake-up are visible afterwards.
    #[must_use]
    pub(super) fn take_pending_wake(&self) -> bool {
        // Try a load before the swap: the flag is usually clear, and a load doesn't need the cache
        // line exclusively.
        self.has_pending_wake.load(Relaxed) && self.has_pending_wake.swap(false, Acquire)
    }
}

#[cfg(all(loom, test))]
mod tests {
    use std::sync::atomic::{AtomicUsize as Count, Ordering::SeqCst};

    use loom::sync::Arc;
    use loom::sync::atomic::AtomicUsize;
    use loom::thread::{self, Thread};

    use super::*;

    struct Shared {
        flags: WakeFlags,
        /// Messages published by each sender. Relaxed: the flags must make them visible.
        published: Vec<AtomicUsize>,
    }

    impl Shared {
        /// Uses a thread's unpark token as the eventfd; the token is kept until the thread parks.
        fn send(&self, sender: usize, messages: usize, core: &Thread) {
            for n in 1..=messages {
                self.published[sender].store(n, Relaxed);
                if self.flags.wake() {
                    core.unpark();
                }
            }
        }

        /// Like `Reactor::run_event_loop_turn`, until `want` messages were taken: reads the
        /// mailboxes only after `take_pending_wake` returned true. loom reports a core that stays
        /// parked as a deadlock.
        fn run_core(&self, want: usize) {
            let mut taken = 0;
            while taken < want {
                if self.flags.try_announce_sleep() {
                    thread::park();
                    self.flags.announce_awake();
                }
                if self.flags.take_pending_wake() {
                    taken = self.published.iter().map(|p| p.load(Relaxed)).sum();
                }
            }
        }
    }

    /// Runs a core with `senders` of `messages` each (the first is loom's main thread), in every
    /// interleaving with up to `preemptions` preemptions (without limit if EBB_PROVE=all).
    fn explore(senders: usize, messages: usize, preemptions: Option<usize>) {
        let all = std::env::var("EBB_PROVE").is_ok_and(|v| v == "all");
        let preemptions = preemptions.filter(|_| !all);
        static RUNS: Count = Count::new(0);
        RUNS.store(0, SeqCst);
        let mut model = loom::model::Builder::new();
        model.preemption_bound = preemptions;
        model.check(move || {
            RUNS.fetch_add(1, SeqCst);
            let published = (0..senders).map(|_| AtomicUsize::new(0)).collect();
            let shared = Arc::new(Shared { flags: WakeFlags::new(), published });
            let core = {
                let shared = shared.clone();
                thread::spawn(move || shared.run_core(senders * messages))
            };
            let core = core.thread().clone();
            for id in 1..senders {
                let (shared, core) = (shared.clone(), core.clone());
                thread::spawn(move || shared.send(id, messages, &core));
            }
            shared.send(0, messages, &core);
        });
        let (runs, bound) =
            (RUNS.load(SeqCst), preemptions.map_or("all".into(), |n| n.to_string()));
        println!("senders {senders}, messages {messages}, preemptions {bound}: {runs} executions");
        assert!(runs > senders, "loom explored nothing");
    }

    #[test]
    fn a_message_published_as_the_core_falls_asleep_is_taken() {
        explore(1, 1, None);
        explore(1, 2, Some(4));
    }

    #[test]
    fn two_senders_wake_a_core_in_every_interleaving() {
        explore(2, 1, Some(3));
    }

    #[test]
    fn a_core_falls_asleep_again_and_again_and_misses_nothing() {
        explore(2, 2, Some(2));
    }
}
