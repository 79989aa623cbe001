//! The steps of a flush before its first S3 call (PROTOCOL §3, §9): begin, seal, plan, abort.

use crate::Reader;
use crate::bucket::dangling::{PlannedUpload, UploadForm, base_at};
use crate::bucket::key_state::{Attempt, Mutation};
use crate::bucket::lost_base::needs_lost_base;
use crate::state::dirtiness::{Flush, Phase};
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::Ctx;
use ebb_dataplane_protocol::control::PutCondition;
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
    pub(crate) target: Option<Vec<u8>>,
    pub(crate) length: u64,
    /// Whether data nodes upload the bytes.
    pub(crate) is_uploaded_by_nodes: bool,
    /// Whether the new object is a server-side copy of the existing backing object.
    pub(crate) is_copied_by_s3: bool,
    /// For a file with hard links: the version that is written into the objects of all its names,
    /// to recognise them as one file.
    pub(crate) link: Option<LinkVersion>,
    /// Whether the existing backing object has headers or metadata from other programs, which the
    /// new object must keep (R76).
    pub(crate) foreign: bool,
}

impl ObjectContent {
    pub(crate) fn of(n: &Inode, has_data: bool, xattrs: Xattrs) -> Self {
        let length = match n.kind {
            FileKind::File => n.size,
            FileKind::Directory | FileKind::HardLink => 0,
            _ => n.target.len() as u64,
        };
        // The leader itself uploads empty files, symbolic links and directory markers. Data nodes
        // upload a file if it has dirty data, or if its backing object isn't exactly the file's
        // content.
        let whole_base =
            n.layout.backing.as_ref().is_some_and(|b| b.length == n.size && b.limit >= b.length);
        let is_long = n.is_file() && n.size > 0;
        let is_uploaded_by_nodes = is_long && (has_data || !whole_base);
        let foreign = n.is_foreign() && n.layout.backing.is_some();
        Self {
            attr: n.attr(),
            xattrs,
            link: (n.is_file() && n.has_links())
                .then(|| n.link_version(n.next_content(), n.meta_version)),
            layout: n.layout.clone(),
            target: n.kind.is_inline().then(|| n.target.clone()),
            length,
            is_uploaded_by_nodes,
            // A directory marker from another program may have a body. Copying the marker keeps
            // that body.
            is_copied_by_s3: (is_long && !is_uploaded_by_nodes) || (n.is_dir() && foreign),
            foreign,
        }
    }
}

/// Where the content for a hard link's own S3 object comes from.
enum HardLinkSource {
    /// A copy of the linked file's object, or bytes that the leader uploads itself.
    Stored(Box<ObjectContent>),
    /// The linked file has no usable object yet, and must be flushed first.
    Unstored(InodeId),
    /// The linked file's data was lost with a data node, so there is nothing to upload.
    Lost,
}

impl Reader<'_> {
    /// Determines where the content for the S3 object of a hard link to `file` comes from.
    fn link_source(&self, file: InodeId) -> FsResult<HardLinkSource> {
        let Some(n) = self.find_inode(file)? else { return Ok(HardLinkSource::Unstored(file)) };
        if n.lost {
            return Ok(HardLinkSource::Lost);
        }
        let mut content = ObjectContent::of(&n, false, self.xattrs(&n)?);
        (content.is_uploaded_by_nodes, content.is_copied_by_s3) = (false, false);
        if n.kind.is_inline() {
            return Ok(HardLinkSource::Stored(Box::new(content)));
        }
        match n.layout.backing.as_ref().filter(|_| !n.base_lost) {
            Some(b) if n.attrs_complete => {
                // The link's object copies the file as it was last uploaded. Later writes reach the
                // link after the file's next flush.
                (content.attr.size, content.length, content.is_copied_by_s3) =
                    (b.length, b.length, b.length > 0);
                content.link = Some(n.link_version(n.layout.content, n.stored_meta));
                Ok(HardLinkSource::Stored(Box::new(content)))
            }
            _ => Ok(HardLinkSource::Unstored(file)),
        }
    }
}

impl Ctx<'_> {
    /// Begins the flush of each inode, which goes from `Dirty` to `Sealing`. Skips inodes that
    /// aren't dirty, or whose attributes are unknown. Also skips inodes with pending truncates,
    /// because a seal would report bytes that were truncated.
    pub(crate) fn flush_begin(
        &mut self,
        inodes: &[InodeId],
        via_temporary: bool,
    ) -> FsResult<Vec<FlushTicket>> {
        let mut tickets = Vec::new();
        for &id in inodes {
            let Some(mut n) = self.read().find_inode(id)? else { continue };
            // An inode without an S3 key (unlinked, or in a job) is uploaded only to a temporary
            // key: to free its old key, or to free space on its data node (R89).
            let wanted = match n.phase {
                _ if n.is_in_job() && !n.may_hold_dirty_data() => false,
                Phase::Dirty => n.dirty_queue_position().is_some() || via_temporary,
                Phase::Clean => n.nlink == 0 && via_temporary && n.layout.backing.is_some(),
                _ => false,
            };
            if !wanted
                || n.is_moving()
                || id == InodeId::ROOT
                || !n.attrs_complete
                || !n.layout.truncates.is_empty()
                // A batch may still bring the file's inline data. Flushing now would upload an
                // empty object instead.
                || n.awaits_inline_data() && self.read().covering_of(&n, Default::default())?.is_some()
            {
                continue;
            }
            n.set_awaits_inline_data(false);
            let needs_seal = n.may_hold_dirty_data();
            let generation = n.generation;
            if needs_seal {
                n.sealed_up_to = n.sealed_up_to.max(generation);
            }
            n.phase = Phase::Sealing(Flush {
                generation,
                via_temporary: via_temporary || n.is_in_job(),
                needs_seal,
                fence: false,
                limit: u64::MAX,
                nonce: 0,
                key: String::new(),
                meta_version: 0,
                old_valid_bytes: 0,
                copies_base: false,
            });
            tickets.push(FlushTicket {
                inode: id,
                kind: n.kind,
                generation,
                needs_seal,
                alloc_limit: n.alloc_limit,
            });
            self.save(n)?;
        }
        Ok(tickets)
    }

    /// Plans the upload of each inode whose generation all primaries have sealed. Logs each
    /// upload's nonce, which must happen before the request is sent to S3.
    pub(crate) fn flush_sealed(&mut self, seals: &[SealedInode]) -> FsResult<Vec<FlushPlan>> {
        seals.iter().map(|s| self.plan_upload(s)).collect()
    }

    fn plan_upload(&mut self, s: &SealedInode) -> FsResult<FlushPlan> {
        let Some(mut n) = self.read().find_inode(s.inode)? else { return Ok(FlushPlan::Gone) };
        let mut f = match &n.phase {
            Phase::Sealing(f) if f.generation == s.generation => f.clone(),
            _ => return Ok(FlushPlan::Gone),
        };
        if f.needs_seal {
            // Grow the file to include acknowledged writes that no client has reported yet.
            // Otherwise data nodes would drop these bytes, as clean data beyond the object's end.
            n.merge_end_offset(s.generation, s.high_water);
        }
        f.fence = false;
        let target = match f.via_temporary {
            true => Some(self.read().temporary_key(&n)?),
            false => self.read().target_key(&n)?,
        };
        let Some(target) = target else {
            self.abort_flush(n, f)?;
            return Ok(FlushPlan::Gone);
        };
        let has_data = f.needs_seal && (s.has_data || n.is_base_replaced());
        if !has_data && !f.via_temporary && n.matches_object_at(&target) {
            self.release_pins(&n, &f)?;
            n.layout.clean_generation = f.generation;
            n.phase = Phase::Clean;
            self.save(n)?;
            return Ok(FlushPlan::Clean);
        }
        if needs_lost_base(&n) {
            // The inode stays in `Sealing` while its dirty ranges are saved. If the leader dies
            // meanwhile, the next leader aborts the flush.
            let plan = StorePlan {
                inode: n.id,
                generation: f.generation,
                attr: n.attr(),
                key: target,
                condition: PutCondition::None,
                nonce: s.nonce,
                layout: n.layout.clone(),
                has_data,
                target: None,
                xattrs: self.read().xattrs(&n)?,
                link: None,
                has_foreign_metadata: false,
                forces_multipart: false,
                expires_s: None,
            };
            n.phase = Phase::Sealing(f);
            self.save(n)?;
            return Ok(FlushPlan::Rescue(Box::new(plan)));
        }
        let content = match n.link_of() {
            None if n.has_inline_data() => {
                let mut all = ObjectContent::of(&n, has_data, self.read().xattrs(&n)?);
                all.layout = self.read().layout_of(&n)?;
                // If the file was never written or truncated, its inline data is the whole content,
                // and the leader uploads it without the data nodes (R142).
                all.is_uploaded_by_nodes = f.needs_seal;
                all.target = (!f.needs_seal).then(|| all.layout.inline_data.0.clone());
                all
            }
            None => ObjectContent::of(&n, has_data, self.read().xattrs(&n)?),
            Some(file) => match self.read().link_source(file)? {
                HardLinkSource::Stored(content) => *content,
                HardLinkSource::Unstored(file) => {
                    self.abort_flush(n, f)?;
                    return Ok(FlushPlan::Blocked { blocker: Some(file) });
                }
                HardLinkSource::Lost => {
                    n.lost = true;
                    n.phase = Phase::Clean;
                    self.save(n)?;
                    return Ok(FlushPlan::Clean);
                }
            },
        };
        let mut state = self.read().key_state_or_owner(&target)?;
        let blocker = self.read().owner_of(&target)?.filter(|&o| o != n.id);
        let store = Mutation::Store {
            inode: n.id,
            generation: f.generation,
            length: content.length,
            meta_version: n.meta_version,
        };
        let copied = content.layout.backing.as_ref().filter(|_| content.is_copied_by_s3);
        let intent = PlannedUpload {
            what: &store,
            length: content.length,
            copied_etag: copied.map(|b| b.etag.as_str()),
            base: if content.is_uploaded_by_nodes { base_at(&n, &target) } else { None },
        };
        let form = state.safe_upload_form(&intent).filter(|_| state.attempt.is_none());
        let free = blocker.is_none() && self.key_of_nonce(s.nonce)?.is_none();
        let Some(form) = form.filter(|_| free) else {
            self.abort_flush(n, f)?;
            if let Some(b) = blocker {
                self.mark_blocker_dirty(b)?;
            }
            return Ok(FlushPlan::Blocked { blocker });
        };
        self.log_nonce(s.nonce, &target);
        f.nonce = s.nonce;
        f.key.clone_from(&target);
        f.meta_version = n.meta_version;
        f.copies_base = content.is_copied_by_s3;
        f.old_valid_bytes = n.layout.valid_bytes();
        let mut plan = StorePlan {
            inode: n.id,
            generation: f.generation,
            attr: content.attr,
            key: target,
            condition: state.expected.condition(),
            nonce: s.nonce,
            layout: content.layout,
            has_data: content.is_uploaded_by_nodes,
            target: content.target,
            xattrs: content.xattrs,
            link: content.link,
            has_foreign_metadata: content.foreign,
            forces_multipart: form == UploadForm::Parts,
            expires_s: None,
        };
        // Give a single PUT a short expiry: if its reply is lost, deletes and some uploads of the
        // key must wait until it has expired (R33).
        plan.expires_s = s.expires_s.filter(|_| {
            matches!(plan.upload_method(), UploadMethod::LeaderPut | UploadMethod::Put)
        });
        let is_short_lived =
            plan.expires_s.is_some() && content.length <= SHORT_LIVED_PUT_BYTES_MAX;
        state.delete = false;
        let attempt = Attempt::begin(s.nonce, store.with_upload_form(form));
        state.attempt =
            Some(Attempt { method: Some(plan.upload_method()), is_short_lived, ..attempt });
        self.put_key(&plan.key, &state)?;
        n.phase = Phase::Flushing(f);
        self.save(n)?;
        Ok(FlushPlan::Store(Box::new(plan)))
    }

    /// Marks an inode as dirty because its object occupies an S3 key that another file needs. Its
    /// flush then moves the object away, without waiting for the traversal after a directory
    /// rename.
    fn mark_blocker_dirty(&mut self, id: InodeId) -> FsResult<()> {
        let now = self.now;
        let Some(mut n) = self.read().find_inode(id)? else { return Ok(()) };
        if n.nlink > 0 {
            n.mark_dirty(now);
            self.save(n)?;
        }
        Ok(())
    }

    /// Aborts flushes whose seals failed or timed out. Each inode goes from `Sealing` back to
    /// `Dirty`, in the next generation.
    pub(crate) fn flush_abort(&mut self, inodes: &[InodeId]) -> FsResult<()> {
        for &id in inodes {
            let Some(n) = self.read().find_inode(id)? else { continue };
            if let Phase::Sealing(f) = &n.phase {
                let f = f.clone();
                self.abort_flush(n, f)?;
            }
        }
        Ok(())
    }

    /// Ends a flush that has not uploaded the inode. The inode is dirty again, in a generation
    /// above the sealed one.
    pub(crate) fn abort_flush(&mut self, mut n: LoadedInode, f: Flush) -> FsResult<()> {
        n.phase = Phase::Dirty;
        if f.needs_seal {
            n.generation = n.generation.max(f.generation.next());
            if f.fence {
                let notice = PrimaryNotice::Fence {
                    inode: n.id,
                    generation: f.generation,
                    alloc_limit: n.alloc_limit,
                };
                self.queue_primary_notice(notice)?;
            } else {
                self.release_pins(&n, &f)?;
            }
        }
        self.save(n)
    }

    pub(crate) fn release_pins(&mut self, n: &LoadedInode, f: &Flush) -> FsResult<()> {
        if !f.needs_seal {
            return Ok(());
        }
        self.queue_primary_notice(PrimaryNotice::FlushAborted {
            inode: n.id,
            generation: f.generation,
            alloc_limit: n.alloc_limit,
        })
    }
}
