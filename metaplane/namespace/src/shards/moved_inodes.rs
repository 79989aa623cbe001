//! The inodes that a rename takes to another metadata shard, with their extended attributes, open
//! handles and locks. The source shard encodes them, the destination shard stores them, and then
//! the source shard deletes its copies. `transfer` has the transaction that orders these steps.

use crate::StateReader;
use crate::clients::lock::LockedRange;
use crate::shards::history::{InodeShardHistory, S3ObjectInOtherShard};
use crate::state::client_records::OpenFileHandle;
use crate::state::inode::{Inode, InodeUpdate, LoadedInode};
use crate::state::tables::*;
use ebb_dataplane_protocol::{BackingObject, HandleId, InodeId, MapVersion, SessionId};
use ebb_metaplane_protocol::rights::SessionTokenInfo;
use ebb_metaplane_protocol::shards::shard_of_s3_key;
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::xattr::Xattrs;
use ebb_metaplane_protocol::{FsError, FsResult, RetryReason};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum encoded size of the inodes that one rename moves. A larger rename fails with EXDEV.
const CROSS_SHARD_RENAME_BYTES_MAX: usize = 2 << 20;

/// An inode that a rename sends to another metadata shard, with its extended attributes, open
/// handles and locks.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
pub(super) struct MovedInode {
    pub(super) inode: Inode,
    xattrs: Xattrs,
    handles: Vec<(HandleId, OpenFileHandle)>,
    locks: Vec<LockedRange>,
    shard_history: InodeShardHistory,
}

/// The data that a rename sends to the destination metadata shard: the moved inodes (each directory
/// before its entries), and the client sessions that have any of them open.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
pub(super) struct CrossShardRenamePayload {
    pub(super) source_shard: u8,
    /// The version of the source shard's cluster map. The destination shard must have at least this
    /// version, or its flushes would ask the wrong data nodes for the files' dirty data (R67).
    pub(super) cluster_map_version: MapVersion,
    pub(super) moved_inodes: Vec<MovedInode>,
    pub(super) sessions_with_open_handles: Vec<(SessionId, u128, String, Option<SessionTokenInfo>)>,
}

impl StateReader<'_> {
    /// Encodes the inodes that a rename transaction moves, to send them to the destination metadata
    /// shard. Returns `Again` while notifications about these inodes are queued for data nodes,
    /// because only one shard's leader at a time may notify the nodes about a file.
    pub fn encode_cross_shard_rename(&self, move_transaction_id: u128) -> FsResult<Vec<u8>> {
        // The transaction was aborted meanwhile; the rename begins again.
        let gone = || crate::deferred(RetryReason::InodeMoving);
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
                return Err(crate::deferred(RetryReason::PendingTruncates));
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
                return Err(crate::deferred(RetryReason::PendingTruncates));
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
        let payload = self.encode_in_cluster_version(&payload);
        if payload.len() > CROSS_SHARD_RENAME_BYTES_MAX {
            Err(FsError::CrossDevice)
        } else {
            Ok(payload)
        }
    }
}

impl CommandContext<'_> {
    /// Stores an inode that a rename has moved here from the metadata shard `from`. `place` is the
    /// inode's new directory and name. It is `None` for an inode below a renamed directory, which
    /// keeps its parent and name.
    pub(super) fn install_moved_inode(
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
        if place.is_some() {
            self.rank_again(id, InodeUpdate::linked())?;
        }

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
        self.kv.put_record(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(id.0)]), &history);
        self.kv.delete(&key(REDIRECT_SHARD_BY_INODE_TABLE, &[&be_bytes(id.0)]));

        let mut writers_ended = false;
        for (handle, h) in t.handles {
            self.kv.delete(&handle_redirect_key(h.session, handle));
            if !self.reader().session_exists(h.session)? {
                let known = sessions.iter().find(|(session, ..)| *session == h.session);
                match known.filter(|_| !own.is_first_shard()) {
                    Some((session, client, label, holder)) => {
                        self.insert_new_session(*session, *client, label, holder.clone())?
                    }
                    None => {
                        writers_ended |= h.was_granted_write_access;
                        continue;
                    }
                }
            }
            self.put_handle(handle, &h);
            self.kv.put(&handle_by_inode_key(id, handle), &be_bytes(h.session.0));
            self.update_session(h.session, |s| s.open_handle_count += 1)?;
        }
        let locks: Vec<LockedRange> = t
            .locks
            .into_iter()
            .filter(|l| self.reader().is_open_by_session(l.session, id))
            .collect();
        for lock in &locks {
            self.kv.put(&locked_inode_key(lock.session, id), &[]);
        }
        self.put_locks(id, &locks)?;
        if writers_ended { self.fence_current_writers(id) } else { Ok(()) }
    }

    /// Deletes this shard's copy of an inode that has moved to the metadata shard `to`. Records the
    /// new shard, to redirect requests. The inode's S3 object stays, because the moved file still
    /// uses it.
    pub(super) fn delete_moved_inode(&mut self, id: InodeId, to: u8, tx: u128) -> FsResult<()> {
        let Some(n) = self.reader().find_inode(id)? else { return Ok(()) };
        for (k, v) in self.reader().scan_prefix(
            &key(HANDLES_BY_INODE_TABLE, &[&be_bytes(id.0)]),
            None,
            usize::MAX,
        ) {
            let (handle, session) = (HandleId(u64_at(&k, 9)?), SessionId(u64_at(&v, 0)?));
            self.kv.delete(&key(HANDLE_TABLE, &[&be_bytes(handle.0)]));
            self.kv.delete(&handle_by_session_key(session, id, handle));
            self.kv.delete(&locked_inode_key(session, id));
            self.kv.delete(&k);
            self.kv.put(&handle_redirect_key(session, handle), &[to]);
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
}
