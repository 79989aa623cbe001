//! One client: the library's [`FileSystem`] in a process, with what the oracles must know about
//! each of its calls.

use super::plan::ClientPlan;
use super::shared::Shared;
use crate::oracles::calls::{Circumstances, is_error_allowed};
use crate::oracles::receipt::{Promise, QueuedChanges};
use crate::os::{self, Machine, Process, rng};
use ebb_client::{
    Attr, ChangeMode, ClientError, Cluster, Credential, FileHandle, FileOwner,
    FileReplaceCondition, FileSystem, OpenFlags, OpenResult, PublishFileOptions, Result,
};
use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::FsError;
use rand::RngExt;
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

pub(super) const TOKEN_FILE: &str = "/token";
pub(super) const WRITE: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: false };
pub(super) const CREATE_NEW: OpenFlags = OpenFlags { exclusive: true, ..WRITE };
/// One in this many queued changes is followed by a fault of its client, if the plan has such.
const QUEUED_CHANGES_PER_STRIKE: u32 = 100;
/// The same for removals, which are fewer, and can do more harm if they are late.
const QUEUED_REMOVALS_PER_STRIKE: u32 = 3;
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Client {
    pub(super) shared: Rc<Shared>,
    pub(super) plan: ClientPlan,
    pub(super) fs: FileSystem,
    /// The process that no fault hits.
    pub(super) operator: Process,
    first_session: SessionId,
    struck_at: Cell<Option<Duration>>,
    queued: RefCell<Option<Rc<QueuedChanges>>>,
}

pub(super) fn is_not_found(error: &ClientError) -> bool {
    matches!(error, ClientError::Fs(FsError::NotFound))
}

pub(super) fn is_stale(error: &ClientError) -> bool {
    matches!(error, ClientError::Stale | ClientError::Fs(FsError::Stale))
}

/// The state of a client when a round of calls begins.
#[derive(Clone, Copy)]
struct RoundStart {
    began: Duration,
    session: SessionId,
    replacing_batches: u64,
}

impl Client {
    /// Opens a session for the running process.
    pub(super) async fn connect(
        shared: &Rc<Shared>,
        plan: &ClientPlan,
        operator: Process,
    ) -> Result<Rc<Self>> {
        let credential = match plan.user {
            Some(_) => Credential::from_token_file(Path::new(TOKEN_FILE)).expect("a token"),
            None => shared.cluster.key().into(),
        };
        let (addresses, label) = (shared.cluster.meta_addresses(), Process::current().name());
        let cluster = Cluster::connect(addresses, credential, label, plan.config()).await?;
        Ok(Rc::new(Self {
            shared: Rc::clone(shared),
            plan: plan.clone(),
            fs: FileSystem::new(&cluster),
            operator,
            first_session: cluster.session_id(),
            struck_at: Cell::default(),
            queued: RefCell::default(),
        }))
    }

    pub(super) fn session(&self) -> SessionId {
        self.fs.cluster().session_id()
    }

    /// Returns the top-level directories in which this client may write.
    pub(super) fn tops(&self) -> Vec<&str> {
        self.shared.tops_of(&self.plan)
    }

    /// Returns the directory in `top` that only this client and its successors change.
    pub(super) fn home(&self, top: &str) -> String {
        format!("{top}/{}", Machine::current().name())
    }

    /// Returns the beginning of all paths that this client may read.
    pub(super) fn readable_prefix(&self) -> String {
        self.plan.user.map_or(String::new(), |_| format!("{}/", self.tops()[0]))
    }

    /// Makes a call of the library, and puts it into the trace.
    pub(super) async fn call<T>(
        &self,
        what: impl Display,
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.let_strike_take_effect().await;
        let (what, began) = (what.to_string(), os::now());
        let _open = self.shared.open_calls.begin(&what);
        let result = Box::pin(call).await;
        self.note_end_of_call(&what, began, result.as_ref().err());
        result
    }

    fn note_end_of_call(&self, what: &str, began: Duration, error: Option<&ClientError>) {
        os::count("operations", 1);
        let took = os::now() - began;
        match error {
            None => tracing::info!("{what}: done in {took:.1?}"),
            Some(error) => tracing::info!("{what}: after {took:.1?}: {error}"),
        }
        let (config, (written, read)) = (self.plan.config(), self.fs.write_and_read_buffer_bytes());
        let scale = config.buffer_scale_limit.get();
        if written > config.write_buffer_bytes * scale || read > config.read_cache_bytes * scale {
            os::fail(format!("a bound is exceeded: {written} bytes to write, {read} read ahead"));
        }
    }

    /// Returns what the calls that have just succeeded promise. The last of them is a close, a sync
    /// or a change by path.
    pub(super) fn promise(self: &Rc<Self>) -> Promise {
        if self.plan.change_mode() == ChangeMode::Wsync {
            // That holds whatever the client says of its queue, and also if it dies now (R289).
            self.maybe_strike(false);
            return Promise::Durable(os::now());
        }
        match self.queued_changes() {
            None => Promise::Durable(os::now()),
            Some(queued) => {
                self.maybe_strike(false);
                Promise::Queued(os::now(), queued)
            }
        }
    }

    /// Notes that the close which has just returned may have queued appends.
    pub(super) fn note_closed_append(self: &Rc<Self>) {
        if let Some(queued) = self.queued_changes() {
            queued.first_append_at.update(|first| first.or(Some(os::now())));
            os::count("queued appends", 1);
        }
    }

    /// Whether SEMANTICS.md allows a loss in a live session: appends are queued during a fault.
    fn may_lose_appends(&self) -> bool {
        let first = self.queued.borrow().as_ref().and_then(|queued| queued.first_append_at.get());
        first.is_some_and(|at| !self.shared.was_mild_since(at))
    }

    /// Returns the client's queued changes, unless all that it has done is durable.
    pub(super) fn queued_changes(self: &Rc<Self>) -> Option<Rc<QueuedChanges>> {
        let stats = self.fs.stats();
        if stats.queued_batches == 0 && !stats.has_lost_changes {
            return None;
        }
        let mut current = self.queued.borrow_mut();
        let queued = current.get_or_insert_with(|| {
            let has_token = self.plan.user.is_some();
            let queued = Rc::new(QueuedChanges { has_token, ..QueuedChanges::default() });
            tokio::task::spawn_local(Rc::clone(self).watch_queue(self.session()));
            queued
        });
        Some(Rc::clone(queued))
    }

    /// Notes when the queued changes have become durable. They were queued in `session`.
    async fn watch_queue(self: Rc<Self>, session: SessionId) {
        let _open = self.shared.open_calls.begin("send the queued changes");
        while self.fs.stats().queued_batches > 0 {
            tokio::time::sleep(QUEUE_POLL_INTERVAL).await;
        }
        if !self.exit_if_changes_are_lost()
            && let Some(queued) = self.queued.take()
        {
            queued.were_late.set(self.session() != session);
            queued.durable_at.set(Some(os::now()));
            os::count("late queues", queued.were_late.get().into());
        }
    }

    /// Ends the process if the client has lost queued changes, because it must then connect again.
    fn exit_if_changes_are_lost(&self) -> bool {
        let has_lost_changes = self.fs.stats().has_lost_changes;
        if has_lost_changes && self.session() == self.first_session && !self.may_lose_appends() {
            os::fail("queued changes are lost, although their session has not ended");
        } else if has_lost_changes {
            tracing::info!("the client has lost queued changes, and exits");
            Process::current().kill();
        }
        has_lost_changes
    }

    /// Sometimes kills this client, or pauses it until its session has ended. A queue is sent
    /// within 0.2 s, so a fault at a random time would seldom find one.
    pub(super) fn maybe_strike(&self, is_removal: bool) {
        let (shared, process) = (&self.shared, Process::current());
        let count = &shared.strike_counts[usize::from(is_removal)];
        let once_in =
            if is_removal { QUEUED_REMOVALS_PER_STRIKE } else { QUEUED_CHANGES_PER_STRIKE };
        if count.get() >= shared.plan.strikes_max
            || !shared.may_add_faults()
            || !rng().random_ratio(1, once_in)
        {
            return;
        }
        count.update(|count| count + 1);
        self.struck_at.set(Some(os::now()));
        os::count("faults", 1);
        if rng().random_ratio(1, 4) {
            tracing::info!("FAULT {} is killed with queued changes", process.name());
            return process.kill();
        }
        let length = Duration::from_secs(rng().random_range(38..48));
        tracing::info!("FAULT {} is paused with queued changes, for {length:?}", process.name());
        process.stall(length);
    }

    /// A fault that a process begins itself takes effect at the end of its turn. A further call in
    /// that turn could send the queue, so it waits.
    async fn let_strike_take_effect(&self) {
        if self.struck_at.get() == Some(os::now()) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns what has happened since the start of a round.
    fn circumstances(&self, start: RoundStart) -> Circumstances {
        let RoundStart { began, session, replacing_batches } = start;
        let second = self.shared.cluster.second_bucket();
        Circumstances {
            took: os::now() - began,
            had_faults: !self.shared.was_mild_since(began),
            has_session_ended: self.session() != session,
            has_lost_data: self.shared.cluster.may_have_lost_data(),
            has_replaced_files: self.fs.cluster().replacing_batches() != replacing_batches,
            has_token: self.plan.user.is_some(),
            has_few_sessions: self.shared.cluster.plan().limits.clients_max < 100,
            has_few_connections: self.shared.cluster.plan().limits.has_few_connections(),
            has_removal_begun: second.is_some_and(|second| second.has_removal_begun_since(began)),
        }
    }

    /// Runs a round of calls that ends at its first error, and checks that the error is allowed.
    pub(super) async fn run_round(&self, what: &str, round: impl Future<Output = Result<()>>) {
        let start = RoundStart {
            began: os::now(),
            session: self.session(),
            replacing_batches: self.fs.cluster().replacing_batches(),
        };
        let _open = self.shared.open_calls.begin(what);
        let result = Box::pin(round).await;
        if self.exit_if_changes_are_lost() {
            return;
        } else if let Err(error) = result {
            os::count("failed operations", 1);
            if matches!(error, ClientError::Fs(FsError::TooManyClients(_))) {
                os::count("refused sessions and connections", 1);
            }
            let around = self.circumstances(start);
            if !is_error_allowed(&error, around) {
                os::fail(format!("{what} may not fail with {error:?}, in {around:?}"));
            }
        }
        if self.shared.cluster.has_only_mild_faults() && self.session() != start.session {
            os::fail("under mild faults, the session of a running client has expired");
        }
    }

    /// Returns the attributes of the path's directory, and the path's last name.
    pub(super) async fn parent(&self, path: &str) -> Result<(Attr, Vec<u8>)> {
        self.let_strike_take_effect().await;
        self.fs.resolve_parent(path.as_bytes()).await
    }

    pub(super) async fn mkdir(&self, path: &str) -> Result<Attr> {
        let (dir, name) = self.parent(path).await?;
        let made = self.fs.mkdir(dir.inode, &name, 0o777, FileOwner::default());
        self.call(format!("mkdir {path}"), made).await
    }

    /// Opens a file as open(2) with O_CREAT does.
    pub(super) async fn create(&self, path: &str, flags: OpenFlags) -> Result<OpenResult> {
        let (dir, name) = self.parent(path).await?;
        let file = self.fs.create(dir.inode, &name, 0o644, FileOwner::default(), flags);
        let OpenFlags { truncate, exclusive, .. } = flags;
        let how = if exclusive { "create" } else { "open" };
        let truncating = if truncate { " with O_TRUNC" } else { "" };
        self.call(format!("{how} {path}{truncating}"), file).await
    }

    /// Closes a file after the calls that have ended with `result`. Returns the first error.
    pub(super) async fn close<T>(&self, file: FileHandle, result: Result<T>) -> Result<T> {
        let close = async {
            // The kernel sends FLUSH for close(2), and RELEASE afterwards.
            let flushed = if self.plan.is_mount { self.fs.flush(file).await } else { Ok(()) };
            flushed.and(self.fs.release(file).await)
        };
        let closed = self.call("close", close).await;
        result.and_then(|value| closed.map(|()| value))
    }

    /// Makes a file appear with all its bytes, as the library's `put` does.
    pub(super) async fn put(
        &self,
        path: &str,
        bytes: Vec<u8>,
        replace_condition: FileReplaceCondition,
    ) -> Result<()> {
        let (fs, what) = (&self.fs, format!("put {} bytes at {path}", bytes.len()));
        let new =
            PublishFileOptions { mode: 0o644, owner: FileOwner::default(), replace_condition };
        let put = async {
            let (dir, name) = self.parent(path).await?;
            if bytes.len() as u64 <= self.shared.put_bytes_max() {
                return fs.put_small_file(&dir, &name, bytes.into(), new, false).await.map(drop);
            }
            let file = fs.create_tmpfile_to_publish(&dir, &name).await?.handle;
            let published = async {
                fs.write(file, 0, &bytes).await?;
                fs.link_tmpfile_under_name(file, dir.inode, &name, new).await
            };
            let published = published.await;
            let _ = fs.release(file).await;
            published.map(drop)
        };
        self.call(what, put).await
    }
}
