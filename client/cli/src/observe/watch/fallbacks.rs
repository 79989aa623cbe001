//! The notes about data nodes that run without io_uring or without O_DIRECT (ADR 0026).
//!
//! They are no warnings, because the data is as safe, and an operator often has no choice.

use ebb_dataplane_protocol::io::IoFallbacks;
use ebb_metaplane_protocol::ClusterStatus;

/// The start of the note about nodes without io_uring.
pub(crate) const NO_IO_URING_NOTE: &str = "no io_uring on";
/// The start of the note about nodes without O_DIRECT.
pub(crate) const NO_DIRECT_IO_NOTE: &str = "no direct I/O on";
/// Maximum number of nodes that one note names.
const NAMED_NODES_MAX: usize = 8;

/// Returns one note for each fallback that any data node uses, with its cure.
pub(super) fn describe_io_fallbacks(status: &ClusterStatus) -> impl Iterator<Item = String> {
    let nodes_with = |uses: fn(IoFallbacks) -> bool| {
        let nodes = status.nodes.iter();
        let nodes = nodes.filter(|node| node.cores.iter().any(|core| uses(core.io_fallbacks)));
        name_nodes(&Vec::from_iter(nodes.map(|node| node.node.to_string())))
    };
    let threads = nodes_with(|fallbacks| fallbacks.uses_threads).map(|nodes| {
        format!(
            "{NO_IO_URING_NOTE} {nodes}: threads do the I/O, with more processor time. Allow \
             io_uring in the seccomp profile or in the sysctl kernel.io_uring_disabled, and \
             restart; a node's log names the cause"
        )
    });
    let page_cache = nodes_with(|fallbacks| fallbacks.uses_page_cache).map(|nodes| {
        format!(
            "{NO_DIRECT_IO_NOTE} {nodes}: data goes through the page cache, with more memory and \
             processor time. Use a directory on ext4 or XFS, or a block device"
        )
    });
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
