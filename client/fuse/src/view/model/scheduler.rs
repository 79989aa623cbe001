//! Runs the model's threads in an order that a seed decides, on a clock of its own.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// A run that takes more rounds has hung.
const ROUNDS_MAX: usize = 200_000;

type Task = Pin<Box<dyn Future<Output = ()>>>;

pub(super) struct Scheduler {
    random: RefCell<StdRng>,
    start: Instant,
    elapsed: Cell<Duration>,
    next_timer: Cell<Option<Duration>>,
    has_progressed: Cell<bool>,
    spawned: RefCell<Vec<Task>>,
    /// `None` for a run without a trace, which is faster.
    pub(super) trace: RefCell<Option<Vec<String>>>,
}

impl Scheduler {
    pub(super) fn new(seed: u64, is_traced: bool) -> Self {
        let (elapsed, next_timer, has_progressed, spawned) = Default::default();
        let (random, start) = (StdRng::seed_from_u64(seed).into(), Instant::now());
        let trace = is_traced.then(Vec::new).into();
        Self { random, start, elapsed, next_timer, has_progressed, spawned, trace }
    }

    pub(super) fn now(&self) -> Instant {
        self.start + self.elapsed.get()
    }

    pub(super) fn pick(&self, range: Range<u64>) -> u64 {
        self.random.borrow_mut().random_range(range)
    }

    pub(super) fn one_in(&self, count: u64) -> bool {
        self.pick(0..count) == 0
    }

    /// A time of up to `longest`. Each order of magnitude from 1 µs on is about as likely.
    pub(super) fn time_up_to(&self, longest: Duration) -> Duration {
        let halvings = self.pick(0..u64::from(longest.as_micros().ilog2()) + 1);
        Duration::from_nanos(self.pick(1..longest.as_nanos() as u64 >> halvings))
    }

    pub(super) fn note(&self, text: std::fmt::Arguments<'_>) {
        if let Some(trace) = &mut *self.trace.borrow_mut() {
            trace.push(format!("{:>12.6} {text}", self.elapsed.get().as_secs_f64()));
        }
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawned.borrow_mut().push(Box::pin(task));
        self.has_progressed.set(true);
    }

    pub(super) async fn until(&self, mut is_ready: impl FnMut() -> bool) {
        poll_fn(|_| if is_ready() { Poll::Ready(()) } else { Poll::Pending }).await;
        self.has_progressed.set(true);
    }

    pub(super) async fn sleep(&self, time: Duration) {
        let end = self.elapsed.get() + time;
        let has_ended = || {
            let is_due = end <= self.elapsed.get();
            if !is_due {
                self.next_timer.update(|next| Some(next.map_or(end, |next| next.min(end))));
            }
            is_due
        };
        self.until(has_ended).await;
    }

    /// Runs until all tasks have ended. Returns `false` if some never do.
    pub(super) fn run(&self) -> bool {
        let (mut tasks, mut context) = (Vec::new(), Context::from_waker(Waker::noop()));
        for _ in 0..ROUNDS_MAX {
            tasks.append(&mut self.spawned.borrow_mut());
            self.has_progressed.set(false);
            self.next_timer.set(None);
            tasks.retain_mut(|task: &mut Task| task.as_mut().poll(&mut context).is_pending());
            match self.next_timer.get() {
                _ if self.has_progressed.get() => {}
                Some(next) => self.elapsed.set(next),
                None => break,
            }
        }
        tasks.is_empty()
    }
}
