//! Attributes behave as in Linux.

use crate::common::{WRITE, World};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{SetAttr, TimeChange};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::op::{Op, WriteCommitRequest};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, UnixNanos};

const ROOT: InodeId = InodeId::ROOT;

fn attr(made: OpOutcome) -> Attr {
    match made {
        OpOutcome::Attr(attr) | OpOutcome::Opened { attr, .. } => attr,
        other => panic!("{other:?}"),
    }
}

#[test]
fn new_entries_of_a_set_group_id_directory_have_its_group() {
    let mut w = World::new();
    let s = w.session();
    let dir = w.mkdir(s, ROOT, "shared").expect("made");
    let set = SetAttr { mode: Some(0o2775), gid: Some(11), ..SetAttr::default() };
    w.op(s, Op::SetAttr { inode: dir, set }).expect("set");
    let (mode, uid, gid) = (0o755, 5, 6);
    let name = |n: &str| n.as_bytes().to_vec();
    let file = w.create(s, dir, "f").expect("made").inode;
    let below = Op::Mkdir { parent: dir, name: name("d"), mode, uid, gid };
    let below = attr(w.op(s, below).expect("made"));
    assert_eq!((below.mode, below.uid, below.gid), (0o2755, 5, 11), "and inherits the bit");
    let link = crate::common::symlink(dir, name("l"), name("f"), uid, gid);
    let kind = FileKind::Fifo;
    let pipe = Op::Mknod { parent: dir, name: name("p"), kind, content: vec![], mode, uid, gid };
    for made in [link, pipe] {
        assert_eq!(attr(w.op(s, made).expect("made")).gid, 11);
    }
    let (file, _) = w.read().attr_and_is_incomplete(file).expect("there");
    assert_eq!((file.mode, file.uid, file.gid), (0o644, 1, 11));
}

/// A client shows the time of its own change at once, and the commit must not change it.
#[test]
fn a_change_has_the_time_at_which_its_client_made_it() {
    let mut w = World::new();
    let s = w.session();
    let mut f = w.create(s, ROOT, "f").expect("made");
    w.write(&mut f, 0, b"data").expect("written");
    let made = w.read().attr_and_is_incomplete(f.inode).expect("there").0.ctime;
    let commit = |mtime: i64, attr_changes| WriteCommitRequest {
        inode: f.inode,
        end_offsets_by_generation: f.ends.clone(),
        mtime: Some(UnixNanos(mtime)),
        attr_changes,
    };
    let mut done = |mtime, set| attr(w.op(s, Op::Commit(commit(mtime, set))).expect("committed"));
    let at = made.0 + 3;
    let a = done(at, SetAttr::default());
    assert_eq!((a.mtime, a.ctime), (UnixNanos(at), UnixNanos(at)));
    let mtime = Some(TimeChange::At(UnixNanos(at)));
    let a = done(at + 2, SetAttr { mode: Some(0o600), mtime, ..SetAttr::default() });
    assert_eq!((a.mtime, a.ctime, a.mode), (UnixNanos(at), UnixNanos(at + 2), 0o600));
    // The client's clock is behind, or ahead.
    let a = done(7, SetAttr::default());
    assert_eq!((a.mtime, a.ctime), (UnixNanos(7), UnixNanos(at + 3)), "the ctime never goes back");
    let a = done(i64::MAX, SetAttr::default());
    assert!(a.ctime < UnixNanos(made.0 + 1_000_000_000), "the ctime is never in the future");
    let _open = w.open(s, f.inode, WRITE).expect("open");
}

#[test]
fn a_sticky_directory_keeps_each_users_names_from_the_others() {
    let mut w = World::new();
    let s = w.session();
    let (parent, mode) = (w.mkdir(s, ROOT, "tmp").expect("made"), 0o777);
    let set = SetAttr { mode: Some(0o1777), uid: Some(9), ..SetAttr::default() };
    w.op(s, Op::SetAttr { inode: parent, set }).expect("set");
    let name = |n: &str| n.as_bytes().to_vec();
    for uid in [5, 6] {
        let link = crate::common::symlink(parent, name(&format!("l{uid}")), name("x"), uid, 0);
        w.op(s, link).expect("made");
        let name = name(&format!("d{uid}"));
        w.op(s, Op::Mkdir { parent, name, mode, uid, gid: 0 }).expect("made");
    }
    let unlink = |uid, n| Op::Unlink { parent, name: name(n), caller_uid: Some(uid) };
    let rmdir = |uid, n| Op::Rmdir { parent, name: name(n), caller_uid: Some(uid) };
    let rename = |uid, from, to| Op::Rename {
        parent,
        name: name(from),
        new_parent: parent,
        new_name: name(to),
        flags: 0,
        caller_uid: Some(uid),
    };
    for op in [unlink(5, "l6"), rmdir(5, "d6"), rename(5, "l6", "new"), rename(5, "l5", "l6")] {
        let refused = w.op(s, op.clone());
        assert!(matches!(refused, Err(FsError::NotPermitted(_))), "{op:?}: {refused:?}");
    }
    for op in [rename(5, "l5", "new"), unlink(5, "new"), rmdir(5, "d5"), unlink(9, "l6")] {
        w.op(s, op).expect("its own name, or its own directory");
    }
    assert_eq!(w.names(parent), ["d6"]);
}
