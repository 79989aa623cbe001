//! What a run has: its nodes and their limits, its files, and how often each kind of step comes.

use super::files::Shape;
use super::*;
use std::ops::RangeInclusive;

#[derive(Clone, Copy)]
pub enum Step {
    Client,
    Leader,
    Fault,
    Members,
    HandOver,
    Turn,
}

pub struct Setup {
    node_count: u32,
    /// The members of each group at the start.
    groups: &'static [&'static [u32]],
    /// The files are in this many groups, the first ones. A further group is for a node's ballast.
    file_group_count: usize,
    pub device_bytes: u64,
    pub limits: CoreLimits,
    /// The size of a node's buffer pool for clients, and of that for background work.
    pub pool_bytes: usize,
    pub lease_ms: u64,
    pub turn_ms_max: u64,
    /// The seed chooses one of these for [`World::pace`].
    pub paces: [usize; 3],
    /// How many of 1,000 steps are of each kind. The others are turns.
    steps_per_mille: &'static [(Step, u32)],
    pub shape: Shape,
    /// The share of the planned truncates and removals that take place.
    pub destruction_share: f64,
    /// Clients also repeat acked writes, use old grants or none, and send hints. The leader also
    /// evicts clean data, and gives up flushes before their seal.
    pub has_varied_requests: bool,
    /// Each core begins with groups that it has just got from a node with some of their data.
    pub has_former_primary: bool,
    /// A GET may stay open for its next piece (R214).
    pub has_open_gets: bool,
}

impl Setup {
    /// Three nodes with two replicated groups, and all faults. The files have few cells, so that
    /// requests often meet.
    pub fn replicated() -> Self {
        Self {
            node_count: 3,
            groups: &[&[1, 2], &[2, 3], &[1], &[2], &[3]],
            file_group_count: 2,
            // Seven MiB are for data, so that a device can become full.
            device_bytes: 12 << 20,
            limits: CoreLimits { dram_cache_bytes: 256 << 10, ..CoreLimits::default() },
            pool_bytes: usize::MAX,
            lease_ms: 400,
            turn_ms_max: 6,
            paces: [8, 20, 50],
            steps_per_mille: &[
                (Step::Client, 200),
                (Step::Leader, 40),
                (Step::Fault, 6),
                (Step::Members, 24),
                (Step::HandOver, 15),
            ],
            shape: Shape::FixedCells,
            destruction_share: 1.0,
            has_varied_requests: false,
            has_former_primary: false,
            has_open_gets: false,
        }
    }

    /// One busy core, which crashes now and then. It gets all kinds of requests, for any bytes.
    pub fn one_core() -> Self {
        Self {
            node_count: 1,
            groups: &[&[1], &[1], &[1], &[1]],
            file_group_count: 4,
            device_bytes: 48 << 20,
            // Small tables, so that the core often forgets entries.
            limits: CoreLimits {
                fetch_heap_bytes: 0,
                upload_buffer_bytes_max: 8 << 20,
                extra_upload_bytes: 0,
                uploads_in_flight_max: 4,
                cached_grants_max: 6,
                cached_file_layouts_max: 3,
                dram_cache_bytes: 1 << 20,
                scrub_bytes_per_s: 64 << 20,
                scrub_pause_between_passes_ms: 10,
            },
            pool_bytes: 32 << 20,
            lease_ms: 1_000_000_000,
            turn_ms_max: 30,
            paces: [8, 12, 20],
            steps_per_mille: &[(Step::Client, 430), (Step::Leader, 170), (Step::Fault, 4)],
            shape: Shape::MovingCells,
            destruction_share: 0.6,
            has_varied_requests: true,
            has_former_primary: true,
            has_open_gets: true,
        }
    }

    /// [`Self::one_core`] with very little memory.
    pub fn starved_core() -> Self {
        Self { pool_bytes: 1_200_000, ..Self::one_core() }
    }

    pub fn is_replicated(&self) -> bool {
        self.node_count > 1
    }

    pub fn nodes(&self) -> RangeInclusive<u32> {
        1..=self.node_count
    }

    pub fn pg_count(&self) -> u16 {
        self.groups.len() as u16
    }

    pub fn file_groups(&self) -> Range<usize> {
        0..self.file_group_count
    }

    /// The index of the group that has a stripe of a file.
    pub fn group_of(&self, inode: InodeId, stripe: usize) -> usize {
        PgId::of_stripe(inode, StripeIndex(stripe as u32), self.pg_count()).0.into()
    }

    pub fn first_map(&self) -> ClusterMap {
        let pgs = self.groups.iter().map(|members| PgEntry {
            epoch: PgEpoch(1),
            members: members.iter().map(|n| core(*n)).collect(),
            since_map_version: MapVersion(1),
            ..PgEntry::default()
        });
        let pgs = pgs.collect();
        ClusterMap { version: MapVersion(1), cluster: CLUSTER, pgs, ..ClusterMap::default() }
    }

    pub fn choose_step(&self, rng: &mut SmallRng) -> Step {
        let (chosen, mut end) = (rng.random_range(0..1000u32), 0u32);
        for (step, count) in self.steps_per_mille {
            end += count;
            if chosen < end {
                return *step;
            }
        }
        Step::Turn
    }
}
