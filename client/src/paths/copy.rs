//! Copies within the file system. The bytes pass through this client.

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::advise::Advice;
use crate::calls::fs::FileSystem;
use crate::calls::tmpfile::PublishFileOptions;
use crate::open::file::{FileHandle, FileOwner, OpenFlags, OpenResult};
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, TimeChange};
use ebb_metaplane_protocol::op::FileReplaceCondition;

/// The numbers of files, directories and bytes that [`FileSystem::copy`] has copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyStats {
    /// Number of files, symbolic links and special files that were copied.
    pub file_count: u64,
    /// Number of directories that were copied.
    pub directory_count: u64,
    /// Total size of the copied files, in bytes.
    pub total_bytes: u64,
}

/// Removes a partial copy, under its temporary name, if the call that makes the copy is cancelled.
struct PartialCopyGuard(Option<(FileSystem, InodeId, Vec<u8>)>);

impl Drop for PartialCopyGuard {
    fn drop(&mut self) {
        let Some((fs, dir, name)) = self.0.take() else { return };
        fs.state.runtime.clone().spawn(async move {
            if let Err(e) = fs.remove_tree(dir, &name).await {
                tracing::debug!(error = %e, "cannot remove a cancelled copy");
            }
        });
    }
}

impl FileSystem {
    /// Copies a file, or a directory with everything below it. Also works into and out of a job's
    /// directory of temporary files.
    ///
    /// The copy appears at `to` atomically, when it is complete. Until then, an existing file at
    /// `to` stays unchanged. Fails with EINVAL for a copy of a directory into itself.
    ///
    /// If this process dies while it copies a directory or a special file, a partial copy may stay
    /// beside the target, as `.ebb-copy-…`. The copy of a single regular file leaves nothing
    /// behind.
    #[boxed]
    pub async fn copy(&self, from: &[u8], to: &[u8]) -> Result<CopyStats> {
        let source = self.resolve_following_symlinks(from).await?;
        let (parent, name) = self.resolve_parent(to).await?;
        // Refuses a copy onto the source itself, or onto a directory with entries. The final rename
        // would refuse the latter, too, but only after all the copying.
        match self.lookup(parent.inode, &name).await {
            Ok(old) if old.inode == source.inode => {
                return Err(FsError::Invalid("they are the same file".into()).into());
            }
            Ok(old)
                if old.kind == FileKind::Directory
                    && !self.readdir_with_partial_attrs(old.inode, b"", 1).await?.0.is_empty() =>
            {
                return Err(FsError::NotEmpty.into());
            }
            _ => {}
        }
        if source.kind == FileKind::File {
            let file = self.create_tmpfile_to_publish(&parent, &name).await?;
            let total_bytes =
                self.copy_file(&source, from, file, Some((parent.inode, &name))).await?;
            return Ok(CopyStats { file_count: 1, directory_count: 0, total_bytes });
        }
        let mut random = [0; 8];
        getrandom::fill(&mut random)
            .map_err(|e| ClientError::Metadata(format!("no random bytes: {e}")))?;
        let copy = format!(".ebb-copy-{:016x}", u64::from_le_bytes(random)).into_bytes();
        let mut unfinished = PartialCopyGuard(Some((self.clone(), parent.inode, copy.clone())));
        let copied = match self.copy_tree(source, from, parent.inode, &copy).await {
            Ok(copied) => {
                let named = self.rename(parent.inode, &copy, parent.inode, &name, 0).await;
                named.map(|()| copied)
            }
            Err(e) => Err(e),
        };
        if copied.is_err() {
            let _ = self.remove_tree(parent.inode, &copy).await;
        }
        unfinished.0 = None;
        copied
    }

    async fn copy_tree(
        &self,
        source: Attr,
        from: &[u8],
        target: InodeId,
        name: &[u8],
    ) -> Result<CopyStats> {
        let mut copied = CopyStats::default();
        let mut left = vec![(source, from.to_vec(), target, name.to_vec())];
        let mut times = Vec::new();
        while let Some((source, path, dir, name)) = left.pop() {
            let owner = FileOwner { uid: source.uid, gid: source.gid };
            if source.inode == target {
                return Err(
                    FsError::Invalid("a directory can't be copied into itself".into()).into()
                );
            }
            copied.file_count += u64::from(source.kind != FileKind::Directory);
            match source.kind {
                FileKind::File | FileKind::HardLink => {
                    let flags = OpenFlags { write: true, truncate: false, exclusive: true };
                    let file = self.create(dir, &name, source.mode, owner, flags).await?;
                    copied.total_bytes += self.copy_file(&source, &path, file, None).await?;
                }
                FileKind::Directory => {
                    copied.directory_count += 1;
                    let made = self.mkdir(dir, &name, source.mode, owner).await?.inode;
                    times.push((made, mtime_update_from(&source)));
                    let entries = self.list(source.inode).await?;
                    let path_of = |name: &[u8]| [&path[..], b"/", name].concat();
                    left.extend(
                        entries.into_iter().map(|e| (e.attr, path_of(&e.name), made, e.name)),
                    );
                }
                FileKind::Symlink => {
                    let target = self.readlink(source.inode).await?;
                    self.symlink(dir, &name, &target, owner).await?;
                }
                kind => {
                    // For a device file, the `size` attribute holds the device number.
                    let device = source.size as u32;
                    let made = self.mknod(dir, &name, kind, device, source.mode, owner).await?;
                    times.push((made.inode, mtime_update_from(&source)));
                }
            }
        }
        // The mtimes are set last, because each new entry changes the mtime of its directory.
        for (inode, set) in times {
            self.setattr(inode, set).await?;
        }
        Ok(copied)
    }

    /// Writes all bytes of one open file to another. Returns their number.
    pub async fn copy_content(&self, from: FileHandle, to: FileHandle) -> Result<u64> {
        self.advise(from, 0..u64::MAX, Advice::Sequential)?;
        let mut at = 0;
        loop {
            let block =
                self.read(from, at, self.state.cluster.config.readahead_request_bytes).await?;
            if block.is_empty() {
                return Ok(at);
            }
            self.write(to, at, &block).await?;
            at += block.len() as u64;
        }
    }

    /// Copies the content and mtime of `source` into the new file `to`, and closes `to`. If `to`
    /// has no name yet, `place` is the directory and name that it gets. Returns the number of
    /// bytes.
    async fn copy_file(
        &self,
        source: &Attr,
        source_path: &[u8],
        to: OpenResult,
        place: Option<(InodeId, &[u8])>,
    ) -> Result<u64> {
        let copied: Result<u64> = async {
            let from = self.open_listed_file(source.inode, source_path).await?.handle;
            let bytes = self.copy_content(from, to.handle).await;
            let _ = self.release(from).await;
            let bytes = bytes?;
            let mut inode = to.attr.inode;
            if let Some((parent, name)) = place {
                let owner = FileOwner { uid: source.uid, gid: source.gid };
                let new = PublishFileOptions {
                    mode: source.mode,
                    owner,
                    replace_condition: FileReplaceCondition::Any,
                };
                inode = self.link_tmpfile_under_name(to.handle, parent, name, new).await?.inode;
            }
            self.setattr(inode, mtime_update_from(source)).await?;
            self.flush(to.handle).await?;
            Ok(bytes)
        }
        .await;
        let released = self.release(to.handle).await;
        copied.and_then(|bytes| released.map(|()| bytes))
    }
}

fn mtime_update_from(source: &Attr) -> SetAttr {
    SetAttr { mtime: Some(TimeChange::At(source.mtime)), ..SetAttr::default() }
}
