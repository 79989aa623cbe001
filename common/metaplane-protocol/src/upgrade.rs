//! The state of a rolling upgrade, and the calls of `ebb upgrade`
//! (docs/change/PROTOCOL-VERSIONS.md, V5).

use ebb_dataplane_protocol::{NodeId, Program, ProtocolVersion};
use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;

/// Maximum number of older clients that an [`UpgradeStatus`] names. It counts all.
pub const LISTED_OLDER_CLIENTS_MAX: usize = 20;

/// An operator's decision about the cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum UpgradeCall {
    /// Keeps the cluster version from rising by itself, until [`Self::Finish`].
    Hold,
    /// Ends a hold, and raises the cluster version now. Refused, without any change, while some
    /// servers support a newer version and others don't.
    Finish,
}

/// Names a metadata server or a data node.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum ServerId {
    /// A metadata server, by its voter id.
    Meta(u64),
    /// A data node.
    Node(NodeId),
}

impl fmt::Display for ServerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Meta(id) => write!(f, "metadata server {id}"),
            Self::Node(id) => write!(f, "node {id}"),
        }
    }
}

/// The program that a server runs, or ran when it was last heard of.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct ServerProgram {
    /// The server.
    pub server: ServerId,
    /// `None`: the server is a voter that its leader hasn't reached yet.
    pub program: Option<Program>,
    /// Whether the server runs now. A voter must also have caught up in each of its shards.
    pub is_up: bool,
}

/// The cluster version, and who runs which program.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct UpgradeStatus {
    /// The protocol version of everything that the cluster stores. It never falls.
    pub cluster_version: ProtocolVersion,
    /// The voters and learners of all metadata shards that reply, and all data nodes.
    pub servers: Vec<ServerProgram>,
    /// Whether an operator keeps the cluster version from rising ([`UpgradeCall::Hold`]).
    pub is_held: bool,
    /// The time in ms until the cluster version rises by itself. `None`: it won't, as things are.
    pub finishes_in_ms: Option<u64>,
    /// The labels of some sessions whose clients have an older protocol version than the leader.
    pub older_clients: Vec<String>,
    /// The number of all such sessions.
    pub older_client_count: u64,
}

impl ServerProgram {
    fn supports(&self, version: ProtocolVersion) -> bool {
        self.program.as_ref().is_some_and(|program| program.versions.contains(version))
    }
}

impl UpgradeStatus {
    /// The version after the cluster version, if at least one server supports it. Then an upgrade
    /// is under way.
    pub fn next_version(&self) -> Option<ProtocolVersion> {
        let next = ProtocolVersion(self.cluster_version.0.saturating_add(1));
        self.servers.iter().any(|server| server.supports(next)).then_some(next)
    }

    /// The servers that keep the cluster from getting [`Self::next_version`].
    pub fn servers_to_upgrade(&self) -> Vec<&ServerProgram> {
        let Some(next) = self.next_version() else { return Vec::new() };
        self.servers.iter().filter(|server| !server.supports(next)).collect()
    }

    /// The version to which the cluster may rise now, if any.
    pub fn possible_version(&self) -> Option<ProtocolVersion> {
        self.next_version().filter(|_| self.servers_to_upgrade().is_empty())
    }

    /// Says which servers an upgrade waits for, and what to do. `None`: it waits for no server.
    pub fn describe_servers_to_upgrade(&self) -> Option<String> {
        const NAMED_MAX: usize = 5;
        let mut old = self.servers_to_upgrade();
        old.sort_by_key(|old| old.is_up);
        let describe = |old: &&ServerProgram| match (old.is_up, old.server) {
            (true, server) => server.to_string(),
            (false, server @ ServerId::Meta(id)) => {
                format!("{server} (it is down; if it is gone for good: `ebb meta remove {id}`)")
            }
            (false, server @ ServerId::Node(id)) => {
                format!("{server} (it is down; if it is gone for good: `ebb node abandon {id}`)")
            }
        };
        let mut names = Vec::from_iter(old.iter().take(NAMED_MAX).map(describe));
        if old.len() > NAMED_MAX {
            names.push(format!("{} more", old.len() - NAMED_MAX));
        }
        (!old.is_empty()).then(|| format!("the upgrade waits for {}", names.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::VersionRange;

    /// A cluster of version 1 with one node for each protocol version. 0 stands for a silent voter.
    fn cluster(versions: &[u8]) -> UpgradeStatus {
        let server = |(id, &newest): (u32, &u8)| {
            let versions =
                VersionRange { oldest: ProtocolVersion(1), newest: ProtocolVersion(newest) };
            let program = (newest > 0).then(|| Program { release: String::new(), versions });
            let server =
                if newest > 0 { ServerId::Node(NodeId(id)) } else { ServerId::Meta(id.into()) };
            ServerProgram { server, is_up: program.is_some(), program }
        };
        let servers = (1..).zip(versions).map(server).collect();
        UpgradeStatus { cluster_version: ProtocolVersion(1), servers, ..UpgradeStatus::default() }
    }

    #[test]
    fn the_version_may_rise_only_when_each_server_is_known_to_support_it() {
        assert_eq!(cluster(&[2, 2, 2]).possible_version(), Some(ProtocolVersion(2)));
        for versions in [&[1, 1, 1][..], &[2, 1, 2], &[2, 2, 0], &[]] {
            assert_eq!(cluster(versions).possible_version(), None, "{versions:?}");
        }
    }

    #[test]
    fn a_server_that_is_down_is_named_first_with_the_command_that_removes_it() {
        assert_eq!(cluster(&[1, 1, 0]).describe_servers_to_upgrade(), None, "no upgrade has begun");
        let text = cluster(&[2, 1, 1, 1, 1, 1, 0]).describe_servers_to_upgrade().expect("it waits");
        assert!(text.starts_with("the upgrade waits for metadata server 7 (it is down"), "{text}");
        assert!(text.ends_with("`ebb meta remove 7`), node 2, node 3, node 4, node 5, 1 more"));
    }
}
