//! The tree as one caller sees it: look-ups by path, and the folders that keys imply (R127).
//! Symbolic links are never followed.

use crate::access::{Caller, Right};
use crate::error::{clash, contended, is_gone, of_client};
use crate::front::Intake;
use crate::keys::Path;
use crate::server::Gateway;
use ebb_client::{Attr, ClientError, FileHandle, FileKind, FileSystem, InodeId, OpenedFile, Owner};
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::object::Deleted;
use s3s::{S3Request, S3Result, s3_error};
use std::sync::Arc;
use std::time::Duration;

/// Most attempts of a step that other requests can spoil.
pub(crate) const ATTEMPTS: u32 = 32;

/// Pauses before a further attempt. What spoilt the last one may not have reached the cache yet.
pub(crate) async fn pause(attempt: u32) {
    if attempt > 0 {
        tokio::time::sleep(Duration::from_millis(attempt.into())).await;
    }
}

/// The mode and the owner of a new file, or folder: as in the folder that has it.
pub(crate) fn owner_in(dir: &Attr, kind: FileKind) -> (u32, Owner) {
    let mode = dir.mode & if kind == FileKind::Directory { 0o777 } else { 0o666 };
    (mode, Owner { uid: dir.uid, gid: dir.gid })
}

/// An open file, which is closed when this is dropped. One without a name is then removed.
pub(crate) struct Open {
    pub(crate) fs: FileSystem,
    pub(crate) handle: FileHandle,
}

impl Open {
    pub(crate) fn new(fs: &FileSystem, file: &OpenedFile) -> Arc<Self> {
        Arc::new(Self { fs: fs.clone(), handle: file.handle })
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let (fs, handle) = (self.fs.clone(), self.handle);
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        ebb_client::begin(&runtime, async move {
            if let Err(error) = fs.release(handle).await {
                tracing::debug!(%error, "closing a file");
            }
        });
    }
}

/// The folders of a path, as far as they exist.
pub(crate) struct Folders {
    /// The last one.
    pub(crate) dir: Attr,
    /// The inodes above it, from the root.
    pub(crate) above: Vec<InodeId>,
    /// The next name exists, and is no folder.
    pub(crate) is_blocked: bool,
}

/// One request's view of the cluster.
#[derive(Clone)]
pub(crate) struct Tree {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) fs: FileSystem,
    pub(crate) caller: Caller,
    /// The request counts for its user as long as its work goes on.
    pub(crate) intake: Intake,
}

impl Tree {
    pub(crate) async fn of<T: Sync>(
        gateway: &Arc<Gateway>,
        request: &S3Request<T>,
    ) -> S3Result<Self> {
        let known = request.extensions.get().cloned().zip(request.extensions.get().cloned());
        let (caller, intake) = known.ok_or_else(|| s3_error!(AccessDenied))?;
        Ok(Self { gateway: Arc::clone(gateway), fs: gateway.fs().await?.clone(), caller, intake })
    }

    pub(crate) fn path(&self, bucket: &str, key: &str) -> S3Result<Path> {
        self.gateway.buckets.path(bucket, key)
    }

    pub(crate) async fn lookup(&self, dir: InodeId, name: &[u8]) -> S3Result<Option<Attr>> {
        match self.in_turn(self.fs.lookup(dir, name)).await {
            Err(e) if is_gone(&e) => Ok(None),
            found => found.map(Some).map_err(of_client),
        }
    }

    pub(crate) async fn getattr(&self, inode: InodeId) -> ebb_client::Result<Attr> {
        self.in_turn(self.fs.getattr(inode)).await
    }

    /// Writes a piece of a body or of a copy, if the caller still may.
    pub(crate) async fn write(&self, file: &Open, at: u64, piece: &[u8]) -> ebb_client::Result<()> {
        self.check_again().await?;
        self.fs.write(file.handle, at, piece).await
    }

    /// Follows `names` from the root. The caller needs `right` at that path, and in its last folder
    /// that exists. The first `of_bucket` names must exist.
    pub(crate) async fn folders(
        &self,
        (names, of_bucket): (&[String], usize),
        right: Right,
    ) -> S3Result<Folders> {
        self.caller.may_at(names, right)?;
        let (mut at, mut above, mut is_blocked) = (None::<Attr>, Vec::new(), false);
        for name in names {
            let parent = at.as_ref().map_or(InodeId::ROOT, |dir| dir.inode);
            let found = self.lookup(parent, name.as_bytes()).await?;
            is_blocked = found.as_ref().is_some_and(|attr| attr.kind != FileKind::Directory);
            if is_blocked || found.is_none() {
                break;
            }
            above.push(parent);
            at = found;
        }
        let dir = match at {
            Some(dir) => dir,
            None => self.getattr(InodeId::ROOT).await.map_err(of_client)?,
        };
        self.caller.may(&dir, right)?;
        if above.len() < of_bucket {
            return Err(s3_error!(NoSuchBucket, "no top-level folder has this name"));
        }
        Ok(Folders { dir, above, is_blocked })
    }

    /// The folders of an object, and the object if it exists.
    pub(crate) async fn find(
        &self,
        path: &Path,
        right: Right,
    ) -> S3Result<(Folders, Option<Attr>)> {
        let (dirs, name) = path.split();
        let names = if path.is_marker { &path.names } else { dirs };
        let folders = self.folders((names, path.of_bucket), right).await?;
        let found = match path.is_marker {
            _ if folders.above.len() < names.len() => None,
            true => Some(folders.dir.clone()).filter(|dir| !dir.is_implied),
            false => {
                let found = self.lookup(folders.dir.inode, name).await?;
                found.filter(|attr| attr.kind != FileKind::Directory)
            }
        };
        found.as_ref().map_or(Ok(()), |attr| self.caller.may(attr, right))?;
        Ok((folders, found))
    }

    /// The last of these folders. Those that are missing are made, without markers.
    pub(crate) async fn make_folders(
        &self,
        (dirs, of_bucket): (&[String], usize),
    ) -> S3Result<Attr> {
        'again: for attempt in 0..ATTEMPTS {
            pause(attempt).await;
            let Folders { mut dir, above, is_blocked } =
                self.folders((dirs, of_bucket), Right::Write).await?;
            if is_blocked {
                return Err(clash());
            }
            for name in &dirs[above.len()..] {
                let (mode, owner) = owner_in(&dir, FileKind::Directory);
                let implied = self.fs.imply(dir.inode, name.as_bytes(), mode, owner);
                dir = match self.in_turn(implied).await {
                    Ok(made) => made,
                    Err(ClientError::Fs(FsError::Exists)) => continue 'again,
                    Err(e) if is_gone(&e) => continue 'again,
                    Err(e) => return Err(of_client(e)),
                };
            }
            return Ok(dir);
        }
        Err(contended())
    }

    /// Removes the folders of a path that have neither a marker nor entries, the deepest first. The
    /// bucket's own folder stays.
    pub(crate) async fn prune(&self, path: &Path) {
        let (dirs, _) = path.split();
        let Ok(Folders { dir, mut above, .. }) = self.folders((dirs, 0), Right::Write).await else {
            return;
        };
        let mut inode = dir.inode;
        while let Some(parent) = above.pop().filter(|_| above.len() >= path.of_bucket) {
            let Ok(dir) = self.getattr(inode).await else { return };
            if !dir.is_implied || self.caller.may(&dir, Right::Write).is_err() {
                return;
            }
            // This look saves a log entry for each but the last DELETE in a folder.
            let first = self.in_turn(self.fs.read_names(inode, b"", 1)).await;
            let name = dirs[above.len()].as_bytes();
            if !first.is_ok_and(|(entries, _)| entries.is_empty())
                || self.in_turn(self.fs.delete(parent, name, Deleted::Implied)).await.is_err()
            {
                return;
            }
            inode = parent;
        }
    }
}
