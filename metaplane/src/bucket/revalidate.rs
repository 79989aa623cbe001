//! Compares a clean file with its object in S3, and adopts changes. If S3 doesn't reply in time,
//! the known metadata stays in use.

use super::Objects;
use super::attributes;
use super::outside::S3_COMPARISON_WAIT_MAX;
use crate::base::{count, fs_error};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::OutsideChange;
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_namespace::Revalidation;
use std::time::Instant;

impl Objects {
    /// Compares a file with its object now. A difference counts as an outside change only if this
    /// cluster has no S3 request in flight for the file (R35).
    pub(crate) async fn compare_file_with_s3(&self, inode: InodeId) -> FsResult<()> {
        let known = self.voter.peek(|_, r| r.revalidation(inode)).map_err(fs_error)?;
        match known {
            Ok(Some(known)) => self.compare_with_known_object(inode, known).await,
            _ => Ok(()),
        }
    }

    pub(super) async fn compare_with_known_object(
        &self,
        inode: InodeId,
        known: Revalidation,
    ) -> FsResult<()> {
        let asked = Instant::now();
        let info = match ebb_rpc::awake::timeout(
            S3_COMPARISON_WAIT_MAX,
            self.head_known_object(&known.key),
        )
        .await
        {
            Ok(Ok(info)) => info,
            Ok(Err(_)) => return Ok(()),
            Err(_) => {
                self.s3_health.record_timeout("a HEAD took too long");
                return Ok(());
            }
        };
        let same = info.as_ref().filter(|i| i.etag.as_str() == known.etag);
        if let Some(info) = same {
            self.comparisons.record_key_compared(&known.key, asked);
            let written = attributes::written_at(info.last_modified.into());
            if written <= known.validated_at
                || self.comparisons.unchecked_mtime(inode, written) < written
            {
                return Ok(());
            }
            self.comparisons.record_mtime_checked(inode, written);
            if attributes::is_object_of_inode(self.cluster, info, inode) {
                return Ok(());
            }
        }
        let object = match &info {
            None => None,
            Some(i) => {
                Some(attributes::describe_foreign_object(&self.bucket, &known.key, i).await?)
            }
        };
        if let Some(object) = object.as_ref().filter(|_| same.is_some()) {
            let has =
                self.voter.peek(|_, r| r.has_attrs(inode, &object.attrs)).map_err(fs_error)?;
            if has.unwrap_or(true) {
                return Ok(());
            }
        }
        count(&self.counts.outside_changes);
        tracing::info!(key = known.key, "another program changed the object");
        let adopt =
            OutsideChange { inode, lineage: known.lineage, old_etag: Some(known.etag), object };
        self.submit_internal(Command::Adopt(vec![adopt])).await?;
        Ok(())
    }
}
