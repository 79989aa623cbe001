//! The status knows the configured zone of a metadata server that is down, and shards have their
//! voters in different zones.

use crate::common::{SECOND, connect};
use ebb_client::{FileOwner, InodeId};
use ebb_metaplane::MetaConfig;
use ebb_metaplane_protocol::upgrade::ServerId;
use ebb_sim::cluster::{ClusterPlan, Edit, SimCluster};
use tokio::time::{sleep, timeout};

#[test]
fn a_new_leader_knows_the_zone_of_a_voter_that_it_has_never_reached() {
    ebb_sim::test(|| async {
        let edit_meta_config = Edit::new(|meta: &mut MetaConfig| {
            meta.zone = meta.advertise.clone().expect("an address").replace(':', "-");
        });
        let plan = ClusterPlan { servers: 3, edit_meta_config, ..ClusterPlan::default() };
        let cluster = SimCluster::start(plan).await;
        sleep(10 * SECOND).await;
        cluster.servers().iter().for_each(|server| server.kill());
        cluster.servers()[1..].iter().for_each(|server| server.start());
        sleep(10 * SECOND).await;

        let zones = cluster.status().await.zones;
        let without_zone = zones.iter().filter(|zone| zone.name.is_empty());
        let mut servers = without_zone.flat_map(|zone| &zone.servers);
        assert!(!servers.any(|server| matches!(server, ServerId::Meta(_))), "{zones:?}");
        assert_eq!(zones.iter().filter(|zone| !zone.name.is_empty()).count(), 3, "{zones:?}");
    });
}

#[test]
fn shards_with_some_of_the_servers_outlive_a_zone() {
    ebb_sim::test(|| async {
        // The first voters of the shards are in the zones 0, 0, 1 and 1, 2, 2.
        let edit_meta_config =
            Edit::new(|meta: &mut MetaConfig| meta.zone = ((meta.node_id - 1) / 2).to_string());
        let plan = ClusterPlan {
            servers: 6,
            shards: 2,
            voters: 3,
            nodes: 0,
            edit_meta_config,
            ..ClusterPlan::default()
        };
        let cluster = SimCluster::start(plan).await;
        sleep(20 * SECOND).await;
        for (zone, servers) in cluster.servers().chunks(2).enumerate() {
            servers.iter().for_each(|server| server.pause());
            let calls = async {
                let fs = connect(&cluster).await;
                for shard in 0..2 {
                    let name = cluster.plan().top_level_name(&format!("d{zone}"), shard);
                    let made =
                        fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, FileOwner::default());
                    made.await.expect("made");
                }
            };
            timeout(60 * SECOND, calls).await.expect("each shard has a majority");
            servers.iter().for_each(|server| server.resume());
            sleep(5 * SECOND).await;
        }
    });
}
