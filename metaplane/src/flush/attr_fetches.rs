//! Fetches the attributes that dirty inodes lack before their flush.
//!
//! An inode that is known only from an S3 listing needs a HEAD first, because its new object must
//! keep the old one's mode and owner (PROTOCOL R108). The flush loop doesn't wait for these HEADs.
//! Otherwise a slow S3 would hold up the files that need none (R146).

use super::Flusher;
use super::flusher::FLUSH_BATCH_INODES_MAX;
use super::result::FlushResult;
use crate::bucket::open::OpenBucket;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsError;
use futures::StreamExt;
use std::sync::Arc;

impl Flusher {
    /// Fetches attributes in the background. A later pass of the flush loop flushes the inodes.
    pub(super) fn spawn_attr_fetch(
        self: &Arc<Self>,
        bucket: Arc<OpenBucket>,
        inodes: Vec<InodeId>,
    ) {
        bucket.attr_fetches.inodes.lock().extend(&inodes);
        let flusher = Arc::clone(self);
        tokio::spawn(async move {
            let queue = &bucket.attr_fetches;
            let _permit = queue.batch_permits.acquire().await;
            if flusher.bucket_manager.why_no_uploads_to(&bucket).is_none() {
                flusher.fetch_missing_attrs_from_s3(inodes.clone()).await;
            }
            let mut queued = queue.inodes.lock();
            for inode in &inodes {
                queued.remove(inode);
            }
            if inodes.len() == FLUSH_BATCH_INODES_MAX {
                bucket.flush_due.notify_one();
            }
        });
    }

    /// Fetches attributes from S3 for inodes that are known only from a listing, because a flush
    /// needs their full attributes. Returns the inodes for which the fetch failed.
    pub(crate) async fn fetch_missing_attrs_from_s3(
        &self,
        inodes: Vec<InodeId>,
    ) -> Vec<(InodeId, FlushResult)> {
        let Err(error) = self.bucket_manager.fetch_missing_attrs(inodes.clone()).await else {
            return Vec::new();
        };
        if !matches!(error, FsError::S3Refused(_)) {
            let failed = inodes.into_iter().map(|id| (id, FlushResult::failed(error.to_string())));
            let failed: Vec<_> = failed.collect();
            self.record_flush_results(&failed);
            return failed;
        }
        // The attributes of the inodes were fetched together, and S3 may have refused only one of
        // the HEAD requests. Fetch them again one by one, to learn which inodes really fail.
        let alone = |inode| async move {
            match self.bucket_manager.fetch_missing_attrs(vec![inode]).await.err()? {
                FsError::S3Refused(why) => Some((inode, FlushResult::Refused(why))),
                e => Some((inode, FlushResult::failed(e.to_string()))),
            }
        };
        let results = futures::stream::iter(inodes)
            .map(alone)
            .buffer_unordered(self.leader_requests_per_batch());
        let failed: Vec<_> = results.filter_map(std::future::ready).collect().await;
        self.record_flush_results(&failed);
        failed
    }
}
