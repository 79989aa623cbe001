//! Fetches subtrees into the local cache, for the mount option `warm`. Also has the cluster keep
//! a path in the data nodes' caches.

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::local_cache::{WHOLE_FILE_BYTES_MIN, check_room_for_warm};
use crate::paths::path::{WalkEntry, components};
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::attr::FileKind;
use ebb_metaplane_protocol::user_table::UserTableChange;
use futures::{StreamExt, stream};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum number of files that are warmed at the same time. The opens of these files wait.
const FILES_IN_WARM_MAX: usize = 16;
/// Maximum memory of the list of files.
const WARM_LIST_BYTES_MAX: usize = 32 << 20;
/// Timeout of a change of the kept paths. The leader replies when the bucket has their list.
const KEEP_CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The files of one warm.
#[derive(Default)]
struct WarmList {
    files: Vec<FileToWarm>,
    memory_bytes: usize,
}

struct FileToWarm {
    path: Vec<u8>,
    inode: InodeId,
    size: u64,
}

impl FileSystem {
    /// Has the cluster keep an existing path in its cache, or stop that (R287). Needs the cluster's
    /// key. Returns the path as the cluster's status has it.
    pub async fn set_path_kept(&self, path: &[u8], is_kept: bool) -> Result<String> {
        if is_kept {
            self.resolve(path).await?;
        }
        let path = String::from_utf8(components(path)?.join(&b'/'))
            .map_err(|_| ClientError::Path("a kept path must be UTF-8".into()))?;
        let change = if is_kept { UserTableChange::Keep } else { UserTableChange::StopKeeping };
        let call = AdminCall::Change(change(path.clone()));
        self.cluster().send_admin_call(call, KEEP_CALL_TIMEOUT).await.map(|_| path)
    }

    /// Fetches the files at and below `paths` into the local cache. Follows symbolic links to
    /// files. Sends to `begun` when the opens of the first files wait.
    ///
    /// A failure is logged, and is the cache's last problem. If the files don't fit into the
    /// cache, none is fetched.
    #[boxed]
    pub async fn warm_paths(&self, paths: Vec<String>, begun: oneshot::Sender<()>) {
        let Some(cache) = &self.state.cluster.local_cache else { return };
        let report = |kind, path: &str, why: &dyn std::fmt::Display| {
            cache.report(kind, &format!("cannot warm {path}: {why}"));
        };
        let mut list = WarmList::default();
        for path in &paths {
            if let Err(e) = self.list_files_to_warm(path.as_bytes(), &mut list).await {
                report(ErrorKind::InvalidInput, path, &e);
            }
        }
        let (mut files, mut seen) = (list.files, BTreeSet::new());
        files.retain(|file| seen.insert(file.inode));
        let sizes = files.iter().map(|file| file.size);
        if let Err(why) = check_room_for_warm(sizes, cache.config.size_bytes) {
            return report(ErrorKind::FileTooLarge, &paths.join(", "), &why);
        }
        // Only large files make opens wait, so they come first.
        files.sort_by_key(|file| file.size < WHOLE_FILE_BYTES_MIN);
        // With an open directory, the first poll of a warm makes the opens of its file wait.
        cache.open_directory_on_thread().await;
        let fs = self.clone();
        let warm = move |file: FileToWarm| {
            let fs = fs.clone();
            async move { (fs.warm_file(file.inode).await, file.path) }
        };
        let mut results = stream::iter(files).map(warm).buffer_unordered(FILES_IN_WARM_MAX).boxed();
        let warm_all = async {
            while let Some((result, path)) = results.next().await {
                if let Err(e) = result {
                    report(ErrorKind::Interrupted, &String::from_utf8_lossy(&path), &e);
                }
            }
        };
        let _ = futures::future::join(warm_all, async { begun.send(()) }).await;
    }

    async fn list_files_to_warm(&self, root: &[u8], list: &mut WarmList) -> Result<()> {
        let mut links = Vec::new();
        let visit = |WalkEntry { path, attr, .. }| {
            let path = if path.is_empty() { root.to_vec() } else { [root, &path].join(&b'/') };
            list.memory_bytes += size_of::<FileToWarm>() + path.len();
            if list.memory_bytes > WARM_LIST_BYTES_MAX {
                let why = "only the first files are fetched: `ebb warm --local` takes any number";
                return Err(ClientError::LocalCache(why.to_owned()));
            }
            match attr.kind {
                FileKind::File => {
                    list.files.push(FileToWarm { path, inode: attr.inode, size: attr.size });
                }
                FileKind::Symlink => links.push(path),
                _ => {}
            }
            Ok(())
        };
        self.walk_from(self.resolve_following_symlinks(root).await?, true, visit).await?;
        for path in links {
            match self.resolve_following_symlinks(&path).await {
                Ok(attr) if attr.kind == FileKind::File => {
                    list.files.push(FileToWarm { path, inode: attr.inode, size: attr.size });
                }
                Err(e) if e.is_outage() => return Err(e),
                // The link leads to a directory, or nowhere.
                _ => {}
            }
        }
        Ok(())
    }
}
