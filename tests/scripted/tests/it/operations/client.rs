//! A client whose calls take paths, as a program's do. A call that isn't named `try_` must succeed.

use bytes::Bytes;
use ebb_client::{
    Attr, ChangeMode, ClientConfig, Cluster, FileHandle, FileOwner, FileSystem, InodeId, OpenFlags,
    Result, SetAttr, SetXattrCondition,
};
use ebb_sim::cluster::SimCluster;

pub(super) struct Client {
    pub(super) fs: FileSystem,
}

/// Returns the errno of a failed call, and 0 for a success.
pub(super) fn errno<T>(result: Result<T>) -> i32 {
    result.err().map_or(0, |error| error.errno())
}

fn succeeded<T>(path: &str, result: Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("{path}: {error}"))
}

impl Client {
    pub(super) async fn connect_like_a_mount(cluster: &SimCluster) -> Self {
        succeeded("a session", Self::try_connect_like_a_mount(cluster).await)
    }

    pub(super) async fn try_connect_like_a_mount(cluster: &SimCluster) -> Result<Self> {
        let config = ClientConfig {
            change_mode: ChangeMode::Nowsync,
            caches_closed_small_files: false,
            readahead_window_bytes: 16 << 20,
            registers_for_shutdown_cleanup: false,
            ..ClientConfig::default()
        };
        let session = Cluster::connect(cluster.meta_addresses(), cluster.key(), "mount", config);
        Ok(Self { fs: FileSystem::new(&Box::pin(session).await?) })
    }

    /// Sends the queued changes, and ends the session.
    pub(super) async fn disconnect(self) {
        succeeded("the session's end", Box::pin(self.fs.close()).await);
    }

    async fn parent(&self, path: &str) -> Result<(InodeId, Vec<u8>)> {
        let (dir, name) = Box::pin(self.fs.resolve_parent(path.as_bytes())).await?;
        Ok((dir.inode, name))
    }

    pub(super) async fn try_stat(&self, path: &str) -> Result<Attr> {
        Box::pin(self.fs.resolve(path.as_bytes())).await
    }

    pub(super) async fn stat(&self, path: &str) -> Attr {
        succeeded(path, self.try_stat(path).await)
    }

    pub(super) async fn exists(&self, path: &str) -> bool {
        match self.try_stat(path).await {
            Err(error) if error.errno() == libc::ENOENT => false,
            found => succeeded(path, found.map(|_| true)),
        }
    }

    pub(super) async fn try_read(&self, path: &str) -> Result<Bytes> {
        Box::pin(self.fs.read_file(path.as_bytes())).await
    }

    pub(super) async fn read(&self, path: &str) -> Bytes {
        succeeded(path, self.try_read(path).await)
    }

    /// Checks a file's bytes, and doesn't print them.
    pub(super) async fn expect(&self, path: &str, data: impl AsRef<[u8]>) {
        assert!(self.read(path).await == data.as_ref(), "{path} has other bytes");
    }

    pub(super) async fn write(&self, path: &str, data: impl AsRef<[u8]>) {
        let file = self.create(path).await;
        self.write_at(file, 0, data.as_ref()).await;
        self.close(file).await;
    }

    /// Like [`Self::write`], with an fsync.
    pub(super) async fn write_synced(&self, path: &str, data: impl AsRef<[u8]>) {
        let file = self.create(path).await;
        self.write_at(file, 0, data.as_ref()).await;
        self.fsync(file).await;
        self.close(file).await;
    }

    pub(super) async fn append(&self, path: &str, data: impl AsRef<[u8]>) {
        let file = self.open_to_write(path).await;
        self.write_at(file, self.stat(path).await.size as usize, data.as_ref()).await;
        self.close(file).await;
    }

    async fn try_create(&self, path: &str, flags: OpenFlags) -> Result<FileHandle> {
        let (dir, name) = self.parent(path).await?;
        Ok(Box::pin(self.fs.create(dir, &name, 0o644, FileOwner::default(), flags)).await?.handle)
    }

    /// Opens with O_CREAT and O_TRUNC.
    pub(super) async fn create(&self, path: &str) -> FileHandle {
        let flags = OpenFlags { write: true, truncate: true, exclusive: false };
        succeeded(path, self.try_create(path, flags).await)
    }

    /// Opens with O_CREAT and O_EXCL, and closes the file.
    pub(super) async fn try_create_new(&self, path: &str) -> Result<()> {
        let flags = OpenFlags { write: true, truncate: false, exclusive: true };
        self.close(self.try_create(path, flags).await?).await;
        Ok(())
    }

    pub(super) async fn open(&self, path: &str) -> FileHandle {
        succeeded(path, Box::pin(self.fs.open_path(path.as_bytes())).await).handle
    }

    pub(super) async fn open_to_write(&self, path: &str) -> FileHandle {
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        succeeded(path, Box::pin(self.fs.open(self.stat(path).await.inode, flags)).await).handle
    }

    pub(super) async fn read_at(&self, file: FileHandle, offset: usize, length: usize) -> Bytes {
        succeeded("a read", Box::pin(self.fs.read(file, offset as u64, length as u64)).await)
    }

    pub(super) async fn write_at(&self, file: FileHandle, offset: usize, data: &[u8]) {
        succeeded("a write", Box::pin(self.fs.write(file, offset as u64, data)).await);
    }

    pub(super) async fn fsync(&self, file: FileHandle) {
        succeeded("an fsync", Box::pin(self.fs.fsync(file)).await);
    }

    pub(super) async fn close(&self, file: FileHandle) {
        succeeded("a close", Box::pin(self.fs.flush(file)).await);
        succeeded("a release", Box::pin(self.fs.release(file)).await);
    }

    /// Makes the queued changes durable.
    pub(super) async fn sync(&self) {
        succeeded("a sync", Box::pin(self.fs.sync_queued_changes()).await);
    }

    pub(super) async fn mkdir(&self, path: &str) {
        let (dir, name) = succeeded(path, self.parent(path).await);
        succeeded(path, Box::pin(self.fs.mkdir(dir, &name, 0o755, FileOwner::default())).await);
    }

    pub(super) async fn try_rmdir(&self, path: &str) -> Result<()> {
        let (dir, name) = self.parent(path).await?;
        Box::pin(self.fs.rmdir(dir, &name)).await
    }

    pub(super) async fn unlink(&self, path: &str) {
        let (dir, name) = succeeded(path, self.parent(path).await);
        succeeded(path, Box::pin(self.fs.unlink(dir, &name)).await);
    }

    pub(super) async fn remove_tree(&self, path: &str) {
        let (dir, name) = succeeded(path, self.parent(path).await);
        succeeded(path, Box::pin(self.fs.remove_tree(dir, &name)).await);
    }

    pub(super) async fn rename(&self, from: &str, to: &str) {
        let (dir, name) = succeeded(from, self.parent(from).await);
        let (new_dir, new_name) = succeeded(to, self.parent(to).await);
        succeeded(from, Box::pin(self.fs.rename(dir, &name, new_dir, &new_name, 0)).await);
    }

    pub(super) async fn try_chmod(&self, path: &str, mode: u32) -> Result<()> {
        let change = SetAttr { mode: Some(mode), ..SetAttr::default() };
        Box::pin(self.fs.setattr(self.try_stat(path).await?.inode, change)).await.map(drop)
    }

    pub(super) async fn set_xattr(&self, path: &str, name: &[u8], value: &[u8]) {
        let (inode, how) = (self.stat(path).await.inode, SetXattrCondition::Any);
        succeeded(path, Box::pin(self.fs.set_xattr(inode, name, value, how)).await);
    }

    /// Returns a directory's names in order, as `ls` gets them: without attributes.
    pub(super) async fn try_names(&self, path: &str) -> Result<Vec<String>> {
        let (dir, mut names) = (self.try_stat(path).await?.inode, Vec::<String>::new());
        loop {
            let after = names.last().map_or("", String::as_str).as_bytes();
            let (page, is_last) =
                Box::pin(self.fs.readdir_with_partial_attrs(dir, after, 1_000)).await?;
            names
                .extend(page.iter().map(|entry| String::from_utf8_lossy(&entry.name).into_owned()));
            if is_last {
                return Ok(names);
            }
        }
    }

    pub(super) async fn names(&self, path: &str) -> Vec<String> {
        succeeded(path, self.try_names(path).await)
    }

    /// Returns the attributes of a directory's entries, as `ls -l` gets them.
    pub(super) async fn attrs_in(&self, path: &str) -> Vec<Attr> {
        let entries = Box::pin(self.fs.list(self.stat(path).await.inode)).await;
        succeeded(path, entries).into_iter().map(|entry| entry.attr).collect()
    }
}
