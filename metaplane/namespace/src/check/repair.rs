//! Repairs the inconsistencies that `ebb fsck` has found. The state may have changed between the
//! check and the repair, so a repair first verifies that its inconsistency still exists.
//!
//! No repair removes the last name of an inode, except for a hard link whose file no longer exists.
//! A repair schedules the delete of an S3 object only if no inode needs it any more, such as the
//! object of a removed inode.

use super::inodes::{InodeReachability, can_be_hard_link_target};
use crate::StateReader;
use crate::state::client_records::OpenFileHandle;
use crate::state::counters::{COUNTERS_RECOUNTED_BY_FSCK, ID_COUNTERS, StateCounter};
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::LoadedInode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{HandleId, InodeId, SessionId};
use ebb_metaplane_protocol::check::Repair;
use ebb_metaplane_protocol::flush::NotificationToPrimary;
use ebb_metaplane_protocol::{FsError, FsResult};

impl StateReader<'_> {
    /// Refuses all repairs while one of them would delete the root directory. The leader asks
    /// before it proposes any, because all voters must apply a committed repair alike (V6).
    pub fn check_may_repair(&self) -> FsResult<()> {
        match self.find_inode(InodeId::ROOT) {
            Ok(Some(root)) if !self.is_linked(&root) => Err(FsError::Invalid(
                "the root directory's link count is damaged, and this cluster version can't \
                 repair that: run `ebb upgrade finish` first"
                    .into(),
            )),
            _ => Ok(()),
        }
    }
}

impl CommandContext<'_> {
    /// Applies the repairs that `ebb fsck` has proposed.
    pub(crate) fn repair_all(&mut self, repairs: &[Repair]) -> FsResult<()> {
        for repair in repairs {
            self.repair(repair)?;
        }
        // A wrong counter is repaired by adding a difference, so that repair must not be applied
        // twice. Each such repair carries the value that `StateCounter::Repairs` had when `ebb
        // fsck` ran, and is ignored if the value has changed. So incrementing `Repairs` here
        // prevents a repetition.
        if repairs.iter().any(|r| matches!(r, Repair::Count { .. } | Repair::Usage { .. })) {
            self.kv.increment_counter(StateCounter::Repairs)?;
        }
        Ok(())
    }

    fn repair(&mut self, repair: &Repair) -> FsResult<()> {
        match repair {
            Repair::Derive(id) => self.rebuild_derived_records(*id),
            Repair::Name(dir, name) => self.repair_name(*dir, name),
            Repair::Orphan(id) => self.repair_orphan(*id),
            Repair::Handle(id) => self.repair_handle(*id),
            Repair::Session(id) => self.repair_session(*id),
            Repair::Dirty(id) => self.mark_dirty_if_s3_object_differs(*id),
            Repair::Flush(id) => self.abort_flush_if_request_missing(*id),
            Repair::Key(s3_key) => self.repair_s3_key_state(s3_key),
            Repair::Record(k) => self.repair_derived_record(k),
            Repair::Tombstone(s3_key) => self.repair_tombstone(s3_key),
            Repair::Volumes => self.repair_volumes(),
            Repair::Usage { repairs, .. }
                if self.reader().counter(StateCounter::Repairs)? != *repairs =>
            {
                Ok(())
            }
            Repair::Usage { volume, by, .. } => {
                self.quota_editor().add_usage_field_deltas(*volume, *by)
            }
            Repair::AtLeast(number, least) => self.raise_id_counter(*number, *least),
            Repair::Count { counter, by, repairs } => {
                self.correct_record_counter(*counter, *by, *repairs)
            }
        }
    }

    fn rebuild_derived_records(&mut self, id: InodeId) -> FsResult<()> {
        let Some(mut n) = self.reader().find_inode(id)? else { return Ok(()) };
        let in_job = self.reader().belongs_to_job(&n)?;
        if n.is_in_job_dir() != in_job {
            n.set_is_in_job_dir(in_job);
            n.mark_dirty(self.now);
            self.save_inode(n)?;
            return self.rebuild_derived_records(id);
        }
        if let Some((since, stage)) = n.dirty_queue_time_and_phase() {
            self.put_if_different(&dirty_queue_key(n.bucket_of_own_object(), since, id), &[stage]);
        }
        for pg in self.reader().pgs_with_dirty_data(&n)? {
            if !self.reader().may_pg_have_dirty_data_as_of(pg, id, u64::MAX)? {
                // The record's value should be the sequence number of the command that made the
                // inode dirty in this placement group. That number is unknown here, so use the safe
                // value 0: dirty since the beginning. A lost node of the group then counts as
                // possibly having the only copy, no matter when the node was lost.
                let place = key(PG_DIRTY_INODE_TABLE, &[&pg.0.to_be_bytes(), &be_bytes(id.0)]);
                self.kv.put(&place, &be_bytes(0));
            }
        }
        if !matches!(self.reader().xattr_record(id), Ok(Some(_))) && n.has_xattrs() {
            self.repair_inode_missing_xattrs(n)?;
            return self.rebuild_derived_records(id);
        }
        if n.has_inline_data() && self.reader().layout_of(&n).is_err() {
            return self.mark_inline_data_lost(n);
        }
        let own = self.reader().must_be_indexed_by_s3_key(&n)?;
        if let Some(b) = n.layout.backing_object.as_ref().filter(|_| own) {
            let other = self.reader().inode_backed_by_s3_key(&b.key)?.filter(|o| *o != id);
            let theirs = other.map(|o| self.reader().find_inode(o)).transpose()?.flatten();
            let theirs = theirs.and_then(|o| o.layout.backing_object.clone());
            if theirs.is_none_or(|t| t.key != b.key) {
                self.set_s3_key_owner(&b.key, id);
            }
        }
        if !n.layout.truncates.is_empty() {
            let write_offset_limit = n.end_offset_on_data_nodes();
            let generation = n
                .layout
                .truncates
                .iter()
                .map(|c| c.last_truncated_write_generation)
                .max()
                .unwrap_or_default();
            self.queue_notification_to_primaries(NotificationToPrimary::ApplyLayout {
                inode: id,
                generation,
                write_offset_limit,
            })?;
        }
        if let Some(file) = n.hard_link_target() {
            self.put_if_different(&hard_link_key(file, id), &[]);
            return self.repair_links(file);
        }
        self.repair_links(id)?;
        let mut at = id;
        while n.is_dir() {
            let below = self.reader().summarize_subtree(at)?;
            let links = 2 + below.subdir_count;
            let Some(d) = &mut n.dir else { return Ok(()) };
            let before = d.clone();
            if !d.is_listing_consistent() {
                d.reset_listing();
            }
            (d.s3_unlisted_dir_count, d.s3_uncounted_dir_count) = below.listing_counts_with(d);
            d.longest_s3_key_suffix_bytes =
                d.longest_s3_key_suffix_bytes.max(below.longest_key_suffix_bytes);
            let changed = before != *d;
            let links_right = n.nlink == links || !self.reader().is_linked(&n);
            if !changed && links_right {
                return Ok(());
            }
            if !links_right {
                n.nlink = links;
            }
            let parent = n.parent;
            self.save_inode(n)?;
            if !changed || at == InodeId::ROOT {
                return Ok(());
            }
            at = parent;
            match self.reader().find_inode(at)? {
                Some(up) => n = up,
                None => return Ok(()),
            }
        }
        Ok(())
    }

    /// Sets a file's link count to the number of its names.
    fn repair_links(&mut self, file: InodeId) -> FsResult<()> {
        let Some(mut n) = self.reader().find_inode(file)? else { return Ok(()) };
        if can_be_hard_link_target(&n) {
            let links = self.reader().count_file_names(&n)?;
            if n.nlink != links {
                n.nlink = links;
                self.save_inode(n)?;
            }
        }
        Ok(())
    }

    fn put_if_different(&mut self, k: &[u8], v: &[u8]) {
        if self.kv.get(k).as_deref() != Some(v) {
            self.kv.put(k, v);
        }
    }

    fn repair_name(&mut self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        let Some(id) = self.reader().lookup_raw_dir_entry(dir, name)? else {
            return Ok(());
        };
        if self.reader().find_defect_in_dir_entry(dir, name, id)?.is_none() {
            return Ok(());
        }
        let d = self.reader().find_inode(dir)?.filter(|d| d.is_dir() && d.nlink > 0);
        if let (Some(_), Some(n)) = (&d, self.reader().find_inode(id)?)
            && n.nlink > 0
            && id != InodeId::ROOT
            && n.parent == dir
            && n.name == name
        {
            // The inode's record has this parent and this name, so the name is right, and only the
            // value stored in the directory entry is wrong. Rewrite the entry.
            self.put_dir_entry_for_inode(dir, name, &n);
            return Ok(());
        }
        if let (Some(_), Some(mut n)) = (&d, self.reader().find_inode(id)?)
            && n.nlink > 0
            && id != InodeId::ROOT
            && self.reader().reachability_from_root(&n)? == InodeReachability::Lost
        {
            // The inode's record names another parent or name, but no directory entry exists there.
            // So the entry being repaired is the only way to reach the inode. Keep the entry, and
            // change the inode's parent and name to match.
            (n.parent, n.name) = (dir, name.to_vec());
            n.mark_dirty(self.now);
            self.put_dir_entry_for_inode(dir, name, &n);
            self.save_inode(n)?;
            return self.rebuild_derived_records(dir);
        }
        self.delete_entry(dir, name);
        self.rebuild_derived_records(dir)
    }

    fn repair_orphan(&mut self, id: InodeId) -> FsResult<()> {
        let Some(n) = self.reader().find_inode(id)? else { return Ok(()) };
        if n.nlink == 0 {
            let stays = self.reader().has_name_or_may_be_open(&n);
            return if stays { Ok(()) } else { self.remove_inode(n) };
        }
        if let Some(file) = n.hard_link_target()
            && self.reader().find_inode(file)?.is_none_or(|f| f.nlink == 0)
        {
            // The inode is a hard link to a file that no longer exists: remove the link.
            if self.reader().lookup_raw_dir_entry(n.parent, &n.name)? == Some(id) {
                self.delete_entry(n.parent, &n.name);
            }
            let parent = n.parent;
            let s3_key = n.layout.backing_object.as_ref().map(|object| object.key.clone());
            self.remove_inode(n)?;
            // The link's S3 object may be the last copy of the file's bytes, so it stays.
            if let Some(s3_key) = s3_key {
                self.forget_unreferenced_s3_object(&s3_key)?;
            }
            return self.rebuild_derived_records(parent);
        }
        if self.reader().reachability_from_root(&n)? == InodeReachability::Named {
            return Ok(());
        }
        let (parent, name) = (n.parent, n.name.clone());
        let dir = self.reader().find_inode(parent)?.filter(|d| d.is_dir() && d.nlink > 0);
        let free = self.reader().entry(parent, &name)?.is_none();
        if let (Some(dir), true) = (&dir, free)
            && self.reader().reachability_from_root(dir)? == InodeReachability::Named
            && self.reader().path_of(parent)?.len() < crate::limits::PATH_COMPONENTS_MAX
        {
            self.put_dir_entry_for_inode(parent, &name, &n);
            return self.rebuild_derived_records(parent);
        }
        if self.reader().lookup_raw_dir_entry(parent, &name)? == Some(id) {
            self.delete_entry(parent, &name);
        }
        self.attach_to_root_dir(n)
    }

    /// Gives an unreachable inode the name `lost+found-<id>` in the root directory.
    fn attach_to_root_dir(&mut self, mut n: LoadedInode) -> FsResult<()> {
        let (id, old) = (n.id, n.parent);
        let name = format!("lost+found-{:x}", id.0).into_bytes();
        if self
            .reader()
            .lookup_raw_dir_entry(InodeId::ROOT, &name)?
            .is_some_and(|other| other != id)
        {
            return Ok(());
        }
        (n.parent, n.name) = (InodeId::ROOT, name.clone());
        n.mark_dirty(self.now);
        let is_dir = n.is_dir();
        self.put_dir_entry_for_inode(InodeId::ROOT, &name, &n);
        self.save_inode(n)?;
        if is_dir {
            // The directory has a new path below the root now. As after a rename, start the
            // background walk that moves the S3 objects below it to the keys of their new paths.
            self.queue_walk_to_rekey_renamed_dir(id, String::new())?;
            self.rebuild_derived_records(id)?;
        }
        self.rebuild_derived_records(InodeId::ROOT)?;
        self.rebuild_derived_records(old)
    }

    fn repair_handle(&mut self, id: HandleId) -> FsResult<()> {
        let place = key(HANDLE_TABLE, &[&be_bytes(id.0)]);
        let Some(h) = self.reader().get_record::<OpenFileHandle>(&place, "handle")? else {
            return Ok(());
        };
        let lives = self.reader().session_exists(h.session)?;
        if !lives || self.reader().find_inode(h.inode)?.is_none() {
            self.close_handle(h.session, h.inode, id)?;
            return self.repair_session(h.session);
        }
        self.put_if_different(&handle_by_inode_key(h.inode, id), &be_bytes(h.session.0));
        let of_session = handle_by_session_key(h.session, h.inode, id);
        self.put_if_different(&of_session, &[u8::from(h.was_granted_write_access)]);
        self.repair_session(h.session)
    }

    fn repair_session(&mut self, id: SessionId) -> FsResult<()> {
        let (replies, handles) = self.reader().count_session_replies_and_handles(id);
        let Some(s) = self.reader().session(id)? else { return Ok(()) };
        let place = key(SESSION_BY_CLIENT_TABLE, &[&s.client_id.to_be_bytes()]);
        if let Some(v) = self.kv.get(&place) {
            let other = SessionId(u64_at(&v, 0)?);
            if other != id
                && self.reader().session(other)?.is_some_and(|o| o.client_id == s.client_id)
            {
                // The client has two sessions, but may have only one. Keep `other`, and end the
                // session being repaired. Ending it also makes the data nodes refuse its further
                // writes.
                self.end_sessions(&[id])?;
                self.kv.put(&place, &be_bytes(other.0));
                return Ok(());
            }
        }
        self.put_if_different(&place, &be_bytes(id.0));
        self.update_session(id, |s| {
            (s.cached_reply_count, s.open_handle_count) = (replies, handles)
        })
    }

    fn mark_dirty_if_s3_object_differs(&mut self, id: InodeId) -> FsResult<()> {
        let Some(mut n) = self.reader().find_inode(id)? else { return Ok(()) };
        let has_pending_dir_renames = self.reader().pending_dir_rename_count()? > 0;
        if self.reader().is_clean_state_consistent(&n, has_pending_dir_renames)? {
            return Ok(());
        }
        n.mark_dirty(self.now);
        self.save_inode(n)
    }

    fn abort_flush_if_request_missing(&mut self, id: InodeId) -> FsResult<()> {
        let Some(n) = self.reader().find_inode(id)? else { return Ok(()) };
        let FlushPhase::Flushing(f) = n.flush_phase.clone() else { return Ok(()) };
        if self.reader().is_flushing_state_consistent(&n)? {
            Ok(())
        } else {
            self.abort_flush(n, f)
        }
    }

    fn repair_s3_key_state(&mut self, s3_key: &str) -> FsResult<()> {
        let Some(mut state) = self.reader().stored_s3_key_state(s3_key)? else {
            return Ok(());
        };
        let Some(nonce) = state.in_flight_request.as_ref().map(|a| a.request_nonce) else {
            return self.reevaluate_s3_object_delete(s3_key);
        };
        let there = self.s3_key_of_request_nonce(nonce)?;
        if let Some(other) = there.filter(|other| other != s3_key) {
            let theirs =
                self.reader().stored_s3_key_state(&other)?.and_then(|k| k.in_flight_request);
            if theirs.is_some_and(|a| a.request_nonce == nonce) {
                // Two S3 keys, `s3_key` and `other`, have a request in flight with the same nonce.
                // That random id must be unique. The table that maps nonces to keys names `other`,
                // so forget the request of `s3_key`.
                state.in_flight_request = None;
                self.save_s3_key_state(s3_key, &state)?;
                return self.reevaluate_s3_object_delete(s3_key);
            }
        }
        self.index_s3_request_by_nonce(nonce, s3_key);
        Ok(())
    }

    fn repair_derived_record(&mut self, k: &[u8]) -> FsResult<()> {
        let Some(v) = self.kv.get(k).filter(|_| k.len() > 1) else { return Ok(()) };
        if self.reader().find_defect_in_derived_record(k, &v)?.is_none() {
            return Ok(());
        }
        match k[0] {
            // Remove only this session's locks: other sessions may have valid locks on the file.
            LOCKED_INODES_BY_SESSION_TABLE => {
                return self
                    .release_locks_of_session(SessionId(u64_at(k, 1)?), InodeId(u64_at(k, 9)?));
            }
            LOCK_TABLE => return self.repair_locks(InodeId(u64_at(k, 1)?)),
            XATTR_TABLE => return self.repair_xattrs(InodeId(u64_at(k, 1)?)),
            _ => {}
        }
        self.kv.delete(k);
        match k[0] {
            HARD_LINK_TABLE => self.repair_links(InodeId(u64_at(k, 1)?)),
            // A wrong entry was just deleted from the queue of inodes to flush. If the inode is
            // dirty, it may have no entry there now, so rebuild its entry.
            DIRTY_QUEUE_TABLE => self.rebuild_derived_records(decode_dirty_queue_key(k)?.2),
            HANDLES_BY_SESSION_TABLE | CACHED_REPLY_TABLE => {
                self.repair_session(SessionId(u64_at(k, 1)?))
            }
            INODE_BY_S3_KEY_TABLE => {
                match self
                    .reader()
                    .inode_at_key(std::str::from_utf8(&k[1..]).unwrap_or_default())?
                {
                    Some(id) => self.rebuild_derived_records(id),
                    None => Ok(()),
                }
            }
            // The record that was just deleted wrongly said that the inode is open. If the inode
            // has no name, and nothing else keeps it open, delete the inode too.
            HANDLES_BY_INODE_TABLE | UNLINKED_OPEN_INODE_TABLE => {
                match self.reader().find_inode(InodeId(u64_at(k, 1)?))? {
                    Some(n) if !self.reader().has_name_or_may_be_open(&n) => self.remove_inode(n),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    fn repair_tombstone(&mut self, s3_key: &str) -> FsResult<()> {
        let Some(sequence) = self.reader().tombstone_command_sequence(s3_key)? else {
            return Ok(());
        };
        let age = key(TOMBSTONES_BY_AGE_TABLE, &[&be_bytes(sequence), s3_key.as_bytes()]);
        if self.kv.get(&age).is_none() {
            self.kv.put(&age, &time_to_sortable_bytes(self.now));
        }
        Ok(())
    }

    fn raise_id_counter(&mut self, counter_id: u8, least: u64) -> FsResult<()> {
        let Some(counter) = ID_COUNTERS.into_iter().find(|c| *c as u8 == counter_id) else {
            return Ok(());
        };
        if self.reader().counter(counter)? < least {
            self.kv.set_counter(counter, least);
        }
        Ok(())
    }

    /// Adds `by`, the error that `ebb fsck` found, to a counter. Commands that ran since the check
    /// have changed the stored count and the true count equally, so the error is still the same.
    fn correct_record_counter(&mut self, counter_id: u8, by: i64, repairs: u64) -> FsResult<()> {
        let Some(counter) = COUNTERS_RECOUNTED_BY_FSCK.into_iter().find(|c| *c as u8 == counter_id)
        else {
            return Ok(());
        };
        if self.reader().counter(StateCounter::Repairs)? != repairs {
            return Ok(());
        }
        self.kv.add_to_counter(counter, by)?;
        Ok(())
    }
}
