//! Compares one file with its old version, and replaces it atomically.
//!
//! A file is replaced only if S3 has its present content, and no program has it open for writing
//! (R261). So a bucket with versions keeps all that a restore replaces.

use super::PathNotes;
use super::attrs::FormerObject;
use ebb_bucket::{BUCKET_OWNER_OBJECT_KEY, Bucket, Etag, ListedObject, Metadata};
use ebb_cli::exit::CliError;
use ebb_cli::output::ProgressBar;
use ebb_client::{
    Attr, ClientError, FileHandle, FileKind, FileOwner, FileReplaceCondition, FileSystem,
    InlineData, InodeId, PublishFileOptions, UnixNanos,
};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{BucketId, Generation};
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::attr::parse_device_number;
use ebb_metaplane_protocol::flush::AttrsFromS3Object;
use ebb_metaplane_protocol::object::OBJECT_SETTINGS_XATTR;
use ebb_metaplane_protocol::op::{RENAME_KEEP_WRITTEN, RENAME_NOREPLACE};
use futures::{StreamExt, TryStreamExt, stream};
use nix::libc::{EMLINK, ENOENT, ESTALE, EXDEV};
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Mutex, Semaphore};

/// Bytes of one GET.
const PIECE_BYTES: u64 = 4 << 20;
/// Maximum number of pieces in memory, of all large files together.
const PIECES_IN_MEMORY_MAX: usize = 32;
/// Number of pieces of one file that are copied at once.
const PIECES_PER_FILE: usize = 8;
/// Maximum number of files with several names that a restore remembers.
pub(super) const HARD_LINKED_FILES_MAX: usize = 1_000_000;

/// The refusal of a file or a directory that is dirty.
pub(super) const UNFLUSHED_MESSAGE: &str =
    "the bucket lacks its changes: run `ebb flush --wait` first";
const OPEN_FOR_WRITING_MESSAGE: &str =
    "a program has it open for writing: end that program, and run `ebb flush --wait`";

/// A file's mtime and write generation. An open for writing raises that of a clean file.
pub(super) type WriteStamp = (UnixNanos, Generation);

pub(super) fn write_stamp(attr: &Attr) -> WriteStamp {
    (attr.mtime, attr.write_generation)
}

/// An object of the view, and the place of its file.
pub(super) struct FileToRestore {
    pub object: ListedObject,
    /// The path at the target, without a slash at its start.
    pub path: String,
    /// The key of `path` in the present bucket.
    pub present_key: String,
    /// `None`: the file's directory doesn't exist.
    pub dir: Option<Attr>,
}

impl FileToRestore {
    pub(super) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }
}

/// All that the files of one restore share.
pub(super) struct Restorer {
    pub fs: FileSystem,
    pub view: Bucket,
    /// Which of the cluster's buckets the view shows.
    pub source_bucket: BucketId,
    /// `None`: the command has a token.
    pub cluster_key: Option<ClusterKey>,
    /// The target's bucket, as it is now.
    pub present: Bucket,
    target_keeps_versions: bool,
    /// The headers that each new object gets anyway. `None`: the target is in another bucket, where
    /// the keys and classes of this one mean nothing.
    pub default_headers: Option<Metadata>,
    pub is_dry_run: bool,
    pub bar: ProgressBar,
    /// The names directly below the target that belong to other buckets (R239).
    pub added_directories: Vec<String>,
    /// The files at the target that had several names at the check, and were clean. To replace one
    /// of the names changes such a file, and may make it dirty. Only a writer changes its stamp.
    pub linked_inodes: HashMap<InodeId, WriteStamp>,
    /// The file of the first name of each file that had hard links.
    inodes_by_link_tag: Mutex<HashMap<[u8; 32], InodeId>>,
    piece_permits: Semaphore,
    pub skipped_attributes: RefCell<PathNotes>,
}

/// Returns the name under which a link or a special file is made. If `old` has the file's name,
/// that is a temporary one.
fn first_name(file: &FileToRestore, old: Option<&Attr>) -> String {
    static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
    if old.is_none() {
        return file.name().to_owned();
    }
    format!(".ebb-restore-{}-{}", std::process::id(), NEXT_NUMBER.fetch_add(1, Ordering::Relaxed))
}

impl Restorer {
    pub(super) fn new(fs: FileSystem, view: Bucket, present: Bucket, is_dry_run: bool) -> Self {
        Self {
            fs,
            view,
            source_bucket: BucketId::FIRST,
            cluster_key: None,
            present,
            target_keeps_versions: false,
            default_headers: None,
            is_dry_run,
            bar: ProgressBar::hidden(),
            added_directories: Vec::new(),
            linked_inodes: HashMap::new(),
            inodes_by_link_tag: Mutex::new(HashMap::new()),
            piece_permits: Semaphore::new(PIECES_IN_MEMORY_MAX),
            skipped_attributes: RefCell::default(),
        }
    }

    /// Learns the settings of the target's bucket, which with `--to` may not be the view's.
    pub(super) async fn examine_target_bucket(&mut self) {
        // Old versions prove nothing, because versioning may be suspended by now.
        self.target_keeps_versions = self.present.keeps_versions().await.unwrap_or(false);
        let (source, target) = (self.view.config(), self.present.config());
        if source.url() == target.url() && source.endpoint == target.endpoint {
            let own_object = self.present.head(BUCKET_OWNER_OBJECT_KEY).await;
            self.default_headers = Some(own_object.map(|info| info.metadata).unwrap_or_default());
        }
    }

    /// `None`: the name doesn't exist, or the directory doesn't.
    pub(super) async fn look_up(
        &self,
        dir: Option<&Attr>,
        name: &str,
    ) -> Result<Option<Attr>, CliError> {
        let Some(dir) = dir else { return Ok(None) };
        match Box::pin(self.fs.lookup(dir.inode, name.as_bytes())).await {
            Err(e) if e.errno() == ENOENT => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    /// Returns the file that has the name now, and why it must not be replaced.
    pub(super) async fn find_old_and_obstacle(
        &self,
        file: &FileToRestore,
    ) -> Result<(Option<Attr>, Option<&'static str>), CliError> {
        let old = self.look_up(file.dir.as_ref(), file.name()).await?;
        let mut why = old.as_ref().and_then(|old| self.obstacle(old));
        let loses_old = old.is_some() && why.is_none() && !self.target_keeps_versions;
        if loses_old && !Box::pin(self.has_same_bytes(file)).await? {
            why = Some(
                "its bucket may keep no version of it: rename or remove it. If versioning is on, \
                 get the right s3:GetBucketVersioning",
            );
        }
        Ok((old, why))
    }

    /// Like [`Self::find_old_and_obstacle`]. Also finds a writer that is idle, so that its file is
    /// clean. Its later writes would go to a file without a name.
    pub(super) async fn check_file(
        &self,
        file: &FileToRestore,
    ) -> Result<(Option<Attr>, Option<&'static str>), CliError> {
        let (old, mut why) = self.find_old_and_obstacle(file).await?;
        if let Some(old) = &old
            && why.is_none()
            && let Some(in_use) = self.why_in_use(old).await?
        {
            let former = Box::pin(self.read_former(&file.object.key)).await?;
            let is_unchanged = Box::pin(self.is_unchanged(file, old, &former.attrs)).await?;
            why = (!is_unchanged).then_some(in_use);
        }
        Ok((old, why))
    }

    /// Returns the refusal of a file that a program has open for writing.
    async fn why_in_use(&self, old: &Attr) -> Result<Option<&'static str>, CliError> {
        match Box::pin(self.fs.is_open_for_writing(old.inode)).await {
            // The inode was evicted or removed, so no program has it open.
            Err(e) if e.errno() == ESTALE => Ok(None),
            answer => Ok(answer?.then_some(OPEN_FOR_WRITING_MESSAGE)),
        }
    }

    async fn is_unchanged(
        &self,
        file: &FileToRestore,
        old: &Attr,
        attrs: &AttrsFromS3Object,
    ) -> Result<bool, CliError> {
        Ok(old.mtime == attrs.mtime
            && self.has_attrs(old, attrs).await?
            && Box::pin(self.has_same_bytes(file)).await?)
    }

    /// Returns why no file may take the place of `old`.
    fn obstacle(&self, old: &Attr) -> Option<&'static str> {
        if old.kind == FileKind::Directory {
            return Some("it was a file, and is a directory now: rename it");
        }
        let is_dirty =
            old.is_dirty && self.linked_inodes.get(&old.inode) != Some(&write_stamp(old));
        is_dirty.then_some(UNFLUSHED_MESSAGE)
    }

    /// Returns the condition under which the file's name may be taken now. Must be the last step
    /// before that. While the old bytes were copied, `old` may have been evicted, or opened for
    /// writing. Cached attributes don't show such an open.
    async fn confirm_replaceable(
        &self,
        file: &FileToRestore,
        old: Option<&Attr>,
    ) -> Result<FileReplaceCondition, CliError> {
        let found = match old {
            Some(_) => Box::pin(self.find_replaceable(file)).await?,
            None => None,
        };
        let Some(found) = found else { return Ok(FileReplaceCondition::Nothing) };
        let current = Box::pin(self.fs.getattr_uncached(found.inode)).await?;
        if let Some(why) = self.obstacle(&current) {
            return Err(CliError::data_at_risk(why));
        }
        if let Some(why) = self.why_in_use(&current).await? {
            return Err(CliError::data_at_risk(why));
        }
        // The restore of another name changes the ctime of a file with several names.
        let ctime = (!self.linked_inodes.contains_key(&current.inode)).then_some(current.ctime);
        Ok(FileReplaceCondition::WithoutWriter(current.inode, ctime))
    }

    /// Returns `false` if the file is unchanged.
    pub(super) async fn restore_file(&self, file: &FileToRestore) -> Result<bool, CliError> {
        let former = self.read_former(&file.object.key).await?;
        self.note_unsigned_policies(&file.path, &former);
        let Some(tag) = former.attrs.optional_attrs.hard_link_tag() else {
            return Ok(Box::pin(self.restore_as_copy(file, &former)).await?.0);
        };
        // The lock is held to the end, so that the other names wait for the first one.
        let mut inodes = self.inodes_by_link_tag.lock().await;
        if let Some(&inode) = inodes.get(&tag.0)
            && let Some(is_restored) = Box::pin(self.restore_as_link(file, inode)).await?
        {
            return Ok(is_restored);
        }
        let (is_restored, inode) = Box::pin(self.restore_as_copy(file, &former)).await?;
        if let Some(inode) = inode.filter(|_| inodes.len() < HARD_LINKED_FILES_MAX) {
            inodes.insert(tag.0, inode);
        }
        Ok(is_restored)
    }

    /// Returns the file that has the name now. Fails if it must not be replaced.
    async fn find_replaceable(&self, file: &FileToRestore) -> Result<Option<Attr>, CliError> {
        let (old, why) = self.find_old_and_obstacle(file).await?;
        match why {
            Some(why) => Err(CliError::data_at_risk(why)),
            None => Ok(old),
        }
    }

    /// Makes the file a name of `inode`. Returns whether that was a change, or `None` if the file
    /// must be a copy instead.
    async fn restore_as_link(
        &self,
        file: &FileToRestore,
        inode: InodeId,
    ) -> Result<Option<bool>, CliError> {
        let old = self.find_replaceable(file).await?;
        if old.as_ref().is_some_and(|old| old.inode == inode) {
            return Ok(Some(false));
        }
        let Some(dir) = file.dir.as_ref().filter(|_| !self.is_dry_run) else {
            return Ok(Some(true));
        };
        let name = first_name(file, old.as_ref());
        match self.fs.link(inode, dir.inode, name.as_bytes()).await {
            Ok(_) => {}
            Err(e) if [EXDEV, EMLINK, ESTALE].contains(&e.errno()) => return Ok(None),
            Err(e) => return Err(e.into()),
        }
        self.rename_into_place(file, old.as_ref(), dir.inode, &name).await?;
        Ok(Some(true))
    }

    /// Returns whether the file had to be restored, and its inode unless this is a dry run.
    async fn restore_as_copy(
        &self,
        file: &FileToRestore,
        former: &FormerObject,
    ) -> Result<(bool, Option<InodeId>), CliError> {
        let attrs = &former.attrs;
        let old = self.find_replaceable(file).await?;
        if let Some(old) = &old
            && self.is_unchanged(file, old, attrs).await?
        {
            return Ok((false, Some(old.inode)));
        }
        let Some(dir) = file.dir.as_ref().filter(|_| !self.is_dry_run) else {
            return Ok((true, None));
        };
        let owner = FileOwner { uid: attrs.uid, gid: attrs.gid };
        let made = if attrs.kind == FileKind::File {
            let settings =
                Box::pin(self.read_object_settings(&file.path, &file.object.key, former)).await?;
            Box::pin(self.publish_file(file, old.as_ref(), dir, attrs, &settings)).await?
        } else {
            let name = first_name(file, old.as_ref());
            let content = attrs.optional_attrs.symlink_target().unwrap_or_default();
            let made = if attrs.kind == FileKind::Symlink {
                self.fs.symlink(dir.inode, name.as_bytes(), content, owner).await?
            } else {
                let (kind, device) = (attrs.kind, parse_device_number(content).unwrap_or(0));
                self.fs.mknod(dir.inode, name.as_bytes(), kind, device, attrs.mode, owner).await?
            };
            self.rename_into_place(file, old.as_ref(), dir.inode, &name).await?;
            made
        };
        self.set_attrs(&file.path, made.inode, attrs, Some(attrs.mtime)).await?;
        Ok((true, Some(made.inode)))
    }

    /// Files with the same size and mtime may still differ. And the same bytes get another etag if
    /// they are uploaded in other parts, or encrypted with KMS.
    async fn has_same_bytes(&self, file: &FileToRestore) -> Result<bool, CliError> {
        let (object, key) = (&file.object, &file.present_key);
        let info = match self.present.head(key).await {
            Ok(info) => info,
            Err(e) if e.is_not_found() => return Ok(false),
            Err(e) => return Err(CliError::s3(e)),
        };
        if info.size != object.size || info.etag == object.etag.without_version_id() {
            return Ok(info.size == object.size);
        }
        for offset in (0..object.size).step_by(PIECE_BYTES as usize) {
            // The semaphore is never closed.
            let _permits = self.piece_permits.acquire_many(2).await.ok();
            let (former, present) = futures::try_join!(
                read_piece(&self.view, &object.key, &object.etag, object.size, offset),
                read_piece(&self.present, key, &info.etag, info.size, offset),
            )?;
            if former != present {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Gives the file that was made under `name` its own name.
    async fn rename_into_place(
        &self,
        file: &FileToRestore,
        old: Option<&Attr>,
        dir: InodeId,
        name: &str,
    ) -> Result<(), CliError> {
        if name == file.name() {
            return Ok(());
        }
        let renamed = async {
            let flags = match self.confirm_replaceable(file, old).await? {
                FileReplaceCondition::Nothing => RENAME_NOREPLACE,
                _ => RENAME_KEEP_WRITTEN,
            };
            let rename = self.fs.rename(dir, name.as_bytes(), dir, file.name().as_bytes(), flags);
            rename.await.map_err(publish_error)
        }
        .await;
        if renamed.is_err() {
            let _ = self.fs.unlink(dir, name.as_bytes()).await;
        }
        renamed
    }

    /// Makes a regular file, which gets its name when it has all its bytes and its `settings`.
    async fn publish_file(
        &self,
        file: &FileToRestore,
        old: Option<&Attr>,
        dir: &Attr,
        attrs: &AttrsFromS3Object,
        settings: &str,
    ) -> Result<Attr, CliError> {
        let (object, name) = (&file.object, file.name().as_bytes());
        let (mode, owner) = (attrs.mode, FileOwner { uid: attrs.uid, gid: attrs.gid });
        let options = |replace_condition| PublishFileOptions { mode, owner, replace_condition };
        if object.size <= InlineData::BYTES_MAX as u64 && settings.is_empty() {
            let bytes = self.read_former_piece(object, 0).await?;
            let new = options(self.confirm_replaceable(file, old).await?);
            return self
                .fs
                .put_small_file(dir, name, bytes.into(), new, false)
                .await
                .map_err(publish_error);
        }
        let tmpfile = Box::pin(self.fs.create_tmpfile_to_publish(dir, name)).await?;
        let (inode, handle) = (tmpfile.attr.inode, tmpfile.handle);
        let published = async {
            if !settings.is_empty() {
                let value = settings.as_bytes();
                self.set_or_skip_xattr(&file.path, inode, OBJECT_SETTINGS_XATTR, value).await?;
            }
            stream::iter((0..object.size).step_by(PIECE_BYTES as usize))
                .map(|offset| self.copy_piece(object, offset, handle))
                .buffer_unordered(PIECES_PER_FILE)
                .try_collect::<()>()
                .await?;
            let new = options(self.confirm_replaceable(file, old).await?);
            let named = Box::pin(self.fs.link_tmpfile_under_name(handle, dir.inode, name, new));
            named.await.map_err(publish_error)
        }
        .await;
        let released = Box::pin(self.fs.release(handle)).await;
        let attr = published?;
        released?;
        Ok(attr)
    }

    async fn copy_piece(
        &self,
        object: &ListedObject,
        offset: u64,
        handle: FileHandle,
    ) -> Result<(), CliError> {
        // The semaphore is never closed.
        let _permit = self.piece_permits.acquire().await.ok();
        let bytes = self.read_former_piece(object, offset).await?;
        Ok(self.fs.write(handle, offset, &bytes).await?)
    }

    async fn read_former_piece(
        &self,
        object: &ListedObject,
        offset: u64,
    ) -> Result<Vec<u8>, CliError> {
        let bytes = read_piece(&self.view, &object.key, &object.etag, object.size, offset).await?;
        self.bar.inc(bytes.len() as u64);
        Ok(bytes)
    }
}

/// Explains why a new file didn't get its name.
fn publish_error(error: ClientError) -> CliError {
    match error {
        ClientError::Fs(FsError::Busy) => CliError::data_at_risk(OPEN_FOR_WRITING_MESSAGE),
        ClientError::Fs(FsError::Exists) => CliError::data_at_risk(UNFLUSHED_MESSAGE),
        error => error.into(),
    }
}

async fn read_piece(
    bucket: &Bucket,
    key: &str,
    etag: &Etag,
    size: u64,
    offset: u64,
) -> Result<Vec<u8>, CliError> {
    let length = PIECE_BYTES.min(size - offset);
    let mut bytes: Vec<u8> = Vec::with_capacity(length as usize);
    if length == 0 {
        return Ok(bytes);
    }
    let take = |at: usize, piece: &[u8]| {
        bytes.truncate(at);
        bytes.extend_from_slice(piece);
    };
    let read =
        bucket.read_verified_range(key, Some(etag), offset..offset + length, Some(size), take);
    if Box::pin(read).await.map_err(CliError::s3)? != length {
        return Err(CliError::s3("the object is shorter than its listing says"));
    }
    Ok(bytes)
}
