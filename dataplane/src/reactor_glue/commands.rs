//! Carries out the [`IoCommand`]s that a data node core emits: device I/O, replies, S3 requests and
//! calls to other nodes. If the io_uring or the queue of S3 requests is full, a command waits and
//! is retried, oldest first.

use super::CoreEventLoop;
use crate::core::{IoCommand, IoCommandToken, PayloadSegment, Reply, zero_slices};
use ebb_dataplane_protocol::ReplyStatus;
use ebb_dataplane_protocol::header::HEADER_BYTES;
use ebb_ring::{
    Buf, BufferPool, CompletionToken as RingToken, Durability, IoSegment, OpRejectReason,
};
use ebb_store::AlignedBuf;
use std::sync::Arc;

impl CoreEventLoop {
    pub(super) fn run_core_commands(&mut self) {
        // Retry deferred commands before new ones, so that no command starves. The core does not
        // depend on the order of device commands.
        for _ in 0..self.commands_to_resubmit.len() {
            let Some(command) = self.commands_to_resubmit.pop_front() else { break };
            self.run_core_command(command);
        }
        let commands: Vec<IoCommand<Buf>> = self.core.drain_commands().collect();
        for command in commands {
            self.run_core_command(command);
        }
    }

    fn run_core_command(&mut self, command: IoCommand<Buf>) {
        if let IoCommand::Sync { token } | IoCommand::WriteMeta { token, durable: true, .. } =
            command
            && self.timed_disk_sync_token.is_none()
        {
            self.timed_disk_sync_token = Some(token);
            self.disk_sync_latency.record_sync_start(self.now_ms);
        }
        match command {
            IoCommand::Read { token, offset, buf, range } => {
                let done = self.net.reactor.read(
                    self.device_file,
                    RingToken(token.0),
                    buf,
                    range.clone(),
                    offset,
                );
                if let Err(r) = done {
                    let buf = r.returned_input;
                    self.on_reactor_rejected_device_io(
                        r.reason,
                        token,
                        IoCommand::Read { token, offset, buf, range },
                    );
                }
            }
            IoCommand::Write { token, offset, buf, range } => {
                let segment = IoSegment::Shared(buf, range);
                let done = self.net.reactor.write(
                    self.device_file,
                    RingToken(token.0),
                    segment.into(),
                    offset,
                    Durability::Buffered,
                );
                if let Err(r) = done {
                    let back = r.returned_input.into_vec().pop();
                    let Some(IoSegment::Shared(buf, range)) = back else { return };
                    self.on_reactor_rejected_device_io(
                        r.reason,
                        token,
                        IoCommand::Write { token, offset, buf, range },
                    );
                }
            }
            IoCommand::WriteMeta { token, offset, bytes, durable } => {
                self.write_store_metadata(token, offset, bytes, durable);
            }
            IoCommand::Sync { token } => {
                if let Err(why) = self.net.reactor.sync(self.device_file, RingToken(token.0)) {
                    self.on_reactor_rejected_device_io(why, token, IoCommand::Sync { token });
                }
            }
            IoCommand::Reply(reply) => self.send_reply(reply),
            IoCommand::Job(job) => {
                if let Err(job) = self.s3_request_sender.try_send(job) {
                    self.commands_to_resubmit.push_back(IoCommand::Job(job));
                }
            }
            IoCommand::Call(call) => self.peers.start_rpc(&mut self.net, call, self.now_ms),
            IoCommand::RefreshMap => {
                // First update the statistics and state that this thread shares with the heartbeat
                // task. The heartbeat that is triggered below then carries current data.
                if self.heartbeat_report_updated_at_ms < self.now_ms {
                    self.update_heartbeat_report();
                }
                self.heartbeat_trigger.notify_one();
            }
            IoCommand::Failed(why) => self.device_failure = Some(why),
        }
    }

    /// Writes journal, checkpoint or superblock bytes to the device. Such writes are small, so the
    /// bytes are simply copied into an I/O buffer.
    fn write_store_metadata(
        &mut self,
        token: IoCommandToken,
        offset: u64,
        bytes: Arc<AlignedBuf>,
        durable: bool,
    ) {
        let len = bytes.len();
        let mut buf = super::slots::alloc_best_fit_buffer(
            self.net.reactor.arena(),
            len,
            BufferPool::Background,
        )
        .unwrap_or_else(|| Buf::unpooled(len));
        buf[..len].copy_from_slice(&bytes);
        let durability = if durable { Durability::Dsync } else { Durability::Buffered };
        let segment = IoSegment::Buf(buf, 0..len);
        let done = self.net.reactor.write(
            self.device_file,
            RingToken(token.0),
            segment.into(),
            offset,
            durability,
        );
        if let Err(r) = done {
            self.on_reactor_rejected_device_io(
                r.reason,
                token,
                IoCommand::WriteMeta { token, offset, bytes, durable },
            );
        }
    }

    /// Handles a device read, write or sync that the io_uring reactor refused to start. If too many
    /// operations are in flight, the command is retried later. Any other reason counts as a device
    /// failure, and stops this data node thread.
    fn on_reactor_rejected_device_io(
        &mut self,
        why: OpRejectReason,
        token: IoCommandToken,
        command: IoCommand<Buf>,
    ) {
        match why {
            OpRejectReason::TooManyOps => self.commands_to_resubmit.push_back(command),
            why => {
                // A refusal other than `TooManyOps` means a bug, or that the reactor is shutting
                // down. The device can't be used any more, so record a device failure, which ends
                // the event loop.
                tracing::error!(core = self.core_index, ?token, %why, "device operation refused");
                self.device_failure = Some("the ring refused a device operation");
            }
        }
    }

    /// Sends a reply as one message. After a bad request it also closes the connection.
    pub(super) fn send_reply(&mut self, reply: Reply<Buf>) {
        let close = reply.header.status == ReplyStatus::BadRequest;
        let Some(conn) = self.conns.get_mut(&reply.conn) else { return };
        let id = conn.id;
        // After a malformed request, read nothing more from this connection.
        conn.is_closing |= close;
        if conn.queued_reply_count == 0 {
            conn.last_send_progress_at_ms = self.now_ms;
        }
        conn.queued_reply_count += 1;
        let mut head = Vec::with_capacity(HEADER_BYTES + reply.body.len());
        head.extend_from_slice(&reply.header.encode());
        head.extend_from_slice(&reply.body);
        let mut segments = Vec::with_capacity(1 + reply.payload.len());
        segments.push(IoSegment::Bytes(head));
        for piece in reply.payload {
            match piece {
                PayloadSegment::Buf(buf, range) => segments.push(IoSegment::Buf(buf, range)),
                PayloadSegment::Shared(buf, range) => segments.push(IoSegment::Shared(buf, range)),
                PayloadSegment::Zeros(n) => segments.extend(zero_slices(n).map(IoSegment::Static)),
            }
        }
        if self.net.send(id, segments.into()).is_err() {
            // The connection is broken or closing, so the reply is dropped.
            self.on_reply_sent(id);
            self.net.reactor.close(id);
        } else if close {
            self.net.close_when_sent(id);
        }
    }
}
