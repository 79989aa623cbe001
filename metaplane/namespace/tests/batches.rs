//! Commands have the same effect in one log entry or in several, except for the entries' time.

use crate::common::{WRITE, seeds};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::command::{Command, CommandReply, LogEntry, OpOutcome};
use ebb_metaplane_protocol::op::{Op, WriteCommitRequest};
use ebb_metaplane_protocol::{FileKind, UnixNanos};
use ebb_namespace::{MemKv, NamespaceStateMachine};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const SESSIONS: u64 = 3;

struct Client {
    rng: StdRng,
    sequence: u64,
    dirs: Vec<InodeId>,
    files: Vec<(InodeId, HandleId, Generation)>,
}

impl Client {
    fn command(&mut self) -> Command {
        let rng = &mut self.rng;
        let dir = self.dirs[rng.random_range(0..self.dirs.len())];
        let name = format!("n{}", rng.random_range(0..6)).into_bytes();
        let (mode, uid, gid) = (0o755, 1, 2);
        let file = match self.files.len() {
            0 => None,
            n => Some(self.files[rng.random_range(0..n)]),
        };
        let op = match (rng.random_range(0..12u8), file) {
            (0..4, _) | (8.., None) => Op::Create {
                parent: dir,
                name,
                mode,
                uid,
                gid,
                exclusive: rng.random(),
                open: WRITE,
            },
            (4, _) => Op::Mkdir { parent: dir, name, mode, uid, gid },
            (5, _) => Op::Unlink { parent: dir, name, caller_uid: None },
            (6, _) => Op::Rmdir { parent: dir, name, caller_uid: None },
            (7, _) => {
                let new_parent = self.dirs[rng.random_range(0..self.dirs.len())];
                let new_name = format!("n{}", rng.random_range(0..6)).into_bytes();
                Op::Rename { parent: dir, name, new_parent, new_name, flags: 0, caller_uid: None }
            }
            (8, Some((inode, ..))) => {
                let set = SetAttr { size: Some(rng.random_range(0..9)), ..SetAttr::default() };
                Op::SetAttr { inode, set }
            }
            (9, Some((inode, _, generation))) => Op::Commit(WriteCommitRequest {
                inode,
                end_offsets_by_generation: vec![(generation, 7)],
                mtime: None,
                attr_changes: SetAttr::default(),
            }),
            (_, Some((_, handle, _))) => Op::Release { handles: vec![handle] },
        };
        // Some commands are repeated, and some replies are confirmed.
        self.sequence += u64::from(rng.random_bool(0.9));
        let below = self.sequence.saturating_sub(rng.random_range(0..4));
        Command::Client {
            session: SessionId(rng.random_range(1..=SESSIONS)),
            sequence: Sequence(self.sequence),
            lowest_unanswered_sequence: Sequence(below),
            op,
            absent_names: Default::default(),
        }
    }

    fn heard(&mut self, reply: &CommandReply) {
        match reply {
            CommandReply::Op(Ok(OpOutcome::Attr(attr))) if attr.kind == FileKind::Directory => {
                self.dirs.push(attr.inode);
            }
            CommandReply::Op(Ok(OpOutcome::Opened { attr, handle, grant, .. })) => {
                self.files.push((attr.inode, *handle, grant.write_generation));
            }
            _ => {}
        }
    }
}

#[test]
fn commands_do_the_same_together_and_one_by_one() {
    for seed in seeds(200) {
        let rng = StdRng::seed_from_u64(seed);
        let mut client = Client { rng, sequence: 1, dirs: vec![InodeId::ROOT], files: Vec::new() };
        let (mut together, mut alone) = (MemKv::default(), MemKv::default());
        let mut first = vec![Command::Format {
            cluster: ClusterId(7),
            pg_count: 4,
            incarnation: Incarnation(0),
            lists_root_from_s3: false,
            access: Default::default(),
            root_xattrs: Vec::new(),
        }];
        first.extend((0..SESSIONS).map(|n| Command::OpenSession {
            client: u128::from(n),
            label: "a client".into(),
            holder: None,
            sessions_max: u64::MAX,
        }));
        for step in 1..60 {
            let commands = match step {
                1 => std::mem::take(&mut first),
                _ => (0..client.rng.random_range(1..9)).map(|_| client.command()).collect(),
            };
            let leader_time = UnixNanos(step << 40);
            let replies: Vec<CommandReply> = commands
                .iter()
                .flat_map(|c| {
                    NamespaceStateMachine::apply_log_entry(
                        &mut alone,
                        &LogEntry { leader_time, commands: vec![c.clone()] },
                    )
                })
                .collect();
            let entry = LogEntry { leader_time, commands };
            assert_eq!(
                NamespaceStateMachine::apply_log_entry(&mut together, &entry),
                replies,
                "seed {seed}: {entry:?}"
            );
            assert!(together == alone, "seed {seed}, step {step}: another state after {entry:?}");
            replies.iter().for_each(|reply| client.heard(reply));
        }
        assert!(client.files.len() > 10, "seed {seed}: too few files were made");
    }
}
