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

use ebb_http::conditions::check_write_preconditions;
use s3s::{S3Error, S3Result, dto::ETagCondition, s3_error};
use sha2::{Digest, Sha256};
use tokio::sync::OwnedMutexGuard;

use super::{
    durable::{DirFsyncBatcher, run_blocking, sync_dir},
    format::{self, ObjectFileHeader, ObjectFileHeaderError},
    listing::{ListingPage, ListingQuery, list_page},
    logged_internal_error, requester,
    stage::{StagedFile, StagingDir},
    uploads::MultipartUploads,
};

/// Number of folders over which a bucket's object files are spread. It is small, so that concurrent
/// small PUTs often share one directory fsync.
const OBJECT_SUBDIR_COUNT: usize = 16;
const KEY_LOCK_COUNT: usize = 1024;
/// Number of threads that read the headers of all object files when the server starts.
const SCAN_THREADS: usize = 4;

/// An object's entry in the bucket's in-memory index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ObjectIndexEntry {
    pub(super) etag: Arc<str>,
    pub(super) size: u64,
    pub(super) modified_ns: i64,
}

impl From<&ObjectFileHeader> for ObjectIndexEntry {
    fn from(head: &ObjectFileHeader) -> Self {
        let etag = Arc::from(head.etag.as_str());
        Self { etag, size: head.size, modified_ns: head.modified_ns }
    }
}

/// An open object. It stays readable and unchanged, whatever happens to its key.
pub(super) struct OpenObject {
    pub(super) file: File,
    pub(super) header: ObjectFileHeader,
    /// The offset in the file at which the object's body begins, after the header.
    pub(super) body_offset: u64,
}

type ObjectsByKey = BTreeMap<Vec<u8>, ObjectIndexEntry>;

pub(super) struct BucketStore {
    pub(super) name: String,
    pub(super) created_ns: i64,
    objects_dir: PathBuf,
    index: RwLock<ObjectsByKey>,
    /// Names of the object files that have an invalid header, or a name that doesn't match their
    /// key. Reads and conditional writes of their keys get an error, and not "no such key".
    damaged_object_files: Mutex<HashSet<String>>,
    locks_by_key_hash: Vec<Arc<tokio::sync::Mutex<()>>>,
    subdir_syncers: Vec<DirFsyncBatcher>,
    pub(super) staging: StagingDir,
    pub(super) uploads: MultipartUploads,
}

struct KeyLocation {
    file_name: String,
    subdir_index: usize,
    lock_index: usize,
}

fn location_of_key(key: &str) -> KeyLocation {
    let digest = Sha256::digest(key.as_bytes());
    KeyLocation {
        file_name: hex::encode(digest),
        subdir_index: usize::from(digest[0] >> 4),
        lock_index: (usize::from(digest[1]) << 8 | usize::from(digest[2])) % KEY_LOCK_COUNT,
    }
}

fn object_subdir_name(subdir_index: usize) -> String {
    format!("{subdir_index:x}")
}

/// Creates a bucket with its folders under a temporary name, and renames it when it is complete.
pub(super) fn create(root: &Path, name: &str) -> io::Result<()> {
    let new = root.join(format!(".new-{name}"));
    if new.exists() {
        fs::remove_dir_all(&new)?;
    }
    let objects = new.join("objects");
    for folder in 0..OBJECT_SUBDIR_COUNT {
        fs::create_dir_all(objects.join(object_subdir_name(folder)))?;
    }
    fs::create_dir(new.join("tmp"))?;
    fs::create_dir(new.join("uploads"))?;
    sync_dir(&objects)?;
    sync_dir(&new)?;
    fs::rename(&new, root.join(name))?;
    sync_dir(root)
}

#[derive(Default)]
struct SubdirScan {
    index: ObjectsByKey,
    damaged_object_files: HashSet<String>,
    /// The key and upload id of each object that was created by a multipart upload.
    multipart_object_keys_and_upload_ids: HashSet<(String, String)>,
}

fn scan_object_subdir(objects: &Path, folder: usize) -> io::Result<SubdirScan> {
    let mut found = SubdirScan::default();
    for entry in fs::read_dir(objects.join(object_subdir_name(folder)))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let read = File::open(&path)
            .map_err(ObjectFileHeaderError::from)
            .and_then(|f| format::read_header_and_body_offset(&f));
        match read {
            Ok((head, _)) if location_of_key(&head.key).file_name == name => {
                if let Some(upload) = &head.upload {
                    found
                        .multipart_object_keys_and_upload_ids
                        .insert((head.key.clone(), upload.clone()));
                }
                found.index.insert(head.key.clone().into_bytes(), ObjectIndexEntry::from(&head));
            }
            Ok((head, _)) => {
                tracing::error!(path = %path.display(), key = head.key, "object file with a wrong name, not served");
                found.damaged_object_files.insert(name);
            }
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "unreadable object file, not served");
                found.damaged_object_files.insert(name);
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
        let scans: Vec<io::Result<Vec<SubdirScan>>> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..SCAN_THREADS)
                .map(|thread| {
                    let objects = &objects;
                    scope.spawn(move || {
                        (thread..OBJECT_SUBDIR_COUNT)
                            .step_by(SCAN_THREADS)
                            .map(|folder| scan_object_subdir(objects, folder))
                            .collect()
                    })
                })
                .collect();
            threads
                .into_iter()
                .map(|t| t.join().unwrap_or_else(|_| Err(io::Error::other("a scan panicked"))))
                .collect()
        });
        let mut all = SubdirScan::default();
        for scans in scans {
            for mut scan in scans? {
                all.index.append(&mut scan.index);
                all.damaged_object_files.extend(scan.damaged_object_files);
                all.multipart_object_keys_and_upload_ids
                    .extend(scan.multipart_object_keys_and_upload_ids);
            }
        }
        let created = fs::metadata(dir)?.modified()?;
        Ok(Self {
            name: name.to_owned(),
            created_ns: ebb_bucket::TimestampNanos::from(created).0,
            index: RwLock::new(all.index),
            damaged_object_files: Mutex::new(all.damaged_object_files),
            locks_by_key_hash: (0..KEY_LOCK_COUNT).map(|_| Arc::default()).collect(),
            subdir_syncers: (0..OBJECT_SUBDIR_COUNT)
                .map(|folder| DirFsyncBatcher::new(objects.join(object_subdir_name(folder))))
                .collect(),
            objects_dir: objects,
            staging: StagingDir::open(dir.join("tmp"))?,
            uploads: MultipartUploads::recover_open_uploads(
                dir.join("uploads"),
                &all.multipart_object_keys_and_upload_ids,
            )?,
        })
    }

    fn object_file_path(&self, key_location: &KeyLocation) -> PathBuf {
        self.objects_dir
            .join(object_subdir_name(key_location.subdir_index))
            .join(&key_location.file_name)
    }

    async fn lock_key(&self, key_location: &KeyLocation) -> OwnedMutexGuard<()> {
        Arc::clone(&self.locks_by_key_hash[key_location.lock_index]).lock_owned().await
    }

    fn lock_damaged_object_files(&self) -> MutexGuard<'_, HashSet<String>> {
        self.damaged_object_files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn damaged_object_count(&self) -> usize {
        self.lock_damaged_object_files().len()
    }

    /// The key's entry in the index. An error if the key's file is damaged.
    fn find_index_entry(
        &self,
        key: &str,
        key_location: &KeyLocation,
    ) -> S3Result<Option<ObjectIndexEntry>> {
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        match index.get(key.as_bytes()) {
            Some(entry) => Ok(Some(entry.clone())),
            None if self.lock_damaged_object_files().contains(&key_location.file_name) => {
                Err(damaged_object_error(key))
            }
            None => Ok(None),
        }
    }

    fn check_preconditions(
        &self,
        key: &str,
        key_location: &KeyLocation,
        if_match: Option<&ETagCondition>,
        if_none_match: Option<&ETagCondition>,
    ) -> S3Result<()> {
        if if_match.is_none() && if_none_match.is_none() {
            // Without a condition nothing is checked, so that a damaged object can be replaced or
            // deleted.
            return Ok(());
        }
        let current = self.find_index_entry(key, key_location)?;
        check_write_preconditions(current.as_ref().map(|e| &*e.etag), if_match, if_none_match)
    }

    /// Checks a write's If-Match and If-None-Match early, to avoid work for a request that would be
    /// refused. `commit_staged_object` checks them again, and only that result counts.
    pub(super) async fn check_preconditions_early(
        &self,
        key: &str,
        if_match: Option<&ETagCondition>,
        if_none_match: Option<&ETagCondition>,
    ) -> S3Result<()> {
        let key_location = location_of_key(key);
        let _guard = self.lock_key(&key_location).await;
        self.check_preconditions(key, &key_location, if_match, if_none_match)
    }

    /// Stores an object by renaming its fully written temporary file into place, if the request's
    /// If-Match and If-None-Match hold. Returns when the rename is durable.
    pub(super) async fn commit_staged_object(
        self: &Arc<Self>,
        staged: StagedFile,
        if_match: Option<ETagCondition>,
        if_none_match: Option<ETagCondition>,
    ) -> S3Result<ObjectIndexEntry> {
        let this = Arc::clone(self);
        run_to_completion(async move {
            let key = staged.header.key.clone();
            let key_location = location_of_key(&key);
            let _guard = this.lock_key(&key_location).await;
            this.check_preconditions(
                &key,
                &key_location,
                if_match.as_ref(),
                if_none_match.as_ref(),
            )?;
            requester::ensure_client_waits().await?;
            let path = this.object_file_path(&key_location);
            let head = run_blocking(move || staged.rename_into_place(&path))
                .await
                .map_err(|e| logged_internal_error("name an object", e))?;
            this.subdir_syncers[key_location.subdir_index]
                .sync()
                .await
                .map_err(|e| logged_internal_error("sync a folder", e))?;
            let entry = ObjectIndexEntry::from(&head);
            let mut index = this.index.write().unwrap_or_else(PoisonError::into_inner);
            index.insert(key.into_bytes(), entry.clone());
            this.lock_damaged_object_files().remove(&key_location.file_name);
            Ok(entry)
        })
        .await
    }

    /// Durably deletes the object at a key, if `if_match` holds. Returns `false` if there was no
    /// object.
    pub(super) async fn delete_object(
        self: &Arc<Self>,
        key: String,
        if_match: Option<ETagCondition>,
    ) -> S3Result<bool> {
        let this = Arc::clone(self);
        run_to_completion(async move {
            let key_location = location_of_key(&key);
            let _guard = this.lock_key(&key_location).await;
            this.check_preconditions(&key, &key_location, if_match.as_ref(), None)?;
            requester::ensure_client_waits().await?;
            let path = this.object_file_path(&key_location);
            let existed = run_blocking(move || match fs::remove_file(&path) {
                Ok(()) => Ok(true),
                Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
                Err(e) => Err(e),
            })
            .await
            .map_err(|e| logged_internal_error("delete an object", e))?;
            // Sync the directory even if the object's file didn't exist. An earlier delete may have
            // unlinked the file and then failed to sync.
            this.subdir_syncers[key_location.subdir_index]
                .sync()
                .await
                .map_err(|e| logged_internal_error("sync a folder", e))?;
            let mut index = this.index.write().unwrap_or_else(PoisonError::into_inner);
            index.remove(key.as_bytes());
            this.lock_damaged_object_files().remove(&key_location.file_name);
            Ok(existed)
        })
        .await
    }

    /// Opens a key's object, and compares its header with the index.
    pub(super) async fn open_object(&self, key: &str) -> S3Result<OpenObject> {
        let key_location = location_of_key(key);
        let guard = self.lock_key(&key_location).await;
        let Some(entry) = self.find_index_entry(key, &key_location)? else {
            return Err(s3_error!(NoSuchKey, "The specified key does not exist."));
        };
        let path = self.object_file_path(&key_location);
        let wanted = key.to_owned();
        let opened = run_blocking(move || {
            let _guard = guard;
            let file = File::open(&path)?;
            match format::read_header_and_body_offset(&file) {
                Ok((header, body_offset))
                    if header.key == wanted && *header.etag == *entry.etag =>
                {
                    Ok(OpenObject { file, header, body_offset })
                }
                Ok(_) => Err(io::Error::other("the file does not match the index")),
                Err(e) => Err(io::Error::other(e)),
            }
        })
        .await;
        opened.map_err(|e| {
            tracing::error!(bucket = self.name, key, error = %e, "unreadable object, not served");
            damaged_object_error(key)
        })
    }

    pub(super) fn list(&self, query: &ListingQuery<'_>) -> ListingPage<ObjectIndexEntry> {
        list_page(&self.index.read().unwrap_or_else(PoisonError::into_inner), query)
    }
}

fn damaged_object_error(key: &str) -> S3Error {
    s3_error!(InternalError, "the object of '{key}' can't be read from disk; see the server's log")
}

/// Runs a change in a task of its own, so that it completes even if the client disconnects.
pub(super) async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = S3Result<T>> + Send + 'static,
) -> S3Result<T> {
    match tokio::spawn(requester::inherit(work)).await {
        Ok(result) => result,
        Err(e) => Err(logged_internal_error("finish a request", io::Error::other(e))),
    }
}
