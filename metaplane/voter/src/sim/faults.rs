//! The faults of a run: crashes between and within disk operations, orderly stops, lost
//! directories, slow disks and links, bad networks, partitions, paused nodes, unexpected elections,
//! and changes of the voters.

use super::net::{Link, NetworkFaults};
use super::world::{World, address};
use ebb_metaplane_protocol::FsError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// The ends of the clients. A partition may cut these off, too.
const CLIENT_ENDS: std::ops::Range<u64> = 1000..1008;

impl World {
    fn some_voter(&self) -> Option<u64> {
        if self.rng.chance(0.5)
            && let Some(leader) = self.leader()
        {
            return Some(leader.id);
        }
        let processes = self.processes();
        self.rng.pick(&processes).map(|l| l.id)
    }

    /// Causes one fault after another until `faults_ended` is set.
    pub(super) async fn inject_faults(self: Arc<Self>) {
        while !self.faults_ended.load(Ordering::SeqCst) {
            self.inject_fault();
            let pause = if self.rng.chance(0.4) { 60 } else { 500 };
            tokio::time::sleep(Duration::from_millis(self.rng.below(pause))).await;
        }
    }

    fn inject_fault(self: &Arc<Self>) {
        let Some(id) = self.some_voter() else { return };
        let d = &self.rng;
        match d.below(21) {
            0..3 => self.crash(id),
            3..8 => {
                if let Some(process) = self.process(id) {
                    // Small numbers hit an append or a vote, larger ones a snapshot or the state.
                    let operations = d.between(1, if d.chance(0.6) { 12 } else { 200 });
                    process.power.cut_after(operations);
                }
            }
            8 => {
                let world = Arc::clone(self);
                self.rng.spawn(async move { world.stop(id).await });
            }
            9..13 => self.part(id),
            13 => {
                self.count("pauses");
                let until = Instant::now() + Duration::from_millis(d.between(100, 2500));
                self.net.faults().still.insert(id, until);
                if let Some(process) = self.process(id) {
                    process.slow_ms.store(600, Ordering::SeqCst);
                    let ms = d.between(100, 1500);
                    self.rng.spawn(async move {
                        tokio::time::sleep(Duration::from_millis(ms)).await;
                        process.slow_ms.store(4, Ordering::SeqCst);
                    });
                }
            }
            14 => {
                if let Some(process) = self.process(id) {
                    self.count("slow disks");
                    process.slow_ms.store(d.between(1, 80), Ordering::SeqCst);
                }
            }
            15 => {
                let loss = [0.0, 0.02, 0.2][d.below(3) as usize];
                let delay_ms = [2, 20, 120][d.below(3) as usize];
                let duplicates = [0.0, 0.1][d.below(2) as usize];
                let mut w = self.net.faults();
                (w.loss, w.delay_ms, w.duplicates) = (loss, delay_ms, duplicates);
            }
            16 => {
                // Servers don't do this. Raft must be safe if they did.
                if let Some(process) = self.process(id) {
                    self.count("elections out of turn");
                    self.rng
                        .spawn(async move { drop(process.voter.raft.trigger().elect(true).await) });
                }
            }
            17 => {
                if let Some(process) = self.leader() {
                    self.count("leads handed over");
                    self.rng.spawn(async move { process.voter.transfer_leadership().await });
                }
            }
            18 => self.lose_some(id),
            19 => {
                // The entries and pieces of these runs are small, and so are the links.
                self.count("slow links");
                let link = Link { bytes_per_ms: d.between(20, 200), latency_ms: d.below(31) };
                self.net.faults().links.insert(id, link);
            }
            _ => self.clear(),
        }
    }

    /// Ends all faults of the network.
    pub(super) fn clear(&self) {
        *self.net.faults() = NetworkFaults::default();
    }

    /// Cuts links of a voter.
    fn part(&self, id: u64) {
        self.count("partitions");
        let d = &self.rng;
        let others: Vec<u64> = self.nodes().keys().copied().filter(|n| *n != id).collect();
        let (some, clients) = (d.chance(0.3), d.chance(0.3));
        let one_way = d.chance(0.3).then(|| d.chance(0.5));
        self.trace(|| format!("voter {id} is cut off: some {some}, one way {one_way:?}"));
        let ends = others.into_iter().filter(|_| !some || d.chance(0.5));
        let ends: Vec<u64> = ends.chain(CLIENT_ENDS.filter(|_| clients)).collect();
        let mut w = self.net.faults();
        for end in ends {
            if one_way != Some(true) {
                w.cut.insert((id, end));
            }
            if one_way != Some(false) {
                w.cut.insert((end, id));
            }
        }
    }

    /// Deletes the directory of a voter, if the group can survive that.
    fn lose_some(self: &Arc<Self>, id: u64) {
        let Some(leader) = self.leader() else { return };
        let bad = self.nodes().values().any(|n| n.lost);
        // During a change of the voters, more of them may be needed than remain.
        let settled = leader.settled_voters().is_some_and(|v| v.len() >= 3 && v.contains(&id));
        // A voter that founded alone has no other to ask, and founds again. Its server then can't
        // take the bucket (`bucket::owner`), which isn't simulated here.
        let alone = self
            .nodes()
            .get(&id)
            .is_some_and(|n| n.config.initial_voter_addresses_by_id.len() <= 1);
        if !bad && settled && !alone && !self.changing.load(Ordering::SeqCst) {
            self.lose(id);
        }
    }

    /// Restarts voters that are down, sooner or later.
    pub(super) async fn revive(self: Arc<Self>) {
        loop {
            let down: Vec<u64> = {
                let nodes = self.nodes();
                nodes.values().filter(|n| n.is_down()).map(|n| n.id).collect()
            };
            let faults_ended = self.faults_ended.load(Ordering::SeqCst);
            for id in down {
                if faults_ended || self.rng.chance(0.12) {
                    self.start(id);
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Adds and removes voters. Replaces one that lost its directory.
    pub(super) async fn members(self: Arc<Self>) {
        let mut next = 10;
        loop {
            tokio::time::sleep(Duration::from_millis(self.rng.between(50, 1500))).await;
            let lost = self.nodes().values().find(|n| n.lost && !n.removed).map(|n| n.id);
            if let Some(id) = lost {
                self.remove(id).await;
                continue;
            }
            if self.faults_ended.load(Ordering::SeqCst) {
                continue;
            }
            self.changing.store(true, Ordering::SeqCst);
            let Some(leader) = self.leader() else {
                self.changing.store(false, Ordering::SeqCst);
                continue;
            };
            let voters: Vec<u64> = leader.voter.voters().iter().map(|v| v.id).collect();
            if voters.len() >= 5 || voters.len() >= 2 && self.rng.chance(0.4) {
                if let Some(id) = self.rng.pick(&voters) {
                    self.remove(id).await;
                }
            } else {
                next += 1;
                self.add(next).await;
            }
            self.changing.store(false, Ordering::SeqCst);
        }
    }

    async fn add(self: &Arc<Self>, id: u64) {
        // The new voter asks the others, which may know it with another directory.
        let others: BTreeMap<String, String> =
            self.processes().iter().map(|l| (l.id.to_string(), address(l.id))).collect();
        self.make(id, others, true);
        self.start(id);
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_millis(self.rng.between(20, 200))).await;
            let Some(leader) = self.leader() else { continue };
            match leader.voter.add_voter(id, address(id)).await {
                Ok(()) => {
                    self.trace(|| format!("voter {id} is added"));
                    return self.count("voters added");
                }
                Err(e) => self.trace(|| format!("voter {id} is not added: {e:?}")),
            }
        }
    }

    async fn remove(self: &Arc<Self>, id: u64) {
        for _ in 0..10 {
            tokio::time::sleep(Duration::from_millis(self.rng.between(20, 200))).await;
            let Some(leader) = self.leader() else { continue };
            match leader.voter.remove_voter(id).await {
                Ok(()) => {
                    self.trace(|| format!("voter {id} is removed"));
                    self.count("voters removed");
                    if let Some(node) = self.nodes().get_mut(&id) {
                        (node.out, node.removed) = (true, true);
                    }
                    if self.process(id).is_some() {
                        self.crash(id);
                    }
                    return;
                }
                // Refused, for a reason that will not change soon.
                Err(FsError::Invalid(why)) => {
                    return self.trace(|| format!("voter {id} stays: {why}"));
                }
                Err(e) => self.trace(|| format!("voter {id} is not removed: {e:?}")),
            }
        }
    }
}
