//! The [`FileSystem`] type, and its calls on names, attributes and directories. These calls take
//! inode numbers, not paths. The calls on open files are in [`crate::calls::files`].

use crate::Result;
use crate::base::budget::BufferReservation;
use crate::base::config::ChangeMode;
use crate::base::scale::ScaledSemaphore;
use crate::base::stats::ClientStats;
use crate::connection::cluster::Cluster;
use crate::connection::synthetic_dirs::TOKEN_RIGHTS_CACHE_TTL;
use crate::open::file::{FileHandle, FileOwner};
use crate::open::inode::{InodeState, OpenInode};
use crate::open::shared::FileSystemState;
use crate::open::unsent::Resize;
use crate::queue::delegations::{NewInodeSpec, QueuedContentKind};
use ebb_dataplane_protocol::ProtocolChange;
use ebb_dataplane_protocol::{InodeId, NAME_BYTES_MAX};
use ebb_metaplane_protocol::admin::HiddenKeys;
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, format_device_number};
use ebb_metaplane_protocol::query::{DirEntry, StatFs};
use ebb_metaplane_protocol::rights::JOBS_PATH;
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{FsError, Op, Query, QueryReply};
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A file system. Clones are cheap, and share open files and buffers.
#[derive(Clone)]
pub struct FileSystem {
    pub(crate) state: Arc<FileSystemState>,
}

impl std::fmt::Debug for FileSystem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileSystem")
            .field("open", &self.state.open_files_by_handle.lock().len())
            .finish()
    }
}

impl FileSystem {
    /// Creates a file system that uses the session of `cluster`. Must be called in a tokio runtime,
    /// which then does the background work.
    pub fn new(cluster: &Cluster) -> Self {
        Self { state: FileSystemState::new(&cluster.state) }
    }

    /// The cluster of this file system.
    pub fn cluster(&self) -> Cluster {
        Cluster { state: Arc::clone(&self.state.cluster) }
    }

    /// Syncs the whole file system. Sends each open file's buffered data to the data nodes, and its
    /// new size and times to the metadata plane. Then waits until all queued metadata changes are
    /// durable. Returns the first error.
    pub async fn sync_all(&self) -> Result<()> {
        let open: Vec<_> = self.state.open_inodes.lock().values().cloned().collect();
        let sync = async |inode: &Arc<OpenInode>| {
            let size = inode.state().size();
            inode.store_writes_and_commit().await?;
            let mut state = inode.state();
            state.last_write_error.clone().map_or(Ok(()), Err)?;
            state.record_confirmed_size(size);
            Ok(())
        };
        let first = Result::<()>::from_iter(join_all(open.iter().map(sync)).await);
        first.and(self.sync_queued_changes().await)
    }

    /// Flushes, releases every open file, and ends the session.
    pub async fn close(&self) -> Result<()> {
        self.stop_queueing_changes();
        let synced = self.sync_all().await;
        self.state.stuck_writes.give_up();
        let handles: Vec<u64> = self.state.open_files_by_handle.lock().keys().copied().collect();
        for handle in handles {
            let _ = self.release(FileHandle(handle)).await;
        }
        let closed = self.cluster().close().await;
        synced.and(closed)
    }

    /// Looks up an entry of a directory.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr> {
        let cluster = &self.state.cluster;
        if name.len() > NAME_BYTES_MAX {
            return Err(FsError::NameTooLong.into());
        }
        cluster
            .queue()
            .request_delegation(|delegations, now| {
                delegations
                    .is_dir_delegated(parent)
                    .then(|| delegations.request_delegations_ahead_of_rm(parent, now))?
            })
            .await?;
        self.state.query_attr(cluster.metadata_cache.plan_lookup(parent, name)).await
    }

    /// Returns the attributes of an inode. They include the effect of this client's writes that the
    /// metadata plane doesn't know of yet.
    pub async fn getattr(&self, inode: InodeId) -> Result<Attr> {
        self.state.getattr(inode).await
    }

    /// Asks the leader for the attributes of an inode. Unlike in a cached reply, `is_dirty` is
    /// current: another client's open for writing recalls no lease.
    pub async fn getattr_uncached(&self, inode: InodeId) -> Result<Attr> {
        let cluster = &self.state.cluster;
        let session = cluster.session.id_and_epoch().0;
        match cluster.query_leader_uncached(session, Query::GetAttr(inode)).await? {
            QueryReply::Leased(Some(attr), _) | QueryReply::LeasedRoot(attr, _) => Ok(attr),
            reply => Ok(reply.into_attr()?),
        }
    }

    /// Asks the leader whether any client has the file open for writing.
    pub async fn is_open_for_writing(&self, inode: InodeId) -> Result<bool> {
        let reply = self.state.cluster.query(Query::IsOpenForWriting(inode)).await?;
        Ok(reply == QueryReply::IsOpenForWriting(true))
    }

    /// Returns the keys below a directory that no path shows, such as `a//b`. They are known only
    /// for the directories that were listed, and only once the cluster has left release 0.2.
    pub async fn hidden_keys(&self, dir: InodeId) -> Result<HiddenKeys> {
        let version = self.state.cluster.meta_client.cluster_version();
        if !version.has(ProtocolChange::FolderWinsOverEmptyObject) {
            return Ok(HiddenKeys::default());
        }
        let (mut hidden, mut dirs) = (HiddenKeys::default(), vec![dir]);
        while let Some(dir) = dirs.pop() {
            if self.cluster().is_synthetic_ancestor(dir) {
                let (entries, _) = self.readdir(dir, b"", u32::MAX).await?;
                dirs.extend(entries.iter().map(|entry| entry.attr.inode));
            } else if let QueryReply::HiddenKeys(keys) =
                self.state.cluster.query(Query::HiddenKeys(dir)).await?
            {
                hidden.merge(keys);
            }
        }
        Ok(hidden)
    }

    /// How long a cache such as the kernel's may keep `attr`. `None` if the client has no lease on
    /// the attributes, or if the file is open here and other clients may change it. If the
    /// attributes become invalid earlier, the callback of [`Self::set_invalidation_callback`] is
    /// called.
    pub fn attr_cache_ttl(&self, attr: &Attr) -> Option<Duration> {
        let (cluster, inode) = (&self.state.cluster, attr.inode);
        if cluster.synthetic_dir_path(inode).is_some() {
            Some(TOKEN_RIGHTS_CACHE_TTL)
        } else if self.state.find_open_inode(inode).is_some() {
            cluster.queue().kernel_cache_ttl_if_delegated(inode, |delegations, _| {
                delegations.awaits_content(inode)
            })
        } else {
            let held = || {
                cluster.queue().kernel_cache_ttl_if_delegated(inode, |delegations, now| {
                    delegations.attr(inode, now) == Some(attr)
                })
            };
            cluster.metadata_cache.attr_lease_remaining(attr).or_else(held)
        }
    }

    /// How long a cache such as the kernel's may keep the entry `name` of `dir`. `None` if the
    /// client has no lease on the entry, or if the entry doesn't point to `inode`.
    pub fn entry_cache_ttl(&self, dir: InodeId, name: &[u8], inode: InodeId) -> Option<Duration> {
        let cluster = &self.state.cluster;
        if let Some(path) = cluster.synthetic_dir_path(dir) {
            return (path != JOBS_PATH).then_some(TOKEN_RIGHTS_CACHE_TTL);
        }
        let held = || {
            cluster.queue().kernel_cache_ttl_if_delegated(dir, |delegations, now| {
                delegations.lookup_if_known(dir, name, now) == Some(Some(inode))
            })
        };
        cluster.metadata_cache.name_lease_remaining(dir, name, inode).or_else(held)
    }

    /// Registers a callback that invalidates an outer cache, such as the kernel's, when the
    /// client's lease on some inodes ends (see [`Self::attr_cache_ttl`]). The callback runs before
    /// any client can see the change that ended the lease.
    ///
    /// The callback:
    ///
    /// - must drop the inodes' attributes from the outer cache before it returns;
    /// - returns the time until which the outer cache may still use directory entries of these
    ///   inodes;
    /// - must not call this file system.
    pub fn set_invalidation_callback(
        &self,
        forget: crate::metadata_cache::shared::InvalidationCallback,
    ) {
        self.state.cluster.metadata_cache.add_invalidation_callback(forget);
    }

    /// Adds a callback that runs when another client or another S3 writer has changed the bytes of
    /// an open file. Reads that begin after the callback was invoked return the new bytes, or
    /// ESTALE.
    pub fn add_data_change_callback(
        &self,
        drop_bytes: crate::open::refresh::DataInvalidationCallback,
    ) {
        self.state.add_data_invalidation_callback(drop_bytes);
    }

    /// Whether the S3 object that `handle` has open was replaced, judging by the file's newer
    /// attributes `attr`.
    pub fn is_s3_object_replaced(&self, handle: FileHandle, attr: &Attr) -> bool {
        self.file(handle).is_ok_and(|file| file.inode.state().is_backing_object_replaced(attr))
    }

    /// Returns the handle and the attributes of each open file, with the lineage of its open.
    pub fn open_files(&self) -> Vec<(FileHandle, Attr)> {
        let appends = self.state.cluster.queue().lock().delegations.queued_appends;
        let mut files = Vec::from_iter(self.state.open_files_by_handle.lock().values().cloned());
        // No program has the open that keeps queued appends.
        files.retain(|file| appends.is_none_or(|appends| appends.kept_open != file.id));
        let attr = |state: &InodeState| Attr {
            object_lineage: state.object_lineage,
            ..state.effective_attr()
        };
        files.iter().map(|file| (FileHandle(file.id), attr(&file.inode.state()))).collect()
    }

    /// Whether the journal has this open. It has none that the client has made for itself.
    pub fn is_in_journal(&self, handle: FileHandle) -> bool {
        self.file(handle).is_ok_and(|file| file.journal_record.get().is_some())
    }

    /// The parent of a directory.
    pub async fn parent(&self, inode: InodeId) -> Result<Attr> {
        self.state.query_attr(Query::Parent(inode)).await
    }

    /// Changes attributes (chmod, chown, utimes, truncate). Returns the new attributes.
    pub async fn setattr(&self, inode: InodeId, set: SetAttr) -> Result<Attr> {
        let open = self.state.find_open_inode(inode).filter(|i| !i.state().is_stale);
        if let Some(open) = &open {
            if let Some(size) = set.size {
                let sets_only_size = set == SetAttr { size: Some(size), ..SetAttr::default() };
                // Only a writer's close makes the new size of an unsent file durable.
                let may_wait = sets_only_size && self.has_own_writer(inode);
                if !(may_wait && open.try_resize_unsent(Resize::To(size))) {
                    open.truncate(size, set).await?;
                }
                return Ok(open.state().effective_attr());
            }
            if open.try_defer_setattr(set) {
                let (own, seen) = {
                    let state = open.state();
                    (state.effective_attr(), state.attr_fetched_at)
                };
                let stayed = self.state.has_no_local_unlink_since(seen);
                return if stayed { Ok(own) } else { self.state.getattr(inode).await };
            }
            open.wait_for_attr_commit_in_flight().await?;
        }
        match self.try_setattr_locally(inode, &set).await? {
            Some(attr) => Ok(attr),
            None => self.state.mutate_returning_attr(Op::SetAttr { inode, set }).await,
        }
    }

    /// A page of a directory in name order: the entries after `after` (empty: from the start), and
    /// whether this is the last page.
    pub async fn readdir(
        &self,
        inode: InodeId,
        after: &[u8],
        limit: u32,
    ) -> Result<(Vec<DirEntry>, bool)> {
        self.query_dir_page(inode, Query::ReadDir { inode, after: after.to_vec(), limit }).await
    }

    /// Like [`Self::readdir`], but cheaper: the leader doesn't ask S3 for the attributes of each
    /// object that another program has written. [`DirEntry::attr_completeness`] says which
    /// attributes of an entry are certain.
    pub async fn readdir_with_partial_attrs(
        &self,
        inode: InodeId,
        after: &[u8],
        limit: u32,
    ) -> Result<(Vec<DirEntry>, bool)> {
        self.query_dir_page(inode, Query::ReadNames { inode, after: after.to_vec(), limit }).await
    }

    async fn query_dir_page(&self, dir: InodeId, query: Query) -> Result<(Vec<DirEntry>, bool)> {
        self.state
            .cluster
            .queue()
            .request_delegation(|delegations, now| {
                delegations.request_delegations_ahead_of_rm(dir, now)
            })
            .await?;
        let (mut entries, end) = self.state.cluster.query(query).await?.into_page()?;
        for entry in &mut entries {
            if let Some(open) = self.state.find_open_inode(entry.attr.inode) {
                open.state().apply_uncommitted_changes(&mut entry.attr);
            }
        }
        Ok((entries, end))
    }

    /// Creates a directory.
    pub async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: FileOwner,
    ) -> Result<Attr> {
        let (uid, gid) = (owner.uid, owner.gid);
        let new = NewInodeSpec { kind: FileKind::Directory, mode, uid, gid, content: None };
        let may_queue = self.can_queue_metadata_changes();
        if let Some(made) = self.try_create_locally(parent, name, new, may_queue).await? {
            return Ok(made);
        }
        let op = Op::Mkdir { parent, name: name.to_vec(), mode: mode & 0o7777, uid, gid };
        let made = self.state.mutate_returning_attr(op).await?;
        self.state.cluster.queue().lock().delegations.inherit_consecutive_change_count(
            parent,
            made.inode,
            Instant::now(),
        );
        Ok(made)
    }

    /// Creates a symbolic link.
    pub async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        owner: FileOwner,
    ) -> Result<Attr> {
        let (uid, gid) = (owner.uid, owner.gid);
        let new = NewInodeSpec {
            kind: FileKind::Symlink,
            mode: 0o777,
            uid,
            gid,
            content: Some((QueuedContentKind::Inline, &bytes::Bytes::copy_from_slice(target))),
        };
        let may_queue = self.can_queue_metadata_changes();
        if let Some(made) = self.try_create_locally(parent, name, new, may_queue).await? {
            return Ok(made);
        }
        let NewInodeSpec { kind, mode, .. } = new;
        let (name, content) = (name.to_vec(), target.to_vec());
        let op = Op::Mknod { parent, name, kind, content, mode, uid, gid };
        self.state.mutate_returning_attr(op).await
    }

    /// Creates a named pipe, a socket or a device ([`FileKind::is_special`]). `device` is a
    /// device's number
    /// ([`parse_device_number`](ebb_metaplane_protocol::attr::parse_device_number)), otherwise 0.
    /// EINVAL for other kinds.
    pub async fn mknod(
        &self,
        parent: InodeId,
        name: &[u8],
        kind: FileKind,
        device: u32,
        mode: u32,
        owner: FileOwner,
    ) -> Result<Attr> {
        let (name_, mode, FileOwner { uid, gid }) = (name.to_vec(), mode & 0o7777, owner);
        let is_device = matches!(kind, FileKind::CharDevice | FileKind::BlockDevice);
        let content = if is_device { format_device_number(device) } else { Vec::new() };
        let op = Op::Mknod { parent, name: name_, kind, content, mode, uid, gid };
        self.state.mutate_returning_attr(op).await
    }

    /// Creates a hard link to a file or a symbolic link, and returns the inode's attributes. This
    /// also gives a name to an unnamed file from [`Self::create_tmpfile`]. In the S3 bucket, each
    /// name is a separate object.
    ///
    /// Fails with EPERM for a directory, and with EMLINK beyond
    /// [`HARD_LINKS_PER_INODE_MAX`](ebb_metaplane_protocol::attr::HARD_LINKS_PER_INODE_MAX) names.
    pub async fn link(&self, inode: InodeId, parent: InodeId, name: &[u8]) -> Result<Attr> {
        // Before an O_TMPFILE file gets its first name, send its size and times to the metadata
        // plane, so that other clients find the file complete under that name.
        let is_new = |open: &Arc<OpenInode>| open.state().last_known_attr().nlink == 0;
        if let Some(open) = self.state.find_open_inode(inode).filter(is_new) {
            open.commit_size_and_attrs().await?;
        }
        let op = Op::Link { inode, parent, name: name.to_vec() };
        self.state.mutate_returning_attr(op).await
    }

    /// The target of a symbolic link.
    pub async fn readlink(&self, inode: InodeId) -> Result<Vec<u8>> {
        Ok(self.state.cluster.query(Query::ReadLink(inode)).await?.into_link()?)
    }

    /// Removes a file or a symbolic link. An open file can still be used.
    pub async fn unlink(&self, parent: InodeId, name: &[u8]) -> Result<()> {
        self.unlink_as(None, parent, name).await
    }

    /// Like [`Self::unlink`]. Fails with EPERM if the sticky bit forbids it to `caller_uid`.
    pub async fn unlink_as(
        &self,
        caller_uid: Option<u32>,
        parent: InodeId,
        name: &[u8],
    ) -> Result<()> {
        if caller_uid.is_none() && self.try_unlink_or_rmdir_locally(parent, name, false).await? {
            return Ok(());
        }
        let op = Op::Unlink { parent, name: name.to_vec(), caller_uid };
        self.state.remove_or_replace_name(op).await
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Result<()> {
        self.rmdir_as(None, parent, name).await
    }

    /// Like [`Self::rmdir`]. Fails with EPERM if the sticky bit forbids it to `caller_uid`.
    pub async fn rmdir_as(
        &self,
        caller_uid: Option<u32>,
        parent: InodeId,
        name: &[u8],
    ) -> Result<()> {
        if caller_uid.is_none() && self.try_unlink_or_rmdir_locally(parent, name, true).await? {
            return Ok(());
        }
        let op = Op::Rmdir { parent, name: name.to_vec(), caller_uid };
        self.state.cluster.mutate_metadata(op, None).await.map(drop)
    }

    /// Renames; `flags` are `RENAME_NOREPLACE`, `RENAME_EXCHANGE` and `RENAME_KEEP_WRITTEN`.
    pub async fn rename(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        flags: u32,
    ) -> Result<()> {
        self.rename_as(None, (parent, name), (new_parent, new_name), flags).await
    }

    /// Like [`Self::rename`]. Fails with EPERM if a sticky bit forbids it to `caller_uid`.
    pub async fn rename_as(
        &self,
        caller_uid: Option<u32>,
        (parent, name): (InodeId, &[u8]),
        (new_parent, new_name): (InodeId, &[u8]),
        flags: u32,
    ) -> Result<()> {
        let (from, to) =
            (NameInDir { dir: parent, name }, NameInDir { dir: new_parent, name: new_name });
        if caller_uid.is_none() && self.try_rename_locally(from, to, flags).await? {
            return Ok(());
        }
        self.store_writes_before_rename(from).await?;
        let (name, new_name) = (name.to_vec(), new_name.to_vec());
        let op = Op::Rename { parent, name, new_parent, new_name, flags, caller_uid };
        self.state.remove_or_replace_name(op).await
    }

    /// Makes the bytes of an open file durable before its new name is, as NFS does. Otherwise a
    /// crash could leave an empty file in place of the one that it replaces.
    async fn store_writes_before_rename(&self, from: NameInDir<'_>) -> Result<()> {
        if !self.waits_for_queued_changes() || self.state.open_inodes.lock().is_empty() {
            return Ok(());
        }
        let found = self.lookup(from.dir, from.name).await.ok();
        match found.and_then(|attr| self.state.find_open_inode(attr.inode)) {
            Some(open) if !open.state().is_stale => open.store_writes_and_commit().await,
            _ => Ok(()),
        }
    }

    fn has_own_writer(&self, inode: InodeId) -> bool {
        let files = self.state.open_files_by_handle.lock();
        files.values().any(|file| file.is_open_for_write && file.inode.id == inode)
    }

    /// Returns the file system's used space and its number of inodes, as for statfs(2).
    pub async fn statfs(&self) -> Result<StatFs> {
        Ok(self.state.cluster.query(Query::StatFs).await?.into_statfs()?)
    }

    /// Returns the URL of the cluster's first bucket, unless the cluster's version is too old.
    pub async fn bucket_url(&self) -> Result<Option<String>> {
        let cluster = &self.state.cluster;
        if !cluster.meta_client.cluster_version().has(ProtocolChange::ClientsLearnBucketUrl) {
            return Ok(None);
        }
        Ok(Some(cluster.query(Query::BucketUrl(())).await?.into_bucket_url()?))
    }

    /// Returns the bytes in the write buffer, and the bytes of readahead data. Tests use this to
    /// check the memory limits.
    pub fn write_and_read_buffer_bytes(&self) -> (usize, usize) {
        (self.state.write_budget.used_bytes(), self.state.read_budget.used_bytes())
    }

    /// Waits until a buffer of the caller fits into [`crate::ClientConfig::all_buffers_bytes`]. For
    /// work that no program waits for.
    pub async fn reserve_buffer_memory(&self, bytes: usize) -> BufferReservation {
        self.state.cluster.buffer_memory.reserve(bytes).await
    }

    /// Counts a buffer that the caller has already, so that the client's buffers make room for it.
    pub fn count_buffer_memory(&self, bytes: usize) -> BufferReservation {
        self.state.cluster.buffer_memory.force_reserve(bytes)
    }

    /// Returns a semaphore of `permit_count` permits, times the client's buffer scale (R279).
    pub fn new_scaled_semaphore(&self, permit_count: usize) -> Arc<ScaledSemaphore> {
        ScaledSemaphore::new(permit_count, &self.state.cluster.buffer_scale)
    }

    /// The client's stats. Sends no request.
    pub fn stats(&self) -> ClientStats {
        let cluster = &self.state.cluster;
        let (counters, leases) = (&cluster.request_counters, cluster.metadata_cache.stats());
        // A close records its loss before it leaves this count, so the count is read first.
        let open: Vec<_> = self.state.open_inodes.lock().values().cloned().collect();
        let has_writer = |inode: &&Arc<OpenInode>| inode.state().writers().next().is_some();
        let files_open_for_writing = open.iter().filter(has_writer).count() as u64;
        let queue = cluster.queue().lock();
        let queued_batches = queue.unanswered_batch_count() as u64;
        let has_lost_changes = queue.losses.has_lost_changes();
        let has_ever_lost_data = queue.losses.has_ever_lost_data();
        drop(queue);
        let stuck_bytes = self.state.stuck_writes.moved_bytes();
        ClientStats {
            leader_queries: counters.leader_queries.snapshot(),
            leader_changes: counters.metadata_mutations.snapshot(),
            node_reads: counters.data_node_reads.snapshot(),
            node_writes: counters.data_node_writes.snapshot(),
            s3_reads: counters.s3_reads.snapshot(),
            s3_stores: counters.write_through_s3_flushes.snapshot(),
            metadata_hits: leases.hit_count,
            metadata_misses: leases.miss_count,
            recalls: leases.recall_count + counters.delegation_recalls.load(Ordering::Relaxed),
            write_buffer_bytes: (self.state.write_budget.used_bytes() + stuck_bytes) as u64,
            stuck_write_bytes: stuck_bytes as u64,
            queued_batches,
            has_lost_changes,
            queues_changes: cluster.config.change_mode == ChangeMode::Nowsync,
            read_buffer_bytes: self.state.read_budget.used_bytes() as u64,
            all_buffers_bytes: cluster.buffer_memory.used_bytes() as u64,
            buffer_scale: cluster.buffer_scale.get() as u64,
            buffer_scale_limit: cluster.config.buffer_scale_limit.get() as u64,
            files_open_for_writing,
            has_ever_lost_data,
        }
    }
}
