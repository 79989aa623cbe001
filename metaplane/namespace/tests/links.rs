//! Files with several names (PROTOCOL R58): what the names share, what S3 gets, and what happens
//! when a name is removed.

use crate::common::*;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::{HARD_LINKS_PER_INODE_MAX, SetAttr};
use ebb_metaplane_protocol::command::{Command, FsAccessSettings};
use ebb_metaplane_protocol::flush::{FlushPlan, OutsideChangeToS3Object};
use ebb_metaplane_protocol::op::{FileReplaceCondition, Op, OpenMode, RENAME_EXCHANGE};
use ebb_metaplane_protocol::{FsError, Query, QueryReply, UnixNanos};

const ROOT: InodeId = InodeId::ROOT;

/// A world with `a` and its further name `b`, all in S3.
fn two_names() -> (World, SessionId, InodeId) {
    let mut w = World::new();
    let s = w.session();
    let id = w.put_file(s, ROOT, "a", b"bytes");
    w.link(s, id, ROOT, "b").expect("linked");
    w.settle_all();
    (w, s, id)
}

fn body<'w>(w: &'w World, key: &str) -> &'w [u8] {
    &w.bucket.objects[key].body
}

#[test]
fn names_show_one_inode_and_count() {
    let (mut w, s, id) = two_names();
    let dir = w.mkdir(s, ROOT, "d").expect("made");
    assert_eq!(w.link(s, id, dir, "c").expect("linked").nlink, 3);
    for (parent, name) in [(ROOT, "a"), (ROOT, "b"), (dir, "c")] {
        let attr = w.lookup(parent, name).expect("there");
        assert_eq!((attr.inode, attr.nlink, attr.size), (id, 3, 5));
    }
    let mode = Some(0o600);
    w.op(s, Op::SetAttr { inode: id, set: SetAttr { mode, ..SetAttr::default() } }).expect("set");
    let mut f = w.open(s, id, WRITE).expect("opened");
    w.write(&mut f, 0, b"BYTES!").expect("written");
    w.close(f).expect("closed");
    w.settle_all();
    w.check_bucket();
    assert_eq!(body(&w, "d/c"), b"BYTES!");
    assert_eq!(w.bucket.objects["b"].mode, 0o600);
}

#[test]
fn an_impossible_link_is_refused_and_changes_nothing() {
    let (mut w, s, id) = two_names();
    let dir = w.mkdir(s, ROOT, "d").expect("made");
    let mut gone = w.create(s, ROOT, "gone").expect("made");
    w.unlink(s, ROOT, "gone").expect("unlinked");
    let before = w.kv.0.len();
    let long = "x".repeat(256);
    for (inode, parent, name, errno) in [
        (dir, ROOT, "e", 1),
        (ROOT, dir, "e", 1),
        (id, ROOT, "b", 17),
        (id, ROOT, "a", 17),
        (id, InodeId(77), "e", 116),
        (InodeId(77), ROOT, "e", 116),
        (id, id, "e", 20),
        (gone.inode, ROOT, "e", 2),
        (id, ROOT, &long, 36),
        (id, ROOT, ".ebb", 1),
    ] {
        let refused = w.link(s, inode, parent, name).map_err(|e| e.errno());
        assert_eq!(refused.map(|a| a.nlink), Err(errno), "{inode} as {name}");
    }
    assert_eq!(w.attr(id).nlink, 2);
    assert_eq!(w.kv.0.len(), before);
    w.write(&mut gone, 0, b"still").expect("open files live on");
    // The hidden inodes of further names can't be used.
    let hidden = w.read().hard_links_of_file(id).expect("readable")[0];
    for op in [
        Op::Link { inode: hidden, parent: ROOT, name: b"e".to_vec() },
        Op::Open { inode: hidden, open: READ },
        Op::SetAttr { inode: hidden, set: SetAttr { mode: Some(0), ..SetAttr::default() } },
    ] {
        assert_eq!(w.op(s, op), Err(FsError::Stale));
    }
}

/// O_TMPFILE, then linkat.
#[test]
fn a_file_made_without_a_name_gets_its_first_one_by_a_link() {
    let mut w = World::new();
    let s = w.session();
    let dir = w.mkdir(s, ROOT, "d").expect("made");
    let [mut f, dropped] = [(); 2].map(|()| w.reserve(s).expect("made"));
    w.write(&mut f, 0, b"bytes").expect("written");
    w.commit(&mut f).expect("committed");
    assert_eq!(w.link(s, f.inode, dir, "a").expect("named").nlink, 1);
    assert_eq!(w.link(s, f.inode, ROOT, "b").expect("named again").nlink, 2);
    assert_eq!(w.lookup(dir, "a").expect("there").inode, f.inode);
    w.close(f).expect("closed");
    w.close(dropped).expect("closed");
    w.settle_all();
    w.check_bucket();
    assert_eq!((body(&w, "d/a"), body(&w, "b")), (&b"bytes"[..], &b"bytes"[..]));
    // A file that lost its last name can't get a new one.
    let gone = w.create(s, ROOT, "gone").expect("made");
    w.unlink(s, ROOT, "gone").expect("unlinked");
    assert_eq!(w.link(s, gone.inode, ROOT, "back").map(|_| ()), Err(FsError::NotFound));
}

#[test]
fn a_file_has_a_bounded_number_of_names() {
    let mut w = World::new();
    let s = w.session();
    let id = w.put_file(s, ROOT, "a", b"x");
    for i in 2..=HARD_LINKS_PER_INODE_MAX {
        assert_eq!(w.link(s, id, ROOT, &format!("n{i}")).expect("linked").nlink, i);
    }
    assert_eq!(w.link(s, id, ROOT, "more").map(|_| ()), Err(FsError::TooManyLinks));
    assert_eq!(FsError::TooManyLinks.errno(), 31);
    w.unlink(s, ROOT, "n7").expect("unlinked");
    w.link(s, id, ROOT, "more").expect("there is room again");
    w.settle_all();
    w.check_bucket();
    assert_eq!(w.bucket.objects.len(), HARD_LINKS_PER_INODE_MAX as usize);
}

/// The data is uploaded once. S3 copies the object for the further names.
#[test]
fn the_content_is_uploaded_once() {
    let mut w = World::new();
    let s = w.session();
    let id = w.put_file(s, ROOT, "a", b"bytes");
    w.link(s, id, ROOT, "b").expect("linked");
    let link = w.read().hard_links_of_file(id).expect("readable")[0];
    // The copy has to wait for the file.
    w.begin_flush(vec![link, id], false);
    let tickets: Vec<_> = std::mem::take(&mut w.begun);
    let first = w.seal(&tickets[0]);
    assert_eq!(first, FlushPlan::Blocked { blocker: Some(id) });
    let FlushPlan::Store(plan) = w.seal(&tickets[1]) else { panic!("the file has bytes") };
    assert!(plan.has_changed_data);
    w.take_plan(id, FlushPlan::Store(plan));
    w.flight_done(0, Fate::Fine, false);
    w.begin_flush(vec![link], false);
    let ticket = w.begun.pop().expect("dirty");
    assert!(!ticket.may_have_dirty_data, "no node is asked");
    let FlushPlan::Store(plan) = w.seal(&ticket) else { panic!("the name has no object yet") };
    let from = plan.layout_before_flush.backing_object.as_ref().map(|b| b.key.as_str());
    assert_eq!((plan.key.as_str(), plan.has_changed_data, from), ("b", false, Some("a")));
    w.take_plan(link, FlushPlan::Store(plan));
    w.settle_all();
    w.check_bucket();
    // A rename of a further name copies one object.
    let puts = w.bucket.puts;
    w.rename(s, (ROOT, "b"), (ROOT, "c")).expect("renamed");
    w.settle_all();
    w.check_bucket();
    assert_eq!(w.bucket.puts, puts + 1);
}

/// While a file is written again and again, its further names follow the last stored version.
#[test]
fn nothing_is_clean_before_every_name_holds_it() {
    let (mut w, s, id) = two_names();
    let mut f = w.open(s, id, WRITE).expect("opened");
    w.write(&mut f, 0, b"NEW").expect("written");
    w.commit(&mut f).expect("committed");
    w.begin_flush(vec![id], false);
    let ticket = w.begun.pop().expect("dirty");
    let plan = w.seal(&ticket);
    w.take_plan(id, plan);
    w.flight_done(0, Fate::Fine, false);
    assert_eq!((body(&w, "a"), body(&w, "b")), (&b"NEWes"[..], &b"bytes"[..]));
    let links = w.read().hard_links_needing_flush(&[id]).expect("readable");
    assert_eq!(links.len(), 1, "the file is clean, its further name isn't");
    assert!(w.read().namespace_status().expect("readable").dirty_inode_count > 0);
    w.close(f).expect("closed");
    w.settle_all();
    w.check_bucket();
}

#[test]
fn the_last_name_takes_the_data_along_and_no_other() {
    for order in [["a", "b", "c"], ["b", "a", "c"], ["c", "b", "a"], ["a", "c", "b"]] {
        for stored in [true, false] {
            let mut w = World::new();
            let s = w.session();
            let id = w.put_file(s, ROOT, "a", b"bytes");
            let dir = w.mkdir(s, ROOT, "d").expect("made");
            w.link(s, id, ROOT, "b").expect("linked");
            w.link(s, id, dir, "c").expect("linked");
            if stored {
                w.settle_all();
            }
            for (i, name) in order.into_iter().enumerate() {
                assert_eq!(w.attr(id).nlink, 3 - i as u32);
                let puts = w.bucket.puts;
                w.unlink(s, if name == "c" { dir } else { ROOT }, name).expect("unlinked");
                w.settle_all();
                w.check_bucket();
                if stored {
                    // Besides the marker of the directory, whose times changed.
                    let marks = u64::from(name == "c");
                    let why = "the other names have their objects already";
                    assert_eq!(w.bucket.puts, puts + marks, "{why}");
                }
            }
            assert!(w.read().attr_and_is_incomplete(id).is_err(), "nothing is left of it");
            let left: Vec<_> = w.bucket.objects.keys().collect();
            assert_eq!(left, ["d/"]);
        }
    }
}

#[test]
fn an_open_file_outlives_its_last_name() {
    let (mut w, s, id) = two_names();
    let mut f = w.open(s, id, WRITE).expect("opened");
    w.unlink(s, ROOT, "a").expect("unlinked");
    w.unlink(s, ROOT, "b").expect("unlinked");
    assert_eq!(w.attr(id).nlink, 0);
    assert_eq!(w.link(s, id, ROOT, "c").map(|_| ()), Err(FsError::NotFound));
    w.write(&mut f, 0, b"more").expect("open files live on");
    w.close(f).expect("closed");
    assert!(w.read().attr_and_is_incomplete(id).is_err());
    w.settle_all();
    w.check_bucket();
}

#[test]
fn a_rename_of_one_name_to_another_of_the_same_file_does_nothing() {
    let (mut w, s, id) = two_names();
    for flags in [0, RENAME_EXCHANGE] {
        for (from, to) in [("a", "b"), ("b", "a")] {
            let (name, new_name) = (from.into(), to.into());
            let op = Op::Rename {
                parent: ROOT,
                name,
                new_parent: ROOT,
                new_name,
                flags,
                caller_uid: None,
            };
            w.op(s, op).expect("nothing to do");
            assert_eq!(w.names(ROOT), ["a", "b"]);
        }
    }
    assert_eq!(w.attr(id).nlink, 2);
    // The rename replaces a name of another file, which keeps its other name.
    let other = w.put_file(s, ROOT, "c", b"other");
    w.rename(s, (ROOT, "c"), (ROOT, "a")).expect("renamed");
    assert_eq!((w.attr(id).nlink, w.attr(other).nlink), (1, 1));
    assert_eq!(w.lookup(ROOT, "b").expect("there").inode, id);
    w.settle_all();
    w.check_bucket();
    assert_eq!((body(&w, "a"), body(&w, "b")), (&b"other"[..], &b"bytes"[..]));
}

#[test]
fn names_go_with_their_directories() {
    let (mut w, s, id) = two_names();
    let dir = w.mkdir(s, ROOT, "d").expect("made");
    w.link(s, id, dir, "c").expect("linked");
    w.settle_all();
    let refused = w.op(s, Op::Rmdir { parent: ROOT, name: b"d".to_vec(), caller_uid: None });
    assert_eq!(refused.map(|_| ()), Err(FsError::NotEmpty));
    w.rename(s, (ROOT, "d"), (ROOT, "e")).expect("renamed");
    w.settle_all();
    w.check_bucket();
    assert_eq!(body(&w, "e/c"), b"bytes");
}

/// Another program deletes one of the objects. Only that name is removed, and the data stays under
/// the other name.
#[test]
fn an_object_deleted_outside_takes_its_name_along_and_nothing_else() {
    let (mut w, s, id) = two_names();
    let known = w.read().s3_revalidation_info(id).expect("readable").expect("clean");
    w.bucket.objects.remove(&known.s3_key);
    let open = w.open(s, id, READ).expect("opened");
    let (object_lineage, old_etag) = (known.object_lineage, Some(known.expected_etag));
    w.done(Command::Adopt(vec![(
        known.s3_key,
        OutsideChangeToS3Object { inode: id, object_lineage, old_etag, new_object: None },
    )]));
    assert_eq!((w.names(ROOT), w.attr(id).nlink), (vec!["b".to_owned()], 1));
    let again = w.op(s, Op::Regrant { handle: open.handle, write: false, write_end: 0 });
    assert!(again.is_ok(), "an open file can still be read: {again:?}");
    let puts = w.bucket.puts;
    w.settle_all();
    w.check_bucket();
    assert_eq!((w.bucket.puts, body(&w, "b")), (puts, &b"bytes"[..]));
}

/// The same for the further name. If another program writes an object there, that is a new file.
#[test]
fn a_foreign_object_at_another_name_takes_that_name_and_nothing_else() {
    for replaced in [false, true] {
        let (mut w, _, id) = two_names();
        let link = w.read().hard_links_of_file(id).expect("readable")[0];
        let known = w.read().s3_revalidation_info(link).expect("readable").expect("clean");
        assert_eq!(known.s3_key, "b");
        w.bucket.objects.remove("b");
        let new_object = replaced.then(|| {
            let etag = w.bucket.foreign_put("b", b"theirs");
            let attrs = attrs_of(&w.bucket.objects["b"]);
            ebb_metaplane_protocol::flush::ForeignS3Object { etag, size: 6, attrs }
        });
        let (object_lineage, old_etag) = (known.object_lineage, Some(known.expected_etag));
        w.done(Command::Adopt(vec![(
            known.s3_key,
            OutsideChangeToS3Object { inode: link, object_lineage, old_etag, new_object },
        )]));
        assert_eq!(w.attr(id).nlink, 1);
        if replaced {
            let theirs = w.lookup(ROOT, "b").expect("there");
            assert_ne!(theirs.inode, id);
            w.expected.insert(theirs.inode, b"theirs".to_vec());
        } else {
            assert_eq!(w.names(ROOT), ["a"]);
        }
        w.settle_all();
        w.check_bucket();
        assert_eq!(body(&w, "a"), b"bytes");
    }
}

/// The same while a part of the file is dirty: the further name's object has the clean bytes.
#[test]
fn a_base_deleted_outside_is_found_under_another_name() {
    for replaced in [false, true] {
        let (mut w, s, id) = two_names();
        let mut f = w.open(s, id, WRITE).expect("opened");
        w.write(&mut f, 1, b"YT").expect("written");
        w.close(f).expect("closed");
        if replaced {
            w.bucket.foreign_put("a", b"from outside");
        } else {
            w.bucket.objects.remove("a");
        }
        w.settle_all();
        let names = if replaced { vec!["a", "b"] } else { vec!["b"] };
        assert_eq!(w.names(ROOT), names);
        assert_eq!((w.attr(id).nlink, body(&w, "b")), (1, &b"bYTes"[..]));
        if replaced {
            let theirs = w.lookup(ROOT, "a").expect("there").inode;
            w.expected.insert(theirs, b"from outside".to_vec());
        }
        w.check_bucket();
    }
}

/// A read-only cluster that has listed the objects of [`two_names`], as a view does.
fn view_of_two_names(version: ProtocolVersion) -> World {
    let access = FsAccessSettings { is_read_only: true, ..Default::default() };
    World::format_with_access(true, version, access).with_bucket(&two_names().0.bucket, 0)
}

#[test]
fn a_view_joins_names_from_version_2_on_and_never_needs_an_upload() {
    let inodes = |w: &World| ["a", "b"].map(|name| w.lookup(ROOT, name).expect("there").inode);
    let [a, b] = inodes(&view_of_two_names(ProtocolVersion::FIRST));
    assert_ne!(a, b);
    let mut w = view_of_two_names(ProtocolVersion(2));
    let [inode, b] = inodes(&w);
    assert_eq!(inode, b);

    let known = w.read().s3_revalidation_info(inode).expect("readable").expect("clean");
    let etag = w.bucket.foreign_put(&known.s3_key, b"changed");
    let attrs = attrs_of(&w.bucket.objects[&known.s3_key]);
    let new_object = Some(ebb_metaplane_protocol::flush::ForeignS3Object { etag, size: 7, attrs });
    let (object_lineage, old_etag) = (known.object_lineage, Some(known.expected_etag));
    let change = OutsideChangeToS3Object { inode, object_lineage, old_etag, new_object };
    w.done(Command::Adopt(vec![(known.s3_key, change)]));
    let [a, b] = inodes(&w);
    assert_ne!(a, b);
    assert_eq!(w.read().namespace_status().expect("readable").dirty_inode_count, 0);
}

#[test]
fn a_file_with_an_idle_writer_is_not_replaced_under_any_of_its_names() {
    let (mut w, s, id) = two_names();
    let writer = w.open(s, id, WRITE).expect("opened");
    w.settle_all();
    assert!(!w.attr(id).is_dirty);
    assert_eq!(w.query(Query::IsOpenForWriting(id)), Ok(QueryReply::IsOpenForWriting(true)));
    let condition = FileReplaceCondition::WithoutWriter(id, None);
    for name in ["a", "b"] {
        assert_eq!(w.put(s, ROOT, name, b"old", condition), Err(FsError::Busy));
    }
    w.close(writer).expect("closed");
    w.open(s, id, READ).expect("opened");
    assert_eq!(w.query(Query::IsOpenForWriting(id)), Ok(QueryReply::IsOpenForWriting(false)));
    let other_ctime = FileReplaceCondition::WithoutWriter(id, Some(UnixNanos(1)));
    assert_eq!(w.put(s, ROOT, "b", b"old", other_ctime), Err(FsError::Exists));
    assert_eq!(w.put(s, ROOT, "c", b"old", condition), Err(FsError::NotFound));
    w.put(s, ROOT, "b", b"old", condition).expect("replaced");
    assert_eq!(w.put(s, ROOT, "b", b"old", condition), Err(FsError::Exists));
}

/// Another program overwrites the file's own object: all names follow, as with any outside change.
#[test]
fn a_change_outside_reaches_all_names() {
    let (mut w, _, id) = two_names();
    let known = w.read().s3_revalidation_info(id).expect("readable").expect("clean");
    let etag = w.bucket.foreign_put("a", b"changed");
    let attrs = attrs_of(&w.bucket.objects["a"]);
    let new_object = Some(ebb_metaplane_protocol::flush::ForeignS3Object { etag, size: 7, attrs });
    let (object_lineage, old_etag) = (known.object_lineage, Some(known.expected_etag));
    w.done(Command::Adopt(vec![(
        known.s3_key,
        OutsideChangeToS3Object { inode: id, object_lineage, old_etag, new_object },
    )]));
    w.expected.insert(id, b"changed".to_vec());
    w.settle_all();
    assert_eq!(body(&w, "b"), b"changed");
}

#[test]
fn symbolic_links_and_empty_files_have_several_names_too() {
    let mut w = World::new();
    let s = w.session();
    let (name, target) = (b"l".to_vec(), b"to/where".to_vec());
    w.op(s, symlink(ROOT, name, target, 0, 0)).expect("made");
    let link = w.lookup(ROOT, "l").expect("there").inode;
    w.link(s, link, ROOT, "m").expect("linked");
    let f = w.create(s, ROOT, "empty").expect("made");
    let empty = f.inode;
    w.link(s, empty, ROOT, "none").expect("linked");
    w.close(f).expect("closed");
    w.settle_all();
    w.check_bucket();
    assert_eq!((body(&w, "m"), body(&w, "none")), (&b"to/where"[..], &b""[..]));
    let f = w.open(s, empty, OpenMode { truncate: true, ..WRITE }).expect("opened");
    w.close(f).expect("closed");
    w.unlink(s, ROOT, "l").expect("unlinked");
    w.settle_all();
    w.check_bucket();
}

/// A dump has the file once, with all its names. A load makes the same file with the same names.
#[test]
fn a_dump_keeps_names_together() {
    let (mut w, s, id) = two_names();
    let dir = w.mkdir(s, ROOT, "0").expect("made");
    w.link(s, id, dir, "first").expect("linked");
    w.settle_all();
    let records = dump(&w.kv, 2);
    let (kv, replies) = load(&records, 1);
    assert!(
        replies.iter().all(|r| *r == ebb_metaplane_protocol::CommandReply::Done),
        "{replies:?}"
    );
    let mut there = World::new();
    there.kv = kv;
    there.bucket = w.bucket.clone();
    let inode = there.lookup(ROOT, "a").expect("there").inode;
    let dir = there.lookup(ROOT, "0").expect("there").inode;
    for (parent, name) in [(dir, "first"), (ROOT, "b")] {
        let attr = there.lookup(parent, name).expect("there");
        assert_eq!((attr.inode, attr.nlink, attr.size), (inode, 3, 5));
    }
    there.expected.insert(inode, b"bytes".to_vec());
    let puts = there.bucket.puts;
    there.settle_all();
    there.check_bucket();
    assert_eq!(there.bucket.puts, puts, "every object is in its place");
}

/// If no further name has an object with the lost base's content, each of them becomes a separate
/// file with its own object.
#[test]
fn names_of_a_file_that_is_taken_apart_become_files() {
    let (mut w, s, id) = two_names();
    let write = |w: &mut World, at, bytes: &[u8]| {
        let mut f = w.open(s, id, WRITE).expect("opened");
        w.write(&mut f, at, bytes).expect("written");
        w.close(f).expect("closed");
    };
    write(&mut w, 0, b"again");
    w.begin_flush(vec![id], false);
    let ticket = w.begun.pop().expect("dirty");
    let plan = w.seal(&ticket);
    w.take_plan(id, plan);
    w.flight_done(0, Fate::Fine, false);
    w.deliver_all();
    // The object of "b" is still the old one.
    write(&mut w, 1, b"X");
    w.bucket.objects.remove("a");
    w.expected.remove(&id);
    w.settle_all();
    let names = w.names(ROOT);
    assert_eq!(names.len(), 2, "{names:?}");
    assert!(names[0].starts_with("a.conflict-"), "{names:?}");
    let b = w.lookup(ROOT, "b").expect("there");
    assert_eq!((b.nlink, b.size, body(&w, "b")), (1, 5, &b"bytes"[..]));
    assert_ne!(b.inode, id);
    assert_eq!(body(&w, &format!("{}/1-1", names[0])), b"X");
}
