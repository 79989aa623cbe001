//! Reads an object as a stream of pieces, for a GET and for a copy.
//!
//! Large pieces, and all that are read ahead, need a share of the gateway's memory until their
//! bytes are sent. Without one a stream goes on with one small piece at a time. So slow
//! clients make others slower, but never make them wait.

use crate::access::Right;
use crate::error::{contended, is_gone, of_client};
use crate::keys::Path;
use crate::shares::Shares;
use crate::tree::{ATTEMPTS, Open, Tree, pause};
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
/// A piece that needs no share.
const SMALL_PIECE_BYTES: u64 = 64 << 10;
/// Pieces of one stream in flight.
const PIECES_MAX: usize = 8;

/// An object as it was at one moment.
pub(crate) struct Object {
    pub(crate) attr: Attr,
    pub(crate) headers: Arc<Headers>,
    pub(crate) size: u64,
    /// Only for a regular file that is read.
    file: Option<Arc<Open>>,
    /// The body of anything else, as in the bucket.
    inline: Bytes,
}

/// The size of an object.
pub(crate) fn size_of(attr: &Attr) -> u64 {
    match attr.kind {
        FileKind::Directory => 0,
        FileKind::CharDevice | FileKind::BlockDevice => device_text(attr.size as u32).len() as u64,
        _ => attr.size,
    }
}

impl Tree {
    /// The object at a path. `opens`: with its bytes, which then stay if it is replaced.
    pub(crate) async fn object(&self, path: &Path, opens: bool) -> S3Result<Object> {
        for attempt in 0..ATTEMPTS {
            pause(attempt).await;
            let attr = self.find(path, Right::Read).await?.1.ok_or_else(|| s3_error!(NoSuchKey))?;
            let (fs, inode) = (&self.fs, attr.inode);
            let opened = match attr.kind {
                FileKind::File if opens => {
                    let opened = self.in_turn(fs.open(inode, OpenFlags::default())).await;
                    opened.map(|file| (file.attr.clone(), Some(Open::new(fs, &file)), Vec::new()))
                }
                FileKind::Symlink => {
                    self.in_turn(fs.readlink(inode)).await.map(|target| (attr, None, target))
                }
                FileKind::CharDevice | FileKind::BlockDevice => {
                    Ok((attr.clone(), None, device_text(attr.size as u32)))
                }
                _ => Ok((attr, None, Vec::new())),
            };
            let found = async {
                let (attr, file, inline) = opened?;
                let (headers, size) = (self.headers(&attr).await?, size_of(&attr));
                Ok(Object { attr, headers, size, file, inline: inline.into() })
            };
            match found.await {
                // Another object has the name now.
                Err(e) if is_gone(&e) => {}
                found => return found.map_err(of_client),
            }
        }
        Err(contended())
    }

    /// The bytes of a range within an object that was opened.
    pub(crate) fn pieces(&self, object: &Object, range: Range<u64>) -> Pieces {
        match &object.file {
            Some(file) => self.pieces_of(file, range),
            None => {
                let within = |at: u64| (at as usize).min(object.inline.len());
                let ready = Some(object.inline.slice(within(range.start)..within(range.end)));
                let (ahead, reads) = (
                    (self.gateway.ahead.clone(), Arc::clone(&self.caller.name)),
                    FuturesOrdered::new(),
                );
                Pieces { ready, file: None, rest: 0..0, ahead, reads }
            }
        }
    }

    pub(crate) fn pieces_of(&self, file: &Arc<Open>, range: Range<u64>) -> Pieces {
        // The reads report a bad handle.
        let _ = self.fs.advise(file.handle, range.clone(), Advice::Exactly);
        let (ahead, reads) =
            ((self.gateway.ahead.clone(), Arc::clone(&self.caller.name)), FuturesOrdered::new());
        Pieces { ready: None, file: Some(Arc::clone(file)), rest: range, ahead, reads }
    }
}

pub(crate) struct Pieces {
    /// A piece that comes first.
    pub(crate) ready: Option<Bytes>,
    file: Option<Arc<Open>>,
    /// The bytes that are not asked for yet.
    rest: Range<u64>,
    ahead: (Shares, Arc<str>),
    reads: FuturesOrdered<BoxFuture<'static, Result<Bytes, ClientError>>>,
}

impl Pieces {
    fn ask(&mut self) {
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
                    // A mount has cut the file.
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
        self.ask();
        self.reads.poll_next_unpin(cx)
    }
}
