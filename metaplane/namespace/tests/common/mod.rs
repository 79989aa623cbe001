//! A small simulated world around the state machine: one node, one bucket, a leader that can crash,
//! and clients that write under grants. The seed decides everything, and there are no real times.
//!
//! This file has the [`World`], its commands and queries, and the comparison with the bucket. The
//! actors are `client` (with `new_files` and `xattrs`), `leader`, `node` and `bucket`. `flights`
//! and `late` carry out S3 requests. `cold` starts a new cluster over a bucket, `evict` evicts
//! files and brings them back, and `states` checks and dumps states. `recording` saves the logs of
//! tests for a release.
#![allow(dead_code, unreachable_pub, unused_imports, reason = "each test binary uses its part")]

mod bucket;
mod client;
mod cold;
mod evict;
mod flights;
mod late;
mod leader;
mod new_files;
mod node;
mod recording;
mod states;
mod xattrs;
pub use bucket::{Bucket, Object, attrs_of};
pub use client::OpenFile;
pub use ebb_dataplane_protocol::seeds::{is_long_form, seeds, seeds_by_form};
pub use evict::S3Read;
pub use flights::{Fate, Flight};
use late::left_over;
pub use new_files::{batch, making};
use node::Held;
pub use recording::record;
pub use states::{check, dump, load};

use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::check::FsckFinding;
use ebb_metaplane_protocol::command::{AbsentNames, Command, CommandReply, LogEntry, OpOutcome};
use ebb_metaplane_protocol::dump::{DumpLoadStep, DumpRecord};
use ebb_metaplane_protocol::flush::*;
use ebb_metaplane_protocol::op::{Op, OpenMode, WriteCommitRequest};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult, Query, QueryReply, UnixNanos};
use ebb_namespace::{
    FlushStage, MemKv, NamespaceChecker, NamespaceStateMachine, StateReader, SubtreeWalkCursor,
};
use std::collections::{BTreeMap, BTreeSet};

pub const WRITE: OpenMode = OpenMode { write: true, ..READ };
/// Time between two commands.
pub const STEP_NS: i64 = 10_000;
/// Validity of a signature: a hundred commands.
pub const VALID_MS: u64 = 1;
pub const READ: OpenMode =
    OpenMode { write: false, truncate: false, defers_write_grant: false, is_reclaim: false };

#[derive(Clone, Debug)]
pub struct World {
    pub kv: MemKv,
    pub log: Vec<LogEntry>,
    pub now: i64,
    /// Fewest commands between two checks of the tables.
    pub check_every: usize,
    nonces: u128,
    sequences: BTreeMap<SessionId, u64>,
    pub node: BTreeMap<InodeId, Held>,
    pub bucket: Bucket,
    pub begun: Vec<StartedFlush>,
    pub flights: Vec<Flight>,
    /// Requests without a reply, and until when they may still be carried out.
    pub zombies: Vec<(Flight, i64)>,
    /// Whether the leader reports lost replies (R33).
    pub doubts: bool,
    /// Keys and inodes of stores that landed in time; and those whose object we deleted later, with
    /// the last nonce at that time.
    sent: BTreeSet<(String, InodeId)>,
    removed: BTreeMap<(String, InodeId), u128>,
    /// The right content of each inode: its acknowledged writes.
    pub expected: BTreeMap<InodeId, Vec<u8>>,
    pub blocked: Vec<InodeId>,
    pub via_temporary: Vec<InodeId>,
    /// The evicted files by directory and name, with their objects.
    pub evicted: BTreeMap<(InodeId, String), Object>,
    /// Whether `op` lists the directories that an operation needs.
    pub lists_for_ops: bool,
}

impl World {
    pub fn new() -> Self {
        Self::format(false)
    }
    pub fn format(backed: bool) -> Self {
        Self::format_in_version(backed, ProtocolVersion::NEWEST)
    }
    pub fn format_in_version(backed: bool, version: ProtocolVersion) -> Self {
        Self::format_with_access(backed, version, Default::default())
    }
    pub fn format_with_access(
        backed: bool,
        version: ProtocolVersion,
        access: ebb_metaplane_protocol::command::FsAccessSettings,
    ) -> Self {
        let mut w = Self {
            kv: MemKv::default(),
            log: Vec::new(),
            now: 1_000_000,
            check_every: 1,
            nonces: 0,
            sequences: BTreeMap::new(),
            node: BTreeMap::new(),
            bucket: Bucket::default(),
            begun: Vec::new(),
            flights: Vec::new(),
            zombies: Vec::new(),
            doubts: true,
            sent: BTreeSet::new(),
            removed: BTreeMap::new(),
            expected: BTreeMap::new(),
            blocked: Vec::new(),
            via_temporary: Vec::new(),
            evicted: BTreeMap::new(),
            lists_for_ops: false,
        };
        let format = Command::Format {
            cluster: ClusterId(7),
            pg_count: 64,
            incarnation: Incarnation(1),
            lists_root_from_s3: backed,
            access,
            root_xattrs: Vec::new(),
        };
        assert_eq!(w.apply(format), CommandReply::Done);
        w.done(Command::RaiseClusterVersion(version));
        w
    }
    pub fn apply(&mut self, command: Command) -> CommandReply {
        self.now += STEP_NS;
        let entry = LogEntry { leader_time: UnixNanos(self.now), commands: vec![command] };
        record(0, &entry);
        let reply = NamespaceStateMachine::apply_log_entry(&mut self.kv, &entry)
            .pop()
            .expect("one reply per command");
        self.log.push(entry);
        // The tables must always agree. The larger the state, the more rarely this is checked.
        let every = match self.kv.0.len() {
            0..100 => 1,
            100..=1_000 => 8,
            _ => 1_000,
        };
        let every = self.check_every.max(every);
        if self.log.len().is_multiple_of(every) {
            self.check_tables(every);
        }
        reply
    }
    pub fn done(&mut self, command: Command) {
        assert_eq!(self.apply(command), CommandReply::Done);
    }
    pub fn read(&self) -> StateReader<'_> {
        StateReader(&self.kv)
    }
    pub fn nonce(&mut self) -> u128 {
        self.nonces += 1;
        self.nonces
    }
    pub fn session(&mut self) -> SessionId {
        let client = 1_000 + self.nonce();
        match self.apply(Command::OpenSession {
            client,
            label: "test".into(),
            holder: None,
            sessions_max: u64::MAX,
        }) {
            CommandReply::Session(Ok(s)) => s,
            other => panic!("{other:?}"),
        }
    }
    /// Applies an operation. Like the leader, brings back the evicted files that it needs.
    pub fn op(&mut self, session: SessionId, op: Op) -> FsResult<OpOutcome> {
        let mut absent = AbsentNames::default();
        for _ in 0..8 {
            match self.op_once(session, op.clone(), absent) {
                Err(e) if self.load_for_op(&op, &e, &mut absent) => {}
                result => return result,
            }
        }
        panic!("{op:?} never has what it needs from the bucket");
    }
    pub fn op_once(
        &mut self,
        session: SessionId,
        op: Op,
        absent_names: AbsentNames,
    ) -> FsResult<OpOutcome> {
        let sequence = self.sequences.entry(session).or_default();
        *sequence += 1;
        let s = *sequence;
        let command = Command::Client {
            session,
            sequence: Sequence(s),
            lowest_unanswered_sequence: Sequence(s),
            op,
            absent_names,
        };
        match self.apply(command) {
            CommandReply::Op(r) => r,
            other => panic!("{other:?}"),
        }
    }
    pub fn query(&self, q: Query) -> FsResult<QueryReply> {
        NamespaceStateMachine::answer_query(&self.kv, &q)
    }
    pub fn lookup(&self, parent: InodeId, name: &str) -> FsResult<Attr> {
        match self.query(Query::Lookup { parent, name: name.into(), prefetch: 0 })? {
            QueryReply::Attr(a) => Ok(a),
            other => panic!("{other:?}"),
        }
    }
    pub fn attr(&self, inode: InodeId) -> Attr {
        self.read().attr_and_is_incomplete(inode).expect("it lives").0
    }
    pub fn names(&self, dir: InodeId) -> Vec<String> {
        let q = Query::ReadDir { inode: dir, after: Vec::new(), limit: 1000 };
        match self.query(q).expect("a directory") {
            QueryReply::Page { entries, .. } => entries
                .into_iter()
                .map(|e| String::from_utf8(e.name).expect("names are UTF-8"))
                .collect(),
            other => panic!("{other:?}"),
        }
    }

    /// All names, with their inodes and keys.
    pub fn tree(&self) -> Vec<(InodeId, String)> {
        self.tree_below(InodeId::ROOT, "")
    }
    pub fn tree_below(&self, dir: InodeId, prefix: &str) -> Vec<(InodeId, String)> {
        let mut all = Vec::new();
        for (name, id) in self.read().entries(dir, b"", 1_000).expect("readable") {
            let name = String::from_utf8(name).expect("names are UTF-8");
            if self.attr(id).kind == FileKind::Directory {
                let key = format!("{prefix}{name}/");
                all.push((id, key.clone()));
                all.extend(self.tree_below(id, &key));
            } else {
                all.push((id, format!("{prefix}{name}")));
            }
        }
        all
    }

    /// Checks that the bucket has one object per name, with the right content and attributes.
    pub fn check_bucket(&self) {
        self.check_bucket_but(|_| false);
    }
    /// The same, where some names must have no object.
    pub fn check_bucket_but(&self, has_none: impl Fn(&Attr) -> bool) {
        self.check_tables(8);
        let mut left = self.bucket.objects.clone();
        for (id, key) in self.tree().into_iter().filter(|(id, _)| !has_none(&self.attr(*id))) {
            let attr = self.attr(id);
            let o = left.remove(&key).unwrap_or_else(|| panic!("{key} is not in the bucket"));
            assert_eq!(o.mode, attr.mode, "mode of {key}");
            assert_eq!(o.kind, attr.kind, "kind of {key}");
            assert_eq!(o.xattrs, self.xattrs(id), "extended attributes of {key}");
            assert!(!attr.is_dirty);
            if attr.kind == FileKind::File {
                let want = &self.expected[&id];
                assert_eq!(attr.size, want.len() as u64, "size of {key}");
                assert_eq!(o.body, *want, "content of {key}");
            }
        }
        // Objects of other programs under our directory's name are hidden, never deleted.
        left.retain(|_, o| o.nonce.is_some());
        assert!(left.is_empty(), "left over in the bucket: {:?}", left.keys());
    }
}

impl Default for World {
    fn default() -> Self {
        Self::new()
    }
}

pub fn is_again<T>(r: &FsResult<T>) -> bool {
    matches!(r, Err(FsError::Again { .. }))
}

pub fn symlink(parent: InodeId, name: Vec<u8>, content: Vec<u8>, uid: u32, gid: u32) -> Op {
    Op::Mknod { parent, name, kind: FileKind::Symlink, content, mode: 0o777, uid, gid }
}
