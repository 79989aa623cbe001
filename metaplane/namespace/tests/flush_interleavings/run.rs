//! Random steps of clients, the leader, S3 and other programs.

use crate::common::*;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::batch::ALL_DELEGATED_DIRS_WILDCARD;
use ebb_metaplane_protocol::command::{Command, CommandReply};
use ebb_metaplane_protocol::flush::{ForeignS3Object, OutsideChangeToS3Object};
use ebb_metaplane_protocol::op::{FileReplaceCondition, Op, RENAME_EXCHANGE};
use ebb_metaplane_protocol::xattr::SetXattrCondition;
use ebb_metaplane_protocol::{FsError, NodeCall, UnixNanos};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) struct Run {
    pub(crate) w: World,
    pub(crate) rng: StdRng,
    pub(crate) sessions: Vec<SessionId>,
    pub(crate) open: Vec<OpenFile>,
    /// Files without a name.
    pub(crate) unnamed: Vec<OpenFile>,
    /// Files that a batch has made without inline data, with their sessions and directories.
    pub(crate) empty: Vec<(SessionId, (InodeId, InodeId))>,
    /// Files whose inline data followed in a later batch.
    pub(crate) filled: usize,
    pub(crate) published: usize,
    pub(crate) foreign: bool,
    /// Few names and contents, so that names, etags and conditions recur. Many requests are lost.
    pub(crate) few: bool,
    /// Probability of a step with further names.
    pub(crate) links: f64,
    pub(crate) linked: usize,
    /// Probability of a step with jobs. Then other steps also use the directories of jobs.
    pub(crate) jobs: f64,
    /// Files that were spilled before they had a name.
    pub(crate) spilled: Vec<InodeId>,
    pub(crate) byte: u8,
    /// The node that has all groups, where that matters.
    pub(crate) node: Option<NodeId>,
    pub(crate) lost: Vec<InodeId>,
    pub(crate) given_up: usize,
    /// Whether files may be open without a handle (R59).
    pub(crate) has_open_leases: bool,
    /// Whether files are put with inline data (R142).
    pub(crate) puts: bool,
    /// Checks of files in groups that could have got a replacement.
    pub(crate) clean: usize,
}

pub(crate) fn register(store: u128) -> Command {
    Command::RegisterNode(NodeCall::Register {
        name: String::new(),
        store,
        stored_node_id: None,
        host: "h".into(),
        ports: vec![1],
        capacity_bytes: 1 << 30,
        boot: 1,
        program: ebb_dataplane_protocol::Program::own(),
        zone: String::new(),
        machine_id: 0,
    })
}

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

impl Run {
    pub(crate) fn new(seed: u64, foreign: bool) -> Self {
        let mut w = World::new();
        let sessions = vec![w.session(), w.session()];
        let has_open_leases = seed.is_multiple_of(3);
        if has_open_leases {
            w.done(Command::AllowOpenLeases(sessions[0]));
        }
        Self {
            w,
            rng: StdRng::seed_from_u64(seed),
            sessions,
            open: Vec::new(),
            unnamed: Vec::new(),
            empty: Vec::new(),
            filled: 0,
            published: 0,
            foreign,
            few: false,
            links: 0.0,
            linked: 0,
            jobs: 0.0,
            spilled: Vec::new(),
            byte: 0,
            node: None,
            lost: Vec::new(),
            given_up: 0,
            has_open_leases,
            puts: seed % 5 < 2,
            clean: 0,
        }
    }
    pub(crate) fn dir(&mut self) -> InodeId {
        let mut dirs = vec![InodeId::ROOT];
        let mut below = self.w.tree();
        if self.jobs > 0.0 {
            for job in self.w.read().jobs().expect("readable") {
                dirs.push(job.dir);
                below.extend(self.w.tree_below(job.dir, ""));
            }
        }
        dirs.extend(below.into_iter().filter(|(_, k)| k.ends_with('/')).map(|(i, _)| i));
        *dirs.choose(&mut self.rng).expect("the root")
    }
    pub(crate) fn name(&mut self) -> &'static str {
        NAMES.choose(&mut self.rng).expect("names")
    }
    pub(crate) fn session(&mut self) -> SessionId {
        *self.sessions.choose(&mut self.rng).expect("sessions")
    }
    pub(crate) fn bytes(&mut self) -> Vec<u8> {
        self.byte = self.byte.wrapping_add(1).max(1);
        let len = self.rng.random_range(1..6);
        vec![self.byte; len]
    }
    pub(crate) fn forget_gone(&mut self) {
        let w = &mut self.w;
        let gone: Vec<_> = w
            .expected
            .keys()
            .copied()
            .filter(|&i| w.read().attr_and_is_incomplete(i).is_err())
            .collect();
        for i in gone {
            w.expected.remove(&i);
        }
    }

    /// A step with few names and few contents.
    pub(crate) fn recurring_step(&mut self) {
        let s = self.session();
        let names = ["a", "b"];
        let name = *names.choose(&mut self.rng).expect("names");
        let content: &[u8] =
            [&b""[..], b"", b"one", b"two"].choose(&mut self.rng).expect("contents");
        match self.rng.random_range(0..8) {
            0..=2 => {
                let _ = self.w.unlink(s, InodeId::ROOT, name);
            }
            3 => {
                let other = if name == "a" { "b" } else { "a" };
                let _ = self.w.rename(s, (InodeId::ROOT, name), (InodeId::ROOT, other));
            }
            4 => {
                let found = self.w.lookup(InodeId::ROOT, name).map(|a| a.inode);
                if let Ok(inode) = found {
                    let mode = Some([0o600, 0o644].choose(&mut self.rng).copied().expect("modes"));
                    let set = SetAttr { mode, ..SetAttr::default() };
                    let _ = self.w.op(s, Op::SetAttr { inode, set });
                }
            }
            5 => {
                // If both "one" and "two" exist, only "two" is unchanged.
                let found = self.w.lookup(InodeId::ROOT, name).map(|a| a.inode);
                if let Ok(mut f) = found.and_then(|i| self.w.open(s, i, WRITE)) {
                    let _ = self.w.write(&mut f, 1, b"w");
                    self.w.close(f).expect("a release never fails");
                }
            }
            _ => {
                if let Ok(mut f) = self.w.create(s, InodeId::ROOT, name) {
                    if self.w.attr(f.inode).size > 0 {
                        let _ = self.w.truncate(s, f.inode, 0);
                    }
                    if !content.is_empty() {
                        let _ = self.w.write(&mut f, 0, content);
                    }
                    self.w.close(f).expect("a release never fails");
                }
            }
        }
        self.forget_gone();
    }

    /// Puts a file with inline data. Half of them are opened for writing at once.
    pub(crate) fn put_step(&mut self) {
        let (s, mut bytes) = (self.session(), self.bytes());
        let (d, n) = if self.few { (InodeId::ROOT, "a") } else { (self.dir(), self.name()) };
        if self.few {
            bytes = b"one".to_vec();
        }
        if let Ok(attr) = self.w.put(s, d, n, &bytes, FileReplaceCondition::Any) {
            if self.rng.random_bool(0.2) {
                self.w.begin_flush(vec![attr.inode], false);
            }
            if self.rng.random_bool(0.5) {
                self.open.extend(self.w.open(s, attr.inode, WRITE));
            }
        }
        self.forget_gone();
    }

    /// Gives a file a further name, or renames one of its names over another.
    pub(crate) fn link_step(&mut self) {
        let s = self.session();
        let few = ["a", "b", "c"];
        let (d, n) = match self.few {
            true => (InodeId::ROOT, *few.choose(&mut self.rng).expect("names")),
            false => (self.dir(), self.name()),
        };
        let files = self.w.tree().into_iter().filter(|(_, k)| !k.ends_with('/'));
        let files: Vec<_> = files.map(|(id, _)| id).collect();
        let Some(&id) = files.choose(&mut self.rng) else { return };
        if self.rng.random_bool(0.2) {
            let _ = self.w.unlink(s, d, n);
        }
        self.linked += usize::from(self.w.link(s, id, d, n).is_ok());
        self.forget_gone();
    }

    /// Begins a job, ends one, or removes a part of those that have ended.
    pub(crate) fn job_step(&mut self) {
        let s = self.session();
        let all = self.w.read().jobs().expect("readable");
        match (self.rng.random_range(0..4), all.choose(&mut self.rng)) {
            (0, Some(job)) => {
                let _ = self.w.op(s, Op::EndJob { job: job.id });
            }
            (1 | 2, _) if all.len() < 3 => {
                let _ = crate::jobs::begin(&mut self.w, s, "job", 0);
            }
            _ => self.w.done(Command::CleanUpJobs(2)),
        }
        self.forget_gone();
    }

    pub(crate) fn client_step(&mut self) {
        let s = self.session();
        let (d, n) = (self.dir(), self.name());
        match self.rng.random_range(0..17) {
            12..16 => self.unnamed_step(s, d, n),
            16 => self.xattr_step(s),
            0 | 1 => {
                if let Ok(f) = self.w.create(s, d, n) {
                    self.open.push(f);
                }
            }
            2..=4 if !self.open.is_empty() => {
                let i = self.rng.random_range(0..self.open.len());
                let mut f = self.open.swap_remove(i);
                let bytes = self.bytes();
                if self.foreign {
                    // Only complete overwrites: a file that lost its base returns EIO by design.
                    let bytes = [bytes.as_slice(), &[0; 12][bytes.len()..]].concat();
                    let _ = self.w.write(&mut f, 0, &bytes);
                } else {
                    let at = self.rng.random_range(0..8);
                    let _ = self.w.write(&mut f, at, &bytes);
                }
                if self.rng.random_bool(0.5) {
                    let _ = self.w.commit(&mut f);
                }
                self.open.push(f);
            }
            5 if !self.open.is_empty() => {
                let i = self.rng.random_range(0..self.open.len());
                let f = self.open.swap_remove(i);
                self.w.close(f).expect("a release never fails");
            }
            6 => {
                let _ = self.w.unlink(s, d, n);
            }
            7 | 8 => {
                let (to, m) = (self.dir(), self.name());
                let flags = if self.rng.random_bool(0.2) { RENAME_EXCHANGE } else { 0 };
                let _ = self.w.op(
                    s,
                    Op::Rename {
                        parent: d,
                        name: n.into(),
                        new_parent: to,
                        new_name: m.into(),
                        flags,
                        caller_uid: None,
                    },
                );
            }
            9 => {
                let _ = self.w.mkdir(s, d, n);
            }
            10 => {
                let _ = self.w.op(s, Op::Rmdir { parent: d, name: n.into(), caller_uid: None });
            }
            _ if !self.foreign && !self.w.expected.is_empty() => {
                let all: Vec<_> = self.w.expected.keys().copied().collect();
                let i = *all.choose(&mut self.rng).expect("files");
                let size = self.rng.random_range(0..12);
                if self.rng.random_bool(0.7) {
                    let _ = self.w.truncate(s, i, size);
                } else if self.w.op(s, Op::Extend { inode: i, size }).is_ok() {
                    let content = self.w.expected.entry(i).or_default();
                    content.resize(content.len().max(size as usize), 0);
                }
            }
            _ => {}
        }
        self.forget_gone();
    }

    pub(crate) fn xattr_step(&mut self, s: SessionId) {
        let Some((inode, _)) = self.w.tree().choose(&mut self.rng).cloned() else { return };
        let name = [&b"user.a"[..], b"trusted.b"].choose(&mut self.rng).expect("names").to_vec();
        let value = self.rng.random_bool(0.7).then(|| self.bytes());
        let _ = self.w.op(s, Op::SetXattr { inode, name, value, how: SetXattrCondition::Any });
    }

    /// Steps of files that get their names later (R50).
    pub(crate) fn unnamed_step(&mut self, s: SessionId, d: InodeId, n: &str) {
        if self.unnamed.is_empty() {
            self.unnamed = (0..3).map(|_| self.w.reserve(s).expect("room")).collect();
        }
        let i = self.rng.random_range(0..self.unnamed.len());
        match self.rng.random_range(0..11) {
            1 => {
                let bytes = self.bytes();
                let f = &mut self.unnamed[i];
                let _ = self.w.write(f, 0, &bytes);
                if self.rng.random_bool(0.3) {
                    let _ = self.w.commit(f);
                }
            }
            // The data must leave its node before the file has a name.
            2 if !self.foreign => {
                let inode = self.unnamed[i].inode;
                self.spilled.push(inode);
                self.w.begin_flush(vec![inode], true);
            }
            3 => self.w.give_back(s, ALL_DELEGATED_DIRS_WILDCARD),
            4 => {
                // Handles of files that never get a name end, too.
                let f = self.unnamed.swap_remove(i);
                self.w.close(f).expect("a release never fails");
            }
            8..=10 => {
                let mut f = self.unnamed.swap_remove(i);
                let before = self.w.lookup(d, n).ok();
                let replace = match (self.rng.random_range(0..4), &before) {
                    (0, _) => FileReplaceCondition::Nothing,
                    (1, Some(old)) => FileReplaceCondition::Version(old.inode, old.ctime),
                    _ => FileReplaceCondition::Any,
                };
                match self.w.add(&mut f, d, n, replace) {
                    Ok(attr) => {
                        assert!(
                            replace != FileReplaceCondition::Nothing || before.is_none(),
                            "replaced"
                        );
                        let found = self.w.lookup(d, n).expect("it has the name").inode;
                        assert_eq!((found, attr.nlink), (f.inode, 1));
                        self.published += 1;
                        self.open.push(f);
                    }
                    Err(_) => self.unnamed.push(f),
                }
            }
            _ => self.batch_step(s, d, n),
        }
    }

    /// Makes a file by a batch, or sends a file's inline data, whatever has happened to the file
    /// since.
    fn batch_step(&mut self, s: SessionId, d: InodeId, n: &str) {
        let bytes = self.bytes();
        if let Some((s, (dir, file))) = self.empty.pop().filter(|(s, _)| self.sessions.contains(s))
        {
            self.filled += usize::from(self.w.fill(s, dir, file, &bytes));
            return self.w.give_back(s, ALL_DELEGATED_DIRS_WILDCARD);
        }
        self.w.delegate(s, d);
        let before =
            self.w.read().delegation_holder_by_id_except(d, SessionId(0)).expect("readable");
        let inline_data = self.rng.random_bool(0.3).then_some(&bytes[..]);
        let Some(inode) = self.w.make(s, d, n, inline_data) else { return };
        assert_eq!(before, Some(s), "another session has the delegation");
        // Under that name, or under a conflict name if the name existed.
        let path = self.w.read().path_of(inode).expect("it has a name");
        let name = std::str::from_utf8(path.last().expect("a name")).expect("text");
        assert!(name == n || name.starts_with(&format!("{n}.conflict-")), "{name}");
        assert_eq!(self.w.lookup(d, name).map(|attr| (attr.inode, attr.nlink)), Ok((inode, 1)));
        self.empty.extend(inline_data.is_none().then_some((s, (d, inode))));
        if self.rng.random_bool(0.3) {
            self.open.extend(self.w.open(s, inode, WRITE));
        }
    }

    /// Until then a file that may get inline data is not flushed, and other sessions don't open it.
    pub(crate) fn end_delegations(&mut self) {
        self.sessions.iter().for_each(|s| self.w.give_back(*s, ALL_DELEGATED_DIRS_WILDCARD));
    }

    pub(crate) fn leader_step(&mut self) {
        match self.rng.random_range(0..14) {
            0..=2 => {
                let batch = self
                    .w
                    .read()
                    .inodes_due_for_flush(20, UnixNanos(i64::MAX), None)
                    .expect("readable");
                let some: Vec<_> =
                    batch.iter().map(|d| d.inode).filter(|_| self.rng.random_bool(0.5)).collect();
                let via = self.rng.random_bool(0.1);
                self.w.begin_flush(some, via);
            }
            3..=5 if !self.w.begun.is_empty() => {
                let i = self.rng.random_range(0..self.w.begun.len());
                let t = self.w.begun.swap_remove(i);
                if self.rng.random_bool(0.15) {
                    if t.may_have_dirty_data && self.rng.random_bool(0.5) {
                        // Some primary had sealed already.
                        self.w.seal_only(&t);
                    }
                    self.w.done(Command::FlushAbort(vec![t.inode]));
                } else {
                    let plan = self.w.seal(&t);
                    self.w.take_plan(t.inode, plan);
                }
            }
            6..=8 if !self.w.flights.is_empty() => {
                let i = self.rng.random_range(0..self.w.flights.len());
                let fate = *[
                    Fate::Fine,
                    Fate::Fine,
                    Fate::Fine,
                    Fate::LostReply,
                    Fate::LostRequest,
                    Fate::Refused,
                ]
                .choose(&mut self.rng)
                .expect("fates");
                let lost = self.few && self.rng.random_bool(0.3);
                let fate = if lost { Fate::LostRequest } else { fate };
                let ambiguous = self.rng.random_bool(0.5);
                self.w.flight_done(i, fate, ambiguous);
            }
            9 => {
                let notices =
                    self.w.read().queued_notifications_to_primaries(0, 20).expect("readable");
                if let Some((id, n)) = notices.choose(&mut self.rng).cloned() {
                    self.w.deliver(id, &n);
                }
            }
            10 => self.w.begin_deletes(3),
            11 => {
                self.w.look_up_keys();
                self.w.run_final_checks();
            }
            12 => self.w.done(Command::ContinueDirRenames(2)),
            13 if self.rng.random_bool(0.2) => self.w.crash_leader(),
            _ => {
                let via = std::mem::take(&mut self.w.via_temporary);
                self.w.begin_flush(via, true);
                let first = std::mem::take(&mut self.w.blocked);
                self.w.begin_flush(first, false);
            }
        }
        if !self.w.zombies.is_empty() && self.rng.random_bool(0.05) {
            let i = self.rng.random_range(0..self.w.zombies.len());
            let arrives = self.rng.random_bool(0.5);
            self.w.zombie_acts(i, arrives);
        }
    }

    /// Ends a session whose client doesn't know it yet and goes on writing.
    pub(crate) fn session_dies(&mut self) {
        let i = self.rng.random_range(0..self.sessions.len());
        let dead = std::mem::replace(&mut self.sessions[i], SessionId(0));
        self.w.done(Command::EndSessions(vec![dead]));
        self.sessions[i] = self.w.session();
        if self.has_open_leases {
            self.w.done(Command::AllowOpenLeases(self.sessions[i]));
        }
        let (mut gone, live) = std::mem::take(&mut self.open)
            .into_iter()
            .partition::<Vec<_>, _>(|f| f.session == dead);
        self.open = live;
        let (dead_too, live) = std::mem::take(&mut self.unnamed)
            .into_iter()
            .partition::<Vec<_>, _>(|f| f.session == dead);
        self.unnamed = live;
        for f in &dead_too {
            assert!(
                self.w.read().attr_and_is_incomplete(f.inode).is_err(),
                "it is deleted with its session"
            );
        }
        for f in &mut gone {
            if !self.foreign && self.w.read().attr_and_is_incomplete(f.inode).is_ok() {
                let bytes = self.bytes();
                let _ = self.w.write_once(f, 0, &bytes);
            }
        }
        self.forget_gone();
    }

    pub(crate) fn steps(&mut self, steps: usize) {
        for step in 0..steps {
            if self.has_open_leases && step % 11 == 0 {
                self.w.reap();
            }
            if self.links > 0.0 && self.rng.random_bool(self.links) {
                self.link_step();
            }
            if self.puts && self.rng.random_bool(0.08) {
                self.put_step();
            }
            if self.jobs > 0.0 && self.rng.random_bool(self.jobs) {
                self.job_step();
            }
            match self.rng.random_range(0..100) {
                0..15 if self.few => self.recurring_step(),
                0..45 if !self.few => self.client_step(),
                0..45 => self.leader_step(),
                45..98 => self.leader_step(),
                98 if self.foreign => self.write_from_outside(),
                _ if !self.foreign && self.rng.random_bool(0.5) => self.session_dies(),
                _ => {}
            }
            if !self.foreign {
                self.check_replacements();
            }
        }
    }

    /// R24: if a group may get a replacement, S3 has every acknowledged byte of the group. The
    /// table that decides this must agree with the inodes.
    pub(crate) fn check_replacements(&mut self) {
        let r = self.w.read();
        for (inode, want) in &self.w.expected {
            let Ok(grant) = r.make_read_grant_for_leader(*inode) else { continue };
            let pg = PgId::of_stripe(*inode, StripeIndex(0), PgCount::new(64));
            let held = r
                .dirty_inodes_only_on_lost_member(pg, u64::MAX, None, usize::MAX)
                .expect("readable");
            let may = grant.write_offset_limit > 0
                && grant.write_generation > grant.layout.last_flushed_generation;
            assert_eq!(held.contains(inode), may, "{inode}: the table is wrong");
            assert_eq!(r.can_replace_member_without_loss(pg, u64::MAX), Ok(held.is_empty()));
            if held.contains(inode) {
                continue;
            }
            self.clean += 1;
            let mut seen = match &grant.layout.backing_object {
                None => grant.layout.inline_data.0.clone(),
                Some(b) => {
                    let o = self.w.bucket.objects.get(&b.key).filter(|o| o.etag == b.etag);
                    let o = o.unwrap_or_else(|| panic!("{inode}: its object is missing"));
                    o.body[..b.valid_bytes() as usize].to_vec()
                }
            };
            seen.resize(want.len(), 0);
            assert!(seen == *want, "{inode}: a replacement would serve {seen:?}, not {want:?}");
        }
    }

    /// Abandons the only node, with all its data.
    pub(crate) fn abandon(&mut self, store: u128) {
        self.end_delegations();
        let node = self.node.expect("registered");
        let w = &mut self.w;
        let cut_off = w.read().last_applied_command_sequence().expect("readable");
        let held = |w: &World| -> BTreeSet<InodeId> {
            let of = |pg| {
                w.read()
                    .dirty_inodes_only_on_lost_member(PgId(pg), cut_off, None, usize::MAX)
                    .expect("readable")
            };
            (0..64).flat_map(of).collect()
        };
        let mut had = BTreeMap::new();
        w.node.clear();
        for t in std::mem::take(&mut w.begun) {
            w.done(Command::FlushAbort(vec![t.inode]));
        }
        let all_names = w.tree();
        let names: BTreeMap<InodeId, String> = all_names.iter().cloned().collect();
        let mut given_up = BTreeMap::new();
        let mut rounds = 0..200;
        while !held(w).is_empty() {
            rounds.next().expect("the files are given up in the end");
            let inodes: Vec<InodeId> = held(w).into_iter().collect();
            let refused =
                w.apply(Command::RemoveNode { node, command_sequence_at_lease_end: cut_off });
            assert!(matches!(refused, CommandReply::Refused(_)), "{inodes:?} would be lost");
            for id in &inodes {
                let FileLayout { backing_object: base, inline_data, .. } =
                    w.read().make_read_grant_for_leader(*id).expect("there").layout;
                let told = w
                    .read()
                    .preview_file_data_loss(*id, ebb_namespace::SmallFileBytes::Keep)
                    .expect("readable");
                let Some(told) = told else {
                    assert_eq!((w.attr(*id).size, &base), (0, &None), "it isn't reported");
                    given_up.insert(*id, (None, Some(Vec::new())));
                    continue;
                };
                let inline_bytes = Some(inline_data.0.len() as u64).filter(|bytes| *bytes > 0);
                match base.as_ref().map(|b| b.length).or(inline_bytes) {
                    Some(own) => assert_eq!(told.recoverable_size_bytes, Some(own)),
                    None => assert!(
                        told.recoverable_size_bytes.is_none()
                            || w.bucket.objects.contains_key(&names[id]),
                        "its key has no object"
                    ),
                }
                given_up.insert(*id, (base, inline_bytes.map(|_| inline_data.0)));
            }
            had.extend(inodes.iter().map(|id| (*id, w.xattrs(*id))));
            // This run has no order in the bucket, so it sends the deletes that R283 waits for.
            let keep = ebb_namespace::SmallFileBytes::Keep;
            if w.read().has_delete_after(&inodes, keep).expect("readable") {
                w.pass_time();
                w.run_final_checks();
                w.begin_deletes(10_000);
            }
            w.done(Command::AbandonInodes { node, command_sequence_at_lease_end: cut_off, inodes });
            // Settles the uploads in flight.
            w.crash_leader();
            w.look_up_keys();
            w.end_removals();
        }
        // A lost request may still overwrite an object that a file went back to, which is an
        // outside change of that file. Here no request does so from now on; the next comparison
        // finds earlier ones.
        while !w.zombies.is_empty() {
            w.zombie_acts(0, false);
        }
        given_up.retain(|id, _| w.read().attr_and_is_incomplete(*id).is_err());
        w.expected.retain(|id, _| !given_up.contains_key(id));
        // Each name of a lost file may go back to an object of its own.
        let mut seen = std::collections::BTreeSet::new();
        for (id, key) in &all_names {
            let Some((base, inline_data)) = given_up.get(id).cloned() else { continue };
            let (new, _) = w.tree().into_iter().find(|(_, k)| k == key).expect("the name stays");
            if !seen.insert(new) {
                continue;
            }
            self.given_up += 1;
            let at_its_key = w
                .read()
                .make_read_grant_for_leader(new)
                .ok()
                .and_then(|grant| grant.layout.backing_object);
            match base.or(at_its_key.filter(|b| b.key == *key && inline_data.is_none())) {
                Some(b) => {
                    let o = w.bucket.objects[&b.key].clone();
                    if o.etag == b.etag {
                        let found = (new, o.etag.clone(), attrs_of(&o));
                        w.done(Command::SetIngestAttrs(vec![found]));
                    } else {
                        assert!(
                            w.read().is_dangling_s3_request(&b.key, o.nonce.expect("ours")).is_ok()
                        );
                        let object_lineage =
                            w.read().attr_and_is_incomplete(new).expect("there").0.object_lineage;
                        let (attrs, size) = (attrs_of(&o), o.body.len() as u64);
                        let new_object =
                            Some(ForeignS3Object { etag: o.etag.clone(), size, attrs });
                        let (inode, old_etag) = (new, Some(b.etag));
                        w.done(Command::Adopt(vec![(
                            b.key,
                            OutsideChangeToS3Object { inode, object_lineage, old_etag, new_object },
                        )]));
                    }
                    assert_eq!(w.attr(new).size, o.body.len() as u64);
                    w.expected.insert(new, o.body);
                }
                None if let Some(bytes) = inline_data => drop(w.expected.insert(new, bytes)),
                None => {
                    let s = self.sessions[0];
                    for mode in [READ, WRITE] {
                        let refused = w.open(s, new, mode);
                        assert!(matches!(refused, Err(FsError::Io(_))), "{key}: {refused:?}");
                    }
                    assert!(!w.attr(new).is_dirty);
                    assert_eq!(w.xattrs(new), had[id]);
                    self.lost.push(new);
                }
            }
        }
        w.done(Command::RemoveNode { node, command_sequence_at_lease_end: cut_off });
        let map = w.read().cluster_map().expect("readable");
        assert!(map.nodes.is_empty() && map.pgs.iter().all(|g| g.members.is_empty()));
        let again = w.apply(register(store));
        assert!(matches!(again, CommandReply::Node(Err(FsError::NotPermitted(_)))), "{again:?}");
        self.open.retain(|f| w.read().attr_and_is_incomplete(f.inode).is_ok());
        self.register(store + 1);
    }

    /// Registers a node that gets every group.
    pub(crate) fn register(&mut self, store: u128) {
        let CommandReply::Node(Ok(node)) = self.w.apply(register(store)) else { panic!("refused") };
        for pg in (0..64).map(PgId) {
            let from = self.w.read().cluster_map().expect("readable").pgs[usize::from(pg.0)].epoch;
            let members = vec![CoreRef { node, core: CoreId(0) }];
            self.w.done(Command::SetPg { pg, from, members });
        }
        self.node = Some(node);
    }

    /// Another program replaces or deletes the object of a clean file, which may be open.
    pub(crate) fn write_from_outside(&mut self) {
        let files: Vec<_> = self
            .w
            .tree()
            .into_iter()
            .filter(|(_, k)| !k.ends_with('/') && self.w.bucket.objects.contains_key(k))
            .filter(|(i, k)| {
                // Not the object of a moved inode: losing it means EIO, which other tests cover.
                let owner = self.w.read().inode_backed_by_s3_key(k).expect("readable");
                let a = self.w.attr(*i);
                owner == Some(*i) && !a.is_dirty
            })
            .collect();
        let Some((inode, key)) = files.choose(&mut self.rng).cloned() else { return };
        let r = self.w.read().s3_revalidation_info(inode).expect("readable").expect("clean");
        if self.w.attr(inode).nlink == 1 && self.rng.random_bool(0.2) {
            self.w.bucket.objects.remove(&key);
            let (object_lineage, old_etag) = (r.object_lineage, Some(r.expected_etag));
            self.w.done(Command::Adopt(vec![(
                r.s3_key,
                OutsideChangeToS3Object { inode, object_lineage, old_etag, new_object: None },
            )]));
            self.w.expected.remove(&inode);
            return;
        }
        let bytes = [self.bytes(), vec![9; 12]].concat();
        let etag = self.w.bucket.foreign_put(&key, &bytes[..12]);
        if self.rng.random_bool(0.3) {
            let xattrs = vec![(b"user.theirs".to_vec(), bytes.clone())];
            self.w.bucket.objects.get_mut(&key).expect("put").xattrs = xattrs;
        }
        if self.rng.random_bool(0.5) {
            // The change is found at once, or else by the next flush, if there is one.
            let attrs = attrs_of(&self.w.bucket.objects[&key]);
            let new_object = Some(ForeignS3Object { etag, size: 12, attrs });
            self.w.done(Command::Adopt(vec![(
                r.s3_key,
                OutsideChangeToS3Object {
                    inode,
                    object_lineage: r.object_lineage,
                    old_etag: Some(r.expected_etag),
                    new_object,
                },
            )]));
            self.w.expected.insert(inode, bytes[..12].to_vec());
        } else {
            // The file is overwritten completely at once, so it needs no base.
            self.end_delegations();
            let s = self.session();
            if let Ok(mut f) = self.w.open(s, inode, WRITE) {
                let _ = self.w.write(&mut f, 0, &[self.byte; 12]);
                self.w.close(f).expect("a release never fails");
            }
        }
    }
}
