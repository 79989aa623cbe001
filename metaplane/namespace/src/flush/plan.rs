//! The steps of a flush before its first S3 call (PROTOCOL §3, §9): begin, seal, plan, abort.

use crate::StateReader;
use crate::bucket::dangling::{PlannedUpload, UploadPartMode, backing_object_in_use_at_key};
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
    /// The file's layout, which says where its clean bytes are: in an S3 object, or in inline data.
    pub(crate) layout: FileLayout,
    /// The object's complete content, if the state machine has it: inline data, or the target of a
    /// symbolic link.
    pub(crate) inline_body: Option<Vec<u8>>,
    pub(crate) object_bytes: u64,
    /// Whether data nodes upload the bytes.
    pub(crate) is_uploaded_by_nodes: bool,
    /// Whether the new object is a server-side copy of the existing backing object.
    pub(crate) is_server_side_copy: bool,
    /// For a file with hard links: the version that is written into the objects of all its names,
    /// to recognise them as one file.
    pub(crate) hard_link_version: Option<HardLinkVersion>,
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
        // The leader itself uploads empty files, symbolic links and directory markers. Data nodes
        // upload a file if it has dirty data, or if its backing object isn't exactly the file's
        // content.
        let whole_base = n
            .layout
            .backing_object
            .as_ref()
            .is_some_and(|b| b.length == n.size && b.truncated_to_bytes >= b.length);
        let is_nonempty_file = n.is_file() && n.size > 0;
        let is_uploaded_by_nodes = is_nonempty_file && (has_data || !whole_base);
        let has_foreign_metadata = n.has_foreign_metadata() && n.layout.backing_object.is_some();
        Self {
            attr: n.attr(),
            xattrs,
            hard_link_version: (n.is_file() && n.has_hard_links())
                .then(|| n.hard_link_version(n.next_content_id(), n.attr_version)),
            layout: n.layout.clone(),
            inline_body: n.kind.has_content_in_inode().then(|| n.kind_specific_data.clone()),
            object_bytes,
            is_uploaded_by_nodes,
            // A directory marker from another program may have a body. Copying the marker keeps
            // that body.
            is_server_side_copy: (is_nonempty_file && !is_uploaded_by_nodes)
                || (n.is_dir() && has_foreign_metadata),
            has_foreign_metadata,
        }
    }
}

/// Where the content for a hard link's own S3 object comes from.
enum HardLinkContentSource {
    /// A copy of the linked file's object, or bytes that the leader uploads itself.
    Stored(Box<ObjectContent>),
    /// The linked file has no usable object yet, and must be flushed first.
    Unstored(InodeId),
    /// The linked file's data was lost with a data node, so there is nothing to upload.
    Lost,
}

impl StateReader<'_> {
    /// Determines where the content for the S3 object of a hard link to `file` comes from.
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
                // The link's object copies the file as it was last uploaded. Later writes reach the
                // link after the file's next flush.
                (content.attr.size, content.object_bytes, content.is_server_side_copy) =
                    (b.length, b.length, b.length > 0);
                content.hard_link_version =
                    Some(n.hard_link_version(n.layout.content_id, n.attr_version_in_s3));
                Ok(HardLinkContentSource::Stored(Box::new(content)))
            }
            _ => Ok(HardLinkContentSource::Unstored(file)),
        }
    }
}

impl CommandContext<'_> {
    /// Begins the flush of each inode, which goes from `Dirty` to `Sealing`. Skips inodes that
    /// aren't dirty, or whose attributes are unknown. Also skips inodes with pending truncates,
    /// because a seal would report bytes that were truncated.
    pub(crate) fn begin_flushes(
        &mut self,
        inodes: &[InodeId],
        via_temporary: bool,
    ) -> FsResult<Vec<StartedFlush>> {
        let mut tickets = Vec::new();
        for &id in inodes {
            let Some(mut n) = self.reader().find_inode(id)? else { continue };
            // An inode without an S3 key (unlinked, or in a job) is uploaded only to a temporary
            // key: to free its old key, or to free space on its data node (R89).
            let wanted = match n.flush_phase {
                _ if n.is_in_job_dir() && !n.may_hold_dirty_data() => false,
                FlushPhase::Dirty => n.dirty_queue_entry().is_some() || via_temporary,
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
                // A batch may still bring the file's inline data. Flushing now would upload an
                // empty object instead.
                || n.awaits_inline_data() && self.reader().conflicting_delegated_dir(&n, Default::default())?.is_some()
            {
                continue;
            }
            n.set_awaits_inline_data(false);
            let has_pinned_blocks = n.may_hold_dirty_data();
            let sealed_generation = n.write_generation;
            if has_pinned_blocks {
                n.highest_fenced_generation = n.highest_fenced_generation.max(sealed_generation);
            }
            n.flush_phase = FlushPhase::Sealing(RunningFlush {
                sealed_generation,
                uses_temporary_s3_key: via_temporary || n.is_in_job_dir(),
                has_pinned_blocks,
                must_fence_writers_if_aborted: false,
                smallest_truncated_size: u64::MAX,
                request_nonce: 0,
                s3_key: String::new(),
                attr_version: 0,
                old_object_valid_bytes: 0,
                is_server_side_copy: false,
            });
            tickets.push(StartedFlush {
                inode: id,
                kind: n.kind,
                write_generation: sealed_generation,
                may_have_dirty_data: has_pinned_blocks,
                write_offset_limit: n.write_offset_limit,
            });
            self.save_inode(n)?;
        }
        Ok(tickets)
    }

    /// Plans the upload of each inode whose generation all primaries have sealed. Logs each
    /// upload's nonce, which must happen before the request is sent to S3.
    pub(crate) fn plan_uploads_of_sealed_inodes(
        &mut self,
        seals: &[InodeSealResult],
    ) -> FsResult<Vec<FlushPlan>> {
        seals.iter().map(|s| self.plan_upload(s)).collect()
    }

    fn plan_upload(&mut self, s: &InodeSealResult) -> FsResult<FlushPlan> {
        let Some(mut n) = self.reader().find_inode(s.inode)? else { return Ok(FlushPlan::Gone) };
        let mut f = match &n.flush_phase {
            FlushPhase::Sealing(f) if f.sealed_generation == s.sealed_generation => f.clone(),
            _ => return Ok(FlushPlan::Gone),
        };
        if f.has_pinned_blocks {
            // Grow the file to include acknowledged writes that no client has reported yet.
            // Otherwise data nodes would drop these bytes, as clean data beyond the object's end.
            n.grow_size_to_written_end_offset(s.sealed_generation, s.written_end_offset);
        }
        f.must_fence_writers_if_aborted = false;
        let target = match f.uses_temporary_s3_key {
            true => Some(self.reader().temporary_s3_key(&n)?),
            false => self.reader().s3_key_of_inode(&n)?,
        };
        let Some(target) = target else {
            self.abort_flush(n, f)?;
            return Ok(FlushPlan::Gone);
        };
        let has_data = f.has_pinned_blocks && (s.has_dirty_data || n.is_backing_object_replaced());
        if !has_data && !f.uses_temporary_s3_key && n.is_up_to_date_at_s3_key(&target) {
            self.queue_unpin_notification(&n, &f)?;
            n.layout.last_flushed_generation = f.sealed_generation;
            n.flush_phase = FlushPhase::Clean;
            self.save_inode(n)?;
            return Ok(FlushPlan::Clean);
        }
        if depends_on_lost_backing_object(&n) {
            // The inode stays in `Sealing` while its dirty ranges are saved. If the leader dies
            // meanwhile, the next leader aborts the flush.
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
                signature_expires_at_unix_s: None,
            };
            n.flush_phase = FlushPhase::Sealing(f);
            self.save_inode(n)?;
            return Ok(FlushPlan::Rescue(Box::new(plan)));
        }
        let content = match n.hard_link_target() {
            None if n.has_inline_data() => {
                let mut all = ObjectContent::from_inode(&n, has_data, self.reader().xattrs(&n)?);
                all.layout = self.reader().layout_of(&n)?;
                // If the file was never written or truncated, its inline data is the whole content,
                // and the leader uploads it without the data nodes (R142).
                all.is_uploaded_by_nodes = f.has_pinned_blocks;
                all.inline_body = (!f.has_pinned_blocks).then(|| all.layout.inline_data.0.clone());
                all
            }
            None => ObjectContent::from_inode(&n, has_data, self.reader().xattrs(&n)?),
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
            backing_object_inode_and_etag: if content.is_uploaded_by_nodes {
                backing_object_in_use_at_key(&n, &target)
            } else {
                None
            },
        };
        let form = state
            .choose_safe_upload_part_mode(&intent)
            .filter(|_| state.in_flight_request.is_none());
        let free = blocker.is_none() && self.s3_key_of_request_nonce(s.request_nonce)?.is_none();
        let Some(form) = form.filter(|_| free) else {
            self.abort_flush(n, f)?;
            if let Some(b) = blocker {
                self.mark_s3_key_occupant_dirty(b)?;
            }
            return Ok(FlushPlan::Blocked { blocker });
        };
        self.index_s3_request_by_nonce(s.request_nonce, &target);
        f.request_nonce = s.request_nonce;
        f.s3_key.clone_from(&target);
        f.attr_version = n.attr_version;
        f.is_server_side_copy = content.is_server_side_copy;
        f.old_object_valid_bytes = n.layout.object_or_inline_valid_bytes();
        let mut plan = ObjectUploadPlan {
            inode: n.id,
            write_generation: f.sealed_generation,
            attr: content.attr,
            key: target,
            precondition: state.expected_object.precondition(),
            request_nonce: s.request_nonce,
            layout_before_flush: content.layout,
            has_changed_data: content.is_uploaded_by_nodes,
            inline_body: content.inline_body,
            xattrs: content.xattrs,
            hard_link_version: content.hard_link_version,
            has_foreign_metadata: content.has_foreign_metadata,
            forces_multipart: form == UploadPartMode::Parts,
            signature_expires_at_unix_s: None,
        };
        // Give a single PUT a short expiry: if its reply is lost, deletes and some uploads of the
        // key must wait until it has expired (R33).
        plan.signature_expires_at_unix_s = s.signature_expires_at_unix_s.filter(|_| {
            matches!(plan.upload_method(), UploadMethod::LeaderPut | UploadMethod::Put)
        });
        let has_short_lived_signature = plan.signature_expires_at_unix_s.is_some()
            && content.object_bytes <= SHORT_LIVED_PUT_BYTES_MAX;
        state.needs_delete = false;
        let attempt = InFlightS3Request::begin(s.request_nonce, upload.with_upload_part_mode(form));
        state.in_flight_request = Some(InFlightS3Request {
            upload_method: Some(plan.upload_method()),
            has_short_lived_signature,
            ..attempt
        });
        self.save_s3_key_state(&plan.key, &state)?;
        n.flush_phase = FlushPhase::Flushing(f);
        self.save_inode(n)?;
        Ok(FlushPlan::Store(Box::new(plan)))
    }

    /// Marks an inode as dirty because its object occupies an S3 key that another file needs. Its
    /// flush then moves the object away, without waiting for the traversal after a directory
    /// rename.
    fn mark_s3_key_occupant_dirty(&mut self, id: InodeId) -> FsResult<()> {
        let now = self.now;
        let Some(mut n) = self.reader().find_inode(id)? else { return Ok(()) };
        if n.nlink > 0 {
            n.mark_dirty(now);
            self.save_inode(n)?;
        }
        Ok(())
    }

    /// Aborts flushes whose seals failed or timed out. Each inode goes from `Sealing` back to
    /// `Dirty`, in the next generation.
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

    /// Ends a flush that has not uploaded the inode. The inode is dirty again, in a generation
    /// above the sealed one.
    pub(crate) fn abort_flush(&mut self, mut n: LoadedInode, f: RunningFlush) -> FsResult<()> {
        n.flush_phase = FlushPhase::Dirty;
        if f.has_pinned_blocks {
            n.write_generation = n.write_generation.max(f.sealed_generation.next());
            if f.must_fence_writers_if_aborted {
                let notice = NotificationToPrimary::Fence {
                    inode: n.id,
                    generation: f.sealed_generation,
                    write_offset_limit: n.write_offset_limit,
                };
                self.queue_notification_to_primaries(notice)?;
            } else {
                self.queue_unpin_notification(&n, &f)?;
            }
        }
        self.save_inode(n)
    }

    pub(crate) fn queue_unpin_notification(
        &mut self,
        n: &LoadedInode,
        f: &RunningFlush,
    ) -> FsResult<()> {
        if !f.has_pinned_blocks {
            return Ok(());
        }
        self.queue_notification_to_primaries(NotificationToPrimary::FlushAborted {
            inode: n.id,
            generation: f.sealed_generation,
            write_offset_limit: n.write_offset_limit,
        })
    }
}
