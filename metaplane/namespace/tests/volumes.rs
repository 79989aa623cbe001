//! Volumes, their borders and their quotas (R113, R114). `World` checks all stamps and sums after
//! each command.

use crate::common::{World, seeds};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::bill::{BillLine, StorageByteMillis, VolumeCachedBytes};
use ebb_metaplane_protocol::command::{Command, OpOutcome};
use ebb_metaplane_protocol::job::TmpfileTargetDirKind;
use ebb_metaplane_protocol::op::{FileReplaceCondition, Op, OpenMode};
use ebb_metaplane_protocol::user_table::{QuotaLimits, UserTableChange};
use ebb_metaplane_protocol::{FsError, FsResult};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

const ROOT: InodeId = InodeId::ROOT;
const MIB: u64 = 1 << 20;
const ANY: u64 = u64::MAX;

impl World {
    pub(crate) fn change(&mut self, change: &UserTableChange) -> FsResult<()> {
        let before = self.read().user_table()?;
        let user_table = Box::new(before.with_change(change, 0)?);
        self.done(Command::SetUserTable { user_table, after: Some(before.version) });
        Ok(())
    }

    pub(crate) fn volume(&mut self, path: &str, bytes: u64, names: u64) -> FsResult<()> {
        let limits = QuotaLimits { bytes, names };
        self.change(&UserTableChange::CreateVolume { path: path.into(), owner: None, limits })
    }

    pub(crate) fn stamp_all(&mut self) {
        while self.read().is_reassigning_inode_volumes().expect("readable") {
            self.done(Command::UpdateVolumeIds(7));
        }
    }
}

/// Names and bytes of each volume. Its directory is one of the names.
fn used(w: &World) -> Vec<(u64, u64)> {
    w.read()
        .usage_of_all_volumes()
        .expect("readable")
        .iter()
        .map(|u| (u.dir_entry_count, u.used_bytes))
        .collect()
}

#[test]
fn a_call_beyond_a_quota_is_refused_and_changes_nothing() {
    let mut w = World::new();
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    w.put_file(s, d, "a", &[1; 1000]);
    w.volume("d", MIB, 5).expect("made");
    w.stamp_all();
    let below = w.mkdir(s, d, "below").expect("made");
    w.put_file(s, below, "b", &[1; 1000]);
    w.put_file(s, below, "c", &[]);
    assert_eq!(used(&w), [(5, 2000)]);
    let full = |r: FsResult<()>| assert_eq!(r, Err(FsError::QuotaExceeded));
    full(w.create(s, below, "e").map(drop));
    full(w.mkdir(s, d, "e").map(drop));
    let a = w.lookup(d, "a").expect("there").inode;
    full(w.link(s, a, below, "e").map(drop));
    assert_eq!(
        (w.names(below), w.names(d)),
        (vec!["b".into(), "c".into()], vec!["a".into(), "below".into()])
    );
    // Existing files can be overwritten, moved within the volume, and removed.
    w.put_file(s, d, "a", &[2; 500]);
    w.rename(s, (below, "b"), (d, "b")).expect("within");
    w.unlink(s, below, "c").expect("removed");
    // Bytes: a file becomes too long, at once or later.
    full(w.truncate(s, a, MIB));
    let mut f =
        w.open(s, a, OpenMode { write: true, ..OpenMode::default() }).expect("there is room");
    let more = Op::Regrant { handle: f.handle, write: true, write_end: 20 * MIB };
    full(w.op(s, more).map(drop));
    w.write(&mut f, MIB, b"granted with the open").expect("not asked for");
    w.close(f).expect("closed");
    assert_eq!(used(&w), [(4, MIB + 21 + 1000)]);
    full(w.create(s, d, "new").map(drop));
    full(
        w.op(s, Op::CreateTmpfile { purpose: TmpfileTargetDirKind::Bucket, shard: 0, dir: d })
            .map(drop),
    );
    w.mkdir(s, d, "a directory has no bytes").expect("made");
    let raise = UserTableChange::Limit { path: "d".into(), bytes: Some(2 * MIB), names: Some(ANY) };
    w.change(&raise).expect("raised");
    w.put_file(s, d, "new", &[1; 1000]);
    w.change(&UserTableChange::RemoveVolume("d".into())).expect("removed");
    w.put_file(s, d, "more", &[1; 2 << 20]);
    w.stamp_all();
    assert_eq!(w.attr(a).volume, VolumeId::NONE);
    w.settle_all();
    w.check_bucket();
}

#[test]
fn each_name_of_a_file_counts_with_its_bytes() {
    let mut w = World::new();
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    w.volume("d", 2_500, ANY).expect("made");
    w.put_file(s, d, "a", &[1; 1000]);
    let a = w.lookup(d, "a").expect("there").inode;
    w.link(s, a, d, "b").expect("there is room");
    assert_eq!(w.link(s, a, d, "c").map(drop), Err(FsError::QuotaExceeded));
    assert_eq!(w.truncate(s, a, 1_300), Err(FsError::QuotaExceeded));
    assert_eq!(used(&w), [(3, 2000)]);
    w.unlink(s, d, "a").expect("removed");
    assert_eq!(used(&w), [(2, 1000)]);
}

#[test]
fn an_unlinked_file_counts_until_its_last_close() {
    let mut w = World::new();
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    let other = w.put_file(s, d, "other", &[]);
    let mut f = w.create(s, d, "f").expect("made");
    w.write(&mut f, 0, b"data").expect("written");
    w.truncate(s, f.inode, 1000).expect("there is room");
    w.volume("d", MIB, ANY).expect("made");
    // Before the pass has come to it.
    w.unlink(s, d, "f").expect("removed");
    w.stamp_all();
    assert_eq!(used(&w), [(2, 1000)]);
    assert_eq!(w.truncate(s, f.inode, MIB + 1), Err(FsError::QuotaExceeded));
    assert!(matches!(w.truncate(s, other, MIB), Err(FsError::Again { .. })), "it may be closed");
    w.close(f).expect("closed");
    assert_eq!(used(&w), [(2, 0)]);
    w.truncate(s, other, MIB).expect("there is room");
}

#[test]
fn nothing_crosses_a_border_not_even_before_the_pass_has_ended() {
    let mut w = World::new();
    let s = w.session();
    let teams = w.mkdir(s, ROOT, "teams").expect("made");
    let [a, b] = ["a", "b"].map(|name| w.mkdir(s, teams, name).expect("made"));
    let [in_a, _, outside] = [a, b, ROOT].map(|dir| w.put_file(s, dir, "f", b"data"));
    for path in ["teams/a", "teams/b", "later/c"] {
        w.volume(path, ANY, ANY).expect("made");
    }
    for _ in ["before the pass", "after it"] {
        let crosses = |r: FsResult<()>| assert_eq!(r, Err(FsError::CrossDevice));
        for (from, to) in [(a, b), (a, ROOT), (ROOT, a)] {
            crosses(w.rename(s, (from, "f"), (to, "g")));
        }
        for (file, to) in [(in_a, b), (in_a, ROOT), (outside, a)] {
            crosses(w.link(s, file, to, "g").map(drop));
        }
        let reserve = Op::CreateTmpfile { purpose: TmpfileTargetDirKind::Bucket, shard: 0, dir: a };
        let Ok(OpOutcome::Opened { attr, handle, grant, .. }) = w.op(s, reserve) else {
            panic!("not reserved")
        };
        let inode = attr.inode;
        let mut f = crate::common::OpenFile { session: s, handle, inode, grant, ends: Vec::new() };
        crosses(w.add(&mut f, b, "g", FileReplaceCondition::Any).map(drop));
        crosses(w.link(s, inode, b, "g").map(drop));
        let stays = |r: FsResult<()>| assert_eq!(r, Err(FsError::Busy));
        stays(w.rename(s, (teams, "a"), (teams, "c")));
        stays(w.rename(s, (ROOT, "teams"), (ROOT, "others")));
        stays(w.op(s, Op::Rmdir { parent: teams, name: "b".into(), caller_uid: None }).map(drop));
        // Its files would be in a volume without their stamps.
        stays(w.rename(s, (ROOT, "f"), (ROOT, "later")));
        w.stamp_all();
    }
    let later = w.mkdir(s, ROOT, "later").expect("made");
    let c = w.mkdir(s, later, "c").expect("made");
    assert_eq!([later, a, c].map(|dir| w.attr(dir).volume.0), [0, 1, 3]);
}

#[test]
fn a_mark_in_the_bucket_joins_no_names_of_two_volumes() {
    let mut w = World::new();
    let s = w.session();
    let [a, b] = ["a", "b"].map(|name| w.mkdir(s, ROOT, name).expect("made"));
    let file = w.put_file(s, a, "f", b"secret");
    w.link(s, file, a, "g").expect("linked");
    w.link(s, file, b, "h").expect("linked");
    assert_eq!(w.read().find_hard_link_crossing_subtree("b", &mut None, 9), Ok(Some("b/h".into())));
    assert_eq!(w.read().find_hard_link_crossing_subtree("c", &mut None, 9), Ok(None));
    w.settle_all();
    let mut next = World::format(true);
    next.volume("b", ANY, ANY).expect("made");
    let next = next.with_bucket(&w.bucket, 0);
    let at = |dir, name| next.lookup(next.lookup(ROOT, dir).expect("there").inode, name);
    let [f, h] = [at("a", "f"), at("b", "h")].map(|attr| attr.expect("there"));
    assert!(f.inode != h.inode && h.nlink == 1, "{f:?} {h:?}");
}

#[test]
fn names_are_delegated_until_a_volume_is_nearly_full() {
    let mut w = World::new();
    let s = w.session();
    let [roomy, tight] = ["roomy", "tight"].map(|name| w.mkdir(s, ROOT, name).expect("made"));
    w.volume("roomy", 1 << 40, 1 << 20).expect("made");
    w.volume("tight", 1 << 40, 1_000).expect("made");
    assert!(
        !w.read().is_reassigning_inode_volumes().expect("readable"),
        "empty directories need no pass"
    );
    assert!(w.delegate(s, roomy) && !w.delegate(s, tight));
}

#[test]
fn invalid_settings_are_refused() {
    let mut w = World::new();
    w.volume("a/b", ANY, ANY).expect("made");
    w.volume("a/b", ANY, ANY).expect("a change may be repeated");
    w.volume("a/b-c", ANY, ANY).expect("beside it");
    for path in ["", "a", "a/b/c", ".ebb", ".ebb/jobs", "x/../y", "/x", "x\ny"] {
        assert!(matches!(w.volume(path, ANY, ANY), Err(FsError::Invalid(_))), "{path:?}");
    }
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    let old = w.set_xattr(d, "trusted.ebb.quota", Some(b"1M"));
    assert!(matches!(old, Err(FsError::Invalid(why)) if why.contains("ebb volume")));
}

/// Volumes come and go while clients go on.
#[test]
fn sums_stay_right_while_volumes_and_files_change() {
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
            // Any of these may be refused.
            match random.random_range(0..12) {
                0 => {
                    let path = w.read().s3_prefix_of_dir(dir).expect("a path");
                    let path = path.trim_end_matches('/');
                    let limits = [(ANY, 9), (MIB, 20), (4096, ANY), (ANY, ANY)];
                    let (bytes, names) = *limits.choose(&mut random).expect("some");
                    if w.change(&UserTableChange::RemoveVolume(path.into())).is_err()
                        && w.read().find_hard_link_crossing_subtree(path, &mut None, 1_000)
                            == Ok(None)
                    {
                        drop(w.volume(path, bytes, names));
                    }
                }
                1 | 2 => w.done(Command::UpdateVolumeIds(random.random_range(1..6))),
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
            let volumes = w.read().user_table().expect("readable").volumes;
            for (inode, path) in w.tree() {
                let by_path = volumes.iter().find(|v| path.starts_with(&format!("{}/", v.path)));
                let found = w.read().volume_of_inode(inode).expect("there");
                assert_eq!(found, by_path.map_or(VolumeId::NONE, |v| v.id), "seed {seed}: {path}");
            }
        }
        w.stamp_all();
        // Checks all tables, including the stamps and the sums.
        w.check_tables(1);
    }
}

#[test]
fn the_bill_is_the_sum_of_bytes_times_time() {
    const HOUR: i64 = 3_600_000_000_000;
    for seed in seeds(20) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut w = World::new();
        let s = w.session();
        let d = w.mkdir(s, ROOT, "d").expect("made");
        w.volume("d", ANY, ANY).expect("made");
        let file = w.put_file(s, d, "f", &[]);
        let ms =
            |w: &World| (w.read().latest_log_entry_time().expect("readable").0 / 1_000_000) as u128;
        let (mut right, mut in_bucket, mut held) =
            (StorageByteMillis::default(), StorageByteMillis::default(), [0, 0]);
        let sum = |lines: &[BillLine]| {
            lines.iter().fold(StorageByteMillis::default(), |sum, l| sum.plus(l.used))
        };
        let mut before = ms(&w);
        for step in 0..=100 {
            let [stored, device] = held.map(u128::from);
            w.deliver_all();
            w.now += random.random_range(0..HOUR / 4);
            let bytes = random.random_range(0..1 << 30);
            if step == 100 {
                w.change(&UserTableChange::RemoveVolume("d".into())).expect("removed");
            } else if random.random_bool(0.5) {
                let set = SetAttr { size: Some(bytes), ..SetAttr::default() };
                w.op(s, Op::SetAttr { inode: file, set }).expect("set");
                held[0] = bytes;
            } else {
                w.done(Command::UsageScan(vec![(
                    VolumeId(1),
                    VolumeCachedBytes { device_bytes: bytes, memory_bytes: 0 },
                )]));
                held[1] = bytes;
            }
            let time = ms(&w) - before;
            before += time;
            right = right.plus(StorageByteMillis {
                stored: stored * time,
                device: device * time,
                memory: 0,
            });
            let hours = w
                .read()
                .bill_lines_by_hour(w.read().latest_log_entry_time().expect("readable"))
                .expect("readable");
            let shown = hours.iter().fold(in_bucket, |all, (_, lines)| all.plus(sum(lines)));
            assert_eq!(shown, right, "seed {seed}, step {step}");
            if let Some(hour) = w.read().oldest_completed_billing_hour().expect("readable") {
                in_bucket = in_bucket.plus(sum(&hours[0].1));
                w.done(Command::ForgetBillHour(hour));
            }
        }
    }
}
