//! Fetches the full attributes of inodes that are known only from an S3 listing (PROTOCOL R108).
//! Sends one HEAD for each inode, many at once. If S3 refuses one HEAD, the other inodes still get
//! their attributes.

use super::attributes;
use super::open::OpenBucket;
use super::{BucketManager, fs_error};
use ebb_bucket::{ListPage, ObjectInfo, Operation, UNKNOWN_DIRECTORY_MODE};
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::flush::{AttrsFromS3Object, OutsideChangeToS3Object};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_namespace::StateReader;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum number of entries from which a view derives the owner of a directory without a past.
const ENTRIES_READ_FOR_OWNER_MAX: u32 = 8;
/// Maximum time for that, if the entries are in an added bucket.
const BUCKET_DIR_OWNER_TIMEOUT: Duration = Duration::from_secs(5);

/// The inodes whose HEAD S3 has refused, each with the error.
pub(crate) type Refusals = Vec<(InodeId, FsError)>;

/// What S3 has said about an inode that lacked its attributes.
pub(crate) enum HeadOutcome {
    Attrs(InodeId, String, AttrsFromS3Object),
    ChangedOutside(String, OutsideChangeToS3Object),
    NotNeeded,
    /// S3 refused the HEAD, and would refuse it again; or S3's reply was corrupt.
    Refused(InodeId, FsError),
}

impl HeadOutcome {
    pub(crate) fn is_of_hard_link(&self) -> bool {
        matches!(self, Self::Attrs(_, _, attrs) if attrs.optional_attrs.hard_link_tag().is_some())
    }
}

impl BucketManager {
    /// Whether `stat` of this inode may be answered from what an S3 LIST has returned, without a
    /// HEAD for the full attributes. A directory's setting overrides the configured default.
    pub(crate) fn can_stat_from_s3_listing(&self, r: StateReader<'_>, inode: InodeId) -> bool {
        r.can_stat_use_s3_listing(inode).ok().flatten().unwrap_or(self.config.listing_is_enough)
    }

    /// Fetches the missing attributes of these inodes. Fails if S3 refuses the HEAD of any of them.
    pub(crate) async fn fetch_missing_attrs(&self, inodes: Vec<InodeId>) -> FsResult<()> {
        self.fetch_attrs_collecting_refusals(inodes)
            .await?
            .pop()
            .map_or(Ok(()), |(_, why)| Err(why))
    }

    /// Counts the present call as one that waits for the bucket of `inode` (R150). Fails if too
    /// many calls do.
    pub(crate) fn begin_wait_for_attrs(&self, inode: InodeId) -> FsResult<()> {
        let bucket = self.bucket_of_object(inode);
        bucket.request_queue.admit_call(Operation::Head, "", inode).map_err(fs_error)?;
        super::fair_queue::begin_wait_for_s3();
        Ok(())
    }

    /// Converts the headers of a data node's GET as those of a HEAD (R296).
    pub(crate) async fn attrs_from_get(
        &self,
        inode: InodeId,
        mut info: ObjectInfo,
    ) -> FsResult<HeadOutcome> {
        let source = self.read_state(|r| r.key_and_etag_for_s3_head_request(inode))?;
        let Some((key, etag)) = source.filter(|(_, etag)| etag == info.etag.as_str()) else {
            return Ok(HeadOutcome::NotNeeded);
        };
        self.prepare_metadata(&key, &mut info).await.map_err(fs_error)?;
        let attrs = attributes::attrs_from_head_reply(&self.bucket_of(&key), &key, &info).await?;
        Ok(HeadOutcome::Attrs(inode, etag, attrs))
    }

    /// Fetches the missing attributes of these inodes, with one HEAD request each. If S3 refuses
    /// some of the requests, returns those inodes with their errors.
    pub(crate) async fn fetch_attrs_collecting_refusals(
        &self,
        inodes: Vec<InodeId>,
    ) -> FsResult<Refusals> {
        if let Some(first) = inodes.first() {
            self.begin_wait_for_attrs(*first)?;
        }
        self.attr_fetches.run(inodes.clone(), Box::pin(self.fetch_and_commit_attrs(inodes))).await
    }

    async fn send_heads(&self, inodes: Vec<InodeId>) -> FsResult<Vec<HeadOutcome>> {
        futures::stream::iter(inodes)
            .map(|inode| async move {
                match self.fetch_attrs_with_s3_head(inode).await {
                    Err(e @ (FsError::S3Refused(_) | FsError::Io(_))) => {
                        Ok(HeadOutcome::Refused(inode, e))
                    }
                    found => found,
                }
            })
            .buffer_unordered(self.first_bucket.request_queue.permits_max())
            .try_collect()
            .await
    }

    /// Sends the HEADs of the other names of the hard-linked files in `found`. Their attributes are
    /// committed together, so that no program sees only some of a file's names (R58).
    fn send_heads_of_other_names<'a>(
        &'a self,
        found: &'a [HeadOutcome],
    ) -> BoxFuture<'a, FsResult<Vec<HeadOutcome>>> {
        Box::pin(async move {
            let (mut keys, mut linked) = (BTreeSet::new(), BTreeSet::new());
            for outcome in found {
                if let HeadOutcome::Attrs(inode, ..) = outcome
                    && outcome.is_of_hard_link()
                    && let Ok(Some((key, _))) =
                        self.read_state(|r| r.key_and_etag_for_s3_head_request(*inode))
                {
                    keys.extend(self.listed_other_names(&key).await?);
                    linked.insert(*inode);
                }
            }
            let imports = futures::stream::iter(keys)
                .map(|key| async move {
                    match self.import_path_of_key(&key).await {
                        Err(FsError::S3Refused(_) | FsError::QuotaExceeded) => Ok(None),
                        imported => imported,
                    }
                })
                .buffer_unordered(self.first_bucket.request_queue.permits_max());
            let others: Vec<Option<InodeId>> = imports.try_collect().await?;
            let others = others.into_iter().flatten().filter(|other| !linked.contains(other));
            let mut outcomes = self.send_heads(others.collect()).await?;
            outcomes.retain(|outcome| !matches!(outcome, HeadOutcome::Refused(..)));
            Ok(outcomes)
        })
    }

    async fn fetch_and_commit_attrs(&self, inodes: Vec<InodeId>) -> FsResult<Refusals> {
        self.commit_head_outcomes(self.send_heads(inodes).await?).await
    }

    /// Logs attributes and other programs' changes. Returns the refusals among `found`.
    pub(crate) async fn commit_head_outcomes(
        &self,
        mut found: Vec<HeadOutcome>,
    ) -> FsResult<Refusals> {
        found.extend(self.send_heads_of_other_names(&found).await?);
        let mut attrs = Vec::new();
        let (mut outside_changes, mut refused) = (Vec::new(), Vec::new());
        for f in found {
            match f {
                HeadOutcome::Attrs(inode, etag, a) => attrs.push((inode, etag, a)),
                HeadOutcome::ChangedOutside(key, change) => outside_changes.push((key, change)),
                HeadOutcome::NotNeeded => {}
                HeadOutcome::Refused(inode, why) => refused.push((inode, why)),
            }
        }
        if !attrs.is_empty() {
            self.submit_server_command(Command::SetIngestAttrs(attrs)).await?;
        }
        if !outside_changes.is_empty() {
            self.submit_server_command(Command::Adopt(outside_changes)).await?;
        }
        Ok(refused)
    }

    /// Gives default attributes to a directory whose listing shows no marker object (the empty
    /// object `dir/` that would carry the attributes). This needs no HEAD. `page` is the first one
    /// below `prefix`.
    pub(super) async fn set_default_dir_attrs(
        &self,
        dir: InodeId,
        prefix: &str,
        page: &ListPage,
    ) -> FsResult<()> {
        let Ok((attr, true)) = self.voter.read_local_state(|r| r.attr_and_is_incomplete(dir))?
        else {
            return Ok(());
        };
        let time = match (page.objects.first(), page.prefixes.first()) {
            (object, Some(below)) if object.is_none_or(|object| *below < object.key) => {
                self.time_of_first_key(prefix).await.map_err(fs_error)?
            }
            (object, _) => object.map(attributes::time_of_listed_object),
        };
        let attrs = AttrsFromS3Object {
            mtime: time.unwrap_or(attr.mtime),
            ..attributes::default_attrs_for_prefix_dir(self.bucket_of_object(dir).config(), true)
        };
        let command = Command::SetIngestAttrs(vec![(dir, String::new(), attrs)]);
        self.submit_server_command(command).await.map(drop)
    }

    /// Returns the attributes of a directory that has no marker at `dir_key`, and whose entries are
    /// in `bucket`. In a view, the store may have lost the marker of a private directory (R237).
    pub(super) async fn attrs_of_dir_without_marker(
        &self,
        dir_key: &str,
        bucket: &OpenBucket,
    ) -> FsResult<AttrsFromS3Object> {
        let defaults = attributes::default_attrs_for_prefix_dir(bucket.config(), true);
        if !self.bucket_of(dir_key).lacks_past_of_directories() {
            return Ok(defaults);
        }
        let is_bucket_dir = bucket.id() != BucketId::of_key(dir_key);
        let prefix = if is_bucket_dir { bucket.id().key_root() } else { dir_key.to_owned() };
        let read_owner = Box::pin(async {
            let _permit = self.acquire_request_permit(Operation::List, &prefix).await?;
            bucket.owner_of_unknown_directory(&prefix, ENTRIES_READ_FOR_OWNER_MAX).await
        });
        let (uid, gid) = if is_bucket_dir {
            // An added bucket that fails must not hold up a listing of the root (R243).
            match tokio::time::timeout(BUCKET_DIR_OWNER_TIMEOUT, read_owner).await {
                Ok(Ok(owner)) => owner,
                _ => (defaults.uid, defaults.gid),
            }
        } else {
            read_owner.await.map_err(fs_error)?
        };
        Ok(AttrsFromS3Object { mode: UNKNOWN_DIRECTORY_MODE, uid, gid, ..defaults })
    }

    /// Sends the HEAD of an inode, unless it has its attributes.
    pub(crate) async fn fetch_attrs_with_s3_head(&self, inode: InodeId) -> FsResult<HeadOutcome> {
        let file = self.voter.read_local_state(|r| r.resolve_hard_link(inode))?;
        let Ok(inode) = file else { return Ok(HeadOutcome::NotNeeded) };
        let source = || self.voter.read_local_state(|r| r.key_and_etag_for_s3_head_request(inode));
        // The inode was removed meanwhile, which the caller will notice.
        let Ok(Some((key, _))) = source()? else { return Ok(HeadOutcome::NotNeeded) };
        let permit = self.acquire_request_permit(Operation::Head, &key).await.map_err(fs_error)?;
        // Check again whether the HEAD is needed. While this task waited in the queue for S3
        // requests, another request may have fetched the attributes (R150).
        let Ok(Some((key, etag))) = source()? else { return Ok(HeadOutcome::NotNeeded) };
        let info = match etag.is_empty() {
            true => self.send_head_request(permit, &key).await,
            false => self.send_head_confirming_404(permit, &key).await,
        };
        match info.map_err(fs_error)? {
            Some(info) if etag.is_empty() || info.etag.as_str() == etag => {
                let attrs =
                    attributes::attrs_from_head_reply(&self.bucket_of(&key), &key, &info).await?;
                Ok(HeadOutcome::Attrs(inode, info.etag.as_str().to_owned(), attrs))
            }
            // The directory exists only as a prefix of other keys. No `dir/` object carries its
            // attributes, so it gets the defaults. An added bucket's directory gets that bucket's.
            None if etag.is_empty() => {
                let bucket = self.bucket_of_entries(inode);
                let mut attrs = self.attrs_of_dir_without_marker(&key, &bucket).await?;
                // Programs sort checkpoints by this time, so it must not be that of the lookup.
                if bucket.id() == BucketId::of_key(&key) {
                    let time = match self.time_of_first_key(&key).await {
                        Err(e) if !e.is_permanent() => return Err(fs_error(e)),
                        time => time.unwrap_or(None),
                    };
                    attrs.mtime = time.unwrap_or(attrs.mtime);
                }
                Ok(HeadOutcome::Attrs(inode, String::new(), attrs))
            }
            changed => {
                let attr_result =
                    self.voter.read_local_state(|r| r.attr_and_is_incomplete(inode))?;
                // If another request has fetched the attributes meanwhile, renames may have moved
                // the object away and back (R37).
                let Ok((attr, true)) = attr_result else { return Ok(HeadOutcome::NotNeeded) };
                let new_object = match changed {
                    Some(info) => Some(self.foreign_object(&key, &info).await?),
                    None => None,
                };
                let old_etag = Some(etag);
                Ok(HeadOutcome::ChangedOutside(
                    key,
                    OutsideChangeToS3Object {
                        inode,
                        object_lineage: attr.object_lineage,
                        old_etag,
                        new_object,
                    },
                ))
            }
        }
    }
}
