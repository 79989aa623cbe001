//! The metrics of a leader with many nodes. The nodes are only their heartbeats.

use crate::common::{KEY, TIMEOUT, World};
use ebb_dataplane_protocol::MapVersion;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_metaplane_protocol::attr::UnixNanos;
use ebb_metaplane_protocol::{NodeCall, NodeReply, Request, Response};
use ebb_rpc::{CallerIdentity, MetaClient};
use nix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const NODES: u16 = 100;
const CORES: u16 = 8;

/// Of this process: the server, and its client.
fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).expect("a clock").into()
}

async fn scrape(address: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(address).await.expect("connected");
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.expect("sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).await.expect("a reply");
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn one_scrape_of_the_leader_has_the_stats_of_100_nodes() {
    let world = World::new().await;
    let mut config = world.config(1, "meta");
    config.metrics = Some(([127, 0, 0, 1], 0).into());
    config.timings.lease_ms = 60_000;
    let ready = config.ready_file.clone().expect("tests have one");
    let meta = world.start_with(config).await;
    let ready: serde_json::Value =
        serde_json::from_slice(&std::fs::read(ready).expect("read")).expect("JSON");
    let identity = CallerIdentity::new(ClusterKey::new(KEY), CallerRole::Data);
    let client = MetaClient::new(vec![meta.address.clone()], identity);
    let call = async |call| match client.call(&Request::Node(call), TIMEOUT).await {
        Ok(Response::Node(Ok(reply))) => reply,
        other => panic!("not a reply to a node: {other:?}"),
    };
    for n in 1..=NODES {
        let boot = n.into();
        let register = NodeCall::Register {
            name: String::new(),
            store: boot,
            stored_node_id: None,
            host: "127.0.0.1".into(),
            ports: (0..CORES).map(|core| 1 + n * CORES + core).collect(),
            capacity_bytes: 1 << 40,
            boot,
            program: ebb_dataplane_protocol::Program::own(),
            zone: String::new(),
            machine_id: 0,
        };
        let NodeReply::Registered { node, .. } = call(register).await else { panic!("refused") };
        let core = CoreStats { hits: 1, clean_bytes: 1 << 30, ..CoreStats::default() };
        let beat = NodeCall::Heartbeat {
            node,
            boot,
            map_version: MapVersion(0),
            stats: vec![core; CORES.into()],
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
        call(beat).await;
    }
    let mut times = Vec::new();
    for _ in 0..9 {
        // A scrape right after another one would get the same text, without the work.
        tokio::time::sleep(Duration::from_millis(250)).await;
        let (begun, used) = (Instant::now(), processor_time());
        let text = scrape(ready["metrics"].as_str().expect("an address")).await;
        times.push((processor_time() - used, begun.elapsed(), text.len()));
        let of_nodes = text.lines().filter(|line| line.starts_with("ebb_node_cache_hits_total{"));
        assert_eq!(of_nodes.filter(|line| line.ends_with(" 8")).count(), usize::from(NODES));
        assert!(text.contains("\nebb_cache_hits_total 800\n"), "{text}");
    }
    times.sort();
    println!("processor time, time and bytes of each scrape: {times:?}");
}
