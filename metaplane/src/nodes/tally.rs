//! Sums the counters of all processes of the cluster. The sum doesn't fall when a process ends.
//!
//! The sum is in memory, and begins at zero with each leadership. If a process is older than the
//! leadership, its first report adds nothing: it is the baseline for later reports.

use ebb_metaplane_protocol::admin::RequestTotals;
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use std::collections::HashMap;
use std::time::Duration;

/// A process's last counter values may be forgotten after it has reported nothing for this time.
const SILENT_PROCESS_TOTALS_TTL: Duration = Duration::from_secs(3_600);

/// A process that reports counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ReportingProcessId {
    /// A data node, identified by its boot id.
    Node(u128),
    /// Another metadata server, identified by its voter id and its process id.
    Server(u64, u32),
}

#[derive(Debug, Default)]
struct ClusterCountersState {
    cluster_totals: RequestTotals,
    /// The values that this process's own counters had when they were last added to
    /// `cluster_totals`.
    own_totals_already_counted: RequestTotals,
    counted_totals_by_process: HashMap<ReportingProcessId, (RequestTotals, Instant)>,
}

#[derive(Debug, Default)]
pub(crate) struct ClusterCounters(Mutex<ClusterCountersState>);

/// Adds to `sum` how much a process's counters have grown from `last_totals` to `current_totals`,
/// and updates `last_totals`. An outdated report adds nothing.
fn add_counter_deltas(
    sum: &mut RequestTotals,
    last_totals: &mut RequestTotals,
    current_totals: RequestTotals,
) {
    *sum = sum.combine_with(
        current_totals.combine_with(*last_totals, u64::saturating_sub),
        u64::saturating_add,
    );
    *last_totals = last_totals.combine_with(current_totals, u64::max);
}

impl ClusterCounters {
    /// Resets the cluster-wide sum of counters to zero. Called when a new leadership begins.
    pub(crate) fn clear(&self) {
        let mut state = self.0.lock();
        state.cluster_totals = RequestTotals::default();
        state.counted_totals_by_process.clear();
    }

    /// Adds to the cluster-wide sum how much a process's counters have grown since its last report.
    ///
    /// A process's first report is only the baseline, and adds nothing. To count a newly started
    /// process in full, call this with zeros first.
    pub(crate) fn record_process_totals(
        &self,
        source: ReportingProcessId,
        current_totals: RequestTotals,
    ) {
        let ClusterCountersState { cluster_totals, counted_totals_by_process: counted, .. } =
            &mut *self.0.lock();
        if !counted.contains_key(&source) {
            counted.retain(|_, (_, at)| at.elapsed() < SILENT_PROCESS_TOTALS_TTL);
        }
        let (counted, at) = counted.entry(source).or_insert((current_totals, Instant::now()));
        *at = Instant::now();
        add_counter_deltas(cluster_totals, counted, current_totals);
    }

    /// Adds the hits in its local cache that a client has reported.
    pub(crate) fn add_local_cache_hits(&self, hits: u32) {
        if hits > 0 {
            let sum = &mut self.0.lock().cluster_totals.local_cache_hits;
            *sum = sum.saturating_add(hits.into());
        }
    }

    /// Returns the cluster-wide sum of counters. `own_totals` has this process's current counters:
    /// their increase since the last call is added to the sum first.
    pub(crate) fn update_cluster_totals(&self, own_totals: RequestTotals) -> RequestTotals {
        let ClusterCountersState { cluster_totals, own_totals_already_counted: own, .. } =
            &mut *self.0.lock();
        add_counter_deltas(cluster_totals, own, own_totals);
        *cluster_totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_counts_once_through_restarts_late_reports_and_a_new_leadership() {
        let tally = ClusterCounters::default();
        let hits = |hits| RequestTotals { hits, ..RequestTotals::default() };
        let after = |boot, reports: &[u64], own| {
            reports.iter().for_each(|n| {
                tally.record_process_totals(ReportingProcessId::Node(boot), hits(*n))
            });
            tally.update_cluster_totals(hits(own)).hits
        };
        assert_eq!(after(1, &[0, 7], 100), 107);
        assert_eq!(after(1, &[9, 8, 9], 100), 109, "a late report");
        assert_eq!(after(2, &[0, 1], 100), 110, "the node has restarted");
        tally.clear();
        assert_eq!(after(2, &[50, 52], 101), 3, "the last leader has counted the rest");
    }
}
