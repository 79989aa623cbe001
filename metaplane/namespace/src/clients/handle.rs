//! Open file handles. A session needs a handle to report the size and times that result from its
//! writes to a file. When a session ends, its handles also show for which files the data nodes must
//! refuse that session's further writes.

use crate::StateReader;
use crate::limits::HANDLES_PER_SESSION_MAX;
use crate::state::client_records::OpenFileHandle;
use crate::state::counters::StateCounter;
use crate::state::kv::Kv;
use crate::state::tables::*;
use ebb_dataplane_protocol::{HandleId, InodeId, SessionId};
use ebb_metaplane_protocol::query::{DIR_PAGE_ENTRIES_MAX, OpenHandleInfo};
use ebb_metaplane_protocol::{Attr, FsError, FsResult, UnixNanos};

/// Maximum number of one file's handles that a quick check reads.
const HANDLES_SCANNED_MAX: usize = 64;
/// A younger handle may be that of a closed file, because clients release such handles in batches.
const LASTING_WRITER_AGE_MIN_NS: i64 = 1_000_000_000;

/// Returns the key and value of a handle's two records: in the handle table, and in the index by
/// session.
fn encode_handle_records(kv: &dyn Kv, id: HandleId, h: &OpenFileHandle) -> [(Vec<u8>, Vec<u8>); 2] {
    let by_session = handle_by_session_key(h.session, h.inode, id);
    [
        (key(HANDLE_TABLE, &[&be_bytes(id.0)]), kv.encode_record(h)),
        (by_session, vec![u8::from(h.was_granted_write_access)]),
    ]
}

impl StateReader<'_> {
    /// Returns the record of an open handle, if the handle exists and belongs to `session`.
    pub(crate) fn find_open_handle(
        &self,
        session: SessionId,
        id: HandleId,
    ) -> FsResult<Option<OpenFileHandle>> {
        let handle = self.get_record(&key(HANDLE_TABLE, &[&be_bytes(id.0)]), "handle")?;
        Ok(handle.filter(|h: &OpenFileHandle| h.session == session))
    }
    /// Returns one page of a session's open handles, starting after the handle `last`.
    pub fn session_handles_page(
        &self,
        session: SessionId,
        last: Option<(InodeId, HandleId)>,
    ) -> FsResult<Vec<OpenHandleInfo>> {
        let prefix = key(HANDLES_BY_SESSION_TABLE, &[&be_bytes(session.0)]);
        let from = last
            .map(|(inode, handle)| successor_key(&handle_by_session_key(session, inode, handle)));
        let page = self.scan_prefix(&prefix, from.as_deref(), DIR_PAGE_ENTRIES_MAX as usize);
        let open = |(k, _): &(Vec<u8>, Vec<u8>)| {
            let handle = HandleId(u64_at(k, 17)?);
            let h = self
                .find_open_handle(session, handle)?
                .ok_or_else(|| corrupt_record_error("handle"))?;
            Ok(OpenHandleInfo {
                inode: h.inode,
                handle,
                object_lineage: h.object_lineage_at_open,
                has_had_write_grant: h.was_granted_write_access,
            })
        };
        page.iter().map(open).collect()
    }
    /// Whether any session has an open handle of the inode. Open leases, which only the leader's
    /// memory records, don't count.
    pub(crate) fn is_open(&self, inode: InodeId) -> bool {
        self.has_key_with_prefix(&key(HANDLES_BY_INODE_TABLE, &[&be_bytes(inode.0)]))
    }
    /// Whether a session other than `session` has the inode open. Reads only a limited number of
    /// handles, and returns `true` to be safe if the inode has that many or more.
    pub(crate) fn is_open_by_other_session(&self, inode: InodeId, session: SessionId) -> bool {
        let some = self.scan_prefix(
            &key(HANDLES_BY_INODE_TABLE, &[&be_bytes(inode.0)]),
            None,
            HANDLES_SCANNED_MAX,
        );
        some.len() == HANDLES_SCANNED_MAX
            || some.iter().any(|(_, holder)| *holder != be_bytes(session.0))
    }
    /// Whether this session has the inode open.
    pub(crate) fn is_open_by_session(&self, session: SessionId, inode: InodeId) -> bool {
        self.has_key_with_prefix(&key(
            HANDLES_BY_SESSION_TABLE,
            &[&be_bytes(session.0), &be_bytes(inode.0)],
        ))
    }
    /// Whether a session other than `session` might still be able to write the file on the data
    /// nodes. There are two cases:
    ///
    /// - Another session has the file open for writing.
    /// - A writer's session has ended, but some primaries may not refuse its writes yet.
    ///
    /// If so, a truncate by `session` gets its reply only after all primaries have applied the
    /// truncate (R14).
    pub fn has_writer_in_other_session(
        &self,
        inode: InodeId,
        session: SessionId,
    ) -> FsResult<bool> {
        let Some(n) = self.find_inode(inode)? else { return Ok(false) };
        Ok(n.may_have_incomplete_write_fence() || self.has_write_handle(inode, Some(session))?)
    }
    /// Whether the inode has an open handle through which a client was granted permission to write.
    pub fn is_open_for_writing(&self, inode: InodeId) -> FsResult<bool> {
        self.has_write_handle(inode, None)
    }
    /// Returns the sessions that have a file open for writing, each with the time of its open. It
    /// reads only the file's oldest handles. The holder of a delegation needs no handle for a new
    /// file whose bytes it has not sent yet.
    pub fn writers_of_file(&self, inode: InodeId) -> FsResult<Vec<(SessionId, UnixNanos)>> {
        let mut writers = Vec::new();
        let prefix = key(HANDLES_BY_INODE_TABLE, &[&be_bytes(inode.0)]);
        for (k, v) in self.scan_prefix(&prefix, None, HANDLES_SCANNED_MAX) {
            let h = self.find_open_handle(SessionId(u64_at(&v, 0)?), HandleId(u64_at(&k, 9)?))?;
            let h = h.filter(|h| h.was_granted_write_access);
            writers.extend(h.map(|h| (h.session, h.opened_at)));
        }
        if let Some(n) = self.find_inode(inode)?.filter(|n| n.awaits_client_inline_data()) {
            let holder = self.delegation_holder_by_id_except(n.parent, SessionId(0))?;
            writers.extend(holder.map(|session| (session, n.dirtied_at)));
        }
        Ok(writers)
    }
    /// Whether another session has had the file open for writing for a while, and the file has
    /// changed meanwhile (R256). Unlike [`Self::has_writer_in_other_session`], this reads only the
    /// oldest handles, so it takes no longer if thousands read the file.
    pub fn is_written_elsewhere(
        &self,
        file: &Attr,
        session: SessionId,
        now: UnixNanos,
    ) -> FsResult<bool> {
        let opened_by = file.ctime.0.min(now.0.saturating_sub(LASTING_WRITER_AGE_MIN_NS));
        let writers = self.writers_of_file(file.inode)?;
        Ok(writers.iter().any(|(writer, opened_at)| *writer != session && opened_at.0 <= opened_by))
    }
    fn has_write_handle(
        &self,
        inode: InodeId,
        ignored_session: Option<SessionId>,
    ) -> FsResult<bool> {
        let prefix = key(HANDLES_BY_INODE_TABLE, &[&be_bytes(inode.0)]);
        for (k, v) in self.scan_pages(&prefix, None, 256).flatten() {
            let (handle, holder) = (HandleId(u64_at(&k, 9)?), SessionId(u64_at(&v, 0)?));
            let mode = handle_by_session_key(holder, inode, handle);
            if ignored_session != Some(holder) && self.0.get(&mode).is_some_and(|m| m == [1]) {
                return Ok(true);
            }
        }
        Ok(false)
    }
    pub(crate) fn check_handle_limit(&self, session: SessionId) -> FsResult<()> {
        match self.session(session)? {
            None => Err(FsError::SessionExpired),
            Some(s) if s.open_handle_count >= HANDLES_PER_SESSION_MAX => {
                Err(FsError::NotPermitted("too many open files in this session".into()))
            }
            Some(_) => Ok(()),
        }
    }
}

impl CommandContext<'_> {
    pub(crate) fn open_handle(&mut self, h: &OpenFileHandle) -> FsResult<HandleId> {
        let id = HandleId(self.kv.increment_counter(StateCounter::NextHandle)?);
        for (place, row) in encode_handle_records(self.kv, id, h) {
            self.kv.put_new(&place, &row);
        }
        self.kv.put_new(&handle_by_inode_key(h.inode, id), &be_bytes(h.session.0));
        self.update_session(h.session, |s| s.open_handle_count += 1)?;
        Ok(id)
    }

    pub(crate) fn put_handle(&mut self, id: HandleId, h: &OpenFileHandle) {
        for (place, row) in encode_handle_records(self.kv, id, h) {
            self.kv.put(&place, &row);
        }
    }

    /// Deletes a handle. If it is the last one of an unlinked inode, deletes the inode too, unless
    /// the inode is kept for open leases (opens that only the leader's memory records).
    pub(crate) fn close_handle(
        &mut self,
        session: SessionId,
        inode: InodeId,
        id: HandleId,
    ) -> FsResult<()> {
        self.kv.delete(&key(HANDLE_TABLE, &[&be_bytes(id.0)]));
        self.kv.delete(&handle_by_session_key(session, inode, id));
        self.kv.delete(&handle_by_inode_key(inode, id));
        self.update_session(session, |s| {
            s.open_handle_count = s.open_handle_count.saturating_sub(1)
        })?;
        if self.reader().has_locks(session, inode)
            && !self.reader().is_open_by_session(session, inode)
        {
            self.release_locks_of_session(session, inode)?;
        }
        match self.reader().find_inode(inode)? {
            Some(n) if !self.reader().has_name_or_may_be_open(&n) => self.remove_inode(n),
            Some(n) if n.is_staged() => self.discard_staged_bytes(n),
            _ => Ok(()),
        }
    }
}
