//! The clock for timeouts of peers (PROTOCOL R101). It counts only time in which this process runs.
//!
//! A process that was stopped, swapped out or frozen with its machine has received nothing
//! meanwhile. By the machine's clock all its peers would have timed out. So a thread ticks, and
//! this clock never gets more than [`LEAD`] ahead of the last tick. The time is thus correct right
//! after a stall, even before the next tick.
//!
//! An overloaded server also reads its peers' messages too late, or not at all. So in a server the
//! tokio runtime ticks instead of the thread, and only while its tasks run without much delay.
//!
//! This clock is never fast, so it may also time the wait for the end of another process's lease. A
//! lease that this process holds must use the machine's clock.
//!
//! A forked child doesn't inherit the thread. So a caller that finds the clock stopped starts the
//! thread, if this process has none. No lock is used, because it could be held at the time of the
//! fork.

use std::ops::Add;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// Time between two ticks.
const TICK: Duration = Duration::from_millis(250);
/// How far the clock may run ahead of the last tick. So one stall counts for at most this time.
const LEAD: Duration = Duration::from_secs(1);

/// A runtime is overloaded if a task needs longer than this to be scheduled [`STEPS`] times.
/// Connecting and sending a heartbeat takes as many steps, and a data node has twice this time for
/// it.
const LAG_MAX: Duration = Duration::from_millis(500);
const STEPS: usize = 5;
/// This many late ticks in a row cause a warning. One stall causes one late tick.
const LATE_TICKS_WARNED: u64 = 3;
/// While ticks are late, only one in this many advances the clock. That is enough time to hear from
/// a live peer. The clock must not stop for good, because a dead peer must be noticed eventually:
/// the retries of its clients may be the cause of the overload.
const LATE_TICKS_PER_TICK: u64 = 8;
/// Minimum pause between two checks of a deadline. It prevents a busy loop while the clock is
/// stopped.
const RECHECK_MIN: Duration = Duration::from_millis(50);

/// The state of the clock. Its caller passes the machine's time, in ns.
struct Clock {
    /// The time of all stalls before the last tick.
    stalled_ns: AtomicU64,
    /// The clock stops here until the next tick.
    limit_ns: AtomicU64,
}

impl Clock {
    fn new() -> Self {
        Self { stalled_ns: AtomicU64::new(0), limit_ns: AtomicU64::new(LEAD.as_nanos() as u64) }
    }

    /// The time awake, and the time of all stalls. The order of the reads keeps the clock from
    /// going back, wherever the caller is stopped.
    fn read(&self, machine_ns: impl FnOnce() -> u64) -> (u64, u64) {
        let (limit, stalled) = (self.limit_ns.load(SeqCst), self.stalled_ns.load(SeqCst));
        let machine = machine_ns();
        let awake = machine.saturating_sub(stalled).min(limit);
        (awake, machine - awake)
    }

    /// One thread at a time may call this.
    fn tick(&self, machine_ns: impl FnOnce() -> u64) {
        let (awake, stalled) = self.read(machine_ns);
        self.stalled_ns.store(stalled, SeqCst);
        self.limit_ns.store(awake + LEAD.as_nanos() as u64, SeqCst);
    }
}

/// The clock of this process.
struct Process {
    begun: std::time::Instant,
    clock: Clock,
    /// Whether a runtime ticks, in place of the thread.
    has_runtime: AtomicBool,
    /// The id of the process that has started the thread.
    started_by: AtomicU32,
    /// The id of the process that is in a tick, or 0.
    ticking: AtomicU32,
}

static PROCESS: LazyLock<Process> = LazyLock::new(|| Process {
    begun: std::time::Instant::now(),
    clock: Clock::new(),
    has_runtime: AtomicBool::new(false),
    started_by: AtomicU32::new(0),
    ticking: AtomicU32::new(0),
});

impl Process {
    fn machine_ns(&self) -> u64 {
        self.begun.elapsed().as_nanos() as u64
    }

    fn read(&'static self) -> (u64, u64) {
        let (awake, stalled) = self.clock.read(|| self.machine_ns());
        if awake >= self.clock.limit_ns.load(SeqCst) || self.started_by.load(SeqCst) == 0 {
            self.start();
        }
        (awake, stalled)
    }

    /// Starts the thread, once in each process.
    fn start(&'static self) {
        let pid = std::process::id();
        if self.started_by.swap(pid, SeqCst) == pid {
            return;
        }
        let ticks = std::thread::Builder::new().name("ebb-awake".into()).spawn(|| {
            while !self.has_runtime.load(SeqCst) {
                self.tick();
                std::thread::sleep(TICK);
            }
        });
        if let Err(error) = ticks {
            tracing::warn!(%error, "no thread for the clock: stalls count against deadlines");
            self.clock.limit_ns.store(u64::MAX, SeqCst);
        }
    }

    /// Does nothing while another thread of this process ticks.
    fn tick(&self) {
        let pid = std::process::id();
        if self.ticking.swap(pid, SeqCst) != pid {
            self.clock.tick(|| self.machine_ns());
            self.ticking.store(0, SeqCst);
        }
    }
}

/// From now on, time in which the caller's runtime is blocked or overloaded also counts as a stall.
/// Typical causes are logging to a disk that hangs, and too many clients. The runtime must live as
/// long as the process.
pub fn follow_runtime() {
    tokio::spawn(async {
        PROCESS.has_runtime.store(true, SeqCst);
        let mut late_ticks = 0;
        loop {
            if late_ticks % LATE_TICKS_PER_TICK == 0 {
                PROCESS.tick();
            }
            if late_ticks == LATE_TICKS_WARNED {
                tracing::warn!("this server can't keep up; until it does, its timeouts are longer");
            }
            let due = std::time::Instant::now() + TICK;
            tokio::time::sleep(TICK).await;
            for _ in 1..STEPS {
                tokio::task::yield_now().await;
            }
            late_ticks = if due.elapsed() > LAG_MAX { late_ticks + 1 } else { 0 };
        }
    });
}

/// The time of all stalls of this process so far.
pub fn stalled() -> Duration {
    Duration::from_nanos(PROCESS.read().1)
}

/// A time on this clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(Duration);

impl Instant {
    /// The present time.
    pub fn now() -> Self {
        Self(Duration::from_nanos(PROCESS.read().0))
    }

    /// The time that this process has run since then.
    pub fn elapsed(self) -> Duration {
        Self::now().0.saturating_sub(self.0)
    }

    /// The time until this instant; zero if it has passed.
    pub fn left(self) -> Duration {
        self.0.saturating_sub(Self::now().0)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, time: Duration) -> Self {
        Self(self.0.saturating_add(time))
    }
}

/// The error of [`timeout`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Elapsed;

/// Like [`tokio::time::timeout`], on this clock.
pub fn timeout<F: Future>(
    limit: Duration,
    work: F,
) -> impl Future<Output = Result<F::Output, Elapsed>> {
    timeout_at(Instant::now() + limit, work)
}

/// Like [`tokio::time::timeout_at`], on this clock.
pub async fn timeout_at<F: Future>(deadline: Instant, work: F) -> Result<F::Output, Elapsed> {
    let mut work = std::pin::pin!(work);
    let mut pause = deadline.left();
    loop {
        match tokio::time::timeout(pause, &mut work).await {
            Ok(output) => return Ok(output),
            Err(_) if deadline.left().is_zero() => return Err(Elapsed),
            Err(_) => pause = deadline.left().max(RECHECK_MIN),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn a_stall_counts_as_one_second_before_and_after_the_next_tick() {
        let clock = Clock::new();
        for ms in (0..=10_000).step_by(250) {
            clock.tick(|| ms * MS);
        }
        assert_eq!(clock.read(|| 10_900 * MS), (10_900 * MS, 0), "a late tick is no stall");
        assert_eq!(clock.read(|| 52_000 * MS), (11_000 * MS, 41_000 * MS));
        clock.tick(|| 52_000 * MS);
        assert_eq!(clock.read(|| 52_000 * MS), (11_000 * MS, 41_000 * MS));
        assert_eq!(clock.read(|| 52_200 * MS), (11_200 * MS, 41_000 * MS));
    }
}
