//! Added buckets: their borders, and the steps that add and remove one (R239, R241, R242). The
//! world's one bucket plays all of them, because each key names its own.

use crate::common::{Object, World};
use ebb_dataplane_protocol::{BucketId, InodeId, SessionId};
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::buckets::{AddedBucket, BucketCommand, BucketPhase};
use ebb_metaplane_protocol::command::{Command, CommandReply};
use ebb_metaplane_protocol::op::Op;
use ebb_namespace::RECORDS_FORGOTTEN_PER_COMMAND_MAX;
use std::collections::BTreeMap;

const ROOT: InodeId = InodeId::ROOT;
const DATA: BucketId = BucketId(7);

fn entry(directory: &str) -> AddedBucket {
    AddedBucket {
        id: DATA,
        directory: directory.into(),
        config_json: String::new(),
        is_read_only: false,
        prefix_bytes: 0,
        is_unverified: false,
    }
}

fn reserve(directory: &str) -> Command {
    Command::Bucket(BucketCommand::Reserve(entry(directory)))
}

fn forget(gives_up_changes: bool) -> Command {
    let unlinked_files = Vec::new();
    Command::Bucket(BucketCommand::Forget { bucket: DATA, unlinked_files, gives_up_changes })
}

/// Takes the last step of an addition or a removal of `/data`.
fn set_entry_in_user_table(w: &mut World, bucket: Option<AddedBucket>) {
    let before = w.read().user_table().expect("readable");
    let user_table = Box::new(before.with_bucket("data", bucket, 0).expect("a valid entry"));
    w.done(Command::SetUserTable { user_table, after: Some(before.version) });
}

/// Adds the bucket as `/data`, and lists it.
fn add(w: &mut World, s: SessionId) -> InodeId {
    let dir = w.mkdir(s, ROOT, "data").expect("made");
    w.done(reserve("data"));
    set_entry_in_user_table(w, Some(entry("data")));
    w.list_all_below(dir);
    dir
}

fn phase(w: &World) -> Option<BucketPhase> {
    w.read().bucket_record(DATA).expect("readable").map(|record| record.phase)
}

fn objects_of_added_bucket(w: &World) -> BTreeMap<String, Object> {
    let mut objects = w.bucket.objects.clone();
    objects.retain(|key, _| BucketId::of_key(key) == DATA);
    objects
}

#[test]
fn a_bucket_gets_only_an_empty_directory_and_serves_after_the_last_step() {
    let mut w = World::new();
    let s = w.session();
    let full = w.mkdir(s, ROOT, "full").expect("made");
    w.put_file(s, full, "f", b"x");
    w.put_file(s, ROOT, "file", b"x");
    for name in ["full", "file", ".ebb"] {
        assert!(matches!(w.apply(reserve(name)), CommandReply::Refused(_)), "{name}");
        assert_eq!(phase(&w), None);
    }
    for _ in 0..2 {
        w.done(reserve("data"));
        assert_eq!(phase(&w), Some(BucketPhase::Adding));
    }
    let dir = w.lookup(ROOT, "data").expect("made by the reservation").inode;
    assert!(matches!(w.create(s, dir, "f"), Err(FsError::Io(_))));
    // A removal that is undone doesn't skip the last step.
    w.done(Command::Bucket(BucketCommand::Drain(DATA)));
    w.done(Command::Bucket(BucketCommand::Resume(DATA)));
    assert_eq!(phase(&w), Some(BucketPhase::Adding));
    set_entry_in_user_table(&mut w, Some(entry("data")));
    w.done(reserve("data"));
    assert_eq!(phase(&w), Some(BucketPhase::Serving));
}

#[test]
fn no_file_crosses_the_border_of_a_bucket_and_its_directory_stays() {
    let mut w = World::new();
    let s = w.session();
    let dir = add(&mut w, s);
    w.mkdir(s, ROOT, "empty").expect("made");
    let rmdir = Op::Rmdir { parent: ROOT, name: "data".into(), caller_uid: None };
    assert_eq!(w.op(s, rmdir).map(drop), Err(FsError::Busy));
    assert_eq!(w.rename(s, (ROOT, "data"), (ROOT, "new")), Err(FsError::Busy));
    assert_eq!(w.rename(s, (ROOT, "empty"), (ROOT, "data")), Err(FsError::Busy));
    assert!(w.mkdir(s, dir, ".ebb").is_err());
    for (from, to) in [(ROOT, dir), (dir, ROOT)] {
        let file = w.put_file(s, from, "f", b"x");
        assert_eq!(w.rename(s, (from, "f"), (to, "new")), Err(FsError::CrossDevice));
        assert_eq!(w.link(s, file, to, "new").map(drop), Err(FsError::CrossDevice));
    }
    let mut tmpfile = w.reserve(s).expect("made in the first bucket");
    assert_eq!(w.publish(&mut tmpfile, dir, "new").map(drop), Err(FsError::CrossDevice));
    w.close(tmpfile).expect("closed");
    w.settle_all();
    let keys = Vec::from_iter(w.bucket.objects.keys().map(String::as_str));
    assert_eq!(keys, [DATA.qualify_key("f").as_str(), "data/", "empty/", "f"]);
}

#[test]
fn a_removal_waits_for_writers_and_flushes_and_deletes_no_object() {
    let mut w = World::new();
    let s = w.session();
    w.bucket.foreign_put(&DATA.qualify_key("theirs"), b"theirs");
    let dir = add(&mut w, s);
    w.done(Command::Bucket(BucketCommand::Drain(DATA)));
    assert_eq!(w.create(s, dir, "ours").map(drop), Err(FsError::ReadOnly));
    w.done(Command::Bucket(BucketCommand::Resume(DATA)));
    let mut ours = w.create(s, dir, "ours").expect("the removal is undone");
    let inode = ours.inode;

    w.done(Command::Bucket(BucketCommand::Drain(DATA)));
    assert_eq!(w.unlink(s, dir, "theirs"), Err(FsError::ReadOnly));
    w.write(&mut ours, 0, b"ours").expect("an open file is finished");
    w.close(ours).expect("closed");
    w.done(forget(false));
    assert_eq!(phase(&w), Some(BucketPhase::Draining));
    w.mkdir(s, ROOT, "other").expect("made");
    w.settle_all();
    let stored = objects_of_added_bucket(&w);
    assert_eq!(stored[&DATA.qualify_key("ours")].body, b"ours");

    w.rename(s, (ROOT, "other"), (ROOT, "renamed")).expect("renamed in the first bucket");
    assert_eq!(w.read().pending_dir_rename_count(), Ok(1));
    w.done(forget(false));
    assert_eq!(phase(&w), Some(BucketPhase::Forgotten));
    assert!(w.read().attr_and_is_incomplete(inode).is_err());
    set_entry_in_user_table(&mut w, None);
    assert_eq!(phase(&w), None);
    w.list_all_below(dir);
    w.put_file(s, dir, "ours", b"first");
    w.settle_all();
    assert_eq!(w.bucket.objects["data/ours"].body, b"first");
    assert_eq!((stored.len(), objects_of_added_bucket(&w)), (2, stored));
}

#[test]
fn a_removal_that_gives_up_takes_bounded_steps_and_changes_no_object() {
    let mut w = World::new();
    w.check_every = 100;
    let s = w.session();
    for number in 0..=RECORDS_FORGOTTEN_PER_COMMAND_MAX {
        w.bucket.foreign_put(&DATA.qualify_key(&number.to_string()), b"theirs");
    }
    let (dir, before) = (add(&mut w, s), objects_of_added_bucket(&w));
    w.unlink(s, dir, "0").expect("removed");
    w.reap();
    w.put_file(s, dir, "dirty", b"ours");
    w.done(Command::Bucket(BucketCommand::Drain(DATA)));
    w.done(forget(true));
    w.done(Command::Bucket(BucketCommand::Resume(DATA)));
    assert_eq!(phase(&w), Some(BucketPhase::Forgetting));
    w.check_tables(3);
    w.begin_deletes(10);
    assert!(w.flights.is_empty(), "{:?}", w.flights);
    for _ in 0..4 {
        w.done(forget(true));
    }
    assert_eq!(phase(&w), Some(BucketPhase::Forgotten));
    set_entry_in_user_table(&mut w, None);
    w.settle_all();
    w.check_tables(8);
    assert_eq!(w.read().inode_count(), Ok(2));
    assert_eq!(objects_of_added_bucket(&w), before);
}
