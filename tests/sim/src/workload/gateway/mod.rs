//! S3 callers that use a few keys at the same time, through the product's gateways.
//!
//! 1. This file runs each gateway on a machine that the faults hit, and starts it again when it was
//!    killed. The callers share a machine that no fault hits.
//! 2. `requests.rs` has a caller's requests. They go through the SDK, and `balancer.rs` sends each
//!    to a random gateway.
//! 3. `../key_folder.rs` knows the uploads, and has each key's [history](crate::oracles::objects).
//! 4. At the end, the object in the bucket counts as one more read of each key.

mod balancer;
mod requests;

use super::shared::{Phase, Shared};
use crate::cluster::SimCluster;
use crate::os::{self, Machine, rng};
use balancer::{Balancer, HOST_NAME};
use ebb_bucket::{Bucket, BucketConfig, HttpClient};
use ebb_gateway::{GatewayConfig, GatewayEnvironment, GatewayServer, S3Credentials};
use rand::RngExt;
use requests::Caller;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};

const CLIENT_PORT: u16 = 9000;
const CALLERS: usize = 3;
const CALLER_PAUSE: Duration = Duration::from_secs(1);

/// Starts the plan's gateways and their callers. Each returned task ends when its gateway has shut
/// down, after the workload has ended.
pub(super) fn start(shared: &Rc<Shared>) -> Vec<JoinHandle<()>> {
    let new_machine = |number| shared.cluster.new_client_machine(&format!("gateway-{number}"));
    let machines = Vec::from_iter((0..shared.plan.gateways).map(new_machine));
    if !machines.is_empty() {
        let callers = Machine::new("callers");
        for number in 0..CALLERS {
            let caller = Caller::new(Rc::clone(shared), machines.clone());
            callers.start_process(&format!("caller-{number}")).spawn_detached(caller.run());
        }
    }
    machines.into_iter().map(|machine| spawn_local(supervise(Rc::clone(shared), machine))).collect()
}

async fn supervise(shared: Rc<Shared>, machine: Machine) {
    loop {
        let process = machine.start_process(machine.name());
        if process.spawn(serve(Rc::clone(&shared))).await.is_some() {
            return process.kill();
        }
        let _open = shared.open_calls.begin("start a gateway");
        os::sleep(Duration::from_millis(rng().random_range(1..3_000))).await;
    }
}

/// Runs a gateway until the workload has ended.
async fn serve(shared: Rc<Shared>) {
    let gateway = start_gateway(&shared.cluster).await;
    let _ = shared.phase.subscribe().wait_for(|phase| *phase == Phase::Ended).await;
    gateway.shutdown().await;
}

/// Starts a gateway in the current process.
pub async fn start_gateway(cluster: &SimCluster) -> GatewayServer {
    let host = ebb_rpc::host::current();
    let listen = SocketAddr::from((Machine::current().ip(), CLIENT_PORT));
    let bucket = format!("s3://{}", cluster.s3().bucket_config().bucket);
    let config = GatewayConfig::new(listen, cluster.meta_addresses(), "/key".into(), bucket);
    let client_port = host.bind(&listen.to_string()).await.expect("a free port");
    let peer_port = host.bind("0.0.0.0:0").await.expect("a free port");
    let peer_address = peer_port.local_address().expect("an address");
    let environment =
        GatewayEnvironment { key: cluster.key(), client_port, peer_port, peer_address };
    GatewayServer::start_in(config, environment).await.expect("a gateway")
}

/// Returns the operator's S3 client, which sends each request to one of these machines' gateways.
pub async fn connect_to_gateways(cluster: &SimCluster, gateways: Vec<Machine>) -> Bucket {
    let key = S3Credentials::for_operator(&cluster.key());
    let name = cluster.s3().bucket_config().bucket;
    let config = BucketConfig { read_attempts: 1, ..BucketConfig::new(name) }
        .with_endpoint(format!("http://{HOST_NAME}"))
        .with_credentials(key.access_key_id, key.secret_access_key);
    Bucket::connect_through(config, Some(HttpClient::new(Balancer(gateways)))).await
}

/// Checks the history of each key, when all is flushed.
pub(super) fn check(shared: &Shared) -> Result<(), String> {
    let folders = shared.gateways.folders.borrow();
    folders.iter().try_for_each(|folder| folder.check(&shared.cluster))
}
