//! A simulated machine: its address, its link to the network, its wall clock and its power.

use super::heap::uncharged;
use super::process::{self, Process};
use super::scheduler::{now, rng};
use ebb_rpc::tcp_counters::TcpCounters;
use rand::RngExt;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// What a correct wall clock shows at the start of a run: 2030-01-01, in ms since 1970.
const WALL_CLOCK_AT_START_MS: i64 = 1_893_456_000_000;
/// The address of the first machine. The others follow.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

/// The speed of a healthy machine: see [`Machine::set_round_time`].
pub const ROUND_TIME_DEFAULT: Duration = Duration::from_micros(10);

/// A machine's link to the network. All of the machine's connections share it, in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    pub bytes_per_s: u64,
    /// The delay in one direction. A segment has the delays of both machines.
    pub latency: Duration,
    /// A segment is delayed by a further random time of up to this.
    pub jitter: Duration,
    /// The share of segments that are lost, in each direction.
    pub loss_percent: u8,
}

impl Default for Link {
    /// 10 Gbit/s in a data centre.
    fn default() -> Self {
        let latency = Duration::from_micros(50);
        Self { bytes_per_s: 1_250_000_000, latency, jitter: latency, loss_percent: 0 }
    }
}

/// What a machine has sent and received, without TCP's own bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub sent_bytes: u64,
    pub received_bytes: u64,
}

/// A handle of a simulated machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Machine(usize);

struct MachineState {
    name: &'static str,
    link: Link,
    sending_until: Duration,
    receiving_until: Duration,
    /// The machines that get nothing of what this one sends.
    unreachable: BTreeSet<Machine>,
    is_on: bool,
    /// How often the machine has lost its power.
    boot: u64,
    wall_clock_error_ms: i64,
    round_time: Duration,
    traffic: Traffic,
    /// All connections to one peer count as one.
    tcp_counters: BTreeMap<Machine, TcpCounters>,
    text_files: BTreeMap<PathBuf, String>,
}

thread_local! {
    static MACHINES: RefCell<Vec<MachineState>> = RefCell::default();
}

impl Machine {
    /// Adds a machine that is on. `name` is its host name.
    pub fn new(name: &str) -> Self {
        MACHINES.with_borrow_mut(|all| {
            all.push(MachineState {
                name: name.to_owned().leak(),
                link: Link::default(),
                sending_until: Duration::ZERO,
                receiving_until: Duration::ZERO,
                unreachable: BTreeSet::new(),
                is_on: true,
                boot: 0,
                wall_clock_error_ms: 0,
                round_time: ROUND_TIME_DEFAULT,
                traffic: Traffic::default(),
                tcp_counters: BTreeMap::new(),
                text_files: BTreeMap::new(),
            });
            Self(all.len() - 1)
        })
    }

    /// Returns the machine on which the caller runs.
    pub fn current() -> Self {
        Process::current().machine()
    }

    /// Returns all machines, in the order in which they were added.
    pub fn all() -> Vec<Self> {
        (0..MACHINES.with_borrow(Vec::len)).map(Self).collect()
    }

    /// Returns the machine with this host name or IP address.
    pub fn find(host: &str) -> Option<Self> {
        MACHINES
            .with_borrow(|all| match host.parse::<Ipv4Addr>() {
                Ok(ip) => ip
                    .to_bits()
                    .checked_sub(FIRST_ADDRESS.to_bits())
                    .map(|i| i as usize)
                    .filter(|i| *i < all.len()),
                Err(_) => all.iter().position(|machine| machine.name == host),
            })
            .map(Self)
    }

    fn with<T>(self, f: impl FnOnce(&mut MachineState) -> T) -> T {
        MACHINES.with_borrow_mut(|all| f(&mut all[self.0]))
    }

    pub fn name(self) -> &'static str {
        self.with(|state| state.name)
    }

    pub fn ip(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + self.0 as u32)
    }

    /// Starts a process without tasks, and turns the machine on if it is off. `name` begins the
    /// process's lines in the trace.
    pub fn start_process(self, name: &str) -> Process {
        self.with(|state| state.is_on = true);
        Process::start(self, name)
    }

    /// Returns the processes that live on this machine.
    pub fn processes(self) -> Vec<Process> {
        process::living_on(self)
    }

    /// Kills the machine's processes. Their peers get no word: a connection is reset only when its
    /// peer sends something after the machine is on again.
    pub fn cut_power(self) {
        self.with(|state| (state.is_on, state.boot) = (false, state.boot + 1));
        self.processes().into_iter().for_each(Process::kill);
    }

    pub(super) fn boot(self) -> u64 {
        self.with(|state| state.boot)
    }

    pub fn link(self) -> Link {
        self.with(|state| state.link)
    }

    pub fn set_link(self, link: Link) {
        self.with(|state| state.link = link);
    }

    /// Drops all that this machine sends to `peer`, or ends that. The other direction stays as it
    /// is. TCP sends the lost segments again, after pauses that double.
    pub fn set_unreachable(self, peer: Machine, is_unreachable: bool) {
        self.with(|state| match is_unreachable {
            true => state.unreachable.insert(peer),
            false => state.unreachable.remove(&peer),
        });
    }

    /// Whether a segment that this machine sends now arrives at `peer`.
    pub fn reaches(self, peer: Machine) -> bool {
        self.with(|state| state.is_on && !state.unreachable.contains(&peer))
            && peer.with(|state| state.is_on)
    }

    /// Decides whether the segment that this machine sends now arrives at `peer`, and counts it.
    pub(super) fn send_segment_to(self, peer: Machine) -> bool {
        let is_lost_at = |end: Machine| {
            let percent = end.link().loss_percent;
            percent > 0 && rng().random_ratio(percent.into(), 100)
        };
        let arrives = self.reaches(peer) && !is_lost_at(self) && !is_lost_at(peer);
        let new = TcpCounters {
            connection: peer.0 as u64,
            peer: peer.ip().into(),
            sent_segments: 0,
            retransmitted_segments: 0,
            acked_bytes: 0,
        };
        self.with(|state| {
            let counters = uncharged(|| state.tcp_counters.entry(peer).or_insert(new));
            counters.sent_segments += 1;
            counters.retransmitted_segments += u32::from(!arrives);
            counters.acked_bytes += u64::from(arrives);
        });
        arrives
    }

    pub(super) fn tcp_counters(self) -> Vec<TcpCounters> {
        self.with(|state| state.tcp_counters.values().copied().collect())
    }

    /// Sets the wall clock ahead of the right time, or behind it if `ms` is negative.
    pub fn set_wall_clock_error_ms(self, ms: i64) {
        self.with(|state| state.wall_clock_error_ms = ms);
    }

    pub(super) fn wall_clock(self) -> Duration {
        let start_ms = WALL_CLOCK_AT_START_MS + self.with(|state| state.wall_clock_error_ms);
        Duration::from_millis(start_ms as u64) + now()
    }

    /// Sets the speed of the processors: the mean time for one round of a process's tasks, which
    /// are up to 61.
    pub fn set_round_time(self, time: Duration) {
        self.with(|state| state.round_time = time);
    }

    pub(super) fn round_time(self) -> Duration {
        self.with(|state| state.round_time)
    }

    pub fn traffic(self) -> Traffic {
        self.with(|state| state.traffic)
    }

    /// Stores a small file, such as a token file, that the machine's processes can read.
    pub fn write_text_file(self, path: &Path, text: String) {
        self.with(|state| state.text_files.insert(path.to_owned(), text));
    }

    pub(super) fn text_file(self, path: &Path) -> Option<String> {
        self.with(|state| state.text_files.get(path).cloned())
    }

    /// Returns the delay of one segment to `peer`, without the time for its bytes.
    pub(super) fn delay_to(self, peer: Machine) -> Duration {
        let (own, other) = (self.link(), peer.link());
        own.latency + other.latency + (own.jitter + other.jitter).mul_f32(rng().random())
    }

    /// Queues `bytes` on this machine's link and on `peer`'s. Returns when both have carried them.
    pub(super) fn occupy_links_to(self, peer: Machine, bytes: usize) -> Duration {
        let time_on =
            |link: Link| Duration::from_nanos(bytes as u64 * 1_000_000_000 / link.bytes_per_s);
        let sent = self.with(|state| {
            state.traffic.sent_bytes += bytes as u64;
            state.sending_until = state.sending_until.max(now()) + time_on(state.link);
            state.sending_until
        });
        sent.max(peer.with(|state| {
            state.traffic.received_bytes += bytes as u64;
            state.receiving_until = state.receiving_until.max(now()) + time_on(state.link);
            state.receiving_until
        }))
    }
}
