//! The next steps of the simulated clients: they present grants, write and read.

use super::files::{CHUNK, FILE_MAX, File, SESSIONS, Write, write_range};
use super::*;
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_dataplane_protocol::checksum::per_block_checksums;
use ebb_dataplane_protocol::data::{DataRequestContext, encode_checksums};
use ebb_dataplane_protocol::header::{FLAG_PREFETCH, FLAG_RANDOM_READ, FLAG_SEQUENTIAL_READ};

impl Sim {
    pub fn header(&self, opcode: Opcode, file: usize, at: u64, len: usize) -> Header {
        let inode = self.files.all[file].inode;
        let chunk = ChunkIndex::of_offset(at);
        Header {
            inode,
            chunk,
            offset_in_chunk: (at - chunk.start_offset()) as u32,
            length_in_chunk: len as u32,
            pg: PgId::of_chunk(inode, chunk, PGS),
            ..Header::request(opcode, 0)
        }
    }

    pub fn context(
        &self,
        file: usize,
        session: SessionId,
        request_sequence: Sequence,
    ) -> DataRequestContext {
        let f = &self.files.all[file];
        DataRequestContext {
            write_generation: f.generation,
            layout_version: f.layout.version,
            cluster_map_version: MapVersion(1),
            pg_epoch: PgEpoch(1),
            content_id: f.layout.content_id,
            session,
            request_sequence,
            lowest_unanswered_sequence: Sequence(0),
        }
    }

    fn range(&mut self) -> (u64, usize) {
        let len = match self.rng.random_range(0..10) {
            0..4 => self.rng.random_range(1..600),
            4..6 => 4096 * self.rng.random_range(1..5),
            6..8 => self.rng.random_range(1..50_000),
            _ => self.rng.random_range(1..700_000),
        };
        let mut at = self.rng.random_range(0..FILE_MAX);
        if self.rng.random_bool(0.5) {
            at %= 60_000;
        }
        if self.rng.random_bool(0.3) {
            at = at / 4096 * 4096;
        }
        let end = (at + len as u64).min(FILE_MAX).min((at / CHUNK + 1) * CHUNK);
        (at, (end - at) as usize)
    }

    pub fn client_step(&mut self) {
        let file = self.rng.random_range(0..self.files.all.len());
        let session = SessionId(self.rng.random_range(1..=SESSIONS));
        let (at, len) = self.range();
        let range = at..at + len as u64;
        let f = &self.files.all[file];
        if !f.free(&range) {
            return;
        }
        match self.rng.random_range(0..10) {
            0..5 => {
                if f.quiet {
                    return;
                }
                let mut data = vec![0u8; len];
                self.rng.fill(&mut data[..]);
                self.files.sequence += 1;
                let sequence = Sequence(self.files.sequence);
                let late = self.files.all[file].unsealed.filter(|_| self.rng.random_bool(0.3));
                // A client that has not asked for a new grant since.
                let session = late.map_or(session, |_| SessionId(100 + sequence.0));
                let (generation, least) = (Generation(0), Generation(0));
                let w = Write {
                    file,
                    at,
                    data,
                    sequence,
                    session,
                    generation,
                    late,
                    asked_again: false,
                    least,
                };
                if let Some(generation) = late {
                    let old = File { generation, ..self.files.all[file].clone() };
                    let o = Outstanding { session, what: What::Present };
                    let body = codec::encode(&old.grant(session), ProtocolVersion::NEWEST);
                    self.send(
                        CallerRole::Client,
                        Header::request(Opcode::PresentGrant, 0),
                        body,
                        None,
                        o,
                    );
                    self.tally.late += 1;
                }
                self.send_write(w, false);
            }
            5 => {
                let acked = &self.files.all[file].acked;
                if acked.is_empty() {
                    return;
                }
                let w = acked[self.rng.random_range(0..acked.len())].clone();
                if self.files.all[file].free(&write_range(&w)) && !self.files.all[file].quiet {
                    self.send_write(w, true);
                }
            }
            6 if self.rng.random_bool(0.5) => self.send_old_read(file, at, len),
            6 => self.present(file, session),
            _ => {
                let expected = f.model[at as usize..at as usize + len].to_vec();
                self.send_read(file, at, expected, session);
            }
        }
    }

    pub fn present(&mut self, file: usize, session: SessionId) {
        let body = codec::encode(&self.files.all[file].grant(session), ProtocolVersion::NEWEST);
        let o = Outstanding { session, what: What::Present };
        self.send(CallerRole::Client, Header::request(Opcode::PresentGrant, 0), body, None, o);
    }

    pub(super) fn send_write(&mut self, mut w: Write, duplicate: bool) {
        let header = self.header(Opcode::Write, w.file, w.at, w.data.len());
        let mut context = self.context(w.file, w.session, w.sequence);
        // Only the first request: a retry has the newest generation.
        context.write_generation = w.late.take().unwrap_or(context.write_generation);
        w.least = self.files.all[w.file].highest;
        let mut body = context.encode().to_vec();
        body.extend(encode_checksums(&per_block_checksums(
            u64::from(header.offset_in_chunk),
            &w.data,
        )));
        let head = header.offset_in_chunk as usize % 4096;
        let mut slot = self.memory.payload(head + w.data.len());
        slot.bytes_mut().fill(0x55);
        slot.bytes_mut()[head..head + w.data.len()].copy_from_slice(&w.data);
        self.files.all[w.file].busy.push(write_range(&w));
        let header = header.with_payload_len(w.data.len() as u32);
        let session = w.session;
        let what = if duplicate { What::Duplicate(w) } else { What::Write(w) };
        self.send(CallerRole::Client, header, body, Some(slot), Outstanding { session, what });
    }

    pub(super) fn send_read(
        &mut self,
        file: usize,
        at: u64,
        expected: Vec<u8>,
        session: SessionId,
    ) {
        let mut header = self.header(Opcode::Read, file, at, expected.len());
        header.flags = [0, FLAG_SEQUENTIAL_READ, FLAG_RANDOM_READ][(at % 3) as usize];
        let body = self.context(file, session, Sequence(0)).encode().to_vec();
        if self.rng.random_bool(0.05) {
            let hint = Header { flags: FLAG_PREFETCH | FLAG_SEQUENTIAL_READ, ..header };
            let o = Outstanding { session, what: What::Hint };
            self.send(CallerRole::Client, hint, body.clone(), None, o);
        }
        self.files.all[file].busy.push(at..at + expected.len() as u64);
        let o = Outstanding { session, what: What::Read { file, at, expected } };
        self.send(CallerRole::Client, header, body, None, o);
    }

    /// A read by a client that does not know the last commit. Not while a truncate is unacked.
    fn send_old_read(&mut self, file: usize, at: u64, len: usize) {
        let f = &self.files.all[file];
        let Some((layout, generation)) = f.previous.clone() else { return };
        if !f.layout.truncates.is_empty() {
            return;
        }
        let session = SessionId(9);
        let old = File { layout, generation, ..f.clone() };
        let expected = f.model[at as usize..at as usize + len].to_vec();
        let body = codec::encode(&old.grant(session), ProtocolVersion::NEWEST);
        let o = Outstanding { session, what: What::Present };
        self.send(CallerRole::Client, Header::request(Opcode::PresentGrant, 0), body, None, o);
        let header = self.header(Opcode::Read, file, at, len);
        let mut context = self.context(file, session, Sequence(0));
        context.layout_version = old.layout.version;
        context.content_id = old.layout.content_id;
        self.files.all[file].busy.push(at..at + len as u64);
        let what = What::OldRead { file, at, expected };
        let body = context.encode().to_vec();
        self.send(CallerRole::Client, header, body, None, Outstanding { session, what });
    }

    /// Sends refused writes again, if no other request uses their bytes now.
    pub fn retry(&mut self) {
        for w in std::mem::take(&mut self.retries) {
            let f = &self.files.all[w.file];
            // The file was truncated meanwhile. The write may come after the truncate, but not
            // under it.
            if f.free(&write_range(&w)) && !f.quiet {
                // The core's small tables forget grants soon, so present it immediately before.
                self.present(w.file, w.session);
                self.send_write(w, false);
            } else if f.quiet {
                self.retries.push(w);
            }
        }
    }

    /// Presents the grant and reads a whole file, with retries.
    pub fn check_file(&mut self, file: usize) {
        let session = SessionId(1);
        self.present(file, session);
        let mut at = 0;
        while at < FILE_MAX {
            let end = (at + 500_000).min(FILE_MAX).min((at / CHUNK + 1) * CHUNK);
            let before = self.tally.reads;
            for _ in 0..200 {
                let expected = self.files.all[file].model[at as usize..end as usize].to_vec();
                self.send_read(file, at, expected, session);
                self.settle();
                if self.tally.reads > before {
                    break;
                }
            }
            assert!(self.tally.reads > before, "file {file} at {at} is never answered");
            at = end;
        }
    }
}
