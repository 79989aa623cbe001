//! A user who takes all that it can get, and another one who must still be served (R122, R123).

use crate::common::until;
use crate::tokens::{Liar, PATIENCE, Team, WRITE};
use bytes::Bytes;
use ebb_client::{FileSystem, JobHints, Owner};
use ebb_dataplane_protocol::auth::Role;
use ebb_dataplane_protocol::data::DataContext;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::job::{JOBS_MAX, Purpose};
use ebb_metaplane_protocol::lock::{self, LockMode};
use ebb_metaplane_protocol::op::{CommitWrite, OpenMode};
use ebb_metaplane_protocol::roster::{Change, Limits};
use ebb_metaplane_protocol::*;
use ebb_rpc::{Connection, Frame, Identity};
use futures::StreamExt;
use std::io::Write;
use std::time::{Duration, Instant};

/// A new session of Ada writes a file and reads it. Prints how long that took.
async fn ada_is_served(team: &Team) -> FileSystem {
    let (began, data) = (Instant::now(), vec![7; 5 << 20]);
    let ada = team.fs("ada").await;
    ada.write_file(b"/users/ada/g", &data, 0o600, Owner::default()).await.expect("written");
    assert!(ada.read_file(b"/users/ada/g").await.expect("read") == data);
    println!("the other user was served in {:?}", began.elapsed());
    ada
}

#[tokio::test(flavor = "multi_thread")]
async fn one_user_gets_three_quarters_of_the_sessions_and_the_jobs() {
    let team = Team::start(1).await;
    let bob = team.liar(team.token("bob").await).await;
    let open = async |client| {
        let call = SessionCall::Open { client, label: String::new() };
        if let Response::Session(Ok(SessionReply::Opened { session, .. })) =
            bob.call(Request::Session(call)).await
        {
            bob.renewed.lock().expect("no panic").push(session);
        }
    };
    let opens = futures::stream::iter(1 << 64..(1 << 64) + 3_200).map(open).buffer_unordered(64);
    opens.count().await;
    let opened = bob.renewed.lock().expect("no panic").len();
    assert!(opened <= 3_072, "{opened} sessions");
    let hints = JobHints { capacity_bytes: 1 << 40, ..JobHints::default() };
    let job = || Op::BeginJob { label: "j".into(), hints, hold_ms: 600_000 };
    let begins = futures::stream::iter(0..JOBS_MAX).map(|_| bob.op(job())).buffer_unordered(64);
    assert_eq!(
        begins.filter(|job| std::future::ready(job.is_ok())).count().await,
        JOBS_MAX / 4 * 3
    );
    let (name, job_limits) = ("bob".into(), Some(Limits { bytes: 1 << 20, ..Limits::default() }));
    team.change(Change::AddUser { name, is_admin: None, logins: Vec::new(), job_limits }).await;
    assert_eq!(
        team.cluster.status().await.jobs.capacity_bytes,
        1 << 20,
        "hints count up to the quota"
    );
    ada_is_served(&team).await;
    team.change(Change::Revoke("bob".into())).await;
    assert_eq!(team.cluster.status().await.jobs.capacity_bytes, 0, "not those of a revoked user");
    let ada = team.fs("ada").await;
    ada.cluster().begin_job("hers", JobHints::default(), PATIENCE).await.expect("begun");
    team.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_user_gets_three_quarters_of_the_connections() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
    setrlimit(Resource::RLIMIT_NOFILE, most, most).expect("raised");
    let team = Team::start(1).await;
    let token = team.token("bob").await;
    let bob = team.liar(token.clone()).await;
    let node = team.cluster.status().await.map.nodes.remove(0);
    let ports = [
        (team.cluster.address.clone(), 4_096, None),
        (format!("{}:{}", node.host, node.ports[0]), 1_536, Some(&bob)),
    ];
    let mut held = Vec::new();
    for (address, size, liar) in ports {
        let connect = async |lane| {
            let of_token = || Identity::new(token.clone(), Role::Client);
            let identity = liar.map_or_else(of_token, |liar| liar.identity(lane));
            let connection = Connection::connect(&address, &identity, PATIENCE).await.ok()?;
            connection.ping(PATIENCE).await.ok().map(|_| connection)
        };
        let tries = futures::stream::iter(0..size * 7 / 8).map(connect).buffer_unordered(8);
        let got: Vec<Connection> = tries.filter_map(std::future::ready).collect().await;
        assert!(got.len() <= size as usize * 3 / 4, "{} of {size} at {address}", got.len());
        held.push(got);
    }
    ada_is_served(&team).await;
    team.cluster.stop().await;
}

/// A request for the start of a file, as an honest client makes it.
fn request(
    map: &ClusterMap,
    opened: &Opened,
    opcode: Opcode,
    length: u32,
) -> (Header, DataContext) {
    let grant = opened.grant.peek().expect("a grant");
    let (pg, entry) = map.pg_of(grant.inode, ChunkIndex(0)).expect("a group");
    let context = DataContext {
        generation: grant.generation,
        view_version: grant.view.version,
        map_version: map.version,
        pg_epoch: entry.epoch,
        content: grant.view.content,
        session: grant.session,
        ..DataContext::default()
    };
    (Header { pg, inode: grant.inode, length, ..Header::request(opcode, 0) }, context)
}

async fn present(core: &Connection, opened: &Opened) {
    let header = Header { inode: opened.attr.inode, ..Header::request(Opcode::Present, 0) };
    let grant = codec::encode(&opened.grant).into();
    core.call_ok(header, grant, Bytes::new(), PATIENCE).await.expect("its own grant");
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_that_are_never_read_leave_a_core_slots_for_others() {
    let team = Team::start(1).await;
    let data = vec![1; CHUNK_BYTES as usize];
    team.operator.write_file(b"/users/bob/f", &data, 0, Owner::default()).await.expect("written");
    let bob = team.liar(team.token("bob").await).await;
    let opened = bob.open(team.inode("users/bob/f").await, OpenMode::default()).await;
    present(&team.core(&bob.identity(0)).await.expect("a connection"), &opened).await;
    let map = team.cluster.status().await.map;
    let address = format!("{}:{}", map.nodes[0].host, map.nodes[0].ports[0]);
    let mut hogs = Vec::new();
    for lane in 1..=32 {
        let (header, context) = request(&map, &opened, Opcode::Read, CHUNK_BYTES >> (lane % 2 * 2));
        let frame = [&header.with_body(&context.encode()).encode()[..], &context.encode()].concat();
        let (identity, address) =
            (Identity { offers_clear: true, ..bob.identity(lane) }, address.clone());
        let hog = tokio::task::spawn_blocking(move || {
            let socket = std::net::TcpStream::connect(address).expect("connected");
            let stream =
                ebb_rpc::blocking::Stream::connect(socket, &identity).expect("its own pass");
            let mut socket = stream.into_clear().expect("on loopback");
            socket.write_all(&frame.repeat(64)).expect("sent");
            socket
        });
        hogs.push(hog.await.expect("no panic"));
    }
    let refused = async || team.cluster.status().await.nodes[0].cores[0].refused_frames;
    ada_is_served(&team).await;
    // Else the other user had to wait until the core had closed them.
    assert_eq!(refused().await, 0);
    until("the core closes them", || async { (refused().await > 0).then_some(()) }).await;
    team.cluster.stop().await;
}

/// Writes the start of a file. The numbers: the write's sequence, and the first without an answer.
async fn write(
    core: &Connection,
    map: &ClusterMap,
    file: &Opened,
    (sequence, below): (u64, u64),
    bytes: usize,
) -> Status {
    let (header, context) = request(map, file, Opcode::Write, bytes as u32);
    let context =
        DataContext { sequence: Sequence(sequence), answered_below: Sequence(below), ..context };
    let data = Bytes::from(vec![1; bytes]);
    let sums = data.chunks(BLOCK_BYTES as usize).flat_map(|block| crc32c(block).to_le_bytes());
    let body: Bytes = context.encode().into_iter().chain(sums).collect();
    let [reply] = core.call_all([Frame::new(header, body, data)]).await.expect("a reply");
    reply.header.status
}

async fn reserve(liar: &Liar, dir: InodeId, files: u32) -> FsResult<Vec<Opened>> {
    match liar
        .op(Op::Reserve { files, purpose: Purpose::Bucket, shard: 0, dir, in_pool: false })
        .await?
    {
        OpReply::Reserved(files) => Ok(files),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_that_are_never_committed_stop_the_grants() {
    let team = Team::start(1).await;
    let path = "users/bob".into();
    team.change(Change::Limit { path, bytes: Some(2 << 20), names: None }).await;
    let (bob, dir) = (team.liar(team.token("bob").await).await, team.inode("users/bob").await);
    let (core, map) =
        (team.core(&bob.identity(0)).await.expect("valid"), team.cluster.status().await.map);
    let files = reserve(&bob, dir, 4).await.expect("they are empty");
    for (sequence, file) in (1..).zip(&files) {
        present(&core, file).await;
        assert_eq!(write(&core, &map, file, (sequence, 0), 1 << 20).await, Status::Ok);
    }
    let is_refused = async || reserve(&bob, dir, 1).await.err() == Some(FsError::QuotaExceeded);
    until("the census sees them", || async { is_refused().await.then_some(()) }).await;
    ada_is_served(&team).await;
    let handles = files.iter().map(|file| file.handle).collect();
    bob.op(Op::ReleaseMany { handles }).await.expect("released");
    until("the room is back", || async { (!is_refused().await).then_some(()) }).await;
    team.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_keeps_a_recalled_delegation_ends() {
    let team = Team::start(1).await;
    let ada = team.liar(team.token("ada").await).await;
    let (parent, name, mode, uid, gid) = (team.inode("shared").await, b"d".into(), 0o777, 0, 0);
    let made = ada.op(Op::Mkdir { parent, name, mode, uid, gid }).await;
    let Ok(OpReply::Made(dir)) = made else { panic!("{made:?}") };
    let (parent, name) = (dir.attr.inode, b"f".into());
    let create =
        Op::Create { parent, name, mode, uid, gid, exclusive: true, open: WRITE, delegate: true };
    let made = ada.op(create).await;
    assert!(matches!(&made, Ok(OpReply::Opened(o)) if o.delegation.is_some()), "{made:?}");
    let renew = async {
        let call = Request::Session(SessionCall::Renew(ada.session));
        while ada.call(call.clone()).await.error().is_none() {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    let bob = team.fs("bob").await;
    let read = async {
        bob.read_file(b"/users/bob/f").await.expect("other volumes don't wait");
        bob.read_file(b"/shared/d/f").await.expect("after the session's end")
    };
    tokio::time::timeout(2 * PATIENCE, futures::future::join(renew, read)).await.expect("it ends");
    team.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_that_were_collected_in_an_empty_volume_do_not_multiply_its_quota() {
    let team = Team::start(1).await;
    team.change(Change::Limit { path: "users/bob".into(), bytes: Some(1 << 30), names: None })
        .await;
    let (bob, dir) = (team.liar(team.token("bob").await).await, team.inode("users/bob").await);
    let (mut commits, end) = (Vec::new(), 1_000 << 20);
    for file in reserve(&bob, dir, 20).await.expect("empty") {
        let reply = bob.op(Op::Regrant { handle: file.handle, write: true, write_end: end }).await;
        let Ok(OpReply::Opened(file)) = reply else { panic!("{reply:?}") };
        let ends = vec![(file.grant.peek().expect("a grant").generation, end)];
        commits.push(CommitWrite {
            inode: file.attr.inode,
            ends,
            mtime: None,
            set: SetAttr::default(),
        });
    }
    let replies =
        futures::future::join_all(commits.into_iter().map(|c| bob.op(Op::Commit(c)))).await;
    assert_eq!(replies.iter().filter(|reply| reply.is_ok()).count(), 2, "the quota, and 1 GiB");
    team.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_stops_no_writer_and_puts_nothing_large_into_the_log() {
    let team = Team::start(1).await;
    let (bob, inode) = (team.liar(team.token("bob").await).await, team.inode("shared/f").await);
    bob.open(inode, OpenMode::default()).await;
    let claim = bob.op(Op::Lock { inode, lock: lock::end(LockMode::Exclusive), wait: false }).await;
    assert!(matches!(claim, Err(FsError::Denied(_))), "{claim:?}");
    let large = bob.op(Op::ReturnNames { dirs: vec![(inode, 7); 12_000] }).await;
    assert!(matches!(large, Err(FsError::Invalid(_))), "{large:?}");
    team.liar(team.token("ada").await).await.open(inode, WRITE).await;
    team.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_stays_open_after_its_job_is_still_paid_for() {
    let team = Team::start(1).await;
    let (honest, bob) = (team.fs("bob").await, team.liar(team.token("bob").await).await);
    let job = honest.cluster().begin_job("j", JobHints::default(), PATIENCE).await.expect("begun");
    let path = format!("{}/f", job.path());
    honest
        .write_file(path.as_bytes(), &vec![9; 1 << 20], 0o600, Owner::default())
        .await
        .expect("written");
    bob.open(team.inode(&path).await, OpenMode::default()).await;
    honest.cluster().end_job(job.number).await.expect("ended");
    let bill = async || {
        let reply = bob.admin(AdminCall::Usage { since: Time(0), user: Some("bob".into()) }).await;
        let Ok(AdminReply::Usage(lines)) = reply else { panic!("{reply:?}") };
        lines
            .iter()
            .filter(|line| line.path != "/users/bob")
            .map(|line| line.used.device)
            .sum::<u128>()
    };
    let mut last = bill().await;
    for _ in 0..3 {
        last = until("the bill grows", || async { Some(bill().await).filter(|now| *now > last) })
            .await;
    }
    team.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_with_many_handles_loses_its_right_before_it_has_ended() {
    let team = Team::start(1).await;
    let (bob, dir) = (team.liar(team.token("bob").await).await, team.inode("users/bob").await);
    let mut files = 0;
    while files < 1_100 {
        files += reserve(&bob, dir, 64).await.expect("reserved").len();
    }
    // It has never said that it has the replies.
    for _ in 0..32 {
        reserve(&bob, dir, 1).await.expect("reserved");
    }
    assert_eq!(reserve(&bob, dir, 64).await.expect("reserved").len(), 1);
    let core = team.core(&bob.identity(0)).await.expect("a connection");
    team.share(None).await;
    let renewed = bob.call(Request::Session(SessionCall::Renew(bob.session))).await;
    assert!(renewed.error().is_some(), "{renewed:?}");
    until("the node closes the connection", || async { core.is_closed().then_some(()) }).await;
    let sessions = async || team.cluster.status().await.sessions.len();
    until("only the operator has a session", || async { (sessions().await == 1).then_some(()) })
        .await;
    team.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_that_an_old_grant_writes_to_a_deleted_file_are_dropped() {
    let mut team = Team::start(1).await;
    let (bob, dir) = (team.liar(team.token("bob").await).await, team.inode("users/bob").await);
    let file = reserve(&bob, dir, 1).await.expect("reserved").remove(0);
    let dirty = async |team: &Team| team.cluster.status().await.nodes[0].cores[0].dirty_bytes;
    team.operator
        .cluster()
        .admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true }, PATIENCE)
        .await
        .expect("flushed");
    let write_it = async |team: &Team, sequence, bytes| {
        let (core, map) =
            (team.core(&bob.identity(0)).await.ok()?, team.cluster.status().await.map);
        present(&core, &file).await;
        (write(&core, &map, &file, (sequence, sequence), bytes).await == Status::Ok).then_some(())
    };
    until("the first write", || write_it(&team, 1, 1 << 20)).await;
    until("the leader sees it", || async { (dirty(&team).await >= 1 << 20).then_some(()) }).await;
    bob.op(Op::ReleaseMany { handles: vec![file.handle] }).await.expect("deleted");
    until("the drop", || async { (dirty(&team).await == 0).then_some(()) }).await;
    // The core forgets which files were deleted.
    team.cluster.restart_node(0, Duration::ZERO).await;
    until("the second write", || write_it(&team, 2, 2 << 20)).await;
    let has_gone = async || {
        let core = team.cluster.status().await.nodes[0].cores.first().cloned()?;
        (core.write_bytes >= 2 << 20 && core.dirty_bytes == 0).then_some(())
    };
    until("the census finds it", has_gone).await;
    team.cluster.stop().await;
}
