//! [`IoTracker`] tracks a data node core's unfinished work: queued I/O commands, I/O in flight,
//! tasks that wait for a journal record, and requests without a reply. Every module of the core may
//! use the tracker.

use super::buffer::Buffer;
use super::event::{IoCommand, IoCommandToken, PayloadSegment, Reply};
use super::pending::{DurabilityWaiter, PendingIo, ReplyTo};
use super::placement::RequestRefusal;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{ReplyStatus, RequestId};
use ebb_store::{JournalTicket, PlannedWrite};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

pub(crate) struct IoTracker<B> {
    pub(super) queued_commands: Vec<IoCommand<B>>,
    pub(super) pending_io_by_token: HashMap<IoCommandToken, PendingIo>,
    pub(super) waiters_by_journal_ticket: BTreeMap<JournalTicket, Vec<DurabilityWaiter>>,
    /// Number of received requests that have no reply yet.
    pub(super) unanswered_request_count: usize,
    /// Number of requests that were refused as malformed.
    pub(super) malformed_request_count: u64,
    last_task_or_io_id: u64,
}

impl<B: Buffer> IoTracker<B> {
    pub(super) fn new() -> Self {
        let (out, pending, tickets) = Default::default();
        Self {
            queued_commands: out,
            pending_io_by_token: pending,
            waiters_by_journal_ticket: tickets,
            unanswered_request_count: 0,
            malformed_request_count: 0,
            last_task_or_io_id: 0,
        }
    }

    pub(super) fn next_task_or_io_id(&mut self) -> u64 {
        self.last_task_or_io_id += 1;
        self.last_task_or_io_id
    }

    pub(super) fn register_pending_io(&mut self, what: PendingIo) -> IoCommandToken {
        let token = IoCommandToken(self.next_task_or_io_id());
        let before = self.pending_io_by_token.insert(token, what);
        assert!(before.is_none(), "a token was used twice");
        token
    }

    /// Queues a read of the device at `offset` into `buf[range]`.
    pub(super) fn read_device(
        &mut self,
        what: PendingIo,
        offset: u64,
        buf: B,
        range: Range<usize>,
    ) {
        let token = self.register_pending_io(what);
        self.queued_commands.push(IoCommand::Read { token, offset, buf, range });
    }

    /// Queues a write of file data from `buf` to the device.
    pub(super) fn write_device(&mut self, what: PendingIo, buf: &Arc<B>, write: &PlannedWrite) {
        let token = self.register_pending_io(what);
        let (offset, range) = (write.device_byte_offset, write.buffer_byte_range.clone());
        self.queued_commands.push(IoCommand::Write { token, offset, buf: Arc::clone(buf), range });
    }

    pub(super) fn wait_until_durable(&mut self, ticket: JournalTicket, who: DurabilityWaiter) {
        self.waiters_by_journal_ticket.entry(ticket).or_default().push(who);
    }

    pub(super) fn reply_ok(&mut self, reply_to: ReplyTo, body: Vec<u8>) {
        let header = reply_to.header.reply(ReplyStatus::Ok).with_body(&body);
        self.send_reply(Reply { conn: reply_to.conn, header, body, payload: Vec::new() });
    }

    pub(super) fn refuse(&mut self, reply_to: ReplyTo, refusal: impl Into<RequestRefusal>) {
        let refusal: RequestRefusal = refusal.into();
        if refusal.needs_map_refresh {
            self.queued_commands.push(IoCommand::RefreshMap);
        }
        match refusal.status {
            ReplyStatus::BadRequest => self.malformed_request_count += 1,
            ReplyStatus::Ok => debug_assert!(false, "a refusal with status Ok"),
            _ => {}
        }
        let mut header = reply_to.header.reply(refusal.status).with_body(&[]);
        header.retry_after_ms = refusal.retry_after_ms;
        if refusal.is_queued_for_fetch {
            header.flags |= ebb_dataplane_protocol::header::FLAG_CACHE_MISS;
        }
        self.send_reply(Reply {
            conn: reply_to.conn,
            header,
            body: Vec::new(),
            payload: Vec::new(),
        });
    }

    /// Refuses a client's read or write. An I/O, S3 or internal failure is logged as a warning, so
    /// that an operator can find the request id from a user's error message in the log.
    pub(super) fn refuse_client_request(
        &mut self,
        reply_to: ReplyTo,
        request: RequestId,
        refusal: RequestRefusal,
    ) {
        let (inode, status) = (reply_to.header.inode, refusal.status);
        let by_s3 = matches!(
            status,
            ReplyStatus::S3Unavailable | ReplyStatus::S3Refused | ReplyStatus::Archived
        );
        if by_s3 || matches!(status, ReplyStatus::Io | ReplyStatus::Corrupt | ReplyStatus::Internal)
        {
            tracing::warn!(target: RequestId::LOG_TARGET, %request, %inode, ?status, "failed");
        } else {
            tracing::debug!(target: RequestId::LOG_TARGET, %request, %inode, ?status, "refused");
        }
        self.refuse(reply_to, refusal);
    }

    pub(super) fn send_reply(&mut self, reply: Reply<B>) {
        assert!(self.unanswered_request_count > 0, "more replies than requests");
        self.unanswered_request_count -= 1;
        debug_assert_eq!(
            reply.payload.iter().map(PayloadSegment::len).sum::<usize>(),
            reply.header.payload_bytes as usize
        );
        self.queued_commands.push(IoCommand::Reply(reply));
    }
}
