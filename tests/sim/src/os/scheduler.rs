//! Runs a simulation: the queue of events, the simulated time, and the only source of randomness.

use super::libc_hooks::{CLOCKS, Clocks};
use super::machine::Machine;
use super::{process, trace};
use rand::{Rng, TryRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;
use tokio::sync::oneshot;

/// The stack of the simulation's thread. Unoptimised futures need more than a thread's default.
const STACK_BYTES: usize = 256 << 20;

/// The time of an event, and a number that orders events of the same time.
pub(super) type EventKey = (Duration, u64);

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static RNG_STATE: Cell<u64> = const { Cell::new(0) };
    static EVENTS: RefCell<BTreeMap<EventKey, Box<dyn FnOnce()>>> = RefCell::default();
    static EVENT_COUNT: Cell<u64> = const { Cell::new(0) };
    static FAILURE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// The settings of one run.
#[derive(Clone, Debug)]
pub struct RunOptions {
    pub seed: u64,
    /// The run fails when this much simulated time has passed.
    pub time_limit: Duration,
    /// Whether each line of the trace is printed at once. That doesn't change the run.
    pub prints_trace: bool,
}

impl RunOptions {
    /// Returns the options for `seed`, with a limit of six hours. `EBB_SIM_TRACE` prints the trace.
    pub fn new(seed: u64) -> Self {
        let prints_trace = std::env::var_os("EBB_SIM_TRACE").is_some();
        Self { seed, time_limit: Duration::from_secs(6 * 3600), prints_trace }
    }
}

/// What a run has done.
#[derive(Debug)]
pub struct Outcome<T> {
    /// The result of the main future, or the first failure. A panic in any process is a failure.
    pub result: Result<T, String>,
    pub simulated_time: Duration,
    /// A hash of the time and the size of each TCP segment, of each turn of a process, and of all
    /// that [`note`](super::note) got. Runs with the same hash were the same.
    pub trace_hash: u64,
    /// The end of the trace.
    pub last_lines: Vec<String>,
    /// The sums of [`count`](super::count).
    pub counts: BTreeMap<&'static str, u64>,
}

/// Runs `main` in a process of the machine "test", until it ends or something fails.
///
/// The seed replays the run if no tokio runtime was made before in this program, because tokio
/// seeds each runtime with a counter.
pub fn run<T, F>(options: RunOptions, main: impl FnOnce() -> F + Send) -> Outcome<T>
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    static PANIC_HOOK: Once = Once::new();
    PANIC_HOOK.call_once(make_panics_fail_the_run);
    // Each process takes five descriptors.
    ebb_rpc::limits::raise_open_files_limit();
    // A new thread has no hasher and no generator that was seeded before the run.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("simulation".into()).stack_size(STACK_BYTES);
        let thread = thread.spawn_scoped(scope, || run_on_this_thread(&options, main));
        thread.expect("a thread").join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn run_on_this_thread<T: 'static, F>(options: &RunOptions, main: impl FnOnce() -> F) -> Outcome<T>
where
    F: Future<Output = T> + 'static,
{
    let _logs = trace::begin(options.prints_trace);
    RNG_STATE.set(options.seed);
    CLOCKS.set(Some(Clocks::default()));
    let output = Arc::new(Mutex::new(None));
    let (main, sink) = (main(), Arc::clone(&output));
    Machine::new("test").start_process("test").spawn_detached(async move {
        let value = main.await;
        *sink.lock().expect("no panic") = Some(value);
    });
    let result = loop {
        if let Some(failure) = FAILURE.with_borrow(Clone::clone) {
            break Err(failure);
        }
        if let Some(value) = output.lock().expect("no panic").take() {
            break Ok(value);
        }
        match EVENTS.with_borrow_mut(BTreeMap::pop_first) {
            Some(((time, _), event)) if time <= options.time_limit => {
                NOW.set(time);
                event();
                process::schedule_woken_processes();
            }
            _ => fail(format!("the run has not ended within {:?}", options.time_limit)),
        }
    };
    let (trace_hash, last_lines, counts) = trace::end();
    process::end_all();
    // The events go now, because they may need the thread's other variables when they are dropped.
    while let Some(event) = EVENTS.with_borrow_mut(BTreeMap::pop_first) {
        drop(event);
    }
    super::tcp::end_all();
    CLOCKS.set(None);
    Outcome { result, simulated_time: now(), trace_hash, last_lines, counts }
}

fn make_panics_fail_the_run() {
    let previous = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if CLOCKS.get().is_some() {
            fail(panic.to_string());
        }
        previous(panic);
    }));
}

/// Ends the run with a failure, after the running process's turn. Only the first failure counts.
pub fn fail(why: impl std::fmt::Display) {
    let failure = format!("at {:.3} s in {}: {why}", now().as_secs_f64(), process::current_name());
    FAILURE.set(FAILURE.take().or(Some(failure)));
}

/// Returns the simulated time since the start of the run. It stands still during a process's turn.
pub fn now() -> Duration {
    NOW.get()
}

/// Makes `event` run at `time`, or at once if that has passed. It runs outside of any process.
pub(super) fn schedule(time: Duration, event: impl FnOnce() + 'static) -> EventKey {
    let key = (time.max(now()), EVENT_COUNT.replace(EVENT_COUNT.get() + 1));
    EVENTS.with_borrow_mut(|events| events.insert(key, Box::new(event)));
    key
}

pub(super) fn cancel(key: EventKey) {
    drop(EVENTS.with_borrow_mut(|events| events.remove(&key)));
}

/// Waits for exactly `time`. tokio's `sleep` works, too, but rounds up to whole milliseconds.
pub async fn sleep(time: Duration) {
    let (sender, passed) = oneshot::channel();
    schedule(now() + time, move || sender.send(()).unwrap_or_default());
    let _ = passed.await;
}

/// Returns the run's random generator. Use it through [`rand::RngExt`].
pub fn rng() -> SeededRng {
    SeededRng(())
}

/// Runs `draw` with a stream of random numbers of its own, which also follows from the seed. Later
/// draws are the same as without this call, so a new choice leaves the seeds' other plans alone.
pub fn with_separate_rng<T>(draw: impl FnOnce() -> T) -> T {
    let state = RNG_STATE.get();
    RNG_STATE.set(rng().next_u64());
    let drawn = draw();
    RNG_STATE.set(state);
    drawn
}

/// Returns a random one of `choices`, which must not be empty.
pub fn pick<T: Clone>(choices: &[T]) -> T {
    choices[rand::RngExt::random_range(&mut rng(), 0..choices.len())].clone()
}

/// A handle of the run's random generator, which is SplitMix64 (Steele, Lea and Flood, 2014).
#[derive(Clone, Copy, Debug)]
pub struct SeededRng(());

impl TryRng for SeededRng {
    type Error = Infallible;

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        RNG_STATE.set(RNG_STATE.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mut mixed = RNG_STATE.get();
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Ok(mixed ^ (mixed >> 31))
    }

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.next_u64() >> 32) as u32)
    }

    fn try_fill_bytes(&mut self, into: &mut [u8]) -> Result<(), Infallible> {
        rand::rand_core::utils::fill_bytes_via_next_word(into, || self.try_next_u64())
    }
}
