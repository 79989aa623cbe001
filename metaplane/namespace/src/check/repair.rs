//! Repairs the inconsistencies that `ebb fsck` has found. Each repair first checks that the
//! inconsistency still exists, because the state may have changed since. No repair removes the last
//! name of an inode, or deletes bytes in S3.

use super::inodes::TreePosition;
use crate::state::client_records::Handle;
use crate::state::counters::{Counter, ID_COUNTERS, RECORD_COUNTERS};
use crate::state::dirtiness::Phase;
use crate::state::inode::LoadedInode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{HandleId, InodeId, SessionId, codec};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::Repair;
use ebb_metaplane_protocol::flush::PrimaryNotice;

/// Applies the repairs that `ebb fsck` has proposed, as part of one command.
pub(crate) struct Repairer<'a, 'k> {
    pub(crate) ctx: &'a mut Ctx<'k>,
}

impl Repairer<'_, '_> {
    pub(crate) fn repair_all(&mut self, repairs: &[Repair]) -> FsResult<()> {
        for repair in repairs {
            self.repair(repair)?;
        }
        // Corrections of counts are differences, and must not be applied twice. Incrementing this
        // counter invalidates the corrections from all earlier checks.
        if repairs.iter().any(|r| matches!(r, Repair::Count { .. } | Repair::Usage { .. })) {
            self.ctx.kv.next(Counter::Repairs)?;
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
            Repair::Dirty(id) => self.repair_wrongly_clean_inode(*id),
            Repair::Flush(id) => self.repair_flush(*id),
            Repair::Key(s3_key) => self.repair_key(s3_key),
            Repair::Record(k) => self.repair_record(k),
            Repair::Tombstone(s3_key) => self.repair_tombstone(s3_key),
            Repair::Volumes => self.ctx.repair_volumes(),
            Repair::Usage { repairs, .. }
                if self.ctx.read().counter(Counter::Repairs)? != *repairs =>
            {
                Ok(())
            }
            Repair::Usage { volume, by, .. } => self.ctx.accounts().add(*volume, *by),
            Repair::AtLeast(number, least) => self.raise_id_counter(*number, *least),
            Repair::Count { counter, by, repairs } => self.repair_count(*counter, *by, *repairs),
        }
    }

    fn rebuild_derived_records(&mut self, id: InodeId) -> FsResult<()> {
        let Some(mut n) = self.ctx.read().find_inode(id)? else { return Ok(()) };
        let in_job = self.ctx.read().belongs_to_job(&n)?;
        if n.is_in_job() != in_job {
            n.set_in_job(in_job);
            let now = self.ctx.now;
            n.mark_dirty(now);
            self.ctx.save(n)?;
            return self.rebuild_derived_records(id);
        }
        if let Some((since, stage)) = n.dirty_queue_position() {
            self.put_if_different(&key(DIRTY_QUEUE_TABLE, &[&be_time(since), &be(id.0)]), &[stage]);
        }
        for pg in self.ctx.read().groups_with_dirty_data(&n)? {
            if !self.ctx.read().had_dirty_data_at(pg, id, u64::MAX)? {
                // Sequence number 0 is the safe value: the placement group's member then counts as
                // possibly having the only copy, whenever it was lost.
                let place = key(PG_DIRTY_INODE_TABLE, &[&pg.0.to_be_bytes(), &be(id.0)]);
                self.ctx.kv.put(&place, &be(0));
            }
        }
        if !matches!(self.ctx.read().xattr_record(id), Ok(Some(_))) && n.has_xattrs() {
            self.ctx.handle_missing_xattrs(n)?;
            return self.rebuild_derived_records(id);
        }
        if n.has_inline_data() && self.ctx.read().layout_of(&n).is_err() {
            return self.ctx.mark_inline_data_lost(n);
        }
        let own = self.ctx.read().must_own_its_object(&n)?;
        if let Some(b) = n.layout.backing.as_ref().filter(|_| own) {
            let other = self.ctx.read().owner_of(&b.key)?.filter(|o| *o != id);
            let theirs = other.map(|o| self.ctx.read().find_inode(o)).transpose()?.flatten();
            let theirs = theirs.and_then(|o| o.layout.backing.clone());
            if theirs.is_none_or(|t| t.key != b.key) {
                self.ctx.set_owner(&b.key, id);
            }
        }
        if !n.layout.truncates.is_empty() {
            let alloc_limit = n.end_offset_on_nodes();
            let generation =
                n.layout.truncates.iter().map(|c| c.generation).max().unwrap_or_default();
            self.ctx.queue_primary_notice(PrimaryNotice::ApplyLayout {
                inode: id,
                generation,
                alloc_limit,
            })?;
        }
        if let Some(file) = n.link_of() {
            self.put_if_different(&key(HARD_LINK_TABLE, &[&be(file.0), &be(id.0)]), &[]);
            return self.repair_links(file);
        }
        self.repair_links(id)?;
        let mut at = id;
        while n.is_dir() {
            let below = self.ctx.read().summarize_subtree(at)?;
            let links = 2 + below.directories;
            let Some(d) = &mut n.dir else { return Ok(()) };
            let incomplete = below.incomplete + u64::from(!d.is_complete());
            let right = d.incomplete == incomplete && d.deepest >= below.deepest;
            let above = (d.incomplete, d.deepest);
            (d.incomplete, d.deepest) = (incomplete, d.deepest.max(below.deepest));
            let changed = above != (d.incomplete, d.deepest);
            let links_right = n.nlink == links || n.nlink == 0;
            if right && links_right {
                return Ok(());
            }
            if !links_right {
                n.nlink = links;
            }
            let parent = n.parent;
            self.ctx.save(n)?;
            if !changed || at == InodeId::ROOT {
                return Ok(());
            }
            at = parent;
            match self.ctx.read().find_inode(at)? {
                Some(up) => n = up,
                None => return Ok(()),
            }
        }
        Ok(())
    }

    /// Sets a file's link count to the number of its names.
    fn repair_links(&mut self, file: InodeId) -> FsResult<()> {
        let Some(mut n) = self.ctx.read().find_inode(file)? else { return Ok(()) };
        if !n.is_dir() && n.link_of().is_none() && n.nlink > 0 {
            let links = self.ctx.read().count_file_names(&n)?;
            if n.nlink != links {
                n.nlink = links;
                self.ctx.save(n)?;
            }
        }
        Ok(())
    }

    fn put_if_different(&mut self, k: &[u8], v: &[u8]) {
        if self.ctx.kv.get(k).as_deref() != Some(v) {
            self.ctx.kv.put(k, v);
        }
    }

    fn repair_name(&mut self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        let Some(id) = self.ctx.read().name_owner(dir, name)? else { return Ok(()) };
        if self.ctx.read().dir_entry_defect(dir, name, id)?.is_none() {
            return Ok(());
        }
        let d = self.ctx.read().find_inode(dir)?.filter(|d| d.is_dir() && d.nlink > 0);
        if let (Some(_), Some(n)) = (&d, self.ctx.read().find_inode(id)?)
            && n.nlink > 0
            && id != InodeId::ROOT
            && n.parent == dir
            && n.name == name
        {
            // The inode agrees with this name, so only the entry's value is wrong: rewrite the
            // entry.
            self.ctx.put_entry_of(dir, name, &n);
            return Ok(());
        }
        if let (Some(_), Some(mut n)) = (&d, self.ctx.read().find_inode(id)?)
            && n.nlink > 0
            && id != InodeId::ROOT
            && self.ctx.read().tree_position(&n)? == TreePosition::Lost
        {
            // The name in the inode's record has no entry, so this entry is the inode's only name.
            // Keep the entry, and correct the inode.
            (n.parent, n.name) = (dir, name.to_vec());
            let now = self.ctx.now;
            n.mark_dirty(now);
            self.ctx.put_entry_of(dir, name, &n);
            self.ctx.save(n)?;
            return self.rebuild_derived_records(dir);
        }
        self.ctx.delete_entry(dir, name);
        self.rebuild_derived_records(dir)
    }

    fn repair_orphan(&mut self, id: InodeId) -> FsResult<()> {
        let Some(n) = self.ctx.read().find_inode(id)? else { return Ok(()) };
        if n.nlink == 0 {
            let stays = self.ctx.read().is_still_referenced(&n);
            return if stays { Ok(()) } else { self.ctx.remove_inode(n) };
        }
        if let Some(file) = n.link_of()
            && self.ctx.read().find_inode(file)?.is_none_or(|f| f.nlink == 0)
        {
            // The inode is a hard link to a file that no longer exists: remove the link.
            if self.ctx.read().name_owner(n.parent, &n.name)? == Some(id) {
                self.ctx.delete_entry(n.parent, &n.name);
            }
            let parent = n.parent;
            self.ctx.remove_inode(n)?;
            return self.rebuild_derived_records(parent);
        }
        if self.ctx.read().tree_position(&n)? == TreePosition::Named {
            return Ok(());
        }
        let (parent, name) = (n.parent, n.name.clone());
        let dir = self.ctx.read().find_inode(parent)?.filter(|d| d.is_dir() && d.nlink > 0);
        let free = self.ctx.read().entry(parent, &name)?.is_none();
        if let (Some(dir), true) = (&dir, free)
            && self.ctx.read().tree_position(dir)? == TreePosition::Named
            && self.ctx.read().path_of(parent)?.len() < crate::limits::PATH_COMPONENTS_MAX
        {
            self.ctx.put_entry_of(parent, &name, &n);
            return self.rebuild_derived_records(parent);
        }
        if self.ctx.read().name_owner(parent, &name)? == Some(id) {
            self.ctx.delete_entry(parent, &name);
        }
        self.attach_to_root_dir(n)
    }

    /// Gives an unreachable inode the name `lost+found-<id>` in the root directory.
    fn attach_to_root_dir(&mut self, mut n: LoadedInode) -> FsResult<()> {
        let (id, old) = (n.id, n.parent);
        let name = format!("lost+found-{:x}", id.0).into_bytes();
        if self.ctx.read().name_owner(InodeId::ROOT, &name)?.is_some_and(|other| other != id) {
            return Ok(());
        }
        (n.parent, n.name) = (InodeId::ROOT, name.clone());
        let now = self.ctx.now;
        n.mark_dirty(now);
        let is_dir = n.is_dir();
        self.ctx.put_entry_of(InodeId::ROOT, &name, &n);
        self.ctx.save(n)?;
        if is_dir {
            // Treat this like a directory rename, so that the objects below the directory move to
            // the keys of their new paths.
            self.ctx.queue_dir_rename_walk(id, String::new())?;
            self.rebuild_derived_records(id)?;
        }
        self.rebuild_derived_records(InodeId::ROOT)?;
        self.rebuild_derived_records(old)
    }

    fn repair_handle(&mut self, id: HandleId) -> FsResult<()> {
        let Some(bytes) = self.ctx.kv.get(&key(HANDLE_TABLE, &[&be(id.0)])) else { return Ok(()) };
        let h: Handle = codec::decode(&bytes).map_err(|_| corrupt("handle"))?;
        let lives = self.ctx.read().session_exists(h.session)?;
        if !lives || self.ctx.read().find_inode(h.inode)?.is_none() {
            self.ctx.close_handle(id, &h)?;
            return self.repair_session(h.session);
        }
        self.put_if_different(
            &key(INODE_HANDLE_TABLE, &[&be(h.inode.0), &be(id.0)]),
            &be(h.session.0),
        );
        let of_session = key(SESSION_HANDLE_TABLE, &[&be(h.session.0), &be(h.inode.0), &be(id.0)]);
        self.put_if_different(&of_session, &[u8::from(h.write)]);
        self.repair_session(h.session)
    }

    fn repair_session(&mut self, id: SessionId) -> FsResult<()> {
        let (replies, handles) = self.ctx.read().session_counts(id);
        let Some(s) = self.ctx.read().session(id)? else { return Ok(()) };
        let place = key(CLIENT_SESSION_TABLE, &[&s.client.to_be_bytes()]);
        if let Some(v) = self.ctx.kv.get(&place) {
            let other = SessionId(u64_at(&v, 0)?);
            if other != id && self.ctx.read().session(other)?.is_some_and(|o| o.client == s.client)
            {
                // The client has a second session, which stays. End this one, which also fences the
                // files that it had open for writing.
                return self.end_duplicate_session(id, &place, other);
            }
        }
        self.put_if_different(&place, &be(id.0));
        self.ctx.update_session(id, |s| (s.replies, s.handles) = (replies, handles))
    }

    fn end_duplicate_session(
        &mut self,
        id: SessionId,
        place: &[u8],
        keeps: SessionId,
    ) -> FsResult<()> {
        self.ctx.end_sessions(&[id])?;
        self.ctx.kv.put(place, &be(keeps.0));
        Ok(())
    }

    fn repair_wrongly_clean_inode(&mut self, id: InodeId) -> FsResult<()> {
        let Some(mut n) = self.ctx.read().find_inode(id)? else { return Ok(()) };
        let moving = self.ctx.read().pending_dir_renames()? > 0;
        if self.ctx.read().is_validly_clean(&n, moving)? {
            return Ok(());
        }
        let now = self.ctx.now;
        n.mark_dirty(now);
        self.ctx.save(n)
    }

    fn repair_flush(&mut self, id: InodeId) -> FsResult<()> {
        let Some(n) = self.ctx.read().find_inode(id)? else { return Ok(()) };
        let Phase::Flushing(f) = n.phase.clone() else { return Ok(()) };
        if self.ctx.read().has_attempt(&n)? { Ok(()) } else { self.ctx.abort_flush(n, f) }
    }

    fn repair_key(&mut self, s3_key: &str) -> FsResult<()> {
        let Some(mut state) = self.ctx.read().key_state(s3_key)? else { return Ok(()) };
        let Some(nonce) = state.attempt.as_ref().map(|a| a.nonce) else {
            return self.ctx.update_delete_decision(s3_key);
        };
        let there = self.ctx.key_of_nonce(nonce)?;
        if let Some(other) = there.filter(|other| other != s3_key) {
            let theirs = self.ctx.read().key_state(&other)?.and_then(|k| k.attempt);
            if theirs.is_some_and(|a| a.nonce == nonce) {
                // Two S3 keys claim a request with the same nonce. The nonce table names the other
                // key, so drop the request of this key.
                state.attempt = None;
                self.ctx.put_key(s3_key, &state)?;
                return self.ctx.update_delete_decision(s3_key);
            }
        }
        self.ctx.log_nonce(nonce, s3_key);
        Ok(())
    }

    fn repair_record(&mut self, k: &[u8]) -> FsResult<()> {
        let Some(v) = self.ctx.kv.get(k).filter(|_| k.len() > 1) else { return Ok(()) };
        if self.ctx.read().derived_record_defect(k, &v)?.is_none() {
            return Ok(());
        }
        match k[0] {
            // Remove only this session's locks: other sessions may have valid locks on the file.
            SESSION_LOCK_TABLE => {
                return self.ctx.drop_locks(SessionId(u64_at(k, 1)?), InodeId(u64_at(k, 9)?));
            }
            LOCK_TABLE => return self.ctx.repair_locks(InodeId(u64_at(k, 1)?)),
            XATTR_TABLE => return self.ctx.repair_xattrs(InodeId(u64_at(k, 1)?)),
            _ => {}
        }
        self.ctx.kv.delete(k);
        match k[0] {
            HARD_LINK_TABLE => self.repair_links(InodeId(u64_at(k, 1)?)),
            // The deleted record may have been the inode's only entry in the dirty queue, so add
            // the right one.
            DIRTY_QUEUE_TABLE => self.rebuild_derived_records(InodeId(u64_at(k, 9)?)),
            SESSION_HANDLE_TABLE | REPLY_TABLE => self.repair_session(SessionId(u64_at(k, 1)?)),
            KEY_OWNER_TABLE => {
                match self
                    .ctx
                    .read()
                    .inode_at_key(std::str::from_utf8(&k[1..]).unwrap_or_default())?
                {
                    Some(id) => self.rebuild_derived_records(id),
                    None => Ok(()),
                }
            }
            // If only the deleted record kept an unlinked inode alive, delete the inode too.
            INODE_HANDLE_TABLE | UNLINKED_LEASED_TABLE => {
                match self.ctx.read().find_inode(InodeId(u64_at(k, 1)?))? {
                    Some(n) if !self.ctx.read().is_still_referenced(&n) => self.ctx.remove_inode(n),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    fn repair_tombstone(&mut self, s3_key: &str) -> FsResult<()> {
        let Some(sequence) = self.ctx.read().tombstone(s3_key)? else { return Ok(()) };
        let age = key(TOMBSTONE_AGE_TABLE, &[&be(sequence), s3_key.as_bytes()]);
        if self.ctx.kv.get(&age).is_none() {
            self.ctx.kv.put(&age, &be_time(self.ctx.now));
        }
        Ok(())
    }

    fn raise_id_counter(&mut self, number: u8, least: u64) -> FsResult<()> {
        let Some(counter) = Counter::of(number).filter(|c| ID_COUNTERS.contains(c)) else {
            return Ok(());
        };
        if self.ctx.read().counter(counter)? < least {
            self.ctx.kv.set_counter(counter, least);
        }
        Ok(())
    }

    /// Corrects a counter by the difference `by` that a check has found. The difference still
    /// holds, because later commands have changed the wrong count and the true count equally.
    fn repair_count(&mut self, number: u8, by: i64, repairs: u64) -> FsResult<()> {
        let Some(counter) = Counter::of(number).filter(|c| RECORD_COUNTERS.contains(c)) else {
            return Ok(());
        };
        if self.ctx.read().counter(Counter::Repairs)? != repairs {
            return Ok(());
        }
        self.ctx.kv.add(counter, by)?;
        Ok(())
    }
}
