//! Sums the counters of all processes of the cluster. The sum doesn't fall when a process ends.
//!
//! The sum is in memory, and begins at zero with each leadership. If a process is older than the
//! leadership, its first report adds nothing: it is the baseline for later reports.

use ebb_metaplane_protocol::admin::Totals;
use ebb_rpc::awake::Instant;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A process's last counter values are forgotten after it has reported nothing for this time.
const KEPT_FOR: Duration = Duration::from_secs(3_600);

/// A process that reports counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Source {
    /// A data node, identified by its boot id.
    Node(u128),
    /// Another metadata server, identified by its voter id and its process id.
    Server(u64, u32),
}

#[derive(Debug, Default)]
struct TallyState {
    sum: Totals,
    /// The values that this process's own counters had when they were last added to the sum.
    own: Totals,
    counted: HashMap<Source, (Totals, Instant)>,
}

#[derive(Debug, Default)]
pub(crate) struct Tally(Mutex<TallyState>);

/// Adds to `sum` how much a process's counters have grown from `counted` to `now`, and updates
/// `counted`. An outdated report adds nothing.
fn add(sum: &mut Totals, counted: &mut Totals, now: Totals) {
    *sum = sum.zip(now.zip(*counted, u64::saturating_sub), u64::saturating_add);
    *counted = counted.zip(now, u64::max);
}

impl Tally {
    fn state(&self) -> MutexGuard<'_, TallyState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resets the cluster-wide sum of counters to zero. Called when a new leadership begins.
    pub(crate) fn clear(&self) {
        let mut state = self.state();
        state.sum = Totals::default();
        state.counted.clear();
    }

    /// Adds the growth of a process's counters to the cluster-wide sum. The first report of a
    /// process only sets its baseline, so a process that has just started should report zeros.
    pub(crate) fn report(&self, source: Source, now: Totals) {
        let TallyState { sum, counted, .. } = &mut *self.state();
        if !counted.contains_key(&source) {
            counted.retain(|_, (_, at)| at.elapsed() < KEPT_FOR);
        }
        let (counted, at) = counted.entry(source).or_insert((now, Instant::now()));
        *at = Instant::now();
        add(sum, counted, now);
    }

    /// Returns the cluster-wide sum of counters, after adding the growth of this process's own
    /// counters.
    pub(crate) fn sum(&self, own_now: Totals) -> Totals {
        let TallyState { sum, own, .. } = &mut *self.state();
        add(sum, own, own_now);
        *sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_counts_once_through_restarts_late_reports_and_a_new_leadership() {
        let tally = Tally::default();
        let hits = |hits| Totals { hits, ..Totals::default() };
        let after = |boot, reports: &[u64], own| {
            reports.iter().for_each(|n| tally.report(Source::Node(boot), hits(*n)));
            tally.sum(hits(own)).hits
        };
        assert_eq!(after(1, &[0, 7], 100), 107);
        assert_eq!(after(1, &[9, 8, 9], 100), 109, "a late report");
        assert_eq!(after(2, &[0, 1], 100), 110, "the node has restarted");
        tally.clear();
        assert_eq!(after(2, &[50, 52], 101), 3, "the last leader has counted the rest");
    }
}
