//! A client that uses the client library.

use super::record::{ClientName, Recorder};
use super::rng::Rng;
use super::{CallResult, Plan};
use crate::BenchError;
use ebb_client::{ChangeMode, FileHandle, FileOwner, FileSystem, InodeId, OpenFlags};
use ebb_history::client::{call, failed, kind_of, opened};
use ebb_history::history::{Answer, Name, Operation};
use std::sync::Arc;

const KIND: &str = "by the library";
/// Number of reads after each operation of a client with leases.
const REPEATED_READS: usize = 6;

pub(super) struct Client {
    fs: FileSystem,
    label: String,
    rng: Rng,
    /// The client reads after each operation. It has leases, so it answers most reads from memory.
    repeats_reads: bool,
    /// Files that the client made, and closes before its next operation. Others see them already.
    open: Vec<(FileHandle, usize, Operation)>,
}

fn bytes(name: Name) -> Vec<u8> {
    name.to_string().into_bytes()
}

impl Client {
    pub(super) async fn connect(plan: &Plan, n: u32, rng: Rng) -> Result<Self, BenchError> {
        // Every other client queues its changes, as a mount does.
        let label = format!("ebb bench history, client {n}");
        let mode = [ChangeMode::Direct, ChangeMode::Nowsync, ChangeMode::Wsync][n as usize % 3];
        let (_, fs) = super::connect(plan, &label, mode).await?;
        Ok(Self { repeats_reads: n % 2 == 1, ..Self::of(fs, &format!("client {n}"), rng) })
    }

    pub(super) fn of(fs: FileSystem, label: &str, rng: Rng) -> Self {
        Self { fs, label: label.to_owned(), rng, repeats_reads: false, open: Vec::new() }
    }

    /// Works until the time is over.
    pub(super) async fn work(mut self, recorder: Arc<Recorder>, names: u16) {
        while !recorder.is_over() {
            let (tree, operation) = self.rng.operation(&recorder, names, true);
            let made = self.execute(&recorder, tree, operation).await;
            if let (Operation::Mkdir { .. }, Some(Answer::Seen(dir))) = (operation, made) {
                self.fill(&recorder, tree, dir.inode, names).await;
            }
            self.close_all(&recorder).await;
            for _ in 0..if self.repeats_reads { REPEATED_READS } else { 0 } {
                let (tree, operation) = self.rng.repeated_read(&recorder, names);
                self.reads(&recorder, tree, operation).await;
            }
        }
        let remembered = self.fs.cluster().metadata_cache_stats();
        recorder.count(|c| {
            c.answered_from_memory += remembered.hit_count;
            c.recalled += remembered.recall_count;
        });
        // This also ends the session.
        let _ = self.fs.close().await;
    }

    /// Makes files in a directory that this client has just made. Its names get delegated to the
    /// client, which then answers creates itself, while others read the directory.
    async fn fill(&mut self, recorder: &Recorder, tree: usize, parent: u64, names: u16) {
        let is_public = !self.has_queued_changes();
        if is_public {
            recorder.fills(tree, parent);
        }
        for _ in 0..self.rng.below(12) {
            let name = self.rng.name(names);
            let operation = Operation::Create { parent, name, exclusive: true };
            self.execute(recorder, tree, operation).await;
            if self.rng.once_in(3) {
                self.close_all(recorder).await;
            }
        }
        self.close_all(recorder).await;
        if is_public {
            recorder.filled(tree, parent);
        }
    }

    /// Whether the leader may lack inodes that this client has made. Other clients would get ESTALE
    /// for their numbers, and can find them only by name (R143).
    fn has_queued_changes(&self) -> bool {
        self.fs.stats().queued_batches > 0
    }

    async fn close_all(&mut self, recorder: &Recorder) {
        for (handle, tree, made) in std::mem::take(&mut self.open) {
            let Err(e) = self.fs.release(handle).await else { continue };
            // If the last close of a new file fails, the file may be lost, as docs/use/SEMANTICS.md
            // says.
            if let Operation::Create { parent, name, .. } = made {
                let why = format!("a close: {}", kind_of(&e));
                let lost = Operation::Unlink { parent, name };
                let who = ClientName { kind: KIND, label: &self.label };
                recorder.record(who, tree, recorder.now(), lost, CallResult::Unclear(why));
            }
        }
    }

    /// Carries out an operation and records it. Returns its answer.
    async fn execute(
        &mut self,
        recorder: &Recorder,
        tree: usize,
        operation: Operation,
    ) -> Option<Answer> {
        let called = recorder.now();
        let result = match operation {
            Operation::Create { parent, name, exclusive } => {
                self.create(recorder, tree, parent, name, exclusive).await
            }
            Operation::Write { inode, end } => self.write(inode, end).await,
            other => self.call(other).await,
        };
        let answer = match &result {
            CallResult::Answer(answer) => Some(answer.clone()),
            CallResult::Refused | CallResult::Unclear(_) => None,
        };
        let is_private = self.has_queued_changes() || matches!(operation, Operation::Mkdir { .. });
        recorder.record_maybe_private(
            ClientName { kind: KIND, label: &self.label },
            tree,
            called,
            operation,
            result,
            is_private,
        );
        answer
    }

    /// Carries out a read and records it.
    pub(super) async fn reads(&self, recorder: &Recorder, tree: usize, operation: Operation) {
        let called = recorder.now();
        let result = self.call(operation).await;
        recorder.record_maybe_private(
            ClientName { kind: KIND, label: &self.label },
            tree,
            called,
            operation,
            result,
            self.has_queued_changes(),
        );
    }

    async fn create(
        &mut self,
        recorder: &Recorder,
        tree: usize,
        parent: u64,
        name: Name,
        exclusive: bool,
    ) -> CallResult {
        let flags = OpenFlags { write: true, truncate: false, exclusive };
        let sent = || self.fs.stats().leader_changes.count;
        let before = sent();
        let made =
            self.fs.create(InodeId(parent), &bytes(name), 0o644, FileOwner::default(), flags).await;
        let file = match made {
            Ok(file) => file,
            Err(e) => return failed(&e),
        };
        let answer = opened(&file.attr, file.created);
        if sent() == before {
            recorder.count(|c| c.answered_alone += 1);
        }
        if file.created && self.rng.once_in(2) {
            let made = Operation::Create { parent, name, exclusive };
            self.open.push((file.handle, tree, made));
            return CallResult::Answer(answer);
        }
        match self.fs.release(file.handle).await {
            Ok(()) => CallResult::Answer(answer),
            // The open has succeeded. The close decides only whether a new file exists.
            Err(_) if !file.created => CallResult::Answer(answer),
            Err(e) => CallResult::Unclear(format!("a close: {}", kind_of(&e))),
        }
    }

    async fn write(&mut self, inode: u64, end: u64) -> CallResult {
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let file = match self.fs.open(InodeId(inode), flags).await {
            Ok(file) => file,
            Err(e) => return failed(&e),
        };
        let from = end.saturating_sub(1 + self.rng.next() % 5_000);
        let data = vec![self.rng.next() as u8; (end - from) as usize];
        let written = self.fs.write(file.handle, from, &data).await;
        let closed = self.fs.release(file.handle).await;
        match written.and(closed) {
            Ok(()) => CallResult::Answer(Answer::Done),
            Err(e) => CallResult::Unclear(format!("a write: {}", kind_of(&e))),
        }
    }

    async fn call(&self, operation: Operation) -> CallResult {
        call(&self.fs, operation).await.map_or_else(|e| failed(&e), CallResult::Answer)
    }
}
