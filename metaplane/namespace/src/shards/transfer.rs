//! Renames from one metadata shard to another (PROTOCOL R64 to R66). A file, or a directory with
//! its subtree, moves to the other shard's state machine unchanged. The files may be open, locked
//! or dirty, and keep their ids for clients and data nodes.
//!
//! The rename is a two-phase commit with two participants, where the shard of the new name decides
//! (presumed abort: Mohan, Lindsay and Obermarck, 1986):
//!
//! 1. *Prepare*, in the source shard: locks all inodes that move. No client can read or change
//!    them, so no client finds an inode in both shards, or in neither.
//! 2. *Commit*, in the destination shard: one command that carries the inodes. When it is applied,
//!    the rename has happened, and the client gets its reply.
//! 3. *Finish*, in the source shard: deletes the moved inodes, and records their new shard. If the
//!    transaction was not committed, unlocks the inodes instead.
//!
//! If the source shard gets no result, it asks the destination shard
//! ([`CommandContext::abort_rename_unless_committed`]). A rename that isn't committed by then never
//! will be.
//!
//! `moved_inodes` encodes, stores and deletes the inodes for these steps. The files' S3 objects
//! stay at their old keys for now: see `history`.

use crate::StateReader;
use crate::flush::walks::SubtreeWalkCursor;
use crate::nodes::map::invalid_request_error;
use crate::shards::moved_inodes::CrossShardRenamePayload;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::*;
use ebb_dataplane_protocol::{InodeId, SessionId, codec};
use ebb_metaplane_protocol::command::{OpOutcome, PrepareCrossShardRename};
use ebb_metaplane_protocol::op::RENAME_NOREPLACE;
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{FsError, FsResult, RetryReason, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of inodes that one rename moves to another metadata shard. The inodes travel in
/// one Raft log entry, so `CROSS_SHARD_RENAME_BYTES_MAX` also limits their encoded size. A larger
/// rename fails with EXDEV.
const CROSS_SHARD_RENAME_INODES_MAX: usize = 10_000;
/// Maximum bytes of inline data in a rename between metadata shards. With more, the files are
/// flushed to S3 first.
const CROSS_SHARD_INLINE_DATA_BYTES_MAX: u64 = 256 << 10;

/// A rename to another metadata shard that is prepared here (phase one of a two-phase commit).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OutgoingCrossShardRename {
    /// The metadata shard of the new name, which commits the rename.
    pub destination_shard: u8,
    /// The inode that moves, with all that is below it.
    pub(crate) subtree_root: InodeId,
    /// When phase one (prepare) of the rename's two-phase commit ran in this shard.
    pub prepared_at: UnixNanos,
}

impl StateReader<'_> {
    /// Returns the rename to another metadata shard that has the transaction id `tx`. Returns
    /// `None` unless this shard has prepared the rename (phase one of a two-phase commit), and not
    /// finished it yet.
    pub(crate) fn prepared_rename(&self, tx: u128) -> FsResult<Option<OutgoingCrossShardRename>> {
        self.get_record(&key(PREPARED_TX_TABLE, &[&tx.to_be_bytes()]), "transaction")
    }

    /// Returns up to `limit` renames to other metadata shards that have been waiting for their
    /// commit or abort at least since the time `since`. Renames that were prepared later are left
    /// out.
    pub fn undecided_cross_shard_renames(
        &self,
        since: UnixNanos,
        limit: usize,
    ) -> FsResult<Vec<(u128, OutgoingCrossShardRename)>> {
        let mut found = Vec::new();
        for (k, v) in self.scan_prefix(&[PREPARED_TX_TABLE], None, usize::MAX) {
            let p: OutgoingCrossShardRename = decode_record(&v, "transaction")?;
            if p.prepared_at <= since && found.len() < limit {
                found.push((u128_at(&k, 1)?, p));
            }
        }
        Ok(found)
    }

    /// The error for removing a directory with entries. If all entries are moving to other shards,
    /// it is `Again`, because the directory may become empty.
    pub(crate) fn dir_not_empty_error(&self, dir: InodeId) -> FsResult<FsError> {
        if self.has_key_with_prefix(&[PREPARED_TX_TABLE]) {
            let mut after = Vec::new();
            loop {
                let page = self.raw_dir_entries(dir, &after, 100)?;
                let Some((last, _)) = page.last() else { break };
                after.clone_from(last);
                for (_, id) in page {
                    if self.find_inode(id)?.is_some_and(|n| !n.is_moving_shards()) {
                        return Ok(FsError::NotEmpty);
                    }
                }
            }
            return Ok(crate::deferred(RetryReason::InodeMoving));
        }
        Ok(FsError::NotEmpty)
    }

    /// Fails with `Elsewhere` if another shard is responsible for a name. Also fails if `dir` is
    /// deleted, or is moving to another shard.
    pub fn check_shard_owns_dir_entry(&self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        self.check_name_in_this_shard(dir, name)?;
        self.inode(dir).map(drop)
    }

    /// Checks the new name of a rename from another shard. Returns the inode that it replaces.
    fn target_of_incoming_rename(
        &self,
        session: SessionId,
        NameInDir { dir, name }: NameInDir<'_>,
        flags: u32,
        is_dir: bool,
    ) -> FsResult<Option<LoadedInode>> {
        self.check_not_shutting_down()?;
        self.check_shard_serves_name(dir, name)?;
        let parent = self.dir_inode(dir)?;
        if parent.nlink == 0 {
            return Err(FsError::NotFound);
        }
        if parent.is_in_job_dir() {
            return Err(FsError::CrossDevice);
        }
        self.refuse_name_in_or_above_volume(&parent, name)?;
        self.check_not_delegated_to_other(&parent, session)?;
        self.check_name(dir, name)?;
        let target = match self.lookup_raw_dir_entry(dir, name)? {
            Some(_) if flags & RENAME_NOREPLACE != 0 => return Err(FsError::Exists),
            Some(id) => Some(self.inode(id)?),
            None => None,
        };
        if let Some(t) = &target {
            self.check_rename_target(session, is_dir, t)?;
            if self.keeps_written_target(flags) {
                self.check_is_not_written(t)?;
            }
        }
        Ok(target)
    }

    /// Returns the error with which the new name would refuse a rename from another shard, of a
    /// directory or else of a file. With it comes the ctime of the inode that has the name, so two
    /// equal results show that the refusal has held in between.
    pub fn refusal_of_incoming_rename(
        &self,
        session: SessionId,
        to: NameInDir<'_>,
        flags: u32,
        is_dir: bool,
    ) -> Option<(FsError, Option<UnixNanos>)> {
        use FsError::{CrossDevice, Exists, IsDirectory, NotDirectory, NotEmpty};
        let error = self.target_of_incoming_rename(session, to, flags, is_dir).err()?;
        let ctime = self.load_inode_of_raw_dir_entry(to.dir, to.name).ok().map(|n| n.ctime);
        matches!(error, CrossDevice | Exists | IsDirectory | NotDirectory | NotEmpty)
            .then_some((error, ctime))
    }

    /// Returns the inodes whose attributes must still be read from S3, among `inode` and everything
    /// below it.
    pub fn subtree_inodes_needing_s3_attrs(&self, inode: InodeId) -> FsResult<Vec<InodeId>> {
        self.subtree_inodes_where(&*self.inode(inode)?, |n| !n.has_loaded_s3_attrs)
    }

    /// The inodes of a subtree, its root included, that are dirty or being flushed. Fails with
    /// EXDEV if the subtree can't leave its shard, so that no upload is given up for it.
    pub fn subtree_dirty_inodes(&self, inode: InodeId) -> FsResult<Vec<InodeId>> {
        let mut dirty = Vec::new();
        for id in self.subtree_inodes(&*self.inode(inode)?)? {
            let found = self.find_inode(id)?;
            if found.as_ref().is_some_and(|n| n.hard_link_target().is_some() || n.has_hard_links())
            {
                return Err(FsError::CrossDevice);
            }
            dirty.extend(found.filter(|n| n.flush_phase != FlushPhase::Clean).map(|n| n.id));
        }
        Ok(dirty)
    }

    /// Files of a subtree, its root included, that have inline data.
    pub fn subtree_files_with_inline_data(&self, inode: InodeId) -> FsResult<Vec<InodeId>> {
        self.subtree_inodes_where(&*self.inode(inode)?, Inode::has_inline_data)
    }

    /// Returns up to `limit` renames that this metadata shard has committed, as pairs of
    /// transaction id and source shard. The source shard may not have learned of the commit yet.
    pub fn committed_rename_ids_and_sources(&self, limit: usize) -> FsResult<Vec<(u128, u8)>> {
        let all = self.scan_prefix(&[COMMITTED_TX_TABLE], None, limit);
        all.iter().map(|(k, v)| Ok((u128_at(k, 1)?, v.first().copied().unwrap_or(0)))).collect()
    }

    /// Returns all directories of the subtree at a name, which a rename of that name would move.
    pub fn directories_in_subtree(&self, dir: InodeId, name: &[u8]) -> FsResult<Vec<InodeId>> {
        let Some(root) = self.lookup_raw_dir_entry(dir, name)? else { return Ok(Vec::new()) };
        let Some(root) = self.find_inode(root)? else { return Ok(Vec::new()) };
        self.subtree_inodes_where(&root, Inode::is_dir)
    }

    fn subtree_inodes_where(
        &self,
        root: &Inode,
        is_wanted: fn(&Inode) -> bool,
    ) -> FsResult<Vec<InodeId>> {
        let mut found = Vec::new();
        for id in self.subtree_inodes(root)? {
            found.extend(self.find_inode(id)?.filter(|n| is_wanted(n)).map(|n| n.id));
        }
        Ok(found)
    }

    /// Number of renames from other shards so far.
    pub fn incoming_cross_shard_rename_count(&self) -> FsResult<u64> {
        self.counter(StateCounter::Renames)
    }

    /// Whether any prepared transaction hasn't ended.
    pub fn has_prepared_renames(&self) -> bool {
        self.has_key_with_prefix(&[PREPARED_TX_TABLE])
    }

    /// Whether this metadata shard has unfinished renames to or from other shards, or undelivered
    /// messages for other shards.
    pub fn has_pending_cross_shard_work(&self) -> bool {
        [PREPARED_TX_TABLE, COMMITTED_TX_TABLE, OUTGOING_SHARD_MESSAGE_TABLE]
            .iter()
            .any(|table| self.has_key_with_prefix(&[*table]))
    }

    /// Returns an inode and all inodes below it, each directory before its entries. Fails with
    /// EXDEV if they are more than one rename can move to another metadata shard.
    pub(super) fn subtree_inodes(&self, root: &Inode) -> FsResult<Vec<InodeId>> {
        let mut all = vec![root.id];
        if root.is_dir() {
            all.extend(self.next_subtree_inodes(
                &mut SubtreeWalkCursor::at_start_of_dir(root.id),
                CROSS_SHARD_RENAME_INODES_MAX,
            )?);
        }
        match all.len() <= CROSS_SHARD_RENAME_INODES_MAX {
            true => Ok(all),
            false => Err(FsError::CrossDevice),
        }
    }
}

pub(super) fn u128_at(bytes: &[u8], at: usize) -> FsResult<u128> {
    Ok(u128::from(u64_at(bytes, at)?) << 64 | u128::from(u64_at(bytes, at + 8)?))
}

impl CommandContext<'_> {
    /// Prepares a rename to another metadata shard: marks the subtree's inodes as moving, so that
    /// no client can use them.
    pub(crate) fn prepare_cross_shard_rename(
        &mut self,
        p: &PrepareCrossShardRename,
    ) -> FsResult<OpOutcome> {
        if let Some(prepared) = self.reader().prepared_rename(p.transaction_id)? {
            // This command is a retry: the rename is already prepared. The first attempt may still
            // be recalling the inode from clients' caches, and the retry must wait for that too
            // (R69). So read the inode. The leader delays a command's reply while any inode that
            // the command has read is being recalled.
            self.reader().find_inode(prepared.subtree_root)?;
            return Ok(OpOutcome::Done);
        }
        self.reader().check_not_shutting_down()?;
        self.reader().check_name_in_this_shard(p.source_dir, &p.source_name)?;
        let dir = self.reader().dir_inode(p.source_dir)?;
        self.reader().check_not_delegated_to_other(&dir, SessionId(0))?;
        let root = self.reader().load_inode_of_raw_dir_entry(p.source_dir, &p.source_name)?;
        self.reader().refuse_name_in_or_above_volume(&dir, &p.source_name)?;
        if root.dir.as_ref().is_some_and(|d| d.s3_unlisted_dir_count > 0) {
            return Err(crate::deferred(RetryReason::NeedsS3Listing));
        }
        if root.is_in_job_dir() {
            return Err(FsError::CrossDevice);
        }
        let all = self.reader().subtree_inodes(&root)?;
        let mut inline_bytes = 0;
        for id in &all {
            let n = self.reader().inode(*id)?;
            inline_bytes += u64::from(n.layout.inline_data_bytes);
            if n.hard_link_target().is_some() || n.has_hard_links() {
                return Err(FsError::CrossDevice);
            }
            n.check_has_loaded_s3_attrs()?;
            if n.is_being_flushed() {
                return Err(crate::deferred(RetryReason::FlushSealing));
            }
            self.reader().check_undelegated(&n)?;
        }
        if inline_bytes > CROSS_SHARD_INLINE_DATA_BYTES_MAX {
            return Err(crate::deferred(RetryReason::ExcessInlineData));
        }
        // Recall the source directory and all moving inodes from clients' caches. Otherwise a
        // client could still see the old name after the destination shard serves the new name
        // (R69).
        self.kv.recall_from_client_caches(p.source_dir);
        for id in all {
            self.kv.recall_from_client_caches(id);
            self.save_moving_shards_flag(id, true)?;
        }
        let prepared = OutgoingCrossShardRename {
            destination_shard: p.destination_shard,
            subtree_root: root.id,
            prepared_at: self.now,
        };
        self.kv.put_record(&key(PREPARED_TX_TABLE, &[&p.transaction_id.to_be_bytes()]), &prepared);
        Ok(OpOutcome::Done)
    }

    fn save_moving_shards_flag(&mut self, id: InodeId, moving: bool) -> FsResult<()> {
        match self.reader().find_inode(id)? {
            Some(mut n) => {
                n.set_is_moving_shards(moving);
                self.save_inode(n)
            }
            None => Ok(()),
        }
    }

    /// Finishes a rename to another metadata shard, on the source shard. After a commit the
    /// destination shard has the inodes, so this shard deletes its copies. After an abort it
    /// unlocks them.
    pub(crate) fn finish_cross_shard_rename(&mut self, tx: u128, committed: bool) -> FsResult<()> {
        let Some(p) = self.reader().prepared_rename(tx)? else { return Ok(()) };
        self.kv.delete(&key(PREPARED_TX_TABLE, &[&tx.to_be_bytes()]));
        let Some(root) = self.reader().find_inode(p.subtree_root)? else { return Ok(()) };
        let all = self.reader().subtree_inodes(&root)?;
        if !committed {
            return all.into_iter().try_for_each(|id| self.save_moving_shards_flag(id, false));
        }
        let (parent, is_dir) = (root.parent, root.is_dir());
        let mut named = Vec::with_capacity(all.len());
        for id in &all {
            let n = self.reader().find_inode(*id)?;
            named.extend(n.map(|n| self.reader().s3_key_of_inode(&n)).transpose()?.flatten());
        }
        for id in all.into_iter().rev() {
            self.delete_moved_inode(id, p.destination_shard, tx)?;
        }
        self.update_dir_times_and_nlink(parent, -i32::from(is_dir))?;
        named.iter().try_for_each(|s3_key| self.reevaluate_s3_object_delete(s3_key))
    }

    /// Answers a source shard that asks for the result of its rename transaction `tx`. Returns
    /// `true` if this metadata shard has committed the rename. Otherwise ensures that the rename
    /// can never be committed, and returns `false`.
    pub(crate) fn abort_rename_unless_committed(&mut self, tx: u128) -> bool {
        let committed = self.kv.get(&key(COMMITTED_TX_TABLE, &[&tx.to_be_bytes()])).is_some();
        if !committed {
            // Make the abort final: from now on, refuse to commit any rename that began before this
            // command. This also refuses unrelated renames that are in progress, which are then
            // retried.
            self.kv.set_counter(StateCounter::OldestTransaction, self.command_sequence);
        }
        committed
    }

    /// Forgets committed transactions, after the shards that prepared them have the result.
    pub(crate) fn forget_committed_transactions(&mut self, txs: &[u128]) {
        txs.iter().for_each(|tx| self.kv.delete(&key(COMMITTED_TX_TABLE, &[&tx.to_be_bytes()])));
    }

    /// Commits a rename that another shard prepared.
    pub(crate) fn commit_cross_shard_rename(
        &mut self,
        session: SessionId,
        tx: u128,
        begun: u64,
        payload: &[u8],
        to: NameInDir<'_>,
        flags: u32,
    ) -> FsResult<OpOutcome> {
        let NameInDir { dir, name } = to;
        if begun < self.reader().counter(StateCounter::OldestTransaction)? {
            return Err(crate::deferred(RetryReason::InodeMoving));
        }
        let payload: CrossShardRenamePayload = codec::decode(payload)
            .map_err(|_| FsError::Invalid("unreadable transaction".into()))?;
        let Some(first) = payload.moved_inodes.first() else {
            return invalid_request_error("an empty transaction");
        };
        if self.reader().map_version()? < payload.cluster_map_version {
            return Err(crate::deferred(RetryReason::InodeMoving));
        }
        let target =
            self.reader().target_of_incoming_rename(session, to, flags, first.inode.is_dir())?;
        for t in &payload.moved_inodes {
            if self.reader().find_inode(t.inode.id)?.is_some() {
                // An earlier rename has moved this inode out of this shard, but hasn't deleted the
                // local copy yet. Wait for that cleanup, which would otherwise delete the returning
                // inode.
                return Err(crate::deferred(RetryReason::InodeMoving));
            }
        }
        let below =
            first.inode.dir.as_ref().map_or(0, |d| 1 + d.longest_s3_key_suffix_bytes as usize);
        self.reader().check_s3_key_length(dir, name.len() + below)?;

        let (is_dir, root) = (first.inode.is_dir(), first.inode.id);
        let new_key =
            self.reader().join_s3_key(&self.reader().s3_prefix_of_dir(dir)?, name, is_dir)?;
        for t in payload.moved_inodes {
            let place = if t.inode.id == root { Some(to) } else { None };
            self.install_moved_inode(
                payload.source_shard,
                t,
                place,
                &payload.sessions_with_open_handles,
            )?;
        }
        self.update_longest_s3_key_suffix(dir, name.len() + below)?;
        self.update_dir_times_and_nlink(dir, i32::from(is_dir))?;
        if let Some(t) = target {
            self.unlink_for_client(t.id, Some(&new_key))?;
            if t.is_dir() {
                self.update_inode(dir, |d| d.nlink = d.nlink.saturating_sub(1))?;
            }
        }
        self.reevaluate_s3_object_delete(&new_key)?;
        self.kv.put(&key(COMMITTED_TX_TABLE, &[&tx.to_be_bytes()]), &[payload.source_shard]);
        self.kv.increment_counter(StateCounter::Renames)?;
        Ok(OpOutcome::Done)
    }
}
