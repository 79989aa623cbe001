//! Staged files: new files whose bytes a client writes to the data nodes before it sends the change
//! batch that commits them (PROTOCOL R252 and R253).
//!
//! A staged file is dirty, and has a handle (I2). If the batch also creates the file, it has no
//! name yet. Otherwise it is the empty file that an earlier batch has created. In both cases its
//! bytes don't count: whatever disturbs the file *discards* them, with an ordinary truncate. The
//! batch is then not applied, and the client stages the file again.
//!
//! A file's id decides its placement group. So a file whose node is silent gets a *replacement*: an
//! inode with another id (R254).

use crate::StateReader;
use crate::clients::batch::is_id_valid_in_dir;
use crate::state::client_records::{DelegationState, OpenFileHandle, StagedFile};
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::CommandContext;
use ebb_dataplane_protocol::{
    AccessGrantMode, BLOCK_BYTES, ChunkIndex, ClusterMap, FileAccessGrant, InlineData, InodeId,
    NodeId, PgCount, PgEntry, SessionId,
};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::batch::{ChangeBatch, DelegatedChangeKind};
use ebb_metaplane_protocol::staging::{
    FileToStage, STAGED_FILE_BYTES_MAX, STAGED_FILES_PER_BATCH_MAX, StageRequest, StagedWrite,
};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of ids that are tried for a replacement, to find one on a node that isn't silent.
const REPLACEMENT_ID_ATTEMPTS_MAX: usize = 32;

/// For each file that a batch commits, by the client's id: the staged inode that has its bytes.
/// `None`: the file has got no grant, so its changes are dropped.
pub(crate) type StagedContents = BTreeMap<InodeId, Option<InodeId>>;

fn number_of(id: InodeId) -> u64 {
    id.with_pg_pool_and_shard_bits(0).0
}

/// The data nodes that take none of a client's writes.
struct SilentNodes {
    nodes: BTreeSet<NodeId>,
    /// Empty if no node is silent.
    map: ClusterMap,
}

impl SilentNodes {
    /// Whether a write to the file `id` would have to wait.
    fn block(&self, id: InodeId) -> bool {
        self.map.pg_of(id, ChunkIndex(0)).is_some_and(|(_, group)| self.block_group(group))
    }

    fn block_group(&self, group: &PgEntry) -> bool {
        group.primary().is_none_or(|primary| self.nodes.contains(&primary.node))
    }

    /// Whether a write to any file of the memory pool would have to wait.
    fn block_memory_pool(&self) -> bool {
        let mut groups =
            self.map.pgs_in_use().filter(|(pg, _)| self.map.is_pg_for_memory_nodes(*pg));
        !self.nodes.is_empty() && groups.all(|(_, group)| self.block_group(group))
    }
}

impl DelegationState {
    /// Whether a staged file has used the inode number of `id`.
    pub(crate) fn is_number_staged(&self, id: InodeId) -> bool {
        self.staged_files.iter().any(|file| number_of(file.original) == number_of(id))
    }
}

impl StateReader<'_> {
    /// Returns those of `inodes` that are staged and have a name. No flush stores such a file.
    pub fn named_staged_files(&self, inodes: &[InodeId]) -> Vec<InodeId> {
        let is_staged = |id: &InodeId| self.inode(*id).is_ok_and(|n| n.is_staged() && n.nlink > 0);
        inodes.iter().copied().filter(is_staged).collect()
    }

    /// Whether the session has staged files for a batch that has not come yet.
    pub fn has_staged_files(&self, session: SessionId) -> bool {
        matches!(self.session(session), Ok(Some(s)) if !s.delegation_state.staged_files.is_empty())
    }

    /// Loads a file if it is still staged for the session `sender`.
    fn find_staged(&self, sender: SessionId, file: &StagedFile) -> FsResult<Option<LoadedInode>> {
        if self.find_open_handle(sender, file.handle)?.is_none() {
            return Ok(None);
        }
        Ok(self.find_inode(file.inode)?.filter(|n| n.is_staged()))
    }

    /// Whether the file `id` is on a silent node, and its session can take a replacement.
    fn should_replace(&self, sender: SessionId, id: InodeId, silent: &SilentNodes) -> bool {
        silent.block(id) && self.check_handle_limit(sender).is_ok()
    }

    /// Fails with `Again` while a file that is staged, or one of `more`, can't be truncated.
    fn check_staged_files_can_change(
        &self,
        state: &DelegationState,
        more: &[FileToStage],
    ) -> FsResult<()> {
        let more = more.iter().map(|file| state.replacement_or_original_inode(file.inode));
        for id in state.staged_files.iter().map(|file| file.inode).chain(more) {
            if self.find_inode(id)?.is_some() {
                self.inode(id)?.check_resize(0)?;
            }
        }
        Ok(())
    }

    /// Finds the bytes of the files that `batch` commits. Returns `None` if any of them were
    /// discarded, so that the client must stage the files again.
    pub(crate) fn staged_contents(
        &self,
        sender: SessionId,
        state: &DelegationState,
        batch: &ChangeBatch,
    ) -> FsResult<Option<StagedContents>> {
        self.check_staged_files_can_change(state, &[])?;
        let mut written = BTreeMap::new();
        for &StagedWrite { inode, generation } in &batch.staged_writes {
            let Some(file) = state.staged_files.iter().find(|file| file.inode == inode) else {
                return Ok(None);
            };
            let size = u64::from(file.size);
            let is_whole = |n: LoadedInode| n.end_offset_after_truncates(generation, size) == size;
            if !self.find_staged(sender, file)?.is_some_and(is_whole) {
                return Ok(None);
            }
            written.insert((file.original, file.size), inode);
        }
        let commits = batch.changes.iter().filter_map(|change| match change.kind {
            DelegatedChangeKind::Commit { size, .. } => {
                Some((change.inode, written.get(&(change.inode, size)).copied()))
            }
            _ => None,
        });
        Ok(Some(commits.collect()))
    }
}

impl CommandContext<'_> {
    /// Returns a grant for each file of the request, or `None` if the batch can't commit the file.
    pub(crate) fn stage_files(
        &mut self,
        sender: SessionId,
        request: &StageRequest,
    ) -> FsResult<Vec<Option<FileAccessGrant>>> {
        if request.files.len() > STAGED_FILES_PER_BATCH_MAX
            || request.files.iter().any(|file| file.size as usize > STAGED_FILE_BYTES_MAX)
        {
            return Err(FsError::Invalid("too many or too large files to stage".into()));
        }
        if request.session != sender {
            return self.stage_files_of_ended_session(sender, request);
        }
        let r = self.reader();
        let mut state = r.session(sender)?.ok_or(FsError::SessionExpired)?.delegation_state;
        let is_held = |file: &FileToStage| {
            r.dir_inode(file.dir).is_ok_and(|dir| dir.is_delegated_to(sender, &state))
        };
        let are_allowed = Vec::from_iter(request.files.iter().map(is_held));
        let grants = self.stage_allowed_files(sender, &mut state, request, &are_allowed)?;
        self.update_session(sender, |s| s.delegation_state = state)?;
        Ok(grants)
    }

    /// Stages those files of the request in whose directories its session may make changes.
    /// `state` belongs to that session, and the caller saves it.
    pub(crate) fn stage_allowed_files(
        &mut self,
        sender: SessionId,
        state: &mut DelegationState,
        request: &StageRequest,
        are_allowed: &[bool],
    ) -> FsResult<Vec<Option<FileAccessGrant>>> {
        let mut grants = vec![None; request.files.len()];
        if request.batch_number <= state.last_applied_batch_number
            || !state.is_within_recall_limit(request.session)
        {
            return Ok(grants);
        }
        self.reader().check_staged_files_can_change(state, &request.files)?;
        let nodes = BTreeSet::from_iter(request.silent_nodes.iter().copied());
        let map = match nodes.is_empty() {
            true => ClusterMap::default(),
            false => self.reader().cluster_map()?,
        };
        let (silent, is_late) = (SilentNodes { nodes, map }, request.session != sender);
        for (at, file) in request.files.iter().enumerate() {
            let is_repeated = request.files[..at].iter().any(|other| other.inode == file.inode);
            if are_allowed[at] && !is_repeated {
                grants[at] = self.stage_file(sender, is_late, state, file, &silent)?;
            }
        }
        Ok(grants)
    }

    fn stage_file(
        &mut self,
        sender: SessionId,
        is_late: bool,
        state: &mut DelegationState,
        file: &FileToStage,
        silent: &SilentNodes,
    ) -> FsResult<Option<FileAccessGrant>> {
        let earlier = state.staged_files.iter().find(|own| own.original == file.inode).copied();
        let (mut n, handle) = match earlier {
            // The truncate makes the node refuse the writes of the earlier attempt. One of them
            // could otherwise arrive after the batch, and undo a later write.
            Some(earlier)
                if !self.reader().should_replace(sender, earlier.inode, silent)
                    && let Some(n) = self.reader().find_staged(sender, &earlier)? =>
            {
                self.discard_staged_bytes(n)?;
                (self.reader().inode(earlier.inode)?, earlier.handle)
            }
            None if state.staged_files.len() >= STAGED_FILES_PER_BATCH_MAX => return Ok(None),
            _ => {
                if let Some(earlier) = earlier {
                    self.close_handle_in_owning_shard(sender, earlier.handle)?;
                }
                let Some(n) = self.inode_to_stage(sender, is_late, state, file, silent)? else {
                    return Ok(None);
                };
                let handle = self.open_handle(&OpenFileHandle {
                    session: sender,
                    inode: n.id,
                    object_lineage_at_open: n.layout.object_lineage,
                    was_granted_write_access: true,
                    // The program has had the file open before, as at a reclaim.
                    opened_at: n.revalidated_at,
                })?;
                (n, handle)
            }
        };
        n.set_is_staged(true);
        n.set_awaits_client_inline_data(false);
        if n.nlink == 0 {
            // Nobody sees this size, but the quota counts it.
            n.size = file.size.into();
        }
        n.prepare_for_write_grant(0, self.now)?;
        let grant = self.reader().make_file_access_grant(&n, sender, AccessGrantMode::Write)?;
        let staged = StagedFile { original: file.inode, inode: n.id, handle, size: file.size };
        state.staged_files.retain(|own| own.original != file.inode);
        state.staged_files.push(staged);
        self.save_inode(n)?;
        let write_offset_limit = file.size.max(1).next_multiple_of(BLOCK_BYTES).into();
        Ok(Some(FileAccessGrant { write_offset_limit, ..grant }))
    }

    /// Chooses the inode that takes the bytes of `file`. The caller saves it. `None`: the file is
    /// neither new, nor an empty file of this session.
    fn inode_to_stage(
        &mut self,
        sender: SessionId,
        is_late: bool,
        state: &DelegationState,
        file: &FileToStage,
        silent: &SilentNodes,
    ) -> FsResult<Option<LoadedInode>> {
        let r = self.reader();
        let dir = r.dir_inode(file.dir)?;
        let named = r.find_inode(state.replacement_or_original_inode(file.inode))?;
        let needs_replacement = match named.filter(|n| n.nlink > 0) {
            // No delegation keeps other clients away from the empty file any more.
            Some(_) if is_late => true,
            Some(n) => {
                let is_empty = n.is_file() && n.nlink == 1 && n.size == 0 && !n.is_data_lost;
                let is_own = r.inode(n.parent).is_ok_and(|dir| dir.is_delegated_to(sender, state))
                    && !r.is_open_by_other_session(n.id, sender);
                let is_ready = n.has_loaded_s3_attrs && !n.is_staged();
                let can_be_staged = is_empty && is_own && is_ready;
                if !can_be_staged || !r.should_replace(sender, n.id, silent) {
                    return Ok(can_be_staged.then_some(n));
                }
                true
            }
            // The nodes drop the bytes of a removed inode, so its number is used up.
            None if state.is_number_staged(file.inode) => true,
            None if state.reserved_inodes.contains(number_of(file.inode))
                && is_id_valid_in_dir(file.inode, FileKind::File, dir.id) =>
            {
                r.should_replace(sender, file.inode, silent)
            }
            None => return Ok(None),
        };
        let volume = r.volume_of(&dir)?;
        let id = match needs_replacement {
            true if r.check_handle_limit(sender).is_err() => return Ok(None),
            true => self.new_replacement_id(dir.id, silent)?,
            false => file.inode,
        };
        let mut n =
            Inode::new(id, FileKind::File, InodeId::ROOT, b"", Permissions::default(), self.now);
        (n.nlink, n.volume, n.bucket) = (0, volume, dir.bucket);
        n.set_is_in_job_dir(dir.is_in_job_dir());
        // This gives it the content id that the client has shown.
        self.set_inline_data(&mut n, &InlineData::default());
        Ok(Some(LoadedInode::from_new_inode(n)))
    }

    /// Allocates an id for a file in `dir`, if possible on a node that isn't silent.
    fn new_replacement_id(&mut self, dir: InodeId, silent: &SilentNodes) -> FsResult<InodeId> {
        let pool = match self.choose_pg_pool_for_new_inode(dir, FileKind::File)? {
            // One memory node often has the whole pool. The default pool is on devices.
            PgCount::MEMORY_NODE_PG_POOL_INDEX if silent.block_memory_pool() => 0,
            pool => pool,
        };
        for _ in 1..REPLACEMENT_ID_ATTEMPTS_MAX {
            let id = self.new_inode_id_in_pool(pool, dir, FileKind::File)?;
            if !silent.block(id) {
                return Ok(id);
            }
        }
        self.new_inode_id_in_pool(pool, dir, FileKind::File)
    }

    /// Gives the staged inode `id` its first name. Returns `false` if it doesn't belong into `dir`.
    /// The caller has checked the name, and updates the directory.
    pub(crate) fn name_staged_file(
        &mut self,
        id: InodeId,
        dir: &Inode,
        name: &[u8],
        set_attrs: impl FnOnce(&mut Inode),
    ) -> FsResult<bool> {
        let fits = |n: &LoadedInode| {
            n.name.is_empty() && n.bucket == dir.bucket && n.is_in_job_dir() == dir.is_in_job_dir()
        };
        let Some(mut n) = self.reader().find_inode(id)?.filter(fits) else { return Ok(false) };
        (n.parent, n.name, n.nlink) = (dir.id, name.to_vec(), 1);
        set_attrs(&mut n);
        // A ctime can only advance. This lets the batch set the one that the client has shown.
        n.ctime = Default::default();
        n.mark_dirty(self.now);
        n.dirtied_at = self.now;
        self.save_first_name(n).map(|()| true)
    }

    /// Makes a staged file an ordinary empty file.
    pub(crate) fn discard_staged_bytes(&mut self, mut n: LoadedInode) -> FsResult<()> {
        n.set_is_staged(false);
        let etag = n.etag;
        // This fails only if the client has misused the file's handle.
        let Ok(Some(truncate)) = n.resize(0, self.now) else { return self.save_inode(n) };
        // For its readers the file was empty all along.
        n.etag = etag;
        n.set_was_discarded(true);
        // No grant has the new generation, so the session's end needs no fence. A fence could reach
        // the node before the truncate, and would then report the end of the discarded bytes.
        n.highest_fenced_generation = n.write_generation;
        self.save_inode(n)?;
        self.queue_notification_to_primaries(truncate)
    }

    /// Discards the bytes of staged files that keep their placement group from moving.
    pub(crate) fn discard_named_staged_files(&mut self, inodes: &[InodeId]) -> FsResult<()> {
        for id in self.reader().named_staged_files(inodes) {
            self.discard_staged_bytes(self.reader().inode(id)?)?;
        }
        Ok(())
    }

    /// Closes all staged files at the end of a batch. That discards what it has not committed.
    pub(crate) fn close_staged_files(
        &mut self,
        sender: SessionId,
        state: &mut DelegationState,
    ) -> FsResult<()> {
        if !state.staged_files.is_empty() {
            // Each close rewrites the session's record, so make that short first.
            let own = &state.staged_files;
            self.update_session(sender, |s| {
                if s.delegation_state.staged_files == *own {
                    s.delegation_state.staged_files.clear();
                }
            })?;
        }
        for file in std::mem::take(&mut state.staged_files) {
            if state.reserved_inodes.contains(number_of(file.original)) {
                state.reserved_inodes.discard_numbers_below(number_of(file.original) + 1);
            }
            self.close_handle_in_owning_shard(sender, file.handle)?;
        }
        Ok(())
    }
}
