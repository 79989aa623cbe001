//! Reads an object as a stream of byte buffers, for a GET or a copy.
//!
//! The streams share a limited amount of readahead memory. Each read reserves a part of it until
//! the read's bytes are sent. When the memory is used up, a stream continues with one small read at
//! a time, which needs no reservation. So a slow S3 client can slow other clients down, but never
//! block them.

use crate::access::AccessRight;
use crate::error::{from_client_error, is_not_found, key_contention_error};
use crate::keys::ObjectPath;
use crate::shares::FairShareLimit;
use crate::tree::{KEY_CONTENTION_ATTEMPTS_MAX, OpenFile, S3RequestHandler, pause_before_retry};
use bytes::Bytes;
use ebb_client::{Advice, Attr, ClientError, FileKind, OpenFlags};
use ebb_metaplane_protocol::attr::format_device_number;
use ebb_metaplane_protocol::object::S3ObjectHeaders;
use futures::future::RemoteHandle;
use futures::stream::{FuturesOrdered, Stream, StreamExt};
use s3s::{S3Result, s3_error};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::runtime::Handle;

const READ_SIZE_BYTES: u64 = 1 << 20;
/// Number of bytes that a GET reads at a time when the gateway's readahead memory is used up. Such
/// a read is not charged to that memory.
const UNCHARGED_READ_SIZE_BYTES: u64 = 64 << 10;
/// Maximum number of concurrent reads for one GET or copy.
const READS_IN_FLIGHT_MAX: usize = 8;

/// A snapshot of an object's attributes and headers, with access to its content.
pub(crate) struct ObjectSnapshot {
    pub(crate) attr: Attr,
    pub(crate) headers: Arc<S3ObjectHeaders>,
    pub(crate) size: u64,
    /// The open file, if the object is a regular file and was opened for reading.
    file: Option<Arc<OpenFile>>,
    /// The content of a symbolic link or a device file, as the bucket stores it.
    special_file_content: Bytes,
}

/// Returns the size in bytes that S3 clients see for a file, a folder or a device file.
pub(crate) fn object_size_bytes(attr: &Attr) -> u64 {
    match attr.kind {
        FileKind::Directory => 0,
        FileKind::CharDevice | FileKind::BlockDevice => {
            format_device_number(attr.size as u32).len() as u64
        }
        _ => attr.size,
    }
}

impl S3RequestHandler {
    /// Looks up the object at `path`. If `opens_file` is set, also opens the object's file, so that
    /// the content stays readable even if a client of the cluster replaces the object.
    pub(crate) async fn lookup_object(
        &self,
        path: &ObjectPath,
        opens_file: bool,
    ) -> S3Result<ObjectSnapshot> {
        for attempt in 0..KEY_CONTENTION_ATTEMPTS_MAX {
            pause_before_retry(attempt).await;
            let attr = self
                .resolve_object_path(path, AccessRight::Read)
                .await?
                .1
                .ok_or_else(|| s3_error!(NoSuchKey))?;
            let (fs, inode) = (&self.fs, attr.inode);
            let opened = match attr.kind {
                FileKind::File if opens_file => {
                    let opened = self
                        .call_leader_with_user_permit(fs.open(inode, OpenFlags::default()))
                        .await;
                    opened
                        .map(|file| (file.attr.clone(), Some(OpenFile::new(fs, &file)), Vec::new()))
                }
                FileKind::Symlink => self
                    .call_leader_with_user_permit(fs.readlink(inode))
                    .await
                    .map(|target| (attr, None, target)),
                FileKind::CharDevice | FileKind::BlockDevice => {
                    Ok((attr.clone(), None, format_device_number(attr.size as u32)))
                }
                _ => Ok((attr, None, Vec::new())),
            };
            let found = async {
                let (attr, file, content) = opened?;
                let (headers, size) =
                    (self.stored_object_headers(&attr).await?, object_size_bytes(&attr));
                Ok(ObjectSnapshot {
                    attr,
                    headers,
                    size,
                    file,
                    special_file_content: content.into(),
                })
            };
            match found.await {
                // The object was replaced or deleted after the lookup: try again.
                Err(e) if is_not_found(&e) => {}
                found => return found.map_err(from_client_error),
            }
        }
        Err(key_contention_error())
    }

    /// Returns a stream of the bytes in `range` of `object`, which must have been opened.
    pub(crate) fn stream_object_range(
        &self,
        object: &ObjectSnapshot,
        range: Range<u64>,
    ) -> ObjectByteStream {
        if let Some(file) = &object.file {
            return self.stream_file_range(file, range);
        }
        let content = &object.special_file_content;
        let within = |at: u64| (at as usize).min(content.len());
        let prefetched_bytes = Some(content.slice(within(range.start)..within(range.end)));
        ObjectByteStream { prefetched_bytes, ..self.empty_stream() }
    }

    pub(crate) fn stream_file_range(
        &self,
        file: &Arc<OpenFile>,
        range: Range<u64>,
    ) -> ObjectByteStream {
        // Ignore an error: if the handle is bad, the reads report it.
        let _ = self.fs.advise(file.handle, range.clone(), Advice::Exactly);
        let file = Some(Arc::clone(file));
        ObjectByteStream { file, unrequested_range: range, ..self.empty_stream() }
    }

    fn empty_stream(&self) -> ObjectByteStream {
        ObjectByteStream {
            prefetched_bytes: None,
            file: None,
            unrequested_range: 0..0,
            readahead_limit: self.gateway.readahead_memory_limit.clone(),
            user_name: Arc::clone(&self.caller.name),
            reads_in_flight: FuturesOrdered::new(),
        }
    }
}

/// A stream of an object's bytes, which reads ahead.
pub(crate) struct ObjectByteStream {
    /// Bytes that were already read, and that the stream returns before all others.
    pub(crate) prefetched_bytes: Option<Bytes>,
    file: Option<Arc<OpenFile>>,
    /// The range for which no read has been started yet.
    unrequested_range: Range<u64>,
    readahead_limit: FairShareLimit,
    user_name: Arc<str>,
    /// The reads run in the background, because the stream isn't polled while its consumer waits.
    reads_in_flight: FuturesOrdered<RemoteHandle<Result<Bytes, ClientError>>>,
}

impl ObjectByteStream {
    fn start_reads(&mut self) {
        let Some(file) = &self.file else { return };
        while !self.unrequested_range.is_empty() && self.reads_in_flight.len() < READS_IN_FLIGHT_MAX
        {
            let Range { start, end } = self.unrequested_range;
            let piece = |most: u64| (most - start % most).min(end - start);
            let share =
                self.readahead_limit.try_reserve(&self.user_name, piece(READ_SIZE_BYTES) as usize);
            let length = match &share {
                Some(_) => piece(READ_SIZE_BYTES),
                None if self.reads_in_flight.is_empty() => piece(UNCHARGED_READ_SIZE_BYTES),
                None => return,
            };
            self.unrequested_range.start += length;
            let file = Arc::clone(file);
            let read = async move {
                let bytes = file.fs.read(file.handle, start, length).await?;
                match share {
                    // A short read means that another client has truncated the file, so the
                    // announced length can't be sent.
                    _ if bytes.len() as u64 != length => Err(ClientError::Stale),
                    Some(share) => Ok(share.attach_to_buffer(bytes)),
                    None => Ok(bytes),
                }
            };
            self.reads_in_flight.push_back(ebb_client::run_in_background(&Handle::current(), read));
        }
    }
}

impl Stream for ObjectByteStream {
    type Item = Result<Bytes, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(prefetched_bytes) =
            self.prefetched_bytes.take().filter(|piece| !piece.is_empty())
        {
            return Poll::Ready(Some(Ok(prefetched_bytes)));
        }
        self.start_reads();
        self.reads_in_flight.poll_next_unpin(cx)
    }
}
