//! Delegated directories, and files that get their names later (PROTOCOL R49, R50).

use crate::common::*;
use ebb_client::delegations::{
    ChangeBatchQueue, DelegationTable, MonotonicAndWallTime, NewInodeSpec, QueueChangeOutcome,
};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::batch::{ALL_DELEGATED_DIRS_WILDCARD, BatchReply, DelegatedChange};
use ebb_metaplane_protocol::command::{Command, CommandReply, LogEntry};
use ebb_metaplane_protocol::job::TmpfileTargetDirKind;
use ebb_metaplane_protocol::op::{FileReplaceCondition, Op, RENAME_EXCHANGE};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, RetryReason, UnixNanos};
use ebb_namespace::NamespaceStateMachine;
use std::time::Instant;

const ROOT: InodeId = InodeId::ROOT;

/// A directory whose names are delegated to the first of two sessions.
fn delegated() -> (World, SessionId, SessionId, InodeId) {
    let mut w = World::new();
    let (a, b) = (w.session(), w.session());
    let d = w.mkdir(a, ROOT, "d").expect("mkdir");
    w.create(a, d, "first").expect("create");
    assert!(w.delegate(a, d));
    (w, a, b, d)
}

/// All operations that use a name in `d`.
fn operations(d: InodeId) -> Vec<Op> {
    let (name, parent) = (b"first".to_vec(), d);
    let rename = |from: (InodeId, &str), to: (InodeId, &str), flags| Op::Rename {
        parent: from.0,
        name: from.1.into(),
        new_parent: to.0,
        new_name: to.1.into(),
        flags,
        caller_uid: None,
    };
    vec![
        Op::Create {
            parent,
            name: b"new".to_vec(),
            mode: 0,
            uid: 0,
            gid: 0,
            exclusive: true,
            open: WRITE,
        },
        Op::Mkdir { parent, name: b"new".to_vec(), mode: 0, uid: 0, gid: 0 },
        symlink(parent, b"new".to_vec(), b"t".to_vec(), 0, 0),
        Op::Unlink { parent, name: name.clone(), caller_uid: None },
        Op::Rmdir { parent, name, caller_uid: None },
        rename((d, "first"), (ROOT, "elsewhere"), 0),
        rename((ROOT, "file"), (d, "first"), 0),
        rename((ROOT, "file"), (d, "first"), RENAME_EXCHANGE),
        // And operations that would remove the directory itself.
        Op::Rmdir { parent: ROOT, name: b"d".to_vec(), caller_uid: None },
        rename((ROOT, "empty"), (ROOT, "d"), 0),
    ]
}

fn waits(r: &FsResult<ebb_metaplane_protocol::command::OpOutcome>) -> bool {
    matches!(r, Err(e) if e.retry_reason() == Some(RetryReason::DirDelegated))
}

#[test]
fn no_other_session_adds_a_name_to_a_delegated_directory() {
    let (mut w, a, b, d) = delegated();
    w.create(b, ROOT, "file").expect("create");
    w.mkdir(b, ROOT, "empty").expect("mkdir");
    for op in operations(d) {
        let before = w.kv.clone();
        let reply = w.op(b, op.clone());
        assert!(waits(&reply), "{op:?}: {reply:?}");
        // The refusal wasn't remembered, and changed nothing.
        assert_eq!(w.names(d), ["first"]);
        w.kv = before;
    }
    assert_eq!(w.read().delegation_holder_by_id_except(d, b), Ok(Some(a)));
    assert_eq!(w.read().delegation_holder_by_id_except(d, a), Ok(None));
    // The holder can go on. A return needs the delegation's own session.
    w.create(a, d, "second").expect("create");
    w.give_back(b, d);
    w.give_back(b, ALL_DELEGATED_DIRS_WILDCARD);
    assert!(w.create(b, d, "third").is_err());
    let back =
        Op::Batch(batch(w.log.len() as u64, vec![DelegatedChange::new_delegation_return(d)], &[]));
    w.op(a, back.clone()).expect("given back");
    w.put_file(b, d, "third", b"3");
    assert!(!w.delegate(b, d), "another session has open files there");
    assert!(w.delegate(a, d));
    // A late return of the first delegation doesn't end the second.
    w.op(a, back).expect("nothing is done");
    assert_eq!(w.read().delegation_holder_by_id_except(d, b), Ok(Some(a)));
}

#[test]
fn a_sessions_end_takes_its_delegations_and_its_unnamed_files_along() {
    let (mut w, a, b, d) = delegated();
    let before = w.read().namespace_status().expect("readable").inode_count;
    let mut files = [(); 5].map(|()| w.reserve(a).expect("room"));
    w.write(&mut files[0], 0, b"data").expect("written");
    assert_eq!(w.read().namespace_status().expect("readable").inode_count, before + 5);
    let pg = PgId::of_stripe(files[0].inode, StripeIndex(0), 64);
    assert!(
        w.read()
            .dirty_inodes_only_on_lost_member(pg, u64::MAX, None, 100)
            .expect("readable")
            .contains(&files[0].inode),
        "a node may have data that S3 doesn't have (I2)"
    );
    w.done(Command::EndSessions(vec![a]));
    assert_eq!(w.read().namespace_status().expect("readable").inode_count, before);
    w.create(b, d, "now mine").expect("create");
    let late = w.publish(&mut files[0], d, "late");
    assert_eq!(late, Err(FsError::SessionExpired));
    assert_eq!(w.names(d), ["first", "now mine"]);
}

#[test]
fn a_reserved_file_gets_one_name() {
    let (mut w, a, b, d) = delegated();
    let mut files = [(); 3].map(|()| w.reserve(a).expect("room"));
    w.write(&mut files[0], 0, b"content").expect("written");
    let attr = w.publish(&mut files[0], d, "f").expect("named");
    assert_eq!((attr.size, attr.nlink, attr.mode, attr.uid, attr.gid), (7, 1, 0o640, 3, 4));
    assert!(attr.is_dirty);
    assert_eq!(w.names(d), ["f", "first"]);
    // Refused: a second publish, an invalid name.
    assert!(matches!(w.publish(&mut files[0], d, "g"), Err(FsError::Invalid(_))));
    assert!(matches!(w.publish(&mut files[1], d, "a/b"), Err(FsError::Invalid(_))));
    let long = "x".repeat(256);
    assert_eq!(w.publish(&mut files[1], d, &long), Err(FsError::NameTooLong));
    // An unlinked file doesn't get a name again, and another session's handle is refused.
    let open = w.create(a, d, "gone").expect("create");
    w.unlink(a, d, "gone").expect("unlink");
    let mut gone = open;
    assert!(matches!(w.publish(&mut gone, d, "back"), Err(FsError::Invalid(_))));
    let mut theirs = OpenFile { session: b, ..files[1].clone() };
    assert_eq!(w.publish(&mut theirs, ROOT, "theirs"), Err(FsError::Stale));
    assert_eq!(w.names(d), ["f", "first"]);
    for f in files.into_iter().chain([gone]) {
        w.close(f).expect("a release never fails");
    }
    w.settle_all();
    assert_eq!(w.bucket.objects["d/f"].body, b"content");
    w.check_bucket();
}

/// As in a put of the client library: other clients find the old file or the new one, never a part.
#[test]
fn a_complete_file_gets_a_name_in_any_directory_and_replaces_the_old_file() {
    let (mut w, a, b, d) = delegated();
    let other = w.mkdir(a, ROOT, "other").expect("mkdir");
    let mut old = w.create(b, other, "f").expect("create");
    w.write(&mut old, 0, b"old").expect("written");
    w.commit(&mut old).expect("committed");
    w.settle_all();
    assert_eq!(w.bucket.objects["other/f"].body, b"old");
    let mut f = w.reserve(a).expect("room");
    w.write(&mut f, 0, b"new content").expect("written");
    assert_eq!(w.add(&mut f, other, "f", FileReplaceCondition::Nothing), Err(FsError::Exists));
    assert_eq!(w.add(&mut f, ROOT, "d", FileReplaceCondition::Any), Err(FsError::IsDirectory));
    assert!(matches!(
        w.add(&mut f, other, "a/b", FileReplaceCondition::Any),
        Err(FsError::Invalid(_))
    ));
    let was = w.lookup(other, "f").expect("there");
    let later = FileReplaceCondition::Version(was.inode, UnixNanos(was.ctime.0 + 1));
    assert_eq!(w.add(&mut f, other, "f", later), Err(FsError::Exists), "another version");
    let version = FileReplaceCondition::Version(was.inode, was.ctime);
    assert_eq!(w.add(&mut f, other, "g", version), Err(FsError::NotFound));
    let attr = w.add(&mut f, other, "f", version).expect("named");
    assert_eq!((attr.size, attr.nlink, attr.inode), (11, 1, f.inode));
    assert_eq!(w.lookup(other, "f").expect("there").inode, f.inode);
    // A client that has the old file open still reads and writes it.
    w.write(&mut old, 3, b"er").expect("the old file is still open");
    w.close(old).expect("a release never fails");
    w.close(f).expect("a release never fails");
    w.settle_all();
    assert_eq!(w.bucket.objects["other/f"].body, b"new content");
    w.check_bucket();
    // Another session has the names of this directory.
    let mut f = w.reserve(b).expect("room");
    assert!(matches!(w.add(&mut f, d, "g", FileReplaceCondition::Any), Err(FsError::Again { .. })));
}

/// The create was answered, so the file must exist. So must the file that came from the bucket
/// under the same name.
#[test]
fn a_name_that_came_from_the_bucket_meanwhile_stays_and_ours_gets_another() {
    let (mut w, a, _, d) = delegated();
    w.create(a, d, "f").expect("stands for a file from the bucket");
    let ours = w.make(a, d, "f", Some(b"ours")).expect("both survive");
    let names = w.names(d);
    assert_eq!(names.len(), 3, "{names:?}");
    assert!(names[1].starts_with("f.conflict-"), "{names:?}");
    assert_eq!(w.lookup(d, &names[1]).expect("there").inode, ours);
    assert!(w.batch(a, vec![], &[]).are_delegations_recalled, "the client doesn't know all names");
    w.settle_all();
    assert_eq!(w.bucket.objects[&format!("d/{}", names[1])].body, b"ours");
    w.check_bucket();
}

#[test]
fn an_open_file_gets_a_handle_before_a_request_removes_its_conflict_name() {
    let (mut w, a, _, d) = delegated();
    let (mut core, monotonic, wall_clock) =
        (DelegationTable::new(ChangeBatchQueue::new(0, 999), ()), Instant::now(), UnixNanos(0));
    let (outcome, listing) =
        (w.batch(a, vec![], &[d]), w.read().list_delegated_dir(a, d).expect("readable"));
    let reply = BatchReply { outcome, listings: Vec::from_iter(listing), ..BatchReply::default() };
    core.handle_batch_reply(&batch(0, vec![], &[d]), Some(reply), monotonic, monotonic);
    let new = NewInodeSpec { kind: FileKind::File, mode: 0, uid: 0, gid: 0, content: None };
    let QueueChangeOutcome::Queued(file) =
        core.try_queue_create(d, b"f", new, MonotonicAndWallTime { monotonic, wall_clock })
    else {
        panic!("asks")
    };
    let unlink = Op::Unlink {
        parent: d,
        name: format!("f.conflict-{:x}", file.inode.0).into(),
        caller_uid: None,
    };
    assert_eq!(core.begin_mutation(&unlink.effects(), None, false).files_to_open, [file.inode]);
}

#[test]
fn data_that_was_spilled_before_its_file_had_a_name_moves_to_that_key() {
    let (mut w, a, _, d) = delegated();
    let mut f = w.reserve(a).expect("room");
    w.write(&mut f, 0, b"early").expect("written");
    w.commit(&mut f).expect("committed");
    w.begin_flush(vec![f.inode], true);
    w.settle_all();
    assert!(w.bucket.objects.keys().any(|k| k.starts_with(".ebb/tmp/")), "a temporary key");
    w.publish(&mut f, d, "f").expect("named");
    w.close(f).expect("a release never fails");
    w.settle_all();
    assert_eq!(w.bucket.objects["d/f"].body, b"early");
    assert!(!w.bucket.objects.keys().any(|k| k.starts_with(".ebb/tmp/")), "it was deleted");
    w.check_bucket();
}

#[test]
fn a_shutdown_takes_queued_files_until_their_delegation_is_returned() {
    let (mut w, a, _, d) = delegated();
    let mut late = w.reserve(a).expect("room");
    w.done(Command::SetShutdown(true));
    assert_eq!(w.reserve(a).map(drop), Err(FsError::ShuttingDown));
    w.make(a, d, "f", None).expect("the create was answered before the shutdown");
    assert!(w.batch(a, vec![], &[]).are_delegations_recalled);
    w.give_back(a, ALL_DELEGATED_DIRS_WILDCARD);
    assert!(!w.delegate(a, d) && w.make(a, d, "late", None).is_none());
    assert_eq!(w.publish(&mut late, d, "late").map(drop), Err(FsError::ShuttingDown));
    assert_eq!(w.names(d), ["f", "first"]);
    w.done(Command::SetShutdown(false));
    w.publish(&mut late, d, "late").expect("the shutdown was undone");
}

#[test]
fn reserved_files_count_among_the_handles_of_their_session() {
    let (mut w, a, ..) = delegated();
    // Not by `World::apply`, whose checks of this many files take long.
    let mut reserve = |n: u32| {
        let op = Op::CreateTmpfile { purpose: TmpfileTargetDirKind::Bucket, shard: 0, dir: ROOT };
        let sequence = Sequence(100 + u64::from(n));
        let commands = vec![Command::Client {
            session: a,
            sequence,
            lowest_unanswered_sequence: sequence,
            op,
            absent_names: Default::default(),
        }];
        NamespaceStateMachine::apply_log_entry(
            &mut w.kv,
            &LogEntry { leader_time: UnixNanos(w.now), commands },
        )
        .remove(0)
    };
    let most = ebb_namespace::limits::HANDLES_PER_SESSION_MAX;
    assert!((1..most).all(|n| matches!(reserve(n), CommandReply::Op(Ok(_)))));
    assert!(matches!(reserve(most), CommandReply::Op(Err(FsError::NotPermitted(_)))));
}

/// Otherwise a name in the holder's queue might not fit into a key any more.
#[test]
fn a_rename_that_makes_keys_very_long_waits_for_the_delegations_below() {
    let (mut w, a, b, d) = delegated();
    let long = "x".repeat(255);
    let deep = (0..3).fold(ROOT, |above, _| w.mkdir(b, above, &long).expect("made"));
    assert!(is_again(&w.rename(b, (ROOT, "d"), (deep, "d"))));
    w.make(a, d, &long, None).expect("its key fits");
    w.give_back(a, ALL_DELEGATED_DIRS_WILDCARD);
    assert_eq!(w.rename(b, (ROOT, "d"), (deep, "d")), Err(FsError::NameTooLong));
}

#[test]
fn a_writer_does_not_wait_for_the_holder_that_has_moved_its_file() {
    let (mut w, a, b, d) = delegated();
    let mut file = w.create(b, ROOT, "f").expect("made");
    w.write(&mut file, 0, b"bytes").expect("written");
    let (name, new_name) = (b"f".to_vec(), b"f".to_vec());
    w.op(a, Op::Rename { parent: ROOT, name, new_parent: d, new_name, flags: 0, caller_uid: None })
        .expect("moved");
    assert_eq!(w.read().list_delegated_dir(a, d), Ok(None), "the holder must not know the size");
    w.close(file).expect("closed");
}
