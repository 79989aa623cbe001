//! The steps of a flush before its first S3 request (PROTOCOL R3–R10, R34–R37). Each write carries
//! a write generation, the number of the flush that it belongs to. When a flush begins, the leader
//! has the primaries seal that generation: they refuse further writes with it. Then the upload is
//! planned, or the flush is aborted.

use crate::StateReader;
use crate::bucket::dangling::{
    MultipartUploadPolicy, PlannedUpload, backing_object_overwritten_at_key,
};
use crate::bucket::key_state::{InFlightS3Request, S3ObjectMutation};
use crate::bucket::lost_base::depends_on_lost_backing_object;
use crate::state::dirtiness::{FlushPhase, RunningFlush};
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::CommandContext;
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_dataplane_protocol::{FileLayout, InodeId};
use ebb_metaplane_protocol::flush::*;
use ebb_metaplane_protocol::xattr::Xattrs;
use ebb_metaplane_protocol::{Attr, FileKind, FsResult};

/// The bytes and attributes of an object that a flush is about to upload, and where the bytes come
/// from.
pub(crate) struct ObjectContent {
    pub(crate) attr: Attr,
    pub(crate) xattrs: Xattrs,
    /// Says where the file's unmodified bytes are: in its current S3 object or, for a small new
    /// file, in the metadata plane (inline data).
    pub(crate) layout: FileLayout,
    /// The object's complete content, if the state machine has it: inline data, or the target of a
    /// symbolic link.
    pub(crate) inline_body: Option<Vec<u8>>,
    pub(crate) object_bytes: u64,
    /// Whether the data nodes send the object's content to S3. If false, the leader writes the
    /// object itself, with a PUT or a server-side copy.
    pub(crate) is_uploaded_by_nodes: bool,
    /// Whether the flush only copies the inode's existing object within S3, to give it a new key or
    /// new attributes. No file data is uploaded then.
    pub(crate) is_server_side_copy: bool,
    /// Set for a file with several hard links. Each name has its own object in S3, and all of these
    /// objects get this value in their metadata. The value identifies the file and its current
    /// version. So a cluster that later lists the bucket can recognise the objects as one file.
    pub(crate) hard_link_version: Option<HardLinkedFileVersion>,
    /// Whether the existing backing object has headers or metadata from other programs, which the
    /// new object must keep (R76).
    pub(crate) has_foreign_metadata: bool,
}

impl ObjectContent {
    pub(crate) fn from_inode(n: &Inode, has_data: bool, xattrs: Xattrs) -> Self {
        let object_bytes = match n.kind {
            FileKind::File => n.size,
            FileKind::Directory | FileKind::HardLink => 0,
            _ => n.kind_specific_data.len() as u64,
        };
        // The leader itself uploads empty files, symbolic links and directory marker objects. The
        // data nodes upload a non-empty file if it has dirty data, or if it was truncated or
        // extended since its S3 object was written. Any other file is copied within S3.
        let is_nonempty_file = n.is_file() && n.size > 0;
        let is_uploaded_by_nodes = is_nonempty_file && (has_data || !n.is_backing_object_whole());
        let has_foreign_metadata = n.has_foreign_s3_metadata() && n.layout.backing_object.is_some();
        Self {
            attr: n.attr(),
            xattrs,
            hard_link_version: (n.is_file() && n.has_hard_links())
                .then(|| n.make_hard_link_version(n.next_content_id(), n.attr_version)),
            layout: n.layout.clone(),
            inline_body: n.kind.has_content_in_inode().then(|| n.kind_specific_data.clone()),
            object_bytes,
            is_uploaded_by_nodes,
            // A directory's object `dir/` is normally empty, but may have content if another
            // program wrote it. To keep that content, copy the object within S3 instead of writing
            // a new one.
            is_server_side_copy: (is_nonempty_file && !is_uploaded_by_nodes)
                || (n.is_dir() && has_foreign_metadata),
            has_foreign_metadata,
        }
    }
}

/// S3 has no hard links, so each additional name of a file gets its own copy of the file's object.
/// This enum says whether that copy can be made now, and from what.
enum HardLinkContentSource {
    /// The hard link's S3 object can be written now, as a server-side copy of the linked file's
    /// object. For an empty file, a symbolic link or a special file, the leader uploads the object
    /// instead.
    Stored(Box<ObjectContent>),
    /// The linked file must be flushed first. The hard link's S3 object is a copy of that file's
    /// object, which isn't available yet.
    Unstored(InodeId),
    /// The file that the hard link points to has lost its data together with a data node, so there
    /// is nothing to upload.
    Lost,
}

impl StateReader<'_> {
    /// Decides how to write the S3 object for an additional name of `file`. S3 has no hard links,
    /// so each additional name gets its own copy of the file's object.
    fn hard_link_content_source(&self, file: InodeId) -> FsResult<HardLinkContentSource> {
        let Some(n) = self.find_inode(file)? else {
            return Ok(HardLinkContentSource::Unstored(file));
        };
        if n.is_data_lost {
            return Ok(HardLinkContentSource::Lost);
        }
        let mut content = ObjectContent::from_inode(&n, false, self.xattrs(&n)?);
        (content.is_uploaded_by_nodes, content.is_server_side_copy) = (false, false);
        if n.kind.has_content_in_inode() {
            return Ok(HardLinkContentSource::Stored(Box::new(content)));
        }
        match n.layout.backing_object.as_ref().filter(|_| !n.is_backing_object_lost) {
            Some(b) if n.has_loaded_s3_attrs => {
                // The hard link's object becomes a copy of the file's current S3 object, so it gets
                // that object's size and version. Writes since the file's last flush are not
                // included. After the file's next flush, the object is copied again.
                (content.attr.size, content.object_bytes, content.is_server_side_copy) =
                    (b.length, b.length, b.length > 0);
                content.hard_link_version =
                    Some(n.make_hard_link_version(n.layout.content_id, n.attr_version_in_s3));
                Ok(HardLinkContentSource::Stored(Box::new(content)))
            }
            _ => Ok(HardLinkContentSource::Unstored(file)),
        }
    }
}

/// Returns the notification to queue when the flush `f` ends, if writers were fenced during `f`.
///
/// A fence pins blocks as a flush does. Releasing its pins also releases those of older
/// generations, so that had to wait for the end of `f` (R18). Any later flush has a higher
/// generation than the fence, and keeps its pins.
pub(super) fn unpin_notification_for_fence_during_flush(
    n: &Inode,
    f: &RunningFlush,
) -> Option<NotificationToPrimary> {
    (n.highest_fenced_generation > f.sealed_generation).then_some(
        NotificationToPrimary::FlushAborted {
            inode: n.id,
            generation: n.highest_fenced_generation,
            write_offset_limit: n.granted_write_offset_limit,
        },
    )
}

impl CommandContext<'_> {
    /// Begins a flush to S3 for each inode, by changing its phase to `Sealing`. In that phase the
    /// primaries stop accepting writes for this flush.
    ///
    /// Skips an inode if, for example:
    ///
    /// - It isn't in the phase `Dirty`. With `via_temporary`, a clean unlinked file that has an S3
    ///   object is flushed too.
    /// - Its attributes are not loaded from S3 yet.
    /// - It is moving to another metadata shard.
    /// - It has a name, but its bytes are only staged (R253).
    /// - Some primary has yet to apply a truncate of it. That primary would report the truncated
    ///   bytes as data to upload.
    pub(crate) fn begin_flushes(
        &mut self,
        inodes: &[InodeId],
        via_temporary: bool,
    ) -> FsResult<Vec<StartedFlush>> {
        let mut started_flushes = Vec::new();
        for &id in inodes {
            let Some(mut n) = self.reader().find_inode(id)? else { continue };
            // Unlinked files and a job's temporary files have no S3 key of their own, and are
            // normally not flushed. With `via_temporary`, they are uploaded to a temporary key. For
            // an unlinked file, this frees the key of its former name. For a job's file, it frees
            // space on the data nodes (R89).
            let wanted = match n.flush_phase {
                _ if n.is_in_job_dir() && !n.may_hold_dirty_data() => false,
                FlushPhase::Dirty => n.dirty_queue_time_and_phase().is_some() || via_temporary,
                FlushPhase::Clean => {
                    n.nlink == 0 && via_temporary && n.layout.backing_object.is_some()
                }
                _ => false,
            };
            if !wanted
                || n.is_moving_shards()
                || id == InodeId::ROOT
                || !n.has_loaded_s3_attrs
                || !n.layout.truncates.is_empty()
                || n.is_staged() && n.nlink > 0
                // The client that created this file in a delegated directory may still send the
                // file's bytes, in a later change batch. Flushing now would upload an empty object
                // instead.
                || n.awaits_client_inline_data() && self.reader().delegated_dir_blocking_inode(&n, Default::default())?.is_some()
            {
                continue;
            }
            n.set_awaits_client_inline_data(false);
            let has_pinned_blocks_on_nodes = n.may_hold_dirty_data();
            let sealed_generation = n.write_generation;
            if has_pinned_blocks_on_nodes {
                n.highest_fenced_generation = n.highest_fenced_generation.max(sealed_generation);
            }
            n.flush_phase = FlushPhase::Sealing(RunningFlush {
                sealed_generation,
                uses_temporary_s3_key: via_temporary || n.is_in_job_dir(),
                has_pinned_blocks_on_nodes,
                must_fence_writers_if_aborted: false,
                smallest_truncated_size: u64::MAX,
                request_nonce: 0,
                s3_key: String::new(),
                attr_version: 0,
                backing_object_valid_bytes: 0,
                is_server_side_copy: false,
            });
            started_flushes.push(StartedFlush {
                inode: id,
                kind: n.kind,
                write_generation: sealed_generation,
                may_have_dirty_data: has_pinned_blocks_on_nodes,
                write_offset_limit: n.granted_write_offset_limit,
            });
            self.save_inode(n)?;
        }
        Ok(started_flushes)
    }

    /// Plans the S3 upload of each inode. By now all primaries have stopped accepting writes for
    /// this flush, and have reported their dirty data in `seals`.
    ///
    /// This command also records each request's nonce, a random number that goes into the object's
    /// metadata. The nonce must be in the Raft log before the request is sent, so that any later
    /// leader recognises the object as this cluster's.
    pub(crate) fn plan_uploads_after_flush_seal(
        &mut self,
        seals: &[WriteGenerationSealResult],
    ) -> FsResult<Vec<FlushPlan>> {
        seals.iter().map(|s| self.plan_upload(s)).collect()
    }

    fn plan_upload(&mut self, s: &WriteGenerationSealResult) -> FsResult<FlushPlan> {
        let Some(mut n) = self.reader().find_inode(s.inode)? else { return Ok(FlushPlan::Gone) };
        let mut f = match &n.flush_phase {
            FlushPhase::Sealing(f) if f.sealed_generation == s.sealed_generation => f.clone(),
            _ => return Ok(FlushPlan::Gone),
        };
        debug_assert_eq!(n.write_generation, f.sealed_generation, "R3: a grant during the seal");
        debug_assert!(n.layout.truncates.is_empty(), "R12: a primary may lack a truncate");
        if f.has_pinned_blocks_on_nodes {
            // The data nodes may have acknowledged writes past the file's recorded size, because a
            // client reports the new size only later. Grow the file to include these writes.
            // Otherwise the object would end before them, and the data nodes would drop them after
            // the flush.
            n.extend_size_for_write(s.sealed_generation, s.written_end_offset);
        }
        f.must_fence_writers_if_aborted = false;
        let target = match f.uses_temporary_s3_key {
            true => Some(self.reader().temporary_s3_key(&n)?),
            false => self.reader().s3_key_to_store_at(&n)?,
        };
        // The bytes of a removed file must not follow those of a newer one.
        if n.is_removal_deferred()
            && let Some(target) = &target
            && self.reader().is_path_of_key_taken(target)?
        {
            self.abort_flush(n, f)?;
            return Ok(FlushPlan::OutOfTurn(s.inode));
        }
        let Some(target) = target else {
            self.abort_flush(n, f)?;
            return Ok(FlushPlan::Gone);
        };
        let has_data = f.has_pinned_blocks_on_nodes
            && (s.has_dirty_data || n.is_backing_object_changed_outside());
        if !has_data && !f.uses_temporary_s3_key && n.matches_s3_object_at(&target) {
            self.queue_unpin_blocks_notification(&n, &f)?;
            n.layout.last_flushed_generation = f.sealed_generation;
            n.flush_phase = FlushPhase::Clean;
            self.save_inode(n)?;
            return Ok(FlushPlan::Clean);
        }
        if let Some(checked_at) = s.order_checked_at
            && self.reader().has_lost_its_turn(&n, checked_at, self.now)?
        {
            self.abort_flush(n, f)?;
            return Ok(FlushPlan::OutOfTurn(s.inode));
        }
        if depends_on_lost_backing_object(&n) {
            // The file's old S3 object is lost, so the whole file can't be uploaded. Rescue its
            // dirty ranges by uploading them as separate objects. The flush stays in its first
            // phase, `Sealing`, so that no client can write the file meanwhile. If the leader dies
            // before the uploads end, the next leader aborts the flush.
            let plan = ObjectUploadPlan {
                inode: n.id,
                write_generation: f.sealed_generation,
                attr: n.attr(),
                key: target,
                precondition: PutPrecondition::None,
                request_nonce: s.request_nonce,
                layout_before_flush: n.layout.clone(),
                has_changed_data: has_data,
                inline_body: None,
                xattrs: self.reader().xattrs(&n)?,
                hard_link_version: None,
                has_foreign_metadata: false,
                forces_multipart: false,
                put_signature_expires_at_unix_s: None,
            };
            n.flush_phase = FlushPhase::Sealing(f);
            self.save_inode(n)?;
            return Ok(FlushPlan::Rescue(Box::new(plan)));
        }
        let content = match n.hard_link_target() {
            None if n.has_inline_data() => {
                let mut all = ObjectContent::from_inode(&n, has_data, self.reader().xattrs(&n)?);
                all.layout = self.reader().layout_of(&n)?;
                // This small file was created with its bytes stored in the metadata plane (inline
                // data). Unless it was opened for writing or truncated since, these bytes are its
                // whole content, and the leader uploads them without the data nodes (R142).
                all.is_uploaded_by_nodes = f.has_pinned_blocks_on_nodes;
                all.inline_body =
                    (!f.has_pinned_blocks_on_nodes).then(|| all.layout.inline_data.0.clone());
                all
            }
            None => ObjectContent::from_inode(&n, has_data, self.reader().xattrs(&n)?),
            Some(file) if self.renew_imported_link_mark(file)? => {
                self.abort_flush(n, f)?;
                return Ok(FlushPlan::Blocked { blocker: Some(file) });
            }
            Some(file) => match self.reader().hard_link_content_source(file)? {
                HardLinkContentSource::Stored(content) => *content,
                HardLinkContentSource::Unstored(file) => {
                    self.abort_flush(n, f)?;
                    return Ok(FlushPlan::Blocked { blocker: Some(file) });
                }
                HardLinkContentSource::Lost => {
                    n.is_data_lost = true;
                    n.flush_phase = FlushPhase::Clean;
                    self.save_inode(n)?;
                    return Ok(FlushPlan::Clean);
                }
            },
        };
        let mut state = self.reader().stored_or_derived_s3_key_state(&target)?;
        let blocker = self.reader().inode_backed_by_s3_key(&target)?.filter(|&o| o != n.id);
        let upload = S3ObjectMutation::Store {
            inode: n.id,
            generation: f.sealed_generation,
            length: content.object_bytes,
            meta_version: n.attr_version,
        };
        let copied = content.layout.backing_object.as_ref().filter(|_| content.is_server_side_copy);
        let intent = PlannedUpload {
            mutation: &upload,
            object_bytes: content.object_bytes,
            copy_source_etag: copied.map(|b| b.etag.as_str()),
            overwritten_backing_inode_and_etag: if content.is_uploaded_by_nodes {
                backing_object_overwritten_at_key(&n, &target)
            } else {
                None
            },
        };
        let multipart_policy = state
            .choose_etag_safe_multipart_policy(&intent)
            .filter(|_| state.in_flight_request.is_none());
        let free = blocker.is_none() && self.s3_key_of_request_nonce(s.request_nonce)?.is_none();
        let Some(multipart_policy) = multipart_policy.filter(|_| free) else {
            self.abort_flush(n, f)?;
            if let Some(b) = blocker {
                self.mark_dirty_to_free_old_s3_key(b)?;
            }
            return Ok(FlushPlan::Blocked { blocker });
        };
        self.index_s3_request_by_nonce(s.request_nonce, &target);
        f.request_nonce = s.request_nonce;
        f.s3_key.clone_from(&target);
        f.attr_version = n.attr_version;
        f.is_server_side_copy = content.is_server_side_copy;
        f.backing_object_valid_bytes = n.layout.object_or_inline_valid_bytes();
        let mut plan = ObjectUploadPlan {
            inode: n.id,
            write_generation: f.sealed_generation,
            attr: content.attr,
            key: target,
            precondition: state.expected_s3_object.precondition(),
            request_nonce: s.request_nonce,
            layout_before_flush: content.layout,
            has_changed_data: content.is_uploaded_by_nodes,
            inline_body: content.inline_body,
            xattrs: content.xattrs,
            hard_link_version: content.hard_link_version,
            has_foreign_metadata: content.has_foreign_metadata,
            forces_multipart: multipart_policy == MultipartUploadPolicy::Parts,
            put_signature_expires_at_unix_s: None,
        };
        // If the upload is a single PUT, give its signature a short lifetime. If the PUT's reply is
        // lost, S3 may execute the PUT until the signature expires. Deletes and some uploads of the
        // same key must wait that long (R33).
        plan.put_signature_expires_at_unix_s = s.put_signature_expires_at_unix_s.filter(|_| {
            matches!(plan.upload_method(), UploadMethod::LeaderPut | UploadMethod::Put)
        });
        let has_short_lived_signature = plan.put_signature_expires_at_unix_s.is_some();
        state.needs_delete = false;
        let attempt = InFlightS3Request::begin(
            s.request_nonce,
            upload.with_multipart_policy(multipart_policy),
        );
        state.begin_request(InFlightS3Request {
            upload_method: Some(plan.upload_method()),
            has_short_lived_signature,
            ..attempt
        });
        self.save_s3_key_state(&plan.key, &state)?;
        n.flush_phase = FlushPhase::Flushing(f);
        self.save_inode(n)?;
        Ok(FlushPlan::Store(Box::new(plan)))
    }

    /// Marks an inode as dirty, so that its flush soon moves its object off an old S3 key that
    /// another file now needs. The object goes to the key of the inode's current path. Without
    /// this, the other file could wait long: the inodes below a renamed directory are marked as
    /// dirty only gradually, in the background.
    fn mark_dirty_to_free_old_s3_key(&mut self, id: InodeId) -> FsResult<()> {
        let Some(mut n) = self.reader().find_inode(id)? else { return Ok(()) };
        if n.nlink > 0 {
            n.mark_dirty(self.now);
            self.save_inode(n)?;
        }
        Ok(())
    }

    /// Aborts flushes in their first phase, `Sealing`, because a primary didn't confirm in time
    /// that it refuses further writes for the flush. Each inode goes back to `Dirty`. Later writes
    /// belong to the next flush.
    pub(crate) fn abort_flushes_in_seal_phase(&mut self, inodes: &[InodeId]) -> FsResult<()> {
        for &id in inodes {
            let Some(n) = self.reader().find_inode(id)? else { continue };
            if let FlushPhase::Sealing(f) = &n.flush_phase {
                let f = f.clone();
                self.abort_flush(n, f)?;
            }
        }
        Ok(())
    }

    /// Ends a flush that has not uploaded the inode, and marks the inode as dirty again. If the
    /// data nodes may have dirty data of the file, also advances the write generation, the flush
    /// number that each write carries. That is because primaries may already refuse writes with
    /// this flush's number.
    pub(crate) fn abort_flush(&mut self, mut n: LoadedInode, f: RunningFlush) -> FsResult<()> {
        n.flush_phase = FlushPhase::Dirty;
        if f.has_pinned_blocks_on_nodes {
            n.write_generation = n.write_generation.max(f.sealed_generation.next());
            if f.must_fence_writers_if_aborted {
                let notice = NotificationToPrimary::Fence {
                    inode: n.id,
                    generation: f.sealed_generation,
                    write_offset_limit: n.granted_write_offset_limit,
                };
                self.queue_notification_to_primaries(notice)?;
            } else {
                self.queue_unpin_blocks_notification(&n, &f)?;
            }
        }
        if let Some(notice) = unpin_notification_for_fence_during_flush(&n, &f) {
            self.queue_notification_to_primaries(notice)?;
        }
        self.save_inode(n)
    }

    pub(crate) fn queue_unpin_blocks_notification(
        &mut self,
        n: &LoadedInode,
        f: &RunningFlush,
    ) -> FsResult<()> {
        if !f.has_pinned_blocks_on_nodes {
            return Ok(());
        }
        self.queue_notification_to_primaries(NotificationToPrimary::FlushAborted {
            inode: n.id,
            generation: f.sealed_generation,
            write_offset_limit: n.granted_write_offset_limit,
        })
    }
}
