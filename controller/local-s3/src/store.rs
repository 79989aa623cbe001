//! The directory of an embedded S3 server: its lock, its format file, and its buckets.
//!
//! ```text
//! DIR/LOCK        locked while a server runs here
//! DIR/FORMAT      "ebb-s3 1"
//! DIR/<bucket>/…  one bucket (see bucket.rs)
//! ```
//!
//! Only one server may use the directory at a time, because the locks of the S3 keys are in that
//! server's memory.

use std::{
    collections::BTreeMap,
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, RwLock},
    time::{Duration, Instant},
};

use s3s::{S3Result, s3_error};

use super::{
    ServerError,
    bucket::{self, BucketStore},
    durable::{run_blocking, sync_dir},
    logged_internal_error,
};

const FORMAT_FILE_CONTENT: &str = "ebb-s3 1\n";
/// How long a starting server waits for the directory's lock, which a server that is just exiting
/// may still hold.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Store {
    dir: PathBuf,
    buckets: RwLock<BTreeMap<String, Arc<BucketStore>>>,
    /// Held while a bucket is created.
    bucket_creation_lock: Arc<tokio::sync::Mutex<()>>,
    _dir_lock_file: File,
}

fn lock_server_dir(dir: &Path) -> Result<File, ServerError> {
    let path = dir.join("LOCK");
    let failed = |source| ServerError::Directory { dir: dir.to_owned(), source };
    let file = File::options().create(true).write(true).truncate(false).open(&path);
    let file = file.map_err(failed)?;
    let begun = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(e)) => return Err(failed(e)),
            Err(TryLockError::WouldBlock) if begun.elapsed() > LOCK_TIMEOUT => {
                return Err(ServerError::InUse { dir: dir.to_owned() });
            }
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

impl Store {
    /// Opens or creates the embedded S3 server's directory `dir`, and loads the index of each
    /// bucket in it. Also creates the buckets in `wanted` that don't exist yet. Blocks the thread.
    pub(super) fn open_and_create_buckets(
        dir: &Path,
        wanted: &[String],
    ) -> Result<Self, ServerError> {
        let failed = |source| ServerError::Directory { dir: dir.to_owned(), source };
        // Mode 0700 on the top directory is what keeps other users from reading the object files
        // below it.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
        let lock = lock_server_dir(dir)?;
        let mark = dir.join("FORMAT");
        match fs::read_to_string(&mark) {
            Ok(text) if text == FORMAT_FILE_CONTENT => {}
            Ok(text) => {
                return Err(ServerError::Format { dir: dir.to_owned(), found: text });
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                fs::write(dir.join("FORMAT.new"), FORMAT_FILE_CONTENT).map_err(failed)?;
                File::open(dir.join("FORMAT.new")).and_then(|f| f.sync_all()).map_err(failed)?;
                fs::rename(dir.join("FORMAT.new"), &mark).map_err(failed)?;
                sync_dir(dir).map_err(failed)?;
            }
            Err(e) => return Err(failed(e)),
        }
        let mut buckets = BTreeMap::new();
        for entry in fs::read_dir(dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if !entry.file_type().map_err(failed)?.is_dir() || name.starts_with('.') {
                continue;
            }
            let bucket = BucketStore::open(&entry.path(), &name).map_err(failed)?;
            buckets.insert(name, Arc::new(bucket));
        }
        for name in wanted {
            if !s3s::path::check_bucket_name(name) {
                return Err(ServerError::BucketName { name: name.clone() });
            }
            if !buckets.contains_key(name) {
                bucket::create(dir, name).map_err(failed)?;
                let bucket = BucketStore::open(&dir.join(name), name).map_err(failed)?;
                buckets.insert(name.clone(), Arc::new(bucket));
            }
        }
        Ok(Self {
            dir: dir.to_owned(),
            buckets: RwLock::new(buckets),
            bucket_creation_lock: Arc::default(),
            _dir_lock_file: lock,
        })
    }

    pub(super) fn bucket(&self, name: &str) -> S3Result<Arc<BucketStore>> {
        let buckets = self.buckets.read().unwrap_or_else(PoisonError::into_inner);
        buckets.get(name).cloned().ok_or_else(|| s3_error!(NoSuchBucket))
    }

    pub(super) fn buckets(&self) -> Vec<Arc<BucketStore>> {
        let buckets = self.buckets.read().unwrap_or_else(PoisonError::into_inner);
        buckets.values().cloned().collect()
    }

    pub(super) async fn create_bucket(self: &Arc<Self>, name: String) -> S3Result<()> {
        let this = Arc::clone(self);
        bucket::run_to_completion(async move {
            let _guard = this.bucket_creation_lock.lock().await;
            if this.bucket(&name).is_ok() {
                return Err(s3_error!(BucketAlreadyOwnedByYou));
            }
            let (dir, wanted) = (this.dir.clone(), name.clone());
            let new = run_blocking(move || {
                bucket::create(&dir, &wanted)?;
                BucketStore::open(&dir.join(&wanted), &wanted)
            })
            .await
            .map_err(|e| logged_internal_error("create a bucket", e))?;
            let mut buckets = this.buckets.write().unwrap_or_else(PoisonError::into_inner);
            buckets.insert(name, Arc::new(new));
            Ok(())
        })
        .await
    }
}
