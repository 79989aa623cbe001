//! Why the autoscaler recommends a number of data nodes, and the sentence that tells the operator.

use std::fmt;

/// Why the autoscaler recommends a certain number of data nodes. `Display` formats the reason as a
/// sentence.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AutoscaleReason {
    /// No load sample has been taken yet.
    NoSamples,
    /// The last load sample is too old to decide on.
    Stale { age_ms: u64 },
    /// The autoscaler doesn't scale down, because a measurement is missing or invalid.
    Unknown,
    /// The recommendation is `nodes`, because the operator configured that as the minimum
    /// ([`super::AutoscalePolicy::nodes_min`]).
    Minimum { nodes: u32 },
    /// The load or the data calls for `wanted` nodes, but the recommendation is capped at `max`
    /// ([`super::AutoscalePolicy::nodes_max`]). `limit` says where that maximum comes from.
    Limit { wanted: u32, max: u32, limit: NodeLimitCause },
    /// The cluster doesn't scale to zero, because a job (a workload with a temporary directory) is
    /// running. The autoscaler keeps one node for each configured replica, so one node without
    /// replication.
    Job,
    /// The autoscaler raised the node count to `copies`, the number of replicas, because each
    /// replica of dirty data needs a node of its own.
    Copies { copies: u32 },
    /// The recommendation is `nodes`, because that many nodes are needed to hold the data that
    /// can't be evicted. `bytes` is the dirty part of that data.
    Data { bytes: u64, nodes: u32 },
    /// The recommendation is `nodes`, because the kept paths have this many bytes.
    Kept { bytes: u64, nodes: u32 },
    /// The cluster scales up from zero nodes, because a client needs to read or write data.
    Wake,
    /// The cluster scales up to `nodes`, because of the clients' reads and writes. `speed` is that
    /// load, measured in fully busy nodes: three nodes at 50 % give 1.5.
    Load { speed: f64, nodes: u32 },
    /// The cluster scales up to `nodes` in advance, because jobs that have just begun announced
    /// that they will need more throughput or space.
    Hints { nodes: u32 },
    /// The cluster scales up from `active` to `nodes` nodes, because the active nodes are almost
    /// fully utilized. `speed` is the load, measured in fully busy nodes: two nodes at 95 % give
    /// 1.9.
    Busy { active: u32, speed: f64, nodes: u32 },
    /// The cluster scales up from `active` to `nodes` nodes, because requests wait too long in the
    /// nodes' queues.
    Waits { active: u32, nodes: u32 },
    /// The cache is too small: one more node would turn this many bytes/s of S3 reads into hits.
    Cache { bytes_per_s: u64 },
    /// The autoscaler keeps the node count, because it is waiting for `nodes` nodes to finish
    /// starting.
    Starting { nodes: u32 },
    /// The autoscaler keeps the node count, because it is waiting for `nodes` nodes to finish
    /// draining.
    Leaving { nodes: u32 },
    /// The autoscaler doesn't scale down yet. It first needs load samples for the last `window_ms`,
    /// and its history is shorter.
    Watching { window_ms: u64 },
    /// The autoscaler doesn't scale down, because requests had to wait too long in the nodes'
    /// queues at some point in the last `window_ms`.
    Waited { window_ms: u64 },
    /// No node leaves, because the load comes in bursts that need this many nodes.
    Bursts { nodes: u32 },
    /// The autoscaler doesn't scale down, because the cache would become too small. With only
    /// `nodes` nodes, another `bytes_per_s` of reads would go to S3.
    Hits { bytes_per_s: u64, nodes: u32 },
    /// The autoscaler doesn't scale down, because the removed nodes couldn't flush their dirty data
    /// in time: S3 is too slow or unreachable.
    Flush { dirty_bytes: u64 },
    /// The last `nodes` nodes stay, one for each replica
    /// ([`super::AutoscalePolicy::keeps_last_node`]).
    Last { nodes: u32 },
    /// The load needs as many nodes as there are.
    RightSize { nodes: u32 },
    /// The cluster scales down, because this many nodes would have been enough during the last
    /// `window_ms`.
    Fits { window_ms: u64, nodes: u32 },
}

impl fmt::Display for AutoscaleReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |share: f64| (share * 100.0).round();
        let s = |ms: u64| ms / 1000;
        let is = |nodes: u32| if nodes == 1 { "is" } else { "are" };
        match *self {
            Self::NoSamples => write!(f, "nothing is known about the load yet"),
            Self::Stale { age_ms } => {
                write!(f, "the last stats are {} s old: nothing changes", s(age_ms))
            }
            Self::Unknown => write!(f, "some stats are missing: no node leaves"),
            Self::Minimum { nodes } => write!(f, "the minimum is {}", format_nodes(nodes)),
            Self::Limit { wanted, max, limit } => {
                write!(
                    f,
                    "{} would be better, but {}",
                    format_nodes(wanted),
                    limit.explain_limit(max)
                )
            }
            Self::Job => write!(f, "a job runs"),
            Self::Copies { copies } => {
                write!(f, "{copies} copies of dirty data need {}", format_nodes(copies))
            }
            Self::Data { bytes, nodes } => {
                write!(
                    f,
                    "{} that S3 doesn't have yet need {}",
                    format_bytes(bytes),
                    format_nodes(nodes)
                )
            }
            Self::Kept { bytes, nodes } => {
                write!(f, "{} of kept data need {}", format_bytes(bytes), format_nodes(nodes))
            }
            Self::Wake => write!(f, "a client needs a node"),
            Self::Load { speed, nodes } => {
                let busy = percent(speed / f64::from(nodes.max(1)));
                write!(f, "the load needs {}, and keeps them {busy} % busy", format_nodes(nodes))
            }
            Self::Hints { nodes } => {
                write!(f, "the load and the hints of new jobs need {}", format_nodes(nodes))
            }
            Self::Busy { active, speed, nodes } => {
                let busy = percent(speed / f64::from(active.max(1)));
                let (are, active) = (is(active), format_nodes(active));
                write!(f, "{active} {are} {busy} % busy, so {} are wanted", format_nodes(nodes))
            }
            Self::Waits { active, nodes } => {
                write!(
                    f,
                    "requests wait for {}, so {} are wanted",
                    format_nodes(active),
                    format_nodes(nodes)
                )
            }
            Self::Cache { bytes_per_s } => {
                let bytes = format_bytes(bytes_per_s);
                write!(f, "one more node would answer {bytes}/s that S3 answers now")
            }
            Self::Bursts { nodes } => {
                write!(f, "the load comes in bursts, so {} stay", format_nodes(nodes))
            }
            Self::Starting { nodes } => {
                write!(f, "{} {} starting", format_nodes(nodes), is(nodes))
            }
            Self::Leaving { nodes } => {
                write!(f, "{} {} leaving", format_nodes(nodes), is(nodes))
            }
            Self::Watching { window_ms } => {
                write!(f, "no node leaves until the load has been watched for {} s", s(window_ms))
            }
            Self::Waited { window_ms } => {
                write!(f, "requests had to wait in the last {} s: no node leaves", s(window_ms))
            }
            Self::Hits { bytes_per_s, nodes } => {
                let lost = format_bytes(bytes_per_s);
                write!(f, "with {} the cache would miss {lost}/s more", format_nodes(nodes))
            }
            Self::Flush { dirty_bytes } => {
                let dirty = format_bytes(dirty_bytes);
                write!(f, "S3 is too slow for {dirty} of dirty data: no node leaves")
            }
            Self::Last { nodes } => {
                let nodes = format_nodes(nodes);
                write!(f, "the cache stays on {nodes}; `ebb scale auto --min 0` allows none")
            }
            Self::RightSize { nodes: 0 } => write!(f, "no node is needed"),
            Self::RightSize { nodes } => {
                write!(f, "{} {} right for the load", format_nodes(nodes), is(nodes))
            }
            Self::Fits { window_ms, nodes: 0 } => {
                write!(f, "no node was needed in the last {} s", s(window_ms))
            }
            Self::Fits { window_ms, nodes } => {
                write!(f, "the load of the last {} s fits on {}", s(window_ms), format_nodes(nodes))
            }
        }
    }
}

/// Formats a number of nodes for a message, as in "1 node" or "3 nodes".
fn format_nodes(count: u32) -> String {
    format!("{count} node{}", if count == 1 { "" } else { "s" })
}

/// Formats a number of bytes for a message, as in "1.5 GB".
fn format_bytes(bytes: u64) -> String {
    let units = [(1_000_000_000_000, "TB"), (1_000_000_000, "GB"), (1_000_000, "MB")];
    match units.iter().find(|(size, _)| bytes >= *size) {
        Some((size, unit)) => format!("{:.1} {unit}", bytes as f64 / *size as f64),
        None => format!("{} KB", bytes.div_ceil(1000)),
    }
}

/// What limits the number of data nodes: a setting, or a resource of this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeLimitCause {
    /// The number of data nodes is limited by the operator's `--max`. Also used for the default
    /// maximum of nodes on other machines.
    #[default]
    Max,
    /// The limit is this machine's number of processors. That is the default maximum for nodes on
    /// one machine, if the operator gave no `--max`.
    Processors,
    /// The limit is this machine's disk: no further node fits without using the space that is kept
    /// free for the metadata server.
    Disk,
    /// The limit is this machine's memory: too little is free for a further node.
    Memory,
}

impl NodeLimitCause {
    /// Returns the end of a message for the operator that explains why there can be at most `max`
    /// nodes, such as "the disk has room for 4".
    pub fn explain_limit(self, max: u32) -> String {
        match self {
            Self::Max => format!("the maximum is {max}"),
            Self::Processors => format!("the default maximum on this machine is {max}"),
            Self::Disk => format!("the disk has room for {max}"),
            Self::Memory => format!("the memory has room for {max}"),
        }
    }
}
