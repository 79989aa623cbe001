//! Jobs (docs/use/JOBS.md): their holders, the names that may enter and leave them, and their end.

use crate::common::{READ, World, check, dump};
use crate::shards::{self, SESSION, SHARDS, TOP};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::command::{
    Command, CommandReply, OpOutcome, PrepareCrossShardRename, ShardCommand,
};
use ebb_metaplane_protocol::job::{
    JOB_HOLD_DURATION_MS_MAX, JOBS_MAX, RESERVED_DIR_NAME, TmpfileTargetDirKind,
};
use ebb_metaplane_protocol::op::{FileReplaceCondition, Op, OpenMode};
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;
use ebb_metaplane_protocol::xattr::{REPLICAS_XATTR, SetXattrCondition};
use ebb_metaplane_protocol::{FsError, FsResult, JobHints, JobInfo, NodeCall, UnixNanos};

const ROOT: InodeId = InodeId::ROOT;

pub(crate) fn begin(w: &mut World, s: SessionId, label: &str, hold_ms: u64) -> FsResult<JobInfo> {
    let hints = JobHints { capacity_bytes: 10, peak_bytes_per_s: 3, ..JobHints::default() };
    match w.op(s, Op::BeginJob { label: label.into(), hints, hold_ms })? {
        OpOutcome::Job(job) => Ok(job),
        other => panic!("{other:?}"),
    }
}

/// Begins a latency-sensitive job. Returns its directory.
pub(crate) fn begin_in_memory(w: &mut World, s: SessionId) -> InodeId {
    let hints = JobHints { latency_sensitive: true, ..JobHints::default() };
    match w.op(s, Op::BeginJob { label: "fast".into(), hints, hold_ms: JOB_HOLD_DURATION_MS_MAX }) {
        Ok(OpOutcome::Job(job)) => job.dir,
        other => panic!("{other:?}"),
    }
}

fn register(w: &mut World, store: u128) -> CoreRef {
    let (host, ports) = ("h".into(), vec![1]);
    let call = NodeCall::Register {
        name: String::new(),
        store,
        stored_node_id: None,
        host,
        ports,
        capacity_bytes: 1 << 30,
        boot: 1,
        program: ebb_dataplane_protocol::Program::own(),
        zone: String::new(),
        machine_id: 0,
    };
    match w.apply(Command::RegisterNode(call)) {
        CommandReply::Node(Ok(node)) => CoreRef { node, core: CoreId(0) },
        other => panic!("{other:?}"),
    }
}

/// Does what the leader's loop does. Returns the number of commands.
pub(crate) fn step_jobs(w: &mut World, names: u32) -> usize {
    for steps in 0..10_000 {
        if !w.read().has_jobs_to_clean_up(UnixNanos(w.now)).expect("readable") {
            return steps;
        }
        w.done(Command::CleanUpJobs(names));
    }
    panic!("the removal of jobs doesn't end");
}

fn jobs(w: &World) -> Vec<JobInfo> {
    w.read().jobs().expect("readable")
}

#[test]
fn a_job_lives_until_its_session_and_its_time_are_over() {
    let mut w = World::new();
    let (a, b, c) = (w.session(), w.session(), w.session());
    let with_session = begin(&mut w, a, "sort", 0).expect("begun");
    let held = begin(&mut w, a, "sort", 1).expect("begun: a label may recur");
    let taken = begin(&mut w, a, "sort", 0).expect("begun");
    assert_eq!((with_session.dir_name(), held.dir_name()), ("sort-1".into(), "sort-2".into()));
    let holds = w.op(b, Op::HoldJob { job: taken.id, hold_ms: 0 });
    assert!(matches!(holds, Ok(OpOutcome::Job(job)) if job.id == taken.id));
    assert_eq!(step_jobs(&mut w, 9), 0, "all are held");
    w.done(Command::EndSessions(vec![a]));
    step_jobs(&mut w, 9);
    let live = |w: &World| jobs(w).into_iter().map(|job| job.id).collect::<Vec<_>>();
    assert_eq!(live(&w), [held.id, taken.id]);
    assert_eq!(jobs(&w)[0].job_holder_session_label, None);
    w.now += 1_000_000;
    step_jobs(&mut w, 9);
    assert_eq!(live(&w), [taken.id], "its time is over");
    // Each operation on an ended job gets `NoJob`.
    for op in [Op::HoldJob { job: held.id, hold_ms: 9 }, Op::EndJob { job: held.id }] {
        assert_eq!(w.op(c, op), Err(FsError::NoJob(held.id)));
    }
    // Also if the leader hasn't ended the job yet.
    w.done(Command::EndSessions(vec![b]));
    let late = w.op(c, Op::HoldJob { job: taken.id, hold_ms: 9 });
    assert_eq!(late, Err(FsError::NoJob(taken.id)));
    step_jobs(&mut w, 9);
    assert_eq!(live(&w), [0; 0]);
}

#[test]
fn a_begin_that_is_sent_again_makes_one_job() {
    let mut w = World::new();
    let session = w.session();
    let op = Op::BeginJob { label: "once".into(), hints: JobHints::default(), hold_ms: 0 };
    let sequence = Sequence(7);
    let command = Command::Client {
        session,
        sequence,
        lowest_unanswered_sequence: sequence,
        op,
        absent_names: Default::default(),
    };
    let first = w.apply(command.clone());
    assert!(matches!(first, CommandReply::Op(Ok(OpOutcome::Job(_)))), "{first:?}");
    assert_eq!(w.apply(command), first);
    assert_eq!(jobs(&w).len(), 1);
}

#[test]
fn invalid_job_requests_are_refused_and_change_nothing() {
    let mut w = World::new();
    let s = w.session();
    for label in ["", "a/b", "a b", "ä", "a~b", &"x".repeat(65)] {
        let refused = begin(&mut w, s, label, 0);
        assert!(matches!(refused, Err(FsError::Invalid(_))), "{label}: {refused:?}");
    }
    let refused = begin(&mut w, s, "x", JOB_HOLD_DURATION_MS_MAX + 1);
    assert!(matches!(refused, Err(FsError::Invalid(_))), "{refused:?}");
    assert_eq!(w.op(s, Op::EndJob { job: 1 }), Err(FsError::NoJob(1)));
    assert_eq!(w.read().namespace_status().expect("readable").inode_count, 1, "nothing was made");
    for _ in 0..JOBS_MAX {
        begin(&mut w, s, &"x".repeat(64), 0).expect("room");
    }
    let refused = begin(&mut w, s, "x", 0);
    assert!(matches!(&refused, Err(FsError::NotPermitted(why)) if why.contains("1024")));
    let sums = w.read().namespace_status().expect("readable").job_totals;
    assert_eq!((sums.jobs, sums.capacity_bytes, sums.peak_bytes_per_s), (1024, 10_240, 3_072));
    w.done(Command::SetShutdown(true));
    w.op(s, Op::EndJob { job: 1 }).expect("a shutdown waits for this");
    step_jobs(&mut w, 500);
    assert_eq!(begin(&mut w, s, "x", 0).map(drop), Err(FsError::ShuttingDown));
}

#[test]
fn no_name_crosses_the_border_of_a_job_and_only_look_ups_find_it() {
    let mut w = World::new();
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    let outside = w.put_file(s, d, "f", b"outside");
    let (one, two) = (begin(&mut w, s, "one", 0), begin(&mut w, s, "two", 0));
    let (one, two) = (one.expect("begun").dir, two.expect("begun").dir);
    let sub = w.mkdir(s, one, "sub").expect("made");
    let inside = w.put_file(s, sub, "f", b"inside");
    w.rename(s, (sub, "f"), (one, "g")).expect("within a job");
    for (from, to) in [(d, one), (one, d), (one, two), (ROOT, one)] {
        let name = if from == d { "f" } else { "g" };
        let name = if from == ROOT { "d" } else { name };
        assert_eq!(w.rename(s, (from, name), (to, "x")), Err(FsError::CrossDevice), "{name}");
    }
    assert_eq!(w.link(s, outside, one, "x"), Err(FsError::CrossDevice));
    assert_eq!(w.link(s, inside, d, "x"), Err(FsError::CrossDevice));
    assert!(matches!(w.link(s, inside, one, "x"), Err(FsError::NotPermitted(_))));
    // A file without a name gets its first one anywhere.
    let f = w.reserve(s).expect("made");
    w.link(s, f.inode, one, "made first").expect("named");
    w.close(f).expect("closed");
    // But not outside, if it was made for a job.
    for purpose in [TmpfileTargetDirKind::Job, TmpfileTargetDirKind::JobInMemory] {
        let mut f = w.reserve_for(s, purpose).expect("made");
        assert_eq!(w.link(s, f.inode, d, "x"), Err(FsError::CrossDevice));
        assert_eq!(w.add(&mut f, d, "x", FileReplaceCondition::Any), Err(FsError::CrossDevice));
        w.close(f).expect("closed");
    }

    let top = w.lookup(ROOT, ".ebb").expect("a lookup finds it").inode;
    let all = w.lookup(top, "jobs").expect("there").inode;
    assert_eq!(w.names(ROOT), ["d"]);
    assert_eq!(w.names(all), ["one-1", "two-2"]);
    for dir in [top, all] {
        assert!(matches!(w.mkdir(s, dir, "x"), Err(FsError::NotPermitted(_))));
        assert!(matches!(w.create(s, dir, "x"), Err(FsError::NotPermitted(_))));
    }
    for (dir, name) in [(ROOT, ".ebb"), (top, "jobs"), (all, "one-1")] {
        let refused = w.op(s, Op::Rmdir { parent: dir, name: name.into(), caller_uid: None });
        assert!(matches!(refused, Err(FsError::NotPermitted(_))), "{name}: {refused:?}");
        let refused = w.rename(s, (dir, name), (ROOT, "x"));
        assert!(matches!(refused, Err(FsError::NotPermitted(_))), "{name}: {refused:?}");
    }
    assert_eq!(dump(&w.kv, 2).len(), 3, "the root, d and d/f");
    w.settle_all();
    w.check_bucket();
    assert_eq!(w.bucket.objects.keys().collect::<Vec<_>>(), ["d/", "d/f"]);
}

#[test]
fn an_ended_job_takes_no_new_name_and_goes_in_bounded_steps() {
    let mut w = World::new();
    let (s, other) = (w.session(), w.session());
    let job = begin(&mut w, s, "build", 0).expect("begun");
    let mut dir = job.dir;
    for depth in 0..5 {
        for i in 0..20 {
            w.put_file(other, dir, &format!("f{i}"), b"some bytes");
        }
        dir = w.mkdir(other, dir, &format!("d{depth}")).expect("made");
    }
    let mut open = w.create(other, dir, "open").expect("made");
    w.write(&mut open, 0, b"open").expect("written");
    // Its names are delegated to a session that isn't asked.
    assert!(w.delegate(other, dir));
    w.make(other, dir, "first", None).expect("made");
    let mut unnamed = w.reserve(other).expect("made");
    let used = w.read().namespace_status().expect("readable").total_file_bytes;
    assert!(used >= 1_000);

    w.op(s, Op::EndJob { job: job.id }).expect("ended");
    let top = w.lookup(ROOT, ".ebb").expect("there").inode;
    let all = w.lookup(top, "jobs").expect("there").inode;
    assert_eq!(w.lookup(all, "build-1"), Err(FsError::NotFound));
    assert_eq!(w.create(other, dir, "x").map(drop), Err(FsError::NotFound));
    assert_eq!(w.mkdir(other, job.dir, "x"), Err(FsError::NotFound));
    assert_eq!(w.make(other, dir, "x", None), None);
    assert_eq!(w.publish(&mut unnamed, dir, "x"), Err(FsError::NotFound));
    assert_eq!(check(&w.kv), []);
    let steps = step_jobs(&mut w, 10);
    assert!((10..=14).contains(&steps), "{steps} steps for 107 names");
    assert_eq!(jobs(&w), []);
    assert_eq!(w.names(all), [""; 0]);
    // The open file stays until it is closed.
    w.write(&mut open, 4, b" still").expect("written");
    assert_eq!(w.attr(open.inode).nlink, 0);
    w.close(open).expect("closed");
    w.close(unnamed).expect("closed");
    let counts = w.read().namespace_status().expect("readable");
    assert_eq!(
        (counts.total_file_bytes, counts.inode_count),
        (0, 3),
        "the root, .ebb and .ebb/jobs"
    );
    w.deliver_all();
    assert!(w.node.is_empty(), "the data nodes have their space back");
    assert_eq!(w.bucket.objects.len(), 0);
}

/// A file of a job counts as data that only its node has. Without the node it can't be opened, and
/// it still belongs to the job.
#[test]
fn a_jobs_file_is_lost_with_its_only_node_and_goes_with_the_job() {
    let mut w = World::new();
    let s = w.session();
    let node = register(&mut w, 1).node;
    for pg in (0..64).map(PgId) {
        let members = vec![CoreRef { node, core: CoreId(0) }];
        w.done(Command::SetPg { pg, from: PgEpoch(0), members });
    }
    let job = begin(&mut w, s, "a", 0).expect("begun");
    let file = w.put_file(s, job.dir, "f", b"bytes");
    w.settle_all();
    let pg = PgId::of_stripe(file, StripeIndex(0), 64);
    let cut_off = w.read().last_applied_command_sequence().expect("readable");
    assert_eq!(w.read().can_replace_member_without_loss(pg, cut_off), Ok(false));
    w.done(Command::AbandonInodes {
        node,
        command_sequence_at_lease_end: cut_off,
        inodes: vec![file],
    });
    assert_eq!(w.read().can_replace_member_without_loss(pg, cut_off), Ok(true));
    let lost = w.lookup(job.dir, "f").expect("the name stays").inode;
    assert!(matches!(w.open(s, lost, READ), Err(FsError::Io(_))));
    let f = w
        .open(s, lost, OpenMode { write: true, truncate: true, ..OpenMode::default() })
        .expect("overwritten");
    w.close(f).expect("closed");
    assert_eq!(
        w.read().namespace_status().expect("readable").dirty_inode_count,
        0,
        "S3 gets nothing of it"
    );
    w.op(s, Op::EndJob { job: job.id }).expect("ended");
    step_jobs(&mut w, 9);
    w.settle_all();
    assert_eq!(
        w.read().namespace_status().expect("readable").inode_count,
        3,
        "the root, .ebb and .ebb/jobs"
    );
}

#[test]
fn a_memory_node_gets_only_files_of_latency_sensitive_jobs() {
    let mut w = World::new();
    let s = w.session();
    let [device, memory] =
        [StorageMedium::Device, StorageMedium::Memory].map(|m| register(&mut w, m.new_store_id(1)));
    let (fast, plain) = (begin_in_memory(&mut w, s), begin(&mut w, s, "a", 0).expect("begun").dir);
    let [below, copied] = ["below", "copied"].map(|name| w.mkdir(s, fast, name).expect("made"));
    let (name, value) = (REPLICAS_XATTR.to_vec(), Some(b"2".to_vec()));
    w.op(s, Op::SetXattr { inode: copied, name, value, how: SetXattrCondition::Any }).expect("set");
    assert_eq!(
        TmpfileTargetDirKind::from_dir_attr(&w.attr(below)),
        TmpfileTargetDirKind::JobInMemory
    );
    for (dir, may) in [(fast, true), (below, true), (copied, false), (plain, false), (ROOT, false)]
    {
        let pg =
            PgId::of_stripe(w.put_file(s, dir, "f", b"bytes"), StripeIndex(0), PgCount::new(64));
        let epoch =
            |w: &World| w.read().cluster_map().expect("readable").pg(pg).expect("open").epoch;
        w.done(Command::SetPg { pg, from: epoch(&w), members: vec![device] });
        let added = w.apply(Command::AddMember { pg, from: epoch(&w), member: memory });
        let moved = w.apply(Command::SetPg { pg, from: epoch(&w), members: vec![memory] });
        for reply in [added, moved] {
            assert_eq!(!matches!(reply, CommandReply::Refused(_)), may, "{dir}: {reply:?}");
        }
    }
}

/// With several metadata shards, one has all jobs. No rename between shards crosses their border.
#[test]
fn one_of_several_shards_has_all_jobs() {
    let mut w = shards::World::new(1);
    let home = shard_of_root_dir_entry(RESERVED_DIR_NAME, SHARDS);
    let mut dir = ROOT;
    for asked_first in 0..SHARDS {
        let (label, hints) = ("a".to_owned(), JobHints::default());
        let begun = w.op(asked_first, Op::BeginJob { label, hints, hold_ms: 0 });
        let Ok(OpOutcome::Job(job)) = begun else { panic!("{begun:?}") };
        assert_eq!(job.id, u64::from(asked_first) + 1);
        w.op(asked_first, Op::HoldJob { job: job.id, hold_ms: 5 }).expect("held");
        let found = w.reader(asked_first).jobs().map(|jobs| jobs.len() as u64);
        assert_eq!(found.ok(), (asked_first == home).then_some(job.id));
        dir = job.dir;
    }
    let mkdir = |parent, name: &str| {
        let (name, mode, uid, gid) = (name.into(), 0o755, 0, 0);
        Op::Mkdir { parent, name, mode, uid, gid }
    };
    w.op(home, mkdir(dir, "inside")).expect("made");
    let there =
        TOP.into_iter().find(|name| shard_of_root_dir_entry(name.as_bytes(), SHARDS) != home);
    let there = there.expect("the names are spread");
    let other = shard_of_root_dir_entry(there.as_bytes(), SHARDS);
    w.op(other, mkdir(ROOT, there)).expect("made");

    let prepare = |destination_shard, source_dir, name: &str| {
        let prepare = PrepareCrossShardRename {
            transaction_id: 1 << 70,
            destination_shard,
            source_dir,
            source_name: name.into(),
        };
        Command::Shard(ShardCommand::Prepare(prepare))
    };
    let out = w.apply(home, prepare(other, dir, "inside"));
    assert_eq!(out, CommandReply::Op(Err(FsError::CrossDevice)));
    let begun = w.reader(home).last_applied_command_sequence().expect("readable");
    assert_eq!(w.apply(other, prepare(home, ROOT, there)), CommandReply::Op(Ok(OpOutcome::Done)));
    let commit = ShardCommand::Commit {
        tx: (1 << 70, begun),
        payload: w.reader(other).encode_cross_shard_rename(1 << 70).expect("prepared"),
        session: SESSION,
        sequence: Sequence(1 << 20),
        lowest_unanswered_sequence: Sequence(0),
        place: (dir, b"x".to_vec()),
        flags: 0,
        absent_names: Default::default(),
    };
    let into = w.apply(home, Command::Shard(commit));
    assert_eq!(into, CommandReply::Committed(Err(FsError::CrossDevice), false));
}
