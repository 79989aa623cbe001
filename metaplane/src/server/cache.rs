//! Evicts a subtree's clean data from the data nodes' caches.

use crate::base::fs_error;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::control::{ControlRequest, INODES_PER_REQUEST_MAX};
use ebb_dataplane_protocol::{CoreRef, InodeId};
use ebb_metaplane_protocol::{FsError, FsResult};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of a call that tells a core to evict clean data.
const CACHE_EVICT_CALL_TIMEOUT: Duration = Duration::from_secs(10);

impl MetadataShardService {
    pub(super) async fn evict_subtree_from_cache(&self, root: InodeId) -> FsResult<()> {
        let map = self.voter.read(|_, r| r.cluster_map()).await.map_err(fs_error)??;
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

    /// Executes `ebb cache clear` for one subtree: flushes it to S3, lists it again from the
    /// bucket, and evicts its cached data. No file is deleted.
    pub(super) async fn clear_subtree_cache(self: &Arc<Self>, root: InodeId) -> FsResult<()> {
        self.voter.read(|_, r| r.attr_and_is_incomplete(root)).await.map_err(fs_error)??;
        self.flush_subtree_once(root).await?;
        self.bucket_manager.relist_subtree(root).await?;
        self.evict_subtree_from_cache(root).await
    }
}
