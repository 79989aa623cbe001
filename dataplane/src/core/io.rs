//! A core's unfinished work: commands for its caller, the I/O completions and journal records that
//! it waits for, and requests without a reply. Every part of the core may use it.

use super::buffer::Buffer;
use super::event::{Command, Piece, Reply, Token};
use super::pending::{Pending, ReplyTo, Waiter};
use super::placement::Refusal;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{RequestId, Status};
use ebb_store::Ticket;
use std::collections::BTreeMap;

pub(crate) struct Io<B> {
    pub(super) commands: Vec<Command<B>>,
    pub(super) pending_by_token: HashMap<Token, Pending>,
    pub(super) waiters_by_ticket: BTreeMap<Ticket, Vec<Waiter>>,
    /// Number of received requests that have no reply yet.
    pub(super) unanswered_requests: usize,
    /// Number of requests that were refused as malformed.
    pub(super) bad_requests: u64,
    last_id: u64,
}

impl<B: Buffer> Io<B> {
    pub(super) fn new() -> Self {
        let (out, pending, tickets) = Default::default();
        Self {
            commands: out,
            pending_by_token: pending,
            waiters_by_ticket: tickets,
            unanswered_requests: 0,
            bad_requests: 0,
            last_id: 0,
        }
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn register_pending(&mut self, what: Pending) -> Token {
        let token = Token(self.next_id());
        let before = self.pending_by_token.insert(token, what);
        assert!(before.is_none(), "a token was used twice");
        token
    }

    pub(super) fn wait_ticket(&mut self, ticket: Ticket, who: Waiter) {
        self.waiters_by_ticket.entry(ticket).or_default().push(who);
    }

    /// Answers with a status and a body.
    pub(super) fn reply(&mut self, reply_to: ReplyTo, status: Status, body: Vec<u8>) {
        let header = reply_to.header.reply(status).with_body(&body);
        self.send(Reply { conn: reply_to.conn, header, body, payload: Vec::new() });
    }

    pub(super) fn refuse(&mut self, reply_to: ReplyTo, refusal: Refusal) {
        if refusal.needs_map_refresh {
            self.commands.push(Command::RefreshMap);
        }
        match refusal.status {
            Status::BadRequest => self.bad_requests += 1,
            Status::Ok => debug_assert!(false, "a refusal with status Ok"),
            _ => {}
        }
        let mut header = reply_to.header.reply(refusal.status).with_body(&[]);
        header.retry_after_ms = refusal.retry_after_ms;
        self.send(Reply { conn: reply_to.conn, header, body: Vec::new(), payload: Vec::new() });
    }

    /// Refuses a client's read or write. An I/O, S3 or internal failure is logged as a warning, so
    /// that an operator can find the request id from a user's error message in the log.
    pub(super) fn refuse_client(
        &mut self,
        reply_to: ReplyTo,
        request: RequestId,
        refusal: Refusal,
    ) {
        let (inode, status) = (reply_to.header.inode, refusal.status);
        let by_s3 = matches!(status, Status::S3Unavailable | Status::S3Refused | Status::Archived);
        if by_s3 || matches!(status, Status::Io | Status::Corrupt | Status::Internal) {
            tracing::warn!(target: RequestId::LOG, %request, %inode, ?status, "failed");
        } else {
            tracing::debug!(target: RequestId::LOG, %request, %inode, ?status, "refused");
        }
        self.refuse(reply_to, refusal);
    }

    pub(super) fn send(&mut self, reply: Reply<B>) {
        assert!(self.unanswered_requests > 0, "more replies than requests");
        self.unanswered_requests -= 1;
        debug_assert_eq!(
            reply.payload.iter().map(Piece::len).sum::<usize>(),
            reply.header.payload_bytes as usize
        );
        self.commands.push(Command::Reply(reply));
    }
}
