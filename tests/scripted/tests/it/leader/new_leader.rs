//! What a leader answers right after its election (R55, R185).

use super::common::{KEY, TIMEOUT, World};
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::{MapVersion, ReplyStatus};
use ebb_metaplane_protocol::attr::UnixNanos;
use ebb_metaplane_protocol::{AdminCall, NodeCall, NodeReply, Request, Response};
use ebb_rpc::{CallerIdentity, Connection, MetaClient};

#[test]
fn a_new_leader_renews_the_leases_of_nodes_before_it_serves_anything_else() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let _session = meta.session().await;
        let identity = CallerIdentity::new(ClusterKey::new(KEY), CallerRole::Data);
        let call = async |address: &str, call| {
            let client = MetaClient::new(vec![address.to_owned()], identity.clone());
            match client.call(&Request::Node(call), TIMEOUT).await {
                Ok(Response::Node(Ok(reply))) => reply,
                other => panic!("not a reply to a node: {other:?}"),
            }
        };
        let register = NodeCall::Register {
            store: 1,
            stored_node_id: None,
            name: "node".into(),
            host: "test".into(),
            ports: vec![1],
            capacity_bytes: 1 << 30,
            boot: 1,
            program: ebb_dataplane_protocol::Program::own(),
            zone: String::new(),
            machine_id: 0,
        };
        let NodeReply::Registered { node, .. } = call(&meta.address, register).await else {
            panic!()
        };
        meta.stop().await;
        let meta = world.start(7, "meta").await;
        let heartbeat = NodeCall::Heartbeat {
            node,
            boot: 1,
            map_version: MapVersion(0),
            stats: Vec::new(),
            dirty_groups: Vec::new(),
            membership_requests: Default::default(),
            s3_error: None,
            s3_requests: Default::default(),
            failing_buckets: Vec::new(),
            upload_progress_count: 0,
            wall_clock: UnixNanos(0),
            sessions: None,
            bucket_reach: Default::default(),
            cached_pgs: Vec::new(),
        };
        let lease = call(&meta.address, heartbeat).await;
        assert!(matches!(lease, NodeReply::Lease { lease_ms: 1.., must_stop: false, .. }));
        let server = Connection::connect(&meta.address, &identity, TIMEOUT).await.expect("there");
        let status = server.call_metadata_server(&Request::Admin(AdminCall::Status), TIMEOUT).await;
        assert_eq!(status.err().and_then(|e| e.status()), Some(ReplyStatus::NotLeader));
        meta.stop().await;
    });
}
