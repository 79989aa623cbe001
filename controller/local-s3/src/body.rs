//! The body of a GET, read from an open file in segments on blocking threads.
//!
//! Each reply reads one segment at a time and never ahead, so a slow client costs one buffer and no
//! thread. If a read fails, the connection is closed: the client gets a short body, never wrong
//! bytes.

use std::{
    fs::File,
    future::Future,
    io,
    os::unix::fs::FileExt,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::Stream;
use s3s::{
    StdError,
    stream::{ByteStream, RemainingLength},
};
use tokio::task::JoinHandle;

const READ_SEGMENT_BYTES: u64 = 512 * 1024;

pub(super) struct FileBody {
    state: ReadState,
    read_offset: u64,
    end_offset_exclusive: u64,
}

enum ReadState {
    Idle(File),
    Reading(JoinHandle<(File, io::Result<Bytes>)>),
    Done,
}

impl FileBody {
    /// Creates a response body that streams the bytes `read_offset..end_offset_exclusive` of the
    /// file.
    pub(super) fn new(file: File, read_offset: u64, end_offset_exclusive: u64) -> Self {
        Self { state: ReadState::Idle(file), read_offset, end_offset_exclusive }
    }
}

fn read_segment(file: &File, at: u64, length: u64) -> io::Result<Bytes> {
    let mut piece = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    file.read_exact_at(&mut piece, at)?;
    Ok(piece.into())
}

impl Stream for FileBody {
    type Item = Result<Bytes, StdError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match std::mem::replace(&mut self.state, ReadState::Done) {
                ReadState::Done => return Poll::Ready(None),
                ReadState::Idle(_) if self.read_offset >= self.end_offset_exclusive => {
                    return Poll::Ready(None);
                }
                ReadState::Idle(file) => {
                    let (at, length) = (
                        self.read_offset,
                        READ_SEGMENT_BYTES.min(self.end_offset_exclusive - self.read_offset),
                    );
                    self.state = ReadState::Reading(tokio::task::spawn_blocking(move || {
                        let piece = read_segment(&file, at, length);
                        (file, piece)
                    }));
                }
                ReadState::Reading(mut reading) => match Pin::new(&mut reading).poll(cx) {
                    Poll::Pending => {
                        self.state = ReadState::Reading(reading);
                        return Poll::Pending;
                    }
                    Poll::Ready(Ok((file, Ok(piece)))) => {
                        self.read_offset += piece.len() as u64;
                        self.state = ReadState::Idle(file);
                        return Poll::Ready(Some(Ok(piece)));
                    }
                    Poll::Ready(Ok((_, Err(e)))) => {
                        tracing::error!(error = %e, "reading an object failed midway");
                        return Poll::Ready(Some(Err(Box::new(e))));
                    }
                    Poll::Ready(Err(e)) => return Poll::Ready(Some(Err(Box::new(e)))),
                },
            }
        }
    }
}

impl ByteStream for FileBody {
    fn remaining_length(&self) -> RemainingLength {
        match usize::try_from(self.end_offset_exclusive.saturating_sub(self.read_offset)) {
            Ok(left) => RemainingLength::new_exact(left),
            Err(_) => RemainingLength::unknown(),
        }
    }
}
