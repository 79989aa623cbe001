//! Metadata shards whose copies of the cluster map differ.

use crate::shards::{SESSION, SHARDS, TOP, World};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::command::{
    Command, CommandReply, OpOutcome, PrepareCrossShardRename, ShardCommand,
};
use ebb_metaplane_protocol::op::Op;
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;

/// R67: a shard needs the map under which the file's writers got their grants.
#[test]
fn a_shard_with_an_older_map_takes_no_file_in() {
    let mut w = World::new(1);
    let (from, to) = (0, 1);
    let dir = |w: &mut World, own| {
        let name = *TOP
            .iter()
            .find(|n| shard_of_root_dir_entry(n.as_bytes(), SHARDS) == own)
            .expect("spread");
        let name = name.as_bytes().to_vec();
        let made =
            w.op(own, Op::Mkdir { parent: InodeId::ROOT, name, mode: 0o755, uid: 1, gid: 1 });
        let Ok(OpOutcome::Attr(attr)) = made else { panic!("{made:?}") };
        attr.inode
    };
    let (a, b) = (dir(&mut w, from), dir(&mut w, to));
    let name = b"x".to_vec();
    let made = w.op(from, Op::Mkdir { parent: a, name: name.clone(), mode: 0o755, uid: 1, gid: 1 });
    assert!(made.is_ok());
    w.done(from, Command::PgMoving(PgId(0)));
    w.done(from, Command::CancelPgMove { pg: PgId(0), from: PgEpoch(0) });
    for tx in [7, 8] {
        let prepare = PrepareCrossShardRename {
            transaction_id: tx,
            destination_shard: to,
            source_dir: a,
            source_name: name.clone(),
        };
        w.apply(from, Command::Shard(ShardCommand::Prepare(prepare)));
        let commit = ShardCommand::Commit {
            tx: (tx, w.reader(to).last_applied_command_sequence().expect("known")),
            payload: w.reader(from).encode_cross_shard_rename(tx).expect("at rest"),
            session: SESSION,
            sequence: Sequence(900),
            lowest_unanswered_sequence: Sequence(0),
            place: (b, name.clone()),
            flags: 0,
            absent_names: Default::default(),
        };
        let reply = w.apply(to, Command::Shard(commit));
        let CommandReply::Committed(_, committed) = reply else { panic!("{reply:?}") };
        assert_eq!(committed, tx == 8, "the shard has the map at the second attempt");
        w.done(from, Command::Shard(ShardCommand::Finish(tx, committed)));
        let map = w.reader(from).cluster_map().expect("there");
        w.done(
            to,
            Command::Shard(ShardCommand::CopyClusterState { map: Some(map.into()), nodes: (1, 1) }),
        );
    }
}
