//! Multipart uploads on disk. Each upload is a directory with one file per part. Every change is
//! durable before the reply.
//!
//! ```text
//! uploads/<id>/upload   key, metadata, start time (a header without body, format.rs)
//! uploads/<id>/<n>      part n
//! ```
//!
//! Every change of an upload takes that upload's lock, so a part, a Complete and an Abort never
//! overlap.
//!
//! At startup the server removes two kinds of leftover directories:
//!
//! - those without an `upload` file, because the upload was never acknowledged or was aborted
//! - those of uploads whose object is already complete

use std::{
    collections::{BTreeMap, HashSet},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use md5::{Digest, Md5};
use s3s::{
    S3Result,
    dto::{ETagCondition, MultipartUploadId},
    s3_error,
};

use super::{
    bucket::{BucketStore, ObjectIndexEntry, run_to_completion},
    durable::{DirFsyncBatcher, run_blocking, sync_dir},
    format::{self, ObjectFileHeader},
    logged_internal_error,
    stage::{CopyBodySource, StagedFile},
};
use ebb_bucket::{PART_BYTES_MIN, PART_NUMBER_MAX};

const UPLOAD_HEADER_FILE_NAME: &str = "upload";

/// The open multipart uploads, sorted by key and then upload id, as ListMultipartUploads returns
/// them.
type UploadsByKeyAndId = BTreeMap<(String, String), Arc<OpenMultipartUpload>>;

pub(super) struct MultipartUploads {
    dir: PathBuf,
    dir_syncer: DirFsyncBatcher,
    open_uploads: Mutex<UploadsByKeyAndId>,
}

pub(super) struct OpenMultipartUpload {
    pub(super) id: String,
    /// The key, metadata and HTTP headers that the S3 object will get when this upload is
    /// completed. Its `modified_ns` is the time when the upload began.
    pub(super) object_header: ObjectFileHeader,
    dir: PathBuf,
    dir_syncer: DirFsyncBatcher,
    state: tokio::sync::Mutex<UploadState>,
}

struct UploadState {
    /// Whether the multipart upload is still open: false once it is completed or aborted.
    accepts_parts: bool,
    parts: BTreeMap<u32, ObjectIndexEntry>,
}

fn part_file_name(number: u32) -> String {
    format!("{number:05}")
}

impl MultipartUploads {
    /// Loads a bucket's open multipart uploads from disk, and deletes those in `completed`, which
    /// has the key and upload id of each finished object. Blocks the thread.
    pub(super) fn recover_open_uploads(
        dir: PathBuf,
        completed: &HashSet<(String, String)>,
    ) -> io::Result<Self> {
        let mut open = UploadsByKeyAndId::new();
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            let id = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            match OpenMultipartUpload::load(&path, &id) {
                Ok(upload)
                    if !completed.contains(&(upload.object_header.key.clone(), id.clone())) =>
                {
                    open.insert((upload.object_header.key.clone(), id), Arc::new(upload));
                }
                Ok(_) => fs::remove_dir_all(&path)?,
                Err(_) if !path.join(UPLOAD_HEADER_FILE_NAME).exists() => {
                    fs::remove_dir_all(&path)?
                }
                // Keep the damaged folder for an operator to inspect, because the upload was
                // acknowledged to a client.
                Err(error) => tracing::error!(path = %path.display(), %error, "damaged upload"),
            }
        }
        sync_dir(&dir)?;
        Ok(Self {
            dir_syncer: DirFsyncBatcher::new(dir.clone()),
            dir,
            open_uploads: Mutex::new(open),
        })
    }

    fn lock_open_uploads(&self) -> MutexGuard<'_, UploadsByKeyAndId> {
        self.open_uploads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn find(
        &self,
        key: &str,
        id: &MultipartUploadId,
    ) -> S3Result<Arc<OpenMultipartUpload>> {
        let found = self.lock_open_uploads().get(&(key.to_owned(), id.clone())).cloned();
        found.ok_or_else(|| s3_error!(NoSuchUpload))
    }

    /// Returns up to `max` open multipart uploads with this key prefix, after the marker `after`,
    /// and whether more follow.
    pub(super) fn list(
        &self,
        prefix: &str,
        after: Option<(String, Option<String>)>,
        max: usize,
    ) -> (Vec<Arc<OpenMultipartUpload>>, bool) {
        let table = self.lock_open_uploads();
        let is_after = |(key, id): &(String, String)| match &after {
            None => true,
            Some((marker, None)) => key > marker,
            Some((marker, Some(last))) => key > marker || (key == marker && id > last),
        };
        let mut matching =
            table.iter().filter(|(at, _)| at.0.starts_with(prefix) && is_after(at)).map(|(_, u)| u);
        let page: Vec<_> = matching.by_ref().take(max).cloned().collect();
        let more = max > 0 && matching.next().is_some();
        (page, more)
    }
}

impl OpenMultipartUpload {
    fn load(dir: &Path, id: &str) -> Result<Self, format::ObjectFileHeaderError> {
        let (head, _) =
            format::read_header_and_body_offset(&File::open(dir.join(UPLOAD_HEADER_FILE_NAME))?)?;
        let mut parts = BTreeMap::new();
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let Ok(number) = name.parse() else { continue };
            match File::open(&path)
                .map_err(Into::into)
                .and_then(|file| format::read_header_and_body_offset(&file))
            {
                Ok((part, _)) => {
                    parts.insert(number, ObjectIndexEntry::from(&part));
                }
                // Skip the damaged part. A CompleteMultipartUpload that names it will be refused.
                Err(error) => tracing::error!(path = %path.display(), %error, "damaged part"),
            }
        }
        Ok(Self::new(dir.to_owned(), id.to_owned(), head, parts))
    }

    fn new(
        dir: PathBuf,
        id: String,
        object_header: ObjectFileHeader,
        parts: BTreeMap<u32, ObjectIndexEntry>,
    ) -> Self {
        let dir_syncer = DirFsyncBatcher::new(dir.clone());
        Self {
            id,
            object_header,
            dir,
            dir_syncer,
            state: tokio::sync::Mutex::new(UploadState { accepts_parts: true, parts }),
        }
    }

    /// Locks the upload's state. Fails if the upload was completed or aborted.
    async fn lock_if_open(&self) -> S3Result<tokio::sync::MutexGuard<'_, UploadState>> {
        let state = self.state.lock().await;
        if state.accepts_parts { Ok(state) } else { Err(s3_error!(NoSuchUpload)) }
    }

    /// Returns the parts uploaded so far, sorted by part number.
    pub(super) async fn parts(&self) -> S3Result<Vec<(u32, ObjectIndexEntry)>> {
        let state = self.lock_if_open().await?;
        Ok(state.parts.iter().map(|(n, e)| (*n, e.clone())).collect())
    }

    /// Durably renames a fully written temporary file into place as part `number`. Replaces an
    /// earlier part with that number.
    pub(super) async fn put_part(
        self: Arc<Self>,
        number: u32,
        staged: StagedFile,
    ) -> S3Result<ObjectIndexEntry> {
        run_to_completion(async move {
            let mut state = self.lock_if_open().await?;
            let path = self.dir.join(part_file_name(number));
            let head = run_blocking(move || staged.rename_into_place(&path))
                .await
                .map_err(|e| logged_internal_error("name a part", e))?;
            self.dir_syncer.sync().await.map_err(|e| logged_internal_error("sync an upload", e))?;
            let entry = ObjectIndexEntry::from(&head);
            state.parts.insert(number, entry.clone());
            Ok(entry)
        })
        .await
    }

    /// Returns the parts that a CompleteMultipartUpload names, after checking their order, etags
    /// and minimum sizes.
    fn validate_named_parts(
        state: &UploadState,
        named: &[(u32, Option<String>)],
    ) -> S3Result<Vec<(u32, ObjectIndexEntry)>> {
        if named.is_empty() {
            return Err(s3_error!(MalformedXML, "a Complete must name at least one part"));
        }
        let mut chosen: Vec<(u32, ObjectIndexEntry)> = Vec::with_capacity(named.len());
        for (at, (number, etag)) in named.iter().enumerate() {
            if chosen.last().is_some_and(|(before, _)| before >= number) {
                return Err(s3_error!(InvalidPartOrder));
            }
            let part = state.parts.get(number);
            let same = |p: &&ObjectIndexEntry| etag.as_ref().is_some_and(|etag| **etag == *p.etag);
            let Some(part) = part.filter(same) else {
                return Err(s3_error!(InvalidPart, "part {number} is missing or has another etag"));
            };
            if at + 1 < named.len() && part.size < PART_BYTES_MIN {
                let size = part.size;
                return Err(s3_error!(EntityTooSmall, "part {number} has only {size} bytes"));
            }
            chosen.push((*number, part.clone()));
        }
        Ok(chosen)
    }
}

/// Computes the etag of a multipart object as S3 does: the MD5 of the parts' MD5s, a dash, and the
/// number of parts.
fn multipart_etag(parts: &[(u32, ObjectIndexEntry)]) -> S3Result<String> {
    let mut md5 = Md5::new();
    for (_, part) in parts {
        let digest = hex::decode(&*part.etag)
            .map_err(|e| logged_internal_error("read a part's etag", io::Error::other(e)))?;
        md5.update(digest);
    }
    Ok(format!("{}-{}", hex::encode(md5.finalize()), parts.len()))
}

impl BucketStore {
    /// Durably creates a multipart upload, and returns its id. `head` has the key, metadata and
    /// headers of the future object.
    pub(super) async fn create_upload(
        self: &Arc<Self>,
        head: ObjectFileHeader,
    ) -> S3Result<String> {
        let mut random = [0u8; 16];
        getrandom::fill(&mut random)
            .map_err(|e| logged_internal_error("name an upload", io::Error::other(e)))?;
        let id = hex::encode(random);
        let this = Arc::clone(self);
        run_to_completion(async move {
            let dir = this.uploads.dir.join(&id);
            let staged = this.staging.stage_empty_object(head).await?;
            let new = dir.clone();
            let head = run_blocking(move || {
                fs::create_dir(&new)?;
                let head = staged.rename_into_place(&new.join(UPLOAD_HEADER_FILE_NAME))?;
                sync_dir(&new)?;
                Ok(head)
            })
            .await
            .map_err(|e| logged_internal_error("create an upload", e))?;
            this.uploads
                .dir_syncer
                .sync()
                .await
                .map_err(|e| logged_internal_error("sync the uploads", e))?;
            let at = (head.key.clone(), id.clone());
            let upload = Arc::new(OpenMultipartUpload::new(dir, id.clone(), head, BTreeMap::new()));
            this.uploads.lock_open_uploads().insert(at, upload);
            Ok(id)
        })
        .await
    }

    /// Completes a multipart upload: concatenates the parts in `named` into the object, if the
    /// request's If-Match and If-None-Match hold. After a refusal the upload stays open.
    pub(super) async fn complete_upload(
        self: &Arc<Self>,
        upload: Arc<OpenMultipartUpload>,
        named: Vec<(u32, Option<String>)>,
        modified_ns: i64,
        if_match: Option<ETagCondition>,
        if_none_match: Option<ETagCondition>,
    ) -> S3Result<ObjectIndexEntry> {
        debug_assert!(named.len() <= PART_NUMBER_MAX as usize);
        let this = Arc::clone(self);
        run_to_completion(async move {
            let mut state = upload.lock_if_open().await?;
            let chosen = OpenMultipartUpload::validate_named_parts(&state, &named)?;
            let key = &upload.object_header.key;
            this.check_preconditions_early(key, if_match.as_ref(), if_none_match.as_ref()).await?;
            let head = ObjectFileHeader {
                etag: multipart_etag(&chosen)?,
                modified_ns,
                upload: Some(upload.id.clone()),
                ..upload.object_header.clone()
            };
            let sources = chosen
                .into_iter()
                .map(|(number, part)| CopyBodySource::Part {
                    path: upload.dir.join(part_file_name(number)),
                    etag: part.etag,
                    size: part.size,
                })
                .collect();
            let staged = this.staging.copy_sources_to_staged_file(head, sources, false).await?;
            let entry = this.commit_staged_object(staged, if_match, if_none_match).await?;
            state.accepts_parts = false;
            this.delete_upload_files(&upload).await;
            Ok(entry)
        })
        .await
    }

    pub(super) async fn abort_upload(
        self: &Arc<Self>,
        upload: Arc<OpenMultipartUpload>,
    ) -> S3Result<()> {
        let this = Arc::clone(self);
        run_to_completion(async move {
            let mut state = upload.lock_if_open().await?;
            // Deleting the `upload` file is the commit point of the abort: a restart removes any
            // upload folder that lacks it.
            let dir = upload.dir.clone();
            run_blocking(move || {
                fs::remove_file(dir.join(UPLOAD_HEADER_FILE_NAME))?;
                sync_dir(&dir)
            })
            .await
            .map_err(|e| logged_internal_error("abort an upload", e))?;
            state.accepts_parts = false;
            this.delete_upload_files(&upload).await;
            Ok(())
        })
        .await
    }

    /// Deletes the files of an ended upload. What cannot be deleted is removed at the next start.
    async fn delete_upload_files(&self, upload: &OpenMultipartUpload) {
        self.uploads
            .lock_open_uploads()
            .remove(&(upload.object_header.key.clone(), upload.id.clone()));
        let dir = upload.dir.clone();
        if let Err(error) = run_blocking(move || fs::remove_dir_all(dir)).await {
            tracing::warn!(upload = upload.id, %error, "cannot delete the parts of an ended upload yet");
        }
    }
}
