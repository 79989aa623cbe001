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
//! If the old shard gets no result, it asks for it ([`Ctx::decide_transaction`]). A rename that
//! isn't committed by then never will be.
//!
//! Objects stay where they are until they are stored under the new name. The old shard keeps the
//! key (R63), and deletes the object after a message ([`OutboxMessage`]). Messages are sent until
//! they are taken, and each is taken once.

use crate::Reader;
use crate::bucket::key_state::{ExpectedObject, KeyState};
use crate::clients::lock::LockedRange;
use crate::flush::walks::Walk;
use crate::nodes::map::refused;
use crate::state::client_records::Handle;
use crate::state::counters::Counter;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::*;
use crate::tree::directory::check_name;
use ebb_dataplane_protocol::{BackingObject, HandleId, InodeId, MapVersion, SessionId, codec};
use ebb_metaplane_protocol::command::{OpOutcome, Prepare};
use ebb_metaplane_protocol::op::RENAME_NOREPLACE;
use ebb_metaplane_protocol::rights::Holder;
use ebb_metaplane_protocol::shards::{OutboxEvent, OutboxMessage, shard_of_key};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::xattr::Xattrs;
use ebb_metaplane_protocol::{FsError, FsResult, Time};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum number of inodes that one rename moves to another metadata shard. The next constant
/// limits their encoded size, as they travel in one log entry. Larger renames get EXDEV.
const MOVED_INODES_MAX: usize = 10_000;
const PAYLOAD_BYTES_MAX: usize = 2 << 20;
/// Maximum bytes of inline data in a rename between metadata shards. With more, the files are
/// flushed to S3 first.
const MOVED_INLINE_BYTES_MAX: u64 = 256 << 10;

/// Placeholder owner of an S3 object whose inode was loaded from a dump into another shard.
pub(crate) const OWNER_IN_OTHER_SHARD: InodeId = InodeId(0);

/// A rename to another metadata shard that is prepared here (phase one of a two-phase commit).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Prepared {
    /// The metadata shard of the new name, which commits the rename.
    pub to: u8,
    /// The inode that moves, with all that is below it.
    pub(crate) root: InodeId,
    /// When the rename was prepared.
    pub since: Time,
}

/// The history of an inode that has moved here from another metadata shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Provenance {
    /// The metadata shards that had the inode before, and redirect requests for it.
    pub(crate) known_to: Vec<u8>,
    /// The inode's object, if it is at a key of another shard.
    pub(crate) object: Option<ObjectInOtherShard>,
}

/// An inode's S3 object at a key that another metadata shard is responsible for.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct ObjectInOtherShard {
    key: String,
    /// The inode that owns the object in that shard.
    known_as: InodeId,
    /// The transaction that moved the inode away from that shard.
    tx: u128,
}

impl ObjectInOtherShard {
    fn released(self) -> OutboxEvent {
        OutboxEvent::Released { key: self.key, inode: self.known_as, tx: self.tx }
    }
}

/// An inode that moves, with all its records.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
struct MovedInode {
    inode: Inode,
    xattrs: Xattrs,
    handles: Vec<(HandleId, Handle)>,
    locks: Vec<LockedRange>,
    origin: Provenance,
}

/// The data of a rename between shards: inodes (directories first), and sessions with handles.
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
struct Payload {
    from: u8,
    /// The old shard's cluster map version. With an older map, the new shard's flushes would seal
    /// at the wrong data nodes (R67).
    map: MapVersion,
    inodes: Vec<MovedInode>,
    sessions: Vec<(SessionId, u128, String, Option<Holder>)>,
}

impl Reader<'_> {
    /// A transaction that was prepared here and hasn't ended.
    pub(crate) fn prepared(&self, tx: u128) -> FsResult<Option<Prepared>> {
        let record = self.0.get(&key(PREPARED_TX_TABLE, &[&tx.to_be_bytes()]));
        record.map(|v| codec::decode(&v).map_err(|_| corrupt("transaction"))).transpose()
    }

    /// Returns up to `limit` unfinished renames to other shards, prepared at `since` or before.
    pub fn undecided_transactions(
        &self,
        since: Time,
        limit: usize,
    ) -> FsResult<Vec<(u128, Prepared)>> {
        let mut found = Vec::new();
        for (k, v) in self.scan_prefix(&[PREPARED_TX_TABLE], None, usize::MAX) {
            let p: Prepared = codec::decode(&v).map_err(|_| corrupt("transaction"))?;
            if p.since <= since && found.len() < limit {
                found.push((u128_at(&k, 1)?, p));
            }
        }
        Ok(found)
    }

    /// The error for removing a directory with entries. If all entries are moving to other shards,
    /// it is `Again`, because the directory may become empty.
    pub(crate) fn dir_not_empty_error(&self, dir: InodeId) -> FsResult<FsError> {
        if self.any_with_prefix(&[PREPARED_TX_TABLE]) {
            let mut after = Vec::new();
            loop {
                let page = self.entries_with_owners(dir, &after, 100)?;
                let Some((last, _)) = page.last() else { break };
                after.clone_from(last);
                for (_, id) in page {
                    if self.find_inode(id)?.is_some_and(|n| !n.is_moving()) {
                        return Ok(FsError::NotEmpty);
                    }
                }
            }
            return Ok(crate::again(crate::why::MOVING));
        }
        Ok(FsError::NotEmpty)
    }

    /// Fails with `Elsewhere` if another shard is responsible for a name.
    pub fn check_responsible_for_name(&self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        self.check_name_in_this_shard(dir, name)?;
        self.inode(dir).map(drop)
    }

    /// Returns a subtree's inodes, its top included, whose attributes must still be read from S3.
    pub fn inodes_lacking_attrs(&self, inode: InodeId) -> FsResult<Vec<InodeId>> {
        let mut due = Vec::new();
        for id in self.subtree(&*self.inode(inode)?)? {
            due.extend(self.find_inode(id)?.filter(|n| !n.attrs_complete).map(|n| n.id));
        }
        Ok(due)
    }

    /// Files of a subtree, its root included, that have inline data.
    pub fn inline_files_below(&self, inode: InodeId) -> FsResult<Vec<InodeId>> {
        let mut files = Vec::new();
        for id in self.subtree(&*self.inode(inode)?)? {
            files.extend(self.find_inode(id)?.filter(|n| n.has_inline_data()).map(|n| n.id));
        }
        Ok(files)
    }

    /// Returns renames committed here, each with its source shard, which may not know the result.
    pub fn committed_transactions(&self, limit: usize) -> FsResult<Vec<(u128, u8)>> {
        let all = self.scan_prefix(&[COMMITTED_TX_TABLE], None, limit);
        all.iter().map(|(k, v)| Ok((u128_at(k, 1)?, v.first().copied().unwrap_or(0)))).collect()
    }

    /// Returns the metadata shard to which an inode has moved from this shard, if any.
    pub(crate) fn shard_inode_moved_to(&self, inode: InodeId) -> Option<u8> {
        self.0.get(&key(MOVED_INODE_TABLE, &[&be(inode.0)]))?.first().copied()
    }

    /// The shard that a handle's file moved to.
    pub(crate) fn shard_handle_moved_to(&self, session: SessionId, handle: HandleId) -> Option<u8> {
        self.0.get(&key(MOVED_HANDLE_TABLE, &[&be(session.0), &be(handle.0)]))?.first().copied()
    }

    /// Refuses a handle whose file has moved to another shard. Returns `Again` while the file is
    /// moving.
    pub(crate) fn check_handle_here(&self, session: SessionId, handle: HandleId) -> FsResult<()> {
        let shard = self.shard()?;
        if !shard.has_others() {
            return Ok(());
        }
        match self.shard_handle_moved_to(session, handle) {
            Some(to) => Err(shard.elsewhere(to)),
            None => self.check_handle_not_moving(session, handle),
        }
    }

    /// Returns `Again` while a handle's file is moving to another shard.
    pub(crate) fn check_handle_not_moving(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> FsResult<()> {
        match self.handle(session, handle)? {
            Some(h) => self.check_not_moving(h.inode),
            None => Ok(()),
        }
    }

    /// Returns `Again` while an inode is moving to another shard.
    pub(crate) fn check_not_moving(&self, inode: InodeId) -> FsResult<()> {
        match self.find_inode(inode)? {
            Some(n) if n.is_moving() => Err(crate::again(crate::why::MOVING)),
            _ => Ok(()),
        }
    }

    /// Returns the transaction that moved an S3 key's owning inode to another shard; 0: none.
    fn departure_transaction(&self, s3_key: &str) -> FsResult<u128> {
        match self.0.get(&key(KEY_OWNER_TABLE, &[s3_key.as_bytes()])) {
            Some(v) if v.len() > 8 => u128_at(&v, 8),
            _ => Ok(0),
        }
    }

    pub(crate) fn provenance(&self, inode: InodeId) -> FsResult<Option<Provenance>> {
        let record = self.0.get(&key(PROVENANCE_TABLE, &[&be(inode.0)]));
        record.map(|v| codec::decode(&v).map_err(|_| corrupt("provenance"))).transpose()
    }

    /// The other shards that had an inode. Their leaders may have granted open leases on it (R95).
    pub fn earlier_shards(&self, inode: InodeId) -> FsResult<Vec<u8>> {
        if !self.shard()?.has_others() {
            return Ok(Vec::new());
        }
        Ok(self.provenance(inode)?.unwrap_or_default().known_to)
    }

    /// Returns all directories of the subtree at a name, which a rename of that name would move.
    pub fn directories_at(&self, dir: InodeId, name: &[u8]) -> FsResult<Vec<InodeId>> {
        let mut dirs = Vec::new();
        if let Some(root) = self.name_owner(dir, name)?
            && let Some(root) = self.find_inode(root)?
        {
            for id in self.subtree(&root)? {
                dirs.extend(self.find_inode(id)?.filter(|n| n.is_dir()).map(|n| n.id));
            }
        }
        Ok(dirs)
    }

    /// The inodes that a prepared transaction moves.
    pub fn moved_by(&self, tx: u128) -> FsResult<BTreeSet<InodeId>> {
        let Some(prepared) = self.prepared(tx)? else { return Ok(BTreeSet::new()) };
        let Some(root) = self.find_inode(prepared.root)? else { return Ok(BTreeSet::new()) };
        Ok(BTreeSet::from_iter(self.subtree(&root)?))
    }

    /// Messages in the outbox, oldest first.
    pub fn messages(&self, limit: usize) -> FsResult<Vec<OutboxMessage>> {
        let all = self.scan_prefix(&[OUTBOX_TABLE], None, limit);
        all.iter().map(|(_, v)| codec::decode(v).map_err(|_| corrupt("message"))).collect()
    }

    /// Returns the serial number of the last message queued for another metadata shard.
    pub fn last_message(&self) -> FsResult<u64> {
        self.counter(Counter::NextMessage)
    }

    /// Returns the S3 keys whose objects other metadata shards must still delete, according to the
    /// undelivered messages with serial numbers up to `last`.
    pub fn keys_to_delete_in_other_shards(&self, last: u64) -> FsResult<Vec<String>> {
        let untaken = self.messages(usize::MAX)?.into_iter().filter(|m| m.number <= last);
        Ok(untaken.filter_map(|m| m.fact.released_key().map(str::to_owned)).collect())
    }

    /// Number of renames from other shards so far.
    pub fn renames(&self) -> FsResult<u64> {
        self.counter(Counter::Renames)
    }

    /// Whether any prepared transaction hasn't ended.
    pub fn has_prepared_renames(&self) -> bool {
        self.any_with_prefix(&[PREPARED_TX_TABLE])
    }

    /// Whether the leader has unfinished renames between metadata shards, or undelivered messages.
    pub fn has_transfers(&self) -> bool {
        [PREPARED_TX_TABLE, COMMITTED_TX_TABLE, OUTBOX_TABLE]
            .iter()
            .any(|table| self.any_with_prefix(&[*table]))
    }

    /// Returns an inode and all inodes below it, directories first. EXDEV if there are too many.
    fn subtree(&self, root: &Inode) -> FsResult<Vec<InodeId>> {
        let mut all = vec![root.id];
        if root.is_dir() {
            all.extend(self.continue_walk(&mut Walk::below(root.id), MOVED_INODES_MAX)?);
        }
        match all.len() <= MOVED_INODES_MAX {
            true => Ok(all),
            false => Err(FsError::CrossDevice),
        }
    }

    /// Encodes the inodes of a prepared rename for the new shard. Returns `Again` while messages
    /// about them are queued for data nodes, because only one leader at a time may send those.
    pub fn payload(&self, tx: u128) -> FsResult<Vec<u8>> {
        // The transaction was aborted meanwhile; the rename begins again.
        let gone = || crate::again(crate::why::MOVING);
        let root = self.prepared(tx)?.ok_or_else(gone)?.root;
        let root = self.find_inode(root)?.ok_or_else(gone)?;
        let all = self.subtree(&root)?;
        let moving: BTreeSet<InodeId> = all.iter().copied().collect();
        let mut after_id = 0;
        loop {
            let page = self.queued_primary_notices(after_id, 1_000)?;
            let Some((last, _)) = page.last() else { break };
            after_id = *last;
            if page.iter().any(|(_, notice)| moving.contains(&notice.inode())) {
                return Err(crate::again(crate::why::TRUNCATES));
            }
        }
        let from = self.shard()?.own;
        let map = self.map_version()?;
        let mut payload = Payload { from, map, inodes: Vec::new(), sessions: Vec::new() };
        for id in all {
            let n = self.find_inode(id)?.ok_or_else(|| corrupt("inode"))?;
            if !n.layout.truncates.is_empty() {
                return Err(crate::again(crate::why::TRUNCATES));
            }
            let mut origin = self.provenance(id)?.unwrap_or_default();
            if origin.object.is_none() {
                let remote =
                    |b: &BackingObject| ObjectInOtherShard { key: b.key.clone(), known_as: id, tx };
                origin.object = n.layout.backing.as_ref().map(remote);
            }
            let mut handles = Vec::new();
            for (k, v) in self.scan_prefix(&key(INODE_HANDLE_TABLE, &[&be(id.0)]), None, usize::MAX)
            {
                let (handle, session) = (HandleId(u64_at(&k, 9)?), SessionId(u64_at(&v, 0)?));
                handles.extend(self.handle(session, handle)?.map(|h| (handle, h)));
                if payload.sessions.iter().all(|(s, ..)| *s != session)
                    && let Some((client, label, holder)) = self.client_of(session)?
                {
                    payload.sessions.push((session, client, label, holder));
                }
            }
            let (xattrs, locks) = (self.xattrs(&n)?, self.locks(id)?);
            let mut inode = (*n).clone();
            inode.layout = self.layout_of(&n)?;
            payload.inodes.push(MovedInode { inode, xattrs, handles, locks, origin });
        }
        let payload = codec::encode(&payload);
        if payload.len() > PAYLOAD_BYTES_MAX { Err(FsError::CrossDevice) } else { Ok(payload) }
    }
}

fn u128_at(bytes: &[u8], at: usize) -> FsResult<u128> {
    Ok(u128::from(u64_at(bytes, at)?) << 64 | u128::from(u64_at(bytes, at + 8)?))
}

impl Ctx<'_> {
    /// Prepares a rename to another metadata shard: marks the subtree's inodes as moving, so that
    /// no client can use them.
    pub(crate) fn prepare(&mut self, p: &Prepare) -> FsResult<OpOutcome> {
        if let Some(prepared) = self.read().prepared(p.tx)? {
            // This is a retry. Reading the inode makes its reply wait for the same cache recalls as
            // the first reply (R69).
            self.read().find_inode(prepared.root)?;
            return Ok(OpOutcome::Done);
        }
        self.read().refuse_in_shutdown()?;
        self.read().check_name_in_this_shard(p.parent, &p.name)?;
        let dir = self.read().dir_inode(p.parent)?;
        self.read().check_names(&dir, SessionId(0))?;
        let root = self.read().existing_name_owner(p.parent, &p.name)?;
        self.read().check_outside_volumes(&dir, &p.name)?;
        if root.dir.as_ref().is_some_and(|d| d.incomplete > 0) {
            return Err(crate::again(crate::why::LISTING));
        }
        if root.is_in_job() {
            return Err(FsError::CrossDevice);
        }
        let all = self.read().subtree(&root)?;
        let mut inline_bytes = 0;
        for id in &all {
            let n = self.read().inode(*id)?;
            inline_bytes += u64::from(n.layout.inline_bytes);
            if n.link_of().is_some() || n.has_links() {
                return Err(FsError::CrossDevice);
            }
            if !n.attrs_complete {
                return Err(crate::again(crate::why::ATTRIBUTES));
            }
            if n.phase.stage() > 0 {
                return Err(crate::again(crate::why::SEALING));
            }
            self.read().check_undelegated(&n)?;
        }
        if inline_bytes > MOVED_INLINE_BYTES_MAX {
            return Err(crate::again(crate::why::INLINE_DATA));
        }
        // R69: clients must remove the inodes and the name from their caches before the other shard
        // shows them.
        self.kv.recall(p.parent);
        for id in all {
            self.kv.recall(id);
            self.set_moving(id, true)?;
        }
        let prepared = Prepared { to: p.to, root: root.id, since: self.now };
        self.kv.put(&key(PREPARED_TX_TABLE, &[&p.tx.to_be_bytes()]), &codec::encode(&prepared));
        Ok(OpOutcome::Done)
    }

    fn set_moving(&mut self, id: InodeId, moving: bool) -> FsResult<()> {
        match self.read().find_inode(id)? {
            Some(mut n) => {
                n.set_moving(moving);
                self.save(n)
            }
            None => Ok(()),
        }
    }

    /// Ends a rename that was prepared here: deletes the moved inodes, or unlocks them on an abort.
    pub(crate) fn finish_transaction(&mut self, tx: u128, committed: bool) -> FsResult<()> {
        let Some(p) = self.read().prepared(tx)? else { return Ok(()) };
        self.kv.delete(&key(PREPARED_TX_TABLE, &[&tx.to_be_bytes()]));
        let Some(root) = self.read().find_inode(p.root)? else { return Ok(()) };
        let all = self.read().subtree(&root)?;
        if !committed {
            return all.into_iter().try_for_each(|id| self.set_moving(id, false));
        }
        let (parent, is_dir) = (root.parent, root.is_dir());
        let mut named = Vec::with_capacity(all.len());
        for id in &all {
            let n = self.read().find_inode(*id)?;
            named.extend(n.map(|n| self.read().target_key(&n)).transpose()?.flatten());
        }
        for id in all.into_iter().rev() {
            self.delete_moved_inode(id, p.to, tx)?;
        }
        self.touch_dir(parent, -i32::from(is_dir))?;
        named.iter().try_for_each(|s3_key| self.update_delete_decision(s3_key))
    }

    /// Deletes an inode that has moved to another shard. Remembers that shard, and keeps the
    /// inode's object.
    fn delete_moved_inode(&mut self, id: InodeId, to: u8, tx: u128) -> FsResult<()> {
        let Some(n) = self.read().find_inode(id)? else { return Ok(()) };
        for (k, v) in
            self.read().scan_prefix(&key(INODE_HANDLE_TABLE, &[&be(id.0)]), None, usize::MAX)
        {
            let (handle, session) = (HandleId(u64_at(&k, 9)?), SessionId(u64_at(&v, 0)?));
            self.kv.delete(&key(HANDLE_TABLE, &[&be(handle.0)]));
            self.kv.delete(&key(SESSION_HANDLE_TABLE, &[&be(session.0), &be(id.0), &be(handle.0)]));
            self.kv.delete(&key(SESSION_LOCK_TABLE, &[&be(session.0), &be(id.0)]));
            self.kv.delete(&k);
            self.kv.put(&key(MOVED_HANDLE_TABLE, &[&be(session.0), &be(handle.0)]), &[to]);
            self.update_session(session, |s| s.handles = s.handles.saturating_sub(1))?;
        }
        self.put_locks(id, &[])?;
        // Read the S3 key's state before deleting the inode, whose record has the expected etag.
        let owned = n.layout.backing.as_ref().map(|b| b.key.clone());
        let mut state = None;
        if let Some(at) = owned
            && self.read().owner_of(&at)? == Some(id)
        {
            state = Some((self.read().key_state_or_owner(&at)?, at));
        }
        self.delete_entry(n.parent, &n.name);
        self.kv.delete(&key(PROVENANCE_TABLE, &[&be(id.0)]));
        self.delete_inode_records(n)?;
        if let Some((state, at)) = state {
            self.put_key(&at, &state)?;
            self.kv.put(
                &key(KEY_OWNER_TABLE, &[at.as_bytes()]),
                &[&be(id.0)[..], &tx.to_be_bytes()].concat(),
            );
        }
        self.kv.put(&key(MOVED_INODE_TABLE, &[&be(id.0)]), &[to]);
        Ok(())
    }

    /// Returns whether a transaction was committed here, for the shard that prepared it. `false`:
    /// it never will be.
    pub(crate) fn decide_transaction(&mut self, tx: u128) -> bool {
        let committed = self.kv.get(&key(COMMITTED_TX_TABLE, &[&tx.to_be_bytes()])).is_some();
        if !committed {
            // Make the answer final: refuse to commit any rename that began before this command.
            // Unrelated renames that this hits are retried.
            self.kv.set_counter(Counter::OldestTransaction, self.sequence);
        }
        committed
    }

    /// Forgets committed transactions, after the shards that prepared them have the result.
    pub(crate) fn forget_committed(&mut self, txs: &[u128]) {
        txs.iter().for_each(|tx| self.kv.delete(&key(COMMITTED_TX_TABLE, &[&tx.to_be_bytes()])));
    }

    /// Commits a rename that another shard prepared.
    pub(crate) fn commit_rename(
        &mut self,
        session: SessionId,
        tx: u128,
        begun: u64,
        payload: &[u8],
        to: NameInDir<'_>,
        flags: u32,
    ) -> FsResult<OpOutcome> {
        let NameInDir { dir, name } = to;
        if begun < self.read().counter(Counter::OldestTransaction)? {
            return Err(crate::again(crate::why::MOVING));
        }
        let payload: Payload = codec::decode(payload)
            .map_err(|_| FsError::Invalid("unreadable transaction".into()))?;
        let Some(first) = payload.inodes.first() else { return refused("an empty transaction") };
        if self.read().map_version()? < payload.map {
            return Err(crate::again(crate::why::MOVING));
        }
        self.read().refuse_in_shutdown()?;
        self.read().check_name_usable_here(dir, name)?;
        let parent = self.read().dir_inode(dir)?;
        if parent.nlink == 0 {
            return Err(FsError::NotFound);
        }
        if parent.is_in_job() {
            return Err(FsError::CrossDevice);
        }
        self.read().check_outside_volumes(&parent, name)?;
        self.read().check_names(&parent, session)?;
        check_name(dir, name)?;
        let target = match self.read().name_owner(dir, name)? {
            Some(_) if flags & RENAME_NOREPLACE != 0 => return Err(FsError::Exists),
            Some(id) => Some(self.read().inode(id)?),
            None => None,
        };
        if let Some(t) = &target {
            self.read().check_rename_target(session, first.inode.is_dir(), t)?;
        }
        for t in &payload.inodes {
            if self.read().find_inode(t.inode.id)?.is_some() {
                // The inode has just left this shard. Wait until that rename is finished, which
                // would otherwise delete the inode again.
                return Err(crate::again(crate::why::MOVING));
            }
        }
        let below = first.inode.dir.as_ref().map_or(0, |d| 1 + d.deepest as usize);
        self.read().check_key_length(dir, name.len() + below)?;

        let (is_dir, root) = (first.inode.is_dir(), first.inode.id);
        let new_key = self.read().key_in(&self.read().prefix_of(dir)?, name, is_dir)?;
        for t in payload.inodes {
            let place = if t.inode.id == root { Some(to) } else { None };
            self.install_moved_inode(payload.from, t, place, &payload.sessions)?;
        }
        self.raise_max_key_length(dir, name.len() + below)?;
        self.touch_dir(dir, i32::from(is_dir))?;
        if let Some(t) = target {
            self.drop_name(t.id, Some(&new_key))?;
            if t.is_dir() {
                self.update(dir, |d| d.nlink = d.nlink.saturating_sub(1))?;
            }
        }
        self.update_delete_decision(&new_key)?;
        self.kv.put(&key(COMMITTED_TX_TABLE, &[&tx.to_be_bytes()]), &[payload.from]);
        self.kv.next(Counter::Renames)?;
        Ok(OpOutcome::Done)
    }

    /// Adds an inode from another shard. `place`: its new name; `None`: it keeps its name, in a
    /// directory of the same transaction.
    fn install_moved_inode(
        &mut self,
        from: u8,
        t: MovedInode,
        place: Option<NameInDir<'_>>,
        sessions: &[(SessionId, u128, String, Option<Holder>)],
    ) -> FsResult<()> {
        let (mut n, own) = (t.inode, self.read().shard()?);
        let id = n.id;
        n.set_moving(false);
        n.set_has_xattrs(false);
        if let Some(NameInDir { dir, name }) = place {
            (n.parent, n.name) = (dir, name.to_vec());
            n.advance_ctime(self.now);
        }
        if n.is_file() {
            // Drop the link tag of a file imported from S3: only the old shard can look it up.
            n.target.clear();
        }
        n.mark_dirty(self.now);
        self.put_xattrs(&mut n, &t.xattrs);
        self.put_inline_data(id, &std::mem::take(&mut n.layout.inline_data));
        self.put_entry(n.parent, &n.name, id);
        // Save with sequence number 0, so that the file's dirty data counts as older than the loss
        // of any data node (R24).
        let sequence = std::mem::take(&mut self.sequence);
        let saved = self.save(LoadedInode::created(n));
        self.sequence = sequence;
        saved?;

        let mut origin = t.origin;
        origin.known_to.retain(|shard| *shard != own.own);
        if !origin.known_to.contains(&from) {
            origin.known_to.push(from);
        }
        if origin.object.as_ref().is_some_and(|o| shard_of_key(&o.key, own.count) == own.own) {
            // The inode has returned to the shard of its object's key, so the object is local
            // again.
            origin.object = None;
        }
        self.kv.put(&key(PROVENANCE_TABLE, &[&be(id.0)]), &codec::encode(&origin));
        self.kv.delete(&key(MOVED_INODE_TABLE, &[&be(id.0)]));

        let mut writers_ended = false;
        for (handle, h) in t.handles {
            self.kv.delete(&key(MOVED_HANDLE_TABLE, &[&be(h.session.0), &be(handle.0)]));
            if !self.read().session_exists(h.session)? {
                let known = sessions.iter().find(|(session, ..)| *session == h.session);
                match known.filter(|_| !own.is_first()) {
                    Some((session, client, label, holder)) => {
                        self.begin_session(*session, *client, label, *holder)?
                    }
                    None => {
                        writers_ended |= h.write;
                        continue;
                    }
                }
            }
            self.put_handle(handle, &h);
            self.kv.put(&key(INODE_HANDLE_TABLE, &[&be(id.0), &be(handle.0)]), &be(h.session.0));
            self.update_session(h.session, |s| s.handles += 1)?;
        }
        let locks: Vec<LockedRange> =
            t.locks.into_iter().filter(|l| self.read().session_has_open(l.session, id)).collect();
        for lock in &locks {
            self.kv.put(&key(SESSION_LOCK_TABLE, &[&be(lock.session.0), &be(id.0)]), &[]);
        }
        self.put_locks(id, &locks)?;
        if writers_ended { self.fence_generation(id) } else { Ok(()) }
    }

    /// Tells another metadata shard to delete an inode's old S3 object, if the key is that shard's.
    pub(crate) fn release_object_in_other_shard(
        &mut self,
        s3_key: &str,
        inode: InodeId,
    ) -> FsResult<()> {
        let shard = self.read().shard()?;
        if !shard.has_others() {
            return Ok(());
        }
        let Some(mut origin) = self.read().provenance(inode)? else { return Ok(()) };
        let Some(object) = origin.object.take_if(|o| o.key == s3_key) else { return Ok(()) };
        self.kv.put(&key(PROVENANCE_TABLE, &[&be(inode.0)]), &codec::encode(&origin));
        self.send(shard_of_key(&object.key, shard.count), object.released())
    }

    /// Detaches and returns the S3 object that an abandoned inode has at another shard's key.
    pub(crate) fn take_object_in_other_shard(
        &mut self,
        inode: InodeId,
    ) -> FsResult<Option<ObjectInOtherShard>> {
        let Some(mut provenance) = self.read().provenance(inode)? else { return Ok(None) };
        let object = provenance.object.take();
        self.kv.put(&key(PROVENANCE_TABLE, &[&be(inode.0)]), &codec::encode(&provenance));
        Ok(object)
    }

    /// Attaches the result of [`Self::take_object_in_other_shard`] to the replacement inode. If
    /// that inode doesn't use the object, tells the other shard to delete it.
    pub(crate) fn inherit_object(
        &mut self,
        inode: InodeId,
        object: ObjectInOtherShard,
    ) -> FsResult<()> {
        let n = self.read().inode(inode)?;
        if n.layout.backing.as_ref().is_none_or(|b| b.key != object.key) {
            let to = shard_of_key(&object.key, self.read().shard()?.count);
            return self.send(to, object.released());
        }
        self.kv.delete(&key(KEY_OWNER_TABLE, &[object.key.as_bytes()]));
        let provenance = Provenance { known_to: Vec::new(), object: Some(object) };
        self.kv.put(&key(PROVENANCE_TABLE, &[&be(inode.0)]), &codec::encode(&provenance));
        Ok(())
    }

    /// Records which S3 object an inode from a dump owns. If the key belongs to another metadata
    /// shard, that shard deletes the object after the inode's next upload.
    pub(crate) fn load_object(&mut self, s3_key: &str, inode: InodeId) -> FsResult<()> {
        let shard = self.read().shard()?;
        if !shard.has_others() || shard_of_key(s3_key, shard.count) == shard.own {
            self.set_owner(s3_key, inode);
            return Ok(());
        }
        let object = Some(ObjectInOtherShard {
            key: s3_key.to_owned(),
            known_as: OWNER_IN_OTHER_SHARD,
            tx: 0,
        });
        let provenance = Provenance { known_to: Vec::new(), object };
        self.kv.put(&key(PROVENANCE_TABLE, &[&be(inode.0)]), &codec::encode(&provenance));
        Ok(())
    }

    /// Records an S3 object at a key of this shard, whose inode a dump loads into another shard.
    pub(crate) fn load_object_of_other_shard(&mut self, s3_key: &str, etag: &str) -> FsResult<()> {
        let shard = self.read().shard()?;
        if shard_of_key(s3_key, shard.count) != shard.own || self.read().owner_of(s3_key)?.is_some()
        {
            return Ok(());
        }
        let state = self.read().key_state_or_owner(s3_key)?;
        self.set_owner(s3_key, OWNER_IN_OTHER_SHARD);
        self.put_key(s3_key, &KeyState { expected: ExpectedObject::Etag(etag.to_owned()), ..state })
    }

    /// Tells the metadata shards that had an inode before that the inode is deleted.
    pub(crate) fn forget_provenance(&mut self, inode: InodeId) -> FsResult<()> {
        if !self.read().shard()?.has_others() {
            return Ok(());
        }
        let Some(origin) = self.read().provenance(inode)? else { return Ok(()) };
        self.kv.delete(&key(PROVENANCE_TABLE, &[&be(inode.0)]));
        origin.known_to.iter().try_for_each(|shard| self.send(*shard, OutboxEvent::Ended(inode)))
    }

    pub(crate) fn send(&mut self, to: u8, fact: OutboxEvent) -> FsResult<()> {
        let number = self.kv.next(Counter::NextMessage)?;
        let message = OutboxMessage { number, to, fact };
        self.kv.put(&key(OUTBOX_TABLE, &[&be(number)]), &codec::encode(&message));
        Ok(())
    }

    /// Applies messages from another metadata shard in order, and skips those applied before.
    pub(crate) fn apply_shard_messages(
        &mut self,
        from: u8,
        messages: &[OutboxMessage],
    ) -> FsResult<()> {
        for message in messages {
            // The state of a moving inode may be outdated, so the sender must retry after the move.
            match &message.fact {
                OutboxEvent::Released { inode, .. } => self.read().check_not_moving(*inode)?,
                OutboxEvent::Closed(session, handle) => {
                    self.read().check_handle_not_moving(*session, *handle)?;
                }
                OutboxEvent::Ended(_) => {}
            }
        }
        let place = key(LAST_RECEIVED_TABLE, &[&[from]]);
        let mut last = self.kv.get(&place).map_or(Ok(0), |v| u64_at(&v, 0))?;
        for message in messages {
            if message.number <= last {
                continue;
            }
            last = message.number;
            match &message.fact {
                OutboxEvent::Ended(inode) => {
                    self.kv.delete(&key(MOVED_INODE_TABLE, &[&be(inode.0)]))
                }
                OutboxEvent::Closed(session, handle) => self.close_or_forward(*session, *handle)?,
                OutboxEvent::Released { key: s3_key, inode, tx } => {
                    if self.read().departure_transaction(s3_key)? != *tx {
                        continue;
                    }
                    let backing =
                        self.read().find_inode(*inode)?.and_then(|n| n.layout.backing.clone());
                    if backing.is_none_or(|b| b.key != *s3_key) {
                        self.release_key(s3_key, *inode)?;
                    }
                }
            }
        }
        self.kv.put(&place, &be(last));
        Ok(())
    }

    /// Deletes outgoing messages that the other metadata shards have applied.
    pub(crate) fn delete_delivered_messages(&mut self, numbers: &[u64]) {
        numbers.iter().for_each(|n| self.kv.delete(&key(OUTBOX_TABLE, &[&be(*n)])));
    }
}
