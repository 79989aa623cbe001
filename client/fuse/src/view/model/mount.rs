//! A mount's server in the model. It calls [`KernelFile`] as `requests/` does, and carries out its
//! actions on the model of the kernel.

use super::kernel::{Kernel, Reply, Request, State, Thread};
use super::scheduler::Scheduler;
use super::{Byte, File, PAGE};
use crate::view::file::KernelFile;
use crate::view::pages::Pages;
use crate::view::pages::events::{
    ALL_PAGES, Action, Ask, CallId, CallKind, Caller, Job, KernelOpen, Outcome, SizeReply, Tail,
    ThreadState, Verdict,
};
use ebb_client::{Attr, FileHandle};
use futures::FutureExt;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

const NODE: u64 = 7;
/// As in `view/timeouts.rs`.
const ATTR_TTL: Duration = Duration::from_millis(30);

type ReplyHandler = Box<dyn FnOnce(Reply)>;

/// A request without a reply. The kernel resends it to the next server.
struct Pending {
    thread: Rc<Thread>,
    request: Request,
    /// The result of a change. The journal keeps a change from running twice.
    result: Cell<Option<u64>>,
    on_reply: Cell<Option<ReplyHandler>>,
}

impl Pending {
    fn change_once(&self, change: impl FnOnce() -> u64) -> u64 {
        let result = self.result.get().unwrap_or_else(change);
        self.result.set(Some(result));
        result
    }
}

pub(super) struct Mount {
    name: char,
    scheduler: Rc<Scheduler>,
    kernel: Rc<Kernel>,
    file: Rc<File>,
    /// The longest time for which a thread of the server gets no processor.
    stall_max: Duration,
    view: RefCell<KernelFile>,
    last_id: Cell<CallId>,
    pending: RefCell<Vec<Rc<Pending>>>,
    opens: RefCell<BTreeSet<FileHandle>>,
    threads: RefCell<BTreeMap<u32, Rc<Thread>>>,
    job_thread: RefCell<Option<Rc<Thread>>>,
    /// Counts the server processes. `None` between two.
    server: Cell<Option<u32>>,
    is_refresh_due: Cell<bool>,
}

impl Mount {
    pub(super) fn new(kernel: &Rc<Kernel>, file: &Rc<File>, stall_max: Duration) -> Self {
        let (last_id, pending, opens, threads, job_thread, is_refresh_due) = Default::default();
        let mut view = KernelFile::new(PAGE);
        view.record_sent_attrs(NODE, &file.attr(), file.scheduler.now());
        Self {
            name: kernel.name,
            scheduler: Rc::clone(&file.scheduler),
            kernel: Rc::clone(kernel),
            file: Rc::clone(file),
            stall_max,
            view: view.into(),
            last_id,
            pending,
            opens,
            threads,
            job_thread,
            server: Some(0).into(),
            is_refresh_due,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.view.borrow().is_busy()
    }

    fn note(&self, text: std::fmt::Arguments<'_>) {
        self.scheduler.note(format_args!("{} {text}", self.name));
    }

    fn new_thread(&self) -> Rc<Thread> {
        Thread::new(&self.scheduler, 0, true, self.stall_max)
    }

    async fn pause(&self) {
        self.new_thread().step().await;
    }

    /// Runs a task of the server, which ends with that process.
    fn spawn<F: Future<Output = ()> + 'static>(self: &Rc<Self>, task: impl FnOnce(Rc<Self>) -> F) {
        let (m, server, task) = (Rc::clone(self), self.server.get(), task(Rc::clone(self)));
        self.scheduler.spawn(async move {
            let mut task = pin!(task);
            let is_over = || m.server.get() != server || task.as_mut().now_or_never().is_some();
            m.scheduler.until(is_over).await;
        });
    }

    /// Calls `f` if the file is open, and starts the actions that follow.
    fn pages<T>(self: &Rc<Self>, f: impl FnOnce(&mut Pages, Instant) -> T) -> Option<T> {
        let mut view = self.view.borrow_mut();
        let pages = view.pages(NODE)?;
        let result = f(pages, self.scheduler.now());
        let actions = Vec::from_iter(view.take_actions());
        view.forget_idle_nodes(self.scheduler.now());
        drop(view);
        actions.into_iter().for_each(|(_, action)| self.start(action));
        Some(result)
    }

    fn start(self: &Rc<Self>, action: Action) {
        if !matches!(action, Action::SetTimer(_) | Action::Wake(_)) {
            self.note(format_args!("does {action:?}"));
        }
        if let Action::Start(_) = action {
            self.job_thread.replace(Some(self.new_thread()));
        }
        let job_thread = self.job_thread.borrow().clone();
        self.spawn(async move |m| {
            let Some(outcome) = m.carry_out(action, job_thread).await else { return };
            if outcome != Outcome::Timer {
                m.note(format_args!("has {outcome:?}"));
            }
            m.pages(|pages, now| pages.handle(outcome, now));
        });
    }

    /// Looks at a thread now and then, as the mount does in /proc.
    async fn poll_until(&self, is_over: impl Fn() -> bool) {
        let mut interval = Duration::from_micros(40);
        loop {
            self.scheduler.sleep(self.scheduler.time_up_to(interval)).await;
            if is_over() {
                return;
            }
            interval = Duration::from_millis(100).min(interval * 4);
        }
    }

    async fn carry_out(&self, action: Action, job_thread: Option<Rc<Thread>>) -> Option<Outcome> {
        Some(match action {
            Action::Wake(_) => return None,
            Action::SetTimer(at) => {
                self.scheduler.sleep(at.duration_since(self.scheduler.now())).await;
                Outcome::Timer
            }
            Action::FetchTail { range, .. } => {
                let bytes = self.fetch(range.clone()).await;
                let is_whole = bytes.len() as u64 == range.end - range.start;
                Outcome::Tail(if is_whole { Tail::Bytes(bytes.into()) } else { Tail::Truncated })
            }
            Action::Start(job) => {
                self.run_job(job, job_thread?).await;
                self.job_thread.take();
                Outcome::JobDone
            }
            Action::WatchJob => {
                let thread = job_thread?;
                let runs = || self.job_thread.borrow().iter().any(|t| Rc::ptr_eq(t, &thread));
                self.poll_until(|| !runs() || thread.state.get() == State::WaitsForLock).await;
                runs().then_some(Outcome::JobWaits)?
            }
            Action::DropAttrs => {
                self.kernel.notify_invalidation(&self.new_thread(), None).await;
                Outcome::AttrsDropped
            }
            Action::WatchThread { id, thread, earlier_read_count } => {
                let thread = Rc::clone(&self.threads.borrow()[&thread]);
                let has_read = || earlier_read_count.is_some_and(|n| n != thread.read_count.get());
                self.poll_until(|| has_read() || thread.state.get() != State::Runnable).await;
                let state = match thread.state.get() {
                    _ if has_read() => ThreadState::WentOn,
                    State::WaitsForLock => ThreadState::Blocked,
                    _ => ThreadState::Asleep,
                };
                self.pause().await;
                Outcome::ThreadHasRun(id, state)
            }
        })
    }

    /// A thread that is in the kernel outlasts its process.
    async fn run_job(&self, job: Job, thread: Rc<Thread>) {
        let (kernel, is_done) = (Rc::clone(&self.kernel), Rc::new(Cell::new(false)));
        let done = Rc::clone(&is_done);
        self.scheduler.spawn(async move {
            match job {
                Job::DropPages(range) => kernel.notify_invalidation(&thread, Some(range)).await,
                Job::Store { offset, bytes } => kernel.notify_store(&thread, offset, &bytes).await,
            }
            done.set(true);
        });
        self.scheduler.until(|| is_done.get()).await;
        self.pause().await;
    }

    async fn fetch(&self, range: Range<u64>) -> Vec<Byte> {
        self.pause().await;
        let bytes = self.file.read(range);
        self.pause().await;
        bytes
    }

    fn begin(self: &Rc<Self>, kind: CallKind, caller: Caller) -> CallId {
        self.last_id.update(|id| id + 1);
        self.view.borrow_mut().begin(NODE, self.last_id.get(), kind, caller, self.scheduler.now());
        self.pages(|_, _| ());
        self.last_id.get()
    }

    async fn ask(self: &Rc<Self>, id: CallId, ask: Ask) -> Verdict {
        match &ask {
            // An `Instant` differs from run to run, and a trace must not.
            Ask::SendSize { size, reply, .. } => {
                self.note(format_args!("call {id} asks SendSize({size}, {reply:?})"));
            }
            _ => self.note(format_args!("call {id} asks {ask:?}")),
        }
        self.view.borrow_mut().ask(NODE, id, ask, self.scheduler.now());
        let verdict = || self.pages(|pages, _| pages.verdict(id)).unwrap_or(Some(Verdict::Go));
        self.scheduler.until(|| verdict().is_some()).await;
        verdict().expect("decided")
    }

    fn end(self: &Rc<Self>, id: CallId) {
        self.pages(|pages, now| pages.end(id, now));
    }

    async fn invalidate_attrs(self: &Rc<Self>) {
        if self.pages(|pages, _| pages.is_short_read_under_way()) != Some(true) {
            let id = self.begin(CallKind::Invalidation, Caller::default());
            self.kernel.notify_invalidation(&self.new_thread(), None).await;
            self.end(id);
        }
    }

    /// Takes a request of the kernel.
    pub(super) fn send(
        self: &Rc<Self>,
        thread: &Rc<Thread>,
        request: Request,
        on_reply: impl FnOnce(Reply) + 'static,
    ) {
        self.threads.borrow_mut().insert(thread.id, Rc::clone(thread));
        let (thread, on_reply) = (Rc::clone(thread), Cell::new(Some(Box::new(on_reply) as _)));
        let pending = Rc::new(Pending { thread, request, result: None.into(), on_reply });
        self.pending.borrow_mut().push(Rc::clone(&pending));
        if self.server.get().is_some() {
            self.dispatch(pending);
        }
    }

    fn dispatch(self: &Rc<Self>, p: Rc<Pending>) {
        let (kind, handle) = match p.request.clone() {
            Request::Read(handle, range) => (Some(CallKind::Read(range)), Some(handle)),
            Request::Write { handle, is_append: true, .. } => {
                let open = KernelOpen::new(libc::O_WRONLY, true);
                self.pages(|pages, _| pages.correct_open(handle, open));
                (Some(CallKind::DirectWrite), Some(handle))
            }
            Request::Write { handle, offset, bytes, .. } => {
                (Some(CallKind::CachedWrite(offset + bytes.len() as u64)), Some(handle))
            }
            Request::Open { flags, .. } => {
                ((flags & libc::O_TRUNC != 0).then_some(CallKind::Truncate), None)
            }
            Request::Setattr(size) => (size.map(|_| CallKind::Truncate), None),
            Request::Getattr(handle) => (None, handle),
            Request::Release(_) => (None, None),
        };
        let caller = Caller { thread: p.thread.is_visible.then_some(p.thread.id), handle };
        let mut id = kind.map(|kind| self.begin(kind, caller));
        self.note(format_args!("gets {:?} of thread {}", p.request, p.thread.id));
        self.spawn(async move |m| {
            m.pause().await;
            let reply = m.answer(&p, caller, &mut id).await;
            m.pause().await;
            m.note(format_args!("answers thread {} with {reply:?}", p.thread.id));
            m.pending.borrow_mut().retain(|other| !Rc::ptr_eq(other, &p));
            p.on_reply.take().expect("one reply")(reply);
            m.pause().await;
            id.inspect(|id| m.end(*id));
        });
    }

    async fn answer(
        self: &Rc<Self>,
        p: &Pending,
        caller: Caller,
        id: &mut Option<CallId>,
    ) -> Reply {
        match (p.request.clone(), *id) {
            (Request::Read(_, range), Some(id)) => loop {
                let bytes = self.fetch(range.clone()).await;
                let end = range.start + bytes.len() as u64;
                let is_plain =
                    self.pages(|pages, now| pages.try_answer_read(id, range.clone(), end, now));
                if is_plain != Some(false) {
                    return Reply::Bytes(bytes);
                }
                match self.ask(id, Ask::Read { end, may_fail: true }).await {
                    Verdict::Go => return Reply::Bytes(bytes),
                    Verdict::Refuse => return Reply::Error,
                    Verdict::FetchAgain => {}
                }
            },
            (Request::Write { offset, bytes, is_append, .. }, Some(id)) => {
                let (place, length) = ((!is_append).then_some(offset), bytes.len() as u64);
                let at = p.change_once(|| self.file.write(self.name, place, &bytes));
                self.pause().await;
                let (kernel_end, landed) = (offset + length, at..at + length);
                self.ask(id, Ask::Write { kernel_end, landed }).await;
                Reply::Done
            }
            (Request::Setattr(Some(size)), Some(id)) => {
                let size = p.change_once(|| self.file.truncate(self.name, size));
                let attr = Attr { size, ..self.file.attr() };
                self.pause().await;
                self.ask(id, Ask::Truncate { size, open: None }).await;
                self.reply_with_attrs(&attr)
            }
            (Request::Open { handle, flags }, truncate) => {
                truncate.inspect(|_| _ = p.change_once(|| self.file.truncate(self.name, 0)));
                let (attr, is_direct) = (self.file.attr(), flags & libc::O_APPEND != 0);
                self.opens.borrow_mut().insert(handle);
                self.pause().await;
                let open = (handle, KernelOpen::new(flags, is_direct));
                let validity =
                    self.view.borrow_mut().open(NODE, open, &attr, false, self.scheduler.now());
                if validity.are_attrs_outdated {
                    self.invalidate_attrs().await;
                }
                let ask =
                    truncate.map_or(Ask::Open, |_| Ask::Truncate { size: 0, open: Some(handle) });
                self.ask(*id.get_or_insert_with(|| self.begin(CallKind::Other, caller)), ask).await;
                if attr.ctime != self.file.attr().ctime {
                    self.refresh_soon();
                }
                Reply::Opened { keeps_cache: validity.keep_cache }
            }
            (Request::Release(handle), _) => {
                self.opens.borrow_mut().remove(&handle);
                self.pages(|pages, now| pages.record_close(handle, now));
                Reply::Done
            }
            (request, _) => {
                let is_counted = p.thread.is_visible && self.is_changing();
                let reply = match request {
                    Request::Getattr(Some(_)) => {
                        SizeReply::StatForRead(is_counted.then(|| p.thread.read_count.get()))
                    }
                    Request::Getattr(None) => SizeReply::Stat,
                    _ => SizeReply::Change,
                };
                loop {
                    let (fetched_after, attr) = (Some(self.scheduler.now()), self.file.attr());
                    self.pause().await;
                    let id = *id.get_or_insert_with(|| self.begin(CallKind::Other, caller));
                    let ask = Ask::SendSize { size: attr.size, reply, fetched_after };
                    if self.ask(id, ask).await == Verdict::Go {
                        return self.reply_with_attrs(&attr);
                    }
                    self.pause().await;
                }
            }
        }
    }

    fn is_changing(self: &Rc<Self>) -> bool {
        self.pages(|pages, _| pages.is_changing()) == Some(true)
    }

    /// The kernel may cache the attributes only under a lease, which another client's change ends.
    fn reply_with_attrs(self: &Rc<Self>, attr: &Attr) -> Reply {
        self.view.borrow_mut().record_sent_attrs(NODE, attr, self.scheduler.now());
        let is_leased =
            !self.file.is_changed_elsewhere(self.name) && attr.ctime == self.file.attr().ctime;
        let is_cached =
            is_leased && self.view.borrow_mut().try_cache_attrs(NODE, self.scheduler.now());
        let ttl = if is_cached { ATTR_TTL } else { Duration::ZERO };
        Reply::Attr { size: attr.size, ttl }
    }

    /// Lets the client notice that another one has changed the file (R153).
    pub(super) fn refresh_soon(self: &Rc<Self>) {
        if self.server.get().is_none() || self.is_refresh_due.replace(true) {
            return;
        }
        self.spawn(async move |m| {
            m.scheduler.sleep(m.scheduler.time_up_to(Duration::from_millis(200))).await;
            m.is_refresh_due.set(false);
            if m.scheduler.one_in(4) {
                m.invalidate_attrs().await;
            }
            let (size, id) = (m.file.attr().size, m.begin(CallKind::Other, Caller::default()));
            m.ask(id, Ask::FollowSize(size)).await;
            m.ask(id, Ask::DropPages(ALL_PAGES)).await;
            m.end(id);
        });
    }

    /// Kills the server. The next one has only the journal, which names the opens.
    pub(super) async fn take_over(self: &Rc<Self>) {
        let Some(server) = self.server.take() else { return };
        self.note(format_args!("loses its server"));
        self.scheduler.sleep(2 * ATTR_TTL).await;
        let mut view = KernelFile::new(PAGE);
        for handle in self.opens.borrow().iter() {
            view.inherit(NODE, *handle, &self.file.attr(), true, self.scheduler.now());
        }
        self.view.replace(view);
        self.job_thread.take();
        self.server.set(Some(server + 1));
        self.is_refresh_due.set(false);
        self.refresh_soon();
        let pending = self.pending.borrow().clone();
        pending.into_iter().for_each(|p| self.dispatch(p));
    }
}
