//! `ebb cp`: copies local files into and out of the file system, many at a time. Like `cp -a`, it
//! keeps modes, times and symbolic links; for root it also keeps owners. [`super::local_tree`] says
//! what a copy to this machine leaves out.

use super::local_tree::{LocalCopyTarget, is_char_device_or_pipe};
use ebb_cli::exit::CliError;
use ebb_cli::output::ProgressBar;
use ebb_client::{
    Advice, Attr, CopyStats, FileKind, FileOwner, FileReplaceCondition, FileSystem, InodeId,
    OpenFlags, OpenResult, SetAttr, TimeChange, UnixNanos, WalkEntry,
};
use ebb_metaplane_protocol::FsError;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::future::Future;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Bytes read or written at a time.
const COPY_BUFFER_BYTES: usize = 1 << 20;
/// Maximum number of file copies that are queued or running before the tree walk pauses.
const QUEUED_COPIES_MAX: usize = 256;

/// The source or the target of a copy.
#[derive(Clone, Debug)]
pub(crate) enum CopyLocation {
    /// A path in this machine's own file system.
    Local(PathBuf),
    /// A path in the Ebbtide file system, written `ebb:/path`.
    Ebb(Vec<u8>),
}

impl CopyLocation {
    /// Parses an argument of `ebb cp`: `ebb:/path` is in the cluster, and anything else is a local
    /// path.
    pub(crate) fn parse(text: &str) -> Self {
        match text.strip_prefix("ebb:") {
            Some(path) => Self::Ebb(path.as_bytes().to_vec()),
            None => Self::Local(PathBuf::from(text)),
        }
    }

    /// Returns the last component of the path, which `cp a/b dir/` uses as the name of the copy.
    pub(crate) fn file_name(&self) -> Option<Vec<u8>> {
        match self {
            Self::Local(p) => {
                // Only `.` and `..` are resolved. A symbolic link is copied under its own name.
                let name_of = |path: &Path| Some(path.file_name()?.as_bytes().to_vec());
                name_of(p).or_else(|| name_of(&p.canonicalize().ok()?))
            }
            Self::Ebb(p) => {
                let p = p.strip_suffix(b"/").unwrap_or(p);
                p.rsplit(|b| *b == b'/').next().filter(|n| !n.is_empty()).map(<[u8]>::to_vec)
            }
        }
    }

    /// Returns this location with `name` appended as a path component.
    pub(crate) fn join(&self, name: &[u8]) -> Self {
        match self {
            Self::Local(p) => Self::Local(p.join(OsStr::from_bytes(name))),
            Self::Ebb(p) => {
                let mut p = p.strip_suffix(b"/").unwrap_or(p).to_vec();
                p.push(b'/');
                p.extend_from_slice(name);
                Self::Ebb(p)
            }
        }
    }
}

impl std::fmt::Display for CopyLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Local(p) => write!(f, "{}", p.display()),
            Self::Ebb(p) => write!(f, "ebb:{}", String::from_utf8_lossy(p)),
        }
    }
}

/// Copies files, with a progress bar and a limit on the files in flight.
pub(crate) struct Copier {
    fs: FileSystem,
    progress_bar: ProgressBar,
    copy_permits: Arc<Semaphore>,
    copy_tasks: JoinSet<Result<Option<u64>, CliError>>,
    copied_totals: CopyStats,
    preserves_owner: bool,
    /// The inode numbers of the directories that this copy writes into.
    target_dir_inodes: HashSet<u64>,
}

impl Copier {
    /// Creates a copier that copies at most `concurrency` files at a time.
    pub(crate) fn new(fs: FileSystem, progress_bar: ProgressBar, concurrency: usize) -> Self {
        Self {
            fs,
            progress_bar,
            copy_permits: Arc::new(Semaphore::new(concurrency)),
            copy_tasks: JoinSet::new(),
            copied_totals: CopyStats::default(),
            preserves_owner: nix::unistd::geteuid().is_root(),
            target_dir_inodes: HashSet::new(),
        }
    }

    /// Copies `source` to the path `target` itself, not into it. Refuses a directory unless
    /// `recursive` is set.
    pub(crate) async fn copy(
        mut self,
        source: &CopyLocation,
        target: &CopyLocation,
        recursive: bool,
    ) -> Result<CopyStats, CliError> {
        let result = match (source, target) {
            (CopyLocation::Local(s), CopyLocation::Ebb(t)) => {
                self.copy_into_cluster(s, t, recursive).await
            }
            (CopyLocation::Ebb(s), CopyLocation::Local(t)) => {
                self.copy_out_of_cluster(s, t, recursive).await
            }
            (CopyLocation::Local(_), CopyLocation::Local(_)) => Err(CliError::usage(
                "one side must be ebb:/path. For local copies use cp, and for s3:// an S3 tool",
            )),
            (CopyLocation::Ebb(s), CopyLocation::Ebb(t)) => {
                let failed = |e| CliError::from(e).context(format!("{source} to {target}"));
                if !recursive
                    && self.fs.resolve_following_symlinks(s).await.map_err(failed)?.kind
                        == FileKind::Directory
                {
                    return Err(needs_recursive(source));
                }
                return self.fs.copy(s, t).await.map_err(failed);
            }
        };
        // Wait for the file copies that are still running, even if the tree walk has failed. The
        // wait ends early if one of them fails.
        let rest = self.wait_for_copies(0).await;
        result?;
        rest?;
        Ok(self.copied_totals)
    }

    async fn spawn_file_copy<F>(&mut self, work: F) -> Result<(), CliError>
    where
        F: Future<Output = Result<Option<u64>, CliError>> + Send + 'static,
    {
        self.wait_for_copies(QUEUED_COPIES_MAX).await?;
        let permits = Arc::clone(&self.copy_permits);
        let bar = self.progress_bar.clone();
        self.copy_tasks.spawn(async move {
            let _permit = permits.acquire_owned().await.map_err(CliError::new)?;
            let n = work.await?;
            bar.inc(0);
            Ok(n)
        });
        Ok(())
    }

    /// Waits until at most `in_flight_max` files are in flight. Returns an error as soon as it
    /// finds a copy that has failed.
    async fn wait_for_copies(&mut self, in_flight_max: usize) -> Result<(), CliError> {
        while self.copy_tasks.len() > in_flight_max {
            match self.copy_tasks.join_next().await {
                Some(Ok(Ok(bytes))) => {
                    self.copied_totals.file_count += u64::from(bytes.is_some());
                    self.copied_totals.total_bytes += bytes.unwrap_or(0);
                }
                Some(Ok(Err(e))) => return Err(e),
                Some(Err(e)) => return Err(CliError::new(format!("a copy task failed: {e}"))),
                None => {}
            }
        }
        Ok(())
    }

    // --- Copying from this machine into the cluster ---

    async fn copy_into_cluster(
        &mut self,
        source: &Path,
        target: &[u8],
        recursive: bool,
    ) -> Result<(), CliError> {
        let failed = |e| CliError::at_path(source, e);
        let meta = std::fs::symlink_metadata(source).map_err(failed)?;
        if meta.is_dir() && !recursive {
            return Err(needs_recursive(source.display()));
        }
        let total = local_tree_size_bytes(source).map_err(failed)?;
        self.progress_bar.set_length(total);
        let (parent, name) =
            self.fs.resolve_parent(target).await.map_err(|e| {
                CliError::new(format!("ebb:{}: {e}", String::from_utf8_lossy(target)))
            })?;
        self.copy_entry_into_cluster(source.to_owned(), meta, parent.inode, name).await
    }

    fn copy_entry_into_cluster(
        &mut self,
        source: PathBuf,
        meta: std::fs::Metadata,
        parent: InodeId,
        name: Vec<u8>,
    ) -> Pin<Box<dyn Future<Output = Result<(), CliError>> + Send + '_>> {
        Box::pin(async move {
            let keep_owner = self.preserves_owner;
            let (fs, bar) = (self.fs.clone(), self.progress_bar.clone());
            if meta.is_file() {
                return self
                    .spawn_file_copy(async move {
                        copy_file_into_cluster(&fs, &bar, &source, &meta, parent, &name, keep_owner)
                            .await
                            .map(Some)
                    })
                    .await;
            }
            let failed = |e: String| CliError::at_path(&source, e);
            let owner = FileOwner { uid: meta.uid(), gid: meta.gid() };
            if meta.is_symlink() {
                let link = std::fs::read_link(&source).map_err(|e| failed(e.to_string()))?;
                let make = || fs.symlink(parent, &name, link.as_os_str().as_bytes(), owner);
                make_or_replace(&fs, parent, &name, make)
                    .await
                    .map_err(|e| failed(e.to_string()))?;
                self.copied_totals.file_count += 1;
                return Ok(());
            }
            if let Some((kind, device)) = special_file_kind_and_device(&meta) {
                let make = || fs.mknod(parent, &name, kind, device, meta.mode(), owner);
                let made = make_or_replace(&fs, parent, &name, make).await;
                let made = made.map_err(|e| failed(e.to_string()))?;
                let set = attributes_to_copy(&meta, keep_owner);
                fs.setattr(made.inode, set).await.map_err(|e| failed(e.to_string()))?;
                self.copied_totals.file_count += 1;
                return Ok(());
            }
            if self.would_copy_dir_into_itself(&source, &meta) {
                return Err(failed("a directory can't be copied into itself".into()));
            }
            let dir = match fs.mkdir(parent, &name, meta.mode() & 0o7777, owner).await {
                Ok(attr) => attr.inode,
                Err(e) if e.errno() == nix::libc::EEXIST => {
                    let old = fs.lookup(parent, &name).await.map_err(|e| failed(e.to_string()))?;
                    if old.kind != FileKind::Directory {
                        return Err(failed("its target exists, and is not a directory".into()));
                    }
                    old.inode
                }
                Err(e) => return Err(failed(e.to_string())),
            };
            self.target_dir_inodes.insert(dir.to_st_ino());
            self.copied_totals.directory_count += 1;
            let entries = std::fs::read_dir(&source).map_err(|e| failed(e.to_string()))?;
            for entry in entries {
                let entry = entry.map_err(|e| failed(e.to_string()))?;
                let meta = entry.path().symlink_metadata().map_err(|e| failed(e.to_string()))?;
                self.copy_entry_into_cluster(entry.path(), meta, dir, entry.file_name().into_vec())
                    .await?;
            }
            // Wait until all entries are copied before setting the directory's times, because
            // creating an entry changes them.
            self.wait_for_copies(0).await?;
            let set = attributes_to_copy(&meta, keep_owner);
            fs.setattr(dir, set).await.map_err(|e| failed(e.to_string()))?;
            Ok(())
        })
    }

    /// Returns whether a local source directory is in fact one of this copy's target directories,
    /// seen through a mount. Copying such a directory would never end.
    fn would_copy_dir_into_itself(&self, path: &Path, meta: &std::fs::Metadata) -> bool {
        use nix::sys::statfs::{FUSE_SUPER_MAGIC, statfs};
        self.target_dir_inodes.contains(&meta.ino())
            && statfs(path).is_ok_and(|of| of.filesystem_type() == FUSE_SUPER_MAGIC)
    }

    // --- Copying from the cluster to this machine ---

    async fn copy_out_of_cluster(
        &mut self,
        source: &[u8],
        target: &Path,
        recursive: bool,
    ) -> Result<(), CliError> {
        let source_text = String::from_utf8_lossy(source).into_owned();
        let failed = |e: String| CliError::new(format!("ebb:{source_text}: {e}"));
        let root = self.fs.resolve(source).await.map_err(|e| failed(e.to_string()))?;
        if root.kind == FileKind::Directory && !recursive {
            return Err(needs_recursive(format!("ebb:{source_text}")));
        }
        if root.kind == FileKind::File && is_char_device_or_pipe(target) {
            let sink = std::fs::OpenOptions::new().write(true).open(target);
            let sink = sink.map_err(|e| CliError::at_path(target, e))?;
            let file = self.fs.open_listed_file(root.inode, source).await;
            let file = file.map_err(|e| failed(e.to_string()))?;
            let copied =
                copy_file_out_of_cluster(&self.fs, &self.progress_bar, &file, target, sink);
            self.copied_totals.total_bytes += copied.await?.0;
            self.copied_totals.file_count += 1;
            return Ok(());
        }
        let tree = LocalCopyTarget::open(target, self.preserves_owner);
        let tree = Arc::new(tree.map_err(|e| CliError::at_path(target, e))?);
        let mut entries = Vec::new();
        self.fs
            .walk_with_partial_attrs(source, |e| {
                entries.push(e);
                Ok(())
            })
            .await
            .map_err(|e| failed(e.to_string()))?;
        self.progress_bar.set_length(
            entries.iter().filter(|e| e.attr.kind == FileKind::File).map(|e| e.attr.size).sum(),
        );
        let mut directories = Vec::new();
        let is_due = |e: &&mut WalkEntry| e.attr.kind == FileKind::Directory && !e.is_complete;
        for dir in entries.iter_mut().filter(is_due) {
            let from = [source, b"/", &dir.path[..]].concat();
            let failed =
                |e| CliError::from(e).context(format!("ebb:{}", String::from_utf8_lossy(&from)));
            let found = attr_of_listed(&self.fs, &dir.attr, &from).await.map_err(failed)?;
            let found = found.filter(|attr| attr.kind == FileKind::Directory);
            dir.attr = found.ok_or_else(|| failed(FsError::NotFound.into()))?;
        }
        for entry in entries {
            let path = if entry.path.is_empty() {
                target.to_owned()
            } else {
                target.join(OsStr::from_bytes(&entry.path))
            };
            let from = [source, b"/", &entry.path[..]].concat();
            if entry.attr.kind == FileKind::Directory {
                tree.create_directory(&entry.path).map_err(|e| CliError::at_path(&path, e))?;
                self.copied_totals.directory_count += 1;
                directories.push((path, entry));
                continue;
            }
            let (fs, bar, tree) = (self.fs.clone(), self.progress_bar.clone(), Arc::clone(&tree));
            self.spawn_file_copy(async move {
                copy_entry_out_of_cluster(&fs, &bar, &tree, entry, &from, &path).await
            })
            .await?;
        }
        self.wait_for_copies(0).await?;
        for (path, entry) in directories.iter().rev() {
            tree.set_directory_attributes(&entry.path, &entry.attr)
                .map_err(|e| CliError::at_path(path, e))?;
        }
        Ok(())
    }
}

/// The error for a directory that was named without `--recursive`.
pub(super) fn needs_recursive(path: impl std::fmt::Display) -> CliError {
    CliError::usage(format!("{path} is a directory: use --recursive"))
}

/// Returns all attributes of an entry that a listing has shown at `path`. `None`: it is gone. The
/// path counts only if the inode was removed or evicted, because renames may have reused it.
async fn attr_of_listed(
    fs: &FileSystem,
    listed: &Attr,
    path: &[u8],
) -> ebb_client::Result<Option<Attr>> {
    let found = match fs.getattr(listed.inode).await {
        Err(e) if e.errno() == nix::libc::ESTALE => fs.resolve(path).await,
        found => found,
    };
    found.map(Some).or_else(|e| if e.errno() == nix::libc::ENOENT { Ok(None) } else { Err(e) })
}

/// Copies an entry that is no directory from `from` to `path`. Returns its bytes, or `None` if it
/// is left out.
async fn copy_entry_out_of_cluster(
    fs: &FileSystem,
    bar: &ProgressBar,
    tree: &LocalCopyTarget,
    mut entry: WalkEntry,
    from: &[u8],
    path: &Path,
) -> Result<Option<u64>, CliError> {
    let with_path = |e: std::io::Error| CliError::at_path(path, e);
    let source_error = |e| CliError::from(e).context(format!("the source of {}", path.display()));
    let mut opened = None;
    if !entry.is_complete {
        // The open brings the attributes with the first bytes (R296). A link can't be opened.
        opened = match fs.open(entry.attr.inode, OpenFlags::default()).await {
            Err(e) if e.is_outage() => return Err(source_error(e)),
            result => result.ok(),
        };
        if let Some(other) = opened.take_if(|file| file.attr.kind != FileKind::File) {
            fs.release(other.handle).await.map_err(source_error)?;
        }
        if opened.is_none() {
            let Some(attr) = attr_of_listed(fs, &entry.attr, from).await.map_err(source_error)?
            else {
                bar.print_note(&format!("ebb: {}: its source is gone", path.display()));
                return Ok(None);
            };
            entry.attr = attr;
        }
    }
    match entry.attr.kind {
        FileKind::File | FileKind::HardLink => {
            let source = match opened {
                Some(file) => file,
                None => fs.open_listed_file(entry.attr.inode, from).await.map_err(source_error)?,
            };
            let (temporary, file) = tree.create_temporary(&entry.path).map_err(with_path)?;
            let (bytes, file) = copy_file_out_of_cluster(fs, bar, &source, path, file).await?;
            tree.set_owner_mode_and_times(&file, &source.attr).map_err(with_path)?;
            temporary.rename_into_place().map_err(with_path)?;
            return Ok(Some(bytes));
        }
        FileKind::Symlink => {
            let link = fs.readlink(entry.attr.inode).await.map_err(source_error)?;
            tree.create_symlink(&entry.path, &link, &entry.attr).map_err(with_path)?;
        }
        FileKind::Fifo | FileKind::Socket => {
            tree.create_pipe_or_socket(&entry.path, &entry.attr).map_err(with_path)?;
        }
        FileKind::CharDevice | FileKind::BlockDevice => {
            let why = "devices are left out; `cp -a` from a mount copies them";
            bar.print_note(&format!("ebb: {}: {why}", path.display()));
            return Ok(None);
        }
        FileKind::Directory => return Err(source_error(FsError::IsDirectory.into())),
    }
    Ok(Some(0))
}

/// Bytes of all files below a path.
fn local_tree_size_bytes(path: &Path) -> std::io::Result<u64> {
    let meta = path.symlink_metadata()?;
    if !meta.is_dir() {
        return Ok(if meta.is_file() { meta.len() } else { 0 });
    }
    let mut sum = 0;
    for entry in std::fs::read_dir(path)? {
        sum += local_tree_size_bytes(&entry?.path())?;
    }
    Ok(sum)
}

fn attributes_to_copy(meta: &std::fs::Metadata, keep_owner: bool) -> SetAttr {
    let time = |s: i64, ns: i64| {
        Some(TimeChange::At(UnixNanos(s.saturating_mul(1_000_000_000).saturating_add(ns))))
    };
    SetAttr {
        mode: Some(meta.mode() & 0o7777),
        uid: keep_owner.then(|| meta.uid()),
        gid: keep_owner.then(|| meta.gid()),
        size: None,
        atime: time(meta.atime(), meta.atime_nsec()),
        mtime: time(meta.mtime(), meta.mtime_nsec()),
    }
}

/// Returns whether the local file `local` seems to be the cluster's file `file`, seen through a
/// mount: the inode numbers are equal, and so are the sizes or the ctimes. Inode numbers can be
/// compared, because a mount shows the cluster's inode numbers.
fn is_same_file(local: &std::fs::Metadata, file: &Attr) -> bool {
    let ctime = local.ctime().saturating_mul(1_000_000_000).saturating_add(local.ctime_nsec());
    local.ino() == file.inode.to_st_ino() && (local.len() == file.size || ctime == file.ctime.0)
}

/// Opens the file in the cluster that a copy writes to. If `name` already exists, the old file must
/// stay until the copy is complete. In that case this returns an unnamed temporary file and `true`,
/// and the caller links that file as `name` at the end.
async fn open_target(
    fs: &FileSystem,
    parent: InodeId,
    name: &[u8],
    source: &std::fs::Metadata,
    owner: FileOwner,
) -> ebb_client::Result<(OpenResult, bool)> {
    let flags = OpenFlags { write: true, truncate: true, exclusive: true };
    match fs.create(parent, name, source.mode() & 0o7777, owner, flags).await {
        Err(e) if e.errno() == nix::libc::EEXIST => {}
        made => return Ok((made?, false)),
    }
    if fs.lookup(parent, name).await.is_ok_and(|old| is_same_file(source, &old)) {
        return Err(FsError::Invalid("the target is the same file".into()).into());
    }
    let dir = fs.getattr(parent).await?;
    Ok((fs.create_tmpfile_to_publish(&dir, name).await?, true))
}

async fn copy_file_into_cluster(
    fs: &FileSystem,
    bar: &ProgressBar,
    source: &Path,
    meta: &std::fs::Metadata,
    parent: InodeId,
    name: &[u8],
    keep_owner: bool,
) -> Result<u64, CliError> {
    use tokio::io::AsyncReadExt;
    let unreadable = |e| CliError::at_path(source, e);
    let with_path = |e: ebb_client::ClientError| CliError::from(e).context(source.display());
    let mut local = tokio::fs::File::open(source).await.map_err(unreadable)?;
    let owner = FileOwner { uid: meta.uid(), gid: meta.gid() };
    let mode = meta.mode() & 0o7777;
    let (file, replaces) = open_target(fs, parent, name, meta, owner).await.map_err(with_path)?;
    let result: Result<u64, CliError> = async {
        let mut buffer = vec![0u8; COPY_BUFFER_BYTES.min(meta.len().max(1) as usize)];
        let mut at = 0u64;
        loop {
            let n = local.read(&mut buffer).await.map_err(unreadable)?;
            if n == 0 {
                break;
            }
            fs.write(file.handle, at, &buffer[..n]).await.map_err(with_path)?;
            at += n as u64;
            bar.inc(n as u64);
        }
        let mut inode = file.attr.inode;
        if replaces {
            let new = ebb_client::PublishFileOptions {
                mode,
                owner,
                replace_condition: FileReplaceCondition::Any,
            };
            let named = fs.link_tmpfile_under_name(file.handle, parent, name, new);
            inode = named.await.map_err(with_path)?.inode;
        }
        // Set the attributes after writing the data, because writes would change the times.
        // `fs.flush` then sends the size and the attributes in one metadata update.
        fs.setattr(inode, attributes_to_copy(meta, keep_owner)).await.map_err(with_path)?;
        fs.flush(file.handle).await.map_err(with_path)?;
        Ok(at)
    }
    .await;
    let released = fs.release(file.handle).await.map_err(with_path);
    let bytes = result?;
    released?;
    Ok(bytes)
}

/// Runs `make`, which makes the entry `name`. If that exists, removes it, and runs `make` again.
async fn make_or_replace<F: Future<Output = ebb_client::Result<Attr>>>(
    fs: &FileSystem,
    parent: InodeId,
    name: &[u8],
    make: impl Fn() -> F,
) -> ebb_client::Result<Attr> {
    match make().await {
        Err(e) if e.errno() == nix::libc::EEXIST => {
            fs.unlink(parent, name).await?;
            make().await
        }
        other => other,
    }
}

/// Returns the file type and the device number of a pipe, socket or device file. `None` for other
/// types.
fn special_file_kind_and_device(meta: &std::fs::Metadata) -> Option<(FileKind, u32)> {
    // The lower 32 bits of the C library's `dev_t` are the kernel's own encoding of the device
    // number, so the cast loses nothing.
    let (kind, device) = (meta.file_type(), meta.rdev() as u32);
    match () {
        () if kind.is_fifo() => Some((FileKind::Fifo, 0)),
        () if kind.is_socket() => Some((FileKind::Socket, 0)),
        () if kind.is_char_device() => Some((FileKind::CharDevice, device)),
        () if kind.is_block_device() => Some((FileKind::BlockDevice, device)),
        () => None,
    }
}

/// Copies the content of a file in the cluster into the open file `local`. Returns the number of
/// bytes copied, and gives `local` back.
async fn copy_file_out_of_cluster(
    fs: &FileSystem,
    bar: &ProgressBar,
    file: &OpenResult,
    path: &Path,
    local: std::fs::File,
) -> Result<(u64, std::fs::File), CliError> {
    use tokio::io::AsyncWriteExt;
    let with_path = |e: &dyn std::fmt::Display| CliError::at_path(path, e);
    let source_error = |e| CliError::from(e).context(format!("the source of {}", path.display()));
    let result: Result<_, CliError> = async {
        if path.symlink_metadata().is_ok_and(|target| is_same_file(&target, &file.attr)) {
            return Err(with_path(&"the source is the same file"));
        }
        fs.advise(file.handle, 0..file.attr.size, Advice::Sequential).map_err(|e| with_path(&e))?;
        let mut local = tokio::fs::File::from_std(local);
        let mut at = 0u64;
        loop {
            let buffer =
                fs.read(file.handle, at, COPY_BUFFER_BYTES as u64).await.map_err(source_error)?;
            if buffer.is_empty() {
                break;
            }
            local.write_all(&buffer).await.map_err(|e| with_path(&e))?;
            at += buffer.len() as u64;
            bar.inc(buffer.len() as u64);
        }
        local.flush().await.map_err(|e| with_path(&e))?;
        Ok((at, local.into_std().await))
    }
    .await;
    let released = fs.release(file.handle).await.map_err(|e| with_path(&e));
    let copied = result?;
    released?;
    Ok(copied)
}
