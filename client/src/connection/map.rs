//! The client's copy of the cluster map, which says which data nodes serve each placement group.
//! The map's changes are fetched when a data node's reply, or a signed access grant for a file,
//! names a newer version (PROTOCOL R210).

use crate::Result;
use crate::base::deadline::lock_with_deadline;
use crate::base::error::ClientError;
use crate::base::scale::BufferScale;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{ClusterMap, ClusterMapUpdate, MapVersion};
use ebb_metaplane_protocol::{Query, Request};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::sync::{Arc, PoisonError, RwLock};

/// The newest cluster map that this client has seen. The map says which data nodes serve each
/// placement group.
pub(crate) struct ClusterMapCache {
    map: RwLock<Arc<ClusterMap>>,
    fetch_lock: tokio::sync::Mutex<()>,
    /// Follows each new map.
    buffer_scale: BufferScale,
}

impl ClusterMapCache {
    pub(crate) fn new(buffer_scale: BufferScale) -> Self {
        Self { map: RwLock::default(), fetch_lock: tokio::sync::Mutex::default(), buffer_scale }
    }

    pub(crate) fn get(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.map.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Drops the cached cluster map. The cluster may have been restarted, and then its map versions
    /// begin again at a lower number.
    pub(crate) fn clear(&self) {
        *self.map.write().unwrap_or_else(PoisonError::into_inner) = Arc::default();
    }

    /// Fetches the cluster map, unless the cached map is already newer than version `have`.
    /// Concurrent callers take turns, so one request that brings a newer map serves them all. With
    /// `wake`, the metadata plane starts data nodes if the cluster is scaled to zero.
    #[boxed]
    pub(crate) async fn refresh(
        &self,
        meta: &MetaClient,
        have: MapVersion,
        wake: bool,
        deadline: Instant,
    ) -> Result<Arc<ClusterMap>> {
        let _guard = lock_with_deadline(&self.fetch_lock, deadline).await?;
        let current = self.get();
        if current.version > have {
            return Ok(current);
        }
        let fetch = |known_version| fetch_map_update(meta, known_version, wake, deadline);
        let update = fetch(current.version).await?;
        if (update.incarnation, update.version) == (current.incarnation, current.version) {
            return Ok(current);
        }
        let new = match current.updated(update) {
            Some(new) => Some(new),
            // The cluster has been started anew, so the cached map is of no use.
            None => current.updated(fetch(MapVersion(0)).await?),
        };
        let new = Arc::new(new.ok_or_else(|| ClientError::Metadata("a malformed map".into()))?);
        *self.map.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&new);
        self.buffer_scale.follow_map(&new);
        Ok(new)
    }
}

async fn fetch_map_update(
    meta: &MetaClient,
    known_version: MapVersion,
    wake: bool,
    deadline: Instant,
) -> Result<ClusterMapUpdate> {
    let query = Query::Map { known_version, wake };
    let request = Request::Query { session: ebb_dataplane_protocol::SessionId(0), query };
    let response = meta.call_until_decided(&request, deadline.time_remaining()).await?;
    Ok(response.into_query()??.into_map()?)
}
