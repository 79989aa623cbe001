//! Runs the core's commands. If the io_uring or the queue of S3 jobs is full, commands wait, in
//! order.

use super::Glue;
use crate::core::{Command, Piece, Reply, Token};
use ebb_dataplane_protocol::Status;
use ebb_dataplane_protocol::header::HEADER_BYTES;
use ebb_ring::{Buf, Durability, Pool, Refusal, Segment, Token as RingToken};
use ebb_store::AlignedBuf;
use std::sync::Arc;

impl Glue {
    pub(super) fn run_core_commands(&mut self) {
        // Retry deferred commands before new ones, so that no command starves. The core does not
        // depend on the order of device commands.
        for _ in 0..self.deferred_commands.len() {
            let Some(command) = self.deferred_commands.pop_front() else { break };
            self.run_command(command);
        }
        let commands: Vec<Command<Buf>> = self.core.drain().collect();
        for command in commands {
            self.run_command(command);
        }
    }

    fn run_command(&mut self, command: Command<Buf>) {
        if let Command::Sync { token } | Command::WriteMeta { token, durable: true, .. } = command
            && self.timed_sync.is_none()
        {
            self.timed_sync = Some(token);
            self.sync_times.begin(self.now_ms);
        }
        match command {
            Command::Read { token, offset, buf, range } => {
                let done =
                    self.net.ring.read(self.file, RingToken(token.0), buf, range.clone(), offset);
                if let Err(r) = done {
                    let buf = r.back;
                    self.on_device_command_refused(
                        r.why,
                        token,
                        Command::Read { token, offset, buf, range },
                    );
                }
            }
            Command::Write { token, offset, buf, range } => {
                let segment = Segment::Shared(buf, range);
                let done = self.net.ring.write(
                    self.file,
                    RingToken(token.0),
                    segment,
                    offset,
                    Durability::Buffered,
                );
                if let Err(r) = done {
                    let back = r.back.into_vec().pop();
                    let Some(Segment::Shared(buf, range)) = back else { return };
                    self.on_device_command_refused(
                        r.why,
                        token,
                        Command::Write { token, offset, buf, range },
                    );
                }
            }
            Command::WriteMeta { token, offset, bytes, durable } => {
                self.write_meta(token, offset, bytes, durable);
            }
            Command::Sync { token } => {
                if let Err(why) = self.net.ring.sync(self.file, RingToken(token.0)) {
                    self.on_device_command_refused(why, token, Command::Sync { token });
                }
            }
            Command::Reply(reply) => self.reply(reply),
            Command::Job(job) => {
                if let Some(job) = self.jobs.try_send(job) {
                    self.deferred_commands.push_back(Command::Job(job));
                }
            }
            Command::Call(call) => self.peers.call(&mut self.net, call, self.now_ms),
            Command::RefreshMap => {
                // Publish the core's report first, so that the heartbeat that is triggered now
                // carries current data.
                if self.report_published_at_ms < self.now_ms {
                    self.publish_report();
                }
                self.heartbeat_now.notify_one();
            }
            Command::Failed(why) => self.failure = Some(why),
        }
    }

    /// Writes journal, checkpoint or superblock bytes to the device. Such writes are small, so the
    /// bytes are simply copied into an I/O buffer.
    fn write_meta(&mut self, token: Token, offset: u64, bytes: Arc<AlignedBuf>, durable: bool) {
        let len = bytes.len();
        let mut buf = super::slots::take(self.net.ring.arena(), len, Pool::Background)
            .unwrap_or_else(|| Buf::unpooled(len));
        buf[..len].copy_from_slice(&bytes);
        let durability = if durable { Durability::Dsync } else { Durability::Buffered };
        let segment = Segment::Buf(buf, 0..len);
        let done = self.net.ring.write(self.file, RingToken(token.0), segment, offset, durability);
        if let Err(r) = done {
            self.on_device_command_refused(
                r.why,
                token,
                Command::WriteMeta { token, offset, bytes, durable },
            );
        }
    }

    /// Handles a device command that the reactor refused. If too many operations are in flight, the
    /// command is retried later; any other reason stops the core.
    fn on_device_command_refused(&mut self, why: Refusal, token: Token, command: Command<Buf>) {
        match why {
            Refusal::TooManyOps => self.deferred_commands.push_back(command),
            why => {
                // Any other refusal means a bug or a shutdown. The core cannot use its device any
                // more, so stop it.
                tracing::error!(core = self.core_index, ?token, %why, "device operation refused");
                self.failure = Some("the ring refused a device operation");
            }
        }
    }

    /// Sends a reply as one message. After a bad request it also closes the connection.
    pub(super) fn reply(&mut self, reply: Reply<Buf>) {
        let close = reply.header.status == Status::BadRequest;
        let Some(conn) = self.conns.get_mut(&reply.conn) else { return };
        let id = conn.id;
        // After a malformed request, read nothing more from this connection.
        conn.is_closing |= close;
        if conn.queued_replies == 0 {
            conn.send_progress_at_ms = self.now_ms;
        }
        conn.queued_replies += 1;
        let mut head = Vec::with_capacity(HEADER_BYTES + reply.body.len());
        head.extend_from_slice(&reply.header.encode());
        head.extend_from_slice(&reply.body);
        let mut segments = Vec::with_capacity(1 + reply.payload.len());
        segments.push(Segment::Bytes(head));
        for piece in reply.payload {
            match piece {
                Piece::Buf(buf, range) => segments.push(Segment::Buf(buf, range)),
                Piece::Shared(buf, range) => segments.push(Segment::Shared(buf, range)),
                Piece::Zeros(mut n) => {
                    while n > 0 {
                        let take = n.min(self.zero_slab.len());
                        segments.push(Segment::Static(&self.zero_slab[..take]));
                        n -= take;
                    }
                }
            }
        }
        if self.net.send(id, segments.into()).is_err() {
            // The connection is broken or closing, so the reply is dropped.
            self.on_reply_sent(id);
            self.net.ring.close(id);
        } else if close {
            self.net.close_when_sent(id);
        }
    }
}
