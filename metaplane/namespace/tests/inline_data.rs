//! Inline data and batches (R142, R143). `clients` runs the clients' real queue against the state
//! machine. `flush_interleavings` has inline data under writes, truncates, flushes and faults.

use crate::common::{World, batch, making};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::batch::{
    CHANGES_PER_BATCH_MAX, DelegatedChange, DelegatedChangeKind, DelegatedInodeAttrs,
};
use ebb_metaplane_protocol::op::{FileReplaceCondition, Op};
use ebb_metaplane_protocol::{FsError, UnixNanos};

const ROOT: InodeId = InodeId::ROOT;

#[test]
fn a_change_that_breaks_a_rule_is_dropped() {
    let mut w = World::new();
    let [(s, dir, first), (_, theirs, not_own)] = ["own", "theirs"].map(|name| {
        let s = w.session();
        let dir = w.mkdir(s, ROOT, name).expect("made");
        (s, dir, w.batch(s, vec![], &[dir]).reserved_inodes.first().expect("numbers"))
    });
    let (good, next) = (making(first + 1, dir, "good", None), first + 2);
    assert!(
        w.op(s, Op::Batch(batch(99, vec![good.clone(); CHANGES_PER_BATCH_MAX + 1], &[]))).is_err()
    );
    w.make(s, dir, "used", None).expect("made");
    let wrong = [
        (first, dir, "f", 1),
        (first + 1, dir, "f", 1),
        (not_own, dir, "f", 1),
        (u64::MAX, dir, "f", 1),
        (next, theirs, "f", 1),
        (next, ROOT, "f", 1),
        (next, dir, "a/b", 1),
        (next, dir, "f", InlineData::BYTES_MAX + 1),
    ];
    for (number, parent, name, length) in wrong {
        let (mut w, wrong) = (w.clone(), making(number, parent, name, Some(&vec![7; length])));
        assert_eq!(w.batch(s, vec![good.clone(), wrong], &[]).dirs_with_dropped_changes, [parent]);
        assert!(w.names(dir) == ["good", "used"] && w.tree().len() == 4, "{number} {name}");
    }
}

/// The next holder doesn't know that the file has waited for inline data.
#[test]
fn a_queued_chmod_keeps_the_etag_of_a_file_that_never_got_its_inline_data() {
    let mut w = World::new();
    let s = w.session();
    let dir = w.mkdir(s, ROOT, "d").expect("made");
    assert!(w.delegate(s, dir));
    let inode = w.make(s, dir, "f", None).expect("made");
    let before = w.attr(inode);
    let stat = DelegatedInodeAttrs {
        mode: 0,
        ctime: UnixNanos(w.now),
        ..DelegatedInodeAttrs::from(&before)
    };
    let kind = DelegatedChangeKind::Set { lineage: before.object_lineage, stat, inline_data: None };
    assert!(w.queue(s, DelegatedChange { dir, inode, kind }));
    assert_eq!((w.attr(inode).mode, w.attr(inode).etag), (0, before.etag));
}

/// Neither a job nor an outage of S3 can fill the voters.
#[test]
fn inline_data_is_limited_and_jobs_get_half() {
    let mut w = World::new();
    let (s, large) = (w.session(), vec![1; InlineData::BYTES_MAX]);
    let job = crate::jobs::begin(&mut w, s, "job", 0).expect("begun").dir;
    for dir in [job, ROOT] {
        let mut put = |name: &str, bytes: &[u8]| {
            w.put(s, dir, name, bytes, FileReplaceCondition::Nothing).map(drop)
        };
        let files = (0..10_000).take_while(|n| put(&n.to_string(), &large).is_ok()).count();
        assert_eq!(
            (files * (InlineData::BYTES_MAX - (2 << 10))) >> 20,
            127,
            "MiB beyond 2 KiB of each"
        );
        assert_eq!(put("more", &large), Err(FsError::TooLarge));
        assert_eq!(put("small", &large[..2 << 10]), Ok(()));
    }
    w.truncate(s, w.lookup(ROOT, "0").expect("there").inode, 1).expect("truncated");
    w.put(s, ROOT, "more", &large, FileReplaceCondition::Nothing)
        .expect("the truncate has made room");
}
