//! Simulates mounts whose kernels keep names (R85), with two leaders, late messages, and
//! directories that move between the leaders. Each command recalls the leases of its own client,
//! too, as a rename between metadata shards does.

#![expect(clippy::disallowed_methods, reason = "only the clock makes a first `Instant`")]

use super::tests::attr;
use super::*;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::{CacheLease, RecallWatchReply, RecallWatchRequest};
use ebb_voter::leases::CacheLeaseTable;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::{Duration, Instant};

/// Each directory has this one name.
const NAME: &[u8] = b"name";
const DIRS: usize = 3;
/// How long a kernel uses a name.
const IN_KERNEL: Duration = Duration::from_millis(50);

/// The part of the rules that a test leaves out.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Break {
    Nothing,
    /// A client confirms a recall as if its kernel had no names.
    EarlyConfirmation,
    /// A client begins a new epoch while its kernel has names.
    EarlyEpoch,
    /// A client that gets a new epoch from one shard forgets that its kernel has names of another.
    ClearedSilently,
}

/// A command that changes a directory's name, or moves the directory to the other shard.
#[derive(Clone, Copy)]
struct Op {
    dir: usize,
    moves: bool,
}

enum Message {
    Lookup { dir: usize, ticket: CacheStateAtRequestStart },
    Found { dir: usize, ticket: CacheStateAtRequestStart, version: u64, lease: CacheLease },
    Op(Op),
    Watch { shard: u8, watch: RecallWatchRequest, sent: Instant },
    WatchReply { shard: u8, watch: RecallWatchRequest, sent: Instant, answer: RecallWatchReply },
}

#[derive(Clone, Copy)]
struct KernelName {
    version: u64,
    until: Instant,
}

#[derive(Default)]
struct Mount {
    cache: LeasedMetadataCache,
    kernel: [Option<KernelName>; DIRS],
    /// Until when the kernel may use names that the cache has dropped.
    used_until: Option<Instant>,
    is_watching: [bool; 2],
    /// Whether one of its watch calls is so late that its lease runs out.
    is_late: [bool; 2],
}

impl Mount {
    fn reset(&mut self) {
        let had = self.cache.reset_returning_dropped_inodes();
        self.forgotten(&had);
    }

    fn forgotten(&mut self, inodes: &[InodeId]) {
        let names = (0..DIRS).filter(|dir| inodes.contains(&id(*dir))).map(|dir| self.kernel[dir]);
        self.used_until = names.flatten().map(|name| name.until).max().max(self.used_until);
    }
}

/// An applied command that waits for recalls.
struct Waiting {
    op: Op,
    version: u64,
    changes: Vec<u64>,
}

struct Sim {
    rng: StdRng,
    without: Break,
    now: Instant,
    leaders: [CacheLeaseTable; 2],
    shard_of: [u8; DIRS],
    versions: [u64; DIRS],
    mounts: Vec<Mount>,
    net: Vec<(Instant, usize, Message)>,
    waiting: Vec<Waiting>,
    /// The number of commands that were applied while a kernel had a name in the directory.
    contested: u64,
}

fn id(dir: usize) -> InodeId {
    InodeId(dir as u64 + 10)
}

fn session(mount: usize) -> SessionId {
    SessionId(mount as u64 + 1)
}

impl Sim {
    fn new(seed: u64, mount_count: usize, without: Break) -> Self {
        let mut leaders: [CacheLeaseTable; 2] = Default::default();
        (0..)
            .zip(&mut leaders)
            .for_each(|(shard, leases)| leases.reset_if_new_leader_term(shard, 1));
        Self {
            rng: StdRng::seed_from_u64(seed),
            without,
            now: Instant::now(),
            leaders,
            shard_of: [0; DIRS],
            versions: [0; DIRS],
            mounts: (0..mount_count).map(|_| Mount::default()).collect(),
            net: Vec::new(),
            waiting: Vec::new(),
            contested: 0,
        }
    }

    fn send(&mut self, mount: usize, message: Message) {
        let most = if self.rng.random_bool(0.05) { 200 } else { 4 };
        let delay = Duration::from_millis(self.rng.random_range(0..most));
        self.net.push((self.now + delay, mount, message));
    }

    fn watch(&mut self, m: usize, shard: u8) {
        let (mount, sent) = (&mut self.mounts[m], self.now);
        let is_ignored = match mount.cache.cache_epoch(shard) {
            0 => self.without == Break::EarlyEpoch,
            _ => self.without == Break::EarlyConfirmation,
        };
        let used_until = mount.used_until.filter(|_| !is_ignored);
        if !mount.is_watching[usize::from(shard)]
            && let Ok(watch) = mount.cache.try_build_watch_call(shard, used_until, sent)
        {
            mount.is_watching[usize::from(shard)] = true;
            let call = Message::Watch { shard, watch, sent };
            if self.rng.random_bool(0.002) {
                // The lease of this shard runs out, while that of the other one stays.
                let late = sent + ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
                self.net.push((late, m, call));
                self.mounts[m].is_late[usize::from(shard)] = true;
            } else {
                self.send(m, call);
            }
        }
    }

    fn deliver(&mut self, m: usize, message: Message) {
        let (mount, now) = (&mut self.mounts[m], self.now);
        let is_moving = |dir| self.waiting.iter().any(|w| w.op.moves && w.op.dir == dir);
        match message {
            Message::Lookup { dir, .. } | Message::Op(Op { dir, .. }) if is_moving(dir) => {}
            Message::Lookup { dir, ticket } => {
                let leader = &mut self.leaders[usize::from(self.shard_of[dir])];
                if leader.has_no_pending_invalidation(id(dir))
                    && let Some(lease) = leader.grant(session(m), &[id(dir)], now)
                {
                    let version = self.versions[dir];
                    self.send(m, Message::Found { dir, ticket, version, lease });
                }
            }
            Message::Found { dir, ticket, version, lease } => {
                let file = attr(1_000 + version as usize, version);
                mount.cache.store_dir_entry(ticket, lease, id(dir), NAME, Some(&file));
                if mount.cache.name_lease_remaining(id(dir), NAME, file.inode, now)
                    > Some(IN_KERNEL)
                {
                    mount.kernel[dir] = Some(KernelName { version, until: now + IN_KERNEL });
                }
            }
            Message::Op(op) => {
                let shard = usize::from(self.shard_of[op.dir]);
                let changes = self.leaders[shard].invalidate_caches_for_command(
                    &[],
                    &[id(op.dir)],
                    None,
                    now,
                );
                self.versions[op.dir] += u64::from(!op.moves);
                let mut names = self.mounts.iter().filter_map(|mount| mount.kernel[op.dir]);
                self.contested += u64::from(names.any(|name| now < name.until));
                self.waiting.push(Waiting { op, version: self.versions[op.dir], changes });
            }
            Message::Watch { shard, watch, sent } => {
                let answer = self.leaders[usize::from(shard)].renew_lease_and_exchange_recalls(
                    session(m),
                    &watch,
                    now,
                );
                self.send(m, Message::WatchReply { shard, watch, sent, answer });
            }
            Message::WatchReply { shard, watch, sent, answer } => {
                mount.is_watching[usize::from(shard)] = false;
                if self.without != Break::ClearedSilently {
                    mount.forgotten(
                        &mount.cache.dirs_to_drop_if_cache_epoch_changed(shard, &answer),
                    );
                }
                mount.cache.handle_watch_reply(shard, &watch, sent, &answer);
                mount.forgotten(&answer.recalled_inodes);
                // A reset matters most just after a lease has run out.
                if std::mem::take(&mut mount.is_late[usize::from(shard)]) && self.rng.random() {
                    mount.reset();
                }
            }
        }
    }

    /// Ends a command. From now on all clients can see it, so no kernel may have an older name.
    fn end(&mut self, Waiting { op, version, .. }: Waiting) -> Result<(), String> {
        for (m, mount) in self.mounts.iter().enumerate() {
            if let Some(name) = mount.kernel[op.dir]
                && self.now < name.until
                && name.version < version
            {
                return Err(format!("mount {m} has version {} after {version}", name.version));
            }
        }
        self.shard_of[op.dir] ^= u8::from(op.moves);
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += Duration::from_millis(self.rng.random_range(0..3));
        self.leaders.iter_mut().for_each(|leases| leases.expire(self.now));
        let (m, dir) =
            (self.rng.random_range(0..self.mounts.len()), self.rng.random_range(0..DIRS));
        (0..2).for_each(|shard| self.watch(m, shard));
        let mount = &mut self.mounts[m];
        match self.rng.random_range(0..200) {
            0 if !mount.is_late.contains(&true) => mount.reset(),
            n @ 1..15 => self.send(m, Message::Op(Op { dir, moves: n < 6 })),
            15..100 => {
                let ticket = mount.cache.mark_request_start(self.now);
                self.send(m, Message::Lookup { dir, ticket });
            }
            _ => {}
        }
        while let Some(at) = self.net.iter().position(|(due, ..)| *due <= self.now) {
            let (_, m, message) = self.net.remove(at);
            self.deliver(m, message);
        }
        // Commands end in their order, so a move comes after all that its old shard has applied.
        while let Some(at) = self.waiting.iter().position(|w| {
            !self.leaders[usize::from(self.shard_of[w.op.dir])]
                .is_any_invalidation_pending(&w.changes)
        }) {
            let waiting = self.waiting.remove(at);
            self.end(waiting)?;
        }
        Ok(())
    }

    fn run(mut self) -> Result<Self, String> {
        (0..2_000).try_for_each(|_| self.step())?;
        Ok(self)
    }
}

#[test]
fn no_kernel_has_a_name_after_a_client_has_changed_it() {
    let mut contested = 0;
    for mount_count in 1..=3 {
        for seed in 0..60 {
            match Sim::new(seed, mount_count, Break::Nothing).run() {
                Ok(sim) => contested += sim.contested,
                Err(wrong) => panic!("{mount_count} mounts, seed {seed}: {wrong}"),
            }
        }
    }
    assert!(contested > 500, "only {contested} commands met a name in a kernel");
}

#[test]
fn every_part_of_the_wait_for_the_kernel_is_needed() {
    for without in [Break::EarlyConfirmation, Break::EarlyEpoch, Break::ClearedSilently] {
        let seed = (0..1_000).find(|seed| Sim::new(*seed, 2, without).run().is_err());
        let seed = seed.unwrap_or_else(|| panic!("{without:?} is not noticed"));
        println!("{without:?} is noticed with seed {seed}");
    }
}
