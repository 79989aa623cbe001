//! Attacks [`KernelFile`](super::file::KernelFile) from seeds. Programs on two mounts read, stat,
//! append, write and truncate one file, while threads stall and servers die.
//!
//! `kernel.rs` is the model of Linux, and `mount.rs` that of the server around the type under test.
//! Each read is checked: it has no zeros, it has no bytes that were gone before its open, it
//! doesn't end early, and it fails only beside a truncate of which the kernel doesn't know.
//!
//! `EBB_SEED=N` replays a seed, and `EBB_SEEDS=N` runs more. The programs keep out of most that
//! R256 leaves open, but about one seed in 40,000 gets there.

mod kernel;
mod mount;
mod scheduler;

use ebb_client::{Attr, FileHandle, FileKind, InodeId, UnixNanos};
use kernel::{Inode, Kernel, State, Syscalls, Thread};
use mount::Mount;
use scheduler::Scheduler;
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Each write has a value of its own, and none has 0.
type Byte = u8;

const PAGE: u64 = 4;
/// How long a thread may stall if the mount can't see it. Two such stalls are within its wait.
const UNSEEN_STALL_MAX: Duration = Duration::from_millis(10);

/// The file, as the cluster has it.
struct File {
    scheduler: Rc<Scheduler>,
    /// Each state that the file has had, with the time of its start.
    history: RefCell<Vec<(Instant, Vec<Byte>)>>,
    write_count: Cell<Byte>,
    /// The value of the last write through the page cache, which a read may get before it lands.
    cached_write: Cell<Byte>,
    /// The mounts on which programs change the file.
    writers: RefCell<Vec<char>>,
    mounts: RefCell<Vec<(char, Rc<Mount>)>>,
}

impl File {
    fn new(s: &Rc<Scheduler>) -> Self {
        let (write_count, cached_write, writers, mounts) = Default::default();
        let history = vec![(s.now(), vec![1; s.pick(1..6 * PAGE) as usize])].into();
        Self { scheduler: Rc::clone(s), history, write_count, cached_write, writers, mounts }
    }

    fn bytes(&self) -> Vec<Byte> {
        self.history.borrow().last().expect("a first state").1.clone()
    }

    fn attr(&self) -> Attr {
        let ctime = UnixNanos(self.history.borrow().len() as i64);
        Attr { size: self.bytes().len() as u64, ctime, ..Attr::blank(InodeId(7), FileKind::File) }
    }

    fn read(&self, range: Range<u64>) -> Vec<Byte> {
        self.bytes().into_iter().take(range.end as usize).skip(range.start as usize).collect()
    }

    fn new_bytes(&self, length: u64) -> Vec<Byte> {
        self.write_count.update(|count| count + 1);
        vec![1 + self.write_count.get(); length as usize]
    }

    fn is_changed_elsewhere(&self, mount: char) -> bool {
        self.writers.borrow().iter().any(|writer| *writer != mount)
    }

    fn change(&self, by: char, bytes: Vec<Byte>) {
        self.scheduler.note(format_args!("the file becomes {bytes:?}, by {by}'s call"));
        self.history.borrow_mut().push((self.scheduler.now(), bytes));
        for (_, mount) in self.mounts.borrow().iter().filter(|(name, _)| *name != by) {
            mount.refresh_soon();
        }
    }

    /// Appends if there is no `offset`. Returns where the bytes have landed.
    fn write(&self, by: char, offset: Option<u64>, new: &[Byte]) -> u64 {
        let mut bytes = self.bytes();
        let at = offset.map_or(bytes.len(), |offset| offset as usize);
        bytes.splice(at..bytes.len().min(at + new.len()), new.iter().copied());
        self.change(by, bytes);
        at as u64
    }

    /// Never extends the file, because true zeros would hide false ones. Returns the new size.
    fn truncate(&self, by: char, size: u64) -> u64 {
        self.change(by, self.read(0..size));
        self.attr().size
    }

    /// Says what is wrong if a read at `start` has `got`, through an open that began at
    /// `opened_at`.
    fn fault_of_read(&self, opened_at: Instant, start: u64, got: &[Byte]) -> Option<&'static str> {
        let history = self.history.borrow();
        let first = history.iter().rposition(|(since, _)| *since <= opened_at).unwrap_or(0);
        let states = || history[first..].iter().map(|(_, bytes)| bytes);
        let has_landed = |byte| history.iter().any(|(_, bytes)| bytes.contains(byte));
        let is_right = |(byte, at)| {
            states().any(|bytes| bytes.get(at) == Some(byte))
                || *byte == self.cached_write.get() && !has_landed(byte)
        };
        if got.contains(&0) {
            Some("zeros that nobody wrote")
        } else if !got.iter().zip(start as usize..).all(is_right) {
            Some("old bytes after an open")
        } else {
            let is_early = got.is_empty() && states().all(|bytes| start < bytes.len() as u64);
            is_early.then_some("the end of the file comes too early")
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Read,
    Stat,
    Chmod,
    Append,
    /// Writes at the file's start, through the page cache.
    Write,
    Truncate,
}

/// What the programs of a run share.
#[derive(Default)]
struct Run {
    last_handle: Cell<u64>,
    /// Whether an open with O_TRUNC may have overtaken an append of its own mount. The kernel then
    /// gives the file a size that it never had, as after another mount's truncate.
    may_have_overtaken_append: Cell<bool>,
    read_count: Cell<u64>,
    failed_read_count: Cell<u64>,
    fault: Cell<Option<&'static str>>,
}

/// One program's thread.
struct Worker {
    calls: Syscalls,
    file: Rc<File>,
    run: Rc<Run>,
    is_truncated_elsewhere: bool,
    /// Whether no program needs the file's first byte to stay.
    may_empty_file: bool,
    /// Whether a program on the same mount appends.
    has_appender: bool,
    pause_max: Duration,
}

impl Worker {
    async fn open(&self, flags: i32) -> FileHandle {
        self.run.last_handle.update(|last| last + 2);
        let handle = FileHandle(self.run.last_handle.get() + u64::from(flags != libc::O_RDONLY));
        self.calls.open(handle, flags).await;
        handle
    }

    async fn pause(&self) {
        self.calls.thread.sleep(self.file.scheduler.time_up_to(self.pause_max)).await;
    }

    async fn work(self, program: Program) {
        let s = &self.file.scheduler;
        for _ in 0..s.pick(1..4) {
            self.pause().await;
            let opened_at = self.calls.kernel.inode.appends_since.get().unwrap_or(s.now());
            let handle = match program {
                Program::Read => Some(self.open(libc::O_RDONLY).await),
                Program::Append => Some(self.open(libc::O_WRONLY | libc::O_APPEND).await),
                Program::Write | Program::Chmod => Some(self.open(libc::O_RDWR).await),
                Program::Stat | Program::Truncate => None,
            };
            for _ in 0..s.pick(1..if program == Program::Read { 16 } else { 6 }) {
                self.call(program, handle, opened_at).await;
                self.pause().await;
            }
            handle.inspect(|handle| self.calls.close(*handle));
        }
        self.calls.thread.state.set(State::Asleep);
    }

    async fn call(&self, program: Program, handle: Option<FileHandle>, opened_at: Instant) {
        let (s, calls) = (&self.file.scheduler, &self.calls);
        match (program, handle) {
            (Program::Read, Some(handle)) => self.read(handle, opened_at).await,
            (Program::Append, Some(handle)) => {
                calls.append(handle, self.file.new_bytes(s.pick(1..2 * PAGE))).await;
            }
            (Program::Write, Some(handle)) => {
                let length = if self.is_truncated_elsewhere { 1 } else { s.pick(1..PAGE) };
                let bytes = self.file.new_bytes(length);
                self.file.cached_write.set(bytes[0]);
                calls.write_at_start(handle, bytes).await;
            }
            (Program::Truncate, _) if self.may_empty_file && s.one_in(3) => {
                self.run.may_have_overtaken_append.set(self.has_appender);
                calls.close(self.open(libc::O_WRONLY | libc::O_TRUNC).await);
            }
            (Program::Truncate, _) => {
                calls.setattr(Some(s.pick(1..4 * PAGE).min(calls.kernel.inode.size.get()))).await;
            }
            (Program::Chmod, _) => calls.setattr(None).await,
            _ => _ = calls.stat(None).await,
        }
    }

    async fn read(&self, handle: FileHandle, opened_at: Instant) {
        let (s, run, inode) = (&self.file.scheduler, &self.run, &self.calls.kernel.inode);
        let (start, was_unstable) = (s.pick(0..inode.size.get() + 1), inode.is_size_unstable.get());
        let range = start..start + s.pick(1..5 * PAGE);
        let got = self.calls.read(handle, range.clone()).await;
        s.note(format_args!("thread {} reads {got:?} at {range:?}", self.calls.thread.id));
        run.read_count.update(|count| count + 1);
        run.failed_read_count.update(|count| count + u64::from(got.is_none()));
        // The kernel takes no other size until a truncate or a write of its own has returned.
        let has_own_size = was_unstable || inode.resized_at.get() > Some(opened_at);
        let fault = match got {
            Some(got) if got.is_empty() && has_own_size => None,
            Some(got) => self.file.fault_of_read(opened_at, start, &got),
            None if self.is_truncated_elsewhere || run.may_have_overtaken_append.get() => None,
            None => Some("an error that a local disk wouldn't give"),
        };
        if let (Some(why), None) = (fault, run.fault.get()) {
            s.note(format_args!("FAULT: {why}"));
            run.fault.set(fault);
        }
    }
}

/// Runs one seed. Also returns the trace, if `is_traced`.
fn run_seed(seed: u64, is_traced: bool) -> (Rc<Run>, Vec<String>) {
    let (s, run) = (Rc::new(Scheduler::new(seed, is_traced)), Rc::new(Run::default()));
    let file = Rc::new(File::new(&s));
    let truncater = [None, Some('A'), Some('B')][s.pick(0..3) as usize];
    let (has_writes, has_takeovers) = (s.one_in(3), truncater.is_none() && s.one_in(2));
    // The next server waits only some time for the threads that have the last one's replies.
    let is_overloaded = s.one_in(2) && !has_takeovers;
    let stall_max = if is_overloaded { Duration::from_millis(300) } else { UNSEEN_STALL_MAX };
    let pause_max = Duration::from_micros([100, 3_000, 300_000][s.pick(0..3) as usize]);
    let mut last_thread = 0;
    for name in ['A', 'B'] {
        let inode = Inode::default();
        inode.size.set(file.attr().size);
        let (scheduler, drops_after_direct_write) = (Rc::clone(&s), s.one_in(2));
        let kernel = Rc::new(Kernel { name, scheduler, inode, drops_after_direct_write });
        let (mount, is_in_pod) = (Rc::new(Mount::new(&kernel, &file, stall_max)), s.one_in(4));
        file.mounts.borrow_mut().push((name, Rc::clone(&mount)));
        let wanted = [
            (Program::Read, name == 'A'),
            (Program::Read, name == 'A' && s.one_in(2)),
            (Program::Read, s.one_in(4)),
            (Program::Stat, s.one_in(3)),
            (Program::Chmod, s.one_in(8)),
            (Program::Append, s.one_in(2)),
            (Program::Write, has_writes && name == 'A'),
            (Program::Truncate, truncater == Some(name)),
        ];
        for (program, _) in wanted.into_iter().filter(|(_, is_wanted)| *is_wanted) {
            if [Program::Append, Program::Write, Program::Truncate].contains(&program) {
                file.writers.borrow_mut().push(name);
            }
            last_thread += 1;
            s.note(format_args!("thread {last_thread} is {program:?} on {name}; pod: {is_in_pod}"));
            let thread = Thread::new(&s, last_thread, !is_in_pod, stall_max);
            let worker = Worker {
                calls: Syscalls { thread, kernel: Rc::clone(&kernel), mount: Rc::clone(&mount) },
                file: Rc::clone(&file),
                run: Rc::clone(&run),
                is_truncated_elsewhere: truncater.is_some_and(|other| other != name),
                may_empty_file: !has_writes,
                has_appender: wanted.contains(&(Program::Append, true)),
                pause_max,
            };
            s.spawn(worker.work(program));
        }
        if has_takeovers {
            let (scheduler, after) = (Rc::clone(&s), s.time_up_to(pause_max * 10));
            s.spawn(async move {
                scheduler.sleep(after).await;
                mount.take_over().await;
            });
        }
    }
    if !s.run() || !file.mounts.borrow().iter().all(|(_, mount)| mount.is_idle()) {
        run.fault.update(|fault| fault.or(Some("a call or an action never ends")));
    }
    file.mounts.take();
    (run, s.trace.take().unwrap_or_default())
}

fn number_in(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().expect("a number"))
}

#[test]
fn no_read_has_false_zeros_or_old_bytes() {
    let all = 0..number_in("EBB_SEEDS").unwrap_or(2_000);
    let (mut reads, mut failed_reads) = (0, 0);
    for seed in number_in("EBB_SEED").map_or(all, |seed| seed..seed + 1) {
        let (run, _) = run_seed(seed, false);
        if let Some(why) = run.fault.get() {
            let (_, trace) = run_seed(seed, true);
            let end = trace.iter().position(|line| line.contains("FAULT")).unwrap_or(trace.len());
            panic!("{}\n{why}; replay with EBB_SEED={seed}", trace[..end].join("\n"));
        }
        reads += run.read_count.get();
        failed_reads += run.failed_read_count.get();
    }
    println!("{failed_reads} of {reads} reads have failed beside a truncate");
}

#[test]
fn rare_races_show_no_zeros() {
    for (seed, race) in [
        (8_670, "a page is dropped and read again, before its write has arrived"),
        (32_332, "a reader takes that page while it is dropped once more"),
        (18_147, "an unseen appender waits for the earlier of two reads"),
        (10_401, "a stat with a lower size clears a page late"),
        (49_463, "it waits for a read of that page"),
        (26_639, "a stat brings a write's size before the writer does"),
    ] {
        assert_eq!(run_seed(seed, false).0.fault.get(), None, "{race}: EBB_SEED={seed}");
    }
}

#[test]
fn a_seed_replays() {
    assert_eq!(run_seed(5, true).1, run_seed(5, true).1);
}
