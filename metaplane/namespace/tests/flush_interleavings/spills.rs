//! Files of jobs are spilled to S3 (R89) and lost with their node (R91), at any moment.

use super::run::Run;
use crate::common::*;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::job::JOB_FILE_SPILL_S3_KEY_PREFIX;
use ebb_metaplane_protocol::{Command, FileKind, FsError, Op};
use rand::RngExt;
use rand::seq::IndexedRandom;

/// The files of all jobs, with their paths.
fn files(w: &World) -> Vec<(InodeId, String)> {
    let jobs = w.read().jobs().expect("readable");
    let all = jobs.iter().flat_map(|job| w.tree_below(job.dir, &job.dir_name()));
    all.filter(|(id, _)| w.attr(*id).kind == FileKind::File).collect()
}

/// Gives a file up, if only its node has it. Returns whether it had an older version in S3.
fn lose(r: &mut Run, file: InodeId, path: &str) -> bool {
    r.end_delegations();
    let (node, w) = (r.node.expect("registered"), &mut r.w);
    let was_spilled = w
        .read()
        .make_read_grant_for_leader(file)
        .is_ok_and(|grant| grant.layout.backing_object.is_some());
    w.done(Command::AbandonInodes {
        node,
        command_sequence_at_lease_end: u64::MAX,
        inodes: vec![file],
    });
    if w.read().attr_and_is_incomplete(file).is_ok() {
        return false;
    }
    let (lost, _) = files(w).into_iter().find(|(_, p)| p == path).expect("the name stays");
    let opened = w.open(r.sessions[0], lost, READ);
    assert!(matches!(opened, Err(FsError::Io(_))), "{path} is an older version: {opened:?}");
    r.open.retain(|f| f.inode != file);
    r.lost.push(lost);
    r.forget_gone();
    was_spilled
}

/// After each step, [`Run::check_replacements`] compares the objects of clean files with all bytes
/// that were acknowledged.
#[test]
fn a_spilled_file_is_complete_or_lost_and_its_object_goes_with_its_job() {
    let (mut objects, mut lost) = (0, 0);
    for seed in seeds_by_form(15, 150) {
        println!("seed {seed}");
        let mut r = Run::new(seed, false);
        r.register(1);
        r.jobs = 0.03;
        if seed.is_multiple_of(10) {
            crate::jobs::begin_in_memory(&mut r.w, r.sessions[0]);
        }
        for _ in 0..100 {
            r.steps(5);
            let Some((file, path)) = files(&r.w).choose(&mut r.rng).cloned() else { continue };
            if r.rng.random_bool(0.1) {
                lost += usize::from(lose(&mut r, file, &path));
            } else if r.rng.random_bool(0.7) {
                r.w.begin_flush(vec![file], true);
            } else if let Ok(mut f) = r.w.open(r.sessions[0], file, WRITE) {
                let bytes = r.bytes();
                let _ = r.w.write(&mut f, 3, &bytes);
                r.open.push(f);
            }
        }
        objects +=
            r.w.bucket
                .objects
                .keys()
                .filter(|key| key.starts_with(JOB_FILE_SPILL_S3_KEY_PREFIX))
                .count();
        for job in r.w.read().jobs().expect("readable") {
            // Those that have ended already are refused.
            let _ = r.w.op(r.sessions[0], Op::EndJob { job: job.id });
        }
        crate::jobs::step_jobs(&mut r.w, 3);
        super::finish(&mut r);
        r.w.check_bucket();
    }
    println!("{objects} objects of jobs, {lost} files lost that had an older one");
    assert!(!is_long_form() || objects > 100 && lost > 20);
}
