//! The removal of a voter is refused only if the other voters are silent. `ebb meta add` removes
//! voters, too, when it moves a shard to the new server.

use crate::common::SECOND;
use ebb_metaplane_protocol::AdminCall;
use ebb_sim::cluster::{ClusterPlan, SimCluster};
use tokio::time::sleep;

/// The leader is cut off from the other voters while it waits for two slow ones.
#[test]
fn a_leader_that_is_replaced_during_a_removal_blames_no_other_voter() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { servers: 5, nodes: 0, ..ClusterPlan::default() };
        let cluster = SimCluster::start(plan).await;
        sleep(5 * SECOND).await;
        let leader = cluster.leader(0).await;
        let mut others = Vec::from_iter((1..).zip(cluster.servers()));
        others.retain(|(_, server)| server.name() != leader.name());
        let (id, slow) = (others[0].0, [others[1].1, others[2].1]);
        slow.iter().for_each(|server| server.pause());
        let cut_off = async {
            sleep(SECOND).await;
            for (_, server) in &others {
                server.machine().set_unreachable(leader.machine(), true);
                leader.machine().set_unreachable(server.machine(), true);
            }
            slow.iter().for_each(|server| server.resume());
        };
        let (reply, ()) = tokio::join!(cluster.admin(AdminCall::RemoveVoter { id }), cut_off);
        reply.expect("a majority of the other voters replies");
    });
}
