//! The end of a run: all faults end, all work completes, and every byte is read.

use super::files::{File, Shape};
use super::*;

/// The size of the reads that cover a file with moving cells.
const READ_BYTES: u64 = 500_000;

impl World {
    pub fn heal_and_check(&mut self) {
        self.calm = true;
        self.cut_links.clear();
        for n in self.nodes.values_mut() {
            n.cut_off = false;
            if n.back_at != u64::MAX {
                n.back_at = 0;
            }
        }
        self.late.clear();
        self.soon.clear();
        self.slow_links.clear();
        self.flaky_links.clear();
        self.settle("after healing");
        if self.setup.is_replicated() {
            self.check_all("after healing");
            (0..3).for_each(|round| self.check_other_primaries(round));
        } else {
            self.crash(1, 0);
            self.settle("after the last crash");
            self.check_all("after the last crash");
            self.ask_for_holdings();
        }
        self.settle("at the end");
        for node in self.nodes.values() {
            node.check_checksum_errors();
            assert_eq!(node.memory.bytes_in_use(), 0, "a buffer was not returned");
        }
    }

    /// Each other member must be able to continue alone.
    fn check_other_primaries(&mut self, round: usize) {
        // Each live primary must be able to hand over, whatever happened before. A new member makes
        // the attempt void.
        for at in self.setup.file_groups() {
            let what = format!("round {round}, group {at} must be handed over");
            let before = self.tally.hand_overs;
            for _ in 0..20 {
                self.begin_hand_over(at);
                self.settle(&what);
                if self.tally.hand_overs > before {
                    break;
                }
            }
            assert!(self.tally.hand_overs > before, "{what}, but was not");
        }
        self.check_all(&format!("round {round}, handed over"));
        for at in self.setup.file_groups() {
            if self.map.pgs[at].members.len() < 2 {
                continue;
            }
            let version = MapVersion(self.map.version.0 + 1);
            self.change(at, |e| {
                let first = e.members.remove(0);
                e.syncing.push(first);
                e.since_map_version = version;
            });
        }
        // Dirty data is flushed while the former primaries get their copies.
        for file in 0..self.files.all.len() {
            if !self.files.all[file].is_flushing() {
                self.begin_flush(file);
            }
        }
        self.wait_out_leases();
        let what = format!("round {round} of other primaries");
        self.settle(&what);
        self.check_all(&what);
        self.ask_for_holdings();
    }

    /// Lets the old primaries' leases end, as a real leader does.
    pub fn wait_out_leases(&mut self) {
        self.now += self.setup.lease_ms + DRIFT_MS;
    }

    fn is_quiet(&self) -> bool {
        self.asked.is_empty() && self.files.is_quiet() && self.ballast.is_empty()
    }

    /// Sends each request that is still needed. No new work starts from now on.
    fn retry_all(&mut self) {
        self.files.still = true;
        let stripe_count = self.setup.shape.stripe_count();
        (0..stripe_count * self.files.removed.len().min(4)).for_each(|_| self.tell_of_removal());
        for file in 0..self.files.all.len() {
            (0..stripe_count).for_each(|stripe| self.advance_file(file, stripe));
            for cell in 0..self.setup.shape.cell_count() {
                for which in 0..self.files.all[file].cells[cell].pending.len() {
                    self.write_cell(file, cell, which);
                }
            }
        }
    }

    /// Completes all requests, without adding or replacing members.
    pub fn retry_until_quiet(&mut self) {
        for i in 0..200_000 {
            if self.is_quiet() {
                return;
            }
            if i % 50 == 0 {
                self.heartbeats();
                self.retry_all();
            }
            self.turn();
        }
        self.fail_as_stuck("with the same members");
    }

    /// Completes all requests, copies and hand-overs.
    pub fn settle(&mut self, what: &str) {
        let members_min = if self.setup.is_replicated() { 2 } else { 1 };
        for i in 0..200_000 {
            if i % 10 == 0 {
                self.heartbeats();
                self.meta_step();
                self.setup.file_groups().for_each(|at| self.drive_hand_over(at));
            }
            if i % 50 == 0 {
                self.retry_all();
            }
            self.turn();
            let is_whole = |e: &PgEntry| e.members.len() >= members_min && e.syncing.is_empty();
            let is_idle =
                |n: &Node| n.in_flight.is_empty() && n.core.as_ref().is_some_and(Core::is_idle);
            if self.map.pgs[self.setup.file_groups()].iter().all(is_whole)
                && self.nodes.values().all(is_idle)
                && self.links.values().all(links::Link::is_idle)
                && self.hand_overs.is_empty()
                && self.is_quiet()
            {
                return;
            }
        }
        self.fail_as_stuck(what);
    }

    fn fail_as_stuck(&self, what: &str) -> ! {
        for (n, node) in &self.nodes {
            if let Some(core) = &node.core {
                let requests = core.heartbeat_report().pg_membership_requests;
                println!("node {n}: {} {requests:?}", core.describe_work_in_progress());
            }
        }
        let files = self.files.describe_work_in_progress();
        panic!("stuck {what}: {:?} asked {:?} files {files}", self.map.pgs, self.asked);
    }

    /// Reads each cell. A moving cell then passes over the whole file.
    pub fn check_all(&mut self, what: &str) {
        let shape = self.setup.shape;
        for file in 0..self.files.all.len() {
            for cell in 0..shape.cell_count() {
                if !self.files.all[file].cells[cell].range.is_empty() {
                    self.check_cell(file, cell, what);
                }
            }
            let mut at = 0;
            while shape == Shape::MovingCells && at < shape.size_max() {
                self.retry_until_quiet();
                let (range, now) = (shape.clamp(at, READ_BYTES), self.tick());
                at = range.end;
                assert!(self.files.all[file].try_move_cell(0, range, now), "a cell is in use");
                self.check_cell(file, 0, what);
            }
        }
    }

    fn check_cell(&mut self, file: usize, cell: usize, what: &str) {
        let before = self.tally.reads;
        for tries in 0..20_000 {
            if tries % 200 == 0 {
                self.read_cell(file, cell);
            }
            self.turn();
            if tries % 50 == 0 {
                self.heartbeats();
            }
            if self.tally.reads > before {
                return;
            }
        }
        panic!("file {file} cell {cell} can't be read {what}");
    }

    fn ask_for_holdings(&mut self) {
        for pg in self.setup.file_groups().map(|at| PgId(at as u16)) {
            if let Some(n) = self.primary(pg) {
                self.send_control(n, &ControlRequest::PgStatus(pg), Purpose::Holding(pg));
            }
        }
    }

    /// No primary may hold removed inodes or dirty data of clean files, and no group may be frozen.
    pub fn check_holding(&self, pg: PgId, reply: &Reply<Slot>) {
        let Some(ControlReply::Pg(holding)) = requests::control_reply(reply) else {
            panic!("group {pg}: {:?}", reply.header.status);
        };
        assert!(!holding.is_frozen, "group {pg} is still frozen");
        let left = holding.dirty_inodes.iter().find(|i| self.files.removed.contains_key(i));
        assert!(left.is_none(), "group {pg} still holds {left:?}, which was removed");
        // No flush would store this data, and no node could give the group away.
        let is_clean =
            |f: &&File| !f.is_flushing() && f.written <= f.view.layout.last_flushed_generation;
        let mut clean = self.files.all.iter().filter(is_clean).map(|f| &f.view);
        let left = clean.find(|view| holding.dirty_inodes.contains(&view.inode));
        assert!(left.is_none(), "group {pg} has dirty data of a clean file: {left:?}");
    }
}
