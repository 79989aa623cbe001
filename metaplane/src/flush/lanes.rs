//! Divides uploads to S3 into size classes, so that small uploads don't wait for large ones
//! (PROTOCOL R146).
//!
//! A batch of dirty files is prepared for upload as a whole. Its uploads are then split by
//! [`UploadSizeClass`], and each class finishes on its own. The flush loop can start its next batch
//! as soon as the small uploads have ended ([`FlushBatchPermit`]).
//!
//! Each large class has its own limit on concurrent uploads. While a class is at its limit, further
//! files of that class stay dirty.

use super::store::object_length_of;
use ebb_bucket::SMALL_PUT_BYTES_MAX;
use ebb_dataplane_protocol::{InodeId, STRIPE_BYTES};
use ebb_metaplane_protocol::flush::{ObjectUploadPlan, UploadMethod};
use ebb_metaplane_protocol::{FileKind, FsResult};
use ebb_namespace::StateReader;
use std::sync::{Mutex, PoisonError};
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of files that the flush loop uploads at once in [`UploadSizeClass::LargePut`].
const CONCURRENT_LARGE_PUTS_MAX: usize = 400;
/// Maximum number of multipart uploads that run at once in [`UploadSizeClass::PartUpload`]. The
/// same limit applies separately to [`UploadSizeClass::PartCopy`].
pub(super) const CONCURRENT_MULTIPARTS_MAX: usize = 64;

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
    /// this size class.
    pub(super) fn concurrent_uploads_max(self) -> usize {
        match self {
            // Small uploads need no limit here: the number of concurrent batches
            // ([`FlushBatchPermit`]) bounds them.
            Self::Small => usize::MAX,
            Self::LargePut => CONCURRENT_LARGE_PUTS_MAX,
            Self::PartUpload | Self::PartCopy => CONCURRENT_MULTIPARTS_MAX,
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
}
