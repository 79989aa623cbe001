//! Several metadata shards as one file system. Random operations, and renames between shards whose
//! leaders die at every step, are compared with a single tree, and in the end with the bucket.
//!
//! `renames` has the renames and the recovery, and `bucket` the uploads and deletes. `recalls`
//! tests the recalls of leases.

mod bucket;
mod recalls;
mod renames;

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
use rand::{RngExt, SeedableRng};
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
                root_xattrs: Vec::new(),
            };
            w.done(own, Command::RaiseClusterVersion(ProtocolVersion::NEWEST));
            w.done(
                own,
                Command::Shard(ShardCommand::SetShardIdentity(ShardIdentity {
                    index: own,
                    shard_count: SHARDS,
                })),
            );
            w.done(own, format);
            let open = match own {
                0 => Command::OpenSession {
                    client: 9,
                    label: "client".into(),
                    holder: None,
                    sessions_max: u64::MAX,
                },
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
        crate::common::record(shard, &entry);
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
            let command = Command::Client {
                session,
                sequence,
                lowest_unanswered_sequence,
                op,
                absent_names: Default::default(),
            };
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
                        absent_names: Default::default(),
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
            Some(Node::Dir) => Op::Rmdir { parent, name, caller_uid: None },
            _ => Op::Unlink { parent, name, caller_uid: None },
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

/// R98: a revert changes nothing in the bucket, also where another shard has the old keys.
#[test]
fn a_reverted_rename_between_shards_leaves_the_objects_and_frees_their_keys() {
    let shard_of = |name: &str| shard_of_root_dir_entry(name.as_bytes(), SHARDS);
    let old_name = TOP[0];
    let new_name = TOP.into_iter().find(|name| shard_of(name) != shard_of(old_name)).expect("one");
    let (from, to) = (vec![old_name.to_owned()], vec![new_name.to_owned()]);
    for is_dir in [true, false] {
        let mut w = World::new(1);
        let (shard, parent, name) = w.place(&from).expect("in the root");
        let (op, node) = match is_dir {
            true => (Op::Mkdir { parent, name, mode: 0o700, uid: 1, gid: 2 }, Node::Dir),
            false => {
                (crate::common::symlink(parent, name, b"t".into(), 1, 2), Node::Leaf("t".into()))
            }
        };
        w.op(shard, op).expect("made");
        w.model.insert(from.clone(), node);
        let settle = |w: &mut World| {
            for _ in 0..10 {
                (0..SHARDS).for_each(|own| w.send_messages(own));
                (0..SHARDS).for_each(|own| w.store(own));
            }
        };
        settle(&mut w);
        let before = w.bucket.clone();
        let key = before.keys().next().expect("an object");
        while w.between == 0 {
            let (source, dest) = (w.place(&from).expect("old"), w.place(&to).expect("new"));
            w.rename_between(source, &from, dest, &to, 0, true);
            w.recover();
        }
        let (new_shard, inode) = w.find(&to).expect("renamed");
        w.done(new_shard, Command::Revert { inodes: vec![inode], deletes: Vec::new() });
        assert_eq!(w.reader(new_shard).unflushed_change(inode), Ok(None));
        settle(&mut w);
        assert_eq!(w.bucket, before);
        assert_eq!(w.reader(shard).inode_backed_by_s3_key(key), Ok(None));
        assert!(w.shards.iter().all(|kv| check(kv).is_empty()));
    }
}

/// R199: the leader of the file's former shard may have given open leases on it.
#[test]
fn a_file_that_has_come_from_another_shard_is_not_evicted() {
    let shard_of = |name: &str| shard_of_root_dir_entry(name.as_bytes(), SHARDS);
    let new_name = TOP.into_iter().find(|name| shard_of(name) != shard_of(TOP[0])).expect("one");
    let (from, to) = (vec![TOP[0].to_owned()], vec![new_name.to_owned()]);
    let mut w = World::new(1);
    let (shard, parent, name) = w.place(&from).expect("in the root");
    let (exclusive, open) = (true, WRITE);
    let made =
        w.op(shard, Op::Create { parent, name, mode: 0o600, uid: 1, gid: 2, exclusive, open });
    let Ok(OpOutcome::Opened { attr, handle, grant, .. }) = made else { panic!("not created") };
    w.open.push((attr.inode, handle, grant.write_generation));
    w.model.insert(from.clone(), Node::Leaf(format!("data-{}", attr.inode)));
    while !w.open.is_empty() {
        w.write();
    }
    let is_evictable_after_flush = |w: &mut World, path: &Path| {
        for _ in 0..10 {
            (0..SHARDS).for_each(|own| w.send_messages(own));
            (0..SHARDS).for_each(|own| w.store(own));
        }
        let (shard, inode) = w.find(path).expect("there");
        assert_eq!(w.reader(shard).inode_backed_by_s3_key(&path[0]), Ok(Some(inode)), "{path:?}");
        !w.reader(shard).evictable_files(&[inode]).is_empty()
    };
    assert!(is_evictable_after_flush(&mut w, &from), "before the rename");
    while w.between == 0 {
        let (source, dest) = (w.place(&from).expect("old"), w.place(&to).expect("new"));
        w.rename_between(source, &from, dest, &to, 0, true);
        w.recover();
    }
    assert!(!is_evictable_after_flush(&mut w, &to), "after the rename");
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
