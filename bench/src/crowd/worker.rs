//! One process of a crowd. It runs each phase that its standard input names, with all of its
//! clients. When the input ends, the worker closes its sessions and exits. So it also does that if
//! its parent is killed.

use super::Phase;
use super::files::Files;
use crate::BenchError;
use ebbtide::{Client, Config};
use futures::stream::{self, StreamExt};
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

/// The environment variable that makes this program a worker. It has a [`Task`] as JSON.
pub const TASK: &str = "EBB_BENCH_CROWD_TASK";
/// Time between two tallies during a phase.
const TALLY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a worker tries to close its sessions. The remaining ones expire.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The work of one process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Task {
    pub(super) files: Files,
    /// The process has this client, and each that is a multiple of `processes` after it.
    pub(super) first_client: u32,
    pub(super) processes: u32,
    /// Number of clients in all processes.
    pub(super) clients: u32,
    pub(super) at_once: u32,
    pub(super) batch: u32,
}

/// What clients have done in a phase so far.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Tally {
    /// Clients that have finished the phase.
    pub(super) clients: u64,
    pub(super) files: u64,
    pub(super) bytes: u64,
    pub(super) failures: u64,
    pub(super) first_error: Option<String>,
    pub(super) lost_sessions: u64,
    /// Whether the worker has finished the phase.
    pub(super) is_final: bool,
}

impl Tally {
    pub(super) fn plus(self, other: &Self) -> Self {
        Self {
            clients: self.clients + other.clients,
            files: self.files + other.files,
            bytes: self.bytes + other.bytes,
            failures: self.failures + other.failures,
            first_error: self.first_error.or_else(|| other.first_error.clone()),
            lost_sessions: self.lost_sessions + other.lost_sessions,
            is_final: false,
        }
    }

    fn count_failure(&mut self, error: String) {
        self.failures += 1;
        self.first_error.get_or_insert(error);
    }

    /// Counts the read of one file. `Ok` has the number of its bytes.
    fn count_read(&mut self, result: Result<u64, String>) {
        match result {
            Ok(bytes) => (self.files, self.bytes) = (self.files + 1, self.bytes + bytes),
            Err(error) => self.count_failure(error),
        }
    }
}

/// One of the worker's clients.
struct Member {
    number: u32,
    /// Empty if the connect has failed. Such a client takes no part in later phases.
    client_and_first_session: OnceLock<(Client, u64)>,
}

struct WorkerState {
    task: Task,
    cluster: Config,
    members: Vec<Member>,
    tally: Mutex<Tally>,
    /// Set when the standard input has ended. Clients then begin no further call.
    must_stop: Arc<AtomicBool>,
}

/// Does the work of one process.
pub async fn work(task: Task, cluster: Config) -> Result<(), BenchError> {
    let numbers = (task.first_client..task.clients).step_by(task.processes as usize);
    let members =
        numbers.map(|number| Member { number, client_and_first_session: OnceLock::new() });
    let (members, must_stop) = (members.collect(), Arc::new(AtomicBool::new(false)));
    let (sender, mut phases) = tokio::sync::mpsc::channel::<Phase>(1);
    let has_input_ended = Arc::clone(&must_stop);
    std::thread::spawn(move || {
        let lines = std::io::stdin().lines();
        for phase in lines.map_while(|line| serde_json::from_str(&line.ok()?).ok()) {
            let _ = sender.blocking_send(phase);
        }
        has_input_ended.store(true, Relaxed);
    });
    let state =
        Arc::new(WorkerState { task, cluster, members, tally: Mutex::default(), must_stop });
    while let Some(phase) = phases.recv().await {
        state.run(phase).await;
    }
    let clients = state.members.iter().filter_map(|member| member.client_and_first_session.get());
    let close = stream::iter(clients).for_each_concurrent(state.task.at_once as usize, async |c| {
        // A session that can't be closed expires.
        let _ = c.0.disconnect().await;
    });
    let closed = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
    closed.map_err(|_| super::worker_error("it could not close all sessions in time"))
}

impl WorkerState {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a phase with each client, and prints the tally during the phase and at its end.
    async fn run(self: &Arc<Self>, phase: Phase) {
        *self.tally() = Tally::default();
        let order: Arc<[u32]> = match phase {
            Phase::Epoch(epoch) => self.task.files.shuffled(epoch).into(),
            _ => Arc::default(),
        };
        // Each client runs as a task of the runtime, on the thread that reads its replies.
        let start = |member: usize| {
            let (state, order) = (Arc::clone(self), Arc::clone(&order));
            tokio::spawn(async move { state.run_member(member, phase, &order).await })
        };
        let ends = stream::iter(0..self.members.len()).map(start);
        let mut all =
            pin!(ends.buffer_unordered(self.task.at_once as usize).for_each(async |end| {
                let mut tally = self.tally();
                tally.clients += 1;
                if let Err(panic) = end {
                    tally.count_failure(panic.to_string());
                }
            }));
        loop {
            let is_final = tokio::time::timeout(TALLY_INTERVAL, &mut all).await.is_ok();
            let tally = Tally { is_final, ..self.tally().clone() };
            let line = serde_json::to_string(&tally).unwrap_or_default();
            // The write fails only if the parent no longer listens.
            let _ = writeln!(std::io::stdout(), "{line}");
            if is_final {
                return;
            }
        }
    }

    /// Runs a phase with one client. In an epoch, `order` has the files of all clients.
    async fn run_member(&self, member: usize, phase: Phase, order: &[u32]) {
        let (Member { number, client_and_first_session }, files) =
            (&self.members[member], &self.task.files);
        match (phase, client_and_first_session.get()) {
            _ if self.must_stop.load(Relaxed) => {}
            (Phase::Connect, _) => {
                let config =
                    self.cluster.clone().label(format!("ebb bench crowd, client {number}"));
                match Client::connect(config).await {
                    Ok(client) => {
                        let session = client.session_id();
                        client_and_first_session.get_or_init(|| (client, session));
                    }
                    Err(e) => self.tally().count_failure(e.to_string()),
                }
            }
            (_, None) => {}
            (Phase::Model, Some((client, _))) => {
                let result = files.read(client, 0).await;
                self.tally().count_read(result);
            }
            (Phase::Epoch(_), Some((client, _))) => {
                let (first, step) = (*number as usize, self.task.clients as usize);
                let own: Vec<u32> = order.iter().skip(first).step_by(step).copied().collect();
                for batch in own.chunks(self.task.batch as usize) {
                    for result in files.read_many(client, batch).await {
                        self.tally().count_read(result);
                    }
                    if self.must_stop.load(Relaxed) {
                        break;
                    }
                }
            }
            (Phase::Check, Some((client, first_session))) => {
                let result = files.read_check_file(client).await;
                let mut tally = self.tally();
                tally.count_read(result);
                tally.lost_sessions += u64::from(client.session_id() != *first_session);
            }
        }
    }
}
