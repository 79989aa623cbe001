//! The metadata plane's work on groups: leases, takeovers, hand-overs, and members that are
//! dropped, added and made in-sync.

use super::faults::Soon;
use super::*;

/// A step of a hand-over.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Stage {
    Freeze,
    Yield,
}

/// A hand-over in progress.
#[derive(Clone, Debug)]
pub struct HandOver {
    epoch: PgEpoch,
    stage: Stage,
    asked: bool,
}

impl World {
    /// A new process registered: in groups that it leads, the old one's requests are void (R45).
    pub fn registered(&mut self, n: u32) {
        for at in self.setup.file_groups() {
            let e = &self.map.pgs[at];
            if e.primary() == Some(core(n)) && e.members.len() + e.syncing.len() > 1 {
                let version = MapVersion(self.map.version.0 + 1);
                self.change(at, |e| e.since_map_version = version);
            }
        }
    }

    pub fn heartbeats(&mut self) {
        self.setup.nodes().for_each(|n| self.heartbeat(n));
    }

    /// A node reports its requests, and gets its lease and the map.
    pub fn heartbeat(&mut self, n: u32) {
        let until = self.now + self.setup.lease_ms;
        let node = self.node(n);
        let Some(running) = node.core.as_ref().filter(|_| !node.cut_off) else { return };
        let membership_requests = running.heartbeat_report().pg_membership_requests;
        (node.refresh, node.lease_until) = (false, until);
        let most = if self.rng.random_bool(0.2) { 1500 } else { 300 };
        let late = if self.calm { 0 } else { self.rng.random_range(0..most) };
        if !membership_requests.members_to_mark_in_sync.is_empty()
            && !self.calm
            && self.rng.random_bool(0.1)
        {
            // The request may be granted to a restarted process that does not know of it.
            self.after(50, Soon::Restart(n));
        }
        let due = self.now + late;
        self.membership_requests.extend(
            membership_requests.members_to_mark_in_sync.into_iter().map(|w| (due, true, w)),
        );
        self.membership_requests
            .extend(membership_requests.members_to_remove.into_iter().map(|w| (due, false, w)));
        let map = Arc::new(self.map.clone());
        self.handle(n, CoreEvent::Placement { me: core(n), map, lease_until_ms: until });
    }

    pub fn in_contact(&self, m: &CoreRef) -> bool {
        let node = &self.nodes[&m.node.0];
        node.core.is_some() && !node.cut_off
    }

    /// The last in-sync member in contact is never dropped (R43).
    pub fn may_leave(&self, at: usize, gone: CoreRef) -> bool {
        let e = &self.map.pgs[at];
        !e.members.contains(&gone) || e.members.iter().any(|m| *m != gone && self.in_contact(m))
    }

    /// A core begins new primary terms in all its groups, and so forgets minimum generations (R96).
    pub fn begin_new_terms(&mut self, n: u32) {
        self.map.version = MapVersion(self.map.version.0 + 1);
        for at in 0..self.map.pgs.len() {
            if self.map.pgs[at].primary() == Some(core(n)) {
                let version = MapVersion(self.map.version.0 + 1);
                self.change(at, |e| (e.since_map_version, e.moving) = (version, false));
            }
        }
    }

    /// Drops a random member by plan.
    pub fn planned_drop(&mut self) {
        let at = self.rng.random_range(self.setup.file_groups());
        let e = &self.map.pgs[at];
        let others: Vec<CoreRef> = e.members.iter().skip(1).chain(&e.syncing).copied().collect();
        if !others.is_empty() {
            let gone = others[self.rng.random_range(0..others.len())];
            self.drop_member(at, gone);
        }
    }

    pub fn drop_member(&mut self, at: usize, gone: CoreRef) {
        if self.map.pgs[at].primary() != Some(gone) && self.may_leave(at, gone) {
            self.tally.planned_drops += 1;
            self.change(at, |e| {
                e.members.retain(|m| *m != gone);
                e.syncing.retain(|m| *m != gone);
            });
        }
    }

    pub fn change(&mut self, pg: usize, f: impl FnOnce(&mut PgEntry)) {
        self.map.version = MapVersion(self.map.version.0 + 1);
        let entry = &mut self.map.pgs[pg];
        entry.epoch = PgEpoch(entry.epoch.0 + 1);
        let before: Vec<CoreRef> = entry.members.iter().chain(&entry.syncing).copied().collect();
        f(entry);
        let entry = entry.clone();
        // Members that left the group get the order to drop it later.
        for m in before {
            if !entry.members.contains(&m) && !entry.syncing.contains(&m) {
                let due = self.now + self.rng.random_range(0..1500);
                self.discards.push((due, m.node.0, PgId(pg as u16), entry.epoch));
            }
        }
        self.trace(|| format!("map {}: group {pg} {entry:?}", self.map.version));
    }

    /// The work of a leader: requested changes of members, takeovers, new members.
    pub fn meta_step(&mut self) {
        let now = self.now;
        let (due, later) =
            std::mem::take(&mut self.membership_requests).into_iter().partition(|w| w.0 <= now);
        self.membership_requests = later;
        let due: Vec<(u64, bool, PgMembershipRequest)> = due;
        for (_, in_sync, PgMembershipRequest { pg, epoch, member }) in due {
            let at = usize::from(pg.0);
            let entry = &self.map.pgs[at];
            if entry.epoch != epoch {
                self.tally.void_requests += 1;
            } else if in_sync && entry.syncing.contains(&member) {
                self.tally.joins += 1;
                let primary = entry.primary();
                self.change(at, |e| {
                    e.syncing.retain(|m| *m != member);
                    e.members.push(member);
                });
                if let Some(p) = primary.filter(|_| !self.calm) {
                    // The new member may soon have to do without the primary.
                    let next = match self.rng.random_range(0..6) {
                        0 => Soon::Crash(p.node.0),
                        1 => Soon::Lose(p.node.0),
                        _ => continue,
                    };
                    self.after(60, next);
                }
            } else if !in_sync && entry.primary() != Some(member) && self.may_leave(at, member) {
                self.tally.drops += 1;
                self.change(at, |e| {
                    e.members.retain(|m| *m != member);
                    e.syncing.retain(|m| *m != member);
                });
            }
        }
        for at in self.setup.file_groups() {
            let entry = self.map.pgs[at].clone();
            let Some(primary) = entry.primary() else { continue };
            let lapsed = self.nodes[&primary.node.0].lease_until + DRIFT_MS < self.now;
            if lapsed && entry.members.len() > 1 {
                self.take_over(at);
            } else if entry.members.len() + entry.syncing.len() < self.copies
                // A primary is alone for a while, and nothing that it journals goes elsewhere.
                && (self.calm || self.rng.random_bool(0.2))
                || (!self.steady && self.rng.random_bool(0.02))
            {
                let free = self.setup.nodes().map(core).find(|s| {
                    let up = self.nodes[&s.node.0].core.is_some();
                    up && !entry.members.contains(s) && !entry.syncing.contains(s)
                });
                if let Some(s) = free {
                    self.tally.adds += 1;
                    self.change(at, |e| e.syncing.push(s));
                }
            }
        }
        // A lost node returns empty when it is not a member any more.
        let waiting: Vec<u32> = self
            .nodes
            .iter()
            .filter(|(_, n)| n.core.is_none() && n.back_at == u64::MAX)
            .map(|n| *n.0)
            .collect();
        for n in waiting {
            let counts = |e: &PgEntry| e.members.contains(&core(n)) || e.syncing.contains(&core(n));
            if !self.map.pgs[self.setup.file_groups()].iter().any(counts) {
                self.node(n).back_at = self.now;
            } else {
                // The leader drops a lost node from groups in which it is not the primary.
                for at in self.setup.file_groups() {
                    let e = &self.map.pgs[at];
                    if e.primary() != Some(core(n)) && counts(e) && self.may_leave(at, core(n)) {
                        self.change(at, |e| {
                            e.members.retain(|m| *m != core(n));
                            e.syncing.retain(|m| *m != core(n));
                        });
                    }
                }
            }
        }
    }

    // --- hand-overs ------------------------------------------------------------------------------

    pub fn hand_over_step(&mut self) {
        let at = self.rng.random_range(self.setup.file_groups());
        match self.hand_overs.get_mut(&at) {
            None if self.rng.random_bool(0.2) => self.begin_hand_over(at),
            None => {}
            // The leader's timeout ends.
            Some(h) if h.asked && self.rng.random_bool(0.02) => self.stay(at),
            Some(_) => self.drive_hand_over(at),
        }
    }

    pub fn begin_hand_over(&mut self, at: usize) {
        let e = &self.map.pgs[at];
        if e.members.len() > 1 && e.members.iter().all(|m| self.in_contact(m)) {
            let epoch = e.epoch;
            self.hand_overs.insert(at, HandOver { epoch, stage: Stage::Freeze, asked: false });
            self.set_moving(at, true);
        }
    }

    fn set_moving(&mut self, at: usize, moving: bool) {
        self.map.version = MapVersion(self.map.version.0 + 1);
        self.map.pgs[at].moving = moving;
    }

    /// Gives up a hand-over. The freeze ends with the epoch, and orders that are still in flight
    /// are of the last epoch.
    fn stay(&mut self, at: usize) {
        self.tally.stays += 1;
        self.hand_overs.remove(&at);
        self.change(at, |e| e.moving = false);
    }

    pub fn drive_hand_over(&mut self, at: usize) {
        let Some(h) = self.hand_overs.get(&at).filter(|h| !h.asked).cloned() else { return };
        let (pg, e) = (PgId(at as u16), &self.map.pgs[at]);
        let Some(primary) = e.primary().filter(|_| e.epoch == h.epoch) else {
            // In another epoch, the primary ends its freeze by itself.
            self.hand_overs.remove(&at);
            return self.set_moving(at, false);
        };
        let control = match h.stage {
            Stage::Freeze => ControlRequest::Freeze(pg, h.epoch),
            Stage::Yield => ControlRequest::Yield(pg, h.epoch),
        };
        self.hand_overs.get_mut(&at).expect("known").asked = true;
        self.send_control(primary.node.0, &control, Purpose::Hand(at, h.epoch, h.stage));
    }

    /// A primary answered an order, or never will.
    pub fn handed(&mut self, at: usize, epoch: PgEpoch, stage: Stage, done: bool) {
        let same = |h: &&mut HandOver| h.epoch == epoch && h.stage == stage && h.asked;
        let Some(h) = self.hand_overs.get_mut(&at).filter(same) else { return };
        h.asked = false;
        if self.map.pgs[at].epoch != epoch {
            return;
        }
        let next = match (stage, done) {
            (Stage::Freeze, true) if self.calm || self.rng.random_bool(0.7) => Stage::Yield,
            (Stage::Yield, true) => {
                let heir = self.map.pgs[at].members[1..].iter().position(|m| self.in_contact(m));
                if let Some(next) = heir {
                    self.hand_overs.remove(&at);
                    self.tally.hand_overs += 1;
                    if !self.calm && self.rng.random_bool(0.5) {
                        // The old primary may be dropped before it learns of either epoch.
                        let old = self.map.pgs[at].members[0].node.0;
                        self.after(60, Soon::Drop(at, old));
                    }
                    let version = MapVersion(self.map.version.0 + 1);
                    return self.change(at, |e| {
                        let new = e.members.remove(next + 1);
                        e.members.insert(0, new);
                        (e.since_map_version, e.moving) = (version, false);
                    });
                }
                return self.stay(at);
            }
            _ => return self.stay(at),
        };
        self.hand_overs.get_mut(&at).expect("known").stage = next;
    }

    /// Another in-sync member that is in contact becomes the primary (R44).
    pub fn take_over(&mut self, at: usize) {
        let e = &self.map.pgs[at];
        let alive: Vec<usize> =
            (1..e.members.len()).filter(|i| self.in_contact(&e.members[*i])).collect();
        if alive.is_empty() {
            return;
        }
        self.tally.takeovers += 1;
        let next = alive[self.rng.random_range(0..alive.len())];
        let stays =
            self.nodes[&e.members[0].node.0].back_at != u64::MAX && self.rng.random_bool(0.3);
        self.tally.demoted_in_sync += u64::from(stays);
        let version = MapVersion(self.map.version.0 + 1);
        let old = e.members[0].node.0;
        if !self.calm && self.nodes[&old].core.is_some() {
            // The old primary still believes that it leads, and begins its streams again.
            (0..3).for_each(|_| self.after(500, Soon::Flap(old)));
        }
        self.change(at, |e| {
            let new = e.members.remove(next);
            let old = std::mem::replace(&mut e.members[0], new);
            if stays {
                e.members.push(old);
            }
            e.since_map_version = version;
        });
        let new = self.map.pgs[at].members[0].node.0;
        self.relapse(new);
    }
}
