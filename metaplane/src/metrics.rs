//! Reports the metrics and the readiness of a metadata server. The leader also reports metrics of
//! the whole cluster.

use crate::service::Service;
use ebb_http::metrics::{BoxFuture, ClusterStats, MetricSet, MetricsSource, Value};
use ebb_rpc::{Identity, LeaderClient};
use ebb_voter::membership::may_lead;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(crate) struct ServerMetrics {
    /// The service of each metadata shard, indexed by the shard's number, as `leaders` is.
    shards: Vec<Arc<Service>>,
    leaders: Vec<LeaderClient>,
}

impl ServerMetrics {
    /// Creates the source of a server's metrics. `servers` has the addresses of the metadata
    /// servers, as known at the start.
    pub(crate) fn new(shards: &[Arc<Service>], servers: &[String], identity: &Identity) -> Self {
        let leader = |service: &Arc<Service>| {
            let identity = Identity { lane: u32::from(service.shard.own), ..identity.clone() };
            LeaderClient::new(servers.to_vec(), identity)
        };
        Self { shards: shards.to_vec(), leaders: shards.iter().map(leader).collect() }
    }

    /// Returns one value of a metric for each metadata shard.
    fn value_per_shard<V>(&self, of: impl Fn(&Service) -> V) -> impl Iterator<Item = (u8, V)> {
        self.shards.iter().map(move |service| (service.shard.own, of(service)))
    }
}

impl MetricsSource for ServerMetrics {
    fn write(&self, sheet: &mut MetricSet) {
        sheet
            .gauge("ebb_raft_is_leader", "1 if this server leads the metadata shard.")
            .set_by_label("shard", self.value_per_shard(|s| s.voter.serving_term().is_ok()));
        sheet.counter("ebb_raft_syncs", "Syncs of the log.").set_by_label(
            "shard",
            self.value_per_shard(|s| s.voter.log.sync_count_and_total_ms().0),
        );
        sheet.counter("ebb_raft_sync_seconds", "Time of the syncs of the log.").set_by_label(
            "shard",
            self.value_per_shard(|s| Value::of_ms(s.voter.log.sync_count_and_total_ms().1)),
        );
        sheet
            .gauge("ebb_raft_recent_sync_seconds", "Time of a sync of the log, lately.")
            .set_by_label(
                "shard",
                self.value_per_shard(|s| Value::of_ms(s.voter.log.recent_sync_ms())),
            );
        let first = &self.shards[0];
        sheet
            .gauge("ebb_raft_disk_free_bytes", "Free bytes on the disk of the log.")
            .set_value(first.disk_space.free_bytes());
        sheet
            .counter("ebb_refused_handshakes", "Callers without the right key or token.")
            .set_value(first.rpc_counters.refused_handshakes.load(Ordering::Relaxed));
    }

    /// Reports whether this server's voters have caught up. A follower can't know how far behind it
    /// is, so this asks the leader of each metadata shard.
    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let asked = self.leaders.iter().map(ebb_http::metrics::voters);
            let all = futures::future::try_join_all(asked).await?;
            let id = self.shards[0].config.node_id;
            let own: Vec<_> = all.iter().flatten().filter(|voter| voter.id == id).collect();
            if own.is_empty() {
                return Err("this server is no voter: `ebb meta add` makes it one".into());
            }
            if !own.into_iter().all(may_lead) {
                return Err("this voter has not caught up with the leader".into());
            }
            Ok(())
        })
    }

    fn cluster(&self) -> BoxFuture<'_, Option<ClusterStats>> {
        Box::pin(async {
            let first = &self.shards[0];
            first.voter.serving_term().ok()?;
            let status = first.status().await.ok()?;
            Some(ClusterStats { status, voters: first.voter.voters() })
        })
    }
}
