//! The faults: crashes, lost devices, and links that are slow, flap or are cut. After one fault,
//! another one is more likely.

use super::*;

/// Faults that come soon after others, while the recovery is still in progress.
#[derive(Clone, Copy, Debug)]
pub enum Soon {
    Crash(u32),
    /// The node starts again immediately.
    Restart(u32),
    Lose(u32),
    CutOff(u32),
    /// Its links to other nodes end.
    Flap(u32),
    /// A planned drop of a group's member.
    Drop(usize, u32),
}

impl World {
    pub fn fault_step(&mut self) {
        let n = self.rng.random_range(self.setup.nodes());
        if !self.setup.is_replicated() {
            return self.crash(n, 0);
        }
        match self.rng.random_range(0..20) {
            10 | 11 => {
                if let Some(pair) = self.random_link() {
                    self.link_failed(pair);
                }
            }
            12 => self.planned_drop(),
            0..4 => {
                let down = self.time_down();
                self.crash(n, down);
            }
            14 | 15 => {
                let m = self.rng.random_range(self.setup.nodes());
                if m != n {
                    self.tally.slow_links += 1;
                    self.slow_links.insert((n, m));
                    self.trace(|| format!("slow {n} - {m}"));
                }
            }
            16 | 17 => self.cut_off(n),
            18 => self.fill_device(n),
            19 => self.begin_new_terms(n),
            4..6 => {
                let m = self.rng.random_range(self.setup.nodes());
                if m != n {
                    self.tally.partitions += 1;
                    self.cut_links.insert((n, m));
                    self.trace(|| format!("cut {n} - {m}"));
                }
            }
            6..8 => {
                self.cut_links.clear();
                self.slow_links.clear();
                self.flaky_links.clear();
                self.nodes.values_mut().for_each(|n| n.cut_off = false);
            }
            8 => self.cut_off(n),
            _ => self.lose(n),
        }
    }

    fn time_down(&mut self) -> u64 {
        let most = if self.rng.random_bool(0.4) { 40 } else { 1500 };
        self.rng.random_range(0..most)
    }

    /// Cuts a node off from the metadata plane; its links to other nodes stay.
    fn cut_off(&mut self, n: u32) {
        self.tally.partitions += 1;
        self.node(n).cut_off = true;
        self.trace(|| format!("node {n} is cut off"));
        if self.rng.random_bool(0.5) {
            self.flaky_links.extend(self.setup.nodes().flat_map(|m| [(n, m), (m, n)]));
        }
    }

    /// A node that has just returned or become primary may soon fail again, before others have
    /// caught up.
    pub fn relapse(&mut self, n: u32) {
        if self.setup.is_replicated() && !self.calm && self.rng.random_bool(0.4) {
            let next = match self.rng.random_range(0..10) {
                0..4 => Soon::Crash(n),
                4..7 => Soon::Lose(n),
                _ => Soon::CutOff(n),
            };
            let most = if self.rng.random_bool(0.5) { 100 } else { 500 };
            self.after(most, next);
        }
    }

    /// After a broken link, one of its nodes may soon fail.
    pub fn link_failed(&mut self, pair: (u32, u32)) {
        self.tally.link_drops += 1;
        self.trace(|| format!("link {pair:?} breaks"));
        self.break_link(pair);
        if self.rng.random_bool(0.15) {
            let n = if self.rng.random_bool(0.5) { pair.0 } else { pair.1 };
            let next = match self.rng.random_range(0..3) {
                0 => Soon::Crash(n),
                1 => Soon::Lose(n),
                _ => Soon::CutOff(n),
            };
            self.after(200, next);
        }
    }

    pub fn after(&mut self, most: u64, next: Soon) {
        let due = self.now + self.rng.random_range(0..most);
        self.soon.push((due, next));
    }

    /// Runs the faults and orders that are due.
    pub fn what_follows(&mut self) {
        let now = self.now;
        let due: Vec<Soon> = self.soon.extract_if(.., |s| s.0 <= now).map(|s| s.1).collect();
        for next in due {
            self.tally.relapses += 1;
            match next {
                Soon::Crash(n) => {
                    let down = self.time_down();
                    self.crash(n, down);
                }
                Soon::Restart(n) => {
                    let down = self.rng.random_range(0..20);
                    self.crash(n, down);
                }
                Soon::Lose(n) => self.lose(n),
                Soon::CutOff(n) => self.cut_off(n),
                Soon::Flap(n) => {
                    let pairs: Vec<_> = self.links.keys().filter(|p| p.0 == n).copied().collect();
                    pairs.into_iter().for_each(|pair| self.break_link(pair));
                }
                Soon::Drop(at, n) => self.drop_member(at, core(n)),
            }
        }
        let due: Vec<_> = self.discards.extract_if(.., |d| d.0 <= now).collect();
        for (_, n, pg, epoch) in due {
            self.tally.discards += 1;
            self.send_control(n, &ControlRequest::DiscardPg(pg, epoch, false), Purpose::Unchecked);
        }
    }

    pub fn crash(&mut self, n: u32, down: u64) {
        let Some(node) = self.nodes.get_mut(&n).filter(|node| node.core.is_some()) else { return };
        self.tally.crashes += 1;
        node.back_at = self.now + down;
        node.lose_power(&mut self.rng, &mut self.tally);
        self.trace(|| format!("CRASH of node {n} for {down}"));
        let pairs: Vec<(u32, u32)> =
            self.links.keys().filter(|p| p.0 == n || p.1 == n).copied().collect();
        self.late.retain(|pair, _| pair.1 != n);
        for pair in pairs {
            if pair.0 == n {
                if let Some(link) = self.links.remove(&pair) {
                    self.late.insert(pair, link.undelivered());
                }
            } else {
                self.break_link(pair);
            }
        }
        assert_eq!(self.nodes[&n].memory.bytes_in_use(), 0, "the core did not drop its buffers");
        let lost: Vec<u64> =
            self.asked.iter().filter(|(_, (at, _))| *at == n).map(|(id, _)| *id).collect();
        for id in lost {
            if let Some((_, asked)) = self.asked.remove(&id) {
                self.lost(asked);
            }
        }
    }

    /// Loses a node with its device, if every group keeps an in-sync member.
    pub fn lose(&mut self, n: u32) {
        let gone = core(n);
        let others = |m: &CoreRef| *m != gone && self.nodes[&m.node.0].back_at != u64::MAX;
        let shared = &self.map.pgs[self.setup.file_groups()];
        if !shared.iter().all(|pg| pg.members.iter().any(others)) {
            return;
        }
        self.tally.losses += 1;
        let down = self.rng.random_range(500..2500);
        self.crash(n, down);
        self.trace(|| format!("node {n} LOST its device"));
        // The node that replaces it has a new store. It becomes a member only when the metadata
        // plane says so: the lost one must be dropped or replaced first.
        let store_id = u128::from(n) + u128::from(self.now) * 16;
        self.node(n).device = node::new_device(n, store_id, &self.setup);
        self.node(n).back_at = u64::MAX;
    }
}
