//! Scripts for [`Setup::one_core`]: a job that fills it, a crowd of readers, and damaged objects.

use crate::sim::*;
use ebb_dataplane_protocol::checksum::per_block_checksums;
use ebb_dataplane_protocol::data::encode_checksums;
use ebb_dataplane_protocol::header::FLAG_JOB_TEMP_FILE_WRITE;

const NODE: u32 = 1;
const SESSION: SessionId = SessionId(1);

/// The content of a new file.
fn content(inode: InodeId) -> Vec<u8> {
    vec![inode.0 as u8; 4096 * (1 + inode.0 as usize % 61)]
}

impl World {
    /// Waits for the replies to all requests, and returns them.
    fn take_replies(&mut self) -> Vec<(Header, Vec<u8>)> {
        self.settle("with the requests of a scenario");
        std::mem::take(&mut self.collected)
    }

    fn present_all(&mut self, views: &[FileView]) {
        for view in views {
            self.send_grant(NODE, view, SESSION, self.map.version, Purpose::Collected);
        }
        assert!(self.take_replies().iter().all(|(reply, _)| reply.status == ReplyStatus::Ok));
    }

    fn write_at_start(&mut self, view: &FileView, data: &[u8], flags: u16) {
        let mut request = view.request(&(0..data.len() as u64), SESSION, &self.map);
        request.header.flags = flags;
        request.context.request_sequence = Sequence(self.next_request);
        self.send_write(NODE, request, data, Purpose::Collected);
    }

    fn read_at_start(&mut self, view: &FileView, len: usize) {
        let request = view.request(&(0..len as u64), SESSION, &self.map);
        self.send_read(NODE, request, Purpose::Collected);
    }

    fn restart(&mut self) {
        self.crash(NODE, 0);
        self.start(NODE);
    }

    /// Writes new files until the core is full for them. Returns those that were acknowledged.
    fn fill(&mut self, flags: u16) -> Vec<FileView> {
        let mut acked = Vec::new();
        loop {
            if self.rng.random_bool(0.03) {
                self.restart();
            }
            let inodes = [(); 2].map(|()| InodeId(self.rng.random_range(1_000..1 << 40)));
            let views = inodes.map(|inode| FileView::new(inode, CHUNK_BYTES.into()));
            self.present_all(&views);
            views.iter().for_each(|view| self.write_at_start(view, &content(view.inode), flags));
            let before = acked.len();
            for (reply, _) in self.take_replies() {
                match reply.status {
                    ReplyStatus::Ok => acked.push(FileView::new(reply.inode, CHUNK_BYTES.into())),
                    refused => assert_eq!(refused, ReplyStatus::NoSpace),
                }
            }
            if acked.len() == before {
                return acked;
            }
        }
    }

    /// A job fills the core while S3 is away (R90), and the core crashes now and then (I1). Returns
    /// how many bytes the job could write, and how many other files could write after it.
    pub fn fill_with_a_job_first(&mut self) -> [usize; 2] {
        self.calm = true;
        let acked = [FLAG_JOB_TEMP_FILE_WRITE, 0].map(|flags| self.fill(flags));
        self.restart();
        for views in acked.concat().chunks(2) {
            self.present_all(views);
            views.iter().for_each(|view| self.read_at_start(view, content(view.inode).len()));
            for (reply, body) in self.take_replies() {
                let checksums = encode_checksums(&per_block_checksums(0, &content(reply.inode)));
                assert_eq!((reply.status, body), (ReplyStatus::Ok, checksums));
            }
        }
        acked.map(|views| views.iter().map(|view| content(view.inode).len()).sum())
    }

    /// Damages all S3 objects, and writes one byte into each file. The other bytes of its block are
    /// only in the object. Returns the replies' statuses.
    pub fn write_into_damaged_objects(&mut self) -> Vec<ReplyStatus> {
        self.calm = true;
        self.s3.are_objects_damaged = true;
        let mut statuses = Vec::new();
        for file in 0..self.files.all.len() {
            let views = [self.files.all[file].view.clone()];
            self.present_all(&views);
            self.write_at_start(&views[0], b"x", 0);
            statuses.extend(self.take_replies().iter().map(|(reply, _)| reply.status));
        }
        statuses
    }

    /// Reads a dirty block with the layout from before a truncate, which the store has and the
    /// cache of layouts hasn't yet. Returns the read's status.
    pub fn read_beside_a_truncate(&mut self) -> ReplyStatus {
        self.calm = true;
        let views = [self.files.all[0].view.clone()];
        self.present_all(&views);
        self.write_at_start(&views[0], &[7; 8192], 0);
        self.take_replies();
        let mut truncated = views[0].clone();
        truncated.layout.version.0 += 1;
        truncated.layout.truncates.push(PendingTruncate {
            last_truncated_write_generation: truncated.generation,
            new_size_bytes: 55,
        });
        truncated.layout.backing_object.as_mut().expect("an object").truncated_to_bytes = 55;
        truncated.generation = truncated.generation.next();
        self.send_grant(NODE, &truncated, SESSION, self.map.version, Purpose::Collected);
        self.read_at_start(&views[0], 8192);
        let replies = self.take_replies();
        replies.iter().find(|(reply, _)| reply.opcode == Opcode::Read).expect("a reply").0.status
    }

    /// Sends `count` reads that wait for S3, and completes nothing (R180). Then a client and a
    /// metadata server each send a ping. Returns the statuses of the two replies.
    pub fn ping_behind_waiting_reads(&mut self, count: usize) -> [ReplyStatus; 2] {
        self.calm = true;
        let views = [self.files.all[0].view.clone()];
        assert!(views[0].layout.backing_object.is_some());
        self.present_all(&views);
        (0..count).for_each(|_| self.read_at_start(&views[0], 1));
        [(CallerRole::Client, SESSION), (CallerRole::Meta, SessionId(0))].map(|(role, session)| {
            self.collected.clear();
            let ping = (Header::request(Opcode::Ping, 0), Vec::new(), None);
            self.ask(NODE, role, session, ping, Purpose::Collected);
            self.collected.pop().expect("a ping is answered at once").0.status
        })
    }
}
