//! The cluster's history of the last hour, for the web page and `ebb top`: samples of the status,
//! and decisions about the number of data nodes.

use ebb_metaplane_protocol::history::{AutoscaleDecision, ClusterLoadHistory, ClusterLoadSample};
use ebb_rpc::Mutex;

pub(crate) fn now_ms() -> u64 {
    (ebb_voter::raft::clock::now().0 / 1_000_000).max(0) as u64
}

/// What this leader remembers of the cluster's load and size.
#[derive(Default)]
pub(crate) struct LoadHistory {
    last_hour: Mutex<ClusterLoadHistory>,
    /// Why the controller chose the present number of nodes.
    resize_reason: Mutex<String>,
}

impl LoadHistory {
    pub(crate) fn load_history_snapshot(&self) -> ClusterLoadHistory {
        ClusterLoadHistory { now_unix_ms: now_ms(), ..self.last_hour.lock().clone() }
    }

    /// Records in the cluster's history that the desired number of data nodes has changed.
    pub(crate) fn record_node_count_change(
        &self,
        old_node_count: u32,
        new_node_count: u32,
        reason: &str,
        dry_run: bool,
    ) {
        let reason = reason.to_owned();
        self.last_hour.lock().record_autoscale_decision(AutoscaleDecision {
            at_ms: now_ms(),
            from: old_node_count,
            to: new_node_count,
            reason,
            dry_run,
        });
    }

    pub(crate) fn record_load_sample(&self, sample: ClusterLoadSample) {
        self.last_hour.lock().record_sample(sample);
    }

    pub(crate) fn resize_reason(&self) -> String {
        self.resize_reason.lock().clone()
    }

    pub(crate) fn set_resize_reason(&self, reason: String) {
        *self.resize_reason.lock() = reason;
    }
}
