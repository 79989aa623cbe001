//! Directories with quotas (docs/SEMANTICS.md). `World` compares the sums with the real content.

use crate::common::{World, seeds};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::command::Command;
use ebb_metaplane_protocol::op::{Op, OpenMode};
use ebb_metaplane_protocol::{FsError, FsResult};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

const ROOT: InodeId = InodeId::ROOT;
const MIB: u64 = 1 << 20;

pub(crate) fn limit(w: &mut World, inode: InodeId, value: Option<&str>) -> FsResult<()> {
    w.set_xattr(inode, "trusted.ebb.quota", value.map(str::as_bytes))
}

fn count(w: &mut World) {
    while w.read().uncounted().expect("a count") > 0 {
        w.done(Command::CountQuotas(7));
    }
}

/// Names and bytes that each quota counts, by path.
fn used(w: &World) -> Vec<(String, u64, u64)> {
    let all = w.read().quota_status(100).expect("readable");
    all.into_iter().map(|q| (q.path, q.names, q.bytes)).collect()
}

#[test]
fn what_is_more_than_a_quota_is_refused_and_changes_nothing() {
    let mut w = World::new();
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    w.put_file(s, d, "a", &[1; 1000]);
    limit(&mut w, d, Some("1M/4")).expect("set");
    count(&mut w);
    let below = w.mkdir(s, d, "below").expect("made");
    w.put_file(s, below, "b", &[1; 1000]);
    w.put_file(s, below, "c", &[]);
    assert_eq!(used(&w), [("d".into(), 4, 2000)]);
    let full = |r: FsResult<()>| assert_eq!(r, Err(FsError::QuotaExceeded));
    full(w.create(s, below, "e").map(drop));
    full(w.mkdir(s, d, "e").map(drop));
    let a = w.lookup(d, "a").expect("there").inode;
    full(w.link(s, a, below, "e").map(drop));
    let outside = w.put_file(s, ROOT, "outside", &[1; 10]);
    full(w.rename(s, (ROOT, "outside"), (d, "e")));
    assert_eq!(w.lookup(ROOT, "outside").expect("there").inode, outside);
    assert_eq!(
        (w.names(below), w.names(d)),
        (vec!["b".into(), "c".into()], vec!["a".into(), "below".into()])
    );
    assert_eq!(used(&w), [("d".into(), 4, 2000)]);
    // Existing files can be overwritten, moved within the directory, and removed.
    w.put_file(s, d, "a", &[2; 500]);
    w.rename(s, (below, "b"), (d, "b")).expect("within");
    w.unlink(s, below, "c").expect("removed");
    // Bytes: a file becomes too long, at once or later.
    full(w.truncate(s, a, MIB));
    let mut f = w.open(s, a, OpenMode { write: true, truncate: false }).expect("there is room");
    let more = Op::Regrant { handle: f.handle, write: true, write_end: 20 * MIB };
    full(w.op(s, more).map(drop));
    w.write(&mut f, MIB, b"granted with the open").expect("not asked for");
    w.close(f).expect("closed");
    assert_eq!(used(&w), [("d".into(), 3, MIB + 21 + 1000)]);
    full(w.create(s, d, "new").map(drop));
    w.mkdir(s, d, "a directory has no bytes").expect("made");
    limit(&mut w, d, Some("2M")).expect("raised");
    w.put_file(s, d, "new", &[1; 1000]);
    limit(&mut w, d, None).expect("removed");
    assert_eq!(used(&w), []);
    w.put_file(s, d, "more", &[1; 1000]);
    w.settle_all();
    w.check_bucket();
}

#[test]
fn an_unlinked_file_counts_until_its_last_close() {
    let mut w = World::new();
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    limit(&mut w, d, Some("1M")).expect("set");
    count(&mut w);
    let below = w.mkdir(s, d, "below").expect("made");
    let other = w.put_file(s, d, "other", &[]);
    let mut f = w.create(s, below, "f").expect("made");
    w.write(&mut f, 0, b"data").expect("written");
    w.truncate(s, f.inode, 1000).expect("there is room");
    w.unlink(s, below, "f").expect("removed");
    // Its directory leaves the quota, and the file doesn't.
    w.rename(s, (d, "below"), (ROOT, "moved")).expect("it is empty");
    assert_eq!(used(&w), [("d".into(), 1, 1000)]);
    assert_eq!(w.truncate(s, f.inode, MIB + 1), Err(FsError::QuotaExceeded));
    assert!(matches!(w.truncate(s, other, MIB), Err(FsError::Again { .. })), "it may be closed");
    limit(&mut w, d, None).expect("removed");
    limit(&mut w, d, Some("1M")).expect("set again");
    count(&mut w);
    assert_eq!(used(&w), [("d".into(), 1, 1000)]);
    w.close(f).expect("closed");
    assert_eq!(used(&w), [("d".into(), 1, 0)]);
    w.truncate(s, other, MIB).expect("there is room");
}

#[test]
fn what_makes_no_sense_is_refused() {
    let mut w = World::new();
    let s = w.session();
    let f = w.put_file(s, ROOT, "f", b"data");
    let d = w.mkdir(s, ROOT, "d").expect("made");
    for (inode, value) in [(f, "1M"), (ROOT, "1M"), (d, "much"), (d, "")] {
        assert!(matches!(limit(&mut w, inode, Some(value)), Err(FsError::Invalid(_))), "{value}");
    }
    assert_eq!(used(&w), []);
}

/// Existing files are counted while clients go on. Quotas are nested.
#[test]
fn sums_are_right_whatever_happens_meanwhile() {
    for seed in seeds(40) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut w = World::new();
        let s = w.session();
        let mut dirs = vec![ROOT];
        for i in 0..6 {
            let parent = *dirs.choose(&mut random).expect("some");
            dirs.push(w.mkdir(s, parent, &format!("dir{i}")).expect("made"));
        }
        let mut open = Vec::new();
        for _ in 0..300 {
            let dir = *dirs.choose(&mut random).expect("some");
            let other = *dirs.choose(&mut random).expect("some");
            let name = format!("{}", random.random_range(0..8));
            let to = format!("{}", random.random_range(0..8));
            let bytes = vec![7; random.random_range(0..2_000)];
            // Any of these may be refused: the name doesn't exist, or exists already, or a
            // directory that isn't empty would move to another quota.
            match random.random_range(0..12) {
                0 => {
                    let limits = ["-/9", "1M/20", "4K", "-"].choose(&mut random).copied();
                    let _ = limit(&mut w, dir, limits.filter(|_| random.random_bool(0.8)));
                }
                1 | 2 if w.read().uncounted().expect("a count") > 0 => {
                    w.done(Command::CountQuotas(random.random_range(1..6)));
                }
                3 => drop(w.unlink(s, dir, &name)),
                4 | 5 => drop(w.rename(s, (dir, &name), (other, &to))),
                6 => {
                    if let Ok(file) = w.lookup(dir, &name) {
                        drop(w.link(s, file.inode, other, &to));
                    }
                }
                7 => {
                    let i = random.random_range(0..6);
                    drop(w.rename(s, (dir, &format!("dir{i}")), (other, &format!("dir{i}"))));
                }
                8 => {
                    if let Ok(file) = w.lookup(dir, &name) {
                        drop(w.truncate(s, file.inode, random.random_range(0..3_000)));
                    }
                }
                _ => {
                    if let Ok(mut f) = w.create(s, dir, &name) {
                        let _ = w.write(&mut f, 0, &bytes);
                        // Some stay open for a while, and may lose their names meanwhile.
                        open.push(f);
                    }
                    if open.len() > 4 {
                        let f = open.swap_remove(random.random_range(0..open.len()));
                        w.close(f).expect("closed");
                    }
                }
            }
        }
        count(&mut w);
        // Checks all tables, including the sums.
        w.check_tables(1);
        for q in w.read().quota_status(100).expect("readable") {
            assert!(q.counted, "seed {seed}: {q:?}");
        }
    }
}
