//! The clients. Each changes names in its own directory. It repeats each request at the voter that
//! it takes for the leader, until it gets a reply. It knows what each reply must be, because each
//! change happens once. Clients also read each other's directories.

use super::seen::Known;
use super::world::{Break, Process, World};
use crate::raft::propose::ProposeError;
use ebb_dataplane_protocol::{ClusterId, Incarnation, InodeId, Sequence, SessionId};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::op::Op;
use ebb_metaplane_protocol::{Command, CommandReply};
use ebb_namespace::StateReader;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The network endpoint of the first client.
const END: u64 = 1000;

pub(super) struct Client {
    world: Arc<World>,
    id: u64,
    session: SessionId,
    /// The sequence of the client's last change.
    sequence: u64,
    /// The client's own directory.
    dir: InodeId,
    /// The number of entries that the client has made there and keeps.
    entries: u64,
    /// The voter that gets the next request.
    target: u64,
}

/// Most entries that one read returns. No client makes so many in a run.
const PAGE: usize = 500;

fn entry(number: u64) -> Vec<u8> {
    format!("a{number:06}").into_bytes()
}

/// Returns the number of applied commands, and the highest number up to which a directory has all
/// entries from `from` on.
fn seen_of(r: &StateReader<'_>, dir: InodeId, from: u64) -> (u64, u64) {
    let page = r.entries(dir, &entry(from.saturating_sub(1)), PAGE).unwrap_or_default();
    let there = (from.max(1)..).zip(&page).take_while(|(n, (name, _))| *name == entry(*n));
    (r.last_applied_command_sequence().unwrap_or(0), there.last().map_or(0, |(n, _)| n))
}

/// The result of [`seen_of`] for a client's directory, read at a voter.
async fn entries(
    process: Arc<Process>,
    dir: InodeId,
    from: u64,
    unconfirmed: bool,
) -> Result<(u64, u64), ProposeError> {
    let check_voters = move |r: StateReader<'_>| seen_of(&r, dir, from);
    if unconfirmed {
        process.voter.read_local_state(check_voters)
    } else {
        process.voter.read(check_voters).await
    }
}

impl Client {
    pub(super) fn new(world: &Arc<World>, id: u64) -> Self {
        Self {
            world: Arc::clone(world),
            id,
            session: SessionId(0),
            sequence: 0,
            dir: InodeId(0),
            entries: 0,
            target: 1,
        }
    }

    fn rng(&self) -> &super::rng::SimRng {
        &self.world.rng
    }

    /// The voter that gets the next request, or another one if that is down.
    fn next_voter(&mut self) -> Option<Arc<Process>> {
        if let Some(process) = self.world.process(self.target) {
            return Some(process);
        }
        let processes = self.world.processes();
        let process = self.rng().pick(&processes)?;
        self.target = process.id;
        Some(process)
    }

    fn try_another_voter(&mut self, hint: Option<&str>) {
        let hinted = hint.and_then(|h| h.strip_prefix("voter")?.strip_suffix(":1")?.parse().ok());
        match hinted.filter(|_| self.rng().chance(0.8)) {
            Some(id) => self.target = id,
            None => {
                let processes = self.world.processes();
                self.target = self.rng().pick(&processes).map_or(self.target, |l| l.id);
            }
        }
    }

    /// One attempt. `None`: there was no reply, or one without a result.
    async fn attempt<T, F>(&mut self, does: impl Fn(&Arc<Process>) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, ProposeError>> + Send + 'static,
    {
        let Some(process) = self.next_voter() else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            return None;
        };
        let timeout = Duration::from_millis(self.rng().between(50, 900));
        let world = Arc::clone(&self.world);
        let exchange =
            world.net.exchange(&world, END + self.id, process.id, &process, || does(&process));
        match tokio::time::timeout(timeout, exchange).await {
            Ok(Some(Ok(answer))) => Some(answer),
            Ok(Some(Err(ProposeError::NotLeader(hint)))) => {
                self.try_another_voter(hint.as_deref());
                tokio::time::sleep(Duration::from_millis(self.rng().below(30))).await;
                None
            }
            // The voter is gone or didn't reply. The command may have been executed.
            _ => {
                self.world.count("unanswered requests");
                self.try_another_voter(None);
                tokio::time::sleep(Duration::from_millis(self.rng().below(30))).await;
                None
            }
        }
    }

    async fn submit(&mut self, command: impl Fn(u64) -> Command) -> CommandReply {
        loop {
            let next = command(self.sequence);
            let answer = self.attempt(|process| {
                let (process, command) = (Arc::clone(process), next.clone());
                async move { process.voter.submit(command).await }
            });
            if let Some(reply) = answer.await {
                return reply;
            }
            if self.world.broken == Some(Break::Replies) {
                self.sequence += 1;
            }
        }
    }

    /// Makes a change and returns its outcome. `None` after a violation.
    async fn change(&mut self, op: Op) -> Option<OpOutcome> {
        self.sequence += 1;
        let session = self.session;
        let reply = self
            .submit(|sequence| Command::Client {
                session,
                sequence: Sequence(sequence),
                lowest_unanswered_sequence: Sequence(sequence),
                op: op.clone(),
                absent_names: Default::default(),
            })
            .await;
        match reply {
            CommandReply::Op(Ok(outcome)) => {
                self.world.count("acked changes");
                Some(outcome)
            }
            other => {
                self.world.fail(format!("client {}: {op:?} got the reply {other:?}", self.id));
                None
            }
        }
    }

    async fn make(&mut self, name: Vec<u8>) -> Option<InodeId> {
        let known = self.known();
        let (parent, mode, uid, gid) = (self.dir, 0o755, 0, 0);
        match self.change(Op::Mkdir { parent, name, mode, uid, gid }).await? {
            OpOutcome::Attr(attr) => {
                let made = self.world.seen().made(known, attr.ctime.0);
                self.report_violation(made);
                Some(attr.inode)
            }
            other => {
                self.world.fail(format!("unexpected outcome of a mkdir: {other:?}"));
                None
            }
        }
    }

    fn known(&self) -> Known {
        self.world.seen().begin(self.id)
    }

    fn report_violation(&self, found: Result<(), String>) {
        if let Err(why) = found {
            self.world.fail(format!("client {}: {why}", self.id));
        }
    }

    /// Opens a session and makes the client's directory.
    async fn begin(&mut self) -> Option<()> {
        let (cluster, incarnation) = (ClusterId(7), Incarnation(1));
        let format = Command::Format {
            cluster,
            pg_count: 1,
            incarnation,
            lists_root_from_s3: false,
            access: Default::default(),
            root_xattrs: Vec::new(),
        };
        self.submit(|_| format.clone()).await;
        let open = Command::OpenSession {
            client: self.id.into(),
            label: "sim".into(),
            holder: None,
            sessions_max: u64::MAX,
        };
        match self.submit(|_| open.clone()).await {
            CommandReply::Session(Ok(session)) => self.session = session,
            other => self.world.fail(format!("no session: {other:?}")),
        }
        self.dir = InodeId::ROOT;
        self.dir = self.make(format!("c{}", self.id).into_bytes()).await?;
        Some(())
    }

    /// Reads a client's directory, and checks which entries from `from` on exist.
    async fn read(&mut self, of: u64, dir: InodeId, from: u64) {
        let applied = self.world.processes().iter().map(|l| l.sequence()).max().unwrap_or(0);
        let known = {
            let mut seen = self.world.seen();
            seen.applied(applied);
            seen.begin(of)
        };
        let unconfirmed = self.world.broken == Some(Break::Reads);
        loop {
            if unconfirmed && self.next_voter().is_none_or(|l| l.leads().is_none()) {
                self.try_another_voter(None);
                tokio::time::sleep(Duration::from_millis(5)).await;
                continue;
            }
            let read = self.attempt(|process| entries(Arc::clone(process), dir, from, unconfirmed));
            if let Some((sequence, last)) = read.await {
                self.world.count("reads");
                let found = self.world.seen().read(known, of, sequence, last);
                self.report_violation(found);
                return;
            }
        }
    }

    /// Works until the faults end, then checks everything that it has done. `dirs`: the directories
    /// of all clients that have begun.
    pub(super) async fn run(mut self, dirs: Arc<std::sync::Mutex<Vec<(u64, InodeId)>>>) {
        if self.begin().await.is_none() {
            return;
        }
        let all = || dirs.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        all().push((self.id, self.dir));
        let (name, other): (Vec<u8>, Vec<u8>) = (b"m".to_vec(), b"n".to_vec());
        let mut step = 0;
        while !self.world.faults_ended.load(Ordering::SeqCst) && self.world.failure().is_none() {
            let dir = self.dir;
            step += 1;
            match step % 9 {
                2 => drop(self.make(name.clone()).await),
                4 => {
                    let (from, to) = (name.clone(), other.clone());
                    let op = Op::Rename {
                        parent: dir,
                        name: from,
                        new_parent: dir,
                        new_name: to,
                        flags: 0,
                        caller_uid: None,
                    };
                    self.change(op).await;
                }
                6 => drop(
                    self.change(Op::Rmdir { parent: dir, name: other.clone(), caller_uid: None })
                        .await,
                ),
                0 | 3 | 5 | 7 => {
                    let whose = all().clone();
                    if let Some((of, dir)) = self.rng().pick(&whose) {
                        let from = self.world.seen().made_by(of);
                        self.read(of, dir, from).await;
                    }
                }
                _ => {
                    let number = self.entries + 1;
                    self.world.seen().begins_entry(self.id, number);
                    if self.make(entry(number)).await.is_some() {
                        self.entries = number;
                        self.world.seen().made_entry(self.id, number);
                    }
                }
            }
            let think = if self.rng().chance(0.2) { 200 } else { 20 };
            tokio::time::sleep(Duration::from_millis(self.rng().below(think))).await;
        }
        let (id, dir) = (self.id, self.dir);
        self.read(id, dir, 1).await;
    }
}
