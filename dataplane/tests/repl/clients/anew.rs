//! A core's groups change while it journals something: a layout, when it takes over another group
//! of the same file; a file's first writes, when its group gets a second member; or a write, when
//! it begins new primary terms in its groups.

use super::*;
use crate::repl::{DRIFT_MS, LEASE_MS, core};

const FILE: usize = 0;
/// The groups of the file's stripes, and the node that will lead both.
const GROUPS: [u16; STRIPES] = [0, 1];
const NODE: u32 = 2;

impl World {
    /// Truncates a whole file. The command is committed, but no node knows of it yet.
    fn truncate_to_zero(&mut self, file: usize) {
        let (now, version) = (self.tick(), self.map.version);
        let f = &mut self.files.all[file];
        f.cells.iter_mut().for_each(|c| c.history.truncate(now));
        f.since = version;
        f.layout.truncates.push(PendingTruncate {
            last_truncated_write_generation: f.generation,
            new_size_bytes: 0,
        });
        f.layout.version = LayoutVersion(f.layout.version.0 + 1);
        f.generation = f.generation.next();
        f.heard_truncates = [false; STRIPES];
    }

    /// The writes aren't sent, because there was no other member. The copy must find the new file
    /// all the same. Otherwise the member lacks data that was acked, and may lead the group next.
    pub fn a_member_joins_while_a_first_write_is_journaled(&mut self) {
        self.calm = true;
        let version = MapVersion(self.map.version.0 + 1);
        self.change(0, |e| {
            e.members.truncate(1);
            e.since_map_version = version;
        });
        self.heartbeat(1);
        self.files.all[FILE].inode = next_inode(&mut self.files.last_inode, 0..1);
        (0..CELLS.len()).for_each(|cell| self.new_write(FILE, cell));
        for _ in 0..self.rng.random_range(0..30) {
            self.end_turn(1);
            self.one_thing();
        }
        // The device is slow with what it has, and the links aren't.
        let slow = std::mem::take(&mut self.nodes.get_mut(&1).expect("known").in_flight);
        self.change(0, |e| e.syncing.push(core(NODE)));
        self.heartbeats();
        (0..200).for_each(|_| self.turn());
        self.nodes.get_mut(&1).expect("known").in_flight.extend(slow);
        self.heal_and_check();
    }

    /// R96: the minimum generation that refuses the write is forgotten while its data goes to the
    /// device.
    pub fn a_slow_write_outlasts_the_min_generation_of_its_file(&mut self) {
        const LARGE: usize = 5;
        self.calm = true;
        let inode = next_inode(&mut self.files.last_inode, 0..1);
        self.files.all[FILE].inode = inode;
        self.new_write(FILE, 2);
        self.retry_until_quiet();
        self.truncate_to_zero(FILE);
        self.retry_until_quiet();
        self.new_write(FILE, LARGE);
        let is_data = |c: &IoCommand<AlignedBuf>| matches!(c, IoCommand::Write { .. });
        for turn in 0.. {
            assert!(turn < 1000, "the write never reached the device");
            if self.nodes[&1].in_flight.iter().any(is_data) {
                break;
            }
            self.turn();
        }
        let node = self.nodes.get_mut(&1).expect("known");
        let slow: Vec<_> = node.in_flight.extract_if(.., |c| is_data(c)).collect();
        let (flushed_write_generation, version) =
            (self.files.all[FILE].generation, self.map.version);
        let done = FlushCommitNotification {
            inode,
            flushed_write_generation,
            new_content_id: ContentId(2),
            old_content_id: ContentId(1),
            new_object_valid_bytes: 0,
            old_object_valid_bytes: 0,
        };
        let seal = WriteGenerationSealRequest {
            inode,
            generation_to_seal: flushed_write_generation,
            write_offset_limit: 2 * STRIPE_BYTES,
        };
        for control in [
            ControlRequest::Seal(version, vec![seal]),
            ControlRequest::FlushDone(version, vec![done]),
        ] {
            self.meta_ask(1, &control, Request::Discard);
            (0..200).for_each(|_| self.turn());
        }
        self.begin_new_terms(1);
        self.heartbeats();
        (0..200).for_each(|_| self.turn());
        self.nodes.get_mut(&1).expect("known").in_flight.extend(slow);
        for _ in 0..200 {
            self.turn();
            // The simulated client doesn't know of the flush, so it must not try again.
            self.files.again.clear();
        }
        assert!(self.asked.is_empty(), "the write has its reply");
        let report = self.nodes[&1].core.as_ref().expect("running").heartbeat_report();
        assert_eq!(report.stats.dirty_bytes, 0, "data of a flushed generation was journaled");
    }

    /// R96: the backup still has the minimum generation. A refused copy could cost the group this
    /// member.
    pub fn a_forgotten_file_is_sealed_while_its_group_is_copied(&mut self) {
        self.calm = true;
        let inode = next_inode(&mut self.files.last_inode, 0..1);
        self.files.all[FILE].inode = next_inode(&mut self.files.last_inode, 0..1);
        (0..CELLS.len()).for_each(|cell| self.new_write(FILE, cell));
        let seal = |w: &mut World, g| {
            let item = WriteGenerationSealRequest {
                inode,
                generation_to_seal: Generation(g),
                write_offset_limit: STRIPE_BYTES,
            };
            w.meta_ask(1, &ControlRequest::Seal(w.map.version, vec![item]), Request::Discard);
            w.retry_until_quiet();
        };
        let report =
            |w: &World| w.nodes[&1].core.as_ref().expect("running").heartbeat_report().stats;
        seal(self, 1);
        let abort = ControlRequest::FlushAborted(self.map.version, vec![(inode, Generation(1))]);
        self.meta_ask(1, &abort, Request::Discard);
        (0..2000).for_each(|_| self.turn());
        let before = report(self);
        self.begin_new_terms(1);
        self.heartbeats();
        while report(self).copied_bytes == before.copied_bytes {
            self.turn();
        }
        seal(self, 2);
        (0..2000).for_each(|_| self.turn());
        let copied = report(self).copied_bytes - before.copied_bytes;
        assert!(copied <= before.dirty_bytes, "{copied} bytes of {}: twice", before.dirty_bytes);
    }

    /// The truncate is journaled only in the group that the core led when it came. After the
    /// takeover, the layout must be presented again and journaled in the new group too. Otherwise
    /// the truncated data is back there.
    pub fn a_group_is_taken_over_while_a_truncate_is_journaled(&mut self) {
        self.calm = true;
        let last = &mut self.files.last_inode;
        self.files.all[FILE].inode = loop {
            let inode = next_inode(last, 0..SHARED);
            let of = |stripe| PgId::of_stripe(inode, StripeIndex(stripe), PGS).0;
            if (0..STRIPES as u32).map(of).eq(GROUPS) {
                break inode;
            }
        };
        assert_eq!(self.map.pgs[0].members, [core(1), core(NODE)]);
        assert_eq!(self.primary(PgId(1)), Some(NODE));
        (0..CELLS.len()).for_each(|cell| self.new_write(FILE, cell));
        self.retry_until_quiet();
        self.crash(1, 0);
        self.nodes.get_mut(&1).expect("known").back_at = u64::MAX;
        self.now += LEASE_MS + DRIFT_MS;
        self.heartbeats();

        self.truncate_to_zero(FILE);
        self.present(NODE, FILE, SessionId(1), self.map.version);
        // Its record is being written to the device.
        self.end_turn(NODE);
        assert!(!self.nodes[&NODE].in_flight.is_empty());
        self.take_over(0);
        assert_eq!(self.primary(PgId(0)), Some(NODE));
        self.heartbeat(NODE);
        while !self.asked.is_empty() {
            self.turn();
        }
        self.check_all("after a truncate");
    }
}
