//! A simulated process: a tokio runtime that the scheduler runs in turns, and that can be paused
//! and killed.
//!
//! tokio runs its tasks in rounds, and calls `epoll_wait` after each. A turn ends when that call
//! would sleep, or after a few rounds. No time passes during a turn. Instead, each round keeps the
//! process busy for a moment afterwards. So a process with much work falls behind.

use super::heap::{self, HeapAccount};
use super::libc_hooks::{CLOCKS, Clocks, LAST_EVENTFD};
use super::machine::Machine;
use super::scheduler::{EventKey, cancel, now, rng, schedule};
use super::{tcp, trace};
use ebb_rpc::host::{self, Host, Listener, ProcessLocals, Stream};
use ebb_rpc::tcp_counters::TcpCounters;
use futures::FutureExt;
use futures::future::{BoxFuture, LocalBoxFuture};
use rand::RngExt;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::runtime::{Builder, LocalOptions, LocalRuntime, RuntimeMetrics};
use tokio::sync::oneshot;

/// A turn ends after this many rounds, so that a process that never sleeps lets time pass.
const ROUNDS_PER_TURN_MAX: u32 = 8;
/// What the monotonic clocks show at the start of a run. They agree in all processes.
const UPTIME_AT_START: Duration = Duration::from_secs(100_000);

/// A handle of a simulated process. It stays valid after the process has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(usize);

struct ProcessState {
    name: &'static str,
    host: &'static SimulatedHost,
    heap: &'static HeapAccount,
    /// `None` during the process's turn, and after its end.
    runtime: Option<LocalRuntime>,
    /// `None` after the process's end, because it keeps the runtime's descriptors open.
    metrics: Option<RuntimeMetrics>,
    eventfd: i32,
    /// The futures that become tasks in the next turn.
    new_tasks: Vec<LocalBoxFuture<'static, ()>>,
    next_turn: Option<EventKey>,
    busy_until: Duration,
    cpu_time: Duration,
    is_paused: bool,
    stalled_until: Duration,
    is_killed: bool,
}

/// The state of the running process's turn.
#[derive(Default)]
struct Turn {
    /// Ends the turn.
    waker: Option<Waker>,
    rounds: u32,
    is_over: bool,
    /// How long the process wants to sleep. `None`: until it is woken.
    sleep: Option<Duration>,
}

thread_local! {
    static PROCESSES: RefCell<Vec<ProcessState>> = RefCell::default();
    static PROCESS_BY_EVENTFD: RefCell<BTreeMap<i32, Process>> = RefCell::default();
    static CURRENT: Cell<Option<(Process, &'static str)>> = const { Cell::new(None) };
    static TURN: RefCell<Turn> = RefCell::default();
}

impl Process {
    pub(super) fn start(machine: Machine, name: &str) -> Self {
        let runtime =
            Builder::new_current_thread().enable_all().build_local(LocalOptions::default());
        let runtime = runtime.expect("a runtime; is `ulimit -n` too low?");
        let eventfd = LAST_EVENTFD.take().expect("tokio makes an eventfd for each runtime");
        let process = Self(PROCESSES.with_borrow(Vec::len));
        let host = SimulatedHost { machine, locals: ProcessLocals::new() };
        let state = ProcessState {
            name: name.to_owned().leak(),
            host: Box::leak(Box::new(host)),
            heap: Box::leak(Box::<HeapAccount>::default()),
            metrics: Some(runtime.metrics()),
            runtime: Some(runtime),
            eventfd,
            new_tasks: Vec::new(),
            next_turn: None,
            busy_until: Duration::ZERO,
            cpu_time: Duration::ZERO,
            is_paused: false,
            stalled_until: Duration::ZERO,
            is_killed: false,
        };
        PROCESSES.with_borrow_mut(|all| all.push(state));
        PROCESS_BY_EVENTFD.with_borrow_mut(|all| all.insert(eventfd, process));
        process.spawn_detached(async { ebb_rpc::awake::spawn_clock_tick_task() });
        process
    }

    /// Returns the process in which the caller runs.
    pub fn current() -> Self {
        CURRENT.get().expect("the caller runs in a simulated process").0
    }

    fn with<T>(self, f: impl FnOnce(&mut ProcessState) -> T) -> T {
        PROCESSES.with_borrow_mut(|all| f(&mut all[self.0]))
    }

    pub fn name(self) -> &'static str {
        self.with(|state| state.name)
    }

    pub fn machine(self) -> Machine {
        self.with(|state| state.host.machine)
    }

    /// Returns the most bytes that the process has had allocated at one time.
    pub fn heap_peak_bytes(self) -> u64 {
        self.with(|state| state.heap.peak_bytes())
    }

    /// Whether the process has not been killed. It also lives on when it has no task.
    pub fn is_alive(self) -> bool {
        self.with(|state| !state.is_killed)
    }

    /// Starts a task in this process, and returns a future of its result. The result is `None` if
    /// the process is killed first. The task goes on if the returned future is dropped.
    pub fn spawn<T: 'static, F: Future<Output = T> + 'static>(
        self,
        task: F,
    ) -> impl Future<Output = Option<T>> + use<T, F> {
        let (sender, result) = oneshot::channel();
        self.spawn_detached(task.map(|value| drop(sender.send(value))));
        result.map(Result::ok)
    }

    /// Starts a task in this process, unless the process has been killed.
    pub fn spawn_detached(self, task: impl Future<Output = ()> + 'static) {
        if self.is_alive() {
            self.with(|state| state.new_tasks.push(Box::pin(task)));
            self.schedule_turn(now());
        }
    }

    /// Stops the process, as SIGSTOP does. Its connections still take bytes until they are full.
    pub fn pause(self) {
        self.with(|state| state.is_paused = true);
    }

    /// Lets a paused process go on.
    pub fn resume(self) {
        self.with(|state| state.is_paused = false);
        self.schedule_turn(now());
    }

    /// Gives the process no turn for `time`. Unlike a pause, nothing ends this sooner.
    pub fn stall(self, time: Duration) {
        self.with(|state| state.stalled_until = now() + time);
        schedule(now() + time, move || self.schedule_turn(now()));
    }

    /// Ends the process, as SIGKILL does: no task runs again, and its connections close. A process
    /// that kills itself finishes its turn.
    ///
    /// The tasks are dropped, so their destructors run. These send nothing. A simulated disk must
    /// be cut off before, so that they write nothing either.
    pub fn kill(self) {
        self.with(|state| state.is_killed = true);
        schedule(now(), move || self.drop_tasks());
    }

    /// Like [`Self::kill`], but the tasks are never dropped, and so the connections stay open.
    pub fn freeze(self) {
        self.with(|state| state.is_killed = true);
    }

    fn drop_tasks(self) {
        let (runtime, tasks, eventfd) =
            self.with(|s| (s.runtime.take(), std::mem::take(&mut s.new_tasks), s.eventfd));
        let Some(runtime) = runtime else { return };
        self.with(|state| state.metrics = None);
        PROCESS_BY_EVENTFD.with_borrow_mut(|all| all.remove(&eventfd));
        self.enter();
        {
            let _context = runtime.enter();
            drop(tasks);
        }
        drop(runtime);
        leave();
    }

    /// Gives the process a turn at `time` or when it is no longer busy, unless it has one earlier.
    fn schedule_turn(self, time: Duration) {
        self.with(|state| {
            let time = time.max(state.busy_until);
            if state.next_turn.is_none_or(|(planned, _)| planned > time) {
                let key = schedule(time, move || self.run_turn());
                if let Some(later) = state.next_turn.replace(key) {
                    cancel(later);
                }
            }
        });
    }

    /// Makes this the process whose host, heap and clocks the thread sees.
    fn enter(self) {
        let (name, host, cpu_time) = self.with(|state| (state.name, state.host, state.cpu_time));
        CURRENT.set(Some((self, name)));
        heap::set_owner(Some(self.with(|state| state.heap)));
        host::enter(host);
        let (since_boot, since_1970) = (UPTIME_AT_START + now(), host.machine.wall_clock());
        CLOCKS.set(Some(Clocks { since_boot, since_1970, cpu_time }));
    }

    fn run_turn(self) {
        let taken = self.with(|state| {
            state.next_turn = None;
            let may_run = !state.is_paused && !state.is_killed && state.stalled_until <= now();
            let runtime = state.runtime.take_if(|_| may_run)?;
            Some((runtime, std::mem::take(&mut state.new_tasks)))
        });
        let Some((runtime, mut new_tasks)) = taken else { return };
        trace::note(self.0 as u64);
        self.enter();
        runtime.block_on(std::future::poll_fn(|cx| {
            for task in new_tasks.drain(..) {
                tokio::task::spawn_local(task);
            }
            TURN.with_borrow_mut(|turn| {
                turn.waker.get_or_insert_with(|| cx.waker().clone());
                if turn.is_over { Poll::Ready(()) } else { Poll::Pending }
            })
        }));
        leave();
        let turn = TURN.take();
        let cost =
            (self.machine().round_time() * turn.rounds).mul_f32(rng().random_range(0.5..1.5));
        self.with(|state| {
            state.runtime = Some(runtime);
            state.cpu_time += cost;
            state.busy_until = now() + cost;
        });
        if let Some(sleep) = turn.sleep {
            self.schedule_turn(now() + sleep);
        }
    }
}

/// Ends what [`Process::enter`] has begun.
fn leave() {
    CURRENT.set(None);
    heap::set_owner(None);
}

/// Called when the running process has ended a round of its tasks, and would sleep for `sleep`.
pub(super) fn end_round(sleep: Option<Duration>) {
    let waker = TURN.with_borrow_mut(|turn| {
        turn.rounds += 1;
        turn.sleep = sleep;
        turn.is_over = sleep != Some(Duration::ZERO) || turn.rounds >= ROUNDS_PER_TURN_MAX;
        turn.waker.clone().filter(|_| turn.is_over)
    });
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// Gives a turn to each process whose tasks another one has woken. tokio writes to its eventfd only
/// while the runtime is parked, and between its turns it is not.
pub(super) fn schedule_woken_processes() {
    let is_woken = |state: &ProcessState| {
        state.metrics.as_ref().is_some_and(|metrics| metrics.global_queue_depth() > 0)
            && !(state.is_paused || state.is_killed || state.stalled_until > now())
    };
    let woken = PROCESSES
        .with_borrow(|all| Vec::from_iter((0..all.len()).filter(|at| is_woken(&all[*at]))));
    woken.into_iter().for_each(|at| Process(at).schedule_turn(now()));
}

/// If `fd` is the eventfd of a process's runtime, gives that process a turn and returns `true`.
pub(super) fn wake_owner_of_eventfd(fd: i32) -> bool {
    let owner = PROCESS_BY_EVENTFD.with_borrow(|all| all.get(&fd).copied());
    owner.map(|process| process.schedule_turn(now())).is_some()
}

pub(super) fn current_name() -> &'static str {
    CURRENT.get().map_or("os", |(_, name)| name)
}

/// Whether the caller is a destructor of a killed process, or the rest of its last turn.
pub(super) fn is_current_killed() -> bool {
    CURRENT.get().is_some_and(|(process, _)| !process.is_alive())
}

/// Returns the processes that live on a machine.
pub(super) fn living_on(machine: Machine) -> Vec<Process> {
    PROCESSES.with_borrow(|all| {
        let lives_there = |i: &usize| !all[*i].is_killed && all[*i].host.machine == machine;
        (0..all.len()).filter(lives_there).map(Process).collect()
    })
}

/// Drops all processes, at the end of a run.
pub(super) fn end_all() {
    let all = || (0..PROCESSES.with_borrow(Vec::len)).map(Process);
    all().for_each(|process| process.with(|state| state.is_killed = true));
    all().for_each(Process::drop_tasks);
}

struct SimulatedHost {
    machine: Machine,
    locals: ProcessLocals,
}

impl Host for SimulatedHost {
    fn name(&self) -> String {
        self.machine.name().to_owned()
    }

    fn network_namespace(&self) -> Option<String> {
        Some(self.name())
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(tcp::connect(self.machine, address))
    }

    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move { tcp::bind(self.machine, address) })
    }

    fn look_up<'a>(&'a self, host: &'a str) -> BoxFuture<'a, Vec<IpAddr>> {
        Box::pin(async { Vec::from_iter(Machine::find(host).map(|machine| machine.ip().into())) })
    }

    fn tcp_counters(&self) -> BoxFuture<'_, io::Result<Vec<TcpCounters>>> {
        Box::pin(async { Ok(self.machine.tcp_counters()) })
    }

    fn read_text_file(&self, path: &Path) -> io::Result<String> {
        self.machine.text_file(path).ok_or(io::ErrorKind::NotFound.into())
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::spawn(async { work() });
    }

    fn process_locals(&self) -> &ProcessLocals {
        &self.locals
    }
}
