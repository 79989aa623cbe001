//! Tells a client that its requests are arriving, while a slow link carries them (PROTOCOL R144).
//!
//! A client's ping waits behind its large requests. Without a sign of life the client would close
//! the connection, and send the same requests again, without end. So the server sends *keepalives*:
//! empty replies to the request id 0, which no call has.

use crate::frame::Frame;
use crate::socket::ReadHalf;
use crate::writer::FrameWriter;
use bytes::Bytes;
use ebb_dataplane_protocol::{Header, Opcode, ReplyStatus};
use futures::FutureExt;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Minimum time between two keepalives.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(250);

/// Sends the keepalives of one connection.
pub(crate) struct KeepaliveSender<'w> {
    received_bytes: Arc<AtomicU64>,
    writer: &'w FrameWriter,
    /// When the last keepalive was sent. Before the first keepalive, this is when the server first
    /// had to wait for the rest of an incoming request. So the first keepalive also waits a full
    /// interval.
    last_sent_at: Option<Instant>,
}

impl<'w> KeepaliveSender<'w> {
    pub(crate) fn new(read: &ReadHalf, writer: &'w FrameWriter) -> Self {
        Self { received_bytes: Arc::clone(&read.received_bytes), writer, last_sent_at: None }
    }

    /// Awaits `read`, which receives one request frame. While the frame's bytes keep trickling in,
    /// sends keepalives to the client, so that the client doesn't consider the server dead.
    pub(crate) async fn await_read_sending_keepalives<T>(
        &mut self,
        read: impl Future<Output = T>,
    ) -> T {
        let mut read = pin!(read);
        poll_fn(|cx| {
            let before = self.received_bytes.load(Ordering::Relaxed);
            let polled = read.as_mut().poll(cx);
            if polled.is_pending() && self.received_bytes.load(Ordering::Relaxed) != before {
                self.send_if_due();
            }
            polled
        })
        .await
    }

    fn send_if_due(&mut self) {
        let now = Instant::now();
        if now - *self.last_sent_at.get_or_insert(now) < KEEPALIVE_INTERVAL {
            return;
        }
        self.last_sent_at = Some(now);
        let header = Header::request(Opcode::Ping, 0).reply(ReplyStatus::Ok);
        // Don't wait if the connection is busy sending other frames. The keepalive may then be
        // dropped, which is harmless: those frames also show the client that the server is alive.
        self.writer.send([Frame::new(header, Bytes::new(), Bytes::new())], false).now_or_never();
    }
}
