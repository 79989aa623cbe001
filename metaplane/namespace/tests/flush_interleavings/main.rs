//! Random interleavings of clients, flushes, S3 faults, leader crashes and other programs. When
//! everything is settled, the bucket has exactly one object per name, with every acknowledged byte
//! (I1–I3, I6).

mod evictions;
mod objects;
mod run;
mod spills;

use crate::common::*;
use ebb_dataplane_protocol::{InodeId, PgId};
use ebb_metaplane_protocol::FileKind;
use ebb_metaplane_protocol::command::CommandReply;
use ebb_metaplane_protocol::dump::DumpedS3Object;
use ebb_metaplane_protocol::op::{Op, OpenMode};
use ebb_namespace::{MemKv, NamespaceStateMachine};
use run::*;

/// Files with several names: in the end each name has its object, with every acknowledged byte.
#[test]
fn at_rest_the_bucket_holds_each_name_of_a_file() {
    let mut linked = 0;
    for seed in seeds_by_form(40, 400) {
        println!("seed {seed}");
        let mut r = Run::new(seed, false);
        r.links = 0.05;
        r.steps(300);
        linked += r.linked;
        finish(&mut r);
        r.w.check_bucket();
        // A new cluster over the bucket finds the same files.
        let mut anew = World::from_bucket(&r.w.bucket, seed as usize);
        assert_eq!(anew.names_by_file(), r.w.names_by_file(), "seed {seed}");
        for (id, key) in r.w.tree().into_iter().filter(|(_, k)| !k.ends_with('/')) {
            let there = anew.tree().into_iter().find(|(_, k)| *k == key).expect("found").0;
            let (was, is) = (r.w.attr(id), anew.attr(there));
            assert!(is.nlink == was.nlink || was.kind == FileKind::Symlink, "seed {seed}: {key}");
            assert_eq!((is.mode, is.size), (was.mode, was.size), "seed {seed}: {key}");
        }
        anew.settle_all();
        anew.check_bucket();
        let mut other = MemKv::default();
        for entry in &r.w.log {
            NamespaceStateMachine::apply_log_entry(&mut other, entry);
        }
        assert!(other == r.w.kv, "seed {seed}: two voters differ");
    }
    println!("{linked} names");
    assert!(!is_long_form() || linked > 1_000, "only {linked} further names");
}

/// The same with other programs that replace objects: their content and ours both survive, under
/// some name.
#[test]
fn a_foreign_object_at_one_name_of_a_file_takes_nothing_from_the_others() {
    for seed in seeds_by_form(30, 300) {
        println!("seed {seed}");
        let mut r = Run::new(seed, true);
        r.links = 0.05;
        r.steps(300);
        finish(&mut r);
        adopt_foreign_objects(&mut r);
        r.w.check_bucket();
    }
}

/// The same with requests that arrive late (R32, R33).
#[test]
fn requests_that_arrive_late_do_no_harm_to_any_name_of_a_file() {
    for seed in seeds_by_form(40, 400) {
        println!("seed {seed}");
        let mut r = Run::new(seed, false);
        (r.few, r.links) = (true, 0.05);
        r.steps(500);
        finish(&mut r);
        r.w.check_bucket();
    }
}

fn run(seed: u64, foreign: bool, steps: usize) -> Run {
    let mut r = Run::new(seed, foreign);
    r.steps(steps);
    r
}

fn finish(r: &mut Run) {
    r.end_delegations();
    let unnamed = std::mem::take(&mut r.unnamed);
    for f in std::mem::take(&mut r.open).into_iter().chain(unnamed) {
        r.w.close(f).expect("a release never fails");
    }
    r.forget_gone();
    r.w.settle_all();
}

/// Files from conflicts have the content that another program wrote.
fn adopt_foreign_objects(r: &mut Run) {
    for (id, key) in r.w.tree() {
        if !key.ends_with('/') && !r.w.expected.contains_key(&id) {
            let body = r.w.bucket.objects[&key].body.clone();
            assert!(r.w.bucket.foreign.contains(&body), "unknown content at {key}");
            r.w.expected.insert(id, body);
        }
    }
}

#[test]
fn at_rest_the_bucket_is_the_tree() {
    let (mut clean, mut published, mut filled) = (0, 0, 0);
    for seed in seeds_by_form(40, 400) {
        println!("seed {seed}");
        let mut r = run(seed, false, 300);
        clean += r.clean;
        published += r.published;
        filled += r.filled;
        finish(&mut r);
        r.w.check_bucket();
    }
    assert!(!is_long_form() || published > 200, "only {published} files got their names later");
    assert!(!is_long_form() || filled > 100, "only {filled} files got their inline data later");
    assert!(
        !is_long_form() || clean > 1_000,
        "only {clean} checks of the data that a replacement would serve"
    );
}

/// Files of jobs are made, moved and named like others, but only a spill stores them. When their
/// jobs have ended, nothing is left of them.
#[test]
fn nothing_of_a_job_is_flushed_or_stays_behind() {
    let (mut files, mut ended) = (0, 0);
    for seed in seeds_by_form(15, 150) {
        println!("seed {seed}");
        let mut r = Run::new(seed, seed % 4 == 0);
        (r.jobs, r.links) = (0.1, if seed % 2 == 0 { 0.05 } else { 0.0 });
        for _ in 0..30 {
            r.steps(10);
            let jobs = r.w.read().jobs().expect("readable");
            for job in &jobs {
                files += r.w.tree_below(job.dir, "").len();
            }
            let is_spilled = |key: &str| {
                r.spilled.iter().any(|inode| key.ends_with(&format!("{:016x}", inode.0)))
            };
            let of_jobs = |key: &&String| key.starts_with(".ebb/jobs") && !is_spilled(key);
            assert_eq!(r.w.bucket.objects.keys().find(of_jobs), None, "seed {seed}");
        }
        for job in r.w.read().jobs().expect("readable") {
            // Those that have ended already are refused.
            let _ = r.w.op(r.sessions[0], Op::EndJob { job: job.id });
        }
        crate::jobs::step_jobs(&mut r.w, 3);
        ended += r.w.lookup(InodeId::ROOT, ".ebb").map_or(0, |top| {
            assert_eq!(r.w.tree_below(top.inode, "").len(), 1, "seed {seed}: only .ebb/jobs");
            1
        });
        finish(&mut r);
        adopt_foreign_objects(&mut r);
        r.w.check_bucket();
        let held = |pg| {
            r.w.read()
                .dirty_inodes_only_on_lost_member(PgId(pg), u64::MAX, None, 9)
                .expect("readable")
        };
        assert!((0..64).all(|pg| held(pg).is_empty()), "seed {seed}: S3 has everything");
        let mut other = MemKv::default();
        for entry in &r.w.log {
            NamespaceStateMachine::apply_log_entry(&mut other, entry);
        }
        assert!(other == r.w.kv, "seed {seed}: two voters differ");
    }
    println!("{files} names in jobs");
    assert!(
        !is_long_form() || files > 2_000 && ended > 100,
        "{files} names, {ended} runs with jobs"
    );
}

/// At any moment, a dump has every name with its attributes and its object, and loads as a sound
/// state. Only data that was on nodes alone is missing, and its files are marked.
#[test]
fn a_dump_of_any_moment_loads_as_a_sound_namespace() {
    let (mut names, mut unstored, mut lost, mut dirty, mut linked) = (0, 0, 0, 0, 0);
    for seed in seeds_by_form(30, 300) {
        println!("seed {seed}");
        let mut r = Run::new(seed, seed % 3 == 0);
        r.links = if seed % 2 == 0 { 0.1 } else { 0.0 };
        r.steps(20 + seed as usize % 280);
        linked += r.linked;
        let records = dump(&r.w.kv, 1 + seed as usize % 7);
        assert_eq!(records, dump(&r.w.kv, 1000), "seed {seed}: whatever the page size");
        let (kv, replies) = load(&records, 1 + seed as usize % 5);
        assert!(replies.iter().all(|r| *r == CommandReply::Done), "seed {seed}: {replies:?}");
        assert_eq!(check(&kv), [], "seed {seed}");
        let again = dump(&kv, 100);
        assert_eq!(records.len(), again.len(), "seed {seed}");
        let owned = |key: &str| {
            records.iter().filter(|r| r.object.as_ref().is_some_and(|o| o.key == key)).count()
        };
        for (was, is) in records.iter().zip(&again) {
            let mut want = was.clone();
            names += 1;
            if let Some(o) = was.object.as_ref().filter(|o| owned(&o.key) > 1) {
                // Two names had the same object: one of them lost it in a conflict.
                println!("seed {seed}: '{}' at {}", was.path, o.key);
                assert_eq!((&was.path, was.kind), (&is.path, is.kind));
                continue;
            }
            // After a directory rename, some inodes may not be marked yet.
            let moved = |o: &DumpedS3Object| o.key.trim_end_matches('/') != was.path;
            want.dirty |= was.object.as_ref().is_some_and(moved);
            if was.unstored {
                unstored += 1;
                want.unstored = false;
                want.dirty = is.dirty;
                match &mut want.object {
                    Some(o) => {
                        (want.size, o.valid, want.unseen) = (o.length, o.length, true);
                    }
                    None => {
                        lost += 1;
                        (want.lost, want.dirty) = (true, false);
                    }
                }
            }
            dirty += usize::from(is.dirty);
            assert_eq!(&want, is, "seed {seed}");
            assert!(is.dirty || !was.dirty || is.lost || was.unstored, "seed {seed}: {was:?}");
        }
        // Loading everything twice adds nothing.
        let twice: Vec<_> = records.iter().chain(&records).cloned().collect();
        let again = load(&twice, 3).0;
        assert_eq!(dump(&again, 100), dump(&kv, 100), "seed {seed}: loaded twice");
    }
    println!(
        "{names} names, {linked} of them further ones, {unstored} with bytes on nodes only, {lost} lost, {dirty} dirty"
    );
    assert!(
        !is_long_form() || unstored > 100 && lost > 50 && dirty > 100,
        "{unstored} {lost} {dirty}"
    );
}

#[test]
fn foreign_objects_and_ours_both_survive() {
    for seed in seeds_by_form(30, 300) {
        println!("seed {seed}");
        let mut r = run(seed, true, 300);
        finish(&mut r);
        adopt_foreign_objects(&mut r);
        r.w.check_bucket();
    }
}

fn with_late_requests(seed: u64, doubts: bool) {
    let mut r = Run::new(seed, false);
    r.few = true;
    r.w.doubts = doubts;
    r.steps(500);
    finish(&mut r);
    r.w.check_bucket();
}

/// Late requests change no confirmed object, and bring no removed file back (R32, R33).
#[test]
fn requests_that_arrive_late_do_no_harm() {
    for seed in seeds_by_form(60, 600) {
        println!("seed {seed}");
        with_late_requests(seed, true);
    }
}

/// R33 makes late requests harmless: without it, some interleaving must fail.
#[test]
fn without_the_rule_of_dangling_attempts_a_late_request_does_harm() {
    let hurt = seeds(100)
        .filter(|&seed| std::panic::catch_unwind(|| with_late_requests(seed, false)).is_err());
    assert!(hurt.count() > 0, "no interleaving fails without the rule");
}

/// A file that was given up keeps exactly the bytes that S3 has. Files that S3 never had return
/// errors, never zeros (I4). Everything else goes on as before.
#[test]
fn abandoning_a_node_loses_only_the_data_that_it_alone_had() {
    let (mut given_up, mut lost) = (0, 0);
    for seed in seeds_by_form(20, 200) {
        println!("seed {seed}");
        let mut r = Run::new(seed, false);
        r.links = if seed % 2 == 0 { 0.05 } else { 0.0 };
        r.register(1);
        for round in 1..4 {
            r.steps(60);
            r.abandon(round);
        }
        (given_up, lost) = (given_up + r.given_up, lost + r.lost.len());
        r.steps(60);
        r.end_delegations();
        let unnamed = std::mem::take(&mut r.unnamed);
        for f in std::mem::take(&mut r.open).into_iter().chain(unnamed) {
            r.w.close(f).expect("a release never fails");
        }
        for (i, id) in std::mem::take(&mut r.lost).into_iter().enumerate() {
            let Ok((attr, _)) = r.w.read().attr_and_is_incomplete(id) else { continue };
            if r.w.expected.contains_key(&id) || attr.nlink == 0 {
                continue;
            }
            // A client truncates it and writes it again.
            let s = r.sessions[i % 2];
            if i % 2 == 0 {
                r.w.truncate(s, id, 0).expect("overwritten");
            } else {
                let mode = OpenMode { truncate: true, ..WRITE };
                let f = r.w.open(s, id, mode).expect("overwritten");
                r.w.expected.insert(id, Vec::new());
                r.w.close(f).expect("a release never fails");
            }
        }
        r.w.settle_all();
        assert_eq!(r.w.read().namespace_status().expect("readable").lost_file_count, 0);
        r.w.check_bucket();
    }
    assert!(
        !is_long_form() || given_up > 100 && lost > 20,
        "{given_up} given up, {lost} of them lost"
    );
}

#[test]
fn the_same_log_gives_the_same_bytes() {
    for seed in seeds(20) {
        println!("seed {seed}");
        let mut r = run(seed, false, 300);
        finish(&mut r);
        let mut other = MemKv::default();
        for entry in &r.w.log {
            NamespaceStateMachine::apply_log_entry(&mut other, entry);
        }
        assert!(other == r.w.kv, "seed {seed}: two voters differ");
    }
}
