//! Members of placement groups, and how they change (PROTOCOL R43–R45, R47, R48).

use crate::common::*;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::NodeCall;
use ebb_metaplane_protocol::command::{Command, CommandReply};

const PG: PgId = PgId(3);

pub(crate) fn register(w: &mut World, store: u128, boot: u128) -> CoreRef {
    let call = NodeCall::Register {
        name: String::new(),
        store,
        stored_node_id: None,
        host: "h".into(),
        ports: vec![10],
        capacity_bytes: 1 << 30,
        boot,
        program: ebb_dataplane_protocol::Program::own(),
        zone: String::new(),
        machine_id: 0,
    };
    match w.apply(Command::RegisterNode(call)) {
        CommandReply::Node(Ok(node)) => CoreRef { node, core: CoreId(0) },
        other => panic!("{other:?}"),
    }
}

fn entry(w: &World) -> PgEntry {
    w.read().cluster_map().expect("readable").pgs[usize::from(PG.0)].clone()
}

fn version(w: &World) -> MapVersion {
    w.read().cluster_map().expect("readable").version
}

/// Applies a command that must be refused without a change.
fn refused(w: &mut World, c: Command) {
    let before = w.read().cluster_map().expect("readable");
    assert!(matches!(w.apply(c.clone()), CommandReply::Refused(_)), "{c:?}");
    assert_eq!(w.read().cluster_map().expect("readable"), before);
}

fn add(from: u64, member: CoreRef) -> Command {
    Command::AddMember { pg: PG, from: PgEpoch(from), member }
}
fn in_sync(from: u64, member: CoreRef) -> Command {
    Command::MemberInSync { pg: PG, from: PgEpoch(from), member }
}
fn drop_it(from: u64, member: CoreRef, planned: bool) -> Command {
    Command::DropMember { pg: PG, from: PgEpoch(from), member, is_planned: planned }
}
fn take_over(from: u64, to: CoreRef, keep_old: bool) -> Command {
    Command::TakeOver { pg: PG, from: PgEpoch(from), to, keeps_old_primary: keep_old }
}

/// Three nodes. The first one is the group's only member, in epoch 1.
fn world() -> (World, [CoreRef; 3]) {
    let mut w = World::new();
    let nodes = [1, 2, 3].map(|store| register(&mut w, store, 1));
    w.done(Command::SetPg { pg: PG, from: PgEpoch(0), members: vec![nodes[0]] });
    (w, nodes)
}

/// As `world`, and the second node is in-sync, in epoch 3.
fn pair() -> (World, [CoreRef; 3]) {
    let (mut w, n) = world();
    w.done(add(1, n[1]));
    w.done(in_sync(2, n[1]));
    (w, n)
}

#[test]
fn members_change_by_commands_that_name_the_epoch_they_were_made_for() {
    let (mut w, [a, b, c]) = world();
    let since = entry(&w).since_map_version;
    w.done(add(1, b));
    let e = entry(&w);
    assert_eq!((e.epoch, &e.members[..], &e.syncing[..]), (PgEpoch(2), &[a][..], &[b][..]));
    // These commands were decided for the members of an older epoch.
    refused(&mut w, in_sync(1, b));
    refused(&mut w, drop_it(1, b, false));
    refused(&mut w, take_over(1, b, false));
    refused(&mut w, add(1, c));
    w.done(in_sync(2, b));
    let e = entry(&w);
    assert_eq!((e.epoch, &e.members[..], &e.syncing[..]), (PgEpoch(3), &[a, b][..], &[][..]));
    assert_eq!(
        (e.since_map_version, e.windows_since),
        (since, PgEpoch(0)),
        "the primary term goes on"
    );
    // A member that was dropped and added again is syncing: earlier requests for it are void.
    w.done(drop_it(3, b, false));
    w.done(add(4, b));
    refused(&mut w, in_sync(3, b));
    assert_eq!(entry(&w).syncing, [b]);
    // A new epoch needs a new map.
    let before = version(&w);
    w.done(in_sync(5, b));
    assert!(version(&w) > before);
}

#[test]
fn a_node_has_at_most_one_member_of_a_group() {
    let (mut w, [a, b, _]) = pair();
    for bad in
        [a, b, CoreRef { node: NodeId(99), core: CoreId(0) }, CoreRef { core: CoreId(7), ..b }]
    {
        refused(&mut w, add(3, bad));
    }
    refused(&mut w, Command::AddMember { pg: PgId(4), from: PgEpoch(0), member: a });
}

#[test]
fn an_in_sync_member_takes_over_and_a_syncing_one_never() {
    let (mut w, [a, b, c]) = pair();
    w.done(add(3, c));
    refused(&mut w, take_over(4, c, false));
    refused(&mut w, take_over(4, a, false));
    w.done(take_over(4, b, false));
    let e = entry(&w);
    assert_eq!((e.epoch, &e.members[..], &e.syncing[..]), (PgEpoch(5), &[b][..], &[c][..]));
    // A new primary term: grants from before it are refused there (R26). The windows are known
    // (R27).
    assert_eq!((e.since_map_version, e.windows_since), (version(&w), PgEpoch(0)));
    // This was requested in the old primary term.
    refused(&mut w, in_sync(4, c));
    // After a journaled freeze the old primary stays a member.
    w.done(in_sync(5, c));
    w.done(Command::PgMoving(PG));
    w.done(take_over(6, c, true));
    let e = entry(&w);
    assert_eq!((&e.members[..], e.moving), (&[c, b][..], false));
    assert_eq!(e.since_map_version, version(&w));
}

/// R25: a freeze holds as long as its epoch. So cancelling a move makes all its remaining steps
/// void.
#[test]
fn a_move_that_is_given_up_ends_the_epoch_and_changes_nothing_else() {
    let (mut w, _) = pair();
    let was = entry(&w);
    w.done(Command::PgMoving(PG));
    let version = version(&w);
    w.done(Command::CancelPgMove { pg: PG, from: was.epoch });
    let epoch = PgEpoch(was.epoch.0 + 1);
    assert_eq!(entry(&w), PgEntry { epoch, ..was.clone() });
    assert_eq!(self::version(&w).0, version.0 + 1, "its primary gets a new map");
    refused(&mut w, Command::CancelPgMove { pg: PG, from: was.epoch });
    refused(&mut w, Command::SetPg { pg: PG, from: was.epoch, members: Vec::new() });
}

/// R96.
#[test]
fn a_core_gets_one_new_primary_term_for_each_request_and_keeps_its_members() {
    let (mut w, [a, b, _]) = pair();
    let (was, from) = (entry(&w), version(&w));
    w.done(Command::NewPrimaryTerm(b, from));
    assert_eq!(entry(&w), was, "a backup's request changes no group");
    refused(&mut w, Command::NewPrimaryTerm(a, from));
    let from = version(&w);
    w.done(Command::NewPrimaryTerm(a, from));
    let (epoch, since_map_version) = (PgEpoch(was.epoch.0 + 1), version(&w));
    assert!(since_map_version > from);
    assert_eq!(entry(&w), PgEntry { epoch, since_map_version, ..was });
}

#[test]
fn the_last_in_sync_member_is_never_dropped() {
    let (mut w, [a, b, _]) = pair();
    refused(&mut w, drop_it(3, a, false));
    w.done(drop_it(3, b, false));
    refused(&mut w, drop_it(4, a, false));
    w.done(add(4, b));
    refused(&mut w, drop_it(5, a, false));
    // The end of its node can't remove it either: the node has a group (I8).
    refused(&mut w, Command::SetNodeState(b.node, NodeState::Gone));
    w.done(drop_it(5, b, true));
    w.done(Command::SetNodeState(b.node, NodeState::Gone));
    refused(&mut w, Command::SetNodeState(a.node, NodeState::Gone));
}

#[test]
fn a_member_leaves_by_plan_only_if_enough_in_sync_ones_remain() {
    let (mut w, [a, b, c]) = pair();
    assert_eq!(w.read().replica_and_min_in_sync_counts().expect("readable"), (1, 1));
    refused(&mut w, Command::SetReplication { replicas: 2, min_in_sync: 3 });
    let before = version(&w);
    w.done(Command::SetReplication { replicas: 2, min_in_sync: 2 });
    assert_eq!(w.read().replica_and_min_in_sync_counts().expect("readable"), (2, 2));
    assert!(version(&w) > before && entry(&w).min_in_sync == 2, "nodes get a new map");
    refused(&mut w, drop_it(3, b, true));
    w.done(add(3, c));
    refused(&mut w, drop_it(4, b, true));
    w.done(in_sync(4, c));
    w.done(drop_it(5, b, true));
    // A member that is out of reach can be dropped. Then the group takes no writes until it has a
    // second one again.
    w.done(drop_it(6, c, false));
    assert_eq!(entry(&w).members, [a]);
    let before = version(&w);
    w.done(Command::SetReplication { replicas: 3, min_in_sync: 2 });
    assert_eq!(version(&w), before, "nodes need no new map");
}

#[test]
fn the_restart_of_a_primary_that_is_not_alone_is_a_new_epoch_and_a_new_primary_term() {
    let (mut w, [a, b, c]) = world();
    assert_eq!(register(&mut w, 1, 2), a);
    assert_eq!(entry(&w).epoch, PgEpoch(1), "a single member needs no new epoch");
    w.done(add(1, b));
    let lead = entry(&w).since_map_version;
    assert_eq!(register(&mut w, 1, 2), a);
    assert_eq!(entry(&w).epoch, PgEpoch(2), "the same process registers again");
    for (store, member) in [(2, b), (3, c)] {
        assert_eq!(register(&mut w, store, 2), member);
        assert_eq!(entry(&w).epoch, PgEpoch(2), "it isn't the primary");
    }
    assert_eq!(register(&mut w, 1, 3), a);
    let e = entry(&w);
    assert_eq!((e.epoch, e.since_map_version), (PgEpoch(3), version(&w)));
    assert!(e.since_map_version > lead);
    assert_eq!((&e.members[..], &e.syncing[..]), (&[a][..], &[b][..]));
    // The old process asked to make a member in-sync. The new one doesn't wait for that member.
    refused(&mut w, in_sync(2, b));
}

#[test]
fn a_holder_from_elsewhere_starts_without_other_members() {
    let (mut w, [_, b, c]) = pair();
    w.done(add(3, c));
    w.done(Command::SetPg { pg: PG, from: PgEpoch(4), members: vec![] });
    assert!(entry(&w).members.is_empty() && entry(&w).syncing.is_empty());
    w.done(Command::SetPg { pg: PG, from: PgEpoch(5), members: vec![b] });
    assert_eq!((entry(&w).members, entry(&w).syncing), (vec![b], vec![]));
}

#[test]
fn an_abandoned_node_takes_nothing_along_that_others_have() {
    let (mut w, [a, b, c]) = pair();
    w.done(Command::SetPg { pg: PgId(4), from: PgEpoch(0), members: vec![a] });
    w.done(Command::SetPg { pg: PgId(5), from: PgEpoch(0), members: vec![c] });
    w.done(Command::AddMember { pg: PgId(5), from: PgEpoch(1), member: a });
    let s = w.session();
    let group = |inode| PgId::of_stripe(inode, StripeIndex(0), 64);
    let files: Vec<InodeId> =
        (0..256).map(|i| w.put_file(s, InodeId::ROOT, &format!("f{i}"), b"dirty")).collect();
    let of = |pg| files.iter().copied().filter(|f| group(*f) == pg).collect::<Vec<_>>();
    let (shared, alone, others) = (of(PG), of(PgId(4)), of(PgId(5)));
    assert!(!shared.is_empty() && !alone.is_empty() && !others.is_empty());
    let cut_off = w.read().last_applied_command_sequence().expect("readable");
    let inodes = [shared.clone(), alone.clone(), others.clone()].concat();
    refused(&mut w, Command::RemoveNode { node: a.node, command_sequence_at_lease_end: cut_off });
    w.done(Command::AbandonInodes { node: a.node, command_sequence_at_lease_end: cut_off, inodes });
    for f in shared.iter().chain(&others) {
        assert!(
            w.read().attr_and_is_incomplete(*f).is_ok(),
            "{f} was given up, but another member has it"
        );
    }
    assert!(alone.iter().all(|f| w.read().attr_and_is_incomplete(*f).is_err()));
    w.done(Command::RemoveNode { node: a.node, command_sequence_at_lease_end: cut_off });
    let map = w.read().cluster_map().expect("readable");
    let e = &map.pgs[usize::from(PG.0)];
    assert_eq!((&e.members[..], e.epoch), (&[b][..], PgEpoch(4)));
    assert_eq!((e.since_map_version, e.windows_since), (map.version, PgEpoch(0)), "a take-over");
    assert!(map.pgs[4].members.is_empty());
    assert_eq!((&map.pgs[5].members[..], &map.pgs[5].syncing[..]), (&[c][..], &[][..]));
}

#[test]
fn a_leaving_node_is_taken_back_only_after_a_restart() {
    let (mut w, _) = pair();
    let node = register(&mut w, 77, 1).node;
    let set = |w: &mut World, state| {
        w.done(Command::SetNodeState(node, state));
        w.read().cluster_map().expect("readable").node(node).map(|n| n.state)
    };
    for state in [NodeState::Leaving, NodeState::Active, NodeState::Draining] {
        assert_eq!(set(&mut w, state), Some(NodeState::Leaving), "R136");
    }
    register(&mut w, 77, 2);
    assert_eq!(set(&mut w, NodeState::Active), Some(NodeState::Active));
}

/// The planner would remove a draining node that isn't needed (R285).
#[test]
fn a_leaving_node_joins_again_after_a_restart_unless_it_still_has_groups() {
    let (mut w, [with_group, without, _]) = world();
    for (store, core, state) in
        [(1, with_group, NodeState::Draining), (2, without, NodeState::Joining)]
    {
        w.done(Command::SetNodeState(core.node, NodeState::Leaving));
        assert_eq!(register(&mut w, store, 2), core);
        let map = w.read().cluster_map().expect("readable");
        assert_eq!(map.node(core.node).map(|n| n.state), Some(state));
    }
}

#[test]
fn a_node_that_was_removed_without_groups_may_erase_its_store() {
    let (mut w, _) = pair();
    let (node, cut_off) =
        (register(&mut w, 77, 1).node, w.read().last_applied_command_sequence().expect("readable"));
    w.done(Command::RemoveNode { node, command_sequence_at_lease_end: cut_off });
    let (name, host, known_as) = (String::new(), "h".into(), Some(node));
    let call = NodeCall::Register {
        name,
        store: 77,
        stored_node_id: known_as,
        host,
        ports: vec![1],
        capacity_bytes: 1,
        boot: 2,
        program: ebb_dataplane_protocol::Program::own(),
        zone: String::new(),
        machine_id: 0,
    };
    let stale = CommandReply::Node(Err(ebb_metaplane_protocol::FsError::Stale));
    assert_eq!(w.apply(Command::RegisterNode(call)), stale);
}
