//! Checks that each process's heap stays within what its settings and docs/change/BOUNDS.md allow.
//!
//! The sum of all bounds is far more than a small run can fill. So a queue or a cache of data
//! counts only as far as the process's machine has sent or received bytes that could be in it.
//! Disks, sockets and a data node's arena of buffers are no part of the heap.

use crate::cluster::ClusterPlan;
use crate::os::Process;
use ebb_client::ClientConfig;

const MIB: u64 = 1 << 20;
/// How often a process may hold the same byte: as a frame, decoded, in a cache, and as a change.
const COPIES_MAX: u64 = 4;
/// The heap of a process without data: its runtime, tasks, connections and empty tables.
const PROCESS_BYTES: u64 = 16 * MIB;
/// The same of each metadata shard: its voter, its state store and its loops.
const SHARD_BYTES: u64 = 4 * MIB;
/// The tables that openraft's histograms build once.
const HISTOGRAM_BYTES: u64 = 26 * MIB;
/// The heap of one call that waits for S3, at the leader and at its client.
const WAITING_CALL_BYTES: u64 = 16 << 10;

/// The most heap that a process may have.
#[derive(Clone, Copy, Debug)]
pub struct HeapBound {
    /// What it may have at any load.
    fixed_bytes: u64,
    /// The sum of the bounds of its queues and caches of data.
    data_bytes: u64,
}

impl HeapBound {
    pub fn of_server(plan: &ClusterPlan) -> Self {
        let caches = (plan.limits.cache_bytes + plan.raft_tuning.log_cache_bytes) as u64;
        // Changes that aren't in the state store, large commands, and the pieces of an append.
        let queues = (64 + 32 + 32) * MIB;
        let copies_parts = plan.stores().all(|s3| s3.capabilities.part_copy);
        let copied_parts = if copies_parts { 0 } else { 128 * MIB };
        Self {
            fixed_bytes: PROCESS_BYTES + HISTOGRAM_BYTES + u64::from(plan.shards) * SHARD_BYTES,
            data_bytes: u64::from(plan.shards) * (caches + queues + copied_parts),
        }
    }

    pub fn of_node(plan: &ClusterPlan) -> Self {
        let cores = u64::from(plan.cores);
        // An upload has the zeros of a file's holes, which no machine has sent.
        let uploads = 48 * MIB + cores * 2 * MIB;
        // The index and the checksums. Each core has journal batches and inline data.
        let caches = plan.limits.dram_bytes + (16 + 32) * MIB + cores * (32 + 64) * MIB;
        Self { fixed_bytes: PROCESS_BYTES + uploads, data_bytes: caches }
    }

    pub fn of_client(config: &ClientConfig) -> Self {
        // The bytes of small files, and the inline data of cached open leases.
        let caches = (32 + 32) * MIB;
        let buffers =
            (config.write_buffer_bytes + config.read_cache_bytes) * config.buffer_scale_limit.get();
        Self { fixed_bytes: PROCESS_BYTES, data_bytes: caches + buffers as u64 }
    }

    pub fn of_gateway() -> Self {
        // Unfinished bodies, writes, and what is read ahead.
        let buffers = (192 + 32 + 64) * MIB;
        let client = Self::of_client(&ClientConfig::default());
        Self { data_bytes: client.data_bytes + buffers, ..client }
    }

    /// Adds the room for so many calls that wait at the same time.
    #[must_use]
    pub fn with_waiting_calls(self, calls: usize) -> Self {
        Self { fixed_bytes: self.fixed_bytes + calls as u64 * WAITING_CALL_BYTES, ..self }
    }

    /// Checks the largest heap that `process` has had so far.
    pub fn check(self, process: Process) -> Result<(), String> {
        let traffic = process.machine().traffic();
        let moved = traffic.sent_bytes + traffic.received_bytes;
        let most = self.fixed_bytes + self.data_bytes.min(COPIES_MAX * moved);
        let (name, peak) = (process.name(), process.heap_peak_bytes());
        tracing::debug!("{name} has had a heap of {} KiB, of {} KiB", peak >> 10, most >> 10);
        match peak <= most {
            true => Ok(()),
            false => Err(format!(
                "a bound is exceeded: the heap of {name} has had {peak} bytes, and may have \
                 {most}. Its machine has moved {moved} bytes, and it has {self:?}"
            )),
        }
    }
}
