//! The part of `ebb fsck` that checks sessions, handles, S3 key states, notifications for data
//! nodes and the cluster map, with their references to other records.

use super::{Check, FindingSink, finding};
use crate::Reader;
use crate::bucket::key_state::{ExpectedObject, KeyState};
use crate::flush::walks::DirRename;
use crate::state::client_records::Session;
use crate::state::counters::Counter;
use crate::state::tables::*;
use ebb_dataplane_protocol::{HandleId, InodeId, NodeState, SessionId, codec};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::{Invariant, Repair};
use ebb_metaplane_protocol::flush::PrimaryNotice;
use ebb_metaplane_protocol::shards::shard_of_handle;

impl Reader<'_> {
    fn number_of(&self, prefix: &[u8]) -> u64 {
        let (mut count, mut from) = (0, prefix.to_vec());
        loop {
            let page = self.scan_prefix(prefix, Some(&from), super::RECORDS_PER_STEP);
            let Some((last, _)) = page.last() else { return count };
            from = after(last);
            count += page.len() as u64;
        }
    }

    /// Recounts a session's remembered replies and open handles, from their tables.
    pub(crate) fn session_counts(&self, id: SessionId) -> (u64, u32) {
        let replies = self.number_of(&key(REPLY_TABLE, &[&be(id.0)]));
        (replies, self.number_of(&key(SESSION_HANDLE_TABLE, &[&be(id.0)])) as u32)
    }

    /// Whether this cluster has leaked the object at an S3 key: no inode needs it, and no delete is
    /// scheduled. False while a directory rename is in progress (`moving`), which may still
    /// schedule the delete.
    pub(crate) fn is_garbage(&self, s3_key: &str, k: &KeyState, moving: bool) -> FsResult<bool> {
        let idle = k.attempt.is_none() && !k.delete && k.dangling.is_empty();
        Ok(idle
            && !moving
            && matches!(k.expected, ExpectedObject::Etag(_))
            && self.owner_of(s3_key)?.is_none()
            && !self.is_key_wanted(s3_key)?)
    }
}

impl Check {
    pub(super) fn session(
        &mut self,
        r: Reader<'_>,
        k: &[u8],
        v: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        self.count_record(k);
        let id = SessionId(u64_at(k, 1)?);
        if r.shard()?.is_first() {
            self.record_used_id(Counter::NextSession, id.number());
        }
        let s: Session = codec::decode(v).map_err(|_| corrupt("session"))?;
        let (replies, handles) = r.session_counts(id);
        let known = r.0.get(&key(CLIENT_SESSION_TABLE, &[&s.client.to_be_bytes()]));
        if (s.replies, s.handles) != (replies, handles) || known.as_deref() != Some(&be(id.0)) {
            let what = format!(
                "session {id}: {} replies and {} handles, but there are {replies} and {handles}",
                s.replies, s.handles
            );
            found(finding(Invariant::Session, what, Repair::Session(id)));
        }
        Ok(())
    }

    pub(super) fn handle(
        &mut self,
        r: Reader<'_>,
        k: &[u8],
        v: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        let id = HandleId(u64_at(k, 1)?);
        let shard = r.shard()?;
        if shard_of_handle(id, shard.count) == shard.own {
            self.record_used_id(Counter::NextHandle, id.0);
        }
        let h: crate::state::client_records::Handle =
            codec::decode(v).map_err(|_| corrupt("handle"))?;
        let of_session = key(SESSION_HANDLE_TABLE, &[&be(h.session.0), &be(h.inode.0), &be(id.0)]);
        let open = key(INODE_HANDLE_TABLE, &[&be(h.inode.0), &be(id.0)]);
        let told = r.0.get(&of_session).as_deref() == Some(&[u8::from(h.write)])
            && r.0.get(&open).as_deref() == Some(&be(h.session.0));
        if !told || !r.session_exists(h.session)? || r.find_inode(h.inode)?.is_none() {
            let what = format!("handle {id} of session {} and inode {}", h.session, h.inode);
            found(finding(Invariant::Handle, what, Repair::Handle(id)));
        }
        Ok(())
    }

    pub(super) fn key(&mut self, r: Reader<'_>, k: &[u8], found: FindingSink<'_>) -> FsResult<()> {
        let s3_key = std::str::from_utf8(&k[1..]).map_err(|_| corrupt("key"))?;
        let Some(state) = r.key_state(s3_key)? else { return Err(corrupt("key state")) };
        self.count(Counter::PendingKeys, i64::from(state.is_pending()));
        let repair = Repair::Key(s3_key.to_owned());
        if let Some(a) = &state.attempt
            && r.0.get(&key(NONCE_TABLE, &[&a.nonce.to_be_bytes()])).as_deref() != Some(&k[1..])
        {
            let what = format!("the attempt in flight at '{s3_key}' can't be found by its nonce");
            found(finding(Invariant::Attempt, what, repair.clone()));
        }
        if r.is_garbage(s3_key, &state, self.has_dir_renames)? {
            let what = format!("our object at '{s3_key}' has no inode, and won't be deleted");
            found(finding(Invariant::Garbage, what, repair));
        }
        Ok(())
    }

    pub(super) fn tombstone(
        &mut self,
        r: Reader<'_>,
        k: &[u8],
        v: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        self.count_record(k);
        let s3_key = std::str::from_utf8(&k[1..]).map_err(|_| corrupt("key"))?;
        let sequence = u64_at(v, 0)?;
        if r.0.get(&key(TOMBSTONE_AGE_TABLE, &[&be(sequence), &k[1..]])).is_none() {
            let what = format!("the delete of '{s3_key}' has no record of its age");
            found(finding(Invariant::Tombstone, what, Repair::Tombstone(s3_key.to_owned())));
        }
        Ok(())
    }

    pub(super) fn check_notice(&mut self, k: &[u8], v: &[u8]) -> FsResult<()> {
        self.count_record(k);
        self.record_used_id(Counter::NextNotice, u64_at(k, 1)?);
        let notice: PrimaryNotice = codec::decode(v).map_err(|_| corrupt("notice"))?;
        if let (PrimaryNotice::ApplyLayout { inode, .. }, Some(told)) =
            (&notice, &mut self.truncate_notices)
        {
            told.insert(*inode);
            if told.len() > super::TRUNCATES_REMEMBERED_MAX {
                self.truncate_notices = None;
            }
        }
        Ok(())
    }

    pub(super) fn check_dir_rename(&mut self, k: &[u8], v: &[u8]) -> FsResult<()> {
        self.count_record(k);
        self.record_used_id(Counter::NextMove, u64_at(k, 1)?);
        let _: DirRename = codec::decode(v).map_err(|_| corrupt("move"))?;
        Ok(())
    }

    pub(super) fn map(&mut self, r: Reader<'_>, found: FindingSink<'_>) -> FsResult<()> {
        let map = r.map()?;
        for n in &map.nodes {
            if r.shard()?.is_first() {
                self.record_used_id(Counter::NextNode, u64::from(n.id.0));
            }
            if n.state == NodeState::Gone {
                found(finding(
                    Invariant::Map,
                    format!("node {} is gone, but in the map", n.id),
                    None,
                ));
            }
        }
        if r.map_version()? != map.version {
            let what = format!(
                "the map's version is {}, but the counter has {}",
                map.version.0,
                r.map_version()?.0
            );
            found(finding(Invariant::Map, what, None));
        }
        let (found_in_map, groups) = (map.pgs.len(), r.pg_count()?);
        let is_whole = found_in_map.is_multiple_of(usize::from(groups.per_pool().max(1)))
            && (usize::from(groups.per_pool())..=usize::from(groups.total()))
                .contains(&found_in_map);
        if !is_whole || map.pg_count() != groups {
            let what = format!(
                "the map has {found_in_map} groups, but the cluster has pools of {}",
                groups.per_pool()
            );
            found(finding(Invariant::Map, what, None));
        }
        for (pg, entry) in map.pgs.iter().enumerate() {
            for m in entry.members.iter().chain(&entry.syncing) {
                if map.node(m.node).is_none() {
                    let what = format!("group {pg} is on node {}, which doesn't exist", m.node);
                    found(finding(Invariant::Map, what, None));
                }
            }
        }
        if r.find_inode(InodeId::ROOT)?.is_none_or(|root| !root.is_dir()) {
            found(finding(Invariant::Readable, "there is no root directory", None));
        }
        Ok(())
    }
}
