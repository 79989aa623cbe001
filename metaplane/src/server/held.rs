//! Reports how many bytes of a file the data nodes have cached, for the web page's file browser.
//! Unlike a read of the file, this query doesn't wake a cluster that is scaled to zero nodes, and
//! sends no request to S3.

use crate::service::MetadataShardService;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::{FileKind, FsResult, QueryReply};
use std::time::Duration;

/// How long a client's query waits for the data nodes to report a file's cached bytes. After that,
/// the number is reported as unknown.
const CACHE_USAGE_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

impl MetadataShardService {
    pub(super) async fn query_cached_bytes(&self, inode: InodeId) -> FsResult<QueryReply> {
        let (attr, _) = self.voter.read(|r| r.attr_and_is_incomplete(inode)).await??;
        if attr.kind != FileKind::File {
            return Ok(QueryReply::BytesOnNodes(attr, Some(0)));
        }
        let map = self.cluster_map()?;
        let asked = self.nodes.core_connections.stored_bytes_of_file(&map, &attr);
        let bytes = tokio::time::timeout(CACHE_USAGE_QUERY_TIMEOUT, asked).await.ok().flatten();
        // Data nodes count cached data in whole 4 KiB blocks, so the sum may exceed the file's
        // size.
        let bytes = bytes.map(|bytes| bytes.min(attr.size));
        Ok(QueryReply::BytesOnNodes(attr, bytes))
    }
}
