//! Buckets with existing objects: lazy listings, lookups, outside changes.

use crate::common::*;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::command::{Command, CommandReply, S3ListingPageRange};
use ebb_metaplane_protocol::flush::*;
use ebb_metaplane_protocol::op::Op;
use ebb_metaplane_protocol::{FileKind, FsError, RetryReason, UnixNanos};
use ebb_namespace::{LookupWithoutS3Result, S3ListingState};

const ROOT: InodeId = InodeId::ROOT;

fn attrs(kind: FileKind, is_from_head_request: bool) -> AttrsFromS3Object {
    let (optional_attrs, has_foreign_metadata) = (OptionalObjectAttrs::None, false);
    AttrsFromS3Object {
        kind,
        mode: 0o644,
        uid: 0,
        gid: 0,
        mtime: UnixNanos(5),
        optional_attrs,
        is_from_head_request,
        has_foreign_metadata,
    }
}
fn file(w: &World, prefix: &str, name: &str, complete: bool) -> DirEntryFromS3 {
    let key = format!("{prefix}{name}");
    let o = &w.bucket.objects[&key];
    let object = ListedS3Object { key, etag: o.etag.clone(), size: o.body.len() as u64 };
    DirEntryFromS3 {
        name: name.into(),
        s3_object: Some(object),
        attrs: attrs(FileKind::File, complete),
    }
}
fn dir(name: &str) -> DirEntryFromS3 {
    DirEntryFromS3 { name: name.into(), s3_object: None, attrs: attrs(FileKind::Directory, true) }
}
fn page(from: &str, next: Option<&str>) -> Option<S3ListingPageRange> {
    Some(S3ListingPageRange { start_cursor: from.into(), next_cursor: next.map(str::to_owned) })
}
fn ingest(
    w: &mut World,
    dir: InodeId,
    entries: Vec<DirEntryFromS3>,
    page: Option<S3ListingPageRange>,
) -> CommandReply {
    let listed_at = w.read().last_applied_command_sequence().expect("readable");
    w.apply(Command::Ingest { dir, command_sequence_at_listing: listed_at, entries, page })
}

#[test]
fn a_bucket_appears_page_by_page() {
    let mut w = World::format(true);
    w.bucket.foreign_put("a", b"1");
    w.bucket.foreign_put("d/x", b"2");
    assert!(matches!(
        w.read().lookup_without_s3(ROOT, b"a"),
        Ok(LookupWithoutS3Result::AskS3 { file_key, dir_key }) if file_key == "a" && dir_key == "a/"
    ));
    let a = file(&w, "", "a", false);
    assert_eq!(ingest(&mut w, ROOT, vec![a.clone()], page("", Some("a"))), CommandReply::Done);
    let repeated = ingest(&mut w, ROOT, vec![a], page("", Some("a")));
    assert!(matches!(repeated, CommandReply::Refused(_)), "the page was already applied");
    assert_eq!(ingest(&mut w, ROOT, vec![dir("d")], page("a", None)), CommandReply::Done);
    assert_eq!(w.names(ROOT), ["a", "d"]);
    assert_eq!(w.read().lookup_without_s3(ROOT, b"nope"), Ok(LookupWithoutS3Result::Absent));
    let d = w.lookup(ROOT, "d").expect("there").inode;
    assert_eq!(
        w.read().s3_prefix_and_listing_state(d),
        Ok(("d/".into(), S3ListingState::unlisted()))
    );
    assert_eq!(w.read().unlisted_dirs_in_subtree(ROOT, 10), Ok(vec![d]));
    assert_eq!(
        w.read().namespace_status().expect("readable").dirty_inode_count,
        0,
        "lookups make nothing dirty"
    );
}

/// A listing is valid for a path. When it is applied, another directory may have that path.
#[test]
fn a_listing_of_a_path_is_not_put_into_a_directory_that_left_it() {
    let mut w = World::format(true);
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    let found = |key: &str| DirEntryFromS3 {
        s3_object: Some(ListedS3Object::for_dir_without_s3_marker(key.into())),
        ..dir("sub")
    };
    w.rename(s, (ROOT, "d"), (ROOT, "e")).expect("renamed");
    ingest(&mut w, d, vec![found("d/sub/")], None);
    assert!(w.names(d).is_empty(), "the entry belongs to the old path");
    ingest(&mut w, d, vec![found("e/sub/")], None);
    assert_eq!(w.names(d), ["sub"]);
}

#[test]
fn attributes_come_before_anyone_sees_or_changes_them() {
    let mut w = World::format(true);
    w.bucket.foreign_put("a", b"target");
    let s = w.session();
    let a = file(&w, "", "a", false);
    let etag = w.bucket.objects["a"].etag.clone();
    ingest(&mut w, ROOT, vec![a], page("", None));
    let id = w.lookup(ROOT, "a").expect("there").inode;
    assert!(matches!(
        w.read().lookup_without_s3(ROOT, b"a"),
        Ok(LookupWithoutS3Result::Found { needs_attrs: true, .. })
    ));
    assert_eq!(w.read().key_and_etag_for_s3_head_request(id), Ok(Some(("a".into(), etag.clone()))));
    let chmod = Op::SetAttr { inode: id, set: SetAttr { mode: Some(0o600), ..SetAttr::default() } };
    assert!(is_again(&w.op(s, chmod.clone())));
    // The file is a symbolic link. The HEAD of another object is ignored.
    let link = AttrsFromS3Object {
        kind: FileKind::Symlink,
        optional_attrs: OptionalObjectAttrs::Target(b"target".to_vec()),
        ..attrs(FileKind::File, true)
    };
    w.done(Command::SetIngestAttrs(vec![(id, "\"other\"".into(), link.clone())]));
    assert_eq!(w.attr(id).kind, FileKind::File);
    w.done(Command::SetIngestAttrs(vec![(id, etag, link)]));
    assert_eq!(w.attr(id).kind, FileKind::Symlink);
    assert_eq!(w.read().key_and_etag_for_s3_head_request(id), Ok(None));
    w.op(s, chmod).expect("chmod");
}

#[test]
fn a_late_listing_brings_nothing_back() {
    let mut w = World::format(true);
    let s = w.session();
    w.bucket.foreign_put("a", b"1");
    let a = file(&w, "", "a", true);
    // The listing begins. Then the name is looked up, unlinked, and its object deleted.
    let listed_at = w.read().last_applied_command_sequence().expect("readable");
    ingest(&mut w, ROOT, vec![a.clone()], None);
    w.unlink(s, ROOT, "a").expect("unlink");
    let late = Command::Ingest {
        dir: ROOT,
        command_sequence_at_listing: listed_at,
        entries: vec![a],
        page: None,
    };
    w.done(late.clone());
    assert!(w.names(ROOT).is_empty(), "its delete is pending");
    w.settle_all();
    assert!(w.bucket.objects.is_empty());
    w.done(late);
    assert!(w.names(ROOT).is_empty(), "it was deleted after the listing began");
    // Another program writes the object again: a listing that begins now shows it.
    w.bucket.foreign_put("a", b"2");
    let a = file(&w, "", "a", true);
    ingest(&mut w, ROOT, vec![a], None);
    assert_eq!(w.names(ROOT), ["a"]);
}

#[test]
fn keys_that_are_being_deleted_bring_no_removed_directory_back() {
    let mut w = World::format(true);
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("mkdir");
    w.put_file(s, d, "x", b"1");
    w.settle_all();
    w.unlink(s, d, "x").expect("unlink");
    w.op(s, Op::Rmdir { parent: ROOT, name: b"d".to_vec(), caller_uid: None }).expect("rmdir");
    ingest(&mut w, ROOT, vec![dir("d")], page("", None));
    assert!(w.names(ROOT).is_empty());
}

/// A leader was paused while it stored a directory's marker. Its request arrived after the
/// directory and its parent were removed. The parent must not come back.
#[test]
fn a_late_object_below_a_removed_directory_does_not_bring_it_back() {
    let mut w = World::format(true);
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("mkdir");
    let e = w.mkdir(s, d, "e").expect("mkdir");
    w.begin_flush(vec![e], false);
    let ticket = w.begun.pop().expect("it is dirty");
    let plan = w.seal(&ticket);
    w.take_plan(e, plan);
    w.flight_done(0, Fate::LostRequest, true);
    w.look_up_keys();
    w.op(s, Op::Rmdir { parent: d, name: b"e".to_vec(), caller_uid: None }).expect("rmdir");
    w.op(s, Op::Rmdir { parent: ROOT, name: b"d".to_vec(), caller_uid: None }).expect("rmdir");
    assert!(w.bucket.objects.is_empty());
    w.zombie_acts(0, true);
    assert!(w.bucket.objects.contains_key("d/e/"), "it has come");
    ingest(&mut w, ROOT, vec![dir("d")], page("", None));
    assert!(w.names(ROOT).is_empty());
    // Later the late object is deleted. New objects of other programs are shown again.
    w.settle_all();
    assert!(w.bucket.objects.is_empty(), "{:?}", w.bucket.objects.keys());
    w.bucket.foreign_put("d/x", b"1");
    ingest(&mut w, ROOT, vec![dir("d")], None);
    assert_eq!(w.names(ROOT), ["d"]);
}

/// A directory with many files is removed while its parent is listed. Most of the files were
/// deleted before the listing began.
#[test]
fn a_late_listing_brings_no_directory_back_of_which_much_was_deleted_before() {
    let deletes = |w: &mut World| {
        w.begin_deletes(2_000);
        while !w.flights.is_empty() {
            w.flight_done(0, Fate::Fine, false);
        }
    };
    let mut w = World::format(true);
    let s = w.session();
    // Another program made it, without a marker.
    let names: Vec<String> = (0..1_200).map(|i| format!("a{i:04}")).collect();
    for name in names.iter().map(String::as_str).chain(["z"]) {
        w.bucket.foreign_put(&format!("d/{name}"), b"1");
    }
    ingest(&mut w, ROOT, vec![dir("d")], page("", None));
    let d = w.lookup(ROOT, "d").expect("there").inode;
    let files = names.iter().map(String::as_str).chain(["z"]);
    let files = files.map(|name| file(&w, "d/", name, true)).collect();
    ingest(&mut w, d, files, page("", None));
    for name in &names {
        w.unlink(s, d, name).expect("unlink");
    }
    deletes(&mut w);
    let listed_at = w.read().last_applied_command_sequence().expect("readable");
    w.unlink(s, d, "z").expect("unlink");
    w.op(s, Op::Rmdir { parent: ROOT, name: b"d".to_vec(), caller_uid: None }).expect("rmdir");
    deletes(&mut w);
    assert!(w.bucket.objects.is_empty());
    w.done(Command::Ingest {
        dir: ROOT,
        command_sequence_at_listing: listed_at,
        entries: vec![dir("d")],
        page: None,
    });
    assert!(w.names(ROOT).is_empty());
    // Later listings are applied.
    ingest(&mut w, ROOT, vec![dir("d")], None);
    assert_eq!(w.names(ROOT), ["d"]);
}

#[test]
fn reserved_and_unusable_names_stay_hidden() {
    let mut w = World::format(true);
    w.bucket.foreign_put(".ebb/owner", b"1");
    ingest(&mut w, ROOT, vec![dir(".ebb"), dir("..")], page("", None));
    assert!(w.names(ROOT).is_empty());
    assert_eq!(w.read().lookup_without_s3(ROOT, b".ebb"), Ok(LookupWithoutS3Result::Absent));
}

#[test]
fn a_directory_rename_waits_for_its_listing() {
    let mut w = World::format(true);
    let s = w.session();
    w.bucket.foreign_put("d/x", b"1");
    ingest(&mut w, ROOT, vec![dir("d")], page("", None));
    let d = w.lookup(ROOT, "d").expect("there").inode;
    let refused = w.rename(s, (ROOT, "d"), (ROOT, "e"));
    assert!(matches!(refused, Err(ref e) if e.retry_reason() == Some(RetryReason::NeedsS3Listing)));
    let rmdir = Op::Rmdir { parent: ROOT, name: b"d".to_vec(), caller_uid: None };
    assert!(is_again(&w.op(s, rmdir)), "it may not be empty");
    let x = file(&w, "d/", "x", true);
    ingest(&mut w, d, vec![x], page("", None));
    let id = w.lookup(d, "x").expect("there").inode;
    w.expected.insert(id, b"1".to_vec());
    w.rename(s, (ROOT, "d"), (ROOT, "e")).expect("rename");
    w.settle_all();
    assert!(w.bucket.objects.contains_key("e/x") && !w.bucket.objects.contains_key("d/x"));
}

#[test]
fn an_outside_change_is_adopted_only_when_nothing_is_dirty() {
    let mut w = World::format(true);
    let s = w.session();
    w.bucket.foreign_put("a", b"1");
    let a = file(&w, "", "a", true);
    ingest(&mut w, ROOT, vec![a], page("", None));
    let id = w.lookup(ROOT, "a").expect("there").inode;
    let h = w.open(s, id, READ).expect("open");
    let r = w.read().s3_revalidation_info(id).expect("readable").expect("clean");
    let etag = w.bucket.foreign_put("a", b"22");
    let new_object = Some(ForeignS3Object { etag, size: 2, attrs: attrs(FileKind::File, true) });
    let adopt = Command::Adopt(vec![(
        r.s3_key,
        OutsideChangeToS3Object {
            inode: id,
            object_lineage: r.object_lineage,
            old_etag: Some(r.expected_etag.clone()),
            new_object,
        },
    )]);
    w.done(adopt.clone());
    let now = w.attr(id);
    assert_eq!((now.size, now.is_dirty), (2, false));
    assert!(now.content_id > h.grant.layout.content_id && now.object_lineage > r.object_lineage);
    let regrant = Op::Regrant { handle: h.handle, write: false, write_end: 0 };
    assert_eq!(w.op(s, regrant), Err(FsError::Stale), "never a mix of two objects");
    let before = w.attr(id);
    w.done(adopt);
    assert_eq!(w.attr(id), before, "a late outside change is ignored");

    // The file is dirty: the next flush finds the outside change as a conflict.
    let mut h = w.open(s, id, WRITE).expect("open");
    w.write(&mut h, 0, b"ours").expect("write");
    w.close(h).expect("close");
    assert_eq!(w.read().s3_revalidation_info(id), Ok(None));
    w.bucket.foreign_put("a", b"333");
    w.settle_all();
    assert_eq!(w.names(ROOT).len(), 2, "both survive");
    assert_eq!(w.bucket.objects["a"].body, b"333");
}

#[test]
fn an_object_deleted_outside_is_gone_and_queues_nothing() {
    let mut w = World::format(true);
    w.bucket.foreign_put("a", b"1");
    let a = file(&w, "", "a", true);
    ingest(&mut w, ROOT, vec![a], page("", None));
    let id = w.lookup(ROOT, "a").expect("there").inode;
    let r = w.read().s3_revalidation_info(id).expect("readable").expect("clean");
    w.bucket.objects.clear();
    w.done(Command::Adopt(vec![(
        r.s3_key,
        OutsideChangeToS3Object {
            inode: id,
            object_lineage: r.object_lineage,
            old_etag: Some(r.expected_etag),
            new_object: None,
        },
    )]));
    assert!(w.names(ROOT).is_empty());
    assert!(
        w.read().pending_s3_key_ops(None, 10, true, UnixNanos(w.now)).expect("readable").is_empty()
    );
}

/// `World` checks the state after each command, as `ebb fsck` does.
#[test]
fn an_open_file_whose_object_is_deleted_outside_has_no_claim_to_its_key() {
    for (is_leased, is_renamed) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut w = World::new();
        let s = w.session();
        let inode = w.put_file(s, ROOT, "a", b"old");
        w.settle_all();
        let r = w.read().s3_revalidation_info(inode).expect("readable").expect("clean");
        let open = (!is_leased).then(|| w.open(s, inode, READ).expect("opened"));
        if is_leased {
            w.done(Command::AllowOpenLeases(s));
        }
        if is_renamed {
            w.rename(s, (ROOT, "a"), (ROOT, "b")).expect("renamed");
        }
        w.bucket.objects.clear();
        let (object_lineage, old_etag) = (r.object_lineage, Some(r.expected_etag));
        w.done(Command::Adopt(vec![(
            r.s3_key,
            OutsideChangeToS3Object { inode, object_lineage, old_etag, new_object: None },
        )]));
        assert_eq!((w.attr(inode).nlink, check(&w.kv)), (0, vec![]));
        w.expected.remove(&inode);
        // The same bytes have the same etag.
        w.bucket.foreign_put("a", b"old");
        open.into_iter().for_each(|f| w.close(f).expect("closed"));
        w.reap();
        w.settle_all();
        assert_eq!(w.bucket.objects["a"].body, b"old");
    }
}

#[test]
fn an_object_deleted_under_a_dirty_file_is_written_again() {
    let mut w = World::new();
    let s = w.session();
    let f = w.put_file(s, ROOT, "a", b"1234");
    w.settle_all();
    let mut h = w.open(s, f, WRITE).expect("open");
    w.write(&mut h, 0, b"5678").expect("write");
    w.close(h).expect("close");
    w.bucket.objects.clear();
    w.settle_all();
    w.check_bucket();
}

#[test]
fn forgotten_deletes_refuse_listings_that_are_older() {
    let mut w = World::format(true);
    let s = w.session();
    let listed_at = w.read().last_applied_command_sequence().expect("readable");
    for name in ["a", "b", "c"] {
        w.put_file(s, ROOT, name, b"1");
        w.settle_all();
        w.unlink(s, ROOT, name).expect("unlink");
        w.settle_all();
        w.now += 2 * ebb_namespace::limits::S3_KEY_TOMBSTONE_TTL_NS;
    }
    let old = Command::Ingest {
        dir: ROOT,
        command_sequence_at_listing: listed_at,
        entries: vec![],
        page: None,
    };
    assert!(matches!(w.apply(old), CommandReply::Refused(_)));
}

#[test]
fn an_outside_change_under_a_pending_chmod_or_rename_is_no_conflict() {
    let mut w = World::new();
    let s = w.session();
    let a = w.put_file(s, ROOT, "a", b"1");
    let b = w.put_file(s, ROOT, "b", b"2");
    w.settle_all();
    let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
    w.op(s, Op::SetAttr { inode: a, set }).expect("chmod");
    w.bucket.foreign_put("a", b"theirs");
    w.expected.insert(a, b"theirs".to_vec());
    // The source of the copy has changed: the leader checks it and reports.
    w.rename(s, (ROOT, "b"), (ROOT, "c")).expect("rename");
    let etag = w.bucket.foreign_put("b", b"also theirs");
    w.expected.insert(b, b"also theirs".to_vec());
    let layout = w.read().make_read_grant_for_leader(b).expect("it lives").layout;
    let new_object = Some(ForeignS3Object { etag, size: 11, attrs: attrs(FileKind::File, true) });
    w.done(Command::Adopt(vec![(
        "b".into(),
        OutsideChangeToS3Object {
            inode: b,
            object_lineage: layout.object_lineage,
            old_etag: layout.backing_object.map(|b| b.etag),
            new_object,
        },
    )]));
    w.settle_all();
    w.check_bucket();
    assert_eq!(w.names(ROOT), ["a", "c"], "there was no conflict");
    assert_eq!(w.attr(a).mode, 0o600);
}

#[test]
fn a_head_of_a_key_that_the_object_has_left_changes_nothing() {
    let mut w = World::new();
    let s = w.session();
    let inode = w.put_file(s, ROOT, "a", b"checkpoint");
    w.settle_all();
    let r = w.read().s3_revalidation_info(inode).expect("readable").expect("clean");
    w.rename(s, (ROOT, "a"), (ROOT, "b")).expect("renamed");
    w.settle_all();
    // The test takes the present etag, so that only the key tells the two objects apart.
    let moved = w.read().s3_revalidation_info(inode).expect("readable").expect("clean");
    let (object_lineage, old_etag) = (moved.object_lineage, Some(moved.expected_etag));
    let deleted = OutsideChangeToS3Object { inode, object_lineage, old_etag, new_object: None };
    w.done(Command::Adopt(vec![(r.s3_key, deleted)]));
    assert_eq!(w.names(ROOT), ["b"]);
}

#[test]
fn a_complete_directory_is_as_old_as_its_first_page_or_its_oldest_entry() {
    for first in [None, page("", Some("a"))] {
        let mut w = World::format(true);
        w.bucket.foreign_put("a", b"1");
        let (a, last) = (file(&w, "", "a", true), page(first.as_ref().map_or("", |_| "a"), None));
        assert_eq!(ingest(&mut w, ROOT, vec![a], first), CommandReply::Done);
        let read_by = UnixNanos(w.now);
        w.now += 3_600_000_000_000;
        assert_eq!(ingest(&mut w, ROOT, Vec::new(), last), CommandReply::Done);
        let known_at = w.read().s3_names_known_at(ROOT).expect("readable").expect("complete");
        assert!(UnixNanos(0) < known_at && known_at <= read_by, "{known_at:?}, {read_by:?}");
    }
}
