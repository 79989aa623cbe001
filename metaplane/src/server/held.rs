//! Reports how many bytes of a file the data nodes have cached, for the web page's file browser.
//! Unlike a read of the file, this query doesn't wake a cluster that is scaled to zero nodes, and
//! sends no request to S3.

use crate::base::fs_error;
use crate::nodes::cores;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest};
use ebb_dataplane_protocol::{ChunkIndex, ClusterMap, CoreRef, InodeId};
use ebb_metaplane_protocol::{Attr, FileKind, FsResult, QueryReply};
use futures::future::join_all;
use std::time::Duration;

/// How long a client's query waits for the data nodes to report a file's cached bytes. After that,
/// the number is reported as unknown.
const CACHE_USAGE_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a call that asks a data node core for a file's cached bytes. The timeout is long,
/// because its expiry closes the connection to the core, and that would also break running flushes.
const CORE_CACHE_USAGE_CALL_TIMEOUT: Duration = Duration::from_secs(60);

impl MetadataShardService {
    pub(super) async fn query_cached_bytes(&self, inode: InodeId) -> FsResult<QueryReply> {
        let (attr, _) =
            self.voter.read(|_, r| r.attr_and_is_incomplete(inode)).await.map_err(fs_error)??;
        if attr.kind != FileKind::File {
            return Ok(QueryReply::BytesOnNodes(attr, Some(0)));
        }
        let map = self.cluster_map()?;
        let cores = cores::primaries_of_file(&map, inode, attr.size);
        let asked =
            join_all(cores.into_iter().map(|core| self.cached_bytes_on_core(&map, core, &attr)));
        let parts = tokio::time::timeout(CACHE_USAGE_QUERY_TIMEOUT, asked).await.ok();
        let bytes: Option<u64> = parts.and_then(|parts| parts.into_iter().sum());
        // Data nodes count cached data in whole 4 KiB blocks, so the sum may exceed the file's
        // size.
        let bytes = bytes.map(|bytes| bytes.min(attr.size));
        Ok(QueryReply::BytesOnNodes(attr, bytes))
    }

    async fn cached_bytes_on_core(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        attr: &Attr,
    ) -> Option<u64> {
        let (mut bytes, mut next) = (0, Some(ChunkIndex(0)));
        while let Some(from) = next {
            let request = ControlRequest::FileUsage(attr.inode, attr.content_id, from);
            let (cores, timeout) = (&self.nodes.core_connections, CORE_CACHE_USAGE_CALL_TIMEOUT);
            let call = cores.call(map, core, &request, timeout, ControlReply::into_file_usage);
            let (part, after) = call.await.ok()?;
            (bytes, next) = (bytes + part.stored_bytes, after);
        }
        Some(bytes)
    }
}
