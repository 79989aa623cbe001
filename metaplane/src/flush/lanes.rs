//! Keeps small uploads from waiting for large ones (PROTOCOL R146).
//!
//! A *lane* is a size class of uploads. A batch is sealed and planned as a whole. Then its uploads
//! are divided into groups by their lane, and each group ends by itself. Only the small uploads of
//! a batch hold its [`FlushBatchPermit`]. Each other lane has a limit of its own: while it is full, the
//! flush loop leaves its files dirty.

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
/// Maximum number of multipart uploads that run at once in [`UploadSizeClass::PartUpload`]. The same
/// limit applies separately to [`UploadSizeClass::PartCopy`].
pub(super) const CONCURRENT_MULTIPARTS_MAX: usize = 64;

/// A size class of uploads. An upload waits only for others of its own class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum UploadSizeClass {
    /// One request that sends few bytes: a small PUT, or a copy within S3.
    Small,
    /// One PUT of more than [`SMALL_PUT_BYTES_MAX`].
    LargePut,
    /// A multipart upload with new data.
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

    /// Predicts the lane (size class) of an inode's upload. The final lane comes from the flush
    /// plan, because sealing the file may reveal writes that the metadata doesn't show yet.
    pub(super) fn estimate_from_inode_attrs(r: StateReader<'_>, inode: InodeId) -> FsResult<Self> {
        let (attr, _) = r.attr_and_needs_s3_head(inode)?;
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

    /// Returns the maximum number of files that the flush loop puts into this lane at once.
    pub(super) fn concurrent_uploads_max(self) -> usize {
        match self {
            // Small uploads need no limit here: the number of concurrent batches ([`FlushBatchPermit`])
            // bounds them.
            Self::Small => usize::MAX,
            Self::LargePut => CONCURRENT_LARGE_PUTS_MAX,
            Self::PartUpload | Self::PartCopy => CONCURRENT_MULTIPARTS_MAX,
        }
    }
}

/// The permit for one of the batches that the flush loop runs at once.
#[derive(Debug)]
pub(super) struct FlushBatchPermit(Mutex<Option<OwnedSemaphorePermit>>);

impl FlushBatchPermit {
    pub(super) fn new(permit: OwnedSemaphorePermit) -> Self {
        Self(Mutex::new(Some(permit)))
    }

    /// Returns the permit, so that the flush loop can begin its next batch.
    pub(super) fn release(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
}
