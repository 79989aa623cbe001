//! Several metadata shards as one file system. Random operations, and renames between shards whose
//! leaders die at every step, are compared with a single tree, and in the end with the bucket.

mod recalls;

use crate::common::{WRITE, check, seeds};
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::command::{
    Command, CommandReply, LogEntry, OpOutcome, PrepareCrossShardRename, ShardCommand,
};
use ebb_metaplane_protocol::flush::*;
use ebb_metaplane_protocol::op::{Op, RENAME_NOREPLACE, WriteCommitRequest};
use ebb_metaplane_protocol::shards::{
    ShardIdentity, ShardMessage, shard_of_handle, shard_of_inode, shard_of_root_dir_entry,
};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Query, QueryReply, UnixNanos};
use ebb_namespace::{Kv, KvRead, MemKv, NamespaceStateMachine, StateReader};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;

pub(crate) const SHARDS: u8 = 3;
pub(crate) const SESSION: SessionId = SessionId(1);
/// Names of the root that are spread over all shards.
pub(crate) const TOP: [&str; 5] = ["a", "b", "c", "data", "home"];

type Path = Vec<String>;

#[derive(Clone, Debug, PartialEq)]
enum Node {
    Dir,
    /// With its content, or its target.
    Leaf(String),
}

#[derive(Clone, Debug, PartialEq)]
struct Object {
    etag: String,
    body: String,
}

/// A commit that its leader hasn't proposed yet.
struct Late {
    to: u8,
    command: ShardCommand,
}

/// An upload in flight.
struct Upload {
    own: u8,
    plan: Box<ObjectUploadPlan>,
    inode: InodeId,
    generation: Generation,
    nonce: u128,
}

/// An operation with a reply that is requested again: the reply was lost, or a paused leader goes
/// on.
#[derive(Clone)]
struct Asked {
    /// The shard that got it first.
    home: u8,
    sequence: Sequence,
    how: How,
    answer: FsResult<OpOutcome>,
}

#[derive(Clone)]
enum How {
    /// As a command.
    Op(Op),
    /// As a rename from a shard, directory and name to a place in the home shard; flags.
    Between((u8, InodeId, Vec<u8>), (InodeId, Vec<u8>), u32),
}

pub(crate) struct World {
    rng: StdRng,
    now: i64,
    numbers: u64,
    shards: Vec<MemKv>,
    bucket: BTreeMap<String, Object>,
    model: BTreeMap<Path, Node>,
    late: Vec<Late>,
    /// Some of the renames so far: old and new path.
    renames: Vec<(Path, Path)>,
    uploads: Vec<Upload>,
    /// Messages that were taken, and their sender.
    taken: Vec<(u8, ShardMessage)>,
    open: Vec<(InodeId, HandleId, Generation)>,
    asked: Vec<Asked>,
    /// Operations that every shard sent on to another one.
    circles: u64,
    between: u64,
    /// Repeated renames for which there was a new file of the old name.
    again: u64,
    trace: bool,
}

/// `EBB_SIM_TRACE=1`: every command and its reply.
fn is_traced() -> bool {
    std::env::var("EBB_SIM_TRACE").is_ok()
}

fn parent(path: &Path) -> Path {
    path[..path.len() - 1].to_vec()
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let mut w = Self {
            rng: StdRng::seed_from_u64(seed),
            now: 1 << 50,
            numbers: 0,
            shards: vec![MemKv::default(); usize::from(SHARDS)],
            bucket: BTreeMap::new(),
            model: BTreeMap::from([(Vec::new(), Node::Dir)]),
            late: Vec::new(),
            renames: Vec::new(),
            uploads: Vec::new(),
            taken: Vec::new(),
            open: Vec::new(),
            asked: Vec::new(),
            circles: 0,
            between: 0,
            again: 0,
            trace: is_traced(),
        };
        for own in 0..SHARDS {
            let format = Command::Format {
                cluster: ClusterId(7),
                pg_count: 4,
                incarnation: Incarnation(0),
                lists_root_from_s3: false,
                access: Default::default(),
            };
            w.done(
                own,
                Command::Shard(ShardCommand::SetShardIdentity(ShardIdentity {
                    index: own,
                    shard_count: SHARDS,
                })),
            );
            w.done(own, format);
            let open = match own {
                0 => Command::OpenSession { client: 9, label: "client".into(), holder: None },
                _ => Command::Shard(ShardCommand::AdmitSession {
                    session: SESSION,
                    client: 9,
                    label: "client".into(),
                    holder: None,
                }),
            };
            w.apply(own, open);
        }
        w
    }

    fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    pub(crate) fn apply(&mut self, shard: u8, command: Command) -> CommandReply {
        self.now += 1_000;
        let entry = LogEntry { leader_time: UnixNanos(self.now), commands: vec![command] };
        let reply =
            NamespaceStateMachine::apply_log_entry(&mut self.shards[usize::from(shard)], &entry)
                .remove(0);
        if self.trace {
            println!("{shard} {:?} -> {reply:?}", entry.commands[0]);
        }
        reply
    }

    pub(crate) fn done(&mut self, shard: u8, command: Command) {
        let reply = self.apply(shard, command.clone());
        assert_eq!(reply, CommandReply::Done, "{command:?}");
    }

    pub(crate) fn reader(&self, shard: u8) -> StateReader<'_> {
        StateReader(&self.shards[usize::from(shard)])
    }

    /// Sends an operation as a client does: to the likely shard, and on to the one in the reply.
    pub(crate) fn op(&mut self, home: u8, op: Op) -> FsResult<OpOutcome> {
        loop {
            let sequence = Sequence(self.number());
            let Some(answer) = self.walk(home, sequence, &op) else {
                self.circles += 1;
                continue;
            };
            if !matches!(answer, Err(FsError::Again { .. })) {
                let (how, answer) = (How::Op(op), answer.clone());
                self.asked.push(Asked { home, sequence, how, answer });
            }
            return answer;
        }
    }

    /// Sends an operation from shard to shard until one answers. `None`: all of them sent it on, so
    /// no shard has done it or ever will.
    fn walk(&mut self, home: u8, sequence: Sequence, op: &Op) -> Option<FsResult<OpOutcome>> {
        let mut path = vec![home];
        loop {
            let (session, lowest_unanswered_sequence, op) = (SESSION, Sequence(0), op.clone());
            let command = Command::Client { session, sequence, lowest_unanswered_sequence, op };
            match self.apply(path[path.len() - 1], command) {
                CommandReply::Op(Err(FsError::Elsewhere { shard, .. })) => {
                    if path.contains(&shard) {
                        return None;
                    }
                    path.push(shard);
                }
                CommandReply::Op(answer) => return Some(answer),
                other => panic!("{other:?}"),
            }
        }
    }

    /// R70: a repeated request gets the same reply, whatever happened since, and changes nothing.
    fn ask_again(&mut self) {
        if self.asked.is_empty() {
            return;
        }
        let at = self.rng.random_range(0..self.asked.len());
        let Asked { home, sequence, how, answer } = self.asked[at].clone();
        let again = match how {
            How::Op(op) => self.walk(home, sequence, &op).expect("answered before"),
            How::Between(from, place, flags) => {
                let tx = u128::from(self.number()) << 70 | 5;
                let begun = self.reader(home).last_applied_command_sequence().expect("known");
                let prepare = PrepareCrossShardRename {
                    transaction_id: tx,
                    destination_shard: home,
                    source_dir: from.1,
                    source_name: from.2,
                };
                let prepare = Command::Shard(ShardCommand::Prepare(prepare));
                if !matches!(self.apply(from.0, prepare), CommandReply::Op(Ok(_))) {
                    return;
                }
                // There is a new file of that name.
                if let Ok(payload) = self.reader(from.0).encode_cross_shard_rename(tx) {
                    let (session, lowest_unanswered_sequence) = (SESSION, Sequence(0));
                    let commit = ShardCommand::Commit {
                        tx: (tx, begun),
                        payload,
                        session,
                        sequence,
                        lowest_unanswered_sequence,
                        place,
                        flags,
                    };
                    let reply = self.apply(home, Command::Shard(commit));
                    let CommandReply::Committed(again, committed) = reply else {
                        panic!("{reply:?}")
                    };
                    self.done(from.0, Command::Shard(ShardCommand::Finish(tx, committed)));
                    self.again += 1;
                    again
                } else {
                    return self.done(from.0, Command::Shard(ShardCommand::Finish(tx, false)));
                }
            }
        };
        assert_eq!(again, answer, "the reply to {sequence:?} has changed");
    }

    /// Shard and inode of a path.
    fn find(&self, path: &Path) -> FsResult<(u8, InodeId)> {
        let Some(first) = path.first() else { return Ok((0, InodeId::ROOT)) };
        let (shard, mut at) = (shard_of_root_dir_entry(first.as_bytes(), SHARDS), InodeId::ROOT);
        for name in path {
            let query = Query::Lookup { parent: at, name: name.clone().into_bytes(), prefetch: 0 };
            match NamespaceStateMachine::answer_query(&self.shards[usize::from(shard)], &query)? {
                QueryReply::Attr(attr) => at = attr.inode,
                other => panic!("{other:?}"),
            }
        }
        Ok((shard, at))
    }

    /// Shard and directory of a name.
    fn place(&self, path: &Path) -> FsResult<(u8, InodeId, Vec<u8>)> {
        let name = path.last().expect("not the root").clone().into_bytes();
        if path.len() == 1 {
            return Ok((shard_of_root_dir_entry(&name, SHARDS), InodeId::ROOT, name));
        }
        let (shard, dir) = self.find(&parent(path))?;
        Ok((shard, dir, name))
    }

    fn any_path(&mut self) -> Path {
        let mut path = vec![TOP[self.rng.random_range(0..TOP.len())].to_owned()];
        while path.len() < 4 && self.rng.random_bool(0.5) {
            path.push(["x", "y", "z"][self.rng.random_range(0..3)].to_owned());
        }
        path
    }

    fn has_below(&self, path: &Path) -> bool {
        self.model.keys().any(|p| p.len() > path.len() && p.starts_with(path))
    }

    fn make(&mut self) {
        let path = self.any_path();
        let Ok((shard, dir, name)) = self.place(&path) else { return };
        let may =
            self.model.get(&parent(&path)) == Some(&Node::Dir) && !self.model.contains_key(&path);
        let number = self.number();
        let (mode, uid, gid) = (0o755, 1, 2);
        let (op, node) = match self.rng.random_range(0..3) {
            0 => (Op::Mkdir { parent: dir, name, mode, uid, gid }, Node::Dir),
            1 => {
                let target = format!("to-{number}");
                let op = crate::common::symlink(dir, name, target.clone().into_bytes(), uid, gid);
                (op, Node::Leaf(target))
            }
            _ => {
                let (exclusive, open) = (true, WRITE);
                let op = Op::Create { parent: dir, name, mode, uid, gid, exclusive, open };
                (op, Node::Leaf(String::new()))
            }
        };
        match self.op(shard, op) {
            Err(FsError::Again { .. }) => {}
            Err(e) => assert!(!may, "{path:?}: {e}"),
            Ok(outcome) => {
                assert!(may, "{path:?}: {outcome:?}");
                let mut node = node;
                if let OpOutcome::Opened { attr, handle, grant, .. } = outcome {
                    node = Node::Leaf(format!("data-{}", attr.inode));
                    self.open.push((attr.inode, handle, grant.write_generation));
                }
                self.model.insert(path, node);
            }
        }
    }

    fn remove(&mut self) {
        let path = self.any_path();
        let Ok((shard, parent, name)) = self.place(&path) else { return };
        let known = self.model.get(&path).cloned();
        let may = known.is_some() && !self.has_below(&path);
        let op = match known {
            Some(Node::Dir) => Op::Rmdir { parent, name },
            _ => Op::Unlink { parent, name },
        };
        match self.op(shard, op) {
            Err(FsError::Again { .. }) => {}
            Err(e) => assert!(!may, "{path:?}: {e}"),
            Ok(_) => {
                assert!(may, "{path:?} was removed");
                self.model.remove(&path);
            }
        }
    }

    /// A writer commits, or closes its file, in whichever shard that is now.
    fn write(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let at = self.rng.random_range(0..self.open.len());
        let (inode, handle, generation) = self.open[at];
        if self.rng.random_bool(0.5) {
            let attr_changes = Default::default();
            let c = WriteCommitRequest {
                inode,
                end_offsets_by_generation: vec![(generation, 5)],
                mtime: Some(UnixNanos(self.now)),
                attr_changes,
            };
            match self.op(shard_of_inode(inode, SHARDS), Op::Commit(c)) {
                Ok(_) | Err(FsError::Again { .. }) => {}
                Err(e) => panic!("{inode}: {e}"),
            }
        } else {
            let home = shard_of_handle(handle, SHARDS);
            match self.op(home, Op::Release { handles: vec![handle] }) {
                Ok(_) => drop(self.open.remove(at)),
                Err(FsError::Again { .. }) => {}
                Err(e) => panic!("{handle}: {e}"),
            }
        }
    }

    /// Whether the model allows a rename.
    fn may_rename(&self, from: &Path, to: &Path, flags: u32) -> bool {
        let (Some(moved), Some(Node::Dir)) = (self.model.get(from), self.model.get(&parent(to)))
        else {
            return false;
        };
        if *moved == Node::Dir && to.starts_with(from) && to != from {
            return false;
        }
        match self.model.get(to) {
            None => true,
            Some(_) if flags & RENAME_NOREPLACE != 0 => false,
            Some(_) if from == to => true,
            Some(Node::Dir) => *moved == Node::Dir && !self.has_below(to),
            Some(Node::Leaf(_)) => *moved != Node::Dir,
        }
    }

    fn renamed(&mut self, from: &Path, to: &Path) {
        if from == to {
            return;
        }
        self.renames.push((from.clone(), to.clone()));
        self.model.remove(to);
        let moved: Vec<Path> = self.model.keys().filter(|p| p.starts_with(from)).cloned().collect();
        for old in moved {
            let node = self.model.remove(&old).expect("known");
            self.model.insert([to.as_slice(), &old[from.len()..]].concat(), node);
        }
    }

    fn rename(&mut self) {
        let (mut from, mut to) = (self.any_path(), self.any_path());
        if !self.renames.is_empty() && self.rng.random_bool(0.4) {
            // Back to the old place.
            let at = self.rng.random_range(0..self.renames.len());
            (to, from) = self.renames.swap_remove(at);
        }
        let flags = if self.rng.random_bool(0.1) { RENAME_NOREPLACE } else { 0 };
        let (Ok(source), Ok(dest)) = (self.place(&from), self.place(&to)) else { return };
        let may = self.may_rename(&from, &to, flags);
        if source.0 == dest.0 {
            let (parent, name) = (source.1, source.2);
            let op = Op::Rename { parent, name, new_parent: dest.1, new_name: dest.2, flags };
            match self.op(dest.0, op) {
                Err(FsError::Again { .. }) => {}
                Err(e) => assert!(!may, "{from:?} to {to:?}: {e}"),
                Ok(_) => {
                    assert!(may, "{from:?} to {to:?}");
                    self.renamed(&from, &to);
                }
            }
            return;
        }
        self.rename_between(source, &from, dest, &to, flags, may);
    }

    /// The leader may die at each step.
    fn rename_between(
        &mut self,
        source: (u8, InodeId, Vec<u8>),
        from: &Path,
        dest: (u8, InodeId, Vec<u8>),
        to: &Path,
        flags: u32,
        may: bool,
    ) {
        let sequence = Sequence(self.number());
        let begun = self.reader(dest.0).last_applied_command_sequence().expect("known");
        let tx = u128::from(self.number()) << 70 | 3;
        let prepare = PrepareCrossShardRename {
            transaction_id: tx,
            destination_shard: dest.0,
            source_dir: source.1,
            source_name: source.2.clone(),
        };
        let how = How::Between(source.clone(), (dest.1, dest.2.clone()), flags);
        let asked = |answer| Asked { home: dest.0, sequence, how, answer };
        match self.apply(source.0, Command::Shard(ShardCommand::Prepare(prepare))) {
            CommandReply::Op(Ok(_)) => {}
            CommandReply::Op(Err(FsError::Again { .. })) => return,
            CommandReply::Op(Err(error)) => {
                assert!(!may, "{from:?} to {to:?}: {error}");
                let (session, lowest_unanswered_sequence) = (SESSION, Sequence(0));
                let answer = Err(error.clone());
                let refuse =
                    ShardCommand::Refuse { session, sequence, lowest_unanswered_sequence, error };
                let refused = self.apply(dest.0, Command::Shard(refuse));
                assert_eq!(refused, CommandReply::Op(answer.clone()));
                return self.asked.push(asked(answer));
            }
            other => panic!("{other:?}"),
        }
        if self.rng.random_bool(0.1) {
            return;
        }
        let finish = |committed| Command::Shard(ShardCommand::Finish(tx, committed));
        let payload = match self.reader(source.0).encode_cross_shard_rename(tx) {
            Ok(payload) => payload,
            Err(FsError::Again { .. }) => return self.done(source.0, finish(false)),
            Err(e) => panic!("{from:?}: {e}"),
        };
        let commit = ShardCommand::Commit {
            tx: (tx, begun),
            payload,
            session: SESSION,
            sequence,
            lowest_unanswered_sequence: Sequence(0),
            place: (dest.1, dest.2),
            flags,
        };
        if self.rng.random_bool(0.1) {
            return self.late.push(Late { to: dest.0, command: commit });
        }
        let reply = self.apply(dest.0, Command::Shard(commit));
        let CommandReply::Committed(answer, committed) = reply else { panic!("{reply:?}") };
        assert_eq!(answer.is_ok(), committed);
        match &answer {
            Ok(_) => {
                assert!(may, "{from:?} to {to:?}");
                self.renamed(from, to);
                self.between += 1;
            }
            Err(FsError::Again { .. }) => {}
            Err(e) => assert!(!may, "{from:?} to {to:?}: {e}"),
        }
        if !matches!(answer, Err(FsError::Again { .. })) {
            self.asked.push(asked(answer));
        }
        if self.rng.random_bool(0.2) {
            return;
        }
        self.done(source.0, finish(committed));
        if committed && self.rng.random_bool(0.8) {
            self.done(dest.0, Command::Shard(ShardCommand::Forget(vec![tx])));
        }
    }

    /// The work that a new leader finds.
    fn recover(&mut self) {
        for own in 0..SHARDS {
            for (tx, p) in self
                .reader(own)
                .undecided_cross_shard_renames(UnixNanos(i64::MAX), 99)
                .expect("readable")
            {
                let decide = Command::Shard(ShardCommand::Decide(tx));
                let CommandReply::Decided(committed) = self.apply(p.destination_shard, decide)
                else {
                    panic!("no decision")
                };
                self.done(own, Command::Shard(ShardCommand::Finish(tx, committed)));
            }
            for (tx, source) in
                self.reader(own).committed_rename_ids_and_sources(99).expect("readable")
            {
                self.done(source, Command::Shard(ShardCommand::Finish(tx, true)));
                self.done(own, Command::Shard(ShardCommand::Forget(vec![tx])));
            }
        }
        (0..SHARDS).for_each(|own| self.reap(own));
        (0..SHARDS).for_each(|own| self.send_messages(own));
        // A paused leader goes on with a transaction that was aborted.
        for late in std::mem::take(&mut self.late) {
            let reply = self.apply(late.to, Command::Shard(late.command));
            let void = matches!(reply, CommandReply::Committed(Err(FsError::Again { .. }), false));
            assert!(void, "committed after it was aborted: {reply:?}");
        }
    }

    /// There are no open leases here, so unlinked files that came from another shard may go (R95).
    fn reap(&mut self, own: u8) {
        self.done(
            own,
            Command::DeleteUnlinked(
                self.reader(own).unlinked_leased_files(None, 999).expect("readable"),
            ),
        );
    }

    fn send_messages(&mut self, own: u8) {
        let messages = self.reader(own).outgoing_shard_messages(99).expect("readable");
        for message in messages {
            let take = || Command::Shard(ShardCommand::TakeMessages(own, vec![message.clone()]));
            if self.apply(message.destination_shard, take()) != CommandReply::Done {
                // A transaction must be finished first. Later messages wait, because they are taken
                // in order.
                return;
            }
            if self.rng.random_bool(0.3) {
                // The reply was lost.
                self.done(message.destination_shard, take());
            }
            self.done(
                own,
                Command::Shard(ShardCommand::MessagesTaken(vec![message.message_sequence])),
            );
            self.taken.push((own, message));
        }
        if !self.taken.is_empty() && self.rng.random_bool(0.3) {
            // One message comes late, from an earlier leader.
            let at = self.rng.random_range(0..self.taken.len());
            let (from, message) = self.taken[at].clone();
            let to = message.destination_shard;
            self.apply(to, Command::Shard(ShardCommand::TakeMessages(from, vec![message])));
        }
    }

    /// One round of a leader's work on the bucket.
    fn store(&mut self, own: u8) {
        self.now += 1_000_000_000;
        self.land();
        while self.reader(own).pending_dir_rename_count().expect("counted") > 0 {
            self.done(own, Command::ContinueDirRenames(100));
        }
        let (now, reader) = (UnixNanos(self.now), self.reader(own));
        let dirty: Vec<InodeId> = reader
            .inodes_due_for_flush(99, now, None)
            .expect("readable")
            .iter()
            .map(|d| d.inode)
            .collect();
        let notices: Vec<u64> = reader
            .queued_notifications_to_primaries(0, 999)
            .expect("readable")
            .into_iter()
            .map(|n| n.0)
            .collect();
        self.done(own, Command::NoticesDone(notices));
        for blocker in self.flush(own, dirty, false) {
            if self.rng.random_bool(0.3) {
                // The shard that has the blocker stores it under a temporary key.
                let has =
                    (0..SHARDS).find(|s| self.reader(*s).attr_and_is_incomplete(blocker).is_ok());
                has.map(|shard| self.flush(shard, vec![blocker], true));
            }
        }
        for w in self.reader(own).pending_s3_key_ops(None, 99, false, now).expect("readable") {
            assert_eq!(w.kind, PendingS3KeyOpKind::Delete);
            let nonce = u128::from(self.number());
            let begin = Command::KeyBegin(vec![(w.key.clone(), nonce)]);
            if self.apply(own, begin) == CommandReply::Keys(vec![w.key.clone()]) {
                let there = self.bucket.remove(&w.key).map(|o| o.etag);
                let meant = there.map(PutPrecondition::IfMatch);
                assert_eq!(
                    meant,
                    Some(w.precondition),
                    "deletes another shard's object: {}",
                    w.key
                );
                self.done(own, Command::KeyDone(vec![(nonce, S3MutationResult::Deleted)]));
            }
        }
    }

    /// Stores inodes. Returns the inodes that block others.
    fn flush(&mut self, own: u8, inodes: Vec<InodeId>, via_temporary: bool) -> Vec<InodeId> {
        let mut blockers = Vec::new();
        let begin = Command::FlushBegin { inodes, via_temporary_key: via_temporary };
        let CommandReply::Tickets(tickets) = self.apply(own, begin) else { panic!("no tickets") };
        for t in tickets {
            let request_nonce = u128::from(self.number());
            let (inode, sealed_generation, has_dirty_data) =
                (t.inode, t.write_generation, t.may_have_dirty_data);
            let written_end_offset = if has_dirty_data { 5 } else { 0 };
            let seal = WriteGenerationSealResult {
                inode,
                sealed_generation,
                has_dirty_data,
                written_end_offset,
                request_nonce,
                put_signature_expires_at_unix_s: None,
            };
            let CommandReply::Plans(plans) = self.apply(own, Command::FlushSealed(vec![seal]))
            else {
                panic!("no plans")
            };
            match &plans[0] {
                FlushPlan::Store(plan) => {
                    let plan = plan.clone();
                    self.uploads.push(Upload {
                        own,
                        plan,
                        inode,
                        generation: sealed_generation,
                        nonce: request_nonce,
                    });
                    if self.rng.random_bool(0.8) {
                        self.land();
                    }
                }
                FlushPlan::Blocked { blocker } => blockers.extend(*blocker),
                _ => {}
            }
        }
        blockers
    }

    /// Ends all uploads in flight.
    fn land(&mut self) {
        for Upload { own, plan, inode, generation: write_generation, nonce: request_nonce } in
            std::mem::take(&mut self.uploads)
        {
            let result = self.put(&plan);
            let outcome = FlushOutcome { inode, write_generation, request_nonce, result };
            self.done(own, Command::FlushCommit(vec![outcome]));
        }
    }

    fn put(&mut self, plan: &ObjectUploadPlan) -> S3MutationResult {
        let there = self.bucket.get(&plan.key).map(|o| o.etag.clone());
        let condition = there.map_or(PutPrecondition::IfAbsent, PutPrecondition::IfMatch);
        assert_eq!(condition, plan.precondition, "two shards wrote to {}", plan.key);
        let length = plan.attr.size;
        let body = match (&plan.inline_body, &plan.layout_before_flush.backing_object) {
            (Some(target), _) => String::from_utf8(target.clone()).expect("text"),
            _ if plan.attr.kind == FileKind::Directory => String::new(),
            _ if plan.has_changed_data || length == 0 => format!("data-{}", plan.inode),
            (None, Some(b)) => {
                let base = self.bucket.get(&b.key).expect("the old object exists");
                assert_eq!(base.etag, b.etag);
                base.body.clone()
            }
            (None, None) => panic!("the object has no source: {plan:?}"),
        };
        let etag = self.number().to_string();
        self.bucket.insert(plan.key.clone(), Object { etag: etag.clone(), body });
        S3MutationResult::Stored { etag, length }
    }

    /// Compares the tree of all shards together with the model, and checks each shard.
    fn compare(&self) {
        for (path, node) in self.model.iter().filter(|(p, _)| !p.is_empty()) {
            let (shard, inode) = self.find(path).unwrap_or_else(|e| panic!("{path:?}: {e}"));
            let attr = self.reader(shard).attr_and_is_incomplete(inode).expect("there").0;
            assert_eq!(attr.kind == FileKind::Directory, *node == Node::Dir, "{path:?}");
        }
        let known: u64 = (0..SHARDS)
            .map(|s| self.reader(s).namespace_status().expect("counted").inode_count - 1)
            .sum();
        let unlinked = self.open.iter().filter(|(inode, ..)| {
            let body = format!("data-{inode}");
            !self.model.values().any(|n| *n == Node::Leaf(body.clone()))
        });
        assert_eq!(known, self.model.len() as u64 - 1 + unlinked.count() as u64);
        for (shard, kv) in self.shards.iter().enumerate() {
            let findings = check(kv);
            assert!(findings.is_empty(), "shard {shard}: {findings:#?}");
        }
    }

    /// Compares the bucket with the tree. Everything must be stored.
    fn compare_bucket(&self) {
        let files = self.bucket.iter().filter(|(key, _)| !key.ends_with('/'));
        let files: BTreeMap<String, String> =
            files.map(|(key, o)| (key.clone(), o.body.clone())).collect();
        let expected = self.model.iter().filter_map(|(path, node)| match node {
            Node::Dir => None,
            Node::Leaf(body) => Some((path.join("/"), body.clone())),
        });
        assert_eq!(files, expected.collect());
        for key in self.bucket.keys().filter_map(|key| key.strip_suffix('/')) {
            let path: Path = key.split('/').map(str::to_owned).collect();
            assert_eq!(self.model.get(&path), Some(&Node::Dir), "{key} is a marker");
        }
    }
}

#[test]
fn shards_are_one_tree_if_any_leader_dies_at_any_step_of_a_rename() {
    let (mut between, mut again, mut circles) = (0, 0, 0);
    for seed in seeds(150) {
        println!("seed {seed}");
        let mut w = World::new(seed);
        for step in 0..600u32 {
            match w.rng.random_range(0..20) {
                0..7 => w.make(),
                7..9 => w.remove(),
                9..12 => w.write(),
                12..17 => w.rename(),
                17 => w.ask_again(),
                18 => {
                    w.store((step % 3) as u8);
                    w.send_messages((step % 3) as u8);
                }
                _ => w.recover(),
            }
            if step % 40 == 0 {
                w.recover();
                w.compare();
            }
        }
        w.recover();
        while !w.open.is_empty() {
            w.write();
        }
        // Objects move to their new keys, in several rounds if they block each other.
        for _ in 0..30 {
            (0..SHARDS).for_each(|own| w.store(own));
            (0..SHARDS).for_each(|own| w.send_messages(own));
        }
        w.compare();
        w.compare_bucket();
        between += w.between;
        again += w.again;
        circles += w.circles;
    }
    println!("{between} renames between shards, {again} repeated, {circles} refused by all shards");
    assert!(between > 100 && again > 10);
}

/// R68: the first Raft group that asks becomes the shard, however often it asks.
#[test]
fn a_shard_is_founded_once() {
    let mut w = World::new(1);
    let mut found = |at: u8, shard: u8, group: &str| {
        let reply = w.apply(at, Command::Shard(ShardCommand::RegisterShard(shard, group.into())));
        !matches!(reply, CommandReply::Refused(_))
    };
    assert!(found(0, 1, "one") && found(0, 1, "one") && found(0, 2, "two"));
    assert!(!found(0, 1, "another"), "a second group for a shard");
    assert!(!found(0, 0, "one") && !found(0, SHARDS, "one"), "invalid shard numbers");
    assert!(!found(1, 2, "two"), "only the first shard decides this");
}
