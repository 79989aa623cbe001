//! A small simulated world around the state machine: one node, one bucket, a leader that can crash,
//! and clients that write under grants. The seed decides everything, and there are no real times.
#![allow(dead_code, unreachable_pub, unused_imports, reason = "each test binary uses its part")]

mod bucket;
mod cold;
mod late;
mod new_files;
mod node;
mod states;
mod xattrs;
pub use bucket::{Bucket, Object, attrs_of};
pub use ebb_dataplane_protocol::seeds::{is_long_form, seeds, seeds_by_form};
use late::left_over;
pub use new_files::{batch, making};
use node::Held;
pub use states::{check, dump, load};

use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::check::FsckFinding;
use ebb_metaplane_protocol::command::{Command, CommandReply, LogEntry, OpOutcome};
use ebb_metaplane_protocol::dump::{DumpLoadStep, DumpRecord};
use ebb_metaplane_protocol::flush::*;
use ebb_metaplane_protocol::op::{Op, OpenMode, WriteCommitRequest};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult, Query, QueryReply, UnixNanos};
use ebb_namespace::{
    FlushStage, MemKv, NamespaceChecker, NamespaceStateMachine, StateReader, SubtreeWalkCursor,
};
use std::collections::{BTreeMap, BTreeSet};

pub const WRITE: OpenMode = OpenMode { write: true, truncate: false };
/// Time between two commands.
pub const STEP_NS: i64 = 10_000;
/// Validity of a signature: a hundred commands.
pub const VALID_MS: u64 = 1;
pub const READ: OpenMode = OpenMode { write: false, truncate: false };

const SOURCE_CHANGED: &str = "source changed";
const BASE_GONE: &str = "base gone";

/// Content of an upload.
enum ObjectBytes {
    Bytes(Vec<u8>),
    NotSealed,
    BaseGone,
}

/// An open file of a client.
#[derive(Clone, Debug)]
pub struct OpenFile {
    pub session: SessionId,
    pub handle: HandleId,
    pub inode: InodeId,
    pub grant: FileAccessGrant,
    pub ends: Vec<(Generation, u64)>,
}

/// An S3 mutation in flight.
#[derive(Clone, Debug)]
pub enum Flight {
    Put { plan: Box<ObjectUploadPlan>, object: Option<Object> },
    Delete { key: String, nonce: u128, condition: PutPrecondition },
}
impl Flight {
    pub fn nonce(&self) -> u128 {
        match self {
            Self::Put { plan, .. } => plan.request_nonce,
            Self::Delete { nonce, .. } => *nonce,
        }
    }
    pub fn key(&self) -> &str {
        match self {
            Self::Put { plan, .. } => &plan.key,
            Self::Delete { key, .. } => key,
        }
    }
}

/// What happens to an S3 request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Fine,
    /// The request is carried out, but its reply is lost.
    LostReply,
    /// The request never arrives, and there is no reply.
    LostRequest,
    Refused,
}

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
}

impl World {
    pub fn new() -> Self {
        Self::format(false)
    }
    pub fn format(backed: bool) -> Self {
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
        };
        let format = Command::Format {
            cluster: ClusterId(7),
            pg_count: 64,
            incarnation: Incarnation(1),
            lists_root_from_s3: backed,
            access: Default::default(),
        };
        assert_eq!(w.apply(format), CommandReply::Done);
        w
    }
    pub fn apply(&mut self, command: Command) -> CommandReply {
        self.now += STEP_NS;
        let entry = LogEntry { leader_time: UnixNanos(self.now), commands: vec![command] };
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
        match self.apply(Command::OpenSession { client, label: "test".into(), holder: None }) {
            CommandReply::Session(Ok(s)) => s,
            other => panic!("{other:?}"),
        }
    }
    pub fn op(&mut self, session: SessionId, op: Op) -> FsResult<OpOutcome> {
        let sequence = self.sequences.entry(session).or_default();
        *sequence += 1;
        let s = *sequence;
        let command = Command::Client {
            session,
            sequence: Sequence(s),
            lowest_unanswered_sequence: Sequence(s),
            op,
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

    // --- client ------------------------------------------------------------------------------

    pub fn create(&mut self, s: SessionId, parent: InodeId, name: &str) -> FsResult<OpenFile> {
        let op = Op::Create {
            parent,
            name: name.into(),
            mode: 0o644,
            uid: 1,
            gid: 1,
            exclusive: false,
            open: WRITE,
        };
        match self.op(s, op)? {
            OpOutcome::Opened { attr, handle, grant, .. } => {
                self.expect_known(attr.inode, &grant.layout);
                Ok(OpenFile { session: s, handle, inode: attr.inode, grant, ends: Vec::new() })
            }
            other => panic!("{other:?}"),
        }
    }
    /// Expects the content of S3 for a file that came from the bucket.
    fn expect_known(&mut self, inode: InodeId, layout: &FileLayout) {
        let found = layout.backing_object.as_ref().and_then(|b| self.bucket.objects.get(&b.key));
        let body = found.map_or(Vec::new(), |o| o.body.clone());
        self.expected.entry(inode).or_insert(body);
    }
    pub fn open(&mut self, s: SessionId, inode: InodeId, open: OpenMode) -> FsResult<OpenFile> {
        match self.op(s, Op::Open { inode, open })? {
            OpOutcome::Opened { attr, handle, grant, .. } => {
                self.expect_known(inode, &grant.layout);
                if open.truncate {
                    self.expected.insert(inode, Vec::new());
                }
                Ok(OpenFile { session: s, handle, inode: attr.inode, grant, ends: Vec::new() })
            }
            other => panic!("{other:?}"),
        }
    }
    pub fn mkdir(&mut self, s: SessionId, parent: InodeId, name: &str) -> FsResult<InodeId> {
        let op = Op::Mkdir { parent, name: name.into(), mode: 0o755, uid: 0, gid: 0 };
        match self.op(s, op)? {
            OpOutcome::Attr(a) => Ok(a.inode),
            other => panic!("{other:?}"),
        }
    }
    pub fn rename(
        &mut self,
        s: SessionId,
        from: (InodeId, &str),
        to: (InodeId, &str),
    ) -> FsResult<()> {
        let op = Op::Rename {
            parent: from.0,
            name: from.1.into(),
            new_parent: to.0,
            new_name: to.1.into(),
            flags: 0,
        };
        self.op(s, op).map(|_| ())
    }
    pub fn unlink(&mut self, s: SessionId, parent: InodeId, name: &str) -> FsResult<()> {
        self.op(s, Op::Unlink { parent, name: name.into() }).map(|_| ())
    }
    /// Writes under the present grant, without asking for a new one. `Err`: the node refused.
    pub fn write_once(&mut self, f: &mut OpenFile, at: u64, bytes: &[u8]) -> Result<(), ()> {
        // R26: the present primary of the group refuses grants from before its primary term.
        let group = PgId::of_stripe(f.inode, StripeIndex(0), 64);
        let since =
            self.read().cluster_map().map_err(drop)?.pgs[usize::from(group.0)].since_map_version;
        if f.grant.min_map_version < since {
            return Err(());
        }
        self.node.entry(f.inode).or_default().write(&f.grant, at, bytes)?;
        let end = at + bytes.len() as u64;
        f.ends.push((f.grant.write_generation, end));
        // A write under a grant from before a truncate counts as before it, as long as this node
        // hasn't journaled the truncate, which is answered only after every primary has.
        let truncates = self
            .read()
            .make_read_grant_for_leader(f.inode)
            .map_or(Vec::new(), |g| g.layout.truncates);
        let end = truncates
            .iter()
            .filter(|c| c.last_truncated_write_generation >= f.grant.write_generation)
            .fold(end, |e, c| e.min(c.new_size_bytes));
        if end <= at {
            return Ok(());
        }
        let content = self.expected.entry(f.inode).or_default();
        content.resize(content.len().max(end as usize), 0);
        content[at as usize..end as usize].copy_from_slice(&bytes[..(end - at) as usize]);
        Ok(())
    }
    pub fn write(&mut self, f: &mut OpenFile, at: u64, bytes: &[u8]) -> FsResult<()> {
        if self.write_once(f, at, bytes).is_ok() {
            return Ok(());
        }
        let write_end = at + bytes.len() as u64;
        match self.op(f.session, Op::Regrant { handle: f.handle, write: true, write_end })? {
            OpOutcome::Opened { grant, .. } => f.grant = grant,
            other => panic!("{other:?}"),
        }
        self.write_once(f, at, bytes).expect("a fresh grant is accepted");
        Ok(())
    }
    pub fn commit(&mut self, f: &mut OpenFile) -> FsResult<()> {
        let c = WriteCommitRequest {
            inode: f.inode,
            end_offsets_by_generation: f.ends.clone(),
            mtime: None,
            attr_changes: SetAttr::default(),
        };
        self.op(f.session, Op::Commit(c))?;
        f.ends.clear();
        Ok(())
    }
    pub fn close(&mut self, f: OpenFile) -> FsResult<()> {
        let c = WriteCommitRequest {
            inode: f.inode,
            end_offsets_by_generation: f.ends,
            mtime: None,
            attr_changes: SetAttr::default(),
        };
        let committed = self.op(f.session, Op::Commit(c));
        self.op(f.session, Op::Release { handles: vec![f.handle] })?;
        // An abandoned file has lost its handles.
        committed.map(drop).or_else(|e| if e == FsError::Stale { Ok(()) } else { Err(e) })?;
        if self.read().attr_and_is_incomplete(f.inode).is_err() {
            self.expected.remove(&f.inode);
        }
        Ok(())
    }
    pub fn truncate(&mut self, s: SessionId, inode: InodeId, size: u64) -> FsResult<()> {
        let set = SetAttr { size: Some(size), ..SetAttr::default() };
        self.op(s, Op::SetAttr { inode, set })?;
        self.expected.entry(inode).or_default().resize(size as usize, 0);
        Ok(())
    }
    pub fn link(
        &mut self,
        s: SessionId,
        inode: InodeId,
        parent: InodeId,
        name: &str,
    ) -> FsResult<Attr> {
        match self.op(s, Op::Link { inode, parent, name: name.into() })? {
            OpOutcome::Attr(a) => Ok(a),
            other => panic!("{other:?}"),
        }
    }
    /// Creates (or opens), writes and closes.
    pub fn put_file(&mut self, s: SessionId, parent: InodeId, name: &str, bytes: &[u8]) -> InodeId {
        let mut f = self.create(s, parent, name).expect("create");
        self.write(&mut f, 0, bytes).expect("write");
        let inode = f.inode;
        self.close(f).expect("close");
        inode
    }

    // --- leader ------------------------------------------------------------------------------

    pub fn begin_flush(&mut self, inodes: Vec<InodeId>, via_temporary: bool) {
        match self.apply(Command::FlushBegin { inodes, via_temporary_key: via_temporary }) {
            CommandReply::Tickets(t) => self.begun.extend(t),
            other => panic!("{other:?}"),
        }
    }
    /// The node seals, but its reply is lost.
    pub fn seal_only(&mut self, ticket: &StartedFlush) {
        self.node.entry(ticket.inode).or_default().seal(ticket.write_generation.0);
    }
    /// Seals one begun flush and plans its store.
    pub fn seal(&mut self, ticket: &StartedFlush) -> FlushPlan {
        let (has_dirty_data, written_end_offset) = match ticket.may_have_dirty_data {
            true => self.node.entry(ticket.inode).or_default().seal(ticket.write_generation.0),
            false => (false, 0),
        };
        let request_nonce = self.nonce();
        let seal = WriteGenerationSealResult {
            put_signature_expires_at_unix_s: None,
            inode: ticket.inode,
            sealed_generation: ticket.write_generation,
            has_dirty_data,
            written_end_offset,
            request_nonce,
        };
        match self.apply(Command::FlushSealed(vec![seal])) {
            CommandReply::Plans(mut p) => p.pop().expect("a plan per seal"),
            other => panic!("{other:?}"),
        }
    }
    pub fn take_plan(&mut self, inode: InodeId, plan: FlushPlan) {
        match plan {
            FlushPlan::Clean | FlushPlan::Gone => {}
            FlushPlan::Rescue(plan) => self.rescue(&plan),
            FlushPlan::Blocked { blocker } => {
                if let Some(b) = blocker {
                    // The same blocker twice: a cycle, or an unlinked file. Use a temporary key.
                    let list = if self.blocked.contains(&b) {
                        &mut self.via_temporary
                    } else {
                        &mut self.blocked
                    };
                    list.push(b);
                }
                let _ = inode;
            }
            FlushPlan::Store(plan) => self.flights.push(Flight::Put { plan, object: None }),
        }
    }
    fn object_bytes(&self, plan: &ObjectUploadPlan) -> ObjectBytes {
        let size = plan.attr.size as usize;
        let mut body = vec![0u8; size];
        let mut covered = vec![false; size];
        let empty = Vec::new();
        let pins =
            match self.node.get(&plan.inode).and_then(|h| h.pins.get(&plan.write_generation.0)) {
                Some(p) => p,
                None if size == 0 => &empty,
                None => return ObjectBytes::NotSealed,
            };
        for (g, start, bytes) in pins {
            if *g <= plan.layout_before_flush.last_flushed_generation.0 {
                continue;
            }
            for (i, b) in bytes.iter().enumerate() {
                let at = *start as usize + i;
                if at < size {
                    body[at] = *b;
                    covered[at] = true;
                }
            }
        }
        for (at, byte) in plan.layout_before_flush.inline_data.0.iter().enumerate().take(size) {
            body[at] = if covered[at] { body[at] } else { *byte };
        }
        if let Some(b) = &plan.layout_before_flush.backing_object {
            let valid = (b.valid_bytes() as usize).min(size);
            if covered[..valid].iter().any(|c| !c) {
                let Some(o) = self.bucket.objects.get(&b.key).filter(|o| o.etag == b.etag) else {
                    return ObjectBytes::BaseGone;
                };
                for at in 0..valid {
                    if !covered[at] {
                        body[at] = o.body[at];
                    }
                }
            }
        }
        ObjectBytes::Bytes(body)
    }
    fn object(&self, plan: &ObjectUploadPlan) -> Result<Object, S3MutationResult> {
        let body = match (plan.attr.kind, &plan.layout_before_flush.backing_object) {
            (FileKind::Directory | FileKind::HardLink, _) => Vec::new(),
            (FileKind::File, _) if plan.attr.size == 0 => Vec::new(),
            (FileKind::File, Some(b)) if !plan.has_changed_data => {
                match self.bucket.objects.get(&b.key).filter(|o| o.etag == b.etag) {
                    Some(o) => o.body.clone(),
                    None => return Err(S3MutationResult::Failed(SOURCE_CHANGED.into())),
                }
            }
            (FileKind::File, _) if plan.is_nonempty_non_inline_file() => match self
                .object_bytes(plan)
            {
                ObjectBytes::Bytes(b) => b,
                ObjectBytes::NotSealed => {
                    return Err(S3MutationResult::Failed("not sealed".into()));
                }
                ObjectBytes::BaseGone => return Err(S3MutationResult::Failed(BASE_GONE.into())),
            },
            _ => plan.inline_body.clone().expect("the plan has its bytes"),
        };
        Ok(Object {
            etag: if plan.forces_multipart { "-1".to_owned() } else { String::new() },
            body,
            nonce: Some(plan.request_nonce),
            mode: plan.attr.mode,
            kind: plan.attr.kind,
            mtime: plan.attr.mtime,
            xattrs: plan.xattrs.clone(),
            link: plan.hard_link_version.map(|v| (bucket::tag_of(v), plan.key.clone())),
        })
    }
    /// Result of a lookup (HEAD) for an attempt.
    pub fn look_up_outcome(
        &self,
        key: &str,
        nonce: u128,
        condition: &PutPrecondition,
        store: bool,
    ) -> S3MutationResult {
        match self.bucket.objects.get(key) {
            None if !store => S3MutationResult::Deleted,
            None => S3MutationResult::Missing,
            Some(o) if o.nonce == Some(nonce) => {
                S3MutationResult::Stored { etag: o.etag.clone(), length: o.body.len() as u64 }
            }
            Some(o) if *condition == PutPrecondition::IfMatch(o.etag.clone()) => {
                S3MutationResult::Failed("the request had no effect".into())
            }
            Some(o) if self.is_dangling_request(key, o) => {
                S3MutationResult::LateObject(left_over(o))
            }
            Some(o) => S3MutationResult::Foreign(ForeignS3Object {
                etag: o.etag.clone(),
                size: o.body.len() as u64,
                attrs: attrs_of(o),
            }),
        }
    }
    /// Carries out an S3 request. Returns what the leader learns.
    pub fn fly(&mut self, flight: &Flight, fate: Fate) -> S3MutationResult {
        let happens = matches!(fate, Fate::Fine | Fate::LostReply);
        let (key, nonce, condition, store) = match flight {
            Flight::Put { plan, object } => {
                let object = match object.clone().map_or_else(|| self.object(plan), Ok) {
                    Ok(o) => o,
                    Err(result) => return result,
                };
                if happens {
                    self.bucket.put(&plan.key, &plan.precondition, object);
                    self.sent.insert((plan.key.clone(), plan.inode));
                }
                (&plan.key, plan.request_nonce, &plan.precondition, true)
            }
            Flight::Delete { key, nonce, condition } => {
                if happens && self.bucket.delete(key, condition) {
                    let gone = self.sent.iter().filter(|s| s.0 == *key);
                    self.removed.extend(gone.map(|s| (s.clone(), self.nonces)));
                }
                (key, *nonce, condition, false)
            }
        };
        if fate == Fate::Refused {
            return S3MutationResult::Failed("503".into());
        }
        self.look_up_outcome(key, nonce, condition, store)
    }
    pub fn report(&mut self, flight: &Flight, result: S3MutationResult) {
        let command = match flight {
            Flight::Put { plan, .. } => Command::FlushCommit(vec![FlushOutcome {
                inode: plan.inode,
                write_generation: plan.write_generation,
                request_nonce: plan.request_nonce,
                result,
            }]),
            Flight::Delete { nonce, .. } => Command::KeyDone(vec![(*nonce, result)]),
        };
        self.done(command);
    }
    pub fn flight_done(&mut self, i: usize, fate: Fate, ambiguous: bool) {
        let flight = self.flights.remove(i);
        if matches!(fate, Fate::LostReply | Fate::LostRequest) {
            self.doubt(flight.nonce());
        }
        if fate == Fate::LostRequest {
            self.lose(flight.clone());
        }
        let result = self.fly(&flight, fate);
        let doubt = ambiguous && matches!(fate, Fate::LostReply | Fate::LostRequest);
        let source_changed = [SOURCE_CHANGED, BASE_GONE]
            .iter()
            .any(|why| result == S3MutationResult::Failed((*why).into()));
        if !doubt {
            self.report(&flight, result);
        }
        if source_changed && let Flight::Put { plan, .. } = &flight {
            self.check_base(plan);
        }
    }
    /// kill -9: requests that were sent may still be carried out.
    pub fn crash_leader(&mut self) {
        self.begun.clear();
        self.blocked.clear();
        self.via_temporary.clear();
        for flight in std::mem::take(&mut self.flights) {
            self.lose(flight);
        }
        for d in self.read().flushes_in_progress(10_000, None).expect("readable") {
            if matches!(d.stage, FlushStage::Sealing(_)) {
                self.done(Command::FlushAbort(vec![d.inode]));
            }
        }
        for w in self
            .read()
            .pending_s3_key_ops(None, 10_000, true, UnixNanos(self.now))
            .expect("readable")
        {
            if let PendingS3KeyOpKind::Resolve { nonces, .. } = &w.kind {
                self.doubt(*nonces.last().expect("a nonce"));
            }
        }
    }
    /// Settles keys in doubt, although a request may still arrive.
    pub fn look_up_keys(&mut self) {
        for w in self
            .read()
            .pending_s3_key_ops(None, 10_000, false, UnixNanos(self.now))
            .expect("readable")
        {
            if let PendingS3KeyOpKind::Resolve { nonces, inode, .. } = &w.kind {
                let nonce = *nonces.last().expect("a nonce");
                let result = self.look_up_outcome(&w.key, nonce, &w.precondition, inode.is_some());
                self.done(Command::KeyDone(vec![(nonce, result)]));
            }
        }
    }
    pub fn begin_deletes(&mut self, limit: usize) {
        let mut begin = Vec::new();
        for w in self
            .read()
            .pending_s3_key_ops(None, limit, false, UnixNanos(self.now))
            .expect("readable")
        {
            if w.kind == PendingS3KeyOpKind::Delete {
                let nonce = self.nonce();
                begin.push((w.key, nonce, w.precondition));
            }
        }
        let command = begin.iter().map(|(k, n, _)| (k.clone(), *n)).collect();
        let CommandReply::Keys(go_on) = self.apply(Command::KeyBegin(command)) else {
            panic!("KeyBegin answers keys")
        };
        for (key, nonce, condition) in begin {
            if go_on.contains(&key) {
                self.flights.push(Flight::Delete { key, nonce, condition });
            }
        }
    }
    /// Delivers one notice to the node, and acknowledges it.
    pub fn deliver(&mut self, id: u64, notice: &NotificationToPrimary) {
        match notice {
            NotificationToPrimary::FlushDone { inode, generation, .. } => {
                let h = self.node.entry(*inode).or_default();
                h.extents.retain(|e| e.0 > generation.0);
                h.pins.retain(|&g, _| g > generation.0);
            }
            NotificationToPrimary::FlushAborted { inode, generation, .. } => {
                let h = self.node.entry(*inode).or_default();
                h.pins.retain(|&g, _| g > generation.0);
            }
            NotificationToPrimary::ApplyLayout { inode, .. } => {
                if let Ok(grant) = self.read().make_read_grant_for_leader(*inode) {
                    self.node.entry(*inode).or_default().install(&grant.layout);
                }
            }
            NotificationToPrimary::Drop { inode, .. } => {
                self.node.remove(inode);
            }
            NotificationToPrimary::Fence { inode, generation, .. } => {
                let (has_dirty_data, written_end_offset) =
                    self.node.entry(*inode).or_default().seal(generation.0);
                self.done(Command::Fenced(vec![WriteGenerationSealResult {
                    put_signature_expires_at_unix_s: None,
                    inode: *inode,
                    sealed_generation: *generation,
                    has_dirty_data,
                    written_end_offset,
                    request_nonce: 0,
                }]));
            }
        }
        self.done(Command::NoticesDone(vec![id]));
    }
    pub fn deliver_all(&mut self) {
        for _ in 0..1_000 {
            let notices =
                self.read().queued_notifications_to_primaries(0, 1_000).expect("readable");
            if notices.is_empty() {
                return;
            }
            for (id, n) in notices {
                self.deliver(id, &n);
            }
        }
        panic!("the notices don't end");
    }

    /// Reports that no session has an open lease on an unlinked file.
    pub fn reap(&mut self) {
        let lingering = self.read().unlinked_leased_files(None, 10_000).expect("readable");
        if !lingering.is_empty() {
            self.done(Command::DeleteUnlinked(lingering));
        }
    }

    /// Stores everything in S3, without faults; panics if that doesn't end.
    pub fn settle_all(&mut self) {
        for _ in 0..200 {
            self.reap();
            self.now += 2 * STEP_NS;
            // The last moment at which it may land.
            while let Some(i) = self.zombies.iter().position(|z| self.now + 20 * STEP_NS > z.1) {
                self.zombie_acts(i, true);
            }
            while !self.flights.is_empty() {
                self.flight_done(0, Fate::Fine, false);
            }
            self.look_up_keys();
            self.run_final_checks();
            self.deliver_all();
            while self.read().pending_dir_rename_count().expect("readable") > 0 {
                self.done(Command::ContinueDirRenames(7));
            }
            let via = std::mem::take(&mut self.via_temporary);
            if !via.is_empty() {
                self.blocked.clear();
                self.begin_flush(via, true);
            }
            let first = std::mem::take(&mut self.blocked);
            self.begin_flush(first.clone(), false);
            self.blocked = first;
            let batch = self
                .read()
                .inodes_due_for_flush(10_000, UnixNanos(i64::MAX), None)
                .expect("readable");
            let inodes: Vec<_> = batch.iter().map(|d| d.inode).collect();
            self.begin_flush(inodes, false);
            for t in std::mem::take(&mut self.begun) {
                let plan = self.seal(&t);
                self.take_plan(t.inode, plan);
            }
            self.begin_deletes(10_000);
            let counts = self.read().namespace_status().expect("readable");
            let notices = self.read().queued_notifications_to_primaries(0, 10).expect("readable");
            if counts.dirty_inode_count == 0
                && counts.pending_s3_key_op_count == 0
                && counts.pending_dir_rename_count == 0
                && notices.is_empty()
                && self.flights.is_empty()
            {
                // Everything is settled, but a late request may still land.
                while !self.zombies.is_empty() {
                    self.zombie_acts(0, true);
                }
                return;
            }
        }
        let batch = self.read().inodes_due_for_flush(10, UnixNanos(i64::MAX), None);
        panic!(
            "never settles: {:?}\ndirty {batch:?}\nwork {:?}\nflights {:?}",
            self.read().namespace_status(),
            self.read().pending_s3_key_ops(None, 10, true, UnixNanos(self.now)),
            self.flights,
        );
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
