//! The async [`Client`]: connecting, and the calls that put, get, list, rename and delete whole
//! files.

use crate::config::Config;
use crate::file::{BYTES_PER_BUFFERED_WRITE_MAX, NEW_FILE_MODE, Reader, Writer};
use crate::meta::{Meta, Version};
use crate::{Error, ErrorKind, Result};
use bytes::Bytes;
use ebb_client::{
    Attr, ClientError, Cluster, DirEntry, FileKind, FileOwner, FileReplaceCondition, FileSystem,
    InodeId, PublishFileOptions,
};
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::op::RENAME_NOREPLACE;
use ebb_metaplane_protocol::staging::STAGED_FILE_BYTES_MAX;
use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use nix::libc::{ENOENT, ENOTDIR, EPERM, ESTALE};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Number of directory entries that one listing request asks for.
const DIR_ENTRIES_PER_REQUEST: u32 = 1_000;
/// Maximum number of byte ranges that one call of [`Client::get_ranges`] reads at the same time.
const CONCURRENT_RANGE_READS_MAX: usize = 16;
/// Maximum number of attempts of a put, if the client's session expires during each attempt. A put
/// with `if_version` is not repeated.
const PUT_ATTEMPTS_MAX: usize = 3;
/// The first pause between the polls of [`Client::wait_for`]. It doubles up to the maximum below.
/// Polling is cheap, because this client's cache answers most look-ups.
const EXISTENCE_POLL_INTERVAL_MIN: Duration = Duration::from_micros(200);
const EXISTENCE_POLL_INTERVAL_MAX: Duration = Duration::from_millis(10);

/// A connection to a cluster. Clones are cheap and share it.
#[derive(Clone)]
pub struct Client(pub(crate) Arc<ClientState>);

pub(crate) struct ClientState {
    fs: FileSystem,
    pub(crate) new_file_owner: FileOwner,
    pub(crate) runtime: Handle,
    creator_pid: u32,
    is_closed: AtomicBool,
    /// Each running [`Client::get_and_delete`] holds this lock for reading. A close takes it for
    /// writing, and so waits until those calls have finished.
    pub(crate) client_shutdown_lock: Arc<tokio::sync::RwLock<()>>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Client").field(&self.0.fs).finish()
    }
}

/// Options for writing a file. The default replaces any existing file, and syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteOptions {
    /// Fail with [`ErrorKind::AlreadyExists`] if the file exists, instead of replacing it.
    pub if_absent: bool,
    /// Replace the file only if it still has this version. Otherwise fail with
    /// [`ErrorKind::Changed`], or with [`ErrorKind::NotFound`] if there is no file. Overrides
    /// `if_absent`.
    pub if_version: Option<Version>,
    /// Wait until the file is durable in the cluster. Without this option, a put of at most 1 MiB
    /// may be lost if this process dies within 0.2 s; a larger put always waits. The option doesn't
    /// wait for S3. Only a put in a directory with `user.ebb.durability=through` waits for S3, with
    /// or without this option.
    pub sync: bool,
}

impl Default for WriteOptions {
    fn default() -> Self {
        Self { if_absent: false, if_version: None, sync: true }
    }
}

impl WriteOptions {
    pub(crate) fn replace_condition(&self) -> FileReplaceCondition {
        match (self.if_version, self.if_absent) {
            (Some(version), _) => version.to_replace_condition(),
            (None, true) => FileReplaceCondition::Nothing,
            (None, false) => FileReplaceCondition::Any,
        }
    }

    /// Converts the error of a put at `path`. If `if_version` was set and the file has another
    /// version, the result is [`ErrorKind::Changed`].
    pub(crate) fn convert_write_error(&self, path: &str, e: ClientError) -> Error {
        match (&e, self.if_version) {
            (ClientError::Fs(FsError::Exists), Some(version)) => Error::new(
                ErrorKind::Changed,
                format!("{path}: it isn't version {version} any more"),
            ),
            _ => Error::map_client_error(path)(e),
        }
    }
}

/// A path without slashes at its ends.
fn trim_slashes(path: &str) -> &str {
    path.trim_matches('/')
}

fn is_not_found(e: &ClientError) -> bool {
    matches!(e, ClientError::Fs(FsError::NotFound))
}

/// Returns `data` in an allocation of its own size. A slice keeps its whole buffer alive, but the
/// queue counts only the slice against its limit. Bytes that fill a buffer of their own aren't
/// copied.
fn without_spare_bytes(data: Bytes) -> Bytes {
    Vec::from(data).into_boxed_slice().into()
}

/// Repeats a put after ESTALE, which means that the client's session expired while the file was
/// being written. The file had no name yet, so the cluster has removed it.
async fn retry_put<F>(how: WriteOptions, put: impl Fn() -> F) -> Result<Meta>
where
    F: Future<Output = Result<Meta>>,
{
    let mut attempts_left = if how.if_version.is_some() { 1 } else { PUT_ATTEMPTS_MAX };
    loop {
        attempts_left -= 1;
        match put().await {
            Err(e) if e.errno() == ESTALE && attempts_left > 0 => {}
            result => return result,
        }
    }
}

impl Client {
    /// Connects to a cluster. Must be called in a tokio runtime, which then does the background
    /// work.
    ///
    /// A refused token is [`ErrorKind::Denied`], and a full cluster
    /// [`ErrorKind::TooManyClients`]. Every other failure is [`ErrorKind::NoCluster`], including a
    /// timeout.
    pub async fn connect(config: Config) -> Result<Self> {
        let client_config = ebb_client::ClientConfig {
            registers_for_shutdown_cleanup: false,
            call_timeout: config.call_timeout,
            local_cache: config.local_cache,
            buffer_scale_limit: config.buffer_scale_limit,
            ..ebb_client::ClientConfig::default()
        };
        let Config { meta_addresses, credential, session_label, .. } = config;
        let named = meta_addresses.join(",");
        let cluster = Cluster::connect(meta_addresses, credential, &session_label, client_config)
            .await
            .map_err(|e| {
                if e.is_auth_or_version_error() || e.errno() == nix::libc::EUSERS {
                    return Error::map_client_error(&named)(e);
                }
                let hint = "is the cluster running? (`ebb status`)";
                Error::new(ErrorKind::NoCluster, format!("{named}: {e}; {hint}"))
            })?;
        let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
        Ok(Self(Arc::new(ClientState {
            fs: FileSystem::new(&cluster),
            new_file_owner: FileOwner { uid, gid },
            runtime: Handle::current(),
            creator_pid: std::process::id(),
            is_closed: AtomicBool::new(false),
            client_shutdown_lock: Arc::default(),
        })))
    }

    /// Returns the underlying inode-level file system. Fails after the client was closed, and in a
    /// forked child, which must not use its parent's connections.
    pub(crate) fn fs(&self) -> Result<&FileSystem> {
        let why = match (
            self.0.creator_pid == std::process::id(),
            self.0.is_closed.load(Ordering::Acquire),
        ) {
            (true, false) => return Ok(&self.0.fs),
            (true, true) => "the client was closed",
            (false, _) => "this client belongs to the parent process: connect again after a fork",
        };
        Err(Error::new(ErrorKind::Other, why))
    }

    /// Creates or replaces a file in one step, and creates missing directories. The file is
    /// durable when this returns. [`WriteOptions::sync`] trades that for speed.
    pub async fn put(&self, path: &str, data: impl Into<Bytes>) -> Result<Meta> {
        self.put_with(path, data, WriteOptions::default()).await
    }

    /// Like [`Self::put`], with the options of [`WriteOptions`].
    pub async fn put_with(
        &self,
        path: &str,
        data: impl Into<Bytes>,
        how: WriteOptions,
    ) -> Result<Meta> {
        let data = data.into();
        if data.len() > STAGED_FILE_BYTES_MAX {
            return self.put_parts(path, &[&data], how, |_| ()).await;
        }
        self.put_small(path, without_spare_bytes(data), how).await
    }

    /// Like [`Self::put_with`], but the file's content is the concatenation of `parts`. `progress`
    /// is called repeatedly with the number of bytes written so far. These bytes may still be in
    /// the client's buffer.
    pub async fn put_parts(
        &self,
        path: &str,
        parts: &[&[u8]],
        how: WriteOptions,
        progress: impl Fn(u64),
    ) -> Result<Meta> {
        if parts.iter().map(|part| part.len()).sum::<usize>() <= STAGED_FILE_BYTES_MAX {
            let put = self.put_small(path, parts.concat().into(), how).await;
            return put.inspect(|meta| progress(meta.size));
        }
        let progress = &progress;
        let put = || async move {
            let mut writer = self.writer_with(path, how).await?;
            let mut taken = 0;
            for part in parts {
                for piece in part.chunks(BYTES_PER_BUFFERED_WRITE_MAX) {
                    writer.write(piece).await?;
                    taken += piece.len() as u64;
                    progress(taken);
                }
            }
            writer.finish().await
        };
        retry_put(how, put).await
    }

    /// Puts a file of at most [`STAGED_FILE_BYTES_MAX`] bytes. The queue keeps `data` itself.
    async fn put_small(&self, path: &str, data: Bytes, how: WriteOptions) -> Result<Meta> {
        let data = &data;
        let put = || async move {
            let (dir, name) = self.ensure_parent_dir_and_split_name(path).await?;
            let new = PublishFileOptions {
                mode: NEW_FILE_MODE,
                owner: self.0.new_file_owner,
                replace_condition: how.replace_condition(),
            };
            let put = self.fs()?.put_small_file(&dir, &name, data.clone(), new, how.sync).await;
            let attr = put.map_err(|e| how.convert_write_error(path, e))?;
            Ok(Meta::new(trim_slashes(path).to_owned(), &attr))
        };
        retry_put(how, put).await
    }

    /// Reads a whole file into memory. For a large file, use [`Self::reader`].
    pub async fn get(&self, path: &str) -> Result<Bytes> {
        self.fs()?.read_file(path.as_bytes()).await.map_err(Error::map_client_error(path))
    }

    /// Reads many whole files. Returns the result of [`Self::get`] for each path, in order.
    ///
    /// For small files this is much faster than a `get` of each. Up to 256 files share one request
    /// to the metadata servers, and one round trip to each core of the data nodes.
    pub async fn get_many<P: AsRef<str> + Sync>(&self, paths: &[P]) -> Vec<Result<Bytes>> {
        let fs = match self.fs() {
            Ok(fs) => fs,
            Err(e) => return vec![Err(e); paths.len()],
        };
        let as_bytes: Vec<&[u8]> = paths.iter().map(|path| path.as_ref().as_bytes()).collect();
        let results = fs.read_files(&as_bytes).await.into_iter().zip(paths);
        results.map(|(got, path)| got.map_err(Error::map_client_error(path.as_ref()))).collect()
    }

    /// Reads a range of bytes. The result is shorter, or empty, if the file ends first.
    pub async fn get_range(&self, path: &str, range: Range<u64>) -> Result<Bytes> {
        self.reader(path).await?.read_at(range).await
    }

    /// Like [`Self::get_range`] for several ranges at once. The results are in the same order.
    pub async fn get_ranges(&self, path: &str, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        let reader = &self.reader(path).await?;
        let parts = stream::iter(ranges.to_vec()).map(|range| reader.read_at(range));
        parts.buffered(CONCURRENT_RANGE_READS_MAX).try_collect().await
    }

    /// The metadata of a file or directory. Follows symbolic links.
    pub async fn stat(&self, path: &str) -> Result<Meta> {
        let attr = self
            .fs()?
            .resolve_following_symlinks(path.as_bytes())
            .await
            .map_err(Error::map_client_error(path))?;
        Ok(Meta::new(trim_slashes(path).to_owned(), &attr))
    }

    /// Waits until a file or directory exists. Fails with [`ErrorKind::NotFound`] after `timeout`.
    ///
    /// The parent directory need not exist yet. Waiting costs few requests. While servers don't
    /// reply, the call may take longer: see [`Config::timeout`]. A file that is written through a
    /// mount exists before it is complete.
    pub async fn wait_for(&self, path: &str, timeout: Duration) -> Result<Meta> {
        let (begun, mut pause) = (Instant::now(), EXISTENCE_POLL_INTERVAL_MIN);
        loop {
            match self.stat(path).await {
                Err(e) if e.kind() == ErrorKind::NotFound && begun.elapsed() < timeout => {}
                result => return result,
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(EXISTENCE_POLL_INTERVAL_MAX);
        }
    }

    /// The entries of a directory, in the order of their names.
    ///
    /// Read the stream with `TryStreamExt` of the crate `futures`. If the directory is missing, it
    /// yields [`ErrorKind::NotFound`]. Changes during the listing may or may not show.
    pub fn list(&self, dir: &str) -> impl Stream<Item = Result<Meta>> + Send + 'static + use<> {
        let (client, dir) = (self.clone(), trim_slashes(dir).to_owned());
        // The last element of the state is the name after which the next page begins. It is `None`
        // after the last page.
        let state = (client, dir, None::<InodeId>, Some(Vec::new()));
        let pages = stream::try_unfold(state, async |(client, dir, inode, after)| {
            let Some(after): Option<Vec<u8>> = after else { return Ok::<_, Error>(None) };
            let (fs, with_path) = (client.fs()?, Error::map_client_error(&dir));
            let inode = match inode {
                Some(inode) => inode,
                None => {
                    let attr =
                        fs.resolve_following_symlinks(dir.as_bytes()).await.map_err(&with_path)?;
                    if attr.kind != FileKind::Directory {
                        return Err(with_path(FsError::NotDirectory.into()));
                    }
                    attr.inode
                }
            };
            let listed = fs
                .enoent_if_dir_removed(
                    &[inode],
                    fs.readdir(inode, &after, DIR_ENTRIES_PER_REQUEST).await,
                )
                .await;
            let (page, end) = listed.map_err(&with_path)?;
            let next = page.last().filter(|_| !end).map(|entry| entry.name.clone());
            let metas: Vec<Result<Meta>> =
                page.iter().map(|e| Ok(dir_entry_to_meta(&dir, e))).collect();
            drop(with_path);
            Ok(Some((stream::iter(metas), (client, dir, Some(inode), next))))
        });
        pages.try_flatten().boxed()
    }

    /// Everything below a directory: each directory comes before its entries.
    ///
    /// Like [`Self::list`], this is not a snapshot. The stream ends at its first error.
    pub fn walk(&self, dir: &str) -> impl Stream<Item = Result<Meta>> + Send + 'static + use<> {
        let open = vec![self.list(dir).boxed()];
        let all = stream::try_unfold((self.clone(), open), async |(client, mut open)| {
            while let Some(last) = open.last_mut() {
                let next = match last.try_next().await {
                    // Another client has removed or replaced this subdirectory during the tree
                    // walk. The subdirectory is treated as empty.
                    Err(e) if open.len() > 1 && matches!(e.errno(), ENOENT | ENOTDIR | ESTALE) => {
                        None
                    }
                    next => next?,
                };
                let Some(meta) = next else {
                    open.pop();
                    continue;
                };
                if meta.kind == crate::Kind::Directory {
                    open.push(client.list(&meta.path).boxed());
                }
                return Ok::<_, Error>(Some((meta, (client, open))));
            }
            Ok(None)
        });
        all.boxed()
    }

    /// Creates a directory, with all that are missing above it. Does nothing if it exists.
    pub async fn create_dir(&self, path: &str) -> Result<()> {
        self.ensure_dir(path).await.map(drop)
    }

    /// The directory at a path, which is created if it doesn't exist.
    async fn ensure_dir(&self, path: &str) -> Result<Attr> {
        let (fs, with_path) = (self.fs()?, Error::map_client_error(path));
        let mut at = fs.getattr(InodeId::ROOT).await.map_err(&with_path)?;
        let mut done = Vec::new();
        for name in ebb_client::path::components(path.as_bytes()).map_err(&with_path)? {
            done.push(name.clone());
            let path = done.join(&b'/');
            let mut found = fs.resolve_following_symlinks(&path).await;
            if found.as_ref().is_err_and(is_not_found) {
                found = match fs.mkdir(at.inode, &name, 0o755, self.0.new_file_owner).await {
                    Err(ClientError::Fs(FsError::Exists)) => {
                        fs.resolve_following_symlinks(&path).await
                    }
                    made => made,
                };
            }
            at = found.map_err(&with_path)?;
            if at.kind != FileKind::Directory {
                return Err(with_path(FsError::NotDirectory.into()));
            }
        }
        Ok(at)
    }

    /// Returns the parent directory of `path`, and the path's last component. Creates the missing
    /// directories.
    pub(crate) async fn ensure_parent_dir_and_split_name(
        &self,
        path: &str,
    ) -> Result<(Attr, Vec<u8>)> {
        let (fs, with_path) = (self.fs()?, Error::map_client_error(path));
        match fs.resolve_parent(path.as_bytes()).await {
            Err(e) if is_not_found(&e) => {
                let mut parts =
                    ebb_client::path::components(path.as_bytes()).map_err(&with_path)?;
                let name = parts.pop().unwrap_or_default();
                let dir = String::from_utf8_lossy(&parts.join(&b'/')).into_owned();
                match self.ensure_dir(&dir).await {
                    Ok(dir) => Ok((dir, name)),
                    // A mkdir fails with EPERM directly in `.ebb/jobs`, where only the cluster
                    // creates the temporary directories of jobs. So `path` is below such a
                    // directory, and that directory is missing because its job has ended.
                    Err(mkdir_error) if mkdir_error.errno() == EPERM => {
                        Err(Error::new(ErrorKind::NotFound, format!("{path}: its job has ended")))
                    }
                    Err(e) => Err(e),
                }
            }
            place => place.map_err(with_path),
        }
    }

    /// Removes a file, or an empty directory. Fails with [`ErrorKind::NotFound`] if it is missing.
    pub async fn delete(&self, path: &str) -> Result<()> {
        let (fs, with_path) = (self.fs()?, Error::map_client_error(path));
        let (dir, name) = fs.resolve_parent(path.as_bytes()).await.map_err(&with_path)?;
        let removed = match fs.unlink(dir.inode, &name).await {
            Err(ClientError::Fs(FsError::IsDirectory)) => fs.rmdir(dir.inode, &name).await,
            result => result,
        };
        fs.enoent_if_dir_removed(&[dir.inode], removed).await.map_err(with_path)
    }

    /// Removes an empty directory. Unlike [`Self::delete`], it never removes a file.
    pub async fn delete_dir(&self, path: &str) -> Result<()> {
        let (fs, with_path) = (self.fs()?, Error::map_client_error(path));
        let (dir, name) = fs.resolve_parent(path.as_bytes()).await.map_err(&with_path)?;
        fs.enoent_if_dir_removed(&[dir.inode], fs.rmdir(dir.inode, &name).await)
            .await
            .map_err(with_path)
    }

    /// Removes a file, or a directory with everything below it. Does nothing if it doesn't exist.
    ///
    /// This is not atomic: after an error, some files may be gone. Several clients may remove the
    /// same directory at the same time.
    pub async fn delete_all(&self, path: &str) -> Result<()> {
        let fs = self.fs()?;
        let removed = async {
            let (dir, name) = fs.resolve_parent(path.as_bytes()).await?;
            fs.remove_tree(dir.inode, &name).await
        };
        match removed.await {
            Err(e) if is_not_found(&e) => Ok(()),
            result => result.map_err(Error::map_client_error(path)),
        }
    }

    /// Renames a file or directory. Replaces a file at `to`, and creates missing directories.
    ///
    /// A rename into or out of a volume, an added bucket, or a temporary directory from
    /// [`Self::begin_job`] fails with [`ErrorKind::CrossDevice`]. Use [`Self::copy`] or
    /// [`crate::Job::keep`] instead.
    pub async fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.rename_with(from, to, false).await
    }

    /// Renames a file or directory. With `if_absent`, it fails with [`ErrorKind::AlreadyExists`] if
    /// `to` exists.
    pub async fn rename_with(&self, from: &str, to: &str, if_absent: bool) -> Result<()> {
        let (fs, with_path) = (self.fs()?, Error::map_client_error(from));
        let (dir, name) = fs.resolve_parent(from.as_bytes()).await.map_err(&with_path)?;
        // Checks the source first, so that no directories are created if the source is missing.
        fs.lookup(dir.inode, &name).await.map_err(&with_path)?;
        let (new_dir, new_name) = self.ensure_parent_dir_and_split_name(to).await?;
        let flags = if if_absent { RENAME_NOREPLACE } else { 0 };
        let renamed = fs.rename(dir.inode, &name, new_dir.inode, &new_name, flags).await;
        renamed.map_err(Error::map_client_error(&format!("{from} to {to}")))
    }

    /// Opens a file for reading.
    pub async fn reader(&self, path: &str) -> Result<Reader> {
        Reader::open(self, path).await
    }

    /// Starts writing a file. [`Writer::finish`] makes the file appear at `path`, replacing any
    /// file there.
    pub async fn writer(&self, path: &str) -> Result<Writer> {
        self.writer_with(path, WriteOptions::default()).await
    }

    /// Like [`Self::writer`], with the options of [`WriteOptions`]. The conditions `if_absent` and
    /// `if_version` are checked in [`Writer::finish`].
    pub async fn writer_with(&self, path: &str, how: WriteOptions) -> Result<Writer> {
        Writer::create_unnamed_file(self, path, how).await
    }

    /// Has the cluster fetch a file or directory, and keep it in its cache, as `ebb warm --keep`
    /// does. Doesn't wait for the fetch. With a token, fails with [`ErrorKind::Denied`].
    pub async fn keep_warm(&self, path: &str) -> Result<()> {
        let kept = self.fs()?.set_path_kept(path.as_bytes(), true).await;
        kept.map(drop).map_err(Error::map_client_error(path))
    }

    /// Undoes [`Self::keep_warm`]. The data stays in the cache until its space is needed.
    pub async fn stop_keeping_warm(&self, path: &str) -> Result<()> {
        let kept = self.fs()?.set_path_kept(path.as_bytes(), false).await;
        kept.map(drop).map_err(Error::map_client_error(path))
    }

    /// The URL of the bucket on which the cluster has started, with its prefix. `None` if the
    /// cluster is of release 0.2, or hasn't finished its upgrade.
    pub async fn bucket_url(&self) -> Result<Option<String>> {
        self.fs()?.bucket_url().await.map_err(Error::map_client_error("the bucket"))
    }

    /// The number of this client's session, as `ebb status --verbose` shows it. It changes if the
    /// cluster has ended the session, after 30 s without contact.
    pub fn session_id(&self) -> u64 {
        self.0.fs.cluster().session_id().0
    }

    /// The hits and misses of this client in its [local cache](Config::local_cache), if it has one.
    pub fn local_cache_stats(&self) -> Option<crate::LocalCacheStats> {
        self.fs().ok()?.cluster().local_cache_stats()
    }

    /// Waits until all puts of this client are durable in the cluster, with their names. It does
    /// not wait for S3: see [`Self::flush`].
    pub async fn sync(&self) -> Result<()> {
        self.fs()?.sync_all().await.map_err(Error::map_client_error("sync"))
    }

    /// Waits until all files that this client has written are durable in the cluster, and
    /// disconnects. Also removes the temporary directories that this client created with
    /// [`Self::begin_job`]. Later calls fail, on all clones.
    ///
    /// Dropping a client does not sync, so its last puts may be lost. The cluster notices after 30
    /// to 40 s that the client is gone.
    pub async fn close(&self) -> Result<()> {
        let fs = self.fs()?;
        let _barrier_guard = self.0.client_shutdown_lock.write().await;
        self.0.is_closed.store(true, Ordering::Release);
        fs.close().await.map_err(Error::map_client_error("close"))
    }

    /// Disconnects like [`Self::close`], but doesn't sync, and so takes only one request. Puts
    /// without [`WriteOptions::sync`] since the last [`Self::sync`] may be lost.
    pub async fn disconnect(&self) -> Result<()> {
        let fs = self.fs()?;
        let _barrier_guard = self.0.client_shutdown_lock.write().await;
        self.0.is_closed.store(true, Ordering::Release);
        fs.cluster().close().await.map_err(Error::map_client_error("close"))
    }
}

fn dir_entry_to_meta(dir: &str, entry: &DirEntry) -> Meta {
    let name = String::from_utf8_lossy(&entry.name);
    let path = if dir.is_empty() { name.into_owned() } else { format!("{dir}/{name}") };
    Meta::new(path, &entry.attr)
}

/// A random number, for the names of temporary files.
pub(crate) fn random_u64() -> Result<u64> {
    getrandom::u64().map_err(|e| Error::new(ErrorKind::Other, format!("no random bytes: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queued_slice_keeps_no_larger_buffer_alive() {
        let buffer = Bytes::from(vec![7; 1 << 20]);
        let queued = without_spare_bytes(buffer.slice(10..20));
        assert!(buffer.is_unique());
        assert_eq!(queued, [7; 10][..]);

        let last_slice = buffer.slice(..10);
        drop(buffer);
        assert_eq!(Vec::from(without_spare_bytes(last_slice)).capacity(), 10);
    }

    #[test]
    fn a_whole_buffer_is_queued_without_a_copy() {
        let buffer = Bytes::from(vec![7; 1 << 20]);
        let address = buffer.as_ptr();
        assert_eq!(without_spare_bytes(buffer).as_ptr(), address);
    }
}
