//! Inode evictions, and late replies of the bucket, among clients, flushes and faults (R199 to
//! R202). No evicted file is lost, hidden, or replaced by an older version.

use super::run::Run;
use super::{adopt_foreign_objects, finish};
use crate::common::*;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::command::{AbsentNames, CommandReply};
use ebb_metaplane_protocol::op::{Op, OpenMode};
use ebb_namespace::{ListingGoal, MemKv, NamespaceStateMachine};
use rand::RngExt;

/// A rule that is taken out: the leader claims that a late reply of the bucket is fresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Break {
    /// A page, or a HEAD that found an object (R200).
    LateImport,
    /// A HEAD that found nothing, before a create (R201).
    LateAbsence,
}

struct Evictions {
    r: Run,
    broken: Option<Break>,
    /// Replies that are on their way, each with the name that its HEAD asked for.
    replies: Vec<(S3Read, &'static str)>,
    evicted: usize,
    refused: usize,
}

impl Evictions {
    fn evict_some(&mut self) {
        let r = &mut self.r;
        let mut inodes = Vec::from_iter(r.w.expected.keys().copied());
        inodes.retain(|_| r.rng.random_bool(0.7));
        let contents = r.w.expected.clone();
        let keys = r.w.tree();
        for inode in r.w.evict(&inodes) {
            let (_, key) = keys.iter().find(|(id, _)| *id == inode).expect("it had a name");
            assert_eq!(r.w.bucket.objects[key].body, contents[&inode], "{key} loses bytes");
            assert!(r.open.iter().all(|f| f.inode != inode), "{key} is open");
            self.evicted += 1;
        }
        r.forget_gone();
    }

    fn send_request(&mut self) {
        let r = &mut self.r;
        let (dir, name) = (if r.rng.random() { InodeId::ROOT } else { r.dir() }, r.name());
        let keys = r.rng.random_range(1..6);
        let reply = match r.rng.random_range(0..4) {
            0 => r.w.send_list(dir, ListingGoal::Complete, keys),
            1 => r.w.send_list(dir, ListingGoal::NamesAfter(name.as_bytes()), keys),
            _ => r.w.send_head(dir, name.as_bytes()),
        };
        self.replies.extend(reply.map(|reply| (reply, name)));
    }

    fn take_reply(&mut self) {
        let r = &mut self.r;
        let (mut reply, name) = self.replies.swap_remove(r.rng.random_range(0..self.replies.len()));
        let is_absence = reply.page.is_none() && reply.entries.is_empty();
        if self.broken == Some(if is_absence { Break::LateAbsence } else { Break::LateImport }) {
            reply.sequence = r.w.sequence();
        }
        if !is_absence {
            self.refused += usize::from(!r.w.import(reply));
            return;
        }
        let open = OpenMode::default();
        let (parent, name, session) = (reply.dir, name.into(), r.session());
        let create =
            Op::Create { parent, name, mode: 0o644, uid: 0, gid: 0, exclusive: true, open };
        let absent = AbsentNames { added_name_absent_at: reply.sequence, ..AbsentNames::default() };
        match r.w.op_once(session, create, absent) {
            Ok(ebb_metaplane_protocol::command::OpOutcome::Opened { attr, handle, .. }) => {
                r.w.expected.insert(attr.inode, Vec::new());
                r.w.op(session, Op::Release { handles: vec![handle] }).expect("closed");
            }
            result => self.refused += usize::from(is_again(&result)),
        }
    }

    /// Each file is evicted or known, and its directory counts exactly the evicted ones.
    fn check(&self) {
        let w = &self.r.w;
        w.check_evicted();
        let dirs = w.tree().into_iter().filter(|(_, key)| key.ends_with('/')).map(|(id, _)| id);
        for dir in dirs.chain([InodeId::ROOT]).filter(|_| !self.r.foreign) {
            let evicted = w.evicted.keys().filter(|(parent, _)| *parent == dir).count() as u64;
            assert_eq!(w.read().evicted_file_count(dir), Ok(Some(evicted)), "{dir}");
        }
    }

    fn run(seed: u64, broken: Option<Break>) -> Self {
        let mut r = Run::new(seed, seed % 4 == 1);
        r.few = seed % 4 == 2;
        r.links = if seed % 8 == 3 { 0.02 } else { 0.0 };
        r.w.lists_for_ops = true;
        let mut it = Self { r, broken, replies: Vec::new(), evicted: 0, refused: 0 };
        for step in 1..=240 {
            it.r.steps(2);
            if step % 20 == 0 {
                // Otherwise few files are ever clean and closed.
                finish(&mut it.r);
                it.evict_some();
            }
            match it.r.rng.random_range(0..10) {
                0 => it.evict_some(),
                1..4 => it.send_request(),
                4 | 5 if !it.replies.is_empty() => it.take_reply(),
                _ => {}
            }
            it.check();
        }
        finish(&mut it.r);
        it
    }
}

#[test]
fn evicted_files_stay_in_the_bucket_and_return_as_they_went() {
    let (mut evicted, mut refused) = (0, 0);
    for seed in seeds_by_form(20, 600) {
        println!("seed {seed}");
        let it = Evictions::run(seed, None);
        (evicted, refused) = (evicted + it.evicted, refused + it.refused);
        let mut r = it.r;
        let (loaded, replies) = load(&dump(&r.w.kv, 100), 100);
        assert!(replies.iter().all(|reply| *reply == CommandReply::Done), "{replies:?}");
        assert_eq!(check(&loaded), []);
        r.w.list_all_below(InodeId::ROOT);
        assert!(r.w.evicted.is_empty(), "a complete listing lacks {:?}", r.w.evicted.keys());
        adopt_foreign_objects(&mut r);
        r.w.check_bucket();
        let mut other = MemKv::default();
        for entry in &r.w.log {
            NamespaceStateMachine::apply_log_entry(&mut other, entry);
        }
        assert!(other == r.w.kv, "two voters differ");
    }
    println!("{evicted} files evicted, {refused} late replies refused");
    assert!(evicted > 100 && refused > 20 || std::env::var("EBB_SEED").is_ok());
}

#[test]
fn without_the_checks_of_late_replies_an_evicted_file_is_hidden() {
    for rule in [Break::LateImport, Break::LateAbsence] {
        let fails = |seed: &u64| {
            std::panic::catch_unwind(|| Evictions::run(*seed, Some(rule)).evicted).is_err()
        };
        let seed = (0..400).find(fails).unwrap_or_else(|| panic!("{rule:?} is not noticed"));
        println!("{rule:?} is noticed with seed {seed}");
        Evictions::run(seed, None);
    }
}
