//! Opens files for reading under an open lease ([`crate::open::open_lease`]): the metadata leader
//! records the open only in its memory, not in the Raft log (R59). If the client has the lease
//! cached, the open needs no request at all (R169). The rules are in
//! docs/change/PROTOCOL.md.

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::connection::grant::CachedAccessGrant;
use crate::metadata_cache::contents::CachedFileContent;
use crate::metadata_cache::lease::FileOpenedUnderLease;
use crate::metadata_cache::shared::{OpenFileLease, OpenForReadPlan};
use crate::open::file::{FileHandle, OpenResult};
use crate::open::phase::OpenFileStateAtLeader;
use crate::open::prefetch::{prefetch_again_from, prefetch_next_files};
use bytes::Bytes;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::query::OpenPrefetchRequest;
use ebb_metaplane_protocol::{Attr, FsError, Query, QueryReply};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// After this many opens in a row without a read, the bytes of small files are no longer
/// prefetched. The kernel probably serves the reads from its page cache.
const UNREAD_OPENS_TO_STOP_PREFETCH: u32 = 4;
/// How long an open waits for a running prefetch of its file, before it sends its own request.
const BACKGROUND_PREFETCH_WAIT_MAX: Duration = Duration::from_millis(100);

impl FileSystem {
    /// Opens a file for reading under an open lease, which the metadata leader records only in
    /// memory. Returns `None` if no lease is available. The caller must then do an ordinary open,
    /// which costs a Raft log entry.
    pub(crate) async fn open_read_only_under_lease(
        &self,
        inode: InodeId,
    ) -> Result<Option<OpenResult>> {
        let recall_count = || self.state.cluster.metadata_cache.stats().recall_count;
        let before = recall_count();
        match self.try_open_read_only_under_lease(inode).await? {
            // A recall may have overtaken the lease, only because the leader's table is full
            // (R175). A second request is cheaper than a log entry.
            None if recall_count() != before => {
                Box::pin(self.try_open_read_only_under_lease(inode)).await
            }
            opened => Ok(opened),
        }
    }

    async fn try_open_read_only_under_lease(&self, inode: InodeId) -> Result<Option<OpenResult>> {
        let cluster = &self.state.cluster;
        let (session, epoch) = cluster.session.id_and_epoch();
        // If the file's directory is delegated to this client, drop the file's attributes from the
        // delegation's cache. From now on the client must ask the metadata leader about the file,
        // for two reasons:
        //
        // - Only the leader's reply has the bytes of a small new file (its inline data).
        // - The leader may find during this open that the file's S3 object was replaced.
        let neighbours = {
            let delegations = &mut cluster.queue().lock().delegations;
            let neighbours = delegations.neighbour_files(inode);
            delegations.invalidate_cached_inode(inode);
            neighbours
        };
        self.wait_for_background_prefetch_of(inode).await;
        let unread = self.state.open_count_since_last_read.fetch_add(1, Relaxed);
        let wants_bytes = unread < UNREAD_OPENS_TO_STOP_PREFETCH;
        let (ticket, ahead) = match cluster.metadata_cache.plan_open_for_read(
            inode,
            &neighbours,
            cluster.config.s3_revalidation_interval,
        ) {
            OpenForReadPlan::Cached(leased_open, ahead) => {
                if !ahead.candidate_inodes.is_empty() {
                    self.prefetch_in_background(inode, ahead, wants_bytes);
                }
                if wants_bytes {
                    prefetch_again_from(&self.state, &leased_open.file_with_open_lease.attr, epoch);
                }
                return Ok(self.register_file_opened_under_lease(*leased_open));
            }
            OpenForReadPlan::Fetch(ticket, ahead) => (ticket, ahead),
            OpenForReadPlan::NoLease => return Ok(None),
        };
        let mut fetched =
            match cluster.query_leader_uncached(session, Query::Fetch(inode, ahead)).await {
                Ok(QueryReply::Fetched(Some(fetched))) => *fetched,
                Ok(_) | Err(ClientError::Fs(FsError::SessionExpired)) => return Ok(None),
                Err(e) => return Err(e),
            };
        let leased_open = cluster.metadata_cache.store_open_reply(ticket, &mut fetched);
        if !fetched.prefetched_files.is_empty() && wants_bytes {
            fetched
                .prefetched_files
                .splice(..0, leased_open.iter().map(|own| own.file_with_open_lease.clone()));
            prefetch_next_files(&self.state, &fetched.prefetched_files, epoch);
        }
        Ok(leased_open.and_then(|leased_open| self.register_file_opened_under_lease(leased_open)))
    }

    /// Prefetches the leases of `ahead`, and with `with_bytes` also the small files' bytes, unless
    /// such a prefetch is running. The request names the file `opened`, which has a lease already.
    fn prefetch_in_background(
        &self,
        opened: InodeId,
        ahead: OpenPrefetchRequest,
        with_bytes: bool,
    ) {
        let Some(running) = self.state.background_prefetch.try_begin(&ahead.candidate_inodes)
        else {
            return;
        };
        let state = Arc::clone(&self.state);
        self.state.runtime.spawn(async move {
            let (cluster, cache) = (&state.cluster, &state.cluster.metadata_cache);
            let ((session, epoch), ticket) =
                (cluster.session.id_and_epoch(), cache.mark_request_start());
            // After an error, each open sends its own request.
            let reply = cluster.query_leader_uncached(session, Query::Fetch(opened, ahead)).await;
            if let Ok(QueryReply::Fetched(Some(mut fetched))) = reply {
                cache
                    .store_open_reply(ticket, &mut fetched)
                    .inspect(|_| cache.release_open_lease(opened));
                if with_bytes {
                    prefetch_next_files(&state, &fetched.prefetched_files, epoch);
                }
            }
            drop(running);
        });
    }

    /// Waits for a running prefetch that will probably bring the lease on `inode`.
    async fn wait_for_background_prefetch_of(&self, inode: InodeId) {
        if let Some(end) = self.state.background_prefetch.end_if_fetching(inode) {
            let _ = tokio::time::timeout(BACKGROUND_PREFETCH_WAIT_MAX, end).await;
        }
    }

    /// Looks up a name and opens its file for reading under a lease, with one request to the
    /// metadata leader. Returns `None` if the caller must do a separate lookup and open. If the
    /// leader has answered only the lookup, that answer is cached for the caller's lookup.
    pub(crate) async fn lookup_and_open_under_lease(
        &self,
        dir: InodeId,
        name: &[u8],
    ) -> Result<Option<OpenResult>> {
        let cluster = &self.state.cluster;
        let (session, _) = cluster.session.id_and_epoch();
        let query = Query::FetchName { parent: dir, name: name.to_vec() };
        let is_known =
            cluster.synthetic_dir_path(dir).is_some() || cluster.cached_reply(&query).is_some();
        if is_known {
            return Ok(None);
        }
        let asked = cluster.metadata_cache.mark_request_start();
        match cluster.query_leader_uncached(session, query.clone()).await? {
            QueryReply::Fetched(Some(mut fetched)) => {
                let leased_open =
                    cluster.metadata_cache.store_open_by_name_reply(asked, dir, name, &mut fetched);
                Ok(leased_open
                    .and_then(|leased_open| self.register_file_opened_under_lease(leased_open)))
            }
            reply => cluster.metadata_cache.store_query_reply(asked, &query, reply).map(|_| None),
        }
    }

    /// All bytes of a file, if the cache has them. `None` for an open file, which may have newer
    /// writes.
    pub(crate) fn cached_file_content(&self, inode: InodeId) -> Option<Bytes> {
        if self.state.find_open_inode(inode).is_some() {
            return None;
        }
        let cluster = &self.state.cluster;
        let age_max = cluster.config.s3_revalidation_interval;
        let bytes = cluster.metadata_cache.small_file_content(inode, age_max)?;
        self.state.open_count_since_last_read.store(0, Relaxed);
        Some(bytes)
    }

    /// All bytes of an open small file in the version of `attr`, if they came with the open or were
    /// prefetched. Waits for a running prefetch, but sends no request. Counts as a read.
    pub async fn prefetched_content(&self, handle: FileHandle, attr: &Attr) -> Option<Bytes> {
        let content = self.file(handle).ok()?.inode.state().cached_content.clone();
        let bytes = content.filter(|c| c.matches_version(attr))?.lock_bytes().await?.clone()?;
        self.state.open_count_since_last_read.store(0, Relaxed);
        Some(bytes).filter(|bytes| bytes.len() as u64 == attr.size)
    }

    /// Whether a read would now return the result of [`Self::prefetched_content`] (R170).
    pub fn is_prefetched_content_current(&self, handle: FileHandle, attr: &Attr) -> bool {
        let content = self.file(handle).ok().and_then(|file| file.inode.current_cached_content());
        content.is_some_and(|content| content.matches_version(attr))
    }

    /// Adds a read-only open to the client's table of open files. The open has no handle at the
    /// metadata leader, only a lease in the leader's memory. Returns `None` if the lease was
    /// recalled meanwhile, or there is a new leader or a new session.
    fn register_file_opened_under_lease(
        &self,
        FileOpenedUnderLease { file_with_open_lease: file, lease, request_start }: FileOpenedUnderLease,
    ) -> Option<OpenResult> {
        let (cluster, id) = (&self.state.cluster, file.attr.inode);
        let (session, epoch) = cluster.session.id_and_epoch();
        let grant = CachedAccessGrant::new(file.grant, epoch)
            .ok()
            .filter(|g| g.decoded_grant.session == session);
        let Some(grant) = grant else {
            cluster.metadata_cache.release_open_lease(id);
            return None;
        };
        let content = match grant.decoded_grant.unmodified_inline_data() {
            Some(data) => {
                let content = CachedFileContent::from_inline_data(&file.attr, data);
                if cluster.config.caches_closed_small_files {
                    cluster.metadata_cache.small_file_cache.insert(&content);
                }
                Some(content)
            }
            None if cluster.config.caches_closed_small_files => {
                cluster.metadata_cache.small_file_cache.get_or_insert(&file.attr)
            }
            None => cluster.metadata_cache.small_file_cache.remove(&file.attr),
        };
        let inode = self.acquire_open_inode_ref(&file.attr, file.attr.object_lineage);
        {
            let mut state = inode.state();
            state.update_attr(&file.attr);
            state.cached_content = content;
            if state.access_grant.as_ref().is_none_or(|old| grant.is_at_least_as_new_as(old)) {
                state.access_grant = Some(Arc::new(grant));
            }
        }
        let open_lease = OpenFileLease { lease, request_start };
        let opened = self.add_to_open_file_table(
            self.state.allocate_file_handle(false),
            Arc::clone(&inode),
            OpenFileStateAtLeader::Leased(open_lease),
        );
        // Check the lease only after adding the file to the table of open files, so that no
        // concurrent recall of the lease is missed. This check sees an earlier recall, and a later
        // recall finds the file in the table.
        if cluster.session.id_and_epoch().1 == epoch
            && cluster.metadata_cache.is_open_lease_valid(&open_lease, id)
        {
            return Some(opened);
        }
        let file = self.state.open_files_by_handle.lock().remove(&opened.handle.0);
        // The lease is no longer valid, so undo the open. This releases the lease at the metadata
        // leader. If a recall has replaced the lease by an ordinary handle meanwhile, that handle
        // is released instead.
        if let Some(file) = file {
            self.state.unregister_open_file(&file);
        }
        self.release_open_inode_ref(&inode);
        None
    }
}
