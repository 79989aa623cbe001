//! The cluster version (docs/change/PROTOCOL-VERSIONS.md, V5), and the commands that only the
//! leader's own tests would otherwise apply, so that `released_logs.rs` has each of them.

use crate::common::{Fate, World, dump};
use ebb_dataplane_protocol::{
    CoreId, CoreRef, InodeId, NodeId, PgEpoch, PgId, Program, ProtocolVersion, UserId, VersionRange,
};
use ebb_metaplane_protocol::admin::AutoscaleLimits;
use ebb_metaplane_protocol::bill::BillLine;
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::dump::{DumpLoadStep, DumpRecord};
use ebb_metaplane_protocol::flush::MultipartUploadRef;
use ebb_metaplane_protocol::upgrade::ServerId;
use ebb_metaplane_protocol::zones::ZoneAssignment;
use ebb_metaplane_protocol::{Command, CommandReply, FsError, NodeCall, Op};

fn register(store: u128, oldest: u8, newest: u8) -> Command {
    let versions =
        VersionRange { oldest: ProtocolVersion(oldest), newest: ProtocolVersion(newest) };
    Command::RegisterNode(NodeCall::Register {
        store,
        stored_node_id: None,
        name: format!("node-{store}"),
        host: "host".into(),
        ports: vec![1],
        capacity_bytes: 1 << 30,
        boot: store,
        program: Program { release: format!("0.{newest}.0"), versions },
        zone: String::new(),
        machine_id: 0,
    })
}

#[test]
fn the_cluster_version_never_falls_and_a_hold_lasts_until_it_is_ended() {
    let mut w = World::new();
    for version in [ProtocolVersion::NEWEST, ProtocolVersion::FIRST] {
        w.done(Command::RaiseClusterVersion(version));
        assert_eq!(w.read().cluster_version(), ProtocolVersion::NEWEST);
    }
    for is_held in [true, false] {
        w.done(Command::HoldUpgrade(is_held));
        assert_eq!(w.read().is_upgrade_held(), Ok(is_held));
    }
}

#[test]
fn a_bucket_counts_as_lost_until_the_leader_says_otherwise() {
    let mut w = World::new();
    for is_lost in [true, false] {
        w.done(Command::SetBucketLost(is_lost));
        assert_eq!(w.read().is_bucket_lost(), Ok(is_lost));
    }
}

#[test]
fn stuck_data_is_dropped_only_if_it_is_the_data_that_was_given_up() {
    let mut w = World::new();
    let s = w.session();
    let dirtied_at = |w: &World, file| {
        w.read().unflushed_change(file).expect("readable").expect("dirty").dirtied_at
    };
    let file = w.put_file(s, InodeId::ROOT, "f", b"old");
    let before_flush = dirtied_at(&w, file);
    w.settle_all();
    w.put_file(s, InodeId::ROOT, "f", b"new bytes");
    let size = |w: &World| w.lookup(InodeId::ROOT, "f").expect("found").size;

    w.done(Command::DropStuckData(vec![(file, before_flush)]));
    assert_eq!(size(&w), 9);
    w.done(Command::DropStuckData(vec![(file, dirtied_at(&w, file))]));
    assert_eq!(size(&w), 3);
}

#[test]
fn stuck_data_stays_until_a_later_delete_is_taken_back() {
    let mut w = World::new();
    let s = w.session();
    w.put_file(s, InodeId::ROOT, "old", b"checkpoint 1");
    w.settle_all();
    let file = w.put_file(s, InodeId::ROOT, "new", b"checkpoint 2");
    let change = w.read().unflushed_change(file).expect("readable").expect("dirty");
    let drop_data = Command::DropStuckData(vec![(file, change.dirtied_at)]);
    let has_data = |w: &World| w.lookup(InodeId::ROOT, "new").expect("found").inode == file;

    w.unlink(s, InodeId::ROOT, "old").expect("unlink");
    w.done(drop_data.clone());
    assert!(has_data(&w));
    w.done(Command::Revert { inodes: Vec::new(), deletes: vec!["old".into()] });
    w.done(drop_data);
    assert!(!has_data(&w));
}

/// The delete can't be taken back yet, and would be sent as soon as the upload has ended.
#[test]
fn stuck_data_stays_while_an_upload_delays_a_later_delete() {
    let mut w = World::new();
    let s = w.session();
    w.put_file(s, InodeId::ROOT, "old", b"checkpoint 0");
    w.settle_all();
    let old = w.put_file(s, InodeId::ROOT, "old", b"checkpoint 1");
    w.begin_flush(vec![old], false);
    let ticket = w.begun.pop().expect("the flush begins");
    let plan = w.seal(&ticket);
    w.take_plan(old, plan);
    let file = w.put_file(s, InodeId::ROOT, "new", b"checkpoint 2");
    let change = w.read().unflushed_change(file).expect("readable").expect("dirty");
    let drop_data = Command::DropStuckData(vec![(file, change.dirtied_at)]);
    let has_data = |w: &World| w.lookup(InodeId::ROOT, "new").expect("found").inode == file;

    w.unlink(s, InodeId::ROOT, "old").expect("unlink");
    w.done(drop_data.clone());
    assert!(has_data(&w), "while the upload runs");
    w.flight_done(0, Fate::Fine, false);
    w.done(drop_data.clone());
    assert!(has_data(&w), "after the upload");
    w.done(Command::Revert { inodes: Vec::new(), deletes: vec!["old".into()] });
    w.done(drop_data);
    assert!(!has_data(&w));
}

#[test]
fn the_kept_data_of_one_path_adds_up_in_one_line_of_the_bill() {
    let mut w = World::new();
    let line = |path: &str, kept| BillLine {
        path: path.into(),
        kept,
        owner: UserId::OPERATOR,
        user: String::new(),
        used: Default::default(),
    };
    w.done(Command::BillKeptData(vec![line("/a", 5), line("/b", 1)]));
    w.done(Command::BillKeptData(vec![line("/a", 7)]));
    let now = w.read().latest_log_entry_time().expect("readable");
    let hours = w.read().bill_lines_by_hour(now).expect("readable");
    let mut lines = Vec::from_iter(hours.into_iter().flat_map(|(_, lines)| lines));
    lines.sort_by(|a, b| a.path.cmp(&b.path));
    assert_eq!(lines, [line("/a", 12), line("/b", 1)]);
}

#[test]
fn a_node_joins_only_if_it_supports_the_cluster_version() {
    let mut w = World::new();
    let version = w.read().cluster_version().0;
    for (oldest, newest) in [(version + 1, version + 2), (0, version - 1)] {
        let reply = w.apply(register(1, oldest, newest));
        let says =
            format!("the cluster has protocol version {version}, but this program is 0.{newest}.0");
        assert!(
            matches!(&reply, CommandReply::Node(Err(FsError::NotSupported(why))) if why.contains(&says)),
            "{reply:?}"
        );
        assert_eq!(w.read().cluster_map().expect("a map").nodes, []);
    }
    let CommandReply::Node(Ok(node)) = w.apply(register(1, version, version + 1)) else {
        panic!("the next release is refused");
    };
    let process = w.read().node_process(node).expect("readable").expect("registered");
    assert_eq!(process.program.versions.newest.0, version + 1);
}

#[test]
fn a_size_and_a_final_shutdown_are_taken_only_in_their_modes() {
    let mut w = World::new();
    let limits = AutoscaleLimits { min: 1, max: 5, ..AutoscaleLimits::default() };
    for (command, mode) in [
        (Command::Resize(3), Command::SetSizing(Some(limits))),
        (Command::ConfirmShutdown, Command::SetShutdown(true)),
    ] {
        assert_ne!(w.apply(command.clone()), CommandReply::Done, "{command:?}");
        w.done(mode);
        w.done(command);
    }
}

#[test]
fn commands_that_end_things_leave_a_closed_file_as_it_is() {
    let mut w = World::new();
    let session = w.session();
    let inode = w.put_file(session, InodeId::ROOT, "f", b"data");
    let before = w.attr(inode);
    w.done(Command::EndGrants(vec![inode]));
    w.done(Command::UnmappableGone(vec!["a//b".into()]));
    w.done(Command::UploadEnded(MultipartUploadRef { key: "f".into(), upload_id: "1".into() }));
    w.done(Command::ExtendHolds(1_000));
    w.done(Command::Shard(ShardCommand::OpenPool(2)));
    w.op(session, Op::ReleaseLocks { inode, file: 1 }).expect("it has no locks");
    let _interrupted = w.op(session, Op::Cancel { shard: 0 });
    assert_eq!((w.attr(inode).size, w.attr(inode).mtime), (before.size, before.mtime));
}

#[test]
fn a_new_cluster_loads_the_directories_of_a_dump() {
    // In another thread, so that this test's log is that of the new cluster.
    let source = std::thread::spawn(|| {
        let mut w = World::new();
        let session = w.session();
        let dir = w.mkdir(session, InodeId::ROOT, "dir").expect("made");
        w.put_file(session, dir, "f", b"data");
        dump(&w.kv, 10)
    });
    let mut w = World::format(true);
    w.apply(Command::Load(DumpLoadStep::Begin, Vec::new()));
    w.apply(Command::Load(DumpLoadStep::Records, source.join().expect("a dump")));
    w.apply(Command::Load(DumpLoadStep::End, Vec::new()));
    assert!(w.lookup(InodeId::ROOT, "dir").is_ok());
}

/// Registers the node with store 1 again, with this many cores and this configured zone.
fn register_again(w: &mut World, cores: u16, configured_zone: &str) -> CommandReply {
    let mut command = register(1, 1, ProtocolVersion::NEWEST.0);
    if let Command::RegisterNode(NodeCall::Register { ports, zone, .. }) = &mut command {
        (*ports, *zone) = ((1..=cores).collect(), configured_zone.into());
    }
    w.apply(command)
}

#[test]
fn a_node_that_has_lost_a_core_in_use_is_refused_only_from_version_2() {
    for version in [1, 2] {
        let mut w = World::format_in_version(false, ProtocolVersion(version));
        let CommandReply::Node(Ok(node)) = register_again(&mut w, 1, "") else { panic!("refused") };
        register_again(&mut w, 2, "");
        let members = vec![CoreRef { node, core: CoreId(1) }];
        w.done(Command::SetPg { pg: PgId(0), from: PgEpoch(0), members });
        // Version 1 makes a map that the check of the tables refuses.
        w.check_every = usize::MAX;
        let reply = register_again(&mut w, 1, "");
        // `NotPermitted` would make the node erase its devices.
        let is_refused = matches!(reply, CommandReply::Node(Err(FsError::Invalid(_))));
        assert_eq!(is_refused, version == 2, "{reply:?}");
    }
}

#[test]
fn a_configured_zone_has_precedence_and_an_assigned_one_outlives_a_restart() {
    let mut w = World::new();
    let assign = |w: &mut World, server, zone: &str| {
        w.apply(Command::AssignZone(ZoneAssignment { server, zone: zone.into() }))
            == CommandReply::Done
    };
    let zone_after_start = |w: &mut World, configured| {
        register_again(w, 1, configured);
        w.read().cluster_map().expect("readable").nodes[0].zone.clone()
    };
    let node = ServerId::Node(NodeId(1));
    assert!(!assign(&mut w, node, "a"), "there is no node yet");
    assert_eq!(zone_after_start(&mut w, ""), "");
    assert!(assign(&mut w, node, "a") && !assign(&mut w, node, "not valid"));
    assert_eq!(zone_after_start(&mut w, ""), "a");
    assert_eq!(zone_after_start(&mut w, "b"), "b");
    assert!(!assign(&mut w, node, "a"));
    assert_eq!(zone_after_start(&mut w, ""), "", "the setting was removed");
    for zone in ["a", ""] {
        assert!(assign(&mut w, ServerId::Meta(7), zone));
        let assigned = w.read().assigned_voter_zones().expect("readable");
        assert_eq!(assigned.get(&7).map(String::as_str), Some(zone).filter(|z| !z.is_empty()));
    }
}

/// A new cluster that has read a bucket with more names than one command drops, and the dump of the
/// cluster that wrote the bucket. In the dump, a file has a name that the bucket lacks.
fn imports_and_dump(version: u8) -> (World, Vec<DumpRecord>) {
    let mut old = World::new();
    old.check_every = usize::MAX;
    let s = old.session();
    let dir = old.mkdir(s, InodeId::ROOT, "volume").expect("made");
    let file = old.put_file(s, dir, "before", b"bytes");
    old.link(s, file, dir, "link").expect("linked");
    for n in 0..600 {
        old.mkdir(s, dir, &format!("dir{n}")).expect("made");
    }
    old.settle_all();
    let (name, new_name) = (b"before".to_vec(), b"after".to_vec());
    old.op(
        s,
        Op::Rename { parent: dir, name, new_parent: dir, new_name, flags: 0, caller_uid: None },
    )
    .expect("moved");
    let mut new = World::format_in_version(true, ProtocolVersion(version));
    new.check_every = usize::MAX;
    new.volume("volume", u64::MAX, u64::MAX).expect("made");
    (new.with_bucket(&old.bucket, 0), dump(&old.kv, 100))
}

#[test]
fn a_dump_replaces_imported_names_from_version_3_unless_a_client_was_there() {
    let begin = || Command::Load(DumpLoadStep::Begin, Vec::new());
    let (mut older, _) = imports_and_dump(2);
    assert!(matches!(older.apply(begin()), CommandReply::Refused(_)));
    let (mut used, _) = imports_and_dump(3);
    let session = used.session();
    used.done(Command::EndSessions(vec![session]));
    assert!(matches!(used.apply(begin()), CommandReply::Refused(_)));

    let (mut w, records) = imports_and_dump(3);
    w.done(begin());
    for step in [DumpLoadStep::Records, DumpLoadStep::End] {
        let too_early = w.apply(Command::Load(step, records.clone()));
        assert!(matches!(too_early, CommandReply::Refused(_)), "{step:?}");
    }
    while w.read().is_dropping_imported_names() == Ok(true) {
        w.done(begin());
    }
    assert_eq!(w.read().unlisted_dirs_in_subtree(InodeId::ROOT, 9), Ok(vec![InodeId::ROOT]));
    w.done(Command::Load(DumpLoadStep::Records, records.clone()));
    w.check_every = 1;
    w.done(Command::Load(DumpLoadStep::End, Vec::new()));
    assert_eq!(dump(&w.kv, 100), records);
}
