//! Counts what has happened in a run, so that a test sees whether each kind of event was tried.

/// Counters of the events in a run.
#[derive(Debug, Default)]
pub struct Tally {
    pub acked: u64,
    pub reads: u64,
    pub flushed: u64,
    pub aborted: u64,
    pub crashes: u64,
    pub torn: u64,
    pub losses: u64,
    pub partitions: u64,
    pub link_drops: u64,
    pub late_frames: u64,
    pub takeovers: u64,
    pub demoted_in_sync: u64,
    pub drops: u64,
    pub planned_drops: u64,
    pub adds: u64,
    pub joins: u64,
    pub void_requests: u64,
    pub truncates: u64,
    pub removed: u64,
    pub hand_overs: u64,
    pub stays: u64,
    pub lost_replies: u64,
    pub old_maps: u64,
    pub slow_links: u64,
    pub fills: u64,
    pub full: u64,
    pub no_space: u64,
    /// Counts only in the scenarios with a member that stays full.
    pub full_for_long: u64,
    pub discards: u64,
    pub relapses: u64,
    pub late_writes: u64,
    pub duplicates: u64,
    pub old_reads: u64,
    pub evictions: u64,
    pub peer_reads: u64,
    pub dram_hits: u64,
    pub continued_gets: u64,
}

impl Tally {
    /// Whether every kind of event of a replicated run happened.
    pub fn has_all_replicated_events(&self) -> bool {
        [
            self.acked,
            self.reads,
            self.flushed,
            self.aborted,
            self.crashes,
            self.torn,
            self.losses,
            self.partitions,
            self.link_drops,
            self.late_frames,
            self.takeovers,
            self.demoted_in_sync,
            self.drops,
            self.planned_drops,
            self.adds,
            self.joins,
            self.void_requests,
            self.truncates,
            self.removed,
            self.hand_overs,
            self.stays,
            self.lost_replies,
            self.old_maps,
            self.slow_links,
            self.fills,
            self.full,
            self.no_space,
            self.discards,
            self.relapses,
        ]
        .iter()
        .all(|n| *n > 0)
    }

    /// The same for the events that only a run of one core has. Copies in memory must have answered
    /// many reads.
    pub fn has_all_events_of_one_core(&self) -> bool {
        let of_requests = [self.late_writes, self.duplicates, self.old_reads, self.evictions];
        let of_fetches = [self.peer_reads, self.continued_gets];
        !of_requests.contains(&0) && !of_fetches.contains(&0) && self.dram_hits > 100
    }

    pub fn add(&mut self, o: &Tally) {
        self.acked += o.acked;
        self.reads += o.reads;
        self.flushed += o.flushed;
        self.aborted += o.aborted;
        self.crashes += o.crashes;
        self.torn += o.torn;
        self.losses += o.losses;
        self.partitions += o.partitions;
        self.link_drops += o.link_drops;
        self.late_frames += o.late_frames;
        self.takeovers += o.takeovers;
        self.demoted_in_sync += o.demoted_in_sync;
        self.drops += o.drops;
        self.planned_drops += o.planned_drops;
        self.adds += o.adds;
        self.joins += o.joins;
        self.void_requests += o.void_requests;
        self.truncates += o.truncates;
        self.removed += o.removed;
        self.hand_overs += o.hand_overs;
        self.stays += o.stays;
        self.lost_replies += o.lost_replies;
        self.old_maps += o.old_maps;
        self.slow_links += o.slow_links;
        self.fills += o.fills;
        self.full += o.full;
        self.no_space += o.no_space;
        self.discards += o.discards;
        self.relapses += o.relapses;
        self.late_writes += o.late_writes;
        self.duplicates += o.duplicates;
        self.old_reads += o.old_reads;
        self.evictions += o.evictions;
        self.peer_reads += o.peer_reads;
        self.dram_hits += o.dram_hits;
        self.continued_gets += o.continued_gets;
    }
}
