//! Simulates mounts whose kernels keep names (R85), with two leaders, late messages, and
//! directories that move between the leaders. Each command recalls the leases of its own client,
//! too, as a rename between metadata shards does.
//!
//! Some mounts behave as those of release 0.1.0, which use the leader's grace periods (R171).

#![expect(clippy::disallowed_methods, reason = "only the clock makes a first `Instant`")]

use super::tests::attr;
use super::*;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::{
    CacheLease, KERNEL_CACHE_GRACE_PERIOD_MAX, RecallWatchReply, RecallWatchRequest,
};
use ebb_voter::leases::{CacheLeaseTable, SenderRecallExemption};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::time::{Duration, Instant};

/// Each directory has this one name.
const NAME: &[u8] = b"name";
const DIRS: usize = 3;
/// How long a kernel uses a name.
const IN_KERNEL: Duration = Duration::from_millis(50);

/// What a mount does about its kernel at a recall.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Kind {
    /// It confirms the recall when the kernel's names have expired.
    #[default]
    Waits,
    /// It confirms at once, and asks for a grace period. Delete this when version 1 retires.
    Version1,
}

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
    /// Grace periods stay in the old shard when a directory moves.
    NotCarried,
    /// A command that its client has given up counts as that client's own.
    AnyEpoch,
}

/// A command that changes a directory's name, or moves the directory to the other shard.
#[derive(Clone, Copy)]
struct Op {
    dir: usize,
    moves: bool,
    /// The client's epochs and its [`Mount::resets`] when it sent the command.
    epochs: [u64; 2],
    resets: u32,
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
    resets: u32,
}

#[derive(Default)]
struct Mount {
    kind: Kind,
    cache: LeasedMetadataCache,
    kernel: [Option<KernelName>; DIRS],
    /// Until when the kernel may use names that the cache has dropped.
    used_until: Option<Instant>,
    is_watching: [bool; 2],
    /// Whether one of its watch calls is so late that its lease runs out.
    is_late: [bool; 2],
    /// How often it has given up all its calls.
    resets: u32,
}

impl Mount {
    fn try_build_watch_call(
        &mut self,
        shard: u8,
        used_until: Option<Instant>,
        now: Instant,
    ) -> Result<RecallWatchRequest, Instant> {
        if self.kind == Kind::Waits || self.cache.cache_epoch(shard) == 0 {
            return self.cache.try_build_watch_call(shard, used_until, now);
        }
        let grace = used_until.map_or(Duration::ZERO, |end| end.saturating_duration_since(now));
        Ok(RecallWatchRequest {
            kernel_cache_grace_ms: grace.as_nanos().div_ceil(1_000_000) as u32,
            ..self.cache.build_watch_call(shard)
        })
    }

    fn reset(&mut self) {
        let had = self.cache.reset_returning_dropped_inodes();
        self.forgotten(&had);
        self.resets += 1;
    }

    fn forgotten(&mut self, inodes: &[InodeId]) {
        let names = (0..DIRS).filter(|dir| inodes.contains(&id(*dir))).map(|dir| self.kernel[dir]);
        self.used_until = names.flatten().map(|name| name.until).max().max(self.used_until);
    }
}

/// An applied command that waits for recalls.
struct Waiting {
    mount: usize,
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
    /// The number of commands that ended in a grace period of their own kernel.
    early: u64,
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
    fn new(seed: u64, mounts: &[Kind], without: Break) -> Self {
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
            mounts: mounts.iter().map(|&kind| Mount { kind, ..Mount::default() }).collect(),
            net: Vec::new(),
            waiting: Vec::new(),
            early: 0,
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
            && let Ok(watch) = mount.try_build_watch_call(shard, used_until, sent)
        {
            mount.is_watching[usize::from(shard)] = true;
            let call = Message::Watch { shard, watch, sent };
            if self.mounts.len() > 1 && self.rng.random_bool(0.002) {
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
                    let (until, resets) = (now + IN_KERNEL, mount.resets);
                    mount.kernel[dir] = Some(KernelName { version, until, resets });
                }
            }
            Message::Op(op) => {
                let shard = usize::from(self.shard_of[op.dir]);
                let dirs = match self.without {
                    Break::AnyEpoch => SenderRecallExemption::entry_exempting_no_inode(
                        mount.cache.cache_epoch(shard as u8),
                    ),
                    _ => SenderRecallExemption::entry_exempting_no_inode(op.epochs[shard]),
                };
                let own = SenderRecallExemption {
                    session: session(m),
                    kept_dirs_and_cache_epochs: dirs.as_slice(),
                };
                let changes = self.leaders[shard].invalidate_caches_for_command(
                    &[],
                    &[id(op.dir)],
                    Some(own),
                    now,
                );
                self.versions[op.dir] += u64::from(!op.moves);
                let mut names = self.mounts.iter().filter_map(|mount| mount.kernel[op.dir]);
                self.contested += u64::from(names.any(|name| now < name.until));
                self.waiting.push(Waiting {
                    mount: m,
                    op,
                    version: self.versions[op.dir],
                    changes,
                });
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
    fn end(&mut self, Waiting { mount: author, op, version, .. }: Waiting) -> Result<(), String> {
        for (m, mount) in self.mounts.iter_mut().enumerate() {
            let Some(name) = mount.kernel[op.dir].filter(|name| self.now < name.until) else {
                continue;
            };
            // The kernel that has made the call changes the name itself. Only grace periods rely on
            // that.
            let is_caller = mount.kind == Kind::Version1 && m == author && name.resets == op.resets;
            self.early += u64::from(is_caller);
            if is_caller && !op.moves {
                mount.kernel[op.dir] =
                    Some(KernelName { version: version.max(name.version), ..name });
            } else if name.version < version {
                return Err(format!("mount {m} has version {} after {version}", name.version));
            }
        }
        if op.moves {
            let from = usize::from(self.shard_of[op.dir]);
            let mut in_grace = self.leaders[from].unleased_kernel_cached_inodes(session(author));
            in_grace.retain(|inode| *inode == id(op.dir));
            if self.without != Break::NotCarried {
                self.leaders[1 - from].begin_kernel_cache_grace(
                    session(author),
                    &in_grace,
                    self.now,
                );
            }
            self.shard_of[op.dir] ^= 1;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += Duration::from_millis(self.rng.random_range(0..3));
        self.leaders.iter_mut().for_each(|leases| leases.expire(self.now));
        let (m, dir) =
            (self.rng.random_range(0..self.mounts.len()), self.rng.random_range(0..DIRS));
        (0..2).for_each(|shard| self.watch(m, shard));
        let (is_alone, mount) = (self.mounts.len() == 1, &mut self.mounts[m]);
        match self.rng.random_range(0..200) {
            0 if !is_alone && !mount.is_late.contains(&true) => mount.reset(),
            n @ 1..15 => {
                let (epochs, resets) =
                    ([0, 1].map(|shard| mount.cache.cache_epoch(shard)), mount.resets);
                if !is_alone || !epochs.contains(&0) {
                    self.send(m, Message::Op(Op { dir, moves: n < 6, epochs, resets }));
                }
            }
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

    fn kernel_waits(&self) -> u64 {
        self.leaders.iter().map(CacheLeaseTable::kernel_cache_wait_count).sum()
    }
}

/// Runs these mounts with `seed_count` seeds. None may leave an old name in a kernel.
fn run_seeds(mounts: &[Kind], seed_count: u64) -> impl Iterator<Item = Sim> {
    (0..seed_count).map(move |seed| {
        let sim = Sim::new(seed, mounts, Break::Nothing).run();
        sim.unwrap_or_else(|wrong| panic!("{mounts:?}, seed {seed}: {wrong}"))
    })
}

fn assert_is_noticed(mounts: &[Kind], without: Break) {
    let seed = (0..1_000).find(|seed| Sim::new(*seed, mounts, without).run().is_err());
    let seed = seed.unwrap_or_else(|| panic!("{without:?} is not noticed"));
    println!("{without:?} is noticed with seed {seed}");
}

/// The leaders never wait for a kernel here. So these mounts are right with a leader of any
/// release, whether it has grace periods or not.
#[test]
fn no_kernel_has_a_name_after_a_client_has_changed_it() {
    let mut contested = 0;
    for mount_count in 1..=3 {
        for sim in run_seeds(&vec![Kind::Waits; mount_count], 60) {
            assert_eq!(sim.kernel_waits(), 0, "a mount has used a grace period");
            contested += sim.contested;
        }
    }
    assert!(contested > 500, "only {contested} commands met a name in a kernel");
}

#[test]
fn every_part_of_the_wait_for_the_kernel_is_needed() {
    for without in [Break::EarlyConfirmation, Break::EarlyEpoch, Break::ClearedSilently] {
        assert_is_noticed(&[Kind::Waits; 2], without);
    }
}

// The tests below are about grace periods. Delete them when version 1 retires.

#[test]
fn grace_periods_keep_old_names_out_of_the_kernels_of_version_1() {
    use Kind::{Version1, Waits};
    for mounts in [&[Version1, Version1][..], &[Version1, Waits], &[Version1, Version1, Waits]] {
        let (mut early, mut waits) = (0, 0);
        for sim in run_seeds(mounts, 120) {
            early += sim.early;
            waits += sim.kernel_waits();
        }
        println!("{early} commands ended before their kernel's names, {waits} waited for a kernel");
        assert!(early > 100 && waits > 100, "{mounts:?}: {early}, {waits}");
    }
}

#[test]
fn a_mount_of_version_1_that_is_alone_never_waits_for_its_kernel() {
    for (seed, sim) in run_seeds(&[Kind::Version1], 50).enumerate() {
        assert_eq!(sim.kernel_waits(), 0, "seed {seed}");
        assert!(sim.early > 0, "seed {seed}");
    }
}

#[test]
fn every_part_of_the_grace_period_is_needed() {
    for without in [Break::EarlyConfirmation, Break::NotCarried, Break::AnyEpoch] {
        assert_is_noticed(&[Kind::Version1; 2], without);
    }
}

#[test]
fn only_other_sessions_read_an_inode_after_its_grace_period() {
    let (mut leases, began) = (CacheLeaseTable::default(), Instant::now());
    let (holder, other) = (session(0), session(1));
    leases.reset_if_new_leader_term(0, 1);
    leases.begin_kernel_cache_grace(holder, &[id(0)], began);
    assert_eq!(leases.delay_reply_until_kernel_expiry(holder, &[id(0)], began), None);
    assert_eq!(leases.delay_reply_until_kernel_expiry(other, &[id(1)], began), None);

    let wait =
        leases.delay_reply_until_kernel_expiry(other, &[id(0), id(1)], began).expect("a wait");
    // A later change of what the reply shows must not become visible before the reply.
    assert_eq!(leases.invalidate_caches_for_command(&[], &[id(1)], None, began), [wait]);
    leases.expire(began + IN_KERNEL);
    assert!(leases.is_any_invalidation_pending(&[wait]));
    let over = began + KERNEL_CACHE_GRACE_PERIOD_MAX;
    leases.expire(over);
    assert!(!leases.is_any_invalidation_pending(&[wait]));
    assert_eq!(leases.delay_reply_until_kernel_expiry(other, &[id(0)], over), None);
}
