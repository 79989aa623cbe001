//! Compares a clean file with its object in S3, and adopts changes. If S3 doesn't reply in time,
//! the known metadata stays in use.
//!
//! **R193 Only the time after a request was sent counts against S3.** An open that must ask S3
//! waits for its permit for as long as S3 answers other requests. *Prevents*: Under load, such an
//! open gets old metadata, and a healthy S3 counts as unavailable.

use super::attributes;
use super::fair_queue::S3Permit;
use super::lookup::HEAD_TIMEOUT;
use super::{BucketManager, fs_error};
use crate::base::increment_counter;
use ebb_bucket::{ListRequest, Operation};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::{ForeignS3Object, OutsideChangeToS3Object};
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_namespace::S3RevalidationInfo;
use std::time::Duration;

impl BucketManager {
    /// Waits for a permit to send a HEAD, for as long as S3 answers other requests (R193). Returns
    /// `None` if S3 is silent for `timeout`.
    async fn head_permit_unless_s3_is_silent(
        &self,
        key: &str,
        timeout: Duration,
    ) -> FsResult<Option<S3Permit>> {
        let bucket = self.bucket_of(key);
        let silence = async {
            tokio::time::sleep(timeout).await;
            while bucket.breaker().has_answered_within(timeout) {
                tokio::time::sleep(timeout / 4).await;
            }
        };
        tokio::select! {
            permit = bucket.request_queue.acquire_permit(Operation::Head, key) => {
                permit.map(Some).map_err(fs_error)
            }
            () = silence => Ok(None),
        }
    }

    /// Checks now, with a HEAD, whether another writer has changed or deleted a clean file's S3
    /// object, and applies that change. Ignores a difference while this cluster has an S3 request
    /// in flight for the file, because that request may be the cause (R35).
    ///
    /// Returns `false` if the file was not compared, because S3 has failed or took too long.
    pub(crate) async fn revalidate_file_now(&self, inode: InodeId) -> FsResult<bool> {
        self.revalidate_file_within(inode, HEAD_TIMEOUT).await
    }

    /// Like [`Self::revalidate_file_now`], for a caller that gives S3 only `timeout` to answer.
    pub(super) async fn revalidate_file_within(
        &self,
        inode: InodeId,
        timeout: Duration,
    ) -> FsResult<bool> {
        let known = self.voter.read_local_state(|r| r.s3_revalidation_info(inode));
        let Ok(Some(known)) = known? else { return Ok(true) };
        let Some(permit) = self.head_permit_unless_s3_is_silent(&known.s3_key, timeout).await?
        else {
            return Ok(false);
        };
        let head = self.send_head_confirming_404(permit, &known.s3_key);
        let info = match ebb_rpc::awake::timeout_excluding_stalls(timeout, head).await {
            Ok(Ok(info)) => info,
            Ok(Err(error)) if error.is_transient() => return Ok(false),
            Ok(Err(_)) => {
                return Box::pin(self.revalidate_file_with_list(inode, known, timeout)).await;
            }
            Err(_) => {
                self.bucket_of(&known.s3_key).breaker().record_timeout("a HEAD took too long");
                return Ok(false);
            }
        };
        if self.has_changed_here(inode, &known)? {
            return Ok(true);
        }
        let same = info.as_ref().filter(|i| i.etag.as_str() == known.expected_etag);
        if let Some(info) = same {
            let written = attributes::round_down_to_whole_seconds(info.last_modified.into());
            if written <= known.revalidated_at
                || self.revalidation_tracker.last_modified_unless_seen(inode, written) < written
            {
                return Ok(true);
            }
            self.revalidation_tracker.seen_last_modified.insert(inode, written);
            if attributes::is_object_of_inode(self.cluster_id, info, inode) {
                return Ok(true);
            }
        }
        let object = match &info {
            None => None,
            Some(i) => Some(self.foreign_object(&known.s3_key, i).await?),
        };
        if let Some(object) = object.as_ref().filter(|_| same.is_some()) {
            let has =
                self.voter.read_local_state(|r| r.matches_s3_object_attrs(inode, &object.attrs))?;
            if has.unwrap_or(true) {
                return Ok(true);
            }
        }
        self.adopt_outside_change(inode, known, object).await.map(|()| true)
    }

    /// Compares a file whose HEAD S3 has refused, with a LIST of its key (R37). Otherwise clients
    /// would get the old object from the caches for ever. Returns whether the file was compared.
    async fn revalidate_file_with_list(
        &self,
        inode: InodeId,
        known: S3RevalidationInfo,
        timeout: Duration,
    ) -> FsResult<bool> {
        increment_counter(&self.event_counters.s3_list_requests);
        let prefix = known.s3_key.clone();
        let request = ListRequest { prefix, max_keys: Some(1), ..ListRequest::default() };
        let list = self.list_through_fair_queue(&request);
        let Ok(Ok(page)) = ebb_rpc::awake::timeout_excluding_stalls(timeout, list).await else {
            return Ok(false);
        };
        if page.objects.is_empty() && page.next_continuation_token.is_some() {
            return Ok(false);
        }
        let listed = page.objects.iter().find(|object| object.key == known.s3_key);
        let listed = listed.filter(|object| object.marker_key_if_folder_blob().is_none());
        if listed.is_some_and(|object| object.etag.as_str() == known.expected_etag)
            || self.has_changed_here(inode, &known)?
        {
            return Ok(true);
        }
        // A LIST shows no attributes. A directory would lose its settings, and the other names of a
        // file would be stored with the default attributes (R108).
        let attr = self.read_state(|r| r.attr_and_is_incomplete(inode));
        if listed.is_some() && !attr.is_ok_and(|(attr, _)| attr.nlink == 1) {
            return Ok(false);
        }
        let object = listed.map(|object| ForeignS3Object {
            etag: object.etag.as_str().to_owned(),
            size: object.size,
            attrs: attributes::attrs_from_listed_object(
                self.bucket_of(&object.key).config(),
                object,
            ),
        });
        self.adopt_outside_change(inode, known, object).await.map(|()| true)
    }

    /// Whether this cluster has changed the file since `known` was read. Renames may have moved the
    /// object away and back. The state machine can't tell, because the key and the etag are the
    /// same again (R37).
    fn has_changed_here(&self, inode: InodeId, known: &S3RevalidationInfo) -> FsResult<bool> {
        let known_now = self.voter.read_local_state(|r| r.s3_revalidation_info(inode));
        Ok(!matches!(known_now?, Ok(Some(now)) if now == *known))
    }

    /// Replaces a file's object in the state machine. `None`: the object was deleted.
    async fn adopt_outside_change(
        &self,
        inode: InodeId,
        known: S3RevalidationInfo,
        object: Option<ForeignS3Object>,
    ) -> FsResult<()> {
        increment_counter(&self.event_counters.outside_changes_found_in_s3);
        tracing::info!(key = self.key_text(&known.s3_key), "another program changed the object");
        let adopt = OutsideChangeToS3Object {
            inode,
            object_lineage: known.object_lineage,
            old_etag: Some(known.expected_etag),
            new_object: object,
        };
        self.submit_server_command(Command::Adopt(vec![(known.s3_key, adopt)])).await.map(drop)
    }
}
