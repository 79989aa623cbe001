//! A core whose clients have as many requests in progress as they may (R180).

use super::*;

impl Sim {
    /// Sends `count` reads that wait for S3, and completes nothing. Then a client and a metadata
    /// server each send a ping. Returns the statuses of the two replies, or `None` if this
    /// simulation has no file in S3.
    pub fn ping_behind_waiting_reads(&mut self, count: usize) -> Option<[ReplyStatus; 2]> {
        let file = self.files.all.iter().position(|file| {
            file.layout.backing_object.as_ref().is_some_and(|object| object.length > 0)
        })?;
        let session = SessionId(1);
        let asked = || Outstanding { session, what: What::Collected };
        self.present(file, session);
        self.settle();
        for _ in 0..count {
            let body = self.context(file, session, Sequence(0)).encode().to_vec();
            let header = self.header(Opcode::Read, file, 0, 1);
            self.send(CallerRole::Client, header, body, None, asked());
        }
        println!("{}", self.core.describe_work_in_progress());
        Some([CallerRole::Client, CallerRole::Meta].map(|role| {
            self.collected.clear();
            self.send(role, Header::request(Opcode::Ping, 0), Vec::new(), None, asked());
            self.collected.pop().expect("a ping is answered at once").0.status
        }))
    }
}
