//! Streaming access to files: [`Reader`] and [`Writer`].

use crate::client::{Client, WriteOptions};
use crate::meta::Meta;
use crate::{Error, ErrorKind, Result};
use bytes::{Buf, Bytes};
use ebb_client::{Advice, ClientError, FileHandle, InodeId, PublishFileOptions, run_in_background};
use futures::FutureExt;
use futures::future::RemoteHandle;
use std::fs::File;
use std::io::SeekFrom;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};

/// Maximum number of bytes that are passed to the write buffer in one step, such as one
/// `poll_write`.
pub(crate) const BYTES_PER_BUFFERED_WRITE_MAX: usize = 4 << 20;
/// Permission bits of new files.
pub(crate) const NEW_FILE_MODE: u32 = 0o644;

/// The result of a read, write or flush that a poll of `AsyncRead` or `AsyncWrite` has started. The
/// call runs in the background, because the caller needn't poll again, for example after a timeout.
type PendingIoFuture<T> = RemoteHandle<Result<T>>;

/// An open file, with tokio's `AsyncRead` and `AsyncSeek`. If the file is replaced, this still
/// reads the old one.
pub struct Reader {
    file: HandleGuard,
    meta: Meta,
    read_offset: u64,
    /// Bytes that were fetched from the file, but not yet returned to the caller of `poll_read`.
    unread_bytes: Bytes,
    pending_read: Option<PendingIoFuture<Bytes>>,
}

/// Owns the handle of an open file, and closes the file when dropped.
struct HandleGuard {
    client: Client,
    handle: FileHandle,
    path: String,
}

impl Drop for HandleGuard {
    fn drop(&mut self) {
        let Ok(fs) = self.client.fs().cloned() else { return };
        let (handle, path) = (self.handle, std::mem::take(&mut self.path));
        // `drop` can't await, so start closing the file on this thread, and continue in a spawned
        // task only if the close has to wait. Most closes need no request to a server, and finish
        // at once.
        ebb_client::poll_inline_then_spawn(&self.client.0.runtime, async move {
            match fs.release(handle).await {
                // `BadHandle` is no error here: the client was closed, which has closed all its
                // files.
                Ok(()) | Err(ClientError::BadHandle) => {}
                Err(e) => tracing::warn!(path, error = %e, "closing a file"),
            }
        });
    }
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader")
            .field("path", &self.meta.path)
            .field("at", &self.read_offset)
            .finish()
    }
}

async fn read_range(
    client: Client,
    handle: FileHandle,
    path: String,
    range: Range<u64>,
) -> Result<Bytes> {
    client.fs()?.read_range(handle, range).await.map_err(Error::map_client_error(&path))
}

impl Reader {
    pub(crate) async fn open(client: &Client, path: &str) -> Result<Self> {
        let (fs, with_path) = (client.fs()?, Error::map_client_error(path));
        let file = fs.open_path(path.as_bytes()).await.map_err(&with_path)?;
        let meta = Meta::new(path.trim_matches('/').to_owned(), &file.attr);
        let file =
            HandleGuard { client: client.clone(), handle: file.handle, path: meta.path.clone() };
        Ok(Self { file, meta, read_offset: 0, unread_bytes: Bytes::new(), pending_read: None })
    }

    /// The file's metadata when it was opened.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Reads a range of bytes. The result is shorter, or empty, if the file ends first. Doesn't
    /// move the position of `AsyncRead`. Several calls may run at a time.
    pub async fn read_at(&self, range: Range<u64>) -> Result<Bytes> {
        read_range(self.file.client.clone(), self.file.handle, self.meta.path.clone(), range).await
    }

    /// Like [`Self::read_at`], without a buffer for the whole range: `on_segment` gets the bytes in
    /// order, at most 1 MiB at a time.
    pub async fn read_pieces(
        &self,
        range: Range<u64>,
        on_segment: impl FnMut(&[u8]),
    ) -> Result<()> {
        let (fs, with_path) = (self.file.client.fs()?, Error::map_client_error(&self.meta.path));
        if range.start == 0 && range.end >= self.meta.size && self.meta.size > 1 << 20 {
            fs.advise(self.file.handle, range.clone(), Advice::Sequential).map_err(&with_path)?;
        }
        fs.read_range_with_callback(self.file.handle, range, on_segment).await.map_err(with_path)
    }

    /// Fetches the whole file into the [local cache](crate::Config::local_cache), and returns the
    /// cache's read-only file. All processes that map it share its memory. Its bytes never change,
    /// and stay readable after this reader is dropped, or the cache is cleared.
    ///
    /// Returns `None` if the file has less than 1 MiB, or isn't [in S3](Meta::in_s3): read it
    /// instead. Fails if the client has no local cache, or the file doesn't fit into it.
    pub async fn cached_file(&self) -> Result<Option<File>> {
        let (fs, path) = (self.file.client.fs()?, &self.meta.path);
        if fs.cluster().local_cache_stats().is_none() {
            let advice = "give it one with cache_dir, or Config::local_cache in Rust";
            let why = format!("{path}: this client has no local cache; {advice}");
            return Err(Error::new(ErrorKind::Invalid, why));
        }
        fs.fetch_whole_file(self.file.handle).await.map_err(Error::map_client_error(path))
    }

    /// Hints that this range of bytes will be read soon. Returns at once.
    pub fn will_need(&self, range: Range<u64>) -> Result<()> {
        let fs = self.file.client.fs()?;
        fs.advise(self.file.handle, range, Advice::WillNeed)
            .map_err(Error::map_client_error(&self.meta.path))
    }
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let this = self.get_mut();
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        if this.unread_bytes.is_empty() {
            let (at, length) =
                (this.read_offset, (buf.remaining() as u64).clamp(64 << 10, 1 << 20));
            let (file, path) = (&this.file, &this.meta.path);
            let pending_read = this.pending_read.get_or_insert_with(|| {
                let range = at..at.saturating_add(length);
                let read = read_range(file.client.clone(), file.handle, path.clone(), range);
                run_in_background(&file.client.0.runtime, read)
            });
            let read = ready!(pending_read.poll_unpin(cx));
            this.pending_read = None;
            this.unread_bytes = read?;
        }
        let n = this.unread_bytes.len().min(buf.remaining());
        buf.put_slice(&this.unread_bytes[..n]);
        this.unread_bytes.advance(n);
        this.read_offset += n as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for Reader {
    fn start_seek(self: Pin<&mut Self>, to: SeekFrom) -> std::io::Result<()> {
        let this = self.get_mut();
        let to = match to {
            SeekFrom::Start(to) => Some(to),
            SeekFrom::End(by) => this.meta.size.checked_add_signed(by),
            SeekFrom::Current(by) => this.read_offset.checked_add_signed(by),
        };
        let Some(to) = to else {
            let why = format!("{}: a position before the beginning", this.meta.path);
            return Err(std::io::Error::new(std::io::ErrorKind::InvalidInput, why));
        };
        (this.read_offset, this.unread_bytes, this.pending_read) = (to, Bytes::new(), None);
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<u64>> {
        Poll::Ready(Ok(self.read_offset))
    }
}

/// A file that is being written, with tokio's `AsyncWrite`.
///
/// Only [`Self::finish`] makes the file appear at its path; `flush` and `shutdown` don't. Dropping
/// the writer discards the file.
pub struct Writer {
    file: HandleGuard,
    parent_dir: InodeId,
    name: Vec<u8>,
    options: WriteOptions,
    write_offset: u64,
    /// A write that waits for space in the buffer.
    pending_write: Option<PendingIoFuture<()>>,
    /// A flush, and the `write_offset` at its start. It doesn't cover later writes.
    pending_flush: Option<(PendingIoFuture<()>, u64)>,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer")
            .field("path", &self.file.path)
            .field("at", &self.write_offset)
            .finish()
    }
}

impl Writer {
    pub(crate) async fn create_unnamed_file(
        client: &Client,
        path: &str,
        options: WriteOptions,
    ) -> Result<Self> {
        let (dir, name) = client.ensure_parent_dir_and_split_name(path).await?;
        let (fs, with_path) = (client.fs()?, Error::map_client_error(path));
        let file = fs.create_tmpfile_to_publish(&dir, &name).await.map_err(with_path)?;
        let path = path.trim_matches('/').to_owned();
        let file = HandleGuard { client: client.clone(), handle: file.handle, path };
        let (pending_write, pending_flush) = (None, None);
        Ok(Self {
            file,
            parent_dir: dir.inode,
            name,
            options,
            write_offset: 0,
            pending_write,
            pending_flush,
        })
    }

    /// Writes all of `data` at the current position, and moves the position past it. Returns as
    /// soon as the data is in this client's write buffer. If sending the data to a data node fails
    /// afterwards, a later call reports that failure.
    pub async fn write(&mut self, data: &[u8]) -> Result<()> {
        self.write_at(self.write_offset, data).await?;
        self.write_offset += data.len() as u64;
        Ok(())
    }

    /// Writes bytes at an offset. Doesn't move the position of [`Self::write`]. Several calls may
    /// run at a time. Gaps read as zeros.
    pub async fn write_at(&self, offset: u64, data: &[u8]) -> Result<()> {
        let written = self.file.client.fs()?.write(self.file.handle, offset, data).await;
        written.map_err(Error::map_client_error(&self.file.path))
    }

    /// Waits until a data node has all bytes, then makes the file appear at its path. See
    /// [`WriteOptions`] for conditions and durability.
    pub async fn finish(mut self) -> Result<Meta> {
        if let Some(pending_write) = self.pending_write.take() {
            pending_write.await?;
        }
        // An abandoned flush may have taken the error of a failed write.
        if let Some((pending_flush, _)) = self.pending_flush.take() {
            pending_flush.await?;
        }
        let fs = self.file.client.fs()?.clone();
        let (handle, owner) = (self.file.handle, self.file.client.0.new_file_owner);
        let put_error = |e| self.options.convert_write_error(&self.file.path, e);
        let new = PublishFileOptions {
            mode: NEW_FILE_MODE,
            owner,
            replace_condition: self.options.replace_condition(),
        };
        let attr = fs
            .link_tmpfile_under_name(handle, self.parent_dir, &self.name, new)
            .await
            .map_err(put_error)?;
        Ok(Meta::new(self.file.path.clone(), &attr))
    }

    /// Waits until the write buffer has all bytes that `poll_write` has accepted.
    fn poll_pending_write(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let Some(pending_write) = &mut self.pending_write else { return Poll::Ready(Ok(())) };
        let done = ready!(pending_write.poll_unpin(cx));
        self.pending_write = None;
        Poll::Ready(done)
    }
}

impl Client {
    /// Copies the file `from` to `to`, where the copy appears in one step. The bytes pass through
    /// this client.
    pub async fn copy(&self, from: &str, to: &str, how: WriteOptions) -> Result<Meta> {
        let (reader, writer) = (self.reader(from).await?, self.writer_with(to, how).await?);
        let copied = self.fs()?.copy_content(reader.file.handle, writer.file.handle).await;
        copied.map_err(Error::map_client_error(&format!("{from} to {to}")))?;
        writer.finish().await
    }
}

/// `flush` waits until a data node has the bytes. `shutdown` doesn't make the file appear at its
/// path; only [`Writer::finish`] does.
impl AsyncWrite for Writer {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_pending_write(cx))?;
        let data = &data[..data.len().min(BYTES_PER_BUFFERED_WRITE_MAX)];
        let fs = this.file.client.fs()?;
        let tried = fs.try_write(this.file.handle, this.write_offset, data);
        if tried.map_err(Error::map_client_error(&this.file.path))?.is_none() {
            // The write buffer is full. The data is accepted anyway, and written by a future that
            // the next poll or `finish` waits for.
            let (fs, handle, at) = (fs.clone(), this.file.handle, this.write_offset);
            let (data, path) = (Bytes::copy_from_slice(data), this.file.path.clone());
            let write = async move {
                fs.write(handle, at, &data).await.map_err(Error::map_client_error(&path))
            };
            this.pending_write = Some(run_in_background(&this.file.client.0.runtime, write));
        }
        this.write_offset += data.len() as u64;
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_pending_write(cx))?;
        loop {
            let (file, write_offset) = (&this.file, this.write_offset);
            let (pending_flush, flushed_end) = this.pending_flush.get_or_insert_with(|| {
                let (client, handle, path) = (file.client.clone(), file.handle, file.path.clone());
                let flush = async move {
                    client.fs()?.sync_data(handle).await.map_err(Error::map_client_error(&path))
                };
                (run_in_background(&file.client.0.runtime, flush), write_offset)
            });
            let done = ready!(pending_flush.poll_unpin(cx));
            let covers_all_writes = *flushed_end == write_offset;
            this.pending_flush = None;
            done?;
            if covers_all_writes {
                return Poll::Ready(Ok(()));
            }
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        self.poll_flush(cx)
    }
}
