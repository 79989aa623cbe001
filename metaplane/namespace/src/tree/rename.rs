//! Renames of files and directories, including renames over an existing target, and exchanges
//! (PROTOCOL R34–R37, I6).
//!
//! The directory tree changes at once, and S3 follows later. The renamed inode stays dirty until
//! its object has moved from the old key to the new key. A replaced inode is deleted. The next
//! upload to its key names the replaced object's etag as the precondition.

use crate::StateReader;
use crate::limits::DELEGATED_DIR_SPARE_KEY_BYTES;
use crate::state::inode::Inode;
use crate::state::inode_parts::S3ListingState;
use crate::state::tables::CommandContext;
use ebb_dataplane_protocol::{InodeId, ProtocolChange, SessionId};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::op::{RENAME_EXCHANGE, RENAME_KEEP_WRITTEN, RENAME_NOREPLACE};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{FsError, FsResult, RetryReason, UnixNanos};

impl StateReader<'_> {
    /// Checks that a directory is empty, in S3 too.
    pub(crate) fn check_dir_is_empty(&self, n: &Inode) -> FsResult<()> {
        if self.has_entries(n.id) {
            return Err(self.dir_not_empty_error(n.id)?);
        }
        match &n.dir {
            Some(d) if d.s3_listing_state != S3ListingState::Complete => {
                Err(crate::deferred(RetryReason::NeedsS3Listing))
            }
            _ => self.check_no_unmappable_s3_keys_below(n.id),
        }
    }

    /// Checks whether a rename may replace `target`. Source and target must both be directories, or
    /// both not. A target directory must be empty, and must not be delegated to a client.
    pub(crate) fn check_rename_target(
        &self,
        session: SessionId,
        is_dir: bool,
        target: &Inode,
    ) -> FsResult<()> {
        match (is_dir, target.is_dir()) {
            (true, false) => Err(FsError::NotDirectory),
            (false, true) => Err(FsError::IsDirectory),
            (false, false) => Ok(()),
            (true, true) => self.check_rmdir_allowed(target, session),
        }
    }

    /// Fails if the loss of this name could lose writes that S3 lacks, or later ones (R261).
    pub(crate) fn check_is_not_written(&self, name: &Inode) -> FsResult<()> {
        let file = self.inode(name.client_visible_inode_id())?;
        let is_spilled =
            file.is_spilled() && self.has_change(ProtocolChange::SpilledFileIsUnflushed);
        let has_unflushed_data = is_spilled || file.may_hold_dirty_data() || file.has_inline_data();
        if has_unflushed_data || self.is_open_for_writing(file.id)? {
            return Err(FsError::Busy);
        }
        Ok(())
    }

    /// Whether a rename's flags have [`RENAME_KEEP_WRITTEN`], and the cluster version allows that.
    pub(crate) fn keeps_written_target(&self, flags: u32) -> bool {
        flags & RENAME_KEEP_WRITTEN != 0
            && self.has_change(ProtocolChange::RenameKeepsWrittenTarget)
    }

    /// The S3 key of `source`, if it has one, and the key that it would have under the name `to`.
    fn old_and_new_s3_key(
        &self,
        source: &Inode,
        to: NameInDir<'_>,
    ) -> FsResult<(Option<String>, String)> {
        let prefix = self.s3_prefix_of_dir(to.dir)?;
        Ok((self.s3_key_of_inode(source)?, self.join_s3_key(&prefix, to.name, source.is_dir())?))
    }

    /// Whether `dir` is `subtree_root`, or is below it.
    pub(crate) fn is_dir_in_subtree(&self, dir: InodeId, subtree_root: InodeId) -> FsResult<bool> {
        let mut at = dir;
        while at != subtree_root {
            if at == InodeId::ROOT {
                return Ok(false);
            }
            at = self.inode(at)?.parent;
        }
        Ok(true)
    }

    /// Checks whether an inode may be renamed into the directory `to`. No S3 key may become too
    /// long. A directory's subtree must be fully listed from S3, because every object below it has
    /// to move to a new key.
    fn check_rename_into_dir(&self, n: &Inode, to: InodeId, name: &[u8]) -> FsResult<()> {
        let Some(d) = &n.dir else { return self.check_s3_key_length(to, name.len()) };
        if d.s3_unlisted_dir_count > 0 {
            return Err(crate::deferred(RetryReason::NeedsS3Listing));
        }
        self.check_no_unmappable_s3_keys_below(n.id)?;
        let below = name.len() + 1 + d.longest_s3_key_suffix_bytes as usize;
        self.check_s3_key_length(to, below)?;
        // A client may have created files in a delegated directory without telling this server yet.
        // The rename could make the S3 keys of these files too long. So if the new keys come near
        // the length limit, recall the delegations first.
        let is_long = self.check_s3_key_length(to, below + DELEGATED_DIR_SPARE_KEY_BYTES).is_err();
        match is_long && !self.delegation_holders_and_epochs(n.volume)?.is_empty() {
            true => Err(crate::deferred(RetryReason::SubtreeDelegated)),
            false => Ok(()),
        }
    }
}

impl CommandContext<'_> {
    pub(crate) fn rename(
        &mut self,
        session: SessionId,
        from: NameInDir<'_>,
        to: NameInDir<'_>,
        flags: u32,
    ) -> FsResult<OpOutcome> {
        let exchange = flags & RENAME_EXCHANGE != 0;
        let no_replace = flags & RENAME_NOREPLACE != 0;
        let keeps_written = self.reader().keeps_written_target(flags);
        let flags = if keeps_written { flags & !RENAME_KEEP_WRITTEN } else { flags };
        if flags & !(RENAME_EXCHANGE | RENAME_NOREPLACE) != 0 || (exchange && no_replace) {
            return Err(FsError::Invalid("rename flags".into()));
        }
        self.reader().check_not_shutting_down()?;
        let source = self.reader().load_inode_of_raw_dir_entry(from.dir, from.name)?;
        let dir = self.reader().dir_inode(to.dir)?;
        if dir.nlink == 0 {
            return Err(FsError::NotFound);
        }
        self.reader().check_same_volume(&source, &dir)?;
        self.reader().check_name(to.dir, to.name)?;
        let target = match self.reader().lookup_raw_dir_entry(to.dir, to.name)? {
            Some(id) => Some(self.reader().inode(id)?),
            None => None,
        };
        match &target {
            Some(_) if no_replace => return Err(FsError::Exists),
            None if exchange => return Err(FsError::NotFound),
            _ => {}
        }
        let cycle = || FsError::Invalid("a directory can't move into itself".into());
        if source.is_dir() && self.reader().is_dir_in_subtree(to.dir, source.id)? {
            return Err(cycle());
        }
        if let Some(t) = &target {
            if t.is_dir() && self.reader().is_dir_in_subtree(from.dir, t.id)? {
                return Err(if exchange { cycle() } else { FsError::NotEmpty });
            }
            // A rename between two names of one file does nothing.
            if t.client_visible_inode_id() == source.client_visible_inode_id() {
                return Ok(OpOutcome::Done);
            }
            if !exchange {
                self.reader().check_rename_target(session, source.is_dir(), t)?;
            }
            if keeps_written {
                self.reader().check_is_not_written(t)?;
            }
        }
        self.reader().check_rename_into_dir(&source, to.dir, to.name)?;
        if exchange && let Some(t) = target {
            let (old_key, new_key) = self.reader().old_and_new_s3_key(&source, to)?;
            self.reader().check_rename_into_dir(&t, from.dir, from.name)?;
            let target_key = self.reader().s3_key_of_inode(&t)?;
            self.put_dir_entry_for_inode(from.dir, from.name, &t);
            self.put_dir_entry_for_inode(to.dir, to.name, &source);
            self.set_new_name(&source, to, old_key.as_deref(), self.now)?;
            self.set_new_name(&t, from, target_key.as_deref(), self.now)?;
            let (s, t) = (i32::from(source.is_dir()), i32::from(t.is_dir()));
            self.update_dir_times_and_nlink(from.dir, t - s)?;
            self.update_dir_times_and_nlink(to.dir, s - t)?;
            for k in target_key.into_iter().chain(old_key).chain([new_key]) {
                self.reevaluate_s3_object_delete(&k)?;
            }
        } else {
            self.move_entry(&source, to, target.as_deref(), self.now)?;
            let is_dir = i32::from(source.is_dir());
            let replaced_dirs = i32::from(target.is_some_and(|t| t.is_dir()));
            self.update_dir_times_and_nlink(from.dir, -is_dir)?;
            self.update_dir_times_and_nlink(to.dir, is_dir - replaced_dirs)?;
        }
        Ok(OpOutcome::Done)
    }

    /// Gives `source` the name `to` in place of its own, and unlinks the `target` that had this
    /// name. `at` is the time of the change. The caller has checked the rename, and updates the
    /// times and link counts of both directories.
    pub(crate) fn move_entry(
        &mut self,
        source: &Inode,
        to: NameInDir<'_>,
        target: Option<&Inode>,
        at: UnixNanos,
    ) -> FsResult<()> {
        let (old_key, new_key) = self.reader().old_and_new_s3_key(source, to)?;
        self.delete_entry(source.parent, &source.name);
        self.put_dir_entry_for_inode(to.dir, to.name, source);
        self.set_new_name(source, to, old_key.as_deref(), at)?;
        if let Some(target) = target {
            self.unlink_for_client(target.id, Some(&new_key))?;
        }
        // Other inodes are at the two paths now. For each of their S3 keys, decide again whether
        // its object must be deleted.
        old_key.iter().chain([&new_key]).try_for_each(|k| self.reevaluate_s3_object_delete(k))
    }

    /// Updates a renamed inode: sets its parent and name, and makes it dirty so that its S3 object
    /// moves to the new key. For a directory, also queues a background walk of the subtree, so that
    /// the objects below it move too.
    fn set_new_name(
        &mut self,
        n: &Inode,
        to: NameInDir<'_>,
        old_key: Option<&str>,
        at: UnixNanos,
    ) -> FsResult<()> {
        let now = self.now;
        self.update_inode(n.id, |n| {
            n.parent = to.dir;
            n.name = to.name.to_vec();
            n.advance_ctime(at);
            n.mark_dirty(now);
        })?;
        if let Some(file) = n.hard_link_target() {
            self.update_inode(file, |n| n.advance_ctime(at))?;
        }
        let below = match &n.dir {
            Some(d) => to.name.len() + 1 + d.longest_s3_key_suffix_bytes as usize,
            None => to.name.len(),
        };
        self.update_longest_s3_key_suffix(to.dir, below)?;
        match old_key {
            Some(prefix) if n.is_dir() => {
                self.queue_walk_to_rekey_renamed_dir(n.id, prefix.to_owned())
            }
            _ => Ok(()),
        }
    }
}
