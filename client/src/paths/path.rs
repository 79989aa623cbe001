//! Functions on whole files by path, for the command line and the crate `ebbtide`. Paths start at
//! the root of the file system, with or without a leading slash.

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::advise::Advice;
use crate::calls::files::open_error_for_file_kind;
use crate::calls::fs::FileSystem;
use crate::open::file::{FileHandle, FileOwner, OpenFlags, OpenResult};
use bytes::Bytes;
use ebb_dataplane_protocol::{InodeId, MapVersion, SessionId, VolumeId};
use ebb_metaplane_protocol::attr::{Attr, FileKind};
use ebb_metaplane_protocol::query::{AttrCompleteness, DirEntry};
use ebb_metaplane_protocol::{FsError, Query, QueryReply};
use futures::stream::{StreamExt, TryStreamExt};
use std::ops::Range;

/// Maximum number of symbolic links that are followed in one path.
const SYMLINKS_PER_PATH_MAX: usize = 40;
/// Number of directory entries that one listing request asks for.
const DIR_ENTRIES_PER_REQUEST: u32 = 1000;
/// Maximum number of unlink requests in flight during a recursive removal.
const CONCURRENT_UNLINKS_MAX: usize = 16;
/// Maximum number of attempts to open a path, if its file is replaced between each look-up and
/// open.
const OPEN_ATTEMPTS_MAX: usize = 10;

/// An entry that [`FileSystem::walk`] visits.
#[derive(Clone, Debug)]
pub struct WalkEntry {
    /// The entry's path relative to the directory at which the traversal began, with `/` between
    /// components. Empty for that directory itself.
    pub path: Vec<u8>,
    /// The entry's attributes.
    pub attr: Attr,
    /// Whether all of `attr` is certain. If not, a file may turn out to be of another kind.
    pub is_complete: bool,
}

/// Components of a path. `.` is dropped, `..` goes up (never above the root).
pub fn components(path: &[u8]) -> Result<Vec<Vec<u8>>> {
    let mut out: Vec<Vec<u8>> = Vec::new();
    for part in path.split(|b| *b == b'/') {
        match part {
            b"" | b"." => {}
            b".." => {
                out.pop();
            }
            name if name.contains(&0) => {
                return Err(ClientError::Path("a name contains a NUL byte".into()));
            }
            name if name.len() > ebb_dataplane_protocol::ids::NAME_BYTES_MAX => {
                return Err(FsError::NameTooLong.into());
            }
            name => out.push(name.to_vec()),
        }
    }
    Ok(out)
}

/// Turns the error `NotFound` into `Ok(None)`, for steps where another client may have removed the
/// name or its directory first.
fn none_if_not_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(ClientError::Fs(FsError::NotFound)) => Ok(None),
        result => result.map(Some),
    }
}

impl FileSystem {
    /// Corrects the error of a call, such as a lookup or an unlink, that ran in the directories
    /// `dirs`. If `result` is ESTALE because one of those directories was removed, returns ENOENT
    /// instead, as Linux does. If the leader can't be asked about that, returns the reason.
    /// Otherwise returns `result` unchanged.
    pub async fn enoent_if_dir_removed<T>(&self, dirs: &[InodeId], result: Result<T>) -> Result<T> {
        if result.as_ref().is_err_and(|e| e.errno() == nix::libc::ESTALE) {
            let cluster = &self.state.cluster;
            for dir in dirs.iter().filter(|dir| cluster.synthetic_dir_path(**dir).is_none()) {
                // Check at the leader whether `dir` still exists. The cache may still have `dir`
                // after another client has removed it, because the recall of this client's lease
                // may not have arrived yet.
                let (session, _) = cluster.session.id_and_epoch();
                match cluster.query_leader_uncached(session, Query::GetAttr(*dir)).await {
                    Err(ClientError::Fs(FsError::Stale))
                        if self.is_estale_from_inode_removal(*dir, VolumeId::NONE).await? =>
                    {
                        return Err(FsError::NotFound.into());
                    }
                    Err(e) if e.is_outage() || e.is_auth_or_version_error() => return Err(e),
                    _ => {}
                }
            }
        }
        result
    }

    /// Returns whether an ESTALE for `inode` means that the inode was removed. Returns `false` if
    /// the file may still exist, for one of two reasons:
    ///
    /// - the cluster was shut down with `ebb down` and started anew, which gave its files new inode
    ///   numbers;
    /// - the client's token has lost access to `volume`.
    ///
    /// Pass [`VolumeId::NONE`] if the volume is unknown. Sends up to two requests.
    #[async_recursion::async_recursion]
    pub async fn is_estale_from_inode_removal(
        &self,
        inode: InodeId,
        volume: VolumeId,
    ) -> Result<bool> {
        // Fetch the token's rights and the cluster map from the leader, because the client's cached
        // copies may be out of date.
        let ask = |query| self.state.cluster.query_leader_uncached(SessionId(0), query);
        if self.state.cluster.synthetic_dir_table.is_some()
            && volume != VolumeId::NONE
            && let QueryReply::Rights(rights) = ask(Query::Rights(None)).await?
            && rights.right_in(volume).is_none()
        {
            return Ok(false);
        }
        // Only the incarnation is needed, so ask for no changes of the map.
        let reply = ask(Query::Map { known_version: MapVersion(u64::MAX), wake: false }).await?;
        Ok(inode.cluster_incarnation() == u64::from(reply.into_map()?.incarnation.0))
    }

    /// The inode at a path; symbolic links are not followed.
    pub async fn resolve(&self, path: &[u8]) -> Result<Attr> {
        self.resolve_components(&components(path)?).await
    }

    async fn resolve_components(&self, path: &[Vec<u8>]) -> Result<Attr> {
        let Some((last, dirs)) = path.split_last() else {
            return self.getattr(InodeId::ROOT).await;
        };
        // Each component is looked up separately, so that each directory entry is cached for later
        // paths.
        let mut dir = InodeId::ROOT;
        for name in dirs {
            dir = self.lookup_component(dir, name).await?.inode;
        }
        self.lookup_component(dir, last).await
    }

    /// Like [`Self::lookup`], but fails with ENOENT if `dir` was removed.
    async fn lookup_component(&self, dir: InodeId, name: &[u8]) -> Result<Attr> {
        self.enoent_if_dir_removed(&[dir], self.lookup(dir, name).await).await
    }

    /// The inode at a path. Follows symbolic links.
    pub async fn resolve_following_symlinks(&self, path: &[u8]) -> Result<Attr> {
        let mut todo = components(path)?;
        let mut links = 0;
        // Fast path: most paths have no symbolic links, so the path is first resolved without
        // following any.
        match self.resolve_components(&todo).await {
            Ok(attr) if attr.kind != FileKind::Symlink => return Ok(attr),
            Err(ClientError::Fs(FsError::NotDirectory)) | Ok(_) => {}
            Err(e) => return Err(e),
        }
        'again: loop {
            let mut at = self.getattr(InodeId::ROOT).await?;
            for i in 0..todo.len() {
                at = self.lookup_component(at.inode, &todo[i]).await?;
                if at.kind == FileKind::Symlink {
                    links += 1;
                    if links > SYMLINKS_PER_PATH_MAX {
                        return Err(ClientError::Loop);
                    }
                    let target = self.readlink(at.inode).await?;
                    let dirs = if target.starts_with(b"/") { &[] } else { &todo[..i] };
                    let mut next = components(&[dirs.join(&b'/'), target].join(&b'/'))?;
                    next.extend_from_slice(&todo[i + 1..]);
                    todo = next;
                    continue 'again;
                }
            }
            return Ok(at);
        }
    }

    /// The parent directory of a path, and the path's last component.
    pub async fn resolve_parent(&self, path: &[u8]) -> Result<(Attr, Vec<u8>)> {
        let mut parts = components(path)?;
        let Some(name) = parts.pop() else {
            return Err(ClientError::Path("the root has no parent".into()));
        };
        let known = |dir| self.state.cluster.cached_reply(&Query::GetAttr(dir));
        if let Some(Ok(QueryReply::Attr(parent))) = self.cached_inode(&parts).and_then(known)
            && parent.kind == FileKind::Directory
        {
            return Ok((parent, name));
        }
        let parent = self.resolve_following_symlinks(&parts.join(&b'/')).await?;
        if parent.kind != FileKind::Directory {
            return Err(FsError::NotDirectory.into());
        }
        Ok((parent, name))
    }

    /// Like [`Self::resolve`], but follows the symbolic links before the last name.
    pub async fn resolve_in_target_of_parent(&self, path: &[u8]) -> Result<Attr> {
        match self.resolve(path).await {
            Err(ClientError::Fs(FsError::NotDirectory)) => {
                let (dir, name) = self.resolve_parent(path).await?;
                self.lookup(dir.inode, &name).await
            }
            found => found,
        }
    }

    /// The inode at a path, if the cache has all names on the way.
    fn cached_inode(&self, path: &[Vec<u8>]) -> Option<InodeId> {
        let cluster = &self.state.cluster;
        let top = cluster
            .synthetic_dir_table
            .as_ref()
            .and_then(|synthetic| synthetic.cached_volume_root_and_depth(path));
        let (from, depth) = top.unwrap_or((InodeId::ROOT, 0));
        cluster.metadata_cache.cached_inode_at_path(from, &path[depth..])
    }

    /// Opens the file at `path` for reading. If the file is replaced between the look-up and the
    /// open, the new file is opened.
    pub async fn open_path(&self, path: &[u8]) -> Result<OpenResult> {
        if self.cached_inode(&components(path)?).is_none() {
            let (dir, name) = self.resolve_parent(path).await?;
            let leased_open = Box::pin(self.lookup_and_open_under_lease(dir.inode, &name)).await;
            if let Some(file) = self.enoent_if_dir_removed(&[dir.inode], leased_open).await? {
                return Ok(file);
            }
        }
        let mut attempt = 1;
        loop {
            match self.open_inode(&self.resolve_following_symlinks(path).await?).await {
                Err(e) if e.errno() == nix::libc::ESTALE && attempt < OPEN_ATTEMPTS_MAX => {
                    attempt += 1
                }
                result => return result,
            }
        }
    }

    /// Opens for reading the file `inode`, which a listing has shown at `path`. If the metadata has
    /// evicted that inode since, looks the path up again (R199).
    pub async fn open_listed_file(&self, inode: InodeId, path: &[u8]) -> Result<OpenResult> {
        match self.open(inode, OpenFlags::default()).await {
            Err(e) if e.errno() == nix::libc::ESTALE => Box::pin(self.open_path(path)).await,
            opened => opened,
        }
    }

    async fn open_inode(&self, attr: &Attr) -> Result<OpenResult> {
        match open_error_for_file_kind(attr.kind) {
            Some(e) => Err(e.into()),
            None => self.open(attr.inode, OpenFlags::default()).await,
        }
    }

    /// Reads a whole file into memory. Meant for small files.
    pub async fn read_file(&self, path: &[u8]) -> Result<Bytes> {
        if let Some(bytes) =
            self.cached_inode(&components(path)?).and_then(|i| self.cached_file_content(i))
        {
            // Yields to the runtime now and then. A loop of cached reads never waits, and would
            // starve the tasks that answer the leader's recalls.
            tokio::task::consume_budget().await;
            return Ok(bytes);
        }
        match self.read_all_and_close(self.open_path(path).await?).await {
            // The open file has become stale: another S3 writer has replaced it, or its unflushed
            // data was lost with a data node. Open the path once more, which finds the new file or
            // fails.
            Err(ClientError::Stale) => self.read_all_and_close(self.open_path(path).await?).await,
            result => result,
        }
    }

    /// Like [`Self::read_file`], by inode.
    pub async fn read_file_by_inode(&self, attr: &Attr) -> Result<Bytes> {
        self.read_all_and_close(self.open_inode(attr).await?).await
    }

    async fn read_all_and_close(&self, file: OpenResult) -> Result<Bytes> {
        if file.attr.size > self.state.cluster.config.readahead_request_bytes {
            self.advise(file.handle, 0..file.attr.size, Advice::Sequential)?;
        }
        let result = self.read_range(file.handle, 0..file.attr.size).await;
        let released = self.release(file.handle).await;
        let bytes = result?;
        released.map(|()| bytes)
    }

    /// Reads a byte range of any length into one buffer. The result is shorter than the range if
    /// the file ends first.
    pub async fn read_range(&self, handle: FileHandle, range: Range<u64>) -> Result<Bytes> {
        let block = self.state.cluster.config.readahead_request_bytes;
        let end = range.end.min(self.file(handle)?.inode.state().size());
        let length = end.saturating_sub(range.start);
        if length <= block {
            return self.read(handle, range.start, length).await;
        }
        let mut all = Vec::new();
        all.try_reserve_exact(length as usize)
            .map_err(|_| FsError::Invalid(format!("{length} bytes don't fit into memory")))?;
        self.read_range_with_callback(handle, range.start..end, |piece| {
            all.extend_from_slice(piece)
        })
        .await?;
        Ok(all.into())
    }

    /// Passes the bytes of a range to `take`, in order and piece by piece. Stops early if the file
    /// ends before the range does.
    pub async fn read_range_with_callback(
        &self,
        handle: FileHandle,
        range: Range<u64>,
        mut take: impl FnMut(&[u8]),
    ) -> Result<()> {
        let block = self.state.cluster.config.readahead_request_bytes;
        let (mut at, end) = (range.start, range.end);
        while at < end {
            // Each piece ends at the boundary of a readahead block, because a read within one block
            // needs no copy.
            let piece = self.read(handle, at, (block - at % block).min(end - at)).await?;
            if piece.is_empty() {
                break;
            }
            take(&piece);
            at += piece.len() as u64;
            if at < end {
                // Yield to other tasks. If readahead fetches bytes faster than the caller's
                // callback consumes them, no read ever waits, and this loop would block the thread.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Creates a file, or replaces its content. When this returns, the bytes are durable in the
    /// cluster, and the metadata plane has the file's new size and times.
    pub async fn write_file(
        &self,
        path: &[u8],
        data: &[u8],
        mode: u32,
        owner: FileOwner,
    ) -> Result<Attr> {
        let (parent, name) = self.resolve_parent(path).await?;
        let flags = OpenFlags { write: true, truncate: true, exclusive: false };
        let file = self.create(parent.inode, &name, mode, owner, flags).await?;
        let written = self.write(file.handle, 0, data).await;
        let flushed = self.flush(file.handle).await;
        let attr = self.getattr(file.attr.inode).await;
        let released = self.release(file.handle).await;
        written.and(flushed).and(released).and(attr)
    }

    /// All entries of a directory.
    pub async fn list(&self, dir: InodeId) -> Result<Vec<DirEntry>> {
        let mut all: Vec<DirEntry> = Vec::new();
        loop {
            let after = all.last().map_or(Vec::new(), |e| e.name.clone());
            let (page, end) = self.readdir(dir, &after, DIR_ENTRIES_PER_REQUEST).await?;
            let empty = page.is_empty();
            all.extend(page);
            if end || empty {
                return Ok(all);
            }
        }
    }

    /// Removes an entry of a directory, with everything below it. Other clients may remove the
    /// same tree at the same time.
    pub async fn remove_tree(&self, parent: InodeId, name: &[u8]) -> Result<()> {
        let attr = self.lookup_component(parent, name).await?;
        if attr.kind != FileKind::Directory {
            return self.enoent_if_dir_removed(&[parent], self.unlink(parent, name).await).await;
        }
        // Walks the tree depth first, with a stack instead of recursion. A directory is removed
        // once its listing is empty.
        let mut stack = vec![(parent, name.to_vec(), attr.inode)];
        while let Some((parent, name, dir)) = stack.last().cloned() {
            let listed = self
                .enoent_if_dir_removed(&[dir], self.readdir_with_partial_attrs(dir, b"", 256).await)
                .await;
            let (page, _) = none_if_not_found(listed)?.unwrap_or_default();
            if page.is_empty() {
                let removed =
                    self.enoent_if_dir_removed(&[parent], self.rmdir(parent, &name).await).await;
                if none_if_not_found(removed)?.is_none()
                    && !self.is_estale_from_inode_removal(dir, attr.volume).await?
                {
                    return Err(FsError::Stale.into());
                }
                stack.pop();
                continue;
            }
            let (dirs, files): (Vec<_>, Vec<_>) =
                page.into_iter().partition(|entry| entry.attr.kind == FileKind::Directory);
            // The futures are collected into a `Vec` first. If the stream held the closure, rustc
            // could not prove that this function's future is `Send`.
            let removed: Vec<_> =
                files.iter().map(|entry| self.unlink_if_exists(dir, &entry.name)).collect();
            futures::stream::iter(removed)
                .buffer_unordered(CONCURRENT_UNLINKS_MAX)
                .try_collect::<()>()
                .await?;
            stack.extend(dirs.into_iter().next().map(|e| (dir, e.name, e.attr.inode)));
        }
        Ok(())
    }

    async fn unlink_if_exists(&self, dir: InodeId, name: &[u8]) -> Result<()> {
        none_if_not_found(self.enoent_if_dir_removed(&[dir], self.unlink(dir, name).await).await)
            .map(drop)
    }

    /// Visits a subtree: each directory before its entries, and names in order. Keeps only one page
    /// of a directory listing in memory for each level of depth. Stops at the first error of
    /// `visit`.
    pub async fn walk(
        &self,
        root: &[u8],
        visit: impl FnMut(WalkEntry) -> Result<()>,
    ) -> Result<()> {
        self.walk_from(self.resolve(root).await?, true, visit).await
    }

    /// Like [`Self::walk`], but it waits for no HEAD: see [`Self::readdir_with_partial_attrs`].
    pub async fn walk_with_partial_attrs(
        &self,
        root: &[u8],
        visit: impl FnMut(WalkEntry) -> Result<()>,
    ) -> Result<()> {
        self.walk_from(self.resolve(root).await?, false, visit).await
    }

    /// Like [`Self::walk`], from the inode of `attr`.
    pub(super) async fn walk_from(
        &self,
        attr: Attr,
        needs_attrs: bool,
        mut visit: impl FnMut(WalkEntry) -> Result<()>,
    ) -> Result<()> {
        let is_dir = attr.kind == FileKind::Directory;
        let inode = attr.inode;
        visit(WalkEntry { path: Vec::new(), attr, is_complete: true })?;
        if !is_dir {
            return Ok(());
        }
        struct DirWalkCursor {
            inode: InodeId,
            dir_path: Vec<u8>,
            page: std::vec::IntoIter<DirEntry>,
            last_listed_name: Vec<u8>,
            is_last_page: bool,
        }
        let level = |inode, dir_path| DirWalkCursor {
            inode,
            dir_path,
            page: Vec::new().into_iter(),
            last_listed_name: Vec::new(),
            is_last_page: false,
        };
        let mut stack = vec![level(inode, Vec::new())];
        while let Some(top) = stack.last_mut() {
            let Some(entry) = top.page.next() else {
                if top.is_last_page {
                    stack.pop();
                    continue;
                }
                let (after, limit) = (&top.last_listed_name, DIR_ENTRIES_PER_REQUEST);
                let (page, end) = match needs_attrs {
                    true => self.readdir(top.inode, after, limit).await?,
                    false => self.readdir_with_partial_attrs(top.inode, after, limit).await?,
                };
                top.is_last_page = end || page.is_empty();
                if let Some(last) = page.last() {
                    top.last_listed_name.clone_from(&last.name);
                }
                top.page = page.into_iter();
                continue;
            };
            let mut path = top.dir_path.clone();
            if !path.is_empty() {
                path.push(b'/');
            }
            path.extend_from_slice(&entry.name);
            let below = (entry.attr.kind == FileKind::Directory).then_some(entry.attr.inode);
            let is_complete = entry.attr_completeness == AttrCompleteness::Attrs;
            visit(WalkEntry { path: path.clone(), attr: entry.attr, is_complete })?;
            if let Some(inode) = below {
                stack.push(level(inode, path));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_split_into_names() {
        let split = |p: &str| {
            components(p.as_bytes())
                .expect("valid")
                .into_iter()
                .map(|c| String::from_utf8(c).expect("text"))
                .collect::<Vec<_>>()
        };
        assert_eq!(split("/a//b/./c/"), ["a", "b", "c"]);
        assert_eq!(split("a/../../b"), ["b"]);
        assert!(split("/").is_empty());
        assert!(components(b"a\0b").is_err());
        assert!(components(&[b'x'; 256]).is_err());
    }
}
