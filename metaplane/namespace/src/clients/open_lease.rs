//! Open leases. An *open lease* lets a client open a file for reading without an entry in the Raft
//! log (docs/change/PROTOCOL.md, R59).
//!
//! Which files are open in this way is only in the leader's memory. The replicated state records
//! only which sessions may have open leases. While any such session exists, the state machine can't
//! tell whether an unlinked file is still open. So the file stays until the leader reports that no
//! session has an open lease on it.

use crate::StateReader;
use crate::state::dirtiness::{FlushPhase, is_reserved_key};
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{FileAccessGrant, InodeId, SessionId};
use ebb_metaplane_protocol::{Attr, FsError, FsResult, UnixNanos};
use std::collections::{BTreeMap, BTreeSet};

impl Inode {
    /// Returns the S3 key that this inode occupies in the bucket: the key of its object, or else
    /// the key to which it is being uploaded. Temporary keys below `.ebb/` are ignored.
    fn stored_or_uploading_s3_key(&self) -> Option<&str> {
        let stored = self
            .layout
            .backing_object
            .as_ref()
            .filter(|_| !self.is_backing_object_lost)
            .map(|b| &b.key);
        let coming = match &self.flush_phase {
            FlushPhase::Flushing(flush) => Some(&flush.s3_key),
            _ => None,
        };
        stored.into_iter().chain(coming).map(String::as_str).find(|key| !is_reserved_key(key))
    }
}

impl StateReader<'_> {
    /// Whether the session is registered for open leases, which let a client open files for reading
    /// without a Raft log entry. Only a registered session can get or hold such leases.
    pub fn may_have_open_leases(&self, session: SessionId) -> bool {
        self.0.get(&key(SESSIONS_WITH_OPEN_LEASES_TABLE, &[&be_bytes(session.0)])).is_some()
    }

    /// Returns the sessions that may open files for reading without a Raft log entry. The leader
    /// records such an open only in its memory, as an "open lease".
    pub fn open_lease_sessions(&self) -> FsResult<Vec<SessionId>> {
        let all = self.scan_prefix(&[SESSIONS_WITH_OPEN_LEASES_TABLE], None, usize::MAX);
        all.into_iter().map(|(k, _)| Ok(SessionId(u64_at(&k, 1)?))).collect()
    }

    /// Returns up to `limit` unlinked files, with ids above `after`, that are not deleted yet
    /// because a client might still be reading them. The replicated state can't tell: some opens
    /// for reading are recorded only in the leader's memory.
    pub fn unlinked_leased_files(
        &self,
        after: Option<InodeId>,
        limit: usize,
    ) -> FsResult<Vec<InodeId>> {
        let from = after.map(|last| key(UNLINKED_OPEN_INODE_TABLE, &[&be_bytes(last.0), &[0]]));
        let some = self.scan_prefix(&[UNLINKED_OPEN_INODE_TABLE], from.as_deref(), limit);
        some.into_iter().map(|(k, _)| Ok(InodeId(u64_at(&k, 1)?))).collect()
    }

    pub(crate) fn is_retained_for_open_leases(&self, inode: InodeId) -> bool {
        self.0.get(&key(UNLINKED_OPEN_INODE_TABLE, &[&be_bytes(inode.0)])).is_some()
    }

    /// Returns the sessions with an open handle on an unlinked file that still has an object in the
    /// bucket.
    pub fn sessions_with_unlinked_files(&self) -> FsResult<Vec<SessionId>> {
        let mut holders = BTreeSet::new();
        self.for_each_unlinked_file(HANDLES_BY_INODE_TABLE, |n, holder| {
            if n.layout.backing_object.is_some() {
                holders.insert(SessionId(u64_at(holder, 0)?));
            }
            Ok(())
        })?;
        Ok(holders.into_iter().collect())
    }

    /// Returns the unlinked files that still have an S3 object at the key of their former name, or
    /// an upload to that key in flight, each with that key. These files are kept because a client
    /// has them open, or might have them open for reading.
    pub fn s3_keys_of_unlinked_open_files(&self) -> FsResult<BTreeMap<InodeId, String>> {
        let mut found = BTreeMap::new();
        for table in [HANDLES_BY_INODE_TABLE, UNLINKED_OPEN_INODE_TABLE] {
            self.for_each_unlinked_file(table, |n, _| {
                found.extend(n.stored_or_uploading_s3_key().map(|key| (n.id, key.to_owned())));
                Ok(())
            })?;
        }
        Ok(found)
    }

    /// Whether the inode has an S3 object or an upload in flight, not counting temporary keys below
    /// `.ebb/`. For an unlinked but open file, this says whether it still occupies the S3 key of
    /// its former name.
    pub fn has_s3_object_or_upload(&self, inode: InodeId) -> FsResult<bool> {
        Ok(self.find_inode(inode)?.is_some_and(|n| n.stored_or_uploading_s3_key().is_some()))
    }

    /// Calls `visit` for each record of `table` that belongs to an unlinked file. The table's keys
    /// must begin with an inode id.
    fn for_each_unlinked_file(
        &self,
        table: u8,
        mut visit: impl FnMut(&Inode, &[u8]) -> FsResult<()>,
    ) -> FsResult<()> {
        for (k, v) in self.scan_pages(&[table], None, 1_024).flatten() {
            if let Some(n) = self.find_inode(InodeId(u64_at(&k, 1)?))?.filter(|n| n.nlink == 0) {
                visit(&n, &v)?;
            }
        }
        Ok(())
    }

    /// Prepares to open a file for reading without a Raft log entry; the leader records such an
    /// open only in its memory. Returns the file's attributes, and an access grant for the data
    /// nodes that the leader must still sign. Returns `None` if the file needs a regular open,
    /// which creates a handle. So does a file that another session writes, because the client would
    /// reuse the lease for later opens, and not learn of that writer (R256).
    pub fn prepare_leased_open(
        &self,
        session: SessionId,
        inode: InodeId,
        now: UnixNanos,
    ) -> FsResult<Option<(Attr, FileAccessGrant)>> {
        let n = match self.file_inode(inode) {
            Ok(n) => n,
            // The inode is gone, or is only the internal record of a hard link, which clients can't
            // open. Fall back to a regular open, which returns the right error.
            Err(FsError::Stale) => return Ok(None),
            Err(e) => return Err(e),
        };
        let attr = n.attr();
        if n.nlink == 0
            || n.is_data_lost
            || !self.may_have_open_leases(session)
            || self.delegated_dir_blocking_inode(&n, session)?.is_some()
            || self.is_written_elsewhere(&attr, session, now)?
        {
            return Ok(None);
        }
        Ok(Some((attr, self.make_read_grant_with_inline_data(&n, session)?)))
    }
}

impl CommandContext<'_> {
    /// Registers a session for open leases, which let its client open files for reading without a
    /// Raft log entry. While the session exists, unlinked files are kept until the leader confirms
    /// that they are not open.
    pub(crate) fn enable_open_leases_for_session(&mut self, session: SessionId) -> FsResult<()> {
        if self.reader().session(session)?.is_none() {
            return Err(FsError::SessionExpired);
        }
        self.kv.put(&key(SESSIONS_WITH_OPEN_LEASES_TABLE, &[&be_bytes(session.0)]), &[]);
        Ok(())
    }

    /// Returns whether a file that has just lost its last name must be kept, because a client might
    /// still have it open.
    ///
    /// If any session can open files without a handle (open leases), only the leader knows whether
    /// the file is open. The file is then kept, and added to `UNLINKED_OPEN_INODE_TABLE` for the
    /// leader to decide. The same applies if the file has moved here from another metadata shard.
    pub(crate) fn retain_unlinked_file_if_open(&mut self, inode: InodeId) -> FsResult<bool> {
        let r = self.reader();
        if !r.has_key_with_prefix(&[SESSIONS_WITH_OPEN_LEASES_TABLE])
            && r.former_owner_shards_of_inode(inode)?.is_empty()
        {
            return Ok(r.is_open(inode));
        }
        self.kv.put(&key(UNLINKED_OPEN_INODE_TABLE, &[&be_bytes(inode.0)]), &[]);
        Ok(true)
    }

    /// Deletes unlinked files that were kept only because a client might still be reading them. The
    /// leader tracks such readers in its memory, and has now found none. A file that has a regular
    /// open handle stays until that handle is closed.
    pub(crate) fn delete_unlinked_files(&mut self, inodes: &[InodeId]) -> FsResult<()> {
        for &inode in inodes {
            let place = key(UNLINKED_OPEN_INODE_TABLE, &[&be_bytes(inode.0)]);
            if self.kv.get(&place).is_none() {
                continue;
            }
            self.kv.delete(&place);
            match self.reader().find_inode(inode)? {
                Some(n) if !self.reader().has_name_or_may_be_open(&n) => self.remove_inode(n)?,
                _ => {}
            }
        }
        Ok(())
    }
}
