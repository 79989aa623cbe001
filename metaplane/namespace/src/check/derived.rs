//! The part of `ebb fsck` that checks derived records, such as indexes and queues: finds those that
//! are missing or wrong.

use crate::StateReader;
use crate::shards::history::OTHER_SHARD_PLACEHOLDER_INODE;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::Inode;
use crate::state::tables::*;
use crate::users::job::JobRecord;
use ebb_dataplane_protocol::{HandleId, InodeId, NodeId, PgId, Sequence, SessionId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::Invariant;

impl StateReader<'_> {
    /// Checks that the other tables have the records that follow from this inode, such as its entry
    /// in the queue of inodes to flush. Returns the broken invariant and a description for each
    /// missing record.
    pub(crate) fn missing_derived_records(&self, n: &Inode) -> FsResult<Vec<(Invariant, String)>> {
        let mut missing = Vec::new();
        if let Some((since, stage)) = n.dirty_queue_time_and_phase() {
            let place = dirty_queue_key(n.bucket_of_own_object(), since, n.id);
            if self.0.get(&place).as_deref() != Some(&[stage]) {
                missing.push((Invariant::Queue, "not at its place in the dirty queue".to_owned()));
            }
        }
        for pg in self.pgs_with_dirty_data(n)? {
            if !self.may_pg_have_dirty_data_as_of(pg, n.id, u64::MAX)? {
                missing.push((Invariant::Held, format!("group {pg} has it, but doesn't list it")));
            }
        }
        if let Some(b) = n.layout.backing_object.as_ref()
            && self.must_be_indexed_by_s3_key(n)?
            && self.inode_backed_by_s3_key(&b.key)? != Some(n.id)
        {
            missing.push((Invariant::Owner, format!("it does not own its object at '{}'", b.key)));
        }
        if let Some(file) = n.hard_link_target()
            && self.0.get(&hard_link_key(file, n.id)).is_none()
        {
            missing.push((Invariant::Links, format!("file {file} doesn't list this name")));
        }
        if n.is_in_job_dir() != self.belongs_to_job(n)? {
            missing
                .push((Invariant::Job, "wrongly marked as in a job, or as not in one".to_owned()));
        }
        if n.has_xattrs() && !matches!(self.xattr_record(n.id), Ok(Some(_))) {
            missing.push((Invariant::Xattrs, "its extended attributes are missing".to_owned()));
        }
        if n.has_inline_data() && self.layout_of(n).is_err() {
            missing.push((Invariant::InlineData, "its bytes are missing".to_owned()));
        }
        Ok(missing)
    }

    /// Whether `INODE_BY_S3_KEY_TABLE` must list this inode as the owner of its S3 object.
    ///
    /// The table must list every inode that has an object, with two exceptions. One is an inode
    /// whose object is lost. The other is a renamed inode that awaits its flush: its object is
    /// still at the old key, where another program may have replaced it.
    pub(crate) fn must_be_indexed_by_s3_key(&self, n: &Inode) -> FsResult<bool> {
        let Some(b) = n.layout.backing_object.as_ref().filter(|_| !n.is_backing_object_lost) else {
            return Ok(false);
        };
        Ok(n.flush_phase == FlushPhase::Clean || self.s3_key_of_inode(n)?.as_ref() == Some(&b.key))
    }

    /// Checks a derived record (key `k`, value `v`) against the records that it is derived from.
    /// Returns the broken invariant and a description, or `None` if the record is right.
    pub(crate) fn find_defect_in_derived_record(
        &self,
        k: &[u8],
        v: &[u8],
    ) -> FsResult<Option<(Invariant, String)>> {
        let wrong = |rule, what: String| Ok(Some((rule, what)));
        match k[0] {
            HARD_LINK_TABLE => {
                let (file, id) = (InodeId(u64_at(k, 1)?), InodeId(u64_at(k, 9)?));
                let of = self.find_inode(id)?.and_then(|n| n.hard_link_target());
                if of != Some(file) {
                    let what = format!("inode {id} is no other name of {file}");
                    return wrong(Invariant::Links, what);
                }
            }
            INODE_BY_HARD_LINK_TAG_TABLE => {
                let id = InodeId(u64_at(v, 0)?);
                u64_at(v, 8)?;
                let says = self
                    .find_inode(id)?
                    .filter(|n| n.is_file())
                    .map(|n| n.kind_specific_data.clone());
                if says.as_deref() != Some(&k[1..]) {
                    let what = format!("inode {id} was not found with these other names");
                    return wrong(Invariant::Links, what);
                }
            }
            DIRTY_QUEUE_TABLE => {
                let (bucket, since, id) = decode_dirty_queue_key(k)?;
                let n = self.find_inode(id)?.filter(|n| n.bucket_of_own_object() == bucket);
                let queued = n.and_then(|n| n.dirty_queue_time_and_phase());
                let says = v.first().map(|&stage| (since, stage));
                if queued.is_none() || queued != says {
                    let what = format!("inode {id} is queued at a wrong place");
                    return wrong(Invariant::Queue, what);
                }
            }
            ORDER_TABLE if self.is_order_record_stale(k)? => {
                let what = format!("{} is no pending change", super::quoted_name(&k[1..]));
                return wrong(Invariant::Queue, what);
            }
            PG_DIRTY_INODE_TABLE => {
                let id = InodeId(u64_at(k, 3)?);
                let pg = PgId(u16_at(k, 1)?);
                let n = self.find_inode(id)?;
                let held = n.map(|n| self.pgs_with_dirty_data(&n)).transpose()?;
                if !held.is_some_and(|groups| groups.contains(&pg)) {
                    return wrong(Invariant::Held, format!("group {pg} does not hold inode {id}"));
                }
            }
            INODE_BY_S3_KEY_TABLE => {
                let id = InodeId(u64_at(v, 0)?);
                let n = self.find_inode(id)?;
                let backing = n.as_ref().and_then(|n| n.layout.backing_object.as_ref());
                // The inode may have moved to another metadata shard. Its old S3 key then stays in
                // this shard's `INODE_BY_S3_KEY_TABLE`, until the new shard has uploaded the file
                // under its new key.
                let is_in_other_shard = n.is_none()
                    && (id == OTHER_SHARD_PLACEHOLDER_INODE
                        || self.redirect_shard_for_moved_inode(id).is_some());
                if !is_in_other_shard && backing.is_none_or(|b| b.key.as_bytes() != &k[1..]) {
                    let what =
                        format!("inode {id} has no object at {}", super::quoted_name(&k[1..]));
                    return wrong(Invariant::Owner, what);
                }
            }
            SESSION_BY_CLIENT_TABLE => {
                let id = SessionId(u64_at(v, 0)?);
                let client = self.session(id)?.map(|s| s.client_id.to_be_bytes());
                if client.as_ref().map(<[u8; 16]>::as_slice) != Some(&k[1..]) {
                    let what = format!("a client has session {id} of another one");
                    return wrong(Invariant::Session, what);
                }
            }
            CACHED_REPLY_TABLE => {
                let (id, sequence) = (SessionId(u64_at(k, 1)?), Sequence(u64_at(k, 9)?));
                let live =
                    self.session(id)?.is_some_and(|s| s.lowest_unanswered_sequence <= sequence);
                if !live {
                    let what = format!("reply {sequence} of session {id} is not needed");
                    return wrong(Invariant::Reply, what);
                }
                self.cached_reply(id, sequence)?;
            }
            HANDLES_BY_SESSION_TABLE => {
                let (session, inode) = (SessionId(u64_at(k, 1)?), InodeId(u64_at(k, 9)?));
                let id = HandleId(u64_at(k, 17)?);
                let h = self.find_open_handle(session, id)?;
                if h.is_none_or(|h| h.inode != inode || v != [u8::from(h.was_granted_write_access)])
                {
                    let what = format!("session {session} has no such handle {id}");
                    return wrong(Invariant::Handle, what);
                }
            }
            HANDLES_BY_INODE_TABLE => {
                let (inode, id) = (InodeId(u64_at(k, 1)?), HandleId(u64_at(k, 9)?));
                let h = self.find_open_handle(SessionId(u64_at(v, 0)?), id)?;
                if h.is_none_or(|h| h.inode != inode) {
                    let what = format!("inode {inode} has no such handle {id}");
                    return wrong(Invariant::Handle, what);
                }
            }
            SESSIONS_WITH_OPEN_LEASES_TABLE => {
                let session = SessionId(u64_at(k, 1)?);
                if self.session(session)?.is_none() {
                    let what = format!("open leases of session {session}, which doesn't exist");
                    return wrong(Invariant::Session, what);
                }
            }
            UNLINKED_OPEN_INODE_TABLE => {
                let inode = InodeId(u64_at(k, 1)?);
                if self.find_inode(inode)?.is_none_or(|n| !n.is_file() || n.nlink > 0) {
                    let what = format!("inode {inode} is kept for open leases, but has a name");
                    return wrong(Invariant::Handle, what);
                }
            }
            JOB_TABLE => {
                let job: JobRecord = decode_record(v, "job")?;
                if self.find_inode(job.dir)?.is_none() {
                    let what = format!("a job whose directory {} is gone", job.dir);
                    return wrong(Invariant::Job, what);
                }
            }
            LOCKED_INODES_BY_SESSION_TABLE => {
                let (session, inode) = (SessionId(u64_at(k, 1)?), InodeId(u64_at(k, 9)?));
                let held = self.locks(inode)?.iter().any(|h| h.session == session);
                if !held || !self.is_open_by_session(session, inode) {
                    let what = format!("session {session} has no lock on inode {inode}");
                    return wrong(Invariant::Handle, what);
                }
            }
            LOCK_TABLE => {
                let inode = InodeId(u64_at(k, 1)?);
                for h in self.locks(inode)? {
                    if !self.has_locks(h.session, inode) {
                        let what = format!("a lock of session {} on inode {inode}", h.session);
                        return wrong(Invariant::Handle, what);
                    }
                }
            }
            XATTR_TABLE => {
                let id = InodeId(u64_at(k, 1)?);
                let says = self.find_inode(id)?.is_some_and(|n| n.has_xattrs());
                if !says || self.xattr_record(id).is_err() {
                    let what = format!("extended attributes of inode {id}, which has none");
                    return wrong(Invariant::Xattrs, what);
                }
            }
            INLINE_DATA_TABLE => {
                let id = InodeId(u64_at(k, 1)?);
                if !self.find_inode(id)?.is_some_and(|n| n.has_inline_data()) {
                    let what = format!("inline data of inode {id}, which has none");
                    return wrong(Invariant::InlineData, what);
                }
            }
            S3_REQUEST_NONCE_TABLE => {
                let nonce = k.get(1..).and_then(|n| n.try_into().ok()).map(u128::from_be_bytes);
                let s3_key = std::str::from_utf8(v).map_err(|_| corrupt_record_error("attempt"))?;
                let attempt = self.stored_s3_key_state(s3_key)?.and_then(|s| s.in_flight_request);
                if nonce.is_none() || attempt.map(|a| a.request_nonce) != nonce {
                    let what = format!("no such attempt is in flight at '{s3_key}'");
                    return wrong(Invariant::Attempt, what);
                }
            }
            TOMBSTONES_BY_AGE_TABLE => {
                let s3_key =
                    std::str::from_utf8(&k[9..]).map_err(|_| corrupt_record_error("tombstone"))?;
                decode_sortable_time(v, 0)?;
                if self.tombstone_command_sequence(s3_key)? != Some(u64_at(k, 1)?) {
                    return wrong(Invariant::Tombstone, format!("an old delete of '{s3_key}'"));
                }
            }
            WRITE_DEDUP_WINDOW_TABLE => {
                let (pg, session) = (PgId(u16_at(k, 1)?), SessionId(u64_at(k, 3)?));
                if pg.0 >= self.map_update(ebb_dataplane_protocol::MapVersion(u64::MAX))?.pgs_len {
                    let what =
                        format!("writes of session {session} in group {pg}, which doesn't exist");
                    return wrong(Invariant::Map, what);
                }
            }
            NODE_PROCESS_TABLE => {
                let node = NodeId(u64_at(k, 1)? as u32);
                self.node_boot_id(node)?;
                if self.map_without_pgs()?.node(node).is_none() {
                    let what = format!("a process of node {node}, which isn't in the map");
                    return wrong(Invariant::Map, what);
                }
            }
            _ => {}
        }
        Ok(None)
    }
}
