//! A simulated group of voters. Each has a device, and a process that may end at any moment. Also
//! keeps what was observed of them.

use super::net::Net;
use super::rng::SimRng;
use super::seen::Seen;
use crate::VoterConfig;
use crate::raft::Raft;
use crate::raft::environment::RaftTuning;
use crate::sim_disk::{Device, DiskDefect, Power};
use crate::voter::Voter;
use ebb_dataplane_protocol::ClusterId;
use ebb_namespace::StateReader;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// A rule that is disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Break {
    /// The disk loses data that it reported as stable.
    Disk(DiskDefect),
    /// A client repeats requests with a new sequence, so that it gets no remembered reply.
    Replies,
    /// A leader replies to reads without asking a majority.
    Reads,
    /// A voter keeps its identity after it lost its directory.
    Lost,
}

/// A running voter.
pub(super) struct Process {
    pub(super) id: u64,
    pub(super) voter: Voter,
    pub(super) power: Arc<Power>,
    pub(super) slow_ms: Arc<AtomicU64>,
}

impl Process {
    fn raft(&self) -> &Raft {
        &self.voter.raft
    }
    /// The term in which it believes to lead.
    pub(super) fn leads(&self) -> Option<u64> {
        let metrics = self.raft().server_metrics();
        let m = metrics.borrow_watched();
        (m.state == ServerState::Leader).then_some(m.vote.leader_id.term)
    }
    /// The voters, if no change of them is in progress.
    pub(super) fn settled_voters(&self) -> Option<Vec<u64>> {
        let metrics = self.raft().server_metrics();
        let m = metrics.borrow_watched();
        let members = m.membership_config.membership();
        let settled = m.membership_config == m.committed_membership_config
            && members.get_joint_config().len() == 1;
        settled.then(|| members.voter_ids().collect())
    }
    /// The number of commands that it has applied.
    pub(super) fn sequence(&self) -> u64 {
        self.voter.read_local_state(|r| r.last_applied_command_sequence().unwrap_or(0)).unwrap_or(0)
    }
    /// The number of commands that the voter has applied, and a hash of its whole state.
    fn digest(&self) -> Option<(u64, u64)> {
        let all = |r: StateReader<'_>| {
            let mut hash = 0xcbf2_9ce4_8422_2325u64;
            for (key, value) in r.0.scan(&[], &[0xff; 32], usize::MAX, false) {
                for byte in key.iter().chain(&[0xfe, 0xff]).chain(&value) {
                    hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
                }
            }
            (r.last_applied_command_sequence().unwrap_or(0), hash)
        };
        self.voter.read_local_state(all).ok()
    }
}

/// A machine that may run a voter.
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) config: VoterConfig,
    pub(super) device: Device,
    pub(super) direct: bool,
    /// Its disk is at its reserve.
    pub(super) is_short: bool,
    pub(super) pace: RaftTuning,
    /// Added to the time in its log entries.
    pub(super) skew_ns: i64,
    pub(super) process: Option<Arc<Process>>,
    pub(super) starting: bool,
    /// The voter was removed from the group or lost its directory, and won't run any more.
    pub(super) out: bool,
    /// The voter lost its directory.
    pub(super) lost: bool,
    /// The voter was removed from the group.
    pub(super) removed: bool,
}

impl Node {
    pub(super) fn is_down(&self) -> bool {
        self.process.is_none() && !self.starting && !self.out
    }
}

pub(super) struct World {
    pub(super) rng: SimRng,
    pub(super) net: Net,
    pub(super) broken: Option<Break>,
    pub(super) seen: Mutex<Seen>,
    nodes: Mutex<BTreeMap<u64, Node>>,
    tally: Mutex<BTreeMap<&'static str, u64>>,
    failure: Mutex<Option<String>>,
    pub(super) faults_ended: AtomicBool,
    /// Whether voters are being added or removed.
    pub(super) changing: AtomicBool,
    pub(super) started: Instant,
    traced: bool,
    snapshot_log_bytes: u64,
    lag_intervals: u64,
    piece_bytes: usize,
    segment_bytes: u64,
    /// Greatest difference between two clocks.
    skew_ns: u64,
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn address(id: u64) -> String {
    format!("voter{id}:1")
}

impl World {
    pub(super) fn new(seed: u64, broken: Option<Break>) -> Arc<Self> {
        let rng = SimRng::new(seed);
        let world = Self {
            net: Net::new(rng.clone()),
            broken,
            seen: Mutex::default(),
            nodes: Mutex::default(),
            tally: Mutex::default(),
            failure: Mutex::default(),
            faults_ended: AtomicBool::new(false),
            changing: AtomicBool::new(false),
            started: Instant::now(),
            traced: std::env::var_os("EBB_SIM_TRACE").is_some(),
            snapshot_log_bytes: rng.between(1_000, 12_000),
            lag_intervals: rng.below(3),
            piece_bytes: [256, 4096][rng.below(2) as usize],
            segment_bytes: [4096, 8192, 32768][rng.below(3) as usize],
            skew_ns: [0, 1_000_000, 2_000_000_000][rng.below(3) as usize],
            rng,
        };
        let world = Arc::new(world);
        let founders = [1, 3, 3, 3, 3, 3, 5][world.rng.below(7) as usize];
        let members: BTreeMap<String, String> =
            (1..=founders).map(|id| (id.to_string(), address(id))).collect();
        for id in 1..=founders {
            world.make(id, members.clone(), false);
        }
        world
    }

    /// Makes a node with an empty directory.
    pub(super) fn make(
        &self,
        id: u64,
        initial_voter_addresses_by_id: BTreeMap<String, String>,
        joins_existing_raft_group: bool,
    ) {
        let config = VoterConfig {
            dir: PathBuf::from("/meta"),
            node_id: id,
            initial_voter_addresses_by_id,
            joins_existing_raft_group,
            cluster_id: ClusterId(7).to_string(),
            zone: String::new(),
            state_db_cache_bytes: 1 << 20,
            log_bytes_between_snapshots_min: self.snapshot_log_bytes,
        };
        let d = &self.rng;
        // Clocks run at different speeds: measured by a perfect clock, all timeouts of a node are
        // longer or shorter.
        let pace = self.pace(d.between(70, 140));
        let node = Node {
            id,
            config,
            device: Device::default(),
            direct: d.chance(0.5),
            is_short: d.chance(0.2),
            pace,
            skew_ns: d.between(0, 2 * self.skew_ns) as i64 - self.skew_ns as i64,
            process: None,
            starting: false,
            out: false,
            lost: false,
            removed: false,
        };
        self.nodes().insert(id, node);
    }

    /// The timing of a node whose clock takes `speed` ms to count 100 ms. A larger value is slower.
    pub(super) fn pace(&self, speed: u64) -> RaftTuning {
        RaftTuning {
            heartbeat_interval_ms: speed,
            election_timeout_range_ms: (4 * speed, 8 * speed),
            state_db_persist_interval_ms: 2 * speed,
            // Makes many snapshots, for any size of the state.
            snapshot_at_log_growth_percent: 0,
            follower_log_retention_intervals: self.lag_intervals,
            catch_up_log_factor: 4 * self.lag_intervals,
            // Messages are lost here, which TCP would send again. So the timeout is short.
            reply_timeout_ms: 2 * speed,
            message_fragment_bytes_min: self.piece_bytes,
            log_segment_bytes: self.segment_bytes,
            ..RaftTuning::default()
        }
    }

    pub(super) fn nodes(&self) -> MutexGuard<'_, BTreeMap<u64, Node>> {
        lock(&self.nodes)
    }
    pub(super) fn seen(&self) -> MutexGuard<'_, Seen> {
        lock(&self.seen)
    }
    pub(super) fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
    pub(super) fn count(&self, what: &'static str) {
        *lock(&self.tally).entry(what).or_default() += 1;
        let first = what.bytes().fold(0u64, |h, b| h.wrapping_mul(31) + u64::from(b));
        self.rng.note(first ^ (self.now_ms() << 20));
    }
    pub(super) fn tally(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.tally).clone()
    }
    pub(super) fn trace(&self, text: impl FnOnce() -> String) {
        if self.traced {
            println!("  {:6} {}", self.now_ms(), text());
        }
    }
    /// Records a violation.
    pub(super) fn fail(&self, why: String) {
        self.trace(|| format!("FAILED: {why}"));
        lock(&self.failure).get_or_insert(why);
    }
    pub(super) fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }

    pub(super) fn processes(&self) -> Vec<Arc<Process>> {
        let nodes = self.nodes();
        nodes.values().filter_map(|n| n.process.clone()).filter(|l| l.power.is_on()).collect()
    }
    pub(super) fn process_at(&self, place: &str) -> Option<Arc<Process>> {
        let nodes = self.nodes();
        nodes.iter().find(|(id, _)| address(**id) == place).and_then(|(_, n)| n.process.clone())
    }
    pub(super) fn process(&self, id: u64) -> Option<Arc<Process>> {
        self.nodes().get(&id).and_then(|n| n.process.clone()).filter(|l| l.power.is_on())
    }
    /// The voter that believes to lead. If there are several, the one with the latest term.
    pub(super) fn leader(&self) -> Option<Arc<Process>> {
        self.processes().into_iter().filter(|l| l.leads().is_some()).max_by_key(|l| l.leads())
    }

    // --- what must always hold -------------------------------------------------------------------

    /// Checks all voters once.
    pub(super) fn check_voters(self: &Arc<Self>, whole: bool) {
        let processes: Vec<Arc<Process>> =
            self.nodes().values().filter_map(|n| n.process.clone()).collect();
        for process in processes {
            if !process.power.is_on() {
                // The power failed within a disk operation.
                self.count("crashes in the middle of an operation");
                self.crash(process.id);
                continue;
            }
            let metrics = process.raft().metrics();
            let running = metrics.borrow_watched().running_state.clone();
            if let Err(e) = running {
                self.fail(format!("Raft of voter {} stopped: {e}", process.id));
            }
            if let Some(term) = process.leads() {
                process.voter.start_serving_clients(term);
                if self.seen().leads(term, process.id) {
                    self.count("leads");
                }
            }
            if whole && let Some((sequence, digest)) = process.digest() {
                self.rng.note(digest);
                self.count("states compared");
                if let Err(e) = self.seen().state(sequence, digest, process.id) {
                    self.fail(e);
                }
            }
        }
    }

    /// Whether all voters run and have applied the same commands.
    pub(super) fn agree(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let wanted = leader.sequence();
        let voters = leader.voter.voters();
        let lost = |id| self.nodes().get(&id).is_none_or(|n| n.out || n.lost);
        let has = |id| self.process(id).is_some_and(|l| l.sequence() == wanted);
        voters.iter().all(|v| has(v.id) || lost(v.id))
    }

    /// The state of all voters, as text.
    pub(super) fn state(&self) -> String {
        let all = self.processes().into_iter().map(|l| {
            let m = l.raft().metrics();
            let m = m.borrow_watched();
            format!("{}: {} commands, {}", l.id, l.sequence(), *m)
        });
        all.collect::<Vec<_>>().join("; ")
    }

    /// Checks all voters every few milliseconds until the run ends.
    pub(super) async fn watch(self: Arc<Self>) {
        for round in 0..u64::MAX {
            self.check_voters(round.is_multiple_of(60));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
