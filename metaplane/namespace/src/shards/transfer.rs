//! Renames from one metadata shard to another (PROTOCOL R64 to R66). A file, or a directory with
//! all that is below it, moves to another state machine unchanged: open, locked or dirty, and with
//! the same ids for clients and data nodes.
//!
//! A two-phase commit with two participants, where the shard of the new name decides (presumed
//! abort: Mohan, Lindsay and Obermarck, 1986):
//!
//! 1. *Prepare*, in the old shard: locks everything that moves. No client can read or change it, so
//!    no client finds it in two places, or in none.
//! 2. *Commit*, in the new shard: one command with the payload. When it is applied, the rename has
//!    happened, and the client gets its reply.
//! 3. *Finish*, in the old shard: deletes what moved, and notes where it went. If the transaction
//!    was not committed, unlocks it.
//!
//! If the old shard gets no result, it asks for it ([`CommandContext::abort_rename_unless_committed`]). A rename that
//! isn't committed by then never will be.
//!
//! Objects stay where they are until they are stored under the new name. The old shard keeps the
//! key (R63), and deletes the object after a message ([`ShardMessage`]). Messages are sent until
//! they are taken, and each is taken once.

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
use ebb_metaplane_protocol::shards::{ShardMessage, ShardMessageEvent, shard_of_s3_key};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::xattr::Xattrs;
use ebb_metaplane_protocol::{FsError, FsResult, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum number of inodes that one rename moves to another metadata shard. The next constant
/// limits their encoded size, as they travel in one log entry. Larger renames get EXDEV.
const CROSS_SHARD_RENAME_INODES_MAX: usize = 10_000;
const CROSS_SHARD_RENAME_BYTES_MAX: usize = 2 << 20;
/// Maximum bytes of inline data in a rename between metadata shards. With more, the files are
/// flushed to S3 first.
const CROSS_SHARD_INLINE_BYTES_MAX: u64 = 256 << 10;

/// Placeholder owner of an S3 object whose inode was loaded from a dump into another shard.
pub(crate) const OTHER_SHARD_PLACEHOLDER_INODE: InodeId = InodeId(0);

/// A rename to another metadata shard that is prepared here (phase one of a two-phase commit).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OutgoingCrossShardRename {
    /// The metadata shard of the new name, which commits the rename.
    pub destination_shard: u8,
    /// The inode that moves, with all that is below it.
    pub(crate) subtree_root: InodeId,
    /// When the rename was prepared.
    pub prepared_at: UnixNanos,
}

/// The history of an inode that has moved here from another metadata shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct InodeShardMoves {
    /// The metadata shards that had the inode before, and redirect requests for it.
    pub(crate) previous_shards: Vec<u8>,
    /// The inode's object, if it is at a key of another shard.
    pub(crate) s3_object_in_other_shard: Option<S3ObjectInOtherShard>,
}

/// An inode's S3 object at a key that another metadata shard is responsible for.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct S3ObjectInOtherShard {
    s3_key: String,
    /// The inode that owns the object in that shard.
    owner_inode: InodeId,
    /// The transaction that moved the inode away from that shard.
    rename_transaction_id: u128,
}

impl S3ObjectInOtherShard {
    fn into_release_message(self) -> ShardMessageEvent {
        ShardMessageEvent::Released {
            key: self.s3_key,
            inode: self.owner_inode,
            tx: self.rename_transaction_id,
        }
    }
}

/// An inode that moves, with all its records.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
struct MovedInode {
    inode: Inode,
    xattrs: Xattrs,
    handles: Vec<(HandleId, OpenFileHandle)>,
    locks: Vec<LockedRange>,
    shard_moves: InodeShardMoves,
}

/// The data of a rename between shards: inodes (directories first), and sessions with handles.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
struct CrossShardRenamePayload {
    source_shard: u8,
    /// The old shard's cluster map version. With an older map, the new shard's flushes would seal
    /// at the wrong data nodes (R67).
    cluster_map_version: MapVersion,
    moved_inodes: Vec<MovedInode>,
    sessions_to_copy: Vec<(SessionId, u128, String, Option<SessionTokenInfo>)>,
}

impl StateReader<'_> {
    /// A transaction that was prepared here and hasn't ended.
    pub(crate) fn prepared_rename(&self, tx: u128) -> FsResult<Option<OutgoingCrossShardRename>> {
        let record = self.0.get(&key(PREPARED_TX_TABLE, &[&tx.to_be_bytes()]));
        record.map(|v| codec::decode(&v).map_err(|_| corrupt("transaction"))).transpose()
    }

    /// Returns up to `limit` unfinished renames to other shards, prepared at `since` or before.
    pub fn undecided_cross_shard_renames(
        &self,
        since: UnixNanos,
        limit: usize,
    ) -> FsResult<Vec<(u128, OutgoingCrossShardRename)>> {
        let mut found = Vec::new();
        for (k, v) in self.scan_prefix(&[PREPARED_TX_TABLE], None, usize::MAX) {
            let p: OutgoingCrossShardRename =
                codec::decode(&v).map_err(|_| corrupt("transaction"))?;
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
                let page = self.entries_nofollow_hard_links(dir, &after, 100)?;
                let Some((last, _)) = page.last() else { break };
                after.clone_from(last);
                for (_, id) in page {
                    if self.find_inode(id)?.is_some_and(|n| !n.is_moving_shards()) {
                        return Ok(FsError::NotEmpty);
                    }
                }
            }
            return Ok(crate::retry_later_error(crate::why::RETRY_REASON_MOVING_SHARDS));
        }
        Ok(FsError::NotEmpty)
    }

    /// Fails with `Elsewhere` if another shard is responsible for a name.
    pub fn check_name_and_dir_in_this_shard(&self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        self.check_name_in_this_shard(dir, name)?;
        self.inode(dir).map(drop)
    }

    /// Returns a subtree's inodes, its top included, whose attributes must still be read from S3.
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

    /// Returns renames committed here, each with its source shard, which may not know the result.
    pub fn committed_cross_shard_renames(&self, limit: usize) -> FsResult<Vec<(u128, u8)>> {
        let all = self.scan_prefix(&[COMMITTED_TX_TABLE], None, limit);
        all.iter().map(|(k, v)| Ok((u128_at(k, 1)?, v.first().copied().unwrap_or(0)))).collect()
    }

    /// Returns the metadata shard to which an inode has moved from this shard, if any.
    pub(crate) fn new_shard_of_moved_inode(&self, inode: InodeId) -> Option<u8> {
        self.0.get(&key(NEW_SHARD_BY_INODE_TABLE, &[&be_bytes(inode.0)]))?.first().copied()
    }

    /// The shard that a handle's file moved to.
    pub(crate) fn new_shard_of_moved_handle(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> Option<u8> {
        self.0
            .get(&key(NEW_SHARD_BY_HANDLE_TABLE, &[&be_bytes(session.0), &be_bytes(handle.0)]))?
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
        match self.new_shard_of_moved_handle(session, handle) {
            Some(to) => Err(shard.redirect_error(to)),
            None => self.check_open_file_not_moving_shards(session, handle),
        }
    }

    /// Returns `Again` while a handle's file is moving to another shard.
    pub(crate) fn check_open_file_not_moving_shards(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> FsResult<()> {
        match self.handle(session, handle)? {
            Some(h) => self.check_inode_not_moving_shards(h.inode),
            None => Ok(()),
        }
    }

    /// Returns `Again` while an inode is moving to another shard.
    pub(crate) fn check_inode_not_moving_shards(&self, inode: InodeId) -> FsResult<()> {
        match self.find_inode(inode)? {
            Some(n) if n.is_moving_shards() => {
                Err(crate::retry_later_error(crate::why::RETRY_REASON_MOVING_SHARDS))
            }
            _ => Ok(()),
        }
    }

    /// Returns the transaction that moved an S3 key's owning inode to another shard; 0: none.
    fn move_transaction_of_s3_key(&self, s3_key: &str) -> FsResult<u128> {
        match self.0.get(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()])) {
            Some(v) if v.len() > 8 => u128_at(&v, 8),
            _ => Ok(0),
        }
    }

    pub(crate) fn shard_moves_of_inode(&self, inode: InodeId) -> FsResult<Option<InodeShardMoves>> {
        let record = self.0.get(&key(SHARD_MOVES_BY_INODE_TABLE, &[&be_bytes(inode.0)]));
        record.map(|v| codec::decode(&v).map_err(|_| corrupt("provenance"))).transpose()
    }

    /// The other shards that had an inode. Their leaders may have granted open leases on it (R95).
    pub fn previous_shards_of_inode(&self, inode: InodeId) -> FsResult<Vec<u8>> {
        if !self.shard()?.has_other_shards() {
            return Ok(Vec::new());
        }
        Ok(self.shard_moves_of_inode(inode)?.unwrap_or_default().previous_shards)
    }

    /// Returns all directories of the subtree at a name, which a rename of that name would move.
    pub fn directories_in_subtree(&self, dir: InodeId, name: &[u8]) -> FsResult<Vec<InodeId>> {
        let mut dirs = Vec::new();
        if let Some(root) = self.lookup_nofollow_hard_link(dir, name)?
            && let Some(root) = self.find_inode(root)?
        {
            for id in self.subtree_inodes(&root)? {
                dirs.extend(self.find_inode(id)?.filter(|n| n.is_dir()).map(|n| n.id));
            }
        }
        Ok(dirs)
    }

    /// The inodes that a prepared transaction moves.
    pub fn inodes_moved_by_transaction(&self, tx: u128) -> FsResult<BTreeSet<InodeId>> {
        let Some(prepared) = self.prepared_rename(tx)? else { return Ok(BTreeSet::new()) };
        let Some(root) = self.find_inode(prepared.subtree_root)? else {
            return Ok(BTreeSet::new());
        };
        Ok(BTreeSet::from_iter(self.subtree_inodes(&root)?))
    }

    /// Messages in the outbox, oldest first.
    pub fn outgoing_shard_messages(&self, limit: usize) -> FsResult<Vec<ShardMessage>> {
        let all = self.scan_prefix(&[OUTGOING_SHARD_MESSAGE_TABLE], None, limit);
        all.iter().map(|(_, v)| codec::decode(v).map_err(|_| corrupt("message"))).collect()
    }

    /// Returns the serial number of the last message queued for another metadata shard.
    pub fn last_shard_message_number(&self) -> FsResult<u64> {
        self.counter(StateCounter::NextMessage)
    }

    /// Returns the S3 keys whose objects other metadata shards must still delete, according to the
    /// undelivered messages with serial numbers up to `last`.
    pub fn s3_keys_to_delete_in_other_shards(&self, last: u64) -> FsResult<Vec<String>> {
        let untaken = self
            .outgoing_shard_messages(usize::MAX)?
            .into_iter()
            .filter(|m| m.message_sequence <= last);
        Ok(untaken.filter_map(|m| m.event.unneeded_s3_key().map(str::to_owned)).collect())
    }

    /// Number of renames from other shards so far.
    pub fn incoming_cross_shard_rename_count(&self) -> FsResult<u64> {
        self.counter(StateCounter::Renames)
    }

    /// Whether any prepared transaction hasn't ended.
    pub fn has_prepared_renames(&self) -> bool {
        self.has_key_with_prefix(&[PREPARED_TX_TABLE])
    }

    /// Whether the leader has unfinished renames between metadata shards, or undelivered messages.
    pub fn has_pending_cross_shard_work(&self) -> bool {
        [PREPARED_TX_TABLE, COMMITTED_TX_TABLE, OUTGOING_SHARD_MESSAGE_TABLE]
            .iter()
            .any(|table| self.has_key_with_prefix(&[*table]))
    }

    /// Returns an inode and all inodes below it, directories first. EXDEV if there are too many.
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

    /// Encodes the inodes of a prepared rename for the new shard. Returns `Again` while messages
    /// about them are queued for data nodes, because only one leader at a time may send those.
    pub fn encode_cross_shard_rename(&self, rename_transaction_id: u128) -> FsResult<Vec<u8>> {
        // The transaction was aborted meanwhile; the rename begins again.
        let gone = || crate::retry_later_error(crate::why::RETRY_REASON_MOVING_SHARDS);
        let root = self.prepared_rename(rename_transaction_id)?.ok_or_else(gone)?.subtree_root;
        let root = self.find_inode(root)?.ok_or_else(gone)?;
        let all = self.subtree_inodes(&root)?;
        let moving: BTreeSet<InodeId> = all.iter().copied().collect();
        let mut after_id = 0;
        loop {
            let page = self.queued_primary_notifications(after_id, 1_000)?;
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
            sessions_to_copy: Vec::new(),
        };
        for id in all {
            let n = self.find_inode(id)?.ok_or_else(|| corrupt("inode"))?;
            if !n.layout.truncates.is_empty() {
                return Err(crate::retry_later_error(crate::why::RETRY_REASON_TOO_MANY_TRUNCATES));
            }
            let mut shard_moves = self.shard_moves_of_inode(id)?.unwrap_or_default();
            if shard_moves.s3_object_in_other_shard.is_none() {
                let remote = |b: &BackingObject| S3ObjectInOtherShard {
                    s3_key: b.key.clone(),
                    owner_inode: id,
                    rename_transaction_id,
                };
                shard_moves.s3_object_in_other_shard = n.layout.backing_object.as_ref().map(remote);
            }
            let mut handles = Vec::new();
            for (k, v) in
                self.scan_prefix(&key(INODE_HANDLE_TABLE, &[&be_bytes(id.0)]), None, usize::MAX)
            {
                let (handle, session) = (HandleId(u64_at(&k, 9)?), SessionId(u64_at(&v, 0)?));
                handles.extend(self.handle(session, handle)?.map(|h| (handle, h)));
                if payload.sessions_to_copy.iter().all(|(s, ..)| *s != session)
                    && let Some((client, label, holder)) = self.session_client_info(session)?
                {
                    payload.sessions_to_copy.push((session, client, label, holder));
                }
            }
            let (xattrs, locks) = (self.xattrs(&n)?, self.locks(id)?);
            let mut inode = (*n).clone();
            inode.layout = self.layout_of(&n)?;
            payload.moved_inodes.push(MovedInode { inode, xattrs, handles, locks, shard_moves });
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
            // This is a retry. Reading the inode makes its reply wait for the same cache recalls as
            // the first reply (R69).
            self.reader().find_inode(prepared.subtree_root)?;
            return Ok(OpOutcome::Done);
        }
        self.reader().refuse_in_shutdown()?;
        self.reader().check_name_in_this_shard(p.source_dir, &p.source_name)?;
        let dir = self.reader().dir_inode(p.source_dir)?;
        self.reader().check_not_delegated_to_other(&dir, SessionId(0))?;
        let root = self.reader().load_entry_nofollow_hard_link(p.source_dir, &p.source_name)?;
        self.reader().check_name_outside_all_volumes(&dir, &p.source_name)?;
        if root.dir.as_ref().is_some_and(|d| d.unlisted_dir_count > 0) {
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
        if inline_bytes > CROSS_SHARD_INLINE_BYTES_MAX {
            return Err(crate::retry_later_error(crate::why::RETRY_REASON_EXCESS_INLINE_DATA));
        }
        // R69: clients must remove the inodes and the name from their caches before the other shard
        // shows them.
        self.kv.recall_from_client_caches(p.source_dir);
        for id in all {
            self.kv.recall_from_client_caches(id);
            self.set_inode_moving_shards(id, true)?;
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

    fn set_inode_moving_shards(&mut self, id: InodeId, moving: bool) -> FsResult<()> {
        match self.reader().find_inode(id)? {
            Some(mut n) => {
                n.set_moving_shards(moving);
                self.save_inode(n)
            }
            None => Ok(()),
        }
    }

    /// Ends a rename that was prepared here: deletes the moved inodes, or unlocks them on an abort.
    pub(crate) fn finish_cross_shard_rename(&mut self, tx: u128, committed: bool) -> FsResult<()> {
        let Some(p) = self.reader().prepared_rename(tx)? else { return Ok(()) };
        self.kv.delete(&key(PREPARED_TX_TABLE, &[&tx.to_be_bytes()]));
        let Some(root) = self.reader().find_inode(p.subtree_root)? else { return Ok(()) };
        let all = self.reader().subtree_inodes(&root)?;
        if !committed {
            return all.into_iter().try_for_each(|id| self.set_inode_moving_shards(id, false));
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
        named.iter().try_for_each(|s3_key| self.recompute_needs_delete(s3_key))
    }

    /// Deletes an inode that has moved to another shard. Remembers that shard, and keeps the
    /// inode's object.
    fn delete_moved_inode(&mut self, id: InodeId, to: u8, tx: u128) -> FsResult<()> {
        let Some(n) = self.reader().find_inode(id)? else { return Ok(()) };
        for (k, v) in self.reader().scan_prefix(
            &key(INODE_HANDLE_TABLE, &[&be_bytes(id.0)]),
            None,
            usize::MAX,
        ) {
            let (handle, session) = (HandleId(u64_at(&k, 9)?), SessionId(u64_at(&v, 0)?));
            self.kv.delete(&key(HANDLE_TABLE, &[&be_bytes(handle.0)]));
            self.kv.delete(&key(
                SESSION_HANDLE_TABLE,
                &[&be_bytes(session.0), &be_bytes(id.0), &be_bytes(handle.0)],
            ));
            self.kv.delete(&key(SESSION_LOCK_TABLE, &[&be_bytes(session.0), &be_bytes(id.0)]));
            self.kv.delete(&k);
            self.kv.put(
                &key(NEW_SHARD_BY_HANDLE_TABLE, &[&be_bytes(session.0), &be_bytes(handle.0)]),
                &[to],
            );
            self.update_session(session, |s| {
                s.open_handle_count = s.open_handle_count.saturating_sub(1)
            })?;
        }
        self.put_locks(id, &[])?;
        // Read the S3 key's state before deleting the inode, whose record has the expected etag.
        let owned = n.layout.backing_object.as_ref().map(|b| b.key.clone());
        let mut state = None;
        if let Some(at) = owned
            && self.reader().inode_backed_by_s3_key(&at)? == Some(id)
        {
            state = Some((self.reader().stored_or_derived_s3_key_state(&at)?, at));
        }
        self.delete_entry(n.parent, &n.name);
        self.kv.delete(&key(SHARD_MOVES_BY_INODE_TABLE, &[&be_bytes(id.0)]));
        self.delete_inode_records(n)?;
        if let Some((state, at)) = state {
            self.save_s3_key_state(&at, &state)?;
            self.kv.put(
                &key(INODE_BY_S3_KEY_TABLE, &[at.as_bytes()]),
                &[&be_bytes(id.0)[..], &tx.to_be_bytes()].concat(),
            );
        }
        self.kv.put(&key(NEW_SHARD_BY_INODE_TABLE, &[&be_bytes(id.0)]), &[to]);
        Ok(())
    }

    /// Returns whether a transaction was committed here, for the shard that prepared it. `false`:
    /// it never will be.
    pub(crate) fn abort_rename_unless_committed(&mut self, tx: u128) -> bool {
        let committed = self.kv.get(&key(COMMITTED_TX_TABLE, &[&tx.to_be_bytes()])).is_some();
        if !committed {
            // Make the answer final: refuse to commit any rename that began before this command.
            // Unrelated renames that this hits are retried.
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
            return Err(crate::retry_later_error(crate::why::RETRY_REASON_MOVING_SHARDS));
        }
        let payload: CrossShardRenamePayload = codec::decode(payload)
            .map_err(|_| FsError::Invalid("unreadable transaction".into()))?;
        let Some(first) = payload.moved_inodes.first() else {
            return invalid_request_error("an empty transaction");
        };
        if self.reader().map_version()? < payload.cluster_map_version {
            return Err(crate::retry_later_error(crate::why::RETRY_REASON_MOVING_SHARDS));
        }
        self.reader().refuse_in_shutdown()?;
        self.reader().check_name_here_and_not_moving(dir, name)?;
        let parent = self.reader().dir_inode(dir)?;
        if parent.nlink == 0 {
            return Err(FsError::NotFound);
        }
        if parent.is_in_job_dir() {
            return Err(FsError::CrossDevice);
        }
        self.reader().check_name_outside_all_volumes(&parent, name)?;
        self.reader().check_not_delegated_to_other(&parent, session)?;
        check_name(dir, name)?;
        let target = match self.reader().lookup_nofollow_hard_link(dir, name)? {
            Some(_) if flags & RENAME_NOREPLACE != 0 => return Err(FsError::Exists),
            Some(id) => Some(self.reader().inode(id)?),
            None => None,
        };
        if let Some(t) = &target {
            self.reader().check_rename_target(session, first.inode.is_dir(), t)?;
        }
        for t in &payload.moved_inodes {
            if self.reader().find_inode(t.inode.id)?.is_some() {
                // The inode has just left this shard. Wait until that rename is finished, which
                // would otherwise delete the inode again.
                return Err(crate::retry_later_error(crate::why::RETRY_REASON_MOVING_SHARDS));
            }
        }
        let below = first.inode.dir.as_ref().map_or(0, |d| 1 + d.longest_key_suffix_bytes as usize);
        self.reader().check_s3_key_length(dir, name.len() + below)?;

        let (is_dir, root) = (first.inode.is_dir(), first.inode.id);
        let new_key =
            self.reader().join_s3_key(&self.reader().s3_prefix_of_dir(dir)?, name, is_dir)?;
        for t in payload.moved_inodes {
            let place = if t.inode.id == root { Some(to) } else { None };
            self.install_moved_inode(payload.source_shard, t, place, &payload.sessions_to_copy)?;
        }
        self.update_longest_key_suffix(dir, name.len() + below)?;
        self.update_dir_times_and_nlink(dir, i32::from(is_dir))?;
        if let Some(t) = target {
            self.unlink_inode(t.id, Some(&new_key))?;
            if t.is_dir() {
                self.update_inode(dir, |d| d.nlink = d.nlink.saturating_sub(1))?;
            }
        }
        self.recompute_needs_delete(&new_key)?;
        self.kv.put(&key(COMMITTED_TX_TABLE, &[&tx.to_be_bytes()]), &[payload.source_shard]);
        self.kv.increment_counter(StateCounter::Renames)?;
        Ok(OpOutcome::Done)
    }

    /// Adds an inode from another shard. `place`: its new name; `None`: it keeps its name, in a
    /// directory of the same transaction.
    fn install_moved_inode(
        &mut self,
        from: u8,
        t: MovedInode,
        place: Option<NameInDir<'_>>,
        sessions: &[(SessionId, u128, String, Option<SessionTokenInfo>)],
    ) -> FsResult<()> {
        let (mut n, own) = (t.inode, self.reader().shard()?);
        let id = n.id;
        n.set_moving_shards(false);
        n.set_has_xattrs(false);
        if let Some(NameInDir { dir, name }) = place {
            (n.parent, n.name) = (dir, name.to_vec());
            n.advance_ctime(self.now);
        }
        if n.is_file() {
            // Drop the link tag of a file imported from S3: only the old shard can look it up.
            n.kind_specific_data.clear();
        }
        n.mark_dirty(self.now);
        self.put_xattrs(&mut n, &t.xattrs);
        self.put_inline_data(id, &std::mem::take(&mut n.layout.inline_data));
        self.put_entry(n.parent, &n.name, id);
        // Save with sequence number 0, so that the file's dirty data counts as older than the loss
        // of any data node (R24).
        let sequence = std::mem::take(&mut self.command_sequence);
        let saved = self.save_inode(LoadedInode::from_new_inode(n));
        self.command_sequence = sequence;
        saved?;

        let mut origin = t.shard_moves;
        origin.previous_shards.retain(|shard| *shard != own.index);
        if !origin.previous_shards.contains(&from) {
            origin.previous_shards.push(from);
        }
        if origin
            .s3_object_in_other_shard
            .as_ref()
            .is_some_and(|o| shard_of_s3_key(&o.s3_key, own.shard_count) == own.index)
        {
            // The inode has returned to the shard of its object's key, so the object is local
            // again.
            origin.s3_object_in_other_shard = None;
        }
        self.kv.put(&key(SHARD_MOVES_BY_INODE_TABLE, &[&be_bytes(id.0)]), &codec::encode(&origin));
        self.kv.delete(&key(NEW_SHARD_BY_INODE_TABLE, &[&be_bytes(id.0)]));

        let mut writers_ended = false;
        for (handle, h) in t.handles {
            self.kv.delete(&key(
                NEW_SHARD_BY_HANDLE_TABLE,
                &[&be_bytes(h.session.0), &be_bytes(handle.0)],
            ));
            if !self.reader().session_exists(h.session)? {
                let known = sessions.iter().find(|(session, ..)| *session == h.session);
                match known.filter(|_| !own.is_first_shard()) {
                    Some((session, client, label, holder)) => {
                        self.begin_session(*session, *client, label, *holder)?
                    }
                    None => {
                        writers_ended |= h.was_granted_write_access;
                        continue;
                    }
                }
            }
            self.put_handle(handle, &h);
            self.kv.put(
                &key(INODE_HANDLE_TABLE, &[&be_bytes(id.0), &be_bytes(handle.0)]),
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
            self.kv
                .put(&key(SESSION_LOCK_TABLE, &[&be_bytes(lock.session.0), &be_bytes(id.0)]), &[]);
        }
        self.put_locks(id, &locks)?;
        if writers_ended { self.fence_current_writers(id) } else { Ok(()) }
    }

    /// Tells another metadata shard to delete an inode's old S3 object, if the key is that shard's.
    pub(crate) fn request_delete_in_other_shard(
        &mut self,
        s3_key: &str,
        inode: InodeId,
    ) -> FsResult<()> {
        let shard = self.reader().shard()?;
        if !shard.has_other_shards() {
            return Ok(());
        }
        let Some(mut origin) = self.reader().shard_moves_of_inode(inode)? else { return Ok(()) };
        let Some(object) = origin.s3_object_in_other_shard.take_if(|o| o.s3_key == s3_key) else {
            return Ok(());
        };
        self.kv
            .put(&key(SHARD_MOVES_BY_INODE_TABLE, &[&be_bytes(inode.0)]), &codec::encode(&origin));
        self.queue_message_to_shard(
            shard_of_s3_key(&object.s3_key, shard.shard_count),
            object.into_release_message(),
        )
    }

    /// Detaches and returns the S3 object that an abandoned inode has at another shard's key.
    pub(crate) fn take_s3_object_in_other_shard(
        &mut self,
        inode: InodeId,
    ) -> FsResult<Option<S3ObjectInOtherShard>> {
        let Some(mut provenance) = self.reader().shard_moves_of_inode(inode)? else {
            return Ok(None);
        };
        let object = provenance.s3_object_in_other_shard.take();
        self.kv.put(
            &key(SHARD_MOVES_BY_INODE_TABLE, &[&be_bytes(inode.0)]),
            &codec::encode(&provenance),
        );
        Ok(object)
    }

    /// Attaches the result of [`Self::take_s3_object_in_other_shard`] to the replacement inode. If
    /// that inode doesn't use the object, tells the other shard to delete it.
    pub(crate) fn inherit_s3_object_in_other_shard(
        &mut self,
        inode: InodeId,
        object: S3ObjectInOtherShard,
    ) -> FsResult<()> {
        let n = self.reader().inode(inode)?;
        if n.layout.backing_object.as_ref().is_none_or(|b| b.key != object.s3_key) {
            let to = shard_of_s3_key(&object.s3_key, self.reader().shard()?.shard_count);
            return self.queue_message_to_shard(to, object.into_release_message());
        }
        self.kv.delete(&key(INODE_BY_S3_KEY_TABLE, &[object.s3_key.as_bytes()]));
        let provenance =
            InodeShardMoves { previous_shards: Vec::new(), s3_object_in_other_shard: Some(object) };
        self.kv.put(
            &key(SHARD_MOVES_BY_INODE_TABLE, &[&be_bytes(inode.0)]),
            &codec::encode(&provenance),
        );
        Ok(())
    }

    /// Records which S3 object an inode from a dump owns. If the key belongs to another metadata
    /// shard, that shard deletes the object after the inode's next upload.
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
            owner_inode: OTHER_SHARD_PLACEHOLDER_INODE,
            rename_transaction_id: 0,
        });
        let provenance = InodeShardMoves { previous_shards: Vec::new(), s3_object_in_other_shard };
        self.kv.put(
            &key(SHARD_MOVES_BY_INODE_TABLE, &[&be_bytes(inode.0)]),
            &codec::encode(&provenance),
        );
        Ok(())
    }

    /// Records an S3 object at a key of this shard, whose inode a dump loads into another shard.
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
            &S3KeyState { expected_object: ExpectedObject::Etag(etag.to_owned()), ..state },
        )
    }

    /// Tells the metadata shards that had an inode before that the inode is deleted.
    pub(crate) fn announce_delete_to_previous_shards(&mut self, inode: InodeId) -> FsResult<()> {
        if !self.reader().shard()?.has_other_shards() {
            return Ok(());
        }
        let Some(origin) = self.reader().shard_moves_of_inode(inode)? else { return Ok(()) };
        self.kv.delete(&key(SHARD_MOVES_BY_INODE_TABLE, &[&be_bytes(inode.0)]));
        origin.previous_shards.iter().try_for_each(|shard| {
            self.queue_message_to_shard(*shard, ShardMessageEvent::Ended(inode))
        })
    }

    pub(crate) fn queue_message_to_shard(
        &mut self,
        destination_shard: u8,
        event: ShardMessageEvent,
    ) -> FsResult<()> {
        let message_sequence = self.kv.increment_counter(StateCounter::NextMessage)?;
        let message = ShardMessage { message_sequence, destination_shard, event };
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
            // The state of a moving inode may be outdated, so the sender must retry after the move.
            match &message.event {
                ShardMessageEvent::Released { inode, .. } => {
                    self.reader().check_inode_not_moving_shards(*inode)?
                }
                ShardMessageEvent::Closed(session, handle) => {
                    self.reader().check_open_file_not_moving_shards(*session, *handle)?;
                }
                ShardMessageEvent::Ended(_) => {}
            }
        }
        let place = key(LAST_MESSAGE_FROM_SHARD_TABLE, &[&[from]]);
        let mut last = self.kv.get(&place).map_or(Ok(0), |v| u64_at(&v, 0))?;
        for message in messages {
            if message.message_sequence <= last {
                continue;
            }
            last = message.message_sequence;
            match &message.event {
                ShardMessageEvent::Ended(inode) => {
                    self.kv.delete(&key(NEW_SHARD_BY_INODE_TABLE, &[&be_bytes(inode.0)]))
                }
                ShardMessageEvent::Closed(session, handle) => {
                    self.close_handle_in_owning_shard(*session, *handle)?
                }
                ShardMessageEvent::Released { key: s3_key, inode, tx } => {
                    if self.reader().move_transaction_of_s3_key(s3_key)? != *tx {
                        continue;
                    }
                    let backing = self
                        .reader()
                        .find_inode(*inode)?
                        .and_then(|n| n.layout.backing_object.clone());
                    if backing.is_none_or(|b| b.key != *s3_key) {
                        self.release_s3_key(s3_key, *inode)?;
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
