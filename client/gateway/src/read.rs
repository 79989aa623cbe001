//! Reads an object as a stream of pieces (byte buffers), for a GET and for a copy.
//!
//! A large piece, and each piece that is read ahead, is charged to the gateway's readahead memory
//! until it is sent. When that memory is used up, a stream continues with one small piece at a
//! time. So slow clients can slow others down, but never block them.

use crate::access::Right;
use crate::error::{contended, from_client_error, is_not_found};
use crate::keys::Path;
use crate::shares::Shares;
use crate::tree::{ATTEMPTS, OpenFile, Tree, pause};
use bytes::Bytes;
use ebb_client::{Advice, Attr, ClientError, FileKind, OpenFlags};
use ebb_metaplane_protocol::attr::device_text;
use ebb_metaplane_protocol::object::Headers;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, Stream, StreamExt};
use s3s::{S3Result, s3_error};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

const PIECE_BYTES: u64 = 1 << 20;
/// Number of bytes that a GET reads at a time when the gateway's readahead memory is used up. Such
/// a read is not charged to that memory.
const SMALL_PIECE_BYTES: u64 = 64 << 10;
/// Maximum number of concurrent reads for one GET or copy.
const PIECES_MAX: usize = 8;

/// A snapshot of an object's attributes and headers, with access to its content.
pub(crate) struct Object {
    pub(crate) attr: Attr,
    pub(crate) headers: Arc<Headers>,
    pub(crate) size: u64,
    /// The open file, if the object is a regular file and was opened for reading.
    file: Option<Arc<OpenFile>>,
    /// The content of a symbolic link or a device file, as the bucket stores it.
    content: Bytes,
}

/// Returns the size in bytes that S3 clients see for a file, a folder or a device file.
pub(crate) fn size_of(attr: &Attr) -> u64 {
    match attr.kind {
        FileKind::Directory => 0,
        FileKind::CharDevice | FileKind::BlockDevice => device_text(attr.size as u32).len() as u64,
        _ => attr.size,
    }
}

impl Tree {
    /// Looks up the object at `path`. If `opens` is set, also opens the object's file, so that the
    /// content stays readable even if the object is replaced.
    pub(crate) async fn object(&self, path: &Path, opens: bool) -> S3Result<Object> {
        for attempt in 0..ATTEMPTS {
            pause(attempt).await;
            let attr = self.find(path, Right::Read).await?.1.ok_or_else(|| s3_error!(NoSuchKey))?;
            let (fs, inode) = (&self.fs, attr.inode);
            let opened = match attr.kind {
                FileKind::File if opens => {
                    let opened = self.limited_call(fs.open(inode, OpenFlags::default())).await;
                    opened
                        .map(|file| (file.attr.clone(), Some(OpenFile::new(fs, &file)), Vec::new()))
                }
                FileKind::Symlink => {
                    self.limited_call(fs.readlink(inode)).await.map(|target| (attr, None, target))
                }
                FileKind::CharDevice | FileKind::BlockDevice => {
                    Ok((attr.clone(), None, device_text(attr.size as u32)))
                }
                _ => Ok((attr, None, Vec::new())),
            };
            let found = async {
                let (attr, file, content) = opened?;
                let (headers, size) = (self.headers(&attr).await?, size_of(&attr));
                Ok(Object { attr, headers, size, file, content: content.into() })
            };
            match found.await {
                // The object was replaced or deleted after the lookup: try again.
                Err(e) if is_not_found(&e) => {}
                found => return found.map_err(from_client_error),
            }
        }
        Err(contended())
    }

    /// Returns a stream of the bytes in `range` of `object`, which must have been opened.
    pub(crate) fn pieces(&self, object: &Object, range: Range<u64>) -> Pieces {
        match &object.file {
            Some(file) => self.pieces_of(file, range),
            None => {
                let within = |at: u64| (at as usize).min(object.content.len());
                let ready = Some(object.content.slice(within(range.start)..within(range.end)));
                let (ahead, reads) = (
                    (self.gateway.readahead.clone(), Arc::clone(&self.caller.name)),
                    FuturesOrdered::new(),
                );
                Pieces { ready, file: None, rest: 0..0, ahead, reads }
            }
        }
    }

    pub(crate) fn pieces_of(&self, file: &Arc<OpenFile>, range: Range<u64>) -> Pieces {
        // Ignore an error: if the handle is bad, the reads report it.
        let _ = self.fs.advise(file.handle, range.clone(), Advice::Exactly);
        let (ahead, reads) = (
            (self.gateway.readahead.clone(), Arc::clone(&self.caller.name)),
            FuturesOrdered::new(),
        );
        Pieces { ready: None, file: Some(Arc::clone(file)), rest: range, ahead, reads }
    }
}

/// A stream of an object's bytes, which reads ahead.
pub(crate) struct Pieces {
    /// Bytes that were already read, and that the stream returns before all others.
    pub(crate) ready: Option<Bytes>,
    file: Option<Arc<OpenFile>>,
    /// The range for which no read has been started yet.
    rest: Range<u64>,
    ahead: (Shares, Arc<str>),
    reads: FuturesOrdered<BoxFuture<'static, Result<Bytes, ClientError>>>,
}

impl Pieces {
    fn start_reads(&mut self) {
        let Some(file) = &self.file else { return };
        while !self.rest.is_empty() && self.reads.len() < PIECES_MAX {
            let Range { start, end } = self.rest;
            let piece = |most: u64| (most - start % most).min(end - start);
            let share = self.ahead.0.take(&self.ahead.1, piece(PIECE_BYTES) as usize);
            let length = match &share {
                Some(_) => piece(PIECE_BYTES),
                None if self.reads.is_empty() => piece(SMALL_PIECE_BYTES),
                None => return,
            };
            self.rest.start += length;
            let file = Arc::clone(file);
            self.reads.push_back(Box::pin(async move {
                let bytes = file.fs.read(file.handle, start, length).await?;
                match share {
                    // A short read means that another client has truncated the file, so the
                    // announced length can't be sent.
                    _ if bytes.len() as u64 != length => Err(ClientError::Stale),
                    Some(share) => Ok(share.until_sent(bytes)),
                    None => Ok(bytes),
                }
            }));
        }
    }
}

impl Stream for Pieces {
    type Item = Result<Bytes, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(ready) = self.ready.take().filter(|piece| !piece.is_empty()) {
            return Poll::Ready(Some(Ok(ready)));
        }
        self.start_reads();
        self.reads.poll_next_unpin(cx)
    }
}
