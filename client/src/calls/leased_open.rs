//! Opens files for reading under a lease ([`crate::open::open_lease`]). Such an open needs no entry
//! in the metadata plane's log, and mostly no request (docs/change/PROTOCOL.md, R59 and R169).

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::known::contents::Content;
use crate::known::leased::{OpenLease, Opening};
use crate::lease::LeasedOpen;
use crate::open::file::OpenedFile;
use crate::open::grant::GrantState;
use crate::open::phase::Phase;
use crate::open::prefetch::prefetch_small_files;
use bytes::Bytes;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::{FsError, Query, QueryReply};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// After this many opens in a row without a read, the bytes of small files are no longer
/// prefetched. The kernel probably serves the reads from its page cache.
const OPENS_WITHOUT_READ_MAX: u32 = 4;

impl FileSystem {
    /// Opens a file for reading under an open lease, which needs no entry in the metadata log.
    /// `None`: that isn't possible, and the caller must open the file with a handle.
    pub(crate) async fn open_under_lease(&self, inode: InodeId) -> Result<Option<OpenedFile>> {
        let cluster = &self.shared.cluster;
        let (session, epoch) = cluster.session.current();
        // If the file is in a delegated directory, drops what the delegation knows of the file, so
        // that the leader is asked from now on. Only the leader's grant has the file's inline data,
        // and the open may find that the S3 object was replaced.
        cluster.queue().core.forget(inode);
        let unread = self.shared.opens_since_last_read.fetch_add(1, Relaxed);
        let (ticket, ahead) = match cluster.leased.open(inode, cluster.config.compare_age_max) {
            Opening::Cached(leased_open) => return Ok(self.register_leased(*leased_open)),
            Opening::Fetch(ticket, ahead) => (ticket, ahead),
            Opening::NoLease => return Ok(None),
        };
        let mut fetched = match cluster.query_in_session(session, Query::Fetch(inode, ahead)).await
        {
            Ok(QueryReply::Fetched(Some(fetched))) => *fetched,
            Ok(_) | Err(ClientError::Fs(FsError::SessionExpired)) => return Ok(None),
            Err(e) => return Err(e),
        };
        let leased_open = cluster.leased.store_fetched(ticket, &mut fetched);
        if !fetched.prefetch.is_empty() && unread < OPENS_WITHOUT_READ_MAX {
            fetched.prefetch.splice(..0, leased_open.iter().map(|own| own.file.clone()));
            prefetch_small_files(&self.shared, &fetched.prefetch, epoch);
        }
        Ok(leased_open.and_then(|leased_open| self.register_leased(leased_open)))
    }

    /// Looks a name up and opens its file under a lease, with one request. `None`: the caller must
    /// look the name up and open the file in the usual way. The name may be cached by now.
    pub(crate) async fn open_name_under_lease(
        &self,
        dir: InodeId,
        name: &[u8],
    ) -> Result<Option<OpenedFile>> {
        let cluster = &self.shared.cluster;
        let (session, _) = cluster.session.current();
        let query = Query::FetchName { parent: dir, name: name.to_vec() };
        let is_known =
            cluster.synthetic_path(dir).is_some() || cluster.cached_reply(&query).is_some();
        if is_known {
            return Ok(None);
        }
        let asked = cluster.leased.begin_query();
        match cluster.query_in_session(session, query.clone()).await? {
            QueryReply::Fetched(Some(mut fetched)) => {
                let leased_open = cluster.leased.store_named(asked, dir, name, &mut fetched);
                Ok(leased_open.and_then(|leased_open| self.register_leased(leased_open)))
            }
            reply => cluster.leased.store(asked, &query, reply).map(|_| None),
        }
    }

    /// All bytes of a file, if the cache has them. `None` for an open file, which may have newer
    /// writes.
    pub(crate) fn cached_bytes(&self, inode: InodeId) -> Option<Bytes> {
        let (cluster, is_open) = (&self.shared.cluster, self.shared.inode(inode).is_some());
        let bytes = (!is_open)
            .then(|| cluster.leased.small_file_bytes(inode, cluster.config.compare_age_max))??;
        self.shared.opens_since_last_read.store(0, Relaxed);
        Some(bytes)
    }

    /// Registers an open file that uses an open lease instead of a handle. `None`: the lease was
    /// recalled meanwhile, or there is a new leader.
    fn register_leased(
        &self,
        LeasedOpen { file, lease, ticket }: LeasedOpen,
    ) -> Option<OpenedFile> {
        let (cluster, id) = (&self.shared.cluster, file.attr.inode);
        let (session, epoch) = cluster.session.current();
        let grant = GrantState::new(file.grant, epoch).ok().filter(|g| g.grant.session == session);
        let Some(grant) = grant else {
            cluster.leased.end_open_lease(id);
            return None;
        };
        let content = match grant.grant.whole_inline_data() {
            Some(data) => {
                let content = Content::of_inline_data(&file.attr, data);
                if cluster.config.keeps_small_files {
                    cluster.leased.contents.keep(&content);
                }
                Some(content)
            }
            None if cluster.config.keeps_small_files => cluster.leased.contents.of(&file.attr),
            None => cluster.leased.contents.take(&file.attr),
        };
        let inode = self.attach_open_inode(&file.attr, file.attr.lineage);
        {
            let mut state = inode.state();
            state.update_attr(&file.attr);
            state.content = content;
            if state.grant.as_ref().is_none_or(|old| grant.is_at_least_as_new_as(old)) {
                state.grant = Some(Arc::new(grant));
            }
        }
        let open_lease = OpenLease { lease, ticket };
        let (handle, attr) = self.register_file(
            self.shared.new_file(false),
            Arc::clone(&inode),
            Phase::Leased(open_lease),
        );
        // The open lease is checked only after the file is registered. So a recall either is seen
        // by this check, or finds the open file.
        if cluster.session.current().1 == epoch && cluster.leased.may_use(&open_lease, id) {
            return Some(OpenedFile { handle, attr, created: false });
        }
        let file = self.shared.files().remove(&handle.0);
        // Ending the phase releases the open lease, or the handle that a recall may have given the
        // file meanwhile.
        if let Some(file) = file {
            self.shared.end_phase(&file);
        }
        self.detach_open_inode(&inode);
        None
    }
}
