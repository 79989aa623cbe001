//! Ebbtide for programs that use the crate [object_store](https://docs.rs/object_store) 0.14, such
//! as DataFusion.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use ebbtide::{Client, Config};
//! use ebbtide_object_store::EbbtideStore;
//! use object_store::{ObjectStoreExt, path::Path};
//!
//! let store = EbbtideStore::new(Client::connect(Config::from_env()?).await?);
//! store.put(&Path::from("tables/a.parquet"), "data".into()).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # DataFusion
//!
//! Pass the store, in an `Arc`, to `SessionContext::register_object_store` with a URL of your
//! choice, such as `ebbtide://files`. Then `ebbtide://files/tables/a.parquet` is the file
//! `tables/a.parquet`. DataFusion must use the same version of `object_store` as this crate.
//!
//! # What to expect
//!
//! - Each object is a file, and a mount shows it. So `a` and `a/b` can't both be objects:
//!   the second put fails with `Error::Generic`. Directories without objects give way to a put.
//! - A put is durable in the cluster when it returns. Outside jobs, the bucket gets it some seconds
//!   later, at the same key.
//! - Conditional gets and puts work. `PutMode::Update` needs the ETag.
//! - Tags are ignored. Puts with attributes, and gets of a version, fail with
//!   `Error::NotImplemented`.
//! - Deleting a missing object fails with `Error::NotFound`. A directory stays when its last object
//!   is deleted, and is still listed as a common prefix.
//! - Timeouts and a full cluster are `Error::Generic`, with an [`ebbtide::Error`] as the source.

pub use object_store;

use async_trait::async_trait;
use bytes::Bytes;
use ebbtide::{Client, ErrorKind, Kind, Meta, WriteOptions, Writer};
use futures::FutureExt;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    Attributes, CopyMode, CopyOptions, Error, Extensions, GetOptions, GetResult, GetResultPayload,
    ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMode, PutMultipartOptions, PutOptions,
    PutPayload, PutResult, RenameOptions, RenameTargetMode, Result, UploadPart,
};
use std::ops::Range;
use std::sync::Arc;

const STORE_NAME: &str = "Ebbtide";
/// Maximum number of bytes in one item of the stream that a get returns.
const GET_STREAM_ITEM_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of deletes that run at the same time.
const CONCURRENT_DELETES_MAX: usize = 16;

/// An [`ObjectStore`] whose objects are the files of an Ebbtide cluster.
#[derive(Clone, Debug)]
pub struct EbbtideStore {
    client: Client,
}

impl std::fmt::Display for EbbtideStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(STORE_NAME)
    }
}

impl EbbtideStore {
    /// A store for all files of a cluster. Keep a clone of the client to close it at the end.
    ///
    /// For one directory, such as a job's, wrap the store in `object_store::prefix::PrefixStore`.
    pub fn new(client: Client) -> Self {
        Self { client }
    }

    /// Runs `call`, which creates the object at `location`. If a directory without any files is in
    /// the way, removes that directory, and runs `call` again.
    async fn retry_if_empty_dir_blocks_path<T, F>(
        &self,
        location: &Path,
        call: impl Fn() -> F,
    ) -> ebbtide::Result<T>
    where
        F: Future<Output = ebbtide::Result<T>>,
    {
        match call().await {
            Err(e) if matches!(e.kind(), ErrorKind::IsDirectory | ErrorKind::AlreadyExists) => {
                let was_cleared = self.try_remove_empty_dir_tree(location).await?;
                // Retry if the directory that blocked the path is gone now. After `IsDirectory`,
                // retry even if `was_cleared` is false, because a concurrent put may have removed
                // the directory meanwhile.
                if was_cleared || e.kind() == ErrorKind::IsDirectory {
                    call().await
                } else {
                    Err(e)
                }
            }
            result => result,
        }
    }

    /// Removes the directory tree at `location`, provided that it contains no files. Returns
    /// `Ok(true)` if the tree was removed or doesn't exist, and `Ok(false)` if `location` or one of
    /// its parents is not a directory. Fails with "directory not empty" if the tree contains a
    /// file.
    async fn try_remove_empty_dir_tree(&self, location: &Path) -> ebbtide::Result<bool> {
        let removed = async {
            let mut dirs = vec![location.to_string()];
            let mut below = std::pin::pin!(self.client.walk(location.as_ref()));
            while let Some(meta) = below.try_next().await? {
                if meta.kind != Kind::Directory {
                    // The directory tree contains a file, so no directory may be removed. Keep only
                    // the top directory in the list: the attempt to delete it then fails with
                    // "directory not empty", which is the error that the caller should get.
                    dirs.truncate(1);
                    break;
                }
                dirs.push(meta.path);
            }
            for dir in dirs.iter().rev() {
                match self.client.delete_dir(dir).await {
                    Err(e) if e.kind() == ErrorKind::NotFound => {}
                    result => result?,
                }
            }
            Ok::<_, ebbtide::Error>(())
        };
        match removed.await {
            Err(e) if e.kind() == ErrorKind::NotDirectory => Ok(false),
            Err(e) if e.kind() != ErrorKind::NotFound => Err(e),
            _ => Ok(true),
        }
    }

    /// Converts the error of a copy or a rename, and decides whether it is about the source or the
    /// target path.
    async fn map_two_path_error(&self, from: &Path, to: &Path, e: ebbtide::Error) -> Error {
        match self.client.stat(from.as_ref()).await {
            Ok(meta) if meta.kind == Kind::File && e.kind() != ErrorKind::NotFound => {
                put_error_mapper(to)(e)
            }
            _ => error_mapper(from)(e),
        }
    }
}

/// Converts the error of a put, like [`error_mapper`]. But a file or directory that blocks the
/// object's path gives `Error::Generic`, not `Error::NotFound`.
fn put_error_mapper(location: &Path) -> impl Fn(ebbtide::Error) -> Error + '_ {
    move |e| match e.kind() {
        ErrorKind::IsDirectory | ErrorKind::NotDirectory => {
            Error::Generic { store: STORE_NAME, source: Box::new(e) }
        }
        _ => error_mapper(location)(e),
    }
}

fn error_mapper(location: &Path) -> impl Fn(ebbtide::Error) -> Error + '_ {
    move |e| {
        let (path, kind, source) = (location.to_string(), e.kind(), Box::new(e));
        match kind {
            // A directory is not an object, so a path that leads to a directory, or through a file,
            // counts as not found.
            ErrorKind::NotFound | ErrorKind::IsDirectory | ErrorKind::NotDirectory => {
                Error::NotFound { path, source }
            }
            ErrorKind::AlreadyExists => Error::AlreadyExists { path, source },
            ErrorKind::Changed => Error::Precondition { path, source },
            _ => Error::Generic { store: STORE_NAME, source },
        }
    }
}

fn not_implemented(operation: &str) -> Error {
    Error::NotImplemented { operation: operation.into(), implementer: STORE_NAME.into() }
}

fn to_object_meta(meta: Meta) -> Result<ObjectMeta> {
    Ok(ObjectMeta {
        location: Path::parse(&meta.path)?,
        last_modified: meta.modified.into(),
        size: meta.size,
        e_tag: Some(meta.version.to_string()),
        version: None,
    })
}

fn to_put_result(meta: &Meta) -> PutResult {
    let e_tag = Some(meta.version.to_string());
    PutResult { e_tag, version: None, extensions: Extensions::default() }
}

fn reject_attributes(attributes: &Attributes) -> Result<()> {
    match attributes.is_empty() {
        true => Ok(()),
        false => Err(not_implemented("a put with attributes")),
    }
}

#[async_trait]
impl ObjectStore for EbbtideStore {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        reject_attributes(&options.attributes)?;
        let how = match &options.mode {
            PutMode::Overwrite => WriteOptions::default(),
            PutMode::Create => WriteOptions { if_absent: true, ..WriteOptions::default() },
            PutMode::Update(version) => {
                let version = version.e_tag.as_deref().map(str::parse).transpose();
                // An etag that is not one of ours can't match the file's version.
                let source = "the version isn't one of this store";
                let path = location.to_string();
                let version = version.ok().flatten();
                let version = version.ok_or(Error::Precondition { path, source: source.into() })?;
                WriteOptions { if_version: Some(version), ..WriteOptions::default() }
            }
        };
        let (client, data) = (&self.client, Bytes::from(payload));
        match self
            .retry_if_empty_dir_blocks_path(location, || {
                client.put_with(location.as_ref(), data.clone(), how)
            })
            .await
        {
            Ok(meta) => Ok(to_put_result(&meta)),
            Err(e) if how.if_version.is_some() && e.kind() == ErrorKind::NotFound => {
                Err(Error::Precondition { path: location.to_string(), source: Box::new(e) })
            }
            Err(e) => Err(put_error_mapper(location)(e)),
        }
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        reject_attributes(&options.attributes)?;
        self.try_remove_empty_dir_tree(location).await.map_err(put_error_mapper(location))?;
        let writer = self.client.writer_with(location.as_ref(), WriteOptions::default()).await;
        let writer = Some(Arc::new(writer.map_err(put_error_mapper(location))?));
        Ok(Box::new(Upload { location: location.clone(), writer, next_part_offset: 0 }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        if options.version.is_some() {
            return Err(not_implemented("an object's older version"));
        }
        let error_at = error_mapper(location);
        if options.head {
            let meta = self.client.stat(location.as_ref()).await.map_err(&error_at)?;
            if meta.kind != Kind::File {
                let source = "a directory is not an object".into();
                return Err(Error::NotFound { path: location.to_string(), source });
            }
            let meta = to_object_meta(meta)?;
            options.check_preconditions(&meta)?;
            return Ok(build_get_result(meta, 0..0, stream::empty().boxed()));
        }
        let reader = self.client.reader(location.as_ref()).await.map_err(&error_at)?;
        let meta = to_object_meta(reader.meta().clone())?;
        options.check_preconditions(&meta)?;
        let range = match &options.range {
            Some(range) => range
                .as_range(meta.size)
                .map_err(|e| Error::Generic { store: STORE_NAME, source: Box::new(e) })?,
            None => 0..meta.size,
        };
        let state = (reader, range.clone(), location.clone());
        let pieces = stream::try_unfold(state, async |(reader, left, location)| {
            if left.is_empty() {
                return Ok(None);
            }
            let end = left.end.min(left.start + GET_STREAM_ITEM_BYTES_MAX);
            let piece =
                reader.read_at(left.start..end).await.map_err(self::error_mapper(&location))?;
            if piece.is_empty() {
                let source = format!("{location} became shorter while it was read").into();
                return Err(Error::Generic { store: STORE_NAME, source });
            }
            let left = left.start + piece.len() as u64..left.end;
            Ok(Some((piece, (reader, left, location))))
        });
        Ok(build_get_result(meta, range, pieces.boxed()))
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.client.get_ranges(location.as_ref(), ranges).await.map_err(error_mapper(location))
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let client = self.client.clone();
        let deletes = locations.map(move |location| {
            let client = client.clone();
            let delete = async move {
                let location = location?;
                client.delete(location.as_ref()).await.map_err(error_mapper(&location))?;
                Ok::<_, Error>(location)
            };
            // The caller may use the store between two items. A delete that isn't polled meanwhile
            // could hold a lock that this use needs.
            let (delete, result) = delete.remote_handle();
            tokio::spawn(delete);
            result
        });
        deletes.buffered(CONCURRENT_DELETES_MAX).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let prefix = prefix.cloned().unwrap_or_default();
        let all = self.client.walk(prefix.as_ref());
        let objects =
            all.try_filter_map(async |meta| Ok(Some(meta).filter(|m| m.kind == Kind::File)));
        let objects =
            objects.map(move |meta| meta.map_err(error_mapper(&prefix)).and_then(to_object_meta));
        empty_if_not_found(objects.boxed())
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let prefix = prefix.cloned().unwrap_or_default();
        let entries = self.client.list(prefix.as_ref());
        let (mut common_prefixes, mut objects) = (Vec::new(), Vec::new());
        let mut entries = empty_if_not_found(
            entries.map(move |entry| entry.map_err(error_mapper(&prefix))).boxed(),
        );
        while let Some(meta) = entries.try_next().await? {
            match meta.kind {
                Kind::Directory => common_prefixes.push(Path::parse(&meta.path)?),
                Kind::File => objects.push(to_object_meta(meta)?),
                Kind::Other => {}
            }
        }
        Ok(ListResult { common_prefixes, objects, extensions: Extensions::default() })
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let how =
            WriteOptions { if_absent: options.mode == CopyMode::Create, ..WriteOptions::default() };
        match self
            .retry_if_empty_dir_blocks_path(to, || {
                self.client.copy(from.as_ref(), to.as_ref(), how)
            })
            .await
        {
            Ok(_) => Ok(()),
            Err(e) => Err(self.map_two_path_error(from, to, e).await),
        }
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        let if_absent = options.target_mode == RenameTargetMode::Create;
        let rename = || self.client.rename_with(from.as_ref(), to.as_ref(), if_absent);
        match self.retry_if_empty_dir_blocks_path(to, rename).await {
            Ok(()) => Ok(()),
            Err(e) => Err(self.map_two_path_error(from, to, e).await),
        }
    }
}

fn build_get_result(
    meta: ObjectMeta,
    range: Range<u64>,
    pieces: BoxStream<'static, Result<Bytes>>,
) -> GetResult {
    GetResult {
        payload: GetResultPayload::Stream(pieces),
        meta,
        range,
        attributes: Attributes::default(),
        extensions: Extensions::default(),
    }
}

/// Drops `NotFound` errors from a listing, so that a missing directory is listed as empty.
fn empty_if_not_found<T: Send + 'static>(
    items: BoxStream<'static, Result<T>>,
) -> BoxStream<'static, Result<T>> {
    items.filter(|item| std::future::ready(!matches!(item, Err(Error::NotFound { .. })))).boxed()
}

/// A multipart upload: an object that is written in parts, and appears when it is completed.
#[derive(Debug)]
struct Upload {
    location: Path,
    /// The writer of the object's file. `None` after the upload was completed or aborted.
    writer: Option<Arc<Writer>>,
    next_part_offset: u64,
}

impl Upload {
    fn upload_ended_error(&self) -> Error {
        let source =
            format!("the upload of {} has ended, or a part is still written", self.location);
        Error::Generic { store: STORE_NAME, source: source.into() }
    }
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let (writer, location, mut at) =
            (self.writer.clone(), self.location.clone(), self.next_part_offset);
        self.next_part_offset += data.content_length() as u64;
        let upload_ended_error = self.upload_ended_error();
        Box::pin(async move {
            let writer = writer.ok_or(upload_ended_error)?;
            for piece in data {
                writer.write_at(at, &piece).await.map_err(error_mapper(&location))?;
                at += piece.len() as u64;
            }
            Ok(())
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let writer = self.writer.take().and_then(Arc::into_inner);
        let writer = writer.ok_or_else(|| self.upload_ended_error())?;
        writer
            .finish()
            .await
            .map(|meta| to_put_result(&meta))
            .map_err(put_error_mapper(&self.location))
    }

    async fn abort(&mut self) -> Result<()> {
        self.writer = None;
        Ok(())
    }
}
