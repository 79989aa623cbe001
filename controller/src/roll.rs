//! Decides which server of a local cluster restarts next in a rolling upgrade. No I/O.
//!
//! A server is *outdated* if it runs another executable than the controller. `ebb up` begins an
//! upgrade, or a rollback, by replacing the controller. The controller then restarts one outdated
//! server at a time, and only while all others are healthy. So a program that doesn't work takes
//! down only one server. A rollback must replace that server although the cluster is unhealthy: see
//! [`broken_outdated_server`].
//!
//! The processes themselves show how far the upgrade has come. So it may be killed at any step, and
//! the next `ebb up` continues it, in either direction.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use crate::local::ServerRole;
use ebb_dataplane_protocol::NodeId;
use ebb_metaplane_protocol::upgrade::{ServerId, ServerProgram};

/// The cluster must have been healthy for this long, in ms, before the next restart. That is two
/// heartbeats, so the leader knows whether the last restarted node still has to catch up.
const HEALTHY_BEFORE_RESTART_MS: u64 = 1_000;
/// After the cluster has been unhealthy for this long, in ms, a server that is down counts as
/// broken. An election and a restart take less.
const UNHEALTHY_BEFORE_BROKEN_MS: u64 = 15_000;

/// A server process of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalServer {
    /// What the process is.
    pub role: ServerRole,
    /// For a data node: the id under which it has registered.
    pub node: Option<NodeId>,
    /// Whether the process runs, and has finished its start.
    pub is_ready: bool,
    /// Whether the process runs another executable than the controller.
    pub is_outdated: bool,
}

impl LocalServer {
    fn is_reported_down(&self, reported: &[ServerProgram]) -> bool {
        let id = match self.role {
            ServerRole::Meta(id) => Some(ServerId::Meta(id)),
            _ => self.node.map(ServerId::Node),
        };
        reported.iter().any(|known| Some(known.server) == id && !known.is_up)
    }
}

/// Returns the outdated server whose turn it is. A server that isn't ready goes first. Then come
/// the embedded S3 server, the metadata servers with the `leader` last, the nodes, and the gateway.
pub fn next_outdated_server(servers: &[LocalServer], leader: Option<u64>) -> Option<&LocalServer> {
    let rank = |server: &&LocalServer| {
        let kind = match server.role {
            ServerRole::S3 => 0,
            ServerRole::Meta(id) if Some(id) != leader => 1,
            ServerRole::Meta(_) => 2,
            ServerRole::Data(_) => 3,
            ServerRole::Gateway => 4,
        };
        (server.is_ready, kind)
    };
    servers.iter().filter(|server| server.is_outdated).min_by_key(rank)
}

/// Whether all servers of this machine except `next` work. `reported` is the leader's view.
pub fn are_others_healthy(
    next: &LocalServer,
    servers: &[LocalServer],
    reported: &[ServerProgram],
) -> bool {
    let is_healthy = |server: &LocalServer| server.is_ready && !server.is_reported_down(reported);
    servers.iter().filter(|server| server.role != next.role).all(is_healthy)
}

/// Returns an outdated server that may be why the cluster stays unhealthy. Its restart costs
/// nothing, because it doesn't serve. `reported` is the leader's view. If no leader answers, each
/// metadata server is suspect.
pub fn broken_outdated_server<'a>(
    servers: &'a [LocalServer],
    reported: Option<&[ServerProgram]>,
) -> Option<&'a LocalServer> {
    servers.iter().filter(|server| server.is_outdated).find(|server| match reported {
        Some(reported) => server.is_reported_down(reported),
        None => matches!(server.role, ServerRole::Meta(_)),
    })
}

/// Which server may restart now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartPermit {
    /// None.
    Wait,
    /// The [`next_outdated_server`].
    Next,
    /// Only a [`broken_outdated_server`].
    Broken,
}

/// Measures for how long the cluster has been healthy, or unhealthy.
#[derive(Debug, Default)]
pub struct RestartPacer {
    /// Whether the cluster is healthy, and since when, in ms.
    health: Option<(bool, u64)>,
}

impl RestartPacer {
    /// Records the cluster's health at `now_ms`, and returns which server may restart now.
    pub fn permit(&mut self, is_healthy: bool, now_ms: u64) -> RestartPermit {
        self.health.take_if(|(was_healthy, _)| *was_healthy != is_healthy);
        let (_, since_ms) = *self.health.get_or_insert((is_healthy, now_ms));
        let permit = match is_healthy {
            true if now_ms >= since_ms + HEALTHY_BEFORE_RESTART_MS => RestartPermit::Next,
            false if now_ms >= since_ms + UNHEALTHY_BEFORE_BROKEN_MS => RestartPermit::Broken,
            _ => return RestartPermit::Wait,
        };
        self.health = None;
        permit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outdated_cluster() -> Vec<LocalServer> {
        let node = |n: u32| (ServerRole::Data(format!("node-{n}")), Some(NodeId(n)));
        let others = [1, 2, 3].map(ServerRole::Meta).into_iter().chain([ServerRole::S3]);
        let all = [(ServerRole::Gateway, None), node(1), node(2)];
        let server = |(role, node)| LocalServer { role, node, is_ready: true, is_outdated: true };
        all.into_iter().chain(others.map(|role| (role, None))).map(server).collect()
    }

    #[test]
    fn the_leader_restarts_after_its_followers_and_a_server_that_hangs_before_all() {
        let (mut servers, mut order) = (outdated_cluster(), Vec::new());
        servers[2].is_ready = false;
        while let Some(next) = next_outdated_server(&servers, Some(1)).map(|s| s.role.clone()) {
            order.push(next.process_name().into_owned());
            servers.iter_mut().filter(|s| s.role == next).for_each(|s| s.is_outdated = false);
        }
        assert_eq!(order, ["node-2", "s3", "meta-2", "meta-3", "meta", "node-1", "gateway"]);
    }

    #[test]
    fn no_server_restarts_while_another_one_is_down() {
        let mut servers = outdated_cluster();
        let down = |server| [ServerProgram { server, program: None, is_up: false }];
        let next = servers[3].clone();
        assert!(are_others_healthy(&next, &servers, &down(ServerId::Meta(1))), "only itself");
        assert!(!are_others_healthy(&next, &servers, &down(ServerId::Meta(2))));
        assert!(!are_others_healthy(&next, &servers, &down(ServerId::Node(NodeId(2)))));
        servers[0].is_ready = false;
        assert!(!are_others_healthy(&next, &servers, &[]));
    }

    #[test]
    fn each_restart_needs_a_whole_second_of_health() {
        let mut pacer = RestartPacer::default();
        let steps =
            [(true, 0), (false, 900), (true, 1_000), (true, 1_900), (true, 2_000), (true, 2_100)];
        let permits = steps.map(|(is_healthy, now_ms)| pacer.permit(is_healthy, now_ms));
        use RestartPermit::{Next, Wait};
        assert_eq!(permits, [Wait, Wait, Wait, Wait, Next, Wait]);
    }

    #[test]
    fn a_rollback_replaces_a_server_that_is_ready_but_stays_down() {
        let mut pacer = RestartPacer::default();
        let permits = [0, 14_000, 15_000, 16_000].map(|now_ms| pacer.permit(false, now_ms));
        use RestartPermit::{Broken, Wait};
        assert_eq!(permits, [Wait, Wait, Broken, Wait]);
        let mut servers = outdated_cluster();
        let down =
            [ServerProgram { server: ServerId::Node(NodeId(2)), program: None, is_up: false }];
        assert_eq!(broken_outdated_server(&servers, Some(&down)), Some(&servers[2]));
        assert_eq!(broken_outdated_server(&servers, None), Some(&servers[3]));
        servers[2].is_outdated = false;
        assert_eq!(broken_outdated_server(&servers, Some(&down)), None, "an upgrade stops here");
    }
}
