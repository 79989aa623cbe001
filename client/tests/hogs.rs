//! A user who takes all that it can get, and another one who must still be served (R122, R123).

use crate::common::until;
use crate::tokens::{Liar, PATIENCE, Team, WRITE};
use bytes::Bytes;
use ebb_client::{FileSystem, JobHints, Owner};
use ebb_dataplane_protocol::auth::Role;
use ebb_dataplane_protocol::data::DataContext;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::job::{JOBS_MAX, Purpose};
use ebb_metaplane_protocol::op::OpenMode;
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
        matches!(bob.call(Request::Session(call)).await, Response::Session(Ok(_)))
    };
    let opens = futures::stream::iter(1 << 64..(1 << 64) + 3_200).map(open).buffer_unordered(64);
    let opened = opens.filter(|is_open| std::future::ready(*is_open)).count().await;
    assert!(opened < 3_072, "{opened} sessions");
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
    let ada = ada_is_served(&team).await;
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
        bob.call(Request::Session(SessionCall::Renew(bob.session))).await;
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

async fn reserve(liar: &Liar, dir: InodeId, files: u32) -> FsResult<Vec<Opened>> {
    match liar.op(Op::Reserve { files, purpose: Purpose::Bucket, shard: 0, dir }).await? {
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
    let data = Bytes::from(vec![1; 1 << 20]);
    for (sequence, file) in (1..).zip(&files) {
        present(&core, file).await;
        let (header, context) = request(&map, file, Opcode::Write, data.len() as u32);
        let context = DataContext { sequence: Sequence(sequence), ..context };
        let sums = data.chunks(BLOCK_BYTES as usize).flat_map(|block| crc32c(block).to_le_bytes());
        let body: Bytes = context.encode().into_iter().chain(sums).collect();
        let [reply] =
            core.call_all([Frame::new(header, body, data.clone())]).await.expect("a reply");
        assert_eq!(reply.header.status, Status::Ok);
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
