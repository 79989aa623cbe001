//! Evicts a subtree's clean data from the data nodes' caches, or preloads the subtree from S3.

use super::flush::{FLUSH_RETRY_DELAY_MIN, INODES_PER_TREE_WALK_STEP};
use crate::base::fs_error;
use crate::nodes::cores;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::control::{ControlRequest, INODES_PER_REQUEST_MAX};
use ebb_dataplane_protocol::{
    ByteRange, CoreRef, InodeId, NodeState, STRIPE_BYTES, SignedGrant, StripeIndex,
};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult};
use ebb_rpc::awake::Instant;
use futures::StreamExt;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The timeout of a call that tells a core to evict clean data.
const CACHE_EVICT_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent calls that preload a file from S3 into the data nodes' caches.
const CACHE_WARM_CONCURRENCY: usize = 16;
const CACHE_WARM_TIMEOUT: Duration = Duration::from_secs(120);

impl MetadataShardService {
    pub(super) async fn evict_subtree_from_cache(&self, root: InodeId) -> FsResult<()> {
        let map = self.voter.read(|_, r| self.cluster_map_in(r)).await.map_err(fs_error)??;
        let primaries: HashSet<CoreRef> = map.pgs.iter().filter_map(|g| g.primary()).collect();
        let tell = |inodes: Vec<InodeId>| {
            let (map, primaries) = (&map, &primaries);
            async move {
                let request = ControlRequest::EvictClean(inodes);
                for core in primaries {
                    self.nodes
                        .core_connections
                        .send_control_expecting_ack(map, *core, &request, CACHE_EVICT_CALL_TIMEOUT)
                        .await
                        .map_err(|e| FsError::Io(e.to_string()))?;
                }
                Ok::<_, FsError>(())
            }
        };
        if root == InodeId::ROOT {
            return tell(Vec::new()).await;
        }
        let (mut walk, _) = self
            .voter
            .read_local_state(|_, r| r.begin_dirty_subtree_walk(root))
            .map_err(fs_error)??;
        tell(vec![root]).await?;
        while !walk.is_done() {
            let step = self
                .voter
                .read_local_state_then_yield(|_, r| {
                    r.next_subtree_inodes_follow_links(&mut walk, INODES_PER_REQUEST_MAX)
                })
                .await
                .map_err(fs_error)??;
            if !step.is_empty() {
                tell(step).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn warm_cache_for_subtree(self: &Arc<Self>, root: InodeId) -> FsResult<()> {
        self.bucket_manager.list_uncounted_objects(root, true).await?;
        self.start_nodes_and_wait().await?;
        let (mut walk, _) = self
            .voter
            .read_local_state(|_, r| r.begin_dirty_subtree_walk(root))
            .map_err(fs_error)??;
        let mut inodes = vec![root];
        loop {
            futures::stream::iter(std::mem::take(&mut inodes))
                .for_each_concurrent(CACHE_WARM_CONCURRENCY, |inode| async move {
                    if let Err(e) = self.warm_cache_for_file(inode).await {
                        tracing::debug!(%inode, error = %e, "warming a file failed");
                    }
                })
                .await;
            if walk.is_done() {
                return Ok(());
            }
            inodes = self
                .voter
                .read_local_state_then_yield(|_, r| {
                    r.next_subtree_inodes_follow_links(&mut walk, INODES_PER_TREE_WALK_STEP)
                })
                .await
                .map_err(fs_error)??;
        }
    }

    /// If a placement group has no data node, asks for nodes to be started. Then waits until the
    /// nodes are active and no group has to migrate any more, but for `CACHE_WARM_TIMEOUT` at most.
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
        while begun.elapsed() < CACHE_WARM_TIMEOUT {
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

    async fn warm_cache_for_file(&self, inode: InodeId) -> FsResult<()> {
        let (attr, grant) = self
            .voter
            .read_local_state(|_, r| -> FsResult<_> {
                Ok((r.attr_and_is_incomplete(inode)?.0, r.make_read_grant_for_leader(inode)?))
            })
            .map_err(fs_error)??;
        if attr.kind != FileKind::File {
            return Ok(());
        }
        let map = self.cluster_map()?;
        let grant = SignedGrant::sign(&grant, &self.cluster_key);
        for stripe in 0..StripeIndex::count_for_bytes(attr.size) {
            let stripe = StripeIndex(stripe);
            let Some(core) = cores::primary_of_stripe(&map, inode, stripe) else { continue };
            let end = (stripe.start_offset() + STRIPE_BYTES).min(attr.size);
            let request = ControlRequest::Warm(
                grant.clone(),
                ByteRange { start: stripe.start_offset(), end },
            );
            self.nodes
                .core_connections
                .send_control_expecting_ack(&map, core, &request, CACHE_WARM_TIMEOUT)
                .await
                .map_err(|e| FsError::Io(e.to_string()))?;
        }
        Ok(())
    }
}
