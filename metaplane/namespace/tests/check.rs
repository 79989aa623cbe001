//! Checks of states with one damaged record, and the results of the repairs. All other tests check
//! after every command that a sound state has no findings (`crate::common::World::apply`).

use crate::common::{World, check, dump, seeds};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::FileKind;
use ebb_metaplane_protocol::check::{FsckFinding, Invariant, Repair};
use ebb_metaplane_protocol::command::{Command, CommandReply, LogEntry};
use ebb_metaplane_protocol::dump::{DumpLoadStep, DumpRecord};
use ebb_metaplane_protocol::lock::{LockMode, RangeLockRequest};
use ebb_metaplane_protocol::op::{FileReplaceCondition, Op};
use ebb_metaplane_protocol::{FsError, Query, QueryReply, UnixNanos};
use ebb_namespace::{MemKv, NamespaceStateMachine, StateReader};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

/// A state with records in every table that a bucket, clients and a flusher fill.
fn world() -> World {
    let mut w = World::new();
    let s = w.session();
    let root = InodeId::ROOT;
    let a = w.mkdir(s, root, "a").expect("made");
    let b = w.mkdir(s, a, "b").expect("made");
    w.mkdir(s, b, "empty").expect("made");
    for (dir, name) in [(root, "one"), (root, "stays"), (a, "two"), (b, "three")] {
        w.put_file(s, dir, name, name.as_bytes());
    }
    w.settle_all();
    // One delete that is remembered, and one that is due.
    w.unlink(s, a, "two").expect("unlinked");
    w.settle_all();
    w.unlink(s, root, "one").expect("unlinked");
    // Open files, with a name and without one.
    let mut f = w.create(s, b, "dirty").expect("made");
    w.write(&mut f, 0, b"not in S3").expect("written");
    for (owner, first_byte) in [(1, 0), (2, 50)] {
        let lock = RangeLockRequest {
            owner,
            first_byte,
            last_byte: first_byte + 9,
            mode: LockMode::Exclusive,
            pid: 3,
        };
        let inode = f.grant.inode;
        w.op(s, Op::Lock { inode, file: 1, lock, wait: false }).expect("locked");
    }
    for (inode, value) in [(f.inode, "one"), (a, "two")] {
        w.set_xattr(inode, "user.a", Some(value.as_bytes())).expect("set");
    }
    let mut f = w.create(s, a, "gone").expect("made");
    w.write(&mut f, 0, b"bytes").expect("written");
    w.unlink(s, a, "gone").expect("unlinked");
    w.rename(s, (a, "b"), (root, "c")).expect("renamed");
    let v = w.mkdir(s, root, "volume").expect("made");
    w.put_file(s, v, "counted", b"bytes");
    w.volume("volume", 1 << 30, 1_000).expect("made");
    w.stamp_all();
    // Further names: one that is stored, and two of a file that isn't.
    w.link(s, w.lookup(root, "stays").expect("there").inode, a, "too").expect("linked");
    w.settle_all();
    let twice = w.put_file(s, root, "twice", b"written");
    w.link(s, twice, a, "again").expect("linked");
    w.link(s, twice, root, "more").expect("linked");
    w.put(s, root, "inline", &[1; 3_000], FileReplaceCondition::Nothing).expect("put");
    // A store in flight.
    let new = w.put_file(s, a, "new", b"being stored");
    w.begin_flush(vec![new], false);
    let ticket = w.begun.pop().expect("begun");
    let plan = w.seal(&ticket);
    w.take_plan(new, plan);
    w
}

fn repair(kv: &mut MemKv, findings: &[FsckFinding]) {
    let repairs: Vec<Repair> = findings.iter().filter_map(|f| f.repair.clone()).collect();
    let entry =
        LogEntry { leader_time: UnixNanos(1 << 40), commands: vec![Command::Repair(repairs)] };
    assert_eq!(
        NamespaceStateMachine::apply_log_entry(kv, &entry),
        [CommandReply::Done],
        "{findings:#?}"
    );
}

/// Paths of all reachable inodes, with their kinds.
fn tree(kv: &MemKv) -> BTreeMap<String, (InodeId, FileKind)> {
    let (mut found, mut todo) = (BTreeMap::new(), vec![(String::new(), InodeId::ROOT)]);
    while let Some((path, dir)) = todo.pop() {
        let q = Query::ReadDir { inode: dir, after: Vec::new(), limit: 1000 };
        let Ok(QueryReply::Page { entries, .. }) = NamespaceStateMachine::answer_query(kv, &q)
        else {
            continue;
        };
        for e in entries {
            let path = format!("{path}/{}", String::from_utf8_lossy(&e.name));
            if e.attr.kind == FileKind::Directory && found.len() < 100 {
                todo.push((path.clone(), e.attr.inode));
            }
            found.insert(path, (e.attr.inode, e.attr.kind));
        }
    }
    found
}

/// Repairs until no finding has a repair. Returns the remaining findings.
fn check_and_repair(kv: &mut MemKv) -> Vec<FsckFinding> {
    for _ in 0..20 {
        let findings = check(kv);
        if findings.iter().all(|f| f.repair.is_none()) {
            return findings;
        }
        repair(kv, &findings);
    }
    panic!("repairs don't end: {:#?}", check(kv));
}

/// Deletes each record in turn. Records that follow from others are made again, and no named inode
/// is lost. If a record has the only copy of its information, the loss is found or harmless.
#[test]
fn each_lost_record_is_found_and_derived_ones_are_made_again() {
    let w = world();
    assert_eq!(check(&w.kv), []);
    let before = tree(&w.kv);
    let (mut rules, mut tables) = (BTreeSet::new(), BTreeSet::new());
    // What only these tables say: an inode, a session, a handle's records, the replies, the map.
    for k in w.kv.0.keys() {
        let mut kv = w.kv.clone();
        kv.0.remove(k);
        let findings = check(&kv);
        rules.extend(findings.iter().map(|f| f.invariant));
        let silent = match k[0] {
            // Old deletes, the process of a session, settings, and counters that are still above
            // all numbers in use.
            b'n' | b'X' | b'W' | b'V' | b'Z' | b'K' => true,
            // Only a scope's spans of removed files have no second record.
            b'F' => k[1] == b'r',
            b'M' => findings.is_empty(),
            // The renamed directory is about to be stored again, so its old object needn't have an
            // owner.
            b'B' => &k[1..] == b"a/b/",
            _ => false,
        };
        assert!(silent || !findings.is_empty(), "no finding without {}", k.escape_ascii());
        if !findings.is_empty() {
            tables.insert(char::from(k[0]));
        }
        if k[0] == b'P' || (k[0] == b'I' && k[1..] == InodeId::ROOT.0.to_be_bytes()) {
            continue;
        }
        let mut left = check_and_repair(&mut kv);
        // The number of groups is stored twice, and it isn't known which one is right.
        left.retain(|f| f.invariant != Invariant::Map);
        assert!(left.is_empty(), "without {}: {left:#?}", k.escape_ascii());
        let lost = (k[0] == b'I').then(|| u64::from_be_bytes(k[1..9].try_into().expect("an id")));
        let reached: BTreeSet<InodeId> = tree(&kv).values().map(|(id, _)| *id).collect();
        for (path, (id, _)) in &before {
            assert!(
                reached.contains(id) || lost == Some(id.0),
                "{path} is lost without {}",
                k.escape_ascii()
            );
        }
    }
    println!("rules that noticed: {rules:?}; tables: {tables:?}");
    assert!(tables.is_superset(&"BCDEGHIMOPQRShrtTvx".chars().collect()), "{tables:?}");
}

/// The object of a further name is a copy of the file, and may be the last one.
#[test]
fn a_repair_keeps_the_object_of_a_link_whose_file_is_lost() {
    let mut w = World::new();
    let s = w.session();
    let file = w.put_file(s, InodeId::ROOT, "file", b"bytes");
    w.link(s, file, InodeId::ROOT, "link").expect("linked");
    w.settle_all();
    let mut kv = w.kv.clone();
    kv.0.remove(&[&b"I"[..], &file.0.to_be_bytes()].concat()).expect("the file's record");
    assert_eq!(check_and_repair(&mut kv), []);
    assert_eq!(StateReader(&kv).s3_keys_awaiting_delete(None, 9), Ok(Vec::new()));
}

/// Returns a state with 21 directories, whose root's link count is damaged, and the sound one.
fn root_without_links(version: ProtocolVersion) -> (MemKv, MemKv) {
    let mut w = World::format_in_version(false, version);
    let s = w.session();
    (0..21).for_each(|n| _ = w.mkdir(s, InodeId::ROOT, &format!("d{n}")));
    let mut kv = w.kv.clone();
    let root = kv.0.get_mut(&[&b"I"[..], &InodeId::ROOT.0.to_be_bytes()].concat()).expect("a root");
    let at = root.windows(4).position(|word| word == 23u32.to_le_bytes()).expect("its link count");
    root[at] = 0;
    assert_eq!(root_link_count(&kv), Ok(0));
    (kv, w.kv.clone())
}

fn root_link_count(kv: &MemKv) -> Result<u32, FsError> {
    StateReader(kv).attr_and_is_incomplete(InodeId::ROOT).map(|(attr, _)| attr.nlink)
}

#[test]
fn a_repair_keeps_a_root_whose_link_count_is_zero() {
    let (mut kv, sound) = root_without_links(ProtocolVersion::NEWEST);
    assert_eq!(StateReader(&kv).check_may_repair(), Ok(()));
    assert_eq!(check_and_repair(&mut kv), []);
    assert_eq!((root_link_count(&kv), tree(&kv)), (Ok(23), tree(&sound)));
}

#[test]
fn version_2_refuses_repairs_only_while_the_root_is_damaged() {
    let (damaged, sound) = root_without_links(ProtocolVersion(2));
    let refusal = StateReader(&damaged).check_may_repair().expect_err("refused");
    assert!(refusal.to_string().contains("ebb upgrade finish"), "{refusal}");
    assert_eq!(StateReader(&sound).check_may_repair(), Ok(()));
}

/// Voters of release 0.2.0 apply the same repair, and must get the same state (V6).
#[test]
#[should_panic(expected = "the root is deleted")]
fn version_2_repairs_that_root_as_its_release_does() {
    let (mut kv, _) = root_without_links(ProtocolVersion(2));
    let findings = check(&kv);
    repair(&mut kv, &findings);
    assert!(root_link_count(&kv).is_ok(), "the root is deleted");
}

/// Exchanges values, changes names and lowers counters. The repairs must lead to a sound tree with
/// every inode, or leave findings.
#[test]
fn damage_ends_as_a_sound_state() {
    for seed in seeds(300) {
        let mut rng = StdRng::seed_from_u64(seed);
        let w = world();
        let mut kv = w.kv.clone();
        let inodes = |kv: &MemKv| -> BTreeSet<Vec<u8>> {
            kv.0.keys().filter(|k| k[0] == b'I').cloned().collect()
        };
        let before = inodes(&kv);
        for _ in 0..rng.random_range(1..4) {
            let keys: Vec<Vec<u8>> = kv.0.keys().cloned().collect();
            let k = keys.choose(&mut rng).expect("not empty").clone();
            let of_table: Vec<&Vec<u8>> = keys.iter().filter(|o| o[0] == k[0]).collect();
            let other = (*of_table.choose(&mut rng).expect("itself")).clone();
            match rng.random_range(0..4) {
                0 if k[0] != b'I' && k[0] != b'P' => {
                    kv.0.remove(&k);
                }
                // Inodes have their number in the record, and there is only one map.
                1 if k[0] != b'I' => {
                    let v = kv.0[&other].clone();
                    kv.0.insert(k, v);
                }
                2 if k[0] == b'M' => {
                    kv.0.insert(k, rng.random_range(0..9u64).to_le_bytes().to_vec());
                }
                3 if !b"MPI".contains(&k[0]) && k.len() > 1 => {
                    let mut new = k.clone();
                    let at = rng.random_range(1..new.len());
                    new[at] ^= 1;
                    let v = kv.0[&k].clone();
                    kv.0.insert(new, v);
                }
                _ => {}
            }
        }
        println!("seed {seed}");
        let left = check_and_repair(&mut kv);
        let unreadable =
            |f: &FsckFinding| f.invariant == Invariant::Readable || f.invariant == Invariant::Map;
        assert!(left.iter().all(unreadable), "seed {seed}: {left:#?}");
        let after = inodes(&kv);
        let reached = tree(&kv).len();
        for gone in before.difference(&after) {
            let id = InodeId(u64::from_be_bytes(gone[1..9].try_into().expect("an id")));
            let had_name = w.read().attr_and_is_incomplete(id).expect("it was there").0.nlink > 0;
            assert!(!had_name, "seed {seed}: inode {id} was deleted");
        }
        assert!(reached <= after.len(), "seed {seed}: an inode has two names");
    }
}

/// A late or repeated repair changes nothing that is right.
#[test]
fn repairs_of_sound_records_change_nothing() {
    let w = world();
    let mut all = Vec::new();
    for (k, v) in &w.kv.0 {
        let id = || u64::from_be_bytes(k[1..9].try_into().expect("an id"));
        all.extend(match k[0] {
            b'I' => {
                let id = InodeId(id());
                vec![Repair::Derive(id), Repair::Orphan(id), Repair::Dirty(id), Repair::Flush(id)]
            }
            b'E' => vec![Repair::Name(InodeId(id()), k[9..].to_vec())],
            b'H' => vec![Repair::Handle(HandleId(id()))],
            b'S' => vec![Repair::Session(SessionId(id()))],
            b'T' => vec![Repair::Tombstone(String::from_utf8_lossy(&k[1..]).into_owned())],
            b'K' => vec![Repair::Key(String::from_utf8_lossy(&k[1..]).into_owned())],
            b'Q' => vec![Repair::Usage { volume: VolumeId(id()), by: [1; 5], repairs: 7 }],
            b'M' if v.len() == 8 => vec![Repair::AtLeast(k[1], 0)],
            _ => vec![Repair::Record(k.clone())],
        });
    }
    // For an earlier state: this repair was already made.
    all.push(Repair::Count { counter: 8, by: 5, repairs: 7 });
    assert!(all.len() > 60, "{}", all.len());
    let mut kv = w.kv.clone();
    let findings: Vec<FsckFinding> = all
        .into_iter()
        .map(|r| FsckFinding {
            invariant: Invariant::Readable,
            description: String::new(),
            repair: Some(r),
        })
        .collect();
    repair(&mut kv, &findings);
    for (k, v) in &w.kv.0 {
        // Sequence, clock, and the number of repairs.
        let steps = k[0] == b'M' && [0, 1, 29].contains(&k[1]);
        assert!(steps || kv.0.get(k) == Some(v), "{} changed", k.escape_ascii());
    }
    assert!(kv.0.len() <= w.kv.0.len() + 1, "something was added");
    assert_eq!(check(&kv), []);
    assert!(StateReader(&kv).is_formatted().expect("readable"));
}

/// While a dump is loaded, no client can connect, and invalid records change nothing.
#[test]
fn a_load_is_for_an_empty_namespace_and_refuses_nonsense() {
    let w = world();
    let records = dump(&w.kv, 100);
    let apply = |kv: &mut MemKv, command| {
        NamespaceStateMachine::apply_log_entry(
            kv,
            &LogEntry { leader_time: UnixNanos(9), commands: vec![command] },
        )
        .remove(0)
    };
    let refused = |reply: CommandReply, words: &str| match reply {
        CommandReply::Refused(why) => assert!(why.contains(words), "{why}"),
        other => panic!("{other:?}"),
    };
    let mut kv = w.kv.clone();
    let begin = || Command::Load(DumpLoadStep::Begin, Vec::new());
    refused(apply(&mut kv, begin()), "names already");
    refused(
        apply(&mut kv, Command::Load(DumpLoadStep::Records, records.clone())),
        "no load has begun",
    );
    let mut kv = World::new().kv;
    assert_eq!(apply(&mut kv, begin()), CommandReply::Done);
    let open = Command::OpenSession {
        client: 1,
        label: String::new(),
        holder: None,
        sessions_max: u64::MAX,
    };
    let reply = apply(&mut kv, open.clone());
    assert!(matches!(&reply, CommandReply::Session(Err(FsError::NotPermitted(_)))), "{reply:?}");
    let file = records.iter().find(|r| r.kind == FileKind::File).expect("a file").clone();
    for (path, words) in [
        ("no/such/dir", "not before it"),
        ("..", "not a name"),
        ("a\0b", "NUL"),
        (".ebb", "reserved"),
        (&"x".repeat(256), "too long"),
        ("stays/below a file", "not in a directory"),
    ] {
        let mut stays = file.clone();
        (stays.path, stays.object) = ("stays".into(), None);
        let bad = DumpRecord { path: path.to_owned(), ..file.clone() };
        let before = kv.clone();
        assert_eq!(
            apply(&mut kv, Command::Load(DumpLoadStep::Records, vec![stays])),
            CommandReply::Done
        );
        refused(apply(&mut kv, Command::Load(DumpLoadStep::Records, vec![bad])), words);
        assert_eq!(check(&kv), [], "{path}");
        assert!(kv.0.len() >= before.0.len());
    }
    assert_eq!(apply(&mut kv, Command::Load(DumpLoadStep::End, Vec::new())), CommandReply::Done);
    assert!(matches!(apply(&mut kv, open), CommandReply::Session(Ok(_))));
    refused(apply(&mut kv, begin()), "names already");
}
