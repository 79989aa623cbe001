//! Jobs beside a model (R86 to R88, R50). Holders and workers die at any step, time jumps, and the
//! leader removes jobs a few names at a time. The model says which jobs live and what each name
//! holds, and so what the reply to each operation must be.

use crate::common::{OpenFile, World, seeds};
use crate::jobs::{begin, step_jobs};
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::job::TmpfileTargetDirKind;
use ebb_metaplane_protocol::op::{FileReplaceCondition, Op};
use ebb_metaplane_protocol::{Command, FsError};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

/// Time jumps by whole hours, and jobs are held until half past: no command comes near an end.
const HOUR_MS: u64 = 3_600_000;

struct Job {
    holder: SessionId,
    /// The first hour in which only the holder keeps the job.
    until: u64,
    has_ended: bool,
}

/// A directory, and the number of its job; 0: none.
type Dir = (InodeId, u64);

struct Model {
    w: World,
    rng: StdRng,
    hour: u64,
    sessions: [SessionId; 3],
    jobs: BTreeMap<u64, Job>,
    dirs: Vec<Dir>,
    /// The size of each file.
    files: BTreeMap<(Dir, String), u64>,
    /// Puts whose bytes are written, and whose names are not sent yet.
    puts: Vec<(OpenFile, Dir, u64)>,
}

impl Model {
    fn is_held(&self, job: &Job) -> bool {
        !job.has_ended && (self.hour < job.until || self.sessions.contains(&job.holder))
    }

    fn takes_names(&self, dir: Dir) -> bool {
        let (_, job) = dir;
        self.jobs.get(&job).is_none_or(|job| !job.has_ended)
    }

    fn dir(&mut self) -> Dir {
        let latest = &self.dirs[self.dirs.len().saturating_sub(5)..];
        *latest.iter().chain(&self.dirs[..1]).choose(&mut self.rng).expect("the root")
    }

    fn holder_step(&mut self, holder: SessionId) -> &'static str {
        let hours = self.rng.random_range(0..3);
        let hold_ms = (hours * HOUR_MS).saturating_sub(HOUR_MS / 2);
        let new = Job { holder, until: self.hour + hours, has_ended: false };
        let job = self.jobs.keys().rev().take(3).copied().choose(&mut self.rng);
        let Some(job) = job.filter(|_| self.rng.random_bool(0.6)) else {
            let begun = begin(&mut self.w, holder, "job", hold_ms).expect("begun");
            // The reply was lost, so the request comes again.
            let again = self.w.log.last().expect("the begin").commands[0].clone();
            self.w.apply(again);
            self.dirs.push((begun.dir, begun.id));
            assert!(self.jobs.insert(begun.id, new).is_none());
            return "a job began";
        };
        let has_ended = self.rng.random_bool(0.4);
        let op = if has_ended { Op::EndJob { job } } else { Op::HoldJob { job, hold_ms } };
        let reply = self.w.op(holder, op);
        if !self.is_held(&self.jobs[&job]) {
            assert_eq!(reply, Err(FsError::NoJob(job)));
            return "a holder came too late";
        }
        reply.expect("the job lives");
        self.jobs.insert(job, Job { has_ended, ..new });
        "a job was held or ended"
    }

    fn leader_step(&mut self) -> &'static str {
        self.w.done(Command::CleanUpJobs(self.rng.random_range(1..3)));
        let held: Vec<bool> = self.jobs.values().map(|job| self.is_held(job)).collect();
        self.jobs.values_mut().zip(held).for_each(|(job, is_held)| job.has_ended = !is_held);
        "the leader took a step"
    }

    fn put_step(&mut self, session: SessionId, name: String) -> &'static str {
        if self.puts.len() < 3 {
            let (dir, size) = (self.dir(), self.rng.random_range(1..50));
            let purpose =
                if dir.1 == 0 { TmpfileTargetDirKind::Bucket } else { TmpfileTargetDirKind::Job };
            let mut file = self.w.reserve_for(session, purpose).expect("made");
            self.w.write(&mut file, 0, &vec![7; size as usize]).expect("written");
            self.puts.push((file, dir, size));
            return "a put began";
        }
        let (mut file, dir, size) = self.puts.swap_remove(self.rng.random_range(0..3));
        let named = self.w.add(&mut file, dir.0, &name, FileReplaceCondition::Any);
        assert_eq!(named.is_ok(), self.takes_names(dir), "{named:?}");
        self.files.insert((dir, name), size);
        // The name alone must bring the size, because the worker may die before its close.
        self.compare();
        self.w.close(file).expect("closed");
        if named.is_ok() { "a put ended" } else { "a put came too late" }
    }

    fn rename(&mut self, session: SessionId, name: String) -> &'static str {
        let to = self.dir();
        let Some((from, old)) = self.files.keys().choose(&mut self.rng).cloned() else {
            return "there was no file";
        };
        let renamed = self.w.rename(session, (from.0, &old), (to.0, &name));
        if !self.takes_names(to) {
            assert!(renamed.is_err());
            return "a rename came too late";
        }
        if from.1 != to.1 {
            assert_eq!(renamed, Err(FsError::CrossDevice));
            return "a rename met a border";
        }
        renamed.expect("renamed");
        let size = self.files.remove(&(from, old)).expect("known");
        self.files.insert((to, name), size);
        "a file was renamed"
    }

    fn step(&mut self, step: usize) -> &'static str {
        let at = self.rng.random_range(0..self.sessions.len());
        let session = self.sessions[at];
        let name = ["a", "b", "c"].choose(&mut self.rng).expect("one").to_string();
        match self.rng.random_range(0..24) {
            0..4 => self.holder_step(session),
            4..6 => self.leader_step(),
            6..16 => self.put_step(session, name),
            16..20 => self.rename(session, name),
            20..22 => {
                let dir = self.dir();
                let made = self.w.mkdir(session, dir.0, &format!("d{step}"));
                assert_eq!(made.is_ok(), self.takes_names(dir), "{made:?}");
                self.dirs.extend(made.map(|made| (made, dir.1)));
                "a mkdir"
            }
            22 => {
                self.w.done(Command::EndSessions(vec![session]));
                self.puts.retain(|put| put.0.session != session);
                self.sessions[at] = self.w.session();
                "a process died"
            }
            _ => {
                self.pass_hours(1);
                "an hour passed"
            }
        }
    }

    fn pass_hours(&mut self, hours: u64) {
        self.hour += hours;
        self.w.now += (hours * HOUR_MS) as i64 * 1_000_000;
    }

    fn compare(&mut self) {
        let jobs = self.w.read().jobs().expect("readable").into_iter();
        let found: Vec<u64> = jobs.filter(|job| !job.has_ended).map(|job| job.id).collect();
        let live = self.jobs.iter().filter(|(_, job)| !job.has_ended).map(|(number, _)| *number);
        assert_eq!(found, live.collect::<Vec<_>>(), "the jobs that live");
        self.files.retain(|((_, job), _), _| *job == 0 || found.contains(job));
        let mut files = BTreeMap::new();
        for dir in self.dirs.iter().filter(|dir| self.takes_names(**dir)) {
            for name in self.w.names(dir.0).into_iter().filter(|name| !name.starts_with('d')) {
                let size = self.w.lookup(dir.0, &name).expect("listed").size;
                files.insert((*dir, name), size);
            }
        }
        assert_eq!(files, self.files);
    }
}

#[test]
fn jobs_and_their_files_match_a_model_while_processes_die() {
    let (mut seen, seeds) = (BTreeMap::new(), seeds(60));
    for seed in seeds.clone() {
        println!("seed {seed}");
        let mut w = World::new();
        let (sessions, rng) = ([(); 3].map(|()| w.session()), StdRng::seed_from_u64(seed));
        let (jobs, files, puts) = Default::default();
        let dirs = vec![(InodeId::ROOT, 0)];
        let mut m = Model { w, rng, hour: 0, sessions, jobs, dirs, files, puts };
        for step in 0..300 {
            *seen.entry(m.step(step)).or_insert(0) += 1;
            m.compare();
        }
        m.w.done(Command::EndSessions(m.sessions.to_vec()));
        m.pass_hours(3);
        step_jobs(&mut m.w, 3);
        m.w.settle_all();
        m.w.check_bucket();
        let inodes = m.w.read().namespace_status().expect("readable").inode_count as usize;
        assert_eq!(inodes, m.w.tree().len() + 3, "the tree, its root, .ebb and .ebb/jobs");
    }
    println!("{seen:#?}");
    assert!(seeds.count() == 1 || seen.len() == 14 && seen.values().all(|times| *times > 50));
}
