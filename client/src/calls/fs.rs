//! The file system by inode: names, attributes, directories. Open files are in
//! [`crate::calls::files`].

use crate::Result;
use crate::base::config::ATTR_AGE_MAX;
use crate::base::error::ClientError;
use crate::base::stats::ClientStats;
use crate::connection::cluster::Cluster;
use crate::delegated::New;
use crate::open::file::{FileHandle, Owner};
use crate::open::inode::OpenInode;
use crate::open::shared::Shared;
use ebb_dataplane_protocol::{InodeId, Lineage, NAME_BYTES_MAX};
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, device_text};
use ebb_metaplane_protocol::query::{DirEntry, StatFs};
use ebb_metaplane_protocol::rights::JOBS_PATH;
use ebb_metaplane_protocol::{FsError, Op, Query, QueryReply};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A file system. Clones are cheap, and share open files and buffers.
#[derive(Clone)]
pub struct FileSystem {
    pub(crate) shared: Arc<Shared>,
}

impl std::fmt::Debug for FileSystem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileSystem").field("open", &self.shared.files().len()).finish()
    }
}

impl FileSystem {
    /// Creates a file system that uses the session of `cluster`. Must be called in a tokio runtime,
    /// which then does the background work.
    pub fn new(cluster: &Cluster) -> Self {
        Self { shared: Shared::new(&cluster.shared) }
    }

    /// The cluster of this file system.
    pub fn cluster(&self) -> Cluster {
        Cluster { shared: Arc::clone(&self.shared.cluster) }
    }

    /// Makes everything that was written durable and committed. Returns the first error.
    pub async fn sync_all(&self) -> Result<()> {
        let open: Vec<_> = self.shared.inodes().values().cloned().collect();
        let mut first = Ok(());
        for inode in open {
            inode.drain().await;
            let committed = inode.commit().await;
            let failure = inode.state().failure.clone();
            first = first.and(committed).and(failure.map_or(Ok(()), Err));
        }
        first.and(self.sync_names().await)
    }

    /// Flushes, releases every open file, and ends the session.
    pub async fn close(&self) -> Result<()> {
        self.stop_queueing();
        let synced = self.sync_all().await;
        let handles: Vec<u64> = self.shared.files().keys().copied().collect();
        for handle in handles {
            let _ = self.release(FileHandle(handle)).await;
        }
        let closed = self.cluster().close().await;
        synced.and(closed)
    }

    /// Looks up an entry of a directory.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr> {
        let cluster = &self.shared.cluster;
        if name.len() > NAME_BYTES_MAX {
            return Err(FsError::NameTooLong.into());
        }
        cluster
            .request_delegation(|core, now| {
                core.holds(parent).then(|| core.before_lookup(parent, now))?
            })
            .await?;
        let query =
            Query::Lookup { parent, name: name.to_vec(), prefetch: cluster.leased.entries_ahead() };
        self.shared.query_attr(query).await
    }

    /// Returns the attributes of an inode, including the effect of this client's uncommitted
    /// writes.
    pub async fn getattr(&self, inode: InodeId) -> Result<Attr> {
        if let Some(open) = self.shared.inode(inode) {
            let own = {
                let state = open.state();
                let seen = state.attr_fetched_at;
                let is_own_current = state.can_defer_attrs()
                    && !state.is_attr_outdated
                    && seen.elapsed() < ATTR_AGE_MAX
                    && self.shared.no_name_removed_since(seen);
                // While this client writes the file, its local attributes are newer than the
                // leader's, so no request is needed.
                is_own_current.then(|| state.effective_attr())
            };
            if let Some(own) = own {
                return Ok(own);
            }
        }
        self.shared.getattr(inode).await
    }

    /// How long a cache such as the kernel's may keep `attr`. `None` if the client has no lease on
    /// the attributes, or if the file is open here and other clients may change it. If the
    /// attributes become invalid earlier, the callback of [`Self::on_invalidation`] is called.
    pub fn lease_on(&self, attr: &Attr) -> Option<Duration> {
        let (cluster, inode) = (&self.shared.cluster, attr.inode);
        if cluster.synthetic_path(inode).is_some() {
            Some(crate::connection::synthetic_dirs::AGE_MAX)
        } else if self.shared.inode(inode).is_some() {
            cluster.kernel_ttl(inode, |core, _| core.awaits_inline_data(inode))
        } else {
            let held =
                || cluster.kernel_ttl(inode, |core, now| core.attr(inode, now) == Some(attr));
            cluster.leased.lease_on(attr).or_else(held)
        }
    }

    /// How long a cache such as the kernel's may keep the entry `name` of `dir`. `None` if the
    /// client has no lease on the entry, or if the entry doesn't point to `inode`.
    pub fn lease_on_name(&self, dir: InodeId, name: &[u8], inode: InodeId) -> Option<Duration> {
        match self.shared.cluster.synthetic_path(dir) {
            Some(path) => (path != JOBS_PATH).then_some(crate::connection::synthetic_dirs::AGE_MAX),
            None => self.shared.cluster.leased.lease_on_name(dir, name, inode).or_else(|| {
                self.shared
                    .cluster
                    .kernel_ttl(dir, |core, now| core.entry(dir, name, now) == Some(Some(inode)))
            }),
        }
    }

    /// Registers a callback that invalidates another cache, such as the kernel's, when the lease on
    /// inodes ends ([`Self::lease_on`]). The callback runs before any client learns of the change,
    /// and must drop the inodes' attributes before it returns. It returns the time until which its
    /// cache may still use directory entries of these inodes. The callback must not call this file
    /// system.
    pub fn on_invalidation(&self, forget: crate::known::leased::Forget) {
        self.shared.cluster.leased.on_invalidation(forget);
    }

    /// Sets a function that is called when another client or tool has changed the bytes of an open
    /// file. Reads that begin after the call return the new bytes, or ESTALE.
    pub fn on_changed_bytes(&self, drop_bytes: crate::open::refresh::DropBytes) {
        self.shared.add_byte_cache(drop_bytes);
    }

    /// Whether the S3 object that `handle` has open was replaced, judging by the file's newer
    /// attributes `attr`.
    pub fn is_replaced(&self, handle: FileHandle, attr: &Attr) -> bool {
        self.file(handle).is_ok_and(|file| file.inode.state().is_replaced_by(attr))
    }

    /// Whether this client has a file open for writing.
    pub fn has_writer(&self, inode: InodeId) -> bool {
        self.shared.files().values().any(|file| file.write && file.inode.id == inode)
    }

    /// The lineage of an open file, which changes whenever another tool replaces the file's S3
    /// object. `None` if this client doesn't have the file open.
    pub fn open_lineage(&self, inode: InodeId) -> Option<Lineage> {
        self.shared.inode(inode).map(|open| open.state().lineage)
    }

    /// The parent of a directory.
    pub async fn parent(&self, inode: InodeId) -> Result<Attr> {
        self.shared.query_attr(Query::Parent(inode)).await
    }

    /// Changes attributes (chmod, chown, utimes, truncate). Returns the new attributes.
    pub async fn setattr(&self, inode: InodeId, set: SetAttr) -> Result<Attr> {
        let open = self.shared.inode(inode).filter(|i| !i.state().stale);
        if let Some(open) = &open {
            if set.size.is_some() {
                open.truncate(set).await?;
                return Ok(open.state().effective_attr());
            }
            if open.defer_attrs(set) {
                let (own, seen) = {
                    let state = open.state();
                    (state.effective_attr(), state.attr_fetched_at)
                };
                let stayed = self.shared.no_name_removed_since(seen);
                return if stayed { Ok(own) } else { self.shared.getattr(inode).await };
            }
            open.wait_for_deferred_attrs().await?;
        }
        match self.queue_setattr(inode, &set).await? {
            Some(attr) => Ok(attr),
            None => self.shared.mutate_for_attr(Op::SetAttr { inode, set }).await,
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
    /// object that another program has written. [`DirEntry::known`] says which attributes of an
    /// entry are certain.
    pub async fn read_names(
        &self,
        inode: InodeId,
        after: &[u8],
        limit: u32,
    ) -> Result<(Vec<DirEntry>, bool)> {
        self.query_dir_page(inode, Query::ReadNames { inode, after: after.to_vec(), limit }).await
    }

    async fn query_dir_page(&self, dir: InodeId, query: Query) -> Result<(Vec<DirEntry>, bool)> {
        self.shared.cluster.request_delegation(|core, now| core.before_lookup(dir, now)).await?;
        match self.shared.cluster.query(query).await? {
            QueryReply::Page { mut entries, end } => {
                for entry in &mut entries {
                    if let Some(open) = self.shared.inode(entry.attr.inode) {
                        open.state().apply_uncommitted(&mut entry.attr);
                    }
                }
                Ok((entries, end))
            }
            _ => Err(ClientError::Metadata("no page in the reply".into())),
        }
    }

    /// Creates a directory.
    pub async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: Owner,
    ) -> Result<Attr> {
        let (uid, gid) = (owner.uid, owner.gid);
        let new = New { kind: FileKind::Directory, mode, uid, gid, inline_data: None };
        if let Some(made) = self.queue_mkdir_or_symlink(parent, name, new).await? {
            return Ok(made);
        }
        let op = Op::Mkdir { parent, name: name.to_vec(), mode: mode & 0o7777, uid, gid };
        let made = self.shared.mutate_for_attr(op).await?;
        self.shared.cluster.queue().core.made_by_request(parent, made.inode, Instant::now());
        Ok(made)
    }

    /// Creates a symbolic link.
    pub async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        owner: Owner,
    ) -> Result<Attr> {
        let (uid, gid) = (owner.uid, owner.gid);
        let new = New { kind: FileKind::Symlink, mode: 0o777, uid, gid, inline_data: Some(target) };
        if let Some(made) = self.queue_mkdir_or_symlink(parent, name, new).await? {
            return Ok(made);
        }
        let (name, content, New { kind, mode, .. }) = (name.to_vec(), target.to_vec(), new);
        self.shared.mutate_for_attr(Op::Mknod { parent, name, kind, content, mode, uid, gid }).await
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
        owner: Owner,
    ) -> Result<Attr> {
        let (name_, mode, Owner { uid, gid }) = (name.to_vec(), mode & 0o7777, owner);
        let is_device = matches!(kind, FileKind::CharDevice | FileKind::BlockDevice);
        let content = if is_device { device_text(device) } else { Vec::new() };
        let op = Op::Mknod { parent, name: name_, kind, content, mode, uid, gid };
        self.shared.mutate_for_attr(op).await
    }

    /// Gives a file or a symbolic link another name (a hard link), or a file of
    /// [`Self::create_tmpfile`] its first one. Returns the file's attributes. EPERM for
    /// directories, EMLINK past [`LINKS_MAX`](ebb_metaplane_protocol::attr::LINKS_MAX) names. In
    /// the bucket each name is a separate object.
    pub async fn link(&self, inode: InodeId, parent: InodeId, name: &[u8]) -> Result<Attr> {
        // A tmpfile that gets its first name is committed first, so that other clients find it
        // complete under that name.
        let is_new = |open: &Arc<OpenInode>| open.state().last_known_attr().nlink == 0;
        if let Some(open) = self.shared.inode(inode).filter(is_new) {
            open.commit().await?;
        }
        let op = Op::Link { inode, parent, name: name.to_vec() };
        self.shared.mutate_for_attr(op).await
    }

    /// The target of a symbolic link.
    pub async fn readlink(&self, inode: InodeId) -> Result<Vec<u8>> {
        match self.shared.cluster.query(Query::ReadLink(inode)).await? {
            QueryReply::Link(target) => Ok(target),
            _ => Err(ClientError::Metadata("no target in the reply".into())),
        }
    }

    /// Removes a file or a symbolic link. An open file can still be used.
    pub async fn unlink(&self, parent: InodeId, name: &[u8]) -> Result<()> {
        if self.queue_removal(parent, name, false).await? {
            return Ok(());
        }
        let removed = self.shared.op(Op::Unlink { parent, name: name.to_vec() }).await;
        self.shared.note_name_removed();
        removed
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Result<()> {
        if self.queue_removal(parent, name, true).await? {
            return Ok(());
        }
        self.shared.op(Op::Rmdir { parent, name: name.to_vec() }).await
    }

    /// Renames; `flags` are `RENAME_NOREPLACE` and `RENAME_EXCHANGE`.
    pub async fn rename(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        flags: u32,
    ) -> Result<()> {
        let (name, new_name) = (name.to_vec(), new_name.to_vec());
        let op = Op::Rename { parent, name, new_parent, new_name, flags };
        let renamed = self.shared.op(op).await;
        self.shared.note_name_removed();
        renamed
    }

    /// Returns the file system's used space and its number of inodes, as for statfs(2).
    pub async fn statfs(&self) -> Result<StatFs> {
        match self.shared.cluster.query(Query::StatFs).await? {
            QueryReply::StatFs(s) => Ok(s),
            _ => Err(ClientError::Metadata("no counts in the reply".into())),
        }
    }

    /// Returns the bytes in the write buffer, and the bytes of readahead data. Tests use this to
    /// check the memory limits.
    pub fn buffered_bytes(&self) -> (usize, usize) {
        (self.shared.write_budget.used(), self.shared.read_budget.used())
    }

    /// The client's stats. Sends no request.
    pub fn stats(&self) -> ClientStats {
        let cluster = &self.shared.cluster;
        let (counters, leases) = (&cluster.counters, cluster.leased.counts());
        let (queued_batches, has_lost_changes) = cluster.queue().batch_stats();
        ClientStats {
            leader_queries: counters.leader_queries.read(),
            leader_changes: counters.leader_changes.read(),
            node_reads: counters.node_reads.read(),
            node_writes: counters.node_writes.read(),
            s3_reads: counters.s3_reads.read(),
            s3_stores: counters.s3_stores.read(),
            metadata_hits: leases.hits,
            metadata_misses: leases.misses,
            recalls: leases.recalls + counters.delegation_recalls.load(Ordering::Relaxed),
            write_buffer_bytes: self.shared.write_budget.used() as u64,
            queued_batches,
            has_lost_changes,
            read_buffer_bytes: self.shared.read_budget.used() as u64,
        }
    }
}
