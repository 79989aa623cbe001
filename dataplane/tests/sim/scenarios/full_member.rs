//! A member whose device stays full (R56): its effect on the clients of the group's primary, and
//! what happens to the member.

use crate::sim::ballast::{PIECE_BYTES, PIECES};
use crate::sim::*;

/// The group, its primary, and its full member.
const GROUP: usize = 0;
const PRIMARY: u32 = 1;
const FULL: u32 = 2;
/// The longest time without an answer: until the member refuses, and then 5 s.
const ANSWERED_MS: u64 = 8_000;
/// Write sizes that fill a device to its last blocks.
const SIZES: [u64; 3] = [PIECE_BYTES, 64 << 10, 4096];

impl World {
    /// Fills the member's device to its last block, with data of another group. It stays full.
    fn fill_to_the_end(&mut self) {
        self.fill_device(FULL);
        let ballast = self.ballast.get_mut(&FULL).expect("just begun");
        // Keeps `drive_ballast` from writing more pieces.
        ballast.next_piece = PIECES;
        let inode = ballast.inode;
        let (mut at, mut sequence) = (0, 0);
        for size in SIZES {
            let before = self.tally.full;
            while self.tally.full == before {
                if !self.asked.values().any(|a| matches!(a.1, Purpose::Ballast)) {
                    sequence += 1;
                    self.write_ballast(FULL, inode, at..at + size, sequence);
                    at += size;
                }
                self.heartbeats();
                self.turn();
            }
        }
    }

    fn cells_of_group(&self) -> Vec<(usize, usize)> {
        let cell_count = self.setup.shape.cell_count();
        let all = (0..self.files.all.len()).flat_map(|f| (0..cell_count).map(move |c| (f, c)));
        let start = |f: usize, c: usize| self.files.all[f].cells[c].range.start;
        all.filter(|(f, c)| self.group_at(*f, start(*f, *c)) == GROUP).collect()
    }

    fn unanswered_writes(&self) -> usize {
        let pending = |(f, c): &(usize, usize)| self.files.all[*f].cells[*c].pending.len();
        self.cells_of_group().iter().map(pending).sum()
    }

    /// A client writes to the group or reads from it.
    fn use_group(&mut self, writes: bool) {
        let cells = self.cells_of_group();
        let (file, cell) = cells[self.rng.random_range(0..cells.len())];
        if self.rng.random_bool(0.3) {
            return self.read_cell(file, cell);
        }
        if writes && self.files.all[file].cells[cell].pending.is_empty() {
            self.new_write(file, cell);
        }
    }

    /// Lets time pass. No request to the primary may stay without an answer for too long.
    fn while_asked(
        &mut self,
        ms: u64,
        since: &mut BTreeMap<u64, u64>,
        mut step: impl FnMut(&mut Self),
        over: impl Fn(&Self) -> bool,
    ) -> bool {
        let (until, mut beat) = (self.now + ms, self.now);
        while self.now < until {
            step(self);
            self.turn();
            // Renews all leases.
            if self.now >= beat {
                self.heartbeats();
                beat = self.now + 100;
            }
            self.meta_step();
            let open = self.asked.iter().filter(|a| a.1.0 == PRIMARY).map(|a| *a.0);
            let before = std::mem::take(since);
            let now = self.now;
            *since = open.map(|id| (id, before.get(&id).copied().unwrap_or(now))).collect();
            if let Some((id, asked)) = since.iter().find(|a| a.1 + ANSWERED_MS < now) {
                let what = &self.asked[id];
                panic!(
                    "no answer since {asked}, and it is {now}: {what:?} {:?}",
                    self.map.pgs[GROUP]
                );
            }
            if over(self) {
                return true;
            }
        }
        false
    }

    fn begin_full(&mut self, min_in_sync: u8) {
        for _ in 0..400 {
            self.client_step();
            self.turn();
        }
        self.calm = true;
        (self.steady, self.copies) = (true, 2);
        self.retry_until_quiet();
        self.files.still = false;
        assert_eq!(self.map.pgs[GROUP].members, [core(PRIMARY), core(FULL)]);
        self.map.pgs[GROUP].min_in_sync = min_in_sync;
        self.map.version = MapVersion(self.map.version.0 + 1);
        self.heartbeats();
        self.fill_to_the_end();
    }

    fn end_full(&mut self) {
        self.map.pgs[GROUP].min_in_sync = 0;
        self.map.version = MapVersion(self.map.version.0 + 1);
        self.heal_and_check();
    }

    /// The full member is dropped, clients continue, and it returns when there is space.
    pub fn a_full_member_is_dropped(&mut self) {
        self.begin_full(1);
        let mut since = BTreeMap::new();
        let dropped = |w: &Self| !w.map.pgs[GROUP].members.contains(&core(FULL));
        let gone = self.while_asked(12_000, &mut since, |w| w.use_group(true), dropped);
        assert!(gone, "the full member stays: {:?}", self.map.pgs[GROUP]);
        // Requests from this time must complete, although the device is still full.
        let acked = self.tally.acked;
        self.while_asked(3_000, &mut since, |w| w.use_group(true), |_| false);
        let done = |w: &Self| w.unanswered_writes() == 0;
        let all = self.while_asked(10_000, &mut since, |w| w.use_group(false), done);
        assert!(all && self.tally.acked > acked, "writers wait for a member that is dropped");
        self.end_full();
    }

    /// The group needs the full member, so it stays. As long as it is full, the primary takes no
    /// new writes.
    pub fn a_full_member_that_is_needed_stays(&mut self) {
        self.begin_full(2);
        let mut since = BTreeMap::new();
        let here = |w: &Self| {
            let members = &w.map.pgs[GROUP].members;
            assert!(members.contains(&core(FULL)), "a needed member was dropped");
            false
        };
        // Repeats one write for each cell.
        let cells = self.cells_of_group().len();
        let asked = |w: &Self| here(w) || w.unanswered_writes() == cells;
        self.while_asked(20_000, &mut since, |w| w.use_group(true), asked);
        self.while_asked(5_000, &mut since, |w| w.use_group(true), here);
        let (acked, refused, records) = (self.tally.acked, self.tally.no_space, self.journaled());
        // Adds a second write for each cell, which is new to the primary.
        self.cells_of_group().into_iter().for_each(|(file, cell)| self.new_write(file, cell));
        self.while_asked(15_000, &mut since, |w| w.use_group(true), here);
        if self.tally.acked == acked {
            assert!(self.tally.no_space > refused, "no client got NoSpace");
            assert_eq!(self.journaled(), records, "the primary took writes");
            self.tally.full_for_long += 1;
        }
        // The leader, which wants to flush, must not wait for ever either.
        let leads = |w: &mut Self| {
            w.use_group(false);
            w.leader_step();
        };
        self.while_asked(15_000, &mut since, leads, here);
        self.end_full();
    }

    /// Journal records of the primary, which has no other group in use.
    fn journaled(&self) -> u64 {
        let core = self.nodes[&PRIMARY].core.as_ref().expect("it is there");
        core.heartbeat_report().stats.journal_records
    }
}
