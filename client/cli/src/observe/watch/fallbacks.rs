//! The notes about data nodes that run without io_uring or without O_DIRECT (ADR 0026).
//!
//! They are no warnings, because the data is as safe, and an operator often has no choice.

use ebb_dataplane_protocol::io::IoFallbacks;
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::warning::Warning;

/// Maximum number of nodes that one note names.
const NAMED_NODES_MAX: usize = 8;

/// Returns one note for each fallback that any data node uses, with its cure.
pub(super) fn describe_io_fallbacks(status: &ClusterStatus) -> impl Iterator<Item = Warning> {
    let nodes_with = |uses: fn(IoFallbacks) -> bool| {
        let nodes = status.nodes.iter();
        let nodes = nodes.filter(|node| node.cores.iter().any(|core| uses(core.io_fallbacks)));
        name_nodes(&Vec::from_iter(nodes.map(|node| node.node.to_string())))
    };
    let threads = nodes_with(|fallbacks| fallbacks.uses_threads);
    let page_cache = nodes_with(|fallbacks| fallbacks.uses_page_cache);
    let threads = threads.map(|nodes| Warning::no_io_uring(&nodes));
    let page_cache = page_cache.map(|nodes| Warning::no_direct_io(&nodes));
    threads.into_iter().chain(page_cache)
}

fn name_nodes(ids: &[String]) -> Option<String> {
    match ids {
        [] => None,
        [one] => Some(format!("node {one}")),
        _ if ids.len() <= NAMED_NODES_MAX => Some(format!("nodes {}", ids.join(", "))),
        _ => {
            let (named, others) = ids.split_at(NAMED_NODES_MAX);
            Some(format!("nodes {} and {} more", named.join(", "), others.len()))
        }
    }
}
