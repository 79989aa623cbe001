//! A signed access grant, and where a transfer gets it from.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::ClusterClientState;
use crate::local_cache::CacheKey;
use ebb_dataplane_protocol::{AccessGrantMode, FileAccessGrant, InodeId, SignedGrant};
use ebb_rpc::awake::Instant;
use std::sync::{Arc, OnceLock};

/// A grant (the leader's signed permission to read or write a file on the data nodes), in its
/// signed and its decoded form.
pub(crate) struct CachedAccessGrant {
    pub(crate) signed_grant: SignedGrant,
    pub(crate) decoded_grant: FileAccessGrant,
    /// The session epoch at the time when the access grant was issued. The session epoch is a
    /// counter that rises each time the client replaces an expired session. A grant from an earlier
    /// session is not used.
    pub(crate) session_epoch: u64,
    /// The key of the grant's object in the local cache, once a read has computed it.
    pub(crate) local_cache_key: OnceLock<Option<CacheKey>>,
}

impl CachedAccessGrant {
    pub(crate) fn new(signed_grant: SignedGrant, session_epoch: u64) -> Result<Self> {
        let decoded_grant =
            signed_grant.decode_unverified().map_err(|e| ClientError::Metadata(e.to_string()))?;
        Ok(Self { signed_grant, decoded_grant, session_epoch, local_cache_key: OnceLock::new() })
    }

    /// Whether the grant allows a write up to the end offset `write_end`. For `None`, whether it
    /// allows a read, which every grant does.
    pub(crate) fn allows_read_or_write_up_to(&self, write_end: Option<u64>) -> bool {
        match write_end {
            None => true,
            Some(end) => {
                self.decoded_grant.mode == AccessGrantMode::Write
                    && end <= self.decoded_grant.write_offset_limit
            }
        }
    }

    /// Returns whether this signed access grant is at least as new as `other`. Compares the session
    /// epochs first, then the grants' versions.
    pub(crate) fn is_at_least_as_new_as(&self, other: &Self) -> bool {
        (self.session_epoch, self.decoded_grant.version())
            >= (other.session_epoch, other.decoded_grant.version())
    }
}

/// What a transfer to or from a data node needs of its file.
pub(crate) trait TransferredFile: Sync {
    fn cluster(&self) -> &ClusterClientState;

    fn inode_id(&self) -> InodeId;

    fn is_in_job_dir(&self) -> bool;

    /// When another write to the file last failed for lack of space.
    fn last_no_space_at(&self) -> Option<std::time::Instant>;

    /// Returns a grant of the current session. `write_end` is a write's end offset, or `None` for a
    /// read. `refused` is a grant that a data node has rejected, and that must not be used again.
    fn grant(
        &self,
        write_end: Option<u64>,
        refused: Option<&Arc<CachedAccessGrant>>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Arc<CachedAccessGrant>>> + Send;

    /// Returns a grant for reading that the leader has issued after this call began.
    fn current_read_grant(
        &self,
        deadline: Instant,
    ) -> impl Future<Output = Result<Arc<CachedAccessGrant>>> + Send;
}
