//! Files that may be open without a handle (PROTOCOL R59). A file without a name stays until the
//! leader reports that no session has an open lease on it.

use crate::common::*;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::command::Command;
use ebb_metaplane_protocol::{FsError, Op, UnixNanos};

const ROOT: InodeId = InodeId::ROOT;

/// A world with `a` in S3, and a session that may have open leases.
fn world_with_open_leases() -> (World, SessionId, InodeId) {
    let mut w = World::new();
    let s = w.session();
    let id = w.put_file(s, ROOT, "a", b"bytes");
    w.settle_all();
    w.done(Command::AllowOpenLeases(s));
    (w, s, id)
}

fn lingering(w: &World) -> Vec<InodeId> {
    w.read().unlinked_leased_files(None, 10).expect("readable")
}

#[test]
fn a_file_that_another_session_writes_gets_no_open_lease() {
    let (mut w, s, id) = world_with_open_leases();
    let has_lease = |w: &World, later_ms: i64| {
        let now = UnixNanos(w.now + later_ms * 1_000_000);
        w.read().prepare_leased_open(s, id, now).expect("readable").is_some()
    };
    let (other, chmod) = (w.session(), SetAttr { mode: Some(0o600), ..SetAttr::default() });
    let change = |w: &mut World| w.op(s, Op::SetAttr { inode: id, set: chmod }).expect("changed");
    w.open(other, id, READ).expect("opened");
    w.open(s, id, WRITE).expect("opened");
    change(&mut w);
    assert!(has_lease(&w, 2_000), "the others only read");
    let writer = w.open(other, id, WRITE).expect("opened");
    assert!(has_lease(&w, 2_000), "the writer has changed nothing");
    change(&mut w);
    assert!(has_lease(&w, 0), "its release may be on its way");
    assert!(!has_lease(&w, 2_000));
    w.close(writer).expect("closed");
    assert!(has_lease(&w, 2_000));
}

#[test]
fn an_unlinked_file_stays_with_its_object_until_it_is_reaped() {
    let (mut w, s, id) = world_with_open_leases();
    assert!(w.read().prepare_leased_open(s, id, UnixNanos(w.now)).expect("readable").is_some());
    w.unlink(s, ROOT, "a").expect("unlinked");
    assert_eq!(lingering(&w), [id]);
    // Sessions that have it open can use it, but it has no name for others.
    assert_eq!(w.read().attr_and_is_incomplete(id).expect("it stays").0.nlink, 0);
    assert!(w.read().prepare_leased_open(s, id, UnixNanos(w.now)).expect("readable").is_none());
    assert!(w.lookup(ROOT, "a").is_err());
    assert!(w.bucket.objects.contains_key("a"), "its bytes");
    let file = w.open(s, id, READ).expect("by a handle it can be opened");
    w.reap();
    assert!(lingering(&w).is_empty());
    assert!(w.read().attr_and_is_incomplete(id).is_ok(), "it still has a handle");
    w.close(file).expect("closed");
    assert!(w.read().attr_and_is_incomplete(id).is_err());
    w.settle_all();
    assert!(!w.bucket.objects.contains_key("a"));
}

#[test]
fn a_close_removes_no_file_that_another_session_may_have_open() {
    let (mut w, s, id) = world_with_open_leases();
    let file = w.open(s, id, READ).expect("opened");
    w.unlink(s, ROOT, "a").expect("unlinked");
    w.close(file).expect("closed");
    assert!(w.read().attr_and_is_incomplete(id).is_ok());
    w.reap();
    assert!(w.read().attr_and_is_incomplete(id).is_err());
}

#[test]
fn a_replaced_file_lingers_unless_it_has_another_name() {
    let (mut w, s, id) = world_with_open_leases();
    let other = w.put_file(s, ROOT, "b", b"other");
    w.link(s, other, ROOT, "c").expect("linked");
    w.unlink(s, ROOT, "b").expect("unlinked");
    assert!(lingering(&w).is_empty(), "it has a name");
    w.rename(s, (ROOT, "c"), (ROOT, "a")).expect("renamed");
    assert_eq!(lingering(&w), [id]);
    w.settle_all();
    w.check_bucket();
    assert_eq!(w.bucket.objects["a"].body, b"other");
}

#[test]
fn without_open_leases_nothing_waits() {
    let (mut w, s, id) = world_with_open_leases();
    let t = w.session();
    w.done(Command::EndSessions(vec![s]));
    assert!(w.read().open_lease_sessions().expect("readable").is_empty());
    w.unlink(t, ROOT, "a").expect("unlinked");
    w.end_removals();
    assert!(w.read().attr_and_is_incomplete(id).is_err());
    // The leader decides about files that already wait.
    w.done(Command::AllowOpenLeases(t));
    let id = w.put_file(t, ROOT, "d", b"bytes");
    w.unlink(t, ROOT, "d").expect("unlinked");
    w.done(Command::EndSessions(vec![t]));
    assert_eq!(lingering(&w), [id]);
    w.reap();
    assert!(w.read().attr_and_is_incomplete(id).is_err());
}

#[test]
fn needless_and_invalid_requests_change_nothing() {
    let (mut w, s, id) = world_with_open_leases();
    let before = w.kv.0.clone();
    w.done(Command::DeleteUnlinked(vec![id, InodeId(77), ROOT]));
    assert!(w.read().attr_and_is_incomplete(id).is_ok(), "it has a name");
    assert_eq!(
        w.read().prepare_leased_open(SessionId(99), id, UnixNanos(w.now)),
        Ok(None),
        "an unknown session"
    );
    assert_eq!(
        w.read().prepare_leased_open(s, ROOT, UnixNanos(w.now)).expect_err("a directory"),
        FsError::IsDirectory
    );
    let same = |k: &&Vec<u8>| k[0] != b'M';
    let keys = |kv: &std::collections::BTreeMap<Vec<u8>, Vec<u8>>| {
        kv.keys().filter(same).cloned().collect::<Vec<_>>()
    };
    assert_eq!(keys(&before), keys(&w.kv.0));
}
