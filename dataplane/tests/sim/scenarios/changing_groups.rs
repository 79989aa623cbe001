//! A core's groups change while it journals something: a layout, when it takes over another group
//! of the same file; a file's first writes, when its group gets a second member; or a write, when
//! it begins new primary terms in its groups. Or an order to drop a group comes late.

use crate::sim::*;

const FILE: usize = 0;
/// The groups of the file's stripes, and the node that will lead both.
const GROUPS: [usize; 2] = [0, 1];
const NODE: u32 = 2;

impl World {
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
        self.files.all[FILE].view.inode = self.files.next_inode(&self.setup, 0..1);
        (0..self.setup.shape.cell_count()).for_each(|cell| self.new_write(FILE, cell));
        for _ in 0..self.rng.random_range(0..30) {
            self.end_turn(1);
            self.one_thing();
        }
        // The device is slow with what it has, and the links aren't.
        let slow = std::mem::take(&mut self.node(1).in_flight);
        self.change(0, |e| e.syncing.push(core(NODE)));
        self.heartbeats();
        (0..200).for_each(|_| self.turn());
        self.node(1).in_flight.extend(slow);
        self.heal_and_check();
    }

    /// R96: the minimum generation that refuses the write is forgotten while its data goes to the
    /// device.
    pub fn a_slow_write_outlasts_the_min_generation_of_its_file(&mut self) {
        const LARGE: usize = 5;
        self.calm = true;
        let inode = self.files.next_inode(&self.setup, 0..1);
        self.files.all[FILE].view.inode = inode;
        self.new_write(FILE, 2);
        self.retry_until_quiet();
        assert!(self.try_truncate(FILE, 0));
        self.retry_until_quiet();
        self.new_write(FILE, LARGE);
        let is_data = |c: &IoCommand<Slot>| matches!(c, IoCommand::Write { .. });
        for turn in 0.. {
            assert!(turn < 1000, "the write never reached the device");
            if self.nodes[&1].in_flight.iter().any(is_data) {
                break;
            }
            self.turn();
        }
        let node = self.node(1);
        let slow: Vec<_> = node.in_flight.extract_if(.., |c| is_data(c)).collect();
        let (flushed_write_generation, version) =
            (self.files.all[FILE].view.generation, self.map.version);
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
            self.send_control(1, &control, Purpose::Unchecked);
            (0..200).for_each(|_| self.turn());
        }
        self.begin_new_terms(1);
        self.heartbeats();
        (0..200).for_each(|_| self.turn());
        self.node(1).in_flight.extend(slow);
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
        let inode = self.files.next_inode(&self.setup, 0..1);
        self.files.all[FILE].view.inode = self.files.next_inode(&self.setup, 0..1);
        (0..self.setup.shape.cell_count()).for_each(|cell| self.new_write(FILE, cell));
        let seal = |w: &mut World, g| {
            let item = WriteGenerationSealRequest {
                inode,
                generation_to_seal: Generation(g),
                write_offset_limit: STRIPE_BYTES,
            };
            w.send_control(1, &ControlRequest::Seal(w.map.version, vec![item]), Purpose::Unchecked);
            w.retry_until_quiet();
        };
        let report =
            |w: &World| w.nodes[&1].core.as_ref().expect("running").heartbeat_report().stats;
        seal(self, 1);
        let abort = ControlRequest::FlushAborted(self.map.version, vec![(inode, Generation(1))]);
        self.send_control(1, &abort, Purpose::Unchecked);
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
        let is_fit = |inode| [0, 1].map(|stripe| self.setup.group_of(inode, stripe)) == GROUPS;
        self.files.all[FILE].view.inode = self.files.next_inode_where(is_fit);
        assert_eq!(self.map.pgs[0].members, [core(1), core(NODE)]);
        assert_eq!(self.primary(PgId(1)), Some(NODE));
        (0..self.setup.shape.cell_count()).for_each(|cell| self.new_write(FILE, cell));
        self.retry_until_quiet();
        self.crash(1, 0);
        self.node(1).back_at = u64::MAX;
        self.wait_out_leases();
        self.heartbeats();

        assert!(self.try_truncate(FILE, 0));
        let view = self.files.all[FILE].view.clone();
        self.send_grant(NODE, &view, SessionId(1), self.map.version, Purpose::Present);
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

    /// R46: the member has a truncate or a seal that its primary has lost in a crash. The primary
    /// starts again, and is lost for good while it backfills the member.
    pub fn a_member_is_ahead_of_its_primary(&mut self, is_truncate: bool) {
        self.calm = true;
        self.files.all[FILE].view.inode = self.files.next_inode(&self.setup, 0..1);
        (0..self.setup.shape.cell_count()).for_each(|cell| self.new_write(FILE, cell));
        self.retry_until_quiet();
        match is_truncate {
            true => assert!(self.try_truncate(FILE, 0)),
            false => self.begin_flush(FILE),
        }
        self.advance_file(FILE, 0);
        for _ in 0..100 {
            self.end_turn(1);
            // The primary's device never gets the record.
            self.node(1).in_flight.clear();
            self.one_thing();
            self.end_turn(NODE);
        }
        self.crash(1, 0);
        self.start(1);
        self.registered(1);
        self.heartbeats();
        for _ in 0..self.rng.random_range(0..250) {
            self.setup.nodes().for_each(|n| self.end_turn(n));
            self.one_thing();
        }
        self.crash(1, 0);
        self.node(1).back_at = u64::MAX;
        self.late.clear();
        self.wait_out_leases();
        self.heartbeats();
        self.take_over(0);
        self.heal_and_check();
    }

    /// A late order to drop a group reaches a member that was out of the group, is in-sync again,
    /// and has just restarted. Then the group's primary is lost.
    pub fn a_late_order_meets_a_restarted_member(&mut self) {
        let (first, member) = (1, 2);
        for _ in 0..400 {
            self.client_step();
            self.turn();
        }
        self.calm = true;
        self.retry_until_quiet();
        let (pg, epoch) = (PgId(0), self.map.pgs[0].epoch);
        assert_eq!(self.map.pgs[0].members, [core(first), core(member)]);
        self.crash(member, 0);
        self.start(member);
        self.registered(member);
        self.send_control(member, &ControlRequest::DiscardPg(pg, epoch, false), Purpose::Unchecked);
        for _ in 0..100 {
            self.end_turn(member);
            self.one_thing();
        }
        self.crash(first, 0);
        self.node(first).back_at = u64::MAX;
        self.wait_out_leases();
        self.heartbeats();
        self.take_over(0);
        self.check_all("after a late order");
    }
}
