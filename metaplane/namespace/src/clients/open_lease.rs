//! Open leases: files that a session may have open without a handle in the log
//! (docs/change/PROTOCOL.md, R59). Only the leader knows the files; the log knows the sessions that
//! may have any. While there is such a session, an unlinked file *lingers*: it stays until the
//! leader reports that no session has an open lease on it.

use crate::StateReader;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{FileAccessGrant, InodeId, SessionId};
use ebb_metaplane_protocol::{Attr, FsError, FsResult};
use std::collections::{BTreeMap, BTreeSet};

impl Inode {
    /// Returns the S3 key at which this inode has an object, or to which it is being uploaded.
    /// Temporary keys below `.ebb/` don't count.
    fn occupied_s3_key(&self) -> Option<&str> {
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
        stored.into_iter().chain(coming).map(String::as_str).find(|key| !key.starts_with(".ebb/"))
    }
}

impl StateReader<'_> {
    /// Whether a session may get open leases.
    pub fn may_have_open_leases(&self, session: SessionId) -> bool {
        self.0.get(&key(OPEN_LEASE_SESSION_TABLE, &[&be_bytes(session.0)])).is_some()
    }

    /// Sessions that may have open leases.
    pub fn open_lease_sessions(&self) -> FsResult<Vec<SessionId>> {
        let all = self.scan_prefix(&[OPEN_LEASE_SESSION_TABLE], None, usize::MAX);
        all.into_iter().map(|(k, _)| Ok(SessionId(u64_at(&k, 1)?))).collect()
    }

    /// Returns up to `limit` unlinked files, with ids above `after`, that are kept because a client
    /// may have them open under a lease.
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
        self.for_each_unlinked_file(INODE_HANDLE_TABLE, |n, holder| {
            if n.layout.backing_object.is_some() {
                holders.insert(SessionId(u64_at(holder, 0)?));
            }
            Ok(())
        })?;
        Ok(holders.into_iter().collect())
    }

    /// Unlinked files with a handle or an open lease, whose objects are still at the keys of their
    /// old names.
    pub fn s3_keys_of_unlinked_open_files(&self) -> FsResult<BTreeMap<InodeId, String>> {
        let mut found = BTreeMap::new();
        for table in [INODE_HANDLE_TABLE, UNLINKED_OPEN_INODE_TABLE] {
            self.for_each_unlinked_file(table, |n, _| {
                found.extend(n.occupied_s3_key().map(|key| (n.id, key.to_owned())));
                Ok(())
            })?;
        }
        Ok(found)
    }

    /// Whether a file that [`Self::s3_keys_of_unlinked_open_files`] returned still has an object at the S3
    /// key of its former name.
    pub fn still_occupies_s3_key(&self, inode: InodeId) -> FsResult<bool> {
        Ok(self.find_inode(inode)?.is_some_and(|n| n.occupied_s3_key().is_some()))
    }

    /// Calls `visit` for each record of `table` that belongs to an unlinked file. The table's keys
    /// must begin with an inode id.
    fn for_each_unlinked_file(
        &self,
        table: u8,
        mut visit: impl FnMut(&Inode, &[u8]) -> FsResult<()>,
    ) -> FsResult<()> {
        let mut from = None;
        loop {
            let page = self.scan_prefix(&[table], from.as_deref(), 1_024);
            let Some((last, _)) = page.last() else { return Ok(()) };
            from = Some(successor_key(last));
            for (k, v) in page {
                if let Some(n) = self.find_inode(InodeId(u64_at(&k, 1)?))?.filter(|n| n.nlink == 0)
                {
                    visit(&n, &v)?;
                }
            }
        }
    }

    /// Returns the attributes and an unsigned read grant, for opening a file under a lease and
    /// without a logged handle. `None`: the file needs a regular open.
    pub fn prepare_leased_open(
        &self,
        session: SessionId,
        inode: InodeId,
    ) -> FsResult<Option<(Attr, FileAccessGrant)>> {
        let n = match self.file_inode(inode) {
            Ok(n) => n,
            // The inode is gone, or is the hidden inode of a hard link. Fall back to a regular
            // open, which returns the right error.
            Err(FsError::Stale) => return Ok(None),
            Err(e) => return Err(e),
        };
        if n.nlink == 0
            || n.is_data_lost
            || !self.may_have_open_leases(session)
            || self.conflicting_delegated_dir(&n, session)?.is_some()
        {
            return Ok(None);
        }
        Ok(Some((n.attr(), self.make_read_grant_with_inline_data(&n, session)?)))
    }
}

impl CommandContext<'_> {
    /// Allows a session to get open leases.
    pub(crate) fn enable_open_leases_for_session(&mut self, session: SessionId) -> FsResult<()> {
        if self.reader().session(session)?.is_none() {
            return Err(FsError::SessionExpired);
        }
        self.kv.put(&key(OPEN_LEASE_SESSION_TABLE, &[&be_bytes(session.0)]), &[]);
        Ok(())
    }

    /// Returns whether a file that has just lost its last name must be kept, because it may still
    /// be open. If a client may have it open under a lease, records it in the table of such files.
    pub(crate) fn retain_unlinked_file_if_open(&mut self, inode: InodeId) -> FsResult<bool> {
        let r = self.reader();
        if !r.has_key_with_prefix(&[OPEN_LEASE_SESSION_TABLE])
            && r.previous_shards_of_inode(inode)?.is_empty()
        {
            return Ok(r.is_open(inode));
        }
        self.kv.put(&key(UNLINKED_OPEN_INODE_TABLE, &[&be_bytes(inode.0)]), &[]);
        Ok(true)
    }

    /// Deletes unlinked files after the leader has found that no session has an open lease on them.
    /// A file with an open handle stays until it is closed.
    pub(crate) fn delete_unlinked_files(&mut self, inodes: &[InodeId]) -> FsResult<()> {
        for &inode in inodes {
            let place = key(UNLINKED_OPEN_INODE_TABLE, &[&be_bytes(inode.0)]);
            if self.kv.get(&place).is_none() {
                continue;
            }
            self.kv.delete(&place);
            match self.reader().find_inode(inode)? {
                Some(n) if !self.reader().is_still_referenced(&n) => self.remove_inode(n)?,
                _ => {}
            }
        }
        Ok(())
    }
}
