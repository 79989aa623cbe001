//! The file system by inode: names, attributes, directories. Open files are in [`crate::files`].

use crate::Result;
use crate::budget::Budget;
use crate::cluster::{self, Cluster};
use crate::config::{ATTR_AGE_MAX, READ_AGE_MAX};
use crate::error::ClientError;
use crate::files::{FileHandle, OpenFile};
use crate::idle::Idle;
use crate::inode::{OpenInode, Remote};
use crate::leased::Why;
use crate::locks::Locks;
use crate::unnamed::{Unnamed, Which};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{InodeId, NAME_BYTES_MAX};
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr};
use ebb_metaplane_protocol::op::RELEASES_MAX;
use ebb_metaplane_protocol::query::{DirEntry, StatFs};
use ebb_metaplane_protocol::rights::JOBS_PATH;
use ebb_metaplane_protocol::{FsError, Made, Op, OpReply, Query, QueryReply};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Owner of a new file or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Owner {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

/// A file system. Clones are cheap, and share open files and buffers.
#[derive(Clone)]
pub struct FileSystem {
    pub(crate) shared: Arc<Shared>,
}

pub(crate) struct Shared {
    pub(crate) cluster: Arc<cluster::Shared>,
    pub(crate) runtime: Handle,
    pub(crate) write_budget: Budget,
    pub(crate) read_budget: Budget,
    /// Limits the ranges that are fetched because of advice ([`crate::Advice`]).
    pub(crate) advices: Arc<Semaphore>,
    /// Data writes in flight.
    pub(crate) window: Semaphore,
    inodes: Mutex<HashMap<InodeId, Arc<OpenInode>>>,
    files: Mutex<HashMap<u64, Arc<OpenFile>>>,
    /// For files and open inodes.
    next_number: AtomicU64,
    /// Files with lower numbers were opened by earlier processes.
    pub(crate) first_number: u64,
    /// Closed handles that the metadata plane doesn't know of yet. They are sent every [`TURN`], or
    /// when there are many.
    lingering: Mutex<Vec<Remote>>,
    /// Handles that are kept after the close, because the file may be opened again soon.
    pub(crate) idle: Idle,
    pub(crate) locks: Locks,
    /// Locks: only one task at a time claims or returns the end of a file.
    ending: Mutex<HashMap<InodeId, Arc<tokio::sync::Mutex<()>>>>,
    pub(crate) unnamed: Unnamed,
    /// When this client last removed a name. Link counts from before are old.
    names_went: Mutex<Option<Instant>>,
}

/// Limit of a lease on a directory's times while this client creates files in it alone.
const OWN_TIMES_MAX: Duration = Duration::from_millis(50);

/// Interval at which buffers are checked for old data.
const TURN: Duration = Duration::from_millis(250);

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl std::fmt::Debug for FileSystem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileSystem").field("open", &self.shared.files().len()).finish()
    }
}

impl FileSystem {
    /// A file system over a cluster's session. Must be called in a tokio runtime, which then does
    /// the background work.
    pub fn new(cluster: &Cluster) -> Self {
        let config = &cluster.shared.config;
        let first_number = crate::first_number() << 1;
        let shared = Arc::new(Shared {
            runtime: Handle::current(),
            write_budget: Budget::new(config.write_buffer_bytes),
            read_budget: Budget::new(config.read_cache_bytes),
            advices: Arc::new(Semaphore::new(crate::advise::RANGES_MAX)),
            window: Semaphore::new(config.write_window.max(1)),
            inodes: Mutex::default(),
            files: Mutex::default(),
            next_number: AtomicU64::new(first_number),
            first_number,
            lingering: Mutex::default(),
            idle: Idle::default(),
            locks: Locks::default(),
            ending: Mutex::default(),
            unnamed: Unnamed::default(),
            names_went: Mutex::default(),
            cluster: Arc::clone(&cluster.shared),
        });
        tokio::spawn(look_after(Arc::downgrade(&shared)));
        let files = Arc::downgrade(&shared);
        cluster.shared.leased.on_forget(Box::new(move |inodes, why| {
            let shared = files.upgrade()?;
            if why == Why::Others {
                for open in inodes.iter().filter_map(|inode| shared.inode(*inode)) {
                    open.state().attr_is_old = true;
                }
            }
            for (inode, kept) in shared.idle.recalled(inodes) {
                shared.let_go(inode, kept.hold);
            }
            None
        }));
        cluster.shared.leased.set_files(Arc::downgrade(&shared));
        Self { shared }
    }

    /// The cluster of this file system.
    pub fn cluster(&self) -> Cluster {
        Cluster { shared: Arc::clone(&self.shared.cluster) }
    }

    /// Makes everything that was written durable and committed. Returns the first error.
    pub async fn sync_all(&self) -> Result<()> {
        let open: Vec<_> = self.shared.inodes().values().cloned().collect();
        // New names go first and together, so that they share log entries.
        let mut first = self.sync_names().await;
        for inode in open {
            inode.drain().await;
            let committed = inode.commit().await;
            let failure = inode.state().failure.clone();
            first = first.and(committed).and(failure.map_or(Ok(()), Err));
        }
        first
    }

    /// Flushes, releases every open file, and ends the session.
    pub async fn close(&self) -> Result<()> {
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
        if cluster.names.lacks(cluster.session.current().1, parent, name) {
            return Err(FsError::NotFound.into());
        }
        let _ = self.publish_pending(Which::Name(parent, name)).await;
        let query = Query::Lookup { parent, name: name.to_vec() };
        self.shared.attr_query(query).await
    }

    /// Attributes, including this client's own unflushed writes.
    pub async fn getattr(&self, inode: InodeId) -> Result<Attr> {
        if let Some(open) = self.shared.inode(inode) {
            let own = {
                let state = open.state();
                let seen = state.attr_at;
                let rides = state.may_ride()
                    && !state.attr_is_old
                    && seen.elapsed() < ATTR_AGE_MAX
                    && self.shared.names_stayed_since(seen);
                // While this client writes the file, its own attributes are the right ones.
                rides.then(|| state.effective())
            };
            if let Some(own) = own {
                return Ok(own);
            }
            if open.is_unnamed() {
                open.commit().await?;
            }
        }
        // A directory's times depend on its names, of which this client may have unreported ones.
        if let Some(own) = self.own_directory(inode) {
            let mut attr = self.shared.getattr(inode).await?;
            (attr.mtime, attr.ctime) = (attr.mtime.max(own.mtime), attr.ctime.max(own.ctime));
            return Ok(attr);
        }
        let _ = self.publish_pending(Which::In(inode)).await;
        self.shared.getattr(inode).await
    }

    /// How long these attributes surely stay valid. `None` if they are not leased
    /// ([`crate::Config::lease_metadata`]), or if this client has the file open. If they become
    /// invalid earlier, [`Self::on_forget`] reports it.
    pub fn lease_on(&self, attr: &Attr) -> Option<Duration> {
        let leased = &self.shared.cluster.leased;
        if self.shared.cluster.made_up_path(attr.inode).is_some() {
            return Some(crate::above::AGE_MAX);
        }
        if attr.kind == FileKind::Directory && self.own_directory(attr.inode).is_some() {
            // Its times change with each file that this client creates in it, without a notice.
            return leased.lease_on_inode(attr.inode).map(|left| left.min(OWN_TIMES_MAX));
        }
        if self.shared.inode(attr.inode).is_some() {
            return None;
        }
        leased.lease_on(attr)
    }

    /// How long a name in a directory surely stays valid, if it belongs to that inode.
    pub fn lease_on_name(&self, dir: InodeId, name: &[u8], inode: InodeId) -> Option<Duration> {
        match self.shared.cluster.made_up_path(dir) {
            Some(path) => (path != JOBS_PATH).then_some(crate::above::AGE_MAX),
            None => self.shared.cluster.leased.lease_on_name((dir, name), inode),
        }
    }

    /// Whether this client caches metadata under leases.
    pub fn has_leases(&self) -> bool {
        self.shared.cluster.leased.is_on()
    }

    /// Sets a function that is called with inodes whose lease ends ([`Self::lease_on`]), before any
    /// client learns of the change. After it returns, their attributes must not be used. It returns
    /// until when names in them may be used. It must not call this file system.
    pub fn on_forget(&self, forget: crate::Forget) {
        self.shared.cluster.leased.on_forget(forget);
    }

    /// The parent of a directory.
    pub async fn parent(&self, inode: InodeId) -> Result<Attr> {
        self.shared.attr_query(Query::Parent(inode)).await
    }

    /// chmod, chown, utimes, truncate. Returns the new attributes.
    pub async fn setattr(&self, inode: InodeId, set: SetAttr) -> Result<Attr> {
        let open = self.shared.inode(inode).filter(|i| !i.state().stale);
        if let Some(open) = &open {
            if set.size.is_some() {
                open.truncate(set).await?;
                return Ok(open.state().effective());
            }
            if open.ride(set) {
                let (own, seen) = {
                    let state = open.state();
                    (state.effective(), state.attr_at)
                };
                let stayed = self.shared.names_stayed_since(seen) || open.is_unnamed();
                return if stayed { Ok(own) } else { self.shared.getattr(inode).await };
            }
            if open.is_unnamed() {
                open.commit().await?;
            }
            open.ridden().await?;
        }
        match self.shared.cluster.mutate(Op::SetAttr { inode, set }, None).await? {
            (OpReply::Attr(attr), _) => Ok(self.shared.noticed(attr)),
            _ => Err(no_attr()),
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
        self.page(inode, Query::ReadDir { inode, after: after.to_vec(), limit }).await
    }

    /// Like [`Self::readdir`], but without a request to S3 for each object of another program.
    /// [`DirEntry::known`] says which attributes are certain.
    pub async fn read_names(
        &self,
        inode: InodeId,
        after: &[u8],
        limit: u32,
    ) -> Result<(Vec<DirEntry>, bool)> {
        self.page(inode, Query::ReadNames { inode, after: after.to_vec(), limit }).await
    }

    async fn page(&self, dir: InodeId, query: Query) -> Result<(Vec<DirEntry>, bool)> {
        let _ = self.publish_pending(Which::In(dir)).await;
        match self.shared.cluster.query(query).await? {
            QueryReply::Page { mut entries, end } => {
                for entry in &mut entries {
                    if let Some(open) = self.shared.inode(entry.attr.inode) {
                        open.state().lay_over(&mut entry.attr);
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
        let op = Op::Mkdir { parent, name: name.to_vec(), mode: mode & 0o7777, uid, gid };
        let making = self.shared.cluster.names.making();
        let (made, epoch) = self.shared.made(op, parent, name).await?;
        making.made(made.attr.inode, epoch, made.own_names_ms);
        Ok(made.attr)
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
        let op = Op::Symlink { parent, name: name.to_vec(), target: target.to_vec(), uid, gid };
        Ok(self.shared.made(op, parent, name).await?.0.attr)
    }

    /// Creates a named pipe, a socket or a device ([`FileKind::is_special`]). `device` is a
    /// device's number ([`device_of`](ebb_metaplane_protocol::attr::device_of)), otherwise 0.
    /// EINVAL for other kinds.
    pub async fn mknod(
        &self,
        parent: InodeId,
        name: &[u8],
        (kind, device): (FileKind, u32),
        mode: u32,
        owner: Owner,
    ) -> Result<Attr> {
        let (name_, mode, Owner { uid, gid }) = (name.to_vec(), mode & 0o7777, owner);
        let op = Op::Mknod { parent, name: name_, kind, device, mode, uid, gid };
        Ok(self.shared.made(op, parent, name).await?.0.attr)
    }

    /// Gives a file or a symbolic link another name (a hard link), or a file of
    /// [`Self::create_nameless`] its first one. Returns the file's attributes. EPERM for
    /// directories, EMLINK past [`LINKS_MAX`](ebb_metaplane_protocol::attr::LINKS_MAX) names. In
    /// the bucket each name is a separate object.
    pub async fn link(&self, inode: InodeId, parent: InodeId, name: &[u8]) -> Result<Attr> {
        // Commits a new file first, so that other clients find it complete under the new name.
        let is_new = |open: &Arc<OpenInode>| open.is_unnamed() || open.state().known().nlink == 0;
        if let Some(open) = self.shared.inode(inode).filter(is_new) {
            open.commit().await?;
        }
        self.shared.cluster.names.adds(parent, name);
        let _ = self.shared.publish_pending(Which::Name(parent, name)).await;
        let op = Op::Link { inode, parent, name: name.to_vec() };
        match self.shared.cluster.mutate(op, None).await? {
            (OpReply::Attr(attr), _) => Ok(self.shared.noticed(attr)),
            _ => Err(no_attr()),
        }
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
        let _ = self.publish_pending(Which::Name(parent, name)).await;
        let removed = self.shared.op(Op::Unlink { parent, name: name.to_vec() }).await;
        self.shared.names_went();
        removed
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Result<()> {
        self.shared.give_back_all().await;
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
        // First the name is recorded, then unsent creates are looked for: no create comes between.
        self.shared.cluster.names.adds(new_parent, new_name);
        let _ = self.publish_pending(Which::Name(parent, name)).await;
        let _ = self.publish_pending(Which::Name(new_parent, new_name)).await;
        let (name, new_name) = (name.to_vec(), new_name.to_vec());
        let op = Op::Rename { parent, name, new_parent, new_name, flags };
        let renamed = self.shared.op(op).await;
        self.shared.names_went();
        renamed
    }

    /// Used space, and numbers of files.
    pub async fn statfs(&self) -> Result<StatFs> {
        match self.shared.cluster.query(Query::StatFs).await? {
            QueryReply::StatFs(s) => Ok(s),
            _ => Err(ClientError::Metadata("no counts in the reply".into())),
        }
    }

    /// Bytes buffered for writing, and bytes read ahead. Tests check their limits.
    pub fn held_bytes(&self) -> (usize, usize) {
        (self.shared.write_budget.used(), self.shared.read_budget.used())
    }
}

fn no_attr() -> ClientError {
    ClientError::Metadata("no attributes in the reply".into())
}

impl Shared {
    /// An even number that no earlier process has used.
    pub(crate) fn new_number(&self) -> u64 {
        self.next_number.fetch_add(2, Ordering::Relaxed)
    }

    pub(crate) fn new_file(&self, write: bool) -> FileHandle {
        FileHandle(self.new_number() | u64::from(write))
    }

    pub(crate) fn inodes(&self) -> MutexGuard<'_, HashMap<InodeId, Arc<OpenInode>>> {
        lock(&self.inodes)
    }

    pub(crate) fn files(&self) -> MutexGuard<'_, HashMap<u64, Arc<OpenFile>>> {
        lock(&self.files)
    }

    pub(crate) fn inode(&self, id: InodeId) -> Option<Arc<OpenInode>> {
        self.inodes().get(&id).cloned()
    }

    /// The lock under which the end of a file is claimed or returned.
    pub(crate) fn ending(&self, id: InodeId) -> Arc<tokio::sync::Mutex<()>> {
        let mut ending = lock(&self.ending);
        // Removes locks that no task uses.
        ending.retain(|other, turn| *other == id || Arc::strong_count(turn) > 1);
        Arc::clone(ending.entry(id).or_default())
    }

    /// Records new attributes of an open file, and returns them with its uncommitted changes.
    pub(crate) fn noticed(&self, attr: Attr) -> Attr {
        match self.inode(attr.inode) {
            None => attr,
            Some(open) => {
                let mut state = open.state();
                if state.lineage != attr.lineage {
                    return attr;
                }
                state.see(&attr);
                state.effective()
            }
        }
    }

    async fn attr_query(&self, query: Query) -> Result<Attr> {
        match self.cluster.query(query).await? {
            QueryReply::Attr(attr) => Ok(self.noticed(attr)),
            _ => Err(no_attr()),
        }
    }

    pub(crate) async fn getattr(&self, inode: InodeId) -> Result<Attr> {
        self.attr_query(Query::GetAttr(inode)).await
    }

    /// Whether this client has removed no name since `seen`.
    fn names_stayed_since(&self, seen: Instant) -> bool {
        lock(&self.names_went).is_none_or(|went| went < seen)
    }

    /// Records that a name was removed or replaced, or may have been.
    pub(crate) fn names_went(&self) {
        *lock(&self.names_went) = Some(Instant::now());
    }

    /// Sends a Mkdir, Symlink or Mknod.
    pub(crate) async fn made(&self, op: Op, parent: InodeId, name: &[u8]) -> Result<(Made, u64)> {
        let sent = self.cluster.names.adds(parent, name);
        let _ = self.publish_pending(Which::Name(parent, name)).await;
        match self.cluster.mutate(op, None).await? {
            (OpReply::Made(made), epoch) => {
                self.cluster.names.renewed(parent, epoch, sent, made.names_ms);
                Ok((*made, epoch))
            }
            _ => Err(no_attr()),
        }
    }

    pub(crate) async fn op(&self, op: Op) -> Result<()> {
        self.cluster.mutate(op, None).await.map(|_| ())
    }

    /// Sends everything that is buffered, because a writer waits for room.
    pub(crate) fn make_room(&self) {
        let open: Vec<_> = self.inodes().values().cloned().collect();
        for inode in open {
            let ready = {
                let mut state = inode.state();
                state.buffer.make_due();
                state.buffer.launch()
            };
            inode.send_all(ready);
        }
    }
}

impl Shared {
    /// Takes a closed handle that has nothing to commit.
    pub(crate) fn linger(self: &Arc<Self>, remote: Remote) {
        let many = {
            let mut lingering = lock(&self.lingering);
            lingering.push(remote);
            lingering.len() >= RELEASES_MAX / 2
        };
        if many {
            self.release_lingering();
        }
    }

    /// Sends closed handles to the metadata plane. Handles of an expired session are already gone;
    /// handles that can't be sent end with the session.
    fn release_lingering(self: &Arc<Self>) {
        let closed = std::mem::take(&mut *lock(&self.lingering));
        let (_, epoch) = self.cluster.session.current();
        let handles: Vec<_> =
            closed.iter().filter(|r| r.epoch == epoch).map(|r| r.handle).collect();
        if handles.is_empty() {
            return;
        }
        let shared = Arc::clone(self);
        self.runtime.spawn(async move {
            for part in handles.chunks(RELEASES_MAX) {
                let op = Op::ReleaseMany { handles: part.to_vec() };
                if let Err(e) = shared.cluster.mutate(op, Some(epoch)).await {
                    tracing::debug!(error = %e, "closed handles stay at the metadata plane until the session ends");
                }
            }
        });
    }
}

/// Sends and commits old changes, and drops old readahead data.
async fn look_after(shared: Weak<Shared>) {
    let mut turn = tokio::time::interval(TURN);
    turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        turn.tick().await;
        let Some(shared) = shared.upgrade() else { return };
        shared.look_after_names(TURN);
        for (inode, kept) in shared.idle.expired(Instant::now()) {
            shared.let_go(inode, kept.hold);
        }
        shared.release_lingering();
        shared.cluster.journal.as_ref().inspect(|journal| journal.look_after());
        let open: Vec<_> = shared.inodes().values().cloned().collect();
        let config = &shared.cluster.config;
        for inode in open {
            let (commit_due, ready) = match Instant::now().checked_sub(config.write_age_max) {
                None => (false, Vec::new()),
                Some(limit) => {
                    let mut state = inode.state();
                    let due = state.buffer.make_due_if_older(limit);
                    let ready = if due { state.buffer.launch() } else { Vec::new() };
                    (state.uncommitted_since.is_some_and(|since| since <= limit), ready)
                }
            };
            inode.send_all(ready);
            shared.look_after_end(&inode, TURN);
            if let Some(limit) = Instant::now().checked_sub(READ_AGE_MAX) {
                let freed = inode.state().blocks.expire(limit);
                shared.read_budget.give(freed as usize);
            }
            // A running commit includes these changes. A failed one is repeated next time.
            if commit_due && inode.committing.try_lock().is_ok() {
                let inode = Arc::clone(&inode);
                tokio::spawn(async move {
                    if let Err(e) = inode.commit().await {
                        tracing::warn!(inode = inode.id.0, error = %e, "commit failed");
                    }
                });
            }
        }
    }
}
