//! How many writes shared one batch of a core's journal (group commit), by the core's own counters.
//!
//! A batch has everything that came since the last one. The core first syncs data that isn't in the
//! journal itself, once. Then one journal write with RWF_DSYNC makes the whole batch durable, and
//! the core replies to its writes (I1). While a batch is in flight, the next one collects. This
//! module divides the requests of a turn by the batches of the same turn. It reads the counters
//! before and after the turn, when no request is in flight.

use crate::BenchError;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::control::ControlRequest;
use ebb_dataplane_protocol::{ClusterMap, CoreRef};
use ebb_rpc::Credential;
use ebb_rpc::{CallerIdentity, Connection};
use serde::Serialize;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Counters of journals, as sums over all cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counted {
    pub(crate) batches: u64,
    pub(crate) mutations: u64,
    /// Reads that were served from memory.
    pub(crate) dram_hits: u64,
}

impl Counted {
    /// The difference to `before`; `None`: a node was restarted, and counts from zero.
    pub(crate) fn since(self, before: Self) -> Option<Self> {
        Some(Self {
            batches: self.batches.checked_sub(before.batches)?,
            mutations: self.mutations.checked_sub(before.mutations)?,
            dram_hits: self.dram_hits.checked_sub(before.dram_hits)?,
        })
    }
}

/// Batches of one turn, and what was in them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Group {
    /// Durable batches.
    pub batches: u64,
    /// Mutations in these batches: the writes, and everything else that the core journaled.
    pub mutations: u64,
    /// Requests that got a reply.
    pub requests: u64,
}

impl Group {
    /// Requests per batch; 0 without a batch.
    pub fn requests_per_batch(&self) -> f64 {
        per(self.requests, self.batches)
    }
    /// Mutations per batch; 0 without a batch.
    pub fn mutations_per_batch(&self) -> f64 {
        per(self.mutations, self.batches)
    }
    /// Requests per batch as a value for `fio`: the nearest whole number, at least 1.
    pub fn whole(&self) -> u32 {
        (self.requests_per_batch().round() as u32).max(1)
    }
}

fn per(what: u64, batches: u64) -> f64 {
    if batches == 0 { 0.0 } else { what as f64 / batches as f64 }
}

/// Connections to the cores whose counters are read.
pub(crate) struct Journals {
    cores: Vec<Connection>,
}

impl Journals {
    /// Connects to these cores. Counters can be read without a session.
    pub(crate) async fn of(
        map: &ClusterMap,
        cores: &[CoreRef],
        key: &Credential,
    ) -> Result<Self, BenchError> {
        let identity = CallerIdentity::new(key.clone(), CallerRole::Controller);
        let mut connections = Vec::new();
        for core in cores {
            let (host, port) = map.address(*core).ok_or_else(|| {
                BenchError::Journal(format!("node {} is not in the map", core.node))
            })?;
            let address = format!("{host}:{port}");
            let connection = Connection::connect(&address, &identity, TIMEOUT).await;
            connections.push(connection.map_err(|e| BenchError::Journal(e.to_string()))?);
        }
        Ok(Self { cores: connections })
    }

    /// Reads the counters.
    pub(crate) async fn count(&self) -> Result<Counted, BenchError> {
        let mut sum = Counted::default();
        for core in &self.cores {
            let reply = core.send_control_request(&ControlRequest::Stats, TIMEOUT).await;
            let stats = reply.map_err(|e| BenchError::Journal(e.to_string()))?.into_stats()?;
            sum.batches += stats.journal_batches;
            sum.mutations += stats.journal_records;
            sum.dram_hits += stats.dram_hits;
        }
        Ok(sum)
    }

    /// The batches since `before`, in which `requests` took part, and the number of reads that were
    /// served from memory.
    pub(crate) async fn since(
        &self,
        before: Counted,
        requests: u64,
    ) -> Result<(Group, u64), BenchError> {
        let now = self.count().await?;
        let Counted { batches, mutations, dram_hits } = now.since(before).ok_or_else(|| {
            BenchError::Journal("a data node was restarted during the measurement".into())
        })?;
        Ok((Group { batches, mutations, requests }, dram_hits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_counts_the_requests_per_batch_and_is_empty_without_batches() {
        let before = Counted { batches: 100, mutations: 1_000, dram_hits: 1 };
        let after = Counted { batches: 300, mutations: 2_040, dram_hits: 3 };
        let Counted { batches, mutations, .. } = after.since(before).expect("the same process");
        let group = Group { batches, mutations, requests: 1_000 };
        assert_eq!((group.requests_per_batch(), group.mutations_per_batch()), (5.0, 5.2));
        assert_eq!(before.since(after), None, "a restarted node counts from zero");
        assert_eq!(Group::default().requests_per_batch(), 0.0);
    }

    #[test]
    fn fio_gets_the_nearest_whole_group_and_never_none() {
        let whole = |requests, batches| Group { batches, mutations: requests, requests }.whole();
        assert_eq!([whole(149, 100), whole(151, 100), whole(1, 100)], [1, 2, 1]);
        assert_eq!(whole(0, 0), 1);
    }
}
