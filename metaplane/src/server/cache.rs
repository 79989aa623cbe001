//! The operators' calls about the data nodes' caches: evicts a subtree's clean data, clears a
//! subtree, and starts the nodes that [`crate::admin`] needs to warm one.

use crate::admin::flush::FLUSH_RETRY_DELAY_MIN;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest, INODES_PER_REQUEST_MAX};
use ebb_dataplane_protocol::{ClusterMap, CoreId, CoreRef, InodeId, NodeId, NodeState};
use ebb_metaplane_protocol::mount_user::MountUser;
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_rpc::awake::Instant;
use futures::StreamExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The timeout of a call that tells a core to evict clean data.
const CACHE_EVICT_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of such calls in flight, for one command.
const CONCURRENT_EVICT_CALLS_MAX: usize = 64;
/// How long `ebb warm` waits for data nodes to start.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(120);

impl MetadataShardService {
    /// Evicts a subtree's clean data on each core, because also a core without groups may have
    /// parked data (R284). Fails if a core doesn't answer, after all others have evicted.
    pub(super) async fn evict_subtree_from_cache(&self, root: InodeId) -> FsResult<()> {
        let map = self.voter.read(|r| r.cluster_map()).await??;
        let mut failures = BTreeMap::new();
        if root == InodeId::ROOT {
            self.evict_on_cores(&map, Vec::new(), &mut failures).await;
        } else {
            let (mut walk, _) = self.read_state(|r| r.begin_dirty_subtree_walk(root))?;
            self.evict_on_cores(&map, vec![root], &mut failures).await;
            while !walk.is_done() {
                let step = self
                    .voter
                    .read_local_state_then_yield(|r| {
                        r.next_subtree_inodes_follow_links(&mut walk, INODES_PER_REQUEST_MAX)
                    })
                    .await??;
                if !step.is_empty() {
                    self.evict_on_cores(&map, step, &mut failures).await;
                }
            }
        }
        self.admin.keeper.record_eviction(root);
        let Some((NodeId(node), why)) = failures.pop_first() else { return Ok(()) };
        Err(FsError::Io(format!(
            "node {node} may still have the cached data ({why}). Start the node again, or remove \
             it with `ebb node drain {node}`. Then repeat the command"
        )))
    }

    /// Evicts the inodes on the cores of all nodes that aren't in `failures`, and adds those that
    /// fail.
    async fn evict_on_cores(
        &self,
        map: &ClusterMap,
        inodes: Vec<InodeId>,
        failures: &mut BTreeMap<NodeId, String>,
    ) {
        let request = &ControlRequest::EvictClean(inodes);
        let evict = |core: CoreRef| async move {
            let cores = &self.nodes.core_connections;
            let call =
                cores.call(map, core, request, CACHE_EVICT_CALL_TIMEOUT, ControlReply::into_done);
            call.await.map_err(|e| (core.node, e.to_string()))
        };
        let nodes = map.nodes.iter().filter(|node| node.state != NodeState::Gone);
        let cores = nodes.filter(|node| !failures.contains_key(&node.id)).flat_map(|node| {
            (0..node.ports.len() as u16).map(|core| CoreRef { node: node.id, core: CoreId(core) })
        });
        let calls = Vec::from_iter(cores.map(evict));
        let mut replies = futures::stream::iter(calls).buffer_unordered(CONCURRENT_EVICT_CALLS_MAX);
        while let Some(reply) = replies.next().await {
            failures.extend(reply.err());
        }
    }

    /// Executes `ebb cache clear` for one subtree: flushes it to S3, lists it again from the
    /// bucket, and evicts its cached data. No file is deleted.
    pub(super) async fn clear_subtree_cache(self: &Arc<Self>, root: InodeId) -> FsResult<()> {
        self.voter.read(|r| r.attr_and_is_incomplete(root)).await??;
        self.flush_subtree_once(root).await?;
        self.bucket_manager.relist_subtree(root).await?;
        self.evict_subtree_from_cache(root).await
    }

    /// Begins to warm the subtree of `root` in the background. `guard` is dropped at the end.
    pub(super) fn start_warming(
        self: &Arc<Self>,
        root: InodeId,
        user: Option<&MountUser>,
        guard: impl Send + 'static,
    ) {
        let service = Arc::clone(self);
        let nodes_started = async move { service.start_nodes_and_wait().await };
        self.admin.warmer.start_run(root, user.cloned(), nodes_started, guard);
    }

    /// If a placement group has no data node, asks for nodes to be started. Then waits until the
    /// nodes are active and no group has to migrate any more, but for `NODE_START_TIMEOUT` at most.
    /// Returns at once if every group already has a node.
    ///
    /// Call this before warming the cache from S3. A migration doesn't copy cached data, so data
    /// that was warmed before it would stay on the wrong node.
    async fn start_nodes_and_wait(&self) -> FsResult<()> {
        self.nodes.is_node_start_requested.store(true, Ordering::Release);
        if !self.nodes.should_start_nodes(&*self.cluster_map()?) {
            return Ok(());
        }
        let begun = Instant::now();
        while begun.elapsed() < NODE_START_TIMEOUT {
            let s = Box::pin(self.status()).await?;
            let active = s.map.nodes.iter().filter(|n| n.state == NodeState::Active).count();
            let has_enough_nodes = !s.wake_wanted && active >= s.desired_nodes as usize;
            if has_enough_nodes && s.moves.is_empty() && s.misplaced_pgs == 0 {
                break;
            }
            tokio::time::sleep(FLUSH_RETRY_DELAY_MIN).await;
        }
        Ok(())
    }
}
