//! Applies the results of uploads to S3 (PROTOCOL R3–R10, R28–R37). An inode becomes clean only if
//! both of these hold (I3):
//!
//! - S3 has confirmed the object, at the key of the inode's current path.
//! - The file was not opened for writing or truncated since the flush began.

use super::plan::unpin_notification_for_fence_during_flush;
use crate::bucket::key_state::{ExpectedObject, S3KeyState};
use crate::state::dirtiness::{FlushPhase, RunningFlush, is_reserved_key};
use crate::state::inode::LoadedInode;
use crate::state::tables::CommandContext;
use ebb_dataplane_protocol::{BackingObject, InodeId, LayoutVersion};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::flush::{
    FlushOutcome, NotificationToPrimary, OutsideChangeToS3Object, S3MutationResult,
};

impl CommandContext<'_> {
    pub(crate) fn commit_flush_outcomes(&mut self, outcomes: &[FlushOutcome]) -> FsResult<()> {
        for o in outcomes {
            self.apply_s3_result(o.request_nonce, &o.result)?;
        }
        Ok(())
    }

    /// Applies the result of an upload to S3: records which object is now at `s3_key`, and commits
    /// or aborts the inode's flush. If the inode is gone, or its flush no longer waits for this
    /// upload, only the record of the S3 key changes.
    ///
    /// `nonce` identifies the upload's S3 request. The caller has already removed it from the index
    /// of requests in flight.
    pub(crate) fn apply_upload_result(
        &mut self,
        inode: InodeId,
        nonce: u128,
        s3_key: &str,
        mut state: S3KeyState,
        result: &S3MutationResult,
        may_be_overwritten: bool,
    ) -> FsResult<()> {
        let flush = match self.reader().find_inode(inode)? {
            Some(n) => match &n.flush_phase {
                FlushPhase::Flushing(f) if f.request_nonce == nonce => Some((f.clone(), n)),
                _ => None,
            },
            None => None,
        };
        match result {
            S3MutationResult::Stored { etag, length } => {
                state.expected_s3_object = ExpectedObject::Etag(etag.clone());
                self.save_s3_key_state(s3_key, &state)?;
                match flush {
                    // An earlier request whose reply was lost may still overwrite the new object.
                    // So the file stays dirty, and is uploaded again (R33).
                    flush if may_be_overwritten => self.requeue_flush(flush),
                    Some((f, n)) => self.commit_uploaded_object(n, f, etag, *length),
                    None => self.adopt_upload_of_abandoned_file(inode, s3_key, etag, *length),
                }
            }
            S3MutationResult::Missing | S3MutationResult::Deleted => {
                state.expected_s3_object = ExpectedObject::Absent;
                self.save_s3_key_state(s3_key, &state)?;
                self.requeue_flush(flush)
            }
            S3MutationResult::Foreign(object) => {
                // The upload failed because an unknown object is at the key. In two cases the next
                // attempt may overwrite that object. A key below `.ebb/` is reserved for this
                // cluster's temporary objects. And the marker object `dir/` belongs to the
                // directory, even if another program wrote it.
                let marker = s3_key.ends_with('/');
                let overwrite = marker || is_reserved_key(s3_key);
                state.expected_s3_object = if overwrite {
                    ExpectedObject::Etag(object.etag.clone())
                } else {
                    ExpectedObject::Absent
                };
                self.save_s3_key_state(s3_key, &state)?;
                let is_flush_waiting = flush.is_some();
                // Another program has written an object at this file's key. If this flush only
                // rewrote attributes, the file has no dirty bytes that must be kept. Then that
                // program's object simply becomes the file's content, and the local file need not
                // be kept as `name.conflict-<id>`.
                let outside = flush.as_ref().and_then(|(f, n)| {
                    let base = n.layout.backing_object.as_ref().filter(|b| b.key == s3_key)?;
                    (f.is_server_side_copy && n.write_generation == f.sealed_generation).then(
                        || OutsideChangeToS3Object {
                            inode,
                            object_lineage: n.layout.object_lineage,
                            old_etag: Some(base.etag.clone()),
                            new_object: Some(object.clone()),
                        },
                    )
                });
                self.requeue_flush(flush)?;
                if marker && is_flush_waiting {
                    return self.adopt_foreign_dir_marker(inode, s3_key, &object.etag);
                }
                if overwrite {
                    return Ok(());
                }
                if let Some(change) = outside
                    && self.try_apply_outside_s3_change(&change)?
                {
                    return Ok(());
                }
                if is_flush_waiting {
                    self.resolve_key_conflict(inode, s3_key, object)
                } else {
                    self.import_foreign_object(s3_key, object)
                }
            }
            S3MutationResult::LateObject(found) => {
                self.save_s3_key_state(s3_key, &state)?;
                self.requeue_flush(flush)?;
                self.record_late_uploaded_s3_object(s3_key, found)
            }
            S3MutationResult::Failed(_) | S3MutationResult::Ambiguous => {
                self.save_s3_key_state(s3_key, &state)?;
                self.requeue_flush(flush)
            }
        }
    }

    fn requeue_flush(&mut self, flush: Option<(RunningFlush, LoadedInode)>) -> FsResult<()> {
        match flush {
            Some((f, mut n)) => {
                // The S3 objects of a hard-linked file's names are recognised as one file by an
                // equal tag in their metadata. S3 may still execute this failed upload late, and so
                // give one object a newer tag than the others. Raise `attr_version` to force
                // another upload, even if the next flush finds no dirty data.
                let is_stored = n.attr_version == n.attr_version_in_s3;
                n.attr_version +=
                    u64::from(n.has_hard_links() && is_stored && !f.is_server_side_copy);
                self.abort_flush(n, f)
            }
            None => Ok(()),
        }
    }

    /// Adopts the directory marker object `dir/` that another program wrote at `s3_key`: it becomes
    /// this directory's object in S3. The directory's next flush copies the marker, and adds the
    /// directory's attributes.
    fn adopt_foreign_dir_marker(&mut self, dir: InodeId, s3_key: &str, etag: &str) -> FsResult<()> {
        let mut n = self.reader().inode(dir)?;
        let (etag, key) = (etag.to_owned(), s3_key.to_owned());
        let old = n.layout.backing_object.replace(BackingObject {
            key,
            etag,
            length: 0,
            truncated_to_bytes: 0,
        });
        n.set_has_foreign_s3_metadata(true);
        // Another program wrote the directory marker object `dir/`, so the object lacks this
        // directory's attributes. Mark the attributes as not in S3, so that the next flush uploads
        // them.
        n.attr_version_in_s3 = 0;
        if let Some(old) = old.filter(|old| old.key != s3_key) {
            self.release_s3_key_for_delete(&old.key, dir)?;
        }
        self.save_inode(n)?;
        self.set_s3_key_owner(s3_key, dir);
        Ok(())
    }

    /// Completes a successful flush: the uploaded object now holds the inode's data in S3. If the
    /// inode's previous object is at another key, schedules that object's delete. Deleting only now
    /// means that S3 has a copy of the file at all times (I6).
    fn commit_uploaded_object(
        &mut self,
        mut n: LoadedInode,
        f: RunningFlush,
        etag: &str,
        length: u64,
    ) -> FsResult<()> {
        debug_assert!(
            (n.layout.last_flushed_generation..=n.write_generation).contains(&f.sealed_generation),
            "principle 2: an object is replaced by an older one, or has a future generation"
        );
        let old = n.layout.backing_object.take();
        let old_content = n.layout.content_id;
        n.layout.inline_data_bytes = 0;
        n.layout.content_id = n.next_content_id();
        n.layout.version = LayoutVersion(n.layout.version.0 + 1);
        n.layout.last_flushed_generation =
            n.layout.last_flushed_generation.max(f.sealed_generation);
        let truncated_to_bytes = length.min(f.smallest_truncated_size);
        n.layout.backing_object = Some(BackingObject {
            key: f.s3_key.clone(),
            etag: etag.to_owned(),
            length,
            truncated_to_bytes,
        });
        n.is_backing_object_lost = false;
        n.set_backing_object_changed_outside(false);
        let links_since = n.has_hard_links().then_some(n.dirtied_at);
        n.attr_version_in_s3 = f.attr_version;
        n.revalidated_at = self.now;
        let is_clean = n.write_generation == f.sealed_generation
            && self.reader().s3_key_to_store_at(&n)?.is_none_or(|k| n.matches_s3_object_at(&k));
        n.flush_phase = if is_clean { FlushPhase::Clean } else { FlushPhase::Dirty };
        debug_assert!(!(is_clean && n.may_hold_dirty_data()), "R8: clean with unflushed writes");
        n.dirtied_at = self.now;
        let (id, is_file, is_removed) = (n.id, n.is_file(), n.is_removal_deferred());
        let notice = NotificationToPrimary::FlushDone {
            inode: id,
            generation: f.sealed_generation,
            content: n.layout.content_id,
            old_content,
            valid_bytes: truncated_to_bytes,
            old_valid_bytes: f.backing_object_valid_bytes,
            write_offset_limit: n.end_offset_on_data_nodes(),
        };
        let unpin_fence = unpin_notification_for_fence_during_flush(&n, &f);
        // If the object has moved to a new key, schedule the old object's delete before saving the
        // inode. The DELETE needs the old object's etag for its If-Match, and that etag is read
        // from the inode's record as it is still stored.
        let moved_from = old.filter(|b| b.key != f.s3_key);
        if let Some(b) = &moved_from {
            self.release_s3_key_for_delete(&b.key, id)?;
            self.record_old_key_of_inode(&b.key, id)?;
        }
        self.save_inode(n)?;
        self.set_s3_key_owner(&f.s3_key, id);
        if let Some(since) = links_since {
            self.mark_hard_links_dirty(id, since)?;
        }
        if is_file {
            self.queue_notification_to_primaries(notice)?;
        }
        unpin_fence.map_or(Ok(()), |notice| self.queue_notification_to_primaries(notice))?;
        if is_removed && is_clean { self.end_removals(&[id]) } else { Ok(()) }
    }
}
