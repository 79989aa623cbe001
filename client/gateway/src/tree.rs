//! Accesses the file system on behalf of one request's caller: looks up paths, and creates and
//! removes the parent folders that object keys need (R127). Symbolic links are never followed.
//!
//! **R127 It shows what the bucket will have** *(`keys.rs`, `tree.rs`, `list.rs`,
//! `metaplane/namespace/src/tree/object.rs`)*. The bucket's own name is the whole tree, and any
//! other name a top-level folder. A key that no path shows is refused, never normalised. A symbolic
//! link is an object, and is never followed. The folders that a PUT implies are clean and have no
//! marker, and no request of the gateway makes a folder dirty but the PUT of its marker. The last
//! DELETE below such a folder removes it. A PUT that loses this race gets `NotFound`, keeps its
//! file, and makes the folders again. A listing holds the folder `a` back until a name after `a/`
//! comes. A later page looks for the folders that were held back, and no file gets a HEAD.
//! *Prevents*: `a/../b` or a link leads to a file that the caller didn't name; the bucket gets keys
//! that nobody has put, and `rm --recursive` leaves folders; a tool that merges two sorted listings
//! deletes what it takes for missing.

use crate::access::{AccessRight, Caller};
use crate::error::{
    file_folder_conflict_error, from_client_error, is_not_found, key_contention_error,
};
use crate::front::RequestContext;
use crate::keys::ObjectPath;
use crate::server::Gateway;
use ebb_client::{
    Attr, ClientError, FileHandle, FileKind, FileOwner, FileSystem, InodeId, OpenResult,
};
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::object::DeleteTarget;
use s3s::{S3Request, S3Result, s3_error};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of attempts of an operation that can conflict with concurrent requests.
pub(crate) const KEY_CONTENTION_ATTEMPTS_MAX: u32 = 32;

/// Sleeps before an operation is retried after a conflict with a concurrent request on the same
/// path. The pause gives the other request's change time to reach this gateway's metadata cache.
/// Attempt 0 doesn't sleep.
pub(crate) async fn pause_before_retry(attempt: u32) {
    if attempt > 0 {
        tokio::time::sleep(Duration::from_millis(attempt.into())).await;
    }
}

/// The mode and owner of a new file or folder, which it inherits from its parent `dir`.
pub(crate) fn inherited_mode_and_owner(dir: &Attr, kind: FileKind) -> (u32, FileOwner) {
    let mode = dir.mode & if kind == FileKind::Directory { 0o777 } else { 0o666 };
    (mode, FileOwner { uid: dir.uid, gid: dir.gid })
}

/// An open file, which is closed on drop. Closing a tmpfile removes it.
pub(crate) struct OpenFile {
    pub(crate) fs: FileSystem,
    pub(crate) handle: FileHandle,
}

impl OpenFile {
    pub(crate) fn new(fs: &FileSystem, file: &OpenResult) -> Arc<Self> {
        Arc::new(Self { fs: fs.clone(), handle: file.handle })
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        let (fs, handle) = (self.fs.clone(), self.handle);
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        ebb_client::poll_inline_then_spawn(&runtime, async move {
            if let Err(error) = fs.release(handle).await {
                tracing::debug!(%error, "closing a file");
            }
        });
    }
}

/// The result of resolving a path's folders, as far as they exist.
pub(crate) struct ResolvedFolders {
    /// The deepest folder on the requested path that exists. This is the root directory if no
    /// component of the path exists.
    pub(crate) deepest_existing_dir: Attr,
    /// The inodes of the ancestors of `deepest_existing_dir`, beginning with the root directory.
    pub(crate) ancestor_inodes: Vec<InodeId>,
    /// Whether resolution stopped at a path component that exists, but is not a folder.
    pub(crate) has_non_dir_component: bool,
}

/// Handles one S3 request. Holds the client of the cluster's file system, the authenticated sender,
/// and the request's context. The handlers of all S3 operations are methods of this type.
#[derive(Clone)]
pub(crate) struct S3RequestHandler {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) fs: FileSystem,
    pub(crate) caller: Caller,
    /// The request's context, which holds the request's reservations in the per-user limits. So the
    /// request counts against these limits for as long as any clone of this handler exists.
    pub(crate) context: RequestContext,
}

impl S3RequestHandler {
    pub(crate) async fn from_request<T: Sync>(
        gateway: &Arc<Gateway>,
        request: &S3Request<T>,
    ) -> S3Result<Self> {
        let known = request.extensions.get().cloned().zip(request.extensions.get().cloned());
        let (caller, context) = known.ok_or_else(|| s3_error!(AccessDenied))?;
        Ok(Self { gateway: Arc::clone(gateway), fs: gateway.fs().await?.clone(), caller, context })
    }

    pub(crate) fn key_to_path(&self, bucket: &str, key: &str) -> S3Result<ObjectPath> {
        self.gateway.bucket_mapper.key_to_path(bucket, key)
    }

    pub(crate) async fn lookup(&self, dir: InodeId, name: &[u8]) -> S3Result<Option<Attr>> {
        match self.call_leader_with_user_permit(self.fs.lookup(dir, name)).await {
            Err(e) if is_not_found(&e) => Ok(None),
            found => found.map(Some).map_err(from_client_error),
        }
    }

    pub(crate) async fn getattr(&self, inode: InodeId) -> ebb_client::Result<Attr> {
        self.call_leader_with_user_permit(self.fs.getattr(inode)).await
    }

    pub(crate) async fn delete_entry(
        &self,
        dir: InodeId,
        name: &[u8],
        what: DeleteTarget,
    ) -> ebb_client::Result<()> {
        self.call_leader_with_user_permit(self.fs.delete_for_s3_gateway(dir, name, what)).await
    }

    /// Writes `piece` to `file` at the offset `at`, after checking that the caller still has the
    /// right to write.
    pub(crate) async fn write_to_file(
        &self,
        file: &OpenFile,
        at: u64,
        piece: &[u8],
    ) -> ebb_client::Result<()> {
        self.recheck_rights().await?;
        self.fs.write(file.handle, at, piece).await
    }

    /// Looks up the folders of the path `names`, starting at the root directory, until a folder is
    /// missing.
    ///
    /// Fails unless the request's caller has `right` both for the full path and for the deepest
    /// folder that exists. Fails with `NoSuchBucket` unless the first `bucket_depth` components,
    /// which stand for the bucket, exist.
    pub(crate) async fn resolve_folders(
        &self,
        names: &[String],
        bucket_depth: usize,
        right: AccessRight,
    ) -> S3Result<ResolvedFolders> {
        self.caller.check_right_at_path(names, right)?;
        let (mut at, mut ancestor_inodes, mut is_blocked_by_file) =
            (None::<Attr>, Vec::new(), false);
        for name in names {
            let parent = at.as_ref().map_or(InodeId::ROOT, |dir| dir.inode);
            let found = self.lookup(parent, name.as_bytes()).await?;
            is_blocked_by_file =
                found.as_ref().is_some_and(|attr| attr.kind != FileKind::Directory);
            if is_blocked_by_file || found.is_none() {
                break;
            }
            ancestor_inodes.push(parent);
            at = found;
        }
        let dir = match at {
            Some(dir) => dir,
            None => self.getattr(InodeId::ROOT).await.map_err(from_client_error)?,
        };
        self.caller.check_right(&dir, right)?;
        if ancestor_inodes.len() < bucket_depth {
            return Err(s3_error!(NoSuchBucket, "no top-level folder has this name"));
        }
        Ok(ResolvedFolders {
            deepest_existing_dir: dir,
            ancestor_inodes,
            has_non_dir_component: is_blocked_by_file,
        })
    }

    /// Resolves an object's path. Returns those of the object's parent folders that exist, and the
    /// object's attributes if the object exists.
    pub(crate) async fn resolve_object_path(
        &self,
        path: &ObjectPath,
        right: AccessRight,
    ) -> S3Result<(ResolvedFolders, Option<Attr>)> {
        let (dirs, name) = path.parents_and_name();
        let names = if path.is_dir_marker { &path.components } else { dirs };
        let folders = self.resolve_folders(names, path.bucket_component_count, right).await?;
        let found = match path.is_dir_marker {
            _ if folders.ancestor_inodes.len() < names.len() => None,
            true => Some(folders.deepest_existing_dir.clone())
                .filter(|dir| !dir.is_dir_without_s3_marker),
            false => {
                let found = self.lookup(folders.deepest_existing_dir.inode, name).await?;
                found.filter(|attr| attr.kind != FileKind::Directory)
            }
        };
        found.as_ref().map_or(Ok(()), |attr| self.caller.check_right(attr, right))?;
        Ok((folders, found))
    }

    /// Creates the missing folders of the path `dirs`, without marker objects (`folder/`), so S3
    /// clients see them only as prefixes. Returns the last folder.
    pub(crate) async fn make_folders(
        &self,
        dirs: &[String],
        bucket_depth: usize,
    ) -> S3Result<Attr> {
        'again: for attempt in 0..KEY_CONTENTION_ATTEMPTS_MAX {
            pause_before_retry(attempt).await;
            let ResolvedFolders {
                deepest_existing_dir: mut dir,
                ancestor_inodes,
                has_non_dir_component,
            } = self.resolve_folders(dirs, bucket_depth, AccessRight::Write).await?;
            if has_non_dir_component {
                return Err(file_folder_conflict_error());
            }
            for name in &dirs[ancestor_inodes.len()..] {
                let (mode, owner) = inherited_mode_and_owner(&dir, FileKind::Directory);
                let implied =
                    self.fs.mkdir_without_s3_marker(dir.inode, name.as_bytes(), mode, owner);
                dir = match self.call_leader_with_user_permit(implied).await {
                    Ok(made) => made,
                    Err(ClientError::Fs(FsError::Exists)) => continue 'again,
                    Err(e) if is_not_found(&e) => continue 'again,
                    Err(e) => return Err(from_client_error(e)),
                };
            }
            return Ok(dir);
        }
        Err(key_contention_error())
    }

    /// Removes the parent folders of `path` that are empty and have no marker object (`folder/`),
    /// the deepest first. The bucket's top folder stays.
    pub(crate) async fn remove_empty_parent_folders(&self, path: &ObjectPath) {
        let (dirs, _) = path.parents_and_name();
        let Ok(ResolvedFolders { deepest_existing_dir, mut ancestor_inodes, .. }) =
            self.resolve_folders(dirs, 0, AccessRight::Write).await
        else {
            return;
        };
        let mut inode = deepest_existing_dir.inode;
        while let Some(parent) =
            ancestor_inodes.pop().filter(|_| ancestor_inodes.len() >= path.bucket_component_count)
        {
            let Ok(dir) = self.getattr(inode).await else { return };
            if !dir.is_dir_without_s3_marker
                || self.caller.check_right(&dir, AccessRight::Write).is_err()
            {
                return;
            }
            // Check with a read that the folder is empty, before trying to delete it. Even a failed
            // delete costs a Raft log entry, and most S3 DELETEs leave other objects in the folder.
            let first = self
                .call_leader_with_user_permit(self.fs.readdir_with_partial_attrs(inode, b"", 1))
                .await;
            let name = dirs[ancestor_inodes.len()].as_bytes();
            if !first.is_ok_and(|(entries, _)| entries.is_empty())
                || self.delete_entry(parent, name, DeleteTarget::Implied).await.is_err()
            {
                return;
            }
            inode = parent;
        }
    }
}
