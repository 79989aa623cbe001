//! The part of `ebb fsck` that checks sessions, handles, S3 key states, notifications for data
//! nodes and the cluster map, with their references to other records.

use super::{FindingSink, NamespaceChecker, new_finding};
use crate::StateReader;
use crate::bucket::key_state::{ExpectedObject, S3KeyState};
use crate::flush::walks::PendingDirRename;
use crate::state::client_records::Session;
use crate::state::counters::StateCounter;
use crate::state::tables::*;
use ebb_dataplane_protocol::{HandleId, InodeId, NodeState, SessionId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::{Invariant, Repair};
use ebb_metaplane_protocol::flush::NotificationToPrimary;
use ebb_metaplane_protocol::shards::shard_of_handle;

impl StateReader<'_> {
    /// Recounts a session's remembered replies and open handles, from their tables.
    pub(crate) fn count_session_replies_and_handles(&self, id: SessionId) -> (u64, u32) {
        let count = |table| {
            let prefix = key(table, &[&be_bytes(id.0)]);
            self.scan_pages(&prefix, None, super::RECORDS_PER_PAGE).flatten().count()
        };
        (count(CACHED_REPLY_TABLE) as u64, count(HANDLES_BY_SESSION_TABLE) as u32)
    }

    /// Whether this cluster's object at an S3 key would stay in the bucket for ever: no inode needs
    /// the object, and no delete is scheduled. Always false while `has_pending_dir_renames` is set,
    /// because finishing a directory rename may still schedule the delete.
    pub(crate) fn is_s3_object_leaked(
        &self,
        s3_key: &str,
        k: &S3KeyState,
        has_pending_dir_renames: bool,
    ) -> FsResult<bool> {
        let idle = !k.may_have_running_request() && !k.needs_delete;
        Ok(idle
            && !has_pending_dir_renames
            && matches!(k.expected_s3_object, ExpectedObject::Etag(_))
            && self.inode_backed_by_s3_key(s3_key)?.is_none()
            && !self.is_s3_key_needed_by_inode(s3_key)?)
    }
}

impl NamespaceChecker {
    pub(super) fn check_session_record(
        &mut self,
        r: StateReader<'_>,
        k: &[u8],
        v: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        self.add_to_expected_counter_value(StateCounter::Sessions, 1);
        let id = SessionId(u64_at(k, 1)?);
        if r.shard()?.is_first_shard() {
            self.record_used_id(StateCounter::NextSession, id.number());
        }
        let s: Session = decode_record(v, "session")?;
        let (replies, handles) = r.count_session_replies_and_handles(id);
        let known = r.0.get(&key(SESSION_BY_CLIENT_TABLE, &[&s.client_id.to_be_bytes()]));
        if (s.cached_reply_count, s.open_handle_count) != (replies, handles)
            || known.as_deref() != Some(&be_bytes(id.0))
        {
            let what = format!(
                "session {id}: {} replies and {} handles, but there are {replies} and {handles}",
                s.cached_reply_count, s.open_handle_count
            );
            found(new_finding(Invariant::Session, what, Repair::Session(id)));
        }
        Ok(())
    }

    pub(super) fn check_handle_record(
        &mut self,
        r: StateReader<'_>,
        k: &[u8],
        v: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        let id = HandleId(u64_at(k, 1)?);
        let shard = r.shard()?;
        if shard_of_handle(id, shard.shard_count) == shard.index {
            self.record_used_id(StateCounter::NextHandle, id.0);
        }
        let h: crate::state::client_records::OpenFileHandle = decode_record(v, "handle")?;
        let of_session = handle_by_session_key(h.session, h.inode, id);
        let open = handle_by_inode_key(h.inode, id);
        let is_indexed = r.0.get(&of_session).as_deref()
            == Some(&[u8::from(h.was_granted_write_access)])
            && r.0.get(&open).as_deref() == Some(&be_bytes(h.session.0));
        if !is_indexed || !r.session_exists(h.session)? || r.find_inode(h.inode)?.is_none() {
            let what = format!("handle {id} of session {} and inode {}", h.session, h.inode);
            found(new_finding(Invariant::Handle, what, Repair::Handle(id)));
        }
        Ok(())
    }

    pub(super) fn check_s3_key_state_record(
        &mut self,
        r: StateReader<'_>,
        k: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        let s3_key = std::str::from_utf8(&k[1..]).map_err(|_| corrupt_record_error("key"))?;
        let Some(state) = r.stored_s3_key_state(s3_key)? else {
            return Err(corrupt_record_error("key state"));
        };
        self.add_to_expected_counter_value(
            StateCounter::PendingKeys,
            i64::from(state.needs_s3_delete_or_lookup()),
        );
        let repair = Repair::Key(s3_key.to_owned());
        if let Some(a) = &state.in_flight_request
            && r.0.get(&key(S3_REQUEST_NONCE_TABLE, &[&a.request_nonce.to_be_bytes()])).as_deref()
                != Some(&k[1..])
        {
            let what = format!("the attempt in flight at '{s3_key}' can't be found by its nonce");
            found(new_finding(Invariant::Attempt, what, repair.clone()));
        }
        if r.is_s3_object_leaked(s3_key, &state, self.has_pending_dir_renames)? {
            let what = format!("our object at '{s3_key}' has no inode, and won't be deleted");
            found(new_finding(Invariant::Garbage, what, repair));
        }
        Ok(())
    }

    pub(super) fn check_tombstone_record(
        &mut self,
        r: StateReader<'_>,
        k: &[u8],
        v: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        self.add_to_expected_counter_value(StateCounter::Tombstones, 1);
        let s3_key = std::str::from_utf8(&k[1..]).map_err(|_| corrupt_record_error("key"))?;
        let sequence = u64_at(v, 0)?;
        if r.0.get(&key(TOMBSTONES_BY_AGE_TABLE, &[&be_bytes(sequence), &k[1..]])).is_none() {
            let what = format!("the delete of '{s3_key}' has no record of its age");
            found(new_finding(Invariant::Tombstone, what, Repair::Tombstone(s3_key.to_owned())));
        }
        Ok(())
    }

    pub(super) fn check_notification_record(&mut self, k: &[u8], v: &[u8]) -> FsResult<()> {
        self.add_to_expected_counter_value(StateCounter::Notices, 1);
        self.record_used_id(StateCounter::NextNotice, u64_at(k, 1)?);
        let notice: NotificationToPrimary = decode_record(v, "notice")?;
        if let (NotificationToPrimary::ApplyLayout { inode, .. }, Some(told)) =
            (&notice, &mut self.inodes_with_queued_truncate)
        {
            told.insert(*inode);
            if told.len() > super::TRACKED_TRUNCATED_INODES_MAX {
                self.inodes_with_queued_truncate = None;
            }
        }
        Ok(())
    }

    pub(super) fn check_dir_rename_record(&mut self, k: &[u8], v: &[u8]) -> FsResult<()> {
        self.add_to_expected_counter_value(StateCounter::Moves, 1);
        self.record_used_id(StateCounter::NextMove, u64_at(k, 1)?);
        let _: PendingDirRename = decode_record(v, "move")?;
        Ok(())
    }

    pub(super) fn check_cluster_map(
        &mut self,
        r: StateReader<'_>,
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        let map = match r.cluster_map() {
            Ok(map) => map,
            Err(e) => {
                found(new_finding(Invariant::Map, e.to_string(), None));
                r.map_without_pgs()?
            }
        };
        for n in &map.nodes {
            if r.shard()?.is_first_shard() {
                self.record_used_id(StateCounter::NextNode, u64::from(n.id.0));
            }
            if n.state == NodeState::Gone {
                let what = format!("node {} is gone, but in the map", n.id);
                found(new_finding(Invariant::Map, what, None));
            }
        }
        if r.map_version()? != map.version {
            let what = format!(
                "the map's version is {}, but the counter has {}",
                map.version.0,
                r.map_version()?.0
            );
            found(new_finding(Invariant::Map, what, None));
        }
        let (found_in_map, groups) = (map.pgs.len(), r.pg_count()?);
        let is_whole = (0..ebb_dataplane_protocol::PgCount::PG_POOL_COUNT)
            .any(|pool| usize::from(groups.pgs_of_pool(pool).end) == found_in_map);
        if !is_whole || map.pg_count() != groups {
            let what = format!(
                "the map has {found_in_map} groups, but the cluster's default pool has {}",
                groups.default_pool_size()
            );
            found(new_finding(Invariant::Map, what, None));
        }
        for (pg, entry) in map.pgs.iter().enumerate() {
            for m in entry.members.iter().chain(&entry.syncing) {
                if map.node(m.node).is_none() {
                    let what = format!("group {pg} is on node {}, which doesn't exist", m.node);
                    found(new_finding(Invariant::Map, what, None));
                }
            }
        }
        if r.find_inode(InodeId::ROOT)?.is_none_or(|root| !root.is_dir()) {
            found(new_finding(Invariant::Readable, "there is no root directory", None));
        }
        Ok(())
    }
}
