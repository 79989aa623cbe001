//! Names the machines that half work, for the status (PROTOCOL R268): those that lose packets, that
//! a client can't reach, or that are cut off from the first bucket.
//!
//! Each server counts its own lost packets, because it may be the next leader. What else a server
//! knows, it passes on to the first shard's leader.

use super::faults::NetworkFaults;
use super::handover::Handover;
use crate::base::ShardContext;
use crate::nodes::DataNodeManager;
use ebb_bucket::BucketPinger;
use ebb_dataplane_protocol::stats::BucketReach;
use ebb_dataplane_protocol::{ClusterMap, NodeInfo};
use ebb_metaplane_protocol::Request;
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::shards::{NetworkFaultReport, ShardCall};
use ebb_metaplane_protocol::warning::Warning;
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use ebb_rpc::{LeaderClient, host};
use futures::future::{join_all, join4};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Pause between two samples of the TCP counters, and between two reports to the leader.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// How long another server's report that it is cut off from the bucket counts.
const CUT_OFF_REPORT_TTL: Duration = Duration::from_secs(7);
/// How often the servers' host names are looked up again.
const HOST_LOOKUP_INTERVAL: Duration = Duration::from_secs(60);
/// A warning names this many servers or clients, and counts the others.
const NAMES_MAX: usize = 3;

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn describe_voter(voter: &VoterStatus) -> String {
    format!("metadata server {} ({})", voter.id, voter.address)
}

fn describe_node(node: &NodeInfo) -> String {
    format!("node {} ({})", node.id, node.host)
}

/// Joins the first of `names`, and counts the others.
fn list_some(names: impl IntoIterator<Item = String>) -> String {
    let mut names = names.into_iter();
    let first = Vec::from_iter(names.by_ref().take(NAMES_MAX)).join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// One metadata shard's view of the network. All shards share the pinger and the faults.
pub(crate) struct NetworkWatch {
    pub(super) context: Arc<ShardContext>,
    pub(super) nodes: Arc<DataNodeManager>,
    pub(super) bucket_pinger: Arc<BucketPinger>,
    pub(super) faults: Arc<Mutex<NetworkFaults>>,
}

impl NetworkWatch {
    /// Runs this process' watch of the network, on the first shard. `handovers` has those of all
    /// shards. Never returns.
    pub(crate) async fn run(self: Arc<Self>, handovers: Vec<Arc<Handover>>, leader: LeaderClient) {
        let update_readiness = async {
            loop {
                sleep(WATCH_INTERVAL).await;
                handovers.iter().for_each(|handover| handover.update_readiness_to_lead());
            }
        };
        let pings = self.bucket_pinger.run();
        join4(pings, update_readiness, self.sample_packet_loss(), self.report_faults_to(leader))
            .await;
    }

    pub(crate) fn record_failed_connect(&self, client: IpAddr, server: String) {
        // Nobody reaches a node that is down, and the report would outlast its restart.
        let is_node_down = self.is_first_shard_leader()
            && self.context.cluster_map().is_ok_and(|map| {
                node_at(&map, &server).is_some_and(|node| !self.is_node_heard(node))
            });
        if !is_node_down {
            let client = client.to_canonical();
            self.faults.lock().failed_connects.record(client, server, Instant::now());
        }
    }

    pub(crate) fn record_network_fault_report(&self, report: NetworkFaultReport) {
        for (client, server) in report.failed_connects {
            if let Ok(client) = client.parse() {
                self.record_failed_connect(client, server);
            }
        }
        let cut_off_at = &mut self.faults.lock().cut_off_at_by_server_id;
        cut_off_at.retain(|_, at| at.elapsed() < CUT_OFF_REPORT_TTL);
        if report.is_cut_off_from_bucket {
            cut_off_at.insert(report.server_id, Instant::now());
        }
    }

    fn is_first_shard_leader(&self) -> bool {
        self.context.shard.is_first_shard()
            && self.context.voter.serving_term_or_leader_hint().is_ok()
    }

    /// A node that has missed two heartbeats may be down, although its lease hasn't ended yet.
    fn is_node_heard(&self, node: &NodeInfo) -> bool {
        let limit = Duration::from_millis(self.context.config.timings.lease_ms / 2);
        self.nodes.liveness.has_heartbeat_within(node.id, limit)
    }

    async fn report_faults_to(&self, leader: LeaderClient) {
        loop {
            sleep(WATCH_INTERVAL).await;
            if self.is_first_shard_leader() {
                continue;
            }
            let report = NetworkFaultReport {
                server_id: self.context.config.node_id,
                is_cut_off_from_bucket: self.bucket_pinger.reach() == BucketReach::CutOff,
                failed_connects: self.faults.lock().failed_connects.take_all(),
            };
            if report.is_cut_off_from_bucket || !report.failed_connects.is_empty() {
                let request = Request::Shard(ShardCall::ReportNetworkFaults(report));
                if let Err(error) = leader.call(&request, WATCH_INTERVAL).await {
                    tracing::debug!(%error, "reporting faults of the network failed");
                }
            }
        }
    }

    /// Returns the hosts of the first shard's voters and of the data nodes, except this server's.
    fn other_servers_hosts(&self) -> BTreeSet<String> {
        let voters = self.context.voter.membership_index_and_voter_addresses().1;
        let mut hosts = BTreeSet::from_iter(voters.iter().map(|voter| host_of(voter).to_owned()));
        if let Ok(Ok(map)) = self.context.voter.read_local_state(|r| r.map_without_pgs()) {
            hosts.extend(map.nodes.into_iter().map(|node| node.host));
        }
        hosts.remove(host_of(&self.context.voter.address));
        hosts
    }

    async fn sample_packet_loss(&self) {
        let (mut hosts, mut host_by_ip) = (BTreeSet::new(), BTreeMap::new());
        let mut looked_up_at = Instant::now();
        loop {
            sleep(WATCH_INTERVAL).await;
            let present = self.other_servers_hosts();
            if present != hosts || looked_up_at.elapsed() >= HOST_LOOKUP_INTERVAL {
                (hosts, looked_up_at) = (present, Instant::now());
                host_by_ip = look_up_remote_hosts(&hosts).await;
            }
            let mut counters = Vec::new();
            if !host_by_ip.is_empty() {
                match host::current().tcp_counters().await {
                    Ok(all) => counters = all,
                    Err(error) => tracing::debug!(%error, "the kernel has no counters of TCP"),
                }
            }
            self.faults.lock().packet_loss.add_sample(counters, &host_by_ip);
        }
    }

    /// Returns the status' warnings about the network. `voters_by_shard` begins with this shard.
    pub(crate) fn network_warnings(
        &self,
        map: &ClusterMap,
        voters_by_shard: &[Vec<VoterStatus>],
    ) -> Vec<String> {
        let all_voters = || voters_by_shard.iter().flatten();
        let voters = BTreeMap::from_iter(all_voters().map(|voter| (voter.id, voter)));
        let voters = Vec::from_iter(voters.into_values());
        let leaders = Vec::from_iter(all_voters().filter(|voter| voter.role == VoterRole::Leader));
        let mut warnings = Vec::from_iter(self.bucket_reach_warning(map, &voters));
        warnings.extend(self.packet_loss_warning(map, &voters));
        warnings.extend(self.failed_connect_warnings(map, &leaders));
        warnings
    }

    fn bucket_reach_warning(&self, map: &ClusterMap, voters: &[&VoterStatus]) -> Option<String> {
        let reported_at = self.faults.lock().cut_off_at_by_server_id.clone();
        let is_cut_off = |id: u64| match id == self.context.config.node_id {
            true => self.bucket_pinger.reach() == BucketReach::CutOff,
            false => reported_at.get(&id).is_some_and(|at| at.elapsed() < CUT_OFF_REPORT_TTL),
        };
        let voters = voters.iter().filter(|voter| is_cut_off(voter.id));
        let nodes = self.nodes.bucket_reach.lock().nodes.cut_off.clone();
        let nodes = nodes.into_iter().filter_map(|id| map.node(id)).map(describe_node);
        let servers = list_some(voters.map(|voter| describe_voter(voter)).chain(nodes));
        (!servers.is_empty())
            .then(|| Warning::bucket_unreachable(&servers, &self.context.config.bucket.url()).text)
    }

    fn packet_loss_warning(&self, map: &ClusterMap, voters: &[&VoterStatus]) -> Option<String> {
        let judged = self.faults.lock().packet_loss.loss_percent_by_host();
        let lossy = Vec::from_iter(judged.iter().filter(|(_, percent)| percent.is_some()));
        let percent = lossy.iter().filter_map(|(_, percent)| **percent).max()?;
        let describe_machine = |host: &str| {
            let voters = voters.iter().filter(|voter| host_of(&voter.address) == host);
            let nodes = map.nodes.iter().filter(|node| node.host == host);
            let voters = voters.map(|voter| format!("metadata server {}", voter.id));
            let servers = voters.chain(nodes.map(|node| format!("node {}", node.id)));
            format!("{host} ({})", list_some(servers))
        };
        let own = describe_machine(host_of(&self.context.voter.address));
        let others = list_some(lossy.iter().map(|(host, _)| describe_machine(host)));
        // This server sees only its own connections, so it can blame one end only by comparison.
        let place = match (lossy.len(), judged.len() - lossy.len()) {
            (1, 0) => format!("between the machines {own} and {others}"),
            (lossy, sound) if lossy > sound => format!("at the machine {own}"),
            _ => format!("at the machine {others}"),
        };
        Some(format!(
            "packets are lost {place}: TCP sends up to {percent} % of them again, so calls are \
             slow. Check the network card, cable and switch port, or stop the servers there"
        ))
    }

    fn failed_connect_warnings(&self, map: &ClusterMap, leaders: &[&VoterStatus]) -> Vec<String> {
        // A client chooses the address, so only the cluster's own names are shown.
        let describe = |address: &String| match leaders.iter().find(|l| l.address == *address) {
            Some(leader) => Some(describe_voter(leader)),
            None => node_at(map, address).filter(|n| self.is_node_heard(n)).map(describe_node),
        };
        let lasting = self.faults.lock().failed_connects.lasting(Instant::now());
        let mut clients_by_servers = BTreeMap::<BTreeSet<String>, Vec<String>>::new();
        for (client, addresses) in lasting {
            let servers = BTreeSet::from_iter(addresses.iter().filter_map(describe));
            if !servers.is_empty() {
                clients_by_servers.entry(servers).or_default().push(client.to_string());
            }
        }
        let warnings = clients_by_servers.into_iter().map(|(servers, clients)| {
            format!(
                "clients at {} can't connect to {}, so their calls wait or fail. Check the route \
                 and the firewall between these machines",
                list_some(clients),
                list_some(servers)
            )
        });
        warnings.collect()
    }
}

/// Returns the data node that has a core at `address`.
fn node_at<'a>(map: &'a ClusterMap, address: &str) -> Option<&'a NodeInfo> {
    let (host, port) = address.rsplit_once(':')?;
    let port = port.parse().ok()?;
    map.nodes.iter().find(|node| node.host == host && node.ports.contains(&port))
}

/// Returns the host of each IP address of `hosts`, without the loopback addresses.
async fn look_up_remote_hosts(hosts: &BTreeSet<String>) -> BTreeMap<IpAddr, String> {
    let lookups = hosts.iter().map(|name| async move {
        let found = timeout(WATCH_INTERVAL, host::current().look_up(name)).await;
        let remote = found.unwrap_or_default().into_iter().filter(|ip| !ip.is_loopback());
        Vec::from_iter(remote.map(|ip| (ip, name.clone())))
    });
    join_all(lookups).await.into_iter().flatten().collect()
}
