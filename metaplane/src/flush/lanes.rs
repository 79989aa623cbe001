//! Divides uploads to S3 into size classes, so that small uploads don't wait for large ones
//! (PROTOCOL R146).
//!
//! A batch of dirty files is prepared for upload as a whole. Its uploads are then split by
//! [`UploadSizeClass`], and each class finishes on its own. The flush loop can start its next batch
//! as soon as the small uploads have ended ([`FlushBatchPermit`]).
//!
//! Each large class has its own limit on concurrent uploads, which grows with the number of data
//! nodes (R216). While a class is at its limit, further files of that class stay dirty.

use super::store::object_length_of;
use ebb_bucket::SMALL_PUT_BYTES_MAX;
use ebb_dataplane_protocol::{InodeId, STRIPE_BYTES};
use ebb_metaplane_protocol::flush::{ObjectUploadPlan, UploadMethod};
use ebb_metaplane_protocol::{FileKind, FsResult};
use ebb_namespace::StateReader;
use ebb_rpc::Mutex;
use tokio::sync::OwnedSemaphorePermit;

/// For each data node, the number of files that the flush loop uploads at once in
/// [`UploadSizeClass::LargePut`].
const CONCURRENT_LARGE_PUTS_PER_NODE: usize = 100;
/// For each data node, the number of uploads that run at once in [`UploadSizeClass::PartUpload`].
const CONCURRENT_MULTIPARTS_PER_NODE: usize = 16;
/// A smaller cluster has the limits of this many nodes. [`UploadSizeClass::PartCopy`] always has
/// them, because it uses no node.
const NODES_FOR_UPLOAD_LIMITS_MIN: usize = 4;
/// A larger cluster has the limits of this many nodes, which bounds the leader's memory.
const NODES_FOR_UPLOAD_LIMITS_MAX: usize = 128;

/// A size class of uploads. An upload waits only for others of its own class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum UploadSizeClass {
    /// Uploads that need one request with few bytes: small PUTs, and copies within S3.
    Small,
    /// Uploads that need a single PUT of more than [`SMALL_PUT_BYTES_MAX`].
    LargePut,
    /// Multipart uploads of files whose content has changed, so that data nodes send bytes to S3.
    PartUpload,
    /// A multipart upload that only copies an object, as after a rename.
    PartCopy,
}

impl UploadSizeClass {
    pub(super) fn from_upload_plan(plan: &ObjectUploadPlan) -> Self {
        match plan.upload_method() {
            UploadMethod::Put if object_length_of(plan) > SMALL_PUT_BYTES_MAX => Self::LargePut,
            UploadMethod::LeaderPut | UploadMethod::Copy | UploadMethod::Put => Self::Small,
            UploadMethod::Multipart if plan.has_changed_data => Self::PartUpload,
            UploadMethod::Multipart => Self::PartCopy,
        }
    }

    /// Predicts the size class of an inode's upload from its stored attributes, before the flush
    /// begins. The real class may differ, because the data nodes may have writes that no client has
    /// reported yet.
    pub(super) fn estimate_from_inode_attrs(r: StateReader<'_>, inode: InodeId) -> FsResult<Self> {
        let (attr, _) = r.attr_and_is_incomplete(inode)?;
        if attr.kind != FileKind::File || attr.size <= SMALL_PUT_BYTES_MAX {
            return Ok(Self::Small);
        }
        let has_data = r
            .begin_dirty_subtree_walk(inode)?
            .1
            .is_some_and(|dirty| dirty.may_have_dirty_data_on_nodes);
        Ok(match (attr.size > STRIPE_BYTES, has_data) {
            (false, false) => Self::Small,
            (false, true) => Self::LargePut,
            (true, true) => Self::PartUpload,
            (true, false) => Self::PartCopy,
        })
    }

    /// Returns the maximum number of concurrent uploads that the background flush loop starts in
    /// this size class, in a cluster of `nodes` data nodes.
    pub(super) fn concurrent_uploads_max(self, nodes: usize) -> usize {
        let nodes = nodes.clamp(NODES_FOR_UPLOAD_LIMITS_MIN, NODES_FOR_UPLOAD_LIMITS_MAX);
        match self {
            // Small uploads need no limit here: the number of concurrent batches
            // ([`FlushBatchPermit`]) bounds them.
            Self::Small => usize::MAX,
            Self::LargePut => CONCURRENT_LARGE_PUTS_PER_NODE * nodes,
            Self::PartUpload => CONCURRENT_MULTIPARTS_PER_NODE * nodes,
            Self::PartCopy => CONCURRENT_MULTIPARTS_PER_NODE * NODES_FOR_UPLOAD_LIMITS_MIN,
        }
    }
}

/// A semaphore permit that limits how many batches of dirty files the background flush loop works
/// on concurrently. A batch releases its permit early, when its small uploads have ended.
#[derive(Debug)]
pub(super) struct FlushBatchPermit(Mutex<Option<OwnedSemaphorePermit>>);

impl FlushBatchPermit {
    pub(super) fn new(permit: OwnedSemaphorePermit) -> Self {
        Self(Mutex::new(Some(permit)))
    }

    /// Releases the permit, so that the flush loop can begin its next batch.
    pub(super) fn release(&self) {
        self.0.lock().take();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_uploads_from_nodes_grow_with_the_nodes() {
        let limits = |class: UploadSizeClass| [0, 4, 100].map(|n| class.concurrent_uploads_max(n));
        assert_eq!(limits(UploadSizeClass::LargePut), [400, 400, 10_000]);
        assert_eq!(limits(UploadSizeClass::PartUpload), [64, 64, 1_600]);
        assert_eq!(limits(UploadSizeClass::PartCopy), [64, 64, 64]);
    }
}
