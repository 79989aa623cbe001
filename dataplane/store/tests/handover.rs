//! Windows move with their group (R27, I7). Across moves, lost replies, repeated hand-overs and
//! restarts, no write is applied twice, and every repetition is answered with its first generation.
//!
//! `EBB_SEED=n` replays one seed, `EBB_SEEDS=n` runs that many.

use crate::support::*;
use ebb_dataplane_protocol::seeds::seeds;
use ebb_dataplane_protocol::*;
use ebb_store::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

const NONE: BackingObjectLayout =
    BackingObjectLayout { content_id: ContentId(0), object_valid_bytes: 0 };
const GROUPS: u16 = 8;
const CORES: usize = 3;

/// A rule of the leader that is broken on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Break {
    Nothing,
    /// The group moves without its window.
    WindowStays,
    /// Only the first page of the window is handed over.
    OnePage,
    /// The window is read before the freeze.
    ReadBeforeFreeze,
    /// The window is handed over without its epoch: a late release removes it as an old one.
    EpochUnnamed,
}

#[derive(Clone, Debug)]
struct Sent {
    op: WriteOp,
    pg: PgId,
    /// The generation under which it was applied, if it was.
    applied: Option<Generation>,
}

struct World {
    rng: StdRng,
    rule: Break,
    cores: Vec<Rig>,
    /// The core that holds each group, and the group's epoch.
    holders: Vec<(usize, PgEpoch)>,
    /// Writes whose reply the client hasn't received.
    open: BTreeMap<(SessionId, Sequence), Sent>,
    /// Releases that haven't arrived yet.
    owed: Vec<(usize, PgId, PgEpoch)>,
    next: u64,
    generation: u64,
    repeated: u64,
    moved: u64,
}

impl World {
    fn new(seed: u64, rule: Break) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            rule,
            cores: (0..CORES).map(|_| Rig::new(32 << 20)).collect(),
            holders: vec![(0, PgEpoch(1)); usize::from(GROUPS)],
            open: BTreeMap::new(),
            owed: Vec::new(),
            next: 1,
            generation: 1,
            repeated: 0,
            moved: 0,
        }
    }

    fn below(&self, session: SessionId) -> Sequence {
        let from = (session, Sequence(0));
        let first = self.open.range(from..).next().filter(|(k, _)| k.0 == session);
        first.map_or(Sequence(self.next), |(k, _)| k.1)
    }

    /// Writes. In half of the cases the client never gets the reply.
    fn write(&mut self) {
        let session = SessionId(self.rng.random_range(1..4));
        let chunk = ChunkIndex(4 * self.rng.random_range(0..16));
        let pg = PgId::of_chunk(INODE, chunk, GROUPS);
        self.next += 1;
        let request_sequence = Sequence(self.next);
        let op = WriteOp {
            inode: INODE,
            chunk,
            byte_offset_in_chunk: 4096 * self.rng.random_range(0..4),
            len: 4096,
            write_generation: Generation(self.generation),
            session,
            request_sequence,
            lowest_unanswered_sequence: self.below(session).min(request_sequence),
            backing_object: NONE,
        };
        let core = &mut self.cores[self.holders[usize::from(pg.0)].0];
        core.write_op(&op, 1).expect("accepted");
        core.settle();
        if self.rng.random_bool(0.5) {
            let applied = Some(op.write_generation);
            self.open.insert((session, request_sequence), Sent { op, pg, applied });
        }
    }

    /// The client repeats a write under the newest generation, at the core that holds the group
    /// now.
    fn ask_again(&mut self) -> Result<(), String> {
        if self.open.is_empty() {
            return Ok(());
        }
        let i = self.rng.random_range(0..self.open.len());
        let (key, sent) = self.open.iter().nth(i).map(|(k, s)| (*k, s.clone())).expect("in range");
        let holder = self.holders[usize::from(sent.pg.0)].0;
        let op = WriteOp {
            write_generation: Generation(self.generation),
            lowest_unanswered_sequence: self.below(key.0),
            ..sent.op
        };
        let answer = self.cores[holder].store.begin_write(&op).map(|plan| plan.id);
        let known = sent.applied.expect("every one of them was applied");
        self.repeated += 1;
        if answer != Err(WriteError::Duplicate { generation: known }) {
            return Err(format!("{key:?}, applied under {known}, got the reply {answer:?}"));
        }
        if self.rng.random_bool(0.5) {
            self.open.remove(&key);
        }
        Ok(())
    }

    fn pages(&self, core: usize, pg: PgId, epoch: PgEpoch) -> Vec<Vec<control::DedupEntry>> {
        let mut pages: Vec<Vec<control::DedupEntry>> = Vec::new();
        loop {
            let after =
                pages.last().and_then(|p| p.last()).map(|e| (e.session, e.request_sequence));
            let page =
                self.cores[core].store.export_pg_dedup_entries(pg, epoch, after).expect("frozen");
            let ended = page.len() < DEDUP_ENTRIES_PER_RECORD_MAX;
            pages.push(page);
            if ended {
                return pages;
            }
        }
    }

    /// Hands a group over. The leader may fail before the new epoch, and a core at any step.
    fn hand_over(&mut self, pg: PgId) {
        let (donor, epoch) = self.holders[usize::from(pg.0)];
        let to = (donor + self.rng.random_range(1..CORES)) % CORES;
        let early = self.rule == Break::ReadBeforeFreeze;
        let mut pages = Vec::new();
        if early {
            let t = self.cores[donor].store.freeze_pg_writes(pg, epoch);
            self.cores[donor].done(t);
            pages = self.pages(donor, pg, epoch);
            let t = self.cores[donor].store.thaw_pg_writes(pg, epoch);
            self.cores[donor].done(t);
            (0..8).for_each(|_| self.write());
        }
        let t = self.cores[donor].store.freeze_pg_writes(pg, epoch);
        self.cores[donor].done(t);
        self.maybe_restart(donor);
        if !early {
            pages = self.pages(donor, pg, epoch);
        }
        let taken = match self.rule {
            Break::WindowStays => 0,
            Break::OnePage => 1,
            Break::Nothing | Break::ReadBeforeFreeze | Break::EpochUnnamed => pages.len(),
        };
        let next = PgEpoch(epoch.0 + 1);
        let named = if self.rule == Break::EpochUnnamed { PgEpoch(0) } else { next };
        for page in &pages[..taken] {
            for _ in 0..self.rng.random_range(1..3) {
                let t = self.cores[to].store.import_pg_dedup_entries(pg, named, page);
                self.cores[to].done(t);
            }
            self.maybe_restart(to);
        }
        if self.rng.random_bool(0.2) {
            // The leader failed before the new epoch: the next one thaws, and the donor continues.
            let t = self.cores[donor].store.thaw_pg_writes(pg, epoch);
            self.cores[donor].done(t);
            return;
        }
        self.holders[usize::from(pg.0)] = (to, next);
        // The core may still have a freeze from when it was the donor. Lift it: this test is about
        // windows.
        if let Some(old) = self.cores[to].store.pg_epoch_if_frozen(pg) {
            let t = self.cores[to].store.thaw_pg_writes(pg, old);
            self.cores[to].done(t);
        }
        self.moved += 1;
        self.owed.push((donor, pg, next));
        if self.rng.random_bool(0.6) {
            self.release();
        }
    }

    /// A release arrives, perhaps after the group has come back.
    fn release(&mut self) {
        if self.owed.is_empty() {
            return;
        }
        let i = self.rng.random_range(0..self.owed.len());
        let (donor, pg, epoch) = self.owed.swap_remove(i);
        // Dirty data was flushed before: here it is only dropped.
        let t = self.cores[donor].store.drop_inode_in_pg(FileScopeInPg { inode: INODE, pg });
        self.cores[donor].done(t);
        let t = self.cores[donor].store.release_migrated_pg(pg, epoch);
        self.cores[donor].done(t);
    }

    fn maybe_restart(&mut self, core: usize) {
        if self.rng.random_bool(0.2) {
            if self.rng.random_bool(0.5) {
                self.cores[core].checkpoint();
            }
            self.cores[core].reopen();
        }
    }

    fn run(&mut self, steps: u32) -> Result<(), String> {
        for _ in 0..steps {
            match self.rng.random_range(0..21) {
                0..10 => self.write(),
                10..16 => self.ask_again()?,
                16 => self.generation += 1,
                18 => self.release(),
                17 | 19 => {
                    let pg = PgId(self.rng.random_range(0..GROUPS));
                    self.hand_over(pg);
                }
                _ => {
                    let core = self.rng.random_range(0..CORES);
                    self.maybe_restart(core);
                }
            }
        }
        Ok(())
    }
}

#[test]
fn a_write_is_applied_once_wherever_its_group_goes() {
    let (mut repeated, mut moved) = (0, 0);
    for seed in seeds(20) {
        let mut world = World::new(seed, Break::Nothing);
        world.run(300).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        (repeated, moved) = (repeated + world.repeated, moved + world.moved);
    }
    println!("{repeated} repeated over {moved} moves");
    assert!(repeated > 0 && moved > 0, "the runs had no repetition or no move");
}

fn is_needed(rule: Break) {
    let caught = (0..40u64).find_map(|seed| World::new(seed, rule).run(300).err());
    println!("{rule:?}: {caught:?}");
    assert!(caught.is_some(), "{rule:?} was never detected");
}

#[test]
fn a_window_that_stays_behind_is_caught() {
    is_needed(Break::WindowStays);
}
#[test]
fn a_window_read_before_the_freeze_is_caught() {
    is_needed(Break::ReadBeforeFreeze);
}

#[test]
fn a_late_release_that_drops_newer_data_is_caught() {
    is_needed(Break::EpochUnnamed);
}

/// Moves a window of more than two pages; returns whether every entry arrived.
fn all_pages_arrive(rule: Break) -> bool {
    let mut world = World::new(1, rule);
    let pg = PgId::of_chunk(INODE, CHUNK, GROUPS);
    let count = 2 * DEDUP_ENTRIES_PER_RECORD_MAX as u64 + 7;
    for sequence in 1..=count {
        let op = WriteOp {
            lowest_unanswered_sequence: Sequence(0),
            request_sequence: Sequence(sequence),
            ..world.cores[0].op(0, 512, 3, NONE)
        };
        world.cores[0].write_op(&op, 1).expect("accepted");
        world.cores[0].settle();
    }
    let t = world.cores[0].store.freeze_pg_writes(pg, PgEpoch(1));
    world.cores[0].done(t);
    let pages = world.pages(0, pg, PgEpoch(1));
    assert_eq!(pages.len(), 3);
    let taken = if rule == Break::OnePage { 1 } else { pages.len() };
    for page in &pages[..taken] {
        let t = world.cores[1].store.import_pg_dedup_entries(pg, PgEpoch(2), page);
        world.cores[1].done(t);
    }
    world.cores[1].reopen();
    let seen = |s| world.cores[1].store.dedup_status_of_write(SessionId(1), Sequence(s));
    (1..=count).all(|s| seen(s) == WriteDedupStatus::Applied(Generation(3)))
}

#[test]
fn a_window_larger_than_a_page_arrives_whole() {
    assert!(all_pages_arrive(Break::Nothing));
    assert!(!all_pages_arrive(Break::OnePage), "the test doesn't detect a missing page");
}

#[test]
fn windows_of_a_group_that_may_still_change_are_not_told() {
    let mut r = Rig::new(32 << 20);
    let pg = PgId::of_chunk(INODE, CHUNK, GROUPS);
    let refused = |r: &Rig| {
        matches!(
            r.store.export_pg_dedup_entries(pg, PgEpoch(4), None),
            Err(ControlOperationError::NotFrozen { .. })
        )
    };
    assert!(refused(&r));
    let t = r.store.freeze_pg_writes(pg, PgEpoch(4));
    assert!(refused(&r), "the freeze is not durable yet");
    r.done(t);
    assert_eq!(r.store.export_pg_dedup_entries(pg, PgEpoch(4), None), Ok(Vec::new()));
    let t = r.store.thaw_pg_writes(pg, PgEpoch(4));
    assert!(refused(&r), "the group is being thawed");
    r.done(t);
}
