//! Fetches the full attributes of inodes that are known only from an S3 listing (PROTOCOL R108),
//! which is called *hydrating* them. Sends one HEAD for each inode, many at once. If S3 refuses one
//! HEAD, the other inodes still get their attributes.

use super::Objects;
use super::attributes;
use crate::base::fs_error;
use ebb_bucket::Operation;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::{IngestAttrs, OutsideChange};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_namespace::Reader;
use futures::{StreamExt, TryStreamExt};

/// Maximum number of HEAD requests in flight for one client request.
const HEADS_IN_FLIGHT_MAX: usize = 32;
/// Maximum number of further inodes in the same directory whose attributes are prefetched when a
/// client waits for the attributes of one inode.
const PREFETCH_INODES_MAX: usize = 127;

enum HeadOutcome {
    Attrs(InodeId, String, IngestAttrs),
    Gone(OutsideChange),
    Known,
    /// S3 refused the HEAD, and would refuse it again.
    Refused(InodeId, FsError),
}

impl Objects {
    /// Whether clients get the attributes of S3's listing for this inode, without a HEAD.
    pub(crate) fn is_listing_enough(&self, r: Reader<'_>, inode: InodeId) -> bool {
        r.listing_is_enough(inode).ok().flatten().unwrap_or(self.config.listing_is_enough)
    }

    /// Fetches the missing attributes of these inodes. Fails if S3 refuses the HEAD of any of them.
    pub(crate) async fn fetch_missing_attrs(&self, inodes: Vec<InodeId>) -> FsResult<()> {
        self.fetch_readable_attrs(inodes).await?.pop().map_or(Ok(()), |(_, why)| Err(why))
    }

    /// Fetches the missing attributes of an inode, and of the next inodes in its directory, which
    /// the client will probably want, too. Returns S3's error if S3 refuses the HEAD of `inode`.
    pub(crate) async fn fetch_attrs_and_prefetch(
        &self,
        inode: InodeId,
    ) -> FsResult<Option<FsError>> {
        let ahead = self
            .voter
            .peek(|_, r| r.entries_to_prefetch_after(inode, PREFETCH_INODES_MAX))
            .map_err(fs_error)?;
        let inodes = [inode].into_iter().chain(ahead.unwrap_or_default()).collect();
        let refused = self.fetch_readable_attrs(inodes).await?;
        Ok(refused.into_iter().find(|(id, _)| *id == inode).map(|(_, why)| why))
    }

    /// Fetches the missing attributes of these inodes. Returns the inodes whose HEAD S3 refuses.
    pub(crate) async fn fetch_readable_attrs(
        &self,
        inodes: Vec<InodeId>,
    ) -> FsResult<Vec<(InodeId, FsError)>> {
        let found: Vec<HeadOutcome> = futures::stream::iter(inodes)
            .map(|inode| async move {
                match self.head_attrs(inode).await {
                    Err(e @ (FsError::S3Refused(_) | FsError::Io(_))) => {
                        Ok(HeadOutcome::Refused(inode, e))
                    }
                    found => found,
                }
            })
            .buffer_unordered(HEADS_IN_FLIGHT_MAX)
            .try_collect()
            .await?;
        let mut attrs = Vec::new();
        let (mut gone, mut refused) = (Vec::new(), Vec::new());
        for f in found {
            match f {
                HeadOutcome::Attrs(inode, etag, a) => attrs.push((inode, etag, a)),
                HeadOutcome::Gone(adopt) => gone.push(adopt),
                HeadOutcome::Known => {}
                HeadOutcome::Refused(inode, why) => refused.push((inode, why)),
            }
        }
        if !attrs.is_empty() {
            self.submit_internal(Command::SetIngestAttrs(attrs)).await?;
        }
        if !gone.is_empty() {
            self.submit_internal(Command::Adopt(gone)).await?;
        }
        Ok(refused)
    }

    /// Gives default attributes to a directory whose listing shows no marker object (the empty
    /// object `dir/` that would carry the attributes). This needs no HEAD.
    pub(super) async fn set_default_dir_attrs(&self, dir: InodeId) -> FsResult<()> {
        let Ok((attr, true)) = self.voter.peek(|_, r| r.attr(dir)).map_err(fs_error)? else {
            return Ok(());
        };
        let attrs = IngestAttrs {
            mtime: attr.mtime,
            ..attributes::for_prefix_directory(&self.config.bucket, true)
        };
        let command = Command::SetIngestAttrs(vec![(dir, String::new(), attrs)]);
        self.submit_internal(command).await.map(drop)
    }

    async fn head_attrs(&self, inode: InodeId) -> FsResult<HeadOutcome> {
        let file = self.voter.peek(|_, r| r.file_of(inode)).map_err(fs_error)?;
        let Ok(inode) = file else { return Ok(HeadOutcome::Known) };
        let source = || self.voter.peek(|_, r| r.key_and_etag_for_head(inode)).map_err(fs_error);
        // The inode was removed meanwhile, which the caller will notice.
        let Ok(Some((key, _))) = source()? else { return Ok(HeadOutcome::Known) };
        let permit = self
            .fair_queue
            .acquire_permit(Operation::Head, &key)
            .await
            .map_err(|e| super::fs_error(&e))?;
        // Checks again: another request may have fetched the attributes while this task waited for
        // its S3 permit, and then no HEAD is needed (R150).
        let Ok(Some((key, etag))) = source()? else { return Ok(HeadOutcome::Known) };
        let info = match etag.is_empty() {
            true => self.head_with_permit(permit, &key).await,
            false => self.head_known_object_with_permit(permit, &key).await,
        };
        match info.map_err(|e| super::fs_error(&e))? {
            Some(info) if etag.is_empty() || info.etag.as_str() == etag => {
                let attrs = attributes::from_object(&self.bucket, &key, &info).await?;
                Ok(HeadOutcome::Attrs(inode, info.etag.as_str().to_owned(), attrs))
            }
            // A directory without a marker object has default attributes.
            None if etag.is_empty() => Ok(HeadOutcome::Attrs(
                inode,
                String::new(),
                attributes::for_prefix_directory(&self.config.bucket, true),
            )),
            changed => {
                let lineage = self.voter.peek(|_, r| r.attr(inode)).map_err(fs_error)?;
                let Ok((attr, _)) = lineage else { return Ok(HeadOutcome::Known) };
                let object = match changed {
                    Some(info) => {
                        Some(attributes::describe_foreign_object(&self.bucket, &key, &info).await?)
                    }
                    None => None,
                };
                let old_etag = Some(etag);
                Ok(HeadOutcome::Gone(OutsideChange {
                    inode,
                    lineage: attr.lineage,
                    old_etag,
                    object,
                }))
            }
        }
    }
}
