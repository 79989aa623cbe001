//! Renames between metadata shards: delegated directories (R143), and notices to data nodes.

use crate::common::{WRITE, batch, is_again};
use crate::shards::{SESSION, SHARDS, TOP, World};
use ebb_dataplane_protocol::{InodeId, Sequence, SessionId};
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::batch::{ChangeBatch, DelegatedChange};
use ebb_metaplane_protocol::command::{
    Command, CommandReply, OpOutcome, PrepareCrossShardRename, ShardCommand,
};
use ebb_metaplane_protocol::op::Op;
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;

#[test]
fn no_name_enters_or_leaves_a_delegated_directory() {
    let mut w = World::new(1);
    let (mode, uid, gid) = (0o755, 0, 0);
    let [(top, dir), (other, _)] = [1, 2].map(|shard| {
        let name =
            TOP.into_iter().find(|name| shard_of_root_dir_entry(name.as_bytes(), SHARDS) == shard);
        let name = name.expect("the names are spread");
        match w.op(shard, Op::Mkdir { parent: InodeId::ROOT, name: name.into(), mode, uid, gid }) {
            Ok(OpOutcome::Attr(made)) => (name, made.inode),
            other => panic!("{other:?}"),
        }
    });
    let (name, exclusive, open) = ("f".into(), true, WRITE);
    let made = w.op(1, Op::Create { parent: dir, name, mode, uid, gid, exclusive, open });
    made.expect("made");
    let on_shard = |batch| Op::Batch(ChangeBatch { shard: 1, ..batch });
    w.op(1, on_shard(batch(1, vec![], &[dir]))).expect("delegated");
    let prepare = |destination_shard, source_dir, name: &str| {
        Command::Shard(ShardCommand::Prepare(PrepareCrossShardRename {
            transaction_id: 7,
            destination_shard,
            source_dir,
            source_name: name.into(),
        }))
    };
    for leaving in [prepare(2, InodeId::ROOT, top), prepare(2, dir, "f")] {
        assert!(matches!(w.apply(1, leaving), CommandReply::Op(reply) if is_again(&reply)));
    }
    let session = SessionId(SESSION.0 + 1);
    w.done(
        1,
        Command::Shard(ShardCommand::AdmitSession {
            session,
            client: 1,
            label: "other".into(),
            holder: None,
        }),
    );
    w.apply(2, prepare(1, InodeId::ROOT, other));
    let commit = Command::Shard(ShardCommand::Commit {
        tx: (7, w.reader(1).last_applied_command_sequence().expect("readable")),
        payload: w.reader(2).encode_cross_shard_rename(7).expect("prepared"),
        session,
        sequence: Sequence(1),
        lowest_unanswered_sequence: Sequence(0),
        place: (dir, "x".into()),
        flags: 0,
        absent_names: Default::default(),
    });
    let early = w.apply(1, commit.clone());
    assert!(matches!(early, CommandReply::Committed(reply, false) if is_again(&reply)));
    w.op(1, on_shard(batch(2, vec![DelegatedChange::new_delegation_return(dir)], &[])))
        .expect("returned");
    assert_eq!(w.apply(1, commit), CommandReply::Committed(Ok(OpOutcome::Done), true));
}

/// The leader needs this layout for the notice of a truncate. After any error but `Stale` it
/// delivers no notice at all, and so no flush or truncate of its shard ends.
#[test]
fn the_leader_gets_the_layout_of_a_moving_file_and_knows_when_a_moved_one_is_gone() {
    let mut w = World::new(1);
    let [from, to] = [1, 2].map(|shard| {
        let name =
            TOP.into_iter().find(|name| shard_of_root_dir_entry(name.as_bytes(), SHARDS) == shard);
        name.expect("the names are spread").as_bytes().to_vec()
    });
    let (parent, mode, uid, gid) = (InodeId::ROOT, 0o644, 0, 0);
    let (name, exclusive, open) = (from.clone(), true, WRITE);
    let made = w.op(1, Op::Create { parent, name, mode, uid, gid, exclusive, open });
    let Ok(OpOutcome::Opened { attr, handle, .. }) = made else { panic!("{made:?}") };
    w.op(1, Op::Release { handles: vec![handle] }).expect("closed");
    let prepare = PrepareCrossShardRename {
        transaction_id: 7,
        destination_shard: 2,
        source_dir: parent,
        source_name: from,
    };
    w.apply(1, Command::Shard(ShardCommand::Prepare(prepare)));
    let moving = w.reader(1).make_read_grant_for_leader(attr.inode).map(|grant| grant.inode);
    let commit = ShardCommand::Commit {
        tx: (7, w.reader(2).last_applied_command_sequence().expect("readable")),
        payload: w.reader(1).encode_cross_shard_rename(7).expect("prepared"),
        session: SESSION,
        sequence: Sequence(1 << 40),
        lowest_unanswered_sequence: Sequence(0),
        place: (parent, to.clone()),
        flags: 0,
        absent_names: Default::default(),
    };
    let done = CommandReply::Committed(Ok(OpOutcome::Done), true);
    assert_eq!(w.apply(2, Command::Shard(commit)), done);
    w.done(1, Command::Shard(ShardCommand::Finish(7, true)));
    w.op(2, Op::Unlink { parent, name: to, caller_uid: None }).expect("removed");
    w.done(2, Command::EndRemovals(vec![attr.inode]));
    w.done(2, Command::DeleteUnlinked(vec![attr.inode]));
    let gone = w.reader(2).make_read_grant_for_leader(attr.inode).map(|grant| grant.inode);
    assert_eq!((moving, gone), (Ok(attr.inode), Err(FsError::Stale)));
}
