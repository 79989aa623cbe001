//! Remembered replies, session leases, and checks of changes to the cluster map.

use crate::common::*;
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::command::{Command, CommandReply};
use ebb_metaplane_protocol::op::{HANDLES_PER_RELEASE_MAX, Op, OpenMode};
use ebb_metaplane_protocol::{FsError, NodeCall};

fn mkdir(name: &str) -> Op {
    Op::Mkdir { parent: InodeId::ROOT, name: name.into(), mode: 0o755, uid: 0, gid: 0 }
}
fn client(session: SessionId, sequence: u64, below: u64, op: Op) -> Command {
    Command::Client {
        session,
        sequence: Sequence(sequence),
        lowest_unanswered_sequence: Sequence(below),
        op,
        absent_names: Default::default(),
    }
}

#[test]
fn a_retry_gets_the_first_answer_and_an_unknown_old_one_is_never_done() {
    let mut w = World::new();
    let s = w.session();
    let first = w.apply(client(s, 5, 0, mkdir("d")));
    assert_eq!(w.apply(client(s, 5, 0, mkdir("d"))), first);
    // An error is remembered, too: the retry gets it although the name is free by now.
    let refused = w.apply(client(s, 6, 0, mkdir("d")));
    assert_eq!(refused, CommandReply::Op(Err(FsError::Exists)));
    w.op(s, Op::Rmdir { parent: InodeId::ROOT, name: b"d".to_vec(), caller_uid: None })
        .expect("rmdir");
    assert_eq!(w.apply(client(s, 6, 0, mkdir("d"))), refused);
    // Sequences may arrive out of order. Below the confirmed ones, all are refused as too old.
    w.apply(client(s, 9, 8, mkdir("e")));
    assert_eq!(w.apply(client(s, 7, 0, mkdir("f"))), CommandReply::Op(Err(FsError::TooOld)));
    assert_eq!(w.apply(client(s, 5, 0, mkdir("d"))), CommandReply::Op(Err(FsError::TooOld)));
    assert_eq!(w.names(InodeId::ROOT), ["e"]);
}

#[test]
fn remembered_replies_are_bounded() {
    let mut w = World::new();
    let s = w.session();
    let max = ebb_namespace::limits::CACHED_REPLIES_PER_SESSION_MAX;
    for i in 1..=max {
        w.apply(client(s, i, 0, Op::Release { handles: vec![HandleId(0)] }));
    }
    let CommandReply::Op(r) = w.apply(client(s, max + 1, 0, mkdir("d"))) else { panic!("an op") };
    assert!(is_again(&r));
    let CommandReply::Op(r) = w.apply(client(s, max + 1, max, mkdir("d"))) else { panic!("an op") };
    r.expect("there is room after the client confirmed replies");
}

#[test]
fn the_oldest_request_is_taken_when_there_is_no_room_for_replies() {
    let mut w = World::new();
    let s = w.session();
    for i in 2..=ebb_namespace::limits::CACHED_REPLIES_PER_SESSION_MAX + 1 {
        w.apply(client(s, i, 1, Op::Release { handles: vec![HandleId(0)] }));
    }
    let CommandReply::Op(r) = w.apply(client(s, 1, 1, mkdir("d"))) else { panic!("an op") };
    r.expect("its client can confirm nothing before");
}

#[test]
fn the_limit_of_sessions_is_that_of_the_command_and_spares_known_clients() {
    let mut w = World::new();
    let mut open = |client, sessions_max| {
        let (label, holder) = (String::new(), None);
        match w.apply(Command::OpenSession { client, label, holder, sessions_max }) {
            CommandReply::Session(opened) => opened,
            other => panic!("{other:?}"),
        }
    };
    let first = open(101, 1).expect("there is room");
    assert!(matches!(open(102, 1), Err(FsError::TooManyClients(_))));
    assert_eq!(open(101, 1), Ok(first));
    open(102, 2).expect("another leader has a higher limit");
}

#[test]
fn sessions_are_found_again_and_leave_nothing() {
    let mut w = World::new();
    let before = w.read().namespace_status().expect("readable");
    let open =
        Command::OpenSession { client: 9, label: "h".into(), holder: None, sessions_max: u64::MAX };
    let CommandReply::Session(Ok(s)) = w.apply(open.clone()) else { panic!("a session") };
    assert_eq!(w.apply(open), CommandReply::Session(Ok(s)));
    let h = w.create(s, InodeId::ROOT, "f").expect("create");
    w.unlink(s, InodeId::ROOT, "f").expect("unlink");
    assert_eq!(w.attr(h.inode).nlink, 0, "open files stay");
    w.done(Command::EndSessions(vec![s, s]));
    assert!(
        w.read().attr_and_is_incomplete(h.inode).is_err(),
        "it is deleted with its last handle"
    );
    w.deliver_all();
    let after = w.read().namespace_status().expect("readable");
    assert_eq!((after.inode_count, after.session_count), (before.inode_count, 0));
    assert_eq!(w.op(s, mkdir("d")), Err(FsError::SessionExpired));
}

#[test]
fn a_clock_that_jumps_back_changes_nothing() {
    let mut w = World::new();
    let s = w.session();
    let clock = w.read().latest_log_entry_time().expect("readable");
    w.now = 5;
    let d = w.mkdir(s, InodeId::ROOT, "d").expect("mkdir");
    assert!(w.attr(d).mtime >= clock);
}

fn register(store: u128, ports: Vec<u16>) -> Command {
    Command::RegisterNode(NodeCall::Register {
        name: String::new(),
        store,
        stored_node_id: None,
        host: "h".into(),
        ports,
        capacity_bytes: 1 << 30,
        boot: 1,
        program: ebb_dataplane_protocol::Program::own(),
        zone: String::new(),
        machine_id: 0,
    })
}

#[test]
fn a_known_store_keeps_its_node_and_stale_decisions_are_refused() {
    let mut w = World::new();
    let node = |r| match r {
        CommandReply::Node(Ok(n)) => n,
        other => panic!("{other:?}"),
    };
    let a = node(w.apply(register(1, vec![10, 11])));
    let v = w.read().cluster_map().expect("readable").version;
    assert_eq!(node(w.apply(register(1, vec![10, 11]))), a);
    assert_eq!(w.read().cluster_map().expect("readable").version, v, "nothing changed");
    assert_eq!(node(w.apply(register(1, vec![12, 13]))), a);
    assert!(w.read().cluster_map().expect("readable").version > v, "new ports need a new map");
    let b = node(w.apply(register(2, vec![20])));
    assert_ne!(a, b);

    let core_of = |node, core| CoreRef { node, core: CoreId(core) };
    let set = |pg, from, members| Command::SetPg { pg: PgId(pg), from: PgEpoch(from), members };
    w.done(set(3, 0, vec![core_of(a, 1)]));
    let map = w.read().cluster_map().expect("readable");
    assert_eq!(map.pgs[3].epoch, PgEpoch(1));
    assert_eq!(map.pgs[3].since_map_version, map.version);
    for bad in [
        set(3, 0, vec![core_of(b, 0)]),
        set(3, 1, vec![core_of(b, 1)]),
        set(3, 1, vec![core_of(NodeId(99), 0)]),
        set(64, 0, vec![]),
    ] {
        assert!(matches!(w.apply(bad), CommandReply::Refused(_)));
    }
    assert_eq!(w.read().cluster_map().expect("readable"), map, "a refusal changes nothing");
    let gone = |n| Command::SetNodeState(n, NodeState::Gone);
    assert!(matches!(w.apply(gone(a)), CommandReply::Refused(_)), "it has a group (I8)");
    w.done(set(3, 1, vec![]));
    w.done(gone(a));
    w.done(gone(a));
    let again = node(w.apply(register(1, vec![10])));
    assert!(again != a && again != b, "node ids are never reused");
}

#[test]
fn grants_name_the_map_they_were_issued_under() {
    let mut w = World::new();
    let s = w.session();
    w.apply(register(1, vec![10]));
    let h = w.create(s, InodeId::ROOT, "f").expect("create");
    let version = w.read().cluster_map().expect("readable").version;
    assert_eq!(h.grant.min_map_version, version);
    assert_eq!((h.grant.session, h.grant.cluster), (s, ClusterId(7)));
}

#[test]
fn the_last_wanted_size_that_was_not_zero_is_kept() {
    let mut w = World::new();
    w.done(Command::SetDesiredNodes(3));
    w.done(Command::SetDesiredNodes(0));
    let c = w.read().namespace_status().expect("readable");
    assert_eq!((c.desired_node_count, c.last_nonzero_desired_node_count), (0, 3));
}

#[test]
fn a_truncate_has_to_wait_only_while_another_session_may_write() {
    let mut w = World::new();
    let (a, b, c) = (w.session(), w.session(), w.session());
    let mut h = w.create(a, InodeId::ROOT, "f").expect("create");
    w.write(&mut h, 0, b"abc").expect("write");
    let f = h.inode;
    let waits = |w: &World, s| w.read().has_writer_in_other_session(f, s).expect("readable");
    assert!(!waits(&w, a), "the session's own grant has the truncate");
    assert!(waits(&w, b));
    let reader = w.open(b, f, READ).expect("open");
    assert!(!waits(&w, a), "readers don't count");
    let writer = w.open(b, f, WRITE).expect("open");
    assert!(waits(&w, a));
    w.close(reader).expect("close");
    w.close(writer).expect("close");
    assert!(!waits(&w, a));
    // An ended session may write until its fence is at every primary; a flush seals above it.
    let gone = w.open(c, f, WRITE).expect("open");
    w.done(Command::EndSessions(vec![gone.session]));
    assert!(waits(&w, a));
    w.truncate(a, f, 1).expect("truncate");
    assert!(w.read().has_pending_truncates(f).expect("readable"));
    w.deliver_all();
    assert!(!w.read().has_pending_truncates(f).expect("readable"));
    w.settle_all();
    assert!(!waits(&w, a));
}

#[test]
fn many_handles_end_in_one_entry_and_only_the_sessions_own() {
    let mut w = World::new();
    let (s, other) = (w.session(), w.session());
    let a = w.create(s, InodeId::ROOT, "a").expect("create");
    let b = w.create(s, InodeId::ROOT, "b").expect("create");
    let theirs = w.open(other, b.inode, OpenMode::default()).expect("open");
    w.unlink(s, InodeId::ROOT, "a").expect("unlink");
    w.unlink(s, InodeId::ROOT, "b").expect("unlink");
    assert!(w.read().attr_and_is_incomplete(a.inode).is_ok(), "an open file stays");
    let handles = vec![a.handle, b.handle, theirs.handle, HandleId(u64::MAX)];
    w.op(s, Op::Release { handles }).expect("released");
    assert!(w.read().attr_and_is_incomplete(a.inode).is_err(), "its last handle ended");
    assert!(w.read().attr_and_is_incomplete(b.inode).is_ok(), "another session's handle did not");
    let too_many = vec![HandleId(1); HANDLES_PER_RELEASE_MAX + 1];
    let refused = w.op(s, Op::Release { handles: too_many });
    assert!(matches!(refused, Err(FsError::Invalid(_))));
}

#[test]
fn windows_of_a_group_without_a_node_are_kept_until_it_has_one() {
    let mut w = World::new();
    let live = w.session();
    let CommandReply::Node(Ok(node)) = w.apply(register(1, vec![10])) else { panic!("refused") };
    let (pg, other) = (PgId(3), PgId(4));
    let set = |pg, from, members| Command::SetPg { pg, from: PgEpoch(from), members };
    let holder = vec![CoreRef { node, core: CoreId(0) }];
    w.done(set(pg, 0, holder.clone()));
    let entry = |session, n| DedupEntry {
        session,
        lowest_unanswered_sequence: Sequence(1),
        request_sequence: Sequence(n),
        write_generation: Generation(n + 7),
        inode: InodeId(n + 9),
        chunk: ChunkIndex(n as u32),
    };
    let keep = |pg, from, entries| Command::SaveDedupWindows { pg, from: PgEpoch(from), entries };
    let kept =
        |w: &World, pg, after| w.read().saved_pg_dedup_entries(pg, after, 3).expect("readable");
    let mine: Vec<DedupEntry> = (1..=5).map(|n| entry(live, n)).collect();
    w.done(keep(pg, 1, mine.iter().copied().chain([entry(SessionId(999), 1)]).collect()));
    // Repeated, as after a leader's death, and in pages. Entries of an old epoch are refused.
    w.done(keep(pg, 1, mine[..2].to_vec()));
    assert!(matches!(w.apply(keep(pg, 0, mine.clone())), CommandReply::Refused(_)));
    assert_eq!(kept(&w, pg, None), mine[..3]);
    assert_eq!(
        kept(&w, pg, Some((live, Sequence(3)))),
        mine[3..],
        "only those of the live session"
    );
    assert_eq!(kept(&w, other, None), []);
    w.done(set(pg, 1, vec![]));
    assert_eq!(kept(&w, pg, None), mine[..3], "only the state machine has them");
    w.done(set(other, 0, holder.clone()));
    assert_eq!(kept(&w, pg, None), mine[..3], "a change of another group doesn't matter");
    w.done(set(pg, 2, holder));
    assert_eq!(kept(&w, pg, None), []);
}

#[test]
fn a_replacement_and_the_check_for_dirty_data_are_one_decision() {
    let mut w = World::new();
    let s = w.session();
    let node = |w: &mut World, store| match w.apply(register(store, vec![10])) {
        CommandReply::Node(Ok(node)) => node,
        other => panic!("{other:?}"),
    };
    let (lost, other) = (node(&mut w, 1), node(&mut w, 2));
    let on = |node| vec![CoreRef { node, core: CoreId(0) }];
    for pg in (0..64).map(PgId) {
        w.done(Command::SetPg { pg, from: PgEpoch(0), members: on(lost) });
    }
    let group = |inode| PgId::of_stripe(inode, StripeIndex(0), 64);
    let f = w.put_file(s, InodeId::ROOT, "f", b"clean");
    w.settle_all();
    let dirty = w.put_file(s, InodeId::ROOT, "dirty", b"dirty");
    assert_ne!(group(f), group(dirty));
    // From here on the node accepts no write.
    let cut_off = w.read().last_applied_command_sequence().expect("readable");
    // A client opens the clean file for writing before the replacement is decided.
    let late = w.open(s, f, WRITE).expect("open");
    let replace_member = |pg, from, cut_off| Command::ReplaceMember {
        pg,
        from: PgEpoch(from),
        members: on(other),
        command_sequence_at_lease_end: cut_off,
    };
    let refused = |w: &mut World, c| assert!(matches!(w.apply(c), CommandReply::Refused(_)));
    let before = w.read().cluster_map().expect("readable");
    refused(&mut w, replace_member(group(dirty), 1, cut_off));
    refused(&mut w, replace_member(group(f), 0, cut_off));
    let now = w.read().last_applied_command_sequence().expect("readable");
    refused(&mut w, replace_member(group(f), 1, now));
    assert_eq!(w.read().cluster_map().expect("readable"), before, "a refusal changes nothing");
    w.done(replace_member(group(f), 1, cut_off));
    let map = w.read().cluster_map().expect("readable");
    let entry = &map.pgs[usize::from(group(f).0)];
    assert_eq!((&entry.members, entry.epoch), (&on(other), PgEpoch(2)));
    // R26: the new grant names an older map. R27: the new member doesn't know the windows.
    assert!(late.grant.min_map_version < entry.since_map_version);
    assert_eq!(entry.windows_since, PgEpoch(2));
    // In a planned move the windows are handed over.
    w.done(Command::SetPg { pg: group(f), from: PgEpoch(2), members: on(lost) });
    let map = w.read().cluster_map().expect("readable");
    assert_eq!(map.pgs[usize::from(group(f).0)].windows_since, PgEpoch(2));
}

#[test]
fn a_file_counts_in_every_group_that_a_grant_reaches() {
    let mut w = World::new();
    let s = w.session();
    let h = w.create(s, InodeId::ROOT, "f").expect("create");
    let held = |w: &World| -> Vec<PgId> {
        let holds =
            |pg: &PgId| !w.read().can_replace_member_without_loss(*pg, u64::MAX).expect("readable");
        (0..64).map(PgId).filter(holds).collect()
    };
    let expect = |limit: u64| {
        let of = |stripe| PgId::of_stripe(h.inode, StripeIndex(stripe), 64);
        let mut all: Vec<PgId> = (0..StripeIndex::count_for_bytes(limit)).map(of).collect();
        all.sort_unstable();
        all.dedup();
        all
    };
    assert_eq!(held(&w), expect(1));
    let mut limit = 0;
    for stripes in [2, 5, 300] {
        let regrant =
            Op::Regrant { handle: h.handle, write: true, write_end: stripes * STRIPE_BYTES };
        w.op(s, regrant).expect("a larger grant");
        limit = w.read().make_read_grant_for_leader(h.inode).expect("there").write_offset_limit;
        assert_eq!(held(&w), expect(limit), "{stripes} stripes");
    }
    assert!(limit >= 300 * STRIPE_BYTES);
    // Without a name the file isn't flushed, but still has its only copy on the node.
    w.unlink(s, InodeId::ROOT, "f").expect("unlink");
    assert_eq!(w.read().namespace_status().expect("readable").dirty_inode_count, 0);
    assert_eq!(held(&w), expect(limit));
    w.close(h.clone()).expect("close");
    assert_eq!(held(&w), []);
}

/// Confirmed replies are deleted, a few or many at once, so the table only has those that may still
/// be requested (I9).
#[test]
fn answered_replies_leave_nothing_behind() {
    let mut w = World::new();
    let s = w.session();
    for (sequence, answered_below, left) in [
        (1, 1, 1),
        (2, 2, 1),
        (3, 2, 2),
        (4, 2, 3),
        (5, 5, 1),
        (30, 5, 2),
        (40, 31, 1),
        (41, 31, 2),
    ] {
        w.apply(client(s, sequence, answered_below, mkdir(&format!("d{sequence}"))));
        let replies = w.kv.0.keys().filter(|k| k[0] == b'R').count();
        assert_eq!(replies, left, "after sequence {sequence}");
    }
}
