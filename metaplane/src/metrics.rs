//! Reports the metrics and the readiness of a metadata server. The leader also reports metrics of
//! the whole cluster.

use crate::service::MetadataShardService;
use ebb_http::metrics::{BoxFuture, ClusterStats, MetricSet, MetricValue, MetricsSource};
use ebb_rpc::{CallerIdentity, LeaderClient};
use ebb_voter::membership::can_take_over_leadership;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(crate) struct ServerMetrics {
    /// The service of each metadata shard, indexed by the shard's number. `leader_clients` has the
    /// same order.
    shards: Vec<Arc<MetadataShardService>>,
    leader_clients: Vec<LeaderClient>,
}

impl ServerMetrics {
    /// Creates the source of a server's metrics. `servers` has the addresses of the metadata
    /// servers, as known at the start.
    pub(crate) fn new(
        shards: &[Arc<MetadataShardService>],
        servers: &[String],
        identity: &CallerIdentity,
    ) -> Self {
        let leader = |service: &Arc<MetadataShardService>| {
            let identity = CallerIdentity {
                connection_index: u32::from(service.shard.index),
                ..identity.clone()
            };
            LeaderClient::new(servers.to_vec(), identity)
        };
        Self { shards: shards.to_vec(), leader_clients: shards.iter().map(leader).collect() }
    }

    /// Returns one value of a metric for each metadata shard.
    fn map_each_shard<V>(
        &self,
        of: impl Fn(&MetadataShardService) -> V,
    ) -> impl Iterator<Item = (u8, V)> {
        self.shards.iter().map(move |service| (service.shard.index, of(service)))
    }
}

impl MetricsSource for ServerMetrics {
    fn write(&self, sheet: &mut MetricSet) {
        sheet
            .gauge("ebb_raft_is_leader", "1 if this server leads the metadata shard.")
            .set_by_label(
                "shard",
                self.map_each_shard(|s| s.voter.serving_term_or_leader_hint().is_ok()),
            );
        sheet.counter("ebb_raft_syncs", "Syncs of the log.").set_by_label(
            "shard",
            self.map_each_shard(|s| s.voter.log.sync_count_and_total_ms().0),
        );
        sheet.counter("ebb_raft_sync_seconds", "Time of the syncs of the log.").set_by_label(
            "shard",
            self.map_each_shard(|s| {
                MetricValue::seconds_from_ms(s.voter.log.sync_count_and_total_ms().1)
            }),
        );
        sheet
            .gauge("ebb_raft_recent_sync_seconds", "Time of a sync of the log, lately.")
            .set_by_label(
                "shard",
                self.map_each_shard(|s| {
                    MetricValue::seconds_from_ms(s.voter.log.recent_sync_latency_ms())
                }),
            );
        sheet
            .gauge("ebb_inodes_max", "The number of inodes above which clean files are evicted.")
            .set_by_label("shard", self.map_each_shard(|s| s.bucket_manager.inodes_max()));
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
    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let asked = self.leader_clients.iter().map(ebb_http::metrics::fetch_voter_statuses);
            let all = futures::future::try_join_all(asked).await?;
            let id = self.shards[0].config.node_id;
            let own: Vec<_> = all.iter().flatten().filter(|voter| voter.id == id).collect();
            if own.is_empty() {
                return Err("this server is no voter: `ebb meta add` makes it one".into());
            }
            if !own.into_iter().all(can_take_over_leadership) {
                return Err("this voter has not caught up with the leader".into());
            }
            Ok(())
        })
    }

    fn cluster_stats(&self) -> BoxFuture<'_, Option<ClusterStats>> {
        Box::pin(async {
            let first = &self.shards[0];
            first.voter.serving_term_or_leader_hint().ok()?;
            let status = first.status().await.ok()?;
            let buckets =
                ebb_http::metrics::fetch_bucket_statuses(&self.leader_clients[0], &status).await;
            Some(ClusterStats { status, voters: first.voter.voters(), buckets })
        })
    }
}
