//! One bucket on disk: its objects, their ordered index, and the locks of the keys.
//!
//! ```text
//! <bucket>/objects/<0..f>/<sha-256 of the key>   one object each (format.rs)
//! <bucket>/tmp/<n>                               bodies that are being received
//! <bucket>/uploads/<id>/…                        multipart uploads (uploads.rs)
//! ```
//!
//! With hashed names, 'a', 'a/' and 'a/b' can be three objects. A mutation takes its key's lock,
//! checks its condition against the index, renames or unlinks the file, and syncs the folder. Only
//! then it changes the index and replies. So conditions are atomic, and acknowledged changes
//! survive a power cut. Each mutation runs in a task of its own, so it completes even if the client
//! disconnects. The index has each key, etag, size and time in memory (about 200 bytes per key).

use std::{
    collections::{BTreeMap, HashSet},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock},
};

use ebb_http::conditions::check_write;
use s3s::{S3Error, S3Result, dto::ETagCondition, s3_error};
use sha2::{Digest, Sha256};
use tokio::sync::OwnedMutexGuard;

use super::{
    durable::{SharedDirSync, run_blocking, sync_dir},
    format::{self, FormatError, Head},
    internal,
    listing::{Page, Query, page},
    stage::{StagedFile, Staging},
    uploads::Uploads,
};

/// Number of folders over which a bucket's object files are spread. It is small, so that concurrent
/// small PUTs often share one directory fsync.
const OBJECT_FOLDER_COUNT: usize = 16;
const KEY_LOCK_COUNT: usize = 1024;
/// Number of threads that read the headers of all object files when the server starts.
const SCAN_THREADS: usize = 4;

/// An object's entry in the bucket's in-memory index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) etag: Arc<str>,
    pub(super) size: u64,
    pub(super) modified_ns: i64,
}

impl From<&Head> for Entry {
    fn from(head: &Head) -> Self {
        let etag = Arc::from(head.etag.as_str());
        Self { etag, size: head.size, modified_ns: head.modified_ns }
    }
}

/// An open object. It stays readable and unchanged, whatever happens to its key.
pub(super) struct OpenObject {
    pub(super) file: File,
    pub(super) head: Head,
    /// The offset in the file at which the object's body begins, after the header.
    pub(super) offset: u64,
}

type Index = BTreeMap<Vec<u8>, Entry>;

pub(super) struct BucketStore {
    pub(super) name: String,
    pub(super) created_ns: i64,
    objects: PathBuf,
    index: RwLock<Index>,
    /// Names of the object files that have an invalid header. Requests for their keys get an error,
    /// and not "no such key".
    damaged: Mutex<HashSet<String>>,
    locks: Vec<Arc<tokio::sync::Mutex<()>>>,
    folders: Vec<SharedDirSync>,
    pub(super) staging: Staging,
    pub(super) uploads: Uploads,
}

struct KeyLocation {
    name: String,
    folder: usize,
    lock: usize,
}

fn location_of_key(key: &str) -> KeyLocation {
    let digest = Sha256::digest(key.as_bytes());
    KeyLocation {
        name: hex::encode(digest),
        folder: usize::from(digest[0] >> 4),
        lock: (usize::from(digest[1]) << 8 | usize::from(digest[2])) % KEY_LOCK_COUNT,
    }
}

fn folder_name(folder: usize) -> String {
    format!("{folder:x}")
}

/// Creates a bucket with its folders under a temporary name, and renames it when it is complete.
pub(super) fn create(root: &Path, name: &str) -> io::Result<()> {
    let new = root.join(format!(".new-{name}"));
    if new.exists() {
        fs::remove_dir_all(&new)?;
    }
    let objects = new.join("objects");
    for folder in 0..OBJECT_FOLDER_COUNT {
        fs::create_dir_all(objects.join(folder_name(folder)))?;
    }
    fs::create_dir(new.join("tmp"))?;
    fs::create_dir(new.join("uploads"))?;
    sync_dir(&objects)?;
    sync_dir(&new)?;
    fs::rename(&new, root.join(name))?;
    sync_dir(root)
}

#[derive(Default)]
struct FolderScan {
    index: Index,
    damaged: HashSet<String>,
    /// The key and upload id of each object that was created by a multipart upload.
    completed: HashSet<(String, String)>,
}

fn scan_folder(objects: &Path, folder: usize) -> io::Result<FolderScan> {
    let mut found = FolderScan::default();
    for entry in fs::read_dir(objects.join(folder_name(folder)))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let read = File::open(&path).map_err(FormatError::from).and_then(|f| format::read(&f));
        match read {
            Ok((head, _)) if location_of_key(&head.key).name == name => {
                if let Some(upload) = &head.upload {
                    found.completed.insert((head.key.clone(), upload.clone()));
                }
                found.index.insert(head.key.clone().into_bytes(), Entry::from(&head));
            }
            Ok((head, _)) => {
                tracing::error!(path = %path.display(), key = head.key, "object file with a wrong name, not served");
                found.damaged.insert(name);
            }
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "damaged object file, not served");
                found.damaged.insert(name);
            }
        }
    }
    Ok(found)
}

impl BucketStore {
    /// Opens a bucket's directory: builds the index from the headers of all object files, and
    /// removes what a crash left behind. Blocks the thread.
    pub(super) fn open(dir: &Path, name: &str) -> io::Result<Self> {
        let objects = dir.join("objects");
        let scans: Vec<io::Result<Vec<FolderScan>>> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..SCAN_THREADS)
                .map(|thread| {
                    let objects = &objects;
                    scope.spawn(move || {
                        (thread..OBJECT_FOLDER_COUNT)
                            .step_by(SCAN_THREADS)
                            .map(|folder| scan_folder(objects, folder))
                            .collect()
                    })
                })
                .collect();
            threads
                .into_iter()
                .map(|t| t.join().unwrap_or_else(|_| Err(io::Error::other("a scan panicked"))))
                .collect()
        });
        let mut all = FolderScan::default();
        for scans in scans {
            for mut scan in scans? {
                all.index.append(&mut scan.index);
                all.damaged.extend(scan.damaged);
                all.completed.extend(scan.completed);
            }
        }
        let created = fs::metadata(dir)?.modified()?;
        Ok(Self {
            name: name.to_owned(),
            created_ns: ebb_bucket::Timestamp::from(created).0,
            index: RwLock::new(all.index),
            damaged: Mutex::new(all.damaged),
            locks: (0..KEY_LOCK_COUNT).map(|_| Arc::default()).collect(),
            folders: (0..OBJECT_FOLDER_COUNT)
                .map(|folder| SharedDirSync::new(objects.join(folder_name(folder))))
                .collect(),
            objects,
            staging: Staging::open(dir.join("tmp"))?,
            uploads: Uploads::open(dir.join("uploads"), &all.completed)?,
        })
    }

    fn path(&self, place: &KeyLocation) -> PathBuf {
        self.objects.join(folder_name(place.folder)).join(&place.name)
    }

    async fn lock(&self, place: &KeyLocation) -> OwnedMutexGuard<()> {
        Arc::clone(&self.locks[place.lock]).lock_owned().await
    }

    fn damaged(&self) -> MutexGuard<'_, HashSet<String>> {
        self.damaged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn damaged_count(&self) -> usize {
        self.damaged().len()
    }

    /// The key's entry in the index. An error if the key's file is damaged.
    fn index_entry(&self, key: &str, place: &KeyLocation) -> S3Result<Option<Entry>> {
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        match index.get(key.as_bytes()) {
            Some(entry) => Ok(Some(entry.clone())),
            None if self.damaged().contains(&place.name) => Err(damaged(key)),
            None => Ok(None),
        }
    }

    fn check_conditions(
        &self,
        key: &str,
        place: &KeyLocation,
        if_match: Option<&ETagCondition>,
        if_none_match: Option<&ETagCondition>,
    ) -> S3Result<()> {
        if if_match.is_none() && if_none_match.is_none() {
            // Without a condition nothing is checked, so that a damaged object can be replaced or
            // deleted.
            return Ok(());
        }
        let current = self.index_entry(key, place)?;
        check_write(current.as_ref().map(|e| &*e.etag), if_match, if_none_match)
    }

    /// Checks a write's If-Match and If-None-Match early, to avoid work for a request that would be
    /// refused. `commit` checks them again, and only that result counts.
    pub(super) async fn precheck(
        &self,
        key: &str,
        if_match: Option<&ETagCondition>,
        if_none_match: Option<&ETagCondition>,
    ) -> S3Result<()> {
        let place = location_of_key(key);
        let _guard = self.lock(&place).await;
        self.check_conditions(key, &place, if_match, if_none_match)
    }

    /// Renames a fully written temporary file into place as the object of its key, if the request's
    /// If-Match and If-None-Match hold. Returns when that is durable.
    pub(super) async fn commit(
        self: &Arc<Self>,
        staged: StagedFile,
        if_match: Option<ETagCondition>,
        if_none_match: Option<ETagCondition>,
    ) -> S3Result<Entry> {
        let this = Arc::clone(self);
        run_to_completion(async move {
            let key = staged.head.key.clone();
            let place = location_of_key(&key);
            let _guard = this.lock(&place).await;
            this.check_conditions(&key, &place, if_match.as_ref(), if_none_match.as_ref())?;
            let path = this.path(&place);
            let head = run_blocking(move || staged.rename(&path))
                .await
                .map_err(|e| internal("name an object", e))?;
            this.folders[place.folder].sync().await.map_err(|e| internal("sync a folder", e))?;
            let entry = Entry::from(&head);
            let mut index = this.index.write().unwrap_or_else(PoisonError::into_inner);
            index.insert(key.into_bytes(), entry.clone());
            this.damaged().remove(&place.name);
            Ok(entry)
        })
        .await
    }

    /// Durably deletes the object at a key, if `if_match` holds. Returns `false` if there was no
    /// object.
    pub(super) async fn remove(
        self: &Arc<Self>,
        key: String,
        if_match: Option<ETagCondition>,
    ) -> S3Result<bool> {
        let this = Arc::clone(self);
        run_to_completion(async move {
            let place = location_of_key(&key);
            let _guard = this.lock(&place).await;
            this.check_conditions(&key, &place, if_match.as_ref(), None)?;
            let path = this.path(&place);
            let existed = run_blocking(move || match fs::remove_file(&path) {
                Ok(()) => Ok(true),
                Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
                Err(e) => Err(e),
            })
            .await
            .map_err(|e| internal("delete an object", e))?;
            // Syncs also if there was no object: an earlier unlink may have failed to sync.
            this.folders[place.folder].sync().await.map_err(|e| internal("sync a folder", e))?;
            let mut index = this.index.write().unwrap_or_else(PoisonError::into_inner);
            index.remove(key.as_bytes());
            this.damaged().remove(&place.name);
            Ok(existed)
        })
        .await
    }

    /// Opens a key's object, and compares its header with the index.
    pub(super) async fn open_object(&self, key: &str) -> S3Result<OpenObject> {
        let place = location_of_key(key);
        let guard = self.lock(&place).await;
        let Some(entry) = self.index_entry(key, &place)? else {
            return Err(s3_error!(NoSuchKey, "The specified key does not exist."));
        };
        let path = self.path(&place);
        let wanted = key.to_owned();
        let opened = run_blocking(move || {
            let _guard = guard;
            let file = File::open(&path)?;
            match format::read(&file) {
                Ok((head, offset)) if head.key == wanted && *head.etag == *entry.etag => {
                    Ok(OpenObject { file, head, offset })
                }
                Ok(_) => Err(io::Error::other("the file does not match the index")),
                Err(e) => Err(io::Error::other(e)),
            }
        })
        .await;
        opened.map_err(|e| {
            tracing::error!(bucket = self.name, key, error = %e, "damaged object, not served");
            damaged(key)
        })
    }

    pub(super) fn list(&self, query: &Query<'_>) -> Page<Entry> {
        page(&self.index.read().unwrap_or_else(PoisonError::into_inner), query)
    }
}

fn damaged(key: &str) -> S3Error {
    s3_error!(InternalError, "the object of '{key}' is damaged on disk; see the server's log")
}

/// Runs a change in a task of its own, so that it completes even if the client disconnects.
pub(super) async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = S3Result<T>> + Send + 'static,
) -> S3Result<T> {
    match tokio::spawn(work).await {
        Ok(result) => result,
        Err(e) => Err(internal("finish a request", io::Error::other(e))),
    }
}
