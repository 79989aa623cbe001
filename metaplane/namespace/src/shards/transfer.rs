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
//! A file's S3 object stays at its old key until the file is uploaded under the new name. The
//! source shard stays responsible for the old key (R63), and deletes the object when a
//! [`ShardMessage`] asks for that. Messages are resent until they are acknowledged, and each is
//! applied once.

use crate::StateReader;
use crate::bucket::key_state::{ExpectedObject, S3KeyState};
use crate::clients::lock::LockedRange;
use crate::flush::walks::SubtreeWalkCursor;
use crate::nodes::map::invalid_request_error;
use crate::state::client_records::OpenFileHandle;
use crate::state::counters::StateCounter;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::*;
use crate::tree::directory::check_name;
use ebb_dataplane_protocol::{BackingObject, HandleId, InodeId, MapVersion, SessionId, codec};
use ebb_metaplane_protocol::command::{OpOutcome, PrepareCrossShardRename};
use ebb_metaplane_protocol::op::RENAME_NOREPLACE;
use ebb_metaplane_protocol::rights::SessionTokenInfo;
use ebb_metaplane_protocol::shards::{ShardMessage, ShardMessageBody, shard_of_s3_key};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::xattr::Xattrs;
use ebb_metaplane_protocol::{FsError, FsResult, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum number of inodes that one rename moves to another metadata shard. The inodes travel in
/// one Raft log entry, so `CROSS_SHARD_RENAME_BYTES_MAX` also limits their encoded size. A larger
/// rename fails with EXDEV.
const CROSS_SHARD_RENAME_INODES_MAX: usize = 10_000;
const CROSS_SHARD_RENAME_BYTES_MAX: usize = 2 << 20;
/// Maximum bytes of inline data in a rename between metadata shards. With more, the files are
/// flushed to S3 first.
const CROSS_SHARD_INLINE_DATA_BYTES_MAX: u64 = 256 << 10;

/// A dummy inode id for restoring a namespace dump. A file can be in one metadata shard while
/// another shard manages its S3 key. The key's shard doesn't know the file's inode id, and records
/// this id instead.
pub(crate) const OTHER_SHARD_PLACEHOLDER_INODE: InodeId = InodeId(0);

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

/// The history of an inode that renames have moved between metadata shards. It lists the inode's
/// previous shards, and says whether one of them still manages the inode's S3 object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct InodeShardHistory {
    /// The metadata shards that stored this inode earlier. Each of them still redirects requests
    /// for the inode.
    pub(crate) former_owner_shards: Vec<u8>,
    /// The inode's S3 object, while that object is still at an old path that another metadata shard
    /// is responsible for.
    pub(crate) s3_object_in_other_shard: Option<S3ObjectInOtherShard>,
}

/// The S3 object of a file that was renamed to this metadata shard. The object is still at its old
/// key, and only the shard of the old path may change or delete it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct S3ObjectInOtherShard {
    s3_key: String,
    /// The id of the inode that this object belongs to, as recorded by the metadata shard of the
    /// file's old path.
    inode_in_key_shard: InodeId,
    /// The transaction id of the rename that moved the file out of the metadata shard of its old
    /// path.
    move_transaction_id: u128,
}

impl S3ObjectInOtherShard {
    fn into_s3_key_released_event(self) -> ShardMessageBody {
        ShardMessageBody::Released {
            key: self.s3_key,
            inode: self.inode_in_key_shard,
            tx: self.move_transaction_id,
        }
    }
}

/// An inode that a rename sends to another metadata shard, with its extended attributes, open
/// handles and locks.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
struct MovedInode {
    inode: Inode,
    xattrs: Xattrs,
    handles: Vec<(HandleId, OpenFileHandle)>,
    locks: Vec<LockedRange>,
    shard_history: InodeShardHistory,
}

/// The data that a rename sends to the destination metadata shard: the moved inodes (directories
/// first), and the client sessions that have any of them open.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
struct CrossShardRenamePayload {
    source_shard: u8,
    /// The version of the source shard's cluster map. The destination shard must have at least this
    /// version, or its flushes would ask the wrong data nodes for the files' dirty data (R67).
    cluster_map_version: MapVersion,
    moved_inodes: Vec<MovedInode>,
    sessions_with_open_handles: Vec<(SessionId, u128, String, Option<SessionTokenInfo>)>,
}

impl StateReader<'_> {
    /// Returns the rename to another metadata shard that has the transaction id `tx`. Returns
    /// `None` unless this shard has prepared the rename (phase one of a two-phase commit), and not
    /// finished it yet.
    pub(crate) fn prepared_rename(&self, tx: u128) -> FsResult<Option<OutgoingCrossShardRename>> {
        let record = self.0.get(&key(PREPARED_TX_TABLE, &[&tx.to_be_bytes()]));
        record
            .map(|v| codec::decode(&v).map_err(|_| corrupt_record_error("transaction")))
            .transpose()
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
            let p: OutgoingCrossShardRename =
                codec::decode(&v).map_err(|_| corrupt_record_error("transaction"))?;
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
            return Ok(crate::retry_later_error(crate::why::RETRY_REASON_INODE_MOVING_SHARDS));
        }
        Ok(FsError::NotEmpty)
    }

    /// Fails with `Elsewhere` if another shard is responsible for a name.
    pub fn check_shard_owns_dir_entry(&self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        self.check_name_in_this_shard(dir, name)?;
        self.inode(dir).map(drop)
    }

    /// Returns the inodes whose attributes must still be read from S3, among `inode` and everything
    /// below it.
    pub fn subtree_inodes_needing_s3_attrs(&self, inode: InodeId) -> FsResult<Vec<InodeId>> {
        let mut due = Vec::new();
        for id in self.subtree_inodes(&*self.inode(inode)?)? {
            due.extend(self.find_inode(id)?.filter(|n| !n.has_loaded_s3_attrs).map(|n| n.id));
        }
        Ok(due)
    }

    /// Files of a subtree, its root included, that have inline data.
    pub fn subtree_files_with_inline_data(&self, inode: InodeId) -> FsResult<Vec<InodeId>> {
        let mut files = Vec::new();
        for id in self.subtree_inodes(&*self.inode(inode)?)? {
            files.extend(self.find_inode(id)?.filter(|n| n.has_inline_data()).map(|n| n.id));
        }
        Ok(files)
    }

    /// Returns up to `limit` renames that this metadata shard has committed, as pairs of
    /// transaction id and source shard. The source shard may not have learned of the commit yet.
    pub fn committed_rename_ids_and_sources(&self, limit: usize) -> FsResult<Vec<(u128, u8)>> {
        let all = self.scan_prefix(&[COMMITTED_TX_TABLE], None, limit);
        all.iter().map(|(k, v)| Ok((u128_at(k, 1)?, v.first().copied().unwrap_or(0)))).collect()
    }

    /// Returns the metadata shard to which an inode has moved from this shard, if any.
    pub(crate) fn redirect_shard_for_moved_inode(&self, inode: InodeId) -> Option<u8> {
        self.0.get(&key(REDIRECT_SHARD_BY_INODE_TABLE, &[&be_bytes(inode.0)]))?.first().copied()
    }

    /// The shard that a handle's file moved to.
    pub(crate) fn redirect_shard_for_handle(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> Option<u8> {
        self.0
            .get(&key(
                REDIRECT_SHARD_BY_HANDLE_TABLE,
                &[&be_bytes(session.0), &be_bytes(handle.0)],
            ))?
            .first()
            .copied()
    }

    /// Refuses a handle whose file has moved to another shard. Returns `Again` while the file is
    /// moving.
    pub(crate) fn check_handle_in_this_shard(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> FsResult<()> {
        let shard = self.shard()?;
        if !shard.has_other_shards() {
            return Ok(());
        }
        match self.redirect_shard_for_handle(session, handle) {
            Some(to) => Err(shard.redirect_error(to)),
            None => self.check_handle_not_moving_shards(session, handle),
        }
    }

    /// Fails with the retryable error `Again` while the file that is open through `handle` is
    /// moving to another metadata shard.
    pub(crate) fn check_handle_not_moving_shards(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> FsResult<()> {
        match self.find_open_handle(session, handle)? {
            Some(h) => self.check_inode_not_moving_shards(h.inode),
            None => Ok(()),
        }
    }

    /// Returns `Again` while an inode is moving to another shard.
    pub(crate) fn check_inode_not_moving_shards(&self, inode: InodeId) -> FsResult<()> {
        match self.find_inode(inode)? {
            Some(n) if n.is_moving_shards() => {
                Err(crate::retry_later_error(crate::why::RETRY_REASON_INODE_MOVING_SHARDS))
            }
            _ => Ok(()),
        }
    }

    /// Returns the transaction id of the rename that moved a file to another metadata shard, and
    /// left the file's object behind at `s3_key`. Returns 0 if there was no such rename.
    fn move_transaction_of_s3_key(&self, s3_key: &str) -> FsResult<u128> {
        match self.0.get(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()])) {
            Some(v) if v.len() > 8 => u128_at(&v, 8),
            _ => Ok(0),
        }
    }

    pub(crate) fn shard_history_of_inode(
        &self,
        inode: InodeId,
    ) -> FsResult<Option<InodeShardHistory>> {
        let record = self.0.get(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]));
        record
            .map(|v| codec::decode(&v).map_err(|_| corrupt_record_error("provenance")))
            .transpose()
    }

    /// Returns the metadata shards that stored an inode before renames moved it to this shard.
    /// Clients may still have the file open for reading under a lease from those shards' leaders
    /// (R95).
    pub fn former_owner_shards_of_inode(&self, inode: InodeId) -> FsResult<Vec<u8>> {
        if !self.shard()?.has_other_shards() {
            return Ok(Vec::new());
        }
        Ok(self.shard_history_of_inode(inode)?.unwrap_or_default().former_owner_shards)
    }

    /// Returns all directories of the subtree at a name, which a rename of that name would move.
    pub fn directories_in_subtree(&self, dir: InodeId, name: &[u8]) -> FsResult<Vec<InodeId>> {
        let mut dirs = Vec::new();
        if let Some(root) = self.lookup_raw_dir_entry(dir, name)?
            && let Some(root) = self.find_inode(root)?
        {
            for id in self.subtree_inodes(&root)? {
                dirs.extend(self.find_inode(id)?.filter(|n| n.is_dir()).map(|n| n.id));
            }
        }
        Ok(dirs)
    }

    /// Returns the inodes that the prepared rename transaction `tx` moves to another metadata
    /// shard.
    pub fn inodes_moved_by_transaction(&self, tx: u128) -> FsResult<BTreeSet<InodeId>> {
        let Some(prepared) = self.prepared_rename(tx)? else { return Ok(BTreeSet::new()) };
        let Some(root) = self.find_inode(prepared.subtree_root)? else {
            return Ok(BTreeSet::new());
        };
        Ok(BTreeSet::from_iter(self.subtree_inodes(&root)?))
    }

    /// Returns up to `limit` messages that wait for delivery to other metadata shards, oldest
    /// first.
    pub fn outgoing_shard_messages(&self, limit: usize) -> FsResult<Vec<ShardMessage>> {
        let all = self.scan_prefix(&[OUTGOING_SHARD_MESSAGE_TABLE], None, limit);
        all.iter()
            .map(|(_, v)| codec::decode(v).map_err(|_| corrupt_record_error("message")))
            .collect()
    }

    /// Returns the serial number of the last message queued for another metadata shard.
    pub fn last_shard_message_number(&self) -> FsResult<u64> {
        self.counter(StateCounter::NextMessage)
    }

    /// Returns the S3 keys that this metadata shard is asking other shards to delete, in messages
    /// that aren't delivered yet. Considers only messages with serial numbers up to
    /// `last_message_sequence`.
    pub fn pending_cross_shard_key_deletes(
        &self,
        last_message_sequence: u64,
    ) -> FsResult<Vec<String>> {
        let untaken = self
            .outgoing_shard_messages(usize::MAX)?
            .into_iter()
            .filter(|m| m.message_sequence <= last_message_sequence);
        Ok(untaken.filter_map(|m| m.body.released_s3_key().map(str::to_owned)).collect())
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
    fn subtree_inodes(&self, root: &Inode) -> FsResult<Vec<InodeId>> {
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

    /// Encodes the inodes that a rename transaction moves, to send them to the destination metadata
    /// shard. Returns `Again` while notifications about these inodes are queued for data nodes,
    /// because only one shard's leader at a time may notify the nodes about a file.
    pub fn encode_cross_shard_rename(&self, move_transaction_id: u128) -> FsResult<Vec<u8>> {
        // The transaction was aborted meanwhile; the rename begins again.
        let gone = || crate::retry_later_error(crate::why::RETRY_REASON_INODE_MOVING_SHARDS);
        let root = self.prepared_rename(move_transaction_id)?.ok_or_else(gone)?.subtree_root;
        let root = self.find_inode(root)?.ok_or_else(gone)?;
        let all = self.subtree_inodes(&root)?;
        let moving: BTreeSet<InodeId> = all.iter().copied().collect();
        let mut after_id = 0;
        loop {
            let page = self.queued_notifications_to_primaries(after_id, 1_000)?;
            let Some((last, _)) = page.last() else { break };
            after_id = *last;
            if page.iter().any(|(_, notice)| moving.contains(&notice.inode())) {
                return Err(crate::retry_later_error(crate::why::RETRY_REASON_TOO_MANY_TRUNCATES));
            }
        }
        let source_shard = self.shard()?.index;
        let cluster_map_version = self.map_version()?;
        let mut payload = CrossShardRenamePayload {
            source_shard,
            cluster_map_version,
            moved_inodes: Vec::new(),
            sessions_with_open_handles: Vec::new(),
        };
        for id in all {
            let n = self.find_inode(id)?.ok_or_else(|| corrupt_record_error("inode"))?;
            if !n.layout.truncates.is_empty() {
                return Err(crate::retry_later_error(crate::why::RETRY_REASON_TOO_MANY_TRUNCATES));
            }
            let mut shard_history = self.shard_history_of_inode(id)?.unwrap_or_default();
            if shard_history.s3_object_in_other_shard.is_none() {
                let remote = |b: &BackingObject| S3ObjectInOtherShard {
                    s3_key: b.key.clone(),
                    inode_in_key_shard: id,
                    move_transaction_id,
                };
                shard_history.s3_object_in_other_shard =
                    n.layout.backing_object.as_ref().map(remote);
            }
            let mut handles = Vec::new();
            for (k, v) in
                self.scan_prefix(&key(HANDLES_BY_INODE_TABLE, &[&be_bytes(id.0)]), None, usize::MAX)
            {
                let (handle, session) = (HandleId(u64_at(&k, 9)?), SessionId(u64_at(&v, 0)?));
                handles.extend(self.find_open_handle(session, handle)?.map(|h| (handle, h)));
                if payload.sessions_with_open_handles.iter().all(|(s, ..)| *s != session)
                    && let Some((client, label, holder)) = self.session_client_info(session)?
                {
                    payload.sessions_with_open_handles.push((session, client, label, holder));
                }
            }
            let (xattrs, locks) = (self.xattrs(&n)?, self.locks(id)?);
            let mut inode = (*n).clone();
            inode.layout = self.layout_of(&n)?;
            payload.moved_inodes.push(MovedInode { inode, xattrs, handles, locks, shard_history });
        }
        let payload = codec::encode(&payload);
        if payload.len() > CROSS_SHARD_RENAME_BYTES_MAX {
            Err(FsError::CrossDevice)
        } else {
            Ok(payload)
        }
    }
}

fn u128_at(bytes: &[u8], at: usize) -> FsResult<u128> {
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
            return Err(crate::retry_later_error(crate::why::RETRY_REASON_NEEDS_S3_LISTING));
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
            if !n.has_loaded_s3_attrs {
                return Err(crate::retry_later_error(crate::why::RETRY_REASON_NEEDS_S3_ATTRS));
            }
            if n.flush_phase.encode_for_dirty_queue() > 0 {
                return Err(crate::retry_later_error(crate::why::RETRY_REASON_FLUSH_SEALING));
            }
            self.reader().check_undelegated(&n)?;
        }
        if inline_bytes > CROSS_SHARD_INLINE_DATA_BYTES_MAX {
            return Err(crate::retry_later_error(crate::why::RETRY_REASON_EXCESS_INLINE_DATA));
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
        self.kv.put(
            &key(PREPARED_TX_TABLE, &[&p.transaction_id.to_be_bytes()]),
            &codec::encode(&prepared),
        );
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

    /// Deletes this shard's copy of an inode that has moved to the metadata shard `to`. Records the
    /// new shard, to redirect requests. The inode's S3 object stays, because the moved file still
    /// uses it.
    fn delete_moved_inode(&mut self, id: InodeId, to: u8, tx: u128) -> FsResult<()> {
        let Some(n) = self.reader().find_inode(id)? else { return Ok(()) };
        for (k, v) in self.reader().scan_prefix(
            &key(HANDLES_BY_INODE_TABLE, &[&be_bytes(id.0)]),
            None,
            usize::MAX,
        ) {
            let (handle, session) = (HandleId(u64_at(&k, 9)?), SessionId(u64_at(&v, 0)?));
            self.kv.delete(&key(HANDLE_TABLE, &[&be_bytes(handle.0)]));
            self.kv.delete(&key(
                HANDLES_BY_SESSION_TABLE,
                &[&be_bytes(session.0), &be_bytes(id.0), &be_bytes(handle.0)],
            ));
            self.kv.delete(&key(
                LOCKED_INODES_BY_SESSION_TABLE,
                &[&be_bytes(session.0), &be_bytes(id.0)],
            ));
            self.kv.delete(&k);
            self.kv.put(
                &key(REDIRECT_SHARD_BY_HANDLE_TABLE, &[&be_bytes(session.0), &be_bytes(handle.0)]),
                &[to],
            );
            self.update_session(session, |s| {
                s.open_handle_count = s.open_handle_count.saturating_sub(1)
            })?;
        }
        self.put_locks(id, &[])?;
        // Read the state of the file's S3 key before deleting the inode, because the object's etag
        // in that state comes from the inode's record.
        let owned = n.layout.backing_object.as_ref().map(|b| b.key.clone());
        let mut state = None;
        if let Some(at) = owned
            && self.reader().inode_backed_by_s3_key(&at)? == Some(id)
        {
            state = Some((self.reader().stored_or_derived_s3_key_state(&at)?, at));
        }
        self.delete_entry(n.parent, &n.name);
        self.kv.delete(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(id.0)]));
        self.delete_inode_records(n)?;
        if let Some((state, at)) = state {
            self.save_s3_key_state(&at, &state)?;
            self.kv.put(
                &key(INODE_BY_S3_KEY_TABLE, &[at.as_bytes()]),
                &[&be_bytes(id.0)[..], &tx.to_be_bytes()].concat(),
            );
        }
        self.kv.put(&key(REDIRECT_SHARD_BY_INODE_TABLE, &[&be_bytes(id.0)]), &[to]);
        Ok(())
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
            return Err(crate::retry_later_error(crate::why::RETRY_REASON_INODE_MOVING_SHARDS));
        }
        let payload: CrossShardRenamePayload = codec::decode(payload)
            .map_err(|_| FsError::Invalid("unreadable transaction".into()))?;
        let Some(first) = payload.moved_inodes.first() else {
            return invalid_request_error("an empty transaction");
        };
        if self.reader().map_version()? < payload.cluster_map_version {
            return Err(crate::retry_later_error(crate::why::RETRY_REASON_INODE_MOVING_SHARDS));
        }
        self.reader().check_not_shutting_down()?;
        self.reader().check_shard_serves_name(dir, name)?;
        let parent = self.reader().dir_inode(dir)?;
        if parent.nlink == 0 {
            return Err(FsError::NotFound);
        }
        if parent.is_in_job_dir() {
            return Err(FsError::CrossDevice);
        }
        self.reader().refuse_name_in_or_above_volume(&parent, name)?;
        self.reader().check_not_delegated_to_other(&parent, session)?;
        check_name(dir, name)?;
        let target = match self.reader().lookup_raw_dir_entry(dir, name)? {
            Some(_) if flags & RENAME_NOREPLACE != 0 => return Err(FsError::Exists),
            Some(id) => Some(self.reader().inode(id)?),
            None => None,
        };
        if let Some(t) = &target {
            self.reader().check_rename_target(session, first.inode.is_dir(), t)?;
        }
        for t in &payload.moved_inodes {
            if self.reader().find_inode(t.inode.id)?.is_some() {
                // An earlier rename has moved this inode out of this shard, but hasn't deleted the
                // local copy yet. Wait for that cleanup, which would otherwise delete the returning
                // inode.
                return Err(crate::retry_later_error(crate::why::RETRY_REASON_INODE_MOVING_SHARDS));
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
            self.unlink_inode(t.id, Some(&new_key))?;
            if t.is_dir() {
                self.update_inode(dir, |d| d.nlink = d.nlink.saturating_sub(1))?;
            }
        }
        self.reevaluate_s3_object_delete(&new_key)?;
        self.kv.put(&key(COMMITTED_TX_TABLE, &[&tx.to_be_bytes()]), &[payload.source_shard]);
        self.kv.increment_counter(StateCounter::Renames)?;
        Ok(OpOutcome::Done)
    }

    /// Stores an inode that a rename has moved here from the metadata shard `from`. `place` is the
    /// inode's new directory and name. It is `None` for an inode below a renamed directory, which
    /// keeps its parent and name.
    fn install_moved_inode(
        &mut self,
        from: u8,
        t: MovedInode,
        place: Option<NameInDir<'_>>,
        sessions: &[(SessionId, u128, String, Option<SessionTokenInfo>)],
    ) -> FsResult<()> {
        let (mut n, own) = (t.inode, self.reader().shard()?);
        let id = n.id;
        n.set_is_moving_shards(false);
        n.set_has_xattrs(false);
        if let Some(NameInDir { dir, name }) = place {
            (n.parent, n.name) = (dir, name.to_vec());
            n.advance_ctime(self.now);
        }
        if n.is_file() {
            // For a file that was imported from S3, this field may hold a tag that all of the
            // file's hard links share. Clear it, because the index of these tags stays in the
            // source shard.
            n.kind_specific_data.clear();
        }
        n.mark_dirty(self.now);
        self.put_xattrs(&mut n, &t.xattrs);
        self.put_inline_data(id, &std::mem::take(&mut n.layout.inline_data));
        self.put_entry(n.parent, &n.name, id);
        // Record the file as dirty since the very beginning, by saving it with the command sequence
        // number set to 0. A data node that was lost before this rename may have the only copy of
        // the file's dirty data. With a later number the file would be overlooked, and the lost
        // node could be replaced by an empty one (R24).
        let sequence = std::mem::take(&mut self.command_sequence);
        let saved = self.save_inode(LoadedInode::from_new_inode(n));
        self.command_sequence = sequence;
        saved?;

        let mut history = t.shard_history;
        history.former_owner_shards.retain(|shard| *shard != own.index);
        if !history.former_owner_shards.contains(&from) {
            history.former_owner_shards.push(from);
        }
        if history
            .s3_object_in_other_shard
            .as_ref()
            .is_some_and(|o| shard_of_s3_key(&o.s3_key, own.shard_count) == own.index)
        {
            // The inode has moved back to the metadata shard that is responsible for its S3
            // object's key. So no other shard is involved in deleting that object.
            history.s3_object_in_other_shard = None;
        }
        self.kv
            .put(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(id.0)]), &codec::encode(&history));
        self.kv.delete(&key(REDIRECT_SHARD_BY_INODE_TABLE, &[&be_bytes(id.0)]));

        let mut writers_ended = false;
        for (handle, h) in t.handles {
            self.kv.delete(&key(
                REDIRECT_SHARD_BY_HANDLE_TABLE,
                &[&be_bytes(h.session.0), &be_bytes(handle.0)],
            ));
            if !self.reader().session_exists(h.session)? {
                let known = sessions.iter().find(|(session, ..)| *session == h.session);
                match known.filter(|_| !own.is_first_shard()) {
                    Some((session, client, label, holder)) => {
                        self.insert_new_session(*session, *client, label, *holder)?
                    }
                    None => {
                        writers_ended |= h.was_granted_write_access;
                        continue;
                    }
                }
            }
            self.put_handle(handle, &h);
            self.kv.put(
                &key(HANDLES_BY_INODE_TABLE, &[&be_bytes(id.0), &be_bytes(handle.0)]),
                &be_bytes(h.session.0),
            );
            self.update_session(h.session, |s| s.open_handle_count += 1)?;
        }
        let locks: Vec<LockedRange> = t
            .locks
            .into_iter()
            .filter(|l| self.reader().is_open_by_session(l.session, id))
            .collect();
        for lock in &locks {
            self.kv.put(
                &key(LOCKED_INODES_BY_SESSION_TABLE, &[&be_bytes(lock.session.0), &be_bytes(id.0)]),
                &[],
            );
        }
        self.put_locks(id, &locks)?;
        if writers_ended { self.fence_current_writers(id) } else { Ok(()) }
    }

    /// Asks another metadata shard to delete the object at `s3_key`. Does nothing unless a rename
    /// has moved `inode` to this shard, and has left the inode's object behind at that key.
    pub(crate) fn request_delete_in_other_shard(
        &mut self,
        s3_key: &str,
        inode: InodeId,
    ) -> FsResult<()> {
        let shard = self.reader().shard()?;
        if !shard.has_other_shards() {
            return Ok(());
        }
        let Some(mut history) = self.reader().shard_history_of_inode(inode)? else { return Ok(()) };
        let Some(object) = history.s3_object_in_other_shard.take_if(|o| o.s3_key == s3_key) else {
            return Ok(());
        };
        self.kv.put(
            &key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]),
            &codec::encode(&history),
        );
        self.queue_message_to_shard(
            shard_of_s3_key(&object.s3_key, shard.shard_count),
            object.into_s3_key_released_event(),
        )
    }

    /// Removes and returns the record which says that another metadata shard still manages an
    /// inode's S3 object. When a file has lost its dirty data, a new inode replaces the old one.
    /// The caller uses this function to carry the record over to the new inode.
    pub(crate) fn detach_other_shard_s3_object(
        &mut self,
        inode: InodeId,
    ) -> FsResult<Option<S3ObjectInOtherShard>> {
        let Some(mut history) = self.reader().shard_history_of_inode(inode)? else {
            return Ok(None);
        };
        let object = history.s3_object_in_other_shard.take();
        self.kv.put(
            &key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]),
            &codec::encode(&history),
        );
        Ok(object)
    }

    /// Records that another metadata shard still manages the S3 object of `inode`. If `inode`
    /// doesn't use the object, asks that shard to delete the object instead.
    ///
    /// `inode` replaces the inode of a file that has lost its dirty data. `object` was taken from
    /// the old inode with [`Self::detach_other_shard_s3_object`].
    pub(crate) fn attach_other_shard_s3_object(
        &mut self,
        inode: InodeId,
        object: S3ObjectInOtherShard,
    ) -> FsResult<()> {
        let n = self.reader().inode(inode)?;
        if n.layout.backing_object.as_ref().is_none_or(|b| b.key != object.s3_key) {
            let to = shard_of_s3_key(&object.s3_key, self.reader().shard()?.shard_count);
            return self.queue_message_to_shard(to, object.into_s3_key_released_event());
        }
        self.kv.delete(&key(INODE_BY_S3_KEY_TABLE, &[object.s3_key.as_bytes()]));
        let history = InodeShardHistory {
            former_owner_shards: Vec::new(),
            s3_object_in_other_shard: Some(object),
        };
        self.kv.put(
            &key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]),
            &codec::encode(&history),
        );
        Ok(())
    }

    /// Records that the object at `s3_key` belongs to `inode`, while a namespace dump is restored.
    ///
    /// If the file was renamed shortly before the dump, `s3_key` may be its former path, which
    /// another metadata shard may manage. The other shard then deletes the object once the file is
    /// uploaded under its current path.
    pub(crate) fn load_s3_object_from_dump(
        &mut self,
        s3_key: &str,
        inode: InodeId,
    ) -> FsResult<()> {
        let shard = self.reader().shard()?;
        if !shard.has_other_shards() || shard_of_s3_key(s3_key, shard.shard_count) == shard.index {
            self.set_s3_key_owner(s3_key, inode);
            return Ok(());
        }
        let s3_object_in_other_shard = Some(S3ObjectInOtherShard {
            s3_key: s3_key.to_owned(),
            inode_in_key_shard: OTHER_SHARD_PLACEHOLDER_INODE,
            move_transaction_id: 0,
        });
        let history =
            InodeShardHistory { former_owner_shards: Vec::new(), s3_object_in_other_shard };
        self.kv.put(
            &key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]),
            &codec::encode(&history),
        );
        Ok(())
    }

    /// Records, while a namespace dump is restored, that a file in another metadata shard still
    /// uses the object at `s3_key`. Does nothing unless this shard is responsible for the key.
    pub(crate) fn load_s3_object_of_remote_inode(
        &mut self,
        s3_key: &str,
        etag: &str,
    ) -> FsResult<()> {
        let shard = self.reader().shard()?;
        if shard_of_s3_key(s3_key, shard.shard_count) != shard.index
            || self.reader().inode_backed_by_s3_key(s3_key)?.is_some()
        {
            return Ok(());
        }
        let state = self.reader().stored_or_derived_s3_key_state(s3_key)?;
        self.set_s3_key_owner(s3_key, OTHER_SHARD_PLACEHOLDER_INODE);
        self.save_s3_key_state(
            s3_key,
            &S3KeyState { expected_s3_object: ExpectedObject::Etag(etag.to_owned()), ..state },
        )
    }

    /// Announces an inode's deletion to the metadata shards that stored the inode earlier, so that
    /// they stop redirecting requests for it.
    pub(crate) fn notify_former_shards_of_delete(&mut self, inode: InodeId) -> FsResult<()> {
        if !self.reader().shard()?.has_other_shards() {
            return Ok(());
        }
        let Some(history) = self.reader().shard_history_of_inode(inode)? else { return Ok(()) };
        self.kv.delete(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]));
        history.former_owner_shards.iter().try_for_each(|shard| {
            self.queue_message_to_shard(*shard, ShardMessageBody::Ended(inode))
        })
    }

    pub(crate) fn queue_message_to_shard(
        &mut self,
        destination_shard: u8,
        body: ShardMessageBody,
    ) -> FsResult<()> {
        let message_sequence = self.kv.increment_counter(StateCounter::NextMessage)?;
        let message = ShardMessage { message_sequence, destination_shard, body };
        self.kv.put(
            &key(OUTGOING_SHARD_MESSAGE_TABLE, &[&be_bytes(message_sequence)]),
            &codec::encode(&message),
        );
        Ok(())
    }

    /// Applies messages from another metadata shard in order, and skips those applied before.
    pub(crate) fn apply_shard_messages(
        &mut self,
        from: u8,
        messages: &[ShardMessage],
    ) -> FsResult<()> {
        for message in messages {
            // Refuse all the messages if one concerns an inode that is moving to another shard,
            // because the local copy of that inode may be outdated. The sending shard retries after
            // the move.
            match &message.body {
                ShardMessageBody::Released { inode, .. } => {
                    self.reader().check_inode_not_moving_shards(*inode)?
                }
                ShardMessageBody::Closed(session, handle) => {
                    self.reader().check_handle_not_moving_shards(*session, *handle)?;
                }
                ShardMessageBody::Ended(_) => {}
            }
        }
        let place = key(LAST_MESSAGE_FROM_SHARD_TABLE, &[&[from]]);
        let mut last = self.kv.get(&place).map_or(Ok(0), |v| u64_at(&v, 0))?;
        for message in messages {
            if message.message_sequence <= last {
                continue;
            }
            last = message.message_sequence;
            match &message.body {
                ShardMessageBody::Ended(inode) => {
                    self.kv.delete(&key(REDIRECT_SHARD_BY_INODE_TABLE, &[&be_bytes(inode.0)]))
                }
                ShardMessageBody::Closed(session, handle) => {
                    self.close_handle_in_owning_shard(*session, *handle)?
                }
                ShardMessageBody::Released { key: s3_key, inode, tx } => {
                    if self.reader().move_transaction_of_s3_key(s3_key)? != *tx {
                        continue;
                    }
                    let backing = self
                        .reader()
                        .find_inode(*inode)?
                        .and_then(|n| n.layout.backing_object.clone());
                    if backing.is_none_or(|b| b.key != *s3_key) {
                        self.release_s3_key_for_delete(s3_key, *inode)?;
                    }
                }
            }
        }
        self.kv.put(&place, &be_bytes(last));
        Ok(())
    }

    /// Deletes outgoing messages that the other metadata shards have applied.
    pub(crate) fn delete_delivered_shard_messages(&mut self, numbers: &[u64]) {
        numbers
            .iter()
            .for_each(|n| self.kv.delete(&key(OUTGOING_SHARD_MESSAGE_TABLE, &[&be_bytes(*n)])));
    }
}
